//! Tests the segments that a GSO frame is split into for a tunnel, with a simple independent check.

use proptest::prelude::*;
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::forward::gso::{self, Segmenter};
use vswitch_datapath::frame::{DATAGRAMS_MAX, Frame, SEND_BYTES_MAX};
use vswitch_proto::wire::encapsulation::Encapsulation::{Encrypted, Vxlan};

use crate::segments::{self, CWR, FIN, PSH, VXLAN_BYTES, Whole, check, cut, vni, wholes};

/// Checks every segment against the original frame, and returns the number of segments in each send.
fn check_segments(whole: &Whole) -> Vec<usize> {
    let raw = whole.raw();
    let original = &raw[12..];
    let (datagrams, groups) = cut(&raw);
    assert_eq!(datagrams.len(), whole.count());
    let (headers, transport) = (whole.header_bytes(), whole.transport());
    let mut payload: Vec<u8> = vec![];
    for (i, datagram) in datagrams.iter().enumerate() {
        assert_eq!(datagram[..VXLAN_BYTES], [8, 0, 0, 0, 0, 0x10, 1, 0]);
        let frame = &datagram[VXLAN_BYTES..];
        check(frame);
        assert_eq!(frame[..16], original[..16], "Ethernet, version and TOS");
        if !whole.is_ipv6 {
            let identification = u16::from_be_bytes([frame[18], frame[19]]);
            assert_eq!(identification, whole.identification.wrapping_add(i as u16));
            assert_eq!((&frame[20..24], &frame[26..34]), (&original[20..24], &original[26..34]));
        } else {
            assert_eq!((&frame[16..18], &frame[20..54]), (&original[16..18], &original[20..54]));
        }
        if !whole.is_udp {
            let tcp = &frame[transport..];
            let sequence = u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]);
            assert_eq!(sequence, whole.sequence.wrapping_add(payload.len() as u32));
            let mut flags = whole.flags;
            flags &= if i > 0 { !CWR } else { !0 };
            flags &= if i + 1 < datagrams.len() { !(FIN | PSH) } else { !0 };
            assert_eq!(tcp[13], flags);
            assert_eq!(tcp[8..13], original[transport + 8..transport + 13]);
            assert_eq!(tcp[18..headers - transport], original[transport + 18..headers]);
        }
        payload.extend(&frame[headers..]);
    }
    assert!(payload == whole.payload, "the payload has changed");
    groups
}

#[test]
fn segments_leave_in_as_few_sends_as_possible() {
    // 46 segments of 1,398 bytes and 74 of headers: 44 fit into 65,507 bytes.
    let full = Whole::tcp(64_000);
    for (what, whole, sends) in [
        ("a full frame", full.clone(), &[44, 2][..]),
        ("a full frame of IPv6", Whole { is_ipv6: true, gso_size: 1358, ..full }, &[45, 3]),
        ("at most 64 datagrams at once", Whole { gso_size: 100, ..Whole::tcp(13_050) }, &[64, 64, 3]),
        ("no payload", Whole::tcp(0), &[1]),
    ] {
        assert_eq!(check_segments(&whole), sends, "{what}");
    }
}

/// Uses the kernel's rule for the number of segments that TCP puts into a frame.
#[test]
fn an_interface_hands_over_what_leaves_in_one_send() {
    for mtu in [1280, 1430, 1450, 1480, 8930, 8950] {
        let at_once = (SEND_BYTES_MAX as u32 / (8 + 14 + mtu)).min(DATAGRAMS_MAX as u32);
        for (header_bytes, kept) in
            [(40, 193), (52, 193), (60, 193), (72, 193), (40, 321), (52, 321), (72, 321)]
        {
            let segments = (gso::frame_bytes(mtu, Vxlan) - kept) / (mtu - header_bytes);
            assert!(segments <= at_once, "{segments} segments of {mtu} with {header_bytes}, {kept}");
            assert!(segments + 1 >= at_once, "{segments} of {at_once} segments of {mtu}");
        }
    }
    assert_eq!(gso::frame_bytes(1450, Vxlan), 44 * 1398 + 321);
    assert_eq!(gso::frame_bytes(1418, Encrypted), 44 * 1366 + 321);
    assert!(gso::frame_bytes(68, Vxlan) <= 65_536 && gso::frame_bytes(65_535, Vxlan) <= 65_536);
}

