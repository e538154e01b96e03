//! Docker Engine's networks on this node, and the address pools allocated to it. Docker's endpoints are stored as owned
//! endpoints.
//!
//! # Networks
//! A Docker network is backed either by a local network with the same ID, which is created and removed with it, or by a cluster
//! network, which exists independently. Subnets come from whichever IPAM driver Docker uses, so they may overlap with the subnets
//! of networks that do not belong to Docker. This is safe because frames never cross networks, and Docker would not retry with a
//! different subnet.
//!
//! # Pools and addresses
//! Docker requests a pool before the network exists, and an address before the endpoint exists. A local pool records the holder
//! of each address. A repeated request returns the same address, until an endpoint uses that address. For a cluster network, the
//! network itself is the pool and each address is a lease. A [`Reservation`] keeps the lease from request to release, whether or
//! not an endpoint uses it.
//!
//! # Invariants
//! 1. Each local Docker network has a vswitch network with the same ID. Local Docker networks do not overlap with each other, and
//!    neither do pools.
//! 2. A pool holds each address at most once, holds no address outside its subnet, and gives each interface only one address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use vswitch_proto::command::{
    Attachment, CreateNetwork, DockerChange, DockerNetwork, Orchestrator, Reservation, Scope,
};
use vswitch_proto::id::{EndpointId, Name, NetworkId};

use super::{Applied, Container, ENDPOINTS_MAX, NETWORKS_MAX, Network, Rejected, State, View};

mod pool;
mod stops;
#[cfg(test)]
mod tests;
pub mod unused_ipv6;

pub use pool::AddressPool;
pub(crate) use stops::Preference;
pub use stops::Stops;

pub const POOLS_MAX: usize = NETWORKS_MAX;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Docker {
    networks: BTreeMap<NetworkId, DockerNetwork>,
    pools: BTreeMap<IpNet, Arc<AddressPool>>,
    reservations: BTreeMap<EndpointId, Reservation>,
    /// Addresses that containers asked for, each with its vswitch network. Other containers avoid them.
    fixed: BTreeSet<(NetworkId, IpAddr)>,
}

vswitch_proto::record!(unleveled Docker { networks, pools, reservations } 15 { fixed });

impl State {
    pub fn docker_network(&self, id: &NetworkId) -> Option<&DockerNetwork> {
        self.docker.networks.get(id)
    }

    /// Returns the Docker networks, sorted by ID.
    pub fn docker_networks(&self) -> impl Iterator<Item = &DockerNetwork> {
        self.docker.networks.values()
    }

    /// Whether a local network backs a Docker network, and can therefore be removed only through Docker.
    pub fn belongs_to_docker(&self, network: &NetworkId) -> bool {
        self.docker.networks.get(network).is_some_and(|n| n.scope == Scope::Local)
    }

    /// Returns the endpoints that Docker owns, each with Docker's ID for its network.
    pub fn docker_endpoints(&self) -> impl Iterator<Item = (&Container, &NetworkId)> {
        self.owned_endpoints().filter_map(|(container, _)| Some((container, container.docker_network()?)))
    }

    pub fn pools(&self) -> impl Iterator<Item = &AddressPool> {
        self.docker.pools.values().map(Arc::as_ref)
    }

    pub fn address_pool(&self, subnet: &IpNet) -> Option<&AddressPool> {
        self.docker.pools.get(subnet).map(Arc::as_ref)
    }

    pub fn reservations(&self) -> impl Iterator<Item = &Reservation> {
        self.docker.reservations.values()
    }

    pub fn reservation(&self, endpoint: &EndpointId) -> Option<&Reservation> {
        self.docker.reservations.get(endpoint)
    }

    /// Whether the latest Docker container with this address on this node asked for it.
    pub fn is_fixed(&self, network: &NetworkId, address: IpAddr) -> bool {
        self.docker.fixed.contains(&(*network, address))
    }

    /// Whether [`State::is_fixed`] gives the same results for both states.
    pub(crate) fn has_same_fixed_addresses(&self, other: &State) -> bool {
        Arc::ptr_eq(&self.docker, &other.docker) || self.docker.fixed == other.docker.fixed
    }

    /// Returns the IDs of the reservations that only the `old` state has.
    pub(crate) fn ended_reservations(&self, old: &State) -> Vec<EndpointId> {
        if Arc::ptr_eq(&self.docker, &old.docker) {
            return Vec::new();
        }

        old.docker.reservations.keys().filter(|id| self.reservation(id).is_none()).copied().collect()
    }

    pub(super) fn apply_docker(&mut self, change: &DockerChange, at_ms: u64) -> Result<Applied, Rejected> {
        match change {
            DockerChange::AddNetwork { network, local } => self.add_network(network, local.as_ref(), at_ms),
            DockerChange::RemoveNetwork { network } => self.drop_network(network),
            DockerChange::NameNetwork { network, name } => self.name_network(network, name),
            DockerChange::RequestPool { subnet, ip_range, ipv6, occupied, seed } => {
                self.request_pool(*subnet, *ip_range, *ipv6, seed, occupied)
            }
            DockerChange::ReleasePool { subnet } => self.release_pool(subnet),
            DockerChange::RequestAddress { subnet, address, holder } => {
                self.request_address(subnet, *address, *holder)
            }
            DockerChange::ReleaseAddress { subnet, address } => self.release_address(subnet, *address),
            DockerChange::Reserve(reservation) => self.keep(reservation),
            DockerChange::Unreserve { endpoint } => {
                self.docker_mut().reservations.remove(endpoint);
                Ok(Applied::DockerChanged)
            }
            &DockerChange::SetFixed { network, address, is_fixed } => {
                let fixed = &mut self.docker_mut().fixed;
                if !is_fixed {
                    fixed.remove(&(network, address));
                } else if fixed.len() < ENDPOINTS_MAX {
                    fixed.insert((network, address));
                }
                Ok(Applied::DockerChanged)
            }
            DockerChange::ReclaimPool { subnet } => {
                self.docker_mut().pools.remove(subnet);
                Ok(Applied::DockerChanged)
            }
        }
    }

