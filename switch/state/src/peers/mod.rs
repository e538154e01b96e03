//! The table of peers: which other nodes this node can reach, and which of their [replicas](crate::replicas) get clients.
//!
//! Each node keeps its own table, because a node that the leader shows as down may still serve the clients of other nodes, and because a
//! failover must not need a quorum. Probes only report to the table, which draws the conclusions.
//!
//! # Rules
//! 1. Evidence about one protocol decides only about that protocol. A fault of the control connection stops no frames, and a working
//!    control connection does not prove that frames arrive.
//! 2. A working path is given up only for one that has answered, and is tried again when that one fails.
//! 3. A passing fault leaves no trace: every negative verdict expires, or is checked again on a timer.
//! 4. A replica gets clients if it exists and frames reach it. If no replica qualifies, all are used.
//! 5. Whatever is withheld is [reported](PeerTable::withheld), with the reason.
//!
//! # States
//! A peer has three paths, each with a [`PathStatus`](vswitch_datapath::encryption::PathStatus).
//! A path starts as `Unknown`, which withholds nothing.
//!
//! | Path or flag | Step | Evidence | Undone by |
//! | --- | --- | --- | --- |
//! | Encrypted | `Direct` | An encrypted echo reply on a direct path | Four seconds without one |
//! | | `Relayed` | No direct path answers, and a relay does | A direct reply |
//! | | `Lost` | No path has answered for five seconds | Any reply |
//! | VXLAN | `Direct` | A VXLAN echo reply | Becoming `Lost` |
//! | | `Lost` | Ten unanswered requests, which take five seconds | Any reply |
//! | Control | `Direct` | An answer to the query about replicas | Becoming `Lost` |
//! | | `Lost` | Two unanswered queries | Any answer |
//! | This node's [NAT flag](nat_flag) | Set | Two failed checks of inbound TCP, while no frames depend on VXLAN | A connection from every voter, unless the source address is translated |
//!
//! The [`Keyring`] chooses among the encrypted paths, and the table tells it how often to probe. A peer that has just started may return no
//! VXLAN echo requests, so the VXLAN path to such a peer is `Unknown`, unless the control path is `Lost` too.
//!
//! A sleeping laptop's VXLAN path is `Lost` too, which is no fault. A path is [blocked](PeerTable::blocked_vxlan_paths) only if this node
//! [needs](report) it, and the peer answers a [check](Action::CheckRunning) and then leaves ten more requests unanswered. That verdict ends with
//! a reply, after two unanswered checks, or when the peer says that it has no VXLAN port. The checks decide nothing about replicas.
//!
//! # Intervals
//! A path to a replica is probed every two seconds while there may be clients, and otherwise every 30 seconds. Across NAT, an idle name
//! causes no probes, because the line may be metered. A negative verdict is checked every five seconds, or every 30 once it is ten minutes
//! old and this node is idle. Without replicas, a VXLAN path is probed every 30 seconds while this node needs it. If a needed
//! path is silent, this node asks whether the peer is running, at once and then every 30 seconds.
//!
//! Modules in reading order: `interest`, `vxlan`, `control`, `running`, `peer`, `report`, `nat_flag`. `tests/peers` simulates them with the real keyring.

mod control;
mod interest;
pub mod nat_flag;
mod peer;
pub mod report;
mod running;
mod vxlan;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use vswitch_datapath::encryption::Keyring;
use vswitch_proto::id::{EndpointId, MacAddr, NodeId};
use vswitch_proto::wire::encapsulation::Encapsulation;

use crate::View;
use crate::replicas::Outages;
pub use control::{Answer, ReplicaStatus};
use peer::Peer;

/// Interval between polls while any path is watched.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between polls otherwise.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The settings of this node that decide which paths matter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// Whether this node listens on the cluster-wide ports of other nodes' containers.
    pub opens_remote_ports: bool,
    pub uses_vxlan: bool,
}

/// Hints for when to probe. They are never evidence about a path.
#[derive(Debug, Clone, Default)]
pub struct Hints {
    pub has_leader: bool,
    /// The nodes from which Raft hears.
    pub heard: BTreeSet<NodeId>,
    /// Total number of frames that this node has sent to other nodes.
    pub sent_frames: u64,
    /// Total number of frames that the workers have received from local containers, which includes their DNS queries.
    pub local_frames: u64,
}

/// A task for the owner of a [`PeerTable`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send a VXLAN echo request, and report a reply to [`PeerTable::observe_vxlan_reply`].
    ProbeVxlan(NodeId),
    /// Ask the node about its replicas, and pass the result to [`PeerTable::observe_answer`]. `leases` lists the replicas that this node
    /// knows, if its copy of the cluster's state may be out of date.
    Query { node: NodeId, leases: Option<Vec<(EndpointId, MacAddr)>> },
    /// Ask the node about its replicas, through a relay if it does not answer directly. Pass the result to [`PeerTable::observe_running`].
    CheckRunning(NodeId),
    /// Poll the keyring, whose timers have changed.
    PollKeyring,
}

/// Why some replicas of a node get no clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    Lost(Encapsulation),
    Gone,
}

