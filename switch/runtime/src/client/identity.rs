//! Identification of the processes recorded in `shim.json`. The file survives a reboot, after which unrelated processes may have
//! the same PIDs and even the same start times.

use std::io;

use crate::protocol::Status;
use vswitch_sys::liveness::{Liveness, ProcessHandle, liveness};
use vswitch_sys::netns::boot_id;

impl Status {
    /// Opens a pidfd for the shim. Returns `None` if the shim has exited.
    ///
    /// # Errors
    /// Fails if it cannot determine whether the shim exists. The error is `Unsupported` before Linux 5.3.
    pub(super) fn open_shim(&self) -> io::Result<Option<ProcessHandle>> {
        let process = ProcessHandle::open(self.shim_pid, self.shim_start_ticks)?;
        let Some(process) = process.filter(|process| process.liveness() != Liveness::Dead) else {
            return Ok(None);
        };
        Ok(self.is_of_this_boot()?.then_some(process))
    }

    pub(super) fn shim_liveness(&self) -> Liveness {
        self.checked(self.shim_pid, self.shim_start_ticks)
    }

    /// Checks whether the container's init process is alive.
    pub(super) fn init_liveness(&self) -> Liveness {
        self.checked(self.init_pid, self.init_start_ticks)
    }

    /// Returns whether the host has rebooted since this status was written. Returns `false` if that is unknown.
    pub(super) fn is_of_earlier_boot(&self) -> bool {
        self.is_of_this_boot().is_ok_and(|is_current| !is_current)
    }

    fn checked(&self, pid: i32, start_ticks: u64) -> Liveness {
        match liveness(pid, start_ticks) {
            Liveness::Alive => match self.is_of_this_boot() {
                Ok(true) => Liveness::Alive,
                Ok(false) => Liveness::Dead,
                Err(_) => Liveness::Unknown,
            },
            other => other,
        }
    }

    fn is_of_this_boot(&self) -> io::Result<bool> {
        let current = boot_id()?;
        let Some(noted) = self.boot_id else {
            let pid = self.shim_pid;
            let message =
                format!("it was started by an older vswitchd: run 'kill {pid}', and start it again");
            return Err(io::Error::other(message));
        };
        Ok(noted == current)
    }
}
