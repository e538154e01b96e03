//! The gateway of a network, which replies to ARP, neighbor discovery, ping and DNS at its own address.
//!
//! [`answer`] takes a frame with the verdict [`Gateway`](crate::forward::Verdict::Gateway) and writes the reply to its sender. It
//! replies to these requests (RFC 826, RFC 4861 section 7.2, RFC 792 and RFC 4443):
//!
//! - ARP requests for the gateway's IPv4 address.
//! - Neighbor solicitations for its IPv6 address. The reply has the router flag, which is all that a default route needs.
//! - Echo requests to either address.
//!
//! DNS queries are handled by [`dns`], because they may have to be forwarded to upstream servers. Virtual machines also get DHCP
//! and router advertisements, from [`guest`].
//!
//! The gateway defends its address by replying to duplicate address probes (RFC 5227 section 2.1, RFC 4862 section 5.4). Port
//! security drops announcements of that address before they get here.
//!
//! This code is stateless and never sends unsolicited frames. Each request gets at most one reply, which goes to the same
//! container. Storm control limits the rate.
//!
//! # Limitations
//! VLAN-tagged frames get no reply. Fragments are not handled here, but take the path of outbound packets, which includes
//! reassembly ([`fragments`]).
//!
//! # Checksums
//! The checksums of requests are verified. A frame with a partial checksum has never crossed a physical link. It is accepted only
//! if its offload metadata points to the checksum field that would otherwise be verified. Replies always have complete checksums.

use std::net::{Ipv4Addr, Ipv6Addr};

use smoltcp::phy::{Checksum, ChecksumCapabilities};
use smoltcp::wire::{
    ArpOperation, ArpPacket, ArpRepr, EthernetAddress, EthernetFrame, EthernetProtocol, EthernetRepr,
    Icmpv4Packet, Icmpv4Repr, Icmpv6Packet, Icmpv6Repr, IpProtocol, Ipv4Packet, Ipv4Repr, Ipv6Packet,
    Ipv6Repr, NdiscNeighborFlags, NdiscRepr, RawHardwareAddress,
};
use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::{ethernet, vnet_hdr};

use crate::frame::headers::{Headers, PROTOCOL_TCP, PROTOCOL_UDP};
use crate::frame::{Frame, packet};
use crate::tables::{EntryPoint, Gateway, Network, Tables};

pub mod clients;
pub mod dns;
pub mod egress;
pub mod fragments;
pub mod guest;
pub mod icmp;
pub mod tcp;
pub mod udp;

/// Hop limit of neighbor discovery messages, which proves that no router has forwarded them (RFC 4861 section 7.1.1).
const NDISC_HOP_LIMIT: u8 = 255;
const ECHO_HOP_LIMIT: u8 = 64;

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_NODES_MAC: MacAddr = MacAddr([0x33, 0x33, 0, 0, 0, 1]);

/// Offset of the checksum in an ICMP or ICMPv6 message.
const ICMP_CHECKSUM_AT: usize = 2;

/// Like [`answer`], but also replies to the requests that only virtual machines may send (see [`guest`]). A DHCP reply can be much
/// longer than its request.
pub fn answer_port(
    tables: &Tables,
    entry: &EntryPoint<'_>,
    frame: &Frame<'_>,
    reply: &mut [u8],
) -> Option<usize> {
    answer(entry.network, frame, reply).or_else(|| guest::answer(tables, entry, frame, reply))
}

/// Writes the gateway's reply to `frame`, preceded by an empty virtio-net header, and returns its length.
///
/// Returns `None` if there is no reply or the buffer is too small. The maximum frame length plus 8 bytes is always enough.
pub fn answer(network: &Network, frame: &Frame<'_>, reply: &mut [u8]) -> Option<usize> {
    let gateway = network.gateway.as_ref()?;
    let source = frame.ethernet().source();
    if frame.vnet().is_gso() || !source.is_unicast() || source == gateway.mac {
        return None;
    }
    match frame.ethernet().ethertype() {
        ethernet::ETHERTYPE_ARP => answer_arp(gateway, frame, reply),
        ethernet::ETHERTYPE_IPV4 => answer_ipv4(gateway, frame, reply),
        ethernet::ETHERTYPE_IPV6 => answer_ipv6(gateway, frame, reply),
        _ => None,
    }
}

