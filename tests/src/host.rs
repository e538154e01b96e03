//! An isolated machine for one test.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::thread;

use nix::sched::{CloneFlags, setns, unshare};
use vswitch_needs::Need;

use crate::process::{Output, Process};
use crate::wait::wait_until;

/// Mount point of the build's binaries on a machine.
const BINARIES: &str = "/mnt";

/// Environment variable that selects the I/O engine for all data planes in the test run: epoll, uring or auto. The daemon reads
/// the same variable.
pub(crate) const ENGINE: &str = "VSWITCH_ENGINE";

/// Environment variable that selects the type of all container interfaces in the test run: tap, veth or auto. The daemon reads
/// the same variable.
const PORTS: &str = "VSWITCH_PORTS";

/// Environment variable that selects the NAT mode of the gateway for all daemons in the test run.
const GATEWAY: &str = "VSWITCH_GATEWAY";

/// Root directory of Debian 13.
const DEBIAN13: &str = "/var/cache/vswitch/debian13";

/// Root directory of Debian 13 with the firewall packages, which include nft.
pub const DEBIAN13_FIREWALLS: &str = "/var/cache/vswitch/debian13-firewalls";

/// Root directory of Debian 13 with aardvark-dns, the DNS server of Podman's bridges.
pub const DEBIAN13_AARDVARK: &str = "/var/cache/vswitch/debian13-aardvark";

/// Root directory of Debian 13 with services that configure the network or resolve names.
const DEBIAN13_SERVICES: &str = "/var/cache/vswitch/debian13-services";

/// Root directory of Debian testing, which has the current Docker and Compose.
pub const TESTING: &str = "/var/cache/vswitch/testing";

/// Root directory of Debian testing with Podman 6.
const PODMAN6: &str = "/var/cache/vswitch/testing-podman";

/// Prefix of the tests whose machines all come from [`Host::with_newer_docker`], unless [`OLDEST_DOCKER`] is set.
const DOCKER_SUITE: &str = "docker::with_docker::";

/// Environment variable that runs the [`DOCKER_SUITE`] with this distribution's Docker.
const OLDEST_DOCKER: &str = "TEST_OLDEST_DOCKER";

/// Namespaces of a machine, by their names in `/proc`.
const NAMESPACES: [&str; 5] = ["ipc", "uts", "net", "pid", "mnt"];

/// A test machine that consists of network, mount, pid, uts and ipc namespaces, with empty /run and /tmp and with lo up. It
/// shares the rest of the file system with the real machine. Dropping it kills all its processes.
pub struct Host {
    /// The `host-init` process, or `None` for the real machine that the tests run on.
    init: Option<Child>,
    pid: u32,
    /// Standard input of pid 1, which exits when this pipe is closed.
    lifeline: Option<ChildStdin>,
    /// Content of `/proc/1/mountinfo` when the machine started.
    pub(crate) first_mounts: String,
    /// Lowest major version that the machine's Docker must have, or `None` if any version will do.
    pub(crate) docker_version_min: Option<u32>,
}

impl Host {
    /// Creates a machine.
    ///
    /// # Panics
    /// If the machine cannot be created.
    #[expect(clippy::new_without_default, reason = "a machine is not a default value")]
    pub fn new() -> Host {
        // Each test has its own process, whose arguments include the test's name.
        let is_newer = std::env::args().any(|argument| argument.starts_with(DOCKER_SUITE))
            && std::env::var_os(OLDEST_DOCKER).is_none();
        if is_newer { Host::with_newer_docker() } else { Host::start(None) }
    }

    /// Creates a machine with Docker 28 or later, or with Docker 26 in `make test-engines`.
    ///
    /// # Panics
    /// If the machine cannot be created.
    pub fn with_newer_docker() -> Host {
        if tests_other_engines() { Host::with_docker_and_ufw() } else { Host::with_docker_in(TESTING, 28) }
    }

    /// Creates a Debian 13 machine with Docker 26, ufw and firewalld.
    ///
    /// # Panics
    /// If the machine cannot be created.
    pub fn with_docker_and_ufw() -> Host {
        Host::with_docker_in(DEBIAN13_FIREWALLS, 26)
    }

    fn with_docker_in(root: &'static str, version: u32) -> Host {
        Need::Installed(root).require();
        assert!(Path::new(root).exists(), "{root} is missing; `packaging/setup newer` makes it");
        let mut host = Host::with_root(Path::new(root));
        host.docker_version_min = Some(version);
        host
    }

    /// Creates a machine with Podman 5, or with Podman 6 in `make test-engines`. If Podman 5 is missing, counts the test as skipped
    /// and returns `None`.
    ///
    /// # Panics
    /// If the machine cannot be created.
    pub fn with_newer_podman() -> Option<Host> {
        if !tests_other_engines() {
            return Host::with_debian13();
        }
        let host = Host::with_root(Path::new(PODMAN6));
        // Podman 6 does not support cgroup v1.
        let version =
            host.sh("umount -l /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup; podman --version");
        assert!(version.contains("version 6."), "{version}");
        Some(host)
    }

    /// Creates a machine that uses the root file system of another distribution.
    ///
    /// # Panics
    /// If the machine cannot be created.
    pub fn with_root(root: &Path) -> Host {
        Host::start(Some(root.into()))
    }

    /// Creates a machine whose whole file system is writable. Changes do not affect the real machine.
    ///
    /// # Panics
    /// If the machine cannot be created.
    pub fn with_own_files() -> Host {
        Host::with_root(Path::new("/"))
    }

