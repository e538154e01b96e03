//! Describes a cluster and its faults, draws such descriptions from a seed, and builds the cluster.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Instant;

use vswitch_proto::command::{
    Attachment, Command, ContainerKind, CreateContainer, LabSpec, NewEndpoint, NodeInfo, Protocol,
    PublishMode, PublishedPort, Role, SharedChange,
};
use vswitch_proto::id::EndpointId;
use vswitch_proto::stored;
use vswitch_state::State;
use vswitch_state::replicas::Outages;
use vswitch_state::shared::testing::{Fleet, info, into};
use vswitch_state::testing::{Lab, pool};

use crate::cluster::{Cluster, FOUNDER};
use crate::node::{Daemon, Node, id};
use crate::underlay::{ALL_PORTS, ENCRYPTED_PORT, Host, Port, UDP_PORTS, Underlay};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Site {
    /// A reachable host with containers in the encrypted and the unencrypted network.
    Server,
    /// A reachable host with containers only in the encrypted network. It still has a lease in the other one.
    Learner,
    /// A host whose firewall accepts only replies.
    Firewalled,
    Home,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Client {
    /// Sends to all other nodes every second.
    Busy,
    /// Resolves the shared name every second, and sends only to the addresses that it gets.
    FollowsDns,
    Quiet,
}

#[derive(Debug, Clone, Copy)]
pub struct Machine {
    pub site: Site,
    pub client: Client,
    pub has_replica: bool,
    /// Whether the host returns no VXLAN echo requests.
    pub lacks_echoes: bool,
    /// See [`Host::has_privacy_address`].
    pub has_privacy_address: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Drops the packets from the first host to these ports of the second.
    Block(usize, usize, &'static [Port]),
    /// Drops all packets to these ports of a host.
    BlockAll(usize, &'static [Port]),
    /// Replaces the ports on which a host accepts only replies.
    Firewall(usize, &'static [Port]),
    Unplug(usize),
    Pause(usize),
    Reboot(usize),
    /// Restarts a daemon at the beginning of the episode.
    Restart(usize),
    /// Restarts a daemon at the end of the episode, which is between the two moves of a host that travels.
    RestartLater(usize),
    /// Makes the health check of a host's replicas fail.
    Unhealthy(usize),
    /// Stops a host's replicas without the knowledge of the cluster's state.
    StopReplicas(usize),
    /// Moves a host behind another router.
    Travel(usize),
    /// Moves a host from behind its router into the network of the servers.
    Visit(usize),
    /// Gives a host a new address, which it keeps.
    Renumber(usize),
}

impl Fault {
    pub fn affects_tcp(self) -> bool {
        match self {
            Fault::Block(_, _, ports) | Fault::BlockAll(_, ports) | Fault::Firewall(_, ports) => {
                ports.contains(&Port::Tcp)
            }
            Fault::Restart(_) | Fault::RestartLater(_) | Fault::StopReplicas(_) | Fault::Unhealthy(_) => {
                false
            }
            _ => true,
        }
    }

    /// Returns the host that the fault gives another address.
    pub fn moved_host(self) -> Option<usize> {
        match self {
            Fault::Travel(host) | Fault::Visit(host) | Fault::Renumber(host) => Some(host),
            _ => None,
        }
    }
}

/// Faults that begin and end together.
#[derive(Debug, Clone)]
pub struct Episode {
    pub faults: Vec<Fault>,
    pub seconds: u32,
}

#[derive(Debug, Clone)]
pub struct Scenario {
    pub machines: Vec<Machine>,
    /// Number of voters, which are the first machines.
    pub voters: usize,
    /// Whether the replicas share a cluster-wide port in the encrypted network.
    pub shares_port: bool,
    /// Whether the founder has a container with a cluster-wide port in the unencrypted network.
    pub has_port: bool,
    /// Whether a host gets its new address before it has noticed the loss of its leader.
    pub moves_quickly: bool,
    /// Whether the hosts have IPv6 addresses instead of IPv4 addresses.
    pub has_ipv6: bool,
    pub episodes: Vec<Episode>,
}

/// SplitMix64.
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) as usize % bound
    }

    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    fn fault(&mut self, machines: &[Machine], voters: usize) -> Fault {
        let host = self.below(machines.len());
        let other = (host + 1 + self.below(machines.len() - 1)) % machines.len();
        let ports = self.pick(&[
            &[Port::Tcp][..],
            &[Port::Tcp],
            &[Port::Encrypted],
            &[Port::Vxlan],
            UDP_PORTS,
            ALL_PORTS,
        ]);
        let site = machines[host].site;

        match self.below(18) {
            0..5 if site == Site::Firewalled => Fault::Firewall(host, self.pick(&[&[][..], UDP_PORTS])),
            0 | 1 => Fault::Firewall(host, ports),
            5 => Fault::Unplug(host),
            6 => Fault::Pause(host),
            7 => Fault::Reboot(host),
            8 => Fault::StopReplicas(host),
            15 | 16 if site == Site::Home => Fault::Visit(host),
            9 | 15 if host >= voters => Fault::Travel(host),
            15 | 16 if host < voters => Fault::Reboot(FOUNDER),
            17 => Fault::Unhealthy(host),
            10 if host != FOUNDER => Fault::Renumber(host),
            13 => Fault::Restart(host),
            11 | 12 => Fault::BlockAll(host, ports),
            _ => Fault::Block(other, host, ports),
        }
    }
}

impl Scenario {
    pub fn from_seed(seed: u64) -> Scenario {
        let mut random = Random(seed);
        let mut machines = Vec::new();
        for _ in 0..random.pick(&[3, 3, 4, 4, 5, 6]) {
            machines.push(Machine {
                site: random.pick(&[
                    Site::Server,
                    Site::Learner,
                    Site::Learner,
                    Site::Firewalled,
                    Site::Home,
                ]),
                client: random.pick(&[Client::Busy, Client::FollowsDns, Client::Quiet, Client::Quiet]),
                has_replica: random.below(3) > 0,
                lacks_echoes: random.below(4) == 0,
                has_privacy_address: false,
            });
        }

        let voters = if machines.len() > 3 { random.pick(&[1, 3]) } else { 1 };
        machines[..voters].iter_mut().for_each(|machine| machine.site = Site::Server);
        // A learner gives up the founder's port if it gets no echoes.
        machines[FOUNDER].lacks_echoes = false;

        let mut episodes = Vec::new();
        for _ in 0..1 + random.below(2) {
            let mut faults: Vec<_> =
                (0..random.pick(&[1, 1, 2, 3])).map(|_| random.fault(&machines, voters)).collect();
            if let Some(host) = faults[0].moved_host().filter(|_| random.below(2) == 0) {
                faults.push(Fault::RestartLater(host));
            }
            episodes.push(Episode { faults, seconds: 1 + random.below(90) as u32 });
        }

        let mut scenario = Scenario {
            machines,
            voters,
            shares_port: random.below(2) == 0,
            has_port: random.below(3) == 0,
            moves_quickly: random.below(2) == 0,
            has_ipv6: random.below(3) == 0,
            episodes,
        };
        for machine in &mut scenario.machines {
            machine.has_privacy_address = random.below(2) == 0;
        }
        scenario
    }

    /// Returns an address in the hosts' IP version. With IPv6, each /24 of IPv4 becomes a /64.
    pub fn address(&self, octets: [u8; 4]) -> IpAddr {
        if !self.has_ipv6 {
            return octets.into();
        }

        let [a, b, c, host] = octets.map(u16::from);
        Ipv6Addr::new(0x2001, 0xdb8, a << 8 | b, c, 0, 0, 0, host).into()
    }

    /// Returns the state of the cluster without networks.
    pub fn found(&self) -> Fleet {
        let mut fleet = Fleet::default();
        for number in 1..=self.machines.len() as u8 {
            let vtep = self.address([192, 0, 2, number]);
            let info = NodeInfo { address: (vtep, ENCRYPTED_PORT).into(), vtep, ..info(number) };
            fleet.add(info, Role::Voter).unwrap();
        }

        fleet.apply(id(FOUNDER), SharedChange::RaiseLevel { level: stored::newest() }).unwrap();
        for voter in 1..self.voters {
            fleet.apply(id(FOUNDER), SharedChange::SetRole { node: id(voter), role: Role::Voter }).unwrap();
        }
        fleet
    }

    pub fn build(&self) -> Cluster {
        let mut fleet = self.found();
        let [plain, encrypted] = [("plain", "10.1.0.0/24", "false"), ("secret", "10.2.0.0/24", "true")].map(
            |(name, subnet, value)| {
                let created = fleet.create(name, |request| {
                    request.pools = vec![pool(subnet)];
                    request.options.insert("encrypted".into(), value.into());
                });
                into(created.unwrap())
            },
        );
        if self.has_port {
            let (endpoint, _) = fleet.reserve(id(FOUNDER), "published", plain.clone()).unwrap();
            publish_port(&mut fleet, FOUNDER, endpoint, 8080, &[]);
        }

        let mut locals = Vec::new();
        for (at, machine) in self.machines.iter().enumerate() {
            let mut attachments = vec![encrypted.clone()];
            if machine.site == Site::Server {
                attachments.push(plain.clone());
            }
            if machine.has_replica {
                attachments.iter_mut().for_each(|attachment| attachment.aliases.push("web".parse().unwrap()));
            }
            let local = create_container(&mut fleet, at, attachments);
            if self.shares_port && machine.has_replica {
                let endpoint = local.endpoints_in(&encrypted.network).next().unwrap().id;
                publish_port(&mut fleet, at, endpoint, 8081, &[]);
            }
            if machine.site == Site::Learner {
                fleet.reserve(id(at), &format!("stopped{at}"), plain.clone()).unwrap();
            }
            locals.push(local);
        }
        self.start(fleet, locals)
    }

    /// Starts the nodes with their local states.
    pub fn start(&self, fleet: Fleet, locals: Vec<State>) -> Cluster {
        let now = Instant::now();
        let mut underlay = Underlay::default();
        let mut nodes = Vec::new();
        for (at, (machine, local)) in self.machines.iter().zip(locals).enumerate() {
            let router = self.address([203, 0, 113, at as u8]);
            underlay.hosts.push(Host {
                ip: fleet.shared.node(id(at)).unwrap().info.vtep,
                router: if machine.site == Site::Home { Some(router) } else { None },
                closed: if machine.site == Site::Firewalled { ALL_PORTS } else { &[] },
                is_up: true,
                has_privacy_address: machine.has_privacy_address,
            });
            nodes.push(Node {
                id: id(at),
                local,
                shared: fleet.shared.clone(),
                is_behind_nat: matches!(machine.site, Site::Firewalled | Site::Home),
                is_running: true,
                returns_echoes: !machine.lacks_echoes,
                lacks_vxlan: false,
                opens_remote_ports: true,
                has_leader_connection: false,
                gone: BTreeSet::new(),
                unhealthy: BTreeSet::new(),
                outages: Outages::default(),
                resolved: BTreeSet::new(),
                daemon: Daemon::new(now, &BTreeSet::new()),
            });
        }
        Cluster::new(now, underlay, nodes, fleet)
    }
}

/// Returns the local state of a node with one container.
pub fn create_container(fleet: &mut Fleet, node: usize, attachments: Vec<Attachment>) -> State {
    let mut lab = Lab::new();
    add_container(fleet, &mut lab, node, &format!("c{node}"), attachments);
    lab.state
}

/// Creates a container with its leases, and returns its first endpoint.
pub fn add_container(
    fleet: &mut Fleet,
    lab: &mut Lab,
    node: usize,
    name: &str,
    attachments: Vec<Attachment>,
) -> EndpointId {
    let container = fleet.container_id();

    let mut endpoints = Vec::new();
    for attachment in attachments {
        let (endpoint, addresses) = fleet.reserve_for(id(node), container, name, attachment.clone()).unwrap();
        endpoints.push((attachment, NewEndpoint { id: endpoint, lease: Some(addresses) }));
    }

    let first = endpoints[0].1.id;
    let kind = ContainerKind::Lab(LabSpec::default());
    let request =
        CreateContainer { id: container, name: name.parse().unwrap(), kind, attachments: endpoints };
    lab.apply(Command::CreateContainer(request)).unwrap();
    first
}

/// Publishes a cluster-wide port on the nodes in `only_on`, or on all nodes if that is empty.
pub fn publish_port(fleet: &mut Fleet, node: usize, endpoint: EndpointId, host_port: u16, only_on: &[usize]) {
    let port = PublishedPort {
        protocol: Protocol::Tcp,
        host_ip: [0, 0, 0, 0].into(),
        host_port,
        container_port: 80,
        mode: PublishMode::Cluster,
        nodes: only_on.iter().map(|at| info(*at as u8 + 1).name).collect(),
    };
    fleet.apply(id(node), SharedChange::Publish { endpoint, ports: vec![port] }).unwrap();
}
