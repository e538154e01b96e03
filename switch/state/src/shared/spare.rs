//! Spare addresses, which a node may assign to containers while it cannot reach a quorum.
//!
//! A spare is not a lease: it has no name, is in no forwarding table, and does not keep its network from being removed. A request
//! [may take it](super::idle), and it does not reserve its MAC address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use vswitch_proto::command::{Addresses, NetworkKind, Reserve};
use vswitch_proto::id::{ContainerId, EndpointId, MacAddr, Name, NetworkId, NodeId};

use super::super::ALIASES_MAX;
use super::super::ipam::Pool;
use super::{LEASES_MAX, Lease, Network, Rejected, Shared, SharedApplied};

/// Number of unused spares that a node may have in one network.
pub const SPARES_PER_NODE: usize = 8;
/// Maximum number of unused spares in one network.
const SPARES_MAX: usize = 1024;
/// Minimum number of addresses in a network that has spares. A smaller network needs all of its addresses.
const CAPACITY_MIN: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spare {
    /// ID of the lease that the spare becomes when it is occupied.
    pub endpoint: EndpointId,
    pub node: NodeId,
    pub addresses: Addresses,
    /// Whether a node has asked for the address at protocol level 14. It is part of the stored format, but has no effect.
    pub is_recalled: bool,
    /// Name of the container that last had the addresses, if any.
    pub last_user: Option<Name>,
    /// Whether that container asked for one of the addresses.
    pub is_fixed: bool,
}

vswitch_proto::record!(unleveled Spare { endpoint, node, addresses, is_recalled } 15 { last_user, is_fixed });

impl Spare {
    pub(super) fn new(endpoint: EndpointId, node: NodeId, addresses: Addresses) -> Spare {
        Spare { endpoint, node, addresses, is_recalled: false, last_user: None, is_fixed: false }
    }
}

fn capacity(network: &Network) -> usize {
    let smallest = network.pools.iter().map(Pool::capacity).min().unwrap_or(0);
    usize::try_from(smallest).unwrap_or(usize::MAX)
}

impl Shared {
    /// Whether a network has an address that is neither leased nor idle.
    pub(crate) fn has_unused_address(&self, network: &Network) -> bool {
        let idle = self.spares_in(&network.id).iter().filter(|spare| spare.is_idle()).count();
        self.leases_in(&network.id).count() + idle < capacity(network)
    }

    /// Returns a network's spares, oldest first.
    pub fn spares_in(&self, network: &NetworkId) -> &[Spare] {
        self.spares.get(network).map_or(&[], |spares| spares)
    }

    /// Returns a node's spares, each with its network.
    pub fn spares_of(&self, node: NodeId) -> impl Iterator<Item = (NetworkId, &Spare)> + Clone {
        let all =
            self.spares.iter().flat_map(|(network, spares)| spares.iter().map(|spare| (*network, spare)));
        all.filter(move |(_, spare)| spare.node == node)
    }

    /// Returns the spare that has one of these addresses.
    fn spare_with(&self, network: &NetworkId, ips: &[IpAddr], mac: Option<MacAddr>) -> Option<&Spare> {
        let has_one = |spare: &&Spare| {
            mac == Some(spare.addresses.mac) || spare.addresses.ips().any(|ip| ips.contains(&ip))
        };
        self.spares_in(network).iter().find(has_one)
    }

    fn used_in(&self, network: &Network) -> usize {
        self.ledgers.get(&network.id).map_or(0, |ledger| ledger.len()) + self.spares_in(&network.id).len()
    }

