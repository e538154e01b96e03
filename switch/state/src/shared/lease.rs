//! Address leases. A lease allocates addresses in an overlay network to one container on one node.

use std::sync::Arc;

use vswitch_proto::command::{Addresses, Attachment, Reserve};
use vswitch_proto::id::{ContainerId, EndpointId, Name, NetworkId, NodeId};

use super::super::ALIASES_MAX;
use super::super::ledger::{Ledger, Member};
use super::super::rejected::Holder;
use super::{LEASES_MAX, Network, Rejected, Service, Shared, SharedApplied};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// ID of the lease. The endpoint that uses the lease has the same ID in its node's local state.
    pub endpoint: EndpointId,
    pub network: NetworkId,
    pub node: NodeId,
    pub container: ContainerId,
    pub container_name: Name,
    pub aliases: Vec<Name>,
    pub addresses: Addresses,
    /// Cluster-wide published ports of the container, if any.
    pub service: Option<Service>,
    /// Whether the container's link is down. This is only set in a wire, which is a point-to-point network.
    pub is_down: bool,
    /// Whether version 0.3.0 has marked the container as a virtual machine. It is part of the stored format, but has no effect.
    pub is_guest: bool,
    /// Whether the user chose one of the addresses.
    pub is_fixed: bool,
    /// Number that changes whenever the lease is reserved or occupied, so that a delayed `Vacate` cannot end a later use.
    pub generation: u64,
}

vswitch_proto::record!(unleveled Lease { endpoint, network, node, container, container_name, aliases, addresses, service } 11 { is_down } 14 { is_guest } 15 { is_fixed, generation });

impl Member for Lease {
    type Key = (ContainerId, NodeId);

    fn key(&self) -> (ContainerId, NodeId) {
        (self.container, self.node)
    }

    fn addresses(&self) -> Option<Addresses> {
        Some(self.addresses)
    }
}

impl Shared {
    /// Checks that the network exists and that the requested addresses are valid for it. It does not check whether they are free,
    /// because the attachment may be used later.
    pub fn check_wanted(&self, wanted: &Attachment) -> Result<&Network, Rejected> {
        let network = self.network(&wanted.network).ok_or(Rejected::UnknownNetwork(wanted.network))?;
        network.check_wanted(wanted)?;
        Ok(network)
    }

    pub(super) fn reserve(&mut self, from: NodeId, request: &Reserve) -> Result<SharedApplied, Rejected> {
        let Reserve { endpoint, container, container_name, attachment, is_fixed } = request;
        if self.leases.contains_key(endpoint)
            || self.spares_in(&attachment.network).iter().any(|spare| spare.endpoint == *endpoint)
        {
            return Err(Rejected::IdTaken(endpoint.to_string()));
        }
        if self.leases.len() >= LEASES_MAX {
            return Err(Rejected::TooManyLeases);
        }

        let network = self.check_wanted(attachment)?;
        if attachment.aliases.len() > ALIASES_MAX {
            return Err(Rejected::TooManyAliases(container_name.clone()));
        }
        self.check_unleased(network, (*container, from), None)?;

        let grant = self.grant(from, network, request)?;
        let lease = Arc::new(Lease {
            endpoint: *endpoint,
            network: network.id,
            node: from,
            container: *container,
            container_name: container_name.clone(),
            aliases: attachment.aliases.clone(),
            addresses: grant.addresses,
            service: None,
            is_down: false,
            is_guest: false,
            is_fixed: *is_fixed,
            generation: self.next_generation(&network.id),
        });

        self.take_spares(&lease);
        self.ledger_mut(&lease.network).insert_granted(&lease, &grant);
        self.leases.insert(lease);
        Ok(SharedApplied::Reserved { endpoint: *endpoint, addresses: grant.addresses })
    }

    pub(super) fn release(
        &mut self,
        from: NodeId,
        endpoints: &[EndpointId],
    ) -> Result<SharedApplied, Rejected> {
        let mut found = endpoints.iter().filter_map(|endpoint| self.lease(endpoint));
        if let Some(foreign) = found.find(|lease| lease.node != from) {
            return Err(Rejected::LeaseOfAnother(self.holder(foreign)));
        }

        let before = self.leases.len();
        for endpoint in endpoints {
            self.take_back(endpoint);
        }
        self.remove_spares(|spare| spare.node == from && endpoints.contains(&spare.endpoint));
        Ok(SharedApplied::Released { released: before - self.leases.len() })
    }

    pub(super) fn describe(
        &mut self,
        from: NodeId,
        endpoint: &EndpointId,
        container: ContainerId,
        name: &Name,
        aliases: &[Name],
    ) -> Result<SharedApplied, Rejected> {
        let lease = self.lease_of(from, endpoint)?;
        if aliases.len() > ALIASES_MAX {
            return Err(Rejected::TooManyAliases(name.clone()));
        }
        let network = self.network(&lease.network).expect("a lease's network exists");
        self.check_unleased(network, (container, from), Some(endpoint))?;

        self.amend(from, endpoint, |lease| {
            lease.container = container;
            lease.container_name = name.clone();
            lease.aliases = aliases.to_vec();
        })
    }

    /// Changes a field of a node's lease that no other lease depends on.
    pub(super) fn amend(
        &mut self,
        from: NodeId,
        endpoint: &EndpointId,
        change: impl FnOnce(&mut Lease),
    ) -> Result<SharedApplied, Rejected> {
        let mut changed = self.lease_of(from, endpoint)?.clone();
        change(&mut changed);
        self.take_back(endpoint);
        self.put_back(Arc::new(changed));
        Ok(SharedApplied::Described { endpoint: *endpoint })
    }

    pub(super) fn lease_of(&self, from: NodeId, endpoint: &EndpointId) -> Result<&Lease, Rejected> {
        let lease = self.lease(endpoint).ok_or(Rejected::UnknownLease(*endpoint))?;
        if lease.node == from { Ok(lease) } else { Err(Rejected::LeaseOfAnother(self.holder(lease))) }
    }

    /// Checks that a container does not already have an address lease in `network`. The lease with the ID `except` is ignored.
    pub(super) fn check_unleased(
        &self,
        network: &Network,
        (container, node): (ContainerId, NodeId),
        except: Option<&EndpointId>,
    ) -> Result<(), Rejected> {
        if let Some(lease) = self.conflicting_lease(container, node, &network.id)
            && Some(&lease.endpoint) != except
        {
            let holder = self.holder(lease);
            return Err(Rejected::AlreadyLeased { holder, network: network.name.clone() });
        }
        Ok(())
    }

    pub(super) fn take_back(&mut self, endpoint: &EndpointId) {
        let Some(lease) = self.leases.remove(endpoint) else { return };
        self.serving.remove(endpoint);
        self.ledger_mut(&lease.network).remove(&lease);
    }

    /// Reinserts a lease that was removed with `take_back` in order to change it.
    pub(super) fn put_back(&mut self, lease: Arc<Lease>) {
        if lease.service.is_some() {
            self.serving.insert(lease.endpoint);
        }
        self.ledger_mut(&lease.network).insert(&lease);
        self.leases.insert(lease);
    }

    fn ledger_mut(&mut self, network: &NetworkId) -> &mut Ledger<Lease> {
        Arc::make_mut(self.ledgers.get_mut(network).expect("every network has a ledger"))
    }

    pub(super) fn holder(&self, lease: &Lease) -> Holder {
        let node = self.node(lease.node).expect("a lease is a member's");
        Holder { container: lease.container_name.clone(), node: Some(node.info.name.clone()) }
    }
}
