//! API types for virtual machines, whose endpoints are Unix sockets.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::RunNetwork;
use crate::command::{PortRequest, SocketProtocol};
use crate::id::Name;

/// Request to register a virtual machine or DPDK application that another program runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AddVm {
    pub name: Name,
    #[serde(default)]
    pub sockets: SocketConfig,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Networks to connect to, each with its own socket; `bridge` if empty.
    #[serde(default)]
    pub networks: Vec<RunNetwork>,
    /// Ports to publish.
    #[serde(default)]
    pub publish: Vec<PortRequest>,
}

/// Settings for the sockets of a virtual machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SocketConfig {
    pub protocol: SocketProtocol,
    /// Whether the virtual machine creates the sockets and the daemon connects to them. By default, the daemon listens.
    pub connect: bool,
    /// Name or ID of the user who may use the sockets. The default is the client's user, or root for a container.
    pub owner: Option<String>,
}

/// Socket that connects a virtual machine to one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct EndpointSocket {
    /// Path of the socket on the daemon's host.
    pub path: String,
    pub protocol: SocketProtocol,
    /// Whether the virtual machine creates the socket and the daemon connects to it.
    pub connect: bool,
    pub status: SocketStatus,
    /// Reason why the last connection failed. Empty if it did not fail, or if a later connection works.
    pub error: String,
    /// Number of connections that were closed because of invalid input since the daemon started.
    pub violations: u64,
    /// Reason why the last of those connections was closed.
    pub last_violation: String,
}

/// State of the connection between the switch and a virtual machine.
///
/// This set is closed: later versions add no values, because a client could not tell whether such a connection carries frames.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum SocketStatus {
    /// No virtual machine is connected.
    #[default]
    Waiting,
    /// A virtual machine is connected, but its guest has not started the network device.
    Connected,
    /// The connection carries frames.
    Running,
}
