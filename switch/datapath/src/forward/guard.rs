//! Port security: drops frames that spoof another endpoint's address, and DHCP or router messages that the network does not
//! allow.
//!
//! # Theory of operation
//! An address is *registered* if it belongs to the network's gateway or to one of its endpoints on any host. The tables hold each
//! owner's location, which is a local port or the tunnel endpoint of another host. A frame may claim unregistered addresses, and
//! addresses that are registered at the location it comes from. These fields count as claims:
//!
//! | Claim | Protocol | Drop reason |
//! | --- | --- | --- |
//! | source MAC | Ethernet | [`GuardMac`](DropReason::GuardMac) |
//! | source IP | IPv4, IPv6 | [`GuardIp`](DropReason::GuardIp) |
//! | sender MAC and IP | ARP, requests and replies | [`GuardArp`](DropReason::GuardArp) |
//! | source IP, target of an advertisement, link-layer address options | neighbor discovery | [`GuardNd`](DropReason::GuardNd) |
//!
//! With [`PortSecurity::Strict`], a port may not use unregistered addresses ([`GuardUnleased`](DropReason::GuardUnleased)). The
//! exception is the IPv6 link-local address derived from its MAC address (RFC 4291 appendix A), which belongs to the owner of
//! that MAC address in every mode. The next hop of a network's route may also send packets from the route's prefix. The host's
//! own port ([`Network::host`]) may use only registered addresses, unless port security is off. In a network without IP
//! addresses, only MAC addresses are checked.
//!
//! Only servers send router advertisements, redirects and messages to DHCP clients. A network allows these messages either from
//! all of its members or from none ([`Servers`](vswitch_proto::security::Servers)).
//!
//! A duplicate address probe tests whether an address is in use without claiming it (RFC 5227 section 2.1, RFC 4862 section 5.4).
//! The switch answers a probe for a registered address on behalf of the owner. It does not forward the probe, because an owner
//! that is still probing would give up the address. In an isolated network, the reply contains the gateway's MAC address instead
//! of the owner's, and the probe is dropped if there is no gateway.
//!
//! # Headers that precede a claim
//! VLAN tags are skipped, because receivers strip tags with the VLAN ID 0. IPv6 extension headers are followed only up to the
//! length in the IP header, because receivers ignore any later bytes. A frame is dropped
//! ([`GuardHeaders`](DropReason::GuardHeaders)) if it has too many headers, or if it is a first fragment that ends before the
//! upper-layer header (RFC 7112). Fragmented neighbor discovery messages are dropped, as RFC 6980 requires of hosts.
//!
//! # LANs
//! Machines behind a parent interface may use any unregistered address, act as servers, and route packets from any source. They
//! may not use a container's MAC address or claim its IP address, and their probes reach the container itself. Containers in such
//! a network may never use a [reserved address](crate::tables::Lan::reserves). They may use the address of one of the host's IPv6
//! routers only if they are allowed to be routers, because that address might then be their own.
//!
//! # Tunnels
//! Frames from other hosts pass the same checks. `Strict` applies only to local ports, because each cluster node checks its own
//! ports, and addresses behind static remotes are never registered.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use vswitch_proto::id::MacAddr;
use vswitch_proto::security::PortSecurity;
use vswitch_proto::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, Ethernet};
use vswitch_proto::wire::neighbor::solicited;

use crate::drops::DropReason;
use crate::frame::Frame;
use crate::frame::headers::{PROTOCOL_TCP, PROTOCOL_UDP};
use crate::tables::{EntryPoint, Location, Network, Outside, Port, Side};
use layers::{Ipv6, Upper};

pub(super) mod checksum;
mod layers;

/// Indicates whether the source MAC address of an accepted frame is registered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Registered,
    Unknown,
    /// The sender is a machine on the LAN, whose address is not learned.
    Lan,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    Drop(DropReason),
    /// The frame is a duplicate address probe for a registered IP address. The switch must reply on behalf of the owner, which
    /// has this MAC address.
    Defend(MacAddr),
}

impl From<DropReason> for Refusal {
    fn from(reason: DropReason) -> Refusal {
        Refusal::Drop(reason)
    }
}

