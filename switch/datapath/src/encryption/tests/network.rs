//! A seeded simulation of nodes that exchange keys and packets over an unreliable network. It checks all the time that no key
//! and nonce repeat, that no frame arrives twice or from the wrong node, and that the numbers of calls and associations are
//! bounded.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use vswitch_proto::id::{ClusterId, NodeId};
use vswitch_proto::key_exchange::KeyOffer;
use vswitch_proto::wire::encrypted::relayed_to;

use super::super::peer::ASSOCIATIONS_MAX;
use super::super::*;
use super::router::Router;
use crate::frame::Datagrams;

/// Source address of the packets between nodes that are not behind NAT, which must not matter.
pub(super) const ANYWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)), 9);

#[expect(clippy::disallowed_methods, reason = "simulated time needs an origin")]
pub(super) fn origin() -> Instant {
    Instant::now()
}

pub(super) fn vtep(node: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, node])
}

pub(super) fn local(node: u8) -> Local {
    let address = SocketAddr::new(vtep(node), 7946);
    Local {
        cluster: ClusterId([0xcc; 16]),
        node: NodeId(node.into()),
        address,
        has_aes: true,
        underlay_mtu: 1500,
        is_behind_nat: false,
    }
}

pub(super) fn member(node: u8) -> Member {
    Member { node: NodeId(node.into()), vtep: vtep(node), is_wanted: true, is_behind_nat: false }
}

/// Encrypts one plaintext for a node.
pub(super) fn encrypt(
    table: &KeyTable,
    now: Instant,
    to: u8,
    flow: u32,
    text: &[u8],
) -> Result<Vec<u8>, SendError> {
    let mut packet = Vec::new();
    let collect =
        |sent: &Datagrams<'_>| sent.slices().iter().for_each(|slice| packet.extend_from_slice(slice));
    let route = table.route(now, vtep(to))?;
    route.encrypt(flow, &Datagrams::one(&[IoSlice::new(text)]), &mut SendBuffer::default(), collect)?;
    Ok(packet)
}

pub(super) struct Node {
    pub(super) keyring: Keyring,
    pub(super) table: KeyTable,
    poll_at: Instant,
}

enum Event {
    Packet { source: SocketAddr, to: u8, packet: Vec<u8> },
    Request { from: u8, to: u8, request: KeyOffer },
    Result { caller: u8, responder: u8, request: KeyOffer, result: Result<KeyOffer, String> },
}

pub(super) struct Network {
    pub(super) now: Instant,
    /// The running nodes.
    pub(super) nodes: BTreeMap<u8, Node>,
    /// Probability in percent that a packet or a message of a call is lost, and also that it is repeated.
    pub(super) fault_percent: u64,
    /// Packets and the messages of calls take between half of this time and all of it.
    pub(super) delay_ms_max: u64,
    pub(super) mtu: usize,
    /// Nodes that receive no UDP packets.
    pub(super) blocked: BTreeSet<u8>,
    /// The senders and receivers between which nothing passes directly.
    pub(super) cut: BTreeSet<(u8, u8)>,
    /// Servers whose packets arrive from another address than their own.
    pub(super) masqueraded: BTreeSet<u8>,
    /// Additional delay of all packets to a node.
    pub(super) distances_ms: BTreeMap<u8, u64>,
    /// The designated relays, which nodes learn when they start.
    pub(super) relays: Vec<NodeId>,
    /// Frames that were sent, or could not be sent, and have not arrived.
    pub(super) missing: BTreeSet<u64>,
    /// Length of the frames that are sent.
    pub(super) frame_bytes: usize,
    pub(super) routers: Vec<Router>,
    /// The index of the router of each node that is behind NAT.
    homes: BTreeMap<u8, usize>,
    /// Total size of the IP packets that each node has sent and received.
    pub(super) bytes: BTreeMap<u8, usize>,
    pub(super) calls: usize,
    pub(super) rejected: Vec<Rejected>,
    size: u8,
    limits: Limits,
    seed: u64,
    random: u64,
    serial: u64,
    events: BTreeMap<(Instant, u64), Event>,
    /// The header and the start of the key stream of each packet. They repeat only if the key and the nonce repeat.
    key_streams: HashSet<Vec<u8>>,
    public_keys: HashSet<[u8; 32]>,
}

