//! Per-worker counters and their totals.
//!
//! The counters are defined in the tables of `vswitch_proto::api` ([`TrafficStats`], [`TunnelStats`], [`GatewayStats`],
//! [`PortCounters`]) and in the list of drop reasons ([`DropReason`]). Storage and totals are derived from those definitions.
//!
//! Each worker has its own atomic counters (*cells*), both global and per port, on separate cache lines. A reader adds them up. A
//! cell has a single writer, so an increment needs no locked instruction. The values that a reader gets are recent, but they are
//! not an atomic snapshot.
//!
//! A port's cells are removed with the port. The totals are counted separately and never decrease.

use std::collections::HashMap;
use std::sync::{Arc, PoisonError, RwLock};

use vswitch_datapath::cells::Cells;
use vswitch_datapath::forward::DropReason;
use vswitch_gateway::GatewayCells;
use vswitch_proto::api::{
    GatewayStats, PortCounter, PortCounters, TrafficCounter, TrafficStats, TunnelCounter, TunnelStats,
};
use vswitch_proto::id::PortId;

use crate::drop_samples::DropSamples;
use crate::probe_log::ProbeLog;

/// All counters of a data plane.
#[derive(Debug)]
pub struct Counters {
    workers: Box<[WorkerCells]>,
    gateways: Vec<Arc<GatewayCells>>,
    /// The most recently dropped frames.
    pub(crate) drop_samples: DropSamples,
    pub(crate) probes: ProbeLog,
    ports: RwLock<HashMap<PortId, Arc<PortCells>>>,
}

/// Counter totals across all workers since the data plane started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Totals {
    pub traffic: TrafficStats,
    pub tunnel: TunnelStats,
    pub gateway: GatewayStats,
    drops: [u64; DropReason::COUNT],
}

impl Totals {
    pub fn dropped(&self, reason: DropReason) -> u64 {
        self.drops[usize::from(reason)]
    }
}

/// One worker's counters, excluding the per-port counters.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct WorkerCells {
    pub traffic: Cells<TrafficCounter, { TrafficStats::COUNT }>,
    pub tunnel: Cells<TunnelCounter, { TunnelStats::COUNT }>,
    pub drops: Cells<DropReason, { DropReason::COUNT }>,
}

/// One worker's counters for one port.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct PortCell(Cells<PortCounter, { PortCounters::COUNT }>);

impl PortCell {
    #[inline]
    pub fn add(&self, counter: PortCounter, n: u64) {
        self.0.add(counter, n);
    }
}

/// The counters of one port, with a separate set for each worker.
#[derive(Debug)]
pub struct PortCells(Box<[PortCell]>);

impl PortCells {
    pub fn of_worker(&self, worker: usize) -> &PortCell {
        &self.0[worker]
    }
}

impl Counters {
    pub fn new(workers: usize, gateways: Vec<Arc<GatewayCells>>) -> Counters {
        Counters {
            workers: (0..workers).map(|_| WorkerCells::default()).collect(),
            gateways,
            drop_samples: DropSamples::new(workers),
            probes: ProbeLog::default(),
            ports: RwLock::default(),
        }
    }

    pub fn of_worker(&self, worker: usize) -> &WorkerCells {
        &self.workers[worker]
    }

    /// Adds a port, with all of its counters at zero.
    pub fn add_port(&self, port: PortId) -> Arc<PortCells> {
        let cells = Arc::new(PortCells(self.workers.iter().map(|_| PortCell::default()).collect()));
        self.ports.write().unwrap_or_else(PoisonError::into_inner).insert(port, Arc::clone(&cells));
        cells
    }

    pub fn remove_port(&self, port: PortId) {
        self.ports.write().unwrap_or_else(PoisonError::into_inner).remove(&port);
    }

    /// Returns the counters of a port, or `None` if the port does not exist.
    pub fn port(&self, port: PortId) -> Option<PortCounters> {
        let cells = Arc::clone(self.ports.read().unwrap_or_else(PoisonError::into_inner).get(&port)?);
        Some(Cells::sum(cells.0.iter().map(|cell| &cell.0)).into())
    }

