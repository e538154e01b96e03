//! A machine with a daemon.

use std::fs;
use std::ops::Deref;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use vswitch_proto::api::{ContainerSummary, Port, Stats};

use crate::Host;
use crate::descriptor_store::DescriptorStore;
use crate::http;
use crate::process::Process;
use crate::rootless;
use crate::wait::{eventually, wait_until};

/// Path of the daemon's data directory on the machine.
pub const DATA_DIR: &str = "/tmp/vswitch";

/// Mount point of the network namespace that holds the peer ends of the containers' interfaces.
pub const FABRIC: &str = "/run/vswitchd-tmp-vswitch.netns";

/// Mount point of the network namespace from which the gateway connects to the host.
pub const HOST_LINK: &str = "/run/vswitchd-tmp-vswitch.host-netns";

/// The file that blocks the deletion of interfaces after [`Lab::restart_with_held_deletions`]. Each blocked deletion appends a byte.
pub const HOLD_DELETIONS: &str = "/tmp/hold-deletions";

/// Path of the daemon's default socket on the machine.
pub const SOCKET: &str = "/run/vswitch/vswitchd.sock";

/// Docker's default address pools. Test daemons use them by default, because most tests use the addresses from Docker's
/// networking guide.
const DOCKER_POOLS: &str = "--default-address-pool=base=172.17.0.0/16,size=16 base=172.18.0.0/15,size=16 \
    base=172.20.0.0/14,size=16 base=172.24.0.0/13,size=16 base=192.168.0.0/16,size=20";

/// A [`Host`] with a `vswitchd`, which is ready when the constructor returns. The daemon's log is printed
/// when a test fails.
pub struct Lab {
    daemon: Option<Process>,
    /// Features that the daemon's kernel lacks, as arguments for `bin/without.rs`.
    missing: String,
    /// Whether the daemon pretends to be the next version.
    is_next: bool,
    /// Additional environment variables of the daemon that is being started, each as `NAME=VALUE`.
    environment: Vec<String>,
    /// Maximum number of file descriptors of the daemon; `None` for the default.
    descriptors: Option<u32>,
    arguments: Vec<String>,
    /// Whether the daemon uses its own default address pools instead of [`DOCKER_POOLS`].
    has_own_pools: bool,
    /// Logs of previous daemons.
    past: String,
    /// Socket that is passed to each daemon at its start.
    passed: Option<UnixListener>,
    store: Option<DescriptorStore>,
    host: Host,
}

impl Lab {
    #[expect(clippy::new_without_default, reason = "a machine is not a default value")]
    pub fn new() -> Lab {
        Lab::with(Host::new(), &[])
    }

    /// Starts a daemon and idle containers with these names in the default network.
    pub fn with_idle(names: &[&str]) -> Lab {
        let lab = Lab::new();
        names.iter().for_each(|name| _ = lab.run_idle(name, &[]));
        lab
    }

    /// Starts a daemon on this machine with these arguments in addition to `--data-dir`.
    pub fn with(host: Host, arguments: &[&str]) -> Lab {
        Lab::on_kernel_without("", host, arguments)
    }

    /// Starts a daemon with this value of `--ports` on a new machine. With "rootless", an unprivileged user runs the daemon, whose
    /// wires then have veth ports.
    pub fn with_ports(ports: &str) -> Lab {
        let host = Host::new();
        if ports != "rootless" {
            return Lab::with(host, &["--ports", ports]);
        }
        rootless::run_daemons_as_user(&host);
        Lab::with(host, &["--ports", "auto"])
    }

    /// Starts a daemon as if the kernel lacked some features: names from `bin/without.rs`, separated by
    /// commas.
    pub fn on_kernel_without(missing: &str, host: Host, arguments: &[&str]) -> Lab {
        let mut lab = Lab::without_daemon(host, arguments);
        lab.missing = missing.into();
        lab.start();
        lab
    }

    /// Starts a daemon with the default address pools that users get.
    pub fn with_own_pools(host: Host, arguments: &[&str]) -> Lab {
        let mut lab = Lab::without_daemon(host, arguments);
        lab.has_own_pools = true;
        lab.start();
        lab
    }

    /// Starts a daemon with a limit on its file descriptors.
    pub fn with_descriptors(descriptors: u32, arguments: &[&str]) -> Lab {
        let mut lab = Lab::without_daemon(Host::new(), arguments);
        lab.descriptors = Some(descriptors);
        lab.start();
        lab
    }

