//! Socket activation: listening sockets that the service manager passed to this process (sd_listen_fds(3)).
#![expect(unsafe_code, reason = "the environment names a descriptor by its number")]

use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixListener;

/// Returns the first Unix socket that the service manager passed, or `None` if there is none.
///
/// The function returns a duplicate and leaves the original descriptor open and unused. It is therefore safe to call at any time
/// and more than once. Even if the environment names a descriptor that something else owns, that descriptor is never closed.
///
/// # Errors
/// Fails if LISTEN_PID refers to this process and LISTEN_FDS is not a number or includes descriptors that are not open.
pub fn passed_on() -> io::Result<Option<UnixListener>> {
    for number in sd_notify::listen_fds()? {
        // SAFETY: the descriptor is open, because its flags were just set. It stays open, because nothing owns it.
        let passed = unsafe { BorrowedFd::borrow_raw(number) };
        let listener = UnixListener::from(passed.try_clone_to_owned()?);
        if listener.local_addr().is_ok() {
            return Ok(Some(listener));
        }
    }
    Ok(None)
}
