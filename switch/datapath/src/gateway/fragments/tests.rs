//! Round-trip tests for fragmentation and reassembly. etherparse independently checks the frames that a container receives.

use std::collections::{HashMap, HashSet};

use etherparse::{NetSlice, SlicedPacket};
use proptest::prelude::*;

use super::*;
use crate::frame::Frame;

const CONTAINER: MacAddr = MacAddr([2, 0x42, 172, 17, 0, 2]);
const GATEWAY: MacAddr = MacAddr([2, 0x42, 172, 17, 0, 1]);
const UDP: u8 = 17;

/// Returns the addresses of packets from the container.
fn ends(is_ipv6: bool) -> Envelope {
    let (source, destination) =
        if is_ipv6 { ("fd00::2", "2001:db8::9") } else { ("172.17.0.2", "192.0.2.9") };
    let (source, destination) = (source.parse().unwrap(), destination.parse().unwrap());
    Envelope { gateway: CONTAINER, container: GATEWAY, source, destination }
}

fn frame(ends: &Envelope, fragment: Fragment, payload: &[u8]) -> Vec<u8> {
    let mut room = [0; HEADERS_MAX];
    let length = write_headers(ends, UDP, fragment, payload.len(), &mut room);
    [&room[..length], payload].concat()
}

fn start() -> Instant {
    #[expect(clippy::disallowed_methods, reason = "some instant to begin with")]
    Instant::now()
}

/// Adds a fragment, and returns the transport message if the packet is then complete.
fn take(
    reassembler: &mut Reassembler,
    port: u32,
    raw: &[u8],
    now: Instant,
) -> Result<Option<Vec<u8>>, DropReason> {
    let frame = Frame::parse(raw).unwrap();
    let packet = Packet::parse(&frame).unwrap();
    let whole = reassembler.take(PortId(port), &packet, now)?;
    Ok(whole.map(|whole| {
        assert_eq!((whole.fragment, whole.may_fragment, whole.mac), (None, true, CONTAINER));
        assert_eq!((whole.source, whole.destination), (packet.source, packet.destination));
        assert!(whole.bytes.ends_with(whole.transport));
        let header_bytes = whole.bytes.len() - whole.transport.len();
        assert_eq!(header_bytes, if packet.source.is_ipv4() { 20 } else { 40 });
        whole.transport.to_vec()
    }))
}

fn data(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at * 7 + at / 251) as u8).collect()
}

fn cut(ends: &Envelope, message: &[u8], mtu: usize, id: u32) -> Vec<Vec<u8>> {
    parts(ends, message.len(), mtu, id).map(|(place, range)| frame(ends, place, &message[range])).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn fragments_in_any_order_are_reassembled(
        is_ipv6: bool,
        bytes in 2000usize..65_500,
        mtu in 1280usize..1500,
        order in prop::collection::vec(any::<prop::sample::Index>(), 0..60),
    ) {
        let (ends, message) = (ends(is_ipv6), data(bytes));
        let frames = cut(&ends, &message, mtu, 7);
        prop_assert!(frames.iter().all(|frame| frame.len() <= 26 + mtu));
        let mut reassembler = Reassembler::default();
        // First send some fragments in random order with duplicates, and then all missing fragments.
        let mut sent = HashSet::new();
        let all = order.iter().map(|index| index.index(frames.len())).chain(0..frames.len());
        for index in all {
            if sent.len() == frames.len() {
                break;
            }
            let is_last = sent.insert(index) && sent.len() == frames.len();
            let whole = take(&mut reassembler, 1, &frames[index], start()).unwrap();
            prop_assert_eq!(whole, is_last.then(|| message.clone()));
        }
        prop_assert_eq!(sent.len(), frames.len());
    }

    /// For any sequence of fragments, a packet is reassembled only if no byte was received with two different values.
    #[test]
    fn overlapping_fragment_never_replaces_bytes(
        is_ipv6: bool,
        fragments in prop::collection::vec((0usize..6, 1usize..4, any::<bool>(), 0u8..8), 1..40),
    ) {
        let (ends, mut reassembler) = (ends(is_ipv6), Reassembler::default());
        let mut seen: HashMap<usize, HashSet<u8>> = HashMap::new();
        for (place, blocks, more, value) in fragments {
            let offset = place * 8;
            // Mostly the same bytes, so that some packets are completed.
            let payload = vec![u8::from(value == 0); blocks * 8];
            let place = Fragment { id: 7, offset, more: more || offset == 0 };
            (offset..offset + payload.len()).for_each(|at| _ = seen.entry(at).or_default().insert(payload[0]));
            if let Ok(Some(whole)) = take(&mut reassembler, 1, &frame(&ends, place, &payload), start()) {
                for (at, byte) in whole.iter().enumerate() {
                    prop_assert_eq!(seen.get(&at), Some(&HashSet::from([*byte])));
                }
                seen.clear();
            }
        }
    }
}

