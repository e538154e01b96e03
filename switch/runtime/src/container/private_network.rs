//! The network namespace of `vswitchctl impair run`, and the processes in it.
//!
//! A thread of the command's private vswitchd stays in the namespace, so other processes find it under that thread's ID. The program
//! [visits](super::visit) it. No PID namespace holds the program's processes together, because they must see the user's other processes.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid, getpid, getppid};
use vswitch_proto::command::Dns;
use vswitch_proto::id::MacAddr;
use vswitch_sys::liveness::ProcessHandle;
use vswitch_sys::mount::Tree;
use vswitch_sys::netns::NetNs;
use vswitch_sys::{neighbor, process, text};

use super::mount_point::mount_tmpfs;
use super::{host_resolver, sysctls, visit};
use crate::files::{self, ResolverWay};
use crate::processes;

/// The name under which the program reaches the host.
pub const HOST_NAME: &str = "host.vswitch.internal";

/// First argument of the private vswitchd.
pub const PRIVATE_DAEMON: &str = "private";

/// The private vswitchd's socket, in its own mount namespace.
pub const PRIVATE_SOCKET: &str = "/tmp/vswitch-private/vswitchd.sock";

const HOSTS: &str = "/etc/hosts";

/// The directory whose files distributions include in `/etc/ssh/ssh_config`.
const SSH_INCLUDES: &str = "/etc/ssh/ssh_config.d";

/// The file that one of those includes in turn, on Fedora and its relatives.
const SSH_POLICY: &str = "/etc/crypto-policies/back-ends/openssh.config";

/// Time that processes get to exit, after SIGTERM and again after SIGKILL.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a program did not start.
#[derive(Debug, thiserror::Error)]
pub enum SpawnError {
    #[error("cannot enter the program's network: {0}")]
    Network(#[from] io::Error),
    #[error(transparent)]
    Program(io::Error),
}

#[derive(Debug)]
pub struct PrivateNetwork {
    /// Keeps the kernel from giving the namespace's inode number to another one, whose processes would then be killed.
    namespace: NetNs,
    /// The directory in /proc of the thread that stays in the namespace.
    thread: PathBuf,
}

impl PrivateNetwork {
    /// Opens the network namespace of the thread with this ID.
    pub fn of_thread(id: u32) -> io::Result<PrivateNetwork> {
        let namespace = NetNs::of_pid(id).map_err(io::Error::other)?;
        Ok(PrivateNetwork { namespace, thread: format!("/proc/{id}").into() })
    }

    /// Returns the path at which other processes reach [`PRIVATE_SOCKET`].
    pub fn socket(&self) -> PathBuf {
        self.thread.join(format!("root{PRIVATE_SOCKET}"))
    }

    /// Returns the path of the namespace's file.
    pub fn path(&self) -> PathBuf {
        self.thread.join("ns/net")
    }

    /// Returns the directory that is `/proc/net` in the namespace.
    pub fn tables(&self) -> PathBuf {
        self.thread.join("net")
    }

    /// Forks a child that enters the network and calls `exec`, and waits until that has replaced the child or failed. The child dies
    /// with the caller, which must have one thread.
    pub fn spawn(
        &self,
        gateway: Ipv4Addr,
        warn: fn(String),
        exec: impl FnOnce() -> io::Error,
    ) -> Result<Pid, SpawnError> {
        let parent = getpid();
        let (mut reader, mut writer) = io::pipe()?;

        let Some(child) = process::fork()? else {
            let entered = self.enter(gateway, warn).and_then(|()| die_with(parent));
            let has_entered = entered.is_ok();
            let errno = entered.err().unwrap_or_else(exec).raw_os_error().unwrap_or(libc::EINVAL);
            // This fails only if the parent is gone.
            let _ = writer.write_all(&[has_entered.into(), errno as u8]);
            process::exit_now(1)
        };

        drop(writer);
        let mut report = Vec::new();
        reader.read_to_end(&mut report)?;
        match report[..] {
            [0, errno] => Err(SpawnError::Network(io::Error::from_raw_os_error(errno.into()))),
            [_, errno] => Err(SpawnError::Program(io::Error::from_raw_os_error(errno.into()))),
            _ => Ok(child),
        }
    }

    fn enter(&self, gateway: Ipv4Addr, warn: fn(String)) -> io::Result<()> {
        visit::enter(&self.namespace, warn)?;
        process::loopback_up()?;
        sysctls::apply_defaults();
        // ARP would cost the first packet a round trip, and turn an outage into "No route to host".
        neighbor::add_permanent(gateway, MacAddr::from_ipv4(gateway).0)?;

        let hidden = hidden_tmpfs()?;
        let directory = PathBuf::from(format!("/proc/self/fd/{}", hidden.as_raw_fd()));

        let of_host = text::read(host_resolver::RESOLV_CONF).unwrap_or_default();
        let text = files::resolv_conf(&of_host, ResolverWay::Gateway(Some(gateway.into())), &Dns::default());
        let resolv_conf = directory.join("resolv.conf");
        write_public(&resolv_conf, &text)?;
        host_resolver::replace(&resolv_conf, warn);

        // Like `localhost`, the name should cost no lookup across the link. If this fails, the gateway resolves it.
        let _ = add_host_name(gateway, &directory.join("hosts"));

        if let Err(error) = own_ssh_includes(&directory) {
            warn(format!("ssh may refuse the files in {SSH_INCLUDES}: {error}"));
        }
        Ok(())
    }

