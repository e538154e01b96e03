//! Manages the files in /run on which fast path namespaces (*fabrics*) are bind-mounted. There is one file per data directory. A
//! mount inside the data directory would prevent the directory's removal.
//!
//! Older versions mapped several directories, such as `/srv/a-b` and `/srv/a/b`, to the same file name, and did not mark their
//! fabrics. A fabric left by such a version belongs to the data directory whose containers have interfaces in it.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use vswitch_netlink as netlink;
use vswitch_sys::netns::NetNs;

const DIRECTORY: &str = "/run";

/// Maximum length of the encoded directory path in a file name, in bytes. The kernel limits file names to 255 bytes.
const NAME_BYTES_MAX: usize = 240;

/// Returns the file on which the fast path namespace of a data directory is bind-mounted. Each directory has its own file.
pub(super) fn path(data_dir: &Path) -> PathBuf {
    let data_dir = data_dir.canonicalize().unwrap_or_else(|_| data_dir.into());

    let mut name = Vec::new();
    for &byte in data_dir.as_os_str().as_bytes() {
        match byte {
            b'/' => name.push(b'-'),
            b'-' | b'%' => name.extend(format!("%{byte:02x}").bytes()),
            other => name.push(other),
        }
    }

    if name.len() > NAME_BYTES_MAX {
        // This cannot collide with an encoded path, which always starts with a dash.
        let found = fs::metadata(&data_dir).map_or((0, 0), |found| (found.dev(), found.ino()));
        name = format!(".{:x}.{:x}", found.0, found.1).into();
    }

    Path::new(DIRECTORY).join(OsString::from_vec([b"vswitchd", &name[..], b".netns"].concat()))
}

/// Bind-mounts a fast path namespace on `file`. The file underneath the mount stores the namespace's inode number; see [`lost`].
pub(super) fn mount(fabric: &NetNs, file: &Path) -> io::Result<()> {
    NetNs::unpin(file)?;
    fs::write(file, fabric.id().inode.to_string())?;
    fabric.pin(file)
}

/// Returns the inode number of the namespace that used to be mounted on `file`. The namespace is destroyed with its mount, for
/// example when a daemon with a private mount namespace exits.
pub(super) fn lost(file: &Path) -> Option<u64> {
    fs::read_to_string(file).ok()?.parse().ok()
}

/// Returns a path in /run with the given extension that is unique to a data directory.
pub fn file_beside(data_dir: &Path, extension: &str) -> PathBuf {
    path(data_dir).with_extension(extension)
}

/// Returns the file on which older versions mounted a data directory's fast path namespace. Directories whose paths differ only
/// in dashes and slashes had the same file.
fn shared(data_dir: &Path) -> PathBuf {
    let data_dir = data_dir.canonicalize().unwrap_or_else(|_| data_dir.into());
    let name = data_dir.to_string_lossy().replace('/', "-");
    Path::new(DIRECTORY).join(format!("vswitchd{name}.netns"))
}

/// Returns the temporary mount point for a fast path namespace that an older vswitchd created for another data directory. The
/// namespace stays mounted there until that directory's daemon takes it over.
fn aside(shared: &Path) -> PathBuf {
    shared.with_extension("netns.earlier")
}

/// Fast path namespaces that older versions left behind and that may belong to this data directory.
pub struct Earlier {
    own: PathBuf,
    found: Vec<(PathBuf, NetNs)>,
}

impl Earlier {
    /// Looks for fast path namespaces that older versions left behind. Returns `None` if there are none, or if the data directory
    /// already has a namespace of this version.
    pub fn find(data_dir: &Path) -> Option<Earlier> {
        let own = path(data_dir);
        let shared = shared(data_dir);
        if NetNs::open(&own).is_ok_and(|fabric| netlink::is_marked(&fabric).unwrap_or(true)) {
            return None;
        }
        let files = [aside(&shared), shared];
        let found = files.into_iter().filter_map(|file| NetNs::open(&file).ok().map(|fabric| (file, fabric)));
        let found: Vec<_> = found.filter(|(_, fabric)| !netlink::is_marked(fabric).unwrap_or(true)).collect();
        (!found.is_empty()).then_some(Earlier { own, found })
    }

    /// Finds the fast path namespace that this daemon's containers are connected to, and mounts it on this data directory's file
    /// in /run. If another daemon's namespace is mounted on that file, it is moved to a temporary mount point. `containers` holds
    /// the containers' network namespaces, with `None` for each one that cannot be opened.
    pub fn settle(self, containers: &[Option<NetNs>]) -> io::Result<()> {
        let is_joined = |fabric: &NetNs| {
            let mut known = containers.iter().flatten();
            known.any(|container| netlink::is_joined(container, fabric).unwrap_or(true))
        };
        let is_certain = containers.iter().all(Option::is_some);
        let ours = self.found.iter().position(|(_, fabric)| is_joined(fabric));

        let mut moved = Vec::new();
        for (at, (file, fabric)) in self.found.iter().enumerate() {
            let is_own_file = *file == self.own;
            let is_ours = ours.map_or(is_own_file && !is_certain, |ours| ours == at);
            if is_ours == is_own_file {
                continue;
            }

            let has_interfaces =
                || netlink::links(fabric).map_or(true, |all| all.iter().any(|link| link.peer.is_some()));
            if is_ours {
                moved.push((self.own.clone(), fabric));
            } else if has_interfaces() {
                moved.push((aside(file), fabric));
            }
            NetNs::unpin(file)?;
        }

        for (file, fabric) in moved {
            tracing::info!(file = %file.display(), "moving the fast path's network namespace from its legacy location");
            fabric.pin(&file)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_directory_has_a_file_of_its_own() {
        let long = format!("/srv/{}", "x".repeat(NAME_BYTES_MAX));
        let directories =
            ["/srv/a-b", "/srv/a/b", "/srv-a/b", "/srv/a%2db", "/srv/a/-b", "/srv/a-/b", "/srv/a.b", &long];
        let paths: BTreeSet<PathBuf> =
            directories.iter().map(|directory| path(Path::new(directory))).collect();
        assert_eq!(paths.len(), directories.len(), "{paths:?}");
        assert!(paths.iter().all(|path| path.parent() == Some(Path::new(DIRECTORY))), "{paths:?}");
        assert!(paths.iter().all(|path| path.as_os_str().len() < 255), "{paths:?}");
    }

    #[test]
    fn the_default_directory_and_others_without_a_dash_keep_their_file() {
        for (directory, name) in
            [("/var/lib/vswitch", "vswitchd-var-lib-vswitch"), ("/srv/ü", "vswitchd-srv-ü")]
        {
            assert_eq!(path(Path::new(directory)), Path::new(DIRECTORY).join(format!("{name}.netns")));
            assert_eq!(shared(Path::new(directory)), path(Path::new(directory)));
        }
    }
}
