//! An isolated machine for one test.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::thread;

use nix::sched::{CloneFlags, setns, unshare};

use crate::process::{Output, Process};
use crate::wait::wait_until;

/// Mount point of the build's binaries on a machine.
const BINARIES: &str = "/mnt";

/// Environment variable with the engine for every data plane of the test run, as for the daemon: epoll, uring
/// or auto.
pub(crate) const ENGINE: &str = "VSWITCH_ENGINE";

/// Environment variable with the kind of all containers' interfaces in the test run, as for the daemon: tap, veth or auto.
const PORTS: &str = "VSWITCH_PORTS";

/// Variable that chooses what carries connections beyond networks in all daemons.
const GATEWAY: &str = "VSWITCH_GATEWAY";

/// Root directory of Debian 13.
const DEBIAN13: &str = "/var/cache/vswitch/debian13";

/// Test binary whose machines have the programs of Debian 13.
const NEWER: &str = "docker_newer";

/// Namespaces of a machine, by their names in `/proc`.
const NAMESPACES: [&str; 5] = ["ipc", "uts", "net", "pid", "mnt"];

/// A machine made of namespaces (network, mount, pid, uts, ipc), with empty /run and /tmp and with lo up. The
/// rest of the file system is that of the real machine. Dropping it kills all its processes.
pub struct Host {
    /// `None` for the machine that the tests run on.
    init: Option<Child>,
    pid: u32,
    /// Pid 1 exits when this is closed.
    lifeline: Option<ChildStdin>,
    /// Content of `/proc/1/mountinfo` when the machine started.
    pub(crate) first_mounts: String,
}

impl Host {
    /// Creates a machine.
    ///
    /// # Panics
    /// If the machine cannot be created.
    #[expect(clippy::new_without_default, reason = "a machine is not a default value")]
    pub fn new() -> Host {
        let program = std::env::current_exe().expect("a test binary has a path");
        let is_newer =
            program.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(NEWER.as_bytes()));
        Host::start(is_newer.then(|| {
            let root = PathBuf::from(DEBIAN13);
            assert!(root.exists(), "{DEBIAN13} is missing; `packaging/setup newer` makes it");
            root
        }))
    }

    /// Creates a machine with the programs of another distribution.
    ///
    /// # Panics
    /// If the machine cannot be created.
    pub fn with_root(root: &Path) -> Host {
        Host::start(Some(root.into()))
    }

    /// Creates a machine whose files can be changed everywhere. The real machine does not notice.
    ///
    /// # Panics
    /// If the machine cannot be created.
    pub fn with_own_files() -> Host {
        Host::with_root(Path::new("/"))
    }

    /// Creates a machine with the programs of Debian 13. `None`, and a line that says so, if `packaging/setup` could not
    /// download them.
    ///
    /// # Panics
    /// If the machine cannot be created.
    pub fn with_debian13() -> Option<Host> {
        let root = Path::new(DEBIAN13);
        if root.exists() {
            return Some(Host::with_root(root));
        }
        eprintln!("skipped: {DEBIAN13} is missing; packaging/setup newer makes it");
        None
    }

    /// The machine that the tests run on, for an ordinary user, whose daemons are apart from all others anyway.
    pub fn real() -> Host {
        Host { init: None, pid: std::process::id(), lifeline: None, first_mounts: String::new() }
    }

    fn start(root: Option<PathBuf>) -> Host {
        assert!(nix::unistd::geteuid().is_root(), "these tests need root; run them as root (sudo make test)");
        let root = root.map(|root| ("HOST_ROOT", root));
        let mut init = Command::new(binary("host-init"))
            .envs(root)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("host-init starts");
        let lifeline = init.stdin.take();
        let mut line = String::new();
        let stdout = init.stdout.take().expect("stdout was piped");
        BufReader::new(stdout).read_line(&mut line).expect("host-init prints its pid");
        let pid = line.trim().parse().expect("a machine needs root, and a kernel with namespaces");
        let first_mounts =
            std::fs::read_to_string(format!("/proc/{pid}/mountinfo")).expect("pid 1 is running");
        Host { init: Some(init), pid, lifeline, first_mounts }
    }

    /// Pid of the machine's pid 1, as seen from outside.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Translates a path on the machine to one outside.
    pub fn path(&self, inside: impl AsRef<Path>) -> PathBuf {
        let inside = inside.as_ref();
        Path::new("/proc")
            .join(self.pid.to_string())
            .join("root")
            .join(inside.strip_prefix("/").expect("paths on a machine are absolute"))
    }

    /// Prepares a program for [`Host::spawn`]. `vswitchd` and `vswitchctl` are those of this build.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(resolve(program));
        command.env("TERM", "xterm");
        let variables = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
        // The engine, the kind of interfaces and the way of the gateway apply to the whole test run; other settings are up to each test.
        let is_general = |name: &String| [ENGINE, PORTS, GATEWAY].contains(&name.as_str());
        for name in variables.filter(|name| name.starts_with("VSWITCH_") && !is_general(name)) {
            command.env_remove(name);
        }
        // The machine is not that of the user who runs the tests.
        command.env_remove("XDG_RUNTIME_DIR");
        // Docker and Podman start their programs anew for each step of a container. These end before it pays to collect garbage.
        command.env("GOGC", "off").env("GOMEMLIMIT", "256MiB");
        command
    }

    /// Starts a command on the machine.
    pub fn spawn(&self, command: &mut Command) -> io::Result<Child> {
        match self.init {
            Some(_) => spawn_beside(&Path::new("/proc").join(self.pid.to_string()), command),
            None => command.spawn(),
        }
    }

    /// Runs a command to completion.
    pub fn output(&self, command: Command, input: &[u8]) -> Output {
        Output::of_spawned(command, input, |command| self.spawn(command))
    }

    /// Runs a command to completion, with empty standard input.
    pub fn run(&self, args: &[&str]) -> Output {
        self.run_with_input(args, b"")
    }

    pub fn run_with_input(&self, args: &[&str], input: &[u8]) -> Output {
        let mut command = self.command(args[0]);
        command.args(&args[1..]);
        self.output(command, input)
    }

    /// Runs a command to completion in the namespaces of a process of the machine, such as the first one of a container. It does not have
    /// the environment that the container gives.
    pub fn run_beside(&self, pid: u64, args: &[&str]) -> Output {
        let mut command = self.command(args[0]);
        command.args(&args[1..]);
        let process = self.path(format!("/proc/{pid}"));
        Output::of_spawned(command, b"", |command| spawn_beside(&process, command))
    }

    /// Runs a shell script, which must succeed, and returns its output.
    pub fn sh(&self, script: &str) -> String {
        let output = self.run(&["sh", "-ec", script]);
        assert_eq!(output.code, 0, "`{script}`: {output:?}");
        output.stdout
    }

    /// Starts a program of the machine that listens on a TCP port until it is dropped.
    pub fn occupy(&self, port: &str) -> Process {
        let program = Process::spawn(self, &["busybox", "nc", "-ll", "-p", port, "-e", "cat"]);
        let sockets = || self.sh("busybox netstat -ltn");
        wait_until("the program listens", sockets, |sockets| sockets.contains(&format!(":{port} ")));
        program
    }
}

