//! The data behind the egress policy, which [`crate::gateway::egress`] applies.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use vswitch_proto::address::names_metadata;
use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::vxlan;

use super::prefixes::Prefixes;

/// The egress rules of one network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Egress {
    /// Whether outbound traffic is disabled, because the network is internal or has `vswitch.egress=off`. DNS queries are not
    /// forwarded either.
    pub is_off: bool,
    /// Whether the gateway's address leads to services on the host's loopback interface.
    pub loopback: bool,
    /// The allowed destinations, or `None` to allow all destinations.
    pub(crate) allow: Option<Prefixes>,
    /// The cloud metadata addresses that the allow list names explicitly.
    pub(crate) metadata: Prefixes,
    pub(crate) deny: Prefixes,
}

impl Egress {
    /// Creates the rules from an allow list and a deny list. An empty allow list imposes no restriction.
    pub fn new(is_off: bool, loopback: bool, allow: &[IpNet], deny: &[IpNet]) -> Egress {
        Egress {
            is_off,
            loopback,
            allow: (!allow.is_empty()).then(|| allow.iter().copied().collect()),
            metadata: allow.iter().copied().filter(names_metadata).collect(),
            deny: deny.iter().copied().collect(),
        }
    }
}

/// The addresses, ports and deny list of this host and its cluster, which the egress policy of every network uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outside {
    /// The subnets of all networks on this host and in the cluster. If a network has no subnets, the subnets of the host's
    /// interface in that network are used.
    pub subnets: Prefixes,
    /// Destinations that no container may reach.
    pub deny: Prefixes,
    /// The addresses that the host routes to Docker's bridges, except those that its configuration allows.
    pub docker_bridges: Prefixes,
    /// The host's DNS servers among the `docker_bridges`.
    pub docker_name_servers: Vec<IpAddr>,
    /// All addresses of this host.
    pub host: Prefixes,
    /// The interfaces that connect this host to a network, each as a MAC address and an IP address with its prefix length.
    pub on_ports: Vec<(MacAddr, IpNet)>,
    /// Addresses of the other cluster nodes and of other tunnel endpoints.
    pub peers: Prefixes,
    /// The TCP and UDP ports that vswitchd listens on, whether on this host or on other nodes.
    pub own_ports: Vec<u16>,
    /// The UDP port that all cluster nodes use for VXLAN.
    pub vxlan_port: u16,
    /// The host's IPv4 address that receives connections to a gateway's address. It is never a loopback address.
    pub ipv4: Option<Ipv4Addr>,
    /// The host's IPv6 address that receives connections to a gateway's address. It is never the loopback address.
    pub ipv6: Option<Ipv6Addr>,
    /// The next hops of the host's IPv6 default routes. They are usually link-local addresses.
    pub ipv6_routers: Vec<IpAddr>,
}

impl Outside {
    /// Whether this is one of this host's addresses.
    pub fn is_host(&self, address: IpAddr) -> bool {
        address.is_loopback() || self.host.contains(address)
    }

    /// Returns whether the address belongs to this host or another node. A packet from such an address may be a container's
    /// packet after NAT.
    pub fn is_node(&self, address: IpAddr) -> bool {
        self.is_host(address) || self.peers.contains(address)
    }

    /// Returns whether an address belongs to a node or to one of the host's IPv6 routers.
    pub fn is_node_or_router(&self, address: IpAddr) -> bool {
        self.is_node(address) || self.ipv6_routers.contains(&address)
    }

    /// Returns whether vswitchd listens on this port, on this host or on another node.
    pub fn is_own_port(&self, port: u16) -> bool {
        self.own_ports.contains(&port)
    }

    /// Returns whether a UDP port may be in use for VXLAN. This is true for this cluster's VXLAN port. It is also true for the
    /// standard VXLAN port, which another daemon on this host may use.
    pub fn is_tunnel_port(&self, port: u16) -> bool {
        [self.vxlan_port, vxlan::PORT].contains(&port)
    }

    /// Returns the ports for which [`Outside::is_own_port`] or [`Outside::is_tunnel_port`] is true.
    pub fn guarded_ports(&self) -> impl Iterator<Item = u16> {
        self.own_ports.iter().copied().chain([self.vxlan_port, vxlan::PORT])
    }
}
