//! Compares vswitch's vhost-user ports with Open vSwitch with DPDK and with DPDK's own vhost driver, on one host and between two.
//!
//! testpmd runs on one CPU and is connected to two ports of a switch, which runs on another CPU. With two hosts, that CPU
//! does the work of both. testpmd sends each frame that it receives back into the port that the frame first came from, so a fixed set of frames circulates as fast as the two can move
//! them. After each sample, the frames are taken out and compared with those that were put in, including the order of each flow.
//!
//! In one row, four [light guests](crate::guests) take the place of testpmd, and each of them sends to the three others.
//!
//! The switches take turns, and each ratio compares two samples of the same round. A switch that polls even when it is idle
//! is suspended outside of its turn.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use vswitch_datapath::frame::headers::{PROTOCOL_UDP, UDP_HEADER_BYTES};
use vswitch_datapath::frame::packet::{Envelope, HOPS};
use vswitch_datapath::gateway::udp::Ports;
use vswitch_proto::wire::vnet_hdr;
use vswitch_tests::dpdk::{self, Dpdk};

use crate::closeness::{self, Taking};
use crate::goals::MissedGoals;
use crate::metric::Better;
use crate::record::Record;
use crate::report::table::Table;
use crate::report::{self, number, publish};
use crate::results::Suite;
use crate::run;
use crate::stats::{PUBLISHED_ROUNDS, Summary};
use switches::{GUESTS, Rig, Setup, Switch};

mod hosts;
pub mod switches;
mod testpmd;

/// Number of frames that circulate in each direction. All of them fit into one ring, so a switch has no reason to drop any.
const FRAMES: u16 = 500;

/// The UDP destination port of all frames, and the source port of the first flow.
pub const FIRST_PORT: u16 = 10_000;

/// A set of switches that are measured together.
pub struct Comparison {
    name: &'static str,
    cases: &'static [Case],
    /// Default number of rounds.
    rounds: u32,
    /// The ratios to report: a switch, its baseline, and the minimum ratio for 64 bytes, for 1500 bytes and for the mix.
    ratios: &'static [(Switch, Switch, [f64; 3])],
}

pub const ONE_HOST: Comparison = Comparison {
    name: "vhost",
    cases: &[Case::Small, Case::SmallFlows, Case::Large, Case::LargeFlows, Case::Latency],
    // The speed of a virtual CPU often changes between two turns, so the ratios of the rounds vary more than in other benchmarks.
    rounds: 3 * PUBLISHED_ROUNDS,
    ratios: &[
        (Switch::Vswitch, Switch::Ovs, [1.5, 0.9, 0.0]),
        (Switch::Vswitch, Switch::Dpdk, [0.5, 0.6, 0.0]),
        (Switch::FourGuests, Switch::OvsFourGuests, [2.0, 0.0, 0.0]),
    ],
};

pub const TWO_HOSTS: Comparison = Comparison {
    name: "uplink",
    cases: &[Case::SmallFlows, Case::LargeFlows, Case::Mix, Case::MixFewFlows, Case::Latency],
    rounds: PUBLISHED_ROUNDS,
    ratios: &[
        (Switch::Vxlan, Switch::OvsVxlan, [1.0, 1.0, 0.7]),
        (Switch::VxlanTap, Switch::OvsVxlan, [1.0, 1.0, 0.7]),
        (Switch::VxlanRootless, Switch::OvsVxlan, [1.0, 1.0, 0.7]),
        (Switch::Encrypted, Switch::OvsVxlan, [0.0; 3]),
        (Switch::EncryptedRootless, Switch::OvsVxlan, [0.0; 3]),
        (Switch::Wire, Switch::OvsWire, [0.0; 3]),
        (Switch::WireXdp, Switch::OvsWire, [0.9, 0.0, 0.0]),
        (Switch::Vxlan, Switch::VxlanBefore, [0.0; 3]),
        (Switch::VxlanRootless, Switch::VxlanRootlessBefore, [0.0; 3]),
        (Switch::Encrypted, Switch::EncryptedBefore, [0.0; 3]),
        (Switch::EncryptedRootless, Switch::EncryptedBefore, [0.0; 3]),
    ],
};

