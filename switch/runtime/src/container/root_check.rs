//! Checks that a container's root directory and volumes do not expose the daemon's data.
//!
//! Directories are compared by device and by path within their file system, so symbolic links and bind mounts cannot bypass the
//! checks.

use std::fs;
use std::io;
use std::iter::once;
use std::path::{Path, PathBuf};

use vswitch_sys::mount::{Mounted, mounted};

/// Returns whether `root` or any mount under it overlaps with a `hidden` directory. Two directories overlap if they are the same
/// or one contains the other. Directories that do not exist are ignored.
pub(super) fn overlaps(root: &Path, hidden: &[PathBuf]) -> io::Result<bool> {
    let root = fs::canonicalize(root)?;
    Ok(all_appearances(hidden)?.iter().any(|place| place.starts_with(&root) || root.starts_with(place)))
}

/// Returns whether `source` equals or is inside one of the `hidden` directories. A volume that contains a hidden directory is
/// allowed, because the user explicitly requested the entire tree.
pub(super) fn lies_in(source: &Path, hidden: &[PathBuf]) -> io::Result<bool> {
    let source = fs::canonicalize(source)?;
    Ok(all_appearances(hidden)?.iter().any(|place| source.starts_with(place)))
}

/// Lists every path at which a `hidden` directory, or a part of it, is visible. Directories that do not exist are ignored.
pub(super) fn all_appearances(hidden: &[PathBuf]) -> io::Result<Vec<PathBuf>> {
    let mounts = mounted()?;
    let mut all = Vec::new();
    for directory in hidden {
        match fs::canonicalize(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            found => all.extend(appearances(&found?, &mounts)),
        }
    }
    Ok(all)
}

/// Returns all paths that expose any content of `directory`: the directory itself, and other mounts of the directory, its
/// subdirectories or its submounts.
fn appearances(directory: &Path, mounts: &[Mounted]) -> Vec<PathBuf> {
    let inside =
        mounts.iter().map(|mount| mount.point.as_path()).filter(|point| point.starts_with(directory));
    let parts = once(directory).chain(inside).filter_map(|part| place_of(part, mounts));

    let mut found = vec![directory.to_owned()];
    for (device, place) in parts {
        for mount in mounts.iter().filter(|mount| mount.device == device) {
            let (point, shown) = match place.strip_prefix(&mount.root) {
                Ok(rest) => (mount.point.join(rest), place.clone()),
                Err(_) if mount.root.starts_with(&place) => (mount.point.clone(), mount.root.clone()),
                Err(_) => continue,
            };

            // Another mount may hide this path.
            let is_visible = place_of(&point, mounts) == Some((device, shown));
            if is_visible && !found.iter().any(|known| point.starts_with(known)) {
                found.push(point);
            }
        }
    }

    found
}

/// Returns the device that contains `path`, and the corresponding path within that device's file system.
fn place_of<'a>(path: &Path, mounts: &'a [Mounted]) -> Option<(&'a str, PathBuf)> {
    // If several mounts share a mount point, the last one is visible.
    let mount = mounts
        .iter()
        .filter(|mount| path.starts_with(&mount.point))
        .max_by_key(|mount| mount.point.components().count())?;
    let rest = path.strip_prefix(&mount.point).ok()?;
    Some((&mount.device, mount.root.join(rest)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(device: &str, root: &str, point: &str) -> Mounted {
        Mounted { device: device.into(), root: root.into(), point: point.into() }
    }

    #[test]
    fn roots_that_expose_the_data_overlap() {
        let mounts = [
            mount("8:1", "/", "/"),
            mount("8:2", "/", "/var"),
            mount("8:2", "/lib/vswitch/containers", "/mnt/bound"),
            mount("8:2", "/lib", "/srv/with/lib"),
            mount("8:2", "/other", "/srv/other"),
            mount("0:9", "/", "/srv/other/tmp"),
        ];
        let seen = appearances(Path::new("/var/lib/vswitch"), &mounts);
        for (root, overlaps) in [
            ("/", true),
            ("/var", true),
            ("/var/lib/vswitch", true),
            ("/var/lib/vswitch/containers/x", true),
            ("/mnt/bound", true),
            ("/mnt/bound/x", true),
            ("/mnt", true),
            ("/srv", true),
            ("/srv/with/lib/vswitch", true),
            ("/srv/with/lib/dpkg", false),
            ("/srv/other", false),
            ("/var/lib/vswitch2", false),
            ("/home", false),
        ] {
            let found =
                seen.iter().any(|place| place.starts_with(root) || Path::new(root).starts_with(place));
            assert_eq!(found, overlaps, "{root}");
        }
        for (volume, lies_in) in [
            ("/", false),
            ("/var/lib", false),
            ("/srv/with", false),
            ("/srv/with/lib/vswitch", true),
            ("/var/lib/vswitch", true),
            ("/mnt/bound/x", true),
            ("/var/lib/vswitch2", false),
        ] {
            let found = seen.iter().any(|place| Path::new(volume).starts_with(place));
            assert_eq!(found, lies_in, "{volume}");
        }
    }

    #[test]
    fn a_directory_appears_wherever_it_or_a_part_of_it_is_mounted() {
        let mounts = [
            mount("8:1", "/", "/"),
            mount("8:1", "/", "/mnt/all"),
            mount("8:1", "/data/key", "/etc/key"),
            mount("8:3", "/", "/data/containers"),
            mount("8:3", "/", "/mnt/containers"),
            mount("8:1", "/data", "/mnt/covered"),
            mount("8:4", "/", "/mnt/covered"),
        ];
        let seen = appearances(Path::new("/data"), &mounts);
        let expected = ["/data", "/mnt/all/data", "/etc/key", "/mnt/containers"];
        assert_eq!(seen, expected.map(PathBuf::from));
    }
}
