//! API types for published ports, in the formats of `docker inspect` and of Docker's container list.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::id::Name;

/// Map from container ports, such as `80/tcp`, to their bindings on the host. The value is null for a port that is exposed but
/// not published.
pub type PortMap = BTreeMap<String, Option<Vec<PortBinding>>>;

/// Host address and port that forward to a container port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct PortBinding {
    /// IP address on the host. In a requested binding, an empty string means all addresses.
    pub host_ip: String,
    /// Port or port range on the host. In a requested binding, an empty string means any free port.
    pub host_port: String,
    /// Names of the nodes that listen on the port, if it is limited to some nodes of the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<Name>,
}

/// Empty object. Docker encodes a set as a JSON object whose values are empty objects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Empty {}

/// Port of a container as listed by `ps`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct ListedPort {
    /// IP address on the host. Absent for a port that is exposed but not published.
    #[serde(default, rename = "IP", skip_serializing_if = "Option::is_none")]
    pub ip: Option<String>,
    pub private_port: u16,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_port: Option<u16>,
    /// Protocol of the port: `tcp` or `udp`.
    #[serde(rename = "Type")]
    pub protocol: String,
}
