//! Runs the nodes' state machines, and executes their actions. Raft and the TCP transport are models.

use std::collections::BTreeMap;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use vswitch_datapath::encryption::{self, CALL_TIMEOUT, SendBuffer, Target};
use vswitch_datapath::frame::Datagrams;
use vswitch_proto::command::{NodeInfo, SharedChange};
use vswitch_proto::key_exchange::KeyOffer;
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_state::peers::{Action, Answer, nat_flag};
use vswitch_state::shared::testing::{Fleet, info};

use crate::node::{Daemon, Node, id, index};
use crate::underlay::{ENCRYPTED_PORT, Port, SENDING_PORT, Underlay, VXLAN_PORT};

/// The node that has created the cluster. It is a voter, and the first leader.
pub const FOUNDER: usize = 0;
/// Time that a relay takes to find that it cannot connect to a node.
const RELAY_TIMEOUT: Duration = Duration::from_secs(4);
const STEP: Duration = Duration::from_millis(50);

/// A call that gets no direct answer.
enum Unanswered {
    Keys(KeyOffer),
    Query,
    /// A check of whether the callee is running, with the answer that a relay delivers.
    Check(Option<Answer>),
}

pub struct Cluster {
    pub now: Instant,
    pub underlay: Underlay,
    pub nodes: Vec<Node>,
    /// The leader's state.
    pub fleet: Fleet,
    /// The leader, unless no voter has a quorum.
    pub leader: Option<usize>,
    /// Total size of the encrypted IP packets that each node has sent and received.
    pub bytes: Vec<usize>,
    /// Number of calls over TCP that each node has made or was the target of, whether or not they were answered.
    pub calls: Vec<usize>,
    /// The deadline, the caller and the callee of each unanswered call.
    timeouts: Vec<(Instant, usize, usize, Unanswered)>,
    buffer: SendBuffer,
}

impl Cluster {
    pub fn new(now: Instant, underlay: Underlay, nodes: Vec<Node>, fleet: Fleet) -> Cluster {
        let bytes = vec![0; nodes.len()];
        let calls = vec![0; nodes.len()];
        let mut cluster = Cluster {
            now,
            underlay,
            nodes,
            fleet,
            leader: Some(FOUNDER),
            bytes,
            calls,
            timeouts: Vec::new(),
            buffer: SendBuffer::default(),
        };
        for at in 0..cluster.nodes.len() {
            cluster.record_info(at);
        }

        for at in 0..cluster.nodes.len() {
            cluster.nodes[at].shared = cluster.fleet.shared.clone();
            cluster.nodes[at].daemon.keyring.pace_first_calls();
            cluster.nodes[at].resolve();
            cluster.configure(at);
        }
        cluster
    }

    pub fn configure(&mut self, at: usize) {
        self.nodes[at].configure(self.now, self.underlay.hosts[at].ip);
    }

    /// Follows a change of a host's address. If `keeps_leader` is set, a node that has had a leader proposes the address at once.
    pub fn note_move(&mut self, at: usize, keeps_leader: bool) {
        self.nodes[at].has_leader_connection = false;
        let has_leader = keeps_leader && self.nodes[at].daemon.hints.has_leader;
        if has_leader && self.underlay.hosts[at].is_up && self.reaches_leader(at) {
            self.record_info(at);
        }
        self.configure(at);
    }

    pub fn restart(&mut self, at: usize) {
        self.nodes[at].daemon = Daemon::new(self.now, &self.nodes[at].outages.nodes());
        self.nodes[at].has_leader_connection = false;
        self.timeouts.retain(|(_, caller, ..)| *caller != at);
        self.configure(at);
    }

    pub fn run_second(&mut self) {
        let end = self.now + Duration::from_secs(1);
        self.elect();
        for at in 0..self.nodes.len() {
            self.replicate(at);
        }

        while self.now < end {
            self.now += STEP;
            self.expire_calls();
            for at in 0..self.nodes.len() {
                self.poll(at);
            }
        }
    }

    fn poll(&mut self, at: usize) {
        if !self.nodes[at].is_running {
            return;
        }

        if self.now >= self.nodes[at].daemon.poll_flag_at {
            self.nodes[at].daemon.poll_flag_at = self.now + nat_flag::POLL_INTERVAL;
            if self.voters().contains(&at) {
                self.probe_inbound(at);
            } else {
                self.poll_flag(at);
            }
        }
        if self.now >= self.nodes[at].daemon.poll_table_at {
            self.poll_table(at);
        }
        if self.now >= self.nodes[at].daemon.poll_keyring_at {
            self.poll_keyring(at);
        }
    }

