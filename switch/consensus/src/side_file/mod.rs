//! *Side files* are the small files in the data directory that hold facts outside the journals. [`list`] names them all.
//!
//! # Invariants
//! - A file is replaced atomically, and is durable when [`SideFile::save`] returns.
//! - A damaged [hint](Kind::Hint) does no more harm than a missing one, and is kept for inspection.
//! - A sync never holds up other async tasks. It also never outlives its own task, so a member that has stopped cannot recreate
//!   a file that `cluster leave` has deleted.
//! - Names and formats never change, because side files have no protocol level. The postcard format rejects trailing bytes, so a
//!   new fact needs a new file, which older versions ignore.
#![forbid(unsafe_code)]

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};

use vswitch_proto::id::ClusterId;
use vswitch_sys::replace::{self, ignore_absent};
use vswitch_sys::task::block_in_place;

pub use codec::Codec;
use codec::Undecodable;
pub use retry::Retry;

mod codec;
pub mod list;
mod retry;

/// A side file that holds a `T`. The `dir` that its methods take is the directory of its [`Scope`].
pub struct SideFile<T> {
    pub entry: Entry,
    pub codec: Codec<T>,
}

/// The description of a side file in the [`list`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    pub name: &'static str,
    pub scope: Scope,
    pub kind: Kind,
    /// Description for the manual, in Markdown.
    pub contents: &'static str,
    /// The effect of losing the file, and any remedy, for the log and the manual.
    pub if_lost: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The file is in the data directory itself.
    Host,
    /// The file is in the subdirectory `cluster`, and is deleted when the node leaves its cluster.
    Cluster,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Continuing without the file may be unsafe, so damage is an error for the caller to handle.
    Essential,
    /// The daemon works without the file. A damaged one is set aside with a warning.
    Hint,
}

/// Error of [`SideFile::load`] or [`SideFile::save`].
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("cannot use {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{} is damaged", .0.display())]
    Damaged(PathBuf),
    #[error("{} is damaged or was written by a newer vswitchd", path.display())]
    Newer { path: PathBuf, found: u8 },
}

impl From<FileError> for io::Error {
    fn from(error: FileError) -> io::Error {
        match error {
            FileError::Io { source, .. } => source,
            other => io::Error::new(io::ErrorKind::InvalidData, other),
        }
    }
}

impl<T> SideFile<T> {
    /// Reads the file. Returns `None` if it is missing, or if it is a hint that cannot be used.
    pub fn load(&self, dir: &Path) -> Result<Option<T>, FileError> {
        match self.read(dir.join(self)) {
            Err(error) if self.entry.kind == Kind::Hint => {
                self.entry.set_aside(dir, &error);
                Ok(None)
            }
            result => result,
        }
    }

    /// Calls [`SideFile::load`] for a hint, for which it cannot fail.
    pub fn load_hint(&self, dir: &Path) -> Option<T> {
        debug_assert_eq!(self.entry.kind, Kind::Hint);
        self.load(dir).ok().flatten()
    }

    /// Creates or replaces the file.
    pub fn save(&self, dir: &Path, value: &T) -> Result<(), FileError> {
        (self.codec.encode)(value)
            .and_then(|bytes| write(dir, self.entry.name, &bytes))
            .map_err(|source| FileError::Io { path: dir.join(self), source })
    }

    /// Overwrites an existing file in place, which needs no free space on most file systems. The new content must fit into one
    /// sector and must not be shorter than the old content.
    pub(crate) fn overwrite(&self, dir: &Path, value: &T) -> io::Result<()> {
        let file = File::options().write(true).open(dir.join(self))?;
        file.write_all_at(&(self.codec.encode)(value)?, 0)?;
        block_in_place(|| file.sync_all())
    }

    /// Deletes the file durably, if it exists. This works on a full disk.
    pub fn remove(&self, dir: &Path) -> Result<(), FileError> {
        let path = dir.join(self);
        ignore_absent(fs::remove_file(&path))
            .and_then(|()| ignore_absent(sync_directory(dir)))
            .map_err(|source| FileError::Io { path, source })
    }

