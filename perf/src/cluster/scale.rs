//! Measures the cost of 10,000 endpoints.

use std::path::Path;
use std::time::Instant;

use anyhow::bail;

use super::commit::{CLIENTS, one_client, rate};
use super::members::Members;
use super::orders::{Answer, Order, Until};
use crate::machine::process_rss_kib;
use crate::metric::Metric;
use crate::peers::PeerKind;
use crate::results::{Samples, Suite};

const ENDPOINTS: usize = 10_000;
/// Number of endpoints per warm-up round. Many small rounds grow the log, the request table and the caches to their full size.
/// One large round would leave freed memory for the measured endpoints to reuse.
const WARM_UP: usize = 300;
const WARM_UPS: usize = 20;

pub fn measure(suite: Suite, dir: &Path, samples: &mut Samples) -> anyhow::Result<()> {
    let repeats = match suite {
        Suite::Quick => 3,
        Suite::Full => 9,
    };

    eprintln!("scale: three nodes");
    let mut members = Members::start(dir)?;
    for _ in 0..WARM_UPS {
        members.reserve(CLIENTS, Until::Made(WARM_UP))?;
        members.release()?;
    }

    let before = rss_kib(&mut members)?;
    eprintln!("scale: creating 10,000 endpoints");
    samples.add(
        PeerKind::Vswitch,
        Metric::FullRate,
        rate(&members.reserve(CLIENTS, Until::Made(ENDPOINTS))?),
    );
    members.each().try_for_each(|member| member.done(&Order::AwaitCount(ENDPOINTS)))?;

    for (before_kib, after_kib) in before.into_iter().zip(rss_kib(&mut members)?) {
        samples.add(PeerKind::Vswitch, Metric::LeaseMemory, (after_kib - before_kib) / ENDPOINTS as f64);
    }

    for repeat in 0..repeats {
        eprintln!("scale: restart and snapshot {} of {repeats}", repeat + 1);
        let leader = members.leader()?;
        restart(&mut members, (leader + 1 + repeat % 2) % 3, samples)?;
        snapshot(&mut members, leader, samples)?;
        one_client(members.at(leader), [Metric::FullMedian, Metric::FullP99], samples)?;
    }

    Ok(())
}

fn rss_kib(members: &mut Members) -> anyhow::Result<Vec<f64>> {
    members.each().map(|member| Ok(process_rss_kib(member.pid())? as f64)).collect()
}

fn restart(members: &mut Members, index: usize, samples: &mut Samples) -> anyhow::Result<()> {
    members.kill(index)?;
    let begun = Instant::now();
    members.start_again(index)?;
    samples.add(PeerKind::Vswitch, Metric::Restart, begun.elapsed().as_secs_f64());
    match members.at(index).ask(&Order::Read { count: 1 })? {
        Answer::Took(_) => samples.add(PeerKind::Vswitch, Metric::RestartRead, begun.elapsed().as_secs_f64()),
        other => bail!("{other:?} is not a response to Read"),
    }
    let seen = members.at(index).look()?;
    anyhow::ensure!(seen.leases >= ENDPOINTS, "only {} endpoints were present after a restart", seen.leases);
    Ok(())
}

fn snapshot(members: &mut Members, index: usize, samples: &mut Samples) -> anyhow::Result<()> {
    let to = members.dir().join("snapshot");
    match members.at(index).ask(&Order::Snapshot { to })? {
        Answer::Saved { took_us, bytes } => {
            samples.add(PeerKind::Vswitch, Metric::SnapshotSave, took_us as f64 / 1e6);
            samples.add(PeerKind::Vswitch, Metric::SnapshotBytes, bytes as f64 / f64::from(1 << 20));
            Ok(())
        }
        other => bail!("{other:?} is not a response to Snapshot"),
    }
}
