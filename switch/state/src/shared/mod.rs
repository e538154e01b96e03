//! State of a cluster: its nodes, overlay networks and address leases.
//!
//! # Theory of operation
//! This state machine follows the same rules as [`State`](super::State). [`Shared::apply`] is deterministic and atomic, keeps a
//! request history, and allocates node IDs, VNIs, IP addresses and MAC addresses itself.
//!
//! A **lease** allocates addresses in an overlay network to a container on one node. The node reserves the lease before it
//! creates the endpoint in its local state, and vacates the lease after it removes the endpoint. The addresses then stay with the
//! node as an idle [`Spare`], but a container that moves to another node can take them along.
//!
//! Every command names the requesting node, and only members' commands are accepted. A removed node is always informed that it is
//! fenced. This needs no extra state: node IDs increase and are never reused, so an allocated ID that no member has belongs to a
//! removed node.
//!
//! # Invariants
//! 1. Node names, addresses and tunnel endpoints are unique, except for the private addresses of nodes behind NAT, which are
//!    learners. All tunnel endpoints use the same IP version. A cluster with any nodes has at least one voter and at most
//!    [`VOTERS_MAX`].
//! 2. Network names and VNIs are unique, and subnets do not overlap. No VNI is below
//!    [`Vni::FIRST_OVERLAY`](vswitch_proto::id::Vni::FIRST_OVERLAY).
//! 3. Within a network, no two leases share an IP address, a MAC address, or both node and container. No lease has the gateway's
//!    address or an auxiliary address. Every lease belongs to a member. IP addresses are also unique among leases and
//!    [spares](Spare).
//! 4. Every [`Binding`] belongs to a member and refers to an existing network.
//! 5. Containers that publish the same cluster-wide port share its connections; see [`Service`].
//! 6. Every node supports the state's [protocol level](Shared::level).
//! 7. Every collection has a size limit, defined below. A command that would exceed a limit is rejected with an error that names
//!    it.
//!
//! # Limitations
//! This state does not know the names and subnets of the nodes' local networks. The proposing node lists the subnets of its local
//! networks in `occupied`.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use vswitch_proto::command::{Addresses, Role, SharedChange, SharedCommand, SharedEnvelope};
use vswitch_proto::id::{ContainerId, EndpointId, NetworkId, NodeId, RequestId};
use vswitch_proto::stored::OLDEST;

use super::ledger::Ledger;
use super::requests::Requests;
use super::sharded::Sharded;
use super::{Change, Network, Rejected};
use lease_index::Leases;

mod authority;
mod binding;
mod idle;
mod lease;
mod lease_index;
mod level;
#[cfg(test)]
mod model;
mod network;
mod node;
mod replay;
mod service;
mod snapshot;
mod spare;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
pub mod testing;
#[cfg(test)]
mod tests;

pub use authority::{Authorities, CERTIFICATE_BYTES_MAX};
pub use binding::Binding;
pub use lease::Lease;
pub use node::{Membership, Node};
pub use service::Service;
pub use spare::{SPARES_PER_NODE, Spare};

pub const NODES_MAX: usize = 1024;
pub const VOTERS_MAX: usize = 7;
/// Maximum number of leases across all networks.
pub const LEASES_MAX: usize = 65536;
/// Maximum number of bindings across all nodes.
pub const BINDINGS_MAX: usize = 65536;
/// Number of requests per generation of the request history, which holds 32,768 to 36,864 requests in total. At 6,000 requests
/// per second, this covers the five seconds for which a node retries a request.
const GENERATION: usize = 4096;
pub const VERSION_BYTES_MAX: usize = 64;

/// State of a cluster. See the module's documentation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shared {
    level: u8,
    nodes: Sharded<NodeId, Arc<Node>>,
    networks: Sharded<NetworkId, Arc<Network>>,
    leases: Leases,
    /// Bindings, keyed by Docker network ID and node.
    bindings: Sharded<(NetworkId, NodeId), Arc<Binding>>,
    ledgers: Sharded<NetworkId, Arc<Ledger<Lease>>>,
    /// The spare addresses of each network that has any.
    spares: Sharded<NetworkId, Arc<Vec<Spare>>>,
    /// Highest node ID allocated so far.
    last_node: u64,
    next_vni: u32,
    next_service: u32,
    serving: BTreeSet<EndpointId>,
    tokens: TokenEpochs,
    authorities: Option<Arc<Authorities>>,
    requests: Requests<SharedApplied, GENERATION>,
}

impl Default for Shared {
    fn default() -> Shared {
        Shared::new()
    }
}