    fn read(&self, path: PathBuf) -> Result<Option<T>, FileError> {
        if path.metadata().is_ok_and(|metadata| metadata.len() > self.codec.bytes_max) {
            return Err(FileError::Damaged(path));
        }

        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(FileError::Io { path, source }),
        };

        match (self.codec.decode)(&bytes) {
            Ok(value) => Ok(Some(value)),
            Err(Undecodable::Damaged) => Err(FileError::Damaged(path)),
            Err(Undecodable::Newer(found)) => Err(FileError::Newer { path, found }),
        }
    }
}

impl<T> SideFile<(ClusterId, T)> {
    /// Loads a hint if it was written for `cluster`. A version that does not know the file leaves it behind when the node leaves.
    pub(crate) fn load_for(&self, dir: &Path, cluster: ClusterId) -> Option<T> {
        let (written_for, value) = self.load_hint(dir)?;
        if written_for == cluster { Some(value) } else { None }
    }
}

impl<T> AsRef<Path> for SideFile<T> {
    fn as_ref(&self) -> &Path {
        self.entry.name.as_ref()
    }
}

impl Entry {
    /// Returns the path relative to the data directory.
    pub fn path(&self) -> String {
        match self.scope {
            Scope::Host => self.name.into(),
            Scope::Cluster => format!("cluster/{}", self.name),
        }
    }

    /// Returns the path at which the latest damaged version of the file is kept.
    pub(crate) fn damaged_copy(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{}.damaged", self.name))
    }

    /// Returns the paths of the damaged copy and of an unfinished replacement. Either may hold a key that the file held.
    pub(crate) fn copies(&self, dir: &Path) -> [PathBuf; 2] {
        [self.damaged_copy(dir), dir.join(format!("{}.new", self.name))]
    }

    /// Warns that the daemon continues without the file, and renames it so that the next save does not replace it.
    pub(crate) fn set_aside(&self, dir: &Path, error: &FileError) {
        // An unreadable file may be intact.
        if matches!(error, FileError::Io { .. }) {
            tracing::warn!("{error}. {}", self.if_lost);
            return;
        }

        let kept = self.damaged_copy(dir);
        match fs::rename(dir.join(self.name), &kept) {
            Ok(()) => tracing::warn!("{error}, and is kept as {}. {}", kept.display(), self.if_lost),
            Err(cause) => tracing::warn!("{error}, and cannot be renamed: {cause}. {}", self.if_lost),
        }
    }
}

/// Replaces a private file atomically and durably, and creates its directory if necessary.
pub fn write(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    block_in_place(|| {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        replace::by_rename(&dir.join(name), bytes, 0o600)?;
        sync_directory(dir)
    })
}

/// Makes the creation, renaming and removal of a directory's files durable.
pub fn sync_directory(dir: &Path) -> io::Result<()> {
    block_in_place(|| File::open(dir)?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HINT: SideFile<(ClusterId, u8)> = SideFile { entry: list::MOBILITY, codec: Codec::POSTCARD };

    #[test]
    fn hint_of_another_cluster_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        HINT.save(dir.path(), &(ClusterId([1; 16]), 7)).unwrap();
        assert_eq!(HINT.load_for(dir.path(), ClusterId([2; 16])), None);
        assert_eq!(HINT.load_for(dir.path(), ClusterId([1; 16])), Some(7));
    }

    #[test]
    fn damaged_hint_survives_the_next_save() {
        let dir = tempfile::tempdir().unwrap();
        for damaged in [&[][..], &[1, 2], &[9, 9], &vec![1; 1 << 17]] {
            fs::write(dir.path().join(HINT), damaged).unwrap();
            assert_eq!(HINT.load(dir.path()).unwrap(), None);

            HINT.save(dir.path(), &(ClusterId([1; 16]), 7)).unwrap();
            assert_eq!(fs::read(dir.path().join("mobility.damaged")).unwrap(), damaged);
        }
    }

    #[test]
    fn unreadable_hint_is_ignored_and_stays_in_place() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(HINT)).unwrap();
        assert_eq!(HINT.load(dir.path()).unwrap(), None);
        assert!(dir.path().join(HINT).exists());
    }
}
