//! Compares an encrypted overlay network with other encrypted tunnels and with unencrypted VXLAN, or with itself behind NAT.
//!
//! One TCP stream runs between two hosts, over each kind of link in turn. On each link, the tunnels are measured in interleaved
//! rounds, as in [`crate::run`], and each ratio compares two samples of the same round.

use std::path::PathBuf;
use std::time::Duration;

use crate::goals::MissedGoals;
use crate::measure::tcp;
use crate::metric::{Better, Metric};
use crate::peers::PeerKind::{
    self, Nebula, VswitchEncryptedRootless, VswitchForwarded, VswitchNat, VswitchRelayed,
    VswitchVxlanRootless, WireguardGo,
};
use crate::peers::{Setting, Wire};
use crate::record::Record;
use crate::report::table::Table;
use crate::report::{number, publish};
use crate::results::{Results, Suite};
use crate::{run, stop};

/// The links between the hosts, each with the suffix of its results file and its column title.
const LINKS: [(Wire, &str, &str); 3] = [
    (Wire::PassesGso, "gso", "Unsegmented"),
    (Wire::MustSegment, "segmented", "Segmented"),
    (Wire::Lossy, "loss", "Segmented, 1% loss"),
];

/// A set of tunnels that are measured together.
pub struct Comparison {
    name: &'static str,
    /// Number of [`LINKS`] that are used.
    links: usize,
    tunnels: &'static [(PeerKind, &'static str)],
    /// The ratios to report: title, tunnel, baseline, and the minimum ratio on each link, where 0 means that there is none.
    ratios: &'static [(&'static str, PeerKind, PeerKind, [f64; LINKS.len()])],
}

pub const TUNNELS: Comparison = Comparison {
    name: "encryption",
    links: 3,
    tunnels: &[
        (VswitchVxlanRootless, "vswitch rootless"),
        (VswitchEncryptedRootless, "vswitch rootless, encrypted"),
        (WireguardGo, "wireguard-go"),
        (Nebula, "Nebula"),
    ],
    ratios: &[
        ("Encrypted vs. wireguard-go", VswitchEncryptedRootless, WireguardGo, [2.0, 1.7, 1.5]),
        ("Encrypted vs. Nebula", VswitchEncryptedRootless, Nebula, [0.0; 3]),
        ("Encrypted vs. unencrypted", VswitchEncryptedRootless, VswitchVxlanRootless, [0.6, 0.55, 0.0]),
    ],
};

pub const NAT: Comparison = Comparison {
    name: "nat",
    links: 2,
    tunnels: &[
        (VswitchForwarded, "Port forwarding"),
        (VswitchNat, "Behind NAT"),
        (VswitchRelayed, "Through a relay"),
    ],
    ratios: &[
        ("Behind NAT vs. port forwarding", VswitchNat, VswitchForwarded, [0.85; 3]),
        ("Relayed vs. direct", VswitchRelayed, VswitchNat, [0.5; 3]),
    ],
};

