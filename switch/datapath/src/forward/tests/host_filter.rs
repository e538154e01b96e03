//! Frames between containers and the host, through the host's own port.

use vswitch_proto::security::PortSecurity;

use super::overlay::{NODE, remote};
use super::*;
use crate::tables::Outside;

const HOST: PortId = PortId(3);
const HOST_IPV4: &str = "10.0.0.3";
const HOST_IPV6: &str = "fd00::3";

const GIVEN: Verdict = Verdict::Port(HOST);
const REFUSED: Verdict = Verdict::Drop(DropReason::GuardHost);

/// Creates the bench of the overlay tests, with the host on port 3. vswitchd uses TCP port 7946 and UDP port 4790.
fn bench() -> Bench {
    let mut bench = super::overlay::bench(None);
    let network = Arc::make_mut(bench.tables.networks.get_mut(&Vni::new(1).unwrap()).unwrap());
    network.host = Some(HOST);
    network.names.subnets = vec!["10.0.0.0/16".parse().unwrap(), "fd00::/64".parse().unwrap()];
    network.neighbors.extend([(ip(HOST_IPV4), mac(3)), (ip(HOST_IPV6), mac(3))]);
    let port = bench.tables.ports.get_mut(&HOST).unwrap();
    port.role = crate::tables::Role::Host;
    (port.ipv4, port.ipv6) = (HOST_IPV4.parse().ok(), HOST_IPV6.parse().ok());
    bench.tables.outside = Outside { own_ports: vec![7946], vxlan_port: 4790, ..Outside::default() }.into();
    bench
}

/// Builds the start of a TCP or UDP header with the given destination port.
fn ports(to: u16) -> Vec<u8> {
    [&[0x9c, 0x40][..], &to.to_be_bytes(), &[0; 16]].concat()
}

/// Builds a frame from port 1 to the given MAC address.
fn frame(to_mac: MacAddr, (ethertype, packet): (&[u8], Vec<u8>)) -> Vec<u8> {
    raw(to_mac, mac(1), ethertype, &packet)
}

fn to_host(to: &str, protocol: u8, message: &[u8]) -> Vec<u8> {
    let from = if to.contains(':') { "fd00::7" } else { "10.0.0.1" };
    frame(mac(3), packet(from, to, protocol, message))
}

/// Whether the host is among the receivers of a flooded frame from port 1.
fn floods_to_host(bench: &Bench, raw: &[u8]) -> bool {
    let entry = EntryPoint::find(&bench.tables, Ingress::Port(PortId(1))).ok();
    let receivers: Vec<PortId> = flood::ports(&bench.tables, &Frame::parse(raw).unwrap(), entry).collect();
    assert!(receivers.contains(&PortId(2)), "containers get it in any case");
    receivers.contains(&HOST)
}

#[test]
fn services_of_the_host_are_reached_and_those_of_vswitchd_are_not() {
    let mut bench = bench();
    for to in [HOST_IPV4, HOST_IPV6] {
        for (protocol, port, expected) in [
            (TCP, 80, GIVEN),
            (UDP, 53, GIVEN),
            (TCP, 7946, REFUSED),
            (UDP, 7946, REFUSED),
            // Another daemon on this host may use the standard VXLAN port.
            (UDP, 4789, REFUSED),
            (UDP, 4790, REFUSED),
            (TCP, 4789, GIVEN),
        ] {
            let sent = bench.send(1, &to_host(to, protocol, &ports(port)));
            assert_eq!(sent, expected, "{to} {protocol} {port}");
        }
        let cut = &ports(80)[..3];
        assert_eq!(bench.send(1, &to_host(to, UDP, cut)), REFUSED, "no port can be read");
    }
    // Containers may have services on these ports.
    let to_2 = frame(mac(2), packet("10.0.0.1", "10.0.0.2", UDP, &ports(4789)));
    assert_eq!(bench.send(1, &to_2), Verdict::Port(PortId(2)));
}

