//! PID 1 of a container that runs with `--init`. It starts the program as its child, forwards signals to it, reaps orphaned
//! processes, and exits with the child's exit code.
//!
//! The reaper is a fork of the shim, because the root file system may not contain an init program.

use std::io;

use nix::sys::prctl;
use nix::unistd::{Pid, setpgid, tcsetpgrp};

use super::privileges;
use vswitch_sys::features::is_in_user_namespace;
use vswitch_sys::process;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Reaper {
    /// Whether the container is kept from using /proc/1/exe, which is the host's `vswitch-shim` on a writable mount.
    is_protected: bool,
}

impl Reaper {
    /// Call this in the shim.
    pub(super) fn new() -> Reaper {
        // `exec` and the daemon must still be able to open the namespaces of PID 1. Other users than root rarely own the shim.
        Reaper { is_protected: !is_in_user_namespace() && privileges::can_trace_any_process() }
    }

    /// Forks the process that will run the program. Returns only in the child, with all signals blocked. If there is a terminal, the
    /// child becomes its foreground process group, so that keyboard signals reach the program rather than PID 1.
    pub(super) fn fork_program(&self, has_terminal: bool) -> io::Result<()> {
        if self.is_protected {
            prctl::set_dumpable(false)?;
        }
        process::fork_supervised()?;

        let itself = Pid::from_raw(0);
        setpgid(itself, itself)?;
        if has_terminal {
            tcsetpgrp(io::stdin(), nix::unistd::getpgrp())?;
        }
        Ok(())
    }
}
