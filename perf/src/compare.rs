//! Compares two runs, taking the spread of both into account.
//!
//! A difference is significant if the spreads of the two runs do not overlap and the medians differ by at least [`NOTICEABLE`].
//! With five samples per run, the chance of a false positive is 1 in 126. With three samples, it is 1 in 10. A single sample has
//! no spread and is not evaluated.
//!
//! Overlapping spreads do not show that nothing changed. Two results are the same only if both spreads fit into [`SAME_WITHIN`].
#![deny(clippy::disallowed_methods)]

use std::fmt;

use crate::metric::Better;
use crate::report::number;
use crate::report::table::Table;
use crate::results::{Key, Results};
use crate::stats::Summary;

/// Minimum relative difference between two medians that is reported as a change.
const NOTICEABLE: f64 = 0.02;

/// Maximum width of two spreads together, relative to the earlier median, at which the results count as the same.
const SAME_WITHIN: f64 = 0.05;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Judgement {
    Better,
    Worse,
    Same,
    /// The samples vary too much to show a change or to rule one out.
    Unclear,
    /// The runs cannot be compared, because one of them has only a single sample.
    Unjudged,
}

impl fmt::Display for Judgement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Judgement::Better => "better",
            Judgement::Worse => "worse",
            Judgement::Same => "same",
            Judgement::Unclear => "unclear",
            Judgement::Unjudged => "one sample",
        })
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Row {
    pub key: Key,
    pub old: Summary,
    pub new: Summary,
    pub judgement: Judgement,
}

/// Compares all metrics that both runs contain, in report order.
pub fn compare(old: &Results, new: &Results) -> Vec<Row> {
    let pairs = new.series.iter().filter_map(|series| {
        let key = series.key;
        Some((key, old.summary(key)?, Summary::of(&series.samples)?))
    });
    let mut rows: Vec<Row> = pairs
        .map(|(key, old, new)| Row { key, old, new, judgement: judge(key.metric.spec().better, &old, &new) })
        .collect();
    rows.sort_by_key(|row| row.key);
    rows
}

pub fn judge(better: Better, old: &Summary, new: &Summary) -> Judgement {
    if old.count < 2 || new.count < 2 {
        return Judgement::Unjudged;
    }
    let (old_low, old_high) = old.spread();
    let (new_low, new_high) = new.spread();
    let noticeable = (new.median - old.median).abs() >= NOTICEABLE * old.median.abs();
    let higher = new_low > old_high && noticeable;
    let lower = new_high < old_low && noticeable;
    let width = old_high.max(new_high) - old_low.min(new_low);

    match (higher, lower, better) {
        (true, _, Better::Higher) | (_, true, Better::Lower) => Judgement::Better,
        (true, _, Better::Lower) | (_, true, Better::Higher) => Judgement::Worse,
        _ if width <= SAME_WITHIN * old.median.abs() => Judgement::Same,
        _ => Judgement::Unclear,
    }
}

/// Formats the rows as a table.
pub fn table(rows: &[Row]) -> Table {
    let mut table = Table::new(["metric", "peer", "before", "after", "change", "judgement"]);
    for row in rows {
        table.push([
            format!("{}, {}", title(row.key), row.key.metric.spec().unit),
            row.key.peer.to_string(),
            number::with_spread(&row.old),
            number::with_spread(&row.new),
            change(row),
            row.judgement.to_string(),
        ]);
    }
    table
}

/// Builds the table of ratios between two versions that were measured in the same rounds.
pub fn ratios(old: &Results, new: &Results) -> Table {
    let mut table = Table::new(["Measurement", "Switch", "Ratio to the previous version"]);
    for series in &new.series {
        let key = series.key;
        let ratio = Summary::of_ratios(&series.samples, old.samples(key));
        let cell = ratio.as_ref().map_or_else(|| String::from("-"), number::ratio);
        let remark = if key.metric.spec().better == Better::Lower { " (lower is better)" } else { "" };
        table.push([title(key) + remark, key.peer.to_string(), cell]);
    }
    table
}

fn title(key: Key) -> String {
    let spec = key.metric.spec();
    match (key.at, spec.axis) {
        (Some(at), Some(axis)) => format!("{}, {at} {axis}", spec.title),
        _ => spec.title.into(),
    }
}