#[test]
fn plain_frame_is_sent_unchanged() {
    // A frame without offloads is sent unchanged.
    let plain = [&[0; 12][..], &[2; 12], &[8, 6], &[7; 28]].concat();
    let (datagrams, groups) = cut(&plain);
    assert_eq!(groups, [1]);
    assert_eq!(datagrams[0], [&[8, 0, 0, 0, 0, 0x10, 1, 0], &plain[12..]].concat());

    // A partial checksum is completed, even for odd lengths.
    for (is_udp, is_ipv6, bytes) in
        [(false, false, 1000), (true, false, 999), (false, true, 77), (true, true, 1)]
    {
        let whole = Whole { is_udp, is_ipv6, ..Whole::tcp(bytes) };
        let mut raw = whole.raw();
        raw[1] = 0;
        let (datagrams, _) = cut(&raw);
        let frame = &datagrams[0][VXLAN_BYTES..];
        check(frame);
        let checksum_at = whole.transport() + if is_udp { 6 } else { 16 };
        assert_eq!(frame[..checksum_at], raw[12..12 + checksum_at]);
        assert_eq!(frame[checksum_at + 2..], raw[12 + checksum_at + 2..]);
    }
}

/// A UDP checksum of zero means "no checksum" (RFC 768), so it is sent as all ones. In TCP, zero is valid and all ones is not
/// (RFC 1624 section 3).
#[test]
fn a_checksum_of_zero_is_written_as_all_ones_only_in_udp() {
    for (is_udp, checksum_at, written) in [(true, 34 + 6, [0xff, 0xff]), (false, 34 + 16, [0, 0])] {
        let mut raw = Whole { is_udp, ..Whole::tcp(2) }.raw();
        raw[1] = 0;
        // Make the payload the complement of the remaining sum.
        let len = raw.len();
        raw[len - 2..].fill(0);
        let rest = segments::sum(&[&raw[12 + 34..]]);
        raw[len - 2..].copy_from_slice(&(!rest).to_be_bytes());
        let (datagrams, _) = cut(&raw);
        assert_eq!(datagrams[0][VXLAN_BYTES + checksum_at..][..2], written);
    }
}

#[test]
fn each_segment_has_the_tags_of_its_frame() {
    const ADDRESS_BYTES: usize = 12;
    let insert = |mut bytes: Vec<u8>, at: usize, tags: &[u8]| {
        bytes.splice(at..at, tags.iter().copied());
        bytes
    };
    for (is_udp, is_ipv6) in [(false, false), (false, true), (true, false), (true, true)] {
        let raw = Whole { is_udp, is_ipv6, ..Whole::tcp(10_000) }.raw();
        let (untagged, groups) = cut(&raw);
        for tags in [&[0x81, 0, 0, 5][..], &[0x88, 0xa8, 0, 6, 0x81, 0, 0, 7]] {
            let mut tagged = insert(raw.clone(), 12 + ADDRESS_BYTES, tags);
            // Adjust `csum_start` for the tags.
            tagged[6] += tags.len() as u8;
            let insert = |datagram| insert(datagram, VXLAN_BYTES + ADDRESS_BYTES, tags);
            let expected: Vec<Vec<u8>> = untagged.iter().cloned().map(insert).collect();
            assert!(cut(&tagged) == (expected, groups.clone()), "UDP: {is_udp}, IPv6: {is_ipv6}, {tags:x?}");
        }
    }
}

