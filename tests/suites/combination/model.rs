//! The expected state of the system, and what follows from it according to the manual. It never looks at the real system.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::faults::Fault;
use super::hosts::{HOSTS, HostId, Hosts};

/// Number of a network, which also determines its subnets. The first three are the hosts' default networks.
pub type NetworkId = usize;

/// Number of a container. The first three stand for the hosts themselves, as in `network connect NETWORK host`.
pub type ContainerId = usize;

/// Number that is used only once. An interface or a process gets a new one whenever a command may replace it.
pub type Serial = usize;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetworkKind {
    Bridge,
    Overlay,
    LocalWire,
    OverlayWire,
    /// A macvlan network on one host.
    LocalLan,
    /// A macvlan network on all nodes.
    ClusterLan,
    /// An overlay network that one node bridges to the LAN.
    BridgedLan,
}

#[derive(Debug, Clone)]
pub struct Network {
    pub name: String,
    pub kind: NetworkKind,
    /// Host on which the network was created.
    pub host: HostId,
    pub has_ipv6: bool,
    pub has_dhcp: bool,
    pub is_internal: bool,
    pub is_encrypted: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerKind {
    /// A container with its own network namespace.
    Plain,
    /// A container with `--network container:NAME`.
    Sharing(ContainerId),
    /// A container with `--network host`.
    HostNetwork,
    Adopted,
    /// A virtual machine on stream sockets.
    Guest,
    /// The host itself.
    Host,
}

#[derive(Debug, Clone)]
pub struct Container {
    pub name: String,
    pub host: HostId,
    pub kind: ContainerKind,
    /// Serial number of the container's latest start, or `None` while it is stopped.
    pub run: Option<Serial>,
    /// The container's networks, in the order of connection.
    pub links: Vec<Link>,
    pub ports: Vec<Port>,
}

/// A container's attachment to a network.
#[derive(Debug, Clone, Copy)]
pub struct Link {
    pub network: NetworkId,
    /// Serial number of the interface.
    pub serial: Serial,
    pub is_down: bool,
    pub impairment: Option<Impairment>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Impairment {
    Delay,
    TotalLoss,
}

/// A published port. No two have the same number, even on different hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Port {
    pub number: u16,
    pub is_udp: bool,
    pub is_cluster_wide: bool,
}

/// An interface that must exist: one link of a running container.
#[derive(Debug, Clone, Copy)]
pub struct Endpoint<'a> {
    pub id: ContainerId,
    pub container: &'a Container,
    pub network: &'a Network,
    pub link: Link,
}

#[derive(Debug, Clone)]
pub struct Model {
    pub hosts: Hosts,
    /// Hosts that are nodes of the cluster.
    pub members: BTreeSet<HostId>,
    /// The members that are behind NAT. The others are the voters.
    pub behind_nat: BTreeSet<HostId>,
    /// The networks in which each host is known to have spare addresses.
    pub spares: BTreeSet<(HostId, NetworkId)>,
    pub networks: BTreeMap<NetworkId, Network>,
    pub containers: BTreeMap<ContainerId, Container>,
    /// Every name that a container ever had.
    pub used_names: BTreeSet<String>,
    /// Every port that was ever published.
    pub used_ports: Vec<Port>,
    pub fault: Option<Fault>,
    pub next_network: NetworkId,
    pub next_container: ContainerId,
    pub last_serial: Serial,
}

/// Returns an address in a network's IPv4 subnet. Networks on the LAN use the LAN's subnet instead.
pub fn ipv4(network: NetworkId, last: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, (100 + network).try_into().unwrap(), 0, last.try_into().unwrap())
}

impl Network {
    pub fn new(name: String, kind: NetworkKind, host: HostId) -> Network {
        Network {
            name,
            kind,
            host,
            has_ipv6: false,
            has_dhcp: false,
            is_internal: false,
            is_encrypted: false,
        }
    }

    pub fn is_cluster_wide(&self) -> bool {
        !matches!(self.kind, NetworkKind::Bridge | NetworkKind::LocalWire | NetworkKind::LocalLan)
    }

    /// Returns the alias that makes containers of this kind replicas of each other.
    pub fn alias(&self, kind: ContainerKind) -> Option<String> {
        (self.kind == NetworkKind::Overlay && kind == ContainerKind::Plain)
            .then(|| format!("any-{}", self.name))
    }

