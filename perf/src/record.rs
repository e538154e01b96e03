//! Collects the results of a run in progress, and saves them to disk after each step.

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::closeness::Taking;
use crate::machine::{self, CpuTime};
use crate::results::{FORMAT, Results, Suite};
use crate::stop::Stopped;

/// Time over which the load of the machine is measured before the run.
const LOOK: Duration = Duration::from_secs(1);

/// Background CPU load, in percent, above which a warning about unreliable results is printed.
const BUSY_PERCENT_MAX: f64 = 10.0;

/// Results collected so far in the current run.
pub struct Record {
    pub results: Results,
    pub taking: Taking,
    pub started: Instant,
    file: PathBuf,
    cpu_before: CpuTime,
}

impl Record {
    /// Starts recording a run whose results will be saved to `file`.
    pub fn begin(suite: Suite, file: PathBuf) -> anyhow::Result<Record> {
        let started = Instant::now();
        let now = SystemTime::now();
        let machine = machine::describe(LOOK)?;
        if machine.busy_before_percent > BUSY_PERCENT_MAX {
            eprintln!(
                "warning: other processes use {:.0}% of the CPU time; the results will be unreliable",
                machine.busy_before_percent
            );
        }

        let results = Results {
            format: FORMAT,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            suite,
            started_unix_s: now.duration_since(UNIX_EPOCH)?.as_secs(),
            elapsed_s: 0,
            machine,
            peers: Vec::new(),
            series: Vec::new(),
            problems: Vec::new(),
        };
        Ok(Record { results, taking: Taking::new(), started, file, cpu_before: CpuTime::now()? })
    }

    /// Updates the results with the latest samples, and writes them to the file.
    pub fn save(&mut self) -> anyhow::Result<()> {
        let results = &mut self.results;
        results.series = self.taking.samples.series();
        results.machine.apart = self.taking.apart();
        results.machine.stolen_percent = CpuTime::now()?.since(&self.cpu_before).stolen_percent();
        results.elapsed_s = self.started.elapsed().as_secs();
        if results.series.is_empty() { Ok(()) } else { results.save(&self.file) }
    }

    /// Records a failed step as a problem, so that the run continues.
    ///
    /// # Errors
    /// Fails only if a signal stopped the run.
    pub fn note(&mut self, taken: anyhow::Result<()>, step: &str) -> anyhow::Result<()> {
        match taken {
            Err(error) if error.is::<Stopped>() => return Err(error),
            Err(error) => {
                let problem = format!("{step}: {error:#}");
                eprintln!("{problem}");
                self.results.problems.push(problem);
            }
            Ok(()) => {}
        }
        Ok(())
    }

    pub fn is_complete(&self) -> bool {
        self.results.problems.is_empty() && !self.results.series.is_empty()
    }
}
