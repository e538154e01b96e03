//! Compares the hosts with the model.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use anyhow::ensure;
use vswitch_proto::api::Impaired;
use vswitch_proto::command::list_destinations;
use vswitch_tests::Cluster;
use vswitch_tests::impairment::round_trip_ms;
use vswitch_tests::netns::inside;
use vswitch_tests::wait::eventually;

use super::model::{
    ALL, BRIDGE, Model, Path, WIRE, WIRE_ENDS, container, host_of, link_address, networks_of,
};

const MULTICAST: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
const GROUPS: [Ipv4Addr; 2] = [MULTICAST, Ipv4Addr::BROADCAST];

pub fn list(cluster: &Cluster, model: &Model) {
    let mut listed = Vec::new();
    for lab in &cluster.labs {
        for line in lab.ok(&["impair", "ls", "--format=json"]).lines() {
            let row: Impaired = serde_json::from_str(line).unwrap();
            let link = format!("{}:{}", row.container, row.network);
            let kind = match row.impairment {
                impairment if impairment.is_partition() => "cut".into(),
                impairment if impairment.schedule.is_some() => "schedule".into(),
                impairment => format!("{}ms", impairment.delay_us / 1_000),
            };

            if !row.to.is_empty() {
                listed.push(format!("{link} to {} {kind}", list_destinations(&row.to)));
                continue;
            }
            if !row.up {
                listed.push(format!("{link} down"));
            }
            if row.asked != "link down" || row.network.as_str() == WIRE {
                listed.push(format!("{link} {} {kind}", row.source));
            }
        }
    }

    listed.sort();
    assert_eq!(listed, model.rows());
}

/// Checks that a round trip over the wire takes at least the delays of both directions.
pub fn delay(cluster: &Cluster, model: &Model) {
    let [a, b] = WIRE_ENDS;
    let paths = [(a, b), (b, a)].map(|(from, to)| Path { from, to, network: WIRE });
    if paths.iter().all(|path| model.is_open(*path) && !model.stopped.contains(path.from)) {
        let least_ms: u64 = paths.iter().map(|path| model.delay_ms(*path)).sum();
        let found_ms = round_trip_ms(&cluster.labs[0], &container(a), &link_address(b, WIRE).to_string());
        assert!(found_ms >= least_ms as f64, "the round trip takes {found_ms} ms instead of {least_ms}");
    }
}

/// Sends datagrams to each address and each group until each open path has delivered two of each. No other path may deliver any.
pub fn traffic(cluster: &Cluster, model: &Model, step: u16) {
    // A datagram of an earlier step may still be on its way.
    let port = 4000 + step;
    let running = ALL.into_iter().filter(|name| !model.stopped.contains(name));
    let peers: BTreeMap<&str, Peer> = running.map(|name| (name, Peer::new(cluster, name, port))).collect();

    let mut probes = BTreeSet::new();
    for path in Path::all().filter(|path| peers.contains_key(path.from) && peers.contains_key(path.to)) {
        let addresses = peers[path.to].addresses[path.network].iter().copied().chain(GROUPS.map(IpAddr::V4));
        probes.extend(addresses.map(|ip| (path, ip)));
    }
    let sends =
        Vec::from_iter(BTreeSet::from_iter(probes.iter().map(|(path, ip)| (path.from, path.network, *ip))));

    // The second round gives a datagram that leaks as much time as a whole round of others.
    for round in 0..2_u8 {
        let mut missing = probes.clone();
        missing.retain(|(path, _)| model.is_open(*path));
        eventually("all open paths deliver", || {
            for (index, (from, network, ip)) in sends.iter().enumerate() {
                let peer = &peers[from];
                let socket = if ip.is_ipv4() { &peer.senders[network] } else { &peer.socket };
                // A link that is down may refuse the datagram.
                let _ = socket.send_to(&[round, u8::try_from(index)?], (*ip, port));
            }

            for (to, peer) in &peers {
                for [sent_in, index] in peer.received() {
                    let (from, network, ip) = sends[usize::from(index)];
                    let path = Path { from, to, network };
                    assert!(from == *to || model.is_open(path), "a datagram for {ip} has crossed {path:?}");
                    if sent_in == round {
                        missing.remove(&(path, ip));
                    }
                }
            }
            ensure!(missing.is_empty(), "nothing has arrived on {missing:?}");
            Ok(())
        });
    }
}

/// A running container's addresses in each network, and its sockets.
struct Peer {
    addresses: BTreeMap<&'static str, Vec<IpAddr>>,
    /// Receives both IP versions, and sends IPv6.
    socket: UdpSocket,
    /// Send IPv4. The address of each selects the interface for multicast and broadcast.
    senders: BTreeMap<&'static str, UdpSocket>,
}

impl Peer {
    fn new(cluster: &Cluster, name: &str, port: u16) -> Peer {
        let lab = &cluster.labs[host_of(name)];
        let netns = lab.netns(&container(name));
        let endpoints = lab.inspect(&container(name)).network_settings.networks;

        let socket = inside(&netns, || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))).unwrap();
        socket.set_nonblocking(true).unwrap();

        let mut addresses = BTreeMap::new();
        let mut senders = BTreeMap::new();
        for network in networks_of(name) {
            let own: Vec<IpAddr> = if [BRIDGE, WIRE].contains(&network) {
                vec![link_address(name, network).into()]
            } else {
                let endpoint = &endpoints[network];
                [&endpoint.ip_address, &endpoint.global_ipv6_address].map(|ip| ip.parse().unwrap()).into()
            };

            let IpAddr::V4(ipv4) = own[0] else { unreachable!("the IPv4 address is first") };
            socket.join_multicast_v4(&MULTICAST, &ipv4).unwrap();

            let sender = inside(&netns, || UdpSocket::bind((ipv4, 0))).unwrap();
            sender.set_broadcast(true).unwrap();
            sender.set_nonblocking(true).unwrap();
            senders.insert(network, sender);
            addresses.insert(network, own);
        }

        Peer { addresses, socket, senders }
    }

    fn received(&self) -> impl Iterator<Item = [u8; 2]> {
        std::iter::from_fn(|| {
            let mut datagram = [0; 2];
            self.socket.recv(&mut datagram).ok().map(|_| datagram)
        })
    }
}