fn change(row: &Row) -> String {
    if row.old.median == 0.0 {
        return String::from("-");
    }
    format!("{:+.1}%", (row.new.median / row.old.median - 1.0) * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metric::Metric;
    use crate::peers::PeerKind;
    use crate::results::tests::results;

    fn judged(better: Better, old: &[f64], new: &[f64]) -> Judgement {
        judge(better, &Summary::of(old).unwrap(), &Summary::of(new).unwrap())
    }

    #[test]
    fn spreads_that_touch_are_not_a_difference() {
        assert_eq!(judged(Better::Higher, &[10.0, 11.0, 12.0], &[12.0, 13.0, 14.0]), Judgement::Unclear);
        assert_eq!(judged(Better::Higher, &[10.0, 11.0, 12.0], &[12.1, 13.0, 14.0]), Judgement::Better);
        assert_eq!(judged(Better::Higher, &[12.1, 13.0, 14.0], &[10.0, 11.0, 12.0]), Judgement::Worse);
    }

    #[test]
    fn results_are_the_same_only_if_their_spreads_rule_out_a_loss() {
        assert_eq!(judged(Better::Higher, &[90.0, 100.0, 110.0], &[81.0, 90.0, 99.0]), Judgement::Unclear);
        assert_eq!(judged(Better::Higher, &[90.0, 100.0, 110.0], &[90.0, 100.0, 110.0]), Judgement::Unclear);
        assert_eq!(judged(Better::Higher, &[99.0, 100.0, 102.0], &[98.0, 99.0, 101.0]), Judgement::Same);
        assert_eq!(judged(Better::Lower, &[0.0, 0.0], &[0.0, 0.0]), Judgement::Same);
    }

    #[test]
    fn the_direction_of_the_metric_decides() {
        assert_eq!(judged(Better::Lower, &[10.0, 11.0], &[20.0, 21.0]), Judgement::Worse);
        assert_eq!(judged(Better::Lower, &[20.0, 21.0], &[10.0, 11.0]), Judgement::Better);
    }

    #[test]
    fn small_changes_and_single_samples_are_not_a_difference() {
        assert_eq!(judged(Better::Higher, &[100.0, 100.1], &[101.0, 101.1]), Judgement::Same);
        assert_eq!(judged(Better::Higher, &[1.0], &[9.0, 9.1]), Judgement::Unjudged);
    }

    #[test]
    fn ratios_pair_the_samples_of_each_round() {
        let old = results(&[
            (Metric::TcpOne, PeerKind::Vswitch, None, &[10.0, 20.0, 5.0]),
            (Metric::TcpFour, PeerKind::Vswitch, None, &[10.0]),
            (Metric::Rate64Loss, PeerKind::Vswitch, None, &[0.0, 1.0]),
        ]);
        let new = results(&[
            (Metric::TcpOne, PeerKind::Vswitch, None, &[8.0, 16.0, 4.0]),
            (Metric::TcpFour, PeerKind::Vswitch, None, &[10.0, 11.0]),
            (Metric::Rate64Loss, PeerKind::Vswitch, None, &[0.0, 1.0]),
        ]);

        let text = ratios(&old, &new).to_markdown();
        assert!(text.contains("| TCP, 1 stream | vswitch | 0.80 (0.80-0.80) |"), "{text}");
        assert!(text.contains("| TCP, 4 streams | vswitch | - |"), "{text}");
        assert!(text.contains("loss (lower is better) | vswitch | - |"), "{text}");
    }

    #[test]
    fn only_what_both_measured_is_compared() {
        let old = results(&[
            (Metric::TcpOne, PeerKind::Bridge, None, &[10.0, 10.1]),
            (Metric::PortsRate, PeerKind::Vswitch, Some(2), &[0.5, 0.51]),
        ]);
        let new = results(&[
            (Metric::TcpOne, PeerKind::Bridge, None, &[5.0, 5.1]),
            (Metric::TcpOne, PeerKind::OvsTso, None, &[1.0, 1.1]),
            (Metric::PortsRate, PeerKind::Vswitch, Some(2), &[0.6, 0.61]),
            (Metric::PortsRate, PeerKind::Vswitch, Some(4), &[0.6, 0.61]),
        ]);
        let rows = compare(&old, &new);
        let judgements: Vec<_> = rows.iter().map(|row| (row.key.metric, row.judgement)).collect();
        assert_eq!(judgements, [(Metric::TcpOne, Judgement::Worse), (Metric::PortsRate, Judgement::Better)]);
        let text = table(&rows).to_markdown();
        assert!(
            text.contains(
                "| TCP, 1 stream, Gbit/s | bridge | 10.1 (10.0-10.1) | 5.1 (5.0-5.1) | -49.8% | worse |"
            ),
            "{text}"
        );
        assert!(text.contains("64-byte frames between 2 of N ports, 2 ports, Mpps"), "{text}");
    }
}
