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

/// The target ports of each switch port, with the times until which their packets can be early.
#[derive(Debug, Default)]
pub(crate) struct EarlyPackets(Map<PortId, Entry>);

#[derive(Debug)]
struct Entry {
    targets: TargetPorts,
    relayed_until: Instant,
    unpublished_until: Instant,
}

impl EarlyPackets {
    pub fn add_port(&mut self, port: PortId, targets: TargetPorts, now: Instant) {
        let relayed_until = now + RELAY_TIMEOUT;
        self.0.insert(port, Entry { targets, relayed_until, unpublished_until: now + PUBLISH_TIMEOUT });
    }

    /// Treats the datagrams from these UDP ports as early, until the next attempt to publish or the time `until`.
    pub fn expect_publication(&mut self, port: PortId, udp_ports: BTreeSet<u16>, until: Instant) {
        if let Some(entry) = self.0.get_mut(&port) {
            entry.targets.unpublished_udp = udp_ports;
            entry.unpublished_until = until;
        }
    }

    pub fn remove_port(&mut self, port: PortId) {
        self.0.remove(&port);
    }

    /// Whether an unknown segment from this TCP port may belong to an intact connection through another node.
    pub fn may_be_relayed(&self, port: PortId, source_port: u16, now: Instant) -> bool {
        let Some(entry) = self.0.get(&port) else { return false };
        now < entry.relayed_until && entry.targets.relayed_tcp.contains(&source_port)
    }

    /// Whether a datagram from this UDP port lacks its published socket so far. A peer such as WireGuard would follow it to any other
    /// host port.
    pub fn awaits_publication(&self, port: PortId, source_port: u16, now: Instant) -> bool {
        let Some(entry) = self.0.get(&port) else { return false };
        now < entry.unpublished_until && entry.targets.unpublished_udp.contains(&source_port)
    }

    /// Records an attempt to publish. A port that it has left out sends like any unpublished port.
    pub fn record_publication(&mut self, port: PortId) {
        if let Some(entry) = self.0.get_mut(&port) {
            entry.targets.unpublished_udp.clear();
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
