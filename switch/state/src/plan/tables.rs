//! Builds the data plane's tables, one for each network. The tables of unchanged networks are reused, and those in which only
//! containers have changed are copied and [updated](members).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use vswitch_proto::command::Driver;
use vswitch_proto::id::{MacAddr, Name, NetworkId, PortId};
use vswitch_proto::wire::encapsulation::Encapsulation;

use super::{Settings, Tables, View};
use crate::{Network, Uplink, gateway_mac};
use members::{add_members, changed_members, remove_members};
use vswitch_datapath::tables::{self, Lan, Map, Names, Overlay, Role};

pub(super) mod detours;
mod guests;
mod members;
mod partitions;
mod resolvers;

/// Builds all tables of `view` from scratch.
pub fn tables(view: View<'_>, settings: &Settings) -> Tables {
    update(view, view, &Tables::default(), settings)
}

/// Builds the tables for `new` by updating `known`, the tables for `old`. Only networks that differ between the views are
/// visited.
pub(super) fn update(old: View<'_>, new: View<'_>, known: &Tables, settings: &Settings) -> Tables {
    let peers = new.shared.nodes().filter(|node| node.id != new.me);
    let mut tables = Tables {
        networks: known.networks.clone(),
        ports: known.ports.clone(),
        resolvers: known.resolvers.clone(),
        labs: known.labs.clone(),
        guests: known.guests.clone(),
        detours: known.detours.clone(),
        second_targets: known.second_targets.clone(),
        partitions: known.partitions.clone(),
        ready_replicas: new.ready_ports().collect(),
        vteps: peers.map(|node| node.info.vtep).collect(),
        tunnel_mtu: settings.tunnel_mtu(new, Encapsulation::Vxlan),
        outside: Arc::clone(&known.outside),
    };

    let is_first = known.networks.is_empty();
    update_networks(old, new, is_first, settings, &mut tables);
    resolvers::update(old, new, is_first, &mut tables);
    resolvers::update_labs(old, new, is_first, &mut tables);
    partitions::update(old, new, is_first, &mut tables.partitions);
    tables
}

/// Updates the tables and ports of the networks that differ between the views, or of all networks if there are no tables yet.
fn update_networks(old: View<'_>, new: View<'_>, is_first: bool, settings: &Settings, tables: &mut Tables) {
    let members = changed_members(old, new);
    let rebuilt = networks_to_rebuild(old, new, is_first);
    let mut changed: BTreeSet<NetworkId> = members.keys().chain(&rebuilt).copied().collect();
    changed.extend(new.local.changed_networks(old.local));
    changed.extend(new.shared.changed_networks(old.shared));

    // Remove all outdated entries first, because another network may get the same VNI or port.
    let mut to_build = Vec::new();
    for id in changed {
        let before =
            old.network(&id).filter(|network| matches!(network.driver, Driver::Bridge | Driver::Overlay));
        let after = new.network(&id).filter(|network| has_table(new, network));

        let mut kept = None;
        if let Some(network) = before
            && let Some(old_table) = tables.networks.remove(&network.vni)
        {
            // A table is kept only if nothing but its members has changed.
            if let Some(containers) = members.get(&id)
                && before == after
                && !rebuilt.contains(&id)
            {
                let mut table = Arc::unwrap_or_clone(old_table);
                remove_members(old, network, containers, &mut table, &mut tables.ports);
                kept = Some((table, containers));
            } else {
                for port in all_ports(&old_table) {
                    tables.ports.remove(port);
                }
            }
        }

        if let Some(network) = after {
            to_build.push((network, kept));
        }
    }

    let has_new_overlay =
        to_build.iter().any(|(network, kept)| network.driver == Driver::Overlay && kept.is_none());
    let docker = if has_new_overlay { docker_names(new) } else { BTreeSet::new() };

    // A table that was kept gets its changed members back, and a new table gets all members.
    for (network, kept) in to_build {
        let mtu = settings.mtu_of(new, network);
        let (mut table, containers) = match kept {
            Some((table, containers)) => (table, Some(containers)),
            None => match without_members(new, network, mtu, &docker, &mut tables.ports) {
                Some(table) => (table, None),
                None => continue,
            },
        };

        add_members(new, network, containers, mtu, &mut table, &mut tables.ports);

        // An overlay network without ports on this node has nothing to forward.
        if table.overlay.is_none() || all_ports(&table).next().is_some() {
            tables.networks.insert(network.vni, Arc::new(table));
        }
    }
}

/// Returns a network's local ports and the ports that represent containers on other hosts.
fn all_ports(table: &tables::Network) -> impl Iterator<Item = &PortId> {
    table.ports.iter().chain(table.overlay.iter().flat_map(|overlay| overlay.remote_ports.values()))
}

/// Whether a network needs a table on this node. An overlay network needs one only if it has local endpoints, a LAN port on
/// this node, or cluster-wide published ports.
fn has_table(view: View<'_>, network: &Network) -> bool {
    match network.driver {
        Driver::Bridge => true,
        Driver::Overlay => {
            view.local.endpoints_in(&network.id).next().is_some()
                || view.lan_port(network).is_some()
                || view.shared.services().any(|(lease, _)| lease.network == network.id)
        }
        Driver::None | Driver::Host => false,
    }
}

