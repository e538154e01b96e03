//! The tables that the control plane publishes to the data plane. They are immutable and replaced as a whole. A worker loads them
//! once per burst.
//!
//! Five lookups in these tables account for most of the cost of forwarding a frame, so the maps use a faster hash function than
//! the standard library's.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use foldhash::fast::RandomState;
use ipnet::IpNet;
use vswitch_proto::command::{ImpairmentRule, NetworkKind};
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_proto::security::{PortSecurity, Servers};
use vswitch_proto::wire::encapsulation::Encapsulation;

use crate::frame::ecn::Ecn;
use crate::frame::tunneled::Tunnel;

mod egress;
mod ingress;
mod prefixes;
mod shared_map;

pub use egress::{Egress, Outside};
pub use ingress::{EntryPoint, Ingress, Side};
pub use prefixes::Prefixes;
pub use shared_map::SharedMap;

/// A map with a fast keyed hash. Create one with `Map::default()` or `collect()`.
pub type Map<K, V> = HashMap<K, V, RandomState>;
/// A set with the same fast hash function as `Map`.
pub type Set<K> = HashSet<K, RandomState>;

/// The place where a MAC address is attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Location {
    Port(PortId),
    /// Another host, identified by its tunnel endpoint.
    Vtep(IpAddr),
}

/// A consistent view of everything the data plane needs to know.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tables {
    /// The networks by VNI. Unchanged networks are shared with the previous tables. An overlay network is included only while
    /// this host has a port in it, or serves a published port for one of its containers.
    pub networks: Map<Vni, Arc<Network>>,
    /// The local ports, plus proxy ports for remote containers whose published ports this host serves.
    pub ports: Map<PortId, Port>,
    /// DNS settings for each port whose container does not use the defaults.
    pub resolvers: Map<PortId, Arc<Resolver>>,
    /// The names of each lab that has nodes on this host, by the lab's name.
    pub labs: Map<Arc<str>, Arc<LabNames>>,
    /// The ports of virtual machines, which get their addresses from the gateway's DHCP server.
    pub guests: Map<PortId, Arc<Guest>>,
    /// For each port, the addresses outside its subnets that its container routes through another interface or another router
    /// than the port's gateway. Ports without such addresses have no entry.
    pub detours: Map<PortId, Arc<Prefixes>>,
    /// The ports that get only the clients of cluster-wide ports, while another interface of the same container gets the others.
    pub second_targets: Set<PortId>,
    /// For each port whose rules include a partition or a schedule, the receivers that those rules can cut off.
    pub partitions: Map<PortId, Arc<CutOff>>,
    /// The ports of the replicas that are ready. Other replicas get the clients of a shared TCP port only if none of these accepts them.
    pub ready_replicas: Set<PortId>,
    /// Tunnel endpoints of the cluster's other nodes.
    pub vteps: Set<IpAddr>,
    /// Maximum size of an inner IP packet plus its VLAN tags that fits into a VXLAN packet, in bytes.
    pub tunnel_mtu: u32,
    pub outside: Arc<Outside>,
}

impl Tables {
    /// Returns a port and its network, or `None` if the port does not exist.
    #[inline]
    pub fn port(&self, id: PortId) -> Option<(&Port, &Network)> {
        let port = self.ports.get(&id)?;
        let network: &Network = self.networks.get(&port.vni)?;
        Some((port, network))
    }

    /// Returns the ports whose own settings, network settings or wire may differ from the `old` tables, including added and removed
    /// ports. Returns `None` if all ports are affected.
    pub fn changed_ports(&self, old: &Tables) -> Option<Vec<PortId>> {
        if (self.tunnel_mtu, &self.vteps, &self.outside) != (old.tunnel_mtu, &old.vteps, &old.outside) {
            return None;
        }

        let mut ports = Vec::new();
        for (tables, other) in [(old, self), (self, old)] {
            for (vni, network) in &tables.networks {
                match other.networks.get(vni) {
                    Some(twin) if Arc::ptr_eq(network, twin) => {}
                    Some(twin) if network.treats_ports_like(twin) => {
                        ports.extend(
                            network.ports.iter().filter(|id| tables.ports.get(id) != other.ports.get(id)),
                        );
                    }
                    _ => ports.extend(&network.ports),
                }
            }
        }

        ports.sort_unstable();
        ports.dedup();
        Some(ports)
    }

