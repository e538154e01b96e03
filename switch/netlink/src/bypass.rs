//! Finds the destinations that a namespace may reach without passing a certain gateway.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::RouteMessage;
use vswitch_proto::id::MacAddr;
use vswitch_sys::netns::NetNs;

use super::{
    NetlinkError, destination_of, gateway_of, interface_of, is_default, is_special, list_all_routes,
    list_links, visit,
};

/// The destinations of the IPv4 and the IPv6 default route.
pub const ALL_DESTINATIONS: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0),
];

/// Lists the prefixes that a namespace may not route to one of the `gateways` on the interface `mac`, in ascending order.
///
/// The routes of all tables count, whatever their metrics, because rules and firewall marks can select any of them.
pub fn routes_bypassing(ns: &NetNs, mac: MacAddr, gateways: &[IpAddr]) -> Result<Vec<IpNet>, NetlinkError> {
    visit(ns, async |handle| {
        let links = list_links(&handle).await?;
        let Some(link) = links.iter().find(|link| link.mac == Some(mac)) else {
            return Ok(ALL_DESTINATIONS.into());
        };

        let uses_gateway = |route: &RouteMessage| {
            interface_of(route) == Some(link.index)
                && gateway_of(route).is_some_and(|ip| gateways.contains(&ip))
        };
        let routes = list_all_routes(&handle).await?;
        let (own, others): (Vec<_>, Vec<_>) = routes.into_iter().partition(uses_gateway);

        let mut prefixes: Vec<IpNet> = others.iter().filter_map(destination).collect();
        for all in ALL_DESTINATIONS {
            if !own.iter().any(|route| is_default(route) && destination(route) == Some(all)) {
                prefixes.push(all);
            }
        }

        prefixes.sort_unstable();
        prefixes.dedup();
        Ok(prefixes)
    })
}

/// Returns a route's destination, unless it is a loopback, link-local or multicast prefix.
fn destination(route: &RouteMessage) -> Option<IpNet> {
    if route.header.destination_prefix_length != 0 {
        return destination_of(route).filter(|prefix| !is_special(prefix));
    }

    let [ipv4, ipv6] = ALL_DESTINATIONS;
    Some(if route.header.address_family == AddressFamily::Inet { ipv4 } else { ipv6 })
}