    pub fn can_dial(&self, from: usize, to: usize) -> bool {
        from == to || self.underlay.admits(from, to, Port::Tcp)
    }

    pub fn voters(&self) -> Vec<usize> {
        self.fleet.shared.voters().map(|voter| index(voter.id)).collect()
    }

    fn reaches_leader(&self, from: usize) -> bool {
        self.leader.is_some_and(|leader| self.can_dial(from, leader))
    }

    /// Replaces a leader that has lost its quorum, if another voter has one.
    fn elect(&mut self) {
        let voters = self.voters();
        let has_quorum = |candidate: &usize| {
            let is_connected =
                |voter: &&usize| self.can_dial(*candidate, **voter) && self.can_dial(**voter, *candidate);
            voters.iter().filter(is_connected).count() > voters.len() / 2
        };

        let leader = self.leader.into_iter().chain(voters.iter().copied()).find(has_quorum);
        if leader == self.leader {
            return;
        }

        self.leader = leader;
        for node in &mut self.nodes {
            node.has_leader_connection = false;
            node.daemon.hints.has_leader = false;
            node.daemon.hints.heard.clear();
        }
    }

    /// Returns the designated relays, as far as a node knows them.
    pub fn relays(&self, of: usize) -> Vec<usize> {
        self.nodes[of].shared.relays().into_iter().map(index).collect()
    }

    /// Whether the transport can deliver a call. Between two ordinary nodes, it relays only if `may_relay` is set.
    pub fn can_call(&self, from: usize, to: usize, may_relay: bool) -> bool {
        let callee = &self.nodes[to];
        if self.nodes[from].lists_behind_nat(to) {
            let stands_by = callee.is_behind_nat || callee.lists_behind_nat(to);
            return stands_by
                && self
                    .relays(to)
                    .into_iter()
                    .any(|relay| self.can_dial(from, relay) && relay != to && self.can_dial(to, relay));
        }
        if self.can_dial(from, to) || Some(from) == self.leader && callee.has_leader_connection {
            return true;
        }

        (may_relay || self.nodes[from].is_behind_nat)
            && self
                .relays(from)
                .into_iter()
                .any(|relay| self.can_dial(from, relay) && self.can_dial(relay, to))
    }

    /// Brings a node's entry and its copy of the state up to date, if the leader reaches it.
    fn replicate(&mut self, at: usize) {
        let Some(leader) = self.leader else { return };
        let stays_connected =
            self.nodes[at].has_leader_connection && self.underlay.passes(leader, at, Port::Tcp);
        self.nodes[at].has_leader_connection = stays_connected || self.can_dial(leader, at);

        let has_leader = self.can_call(leader, at, false);
        let is_heard = has_leader && self.can_call(at, leader, false);
        self.nodes[at].daemon.hints.has_leader = has_leader;
        for (node, other, hears) in [(at, leader, has_leader), (leader, at, is_heard)] {
            let heard = &mut self.nodes[node].daemon.hints.heard;
            if hears {
                heard.insert(id(other));
            } else {
                heard.remove(&id(other));
            }
        }

        if is_heard {
            self.record_info(at);
        }
        if has_leader && self.nodes[at].shared.requests() != self.fleet.shared.requests() {
            self.nodes[at].shared = self.fleet.shared.clone();
            self.configure(at);
        }
    }

    fn address(&self, of: usize) -> SocketAddr {
        SocketAddr::new(self.underlay.hosts[of].ip, ENCRYPTED_PORT)
    }

    fn record_info(&mut self, of: usize) {
        let address = self.address(of);
        let recorded = &self.fleet.shared.node(id(of)).unwrap().info;
        if recorded.address == address && recorded.is_behind_nat == self.nodes[of].is_behind_nat {
            return;
        }

        let mut info = NodeInfo { address, vtep: address.ip(), ..info(of as u8 + 1) };
        if self.nodes[of].is_behind_nat {
            info = info.behind_nat(id(of));
        }
        self.fleet.apply(id(of), SharedChange::UpdateNode { node: id(of), info }).unwrap();
    }

