//! Membership changes in a running Raft group.
//!
//! A membership change is a log entry and takes effect when it is applied. A change to several members at once goes through a
//! joint configuration, which needs a quorum of both the old and the new voters (Raft thesis, section 4.3).
//!
//! # Two additional rules
//! In the thesis, a configuration takes effect as soon as its entry is *appended*. In the `raft` crate, as in etcd, it takes
//! effect when the entry is *applied*. Quorums of consecutive configurations overlap. But a node can have two changes in its log
//! without knowing that either is committed. It would then campaign under the configuration that precedes both changes, whose
//! quorums need not overlap with the quorums of the newest configuration. The result could be two leaders. Two rules prevent
//! this:
//!
//! 1. A node denies its vote to a candidate whose commit index is below the last membership change that the node applied. The
//!    response carries the node's commit index, so the candidate can catch up and campaign again.
//! 2. A leader does not propose a change or leave a joint configuration until a quorum of the current configuration has reported
//!    a commit index that covers the previous change.
//!
//! Rule 2 ensures that every quorum of the old configuration contains a member that denies its vote under rule 1. No leader can
//! therefore be elected under the old configuration while the next change is in progress. Both rules require the commit index to
//! be persisted before a change is applied.

use vswitch_proto::id::NodeId;
use vswitch_proto::peer::{Body, MEMBERS_MAX, MemberChange, Members, MembershipChange, Message, VOTERS_MAX};

use super::Group;
use super::raft_node::RaftNode;
use crate::state_machine::StateMachine;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotChanged {
    #[error("this node is not the leader: send the request to the leader")]
    NotLeader { leader: Option<NodeId> },
    #[error("another membership change is in progress: try again in a moment")]
    InProgress,
    #[error("nothing to change")]
    Nothing,
    #[error("node {} appears more than once in the membership change", .0.0)]
    NamedTwice(NodeId),
    #[error("node {} is already a member", .0.0)]
    IsMember(NodeId),
    #[error("node {} is already a voter", .0.0)]
    IsVoter(NodeId),
    #[error("node {} is not a member of the cluster", .0.0)]
    NotAMember(NodeId),
    #[error("node {} is not a voter", .0.0)]
    NotAVoter(NodeId),
    #[error("node {} is the leader: transfer leadership first", .0.0)]
    IsLeader(NodeId),
    #[error("the cluster would have more than {VOTERS_MAX} voters: demote one first")]
    TooManyVoters,
    #[error("the cluster already has the maximum of {MEMBERS_MAX} members: remove one first")]
    TooManyMembers,
    #[error(
        "the change would break the quorum: {reachable} of {voters} voters would be reachable, but {} are needed",
        .voters / 2 + 1
    )]
    BreaksQuorum { reachable: usize, voters: usize },
}

impl<M: StateMachine> Group<M> {
    /// Proposes `changes` as a single membership change. The change has taken effect once [`Group::members`] shows the new
    /// members and is no longer a joint configuration of old and new voters. A new leader may drop the proposal, so the caller
    /// must check the membership and retry.
    pub fn change_members(&mut self, changes: &[MemberChange]) -> Result<(), NotChanged> {
        if !self.raft.as_ref().is_some_and(RaftNode::is_leader) {
            return Err(NotChanged::NotLeader { leader: self.leader() });
        }

        let target = target(self.state.members(), self.node, changes)?;
        let reachable = target.voters.iter().filter(|id| self.is_reachable(**id)).count();
        if reachable <= target.voters.len() / 2 {
            return Err(NotChanged::BreaksQuorum { reachable, voters: target.voters.len() });
        }

        let can_change = self.may_change() && !self.state.members().is_joint();
        if can_change && self.propose_change(MembershipChange(changes.to_vec())) {
            Ok(())
        } else {
            Err(NotChanged::InProgress)
        }
    }

    /// Returns whether this node may propose a membership change. It must be the leader, no other change may be pending, and a
    /// quorum must know that the previous change is committed (rule 2 in the module documentation).
    fn may_change(&self) -> bool {
        let Some(raft) = &self.raft else { return false };
        if !raft.is_leader() || raft.has_pending_change() {
            return false;
        }

        self.state.members().is_quorum(|id| self.commit_index_of(id, raft) >= self.state.members_index())
    }

