//! Tests port security with frames that hide their claims, and with changing registrations. `tests/frames/guard.rs` compares
//! random claims from ports and tunnels with a model.

use super::overlay::{NODE, remote};
use super::*;

/// An address without a registered owner.
const FLOATING: &str = "10.0.0.99";
const FLOATING_V6: &str = "fd00::99";

/// Creates the bench of the overlay tests, with IPv4 and IPv6 addresses for ports 1 and 2.
fn bench() -> Bench {
    let mut bench = super::overlay::bench(None);
    bench.network(|network| network.overlay.as_mut().unwrap().inner_vlan = true);
    for (id, v4, v6) in [(1, "10.0.0.1", "fd00::a"), (2, "10.0.0.2", "fd00::b")] {
        let (IpAddr::V4(v4), IpAddr::V6(v6)) = (ip(v4), ip(v6)) else { panic!("one of each family") };
        let port = bench.tables.ports.get_mut(&PortId(id)).unwrap();
        (port.ipv4, port.ipv6) = (Some(v4), Some(v6));
        bench.network(|network| network.neighbors.extend([(v4.into(), mac(id)), (v6.into(), mac(id))]));
    }
    bench
}

impl Bench {
    fn network(&mut self, change: impl FnOnce(&mut Network)) {
        change(Arc::make_mut(self.tables.networks.get_mut(&Vni::new(1).unwrap()).unwrap()));
    }

    /// Returns the verdict for a frame from port 2, the attacker, with the given source MAC address.
    fn attack(&mut self, source: MacAddr, ethertype: &[u8], payload: &[u8]) -> Verdict {
        self.send(2, &raw(mac(1), source, ethertype, payload))
    }
}

fn ipv4_packet(source: &str, protocol: u8, message: &[u8]) -> Vec<u8> {
    packet(source, "10.0.0.1", protocol, message).1
}

fn ipv6_packet(source: &str, next: u8, message: &[u8]) -> Vec<u8> {
    packet(source, "ff02::1", next, message).1
}

fn udp(to: u16) -> Vec<u8> {
    [&[0, 67], &to.to_be_bytes()[..], &[0, 12, 0, 0], b"data"].concat()
}

/// Builds a neighbor advertisement, optionally with a target link-layer address option.
fn advertisement(target: &str, option: Option<MacAddr>) -> Vec<u8> {
    let option = option.map(|mac| [&[2, 1], &mac.0[..]].concat()).unwrap_or_default();
    [&[136, 0, 0, 0, 0x20, 0, 0, 0], &octets(target)[..], &option].concat()
}

fn dropped(reason: DropReason) -> Verdict {
    Verdict::Drop(reason)
}

fn link_local(mac: MacAddr) -> String {
    let [a, b, c, d, e, f] = mac.0;
    format!(
        "fe80::{:x}:{:x}:{:x}:{:x}",
        u16::from_be_bytes([a ^ 2, b]),
        u16::from_be_bytes([c, 0xff]),
        u16::from_be_bytes([0xfe, d]),
        u16::from_be_bytes([e, f])
    )
}

#[test]
fn claims_behind_tags_are_found() {
    let mut bench = bench();
    let claim = arp(2, mac(2), "10.0.0.1", "10.0.0.1");
    let tagged = |tags: usize, id: u8| [[0x81, 0, 0, id].repeat(tags), ARP.to_vec()].concat();
    for (tags, id) in [(1, 0), (1, 5), (2, 0), (8, 0)] {
        assert_eq!(
            bench.attack(mac(2), &tagged(tags, id), &claim),
            dropped(DropReason::GuardArp),
            "{tags} tags"
        );
    }
    assert_eq!(bench.attack(mac(2), &tagged(9, 0), &claim), dropped(DropReason::GuardHeaders));
    let qinq = [&[0x88, 0xa8, 0, 7], &tagged(1, 5)[..]].concat();
    assert_eq!(bench.attack(mac(2), &qinq, &claim), dropped(DropReason::GuardArp));
    // The kernel also accepts the Token Ring hardware type on Ethernet.
    let mut claim = claim;
    claim[1] = 6;
    assert_eq!(bench.attack(mac(2), ARP, &claim), dropped(DropReason::GuardArp));
    let own = arp(2, mac(2), "10.0.0.2", "10.0.0.1");
    assert_eq!(bench.attack(mac(2), &tagged(2, 5), &own), Verdict::Port(PortId(1)));
    assert_eq!(bench.attack(mac(2), &[0x81, 0, 0], &[]), Verdict::Port(PortId(1)), "a tag that is cut off");
}

