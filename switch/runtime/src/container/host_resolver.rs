//! Keeps a process that [visits](super::visit) a container's network away from the host's resolver.
//!
//! The C library finds that resolver through /etc/resolv.conf, and through the sockets of services that look up names in the host's
//! network. Mounts cover all of these. However, the kernel detaches a mount when the host replaces the file or directory under it,
//! and a service may create its directory only later. A *watcher* process therefore adds the missing mounts, until it is the last
//! process in the mount namespace.
//!
//! A container instead gets its own /etc and /run, which needs no watcher. A visitor must be able to write to the host's, and to see
//! the host's changes. The price is that a lookup can reach the host's resolver in the moment before the watcher reacts.

use std::ffi::CStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{chdir, getpid, setsid};
use vswitch_sys::dnotify::Dnotify;
use vswitch_sys::liveness::ProcessHandle;
use vswitch_sys::mount::{self, Tree};
use vswitch_sys::process;

use super::mount_point::mount_tmpfs;

pub(super) const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The watcher's process name.
pub(super) const WATCHER: &CStr = c"vswitch-resolv";

/// The directories with the sockets of systemd-resolved and nscd. Without the sockets, the C library falls back to DNS.
const SERVICES: [&str; 2] = ["/run/systemd/resolve", "/run/nscd"];

/// The directory with the socket of Avahi. The watcher leaves it alone, because a visitor may run its own Avahi.
const AVAHI: &str = "/run/avahi-daemon";

/// The directories in which [`RESOLV_CONF`] and the [`SERVICES`] are created.
const PARENTS: [&str; 3] = ["/etc", "/run", "/run/systemd"];

/// Interval between the watcher's checks if it cannot watch the directories, in milliseconds.
const POLL_MS: u16 = 250;

/// Makes the processes of the caller's mount namespace use only the DNS servers in `resolv_conf`. The caller must have one thread.
pub(super) fn replace(resolv_conf: &Path, warn: fn(String)) {
    if let Err(error) = cover_resolv_conf(resolv_conf) {
        warn(format!("{RESOLV_CONF} names the host's DNS servers: {error}"));
    }

    let services = SERVICES.into_iter().chain(has_foreign_avahi().then_some(AVAHI));
    for directory in services.map(Path::new).filter(|directory| directory.exists()) {
        if let Err(error) = cover_service(directory) {
            warn(format!("the host's service in {} may resolve names: {error}", directory.display()));
        }
    }

    if let Err(error) = spawn_watcher(resolv_conf) {
        warn(format!("the host's DNS servers apply again if the host replaces {RESOLV_CONF}: {error}"));
    }
}

/// Returns whether Avahi's socket exists, and does not belong to the caller's network namespace.
fn has_foreign_avahi() -> bool {
    let socket = format!("{AVAHI}/socket");
    let own_sockets = fs::read("/proc/self/net/unix").unwrap_or_default();
    Path::new(&socket).exists() && !String::from_utf8_lossy(&own_sockets).contains(&socket)
}

/// If the host's file is a symbolic link, this covers the link, because its target is replaced far more often or may be missing.
fn cover_resolv_conf(source: &Path) -> io::Result<()> {
    Tree::of(source)?.cover_read_only(&resolv_conf_mount_point()?)
}

fn resolv_conf_mount_point() -> io::Result<PathBuf> {
    Ok(fs::canonicalize("/etc")?.join("resolv.conf"))
}

fn cover_service(directory: &Path) -> io::Result<()> {
    mount_tmpfs(directory, 0o755)
}

/// Starts the watcher as an orphan in its own session, so that the caller neither waits for it nor shares signals with it.
fn spawn_watcher(resolv_conf: &Path) -> io::Result<()> {
    // The watcher finds the file through its working directory, because the path may depend on the caller's descriptors.
    let directory = resolv_conf.parent().ok_or(Errno::EINVAL)?;
    let name = Path::new(resolv_conf.file_name().ok_or(Errno::EINVAL)?);

    let caller = ProcessHandle::open_any(getpid().as_raw())?.ok_or(Errno::ESRCH)?;
    let Some(intermediate) = process::fork()? else {
        let forked = detach(directory, caller.into_fd()).and_then(|caller| Ok((caller, process::fork()?)));
        match forked {
            Ok((caller, None)) => run_watcher(name, caller),
            Ok(_) => process::exit_now(0),
            Err(error) => process::exit_now(error.raw_os_error().unwrap_or(libc::EINVAL)),
        }
    };

    // `waitpid` fails if the caller ignores SIGCHLD.
    match waitpid(intermediate, None) {
        Ok(WaitStatus::Exited(_, errno @ 1..)) => Err(io::Error::from_raw_os_error(errno)),
        _ => Ok(()),
    }
}

