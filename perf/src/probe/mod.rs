//! Hidden commands that the benchmark runs inside its namespaces: traffic generators and the bare forwarder. Each prints its
//! result as one line of JSON.

use std::io::Write;

use serde::Serialize;

pub mod bare;
pub mod blast;
pub mod ping;
pub mod serve;
pub mod visit;

/// Prints the result of a probe to stdout.
pub fn report(report: &impl Serialize) -> anyhow::Result<()> {
    let mut stdout = std::io::stdout();
    writeln!(stdout, "{}", serde_json::to_string(report)?)?;
    Ok(stdout.flush()?)
}
