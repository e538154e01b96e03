//! Puts the tables and charts of a run into `docs/performance.md`.
//!
//! Each table goes between the lines `<!-- table: NAME -->` and `<!-- end -->`. The charts that the document references are
//! written to the `charts` directory next to it.

use std::fs;
use std::path::Path;

use anyhow::Context;

use super::table::Table;
use super::{charts, number};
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
            (PeerKind::Vswitch, "vswitch TAP"),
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
            (PeerKind::VswitchVxlan, "vswitch TAP"),
            (PeerKind::KernelVxlan, "Linux VXLAN"),
            (PeerKind::VswitchVxlanVethSeg, "vswitch, segmented"),
            (PeerKind::VswitchVxlanSeg, "vswitch TAP, segmented"),
            (PeerKind::KernelVxlanSeg, "Linux VXLAN, segmented"),
        ],
        SWITCH,
    ),
    (
        "gateway",
        &[
            (PeerKind::VswitchGatewayKernel, "vswitch, offloaded"),
            (PeerKind::VswitchGateway, "vswitch, sockets"),
            (PeerKind::KernelNat, "nftables"),
            (PeerKind::Pasta, "pasta, MTU 1500"),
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
            (PeerKind::VswitchGateway, "vswitch, sockets"),
            (PeerKind::Aardvark, "aardvark-dns"),
            (PeerKind::KernelNat, "No resolver"),
            (PeerKind::PastaLarge, "pasta"),
            (PeerKind::Slirp, "slirp4netns"),
        ],
        &[Metric::Names, Metric::NewNames],
    ),
    (
        "containers",
        &[(PeerKind::VswitchVeth, "vswitch"), (PeerKind::Vswitch, "vswitch TAP")],
        &[Metric::Connect, Metric::PortCreate, Metric::PortMemoryAll, Metric::PortsIdle],
    ),
];

