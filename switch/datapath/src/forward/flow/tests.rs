use std::net::Ipv4Addr;

use etherparse::{IpFragOffset, IpHeaders, IpNumber, Ipv4Header, PacketBuilder};
use vswitch_proto::id::PortId;

use super::*;
use crate::forward::FdbConfig;
use crate::forward::tests::instant;
use crate::tables::{Network, Port, Role};

const CONTAINER: [u8; 4] = [10, 0, 0, 1];
const NODES: [[u8; 4]; 2] = [[10, 8, 0, 2], [10, 8, 0, 3]];

struct World {
    fdb: Arc<Fdb>,
    network: Network,
    port: Port,
    now: Instant,
    /// The address that replaces those of all clients.
    gateway: Option<IpAddr>,
}

/// Builds a frame without a virtio-net header.
fn packet(
    builder: etherparse::PacketBuilderStep<IpHeaders>,
    flags: Option<u8>,
    client: u16,
    is_answer: bool,
) -> Vec<u8> {
    let (source, destination) = if is_answer { (80, client) } else { (client, 80) };
    let mut bytes = Vec::new();
    let Some(flags) = flags else {
        builder.udp(source, destination).write(&mut bytes, b"data").unwrap();
        return bytes;
    };
    let mut tcp = builder.tcp(source, destination, 1, 64_000).ack(1);
    if flags & SYN != 0 {
        tcp = tcp.syn();
    }
    if flags & FIN != 0 {
        tcp = tcp.fin();
    }
    if flags & RST != 0 {
        tcp = tcp.rst();
    }
    tcp.write(&mut bytes, &[]).unwrap();
    bytes
}

fn ip(source: [u8; 4], destination: [u8; 4]) -> etherparse::PacketBuilderStep<IpHeaders> {
    PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4(source, destination, 64)
}

fn client(number: u32) -> [u8; 4] {
    (u32::from_be_bytes([192, 0, 0, 0]) + number / 60_000).to_be_bytes()
}

impl World {
    fn new() -> World {
        let vni = Vni::new(1).unwrap();
        let port = Port {
            role: Role::Endpoint,
            vni,
            mac: vswitch_proto::id::MacAddr([4; 6]),
            mtu: 1500,
            ipv4: None,
            ipv6: None,
        };
        World {
            fdb: Arc::new(Fdb::new(FdbConfig::default())),
            network: Network::default(),
            port,
            now: instant(),
            gateway: None,
        }
    }

