//! API types of the addresses and routes on a lab's links.

use alloc::string::String;
use alloc::vec::Vec;
use core::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

use crate::id::Name;

/// Addresses and routes for a container's interfaces. They replace those of the previous request, and leave all others alone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Routing {
    #[serde(default)]
    pub addresses: Vec<LinkAddress>,
    #[serde(default)]
    pub routes: Vec<LinkRoute>,
    /// Whether to turn IPv4 forwarding on. It is never turned off.
    #[serde(default)]
    pub forwarding: bool,
}

/// Address of an interface, with its prefix length.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LinkAddress {
    pub interface: String,
    pub address: IpNet,
}

/// IPv4 route through a neighbor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct LinkRoute {
    pub destination: Ipv4Net,
    pub gateway: Ipv4Addr,
    pub interface: String,
    /// Whether the route applies only to the packets that the container forwards.
    #[serde(default)]
    pub transit_only: bool,
}

/// The addresses on the links of a lab's node, which may run on another host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeAddresses {
    /// Name of the node in the topology file.
    pub node: String,
    pub container: Name,
    pub addresses: Vec<LinkAddress>,
}
