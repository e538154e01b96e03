//! Allocation and release of endpoints. An endpoint holds the port and addresses of an attachment while its container is created
//! or running.
//!
//! Allocation has two steps, so that commands are atomic: [`State::allocate`] validates and chooses without changing the state,
//! and [`State::insert`] stores the result and cannot fail. In a cluster network the addresses are leased beforehand, so only the
//! port and interface are allocated here.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use vswitch_proto::command::{Addresses, Attachment, Driver, NewEndpoint, Scope};
use vswitch_proto::id::{ContainerId, EndpointId, InterfaceName, MacAddr, Name, NetworkId, PortId};

use super::ledger::{Grant, Ledger, Member, Search};
use super::rejected::Holder;
use super::{Applied, Container, ENDPOINTS_MAX, Network, Rejected, State};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub id: EndpointId,
    pub network: NetworkId,
    pub container: ContainerId,
    /// Interface with its port and addresses. `None` in the `none` and `host` networks.
    pub interface: Option<Interface>,
}

vswitch_proto::record!(unleveled Endpoint { id, network, container, interface });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    pub port: PortId,
    pub mac: MacAddr,
    pub ipv4: Option<Ipv4Addr>,
    pub ipv6: Option<Ipv6Addr>,
    /// Number of the interface within its container, which is the N in its default name `ethN`.
    pub number: u8,
    pub asked_name: Option<InterfaceName>,
    /// Whether another program creates the interface, in which case vswitch only holds the addresses.
    pub is_bare: bool,
}

vswitch_proto::record!(unleveled Interface { port, mac, ipv4, ipv6, number } 7 { asked_name, is_bare });

impl Interface {
    pub fn name(&self) -> String {
        self.asked_name.as_ref().map_or_else(|| default_name(self.number), ToString::to_string)
    }

    /// Returns the IP addresses, IPv4 first.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.granted().ips()
    }

    pub fn granted(&self) -> Addresses {
        Addresses { mac: self.mac, ipv4: self.ipv4, ipv6: self.ipv6 }
    }
}

fn default_name(interface: u8) -> String {
    format!("eth{interface}")
}

/// Numbers and names of a container's interfaces.
#[derive(Default)]
struct Interfaces {
    numbers: BTreeSet<u8>,
    names: BTreeSet<String>,
    /// Interface names that were explicitly requested for the container's network connections. These interfaces may not exist
    /// yet.
    asked: BTreeSet<String>,
}

impl Interfaces {
    fn of(container: &Container) -> Interfaces {
        let with_interface = container.attachments.iter().filter(|attachment| !attachment.is_bare);
        let asked = with_interface.filter_map(|attachment| attachment.interface.as_ref());
        Interfaces { asked: asked.map(ToString::to_string).collect(), ..Interfaces::default() }
    }

    fn add(&mut self, interface: &Interface) {
        self.numbers.insert(interface.number);
        if !interface.is_bare {
            self.names.insert(interface.name());
        }
    }

    /// Returns the lowest free number for a new interface. Unless a name was requested, the name `ethN` must be free too.
    fn number(&self, container: &Name, wanted: &Attachment) -> Result<u8, Rejected> {
        if !wanted.is_bare
            && let Some(interface) = &wanted.interface
            && self.names.contains(interface.as_str())
        {
            let container = container.clone();
            let interface = interface.clone();
            return Err(Rejected::InterfaceNameTaken { container, interface });
        }

        let is_named = wanted.interface.is_some() || wanted.is_bare;
        (0..=u8::MAX)
            .find(|n| !self.numbers.contains(n) && (is_named || self.is_name_free(&default_name(*n))))
            .ok_or_else(|| Rejected::TooManyInterfaces(container.clone()))
    }

    /// Whether no interface has this name, and no attachment asks for it.
    fn is_name_free(&self, name: &str) -> bool {
        !self.names.contains(name) && !self.asked.contains(name)
    }
}

impl Member for Endpoint {
    type Key = ContainerId;

    fn key(&self) -> ContainerId {
        self.container
    }

    fn addresses(&self) -> Option<Addresses> {
        self.interface.as_ref().map(Interface::granted)
    }
}

/// Allocated endpoints and their addresses, ready to be inserted into the state.
#[derive(Debug, Default)]
pub(super) struct Allocation(Vec<(Endpoint, Option<Grant>)>);

