//! Keeps the overlay networks that use VXLAN by default from starting to cross the internet.
//!
//! The node that would cause this decides, because only it knows its configuration:
//!
//! - A joining node refuses the join that adds the first tunnel with a public end. It decides once it has the cluster state and knows
//!   whether it is behind NAT. Until then, it applies no cluster state that it may refuse.
//! - A member whose address becomes public does not record that address as its tunnel endpoint, so no node sends VXLAN to it.
//!
//! An endpoint that the cluster state already has is never withdrawn.
#![forbid(unsafe_code)]

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;

use vswitch_proto::address::is_public;
use vswitch_proto::command::NodeInfo;
use vswitch_proto::command::options::leaves_encryption_open;
use vswitch_proto::id::{Name, NodeId};
use vswitch_state::Network;
use vswitch_state::shared::{Node, Shared};
use vswitch_sys::task::BoxFuture;

use super::ClusterHandle;
use super::error::ClusterError;
use super::member::Member;

/// Whether another node uses VXLAN. The cluster state does not record this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerVxlan {
    Open,
    /// The node is configured to require encryption.
    Refused,
    /// The node does not answer, or has no VXLAN port at the moment.
    Unknown,
}

/// The daemon's function that asks another node whether it uses VXLAN.
pub type VxlanQuery = fn(ClusterHandle, NodeId) -> BoxFuture<PeerVxlan>;

/// Guard that marks a join as undecided until it is dropped.
pub(super) struct UndecidedJoin(ClusterHandle);

impl UndecidedJoin {
    pub(super) fn begin(handle: &ClusterHandle) -> UndecidedJoin {
        handle.0.is_join_undecided.store(true, Ordering::Relaxed);
        UndecidedJoin(handle.clone())
    }
}

impl Drop for UndecidedJoin {
    fn drop(&mut self) {
        self.0.0.is_join_undecided.store(false, Ordering::Relaxed);
        self.0.0.revision.send_modify(|revision| *revision += 1);
    }
}

fn is_undecided(network: &Network) -> bool {
    leaves_encryption_open(network.options.text())
}

fn undecided_networks(state: &Shared) -> Vec<Name> {
    state.networks().filter(|network| is_undecided(network)).map(|network| network.name.clone()).collect()
}

/// Returns the members that a joining node may have VXLAN tunnels with.
fn earlier_peers(state: &Shared, joiner: NodeId) -> impl Iterator<Item = &Node> {
    // Nodes that join at the same time must not take each other for earlier members.
    state.nodes().filter(move |node| node.id < joiner && !node.info.is_behind_nat)
}

/// Returns whether the cluster state alone leaves it possible that [`check_join`] fails.
pub(super) fn may_refuse_join(state: &Shared, joiner: NodeId) -> bool {
    let Some(own) = state.node(joiner) else { return false };
    let has_public_peer = earlier_peers(state, joiner).any(|peer| peer.public_endpoint().is_some());
    let has_public_end = own.public_endpoint().is_some() || (has_public_peer && !own.info.is_behind_nat);
    has_public_end && state.networks().any(is_undecided)
}

/// Fails if the node `joiner` gives the cluster its first VXLAN tunnel with a public end, and a network has not chosen VXLAN.
pub(super) async fn check_join(handle: &ClusterHandle, joiner: NodeId) -> Result<(), ClusterError> {
    let state = handle.state();
    if !may_refuse_join(&state, joiner) {
        return Ok(());
    }

    // An existing tunnel needs a public node and any other one, so the public nodes come first.
    let mut peers: Vec<&Node> = earlier_peers(&state, joiner).collect();
    peers.sort_by_key(|peer| peer.public_endpoint().is_none());
    let mut public_peer = None;
    let mut has_public_end = false;

    for peer in peers {
        if peer.public_endpoint().is_none() && !has_public_end {
            break;
        }
        let vxlan = peer_vxlan(handle, &state, peer.id).await;
        if vxlan == PeerVxlan::Open && has_public_end {
            return Ok(());
        }

        has_public_end |= vxlan == PeerVxlan::Open;
        if vxlan != PeerVxlan::Refused {
            public_peer = public_peer.or(peer.public_endpoint());
        }
    }

    match public_peer.or(state.node(joiner).and_then(Node::public_endpoint)) {
        Some(address) => Err(ClusterError::Unencrypted { address, networks: undecided_networks(&state) }),
        None => Ok(()),
    }
}

async fn peer_vxlan(handle: &ClusterHandle, state: &Shared, peer: NodeId) -> PeerVxlan {
    // The other nodes send VXLAN to a node with such a lease, even if it is off.
    if state.leases_of(peer).any(|lease| state.network(&lease.network).is_some_and(is_undecided)) {
        return PeerVxlan::Open;
    }
    (handle.0.config.vxlan_query)(handle.clone(), peer).await
}

impl Member {
    /// Returns `info` without a new public address that would expose a network.
    pub(super) fn without_exposure(&self, info: NodeInfo) -> NodeInfo {
        let state = self.state();
        let Some(known) = state.node(self.node) else { return info };
        let endpoint = if info.is_behind_nat { info.address.ip() } else { info.vtep };
        if !self.would_expose(&state, known, endpoint) {
            return info;
        }

        // The voters would connect to a public address, and the node would then start to use VXLAN.
        if info.is_behind_nat {
            return NodeInfo { address: SocketAddr::new(known.placeholder(), info.address.port()), ..info };
        }
        NodeInfo { vtep: known.info.vtep, ..info }
    }

    /// Returns the problem of a node that does not record its tunnel endpoint. A node behind NAT does not need one.
    pub(super) fn withheld_endpoint(&self) -> Option<String> {
        let state = self.state();
        let address = self.config.info().vtep;
        if self.config.mobility().is_behind_nat || !self.would_expose(&state, state.node(self.node)?, address)
        {
            return None;
        }
        Some(ClusterError::BecamePublic { address, networks: undecided_networks(&state) }.to_string())
    }

    fn would_expose(&self, state: &Shared, known: &Node, endpoint: IpAddr) -> bool {
        if self.config.allows_unencrypted || !is_public(endpoint) {
            return false;
        }

        let mut peers = state.nodes().filter(|node| node.id != self.node && !node.info.is_behind_nat);
        let was_public = match known.known_vtep() {
            Some(_) => known.public_endpoint().is_some(),
            // Another node has taken this node's address.
            None => peers.clone().any(|peer| is_public(peer.info.address.ip())),
        };
        !was_public && peers.next().is_some() && state.networks().any(is_undecided)
    }
}
