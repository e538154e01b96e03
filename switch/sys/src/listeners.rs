//! Socket activation: listening sockets that the service manager passed to this process (sd_listen_fds(3)).
#![expect(unsafe_code, reason = "the environment names a descriptor by its number")]

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixListener;

use crate::descriptor_store;

/// Returns the first Unix socket that the service manager passed, other than the one from its [`descriptor_store`].
///
/// The function returns a duplicate and leaves the original descriptor open and unused. It is therefore safe to call at any time
/// and more than once. Even if the environment names a descriptor that something else owns, that descriptor is never closed.
///
/// # Errors
/// Fails if LISTEN_PID refers to this process and LISTEN_FDS is not a number or includes descriptors that are not open.
pub fn passed_on() -> io::Result<Option<UnixListener>> {
    let sockets = passed(|name| name != descriptor_store::NAME)?;
    Ok(sockets.into_iter().map(UnixListener::from).find(|listener| listener.local_addr().is_ok()))
}

/// Duplicates the passed descriptors that have a wanted name, and marks all the originals close-on-exec. A missing name is empty.
pub(crate) fn passed(is_wanted: impl Fn(&str) -> bool) -> io::Result<Vec<OwnedFd>> {
    let names = std::env::var("LISTEN_FDNAMES").unwrap_or_default();
    let mut names = names.split(':');
    let mut wanted = Vec::new();
    for number in sd_notify::listen_fds()? {
        if is_wanted(names.next().unwrap_or_default()) {
            // SAFETY: the descriptor is open, because its flags were just set. It stays open, because nothing owns it.
            wanted.push(unsafe { BorrowedFd::borrow_raw(number) }.try_clone_to_owned()?);
        }
    }
    Ok(wanted)
}
