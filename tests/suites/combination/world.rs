//! The real machines, on which the steps of a script run.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use vswitch_netlink::Present;
use vswitch_proto::api::{self, ClusterToken, Node, NodeState};
use vswitch_proto::id::MacAddr;
use vswitch_sys::netns::NetNs;
use vswitch_tests::cluster::address;
use vswitch_tests::lan::{Lan, ROUTER, netns};
use vswitch_tests::name_server::NameServer;
use vswitch_tests::process::Process;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Host, Lab};

use super::checks::{self, Baseline, Wiretap};
use super::commands::{Command, TOKEN_FILE, WRITE_IMPAIRMENT_FILES, first_name};
use super::guest::Card;
use super::hosts::{self, HOSTS, HostId, Hosts, OUTSIDER};
use super::model::{
    Container, ContainerId, ContainerKind, Endpoint, Impairment, Model, NetworkId, Serial, ipv4,
};
use super::rig::Rig;
use super::script::{Eviction, Step};
use super::vm::Vm;
use crate::gateway::client_addresses::{DUMMY, SECOND_DUMMY};

/// The destinations of the rule that comes with each delay.
const RULE: &str = "--to=10.0.0.0/8";

/// Exit codes of `vswitchctl`.
const NOT_FOUND: i32 = 3;
const CONFLICT: i32 = 4;
const NO_QUORUM: i32 = 5;

/// An interface as it was right after the command that created it. No later step may change any of this.
pub struct Interface {
    pub name: String,
    pub index: u32,
    pub mac: MacAddr,
    /// Addresses at which the other endpoints of the network reach the interface, IPv4 first.
    pub addresses: Vec<IpAddr>,
    /// Address that the test added, and that vswitchd would not restore if it replaced the interface.
    pub own_address: IpAddr,
    _card: Option<Card>,
}

pub struct World {
    pub model: Model,
    /// The interfaces of the model's endpoints.
    pub interfaces: BTreeMap<Serial, Interface>,
    /// Path of each running container's network namespace on its host, by the serial number of the container's start.
    namespaces: BTreeMap<Serial, String>,
    /// Moving average of the time that a command takes on this machine.
    command_time: Duration,
    pub checks_done: usize,
    pub baselines: Vec<Baseline>,
    pub wiretap: Wiretap,
    pub rig: Option<(HostId, Rig)>,
    pub vm: Option<Vm>,
    /// The idle leases of each host before the latest network was created.
    idle_before: [BTreeSet<Vec<u8>>; 3],
    _name_server: NameServer,
    pub outsider: Host,
    pub lan: Lan,
}

/// Starts the LAN's DHCP server without any leases. Containers renew their leases every few seconds, and must keep their addresses.
fn restart_dhcp_server(lan: &mut Lan) {
    let name_server = format!("--dhcp-option=option:dns-server,{}", address(OUTSIDER));
    lan.serve_with("10.8.0.100,10.8.0.149", &[&name_server, "--dhcp-option=option:T1,5"]);
}

impl World {
    /// Starts the hosts, and joins them in a cluster.
    pub fn start(hosts: Hosts) -> World {
        let mut lan = Lan::new();
        restart_dhcp_server(&mut lan);
        let outsider = hosts::plug(&lan, OUTSIDER);
        let name_server = NameServer::start_within(&netns(&outsider), address(OUTSIDER).into());
        hosts.start(&mut lan);
        let mut world = World {
            model: Model::new(hosts),
            interfaces: BTreeMap::new(),
            namespaces: BTreeMap::new(),
            command_time: Duration::ZERO,
            checks_done: 0,
            baselines: Vec::new(),
            wiretap: Wiretap::attach(&lan),
            rig: None,
            vm: None,
            idle_before: Default::default(),
            _name_server: name_server,
            outsider,
            lan,
        };
        world.lab(0).ok(&["cluster", "init"]);
        world.model.members = [0].into();
        HOSTS[1..].iter().for_each(|host| world.perform(&Step::Run(Command::Join(*host))));
        world.baselines = world.lan.cluster.labs.iter().map(Baseline::of).collect();
        let with_fast_path = HOSTS.into_iter().find(|host| hosts.variants[*host].has_veth);
        world.rig = with_fast_path.map(|host| (host, Rig::build(world.lab(host))));
        world
    }

    pub fn lab(&self, host: HostId) -> &Lab {
        self.lan.host(host)
    }

