//! Per-container counts, which enforce the gateway's per-container limits.

use vswitch_datapath::tables::Map;
use vswitch_proto::id::PortId;

/// A count for each switch port. Ports whose count is zero use no memory.
#[derive(Debug, Default)]
pub(crate) struct PortCounts(Map<PortId, usize>);

impl PortCounts {
    pub fn get(&self, port: PortId) -> usize {
        self.0.get(&port).copied().unwrap_or(0)
    }

    pub fn add(&mut self, port: PortId, count: usize) {
        if count > 0 {
            *self.0.entry(port).or_default() += count;
        }
    }

    /// Lowers a port's count by up to `count`, and returns the amount by which it was lowered.
    pub fn subtract(&mut self, port: PortId, count: usize) -> usize {
        match self.0.get_mut(&port) {
            Some(total) if *total > count => {
                *total -= count;
                count
            }
            _ => self.0.remove(&port).unwrap_or(0),
        }
    }
}