impl State {
    /// Whether any container has ever had an interface on this node.
    pub fn has_had_interfaces(&self) -> bool {
        self.next_port > 0
    }

    /// Allocates an endpoint for each of the container's `attachments`, without changing the state.
    pub(super) fn allocate(
        &self,
        container: &Container,
        attachments: &[Attachment],
        wanted: &[NewEndpoint],
    ) -> Result<Allocation, Rejected> {
        if self.endpoints.len() + attachments.len() > ENDPOINTS_MAX {
            return Err(Rejected::TooManyEndpoints);
        }

        let mut interfaces = Interfaces::of(container);
        for interface in self.endpoints_of(&container.id).filter_map(|e| e.interface.as_ref()) {
            interfaces.add(interface);
        }

        let mut drawn = BTreeSet::new();
        let mut port = self.next_port;
        let mut allocated = Vec::with_capacity(attachments.len());
        for (attachment, new) in attachments.iter().zip(wanted) {
            if self.endpoints.contains_key(&new.id) || !drawn.insert(new.id) {
                return Err(Rejected::IdTaken(new.id.to_string()));
            }

            let grant = self.grant(container, attachment, new)?;
            let mut endpoint = Endpoint {
                id: new.id,
                network: attachment.network,
                container: container.id,
                interface: None,
            };

            if let Some(Grant { addresses: Addresses { mac, ipv4, ipv6 }, .. }) = grant {
                let interface = Interface {
                    port: PortId(port),
                    mac,
                    ipv4,
                    ipv6,
                    number: interfaces.number(&container.name, attachment)?,
                    asked_name: attachment.interface.clone(),
                    is_bare: attachment.is_bare,
                };
                interfaces.add(&interface);
                endpoint.interface = Some(interface);

                if port >= PortId::FIRST_REMOTE {
                    return Err(Rejected::PortsExhausted);
                }
                port += 1;
            }

            allocated.push((endpoint, grant));
        }
        Ok(Allocation(allocated))
    }

    /// Chooses the addresses of a new endpoint. Returns `None` in a network without interfaces.
    fn grant(
        &self,
        container: &Container,
        attachment: &Attachment,
        new: &NewEndpoint,
    ) -> Result<Option<Grant>, Rejected> {
        let id = attachment.network;
        let who = |endpoint: &Endpoint| self.holder(endpoint);
        if attachment.scope == Scope::Cluster {
            let Some(lease) = new.lease else {
                return Err(Rejected::LeaseMissing { container: container.name.clone(), network: id });
            };
            if let Some(ledger) = self.ledgers.get(&id) {
                ledger.check_free(&short_name(&id), &lease, &who)?;
            }
            return Ok(Some(Grant::given(lease)));
        }

        let network = self.network(&id).ok_or(Rejected::UnknownNetwork(id))?;
        if new.lease.is_some() {
            return Err(Rejected::LeaseUnwanted { network: network.name.clone() });
        }
        if network.driver != Driver::Bridge {
            return Ok(None);
        }

        let ledger = self.ledgers.get(&id).expect("every local network has a ledger");
        let (downwards, is_reserved) = self.avoid_docker(network);
        let kept = self.retained_in(&id);
        let search = Search {
            downwards,
            is_reserved: &is_reserved,
            is_kept: &|ip| kept.has(ip) || self.is_fixed(&id, ip),
        };

        let again = self.with_previous_addresses(&container.id, attachment);
        ledger.grant(network, &container.id, &again, search, &who).map(Some)
    }

    /// Returns how to avoid the addresses that Docker assigns in a network: whether to search downward, and which addresses to skip.
    fn avoid_docker(&self, network: &Network) -> (bool, impl Fn(IpAddr) -> bool) {
        let is_dockers = self.belongs_to_docker(&network.id);
        let mut pools = Vec::new();
        if is_dockers {
            pools.extend(network.pools.iter().filter_map(|pool| self.address_pool(&pool.subnet)));
        }

        // Docker's built-in IPAM driver allocates upward without informing vswitch.
        let downwards = is_dockers && pools.is_empty();
        (downwards, move |ip| pools.iter().any(|pool| pool.addresses.contains_key(&ip)))
    }

