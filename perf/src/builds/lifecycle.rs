//! The rows that time the commands for containers and labs, and the cost of one more endpoint.
//!
//! Unlike the other rows, these use all CPUs, because a command may do its work in parallel. A sample takes up to seconds, so the
//! number of rounds is fixed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::Context;
use clap::ValueEnum;

use super::estimate::{Pair, Round};
use super::programs::Programs;
use crate::lifecycle::commands::Runner;
use crate::lifecycle::{self, Figure, Task};
use crate::run;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Row {
    /// `run --rm true`
    RunRm,
    /// `rm -f` of ten containers
    RmTen,
    /// `lab up` of 12 nodes and 32 links
    LabUp,
    /// `lab down` of that lab
    LabDown,
    /// The daemon's start under that lab
    DaemonStart,
    /// CPU time for one more endpoint on its own node
    EndpointOwn,
    /// CPU time for one more endpoint on a peer
    EndpointPeer,
    /// run-rm in rootless mode
    RunRmRootless,
    /// rm-ten in rootless mode
    RmTenRootless,
    /// lab-up in rootless mode
    LabUpRootless,
    /// lab-down in rootless mode
    LabDownRootless,
    /// daemon-start in rootless mode
    DaemonStartRootless,
    /// endpoint-own in rootless mode
    EndpointOwnRootless,
    /// endpoint-peer in rootless mode
    EndpointPeerRootless,
}

impl Row {
    fn figure(self) -> Figure {
        match self {
            Row::RunRm | Row::RunRmRootless => Figure::RunTrue,
            Row::RmTen | Row::RmTenRootless => Figure::Remove,
            Row::LabUp | Row::LabUpRootless => Figure::LabUp,
            Row::LabDown | Row::LabDownRootless => Figure::LabDown,
            Row::DaemonStart | Row::DaemonStartRootless => Figure::DaemonStart,
            Row::EndpointOwn | Row::EndpointOwnRootless => Figure::Endpoint,
            Row::EndpointPeer | Row::EndpointPeerRootless => Figure::PeerEndpoint,
        }
    }

    fn is_rootless(self) -> bool {
        self >= Row::RunRmRootless
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no row is hidden").get_name())
    }
}

/// The rounds of each row. Their rates are the reciprocals of milliseconds.
pub type Rows = BTreeMap<Row, Vec<Round>>;

/// The measurement of the selected rows, either with root or without.
struct Measurement<'a> {
    builds: &'a [Programs; 2],
    is_rootless: bool,
    rounds: usize,
    rows: &'a mut Rows,
}

/// Measures the selected rows on the earlier and the later build.
pub fn measure(
    selected: &[Row],
    builds: &[Programs; 2],
    rounds: u32,
    endpoints: u32,
) -> anyhow::Result<Rows> {
    let rounds = rounds as usize;
    let mut rows = Rows::from_iter(selected.iter().map(|row| (*row, vec![Round::new(); rounds])));
    if !rows.is_empty() {
        lifecycle::machine::check_harness()?;
    }

    for is_rootless in [false, true] {
        let of_mode = selected.iter().filter(|row| row.is_rootless() == is_rootless);
        let mut tasks = BTreeSet::from_iter(of_mode.map(|row| row.figure().task()));
        let has_endpoints = tasks.remove(&Task::Endpoints);

        let mut measurement = Measurement { builds, is_rootless, rounds, rows: &mut rows };
        if !tasks.is_empty() {
            measurement.time_commands(&tasks)?;
        }
        if has_endpoints {
            measurement.add_endpoints(endpoints)?;
        }
    }
    Ok(rows)
}

fn pairs_per_round(task: Task) -> u32 {
    match task {
        Task::Run | Task::ImpairRun => 5,
        Task::Endpoints => 2,
        Task::Containers | Task::Lab => 1,
    }
}

impl Measurement<'_> {
    /// Measures the tasks on new daemons in each round.
    fn time_commands(&mut self, tasks: &BTreeSet<Task>) -> anyhow::Result<()> {
        for round in 0..self.rounds {
            let mut runners = BTreeMap::new();
            for build in run::order(2, round) {
                let programs = &self.builds[build];
                let runner = Runner::built_in(programs, self.is_rootless)
                    .with_context(|| format!("cannot start the daemon in {}", programs.dir().display()))?;
                runners.insert(build, runner);
            }

            for task in tasks {
                self.take_round(*task, round, |build| {
                    task.take(runners.get_mut(&build).expect("both builds have a runner"))
                })?;
            }
        }
        Ok(())
    }

    /// Measures the cost of an endpoint. All rounds share their daemons, because filling a cluster takes long.
    fn add_endpoints(&mut self, endpoints: u32) -> anyhow::Result<()> {
        let samples = self.rounds as u32 * pairs_per_round(Task::Endpoints);
        let builds = self.builds.each_ref().map(|programs| (programs, self.is_rootless));
        let mut clusters = lifecycle::fill_clusters(builds, endpoints, samples)?;

        for round in 0..self.rounds {
            self.take_round(Task::Endpoints, round, |build| clusters[build].take())?;
        }
        lifecycle::remove_clusters(clusters)
    }

    /// Takes one round of a task. `take` samples the build with the given index.
    fn take_round(
        &mut self,
        task: Task,
        round: usize,
        mut take: impl FnMut(usize) -> anyhow::Result<Vec<(Figure, f64)>>,
    ) -> anyhow::Result<()> {
        for _ in 0..pairs_per_round(task) {
            let mut times_ms = [BTreeMap::new(), BTreeMap::new()];
            for build in run::order(2, round) {
                let dir = self.builds[build].dir().display();
                times_ms[build].extend(take(build).with_context(|| format!("cannot measure {dir}"))?);
            }

            for (row, rounds) in self.rows.iter_mut() {
                if row.is_rootless() == self.is_rootless && row.figure().task() == task {
                    let [before_ms, after_ms] = times_ms.each_ref().map(|times_ms| times_ms[&row.figure()]);
                    eprintln!("round {}, {row}: {:.2}", round + 1, after_ms / before_ms);
                    rounds[round].push(Pair { before: before_ms.recip(), after: after_ms.recip() });
                }
            }
        }
        Ok(())
    }
}
