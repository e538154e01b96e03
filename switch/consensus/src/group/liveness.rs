//! Detection of unreachable members, with few messages for idle learners and with timeouts that follow the round trip.

use vswitch_proto::id::NodeId;
use vswitch_proto::peer::{Body, Message};

use super::raft_node::RaftNode;
use super::{Group, RaftRole};
use crate::state_machine::StateMachine;

/// Number of election timeouts without a message after which a member is considered unreachable.
const SILENT_TIMEOUTS: u64 = 2;
/// Number of election timeouts between two heartbeats to an idle learner.
const IDLE_TIMEOUTS: u64 = 25;
/// Number of election timeouts for which an idle learner or its leader may leave a message unanswered.
const ANSWER_TIMEOUTS: u64 = 3;
/// Number of round trips by which an election timeout is extended, rounded down to a multiple of that timeout. On a congested link,
/// one lost packet delays all messages by several round trips.
const ELECTION_ROUND_TRIPS: u64 = 6;

impl<M: StateMachine> Group<M> {
    /// Records the estimated round trip to a member.
    pub fn set_round_trip(&mut self, node: NodeId, ticks: u64) {
        self.peers.round_trips.insert(node, ticks);
    }

    /// Asks for a sign of life from the members whose silence is normal: the leader asks its learners, and a learner the leader.
    pub fn probe(&mut self) {
        let quiet: Vec<NodeId> = self.members().all().filter(|id| self.is_quiet_with(*id)).collect();
        for node in quiet {
            let unanswered = self.peers.expect(node, self.timers.now());
            if unanswered.attempts.is_some_and(|(_, count)| count > 1) {
                unanswered.attempts = None;
            }
        }
    }

    /// Returns whether this node is a learner with nothing to do, so that its ticks may be delivered late.
    pub fn is_resting(&self) -> bool {
        self.raft.as_ref().is_some_and(RaftNode::is_persisted)
            && self.reads.is_empty()
            && self.leader().is_some_and(|id| self.is_quiet_with(id) && self.peers.unanswered(id).is_none())
    }

    /// Returns whether one of this node and `node` is the leader, and the other a learner that gets few heartbeats.
    fn is_quiet_with(&self, node: NodeId) -> bool {
        let learner = match self.leader() {
            Some(leader) if leader == self.node => node,
            Some(leader) if leader == node => self.node,
            _ => return false,
        };
        self.members().learners.contains(&learner)
    }

    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        let now = self.timers.now();
        let Some(silent) = self.peers.silent_ticks(node, now) else { return node == self.node };

        let timeouts = |count| self.timers.timeouts(count * self.stretch(node));
        if !self.is_quiet_with(node) {
            return silent <= timeouts(SILENT_TIMEOUTS);
        }
        silent <= self.timers.timeouts(IDLE_TIMEOUTS) + timeouts(3 * ANSWER_TIMEOUTS)
            && self.peers.unanswered(node).is_none_or(|open| now - open.since <= timeouts(ANSWER_TIMEOUTS))
    }

    /// Returns whether to send a message, and records it if it needs an answer. Only heartbeats to learners are held back.
    pub(super) fn admit(&mut self, message: &Message) -> bool {
        let to = message.to;
        let is_heartbeat = matches!(message.body, Body::Heartbeat { .. });
        let asks = is_heartbeat || matches!(message.body, Body::Append { .. } | Body::ReadIndex { .. });
        if !asks || !self.is_quiet_with(to) {
            return true;
        }

        let idle = if self.lags(to) { 0 } else { IDLE_TIMEOUTS };
        if is_heartbeat && !self.is_probe_due(to, idle) {
            return false;
        }

        let is_repetition = !matches!(message.body, Body::Append { .. });
        self.peers.note_asked(to, self.timers.now(), is_repetition);
        true
    }

    /// Returns whether a learner is missing entries, or does not know that they are committed.
    fn lags(&self, node: NodeId) -> bool {
        let Some(raft) = &self.raft else { return false };
        raft.progress(node)
            .is_none_or(|known| known.matched < raft.last_index() || known.committed_index < raft.committed())
    }

    /// Returns whether `node` has been silent for `idle` election timeouts, or else whether to repeat an unanswered message.
    fn is_probe_due(&self, node: NodeId, idle: u64) -> bool {
        let now = self.timers.now();
        let Some(unanswered) = self.peers.unanswered(node) else {
            let silent = self.peers.silent_ticks(node, now);
            return silent.is_none_or(|ticks| ticks >= self.timers.timeouts(idle));
        };
        let Some((at, count)) = unanswered.attempts else { return true };

        let backoff = 2u64.saturating_pow(count - 1).min(IDLE_TIMEOUTS);
        now - at >= self.timers.timeouts(backoff)
    }

    /// On a learner, sends a ReadIndex request if a message from the leader is overdue. Only a leader with a quorum answers it.
    pub(super) fn probe_leader(&mut self) {
        let Some(leader) = self.leader() else { return };
        if self.role() == RaftRole::Follower
            && self.is_quiet_with(leader)
            && self.is_probe_due(leader, IDLE_TIMEOUTS + ANSWER_TIMEOUTS)
            && let Some(raft) = &mut self.raft
        {
            raft.read_index(self.reads.question().1);
        }
    }

    /// Returns the factor by which timeouts that concern `node` are longer than on a LAN.
    fn stretch(&self, node: NodeId) -> u64 {
        let round_trip = self.peers.round_trips.get(&node).copied().unwrap_or(0);
        1 + ELECTION_ROUND_TRIPS * round_trip / self.timers.timeouts(1)
    }

    /// Returns the factor for the election timeout. A follower depends on its leader, and other nodes on the nearest majority.
    pub(super) fn election_stretch(&self) -> u64 {
        if let Some(leader) = self.leader()
            && leader != self.node
        {
            return self.stretch(leader);
        }
        let mut factors: Vec<u64> = self.members().voters.iter().map(|id| self.stretch(*id)).collect();
        factors.sort_unstable();
        factors.get(factors.len() / 2).copied().unwrap_or(1)
    }
}
