//! Handles ICMP errors that a container sends about an inbound TCP or UDP packet, for example because the port is closed.
//!
//! The gateway never forwards such a message unchanged. It reads the type and the quoted packet ([`ContainerError::parse`]) and
//! looks up the flow. It then writes a new message with the addresses that the remote peer knows ([`ContainerError::translate`]),
//! as described in RFC 5508 section 4.2.2.

use std::net::{IpAddr, SocketAddr};

use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::checksum::Sum;
use vswitch_proto::wire::{ethernet, vnet_hdr};

use super::{HEADER_BYTES, Problem, ROOM_BYTES, write_error};
use crate::frame::headers::{IPV4_HEADER_BYTES_MIN, IPV6_HEADER_BYTES, PROTOCOL_TCP, PROTOCOL_UDP};
use crate::frame::packet::{Envelope, PROTOCOL_FRAGMENT, PROTOCOL_ICMP, PROTOCOL_ICMPV6, Packet};

/// Minimum number of transport bytes that an error quotes (RFC 792). They cover the ports and the TCP sequence number.
const QUOTED_BYTES_MIN: usize = 8;

/// Maximum number of transport bytes that a translated error quotes.
const QUOTED_BYTES_MAX: usize = 512;

/// Smallest MTU that a container may report in a "packet too big" error, as (IPv4, IPv6).
const MTU_MIN: (u32, u32) = (576, 1280);

/// Whether an ICMP or ICMPv6 message of this type is an error that quotes a packet.
pub fn is_error(kind: u8, is_ipv6: bool) -> bool {
    if is_ipv6 { (1..=4).contains(&kind) } else { matches!(kind, 3 | 11 | 12) }
}

/// The TCP or UDP packet that an ICMP error quotes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quote<'a> {
    pub protocol: u8,
    pub source: SocketAddr,
    pub destination: SocketAddr,
    /// The quoted packet from its transport header to the end of the ICMP message, at least eight bytes.
    pub transport: &'a [u8],
}

impl<'a> Quote<'a> {
    /// Parses the quoted packet. Returns `None` unless `error` is an ICMP error that quotes a TCP or UDP packet and is addressed
    /// to that packet's sender.
    pub fn parse(error: &Packet<'a>) -> Option<Quote<'a>> {
        let is_ipv6 = error.source.is_ipv6();
        let (header, quoted) = error.transport.split_first_chunk::<HEADER_BYTES>()?;
        let icmp = if is_ipv6 { PROTOCOL_ICMPV6 } else { PROTOCOL_ICMP };
        let is_whole = error.fragment.is_none() && error.segment_bytes.is_none();
        if error.protocol != icmp || !is_error(header[0], is_ipv6) || !is_whole {
            return None;
        }

        let (protocol, [source, destination], transport) = if is_ipv6 { ipv6(quoted) } else { ipv4(quoted) }?;
        let &[a, b, c, d, ..] = transport.first_chunk::<QUOTED_BYTES_MIN>()?;
        let is_valid = matches!(protocol, PROTOCOL_TCP | PROTOCOL_UDP) && source == error.destination;
        is_valid.then_some(Quote {
            protocol,
            source: SocketAddr::new(source, u16::from_be_bytes([a, b])),
            destination: SocketAddr::new(destination, u16::from_be_bytes([c, d])),
            transport,
        })
    }
}

/// Returns the protocol, addresses and payload of a quoted IPv4 packet, or `None` for a fragment without the transport header.
fn ipv4(quoted: &[u8]) -> Option<(u8, [IpAddr; 2], &[u8])> {
    let header = quoted.first_chunk::<IPV4_HEADER_BYTES_MIN>()?;
    let header_bytes = usize::from(header[0] & 0x0f) * 4;
    let is_first = u16::from_be_bytes([header[6], header[7]]) & 0x1fff == 0;
    if header[0] >> 4 != 4 || header_bytes < IPV4_HEADER_BYTES_MIN || !is_first {
        return None;
    }
    let address = |at: usize| Some(IpAddr::from(*header.get(at..)?.first_chunk::<4>()?));
    Some((header[9], [address(12)?, address(16)?], quoted.get(header_bytes..)?))
}

/// Parses a quoted IPv6 packet like [`ipv4`]. Only the fragment header is skipped, because the gateway sends no other extension
/// headers.
fn ipv6(quoted: &[u8]) -> Option<(u8, [IpAddr; 2], &[u8])> {
    let (header, payload) = quoted.split_first_chunk::<IPV6_HEADER_BYTES>()?;
    let address = |at: usize| Some(IpAddr::from(*header.get(at..)?.first_chunk::<16>()?));
    let addresses = [address(8)?, address(24)?];
    if header[6] != PROTOCOL_FRAGMENT {
        return Some((header[6], addresses, payload));
    }
    let (fragment, payload) = payload.split_first_chunk::<8>()?;
    let is_first = u16::from_be_bytes([fragment[2], fragment[3]]) & !7 == 0;
    is_first.then_some((fragment[0], addresses, payload))
}

/// An ICMP error from a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContainerError<'a> {
    pub problem: Problem,
    /// The quoted packet, which the container received from the remote peer.
    pub quote: Quote<'a>,
}

