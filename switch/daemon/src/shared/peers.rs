//! The table of peers, and the health of this node's own replicas. [`host::peers`](crate::host::peers) keeps the table up to date.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Instant;

use tokio::sync::Notify;
use vswitch_proto::id::{ContainerId, NodeId};
use vswitch_state::peers::PeerTable;
use vswitch_sys::lock;

pub struct Peers {
    /// The table. Lock it before the [keys](super::keys::Keys), if both are needed.
    pub table: Mutex<PeerTable>,
    /// Notified when the table should be polled.
    pub changed: Notify,
    /// The Docker endpoints whose containers have the health status `starting` or `unhealthy`.
    unhealthy: Mutex<BTreeSet<ContainerId>>,
}

impl Peers {
    pub fn new(lost_nodes: &BTreeSet<NodeId>) -> Peers {
        Peers {
            table: Mutex::new(PeerTable::new(Instant::now(), lost_nodes)),
            changed: Notify::new(),
            unhealthy: Mutex::default(),
        }
    }

    pub fn set_unhealthy(&self, endpoints: BTreeSet<ContainerId>) {
        *lock(&self.unhealthy) = endpoints;
        self.changed.notify_one();
    }

    pub fn is_unhealthy(&self, endpoint: &ContainerId) -> bool {
        lock(&self.unhealthy).contains(endpoint)
    }
}
