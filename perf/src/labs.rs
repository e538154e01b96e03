//! Measures a chain of routers, and the latency of pings beside bulk traffic.
//!
//! Within a group, the cases take turns under each load, and each ratio compares two samples of the same round.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::ValueEnum;

use crate::closeness::Taking;
use crate::measure::loaded::{Figure, Load};
use crate::peers::{Peer, PeerKind, Setting};
use crate::report::table::Table;
use crate::report::{number, publish};
use crate::stats::Summary;
use crate::{run, stop};

#[derive(Debug, Clone, clap::Args)]
pub struct Labs {
    /// Groups to measure [default: all]
    #[arg(long, value_delimiter = ',')]
    groups: Vec<Group>,
    #[command(flatten)]
    options: Options,
}

/// Options of the benchmarks that consist of [`Plan`]s.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Daemons to measure; the alternatives always take part [default: all]
    #[arg(long, value_delimiter = ',')]
    daemons: Vec<Daemon>,
    /// Measurements to take [default: all]
    #[arg(long, value_delimiter = ',')]
    only: Vec<Load>,
    /// Number of samples per result
    #[arg(long, default_value_t = crate::stats::PUBLISHED_ROUNDS, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Duration of each sample, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 500, value_parser = clap::value_parser!(u64).range(50..=60_000))]
    milliseconds: u64,
    /// Directory in which complete tables are stored for `publish`
    #[arg(long, default_value = "bench-out")]
    out: PathBuf,
    /// Directory that contains vswitchd and vswitchctl [default: the directory of vswitch-perf]
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Directory with another version of the programs, which is measured in the same rounds
    #[arg(long, value_name = "DIR")]
    previous: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Group {
    /// Two containers with five routers between them, compared with veth pairs
    Chain,
    /// Two containers in a bridge network, compared with a Linux bridge
    Bridge,
    /// An encrypted overlay network between two hosts
    Encrypted,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Daemon {
    Root,
    Rootless,
    /// Rootless with `--ports tap`
    Tap,
}

/// The cases and measurements of a group.
pub struct Plan {
    /// Name of the table in the document.
    pub name: &'static str,
    pub title: &'static str,
    /// The kernel's equivalent, and the alternative for a user without root if that is another one.
    pub baselines: &'static [(PeerKind, &'static str)],
    pub daemons: &'static [(PeerKind, Daemon)],
    pub loads: &'static [Load],
}

const CHAIN: Plan = Plan {
    name: "chain",
    title: "Five routers",
    baselines: &[(PeerKind::VethChain, "veth pairs")],
    daemons: &[
        (PeerKind::VswitchChain, Daemon::Root),
        (PeerKind::VswitchChainRootless, Daemon::Rootless),
        (PeerKind::VswitchChainTap, Daemon::Tap),
    ],
    loads: &[Load::Tcp1, Load::Ping, Load::PingTcp1, Load::PingFlood],
};

const BRIDGE: Plan = Plan {
    name: "loaded-bridge",
    title: "Bridge network",
    baselines: &[(PeerKind::Bridge, "Linux bridge")],
    daemons: &[(PeerKind::VswitchVeth, Daemon::Root), (PeerKind::VswitchRootless, Daemon::Rootless)],
    loads: &[Load::Tcp1, Load::Tcp4, Load::Tcp4Ipv6, Load::PingTcp4, Load::PingFlood],
};

const ENCRYPTED: Plan = Plan {
    name: "loaded-encrypted",
    title: "Encrypted network",
    baselines: &[],
    daemons: &[
        (PeerKind::VswitchNeighbor, Daemon::Root),
        (PeerKind::VswitchNeighborRootless, Daemon::Rootless),
    ],
    loads: &[Load::Tcp1, Load::Neighbor],
};

/// A running switch, and its samples.
struct Case {
    title: String,
    peer: Peer,
    /// The value of each figure in each round.
    samples: BTreeMap<Figure, BTreeMap<u32, f64>>,
}

impl Case {
    fn set_up(kind: PeerKind, title: String, setting: &Setting) -> anyhow::Result<Case> {
        eprintln!("setting up {title}");
        let peer = Peer::set_up(kind, setting).with_context(|| format!("cannot set up {kind}"))?;
        Ok(Case { title, peer, samples: BTreeMap::new() })
    }

    fn median(&self, figure: Figure) -> Option<String> {
        let values: Vec<f64> = self.samples.get(&figure)?.values().copied().collect();
        Some(number::with_spread(&Summary::of(&values)?))
    }

    fn ratio(&self, figure: Figure, baseline: &Case) -> Option<String> {
        let ours = self.samples.get(&figure)?;
        let theirs = baseline.samples.get(&figure)?;
        let ratios = ours.iter().filter_map(|(round, ours)| Some(ours / theirs.get(round)?));
        Some(number::ratio(&Summary::of(&Vec::from_iter(ratios.filter(|ratio| ratio.is_finite())))?))
    }
}

/// Measures the groups and prints their tables as Markdown. Returns whether every measurement succeeded.
pub fn run(args: &Labs) -> anyhow::Result<bool> {
    let plans = [(Group::Chain, CHAIN), (Group::Bridge, BRIDGE), (Group::Encrypted, ENCRYPTED)];
    run_plans(&plans, &args.groups, &args.options)
}

