//! Finds learned MAC addresses that become invalid when the tables change.
//!
//! An endpoint's frame can arrive before the tables that register the endpoint, usually from another host. Its address is then
//! learned, and the entry would be listed and use space until it expires. The same applies to addresses behind tunnel endpoints
//! that have left a network, and to addresses in removed networks. The addresses of a removed port are deleted by
//! [`Fdb::forget_port`] instead.
//!
//! A worker may use the old tables until it finishes its current burst, so the caller must apply a [`Stale`] a second time later.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use vswitch_proto::id::{MacAddr, Vni};

use super::fdb::{Fdb, FdbRow};
use crate::tables::{Location, Network, Tables};

/// Maximum number of changed addresses in a [`Stale`]. Entries for additional addresses remain until they expire.
const ADDRESSES_MAX: usize = 65_536;

/// Describes the entries to remove from the forwarding database after a change to the tables.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Stale {
    networks: HashSet<Vni>,
    /// Tunnel endpoints that have left a network. Either the network stopped accepting their packets, or their host has no
    /// endpoints left in the network.
    vteps: HashSet<(Vni, IpAddr)>,
    /// MAC addresses that were registered or deregistered. For a deregistered address, the value is its former port or tunnel
    /// endpoint, and only an entry learned there is stale. For a newly registered address, the value is `None`, and any learned
    /// entry is stale.
    addresses: HashMap<(Vni, MacAddr), Option<Location>>,
    /// Whether a node has left the cluster, so that the flows of its clients must be removed.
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
                Some(after) if has_other_nodes || !Arc::ptr_eq(before, after) => {
                    stale.compare(*vni, old, before, new, after);
                }
                Some(_) => {}
            }
        }
        stale
    }

    fn compare(&mut self, vni: Vni, old: &Tables, before: &Network, new: &Tables, after: &Network) {
        let gone = &served_vteps(old, before) - &served_vteps(new, after);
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

    /// Adds the stale entries of a later table change. If both describe the same address, `later` takes precedence.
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

    /// Returns whether a learned entry should be removed. An entry is kept if it is valid again in the current `tables`.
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
    /// Removes the learned entries that are stale according to the current tables, and returns their number. Static entries are
    /// kept.
    pub fn forget_stale(&self, stale: &Stale, tables: &Tables) -> usize {
        if stale.has_lost_node || !stale.networks.is_empty() {
            self.flows().forget_stale(tables);
        }
        if stale.is_empty() { 0 } else { self.remove_rows(|row| stale.holds(tables, row)) }
    }
}

/// Returns the tunnel endpoints that a network floods to and accepts packets from.
fn served_vteps(tables: &Tables, network: &Network) -> HashSet<IpAddr> {
    let vteps = network.overlay.iter().flat_map(|overlay| &overlay.flood_vteps).copied();
    vteps.filter(|vtep| tables.accepts(network, *vtep)).collect()
}

fn is_served(tables: &Tables, network: &Network, vtep: IpAddr) -> bool {
    let has_part = network.overlay.as_ref().is_some_and(|overlay| overlay.flood_vteps.contains(&vtep));
    has_part && tables.accepts(network, vtep)
}

fn registered(network: &Network) -> impl Iterator<Item = MacAddr> {
    let remotes = network.overlay.iter().flat_map(|overlay| overlay.remotes.keys());
    network.endpoints.keys().chain(remotes).copied()
}
