//! Builds each port's DNS resolver settings: the networks to search and the upstream servers to query.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use vswitch_proto::id::{ContainerId, NetworkId, PortId, Vni};

use super::super::{changed_interfaces, sandbox};
use super::{Tables, View, detours, guests};
use crate::lab_names::{changed_labs, lab_names, lab_of, lowercase, nodes};
use crate::names::is_own_gateway;
use crate::{Container, Network};
use vswitch_datapath::tables::{Map, Resolver};

/// Updates the resolver settings of the containers that changed, or of all containers if there are no tables yet. The DHCP
/// settings of virtual machines and the ports' detours depend on the same changes, so they are updated here too.
pub(super) fn update(old: View<'_>, new: View<'_>, is_first: bool, tables: &mut Tables) {
    let mut touched: BTreeSet<ContainerId> = BTreeSet::new();
    for (before, after) in changed_interfaces(old, new) {
        if let Some((_, interface)) = before {
            tables.resolvers.remove(&interface.port);
            tables.guests.remove(&interface.port);
            tables.detours.remove(&interface.port);
            tables.second_targets.remove(&interface.port);
        }
        touched.extend(before.or(after).map(|(endpoint, _)| endpoint.container));
    }

    let changed = new.local.changed_containers(old.local);
    touched.extend(changed.iter().flat_map(|c| [c.before, c.after]).flatten().map(|c| c.id));
    if is_first || !std::ptr::eq(old.lans, new.lans) {
        touched.extend(new.local.containers().map(|container| container.id));
    }
    if old.foreign_routes != new.foreign_routes {
        touched.extend(old.foreign_routes.keys().chain(new.foreign_routes.keys()));
    }
    touched.extend(old.dns_proxies.symmetric_difference(new.dns_proxies));

    let with_others = new.docker_networks_with_others();
    for docker in old.docker_networks_with_others().symmetric_difference(&with_others) {
        let members = new.local.docker_endpoints().filter(|(_, network)| *network == docker);
        touched.extend(members.map(|(container, _)| container.id));
    }

    let either = touched.iter().flat_map(|id| [old, new].map(|view| view.local.container(id)));
    let sandboxes: BTreeSet<&str> = either.flatten().filter_map(sandbox).collect();
    let alone = touched.iter().filter_map(|id| new.local.container(id)).filter(|c| sandbox(c).is_none());
    for container in alone {
        set(new, &[container], &with_others, &mut tables.resolvers);
        guests::set(new, container, &mut tables.guests);
        detours::set(new, &[container], tables);
    }

    // A Docker container is stored as one entry per network, so group the entries by network namespace.
    let mut groups: BTreeMap<&str, Vec<&Container>> = BTreeMap::new();
    if !sandboxes.is_empty() {
        for container in new.local.containers() {
            if let Some(sandbox) = sandbox(container)
                && sandboxes.contains(sandbox)
            {
                groups.entry(sandbox).or_default().push(container);
            }
        }
    }

    for group in groups.values() {
        set(new, group, &with_others, &mut tables.resolvers);
        detours::set(new, group, tables);
    }
}

/// Updates the names of the labs whose nodes may have changed, or that share a name with a container that has.
pub(super) fn update_labs(old: View<'_>, new: View<'_>, is_first: bool, tables: &mut Tables) {
    let containers = new.local.changed_containers(old.local);
    let mut changed: Vec<&Container> =
        containers.iter().flat_map(|c| [c.before, c.after]).flatten().collect();
    for change in new.local.changed_endpoints(old.local) {
        changed.extend(change.before.or(change.after).and_then(|e| new.local.container(&e.container)));
    }

    let mut namesakes = Vec::new();
    for (lab, known) in &tables.labs {
        if changed.iter().any(|container| known.names.contains(&lowercase(container.name.as_str()))) {
            namesakes.push(Arc::clone(lab));
        }
    }

    let mut labs = changed_labs(old, new);
    labs.extend(changed.into_iter().filter_map(lab_of));
    labs.extend(namesakes.iter().map(AsRef::as_ref));
    if is_first {
        labs.extend(new.local.containers().filter_map(lab_of));
    }

    for lab in labs {
        if nodes(new, lab).next().is_some() {
            tables.labs.insert(lab.into(), Arc::new(lab_names(new, lab)));
        } else {
            tables.labs.remove(lab);
        }
    }
}

