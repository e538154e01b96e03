//! Address configuration for virtual machines: DHCP, IPv6 router advertisements and DHCPv6.
//!
//! vswitchd configures a container's interface itself, but a virtual machine has to ask for its settings. The gateway replies on
//! the ports in [`Tables::guests`], and only to the port's registered MAC address. Each port has one address per IP version, so
//! there is no lease database, and a restart of vswitchd loses nothing. Requests from any other sender are forwarded like ordinary
//! frames.
//!
//! | Request | Reply | Disabled by |
//! | --- | --- | --- |
//! | DHCP | address, routes, DNS server, names and MTU | `vswitch.servers=dhcp` |
//! | router solicitation | default route, route to the dummy address, on-link prefix and MTU | `vswitch.servers=router` |
//! | DHCPv6 | address, DNS server and names | `vswitch.servers=dhcp` |
//! | neighbor solicitation or ping for the gateway's link-local address | as for the gateway's other addresses | |
//!
//! # Limitations
//! A guest does not learn the network's static IPv6 routes, because neither router advertisements nor DHCPv6 can name a next hop
//! other than the sender.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use ipnet::IpNet;
use smoltcp::wire::{
    Icmpv6Packet, Icmpv6Repr, Ipv6Packet, NdiscPrefixInfoFlags, NdiscPrefixInformation, NdiscRepr,
    NdiscRouterFlags, RawHardwareAddress,
};
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_proto::wire::neighbor::solicited;
use vswitch_proto::wire::{ethernet, vnet_hdr};

use super::udp::{self, Datagram, Ports};
use super::{ALL_NODES, NDISC_HOP_LIMIT, answer_ipv6, emit_icmpv6, hardware};
use crate::frame::Frame;
use crate::frame::headers::{PROTOCOL_UDP, UDP_HEADER_BYTES};
use crate::frame::packet::{Envelope, HOPS, PROTOCOL_ICMPV6, Packet};
use crate::tables::{EntryPoint, Gateway, Guest, Network, Port, Tables};

mod dhcp;
mod dhcpv6;

/// Time between unsolicited router advertisements.
pub const ADVERTISEMENT_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum length of a router advertisement, including the virtio-net, Ethernet and IPv6 headers.
pub const ADVERTISEMENT_BYTES: usize = 130 + ROUTE_OPTION_BYTES;

/// Type and length of a route information option with a whole address (RFC 4191 section 2.3).
const ROUTE_OPTION: u8 = 24;
const ROUTE_OPTION_BYTES: usize = 24;
/// Maximum length of a DHCP or DHCPv6 reply, including all headers.
pub(crate) const REPLY_BYTES_MAX: usize = udp::HEADERS_MAX + MESSAGE_BYTES_MAX;

/// Lifetime of the advertised route and prefix. This is the maximum for a router (RFC 4861 section 6.2.1).
const ROUTER_LIFETIME: Duration = Duration::from_secs(9000);
/// Lifetime of an address in seconds. Clients renew after half of this time, and then learn of changed routes.
const LEASE_S: u32 = 3600;
/// Maximum length of a DHCP or DHCPv6 message. It fits into one packet at the minimum IPv6 MTU.
const MESSAGE_BYTES_MAX: usize = 1232;

const ROUTER_SOLICITATION: u8 = 133;
const ROUTER_SOLICITATION_BYTES: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    Dhcp,
    Dhcpv6,
    RouterSolicitation,
    /// An ICMPv6 message to the gateway's link-local address, or a neighbor solicitation for that address.
    LinkLocal,
}

/// The table entries that describe one port of a virtual machine.
struct Client<'t> {
    guest: &'t Guest,
    port: &'t Port,
    network: &'t Network,
    gateway: Gateway,
}

/// Returns whether a frame is a virtual machine's request that only the gateway may receive. The frame must be addressed to the
/// gateway's MAC address or to a multicast address.
#[inline]
pub(crate) fn is_request(tables: &Tables, entry: &EntryPoint<'_>, frame: &Frame<'_>) -> bool {
    !tables.guests.is_empty() && parse(tables, entry, frame).is_some()
}

