//! Migration of a cluster that an earlier version has left below the [`WORKING`] protocol level.
//!
//! Nodes cannot convert their own files, because they have different snapshots and uncommitted entries. The same entry would then be
//! applied with the old rules on one node, and with the new rules on another. The leader therefore appends an ordinary `RaiseLevel`,
//! and all nodes switch at its index.
#![forbid(unsafe_code)]

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use vswitch_proto::command::{NodeInfo, SharedChange};
use vswitch_proto::stored::{Levels, OLDEST, WORKING};
use vswitch_state::shared::Shared;

use super::error::{ClusterError, Effect};
use super::member::Member;
use crate::group::NotProposed;
use crate::transport::wire::ManagementRequest;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Time within which a leader of this version takes a step of the migration.
const STEP_PATIENCE: Duration = Duration::from_secs(1);

/// Raises the level once there is a leader. Runs until this node's cluster member stops.
pub(super) async fn run(member: Arc<Member>) {
    let mut views = member.group.watch();
    loop {
        let is_stopped = views
            .wait_for(|view| view.status.leader.is_some() && view.state.level() < WORKING)
            .await
            .is_err();
        if is_stopped {
            return;
        }

        if !member.is_leader() {
            replace_idle_leader(&member).await;
        } else if !take_step(&member).await {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Asks for the leadership if this node is a voter and the leader does not migrate, because it runs the previous release.
async fn replace_idle_leader(member: &Member) {
    let before = next_step(&member.state());
    sleep(STEP_PATIENCE).await;

    let state = member.state();
    if state.level() < WORKING && next_step(&state) == before && member.is_voter(member.node) {
        // After a failure, the caller tries again.
        _ = member.manage(ManagementRequest::Transfer { to: Some(member.node) }).await;
    }
}

/// Commits the next change of the migration. Returns `false` if that has failed.
async fn take_step(member: &Member) -> bool {
    // A new leader may not have applied the latest changes of the nodes' entries yet.
    let Ok(state) = member.read().await else { return false };
    if member.commit_change(next_step(&state)).await.is_err() {
        return false;
    }

    if member.state().level() >= WORKING {
        tracing::info!(from = state.level(), level = WORKING, "raised the cluster's protocol level");
    }
    true
}

fn next_step(state: &Shared) -> SharedChange {
    let Some(node) = state.nodes().find(|node| node.info.levels.newest < WORKING) else {
        return SharedChange::RaiseLevel { level: WORKING };
    };

    // A node that is off must not block the others. It will support these levels, or else its connections are refused. It may not
    // support the later levels of this build.
    let info = NodeInfo { levels: Levels::new(OLDEST, WORKING), ..node.info.clone() };
    SharedChange::UpdateNode { node: node.id, info }
}

impl Member {
    /// Waits until the cluster has the [`WORKING`] level, unless a change is only about a node's own entry.
    pub(super) async fn wait_for_migration(
        &self,
        change: &SharedChange,
        deadline: Instant,
    ) -> Result<(), ClusterError> {
        if matches!(change, SharedChange::UpdateNode { .. } | SharedChange::TakeAuthority { .. }) {
            return Ok(());
        }

        while let level = self.state().level()
            && level < WORKING
        {
            match self.pause(deadline, Effect::NotDone).await {
                // No voter has been upgraded yet.
                Err(ClusterError::NoQuorum { .. }) if self.has_leader() => {
                    return Err(NotProposed::Level { needed: WORKING, allowed: level }.into());
                }
                paused => paused?,
            }
        }
        Ok(())
    }
}