const DHCPV4_CLIENT_PORT: u16 = 68;
const DHCPV6_CLIENT_PORT: u16 = 546;

const ICMPV6: u8 = 58;
const ROUTER_SOLICITATION: u8 = 133;
const ROUTER_ADVERTISEMENT: u8 = 134;
const NEIGHBOR_SOLICITATION: u8 = 135;
const NEIGHBOR_ADVERTISEMENT: u8 = 136;
const REDIRECT: u8 = 137;

/// Maximum number of options in a neighbor discovery message. Real messages have only a few.
const OPTIONS_MAX: usize = 32;

/// Checks that the sender may use every MAC and IP address that the frame claims. The caller has already rejected frames from the
/// gateway's MAC address.
#[inline]
pub(super) fn check(entry: &EntryPoint<'_>, frame: &Ethernet<'_>) -> Result<Source, Refusal> {
    let is_ordinary = match entry.side {
        Side::Port(_, port) => is_from_port(port, frame),
        Side::Tunnel(vtep) => is_from_remote(entry.network, vtep, frame),
    };
    if is_ordinary { Ok(Source::Registered) } else { check_claims(None, entry, frame) }
}

/// Replaces [`check`] in a network that has a parent interface.
pub(super) fn check_on_lan(
    outside: &Outside,
    entry: &EntryPoint<'_>,
    frame: &Frame<'_>,
) -> Result<Source, Refusal> {
    // On the LAN, a tag would select another VLAN.
    if frame.is_tagged() {
        Err(DropReason::GuardLan.into())
    } else {
        check_claims(Some(outside), entry, frame.ethernet())
    }
}

/// Returns whether a frame from a local port can skip the full check. This applies to IPv4 packets from the port's own MAC and IP
/// address, and to TCP or UDP packets from its own MAC and IPv6 address, unless they are addressed to a DHCP client.
#[inline(always)]
pub(super) fn is_from_port(port: &Port, frame: &Ethernet<'_>) -> bool {
    if port.mac != frame.source() {
        return false;
    }

    match frame.ethertype() {
        ETHERTYPE_IPV4 => port.ipv4.is_some_and(|own| plain_ipv4_source(frame) == Some(own)),
        ETHERTYPE_IPV6 => {
            let (Some(packet), Some(own)) = (frame.payload().first_chunk::<44>(), port.ipv6) else {
                return false;
            };
            if packet[8..24] != own.octets() {
                return false;
            }

            match packet[6] {
                PROTOCOL_TCP => true,
                PROTOCOL_UDP => packet[42..44] != DHCPV6_CLIENT_PORT.to_be_bytes(),
                _ => false,
            }
        }
        _ => false,
    }
}

/// Returns whether a frame from another host can skip the full check. This applies to IPv4 packets from the registered MAC and IP
/// address of an endpoint on that host.
#[inline]
fn is_from_remote(network: &Network, vtep: IpAddr, frame: &Ethernet<'_>) -> bool {
    let Some(overlay) = &network.overlay else { return false };
    if frame.ethertype() != ETHERTYPE_IPV4 {
        return false;
    }

    let Some(source) = plain_ipv4_source(frame) else { return false };
    overlay.remotes.get(&frame.source()) == Some(&vtep)
        && network.neighbors.get(&source.into()) == Some(&frame.source())
}

/// Returns the source address of an IPv4 packet, or `None` if the packet has IP options or is addressed to a DHCP client.
#[inline]
fn plain_ipv4_source(frame: &Ethernet<'_>) -> Option<Ipv4Addr> {
    let packet = frame.payload().first_chunk::<24>()?;
    if packet[0] != 0x45 {
        return None;
    }

    // Without IP options, the UDP destination port is at a fixed offset.
    if packet[9] == PROTOCOL_UDP && packet[22..24] == DHCPV4_CLIENT_PORT.to_be_bytes() {
        return None;
    }

    Some(Ipv4Addr::new(packet[12], packet[13], packet[14], packet[15]))
}

