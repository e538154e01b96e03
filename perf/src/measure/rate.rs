//! Measures frames per second.
//!
//! Frames are counted from the receiving interface's statistics, so that no process needs a CPU to read them.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;

use super::{CpuWatch, DRAIN, SAMPLE};
use crate::lab::process::{self, SHORT};
use crate::metric::Metric;
use crate::peers::{Peer, Station};
use crate::probe::blast::Blasted;
use crate::results::Samples;

/// Parameters of the packet generator.
#[derive(Debug, Clone, Default)]
pub struct Load {
    pub seconds: f64,
    pub frames_per_s: Option<f64>,
    pub extra: Vec<String>,
}

/// Number of frames sent and received under a load.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Arrived {
    pub offered: u64,
    pub received: u64,
    pub seconds: f64,
}

impl Arrived {
    pub fn frames_per_s(&self) -> f64 {
        self.received as f64 / self.seconds
    }

    /// Returns the fraction of offered frames that were lost. Unrelated traffic can hide losses, but the result is never
    /// negative.
    pub fn loss(&self) -> f64 {
        1.0 - self.received.min(self.offered) as f64 / self.offered as f64
    }
}

/// Sends frames from one station to another and counts those received.
pub fn send(from: &Station, to: &Station, load: &Load) -> anyhow::Result<Arrived> {
    send_to_any(from, std::slice::from_ref(to), load)
}

/// Sends frames to several stations, and counts the frames that they receive. Unless the load uses generated MAC addresses, all
/// frames go to the first station.
pub fn send_to_any(from: &Station, to: &[Station], load: &Load) -> anyhow::Result<Arrived> {
    let received = || to.iter().map(Station::received_frames).sum::<anyhow::Result<u64>>();
    let first = to.first().context("no receiving station was given")?;
    let before = received()?;

    let mut command = from.netns.rig();
    command.args(["blast", "--interface", crate::peers::INTERFACE]);
    let (source, destination) = from.mac.zip(first.mac).context("the interface has no MAC address")?;
    command.args(["--source", &source.to_string(), "--destination", &destination.to_string()]);
    command.args(["--seconds", &load.seconds.to_string()]).args(&load.extra);
    if let Some(rate) = load.frames_per_s {
        command.args(["--rate", &rate.to_string()]);
    }

    let text = process::run(command, Duration::from_secs_f64(load.seconds) + SHORT)?;
    let Blasted { offered, seconds } =
        serde_json::from_str(&text).context("cannot parse the report of the generator")?;

    // On a busy machine, the switch may be stalled for longer than the generator runs.
    let deadline = Instant::now() + SHORT;
    loop {
        thread::sleep(DRAIN);
        let received = received()? - before;
        if received > 0 || Instant::now() > deadline {
            return Ok(Arrived { offered, received, seconds });
        }
    }
}

pub fn saturated(peer: &Peer, samples: &mut Samples) -> anyhow::Result<()> {
    let watch = CpuWatch::start(peer)?;
    let arrived = send(&peer.a, &peer.b, &Load { seconds: SAMPLE.as_secs_f64(), ..Load::default() })?;
    let used = watch.stop(peer)?;
    let millions = arrived.received as f64 / 1e6;
    samples.add(peer.kind, Metric::Rate64, arrived.frames_per_s() / 1e6);
    samples.add(peer.kind, Metric::Rate64Loss, arrived.loss() * 100.0);
    samples.add(peer.kind, Metric::Rate64Cpu, used.everything_s / millions);
    if let Some(switch_s) = used.switch_s {
        samples.add(peer.kind, Metric::Rate64SwitchCpu, switch_s / millions);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_is_a_share_of_what_was_offered() {
        let arrived = Arrived { offered: 200, received: 150, seconds: 2.0 };
        assert_eq!((arrived.loss(), arrived.frames_per_s()), (0.25, 75.0));
        assert_eq!(Arrived { received: 201, ..arrived }.loss(), 0.0);
    }
}
