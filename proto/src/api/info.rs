//! Response of `GET /v1/info`: an overview of the daemon and its host. Keys that also exist in `docker info`
//! have the same names.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct Info {
    /// Name of the node.
    pub name: String,
    pub server_version: String,
    #[serde(rename = "APIVersion")]
    pub api_version: String,
    pub kernel_version: String,
    /// Boot ID of the daemon's host as 32 hexadecimal digits, or empty if it is unknown.
    #[serde(rename = "BootID")]
    pub boot_id: String,
    /// Number of CPUs that the daemon may use.
    #[serde(rename = "NCPU")]
    pub ncpu: u32,
    pub uptime_s: u64,
    pub containers: u32,
    pub containers_running: u32,
    /// Number of containers that have been created but not yet started.
    pub containers_created: u32,
    pub containers_stopped: u32,
    pub networks: u32,
    /// Number of networks for each driver.
    pub networks_by_driver: BTreeMap<String, u32>,
    pub ports: u32,
    /// Number of switch ports that no worker currently serves.
    pub ports_down: u32,
    pub data_plane: DataPlaneInfo,
    pub cluster: ClusterInfo,
    /// Protocol level whose features the node may use.
    pub protocol_level: u8,
    pub docker: DockerInfo,
    pub limits: LimitsInfo,
    /// Map from each kernel feature's name to whether the daemon can use the feature.
    pub kernel_features: BTreeMap<String, bool>,
    /// Privileges of the daemon: `root`, or `user namespace` if the daemon is root only inside a user namespace.
    pub mode: String,
    pub data_dir: String,
    pub socket: String,
    /// Number of pending operations that cannot be completed yet.
    pub waiting_count: u32,
    /// Details of the first few pending operations.
    pub waiting: Vec<Waiting>,
    /// Warnings, each a single line that states the problem and how to fix it.
    pub warnings: Vec<String>,
}

/// Pending operation that cannot be completed yet. It is retried with increasing delays until it succeeds or is no longer needed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct Waiting {
    /// Description of the operation, for example `start` or `published ports`.
    pub wanted: String,
    /// Name of the container that the operation concerns. Empty if it concerns no container.
    pub container: String,
    /// Single line that explains why the operation cannot be completed.
    pub reason: String,
    pub waited_s: u64,
    /// Number of failed attempts so far.
    pub attempts: u32,
    /// Seconds until the next attempt. Null while an attempt is in progress.
    pub next_attempt_s: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct DataPlaneInfo {
    /// I/O engine that reads and writes frames: `epoll` or `uring`.
    pub engine: String,
    /// Reason why the I/O engine was selected.
    pub engine_reason: String,
    /// Type of interface that containers get: `tap` or `veth`.
    pub ports: String,
    /// Reason why the interface type was selected.
    pub ports_reason: String,
    /// Default path of connections to external hosts: `kernel` (offloaded) or `sockets` (proxied through host sockets). A network
    /// can override the default.
    pub gateway: String,
    /// Reason why the default path in `Gateway` was selected.
    pub gateway_reason: String,
    pub workers: u32,
    #[serde(rename = "MTU")]
    pub mtu: u32,
    #[serde(rename = "UnderlayMTU")]
    pub underlay_mtu: u32,
    /// Local IP address of the VXLAN tunnels to other hosts. Empty if the node is not in a cluster.
    #[serde(rename = "VTEP")]
    pub vtep: String,
    /// Component that receives VXLAN packets from other hosts: `kernel` or `workers`. Empty if there are no tunnels.
    pub tunnels: String,
    #[serde(rename = "VXLANPort")]
    pub vxlan_port: u16,
    /// Whether the daemon runs with `--require-encryption`.
    pub requires_encryption: bool,
    /// Names of the offloads in use.
    pub offloads: Vec<String>,
    /// Maximum number of flooded frames per second from each port; 0 for no limit.
    pub storm_limit: u32,
    pub forwarding_entries: u64,
    pub forwarding_capacity: u64,
    /// Number of open flows between containers and hosts outside their networks.
    pub flows: u64,
    /// Host addresses to which a container's connections to its gateway address are forwarded.
    pub host_addresses: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct ClusterInfo {
    /// Cluster membership of the node: `alone`, `member` or `fenced` (removed from the cluster).
    pub state: String,
    #[serde(rename = "ID")]
    pub id: String,
    /// ID of this node. Empty if the node is not in a cluster.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// Role of this node: `voter` or `learner`. Empty if the node is not in a cluster.
    pub role: String,
    /// Name of the leader; empty if none is known.
    pub leader: String,
    /// Whether this node is receiving messages from a leader, which implies that the cluster has quorum.
    pub has_quorum: bool,
    pub voters: u32,
    pub learners: u32,
    /// Reason why the node is fenced (removed from the cluster), or why there is no leader.
    pub reason: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct DockerInfo {
    /// State of the connection to Docker Engine: `off` (the plugin is disabled), `waiting` (not reached yet), `connected` or
    /// `away` (no longer reachable).
    pub state: String,
    /// Path of the plugin's socket; empty if the plugin is off.
    pub socket: String,
    /// Address of the Docker Engine API.
    pub engine: String,
    pub networks: u32,
    pub endpoints: u32,
}

/// Resource limits of the daemon and current usage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct LimitsInfo {
    pub descriptors: u64,
    pub descriptors_max: u64,
    /// Number of connections to the API.
    pub connections: u32,
    pub connections_max: u32,
    /// Number of long-running responses: events, logs, attach, exec and wait.
    pub streams: u32,
    pub streams_max: u32,
    /// Number of API connections and requests rejected since the daemon started.
    pub refusals: u64,
    /// Number of idle API connections closed to admit new ones since the daemon started.
    pub evictions: u64,
    /// Number of queued changes that are waiting to be applied.
    pub changes_waiting: u32,
    pub networks_max: u32,
    pub endpoints_max: u32,
}
