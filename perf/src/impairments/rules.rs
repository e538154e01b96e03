//! Measures the accuracy and the cost of rules for chosen destinations, among 50 containers that each have a rule for every other.

use std::time::Duration;

use vswitch_tests::Lab;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::impairment::Mesh;

use super::validation::stream_bytes_per_s;
use super::{median, shown};
use crate::report::table::Table;

const CONTAINERS: usize = 50;

/// Short samples are noisy, so each round takes several pairs of them.
const PAIRS_PER_ROUND: usize = 7;

pub fn measure(rounds: usize) -> anyhow::Result<Table> {
    let lab = Lab::new();
    let mesh = Mesh::new(&lab, CONTAINERS, Duration::from_millis(10));

    let mut errors_ms = Vec::new();
    for _ in 0..rounds {
        let late = mesh.exchange(Duration::from_micros(400));
        errors_ms.push(median(&late.iter().map(|late| late.as_secs_f64() * 1e3).collect::<Vec<f64>>())?);
    }

    // Both senders get the same rule, whose rate only the CPU limits. m0 keeps its other rules.
    lab.ok(&["impair", "rm", "m1:eth0", "m2:eth0"]);
    lab.ok(&["impair", "set", "m0:eth0", "m1:eth0", "--to=m2", "--rate=100gbit"]);
    let throughput = |sender| {
        let to = Endpoint::new(&lab, "m2", "mesh");
        let (sender, receiver) = Endpoint::new(&lab, sender, "mesh").connect(to, to.ip(false));
        stream_bytes_per_s(sender, receiver, [Duration::from_millis(100), Duration::from_millis(300)])
    };
    let mut ratios = Vec::new();
    for _ in 0..rounds * PAIRS_PER_ROUND {
        ratios.push(throughput("m0")? / throughput("m1")?);
    }

    let mut table =
        Table::new([format!("{CONTAINERS} containers with a rule for every other"), "Result".into()]);
    table.push(["Median delay above its setting, ms".into(), shown(&errors_ms)]);
    table.push([
        format!("One TCP stream with {} rules, relative to one rule", CONTAINERS - 1),
        shown(&ratios),
    ]);
    Ok(table)
}
