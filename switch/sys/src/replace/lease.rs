//! Write leases on files (fcntl(2), section "Leases").
#![expect(unsafe_code, reason = "nix and rustix lack these commands of fcntl(2)")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// fcntl(2) command that sets the notification signal (include/uapi/asm-generic/fcntl.h).
const F_SETSIG: libc::c_int = 10;

/// Takes a write lease on the file. Any later open blocks until the lease is released, either by [`release`] or by closing the
/// file.
///
/// # Errors
/// Returns `WouldBlock` if the file is open elsewhere.
pub(super) fn take_write(file: &File) -> io::Result<()> {
    // The kernel signals the lease holder when an open blocks. The default signal, SIGIO, would terminate this process, whereas
    // SIGURG is ignored by default.
    control(file, F_SETSIG, libc::SIGURG)?;
    control(file, libc::F_SETLEASE, libc::F_WRLCK)
}

/// Releases the lease on the file, if there is one.
pub(super) fn release(file: &File) -> io::Result<()> {
    control(file, libc::F_SETLEASE, libc::F_UNLCK)
}

fn control(file: &File, command: libc::c_int, argument: libc::c_int) -> io::Result<()> {
    // SAFETY: both commands take an int by value.
    if unsafe { libc::fcntl(file.as_raw_fd(), command, argument) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
