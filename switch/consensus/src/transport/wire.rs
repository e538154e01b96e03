//! Messages between nodes, other than Raft messages.
//!
//! A connection begins with a [`Hello`] from each side. Its layout never changes, so any two versions can identify each other.
//! The client then sends an [`Introduction`] and receives a [`Verdict`]. After that, the client sends [`ClientFrame`]s and the
//! server sends [`ServerFrame`]s. Everything except the hello is encoded with postcard.
//!
//! These types follow the same extension rules as stored types; see [`stored`](vswitch_proto::stored). A request or response is
//! not sent if the peer does not support its protocol level.
#![forbid(unsafe_code)]

use std::fmt;
use std::net::SocketAddr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use vswitch_proto::api::{PROBLEM_CHARS_MAX, PROBLEMS_MAX, Problem};
use vswitch_proto::command::{NodeInfo, Role, SharedChange};
use vswitch_proto::id::{ClusterId, NodeId, RequestId};
use vswitch_proto::key_exchange::KeyOffer;
use vswitch_proto::peer::{MESSAGE_BYTES_MAX, VOTERS_MAX};
use vswitch_proto::stored::{Leveled, Levels, OLDEST};

use crate::identity::{self, AuthorityKey, Issued, PublicKey};
use crate::incarnations::Incarnation;
use crate::join_proof::JoinProof;
use vswitch_state::Rejected;
use vswitch_state::shared::SharedApplied;

pub const FRAME_BYTES_MAX: usize = MESSAGE_BYTES_MAX + 64;
/// Maximum size of a frame from a host without a certificate, in bytes.
pub const JOIN_BYTES_MAX: usize = 4096;
pub const HELLO_BYTES_MAX: usize = 256;
const MAGIC: &[u8] = b"vswitch\n";
const VERSION_CHARS_MAX: usize = 64;

/// First message from each side of a connection. It contains a magic number, the oldest and newest supported protocol levels, and
/// the version string.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    pub levels: Levels,
    pub version: String,
}

impl Hello {
    pub fn own() -> Hello {
        Hello { levels: Levels::own(), version: crate::version().into() }
    }

    pub fn encode(&self) -> Vec<u8> {
        [MAGIC, &[self.levels.oldest, self.levels.newest], self.version.as_bytes()].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<Hello> {
        let ([oldest, newest], version) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
        let version = std::str::from_utf8(version).ok()?;
        let printable = version.chars().all(|c| c.is_ascii_graphic()) && version.len() <= VERSION_CHARS_MAX;
        printable.then(|| Hello { levels: Levels::new(*oldest, *newest), version: version.into() })
    }
}

impl fmt::Display for Hello {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "vswitchd {}, which supports {}", self.version, self.levels)
    }
}

/// Message that the client sends after its hello to state the purpose of the connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Introduction {
    /// The client is a cluster node, identified by its certificate.
    Node(Box<NodeIntroduction>),
    /// The client is a host without a certificate, which may send only a join request.
    Joiner,
    /// The client is a node that only wants to find out which instance (incarnation) of the server node is running.
    Probe,
    /// The client is a node behind NAT, and offers this connection for a call in the opposite direction.
    Standby(Box<NodeIntroduction>),
    /// The client is a node behind NAT, and asks for a connection to another such node.
    Relay { from: Box<NodeIntroduction>, to: NodeId },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeIntroduction {
    pub cluster: ClusterId,
    pub recoveries: u32,
    /// The protocol level that the sender requires of its peers.
    pub level: u8,
    pub address: SocketAddr,
    pub incarnation: Incarnation,
    /// Proof that the sender is a voter, or empty for a learner; see `voter_proof`.
    pub proof: Vec<u8>,
}

