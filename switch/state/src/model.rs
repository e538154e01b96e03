//! Tests the state machine against a naive model that uses lists and linear searches. The model predicts whether each command is
//! accepted. It does not allocate addresses itself; it checks and adopts the addresses that the state machine chose.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use proptest::prelude::*;
use vswitch_proto::command::{
    Attachment, Command, ContainerKind, CreateContainer, CreateNetwork, Envelope, LabSpec, Start,
};
use vswitch_proto::id::{ContainerId, EndpointId, MacAddr, NetworkId, PortId, RequestId};

use super::State;
use super::testing::{Lab, bridge, id32, pool, to};

/// Random test step. Objects are identified by small numbers, so that steps often refer to the same object.
#[derive(Debug, Clone)]
enum Step {
    CreateNetwork { name: u8, subnet: u8, ipv6: bool },
    RemoveNetwork(u8),
    CreateContainer { name: u8, on: Vec<Wish> },
    Start(u8),
    Exit(u8),
    Remove(u8),
    Connect(u8, Wish),
    Disconnect(u8, u8),
    Again(u8),
}

#[derive(Debug, Clone, Copy)]
struct Wish {
    network: u8,
    /// Last byte of the address, within the subnet.
    ip: Option<u8>,
    mac: Option<u8>,
}

const NAMES: u8 = 5;

fn wish() -> impl Strategy<Value = Wish> {
    (0..NAMES, prop::option::weighted(0.3, 0..10u8), prop::option::weighted(0.2, 0..8u8))
        .prop_map(|(network, ip, mac)| Wish { network, ip, mac })
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (0..NAMES, 0..6u8, any::<bool>())
            .prop_map(|(name, subnet, ipv6)| Step::CreateNetwork { name, subnet, ipv6 }),
        1 => (0..NAMES).prop_map(Step::RemoveNetwork),
        6 => (0..12u8, prop::collection::vec(wish(), 0..3)).prop_map(|(name, on)| Step::CreateContainer { name, on }),
        3 => (0..12u8).prop_map(Step::Start),
        2 => (0..12u8).prop_map(Step::Exit),
        2 => (0..12u8).prop_map(Step::Remove),
        3 => ((0..12u8), wish()).prop_map(|(container, wish)| Step::Connect(container, wish)),
        2 => ((0..12u8), (0..NAMES)).prop_map(|(container, network)| Step::Disconnect(container, network)),
        1 => any::<u8>().prop_map(Step::Again),
    ]
}

#[derive(Debug, Clone)]
struct ModelNetwork {
    id: NetworkId,
    name: u8,
    /// Third byte of 10.0.N.0/29.
    subnet: u8,
    ipv6: bool,
}

#[derive(Debug, Clone)]
struct ModelContainer {
    id: ContainerId,
    name: u8,
    running: bool,
    live: bool,
    on: Vec<Attachment>,
}

/// Endpoint of a container in the model.
#[derive(Debug, Clone)]
struct ModelEndpoint {
    network: NetworkId,
    container: ContainerId,
    endpoint: EndpointId,
    ipv4: Ipv4Addr,
    mac: MacAddr,
}

#[derive(Debug, Default)]
struct Model {
    networks: Vec<ModelNetwork>,
    containers: Vec<ModelContainer>,
    endpoints: Vec<ModelEndpoint>,
    /// Former endpoints of exited containers, kept until the containers restart or are removed.
    kept: Vec<ModelEndpoint>,
    ports: BTreeSet<PortId>,
    sent: Vec<Envelope>,
}

impl Model {
    fn network(&self, name: u8) -> NetworkId {
        self.networks.iter().find(|n| n.name == name).map_or(NetworkId([0xee; 32]), |n| n.id)
    }

    fn container(&self, name: u8) -> ContainerId {
        self.containers.iter().find(|c| c.name == name).map_or(ContainerId([0xee; 32]), |c| c.id)
    }

