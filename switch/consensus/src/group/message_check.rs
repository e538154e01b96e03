//! Validation of incoming Raft messages. The checks ensure that the sender may send the message type and that the content is
//! plausible. The `raft` crate trusts its peers and panics on impossible content.
//!
//! # Permissions
//! Raft trusts its voters: a malicious voter can always break the group. A learner is not trusted. Its certificate proves its
//! identity, but its messages must not change the commit index, the leader or the term of other nodes.
//!
//! | Message | Voter | Learner | Non-member |
//! | --- | --- | --- | --- |
//! | `Append`, `Snapshot`, `Heartbeat`, `TimeoutNow`, `ReadIndexAnswer`: sent by a leader | yes | no | no |
//! | `Vote`, `VoteAnswer`: sent by and to a candidate | yes | no | no |
//! | `AppendAnswer`, `HeartbeatAnswer`: sent to a leader | yes | yes, see below | no |
//! | `ReadIndex`: sent to a leader | yes | yes | no |
//!
//! A response with a higher term makes the leader step down. This is necessary when a node voted in an election that had no
//! winner and was later demoted. Learners may therefore raise the term, but only rarely and by a few terms; see
//! [`Group::step`](super::Group::step).
//!
//! # How a voter is recognized
//! A node normally recognizes voters from the membership that it has applied. But a node that was offline does not know which
//! nodes were promoted in the meantime. If it rejected the current leader as a non-voter, it would never catch up. A voter
//! therefore also presents a [proof](crate::voter_proof) that it holds the cluster's CA key, which only voters receive.

use vswitch_proto::id::NodeId;
use vswitch_proto::peer::{Body, Entry, Members, Message, Payload, Snapshot};

use super::Dropped;
use super::raft_node::RaftNode;
use crate::state_machine::{StateMachine, Unreadable, decode};

/// Maximum accepted term. Elections never reach this value, and higher terms could overflow.
const TERM_MAX: u64 = 1 << 48;

/// Authenticated sender of a Raft message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sender {
    /// Node ID from the sender's certificate.
    pub node: NodeId,
    /// Whether the sender has proved that it holds the cluster's CA key, which only voters receive.
    pub has_key: bool,
}

impl From<NodeId> for Sender {
    /// Creates a sender that has presented only its certificate, without a voter proof.
    fn from(node: NodeId) -> Sender {
        Sender { node, has_key: false }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SenderRole {
    Voter,
    Learner,
    /// A node that was removed from the group, or that this node does not know about yet.
    NonMember,
}

impl SenderRole {
    pub(super) fn of(sender: Sender, members: &Members) -> SenderRole {
        if sender.has_key || members.all_voters().any(|voter| voter == sender.node) {
            SenderRole::Voter
        } else if members.learners.contains(&sender.node) {
            SenderRole::Learner
        } else {
            SenderRole::NonMember
        }
    }

    /// Returns whether a sender with this role may send the message; see the table in the module documentation.
    fn may_send(self, body: &Body) -> bool {
        match body {
            Body::Append { .. }
            | Body::Snapshot(_)
            | Body::Heartbeat { .. }
            | Body::TimeoutNow
            | Body::ReadIndexAnswer { .. }
            | Body::Vote { .. }
            | Body::VoteAnswer { .. } => self == SenderRole::Voter,
            Body::AppendAnswer { .. } | Body::HeartbeatAnswer { .. } | Body::ReadIndex { .. } => {
                self != SenderRole::NonMember
            }
        }
    }
}

fn name(body: &Body) -> &'static str {
    match body {
        Body::Append { .. } => "Append",
        Body::AppendAnswer { .. } => "AppendAnswer",
        Body::Vote { pre: true, .. } => "PreVote",
        Body::Vote { pre: false, .. } => "Vote",
        Body::VoteAnswer { .. } => "VoteAnswer",
        Body::Snapshot(_) => "Snapshot",
        Body::Heartbeat { .. } => "Heartbeat",
        Body::HeartbeatAnswer { .. } => "HeartbeatAnswer",
        Body::TimeoutNow => "TimeoutNow",
        Body::ReadIndex { .. } => "ReadIndex",
        Body::ReadIndexAnswer { .. } => "ReadIndexAnswer",
    }
}

/// Reason why a Raft message is invalid. A correctly working node never sends such a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMessage {
    #[error("the log entries are not consecutive")]
    Gap,
    #[error("a log entry has a higher term than its sender")]
    Future,
    #[error("the commit index is beyond the end of this node's log")]
    Lacking,
    #[error("the message acknowledges log entries that were never sent")]
    Unsent,
    #[error("the snapshot contains an invalid membership")]
    Members,
    #[error("the term is invalid")]
    Term,
    #[error("the sender ID is 0 or this node's own ID")]
    Sender,
    #[error("the ReadIndex context is missing")]
    NoContext,
    #[error("a node other than the leader sent TimeoutNow")]
    NotTheLeader,
}

pub(super) fn permission(node: NodeId, role: SenderRole, body: &Body) -> Result<(), Dropped> {
    if role.may_send(body) { Ok(()) } else { Err(Dropped::NotAllowed { node, role, message: name(body) }) }
}

