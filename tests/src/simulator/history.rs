//! The history of requests and responses, and a specification that decides which responses are valid. The
//! specification does not depend on the implementation of the state.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use vswitch_proto::command::{
    Attachment, CreateNetwork, Driver, NodeInfo, PoolRequest, Reserve, Role, Scope, SharedChange,
    SharedCommand,
};
use vswitch_proto::id::{ContainerId, EndpointId, NetworkId, NodeId};
use vswitch_proto::peer::VOTERS_MAX;
use vswitch_proto::stored::Levels;
use vswitch_state::Rejected;
use vswitch_state::shared::{Shared, SharedApplied};

use super::linear::{self, HistoryEvent};

/// A client's operation. Networks, endpoints and containers are identified by numbers, see [`id32`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientRequest {
    AddNode {
        number: u32,
    },
    SetVoter {
        node: u64,
    },
    RemoveNode {
        node: u64,
    },
    CreateNetwork {
        network: u32,
        name: u8,
    },
    RemoveNetwork {
        network: u32,
    },
    Reserve {
        endpoint: u32,
        container: u32,
        network: u32,
        wanted: Option<Ipv4Addr>,
    },
    Release {
        endpoint: u32,
    },
    /// Rotates the voters' join token. This is the only request that changes the state every time it is repeated.
    RotateToken,
    RaiseLevel {
        level: u8,
    },
    Read,
}

/// Result of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientAnswer {
    Done,
    NodeAdded(u64),
    Reserved(Ipv4Addr),
    Released(usize),
    Rotated(u64),
    Seen(View),
    Refused(Refusal),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    Removed,
    NotAMember,
    LastVoter,
    TooManyVoters,
    NameTaken,
    UnknownNetwork,
    NetworkInUse,
    AlreadyLeased,
    AddressInUse,
    /// A rejection that no simulated operation should cause.
    Unexpected(String),
}

