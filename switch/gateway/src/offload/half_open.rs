//! Limits on half-open inbound connections that use kernel NAT.
//!
//! Anyone can open these connections from spoofed addresses, and they are never evicted. They must therefore not use up the flow
//! capacity of a container or a worker. Legitimate clients need that capacity once the host's SYN cookies take over.

use vswitch_datapath::forward::tables::Map;
use vswitch_proto::id::PortId;

/// Maximum number of half-open connections per container. Above this limit, the host's SYN cookies give better protection at no
/// cost to the worker.
const PER_PORT_MAX: usize = 1024;

/// Half-open connections may use `1 / FLOWS_PART` of a worker's flow limit.
const FLOWS_PART: usize = 2;

#[derive(Debug)]
pub(in super::super) struct HalfOpen {
    counts: Map<PortId, usize>,
    total: usize,
    total_max: usize,
}

impl HalfOpen {
    /// Creates the counters of half-open connections for a worker whose flow limit is `flows_max`.
    pub(in super::super) fn new(flows_max: usize) -> HalfOpen {
        HalfOpen { counts: Map::default(), total: 0, total_max: flows_max / FLOWS_PART }
    }

    /// Whether a container may have another half-open connection. Its count must be below the per-container limit and below the
    /// worker's remaining capacity for half-open connections.
    pub(super) fn has_room(&self, port: PortId) -> bool {
        let count = self.counts.get(&port).copied().unwrap_or(0);
        count < PER_PORT_MAX.min(self.total_max.saturating_sub(self.total))
    }

    pub(super) fn add(&mut self, port: PortId) {
        *self.counts.entry(port).or_default() += 1;
        self.total += 1;
    }

    /// Stops counting a connection whose handshake has completed or failed.
    pub(super) fn settle(&mut self, port: PortId) {
        if let Some(count) = self.counts.get_mut(&port).filter(|count| **count > 0) {
            *count -= 1;
            self.total -= 1;
        }
    }

    /// Stops counting all connections of a removed container.
    pub(in super::super) fn forget(&mut self, port: PortId) {
        self.total -= self.counts.remove(&port).unwrap_or(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds connections until the limit is reached, and returns their number.
    fn flood(half_open: &mut HalfOpen, port: u32) -> usize {
        let mut count = 0;
        while half_open.has_room(PortId(port)) {
            half_open.add(PortId(port));
            count += 1;
        }
        count
    }

    #[test]
    fn floods_leave_half_of_a_workers_flows() {
        for (flows_max, first) in [(512, 128), (2048, 512), (65_536, 1024)] {
            let mut half_open = HalfOpen::new(flows_max);
            assert_eq!(flood(&mut half_open, 0), first);
            assert!(half_open.has_room(PortId(1)), "the kernel still serves the clients of others");
            let others: usize = (1..100).map(|port| flood(&mut half_open, port)).sum();
            assert_eq!(first + others, flows_max / 2);
        }
    }

    #[test]
    fn room_comes_back() {
        let mut half_open = HalfOpen::new(512);
        assert_eq!(flood(&mut half_open, 0), 128);
        half_open.settle(PortId(0));
        assert_eq!(flood(&mut half_open, 0), 1);
        half_open.forget(PortId(0));
        // The flows of a removed container may be closed later.
        half_open.settle(PortId(0));
        assert_eq!(flood(&mut half_open, 1), 128);
    }
}
