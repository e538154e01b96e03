//! Relaying between two nodes that have no direct path. A third node forwards their packets unchanged, and does not have their keys.

use std::net::SocketAddr;

use vswitch_proto::id::NodeId;
use vswitch_proto::peer::VOTERS_MAX;
use vswitch_proto::wire::encrypted::{Header, Lane, relayed_to};

use super::table::Target;
use crate::frame::{DATAGRAMS_MAX, SEND_BYTES_MAX};
use crate::tables::Map;

/// Maximum number of relays that a node keeps ready.
pub(super) const RELAYS_MAX: usize = VOTERS_MAX;
/// Maximum number of those while no designated relay answers. It is lower, because idle pairs then keep probing all of them.
pub(super) const UNDESIGNATED_RELAYS_MAX: usize = 3;

/// A relay that answers this node directly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Relay {
    pub(super) node: NodeId,
    pub(super) address: SocketAddr,
}

impl Relay {
    /// Returns the target for packets that this relay must forward to `receiver`.
    pub(super) fn target_for(self, receiver: NodeId) -> Target {
        Target { address: self.address, crosses_nat: true, relayed_to: Some(receiver) }
    }
}

/// The addresses of the members between which this node relays.
#[derive(Debug, Clone, Default)]
pub(super) struct RelayTable {
    targets: Map<NodeId, Target>,
    sources: Map<SocketAddr, NodeId>,
}

impl RelayTable {
    pub(super) fn insert(&mut self, node: NodeId, target: Target) {
        // The receiver replies to the packet's source.
        self.targets.insert(node, Target { crosses_nat: true, ..target });
        self.sources.insert(target.address, node);
    }

    /// Accepts a member's packets from another address than its own, for example from the NAT gateway of a private network.
    pub(super) fn add_source(&mut self, node: NodeId, source: SocketAddr) {
        self.sources.insert(source, node);
    }

    /// Returns where to forward a packet, or `None` unless both its sender and its receiver are members. A packet is never
    /// returned to its source.
    pub(super) fn target(&self, source: SocketAddr, receiver: NodeId) -> Option<Target> {
        self.targets
            .get(&receiver)
            .copied()
            .filter(|target| target.address != source && self.sources.contains_key(&source))
    }
}

/// Returns the total length of the packets at the start of `message` that are forwarded in one send, which is at least the first.
///
/// A send that is too large for the path is lost as a whole, including a short last packet. An echo packet is therefore sent
/// alone, because MTU discovery relies on its arrival.
pub(super) fn batch_bytes(message: &[u8], bytes_each: usize) -> usize {
    let is_batched = |packet: &&[u8]| {
        relayed_to(packet) == relayed_to(message)
            && Header::parse(packet).is_ok_and(|header| header.lane != Lane::CONTROL)
    };
    let at_once = (SEND_BYTES_MAX / bytes_each).min(DATAGRAMS_MAX);
    let count = message.chunks(bytes_each).take(at_once).take_while(is_batched).count();
    message.len().min(count.max(1) * bytes_each)
}
