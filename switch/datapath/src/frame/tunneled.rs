//! The format in which the fast path passes decapsulated VXLAN frames to a worker.
//!
//! Each frame has a prefix that identifies its origin. The prefix starts like an Ethernet header. If the frame has a VLAN tag in
//! its metadata, the kernel therefore inserts the tag 12 bytes into the prefix.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use vswitch_proto::id::Vni;
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_proto::wire::vnet_hdr;

use super::headers::{VLAN_TAG_BYTES, is_vlan};

pub const PREFIX_BYTES: usize = ORIGIN_AT + 32;
pub const ETHERTYPE_AT: usize = 12;
/// EtherType of the prefix. The value is reserved for local experiments (IEEE 802 section 9.2.4), so ordinary frames do not use
/// it.
pub const ETHERTYPE: u16 = 0x88b5;
/// Offset of the origin in the prefix. The origin consists of the VNI (4 bytes), the tunnel endpoint (16 bytes), 8 unused bytes,
/// and a word that is 1 for IPv6 or 0 for IPv4. An IPv4 address is stored as a `u32`. Numbers are in native byte order.
pub const ORIGIN_AT: usize = 16;

/// Identifies a tunnel by its network, the other host's tunnel endpoint and its format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tunnel {
    pub vni: Vni,
    pub vtep: IpAddr,
    /// How the frame arrived or must be sent. A received frame is dropped if its network has a different encapsulation.
    pub encapsulation: Encapsulation,
}

impl Tunnel {
    /// Returns an unencrypted VXLAN tunnel.
    pub const fn vxlan(vni: Vni, vtep: IpAddr) -> Tunnel {
        Tunnel { vni, vtep, encapsulation: Encapsulation::Vxlan }
    }
}

/// Strips the origin prefix from a frame read from a TAP, and writes the virtio-net header and the original frame, with its VLAN
/// tag, to `restored`.
///
/// Returns the VNI (`None` for the VNI 0) and the tunnel endpoint that sent the frame. Returns `None` if the prefix is missing.
pub fn restore(raw: &[u8], restored: &mut Vec<u8>) -> Option<(Option<Vni>, IpAddr)> {
    let (vnet, frame) = raw.split_first_chunk::<{ vnet_hdr::HEADER_BYTES }>()?;
    let ethertype =
        |bytes: &[u8]| bytes.get(ETHERTYPE_AT..)?.first_chunk().map(|two| u16::from_be_bytes(*two));
    let tag_bytes = if is_vlan(ethertype(frame)?) { VLAN_TAG_BYTES } else { 0 };
    let (tag, rest) = frame.get(ETHERTYPE_AT..)?.split_at_checked(tag_bytes)?;
    let (prefix, inner) = rest.split_at_checked(PREFIX_BYTES - ETHERTYPE_AT)?;
    if prefix[..2] != ETHERTYPE.to_be_bytes() {
        return None;
    }

    let word = |at: usize| {
        prefix[ORIGIN_AT - ETHERTYPE_AT + at..].first_chunk().map(|word| u32::from_ne_bytes(*word))
    };
    let vtep = match word(28)? {
        0 => IpAddr::V4(Ipv4Addr::from(word(4)?)),
        _ => IpAddr::V6(Ipv6Addr::from(*prefix[ORIGIN_AT - ETHERTYPE_AT + 4..].first_chunk::<16>()?)),
    };

    let (addresses, packet) = inner.split_at_checked(ETHERTYPE_AT)?;
    restored.clear();
    restored.extend(without_prefix(*vnet));
    [addresses, tag, packet].into_iter().for_each(|part| restored.extend(part));
    Some((Vni::new(word(0)?), vtep))
}

/// Adjusts the offsets in a virtio-net header for the removal of the prefix.
fn without_prefix(mut vnet: [u8; vnet_hdr::HEADER_BYTES]) -> [u8; vnet_hdr::HEADER_BYTES] {
    /// Byte offsets of `hdr_len` and `csum_start`, the two fields of the virtio-net header that include the prefix length.
    const COUNTED: [usize; 2] = [2, 6];
    for at in COUNTED {
        let before = u16::from_le_bytes([vnet[at], vnet[at + 1]]);
        vnet[at..at + 2].copy_from_slice(&before.saturating_sub(PREFIX_BYTES as u16).to_le_bytes());
    }
    vnet
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::Frame;

    const VTEP: [u8; 4] = [10, 8, 0, 2];

    /// Builds a prefixed TCP segment as the kernel writes it, with a partial checksum and an optional VLAN tag.
    fn raw(tag: &[u8], is_ipv6: u32) -> Vec<u8> {
        let checksum_at = (PREFIX_BYTES + tag.len() + 34) as u16;
        let mut raw = vec![vnet_hdr::F_NEEDS_CSUM, 0, 0, 0, 0, 0];
        raw.extend([checksum_at.to_le_bytes(), 16u16.to_le_bytes(), [0; 2]].concat());
        raw.extend([&[0; 12][..], tag, &ETHERTYPE.to_be_bytes(), &[0; 2]].concat());
        let vtep = if is_ipv6 == 0 { u32::from(Ipv4Addr::from(VTEP)).to_ne_bytes() } else { VTEP };
        raw.extend([&77u32.to_ne_bytes()[..], &vtep, &[0; 20], &is_ipv6.to_ne_bytes()].concat());
        raw.extend([&[2; 12][..], &[8, 0], &[7; 60]].concat());
        raw
    }

    #[test]
    fn restored_frame_equals_the_one_in_the_tunnel() {
        let mut restored = Vec::new();
        for tag in [&[][..], &[0x81, 0, 0, 5]] {
            let origin = restore(&raw(tag, 0), &mut restored).unwrap();
            assert_eq!(origin, (Vni::new(77), VTEP.into()));
            let frame = Frame::parse(&restored).unwrap();
            assert_eq!(frame.bytes(), [&[2; 12][..], tag, &[8, 0], &[7; 60]].concat());
            assert_eq!(usize::from(frame.vnet().csum_start), 34 + tag.len());
        }
        let (_, vtep) = restore(&raw(&[], 1), &mut restored).unwrap();
        assert_eq!(vtep, "a08:2::".parse::<IpAddr>().unwrap());
    }

    #[test]
    fn frame_without_a_prefix_has_no_origin() {
        let (raw, mut restored) = (raw(&[0x81, 0, 0, 5], 0), Vec::new());
        let shortest = vnet_hdr::HEADER_BYTES + VLAN_TAG_BYTES + PREFIX_BYTES + ETHERTYPE_AT;
        (0..shortest).for_each(|length| assert_eq!(restore(&raw[..length], &mut restored), None));
        assert_eq!(restore(&[0; 200], &mut restored), None);
    }
}