#[derive(Debug, Clone, clap::Args)]
pub struct Vhost {
    /// Switches to measure [default: all]
    #[arg(long, value_delimiter = ',')]
    peers: Vec<Switch>,
    /// Measurements to take [default: all]
    #[arg(long, value_delimiter = ',')]
    only: Vec<Case>,
    /// Number of samples per result [default: 27 on one host, 9 between two]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: Option<u32>,
    /// Duration of each sample, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 200, value_parser = clap::value_parser!(u64).range(50..=60_000))]
    milliseconds: u64,
    /// Do not wait or repeat samples when the hypervisor moves the CPUs to cores that share no cache
    #[arg(long)]
    no_wait: bool,
    /// Directory in which the tables are stored for `publish`
    #[arg(long, default_value = "bench-out")]
    out: PathBuf,
    /// Directory that contains vswitchd and vswitchctl [default: the directory of vswitch-perf]
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Directory with another version of vswitchd and vswitchctl, which is measured between hosts too
    #[arg(long, value_name = "DIR")]
    before: Option<PathBuf>,
    /// Directory into which the packages of DPDK and Open vSwitch with DPDK were unpacked
    #[arg(long, value_name = "DIR", default_value = dpdk::ROOT)]
    dpdk_root: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Case {
    /// Frame rate with 64 bytes and one flow
    #[value(name = "64")]
    Small,
    /// Frame rate with 64 bytes and 1,000 flows
    #[value(name = "64-flows")]
    SmallFlows,
    /// Frame rate with 1500 bytes and one flow
    #[value(name = "1500")]
    Large,
    /// Frame rate with 1500 bytes and 1,000 flows
    #[value(name = "1500-flows")]
    LargeFlows,
    /// Frame rate with 64, 594 and 1500 bytes (7:4:1) and 1,000 flows
    Mix,
    /// Frame rate with the same mix and 100 flows, each of which has several frames under way
    MixFewFlows,
    /// Mean time that a single frame takes through the switch and testpmd
    Latency,
}

impl Case {
    fn title(self) -> &'static str {
        match self {
            Case::Small => "64 bytes, 1 flow",
            Case::SmallFlows => "64 bytes, 1,000 flows",
            Case::Large => "1500 bytes, 1 flow",
            Case::LargeFlows => "1500 bytes, 1,000 flows",
            Case::Mix => "Mix, 1,000 flows",
            Case::MixFewFlows => "Mix, 100 flows",
            Case::Latency => "Latency of a single frame",
        }
    }

    /// Returns the index of the case's frame sizes: 64 bytes, 1500 bytes or the mix.
    fn sizes(self) -> usize {
        match self {
            Case::Small | Case::SmallFlows | Case::Latency => 0,
            Case::Large | Case::LargeFlows => 1,
            Case::Mix | Case::MixFewFlows => 2,
        }
    }

    /// Converts frames per second to the case's result, and returns it with its unit.
    fn result(self, frames_per_s: f64) -> (f64, &'static str) {
        if self == Case::Latency { (1e6 / frames_per_s, "µs") } else { (frames_per_s / 1e6, "Mpps") }
    }

    /// Builds the UDP frames that one of the two guests sends to the other.
    fn frames(self, from: usize) -> Vec<Vec<u8>> {
        let frame = |n: u16| {
            let flow = match self {
                Case::SmallFlows | Case::LargeFlows | Case::Mix => n,
                Case::MixFewFlows => n % 50,
                Case::Small | Case::Large | Case::Latency => 0,
            };

            let mixed = [64, 594, 64, 64, 594, 64, 1500, 64, 594, 64, 64, 594][usize::from(n) % 12];
            udp_frame(from, 1 - from, [64, 1500, mixed][self.sizes()], FIRST_PORT + flow, n as u8)
        };

        let count = if self == Case::Latency { u16::from(from == 0) } else { FRAMES };
        (0..count).map(frame).collect()
    }
}

