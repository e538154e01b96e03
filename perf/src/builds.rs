//! Compares the speed of two builds of vswitch, precisely enough to notice a loss of 10% within two minutes.
//!
//! Each source of noise has its own remedy:
//!
//! - The machine's speed drifts. The builds therefore take turns in very short samples, and each ratio compares a *pair* of
//!   adjacent samples.
//! - The scheduler's placement of threads matters more than most changes to the code. Everything therefore runs on one CPU, which
//!   shows the cost of a path, but not a loss of parallelism.
//! - A daemon can be a few percent faster than its twin for as long as it runs. Each *round* therefore starts new daemons, and the
//!   [`estimate`] takes its confidence interval from the differences between rounds.
//!
//! The rows of [`lifecycle`] take much longer, and are measured only on request.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context;

use crate::compare::Judgement;
use crate::lab::process;
use crate::lifecycle::{ENDPOINTS, ROUNDS};
use crate::peers::need_program;
use crate::report::number;
use crate::report::table::Table;
use crate::stats::Summary;
use crate::{closeness, run, stop};
use estimate::{Estimate, Pair, Round};
use programs::{Copies, Programs};
use row::{Row, Topology};
use selection::Selection;
use testbed::Testbed;

mod estimate;
mod guest;
mod lifecycle;
pub mod programs;
mod row;
mod selection;
mod testbed;
pub mod traffic;

/// In each round, a row is measured for this long, and then until it has [`PAIRS`] pairs or [`ROUND_MAX`] has passed.
const ROUND_MIN: Duration = Duration::from_millis(250);
const ROUND_MAX: Duration = Duration::from_secs(2);
const PAIRS: usize = 40;

/// The unit of the rows that show times instead of rates. Their ratios are below 1 if the later build is faster.
const TIME_UNIT: &str = "ms";

#[derive(Debug, Clone, clap::Args)]
pub struct Builds {
    /// Directory that contains vswitchd, vswitchctl and vswitch-shim of the earlier build
    before: PathBuf,
    /// Directory that contains the programs of the later build [default: the directory of vswitch-perf]
    after: Option<PathBuf>,
    /// Rows to measure, separated by commas [default: all but the lifecycle rows, which take about four minutes]
    #[arg(long, value_name = "ROWS", value_delimiter = ',', value_parser = Selection::parser())]
    only: Vec<Selection>,
    /// Difference in percent that still counts as the same speed
    #[arg(long, value_name = "PERCENT", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=40))]
    tolerance: u32,
    /// Time limit, except for the lifecycle rows; rows that are undecided by then are reported as unclear
    #[arg(long, value_name = "S", default_value_t = 110, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Measure each row in exactly this many rounds, instead of stopping once it is decided [default for the lifecycle rows: 5]
    #[arg(long, value_name = "N", conflicts_with = "seconds", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: Option<u32>,
    /// Number of endpoints among which the endpoint rows add one more
    #[arg(long, value_name = "N", default_value_t = ENDPOINTS, value_parser = clap::value_parser!(u32).range(1..=5000))]
    endpoints: u32,
}

/// A comparison in progress.
struct Comparison<'a> {
    args: &'a Builds,
    /// The earlier and the later build.
    builds: [Programs; 2],
    rows: BTreeMap<Row, Vec<Round>>,
    lifecycle_rows: lifecycle::Rows,
}

/// Measures both builds and prints the table. Returns false if any row is worse.
pub fn run(args: &Builds) -> anyhow::Result<bool> {
    let builds = [Programs::find(Some(&args.before))?, Programs::find(args.after.as_deref())?];
    let (rows, lifecycle_rows) = selection::rows(&args.only);
    let rows = rows.into_iter().map(|row| (row, Vec::new())).collect();

    let mut comparison = Comparison { args, builds, rows, lifecycle_rows: BTreeMap::new() };
    let measured = comparison.measure_lifecycle(&lifecycle_rows).and_then(|()| comparison.measure());

    // After Ctrl-C, report the signal instead of the step that it interrupted.
    stop::check()?;
    measured?;
    Ok(comparison.report())
}

/// Moves the main thread, and therefore every process that it starts, to one CPU.
fn use_one_cpu() -> anyhow::Result<()> {
    // The first CPU usually handles the most interrupts.
    let cpu = closeness::cpus().pop().context("cannot find out which CPUs are available")?;
    closeness::bind(cpu).with_context(|| format!("cannot move to CPU {cpu}"))?;

    // Without SCHED_BATCH, a worker would preempt the sender after each frame, and context switches would dominate the samples.
    let mut command = Command::new(need_program("chrt", "util-linux")?);
    command.args(["--batch", "--pid", "0", &std::process::id().to_string()]);
    process::run(command, process::SHORT)?;
    Ok(())
}