#[test]
fn other_addresses_are_not_reached_through_the_host() {
    let mut bench = bench();
    for to in [
        "192.0.2.1",
        "127.0.0.1",
        "0.0.0.0",
        "10.0.0.2",
        "192.0.2.255",
        "::1",
        "2001:db8::1",
        "fd00::2",
        "fe80::1",
    ] {
        for protocol in [TCP, UDP, 1, 58] {
            let packet = to_host(to, protocol, &ports(80));
            assert_eq!(bench.send(1, &packet), REFUSED, "{to} {protocol}");
            // The kernel accepts packets for its other addresses even in broadcast frames.
            let to_all = [&packet[..12], &[0xff; 6], &packet[18..]].concat();
            assert!(!floods_to_host(&bench, &to_all), "{to} {protocol}");
        }
    }
    let [a, b, c, d, e, f] = mac(3).0;
    let link_local =
        std::net::Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
    assert_eq!(bench.send(1, &to_host(&link_local.to_string(), 58, &[136; 24])), GIVEN);
}

#[test]
fn host_port_drops_frames_for_other_addresses() {
    let mut bench = bench();
    let network = Arc::make_mut(bench.tables.networks.get_mut(&Vni::new(1).unwrap()).unwrap());
    network.routes = vec![("10.9.0.0/16".parse().unwrap(), ip("10.0.0.2"))];
    let (ping, error) = (vec![8; 40], |to: &str| {
        [&[3, 4, 0, 0, 0, 0, 2, 40][..], &packet(HOST_IPV4, to, UDP, &[]).1].concat()
    });
    let (ping6, error6) = (vec![128; 40], |to: &str| {
        [&[2, 0, 0, 0, 0, 0, 5, 0][..], &packet(HOST_IPV6, to, UDP, &[]).1].concat()
    });
    for (from, protocol, message, expected) in [
        ("10.0.0.77", 1, ping.clone(), GIVEN),
        ("0.0.0.0", UDP, ports(67), GIVEN),
        ("192.0.2.1", 1, ping.clone(), REFUSED),
        ("192.0.2.1", UDP, ports(53), REFUSED),
        ("10.9.0.1", 1, ping, REFUSED),
        ("10.0.0.1", 1, error("10.0.0.1"), GIVEN),
        ("10.0.0.1", 1, error("192.0.2.1"), REFUSED),
        ("10.0.0.1", 1, error("10.0.0.1")[..24].to_vec(), REFUSED),
        ("fd00::77", 58, ping6.clone(), GIVEN),
        ("fe80::77", 58, ping6.clone(), GIVEN),
        ("2001:db8::1", 58, ping6, REFUSED),
        ("2001:db8::1", TCP, ports(80), REFUSED),
        ("fd00::77", 58, error6("fd00::77"), GIVEN),
        ("fd00::77", 58, error6("2001:db8::1"), REFUSED),
    ] {
        let to = if from.contains(':') { HOST_IPV6 } else { HOST_IPV4 };
        let sent = bench.send(1, &frame(mac(3), packet(from, to, protocol, &message)));
        assert_eq!(sent, expected, "{from} {protocol} {message:?}");
    }
    let (ethertype, routed) = packet("10.9.0.1", HOST_IPV4, TCP, &ports(80));
    assert_eq!(bench.send(2, &raw(mac(3), mac(2), ethertype, &routed)), GIVEN, "the router of that prefix");
}

#[test]
fn broadcast_and_multicast_reach_no_port_of_vswitchd() {
    let bench = bench();
    for (to, group) in [
        ("255.255.255.255", MacAddr::BROADCAST),
        ("10.0.255.255", MacAddr::BROADCAST),
        ("224.0.0.251", MacAddr([1, 0, 0x5e, 0, 0, 251])),
        ("ff02::fb", MacAddr([0x33, 0x33, 0, 0, 0, 0xfb])),
    ] {
        let from = if to.contains(':') { "fd00::7" } else { "10.0.0.1" };
        let flooded = |port| floods_to_host(&bench, &frame(group, packet(from, to, UDP, &ports(port))));
        assert_eq!([5353, 4789, 4790, 7946].map(flooded), [true, false, false, false], "{to}");
    }
}

