//! Measures how much a packet capture slows down the captured containers.
//!
//! One TCP stream runs between two containers. Samples with and without a capture alternate, so that drift in the machine's speed
//! affects both equally.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};
use vswitch_tests::process::Process;
use vswitch_tests::wait::eventually;
use vswitch_tests::{Endpoint, Host, Lab};

use crate::fairness::stream;
use crate::goals::MissedGoals;
use crate::metric::Better;
use crate::report::table::Table;
use crate::report::{number, publish};
use crate::stats::Summary;

const NETWORK: &str = "bridge";

/// Interface types to measure, each with its label and its vswitchd flag.
const KINDS: [(&str, &str); 2] = [("vswitch", "--ports=veth"), ("vswitch TAP", "--ports=tap")];

/// Delay after a capture starts or stops, before the next sample.
const PAUSE: Duration = Duration::from_millis(200);

/// Minimum fraction of the throughput that must remain during a capture.
const GOAL: f64 = 0.5;

#[derive(Debug, Clone, clap::Args)]
pub struct Captures {
    /// Duration of each sample, in seconds
    #[arg(long, value_name = "S", default_value_t = 1.0)]
    seconds: f64,
    /// Number of samples per result
    #[arg(long, default_value_t = crate::stats::PUBLISHED_ROUNDS, value_parser = clap::value_parser!(u32).range(1..=100))]
    repeats: u32,
    /// Directory in which the results are stored for `publish`
    #[arg(long, default_value = "bench-out")]
    out: PathBuf,
}

/// Throughput samples for one interface type, in Gbit/s.
#[derive(Debug, Default)]
struct Throughputs {
    without: Vec<f64>,
    beside: Vec<f64>,
}

/// Measures and prints the fraction of the throughput that remains during a capture, for each interface type.
pub fn run(args: &Captures) -> anyhow::Result<()> {
    let labs = KINDS.map(|(_, option)| Lab::with(Host::new(), &[option]));
    for lab in &labs {
        ["a", "b"].into_iter().for_each(|name| _ = Endpoint::run(lab, name, NETWORK));
    }

    let mut samples = KINDS.map(|_| Throughputs::default());
    let duration = Duration::from_secs_f64(args.seconds);
    for round in 0..args.repeats {
        for (lab, samples) in labs.iter().zip(&mut samples) {
            let ends = || (Endpoint::new(lab, "a", NETWORK), Endpoint::new(lab, "b", NETWORK));
            // Alternate which of the two samples is taken first.
            for is_captured in [round % 2 == 0, round % 2 != 0] {
                let capture = is_captured.then(|| begin(lab));
                thread::sleep(PAUSE);
                let measured = stream(ends(), duration)?;
                if is_captured { &mut samples.beside } else { &mut samples.without }.push(measured);
                capture.map_or(Ok(()), end)?;
            }
        }
    }

    let mut table = Table::new(["Switch", "Relative throughput during a capture"]);
    let mut missed = MissedGoals::default();
    for ((name, _), samples) in KINDS.iter().zip(&samples) {
        let ratios: Vec<f64> =
            samples.beside.iter().zip(&samples.without).map(|(with, without)| with / without).collect();
        let ratio = Summary::of(&ratios).context("there are no samples")?;
        missed.check(name, ratio.median, Better::Higher, GOAL);
        table.push([(*name).into(), number::ratio(&ratio)]);
    }

    missed.warn();
    publish::save(&table, &args.out, "captures")
}

/// Counts the packet sockets in container `b`.
fn packet_sockets(lab: &Lab) -> usize {
    lab.exec_ok("b", &["cat", "/proc/net/packet"]).lines().count()
}

/// Starts capturing complete frames from all containers, and discards the output.
fn begin(lab: &Lab) -> Process {
    let before = packet_sockets(lab);
    let capture = Process::spawn(lab, &["vswitchctl", "capture", NETWORK, "-w", "/dev/null"]);
    eventually("the capture has started", || {
        ensure!(packet_sockets(lab) > before, "{}", capture.output());
        Ok(())
    });
    capture
}

/// Stops a capture, and fails if it exited with an error or captured nothing.
fn end(mut capture: Process) -> anyhow::Result<()> {
    capture.signal("INT");
    let code = capture.wait();
    ensure!(code == 0 && !capture.output().contains(" 0 frames"), "the capture failed: {}", capture.output());
    Ok(())
}
