//! The tables that the control side gives to the data plane: immutable, replaced as a whole, loaded once per burst.
//!
//! Five look-ups here are most of the cost of forwarding a frame, so the maps have a faster hash than the standard library's.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use foldhash::fast::RandomState;
use ipnet::IpNet;
use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_proto::security::{PortSecurity, Servers};

use super::ecn::Ecn;
use super::fdb::Location;
use crate::frame::tunneled::Tunnel;
use crate::gateway::egress::{Egress, Outside};

/// A map with a fast keyed hash. Create one with `Map::default()` or `collect()`.
pub type Map<K, V> = HashMap<K, V, RandomState>;
/// A set with the same hash.
pub type Set<K> = HashSet<K, RandomState>;

/// First number of a port that stands for a container on another host.
pub const FIRST_REMOTE_PORT: u32 = 1 << 31;

/// First number of a TAP by which workers get frames from other hosts that the kernel has received. They are not ports.
pub const FIRST_TUNNEL_TAP: u32 = u32::MAX - 1023;

/// A consistent view of everything the data plane needs to know.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tables {
    /// Unchanged networks are shared with the previous tables. An overlay network is here while this host has a port in it, or
    /// serves a published port of a container there.
    pub networks: Map<Vni, Arc<Network>>,
    /// Ports of this host, and those that stand for containers on other hosts whose published ports this host serves.
    pub ports: Map<PortId, Port>,
    /// How the container behind a port resolves names, where that is not the default.
    pub resolvers: Map<PortId, Arc<Resolver>>,
    /// Tunnel endpoints of the cluster's other nodes.
    pub vteps: Set<IpAddr>,
    /// The nodes among them that look at the marks of routers on the way (RFC 6040). Earlier versions of vswitchd do not.
    pub marked_vteps: Set<IpAddr>,
    /// Largest IP packet, with the VLAN tags of its frame, that fits into a packet between hosts, bytes.
    pub tunnel_mtu: u32,
    pub outside: Arc<Outside>,
}

impl Tables {
    /// A port together with its network. `None` for a port that does not exist.
    #[inline]
    pub fn port(&self, id: PortId) -> Option<(&Port, &Network)> {
        let port = self.ports.get(&id)?;
        let network: &Network = self.networks.get(&port.vni)?;
        Some((port, network))
    }

    /// The ports whose forwarding may differ from `old`, including ports that were added or removed. `None` if that is all of them.
    pub fn changed_ports(&self, old: &Tables) -> Option<Vec<PortId>> {
        if (self.tunnel_mtu, &self.vteps, &self.outside) != (old.tunnel_mtu, &old.vteps, &old.outside) {
            return None;
        }
        let mut ports = Vec::new();
        for (tables, other) in [(old, self), (self, old)] {
            for (vni, network) in &tables.networks {
                if other.networks.get(vni).is_none_or(|other| !Arc::ptr_eq(network, other)) {
                    ports.extend(&network.ports);
                }
            }
        }
        ports.sort_unstable();
        ports.dedup();
        Some(ports)
    }

    /// The tunnel to the container on another host that a port stands for. `None` for ports of this host.
    #[inline]
    pub fn remote_endpoint(&self, id: PortId) -> Option<Tunnel> {
        if id.0 < FIRST_REMOTE_PORT {
            return None;
        }
        let (port, network) = self.port(id)?;
        let vtep = *network.overlay.as_ref()?.remotes.get(&port.mac)?;
        Some(Tunnel { vni: port.vni, vtep })
    }

    #[inline]
    pub fn is_member(&self, vni: Vni, id: PortId) -> bool {
        self.ports.get(&id).is_some_and(|port| port.vni == vni)
    }

    /// Whether packets of an overlay network are accepted from this tunnel endpoint: one of a node, or one that the
    /// network names as a static remote.
    #[inline]
    pub fn accepts(&self, network: &Network, vtep: IpAddr) -> bool {
        let Some(overlay) = &network.overlay else { return false };
        self.vteps.contains(&vtep) || overlay.static_vteps.binary_search(&vtep).is_ok()
    }

    /// The outer ECN field of a packet to a tunnel endpoint, if the inner one is `ecn` (RFC 6040 section 4.1).
    #[inline]
    pub fn outer_ecn(&self, vtep: IpAddr, ecn: Ecn) -> Ecn {
        if ecn != Ecn::NotEct && self.marked_vteps.contains(&vtep) { ecn } else { Ecn::NotEct }
    }

    /// Whether frames with a VLAN tag pass to and from this tunnel endpoint. The cluster's own always exchange them; a static
    /// remote is another implementation, which drops them unless it is configured otherwise (RFC 7348 section 6.1).
    pub fn takes_tags(&self, overlay: &Overlay, vtep: IpAddr) -> bool {
        overlay.inner_vlan || self.vteps.contains(&vtep)
    }
}

