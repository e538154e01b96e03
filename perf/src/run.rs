//! A complete run: takes the vswitch-only measurements, then sets up every peer and measures them in rounds.
//!
//! Results are saved after each measurement, so an interrupted run keeps its results.
//!
//! All peers stay up during all rounds, and are idle while another peer is measured. Each round takes every measurement on all
//! peers, starting with a different peer each time. Drift in the machine's speed (clock rate, temperature, load from other
//! machines) therefore affects all peers equally.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::ValueEnum;
use nix::unistd::geteuid;

use crate::cluster::{self, Cluster};
use crate::lab::inside::Session;
use crate::measure::alone::Alone;
use crate::measure::{Measurement, Passage};
use crate::peers::{Peer, PeerKind, Setting, Unavailable, Wire};
use crate::record::Record;
use crate::results::{PeerInfo, Suite};
use crate::stop::{self, Stopped};
use crate::{compare, report};

#[derive(Debug, Clone, clap::Args)]
pub struct Run {
    /// Switches to compare with vswitch, separated by commas [default: the switches in docs/performance.md]
    #[arg(long, value_enum, value_delimiter = ',')]
    peers: Vec<PeerKind>,
    #[arg(long, value_enum, default_value = "quick")]
    suite: Suite,
    /// Number of samples per result [default: 3, or 9 in the full suite]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    repeats: Option<u32>,
    /// Take only measurements whose names contain this, for example "address scale"; may be repeated
    #[arg(long, value_name = "NAME")]
    only: Vec<String>,
    /// Time limit in minutes; a new round starts only if it is expected to finish in time
    #[arg(long, default_value_t = 40, value_name = "N")]
    minutes: u64,
    /// TCP congestion control algorithm for the containers, such as cubic or bbr [default: the host's]
    #[arg(long, value_name = "NAME")]
    congestion: Option<String>,
    /// Output directory for results.json and report.html
    #[arg(long, default_value = "bench-out")]
    out: PathBuf,
    /// Directory that contains vswitchd and vswitchctl [default: the directory of vswitch-perf]
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Directory with another version of the programs, which is measured in the same rounds
    #[arg(long, value_name = "DIR")]
    previous: Option<PathBuf>,
}

/// One version of vswitch, with its own instances of all peers and its own results.
struct Version {
    setting: Setting,
    record: Record,
    peers: Vec<Peer>,
}

impl Version {
    fn begin(args: &Run, bin_dir: Option<&Path>, file: &str) -> anyhow::Result<Version> {
        let setting = setting(bin_dir)?;
        let record = Record::begin(args.suite, args.out.join(file))?;
        Ok(Version { setting, record, peers: Vec::new() })
    }

    /// Takes one sample, unless the peer was skipped.
    fn take(&mut self, kind: PeerKind, measurement: Measurement, step: &str) -> anyhow::Result<()> {
        let Some(peer) = self.peers.iter_mut().find(|peer| peer.kind == kind) else { return Ok(()) };

        eprintln!("{step}");
        stop::check()?;
        let taken = self.record.taking.take(|samples| {
            if measurement.needs_new_peer() {
                return measurement.take(&mut Peer::set_up(kind, &self.setting)?, samples);
            }
            measurement.take(peer, samples)
        });
        self.record.note(taken, step)
    }
}

/// Variants of vswitch on which the vswitch-only measurements are taken.
const ALSO_ALONE: [PeerKind; 2] = [PeerKind::Vswitch, PeerKind::VswitchVeth];

/// Measurements selected by `--suite` and `--only`.
#[derive(Debug, PartialEq, Eq)]
struct Chosen {
    rounds: Vec<Measurement>,
    alone: Vec<Alone>,
    cluster: bool,
}

impl Chosen {
    fn of(args: &Run) -> anyhow::Result<Chosen> {
        let rounds = Measurement::all();
        let alone = Alone::of_suite(args.suite);
        let titles =
            || rounds.iter().map(|step| step.title()).chain(alone.iter().map(|step| step.title().into()));
        for name in &args.only {
            ensure!(
                titles().any(|title| is_named(&title, name)),
                "this suite has no measurement named {name}; it has: {}",
                titles().collect::<Vec<String>>().join("; ")
            );
        }

        let is_chosen =
            |title: &str| args.only.is_empty() || args.only.iter().any(|name| is_named(title, name));
        Ok(Chosen {
            rounds: rounds.iter().copied().filter(|step| is_chosen(&step.title())).collect(),
            alone: alone.iter().copied().filter(|step| is_chosen(step.title())).collect(),
            cluster: args.suite == Suite::Full && args.only.is_empty(),
        })
    }
}

fn is_named(title: &str, name: &str) -> bool {
    title.to_lowercase().contains(&name.to_lowercase())
}

