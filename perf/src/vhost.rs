//! Compares vswitch's vhost-user ports with Open vSwitch with DPDK, and with DPDK's own vhost driver.
//!
//! testpmd runs on one CPU and is connected to two ports of a switch, which runs on another CPU. It sends each frame that it
//! receives back into the port that the frame first came from, so a fixed set of frames circulates as fast as the two can move
//! them. After each sample, the frames are taken out and compared with those that were put in.
//!
//! The switches take turns, and each ratio compares two samples of the same round. A switch is suspended outside of its turn,
//! because DPDK polls even when it is idle.

use std::collections::BTreeMap;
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
use crate::record::Record;
use crate::report::table::Table;
use crate::report::{number, publish};
use crate::results::Suite;
use crate::run;
use crate::stats::Summary;
use switches::{GUESTS, Rig, Setup, Switch};

mod switches;
mod testpmd;

/// Number of frames that circulate in each direction. All of them fit into one ring, so a switch has no reason to drop any.
const FRAMES: u16 = 500;

/// The switches that vswitch is compared with, each with the minimum ratio of the frame rates for 64 and for 1500 bytes.
const BASELINES: [(Switch, [f64; 2]); 2] = [(Switch::Ovs, [0.7, 0.9]), (Switch::Dpdk, [0.5, 0.6])];

#[derive(Debug, Clone, clap::Args)]
pub struct Vhost {
    /// Switches to measure [default: all]
    #[arg(long, value_delimiter = ',')]
    peers: Vec<Switch>,
    /// Measurements to take [default: all]
    #[arg(long, value_delimiter = ',')]
    only: Vec<Case>,
    /// Number of samples per result
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Duration of each sample, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 300, value_parser = clap::value_parser!(u64).range(50..=60_000))]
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
    /// Directory into which the packages of DPDK and Open vSwitch with DPDK were unpacked
    #[arg(long, value_name = "DIR", default_value = dpdk::ROOT)]
    dpdk_root: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Case {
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
            Case::Latency => "Latency of a single frame",
        }
    }

    fn is_large(self) -> bool {
        matches!(self, Case::Large | Case::LargeFlows)
    }

    /// Converts frames per second to the case's result, and returns it with its unit.
    fn result(self, frames_per_s: f64) -> (f64, &'static str) {
        if self == Case::Latency { (1e6 / frames_per_s, "µs") } else { (frames_per_s / 1e6, "Mpps") }
    }

    /// Builds the UDP frames that one of the two guests sends to the other.
    fn frames(self, from: usize) -> Vec<Vec<u8>> {
        let ((gateway, source), (container, destination)) = (GUESTS[from], GUESTS[1 - from]);
        let ends = Envelope { gateway, container, source: source.into(), destination: destination.into() };
        let frame = |n: u16| {
            let flow = if matches!(self, Case::SmallFlows | Case::LargeFlows) { n } else { 0 };
            let mut raw = vec![n as u8; vnet_hdr::HEADER_BYTES + if self.is_large() { 1500 } else { 64 }];
            let transport_bytes = raw.len() - ends.transport_at();
            ends.write(&mut raw, PROTOCOL_UDP, HOPS, transport_bytes);
            let (header, payload) = raw[ends.transport_at()..].split_at_mut(UDP_HEADER_BYTES);
            header.copy_from_slice(
                &Ports { source: 10_000 + flow, destination: 10_000 }.header(&ends, payload),
            );
            raw.split_off(vnet_hdr::HEADER_BYTES)
        };
        let count = if self == Case::Latency { u16::from(from == 0) } else { FRAMES };
        (0..count).map(frame).collect()
    }
}

/// The frames per second of each round.
type Rates = BTreeMap<(Case, Switch), Vec<f64>>;

/// Measures the switches and prints the tables as Markdown. Returns whether every ratio met its goal.
pub fn run(args: &Vhost) -> anyhow::Result<bool> {
    let setting = run::setting(args.bin_dir.as_deref())?;
    let cpus = *closeness::cpus().first_chunk().context("this benchmark needs two CPUs")?;
    let setup = Setup { setting, dpdk: Dpdk::find(&args.dpdk_root)?, cpus };
    let mut record = Record::begin(Suite::Quick, args.out.join("vhost.json"))?;
    let mut rigs = Vec::new();
    for switch in selected(&args.peers) {
        eprintln!("setting up {}", switch.title());
        rigs.push(Rig::start(switch, &setup).with_context(|| format!("cannot set up {}", switch.title()))?);
    }
    let rates = measure(args, &mut rigs, &mut record.taking)?;
    record.save()?;

    let (ratios, meets_goals) = ratios(&rates);
    let tables = [ratios, medians(&rates)].into_iter().filter(|table| !table.is_empty());
    let versions = rigs.iter().filter_map(|rig| rig.version.clone()).collect();
    let text = tables.map(|table| table.to_markdown() + "\n").collect::<String>()
        + &publish::machine_with(&record.results.machine, versions);
    print!("{text}");
    publish::save_markdown(&text, &args.out, "vhost")?;
    Ok(meets_goals)
}

