//! Example-based tests for each check and each kind of destination lookup. Randomized tests against a model are in `tests/`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU32;
use std::time::Duration;

use vswitch_proto::id::{MacAddr, Vni};
use vswitch_proto::security::PortSecurity;
use vswitch_proto::wire::checksum::Sum;

mod guard;
mod host_filter;
mod overlay;
mod stale;
mod wire;

use super::*;
use crate::tables::{Gateway, Network, Port, Role};

#[expect(clippy::disallowed_methods, reason = "there is no other first instant")]
pub(super) fn instant() -> Instant {
    Instant::now()
}

pub(super) fn network(vni: u32, ports: &[u32]) -> (Vni, Network) {
    let ports = ports.iter().copied().map(PortId).collect();
    (Vni::new(vni).unwrap(), Network { ports, ..Network::default() })
}

/// Returns the registered MAC address of port `id`.
fn mac(id: u32) -> MacAddr {
    MacAddr::from_ipv4(Ipv4Addr::from(0xac11_0000 + id))
}

fn stranger(n: u8) -> MacAddr {
    MacAddr([0x02, 0, 0, 0, 0, n])
}

const GATEWAY: Gateway = Gateway {
    mac: MacAddr([0x02, 0x42, 172, 17, 255, 1]),
    ipv4: Some(Ipv4Addr::new(172, 17, 255, 1)),
    ipv6: Some(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1)),
};

pub(super) fn tables(networks: &[(Vni, Network)]) -> Tables {
    let mut tables = Tables::default();
    for (vni, network) in networks {
        let mut network = network.clone();
        for &id in &network.ports {
            tables.ports.insert(
                id,
                Port { role: Role::Endpoint, vni: *vni, mac: mac(id.0), mtu: 1500, ipv4: None, ipv6: None },
            );
            network.endpoints.insert(mac(id.0), id);
        }
        network.gateway = Some(GATEWAY);
        tables.networks.insert(*vni, network.into());
    }
    tables
}

const ARP: &[u8] = &[8, 6];
const IPV4: &[u8] = &[8, 0];
const IPV6: &[u8] = &[0x86, 0xdd];

