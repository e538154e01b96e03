//! Identification of the processes recorded in `shim.json`. The file survives a reboot, after which unrelated processes may have
//! the same PIDs and even the same start times.

use std::fs;
use std::io;
use std::path::Path;

use crate::protocol::Status;
use vswitch_sys::liveness::{Liveness, ProcessHandle, liveness};
use vswitch_sys::netns::boot_id;

impl Status {
    /// Opens a pidfd for the shim of the container in `dir`. Returns `None` if the shim has exited.
    ///
    /// # Errors
    /// Fails if it cannot determine whether the shim exists. The error is `Unsupported` before Linux 5.3.
    pub(super) fn open_shim(&self, dir: &Path) -> io::Result<Option<ProcessHandle>> {
        let Some(process) = ProcessHandle::open(self.shim_pid, self.shim_start_ticks)? else {
            return Ok(None);
        };
        // The shim's command line contains the container's directory.
        Ok(self.is_same(dir, self.shim_pid, "cmdline")?.then_some(process))
    }

    pub(super) fn shim_liveness(&self, dir: &Path) -> Liveness {
        self.checked(dir, (self.shim_pid, self.shim_start_ticks), "cmdline")
    }

    /// Checks whether the container's init process is alive.
    pub(super) fn init_liveness(&self, dir: &Path) -> Liveness {
        // The init process has `/etc/hosts` and similar files bind-mounted from the container's directory.
        self.checked(dir, (self.init_pid, self.init_start_ticks), "mountinfo")
    }

    /// Returns whether the host has rebooted since this status was written. Returns `false` if that is unknown.
    pub(super) fn is_of_earlier_boot(&self) -> bool {
        self.boot_id.is_some_and(|noted| boot_id().is_ok_and(|now| now != noted))
    }

    fn checked(&self, dir: &Path, (pid, start_ticks): (i32, u64), witness: &str) -> Liveness {
        match liveness(pid, start_ticks) {
            Liveness::Alive => match self.is_same(dir, pid, witness) {
                Ok(true) => Liveness::Alive,
                Ok(false) => Liveness::Dead,
                Err(_) => Liveness::Unknown,
            },
            other => other,
        }
    }

    /// Returns whether a process is the one recorded in `shim.json`, given that its PID and start time match. This is true if the
    /// host has not rebooted since the file was written. Older shims did not record the boot ID, so for them this function looks
    /// for the container ID in `/proc/PID/<witness>`.
    fn is_same(&self, dir: &Path, pid: i32, witness: &str) -> io::Result<bool> {
        if let Some(noted) = self.boot_id {
            return Ok(noted == boot_id()?);
        }
        let Some(id) = dir.file_name() else { return Ok(false) };
        match fs::read(format!("/proc/{pid}/{witness}")) {
            Ok(text) => Ok(text.windows(id.len()).any(|part| part == id.as_encoded_bytes())),
            // The process has exited in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
