//! Generates the steps of a run. They depend only on the seed, and never on what the real system does.

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::commands::Command;
use super::faults::Fault;
use super::hosts::{HOSTS, HostId, Hosts};
use super::model::{
    ContainerId, ContainerKind, Impairment, Link, Model, Network, NetworkId, NetworkKind, Port,
};

/// The faults of the rounds. The seed chooses their order and their hosts.
const FAULTS: [fn(HostId) -> Fault; 8] = [
    Fault::Terminate,
    Fault::Terminate,
    Fault::Kill,
    Fault::Kill,
    Fault::Pause,
    Fault::Unplug,
    Fault::Isolate,
    |host| Fault::Split(host, (host + 1) % HOSTS.len()),
];

/// Numbers of random commands in a round.
const COMMANDS_BEFORE_FAULT: usize = 13;
const COMMANDS_DURING_FAULT: usize = 4;

/// Number of times that the generator draws new operands for a kind of command, until the command is allowed.
const ATTEMPTS: usize = 20;

/// Function that proposes a command with random operands. The command need not be allowed.
type Proposal = fn(&mut Generator) -> Option<Command>;

/// The kinds of commands, with their weights.
const PROPOSALS: &[(u32, Proposal)] = &[
    (6, |g| Some(Command::CreateNetwork(g.new_network()))),
    (3, |g| Some(Command::RemoveNetwork(g.network(), g.host()))),
    (10, |g| Some(g.create(ContainerKind::Plain))),
    (3, |g| Some(g.create(ContainerKind::Adopted))),
    (3, |g| Some(g.create(ContainerKind::Guest))),
    (2, |g| Some(g.create(ContainerKind::HostNetwork))),
    (3, |g| {
        let main = g.container();
        Some(g.create(ContainerKind::Sharing(main)))
    }),
    (7, |g| Some(Command::Remove(g.container()))),
    (2, |g| Some(Command::Stop(g.container()))),
    (4, |g| Some(Command::Start(g.container()))),
    (4, |g| Some(Command::Restart(g.container()))),
    (4, |g| Some(Command::Rename(g.container(), format!("name{}", g.random.random_range(0..5))))),
    (13, |g| Some(Command::Connect(g.container(), g.network()))),
    (4, |g| Some(Command::Connect(g.container(), g.wire()?))),
    (2, |g| Some(Command::Connect(g.host(), g.network()))),
    (7, |g| g.link().map(|(container, link)| Command::Disconnect(container, link.network))),
    (7, |g| Some(Command::Publish(g.container(), g.new_port()))),
    (2, |g| Some(Command::Unpublish(g.container(), *g.model.used_ports.choose(&mut g.random)?))),
    (3, |g| {
        let impairment = *[Impairment::Delay, Impairment::TotalLoss].choose(&mut g.random)?;
        g.link().map(|(container, link)| Command::Impair(container, link.network, Some(impairment)))
    }),
    (3, |g| g.link().map(|(container, link)| Command::Impair(container, link.network, None))),
    (2, |g| g.set_link(true)),
    (4, |g| g.set_link(false)),
    (2, |g| Some(Command::Leave(g.host()))),
    (8, |g| Some(Command::Join(g.host()))),
];

#[derive(Debug, Clone)]
pub enum Step {
    Run(Command),
    /// Kills the daemon during the command, after this percentage of the time that commands usually take, and starts it again.
    /// The command is repeated unless it was acknowledged.
    Crash(Command, u32),
    /// Waits until the hosts have spare addresses, so that containers can start during the next fault even without a quorum.
    AwaitSpares,
    Inject(Fault),
    /// Lets the fault last until the other nodes report a node as down.
    AwaitDetection,
    /// Checks that all containers in an encrypted network reach each other, although two of their hosts have no direct path.
    CheckRelay(NetworkId),
    /// Takes a host out of the cluster while its containers are in overlay networks, and joins it again.
    Evict(HostId, Eviction),
    Heal,
    Check,
}

