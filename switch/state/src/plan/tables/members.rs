//! Adds containers to a network's table and removes them: their ports, their leases and their names.
//!
//! The entries of one container do not depend on those of another, except for the names of [replicas]. A table is therefore
//! updated by removing the changed containers as they were, and adding them as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use vswitch_datapath::gateway::dns::HOST_NAMES;
use vswitch_datapath::tables::{self, Location, Map, Names, Role};
use vswitch_proto::command::Addresses;
use vswitch_proto::id::{ContainerId, Name, NetworkId, PortId};

use super::{gateways, has_other_router, has_table};
use crate::names::{Resolvable, resolvable};
use crate::plan::Backend;
use crate::shared::Service;
use crate::{Network, View, replicas};

/// Returns, for each network, the containers whose entries may differ between the views. The lease of a Docker container has
/// another container ID than its endpoint, so both are included.
pub(super) fn changed_members(old: View<'_>, new: View<'_>) -> BTreeMap<NetworkId, BTreeSet<ContainerId>> {
    let mut members = BTreeMap::<NetworkId, BTreeSet<ContainerId>>::new();
    let mut add = |network, container| _ = members.entry(network).or_default().insert(container);

    let containers = new.local.changed_containers(old.local);
    let containers = containers.iter().flat_map(|c| [c.before, c.after]).flatten();
    for container in containers.chain(new.changed_starting(old)) {
        container.attachments.iter().for_each(|attachment| add(attachment.network, container.id));
    }

    let endpoints = new.local.changed_endpoints(old.local);
    let leases = new.shared.changed_leases(old.shared);
    let endpoints = endpoints.iter().filter_map(|c| c.before.or(c.after)).map(|endpoint| endpoint.id);
    let leases = leases.iter().filter_map(|c| c.before.or(c.after)).map(|lease| lease.endpoint);
    let mut names = BTreeMap::<NetworkId, BTreeSet<&Name>>::new();
    for (id, view) in endpoints.chain(leases).flat_map(|id| [(id, old), (id, new)]) {
        if let Some(endpoint) = view.local.endpoint(&id) {
            add(endpoint.network, endpoint.container);
        }
        if let Some(lease) = view.shared.lease(&id) {
            add(lease.network, lease.container);
            names.entry(lease.network).or_default().extend(replicas::names(lease));
        }
    }

    // A replica that cannot serve has its names only while no other replica can.
    names.retain(|id, _| new.network(id).is_some_and(|network| has_table(new, network)));
    for (network, names) in names {
        let replicas = new.leases_named(&network, &names).filter(|lease| !new.can_serve(lease));
        replicas.for_each(|lease| add(network, lease.container));
    }
    members
}

/// Removes the entries that [`add_members`] has made for these containers with the same view.
pub(super) fn remove_members(
    view: View<'_>,
    network: &Network,
    containers: &BTreeSet<ContainerId>,
    table: &mut tables::Network,
    ports: &mut Map<PortId, tables::Port>,
) {
    for lease in view.shared.leases_among(&network.id, Some(containers)) {
        lease.addresses.ips().for_each(|ip| _ = table.neighbors.remove(&ip));
        if let Some(overlay) = &mut table.overlay {
            overlay.remotes.remove(&lease.addresses.mac);
            if let Some(port) = overlay.remote_ports.remove(&lease.addresses.mac) {
                ports.remove(&port);
            }
        } else if lease.node != view.me {
            table.endpoints.remove(&lease.addresses.mac);
        }
    }

    for interface in
        view.local.endpoints_among(&network.id, Some(containers)).filter_map(|e| view.interface(e))
    {
        interface.addresses().for_each(|ip| _ = table.neighbors.remove(&ip));
        table.endpoints.remove(&interface.mac);
        table.host.take_if(|port| *port == interface.port);
        ports.remove(&interface.port);
    }
    table.ports.retain(|port| ports.contains_key(port));

    let gateways = gateways(network);
    for host in HOST_NAMES {
        if table.names.aliases.get(host).is_some_and(|addresses| **addresses == gateways) {
            table.names.aliases.remove(host);
        }
    }

    for member in resolvable(view, &network.id, Some(containers)) {
        remove_names(&mut table.names, &member);
    }
}

