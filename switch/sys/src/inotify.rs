//! Notifications about new entries in directories (inotify(7)).

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

/// A descriptor that becomes readable when a file is created in a watched directory, or is renamed into it.
#[derive(Debug)]
pub struct Inotify(OwnedFd);

impl Inotify {
    pub fn new() -> io::Result<Inotify> {
        Ok(Inotify(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?))
    }

    /// Starts to watch a directory. This has no effect if the directory is already watched.
    pub fn watch(&self, directory: &Path) -> io::Result<()> {
        inotify::add_watch(&self.0, directory, WatchFlags::CREATE | WatchFlags::MOVED_TO)?;
        Ok(())
    }

    /// Discards one batch of pending events. The descriptor stays readable if there are more.
    pub fn discard_events(&self) {
        let _ = rustix::io::read(&self.0, &mut [0; 4096]);
    }
}

impl AsFd for Inotify {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
