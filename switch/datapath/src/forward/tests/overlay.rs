//! Tests frames from and to tunnels, and proxy replies on behalf of remote endpoints.

use super::*;
use crate::tables::Overlay;

pub(super) const NODE: &str = "10.8.0.2";
pub(super) const STATIC: &str = "10.8.0.9";

/// Returns the MAC address of an endpoint on the other node.
pub(super) fn remote(n: u8) -> MacAddr {
    MacAddr([0x02, 0x42, 10, 0, 1, n])
}

/// Creates a [`Bench`] whose network 1 spans this host, another node and a static remote. The IP address of a remote endpoint
/// ends with the last bytes of its MAC address.
pub(super) fn bench(storm: Option<StormLimit>) -> Bench {
    let mut bench = Bench::new(storm);
    bench.tables.vteps = [ip(NODE)].into_iter().collect();
    let network = Arc::make_mut(bench.tables.networks.get_mut(&Vni::new(1).unwrap()).unwrap());
    network.overlay = Some(Overlay {
        remote_ports: [(remote(2), PortId(1 << 31))].into_iter().collect(),
        vtep: ip("10.8.0.1"),
        remotes: (1..3).map(|n| (remote(n), ip(NODE))).collect(),
        flood_vteps: vec![ip(NODE), ip(STATIC)],
        static_vteps: vec![ip(STATIC)],
        inner_vlan: false,
    });
    let neighbors =
        [("10.0.1.1", remote(1)), ("10.0.0.1", mac(1)), ("10.0.0.2", mac(2)), ("fd00::9", remote(1))];
    network.neighbors = neighbors.into_iter().map(|(text, mac)| (ip(text), mac)).collect();
    bench
}

impl Bench {
    pub(super) fn arrive(&mut self, vni: u32, vtep: &str, raw: &[u8]) -> Verdict {
        let frame = Frame::complete(&raw[12..]).unwrap();
        let ingress = Ingress::Tunnel(Tunnel::vxlan(Vni::new(vni).unwrap(), ip(vtep)));
        self.forwarder.forward(&self.tables, &frame, ingress, self.now).verdict
    }

    fn vteps(&self, from: u32, raw: &[u8]) -> Vec<IpAddr> {
        let entry = EntryPoint::find(&self.tables, Ingress::Port(PortId(from))).ok();
        flood::vteps(&self.tables, &Frame::parse(raw).unwrap(), entry).collect()
    }
}

/// Builds an ARP request or neighbor solicitation from port 1.
fn question(target: &str, sender: MacAddr) -> Vec<u8> {
    question_from("10.0.0.1", target, sender)
}

#[test]
fn unknown_network_or_tunnel_endpoint_is_dropped() {
    let mut bench = bench(None);
    let frame = ipv4(mac(1), remote(1), 46);
    assert_eq!(bench.arrive(1, NODE, &frame), Verdict::Port(PortId(1)));
    let outside = ipv4(mac(1), stranger(8), 46);
    assert_eq!(bench.arrive(1, STATIC, &outside), Verdict::Port(PortId(1)));
    assert_eq!(bench.arrive(1, "10.8.0.3", &frame), Verdict::Drop(DropReason::UnknownVtep));
    assert_eq!(bench.arrive(77, NODE, &frame), Verdict::Drop(DropReason::UnknownVni));
    assert_eq!(bench.arrive(2, NODE, &frame), Verdict::Drop(DropReason::UnknownVni), "a local network");
    let jumbo = ipv4(mac(1), remote(1), 9000);
    assert_eq!(bench.arrive(1, NODE, &jumbo), Verdict::Port(PortId(1)), "no port's MTU is concerned");
    for bad in [MacAddr::BROADCAST, GATEWAY.mac] {
        let frame = ipv4(mac(1), bad, 46);
        assert_eq!(bench.arrive(1, NODE, &frame), Verdict::Drop(DropReason::BadSource), "{bad}");
    }
}

#[test]
fn registered_remotes_are_reached_through_their_tunnel() {
    let mut bench = bench(None);
    assert_eq!(bench.unicast(1, mac(1), remote(1)), Verdict::Tunnel(ip(NODE)));
    assert_eq!(bench.unicast(4, mac(4), remote(1)), Verdict::Flood, "in its network only");
    // Neither a local port nor another host can take over the address.
    bench.unicast(2, remote(1), mac(1));
    bench.arrive(1, STATIC, &ipv4(mac(1), remote(1), 46));
    assert!(bench.fdb.is_empty());
    assert_eq!(bench.unicast(1, mac(1), remote(1)), Verdict::Tunnel(ip(NODE)));
}