    /// Returns how many more spares a node may get in a network. At least half of the network's addresses stay free.
    fn room_for_spares(&self, network: &Network, node: NodeId) -> usize {
        let capacity = capacity(network);
        // On a LAN, an address must be checked against other machines when it is assigned.
        let is_suitable =
            network.kind == NetworkKind::Addressed && !network.has_parent() && capacity >= CAPACITY_MIN;
        if !is_suitable || !self.has_spares() {
            return 0;
        }

        let unused = self.spares_in(&network.id).iter().filter(|spare| !spare.is_idle());
        let own = unused.clone().filter(|spare| spare.node == node).count();
        let node_room = SPARES_PER_NODE.saturating_sub(own);
        let network_room = SPARES_MAX.saturating_sub(unused.count());
        let address_room = (capacity / 2).saturating_sub(self.used_in(network));
        node_room.min(network_room).min(address_room)
    }

    /// Counts the unused spares of each node that has leases or spares in a network. Also returns how many each can have at once.
    fn share_of_spares(&self, network: &Network) -> (BTreeMap<NodeId, usize>, usize) {
        let mut unused: BTreeMap<_, _> = self.nodes_in(&network.id).map(|node| (node, 0)).collect();
        for spare in self.spares_in(&network.id).iter().filter(|spare| !spare.is_idle()) {
            *unused.entry(spare.node).or_default() += 1;
        }

        let room =
            (capacity(network) / 2).saturating_sub(self.used_in(network) - unused.values().sum::<usize>());
        let share = (room.min(SPARES_MAX) / unused.len().max(1)).clamp(1, SPARES_PER_NODE);
        (unused, share)
    }

    /// Returns how many more spares a node should ask for.
    pub(crate) fn missing_spares(&self, network: &NetworkId, node: NodeId) -> usize {
        let Some(network) = self.network(network) else { return 0 };
        let (unused, share) = self.share_of_spares(network);
        share.saturating_sub(*unused.get(&node).unwrap_or(&0)).min(self.room_for_spares(network, node))
    }

    /// Returns how many unused spares a node may keep: none in a crowded network, and only its share while another node gets none.
    pub(crate) fn spares_to_keep(&self, network: &NetworkId) -> usize {
        let Some(network) = self.network(network) else { return 0 };
        let is_crowded = self.used_in(network) > capacity(network) / 4 * 3;
        if is_crowded {
            return 0;
        }

        let (unused, share) = self.share_of_spares(network);
        let without = unused.into_iter().find(|(_, count)| *count == 0);
        let is_short = without.is_some_and(|(node, _)| self.room_for_spares(network, node) == 0);
        if is_short { share } else { SPARES_PER_NODE }
    }

    pub(super) fn add_spares(
        &mut self,
        node: NodeId,
        id: &NetworkId,
        endpoints: &[EndpointId],
    ) -> Result<SharedApplied, Rejected> {
        let network = self.network(id).ok_or(Rejected::UnknownNetwork(*id))?;
        let ledger = self.ledgers.get(id).expect("every network has a ledger");
        let mut spares = self.spares_in(id).to_vec();

        for &endpoint in endpoints.iter().take(self.room_for_spares(network, node)) {
            let mut all = self.spares.values().flat_map(|spares| spares.iter()).chain(&spares);
            if self.leases.contains_key(&endpoint) || all.any(|spare| spare.endpoint == endpoint) {
                return Err(Rejected::IdTaken(endpoint.to_string()));
            }

            let is_taken =
                |ip| ledger.has(&ip) || spares.iter().any(|spare| spare.addresses.ips().any(|own| own == ip));
            let mut ipv4 = None;
            let mut ipv6 = None;
            for pool in &network.pools {
                match pool.previous_free(None, is_taken) {
                    Some(IpAddr::V4(ip)) => ipv4 = Some(ip),
                    Some(IpAddr::V6(ip)) => ipv6 = Some(ip),
                    None => {
                        return Err(Rejected::PoolExhausted {
                            range: pool.range(),
                            network: network.name.clone(),
                        });
                    }
                }
            }

            let Some(mac) = ipv4.map(MacAddr::from_ipv4).or(ipv6.map(MacAddr::from_ipv6)) else { continue };
            let addresses = Addresses { mac, ipv4, ipv6 };
            if ledger.is_free(&addresses) {
                spares.push(Spare::new(endpoint, node, addresses));
            }
        }

        self.set_spares(id, spares);
        Ok(SharedApplied::SparesChanged)
    }

