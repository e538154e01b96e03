//! Keeps the socket of a virtual machine open while its endpoint is replaced by one with another address.
//!
//! Closing the socket would cut off the programs that never reconnect, such as DPDK, and QEMU 7.2 as the client of a stream socket.

use std::collections::HashMap;
use std::sync::Mutex;

use vswitch_dataplane::worker::{Dataplane, Device};
use vswitch_proto::id::ContainerId;
use vswitch_state::plan::OldInterface;
use vswitch_sys::lock;

/// A virtual machine and the name of its interface, which determine the path of a socket.
type Key = (ContainerId, String);

/// The sockets to keep. An entry holds the socket's device while there is no endpoint.
#[derive(Default)]
pub struct KeptSockets(Mutex<HashMap<Key, Option<Device>>>);

impl KeptSockets {
    /// Keeps the socket of an interface for the next endpoint with that interface name, until [`KeptSockets::take`] is called.
    pub fn keep(&self, vm: ContainerId, interface: &str) {
        lock(&self.0).entry((vm, interface.into())).or_default();
    }

    /// Detaches and holds the device of a removed endpoint, if its socket is to be kept. Returns whether it did so. This blocks briefly.
    pub fn hold(&self, dataplane: &Dataplane, vm: ContainerId, old: &OldInterface) -> bool {
        let mut kept = lock(&self.0);
        let Some(device) = kept.get_mut(&(vm, old.name.clone())) else { return false };

        *device = dataplane.detach(old.port).ok().flatten();
        device.is_some()
    }

    /// Stops keeping a socket, and returns its device if one is held. Dropping the device closes the socket, and may block.
    pub fn take(&self, vm: ContainerId, interface: &str) -> Option<Device> {
        lock(&self.0).remove(&(vm, interface.into()))?
    }
}
