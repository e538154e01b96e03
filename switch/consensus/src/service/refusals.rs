//! Tracking of the rejections that this node receives from other nodes.
//!
//! Voters reject a node that runs twice, or whose data directory was copied or restored from a backup. Such a node is muted until
//! every voter that rejected it accepts it again. Other rejections, such as the rejection of a removed node, are reported to the
//! operator and invalidate the node's address allocations. Only the rejections of voters have these effects, because a learner could
//! otherwise switch off another node's overlay networks. A learner's rejection is only reported.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use vswitch_proto::id::NodeId;
use vswitch_state::shared::Membership;

use super::cluster_thread::Input;
use super::member::Member;
use crate::lock;
use crate::transport::wire::Refusal;

/// Time after which a voter's rejection of this node as a duplicate expires, unless the voter repeats it. Voters repeat a
/// rejection every second.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Refusals {
    received: Mutex<Received>,
    changed: Notify,
}

#[derive(Default)]
struct Received {
    /// Most recent rejection from a voter, with the index of the last log entry that this node had applied at that time.
    last: Option<(Refusal, u64)>,
    /// Voters that currently exclude this node from Raft, each with its most recent rejection and the time of that rejection.
    muting: BTreeMap<NodeId, (Refusal, Instant)>,
    /// Most recent rejection from a learner, with that learner and the index as in `last`.
    from_learner: Option<(NodeId, Refusal, u64)>,
}

impl Refusals {
    /// Returns the most recent rejection from a voter. Returns `None` if this node has applied a log entry since then, because
    /// that shows that the cluster still accepts this node.
    fn last(&self, applied: u64) -> Option<Refusal> {
        match &lock(&self.received).last {
            Some((refusal, at)) if *at == applied => Some(refusal.clone()),
            _ => None,
        }
    }

    fn note(&self, refusal: Refusal, applied: u64) -> bool {
        let is_first = lock(&self.received).last.replace((refusal, applied)).is_none();
        self.changed.notify_one();
        is_first
    }

    fn note_from_learner(&self, learner: NodeId, refusal: Refusal, applied: u64) {
        if lock(&self.received).from_learner.replace((learner, refusal.clone(), applied)).is_none() {
            tracing::warn!(
                node = learner.0,
                "a learner rejected this node, which has no effect unless a voter does so too: {refusal}"
            );
        }
    }

    /// Records a rejection that excludes this node from Raft. Returns whether it is the first such rejection from this voter.
    fn note_muting(&self, voter: NodeId, refusal: Refusal, applied: u64) -> bool {
        let is_first = lock(&self.received).muting.insert(voter, (refusal.clone(), Instant::now())).is_none();
        self.note(refusal, applied);
        is_first
    }

    /// Removes each rejection that excludes this node from Raft and for which `is_over` returns true. Returns true if this call
    /// removed the last such rejection.
    fn end_muting(&self, is_over: impl Fn(NodeId, &Refusal, Instant) -> bool) -> bool {
        let mut received = lock(&self.received);
        let before = received.muting.len();
        received.muting.retain(|voter, (refusal, at)| !is_over(*voter, refusal, *at));
        let is_last = before > 0 && received.muting.is_empty();
        if is_last {
            received.last.take_if(|(refusal, _)| is_muting(refusal));
            self.changed.notify_one();
        }
        is_last
    }

    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }
}

fn is_muting(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::Duplicate { .. } | Refusal::Restored(_))
}

impl Member {
    /// Returns the reason why the cluster rejects this node, or `None` if the cluster accepts it.
    pub(super) fn fenced(&self) -> Option<Refusal> {
        let view = self.view();
        if view.state.membership(self.node) == Membership::Removed {
            return Some(Refusal::Removed(self.node));
        }
        self.refusals.last(view.status.applied)
    }

    /// Describes a learner's rejection while this node has no leader. It is the only explanation if that learner has been promoted, and
    /// has replaced the voters that this node knows.
    pub(super) fn unconfirmed_rejection(&self) -> Option<String> {
        let (learner, refusal, applied) = lock(&self.refusals.received).from_learner.clone()?;
        let view = self.view();
        if applied != view.status.applied || self.has_leader() || self.fenced().is_some() {
            return None;
        }

        // The learner chooses part of this rejection's text, and other nodes act on certain phrases in this node's problems.
        if matches!(refusal, Refusal::Level { .. }) {
            return None;
        }

        let name = &view.state.node(learner)?.info.name;
        Some(format!(
            "node {name} rejects this node: {refusal}; this node knows {name} only as a learner, so first check with \
             `vswitchctl node ls` on another node"
        ))
    }

    pub(super) fn note_refusal(&self, by: NodeId, refusal: Refusal) {
        let applied = self.view().status.applied;
        // A learner must not be able to close this node's port.
        if refusal == Refusal::Removed(self.node) && self.is_voter(by) {
            self.note_removal();
        }

        match refusal {
            // A learner must not be able to prevent this node from voting.
            Refusal::Duplicate { .. } if !self.is_voter(by) => {}
            Refusal::Restored(_) if !self.is_voter(by) => _ = self.group.offer(Input::RejectedByLearner(by)),
            Refusal::Duplicate { .. } | Refusal::Restored(_) => {
                if self.refusals.note_muting(by, refusal.clone(), applied) {
                    tracing::error!(
                        node = by.0,
                        "a voter rejected this node, so it is excluded from consensus: {refusal}"
                    );
                }
                _ = self.group.offer(Input::Mute(true));
            }
            Refusal::Removed(_) | Refusal::Superseded | Refusal::Distrusted | Refusal::Level { .. } => {
                if !self.is_voter(by) {
                    self.refusals.note_from_learner(by, refusal, applied);
                } else if self.refusals.note(refusal.clone(), applied) {
                    tracing::warn!(node = by.0, "a peer rejected this node: {refusal}");
                }
            }
            Refusal::Busy => {}
            Refusal::OtherCluster { .. } | Refusal::NoCertificate => {
                tracing::warn!(node = by.0, "a peer rejected this node: {refusal}");
            }
        }
    }

    pub(super) fn note_accepted(&self, by: NodeId) {
        self.unmute(|voter, _, _| voter == by);
    }

    /// Lets this node participate in Raft again if the voters that rejected it as a duplicate have stopped repeating their
    /// rejections. Such voters may be permanently offline. A rejection because of an outdated data directory never expires, and
    /// continues to exclude this node from Raft.
    pub(super) fn expire_refusals(&self) {
        self.unmute(|_, refusal, at| {
            !matches!(refusal, Refusal::Restored(_)) && at.elapsed() >= REFUSAL_TIMEOUT
        });
    }

    fn unmute(&self, is_over: impl Fn(NodeId, &Refusal, Instant) -> bool) {
        if self.refusals.end_muting(is_over) {
            tracing::info!("this node was accepted again and participates in consensus");
            _ = self.group.offer(Input::Mute(false));
        }
    }
}