#[inline(never)]
fn check_claims(
    outside: Option<&Outside>,
    entry: &EntryPoint<'_>,
    frame: &Ethernet<'_>,
) -> Result<Source, Refusal> {
    let network = entry.network;
    let location = entry.location();
    let registered = match entry.side {
        // Usually the source is the port's own MAC address, which needs no lookup.
        Side::Port(_, port) if port.mac == frame.source() => Some(location),
        _ => network.location(frame.source()),
    };

    let is_port = entry.port().is_some();
    let lan = network.lan.as_ref();
    // The tunnel from the host with the parent interface also carries the frames of that host's containers.
    let is_lan =
        lan.is_some_and(|lan| lan.location == Some(location)) && (is_port || registered != Some(location));
    let source = if is_lan {
        Source::Lan
    } else if registered.is_some() {
        Source::Registered
    } else {
        Source::Unknown
    };

    let is_open = network.security == PortSecurity::Off;
    if is_open && lan.is_none() {
        return Ok(source);
    }

    let mac = frame.source();
    let is_host = entry.is_host();
    let sender = Sender { network, outside, mac, location, is_port, is_host, is_lan, is_open };
    match registered {
        Some(at) if at != location && (is_lan || !is_open) => return Err(DropReason::GuardMac.into()),
        None if sender.is_confined() => return Err(DropReason::GuardUnleased.into()),
        // The address might belong to a machine on the LAN, and replies to it would not reach the switch.
        None if is_port && !is_lan && lan.is_some_and(|lan| !lan.is_learning) => {
            return Err(DropReason::GuardLan.into());
        }
        _ => {}
    }

    let (ethertype, packet) = layers::untagged(frame).ok_or(DropReason::GuardHeaders)?;
    match ethertype {
        ETHERTYPE_ARP => sender.check_arp(packet, frame)?,
        ETHERTYPE_IPV4 => sender.check_ipv4(packet)?,
        ETHERTYPE_IPV6 => sender.check_ipv6(packet, frame)?,
        _ => {}
    }
    Ok(source)
}

/// The sender of a frame whose source MAC address has already passed port security.
struct Sender<'t> {
    network: &'t Network,
    /// The addresses of the nodes, if the network has a parent interface.
    outside: Option<&'t Outside>,
    mac: MacAddr,
    location: Location,
    is_port: bool,
    /// Whether the sender is the host itself, which might be routing packets from other machines.
    is_host: bool,
    /// Whether the sender is a machine on the LAN.
    is_lan: bool,
    /// Whether port security is off, so that only the reserved addresses of a LAN are protected.
    is_open: bool,
}

