use std::net::Ipv6Addr;

use etherparse::{NetSlice, PacketBuilder, SlicedPacket, TransportSlice};
use proptest::prelude::*;
use vswitch_proto::id::MacAddr;

use super::*;
use crate::frame::Frame;

const CONTAINER: MacAddr = MacAddr([2, 0x42, 172, 17, 0, 2]);
const GATEWAY: MacAddr = MacAddr([2, 0x42, 172, 17, 0, 1]);

/// Parses a datagram from the container after `change` has had a chance to corrupt it.
fn parse(is_ipv6: bool, payload: &[u8], change: impl Fn(&mut [u8])) -> Option<(u16, u16, Vec<u8>)> {
    let builder = PacketBuilder::ethernet2(CONTAINER.0, GATEWAY.0);
    let mut raw = vec![0; 12];
    if is_ipv6 {
        let address = |text: &str| text.parse::<Ipv6Addr>().unwrap().octets();
        let packet = builder.ipv6(address("fd00::2"), address("2001:db8::9"), 64).udp(4000, 53);
        packet.write(&mut raw, payload).unwrap();
    } else {
        let packet = builder.ipv4([172, 17, 0, 2], [192, 0, 2, 9], 64).udp(4000, 53);
        packet.write(&mut raw, payload).unwrap();
    }
    // Add Ethernet padding.
    raw.extend([0xaa; 10]);
    change(&mut raw[26 + if is_ipv6 { 40 } else { 20 }..]);
    let frame = Frame::parse(&raw).unwrap();
    let packet = Packet::parse(&frame).unwrap();
    Datagram::parse(&packet).map(|read| (read.source, read.destination, read.payload.to_vec()))
}

#[test]
fn a_datagram_is_read_if_it_is_intact() {
    for is_ipv6 in [false, true] {
        let expected = Some((4000, 53, b"hello".to_vec()));
        assert_eq!(parse(is_ipv6, b"hello", |_| {}), expected);
        assert_eq!(parse(is_ipv6, b"", |_| {}), Some((4000, 53, Vec::new())));
        assert_eq!(parse(is_ipv6, b"hello", |udp| udp[10] ^= 1), None, "damaged");
        assert_eq!(parse(is_ipv6, b"hello", |udp| udp[5] = 7), None, "shorter than its header");
        assert_eq!(parse(is_ipv6, b"hello", |udp| udp[5] = 200), None, "longer than its packet");
        let without = parse(is_ipv6, b"hello", |udp| udp[6..8].fill(0));
        assert_eq!(without, expected.filter(|_| !is_ipv6), "no checksum");
    }
}

fn ends(is_ipv6: bool) -> Envelope {
    let (source, destination) =
        if is_ipv6 { ("2001:db8::9", "fd00::2") } else { ("192.0.2.9", "172.17.0.2") };
    let (source, destination) = (source.parse().unwrap(), destination.parse().unwrap());
    Envelope { gateway: GATEWAY, container: CONTAINER, source, destination }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn datagrams_to_a_container_have_valid_headers(is_ipv6: bool, payload in prop::collection::vec(any::<u8>(), 0..300)) {
        let (ends, ports) = (ends(is_ipv6), Ports { source: 53, destination: 4000 });
        let mut room = [0xee; HEADERS_MAX];
        let length = ports.write_headers(&ends, payload.len(), None, &mut room);
        let complete = ports.header(&ends, &payload);
        let raw = [&room[..length], &payload].concat();

        let frame = Frame::parse(&raw).unwrap();
        prop_assert!(frame.vnet().needs_csum() && !frame.vnet().is_gso());
        // Complete the checksum at the offset in the metadata, as the kernel would.
        let (start, offset) = (usize::from(frame.vnet().csum_start), usize::from(frame.vnet().csum_offset));
        let mut finished = raw[12..].to_vec();
        let sum = vswitch_proto::wire::checksum::Sum::default().bytes(&finished[start..]);
        finished[start + offset..][..2].copy_from_slice(&sum.checksum_not_zero().to_be_bytes());
        prop_assert_eq!(&finished[start..start + 8], &complete[..]);

        let packet = SlicedPacket::from_ethernet(&finished).unwrap();
        let Some(TransportSlice::Udp(udp)) = packet.transport else { panic!("{packet:?}") };
        prop_assert_eq!((udp.source_port(), udp.destination_port(), udp.payload()), (53, 4000, &payload[..]));
        let expected = match packet.net.unwrap() {
            NetSlice::Ipv4(ip) => udp.to_header().calc_checksum_ipv4(&ip.header().to_header(), &payload),
            NetSlice::Ipv6(ip) => udp.to_header().calc_checksum_ipv6(&ip.header().to_header(), &payload),
            other => panic!("{other:?}"),
        };
        prop_assert_eq!(udp.checksum(), expected.unwrap());
    }
}