#[test]
fn unregistered_address_is_learned_from_a_tunnel() {
    let mut bench = bench(None);
    let nested = stranger(7);
    assert_eq!(bench.unicast(1, mac(1), nested), Verdict::Flood);
    bench.arrive(1, STATIC, &ipv4(mac(1), nested, 46));
    assert_eq!(bench.unicast(1, mac(1), nested), Verdict::Tunnel(ip(STATIC)));
    bench.unicast(2, nested, mac(1));
    assert_eq!(bench.unicast(1, mac(1), nested), Verdict::Port(PortId(2)), "it moved here");
    bench.arrive(1, NODE, &ipv4(mac(1), nested, 46));
    assert_eq!(bench.unicast(1, mac(1), nested), Verdict::Tunnel(ip(NODE)), "and there");
    bench.tables.vteps.clear();
    assert_eq!(bench.unicast(1, mac(1), nested), Verdict::Flood, "its host has left");
}

#[test]
fn frame_from_a_tunnel_never_enters_a_tunnel() {
    let mut bench = bench(None);
    bench.arrive(1, STATIC, &ipv4(mac(1), stranger(7), 46));
    let split = Verdict::Drop(DropReason::SplitHorizon);
    for destination in [remote(1), remote(2), stranger(7)] {
        for (from, source) in [(NODE, remote(1)), (STATIC, stranger(8))] {
            assert_eq!(bench.arrive(1, from, &ipv4(destination, source, 46)), split, "{destination}");
        }
    }
    let broadcast = ipv4(MacAddr::BROADCAST, remote(1), 46);
    assert_eq!(bench.arrive(1, NODE, &broadcast), Verdict::Flood);
    let ingress = Ingress::Tunnel(Tunnel::vxlan(Vni::new(1).unwrap(), ip(NODE)));
    let entry = EntryPoint::find(&bench.tables, ingress).ok();
    let frame = Frame::parse(&broadcast).unwrap();
    assert_eq!(flood::vteps(&bench.tables, &frame, entry).count(), 0);
    assert_eq!(flood::ports(&bench.tables, &frame, entry).collect::<Vec<_>>(), [1, 2, 3].map(PortId));
    assert_eq!(bench.vteps(1, &broadcast), [ip(NODE), ip(STATIC)]);
    assert!(bench.vteps(4, &broadcast).is_empty(), "a local network");
}

#[test]
fn single_port_floods_to_other_hosts() {
    let mut bench = bench(None);
    let overlay = bench.tables.networks[&Vni::new(1).unwrap()].overlay.clone();
    bench.tables.ports.retain(|port, _| *port == PortId(1));
    assert_eq!(bench.unicast(1, mac(1), MacAddr::BROADCAST), Verdict::Flood);
    let network = Arc::make_mut(bench.tables.networks.get_mut(&Vni::new(1).unwrap()).unwrap());
    network.overlay = Some(Overlay { flood_vteps: vec![], ..overlay.unwrap() });
    let dropped = Verdict::Drop(DropReason::NoReceiver);
    assert_eq!(bench.unicast(1, mac(1), MacAddr::BROADCAST), dropped);
}

#[test]
fn tagged_frame_to_a_static_remote_needs_inner_vlan() {
    const VLAN: &[u8] = &[0x81, 0, 0, 5, 8, 0];
    const QINQ: &[u8] = &[0x88, 0xa8, 0, 6, 0x81, 0, 0, 5, 8, 0];
    let dropped = Verdict::Drop(DropReason::InnerVlan);
    for tags in [VLAN, QINQ] {
        let mut bench = bench(None);
        let tagged = |destination, source| raw(destination, source, tags, &[0; 46]);
        // This address is learned behind the static remote.
        bench.arrive(1, STATIC, &ipv4(mac(1), stranger(7), 46));
        assert_eq!(bench.send(1, &tagged(remote(1), mac(1))), Verdict::Tunnel(ip(NODE)));
        assert_eq!(bench.send(1, &tagged(stranger(7), mac(1))), dropped);
        assert_eq!(bench.send(1, &tagged(mac(2), mac(1))), Verdict::Port(PortId(2)));
        let broadcast = tagged(MacAddr::BROADCAST, mac(1));
        assert_eq!(bench.send(1, &broadcast), Verdict::Flood);
        assert_eq!(bench.vteps(1, &broadcast), [ip(NODE)]);
        assert_eq!(bench.arrive(1, NODE, &tagged(mac(1), remote(1))), Verdict::Port(PortId(1)));
        assert_eq!(bench.arrive(1, STATIC, &tagged(mac(1), stranger(8))), dropped);
        assert_eq!(bench.unicast(1, mac(1), stranger(8)), Verdict::Flood, "what is dropped is not learned");

        let mut alone = bench.tables.clone();
        alone.vteps.clear();
        alone.ports.retain(|port, _| *port == PortId(1));
        std::mem::swap(&mut bench.tables, &mut alone);
        assert_eq!(bench.send(1, &broadcast), dropped, "only the static remote is left");
        std::mem::swap(&mut bench.tables, &mut alone);

        let network = Arc::make_mut(bench.tables.networks.get_mut(&Vni::new(1).unwrap()).unwrap());
        network.overlay.as_mut().unwrap().inner_vlan = true;
        assert_eq!(bench.send(1, &tagged(stranger(7), mac(1))), Verdict::Tunnel(ip(STATIC)));
        assert_eq!(bench.vteps(1, &broadcast), [ip(NODE), ip(STATIC)]);
        assert_eq!(bench.arrive(1, STATIC, &tagged(mac(1), stranger(8))), Verdict::Port(PortId(1)));
    }
}

