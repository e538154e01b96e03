//! PID 1 of a container that runs with `--init`. It starts the program as its child, forwards signals to it, reaps orphaned
//! processes, and exits with the child's exit code.
//!
//! The reaper is a fork of the shim, because the root file system may not contain an init program.

use std::io;

use nix::unistd::{Pid, setpgid, tcsetpgrp};

use vswitch_sys::process;

/// Forks the process that will run the program. Returns only in the child, with all signals blocked. If there is a terminal, the
/// child becomes its foreground process group, so that keyboard signals reach the program rather than PID 1.
pub(super) fn fork_program(has_terminal: bool) -> io::Result<()> {
    process::fork_supervised()?;
    let itself = Pid::from_raw(0);
    setpgid(itself, itself)?;
    if has_terminal {
        tcsetpgrp(io::stdin(), nix::unistd::getpgrp())?;
    }
    Ok(())
}
