//! Detection of duplicate nodes, and of nodes that were started from an old copy of their data directory.
//!
//! # Theory of operation
//! A node's ID and certificate are stored in its data directory, so every copy of the directory has them too. Two running copies
//! would both vote and acknowledge entries. An old copy is missing later votes and acknowledged entries. Either case can lose
//! committed entries.
//!
//! Each run of a node is therefore identified by an [`Incarnation`]: the start count of its data directory, a random nonce, and
//! its log position at startup. Nodes exchange incarnations when they connect, and remember the incarnation of each peer. A
//! different incarnation of the same node is rejected in any of these cases:
//!
//! - The previous incarnation still responds, at a known address of the node or on an open connection.
//! - The new incarnation's start count is not higher than the known count, which means that its directory is an earlier copy.
//! - The new incarnation's log is missing entries that the node acknowledged to the checking node.
//!
//! If a voter rejects a node for one of these reasons, the node stops voting and acknowledging entries until that voter accepts
//! it again.
//!
//! Each node also records its start in the cluster state ([`NodeInfo::start`](vswitch_proto::command::NodeInfo)). This lets other
//! nodes recognize it even if they have never connected to it or have restarted since.
//!
//! # Limitations
//! If a copy starts in another network partition before the original has recorded its own start, the copy is detected only when
//! the partition heals.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use vswitch_proto::command::NodeStart;
use vswitch_proto::id::NodeId;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Incarnation {
    /// Number of times the node was started from this data directory, including this start.
    pub starts: u64,
    pub nonce: [u8; 16],
    pub log_at_start: LogPosition,
}

vswitch_proto::record!(unleveled Incarnation { starts, nonce, log_at_start });

/// Position of the end of a node's log: the node's term and the index of its last entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    pub term: u64,
    pub last: u64,
}

impl LogPosition {
    /// Returns whether a node's log can have advanced from this position to `later` without losing acknowledged entries. Within
    /// one Raft term, the log must not shrink. In a later term, any length is valid, because a new leader may have replaced
    /// entries.
    pub fn may_precede(&self, later: LogPosition) -> bool {
        later.term > self.term || (later.term == self.term && later.last >= self.last)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recognition {
    /// The peer is the same run (incarnation) of the node that was already accepted.
    Known,
    /// The peer is a run (incarnation) of the node that was not seen before. It is accepted unless an earlier run still responds.
    New,
}

/// Evidence that a peer runs from an outdated copy of its data directory and must be rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StaleDirectory {
    /// The data directory was copied before the node's last known start.
    Older,
    /// The log is missing entries that the node has acknowledged.
    Behind,
}

/// Current incarnation of each other node. An incarnation identifies one run of a node, from its start until it stops.
#[derive(Debug, Default)]
pub struct Incarnations {
    present: BTreeMap<NodeId, Incarnation>,
    connections: BTreeMap<(NodeId, [u8; 16]), usize>,
}

impl Incarnations {
    /// Checks whether `incarnation` is the already known run of `node` or a valid new run. Fails if the run uses an outdated data
    /// directory: its start count is not higher than the known run's, or its log ends before the position that the node has
    /// `acknowledged`.
    pub fn judge(
        &self,
        node: NodeId,
        incarnation: &Incarnation,
        acknowledged: Option<LogPosition>,
    ) -> Result<Recognition, StaleDirectory> {
        let present = self.present.get(&node);
        if present.is_some_and(|present| present.nonce == incarnation.nonce) {
            return Ok(Recognition::Known);
        }
        if present.is_some_and(|present| incarnation.starts <= present.starts) {
            return Err(StaleDirectory::Older);
        }
        match acknowledged {
            Some(acknowledged) if !acknowledged.may_precede(incarnation.log_at_start) => {
                Err(StaleDirectory::Behind)
            }
            _ => Ok(Recognition::New),
        }
    }

    pub fn accept(&mut self, node: NodeId, incarnation: Incarnation) {
        self.present.insert(node, incarnation);
    }

    /// Records the latest run (incarnation) of `node` as listed in the cluster state. A quorum has agreed on `start`, so it
    /// replaces a known run with the same or a lower start count. A known run with a higher start count is kept, because the
    /// cluster state has not recorded that run yet.
    pub fn learn(&mut self, node: NodeId, start: NodeStart) {
        let NodeStart { count: starts, nonce } = start;
        let is_later = |present: &Incarnation| present.nonce == nonce || present.starts > starts;
        if starts > 0 && !self.present.get(&node).is_some_and(is_later) {
            self.present.insert(node, Incarnation { starts, nonce, log_at_start: LogPosition::default() });
        }
    }

    /// Returns whether `nonce` identifies the current run (incarnation) of `node`. Also returns true if no run of the node is
    /// known.
    pub fn is_current(&self, node: NodeId, nonce: [u8; 16]) -> bool {
        self.present.get(&node).is_none_or(|present| present.nonce == nonce)
    }

