//! Controls the terminal that this process runs in.

use std::io::{self, IsTerminal};
use std::os::fd::AsFd;

use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use vswitch_proto::api::stream::Frame;

use crate::failure::{FAILED, Failure};

/// A guard that keeps the terminal in raw mode, in which every key is forwarded unchanged. Dropping it restores the terminal,
/// even on a panic. The session that holds it must catch any signals that would kill the process.
#[derive(Debug)]
pub struct RawMode {
    before: Termios,
}

impl RawMode {
    /// Switches the terminal to raw mode.
    ///
    /// # Errors
    /// When standard input is not a terminal, or its mode cannot be changed.
    pub fn enter() -> Result<RawMode, Failure> {
        let cannot =
            |e: nix::Error| Failure::new(FAILED, format_args!("cannot set the terminal to raw mode: {e}"));
        let stdin = io::stdin();
        let before = tcgetattr(&stdin).map_err(cannot)?;
        let mut raw = before.clone();
        cfmakeraw(&mut raw);
        tcsetattr(&stdin, SetArg::TCSANOW, &raw).map_err(cannot)?;
        Ok(RawMode { before })
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // Fails only if the terminal is gone.
        let _ = tcsetattr(io::stdin(), SetArg::TCSANOW, &self.before);
    }
}

/// Checks, as Docker does, that standard input is a terminal when both `-i` and `-t` are in effect.
///
/// # Errors
/// When standard input is not a terminal.
pub fn check_tty(stdin: bool, tty: bool) -> Result<(), Failure> {
    if stdin && tty && !io::stdin().is_terminal() {
        return Err(Failure::new(FAILED, "the input device is not a TTY"));
    }
    Ok(())
}

/// Returns the terminal's size in rows and columns, or `None` if there is no terminal.
pub fn size() -> Option<(u16, u16)> {
    let of = |fd: std::os::fd::BorrowedFd<'_>| terminal_size::terminal_size_of(fd);
    let (columns, rows) = of(io::stdout().as_fd()).or_else(|| of(io::stdin().as_fd()))?;
    Some((rows.0, columns.0))
}

/// Returns the frames that resize the container's terminal to match the local terminal. With `redraw`, the size changes twice,
/// which makes most programs redraw their screen. Otherwise, a second attach would show no prompt.
pub fn resize_frames(redraw: bool) -> Vec<Frame> {
    let Some((rows, columns)) = size() else { return Vec::new() };
    let other = redraw.then_some(Frame::Resize { rows: rows.saturating_add(1), columns });
    other.into_iter().chain([Frame::Resize { rows, columns }]).collect()
}
