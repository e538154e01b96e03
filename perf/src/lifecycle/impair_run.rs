//! Times what `vswitchctl impair run` adds to a program, for an ordinary user on a machine without a daemon.

use std::path::Path;

use anyhow::Context;
use vswitch_tests::Host;

use super::commands::time_ms;
use super::machine::Machine;
use crate::builds::programs::Programs;
use crate::report::table::Table;
use crate::report::{number, publish};
use crate::stats::Summary;

/// The name of the published table.
const TABLE: &str = "lifecycle-impair-run";

const COMMAND: [&str; 7] = ["vswitchctl", "impair", "run", "--delay", "1ms", "--", "true"];
const GOAL_MS: f64 = 150.0;

/// Takes the samples, prints the table, and stores it in the directory `out`.
pub fn run(programs: &Programs, rounds: u32, out: &Path) -> anyhow::Result<()> {
    let machine = Machine::standalone(Host::new(), programs, true)?;
    let sample = || {
        let plain_ms = time_ms(|| machine.run(&["true"]))?;
        let impaired_ms = time_ms(|| machine.run(&COMMAND))?;
        machine.settle()?;
        anyhow::Ok(impaired_ms - plain_ms)
    };

    // The first run pays for page faults.
    sample().context("cannot measure `impair run`")?;
    let samples = (0..rounds).map(|_| sample()).collect::<anyhow::Result<Vec<f64>>>()?;

    let added_ms = Summary::of(&samples).expect("there is at least one round");
    if added_ms.median >= GOAL_MS {
        eprintln!("warning: `impair run` adds {:.0} ms, but the goal is under {GOAL_MS} ms", added_ms.median);
    }

    let mut table = Table::new(["Without root or a daemon", "Time added to `true`, ms"]);
    table.push([format!("`{}`", COMMAND.join(" ")), number::with_spread(&added_ms)]);
    println!("{}", table.to_markdown());

    let version = machine.run(&["vswitchd", "--version"])?.trim().to_owned();
    publish::save_versions([version].into_iter(), out, TABLE)?;
    publish::save_markdown(&table.to_markdown(), out, TABLE)
}
