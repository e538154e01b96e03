//! Pseudoterminals (pty(7)).

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

/// Opens a new pseudoterminal in the devpts instance at /dev/pts. Returns the master and the slave, both close-on-exec.
pub fn open() -> io::Result<(OwnedFd, OwnedFd)> {
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_NOCTTY);
    let master: OwnedFd = options.open("/dev/pts/ptmx").or_else(|_| options.open("/dev/ptmx"))?.into();
    unlockpt(&master)?;
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let terminal = ioctl_tiocgptpeer(&master, flags)?;
    Ok((master, terminal))
}

/// Makes `terminal` the controlling terminal of the calling process (`TIOCSCTTY(2const)`).
///
/// # Errors
/// Returns EPERM unless the process is the leader of a session without a controlling terminal.
pub fn take_control(terminal: impl AsFd) -> io::Result<()> {
    Ok(rustix::process::ioctl_tiocsctty(terminal)?)
}

/// Sets the size of a terminal, in characters. If it changes, the foreground process group receives SIGWINCH.
pub fn set_size(terminal: impl AsFd, rows: u16, columns: u16) -> io::Result<()> {
    let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    Ok(tcsetwinsize(terminal, size)?)
}