/// Drops the parent's session, signal handlers and descriptors, except `kept`, and changes to `directory`.
fn detach(directory: &Path, kept: OwnedFd) -> io::Result<OwnedFd> {
    setsid()?;
    process::reset_signals();
    chdir(directory)?;
    prctl::set_name(WATCHER)?;

    let null = OwnedFd::from(File::options().read(true).write(true).open("/dev/null")?);
    process::only_these([null.try_clone()?, null.try_clone()?, null], kept)
}

/// Restores the mounts until the process with the pidfd `caller` has exited, along with all others in the mount namespace.
fn run_watcher(resolv_conf: &Path, caller: OwnedFd) -> ! {
    let dnotify = Dnotify::new().ok();
    let mut visitor = caller;
    loop {
        // The watches come first, so that a change during the check is not missed.
        let watches = dnotify.as_ref().and_then(watch_parents);
        restore_mounts(resolv_conf);

        let timeout = if watches.is_some() { PollTimeout::NONE } else { POLL_MS.into() };
        if !wait_for_exit_or_change(&visitor, dnotify.as_ref(), timeout) {
            continue;
        }

        match find_other_visitor() {
            Some(other) => visitor = other.into_fd(),
            None => process::exit_now(0),
        }
    }
}

/// Watches all of the [`PARENTS`] that exist, for as long as the returned files are open.
fn watch_parents(dnotify: &Dnotify) -> Option<Vec<File>> {
    let existing = PARENTS.map(Path::new).into_iter().filter(|parent| parent.exists());
    existing.map(|parent| dnotify.watch(parent).ok()).collect()
}

/// Adds the mounts that are missing. Any existing mount stays on top, because the visitor may have made it. Errors are ignored: a
/// path may have vanished again, and the container's file is gone once the container is removed.
fn restore_mounts(resolv_conf: &Path) {
    let Ok(mounts) = mount::mounted() else { return };
    let is_uncovered = |path: &PathBuf| !mounts.iter().any(|mount| mount.point == *path);

    if resolv_conf_mount_point().is_ok_and(|path| is_uncovered(&path)) {
        let _ = cover_resolv_conf(resolv_conf);
    }

    for directory in SERVICES.into_iter().flat_map(fs::canonicalize).filter(is_uncovered) {
        let _ = cover_service(&directory);
    }
}

/// Waits for a change in a watched directory, or for the exit of a process. Returns whether the process has exited.
fn wait_for_exit_or_change(pidfd: &OwnedFd, dnotify: Option<&Dnotify>, timeout: PollTimeout) -> bool {
    let mut polled = vec![PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)];
    polled.extend(dnotify.map(|dnotify| PollFd::new(dnotify.as_fd(), PollFlags::POLLIN)));
    let _ = poll(&mut polled, timeout);

    if let Some(dnotify) = dnotify {
        dnotify.discard_event();
    }
    polled[0].any() == Some(true)
}

/// Finds another process in this mount namespace, such as a server that the first visitor has left in the background.
fn find_other_visitor() -> Option<ProcessHandle> {
    let own_namespace = fs::read_link("/proc/self/ns/mnt").ok()?;
    let own_pid = getpid().as_raw();

    // /proc is read lazily and in the order of the PIDs, so a process that forks and exits meanwhile is followed by its child.
    let entries = fs::read_dir("/proc").ok()?.flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok())
        .filter(|pid| *pid != own_pid)
        .filter(|pid| fs::read_link(format!("/proc/{pid}/ns/mnt")).is_ok_and(|found| found == own_namespace))
        .find_map(|pid| ProcessHandle::open_any(pid).ok()?)
}