/// The state that clients can observe.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct View {
    /// Nodes, and whether each is a voter.
    pub nodes: BTreeMap<u64, bool>,
    pub networks: BTreeMap<u32, u8>,
    pub leases: BTreeMap<u32, Lease>,
    /// Number of rotations of the voters' token.
    pub rotations: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Lease {
    pub network: u32,
    pub container: u32,
    pub node: u64,
    pub address: Ipv4Addr,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Specification {
    view: View,
    last_node: u64,
    level: u8,
}

#[derive(Debug, Clone)]
pub struct Operation {
    pub client: usize,
    /// The requesting node.
    pub from: u64,
    pub request: ClientRequest,
    pub answer: Option<ClientAnswer>,
}

/// All operations, with the order of their calls and returns.
#[derive(Debug, Default)]
pub struct History {
    pub operations: Vec<Operation>,
    events: Vec<HistoryEvent>,
}

pub fn id32(number: u32) -> [u8; 32] {
    let mut id = [0; 32];
    id[..4].copy_from_slice(&number.wrapping_mul(0x9e37_79b9).to_be_bytes());
    id[28..].copy_from_slice(&number.to_be_bytes());
    id
}

fn number(id: &[u8; 32]) -> u32 {
    u32::from_be_bytes([id[28], id[29], id[30], id[31]])
}

/// Builds the command that adds a voter with a unique address.
pub fn add_node(number: u32) -> SharedChange {
    let address = IpAddr::from(Ipv4Addr::from(0xc000_0001 + (number & 0xffff)));
    let info = NodeInfo {
        name: format!("host{number}").parse().expect("a name"),
        address: SocketAddr::new(address, 7946),
        vtep: address,
        version: "simulated".into(),
        certificate: None,
        levels: Levels::own(),
        start: Default::default(),
        prefixes: Vec::new(),
        is_behind_nat: false,
    };
    SharedChange::AddNode { info, role: Role::Voter }
}

/// Builds the command that creates an overlay network.
pub fn create_network(network: u32, name: &str, pools: Vec<PoolRequest>) -> SharedChange {
    SharedChange::CreateNetwork(CreateNetwork {
        id: NetworkId(id32(network)),
        name: name.parse().expect("a name"),
        driver: Driver::Overlay,
        pools,
        internal: false,
        ipv6: false,
        options: BTreeMap::new(),
        labels: BTreeMap::new(),
        occupied: Vec::new(),
        builtin: false,
        kind: Default::default(),
    })
}

impl ClientRequest {
    /// Returns the cluster command for this request, or `None` for a read.
    pub fn command(&self, from: u64, asked_at: u64) -> Option<SharedCommand> {
        let change = match *self {
            ClientRequest::AddNode { number } => add_node(number),
            ClientRequest::SetVoter { node } => {
                SharedChange::SetRole { node: NodeId(node), role: Role::Voter }
            }
            ClientRequest::RemoveNode { node } => SharedChange::RemoveNode { node: NodeId(node) },
            ClientRequest::CreateNetwork { network, name } => {
                create_network(network, &format!("net{name}"), Vec::new())
            }
            ClientRequest::RemoveNetwork { network } => {
                SharedChange::RemoveNetwork { network: NetworkId(id32(network)) }
            }
            ClientRequest::Reserve { endpoint, container, network, wanted } => {
                SharedChange::Reserve(Reserve {
                    endpoint: EndpointId(id32(endpoint)),
                    container: ContainerId(id32(container)),
                    container_name: format!("c{container}").parse().expect("a name"),
                    attachment: Attachment {
                        ipv4: wanted,
                        ..Attachment::to(NetworkId(id32(network)), Scope::Cluster)
                    },
                    is_fixed: false,
                })
            }
            ClientRequest::Release { endpoint } => {
                SharedChange::Release { endpoints: vec![EndpointId(id32(endpoint))] }
            }
            ClientRequest::RotateToken => SharedChange::RotateToken { role: Role::Voter },
            ClientRequest::RaiseLevel { level } => SharedChange::RaiseLevel { level },
            ClientRequest::Read => return None,
        };
        Some(SharedCommand { from: NodeId(from), asked_at, change })
    }
}

impl From<Result<SharedApplied, Rejected>> for ClientAnswer {
    fn from(outcome: Result<SharedApplied, Rejected>) -> ClientAnswer {
        let rejected = match outcome {
            Ok(SharedApplied::NodeAdded { node }) => return ClientAnswer::NodeAdded(node.0),
            Ok(SharedApplied::Reserved { addresses, .. }) => match addresses.ipv4 {
                Some(address) => return ClientAnswer::Reserved(address),
                None => {
                    return ClientAnswer::Refused(Refusal::Unexpected("a lease without an address".into()));
                }
            },
            Ok(SharedApplied::Released { released }) => return ClientAnswer::Released(released),
            Ok(SharedApplied::TokenRotated { epoch, .. }) => return ClientAnswer::Rotated(epoch),
            Ok(_) => return ClientAnswer::Done,
            Err(rejected) => rejected,
        };
        ClientAnswer::Refused(match rejected {
            Rejected::Removed(_) => Refusal::Removed,
            Rejected::NotAMember(_) => Refusal::NotAMember,
            Rejected::LastVoter(_) => Refusal::LastVoter,
            Rejected::TooManyVoters => Refusal::TooManyVoters,
            Rejected::NetworkNameTaken(_) => Refusal::NameTaken,
            Rejected::UnknownNetwork(_) => Refusal::UnknownNetwork,
            Rejected::NetworkInUse { .. } => Refusal::NetworkInUse,
            Rejected::AlreadyLeased { .. } => Refusal::AlreadyLeased,
            Rejected::AddressInUse { .. } => Refusal::AddressInUse,
            other => Refusal::Unexpected(other.to_string()),
        })
    }
}

impl View {
    /// Builds the view of a state.
    ///
    /// # Errors
    /// If the state assigns a resource twice.
    pub fn of(shared: &Shared) -> Result<View, String> {
        let mut view = View { rotations: shared.token_epoch(Role::Voter), ..View::default() };
        let mut vnis = BTreeMap::new();
        for node in shared.nodes() {
            view.nodes.insert(node.id.0, node.role == Role::Voter);
        }
        for network in shared.networks() {
            let name =
                network.name.as_str().trim_start_matches("net").parse().map_err(|_| "a foreign name")?;
            view.networks.insert(number(&network.id.0), name);
            if let Some(other) = vnis.insert(network.vni, &network.name) {
                return Err(format!("networks {other} and {} have VNI {}", network.name, network.vni));
            }
        }
        let mut taken = BTreeMap::new();
        for lease in shared.leases() {
            let address = lease.addresses.ipv4.ok_or("a lease without an address")?;
            let network = number(&lease.network.0);
            for what in [address.to_string(), lease.addresses.mac.to_string()] {
                if let Some(other) = taken.insert((network, what.clone()), &lease.container_name) {
                    let name = &lease.container_name;
                    return Err(format!("{other} and {name} have {what} in network {network}"));
                }
            }
            let (container, node) = (number(&lease.container.0), lease.node.0);
            view.leases.insert(number(&lease.endpoint.0), Lease { network, container, node, address });
        }
        Ok(view)
    }
}

impl Specification {
    fn step(&self, operation: &Operation) -> Option<Cow<'_, Specification>> {
        let answer = operation.answer.as_ref()?;
        if operation.request == ClientRequest::Read {
            let is_seen = matches!(answer, ClientAnswer::Seen(view) if *view == self.view);
            return is_seen.then_some(Cow::Borrowed(self));
        }
        let is_first = self.last_node == 0 && matches!(operation.request, ClientRequest::AddNode { .. });
        if !is_first && !self.view.nodes.contains_key(&operation.from) {
            let removed = (1..=self.last_node).contains(&operation.from);
            let refusal = if removed { Refusal::Removed } else { Refusal::NotAMember };
            return (*answer == ClientAnswer::Refused(refusal)).then_some(Cow::Borrowed(self));
        }
        if let Some(refusal) = self.refusal(operation) {
            return (*answer == ClientAnswer::Refused(refusal)).then_some(Cow::Borrowed(self));
        }
        let mut next = self.clone();
        next.carry_out(operation, answer).then_some(Cow::Owned(next))
    }

    fn voters(&self) -> usize {
        self.view.nodes.values().filter(|votes| **votes).count()
    }

    fn refusal(&self, operation: &Operation) -> Option<Refusal> {
        let View { nodes, networks, leases, .. } = &self.view;
        match &operation.request {
            ClientRequest::SetVoter { node } => match nodes.get(node) {
                None => Some(Refusal::NotAMember),
                Some(false) if self.voters() >= VOTERS_MAX => Some(Refusal::TooManyVoters),
                Some(_) => None,
            },
            ClientRequest::RemoveNode { node } => match nodes.get(node) {
                None => Some(Refusal::NotAMember),
                Some(true) if self.voters() == 1 => Some(Refusal::LastVoter),
                Some(_) => None,
            },
            ClientRequest::CreateNetwork { name, .. } if networks.values().any(|other| other == name) => {
                Some(Refusal::NameTaken)
            }
            ClientRequest::RemoveNetwork { network } | ClientRequest::Reserve { network, .. }
                if !networks.contains_key(network) =>
            {
                Some(Refusal::UnknownNetwork)
            }
            ClientRequest::RemoveNetwork { network } if leases.values().any(|l| l.network == *network) => {
                Some(Refusal::NetworkInUse)
            }
            ClientRequest::Reserve { container, network, wanted, .. } => {
                let mut here = leases.values().filter(|lease| lease.network == *network);
                // From level 8, containers on different nodes may have the same ID.
                let conflicts = |lease: &Lease| self.level < 8 || lease.node == operation.from;
                if here.clone().any(|lease| lease.container == *container && conflicts(lease)) {
                    return Some(Refusal::AlreadyLeased);
                }
                let is_taken = here.any(|lease| Some(lease.address) == *wanted);
                is_taken.then_some(Refusal::AddressInUse)
            }
            _ => None,
        }
    }

    /// Applies an operation. Returns false if `answer` is not a possible result.
    fn carry_out(&mut self, operation: &Operation, answer: &ClientAnswer) -> bool {
        let View { nodes, networks, leases, rotations } = &mut self.view;
        match (&operation.request, answer) {
            (ClientRequest::AddNode { .. }, ClientAnswer::NodeAdded(node)) => {
                let votes = nodes.is_empty();
                self.last_node += 1;
                nodes.insert(*node, votes);
                *node == self.last_node
            }
            (ClientRequest::SetVoter { node }, ClientAnswer::Done) => nodes.insert(*node, true).is_some(),
            (ClientRequest::RemoveNode { node }, ClientAnswer::Done) => {
                leases.retain(|_, lease| lease.node != *node);
                nodes.remove(node).is_some()
            }
            (ClientRequest::CreateNetwork { network, name }, ClientAnswer::Done) => {
                networks.insert(*network, *name).is_none()
            }
            (ClientRequest::RemoveNetwork { network }, ClientAnswer::Done) => {
                networks.remove(network).is_some()
            }
            (
                ClientRequest::Reserve { endpoint, container, network, wanted },
                ClientAnswer::Reserved(address),
            ) => {
                let (network, container, address) = (*network, *container, *address);
                let is_free = !leases.values().any(|l| l.network == network && l.address == address);
                let lease = Lease { network, container, node: operation.from, address };
                let is_new = leases.insert(*endpoint, lease).is_none();
                is_free && is_new && wanted.is_none_or(|wanted| wanted == address)
            }
            (ClientRequest::Release { endpoint }, ClientAnswer::Released(released)) => {
                usize::from(leases.remove(endpoint).is_some()) == *released
            }
            (ClientRequest::RotateToken, ClientAnswer::Rotated(epoch)) => {
                *rotations += 1;
                rotations == epoch
            }
            (ClientRequest::RaiseLevel { level }, ClientAnswer::Done) => {
                self.level = self.level.max(*level);
                true
            }
            _ => false,
        }
    }
}

