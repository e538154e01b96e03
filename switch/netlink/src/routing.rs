//! Sets the addresses and routes that a topology file gives a lab's node.
//!
//! A node can have hundreds of routes, so the requests are sent in batches, and only for what differs. The kernel stores
//! [`ORIGIN`] with each address and route, which tells them apart from those that the node has added itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;
use std::{fs, io};

use ipnet::{IpNet, Ipv4Net};
use vswitch_proto::api::Routing;
use vswitch_sys::netlink::{REQUEST, attribute, dump, encode, message, route_socket, send_all};
use vswitch_sys::netns::NetNs;

use super::{Link, NetlinkError, ROUTE_METRIC, ipv6, list_links, visit};

/// Value of `rtm_protocol` and `IFA_PROTO`. It is unassigned in include/uapi/linux/rtnetlink.h.
const ORIGIN: u8 = 87;

/// The routing table for forwarded packets, and the priority of its rule, which directly precedes that of the main table.
const TRANSIT_TABLE: u8 = 87;
const TRANSIT_PRIORITY: u32 = 32_765;

// From include/uapi/linux/if_addr.h, rtnetlink.h and fib_rules.h.
const IFA_PROTO: u16 = 11;
const IFA_F_NODAD: u8 = 2;
const RTNH_F_ONLINK: u32 = 4;
const FRA_IIFNAME: u16 = 3;
const FRA_PRIORITY: u16 = 6;
const FR_ACT_TO_TBL: u8 = 1;
const FIB_RULE_INVERT: u32 = 2;

const CREATE: u16 = REQUEST | (libc::NLM_F_CREATE | libc::NLM_F_EXCL) as u16;
const REPLACE: u16 = REQUEST | (libc::NLM_F_CREATE | libc::NLM_F_REPLACE) as u16;

/// Sizes of `struct ifaddrmsg` and `struct rtmsg`.
const ADDRESS_HEADER_BYTES: usize = 8;
const ROUTE_HEADER_BYTES: usize = 12;

const IP_FORWARD: &str = "/proc/sys/net/ipv4/ip_forward";

/// The interfaces to configure, by name.
type Links<'a> = BTreeMap<&'a str, &'a Link>;

/// Replaces what an earlier call has set on `interfaces`. It skips the interfaces that are missing, and the routes through those
/// that are down. Returns a warning for each IPv6 address that the kernel refuses, because IPv6 may be off.
pub fn set_routing(
    ns: &NetNs,
    interfaces: &[String],
    routing: &Routing,
) -> Result<Vec<String>, NetlinkError> {
    visit(ns, async |handle| {
        let all = list_links(&handle).await?;
        let own = all.iter().filter(|link| interfaces.contains(&link.name));
        let links: Links<'_> = own.map(|link| (link.name.as_str(), link)).collect();
        let socket = route_socket().map_err(NetlinkError::Socket)?;

        // Addresses come first, because an interface loses its routes with its last address.
        let mut warnings = Vec::new();
        let added =
            set_addresses(&socket, &links, routing, &mut warnings).map_err(failed("the addresses"))?;
        set_routes(&socket, &links, routing).map_err(failed("the routes"))?;
        if routing.forwarding {
            fs::write(IP_FORWARD, "1").map_err(failed("net.ipv4.ip_forward"))?;
        }

        ipv6::wait_until_local(&handle, &added).await;
        Ok(warnings)
    })
}

fn failed(object: &str) -> impl FnOnce(io::Error) -> NetlinkError {
    move |source| NetlinkError::Request { what: format!("setting {object}"), source }
}

/// Returns the addresses that it has added to interfaces that are up.
fn set_addresses(
    socket: &OwnedFd,
    links: &Links<'_>,
    routing: &Routing,
    warnings: &mut Vec<String>,
) -> io::Result<Vec<IpNet>> {
    let listed = dump(socket, libc::RTM_GETADDR, &[0; ADDRESS_HEADER_BYTES])?;
    let mut stale: BTreeSet<Address> = listed.iter().filter_map(|body| Address::parse(body)).collect();
    stale.retain(|address| links.values().any(|link| link.index == address.index));

    let mut missing = Vec::new();
    for wanted in &routing.addresses {
        let Some(link) = links.get(wanted.interface.as_str()) else { continue };
        let address = Address { index: link.index, prefix: wanted.address };
        if !stale.remove(&address) {
            missing.push((link, address));
        }
    }

    // Removing an IPv4 address also removes the later ones in its subnet, so the new ones must follow.
    let removals = stale.iter().map(|address| address.request([libc::RTM_DELADDR, REQUEST]));
    perform(socket, removals.collect(), libc::EADDRNOTAVAIL)?;

    let additions = missing.iter().map(|(_, address)| address.request([libc::RTM_NEWADDR, CREATE]));
    let mut errors = send_all(socket, additions.collect())?;

    let mut added = Vec::new();
    for (position, (link, Address { prefix, .. })) in missing.into_iter().enumerate() {
        match errors.remove(&position) {
            None => added.extend(link.up.then_some(prefix)),
            // The node has added this address itself.
            Some(error) if error.raw_os_error() == Some(libc::EEXIST) => {}
            Some(error) if prefix.addr().is_ipv4() => return Err(error),
            Some(error) => warnings
                .push(format!("cannot add {prefix} to {}, on which IPv6 may be off: {error}", link.name)),
        }
    }
    Ok(added)
}

