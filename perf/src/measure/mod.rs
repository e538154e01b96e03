//! Measurements taken on each switch under test. Each has a time limit and adds one sample to each of its metrics.

use std::time::Duration;

use crate::machine::CpuTime;
use crate::metric::Metric;
use crate::peers::{Peer, PeerKind};
use crate::results::Samples;

pub mod alone;
pub mod loaded;
mod passage;
pub mod rate;
pub mod rtt;
pub mod servers;
pub mod streams;
pub mod tcp;

pub use passage::Passage;

/// One measurement, taken in every round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Measurement {
    RoundTrip,
    Tcp {
        streams: u32,
    },
    Frames,
    Memory,
    /// Traffic between a container and an external host.
    Passage(Passage),
}

impl Measurement {
    pub fn title(self) -> String {
        match self {
            Measurement::RoundTrip => String::from("round trip"),
            Measurement::Tcp { streams } => format!("TCP, {streams} at once"),
            Measurement::Frames => String::from("small frames"),
            Measurement::Memory => String::from("memory"),
            Measurement::Passage(passage) => passage.title(),
        }
    }

    /// Returns all measurements in order. Memory is measured after the switch has been under load.
    pub fn all() -> Vec<Measurement> {
        let mut steps = vec![
            Measurement::RoundTrip,
            Measurement::Tcp { streams: 1 },
            Measurement::Tcp { streams: 4 },
            Measurement::Frames,
            Measurement::Memory,
        ];
        steps.extend(Passage::ALL.map(Measurement::Passage));
        steps
    }

    /// Whether this measurement applies to the given peer.
    pub fn concerns(self, kind: PeerKind) -> bool {
        match self {
            Measurement::Passage(passage) => passage.concerns(kind),
            Measurement::Frames => !kind.is_gateway() && !kind.is_ip_tunnel(),
            _ => !kind.is_gateway(),
        }
    }

    /// Whether each sample needs a new instance of the peer.
    ///
    /// pasta keeps a socket for each of the client's ports for minutes. Those sockets would slow down its later samples, or use up its
    /// file descriptors. vswitch reuses the memory of closed flows, so a repeated sample of idle flows would show no growth.
    pub fn needs_new_peer(self) -> bool {
        matches!(self, Measurement::Passage(Passage::Lookups | Passage::Flows))
    }

    pub fn take(self, peer: &mut Peer, samples: &mut Samples) -> anyhow::Result<()> {
        peer.warm()?;
        match self {
            Measurement::RoundTrip => rtt::measure(peer, samples),
            Measurement::Tcp { streams } => tcp::measure(peer, streams, SAMPLE, samples),
            Measurement::Frames => rate::saturated(peer, samples),
            Measurement::Memory => memory(peer, samples),
            Measurement::Passage(passage) => passage.take(peer, samples),
        }
    }
}

fn memory(peer: &Peer, samples: &mut Samples) -> anyhow::Result<()> {
    if let Some(kib) = peer.switch_rss_kib()? {
        samples.add(peer.kind, Metric::Memory, kib / 1024.0);
    }
    Ok(())
}

/// Stopwatch for the CPU time of the whole machine and of the switch's processes.
struct CpuWatch {
    machine: CpuTime,
    switch_s: Option<f64>,
}

#[derive(Debug, Clone, Copy)]
struct CpuUsed {
    everything_s: f64,
    switch_s: Option<f64>,
}

impl CpuWatch {
    fn start(peer: &Peer) -> anyhow::Result<CpuWatch> {
        Ok(CpuWatch { machine: CpuTime::now()?, switch_s: peer.switch_cpu_s()? })
    }

    fn stop(self, peer: &Peer) -> anyhow::Result<CpuUsed> {
        let everything_s = CpuTime::now()?.since(&self.machine).busy_s;
        let switch_s = peer.switch_cpu_s()?.zip(self.switch_s).map(|(now, before)| now - before);
        Ok(CpuUsed { everything_s, switch_s })
    }
}

/// Default duration of a sample. Many short samples are less affected by drift in the machine's speed than a few long ones.
pub const SAMPLE: Duration = Duration::from_millis(500);

/// Time for which bulk traffic runs before it is measured, so that TCP leaves slow start and the queues fill.
const WARM_UP: Duration = Duration::from_millis(100);

/// Delay after a generator stops, so that frames in transit can arrive.
const DRAIN: Duration = Duration::from_millis(100);
