//! Reads and watches the addresses, interfaces and routes of a network namespace, normally the host's.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, AddressScope,
};
use netlink_packet_route::link::{LinkAttribute, LinkInfo, LinkLayerType, LinkMessage};
use netlink_packet_route::route::{
    RouteAttribute, RouteMessage, RouteNextHopAttribute, RouteProtocol, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::NetlinkPayload;
use rtnetlink::sys::TokioSocket;
use tokio_stream::{Stream, StreamExt};

use super::docker_bridges::{self, BridgeRoute};
use super::{
    Lenient, Link, NetlinkError, RT_TABLE_LOCAL, address_of, destination_of, gateway_of, get_links,
    interface_of, ip_in, link_of, links, list, list_routes, metric_of, occupied_prefix, visit,
};
use vswitch_proto::address::is_host_link;
use vswitch_proto::id::MacAddr;
use vswitch_sys::netns::NetNs;

/// The local addresses of a network namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Addresses {
    /// Prefixes of all local addresses, including loopback, in ascending order.
    pub local: Vec<IpNet>,
    /// Broadcast addresses of the connected networks.
    pub broadcast: Vec<IpNet>,
    /// Addresses of the interfaces that vswitch created, with their MAC addresses and prefix lengths, in ascending order.
    pub on_ports: Vec<(MacAddr, IpNet)>,
    /// The primary address of the namespace. It is neither loopback nor link-local, and belongs to the default route's interface
    /// if possible.
    pub ipv4: Option<Ipv4Addr>,
    pub ipv6: Option<Ipv6Addr>,
    /// Next hops of the IPv6 default routes, in ascending order.
    pub ipv6_routers: Vec<IpAddr>,
    pub docker_routes: Vec<BridgeRoute>,
}

/// Reads the addresses of a namespace.
pub fn addresses(ns: &NetNs) -> Result<Addresses, NetlinkError> {
    let links = links(ns)?;
    visit(ns, async |handle| {
        let mut found = Addresses::default();
        let assigned = list(handle.address().dump().execute(), "addresses").await?;

        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let routes = list_routes(&handle, family).await?;
            for route in routes.iter().filter(|route| route.header.table == RT_TABLE_LOCAL) {
                match route.header.kind {
                    RouteType::Local | RouteType::Anycast => found.local.extend(destination_of(route)),
                    RouteType::Broadcast => found.broadcast.extend(destination_of(route)),
                    _ => {}
                }
            }

            let defaults = routes.iter().filter(|route| route.header.destination_prefix_length == 0);
            found.ipv6_routers.extend(defaults.flat_map(next_hops).filter(IpAddr::is_ipv6));

            found.docker_routes.extend(docker_bridges::routes(&routes, &links));

            let way_out = default_interface(&routes);
            let of_family = assigned.iter().filter(|address| address.header.family == family);
            let best = of_family.filter_map(|address| rank(address, way_out)).min();
            match best {
                Some((_, IpAddr::V4(ip))) => found.ipv4 = Some(ip),
                Some((_, IpAddr::V6(ip))) => found.ipv6 = Some(ip),
                None => {}
            }
        }

        let on_port = |address: &AddressMessage| {
            // Check the interface type too. An interface that another program created keeps the vswitch alias after it returns
            // from a container.
            let mut ports = links.iter().filter(|link| link.is_ours && link.is_port());
            let link = ports.find(|link| link.index == address.header.index)?;
            Some((link.mac?, address_of(address)?))
        };
        found.on_ports = assigned.iter().filter_map(on_port).collect();

        found.local.sort_unstable();
        found.broadcast.sort_unstable();
        found.on_ports.sort_unstable();
        found.ipv6_routers.sort_unstable();
        Ok(found)
    })
}

/// Returns the next hops of a route. A multipath route has several.
fn next_hops(route: &RouteMessage) -> impl Iterator<Item = IpAddr> {
    let paths = attribute!(route, RouteAttribute::MultiPath).into_iter().flatten();
    let gateways = paths.filter_map(|path| attribute!(path, RouteNextHopAttribute::Gateway).and_then(ip_in));
    gateway_of(route).into_iter().chain(gateways)
}

/// An interface that a namespace could use to reach other hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Interface {
    pub index: u32,
    /// Whether the interface sends Ethernet frames. False for the loopback interface.
    pub is_ethernet: bool,
    pub is_bridge: bool,
    /// See [`Link::gro_bytes`].
    pub gro_bytes: u32,
    /// Whether the default route uses this interface.
    pub is_usual: bool,
}

