//! Looks up the route that the kernel would use for a destination, like `ip route get`.

use std::net::IpAddr;

use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage};
use rtnetlink::RouteMessageBuilder;
use vswitch_proto::id::MacAddr;

use super::{Link, NetlinkError, collect, errno, gateway_of, get_links, link_of, request, visit};
use vswitch_sys::netns::NetNs;

/// The outgoing interface and next hop for a destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedRoute {
    pub link: Link,
    /// Address of the next-hop router, or the destination itself if it is directly connected.
    pub next_hop: IpAddr,
    /// Source address that the kernel would use.
    pub source: Option<IpAddr>,
    /// MAC address of the next hop, if the kernel knows it already.
    pub neighbor: Option<MacAddr>,
}

/// Queries the kernel for the route to an address. Returns `None` if there is no route.
pub fn resolve_route(ns: &NetNs, to: IpAddr) -> Result<Option<ResolvedRoute>, NetlinkError> {
    visit(ns, async |handle| {
        let query = match to {
            IpAddr::V4(ip) => {
                RouteMessageBuilder::<std::net::Ipv4Addr>::new().destination_prefix(ip, 32).build()
            }
            IpAddr::V6(ip) => {
                RouteMessageBuilder::<std::net::Ipv6Addr>::new().destination_prefix(ip, 128).build()
            }
        };
        let routes = match collect(handle.route().get(query).execute()).await {
            Err(e) if is_unreachable(errno(&e)) => return Ok(None),
            found => found.map_err(request(|| format!("looking up the route to {to}")))?,
        };
        let Some(route) = routes.first() else { return Ok(None) };
        let Some((index, next_hop)) = hop(route, to) else { return Ok(None) };
        let source = route.attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::PrefSource(RouteAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
            RouteAttribute::PrefSource(RouteAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
            _ => None,
        });
        let links = collect(get_links(&handle).match_index(index).execute()).await;
        let links = links.map_err(request(|| "querying an interface".into()))?;
        let Some(link) = links.into_iter().next().map(link_of) else { return Ok(None) };
        let neighbors = collect(handle.neighbours().get().execute()).await;
        let neighbors = neighbors.map_err(request(|| "listing neighbors".into()))?;
        let neighbor = neighbors.iter().filter(|known| known.header.ifindex == index);
        let neighbor = neighbor.filter_map(known).find(|(ip, _)| *ip == next_hop).map(|(_, mac)| mac);
        Ok(Some(ResolvedRoute { link, next_hop, source, neighbor }))
    })
}

fn is_unreachable(errno: Option<i32>) -> bool {
    matches!(
        errno,
        Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL | libc::EAFNOSUPPORT)
    )
}

/// Returns a route's outgoing interface and its next hop toward `to`.
fn hop(route: &RouteMessage, to: IpAddr) -> Option<(u32, IpAddr)> {
    let interface = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    })?;
    Some((interface, route.attributes.iter().find_map(gateway_of).unwrap_or(to)))
}

/// Returns the IP and MAC address of a neighbor entry, if it is resolved.
pub(super) fn known(message: &NeighbourMessage) -> Option<(IpAddr, MacAddr)> {
    if matches!(message.header.state, NeighbourState::Failed | NeighbourState::Incomplete) {
        return None;
    }
    let ip = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
        _ => None,
    });
    let mac = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLocalAddress(bytes) => bytes.as_slice().try_into().ok().map(MacAddr),
        _ => None,
    });
    ip.zip(mac)
}