#[test]
fn fragments_tags_options_and_tunnels_do_not_evade_the_host_guard() {
    let mut bench = bench();
    let mut fragment = to_host(HOST_IPV4, UDP, &ports(4789));
    // The IPv4 flags follow the virtio-net header, the Ethernet header and six bytes of the IP header.
    let flags = 12 + 14 + 6;
    fragment[flags] = 0x20;
    assert_eq!(bench.send(1, &fragment), REFUSED, "the first one has the port");
    fragment[flags + 1] = 1;
    assert_eq!(bench.send(1, &fragment), GIVEN, "alone, a later one is nothing");

    let ipv6_fragment = |next: u8, offset: u8, rest: &[u8]| {
        let header = [next, 0, 0, offset | 1, 0, 0, 0, 7];
        to_host(HOST_IPV6, 44, &[&header[..], rest].concat())
    };
    assert_eq!(bench.send(1, &ipv6_fragment(UDP, 0, &ports(4789))), REFUSED);
    assert_eq!(bench.send(1, &ipv6_fragment(UDP, 0, &ports(53))), GIVEN);
    assert_eq!(bench.send(1, &ipv6_fragment(UDP, 8, &ports(4789))), GIVEN, "a later one");
    let options = [&[UDP, 0, 1, 4, 0, 0, 0, 0][..], &ports(4789)].concat();
    assert_eq!(bench.send(1, &ipv6_fragment(60, 0, &options)), REFUSED);

    for tag in [&[0x81, 0, 0, 0][..], &[0x81, 0, 0, 5], &[0x88, 0xa8, 0, 5, 0x81, 0, 0, 0]] {
        let (ethertype, packet) = packet("10.0.0.1", HOST_IPV4, UDP, &ports(53));
        let tagged = raw(mac(3), mac(1), tag, &[ethertype, &packet].concat());
        assert_eq!(bench.send(1, &tagged), REFUSED, "{tag:02x?}");
        let to_all = [&tagged[..12], &[0xff; 6], &tagged[18..]].concat();
        assert!(!floods_to_host(&bench, &to_all), "{tag:02x?}");
    }

    // A source route would forward the packet through the host, and the host would process a router alert.
    let mut routed = to_host(HOST_IPV4, UDP, &[&[131, 7, 4, 192, 0, 2, 1, 0][..], &ports(53)].concat());
    routed[12 + 14] = 0x47;
    assert_eq!(bench.send(1, &routed), REFUSED);
    for extension in [0, 43, 51, 60] {
        let rest = [&[TCP, 0, 0, 0, 0, 0, 0, 0][..], &ports(80)].concat();
        assert_eq!(bench.send(1, &to_host(HOST_IPV6, extension, &rest)), REFUSED, "{extension}");
    }
    // IP in IP, IPv6 in IP, GRE, ESP, EtherIP, MPLS in IP.
    for protocol in [4, 41, 47, 50, 97, 137] {
        for to in [HOST_IPV4, HOST_IPV6] {
            assert_eq!(bench.send(1, &to_host(to, protocol, &[0; 40])), REFUSED, "{to} {protocol}");
        }
    }
    // MPLS and ATA over Ethernet.
    for ethertype in [[0x88, 0x47], [0x88, 0xa2]] {
        assert_eq!(bench.send(1, &raw(mac(3), mac(1), &ethertype, &[0; 46])), REFUSED);
    }
}

#[test]
fn host_port_gets_arp_for_its_own_address_only() {
    let bench = bench();
    let request = |sender: &str, target: &str| question_from(sender, target, mac(1));
    assert!(floods_to_host(&bench, &request("10.0.0.1", HOST_IPV4)));
    assert!(floods_to_host(&bench, &request("10.0.0.1", "10.0.0.1")), "an announcement");
    assert!(!floods_to_host(&bench, &request("10.0.0.1", "192.0.2.1")), "an address of another network");
}