    fn attachment(&self, wish: Wish) -> Attachment {
        let subnet = self.networks.iter().find(|n| n.name == wish.network).map_or(0, |n| n.subnet);
        Attachment {
            ipv4: wish.ip.map(|ip| Ipv4Addr::new(10, 0, subnet, ip)),
            mac: wish.mac.map(|last| MacAddr([2, 0x42, 10, 0, subnet, last])),
            ..to(self.network(wish.network))
        }
    }

    fn command(&self, step: &Step, lab: &mut Lab) -> Command {
        match step {
            Step::CreateNetwork { name, subnet, ipv6 } => {
                let mut request: CreateNetwork = bridge(lab.network_id(), &format!("n{name}"));
                request.pools = vec![pool(&format!("10.0.{subnet}.0/29"))];
                request.ipv6 = *ipv6;
                Command::CreateNetwork(request)
            }
            Step::RemoveNetwork(name) => Command::RemoveNetwork { network: self.network(*name) },
            Step::CreateContainer { name, on } => Command::CreateContainer(CreateContainer {
                id: ContainerId(id32(lab.draw())),
                name: format!("c{name}").parse().unwrap(),
                kind: ContainerKind::Lab(LabSpec::default()),
                attachments: on.iter().map(|wish| (self.attachment(*wish), lab.endpoint_id())).collect(),
            }),
            Step::Start(name) => {
                let container = self.container(*name);
                let count = self.containers.iter().find(|c| c.id == container).map_or(0, |c| c.on.len());
                Command::StartContainer {
                    container,
                    endpoints: (0..count).map(|_| lab.endpoint_id()).collect(),
                    start: Start::Asked,
                    ports: Vec::new(),
                }
            }
            Step::Exit(name) => Command::ContainerExited {
                container: self.container(*name),
                exit_code: 1,
                error: String::new(),
            },
            Step::Remove(name) => Command::RemoveContainer { container: self.container(*name) },
            Step::Connect(name, wish) => Command::Connect {
                container: self.container(*name),
                attachment: self.attachment(*wish),
                endpoint: lab.endpoint_id(),
            },
            Step::Disconnect(name, network) => {
                Command::Disconnect { container: self.container(*name), network: self.network(*network) }
            }
            Step::Again(_) => unreachable!("a step without a command of its own"),
        }
    }

    /// Whether the network has free addresses that satisfy this request.
    fn has_room(&self, wanted: &Attachment) -> bool {
        let Some(network) = self.networks.iter().find(|n| n.id == wanted.network) else { return false };
        let inside = |ip: Ipv4Addr| (2..=6).contains(&ip.octets()[3]);
        let others: Vec<&ModelEndpoint> = self.endpoints.iter().filter(|p| p.network == network.id).collect();
        let free_ip = |ip: Ipv4Addr| others.iter().all(|p| p.ipv4 != ip);
        let free_mac = |mac: MacAddr| others.iter().all(|p| p.mac != mac) && mac.0[5] != 1;
        let mut hosts = (2..=6).map(|last| Ipv4Addr::new(10, 0, network.subnet, last));
        match (wanted.ipv4, wanted.mac) {
            (Some(ip), mac) => inside(ip) && free_ip(ip) && free_mac(mac.unwrap_or(MacAddr::from_ipv4(ip))),
            (None, Some(mac)) => free_mac(mac) && hosts.any(free_ip),
            (None, None) => hosts.any(|ip| free_ip(ip) && free_mac(MacAddr::from_ipv4(ip))),
        }
    }

    /// Whether the network exists and the requested address is a valid host address, regardless of whether it is in use.
    fn sensible(&self, wanted: &Attachment) -> bool {
        let exists = self.networks.iter().any(|n| n.id == wanted.network);
        exists && wanted.ipv4.is_none_or(|ip| (2..=6).contains(&ip.octets()[3]))
    }

