//! Minimal init process for a PID namespace (pid_namespaces(7)). It runs one program, forwards signals to it, reaps orphaned
//! processes, and exits when the program exits.
#![expect(unsafe_code, reason = "closes descriptors whose owners never run again")]

use std::io;

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::fork::{close_all_but_stdio, exit_now, fork};
use super::signals::send_signal;

/// Exit code that indicates a failure of the supervisor itself.
const FAILED: i32 = 126;

/// Forks, and returns only in the child, with all signals blocked.
///
/// The calling process becomes the child's supervisor. It closes all file descriptors except the standard streams, forwards
/// signals to the child, and reaps all children. It exits with the child's exit code, or with 128 plus the signal number if a
/// signal killed the child.
pub fn fork_supervised() -> io::Result<()> {
    // Block all signals, because the supervisor receives them through a signalfd.
    SigSet::all().thread_block()?;
    match fork()? {
        Some(child) => supervise(child),
        None => Ok(()),
    }
}

fn supervise(child: Pid) -> ! {
    // SAFETY: this function never returns, and the code below uses only descriptors that it opens itself. The process has no
    // other threads, or `fork` would have failed.
    let closed = unsafe { close_all_but_stdio() };
    let ended = closed.and_then(|()| forward_until_end(child));
    exit_now(ended.unwrap_or(FAILED))
}

fn forward_until_end(child: Pid) -> io::Result<i32> {
    let signals = SignalFd::with_flags(&SigSet::all(), SfdFlags::SFD_CLOEXEC)?;
    loop {
        if let Some(code) = reap(child)? {
            return Ok(code);
        }

        let number = match signals.read_signal() {
            Ok(Some(signal)) => signal.ssi_signo as i32,
            Ok(None) | Err(nix::Error::EINTR) => continue,
            Err(error) => return Err(error.into()),
        };

        // Do not forward SIGCHLD, which reports a child's exit, or SIGTTIN and SIGTTOU, which concern the supervisor's own use of
        // the terminal.
        if ![Signal::SIGCHLD, Signal::SIGTTIN, Signal::SIGTTOU].iter().any(|own| *own as i32 == number) {
            // This fails only if the child has just exited.
            let _ = send_signal(child, number);
        }
    }
}

/// Reaps all children that have exited. Returns the exit code of `child` if it is among them.
fn reap(child: Pid) -> io::Result<Option<i32>> {
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) if pid == child => return Ok(Some(code)),
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == child => {
                return Ok(Some(128 + signal as i32));
            }
            Ok(WaitStatus::StillAlive) => return Ok(None),
            Ok(_) | Err(nix::Error::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