    fn probe_inbound(&mut self, voter: usize) {
        let mut sources = BTreeMap::new();
        for (at, host) in self.underlay.hosts.iter().enumerate() {
            if self.nodes[at].is_behind_nat && self.can_dial(at, voter) {
                sources.insert(id(at), host.connection_source());
            }
        }

        let Node { daemon, shared, .. } = &mut self.nodes[voter];
        for (node, address) in daemon.inbound_probes.poll(self.now, shared, &sources) {
            assert!(
                self.underlay.hosts[index(node)].router.is_none(),
                "a voter has dialed a private address"
            );

            let has_succeeded = address == self.address(index(node)) && self.can_dial(voter, index(node));
            self.nodes[voter].daemon.inbound_probes.observe(node, address, has_succeeded);
            if has_succeeded {
                self.nodes[index(node)].daemon.probed_at.insert(id(voter), self.now);
            }
        }
    }

    fn poll_flag(&mut self, at: usize) {
        let address = self.address(at);
        let reaches_leader = self.reaches_leader(at);
        let vxlan_use = self.nodes[at].vxlan_use();
        let Node { daemon, shared, is_behind_nat, .. } = &mut self.nodes[at];
        let facts = nat_flag::Facts {
            me: id(at),
            is_behind_nat: *is_behind_nat,
            address,
            has_leader: daemon.hints.has_leader,
            may_set: true,
            vxlan_use,
            probed_at: daemon.probed_at.clone(),
        };

        match daemon.flag.poll(self.now, shared, &facts) {
            Some(nat_flag::Action::AskLeader) => {
                daemon.flag.observe_check(self.now, reaches_leader && !facts.has_leader);
            }
            Some(nat_flag::Action::AskRelays) => {
                let mut relays = self.relays(at);
                relays.retain(|relay| *relay != at && self.can_dial(at, *relay));
                let is_unreachable =
                    !relays.is_empty() && !relays.iter().any(|relay| self.can_dial(*relay, at));
                let daemon = &mut self.nodes[at].daemon;
                daemon.flag.observe_check(self.now, is_unreachable);
                if is_unreachable {
                    daemon.poll_flag_at += RELAY_TIMEOUT;
                }
            }
            Some(nat_flag::Action::Set | nat_flag::Action::Announce) if reaches_leader => {
                *is_behind_nat = true;
                self.record_info(at);
                self.configure(at);
            }
            Some(nat_flag::Action::Clear) => {
                *is_behind_nat = false;
                self.configure(at);
            }
            _ => {}
        }
    }

    fn poll_table(&mut self, at: usize) {
        let now = self.now;
        let daemon = &mut self.nodes[at].daemon;
        let actions = daemon.table.poll(now, daemon.hints.clone(), &mut daemon.keyring);
        daemon.poll_table_at = now + daemon.table.poll_interval(now);

        for action in actions {
            if let Action::Query { node, .. } | Action::CheckRunning(node) = action {
                self.count_call(at, index(node));
            }
            match action {
                Action::ProbeVxlan(node) => {
                    if self.send_vxlan(at, index(node))
                        && self.nodes[index(node)].returns_echoes
                        && !self.nodes[index(node)].lacks_vxlan
                        && self.send_vxlan(index(node), at)
                    {
                        self.nodes[at].daemon.table.observe_vxlan_reply(now, node);
                    }
                }
                Action::Query { node, .. } if self.can_call(at, index(node), false) => {
                    let answer = self.nodes[index(node)].answer();
                    self.nodes[at].daemon.table.observe_answer(now, node, Some(answer));
                }
                Action::Query { node, .. } => {
                    self.timeouts.push((now + CALL_TIMEOUT, at, index(node), Unanswered::Query));
                }
                Action::CheckRunning(node) => self.check_running(at, index(node)),
                Action::PollKeyring => self.nodes[at].daemon.poll_keyring_at = now,
            }
        }

        let node = &mut self.nodes[at];
        let outages = node.daemon.table.outages();
        if outages != node.outages {
            node.outages = outages;
            node.resolve();
        }
    }

    fn check_running(&mut self, from: usize, to: usize) {
        let answer = self.nodes[to].answer();
        if self.can_call(from, to, false) {
            self.nodes[from].daemon.table.observe_running(id(to), Some(answer));
        } else {
            let relayed = self.can_call(from, to, true).then_some(answer);
            self.timeouts.push((self.now + 2 * CALL_TIMEOUT, from, to, Unanswered::Check(relayed)));
        }
    }