    /// Returns a member's commit index as far as this node, the leader, knows it.
    fn commit_index_of(&self, member: NodeId, raft: &RaftNode) -> u64 {
        if member == self.node {
            return raft.committed();
        }
        raft.progress(member).map_or(0, |progress| progress.committed_index)
    }

    fn propose_change(&mut self, change: MembershipChange) -> bool {
        let mut is_taken = false;
        self.with_raft(|raft| is_taken = raft.propose_change(&change));
        is_taken
    }

    pub(super) fn apply_change(&mut self, index: u64, change: &MembershipChange) {
        let Some(raft) = self.raft.as_mut() else { return };
        let members = raft.apply_change(change);
        self.output.members_changed |= members.is_some();
        self.state.change_members(index, members);
        self.peers.retain(self.state.members());

        if raft.is_leader() && !self.state.members().all_voters().any(|id| id == self.node) {
            // A previous leader proposed to demote or remove this node. Step down explicitly, because the `raft` crate would keep
            // this node as the leader and expect to find it among the members.
            raft.step_down();
        }
    }

    /// Completes a two-step membership change by proposing to leave the joint configuration of old and new voters. Does nothing
    /// until `may_change` allows the proposal.
    pub(super) fn leave_joint_membership(&mut self) {
        if self.state.members().is_joint() && self.may_change() {
            self.propose_change(MembershipChange(Vec::new()));
        }
    }

    /// Returns whether a vote request must be denied because the candidate's commit index is below the last membership change
    /// that this node applied (rule 1 in the module documentation). For a pre-vote, this function also queues the rejection,
    /// bypassing the `raft` crate.
    pub(super) fn refuses_vote(&mut self, message: &Message) -> bool {
        let Body::Vote { pre, commit, .. } = message.body else { return false };
        let Some(raft) = &self.raft else { return false };

        let is_refused = commit < self.state.members_index();
        if is_refused && pre {
            let commit = raft.committed();
            let commit_term = raft.term_at(commit);
            // The candidate ignores responses with a term below its own.
            let term = raft.term().max(message.term.saturating_sub(1));
            let body = Body::VoteAnswer { pre, rejected: true, commit, commit_term };
            self.outbox.push(Message { from: self.node, to: message.from, term, body });
        }
        is_refused
    }
}

fn target(now: &Members, leader: NodeId, changes: &[MemberChange]) -> Result<Members, NotChanged> {
    if changes.is_empty() {
        return Err(NotChanged::Nothing);
    }

    let mut voters = now.voters.clone();
    let mut learners = now.learners.clone();
    let mut named = Vec::new();
    for change in changes {
        let (MemberChange::AddLearner(id)
        | MemberChange::AddVoter(id)
        | MemberChange::Demote(id)
        | MemberChange::Remove(id)) = *change;
        if named.contains(&id) {
            return Err(NotChanged::NamedTwice(id));
        }
        named.push(id);

        let votes = now.voters.contains(&id);
        let learns = now.learners.contains(&id);
        voters.retain(|voter| *voter != id);
        learners.retain(|learner| *learner != id);
        match change {
            MemberChange::AddLearner(_) if votes || learns => return Err(NotChanged::IsMember(id)),
            MemberChange::AddVoter(_) if votes => return Err(NotChanged::IsVoter(id)),
            MemberChange::Demote(_) if !votes => return Err(NotChanged::NotAVoter(id)),
            MemberChange::Remove(_) if !votes && !learns => return Err(NotChanged::NotAMember(id)),
            MemberChange::Demote(_) | MemberChange::Remove(_) if id == leader => {
                return Err(NotChanged::IsLeader(id));
            }
            MemberChange::AddVoter(_) => voters.push(id),
            MemberChange::AddLearner(_) | MemberChange::Demote(_) => learners.push(id),
            MemberChange::Remove(_) => {}
        }
    }

    if voters.len() > VOTERS_MAX {
        return Err(NotChanged::TooManyVoters);
    }
    if voters.len() + learners.len() > MEMBERS_MAX {
        return Err(NotChanged::TooManyMembers);
    }
    Ok(Members { voters, learners, ..Members::default() })
}
