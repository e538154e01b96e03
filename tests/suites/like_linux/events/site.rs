//! Two containers on one or two hosts, and an external machine. Either Linux or vswitch connects them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::thread;
use std::time::Duration;

use vswitch_needs::Need;
use vswitch_sys::netns::NetNs;
use vswitch_tests::lan::netns;
use vswitch_tests::name_server::NameServer;
use vswitch_tests::netns::{PATIENT_NEIGHBOR_S, set_neighbor_patience};
use vswitch_tests::outside::{SERVER, SILENT};
use vswitch_tests::{Cluster, Host, Outside};

use super::linux::Bridges;
use super::machines::{Uplinks, wait_for_uplink};
use super::scenario::{ContainerChange, Event, Flow, HostChange, Kind, Place, Route, Scenario, Step};
use super::streams;
use super::traffic::Traffic;
use super::vswitch::Daemons;

/// Numbers of abandoned flows, which exceed a container's limits in docs/limits.md.
const ABANDONED_CONNECTIONS: u16 = 1100;
const ABANDONED_UDP_PORTS: u16 = 2100;

pub struct Site<'a> {
    pub scenario: &'a Scenario,
    /// The network namespaces of the containers that run.
    containers: [Option<NetNs>; 2],
    /// Number of times that each container has had another MAC address.
    mac_changes: [u8; 2],
    uplinks: Vec<Uplinks>,
    switch: Switch<'a>,
    _names: NameServer,
    outside: Outside,
}

