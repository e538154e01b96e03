//! Commands of the log that all nodes of a cluster share.

use alloc::string::String;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

use super::{Attachment, CreateNetwork, PublishedPort};
use crate::id::{ContainerId, EndpointId, Name, NetworkId, NodeId};
use crate::stored::Levels;

/// Change to the shared state, with the node that requests it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedCommand {
    /// Node that requests the change. When a command is forwarded, this field is set from the sending peer's certificate. Only
    /// cluster members may request changes, except that any node may add the first member.
    pub from: NodeId,
    /// Lower bound on the number of requests that the cluster had processed when this request was first sent. To detect a
    /// duplicate, the cluster only needs the results of the requests processed after that point. If it has already discarded some
    /// of those results, it rejects this request.
    pub asked_at: u64,
    pub change: SharedChange,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SharedChange {
    /// Adds a node. Its ID is allocated when this is applied, and is never reused.
    AddNode {
        info: NodeInfo,
        /// Intended role. The first node becomes a voter immediately, any other starts as a learner.
        role: Role,
    },
    /// Replaces all information that the node reports about itself.
    UpdateNode {
        node: NodeId,
        info: NodeInfo,
    },
    SetRole {
        node: NodeId,
        role: Role,
    },
    /// Removes a node and releases its leases. Later requests with its ID are rejected.
    RemoveNode {
        node: NodeId,
    },
    CreateNetwork(CreateNetwork),
    RemoveNetwork {
        network: NetworkId,
    },
    /// Leases addresses to a container of the requesting node.
    Reserve(Reserve),
    /// Releases the addresses that are leased to these endpoints of the requesting node. Spare addresses are released too,
    /// and other IDs are ignored.
    Release {
        endpoints: Vec<EndpointId>,
    },
    /// Invalidates the join token for this role and replaces it with a new token.
    RotateToken {
        role: Role,
    },
    /// Updates the container ID, name and aliases that are stored with an address lease of the requesting node. These details may
    /// have been unknown when the addresses were leased.
    Describe {
        endpoint: EndpointId,
        container: ContainerId,
        container_name: Name,
        aliases: Vec<Name>,
    },
    /// Replaces the certificate authority (CA). The previous CA remains trusted until `DropAuthority` is applied.
    RotateAuthority {
        /// Self-signed X.509 certificate in DER.
        certificate: Vec<u8>,
        /// Cross-signed certificate: the new CA's key, signed by the previous CA. Empty if there is no previous CA.
        cross: Vec<u8>,
    },
    /// Records that the requesting node has a certificate signed by the CA of this generation.
    TakeAuthority {
        generation: u64,
    },
    /// Stops trusting certificates signed by CAs older than this generation.
    DropAuthority {
        generation: u64,
    },
    /// Records that Docker Engine on the requesting node uses an overlay network. The network cannot be removed while this
    /// binding exists. `Unbind` deletes the binding, and so does removing the node.
    Bind {
        network: NetworkId,
        /// Docker's ID for the network.
        docker: NetworkId,
        /// Docker's name for the network, if known.
        name: Option<Name>,
    },
    /// Deletes the records that `Bind` created for these Docker networks, which no longer exist on the requesting node. IDs
    /// without such a record are ignored.
    Unbind {
        docker: Vec<NetworkId>,
    },
    /// Raises the cluster's protocol level (see [`stored`](crate::stored)). Every node must support the new level.
    RaiseLevel {
        level: u8,
    },
    /// Replaces the cluster-wide published ports that forward to an endpoint on the requesting node.
    Publish {
        endpoint: EndpointId,
        ports: Vec<PublishedPort>,
    },
    /// Records whether the requesting node's end of a wire (point-to-point network) is down, so that the other end loses its
    /// carrier too.
    SetLink {
        endpoint: EndpointId,
        is_down: bool,
    },
    /// Sets addresses of a network aside, which the requesting node may assign to containers without a quorum. Fewer addresses than
    /// IDs are set aside if the network has little room.
    AddSpares {
        network: NetworkId,
        endpoints: Vec<EndpointId>,
    },
    /// Asks the node that has a spare address to release it.
    RecallSpare {
        network: NetworkId,
        endpoint: EndpointId,
    },
    /// Records that the requesting node has assigned one of its spare addresses or leases to a container. The IP addresses
    /// stay the same, except that a fixed IPv6 address may come from another spare of the node.
    Occupy(Reserve),
    /// Records that a lease of the requesting node belongs to a virtual machine. Only version 0.3.0 proposes this.
    MarkGuest {
        endpoint: EndpointId,
    },
    /// Turns leases of the requesting node into idle addresses, which stay with the node. Each lease is given with its generation,
    /// and is skipped if it has been occupied again since.
    Vacate {
        leases: Vec<(EndpointId, u64)>,
    },
}

/// Information that a node reports about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeInfo {
    pub name: Name,
    /// Address at which other nodes reach the node.
    pub address: SocketAddr,
    /// Address that the node uses to send and receive VXLAN packets.
    pub vtep: IpAddr,
    /// Version of vswitchd on the node.
    pub version: String,
    /// SHA-256 fingerprint of the node's certificate.
    pub certificate: Option<[u8; 32]>,
    /// Protocol levels that the node supports.
    pub levels: Levels,
    /// Identity of the node's current run, used to detect a second node running on a copy of its data directory.
    pub start: NodeStart,
    /// Prefixes within [`OVERLAY_POOL`] that the node's host uses for its own addresses or routes, excluding the default route.
    /// Automatically chosen overlay subnets avoid these prefixes.
    pub prefixes: Vec<IpNet>,
    /// Whether other nodes cannot connect to the node. Its `address` is then private, and its `vtep` only identifies it.
    pub is_behind_nat: bool,
}

impl NodeInfo {
    /// Returns the description of the same node behind NAT. Its tunnel endpoint is derived from its ID, in a range that is never
    /// routed: 240.0.0.0/4 (RFC 1112) or 100::/64 (RFC 6666).
    #[must_use]
    pub fn behind_nat(self, node: NodeId) -> NodeInfo {
        let vtep = match self.vtep {
            IpAddr::V4(_) => IpAddr::V4((0xf000_0000 | node.0 as u32).into()),
            IpAddr::V6(_) => IpAddr::V6((0x100 << 112 | u128::from(node.0)).into()),
        };
        NodeInfo { vtep, is_behind_nat: true, ..self }
    }
}

/// Range from which an overlay network gets its IPv4 subnet if none is requested: 10.0.0.0/8.
pub const OVERLAY_POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8);
/// Prefix length of the subnets allocated from [`OVERLAY_POOL`].
pub const OVERLAY_PREFIX_LEN: u8 = 24;
/// Maximum number of prefixes that a node reports.
pub const NODE_PREFIXES_MAX: usize = 32;

/// Identifies one run of a node's daemon.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStart {
    /// Number of times a daemon has started with this data directory, including this run. It is 0 before the first start.
    pub count: u64,
    /// Random value generated for this run.
    pub nonce: [u8; 16],
}

/// Whether a node votes.
///
/// This set is closed: later versions add no values, because a client could not tell whether the quorum needs such a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Voter,
    Learner,
}

/// Request to lease addresses in a cluster network to an endpoint. `attachment` specifies the network and, optionally, the
/// addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reserve {
    pub endpoint: EndpointId,
    pub container: ContainerId,
    pub container_name: Name,
    pub attachment: Attachment,
    /// Whether the user chose an address, as with `--ip`. Otherwise, addresses in `attachment` are those that the container had.
    pub is_fixed: bool,
}
