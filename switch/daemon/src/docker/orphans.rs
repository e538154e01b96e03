//! Finds orphaned objects: endpoints, networks, pools and addresses that vswitchd has but Docker Engine does not list.
//!
//! Docker's lists and its plugin calls are not synchronized: an object is listed only after it is created, and may disappear from
//! the list before it is removed. An object is therefore removed only after it has been missing from every [`EngineInventory`]
//! for a grace period. A failed inventory restarts that period. A container's address is removed after its endpoint.
//! An endpoint that is [in use](super::liveness) stays in any case, with its network and its address pool.
#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use vswitch_proto::command::{AddressHolder, Command, DockerChange, OwnedChange};
use vswitch_proto::id::{ContainerId, EndpointId, NetworkId};

use super::engine::EngineInventory;
use crate::shared::engine_lists::Unlisted;
use vswitch_state::{Container, Interface, State};

/// An orphaned object that Docker Engine no longer lists. The variants are in removal order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Orphan {
    Endpoint(ContainerId),
    Reservation(EndpointId),
    Address(IpNet, IpAddr),
    Network(NetworkId),
    Pool(IpNet),
}

impl Orphan {
    pub fn removal(self) -> Command {
        match self {
            Orphan::Endpoint(endpoint) => OwnedChange::Remove { endpoint }.into(),
            Orphan::Reservation(endpoint) => DockerChange::Unreserve { endpoint }.into(),
            Orphan::Address(subnet, address) => DockerChange::ReleaseAddress { subnet, address }.into(),
            Orphan::Network(network) => DockerChange::RemoveNetwork { network }.into(),
            Orphan::Pool(subnet) => DockerChange::ReclaimPool { subnet }.into(),
        }
    }

    /// Returns whether this object is the Docker endpoint `user`, or something that this endpoint needs.
    pub fn is_needed_by(self, state: &State, user: &Container) -> bool {
        match self {
            Orphan::Endpoint(id) => id == user.id,
            Orphan::Network(id) => user.docker_network() == Some(&id),
            Orphan::Pool(subnet) => {
                let interfaces =
                    state.endpoints_of(&user.id).filter_map(|endpoint| endpoint.interface.as_ref());
                interfaces.flat_map(Interface::addresses).any(|ip| subnet.contains(&ip))
            }
            // These are orphans only if no endpoint has them.
            Orphan::Reservation(_) | Orphan::Address(..) => false,
        }
    }

    /// Returns the object's kind and ID, for the log and for events.
    pub fn label(self) -> (&'static str, String) {
        match self {
            Orphan::Endpoint(id) => ("endpoint", id.to_string()),
            Orphan::Reservation(id) => ("lease", id.to_string()),
            Orphan::Address(_, address) => ("address", address.to_string()),
            Orphan::Network(id) => ("network", id.to_string()),
            Orphan::Pool(subnet) => ("pool", subnet.to_string()),
        }
    }
}

/// The orphaned objects, each with the time at which it was first missing.
#[derive(Debug, Default)]
pub struct Missing(BTreeMap<Orphan, Instant>);

impl Missing {
    /// Records which objects are currently missing, and returns those that have been missing for at least `grace`.
    pub fn due(&mut self, now_missing: &BTreeSet<Orphan>, grace: Duration, now: Instant) -> Vec<Orphan> {
        self.0.retain(|orphan, _| now_missing.contains(orphan));
        for orphan in now_missing {
            self.0.entry(*orphan).or_insert(now);
        }
        let due = self.0.iter().filter(|(_, since)| now.duration_since(**since) >= grace);
        due.map(|(orphan, _)| *orphan).collect()
    }

    pub fn unlisted(&self) -> Unlisted {
        let mut unlisted = Unlisted::default();
        for (orphan, since) in &self.0 {
            match orphan {
                Orphan::Network(id) => drop(unlisted.networks.insert(*id, *since)),
                Orphan::Endpoint(id) => drop(unlisted.endpoints.insert(*id, *since)),
                Orphan::Reservation(_) | Orphan::Address(..) | Orphan::Pool(_) => {}
            }
        }
        unlisted
    }
}

pub fn missing(state: &State, inventory: &EngineInventory) -> BTreeSet<Orphan> {
    let mut missing = BTreeSet::new();
    let listed = |endpoint: &ContainerId| inventory.endpoints.contains_key(&EndpointId(endpoint.0));
    let endpoints = state.docker_endpoints().map(|(container, _)| container.id);
    missing.extend(endpoints.filter(|id| !listed(id)).map(Orphan::Endpoint));

    let in_use: BTreeSet<IpAddr> =
        inventory.endpoints.values().flat_map(|e| e.addresses.iter().copied()).collect();
    let unused = state.reservations().filter(|r| {
        state.endpoint(&r.endpoint).is_none() && !r.addresses.ips().any(|ip| in_use.contains(&ip))
    });
    missing.extend(unused.map(|r| Orphan::Reservation(r.endpoint)));

    // The network list may be incomplete, so a network also counts as present if one of its endpoints is listed.
    let in_engine: BTreeSet<NetworkId> = state
        .docker_endpoints()
        .filter(|(container, _)| listed(&container.id))
        .map(|(_, network)| *network)
        .collect();
    let networks = state
        .docker_networks()
        .filter(|n| !inventory.networks.contains_key(&n.id) && !in_engine.contains(&n.id));
    missing.extend(networks.map(|n| Orphan::Network(n.id)));

    let endpoints = state.docker_endpoints().flat_map(|(container, _)| state.endpoints_of(&container.id));
    let held: BTreeSet<IpAddr> =
        endpoints.filter_map(|endpoint| endpoint.interface.as_ref()).flat_map(Interface::addresses).collect();
    let pools: BTreeSet<IpNet> = inventory.networks.values().flat_map(|n| n.pools.iter().copied()).collect();
    for pool in state.pools() {
        let is_used = pool.addresses.keys().any(|address| in_use.contains(address));
        // If the user gave only the size of the subnet, Docker may list that request instead of the subnet.
        let has_network = state
            .network_of_pool(&pool.subnet)
            .is_some_and(|network| inventory.networks.contains_key(&network.id));
        if !pools.contains(&pool.subnet) && !is_used && !has_network {
            missing.insert(Orphan::Pool(pool.subnet));
            continue;
        }

        let interfaces = pool.addresses.iter().filter(|(_, h)| matches!(h, AddressHolder::Interface(_)));
        let unused =
            interfaces.map(|(address, _)| *address).filter(|ip| !in_use.contains(ip) && !held.contains(ip));
        missing.extend(unused.map(|address| Orphan::Address(pool.subnet, address)));
    }

    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_missing_all_the_time_is_due() {
        let (mut missing, start) = (Missing::default(), Instant::now());
        let at = |s| start + Duration::from_secs(s);
        let grace = Duration::from_secs(60);
        let (a, b) = (Orphan::Endpoint(ContainerId([1; 32])), Orphan::Network(NetworkId([2; 32])));
        let both = BTreeSet::from([a, b]);
        assert_eq!(missing.due(&both, grace, at(0)), []);
        assert_eq!(missing.due(&BTreeSet::from([b]), grace, at(30)), []);
        assert_eq!(missing.due(&both, grace, at(59)), []);
        assert_eq!(missing.due(&both, grace, at(60)), [b], "the other one was there meanwhile");
        assert_eq!(missing.due(&both, grace, at(119)), [a, b]);
    }
}
