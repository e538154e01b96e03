//! Checks the position of a partial checksum.
//!
//! The sender of such a frame chooses where the switch or the receiver later writes the checksum, and can choose its value by
//! adding padding. It could thereby change an address or a port number after port security has accepted it.

use vswitch_proto::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, HEADER_BYTES};

use super::ICMPV6;
use super::layers::{self, Ipv6, Upper};
use crate::frame::Frame;
use crate::frame::headers::IPV4_HEADER_BYTES_MIN;

const ICMP: u8 = 1;

/// Returns whether completing a frame's checksum leaves all fields unchanged that port security reads.
#[inline]
pub(in crate::forward) fn is_harmless(frame: &Frame<'_>) -> bool {
    // `Frame::parse` has verified the position of the checksum in a GSO frame.
    !frame.vnet().needs_csum() || frame.vnet().is_gso() || follows_checked_fields(frame)
}

/// Returns whether a frame has a partial checksum that starts in the Ethernet header.
#[inline]
pub(in crate::forward) fn starts_in_header(frame: &Frame<'_>) -> bool {
    frame.vnet().needs_csum() && usize::from(frame.vnet().csum_start) < HEADER_BYTES
}

fn follows_checked_fields(frame: &Frame<'_>) -> bool {
    let vnet = frame.vnet();
    let Some((ethertype, packet)) = layers::untagged(frame.ethernet()) else { return false };
    let network_at = frame.bytes().len() - packet.len();

    let (protocol, header_bytes) = match (ethertype, packet.first_chunk::<IPV4_HEADER_BYTES_MIN>()) {
        (ETHERTYPE_ARP, _) | (ETHERTYPE_IPV4, None) => return false,
        (ETHERTYPE_IPV4, Some(header)) => {
            (header[9], IPV4_HEADER_BYTES_MIN.max(usize::from(header[0] & 0x0f) * 4))
        }
        (ETHERTYPE_IPV6, _) => match Ipv6::parse(packet).map(|ip| ip.upper) {
            Some(Upper::Message { protocol, message, .. }) => {
                (protocol, message.as_ptr().addr() - packet.as_ptr().addr())
            }
            _ => return false,
        },
        _ => return usize::from(vnet.csum_start) >= network_at,
    };

    let field_at = usize::from(vnet.csum_start) + usize::from(vnet.csum_offset);
    match (protocol, field_at.checked_sub(network_at + header_bytes)) {
        (ICMP | ICMPV6, offset) => offset == Some(2),
        // The first four bytes are the port numbers.
        (_, offset) => offset >= Some(4),
    }
}