    /// Wraps a machine without starting its daemon. See [`Lab::start`].
    pub fn without_daemon(host: Host, arguments: &[&str]) -> Lab {
        let arguments = arguments.iter().map(|&a| a.into()).collect();
        rootless::apply_mode(&host);
        Lab {
            daemon: None,
            missing: String::new(),
            is_next: false,
            environment: Vec::new(),
            descriptors: None,
            arguments,
            has_own_pools: false,
            past: String::new(),
            passed: None,
            store: None,
            host,
        }
    }

    /// Wraps a machine and creates a socket at `path` that is passed to each daemon, as a service manager would do. The daemon is
    /// not started. See [`Lab::start`].
    pub fn with_socket(host: Host, path: &str, arguments: &[&str]) -> Lab {
        let at = host.path(path);
        fs::create_dir_all(at.parent().expect("a socket has a directory")).expect("the machine has a /run");
        let mut lab = Lab::without_daemon(host, arguments);
        lab.passed = Some(UnixListener::bind(at).expect("the path is unused"));
        lab
    }

    /// Waits until a client's connection is pending on the passed socket, with no daemon to accept it.
    pub fn wait_for_caller(&self) {
        let socket = self.passed.as_ref().expect("there is a socket that is passed on");
        eventually("a client waits for the socket", || {
            ensure!(is_readable(socket.as_fd())?, "there is no client");
            Ok(())
        });
    }

    /// Starts or restarts the daemon and waits until it responds.
    pub fn start(&mut self) {
        assert!(self.daemon.is_none(), "the daemon runs already");
        let mut environment = self.environment.clone();
        if self.store.is_some() {
            environment.extend(DescriptorStore::environment());
        }

        let limit = self.descriptors.map(|descriptors| format!("--nofile={descriptors}:{descriptors}"));
        let mut command = match (self.missing.as_str(), &limit) {
            ("", None) if !environment.is_empty() => {
                let variables = environment.iter().map(String::as_str);
                ["env"].into_iter().chain(variables).chain(["/mnt/vswitchd"]).collect()
            }
            ("", None) if self.is_next => vec!["env", "VSWITCH_PRETEND_NEXT_VERSION=1", "/mnt/vswitchd"],
            ("", None) => vec!["vswitchd"],
            ("", Some(limit)) => vec!["prlimit", limit, "/mnt/vswitchd"],
            (missing, _) => vec!["/mnt/without", missing, "/mnt/vswitchd"],
        };
        command.extend(["--data-dir", DATA_DIR]);
        if !self.has_own_pools
            && !self.arguments.iter().any(|flag| flag.starts_with("--default-address-pool"))
        {
            command.push(DOCKER_POOLS);
        }
        command.extend(self.arguments.iter().map(String::as_str));

        let passed = match &self.passed {
            Some(socket) => Some(socket.try_clone().expect("there are descriptors left").into()),
            None => self.store.as_mut().and_then(|store| store.stored.take()),
        };
        self.daemon = Some(match passed {
            Some(socket) => Process::spawn_with_socket(&self.host, &command, socket),
            None => Process::spawn(&self.host, &command),
        });
        eventually("the daemon answers", || {
            if let Some(code) = self.daemon.as_mut().and_then(Process::try_wait) {
                panic!("the daemon ended with {code}: {}", self.log());
            }
            self.answers()
        });
    }

    /// Restarts the daemon with a descriptor store. From then on, [`Lab::term`] and [`Lab::start`] act like `systemctl restart`.
    pub fn restart_with_descriptor_store(&mut self) {
        assert_eq!(self.term(), 0);
        self.store = Some(DescriptorStore::new(&self.host));
        self.start();
    }

    /// Whether the last daemon has left descriptors for the next one.
    pub fn has_stored_descriptors(&self) -> bool {
        self.store.as_ref().is_some_and(|store| store.stored.is_some())
    }

    /// Sets the limit on file descriptors of daemons that are started from now on.
    pub fn limit_descriptors(&mut self, descriptors: u32) {
        self.descriptors = Some(descriptors);
    }

    /// Starts the daemon with new arguments. Later starts use them too.
    pub fn start_with(&mut self, arguments: &[&str]) {
        self.arguments = arguments.iter().map(|&a| a.into()).collect();
        self.start();
    }

