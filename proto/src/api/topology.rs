//! API types that describe hosts, networks and containers for topology diagrams.

use alloc::string::String;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::ListedPort;
use crate::id::{Name, NetworkId};

/// Response of `GET /v1/topology`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Topology {
    /// Cluster-wide (overlay) networks.
    pub networks: Vec<TopologyNetwork>,
    /// Hosts, sorted by name.
    pub hosts: Vec<TopologyHost>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TopologyNetwork {
    pub id: NetworkId,
    pub name: Name,
    pub driver: String,
    pub subnets: Vec<IpNet>,
    /// VXLAN tunnel endpoints outside the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remotes: Vec<IpAddr>,
    /// The host interface that connects the network to a LAN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// Whether the network's traffic between hosts is encrypted.
    pub encrypted: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TopologyHost {
    pub name: Name,
    /// IP address of the host's VXLAN tunnel endpoint. Absent if the host is not in a cluster.
    pub vtep: Option<IpAddr>,
    /// Networks that are local to this host.
    pub networks: Vec<TopologyNetwork>,
    /// Running containers.
    pub containers: Vec<TopologyContainer>,
    /// Number of containers omitted because of the response size limit.
    pub unlisted: usize,
    /// Reason why the host could not be queried. If set, only the host's containers in overlay networks are listed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TopologyContainer {
    pub name: Name,
    /// Whether this entry represents the host itself, connected to networks like a container.
    pub is_host: bool,
    /// Name of another container whose network namespace this container shares.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_of: Option<Name>,
    pub interfaces: Vec<TopologyInterface>,
    /// Published and exposed ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<ListedPort>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TopologyInterface {
    pub network: NetworkId,
    /// Name of the interface inside the container. Empty if unknown.
    pub name: String,
    pub ipv4: Option<Ipv4Addr>,
    pub ipv6: Option<Ipv6Addr>,
}
