//! Breaks the paths under a workload, and checks the two rules of [`vswitch_state::peers::report`] every second.

use std::collections::BTreeMap;

use vswitch_proto::wire::encapsulation::Encapsulation::{self, Encrypted, Vxlan};

use crate::check_seeds;
use crate::cluster::Cluster;
use crate::scenario::Random;
use crate::scenario::Site::{Home, Server};
use crate::underlay::{ALL_PORTS, Port, UDP_PORTS};
use crate::workload::{Dependency, Network, Purpose, Workload};

/// Time within which a failure is reported.
const REPORT_S: u32 = 60;
/// Duration of the faults before idle clients begin to send. It leaves room for the slowest timer of an idle path, at two minutes.
const IDLE_S: u32 = 200;
/// Time within which the errors end after a repair, even on an idle path across NAT.
const REPAIR_S: u32 = 130;

const PORT_SETS: [&[Port]; 7] = [
    &[Port::Tcp],
    &[Port::Encrypted],
    &[Port::Vxlan],
    &[Port::Tcp, Port::Encrypted],
    &[Port::Tcp, Port::Vxlan],
    UDP_PORTS,
    ALL_PORTS,
];

/// A node, another node, and the encapsulation of the frames between them.
type Path = (usize, usize, Encapsulation);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Drops the packets from the first node to these ports of the second. `None` stands for all nodes.
    Block(Option<usize>, Option<usize>, &'static [Port]),
    /// Makes a node accept only replies on these ports.
    Firewall(usize, &'static [Port]),
    Off(usize),
    /// Restarts a daemon, which loses its keys, when the other faults begin.
    Restart(usize),
}

fn between(one: usize, other: usize, ports: &'static [Port]) -> Vec<Fault> {
    vec![Fault::Block(Some(one), Some(other), ports), Fault::Block(Some(other), Some(one), ports)]
}

fn around(node: usize, ports: &'static [Port]) -> Vec<Fault> {
    vec![Fault::Block(Some(node), None, ports), Fault::Block(None, Some(node), ports)]
}

/// Returns two nodes. Most pairs of a cluster need no path, so those that do are preferred.
fn draw_pair(random: &mut Random, workload: &Workload) -> (usize, usize) {
    let mut pairs = Vec::new();
    for Dependency { user, providers, .. } in workload.dependencies() {
        let others = providers.into_iter().filter(|provider| *provider != user);
        pairs.extend(others.flat_map(|provider| [(user, provider), (provider, user)]));
    }
    if !pairs.is_empty() && random.below(4) > 0 {
        return random.pick(&pairs);
    }

    let nodes = workload.machines.len();
    let node = random.below(nodes);
    (node, (node + 1 + random.below(nodes - 1)) % nodes)
}

fn draw_faults(random: &mut Random, workload: &Workload) -> Vec<Fault> {
    let nodes = workload.machines.len();
    let (node, other) = draw_pair(random, workload);
    let ports = random.pick(&PORT_SETS);
    let mut faults = match random.below(10) {
        0..3 => between(node, other, ports),
        3 | 4 => vec![Fault::Block(Some(node), Some(other), ports)],
        5 => around(node, ports),
        6 => vec![Fault::Block(Some(node), None, ports)],
        7 => vec![Fault::Block(None, Some(node), ports)],
        8 => vec![Fault::Firewall(node, ports)],
        _ => vec![Fault::Off(node)],
    };

    match random.below(8) {
        0 => faults.push(Fault::Off(random.below(nodes))),
        1 => faults.push(Fault::Restart(random.below(nodes))),
        _ => {}
    }
    faults
}

struct Run<'a> {
    workload: &'a Workload,
    dependencies: Vec<Dependency>,
    faults: Vec<Fault>,
    cluster: Cluster,
    second: u32,
    /// Whether each path that something depends on fails, and the second since which that has been so.
    paths: BTreeMap<Path, (bool, u32)>,
    /// The second since which each current error has been reported.
    errors: BTreeMap<Path, u32>,
    /// The second since which each node without a leader has had none.
    leaderless: BTreeMap<usize, u32>,
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("in second {} with {:?} of {:?}", self.second, self.faults, self.workload);
        }
    }
}

