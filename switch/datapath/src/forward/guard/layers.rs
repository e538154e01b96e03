//! Skips VLAN tags and IPv6 extension headers in the same way as a receiving host.

use std::net::Ipv6Addr;

use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::ethernet::{ETHERTYPE_QINQ, ETHERTYPE_VLAN, Ethernet};

use crate::frame::headers::{IPV6_HEADER_BYTES, PROTOCOL_UDP};

/// Maximum number of VLAN tags to skip. The kernel strips any number of tags with the VLAN ID 0.
const TAGS_MAX: usize = 8;

/// Maximum number of IPv6 extension headers to skip. Normal senders use at most one of each kind.
const EXTENSIONS_MAX: usize = 16;

/// Minimum number of upper-layer bytes in a first fragment. Fragment sizes are multiples of 8 (RFC 8200 section 4.5).
const MESSAGE_BYTES_MIN: usize = 8;

const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const AUTHENTICATION: u8 = 51;
const DESTINATION: u8 = 60;

/// Skips all VLAN tags, and returns the EtherType and the payload. Returns `None` if there are too many tags.
pub(super) fn untagged<'a>(frame: &Ethernet<'a>) -> Option<(u16, &'a [u8])> {
    let mut ethertype = frame.ethertype();
    let mut payload = frame.payload();
    for _ in 0..=TAGS_MAX {
        if !matches!(ethertype, ETHERTYPE_VLAN | ETHERTYPE_QINQ) {
            return Some((ethertype, payload));
        }

        // If the VLAN tag is truncated, the frame has no payload to check.
        let Some((&[_, _, high, low], rest)) = payload.split_first_chunk() else { return Some((0, &[])) };
        ethertype = u16::from_be_bytes([high, low]);
        payload = rest;
    }
    None
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Ipv6<'a> {
    pub(super) source: Ipv6Addr,
    pub(super) upper: Upper<'a>,
}

/// The part of a packet after its IPv6 extension headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Upper<'a> {
    Message {
        protocol: u8,
        message: &'a [u8],
        is_fragment: bool,
    },
    /// A fragment after the first, which has no upper-layer header.
    LaterFragment,
    /// The upper-layer header cannot be found.
    Hidden,
}

impl<'a> Ipv6<'a> {
    /// Parses an IPv6 packet, or returns `None` if its fixed header is truncated.
    pub(super) fn parse(packet: &'a [u8]) -> Option<Ipv6<'a>> {
        let header = packet.first_chunk::<IPV6_HEADER_BYTES>()?;
        let source = Ipv6Addr::from(*header[8..].first_chunk::<16>()?);
        let length = usize::from(u16::from_be_bytes([header[4], header[5]]));
        // A payload length of zero means that the real length is in a jumbo option (RFC 2675). If that option is missing, the
        // receiving kernel processes all bytes of the frame.
        let is_unknown = length == 0 && header[6] == HOP_BY_HOP;
        let end = if is_unknown { packet.len() } else { packet.len().min(IPV6_HEADER_BYTES + length) };
        Some(Ipv6 { source, upper: upper(&packet[..end], header[6]) })
    }
}

fn upper(packet: &[u8], first: u8) -> Upper<'_> {
    let mut next = first;
    let mut at = IPV6_HEADER_BYTES;
    let mut is_fragment = false;
    for _ in 0..=EXTENSIONS_MAX {
        if !matches!(next, HOP_BY_HOP | ROUTING | FRAGMENT | AUTHENTICATION | DESTINATION) {
            let Some(message) = packet.get(at..) else { return Upper::Hidden };
            let is_cut = is_fragment && message.len() < MESSAGE_BYTES_MIN;
            if is_cut && matches!(next, PROTOCOL_UDP | super::ICMPV6) {
                return Upper::Hidden;
            }
            return Upper::Message { protocol: next, message, is_fragment };
        }

        let Some(&[following, length, offset, more]) = packet.get(at..).and_then(|rest| rest.first_chunk())
        else {
            return Upper::Hidden;
        };

        at += match next {
            FRAGMENT if u16::from_be_bytes([offset, more]) & !7 != 0 => return Upper::LaterFragment,
            FRAGMENT => 8,
            AUTHENTICATION => (usize::from(length) + 2) * 4,
            _ => (usize::from(length) + 1) * 8,
        };
        is_fragment |= next == FRAGMENT;
        next = following;
    }
    Upper::Hidden
}

/// Type of the option with the sender's link-layer address.
pub(super) const SOURCE_LINK_LAYER: u8 = 1;
/// Type of the option with the target's link-layer address.
pub(super) const TARGET_LINK_LAYER: u8 = 2;

/// Iterator over the options of a neighbor discovery message (RFC 4861 section 4.6). It yields each option's type and its first
/// six data bytes as a MAC address, regardless of the type.
#[derive(Debug, Clone)]
pub(super) struct Options<'a>(pub(super) &'a [u8]);

impl Iterator for Options<'_> {
    type Item = (u8, MacAddr);

    fn next(&mut self) -> Option<(u8, MacAddr)> {
        let &[kind, length, a, b, c, d, e, f] = self.0.first_chunk()?;
        // A length of zero makes the whole message invalid.
        if length == 0 {
            self.0 = &[];
            return None;
        }

        self.0 = self.0.get(usize::from(length) * 8..).unwrap_or_default();
        Some((kind, MacAddr([a, b, c, d, e, f])))
    }
}
