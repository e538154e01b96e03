//! State of a node: networks, containers and endpoints, changed only by [`State::apply`].
//!
//! There are two state machines. [`State`], described here, is a node's local state. [`Shared`] is the state that all nodes of a
//! cluster replicate: the nodes, the overlay networks and the address leases. It follows the same rules but has its own commands.
//! A [`View`] combines both states from one node's perspective.
//!
//! # Theory of operation
//! The state is a deterministic state machine. Its input is a sequence of [`Envelope`]s, which contain all random values and
//! everything read from the host. Two machines that applied the same sequence are equal, and so are their [`State::digest`]s, as
//! a replicated log requires. IP addresses, MAC addresses, VNIs, port numbers and interface numbers are allocated inside `apply`,
//! never by the caller in advance.
//!
//! Commands are atomic. Each handler first validates with `&self`, and then makes changes that cannot fail. A [`Rejected`]
//! command changes only the request history. This history is part of the state and includes rejections, so a command that is
//! proposed twice gets the same result both times.
//!
//! Values are stored behind [`Arc`] in maps that share structure between copies. Copying the state is therefore cheap, and
//! comparing two states skips the shared parts.
//!
//! For an attachment to a cluster network ([`Scope::Cluster`](vswitch_proto::command::Scope)), this state stores the attachment
//! but not the network. The command supplies the addresses from the lease. Only [`Shared`] knows the network's name and subnets.
//!
//! # Invariants
//! 1. Network names, VNIs, port numbers and all IDs are unique. So are container names, except for containers of other runtimes
//!    (see `owned`).
//! 2. Within a network, no two endpoints share an IP or MAC address, and no endpoint has the gateway's address or an auxiliary
//!    address.
//! 3. A container has one endpoint per attachment if and only if it is created or running. An attachment's network can be removed
//!    only while the container is exited. An endpoint in a cluster network has the ID and addresses of a lease; a [`View`]
//!    determines whether that lease is still valid.
//! 4. An endpoint owned by a container runtime has one attachment and is never in the exited phase.
//! 5. Subnets do not overlap, unless Docker chose them (see [`docker`]). Port numbers are never reused, and VNIs are not reused
//!    immediately.
//! 6. No two containers publish the same port on the same host address, unless they share a cluster-wide published port.
//! 7. Every collection has a size limit, defined below. A command that would exceed a limit is rejected with an error that names
//!    it.
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods)]
// These macros panic if the write fails, as it does on a full disk.
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use std::net::IpAddr;

use ipnet::IpNet;
use vswitch_proto::command::{Command, Envelope};
use vswitch_proto::id::{ContainerId, EndpointId, NetworkId, RequestId};
use vswitch_proto::stored::{Leveled as _, OLDEST};

pub mod allocator;
pub mod claims;
mod container;
mod containers;
pub mod default_pools;
pub mod docker;
pub mod egress;
mod endpoint;
mod engine_nodes;
pub mod impairment_rules;
mod ipam;
pub mod known_overlays;
mod lab_names;
pub mod lan;
mod ledger;
mod lookup;
mod memory;
mod mismatch;
#[cfg(test)]
mod model;
pub mod names;
mod network;
mod options;
mod owned;
pub mod peers;
pub mod plan;
mod ports;
mod rejected;
pub mod replicas;
mod requests;
mod routes;
mod sharded;
pub mod shared;
mod snapshot;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
pub mod testing;
#[cfg(test)]
mod tests;
mod view;

pub use container::{Container, Phase};
pub use containers::Feature;
pub use endpoint::{Endpoint, Interface};
pub use ipam::{Pool, default_gateway};
pub use lookup::{LookupError, Object};
pub use mismatch::{Difference, Mismatch};
pub use network::{Network, Uplink, gateway_mac};
pub use options::Options;
pub use ports::{NotUnpublished, PortHolders, PortIndex, Unpublished, of_cluster};
pub use rejected::{Holder, NotAHost, Rejected};
pub use sharded::Change;
pub use shared::Shared;
pub use snapshot::SnapshotError;
pub use view::{ForeignRoutes, Snapshot, View};

use containers::Containers;
use docker::Docker;
use ledger::Ledger;
use memory::Memory;
use requests::Requests;
use sharded::Sharded;

/// Maximum number of local networks on a node. The same limit applies separately to the cluster's networks.
pub const NETWORKS_MAX: usize = 1024;
pub const CONTAINERS_MAX: usize = 8192;
/// Maximum number of endpoints across all networks.
pub const ENDPOINTS_MAX: usize = 16384;
/// Maximum number of interfaces per container.
pub const INTERFACES_MAX: usize = 64;
pub const ALIASES_MAX: usize = 64;
/// Maximum number of published ports per container. Each published port uses one socket.
pub const PUBLISHED_MAX: usize = vswitch_proto::api::PUBLISHED_MAX;
pub const AUX_ADDRESSES_MAX: usize = 256;

