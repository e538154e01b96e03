//! Tests the generated ICMP errors by parsing them with smoltcp, which verifies every length and checksum.

use etherparse::PacketBuilder;
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    EthernetFrame, Icmpv4DstUnreachable, Icmpv4Packet, Icmpv4Repr, Icmpv4TimeExceeded, Icmpv6DstUnreachable,
    Icmpv6Packet, Icmpv6Repr, Ipv4Packet, Ipv4Repr, Ipv6Packet, Ipv6Repr,
};

use super::*;
use crate::frame::Frame;

const CONTAINER: MacAddr = MacAddr([2, 0x42, 172, 17, 0, 2]);
const GATEWAY: MacAddr = MacAddr([2, 0x42, 172, 17, 0, 1]);

fn udp_v4(payload: &[u8]) -> Vec<u8> {
    let ip = PacketBuilder::ethernet2(CONTAINER.0, GATEWAY.0).ipv4([172, 17, 0, 2], [192, 0, 2, 9], 1);
    let mut raw = vec![0; 12];
    ip.udp(4000, 53).write(&mut raw, payload).unwrap();
    raw
}

fn udp_v6(payload: &[u8]) -> Vec<u8> {
    let (from, to): (Ipv6Addr, Ipv6Addr) = ("fd00::2".parse().unwrap(), "2001:db8::9".parse().unwrap());
    let ip = PacketBuilder::ethernet2(CONTAINER.0, GATEWAY.0).ipv6(from.octets(), to.octets(), 1);
    let mut raw = vec![0; 12];
    ip.udp(4000, 53).write(&mut raw, payload).unwrap();
    raw
}

/// Returns the gateway's ICMP error for `raw`, without its virtio-net header.
fn answer(raw: &[u8], problem: Problem) -> Option<Vec<u8>> {
    let frame = Frame::parse(raw).unwrap();
    let packet = Packet::parse(&frame).unwrap();
    let reporter = if packet.source.is_ipv4() { "172.17.0.1" } else { "fd00::1" };
    let mut room = vec![0xee; ROOM_BYTES];
    let length = error(&packet, GATEWAY, reporter.parse().unwrap(), problem, &mut room)?;
    assert_eq!(room[..12], [0; 12]);
    let frame = EthernetFrame::new_checked(&room[12..length]).unwrap();
    assert_eq!((frame.dst_addr().0, frame.src_addr().0), (CONTAINER.0, GATEWAY.0));
    Some(room[12..length].to_vec())
}

fn read_v4(frame: &[u8]) -> Icmpv4Repr<'_> {
    let packet = Ipv4Packet::new_checked(&frame[14..]).unwrap();
    let header = Ipv4Repr::parse(&packet, &ChecksumCapabilities::default()).unwrap();
    assert_eq!((header.src_addr.octets(), header.dst_addr.octets()), ([172, 17, 0, 1], [172, 17, 0, 2]));
    let message = Icmpv4Packet::new_checked(&frame[34..]).unwrap();
    Icmpv4Repr::parse(&message, &ChecksumCapabilities::default()).unwrap()
}

fn read_v6(frame: &[u8]) -> Icmpv6Repr<'_> {
    let header = Ipv6Repr::parse(&Ipv6Packet::new_checked(&frame[14..]).unwrap()).unwrap();
    assert_eq!(header.src_addr, "fd00::1".parse::<Ipv6Addr>().unwrap());
    assert_eq!(header.dst_addr, "fd00::2".parse::<Ipv6Addr>().unwrap());
    let message = Icmpv6Packet::new_checked(&frame[54..]).unwrap();
    Icmpv6Repr::parse(&header.src_addr, &header.dst_addr, &message, &ChecksumCapabilities::default()).unwrap()
}

#[test]
fn problems_as_icmp_has_them() {
    let raw = udp_v4(b"hello");
    for (problem, expected) in [
        (Problem::NetUnreachable, Icmpv4DstUnreachable::NetUnreachable),
        (Problem::HostUnreachable, Icmpv4DstUnreachable::HostUnreachable),
        (Problem::PortUnreachable, Icmpv4DstUnreachable::PortUnreachable),
        (Problem::Prohibited, Icmpv4DstUnreachable::CommProhibited),
        (Problem::TooBig { mtu: 1300 }, Icmpv4DstUnreachable::FragRequired),
        (Problem::Relayed { kind: 3, code: 2, rest: 0 }, Icmpv4DstUnreachable::ProtoUnreachable),
    ] {
        let frame = answer(&raw, problem).unwrap();
        let Icmpv4Repr::DstUnreachable { reason, header, data } = read_v4(&frame) else {
            panic!("{problem:?}")
        };
        assert_eq!((reason, header.dst_addr.octets()), (expected, [192, 0, 2, 9]));
        assert_eq!(data, &raw[12 + 34..], "ports and payload");
        let mtu = if let Problem::TooBig { mtu } = problem { mtu as u16 } else { 0 };
        assert_eq!(frame[38..42], [&[0, 0][..], &mtu.to_be_bytes()].concat());
    }
    let frame = answer(&raw, Problem::Expired).unwrap();
    assert!(matches!(
        read_v4(&frame),
        Icmpv4Repr::TimeExceeded { reason: Icmpv4TimeExceeded::TtlExpired, .. }
    ));
    assert_eq!(answer(&raw, Problem::Relayed { kind: 5, code: 0, rest: 0 }), None, "a redirect");
}