const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMPV6: u8 = 58;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn octets(text: &str) -> Vec<u8> {
    match ip(text) {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

fn arp(operation: u8, sender: MacAddr, sender_ip: &str, target_ip: &str) -> Vec<u8> {
    let head = [0, 1, 8, 0, 6, 4, 0, operation];
    [&head[..], &sender.0, &octets(sender_ip), &[0; 6], &octets(target_ip)].concat()
}

/// Builds a broadcast ARP request or a multicast neighbor solicitation.
fn question_from(own: &str, target: &str, sender: MacAddr) -> Vec<u8> {
    raw(MacAddr::BROADCAST, sender, ARP, &arp(1, sender, own, target))
}

/// Builds the ICMPv6 message of a neighbor solicitation.
fn solicitation(target: &str) -> Vec<u8> {
    [&[135, 0, 0, 0, 0, 0, 0, 0], &octets(target)[..]].concat()
}

/// Builds an IP packet, and returns it with its EtherType.
fn packet(from: &str, to: &str, protocol: u8, message: &[u8]) -> (&'static [u8], Vec<u8>) {
    let addresses = [octets(from), octets(to)].concat();
    if ip(to).is_ipv4() {
        let length = (20 + message.len() as u16).to_be_bytes();
        let head = [0x45, 0, length[0], length[1], 0, 0, 0, 0, 64, protocol, 0, 0];
        let mut header = [&head[..], &addresses].concat();
        let checksum = Sum::default().bytes(&header).checksum();
        header[10..12].copy_from_slice(&checksum.to_be_bytes());
        return (IPV4, [&header[..], message].concat());
    }
    let length = (message.len() as u16).to_be_bytes();
    let head = [0x60, 0, 0, 0, length[0], length[1], protocol, 255];
    (IPV6, [&head[..], &addresses, message].concat())
}

/// Builds an IPv4 frame whose packet consists of `packet_bytes` zeros.
fn ipv4(destination: MacAddr, source: MacAddr, packet_bytes: usize) -> Vec<u8> {
    raw(destination, source, &[8, 0], &vec![0; packet_bytes])
}

fn raw(destination: MacAddr, source: MacAddr, ethertype: &[u8], payload: &[u8]) -> Vec<u8> {
    [&[0; 12], &destination.0[..], &source.0, ethertype, payload].concat()
}

struct Bench {
    tables: Tables,
    fdb: Arc<Fdb>,
    forwarder: Forwarder,
    now: Instant,
}

impl Bench {
    /// Creates a bench with ports 1, 2 and 3 in one network, and ports 4 and 5 in another.
    fn new(storm: Option<StormLimit>) -> Bench {
        let fdb = Arc::new(Fdb::new(FdbConfig::default()));
        Bench {
            tables: tables(&[network(1, &[1, 2, 3]), network(2, &[4, 5])]),
            forwarder: Forwarder::new(fdb.clone(), ForwardConfig { storm, gateway: storm }),
            fdb,
            now: instant(),
        }
    }

    fn send(&mut self, from: u32, raw: &[u8]) -> Verdict {
        let frame = Frame::parse(raw).unwrap();
        self.forwarder.forward(&self.tables, &frame, Ingress::Port(PortId(from)), self.now).verdict
    }

    fn unicast(&mut self, from: u32, source: MacAddr, destination: MacAddr) -> Verdict {
        self.send(from, &ipv4(destination, source, 46))
    }
}

#[test]
fn link_local_and_invalid_sources_are_dropped() {
    let mut bench = Bench::new(None);
    let dropped = Verdict::Drop;
    for bad in [MacAddr::ZERO, MacAddr::BROADCAST, MacAddr([1, 0, 0x5e, 0, 0, 1]), GATEWAY.mac] {
        assert_eq!(bench.unicast(1, bad, mac(2)), dropped(DropReason::BadSource), "{bad}");
    }
    for last in 0..=0x0f {
        let link_local = MacAddr([1, 0x80, 0xc2, 0, 0, last]);
        assert_eq!(bench.unicast(1, mac(1), link_local), dropped(DropReason::LinkLocal));
    }
    assert_eq!(bench.unicast(1, mac(1), MacAddr([1, 0x80, 0xc2, 0, 0, 0x10])), Verdict::Flood);
    assert_eq!(bench.unicast(9, mac(1), mac(2)), dropped(DropReason::UnknownPort));
    assert!(bench.fdb.is_empty(), "nothing is learned from a dropped frame");
}

#[test]
fn a_port_whose_network_is_gone_is_unknown() {
    let mut bench = Bench::new(None);
    bench.tables.networks.clear();
    assert_eq!(bench.unicast(1, mac(1), mac(2)), Verdict::Drop(DropReason::UnknownPort));
}

#[test]
fn the_mtu_is_for_packets_not_for_frames() {
    let mut bench = Bench::new(None);
    let to_2 = Verdict::Port(PortId(2));
    let oversized = Verdict::Drop(DropReason::Oversized);
    assert_eq!(bench.send(1, &ipv4(mac(2), mac(1), 1500)), to_2);
    assert_eq!(bench.send(1, &ipv4(mac(2), mac(1), 1501)), oversized);
    let tagged = |packet_bytes| raw(mac(2), mac(1), &[0x81, 0, 0, 5, 8, 0], &vec![0; packet_bytes]);
    assert_eq!(bench.send(1, &tagged(1500)), to_2);
    assert_eq!(bench.send(1, &tagged(1501)), oversized);

    let tso = |gso_size: u16| {
        let mut bytes = ipv4(mac(2), mac(1), 64_000);
        bytes[..2].copy_from_slice(&[1, 1]);
        bytes[4..6].copy_from_slice(&gso_size.to_le_bytes());
        bytes[6..10].copy_from_slice(&[34, 0, 16, 0]);
        bytes[26] = 0x45;
        bytes[26 + 9] = 6;
        bytes[26 + 20 + 12] = 0x50;
        bytes
    };
    assert_eq!(bench.send(1, &tso(1460)), to_2);
    assert_eq!(bench.send(1, &tso(1461)), oversized);
}

#[test]
fn gateway_frames_have_their_own_limit() {
    let two = NonZeroU32::new(2).unwrap();
    let limit = Verdict::Drop(DropReason::GatewayLimit);
    // Address the gateway by IP address (ARP), and by MAC address (as DNS queries do).
    for frame in [arp_request(GATEWAY.ipv4.unwrap()), ipv4(GATEWAY.mac, mac(1), 46)] {
        let mut bench = Bench::new(Some(StormLimit { frames_per_s: two, burst: two }));
        assert_eq!([(); 3].map(|()| bench.send(1, &frame)), [Verdict::Gateway, Verdict::Gateway, limit]);
        assert_eq!(bench.unicast(2, mac(2), GATEWAY.mac), Verdict::Gateway, "another port");
        assert_eq!(bench.unicast(1, mac(1), MacAddr::BROADCAST), Verdict::Flood, "what is flooded");
        bench.now += Duration::from_millis(500);
        assert_eq!(bench.send(1, &frame), Verdict::Gateway);
    }
}

fn arp_request(target: Ipv4Addr) -> Vec<u8> {
    question_from("172.17.0.1", &target.to_string(), mac(1))
}

#[test]
fn arp_for_the_gateway_is_not_flooded() {
    let mut bench = Bench::new(None);
    assert_eq!(bench.send(1, &arp_request(GATEWAY.ipv4.unwrap())), Verdict::Gateway);
    assert_eq!(bench.send(1, &arp_request(Ipv4Addr::new(172, 17, 0, 2))), Verdict::Flood);

    let mut solicit = |target: &str| {
        let (ethertype, packet) = packet("::", "::", ICMPV6, &solicitation(target));
        bench.send(1, &raw(MacAddr([0x33, 0x33, 0xff, 0, 0, 1]), mac(1), ethertype, &packet))
    };
    assert_eq!(solicit(&GATEWAY.ipv6.unwrap().to_string()), Verdict::Gateway);
    assert_eq!(solicit("fd00::2"), Verdict::Flood);

    let first = Arc::make_mut(bench.tables.networks.get_mut(&Vni::new(1).unwrap()).unwrap());
    first.gateway = None;
    assert_eq!(bench.send(1, &arp_request(GATEWAY.ipv4.unwrap())), Verdict::Flood);
}
