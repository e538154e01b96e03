//! Tests wires, and networks without addresses that have more than two members.

use super::overlay::NODE;
use super::*;
use crate::forward::wire_verdict;
use crate::tables::{Lan, Location, Outside, Overlay};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::wire::vnet_hdr::F_NEEDS_CSUM;

/// Creates a [`Bench`] whose network 2, with ports 4 and 5, has the given kind.
fn bench(kind: NetworkKind) -> Bench {
    let mut bench = Bench::new(Some(StormLimit { frames_per_s: NonZeroU32::MIN, burst: NonZeroU32::MIN }));
    change(&mut bench, |network| (network.kind, network.gateway) = (kind, None));
    bench
}

fn change(bench: &mut Bench, change: impl FnOnce(&mut Network)) {
    change(Arc::make_mut(bench.tables.networks.get_mut(&Vni::new(2).unwrap()).unwrap()));
}

/// Returns frames that most or all bridges would not forward.
fn odd_frames() -> Vec<Vec<u8>> {
    let link_local =
        (0..=0x0f).map(|last| raw(MacAddr([1, 0x80, 0xc2, 0, 0, last]), mac(4), &[0x88, 0xcc], &[0; 46]));
    let tagged = raw(mac(5), mac(4), &[0x88, 0xa8, 0, 6, 0x81, 0, 0, 5, 8, 0], &[0; 46]);
    // Both ends use the same VRRP virtual MAC address.
    let shared = MacAddr([0, 0, 0x5e, 0, 1, 7]);
    let from_group = ipv4(mac(5), MacAddr([1, 0, 0x5e, 0, 0, 1]), 46);
    let jumbo = ipv4(mac(5), mac(4), 9500);
    link_local
        .chain([tagged, ipv4(shared, shared, 46), ipv4(mac(4), mac(5), 46), from_group, jumbo])
        .collect()
}

#[test]
fn any_frame_that_enters_one_end_of_a_wire_leaves_the_other() {
    let mut bench = bench(NetworkKind::Wire);
    for frame in odd_frames() {
        assert_eq!(bench.send(4, &frame), Verdict::Port(PortId(5)));
        assert_eq!(bench.send(5, &frame), Verdict::Port(PortId(4)));
    }
    assert!(bench.fdb.is_empty(), "nothing is learned");
    let both = [4, 5].map(|port| wire_verdict(&bench.tables, PortId(port)));
    assert_eq!(both, [5, 4].map(|port| Some(Verdict::Port(PortId(port)))));
    bench.tables.ports.remove(&PortId(5));
    assert_eq!(bench.unicast(4, mac(4), mac(5)), Verdict::Drop(DropReason::NoReceiver));
}

#[test]
fn a_checksum_cannot_overwrite_the_vlan_tag_of_a_parent_interface() {
    let mut bench = bench(NetworkKind::Wire);
    let lan = Lan { location: Some(Location::Port(PortId(5))), routers: Vec::new(), is_learning: false };
    change(&mut bench, |network| network.lan = Some(lan));
    let with_checksum = |start: u8, offset: u8| {
        let mut frame = ipv4(mac(5), mac(4), 46);
        (frame[0], frame[6], frame[8]) = (F_NEEDS_CSUM, start, offset);
        frame
    };
    for (start, offset) in [(0, 10), (10, 0)] {
        assert_eq!(bench.send(4, &with_checksum(start, offset)), Verdict::Drop(DropReason::BadVnetHdr));
    }
    assert_eq!(bench.send(4, &with_checksum(14, 0)), Verdict::Port(PortId(5)));
}

#[test]
fn a_wire_between_hosts_passes_everything_too() {
    let mut bench = bench(NetworkKind::Wire);
    bench.tables.ports.remove(&PortId(5));
    bench.tables.vteps = [ip(NODE), ip("10.8.0.3")].into_iter().collect();
    let overlay = Overlay {
        vtep: ip("10.8.0.1"),
        remotes: [(mac(5), ip(NODE))].into_iter().collect(),
        remote_ports: Default::default(),
        flood_vteps: vec![ip(NODE)],
        static_vteps: Vec::new(),
        inner_vlan: false,
    };
    change(&mut bench, |network| network.overlay = Some(overlay));
    assert_eq!(wire_verdict(&bench.tables, PortId(4)), Some(Verdict::Tunnel(ip(NODE))));
    for frame in odd_frames() {
        assert_eq!(bench.send(4, &frame), Verdict::Tunnel(ip(NODE)));
        assert_eq!(bench.arrive(2, NODE, &frame), Verdict::Port(PortId(4)));
        let astray = bench.arrive(2, "10.8.0.3", &frame);
        assert_eq!(astray, Verdict::Drop(DropReason::UnknownVtep), "from a node without an end");
    }
    bench.tables.ports.remove(&PortId(4));
    let late = bench.arrive(2, NODE, &ipv4(mac(4), mac(5), 46));
    assert_eq!(late, Verdict::Drop(DropReason::NoReceiver), "never back into a tunnel");
}