#[test]
fn fragments_as_others_read_them() {
    let message = data(3000);
    for is_ipv6 in [false, true] {
        let mut offset = 0;
        let frames = cut(&ends(is_ipv6), &message, 1400, 0x1234_5678);
        assert_eq!(frames.len(), 3);
        for (index, frame) in frames.iter().enumerate() {
            let packet = SlicedPacket::from_ethernet(&frame[12..]).unwrap();
            let is_last = index == 2;
            let payload = match packet.net.unwrap() {
                NetSlice::Ipv4(ip) => {
                    let header = ip.header();
                    assert_eq!(header.header_checksum(), header.to_header().calc_header_checksum());
                    assert_eq!((header.identification(), header.dont_fragment()), (0x5678, false));
                    assert_eq!(usize::from(header.fragments_offset().value()) * 8, offset);
                    assert_eq!(header.more_fragments(), !is_last);
                    ip.payload().payload.to_vec()
                }
                NetSlice::Ipv6(ip) => {
                    let extensions = ip.extensions().clone().into_iter().next().unwrap();
                    let etherparse::Ipv6ExtensionSlice::Fragment(fragment) = extensions else { panic!() };
                    assert_eq!(fragment.identification(), 0x1234_5678);
                    assert_eq!(usize::from(fragment.fragment_offset().value()) * 8, offset);
                    assert_eq!(fragment.more_fragments(), !is_last);
                    ip.payload().payload.to_vec()
                }
                other => panic!("{other:?}"),
            };
            assert_eq!(payload, message[offset..offset + payload.len()]);
            offset += payload.len();
        }
        assert_eq!(offset, 3000);
    }
}

#[test]
fn a_packet_with_an_overlap_is_discarded_with_what_still_comes() {
    let (ends, now) = (ends(true), start());
    let send = |reassembler: &mut Reassembler, offset, more, value| {
        take(reassembler, 1, &frame(&ends, Fragment { id: 1, offset, more }, &[value; 16]), now)
    };
    let mut reassembler = Reassembler::default();
    assert_eq!(send(&mut reassembler, 0, true, 1), Ok(None));
    assert_eq!(send(&mut reassembler, 0, true, 1), Ok(None), "a repetition");
    assert_eq!(send(&mut reassembler, 8, true, 1), Err(DropReason::EgressInvalid));
    assert_eq!(send(&mut reassembler, 16, false, 1), Err(DropReason::EgressInvalid));
    assert_eq!(send(&mut reassembler, 0, true, 1), Err(DropReason::EgressInvalid));
}

#[test]
fn fragment_beyond_the_end_is_refused() {
    let ends = ends(false);
    for (first, second, why) in [
        ((16, false, 8), (32, false, 8), "two ends"),
        ((16, false, 8), (24, true, 8), "after the end"),
        ((32, true, 8), (8, false, 8), "an end before others"),
        ((0, true, 8), (8, true, 7), "a length that is not a multiple of 8"),
        ((0, true, 8), (65_512, false, 8), "longer than a packet may be"),
    ] {
        let mut reassembler = Reassembler::default();
        let mut send = |(offset, more, bytes): (usize, bool, usize)| {
            take(&mut reassembler, 1, &frame(&ends, Fragment { id: 1, offset, more }, &data(bytes)), start())
        };
        assert_eq!(send(first), Ok(None), "{why}");
        assert_eq!(send(second), Err(DropReason::EgressInvalid), "{why}");
    }
}