/// Number of requests per generation of the request history, which holds 4,096 to 4,608 requests in total. That is enough because
/// only this node sends requests, one at a time.
const GENERATION: usize = 512;

/// State of a node. See the module's documentation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    networks: Sharded<NetworkId, Arc<Network>>,
    containers: Containers,
    endpoints: Sharded<EndpointId, Arc<Endpoint>>,
    /// Address ledgers: one for each local network, and one for each cluster network that has endpoints on this node.
    ledgers: Sharded<NetworkId, Arc<Ledger<Endpoint>>>,
    docker: Arc<Docker>,
    memory: Arc<Memory>,
    next_port: u32,
    next_vni: u32,
    requests: Requests<Applied, GENERATION>,
    level: u8,
}

impl Default for State {
    fn default() -> State {
        State {
            networks: Sharded::new(),
            containers: Containers::default(),
            endpoints: Sharded::new(),
            ledgers: Sharded::new(),
            docker: Arc::default(),
            memory: Arc::default(),
            next_port: 0,
            next_vni: 0,
            requests: Requests::new(),
            level: OLDEST,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    NetworkCreated {
        network: NetworkId,
    },
    NetworkRemoved {
        network: NetworkId,
    },
    ContainerCreated {
        container: ContainerId,
    },
    ContainerStarted {
        container: ContainerId,
    },
    ContainerExited {
        container: ContainerId,
    },
    ContainerRemoved {
        container: ContainerId,
    },
    /// A container was connected to a network. `endpoint` is `None` if the container has exited.
    Connected {
        container: ContainerId,
        network: NetworkId,
        endpoint: Option<EndpointId>,
    },
    Disconnected {
        container: ContainerId,
        network: NetworkId,
        endpoint: Option<EndpointId>,
    },
    PoolGiven {
        subnet: IpNet,
    },
    AddressGiven {
        address: IpAddr,
    },
    /// Docker's network names, address pools or reservations changed.
    DockerChanged,
    /// A container's name, restart policy or other setting changed.
    ContainerChanged {
        container: ContainerId,
    },
    NetworkNoted {
        network: NetworkId,
    },
}

impl State {
    /// Creates an empty state, without the default networks.
    pub fn new() -> State {
        State::default()
    }

    /// Applies one log entry. A duplicate request ID returns the original result and changes nothing.
    pub fn apply(&mut self, envelope: &Envelope) -> Result<Applied, Rejected> {
        if let Some(outcome) = self.requests.get(&envelope.request_id) {
            return outcome.cloned().map_err(Clone::clone);
        }

        self.level = self.level.max(envelope.level());
        let outcome = self.apply_command(&envelope.command, envelope.at_ms);
        self.requests.put(envelope.request_id, outcome.clone());
        outcome
    }

    /// Returns the [protocol level](vswitch_proto::stored) needed to read this state, which is the highest level of any applied
    /// command.
    pub fn level(&self) -> u8 {
        self.level
    }

    pub fn outcome(&self, request: &RequestId) -> Option<Result<&Applied, &Rejected>> {
        self.requests.get(request)
    }

    fn apply_command(&mut self, command: &Command, at_ms: u64) -> Result<Applied, Rejected> {
        match command {
            Command::CreateNetwork(request) => self.create_network(request, at_ms),
            Command::RemoveNetwork { network } => self.remove_network(network),
            Command::CreateContainer(request) => self.create_container(request, at_ms),
            Command::StartContainer { container, endpoints, start, ports } => {
                self.start_container(container, endpoints, ports, *start, at_ms)
            }
            Command::ContainerExited { container, exit_code, error } => {
                let phase = Phase::Exited { code: *exit_code, error: error.clone() };
                self.container_exited(container, phase, at_ms)
            }
            Command::RemoveContainer { container } => self.remove_container(container),
            Command::Connect { container, attachment, endpoint } => {
                self.connect(container, attachment, *endpoint)
            }
            Command::Disconnect { container, network } => self.disconnect(container, network),
            Command::Owned(change) => self.apply_owned(change, at_ms),
            Command::Docker(change) => self.apply_docker(change, at_ms),
            Command::StopByHand { container } => self.stop_by_hand(container),
            Command::RenameContainer { container, name } => self.rename_container(container, name),
            Command::UpdateContainer { container, restart, limits } => {
                self.update_container(container, *restart, *limits)
            }
            Command::Renumber { endpoint, addresses } => self.renumber(endpoint, *addresses),
            Command::NoteNetwork { network, name } => self.note_network(network, name),
            Command::NoteNamespace { container, namespace } => self.note_namespace(container, namespace),
            Command::Publish { container, ports } => self.publish(container, ports),
            Command::ChangePorts { container, requests, ports } => {
                self.change_ports(container, requests, ports)
            }
            Command::LimitTraffic { container, rate } => self.limit_traffic(container, *rate),
            Command::Impair { container, network, impairment } => {
                self.change_link(container, network, |link| link.impairment = *impairment)
            }
            Command::ImpairInbound { container, network, impairment } => {
                self.change_link(container, network, |link| link.inbound_impairment = *impairment)
            }
            Command::ImpairWithRules { container, network, impairment, rules } => {
                if self.replace_kept_rules(*container, *network, rules) {
                    return Ok(Applied::ContainerChanged { container: *container });
                }
                self.change_link(container, network, |link| {
                    link.impairment = *impairment;
                    link.impairment_rules.clone_from(rules);
                })
            }
            Command::SetLink { container, network, is_down } => {
                self.change_link(container, network, |link| link.is_down = *is_down)
            }
        }
    }

    /// Returns the networks, sorted by ID.
    pub fn networks(&self) -> impl Iterator<Item = &Network> + Clone {
        self.networks.values().map(Arc::as_ref)
    }

    pub fn network(&self, id: &NetworkId) -> Option<&Network> {
        self.networks.get(id).map(Arc::as_ref)
    }

    /// Returns the containers, sorted by ID.
    pub fn containers(&self) -> impl Iterator<Item = &Container> + Clone {
        self.containers.values().map(Arc::as_ref)
    }

    /// Returns the containers that have a feature, sorted by ID, without reading the others.
    pub fn containers_with(&self, feature: Feature) -> impl Iterator<Item = &Container> {
        self.containers.with(feature)
    }

    pub fn container(&self, id: &ContainerId) -> Option<&Container> {
        self.containers.get(id).map(Arc::as_ref)
    }

    /// Returns the endpoints, sorted by ID.
    pub fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.values().map(Arc::as_ref)
    }

    pub fn endpoint(&self, id: &EndpointId) -> Option<&Endpoint> {
        self.endpoints.get(id).map(Arc::as_ref)
    }

    pub fn endpoint_at(&self, container: &ContainerId, network: &NetworkId) -> Option<&Endpoint> {
        self.ledgers.get(network)?.at(container)
    }

    /// Returns a container's endpoints, sorted by interface number. Endpoints without an interface come first.
    pub fn endpoints_of(&self, container: &ContainerId) -> impl Iterator<Item = &Endpoint> + use<'_> {
        let attachments = self.containers.get(container).map_or(&[][..], |c| &c.attachments);
        let mut endpoints: Vec<&Endpoint> =
            attachments.iter().filter_map(|a| self.endpoint_at(container, &a.network)).collect();
        endpoints.sort_by_key(|e| e.interface.as_ref().map(|interface| interface.number));
        endpoints.into_iter()
    }

