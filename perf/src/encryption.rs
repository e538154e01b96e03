//! Compares an encrypted overlay network with other encrypted tunnels and with unencrypted VXLAN.
//!
//! One TCP stream runs between two hosts, over each kind of link in turn. On each link, the tunnels are measured in interleaved
//! rounds, as in [`crate::run`], and each ratio compares two samples of the same round.

use std::path::PathBuf;

use crate::measure::tcp;
use crate::metric::Metric;
use crate::peers::PeerKind::{self, KernelVxlan, Nebula, VswitchEncrypted, VswitchVxlan, WireguardGo};
use crate::peers::{Setting, Wire};
use crate::record::Record;
use crate::report::table::Table;
use crate::report::{number, publish};
use crate::results::{Results, Suite};
use crate::{run, stop};

/// The links between the hosts, each with the name of its results file and its column title.
const LINKS: [(Wire, &str, &str); 3] = [
    (Wire::PassesGso, "encryption-gso.json", "Link passes GSO"),
    (Wire::MustSegment, "encryption-segmented.json", "Segmented"),
    (Wire::Lossy, "encryption-loss.json", "Segmented, 1% loss"),
];

const TUNNELS: [(PeerKind, &str); 5] = [
    (KernelVxlan, "Linux VXLAN"),
    (VswitchVxlan, "vswitch TAP"),
    (VswitchEncrypted, "vswitch TAP, encrypted"),
    (WireguardGo, "wireguard-go"),
    (Nebula, "Nebula"),
];

/// The ratios to report: title, tunnel, baseline, and the minimum ratio on each of [`LINKS`], where 0 means that there is none.
const RATIOS: [(&str, PeerKind, PeerKind, [f64; LINKS.len()]); 4] = [
    ("Unencrypted to Linux VXLAN", VswitchVxlan, KernelVxlan, [0.7, 0.95, 0.0]),
    ("Encrypted to wireguard-go", VswitchEncrypted, WireguardGo, [2.0, 1.7, 1.5]),
    ("Encrypted to Nebula", VswitchEncrypted, Nebula, [0.0; 3]),
    ("Encrypted to unencrypted", VswitchEncrypted, VswitchVxlan, [0.6, 0.55, 0.0]),
];

#[derive(Debug, Clone, clap::Args)]
pub struct Encryption {
    /// Number of samples per result
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Duration of each sample, in seconds
    #[arg(long, value_name = "S", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=60))]
    seconds: u32,
    /// TCP congestion control algorithm for the containers, such as cubic or bbr [default: the host's]
    #[arg(long, value_name = "NAME")]
    congestion: Option<String>,
    /// Directory in which the results are stored for `publish` and `compare`
    #[arg(long, default_value = "bench-out")]
    out: PathBuf,
    /// Directory that contains vswitchd and vswitchctl [default: the directory of vswitch-perf]
    #[arg(long)]
    bin_dir: Option<PathBuf>,
}

/// Measures all tunnels and prints the tables as Markdown. Returns whether every measurement succeeded and met its goal.
pub fn run(args: &Encryption) -> anyhow::Result<bool> {
    let setting = run::setting(args.bin_dir.as_deref())?;
    let mut links = Vec::new();
    let mut is_complete = true;
    for (wire, file, title) in LINKS {
        eprintln!("{title}:");
        let mut record = Record::begin(Suite::Quick, args.out.join(file))?;
        measure(args, &Setting { wire, ..setting.clone() }, &mut record)?;
        is_complete &= record.is_complete();
        links.push(record.results);
    }
    let (ratios, meets_goals) = ratios(&links);
    let tables = [
        ratios,
        medians(&links, Metric::TcpOne, "Throughput, Gbit/s"),
        medians(&links, Metric::TcpOneCpu, "Total CPU time, s/Gbit"),
    ];
    let text = tables.map(|table| table.to_markdown() + "\n").concat() + &publish::machine(&links[0]);
    print!("{text}");
    publish::save_markdown(&text, &args.out, "encryption")?;
    Ok(is_complete && meets_goals)
}

/// Sets up all tunnels over one kind of link, and takes their samples.
fn measure(args: &Encryption, setting: &Setting, record: &mut Record) -> anyhow::Result<()> {
    let kinds = TUNNELS.map(|(kind, _)| kind);
    let mut peers = run::set_up(&kinds, setting, args.congestion.as_deref(), record)?;
    for round in 0..args.rounds {
        for at in run::order(peers.len(), round as usize) {
            let peer = &mut peers[at];
            let step = format!("round {} of {}, {}", round + 1, args.rounds, peer.kind);
            eprintln!("{step}");
            stop::check()?;
            let taken = record.taking.take(|samples| {
                peer.warm()?;
                tcp::measure(peer, 1, args.seconds, samples)
            });
            record.note(taken, &step)?;
        }
        record.save()?;
    }
    Ok(())
}

/// Creates an empty table with a column for each link.
fn table(title: &str) -> Table {
    Table::new([title].into_iter().chain(LINKS.map(|(.., title)| title)))
}

/// Builds the table of throughput ratios, and returns whether all measured ratios meet their goals.
fn ratios(links: &[Results]) -> (Table, bool) {
    let mut table = table("Throughput ratio");
    let mut meets_goals = true;
    for (title, peer, baseline, goals) in RATIOS {
        let cells = links.iter().zip(goals).map(|(results, goal)| {
            let Some(ratio) = results.ratio(Metric::TcpOne, peer, baseline) else { return "-".into() };
            meets_goals &= ratio.median >= goal;
            number::ratio_with_goal(&ratio, goal)
        });
        table.push([title.to_owned()].into_iter().chain(cells));
    }
    (table, meets_goals)
}

/// Builds the table of one metric, with a row for each tunnel.
fn medians(links: &[Results], metric: Metric, title: &str) -> Table {
    let mut table = table(title);
    for (peer, title) in TUNNELS {
        let summaries = links.iter().map(|results| results.plain(metric, peer));
        let cells = summaries.map(|cell| cell.map_or("-".into(), |cell| number::with_spread(&cell)));
        table.push([title.to_owned()].into_iter().chain(cells));
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::tests::results;

    #[test]
    fn ratios_pair_the_samples_of_a_round_and_are_checked_against_goals() {
        let link = |wireguard: &[f64]| {
            results(&[
                (Metric::TcpOne, VswitchEncrypted, None, &[6.0, 3.0, 4.0]),
                (Metric::TcpOne, WireguardGo, None, wireguard),
            ])
        };
        let (slow, fast, incomplete) = (link(&[2.0, 1.0, 4.0]), link(&[4.0, 2.0, 4.0]), link(&[1.0, 1.0]));
        let (table, meets_goals) = ratios(&[slow.clone(), incomplete, fast.clone()]);
        let text = table.to_markdown();
        assert!(text.contains("to wireguard-go | 3.00 (1.00-3.00) | - | 1.50 (1.00-1.50) |\n"), "{text}");
        assert!(text.contains("to Nebula | - | - | - |\n") && meets_goals, "{text}");
        let (table, meets_goals) = ratios(&[slow.clone(), fast, slow]);
        assert!(table.to_markdown().contains("| 1.50 (1.00-1.50) (goal of 1.7 missed) |") && !meets_goals);
    }
}
