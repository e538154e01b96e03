//! Reads the current interfaces of a namespace, with their addresses, routes and neighbors.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteType};

use vswitch_proto::id::MacAddr;

use super::{
    Link, NetlinkError, Route, collect, destination_of, gateway_of, get_links, link_of, list_routes, request,
    resolved_route, visit,
};
use vswitch_sys::netns::NetNs;

/// An interface with its settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Present {
    pub link: Link,
    /// Addresses with their prefix lengths, link-local ones included.
    pub addresses: Vec<IpNet>,
    /// Next hops of the default routes through the interface. A route without a next hop is listed as the unspecified address.
    pub gateways: Vec<IpAddr>,
    /// Other routes through the interface that have a next hop.
    pub routes: Vec<Route>,
    /// Resolved neighbors on the interface, with their MAC addresses.
    pub neighbors: Vec<(IpAddr, MacAddr)>,
}

/// Reads all interfaces of a namespace.
pub fn present(ns: &NetNs) -> Result<Vec<Present>, NetlinkError> {
    visit(ns, async |handle| {
        let links = collect(get_links(&handle).execute()).await;
        let links = links.map_err(request(|| "listing interfaces".into()))?;
        let assigned = collect(handle.address().get().execute()).await;
        let assigned = assigned.map_err(request(|| "listing addresses".into()))?;
        let mut routes = list_routes(&handle, AddressFamily::Inet).await?;
        routes.extend(list_routes(&handle, AddressFamily::Inet6).await?);
        let neighbors = collect(handle.neighbours().get().execute()).await;
        let neighbors = neighbors.map_err(request(|| "listing neighbors".into()))?;
        let neighbors_on = |index| neighbors.iter().filter(move |known| known.header.ifindex == index);
        let of = |link: Link| Present {
            addresses: assigned.iter().filter(|a| a.header.index == link.index).filter_map(address).collect(),
            gateways: routes.iter().filter_map(|route| default_gateway(route, link.index)).collect(),
            routes: routes.iter().filter_map(|route| indirect_route(route, link.index)).collect(),
            neighbors: neighbors_on(link.index).filter_map(resolved_route::known).collect(),
            link,
        };
        Ok(links.into_iter().map(link_of).map(of).collect())
    })
}

/// Returns the local address in a message, as opposed to a point-to-point peer's address.
fn address(message: &AddressMessage) -> Option<IpNet> {
    let attributes = || message.attributes.iter();
    let local = attributes().find_map(|attribute| match attribute {
        AddressAttribute::Local(ip) => Some(*ip),
        _ => None,
    });
    let any = || {
        attributes().find_map(|attribute| match attribute {
            AddressAttribute::Address(ip) => Some(*ip),
            _ => None,
        })
    };
    IpNet::new(local.or_else(any)?, message.header.prefix_len).ok()
}

/// Returns the next hop of a route if it is a default route through this interface.
fn default_gateway(route: &RouteMessage, interface: u32) -> Option<IpAddr> {
    let is_default = route.header.destination_prefix_length == 0
        && route.header.kind == RouteType::Unicast
        && leads_through(route, interface);
    let unspecified = || match route.header.address_family {
        AddressFamily::Inet => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        _ => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    is_default.then(|| route.attributes.iter().find_map(gateway_of).unwrap_or_else(unspecified))
}

/// Converts a route message if it describes a non-default route through this interface that has a next hop.
fn indirect_route(route: &RouteMessage, interface: u32) -> Option<Route> {
    let destination = destination_of(route).filter(|_| leads_through(route, interface))?;
    let next_hop = route.attributes.iter().find_map(gateway_of)?;
    let metric = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Priority(metric) => Some(*metric),
        _ => None,
    });
    Some(Route { destination, next_hop: Some(next_hop), metric })
}

fn leads_through(route: &RouteMessage, interface: u32) -> bool {
    route.attributes.iter().any(|a| matches!(a, RouteAttribute::Oif(oif) if *oif == interface))
}
