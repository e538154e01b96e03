//! Decides what a node reports about its encrypted paths. [`PeerTable::blocked_vxlan_paths`] does the same for VXLAN.
//!
//! # Rules
//! 1. If something that the user has set up fails for lack of a path between two running nodes, one of them reports an error within a
//!    minute. `docs/metrics.md` lists the exceptions.
//! 2. A node reports a lost path as an error only if something on that node needs it.
//!
//! A node *needs* the path to another node for a network in these cases:
//!
//! - Both have containers in the network, and the network is not isolated.
//! - One of them connects the network to a LAN, and the other has containers in it.
//! - It opens a cluster-wide port of a container on the other node. The container's node does not need that path, or any laptop in a
//!   network without UDP would raise its alert.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use vswitch_datapath::encryption::{PeerState, PeerStatus};
use vswitch_proto::api::Severity;
use vswitch_proto::id::NodeId;
use vswitch_proto::wire::encapsulation::Encapsulation;

use super::PeerTable;
use crate::{Shared, View};

/// Time for which a peer may be without working keys before this is reported as a problem.
const GRACE: Duration = Duration::from_secs(3);
/// Maximum number of nodes that a message lists by name.
const NAMED_MAX: usize = 3;

/// A problem with the paths to some nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathProblem {
    pub severity: Severity,
    pub nodes: Vec<NodeId>,
    pub message: String,
    /// Whether the problem is a lost path that nothing on this node needs yet.
    pub is_unneeded_path: bool,
}

/// Turns the keyring's status into this node's problem with encryption.
#[derive(Debug, Default)]
pub struct EncryptionMonitor {
    failing_since: BTreeMap<NodeId, Instant>,
}

impl EncryptionMonitor {
    /// Returns the most serious problem with any peer. Call it after each poll of the keyring.
    pub fn poll(
        &mut self,
        now: Instant,
        view: View<'_>,
        table: &PeerTable,
        mut peers: Vec<PeerStatus>,
    ) -> Option<PathProblem> {
        let failing = peers.iter().filter(|peer| peer.state != PeerState::Established);
        self.failing_since = failing
            .map(|peer| (peer.node, self.failing_since.get(&peer.node).copied().unwrap_or(now)))
            .collect();

        peers.retain(|peer| self.failing_since.get(&peer.node).is_none_or(|since| now >= *since + GRACE));
        problem(view, table, &peers)
    }
}

/// Returns the most serious problem with any peer. A peer that cannot be called causes only a warning, because the fault is
/// reported for that node too.
fn problem(view: View<'_>, table: &PeerTable, peers: &[PeerStatus]) -> Option<PathProblem> {
    let failing = || peers.iter().filter(|peer| peer.state != PeerState::Established);
    let needed = failing().filter(|peer| table.needs(peer.node, Encapsulation::Encrypted));
    if let Some(problem) = unanswered(view, needed) {
        return Some(problem);
    }
    if let Some(problem) = unanswered(view, failing()) {
        return Some(PathProblem { severity: Severity::Warning, is_unneeded_path: true, ..problem });
    }

    if let Some(reason) = failing().find_map(|peer| peer.call_error.as_ref()) {
        let nodes: Vec<_> = failing().map(|peer| peer.node).collect();
        let names = names(view.shared, nodes.iter().copied());
        let message = format!("cannot exchange keys for encrypted networks with {names}: {reason}");
        return Some(PathProblem { severity: Severity::Warning, nodes, message, is_unneeded_path: false });
    }

    let mtu = peers.iter().filter_map(|peer| peer.path_mtu).min()?;
    let nodes: Vec<_> = peers.iter().filter(|peer| peer.path_mtu.is_some()).map(|peer| peer.node).collect();
    let names = names(view.shared, nodes.iter().copied());
    let message = format!(
        "only packets of up to {mtu} bytes reach {names}, so encrypted networks drop larger packets other than TCP: start \
         vswitchd on all nodes with `--underlay-mtu {mtu}`, or raise the MTU between the hosts"
    );
    Some(PathProblem { severity: Severity::Warning, nodes, message, is_unneeded_path: false })
}

/// Returns an error about those of the silent peers that are running, because they have exchanged keys since their last reply.
pub fn unanswered<'a>(view: View<'_>, silent: impl Iterator<Item = &'a PeerStatus>) -> Option<PathProblem> {
    let silent: Vec<_> = silent.filter(|peer| peer.address.is_some() && is_running(peer)).collect();
    let port = silent.first()?.address?.port();
    let nodes: Vec<_> = silent.iter().map(|peer| peer.node).collect();
    let names = names(view.shared, nodes.iter().copied());

    let is_behind_nat = |node: &NodeId| view.shared.node(*node).is_some_and(|node| node.info.is_behind_nat);
    let message = if is_behind_nat(&view.me) || nodes.iter().any(is_behind_nat) {
        format!(
            "encrypted packets to or from {names} are lost across NAT: open UDP port {port} on the nodes that are not behind NAT, and \
             check that the routers let UDP out"
        )
    } else {
        format!(
            "encrypted packets to or from {names} are lost: open UDP port {port} in the firewalls on and between the hosts"
        )
    };
    Some(PathProblem { severity: Severity::Error, nodes, message, is_unneeded_path: false })
}

/// Whether a peer has exchanged keys since its last reply, and can still be called.
fn is_running(peer: &PeerStatus) -> bool {
    peer.exchanged_at > peer.answered_at && peer.call_error.is_none()
}

/// Lists the names of some nodes for a message, and counts the rest.
pub fn names(shared: &Shared, nodes: impl Iterator<Item = NodeId>) -> String {
    let names: Vec<&str> =
        nodes.filter_map(|node| shared.node(node)).map(|node| node.info.name.as_str()).collect();
    match names.split_at_checked(NAMED_MAX) {
        Some((named, more)) if !more.is_empty() => format!("{} and {} more", named.join(", "), more.len()),
        _ => names.join(", "),
    }
}
