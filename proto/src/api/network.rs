//! API types of networks. Responses use Docker's key names, so that scripts written for `docker network
//! inspect` work.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::Pool;
use crate::command::Rate;
use crate::id::{InterfaceName, MacAddr, Name};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NetworkCreate {
    pub name: Name,
    /// Name of the driver; `bridge` if absent.
    pub driver: Option<String>,
    #[serde(default)]
    pub pools: Vec<Pool>,
    #[serde(default)]
    pub internal: bool,
    #[serde(default)]
    pub ipv6: bool,
    #[serde(default)]
    pub options: BTreeMap<String, String>,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Accepted for compatibility with Docker. It has no effect, because containers can be connected to any network.
    #[serde(default, skip_serializing_if = "is_false")]
    pub attachable: bool,
    /// Whether to create a configuration-only network, which other networks can use as a template through `config_from`.
    #[serde(default, skip_serializing_if = "is_false")]
    pub config_only: bool,
    /// Name of a configuration-only network to copy the pools, options and labels from. If set, those fields must be omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_from: Option<String>,
    /// Name of a third-party IPAM driver that assigns the addresses. The name `null` creates a network without IP addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipam_driver: Option<String>,
    /// Options for the IPAM driver.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ipam_options: BTreeMap<String, String>,
    /// Whether to create a wire: a point-to-point network without IP addresses that passes every frame from one container to the
    /// other.
    #[serde(default, skip_serializing_if = "is_false")]
    pub wire: bool,
    /// Whether a `macvlan` network exists on all nodes of the cluster, which then share its addresses and names.
    #[serde(default, skip_serializing_if = "is_false")]
    pub global: bool,
}

impl NetworkCreate {
    /// Returns a request for a network with this name and default settings.
    pub fn named(name: Name) -> NetworkCreate {
        NetworkCreate {
            name,
            driver: None,
            pools: Vec::new(),
            internal: false,
            ipv6: false,
            options: BTreeMap::new(),
            labels: BTreeMap::new(),
            attachable: false,
            config_only: false,
            config_from: None,
            ipam_driver: None,
            ipam_options: BTreeMap::new(),
            wire: false,
            global: false,
        }
    }
}

fn is_false(value: &bool) -> bool {
    !value
}

/// Filter that selects the unused networks to remove. By default, all unused networks are removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct NetworkPrune {
    /// Removes only networks created before this time, in milliseconds since the Unix epoch.
    pub until_ms: Option<u64>,
    /// Removes only networks that have all of these labels, given as `KEY` or `KEY=VALUE`.
    pub labels: Vec<String>,
    /// Removes only networks that have none of these labels.
    pub labels_absent: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Connect {
    /// Name, ID or unique ID prefix of the container.
    pub container: String,
    #[serde(flatten)]
    pub endpoint: EndpointConfig,
}

/// Requested settings for a container's connection to one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EndpointConfig {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv4: Option<Ipv4Addr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<Ipv6Addr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<MacAddr>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<Name>,
    /// Name of the interface; `ethN` with the first free number if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<InterfaceName>,
    /// Rate limit for traffic to the container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress: Option<Rate>,
    /// Rate limit for traffic from the container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<Rate>,
    /// Whether to allocate only the addresses, because another program creates the interface.
    #[serde(default, skip_serializing_if = "is_false")]
    pub is_bare: bool,
    /// Name that the client uses for the network, if it differs from the network's name in vswitch. At most 255 bytes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub origin: String,
    /// Static routes to add in an adopted container, in addition to the default route. Requires `interface` to be set.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<Route>,
}

/// Route in a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Route {
    pub destination: IpNet,
    pub gateway: IpAddr,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metric: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Disconnect {
    pub container: String,
    #[serde(default)]
    pub force: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Pruned {
    /// Names of the removed networks.
    pub networks: Vec<Name>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct Network {
    pub name: String,
    pub id: String,
    /// Time of creation (RFC 3339, UTC).
    pub created: String,
    pub scope: String,
    pub driver: String,
    #[serde(rename = "EnableIPv4")]
    pub enable_ipv4: bool,
    #[serde(rename = "EnableIPv6")]
    pub enable_ipv6: bool,
    #[serde(rename = "IPAM")]
    pub ipam: Ipam,
    pub internal: bool,
    pub attachable: bool,
    /// Always false, because vswitch has no equivalent of Docker Swarm's ingress network.
    pub ingress: bool,
    pub config_from: ConfigFrom,
    pub config_only: bool,
    /// Whether the network is a wire, a point-to-point network between two containers.
    #[serde(default, skip_serializing_if = "is_false")]
    pub wire: bool,
    /// MTU of the containers' interfaces on this node, in bytes. Absent for a configuration-only network.
    #[serde(rename = "MTU", default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// Running containers in the network, keyed by container ID.
    pub containers: BTreeMap<String, NetworkContainer>,
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
}

/// Configuration-only network from which a network was created. The name is empty if there is none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct ConfigFrom {
    pub network: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct Ipam {
    pub driver: String,
    pub options: BTreeMap<String, String>,
    pub config: Vec<IpamConfig>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct IpamConfig {
    #[serde(rename = "Subnet")]
    pub subnet: String,
    #[serde(rename = "IPRange", default, skip_serializing_if = "String::is_empty")]
    pub ip_range: String,
    #[serde(rename = "Gateway", default, skip_serializing_if = "String::is_empty")]
    pub gateway: String,
    #[serde(rename = "AuxiliaryAddresses", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub auxiliary_addresses: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NetworkContainer {
    #[serde(rename = "Name")]
    pub name: String,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    #[serde(rename = "MacAddress")]
    pub mac_address: String,
    /// Address with its prefix length, for example `172.17.0.2/16`; empty if there is none.
    #[serde(rename = "IPv4Address")]
    pub ipv4_address: String,
    #[serde(rename = "IPv6Address")]
    pub ipv6_address: String,
    /// Kind of container, if vswitch does not run it: `adopted`, `docker`, `podman` or `cni`, or `host` for the host itself.
    #[serde(rename = "Owner", default, skip_serializing_if = "String::is_empty")]
    pub owner: String,
}