#[derive(Debug, Clone, Copy)]
pub enum Eviction {
    /// The host runs `cluster leave --force`.
    Leave,
    /// Another host runs `node rm --lost`.
    Lost,
}

pub struct Script {
    pub hosts: Hosts,
    pub steps: Vec<Step>,
}

impl Step {
    pub fn apply(&self, model: &mut Model) {
        match self {
            Step::Run(command) | Step::Crash(command, _) => command.apply(model),
            Step::Inject(fault) => model.fault = Some(*fault),
            Step::AwaitSpares => model.spares = model.used_overlays(),
            Step::Heal => (model.fault, model.spares) = Default::default(),
            Step::AwaitDetection | Step::CheckRelay(_) | Step::Evict(..) | Step::Check => {}
        }
    }

    pub fn describe(&self, model: &Model) -> String {
        let prompt =
            |command: &Command| format!("host{}$ vswitchctl {}", command.host(model), command.line(model));
        match self {
            Step::Run(command) => prompt(command),
            Step::Crash(command, percent) => format!("{}  # kill -9 at {percent}%", prompt(command)),
            other => format!("{other:?}"),
        }
    }
}

impl Script {
    /// Generates the script of a seed. Only odd seeds have rootless daemons. Without real root, the test can create neither
    /// users nor veth ports, and so the script has no networks on the LAN either.
    pub fn generate(seed: u64, is_real_root: bool) -> Script {
        let mut random = StdRng::seed_from_u64(seed);
        let hosts = Hosts::choose(&mut random, is_real_root, is_real_root && seed % 2 == 1);
        let mut generator = Generator { random, model: Model::new(hosts), steps: Vec::new() };
        generator.populate();
        let mut faults = FAULTS.map(|fault| fault(generator.host()));
        faults.shuffle(&mut generator.random);
        faults.into_iter().for_each(|fault| generator.round(fault));
        generator.small_cluster();
        generator.relayed_cluster();
        generator.remove_everything();
        Script { hosts, steps: generator.steps }
    }
}

struct Generator {
    random: StdRng,
    /// State after the steps so far.
    model: Model,
    steps: Vec<Step>,
}

impl Generator {
    fn push(&mut self, step: Step) {
        step.apply(&mut self.model);
        self.steps.push(step);
    }

    /// Creates the first networks and containers, so that the first round already has something to break.
    fn populate(&mut self) {
        while self.model.networks.len() < HOSTS.len() + 4 {
            let command = Command::CreateNetwork(self.new_network());
            self.run_if_allowed(command);
        }
        while self.model.containers.len() < HOSTS.len() + 4 {
            let command = self.create(ContainerKind::Plain);
            self.run_if_allowed(command);
        }
    }

    fn run_if_allowed(&mut self, command: Command) {
        if command.is_allowed(&self.model) {
            self.push(Step::Run(command));
        }
    }

    fn round(&mut self, fault: Fault) {
        self.run_commands();
        self.push(Step::Inject(fault));
        self.outlast(fault);
    }

