//! Detects a rootless daemon that still runs although its socket is gone. A logout causes this, because it empties the user's
//! runtime directory.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{env, fmt, fs};

use crate::socket::own_socket;

/// A running daemon of this user whose default socket does not exist. It is displayed as a diagnosis with its remedy.
#[derive(Debug)]
pub struct LostSocket {
    pub socket: PathBuf,
    pid: u32,
}

impl LostSocket {
    /// Looks for such a daemon in the user's default data directory.
    pub fn find() -> Option<LostSocket> {
        let socket = own_socket(&variable("XDG_RUNTIME_DIR")?);
        if socket.try_exists().ok()? {
            return None;
        }

        let data_home = variable("XDG_DATA_HOME").or_else(|| Some(variable("HOME")?.join(".local/share")))?;
        let pid = lock_holder(&data_home.join("vswitch/lock"))?;
        Some(LostSocket { socket, pid })
    }
}

impl fmt::Display for LostSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LostSocket { socket, pid } = self;
        write!(
            f,
            "your vswitchd (pid {pid}) is running, but {} is missing, as after a logout: to restart it, run `kill {pid}` \
             and start it again",
            socket.display()
        )
    }
}

fn variable(name: &str) -> Option<PathBuf> {
    env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// Returns the process that holds a lock file of this user.
///
/// The process ID in the file outlives the daemon, and trying the lock could make a starting daemon fail. The kernel's list of locks
/// has neither problem.
fn lock_holder(path: &Path) -> Option<u32> {
    let file = fs::metadata(path).ok()?;
    if file.uid() != fs::metadata("/proc/self").ok()?.uid() {
        return None;
    }

    let pid = fs::read_to_string(path).ok()?;
    let pid = pid.trim();

    // Only the inode is compared, because stat(2) reports a different device on file systems such as Btrfs.
    let inode = format!(":{}", file.ino());
    let is_held = fs::read_to_string("/proc/locks").ok()?.lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        matches!(fields[..], [_, "FLOCK", _, _, holder, place, ..] if holder == pid && place.ends_with(&inode))
    });
    if is_held { pid.parse().ok() } else { None }
}