#[test]
fn frames_from_other_hosts_pass_the_same_host_guard() {
    let mut bench = bench();
    let from_remote = |to: &str, port| {
        let (ethertype, packet) = packet("10.0.1.1", to, UDP, &ports(port));
        raw(mac(3), remote(1), ethertype, &packet)
    };
    for (to, port, expected) in
        [(HOST_IPV4, 53, GIVEN), (HOST_IPV4, 4789, REFUSED), ("192.0.2.1", 53, REFUSED)]
    {
        assert_eq!(bench.arrive(1, NODE, &from_remote(to, port)), expected, "{to} {port}");
        // The packet imitates a reply to a client of the other node that appears under the gateway's address.
        let (ethertype, packet) = packet("10.0.255.1", to, TCP, &ports(if port == 53 { 80 } else { 7946 }));
        let carried = raw(mac(3), GATEWAY.mac, ethertype, &packet);
        assert_eq!(bench.arrive(1, NODE, &carried), expected, "{to} {port}");
    }
}

#[test]
fn the_host_sends_from_its_own_addresses() {
    let mut bench = bench();
    let sent = |source: &str| {
        let to = if source.contains(':') { "fd00::7" } else { "10.0.0.1" };
        let (ethertype, packet) = packet(source, to, UDP, &ports(53));
        raw(mac(1), mac(3), ethertype, &packet)
    };
    let unleased = Verdict::Drop(DropReason::GuardUnleased);
    for (source, expected) in [
        (HOST_IPV4, Verdict::Port(PortId(1))),
        (HOST_IPV6, Verdict::Port(PortId(1))),
        ("192.0.2.1", unleased),
        ("2001:db8::1", unleased),
    ] {
        assert_eq!(bench.send(3, &sent(source)), expected, "{source}");
    }
    let network = bench.tables.networks.get_mut(&Vni::new(1).unwrap()).unwrap();
    Arc::make_mut(network).security = PortSecurity::Off;
    assert_eq!(bench.send(3, &sent("192.0.2.1")), Verdict::Port(PortId(1)));
}

#[test]
fn the_host_is_reached_in_an_isolated_network() {
    let mut bench = bench();
    let network = bench.tables.networks.get_mut(&Vni::new(1).unwrap()).unwrap();
    Arc::make_mut(network).is_isolated = true;
    let isolated = Verdict::Drop(DropReason::Isolated);
    assert_eq!(bench.send(1, &to_host(HOST_IPV4, TCP, &ports(80))), GIVEN);
    assert_eq!(bench.send(1, &to_host(HOST_IPV4, UDP, &ports(4789))), REFUSED);
    for (from, to) in [("10.0.0.77", HOST_IPV4), ("fe80::77", HOST_IPV6)] {
        let reflected = frame(mac(3), packet(from, to, UDP, &ports(53)));
        assert_eq!(bench.send(1, &reflected), REFUSED, "the answer could reach another container");
    }
    let to_2 = frame(mac(2), packet("10.0.0.1", "10.0.0.2", TCP, &ports(80)));
    assert_eq!(bench.send(1, &to_2), isolated);
    let question = |target: &str| question_from("10.0.0.1", target, mac(1));
    assert_eq!(bench.send(1, &question(HOST_IPV4)), GIVEN);
    assert_eq!(bench.send(1, &question("10.0.0.2")), isolated);
    let probe = |asker: u32, target: &str| question_from("0.0.0.0", target, mac(asker));
    assert_eq!(bench.send(1, &probe(1, HOST_IPV4)), Verdict::Neighbor(mac(3)));
    assert_eq!(bench.send(1, &probe(1, "10.0.0.2")), Verdict::Neighbor(GATEWAY.mac));
    assert_eq!(bench.send(3, &probe(3, "10.0.0.2")), Verdict::Neighbor(mac(2)));
    let (ethertype, packet) = packet(HOST_IPV4, "10.0.0.1", TCP, &ports(80));
    assert_eq!(bench.send(3, &raw(mac(1), mac(3), ethertype, &packet)), Verdict::Port(PortId(1)));
}