/// Measures the plans of the named `groups`, or all plans if there are none. Returns whether every measurement succeeded.
pub fn run_plans<G: PartialEq>(plans: &[(G, Plan)], groups: &[G], args: &Options) -> anyhow::Result<bool> {
    let mut taking = Taking::new();
    let mut is_complete = true;
    for (group, plan) in plans {
        if is_selected(groups, group) {
            is_complete &= succeeded(run_group(plan, args, &mut taking), plan.title)?.unwrap_or(false);
        }
    }
    Ok(is_complete)
}

fn is_selected<T: PartialEq>(named: &[T], value: &T) -> bool {
    named.is_empty() || named.contains(value)
}

/// Reports a failed step and returns `None` for it, so that the run continues. Fails only if a signal stopped the run.
fn succeeded<T>(result: anyhow::Result<T>, step: &str) -> anyhow::Result<Option<T>> {
    stop::check()?;
    Ok(result.inspect_err(|error| eprintln!("{step}: {error:#}")).ok())
}

fn run_group(plan: &Plan, args: &Options, taking: &mut Taking) -> anyhow::Result<bool> {
    let loads = Vec::from_iter(plan.loads.iter().copied().filter(|load| is_selected(&args.only, load)));
    let daemons =
        Vec::from_iter(plan.daemons.iter().filter(|(_, daemon)| is_selected(&args.daemons, daemon)));
    if loads.is_empty() || daemons.is_empty() {
        return Ok(true);
    }

    let has_ipv6 = loads.contains(&Load::Tcp4Ipv6);
    let setting_of = |dir| run::setting(dir).map(|setting| Setting { has_ipv6, ..setting });
    let setting = setting_of(args.bin_dir.as_deref())?;
    let previous = args.previous.as_deref().map(|dir| setting_of(Some(dir))).transpose()?;

    let mut cases = Vec::new();
    for &(kind, title) in plan.baselines {
        cases.push(Case::set_up(kind, title.into(), &setting)?);
    }
    for (setting, suffix) in [(&setting, "")].into_iter().chain(previous.iter().zip([", previous"])) {
        for (kind, daemon) in &daemons {
            let title = match daemon {
                Daemon::Root => "Root",
                Daemon::Rootless => "Rootless",
                Daemon::Tap => "Rootless TAP",
            };
            cases.push(Case::set_up(*kind, format!("{title}{suffix}"), setting)?);
        }
    }

    let is_complete = measure(&mut cases, &loads, args, taking)?;
    println!("{}", table(plan, &cases).to_markdown());

    let current = cases.len() - if previous.is_some() { daemons.len() } else { 0 };
    let (current, previous) = cases.split_at(current);
    if !previous.is_empty() {
        println!("{}", changes(&current[current.len() - previous.len()..], previous).to_markdown());
    }

    if args.only.is_empty() && args.daemons.is_empty() {
        publish::save_markdown(&table(plan, current).to_markdown(), &args.out, plan.name)?;
    }

    Ok(is_complete)
}

fn measure(cases: &mut [Case], loads: &[Load], args: &Options, taking: &mut Taking) -> anyhow::Result<bool> {
    let mut is_complete = true;
    for round in 0..args.rounds {
        for load in loads {
            for at in run::order(cases.len(), round as usize) {
                let case = &mut cases[at];
                let step = format!("round {} of {}, {}", round + 1, args.rounds, case.title);
                let mut figures = Vec::new();
                let taken = taking.take(|_| {
                    figures = load.take(&mut case.peer, Duration::from_millis(args.milliseconds))?;
                    Ok(())
                });
                is_complete &= succeeded(taken, &step)?.is_some();

                for (figure, value) in figures.into_iter().filter(|(_, value)| value.is_finite()) {
                    eprintln!("{step}: {}: {}", figure.title(), number::short(value));
                    case.samples.entry(figure).or_default().insert(round, value);
                }
            }
        }
    }

    Ok(is_complete)
}

/// Builds a group's table, with a column for each case. The main figures also get a row of ratios to each baseline.
fn table(plan: &Plan, cases: &[Case]) -> Table {
    let mut table = Table::new([plan.title].into_iter().chain(cases.iter().map(|case| case.title.as_str())));
    for &figure in cases[0].samples.keys() {
        table.push_measured(figure.title(), cases.iter().map(|case| case.median(figure)));
        if !figure.is_main() {
            continue;
        }

        let (baselines, daemons) = cases.split_at(plan.baselines.len());
        for baseline in baselines {
            let ratios = daemons.iter().map(|case| case.ratio(figure, baseline));
            let title = format!("{} vs. {}", figure.name(), baseline.title);
            table.push_measured(title, baselines.iter().map(|_| None).chain(ratios));
        }
    }
    table
}

/// Builds the table of ratios between two versions.
fn changes(current: &[Case], previous: &[Case]) -> Table {
    let titles = current.iter().map(|case| case.title.as_str());
    let mut table = Table::new(["Ratio to the previous version"].into_iter().chain(titles));
    for &figure in current[0].samples.keys() {
        let ratios = current.iter().zip(previous).map(|(current, previous)| current.ratio(figure, previous));
        table.push_measured(figure.name().into(), ratios);
    }
    table
}
