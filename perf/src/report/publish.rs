//! Puts the tables and charts of a run into `docs/performance.md`.
//!
//! Each table goes between the lines `<!-- table: NAME -->` and `<!-- end -->`. The charts that the document references are
//! written to the `charts` directory next to it. A chart shows one row of the first table, with the same names.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};

use super::table::Table;
use super::{bar_chart, number, summary};
use crate::cluster::report as cluster;
use crate::metric::Metric;
use crate::peers::PeerKind;
use crate::results::{Key, Machine, Results};

/// Definition of a table in the document: its name, its columns (peers) and its rows (metrics).
type Contents = (&'static str, &'static [(PeerKind, &'static str)], &'static [Metric]);

/// Metrics for traffic between two containers.
const SWITCH: &[Metric] = &[
    Metric::TcpOne,
    Metric::TcpFour,
    Metric::TcpOneCpu,
    Metric::RttMean,
    Metric::RttPacedMean,
    Metric::Rate64,
    Metric::Rate64Cpu,
];

const TABLES: [Contents; 5] = [
    (
        "one-host",
        &[
            (PeerKind::VswitchVeth, "vswitch"),
            (PeerKind::VswitchRootless, "vswitch rootless"),
            (PeerKind::Vswitch, "vswitch TAP"),
            (PeerKind::VswitchRootlessTap, "vswitch rootless TAP"),
            (PeerKind::Bridge, "Linux bridge"),
            (PeerKind::Macvlan, "macvlan"),
            (PeerKind::OvsTso, "Open vSwitch"),
        ],
        SWITCH,
    ),
    (
        "two-hosts",
        &[
            (PeerKind::VswitchVxlanVeth, "vswitch"),
            (PeerKind::VswitchVxlanRootless, "vswitch rootless"),
            (PeerKind::KernelVxlan, "Linux VXLAN"),
            (PeerKind::PastaVxlan, "VXLAN in pasta"),
            (PeerKind::VswitchVxlanVethSeg, "vswitch, segmented"),
            (PeerKind::VswitchVxlanSegRootless, "vswitch rootless, segmented"),
            (PeerKind::KernelVxlanSeg, "Linux VXLAN, segmented"),
        ],
        SWITCH,
    ),
    (
        "gateway",
        &[
            (PeerKind::VswitchGatewayKernel, "vswitch, offloaded"),
            (PeerKind::VswitchGatewayConntrack, "vswitch, offloaded, with conntrack"),
            (PeerKind::VswitchGatewayRootless, "vswitch, sockets"),
            (PeerKind::KernelNat, "nftables"),
            (PeerKind::PastaLarge, "pasta"),
            (PeerKind::Slirp, "slirp4netns"),
        ],
        &[
            Metric::UpOne,
            Metric::UpFour,
            Metric::UpOneCpu,
            Metric::DownOne,
            Metric::DownFour,
            Metric::DownOneCpu,
            Metric::PublishedOne,
            Metric::PublishedFour,
            Metric::PublishedBackOne,
            Metric::PublishedBackFour,
            Metric::Requests,
            Metric::RequestsEight,
            Metric::PublishedRequests,
            Metric::PublishedRequestsEight,
            Metric::TripTcp,
            Metric::TripUdp,
            Metric::Datagrams,
            Metric::FlowMemory,
        ],
    ),
    (
        "dns",
        &[
            (PeerKind::VswitchGatewayKernel, "vswitch, offloaded"),
            (PeerKind::VswitchGatewayRootless, "vswitch, sockets"),
            (PeerKind::Aardvark, "aardvark-dns"),
            (PeerKind::KernelNat, "No resolver"),
            (PeerKind::PastaLarge, "pasta"),
            (PeerKind::Slirp, "slirp4netns"),
        ],
        &[Metric::Names, Metric::NewNames, Metric::Lookups],
    ),
    (
        "containers",
        &[(PeerKind::VswitchVeth, "vswitch"), (PeerKind::Vswitch, "vswitch TAP")],
        &[Metric::Connect, Metric::PortCreate, Metric::PortMemoryAll, Metric::PortsIdle],
    ),
];

/// Names of the tables that other benchmarks store in the run's directory with [`save`].
const SAVED: [&str; 24] = [
    "applications-one-host",
    "applications-published",
    "applications-two-hosts",
    "captures",
    "chain",
    "emulated-rates",
    "emulated-timing",
    "encryption",
    "impairments",
    "impaired-links",
    "impairment-rules",
    "internet",
    "lan",
    "lifecycle-containers",
    "lifecycle-impair-run",
    "lifecycle-labs",
    "loaded-bridge",
    "loaded-encrypted",
    "nat",
    "scale-endpoints",
    "scale-nodes",
    "uplink",
    "validation",
    "vhost",
];

/// Prints a finished table and stores it in the directory of a run, where [`publish`] finds it.
pub fn save(table: &Table, run: &Path, name: &str) -> anyhow::Result<()> {
    println!("{}", table.to_terminal());
    save_markdown(&table.to_markdown(), run, name)
}

/// Stores Markdown text and a description of this machine in the directory of a run, where [`publish`] finds them.
pub fn save_markdown(text: &str, run: &Path, name: &str) -> anyhow::Result<()> {
    write(&run.join(format!("{name}.machine")), &hardware(&crate::machine::describe(Duration::ZERO)?))?;
    write(&run.join(format!("{name}.md")), text)
}

/// Stores the versions of the programs that were measured for the table `name`.
pub fn save_versions(versions: impl Iterator<Item = String>, run: &Path, name: &str) -> anyhow::Result<()> {
    write(&run.join(format!("{name}.versions")), &Vec::from_iter(versions).join("\n"))
}

fn write(file: &Path, text: &str) -> anyhow::Result<()> {
    let written = file.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(file, text));
    written.with_context(|| format!("cannot write {}", file.display()))
}

fn read(file: &Path) -> anyhow::Result<String> {
    fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))
}

