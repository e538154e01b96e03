//! Describes what users run on the nodes, and which paths that needs according to the manual.

use vswitch_proto::command::options::{LAN_OPTION, PARENT_NODE_OPTION, PARENT_OPTION};
use vswitch_proto::command::{NetworkKind, SharedChange};
use vswitch_proto::id::NetworkId;
use vswitch_proto::wire::encapsulation::Encapsulation::{self, Encrypted, Vxlan};
use vswitch_state::shared::testing::{Fleet, info, into, overlay};
use vswitch_state::testing::{Lab, pool};

use crate::cluster::Cluster;
use crate::node::id;
use crate::scenario::Client::Quiet;
use crate::scenario::{Machine, Random, Site, add_container, publish_port};
use crate::{client, scenario};

/// The purpose of an overlay network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Purpose {
    /// The containers talk to each other.
    Talk,
    /// The containers talk to each other, and share a name.
    SharedName,
    /// Two containers are the ends of a wire.
    Wire,
    /// The network has `vswitch.isolate=on`.
    Isolated,
    /// The containers share a cluster-wide port on these nodes, or on all nodes if the list is empty. The network is isolated if
    /// the flag is set.
    Port(Vec<usize>, bool),
    /// This node bridges the network to its LAN.
    Lan(usize),
}

#[derive(Debug, Clone)]
pub struct Network {
    pub kind: Encapsulation,
    pub purpose: Purpose,
    /// The node of each container.
    pub containers: Vec<usize>,
}

/// Something on the node `user` that works if frames reach any of the `providers`, and return.
#[derive(Debug, Clone)]
pub struct Dependency {
    pub user: usize,
    pub providers: Vec<usize>,
    pub kind: Encapsulation,
}

#[derive(Debug, Clone)]
pub struct Workload {
    /// The machines, whose sites decide only whether they are behind NAT.
    pub machines: Vec<Machine>,
    pub voters: usize,
    pub networks: Vec<Network>,
    /// The nodes with `no-cluster-ports = true`.
    pub without_ports: Vec<usize>,
}

impl Workload {
    pub fn new(sites: &[Site], voters: usize, networks: &[Network]) -> Workload {
        let machines = sites.iter().map(|site| client(*site, Quiet)).collect();
        Workload { machines, voters, networks: networks.to_vec(), without_ports: Vec::new() }
    }

    pub fn draw(random: &mut Random) -> Workload {
        let count = random.pick(&[2, 3, 3, 3, 4, 4, 5]);
        let voters = if count > 2 { random.pick(&[1, 3]) } else { 1 };
        let mut workload = Workload::new(&vec![Site::Server; count], voters, &[]);
        for (at, machine) in workload.machines.iter_mut().enumerate() {
            if at >= voters {
                machine.site =
                    random.pick(&[Site::Server, Site::Server, Site::Server, Site::Home, Site::Firewalled]);
            }
            machine.lacks_echoes = random.below(10) == 0;
            if random.below(6) == 0 {
                workload.without_ports.push(at);
            }
        }

        // Most clusters have one network, so that an unrelated error cannot hide a missing one.
        for _ in 0..random.pick(&[1, 1, 1, 1, 2, 3]) {
            workload.networks.push(workload.draw_network(random));
        }
        workload
    }

    fn draw_network(&self, random: &mut Random) -> Network {
        let kind = random.pick(&[Vxlan, Encrypted]);
        let nodes = Vec::from_iter((0..self.machines.len()).filter(|at| self.can_use(*at, kind)));
        let purpose = match random.below(10) {
            0 | 1 => Purpose::Talk,
            2 => Purpose::SharedName,
            3 => Purpose::Wire,
            4 => Purpose::Isolated,
            5 | 6 => Purpose::Port(Vec::new(), random.below(3) == 0),
            7 => Purpose::Port(vec![random.pick(&nodes)], random.below(3) == 0),
            _ => Purpose::Lan(random.pick(&nodes)),
        };

        let count = match purpose {
            Purpose::Wire => 2,
            Purpose::Port(..) | Purpose::Lan(_) => random.pick(&[0, 1, 1, 1, 2, 3]),
            _ => random.pick(&[1, 2, 2, 2, 3, 4]),
        };
        Network { kind, purpose, containers: (0..count).map(|_| random.pick(&nodes)).collect() }
    }

