//! HTTP API of the daemon, version 1: JSON over a unix socket, with all paths below `/v1`.
//!
//! This module defines the request and response types. `docs/api.md` lists the routes and conventions, and `docs/openapi.json` is
//! generated from these types, so their doc comments are written for users of the API.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::id::{ContainerId, EndpointId, MacAddr, Name, NetworkId, PortId};

mod cluster;
mod container;
mod counters;
mod diagnosis;
mod drops;
mod flow;
mod impairment;
mod info;
mod interface;
mod interface_problem;
mod network;
mod port;
mod problem;
mod routing;
pub mod stream;
mod topology;
mod trace;
mod vm;

pub use cluster::*;
pub use container::*;
pub use counters::*;
pub use diagnosis::*;
pub use drops::*;
pub use flow::*;
pub use impairment::*;
pub use info::*;
pub use interface::*;
pub use interface_problem::*;
pub use network::*;
pub use port::*;
pub use problem::*;
pub use routing::*;
pub use topology::*;
pub use trace::*;
pub use vm::*;

/// Response header that contains the number of an exec. Clients use the number to send signals to the exec's process group.
pub const EXEC_HEADER: &str = "vswitch-exec";

/// Response header that contains the number of a capture. Clients use the number to stop the capture.
pub const CAPTURE_HEADER: &str = "vswitch-capture";

/// Maximum size of a request body in bytes.
pub const BODY_BYTES_MAX: usize = 1 << 20;
/// Maximum number of ports that `run` publishes and exposes for one container.
pub const RUN_PORTS_MAX: usize = 1024;
/// Maximum number of published ports of one container. A port on all addresses counts once for each IP version.
pub const PUBLISHED_MAX: usize = 2 * RUN_PORTS_MAX;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Version {
    pub version: String,
    /// Newest supported API version.
    pub api: String,
    pub node_name: String,
    pub kernel: String,
    /// Git commit that the daemon was built from, or `unknown`.
    pub commit: Option<String>,
    /// Oldest protocol level that the daemon supports.
    pub oldest_level: Option<u8>,
    /// Newest protocol level that the daemon supports.
    pub newest_level: Option<u8>,
}

/// Container or network that matches a reference. Containers take precedence over networks, and names over ID prefixes.
///
/// This set is closed: later versions add no types, because a client could not show them as a container or a network.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Object {
    Container(Box<Container>),
    Network(Box<Network>),
}

/// Response to a request that creates a network or container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Created {
    /// ID of the new object, as 64 hexadecimal digits.
    pub id: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Response to a successful request, with warnings about anything that keeps the change from taking effect.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Warned {
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Error {
    pub kind: ErrorKind,
    /// Single line that states the problem and how to fix it.
    pub message: String,
    /// Exit code if a container's command failed to start: 127 if the command was not found, 126 if it is not executable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<u8>,
}

impl Error {
    /// Ends the message of a removal that has found no impairment. vswitchctl recognizes it, so it must not change.
    pub const NOT_IMPAIRED: &str = "see: vswitchctl impair ls";
    /// Part of each message that sends the user to a container's host. vswitchctl recognizes it, so it must not change.
    pub const ON_OTHER_HOST: &str = "run this command";
}

/// Kind of error, which determines the HTTP status and the exit code of `vswitchctl`.
///
/// Later versions may add kinds. Treat an unknown kind as `failed`, as `vswitch-client` does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    Failed,
    /// The request itself is invalid.
    Invalid,
    NotFound,
    /// The request conflicts with the current state: a resource is in use, already exists, overlaps with another, or is
    /// exhausted.
    Conflict,
    NoQuorum,
    /// A per-client or global limit was reached. The same request may succeed later.
    Busy,
}

impl ErrorKind {
    pub const fn http_status(self) -> u16 {
        match self {
            ErrorKind::Failed => 500,
            ErrorKind::Invalid => 400,
            ErrorKind::NotFound => 404,
            ErrorKind::Conflict => 409,
            ErrorKind::NoQuorum => 503,
            ErrorKind::Busy => 429,
        }
    }

    pub const fn exit_code(self) -> u8 {
        match self {
            ErrorKind::Failed | ErrorKind::Busy => 1,
            ErrorKind::Invalid => 2,
            ErrorKind::NotFound => 3,
            ErrorKind::Conflict => 4,
            ErrorKind::NoQuorum => 5,
        }
    }
}