/// Reads the results of `vswitch-perf run`, if the directory has any.
fn read_results(run: &Path) -> anyhow::Result<Option<Results>> {
    let file = run.join("results.json");
    file.exists().then(|| Results::read(&file)).transpose()
}

/// Fails if the hypervisor has stolen so much CPU time that the figures of the run in the directory `run` are unreliable.
pub fn check_steal(run: &Path) -> anyhow::Result<()> {
    const STOLEN_PERCENT_MAX: f64 = 5.0;
    let stolen = read_results(run)?.map_or(0.0, |results| results.machine.stolen_percent);
    ensure!(
        stolen <= STOLEN_PERCENT_MAX,
        "the hypervisor stole {stolen:.1}% of the CPU time during this run, and the limit is {STOLEN_PERCENT_MAX}%: repeat the run, or \
         publish it with --force (`make bench-publish BENCH_ARGS=--force`)"
    );
    Ok(())
}

/// How much of the document a run is meant to replace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    Full,
    /// Some tables. Each of them gets its own description of the run, because the page's description applies to the others.
    Partial,
}

/// Replaces a document's tables and charts, and the README's summary, with the results in the directory `run`. Tables and rows of the
/// summary for which the run has no results are left unchanged.
pub fn publish(run: &Path, document: &Path, readme: Option<&Path>, scope: Scope) -> anyhow::Result<()> {
    let results = read_results(run)?;
    let old_text = read(document)?;
    let mut tables = tables(run, results.as_ref())?;
    ensure!(!tables.is_empty(), "{} has no results: name the directory of a run", run.display());

    if scope == Scope::Full {
        let results = results.as_ref().with_context(|| {
            format!("{} has no results.json: run `make bench-full`, or use --partial", run.display())
        })?;
        tables.insert("machine", machine(&results.machine, versions(run, results)?));
    } else {
        for (name, table) in &mut tables {
            *table += &format!("\nFrom a separate run: {}", origin(run, name)?);
        }
    }

    let old_summary = published(&old_text, "summary");
    if scope == Scope::Full {
        for (title, baseline) in summary::kept_rows(results.as_ref(), &tables, old_summary) {
            eprintln!(
                "warning: the run has no ratio to {baseline} for the row \"{title}\", which keeps its old figures"
            );
        }
    }

    let [summary, headlines] = summary::tables(results.as_ref(), &tables, old_summary)
        .map(|table| (!table.is_empty()).then(|| table.to_markdown()));
    tables.extend(summary.map(|summary| ("summary", summary)));
    let text = put(document, tables.iter())?;

    for name in text.lines().filter_map(|line| line.strip_prefix("<!-- table: ")?.strip_suffix(" -->")) {
        if scope == Scope::Full && !tables.contains_key(name) {
            eprintln!("warning: the run has no results for the table {name}, which keeps its old figures");
        }
    }
    if let Some(results) = &results {
        write_charts(results, &text, &document.with_file_name("charts"))?;
    }
    readme.map_or(Ok(()), |readme| put(readme, headlines.iter().map(|table| (&"summary", table))).map(drop))
}