    /// A node behind NAT uses only encrypted networks.
    fn can_use(&self, node: usize, kind: Encapsulation) -> bool {
        kind == Encrypted || self.machines[node].site == Site::Server
    }

    pub fn dependencies(&self) -> Vec<Dependency> {
        let mut all = Vec::new();
        for Network { kind, purpose, containers } in &self.networks {
            let mut add = |user, providers: &[usize]| {
                if providers.iter().any(|provider| *provider != user) {
                    all.push(Dependency { user, providers: providers.to_vec(), kind: *kind });
                }
            };

            if !matches!(purpose, Purpose::Isolated | Purpose::Port(_, true)) {
                for user in containers {
                    containers.iter().for_each(|other| add(*user, &[*other]));
                }
            }

            if let Purpose::Lan(bridge) = *purpose {
                for &node in containers {
                    add(node, &[bridge]);
                    add(bridge, &[node]);
                }
            }

            if let Purpose::Port(only_on, _) = purpose {
                for node in (0..self.machines.len()).filter(|at| self.can_use(*at, *kind)) {
                    if !self.without_ports.contains(&node) && (only_on.is_empty() || only_on.contains(&node))
                    {
                        add(node, containers);
                    }
                }
            }
        }
        all
    }

    pub fn build(&self) -> Cluster {
        let mut scenario = scenario(&self.machines, &[]);
        scenario.voters = self.voters;
        let mut fleet = scenario.found();
        let mut labs = Vec::from_iter(self.machines.iter().map(|_| Lab::new()));

        for (number, network) in self.networks.iter().enumerate() {
            let mut attachment = into(network.create(&mut fleet, number));
            if matches!(network.purpose, Purpose::SharedName | Purpose::Port(..)) {
                attachment.aliases.push("web".parse().unwrap());
            }

            for (position, &at) in network.containers.iter().enumerate() {
                let name = format!("c{number}-{position}");
                let endpoint = add_container(&mut fleet, &mut labs[at], at, &name, vec![attachment.clone()]);
                if let Purpose::Port(only_on, _) = &network.purpose {
                    publish_port(&mut fleet, at, endpoint, 8080 + number as u16, only_on);
                }
            }
        }

        let mut cluster = scenario.start(fleet, labs.into_iter().map(|lab| lab.state).collect());
        for &at in &self.without_ports {
            cluster.nodes[at].opens_remote_ports = false;
            cluster.configure(at);
        }
        cluster
    }
}

impl Network {
    fn create(&self, fleet: &mut Fleet, number: usize) -> NetworkId {
        let network = fleet.network_id();
        let mut request = overlay(network, &format!("net{number}"));
        request.pools = vec![pool(&format!("10.{number}.0.0/24"))];
        request.options.insert("encrypted".into(), (self.kind == Encrypted).to_string());

        let mut creator = 0;
        match self.purpose {
            Purpose::Talk | Purpose::SharedName | Purpose::Port(_, false) => {}
            Purpose::Wire => {
                request.kind = NetworkKind::Wire;
                request.pools.clear();
            }
            Purpose::Isolated | Purpose::Port(_, true) => {
                request.options.insert("vswitch.isolate".into(), "on".into());
            }
            Purpose::Lan(bridge) => {
                creator = bridge;
                request.options.insert(LAN_OPTION.into(), "on".into());
                request.options.insert(PARENT_OPTION.into(), format!("eth{number}"));
                request.options.insert(PARENT_NODE_OPTION.into(), info(bridge as u8 + 1).name.to_string());
            }
        }

        fleet.apply(id(creator), SharedChange::CreateNetwork(request)).unwrap();
        network
    }
}