    /// Returns the totals across all workers. [`TunnelStats::rx_overflows`] is left at zero, because the kernel counts it.
    pub fn totals(&self) -> Totals {
        Totals {
            traffic: Cells::sum(self.workers.iter().map(|cells| &cells.traffic)).into(),
            tunnel: Cells::sum(self.workers.iter().map(|cells| &cells.tunnel)).into(),
            gateway: Cells::sum(self.gateways.iter().map(|cells| &cells.0)).into(),
            drops: Cells::sum(self.workers.iter().map(|cells| &cells.drops)),
        }
    }
}

impl WorkerCells {
    /// Counts frames received from a port.
    pub fn received(&self, port: &PortCell, frames: u64, bytes: u64) {
        self.traffic.add(TrafficCounter::RxFrames, frames);
        self.traffic.add(TrafficCounter::RxBytes, bytes);
        port.add(PortCounter::RxFrames, frames);
        port.add(PortCounter::RxBytes, bytes);
    }

    /// Counts frames written to a port's device.
    pub fn sent(&self, port: &PortCell, frames: u64, bytes: u64) {
        self.traffic.add(TrafficCounter::TxFrames, frames);
        self.traffic.add(TrafficCounter::TxBytes, bytes);
        port.add(PortCounter::TxFrames, frames);
        port.add(PortCounter::TxBytes, bytes);
    }

    /// Counts a dropped frame. `port` is the ingress port, or `None` if the frame came from a tunnel.
    pub fn dropped(&self, port: Option<&PortCell>, reason: DropReason) {
        self.drops.add(reason, 1);
        if let Some(port) = port {
            port.add(PortCounter::RxDropped, 1);
        }
    }

    /// Counts a frame that could not be written to a port. `port` is `None` if the port has no device.
    pub fn not_sent(&self, port: Option<&PortCell>, reason: DropReason) {
        self.drops.add(reason, 1);
        if let Some(port) = port {
            port.add(PortCounter::TxDropped, 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::api::GatewayCounter;

    use super::*;

    #[test]
    fn workers_add_up_and_totals_outlive_a_port() {
        let gateways: [Arc<GatewayCells>; 2] = Default::default();
        let counters = Counters::new(2, gateways.to_vec());
        let cells = counters.add_port(PortId(1));
        for worker in 0..2 {
            let (own, port) = (counters.of_worker(worker), cells.of_worker(worker));
            own.received(port, 1, 100);
            own.sent(port, 1, 60);
            own.dropped(Some(port), DropReason::Hairpin);
            own.not_sent(Some(port), DropReason::TapFull);
            port.add(PortCounter::RxOutputs, 3);
            port.add(PortCounter::RxDeferred, 1);
        }
        counters.of_worker(1).traffic.add(TrafficCounter::FloodedFrames, 1);
        counters.of_worker(1).not_sent(None, DropReason::TapGone);
        gateways[0].0.add(GatewayCounter::PresentFlows, 3);
        gateways[1].0.take(GatewayCounter::PresentFlows, 2);
        let expected = PortCounters {
            rx_frames: 2,
            rx_bytes: 200,
            tx_frames: 2,
            tx_bytes: 120,
            rx_dropped: 2,
            tx_dropped: 2,
            rx_outputs: 6,
            rx_deferred: 2,
        };
        assert_eq!(counters.port(PortId(1)), Some(expected));
        let totals = counters.totals();
        counters.remove_port(PortId(1));
        assert_eq!(counters.port(PortId(1)), None);
        assert_eq!(counters.totals(), totals);
        let traffic = totals.traffic;
        assert_eq!(
            (traffic.rx_frames, traffic.rx_bytes, traffic.tx_frames, traffic.tx_bytes),
            (2, 200, 2, 120)
        );
        assert_eq!((traffic.flooded_frames, totals.gateway.present_flows), (1, 1));
        let dropped = |reason| totals.dropped(reason);
        assert_eq!([DropReason::Hairpin, DropReason::TapFull, DropReason::TapGone].map(dropped), [2, 2, 1]);
        assert_eq!(DropReason::ALL.iter().map(|&reason| dropped(reason)).sum::<u64>(), 5);
        assert_eq!(counters.add_port(PortId(1)).0.len(), 2);
        assert_eq!(
            counters.port(PortId(1)),
            Some(PortCounters::default()),
            "a port that comes back starts at zero"
        );
    }

    #[test]
    fn cells_of_two_workers_share_no_cache_line() {
        assert_eq!(size_of::<PortCell>(), 64);
        assert_eq!(size_of::<WorkerCells>() % 64, 0);
    }
}