/// Returns whether a frame sent to the gateway's MAC address must be routed, either to another address or to a service on this
/// host. Returns false for ARP, and for unfragmented ICMP requests and UDP DNS queries to the gateway itself.
pub fn is_transit(gateway: &Gateway, frame: &Frame<'_>) -> bool {
    let Some(headers) = Headers::parse(frame.bytes()) else { return false };
    let addresses = headers.addresses(frame.bytes());
    let (_, destination) = addresses.split_at(addresses.len() / 2);
    let is_own = gateway.ipv4.is_some_and(|ip| ip.octets() == destination)
        || gateway.ipv6.is_some_and(|ip| ip.octets() == destination);

    let port = || frame.bytes().get(headers.transport_at + 2..headers.transport_at + 4);
    let is_question = match headers.protocol {
        PROTOCOL_TCP => false,
        PROTOCOL_UDP => port() == Some(&dns::PORT.to_be_bytes()),
        // An ICMP error to the gateway's address is routed too, because the container may see a client under that address.
        packet::PROTOCOL_ICMP | packet::PROTOCOL_ICMPV6 => !frame
            .bytes()
            .get(headers.transport_at)
            .is_some_and(|kind| icmp::is_error(*kind, headers.is_ipv6)),
        _ => true,
    };
    // Fragments need reassembly, which the NAT gateway performs.
    let is_question = is_question && !headers.is_fragment(frame.bytes());

    // IPv6 multicast is neighbor discovery, and link-local addresses are never routed.
    let is_local = matches!(destination, [0xff, ..] | [0xfe, 0x80..=0xbf, ..]) && headers.is_ipv6;
    !(is_own && is_question || is_local)
}

fn answer_arp(gateway: &Gateway, frame: &Frame<'_>, reply: &mut [u8]) -> Option<usize> {
    let ip = gateway.ipv4?;
    let request = ArpRepr::parse(&ArpPacket::new_checked(frame.ethernet().payload()).ok()?).ok()?;
    let ArpRepr::EthernetIpv4 {
        operation: ArpOperation::Request,
        source_hardware_addr,
        source_protocol_addr,
        target_protocol_addr,
        ..
    } = request
    else {
        return None;
    };
    if target_protocol_addr != ip || !source_hardware_addr.is_unicast() {
        return None;
    }

    let answer = ArpRepr::EthernetIpv4 {
        operation: ArpOperation::Reply,
        source_hardware_addr: hardware(gateway.mac),
        source_protocol_addr: ip,
        target_hardware_addr: source_hardware_addr,
        target_protocol_addr: source_protocol_addr,
    };
    let to = frame.ethernet().source();
    let (payload, total) = begin(reply, gateway.mac, to, EthernetProtocol::Arp, answer.buffer_len())?;
    answer.emit(&mut ArpPacket::new_unchecked(payload));
    Some(total)
}

fn answer_ipv4(gateway: &Gateway, frame: &Frame<'_>, reply: &mut [u8]) -> Option<usize> {
    let ip = gateway.ipv4?;
    let packet = Ipv4Packet::new_checked(frame.ethernet().payload()).ok()?;
    let header = Ipv4Repr::parse(&packet, &ChecksumCapabilities::default()).ok()?;
    let is_fragment = packet.more_frags() || packet.frag_offset() != 0;
    let is_for_us = frame.ethernet().destination() == gateway.mac;
    if !is_for_us || is_fragment || !is_valid_ipv4(header.src_addr, ip) {
        return None;
    }
    let payload_at = ethernet::HEADER_BYTES + usize::from(packet.header_len());
    if header.next_header != IpProtocol::Icmp || header.dst_addr != ip {
        return None;
    }
    echo_ipv4(gateway, frame, payload_at, &packet, reply)
}