    fn entry(&self, side: Side<'static>) -> EntryPoint<'_> {
        EntryPoint { vni: self.port.vni, network: &self.network, side }
    }

    /// Simulates a packet from a client that is relayed by a node.
    fn ask(&self, node: usize, number: u32, flags: Option<u8>) {
        self.receive(node, packet(ip(client(number), CONTAINER), flags, (number % 60_000) as u16 + 1, false));
    }

    /// Passes in a frame from a node, and returns it as the container receives it.
    fn receive(&self, node: usize, bytes: Vec<u8>) -> Vec<u8> {
        self.pass(&self.entry(Side::Tunnel(NODES[node].into())), bytes)
    }

    fn pass(&self, entry: &EntryPoint<'_>, mut bytes: Vec<u8>) -> Vec<u8> {
        let visible_as = |client| self.gateway.unwrap_or(client);
        let rewrite =
            self.flows().follow(entry, &Frame::complete(&bytes).unwrap(), visible_as, self.now).unwrap();
        rewrite.inspect(|rewrite| rewrite.apply(&mut bytes, false));
        bytes
    }

    fn flows(&self) -> &Flows {
        self.fdb.flows()
    }

    /// Sends a packet from the client's port 1000 through a node, and returns the port that the container sees.
    fn seen_port(&self, node: usize, flags: Option<u8>) -> u16 {
        let bytes = self.receive(node, packet(ip(client(0), CONTAINER), flags, 1000, false));
        let port = u16::from_be_bytes([bytes[34], bytes[35]]);
        assert_eq!(bytes, packet(ip(client(0), CONTAINER), flags, port, false), "the checksum is right");
        port
    }

    /// Returns the index of the node that the container's reply is sent to.
    fn answer(&self, number: u32, flags: Option<u8>) -> Option<usize> {
        let bytes = packet(ip(CONTAINER, client(number)), flags, (number % 60_000) as u16 + 1, true);
        self.send(&bytes)
    }

    fn send(&self, bytes: &[u8]) -> Option<usize> {
        self.forward(bytes).map(|(node, _)| node)
    }

    /// Forwards a frame from the container. Returns the receiving node and the frame as that node receives it.
    fn forward(&self, bytes: &[u8]) -> Option<(usize, Vec<u8>)> {
        let frame = Frame::complete(bytes).unwrap();
        let vtep = self.flows().find(self.port.vni, &frame, self.now)?;
        let entry = EntryPoint {
            vni: self.port.vni,
            network: &self.network,
            side: Side::Port(PortId(1), &self.port),
        };
        Some((NODES.iter().position(|node| vtep == IpAddr::from(*node))?, self.pass(&entry, bytes.to_vec())))
    }

    fn wait(&mut self, time: Duration) {
        self.now += time;
        self.flows().sweep(self.now);
    }
}

const HOUR: Duration = Duration::from_secs(3600);

#[test]
fn an_idle_connection_is_remembered_as_long_as_a_gateway_keeps_it() {
    let mut world = World::new();
    assert_eq!(world.answer(7, Some(0)), None);
    world.ask(1, 7, Some(SYN));
    for _ in 0..3 {
        world.wait(IDLE_MAX - HOUR);
        assert_eq!(world.answer(7, Some(0)), Some(1), "an answer is a use, too");
    }
    world.wait(IDLE_MAX);
    assert_eq!(world.answer(7, Some(0)), None);
    assert!(world.flows().lock().open.is_empty() && world.flows().lock().counts.is_empty());
}

#[test]
fn ended_connection_frees_its_entry() {
    let mut world = World::new();
    for (number, flags) in [(1, FIN), (2, RST)] {
        world.ask(0, number, Some(SYN));
        world.ask(0, number, Some(flags));
        assert!(world.flows().lock().open.is_empty());
        // Packets that are still in flight are delivered, but do not reopen the connection.
        world.ask(0, number, Some(0));
        assert_eq!(world.answer(number, Some(0)), Some(0));
        assert!(world.flows().lock().open.is_empty());
    }
    // The container may also close the connection first.
    world.ask(0, 3, Some(SYN));
    assert_eq!(world.answer(3, Some(FIN)), Some(0));
    assert!(world.flows().lock().open.is_empty());
    // After the connection has closed, the same ports can be reused through another node.
    world.ask(0, 3, Some(FIN));
    world.wait(LINGER);
    world.ask(1, 3, Some(SYN));
    assert_eq!(world.flows().lock().open.len(), 1);
    world.wait(HOUR);
    assert_eq!([1, 2, 3].map(|number| world.answer(number, Some(0))), [None, None, Some(1)]);
}

#[test]
fn datagrams_are_remembered_while_either_end_sends() {
    let mut world = World::new();
    world.ask(0, 1, None);
    for _ in 0..10 {
        world.wait(OTHERS_TIME - Duration::from_secs(1));
        assert_eq!(world.answer(1, None), Some(0));
    }
    assert_eq!(world.answer(1, Some(0)), None, "another protocol");
    world.wait(OTHERS_TIME);
    assert_eq!(world.answer(1, None), None);
}

#[test]
fn later_fragments_follow_the_first_one() {
    let world = World::new();
    let datagram = [&80_u16.to_be_bytes()[..], &2_u16.to_be_bytes(), &[0; 12]].concat();
    let fragment = |id: u16, offset: u16| {
        let mut header = Ipv4Header::new(16, 64, IpNumber::UDP, CONTAINER, client(1)).unwrap();
        (header.identification, header.more_fragments) = (id, offset == 0);
        header.fragment_offset = IpFragOffset::try_new(offset).unwrap();
        let mut bytes = Vec::new();
        let builder =
            PacketBuilder::ethernet2([2; 6], [4; 6]).ip(IpHeaders::Ipv4(header, Default::default()));
        builder.write(&mut bytes, IpNumber::UDP, &datagram).unwrap();
        bytes
    };
    assert_eq!(world.send(&fragment(5, 0)), None);
    world.ask(1, 1, None);
    assert_eq!(world.send(&fragment(5, 2)), None, "the first one is missing");
    assert_eq!([0, 2, 4].map(|offset| world.send(&fragment(5, offset))), [Some(1); 3]);
    assert_eq!(world.send(&fragment(6, 2)), None, "another packet");
}

#[test]
fn full_node_does_not_evict_connections_of_others() {
    let world = World::new();
    let many = (OPEN_PER_NODE_MAX + 1000) as u32;
    world.ask(1, many, Some(SYN));
    (0..many).for_each(|number| world.ask(0, number, Some(SYN)));
    let counts = world.flows().lock().counts.clone();
    assert_eq!(NODES.map(|node| counts[&IpAddr::from(node)]), [OPEN_PER_NODE_MAX, 1]);
    assert_eq!([0, many - 1, many].map(|number| world.answer(number, Some(0))), [Some(0), Some(0), Some(1)]);
}

#[test]
fn removed_node_or_network_loses_its_flows() {
    let world = World::new();
    let tables = |nodes: &[[u8; 4]], vni| Tables {
        vteps: nodes.iter().map(|node| Ipv4Addr::from(*node).into()).collect(),
        networks: [(Vni::new(vni).unwrap(), Network::default().into())].into_iter().collect(),
        ..Tables::default()
    };
    (0..2).for_each(|node| world.ask(node, node as u32, Some(SYN)));
    world.flows().forget_stale(&tables(&NODES, 1));
    assert_eq!([0, 1].map(|number| world.answer(number, Some(0))), [Some(0), Some(1)]);
    world.flows().forget_stale(&tables(&NODES[1..], 1));
    assert_eq!([0, 1].map(|number| world.answer(number, Some(0))), [None, Some(1)]);
    world.flows().forget_stale(&tables(&NODES, 2));
    assert_eq!(world.answer(1, Some(0)), None);
}

#[test]
fn flows_from_one_port_through_two_nodes_stay_apart() {
    for (first, later) in [(Some(SYN), Some(0)), (None, None)] {
        let world = World::new();
        let ports = [0, 1].map(|node| world.seen_port(node, first));
        assert!(ports[0] == 1000 && ports[1] != 1000, "{ports:?}");
        for (node, port) in ports.into_iter().enumerate() {
            let answer = |port| packet(ip(CONTAINER, client(0)), later, port, true);
            assert_eq!(world.forward(&answer(port)), Some((node, answer(1000))));
            assert_eq!(world.seen_port(node, later), port);
        }
    }
}

#[test]
fn a_port_is_free_again_only_when_its_connection_is_over() {
    let mut world = World::new();
    world.seen_port(0, Some(SYN));
    world.seen_port(0, Some(FIN));
    world.wait(LINGER);
    let other = world.seen_port(1, Some(SYN));
    assert_ne!(other, 1000, "a half-closed connection keeps its port");
    world.seen_port(0, Some(RST));
    assert_eq!(world.seen_port(1, Some(0)), other, "an open connection keeps the port that it was given");
    world.seen_port(1, Some(RST));
    assert_eq!(world.seen_port(1, Some(SYN)), 1000);
}

#[test]
fn clients_of_this_node_and_of_others_stay_apart() {
    let world = World::new();
    let (container, from) = (SocketAddr::from((CONTAINER, 80)), SocketAddr::from((client(0), 1000)));
    let claim = || world.fdb.claim_tcp_client(world.port.vni, container, from, world.now);
    let own = claim().unwrap();
    assert_ne!(world.seen_port(0, Some(SYN)), 1000);
    drop(own);
    assert_eq!(world.seen_port(1, Some(SYN)), 1000);
    assert!(claim().is_none());
    world.seen_port(1, Some(RST));
    assert!(claim().is_some());
    assert_eq!(world.send(&packet(ip(CONTAINER, client(0)), Some(0), 1000, true)), None, "answers stay here");
    assert!(world.flows().lock().claims.is_empty());

    assert_eq!(world.seen_port(0, None), 1000);
    let own = world.fdb.place_udp_client(world.port.vni, container, from, world.now).unwrap();
    assert_ne!(own, 1000);
    assert_eq!(world.send(&packet(ip(CONTAINER, client(0)), None, own, true)), None, "answers stay here");
}

#[test]
fn an_icmp_error_follows_the_flow_that_it_quotes() {
    let world = World::new();
    let ports = [0, 1].map(|node| world.seen_port(node, None));
    let error = |port| {
        // Only the ports of the quoted UDP header are read.
        let mut quoted = packet(ip(client(0), CONTAINER), None, port, false).split_off(14);
        quoted[26..28].fill(0);
        let mut bytes = Vec::new();
        ip(CONTAINER, client(0)).icmpv4_raw(3, 3, [0; 4]).write(&mut bytes, &quoted).unwrap();
        bytes
    };
    for (node, port) in ports.into_iter().enumerate() {
        assert_eq!(world.forward(&error(port)), Some((node, error(1000))));
    }
}

/// Returns a container, its gateway and two clients, for each IP version.
fn parties() -> [[IpAddr; 4]; 2] {
    [
        ["10.0.0.2", "10.0.0.1", "192.0.2.7", "198.51.100.9"],
        ["fd00::2", "fd00::1", "2001:db8::7", "2001:db8:9::7"],
    ]
    .map(|addresses| addresses.map(|address| address.parse().unwrap()))
}

fn between(source: IpAddr, destination: IpAddr) -> etherparse::PacketBuilderStep<IpHeaders> {
    match (source, destination) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => ip(source.octets(), destination.octets()),
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            PacketBuilder::ethernet2([2; 6], [4; 6]).ipv6(source.octets(), destination.octets(), 64)
        }
        _ => panic!("{source} and {destination} have different IP versions"),
    }
}

