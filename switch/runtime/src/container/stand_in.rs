//! Creates mount points among the host's read-only files, without changing the host.
//!
//! The directory that lacks a mount point is replaced with a *stand-in*: a tmpfs into which each of the directory's entries is
//! bind-mounted. An overlay would be simpler, but it hides submounts, and a rootless daemon may not use it on a directory that has any.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, access};
use vswitch_sys::mount::{self, Tree};

use super::mount_point::{make_point, mount_tmpfs};

/// Directories that the container replaces with its own file systems later.
const REPLACED_LATER: [&str; 3] = ["/dev", "/proc", "/sys"];

enum Entry {
    Link(PathBuf),
    Directory(Tree),
    File(Tree),
}

/// The stand-ins of a container, which are writable until [`StandIns::seal`].
#[derive(Default)]
pub(super) struct StandIns(Vec<PathBuf>);

impl StandIns {
    /// Creates a mount point if it is missing. The host's files must already be read-only.
    pub(super) fn make_point(
        &mut self,
        path: &Path,
        is_dir: bool,
        warn: &mut dyn FnMut(String),
    ) -> io::Result<()> {
        let existing = path.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
        // Check every ancestor, because links in /proc lead to the host's writable mounts.
        let mut ancestors = path.ancestors().filter_map(|path| path.canonicalize().ok());
        if ancestors.any(|path| REPLACED_LATER.iter().any(|directory| path.starts_with(directory))) {
            return Ok(());
        }

        match make_point(path, is_dir) {
            Err(error)
                if matches!(error.kind(), ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied) =>
            {
                replace(&existing, warn)?;
                self.0.push(existing);
                make_point(path, is_dir)
            }
            made => made,
        }
    }

    pub(super) fn seal(self) -> io::Result<()> {
        self.0.iter().try_for_each(|directory| mount::make_read_only(directory))
    }
}

fn replace(directory: &Path, warn: &mut dyn FnMut(String)) -> io::Result<()> {
    // A directory that this user cannot read, such as /root, gets an empty stand-in that everyone can read.
    let is_closed = access(directory, AccessFlags::R_OK | AccessFlags::X_OK).is_err();
    let entries = if is_closed { Vec::new() } else { entries(directory, warn)? };
    let original = directory.metadata()?;
    let mode = if is_closed { 0o755 } else { original.mode() & 0o7777 };

    // A mount on top of the root would have no effect, so a new root is assembled elsewhere.
    let is_root = directory.parent().is_none();
    let place = if is_root { Path::new("/tmp") } else { directory };
    mount_tmpfs(place, mode)?;
    // This fails if the owner does not exist in a rootless daemon's user namespace.
    let _ = chown(place, Some(original.uid()), Some(original.gid()));

    for (name, entry) in entries {
        let path = place.join(name);
        match entry {
            Entry::Link(target) => symlink(target, path)?,
            Entry::Directory(tree) => fs::create_dir(&path).and_then(|()| tree.attach(&path))?,
            Entry::File(tree) => File::create_new(&path).and_then(|_| tree.attach(&path))?,
        }
    }

    if is_root { mount::enter_root(place) } else { Ok(()) }
}

/// Clones the entries of a directory with their submounts, which keep hiding the daemon's data.
fn entries(directory: &Path, warn: &mut dyn FnMut(String)) -> io::Result<Vec<(PathBuf, Entry)>> {
    let mut entries = Vec::new();
    for found in fs::read_dir(directory)? {
        let found = found?;
        let path = found.path();
        let entry = found.file_type().and_then(|kind| match kind {
            _ if kind.is_symlink() => fs::read_link(&path).map(Entry::Link),
            _ if kind.is_dir() => Tree::of_all(&path).map(Entry::Directory),
            _ => Tree::of_all(&path).map(Entry::File),
        });

        match entry {
            Ok(entry) => entries.push((found.file_name().into(), entry)),
            Err(error) => warn(format!("the host's {} is not visible: {error}", path.display())),
        }
    }

    Ok(entries)
}