fn echo_ipv4(
    gateway: &Gateway,
    frame: &Frame<'_>,
    payload_at: usize,
    packet: &Ipv4Packet<&[u8]>,
    reply: &mut [u8],
) -> Option<usize> {
    let mut verify = ChecksumCapabilities::default();
    verify.icmpv4 = checksum_to_verify(frame, payload_at, ICMP_CHECKSUM_AT)?;
    let message = Icmpv4Packet::new_checked(packet.payload()).ok()?;
    let Ok(Icmpv4Repr::EchoRequest { ident, seq_no, data }) = Icmpv4Repr::parse(&message, &verify) else {
        return None;
    };

    let echo = Icmpv4Repr::EchoReply { ident, seq_no, data };
    let header = Ipv4Repr {
        src_addr: packet.dst_addr(),
        dst_addr: packet.src_addr(),
        next_header: IpProtocol::Icmp,
        payload_len: echo.buffer_len(),
        hop_limit: ECHO_HOP_LIMIT,
    };

    let bytes = header.buffer_len() + echo.buffer_len();
    let to = frame.ethernet().source();
    let (payload, total) = begin(reply, gateway.mac, to, EthernetProtocol::Ipv4, bytes)?;
    let mut packet = Ipv4Packet::new_unchecked(payload);
    header.emit(&mut packet, &ChecksumCapabilities::default());
    echo.emit(&mut Icmpv4Packet::new_unchecked(packet.payload_mut()), &ChecksumCapabilities::default());
    Some(total)
}

fn answer_ipv6(gateway: &Gateway, frame: &Frame<'_>, reply: &mut [u8]) -> Option<usize> {
    let ip = gateway.ipv6?;
    let packet = Ipv6Packet::new_checked(frame.ethernet().payload()).ok()?;
    let header = Ipv6Repr::parse(&packet).ok()?;
    let is_icmp = header.next_header == IpProtocol::Icmpv6;
    if header.src_addr == ip || header.src_addr.is_multicast() || !is_icmp {
        return None;
    }

    let payload_at = ethernet::HEADER_BYTES + header.buffer_len();
    let mut verify = ChecksumCapabilities::default();
    verify.icmpv6 = checksum_to_verify(frame, payload_at, ICMP_CHECKSUM_AT)?;
    let message = Icmpv6Packet::new_checked(packet.payload()).ok()?;
    let request = Icmpv6Repr::parse(&header.src_addr, &header.dst_addr, &message, &verify).ok()?;

    match request {
        Icmpv6Repr::EchoRequest { ident, seq_no, data } => {
            let is_for_us = frame.ethernet().destination() == gateway.mac && header.dst_addr == ip;
            if !is_for_us || header.src_addr.is_unspecified() {
                return None;
            }
            let echo = Icmpv6Repr::EchoReply { ident, seq_no, data };
            emit_icmpv6(gateway, frame.ethernet().source(), header.src_addr, ECHO_HOP_LIMIT, &echo, reply)
        }
        Icmpv6Repr::Ndisc(NdiscRepr::NeighborSolicit { target_addr, .. }) => {
            let is_valid = header.hop_limit == NDISC_HOP_LIMIT && message.msg_code() == 0;
            if !is_valid || target_addr != ip || !is_solicited(header.dst_addr, ip) {
                return None;
            }
            advertise(gateway, frame.ethernet().source(), header.src_addr, reply)
        }
        _ => None,
    }
}