    /// Returns the path of a running container's network namespace on its host.
    pub fn namespace_on_host(&self, id: ContainerId) -> &str {
        &self.namespaces[&self.model.containers[&id].run.unwrap()]
    }

    /// Returns the path of a running container's network namespace, as the test sees it.
    pub fn netns(&self, id: ContainerId) -> PathBuf {
        self.lab(self.model.containers[&id].host).path(self.namespace_on_host(id))
    }

    /// Reads the interfaces of a running container from the kernel.
    pub fn present(&self, id: ContainerId) -> anyhow::Result<Vec<Present>> {
        Ok(vswitch_netlink::present(&NetNs::open(&self.netns(id))?)?)
    }

    pub fn interface(&self, endpoint: Endpoint<'_>) -> &Interface {
        &self.interfaces[&endpoint.link.serial]
    }

    pub fn get<T: serde::de::DeserializeOwned>(&self, host: HostId, path: &str) -> anyhow::Result<T> {
        self.lab(host).http("GET", &format!("/v1/{path}"), "").decoded()
    }

    /// Returns the switch port of an endpoint.
    pub fn port(&self, endpoint: Endpoint<'_>) -> anyhow::Result<api::Port> {
        let Endpoint { container, network, .. } = endpoint;
        let ports: Vec<api::Port> = self.get(container.host, "ports")?;
        let is_match = |port: &api::Port| {
            port.container.as_str() == container.name && port.network.as_str() == network.name
        };
        ports
            .into_iter()
            .find(is_match)
            .with_context(|| format!("{} has no port in {}", container.name, network.name))
    }

    pub fn perform(&mut self, step: &Step) {
        match step {
            Step::Run(command) => {
                if matches!(command, Command::CreateNetwork(_)) {
                    self.idle_before = HOSTS.map(|host| self.lab(host).idle_leases());
                }
                self.prepare(command);
                let start = Instant::now();
                self.run(command, false);
                self.command_time = (self.command_time * 3 + start.elapsed()) / 4;
            }
            Step::Crash(command, percent) => {
                self.prepare(command);
                self.crash(command, self.command_time * *percent / 100);
            }
            Step::AwaitSpares => {
                for host in HOSTS {
                    let networks = self.model.used_overlays().iter().filter(|(of, _)| *of == host).count();
                    self.lab(host).wait_for_spares(networks);
                    // `wait_for_spares` also counts the spares of removed networks, so wait for eight new IDs.
                    let added = || self.lab(host).idle_leases().difference(&self.idle_before[host]).count();
                    wait_until("the latest network has spare addresses", added, |count| *count >= 8);
                }
            }
            Step::Inject(fault) => {
                restart_dhcp_server(&mut self.lan);
                fault.inject(&mut self.lan.cluster);
            }
            Step::AwaitDetection => self.wait_for_detection(),
            Step::CheckRelay(network) => checks::relay_carries_traffic(self, *network),
            Step::Evict(host, eviction) => self.evict(*host, *eviction),
            Step::Heal => {
                checks::send_secrets(self);
                checks::avoid_the_failed_host(self);
                self.model.fault.unwrap().heal(&mut self.lan.cluster);
            }
            Step::Check => {
                checks::everything(self);
                self.checks_done += 1;
            }
        }
        step.apply(&mut self.model);
        if let Step::Run(command) | Step::Crash(command, _) = step {
            self.follow_model();
            if matches!(command, Command::Leave(_) | Command::Join(_) | Command::JoinBehindNat(_)) {
                eventually("the cluster settles", || checks::membership(self));
            }
        }
    }

    /// Does what a user has to do before a command.
    fn prepare(&self, command: &Command) {
        let lab = self.lab(command.host(&self.model));
        match command {
            Command::Create { kind: ContainerKind::Adopted | ContainerKind::Guest, .. } => {
                lab.sh(&format!("ip netns add {}", first_name(self.model.next_container)));
            }
            // A delay applies to both directions, and the step's own command is for the outbound one.
            Command::Impair(container, network, impairment) => {
                lab.sh(WRITE_IMPAIRMENT_FILES);
                let line = command.line(&self.model) + "/in";
                let words: Vec<&str> = line.split(' ').collect();
                let inbound = words[words.len() - 1];
                let outbound = inbound.trim_end_matches("/in");
                if *impairment == Some(Impairment::Delay) {
                    lab.ok(&words);
                    lab.ok(&["impair", "set", outbound, RULE, "--delay=1ms", "--rate=1gbit", "--queue=16mb"]);
                } else {
                    lab.ctl(&["impair", "rm", inbound]);
                    lab.ctl(&["impair", "rm", outbound, RULE]);
                }
                partition_and_heal(lab, outbound);
                partition_both_ways_and_heal(lab, &self.model, *container, *network);
            }
            Command::Join(host) | Command::JoinBehindNat(host) => {
                hosts::set_nat(lab, matches!(command, Command::JoinBehindNat(_)));
                self.write_token(*host);
            }
            _ => {}
        }
        // Leases are released in the background. Until then, they keep a wire full, and a network or a node in use.
        if self.model.fault.is_none() {
            eventually("all nodes know the networks and their endpoints", || checks::networks(self));
        }
    }

