//! Writes the tables and charts of a run to `report.html`; [`publish`] puts them into a document.

use std::fs;
use std::path::Path;

use anyhow::Context;
use clap::ValueEnum;

use crate::metric::Metric;
use crate::peers::PeerKind;
use crate::results::{Apart, Key, Machine, Results, Suite};
use chart::{Bar, Line};
use table::Table;

mod chart;
mod html;
pub mod number;
pub mod publish;
mod summary;
pub mod table;

/// Chart of a metric.
struct Chart {
    /// File name of the chart in a document's `charts` directory.
    file: String,
    svg: String,
}

/// Writes the report into the directory of `results.json`.
pub fn write(results: &Results, out: &Path) -> anyhow::Result<()> {
    let file = out.join("report.html");
    fs::write(&file, page(results)).with_context(|| format!("cannot write {}", file.display()))
}

fn page(results: &Results) -> String {
    let mut body = html::list(&facts(results));
    if !results.problems.is_empty() {
        body += "<p>Some measurements failed:</p>\n";
        body += &html::list(&results.problems);
    }
    body +=
        "<p>Medians, with the range in parentheses (the interquartile range for 8 or more samples).</p>\n";
    body.extend(groups(results).iter().map(|peers| medians(results, peers).to_html()));
    body.extend(scales(results).map(|(metric, axis, lines)| scale_table(metric, axis, &lines).to_html()));
    body.extend(charts(results).into_iter().map(|chart| chart.svg));
    html::page("vswitch compared with other switches", &body)
}

/// Summary that is printed at the end of a run.
pub fn terminal(results: &Results) -> String {
    let tables =
        groups(results).iter().map(|peers| medians(results, peers).to_terminal()).collect::<Vec<_>>();
    tables.join("\n")
}

/// Splits the measured peers into switches and gateways, which have different metrics.
fn groups(results: &Results) -> Vec<Vec<PeerKind>> {
    let (gateways, switches) = results.measured_peers().into_iter().partition(|peer| peer.is_gateway());
    [switches, gateways].into_iter().filter(|peers: &Vec<PeerKind>| !peers.is_empty()).collect()
}

/// Information about the machine, the run and the peers.
fn facts(results: &Results) -> Vec<String> {
    let machine = &results.machine;
    let suite = match results.suite {
        Suite::Quick => "quick",
        Suite::Full => "full",
    };
    let mut facts = vec![
        format!("Machine: {machine}"),
        format!("Suite {suite}, vswitch-perf {}, {} s", results.version, results.elapsed_s),
    ];
    facts.extend(facts_of_cpus(machine));

    if !machine.congestion_control.is_empty() {
        facts.push(format!("TCP congestion control: {}", machine.congestion_control));
    }

    for info in &results.peers {
        let what = match (&info.skipped, &info.version) {
            (Some(reason), _) => format!("skipped: {reason}"),
            (None, Some(version)) => format!("{} ({version})", info.peer.about()),
            (None, None) => info.peer.about(),
        };
        facts.push(format!("{}: {what}", info.peer));
    }

    facts
}

/// Information about what may have disturbed a run: other load, stolen time, and CPUs that share no cache.
pub fn facts_of_cpus(machine: &Machine) -> Vec<String> {
    let mut facts = vec![format!(
        "Load by other processes before the run: {:.1}%; CPU time stolen by the hypervisor during the run: {:.1}%",
        machine.busy_before_percent, machine.stolen_percent
    )];

    let Apart { near_ns, far_ns, retaken, kept } = machine.apart;
    if near_ns > 0.0 {
        facts.push(format!(
            "Cache line latency between CPUs: {near_ns:.0} to {far_ns:.0} ns; {retaken} samples were repeated \
             because it rose during the sample, and {kept} were kept although it was high"
        ));
    }

    facts
}

/// Builds a table with a column for each peer and a row for each metric that does not depend on a size.
fn medians(results: &Results, peers: &[PeerKind]) -> Table {
    let names = peers.iter().map(ToString::to_string);
    let mut table = Table::new([String::from("metric")].into_iter().chain(names));
    for &metric in Metric::value_variants() {
        let summaries: Vec<_> = peers.iter().map(|&peer| results.plain(metric, peer)).collect();
        if summaries.iter().any(Option::is_some) {
            let cells =
                summaries.iter().map(|cell| cell.map_or("-".into(), |cell| number::with_spread(&cell)));
            table.push([metric.spec().title_with_unit()].into_iter().chain(cells));
        }
    }
    table
}

