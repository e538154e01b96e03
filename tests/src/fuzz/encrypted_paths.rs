//! Fuzzing of the search for paths between nodes behind NAT, with two servers and two homes.

use std::collections::{BTreeMap, VecDeque};
use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use vswitch_datapath::encryption::{
    Action, KeyTable, Keyring, Limits, Local, Member, SendBuffer, SystemRandom, Target,
};
use vswitch_datapath::frame::Datagrams;
use vswitch_proto::id::{ClusterId, NodeId};

const NODES: [usize; 4] = [0, 1, 2, 3];
const MAPPING_TIMEOUT: Duration = Duration::from_secs(30);
/// Time with traffic within which all paths must work again: one keepalive interval, and one new key exchange.
const RECOVERY_SECONDS: usize = 50;

fn is_home(node: usize) -> bool {
    node >= 2
}

fn address(node: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, node as u8], 7946))
}

fn id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

struct Node {
    keyring: Keyring,
    table: KeyTable,
    is_connected: bool,
    /// For a home, the public address of its router.
    public: IpAddr,
    /// The router's public port and its time of last use, by remote address.
    mappings: BTreeMap<SocketAddr, (u16, Instant)>,
    /// Whether the next packet of this node arrives with a source address that leads nowhere.
    is_source_wrong: bool,
}

impl Node {
    fn start(now: Instant, node: usize) -> Node {
        let local = Local {
            cluster: ClusterId([1; 16]),
            node: id(node),
            address: address(node),
            has_aes: true,
            underlay_mtu: 1500,
            is_behind_nat: is_home(node),
        };
        let member = |peer| Member {
            node: id(peer),
            vtep: address(peer).ip(),
            is_wanted: true,
            is_behind_nat: is_home(peer),
        };
        let mut keyring = Keyring::new(SystemRandom::new(), Limits::default());
        keyring.configure(now, Some(local), NODES.map(member));
        let (table, public) = (KeyTable::default(), [203, 0, node as u8, 0].into());
        Node { keyring, table, is_connected: true, public, mappings: BTreeMap::new(), is_source_wrong: false }
    }
}

/// Source address that leads to no node.
const NOWHERE: ([u8; 4], u16) = ([192, 0, 2, 1], 9);

/// The nodes, on a network without delay.
struct World {
    now: Instant,
    nodes: [Node; 4],
    /// Whether each mapping gets a new port.
    has_random_ports: bool,
    last_port: u16,
    buffer: SendBuffer,
}

impl World {
    /// Passes a packet through the routers. Returns its source address on arrival and its receiver, unless it is dropped.
    fn translate(&mut self, from: usize, to: SocketAddr) -> Option<(SocketAddr, usize)> {
        let (now, sender) = (self.now, &mut self.nodes[from]);
        let mut source = address(from);
        if is_home(from) {
            self.last_port = self.last_port.wrapping_add(self.has_random_ports.into());
            sender.mappings.retain(|_, (_, used_at)| now < *used_at + MAPPING_TIMEOUT);
            let (port, used_at) = sender.mappings.entry(to).or_insert((self.last_port, now));
            (source, *used_at) = ((sender.public, *port).into(), now);
        }
        let is_receiver = |node: &usize| {
            let Node { public, mappings, .. } = &self.nodes[*node];
            let is_open = |(port, used_at): &(u16, Instant)| {
                to == (*public, *port).into() && now < *used_at + MAPPING_TIMEOUT
            };
            if is_home(*node) { mappings.get(&source).is_some_and(is_open) } else { to == address(*node) }
        };
        let receiver = NODES.into_iter().find(is_receiver)?;
        let source =
            if std::mem::take(&mut self.nodes[from].is_source_wrong) { NOWHERE.into() } else { source };
        (self.nodes[from].is_connected && self.nodes[receiver].is_connected).then_some((source, receiver))
    }

