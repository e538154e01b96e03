//! Compares a network that has a parent interface with the kernel's macvlan driver, and measures its effect on the host's own traffic.
//!
//! The peers are measured in interleaved rounds, as in [`crate::run`], and each ratio compares two samples of the same round.

use std::path::PathBuf;

use crate::goals::MissedGoals;
use crate::measure::{SAMPLE, rate, rtt, tcp};
use crate::metric::Metric;
use crate::peers::Peer;
use crate::peers::PeerKind::{self, LanHost, MacvlanLan, VswitchLan, VswitchLanHost, VswitchLanSlow};
use crate::record::Record;
use crate::report::table::Table;
use crate::report::{number, publish};
use crate::results::{Results, Samples, Suite};
use crate::{run, stop};

const PEERS: [PeerKind; 5] = [MacvlanLan, VswitchLan, VswitchLanSlow, LanHost, VswitchLanHost];

/// The ratios to report: title, metric, peer, baseline and goal.
const RATIOS: [(&str, Metric, PeerKind, PeerKind, f64); 5] = [
    ("TCP throughput vs. macvlan", Metric::TcpOne, VswitchLan, MacvlanLan, 0.9),
    ("64-byte frames per second vs. macvlan", Metric::Rate64, VswitchLan, MacvlanLan, 0.8),
    ("Round-trip time vs. macvlan", Metric::RttP50, VswitchLan, MacvlanLan, 1.3),
    ("TCP throughput on the slow path vs. macvlan", Metric::TcpOne, VswitchLanSlow, MacvlanLan, 0.4),
    (
        "The host's own TCP throughput vs. a host without vswitch",
        Metric::TcpOne,
        VswitchLanHost,
        LanHost,
        0.95,
    ),
];

#[derive(Debug, Clone, clap::Args)]
pub struct Lan {
    /// Number of samples per result
    #[arg(long, default_value_t = crate::stats::PUBLISHED_ROUNDS, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Directory in which the results are stored for `publish` and `compare`
    #[arg(long, default_value = "bench-out")]
    out: PathBuf,
    /// Directory that contains vswitchd and vswitchctl [default: the directory of vswitch-perf]
    #[arg(long)]
    bin_dir: Option<PathBuf>,
}

/// Measures all peers and prints the table as Markdown. Returns whether every measurement succeeded.
pub fn run(args: &Lan) -> anyhow::Result<bool> {
    let mut record = Record::begin(Suite::Quick, args.out.join("lan.json"))?;
    let mut peers = run::set_up(&PEERS, &run::setting(args.bin_dir.as_deref())?, None, &mut record)?;

    for round in 0..args.rounds {
        for at in run::order(peers.len(), round as usize) {
            let step = format!("round {} of {}, {}", round + 1, args.rounds, peers[at].kind);
            eprintln!("{step}");
            stop::check()?;

            let taken = record.taking.take(|samples| measure(&mut peers[at], samples));
            record.note(taken, &step)?;
        }

        record.save()?;
    }

    let text = ratios(&record.results).to_markdown();
    print!("{text}");
    publish::save_markdown(&text, &args.out, "lan")?;
    Ok(record.is_complete())
}

fn measure(peer: &mut Peer, samples: &mut Samples) -> anyhow::Result<()> {
    peer.warm()?;
    tcp::measure(peer, 1, SAMPLE, samples)?;
    if matches!(peer.kind, MacvlanLan | VswitchLan) {
        rate::saturated(peer, samples)?;
        rtt::measure(peer, samples)?;
    }
    Ok(())
}

/// Builds the table of ratios, and warns about those that miss their goals.
fn ratios(results: &Results) -> Table {
    let mut table = Table::new(["Ratio", "Median (spread)"]);
    let mut missed = MissedGoals::default();
    for (title, metric, peer, baseline, goal) in RATIOS {
        let Some(ratio) = results.ratio(metric, peer, baseline) else { continue };
        missed.check(title, ratio.median, metric.spec().better, goal);
        table.push([title.to_owned(), number::ratio(&ratio)]);
    }
    missed.warn();
    table
}
