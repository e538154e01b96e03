//! Manages the files in /run on which fast path namespaces (*fabrics*) are bind-mounted. There is one file per data directory. A
//! mount inside the data directory would prevent the directory's removal.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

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
        }
    }
}
