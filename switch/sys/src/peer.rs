//! Identification of a Unix socket's peer process (`SO_PEERCRED`, unix(7)) by its PID namespaces (pid_namespaces(7)).
//!
//! Neither a process nor its descendants can leave their PID namespace. The namespace therefore shows which container a process
//! belongs to, regardless of anything else that the process has changed about itself.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use nix::errno::Errno;
use nix::sys::socket::{getsockopt, sockopt};

use crate::liveness::{Liveness, ProcessHandle};
use crate::netns::nsfs;

/// Identifier of a PID namespace, valid while the namespace exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PidNsId {
    device: u64,
    inode: u64,
}

impl PidNsId {
    /// Returns the identifier of a process's PID namespace.
    pub fn of(pid: i32) -> io::Result<PidNsId> {
        fs::metadata(format!("/proc/{pid}/ns/pid")).map(|found| PidNsId::from(&found))
    }
}

impl From<&Metadata> for PidNsId {
    fn from(namespace: &Metadata) -> PidNsId {
        PidNsId { device: namespace.dev(), inode: namespace.ino() }
    }
}

/// Lists the PID namespaces that contain the peer of `socket` and are nested inside the caller's namespace, innermost first. The
/// list is empty if the peer is in the caller's namespace or outside it.
///
/// # Errors
/// Fails if the namespaces cannot be determined, for example because the peer has exited and its PID may have been reused.
pub fn inner_namespaces(socket: impl AsFd) -> io::Result<Vec<PidNsId>> {
    let pid = getsockopt(&socket, sockopt::PeerCredentials)?.pid();
    if pid == 0 {
        // The peer has no PID in the caller's namespace.
        return Ok(Vec::new());
    }

    let handle = match getsockopt(&socket, sockopt::PeerPidfd) {
        Ok(handle) => Some(ProcessHandle::from(handle)),
        // Kernels before Linux 6.5 have no SO_PEERPIDFD.
        Err(Errno::ENOPROTOOPT) => None,
        Err(error) => return Err(error.into()),
    };

    let found = inner_namespaces_of(pid)?;
    // If the peer is still alive now, its PID cannot have been reused during the lookup.
    match handle.map(|handle| handle.liveness()) {
        Some(Liveness::Dead | Liveness::Unknown) => Err(Errno::ESRCH.into()),
        Some(Liveness::Alive) | None => Ok(found),
    }
}

fn inner_namespaces_of(pid: i32) -> io::Result<Vec<PidNsId>> {
    // Check this first. A rootless daemon lacks permission to open the namespace files of other users' processes, even if they
    // are in its own PID namespace.
    if !is_inner(pid)? {
        return Ok(Vec::new());
    }

    let here = PidNsId::of(std::process::id() as i32)?;
    let mut namespace = File::open(format!("/proc/{pid}/ns/pid"))?;
    let mut found = Vec::new();

    loop {
        let id = PidNsId::from(&namespace.metadata()?);
        if id == here {
            return Ok(found);
        }
        found.push(id);
        namespace = nsfs::parent(&namespace)?.into();
    }
}

/// Returns whether a process is in a PID namespace nested inside the namespace of `/proc`, according to the `NSpid` line of
/// `proc_pid_status(5)`.
fn is_inner(pid: i32) -> io::Result<bool> {
    let status = fs::read(format!("/proc/{pid}/status"))?;
    let mut lines = status.split(|byte| *byte == b'\n');
    let pids = lines.find_map(|line| line.strip_prefix(b"NSpid:")).ok_or(io::ErrorKind::InvalidData)?;
    Ok(pids.split(u8::is_ascii_whitespace).filter(|pid| !pid.is_empty()).count() > 1)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_process_beside_the_caller_is_in_no_inner_namespace() {
        let (one, _other) = UnixStream::pair().unwrap();
        assert_eq!(inner_namespaces(&one).unwrap(), []);
        assert!(!is_inner(std::process::id() as i32).unwrap());
    }
}
