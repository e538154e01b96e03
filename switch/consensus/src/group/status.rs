//! Status of a Raft group, used for reports and for membership decisions.

use raft::ProgressState;
use vswitch_proto::id::NodeId;
use vswitch_proto::peer::Members;

use super::raft_node::RaftNode;
use super::{Group, RaftRole};
use crate::incarnations::LogPosition;
use crate::state_machine::StateMachine;

#[derive(Debug, Clone)]
pub struct Status {
    pub node: NodeId,
    pub role: RaftRole,
    pub term: u64,
    pub leader: Option<NodeId>,
    pub members: Members,
    /// Index of the first log entry.
    pub first: u64,
    /// Index of the last log entry.
    pub last: u64,
    /// Index of the last committed entry.
    pub committed: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Number of pending proposals on this node.
    pub proposals: usize,
    /// Status of the other members. Only the leader knows their replication progress.
    pub peers: Vec<PeerStatus>,
    pub is_muted: bool,
    /// Nodes that have committed entries that this node has lost.
    pub witnesses: Vec<NodeId>,
    /// Whether this node has committed entries that a leader has lost.
    pub is_witness: bool,
}

impl Status {
    /// Returns the group's voter, if there is exactly one.
    pub fn only_voter(&self) -> Option<NodeId> {
        let mut voters = self.members.all_voters();
        let first = voters.next()?;
        if voters.next().is_none() { Some(first) } else { None }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct PeerStatus {
    pub node: NodeId,
    /// Index of the last entry that is known to be replicated to the member.
    pub matched: u64,
    /// Whether the member receives entries as they are appended. If false, the leader is probing for the member's last matching
    /// entry or sending it a snapshot.
    pub is_replicating: bool,
    /// Number of ticks since the member's last message.
    pub silent_ticks: Option<u64>,
    pub is_reachable: bool,
    pub acknowledged: Option<LogPosition>,
}

impl<M: StateMachine> Group<M> {
    pub fn status(&self) -> Status {
        let raft = self.raft.as_ref();
        let members = self.members().clone();
        Status {
            node: self.node,
            role: self.role(),
            term: raft.map_or(0, RaftNode::term),
            leader: self.leader(),
            first: raft.map_or(0, RaftNode::first_index),
            last: raft.map_or(0, RaftNode::last_index),
            committed: raft.map_or(0, RaftNode::committed),
            applied: self.applied(),
            proposals: self.proposals.count(),
            peers: members.all().filter(|id| *id != self.node).map(|id| self.peer(id)).collect(),
            is_muted: self.is_muted,
            witnesses: self.witnesses.iter().copied().collect(),
            is_witness: self.is_witness,
            members,
        }
    }

    fn peer(&self, node: NodeId) -> PeerStatus {
        let progress = self.raft.as_ref().and_then(|raft| raft.progress(node));
        PeerStatus {
            node,
            matched: progress.map_or(0, |progress| progress.matched),
            is_replicating: progress.is_some_and(|progress| progress.state == ProgressState::Replicate),
            silent_ticks: self.peers.silent_ticks(node, self.timers.now()),
            is_reachable: self.is_reachable(node),
            acknowledged: self.peers.acknowledged(node),
        }
    }
}
