//! Tests the gateway with requests and replies written as literal bytes. Checksums are computed independently of the code under
//! test.

use super::*;

const NOTHING: [u8; 12] = [0; 12];

fn network() -> Network {
    let mac = MacAddr([2, 0x42, 172, 17, 0, 1]);
    let ipv4 = Some(Ipv4Addr::new(172, 17, 0, 1));
    let ipv6 = Some("fd00::1".parse().unwrap());
    Network { gateway: Some(Gateway { mac, ipv4, ipv6 }), ..Network::default() }
}

/// Returns the gateway's reply without its virtio-net header, which must be empty.
fn ask_with(vnet: [u8; 12], frame: &[u8]) -> Option<Vec<u8>> {
    let raw = [&vnet, frame].concat();
    let mut reply = vec![0xee; raw.len() + 8];
    let length = answer(&network(), &Frame::parse(&raw).unwrap(), &mut reply)?;
    assert_eq!(reply[..12], NOTHING);
    assert!(reply[length..].iter().all(|byte| *byte == 0xee), "written beyond its length");
    Some(reply[12..length].to_vec())
}

fn ask(frame: &[u8]) -> Option<Vec<u8>> {
    ask_with(NOTHING, frame)
}

/// Returns a copy of `bytes` with one byte changed.
fn with(bytes: &[u8], at: usize, value: u8) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    assert_ne!(bytes[at], value);
    bytes[at] = value;
    bytes
}

const ARP_REQUEST: [u8; 42] = [
    0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2, 0x42, 172, 17, 0, 2, 8, 6, // Ethernet
    0, 1, 8, 0, 6, 4, 0, 1, // request
    2, 0x42, 172, 17, 0, 2, 172, 17, 0, 2, // sender
    0, 0, 0, 0, 0, 0, 172, 17, 0, 1, // target
];

#[test]
fn an_arp_request_is_answered() {
    #[rustfmt::skip]
    let expected = [
        2, 0x42, 172, 17, 0, 2, 2, 0x42, 172, 17, 0, 1, 8, 6,
        0, 1, 8, 0, 6, 4, 0, 2,
        2, 0x42, 172, 17, 0, 1, 172, 17, 0, 1,
        2, 0x42, 172, 17, 0, 2, 172, 17, 0, 2,
    ];
    assert_eq!(ask(&ARP_REQUEST).unwrap(), expected);
    let padded = [&ARP_REQUEST[..], &[0; 18]].concat();
    assert_eq!(ask(&padded).unwrap(), expected);
    let unicast = [&expected[6..12], &ARP_REQUEST[6..]].concat();
    assert_eq!(ask(&unicast).unwrap(), expected, "a neighbour that is checked again");
}

#[test]
fn the_ipv4_address_is_defended() {
    // A probe has no sender address, and an announcement has the claimed address as its sender (RFC 5227).
    let mut probe = ARP_REQUEST;
    probe[28..32].fill(0);
    let answer = ask(&probe).unwrap();
    assert_eq!(
        (&answer[22..32], &answer[38..]),
        (&[2, 0x42, 172, 17, 0, 1, 172, 17, 0, 1][..], &[0, 0, 0, 0][..])
    );
    let mut announcement = ARP_REQUEST;
    announcement[31] = 1;
    assert_eq!(ask(&announcement).unwrap()[22..32], [2, 0x42, 172, 17, 0, 1, 172, 17, 0, 1]);
}

#[test]
fn arp_that_has_no_answer() {
    for (at, value, why) in [
        (41, 9, "another target"),
        (21, 2, "a reply"),
        (15, 6, "another hardware type"),
        (18, 8, "another address length"),
        (22, 0xff, "a multicast sender"),
        (6, 3, "a multicast source"),
        (11, 1, "the gateway's own source"),
    ] {
        assert_eq!(ask(&with(&ARP_REQUEST, at, value)), None, "{why}");
    }
    (14..42).for_each(|length| assert_eq!(ask(&ARP_REQUEST[..length]), None));
}