    /// Returns the tunnel to the remote container that a proxy port represents, or `None` for a local port.
    #[inline]
    pub fn remote_endpoint(&self, id: PortId) -> Option<Tunnel> {
        let port = self.ports.get(&id).filter(|port| port.role == Role::Remote)?;
        let network = self.networks.get(&port.vni)?;
        let vtep = *network.overlay.as_ref()?.remotes.get(&port.mac)?;
        Some(Tunnel { vni: port.vni, vtep, encapsulation: network.encapsulation })
    }

    /// Returns the role of a port, or `None` if the port does not exist.
    #[inline]
    pub fn role(&self, id: PortId) -> Option<Role> {
        self.ports.get(&id).map(|port| port.role)
    }

    /// Returns a port if it belongs to the network with this VNI.
    #[inline]
    pub fn member(&self, vni: Vni, id: PortId) -> Option<&Port> {
        self.ports.get(&id).filter(|port| port.vni == vni)
    }

    #[inline]
    pub fn is_member(&self, vni: Vni, id: PortId) -> bool {
        self.member(vni, id).is_some()
    }

    /// Returns whether an overlay network accepts packets from this tunnel endpoint. It must be a cluster node or one of the
    /// network's static remotes.
    #[inline]
    pub fn accepts(&self, network: &Network, vtep: IpAddr) -> bool {
        let Some(overlay) = &network.overlay else { return false };
        self.vteps.contains(&vtep) || overlay.static_vteps.binary_search(&vtep).is_ok()
    }

    /// Returns the outer ECN field for a packet to a tunnel endpoint, given the inner field `ecn` (RFC 6040 section 4.1).
    #[inline]
    pub fn outer_ecn(&self, vtep: IpAddr, ecn: Ecn) -> Ecn {
        if ecn != Ecn::NotEct && self.vteps.contains(&vtep) { ecn } else { Ecn::NotEct }
    }

    /// Returns whether VLAN-tagged frames may pass to and from this tunnel endpoint. Cluster nodes always support them. A static
    /// remote runs other software, which drops tagged frames unless configured otherwise (RFC 7348 section 6.1).
    #[inline]
    pub fn takes_tags(&self, overlay: &Overlay, vtep: IpAddr) -> bool {
        overlay.inner_vlan || self.vteps.contains(&vtep)
    }
}

/// The forwarding tables of one network, which is a broadcast domain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Network {
    /// The network's local ports, in ascending order.
    pub ports: Vec<PortId>,
    /// The port of each registered local MAC address. These entries never expire or move.
    pub endpoints: Map<MacAddr, PortId>,
    pub gateway: Option<Gateway>,
    /// The MAC address for each registered IP address, on any host. The gateway's addresses are not included.
    pub neighbors: Map<IpAddr, MacAddr>,
    /// How strictly source addresses and address claims are checked (see `forward/guard.rs`).
    pub security: PortSecurity,
    pub servers: Servers,
    /// The network's remote endpoints and tunnels, or `None` for a single-host network.
    pub overlay: Option<Overlay>,
    /// The format of the network's frames between hosts. It applies only if there is an `overlay`.
    pub encapsulation: Encapsulation,
    pub names: Names,
    pub egress: Egress,
    /// The network's port with the role [`Role::Host`], if any.
    pub host: Option<PortId>,
    /// The LAN that the network is part of, if it has a parent interface.
    pub lan: Option<Lan>,
    /// Whether the fast path is disabled, so that all frames pass through workers.
    pub is_slow: bool,
    /// Whether the network is isolated, so that its containers cannot exchange frames with each other.
    pub is_isolated: bool,
    pub kind: NetworkKind,
    /// Whether connections to external hosts may use kernel NAT. `None` selects the daemon's default.
    pub is_translated: Option<bool>,
    /// The network's static routes. Each is a destination prefix and the IP address of its next hop in the network.
    pub routes: Vec<(IpNet, IpAddr)>,
}

/// The part of a network that is behind a host's parent interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lan {
    /// Where frames for the LAN go: the port with the role [`Role::Lan`], or the host that has that port. `None` if that host has
    /// left the cluster.
    pub location: Option<Location>,
    /// The addresses of the LAN's router.
    pub routers: Vec<IpAddr>,
    /// Whether containers may use unregistered MAC addresses, which the switch then learns.
    pub is_learning: bool,
}

impl Lan {
    /// Returns whether an address belongs to the router, this host or a tunnel endpoint. No container may use it, even if port
    /// security is off, because nodes trust the source addresses of VXLAN packets.
    pub fn reserves(&self, outside: &Outside, ip: IpAddr) -> bool {
        self.routers.contains(&ip) || outside.is_node(ip)
    }
}

