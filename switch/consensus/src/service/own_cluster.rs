//! Keeps a node's single-node cluster until the join that replaces it has succeeded.
//!
//! A join can fail after the node has entered the other cluster, and both clusters need the same directory. The node's own cluster
//! therefore waits in `cluster.replaced`, and returns as soon as the node is in no cluster.
#![forbid(unsafe_code)]

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use vswitch_sys::replace::ignore_absent;
use vswitch_sys::task::block_in_place;

use crate::identity::{IDENTITY, IdentityError};
use crate::side_file::sync_directory;

fn kept(dir: &Path) -> PathBuf {
    dir.with_extension("replaced")
}

/// Moves the cluster directory `dir` aside. Its member must not be running.
pub(super) fn set_aside(dir: &Path) -> Result<(), IdentityError> {
    replace(dir, &kept(dir))
}

/// Moves the directory back, if there is one, and returns whether it has. This deletes any files in `dir`.
pub(super) fn restore(dir: &Path) -> Result<bool, IdentityError> {
    if !kept(dir).join(IDENTITY).exists() {
        return Ok(false);
    }
    replace(&kept(dir), dir)?;
    Ok(true)
}

/// Deletes the directory that was set aside. A failure is logged.
pub(super) fn discard(dir: &Path) {
    let kept = kept(dir);
    if let Err(error) = block_in_place(|| remove(&kept)) {
        tracing::warn!("cannot delete this node's former cluster in {}: {error}", kept.display());
    }
}

fn replace(from: &Path, to: &Path) -> Result<(), IdentityError> {
    let replaced = block_in_place(|| {
        remove(to)?;
        fs::rename(from, to)?;
        to.parent().map_or(Ok(()), sync_directory)
    });
    replaced.map_err(|source| IdentityError::Io { path: to.into(), source })
}

/// Removes the identity first, so that a crash leaves nothing that could be restored.
fn remove(dir: &Path) -> io::Result<()> {
    ignore_absent(fs::remove_file(dir.join(IDENTITY)))?;
    ignore_absent(fs::remove_dir_all(dir))
}
