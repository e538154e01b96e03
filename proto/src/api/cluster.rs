//! API types of a cluster and its nodes.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::Problem;
use crate::address::HostPort;
use crate::command::Role;
use crate::id::{ClusterId, Name, NodeId};

/// Number of nodes up to which `doctor` and `cluster health` probe all paths without being asked to.
pub const ALL_PATHS_NODES_MAX: usize = 8;

/// Maximum size of a snapshot in bytes.
pub const SNAPSHOT_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterInit {
    /// Address to advertise to other nodes: `ADDRESS[:PORT]` or `INTERFACE[:PORT]`. By default, the daemon uses its `--listen`
    /// address, or else the host's only suitable address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise_addr: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterFounded {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Address at which other nodes reach this one.
    pub address: SocketAddr,
    /// Join token that adds other nodes as voters.
    pub token: JoinToken,
    /// Warnings about this node's address, one line each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Token that authorizes a node to join the cluster. It is hidden in debug output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub struct JoinToken(pub String);

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[join token]")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterJoin {
    /// Addresses of existing cluster nodes, tried in this order.
    pub addresses: Vec<SocketAddr>,
    /// The `HOST[:PORT]` names that `addresses` came from. The node resolves them again whenever another node does not answer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub names: Vec<HostPort>,
    pub token: JoinToken,
    /// Confirms that this node's overlay networks may be discarded. Required if this node is the only member of another cluster
    /// and has overlay networks.
    #[serde(default)]
    pub discard: bool,
    /// Confirms that overlay networks without the option `encrypted` may send unencrypted traffic to or from a public address.
    /// Required for the first join that has this effect, unless this node's daemon runs with `--require-encryption`.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub allow_unencrypted: bool,
    /// Address to advertise to other nodes: `ADDRESS[:PORT]` or `INTERFACE[:PORT]`. By default, the daemon uses its `--listen`
    /// address, or else the source address of the route to the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise_addr: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterJoined {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Role that the node will have once it has caught up with the leader.
    pub role: Role,
    /// Warnings about problems that this node has as a cluster member, one line each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NodeAddress {
    pub address: SocketAddr,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TransferLeader {
    /// Name or ID of the new leader. If absent, any other voter is chosen.
    pub to: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterToken {
    pub role: Role,
    pub token: JoinToken,
    /// Address of a node through which others can join.
    pub address: SocketAddr,
}

/// Progress of the rotation of the cluster's certificate authority (CA).
///
/// A request with `finish` does not start a new rotation. It ends trust in the previous CA, and the nodes listed in `waiting`
/// must then join the cluster again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AuthorityRotation {
    /// Generation number of the CA, which increases with every rotation.
    pub generation: u64,
    /// SHA-256 fingerprint of the current CA certificate, as 64 hexadecimal digits. Join tokens contain this fingerprint.
    pub authority: String,
    /// Nodes that do not yet have a certificate signed by the current CA.
    pub waiting: Vec<Name>,
    /// Whether the previous CA is still trusted. It is trusted until every node has a new certificate, but only for the
    /// certificates that the nodes had before the rotation.
    pub former_is_trusted: bool,
}

/// Whether a node belongs to a cluster.
///
/// This set is closed: later versions add no values, because a client could not tell whether such a node is a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Membership {
    /// The node is not in a cluster.
    Alone,
    Member,
    /// The node was removed from the cluster, or was excluded when the cluster was recovered.
    Fenced,
}

/// State of the cluster as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterStatus {
    pub membership: Membership,
    /// Reason why the node is fenced (removed from the cluster), or why there is no leader.
    pub reason: Option<String>,
    pub cluster: Option<ClusterId>,
    pub node: Option<NodeId>,
    pub role: Option<Role>,
    pub leader: Option<NodeId>,
    pub leader_name: Option<Name>,
    pub term: u64,
    /// Index of the last log entry known to be committed.
    pub committed: u64,
    /// Index of the last log entry applied on this node.
    pub applied: u64,
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    /// Whether a majority of voters has just confirmed that this state is current. Null if no confirmation was requested.
    pub confirmed: Option<bool>,
    pub certificate_expires_at_ms: Option<u64>,
    /// Nodes for which an unfinished rotation of the CA is waiting. Null if no rotation is under way.
    #[serde(default)]
    pub rotation_waits_for: Option<Vec<Name>>,
}