impl Network {
    /// Returns whether two tables differ at most in their members, and no port's settings depend on another member.
    fn treats_ports_like(&self, other: &Network) -> bool {
        // The pattern is exhaustive, so that a new field cannot be forgotten.
        let Network {
            ports: _,
            endpoints: _,
            neighbors: _,
            overlay: _,
            names: _,
            gateway,
            security,
            servers,
            encapsulation,
            egress,
            host,
            lan,
            is_slow,
            is_isolated,
            kind,
            is_translated,
            routes,
        } = self;
        *kind != NetworkKind::Wire
            && (gateway, security, servers, encapsulation, egress, host)
                == (
                    &other.gateway,
                    &other.security,
                    &other.servers,
                    &other.encapsulation,
                    &other.egress,
                    &other.host,
                )
            && (lan, is_slow, is_isolated, kind, is_translated, routes)
                == (
                    &other.lan,
                    &other.is_slow,
                    &other.is_isolated,
                    &other.kind,
                    &other.is_translated,
                    &other.routes,
                )
    }

    /// Returns the network's port with the role [`Role::Lan`], if that port is on this host.
    #[inline]
    pub fn lan_port(&self) -> Option<PortId> {
        match self.lan.as_ref()?.location? {
            Location::Port(port) => Some(port),
            Location::Vtep(_) => None,
        }
    }

    /// Returns whether this MAC address is registered to an endpoint of the network on any host.
    #[inline]
    pub(crate) fn registers(&self, mac: MacAddr) -> bool {
        self.endpoints.contains_key(&mac)
            || self.overlay.as_ref().is_some_and(|overlay| overlay.remotes.contains_key(&mac))
    }

    /// Returns whether the endpoint with this MAC address is the next hop of a route that covers `source`.
    pub(crate) fn is_router_for(&self, mac: MacAddr, source: IpAddr) -> bool {
        let leads = |(prefix, router): &(IpNet, IpAddr)| {
            prefix.contains(&source) && self.neighbors.get(router) == Some(&mac)
        };
        self.routes.iter().any(leads)
    }

    #[inline]
    pub fn location(&self, mac: MacAddr) -> Option<Location> {
        let here = self.endpoints.get(&mac).map(|&port| Location::Port(port));
        let there = || self.overlay.as_ref()?.remotes.get(&mac).map(|&vtep| Location::Vtep(vtep));
        here.or_else(there)
    }
}

/// A network's DNS records for the gateway's resolver. Keys are lowercase, because DNS names are case-insensitive. Each change of
/// a container copies the maps, so the copies share their unchanged parts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Names {
    /// The network's name, which can be used as a domain suffix for container names.
    pub network: Box<str>,
    /// Docker's names for the network on this host, which can also be used as domain suffixes.
    pub docker: Vec<Box<str>>,
    /// The addresses for each container name. A container may have several names, and several containers may share a name. A
    /// dotted name resolves only with the network's suffix.
    pub addresses: SharedMap<Arc<str>, Arc<Vec<IpAddr>>>,
    /// DNS names that contain a dot but resolve without the network's suffix. These are the host's names, and aliases that
    /// deliberately override public DNS names.
    pub aliases: SharedMap<Arc<str>, Arc<Vec<IpAddr>>>,
    /// The name for reverse lookups of each address, as `container.network` in its original case.
    pub containers: SharedMap<IpAddr, Arc<str>>,
    /// The network's subnets. Reverse DNS lookups for addresses in them are not forwarded to upstream servers, unless the network
    /// `has_other_machines`.
    pub subnets: Vec<IpNet>,
    /// Whether machines that vswitch does not know share the subnets, as on a LAN.
    pub has_other_machines: bool,
}

/// The DNS settings of one container. They apply in addition to the DNS records of its network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resolver {
    /// The container's other networks, whose names it can also resolve.
    pub others: Vec<Vni>,
    /// The networks that the container has joined through an internal Docker network. It gets neither external names nor any other
    /// outbound access through them, whatever they allow other containers.
    pub internal: Vec<Vni>,
    /// Upstream DNS servers for external names. If this is empty, the host's servers are used.
    pub servers: Vec<IpAddr>,
    /// Whether the gateway is the container's only DNS server.
    pub is_only_server: bool,
    /// Whether dotted aliases resolve even in queries to other servers. Docker's resolver forwards the names that it does not know
    /// to such servers, so a Docker container needs this if its networks have such names and it has no DNS proxy.
    pub intercepts_aliases: bool,
    /// The lab whose node the container is, as a key of [`Tables::labs`].
    pub lab: Option<Box<str>>,
}