    /// Delivers a packet, and all packets that it causes. Returns whether a frame arrived.
    fn deliver(&mut self, from: usize, target: Target, packet: Vec<u8>) -> bool {
        let (mut queue, mut hops) = (VecDeque::from([(from, target, packet)]), 0);
        while let Some((from, target, mut packet)) = queue.pop_front() {
            hops += 1;
            assert!(hops <= 4, "a packet causes more than a relayed reply");
            let Some((source, to)) = self.translate(from, target.address) else { continue };
            let send = |target, packet: &[u8], _| queue.push_back((to, target, packet.to_vec()));
            if let Some(text) =
                self.nodes[to].table.decrypt(self.now, source, &mut packet, None, |_| (), send)
            {
                assert_eq!((text.vtep, to), (address(packet[0].into()).ip(), packet[1].into()));
                return true;
            }
        }
        false
    }

    fn poll(&mut self, node: usize) {
        for action in self.nodes[node].keyring.poll(self.now) {
            match action {
                Action::Publish(table) => self.nodes[node].table = table,
                Action::Send { to, packet } => _ = self.deliver(node, to, packet),
                Action::Call { node: called, request } => {
                    let peer = called.0 as usize - 1;
                    let is_connected = |node: usize| self.nodes[node].is_connected;
                    let answer =
                        if is_connected(node) && is_connected(peer) && (is_connected(0) || is_connected(1)) {
                            self.nodes[peer]
                                .keyring
                                .answer(self.now, id(node), &request)
                                .map_err(|error| error.to_string())
                        } else {
                            Err("unreachable".into())
                        };
                    self.nodes[node].keyring.finish_call(self.now, called, &request, answer);
                }
            }
        }
    }

    fn wait(&mut self, seconds: u8) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            NODES.into_iter().for_each(|node| self.poll(node));
        }
    }

    /// Sends a frame from each node to each other one. Returns whether all arrive.
    fn frames_pass(&mut self) -> bool {
        let mut do_all_arrive = true;
        for (from, to) in
            NODES.into_iter().flat_map(|from| NODES.map(|to| (from, to))).filter(|(a, b)| a != b)
        {
            let Ok(route) = self.nodes[from].table.route(self.now, address(to).ip()) else {
                do_all_arrive = false;
                continue;
            };
            let (frame, target, mut packet) = ([from as u8, to as u8], route.target(), Vec::new());
            assert_ne!(target.address, NOWHERE.into(), "a frame goes to an address that never answered");
            let collect = |sent: &Datagrams<'_>| packet = sent.slices()[0].to_vec();
            route
                .encrypt(0, &Datagrams::one(&[IoSlice::new(&frame)]), &mut self.buffer, collect)
                .expect("the frame is short");
            do_all_arrive &= self.deliver(from, target, packet);
        }
        do_all_arrive
    }
}

/// Applies faults to the nodes and their routers. No frame may reach the wrong node or go to an unconfirmed address, and frames must
/// pass again soon after the faults end.
///
/// The first byte chooses the kind of routers. Each further two bytes are one event and its operand.
pub fn encrypted_paths(data: &[u8]) {
    let [kind, events @ ..] = data else { return };
    let now = Instant::now();
    let nodes = NODES.map(|node| Node::start(now, node));
    let mut world =
        World { now, nodes, has_random_ports: kind & 1 == 1, last_port: 7946, buffer: SendBuffer::default() };
    for &[event, operand] in events.as_chunks().0.iter().take(40) {
        let index = usize::from(operand) % NODES.len();
        let node = &mut world.nodes[index];
        match event % 8 {
            0 => world.wait(operand),
            1 => _ = world.frames_pass(),
            2 => node.public = [203, 0, index as u8, operand].into(),
            3 => node.mappings.clear(),
            4 => node.is_connected ^= true,
            5 => *node = Node::start(world.now, index),
            6 => node.keyring.drop_all(world.now),
            _ => node.is_source_wrong = true,
        }
    }
    for node in &mut world.nodes {
        (node.is_connected, node.is_source_wrong) = (true, false);
    }
    let has_recovered = (0..RECOVERY_SECONDS).any(|_| {
        world.wait(1);
        world.frames_pass()
    });
    assert!(has_recovered, "frames are still lost");
}
