//! Keeps the TAPs of [dead interfaces](vswitch_state::View::dead_interface) open.
//!
//! A closed TAP has no carrier. Its routes are then skipped if the sysctl `ignore_routes_with_linkdown` is set, and a network manager
//! may remove its addresses.

use std::collections::BTreeMap;
use std::sync::Mutex;

use vswitch_dataplane::tap::Tap;
use vswitch_proto::id::PortId;
use vswitch_sys::lock;
use vswitch_sys::ring::SharedFd;

/// The open TAPs that no worker reads, by the switch port that they had.
#[derive(Default)]
pub struct DeadTaps(Mutex<BTreeMap<PortId, Tap>>);

impl DeadTaps {
    pub fn keep(&self, port: PortId, tap: Tap) {
        lock(&self.0).insert(port, tap);
    }

    pub fn has(&self, port: PortId) -> bool {
        lock(&self.0).contains_key(&port)
    }

    pub fn take(&self, port: PortId) -> Option<Tap> {
        lock(&self.0).remove(&port)
    }

    /// Returns the [descriptors](Tap::descriptors) of each TAP.
    pub fn descriptors(&self) -> Vec<Vec<SharedFd>> {
        lock(&self.0).values().map(Tap::descriptors).collect()
    }
}