/// Runs all measurements and writes the report, even if interrupted by a signal. Returns whether every measurement succeeded.
pub fn run(args: &Run) -> anyhow::Result<bool> {
    let chosen = Chosen::of(args)?;
    let mut versions = vec![Version::begin(args, args.bin_dir.as_deref(), "results.json")?];
    if let Some(previous) = &args.previous {
        ensure!(
            previous.join("vswitchd").is_file(),
            "{} has no vswitchd: name the directory with the other version's programs",
            previous.display()
        );
        versions.push(Version::begin(args, Some(previous), "previous.json")?);
    }

    let is_cluster_complete = !chosen.cluster || cluster::run(&Cluster::quick(&args.out))?;
    let measured = measure(args, &chosen, &mut versions);
    save(&mut versions)?;

    let results = &versions[0].record.results;
    if !results.series.is_empty() {
        report::write(results, &args.out)?;
        println!("{}", report::terminal(results));
        eprintln!("wrote {}", args.out.join("report.html").display());
    }
    if let Some(previous) = versions.get(1) {
        println!("{}", compare::ratios(&previous.record.results, results).to_markdown());
    }

    measured?;
    Ok(is_cluster_complete && versions.iter().all(|version| version.record.is_complete()))
}

fn measure(args: &Run, chosen: &Chosen, versions: &mut [Version]) -> anyhow::Result<()> {
    let kinds = kinds(args, chosen);
    for version in versions.iter_mut() {
        alone(&chosen.alone, &kinds, &version.setting, &mut version.record)?;
    }
    for version in versions.iter_mut() {
        version.peers = set_up(&kinds, &version.setting, args.congestion.as_deref(), &mut version.record)?;
    }

    rounds(args, &chosen.rounds, versions)
}

fn save(versions: &mut [Version]) -> anyhow::Result<()> {
    versions.iter_mut().try_for_each(|version| version.record.save())
}

/// Checks that this process can set up peers, and returns their default settings.
pub fn setting(bin_dir: Option<&Path>) -> anyhow::Result<Setting> {
    ensure!(
        geteuid().is_root(),
        "vswitch-perf creates network namespaces and TAP devices, which requires root: run it with sudo"
    );
    let own = || {
        let path = std::env::current_exe().context("cannot find the directory of vswitch-perf")?;
        Ok(path.parent().context("the path of vswitch-perf has no parent directory")?.to_owned())
    };
    // The daemon runs in another directory, so the path must be absolute.
    let dir = bin_dir.map(Path::to_owned).map_or_else(own, Ok::<PathBuf, anyhow::Error>)?;
    let bin_dir = std::path::absolute(&dir).with_context(|| format!("cannot use {}", dir.display()))?;
    Ok(Setting { bin_dir, is_rootless: false, has_ipv6: false, wire: Wire::PassesGso, session: Session::Own })
}

/// Returns the peers to measure: the selected peers, and the vswitch variants to compare them with.
fn kinds(args: &Run, chosen: &Chosen) -> Vec<PeerKind> {
    let mut kinds = args.peers.clone();
    if kinds.is_empty() {
        kinds.extend(PeerKind::value_variants().iter().filter(|kind| kind.is_published()));
    }
    let counterparts: Vec<PeerKind> = kinds.iter().filter_map(|kind| kind.counterpart()).collect();
    kinds.extend(counterparts.into_iter().chain([PeerKind::Vswitch]));
    let is_needed = |kind: &PeerKind| {
        ALSO_ALONE.contains(kind) && !chosen.alone.is_empty()
            || chosen.rounds.iter().any(|step| step.concerns(*kind))
    };
    kinds.retain(is_needed);
    kinds.sort_unstable();
    kinds.dedup();
    kinds
}

/// Sets up the peers, and records their versions. A peer that cannot be set up is skipped with a message.
pub fn set_up(
    kinds: &[PeerKind],
    setting: &Setting,
    congestion: Option<&str>,
    record: &mut Record,
) -> anyhow::Result<Vec<Peer>> {
    if let Some(name) = congestion {
        name.clone_into(&mut record.results.machine.congestion_control);
    }

    let mut peers = Vec::new();
    for &kind in kinds {
        eprintln!("setting up {kind}");
        let mut info = PeerInfo { peer: kind, version: None, skipped: None };
        let set_up = Peer::set_up(kind, setting).and_then(|peer| {
            congestion.iter().try_for_each(|name| peer.set_congestion_control(name))?;
            Ok(peer)
        });

        match set_up {
            Ok(peer) => {
                info.version.clone_from(&peer.version);
                peers.push(peer);
            }
            Err(error) if error.is::<Stopped>() => return Err(error),
            Err(error) => {
                let reason = format!("{error:#}");
                eprintln!("{kind} is skipped: {reason}");
                if !error.is::<Unavailable>() {
                    record.results.problems.push(format!("{kind} could not be set up: {reason}"));
                }
                info.skipped = Some(reason);
            }
        }

        record.results.peers.push(info);
    }

    Ok(peers)
}