    /// Gives a command, which must succeed. It is repeated while the cluster elects a leader. `is_repeated` says that an earlier
    /// attempt may have taken effect.
    fn run(&self, command: &Command, mut is_repeated: bool) {
        let (lab, line) = (self.lab(command.host(&self.model)), command.line(&self.model));
        eventually("the cluster has a quorum", || {
            if is_repeated && matches!(command, Command::Create { .. }) {
                // The container may exist without having started.
                let removed = lab.ctl(&["rm", "-f", &first_name(self.model.next_container)]);
                assert!([0, NOT_FOUND].contains(&removed.code), "{removed:?}");
                if self.model.fault.is_none() {
                    checks::networks(self)?;
                }
            }
            let output = lab.ctl(&line.split(' ').collect::<Vec<_>>());
            // The checks will show whether the earlier attempt really had the whole effect.
            let was_done = is_repeated && exit_codes_if_done(command, &self.model).contains(&output.code);
            assert!(output.code == 0 || output.code == NO_QUORUM || was_done, "{line}: {output:?}");
            is_repeated = true;
            ensure!(output.code != NO_QUORUM, "{line}: {output:?}");
            Ok(())
        });
    }

    fn crash(&mut self, command: &Command, delay: Duration) {
        let (host, line) = (command.host(&self.model), command.line(&self.model));
        let lab = &mut self.lan.cluster.labs[host];
        let mut client =
            Process::spawn(lab, &["vswitchctl"].into_iter().chain(line.split(' ')).collect::<Vec<_>>());
        thread::sleep(delay);
        lab.kill9();
        lab.start();
        let is_acknowledged = client.wait() == 0;
        eventually("the cluster settles", || checks::membership(self));
        // Check before the command is repeated, which could hide a start that was left unfinished.
        eventually("containers run their commands", || checks::commands_run(self.lab(host)));
        if !is_acknowledged {
            self.run(command, true);
        }
    }

    /// Takes a host out of the cluster and joins it again. Its containers must keep their interfaces, and send nothing unencrypted.
    fn evict(&mut self, host: HostId, eviction: Eviction) {
        let other = (host + 1) % HOSTS.len();
        if matches!(eviction, Eviction::Lost) {
            let token = |lab: &Lab| lab.ok_again(&["cluster", "token", "show", "-q"]);
            let old_token = token(self.lab(other));
            self.lab(other).ok(&["node", "rm", "--lost", &format!("host{host}")]);
            assert_ne!(token(self.lab(other)), old_token);
            checks::send_secrets(self);
        }

        self.lab(host).ok(&["cluster", "leave", "--force"]);
        self.model.members.remove(&host);
        eventually("the cluster settles", || checks::membership(self));
        checks::send_secrets(self);
        self.wiretap.check(self);

        let join = Command::Join(host);
        self.write_token(host);
        self.run(&join, false);
        join.apply(&mut self.model);
        eventually("the cluster settles", || checks::membership(self));
        eventually("the endpoints have their leases again", || checks::networks(self));
    }

    fn write_token(&self, host: HostId) {
        let member = *self.model.voters().next().unwrap();
        let token: ClusterToken =
            eventually("there is a token", || self.get(member, "cluster/token?role=voter"));
        fs::write(self.lab(host).path(TOKEN_FILE), token.token.0).unwrap();
    }

    fn wait_for_detection(&self) {
        let observer = HOSTS.into_iter().find(|host| self.model.has_quorum(*host)).unwrap();
        eventually("a node is reported as down", || {
            let nodes: Vec<Node> = self.get(observer, "nodes")?;
            ensure!(nodes.iter().any(|node| node.state == NodeState::Down), "{nodes:?}");
            Ok(())
        });
    }