#[test]
fn claims_behind_other_options_are_found() {
    let mut bench = bench();
    let other = [14, 1, 0, 0, 0, 0, 0, 0];
    let mut sent = |options: &[u8]| {
        let message = [&advertisement("fd00::b", None), options].concat();
        bench.attack(mac(2), IPV6, &ipv6_packet("fd00::b", ICMPV6, &message))
    };
    let (guarded, passes) = (dropped(DropReason::GuardNd), Verdict::Port(PortId(1)));
    for (claimed, expected) in [(mac(1), guarded), (mac(2), passes)] {
        assert_eq!(sent(&[&other[..], &[2, 1], &claimed.0].concat()), expected, "{claimed}");
    }
    assert_eq!([32, 33].map(|options| sent(&other.repeat(options))), [passes, guarded]);
}

#[test]
fn claims_behind_extension_headers_and_in_fragments_are_found() {
    let mut bench = bench();
    let claim = advertisement("fd00::a", Some(mac(2)));
    let own = advertisement("fd00::b", Some(mac(2)));
    let options = |next: u8| [next, 0, 1, 4, 0, 0, 0, 0];
    let fragment = |next: u8, offset: u16, more: u8| {
        let [high, low] = (offset << 3 | u16::from(more)).to_be_bytes();
        [next, 0, high, low, 0, 0, 0, 1]
    };
    let mut sent = |next: u8, message: &[&[u8]]| {
        bench.attack(mac(2), IPV6, &ipv6_packet("fd00::b", next, &message.concat()))
    };
    let (guarded, hidden) = (dropped(DropReason::GuardNd), dropped(DropReason::GuardHeaders));
    let passes = Verdict::Port(PortId(1));
    for extension in [0, 43, 60] {
        assert_eq!(sent(extension, &[&options(ICMPV6), &claim]), guarded);
        assert_eq!(sent(extension, &[&options(ICMPV6), &own]), passes);
    }
    assert_eq!(sent(51, &[&[ICMPV6, 1, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1], &claim]), guarded);
    // One extension header more than the limit of 16.
    assert_eq!(sent(60, &[&options(60).repeat(15), &options(ICMPV6), &claim]), guarded);
    assert_eq!(sent(60, &[&options(60).repeat(16), &options(ICMPV6), &claim]), hidden);
    // Fragmented neighbor discovery is dropped regardless of its contents.
    for message in [&claim, &own] {
        assert_eq!(sent(44, &[&fragment(ICMPV6, 0, 1), message]), guarded);
        assert_eq!(sent(44, &[&fragment(ICMPV6, 0, 0), message]), guarded);
    }
    // A first fragment that ends before the message begins.
    assert_eq!(sent(44, &[&fragment(60, 0, 1), &options(ICMPV6)]), hidden);
    assert_eq!(sent(44, &[&fragment(60, 0, 1), &options(60)]), hidden);
    assert_eq!(sent(44, &[&fragment(60, 0, 1), &options(UDP)]), hidden);
    assert_eq!(sent(44, &[&fragment(ICMPV6, 3, 1), &claim]), passes, "a later fragment says nothing");
    assert_eq!(sent(44, &[&fragment(UDP, 0, 1), &udp(53)]), passes);
    assert_eq!(sent(44, &[&fragment(ICMPV6, 0, 1), &[128; 8]]), passes, "a large ping");
    // Receivers ignore any bytes after the end of the packet.
    let mut padded = ipv6_packet("fd00::b", 44, &[&fragment(60, 0, 1)[..], &options(ICMPV6)].concat());
    padded.extend([128; 8]);
    assert_eq!(bench.attack(mac(2), IPV6, &padded), hidden);
}

#[test]
fn probes_for_registered_addresses_are_answered_for_their_owner() {
    let mut bench = bench();
    let probe = |target: &str| question_from("0.0.0.0", target, mac(2));
    let probe_v6 = |target: &str| {
        let group = MacAddr([0x33, 0x33, 0xff, 0, 0, 9]);
        raw(group, mac(2), IPV6, &ipv6_packet("::", ICMPV6, &solicitation(target)))
    };
    for (target, owner) in [("10.0.0.1", mac(1)), ("10.0.1.1", remote(1))] {
        assert_eq!(bench.send(2, &probe(target)), Verdict::Neighbor(owner));
    }
    for (target, owner) in [("fd00::a", mac(1)), ("fd00::9", remote(1))] {
        assert_eq!(bench.send(2, &probe_v6(target)), Verdict::Neighbor(owner));
    }
    // Repeat this in a single-host network, where ordinary requests reach the owner.
    bench.network(|network| network.overlay = None);
    assert_eq!(bench.send(2, &probe("10.0.0.1")), Verdict::Neighbor(mac(1)));
    assert_eq!(bench.send(2, &probe_v6("fd00::a")), Verdict::Neighbor(mac(1)));
    for free in [FLOATING, "10.0.0.2"] {
        assert_eq!(bench.send(2, &probe(free)), Verdict::Flood, "{free}");
    }
    assert_eq!(bench.send(2, &probe_v6(FLOATING_V6)), Verdict::Flood);
    assert_eq!(bench.send(2, &probe_v6(&link_local(mac(2)))), Verdict::Flood);
    let asked = question_from("10.0.0.2", "10.0.0.1", mac(2));
    assert_eq!(bench.send(2, &asked), Verdict::Flood);
    // A probe that the switch does not answer does not reach the owner either.
    let tagged =
        raw(MacAddr::BROADCAST, mac(2), &[0x81, 0, 0, 0, 8, 6], &arp(1, mac(2), "0.0.0.0", "10.0.0.1"));
    assert_eq!(bench.send(2, &tagged), dropped(DropReason::GuardArp));
    // The gateway defends its own address.
    let gateway = GATEWAY.ipv4.unwrap().to_string();
    assert_eq!(bench.send(2, &probe(&gateway)), Verdict::Gateway);
}

