//! Reads the state and counters of the interfaces in the fabric.

use std::collections::BTreeSet;

use vswitch_netlink::{self as netlink, LinkReading};
use vswitch_proto::id::PortId;

use super::{Fabric, port_of};

/// The most recently read state of a port's interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PortReading {
    /// Number of frames that overflowed the queue to the worker since the interface was created.
    pub lost_frames: u64,
    /// Whether the interface is down inside the container, in which case it receives no frames.
    pub is_down: bool,
}

impl Fabric {
    /// Reads the state and counters of all ports' interfaces. Blocks briefly.
    pub fn read_ports(&self) -> Vec<(PortId, PortReading)> {
        let (taps, ends): (Vec<LinkReading>, Vec<LinkReading>) = netlink::link_readings(&self.namespace)
            .unwrap_or_default()
            .into_iter()
            .partition(|reading| reading.link.is_tap);
        // Ignore a pair whose end in the fast path namespace is down. vswitchd set that end down itself, for example for
        // `vswitchctl link down`.
        let without_peer = ends.iter().filter(|end| end.link.up && !end.has_carrier);
        let down: BTreeSet<PortId> = without_peer.filter_map(|end| port_of(&end.link.name)).collect();
        let reading = |tap: &LinkReading| {
            let port = port_of(&tap.link.name)?;
            let is_down = down.contains(&port);
            Some((port, PortReading { lost_frames: tap.lost_frames, is_down }))
        };
        taps.iter().filter_map(reading).collect()
    }
}