    fn poll_keyring(&mut self, at: usize) {
        let now = self.now;
        let daemon = &mut self.nodes[at].daemon;
        let actions = daemon.keyring.poll(now);
        daemon.poll_keyring_at = daemon.keyring.next_poll(now);
        assert!(daemon.poll_keyring_at > now, "a poll leaves no work due");

        for action in actions {
            if let encryption::Action::Call { node, .. } = action {
                self.count_call(at, index(node));
            }
            match action {
                encryption::Action::Publish(keys) => self.nodes[at].daemon.keys = keys,
                encryption::Action::Send { to, packet } => _ = self.send_packet(at, to, packet),
                encryption::Action::Call { node, request } if self.can_call(at, index(node), true) => {
                    let answer =
                        self.nodes[index(node)].daemon.keyring.answer(now, id(at), &request).unwrap();
                    self.nodes[at].daemon.keyring.finish_call(now, node, &request, Ok(answer));
                    self.nodes[at].daemon.poll_keyring_at = now;
                    self.poll_keyring(index(node));
                }
                encryption::Action::Call { node, request } => {
                    self.timeouts.push((now + CALL_TIMEOUT, at, index(node), Unanswered::Keys(request)));
                }
            }
        }
    }

    fn count_call(&mut self, from: usize, to: usize) {
        self.calls[from] += 1;
        self.calls[to] += 1;
    }

    fn expire_calls(&mut self) {
        let now = self.now;
        for (_, caller, callee, call) in self.timeouts.extract_if(.., |(deadline, ..)| now >= *deadline) {
            let daemon = &mut self.nodes[caller].daemon;
            match call {
                Unanswered::Keys(request) => {
                    daemon.keyring.finish_call(now, id(callee), &request, Err("timeout".into()));
                }
                Unanswered::Query => _ = daemon.table.observe_answer(now, id(callee), None),
                Unanswered::Check(answer) => daemon.table.observe_running(id(callee), answer),
            }
        }
    }

    /// Whether the host still has the address of its VXLAN socket, which follows the cluster's state.
    fn has_vxlan_socket(&self, at: usize) -> bool {
        self.nodes[at].lists_behind_nat(at) || self.nodes[at].vtep(at) == self.underlay.hosts[at].ip
    }

    fn send_vxlan(&mut self, from: usize, to: usize) -> bool {
        if [from, to].into_iter().any(|at| self.nodes[at].is_behind_nat || !self.has_vxlan_socket(at)) {
            return false;
        }

        let destination = SocketAddr::new(self.nodes[from].vtep(to), VXLAN_PORT);
        let arrival = self.underlay.carry(self.now, from, SENDING_PORT, destination);
        arrival.is_some_and(|(receiver, source)| receiver == to && source.ip() == self.nodes[to].vtep(from))
    }

    /// Delivers an encrypted packet, and all replies and relayed packets that follow. Returns the node that has decrypted a frame.
    fn send_packet(&mut self, from: usize, target: Target, mut packet: Vec<u8>) -> Option<usize> {
        let source_port = if target.crosses_nat { ENCRYPTED_PORT } else { SENDING_PORT };
        self.bytes[from] += packet.len() + 28;
        let (to, source) = self.underlay.carry(self.now, from, source_port, target.address)?;
        self.bytes[to] += packet.len() + 28;

        let mut next = None;
        let send = |target, packet: &[u8], _| next = Some((target, packet.to_vec()));
        if self.nodes[to].daemon.keys.decrypt(self.now, source, &mut packet, None, |_| (), send).is_some() {
            return Some(to);
        }
        let (target, packet) = next?;
        self.send_packet(to, target, packet)
    }

    /// Sends a container's frame, and returns whether it arrives.
    pub fn send_frame(&mut self, from: usize, to: usize, kind: Encapsulation) -> bool {
        let node = &mut self.nodes[from];
        if !node.is_running {
            return false;
        }
        node.daemon.hints.sent_frames += 1;
        if kind == Encapsulation::Vxlan {
            return self.send_vxlan(from, to);
        }

        let Ok(route) = node.daemon.keys.route(self.now, node.vtep(to)) else { return false };
        let mut packet = Vec::new();
        let collect = |sent: &Datagrams<'_>| packet.extend_from_slice(&sent.slices()[0]);
        route.encrypt(0, &Datagrams::one(&[IoSlice::new(&[8; 16])]), &mut self.buffer, collect).unwrap();

        let target = route.target();
        let receiver = self.send_packet(from, target, packet);
        assert!(receiver.is_none_or(|receiver| receiver == to), "a third node has decrypted a frame");
        receiver.is_some()
    }
}