/// Lets the faults begin after `delay_s`, and repairs them later. Returns the errors just before the repair.
fn check(workload: &Workload, faults: &[Fault], is_busy: bool, delay_s: u32) -> Vec<Path> {
    let mut run = Run::new(workload);
    run.run(15 + delay_s, is_busy);

    run.begin(faults);
    run.run(IDLE_S, is_busy);
    if !is_busy {
        run.run(REPORT_S + 10, true);
    }
    let errors = run.errors.keys().copied().collect();

    run.repair();
    let deadline = run.second + REPAIR_S;
    while !run.errors.is_empty() {
        assert!(run.second < deadline, "the errors {:?} outlast the repair", run.errors);
        run.run(1, false);
    }
    errors
}

impl Run<'_> {
    fn new(workload: &Workload) -> Run<'_> {
        Run {
            workload,
            dependencies: workload.dependencies(),
            faults: Vec::new(),
            cluster: workload.build(),
            second: 0,
            paths: BTreeMap::new(),
            errors: BTreeMap::new(),
            leaderless: BTreeMap::new(),
        }
    }

    fn begin(&mut self, faults: &[Fault]) {
        let count = self.cluster.nodes.len();
        let selected = |node: Option<usize>| node.map_or(0..count, |node| node..node + 1);
        for fault in faults {
            let underlay = &mut self.cluster.underlay;
            match *fault {
                Fault::Block(from, to, ports) => {
                    for (from, to) in selected(from).flat_map(|from| selected(to).map(move |to| (from, to))) {
                        underlay.blocked.extend(ports.iter().map(|port| (from, to, *port)));
                    }
                }
                Fault::Firewall(node, ports) if self.workload.machines[node].site == Server => {
                    underlay.hosts[node].closed = ports;
                }
                Fault::Firewall(..) => {}
                Fault::Off(node) => {
                    underlay.hosts[node].is_up = false;
                    self.cluster.nodes[node].is_running = false;
                }
                Fault::Restart(node) => self.cluster.restart(node),
            }
        }
        self.faults.extend(faults);
    }

    fn repair(&mut self) {
        self.cluster.underlay.blocked.clear();
        self.paths.clear();
        for (at, machine) in self.workload.machines.iter().enumerate() {
            self.cluster.nodes[at].is_running = true;
            self.cluster.underlay.hosts[at].is_up = true;
            if machine.site == Server {
                self.cluster.underlay.hosts[at].closed = &[];
            }
        }
    }

    fn run(&mut self, seconds: u32, is_busy: bool) {
        for _ in 0..seconds {
            self.try_paths(is_busy);
            self.cluster.run_second();
            self.second += 1;
            self.read_reports();
            self.check_failures_are_reported();
            self.check_errors_are_justified();
        }
    }

    /// Notes which paths fail. Busy clients send frames, and the underlay decides about the paths of idle ones.
    fn try_paths(&mut self, is_busy: bool) {
        let mut paths = BTreeMap::new();
        for &Dependency { user, ref providers, kind } in &self.dependencies {
            for &provider in providers.iter().filter(|provider| **provider != user) {
                let crosses_nat = [user, provider].iter().any(|at| self.cluster.nodes[*at].is_behind_nat);
                let path = (user, provider, kind);
                // A node behind NAT uses only encrypted networks, and does not probe idle paths.
                if paths.contains_key(&path) || crosses_nat && (kind == Vxlan || !is_busy) {
                    continue;
                }

                let fails = if is_busy {
                    !(self.cluster.send_frame(user, provider, kind)
                        && self.cluster.send_frame(provider, user, kind))
                } else if self.is_cut(path) {
                    true
                } else {
                    continue;
                };
                let unchanged = self.paths.get(&path).copied().filter(|(failed, _)| *failed == fails);
                paths.insert(path, unchanged.unwrap_or((fails, self.second)));
            }
        }
        self.paths = paths;
    }

    /// Whether the underlay has no path at all, not even through another node.
    fn is_cut(&self, (from, to, kind): Path) -> bool {
        let underlay = &self.cluster.underlay;
        if kind == Vxlan {
            return !(underlay.admits(from, to, Port::Vxlan) && underlay.admits(to, from, Port::Vxlan));
        }

        let passes = |one, other| {
            underlay.passes(one, other, Port::Encrypted) && underlay.passes(other, one, Port::Encrypted)
        };
        !passes(from, to) && !(0..underlay.hosts.len()).any(|via| passes(from, via) && passes(via, to))
    }

    fn read_reports(&mut self) {
        let mut errors = BTreeMap::new();
        let mut leaderless = BTreeMap::new();
        for (at, node) in self.cluster.nodes.iter_mut().enumerate().filter(|(_, node)| node.is_running) {
            for (other, kind) in node.errors(self.cluster.now) {
                let path = (at, other, kind);
                errors.insert(path, self.errors.get(&path).copied().unwrap_or(self.second));
            }
            if !node.daemon.hints.has_leader {
                leaderless.insert(at, self.leaderless.get(&at).copied().unwrap_or(self.second));
            }
        }
        self.errors = errors;
        self.leaderless = leaderless;
    }

    /// Checks rule 1. An alert needs an error that lasts, so the same report must stay from its deadline on.
    fn check_failures_are_reported(&self) {
        for dependency @ &Dependency { user, ref providers, kind } in &self.dependencies {
            let failing_since = |provider: &usize| match self.paths.get(&(user, *provider, kind)) {
                Some((true, since)) => Some(*since),
                _ => None,
            };
            let Some(starts) = providers.iter().map(failing_since).collect::<Option<Vec<u32>>>() else {
                continue;
            };
            let deadline = starts.iter().max().unwrap() + REPORT_S;
            if self.second < deadline {
                continue;
            }

            let mut expected =
                providers.iter().filter(|provider| !self.is_excepted((user, **provider, kind))).peekable();
            let is_reported = |&provider: &usize| {
                let errors =
                    [(user, provider, kind), (provider, user, kind)].map(|path| self.errors.get(&path));
                let leaderless = [user, provider].map(|node| self.leaderless.get(&node));
                errors.into_iter().chain(leaderless).flatten().any(|since| *since <= deadline)
            };
            assert!(
                expected.peek().is_none() || expected.any(is_reported),
                "rule 1: nobody reports {dependency:?}"
            );
        }
    }

    fn is_excepted(&self, (user, provider, kind): Path) -> bool {
        let lacks_echoes = |node: usize| kind == Vxlan && self.workload.machines[node].lacks_echoes;
        [user, provider].into_iter().any(|node| self.counts_as_off(node) || lacks_echoes(node))
            || !self.needs((provider, user, kind)) && self.has_one_way_firewall(user, provider)
    }

    fn needs(&self, (node, other, kind): Path) -> bool {
        let mut own = self.dependencies.iter().filter(|dependency| dependency.user == node);
        own.any(|dependency| dependency.kind == kind && dependency.providers.contains(&other))
    }

    /// Whether `from` can open no TCP connection to any node, or `to` accepts none. `from` then takes `to` for a node that is off.
    fn has_one_way_firewall(&self, from: usize, to: usize) -> bool {
        let others = |node| (0..self.cluster.nodes.len()).filter(move |other| *other != node);
        !others(from).any(|other| self.cluster.can_dial(from, other))
            || !self.cluster.nodes[to].is_behind_nat
                && !others(to).any(|other| self.cluster.can_dial(other, to))
    }

    /// Whether a node is off, or no other node reaches it.
    fn counts_as_off(&self, node: usize) -> bool {
        let mut others = (0..self.cluster.nodes.len()).filter(|other| *other != node);
        !others.any(|other| self.cluster.can_call(other, node, false))
    }

    /// Checks rule 2, and that no error is about a path that works or about a node that is off.
    fn check_errors_are_justified(&self) {
        let is_broken =
            self.faults.iter().any(|fault| matches!(fault, Fault::Block(..) | Fault::Firewall(..)));
        for path @ &(_, other, _) in self.errors.keys() {
            assert!(self.needs(*path), "rule 2: nothing needs {path:?}");

            assert!(
                is_broken && self.cluster.nodes[other].is_running,
                "{path:?} is an error, but not blocked"
            );
            let works =
                self.paths.get(path).is_some_and(|(fails, since)| !fails && self.second > since + REPORT_S);
            assert!(!works, "{path:?} is an error, but works");
        }
    }
}