    /// Adds a round in which one host is evicted twice, and then is behind NAT. It first loses its path to a voter, and then that voter fails.
    fn small_cluster(&mut self) {
        HOSTS.into_iter().for_each(|host| self.run_if_allowed(Command::Join(host)));
        let can_leave = |host: &HostId| Command::Leave(*host).is_allowed(&self.model);
        let home = HOSTS.into_iter().filter(can_leave).choose(&mut self.random).unwrap();
        self.push(Step::Evict(home, Eviction::Leave));
        self.push(Step::Evict(home, Eviction::Lost));
        self.push(Step::Check);

        self.move_behind_nat(home);
        self.run_commands();

        let (id, first) = (self.model.next_network, self.model.next_container);
        let network = Network::new(format!("n{id}"), NetworkKind::Overlay, home);
        let has_ipv6 = self.random.random();
        self.push(Step::Run(Command::CreateNetwork(Network { is_encrypted: true, has_ipv6, ..network })));
        let create =
            |host| Command::Create { host, kind: ContainerKind::Plain, networks: vec![id], port: None };
        HOSTS.into_iter().for_each(|host| self.push(Step::Run(create(host))));
        self.push(Step::Inject(Fault::Split(home, (home + 1) % HOSTS.len())));
        self.push(Step::CheckRelay(id));
        self.push(Step::Heal);
        for (host, percent) in HOSTS.into_iter().zip([50, 75, 100]) {
            self.push(Step::Crash(Command::Restart(first + host), percent));
        }
        let faults = [Fault::Terminate, Fault::Kill, Fault::Pause, Fault::Unplug, Fault::Isolate];
        let fault = faults.choose(&mut self.random).unwrap()((home + 1) % HOSTS.len());
        self.push(Step::AwaitSpares);
        self.push(Step::Inject(fault));
        for host in HOSTS.into_iter().filter(|host| !fault.stops_daemon(*host)) {
            self.push(Step::Run(Command::Restart(first + host)));
            self.push(Step::Run(create(host)));
        }
        self.outlast(fault);
    }

    /// Adds a round in which a second host is behind NAT, so that the only voter is a relay. The relay fails.
    fn relayed_cluster(&mut self) {
        let home = *self.model.voters().find(|host| !self.model.bridges_lan(**host)).unwrap();
        self.move_behind_nat(home);
        let (id, relay) = (self.model.next_network, *self.model.voters().next().unwrap());
        let network = Network::new(format!("n{id}"), NetworkKind::Overlay, home);
        self.push(Step::Run(Command::CreateNetwork(Network { is_encrypted: true, ..network })));
        for host in HOSTS {
            let port = (host != relay).then(|| Port {
                is_udp: host == home,
                is_cluster_wide: true,
                ..self.new_port()
            });
            self.push(Step::Run(Command::Create {
                host,
                kind: ContainerKind::Plain,
                networks: vec![id],
                port,
            }));
        }
        let faults = [Fault::Terminate, Fault::Kill, Fault::Pause, Fault::Unplug, Fault::Isolate];
        let fault = faults.choose(&mut self.random).unwrap()(relay);
        [Step::Inject(fault), Step::Heal, Step::Check].into_iter().for_each(|step| self.push(step));
    }

    fn move_behind_nat(&mut self, host: HostId) {
        let mut commands = Command::Leave(host).preparation(&self.model);
        commands.extend([Command::Leave(host), Command::JoinBehindNat(host)]);
        commands.into_iter().for_each(|command| self.push(Step::Run(command)));
    }

    fn run_commands(&mut self) {
        for _ in 0..COMMANDS_BEFORE_FAULT {
            let command = self.command();
            let is_membership = matches!(command, Command::Leave(_) | Command::Join(_));
            if !is_membership && self.random.random_bool(0.04) {
                let percent = self.random.random_range(10..100);
                self.push(Step::Crash(command, percent));
            } else {
                self.push(Step::Run(command));
            }
        }
    }

    /// Adds the commands during a fault, the healing and the check.
    fn outlast(&mut self, fault: Fault) {
        for _ in 0..COMMANDS_DURING_FAULT {
            let command = self.command();
            self.push(Step::Run(command));
        }
        let has_three_voters = self.model.voters().count() == HOSTS.len();
        let is_detectable = has_three_voters && !matches!(fault, Fault::Split(..));
        if is_detectable && self.random.random_bool(0.3) {
            self.push(Step::AwaitDetection);
        }
        self.push(Step::Heal);
        self.push(Step::Check);
    }

