//! Filters the frames to and from the host's own port in a network ([`Network::host`]).
//!
//! A frame to a container affects only that container. A frame to the host could reach the sockets of vswitchd, which carry the
//! traffic of all networks. It could also reach the host's other addresses, or be routed elsewhere. The host therefore receives
//! only these frames:
//!
//! - ARP for the port's own address, and gratuitous ARP.
//! - TCP, UDP, SCTP or ICMP over IPv4 or IPv6, sent to the port's own address or to a multicast or broadcast address. Packets to
//!   the TCP and UDP ports of vswitchd are excluded.
//!
//! In a network without addresses, including a wire, the port's own addresses are those that the user has assigned to its
//! interface. Their subnets count as the network's subnets.
//!
//! The source address must be in the network, or in a prefix that the sender routes. The host would send its reply to any other
//! source through another interface, bypassing the egress rules. For the same reason, an ICMP error must quote a packet that was
//! sent into the network.
//!
//! Everything else is dropped ([`DropReason::GuardHost`](super::DropReason::GuardHost)). This includes VLAN-tagged frames and
//! other protocols, which might be tunnels that the host decapsulates. It also includes IPv4 options and IPv6 extension headers,
//! which might source-route a packet through the host. Only the first fragment of a packet is checked against the protocol and
//! port rules, because the packet cannot be reassembled without it.
//!
//! Packets from the host into the network must come from the port's own addresses (see [`guard`](super::guard), and [`is_own`]
//! for networks without addresses). So the host cannot route foreign packets into the network unless it masquerades them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6};

use super::guard::link_local_mac;
use crate::frame::Frame;
use crate::frame::headers::{IPV4_HEADER_BYTES_MIN, IPV6_HEADER_BYTES, PROTOCOL_TCP, PROTOCOL_UDP};
use crate::tables::{Network, Port, Tables};

const PROTOCOL_ICMP: u8 = 1;
const PROTOCOL_ICMPV6: u8 = 58;
const PROTOCOL_SCTP: u8 = 132;
const FRAGMENT: u8 = 44;
const FRAGMENT_HEADER_BYTES: usize = 8;

/// Returns whether the host may receive a frame from the network. Call this only if the host has a port in the network.
pub(super) fn admits(tables: &Tables, network: &Network, frame: &Frame<'_>) -> bool {
    let host = network.host.and_then(|id| tables.ports.get(&id));
    let Some(port) = host else { return false };
    let own = &Own { port, network, on_ports: &tables.outside.on_ports };

    let packet = frame.ethernet().payload();
    let parsed = match frame.ethernet().ethertype() {
        ETHERTYPE_ARP => return is_about(own, packet),
        ETHERTYPE_IPV4 => ipv4(own, packet),
        ETHERTYPE_IPV6 => ipv6(own, packet),
        _ => None,
    };
    let Some((source, transport)) = parsed else { return false };

    let is_inside = |ip| is_inside(own, frame.ethernet().source(), ip);
    is_inside(source) && transport.is_open(tables) && transport.stays(is_inside)
}

/// Returns whether the host itself originated a frame, instead of routing it for another machine. This check is used in networks
/// without IP addresses.
pub(super) fn is_own(tables: &Tables, network: &Network, frame: &Frame<'_>) -> bool {
    let host = network.host.and_then(|id| tables.ports.get(&id));
    let Some(port) = host else { return false };
    let own = Own { port, network, on_ports: &tables.outside.on_ports };

    let packet = frame.ethernet().payload();
    let source = match frame.ethernet().ethertype() {
        ETHERTYPE_IPV4 => packet.get(12..).and_then(|ip| ip.first_chunk::<4>()).map(|ip| IpAddr::from(*ip)),
        ETHERTYPE_IPV6 => packet.get(8..).and_then(|ip| ip.first_chunk::<16>()).map(|ip| IpAddr::from(*ip)),
        _ => None,
    };

    // Routers do not forward packets from link-local addresses.
    source.is_none_or(|ip| ip.is_unspecified() || is_ipv6_link_local(ip) || own.has(ip))
}

#[inline]
fn is_ipv6_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// The host's own port in a network, with the data needed to find the port's IP addresses.
struct Own<'t> {
    port: &'t Port,
    network: &'t Network,
    /// Addresses of all interfaces that connect the host to a network.
    on_ports: &'t [(MacAddr, IpNet)],
}

impl Own<'_> {
    /// Returns the IP addresses that the user has assigned to the host's interface. The result is empty if the network manages IP
    /// addresses itself.
    fn given(&self) -> impl Iterator<Item = IpNet> {
        let counts = !self.network.kind.has_addresses();
        let of_port = self.on_ports.iter().filter(move |(mac, _)| counts && *mac == self.port.mac);
        of_port.map(|(_, address)| *address)
    }

    fn has(&self, ip: IpAddr) -> bool {
        let Port { ipv4, ipv6, .. } = self.port;
        let is_registered = ipv4.map(IpAddr::V4) == Some(ip) || ipv6.map(IpAddr::V6) == Some(ip);
        is_registered || self.given().any(|address| address.addr() == ip)
    }

    fn subnets(&self) -> impl Iterator<Item = IpNet> {
        self.network.names.subnets.iter().copied().chain(self.given())
    }

    /// Returns whether `ip` is a multicast address, the limited broadcast address or the broadcast address of a subnet.
    #[inline]
    fn is_for_all(&self, ip: Ipv4Addr) -> bool {
        ip.is_broadcast()
            || ip.is_multicast()
            || self.subnets().any(|subnet| subnet.broadcast() == IpAddr::V4(ip))
    }
}