enum Switch<'a> {
    Linux { bridges: Bridges<'a>, _underlay: Cluster },
    Vswitch(Daemons<'a>),
}

pub fn container_addresses(container: usize) -> [IpAddr; 2] {
    addresses(200 + container as u8)
}

/// Returns the addresses of a node's bridge. With vswitch, all nodes use those of the first node.
pub fn gateway_addresses(node: usize) -> [IpAddr; 2] {
    addresses(1 + node as u8)
}

fn addresses(last: u8) -> [IpAddr; 2] {
    [Ipv4Addr::new(10, 9, 0, last).into(), Ipv6Addr::new(0xfd09, 0, 0, 0, 0, 0, 0, last.into()).into()]
}

impl<'a> Site<'a> {
    pub fn linux(scenario: &'a Scenario) -> Site<'a> {
        Site::new(scenario, |underlay, hosts| Switch::Linux {
            bridges: Bridges::new(scenario, hosts),
            _underlay: underlay,
        })
    }

    pub fn vswitch(scenario: &'a Scenario) -> Site<'a> {
        let site =
            Site::new(scenario, |cluster, hosts| Switch::Vswitch(Daemons::new(scenario, cluster, hosts)));
        site.daemons().wait_until_ready();
        site
    }

    fn new(scenario: &'a Scenario, connect: impl FnOnce(Cluster, Vec<Host>) -> Switch<'a>) -> Site<'a> {
        Need::Installed("nft").require();
        let outside = Outside::new();
        let names = NameServer::start(&outside, SERVER[0]);
        let cluster = Cluster::without_daemons();

        let mut hosts = Vec::new();
        let mut uplinks = Vec::new();
        for node in 0..scenario.nodes() {
            let host = if scenario.nodes() == 2 { cluster.plug(node) } else { Host::new() };
            uplinks.push(Uplinks::connect(node, &host, outside.router()));
            hosts.push(host);
        }

        let switch = connect(cluster, hosts);
        if matches!(switch, Switch::Linux { .. }) {
            for container in 0..2 {
                names.add(&format!("c{container}"), &container_addresses(container));
            }
        }

        let mut site = Site {
            scenario,
            containers: [None, None],
            mac_changes: [0; 2],
            uplinks,
            switch,
            _names: names,
            outside,
        };
        for container in 0..2 {
            site.start_container(container, ContainerChange::ReplaceWithSameMac);
        }
        site.wait_for_uplinks();
        site
    }

    pub fn daemons(&self) -> &Daemons<'a> {
        let Switch::Vswitch(daemons) = &self.switch else { panic!("Linux has no daemons") };
        daemons
    }

    /// Calls `action` in a network namespace. Returns `None` for a container that does not run.
    pub fn inside<T: Send>(&self, place: Place, action: impl FnOnce() -> T + Send) -> Option<T> {
        let path = match place {
            Place::Outside => self.outside.netns(),
            Place::Host(node) => netns(self.switch.host(node)),
            Place::Container(container) => {
                return Some(self.containers[container].as_ref()?.run(action).unwrap());
            }
        };
        Some(vswitch_tests::netns::inside(&path, action))
    }

    /// Whether all containers that a flow needs are running.
    pub fn can_carry(&self, flow: &Flow) -> bool {
        let needs_both = flow.route == Route::Neighbor || flow.kind == Kind::Dns { is_external: false };
        self.containers[flow.container].is_some()
            && (!needs_both || self.containers[1 - flow.container].is_some())
    }

    /// Returns the address to which a flow's client sends.
    pub fn target(&self, flow: &Flow) -> SocketAddr {
        let family = usize::from(flow.is_ipv6);
        let is_linux = matches!(self.switch, Switch::Linux { .. });
        let node = self.scenario.gateway_of(flow).unwrap_or_default();
        let gateway = gateway_addresses(if is_linux { node } else { 0 })[family];
        if let Kind::Dns { .. } = flow.kind {
            return SocketAddr::new(if is_linux { SERVER[0] } else { gateway }, 53);
        }

        let ip = match flow.route {
            Route::Outbound => SERVER[family],
            Route::Published | Route::Relayed | Route::FromHost => self.uplinks[node].address(flow.is_ipv6),
            Route::ToHost => gateway,
            Route::Neighbor => container_addresses(1 - flow.container)[family],
        };
        SocketAddr::new(ip, flow.port)
    }

    /// Sends a datagram to a silent peer from each of many ports, if the scenario has abandoned flows.
    pub fn abandon_datagrams(&self) {
        self.abandon(ABANDONED_UDP_PORTS, |port| {
            UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap().send_to(b"?", (SILENT[0], port)).unwrap();
        });
    }

    /// Begins many connections to silent peers and gives them up, if the scenario has abandoned flows.
    pub fn abandon_connections(&self) {
        self.abandon(ABANDONED_CONNECTIONS, |port| drop(streams::begin_connection((SILENT[0], port).into())));
    }

    fn abandon(&self, count: u16, attempt: fn(u16)) {
        let Some(container) = self.scenario.abandoning else { return };
        self.inside(Place::Container(container), || {
            for number in 0..count {
                attempt(10_000 + number);
                // The pauses keep the queues on the way from overflowing.
                if number % 50 == 0 {
                    thread::sleep(Duration::from_millis(20));
                }
            }
        });
    }

    pub fn perform(&mut self, step: Step, traffic: &Traffic) {
        match (step, &mut self.switch) {
            (Step::Begin(Event::Host(node, HostChange::FirewallReload)), switch) => switch.load_rules(node),
            (Step::Begin(Event::Host(node, change)), switch) => {
                self.uplinks[node].begin(change, switch.host(node), self.outside.router());
            }
            (Step::End(Event::Host(node, change)), switch) => {
                self.uplinks[node].end(change, switch.host(node));
            }
            (Step::Begin(Event::Container(container, change)), _) => {
                self.stop_container(container, change, traffic);
            }
            (Step::End(Event::Container(_, ContainerChange::StopForGood)), _) => {}
            (Step::End(Event::Container(container, change)), _) => self.start_container(container, change),
            (Step::Begin(event), Switch::Vswitch(daemons)) => daemons.begin(event),
            (Step::End(event), Switch::Vswitch(daemons)) => daemons.end(event),
            (Step::Wait(_), _) | (_, Switch::Linux { .. }) => {}
        }
    }

    fn stop_container(&mut self, container: usize, change: ContainerChange, traffic: &Traffic) {
        // The kernel closes a program's sockets before anything else learns of its exit.
        traffic.close_sockets(self.scenario, container);
        self.containers[container] = None;
        match &self.switch {
            Switch::Linux { bridges, .. } => bridges.stop(container),
            Switch::Vswitch(daemons) => daemons.stop(container, change),
        }
    }

    fn start_container(&mut self, container: usize, change: ContainerChange) {
        if change == ContainerChange::ReplaceWithOtherMac {
            self.mac_changes[container] += 1;
        }

        let mac = format!("02:00:00:09:0{container}:0{}", self.mac_changes[container]);
        let netns = match &mut self.switch {
            Switch::Linux { bridges, .. } => bridges.start(container, &mac),
            Switch::Vswitch(daemons) => daemons.start(container, change, &mac),
        };
        self.containers[container] = Some(open_patient(&netns));
    }

    pub fn wait_for_uplinks(&self) {
        for node in 0..self.scenario.nodes() {
            wait_for_uplink(self.switch.host(node));
        }
    }
}

fn open_patient(netns: &Path) -> NetNs {
    set_neighbor_patience(netns, PATIENT_NEIGHBOR_S);
    NetNs::open(netns).unwrap()
}

impl Switch<'_> {
    fn host(&self, node: usize) -> &Host {
        match self {
            Switch::Linux { bridges, .. } => &bridges.hosts[node],
            Switch::Vswitch(daemons) => &daemons.cluster.labs[node],
        }
    }

    fn load_rules(&self, node: usize) {
        match self {
            Switch::Linux { bridges, .. } => bridges.load_rules(node),
            Switch::Vswitch(daemons) => daemons.load_rules(node),
        }
    }
}