    fn distinct(attachments: &[&Attachment]) -> bool {
        let networks: BTreeSet<NetworkId> = attachments.iter().map(|a| a.network).collect();
        networks.len() == attachments.len()
    }

    fn expects(&self, command: &Command) -> bool {
        let known = |id: &ContainerId| self.containers.iter().find(|c| c.id == *id);
        match command {
            Command::CreateNetwork(request) => {
                let IpAddr::V4(ip) = request.pools[0].subnet.addr() else { unreachable!("an IPv4 pool") };
                let free = |n: &ModelNetwork| {
                    format!("n{}", n.name) != request.name.as_str() && n.subnet != ip.octets()[2]
                };
                self.networks.iter().all(free)
            }
            Command::RemoveNetwork { network } => {
                self.networks.iter().any(|n| n.id == *network)
                    && self.endpoints.iter().all(|p| p.network != *network)
            }
            Command::CreateContainer(request) => {
                let wanted: Vec<&Attachment> = request.attachments.iter().map(|(a, _)| a).collect();
                self.containers.iter().all(|c| format!("c{}", c.name) != request.name.as_str())
                    && Model::distinct(&wanted)
                    && wanted.iter().all(|a| self.has_room(a))
            }
            Command::StartContainer { container, .. } => known(container).is_some_and(|c| {
                !c.running
                    && c.on.iter().all(|a| self.networks.iter().any(|n| n.id == a.network))
                    && (c.live || c.on.iter().all(|a| self.has_room(a)))
            }),
            Command::ContainerExited { container, .. } => known(container).is_some_and(|c| c.live),
            Command::RemoveContainer { container } => known(container).is_some_and(|c| !c.running),
            Command::Connect { container, attachment, .. } => known(container).is_some_and(|c| {
                let new = c.on.iter().all(|a| a.network != attachment.network);
                new && self.sensible(attachment) && (!c.live || self.has_room(attachment))
            }),
            Command::Disconnect { container, network } => {
                known(container).is_some_and(|c| c.on.iter().any(|a| a.network == *network))
            }
            _ => unreachable!("the model makes no others; they have tests of their own"),
        }
    }

    /// Applies an accepted command to the model, using the addresses that the state machine chose.
    fn follow(&mut self, command: &Command, state: &State) {
        match command {
            Command::CreateNetwork(request) => self.networks.push(ModelNetwork {
                id: request.id,
                name: request.name.as_str()[1..].parse().unwrap(),
                subnet: request.pools[0].subnet.to_string().split('.').nth(2).unwrap().parse().unwrap(),
                ipv6: request.ipv6,
            }),
            Command::RemoveNetwork { network } => self.networks.retain(|n| n.id != *network),
            Command::CreateContainer(request) => {
                let on: Vec<Attachment> = request.attachments.iter().map(|(a, _)| a.clone()).collect();
                let name = request.name.as_str()[1..].parse().unwrap();
                self.containers.push(ModelContainer { id: request.id, name, running: false, live: true, on });
            }
            Command::StartContainer { container, .. } => {
                self.with(container, |c| (c.running, c.live) = (true, true));
            }
            Command::ContainerExited { container, .. } => {
                self.with(container, |c| (c.running, c.live) = (false, false));
            }
            Command::RemoveContainer { container } => self.containers.retain(|c| c.id != *container),
            Command::Connect { container, attachment, .. } => {
                self.with(container, |c| c.on.push(attachment.clone()));
            }
            Command::Disconnect { container, network } => {
                self.with(container, |c| c.on.retain(|a| a.network != *network));
            }
            _ => unreachable!("the model makes no others; they have tests of their own"),
        }
        let expected: Vec<(ContainerId, NetworkId)> = (self.containers.iter().filter(|c| c.live))
            .flat_map(|c| c.on.iter().map(|a| (c.id, a.network)))
            .collect();
        let is_attached = |p: &ModelEndpoint| {
            let ended = self.containers.iter().find(|c| c.id == p.container && !c.live);
            ended.is_some_and(|c| c.on.iter().any(|a| a.network == p.network))
        };
        let known = |p: &ModelEndpoint| self.networks.iter().any(|n| n.id == p.network);
        let released = self.endpoints.iter().filter(|p| !expected.contains(&(p.container, p.network)));
        let mut kept: Vec<ModelEndpoint> = released.filter(|p| is_attached(p)).cloned().collect();
        kept.extend(self.kept.iter().filter(|p| known(p)).cloned());
        self.kept = kept;
        self.endpoints.retain(|p| expected.contains(&(p.container, p.network)));
        for (container, network) in expected {
            let endpoint = state
                .endpoint_at(&container, &network)
                .expect("a live container's attachment has an endpoint");
            if self.endpoints.iter().all(|p| p.endpoint != endpoint.id) {
                self.check_new(endpoint);
            }
        }
        let gone = |p: &ModelEndpoint| {
            let container = self.containers.iter().find(|c| c.id == p.container);
            container.is_none_or(|c| c.live || c.on.iter().all(|a| a.network != p.network))
        };
        let kept = self.kept.iter().filter(|p| !gone(p)).cloned().collect();
        self.kept = kept;
    }

