//! Signal handling by signal number, including real-time signals (signal(7)).
#![expect(unsafe_code, reason = "nix and rustix know the named signals only")]

use std::io;

use nix::sys::signal::SigSet;
use nix::unistd::Pid;

const SIGNAL_MAX: i32 = 64;

/// Sends a signal to a process, or to a process group if `pid` is negative (kill(2)). Fails with ESRCH if the target does not
/// exist.
pub fn send_signal(pid: Pid, signal: i32) -> io::Result<()> {
    // SAFETY: `kill` takes no pointers.
    if unsafe { libc::kill(pid.as_raw(), signal) } < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Resets every signal to its default disposition and unblocks all signals, as a newly executed program expects.
pub fn reset_signals() {
    // On every architecture, an all-zero kernel `struct sigaction` means SIG_DFL, no flags and an empty mask.
    let default = [0_u64; 4];
    for signal in 1..=SIGNAL_MAX {
        // Use the raw system call, because libc reserves two signals and refuses to reset them.
        // SAFETY: the call reads `default`, writes nothing and installs no handler. It fails harmlessly for SIGKILL and SIGSTOP.
        unsafe {
            libc::syscall(libc::SYS_rt_sigaction, signal, default.as_ptr(), std::ptr::null_mut::<u64>(), 8);
        }
    }
    // Fails only for an invalid `how`.
    let _ = SigSet::all().thread_unblock();
}
