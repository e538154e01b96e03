//! Creates network namespaces and processes that cannot outlive the benchmark.
//!
//! The namespaces are unnamed. One process, `vswitch-perf hold`, creates them and keeps them open, and other processes open them
//! as `/proc/PID/fd/N`. Every child process asks the kernel for SIGKILL when its parent exits. Even after `kill -9` of the
//! benchmark, the holder therefore exits, which removes the namespaces and their interfaces. No cleanup is necessary. The
//! namespace that vswitchd mounts for its fast path is also removed, because each daemon has a private mount namespace.
//!
//! The kernel sends this signal when the *thread* that started the process exits, so processes must be started from the main
//! thread only.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail};
use nix::fcntl::{Flock, FlockArg};
use vswitch_sys::netns::NetNs;

pub mod inside;
pub mod process;

use inside::Session;
use process::Process;

/// Network namespace, identified by a path that can be opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Netns(PathBuf);

impl Netns {
    /// Returns the network namespace of a running process.
    pub fn of_process(pid: u32) -> Netns {
        Netns(PathBuf::from(format!("/proc/{pid}/ns/net")))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Builds a command that runs in this namespace and is killed when the benchmark exits.
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = rig_command();
        command.args(["inside", "--netns"]).arg(&self.0).arg("--").arg(program);
        command
    }

    /// Builds a command like [`Netns::command`], but with private mounts and a private /run.
    pub fn command_with_own_run(&self, program: impl AsRef<std::ffi::OsStr>, session: Session) -> Command {
        let mut command = rig_command();
        command.args(["inside", "--own-run"]);
        if session == Session::Shared {
            command.arg("--shared-session");
        }
        command.arg("--netns").arg(&self.0).arg("--").arg(program);
        command
    }

    /// Builds a command that runs `vswitch-perf` itself in this namespace.
    pub fn rig(&self) -> Command {
        self.command(own_path())
    }

    /// Runs `f` on a thread in this namespace; `f` must not start processes.
    pub fn enter<T: Send>(&self, f: impl FnOnce() -> anyhow::Result<T> + Send) -> anyhow::Result<T> {
        NetNs::open(&self.0)?.run(f)?
    }

    /// Returns the first line of a program's `--version` output.
    pub fn version(&self, program: &Path) -> anyhow::Result<Option<String>> {
        let mut command = self.command(program);
        command.arg("--version");
        Ok(process::run(command, process::SHORT)?.lines().next().map(str::to_owned))
    }

    /// Runs a batch of `ip` commands, one per line, and stops at the first error.
    pub fn ip(&self, lines: &[String]) -> anyhow::Result<()> {
        let mut command = self.command("ip");
        command.args(["-batch", "-"]);
        process::run_with_input(command, &lines.join("\n"), process::SHORT)?;
        Ok(())
    }

    /// Runs `ip -json ARGS` and returns the parsed output.
    pub fn ip_json(&self, args: &[&str]) -> anyhow::Result<serde_json::Value> {
        let mut command = self.command("ip");
        command.arg("-json").args(args);
        let text = process::run(command, process::SHORT)?;
        serde_json::from_str(&text)
            .with_context(|| format!("cannot parse the output of `ip -json {}` as JSON", args.join(" ")))
    }
}

/// Network namespaces that are removed when this is dropped.
#[derive(Debug)]
pub struct Lab {
    lock: (PathBuf, Flock<File>),
    // Never read. Dropping it stops the holder process, which removes the namespaces.
    _holder: Process,
    pub namespaces: Vec<Netns>,
}

impl Lab {
    pub fn new(count: usize, dir: &Path) -> anyhow::Result<Lab> {
        let mut command = rig_command();
        command.arg("inside").arg("--").arg(own_path()).args(["hold", &count.to_string()]);
        // Creating a namespace takes well under 20 ms, but longer on a busy machine.
        let timeout = process::SHORT + Duration::from_millis(50) * count as u32;
        let mut holder = Process::start("the namespace holder", command, dir)?;

        let report = holder.wait_for_line("held ", timeout)?;
        let fds: Vec<&str> = report.split_whitespace().skip(1).collect();
        if fds.len() != count {
            bail!("requested {count} network namespaces, but got {}", fds.len());
        }
        let path = |fd: &str| Netns(PathBuf::from(format!("/proc/{}/fd/{fd}", holder.pid())));
        let namespaces = fds.into_iter().map(path).collect();

        let path = dir.join(format!("lab-{}.lock", holder.pid()));
        let lock = Flock::lock(File::create(&path)?, FlockArg::LockExclusive).map_err(|(_, error)| error)?;
        Ok(Lab { lock: (path, lock), _holder: holder, namespaces })
    }

    /// Returns a file that is locked for as long as the lab exists, even if the benchmark is killed.
    pub fn lock_file(&self) -> &Path {
        &self.lock.0
    }
}

fn own_path() -> PathBuf {
    PathBuf::from("/proc/self/exe")
}

fn rig_command() -> Command {
    Command::new(own_path())
}

/// Sets a sysctl in the network namespace of the calling thread; ignores settings that the kernel does not
/// have.
pub fn set_sysctl(name: &str, value: &str) -> std::io::Result<()> {
    match fs::write(Path::new("/proc/sys").join(name), value) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Finds a program in the `PATH` or in Debian's directories for system programs.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let known = ["/usr/local/sbin", "/usr/sbin", "/sbin", "/usr/lib/openvswitch-switch"].map(PathBuf::from);
    std::env::split_paths(&path).chain(known).map(|dir| dir.join(name)).find(|candidate| candidate.is_file())
}