    pub(super) fn remove_spares(&mut self, is_removed: impl Fn(&Spare) -> bool) {
        for network in self.spares.iter().map(|(network, _)| *network).collect::<Vec<_>>() {
            self.remove_spares_in(&network, &is_removed);
        }
    }

    /// Removes the spares that have one of a new lease's IP addresses.
    pub(super) fn take_spares(&mut self, lease: &Lease) {
        let is_leased = |ip| lease.addresses.ips().any(|own| own == ip);
        self.remove_spares_in(&lease.network, |spare| spare.addresses.ips().any(is_leased));
    }

    fn remove_spares_in(&mut self, network: &NetworkId, is_removed: impl Fn(&Spare) -> bool) {
        let spares = self.spares_in(network);
        if spares.iter().any(&is_removed) {
            self.set_spares(network, spares.iter().filter(|spare| !is_removed(spare)).cloned().collect());
        }
    }

    pub(super) fn set_spares(&mut self, network: &NetworkId, spares: Vec<Spare>) {
        if spares.is_empty() {
            self.spares.remove(network);
        } else {
            self.spares.insert(*network, Arc::new(spares));
        }
    }

    /// Returns the addresses of a node's lease or spare.
    pub fn addresses_of(
        &self,
        node: NodeId,
        network: &NetworkId,
        endpoint: &EndpointId,
    ) -> Option<Addresses> {
        if let Some(lease) = self.lease(endpoint)
            && lease.node == node
            && lease.network == *network
        {
            return Some(lease.addresses);
        }

        let spare =
            self.spares_in(network).iter().find(|spare| spare.node == node && spare.endpoint == *endpoint)?;
        Some(spare.addresses)
    }

    pub(super) fn occupy(&mut self, node: NodeId, request: &Reserve) -> Result<SharedApplied, Rejected> {
        let &Reserve { endpoint, container, ref container_name, ref attachment, is_fixed } = request;
        let network = self.check_wanted(attachment)?;
        let before =
            self.addresses_of(node, &network.id, &endpoint).ok_or(Rejected::UnknownLease(endpoint))?;
        let addresses =
            Addresses { mac: attachment.mac.unwrap_or(before.mac), ..self.combine(node, before, request) };

        let has_idle_addresses = self.has_idle_addresses(&network.id);
        // The lease may have been lost, and reserved again with other addresses.
        if has_idle_addresses && !addresses.satisfies(attachment) {
            return Err(Rejected::UnknownLease(endpoint));
        }

        if addresses.ipv6 != before.ipv6
            && let Some(ip) = addresses.ipv6
            && let Some(other) = self.leases_in(&network.id).find(|lease| lease.addresses.ipv6 == Some(ip))
        {
            return Err(Rejected::AddressInUse {
                address: ip.into(),
                network: network.name.clone(),
                holder: self.holder(other),
            });
        }

        let old = self.lease(&endpoint);
        if attachment.aliases.len() > ALIASES_MAX {
            return Err(Rejected::TooManyAliases(container_name.clone()));
        }
        if old.is_none() && self.leases.len() >= LEASES_MAX {
            return Err(Rejected::TooManyLeases);
        }
        self.check_unleased(network, (container, node), Some(&endpoint))?;
        if addresses.mac != before.mac || (has_idle_addresses && old.is_none()) {
            self.check_mac_free(network, addresses.mac)?;
        }

        let lease = Lease {
            endpoint,
            network: network.id,
            node,
            container,
            container_name: container_name.clone(),
            aliases: attachment.aliases.clone(),
            addresses,
            service: old.filter(|old| old.container == container).and_then(|old| old.service.clone()),
            is_down: old.is_some_and(|old| old.is_down),
            is_guest: false,
            is_fixed,
            generation: self.next_generation(&network.id),
        };

        self.take_back(&endpoint);
        self.take_spares(&lease);
        self.put_back(Arc::new(lease));
        Ok(SharedApplied::Reserved { endpoint, addresses })
    }