    fn with(&mut self, id: &ContainerId, change: impl FnOnce(&mut ModelContainer)) {
        change(self.containers.iter_mut().find(|c| c.id == *id).unwrap());
    }

    /// Checks that a restarted container got its previous addresses, if they were free.
    fn check_kept(&self, container: ContainerId, network: NetworkId, (ipv4, mac): (Ipv4Addr, MacAddr)) {
        let in_use: Vec<&ModelEndpoint> = self.endpoints.iter().filter(|p| p.network == network).collect();
        let is_free = |kept: &&ModelEndpoint| in_use.iter().all(|p| p.ipv4 != kept.ipv4 && p.mac != kept.mac);
        let mine = self.kept.iter().find(|p| p.container == container && p.network == network);
        if let Some(mine) = mine.filter(is_free) {
            assert_eq!((ipv4, mac), (mine.ipv4, mine.mac), "not what it had");
        }
    }

    /// Checks that a new endpoint's addresses are valid, free and as requested.
    fn check_new(&mut self, endpoint: &super::Endpoint) {
        let network = self.networks.iter().find(|n| n.id == endpoint.network).unwrap();
        let container = self.containers.iter().find(|c| c.id == endpoint.container).unwrap();
        let wanted = container.on.iter().find(|a| a.network == network.id).unwrap();
        let interface = endpoint.interface.as_ref().unwrap();
        let ipv4 = interface.ipv4.unwrap();
        assert_eq!(ipv4.octets()[..3], [10, 0, network.subnet]);
        assert!((2..=6).contains(&ipv4.octets()[3]), "{ipv4} is not for hosts");
        assert_eq!(wanted.ipv4.unwrap_or(ipv4), ipv4);
        self.check_kept(container.id, network.id, (ipv4, interface.mac));
        assert_eq!(interface.mac, wanted.mac.unwrap_or(MacAddr::from_ipv4(ipv4)));
        assert_eq!(interface.ipv6.is_some(), network.ipv6);
        for other in self.endpoints.iter().filter(|p| p.network == network.id) {
            assert!(
                other.ipv4 != ipv4 && other.mac != interface.mac,
                "{ipv4} or {} given twice",
                interface.mac
            );
        }
        assert!(self.ports.insert(interface.port), "{:?} used twice", interface.port);
        self.endpoints.push(ModelEndpoint {
            network: network.id,
            container: container.id,
            endpoint: endpoint.id,
            ipv4,
            mac: interface.mac,
        });
    }

