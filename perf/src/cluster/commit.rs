//! Benchmarks of creating endpoints, with one client and with many.

use std::path::Path;

use anyhow::bail;

use super::disk;
use super::members::{Member, Members};
use super::orders::{Answer, Order, Took, Until};
use crate::machine::process_cpu_s;
use crate::metric::Metric;
use crate::peers::PeerKind;
use crate::results::{Samples, Suite};
use crate::stats::quantile;

pub const CLIENTS: usize = 64;
/// Number of endpoints created before the measurement, to open connections and warm up caches.
const WARM_UP: usize = 600;
const COMMITS: usize = 150;
const READS: usize = 100;
const MOVES: usize = 20;
const MANY_MS: u64 = 3000;

pub fn measure(suite: Suite, dir: &Path, samples: &mut Samples) -> anyhow::Result<()> {
    let rounds = match suite {
        Suite::Quick => 5,
        Suite::Full => 15,
    };

    eprintln!("commits: three nodes");
    let mut members = Members::start(dir)?;
    members.reserve(CLIENTS, Until::Made(WARM_UP))?;

    for round in 1..=rounds {
        eprintln!("commits: round {round} of {rounds}");
        samples.add(PeerKind::Vswitch, Metric::Sync, median(disk::syncs(members.dir())?));

        let leader = members.leader()?;
        let follower = leader + 1 + round % 2;
        one_client(members.at(leader), [Metric::LeaderMedian, Metric::LeaderP99], samples)?;
        one_client(members.at(follower), [Metric::FollowerMedian, Metric::FollowerP99], samples)?;

        reads(members.at(follower), samples)?;
        moves(&mut members, follower, samples)?;
        many(&mut members, samples)?;

        members.release()?;
    }

    Ok(())
}

fn median(samples: Vec<f64>) -> f64 {
    at(samples, 0.5)
}

fn at(mut samples: Vec<f64>, q: f64) -> f64 {
    samples.sort_by(f64::total_cmp);
    quantile(&samples, q).unwrap_or(f64::NAN)
}

/// The `q`-quantile of the latencies, in milliseconds.
fn latency(took: &Took, q: f64) -> f64 {
    at(took.each_us.iter().map(|us| *us as f64 / 1e3).collect(), q)
}

/// Measures the median and 99th percentile latency of creating endpoints from one client.
pub fn one_client(member: &mut Member, into: [Metric; 2], samples: &mut Samples) -> anyhow::Result<()> {
    member.tell(&Order::Reserve { clients: 1, until: Until::Made(COMMITS) })?;
    let took = member.took()?;
    samples.add(PeerKind::Vswitch, into[0], latency(&took, 0.5));
    samples.add(PeerKind::Vswitch, into[1], latency(&took, 0.99));
    Ok(())
}

fn reads(member: &mut Member, samples: &mut Samples) -> anyhow::Result<()> {
    member.tell(&Order::Read { count: READS })?;
    let took = member.took()?;
    samples.add(PeerKind::Vswitch, Metric::ReadMedian, latency(&took, 0.5));
    samples.add(PeerKind::Vswitch, Metric::ReadP99, latency(&took, 0.99));
    Ok(())
}

/// Measures how long it takes to move a lease: one node releases it, the next acquires it, and the third
/// learns about it.
fn moves(members: &mut Members, from: usize, samples: &mut Samples) -> anyhow::Result<()> {
    let mut took_ms = Vec::with_capacity(MOVES);
    for nth in 0..MOVES {
        let begun = std::time::Instant::now();
        let Answer::Lease(held) = members.at(from + nth).ask(&Order::GiveUp)? else {
            bail!("the node released no lease")
        };
        let Answer::Lease(held) = members.at(from + nth + 1).ask(&Order::Take(held))? else {
            bail!("the node acquired no lease")
        };
        members.at(from + nth + 2).done(&Order::Await(held.endpoint))?;
        took_ms.push(begun.elapsed().as_secs_f64() * 1e3);
    }
    samples.add(PeerKind::Vswitch, Metric::MoveMedian, median(took_ms));
    Ok(())
}

/// Measures throughput, latency and CPU time with concurrent clients on all nodes.
fn many(members: &mut Members, samples: &mut Samples) -> anyhow::Result<()> {
    let before_s = cpu_s(members)?;
    let took = members.reserve(CLIENTS, Until::Ms(MANY_MS))?;
    let cpu_ms = (cpu_s(members)? - before_s) * 1e3;
    samples.add(PeerKind::Vswitch, Metric::ManyRate, rate(&took));
    samples.add(PeerKind::Vswitch, Metric::ManyMedian, latency(&took, 0.5));
    samples.add(PeerKind::Vswitch, Metric::ManyP99, latency(&took, 0.99));
    samples.add(PeerKind::Vswitch, Metric::ManyCpu, cpu_ms / took.each_us.len() as f64);
    Ok(())
}

pub fn rate(took: &Took) -> f64 {
    took.each_us.len() as f64 / (took.all_us as f64 / 1e6)
}

fn cpu_s(members: &mut Members) -> anyhow::Result<f64> {
    members.each().map(|member| process_cpu_s(member.pid())).sum()
}
