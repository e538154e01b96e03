//! Limits on half-open inbound connections that use kernel NAT.
//!
//! Anyone can open these connections from spoofed addresses, and they are never evicted. They must therefore not use up the flow
//! capacity of a container or a worker. Legitimate clients need that capacity once the host's SYN cookies take over.

use vswitch_proto::id::PortId;

use crate::port_counts::PortCounts;

/// Maximum number of half-open connections per container. Above this limit, the host's SYN cookies give better protection at no
/// cost to the worker.
const PER_PORT_MAX: usize = 1024;

/// Half-open connections may use `1 / FLOWS_PART` of a worker's flow limit.
const FLOWS_PART: usize = 2;

#[derive(Debug)]
pub(crate) struct HalfOpen {
    counts: PortCounts,
    total: usize,
    total_max: usize,
}

impl HalfOpen {
    /// Creates the counters of half-open connections for a worker whose flow limit is `flows_max`.
    pub fn new(flows_max: usize) -> HalfOpen {
        HalfOpen { counts: PortCounts::default(), total: 0, total_max: flows_max / FLOWS_PART }
    }

    /// Whether a container may have another half-open connection. Its count must be below the per-container limit and below the
    /// worker's remaining capacity for half-open connections.
    pub fn has_capacity(&self, port: PortId) -> bool {
        self.counts.get(port) < PER_PORT_MAX.min(self.total_max.saturating_sub(self.total))
    }

    pub fn add(&mut self, port: PortId) {
        self.counts.add(port, 1);
        self.total += 1;
    }

    /// Stops counting a connection whose handshake has completed or failed.
    pub fn end_handshake(&mut self, port: PortId) {
        self.total -= self.counts.subtract(port, 1);
    }

    /// Stops counting all connections of a removed container.
    pub fn remove_port(&mut self, port: PortId) {
        self.total -= self.counts.subtract(port, usize::MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds connections until the limit is reached, and returns their number.
    fn flood(half_open: &mut HalfOpen, port: u32) -> usize {
        let mut count = 0;
        while half_open.has_capacity(PortId(port)) {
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
            assert!(half_open.has_capacity(PortId(1)), "the kernel still serves the clients of others");
            let others: usize = (1..100).map(|port| flood(&mut half_open, port)).sum();
            assert_eq!(first + others, flows_max / 2);
        }
    }

    #[test]
    fn capacity_comes_back() {
        let mut half_open = HalfOpen::new(512);
        assert_eq!(flood(&mut half_open, 0), 128);
        half_open.end_handshake(PortId(0));
        assert_eq!(flood(&mut half_open, 0), 1);
        half_open.remove_port(PortId(0));
        // The flows of a removed container may be closed later.
        half_open.end_handshake(PortId(0));
        assert_eq!(flood(&mut half_open, 1), 128);
    }
}