/// Sets the resolver settings of all ports in one network namespace. `with_others` is [`View::docker_networks_with_others`].
fn set(
    view: View<'_>,
    group: &[&Container],
    with_others: &BTreeSet<NetworkId>,
    resolvers: &mut Map<PortId, Arc<Resolver>>,
) {
    let interfaces = group.iter().flat_map(|container| view.interfaces_of(&container.id));
    let interfaces = interfaces
        .filter_map(|(endpoint, interface)| Some((interface.port, view.network(&endpoint.network)?)));
    let interfaces: Vec<(PortId, &Network)> = interfaces.collect();

    let dns = group.iter().find_map(|container| container.lab()).map(|spec| &spec.settings.dns);
    let needs_proxy =
        group.iter().filter_map(|container| container.docker_network()).any(|id| with_others.contains(id));
    let has_proxy = group.iter().any(|container| view.dns_proxies.contains(&container.id));
    let intercepts_aliases = needs_proxy && !has_proxy;

    // Exclude the gateway's own addresses, so that it never forwards queries to itself.
    let mut servers: Vec<IpAddr> = dns.map(|dns| dns.servers.clone()).unwrap_or_default();
    servers.retain(|server| !interfaces.iter().any(|(_, network)| is_own_gateway(network, *server)));
    let lab = group.iter().find_map(|container| lab_of(container));
    let docker_networks =
        group.iter().filter_map(|container| view.docker_network(container.docker_network()?));
    let internal: Vec<Vni> =
        docker_networks.filter(|(docker, _)| docker.internal).map(|(_, network)| network.vni).collect();

    for (port, network) in &interfaces {
        let others =
            interfaces.iter().map(|(_, other)| other.vni).filter(|vni| *vni != network.vni).collect();
        let servers = servers.clone();
        let resolver = Resolver {
            others,
            internal: internal.clone(),
            servers,
            is_only_server: dns.is_some(),
            intercepts_aliases,
            lab: lab.map(Into::into),
        };

        if resolver == Resolver::default() {
            resolvers.remove(port);
        } else {
            resolvers.insert(*port, Arc::new(resolver));
        }
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::{ContainerKind, Dns, LabSpec, Settings};

    use super::*;
    use crate::plan::{self, tables};
    use crate::testing::{Lab, to};

    const SETTINGS: plan::Settings = plan::Settings { mtu: 1500, underlay_mtu: 1500 };

    #[test]
    fn a_container_has_names_of_all_its_networks_and_its_own_servers() {
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        let (blue, red) =
            (lab.subnet("blue", "10.1.0.0/24").unwrap(), lab.subnet("red", "10.2.0.0/24").unwrap());
        let servers = ["192.0.2.53", "10.1.0.1", "10.2.0.1"].map(|ip| ip.parse().unwrap()).to_vec();
        let settings = Settings { dns: Dns { servers, ..Dns::default() }, ..Settings::default() };
        let spec = LabSpec { settings, ..LabSpec::default() };
        let c = lab.container("c", ContainerKind::Lab(spec), vec![to(blue), to(bridge)]).unwrap();
        lab.start(c).unwrap();
        let other = lab.run("other", vec![to(blue)]).unwrap();
        let vni = |id| lab.state.network(&id).unwrap().vni;
        let made = tables(View::alone(&lab.state), &SETTINGS);
        let resolver = &made.resolvers[&lab.interface(c, blue).port];
        assert_eq!(resolver.others, [vni(bridge)]);
        let expected: [IpAddr; 2] = ["192.0.2.53".parse().unwrap(), "10.2.0.1".parse().unwrap()];
        assert_eq!(resolver.servers, expected, "not a gateway of its own");
        assert_eq!(made.resolvers[&lab.interface(c, bridge).port].others, [vni(blue)]);
        let alone = Resolver { is_only_server: true, ..Resolver::default() };
        assert_eq!(*made.resolvers[&lab.interface(other, blue).port], alone);

        let old = lab.state.clone();
        lab.connect(other, to(red)).unwrap();
        let plan = plan::diff(View::alone(&old), View::alone(&lab.state), &made, &SETTINGS);
        let vni = |id| lab.state.network(&id).unwrap().vni;
        assert_eq!(plan.tables.resolvers[&lab.interface(other, blue).port].others, [vni(red)]);
    }
}
