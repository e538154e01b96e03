//! Errors returned by cluster operations.
#![forbid(unsafe_code)]

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use vswitch_proto::address::NODE_PORT;
use vswitch_proto::api::ErrorKind;
use vswitch_proto::id::{ClusterId, Name, NodeId};

use super::snapshot::SnapshotFileError;
use crate::group::NotProposed;
use crate::identity::IdentityError;
use crate::log::OpenError;
use crate::side_file::FileError;
use crate::token::TokenError;
use crate::transport::LinkError;
use crate::transport::tls::CredentialsError;
use crate::transport::wire::{Denied, Refusal};
use vswitch_state::Rejected;

#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error("this node is not in a cluster: run `vswitchctl cluster init` or `vswitchctl cluster join`")]
    NotInACluster,
    #[error("this node is already in cluster {0}: run `vswitchctl cluster leave` first")]
    InACluster(ClusterId),
    #[error("this node has no address at which other nodes can reach it: specify one with --advertise-addr")]
    NotListening,
    #[error(
        "no quorum: {needed} of {voters} voters must agree, but {}{effect}: see `vswitchctl cluster health`",
        match leader {
            Some(node) => format!("node {} did not respond in time", node.0),
            None => "no leader is reachable".into(),
        }
    )]
    NoQuorum { voters: usize, needed: usize, leader: Option<NodeId>, effect: Effect },
    #[error("the cluster rejected this node: {0}")]
    Fenced(Refusal),
    #[error("{0}")]
    StoreFailed(String),
    #[error(transparent)]
    Rejected(#[from] Rejected),
    #[error(transparent)]
    Denied(#[from] Denied),
    #[error(transparent)]
    NotProposed(#[from] NotProposed),
    #[error(
        "this node already has overlay networks: {}: remove them first (with docker network rm if Docker uses them, then \
         vswitchctl network rm), or join with --discard",
        list(.0)
    )]
    HasNetworks(Vec<Name>),
    #[error(
        "{address} is a public address, so the unencrypted traffic of these overlay networks could cross the internet: {}: \
         recreate them with -o encrypted, set require-encryption for this node's vswitchd, or join with --allow-unencrypted \
         (for an automatic join, set allow-unencrypted for vswitchd)",
        list(.networks)
    )]
    Unencrypted { address: IpAddr, networks: Vec<Name> },
    #[error(
        "this node does not use its new public address {address} as its tunnel endpoint, because the unencrypted traffic of these \
         overlay networks could cross the internet: {}: recreate them with -o encrypted, or set allow-unencrypted for vswitchd",
        list(.networks)
    )]
    BecamePublic { address: IpAddr, networks: Vec<Name> },
    #[error(
        "this node has joined and could not leave again ({cause}), so run `vswitchctl cluster leave`: {refusal}"
    )]
    NotUndone { refusal: String, cause: String },
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error("no join address was given: specify the address of a cluster node")]
    NoAddress,
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(
        "{address} responded, but the cluster currently has no leader: try again in a moment, or see `vswitchctl cluster health` there"
    )]
    NobodyLeads { address: SocketAddr },
    #[error(
        "the cluster accepted this node but cannot reach it at {0}: check the firewall and the address (--advertise-addr, or \
         --listen of vswitchd), then join again"
    )]
    NotReached(SocketAddr),
    #[error(
        "the cluster accepted this node, but the connection then failed or was too slow: check the network, then join again"
    )]
    JoinInterrupted,
    #[error(
        "{asked} is not the leader, and the leader does not answer at {leader}: check the firewall, or join at the leader's \
         public address"
    )]
    LeaderNotReached { asked: SocketAddr, leader: SocketAddr },
    #[error(
        "{0} does not answer: check the address and the firewall; from outside that private network, join at the node's public \
         address"
    )]
    PrivateAddress(SocketAddr),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("{0}")]
    Damaged(String),
    #[error(
        "this node does not have the cluster's CA key because it was not a voter: run the recovery on a former voter, or \
         create a new cluster from a snapshot"
    )]
    NoAuthority,
    #[error(
        "the cluster files come from a backup, whose join tokens and CA may have been replaced since: use --lost instead of \
         --keep-tokens"
    )]
    OutdatedTokens,
    #[error("cannot listen on {address}: {source}: {}", listen_advice(*address, source))]
    Listen { address: SocketAddr, source: std::io::Error },
    #[error("cannot start the cluster thread: {0}")]
    Thread(std::io::Error),
    #[error(transparent)]
    Snapshot(#[from] SnapshotFileError),
    #[error("there is no node {0}: see `vswitchctl node ls`")]
    NoSuchNode(String),
    #[error("the cluster sent an unexpected response: run the same version on all nodes")]
    Unexpected,
}