fn set_routes(socket: &OwnedFd, links: &Links<'_>, routing: &Routing) -> io::Result<()> {
    let mut question = [0; ROUTE_HEADER_BYTES];
    question[0] = libc::AF_INET as u8;
    let listed = dump(socket, libc::RTM_GETROUTE, &question)?;
    let mut stale: BTreeSet<Route> = listed.iter().filter_map(|body| Route::parse(body)).collect();
    stale.retain(|route| links.values().any(|link| link.index == route.index));

    let mut requests = Vec::new();
    for wanted in &routing.routes {
        let Some(link) = links.get(wanted.interface.as_str()).filter(|link| link.up) else { continue };
        let route = Route {
            table: if wanted.transit_only { TRANSIT_TABLE } else { libc::RT_TABLE_MAIN },
            destination: wanted.destination,
            gateway: wanted.gateway,
            index: link.index,
        };
        if !stale.remove(&route) {
            requests.push(route.request([libc::RTM_NEWROUTE, REPLACE]));
        }
    }

    // Removals come last, so that no packet takes the default route meanwhile. A route that was replaced is already gone.
    requests.extend(stale.iter().map(|route| route.request([libc::RTM_DELROUTE, REQUEST])));
    perform(socket, requests, libc::ESRCH)?;

    if routing.routes.iter().any(|route| route.transit_only) {
        perform(socket, vec![transit_rule()], libc::EEXIST)?;
    }
    Ok(())
}

/// Sends requests, and returns the first error other than `harmless`.
fn perform(socket: &OwnedFd, requests: Vec<Vec<u8>>, harmless: i32) -> io::Result<()> {
    let mut errors = send_all(socket, requests)?.into_values();
    errors.find(|error| error.raw_os_error() != Some(harmless)).map_or(Ok(()), Err)
}

/// Builds the request of `ip rule add not iif lo lookup TABLE`.
fn transit_rule() -> Vec<u8> {
    let body = [
        vec![libc::AF_INET as u8, 0, 0, 0, TRANSIT_TABLE, 0, 0, FR_ACT_TO_TBL],
        FIB_RULE_INVERT.to_ne_bytes().into(),
        encode(FRA_IIFNAME, b"lo\0"),
        encode(FRA_PRIORITY, &TRANSIT_PRIORITY.to_ne_bytes()),
    ];
    message([libc::RTM_NEWRULE, CREATE], &body.concat())
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Address {
    index: u32,
    prefix: IpNet,
}

impl Address {
    /// Returns `None` for an address with another origin.
    fn parse(body: &[u8]) -> Option<Address> {
        let (&[_, length, _, _, index @ ..], attributes) =
            body.split_first_chunk::<ADDRESS_HEADER_BYTES>()?;
        if attribute(attributes, IFA_PROTO)? != [ORIGIN] {
            return None;
        }

        let bytes = attribute(attributes, libc::IFA_ADDRESS)?;
        let ip = match <[u8; 4]>::try_from(bytes) {
            Ok(octets) => IpAddr::from(octets),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
        };
        Some(Address { index: u32::from_ne_bytes(index), prefix: IpNet::new(ip, length).ok()? })
    }

    fn request(&self, kind: [u16; 2]) -> Vec<u8> {
        let (family, flags, octets) = match self.prefix.addr() {
            IpAddr::V4(ip) => (libc::AF_INET, 0, ip.octets().to_vec()),
            IpAddr::V6(ip) => (libc::AF_INET6, IFA_F_NODAD, ip.octets().to_vec()),
        };
        let body = [
            vec![family as u8, self.prefix.prefix_len(), flags, libc::RT_SCOPE_UNIVERSE],
            self.index.to_ne_bytes().into(),
            encode(libc::IFA_LOCAL, &octets),
            encode(libc::IFA_ADDRESS, &octets),
            encode(IFA_PROTO, &[ORIGIN]),
        ];
        message(kind, &body.concat())
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    table: u8,
    destination: Ipv4Net,
    gateway: Ipv4Addr,
    index: u32,
}

impl Route {
    /// Returns `None` for a route with another origin.
    fn parse(body: &[u8]) -> Option<Route> {
        let (&[_, length, _, _, table, origin, ..], attributes) =
            body.split_first_chunk::<ROUTE_HEADER_BYTES>()?;
        if origin != ORIGIN {
            return None;
        }

        let word = |kind| <[u8; 4]>::try_from(attribute(attributes, kind)?).ok();
        Some(Route {
            table,
            destination: Ipv4Net::new(word(libc::RTA_DST).unwrap_or_default().into(), length).ok()?,
            gateway: word(libc::RTA_GATEWAY)?.into(),
            index: u32::from_ne_bytes(word(libc::RTA_OIF)?),
        })
    }

    fn request(&self, kind: [u16; 2]) -> Vec<u8> {
        let body = [
            vec![libc::AF_INET as u8, self.destination.prefix_len(), 0, 0],
            vec![self.table, ORIGIN, libc::RT_SCOPE_UNIVERSE, libc::RTN_UNICAST],
            // The interface may get its address only later, from the node's own commands.
            RTNH_F_ONLINK.to_ne_bytes().into(),
            encode(libc::RTA_DST, &self.destination.network().octets()),
            encode(libc::RTA_GATEWAY, &self.gateway.octets()),
            encode(libc::RTA_OIF, &self.index.to_ne_bytes()),
            // With a metric, the node can add its own route to the same destination, which then takes precedence.
            encode(libc::RTA_PRIORITY, &ROUTE_METRIC.to_ne_bytes()),
        ];
        message(kind, &body.concat())
    }
}
