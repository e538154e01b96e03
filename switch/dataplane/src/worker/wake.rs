//! Wakes a worker from another thread.

use std::io;
use std::sync::Arc;

use nix::sys::eventfd::{EfdFlags, EventFd};

/// An eventfd(2) that wakes a worker. Any thread can write to it.
pub(super) type Wake = Arc<EventFd>;

pub(super) fn new_wake() -> io::Result<Wake> {
    Ok(Arc::new(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?))
}
