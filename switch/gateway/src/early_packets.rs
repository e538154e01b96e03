//! Recognizes the packets that a container sends before the gateway can handle them correctly.
//!
//! Frames wait in a TAP during a restart, and the next daemon reads them at once, because DNS and ARP depend on that. It does not know
//! the container's flows yet, and can publish its ports only once the TAP is attached. The gateway asks this module only about
//! packets that have no flow, and drops the early ones.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use vswitch_datapath::tables::Map;
use vswitch_proto::id::PortId;

/// Time in which another node can restore the return path of a connection that it relays, by sending a segment. The lost connections
/// of this node's own clients must wait as long for their resets.
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time to wait for the first attempt to publish, which a later change to the container can cancel.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(60);

/// The ports of a container that published ports forward to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TargetPorts {
    /// The TCP ports to which other nodes may have been relaying connections before this daemon started.
    pub relayed_tcp: BTreeSet<u16>,
    /// The UDP ports that are about to be published through this switch port.
    pub unpublished_udp: BTreeSet<u16>,
}

/// The target ports of each switch port, with the time at which its device was attached.
#[derive(Debug, Default)]
pub(crate) struct EarlyPackets(Map<PortId, (TargetPorts, Instant)>);

impl EarlyPackets {
    pub fn add_port(&mut self, port: PortId, targets: TargetPorts, now: Instant) {
        self.0.insert(port, (targets, now));
    }

    pub fn remove_port(&mut self, port: PortId) {
        self.0.remove(&port);
    }

    /// Whether an unknown segment from this TCP port may belong to an intact connection through another node.
    pub fn may_be_relayed(&self, port: PortId, source_port: u16, now: Instant) -> bool {
        let Some((targets, attached_at)) = self.0.get(&port) else { return false };
        now < *attached_at + RELAY_TIMEOUT && targets.relayed_tcp.contains(&source_port)
    }

    /// Whether a datagram from this UDP port lacks its published socket so far. A peer such as WireGuard would follow it to any other
    /// host port.
    pub fn awaits_publication(&self, port: PortId, source_port: u16, now: Instant) -> bool {
        let Some((targets, attached_at)) = self.0.get(&port) else { return false };
        now < *attached_at + PUBLISH_TIMEOUT && targets.unpublished_udp.contains(&source_port)
    }

    /// Records an attempt to publish. A port that it has left out sends like any unpublished port.
    pub fn record_publication(&mut self, port: PortId) {
        if let Some((targets, _)) = self.0.get_mut(&port) {
            targets.unpublished_udp.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORT: PortId = PortId(1);

    #[test]
    fn only_the_target_ports_are_spared_and_only_for_a_while() {
        let start = Instant::now();
        let mut early = EarlyPackets::default();
        early.add_port(PORT, TargetPorts { relayed_tcp: [80].into(), ..TargetPorts::default() }, start);

        assert!(early.may_be_relayed(PORT, 80, start + RELAY_TIMEOUT / 2));
        assert!(!early.may_be_relayed(PORT, 80, start + RELAY_TIMEOUT));
        assert!(!early.may_be_relayed(PORT, 81, start));
        assert!(!early.may_be_relayed(PortId(2), 80, start));
    }

    #[test]
    fn datagrams_are_early_until_the_first_attempt_to_publish() {
        let start = Instant::now();
        let mut early = EarlyPackets::default();
        early.add_port(PORT, TargetPorts { relayed_tcp: [80].into(), unpublished_udp: [53].into() }, start);

        assert!(early.awaits_publication(PORT, 53, start + RELAY_TIMEOUT));
        assert!(!early.awaits_publication(PORT, 53, start + PUBLISH_TIMEOUT));
        assert!(!early.awaits_publication(PORT, 80, start));

        early.record_publication(PORT);
        assert!(!early.awaits_publication(PORT, 53, start));
        assert!(early.may_be_relayed(PORT, 80, start));
    }
}