/// Writes a neighbor advertisement (RFC 4861 section 7.2.4). A container that is probing for duplicates has no address yet, so
/// its reply is sent to the all-nodes address.
fn advertise(gateway: &Gateway, mac: MacAddr, asker: Ipv6Addr, reply: &mut [u8]) -> Option<usize> {
    let probe = asker.is_unspecified();
    let mut flags = NdiscNeighborFlags::ROUTER | NdiscNeighborFlags::OVERRIDE;
    flags.set(NdiscNeighborFlags::SOLICITED, !probe);
    let advertisement = Icmpv6Repr::Ndisc(NdiscRepr::NeighborAdvert {
        flags,
        target_addr: gateway.ipv6?,
        lladdr: Some(RawHardwareAddress::from(hardware(gateway.mac))),
    });
    let (to, dst_addr) = if probe { (ALL_NODES_MAC, ALL_NODES) } else { (mac, asker) };
    emit_icmpv6(gateway, to, dst_addr, NDISC_HOP_LIMIT, &advertisement, reply)
}

fn emit_icmpv6(
    gateway: &Gateway,
    to: MacAddr,
    dst_addr: Ipv6Addr,
    hop_limit: u8,
    message: &Icmpv6Repr<'_>,
    reply: &mut [u8],
) -> Option<usize> {
    let src_addr = gateway.ipv6?;
    let payload_len = message.buffer_len();
    let header = Ipv6Repr { src_addr, dst_addr, next_header: IpProtocol::Icmpv6, payload_len, hop_limit };
    let bytes = header.buffer_len() + payload_len;
    let (payload, total) = begin(reply, gateway.mac, to, EthernetProtocol::Ipv6, bytes)?;
    let mut packet = Ipv6Packet::new_unchecked(payload);
    header.emit(&mut packet);
    let mut body = Icmpv6Packet::new_unchecked(packet.payload_mut());
    message.emit(&src_addr, &dst_addr, &mut body, &ChecksumCapabilities::default());
    Some(total)
}

/// Writes the virtio-net and Ethernet headers. Returns a zeroed slice of exactly `payload_bytes` for the payload, and the total
/// length.
fn begin(
    reply: &mut [u8],
    from: MacAddr,
    to: MacAddr,
    ethertype: EthernetProtocol,
    payload_bytes: usize,
) -> Option<(&mut [u8], usize)> {
    let total = vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES + payload_bytes;
    let reply = reply.get_mut(..total)?;
    reply.fill(0);
    let (_, bytes) = reply.split_at_mut(vnet_hdr::HEADER_BYTES);
    let header = EthernetRepr { src_addr: hardware(from), dst_addr: hardware(to), ethertype };
    header.emit(&mut EthernetFrame::new_unchecked(&mut *bytes));
    Some((&mut bytes[ethernet::HEADER_BYTES..], total))
}

/// Returns whether a frame's checksum needs verification, which it does unless it is partial. The checksum field is at the offset
/// `payload_at + field_at`. Returns `None` if the offload metadata points to a different field.
fn checksum_to_verify(frame: &Frame<'_>, payload_at: usize, field_at: usize) -> Option<Checksum> {
    let vnet = frame.vnet();
    if !vnet.needs_csum() {
        return Some(Checksum::Both);
    }
    let partial_at = (usize::from(vnet.csum_start), usize::from(vnet.csum_offset));
    (partial_at == (payload_at, field_at)).then_some(Checksum::None)
}

/// Returns whether an IPv4 address is valid as a source address (RFC 1122 section 3.2.1.3).
fn is_valid_ipv4(source: Ipv4Addr, gateway: Ipv4Addr) -> bool {
    let is_invalid = source.is_unspecified() || source.is_multicast() || source.is_broadcast();
    !is_invalid && !source.is_loopback() && source != gateway
}

/// Returns whether `destination` is the gateway's address or its solicited-node multicast address (RFC 4291 section 2.7.1).
fn is_solicited(destination: Ipv6Addr, gateway: Ipv6Addr) -> bool {
    let [.., a, b, c] = gateway.octets();
    let group = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c];
    destination == gateway || destination.octets() == group
}

fn hardware(mac: MacAddr) -> EthernetAddress {
    EthernetAddress(mac.0)
}

#[cfg(test)]
mod tests;