    /// Returns the first free IPv4 or IPv6 address of a local network, skipping those for which `is_taken` returns true.
    pub fn first_free(
        &self,
        network: &Network,
        is_ipv6: bool,
        is_taken: impl Fn(IpAddr) -> bool,
    ) -> Option<IpAddr> {
        let pool = network.pool(is_ipv6)?;
        let used = self.addresses_in(&network.id);
        let (downwards, is_reserved) = self.avoid_docker(network);
        let is_taken = |ip| used.contains(&ip) || is_reserved(ip) || is_taken(ip);
        if downwards { pool.previous_free(None, is_taken) } else { pool.next_free(None, is_taken) }
    }

    pub(super) fn insert(&mut self, allocation: Allocation) {
        for (endpoint, grant) in allocation.0 {
            let endpoint = Arc::new(endpoint);
            let ledger = self.ledger_mut(&endpoint.network);
            match &grant {
                Some(grant) => ledger.insert_granted(&endpoint, grant),
                None => ledger.insert(&endpoint),
            }

            if let Some(interface) = &endpoint.interface {
                self.next_port = interface.port.0 + 1;
            }
            self.endpoints.insert(endpoint.id, endpoint);
        }
    }

    /// Returns a network's ledger. The ledger of a cluster network is created with its first endpoint.
    fn ledger_mut(&mut self, network: &NetworkId) -> &mut Ledger<Endpoint> {
        if !self.ledgers.contains_key(network) {
            self.ledgers.insert(*network, Arc::default());
        }
        Arc::make_mut(self.ledgers.get_mut(network).expect("it was just inserted"))
    }

    pub(super) fn release(&mut self, id: &EndpointId) {
        let Some(endpoint) = self.endpoints.remove(id) else { return };
        let ledger = self.ledger_mut(&endpoint.network);
        ledger.remove(&endpoint);
        if ledger.is_empty() && !self.networks.contains_key(&endpoint.network) {
            self.ledgers.remove(&endpoint.network);
        }
    }

    pub(super) fn renumber(&mut self, id: &EndpointId, addresses: Addresses) -> Result<Applied, Rejected> {
        let old = self.endpoint(id).ok_or(Rejected::UnknownLease(*id))?;
        if self.network(&old.network).is_some() {
            return Err(Rejected::UnknownLease(*id));
        }

        let Addresses { mac, ipv4, ipv6 } = addresses;
        let interface = old.interface.clone().map(|interface| Interface { mac, ipv4, ipv6, ..interface });
        let network = old.network;
        let container = old.container;
        let new = Arc::new(Endpoint { id: *id, network, container, interface });

        let mut ledger = Ledger::clone(self.ledgers.get(&network).expect("an endpoint is in a ledger"));
        ledger.remove(old);
        ledger.check_free(&short_name(&network), &addresses, &|endpoint| self.holder(endpoint))?;
        ledger.insert(&new);

        self.ledgers.insert(network, Arc::new(ledger));
        self.endpoints.insert(*id, new);
        Ok(Applied::ContainerChanged { container })
    }

    pub(super) fn release_all(&mut self, container: &ContainerId) {
        let ids: Vec<EndpointId> = self.endpoints_of(container).map(|e| e.id).collect();
        for id in &ids {
            self.release(id);
        }
    }

    /// Returns the addresses that the endpoints of a network have, and the fixed addresses that stopped containers will need.
    fn addresses_in(&self, network: &NetworkId) -> BTreeSet<IpAddr> {
        let attachments = self.containers().filter_map(|container| container.attachment(network));
        let fixed = attachments.flat_map(|fixed| [fixed.ipv4.map(IpAddr::V4), fixed.ipv6.map(IpAddr::V6)]);
        let interfaces = self.endpoints_in(network).filter_map(|endpoint| endpoint.interface.as_ref());
        interfaces.flat_map(Interface::addresses).chain(fixed.flatten()).collect()
    }

    pub(super) fn holder(&self, endpoint: &Endpoint) -> Holder {
        let container = self.container(&endpoint.container).expect("an endpoint belongs to a container");
        Holder { container: container.name.clone(), node: None }
    }
}

/// Returns a cluster network's short ID as a placeholder name, because the local state does not know the real name.
pub(super) fn short_name(network: &NetworkId) -> Name {
    network.short().parse().expect("hexadecimal digits make a name")
}