#[derive(Debug, Clone, clap::Args)]
pub struct Encryption {
    /// Number of samples per result
    #[arg(long, default_value_t = crate::stats::PUBLISHED_ROUNDS, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Duration of each sample, in seconds
    #[arg(long, value_name = "S", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=60))]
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

/// Measures all tunnels and prints the tables as Markdown. Returns whether every measurement succeeded.
pub fn run(comparison: &Comparison, args: &Encryption) -> anyhow::Result<bool> {
    let setting = run::setting(args.bin_dir.as_deref())?;
    let mut links = Vec::new();
    let mut is_complete = true;
    for (wire, suffix, title) in LINKS.into_iter().take(comparison.links) {
        eprintln!("{title}:");
        let mut record =
            Record::begin(Suite::Quick, args.out.join(format!("{}-{suffix}.json", comparison.name)))?;
        measure(comparison, args, &Setting { wire, ..setting.clone() }, &mut record)?;
        is_complete &= record.is_complete();
        links.push(record.results);
    }

    let (ratios, missed) = ratios(comparison, &links);
    missed.warn();

    let tables = [
        ratios,
        medians(comparison, &links, Metric::TcpOne, "Throughput, Gbit/s"),
        medians(comparison, &links, Metric::TcpOneCpu, "Total CPU time, s/Gbit"),
    ];
    let text = tables.map(|table| table.to_markdown()).join("\n");
    print!("{text}");

    publish::save_versions(links[0].versions(), &args.out, comparison.name)?;
    publish::save_markdown(&text, &args.out, comparison.name)?;
    Ok(is_complete)
}

/// Sets up all tunnels over one kind of link, and takes their samples.
fn measure(
    comparison: &Comparison,
    args: &Encryption,
    setting: &Setting,
    record: &mut Record,
) -> anyhow::Result<()> {
    let kinds: Vec<PeerKind> = comparison.tunnels.iter().map(|(kind, _)| *kind).collect();
    let mut peers = run::set_up(&kinds, setting, args.congestion.as_deref(), record)?;

    for round in 0..args.rounds {
        for at in run::order(peers.len(), round as usize) {
            let peer = &mut peers[at];
            let step = format!("round {} of {}, {}", round + 1, args.rounds, peer.kind);
            eprintln!("{step}");
            stop::check()?;

            let taken = record.taking.take(|samples| {
                peer.warm()?;
                tcp::measure(peer, 1, Duration::from_secs(args.seconds.into()), samples)
            });
            record.note(taken, &step)?;
        }

        record.save()?;
    }

    Ok(())
}

/// Creates an empty table with a column for each link.
fn table(title: &str, links: &[Results]) -> Table {
    Table::new([title].into_iter().chain(LINKS.map(|(.., title)| title).into_iter().take(links.len())))
}

/// Builds the table of throughput ratios, and returns it with the goals that were missed.
fn ratios(comparison: &Comparison, links: &[Results]) -> (Table, MissedGoals) {
    let mut table = table("Throughput ratio", links);
    let mut missed = MissedGoals::default();
    for &(title, peer, baseline, goals) in comparison.ratios {
        let cells = links.iter().zip(goals).zip(LINKS).map(|((results, goal), (.., link))| {
            let Some(ratio) = results.ratio(Metric::TcpOne, peer, baseline) else { return "-".into() };
            missed.check(&format!("{title} ({link})"), ratio.median, Better::Higher, goal);
            number::ratio(&ratio)
        });
        table.push([title.to_owned()].into_iter().chain(cells));
    }
    (table, missed)
}

/// Builds the table of one metric, with a row for each encrypted tunnel. The main benchmark has the figures of unencrypted VXLAN.
fn medians(comparison: &Comparison, links: &[Results], metric: Metric, title: &str) -> Table {
    let mut table = table(title, links);
    for &(peer, title) in comparison.tunnels.iter().filter(|(peer, _)| *peer != VswitchVxlanRootless) {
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
                (Metric::TcpOne, VswitchEncryptedRootless, None, &[6.0, 3.0, 4.0]),
                (Metric::TcpOne, WireguardGo, None, wireguard),
            ])
        };
        let (slow, fast, incomplete) = (link(&[2.0, 1.0, 4.0]), link(&[4.0, 2.0, 4.0]), link(&[1.0, 1.0]));
        let (table, missed) = ratios(&TUNNELS, &[slow.clone(), incomplete, fast.clone()]);
        let text = table.to_markdown();
        assert!(text.contains("vs. wireguard-go | 3.0 (1.0-3.0) | - | 1.5 (1.0-1.5) |\n"), "{text}");
        assert!(text.contains("vs. Nebula | - | - | - |\n") && missed.0.is_empty(), "{text}");
        let (table, missed) = ratios(&TUNNELS, &[slow.clone(), fast, slow]);
        assert!(table.to_markdown().contains("| 1.5 (1.0-1.5) |"));
        assert_eq!(
            missed.0,
            ["Encrypted vs. wireguard-go (Segmented): the ratio is 1.50, but the goal is at least 1.7"]
        );
    }
}