    /// Creates a Debian 13 machine. If `packaging/setup` could not download Debian 13, counts the test as skipped and returns `None`.
    ///
    /// # Panics
    /// If the machine cannot be created.
    pub fn with_debian13() -> Option<Host> {
        Need::Installed(DEBIAN13).check().then(|| Host::with_root(Path::new(DEBIAN13)))
    }

    /// Creates a Debian 13 machine that has udev, NetworkManager, systemd-resolved, nscd, Avahi, cloud-init and netplan. None of them
    /// runs yet.
    ///
    /// # Panics
    /// If the machine cannot be created.
    pub fn with_services() -> Host {
        Need::Installed(DEBIAN13_SERVICES).require();
        Host::with_root(Path::new(DEBIAN13_SERVICES))
    }

    /// Returns the real machine that the tests run on. It is meant for rootless tests, whose daemons are isolated anyway.
    pub fn real() -> Host {
        Host {
            init: None,
            pid: std::process::id(),
            lifeline: None,
            first_mounts: String::new(),
            docker_version_min: None,
        }
    }

    fn start(root: Option<PathBuf>) -> Host {
        let need = if root.is_some() { Need::Root } else { Need::Namespaces };
        need.require();
        assert!(
            nix::unistd::geteuid().is_root(),
            "these tests need root; run them as root (sudo make test-all)"
        );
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
        Host { init: Some(init), pid, lifeline, first_mounts, docker_version_min: None }
    }

    /// Pid of the machine's pid 1, as seen from outside.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Translates a path inside the machine to the corresponding path outside.
    pub fn path(&self, inside: impl AsRef<Path>) -> PathBuf {
        let inside = inside.as_ref();
        Path::new("/proc")
            .join(self.pid.to_string())
            .join("root")
            .join(inside.strip_prefix("/").expect("paths on a machine are absolute"))
    }

    /// Builds a command for [`Host::spawn`]. The names `vswitchd` and `vswitchctl` refer to the binaries of this build.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(resolve(program));
        command.env("TERM", "xterm");
        let variables = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
        // The I/O engine, the interface type and the gateway mode apply to the whole test run. Each test chooses the other
        // settings.
        let is_general = |name: &String| [ENGINE, PORTS, GATEWAY].contains(&name.as_str());
        for name in variables.filter(|name| name.starts_with("VSWITCH_") && !is_general(name)) {
            command.env_remove(name);
        }
        // The runtime directory of the user who runs the tests does not apply to this machine.
        command.env_remove("XDG_RUNTIME_DIR");
        // Docker and Podman start new Go processes for each container operation. They exit too soon for garbage collection to pay
        // off.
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

    /// Runs a command to completion in the namespaces of a process on the machine, such as a container's first process. The
    /// command does not get the container's environment variables.
    pub fn run_beside(&self, pid: u64, args: &[&str]) -> Output {
        let mut command = self.command(args[0]);
        command.args(&args[1..]);
        let process = self.path(format!("/proc/{pid}"));
        Output::of_spawned(command, b"", |command| spawn_beside(&process, command))
    }

    /// Runs a shell script, which must succeed, and returns its output.
    pub fn sh(&self, script: &str) -> String {
        self.run(&["sh", "-ec", script]).succeeded(script)
    }

    /// Starts a process on the machine that listens on a TCP port until the process is dropped.
    pub fn occupy(&self, port: &str) -> Process {
        let program = Process::spawn(self, &["busybox", "nc", "-ll", "-p", port, "-e", "cat"]);
        let sockets = || self.sh("busybox netstat -ltn");
        wait_until("the program listens", sockets, |sockets| sockets.contains(&format!(":{port} ")));
        program
    }
}

impl Host {
    /// Kills all processes on the machine at once.
    pub fn cut_power(&mut self) {
        // Pid 1 exits when its standard input is closed, and the kernel then kills all other processes.
        drop(self.lifeline.take());
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.cut_power();
        // Pid 1 finishes exiting only after all other processes were reaped. The test's own child processes are dropped, and so
        // reaped, before the machine.
        if let Some(init) = &mut self.init {
            let _ = init.wait();
        }
    }
}

/// Returns whether this is a run of `make test-engines`, which tests the engine versions that CI omits.
fn tests_other_engines() -> bool {
    std::env::var_os("TEST_OTHER_ENGINES").is_some()
}

/// Starts a command in the namespaces of the process whose `/proc` directory is `process`. It avoids nsenter(1), because a test
/// run starts thousands of commands and nsenter takes as long as many of them do.
fn spawn_beside(process: &Path, command: &mut Command) -> io::Result<Child> {
    let namespaces = NAMESPACES.map(|name| File::open(process.join("ns").join(name)));
    let enter_and_spawn = || -> io::Result<Child> {
        // Threads share their root directory by default, and the kernel refuses to change the mount namespace while it is shared.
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

/// Path of a binary from the same build as the test executable, such as `target/debug/NAME`. The test executable is below
/// that directory, at a depth that depends on Cargo's version.
pub fn binary(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("the test executable has a path");
    // Benchmarks are in the same directory as the binaries.
    let mut directories = test.ancestors().skip(1).map(|directory| directory.join(name));
    let path = directories.find(|path| path.is_file()).unwrap_or_else(|| name.into());
    assert!(
        path.exists(),
        "{} is missing: run `cargo build --workspace --all-targets` first",
        path.display()
    );
    path
}