/// Covers keepalived moving an IP address, VRRP with a virtual MAC address, and a container that acts as a bridge.
#[test]
fn unregistered_address_may_move() {
    let mut bench = bench();
    let virtual_mac = MacAddr([0, 0, 0x5e, 0, 1, 51]);
    for port in [2, 1, 2, 3] {
        for (source, sender) in [(mac(port), mac(port)), (virtual_mac, virtual_mac), (mac(port), virtual_mac)]
        {
            for operation in [1, 2] {
                let announced = arp(operation, sender, FLOATING, FLOATING);
                let frame = raw(MacAddr::BROADCAST, source, ARP, &announced);
                assert_eq!(bench.send(port, &frame), Verdict::Flood);
            }
            let packet = ipv4_packet(FLOATING, TCP, &[0; 20]);
            let to = if port == 1 { 2 } else { 1 };
            assert_eq!(bench.send(port, &raw(mac(to), source, IPV4, &packet)), Verdict::Port(PortId(to)));
        }
        let announced = ipv6_packet(FLOATING_V6, ICMPV6, &advertisement(FLOATING_V6, Some(virtual_mac)));
        assert_eq!(bench.send(port, &raw(MacAddr::BROADCAST, virtual_mac, IPV6, &announced)), Verdict::Flood);
        let asker = if port == 1 { 2 } else { 1 };
        assert_eq!(bench.unicast(asker, mac(asker), virtual_mac), Verdict::Port(PortId(port)), "it moved");
    }
}

#[test]
fn addresses_can_be_claimed_once_they_are_released() {
    let mut bench = bench();
    let claim = arp(2, mac(2), "10.0.1.1", "10.0.0.1");
    assert_eq!(bench.attack(mac(2), ARP, &claim), dropped(DropReason::GuardArp));
    bench.network(|network| _ = network.neighbors.remove(&ip("10.0.1.1")));
    assert_eq!(bench.attack(mac(2), ARP, &claim), Verdict::Port(PortId(1)));
    // Once the address is allocated to another endpoint, only the new owner may use it.
    bench.network(|network| _ = network.neighbors.insert(ip("10.0.1.1"), mac(1)));
    assert_eq!(bench.attack(mac(2), ARP, &claim), dropped(DropReason::GuardArp));
    let of_new = raw(mac(2), mac(1), ARP, &arp(2, mac(1), "10.0.1.1", "10.0.0.2"));
    assert_eq!(bench.send(1, &of_new), Verdict::Port(PortId(2)));
    let of_former = raw(mac(1), remote(1), ARP, &arp(2, remote(1), "10.0.1.1", "10.0.0.2"));
    assert_eq!(bench.arrive(1, NODE, &of_former), dropped(DropReason::GuardArp));
}

#[test]
fn a_router_sends_from_the_prefixes_behind_it_only() {
    let mut bench = bench();
    bench.network(|network| {
        network.security = PortSecurity::Strict;
        network.routes = vec![
            ("10.9.0.0/16".parse().unwrap(), ip("10.0.0.2")),
            ("fd09::/64".parse().unwrap(), ip("fd00::b")),
        ];
    });
    let (router, unleased) = (mac(2), dropped(DropReason::GuardUnleased));
    let to_1 = Verdict::Port(PortId(1));
    for (source, verdict) in
        [("10.9.0.5", to_1), ("10.8.0.5", unleased), ("10.0.0.1", dropped(DropReason::GuardIp))]
    {
        assert_eq!(bench.attack(router, IPV4, &ipv4_packet(source, TCP, &[0; 20])), verdict, "{source}");
    }
    assert_eq!(bench.attack(router, IPV6, &ipv6_packet("fd09::5", TCP, &[0; 20])), to_1);
    // The router may not claim these addresses for itself, and no other port may send from them.
    assert_eq!(bench.attack(router, ARP, &arp(2, router, "10.9.0.5", "10.0.0.1")), unleased);
    let claim = advertisement("fd09::5", Some(router));
    assert_eq!(bench.attack(router, IPV6, &ipv6_packet("fd00::b", ICMPV6, &claim)), unleased);
    let other = raw(mac(2), mac(1), IPV4, &ipv4_packet("10.9.0.5", TCP, &[0; 20]));
    assert_eq!(bench.send(1, &other), unleased);
}