const PING: [u8; 50] = [
    2, 0x42, 172, 17, 0, 1, 2, 0x42, 172, 17, 0, 2, 8, 0, // Ethernet
    0x45, 0, 0, 36, 0x12, 0x34, 0x40, 0, 63, 1, 0xd1, 0x7f, 172, 17, 0, 2, 172, 17, 0, 1, // IPv4
    8, 0, 0x66, 0x62, 0, 7, 0, 1, // echo request, id 7, number 1
    0x61, 0x62, 0x63, 0x64, 0x65, 0x66, 0x67, 0x68, // abcdefgh
];

#[test]
fn a_ping_is_answered() {
    #[rustfmt::skip]
    let expected = [
        2, 0x42, 172, 17, 0, 2, 2, 0x42, 172, 17, 0, 1, 8, 0,
        0x45, 0, 0, 36, 0, 0, 0x40, 0, 64, 1, 0xe2, 0xb3, 172, 17, 0, 1, 172, 17, 0, 2,
        0, 0, 0x6e, 0x62, 0, 7, 0, 1,
        0x61, 0x62, 0x63, 0x64, 0x65, 0x66, 0x67, 0x68,
    ];
    let correct = with_ipv4_checksums(PING.to_vec());
    assert_eq!(correct, PING, "the request itself");
    assert_eq!(ask(&PING).unwrap(), expected);
    let padded = [&PING[..], &[0xaa; 10]].concat();
    assert_eq!(ask(&padded).unwrap(), expected, "padding is not echoed");
}

/// Fills in a checksum (RFC 1071) independently of the code under test. `start` is the sum of any pseudo-header fields that are
/// not in the frame.
fn with_checksum(mut frame: Vec<u8>, field: usize, summed: std::ops::Range<usize>, start: u32) -> Vec<u8> {
    frame[field..field + 2].fill(0);
    let words = frame[summed].chunks(2);
    let words = words.map(|pair| u32::from(pair[0]) << 8 | pair.get(1).map_or(0, |b| u32::from(*b)));
    let mut sum = start + words.sum::<u32>();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    frame[field..field + 2].copy_from_slice(&(!sum as u16).to_be_bytes());
    frame
}

/// Fills in both checksums of an ICMP frame without IPv4 options.
fn with_ipv4_checksums(frame: Vec<u8>) -> Vec<u8> {
    let end = frame.len();
    with_checksum(with_checksum(frame, 24, 14..34, 0), 36, 34..end, 0)
}

#[test]
fn a_ping_as_large_as_a_packet_can_be() {
    let mut large = [&PING[..], &vec![0x5a; 65_535 - 36]].concat();
    large[16..18].copy_from_slice(&65_535u16.to_be_bytes());
    let large = with_ipv4_checksums(large);
    let reply = ask(&large).unwrap();
    assert_eq!(reply.len(), large.len());
    assert_eq!(reply[38..], large[38..]);
    assert_eq!(with_ipv4_checksums(reply.clone()), reply);
}

#[test]
fn ping_that_has_no_answer() {
    let changed = |at, value| with_ipv4_checksums(with(&PING, at, value));
    for (frame, why) in [
        (with(&PING, 49, 0), "a wrong ICMP checksum"),
        (with(&PING, 22, 9), "a wrong IPv4 checksum"),
        (changed(33, 9), "another destination"),
        (changed(0, 4), "another station's"),
        (changed(34, 0), "an echo reply"),
        (changed(23, 17), "UDP"),
        (changed(20, 0x20), "more fragments"),
        (changed(21, 1), "a later fragment"),
        (changed(26, 224), "a multicast source"),
        (changed(26, 127), "a loopback source"),
        (changed(29, 1), "the gateway's own source"),
        (changed(17, 37), "longer than the frame"),
        (changed(14, 0x65), "another version"),
        (changed(14, 0x44), "a header that is too short"),
    ] {
        assert_eq!(ask(&frame), None, "{why}");
    }
    (14..PING.len()).for_each(|length| assert_eq!(ask(&PING[..length]), None));
}