    /// Starts the daemon as the next version if `next` is set, or else as the current version. The choice also applies to later
    /// starts.
    pub fn start_as(&mut self, next: bool) {
        self.is_next = next;
        self.start();
    }

    /// Starts the daemon with its clock set ahead by `seconds`. Later starts use the normal clock.
    pub fn start_with_clock_ahead(&mut self, seconds: u32) {
        let preload = self.compile_library("clock", include_bytes!("clock.c"));
        self.start_with_environment(&[&preload, &format!("CLOCK_AHEAD_S={seconds}")]);
    }

    /// Restarts the daemon so that each of its syncs takes 80 ms longer. Later starts are not affected.
    pub fn restart_with_slow_disk(&mut self) {
        let preload = self.compile_library("slow-disk", include_bytes!("slow_disk.c"));
        self.kill9();
        self.start_with_environment(&[&preload]);
    }

    /// Restarts the daemon so that it cannot delete interfaces while the file [`HOLD_DELETIONS`] exists. Later starts are not affected.
    pub fn restart_with_held_deletions(&mut self) {
        let preload = self.compile_library("held-deletions", include_bytes!("held_deletions.c"));
        self.kill9();
        self.start_with_environment(&[&preload]);
    }

    /// Compiles a shared library, and returns the environment variable that preloads it.
    fn compile_library(&self, name: &str, source: &[u8]) -> String {
        let path = format!("/tmp/{name}.so");
        let compiled =
            self.host.run_with_input(&["cc", "-shared", "-fPIC", "-x", "c", "-o", &path, "-"], source);
        assert_eq!(compiled.code, 0, "`packaging/setup test` installs cc: {compiled:?}");
        format!("LD_PRELOAD={path}")
    }

    /// Starts the daemon with additional environment variables, each as `NAME=VALUE`. Later starts do not have them.
    pub fn start_with_environment(&mut self, variables: &[&str]) {
        self.environment = variables.iter().map(|&variable| variable.into()).collect();
        self.start();
        self.environment.clear();
    }

    /// Runs the current version of the daemon, which must refuse to start, and returns its error message.
    pub fn start_refused(&self) -> String {
        assert!(self.daemon.is_none(), "the daemon runs already");
        let mut command = vec!["vswitchd", "--log-level=error", "--data-dir", DATA_DIR];
        command.extend(self.arguments.iter().map(String::as_str));
        let output = self.host.run(&command);
        assert_eq!((output.code, output.stderr.lines().count()), (1, 1), "{output:?}");
        output.stderr
    }

    fn answers(&self) -> anyhow::Result<()> {
        let version = http::Request::new("GET", "/v1/version").send(&self.socket())?;
        ensure!(version.status == 200, "GET /v1/version answers {version:?}");
        Ok(())
    }

    /// Kills the daemon with SIGKILL.
    pub fn kill9(&mut self) {
        self.end("KILL");
    }

    /// Kills all processes on the machine at once, without a signal that they could handle.
    pub fn cut_power(&mut self) {
        self.host.cut_power();
        if let Some(mut daemon) = self.daemon.take() {
            daemon.wait();
            self.past.push_str(&daemon.output());
        }
    }

    /// Stops the daemon with SIGSTOP until [`Lab::resume`].
    pub fn pause(&self) {
        self.daemon.as_ref().expect("the daemon runs").pause();
    }

    pub fn resume(&self) {
        self.daemon.as_ref().expect("the daemon runs").resume();
    }

    /// Terminates the daemon with SIGTERM and returns its exit code.
    pub fn term(&mut self) -> i32 {
        if self.store.is_some() {
            // As the unit's `ExecStop=` command does, ask the daemon to store its descriptors.
            self.host.sh(&format!("kill -s WINCH {}", self.daemon_pid()));
        }
        self.end("TERM")
    }

    fn end(&mut self, signal: &str) -> i32 {
        let mut daemon = self.daemon.take().expect("the daemon runs");
        daemon.signal(signal);
        let code = daemon.wait();
        if let Some(store) = &mut self.store {
            store.collect();
        }
        self.past.push_str(&daemon.output());
        code
    }

    /// Pid of the daemon in the machine's pid namespace.
    pub fn daemon_pid(&self) -> u32 {
        self.daemon.as_ref().expect("the daemon runs").pid()
    }