vswitch_proto::record!(unleveled NodeIntroduction { cluster, recoveries, address, level, incarnation, proof });

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    Welcome,
    Refused(Refusal),
    /// The server accepts a connection from a cluster node (a `Node` or `Probe` introduction). The value identifies the server's
    /// current run (incarnation).
    WelcomeBy(Incarnation),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The node was removed from the cluster.
    #[error(
        "node {} was removed from the cluster: run `vswitchctl cluster leave --force` on that node, then join it again", .0.0
    )]
    Removed(NodeId),
    #[error(
        "the cluster was recovered without this node: run `vswitchctl cluster leave --force` on it, then join it again"
    )]
    Superseded,
    #[error(
        "this node's certificate is no longer trusted, because the cluster's CA was rotated while the node was offline: \
         remove it with `vswitchctl node rm --force --keep-tokens` on another node, run `vswitchctl cluster leave --force` on this node, \
         then join it again with a new token"
    )]
    Distrusted,
    #[error("the connecting node belongs to cluster {theirs}, not to cluster {ours}")]
    OtherCluster { ours: ClusterId, theirs: ClusterId },
    #[error("the connecting node has no certificate from this cluster: join it to the cluster first")]
    NoCertificate,
    #[error("an earlier run of the node may still be connected: try again in a moment")]
    Busy,
    #[error(
        "node {} is already running at {at} with the same data directory, so one of the two instances is a copy: stop the \
         copy by running `vswitchctl cluster leave --force` on it, then join it as a new node", .node.0
    )]
    Duplicate { node: NodeId, at: SocketAddr },
    #[error(
        "the data directory of node {} is a copy or was restored from a backup, and is missing changes that the node \
         acknowledged: remove the node with `vswitchctl node rm --force --keep-tokens` on another node, run `vswitchctl cluster leave \
         --force` on the affected node, then join it again", .0.0
    )]
    Restored(NodeId),
    #[error(
        "the connecting node runs {theirs}, but the cluster is at protocol level {level} and the receiving node runs \
         vswitchd {ours}: upgrade vswitchd on the connecting node"
    )]
    Level { theirs: String, ours: String, level: u8 },
}

/// Frame sent by the client, which is the side that opened the connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientFrame {
    /// An encoded Raft [`Message`](vswitch_proto::peer::Message).
    Group(#[serde(with = "serde_bytes")] Vec<u8>),
    Call {
        id: u64,
        request: Request,
    },
    /// Ping from the client.
    Alive,
}

/// Frame sent by the server, which is the side that accepted the connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerFrame {
    Answer {
        id: u64,
        response: Response,
    },
    /// Keepalive from the server, which also asks for a ping.
    Alive,
    /// The server no longer accepts the client and closes the connection.
    Refused(Refusal),
    /// Answer to a ping.
    Pong,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Keeps the numbers of the other variants, which postcard encodes by position. It is never sent.
    Reserved,
    /// Proposal that the sender forwards to the leader.
    Propose {
        stamp: RequestStamp,
        change: Box<SharedChange>,
    },
    Renew {
        public_key: PublicKey,
    },
    Authority,
    /// Key of the new CA, which the leader sends to each voter during a rotation.
    NextAuthority(AuthorityKey),
    /// Requests a digest of the cluster state once the entry at index `at_least` is applied.
    Digest {
        at_least: u64,
    },
    /// Requests the replication progress of all nodes from the leader.
    Progress,
    /// Administrative request to the leader. Only voters may send it, except that any node may request its own removal.
    Manage(ManagementRequest),
    NodeReport,
    /// Requests the addresses of other nodes, as known to the node that receives this request.
    NodeAddresses,
    /// Join request from a host without a certificate, with a proof that the host has a join token.
    ProveJoin {
        applicant: Box<Applicant>,
        proof: JoinProof,
    },
    /// Diagnostic query for the daemon on the receiving node; see [`observer`](crate::observer).
    Observe(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The caller's half of a key exchange for encrypted networks.
    ExchangeKeys(KeyOffer),
}

impl Request {
    /// Returns whether vswitchd repeats this request by itself for as long as it fails, while no user waits for it.
    pub(super) fn is_periodic(&self) -> bool {
        matches!(self, Request::NodeAddresses | Request::ExchangeKeys(_) | Request::Renew { .. })
    }
}

