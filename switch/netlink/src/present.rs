//! Reads the current interfaces of a namespace, with their addresses, routes and neighbors.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{RouteMessage, RouteType};

use vswitch_proto::id::MacAddr;

use super::{
    Link, NetlinkError, Route, address_of, destination_of, gateway_of, interface_of, list, list_all_routes,
    list_links, metric_of, resolved_route, visit,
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
        let links = list_links(&handle).await?;
        let assigned = list(handle.address().dump().execute(), "addresses").await?;
        let routes = list_all_routes(&handle).await?;
        let neighbors = list(handle.neighbour().dump().execute(), "neighbors").await?;

        let neighbors_on = |index| neighbors.iter().filter(move |known| known.header.ifindex == index);
        let of = |link: Link| Present {
            addresses: assigned
                .iter()
                .filter(|a| a.header.index == link.index)
                .filter_map(address_of)
                .collect(),
            gateways: routes.iter().filter_map(|route| default_gateway(route, link.index)).collect(),
            routes: routes.iter().filter_map(|route| indirect_route(route, link.index)).collect(),
            neighbors: neighbors_on(link.index).filter_map(resolved_route::known).collect(),
            link,
        };
        Ok(links.into_iter().map(of).collect())
    })
}

/// Returns the next hop of a route if it is a default route through this interface.
fn default_gateway(route: &RouteMessage, interface: u32) -> Option<IpAddr> {
    let is_default = route.header.destination_prefix_length == 0
        && route.header.kind == RouteType::Unicast
        && interface_of(route) == Some(interface);
    let unspecified = || match route.header.address_family {
        AddressFamily::Inet => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        _ => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    is_default.then(|| gateway_of(route).unwrap_or_else(unspecified))
}

/// Converts a route message if it describes a non-default route through this interface that has a next hop.
fn indirect_route(route: &RouteMessage, interface: u32) -> Option<Route> {
    let destination = destination_of(route).filter(|_| interface_of(route) == Some(interface))?;
    Some(Route { destination, next_hop: Some(gateway_of(route)?), metric: metric_of(route) })
}