    /// Ends all processes in the network, with SIGTERM and then with SIGKILL. Returns the names of those that the user has started.
    pub fn end_processes(&self) -> Vec<String> {
        let mut pids = self.pids();
        let names = pids.iter().filter_map(|pid| text::read(format!("/proc/{pid}/comm")).ok());
        let mut names: Vec<String> = names.map(|name| name.trim_end().to_owned()).collect();
        names.retain(|name| name.as_bytes() != host_resolver::WATCHER.to_bytes());

        for signal in [Signal::SIGTERM, Signal::SIGKILL] {
            let deadline = Instant::now() + EXIT_TIMEOUT;
            // The processes may have forked in the meantime.
            while !pids.is_empty() && Instant::now() < deadline {
                signal_and_wait(&pids, signal, deadline);
                pids = self.pids();
            }
        }
        names
    }

    fn pids(&self) -> Vec<i32> {
        let id = self.namespace.id();
        processes::in_namespace("net", (id.device, id.inode)).unwrap_or_default()
    }
}

/// Ends this process with a signal, as a program that it waited for was ended. Returns if that signal is not fatal.
pub fn die_of(signal: i32) {
    // A core dump of this process would overwrite the program's.
    let _ = prctl::set_dumpable(false);
    process::reset_signals();
    let _ = process::send_signal(getpid(), signal);
}

fn die_with(parent: Pid) -> io::Result<()> {
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    if getppid() != parent {
        return Err(io::Error::from_raw_os_error(libc::ESRCH));
    }
    Ok(())
}

/// Sends a signal to processes, and waits until they have exited or the deadline has passed.
fn signal_and_wait(pids: &[i32], signal: Signal, deadline: Instant) {
    // Errors mean that a process has already exited.
    for pid in pids.iter().copied().map(Pid::from_raw) {
        let _ = kill(pid, signal);
        let _ = kill(pid, Signal::SIGCONT);
    }

    for process in pids.iter().filter_map(|pid| ProcessHandle::open_any(*pid).ok()?) {
        let pidfd = process.into_fd();
        let left = deadline.saturating_duration_since(Instant::now()) + Duration::from_millis(1);
        let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
        let _ = poll(&mut [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)], timeout);
    }
}

/// Opens a new tmpfs that no path leads to. It lies under /sys, because the kernel binds only the files of attached mounts.
fn hidden_tmpfs() -> io::Result<File> {
    let point = Path::new("/sys");
    let covered = Tree::of_all(point)?;
    mount_tmpfs(point, 0o755)?;

    let tmpfs = File::open(point)?;
    covered.attach(point)?;
    Ok(tmpfs)
}

fn write_public(path: &Path, text: &str) -> io::Result<()> {
    fs::write(path, text)?;
    fs::set_permissions(path, Permissions::from_mode(0o644))
}

/// Covers the hosts file with a `copy` in which [`HOST_NAME`] leads to the gateway.
fn add_host_name(gateway: Ipv4Addr, copy: &Path) -> io::Result<()> {
    let hosts = text::read(HOSTS)?;
    let others = hosts.lines().filter(|line| !line.split_whitespace().skip(1).eq([HOST_NAME]));
    let others: String = others.flat_map(|line| [line, "\n"]).collect();

    write_public(copy, &format!("{gateway}\t{HOST_NAME}\n{others}"))?;
    Tree::of(copy)?.attach_read_only(Path::new(HOSTS))
}

/// Covers the files that ssh's system-wide configuration includes with the user's own copies in `directory`. ssh exits unless they belong
/// to root or the user, and in a user namespace, root's files belong to nobody.
fn own_ssh_includes(directory: &Path) -> io::Result<()> {
    let includes = fs::read_dir(SSH_INCLUDES).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_refused = |found: fs::Metadata| found.is_file() && ![0, geteuid().as_raw()].contains(&found.uid());

    for (index, path) in includes.chain([SSH_POLICY.into()]).enumerate() {
        if File::open(&path).and_then(|file| file.metadata()).is_ok_and(is_refused) {
            let copy = directory.join(format!("ssh-{index}"));
            fs::copy(&path, &copy)?;
            Tree::of(&copy)?.attach_read_only(&path)?;
        }
    }
    Ok(())
}
