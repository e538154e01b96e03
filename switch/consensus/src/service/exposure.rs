//! Refusal of the join with which unencrypted overlay networks would start to cross the internet.
//!
//! The joining node decides, once it has the cluster state. The leader knows neither the node's configuration, nor whether the node
//! will turn out to be behind NAT. Until the node has decided, it applies no cluster state that it is going to refuse.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use vswitch_proto::command::options::leaves_encryption_open;
use vswitch_proto::id::NodeId;
use vswitch_state::shared::{Node, Shared};

use super::ClusterHandle;
use super::error::ClusterError;

/// Guard that marks a join as undecided until it is dropped.
pub(super) struct UndecidedJoin<'a>(&'a ClusterHandle);

impl UndecidedJoin<'_> {
    pub(super) fn begin(handle: &ClusterHandle) -> UndecidedJoin<'_> {
        handle.0.is_join_undecided.store(true, Ordering::Relaxed);
        UndecidedJoin(handle)
    }
}

impl Drop for UndecidedJoin<'_> {
    fn drop(&mut self) {
        self.0.0.is_join_undecided.store(false, Ordering::Relaxed);
        self.0.0.revision.send_modify(|revision| *revision += 1);
    }
}

/// Fails if the node `joiner` gives the cluster its first VXLAN tunnel with a public end, and a network has not chosen VXLAN.
pub(super) fn check(state: &Shared, joiner: NodeId) -> Result<(), ClusterError> {
    let Some(own) = state.node(joiner) else { return Ok(()) };

    // Nodes that join at the same time must not take each other for earlier members.
    let peers = state.nodes().filter(|node| node.id < joiner && !node.info.is_behind_nat);
    let public_peer = peers.clone().find_map(Node::public_endpoint);
    let had_public_tunnel = public_peer.is_some() && peers.count() > 1;
    let is_behind_router = own.info.is_behind_nat && own.public_endpoint().is_none();
    if had_public_tunnel || is_behind_router {
        return Ok(());
    }
    let Some(address) = public_peer.or(own.public_endpoint()) else { return Ok(()) };

    let exposed = state.networks().filter(|network| leaves_encryption_open(network.options.text()));
    let networks: Vec<_> = exposed.map(|network| network.name.clone()).collect();
    if networks.is_empty() {
        return Ok(());
    }
    Err(ClusterError::Unencrypted { address, networks })
}