/// Port of the switch and its counters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Port {
    pub id: PortId,
    pub network: Name,
    pub network_id: NetworkId,
    pub container: Name,
    pub container_id: ContainerId,
    /// Kind of container behind the port: `lab` (run by vswitch), `adopted`, `vm`, `docker`, `podman` or `cni`.
    pub owner: String,
    pub endpoint_id: EndpointId,
    /// Interface name inside the container.
    pub interface: String,
    pub mac: MacAddr,
    pub ipv4: Option<Ipv4Addr>,
    pub ipv6: Option<Ipv6Addr>,
    pub mtu: u32,
    /// Whether the TAP device is open, served by a worker, and in the right namespace.
    pub up: bool,
    /// Whether the link has no carrier, either after `link down`, because the other end of a wire is missing, or because a
    /// virtual machine is not connected. This is not an error.
    pub link_down: bool,
    /// Path that frames take to other containers on this host. `fast` means that the kernel forwards them. `slow`, followed by a
    /// reason, means that a worker does. `tap` means a TAP interface, which always uses a worker. So do the sockets of
    /// virtual machines, shown as `vhost-user` or `stream`.
    pub path: String,
    /// Path of new TCP connections to and from external hosts, including connections to published ports: `kernel` (offloaded
    /// where possible) or `socket` (proxied through host sockets). It is `none` if no gateway connects the port to external
    /// hosts, as in an internal network, a wire or a LAN network.
    pub gateway: String,
    /// Reason why none of the port's connections can be offloaded to the kernel. Empty if they can be offloaded, or if the port
    /// cannot have external connections.
    pub gateway_reason: String,
    /// Rate limit, such as `100mbit` for both directions or `to 10mbit, from 1mbit` for different limits. Empty if there is no
    /// limit.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub rate: String,
    /// Problem with the interface, or with the published ports that forward to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    pub counters: PortCounters,
}

/// Result of migrating containers to the type of interface that the daemon currently creates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Migrated {
    /// Containers whose interfaces were replaced.
    pub containers: Vec<Name>,
    /// Containers that keep their old interfaces until their container runtime restarts them.
    pub left: Vec<Name>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FdbEntry {
    pub network: Name,
    pub mac: MacAddr,
    /// Switch port behind which the MAC address is located. Absent if the address is on another host.
    pub port: Option<PortId>,
    /// VXLAN tunnel endpoint of the host that has the MAC address, if that is another host.
    pub vtep: Option<IpAddr>,
    pub container: Option<Name>,
    pub kind: FdbKind,
    /// Seconds since the address was last seen; absent for entries that do not age.
    pub age_s: Option<u64>,
}

/// Origin of an entry in the forwarding database.
///
/// This set is closed: later versions add no values, because each existing value would name a wrong origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum FdbKind {
    /// The entry is the MAC address of a registered endpoint.
    Endpoint,
    /// The entry was added by a user.
    Static,
    Learned,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FdbChange {
    pub network: String,
    pub mac: MacAddr,
    /// Name or ID of a container; required to add an entry.
    pub container: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FdbFlush {
    /// Network to flush; all networks if absent.
    pub network: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Flushed {
    pub entries: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Stats {
    pub uptime_s: u64,
    pub workers: u32,
    /// I/O engine that reads and writes frames: `epoll` or `uring`.
    pub engine: String,
    pub ports: u32,
    pub networks: u32,
    pub containers_running: u32,
    pub fdb_entries: u64,
    pub fdb_capacity: u64,
    /// Number of MAC addresses learned since the daemon started.
    pub fdb_learned: u64,
    /// Number of learned MAC addresses that moved to another port.
    pub fdb_moved: u64,
    /// Number of MAC addresses not learned because a limit was reached.
    pub fdb_refused: u64,
    /// Number of learned MAC addresses that aged out.
    pub fdb_aged: u64,
    #[serde(flatten)]
    pub traffic: TrafficStats,
    pub tunnel: TunnelStats,
    pub gateway: GatewayStats,
    /// Number of dropped frames for each drop reason. Every reason is listed.
    pub drops: BTreeMap<String, u64>,
    /// Resident memory of the daemon in KiB.
    pub rss_kib: u64,
}

/// Event that reports a change to a network, container or node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Event {
    /// Sequence number of the event, also sent as the `id` of the server-sent event. A client that reconnects with
    /// `Last-Event-ID` receives the events that it missed. If the daemon has discarded them, it sends a `resync` event instead.
    pub seq: u64,
    /// Time in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// Type of object that the event concerns: `network`, `container`, `node` or `stream`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Action that occurred. For networks and containers, it is `create`, `destroy`, `connect`, `disconnect`, `start`, `die`,
    /// `rename` or `update`. For nodes, it is `create`, `update` or `remove`. For the stream itself, it is `resync`, or `drop` as
    /// the last event sent to a client that reads too slowly.
    pub action: String,
    pub id: String,
    pub name: String,
    /// Additional details, such as `container` for a network's `connect` event or `exitCode` for a `die` event. A container's
    /// labels are included if they are short.
    pub attributes: BTreeMap<String, String>,
}

/// Subnet and its reserved addresses, as used in requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Pool {
    #[serde(deserialize_with = "crate::address::prefix")]
    pub subnet: IpNet,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<IpAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::address::optional_prefix")]
    pub ip_range: Option<IpNet>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub aux_addresses: BTreeMap<String, IpAddr>,
}