#[test]
fn random_outages_are_reported_where_they_matter() {
    check_seeds("0..60", |seed| {
        let mut random = Random(seed);
        let workload = Workload::draw(&mut random);
        let faults = draw_faults(&mut random, &workload);
        check(&workload, &faults, random.below(3) == 0, random.below(60) as u32);
    });
}

fn network(kind: Encapsulation, purpose: Purpose, containers: &[usize]) -> Network {
    Network { kind, purpose, containers: containers.to_vec() }
}

#[test]
fn each_use_of_a_path_is_reported_by_the_nodes_that_need_it() {
    for kind in [Vxlan, Encrypted] {
        let both = [(1, 2, kind), (2, 1, kind)];
        for (purpose, containers, expected) in [
            (Purpose::Talk, &[1, 2][..], &both[..]),
            (Purpose::Wire, &[1, 2], &both),
            (Purpose::Lan(1), &[2], &both),
            (Purpose::Port(vec![1], false), &[2], &both[..1]),
            (Purpose::Port(vec![1], true), &[2, 2], &both[..1]),
            (Purpose::Isolated, &[1, 2], &[]),
            (Purpose::Talk, &[1], &[]),
        ] {
            let workload = Workload::new(&[Server; 3], 1, &[network(kind, purpose, containers)]);

            // The leader can still call both nodes, but cannot relay their frames.
            let mut faults = between(1, 2, ALL_PORTS);
            faults.extend(between(0, 2, UDP_PORTS));
            assert_eq!(check(&workload, &faults, false, 0), expected, "{workload:?}");
            assert_eq!(check(&workload, &around(2, UDP_PORTS), false, 0), expected, "{workload:?}");
        }
    }
}