    pub fn connected(&mut self, node: NodeId, nonce: [u8; 16]) {
        *self.connections.entry((node, nonce)).or_default() += 1;
    }

    pub fn disconnected(&mut self, node: NodeId, nonce: [u8; 16]) {
        if let Some(count) = self.connections.get_mut(&(node, nonce)) {
            *count -= 1;
            if *count == 0 {
                self.connections.remove(&(node, nonce));
            }
        }
    }

    pub fn has_other_connection(&self, node: NodeId, nonce: [u8; 16]) -> bool {
        self.connections.keys().any(|(other, incarnation)| *other == node && *incarnation != nonce)
    }

    pub fn forget(&mut self, gone: impl Fn(NodeId) -> bool) {
        self.present.retain(|node, _| !gone(*node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(2);

    fn incarnation(starts: u64, nonce: u8, term: u64, last: u64) -> Incarnation {
        Incarnation { starts, nonce: [nonce; 16], log_at_start: LogPosition { term, last } }
    }

    #[test]
    fn restart_is_accepted_and_copy_refused() {
        let mut incarnations = Incarnations::default();
        assert_eq!(incarnations.judge(NODE, &incarnation(3, 1, 5, 40), None), Ok(Recognition::New));
        incarnations.accept(NODE, incarnation(3, 1, 5, 40));
        assert_eq!(incarnations.judge(NODE, &incarnation(3, 1, 5, 40), None), Ok(Recognition::Known));
        assert!(incarnations.is_current(NODE, [1; 16]) && !incarnations.is_current(NODE, [2; 16]));
        // The node crashes and restarts.
        assert_eq!(incarnations.judge(NODE, &incarnation(4, 2, 5, 57), None), Ok(Recognition::New));
        // A copy made before that restart, and an even older copy.
        assert_eq!(incarnations.judge(NODE, &incarnation(3, 3, 5, 40), None), Err(StaleDirectory::Older));
        assert_eq!(incarnations.judge(NODE, &incarnation(1, 4, 9, 99), None), Err(StaleDirectory::Older));
        incarnations.forget(|node| node == NODE);
        assert_eq!(incarnations.judge(NODE, &incarnation(1, 4, 9, 99), None), Ok(Recognition::New));
    }

    #[test]
    fn start_in_the_state_replaces_a_copy() {
        let start = |count, nonce| NodeStart { count, nonce: [nonce; 16] };
        let mut incarnations = Incarnations::default();
        // This node has seen only the copy, which has the same start count as the original.
        incarnations.accept(NODE, incarnation(4, 9, 5, 40));
        incarnations.learn(NODE, start(4, 2));
        assert!(incarnations.is_current(NODE, [2; 16]) && !incarnations.is_current(NODE, [9; 16]));
        assert_eq!(incarnations.judge(NODE, &incarnation(4, 9, 5, 40), None), Err(StaleDirectory::Older));
        assert_eq!(incarnations.judge(NODE, &incarnation(4, 2, 5, 40), None), Ok(Recognition::Known));
        // The restarted node connects before the cluster state records its start.
        incarnations.accept(NODE, incarnation(5, 3, 5, 60));
        incarnations.learn(NODE, start(4, 2));
        assert!(incarnations.is_current(NODE, [3; 16]));
        // A node that has not reported a start yet.
        incarnations.learn(NodeId(7), NodeStart::default());
        assert_eq!(incarnations.judge(NodeId(7), &incarnation(1, 1, 0, 0), None), Ok(Recognition::New));
    }

    #[test]
    fn log_without_acknowledged_entries_is_refused() {
        let incarnations = Incarnations::default();
        let acknowledged = Some(LogPosition { term: 5, last: 57 });
        assert_eq!(
            incarnations.judge(NODE, &incarnation(4, 2, 5, 56), acknowledged),
            Err(StaleDirectory::Behind)
        );
        assert_eq!(
            incarnations.judge(NODE, &incarnation(4, 2, 4, 90), acknowledged),
            Err(StaleDirectory::Behind)
        );
        assert_eq!(incarnations.judge(NODE, &incarnation(4, 2, 5, 57), acknowledged), Ok(Recognition::New));
        // The leader of the next term had a shorter log.
        assert_eq!(incarnations.judge(NODE, &incarnation(4, 2, 6, 50), acknowledged), Ok(Recognition::New));
    }

    #[test]
    fn connections_of_each_incarnation_are_counted() {
        let mut incarnations = Incarnations::default();
        incarnations.connected(NODE, [1; 16]);
        incarnations.connected(NODE, [1; 16]);
        assert!(
            incarnations.has_other_connection(NODE, [2; 16])
                && !incarnations.has_other_connection(NODE, [1; 16])
        );
        incarnations.disconnected(NODE, [1; 16]);
        assert!(incarnations.has_other_connection(NODE, [2; 16]));
        incarnations.disconnected(NODE, [1; 16]);
        assert!(!incarnations.has_other_connection(NODE, [2; 16]));
        incarnations.disconnected(NODE, [1; 16]);
    }
}
