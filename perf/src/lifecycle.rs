//! Measures how long containers and labs take to start and to end, what `impair run` adds to a program, and what one more endpoint
//! costs.
//!
//! The cases take turns in each round, and each ratio compares two samples of the same round. `compare-builds` takes the same
//! samples of two builds.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::Context;
use clap::ValueEnum;
use vswitch_tests::host::TESTING;

use crate::builds::programs::Programs;
use crate::report::table::Table;
use crate::report::{number, publish};
use crate::stats::Summary;
use crate::{run, stop};
use commands::Runner;
use docker::{Docker, Driver};
use endpoints::Endpoints;

pub mod commands;
mod docker;
pub mod endpoints;
mod impair_run;
pub mod machine;
mod settle;

/// Default number of rounds. It is small, because a round takes seconds.
pub const ROUNDS: u32 = 5;

/// Default number of endpoints among which one more is added.
pub const ENDPOINTS: u32 = 1000;

/// Time for the kernel to remove the namespaces of a full cluster.
const TEARDOWN_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, clap::Args)]
pub struct Lifecycle {
    /// Measurements to take [default: run,containers,lab,impair-run]
    #[arg(long, value_delimiter = ',')]
    only: Vec<Task>,
    /// Number of rounds
    #[arg(long, default_value_t = ROUNDS, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Measure the CPU time for one more endpoint among this many [default with `--only endpoints`: 1000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=5000))]
    endpoints: Option<u32>,
    /// Directory in which the complete tables are stored for `publish`
    #[arg(long, default_value = "bench-out")]
    out: PathBuf,
    /// Directory that contains vswitchd, vswitchctl and vswitch-shim [default: the directory of vswitch-perf]
    #[arg(long)]
    bin_dir: Option<PathBuf>,
}

impl Lifecycle {
    /// Returns the selected tasks. The endpoints must be asked for, because the published figures come from [`crate::scale`].
    fn tasks(&self) -> Vec<Task> {
        let mut tasks = Task::value_variants().to_vec();
        if !self.only.is_empty() {
            tasks.retain(|task| self.only.contains(task));
        } else if self.endpoints.is_none() {
            tasks.retain(|task| *task != Task::Endpoints);
        }
        tasks
    }
}

/// A sequence of commands that yields one or more results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Task {
    /// `run --rm true`
    Run,
    /// Ten starts of a container, and `rm -f` of all ten
    Containers,
    /// `lab up` of 12 nodes and 32 links, a restart of the daemon, and `lab down`
    Lab,
    /// The time that `impair run` adds to `true`, for an ordinary user without a daemon
    ImpairRun,
    /// The CPU time for one more endpoint, on its own node and on a peer
    Endpoints,
}

/// A result, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Figure {
    RunTrue,
    Start,
    Remove,
    LabUp,
    LabDown,
    DaemonStart,
    Endpoint,
    PeerEndpoint,
}

impl Task {
    /// Takes a sample. A runner has no figures for `impair run`, which uses no daemon, or for the endpoints, which need a cluster.
    pub fn take(self, runner: &mut Runner) -> anyhow::Result<Vec<(Figure, f64)>> {
        match self {
            Task::Run => runner.run_true(),
            Task::Containers => runner.start_and_remove(),
            Task::Lab => runner.lab(),
            Task::ImpairRun | Task::Endpoints => Ok(Vec::new()),
        }
    }
}

impl Figure {
    pub fn task(self) -> Task {
        match self {
            Figure::RunTrue => Task::Run,
            Figure::Start | Figure::Remove => Task::Containers,
            Figure::LabUp | Figure::LabDown | Figure::DaemonStart => Task::Lab,
            Figure::Endpoint | Figure::PeerEndpoint => Task::Endpoints,
        }
    }

    fn title(self, endpoints: u32) -> String {
        match self {
            Figure::RunTrue => "`run --rm true`".into(),
            Figure::Start => "`run -d`".into(),
            Figure::Remove => "`rm -f` of ten containers".into(),
            Figure::LabUp => "`lab up` of 12 nodes and 32 links".into(),
            Figure::LabDown => "`lab down` of that lab".into(),
            Figure::DaemonStart => "The daemon's start under that lab".into(),
            Figure::Endpoint => format!("CPU time for one more endpoint among {endpoints}"),
            Figure::PeerEndpoint => "CPU time for that endpoint on a peer".into(),
        }
    }
}