#[test]
fn request_for_a_registered_neighbour_is_answered() {
    let mut bench = bench(None);
    assert_eq!(bench.send(1, &question("10.0.1.1", mac(1))), Verdict::Neighbor(remote(1)));
    assert_eq!(bench.send(1, &question("10.0.0.2", mac(1))), Verdict::Neighbor(mac(2)), "here, too");
    assert_eq!(bench.send(1, &question("10.0.7.7", mac(1))), Verdict::Flood, "it is not registered");
    assert_eq!(bench.send(4, &question("10.0.1.1", mac(4))), Verdict::Flood, "another network");
    assert_eq!(
        bench.arrive(1, STATIC, &question_from("10.0.0.77", "10.0.0.1", stranger(1))),
        Verdict::Flood,
        "it answers itself"
    );

    // The owner's own announcement or probe is flooded. A probe from another endpoint is answered on behalf of the owner.
    assert_eq!(bench.send(1, &question("10.0.0.1", mac(1))), Verdict::Flood);
    let probe = question_from("0.0.0.0", "10.0.0.1", mac(3));
    assert_eq!(bench.send(3, &probe), Verdict::Neighbor(mac(1)));

    let mut solicit = |target: &str| {
        let (ethertype, packet) = packet("::", "::", ICMPV6, &solicitation(target));
        bench.send(1, &raw(MacAddr([0x33, 0x33, 0xff, 0, 0, 9]), mac(1), ethertype, &packet))
    };
    assert_eq!(solicit("fd00::9"), Verdict::Neighbor(remote(1)));
    assert_eq!(solicit("fd00::8"), Verdict::Flood);
}

#[test]
fn gateway_frame_from_a_tunnel_is_dropped() {
    let mut bench = bench(None);
    let gateway = GATEWAY.ipv4.unwrap().to_string();
    assert_eq!(bench.send(1, &question(&gateway, mac(1))), Verdict::Gateway);
    let unhandled = Verdict::Drop(DropReason::GatewayUnhandled);
    let asked = question_from("10.0.0.77", &gateway, stranger(1));
    assert_eq!(bench.arrive(1, STATIC, &asked), unhandled);
    assert_eq!(bench.arrive(1, STATIC, &ipv4(GATEWAY.mac, stranger(1), 46)), unhandled);
}

#[test]
fn storms_from_tunnels_are_limited_by_their_sender() {
    let two = NonZeroU32::new(2).unwrap();
    let mut bench = bench(Some(StormLimit { frames_per_s: two, burst: two }));
    let broadcast = ipv4(MacAddr::BROADCAST, remote(1), 46);
    // A tunnel endpoint's limit allows several of its containers to flood at their own limits.
    (0..8).for_each(|_| assert_eq!(bench.arrive(1, NODE, &broadcast), Verdict::Flood));
    assert_eq!(bench.arrive(1, NODE, &broadcast), Verdict::Drop(DropReason::StormControl));
    let other = ipv4(MacAddr::BROADCAST, stranger(8), 46);
    assert_eq!(bench.arrive(1, STATIC, &other), Verdict::Flood, "the other has its own limit");
    assert_eq!(bench.arrive(1, NODE, &ipv4(mac(1), remote(1), 46)), Verdict::Port(PortId(1)));
    // Proxy replies are charged to the requesting port.
    let ask = question("10.0.1.1", mac(1));
    assert_eq!([(); 3].map(|()| bench.send(1, &ask) == Verdict::Neighbor(remote(1))), [true, true, false]);
}

