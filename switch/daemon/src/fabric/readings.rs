//! Reads the state and counters of the interfaces in the fabric.

use std::collections::BTreeMap;

use vswitch_netlink::{self as netlink, LinkReading};
use vswitch_proto::id::PortId;

use super::pairs::{Pairs, port_of};

/// The most recently read state of a port's interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PortReading {
    /// Number of frames that overflowed the queue to the worker since the interface was created.
    pub lost_frames: u64,
    /// Number of frames that the host end of the veth pair dropped since it was created, because they exceeded its MTU.
    pub oversized_frames: u64,
    /// MTU of the host end of the veth pair, or 0 for a TAP.
    pub mtu: u32,
    /// Whether the interface is down inside the container, in which case it receives no frames.
    pub is_down: bool,
}

impl Pairs {
    /// Reads the state and counters of all ports' interfaces. Blocks briefly.
    pub fn read_ports(&self) -> Vec<(PortId, PortReading)> {
        let (taps, ends): (Vec<LinkReading>, Vec<LinkReading>) = netlink::link_readings(&self.namespace)
            .unwrap_or_default()
            .into_iter()
            .partition(|reading| reading.link.is_tap);
        let ends: BTreeMap<PortId, &LinkReading> =
            ends.iter().filter_map(|end| Some((port_of(&end.link.name)?, end))).collect();

        let reading = |tap: &LinkReading| {
            let port = port_of(&tap.link.name)?;
            let end = ends.get(&port)?;
            // Ignore a pair whose end in the fast path namespace is down. vswitchd set that end down itself, for example for
            // `vswitchctl link down`.
            let is_down = end.link.up && !end.has_carrier;
            Some((
                port,
                PortReading {
                    lost_frames: tap.lost_frames,
                    oversized_frames: end.refused_frames,
                    mtu: end.link.mtu,
                    is_down,
                },
            ))
        };

        taps.iter().filter_map(reading).collect()
    }
}