impl Drop for Network {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {}", self.seed);
        }
    }
}

impl Network {
    /// Starts the nodes from 1 to `size`.
    pub(super) fn new(size: u8, limits: Limits, seed: u64) -> Network {
        Network::with_homes(size, &[], limits, seed)
    }

    /// Starts the reachable nodes from 1 to `servers`, and then one node behind each of the listed routers. The routers with odd
    /// indexes choose random ports.
    pub(super) fn with_homes(servers: u8, routers: &[usize], limits: Limits, seed: u64) -> Network {
        let size = servers + routers.len() as u8;
        let mut network = Network {
            now: origin(),
            nodes: BTreeMap::new(),
            fault_percent: 0,
            delay_ms_max: 4,
            mtu: 1500,
            blocked: BTreeSet::new(),
            cut: BTreeSet::new(),
            masqueraded: BTreeSet::new(),
            distances_ms: BTreeMap::new(),
            relays: (1..=servers.min(3)).map(|node| NodeId(node.into())).collect(),
            missing: BTreeSet::new(),
            frame_bytes: 16,
            routers: (0..4).map(|index| Router::new([203, 0, 113, index].into(), index % 2 == 1)).collect(),
            homes: (servers + 1..).zip(routers.iter().copied()).collect(),
            bytes: BTreeMap::new(),
            calls: 0,
            rejected: Vec::new(),
            size,
            limits,
            seed,
            random: seed,
            serial: 0,
            events: BTreeMap::new(),
            key_streams: HashSet::new(),
            public_keys: HashSet::new(),
        };
        (1..=size).for_each(|node| network.start(node));
        network
    }

