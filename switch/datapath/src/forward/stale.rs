//! Learned addresses that new tables contradict.
//!
//! A frame of an endpoint can arrive before the tables that register the endpoint, most often from another host. Then its
//! address is learned, and would be shown and take room until it ages. The same applies to addresses behind tunnel endpoints
//! that no longer belong to a network, and to removed networks. Addresses behind a removed port are deleted with the port, see
//! [`Fdb::forget_port`].
//!
//! A worker may still use the old tables for its present burst, so the owner of a [`Stale`] applies it again some time later.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use vswitch_proto::id::{MacAddr, Vni};

use super::fdb::{Fdb, FdbRow, Location};
use super::tables::{Network, Tables};

/// Largest number of changed addresses in a [`Stale`]; the entries of others remain until they age.
const ADDRESSES_MAX: usize = 65_536;

/// Entries that the forwarding database should no longer hold.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Stale {
    networks: HashSet<Vni>,
    /// Tunnel endpoints that a network no longer accepts frames from, or that no longer have endpoints in it.
    vteps: HashSet<(Vni, IpAddr)>,
    /// Newly registered addresses with `None`: they are stale wherever they were learned. Unregistered ones with the place that
    /// they had.
    addresses: HashMap<(Vni, MacAddr), Option<Location>>,
    /// Whether a node has left the cluster, whose clients may have flows.
    has_lost_node: bool,
}

impl Stale {
    pub fn between(old: &Tables, new: &Tables) -> Stale {
        let has_lost_node = !old.vteps.is_subset(&new.vteps);
        let mut stale = Stale { has_lost_node, ..Stale::default() };
        let has_other_nodes = old.vteps != new.vteps;
        for (vni, before) in &old.networks {
            match new.networks.get(vni) {
                None => _ = stale.networks.insert(*vni),
                Some(after) if has_other_nodes || before != after => {
                    stale.compare(*vni, old, before, new, after);
                }
                Some(_) => {}
            }
        }
        stale
    }

    fn compare(&mut self, vni: Vni, old: &Tables, before: &Network, new: &Tables, after: &Network) {
        let served = |tables: &Tables, network: &Network| -> HashSet<IpAddr> {
            let vteps = network.overlay.iter().flat_map(|overlay| &overlay.flood_vteps).copied();
            vteps.filter(|vtep| tables.accepts(network, *vtep)).collect()
        };
        let gone = &served(old, before) - &served(new, after);
        self.vteps.extend(gone.into_iter().map(|vtep| (vni, vtep)));
        for mac in registered(before).filter(|mac| !after.registers(*mac)) {
            self.remember((vni, mac), before.location(mac));
        }
        for mac in registered(after).filter(|mac| before.location(*mac) != after.location(*mac)) {
            self.remember((vni, mac), None);
        }
    }

    fn remember(&mut self, address: (Vni, MacAddr), location: Option<Location>) {
        if self.addresses.len() < ADDRESSES_MAX || self.addresses.contains_key(&address) {
            self.addresses.insert(address, location);
        }
    }

    /// Adds later changes, which take precedence.
    pub fn extend(&mut self, later: Stale) {
        self.networks.extend(later.networks);
        self.vteps.extend(later.vteps);
        self.has_lost_node |= later.has_lost_node;
        for (address, location) in later.addresses {
            self.remember(address, location);
        }
    }

    pub fn is_empty(&self) -> bool {
        !self.has_lost_node && self.networks.is_empty() && self.vteps.is_empty() && self.addresses.is_empty()
    }

    /// Whether a learned entry should be removed. `tables` are the present ones: an entry that is valid again stays.
    fn holds(&self, tables: &Tables, row: &FdbRow) -> bool {
        let Some(network) = tables.networks.get(&row.vni) else { return self.networks.contains(&row.vni) };
        let is_behind_gone = match row.location {
            Location::Vtep(vtep) => {
                self.vteps.contains(&(row.vni, vtep)) && !is_served(tables, network, vtep)
            }
            Location::Port(_) => false,
        };
        let is_of_endpoint = match self.addresses.get(&(row.vni, row.mac)) {
            Some(None) => network.registers(row.mac),
            Some(location) => *location == Some(row.location),
            None => false,
        };
        is_behind_gone || is_of_endpoint
    }
}

impl Fdb {
    /// Removes entries that are stale according to the present tables, and returns their number. Static entries stay.
    pub fn forget_stale(&self, stale: &Stale, tables: &Tables) -> usize {
        if stale.has_lost_node || !stale.networks.is_empty() {
            self.flows().forget_stale(tables);
        }
        if stale.is_empty() { 0 } else { self.remove_rows(|row| stale.holds(tables, row)) }
    }
}

fn is_served(tables: &Tables, network: &Network, vtep: IpAddr) -> bool {
    let has_part = network.overlay.as_ref().is_some_and(|overlay| overlay.flood_vteps.contains(&vtep));
    has_part && tables.accepts(network, vtep)
}

fn registered(network: &Network) -> impl Iterator<Item = MacAddr> {
    let remotes = network.overlay.iter().flat_map(|overlay| overlay.remotes.keys());
    network.endpoints.keys().chain(remotes).copied()
}