/// Adds some containers, or else all, to a network's table.
pub(super) fn add_members(
    view: View<'_>,
    network: &Network,
    containers: Option<&BTreeSet<ContainerId>>,
    mtu: u32,
    table: &mut tables::Network,
    ports: &mut Map<PortId, tables::Port>,
) {
    let port =
        |role, Addresses { mac, ipv4, ipv6 }| tables::Port { role, vni: network.vni, mac, mtu, ipv4, ipv6 };

    for lease in view.shared.leases_among(&network.id, containers) {
        let mac = lease.addresses.mac;
        table.neighbors.extend(lease.addresses.ips().map(|ip| (ip, mac)));

        let Some(node) = view.shared.node(lease.node).filter(|node| node.id != view.me) else { continue };
        if let Some(overlay) = &mut table.overlay {
            if let Some(vtep) = node.known_vtep() {
                overlay.remotes.insert(mac, vtep);
            }
            if let Some(remote_port) = lease.service.as_ref().map(Service::port) {
                overlay.remote_ports.insert(mac, remote_port);
                ports.insert(remote_port, port(Role::Remote, lease.used_addresses()));
            }
        } else if let Some(lan) = table.lan_port() {
            // Without tunnels, the containers of other nodes are on the LAN.
            table.endpoints.insert(mac, lan);
        }
    }

    for endpoint in view.local.endpoints_among(&network.id, containers) {
        let Some(interface) = view.interface(endpoint) else { continue };
        let role = match Backend::of(view, &endpoint.container) {
            Backend::Namespace | Backend::Engine | Backend::Socket(_) => Role::Endpoint,
            Backend::Host => Role::Host,
        };
        if role == Role::Host {
            table.host = Some(interface.port);
        }

        table.ports.push(interface.port);
        table.endpoints.insert(interface.mac, interface.port);
        table.neighbors.extend(interface.addresses().map(|ip| (ip, interface.mac)));
        ports.insert(interface.port, port(role, view.local.used_interface(endpoint, interface).granted()));
    }
    table.ports.sort();

    if let Some(overlay) = &mut table.overlay {
        let mut vteps: BTreeSet<_> = overlay.static_vteps.iter().copied().collect();
        vteps.extend(overlay.remotes.values());
        if let Some(Location::Vtep(vtep)) = view.lan_location(network) {
            vteps.insert(vtep);
        }
        overlay.flood_vteps = vteps.into_iter().collect();
    }

    for member in resolvable(view, &network.id, containers) {
        add_names(&mut table.names, network, &member);
    }

    // Only vswitch's gateway stands for the host, and a container may use the host's names as aliases.
    if !has_other_router(network) {
        for host in HOST_NAMES {
            if table.names.aliases.get(host).is_none() {
                table.names.aliases.insert(host.into(), gateways(network).into());
            }
        }
    }
}

fn add_names(names: &mut Names, network: &Network, member: &Resolvable<'_>) {
    if member.addresses.ips().next().is_none() {
        return;
    }

    for (known, found) in [(&mut names.addresses, &member.names), (&mut names.aliases, &member.full_aliases)]
    {
        for name in found.iter().map(|name| name.to_ascii_lowercase()) {
            let mut of_name = known.remove(name.as_str()).map(Arc::unwrap_or_clone).unwrap_or_default();
            // Keep the addresses sorted, so that the table does not depend on the order in which containers were added.
            for ip in member.addresses.ips() {
                of_name.insert(of_name.partition_point(|other| *other < ip), ip);
            }
            known.insert(name.into(), of_name.into());
        }
    }

    let name = format!("{}.{}", member.name, network.name);
    member.addresses.ips().for_each(|ip| names.containers.insert(ip, name.as_str().into()));
}

fn remove_names(names: &mut Names, member: &Resolvable<'_>) {
    for (known, found) in [(&mut names.addresses, &member.names), (&mut names.aliases, &member.full_aliases)]
    {
        for name in found.iter().map(|name| name.to_ascii_lowercase()) {
            let Some(mut of_name) = known.remove(name.as_str()).map(Arc::unwrap_or_clone) else { continue };
            of_name.retain(|ip| member.addresses.ips().all(|own| own != *ip));
            if !of_name.is_empty() {
                known.insert(name.into(), of_name.into());
            }
        }
    }
    member.addresses.ips().for_each(|ip| _ = names.containers.remove(&ip));
}