    /// Returns the daemon's complete log, including previous runs.
    pub fn log(&self) -> String {
        let now = self.daemon.as_ref().map(Process::output).unwrap_or_default();
        format!("{}{now}", self.past)
    }

    /// Waits until the log contains `text`. A log line may appear later than the response to the request that caused it.
    pub fn wait_for_log(&self, text: &str) {
        wait_until(&format!("the log says `{text}`"), || self.log(), |log| log.contains(text));
    }

    /// Path of the daemon's socket, as seen from outside.
    pub fn socket(&self) -> PathBuf {
        self.host.path(SOCKET)
    }

    /// Path of a container's network namespace, as seen from outside.
    pub fn netns(&self, container: &str) -> PathBuf {
        let pid = self.inspect(container).state.pid;
        assert_ne!(pid, 0, "{container} does not run");
        self.host.path(format!("/proc/{pid}/ns/net"))
    }

    /// Path of a file in a running container, as seen from outside.
    pub fn file(&self, container: &str, path: &str) -> PathBuf {
        let pid = self.inspect(container).state.pid;
        let inside = Path::new(path).strip_prefix("/").expect("the path is absolute");
        self.host.path(format!("/proc/{pid}/root")).join(inside)
    }

    /// Erases the journal's records after the first one that contains `text`, as if the daemon had crashed there.
    pub fn cut_journal_after(&self, text: &str) {
        let path = self.host.path(DATA_DIR).join("state.journal");
        let mut journal = fs::read(&path).expect("the journal exists");
        let found = journal
            .windows(text.len())
            .position(|bytes| bytes == text.as_bytes())
            .expect("a record has the text");
        // A record ends with its length and the complement of its length.
        let is_end = |bytes: &[u8]| (0..4).all(|index| bytes[index] == !bytes[index + 4]);
        let end = found + journal[found..].windows(8).position(is_end).expect("the record ends") + 8;
        journal[end..].fill(0);
        fs::write(path, journal).expect("the journal is writable");
    }

    /// Waits until no container of this name exists.
    pub fn wait_until_gone(&self, container: &str) {
        wait_until(
            &format!("{container} is gone"),
            || self.names(),
            |names| !names.iter().any(|name| name == container),
        );
    }

    /// Names of all containers.
    pub fn names(&self) -> Vec<String> {
        let all: Vec<ContainerSummary> = self.http("GET", "/v1/containers?all=true", "").parsed();
        all.into_iter().map(|container| container.names).collect()
    }

    /// Waits until the container has exited and returns its exit code.
    pub fn wait_until_exited(&self, container: &str) -> i32 {
        eventually(&format!("{container} exits"), || {
            let state = self.inspect(container).state;
            if state.status != "exited" {
                bail!("it is {state:?}");
            }
            assert_eq!((state.running, state.pid), (false, 0), "{container} has ended");
            Ok(state.exit_code)
        })
    }

    /// Counters of the daemon.
    pub fn stats(&self) -> Stats {
        self.http("GET", "/v1/stats", "").parsed()
    }

    /// Number of frames that the daemon has dropped for a reason.
    pub fn dropped(&self, reason: &str) -> u64 {
        self.stats().drops[reason]
    }

    /// Ports of all containers.
    pub fn ports(&self) -> Vec<Port> {
        self.http("GET", "/v1/ports", "").parsed()
    }

    /// The first port of a container.
    pub fn port(&self, container: &str) -> Port {
        let port = self.ports().into_iter().find(|port| port.container.as_str() == container);
        port.unwrap_or_else(|| panic!("{container} has no port"))
    }

    /// Sends a request to the daemon, which must respond.
    pub fn http(&self, method: &str, path: &str, body: &str) -> http::Answer {
        let request = http::Request::new(method, path).json(body);
        let answer = request.send(&self.socket()).with_context(|| format!("{method} {path} {body}"));
        answer.expect("the daemon answers")
    }
}

impl Deref for Lab {
    type Target = Host;

    fn deref(&self) -> &Host {
        &self.host
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- log of vswitchd\n{}--- end of the log", self.log());
        }
    }
}

fn is_readable(socket: BorrowedFd<'_>) -> anyhow::Result<bool> {
    let mut polled = [PollFd::new(socket, PollFlags::POLLIN)];
    Ok(poll(&mut polled, PollTimeout::ZERO)? == 1)
}
