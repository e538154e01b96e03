//! Notifications about new entries in directories (`F_NOTIFY` in fcntl(2)).
//!
//! Unlike inotify(7), which by default allows each user only 128 instances, this takes nothing away from other programs.
#![expect(unsafe_code, reason = "nix and rustix lack F_NOTIFY")]

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

/// From linux/fcntl.h.
const DN_CREATE: libc::c_int = 4;

/// A descriptor that becomes readable when a file is created in a watched directory, or is renamed into it.
#[derive(Debug)]
pub struct Dnotify(SignalFd);

impl Dnotify {
    /// Blocks SIGIO, which carries the notifications. The process must have one thread.
    pub fn new() -> io::Result<Dnotify> {
        let signals = SigSet::from(Signal::SIGIO);
        signals.thread_block()?;
        Ok(Dnotify(SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?))
    }

    /// Watches a directory until its first new entry, or until the returned file is closed.
    pub fn watch(&self, directory: &Path) -> io::Result<File> {
        let file = File::open(directory)?;
        // SAFETY: F_NOTIFY takes no pointers, and the descriptor is open.
        Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_NOTIFY, DN_CREATE) })?;
        Ok(file)
    }

    /// Discards the pending notification, if there is one.
    pub fn discard_event(&self) {
        let _ = self.0.read_signal();
    }
}

impl AsFd for Dnotify {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