#[test]
fn problems_as_icmpv6_has_them() {
    let raw = udp_v6(b"hello");
    for (problem, expected) in [
        (Problem::NetUnreachable, Icmpv6DstUnreachable::NoRoute),
        (Problem::HostUnreachable, Icmpv6DstUnreachable::AddrUnreachable),
        (Problem::PortUnreachable, Icmpv6DstUnreachable::PortUnreachable),
        (Problem::Prohibited, Icmpv6DstUnreachable::AdminProhibit),
    ] {
        let frame = answer(&raw, problem).unwrap();
        let Icmpv6Repr::DstUnreachable { reason, data, .. } = read_v6(&frame) else { panic!("{problem:?}") };
        assert_eq!((reason, data), (expected, &raw[12 + 54..]));
    }
    let frame = answer(&raw, Problem::TooBig { mtu: 70_000 }).unwrap();
    assert!(matches!(read_v6(&frame), Icmpv6Repr::PktTooBig { mtu: 70_000, .. }));
    assert!(matches!(read_v6(&answer(&raw, Problem::Expired).unwrap()), Icmpv6Repr::TimeExceeded { .. }));
    assert_eq!(answer(&raw, Problem::Relayed { kind: 129, code: 0, rest: 0 }), None, "an echo reply");
}

#[test]
fn as_much_is_quoted_as_an_error_may_have() {
    let (v4, v6) = (udp_v4(&[7; 1400]), udp_v6(&[7; 1400]));
    assert_eq!(answer(&v4, Problem::Expired).unwrap().len(), 14 + 576);
    assert_eq!(answer(&v6, Problem::Expired).unwrap().len(), 14 + 1280);
    let frame = Frame::parse(&v6).unwrap();
    let packet = Packet::parse(&frame).unwrap();
    let to = |room: &mut [u8]| error(&packet, GATEWAY, "fd00::1".parse().unwrap(), Problem::Expired, room);
    assert_eq!(to(&mut [0; ROOM_BYTES - 1]), None);
    assert_eq!(to(&mut [0; ROOM_BYTES]), Some(ROOM_BYTES));
}

/// Returns `raw` with the given bytes of the IPv4 packet changed and the header checksum updated.
fn changed(raw: &[u8], changes: &[(usize, u8)]) -> Vec<u8> {
    let mut raw = raw.to_vec();
    changes.iter().for_each(|(at, value)| raw[26 + at] = *value);
    raw[36..38].fill(0);
    let checksum = Sum::default().bytes(&raw[26..46]).checksum();
    raw[36..38].copy_from_slice(&checksum.to_be_bytes());
    raw
}

#[test]
fn errors_and_multicast_get_no_icmp_error() {
    let raw = udp_v4(b"hello");
    let unanswerable: [(&[(usize, u8)], &str); 10] = [
        (&[(12, 0), (13, 0), (14, 0), (15, 0)], "from no address"),
        (&[(12, 127)], "from loopback"),
        (&[(12, 225)], "from a group"),
        (&[(12, 240)], "from a reserved address"),
        (&[(16, 224)], "to a group"),
        (&[(16, 255), (17, 255), (18, 255), (19, 255)], "to all"),
        (&[(6, 0), (7, 1)], "a later fragment"),
        (&[(9, 1), (20, 3)], "an error"),
        (&[(9, 1), (20, 5)], "a redirect"),
        (&[(9, 1), (20, 40)], "an unknown message"),
    ];
    for (changes, why) in unanswerable {
        assert_eq!(answer(&changed(&raw, changes), Problem::Expired), None, "{why}");
    }
    let answerable: [(&[(usize, u8)], &str); 3] = [
        (&[(6, 0x20), (7, 0)], "a first fragment"),
        (&[(9, 1), (20, 8)], "an echo request"),
        (&[(9, 132)], "another protocol"),
    ];
    for (changes, why) in answerable {
        assert!(answer(&changed(&raw, changes), Problem::Expired).is_some(), "{why}");
    }

    let raw = udp_v6(b"hello");
    let with = |changes: &[(usize, u8)]| {
        let mut raw = raw.clone();
        changes.iter().for_each(|(at, value)| raw[26 + at] = *value);
        answer(&raw, Problem::Expired)
    };
    assert_eq!(with(&[(8, 0xff)]), None, "from a group");
    assert_eq!(with(&[(24, 0xff)]), None, "to a group");
    assert_eq!(with(&[(8, 0), (9, 0), (23, 1)]), None, "from loopback");
    assert_eq!(with(&[(6, 58), (40, 1)]), None, "an error");
    assert_eq!(with(&[(6, 58), (40, 137)]), None, "a redirect");
    assert!(with(&[(6, 58), (40, 128)]).is_some(), "an echo request");
}