/// Returns the networks whose tables may differ between the two views in more than their members and their own settings.
fn networks_to_rebuild(old: View<'_>, new: View<'_>, is_first: bool) -> BTreeSet<NetworkId> {
    let mut changed = called_otherwise(old, new);
    if is_first {
        changed.extend(new.networks().map(|network| network.id));
    } else if old.me != new.me
        || !new.shared.shares_nodes(old.shared)
        || !old.outages.withholds_same(new.outages)
    {
        changed.extend(new.shared.networks().map(|network| network.id));
    }
    changed
}

/// Returns the cluster networks whose name in this node's Docker Engine has changed.
fn called_otherwise(old: View<'_>, new: View<'_>) -> BTreeSet<NetworkId> {
    if old.me == new.me && new.shared.shares_bindings(old.shared) {
        return BTreeSet::new();
    }
    let before = docker_names(old);
    let after = docker_names(new);
    before.symmetric_difference(&after).map(|(network, _)| *network).collect()
}

/// Returns the names that this node's Docker Engine uses for cluster networks.
fn docker_names(view: View<'_>) -> BTreeSet<(NetworkId, &Name)> {
    let bindings = view.shared.bindings_of(view.me);
    bindings.filter_map(|binding| Some((binding.network, binding.name.as_ref()?))).collect()
}

/// Returns the table of a network that has no containers. Returns `None` for an overlay network if this node is not a member of the
/// cluster, because it then has no leases.
fn without_members(
    view: View<'_>,
    network: &Network,
    mtu: u32,
    docker: &BTreeSet<(NetworkId, &Name)>,
    ports: &mut Map<PortId, tables::Port>,
) -> Option<tables::Network> {
    let overlay = match network.driver {
        Driver::Overlay if network.encapsulation().is_some() => {
            Some(overlay(network, view.shared.node(view.me)?.info.vtep))
        }
        Driver::Bridge | Driver::Overlay | Driver::None | Driver::Host => None,
    };

    let gateway = gateway_mac(network).map(|mac| tables::Gateway {
        mac,
        ipv4: network.ipv4_gateway(),
        ipv6: network.ipv6_gateway(),
    });

    let mut table = tables::Network {
        gateway,
        overlay,
        encapsulation: network.encapsulation().unwrap_or_default(),
        names: names(network, docker),
        security: network.options.port_security,
        servers: network.servers(),
        egress: network.egress(),
        is_slow: network.is_slow(),
        is_isolated: network.is_isolated(),
        kind: network.kind,
        is_translated: network.is_translated(),
        routes: network.routes().iter().map(|route| (route.destination, route.gateway)).collect(),
        ..tables::Network::default()
    };

    add_lan(view, network, mtu, &mut table, ports);
    Some(table)
}

/// Adds the LAN of a network that has a parent interface.
fn add_lan(
    view: View<'_>,
    network: &Network,
    mtu: u32,
    table: &mut tables::Network,
    ports: &mut Map<PortId, tables::Port>,
) {
    let location = view.lan_location(network);
    let is_learning = network.is_learning_lan();
    if network.has_parent() {
        table.lan = Some(Lan { location, routers: gateways(network), is_learning });
    }

    let Some(port) = view.lan_port(network) else { return };
    table.ports.push(port);
    let vni = network.vni;
    let entry = tables::Port { role: Role::Lan, vni, mac: MacAddr::ZERO, mtu, ipv4: None, ipv6: None };
    ports.insert(port, entry);
}

fn names(network: &Network, docker: &BTreeSet<(NetworkId, &Name)>) -> Names {
    let docker = docker.iter().filter(|(bound, _)| *bound == network.id);
    Names {
        network: network.name.as_str().to_ascii_lowercase().into(),
        docker: docker.map(|(_, name)| name.as_str().to_ascii_lowercase().into()).collect(),
        subnets: network.pools.iter().map(|pool| pool.subnet).collect(),
        has_other_machines: has_other_router(network),
        ..Names::default()
    }
}

/// Returns whether a network's gateway address belongs to a router, such as that of a LAN, instead of vswitch.
fn has_other_router(network: &Network) -> bool {
    match network.uplink() {
        Uplink::Lan | Uplink::Driver => true,
        Uplink::Gateway | Uplink::None => false,
    }
}

fn gateways(network: &Network) -> Vec<IpAddr> {
    network.pools.iter().map(|pool| pool.gateway).collect()
}

fn overlay(network: &Network, mine: IpAddr) -> Overlay {
    Overlay {
        vtep: mine,
        remotes: Map::default(),
        remote_ports: Map::default(),
        flood_vteps: Vec::new(),
        static_vteps: network.options.static_vteps.iter().copied().filter(|vtep| *vtep != mine).collect(),
        inner_vlan: network.options.inner_vlan,
    }
}
