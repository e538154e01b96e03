//! Measures the time until a new leader takes over after the old one was killed.

use std::path::Path;

use anyhow::bail;

use super::members::Members;
use super::orders::{Answer, Order, Until};
use crate::metric::Metric;
use crate::peers::PeerKind;
use crate::results::{Samples, Suite};

/// Number of endpoints that exist before the first failover.
const ENDPOINTS: usize = 300;

pub fn measure(suite: Suite, dir: &Path, samples: &mut Samples) -> anyhow::Result<()> {
    let kills = match suite {
        Suite::Quick => 7,
        Suite::Full => 30,
    };

    eprintln!("failover: three nodes");
    let mut members = Members::start(dir)?;
    members.reserve(3, Until::Made(ENDPOINTS))?;

    for kill in 1..=kills {
        eprintln!("failover: killing the leader ({kill} of {kills})");
        let leader = members.leader()?;
        let old = members.kill(leader)?;

        // Alternate between the other two nodes, since either may become the leader.
        match members.at(leader + 1 + kill % 2).ask(&Order::Recover { old })? {
            Answer::Recovered { leader_us, write_us } => {
                samples.add(PeerKind::Vswitch, Metric::NewLeader, leader_us as f64 / 1e6);
                samples.add(PeerKind::Vswitch, Metric::FirstWrite, write_us as f64 / 1e6);
            }
            other => bail!("{other:?} is not a response to Recover"),
        }

        members.start_again(leader)?;
        members.at(leader).done(&Order::AwaitCount(ENDPOINTS + kill))?;
    }

    Ok(())
}