#[test]
fn an_error_about_a_packet_that_was_sent_before() {
    let raw = udp_v4(b"hello");
    let (container, remote) = ("172.17.0.2".parse().unwrap(), "192.0.2.9".parse().unwrap());
    let ends = Envelope { gateway: GATEWAY, container: CONTAINER, source: remote, destination: container };
    let mut memory = [0; 100];
    let packet = Packet::recall(&ends, 17, &raw[46..], &mut memory);
    let mut room = [0; ROOM_BYTES];
    let problem = Problem::Relayed { kind: 11, code: 0, rest: 0 };
    let length = error(&packet, GATEWAY, "172.17.0.1".parse().unwrap(), problem, &mut room).unwrap();
    let Icmpv4Repr::TimeExceeded { header, data, .. } = read_v4(&room[12..length]) else { panic!() };
    assert_eq!((header.src_addr.octets(), header.dst_addr.octets()), ([172, 17, 0, 2], [192, 0, 2, 9]));
    assert_eq!(data, &raw[46..]);
}

#[test]
fn errors_are_limited() {
    #[expect(clippy::disallowed_methods, reason = "some instant to begin with")]
    let start = Instant::now();
    let mut rate = IcmpRateLimit::new(start);
    assert_eq!((0..1000).filter(|_| rate.admit(start)).count(), 128);
    let later = start + Duration::from_millis(10);
    assert_eq!((0..1000).filter(|_| rate.admit(later)).count(), 10);
    assert_eq!((0..1000).filter(|_| rate.admit(later + Duration::from_secs(9))).count(), 128);
}

/// Builds an ICMP error from a container to `to`. It quotes a UDP datagram from 192.0.2.9:4000 to the container's port 53.
fn from_container(to: [u8; 4], kind: u8, code: u8, rest: [u8; 4]) -> Vec<u8> {
    let mut quoted = Vec::new();
    PacketBuilder::ipv4([192, 0, 2, 9], [172, 17, 0, 2], 64)
        .udp(4000, 53)
        .write(&mut quoted, b"data")
        .unwrap();
    let mut raw = vec![0; 12];
    let ip = PacketBuilder::ethernet2(CONTAINER.0, GATEWAY.0).ipv4([172, 17, 0, 2], to, 64);
    ip.icmpv4_raw(kind, code, rest).write(&mut raw, &quoted).unwrap();
    raw
}

fn parse_error(raw: &[u8]) -> Option<ContainerError<'_>> {
    ContainerError::parse(&Packet::parse(&Frame::parse(raw).ok()?)?)
}

#[test]
fn a_container_may_only_report_errors_to_the_sender_of_a_packet() {
    let problem = |raw: &[u8]| parse_error(raw).map(|error| error.problem);
    let client = [192, 0, 2, 9];
    let closed = from_container(client, 3, 3, [7; 4]);
    assert_eq!(problem(&closed), Some(Problem::Relayed { kind: 3, code: 3, rest: 0 }));
    assert_eq!(problem(&from_container(client, 3, 4, [0, 0, 0, 68])), Some(Problem::TooBig { mtu: 576 }));
    assert_eq!(problem(&from_container([192, 0, 2, 10], 3, 3, [0; 4])), None, "another receiver");
    for kind in [0, 4, 5, 8, 12] {
        assert_eq!(problem(&from_container(client, kind, 0, [0; 4])), None, "type {kind}");
    }
    let mut damaged = closed.clone();
    *damaged.last_mut().unwrap() ^= 1;
    assert_eq!(problem(&damaged), None);
    assert!((0..closed.len()).all(|length| problem(&closed[..length]).is_none()));
}

#[test]
fn an_error_for_a_client_with_the_other_ip_version_is_port_unreachable() {
    let raw = from_container([192, 0, 2, 9], 3, 13, [0; 4]);
    let (host, client) = ("[2001:db8::1]:5353".parse().unwrap(), "[2001:db8::9]:4001".parse().unwrap());
    let mut room = [0; ROOM_BYTES];
    let packet = parse_error(&raw).unwrap().translate(host, client, &mut room).unwrap();
    let ip = Ipv6Repr::parse(&Ipv6Packet::new_checked(packet).unwrap()).unwrap();
    assert_eq!([ip.src_addr, ip.dst_addr].map(IpAddr::V6), [host.ip(), client.ip()]);
    let message = Icmpv6Packet::new_checked(&packet[40..]).unwrap();
    let message = Icmpv6Repr::parse(&ip.src_addr, &ip.dst_addr, &message, &ChecksumCapabilities::default());
    let Ok(Icmpv6Repr::DstUnreachable { reason, header, data }) = message else { panic!("{message:?}") };
    assert_eq!(reason, Icmpv6DstUnreachable::PortUnreachable);
    assert_eq!((header.src_addr, header.dst_addr), (ip.dst_addr, ip.src_addr));
    assert_eq!(data[..4], [4001_u16, 5353].map(u16::to_be_bytes).concat());
}
