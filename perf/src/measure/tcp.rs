//! Measures TCP throughput and its CPU cost.

use std::time::Duration;

use super::streams::{Path, Transfer};
use super::{CpuUsed, CpuWatch};
use crate::metric::Metric;
use crate::peers::Peer;
use crate::results::Samples;
use crate::stop;

/// Runs TCP streams, and returns the data received and the CPU time used during `duration`.
pub(super) fn transfer(
    peer: &Peer,
    path: Path<'_>,
    streams: u32,
    duration: Duration,
) -> anyhow::Result<(Transfer, CpuUsed)> {
    path.stream(streams, || {
        let watch = CpuWatch::start(peer)?;
        stop::sleep(duration)?;
        watch.stop(peer)
    })
}

pub fn measure(peer: &Peer, streams: u32, duration: Duration, samples: &mut Samples) -> anyhow::Result<()> {
    let (transfer, used) = transfer(peer, Path::of(peer), streams, duration)?;
    let (rate, cpu) = match streams {
        1 => (Metric::TcpOne, Metric::TcpOneCpu),
        _ => (Metric::TcpFour, Metric::TcpFourCpu),
    };
    samples.add(peer.kind, rate, transfer.gbit_per_s);
    samples.add(peer.kind, cpu, used.everything_s / transfer.gbit);
    if let Some(switch_s) = used.switch_s.filter(|_| streams == 1) {
        samples.add(peer.kind, Metric::TcpOneSwitchCpu, switch_s / transfer.gbit);
    }
    Ok(())
}