#[test]
fn the_host_gets_only_what_is_for_its_own_addresses_without_those_of_the_network() {
    const GIVEN: Verdict = Verdict::Port(PortId(5));
    const REFUSED: Verdict = Verdict::Drop(DropReason::GuardHost);
    for kind in [NetworkKind::Wire, NetworkKind::Unaddressed] {
        let mut bench = bench(kind);
        change(&mut bench, |network| network.host = Some(PortId(5)));
        bench.tables.ports.get_mut(&PortId(5)).unwrap().role = Role::Host;
        let to_host = |from: &str, to: &str, port: u16| {
            let datagram = [&[0x9c, 0x40][..], &port.to_be_bytes(), &[0; 16]].concat();
            let (ethertype, packet) = packet(from, to, UDP, &datagram);
            raw(mac(5), mac(4), ethertype, &packet)
        };
        let own = to_host("192.0.2.1", "192.0.2.5", 53);
        assert_eq!(bench.send(4, &own), REFUSED, "the interface has no address yet");
        let address = |text: &str| text.parse().unwrap();
        let on_ports = vec![(mac(5), address("192.0.2.5/24")), (mac(9), address("198.51.100.5/24"))];
        bench.tables.outside =
            Outside { own_ports: vec![7946], vxlan_port: 4789, on_ports, ..Outside::default() }.into();
        assert_eq!(bench.send(4, &own), GIVEN);
        for (from, to, port) in [
            ("192.0.2.1", "192.0.2.5", 7946),
            ("192.0.2.1", "192.0.2.5", 4789),
            ("192.0.2.1", "198.51.100.5", 53),
            ("192.0.2.1", "203.0.113.1", 53),
            ("198.51.100.1", "192.0.2.5", 53),
        ] {
            assert_eq!(bench.send(4, &to_host(from, to, port)), REFUSED, "{from} to {to}, port {port}");
        }
        let (ethertype, answer) = packet("192.0.2.5", "192.0.2.1", UDP, &[0; 24]);
        assert_eq!(bench.send(5, &raw(mac(4), mac(5), ethertype, &answer)), Verdict::Port(PortId(4)));
        let (ethertype, forwarded) = packet("203.0.113.1", "192.0.2.1", UDP, &[0; 24]);
        let refused = Verdict::Drop(DropReason::GuardUnleased);
        assert_eq!(bench.send(5, &raw(mac(4), mac(5), ethertype, &forwarded)), refused);
    }
}

#[test]
fn a_network_without_addresses_is_a_plain_bridge() {
    let mut bench = bench(NetworkKind::Unaddressed);
    assert_eq!(wire_verdict(&bench.tables, PortId(4)), None);
    let spanning_tree = MacAddr([1, 0x80, 0xc2, 0, 0, 0]);
    assert_eq!(bench.unicast(4, stranger(1), spanning_tree), Verdict::Flood);
    let lldp = MacAddr([1, 0x80, 0xc2, 0, 0, 0x0e]);
    assert_eq!(bench.unicast(4, stranger(1), lldp), Verdict::Drop(DropReason::LinkLocal));
    assert_eq!(bench.unicast(5, mac(5), stranger(1)), Verdict::Port(PortId(4)), "learned");
    assert_eq!(bench.unicast(5, mac(4), mac(5)), Verdict::Drop(DropReason::GuardMac));
    // Only the containers know their IP addresses.
    change(&mut bench, |network| network.security = PortSecurity::Strict);
    let (ethertype, packet) = packet("192.0.2.1", "192.0.2.2", UDP, &[0; 8]);
    assert_eq!(bench.send(4, &raw(mac(5), mac(4), ethertype, &packet)), Verdict::Port(PortId(5)));
    let stranger = raw(mac(5), stranger(2), ethertype, &packet);
    assert_eq!(bench.send(4, &stranger), Verdict::Drop(DropReason::GuardUnleased));
}
