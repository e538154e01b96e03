//! Detection of committed entries that the leader has lost.
//!
//! Raft guarantees that a leader has every committed entry, but only if voters keep their logs. When the only voter is restored from
//! a backup, it elects itself with an old log, and would assign the addresses of the lost entries again. With several voters, a
//! restored voter and a lagging one can do the same.
//!
//! 1. A member is a *witness* if a leader's message contradicts its committed entries, or has a different entry with the index and
//!    term of any of its own. It keeps its log, follows no leader and starts no election until it is restarted. It answers leaders by
//!    rejecting the entry at its own commit index.
//! 2. A healthy member never rejects that entry, and never acknowledges one beyond the end of the leader's log. A leader that
//!    receives either answer records the sender as a witness.
//! 3. A node that knows a witness proposes no command that [assigns addresses](StateMachine::assigns_addresses).
//! 4. After a start, the only voter holds such commands back for a moment, until its learners have acknowledged its log.
//!
//! The leader cannot verify a learner's answer. It therefore keeps leading, and still accepts all other changes, including the
//! removal of the witness. A lying learner can thus stop new addresses until it is removed, but cannot change the state.

use vswitch_proto::id::NodeId;
use vswitch_proto::peer::{AppendRejected, Body, Message};

use super::raft_node::RaftNode;
use super::{Dropped, Group, NotProposed, fingerprint};
use crate::state_machine::StateMachine;

/// Number of election timeouts after its start for which the only voter waits for its learners before it assigns addresses.
const LEARNER_WAIT_TIMEOUTS: u64 = 4;

impl<M: StateMachine> Group<M> {
    /// Records that `node` has committed entries that this node has lost.
    pub fn add_witness(&mut self, node: NodeId) {
        self.witnesses.insert(node);
    }

    /// Forgets the witnesses that were removed from the cluster.
    pub fn forget_witnesses(&mut self, is_removed: impl Fn(NodeId) -> bool) {
        self.witnesses.retain(|node| !is_removed(*node));
    }

    /// Records that a learner rejects this node's data directory as an old copy. This counts only if no other voter could do so.
    pub fn note_rejected_by_learner(&mut self, learner: NodeId) {
        if self.is_only_voter() && self.members().learners.contains(&learner) {
            self.add_witness(learner);
        }
    }

    pub(super) fn is_only_voter(&self) -> bool {
        self.members().all_voters().eq([self.node])
    }

    pub(super) fn check_may_assign_addresses(&self) -> Result<(), NotProposed> {
        if !self.witnesses.is_empty() {
            return Err(NotProposed::LostChanges);
        }

        let is_starting = self.timers.now() < self.timers.timeouts(LEARNER_WAIT_TIMEOUTS);
        let has_answered =
            |learner: &NodeId| self.peers.acknowledged(*learner).is_some_and(|log| log.last > 0);
        if is_starting && self.is_only_voter() && !self.members().learners.iter().all(has_answered) {
            return Err(NotProposed::Busy);
        }
        Ok(())
    }

    /// Fails if `message` comes from a leader that this node must not follow. A witness also queues its answer.
    pub(super) fn check_leader(&mut self, message: &Message) -> Result<(), Dropped> {
        let is_from_leader = matches!(
            message.body,
            Body::Append { .. }
                | Body::Heartbeat { .. }
                | Body::Snapshot(_)
                | Body::ReadIndexAnswer { index: 0, .. }
        );
        if !is_from_leader {
            return Ok(());
        }
        let Some(raft) = self.raft.as_mut() else { return Ok(()) };
        // The leader of an earlier term may lack entries that were committed later.
        if message.term < raft.term() {
            return Ok(());
        }

        if !self.is_witness && !contradicts_log(&message.body, raft) {
            return Ok(());
        }
        // A candidate asks for votes in the term after its own.
        if !self.is_witness && message.term + 1 < self.commit_known_in_term {
            return Err(Dropped::FormerLeader);
        }

        self.is_witness = true;
        raft.forget_leader(message.term);

        let commit = raft.committed();
        let rejected = AppendRejected { hint: commit, log_term: raft.term_at(commit), request_snapshot: 0 };
        let body = Body::AppendAnswer { index: commit, commit, rejected: Some(rejected) };
        self.outbox.push(Message { from: self.node, to: message.from, term: message.term, body });
        Err(Dropped::LostEntries)
    }
}

/// Returns whether `message` shows that its sender has committed entries that this node, the leader, lacks.
pub(super) fn is_from_witness(message: &Message, raft: &RaftNode) -> bool {
    let Body::AppendAnswer { index, commit, rejected } = message.body else { return false };
    let is_answer = raft.is_leader() && message.term == raft.term();
    is_answer && (index > raft.last_index() || (rejected.is_some() && index <= commit))
}

/// Returns whether a leader's message describes a log that differs from this node's in a way that Raft rules out.
fn contradicts_log(body: &Body, raft: &RaftNode) -> bool {
    match body {
        Body::Append { index, log_term, entries, .. } => {
            // A restored voter may repeat a term, so entries with equal terms can differ too. That also counts beyond the commit
            // index, which may lag behind: Raft would take the two entries for the same, and apply this node's.
            contradicts_committed(raft, *index, *log_term)
                || entries.iter().any(|entry| {
                    contradicts_committed(raft, entry.index, entry.term)
                        || raft.entry(entry.index).is_some_and(|own| own.term == entry.term && own != *entry)
                })
        }
        Body::Snapshot(snapshot) => contradicts_committed(raft, snapshot.index, snapshot.term),
        Body::ReadIndexAnswer { index: 0, context } => fingerprint::differs(context, raft),
        _ => false,
    }
}

/// Returns whether this node has committed an entry at `index` that cannot have the term `term`.
fn contradicts_committed(raft: &RaftNode, index: u64, term: u64) -> bool {
    let commit = raft.committed();
    if index > commit {
        return false;
    }

    match raft.known_term(index) {
        Some(known) => known != term,
        // Terms never decrease along a log, so the term at the commit index is an upper limit for compacted entries.
        None => raft.known_term(commit).is_some_and(|last| term > last),
    }
}