/// A column of the tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Case {
    DockerBridge,
    DockerPlugin,
    Root,
    Rootless,
}

impl Case {
    fn title(self) -> &'static str {
        match self {
            Case::DockerBridge => "Docker with its bridge",
            Case::DockerPlugin => "Docker with vswitch",
            Case::Root => "Built-in runner, root",
            Case::Rootless => "Built-in runner, rootless",
        }
    }

    fn start(self, programs: &Programs) -> anyhow::Result<Runner> {
        match self {
            Case::DockerBridge => Runner::docker(Docker::start(Driver::Bridge, programs)?),
            Case::DockerPlugin => Runner::docker(Docker::start(Driver::Vswitch, programs)?),
            Case::Root | Case::Rootless => Runner::built_in(programs, self == Case::Rootless),
        }
    }
}

/// The samples of all cases, in the order in which they were taken.
#[derive(Default)]
struct Samples(BTreeMap<(Figure, Case), Vec<f64>>);

impl Samples {
    fn add(&mut self, case: Case, figures: Vec<(Figure, f64)>) {
        for (figure, value) in figures {
            self.0.entry((figure, case)).or_default().push(value);
        }
    }

    fn median(&self, figure: Figure, case: Case) -> Option<String> {
        Some(number::with_spread(&Summary::of(self.0.get(&(figure, case))?)?))
    }

    fn ratio(&self, figure: Figure, case: Case, baseline: Case) -> Option<String> {
        let ratios = Summary::of_ratios(self.0.get(&(figure, case))?, self.0.get(&(figure, baseline))?)?;
        Some(number::ratio(&ratios))
    }
}

/// Takes the measurements, and prints their tables as Markdown.
pub fn run(args: &Lifecycle) -> anyhow::Result<()> {
    let programs = Programs::find(args.bin_dir.as_deref())?;
    machine::check_harness()?;
    let tasks = args.tasks();
    let endpoints = args.endpoints.unwrap_or(ENDPOINTS);

    let mut samples = Samples::default();
    let mut versions = Vec::new();
    if tasks.iter().any(|task| matches!(task, Task::Run | Task::Containers | Task::Lab)) {
        versions = measure_commands(&tasks, args.rounds, &programs, &mut samples)?;
    }
    if tasks.contains(&Task::Endpoints) {
        measure_endpoints(endpoints, args.rounds, &programs, &mut samples)?;
    }

    let tables = [
        ("lifecycle-containers", containers_table(&samples, endpoints)),
        (
            "lifecycle-labs",
            runners_table(
                "Labs",
                &[Figure::LabUp, Figure::LabDown, Figure::DaemonStart],
                &samples,
                endpoints,
            ),
        ),
    ];
    for (name, table) in tables.iter().filter(|(_, table)| !table.is_empty()) {
        println!("{}", table.to_markdown());
        if args.only.is_empty() {
            publish::save_markdown(&table.to_markdown(), &args.out, name)?;
            publish::save_versions(versions.iter().cloned(), &args.out, name)?;
        }
    }

    if tasks.contains(&Task::Endpoints) {
        let table =
            runners_table("Endpoints", &[Figure::Endpoint, Figure::PeerEndpoint], &samples, endpoints);
        println!("{}", table.to_markdown());
    }

    // This comes last, so that the other tables are stored even if the programs lack the command.
    if tasks.contains(&Task::ImpairRun) {
        impair_run::run(&programs, args.rounds, &args.out)?;
    }
    Ok(())
}