#[test]
fn a_relayed_path_and_blocked_tcp_are_no_errors() {
    for (kind, ports) in [(Encrypted, ALL_PORTS), (Vxlan, &[Port::Tcp])] {
        let workload = Workload::new(&[Server; 3], 1, &[network(kind, Purpose::SharedName, &[1, 2])]);
        assert_eq!(check(&workload, &between(1, 2, ports), false, 0), []);
    }
}

#[test]
fn a_loss_between_idle_homes_is_reported_once_they_send() {
    let workload = Workload::new(&[Server, Home, Home], 1, &[network(Encrypted, Purpose::Talk, &[1, 2])]);
    assert_eq!(check(&workload, &around(2, UDP_PORTS), false, 200), [(1, 2, Encrypted), (2, 1, Encrypted)]);
}

/// Returns three voters, two learners and two homes, which use paths in every way.
fn mixed_cluster() -> Workload {
    let networks = [
        network(Vxlan, Purpose::Talk, &[0, 1, 3]),
        network(Vxlan, Purpose::Port(Vec::new(), false), &[3]),
        network(Vxlan, Purpose::Lan(2), &[4]),
        network(Encrypted, Purpose::SharedName, &[1, 3, 5, 6]),
        network(Encrypted, Purpose::Port(Vec::new(), false), &[1, 5]),
    ];
    Workload::new(&[Server, Server, Server, Server, Server, Home, Home], 3, &networks)
}

#[test]
fn sleeping_nodes_restarts_and_missing_echoes_cause_no_error() {
    for (without_echoes, is_busy) in [(None, false), (None, true), (Some(3), false)] {
        let mut workload = mixed_cluster();
        without_echoes.into_iter().for_each(|at| workload.machines[at].lacks_echoes = true);
        let mut run = Run::new(&workload);
        run.run(15, is_busy);

        for at in 0..workload.machines.len() {
            for (off_s, restarts) in [(2, true), (20, true), (150, false)] {
                run.begin(&[Fault::Off(at)]);
                run.run(off_s, is_busy);
                run.repair();
                if restarts {
                    run.cluster.restart(at);
                }
                run.run(20, is_busy);
            }
        }
    }
}

#[test]
fn an_idle_home_sends_little_even_while_a_server_is_off() {
    // The limits are for one hour.
    for (off, bytes_max, calls_max) in [(None, 263_000, 3), (Some(0), 186_000, 111), (Some(3), 249_000, 17)] {
        let workload = mixed_cluster();
        let mut run = Run::new(&workload);
        run.run(15, false);
        run.begin(&Vec::from_iter(off.map(Fault::Off)));
        run.run(700, false);

        run.cluster.bytes.fill(0);
        run.cluster.calls.fill(0);
        run.run(3600, false);
        for home in [5, 6] {
            let bytes = run.cluster.bytes[home];
            let calls = run.cluster.calls[home];
            assert!(
                bytes <= bytes_max && calls <= calls_max,
                "{bytes} bytes and {calls} calls without {off:?}"
            );
        }
    }
}