/// Draws a bar chart for each metric measured on several peers, and a line chart for each metric measured at several sizes.
fn charts(results: &Results) -> Vec<Chart> {
    let with_names =
        |peers: &Vec<PeerKind>| Vec::from_iter(peers.iter().map(|&peer| (peer, peer.to_string())));
    let groups: Vec<_> = groups(results).iter().map(with_names).collect();
    let metrics = Metric::value_variants();
    let bars = metrics
        .iter()
        .flat_map(|&metric| groups.iter().filter_map(move |peers| bar_chart(results, metric, peers)));
    let lines = scales(results).filter(|(metric, ..)| results.sizes(*metric).len() > 1);
    let lines = lines.map(|(metric, axis, lines)| {
        let spec = metric.spec();
        chart(metric, chart::lines(spec.title, spec.unit, axis, &lines))
    });
    bars.chain(lines).collect()
}

/// Draws a bar for each peer, with the given label.
fn bar_chart<L: ToString>(results: &Results, metric: Metric, peers: &[(PeerKind, L)]) -> Option<Chart> {
    let bar = |(peer, label): &(PeerKind, L)| {
        let summary = results.plain(metric, *peer)?;
        Some(Bar { label: label.to_string(), summary, highlighted: peer.is_ours() })
    };
    let bars: Vec<Bar> = peers.iter().filter_map(bar).collect();
    let spec = metric.spec();
    (bars.len() > 1).then(|| chart(metric, chart::bars(spec.title, spec.unit, &bars)))
}

/// Returns each metric that depends on a size, with the unit of that size and one line per peer.
fn scales(results: &Results) -> impl Iterator<Item = (Metric, &'static str, Vec<Line>)> {
    Metric::value_variants().iter().filter_map(|&metric| {
        let axis = metric.spec().axis?;
        let sizes = results.sizes(metric);
        let line = |peer: PeerKind| {
            let at = |&size: &u64| Some((size, results.summary(Key { metric, peer, at: Some(size) })?));
            Line { label: peer.to_string(), points: sizes.iter().filter_map(at).collect() }
        };
        let lines = results.measured_peers().into_iter().map(line).filter(|line| !line.points.is_empty());
        let lines: Vec<Line> = lines.collect();
        (!lines.is_empty()).then_some((metric, axis, lines))
    })
}

fn scale_table(metric: Metric, axis: &str, lines: &[Line]) -> Table {
    let mut table = Table::new([axis, "peer", &metric.spec().title_with_unit()]);
    for line in lines {
        for (size, summary) in &line.points {
            table.push([size.to_string(), line.label.clone(), number::with_spread(summary)]);
        }
    }
    table
}

/// Wraps an SVG in a chart whose file is named after the metric, such as `tcp-one.svg` for `TcpOne`.
fn chart(metric: Metric, svg: String) -> Chart {
    let name = metric.to_possible_value().expect("no metric is hidden");
    Chart { file: format!("{}.svg", name.get_name()), svg }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::tests::results;

    fn some() -> Results {
        let mut results = results(&[
            (Metric::TcpOne, PeerKind::Vswitch, None, &[9.0, 9.5]),
            (Metric::TcpOne, PeerKind::Bridge, None, &[10.0, 12.0]),
            (Metric::Memory, PeerKind::Vswitch, None, &[20.0]),
            (Metric::PortsRate, PeerKind::Vswitch, Some(2), &[0.5]),
            (Metric::PortsRate, PeerKind::Vswitch, Some(1024), &[0.4]),
        ]);
        results.peers[3].skipped =
            Some(String::from("ovs-vsctl is not installed (apt install openvswitch-switch)"));
        results.problems.push(String::from("bare: it broke"));
        results
    }

    #[test]
    fn the_page_has_the_machine_the_figures_and_the_reasons() {
        let out = tempfile::tempdir().unwrap();
        write(&some(), out.path()).unwrap();
        let page = fs::read_to_string(out.path().join("report.html")).unwrap();
        for part in [
            "Some &lt;CPU&gt;, 2 cores",
            "<li>ovs-tso: skipped: ovs-vsctl is not installed (apt install openvswitch-switch)</li>",
            "<li>bare: it broke</li>",
            "<td>TCP, 1 stream, Gbit/s</td><td>9.3 (9.0-9.5)</td><td>11 (10-12)</td>",
            "<td>1024</td><td>vswitch</td><td>0.400</td>",
        ] {
            assert!(page.contains(part), "{part} is not in\n{page}");
        }
        // A metric that was measured on only one peer gets no chart.
        let files: Vec<String> = charts(&some()).into_iter().map(|chart| chart.file).collect();
        assert_eq!(files, ["tcp-one.svg", "ports-rate.svg"]);
        assert_eq!(page.matches("<svg").count(), 2);
    }
}