pub(super) fn claims(message: &Message, raft: &RaftNode) -> Result<(), InvalidMessage> {
    let last = raft.last_index();
    let has_term = !matches!(message.body, Body::ReadIndex { .. });
    if (message.term != 0) != has_term || message.term > TERM_MAX {
        return Err(InvalidMessage::Term);
    }
    if message.from.0 == 0 || message.from == message.to {
        return Err(InvalidMessage::Sender);
    }

    match &message.body {
        Body::Append { index, log_term, entries, .. } => follows(message.term, *index, *log_term, entries),
        Body::Heartbeat { commit, .. } if *commit > last => Err(InvalidMessage::Lacking),
        Body::AppendAnswer { index, rejected, .. } => {
            let is_answer = message.term == raft.term() && raft.is_leader();
            let named = rejected.map_or(*index, |rejected| rejected.hint.max(*index));
            if is_answer && named > last { Err(InvalidMessage::Unsent) } else { Ok(()) }
        }
        Body::Snapshot(snapshot) => is_sound(message.term, snapshot),
        Body::TimeoutNow if Some(message.from) != raft.leader() => Err(InvalidMessage::NotTheLeader),
        Body::ReadIndex { context } | Body::ReadIndexAnswer { context, .. } if context.is_empty() => {
            Err(InvalidMessage::NoContext)
        }
        _ => Ok(()),
    }
}

fn follows(term: u64, index: u64, log_term: u64, entries: &[Entry]) -> Result<(), InvalidMessage> {
    // The `raft` crate treats a missing entry as having term 0.
    if (index == 0) != (log_term == 0) {
        return Err(InvalidMessage::Gap);
    }

    let mut index = index;
    let mut last_term = log_term;
    for entry in entries {
        if index.checked_add(1) != Some(entry.index) || entry.term < last_term.max(1) {
            return Err(InvalidMessage::Gap);
        }
        index = entry.index;
        last_term = entry.term;
    }

    if last_term > term { Err(InvalidMessage::Future) } else { Ok(()) }
}

fn is_sound(term: u64, snapshot: &Snapshot) -> Result<(), InvalidMessage> {
    if snapshot.term > term {
        return Err(InvalidMessage::Future);
    }
    if snapshot.index == 0 || snapshot.term == 0 || snapshot.index == u64::MAX {
        return Err(InvalidMessage::Gap);
    }
    if snapshot.members.is_sound() { Ok(()) } else { Err(InvalidMessage::Members) }
}

/// Checks that this version can decode the command in each entry.
pub(super) fn commands<M: StateMachine>(entries: &[Entry]) -> Result<(), Unreadable> {
    entries.iter().try_for_each(|entry| match &entry.payload {
        Payload::Command(bytes) => decode::<M::Command>(bytes).map(drop),
        Payload::Empty | Payload::Membership(_) => Ok(()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bodies() -> Vec<(Body, [bool; 3])> {
        let context = vec![1];
        let snapshot = Snapshot { index: 1, term: 1, members: Members::default(), machine: Vec::new() };
        let append = Body::Append { index: 0, log_term: 0, commit: 0, entries: Vec::new() };
        let vote =
            |pre| Body::Vote { pre, index: 1, log_term: 1, commit: 1, commit_term: 1, transfer: false };
        let answer = Body::VoteAnswer { pre: false, rejected: false, commit: 0, commit_term: 0 };
        let (leaders, answers) = ([true, false, false], [true, true, false]);
        vec![
            (append, leaders),
            (Body::Snapshot(snapshot), leaders),
            (Body::Heartbeat { commit: 0, context: context.clone() }, leaders),
            (Body::TimeoutNow, leaders),
            (Body::ReadIndexAnswer { index: 1, context: context.clone() }, leaders),
            (vote(true), leaders),
            (vote(false), leaders),
            (answer, leaders),
            (Body::AppendAnswer { index: 1, commit: 1, rejected: None }, answers),
            (Body::HeartbeatAnswer { commit: 1, context: context.clone() }, answers),
            (Body::ReadIndex { context }, answers),
        ]
    }

    #[test]
    fn permissions_follow_the_table() {
        for (body, expected) in bodies() {
            let allowed = [SenderRole::Voter, SenderRole::Learner, SenderRole::NonMember]
                .map(|role| role.may_send(&body));
            assert_eq!(allowed, expected, "{}", name(&body));
        }
    }

    #[test]
    fn role_follows_from_the_members_or_a_proof() {
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        let members =
            Members { voters: ids(&[1]), outgoing: ids(&[2]), learners: ids(&[3]), ..Members::default() };
        let parts = [1, 2, 3, 4].map(|id| SenderRole::of(NodeId(id).into(), &members));
        assert_eq!(parts, [SenderRole::Voter, SenderRole::Voter, SenderRole::Learner, SenderRole::NonMember]);
        assert_eq!(SenderRole::of(Sender { node: NodeId(4), has_key: true }, &members), SenderRole::Voter);
    }
}
