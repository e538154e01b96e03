//! Protocol between the benchmark and a cluster member. Each command and each response is one line of JSON, and they strictly
//! alternate.
#![deny(clippy::disallowed_methods)]

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use vswitch_proto::id::{ContainerId, EndpointId, NodeId};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Order {
    Found,
    Join {
        at: SocketAddr,
        token: String,
    },
    CreateNetwork,
    /// Creates endpoints from `clients` concurrent clients, each of which sends one request at a time.
    Reserve {
        clients: usize,
        until: Until,
    },
    /// Releases the endpoint that this node created last.
    GiveUp,
    /// Creates an endpoint for a container that moved from another node, with the same address.
    Take(Held),
    /// Releases all endpoints of this node.
    Release,
    /// Waits until the endpoint is known on this node.
    Await(EndpointId),
    /// Waits until this many endpoints are known on this node.
    AwaitCount(usize),
    Read {
        count: usize,
    },
    Look,
    /// Waits for a leader other than `old`, while trying to create one endpoint as soon as possible.
    Recover {
        old: NodeId,
    },
    Snapshot {
        to: PathBuf,
    },
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum Until {
    Made(usize),
    Ms(u64),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Answer {
    /// The node has started, and has rejoined its cluster if its data directory contains one.
    Ready,
    Founded {
        at: SocketAddr,
        token: String,
    },
    Done,
    Took(Took),
    Lease(Held),
    Seen(Seen),
    Recovered {
        leader_us: u64,
        write_us: u64,
    },
    Saved {
        took_us: u64,
        bytes: usize,
    },
    Failed(String),
}

/// Latency of each operation and the total duration, in microseconds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Took {
    pub each_us: Vec<u64>,
    pub all_us: u64,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Held {
    pub endpoint: EndpointId,
    pub container: ContainerId,
    pub address: Ipv4Addr,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Seen {
    pub node: NodeId,
    pub leader: Option<NodeId>,
    pub voters: usize,
    pub leases: usize,
}
