//! Recognizes the packets that a container sends before the gateway can handle them correctly.
//!
//! Frames wait in a TAP during a restart, and the next daemon reads them at once, because DNS and ARP depend on that. It does not know
//! the container's flows yet. The gateway asks this module only about packets that have no flow, and drops the early ones.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use vswitch_datapath::tables::Map;
use vswitch_proto::id::PortId;

/// Time in which another node can restore the return path of a connection that it relays, by sending a segment. The lost connections
/// of this node's own clients must wait as long for their resets.
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);

/// The ports of a container that published ports forward to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TargetPorts {
    /// The TCP ports to which other nodes may have been relaying connections before this daemon started.
    pub relayed_tcp: BTreeSet<u16>,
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
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORT: PortId = PortId(1);

    #[test]
    fn only_the_target_ports_are_spared_and_only_for_a_while() {
        let start = Instant::now();
        let mut early = EarlyPackets::default();
        early.add_port(PORT, TargetPorts { relayed_tcp: [80].into() }, start);

        assert!(early.may_be_relayed(PORT, 80, start + RELAY_TIMEOUT / 2));
        assert!(!early.may_be_relayed(PORT, 80, start + RELAY_TIMEOUT));
        assert!(!early.may_be_relayed(PORT, 81, start));
        assert!(!early.may_be_relayed(PortId(2), 80, start));
    }
}