impl<'a> ContainerError<'a> {
    /// Parses a "destination unreachable", "packet too big" or "time exceeded" message with a valid checksum.
    pub fn parse(packet: &Packet<'a>) -> Option<ContainerError<'a>> {
        let quote = Quote::parse(packet)?;
        let is_ipv6 = packet.source.is_ipv6();

        // Only the ICMPv6 checksum includes a pseudo-header.
        let is_intact = if is_ipv6 {
            packet.is_intact()
        } else {
            packet.has_partial_checksum || Sum::default().bytes(packet.transport).is_intact()
        };

        let &[kind, code, _, _, a, b, c, d] = packet.transport.first_chunk()?;
        let problem = match (is_ipv6, kind, code) {
            (false, 3, 4) => Problem::TooBig { mtu: u32::from_be_bytes([0, 0, c, d]).max(MTU_MIN.0) },
            (true, 2, _) => Problem::TooBig { mtu: u32::from_be_bytes([a, b, c, d]).max(MTU_MIN.1) },
            (false, 3 | 11, _) | (true, 1 | 3, _) => Problem::Relayed { kind, code, rest: 0 },
            _ => return None,
        };
        is_intact.then_some(ContainerError { problem, quote })
    }

    /// Writes the IP packet that reports this error to `remote`, quoting a packet that `remote` sent to `host`.
    ///
    /// If `remote` and the container use different IP versions, "packet too big" yields `None` and other errors become "port
    /// unreachable".
    pub fn translate<'r>(
        &self,
        host: SocketAddr,
        remote: SocketAddr,
        room: &'r mut [u8; ROOM_BYTES],
    ) -> Option<&'r [u8]> {
        const NO_MAC: MacAddr = MacAddr([0; 6]);
        let problem = match self.problem {
            problem if remote.is_ipv6() == self.quote.source.is_ipv6() => problem,
            Problem::TooBig { .. } => return None,
            _ => Problem::PortUnreachable,
        };

        let mut transport = [0; QUOTED_BYTES_MAX];
        let transport = &mut transport[..self.quote.transport.len().min(QUOTED_BYTES_MAX)];
        transport.copy_from_slice(&self.quote.transport[..transport.len()]);
        transport[..2].copy_from_slice(&remote.port().to_be_bytes());
        transport[2..4].copy_from_slice(&host.port().to_be_bytes());

        let reply =
            Envelope { gateway: NO_MAC, container: NO_MAC, source: host.ip(), destination: remote.ip() };
        let mut memory = [0; ROOM_BYTES];
        let original = Packet::recall(&reply, self.quote.protocol, transport, &mut memory);
        let end = write_error(&original, NO_MAC, host.ip(), problem, room)?;
        room.get(vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES..end)
    }
}
