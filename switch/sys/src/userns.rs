//! Nested user namespaces (user_namespaces(7)).
//!
//! A process has its capabilities in every namespace that its user namespace owns. A process in a nested user namespace therefore
//! controls the namespaces that it creates, but none that the parent user namespace owns.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;

use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use crate::netns::nsfs;
use crate::process::{exit_now, fork};

/// Handle to a user namespace that is nested in the caller's.
#[derive(Debug)]
pub struct UserNs(File);

impl UserNs {
    /// Creates a user namespace in which all users and groups have the same IDs as in the caller's.
    /// The caller must be single-threaded, because a short-lived child creates the namespace.
    pub fn create() -> io::Result<UserNs> {
        let (mut ours, mut theirs) = UnixStream::pair()?;

        let Some(child) = fork()? else {
            drop(ours);
            let errno = unshare(CloneFlags::CLONE_NEWUSER).map_or_else(|errno| errno as i32, |()| 0);
            // Stay until the parent closes its end.
            let _ = theirs.write_all(&errno.to_ne_bytes()).and_then(|()| theirs.read(&mut [0]));
            exit_now(0)
        };

        drop(theirs);
        let mut errno = [0; size_of::<i32>()];
        let created = ours.read_exact(&mut errno).and_then(|()| match i32::from_ne_bytes(errno) {
            0 => UserNs::map_and_open(child),
            libc::ENOSPC => Err(io::Error::other(
                "there are too many; as root, raise the sysctl user.max_user_namespaces",
            )),
            errno => Err(io::Error::from_raw_os_error(errno)),
        });

        drop(ours);
        waitpid(child, None)?;
        created
    }

    fn map_and_open(process: Pid) -> io::Result<UserNs> {
        for name in ["uid_map", "gid_map"] {
            let map = identity_map(&fs::read_to_string(format!("/proc/self/{name}"))?);
            fs::write(format!("/proc/{process}/{name}"), map)?;
        }
        File::open(format!("/proc/{process}/ns/user")).map(UserNs)
    }

    /// Opens the user namespace that owns another namespace. Returns `None` if that is the caller's user namespace.
    pub fn owner_of(namespace: impl AsFd) -> io::Result<Option<UserNs>> {
        let owner = File::from(nsfs::owner(namespace)?);
        match fs::metadata("/proc/self/ns/user") {
            // The kernel was built without user namespaces.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            own => Ok((owner.metadata()?.ino() != own?.ino()).then_some(UserNs(owner))),
        }
    }

    /// Moves the calling process into the namespace. It loses all capabilities outside, and cannot return.
    pub fn enter(&self) -> io::Result<()> {
        Ok(setns(&self.0, CloneFlags::CLONE_NEWUSER)?)
    }
}

/// Converts the ID map of a user namespace to the map of a nested one that keeps every ID.
///
/// The initial user namespace's highest ID is left out, because programs recognize that namespace by its complete map.
fn identity_map(map: &str) -> String {
    let range = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["0", _, "4294967295"] => Some("0 0 4294967294\n".into()),
        [first, _, count] => Some(format!("{first} {first} {count}\n")),
        _ => None,
    };
    map.lines().filter_map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nested_map_keeps_every_range() {
        let map = "         0       1000          1\n         1     100000      65536\n";
        assert_eq!(identity_map(map), "0 0 1\n1 1 65536\n");
        assert_eq!(identity_map("         0          0 4294967295\n"), "0 0 4294967294\n");
    }
}