/// Number of rounds in which `measurement` is taken on this peer.
fn repeats(args: &Run, kind: PeerKind, measurement: Measurement) -> u32 {
    let by_suite = match args.suite {
        Suite::Quick => 3,
        Suite::Full => crate::stats::PUBLISHED_ROUNDS,
    };
    match measurement {
        _ if !measurement.concerns(kind) => 0,
        // Measure only once, because the result does not depend on the speed of the machine.
        Measurement::Passage(Passage::Flows) => 1,
        _ => args.repeats.unwrap_or(by_suite),
    }
}

fn rounds(args: &Run, measurements: &[Measurement], versions: &mut [Version]) -> anyhow::Result<()> {
    let started = versions[0].record.started;
    let kinds: Vec<PeerKind> = versions[0].peers.iter().map(|peer| peer.kind).collect();
    let rounds = kinds.iter().flat_map(|kind| measurements.iter().map(|m| repeats(args, *kind, *m)));
    let last = rounds.max().unwrap_or(0);
    let time_limit = Duration::from_secs(args.minutes * 60);

    for round in 0..last {
        let begun = Instant::now();
        for measurement in measurements {
            for kind in order(kinds.len(), round as usize).map(|at| kinds[at]) {
                if round >= repeats(args, kind, *measurement) {
                    continue;
                }

                for at in order(versions.len(), round as usize) {
                    let suffix = if at == 0 { "" } else { ", previous" };
                    let step =
                        format!("round {} of {last}, {kind}{suffix}: {}", round + 1, measurement.title());
                    versions[at].take(kind, *measurement, &step)?;
                }
            }
            save(versions)?;
        }

        if round + 1 < last && started.elapsed() + begun.elapsed() > time_limit {
            eprintln!(
                "stopping after {} of {last} rounds to stay within {} minutes",
                round + 1,
                args.minutes
            );
            break;
        }
    }

    Ok(())
}

/// Indices of all peers, starting with a different one in each round.
pub fn order(peers: usize, round: usize) -> impl Iterator<Item = usize> {
    (0..peers).map(move |at| (at + round) % peers)
}

fn alone(steps: &[Alone], kinds: &[PeerKind], setting: &Setting, record: &mut Record) -> anyhow::Result<()> {
    let vswitches: Vec<PeerKind> = kinds.iter().copied().filter(|kind| ALSO_ALONE.contains(kind)).collect();
    for step in steps {
        let title = format!("vswitch alone: {}", step.title());
        eprintln!("{title}");
        let taken = step.take(&vswitches, setting, &mut record.taking);
        record.note(taken, &title)?;
        record.save()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct RunCli {
        #[command(flatten)]
        run: Run,
    }

    fn run(args: &[&str]) -> Run {
        RunCli::parse_from([&["run"][..], args].concat()).run
    }

    #[test]
    fn every_round_has_every_peer_and_another_first_one() {
        assert_eq!(order(3, 0).collect::<Vec<_>>(), [0, 1, 2]);
        assert_eq!(order(3, 1).collect::<Vec<_>>(), [1, 2, 0]);
        assert_eq!(order(3, 5).collect::<Vec<_>>(), [2, 0, 1]);
        assert_eq!(order(0, 1).count(), 0);
    }

    #[test]
    fn measurements_are_chosen_by_name() {
        let all = Chosen::of(&run(&["--suite", "full"])).unwrap();
        assert_eq!((all.rounds.len(), all.alone.len(), all.cluster), (Measurement::all().len(), 4, true));
        let some = Chosen::of(&run(&["--suite=full", "--only=address scale", "--only=tcp, 1"])).unwrap();
        assert_eq!(some.rounds, [Measurement::Tcp { streams: 1 }]);
        assert_eq!((some.alone, some.cluster), (vec![Alone::MacScale], false));
        let error = Chosen::of(&run(&["--only", "address scale"])).unwrap_err().to_string();
        assert!(error.contains("no measurement named address scale; it has: round trip; "), "{error}");
    }

    #[test]
    fn peers_come_with_what_they_are_compared_with() {
        let kinds = |args: &[&str]| {
            let args = run(args);
            kinds(&args, &Chosen::of(&args).unwrap())
        };
        assert!(kinds(&[]).iter().all(|kind| kind.is_published()));
        assert_eq!(
            kinds(&["--peers=kernel-vxlan", "--only=round trip"]),
            [PeerKind::Vswitch, PeerKind::VswitchVxlanRootless, PeerKind::KernelVxlan]
        );
        assert_eq!(
            kinds(&["--peers=pasta", "--only=gateway: names"]),
            [PeerKind::VswitchGatewayRootless, PeerKind::Pasta]
        );
    }
}
