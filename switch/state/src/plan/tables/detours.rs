//! Finds the addresses that a container does not route through a port's gateway. A client of a published port that has such an
//! address appears to the container under a dummy address, because replies would not reach it otherwise.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;
use vswitch_proto::id::PortId;

use super::super::{dummy_routes, routes, static_routes};
use super::{Tables, View};
use crate::{Container, Interface, Network, Uplink};
use vswitch_datapath::tables::Prefixes;

/// Sets the entries of all ports in one network namespace.
pub(super) fn set(view: View<'_>, group: &[&Container], tables: &mut Tables) {
    for container in group {
        let second_target = dummy_routes::second_target(view, group, container);
        for (port, prefixes) in of_container(view, group, container) {
            if prefixes.is_empty() {
                tables.detours.remove(&port);
            } else {
                tables.detours.insert(port, Arc::new(prefixes));
            }

            if second_target == Some(port) {
                tables.second_targets.insert(port);
            } else {
                tables.second_targets.remove(&port);
            }
        }
    }
}

/// Returns the detours of each port of a container. `group` lists all containers in its network namespace.
pub(in crate::plan) fn of_container(
    view: View<'_>,
    group: &[&Container],
    container: &Container,
) -> Vec<(PortId, Prefixes)> {
    let endpoints = group.iter().flat_map(|container| view.local.endpoints_of(&container.id));
    let members =
        endpoints.filter_map(|endpoint| Some((view.member(endpoint)?, view.network(&endpoint.network)?)));
    let members: Vec<(&Interface, &Network)> = members.collect();
    let defaults = routes(view, &container.id);

    let mut detours = Vec::new();
    for (_, interface) in view.interfaces_of(&container.id) {
        let elsewhere = defaults.iter().filter(|route| route.interface != interface.name());
        let elsewhere = elsewhere.map(|route| everything(route.gateway.is_ipv6()));
        let of_networks = members
            .iter()
            .flat_map(|(member, network)| reached(view, member, network, member.port == interface.port));
        let prefixes = elsewhere.chain(foreign_routes(view, container)).chain(of_networks);
        detours.push((interface.port, prefixes.collect()));
    }
    detours
}

/// Returns the prefixes that a container may route through the networks of other drivers.
fn foreign_routes(view: View<'_>, container: &Container) -> Vec<IpNet> {
    if !container.has_unknown_routes() {
        return Vec::new();
    }
    match view.foreign_routes.get(&container.id) {
        Some(observed) => observed.clone(),
        None => vec![everything(false), everything(true)],
    }
}

/// Returns the prefixes that a container reaches through one of its interfaces, apart from the default route. For the port's own
/// interface (`is_own`), these are only the static routes that lead to a router other than the gateway.
fn reached(view: View<'_>, interface: &Interface, network: &Network, is_own: bool) -> Vec<IpNet> {
    let mut routes = static_routes(view, network, interface);
    routes.retain(|route| !is_own || network.pools.iter().all(|pool| pool.gateway != route.gateway));
    let mut prefixes: Vec<IpNet> = routes.iter().map(|route| route.destination).collect();

    if !is_own {
        prefixes.extend(network.pools.iter().map(|pool| pool.subnet));
        // The LAN's router may advertise any IPv6 prefix.
        let is_advertised =
            network.uplink() == Uplink::Lan && network.kind.has_addresses() && network.pool(true).is_none();
        if is_advertised {
            prefixes.push(everything(true));
        }
    }
    prefixes
}

fn everything(is_ipv6: bool) -> IpNet {
    IpNet::new_assert(if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }, 0)
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::options::{EXTERNAL_DRIVER_OPTION, ROUTE_OPTION};

    use crate::View;
    use crate::plan::{Settings, tables};
    use crate::testing::{Lab, pool, to};

    #[test]
    fn other_interfaces_and_routers_take_addresses_away_from_a_gateway() {
        let mut lab = Lab::new();
        let first = lab.create("first", |r| {
            r.pools = vec![pool("10.1.0.0/24")];
            r.options.insert(ROUTE_OPTION.into(), "10.7.0.0/16=10.1.0.7,10.8.0.0/16=10.1.0.1".into());
        });
        let second = lab
            .create("second", |r| (r.ipv6, r.pools) = (true, vec![pool("10.2.0.0/24"), pool("fd02::/64")]));
        let third = lab.create("third", |r| {
            r.pools = vec![pool("10.3.0.0/24")];
            r.options.insert(EXTERNAL_DRIVER_OPTION.into(), "other".into());
        });
        let [first, second, third] = [first, second, third].map(Result::unwrap);
        let c = lab.run("c", vec![to(third), to(first), to(second)]).unwrap();
        lab.run("alone", vec![to(second)]).unwrap();
        let detours = tables(View::alone(&lab.state), &Settings { mtu: 1500, underlay_mtu: 1500 }).detours;
        assert_eq!(detours.len(), 2);
        for (network, address, is_detour, why) in [
            (first, "192.0.2.1", false, "it has the IPv4 default route"),
            (second, "192.0.2.1", true, "another interface has the IPv4 default route"),
            (second, "2001:db8::1", false, "it has the IPv6 default route"),
            (first, "10.2.0.9", true, "the subnet of another network"),
            (first, "10.3.0.9", true, "the subnet of a third-party driver"),
            (first, "10.7.0.9", true, "a route through a container"),
            (first, "10.8.0.9", false, "a route through the gateway"),
        ] {
            let port = lab.interface(c, network).port;
            assert_eq!(detours[&port].contains(address.parse().unwrap()), is_detour, "{why}");
        }
    }
}