/// Possible effect of a request that received no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The request was read-only.
    None,
    /// The change will not take effect, or will be undone automatically.
    NotDone,
    /// The change may be in a node's Raft log, and may take effect when the quorum is restored.
    Open,
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Effect::None => "",
            Effect::NotDone => "; nothing was changed",
            Effect::Open => {
                "; the change may still take effect when the quorum is restored; to find out, repeat the command at that time"
            }
        })
    }
}

fn listen_advice(address: SocketAddr, error: &std::io::Error) -> &'static str {
    if address.port() == NODE_PORT && error.kind() == std::io::ErrorKind::AddrInUse {
        "Docker Swarm also uses this port; free it, or choose another port with `--advertise-addr ADDRESS:7947` (or with --listen \
         of vswitchd)"
    } else {
        "free the port, or choose another address (--advertise-addr, or --listen of vswitchd)"
    }
}

fn list(names: &[Name]) -> String {
    names.iter().map(Name::as_str).collect::<Vec<_>>().join(", ")
}

impl From<FileError> for ClusterError {
    fn from(error: FileError) -> ClusterError {
        ClusterError::Identity(error.into())
    }
}

impl ClusterError {
    /// Changes a `NoQuorum` error so that it tells the user that nothing was changed. The change may in fact still be committed
    /// later, so use this only for changes that are then undone automatically.
    pub fn without_effect(self) -> ClusterError {
        match self {
            ClusterError::NoQuorum { voters, needed, leader, .. } => {
                ClusterError::NoQuorum { voters, needed, leader, effect: Effect::NotDone }
            }
            other => other,
        }
    }

    /// Returns whether the requested change may still take effect.
    pub fn is_open(&self) -> bool {
        use ClusterError::*;
        matches!(self, NoQuorum { effect: Effect::Open, .. } | Fenced(_) | StoreFailed(_))
    }

    /// Returns whether a join failed because no connection to the leader could be opened.
    pub fn is_unanswered(&self) -> bool {
        use ClusterError::*;
        matches!(
            self,
            Link(LinkError::Connect { .. } | LinkError::Silent(_))
                | LeaderNotReached { .. }
                | PrivateAddress(_)
        )
    }

    pub fn kind(&self) -> ErrorKind {
        use ClusterError::*;
        match self {
            NoQuorum { .. } | NobodyLeads { .. } => ErrorKind::NoQuorum,
            Rejected(rejected) => rejected.kind(),
            NotProposed(error) => error.kind(),
            Denied(denied) => denied_kind(denied),
            InACluster(_) | HasNetworks(_) | Unencrypted { .. } | BecamePublic { .. } | OutdatedTokens => {
                ErrorKind::Conflict
            }
            NotInACluster | NotListening | Token(_) | NoAddress => ErrorKind::Invalid,
            NoSuchNode(_) => ErrorKind::NotFound,
            Snapshot(_) => ErrorKind::Invalid,
            Fenced(_)
            | StoreFailed(_)
            | Link(_)
            | NotReached(_)
            | JoinInterrupted
            | NotUndone { .. }
            | LeaderNotReached { .. }
            | PrivateAddress(_)
            | Identity(_)
            | Credentials(_)
            | Open(_)
            | Damaged(_)
            | NoAuthority
            | Listen { .. }
            | Thread(_)
            | Unexpected => ErrorKind::Failed,
        }
    }
}

fn denied_kind(denied: &Denied) -> ErrorKind {
    match denied {
        Denied::Rejected(rejected) => rejected.kind(),
        Denied::NotAMember(_) => ErrorKind::NotFound,
        Denied::BreaksQuorum { .. }
        | Denied::NotAVoter(_)
        | Denied::AlreadyVoter(_)
        | Denied::TooManyVoters
        | Denied::Reachable(_)
        | Denied::HasLeases { .. }
        | Denied::NoSuccessor
        | Denied::Level { .. } => ErrorKind::Conflict,
        Denied::TooLarge => ErrorKind::Invalid,
        Denied::Token
        | Denied::VotersOnly
        | Denied::NotAllowed
        | Denied::NoCertificate
        | Denied::NotCaughtUp(_)
        | Denied::NoAuthority
        | Denied::Certificate => ErrorKind::Failed,
    }
}