/// Builds a UDP frame from one of the [`GUESTS`] to another. Each byte of its payload is `filler`.
pub fn udp_frame(from: usize, to: usize, bytes: usize, source_port: u16, filler: u8) -> Vec<u8> {
    let (gateway, source) = GUESTS[from];
    let (container, destination) = GUESTS[to];
    let ends = Envelope { gateway, container, source: source.into(), destination: destination.into() };

    let mut raw = vec![filler; vnet_hdr::HEADER_BYTES + bytes];
    let transport_bytes = raw.len() - ends.transport_at();
    ends.write(&mut raw, PROTOCOL_UDP, HOPS, transport_bytes);

    let (header, payload) = raw[ends.transport_at()..].split_at_mut(UDP_HEADER_BYTES);
    header.copy_from_slice(&Ports { source: source_port, destination: FIRST_PORT }.header(&ends, payload));
    raw.split_off(vnet_hdr::HEADER_BYTES)
}

/// The frames per second of each round.
type Rates = BTreeMap<(Case, Switch), Vec<f64>>;

/// Measures the switches and prints the tables as Markdown.
pub fn run(comparison: &Comparison, args: &Vhost) -> anyhow::Result<()> {
    let setting = run::setting(args.bin_dir.as_deref())?;
    let cpus = *closeness::cpus().first_chunk().context("this benchmark needs two CPUs")?;
    let before = args.before.as_deref().map(|dir| run::setting(Some(dir))).transpose()?;
    let setup = Setup { setting, before, dpdk: Dpdk::find(&args.dpdk_root)?, cpus };
    let mut record = Record::begin(Suite::Quick, args.out.join(format!("{}.json", comparison.name)))?;

    let mut switches =
        BTreeSet::from_iter(comparison.ratios.iter().flat_map(|(ours, baseline, _)| [*ours, *baseline]));
    switches.retain(|switch| setup.before.is_some() || !switch.is_before());
    let mut rigs = Vec::new();
    for switch in selected(&args.peers, switches) {
        eprintln!("setting up {}", switch.title());
        rigs.push(Rig::start(switch, &setup).with_context(|| format!("cannot set up {}", switch.title()))?);
    }

    let rounds = args.rounds.unwrap_or(comparison.rounds);
    let rates = measure(
        args,
        rounds,
        &selected(&args.only, comparison.cases.iter().copied()),
        &mut rigs,
        &mut record.taking,
    )?;
    record.save()?;
    report::facts_of_cpus(&record.results.machine).iter().for_each(|fact| eprintln!("{fact}"));

    let (ratios, missed) = ratios(comparison, &rates);
    missed.warn();
    let tables = [ratios, medians(comparison, &rates)].into_iter().filter(|table| !table.is_empty());
    let text = Vec::from_iter(tables.map(|table| table.to_markdown())).join("\n");
    print!("{text}");
    publish::save_versions(rigs.iter().filter_map(|rig| rig.version.clone()), &args.out, comparison.name)?;
    publish::save_markdown(&text, &args.out, comparison.name)
}

/// Returns the values that a flag names, or the defaults if it names none.
fn selected<T: Clone>(named: &[T], defaults: impl IntoIterator<Item = T>) -> Vec<T> {
    if named.is_empty() { defaults.into_iter().collect() } else { named.to_vec() }
}

fn measure(
    args: &Vhost,
    rounds: u32,
    cases: &[Case],
    rigs: &mut [Rig],
    taking: &mut Taking,
) -> anyhow::Result<Rates> {
    let mut rates = Rates::new();
    for round in 1..=rounds {
        for &case in cases {
            let mut rigs = Vec::from_iter(rigs.iter_mut().filter(|rig| rig.switch.has(case)));
            if rigs.is_empty() {
                continue;
            }

            let mut taken = BTreeMap::new();
            let mut take = || {
                for at in run::order(rigs.len(), round as usize) {
                    let switch = rigs[at].switch;
                    let rate = rigs[at].sample(case, Duration::from_millis(args.milliseconds));
                    let rate = rate.with_context(|| format!("{}, {}", switch.title(), case.title()))?;
                    ensure!(rate > 0.0, "{}, {}: the frames did not circulate", switch.title(), case.title());
                    taken.insert(switch, rate);
                }
                Ok(())
            };
            if args.no_wait { take() } else { taking.take(|_| take()) }?;

            eprint!("round {round} of {rounds}, {}:", case.title());
            for (switch, rate) in taken {
                let (value, unit) = case.result(rate);
                eprint!("  {} {} {unit}", switch.title(), number::short(value));
                rates.entry((case, switch)).or_default().push(rate);
            }
            eprintln!();
        }
    }

    Ok(rates)
}

