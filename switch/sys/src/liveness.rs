//! Checks whether a process is alive, dead, or in an unknown state.
//!
//! A check that fails, for example because no file descriptor is available, says nothing about the process. A process counts as
//! dead only if the kernel says so. Checking an already open pidfd (pidfd_open(2)) is always possible.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use crate::netns::start_time;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    Alive,
    /// The process has exited. This includes zombies.
    Dead,
    Unknown,
}

/// Handle to a process, backed by a pidfd.
#[derive(Debug)]
pub struct ProcessHandle(OwnedFd);

impl From<OwnedFd> for ProcessHandle {
    fn from(pidfd: OwnedFd) -> ProcessHandle {
        ProcessHandle(pidfd)
    }
}

impl ProcessHandle {
    /// Opens the process that has this PID and started at `start_ticks` (clock ticks since boot). Returns `None` if the process
    /// has exited.
    ///
    /// # Errors
    /// Fails if it cannot determine whether the process exists.
    pub fn open(pid: i32, start_ticks: u64) -> io::Result<Option<ProcessHandle>> {
        let Some(handle) = ProcessHandle::open_any(pid)? else { return Ok(None) };
        // Check the start time after opening the pidfd. From then on, the pidfd is immune to PID reuse.
        match start_ticks_of(pid)? {
            Some(ticks) if ticks == start_ticks => Ok(Some(handle)),
            _ => Ok(None),
        }
    }

    /// Opens whichever process currently has this PID. Returns `None` if there is no such process or the ID belongs to a thread.
    ///
    /// # Errors
    /// Fails if it cannot determine whether the process exists. The error is `Unsupported` before Linux 5.3.
    pub fn open_any(pid: i32) -> io::Result<Option<ProcessHandle>> {
        let pid = if pid > 0 { Pid::from_raw(pid) } else { None };
        match pidfd_open(pid.ok_or(io::ErrorKind::InvalidInput)?, PidfdFlags::empty()) {
            Ok(fd) => Ok(Some(ProcessHandle(fd))),
            Err(rustix::io::Errno::SRCH) => Ok(None),
            // The ID belongs to a thread. The error is ENOENT since Linux 6.15, and EINVAL on older kernels.
            Err(rustix::io::Errno::NOENT | rustix::io::Errno::INVAL) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Duplicates one of the process's file descriptors into this process (pidfd_getfd(2)).
    pub fn duplicate(&self, descriptor: i32) -> io::Result<OwnedFd> {
        Ok(pidfd_getfd(&self.0, descriptor, PidfdGetfdFlags::empty())?)
    }

    /// Returns the pidfd, which becomes readable when the process exits.
    pub fn into_fd(self) -> OwnedFd {
        self.0
    }

    /// Checks whether the process is alive. This needs no new file descriptor or memory, so it works when the host is out of
    /// resources.
    pub fn liveness(&self) -> Liveness {
        let mut polled = [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)];
        match poll(&mut polled, PollTimeout::ZERO) {
            Ok(0) => Liveness::Alive,
            Ok(_) => Liveness::Dead,
            Err(_) => Liveness::Unknown,
        }
    }
}

/// Checks whether the process that has this PID and started at `start_ticks` (clock ticks since boot) is alive.
pub fn liveness(pid: i32, start_ticks: u64) -> Liveness {
    match ProcessHandle::open(pid, start_ticks) {
        Ok(Some(handle)) => handle.liveness(),
        Ok(None) => Liveness::Dead,
        // Kernels before Linux 5.3 have no pidfds.
        Err(error) if error.kind() == io::ErrorKind::Unsupported => match start_ticks_of(pid) {
            Ok(ticks) if ticks == Some(start_ticks) => Liveness::Alive,
            Ok(_) => Liveness::Dead,
            Err(_) => Liveness::Unknown,
        },
        Err(_) => Liveness::Unknown,
    }
}

/// Returns the start time of a process in clock ticks since boot, or `None` if the process does not exist.
fn start_ticks_of(pid: i32) -> io::Result<Option<u64>> {
    // A negative number is not a valid PID.
    let Ok(number) = u32::try_from(pid) else { return Ok(None) };
    match start_time(number) {
        Ok(ticks) => Ok(Some(ticks)),
        Err(error) if is_absence(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns whether an error from a file under `/proc/PID` means that the process has exited.
fn is_absence(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(Errno::ESRCH as i32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    fn ticks(pid: i32) -> u64 {
        start_ticks_of(pid).unwrap().unwrap()
    }

    #[test]
    fn a_process_is_alive_until_it_ends_and_a_zombie_is_dead() {
        let mut child = Command::new("sleep").arg("1000").spawn().unwrap();
        let pid = child.id() as i32;
        let started = ticks(pid);
        let handle = ProcessHandle::open(pid, started).unwrap().unwrap();
        assert_eq!((handle.liveness(), liveness(pid, started)), (Liveness::Alive, Liveness::Alive));
        assert_eq!(liveness(pid, started + 1), Liveness::Dead, "another process of the same pid");
        child.kill().unwrap();
        let mut polled = [PollFd::new(handle.0.as_fd(), PollFlags::POLLIN)];
        poll(&mut polled, PollTimeout::NONE).unwrap();
        assert_eq!((handle.liveness(), liveness(pid, started)), (Liveness::Dead, Liveness::Dead));
        child.wait().unwrap();
        assert_eq!((handle.liveness(), liveness(pid, started)), (Liveness::Dead, Liveness::Dead));
        assert!(ProcessHandle::open_any(pid).unwrap().is_none());
    }

    #[test]
    fn pid_of_a_thread_is_dead() {
        let (tell, told) = std::sync::mpsc::channel();
        let done = std::sync::Barrier::new(2);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                tell.send(nix::unistd::gettid().as_raw()).unwrap();
                done.wait();
            });
            let thread = told.recv().unwrap();
            let found = ProcessHandle::open_any(thread).map(|handle| handle.is_some());
            let state = liveness(thread, ticks(thread));
            done.wait();
            assert!(matches!(found, Ok(false)), "{found:?}");
            assert_eq!(state, Liveness::Dead);
        });
    }

    #[test]
    fn unused_pid_is_dead() {
        assert_eq!(liveness(i32::MAX, 1), Liveness::Dead);
    }
}
