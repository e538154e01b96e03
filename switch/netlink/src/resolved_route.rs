//! Looks up the route that the kernel would use for a destination, like `ip route get`.

use std::net::IpAddr;

use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{RouteAttribute, RouteMetric, RouteType};
use vswitch_proto::id::MacAddr;

use super::{
    Link, NetlinkError, errno, find_at, gateway_of, interface_of, ip_in, list, look_up_route, request, visit,
};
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
        let routes = match look_up_route(&handle, None, to).await {
            Err(e) if is_unreachable(errno(&e)) => return Ok(None),
            found => found.map_err(request(|| format!("looking up the route to {to}")))?,
        };
        let Some(route) = routes.first() else { return Ok(None) };
        let Some(index) = interface_of(route) else { return Ok(None) };

        let next_hop = gateway_of(route).unwrap_or(to);
        let source = attribute!(route, RouteAttribute::PrefSource).and_then(ip_in);
        let Some(link) = find_at(&handle, index).await? else { return Ok(None) };

        let neighbors = list(handle.neighbour().dump().execute(), "neighbors").await?;
        let neighbor = neighbors.iter().filter(|known| known.header.ifindex == index);
        let neighbor = neighbor.filter_map(known).find(|(ip, _)| *ip == next_hop).map(|(_, mac)| mac);

        Ok(Some(ResolvedRoute { link, next_hop, source, neighbor }))
    })
}

/// The MTU of the route to a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteMtu {
    pub mtu: u32,
    pub destination: IpAddr,
    /// Name of the outgoing interface.
    pub interface: String,
}

/// Returns the smallest MTU of the routes from a local address to other hosts, or `None` if none of them has a route. An MTU that
/// the kernel has learned from an ICMP error is ignored, because it is temporary and easily forged.
pub fn route_mtu(ns: &NetNs, from: IpAddr, to: &[IpAddr]) -> Result<Option<RouteMtu>, NetlinkError> {
    visit(ns, async |handle| {
        let mut mtus = Vec::new();
        for &to in to {
            if from.is_ipv4() != to.is_ipv4() {
                continue;
            }
            let routes = match look_up_route(&handle, Some(from), to).await {
                Err(e) if is_unreachable(errno(&e)) => continue,
                found => found.map_err(request(|| format!("looking up the route to {to}")))?,
            };

            let Some(route) = routes.iter().find(|route| route.header.kind == RouteType::Unicast) else {
                continue;
            };
            let Some(index) = interface_of(route) else { continue };
            let Some(link) = find_at(&handle, index).await? else { continue };

            let is_learned =
                attribute!(route, RouteAttribute::CacheInfo).is_some_and(|info| info.expires != 0);
            let metrics = attribute!(route, RouteAttribute::Metrics).filter(|_| !is_learned);
            let of_route = metrics.into_iter().flatten().filter_map(|metric| match metric {
                RouteMetric::Mtu(mtu) => Some(*mtu),
                _ => None,
            });
            mtus.push(RouteMtu {
                mtu: of_route.fold(link.mtu, u32::min),
                destination: to,
                interface: link.name,
            });
        }

        Ok(mtus.into_iter().min_by_key(|route| route.mtu))
    })
}

fn is_unreachable(errno: Option<i32>) -> bool {
    matches!(
        errno,
        Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL | libc::EAFNOSUPPORT)
    )
}

/// Returns the IP and MAC address of a neighbor entry, if it is resolved.
pub(super) fn known(message: &NeighbourMessage) -> Option<(IpAddr, MacAddr)> {
    if message.header.state.intersects(NeighbourState::Failed | NeighbourState::Incomplete) {
        return None;
    }
    let ip = match attribute!(message, NeighbourAttribute::Destination)? {
        NeighbourAddress::Inet(ip) => IpAddr::V4(*ip),
        NeighbourAddress::Inet6(ip) => IpAddr::V6(*ip),
        _ => return None,
    };
    let mac = attribute!(message, NeighbourAttribute::LinkLayerAddress)?;
    Some((ip, MacAddr(mac.as_slice().try_into().ok()?)))
}
