//! Finds the daemon's socket.

use std::env;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Socket of the system-wide daemon.
pub const SYSTEM_SOCKET: &str = "/run/vswitch/vswitchd.sock";

/// Maximum number of symbolic links to follow in a socket path. The kernel has the same limit.
const LINKS_MAX: usize = 40;

/// Returns the socket to connect to. The order of precedence is `VSWITCH_HOST` (`unix://PATH`), the user's rootless daemon, and
/// the system-wide daemon. An `XDG_RUNTIME_DIR` inherited from another user is ignored.
pub fn socket() -> PathBuf {
    if let Some(host) = env::var_os("VSWITCH_HOST").filter(|host| !host.is_empty()) {
        let host = host.as_bytes();
        return OsStr::from_bytes(host.strip_prefix(b"unix://").unwrap_or(host)).into();
    }
    let own = env::var_os("XDG_RUNTIME_DIR").map(|dir| own_socket(Path::new(&dir)));
    // Follow the link to get this process's user; the link `/proc/self` itself belongs to root.
    let user = fs::metadata("/proc/self").map(|process| process.uid()).ok();
    own.filter(|path| user.is_some_and(|user| is_of(user, path))).unwrap_or_else(|| SYSTEM_SOCKET.into())
}

/// Returns the socket path of a rootless daemon, given the user's `XDG_RUNTIME_DIR`.
pub fn own_socket(runtime_dir: &Path) -> PathBuf {
    runtime_dir.join("vswitch/vswitchd.sock")
}

/// Whether a socket belongs to `user` and no other user can redirect its path. Every directory and symbolic link in the path must
/// belong to `user` or to the owner of `/`.
fn is_of(user: u32, socket: &Path) -> bool {
    let trusted = [Some(user), owner(Path::new("/"))];
    let mut place = PathBuf::new();
    let mut links = 0;
    // The path components that remain to be resolved, in reverse order.
    let mut ahead = parts(socket);

    while let Some(part) = ahead.pop() {
        match part.as_bytes() {
            b"." => continue,
            b".." => {
                place.pop();
                continue;
            }
            _ => place.push(part),
        }

        if !trusted.contains(&owner(&place)) {
            return false;
        }

        if let Ok(target) = fs::read_link(&place) {
            links += 1;
            if links > LINKS_MAX {
                return false;
            }
            place.pop();
            ahead.extend(parts(&target));
        }
    }

    place.is_absolute() && owner(&place) == Some(user)
}

/// Returns the components of a path in reverse order, including the root.
fn parts(path: &Path) -> Vec<OsString> {
    path.components().rev().map(|part| part.as_os_str().to_owned()).collect()
}

/// Returns the owner of a file, without following a symbolic link.
fn owner(path: &Path) -> Option<u32> {
    fs::symlink_metadata(path).map(|metadata| metadata.uid()).ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn the_way_to_a_socket_is_followed_link_by_link() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        fs::create_dir_all(at("real/vswitch")).unwrap();
        fs::write(at("real/vswitch/vswitchd.sock"), "").unwrap();
        symlink("./real/../real", at("relative")).unwrap();
        symlink(at("relative"), at("absolute")).unwrap();
        symlink("round", at("round")).unwrap();
        let user = owner(dir.path()).unwrap();
        let is_own = |path: &str| is_of(user, &own_socket(&at(path)));
        assert!(is_own("real") && is_own("relative") && is_own("absolute") && is_own("absolute/../real"));
        assert!(!is_own("round") && !is_own("missing") && !is_of(user, Path::new("")));
        assert!(!is_of(user + 1, &own_socket(&at("real"))), "another user's");
    }
}