#[test]
fn options_are_accepted_and_not_repeated() {
    let mut frame = PING.to_vec();
    frame.splice(34..34, [1, 1, 1, 0]);
    frame[14] = 0x46;
    frame[17] = 40;
    frame[24..26].copy_from_slice(&[0xce, 0x7a]);
    assert_eq!(ask(&frame), ask(&PING));
    assert!(ask(&frame).is_some());
}

#[test]
fn a_partial_checksum_is_accepted_where_the_metadata_names_it() {
    let partial = with(&PING, 36, 0);
    assert_eq!(ask(&partial), None);
    let vnet = |csum_start, csum_offset| [1, 0, 0, 0, 0, 0, csum_start, 0, csum_offset, 0, 0, 0];
    assert_eq!(ask_with(vnet(34, 2), &partial), ask(&PING), "and the answer's is complete");
    for (csum_start, csum_offset) in [(34, 0), (32, 4), (14, 10), (34, 4)] {
        assert_eq!(ask_with(vnet(csum_start, csum_offset), &partial), None);
        assert_eq!(ask_with(vnet(csum_start, csum_offset), &PING), None);
    }
}

const SOLICITATION: [u8; 86] = [
    0x33, 0x33, 0xff, 0, 0, 1, 2, 0x42, 172, 17, 0, 2, 0x86, 0xdd, // Ethernet
    0x60, 0, 0, 0, 0, 32, 58, 255, // IPv6
    0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, // from fd00::2
    0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, 0, 0, 1, // to ff02::1:ff00:1
    135, 0, 0, 0, 0, 0, 0, 0, // neighbor solicitation, checksum to be filled in
    0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, // for fd00::1
    1, 1, 2, 0x42, 172, 17, 0, 2, // source link-layer address
];

/// Fills in the ICMPv6 checksum (RFC 8200 section 8.1) independently of the code under test.
fn with_icmpv6_checksum(frame: Vec<u8>) -> Vec<u8> {
    let end = frame.len();
    with_checksum(frame, 56, 22..end, end as u32 - 54 + 58)
}