/// Number of times each role's join token has been rotated. The tokens themselves are not part of the state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct TokenEpochs {
    voter: u64,
    learner: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SharedApplied {
    NodeAdded { node: NodeId },
    NodeUpdated { node: NodeId },
    RoleSet { node: NodeId, role: Role },
    NodeRemoved { node: NodeId, released: usize },
    NetworkCreated { network: NetworkId },
    NetworkRemoved { network: NetworkId },
    Reserved { endpoint: EndpointId, addresses: Addresses },
    Released { released: usize },
    TokenRotated { role: Role, epoch: u64 },
    Described { endpoint: EndpointId },
    AuthorityRotated { generation: u64 },
    AuthorityTaken { node: NodeId },
    AuthorityDropped { generation: u64 },
    Bound { docker: NetworkId },
    Unbound { unbound: usize },
    LevelRaised { level: u8 },
    Published { endpoint: EndpointId },
    SparesChanged,
}

impl Shared {
    pub const fn new() -> Shared {
        Shared {
            level: OLDEST,
            nodes: Sharded::new(),
            networks: Sharded::new(),
            leases: Leases::new(),
            bindings: Sharded::new(),
            ledgers: Sharded::new(),
            spares: Sharded::new(),
            last_node: 0,
            next_vni: 0,
            next_service: 0,
            serving: BTreeSet::new(),
            tokens: TokenEpochs { voter: 0, learner: 0 },
            authorities: None,
            requests: Requests::new(),
        }
    }

    /// Applies one log entry. A duplicate request ID returns the original result and changes nothing. A request that is older
    /// than the request history is rejected, because it might be a duplicate.
    pub fn apply(&mut self, envelope: &SharedEnvelope) -> Result<SharedApplied, Rejected> {
        if let Some(outcome) = self.requests.get(&envelope.request_id) {
            return outcome.cloned().map_err(Clone::clone);
        }

        let outcome = if self.requests.may_be_forgotten(envelope.command.asked_at) {
            Err(Rejected::TooLate)
        } else {
            self.apply_command(&envelope.command, envelope.at_ms)
        };
        self.requests.put(envelope.request_id, outcome.clone());
        outcome
    }

    /// Returns the result that a node's change would have, without applying the change.
    pub fn foresee(&self, from: NodeId, change: &SharedChange) -> Result<SharedApplied, Rejected> {
        let command = SharedCommand { from, asked_at: self.requests(), change: change.clone() };
        self.clone().apply_command(&command, 0)
    }

    pub fn outcome(&self, request: &RequestId) -> Option<Result<&SharedApplied, &Rejected>> {
        self.requests.get(request)
    }

    /// Whether a request has been processed and is still in the request history.
    pub fn is_settled(&self, request: &RequestId) -> bool {
        self.requests.contains(request)
    }

    /// Returns the total number of requests so far. A node records this number before the first attempt of a request; see
    /// [`asked_at`](vswitch_proto::command::SharedCommand::asked_at).
    pub fn requests(&self) -> u64 {
        self.requests.count()
    }

    fn apply_command(&mut self, command: &SharedCommand, at_ms: u64) -> Result<SharedApplied, Rejected> {
        let from = command.from;
        self.check_sender(command)?;
        match &command.change {
            SharedChange::AddNode { info, role } => self.add_node(info, *role, at_ms),
            SharedChange::UpdateNode { node, info } => self.update_node(*node, info),
            SharedChange::SetRole { node, role } => self.set_role(*node, *role),
            SharedChange::RemoveNode { node } => self.remove_node(*node),
            SharedChange::CreateNetwork(request) => self.create_network(from, request, at_ms),
            SharedChange::RemoveNetwork { network } => self.remove_network(network),
            SharedChange::Reserve(request) => self.reserve(from, request),
            SharedChange::Release { endpoints } => self.release(from, endpoints),
            SharedChange::RotateToken { role } => self.rotate_token(*role),
            SharedChange::Describe { endpoint, container, container_name, aliases } => {
                self.describe(from, endpoint, *container, container_name, aliases)
            }
            SharedChange::RotateAuthority { certificate, cross } => {
                self.rotate_authority(certificate, cross, at_ms)
            }
            SharedChange::TakeAuthority { generation } => self.take_authority(from, *generation),
            SharedChange::DropAuthority { generation } => self.drop_authority(*generation),
            SharedChange::Bind { network, docker, name } => {
                self.bind(Binding { docker: *docker, network: *network, node: from, name: name.clone() })
            }
            SharedChange::Unbind { docker } => self.unbind(from, docker),
            SharedChange::RaiseLevel { level } => self.raise_level(*level),
            SharedChange::Publish { endpoint, ports } => self.publish(from, endpoint, ports),
            SharedChange::SetLink { endpoint, is_down } => {
                self.amend(from, endpoint, |lease| lease.is_down = *is_down)
            }
            SharedChange::AddSpares { network, endpoints } => self.add_spares(from, network, endpoints),
            SharedChange::RecallSpare { network, endpoint } => Ok(self.recall_spare(network, endpoint)),
            SharedChange::Occupy(request) => self.occupy(from, request),
            SharedChange::MarkGuest { endpoint } => self.mark_guest(from, endpoint),
            SharedChange::Vacate { leases } => Ok(self.vacate(from, leases)),
        }
    }

