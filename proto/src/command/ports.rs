//! Published ports: host ports that forward to a container port.
//!
//! A [`PortRequest`] is what the user requested, and is stored with the container. A [`PublishedPort`] exists only while the
//! container runs. It is one host address and port on which a socket listens.

use alloc::vec::Vec;
use core::fmt;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::id::Name;

/// Transport protocol of a published port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
}

impl Protocol {
    /// Returns the name of the protocol as Docker writes it.
    pub const fn name(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Hosts that listen on a published port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum PublishMode {
    /// Only the container's host listens on the port.
    #[default]
    Host,
    /// All nodes of the cluster listen on the port, or those that the port names.
    Cluster,
}

/// Port on which a container listens.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct ContainerPort {
    pub port: u16,
    #[serde(default)]
    pub protocol: Protocol,
}

impl fmt::Display for ContainerPort {
    /// Formats as `80/tcp`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.port, self.protocol)
    }
}

/// Request to publish one port of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct PortRequest {
    pub container_port: u16,
    #[serde(default)]
    pub protocol: Protocol,
    /// Host address to listen on. If absent, the port is published on all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// Range of host ports, of which the first free port is used. If absent, any free port is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ports: Option<PortRange>,
    #[serde(default)]
    pub mode: PublishMode,
    /// Names of the nodes that listen on a cluster-wide port. If empty, all nodes do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<Name>,
}

impl PortRequest {
    /// Maximum number of nodes that a port can name.
    pub const NODES_MAX: usize = 8;

    /// Returns the published port that fulfills this request on one host address.
    pub fn published_at(&self, host_ip: IpAddr, host_port: u16) -> PublishedPort {
        let PortRequest { protocol, container_port, mode, .. } = *self;
        PublishedPort { protocol, host_ip, host_port, container_port, mode, nodes: self.nodes.clone() }
    }

    /// Returns the protocol and number of the host port, if the request asks for exactly one.
    pub fn host_key(&self) -> Option<(Protocol, u16)> {
        let range = self.host_ports.filter(|range| range.first == range.last)?;
        Some((self.protocol, range.first))
    }

    /// Returns the container port and protocol.
    pub const fn container(&self) -> ContainerPort {
        ContainerPort { port: self.container_port, protocol: self.protocol }
    }
}

/// Inclusive range of ports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct PortRange {
    pub first: u16,
    pub last: u16,
}

impl PortRange {
    /// Creates a range that contains a single port.
    pub const fn one(port: u16) -> PortRange {
        PortRange { first: port, last: port }
    }
}

impl fmt::Display for PortRange {
    /// Formats as `8000` or `8000-8010`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PortRange { first, last } if first == last => write!(f, "{first}"),
            PortRange { first, last } => write!(f, "{first}-{last}"),
        }
    }
}

/// Published port of a running container. Each published port has one listening socket.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PublishedPort {
    pub protocol: Protocol,
    /// Address that the socket is bound to. Publishing on all addresses creates two sockets: one on `0.0.0.0` and, if the host
    /// has IPv6, one on `::`.
    pub host_ip: IpAddr,
    pub host_port: u16,
    pub container_port: u16,
    pub mode: PublishMode,
    /// Names of the nodes that listen on a cluster-wide port. If empty, all nodes do.
    pub nodes: Vec<Name>,
}

impl PublishedPort {
    /// Whether the port is meant for the node with this name.
    pub fn is_for(&self, node: &Name) -> bool {
        self.nodes.is_empty() || self.nodes.contains(node)
    }

    /// Returns the container port and protocol.
    pub const fn container(&self) -> ContainerPort {
        ContainerPort { port: self.container_port, protocol: self.protocol }
    }

    /// Returns the host address and port that the socket is bound to.
    pub const fn host(&self) -> SocketAddr {
        SocketAddr::new(self.host_ip, self.host_port)
    }

    /// Returns the protocol and number of the host port. Ports can overlap only if these are equal.
    pub const fn host_key(&self) -> (Protocol, u16) {
        (self.protocol, self.host_port)
    }

    /// Whether the two published ports conflict, because they need the same port on the same host address.
    pub fn overlaps(&self, other: &PublishedPort) -> bool {
        let is_any = |ip: IpAddr| ip == Ipv4Addr::UNSPECIFIED || ip == Ipv6Addr::UNSPECIFIED;
        let one = self.host_ip;
        let two = other.host_ip;
        self.host_key() == other.host_key()
            && one.is_ipv4() == two.is_ipv4()
            && (one == two || is_any(one) || is_any(two))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_overlap_by_address() {
        let port = |ip: &str, host_port, protocol| PublishedPort {
            protocol,
            host_ip: ip.parse().unwrap(),
            host_port,
            container_port: 80,
            mode: PublishMode::Host,
            nodes: Vec::new(),
        };
        let any = port("0.0.0.0", 80, Protocol::Tcp);
        for (other, overlaps) in [
            (any.clone(), true),
            (port("192.0.2.1", 80, Protocol::Tcp), true),
            (port("192.0.2.1", 81, Protocol::Tcp), false),
            (port("192.0.2.1", 80, Protocol::Udp), false),
            (port("::", 80, Protocol::Tcp), false),
        ] {
            assert_eq!((any.overlaps(&other), other.overlaps(&any)), (overlaps, overlaps), "{other:?}");
        }
        let one = port("192.0.2.1", 80, Protocol::Tcp);
        assert!(!one.overlaps(&port("192.0.2.2", 80, Protocol::Tcp)));
    }
}
