//! Generates the machines, the flows and the events of a scenario from a seed.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::like_linux::site::{Mode, Topology};

/// Number of random flows that are open during the events.
const FLOWS: u16 = 32;

/// The server's port number in the first flow. Each flow has its own.
const FIRST_PORT: u16 = 7000;

/// Indexes of a flow's ends in all pairs.
pub const CLIENT: usize = 0;
pub const SERVER: usize = 1;

pub struct Scenario {
    pub seed: u64,
    /// The network of the two containers. In an overlay network, each has its own node.
    pub topology: Topology,
    pub mode: Mode,
    /// Whether the daemons run with `--gateway=sockets`.
    pub is_proxy_forced: bool,
    /// Whether the hosts have a stateful firewall.
    pub has_firewall: bool,
    /// Whether a daemon passes its descriptors to the next one at SIGTERM, as it does under systemd.
    pub has_descriptor_store: bool,
    /// The container that gives up more flows to silent peers than the gateway can hold.
    pub abandoning: Option<usize>,
    pub flows: Vec<Flow>,
    pub steps: Vec<Step>,
}

#[derive(Debug, Clone, Copy)]
pub struct Flow {
    pub kind: Kind,
    pub route: Route,
    pub container: usize,
    pub is_ipv6: bool,
    pub port: u16,
    /// The end that sends next. The other end only replies.
    pub sender: usize,
    /// Whether the flow begins after the events.
    pub is_new: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Tcp(State),
    Udp {
        is_busy: bool,
        is_from_published_port: bool,
    },
    /// Queries for external names, or for the other container.
    Dns {
        is_external: bool,
    },
}

/// The state of a TCP connection during the events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Busy,
    /// The sender writes steadily, but so little that the receiver delays its ACKs.
    Trickling,
    Idle,
    /// The receiver has sent a request, and waits for the reply.
    Waiting,
    /// The receiver has sent a request and a FIN, and waits for the reply.
    HalfClosed,
    /// The sender has filled all buffers, because the receiver does not read.
    Blocked,
    /// The sender has sent all its data and a FIN, which the receiver has not read yet.
    Unread,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// From the container to an external server.
    Outbound,
    /// From an external client to a published port on the container's node.
    Published,
    /// From an external client to a cluster-wide port on the other node.
    Relayed,
    /// From the container to a server on its host, at the gateway's address.
    ToHost,
    /// From the host to its own published port.
    FromHost,
    /// From the container to the other container.
    Neighbor,
}

/// The machine or container that has the socket of one end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    Outside,
    Host(usize),
    Container(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Begin(Event),
    End(Event),
    Wait(Duration),
}