    pub fn is_wire(&self) -> bool {
        matches!(self.kind, NetworkKind::LocalWire | NetworkKind::OverlayWire)
    }

    pub fn is_lan(&self) -> bool {
        matches!(self.kind, NetworkKind::LocalLan | NetworkKind::ClusterLan | NetworkKind::BridgedLan)
    }

    pub fn has_gateway(&self) -> bool {
        !self.is_wire() && !self.is_lan()
    }

    /// Whether the network has a gateway that connects it to external hosts.
    pub fn has_nat(&self) -> bool {
        self.has_gateway() && !self.is_internal
    }
}

impl Container {
    /// Returns the name by which commands refer to the container.
    pub fn reference(&self) -> &str {
        if self.kind == ContainerKind::Host { "host" } else { &self.name }
    }

    pub fn link(&self, network: NetworkId) -> Option<&Link> {
        self.links.iter().find(|link| link.network == network)
    }

    /// Whether the container can be connected to networks.
    pub fn has_own_interfaces(&self) -> bool {
        !matches!(self.kind, ContainerKind::Sharing(_) | ContainerKind::HostNetwork)
    }

    /// Whether vswitchd runs a process for the container.
    pub fn has_process(&self) -> bool {
        matches!(self.kind, ContainerKind::Plain | ContainerKind::Sharing(_) | ContainerKind::HostNetwork)
    }
}

impl Link {
    pub fn can_send(&self) -> bool {
        !self.is_down && self.impairment != Some(Impairment::TotalLoss)
    }
}

impl Model {
    /// Whether a new overlay network is encrypted without the option.
    pub fn encrypts_by_default(&self) -> bool {
        self.members.iter().any(|host| self.hosts.is_public(*host))
    }

    /// Returns the model of a new cluster.
    pub fn new(hosts: Hosts) -> Model {
        let default_network = |host| (host, Network::new("bridge".into(), NetworkKind::Bridge, host));
        let itself = |host| {
            let (name, kind) = (format!("host{host}"), ContainerKind::Host);
            (host, Container { name, host, kind, run: Some(host), links: Vec::new(), ports: Vec::new() })
        };
        Model {
            hosts,
            members: HOSTS.into(),
            behind_nat: BTreeSet::new(),
            spares: BTreeSet::new(),
            networks: HOSTS.map(default_network).into(),
            containers: HOSTS.map(itself).into(),
            used_names: BTreeSet::new(),
            used_ports: Vec::new(),
            fault: None,
            next_network: HOSTS.len(),
            next_container: HOSTS.len(),
            last_serial: HOSTS.len(),
        }
    }

    pub fn is_daemon_running(&self, host: HostId) -> bool {
        !self.fault.is_some_and(|fault| fault.stops_daemon(host))
    }

    pub fn voters(&self) -> impl Iterator<Item = &HostId> {
        self.members.difference(&self.behind_nat)
    }

    pub fn has_quorum(&self, host: HostId) -> bool {
        let is_connected = |host: &&HostId| !self.fault.is_some_and(|fault| fault.affects(**host));
        let is_majority = match self.fault {
            // The third node still reaches both others.
            Some(Fault::Split(..)) if self.voters().count() == HOSTS.len() => true,
            _ => 2 * self.voters().filter(is_connected).count() > self.voters().count(),
        };
        self.members.contains(&host) && is_connected(&&host) && is_majority
    }

    /// Whether a host bridges an overlay network to the LAN, and therefore cannot leave the cluster.
    pub fn bridges_lan(&self, host: HostId) -> bool {
        self.networks.values().any(|network| network.kind == NetworkKind::BridgedLan && network.host == host)
    }

    /// Whether a host is behind NAT, and therefore cannot send to the other hosts of a network.
    pub fn needs_encryption(&self, network: &Network, host: HostId) -> bool {
        let has_tunnels = network.is_cluster_wide() && network.kind != NetworkKind::ClusterLan;
        self.behind_nat.contains(&host) && has_tunnels && !network.is_encrypted
    }