/// The names that a lab has. For the lab's nodes, they lead only to the lab's own addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabNames {
    /// The names in lowercase, without a network's suffix.
    pub names: Set<Box<str>>,
    pub addresses: Set<IpAddr>,
    /// The lab's management networks, in lowercase. With the suffix of another network, a name resolves as usual.
    pub networks: Set<Box<str>>,
    /// The containers outside labs that have one of the names themselves while no node has it, as pairs of name and address.
    pub outsiders: Set<(Box<str>, IpAddr)>,
}

impl LabNames {
    /// Whether a name may lead to an address for the lab's nodes.
    pub fn allows(&self, name: &str, address: IpAddr) -> bool {
        if self.addresses.contains(&address) {
            return true;
        }

        let name: Box<str> = name.to_ascii_lowercase().into();
        !self.names.contains(&name) || self.outsiders.contains(&(name, address))
    }
}

/// The settings of one port of a virtual machine, most of which the gateway hands out in addition to those of the port and its network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Guest {
    pub host_name: Box<str>,
    /// Whether the virtual machine's IPv4 default route uses this port.
    pub has_default_ipv4: bool,
    /// Whether the virtual machine's IPv6 default route uses this port.
    pub has_default_ipv6: bool,
    /// The [dummy addresses](crate::gateway::clients::DummyAddresses) that need a route through this port's gateway.
    pub dummy_routes: Vec<IpAddr>,
    /// The subnets of the virtual machine's encrypted networks, except this port's. It may not send to them through a LAN.
    pub encrypted_subnets: Prefixes,
}

/// The receivers that a sender's rules cut off while they lose every packet, for each IP version.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CutOff {
    pub ipv4: Receivers,
    pub ipv6: Receivers,
    /// Whether unicast packets are dropped too, because the rules cannot select them by their addresses.
    pub includes_unicast: bool,
}

/// Members of a network, each with the rule that applies to it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Receivers {
    pub ports: Map<PortId, Arc<ImpairmentRule>>,
    /// The endpoints on other hosts.
    pub remotes: Map<MacAddr, Arc<ImpairmentRule>>,
}

/// The remote endpoints and tunnels of a network that spans several hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Overlay {
    /// This host's own tunnel endpoint.
    pub vtep: IpAddr,
    /// The tunnel endpoint of each MAC address that is registered on another host. These entries never expire or move.
    pub remotes: Map<MacAddr, IpAddr>,
    /// Proxy ports for remote endpoints whose published ports this host serves.
    pub remote_ports: Map<MacAddr, PortId>,
    /// The tunnel endpoints that receive flooded frames: other hosts with endpoints in the network, and static remotes. The list
    /// is sorted and has no duplicates.
    pub flood_vteps: Vec<IpAddr>,
    /// The static remotes (tunnel endpoints outside the cluster), in ascending order.
    pub static_vteps: Vec<IpAddr>,
    /// Whether VLAN-tagged frames are also exchanged with `static_vteps`. See [`Tables::takes_tags`].
    pub inner_vlan: bool,
}

/// The addresses of a network's gateway, which the switch itself implements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gateway {
    pub mac: MacAddr,
    pub ipv4: Option<Ipv4Addr>,
    pub ipv6: Option<Ipv6Addr>,
}

impl Gateway {
    pub fn has(&self, ip: IpAddr) -> bool {
        match ip {
            IpAddr::V4(ip) => self.ipv4 == Some(ip),
            IpAddr::V6(ip) => self.ipv6 == Some(ip),
        }
    }
}

/// The kind of member that a port connects to its network. The role selects the rules that apply to the port's frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A container on this host.
    Endpoint,
    /// The host itself. `forward/host_filter.rs` filters its frames.
    Host,
    /// A container on another host whose published ports this host serves. Such a *proxy port* has no device, and the gateway
    /// sends its frames through a tunnel.
    Remote,
    /// All machines on the LAN of a parent interface, including the host itself.
    Lan,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Port {
    pub role: Role,
    pub vni: Vni,
    pub mac: MacAddr,
    /// Maximum size of an IP packet after segmentation, in bytes.
    pub mtu: u32,
    /// The endpoint's registered IPv4 address, copied from [`Network::neighbors`] for quick access.
    pub ipv4: Option<Ipv4Addr>,
    /// The endpoint's registered IPv6 address, also copied for quick access.
    pub ipv6: Option<Ipv6Addr>,
}

impl Port {
    /// Returns whether `ip` is a registered address of the port's endpoint.
    pub fn has(&self, ip: IpAddr) -> bool {
        match ip {
            IpAddr::V4(ip) => self.ipv4 == Some(ip),
            IpAddr::V6(ip) => self.ipv6 == Some(ip),
        }
    }
}
