//! Calls of Docker's `NetworkDriver` interface.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use core::net::IpAddr;

use ipnet::IpNet;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};

use super::{Vec, absent, null};
use crate::id::{EndpointId, MacAddr, NetworkId};

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct DriverCapabilities {
    pub scope: &'static str,
    pub connectivity_scope: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateNetwork {
    #[serde(rename = "NetworkID")]
    pub network: NetworkId,
    #[serde(rename = "Options", default, deserialize_with = "null")]
    pub options: NetworkOptions,
    #[serde(rename = "IPv4Data", default, deserialize_with = "null")]
    pub ipv4: Vec<IpamData>,
    #[serde(rename = "IPv6Data", default, deserialize_with = "null")]
    pub ipv6: Vec<IpamData>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkOptions {
    /// Driver options, given as `-o KEY=VALUE`.
    #[serde(rename = "com.docker.network.generic", default, deserialize_with = "null")]
    pub generic: BTreeMap<String, String>,
    #[serde(rename = "com.docker.network.internal", default, deserialize_with = "null")]
    pub internal: bool,
}

/// Subnet of a network, as assigned by the IPAM driver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct IpamData {
    #[serde(default, deserialize_with = "null")]
    pub address_space: String,
    #[serde(default, deserialize_with = "absent")]
    pub pool: Option<IpNet>,
    /// Gateway address with the prefix length of the pool.
    #[serde(default, deserialize_with = "absent")]
    pub gateway: Option<IpNet>,
    /// Auxiliary addresses by name, with prefix lengths.
    #[serde(default, deserialize_with = "null")]
    pub aux_addresses: BTreeMap<String, IpNet>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteNetwork {
    #[serde(rename = "NetworkID")]
    pub network: NetworkId,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateEndpoint {
    #[serde(rename = "NetworkID")]
    pub network: NetworkId,
    #[serde(rename = "EndpointID")]
    pub endpoint: EndpointId,
    #[serde(rename = "Interface", default, deserialize_with = "null")]
    pub interface: Interface,
    /// Endpoint options, set by the user (`--driver-opt`) or by Docker Engine. Only options with string values are kept, and
    /// [`EXPOSED_PORTS_OPTION`].
    #[serde(rename = "Options", default, deserialize_with = "texts", skip_serializing)]
    pub options: BTreeMap<String, String>,
}

/// Endpoint option with the container's exposed ports. It is converted to a sorted list of `PROTOCOL/PORT` words.
pub const EXPOSED_PORTS_OPTION: &str = "com.docker.network.endpoint.exposedports";

/// Deserializes a JSON object, keeping only the entries with string values and the exposed ports.
fn texts<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<String, String>, D::Error> {
    #[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
    #[serde(rename_all = "PascalCase")]
    struct ExposedPort {
        proto: u8,
        port: u16,
    }

    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Value {
        Text(String),
        Ports(BTreeSet<ExposedPort>),
        Other(IgnoredAny),
    }

    let all = Option::<BTreeMap<String, Value>>::deserialize(deserializer)?.unwrap_or_default();
    let word = |ExposedPort { proto, port }| format!("{proto}/{port} ");
    let text = |(key, value)| match value {
        Value::Text(text) => Some((key, text)),
        Value::Ports(ports) if key == EXPOSED_PORTS_OPTION && !ports.is_empty() => {
            Some((key, ports.into_iter().map(word).collect()))
        }
        Value::Ports(_) | Value::Other(IgnoredAny) => None,
    };
    Ok(all.into_iter().filter_map(text).collect())
}

/// Addresses of an interface. A request contains the addresses that Docker Engine has assigned, and the response supplies the
/// missing ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Interface {
    #[serde(rename = "Address", deserialize_with = "absent", skip_serializing_if = "Option::is_none")]
    pub ipv4: Option<IpNet>,
    #[serde(rename = "AddressIPv6", deserialize_with = "absent", skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<IpNet>,
    #[serde(rename = "MacAddress", deserialize_with = "absent", skip_serializing_if = "Option::is_none")]
    pub mac: Option<MacAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct EndpointCreated {
    pub interface: Interface,
}

/// Request body that identifies an endpoint by Docker's network ID and endpoint ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    #[serde(rename = "NetworkID")]
    pub network: NetworkId,
    #[serde(rename = "EndpointID")]
    pub endpoint: EndpointId,
}

/// Response with an endpoint's operational data. Docker Engine up to version 29 cannot decode the ports in it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct OperInfo {
    pub value: Connectivity,
}

/// Request to use an endpoint for its container's external connectivity, including published ports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramConnectivity {
    #[serde(rename = "NetworkID")]
    pub network: NetworkId,
    #[serde(rename = "EndpointID")]
    pub endpoint: EndpointId,
    #[serde(rename = "Options", default, deserialize_with = "null")]
    pub options: Connectivity,
}

/// Published ports of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connectivity {
    #[serde(
        rename = "com.docker.network.portmap",
        default,
        deserialize_with = "null",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub ports: Vec<PortBinding>,
    /// Whether another endpoint of the container handles the ports published on the host's IPv6 addresses. Sent by Docker Engine
    /// 28 and later.
    #[serde(
        rename = "com.docker.network.driver.private.no_proxy_6to4",
        default,
        deserialize_with = "null",
        skip_serializing
    )]
    pub is_ipv4_only: bool,
}

/// Container port and the range of host ports on which it may be published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PortBinding {
    /// IP protocol number, as assigned by IANA.
    pub proto: u8,
    pub port: u16,
    /// Host address to listen on. If absent, the port is published on all addresses.
    #[serde(
        rename = "HostIP",
        default,
        deserialize_with = "absent",
        skip_serializing_if = "Option::is_none"
    )]
    pub host_ip: Option<IpAddr>,
    /// First host port of the range, or 0 for any free port.
    #[serde(default, deserialize_with = "null")]
    pub host_port: u16,
    /// Last host port of the range.
    #[serde(default, deserialize_with = "null")]
    pub host_port_end: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    #[serde(rename = "NetworkID")]
    pub network: NetworkId,
    #[serde(rename = "EndpointID")]
    pub endpoint: EndpointId,
    /// Path of the container's network namespace.
    #[serde(rename = "SandboxKey", default, deserialize_with = "null")]
    pub sandbox: String,
    /// The container's ports, which Docker Engine asks one of its endpoints to publish later.
    #[serde(rename = "Options", default, deserialize_with = "null", skip_serializing)]
    pub options: Connectivity,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Joined {
    pub interface_name: InterfaceName,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway: Option<IpAddr>,
    #[serde(rename = "GatewayIPv6", skip_serializing_if = "Option::is_none")]
    pub gateway_ipv6: Option<IpAddr>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub static_routes: Vec<StaticRoute>,
    pub disable_gateway_service: bool,
}

/// Route that Docker Engine adds in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct StaticRoute {
    pub destination: IpNet,
    /// Route type, [`NEXT_HOP`] or [`CONNECTED`].
    pub route_type: u8,
    pub next_hop: IpAddr,
}

/// Route type of a [`StaticRoute`] that has a next hop (`NEXTHOP` in libnetwork).
pub const NEXT_HOP: u8 = 0;
/// Route type of a [`StaticRoute`] whose destination is on the link. Its next hop is ignored.
pub const CONNECTED: u8 = 1;

/// Host interface that Docker Engine moves into the container. There it is renamed to `dst_name`, or else to `dst_prefix`
/// followed by a number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct InterfaceName {
    pub src_name: String,
    pub dst_prefix: &'static str,
    /// Older engines discard this name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dst_name: Option<String>,
}
