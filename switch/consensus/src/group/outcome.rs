//! Results and errors of a [`Group`](super::Group).

use vswitch_proto::api::ErrorKind;
use vswitch_proto::id::{NodeId, RequestId};
use vswitch_proto::peer::COMMAND_BYTES_MAX;

use super::{InvalidMessage, SenderRole};
use crate::log::{OpenError, is_unwritable};
use crate::state_machine::Unreadable;

#[derive(Debug)]
pub struct Output<O> {
    /// Results of this node's proposals, in log order.
    pub applied: Vec<(RequestId, O)>,
    /// IDs of the proposals whose result this node will never learn. Such a proposal might still be applied, and it is safe to
    /// retry with the same ID.
    pub lost: Vec<RequestId>,
    /// Tokens and results of completed reads. Reads fail while the leader is unknown or unreachable.
    pub reads: Vec<(u64, Result<(), ReadLost>)>,
    pub advanced: bool,
    pub members_changed: bool,
    pub failure: Option<Failure>,
}

impl<O> Default for Output<O> {
    fn default() -> Output<O> {
        Output {
            applied: Vec::new(),
            lost: Vec::new(),
            reads: Vec::new(),
            advanced: false,
            members_changed: false,
            failure: None,
        }
    }
}

impl<O> Output<O> {
    pub fn is_empty(&self) -> bool {
        self.applied.is_empty()
            && self.lost.is_empty()
            && self.reads.is_empty()
            && !self.advanced
            && !self.members_changed
            && self.failure.is_none()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no leader confirmed the read: the cluster currently has no quorum; try again")]
pub struct ReadLost;

/// Reason why the node stopped participating in the group. The node retries automatically.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("cannot write the Raft log: {0}: free some space or check the disk")]
    Write(#[from] std::io::Error),
    #[error("cannot reopen the Raft log: {0}")]
    Open(#[from] OpenError),
    #[error("cannot decode a Raft log entry: {0}")]
    Entry(Unreadable),
    #[error("internal error in the Raft protocol: this is a bug in vswitch, please report it")]
    Panicked,
}

impl Failure {
    /// Returns whether the disk is full or read-only.
    pub fn is_unwritable(&self) -> bool {
        match self {
            Failure::Write(error) => is_unwritable(error),
            Failure::Open(error) => matches!(error, OpenError::Unwritable { .. }),
            Failure::Entry(_) | Failure::Panicked => false,
        }
    }
}

/// Reason why [`Group::propose`](super::Group::propose) rejected a command. A rejected command has no effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotProposed {
    #[error("this node is not the leader: send the request to the leader")]
    NotLeader { leader: Option<NodeId> },
    #[error("too many changes are in progress: try again in a moment")]
    Busy,
    #[error(
        "the request is {0} bytes, which exceeds the limit of {COMMAND_BYTES_MAX} bytes: make it smaller"
    )]
    TooLarge(usize),
    #[error("this node's Raft log is unavailable: check its disk")]
    Down,
    /// The command needs a higher protocol level than the cluster has. Nodes with an older version could not decode it.
    #[error(
        "this operation needs protocol level {needed}, but the cluster is at level {allowed}: upgrade every node, then run \
         `vswitchctl cluster upgrade --commit`"
    )]
    Level { needed: u8, allowed: u8 },
    #[error(
        "the cluster assigns no addresses and admits no nodes, because a voter's data directory was restored from a backup: see \
         `vswitchctl cluster health`"
    )]
    LostChanges,
}

impl NotProposed {
    pub fn kind(&self) -> ErrorKind {
        match self {
            NotProposed::TooLarge(_) => ErrorKind::Invalid,
            NotProposed::Level { .. } => ErrorKind::Conflict,
            NotProposed::NotLeader { .. }
            | NotProposed::Busy
            | NotProposed::Down
            | NotProposed::LostChanges => ErrorKind::Failed,
        }
    }
}

/// Reason why [`Group::step`](super::Group::step) dropped a message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Dropped {
    #[error("the message is addressed to node {}, but this is node {}", .to.0, .here.0)]
    Misdirected { to: NodeId, here: NodeId },
    #[error("node {} sent a message that claims to be from node {}", .sender.0, .from.0)]
    Forged { sender: NodeId, from: NodeId },
    /// The sender's role does not permit this message type.
    #[error(
        "node {}, {}, sent {message}, which only a voter may send",
        .node.0,
        if *.role == SenderRole::Learner { "a learner" } else { "not a member" }
    )]
    NotAllowed { node: NodeId, role: SenderRole, message: &'static str },
    /// The message comes from a learner and has a higher Raft term, which would force the leader to step down. Learners may raise
    /// the term only rarely and by a small amount, and this message exceeds that limit. The learner's messages are accepted again
    /// once the leader reaches the learner's term.
    #[error("the Raft term of learner node {} is {terms} higher than this node's term", .node.0)]
    Ahead { node: NodeId, terms: u64 },
    /// This node does not participate in Raft, because a voter has rejected it.
    #[error("this node is excluded from consensus until the other voters accept it again")]
    Muted,
    #[error("the leader's log lacks committed entries")]
    LostEntries,
    #[error("the sender does not know that a later leader has replaced its entries")]
    FormerLeader,
    #[error("invalid Raft message: {0}")]
    InvalidMessage(#[from] InvalidMessage),
    #[error("cannot decode the content of a Raft message: {0}")]
    Unreadable(#[from] Unreadable),
    #[error("this node's Raft log is unavailable")]
    Down,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftRole {
    Leader,
    Follower,
    /// The node is a candidate in an election or a pre-vote.
    Candidate,
    /// The node is not participating because its log is unavailable.
    Down,
}
