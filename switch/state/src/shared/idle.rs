//! Idle addresses: the [spares](Spare) that stopped containers leave to their node, and the rules by which requests take spares.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use vswitch_proto::command::{Addresses, NetworkKind, Reserve};
use vswitch_proto::id::{EndpointId, NetworkId, NodeId};

use super::super::ledger::{Grant, Search};
use super::{LEASES_MAX, Network, Rejected, Shared, SharedApplied, Spare};

/// Maximum number of idle addresses of one node in one network. The oldest are released first.
const IDLE_PER_NODE: usize = 1024;

/// The kinds of spares, in the order in which a full network gives them up.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    Unused,
    Idle,
    Fixed,
}

impl Spare {
    /// Whether a container has used the addresses.
    pub fn is_idle(&self) -> bool {
        self.last_user.is_some()
    }

    fn priority(&self) -> Priority {
        match (self.is_fixed, self.is_idle()) {
            (true, _) => Priority::Fixed,
            (false, true) => Priority::Idle,
            (false, false) => Priority::Unused,
        }
    }
}

impl Shared {
    /// Whether the addresses of a network's stopped containers stay with their nodes.
    pub fn keeps_addresses(&self, network: &NetworkId) -> bool {
        self.network(network).is_some_and(|n| n.kind == NetworkKind::Addressed)
    }

    /// Whether a node may connect new containers to a network without a quorum, because they need no IP address. The other end of a
    /// wire ignores such a container until the cluster has granted its lease.
    pub fn needs_no_spares(&self, network: &NetworkId) -> bool {
        self.network(network).is_some_and(|n| !n.kind.has_addresses())
    }

    /// Returns the addresses that a node's lease or spare has once a request occupies it. Docker asks for a fixed IPv6 address only
    /// after it has received an IPv4 address, so the request may bring any IPv6 address that no other node has.
    pub(crate) fn combine(&self, node: NodeId, own: Addresses, request: &Reserve) -> Addresses {
        let wanted = &request.attachment;
        let is_mixed =
            wanted.ipv4 == own.ipv4 && wanted.ipv6 != own.ipv6 && self.has_idle_addresses(&wanted.network);
        if is_mixed
            && let Some(ip) = wanted.ipv6
            && self.node_with(&wanted.network, ip).is_none_or(|other| other == node && request.is_fixed)
        {
            return Addresses { ipv6: Some(ip), ..own };
        }
        own
    }

    /// Returns the node that has an IPv6 address in one of its leases or spares.
    pub(crate) fn node_with(&self, network: &NetworkId, ip: Ipv6Addr) -> Option<NodeId> {
        let leases = self.leases_in(network).map(|lease| (lease.node, lease.addresses));
        let spares = self.spares_in(network).iter().map(|spare| (spare.node, spare.addresses));
        leases.chain(spares).find(|(_, addresses)| addresses.ipv6 == Some(ip)).map(|(node, _)| node)
    }

    pub(super) fn next_generation(&self, network: &NetworkId) -> u64 {
        if self.has_idle_addresses(network) { self.requests() } else { 0 }
    }

    pub(super) fn vacate(&mut self, node: NodeId, leases: &[(EndpointId, u64)]) -> SharedApplied {
        let before = self.leases.len();
        let room = LEASES_MAX.saturating_sub(self.spares.values().map(|spares| spares.len()).sum());
        let mut added = BTreeMap::<NetworkId, Vec<Spare>>::new();

        for &(endpoint, generation) in leases {
            let Some(lease) = self.leases.get(&endpoint) else { continue };
            if lease.node != node || lease.generation != generation {
                continue;
            }
            let lease = Arc::clone(lease);

            self.take_back(&endpoint);
            if self.has_idle_addresses(&lease.network) && before - self.leases.len() <= room {
                added.entry(lease.network).or_default().push(Spare {
                    last_user: Some(lease.container_name.clone()),
                    is_fixed: lease.is_fixed,
                    ..Spare::new(endpoint, node, lease.addresses)
                });
            }
        }

        for (network, added) in added {
            let mut spares = [self.spares_in(&network), &added].concat();
            let own = spares.iter().rev().filter(|spare| spare.node == node && spare.is_idle());
            let oldest: BTreeSet<EndpointId> = own.skip(IDLE_PER_NODE).map(|spare| spare.endpoint).collect();
            spares.retain(|spare| !oldest.contains(&spare.endpoint));
            self.set_spares(&network, spares);
        }

        SharedApplied::Released { released: before - self.leases.len() }
    }

    /// Chooses the addresses of a new lease. They are those of a spare only if the request names them, or nothing else is free.
    pub(super) fn grant(
        &self,
        node: NodeId,
        network: &Network,
        request: &Reserve,
    ) -> Result<Grant, Rejected> {
        let wanted = &request.attachment;
        let spares = self.spares_in(&network.id).iter();
        let spares: BTreeMap<IpAddr, &Spare> =
            spares.flat_map(|spare| spare.addresses.ips().map(move |ip| (ip, spare))).collect();

        let ledger = self.ledgers.get(&network.id).expect("every network has a ledger");
        let taking_up_to = |limit: Option<Priority>| {
            let is_reserved = |ip| spares.get(&ip).map(|spare| spare.priority()) > limit;
            let is_kept = |ip| spares.contains_key(&ip);
            let search = Search { is_reserved: &is_reserved, is_kept: &is_kept, ..Search::ALONE };
            ledger.grant(network, &request.container, wanted, search, &|lease| self.holder(lease))
        };

        if self.protects_spares() {
            let grant = taking_up_to(None)?;
            self.check_not_spare(network, &grant.addresses)?;
            return Ok(grant);
        }

        // A container that merely had an address before has less right to it than the container that had it last.
        let named = [wanted.ipv4.map(IpAddr::V4), wanted.ipv6.map(IpAddr::V6)];
        for spare in named.iter().flatten().filter_map(|ip| spares.get(ip)) {
            let is_idle_elsewhere = spare.is_idle() && spare.node != node;
            if !request.is_fixed && (spare.is_fixed || is_idle_elsewhere) {
                self.check_not_spare(network, &spare.addresses)?;
            }
        }

        taking_up_to(Some(Priority::Unused))
            .or_else(|_| taking_up_to(Some(Priority::Idle)))
            .or_else(|_| taking_up_to(Some(Priority::Fixed)))
    }
}
