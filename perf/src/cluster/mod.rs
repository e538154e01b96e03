//! Benchmarks of the replicated control plane, with three members in separate processes.
//!
//! Each member is another instance of this program (`member`). It runs the cluster's production code, with TLS over loopback and
//! a log on the disk under `--dir`. Members read commands from stdin and exit when it is closed, so that none of them outlives
//! the benchmark. To simulate a crash, a member is killed with SIGKILL.
//!
//! | Module | Measures |
//! | --- | --- |
//! | `commit` | Creating endpoints with one client and with 64 concurrent clients |
//! | `failover` | The time without a leader |
//! | `scale` | The cost of 10,000 endpoints on a node |
//! | `growth` | The traffic of a cluster of up to 1,024 hosts, in simulated time |

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::ValueEnum;

use crate::record::Record;
use crate::results::{Samples, Suite};
use crate::stop;

mod commit;
mod disk;
mod failover;
mod growth;
pub mod member;
mod members;
mod orders;
pub mod report;
mod scale;

#[derive(Debug, Clone, clap::Args)]
pub struct Cluster {
    #[arg(long, value_enum, default_value = "quick")]
    suite: Suite,
    /// Measurements to take, separated by commas [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    /// Output directory for cluster.json
    #[arg(long, default_value = "bench-out")]
    out: PathBuf,
    /// Directory for the members' logs, on the disk to be measured [default: the directory of --out]
    #[arg(long)]
    dir: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// Commit latency and throughput, with one client and with 64 concurrent clients
    Commit,
    /// Time until a new leader takes over after the old one was killed
    Failover,
    /// Memory use, restart time and snapshot size with 10,000 endpoints
    Scale,
    /// Control traffic in simulated clusters of up to 1,024 hosts
    Growth,
}

impl Cluster {
    /// Returns the arguments for a quick run of all cluster measurements.
    pub fn quick(out: &Path) -> Cluster {
        Cluster { suite: Suite::Quick, only: Vec::new(), out: out.to_owned(), dir: None }
    }
}

/// Runs the measurements and prints the results, even if interrupted by a signal. Returns whether every measurement succeeded.
pub fn run(args: &Cluster) -> anyhow::Result<bool> {
    let mut record = Record::begin(args.suite, args.out.join("cluster.json"))?;
    let measured = measure(args, &mut record);
    record.save()?;
    if !record.results.series.is_empty() {
        println!("{}", report::terminal(&record.results));
    }
    measured?;
    Ok(record.is_complete())
}

fn measure(args: &Cluster, record: &mut Record) -> anyhow::Result<()> {
    let cannot = || format!("cannot use the directory {}", args.out.display());
    fs::create_dir_all(&args.out).with_context(cannot)?;
    let dir = args.dir.as_deref().unwrap_or(&args.out);
    let is_chosen = |part: &Part| args.only.is_empty() || args.only.contains(part);
    let parts: Vec<Part> = Part::value_variants().iter().copied().filter(is_chosen).collect();
    for part in parts {
        let taken = take(part, args.suite, dir, &mut record.taking.samples);
        record.note(taken, &format!("{part:?}"))?;
        record.save()?;
    }
    Ok(())
}

fn take(part: Part, suite: Suite, dir: &Path, samples: &mut Samples) -> anyhow::Result<()> {
    stop::check()?;
    match part {
        Part::Commit => commit::measure(suite, dir, samples),
        Part::Failover => failover::measure(suite, dir, samples),
        Part::Scale => scale::measure(suite, dir, samples),
        Part::Growth => growth::measure(suite, samples),
    }
}