#[test]
fn unsegmentable_frame_is_refused() {
    let refused = |raw: &[u8]| Segmenter::default().encapsulate(vni(), &Frame::parse(raw).unwrap(), |_| {});
    // Fragmentation of UDP datagrams (UFO).
    let mut ufo = Whole { is_udp: true, ..Whole::tcp(5000) }.raw();
    ufo[1] = 3;
    assert_eq!(refused(&ufo), Err(DropReason::TunnelUnsegmentable));
    // A packet shorter than its length field.
    let mut short = Whole::tcp(1000).raw();
    short[1] = 0;
    short.pop();
    assert_eq!(refused(&short), Err(DropReason::TunnelTruncated));
    // A checksum field within the headers that were already checked.
    let mut outside = Whole::tcp(1000).raw();
    outside[1] = 0;
    assert_eq!(refused(&outside), Ok(()));
    outside[6..10].copy_from_slice(&[33, 0, 16, 0]);
    assert_eq!(refused(&outside), Err(DropReason::BadVnetHdr));
    let mut arp = [&[0; 12][..], &[2; 12], &[8, 6], &[7; 28]].concat();
    arp[0] = 1;
    arp[6] = 13;
    assert_eq!(refused(&arp), Err(DropReason::BadVnetHdr));
    // Segments too large for a datagram.
    let jumbo = Whole { gso_size: 65_500, ..Whole::tcp(64_000) };
    assert_eq!(
        refused(&Whole { payload: vec![0; 65_480], ..jumbo.clone() }.raw()),
        Err(DropReason::TunnelTooBig)
    );
    assert_eq!(refused(&Whole { payload: vec![0; 65_400], ..jumbo }.raw()), Ok(()));
    let long = [&[0; 12][..], &[2; 12], &[8, 6], &vec![7; 65_500]].concat();
    assert_eq!(refused(&long), Err(DropReason::TunnelTooBig));
}

#[test]
fn checksums_behind_a_routing_header_cover_the_final_destination() {
    let tcp_segments = |raw: &[u8]| {
        let mut segments = Vec::new();
        let collect = |datagrams: &vswitch_datapath::frame::Datagrams<'_>| {
            for datagram in datagrams.each() {
                segments.push(
                    datagram.iter().flat_map(|piece| piece.iter().copied()).skip(8 + 62).collect::<Vec<u8>>(),
                );
            }
        };
        Segmenter::default().encapsulate(vni(), &Frame::parse(raw).unwrap(), collect).unwrap();
        segments
    };

    let mut routed = Whole { is_ipv6: true, ..Whole::tcp(5000) }.raw();
    routed[12 + 20] = 43;
    let header = [6, 0, 0, 1, 0, 0, 0, 0];
    routed.splice(12 + 54..12 + 54, header);
    routed[6] = 62;
    let mut with_options = routed.clone();
    with_options[12 + 20] = 60;

    // The IP header names the next hop.
    routed[12 + 53] ^= 0x55;
    assert_eq!(tcp_segments(&routed), tcp_segments(&with_options));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_segment_is_right(whole in wholes(), is_udp in any::<bool>()) {
        check_segments(&Whole { is_udp, ..whole });
    }

    #[test]
    fn hostile_headers_of_a_tap_cause_no_read_beyond_the_end(
        header in any::<[u8; 12]>(),
        whole in wholes(),
        changes in prop::collection::vec((0usize..120, any::<u8>()), 0..6),
        keep in 0usize..2000,
        is_hostile in any::<bool>(),
    ) {
        let mut raw = whole.raw();
        if is_hostile {
            raw[..12].copy_from_slice(&header);
        }
        for (at, byte) in changes {
            let at = at % raw.len();
            raw[at] = byte;
        }
        raw.truncate(keep.max(12));
        if let Ok(frame) = Frame::parse(&raw) {
            let mut payload = 0;
            let result = Segmenter::default().encapsulate(vni(), &frame, |group| {
                assert!(group.bytes() <= 65_507 && group.count() <= 64);
                payload += group.bytes();
            });
            prop_assert!(result.is_err() || payload >= frame.bytes().len());
        }
    }
}