#[test]
fn a_frame_carries_several_datagrams() {
    for is_ipv6 in [false, true] {
        let ports = Ports { source: 53, destination: 4000 };
        let mut room = [0; HEADERS_MAX];
        let length = ports.write_headers(&ends(is_ipv6), 3000, Some(1200), &mut room);
        let raw = [&room[..length], &[7; 3000]].concat();
        let frame = Frame::parse(&raw).unwrap();
        assert_eq!(frame.packet_bytes(), 1200 + 8 + if is_ipv6 { 40 } else { 20 });
        let packet = Packet::parse(&frame).unwrap();
        assert_eq!(packet.segment_bytes, Some(1200));
        assert_eq!(Datagram::parse(&packet).unwrap().payload, [7; 3000]);
    }
}

fn host(number: u32) -> IpAddr {
    IpAddr::from(number.to_be_bytes())
}

#[test]
fn datagram_of_an_unknown_host_is_not_admitted() {
    let (mut peers, host) = (Peers::default(), |number| SocketAddr::new(host(number), 0));
    assert!(!peers.contains(host(1)));
    (0..512).for_each(|number| peers.add(host(number)));
    (0..512).for_each(|number| peers.add(host(number)));
    assert!((0..512).all(|number| peers.contains(host(number))));
    assert!((1000..1100).all(|number| !peers.contains(host(number))));
    (2000..2100).for_each(|number| peers.add(host(number)));
    assert!((2000..2100).chain(100..512).all(|number| peers.contains(host(number))), "the oldest gave way");
    assert!((0..100).all(|number| !peers.contains(host(number))));
    assert_eq!(peers.hashes.len(), PEERS_MAX);
}

fn client(address: &str) -> Client {
    Client { address: address.parse().unwrap(), local: Some(host(9)), socket: 0 }
}

#[test]
fn clients_are_seen_at_their_own_address_or_at_the_gateways() {
    let (mut clients, gateway) = (Clients::default(), "172.17.0.1".parse().unwrap());
    let (far, near, other) = (client("192.0.2.1:999"), client("127.0.0.1:999"), client("127.0.0.2:999"));
    assert_eq!(clients.admit(far, far.address), far.address);
    let seen = clients.admit(near, SocketAddr::new(gateway, near.address.port()));
    assert_eq!(seen, "172.17.0.1:999".parse().unwrap());
    let seen_other = clients.admit(other, SocketAddr::new(gateway, other.address.port()));
    assert_eq!(seen_other.ip(), gateway);
    assert_ne!(seen_other, seen);
    for _ in 0..3 {
        assert_eq!(
            clients.admit(near, SocketAddr::new(gateway, near.address.port())),
            seen,
            "it keeps its port"
        );
        assert_eq!((clients.find(seen), clients.find(seen_other)), (Some(near), Some(other)));
    }
    assert_eq!(clients.find(far.address), Some(far));
    assert_eq!(clients.find("192.0.2.1:1000".parse().unwrap()), None);

    // The client switches to another address of this host.
    let moved = Client { local: Some(host(10)), ..far };
    clients.admit(moved, moved.address);
    assert_eq!(clients.find(far.address), Some(moved));
}

#[test]
fn a_client_of_two_host_ports_keeps_its_address() {
    let mut clients = Clients::default();
    let first = client("192.0.2.1:65000");
    let second = Client { socket: 1, ..first };
    assert_eq!(clients.admit(first, first.address), first.address);
    let seen = clients.admit(second, first.address);
    assert_eq!(seen.ip(), first.address.ip());
    assert!(seen != first.address && seen.port() >= 1024, "{seen}");

    // Another socket of the same machine really has the assigned port.
    let third = Client { address: seen, ..second };
    let seen_third = clients.admit(third, third.address);
    for (client, seen) in [(first, first.address), (second, seen), (third, seen_third)] {
        assert_eq!(clients.admit(client, client.address), seen);
        assert_eq!(clients.find(seen), Some(client));
    }
}

#[test]
fn a_container_keeps_its_port_when_its_host_socket_changes() {
    let mut clients = Clients::default();
    let own = "10.2.0.2:5060".parse().unwrap();
    let later = client("192.0.2.1:40001");
    assert_eq!(clients.admit_container(client("192.0.2.1:40000"), own), own);
    assert_eq!(clients.admit_container(later, own), own);
    assert_ne!(clients.admit_container(Client { socket: 1, ..later }, own), own);
    assert_eq!(clients.find(own), Some(later));
}

#[test]
fn clients_in_use_are_kept_and_others_forgotten() {
    let (mut clients, gateway) = (Clients::default(), "172.17.0.1".parse().unwrap());
    let busy = client("127.0.0.1:7");
    let seen = clients.admit(busy, SocketAddr::new(gateway, busy.address.port()));
    let address = |number: u32| SocketAddr::new(host(0x7f00_0002 + number), 1 + number as u16 % 50_000);
    for number in 0..20_000 {
        let passing = Client { address: address(number), ..busy };
        let passing_seen = clients.admit(passing, SocketAddr::new(gateway, passing.address.port()));
        assert_eq!(clients.find(passing_seen), Some(passing));
        if number % 1000 == 0 {
            assert_eq!(clients.admit(busy, SocketAddr::new(gateway, busy.address.port())), seen);
        }
    }
    let known = clients.all().count();
    assert!((GENERATION_MAX - 1..=2 * GENERATION_MAX).contains(&known), "{known}");
}