impl Comparison<'_> {
    /// Measures the rows that need all CPUs.
    fn measure_lifecycle(&mut self, rows: &[lifecycle::Row]) -> anyhow::Result<()> {
        let rounds = self.args.rounds.unwrap_or(ROUNDS);
        self.lifecycle_rows = lifecycle::measure(rows, &self.builds, rounds, self.args.endpoints)?;
        Ok(())
    }

    /// Takes rounds until every row is finished or the time is up. The first round is always completed.
    fn measure(&mut self) -> anyhow::Result<()> {
        use_one_cpu()?;

        let deadline = Instant::now() + Duration::from_secs(self.args.seconds);

        for round in 0.. {
            let topologies: BTreeSet<Topology> = self.unfinished().map(Row::topology).collect();
            if topologies.is_empty() {
                break;
            }

            let copies = [self.builds[0].copy()?, self.builds[1].copy()?];
            for topology in topologies {
                if round > 0 && self.args.rounds.is_none() && Instant::now() >= deadline {
                    return Ok(());
                }
                self.take_round(topology, round, &copies)?;
            }
        }
        Ok(())
    }

    fn unfinished(&self) -> impl Iterator<Item = Row> {
        self.rows.iter().filter(|(_, rounds)| !self.is_finished(rounds)).map(|(row, _)| *row)
    }

    fn is_finished(&self, rounds: &[Round]) -> bool {
        match self.args.rounds {
            Some(count) => rounds.len() >= count as usize,
            None => self.judge(rounds) != Judgement::Unclear,
        }
    }

    fn judge(&self, rounds: &[Round]) -> Judgement {
        let tolerance = f64::from(self.args.tolerance) / 100.0;
        Estimate::of(rounds).map_or(Judgement::Unclear, |estimate| estimate.judge(tolerance))
    }

    /// Starts new daemons of both builds, and measures the topology's unfinished rows on them.
    fn take_round(&mut self, topology: Topology, round: usize, copies: &[Copies; 2]) -> anyhow::Result<()> {
        let rows: Vec<Row> = self.unfinished().filter(|row| row.topology() == topology).collect();

        // The builds take turns to be started and sampled first, which can make a difference of several percent.
        let mut testbeds = Vec::new();
        for build in run::order(2, round) {
            let dir = self.builds[build].dir().display();
            let testbed = Testbed::start(topology, &copies[build].setting)
                .with_context(|| format!("cannot set up {} with {dir}", rows[0]))?;
            testbeds.push((build, testbed));
        }

        for row in rows {
            let pairs = take_pairs(row, &testbeds).with_context(|| format!("cannot measure {row}"))?;
            if let Some(ratios) = estimate::ratios(&pairs) {
                eprintln!("round {}, {row}: {:.2}", round + 1, ratios.median);
            }
            self.rows.entry(row).or_default().push(pairs);
        }
        Ok(())
    }

    /// Prints the results, and returns false if any row is worse.
    fn report(&self) -> bool {
        let mut table =
            Table::new(["row", "unit", "before", "after", "ratio", "95% interval", "rounds", "judgement"])
                .with_text_columns(2);
        let mut judgements = Vec::new();

        let rates = self.rows.iter().map(|(row, rounds)| (row.to_string(), row.unit(), rounds));
        let times = self.lifecycle_rows.iter().map(|(row, rounds)| (row.to_string(), TIME_UNIT, rounds));
        for (name, unit, rounds) in rates.chain(times) {
            let Some(estimate) = Estimate::of(rounds) else { continue };
            let judgement = self.judge(rounds);
            let shown = if unit == TIME_UNIT { f64::recip } else { std::convert::identity };

            let interval = estimate.interval().map(|(low, high)| (shown(low), shown(high)));
            table.push([
                name,
                unit.to_owned(),
                median(rounds, |pair| shown(pair.before)),
                median(rounds, |pair| shown(pair.after)),
                format!("{:.2}", shown(estimate.ratio)),
                interval.map_or("-".into(), |(a, b)| format!("{:.2}-{:.2}", a.min(b), a.max(b))),
                rounds.len().to_string(),
                judgement.to_string(),
            ]);
            judgements.push(judgement);
        }

        let counts = [Judgement::Better, Judgement::Worse, Judgement::Same, Judgement::Unclear]
            .map(|kind| format!("{} {kind}", judgements.iter().filter(|each| **each == kind).count()));
        println!("{}\n{}", table.to_terminal(), counts.join(", "));
        if judgements.contains(&Judgement::Unclear) {
            eprintln!(
                "warning: an unclear row may hide a loss; give it more rounds with --only and --rounds"
            );
        }

        !judgements.contains(&Judgement::Worse)
    }
}

/// Takes one round of a row. Each testbed comes with the index of its build.
fn take_pairs(row: Row, testbeds: &[(usize, Testbed)]) -> anyhow::Result<Round> {
    let mut samplers = Vec::new();
    for (build, testbed) in testbeds {
        let mut sampler = testbed.sampler(row)?;
        // The first sample pays for page faults and for TCP's slow start.
        sampler()?;
        samplers.push((*build, sampler));
    }

    // A build never has two samples in a row, because the second would find warmer caches.
    let start = Instant::now();
    let mut pairs = Round::new();
    while !is_complete(&pairs, start.elapsed()) {
        stop::check()?;

        let mut rates = [0.0; 2];
        for (build, sampler) in &mut samplers {
            rates[*build] = sampler()?;
        }
        pairs.push(Pair { before: rates[0], after: rates[1] });
    }
    Ok(pairs)
}

fn is_complete(pairs: &[Pair], elapsed: Duration) -> bool {
    let duration = if pairs.len() < PAIRS { ROUND_MAX } else { ROUND_MIN };
    !pairs.is_empty() && elapsed >= duration
}

fn median(rounds: &[Round], value: impl Fn(&Pair) -> f64) -> String {
    let values: Vec<f64> = rounds.iter().flatten().map(value).collect();
    Summary::of(&values).map_or("-".into(), |values| number::short(values.median))
}