impl Leveled for Request {
    fn level(&self) -> u8 {
        match self {
            Request::Propose { change, .. } => change.level(),
            Request::ProveJoin { applicant, .. } => applicant.info.level(),
            Request::Reserved
            | Request::Renew { .. }
            | Request::Authority
            | Request::NextAuthority(_)
            | Request::Digest { .. }
            | Request::Progress
            | Request::Manage(_)
            | Request::NodeReport
            | Request::NodeAddresses
            | Request::Observe(_)
            | Request::ExchangeKeys(_) => OLDEST,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeReport {
    /// Current time on the reporting node, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    pub problems: Vec<Problem>,
}

vswitch_proto::record!(unleveled NodeReport { at_ms, problems });

impl NodeReport {
    /// Truncates a report to the limits on the number and length of problems.
    pub fn bounded(mut self) -> NodeReport {
        self.problems.truncate(PROBLEMS_MAX);
        for problem in &mut self.problems {
            // Remove newlines and other control characters, which a terminal might interpret.
            let printable = problem.message.chars().filter(|c| !c.is_control());
            problem.message = printable.take(PROBLEM_CHARS_MAX).collect();
        }
        self
    }
}

/// Host that requests to join the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applicant {
    /// ID of the join request. A retry with the same request ID is assigned the same node ID.
    pub request: RequestId,
    pub role: Role,
    pub public_key: PublicKey,
    pub info: NodeInfo,
}

vswitch_proto::record!(unleveled Applicant { request, role, public_key, info });

impl Applicant {
    /// Returns the request ID with which a host asks to replace the node of the same name.
    pub fn rejoin_request(key: &PublicKey) -> RequestId {
        let digest = identity::digest(&encode(&("vswitch rejoin", key)));
        RequestId(std::array::from_fn(|nth| digest[nth]))
    }

    /// Returns the request ID for the Raft proposal that adds this host as a node. It is a hash of the host's request ID, public
    /// key and role. If the host's request ID were used directly, another host could replay it and obtain a certificate for this
    /// host's node.
    pub fn proposal(&self) -> RequestId {
        let Applicant { request, role, public_key, info: _ } = self;
        let digest = identity::digest(&encode(&("vswitch join", request, role, public_key)));
        RequestId(*digest.first_chunk().expect("SHA-256 has 32 bytes"))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ManagementRequest {
    Promote(NodeId),
    Demote(NodeId),
    /// Removes a node. With `force`, the node is removed even if it is reachable.
    Remove {
        node: NodeId,
        force: bool,
    },
    Transfer {
        to: Option<NodeId>,
    },
    ShowToken(Role),
    RotateToken {
        role: Role,
        stamp: RequestStamp,
    },
    RotateAuthority {
        stamp: RequestStamp,
    },
    /// Stops trusting certificates from the previous CA.
    DropAuthority,
    /// Raises the cluster's protocol level to the newest level that all nodes support.
    RaiseLevel,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RotationStatus {
    pub generation: u64,
    /// SHA-256 digest of the new CA certificate.
    pub digest: [u8; 32],
    /// Nodes that do not yet have a certificate from the new CA.
    pub waiting: Vec<NodeId>,
    pub former_is_trusted: bool,
}

vswitch_proto::record!(unleveled RotationStatus { generation, digest, waiting, former_is_trusted });

/// Identifier of a request, which stays the same across retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestStamp {
    pub request: RequestId,
    /// Number of requests that the cluster had processed before this request's first attempt; see
    /// [`asked_at`](vswitch_proto::command::SharedCommand::asked_at).
    pub at: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    Joined(Box<Joined>),
    Proposed(Result<SharedApplied, Rejected>),
    Renewed {
        issued: Issued,
        /// Certificate of the CA that signed the renewed certificate.
        authority: Vec<u8>,
    },
    Authority(AuthorityKey),
    Digest {
        index: u64,
        digest: [u8; 32],
    },
    Progress(Progress),
    Token(String),
    Rotated(RotationStatus),
    Done,
    /// The responding node is not the leader. `leader` identifies the leader, if one is known.
    NotLeader {
        leader: Option<(NodeId, SocketAddr)>,
    },
    /// The result is unknown. The change may still take effect.
    Unsettled,
    Busy,
    Denied(Denied),
    NodeReport(NodeReport),
    NodeAddresses(Vec<(NodeId, SocketAddr)>),
    /// Response to [`Request::ProveJoin`], with a proof that it comes from a voter.
    Admitted {
        joined: Box<Joined>,
        proof: JoinProof,
    },
    /// Response to [`Request::Observe`]. It is empty if the daemon could not handle the query.
    Observed(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Response to [`Request::ExchangeKeys`].
    KeysExchanged(KeyOffer),
}

impl Leveled for Response {
    fn level(&self) -> u8 {
        match self {
            Response::NodeReport(facts) => facts.problems.level(),
            Response::Joined(_)
            | Response::Proposed(_)
            | Response::Renewed { .. }
            | Response::Authority(_)
            | Response::Digest { .. }
            | Response::Progress(_)
            | Response::Token(_)
            | Response::Rotated(_)
            | Response::Done
            | Response::NotLeader { .. }
            | Response::Unsettled
            | Response::Busy
            | Response::Denied(_)
            | Response::NodeAddresses(_)
            | Response::Admitted { .. }
            | Response::Observed(_)
            | Response::KeysExchanged(_) => OLDEST,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    pub cluster: ClusterId,
    pub recoveries: u32,
    pub node: NodeId,
    pub issued: Issued,
    /// Certificate of the CA that issued the node's certificate; see `identity::Identity`.
    pub authority: Vec<u8>,
    /// Certificate of the current CA, cross-signed by the previous CA. It is empty if there was no previous CA.
    pub cross: Vec<u8>,
    /// Certificates of all trusted CAs.
    pub trusted: Vec<Vec<u8>>,
    /// Node addresses for the joining node to use until it receives the cluster state.
    pub nodes: Vec<(NodeId, SocketAddr)>,
}

vswitch_proto::record!(unleveled Joined { cluster, recoveries, node, issued, authority, cross, trusted, nodes });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    pub leader: NodeId,
    pub term: u64,
    pub last: u64,
    pub committed: u64,
    pub nodes: Vec<NodeProgress>,
}

vswitch_proto::record!(unleveled Progress { leader, term, last, committed, nodes });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeProgress {
    pub node: NodeId,
    pub voter: bool,
    pub matched: u64,
    /// Time since the node's last message, or `None` if it has sent none since the leader was elected.
    pub silent_ms: Option<u64>,
    pub is_reachable: bool,
}

vswitch_proto::record!(unleveled NodeProgress { node, voter, matched, silent_ms, is_reachable });

/// Reason why a request was denied. The request is not retried automatically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Denied {
    #[error(
        "the join token is wrong or was rotated: get the current token with `vswitchctl cluster token show`"
    )]
    Token,
    #[error("{0}")]
    Rejected(Rejected),
    #[error(
        "only voters may perform this operation: run the command on a voter; see `vswitchctl cluster members`"
    )]
    VotersOnly,
    #[error("a host without a certificate may send only a join request")]
    NoCertificate,
    #[error(
        "the change would break the quorum: {reachable} of {voters} voters are reachable, but {} are needed: first bring \
         nodes back online or add voters", .voters / 2 + 1
    )]
    BreaksQuorum { reachable: u64, voters: u64 },
    #[error("node {} is not a member of the cluster: see `vswitchctl cluster members`", .0.0)]
    NotAMember(NodeId),
    #[error("node {} is not a voter: see `vswitchctl cluster members`", .0.0)]
    NotAVoter(NodeId),
    #[error("node {} is already a voter", .0.0)]
    AlreadyVoter(NodeId),
    #[error("the cluster already has the maximum of {VOTERS_MAX} voters: demote one first")]
    TooManyVoters,
    #[error("node {} has not caught up with the cluster yet: try again in a moment", .0.0)]
    NotCaughtUp(NodeId),
    #[error("node {} still has {leases} endpoints in overlay networks: remove them, or force the node's removal", .node.0)]
    HasLeases { node: NodeId, leases: u64 },
    #[error("only the node itself or a voter may request this change")]
    NotAllowed,
    #[error("the request exceeds the size limit: make it smaller")]
    TooLarge,
    #[error("node {} is still reachable: run `vswitchctl cluster leave` on that node, or force its removal", .0.0)]
    Reachable(NodeId),
    #[error("no other voter can take over as leader: promote a node first")]
    NoSuccessor,
    #[error("this node has not received the cluster's CA key yet: try again in a moment")]
    NoAuthority,
    #[error("cannot create the certificate: see the leader's log for details")]
    Certificate,
    #[error(
        "this operation needs protocol level {needed}, but the cluster is at level {allowed}: see `vswitchctl cluster upgrade`"
    )]
    Level { needed: u8, allowed: u8 },
}