impl Sender<'_> {
    /// Returns whether the sender is restricted to registered addresses.
    fn is_confined(&self) -> bool {
        self.is_host || (self.is_port && !self.is_lan && self.network.security == PortSecurity::Strict)
    }

    /// Returns the MAC address of the endpoint or gateway that owns an IP address.
    fn owner(&self, ip: IpAddr) -> Option<MacAddr> {
        if let Some(owner) = self.network.neighbors.get(&ip) {
            return Some(*owner);
        }

        let gateway = self.network.gateway.as_ref();
        if let Some(gateway) = gateway
            && (gateway.ipv4.map(IpAddr::V4) == Some(ip) || gateway.ipv6.map(IpAddr::V6) == Some(ip))
        {
            return Some(gateway.mac);
        }

        let IpAddr::V6(ip) = ip else { return None };
        let mac = link_local_mac(ip)?;
        let is_gateway = gateway.is_some_and(|gateway| gateway.mac == mac);
        (is_gateway || self.network.registers(mac)).then_some(mac)
    }

    /// Returns whether this MAC address is registered at the sender's port or tunnel endpoint.
    fn is_here(&self, mac: MacAddr) -> bool {
        self.network.location(mac) == Some(self.location)
    }

    fn may_have_ip(&self, ip: IpAddr, reason: DropReason) -> Result<(), DropReason> {
        if !self.is_lan
            && let Some(lan) = &self.network.lan
            && let Some(outside) = self.outside
            && lan.reserves(outside, ip)
        {
            return Err(DropReason::GuardLan);
        }

        // Machines on the LAN may route packets from any source, but their claims to an address are always checked.
        let is_exempt = if self.is_lan { reason == DropReason::GuardIp } else { self.is_open };
        if is_exempt {
            return Ok(());
        }

        match self.owner(ip) {
            Some(owner) if owner == self.mac || self.is_here(owner) => Ok(()),
            Some(_) if self.is_lan => Err(DropReason::AddressConflict),
            Some(_) => Err(reason),
            None if self.impersonates_router(ip) => Err(DropReason::GuardLan),
            None if self.network.kind.has_addresses() && self.is_confined() && !ip.is_unspecified() => {
                // A router may forward packets from addresses behind it, but may not claim them in ARP or neighbor discovery.
                let is_forwarded = reason == DropReason::GuardIp && self.network.is_router_for(self.mac, ip);
                if is_forwarded { Ok(()) } else { Err(DropReason::GuardUnleased) }
            }
            None => Ok(()),
        }
    }

    fn impersonates_router(&self, ip: IpAddr) -> bool {
        let may_route = self.network.servers.router || self.may_serve();
        !may_route && self.outside.is_some_and(|outside| outside.ipv6_routers.contains(&ip))
    }

    fn may_have_mac(&self, mac: MacAddr, reason: DropReason) -> Result<(), DropReason> {
        if mac == self.mac || self.is_open {
            return Ok(());
        }
        match self.network.location(mac) {
            Some(location) if location == self.location => Ok(()),
            Some(_) => Err(reason),
            None if self.network.gateway.is_some_and(|gateway| gateway.mac == mac) => Err(reason),
            None if self.is_confined() => Err(DropReason::GuardUnleased),
            None => Ok(()),
        }
    }

    /// Returns whether the sender may act as a server even if the network's containers may not.
    fn may_serve(&self) -> bool {
        self.is_lan || self.is_open
    }

    /// Checks a duplicate address probe (ARP or neighbor discovery) for the IP address `target`. Probes from tunnels and LANs are
    /// forwarded, so that the endpoint that has the address replies itself.
    fn check_probe(&self, target: IpAddr, frame: &Ethernet<'_>, reason: DropReason) -> Result<(), Refusal> {
        if !self.is_port || self.is_lan || self.is_open {
            return Ok(());
        }

        let Some(&owner) = self.network.neighbors.get(&target) else { return Ok(()) };
        if self.is_here(owner) {
            return Ok(());
        }

        if solicited(frame) == Some(target) { Err(Refusal::Defend(owner)) } else { Err(reason.into()) }
    }

    /// Checks an ARP packet (RFC 826). Like receiving hosts, this ignores the hardware type.
    fn check_arp(&self, packet: &[u8], frame: &Ethernet<'_>) -> Result<(), Refusal> {
        const REASON: DropReason = DropReason::GuardArp;
        let Some(&[_, _, 8, 0, 6, 4, _, _, ref addresses @ ..]) = packet.first_chunk::<28>() else {
            return Ok(());
        };
        let &[a, b, c, d, e, f, s0, s1, s2, s3, _, _, _, _, _, _, t0, t1, t2, t3] = addresses;
        let sender = Ipv4Addr::new(s0, s1, s2, s3);
        let target = Ipv4Addr::new(t0, t1, t2, t3);

        self.may_have_mac(MacAddr([a, b, c, d, e, f]), REASON)?;
        self.may_have_ip(sender.into(), REASON)?;
        if sender.is_unspecified() { self.check_probe(target.into(), frame, REASON) } else { Ok(()) }
    }

    fn check_ipv4(&self, packet: &[u8]) -> Result<(), DropReason> {
        // Receivers drop packets with a truncated header, so they need no check.
        let Some(header) = packet.first_chunk::<20>() else { return Ok(()) };

        let is_first_fragment = u16::from_be_bytes([header[6], header[7]]) & 0x1fff == 0;
        if header[9] == PROTOCOL_UDP && is_first_fragment {
            let datagram = packet.get(usize::from(header[0] & 0x0f) * 4..);
            self.check_udp(datagram.unwrap_or_default(), DHCPV4_CLIENT_PORT)?;
        }

        let source = Ipv4Addr::new(header[12], header[13], header[14], header[15]);
        self.may_have_ip(source.into(), DropReason::GuardIp)
    }

    fn check_udp(&self, datagram: &[u8], dhcp_client_port: u16) -> Result<(), DropReason> {
        let is_for_client = datagram.get(2..4) == Some(&dhcp_client_port.to_be_bytes());
        if is_for_client && !self.network.servers.dhcp && !self.may_serve() {
            Err(DropReason::GuardDhcp)
        } else {
            Ok(())
        }
    }

    fn check_ipv6(&self, packet: &[u8], frame: &Ethernet<'_>) -> Result<(), Refusal> {
        let Some(ip) = Ipv6::parse(packet) else { return Ok(()) };
        match ip.upper {
            Upper::Hidden => return Err(DropReason::GuardHeaders.into()),
            Upper::Message { protocol: ICMPV6, message, is_fragment }
                if matches!(message.first(), Some(ROUTER_SOLICITATION..=REDIRECT)) =>
            {
                return self.check_neighbor_discovery(ip.source, message, is_fragment, frame);
            }
            Upper::Message { protocol: PROTOCOL_UDP, message, .. } => {
                self.check_udp(message, DHCPV6_CLIENT_PORT)?;
            }
            Upper::Message { .. } | Upper::LaterFragment => {}
        }
        Ok(self.may_have_ip(ip.source.into(), DropReason::GuardIp)?)
    }

    /// Checks a neighbor discovery message (RFC 4861 section 4). Malformed messages may pass, because receivers ignore them.
    fn check_neighbor_discovery(
        &self,
        source: Ipv6Addr,
        message: &[u8],
        is_fragment: bool,
        frame: &Ethernet<'_>,
    ) -> Result<(), Refusal> {
        const REASON: DropReason = DropReason::GuardNd;
        let kind = message[0];
        let is_from_router = matches!(kind, ROUTER_ADVERTISEMENT | REDIRECT);
        if is_from_router && !self.network.servers.router && !self.may_serve() {
            return Err(DropReason::GuardRouter.into());
        }
        if is_fragment {
            return Err(REASON.into());
        }

        self.may_have_ip(source.into(), REASON)?;
        let target = message.get(8..24).and_then(|bytes| bytes.first_chunk::<16>());
        let target = target.map(|bytes| IpAddr::from(*bytes));
        if kind == NEIGHBOR_ADVERTISEMENT
            && let Some(target) = target
        {
            self.may_have_ip(target, REASON)?;
        }

        let (options_at, option) = match kind {
            ROUTER_SOLICITATION => (8, layers::SOURCE_LINK_LAYER),
            ROUTER_ADVERTISEMENT => (16, layers::SOURCE_LINK_LAYER),
            NEIGHBOR_SOLICITATION => (24, layers::SOURCE_LINK_LAYER),
            NEIGHBOR_ADVERTISEMENT => (24, layers::TARGET_LINK_LAYER),
            // The option in a redirect legitimately holds another host's link-layer address.
            _ => return Ok(()),
        };

        let mut options = layers::Options(message.get(options_at..).unwrap_or_default());
        for (kind, mac) in options.by_ref().take(OPTIONS_MAX) {
            if kind == option {
                self.may_have_mac(mac, REASON)?;
            }
        }
        if options.next().is_some() {
            return Err(REASON.into());
        }

        match (kind, target) {
            (NEIGHBOR_SOLICITATION, Some(target)) if source.is_unspecified() => {
                self.check_probe(target, frame, REASON)
            }
            _ => Ok(()),
        }
    }
}

/// Returns the MAC address that an EUI-64 link-local address is derived from (RFC 4291 appendix A).
pub(super) fn link_local_mac(ip: Ipv6Addr) -> Option<MacAddr> {
    match ip.octets() {
        [0xfe, 0x80, 0, 0, 0, 0, 0, 0, a, b, c, 0xff, 0xfe, d, e, f] => {
            Some(MacAddr([a ^ 0x02, b, c, d, e, f]))
        }
        _ => None,
    }
}
