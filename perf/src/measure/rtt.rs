//! Measures round-trip times on an idle switch.

use std::time::Duration;

use anyhow::Context;

use crate::lab::process::{self, SHORT};
use crate::metric::Metric;
use crate::peers::{Peer, Station};
use crate::probe::ping::Pinged;
use crate::results::Samples;

const COUNT: usize = 3000;
const IDLE_SECONDS: f64 = 2.0;
/// Number of pings sent at intervals. As with an interactive `ping`, the CPUs go idle between them.
const PACED_COUNT: usize = 50;
const PACE_MS: u32 = 10;

pub fn measure(peer: &Peer, samples: &mut Samples) -> anyhow::Result<()> {
    let pinged = back_to_back(peer)?;
    samples.add(peer.kind, Metric::RttMean, pinged.mean_us);
    samples.add(peer.kind, Metric::RttP50, pinged.p50_us);
    samples.add(peer.kind, Metric::RttP99, pinged.p99_us);
    let pace = ["--count", &PACED_COUNT.to_string(), "--every-ms", &PACE_MS.to_string()];
    let pinged = ping(&peer.a, &peer.b, IDLE_SECONDS, &pace)?;
    samples.add(peer.kind, Metric::RttPacedMean, pinged.mean_us);
    Ok(())
}

/// Sends each ping as soon as the previous reply arrives.
pub fn back_to_back(peer: &Peer) -> anyhow::Result<Pinged> {
    ping(&peer.a, &peer.b, IDLE_SECONDS, &["--count", &COUNT.to_string()])
}

fn ping(from: &Station, to: &Station, seconds: f64, args: &[&str]) -> anyhow::Result<Pinged> {
    let mut command = from.netns.rig();
    command.args(["ping", "--to", &to.ip.to_string(), "--seconds", &seconds.to_string()]);
    command.args(args);
    let text = process::run(command, Duration::from_secs_f64(seconds) + SHORT)?;
    serde_json::from_str(&text).context("cannot parse the report of the ping probe")
}
