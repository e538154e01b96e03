//! Reporting of changes that the cluster has lost because a voter was restored from a backup.
//!
//! A *witness* is a node that still has these changes. The Raft group finds witnesses by comparing logs (`group/lost_entries.rs`).
//! The only voter of a cluster has two more sources: a learner that rejects its start count, and a node that joined after the backup.
//!
//! Witnesses are stored in the file `witnesses`, so that the voter assigns no addresses after a restart either. A witness counts
//! until it is removed from the cluster.
#![forbid(unsafe_code)]

use std::sync::Arc;
use std::time::Duration;

use vswitch_proto::id::{ClusterId, NodeId};

use super::ClusterHandle;
use super::cluster_thread::{Input, View};
use super::error::ClusterError;
use super::member::Member;
use super::node_report::{Cause, ParsedReport, RESTORED};
use crate::group::{NotProposed, RaftRole};
use crate::side_file::{Codec, Retry, SideFile, list};
use crate::transport::wire::{Request, Response};

pub(super) const WITNESSES: SideFile<(ClusterId, Vec<NodeId>)> =
    SideFile { entry: list::WITNESSES, codec: Codec::POSTCARD };
const REPAIR: &str = "follow \"Repair a restored voter\" in the manual's backup.md";
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Stores the witnesses and logs the problem whenever they change. Runs until this node's cluster member stops.
pub(super) async fn run(member: Arc<Member>) {
    let dir = &member.config.dir;
    let cluster = member.identity().cluster;
    let mut views = member.group.watch();
    let mut stored = WITNESSES.load_for(dir, cluster).unwrap_or_default();
    let mut logged = None;
    let mut retry = Retry::default();

    loop {
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            () = retry.due() => {}
        }

        let view = member.view();
        if view.status.witnesses != stored || retry.is_due() {
            stored.clone_from(&view.status.witnesses);
            let saved = WITNESSES.save(dir, &(cluster, stored.clone()));
            retry.note("the list of nodes with later changes", saved);
        }

        let problem = member.lost_changes(&view);
        if problem != logged
            && let Some(problem) = &problem
        {
            tracing::error!("{problem}");
        }
        logged = problem;
    }
}

impl ClusterHandle {
    /// Fails if this node has lost changes, so that even its idle and spare addresses may be in use elsewhere.
    pub fn check_may_assign_addresses(&self) -> Result<(), ClusterError> {
        match self.member() {
            Ok(member) if !member.view().status.witnesses.is_empty() => Err(NotProposed::LostChanges.into()),
            _ => Ok(()),
        }
    }
}

impl Member {
    /// Returns the problem and its remedy, if this node is a witness or knows one.
    pub(super) fn lost_changes(&self, view: &View) -> Option<String> {
        if self.is_witness(view) {
            return Some(format!(
                "the cluster has lost changes that this node still has, {RESTORED}: run `vswitchctl cluster snapshot save` on this \
                 node, and {REPAIR}"
            ));
        }

        let witness = *view.status.witnesses.first()?;
        let (node, otherwise) = match view.state.node(witness) {
            Some(node) => {
                (format!("node {}", node.info.name), "; if no voter was restored, remove that node instead")
            }
            None => (format!("a node that joined after the backup (ID {})", witness.0), ""),
        };
        Some(format!(
            "the cluster has lost changes that {node} still has, {RESTORED}, so it assigns no addresses: run `vswitchctl cluster \
             snapshot save` on that node, and {REPAIR}{otherwise}"
        ))
    }

    fn is_witness(&self, view: &View) -> bool {
        view.status.is_witness
            || view.status.only_voter().is_some_and(|voter| self.duplicates.is_restored(voter))
    }

    /// Returns whether this node or a voter knows that the cluster has lost changes. A node that joined after the backup learns
    /// this only from the voter.
    pub(super) async fn has_cluster_lost_changes(&self) -> bool {
        let view = self.view();
        if self.is_witness(&view) {
            return true;
        }

        let Some(voter) = view.status.only_voter().filter(|voter| *voter != self.node) else { return false };
        match self.call(voter, Request::NodeReport, CALL_TIMEOUT).await {
            Ok(Response::NodeReport(report)) => ParsedReport::new(report).has(Cause::LostChanges),
            _ => false,
        }
    }

    /// Handles a peer whose node ID the cluster state has never assigned. If this node is the only voter and has applied its whole
    /// log, it has signed the peer's certificate and then lost the record of the join.
    pub(super) fn note_unknown_node(&self, view: &View, node: NodeId) {
        let status = &view.status;
        if status.role == RaftRole::Leader
            && status.only_voter() == Some(self.node)
            && status.applied == status.last
            && !status.witnesses.contains(&node)
        {
            _ = self.group.offer(Input::Witness(node));
        }
    }
}