/// Writes the reply to a virtual machine's request, preceded by an empty virtio-net header, and returns its length.
pub(super) fn answer(
    tables: &Tables,
    entry: &EntryPoint<'_>,
    frame: &Frame<'_>,
    reply: &mut [u8],
) -> Option<usize> {
    let (client, packet, request) = parse(tables, entry, frame)?;
    match request {
        Request::Dhcp => dhcp::answer(&client, Datagram::parse(&packet)?.payload, reply),
        Request::Dhcpv6 => dhcpv6::answer(&client, packet.source, Datagram::parse(&packet)?.payload, reply),
        Request::RouterSolicitation => {
            // RFC 4861 section 6.1.1.
            let is_valid = packet.hops == NDISC_HOP_LIMIT
                && packet.transport.len() >= ROUTER_SOLICITATION_BYTES
                && packet.transport[1] == 0
                && packet.is_intact();
            is_valid.then(|| client.advertise(reply))?
        }
        Request::LinkLocal => answer_ipv6(&client.link_local_gateway(), frame, reply),
    }
}

/// Writes the router advertisement for a port, preceded by an empty virtio-net header, and returns its length. The control plane
/// must send it to that port every [`ADVERTISEMENT_INTERVAL`], or the guest's IPv6 routes expire.
///
/// Returns `None` if the port gets no advertisements, or if `raw` is shorter than [`ADVERTISEMENT_BYTES`].
pub fn advertisement(tables: &Tables, port: PortId, raw: &mut [u8]) -> Option<usize> {
    Client::find(tables, port).filter(Client::gets_advertisements)?.advertise(raw)
}

#[inline(never)]
fn parse<'t, 'f>(
    tables: &'t Tables,
    entry: &EntryPoint<'_>,
    frame: &Frame<'f>,
) -> Option<(Client<'t>, Packet<'f>, Request)> {
    let client = Client::find(tables, entry.port()?)?;
    let packet = Packet::parse(frame)?;
    if packet.mac != client.port.mac || packet.fragment.is_some() || packet.segment_bytes.is_some() {
        return None;
    }

    let &[kind, _, high, low] = packet.transport.first_chunk()?;
    let is_dhcp = |port| u16::from_be_bytes([high, low]) == port && !client.network.servers.dhcp;
    let request = match (packet.protocol, packet.destination) {
        (PROTOCOL_UDP, IpAddr::V4(to)) if is_dhcp(dhcp::PORTS.source) && client.port.ipv4.is_some() => {
            (to == Ipv4Addr::BROADCAST || client.gateway.ipv4 == Some(to)).then_some(Request::Dhcp)
        }
        (PROTOCOL_UDP, IpAddr::V6(to)) if is_dhcp(dhcpv6::PORTS.source) && client.port.ipv6.is_some() => {
            (to == dhcpv6::ALL_SERVERS).then_some(Request::Dhcpv6)
        }
        (PROTOCOL_ICMPV6, IpAddr::V6(_)) if kind == ROUTER_SOLICITATION => {
            client.gets_advertisements().then_some(Request::RouterSolicitation)
        }
        (PROTOCOL_ICMPV6, IpAddr::V6(to)) if client.port.ipv6.is_some() => {
            let target = solicited(frame.ethernet()).unwrap_or(to.into());
            (target == client.link_local()).then_some(Request::LinkLocal)
        }
        _ => None,
    };
    Some((client, packet, request?))
}