/// Builds a TCP segment between a client's port 40,000 and a container's port 80.
fn segment(to: MacAddr, from: MacAddr, [source, destination]: [&str; 2], is_answer: bool) -> Vec<u8> {
    let [client, container] = [40_000_u16.to_be_bytes(), 80_u16.to_be_bytes()];
    let ports = if is_answer { [container, client] } else { [client, container] }.concat();
    let (ethertype, packet) = packet(source, destination, TCP, &[&ports[..], &[0; 16]].concat());
    raw(to, from, ethertype, &packet)
}

#[test]
fn answers_go_back_to_the_node_that_the_client_has_connected_to() {
    let mut bench = bench(None);
    let client = "192.0.2.1";
    let answer = segment(GATEWAY.mac, mac(1), ["10.0.0.1", client], true);
    assert_eq!(bench.send(1, &answer), Verdict::Nat, "no client has asked");
    let question = segment(mac(1), GATEWAY.mac, [client, "10.0.0.1"], false);
    assert_eq!(bench.arrive(1, STATIC, &question), Verdict::Drop(DropReason::BadSource), "no node");
    assert_eq!(bench.send(2, &question), Verdict::Drop(DropReason::BadSource), "a container");
    assert_eq!(bench.arrive(1, NODE, &question), Verdict::Port(PortId(1)));
    assert_eq!(bench.send(1, &answer), Verdict::Tunnel(ip(NODE)));
    let other = segment(GATEWAY.mac, mac(1), ["10.0.0.1", "192.0.2.2"], true);
    assert_eq!(bench.send(1, &other), Verdict::Nat, "another client");
    bench.now += Duration::from_secs(24 * 3600);
    assert_eq!(bench.send(1, &answer), Verdict::Tunnel(ip(NODE)), "after a day without a packet");

    // On the accepting node, compare replies from a container whose port this host publishes and from one whose port it does not.
    let far = segment(GATEWAY.mac, remote(2), ["10.0.1.2", client], true);
    assert_eq!(bench.arrive(1, NODE, &far), Verdict::Nat);
    let stray = segment(GATEWAY.mac, remote(1), ["10.0.1.1", client], true);
    assert_eq!(bench.arrive(1, NODE, &stray), Verdict::Drop(DropReason::GatewayUnhandled));
    bench.tables.vteps.clear();
    assert_eq!(bench.send(1, &answer), Verdict::Nat, "the node has left");
}

#[test]
fn members_of_an_isolated_network_reach_the_gateway_only() {
    let mut bench = bench(None);
    let network = Arc::make_mut(bench.tables.networks.get_mut(&Vni::new(1).unwrap()).unwrap());
    network.is_isolated = true;
    let isolated = Verdict::Drop(DropReason::Isolated);
    let group = MacAddr([0x33, 0x33, 0, 0, 0, 1]);
    // The destinations are a local endpoint, a remote endpoint, the sender itself, an unknown address, broadcast and multicast.
    for to in [mac(2), remote(1), mac(1), stranger(8), MacAddr::BROADCAST, group] {
        assert_eq!(bench.unicast(1, mac(1), to), isolated, "{to}");
        let tagged = raw(to, mac(1), &[0x81, 0, 0, 5, 8, 0], &[0; 46]);
        assert_eq!(bench.send(1, &tagged), isolated, "{to} with a tag");
    }
    // Another host sends these frames through the tunnel in violation of the isolation.
    for (from, vtep) in [(remote(1), NODE), (stranger(8), STATIC)] {
        for to in [mac(1), MacAddr::BROADCAST] {
            assert_eq!(bench.arrive(1, vtep, &ipv4(to, from, 46)), isolated);
        }
    }
    let gateway = GATEWAY.ipv4.unwrap().to_string();
    assert_eq!(bench.send(1, &question(&gateway, mac(1))), Verdict::Gateway);
    for other in ["10.0.0.2", "10.0.1.1", "10.0.0.77"] {
        assert_eq!(bench.send(1, &question(other, mac(1))), isolated, "{other}");
    }
    // A probe reveals that an address is taken, but not the owner's MAC address.
    let probe = |target: &str| question_from("0.0.0.0", target, mac(1));
    for other in ["10.0.0.2", "10.0.1.1"] {
        assert_eq!(bench.send(1, &probe(other)), Verdict::Neighbor(GATEWAY.mac), "{other}");
    }
    assert_eq!(bench.send(1, &probe("10.0.0.77")), isolated, "it is free");
    assert_eq!(bench.unicast(1, mac(1), GATEWAY.mac), Verdict::Gateway);
}