/// Lists the interfaces of a namespace.
pub fn interfaces(ns: &NetNs) -> Result<Vec<Interface>, NetlinkError> {
    let links = links(ns)?;
    visit(ns, async |handle| {
        let mut usual = HashSet::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            usual.extend(default_interface(&list_routes(&handle, family).await?));
        }

        let interface = |link: &Link| Interface {
            index: link.index,
            is_ethernet: link.mac.is_some(),
            is_bridge: link.is_bridge,
            gro_bytes: link.gro_bytes,
            is_usual: usual.contains(&link.index),
        };
        Ok(links.iter().map(interface).collect())
    })
}

/// An address that other hosts can keep using: it is not loopback, link-local, tentative, deprecated or temporary (RFC 8981).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StableAddress {
    pub ip: IpAddr,
    /// Name of the interface that has the address.
    pub interface: String,
    /// Whether the interface is a hardware device, as opposed to a loopback, bridge, veth, tunnel or other virtual interface.
    pub is_physical: bool,
    /// Whether vswitch created the interface.
    pub is_ours: bool,
}

/// Lists the stable addresses of all interfaces that are up.
pub fn stable_addresses(ns: &NetNs) -> Result<Vec<StableAddress>, NetlinkError> {
    visit(ns, async |handle| {
        let links = list(get_links(&handle).execute(), "interfaces").await?;
        let links: Vec<_> = links.into_iter().map(|link| (is_physical(&link), link_of(link))).collect();
        let assigned = list(handle.address().dump().execute(), "addresses").await?;

        let stable = |address: &AddressMessage| {
            let ((_, index, is_deprecated, is_secondary), ip) = rank(address, None)?;
            let (is_physical, link) = links.iter().find(|(_, link)| link.index == index && link.up)?;
            let is_unsuitable = match ip {
                IpAddr::V4(ip) => ip.is_link_local(),
                // IFA_F_TEMPORARY is the same bit as IFA_F_SECONDARY.
                IpAddr::V6(_) => is_secondary,
            };
            (!is_deprecated && !is_unsuitable).then(|| StableAddress {
                ip,
                interface: link.name.clone(),
                is_physical: *is_physical,
                is_ours: link.is_ours,
            })
        };

        Ok(assigned.iter().filter_map(stable).collect())
    })
}

/// Whether an interface is a hardware device. Only virtual interfaces have a kind (`IFLA_INFO_KIND`).
fn is_physical(link: &LinkMessage) -> bool {
    let has_kind = |attribute: &LinkAttribute| match attribute {
        LinkAttribute::LinkInfo(info) => info.iter().any(|info| matches!(info, LinkInfo::Kind(_))),
        _ => false,
    };
    link.header.link_layer_type != LinkLayerType::Loopback && !link.attributes.iter().any(has_kind)
}

/// Returns a stream that yields whenever an address of the current namespace changes, or the route to its subnet, which appears only
/// when its interface is up. Must be called inside a tokio runtime.
pub fn address_changes() -> Result<impl Stream<Item = ()> + Send + Unpin, NetlinkError> {
    changes(&WAYS, |message| match message {
        RouteNetlinkMessage::NewRoute(route) | RouteNetlinkMessage::DelRoute(route) => {
            route.header.protocol == RouteProtocol::Kernel && occupied_prefix(route).is_some()
        }
        _ => true,
    })
}

/// Returns a stream that yields whenever an address or route is added or removed in the current namespace, which may change what
/// it can reach. Must be called inside a tokio runtime.
pub fn way_changes() -> Result<impl Stream<Item = ()> + Send + Unpin, NetlinkError> {
    let mut known = HashSet::new();
    changes(&WAYS, move |message| changes_way(message, &mut known))
}

/// Like [`way_changes`], but also yields when a routing rule changes, or when an interface for which `is_used` returns true
/// changes. Interfaces must be watched because the kernel does not announce the routes that it removes when an interface goes
/// down.
pub fn path_changes(
    is_used: impl Fn(u32) -> bool + Send + Unpin + 'static,
) -> Result<impl Stream<Item = ()> + Send + Unpin, NetlinkError> {
    use MulticastGroup::{Ipv4Rule, Ipv6Rule, Link};
    let mut known = HashSet::new();
    changes(&[&WAYS[..], &[Ipv4Rule, Ipv6Rule, Link]].concat(), move |message| match message {
        RouteNetlinkMessage::NewRule(_) | RouteNetlinkMessage::DelRule(_) => true,
        RouteNetlinkMessage::NewLink(link) | RouteNetlinkMessage::DelLink(link) => is_used(link.header.index),
        _ => changes_way(message, &mut known),
    })
}

