//! The marker that `vswitch-backup` adds to an archive of the cluster directory.
//!
//! A restored directory lacks later votes, removals and rotations, and no other node may be left to notice that. A node that finds
//! the marker therefore stays out of its cluster, like one with [damaged files](super::damage), unless it was the only node.
//!
//! The marker is the SHA-256 digest of the start count and the identity, or empty. If either file has changed, a daemon has run on
//! the directory without deleting the marker, which then says nothing about the current state. The count alone would not show that,
//! because it restarts when the node joins another cluster.
#![forbid(unsafe_code)]

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use vswitch_proto::id::NodeId;
use vswitch_state::shared::Shared;

use super::duplicate_nodes::STARTS;
use crate::identity::{IDENTITY, digest, remove};

pub(super) const MARKER: &str = "from-backup";

/// Returns whether the directory of the node `own`, whose log leads to `state`, is a backup from a cluster with other nodes.
pub(super) fn is_outdated(dir: &Path, state: &Shared, own: NodeId) -> bool {
    let is_marked = match fs::read(dir.join(MARKER)) {
        Ok(marker) => {
            marker.is_empty() || fingerprint(dir).is_none_or(|current| marker == current.as_bytes())
        }
        Err(error) => error.kind() != ErrorKind::NotFound,
    };
    is_marked && state.nodes().any(|node| node.id != own)
}

/// Returns the marker that a backup of `dir` would get now, or `None` if a file cannot be read.
fn fingerprint(dir: &Path) -> Option<String> {
    let starts = fs::read(dir.join(STARTS)).ok()?;
    let identity = fs::read(dir.join(IDENTITY)).ok()?;
    Some(hex::encode(digest(&[starts, identity].concat())) + "\n")
}

/// Deletes a marker that does not keep the node out of its cluster.
pub(super) fn discard(dir: &Path) {
    if dir.join(MARKER).exists()
        && let Err(error) = remove(&dir.join(MARKER))
    {
        tracing::warn!("cannot delete the marker of a backup: {error}");
    }
}