/// Builds a "port unreachable" error about a UDP packet. The quoted UDP checksum is zero, because nothing reads it.
fn unreachable(source: IpAddr, destination: IpAddr, about: &[u8]) -> Vec<u8> {
    let (mut quoted, mut bytes) = (about[14..].to_vec(), Vec::new());
    let checksum_at = quoted.len() - b"data".len() - 2;
    quoted[checksum_at..][..2].fill(0);
    let builder = between(source, destination);
    match source {
        IpAddr::V4(_) => builder.icmpv4_raw(3, 3, [0; 4]).write(&mut bytes, &quoted).unwrap(),
        IpAddr::V6(_) => builder.icmpv6_raw(1, 4, [0; 4]).write(&mut bytes, &quoted).unwrap(),
    }
    bytes
}

#[test]
fn clients_behind_the_gateway_address_stay_apart() {
    for [container, gateway, one, other] in parties() {
        let world = World { gateway: Some(gateway), ..World::new() };
        for flags in [Some(SYN), None] {
            let request = |from, port| packet(between(from, container), flags, port, false);
            let answer = |to, port| packet(between(container, to), flags, port, true);
            let clients = [(one, 40_000), (other, 40_000), (one, 53)];
            let ports = clients.map(|(client, port)| {
                let seen = world.receive(1, request(client, port));
                let port_at = if client.is_ipv4() { 34 } else { 54 };
                let seen_port = u16::from_be_bytes([seen[port_at], seen[port_at + 1]]);
                assert_eq!(seen, request(gateway, seen_port));
                seen_port
            });
            assert!(ports[0] == 40_000 && ports[1] != 40_000 && ports[2] >= 1024, "{ports:?}");
            for ((client, port), seen) in clients.into_iter().zip(ports) {
                assert_eq!(world.forward(&answer(gateway, seen)), Some((1, answer(client, port))));
                if flags.is_none() {
                    let refusal = |to, port| unreachable(container, to, &request(to, port));
                    assert_eq!(world.forward(&refusal(gateway, seen)), Some((1, refusal(client, port))));
                    let refusal = |from, port| unreachable(from, container, &answer(from, port));
                    assert_eq!(world.receive(1, refusal(client, port)), refusal(gateway, seen));
                }
            }
        }
    }
}