/// Something that happens on a node, or to a container. The number is the index of that node or container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    Daemon(usize, Signal),
    Host(usize, HostChange),
    /// The data directory's disk and the journal's reserve are full.
    FullDisk(usize),
    Container(usize, ContainerChange),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    Term,
    Kill,
    Stop,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostChange {
    NewIpv4Address,
    NewIpv6Prefix,
    /// The default routes move to a new interface, and the old one stays up.
    AdditionalUplink,
    /// The default routes move to a new interface, and the old one is removed.
    ReplacedUplink,
    UplinkDown,
    /// The link to the other node is down.
    UnderlayDown,
    FirewallReload,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerChange {
    StopForGood,
    StopAndStart,
    Restart,
    Crash,
    ReplaceWithSameMac,
    ReplaceWithOtherMac,
}

impl Scenario {
    pub fn new(seed: u64) -> Scenario {
        use Mode::{FourQueues, Root, Rootless, Taps};
        use Topology::{Bridge, Encrypted, Overlay};

        let random = &mut StdRng::seed_from_u64(seed);
        let mode = one_of(random, &[Root, Root, Root, Root, Rootless, Rootless, Taps, FourQueues]);
        let mut scenario = Scenario {
            seed,
            topology: one_of(random, &[Bridge, Bridge, Overlay, Encrypted]),
            mode,
            is_proxy_forced: mode == Root && random.random_ratio(1, 4),
            has_firewall: random.random_ratio(1, 4),
            has_descriptor_store: false,
            abandoning: random.random_ratio(1, 6).then(|| random.random_range(0..2)),
            flows: Vec::new(),
            steps: Vec::new(),
        };

        let mut routes = vec![Route::Outbound, Route::Outbound, Route::Outbound, Route::Published];
        routes.extend([Route::Published, Route::ToHost, Route::FromHost, Route::Neighbor]);
        if scenario.nodes() == 2 && random.random() {
            routes.extend([Route::Relayed; 2]);
        }
        scenario.flows =
            (0..FLOWS).map(|number| Flow::random(random, &routes, FIRST_PORT + number)).collect();

        scenario.add_steps(random);
        let is_reloaded =
            scenario.events().any(|event| matches!(event, Event::Host(_, HostChange::FirewallReload)));
        scenario.has_firewall |= is_reloaded;

        let is_terminated = scenario.events().any(|event| matches!(event, Event::Daemon(_, Signal::Term)));
        if is_terminated && one_of(random, &[true, false]) {
            scenario.has_descriptor_store = true;
            scenario.add_flows_with_waiting_frames(random);
        }
        scenario
    }

    /// Adds the flows whose frames wait in a TAP during a restart, and which the next daemon could mistake for other flows.
    fn add_flows_with_waiting_frames(&mut self, random: &mut StdRng) {
        let mut kinds = Vec::new();
        for is_busy in [false, true] {
            kinds.push((Kind::Udp { is_busy, is_from_published_port: true }, Route::Outbound));
        }
        if self.nodes() == 2 {
            kinds.extend([(Kind::Tcp(State::Trickling), Route::Relayed); 4]);
        }

        // The successors of the other flows have the ports in between.
        let mut port = FIRST_PORT + 2 * FLOWS;
        for container in 0..2 {
            for &(kind, route) in &kinds {
                let is_ipv6 = random.random();
                self.flows.push(Flow {
                    kind,
                    route,
                    container,
                    is_ipv6,
                    port,
                    sender: CLIENT,
                    is_new: false,
                });
                port += 1;
            }
        }
    }

    pub fn nodes(&self) -> usize {
        if self.topology.has_tunnel() { 2 } else { 1 }
    }

    pub fn node_of(&self, container: usize) -> usize {
        container % self.nodes()
    }

    pub fn has_fast_path(&self) -> bool {
        self.mode == Mode::Root || self.mode == Mode::Rootless && self.nodes() == 1
    }

    pub fn has_kernel_nat(&self) -> bool {
        self.mode == Mode::Root && !self.is_proxy_forced
    }

    /// Returns the node whose gateway carries a flow.
    pub fn gateway_of(&self, flow: &Flow) -> Option<usize> {
        match flow.route {
            Route::Neighbor => None,
            Route::Relayed => Some(self.node_of(1 - flow.container)),
            _ => Some(self.node_of(flow.container)),
        }
    }

    /// Returns the places of a flow's client and server.
    pub fn places(&self, flow: &Flow) -> [Place; 2] {
        let container = Place::Container(flow.container);
        let host = Place::Host(self.node_of(flow.container));
        match flow.route {
            Route::Outbound => [container, Place::Outside],
            Route::Published | Route::Relayed => [Place::Outside, container],
            Route::ToHost => [container, host],
            Route::FromHost => [host, container],
            Route::Neighbor => [container, Place::Container(1 - flow.container)],
        }
    }

    /// Returns the flows that a container needs a published port for, both old and new.
    pub fn published_flows(&self, container: usize) -> Vec<Flow> {
        let old = self.flows.iter().filter(|flow| flow.container == container && flow.has_published_port());
        let mut flows: Vec<Flow> = old.flat_map(|flow| [*flow, flow.successor()]).collect();
        flows.dedup_by_key(|flow| flow.port);
        flows
    }

    pub fn events(&self) -> impl Iterator<Item = Event> {
        self.steps.iter().filter_map(|step| match step {
            Step::Begin(event) => Some(*event),
            _ => None,
        })
    }

    /// Returns the values that this scenario has in each dimension.
    pub fn features(&self) -> BTreeSet<String> {
        let mut features = BTreeSet::from([
            format!("{:?}", self.topology),
            format!("{:?}", self.mode),
            format!("forced proxy: {}", self.is_proxy_forced),
            format!("abandoned flows: {}", self.abandoning.is_some()),
        ]);
        for flow in &self.flows {
            features.insert(format!("{:?}", flow.route));
            features.insert(format!("{:?} with sender {}", flow.kind, flow.sender));
        }
        features.extend(self.events().map(|event| match event {
            Event::Daemon(_, Signal::Term) if self.has_descriptor_store => {
                "Term with a descriptor store".into()
            }
            Event::Daemon(_, signal) => format!("{signal:?}"),
            Event::Host(_, change) => format!("{change:?}"),
            Event::FullDisk(_) => "FullDisk".into(),
            Event::Container(_, change) => format!("{change:?}"),
        }));
        features
    }

    /// Adds one to three events, which may overlap.
    fn add_steps(&mut self, random: &mut StdRng) {
        let mut ongoing: Vec<Event> = Vec::new();
        for _ in 0..one_of(random, &[1, 2, 2, 3, 3, 3]) {
            let event = self.random_event(random);
            for other in ongoing.clone() {
                if self.excludes(other, event) || random.random_ratio(1, 3) {
                    self.end(other, &mut ongoing);
                }
            }

            self.steps.push(Step::Begin(event));
            ongoing.push(event);
            // The longest wait outlasts the gateway's timeouts for offloaded UDP flows and for a lost address.
            let milliseconds = one_of(random, &[0, 0, 0, 0, 300, 300, 300, 1500, 1500, 12_000]);
            if milliseconds > 0 {
                self.steps.push(Step::Wait(Duration::from_millis(milliseconds)));
            }
        }

        ongoing.shuffle(random);
        while let Some(&event) = ongoing.first() {
            self.end(event, &mut ongoing);
        }
    }

    fn random_event(&self, random: &mut StdRng) -> Event {
        use ContainerChange::{
            Crash, ReplaceWithOtherMac, ReplaceWithSameMac, Restart, StopAndStart, StopForGood,
        };
        use HostChange::{
            AdditionalUplink, FirewallReload, NewIpv4Address, NewIpv6Prefix, ReplacedUplink, UnderlayDown,
            UplinkDown,
        };

        let host_changes = [
            NewIpv4Address,
            NewIpv6Prefix,
            AdditionalUplink,
            ReplacedUplink,
            UplinkDown,
            UnderlayDown,
            FirewallReload,
        ];
        let container_changes =
            [StopForGood, StopAndStart, Restart, Crash, Crash, ReplaceWithSameMac, ReplaceWithOtherMac];
        loop {
            let node = random.random_range(0..self.nodes());
            let event = match random.random_range(0..10) {
                0..3 => Event::Daemon(
                    node,
                    one_of(random, &[Signal::Term, Signal::Kill, Signal::Kill, Signal::Stop]),
                ),
                3..6 => Event::Host(node, one_of(random, &host_changes)),
                6 => Event::FullDisk(node),
                _ => Event::Container(random.random_range(0..2), one_of(random, &container_changes)),
            };

            let is_possible = match event {
                Event::Host(_, UnderlayDown) => self.nodes() == 2,
                Event::FullDisk(_) => !self.events().any(|earlier| earlier == event),
                Event::Container(number, _) => !self.is_stopped_for_good(number),
                _ => true,
            };
            if is_possible {
                return event;
            }
        }
    }

    pub fn is_stopped_for_good(&self, container: usize) -> bool {
        self.events().any(|event| event == Event::Container(container, ContainerChange::StopForGood))
    }

    /// Whether an ongoing event must end before the next one can begin.
    fn excludes(&self, ongoing: Event, next: Event) -> bool {
        match (ongoing, next) {
            (Event::Container(one, _), Event::Container(other, _))
            | (Event::Daemon(one, _), Event::Daemon(other, _) | Event::FullDisk(other)) => one == other,
            (_, Event::Container(_, ContainerChange::Restart)) => ongoing.prevents_starts(),
            (_, Event::Container(_, ContainerChange::Crash)) => false,
            (Event::Daemon(node, _), Event::Container(container, _)) => node == self.node_of(container),
            _ => ongoing == next,
        }
    }

    fn end(&mut self, event: Event, ongoing: &mut Vec<Event>) {
        if !ongoing.contains(&event) {
            return;
        }

        if matches!(event, Event::Container(..)) {
            for obstacle in ongoing.clone().into_iter().filter(|other| other.prevents_starts()) {
                self.end(obstacle, ongoing);
            }
        }
        ongoing.retain(|other| *other != event);
        self.steps.push(Step::End(event));
    }
}

impl Event {
    /// Whether a container may be unable to start during this event.
    fn prevents_starts(self) -> bool {
        matches!(self, Event::Daemon(..) | Event::FullDisk(_) | Event::Host(_, HostChange::UnderlayDown))
    }
}

impl Flow {
    fn random(random: &mut StdRng, routes: &[Route], port: u16) -> Flow {
        use State::{Blocked, Busy, HalfClosed, Idle, Unread, Waiting};

        let mut route = one_of(random, routes);
        let mut sender = one_of(random, &[CLIENT, SERVER]);
        let kind = match random.random_range(0..16) {
            0..9 => Kind::Tcp(one_of(random, &[Busy, Busy, Idle, Waiting, HalfClosed, Blocked, Unread])),
            9..15 => Kind::Udp {
                is_busy: random.random(),
                is_from_published_port: route == Route::Outbound && random.random(),
            },
            _ => {
                route = Route::Outbound;
                sender = CLIENT;
                Kind::Dns { is_external: random.random() }
            }
        };
        Flow {
            kind,
            route,
            container: random.random_range(0..2),
            is_ipv6: random.random(),
            port,
            sender,
            is_new: false,
        }
    }

    /// Returns the flow of the same kind that begins after the events. It needs another port if the old flow still uses its own.
    pub fn successor(&self) -> Flow {
        match self.kind {
            Kind::Tcp(_) => Flow { kind: Kind::Tcp(State::Idle), is_new: true, ..*self },
            _ => Flow { port: self.port + FLOWS, is_new: true, ..*self },
        }
    }

    pub fn has_published_port(&self) -> bool {
        matches!(self.route, Route::Published | Route::Relayed | Route::FromHost)
            || self.is_from_published_port()
    }

    pub fn is_from_published_port(&self) -> bool {
        matches!(self.kind, Kind::Udp { is_from_published_port: true, .. })
    }

    pub fn protocol(&self) -> &'static str {
        if matches!(self.kind, Kind::Tcp(_)) { "tcp" } else { "udp" }
    }
}

fn one_of<T: Copy>(random: &mut StdRng, all: &[T]) -> T {
    *all.choose(random).unwrap()
}

impl fmt::Display for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Flow { kind, route, container, port, .. } = self;
        let age = if self.is_new { "new" } else { "old" };
        let version = if self.is_ipv6 { 6 } else { 4 };
        let sender = ["client", "server"][self.sender];
        write!(f, "{age} {route:?} {kind:?} of c{container}, IPv{version}, port {port}, the {sender} sends")
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Scenario { seed, topology, mode, is_proxy_forced, has_firewall, abandoning, .. } = self;
        write!(
            f,
            "seed {seed}: {topology:?}, {mode:?}, forced proxy: {is_proxy_forced}, firewall: {has_firewall}, "
        )?;
        write!(f, "descriptor store: {}, ", self.has_descriptor_store)?;
        write!(f, "abandoning container: {abandoning:?}")?;
        self.steps.iter().try_for_each(|step| write!(f, "\n  {step:?}"))
    }
}