    /// Returns a number less than `bound` (SplitMix64).
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ self.random >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) % bound
    }

    /// Starts or restarts a node.
    pub(super) fn start(&mut self, node: u8) {
        let mut keyring = Keyring::new(SystemRandom::new(), self.limits);
        keyring.set_relays(self.relays.clone());
        self.nodes.insert(node, Node { keyring, table: KeyTable::default(), poll_at: self.now });
        let is_behind_nat = |node| self.homes.contains_key(&node);
        let members: Vec<Member> = (1..=self.size)
            .map(|peer| Member { is_behind_nat: is_behind_nat(peer), ..member(peer) })
            .collect();
        let local = Local { is_behind_nat: is_behind_nat(node), ..local(node) };
        self.with(node, |keyring, now| keyring.configure(now, Some(local), members));
    }

    /// Changes a node's keyring, polls it and executes its actions. Returns `None` if the node is not running.
    pub(super) fn with<T>(&mut self, from: u8, change: impl FnOnce(&mut Keyring, Instant) -> T) -> Option<T> {
        let (node, now) = (self.nodes.get_mut(&from)?, self.now);
        let result = change(&mut node.keyring, now);
        let actions = node.keyring.poll(now);
        node.poll_at = node.keyring.next_poll(now);
        assert!(node.poll_at > now, "a poll leaves no work due");
        assert!(
            (1..=self.size).all(|peer| node.keyring.associations(NodeId(peer.into())) <= ASSOCIATIONS_MAX)
        );
        for action in actions {
            match action {
                Action::Publish(table) => self.nodes.get_mut(&from)?.table = table,
                Action::Send { to, packet } => self.send_packet(from, to, &packet),
                Action::Call { node, request } => {
                    assert!(self.public_keys.insert(request.public_key));
                    self.calls += 1;
                    self.transmit(|| Event::Request { from, to: node.0 as u8, request });
                }
            }
        }
        Some(result)
    }

    fn transmit(&mut self, event: impl Fn() -> Event) {
        let is_lost = self.below(100) < self.fault_percent;
        let is_repeated = self.below(100) < self.fault_percent;
        let delay = Duration::from_micros(self.delay_ms_max * (500 + self.below(500)));
        let late = Duration::from_millis(self.below(3000));
        for (happens, delay) in [(!is_lost, delay), (is_repeated, delay + late)] {
            if happens {
                self.serial += 1;
                self.events.insert((self.now + delay, self.serial), event());
            }
        }
    }

    fn send_packet(&mut self, from: u8, target: Target, packet: &[u8]) {
        // Bytes 3 to 7 of every plaintext in the simulation are zero, so their ciphertext is the key stream.
        assert!(
            self.key_streams.insert([&packet[4..16], &packet[19..24]].concat()),
            "a key and nonce repeat"
        );
        self.carry(from, target, packet);
    }

    /// Passes a packet through the routers. Returns its source address on arrival and its receiver, unless it is dropped.
    fn translate(&mut self, from: u8, target: Target) -> Option<(SocketAddr, u8)> {
        let (home, to) = (self.homes.get(&from).copied(), target.address);
        let mut source = if target.crosses_nat { local(from).address } else { ANYWHERE };
        if self.masqueraded.contains(&from) {
            source.set_ip([198, 51, 100, from].into());
        }
        let owner = (1..=self.size).find(|&node| local(node).address == to);
        if let Some(node) = owner.filter(|node| self.homes.contains_key(node)) {
            return (home == Some(self.homes[&node])).then_some((source, node));
        }
        if let Some(router) = home {
            assert!(target.crosses_nat, "a packet from behind NAT leaves from the wrong port");
            source = self.routers[router].translate_outbound(self.now, from, to);
        }
        let behind_router =
            || self.routers.iter().find_map(|router| router.translate_inbound(self.now, source, to));
        Some((source, owner.or_else(behind_router)?))
    }

    fn carry(&mut self, from: u8, target: Target, packet: &[u8]) {
        *self.bytes.entry(from).or_default() += packet.len() + 28;
        let Some((source, to)) = self.translate(from, target) else { return };
        if packet.len() + 28 > self.mtu || self.blocked.contains(&to) || self.cut.contains(&(from, to)) {
            return;
        }
        *self.bytes.entry(to).or_default() += packet.len() + 28;
        let (sent_at, distance) = (self.now, self.distances_ms.get(&to).copied().unwrap_or(0));
        self.now += Duration::from_millis(distance);
        // A probe and the request after it share a socket, so they stay in order.
        if packet.len() > 100 && self.below(100) >= self.fault_percent {
            self.serial += 1;
            let arrival = self.now + Duration::from_micros(self.delay_ms_max * 500);
            self.events.insert((arrival, self.serial), Event::Packet { source, to, packet: packet.to_vec() });
        } else if packet.len() <= 100 {
            self.transmit(|| Event::Packet { source, to, packet: packet.to_vec() });
        }
        self.now = sent_at;
    }

    /// Sends a frame from each running node to each other one.
    pub(super) fn send_frames(&mut self) {
        let running: Vec<u8> = self.nodes.keys().copied().collect();
        for (from, to) in running.iter().flat_map(|&from| running.iter().map(move |&to| (from, to))) {
            if from != to {
                self.send_frame(from, to);
            }
        }
    }

    /// Sends a frame, and returns its number.
    pub(super) fn send_frame(&mut self, from: u8, to: u8) -> u64 {
        self.serial += 1;
        let (frame, flow) = (self.serial, self.below(3) as u32);
        self.missing.insert(frame);
        let mut text = [&[8, from, to, 0, 0, 0, 0, 0], &frame.to_be_bytes()[..]].concat();
        text.resize(self.frame_bytes, 0);
        let table = &self.nodes[&from].table;
        if let Ok(packet) = encrypt(table, self.now, to, flow, &text) {
            self.send_packet(from, table.route(self.now, vtep(to)).unwrap().target(), &packet);
        }
        frame
    }

    /// Whether two nodes can reach each other, directly or through a relay.
    pub(super) fn can_call(&self, from: u8, to: u8) -> bool {
        let relays = self.nodes.keys().filter(|node| self.relays.contains(&NodeId(u64::from(**node))));
        self.is_direct(from, to)
            || relays.into_iter().any(|relay| self.is_direct(from, *relay) && self.is_direct(*relay, to))
    }

    pub(super) fn is_direct(&self, one: u8, other: u8) -> bool {
        let is_open = !self.cut.contains(&(one, other)) && !self.cut.contains(&(other, one));
        is_open && !(self.homes.contains_key(&one) && self.homes.contains_key(&other))
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Packet { source, to, mut packet } => {
                let is_forwarded = relayed_to(&packet).is_some_and(|receiver| receiver.0 != u64::from(to));
                let Some(node) = self.nodes.get(&to) else { return };
                let mut replies = Vec::new();
                let reply = |to: Target, packet: &[u8], _| replies.push((to, packet.to_vec()));
                if let Some(plaintext) = node.table.decrypt(
                    self.now,
                    source,
                    &mut packet,
                    None,
                    |why| self.rejected.push(why),
                    reply,
                ) {
                    assert_eq!(
                        (plaintext.vtep, to, plaintext.bytes),
                        (vtep(packet[1]), packet[2], self.frame_bytes)
                    );
                    let frame = u64::from_be_bytes(packet[8..16].try_into().unwrap());
                    assert!(self.missing.remove(&frame), "a frame arrives twice");
                }
                let send = if is_forwarded { Network::carry } else { Network::send_packet };
                replies.iter().for_each(|(target, packet)| send(self, to, *target, packet));
            }
            Event::Request { from, to, request } => {
                let answer = |keyring: &mut Keyring, now| keyring.answer(now, NodeId(from.into()), &request);
                let answer = if self.can_call(from, to) { self.with(to, answer) } else { None };
                let result = answer
                    .map_or(Err("connection refused".into()), |answer| answer.map_err(|e| e.to_string()));
                assert!(result.iter().all(|answer| self.public_keys.insert(answer.public_key)));
                self.transmit(|| Event::Result {
                    caller: from,
                    responder: to,
                    request,
                    result: result.clone(),
                });
            }
            Event::Result { caller, responder, request, result } => {
                self.with(caller, |keyring, now| {
                    keyring.finish_call(now, NodeId(responder.into()), &request, result);
                });
            }
        }
    }

    pub(super) fn run_ms(&mut self, ms: u64) {
        let end = self.now + Duration::from_millis(ms);
        loop {
            let poll = self.nodes.iter().map(|(&id, node)| (node.poll_at, Some(id)));
            let event = self.events.keys().next().map(|&(at, _)| (at, None));
            let Some((at, polled)) = poll.chain(event).min().filter(|(at, _)| *at <= end) else { break };
            self.now = at;
            match polled {
                Some(node) => _ = self.with(node, |_, _| ()),
                None => {
                    let (_, event) = self.events.pop_first().unwrap();
                    self.handle(event);
                }
            }
        }
        self.now = end;
    }

    /// Whether frames pass between all running nodes.
    pub(super) fn frames_pass(&mut self) -> bool {
        let before = self.serial;
        self.send_frames();
        self.run_ms(2 * self.delay_ms_max);
        self.missing.range(before + 1..).next().is_none()
    }

    pub(super) fn status(&self, node: u8) -> Vec<PeerStatus> {
        self.nodes[&node].keyring.status(self.now)
    }

    /// Returns the states of all peers on all running nodes.
    pub(super) fn states(&self) -> Vec<PeerState> {
        self.nodes.keys().flat_map(|&node| self.status(node)).map(|status| status.state).collect()
    }
}
