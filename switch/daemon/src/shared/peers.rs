//! The table of peers, and the readiness of this node's own replicas. [`paths::peers`](crate::paths::peers) keeps the table up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Instant;

use tokio::sync::Notify;
use vswitch_proto::id::{ContainerId, NodeId};
use vswitch_state::peers::PeerTable;
use vswitch_sys::lock;

/// Why a running container should get no clients of a shared port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unready {
    /// Its health status is `starting` or `unhealthy`.
    Unhealthy,
    /// Its processes are frozen. The kernel still accepts its connections, so clients would hang.
    Paused,
}

pub struct Peers {
    /// The table. Lock it before the [keys](super::keys::Keys), if both are needed.
    pub table: Mutex<PeerTable>,
    /// Notified when the table should be polled.
    pub changed: Notify,
    /// The Docker endpoints whose containers are not ready.
    unready: Mutex<BTreeMap<ContainerId, Unready>>,
}

impl Peers {
    pub fn new(lost_nodes: &BTreeSet<NodeId>) -> Peers {
        Peers {
            table: Mutex::new(PeerTable::new(Instant::now(), lost_nodes)),
            changed: Notify::new(),
            unready: Mutex::default(),
        }
    }

    pub fn set_unready(&self, endpoints: BTreeMap<ContainerId, Unready>) {
        *lock(&self.unready) = endpoints;
        self.changed.notify_one();
    }

    /// Returns why an endpoint's container is not ready, or `None` if it is ready.
    pub fn unready(&self, endpoint: &ContainerId) -> Option<Unready> {
        lock(&self.unready).get(endpoint).copied()
    }
}
