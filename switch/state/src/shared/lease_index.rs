//! The leases of a cluster, indexed by ID and counted by network and node. The counts are derived from the leases and are not stored.

use std::ops::Deref;
use std::sync::Arc;

use vswitch_proto::id::{EndpointId, NetworkId, NodeId};

use super::Lease;
use crate::sharded::Sharded;

/// Indexed set of leases. It dereferences to a map keyed by ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Leases {
    by_id: Sharded<EndpointId, Arc<Lease>>,
    /// The number of leases of each node in each network. No count is zero.
    counts: Sharded<NetworkId, Arc<Sharded<NodeId, usize>>>,
}

impl Deref for Leases {
    type Target = Sharded<EndpointId, Arc<Lease>>;

    fn deref(&self) -> &Sharded<EndpointId, Arc<Lease>> {
        &self.by_id
    }
}

impl Leases {
    pub(super) const fn new() -> Leases {
        Leases { by_id: Sharded::new(), counts: Sharded::new() }
    }

    /// Inserts a lease, and returns the previous lease with the same ID, if any.
    pub(super) fn insert(&mut self, lease: Arc<Lease>) -> Option<Arc<Lease>> {
        let before = self.remove(&lease.endpoint);
        self.change_count(&lease, |count| count + 1);
        self.by_id.insert(lease.endpoint, lease);
        before
    }

    pub(super) fn remove(&mut self, id: &EndpointId) -> Option<Arc<Lease>> {
        let removed = self.by_id.remove(id)?;
        self.change_count(&removed, |count| count - 1);
        Some(removed)
    }

    fn change_count(&mut self, lease: &Lease, change: fn(usize) -> usize) {
        if !self.counts.contains_key(&lease.network) {
            self.counts.insert(lease.network, Arc::default());
        }
        let counts =
            Arc::make_mut(self.counts.get_mut(&lease.network).expect("a missing entry was just inserted"));

        match change(counts.get(&lease.node).copied().unwrap_or(0)) {
            0 => counts.remove(&lease.node),
            count => counts.insert(lease.node, count),
        };
        if counts.is_empty() {
            self.counts.remove(&lease.network);
        }
    }

    /// Returns the nodes that have leases in a network, sorted by ID.
    pub(super) fn nodes_in(&self, network: &NetworkId) -> impl Iterator<Item = NodeId> + use<'_> {
        self.counts.get(network).into_iter().flat_map(|counts| counts.keys().copied())
    }

    /// Returns the networks in which a node has leases, sorted by ID.
    pub(super) fn networks_of(&self, node: NodeId) -> impl Iterator<Item = NetworkId> + use<'_> {
        self.counts.iter().filter(move |(_, counts)| counts.contains_key(&node)).map(|(network, _)| *network)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::shared::testing::{Fleet, into};

    proptest! {
        #[test]
        fn nodes_and_networks_are_those_of_a_search_through_all(
            steps in prop::collection::vec((0..8u8, 0..3u8, 0..3u64, any::<bool>()), 1..40),
        ) {
            let mut fleet = Fleet::new(1);
            let blue = fleet.create("blue", |_| ()).unwrap();
            let (id, _) = fleet.reserve(NodeId(1), "c", into(blue)).unwrap();
            let template = fleet.shared.lease(&id).unwrap();

            let mut leases = Leases::new();
            for (id, network, node, is_kept) in steps {
                let endpoint = EndpointId([id; 32]);
                if is_kept {
                    let network = NetworkId([network; 32]);
                    leases.insert(Arc::new(Lease { endpoint, network, node: NodeId(node), ..template.clone() }));
                } else {
                    leases.remove(&endpoint);
                }

                let all: BTreeSet<_> = leases.values().map(|lease| (lease.network, lease.node)).collect();
                let networks = (0..3).map(|n| NetworkId([n; 32]));
                let by_network = networks.flat_map(|id| leases.nodes_in(&id).map(move |node| (id, node)));
                prop_assert_eq!(&by_network.collect::<BTreeSet<_>>(), &all);
                let by_node = (0..3).map(NodeId).flat_map(|id| leases.networks_of(id).map(move |n| (n, id)));
                prop_assert_eq!(&by_node.collect::<BTreeSet<_>>(), &all);
            }

            (0..8).for_each(|id| _ = leases.remove(&EndpointId([id; 32])));
            prop_assert_eq!(leases, Leases::new());
        }
    }
}