#[test]
fn a_neighbour_solicitation_is_answered() {
    #[rustfmt::skip]
    let expected = [
        2, 0x42, 172, 17, 0, 2, 2, 0x42, 172, 17, 0, 1, 0x86, 0xdd,
        0x60, 0, 0, 0, 0, 32, 58, 255,
        0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1,
        0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2,
        136, 0, 0, 0, 0xe0, 0, 0, 0,
        0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1,
        2, 1, 2, 0x42, 172, 17, 0, 1,
    ];
    let request = with_icmpv6_checksum(SOLICITATION.to_vec());
    assert_eq!(ask(&request).unwrap(), with_icmpv6_checksum(expected.to_vec()));

    // Neighbor unreachability detection sends a unicast solicitation, usually without the link-layer address option.
    let mut unicast = request[..78].to_vec();
    unicast[..6].copy_from_slice(&[2, 0x42, 172, 17, 0, 1]);
    unicast[19] = 24;
    unicast.copy_within(70..78, 46);
    unicast[38..46].copy_from_slice(&[0xfd, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(ask(&with_icmpv6_checksum(unicast)).unwrap(), with_icmpv6_checksum(expected.to_vec()));
}

#[test]
fn the_ipv6_address_is_defended() {
    // A duplicate address probe has an unspecified source and no link-layer address option (RFC 4862 section 5.4.2).
    let mut probe = SOLICITATION[..78].to_vec();
    probe[19] = 24;
    probe[22..38].fill(0);
    let answer = ask(&with_icmpv6_checksum(probe)).unwrap();
    assert_eq!(answer[..6], [0x33, 0x33, 0, 0, 0, 1]);
    assert_eq!(answer[38..54], ALL_NODES.octets());
    assert_eq!(answer[58], 0xa0, "router, override, not solicited");
    assert_eq!(answer[62..78], "fd00::1".parse::<Ipv6Addr>().unwrap().octets());
    assert_eq!(with_icmpv6_checksum(answer.clone()), answer);
}

#[test]
fn solicitations_that_have_no_answer() {
    let request = with_icmpv6_checksum(SOLICITATION.to_vec());
    let changed = |at, value| with_icmpv6_checksum(with(&request, at, value));
    for (frame, why) in [
        (with(&request, 56, 0), "a wrong checksum"),
        (changed(21, 64), "it crossed a router"),
        (changed(55, 1), "an unknown code"),
        (changed(77, 2), "another target"),
        (changed(53, 2), "another group"),
        (changed(54, 136), "an advertisement"),
        (changed(54, 133), "a router solicitation"),
        (changed(37, 1), "the gateway's own source"),
        (changed(22, 0xff), "a multicast source"),
        (changed(20, 17), "UDP"),
        (changed(79, 0), "an option of length 0"),
    ] {
        assert_eq!(ask(&frame), None, "{why}");
    }
    (14..request.len()).for_each(|length| assert_eq!(ask(&request[..length]), None));
}

#[test]
fn a_ping_over_ipv6_is_answered() {
    let mut ping = SOLICITATION[..66].to_vec();
    ping[..6].copy_from_slice(&[2, 0x42, 172, 17, 0, 1]);
    ping[19] = 12;
    ping[21] = 64;
    ping[38..54].copy_from_slice(&"fd00::1".parse::<Ipv6Addr>().unwrap().octets());
    ping[54..66].copy_from_slice(&[128, 0, 0, 0, 0, 7, 0, 1, 0x61, 0x62, 0x63, 0x64]);
    let ping = with_icmpv6_checksum(ping);
    let reply = ask(&ping).unwrap();
    assert_eq!(reply[..14], [2, 0x42, 172, 17, 0, 2, 2, 0x42, 172, 17, 0, 1, 0x86, 0xdd]);
    assert_eq!((&reply[22..38], &reply[38..54]), (&ping[38..54], &ping[22..38]));
    assert_eq!((reply[54], &reply[58..]), (129, &[0, 7, 0, 1, 0x61, 0x62, 0x63, 0x64][..]));
    assert_eq!(with_icmpv6_checksum(reply.clone()), reply);

    let changed = |at, value| with_icmpv6_checksum(with(&ping, at, value));
    assert_eq!(ask(&with(&ping, 65, 0)), None, "a wrong checksum");
    assert_eq!(ask(&changed(53, 9)), None, "another destination");
    assert_eq!(ask(&changed(0, 0x33)), None, "not sent to the gateway");
    let mut without_source = ping.clone();
    without_source[22..38].fill(0);
    assert_eq!(ask(&with_icmpv6_checksum(without_source)), None, "no address to answer to");
    assert_eq!(ask_with([1, 0, 0, 0, 0, 0, 54, 0, 2, 0, 0, 0], &with(&ping, 56, 0)), Some(reply));
}

#[test]
fn frame_for_another_address_gets_no_answer() {
    let raw = [&NOTHING, &ARP_REQUEST[..]].concat();
    let frame = Frame::parse(&raw).unwrap();
    assert_eq!(answer(&Network::default(), &frame, &mut [0; 100]), None, "no gateway");
    let mut small = [0; 53];
    assert_eq!(answer(&network(), &frame, &mut small), None, "no room");
    assert_eq!(answer(&network(), &frame, &mut [0; 54]), Some(54));

    let mut v6_only = network();
    v6_only.gateway.as_mut().unwrap().ipv4 = None;
    assert_eq!(answer(&v6_only, &frame, &mut [0; 100]), None);

    let tagged = [&ARP_REQUEST[..12], &[0x81, 0, 0, 5], &ARP_REQUEST[12..]].concat();
    assert_eq!(ask(&tagged), None);
}