impl<'t> Client<'t> {
    fn find(tables: &'t Tables, id: PortId) -> Option<Client<'t>> {
        let guest = tables.guests.get(&id)?;
        let (port, network) = tables.port(id)?;
        Some(Client { guest, port, network, gateway: network.gateway? })
    }

    fn subnet(&self, ip: IpAddr) -> Option<IpNet> {
        self.network.names.subnets.iter().copied().find(|subnet| subnet.contains(&ip))
    }

    /// Returns the gateway's link-local address, which is derived from its MAC address (RFC 4291 appendix A). Port security
    /// reserves this address for the gateway.
    fn link_local(&self) -> Ipv6Addr {
        self.gateway.mac.to_link_local()
    }

    fn link_local_gateway(&self) -> Gateway {
        Gateway { ipv6: Some(self.link_local()), ..self.gateway }
    }

    fn gets_advertisements(&self) -> bool {
        self.port.ipv6.is_some() && !self.network.servers.router
    }

    /// Writes a router advertisement (RFC 4861 section 4.2). It tells the guest to get its address from DHCPv6, because an
    /// autoconfigured address would not be the registered one.
    fn advertise(&self, reply: &mut [u8]) -> Option<usize> {
        let IpNet::V6(subnet) = self.subnet(self.port.ipv6?.into())? else { return None };
        let router_lifetime = if self.guest.has_default_ipv6 { ROUTER_LIFETIME } else { Duration::ZERO };
        let message = Icmpv6Repr::Ndisc(NdiscRepr::RouterAdvert {
            hop_limit: HOPS,
            flags: NdiscRouterFlags::MANAGED | NdiscRouterFlags::OTHER,
            router_lifetime: router_lifetime.into(),
            reachable_time: Duration::ZERO.into(),
            retrans_time: Duration::ZERO.into(),
            lladdr: Some(RawHardwareAddress::from(hardware(self.gateway.mac))),
            mtu: Some(self.port.mtu),
            prefix_info: Some(NdiscPrefixInformation {
                prefix_len: subnet.prefix_len(),
                flags: NdiscPrefixInfoFlags::ON_LINK,
                valid_lifetime: ROUTER_LIFETIME.into(),
                preferred_lifetime: ROUTER_LIFETIME.into(),
                prefix: subnet.network(),
            }),
        });

        // The unicast MAC address keeps the advertisement from hosts that are bridged behind the guest (RFC 6085).
        let length = emit_icmpv6(
            &self.link_local_gateway(),
            self.port.mac,
            ALL_NODES,
            NDISC_HOP_LIMIT,
            &message,
            reply,
        )?;
        match self.guest.dummy_routes.iter().find(|dummy| dummy.is_ipv6()) {
            Some(IpAddr::V6(dummy)) => self.append_route(*dummy, reply, length),
            _ => Some(length),
        }
    }

    /// Adds a route to one address to the router advertisement that fills the first `length` bytes of `reply`. Returns the new length.
    fn append_route(&self, destination: Ipv6Addr, reply: &mut [u8], length: usize) -> Option<usize> {
        let reply = reply.get_mut(..length + ROUTE_OPTION_BYTES)?;
        let option = &mut reply[length..];
        option[..4].copy_from_slice(&[ROUTE_OPTION, (ROUTE_OPTION_BYTES / 8) as u8, 128, 0]);
        option[4..8].copy_from_slice(&(ROUTER_LIFETIME.as_secs() as u32).to_be_bytes());
        option[8..].copy_from_slice(&destination.octets());

        let mut packet =
            Ipv6Packet::new_unchecked(&mut reply[vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES..]);
        packet.set_payload_len(packet.payload_len() + ROUTE_OPTION_BYTES as u16);
        Icmpv6Packet::new_unchecked(packet.payload_mut()).fill_checksum(&self.link_local(), &ALL_NODES);
        Some(reply.len())
    }

    /// Writes a UDP datagram with a complete checksum, because DHCP clients that read from packet sockets verify it.
    fn send(
        &self,
        source: IpAddr,
        destination: IpAddr,
        ports: Ports,
        message: &Message,
        reply: &mut [u8],
    ) -> Option<usize> {
        let container = if destination == Ipv4Addr::BROADCAST { MacAddr::BROADCAST } else { self.port.mac };
        let ends = Envelope { gateway: self.gateway.mac, container, source, destination };
        let payload = &message.bytes[..message.length];
        let payload_at = ends.transport_at() + UDP_HEADER_BYTES;
        let reply = reply.get_mut(..payload_at + payload.len())?;
        reply[..vnet_hdr::HEADER_BYTES].fill(0);
        ends.write(reply, PROTOCOL_UDP, HOPS, UDP_HEADER_BYTES + payload.len());
        reply[ends.transport_at()..payload_at].copy_from_slice(&ports.header(&ends, payload));
        reply[payload_at..].copy_from_slice(payload);
        Some(reply.len())
    }
}

/// A DHCP or DHCPv6 message that is being written. The bytes after `length` are zero.
struct Message {
    bytes: [u8; MESSAGE_BYTES_MAX],
    length: usize,
}

impl Message {
    fn new() -> Message {
        Message { bytes: [0; MESSAGE_BYTES_MAX], length: 0 }
    }

    /// Appends `parts`. Returns `None` if they do not fit.
    fn put(&mut self, parts: &[&[u8]]) -> Option<()> {
        for part in parts {
            self.bytes.get_mut(self.length..self.length + part.len())?.copy_from_slice(part);
            self.length += part.len();
        }
        Some(())
    }
}