pub fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("plain data into memory can always be encoded")
}

/// Decodes a message. Returns `None` if the message is malformed or does not belong to this protocol.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hello_has_a_fixed_layout() {
        let hello = Hello { levels: Levels::new(1, 2), version: "12.0.1-rc.1".into() };
        assert_eq!(hello.encode(), b"vswitch\n\x01\x0212.0.1-rc.1");
        assert_eq!(Hello::decode(&hello.encode()), Some(hello));
        for bad in
            [&b""[..], b"vswitch\n\x01", b"http/1.1", b"vswitch\n\x00\x01a\x1b[0m", b"vswitch\n\x00\x01\xff"]
        {
            assert_eq!(Hello::decode(bad), None);
        }
        assert_eq!(Hello::decode(&[MAGIC, &[0, 1], &[b'1'; 65]].concat()), None);
        assert!(Hello::own().encode().len() < HELLO_BYTES_MAX);
    }

    #[test]
    fn damaged_frame_is_refused() {
        let frame = ClientFrame::Call { id: 7, request: Request::Digest { at_least: 9 } };
        let bytes = encode(&frame);
        assert_eq!(decode(&bytes), Some(frame));
        assert_eq!(decode::<ClientFrame>(&bytes[..bytes.len() - 1]), None);
        assert_eq!(decode::<ClientFrame>(&[&bytes[..], &[0]].concat()), None);
        assert_eq!(decode::<ClientFrame>(&[200]), None);
    }
}