    /// Checks that the state machine contains exactly what the model contains.
    fn check_all(&self, state: &State) {
        assert_eq!(state.networks().count(), self.networks.len());
        assert_eq!(state.containers().count(), self.containers.len());
        assert_eq!(state.endpoints().count(), self.endpoints.len());
        for place in &self.endpoints {
            let interface = state.endpoint(&place.endpoint).unwrap().interface.as_ref().unwrap();
            assert_eq!(
                (interface.ipv4, interface.mac),
                (Some(place.ipv4), place.mac),
                "an endpoint does not change"
            );
        }
        for container in &self.containers {
            let held = state.container(&container.id).unwrap();
            assert_eq!(held.attachments, container.on);
            assert_eq!(held.is_live(), container.live);
            let interfaces: Vec<u8> =
                state.endpoints_of(&container.id).map(|e| e.interface.as_ref().unwrap().number).collect();
            assert!(interfaces.is_sorted_by(|a, b| a < b), "{interfaces:?}");
        }
        let mut seen: Vec<IpAddr> = Vec::new();
        for interface in state.endpoints().filter_map(|e| e.interface.as_ref()) {
            for address in interface.addresses() {
                assert!(!seen.contains(&address), "{address} in two networks or twice in one");
                seen.push(address);
            }
        }
        let vnis: BTreeSet<_> = state.networks().map(|n| n.vni).collect();
        assert_eq!(vnis.len(), self.networks.len());
    }
}

/// Returns a copy of the state without the request history.
fn content(state: &State) -> State {
    State { requests: Default::default(), ..state.clone() }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn machine_and_model_agree(steps in prop::collection::vec(step(), 1..80)) {
        let mut lab = Lab::default();
        let mut model = Model::default();
        let mut twin = State::new();
        for step in &steps {
            if let Step::Again(n) = step {
                let Some(sent) = model.sent.get(usize::from(*n) % model.sent.len().max(1)) else { continue };
                let before = lab.state.clone();
                let again = lab.state.apply(sent);
                prop_assert_eq!(Some(again.as_ref()), before.outcome(&sent.request_id));
                prop_assert_eq!(lab.state.digest(), before.digest());
                continue;
            }
            let command = model.command(step, &mut lab);
            let envelope = lab.envelope(command);
            let before = content(&lab.state);
            let expected = model.expects(&envelope.command);
            let outcome = lab.state.apply(&envelope);
            prop_assert_eq!(outcome.is_ok(), expected, "{:?} gave {:?}", &envelope.command, &outcome);
            match &outcome {
                Ok(_) => model.follow(&envelope.command, &lab.state),
                Err(rejected) => {
                    prop_assert_eq!(content(&lab.state), before);
                    prop_assert!(!rejected.to_string().contains('\n'));
                }
            }
            model.check_all(&lab.state);
            prop_assert_eq!(twin.apply(&envelope), outcome);
            model.sent.push(envelope);
        }
        prop_assert_eq!(twin.digest(), lab.state.digest());
        let read = State::from_bytes(&lab.state.to_bytes()).unwrap();
        prop_assert_eq!(read.digest(), lab.state.digest());
        prop_assert_eq!(read, lab.state);
    }

    #[test]
    fn damaged_snapshots_are_refused_or_read(flips in prop::collection::vec((any::<prop::sample::Index>(), 1..=255u8), 1..4)) {
        let mut lab = Lab::new();
        let network = lab.named("bridge");
        let c = lab.run("c", vec![to(network)]).unwrap();
        lab.exit(c).unwrap();
        lab.run("d", vec![to(network)]).unwrap();
        let mut bytes = lab.state.to_bytes();
        for (at, flip) in &flips {
            let at = at.index(bytes.len());
            bytes[at] ^= flip;
        }
        // Decoding must never panic, and a decoded state must be usable and survive a round trip.
        if let Ok(mut state) = State::from_bytes(&bytes) {
            prop_assert_eq!(State::from_bytes(&state.to_bytes()), Ok(state.clone()));
            let request_id = RequestId([0xff; 16]);
            let command = Command::RemoveContainer { container: c };
            let _outcome = state.apply(&Envelope { request_id, at_ms: 0, command });
        }
    }
}