/// Returns the values that a flag names, or all values if it names none.
fn selected<T: ValueEnum + PartialEq>(named: &[T]) -> Vec<T> {
    T::value_variants().iter().filter(|value| named.is_empty() || named.contains(value)).cloned().collect()
}

fn measure(args: &Vhost, rigs: &mut [Rig], taking: &mut Taking) -> anyhow::Result<Rates> {
    let mut rates = Rates::new();
    for round in 1..=args.rounds {
        for case in selected(&args.only) {
            let frames = [case.frames(0), case.frames(1)];
            let mut taken = BTreeMap::new();
            let mut take = || {
                for at in run::order(rigs.len(), round as usize) {
                    let switch = rigs[at].switch;
                    let rate = rigs[at].circulate(&frames, Duration::from_millis(args.milliseconds));
                    let rate = rate.with_context(|| format!("{}, {}", switch.title(), case.title()))?;
                    ensure!(rate > 0.0, "{}, {}: the frames did not circulate", switch.title(), case.title());
                    taken.insert(switch, rate);
                }
                Ok(())
            };
            if args.no_wait { take() } else { taking.take(|_| take()) }?;
            eprint!("round {round} of {}, {}:", args.rounds, case.title());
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

/// Builds the table of frame rate ratios, and returns whether all measured ratios meet their goals.
fn ratios(rates: &Rates) -> (Table, bool) {
    let titles = BASELINES.map(|(baseline, _)| format!("vswitch to {}", baseline.title()));
    let mut table = Table::new(["Frame rate ratio".to_owned()].into_iter().chain(titles));
    let mut meets_goals = true;
    for &case in Case::value_variants().iter().filter(|case| **case != Case::Latency) {
        let cells = BASELINES.map(|(baseline, goals)| {
            let pairs = rates.get(&(case, Switch::Vswitch))?.iter().zip(rates.get(&(case, baseline))?);
            let ratio = Summary::of(&pairs.map(|(ours, theirs)| ours / theirs).collect::<Vec<_>>())?;
            let goal = goals[usize::from(case.is_large())];
            meets_goals &= ratio.median >= goal;
            Some(number::ratio_with_goal(&ratio, goal))
        });
        push_row(&mut table, case.title().into(), &cells);
    }
    (table, meets_goals)
}

/// Builds the table of frame rates and latencies, with a column for each switch.
fn medians(rates: &Rates) -> Table {
    let switches = Switch::value_variants();
    let mut table =
        Table::new(["Measurement"].into_iter().chain(switches.iter().map(|switch| switch.title())));
    for &case in Case::value_variants() {
        let cell = |switch: &Switch| {
            let results: Vec<f64> =
                rates.get(&(case, *switch))?.iter().map(|rate| case.result(*rate).0).collect();
            Some(number::with_spread(&Summary::of(&results)?))
        };
        let title = format!("{}, {}", case.title(), case.result(1.0).1);
        push_row(&mut table, title, &switches.iter().map(cell).collect::<Vec<_>>());
    }
    table
}

/// Appends a row, unless none of its cells was measured.
fn push_row(table: &mut Table, title: String, cells: &[Option<String>]) {
    if cells.iter().any(Option::is_some) {
        table.push(
            [title.as_str()].into_iter().chain(cells.iter().map(|cell| cell.as_deref().unwrap_or("-"))),
        );
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn frames_have_the_stated_sizes_and_flows() {
        let expected = [(1000, 64, 2), (1000, 64, 1000), (1000, 1500, 2), (1000, 1500, 1000), (1, 64, 1)];
        for (case, (count, bytes, flows)) in Case::value_variants().iter().zip(expected) {
            let frames = [case.frames(0), case.frames(1)].concat();
            assert!(frames.len() == count && frames.iter().all(|frame| frame.len() == bytes), "{case:?}");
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
        let (table, meets_goals) = ratios(&rates);
        assert!(
            table.to_markdown().ends_with("| 64 bytes, 1 flow | 0.80 (0.80-2.00) | - |\n") && meets_goals
        );
        assert!(medians(&rates).to_markdown().ends_with("single frame, µs | - | - | 0.500 |\n"));
        rates.extend([((Case::Large, Switch::Vswitch), vec![4e6]), ((Case::Large, Switch::Ovs), vec![5e6])]);
        let (table, meets_goals) = ratios(&rates);
        assert!(table.to_markdown().contains("(goal of 0.9 missed)") && !meets_goals);
    }
}