    /// Records the namespaces and interfaces that a command has created, and forgets those that it has removed.
    fn follow_model(&mut self) {
        let model = self.model.clone();
        for (id, container) in model.running() {
            let lab = self.lan.host(container.host);
            self.namespaces.entry(container.run.unwrap()).or_insert_with(|| match container.kind {
                ContainerKind::Host => "/proc/1/ns/net".into(),
                ContainerKind::Adopted | ContainerKind::Guest => format!("/run/netns/{}", first_name(id)),
                _ => format!("/proc/{}/ns/net", lab.inspect(&container.name).state.pid),
            });
        }
        let serials: BTreeSet<Serial> = model.endpoints().map(|endpoint| endpoint.link.serial).collect();
        let mut is_changed = self.interfaces.keys().any(|serial| !serials.contains(serial));
        self.interfaces.retain(|serial, _| serials.contains(serial));
        for endpoint in model.endpoints() {
            if !self.interfaces.contains_key(&endpoint.link.serial) {
                self.interfaces.insert(endpoint.link.serial, self.set_up(endpoint));
                is_changed = true;
            }
        }
        let guests =
            model.running().filter(|(_, container)| is_changed && container.kind == ContainerKind::Guest);
        guests.for_each(|(id, _)| self.set_default_routes(id));
    }

    /// Configures a new interface as its user would.
    fn set_up(&self, endpoint: Endpoint<'_>) -> Interface {
        let Endpoint { id, container, network, link } = endpoint;
        let port = eventually("the new endpoint has a port", || self.port(endpoint));
        let (name, mut mac) = (port.interface, port.mac);
        let mut addresses: Vec<IpAddr> =
            port.ipv4.map(IpAddr::V4).into_iter().chain(port.ipv6.map(IpAddr::V6)).collect();
        let mut script = String::new();
        let card = (container.kind == ContainerKind::Guest).then(|| {
            let lab = self.lab(container.host);
            let socket = lab.endpoint(&container.name, &network.name).socket.unwrap().path;
            script += &format!("link set {name} address {mac} mtu {} up\n", port.mtu);
            for address in &addresses {
                let suffix = if address.is_ipv6() { "64 nodad" } else { "24" };
                script += &format!("address add dev {name} {address}/{suffix}\n");
            }
            Card::plug(&self.netns(id), &name, lab.path(socket))
        });
        let [high, low] = u16::try_from(link.serial).unwrap().to_be_bytes();
        if network.is_wire() {
            addresses.push(ipv4(link.network, id + 1).into());
            script += &format!("address add {}/24 dev {name}\n", addresses[0]);
            // Users may change the MAC address on a wire, for example for a bond.
            if container.kind == ContainerKind::Plain && link.serial % 2 == 0 {
                mac = MacAddr([2, 0xaa, 0, 0, high, low]);
                script += &format!("link set {name} address {mac}\n");
            }
        }
        let own_address = Ipv4Addr::new(198, 18, high, low).into();
        script += &format!("address add {own_address}/32 dev {name}\n");
        let index = eventually("the new interface exists", || {
            let found = self.present(id)?.into_iter().find(|present| present.link.name == name);
            Ok(found.with_context(|| format!("{} has no {name}", container.name))?.link.index)
        });
        self.run_ip(id, &script);
        Interface { name, index, mac, addresses, own_address, _card: card }
    }

    /// Gives a guest the default routes that DHCP and router advertisements would: those of its first suitable card. It also gets
    /// the routes to the dummy addresses of the cards that published ports forward to.
    fn set_default_routes(&self, guest: ContainerId) {
        let mut cards: Vec<Endpoint<'_>> =
            self.model.endpoints().filter(|endpoint| endpoint.id == guest).collect();
        cards.retain(|card| card.network.has_nat() || card.network.is_lan());
        cards.sort_by_key(|card| &self.interface(*card).name);
        let router4 = cards
            .first()
            .map(|card| if card.network.is_lan() { ROUTER } else { ipv4(card.link.network, 1) }.to_string());
        let router6 = cards
            .iter()
            .find(|card| card.network.has_ipv6)
            .map(|card| format!("fd10:{}::1", card.link.network));
        let mut script: String = router4
            .iter()
            .chain(&router6)
            .map(|gateway| format!("route replace default via {gateway}\n"))
            .collect();

        cards.retain(|card| card.network.has_nat());
        let second = cards.iter().position(|card| card.network.is_cluster_wide()).filter(|index| *index > 0);
        for (index, [dummy4, dummy6]) in [(Some(0), DUMMY), (second, SECOND_DUMMY)] {
            let Some(card) = index.and_then(|index| cards.get(index)) else { continue };
            script += &format!("route replace {dummy4} via {}\n", ipv4(card.link.network, 1));
            if card.network.has_ipv6 {
                script += &format!("route replace {dummy6} via fd10:{}::1\n", card.link.network);
            }
        }
        self.run_ip(guest, &script);
    }

