//! Tracking of the other Raft members, such as when each was last heard from and which log entries it has acknowledged.

use std::collections::BTreeMap;

use vswitch_proto::id::NodeId;
use vswitch_proto::peer::{Body, Members, Message};

use crate::incarnations::LogPosition;

/// Maximum amount by which one message from a learner may increase this node's Raft term.
const RAISE_TERMS_MAX: u64 = 16;

/// Messages to a member that are unanswered so far.
#[derive(Clone, Copy)]
pub(super) struct Unanswered {
    pub(super) since: u64,
    /// Tick of the last attempt, and the number of attempts. It is `None` if the last one was not delivered.
    pub(super) attempts: Option<(u64, u32)>,
}

#[derive(Default)]
pub(super) struct Peers {
    unanswered: BTreeMap<NodeId, Unanswered>,
    /// Estimated round trip to each member, in ticks.
    pub(super) round_trips: BTreeMap<NodeId, u64>,
    /// Tick at which the last message from each member was received.
    heard_at: BTreeMap<NodeId, u64>,
    acknowledged: BTreeMap<NodeId, LogPosition>,
    /// Tick at which a message from a learner last increased this node's Raft term.
    raised_at: Option<u64>,
}

impl Peers {
    pub(super) fn note_heard(&mut self, node: NodeId, now: u64) {
        self.heard_at.insert(node, now);
        self.unanswered.remove(&node);
    }

    pub(super) fn unanswered(&self, node: NodeId) -> Option<Unanswered> {
        self.unanswered.get(&node).copied()
    }

    /// Records that a message from `node` is due.
    pub(super) fn expect(&mut self, node: NodeId, now: u64) -> &mut Unanswered {
        self.unanswered.entry(node).or_insert(Unanswered { since: now, attempts: None })
    }

    /// Records a message that needs an answer. Only a repetition counts as a further attempt.
    pub(super) fn note_asked(&mut self, node: NodeId, now: u64, is_repetition: bool) {
        let attempts = &mut self.expect(node, now).attempts;
        if is_repetition || attempts.is_none() {
            *attempts = Some((now, attempts.map_or(1, |(_, count)| count.saturating_add(1))));
        }
    }

    pub(super) fn note_undelivered(&mut self, node: NodeId, now: u64) {
        self.expect(node, now).attempts = None;
    }

    /// Returns the number of ticks since the last message from a member.
    pub(super) fn silent_ticks(&self, node: NodeId, now: u64) -> Option<u64> {
        self.heard_at.get(&node).map(|at| now - at)
    }

    pub(super) fn acknowledged(&self, node: NodeId) -> Option<LogPosition> {
        self.acknowledged.get(&node).copied()
    }

    /// Records how much of the log the sender of `message` has acknowledged. If the sender later restarts with a shorter log,
    /// this reveals that it has lost entries.
    pub(super) fn note_acknowledged(&mut self, message: &Message) {
        let last = match message.body {
            Body::AppendAnswer { index, rejected: None, .. } => index,
            Body::VoteAnswer { pre: false, rejected: false, .. } => 0,
            _ => return,
        };
        let position = LogPosition { term: message.term, last };
        let known = self.acknowledged.entry(message.from).or_default();
        if known.may_precede(position) {
            *known = position;
        }
    }

    pub(super) fn retain(&mut self, members: &Members) {
        let is_member = |node: &NodeId| members.all().any(|member| member == *node);
        self.acknowledged.retain(|node, _| is_member(node));
        self.unanswered.retain(|node, _| is_member(node));
        self.round_trips.retain(|node, _| is_member(node));
    }

    /// Returns whether a learner's message may increase this node's Raft term by `terms`, and records the time if so. An increase
    /// is limited to `RAISE_TERMS_MAX` and is allowed at most once every `interval` ticks.
    pub(super) fn raise_term(&mut self, terms: u64, now: u64, interval: u64) -> bool {
        let is_allowed = terms <= RAISE_TERMS_MAX && self.raised_at.is_none_or(|at| now - at >= interval);
        if is_allowed {
            self.raised_at = Some(now);
        }
        is_allowed
    }
}