    fn remove_everything(&mut self) {
        let model = self.model.clone();
        let mut commands = Vec::new();
        for (id, container) in &model.containers {
            if container.kind == ContainerKind::Host {
                commands.extend(container.links.iter().map(|link| Command::Disconnect(*id, link.network)));
            } else {
                commands.push(Command::Remove(*id));
            }
        }
        commands.extend(model.networks.iter().map(|(id, network)| Command::RemoveNetwork(*id, network.host)));
        commands.into_iter().for_each(|command| self.run_if_allowed(command));
        let rejoin =
            model.behind_nat.into_iter().flat_map(|home| [Command::Leave(home), Command::Join(home)]);
        rejoin.for_each(|command| self.push(Step::Run(command)));
        self.push(Step::Check);
    }

    /// Returns a random command that is allowed, after adding the steps that prepare it.
    fn command(&mut self) -> Command {
        loop {
            let (_, propose) = PROPOSALS.choose_weighted(&mut self.random, |(weight, _)| *weight).unwrap();
            for _ in 0..ATTEMPTS {
                if let Some(command) = propose(self).filter(|command| command.is_allowed(&self.model)) {
                    command
                        .preparation(&self.model)
                        .into_iter()
                        .for_each(|first| self.push(Step::Run(first)));
                    return command;
                }
            }
        }
    }

    fn host(&mut self) -> HostId {
        *HOSTS.choose(&mut self.random).unwrap()
    }

    fn network(&mut self) -> NetworkId {
        *self.model.networks.keys().choose(&mut self.random).unwrap()
    }

    fn wire(&mut self) -> Option<NetworkId> {
        let wires = self.model.networks.iter().filter(|(_, network)| network.is_wire());
        wires.map(|(id, _)| *id).choose(&mut self.random)
    }

    /// Chooses a container, and less often a host itself.
    fn container(&mut self) -> ContainerId {
        let ids: Vec<ContainerId> = self.model.containers.keys().copied().collect();
        *ids.choose_weighted(&mut self.random, |id| if HOSTS.contains(id) { 1 } else { 3 }).unwrap()
    }

    fn link(&mut self) -> Option<(ContainerId, Link)> {
        let id = self.container();
        Some((id, *self.model.containers[&id].links.choose(&mut self.random)?))
    }

    fn set_link(&mut self, is_down: bool) -> Option<Command> {
        self.link().map(|(container, link)| Command::SetLink { container, network: link.network, is_down })
    }

    fn new_network(&mut self) -> Network {
        let kinds = [
            (2, NetworkKind::Bridge),
            (6, NetworkKind::Overlay),
            (2, NetworkKind::LocalWire),
            (3, NetworkKind::OverlayWire),
            (1, NetworkKind::LocalLan),
            (2, NetworkKind::ClusterLan),
            (2, NetworkKind::BridgedLan),
        ];
        let kind = kinds.choose_weighted(&mut self.random, |(weight, _)| *weight).unwrap().1;
        let mut network = Network::new(format!("n{}", self.model.next_network), kind, self.host());
        let has_tunnels = matches!(kind, NetworkKind::Overlay | NetworkKind::OverlayWire);
        network.is_encrypted = has_tunnels && self.random.random_bool(0.4);
        network.has_ipv6 = network.has_gateway() && self.random.random();
        network.is_internal = network.has_gateway() && self.random.random_bool(0.15);
        network.has_dhcp =
            matches!(kind, NetworkKind::LocalLan | NetworkKind::ClusterLan) && self.random.random();
        network
    }

    fn new_port(&mut self) -> Port {
        let number = 8000 + u16::try_from(self.model.used_ports.len()).unwrap();
        Port { number, is_udp: self.random.random_bool(0.3), is_cluster_wide: self.random.random_bool(0.6) }
    }

    fn create(&mut self, kind: ContainerKind) -> Command {
        let host = self.host();
        if matches!(kind, ContainerKind::Sharing(_) | ContainerKind::HostNetwork) {
            return Command::Create { host, kind, networks: Vec::new(), port: None };
        }
        let networks = (0..self.random.random_range(1..=3)).map(|_| self.network()).collect();
        let port = self.random.random_bool(0.4).then(|| self.new_port());
        Command::Create { host, kind, networks, port }
    }
}
