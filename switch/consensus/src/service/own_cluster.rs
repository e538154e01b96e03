//! Keeps a node's single-node cluster until the join that replaces it has succeeded.
//!
//! A join can fail after the node has entered the other cluster, and both clusters need the same directory. The node's own cluster
//! therefore waits in `cluster.replaced`, and returns if the join fails. A daemon that restarts during the join completes it.
#![forbid(unsafe_code)]

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use vswitch_proto::id::{ClusterId, NodeId};
use vswitch_sys::replace::ignore_absent;
use vswitch_sys::task::{self, block_in_place};

use super::ClusterHandle;
use super::error::ClusterError;
use super::exposure::{self, UndecidedJoin};
use crate::identity::{IDENTITY, IdentityError};
use crate::side_file::sync_directory;

impl ClusterHandle {
    /// Completes a join in the background, if a restart has interrupted it. The member must be running.
    pub(super) fn resume_join(&self) -> Result<(), ClusterError> {
        let config = &self.0.config;
        if !kept(&config.dir).exists() {
            return Ok(());
        }

        let member = self.member()?;
        let cluster = member.identity().cluster;
        let node = member.node;
        let undecided = (!config.allows_unencrypted).then(|| UndecidedJoin::begin(self));
        let handle = self.clone();
        task::spawn(async move {
            if let Err(error) = handle.complete_join(cluster, node, undecided).await {
                tracing::error!("the interrupted join has failed: {error}");
            }
        });
        Ok(())
    }

    async fn complete_join(
        &self,
        cluster: ClusterId,
        node: NodeId,
        undecided: Option<UndecidedJoin>,
    ) -> Result<(), ClusterError> {
        let is_member = || self.id() == Some(cluster) && self.node() == Some(node);
        // The state may never arrive, and the node must be able to leave meanwhile.
        let mut revisions = self.watch();
        while is_member() && self.state().node(node).is_none() {
            _ = revisions.changed().await;
        }

        let _membership_lock = self.0.membership_lock.lock().await;
        if !is_member() {
            return Ok(());
        }
        if undecided.is_some()
            && let Err(refusal) = exposure::check_join(self, node).await
        {
            let error = self.undo_join(refusal).await?;
            self.restore_own_cluster().await?;
            return Err(error);
        }

        discard(&self.0.config.dir);
        Ok(())
    }
}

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