const WAYS: [MulticastGroup; 4] = [
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
];

/// Subscribes to these netlink multicast groups. The returned stream yields when `matters` returns true for a message.
fn changes<F: FnMut(&RouteNetlinkMessage) -> bool + Send + Unpin + 'static>(
    groups: &[MulticastGroup],
    mut matters: F,
) -> Result<impl Stream<Item = ()> + Send + Unpin + use<F>, NetlinkError> {
    let (connection, _, messages) =
        rtnetlink::new_multicast_connection_with_socket::<Lenient<TokioSocket>>(groups)
            .map_err(NetlinkError::Socket)?;
    tokio::spawn(connection);
    Ok(messages.filter_map(move |received| {
        // The connection has failed, so changes may have been lost.
        let Ok((message, _)) = received else { return Some(()) };
        let is_change = match message.payload {
            NetlinkPayload::InnerMessage(message) => matters(&message),
            // Messages were lost, or could not be decoded.
            NetlinkPayload::Overrun(_) | NetlinkPayload::Error(_) => true,
            _ => false,
        };
        is_change.then_some(())
    }))
}

/// Whether a message reports a change to an address or route that is not link-local. `known` holds the addresses already
/// reported, because the kernel announces an address again whenever its lifetime is extended.
fn changes_way(message: &RouteNetlinkMessage, known: &mut HashSet<(u32, Option<IpAddr>)>) -> bool {
    let address = |message: &AddressMessage| {
        (message.header.index, attribute!(message, AddressAttribute::Address).copied())
    };
    let is_wide = |message: &AddressMessage| message.header.scope != AddressScope::Link;
    let is_of_link = |destination: IpNet| match destination.addr() {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_multicast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.is_multicast(),
    };

    match message {
        RouteNetlinkMessage::NewAddress(message) => is_wide(message) && known.insert(address(message)),
        RouteNetlinkMessage::DelAddress(message) => {
            known.remove(&address(message));
            is_wide(message)
        }
        RouteNetlinkMessage::NewRoute(route) | RouteNetlinkMessage::DelRoute(route) => {
            route.header.table != RT_TABLE_LOCAL && !destination_of(route).is_some_and(is_of_link)
        }
        _ => false,
    }
}

/// Returns the interface of the default route with the lowest metric.
fn default_interface(routes: &[RouteMessage]) -> Option<u32> {
    let defaults = routes.iter().filter(|route| {
        route.header.destination_prefix_length == 0 && route.header.kind == RouteType::Unicast
    });
    let ranked = defaults.filter_map(|route| Some((metric_of(route).unwrap_or(0), interface_of(route)?)));
    ranked.min().map(|(_, interface)| interface)
}

/// Sort key for choosing the primary address. Addresses on the default route's interface sort first. Ties are broken by interface
/// index, then by the deprecated flag, then by the secondary flag.
type Rank = (Reverse<bool>, u32, bool, bool);

/// Ranks an address as a candidate for the primary address; the lowest rank is best. Deprecated and secondary addresses rank
/// after the other addresses of their interface. Returns `None` if other hosts cannot use the address.
fn rank(address: &AddressMessage, way_out: Option<u32>) -> Option<(Rank, IpAddr)> {
    let flags = attribute!(address, AddressAttribute::Flags).copied().unwrap_or_else(AddressFlags::empty);
    let ip = address_of(address)?.addr();
    let header = &address.header;
    let has = |flag, short| flags.contains(flag) || header.flags.contains(short);
    let is_unusable = has(AddressFlags::Tentative, AddressHeaderFlags::Tentative)
        || has(AddressFlags::DadFailed, AddressHeaderFlags::DadFailed)
        || !matches!(header.scope, AddressScope::Universe | AddressScope::Site)
        || ip.is_loopback()
        || is_host_link(ip);
    let is_deprecated = has(AddressFlags::Deprecated, AddressHeaderFlags::Deprecated);
    let is_secondary = has(AddressFlags::Secondary, AddressHeaderFlags::Secondary);
    let rank = (Reverse(way_out == Some(header.index)), header.index, is_deprecated, is_secondary);
    (!is_unusable).then_some((rank, ip))
}