    /// Runs lines of ip(8) in a container's network namespace.
    fn run_ip(&self, id: ContainerId, script: &str) {
        let namespace = format!("--net={}", self.namespace_on_host(id));
        let lab = self.lab(self.model.containers[&id].host);
        lab.run_with_input(&["nsenter", &namespace, "ip", "-batch", "-"], script.as_bytes())
            .succeeded(script);
    }
}

/// Returns the exit codes with which a command can fail if it has already taken effect.
fn exit_codes_if_done(command: &Command, model: &Model) -> &'static [i32] {
    let is_host_with_one_network =
        |container: &Container| container.kind == ContainerKind::Host && container.links.len() == 1;

    match command {
        // Once the host has left its last network, a second change removes its record.
        Command::Disconnect(id, _) if is_host_with_one_network(&model.containers[id]) => {
            &[CONFLICT, NOT_FOUND]
        }
        Command::CreateNetwork(_)
        | Command::Connect(..)
        | Command::Disconnect(..)
        | Command::Publish(..)
        | Command::Join(_)
        | Command::JoinBehindNat(_) => &[CONFLICT],
        Command::RemoveNetwork(..) | Command::Remove(_) | Command::Rename(..) | Command::Unpublish(..) => {
            &[NOT_FOUND]
        }
        _ => &[],
    }
}

/// Sets and removes a partition without naming an interface. It must cover `link`, and the checks then find any rule that it has
/// changed or left behind.
fn partition_and_heal(lab: &Lab, link: &str) {
    let (container, network) = link.split_once(':').unwrap();
    lab.ok(&["impair", "set", container, "--to=192.0.2.0/24", "--loss=100%"]);

    let rules = lab.ok(&["impair", "ls", "--format={{.network}} {{.to}}"]);
    let covers_link = |row: &str| row.starts_with(&format!("{network} ")) && row.contains("192.0.2.0/24");
    assert!(rules.lines().any(covers_link), "{link}: {rules}");

    lab.ok(&["impair", "rm", container, "--to=192.0.2.0/24"]);
}

/// Whether both containers have wires, but share none. The daemon refuses to partition them if other containers connect those wires.
fn may_be_routed(model: &Model, one: &Container, other: &Container) -> bool {
    let wires = |container: &Container| -> BTreeSet<NetworkId> {
        container.links.iter().map(|link| link.network).filter(|id| model.networks[id].is_wire()).collect()
    };
    let ones = wires(one);
    let others = wires(other);
    !ones.is_empty() && !others.is_empty() && ones.is_disjoint(&others)
}

/// Sets and removes a partition between a container and each other one that its host has in a network.
fn partition_both_ways_and_heal(lab: &Lab, model: &Model, id: ContainerId, network: NetworkId) {
    let container = &model.containers[&id];
    let mut peers = Vec::new();
    for (other_id, other) in &model.containers {
        let is_neighbor = *other_id != id && other.host == container.host && other.link(network).is_some();
        if is_neighbor && !may_be_routed(model, container, other) {
            peers.push(other.reference());
        }
    }

    let network = &model.networks[&network];
    if peers.is_empty() || network.is_wire() {
        return;
    }

    let pairs = [container.reference(), "--to", &peers.join(","), "--both-ways"];
    lab.ok(&[&["impair", "set", "--loss=100%"][..], &pairs].concat());

    let rules =
        lab.ok(&["impair", "ls", "--format={{if .to}}{{.container}}:{{.network}} {{.loss_ppm}}{{end}}"]);
    let count = |sender: &str| {
        rules.lines().filter(|row| *row == format!("{sender}:{} 1000000", network.name)).count()
    };
    assert_eq!(count(container.reference()), peers.len(), "{rules}");
    assert!(peers.iter().all(|peer| count(peer) == 1), "{peers:?}: {rules}");

    lab.ok(&[&["impair", "rm"][..], &pairs].concat());
}