    fn rotate_token(&mut self, role: Role) -> Result<SharedApplied, Rejected> {
        let epoch = match role {
            Role::Voter => &mut self.tokens.voter,
            Role::Learner => &mut self.tokens.learner,
        };
        *epoch += 1;
        Ok(SharedApplied::TokenRotated { role, epoch: *epoch })
    }

    pub fn token_epoch(&self, role: Role) -> u64 {
        match role {
            Role::Voter => self.tokens.voter,
            Role::Learner => self.tokens.learner,
        }
    }

    fn check_sender(&self, command: &SharedCommand) -> Result<(), Rejected> {
        let first = self.last_node == 0 && matches!(command.change, SharedChange::AddNode { .. });
        match self.membership(command.from) {
            Membership::Member => Ok(()),
            _ if first => Ok(()),
            Membership::Removed => Err(Rejected::Removed(command.from)),
            Membership::Unknown => Err(Rejected::NotAMember(command.from)),
        }
    }

    /// Returns the networks, sorted by ID.
    pub fn networks(&self) -> impl Iterator<Item = &Network> + Clone {
        self.networks.values().map(Arc::as_ref)
    }

    pub fn network(&self, id: &NetworkId) -> Option<&Network> {
        self.networks.get(id).map(Arc::as_ref)
    }

    /// Returns the leases, sorted by ID.
    pub fn leases(&self) -> impl Iterator<Item = &Lease> + Clone {
        self.leases.values().map(Arc::as_ref)
    }

    pub fn lease(&self, id: &EndpointId) -> Option<&Lease> {
        self.leases.get(id).map(Arc::as_ref)
    }

    pub fn lease_at(&self, of: (ContainerId, NodeId), network: &NetworkId) -> Option<&Lease> {
        self.ledgers.get(network)?.at(&of)
    }

    /// Returns a container's address lease in a network, on any node. If several nodes have a container with this ID, the lease
    /// of the node with the lowest ID is returned.
    pub fn lease_anywhere(&self, container: &ContainerId, network: &NetworkId) -> Option<&Lease> {
        self.leases_anywhere(*container, network).next()
    }

    fn leases_anywhere(
        &self,
        container: ContainerId,
        network: &NetworkId,
    ) -> impl Iterator<Item = &Lease> + use<'_> {
        let from = self
            .ledgers
            .get(network)
            .into_iter()
            .flat_map(move |ledger| ledger.range_from((container, NodeId(0))));
        from.take_while(move |lease| lease.container == container)
    }

    /// Returns the leases that some containers, or else all, have in a network.
    pub(crate) fn leases_among(
        &self,
        network: &NetworkId,
        containers: Option<&BTreeSet<ContainerId>>,
    ) -> impl Iterator<Item = &Lease> {
        let all = containers.is_none().then(|| self.leases_in(network));
        let some =
            containers.into_iter().flatten().flat_map(|container| self.leases_anywhere(*container, network));
        all.into_iter().flatten().chain(some)
    }

    /// Returns the leases in a network, sorted by container ID.
    pub fn leases_in(&self, network: &NetworkId) -> impl Iterator<Item = &Lease> + Clone + use<'_> {
        self.ledgers.get(network).into_iter().flat_map(|ledger| ledger.members())
    }

    /// Returns a node's leases, sorted by ID. This scans all leases.
    pub fn leases_of(&self, node: NodeId) -> impl Iterator<Item = &Lease> + Clone + use<'_> {
        self.leases().filter(move |lease| lease.node == node)
    }

    /// Returns the nodes that have leases in a network, sorted by ID.
    pub(crate) fn nodes_in(&self, network: &NetworkId) -> impl Iterator<Item = NodeId> + use<'_> {
        self.leases.nodes_in(network)
    }

    /// Returns the networks in which a node has leases, sorted by ID.
    pub(crate) fn networks_of(&self, node: NodeId) -> impl Iterator<Item = NetworkId> + use<'_> {
        self.leases.networks_of(node)
    }

    pub fn changed_leases<'a>(&'a self, old: &'a Shared) -> Vec<Change<'a, Lease>> {
        self.leases.changes(&old.leases)
    }

    /// Returns the networks whose settings or leases may differ from `old`. An ID may appear twice.
    pub(crate) fn changed_networks(&self, old: &Shared) -> Vec<NetworkId> {
        [self.networks.unshared_keys(&old.networks), self.ledgers.unshared_keys(&old.ledgers)].concat()
    }

    /// Whether both states share the same network map in memory. Maps that are equal but not shared give `false`.
    pub fn shares_networks(&self, other: &Shared) -> bool {
        self.networks.is_same(&other.networks)
    }

    /// Whether both states share the same node map in memory; see [`Shared::shares_networks`].
    pub fn shares_nodes(&self, other: &Shared) -> bool {
        self.nodes.is_same(&other.nodes)
    }

    /// Whether both states share the same binding map in memory; see [`Shared::shares_networks`].
    pub fn shares_bindings(&self, other: &Shared) -> bool {
        self.bindings.is_same(&other.bindings)
    }
}