/// Measures the tasks that need a runner, and returns the versions of the programs.
fn measure_commands(
    tasks: &[Task],
    rounds: u32,
    programs: &Programs,
    samples: &mut Samples,
) -> anyhow::Result<Vec<String>> {
    let mut runners = Vec::new();
    let mut versions = Vec::new();
    for case in cases(tasks) {
        eprintln!("setting up {}", case.title());
        let runner = case.start(programs).with_context(|| format!("cannot set up {}", case.title()))?;
        versions.push(match &runner {
            Runner::Docker(docker) => docker.version()?,
            Runner::BuiltIn(machine) => machine.run(&["vswitchd", "--version"])?.trim().to_owned(),
        });
        runners.push((case, runner));
    }

    for round in 0..rounds {
        eprintln!("round {} of {rounds}", round + 1);
        for task in tasks {
            for at in run::order(runners.len(), round as usize) {
                let (case, runner) = &mut runners[at];
                samples.add(*case, task.take(runner).context(case.title())?);
            }
        }
    }
    Ok(versions)
}

/// Returns the cases whose runners these tasks need.
fn cases(tasks: &[Task]) -> Vec<Case> {
    let mut cases = Vec::new();
    if tasks.contains(&Task::Run) || tasks.contains(&Task::Containers) {
        if Path::new(TESTING).exists() {
            cases.extend([Case::DockerBridge, Case::DockerPlugin]);
        } else {
            eprintln!("Docker is skipped: run `packaging/setup newer` to download it");
        }
    }

    cases.extend([Case::Root, Case::Rootless]);
    cases
}

fn measure_endpoints(
    endpoints: u32,
    rounds: u32,
    programs: &Programs,
    samples: &mut Samples,
) -> anyhow::Result<()> {
    let mut clusters = fill_clusters([(programs, false), (programs, true)], endpoints, rounds)?;

    for round in 0..rounds {
        for at in run::order(2, round as usize) {
            samples.add([Case::Root, Case::Rootless][at], clusters[at].take()?);
        }
    }
    remove_clusters(clusters)
}

/// Starts a cluster for each build and mode, and fills both at the same time. See [`Endpoints::fill`].
pub fn fill_clusters(
    [first, second]: [(&Programs, bool); 2],
    endpoints: u32,
    samples: u32,
) -> anyhow::Result<[Endpoints; 2]> {
    eprintln!("filling two clusters with about {endpoints} endpoints each");
    let mut clusters = [Endpoints::start(first.0, first.1)?, Endpoints::start(second.0, second.1)?];

    thread::scope(|scope| {
        let threads =
            clusters.each_mut().map(|cluster| scope.spawn(move || cluster.fill(endpoints, samples)));
        threads.into_iter().try_for_each(|thread| thread.join().ok().context("cannot add the endpoints")?)
    })?;

    clusters.iter().try_for_each(Endpoints::settle)?;
    Ok(clusters)
}

/// Tears down full clusters, and waits until the kernel has removed their namespaces.
pub fn remove_clusters(clusters: [Endpoints; 2]) -> anyhow::Result<()> {
    stop::check()?;
    drop(clusters);
    settle::settle_within(&[], TEARDOWN_MAX)
}

/// Builds the table of the commands that Docker has too. Only the plugin gets ratios, because the built-in runner does less.
fn containers_table(samples: &Samples, endpoints: u32) -> Table {
    let cases = [Case::DockerBridge, Case::DockerPlugin, Case::Root, Case::Rootless];
    let mut table = Table::new(["Containers"].into_iter().chain(cases.map(Case::title)));

    for figure in [Figure::RunTrue, Figure::Start, Figure::Remove] {
        let title = figure.title(endpoints);
        table.push_measured(format!("{title}, ms"), cases.map(|case| samples.median(figure, case)));

        let ratio = samples.ratio(figure, Case::DockerPlugin, Case::DockerBridge);
        table.push_measured(format!("{title} vs. Docker's bridge"), [None, ratio, None, None]);
    }
    table
}

/// Builds a table of figures that only the built-in runner has.
fn runners_table(title: &str, figures: &[Figure], samples: &Samples, endpoints: u32) -> Table {
    let mut table = Table::new([title, "Root", "Rootless"]);
    for &figure in figures {
        let medians = [Case::Root, Case::Rootless].map(|case| samples.median(figure, case));
        table.push_measured(format!("{}, ms", figure.title(endpoints)), medians);
    }
    table
}
