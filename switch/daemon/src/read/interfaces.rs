//! Describes a container's interfaces for the plugins of its container runtime.
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods)]

use std::net::IpAddr;

use ipnet::IpNet;
use vswitch_proto::api::{Interface, InterfaceAddress, Interfaces};
use vswitch_proto::command::ContainerKind;

use super::view::{netns_path, sandbox};
use crate::host::interface::docker::has_default_route;
use vswitch_state::names::{name_server, name_server_of};
use vswitch_state::plan::{self, Settings};
use vswitch_state::{Container, Endpoint, Network, Phase, View};

/// Describes a container's interfaces in order, including those whose address lease is not in effect. `pid` is the ID of the
/// container's init process.
pub fn interfaces(view: View<'_>, container: &Container, pid: u32, settings: &Settings) -> Interfaces {
    let mut routes = plan::routes(view, &container.id);
    if let Some(owner) = container.owner() {
        routes.retain(|route| has_default_route(view, container, owner, route.gateway.is_ipv6()));
    }

    let connected = view.local.endpoints_of(&container.id).filter_map(|e| Some((e, e.interface.as_ref()?)));
    let describe = |(endpoint, interface): (&Endpoint, &vswitch_state::Interface)| {
        let interface = &view.local.used_interface(endpoint, interface);
        let network = view.network(&endpoint.network);
        let name = interface.name();
        let leads = |route: &&plan::DefaultRoute| !interface.is_bare && route.interface == name;
        let attachment = container.attachment(&endpoint.network);
        let static_routes = network.iter().flat_map(|network| plan::static_routes(view, network, interface));

        Interface {
            network: network.map(|network| network.name.clone()),
            network_id: endpoint.network,
            endpoint_id: endpoint.id,
            mac: interface.mac,
            mtu: network.map_or(0, |network| settings.mtu_of(view, network)),
            addresses: network.map(|network| addresses(view, network, interface)).unwrap_or_default(),
            gateways: routes.iter().filter(leads).map(|route| route.gateway).collect(),
            // A route in the API needs a next hop.
            routes: static_routes.filter(|route| !route.gateway.is_unspecified()).collect(),
            name_server: view.interface(endpoint).and(network).and_then(name_server_of),
            problems: Vec::new(),
            is_bare: interface.is_bare,
            origin: attachment.map(|attachment| attachment.origin.clone()).unwrap_or_default(),
            name,
        }
    };

    Interfaces {
        running: container.phase == Phase::Running,
        sandbox: match &container.kind {
            ContainerKind::Adopted(spec) if container.is_live() => netns_path(&spec.source),
            _ => sandbox(container, pid),
        },
        name_server: name_server(view, &container.id),
        interfaces: connected.map(describe).collect(),
    }
}

fn addresses(
    view: View<'_>,
    network: &Network,
    interface: &vswitch_state::Interface,
) -> Vec<InterfaceAddress> {
    let describe = |ip: IpAddr| {
        let pool = network.pool(ip.is_ipv6())?;
        let address = IpNet::new(ip, pool.subnet.prefix_len()).ok()?;
        let gateway = if ip.is_ipv4() { view.ipv4_router(network, interface) } else { Some(pool.gateway) };
        Some(InterfaceAddress { address, gateway: gateway.filter(|_| !network.internal) })
    };
    interface.addresses().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::Attachment;
    use vswitch_state::testing::{Lab, to};

    use super::*;

    #[test]
    fn interfaces_are_described_with_their_way_out() {
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        let closed = lab.create("closed", |request| request.internal = true).unwrap();
        let other = lab.create("other", |_| ()).unwrap();
        let named = Attachment { interface: "net1".parse().ok(), ..to(bridge) };
        let bare = Attachment { is_bare: true, ..to(other) };
        let c = lab.run("c", vec![to(closed), named, bare]).unwrap();
        let settings = Settings { mtu: 1400, underlay_mtu: 1500 };
        let found = interfaces(View::alone(&lab.state), lab.state.container(&c).unwrap(), 7, &settings);
        assert!(found.running && found.sandbox == "/proc/7/ns/net");
        assert_eq!(found.name_server, Some([172, 17, 0, 1].into()));
        let names: Vec<&str> = found.interfaces.iter().map(|interface| interface.name.as_str()).collect();
        assert_eq!(names, ["eth0", "net1", "eth2"]);
        let [inside, outside, bare] = &found.interfaces[..] else { panic!("{found:?}") };
        assert_eq!((inside.addresses[0].gateway, inside.gateways.len()), (None, 0));
        assert_eq!(outside.gateways, [IpAddr::from([172, 17, 0, 1])]);
        assert_eq!((outside.addresses[0].address.to_string().as_str(), outside.mtu), ("172.17.0.2/16", 1400));
        assert!(bare.is_bare && bare.addresses.len() == 1 && bare.gateways.is_empty());
        // Each network has its own DNS server, which exists as long as the network does.
        let gateway = |network| lab.state.network(&network).unwrap().ipv4_gateway().map(IpAddr::V4);
        assert_eq!([inside, outside].map(|found| found.name_server), [closed, bridge].map(gateway));
        assert_eq!(bare.name_server, None);
    }
}