    /// Returns the overlay networks in which each host has containers, and therefore gets spare addresses.
    pub fn used_overlays(&self) -> BTreeSet<(HostId, NetworkId)> {
        let endpoints = self.endpoints().filter(|endpoint| endpoint.network.kind == NetworkKind::Overlay);
        endpoints.map(|endpoint| (endpoint.container.host, endpoint.link.network)).collect()
    }

    pub fn is_visible(&self, network: &Network, host: HostId) -> bool {
        if network.is_cluster_wide() { self.members.contains(&host) } else { network.host == host }
    }

    /// Returns the containers that are attached to a network, including stopped ones.
    pub fn attached(&self, network: NetworkId) -> impl Iterator<Item = ContainerId> {
        self.containers
            .iter()
            .filter(move |(_, container)| container.link(network).is_some())
            .map(|(id, _)| *id)
    }

    pub fn networks_of<'a>(&'a self, container: &'a Container) -> impl Iterator<Item = &'a Network> {
        container.links.iter().map(|link| &self.networks[&link.network])
    }

    pub fn running(&self) -> impl Iterator<Item = (ContainerId, &Container)> {
        self.containers
            .iter()
            .filter(|(_, container)| container.run.is_some())
            .map(|(id, found)| (*id, found))
    }

    pub fn endpoints(&self) -> impl Iterator<Item = Endpoint<'_>> {
        self.running().flat_map(move |(id, container)| {
            let endpoint = move |link: &Link| Endpoint {
                id,
                container,
                network: &self.networks[&link.network],
                link: *link,
            };
            container.links.iter().map(endpoint)
        })
    }

    pub fn endpoints_in(&self, network: NetworkId) -> impl Iterator<Item = Endpoint<'_>> {
        self.endpoints().filter(move |endpoint| endpoint.link.network == network)
    }

    /// Returns the MTU of a network's interfaces, as `docs/options.md` defines it.
    pub fn mtu(&self, network: &Network) -> u32 {
        if !network.is_cluster_wide() || network.kind == NetworkKind::ClusterLan {
            return 1500;
        }
        let vxlan = if self.hosts.is_ipv6 { 70 } else { 50 };
        1500 - vxlan - 32 * u32::from(network.is_encrypted) - 8 * u32::from(network.is_wire())
    }

    /// Whether a container's networks allow it to publish a port.
    pub fn can_publish(&self, container: &Container, port: Port) -> bool {
        self.networks_of(container)
            .any(|network| network.has_nat() && (network.is_cluster_wide() || !port.is_cluster_wide))
    }

    /// Returns what happens to packets that a container sends to the address of another container's endpoint.
    pub fn reach(&self, from: ContainerId, to: Endpoint<'_>) -> Reach {
        let sender = &self.containers[&from];
        match sender.link(to.link.network) {
            Some(link) if !link.can_send() || to.link.is_down => Reach::Never,
            // The packets arrive only if the sender can resolve the receiver's MAC address without its help.
            Some(_) if !to.link.can_send() => Reach::Unspecified,
            Some(_) => Reach::Always,
            // Every machine may reach the LAN, and gateways do not know the addresses that users assign on wires.
            None if to.network.is_lan() => Reach::Unspecified,
            None if to.network.is_wire() && self.containers[&sender.host].link(to.link.network).is_some() => {
                Reach::Unspecified
            }
            None => Reach::Never,
        }
    }

    /// Returns whether a published port answers on a host, and which container publishes it.
    pub fn answer(&self, port: Port, host: HostId) -> (Reach, Option<ContainerId>) {
        let Some((id, container)) = self.running().find(|(_, container)| container.ports.contains(&port))
        else {
            return (Reach::Never, None);
        };
        let is_here = container.host == host;
        let is_served = self.can_publish(container, port);
        let reach = if is_served && (is_here || port.is_cluster_wide && self.members.contains(&host)) {
            let has_path = !self.networks_of(container).any(|network| self.needs_encryption(network, host));
            if has_path && container.links.iter().all(Link::can_send) {
                Reach::Always
            } else {
                Reach::Unspecified
            }
        } else if is_here && port.is_cluster_wide {
            // The container has left its overlay networks, but another network may still serve the port on its own host.
            Reach::Unspecified
        } else {
            Reach::Never
        };
        (reach, Some(id))
    }
}

/// Whether packets must arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    Always,
    Never,
    /// The manual promises neither.
    Unspecified,
}