/// Writes the charts that the document's text references.
fn write_charts(results: &Results, text: &str, directory: &Path) -> anyhow::Result<()> {
    let (_, columns, metrics) = TABLES[0];
    let charts = metrics.iter().filter_map(|&metric| bar_chart(results, metric, columns));
    for chart in charts.filter(|chart| text.contains(&format!("(charts/{})", chart.file))) {
        write(&directory.join(&chart.file), &chart.svg)?;
    }
    Ok(())
}

/// Returns the Markdown of each table for which the run has results.
fn tables(run: &Path, results: Option<&Results>) -> anyhow::Result<BTreeMap<&'static str, String>> {
    let mut tables = BTreeMap::new();
    for name in SAVED {
        let file = run.join(name).with_extension("md");
        if file.exists() {
            tables.insert(name, read(&file)?);
        }
    }

    let mut built = Vec::new();
    if let Some(results) = results {
        built.extend(TABLES.map(|contents| (contents.0, table(results, contents))));
    }
    let of_cluster = run.join("cluster.json");
    if of_cluster.exists() {
        let results = Results::read(&of_cluster)?;
        built.extend([("cluster", cluster::plain(&results)), ("cluster-sizes", cluster::sizes(&results))]);
    }
    built.retain(|(_, table)| !table.is_empty());
    tables.extend(built.iter().map(|(name, table)| (*name, table.to_markdown())));
    Ok(tables)
}

/// Returns the versions of all programs that the run measured.
fn versions(run: &Path, results: &Results) -> anyhow::Result<BTreeSet<String>> {
    let mut versions = BTreeSet::from_iter(results.versions());
    for name in SAVED {
        versions.extend(saved_versions(run, name)?);
    }
    Ok(versions)
}

/// Returns the versions that were stored with a table, if any.
fn saved_versions(run: &Path, name: &str) -> anyhow::Result<BTreeSet<String>> {
    let file = run.join(name).with_extension("versions");
    let text = if file.exists() { read(&file)? } else { String::new() };
    Ok(text.lines().map(str::to_owned).collect())
}

/// Formats a line that describes the machine and the programs with which one table was measured.
fn origin(run: &Path, name: &str) -> anyhow::Result<String> {
    if SAVED.contains(&name) {
        let mut facts = vec![read(&run.join(name).with_extension("machine"))?];
        facts.extend(saved_versions(run, name)?);
        return Ok(facts.join("; ") + ".\n");
    }

    let file = if name.starts_with("cluster") { "cluster.json" } else { "results.json" };
    let results = Results::read(&run.join(file))?;
    Ok(machine(&results.machine, results.versions().collect()))
}

/// Replaces tables in a file, and returns its new text.
fn put<'a>(
    file: &Path,
    tables: impl Iterator<Item = (&'a &'static str, &'a String)>,
) -> anyhow::Result<String> {
    let mut text = read(file)?;
    for (name, table) in tables {
        text = replaced(&text, name, table)
            .with_context(|| format!("{} has no marker `{}`", file.display(), mark(name)))?;
    }
    write(file, &text)?;
    Ok(text)
}

fn mark(name: &str) -> String {
    format!("<!-- table: {name} -->")
}

const END: &str = "<!-- end -->";

/// Returns the text between the markers of a table.
pub(super) fn published<'a>(text: &'a str, name: &str) -> &'a str {
    let table = text.split_once(&mark(name)).and_then(|(_, rest)| rest.split_once(END));
    table.map_or("", |(table, _)| table.trim())
}