impl Host {
    /// Ends all processes of the machine at once.
    pub fn cut_power(&mut self) {
        // Pid 1 exits when its standard input is closed, and the kernel kills the others with it.
        drop(self.lifeline.take());
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.cut_power();
        // Pid 1 has ended when all others were waited for. Those of this process are dropped before the machine.
        if let Some(init) = &mut self.init {
            let _ = init.wait();
        }
    }
}

/// Starts a command in the namespaces of a process, whose directory in a `/proc` is given. Thousands of commands are started in each
/// test run, and nsenter(1) takes as long as many of them.
fn spawn_beside(process: &Path, command: &mut Command) -> io::Result<Child> {
    let namespaces = NAMESPACES.map(|name| File::open(process.join("ns").join(name)));
    let enter_and_spawn = || -> io::Result<Child> {
        // All threads have one root directory otherwise, and the kernel refuses to change that.
        unshare(CloneFlags::CLONE_FS)?;
        for namespace in namespaces {
            setns(namespace?, CloneFlags::empty())?;
        }
        command.spawn()
    };
    thread::scope(|scope| scope.spawn(enter_and_spawn).join()).expect("it does not panic")
}

/// Path of a program on the machine; programs of this build are in [`BINARIES`].
pub(crate) fn resolve(program: &str) -> String {
    match program {
        "vswitchd" | "vswitchctl" | "client-attack" | "vswitch-cni" | "vswitch-netavark" => {
            binary(program);
            if program == "vswitchd" {
                binary("vswitch-shim");
            }
            format!("{BINARIES}/{program}")
        }
        other => other.into(),
    }
}

/// Path of a binary from the same build as the test executable: `target/debug/NAME` for
/// `target/debug/deps/guide-0123`.
pub fn binary(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("the test executable has a path");
    // Benchmarks are in the same directory as the binaries.
    let mut directories = test.ancestors().skip(1).take(2).map(|directory| directory.join(name));
    let path = directories.find(|path| path.exists()).unwrap_or_else(|| name.into());
    assert!(
        path.exists(),
        "{} is missing: run `cargo build --workspace --all-targets` first",
        path.display()
    );
    path
}