/// One broadcast domain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Network {
    /// Ports on this host, ascending.
    pub ports: Vec<PortId>,
    /// Addresses of registered endpoints; they neither age nor move.
    pub endpoints: Map<MacAddr, PortId>,
    pub gateway: Option<Gateway>,
    /// MAC address of the registered endpoint, on this or another host, that has an IP address. The gateway's
    /// addresses are not among them.
    pub neighbors: Map<IpAddr, MacAddr>,
    /// How strictly sources and claims of addresses are checked (`forward/guard.rs`).
    pub security: PortSecurity,
    pub servers: Servers,
    /// The part on other hosts; `None` for a network of this host only.
    pub overlay: Option<Overlay>,
    pub names: Names,
    pub egress: Egress,
    /// Port of the host itself, if that is connected to the network. What it gets is in `forward/host_port.rs`.
    pub host_port: Option<PortId>,
    /// Whether workers see all frames, those between registered endpoints of this host included.
    pub is_slow: bool,
    /// Whether its members exchange frames with the gateway only.
    pub is_isolated: bool,
    pub kind: NetworkKind,
    /// Whether the kernel may carry its connections to the outside; `None`: as the daemon does by default.
    pub is_translated: Option<bool>,
    /// Prefixes behind members that forward packets, each with the address of that member.
    pub routes: Vec<(IpNet, IpAddr)>,
}

impl Network {
    /// Whether an endpoint of the network, on this or another host, has this address.
    #[inline]
    pub(super) fn registers(&self, mac: MacAddr) -> bool {
        self.endpoints.contains_key(&mac)
            || self.overlay.as_ref().is_some_and(|overlay| overlay.remotes.contains_key(&mac))
    }

    /// Whether the endpoint with this MAC address forwards packets from `source`, which is behind it.
    pub(super) fn is_router_for(&self, mac: MacAddr, source: IpAddr) -> bool {
        let leads = |(prefix, router): &(IpNet, IpAddr)| {
            prefix.contains(&source) && self.neighbors.get(router) == Some(&mac)
        };
        self.routes.iter().any(leads)
    }

    #[inline]
    pub(super) fn location(&self, mac: MacAddr) -> Option<Location> {
        let here = self.endpoints.get(&mac).map(|&port| Location::Port(port));
        let there = || self.overlay.as_ref()?.remotes.get(&mac).map(|&vtep| Location::Vtep(vtep));
        here.or_else(there)
    }
}

/// Names and addresses for the gateway's resolver. Keys are in lower case, since the case of names does not matter.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Names {
    /// Name of the network, which may follow any of the others after a dot.
    pub network: Box<str>,
    /// Names that Docker has for the network on this host, which may follow in the same way.
    pub docker: Vec<Box<str>>,
    /// A container may have several names, and a name several containers. A name with dots counts only before the network's.
    pub addresses: HashMap<Box<str>, Vec<IpAddr>>,
    /// Names with dots that count alone: aliases, which were chosen in place of names of the world, and those of the host.
    pub aliases: HashMap<Box<str>, Vec<IpAddr>>,
    /// Name of the container with an address, a dot and the network's name, in their own case.
    pub containers: HashMap<IpAddr, Box<str>>,
    /// Subnets of the network; no other resolver has names for their addresses.
    pub subnets: Vec<IpNet>,
}

/// A container's view of names, beside those of the network that it asks in.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resolver {
    /// The container's other networks, whose names it resolves too.
    pub others: Vec<Vni>,
    /// Servers for names of no network; those of this host if there are none.
    pub servers: Vec<IpAddr>,
    /// Whether the container asks no other server than the gateway.
    pub is_only_server: bool,
    /// Whether the container's engine has a resolver of its own, which passes queries on to other servers than the gateway.
    pub is_relayed: bool,
}

/// The part of a broadcast domain that is on other hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Overlay {
    /// This host's own tunnel endpoint.
    pub vtep: IpAddr,
    /// Registered endpoints on other hosts, each with its tunnel endpoint; they neither age nor move.
    pub remotes: Map<MacAddr, IpAddr>,
    /// Ports that stand for registered endpoints on other hosts whose published ports this host serves.
    pub remote_ports: Map<MacAddr, PortId>,
    /// Receivers of flooded frames: hosts with endpoints in the network, and static remotes. Ascending, without duplicates and
    /// without this host.
    pub flood_vteps: Vec<IpAddr>,
    /// Tunnel endpoints that are not of this cluster, ascending.
    pub static_vteps: Vec<IpAddr>,
    /// Frames with a VLAN tag pass to and from `static_vteps` too, see [`Tables::takes_tags`].
    pub inner_vlan: bool,
}

/// The switch's own presence in a network.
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Port {
    pub vni: Vni,
    pub mac: MacAddr,
    /// Largest IP packet a segment may become, bytes.
    pub mtu: u32,
    /// Registered address of the endpoint behind it, a copy from [`Network::neighbors`] for quick access.
    pub ipv4: Option<Ipv4Addr>,
    /// Registered IPv6 address, likewise a copy.
    pub ipv6: Option<Ipv6Addr>,
}

impl Port {
    /// Whether this is a registered address of the endpoint behind it.
    pub fn has(&self, ip: IpAddr) -> bool {
        match ip {
            IpAddr::V4(ip) => self.ipv4 == Some(ip),
            IpAddr::V6(ip) => self.ipv6 == Some(ip),
        }
    }
}
