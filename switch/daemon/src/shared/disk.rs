//! Tracks whether the disk of the data directory can be written. [`Disk::fault`] is the one source for all reports of that.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::libc::O_TMPFILE;
use nix::sys::statvfs::statvfs;

use vswitch_consensus::is_unwritable;
use vswitch_consensus::problems::{Problems, Source};

/// Name of the local store in the data directory.
pub const JOURNAL: &str = "state.journal";

/// Size of the trial write. It exceeds the total size of the files that a container's start creates.
const TRIAL_BYTES: usize = 64 << 10;

/// A file system with this much free space needs no trial write.
const PLENTY_BYTES: u128 = 1 << 20;

pub struct Disk {
    data_dir: PathBuf,
    problems: Arc<Problems>,
}

impl Disk {
    pub fn new(data_dir: &Path, problems: Arc<Problems>) -> Disk {
        Disk { data_dir: data_dir.into(), problems }
    }

    /// Returns a message that names the disk, if it is full or read-only, or if the local store cannot be written for another
    /// reason. Blocks briefly, and writes nothing to a healthy disk.
    pub fn fault(&self) -> Option<String> {
        match self.store_fault() {
            Some(fault) => Some(fault),
            None if self.has_plenty_of_space() && !self.is_read_only() => None,
            None => self.try_write().err(),
        }
    }

    /// Returns a message that names the disk, if the last write to the local store has failed.
    pub fn store_fault(&self) -> Option<String> {
        self.problems.message(Source::Store).map(|failure| self.message(&failure))
    }

    /// Writes a temporary file, and fails if the disk is full or read-only. Blocks briefly.
    ///
    /// Only a write is reliable, because `statvfs` knows neither quotas nor whether this process may use the reserved blocks.
    pub fn try_write(&self) -> Result<(), String> {
        let file = File::options().write(true).custom_flags(O_TMPFILE).mode(0o600).open(&self.data_dir);
        match file.and_then(|mut file| file.write_all(&vec![0; TRIAL_BYTES])) {
            Err(error) if is_unwritable(&error) => {
                Err(self.message(&format!("{error}: free some space or check the disk")))
            }
            // Other errors say nothing about the disk. For example, NFS does not support O_TMPFILE.
            _ => Ok(()),
        }
    }

    fn has_plenty_of_space(&self) -> bool {
        statvfs(&self.data_dir).is_ok_and(|found| {
            let free_bytes = u128::from(found.blocks_available()) * u128::from(found.fragment_size());
            // A file system without a limit on inodes reports a total of zero.
            let has_inodes = found.files() == 0 || found.files_available() > 0;
            free_bytes >= PLENTY_BYTES && has_inodes
        })
    }

    /// After an error, ext4 refuses writes although the flags of its mount may still allow them. Opening a file reveals that.
    fn is_read_only(&self) -> bool {
        let opened = File::options().write(true).open(self.data_dir.join(JOURNAL));
        opened.is_err_and(|error| is_unwritable(&error))
    }

    fn message(&self, cause: &str) -> String {
        format!("the disk of the data directory {} is not writable: {cause}", self.data_dir.display())
    }
}
