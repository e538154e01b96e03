//! Plays a scenario, and checks the five rules of [`vswitch_state::peers`] every second.

use std::collections::BTreeSet;

use vswitch_proto::wire::encapsulation::Encapsulation::{self, Encrypted, Vxlan};

use crate::cluster::{Cluster, FOUNDER};
use crate::node::id;
use crate::scenario::{Client, Episode, Fault, Scenario, Site};
use crate::underlay::{Host, Port};

/// The promised 12 and 15 seconds, less the two for which a client may cache a DNS response.
const WITHHOLD_S: u32 = 10;
const RESTORE_S: u32 = 13;
/// Time within which a pair finds a path during a fault. An idle receiver notices a fault only at its next keepalive.
const DETOUR_S: u32 = 45;
const RECOVERY_S: u32 = 60;
/// Time within which encrypted traffic returns after a move, if there is no other fault.
const MOVE_S: u32 = 15;
/// Time within which a node that has moved behind a router sets its NAT flag.
const FLAG_S: u32 = 20;

/// The sender, the receiver and the encapsulation of frames.
type Flow = (usize, usize, Encapsulation);

struct Run<'a> {
    scenario: &'a Scenario,
    cluster: Cluster,
    /// All flows that work without faults.
    flows: Vec<Flow>,
    /// The replicas that each node resolves without faults.
    replicas: Vec<BTreeSet<(Encapsulation, usize)>>,
    /// The episode and the second, for the message of a failure.
    position: (usize, u32),
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("in second {} of episode {} of {:?}", self.position.1, self.position.0, self.scenario);
        }
    }
}

pub fn check(scenario: &Scenario) {
    let cluster = scenario.build();
    let replicas = cluster.nodes.iter().map(|node| node.resolved.clone()).collect();
    let mut run = Run { scenario, cluster, flows: flows(scenario), replicas, position: (0, 0) };
    for _ in 0..15 {
        run.second();
    }

    for (number, episode) in scenario.episodes.iter().enumerate() {
        run.position = (number, 0);
        run.play(episode);
    }
}

fn flows(scenario: &Scenario) -> Vec<Flow> {
    let mut flows = Vec::new();
    for (from, sender) in scenario.machines.iter().enumerate() {
        for (to, receiver) in scenario.machines.iter().enumerate().filter(|(to, _)| *to != from) {
            flows.push((from, to, Encrypted));

            let serves_port = scenario.has_port && sender.site == Site::Learner && to == FOUNDER;
            if serves_port || sender.site == Site::Server && receiver.site == Site::Server {
                flows.push((from, to, Vxlan));
            }
        }
    }
    flows
}

