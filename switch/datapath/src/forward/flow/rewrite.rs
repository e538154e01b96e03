//! Replaces the client's address and port in the packets of a relayed flow, and updates the checksums (RFC 1624 equation 3).

use std::net::IpAddr;

use vswitch_proto::wire::checksum::Sum;
use vswitch_proto::wire::ethernet;

use crate::frame::headers::{PROTOCOL_TCP, PROTOCOL_UDP};
use crate::frame::packet::{Fragment, PROTOCOL_ICMP, Packet};
use crate::frame::{TCP_CHECKSUM_AT, UDP_CHECKSUM_AT};
use crate::gateway::icmp::Quote;

const IPV4_CHECKSUM_AT: usize = 10;
const ICMP_CHECKSUM_AT: u16 = 2;
/// Offset of the quoted packet in an ICMP error.
const ICMP_QUOTE_AT: usize = 8;

/// The location of the client's address and port in a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Layout {
    /// Whether the client is the packet's destination. In an ICMP error, it is then the source of the quoted packet.
    is_answer: bool,
    is_error: bool,
    protocol: u8,
    /// Offset of the transport header, or `None` in fragments after the first.
    transport_at: Option<u16>,
    /// Offset of the client's port, which is in the quoted packet in an ICMP error.
    port_at: u16,
}

impl Layout {
    pub(super) fn of(packet: &Packet<'_>, quote: Option<&Quote<'_>>, is_answer: bool) -> Option<Layout> {
        // Both transport slices extend to the end of the packet, so their lengths give their offsets.
        let offset =
            |rest: &[u8]| u16::try_from(ethernet::HEADER_BYTES + packet.bytes.len() - rest.len()).ok();
        let ports_at = offset(quote.map_or(packet.transport, |quote| quote.transport))?;
        let transport_at = offset(packet.transport)?;
        let is_later_fragment = matches!(packet.fragment, Some(Fragment { offset: 1.., .. }));

        Some(Layout {
            is_answer,
            is_error: quote.is_some(),
            protocol: packet.protocol,
            transport_at: if is_later_fragment { None } else { Some(transport_at) },
            port_at: ports_at.checked_add(if is_answer == quote.is_some() { 0 } else { 2 })?,
        })
    }
}

/// Describes how to rewrite the client's address and port in a frame. A part that is `None` stays as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientRewrite {
    pub(super) address: Option<IpAddr>,
    pub(super) port: Option<u16>,
    pub(super) layout: Layout,
}

impl ClientRewrite {
    /// Applies the rewrite to the frame that it was created for. If `has_partial_checksum` is true, the transport checksum covers
    /// only the pseudo-header.
    pub fn apply(self, frame: &mut [u8], has_partial_checksum: bool) {
        let Layout { is_answer, is_error, protocol, transport_at, port_at } = self.layout;
        let in_header =
            self.address.map_or(0, |ip| replace_address(frame, ethernet::HEADER_BYTES, !is_answer, ip));

        let Some(transport_at) = transport_at.map(usize::from) else { return };
        let in_port = self.port.map_or(0, |port| replace(frame, port_at.into(), &port.to_be_bytes()));
        let in_quote = match self.address {
            Some(ip) if is_error => replace_address(frame, transport_at + ICMP_QUOTE_AT, is_answer, ip),
            _ => 0,
        };

        let (checksum_at, change) = match protocol {
            PROTOCOL_TCP => (TCP_CHECKSUM_AT, sum([in_header, in_port])),
            PROTOCOL_UDP => (UDP_CHECKSUM_AT, sum([in_header, in_port])),
            // ICMP for IPv4 has no pseudo-header, and the quoted header's own checksum cancels the change of its address.
            PROTOCOL_ICMP => (ICMP_CHECKSUM_AT, in_port),
            _ => (ICMP_CHECKSUM_AT, sum([in_header, in_port, in_quote])),
        };

        update(frame, transport_at + usize::from(checksum_at), |old| {
            if has_partial_checksum {
                return sum([old, in_header]);
            }

            // In UDP, 0 means that there is no checksum.
            if protocol == PROTOCOL_UDP && old == 0 {
                return 0;
            }

            let checksum = !sum([!old, change]);
            if protocol == PROTOCOL_UDP && checksum == 0 { 0xffff } else { checksum }
        });
    }
}

/// Replaces the source or destination address of the IP header at the offset `header_at`, and updates an IPv4 header's checksum.
/// Returns the change in the address's one's complement sum.
fn replace_address(frame: &mut [u8], header_at: usize, is_source: bool, address: IpAddr) -> u16 {
    match address {
        IpAddr::V4(ip) => {
            let change = replace(frame, header_at + if is_source { 12 } else { 16 }, &ip.octets());
            update(frame, header_at + IPV4_CHECKSUM_AT, |old| !sum([!old, change]));
            change
        }
        IpAddr::V6(ip) => replace(frame, header_at + if is_source { 8 } else { 24 }, &ip.octets()),
    }
}

/// Overwrites a field, and returns the change in its one's complement sum.
fn replace(frame: &mut [u8], at: usize, new: &[u8]) -> u16 {
    let Some(field) = frame.get_mut(at..at + new.len()) else { return 0 };
    let change = Sum::default().bytes(new).number(Sum::default().bytes(field).checksum());
    field.copy_from_slice(new);
    change.folded()
}

fn update(frame: &mut [u8], at: usize, new: impl FnOnce(u16) -> u16) {
    if let Some(field) = frame.get_mut(at..).and_then(<[u8]>::first_chunk_mut) {
        *field = new(u16::from_be_bytes(*field)).to_be_bytes();
    }
}

fn sum<const N: usize>(words: [u16; N]) -> u16 {
    words.into_iter().fold(Sum::default(), Sum::number).folded()
}
