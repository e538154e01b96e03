//! The rules of old protocol levels, which are needed only to replay old logs.
//!
//! A node replays its log at each start, including the entries from before the cluster's level was raised, and including rejected
//! ones. Each entry must have the result that it had then, or nodes with different snapshots would differ. These rules therefore
//! stay forever, and never change. `switch/consensus/src/golden_tests/replay.rs` tests each of them.
//!
//! One more rule is in `options.rs`, because every new level needs it: an option is unknown below its level.

use vswitch_proto::id::{ContainerId, EndpointId, NetworkId, NodeId};

use super::{Lease, Rejected, Shared, SharedApplied, Spare};

/// Lowest protocol level at which different nodes may have containers and Docker networks with the same IDs. This happens when
/// hosts are cloned from one disk image.
const COPIED_HOSTS_LEVEL: u8 = 8;
/// Lowest protocol level with spare addresses.
pub(super) const SPARES_LEVEL: u8 = 14;
/// Lowest protocol level at which addresses stay with their node, and requests take spares without asking their node.
const IDLE_LEVEL: u8 = 15;

impl Shared {
    /// Checks that no other node has a Docker network with this ID, if the level requires that.
    pub(super) fn check_docker_id(&self, docker: &NetworkId, node: NodeId) -> Result<(), Rejected> {
        if self.level < COPIED_HOSTS_LEVEL
            && let Some(first) = self.bindings.first_from(&(*docker, NodeId(0)))
            && first.docker == *docker
            && first.node != node
        {
            return Err(Rejected::IdTaken(docker.to_string()));
        }
        Ok(())
    }

    /// Returns the lease that keeps a node's container from getting another one in the same network.
    pub(super) fn conflicting_lease(
        &self,
        container: ContainerId,
        node: NodeId,
        network: &NetworkId,
    ) -> Option<&Lease> {
        if self.level < COPIED_HOSTS_LEVEL {
            return self.lease_anywhere(&container, network);
        }
        self.lease_at((container, node), network)
    }

    pub(super) fn has_spares(&self) -> bool {
        self.level >= SPARES_LEVEL
    }

    /// Whether a request for the IP or MAC address of a spare is rejected until the spare's node has released it.
    pub(super) fn protects_spares(&self) -> bool {
        self.level < IDLE_LEVEL
    }

    /// Whether a network [keeps addresses](Shared::keeps_addresses) at the state's level. If it does not, its leases have the
    /// generation 0, and occupying one never changes its IP addresses.
    pub(super) fn has_idle_addresses(&self, network: &NetworkId) -> bool {
        self.level >= IDLE_LEVEL && self.keeps_addresses(network)
    }

    /// Applies `RecallSpare`, which only level 14 proposed.
    pub(super) fn recall_spare(&mut self, network: &NetworkId, endpoint: &EndpointId) -> SharedApplied {
        let recall = |spare: &Spare| Spare {
            is_recalled: spare.is_recalled || spare.endpoint == *endpoint,
            ..spare.clone()
        };
        self.set_spares(network, self.spares_in(network).iter().map(recall).collect());
        SharedApplied::SparesChanged
    }

    /// Applies `MarkGuest`, which only version 0.3.0 proposed.
    pub(super) fn mark_guest(
        &mut self,
        from: NodeId,
        endpoint: &EndpointId,
    ) -> Result<SharedApplied, Rejected> {
        self.amend(from, endpoint, |lease| lease.is_guest = true)
    }
}
