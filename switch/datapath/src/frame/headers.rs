//! Locates the IP and transport headers in a frame. Bounds are checked once here, so every offset in [`Headers`] is inside the
//! frame.

use std::net::{IpAddr, Ipv6Addr};

use vswitch_proto::wire::ethernet;

pub const PROTOCOL_TCP: u8 = 6;
pub const PROTOCOL_UDP: u8 = 17;
pub const IPV4_HEADER_BYTES_MIN: usize = 20;
pub const IPV6_HEADER_BYTES: usize = 40;
pub const TCP_HEADER_BYTES_MIN: usize = 20;
pub const UDP_HEADER_BYTES: usize = 8;

pub const VLAN_TAG_BYTES: usize = 4;

/// Maximum number of IPv6 extension headers to skip. This is more than Linux accepts, which is one header of each known kind.
const IPV6_EXTENSIONS_MAX: usize = 8;

/// The header positions of an IP packet in a frame with at most two VLAN tags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Headers {
    pub is_ipv6: bool,
    /// Offset of the IP header from the start of the frame.
    pub network_at: usize,
    pub protocol: u8,
    /// Offset of the transport header, after any IP options or extension headers. It never exceeds the frame's length.
    pub transport_at: usize,
    /// Whether the packet has an IPv6 routing header, which means that its destination address is not the final one.
    pub is_routed: bool,
}

impl Headers {
    /// Locates the headers, or returns `None` if the frame has no complete IP header. The transport header is not validated.
    #[inline]
    pub fn parse(frame: &[u8]) -> Option<Headers> {
        let (ethertype, network_at) = network_header(frame)?;
        let packet = frame.get(network_at..)?;
        let is_ipv6 = ethertype == ethernet::ETHERTYPE_IPV6;
        let (protocol, ip_bytes, is_routed) = match ethertype {
            ethernet::ETHERTYPE_IPV4 => ipv4_header(packet)?,
            ethernet::ETHERTYPE_IPV6 => ipv6_headers(packet)?,
            _ => return None,
        };
        let transport_at = network_at + ip_bytes;
        let fits = transport_at <= frame.len();
        fits.then_some(Headers { is_ipv6, network_at, protocol, transport_at, is_routed })
    }

    /// Returns the packet length stated in the IP header, which may exceed the bytes in the frame.
    #[inline]
    pub fn packet_bytes(&self, frame: &[u8]) -> usize {
        let ip = &frame[self.network_at..];
        let length = |at: usize| usize::from(u16::from_be_bytes([ip[at], ip[at + 1]]));
        if self.is_ipv6 { IPV6_HEADER_BYTES + length(4) } else { length(2) }
    }

    #[inline]
    pub fn is_fragment(&self, frame: &[u8]) -> bool {
        const IPV6_FRAGMENT: u8 = 44;
        let ip = &frame[self.network_at..];
        // An IPv4 fragment has the More Fragments flag or a nonzero offset.
        if self.is_ipv6 { self.protocol == IPV6_FRAGMENT } else { ip[6] & 0x3f != 0 || ip[7] != 0 }
    }

    /// Returns the source and destination IP addresses as one slice.
    #[inline]
    pub fn addresses<'a>(&self, frame: &'a [u8]) -> &'a [u8] {
        let addresses = if self.is_ipv6 { 8..IPV6_HEADER_BYTES } else { 12..IPV4_HEADER_BYTES_MIN };
        &frame[self.network_at + addresses.start..self.network_at + addresses.end]
    }

    #[inline]
    pub fn ends(&self, frame: &[u8]) -> [IpAddr; 2] {
        let addresses = self.addresses(frame);
        let (source, destination) = addresses.split_at(addresses.len() / 2);
        [source, destination].map(|octets| match octets {
            &[a, b, c, d] => IpAddr::from([a, b, c, d]),
            octets => {
                octets.first_chunk::<16>().map_or(Ipv6Addr::UNSPECIFIED, |octets| (*octets).into()).into()
            }
        })
    }
}

pub(super) fn is_vlan(ethertype: u16) -> bool {
    matches!(ethertype, ethernet::ETHERTYPE_VLAN | ethernet::ETHERTYPE_QINQ)
}

/// Skips up to two VLAN tags, and returns the EtherType and the offset of the network header.
#[inline]
pub fn network_header(frame: &[u8]) -> Option<(u16, usize)> {
    let mut at = ethernet::HEADER_BYTES;
    for _ in 0..3 {
        let ethertype = u16::from_be_bytes([*frame.get(at - 2)?, *frame.get(at - 1)?]);
        if !is_vlan(ethertype) {
            return Some((ethertype, at));
        }
        at += VLAN_TAG_BYTES;
    }
    None
}

/// Parses an IPv4 header, and returns the same tuple as [`ipv6_headers`]. The routing header flag is always false, because IPv4
/// has no such header (RFC 791 section 3.1).
#[inline]
fn ipv4_header(packet: &[u8]) -> Option<(u8, usize, bool)> {
    let header = packet.first_chunk::<IPV4_HEADER_BYTES_MIN>()?;
    let bytes = usize::from(header[0] & 0x0f) * 4;
    let fits = header[0] >> 4 == 4 && bytes >= IPV4_HEADER_BYTES_MIN && bytes <= packet.len();
    fits.then_some((header[9], bytes, false))
}

/// Parses an IPv6 header and its extension headers (RFC 8200 section 4). Returns the protocol, the total header length, and
/// whether there is a routing header. A fragment header is not skipped, but returned as the protocol.
fn ipv6_headers(packet: &[u8]) -> Option<(u8, usize, bool)> {
    const HOP_BY_HOP: u8 = 0;
    const ROUTING: u8 = 43;
    const DESTINATION: u8 = 60;

    let header = packet.first_chunk::<IPV6_HEADER_BYTES>()?;
    if header[0] >> 4 != 6 {
        return None;
    }

    let mut next = header[6];
    let mut at = IPV6_HEADER_BYTES;
    let mut is_routed = false;
    for _ in 0..=IPV6_EXTENSIONS_MAX {
        if !matches!(next, HOP_BY_HOP | ROUTING | DESTINATION) {
            return Some((next, at, is_routed));
        }
        let extension = packet.get(at..at + 2)?;
        is_routed |= next == ROUTING;
        next = extension[0];
        at += 8 + usize::from(extension[1]) * 8;
    }
    None
}

/// Returns the length of a TCP header from its data offset field (RFC 9293 section 3.1).
#[inline]
pub fn tcp_header_bytes(transport: &[u8]) -> Option<usize> {
    let header = transport.first_chunk::<TCP_HEADER_BYTES_MIN>()?;
    let bytes = usize::from(header[12] >> 4) * 4;
    (bytes >= TCP_HEADER_BYTES_MIN && bytes <= transport.len()).then_some(bytes)
}