    fn docker_mut(&mut self) -> &mut Docker {
        Arc::make_mut(&mut self.docker)
    }

    fn add_network(
        &mut self,
        network: &DockerNetwork,
        local: Option<&CreateNetwork>,
        at_ms: u64,
    ) -> Result<Applied, Rejected> {
        let paired = local.is_some_and(|request| request.id == network.id) && network.network == network.id;
        if self.docker.networks.contains_key(&network.id) || (network.scope == Scope::Local) != paired {
            return Err(Rejected::IdTaken(network.id.to_string()));
        }
        if self.docker.networks.len() >= NETWORKS_MAX {
            return Err(Rejected::TooManyNetworks);
        }

        if let Some(request) = local {
            let of_docker = self.docker.networks.clone();
            self.add_local_network(request, at_ms, |other: &Network| of_docker.contains_key(&other.id))?;
        }

        self.docker_mut().networks.insert(network.id, network.clone());
        Ok(Applied::NetworkCreated { network: network.network })
    }

    fn drop_network(&mut self, id: &NetworkId) -> Result<Applied, Rejected> {
        let network = self.docker_network(id).ok_or(Rejected::UnknownNetwork(*id))?.clone();
        if let Some((user, _)) = self.docker_endpoints().find(|(_, network)| *network == id) {
            return Err(Rejected::DockerNetworkInUse(user.name.clone()));
        }

        let pools = self.network(id).map_or(&[][..], |network| &network.pools);
        let subnets: Vec<IpNet> = pools.iter().map(|pool| pool.subnet).collect();
        if network.scope == Scope::Local {
            self.delete_network(id)?;
        }

        self.docker_mut().networks.remove(id);
        if self.docker_networks().all(|other| other.network != network.network) {
            self.docker_mut().fixed.retain(|(of, _)| *of != network.network);
        }

        self.drop_released_pools(&subnets);
        Ok(Applied::NetworkRemoved { network: network.network })
    }

    fn name_network(&mut self, id: &NetworkId, name: &Name) -> Result<Applied, Rejected> {
        if !self.belongs_to_docker(id) {
            return Err(Rejected::UnknownNetwork(*id));
        }
        if self.networks().any(|n| n.name == *name && n.id != *id) {
            return Err(Rejected::NetworkNameTaken(name.clone()));
        }

        let network = self.networks.get_mut(id).expect("a network of Docker that is local exists");
        Arc::make_mut(network).name = name.clone();
        Ok(Applied::DockerChanged)
    }

    /// Checks that the Docker network with the ID `network` exists and is backed by the attachment's network.
    pub(super) fn check_docker_endpoint(
        &self,
        network: &NetworkId,
        attachment: &Attachment,
    ) -> Result<(), Rejected> {
        match self.docker_network(network) {
            Some(found) if found.network == attachment.network => Ok(()),
            _ => Err(Rejected::UnknownNetwork(*network)),
        }
    }

    fn keep(&mut self, reservation: &Reservation) -> Result<Applied, Rejected> {
        if self.docker.reservations.len() >= ENDPOINTS_MAX {
            return Err(Rejected::TooManyEndpoints);
        }
        self.docker_mut().reservations.insert(reservation.endpoint, *reservation);
        Ok(Applied::DockerChanged)
    }
}

impl Container {
    /// Returns Docker's ID for the endpoint's network, if Docker owns this endpoint.
    pub fn docker_network(&self) -> Option<&NetworkId> {
        let Orchestrator::Docker { network } = &self.owner()?.orchestrator;
        Some(network)
    }
}

impl Docker {
    pub(super) fn contradiction(&self, state: &State) -> Option<&'static str> {
        for (id, network) in &self.networks {
            let is_paired = network.network == *id && state.network(&network.network).is_some();
            if *id != network.id || (network.scope == Scope::Local) != is_paired {
                return Some("a Docker network has no underlying network");
            }
        }

        if !self.pools.iter().all(|(subnet, pool)| *subnet == pool.subnet && pool.is_sound()) {
            return Some("an address pool has invalid addresses");
        }
        if !self.reservations.iter().all(|(id, reservation)| *id == reservation.endpoint) {
            return Some("a reservation is stored under the wrong id");
        }
        None
    }
}

impl<'a> View<'a> {
    /// Returns a Docker network and the vswitch network that backs it.
    pub fn docker_network(&self, id: &NetworkId) -> Option<(&'a DockerNetwork, &'a Network)> {
        let docker = self.local.docker_network(id)?;
        Some((docker, self.network(&docker.network)?))
    }

    /// Returns the Docker networks that may have names which Docker does not know. These are the shared networks, and those with
    /// containers that are not Docker's.
    pub fn docker_networks_with_others(&self) -> BTreeSet<NetworkId> {
        self.local
            .docker_networks()
            .filter(|docker| {
                docker.scope == Scope::Cluster || has_other_containers(self.local, &docker.network)
            })
            .filter(|docker| {
                self.network(&docker.network).is_some_and(|network| network.kind.has_addresses())
            })
            .map(|docker| docker.id)
            .collect()
    }
}

/// Whether a network has an endpoint that Docker does not own.
fn has_other_containers(state: &State, network: &NetworkId) -> bool {
    state
        .endpoints_in(network)
        .any(|endpoint| state.container(&endpoint.container).and_then(Container::docker_network).is_none())
}