/// This node's knowledge of all other nodes.
///
/// Call [`PeerTable::configure`] when the state has changed, and [`PeerTable::poll`] at least every [`PeerTable::poll_interval`].
#[derive(Debug, Default)]
pub struct PeerTable {
    peers: BTreeMap<NodeId, Peer>,
    /// The hints at the last poll.
    hints: Hints,
}

impl PeerTable {
    /// Creates a table in which the paths to the nodes in `lost` are lost, as they were before a restart.
    pub fn new(now: Instant, lost: &BTreeSet<NodeId>) -> PeerTable {
        let peers = lost.iter().map(|node| (*node, Peer::lost(now)));
        PeerTable { peers: peers.collect(), hints: Hints::default() }
    }

    /// Reads from the state which nodes exist, and what depends on the paths to them.
    pub fn configure(&mut self, now: Instant, view: View<'_>, settings: Settings) {
        let interests = interest::of_all(view, settings);
        self.peers.retain(|node, _| interests.contains_key(node));
        for (node, interest) in interests {
            self.peers.entry(node).or_default().configure(now, interest);
        }
    }

    pub fn observe_vxlan_reply(&mut self, now: Instant, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.observe_vxlan_reply(now);
        }
    }

    /// Takes the result of an [`Action::Query`], which is `None` if the node has not answered.
    /// Returns whether a new or returning replica was waiting for it, so that the next poll should be early.
    pub fn observe_answer(&mut self, now: Instant, node: NodeId, answer: Option<Answer>) -> bool {
        let Some(peer) = self.peers.get_mut(&node) else { return false };
        let was_awaited = peer.awaits_answer();
        peer.observe_answer(now, answer);
        was_awaited
    }

    /// Takes the result of an [`Action::CheckRunning`], which is `None` if the node has not answered.
    pub fn observe_running(&mut self, node: NodeId, answer: Option<Answer>) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.observe_running(answer);
        }
    }

    /// Makes the next poll probe a path, whatever its timer says.
    pub fn probe(&mut self, now: Instant, node: NodeId, kind: Encapsulation, keyring: &mut Keyring) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        match kind {
            Encapsulation::Vxlan => peer.probe_vxlan(now),
            Encapsulation::Encrypted => keyring.retry(now, node),
        }
    }

    /// Returns the time of the latest evidence that frames reach a node.
    pub fn reached_at(&self, node: NodeId, kind: Encapsulation, keyring: &Keyring) -> Option<Instant> {
        match kind {
            Encapsulation::Vxlan => self.peers.get(&node)?.vxlan_reached_at(),
            Encapsulation::Encrypted => keyring.answered_at(node),
        }
    }

    /// Reads the keyring's evidence, runs the timers and returns the actions that are due.
    #[must_use]
    pub fn poll(&mut self, now: Instant, hints: Hints, keyring: &mut Keyring) -> Vec<Action> {
        let before = std::mem::replace(&mut self.hints, hints);
        let mut actions = Vec::new();

        for (&node, peer) in &mut self.peers {
            peer.take_hints(now, node, &before, &self.hints, keyring.has_traffic(node));
            peer.poll(now, node, self.hints.has_leader, keyring, &mut actions);
        }

        // While this node was cut off, key exchanges may have failed, and idle peers may have restarted unnoticed.
        if self.hints.has_leader && !before.has_leader {
            self.peers.keys().for_each(|node| keyring.retry(now, *node));
            actions.push(Action::PollKeyring);
        }
        actions
    }

    pub fn poll_interval(&self, now: Instant) -> Duration {
        if self.peers.values().any(|peer| peer.is_watched(now)) { POLL_INTERVAL } else { IDLE_POLL_INTERVAL }
    }

    /// Whether this node passes the clients of cluster-wide ports to other nodes in VXLAN, on a path that is not lost.
    fn relays_ports_in_vxlan(&self) -> bool {
        self.peers.values().any(Peer::serves_ports_in_vxlan)
    }

    /// Returns the conclusions about the replicas of other nodes.
    pub fn outages(&self) -> Outages {
        let mut outages = Outages::default();
        for (node, peer) in &self.peers {
            peer.add_outages(*node, &mut outages);
        }
        outages
    }

    /// Whether something on this node [needs](report) a path.
    fn needs(&self, node: NodeId, kind: Encapsulation) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.needs(kind))
    }

    /// Whether the encrypted path to a node crosses NAT, and nothing on this node needs it. Losing it is not a setup error, because a
    /// laptop may be in a network that blocks UDP.
    pub fn is_unneeded_across_nat(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.crosses_nat() && !peer.needs(Encapsulation::Encrypted))
    }

    /// Lists the running nodes that VXLAN does not reach, although this node [needs](report) those paths.
    pub fn blocked_vxlan_paths(&self) -> Vec<NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.is_vxlan_blocked()).map(|(node, _)| *node).collect()
    }

    /// Lists the nodes with replicas that get no clients.
    pub fn withheld(&self) -> BTreeSet<(Reason, NodeId)> {
        self.peers.iter().flat_map(|(node, peer)| peer.reasons().map(|reason| (reason, *node))).collect()
    }
}