#[test]
fn atomic_fragment_is_a_whole_packet() {
    let raw = frame(&ends(true), Fragment { id: 1, offset: 0, more: false }, &data(100));
    let parsed = Frame::parse(&raw).unwrap();
    let packet = Packet::parse(&parsed).unwrap();
    let mut reassembler = Reassembler::default();
    let whole = reassembler.take(PortId(1), &packet, start()).unwrap().unwrap();
    assert_eq!((whole.fragment, whole.transport), (None, &data(100)[..]));
    assert!(reassembler.packets.is_empty());
}

#[test]
fn incomplete_packets_are_bounded() {
    let (ends, now) = (ends(false), start());
    let (first, last) = (data(1000), data(8));
    let begin = |id| frame(&ends, Fragment { id, offset: 0, more: true }, &first);
    let end = |id| frame(&ends, Fragment { id, offset: 1000, more: false }, &last);
    let mut reassembler = Reassembler::default();
    let later = |id: u32| now + Duration::from_millis(id.into());

    // A container that exceeds its limit loses only its own incomplete packets.
    assert_eq!(take(&mut reassembler, 2, &begin(1), now), Ok(None));
    for id in 1..=17 {
        assert_eq!(take(&mut reassembler, 1, &begin(id), later(id)), Ok(None));
    }
    assert_eq!(take(&mut reassembler, 1, &end(17), later(17)).unwrap().map(|whole| whole.len()), Some(1008));
    assert!(take(&mut reassembler, 1, &end(2), later(17)).unwrap().is_some());
    assert_eq!(take(&mut reassembler, 1, &end(1), later(17)), Ok(None), "the oldest has given way");
    assert!(take(&mut reassembler, 2, &end(1), later(17)).unwrap().is_some(), "another container's has not");

    let mut reassembler = Reassembler::default();
    for port in 1..100 {
        for id in 0..20 {
            assert_eq!(take(&mut reassembler, port, &begin(id), later(id)), Ok(None));
        }
    }
    assert!(reassembler.packets.len() <= PACKETS_MAX);
    assert_eq!(take(&mut reassembler, 99, &end(19), now + Duration::from_secs(60)), Ok(None), "too late");
    reassembler.forget(PortId(99));
    assert!(reassembler.packets.iter().all(|packet| packet.key.is_none_or(|key| key.port != PortId(99))));
}

#[test]
fn datagrams_batches_and_fragments_are_split_to_fit_a_path() {
    let (ports, payload) = (Ports { source: 443, destination: 50_000 }, data(2700));
    for ends in [false, true].map(ends) {
        let message = |payload: &[u8]| [&ports.header(&ends, payload)[..], payload].concat();
        let whole = |segment_bytes| {
            let mut headers = [0; crate::gateway::udp::HEADERS_MAX];
            let length = ports.write_headers(&ends, payload.len(), segment_bytes, &mut headers);
            vec![[&headers[..length], &payload].concat()]
        };
        for (frames, expected) in [
            (whole(None), vec![message(&payload)]),
            (whole(Some(1300)), payload.chunks(1300).map(message).collect()),
            (cut(&ends, &message(&payload), 1418, 7), vec![message(&payload)]),
        ] {
            let (mut reassembler, mut next_id, mut arrived) = (Reassembler::default(), 0, Vec::new());
            for raw in frames {
                let receive = |frame: &Frame<'_>| {
                    assert!(frame.bytes().len() <= 14 + 1198);
                    arrived.extend(
                        reassembler
                            .take(PortId(1), &Packet::parse(frame).unwrap(), start())
                            .unwrap()
                            .map(|whole| whole.transport.to_vec()),
                    );
                };
                split_udp(&Frame::parse(&raw).unwrap(), 1198, &mut next_id, receive).unwrap();
            }
            assert_eq!(arrived, expected);
        }
    }
}