impl History {
    pub fn refusals(&self) -> u64 {
        let answers = self.operations.iter().filter_map(|operation| operation.answer.as_ref());
        answers.filter(|answer| matches!(answer, ClientAnswer::Refused(_))).count() as u64
    }

    pub fn call(&mut self, client: usize, from: u64, request: ClientRequest) -> usize {
        let number = self.operations.len();
        self.operations.push(Operation { client, from, request, answer: None });
        self.events.push(HistoryEvent::Call(number));
        number
    }

    pub fn answer(&mut self, number: usize, answer: ClientAnswer) {
        self.operations[number].answer = Some(answer);
        self.events.push(HistoryEvent::Return(number));
    }

    /// Sets the result of an abandoned operation from the final state of all nodes. The operation may have taken effect at any
    /// time after its call, or never.
    pub fn settle(&mut self, number: usize, answer: Option<ClientAnswer>) {
        match answer {
            Some(answer) => self.answer(number, answer),
            None => self.events.retain(|event| *event != HistoryEvent::Call(number)),
        }
    }

    pub fn check(&self) -> Result<(), String> {
        let checked = linear::check(Specification::default(), &self.events, |state, operation| {
            state.step(&self.operations[operation])
        });
        let Err(at) = checked else { return Ok(()) };
        let shown = &self.events[at.saturating_sub(24)..=at];
        let lines = shown.iter().map(|event| match *event {
            HistoryEvent::Call(op) => format!("  call   {op}: {:?}", self.operations[op].request),
            HistoryEvent::Return(op) => format!("  return {op}: {:?}", self.operations[op]),
        });
        Err(format!("not linearizable at event {at}:\n{}", lines.collect::<Vec<_>>().join("\n")))
    }
}