fn replaced(text: &str, name: &str, table: &str) -> Option<String> {
    let mark = mark(name);
    let (before, rest) = text.split_once(&mark)?;
    let (_, after) = rest.split_once(END)?;
    Some(format!("{before}{mark}\n\n{table}\n{END}{after}"))
}

/// Formats a line that describes the machine and the software versions.
fn machine(machine: &Machine, versions: BTreeSet<String>) -> String {
    let mut facts = vec![hardware(machine)];
    facts.push(format!("TCP with {}", machine.congestion_control));
    facts.extend(versions);
    if machine.stolen_percent >= 0.5 {
        facts.push(format!("{:.0}% of CPU time stolen by the hypervisor", machine.stolen_percent));
    }
    facts.join("; ") + ".\n"
}

/// Describes the machine's hardware and operating system.
fn hardware(machine: &Machine) -> String {
    // Drop the build suffix of the kernel version, such as -generic.
    let kernel = machine.kernel.split('-').next().unwrap_or_default().to_owned();
    Machine { kernel, ..machine.clone() }.to_string()
}

/// Builds a table of medians and spreads, omitting metrics and peers without results. For a metric measured at several sizes, it
/// shows the largest size.
fn table(results: &Results, (_, columns, metrics): Contents) -> Table {
    let find = |metric: Metric, peer| {
        let at = metric.spec().axis.and_then(|_| results.sizes(metric).last().copied());
        results.summary(Key { metric, peer, at })
    };
    let has_figures = |&&(peer, _): &&(PeerKind, &str)| metrics.iter().any(|&m| find(m, peer).is_some());
    let columns: Vec<_> = columns.iter().filter(has_figures).collect();

    let mut table = Table::new(["Measurement"].into_iter().chain(columns.iter().map(|(_, title)| *title)));
    for &metric in metrics {
        let cells: Vec<_> = columns.iter().map(|(peer, _)| find(metric, *peer)).collect();
        if cells.iter().all(Option::is_none) {
            continue;
        }

        let spec = metric.spec();
        let size = spec.axis.zip(results.sizes(metric).last().copied());
        let size = size.map_or(String::new(), |(axis, size)| format!(" ({size} {axis})"));
        let title = format!("{}{size}, {}", spec.title, spec.unit);
        let cells =
            cells.iter().map(|cell| cell.map_or(String::from("-"), |cell| number::with_spread(&cell)));
        table.push([title].into_iter().chain(cells));
    }

    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::tests::results;

    fn document() -> String {
        let names = ["machine", "summary", "cluster", "cluster-sizes"]
            .into_iter()
            .chain(SAVED)
            .chain(TABLES.map(|(name, ..)| name));
        let places = names.map(|name| format!("# {name}\n\n{}\nold {name}\n{END}\n", mark(name)));
        places.collect::<String>() + "![TCP](charts/tcp-one.svg)\n"
    }

    #[test]
    fn a_run_with_much_stolen_time_is_refused() {
        let (dir, mut run) = (tempfile::tempdir().unwrap(), results(&[]));
        for (percent, is_accepted) in [(5.0, true), (5.1, false)] {
            run.machine.stolen_percent = percent;
            run.save(&dir.path().join("results.json")).unwrap();
            assert_eq!(check_steal(dir.path()).is_ok(), is_accepted);
        }
    }

    #[test]
    fn a_partial_run_changes_only_its_own_figures() {
        let dir = tempfile::tempdir().unwrap();
        let run = dir.path().join("run");
        let page = dir.path().join("page.md");
        let old_row = "| TCP on one host, 1 stream | Linux bridge | 1.0 (0.9-1.1) | 0.9 (0.8-1.0) |\n";
        fs::write(&page, document().replace("old summary", old_row)).unwrap();

        let error = publish(&run, &page, None, Scope::Partial).unwrap_err().to_string();
        assert!(error.contains("has no results"), "{error}");

        let lan = "| Ratio | Median (spread) |\n| TCP throughput vs. macvlan | 0.60 |\n";
        save_markdown(lan, &run, "lan").unwrap();
        save_versions(["vswitchd 9".to_owned()].into_iter(), &run, "lan").unwrap();
        let error = publish(&run, &page, None, Scope::Full).unwrap_err().to_string();
        assert!(error.contains("--partial"), "{error}");

        publish(&run, &page, None, Scope::Partial).unwrap();
        let text = fs::read_to_string(&page).unwrap();
        let here = hardware(&crate::machine::describe(Duration::ZERO).unwrap());
        let noted = format!("{lan}\nFrom a separate run: {here}; vswitchd 9.\n\n{END}");
        assert_eq!(published(&text, "machine"), "old machine");
        for part in [&noted, old_row, "| macvlan | 0.60 | needs root |", "old one-host", "old uplink"] {
            assert!(text.contains(part), "{part} is not in\n{text}");
        }

        publish(&run, &page, None, Scope::Partial).unwrap();
        assert_eq!(fs::read_to_string(&page).unwrap(), text);
    }

    #[test]
    fn a_document_gets_the_tables_and_charts_of_a_run() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let run = results(&[
            (Metric::TcpOne, PeerKind::VswitchRootless, None, &[9.0, 9.5]),
            (Metric::TcpOne, PeerKind::Bridge, None, &[10.0, 12.0]),
            (Metric::TcpOne, PeerKind::Bare, None, &[8.0]),
            (Metric::RttMean, PeerKind::Bridge, None, &[10.0]),
            (Metric::PortsIdle, PeerKind::Vswitch, Some(500), &[4.0]),
            (Metric::PortMemoryAll, PeerKind::Vswitch, Some(500), &[90.0]),
        ]);
        run.save(&at("run/results.json")).unwrap();
        save(&Table::new(["Ports", "Ratio"]), &at("run"), "captures").unwrap();
        let chain = "| Five routers | Root | Rootless |\n| TCP, 1 stream vs. veth pairs | 0.90 | 0.80 |\n";
        save_markdown(chain, &at("run"), "chain").unwrap();
        save_versions(["Nebula 1.9".to_owned()].into_iter(), &at("run"), "encryption").unwrap();
        fs::write(at("page.md"), document()).unwrap();
        fs::write(at("README.md"), format!("{}\n{END}", mark("summary"))).unwrap();
        publish(&at("run"), &at("page.md"), Some(&at("README.md")), Scope::Full).unwrap();
        let readme = fs::read_to_string(at("README.md")).unwrap();
        assert!(
            readme.contains("| TCP through five routers, 1 stream | veth pairs | 0.90 | 0.80 |\n"),
            "{readme}"
        );
        let page = fs::read_to_string(at("page.md")).unwrap();
        for part in [
            "# machine\n\n<!-- table: machine -->\n\nSome <CPU>, 2 cores, ",
            "| Measurement | vswitch rootless | Linux bridge |\n",
            "| TCP, 1 stream, Gbit/s | 9.3 (9.0-9.5) | 11 (10-12) |\n",
            "mean, µs | - | 10.0 |\n\n<!-- end -->\n# two-hosts",
            "; TCP with cubic; Nebula 1.9.\n",
            "| TCP on one host, 1 stream | Linux bridge | not measured | 0.8 (0.8-0.9) |\n",
            "<!-- table: captures -->\n\n| Ports | Ratio |\n",
            "old impairments",
            "old two-hosts",
            "old cluster",
            "| Memory per port, including kernel memory (500 ports), KiB | 90.0 |\n",
            "| CPU usage when idle (500 ports), % of one CPU | 4.00 |\n",
        ] {
            assert!(page.contains(part), "{part} is not in\n{page}");
        }
        assert!(!page.contains("old one-host"));
        let chart = fs::read_to_string(at("charts/tcp-one.svg")).unwrap();
        assert!(chart.contains(">vswitch rootless<") && chart.contains(">Linux bridge<"), "{chart}");
        assert_eq!(chart.matches("<rect x=").count(), 2, "{chart}");
        assert!(!at("charts/ports-idle.svg").exists(), "the page does not show it");
        publish(&at("run"), &at("page.md"), None, Scope::Full).unwrap();
        assert_eq!(fs::read_to_string(at("page.md")).unwrap(), page);
        fs::write(at("page.md"), "no place").unwrap();
        let error = publish(&at("run"), &at("page.md"), None, Scope::Full).unwrap_err().to_string();
        assert!(error.contains("page.md has no marker `<!-- table: captures -->`"), "{error}");
    }
}