/// Returns whether the host's reply to a packet would stay inside this network. `sender` and `ip` are the packet's source MAC
/// address and source IP address.
fn is_inside(own: &Own<'_>, sender: MacAddr, ip: IpAddr) -> bool {
    let network = own.network;
    if network.is_isolated {
        // An unregistered address might be in use by another container, which would receive the reply.
        let is_own = matches!(ip, IpAddr::V6(ip) if link_local_mac(ip) == Some(sender));
        return is_own || ip.is_unspecified() || network.neighbors.contains_key(&ip);
    }

    let is_local = ip.is_unspecified() || is_ipv6_link_local(ip);
    is_local || own.subnets().any(|subnet| subnet.contains(&ip)) || network.is_router_for(sender, ip)
}

/// The part of a packet that determines which socket of the host receives it.
#[derive(Debug, Clone, Copy)]
enum TransportPart<'a> {
    Message { protocol: u8, message: &'a [u8] },
    LaterFragment,
}

impl TransportPart<'_> {
    fn is_open(self, tables: &Tables) -> bool {
        let TransportPart::Message { protocol, message } = self else { return true };
        let outside = &tables.outside;
        match (protocol, message) {
            (PROTOCOL_TCP, &[_, _, high, low, ..]) => !outside.is_own_port(u16::from_be_bytes([high, low])),
            (PROTOCOL_UDP, &[_, _, high, low, ..]) => {
                let port = u16::from_be_bytes([high, low]);
                !outside.is_own_port(port) && !outside.is_tunnel_port(port)
            }
            (PROTOCOL_ICMP | PROTOCOL_ICMPV6 | PROTOCOL_SCTP, _) => true,
            _ => false,
        }
    }

    /// Returns whether an ICMP message may reach the host. An error is rejected unless the packet that it quotes was sent into
    /// the network. The quote starts after 8 bytes (RFC 792, RFC 4443 section 2.1). A truncated quote is rejected too, because it
    /// might continue in the next fragment.
    fn stays(self, is_inside: impl Fn(IpAddr) -> bool) -> bool {
        let TransportPart::Message { protocol, message } = self else { return true };
        match (protocol, message) {
            (PROTOCOL_ICMP, [3..=5 | 11 | 12, ..]) => message
                .get(8 + 16..)
                .and_then(|rest| rest.first_chunk::<4>())
                .is_some_and(|to| is_inside((*to).into())),
            (PROTOCOL_ICMPV6, [0..=127, ..]) => message
                .get(8 + 24..)
                .and_then(|rest| rest.first_chunk::<16>())
                .is_some_and(|to| is_inside((*to).into())),
            _ => true,
        }
    }
}

/// Returns whether an ARP packet targets the port's own address or is a gratuitous ARP.
fn is_about(own: &Own<'_>, packet: &[u8]) -> bool {
    // Read the sender and target IP addresses (RFC 826).
    let Some(packet) = packet.first_chunk::<28>() else { return false };
    let [sender, target] =
        [14, 24].map(|at| Ipv4Addr::new(packet[at], packet[at + 1], packet[at + 2], packet[at + 3]));
    own.has(target.into()) || sender == target
}

fn ipv4<'a>(own: &Own<'_>, packet: &'a [u8]) -> Option<(IpAddr, TransportPart<'a>)> {
    let (header, message) = packet.split_first_chunk::<IPV4_HEADER_BYTES_MIN>()?;
    let [from, to] =
        [12, 16].map(|at| Ipv4Addr::new(header[at], header[at + 1], header[at + 2], header[at + 3]));

    // 0x45 means IPv4 without options.
    let is_for_host = header[0] == 0x45 && (own.has(to.into()) || own.is_for_all(to));
    if !is_for_host {
        return None;
    }

    let offset = u16::from_be_bytes([header[6], header[7]]) & 0x1fff;
    let transport = match offset {
        0 => TransportPart::Message { protocol: header[9], message },
        _ => TransportPart::LaterFragment,
    };
    Some((from.into(), transport))
}

fn ipv6<'a>(own: &Own<'_>, packet: &'a [u8]) -> Option<(IpAddr, TransportPart<'a>)> {
    let (header, rest) = packet.split_first_chunk::<IPV6_HEADER_BYTES>()?;
    let from = Ipv6Addr::from(*header[8..].first_chunk::<16>()?);
    let to = Ipv6Addr::from(*header[24..].first_chunk::<16>()?);

    // Neighbors also send replies to the host's link-local address.
    let is_for_host = own.has(to.into()) || to.is_multicast() || link_local_mac(to) == Some(own.port.mac);
    if !is_for_host {
        return None;
    }

    let transport = match (header[6], rest.split_first_chunk::<FRAGMENT_HEADER_BYTES>()) {
        (FRAGMENT, Some((&[_, _, high, low, ..], _))) if u16::from_be_bytes([high, low]) & !7 != 0 => {
            TransportPart::LaterFragment
        }
        (FRAGMENT, Some((&[protocol, ..], message))) => TransportPart::Message { protocol, message },
        (protocol, _) => TransportPart::Message { protocol, message: rest },
    };
    Some((from.into(), transport))
}
