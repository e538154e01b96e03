//! fork(2), and cleanup of the file descriptors that a forked process inherits.
#![expect(unsafe_code, reason = "fork, and descriptors by their number")]

use std::fs;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, dup2_stderr, dup2_stdin, dup2_stdout, pipe2};
use rustix::io::{FdFlags, fcntl_setfd};

/// Lowest file descriptor after standard input, output and error.
const FIRST_OTHER: RawFd = libc::STDERR_FILENO + 1;

/// Forks the process. Returns the child's PID in the parent, and `None` in the child.
///
/// # Errors
/// Fails if this process has more than one thread, because the child could inherit locks that are never released.
pub fn fork() -> io::Result<Option<Pid>> {
    require_one_thread()?;
    // SAFETY: the process is single-threaded, so no other thread holds a lock and the child may run any code.
    match unsafe { nix::unistd::fork() }? {
        ForkResult::Parent { child } => Ok(Some(child)),
        ForkResult::Child => Ok(None),
    }
}

/// Like [`fork`], but the child starts in the namespaces that `enter` selects, and the caller's namespaces do not change.
///
/// An intermediate process calls `enter`, forks the child and exits. The caller becomes a subreaper
/// (`PR_SET_CHILD_SUBREAPER(2const)`), and so inherits the child. Only the error number of a failure of `enter` is returned.
pub fn fork_after(enter: impl FnOnce() -> io::Result<()>) -> io::Result<Option<Pid>> {
    prctl::set_child_subreaper(true)?;
    let (mut ours, mut theirs) = UnixStream::pair()?;

    let Some(intermediate) = fork()? else {
        drop(ours);
        let pid_or_errno = match enter().and_then(|()| fork()) {
            // The child waits until it has its final parent, so that it can set a parent-death signal.
            Ok(None) if theirs.read_exact(&mut [0]).is_ok() => return Ok(None),
            Ok(None) => exit_now(1),
            Ok(Some(child)) => child.as_raw(),
            Err(error) => -error.raw_os_error().unwrap_or(libc::EINVAL),
        };
        exit_now(theirs.write_all(&pid_or_errno.to_ne_bytes()).is_err().into())
    };

    drop(theirs);
    waitpid(intermediate, None)?;

    // If the intermediate process was killed, no answer comes, although the child keeps the socket open.
    ours.set_nonblocking(true)?;
    let mut answer = [0; size_of::<i32>()];
    ours.read_exact(&mut answer)?;

    match i32::from_ne_bytes(answer) {
        errno @ ..0 => Err(io::Error::from_raw_os_error(-errno)),
        pid => ours.write_all(&[0]).map(|()| Some(Pid::from_raw(pid))),
    }
}

/// Runs `action` in a child process, so that the caller keeps its credentials. Only the error number of a failure is returned.
pub fn run_in_child(action: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let Some(child) = fork()? else {
        exit_now(action().map_or_else(|error| error.raw_os_error().unwrap_or(libc::EINVAL), |()| 0))
    };

    match waitpid(child, None)? {
        WaitStatus::Exited(_, 0) => Ok(()),
        WaitStatus::Exited(_, errno) => Err(io::Error::from_raw_os_error(errno)),
        _ => Err(io::ErrorKind::Interrupted.into()),
    }
}

/// Fails unless the process is single-threaded. unshare(2) with CLONE_THREAD performs this check and has no other effect. Unlike
/// reading /proc, it needs no file descriptor.
fn require_one_thread() -> io::Result<()> {
    match unshare(CloneFlags::CLONE_THREAD) {
        Err(Errno::EINVAL) => Err(io::Error::other("cannot fork a process that has more than one thread")),
        done => Ok(done?),
    }
}

/// Exits the process immediately, without running destructors or flushing buffers (_exit(2)).
pub fn exit_now(code: i32) -> ! {
    // SAFETY: `_exit` takes no pointers and does not return.
    unsafe { libc::_exit(code) }
}

/// Drops this process's access to every file that it inherited from its parent, except `stdio` and `channel`. `stdio` becomes
/// descriptors 0 to 2, and `channel` is marked close-on-exec.
///
/// The other descriptors are not closed. Each is replaced with the close-on-exec write end of a pipe that has no reader, so reads
/// fail with EBADF and writes with EPIPE. If a descriptor were closed, its number could be reused for another file. The Rust
/// value that still owns the number would then use and close that file by mistake.
///
/// # Errors
/// Fails if the process has more than one thread or /proc is not mounted.
pub fn only_these(stdio: [OwnedFd; 3], channel: OwnedFd) -> io::Result<OwnedFd> {
    require_one_thread()?;
    if stdio.iter().chain([&channel]).any(|fd| fd.as_raw_fd() < FIRST_OTHER) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let [stdin, stdout, stderr] = stdio;
    dup2_stdin(stdin)?;
    dup2_stdout(stdout)?;
    dup2_stderr(stderr)?;
    fcntl_setfd(&channel, FdFlags::CLOEXEC)?;
    disconnect_all_but(&channel)?;
    Ok(channel)
}

fn disconnect_all_but(kept: &OwnedFd) -> io::Result<()> {
    let (_, unread) = pipe2(OFlag::O_CLOEXEC)?;
    for fd in open_descriptors()? {
        if [kept.as_raw_fd(), unread.as_raw_fd()].contains(&fd) {
            continue;
        }

        // SAFETY: F_GETFD takes no pointers and changes nothing.
        if unsafe { libc::fcntl(fd, libc::F_GETFD) } < 0 {
            // This descriptor belonged to the directory listing and is already closed.
            continue;
        }

        // SAFETY: the descriptor stays open and keeps its owner, as `only_these` documents. No other thread exists that could
        // close it concurrently.
        if unsafe { libc::dup3(unread.as_raw_fd(), fd, libc::O_CLOEXEC) } >= 0 {
            continue;
        }
        match Errno::last() {
            // The descriptor is above RLIMIT_NOFILE, so its number cannot be reused for another file.
            // SAFETY: `close` takes no pointers, and the number stays unused.
            Errno::EBADF => _ = unsafe { libc::close(fd) },
            error => return Err(error.into()),
        }
    }

    Ok(())
}

/// Lists the open file descriptors other than the standard streams. The list includes the descriptor that was used for the
/// listing, which is closed again.
fn open_descriptors() -> io::Result<Vec<RawFd>> {
    let entries = fs::read_dir("/proc/self/fd")?;
    let numbers = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    Ok(numbers.filter(|fd| *fd >= FIRST_OTHER).collect())
}

/// Closes every file descriptor except the standard streams.
///
/// # Safety
/// After this call, no value that owns or borrows one of the closed descriptors may be used or dropped.
pub(super) unsafe fn close_all_but_stdio() -> io::Result<()> {
    // SAFETY: the caller guarantees that these descriptors are not used again.
    if unsafe { libc::syscall(libc::SYS_close_range, FIRST_OTHER, libc::c_uint::MAX, 0) } == 0 {
        return Ok(());
    }
    // Kernels before Linux 5.9 have no close_range(2).
    for fd in open_descriptors()? {
        // SAFETY: same as above. Closing a descriptor that is not open fails harmlessly.
        unsafe { libc::close(fd) };
    }
    Ok(())
}