/// Builds the table of frame rate ratios, and returns it with the goals that were missed.
fn ratios(comparison: &Comparison, rates: &Rates) -> (Table, MissedGoals) {
    let cases = || comparison.cases.iter().copied().filter(|case| *case != Case::Latency);
    let rounds = rates.values().map(Vec::len).max().unwrap_or(0);
    let heading = format!("Frame rate ratio, median of {rounds}");
    let mut table = Table::new([heading].into_iter().chain(cases().map(|case| case.title().to_owned())));
    let mut missed = MissedGoals::default();

    for &(ours, baseline, goals) in comparison.ratios {
        let title = format!("{} vs. {}", ours.title(), baseline.title());
        let cell = |case: Case| {
            let pairs = rates.get(&(case, ours))?.iter().zip(rates.get(&(case, baseline))?);
            let ratio = Summary::of(&pairs.map(|(ours, theirs)| ours / theirs).collect::<Vec<_>>())?;
            missed.check(
                &format!("{title}, {}", case.title()),
                ratio.median,
                Better::Higher,
                goals[case.sizes()],
            );
            Some(number::ratio(&ratio))
        };

        table.push_measured(title.clone(), cases().map(cell));
    }

    (table, missed)
}

/// Builds the table of frame rates and latencies, with a row for each switch.
fn medians(comparison: &Comparison, rates: &Rates) -> Table {
    let titles = comparison.cases.iter().map(|case| format!("{}, {}", case.title(), case.result(1.0).1));
    let mut table = Table::new(["Switch".to_owned()].into_iter().chain(titles));
    for &switch in Switch::value_variants() {
        let cell = |case: &Case| {
            let results: Vec<f64> =
                rates.get(&(*case, switch))?.iter().map(|rate| case.result(*rate).0).collect();
            Some(number::with_spread(&Summary::of(&results)?))
        };
        table.push_measured(switch.title().into(), comparison.cases.iter().map(cell));
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_have_the_stated_sizes_and_flows() {
        let expected = [(64, 2), (64, 1000), (1500, 2), (1500, 1000), (359, 1000), (359, 100), (64, 1)];
        for (case, (mean_bytes, flows)) in Case::value_variants().iter().zip(expected) {
            let frames = [case.frames(0), case.frames(1)].concat();
            assert_eq!(frames.len(), if *case == Case::Latency { 1 } else { 1000 });
            assert!((frames.concat().len() / frames.len()).abs_diff(mean_bytes) < 4, "{case:?}");
            // These bytes are the addresses and ports, so the two directions of a flow count separately.
            assert_eq!(frames.iter().map(|frame| &frame[26..38]).collect::<BTreeSet<_>>().len(), flows);
        }
    }

    #[test]
    fn ratios_pair_the_samples_of_a_round_and_are_checked_against_goals() {
        let mut rates = Rates::from([
            ((Case::Small, Switch::Vswitch), vec![8e6, 4e6, 6e6]),
            ((Case::Small, Switch::Ovs), vec![10e6, 5e6, 3e6]),
            ((Case::Latency, Switch::Dpdk), vec![2e6]),
        ]);
        let (table, missed) = ratios(&ONE_HOST, &rates);
        assert!(table.to_markdown().ends_with("| 0.8 (0.8-2.0) | - | - | - |\n") && missed.0.len() == 1);
        assert!(table.to_markdown().starts_with("| Frame rate ratio, median of 3 | "));
        assert!(medians(&ONE_HOST, &rates).to_markdown().ends_with("driver | - | - | - | - | 0.500 |\n"));
        rates.insert((Case::Small, Switch::Vswitch), vec![20e6, 10e6, 6e6]);
        assert!(ratios(&ONE_HOST, &rates).1.0.is_empty());
    }
}
