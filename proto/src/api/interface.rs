//! API types that describe a container's interfaces to container runtime plugins.

use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::Route;
use crate::id::{EndpointId, MacAddr, Name, NetworkId};

/// Response of `GET /v1/containers/{ref}/interfaces`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Interfaces {
    /// Whether the container is running.
    pub running: bool,
    /// Path of the container's network namespace. Empty after the container has exited.
    pub sandbox: String,
    /// DNS server for the container, which is the gateway of its default route.
    pub name_server: Option<IpAddr>,
    pub interfaces: Vec<Interface>,
}

/// Interface of a container in one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Interface {
    /// Name of the interface inside the container.
    pub name: String,
    /// Whether vswitch only allocates the addresses and another program creates the interface.
    pub is_bare: bool,
    /// Name of the network in the client (such as a container runtime) that requested the interface. May be empty.
    pub origin: String,
    /// Name of the network. Null if another node created the network and this node has not learned of it yet.
    pub network: Option<Name>,
    pub network_id: NetworkId,
    pub endpoint_id: EndpointId,
    pub mac: MacAddr,
    /// MTU of the interface in bytes.
    pub mtu: u32,
    pub addresses: Vec<InterfaceAddress>,
    /// Next hops of the default routes through this interface.
    pub gateways: Vec<IpAddr>,
    /// Static routes of the network, excluding default routes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<Route>,
    /// Address of this network's DNS server, which is its gateway. It resolves names in all of the container's networks.
    pub name_server: Option<IpAddr>,
    /// Differences between this description and the container's actual interface. Reported only with `check=true`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
}

/// Address of an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct InterfaceAddress {
    /// Address with the prefix length of its subnet.
    pub address: IpNet,
    /// Gateway of the subnet; absent in an internal network.
    pub gateway: Option<IpAddr>,
}