impl Run<'_> {
    fn play(&mut self, episode: &Episode) {
        let is_harmless = episode.faults.iter().all(|fault| self.is_harmless(*fault));
        // A node that moves or restarts loses its keys, so its paths depend on the control connection too.
        let moves = episode.faults.iter().any(|fault| fault.moved_host().is_some());
        let restarts = episode.faults.iter().any(|fault| matches!(fault, Fault::Restart(_)));
        let may_lack_keys = moves || restarts && episode.faults.iter().any(|fault| fault.affects_tcp());

        // Closing a firewall again is a fault of the control connection, which new keys and returning containers need.
        let closes_firewall = episode.faults.iter().any(|fault| self.opens_firewall(*fault));
        let needs_calls = episode.faults.iter().any(|fault| {
            matches!(
                fault,
                Fault::Reboot(_) | Fault::Restart(_) | Fault::StopReplicas(_) | Fault::Unhealthy(_)
            )
        });
        let restore_s = if may_lack_keys || closes_firewall && needs_calls { RECOVERY_S } else { RESTORE_S };

        let mut hosts = self.cluster.underlay.hosts.clone();
        for fault in &episode.faults {
            self.begin(*fault, &mut hosts);
        }
        for second in 1..=episode.seconds {
            let lost = self.second();
            assert!(!is_harmless || lost.is_empty(), "rule 1: {lost:?} stopped");
            if second >= WITHHOLD_S {
                self.check_withheld();
                self.check_unhealthy();
            }
            self.check_move(episode, second, &lost);
            if second >= RECOVERY_S {
                self.check_reachable(episode);
            }
            if is_harmless || second >= DETOUR_S && !may_lack_keys {
                assert!(!lost.iter().any(|flow| self.must_pass(*flow)), "rule 2: {lost:?} found no path");
                self.check_listed(second >= DETOUR_S);
            }
        }

        self.end(episode, hosts);
        for second in 1..=RECOVERY_S {
            let lost = self.second();
            assert!(!is_harmless || lost.is_empty(), "rule 2: {lost:?} gave up a working path");
            self.check_move(episode, second, &lost);
            if is_harmless || second >= restore_s {
                self.check_listed(second >= restore_s);
            }
        }
        self.check_no_trace();
    }

    /// Checks the deadlines that follow a move, if the episode has no other fault.
    fn check_move(&self, episode: &Episode, second: u32, lost: &[Flow]) {
        let ([fault] | [fault, Fault::RestartLater(_)]) = episode.faults[..] else { return };
        let Some(host) = fault.moved_host() else { return };

        if second >= MOVE_S {
            assert!(lost.iter().all(|(.., kind)| *kind == Vxlan), "rule 2: {lost:?} did not follow a move");
        }
        // After a short visit, the node may have cleared its flag so recently that the leader still reaches it at home.
        if second.min(episode.seconds) >= FLAG_S && self.cluster.underlay.hosts[host].router.is_some() {
            let has_unencrypted_endpoint = self.scenario.machines[host].site == Site::Server;
            assert_eq!(
                self.cluster.nodes[host].is_behind_nat, !has_unencrypted_endpoint,
                "the NAT flag after a move"
            );
        }
    }

    /// Checks that a node has cleared its NAT flag, if the episode's only fault lets the voters connect to it.
    fn check_reachable(&self, episode: &Episode) {
        let host = match episode.faults[..] {
            [fault @ Fault::Firewall(host, _)] if self.opens_firewall(fault) => host,
            [Fault::Visit(host)] => host,
            _ => return,
        };
        assert!(!self.cluster.nodes[host].is_behind_nat, "node {host} is reachable, but stays behind NAT");
    }

    fn opens_firewall(&self, fault: Fault) -> bool {
        matches!(fault, Fault::Firewall(host, _) if self.scenario.machines[host].site == Site::Firewalled)
    }

    /// Whether a fault drops no UDP packet that would pass without it.
    fn is_harmless(&self, fault: Fault) -> bool {
        match fault {
            _ if self.opens_firewall(fault) => true,
            Fault::Block(_, _, ports) | Fault::BlockAll(_, ports) | Fault::Firewall(_, ports) => {
                ports == [Port::Tcp]
            }
            _ => false,
        }
    }

    /// Applies a fault. `afterwards` are the hosts as they will be when it has ended.
    fn begin(&mut self, fault: Fault, afterwards: &mut [Host]) {
        let Cluster { underlay, nodes, fleet, .. } = &mut self.cluster;
        match fault {
            Fault::Block(from, to, ports) => {
                underlay.blocked.extend(ports.iter().map(|port| (from, to, *port)));
            }
            Fault::BlockAll(to, ports) => {
                underlay.blocked.extend(
                    (0..nodes.len()).flat_map(|from| ports.iter().map(move |port| (from, to, *port))),
                );
            }
            Fault::Firewall(host, closed) => underlay.hosts[host].closed = closed,
            Fault::Restart(host) => self.cluster.restart(host),
            Fault::RestartLater(_) => {}
            Fault::Unhealthy(host) => {
                nodes[host].unhealthy =
                    fleet.shared.leases_of(id(host)).map(|lease| lease.endpoint).collect();
            }
            Fault::Unplug(host) => underlay.hosts[host].is_up = false,
            Fault::Pause(host) | Fault::Reboot(host) => {
                underlay.hosts[host].is_up = false;
                nodes[host].is_running = false;
            }
            Fault::StopReplicas(host) => {
                nodes[host].gone = fleet.shared.leases_of(id(host)).map(|lease| lease.endpoint).collect();
            }
            Fault::Travel(host) => {
                underlay.hosts[host].ip = self.scenario.address([192, 168, 1, 10 + host as u8]);
                underlay.hosts[host].router = Some(self.scenario.address([198, 51, 100, host as u8]));
                self.cluster.note_move(host, self.scenario.moves_quickly);
            }
            Fault::Visit(host) => {
                underlay.hosts[host].ip = self.scenario.address([192, 0, 2, 200 + host as u8]);
                underlay.hosts[host].router = None;
                self.cluster.note_move(host, self.scenario.moves_quickly);
            }
            Fault::Renumber(host) => {
                afterwards[host].ip =
                    self.scenario.address([192, 0, 2, (100 + 10 * self.position.0 + host) as u8]);
                underlay.hosts[host].ip = afterwards[host].ip;
                self.cluster.note_move(host, self.scenario.moves_quickly);
            }
        }
    }

    fn end(&mut self, episode: &Episode, hosts: Vec<Host>) {
        self.cluster.underlay.hosts = hosts;
        self.cluster.underlay.blocked.clear();
        for node in &mut self.cluster.nodes {
            node.is_running = true;
            node.gone.clear();
            node.unhealthy.clear();
        }

        for fault in &episode.faults {
            if let Fault::Reboot(host) | Fault::RestartLater(host) = *fault {
                self.cluster.restart(host);
            }
        }
        for fault in &episode.faults {
            if let Fault::Travel(host) | Fault::Visit(host) = *fault {
                self.cluster.note_move(host, self.scenario.moves_quickly);
            }
        }
    }

    /// Lets the clients send, and runs for one second. Returns the flows whose request or response was lost.
    fn second(&mut self) -> Vec<Flow> {
        let mut lost = Vec::new();
        for &(from, to, kind) in &self.flows {
            let node = &mut self.cluster.nodes[from];
            let sends = match self.scenario.machines[from].client {
                Client::Busy => true,
                Client::FollowsDns => node.resolved.contains(&(kind, to)),
                Client::Quiet => continue,
            };
            node.daemon.hints.local_frames += 1;
            if sends && !(self.cluster.send_frame(from, to, kind) && self.cluster.send_frame(to, from, kind))
            {
                lost.push((from, to, kind));
            }
        }

        self.cluster.run_second();
        self.position.1 += 1;
        self.check_reported();
        lost
    }

    /// Whether packets pass in both directions once a flow is established.
    fn is_unblocked(&self, one: usize, other: usize, port: Port) -> bool {
        self.cluster.underlay.passes(one, other, port) && self.cluster.underlay.passes(other, one, port)
    }

    /// Whether one node can open an encrypted path to another, which is not known to be behind NAT.
    fn can_open(&self, from: usize, to: usize) -> bool {
        self.is_unblocked(from, to, Port::Encrypted)
            && self.cluster.underlay.admits(from, to, Port::Encrypted)
            && !self.cluster.nodes[from].lists_behind_nat(to)
    }

    /// Whether the underlay has a path that the nodes must find.
    fn must_pass(&self, (from, to, kind): Flow) -> bool {
        let underlay = &self.cluster.underlay;
        if kind == Vxlan {
            return underlay.admits(from, to, Port::Vxlan) && underlay.admits(to, from, Port::Vxlan);
        }

        let mut relays = self.cluster.relays(from);
        if relays.iter().all(|relay| !underlay.hosts[*relay].is_up) {
            relays = (0..underlay.hosts.len()).collect();
        }
        self.can_open(from, to)
            || self.can_open(to, from)
            || relays.into_iter().any(|relay| self.can_open(from, relay) && self.can_open(to, relay))
    }

    /// Whether the underlay has any path at all.
    fn may_pass(&self, flow @ (from, to, kind): Flow) -> bool {
        if kind == Vxlan {
            return self.must_pass(flow);
        }
        (0..self.replicas.len()).any(|via| {
            (via == from || self.is_unblocked(from, via, Port::Encrypted))
                && via != to
                && self.is_unblocked(via, to, Port::Encrypted)
        })
    }

    /// Returns the flows from the clients that use the shared name to its replicas on other nodes.
    fn flows_to_replicas(&self) -> impl Iterator<Item = Flow> {
        self.flows.iter().copied().filter(|&(from, to, kind)| {
            self.scenario.machines[from].client != Client::Quiet
                && self.cluster.nodes[from].is_running
                && self.replicas[from].contains(&(kind, to))
        })
    }

    /// Whether only the control connection gives evidence about a flow.
    fn lacks_echoes(&self, (_, to, kind): Flow) -> bool {
        kind == Vxlan && self.scenario.machines[to].lacks_echoes
    }

    /// Whether one node takes the replica of the shared port on another node for healthy.
    fn is_ready(&self, from: usize, to: usize) -> bool {
        let node = &self.cluster.nodes[from];
        let mut services = node.shared.services().filter(|(lease, _)| lease.node == id(to));
        services.all(|(lease, _)| node.outages.ready.contains(&lease.endpoint))
    }

    fn check_unhealthy(&self) {
        let replicas = self.scenario.machines.iter().filter(|machine| machine.has_replica).count();
        if !self.scenario.shares_port || replicas < 2 {
            return;
        }

        for flow @ (from, to, kind) in self.flows_to_replicas().filter(|(.., kind)| *kind == Encrypted) {
            let node = &self.cluster.nodes[from];
            let is_known = !self.cluster.nodes[to].unhealthy.is_empty()
                && self.cluster.underlay.admits(from, to, Port::Tcp)
                && !node.lists_behind_nat(to);
            let is_avoided = !self.is_ready(from, to)
                || !node.resolved.contains(&(kind, to))
                || node.outages.paths.contains(&(id(to), kind));
            assert!(!is_known || is_avoided, "rule 4: the unhealthy replica of {flow:?} still gets clients");
        }
    }

    fn check_withheld(&self) {
        for flow @ (from, to, kind) in self.flows_to_replicas() {
            let node = &self.cluster.nodes[from];
            let is_known_gone = !self.cluster.nodes[to].gone.is_empty()
                && self.cluster.underlay.admits(from, to, Port::Tcp)
                && !node.lists_behind_nat(to);
            let seems_reachable =
                self.may_pass(flow) || self.lacks_echoes(flow) && self.cluster.can_call(from, to, false);
            if seems_reachable && !is_known_gone {
                continue;
            }

            let withheld = node.daemon.table.withheld();
            let mut others =
                self.replicas[from].iter().filter(|replica| replica.0 == kind && replica.1 != to);
            let has_alternative =
                others.any(|(_, other)| withheld.iter().all(|(_, node)| *node != id(*other)));
            assert!(
                !has_alternative || !node.resolved.contains(&(kind, to)),
                "rule 4: {flow:?} still gets clients"
            );
        }
    }

    /// `has_settled` is whether the nodes have had time to notice the latest change of the control connections.
    fn check_listed(&self, has_settled: bool) {
        for flow @ (from, to, kind) in self.flows_to_replicas() {
            let is_listed = self.cluster.nodes[from].resolved.contains(&(kind, to));
            let is_gone = !self.cluster.nodes[to].gone.is_empty();
            let seems_lost = !self.must_pass(flow)
                || self.lacks_echoes(flow) && !(has_settled && self.cluster.can_call(from, to, false));
            assert!(is_listed || is_gone || seems_lost, "rule 4: {flow:?} gets no clients");
        }
    }

    fn check_reported(&self) {
        for (node, replicas) in self.cluster.nodes.iter().zip(&self.replicas) {
            for (_, missing) in replicas.difference(&node.resolved) {
                let is_reported = node.daemon.table.withheld().iter().any(|(_, node)| *node == id(*missing));
                assert!(is_reported, "rule 5: {:?} does not say why it avoids node {missing}", node.id);
            }
        }
    }

    fn check_no_trace(&mut self) {
        for (at, node) in self.cluster.nodes.iter().enumerate() {
            let is_hidden = matches!(self.scenario.machines[at].site, Site::Firewalled | Site::Home);
            assert_eq!(node.is_behind_nat, is_hidden, "rule 3: the NAT flag of node {at}");
            assert_eq!(node.resolved, self.replicas[at], "rule 3: the replicas of node {at}");
            assert_eq!(node.daemon.table.withheld(), [].into(), "rule 3: the report of node {at}");
        }

        for &(from, to, kind) in &self.flows {
            assert!(
                self.is_ready(from, to),
                "rule 3: node {from} takes the replica on node {to} for unhealthy"
            );
            assert!(
                self.cluster.send_frame(from, to, kind),
                "rule 3: the first {kind:?} frame from {from} to {to} is lost"
            );
        }
    }
}