    /// Returns the endpoints in a network, sorted by container ID.
    pub fn endpoints_in(&self, network: &NetworkId) -> impl Iterator<Item = &Endpoint> + use<'_> {
        self.ledgers.get(network).into_iter().flat_map(|ledger| ledger.members())
    }

    /// Returns the endpoints that some containers, or else all, have in a network.
    pub(crate) fn endpoints_among(
        &self,
        network: &NetworkId,
        containers: Option<&BTreeSet<ContainerId>>,
    ) -> impl Iterator<Item = &Endpoint> {
        let all = if containers.is_none() { Some(self.endpoints_in(network)) } else { None };
        let some =
            containers.into_iter().flatten().filter_map(|container| self.endpoint_at(container, network));
        all.into_iter().flatten().chain(some)
    }

    /// Returns the sorted IDs of the cluster networks that have endpoints on this node.
    pub fn overlays(&self) -> impl Iterator<Item = &NetworkId> {
        self.ledgers.keys().filter(|id| !self.networks.contains_key(id))
    }

    pub fn changed_containers<'a>(&'a self, old: &'a State) -> Vec<Change<'a, Container>> {
        self.containers.changes(&old.containers)
    }

    pub fn changed_endpoints<'a>(&'a self, old: &'a State) -> Vec<Change<'a, Endpoint>> {
        self.endpoints.changes(&old.endpoints)
    }

    /// Whether both states share the same network map in memory. Maps that are equal but not shared give `false`.
    pub fn shares_networks(&self, other: &State) -> bool {
        self.networks.is_same(&other.networks)
    }

    /// Returns the networks whose settings or local endpoints may differ from `old`. An ID may appear twice.
    pub(crate) fn changed_networks(&self, old: &State) -> Vec<NetworkId> {
        [self.networks.unshared_keys(&old.networks), self.ledgers.unshared_keys(&old.ledgers)].concat()
    }
}

/// Whether `a` and `b` point to the same allocation, or are both `None`.
fn same<T>(a: Option<&Arc<T>>, b: Option<&Arc<T>>) -> bool {
    match (a, b) {
        (Some(a), Some(b)) => Arc::ptr_eq(a, b),
        (None, None) => true,
        _ => false,
    }
}