/// A row of the summary: its title, the metric, vswitch in kernel and in userspace mode, and the kernel's own equivalent.
type Comparison = (&'static str, Metric, [PeerKind; 3]);

const ONE_HOST: [PeerKind; 3] = [PeerKind::VswitchVeth, PeerKind::Vswitch, PeerKind::Bridge];
const TWO_HOSTS: [PeerKind; 3] = [PeerKind::VswitchVxlanVeth, PeerKind::VswitchVxlan, PeerKind::KernelVxlan];
const SEGMENTED: [PeerKind; 3] =
    [PeerKind::VswitchVxlanVethSeg, PeerKind::VswitchVxlanSeg, PeerKind::KernelVxlanSeg];
const GATEWAY: [PeerKind; 3] =
    [PeerKind::VswitchGatewayKernel, PeerKind::VswitchGateway, PeerKind::KernelNat];

const SUMMARY: [Comparison; 10] = [
    ("TCP on one host (Linux bridge)", Metric::TcpOne, ONE_HOST),
    ("64-byte frames on one host (Linux bridge)", Metric::Rate64, ONE_HOST),
    ("TCP between hosts (Linux VXLAN)", Metric::TcpOne, TWO_HOSTS),
    ("TCP between hosts, segmented (Linux VXLAN)", Metric::TcpOne, SEGMENTED),
    ("64-byte frames between hosts (Linux VXLAN)", Metric::Rate64, TWO_HOSTS),
    ("TCP upload (nftables NAT)", Metric::UpOne, GATEWAY),
    ("TCP download (nftables NAT)", Metric::DownOne, GATEWAY),
    ("New connections per second, 8 clients (nftables NAT)", Metric::RequestsEight, GATEWAY),
    ("DNS queries for cached names (nftables NAT)", Metric::Names, GATEWAY),
    ("DNS queries for new names (nftables NAT)", Metric::NewNames, GATEWAY),
];

/// Names of the tables that other benchmarks store in the run's directory with [`save`].
const SAVED: [&str; 9] =
    ["captures", "encryption", "impairments", "impaired-links", "internet", "lan", "nat", "uplink", "vhost"];

/// Prints a finished table and stores it in the directory of a run, where [`publish`] finds it.
pub fn save(table: &Table, run: &Path, name: &str) -> anyhow::Result<()> {
    println!("{}", table.to_terminal());
    save_markdown(&table.to_markdown(), run, name)
}

/// Stores Markdown text in the directory of a run, where [`publish`] finds it.
pub fn save_markdown(text: &str, run: &Path, name: &str) -> anyhow::Result<()> {
    let file = run.join(format!("{name}.md"));
    fs::create_dir_all(run)
        .and_then(|()| fs::write(&file, text))
        .with_context(|| format!("cannot write {}", file.display()))
}

/// Replaces a document's tables and charts with the results in the directory `run`. Tables for which the run has no results are
/// left unchanged.
pub fn publish(run: &Path, document: &Path) -> anyhow::Result<()> {
    let results = Results::read(&run.join("results.json"))?;
    let cannot = |verb: &str, file: &Path| format!("cannot {verb} {}", file.display());
    let mut text = fs::read_to_string(document).with_context(|| cannot("read", document))?;
    let mut put = |name: &str, table: &str| {
        text = replaced(&text, name, table)
            .with_context(|| format!("{} has no marker `{}`", document.display(), mark(name)))?;
        anyhow::Ok(())
    };
    put("machine", &machine(&results))?;
    let tables = TABLES.map(|contents| (contents.0, table(&results, contents)));
    for (name, table) in tables.into_iter().chain([("summary", summary(&results))]) {
        if !table.is_empty() {
            put(name, &table.to_markdown())?;
        }
    }
    for name in SAVED {
        let file = run.join(format!("{name}.md"));
        if file.exists() {
            put(name, &fs::read_to_string(&file).with_context(|| cannot("read", &file))?)?;
        }
    }
    let of_cluster = run.join("cluster.json");
    if of_cluster.exists() {
        let results = Results::read(&of_cluster)?;
        put("cluster", &cluster::plain(&results).to_markdown())?;
        put("cluster-sizes", &cluster::sizes(&results).to_markdown())?;
    }
    fs::write(document, &text).with_context(|| cannot("write", document))?;
    let directory = document.with_file_name("charts");
    for chart in charts(&results).iter().filter(|chart| text.contains(&format!("(charts/{})", chart.file))) {
        let file = directory.join(&chart.file);
        fs::write(&file, &chart.svg).with_context(|| cannot("write", &file))?;
    }
    Ok(())
}

fn mark(name: &str) -> String {
    format!("<!-- table: {name} -->")
}

const END: &str = "<!-- end -->";

fn replaced(text: &str, name: &str, table: &str) -> Option<String> {
    let mark = mark(name);
    let (before, rest) = text.split_once(&mark)?;
    let (_, after) = rest.split_once(END)?;
    Some(format!("{before}{mark}\n\n{table}\n{END}{after}"))
}

/// Formats a line that describes the machine and the software versions.
pub fn machine(results: &Results) -> String {
    let machine = &results.machine;
    let versions = results.peers.iter().filter_map(|info| info.version.clone());
    let known = versions.filter(|version| *version != machine.kernel && !version.contains("unknown"));
    let mut versions: Vec<String> = known.collect();
    versions.sort_unstable();
    versions.dedup();
    versions.insert(0, format!("TCP with {}", machine.congestion_control));
    machine_with(machine, versions)
}

/// Formats a line that describes the machine, followed by `details`.
pub fn machine_with(machine: &Machine, details: Vec<String>) -> String {
    // Drop the build suffix of the kernel version, such as -generic.
    let kernel = machine.kernel.split('-').next().unwrap_or_default().to_owned();
    let mut facts = vec![Machine { kernel, ..machine.clone() }.to_string()];
    facts.extend(details);
    if machine.stolen_percent >= 0.5 {
        facts.push(format!("{:.0}% of CPU time stolen by the hypervisor", machine.stolen_percent));
    }
    facts.join("; ") + ".\n"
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

/// Builds the table of ratios to the kernel. Each ratio compares two samples of the same round.
fn summary(results: &Results) -> Table {
    let mut table = Table::new(["Measurement (baseline)", "Kernel fast path", "Userspace"]);
    for (title, metric, [kernel, userspace, baseline]) in SUMMARY {
        let ratio = |peer| results.ratio(metric, peer, baseline).map(|ratio| number::ratio(&ratio));
        let cells = [ratio(kernel), ratio(userspace)];
        if cells.iter().any(Option::is_some) {
            table.push([title.to_owned()].into_iter().chain(cells.map(|cell| cell.unwrap_or("-".into()))));
        }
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
    fn a_document_gets_the_tables_and_charts_of_a_run() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let run = results(&[
            (Metric::TcpOne, PeerKind::Vswitch, None, &[9.0, 9.5]),
            (Metric::TcpOne, PeerKind::Bridge, None, &[10.0, 12.0]),
            (Metric::RttMean, PeerKind::Bridge, None, &[10.0]),
            (Metric::PortsIdle, PeerKind::Vswitch, Some(500), &[4.0]),
        ]);
        run.save(&at("run/results.json")).unwrap();
        save(&Table::new(["Ports", "Ratio"]), &at("run"), "captures").unwrap();
        fs::create_dir(at("charts")).unwrap();
        fs::write(at("page.md"), document()).unwrap();
        publish(&at("run"), &at("page.md")).unwrap();
        let page = fs::read_to_string(at("page.md")).unwrap();
        for part in [
            "# machine\n\n<!-- table: machine -->\n\nSome <CPU>, 2 cores, ",
            "| Measurement | vswitch TAP | Linux bridge |\n",
            "| TCP, 1 stream, Gbit/s | 9.25 (9.00-9.50) | 11.0 (10.0-12.0) |\n",
            "mean, µs | - | 10.0 |\n\n<!-- end -->\n# two-hosts",
            "| TCP on one host (Linux bridge) | - | 0.85 (0.79-0.90) |\n",
            "<!-- table: captures -->\n\n| Ports | Ratio |\n",
            "old impairments",
            "old two-hosts",
            "old cluster",
            "| CPU usage when idle (500 ports), % of one CPU | 4.00 |\n",
        ] {
            assert!(page.contains(part), "{part} is not in\n{page}");
        }
        assert!(!page.contains("old one-host") && at("charts/tcp-one.svg").exists());
        assert!(!at("charts/ports-idle.svg").exists(), "the page does not show it");
        publish(&at("run"), &at("page.md")).unwrap();
        assert_eq!(fs::read_to_string(at("page.md")).unwrap(), page);
        fs::write(at("page.md"), "no place").unwrap();
        let error = publish(&at("run"), &at("page.md")).unwrap_err().to_string();
        assert!(error.contains("page.md has no marker `<!-- table: machine -->`"), "{error}");
    }
}
