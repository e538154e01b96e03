//! Formats the cluster results as tables of medians and spreads.

use crate::report::number;
use crate::report::table::Table;
use crate::results::{Key, Results};

pub fn terminal(results: &Results) -> String {
    let mut text = plain(results).to_terminal();
    let sizes = sizes(results);
    if !sizes.is_empty() {
        text = text + "\n" + &sizes.to_terminal();
    }
    text
}

/// Builds the table of metrics that do not depend on the number of hosts.
pub fn plain(results: &Results) -> Table {
    let mut table = Table::new(["Measurement", "Median (spread)"]);
    for key in results.series.iter().map(|series| series.key).filter(|key| key.at.is_none()) {
        if let Some(summary) = results.summary(key) {
            table.push([key.metric.spec().title_with_unit(), number::with_spread(&summary)]);
        }
    }
    table
}

/// Builds a table with a row for each metric and a column for each cluster size.
pub fn sizes(results: &Results) -> Table {
    let mut keys: Vec<Key> =
        results.series.iter().map(|series| series.key).filter(|key| key.at.is_some()).collect();
    keys.dedup_by_key(|key| key.metric);
    let hosts = keys.first().map(|key| results.sizes(key.metric)).unwrap_or_default();
    let names = hosts.iter().map(|hosts| format!("{hosts} hosts"));
    let mut table = Table::new([String::from("Measurement")].into_iter().chain(names));
    for key in keys {
        let cells = hosts.iter().map(|hosts| {
            let summary = results.summary(Key { at: Some(*hosts), ..key });
            summary.map_or(String::from("-"), |summary| number::short(summary.median))
        });
        table.push([key.metric.spec().title_with_unit()].into_iter().chain(cells));
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metric::Metric;
    use crate::peers::PeerKind;
    use crate::results::tests::results;

    #[test]
    fn tables_have_medians_and_spreads() {
        let ours = PeerKind::Vswitch;
        let results = results(&[
            (Metric::LeaderMedian, ours, None, &[1.0, 2.0, 3.0]),
            (Metric::ManyRate, ours, None, &[1500.0, 1900.0, 2500.0]),
            (Metric::LeaderP99, ours, None, &[4.0, 5.0, f64::NAN]),
            (Metric::Slowest, ours, Some(10), &[4.0]),
            (Metric::Slowest, ours, Some(200), &[1004.0]),
        ]);
        let text = plain(&results).to_markdown() + &sizes(&results).to_markdown();
        for part in [
            "| Write on the leader, 1 client: median, ms | 2.0 (1.0-3.0) |",
            "| Writes, 64 clients on 3 nodes, 1/s | 1900 (1500-2500) |",
            "| Write on the leader, 1 client: p99, ms | 4.5 (4.0-5.0) |",
            "| Measurement | 10 hosts | 200 hosts |",
            "| Time for a change to reach all hosts, worst of 50, ms simulated | 4.00 | 1004 |",
        ] {
            assert!(text.contains(part), "{part} is not in\n{text}");
        }
    }
}
