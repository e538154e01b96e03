//! The facts that show which lab a disk belongs to. Each host reports them, and [`ownership`](crate::ownership) judges them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use serde::{Deserialize, Serialize};
use vswitch_cli::failure::Failure;
use vswitch_cli::private_file;
use vswitch_lab::hosts::normalize;

use crate::disk::{Disk, Header, OWNER, legacy};
use crate::json_lines::line;

/// The topology file that a disk belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// Path of the file, in the form of the `lab.file` label.
    pub file: String,
    /// The [IDs](file_ids) that the file had at the last `lab up`.
    pub ids: Vec<String>,
}

impl Owner {
    pub fn of(disk: &Disk) -> Option<Owner> {
        serde_json::from_slice(&fs::read(disk.0.join(OWNER)).ok()?).ok()
    }

    pub fn record(&self, disk: &Disk) -> Result<(), Failure> {
        private_file::write(&disk.0.join(OWNER), &line(self))
    }
}

/// Returns two IDs that recognize a file after a move within its file system. The first survives renaming the file. The second is
/// made of its folder and its name, and survives an editor that replaces the file. A file system without creation times has no IDs.
pub fn file_ids(file: &str) -> Vec<String> {
    let id = |path: &Path| {
        // Inode numbers are reused, and device numbers can change at a reboot. With musl, std does not report creation times.
        let found = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::INO | StatxFlags::BTIME).ok()?;
        let created = found.stx_btime;
        let has_time = found.stx_mask & StatxFlags::BTIME.bits() != 0 && created.tv_sec != 0;
        has_time.then(|| format!("{}-{}.{}", found.stx_ino, created.tv_sec, created.tv_nsec))
    };
    let path = Path::new(file);
    let in_folder = || Some(format!("{}/{}", id(path.parent()?)?, path.file_name()?.display()));
    id(path).map(|own| [own].into_iter().chain(in_folder()).collect()).unwrap_or_default()
}

/// A disk in a lab's directory on one host.
#[derive(Debug, Serialize, Deserialize)]
pub struct DiskStatus {
    pub directory: String,
    pub node: String,
    /// `None` for a disk of version 0.4.0 or earlier. Only the paths of its images show which lab created such a disk.
    pub owner: Option<Owner>,
    /// Paths of the images that the disk was created from.
    pub images: BTreeSet<String>,
    /// The images whose folders no longer exist.
    pub moved_images: BTreeSet<String>,
    /// False for the remains of an interrupted creation or removal.
    pub has_data: bool,
}

impl DiskStatus {
    pub fn of(disk: &Disk, node: &str) -> DiskStatus {
        let current = disk.read().ok().map(|found| normalize(&found.settings.vm.disk));
        let old = legacy::overlays(disk).filter_map(|overlay| Some(Header::read(&overlay).ok()?.backing));
        let images: BTreeSet<String> = current.into_iter().chain(old).collect();
        let has_moved =
            |image: &&String| Path::new(image).parent().and_then(Path::to_str).is_some_and(is_gone);
        DiskStatus {
            directory: disk.0.display().to_string(),
            node: node.into(),
            owner: Owner::of(disk),
            moved_images: images.iter().filter(has_moved).cloned().collect(),
            images,
            has_data: !disk.overlays().is_empty(),
        }
    }

    /// Names the disk and its owner for a message.
    pub fn describe(&self) -> String {
        let origin = match (&self.owner, self.images.first()) {
            (Some(owner), _) => format!("belongs to the lab created from {}", owner.file),
            (None, Some(image)) => format!("belongs to a lab that used the image {image}"),
            (None, None) => "does not record its lab".into(),
        };
        format!("the disk in {} {origin}", self.directory)
    }
}

/// Returns whether it is certain that a path on this host does not exist.
pub fn is_gone(path: &str) -> bool {
    path.starts_with('/') && matches!(std::fs::exists(path), Ok(false))
}