/// Whether a node responds.
///
/// Later versions may add states. Treat any other state as `unknown`, as `vswitch-client` does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    Ready,
    /// The node is not responding.
    Down,
    /// The node's state is unknown because the cluster has no leader.
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Node {
    pub id: NodeId,
    pub name: Name,
    pub address: SocketAddr,
    pub vtep: IpAddr,
    /// Whether the node is behind NAT. Its address is then private, and its `vtep` only identifies it.
    pub is_behind_nat: bool,
    /// The node that relays encrypted packets from the node that handled the request to this node, if any.
    pub relay: Option<Name>,
    pub role: Role,
    /// Intended role. A learner is promoted once it has caught up with the leader and the cluster has fewer than the maximum
    /// number of voters.
    pub wanted: Role,
    pub is_leader: bool,
    /// Whether this is the node that handled the request.
    pub is_self: bool,
    pub state: NodeState,
    /// Milliseconds since the leader last received a message from the node.
    pub silent_ms: Option<u64>,
    /// Number of log entries by which the node is behind the leader.
    pub lag: Option<u64>,
    pub version: String,
    pub joined_at_ms: u64,
    /// Number of endpoints that the node has in overlay networks.
    pub leases: u64,
    /// Problems that the node reports about itself; empty if it does not respond.
    pub problems: Vec<Problem>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterHealth {
    pub has_quorum: bool,
    pub voters: u64,
    pub reachable_voters: u64,
    /// Number of additional voters that can fail before the cluster loses quorum and rejects changes.
    pub failure_tolerance: u64,
    pub nodes: Vec<Node>,
    /// Median time in microseconds that this node took to write recent changes to disk.
    pub sync_median_us: Option<u64>,
    pub sync_max_us: Option<u64>,
    pub certificate_expires_at_ms: Option<u64>,
    /// Number of cluster messages dropped since the daemon started.
    pub messages_dropped: u64,
    pub connections_refused: u64,
    /// State of encryption between this node and the others. Absent if the cluster has no encrypted network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<EncryptedPeers>,
    /// Errors, each a single line that states the problem and how to fix it. Empty if the cluster is healthy.
    pub problems: Vec<String>,
    /// Warnings about limitations that are not errors, one line each.
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EncryptedPeers {
    /// Number of other nodes in the cluster.
    pub peers: u64,
    /// Number of those nodes with which encrypted packets pass in both directions.
    pub established: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterHash {
    /// Whether all nodes responded with the same hash.
    pub is_equal: bool,
    pub nodes: Vec<NodeHash>,
}

impl ClusterHash {
    /// Message shown when the nodes' states differ.
    pub const UNEQUAL: &str = "the nodes' states are not equal; if this persists while the cluster is idle, \
                               save a snapshot of each node and report a bug";
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeHash {
    pub node: NodeId,
    pub name: Name,
    /// Index of the last log entry included in the state.
    pub applied: Option<u64>,
    /// SHA-256 of the state, 64 hexadecimal digits.
    pub digest: Option<String>,
    pub error: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SnapshotSummary {
    pub cluster: ClusterId,
    /// Index of the last log entry included in the snapshot.
    pub applied: u64,
    pub taken_at_ms: u64,
    pub digest: String,
    pub nodes: Vec<Name>,
    pub networks: Vec<Name>,
    pub leases: u64,
}

/// Progress of a cluster upgrade. A protocol level is a version of the cluster's disk and network formats.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterLevels {
    /// Protocol level that the cluster currently uses.
    pub level: u8,
    /// Highest protocol level that every node supports. The cluster can be upgraded to this level.
    pub possible: u8,
    /// Highest protocol level that at least one node supports.
    pub newest: u8,
    pub nodes: Vec<NodeLevels>,
}

/// Range of protocol levels that a node supports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeLevels {
    pub id: NodeId,
    pub name: Name,
    /// Version of vswitchd on the node.
    pub version: String,
    pub oldest: u8,
    pub newest: u8,
}