    /// Checks that neither the gateway, a lease nor a spare reserves a MAC address.
    pub(crate) fn check_mac_free(&self, network: &Network, mac: MacAddr) -> Result<(), Rejected> {
        if crate::gateway_mac(network) == Some(mac) {
            return Err(Rejected::MacInUse {
                mac,
                network: network.name.clone(),
                holder: "the gateway".into(),
            });
        }

        let addresses = Addresses { mac, ipv4: None, ipv6: None };
        let ledger = self.ledgers.get(&network.id).expect("every network has a ledger");
        ledger.check_free(&network.name, &addresses, &|lease| self.holder(lease))?;
        if self.protects_spares() { self.check_not_spare(network, &addresses) } else { Ok(()) }
    }

    pub(super) fn check_not_spare(&self, network: &Network, addresses: &Addresses) -> Result<(), Rejected> {
        let spare = self.spare_with(&network.id, &addresses.ips().collect::<Vec<_>>(), Some(addresses.mac));
        let Some(node) = spare.and_then(|spare| self.node(spare.node)) else { return Ok(()) };
        Err(Rejected::SpareAddress { network: network.name.clone(), node: node.info.name.clone() })
    }

    /// Returns the state as it will be once the cluster has recorded that `node` uses these leases or spares. The leases that they
    /// replace are left out, unless `is_used` accepts them.
    #[must_use]
    pub fn anticipate(
        &self,
        node: NodeId,
        occupied: &[Reserve],
        is_used: impl Fn(&EndpointId) -> bool,
    ) -> Shared {
        let mut shared = self.clone();

        // A container may have only one lease in a network, so first assign each lease that changes hands to a placeholder ID.
        for request in occupied {
            if self.lease(&request.endpoint).is_some_and(|lease| lease.container != request.container) {
                _ = shared
                    .occupy(node, &Reserve { container: ContainerId(request.endpoint.0), ..request.clone() });
            }
        }

        // Containers may have swapped their IPv6 addresses, so such leases are released and reserved again.
        let mixed = occupied.iter().filter(|request| self.changes_ipv6(node, request));
        let mixed: Vec<_> = mixed.map(|request| request.endpoint).collect();
        _ = shared.release(node, &mixed);

        for request in occupied {
            let replaced: Vec<_> = self
                .leases_in(&request.attachment.network)
                .filter(|lease| lease.node == node && replaces(request, lease) && !is_used(&lease.endpoint))
                .map(|lease| (lease.endpoint, lease.generation))
                .collect();
            shared.vacate(node, &replaced);

            // After a failure, the endpoint has no lease and therefore no port.
            let may_reserve =
                mixed.contains(&request.endpoint) || shared.needs_no_spares(&request.attachment.network);
            if shared.occupy(node, request).is_err() && may_reserve {
                _ = shared.reserve(node, request);
            }
        }
        shared
    }

    /// Whether a request changes the IPv6 address of a node's lease or spare, in a network whose addresses stay with their nodes.
    fn changes_ipv6(&self, node: NodeId, request: &Reserve) -> bool {
        let wanted = &request.attachment;
        self.has_idle_addresses(&wanted.network)
            && self
                .addresses_of(node, &wanted.network, &request.endpoint)
                .is_some_and(|own| own.ipv6 != wanted.ipv6)
    }
}

/// Whether a request is for the container, the container name, the MAC address or the IPv6 address of a lease.
fn replaces(request: &Reserve, lease: &Lease) -> bool {
    lease.container == request.container
        || lease.container_name == request.container_name
        || Some(lease.addresses.mac) == request.attachment.mac
        || lease.addresses.ipv6.is_some_and(|ip| request.attachment.ipv6 == Some(ip))
}
