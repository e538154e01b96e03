//! The summary table: vswitch's strong and weak results, each as a ratio to the usual alternative.

use std::collections::BTreeMap;

use super::number;
use super::table::Table;
use crate::metric::Metric;
use crate::peers::PeerKind::{
    self, Aardvark, Bridge, KernelNat, KernelVxlan, KernelVxlanSeg, OvsTso, PastaLarge, PastaVxlan, Vswitch,
    VswitchGatewayConntrack, VswitchGatewayKernel, VswitchGatewayRootless, VswitchRootless,
    VswitchRootlessTap, VswitchVeth, VswitchVxlanRootless, VswitchVxlanSegRootless, VswitchVxlanVeth,
    VswitchVxlanVethSeg,
};
use crate::results::Results;

/// Origin of a row's two ratios, which are for a daemon with and without root.
#[derive(Clone, Copy)]
enum Source {
    /// A metric of the main run, the two variants of vswitch, and their baseline.
    Run(Metric, [PeerKind; 2], PeerKind),
    /// Like `Run`, for a measurement that is taken only as root.
    RootRun(Metric, PeerKind, PeerKind),
    /// The name of a saved table, and the cell of each ratio.
    Saved(&'static str, [Cell; 2]),
}

/// The titles of a cell's row and column, or the reason why there is no such cell.
type Cell = Result<(&'static str, &'static str), &'static str>;

const NOT_MEASURED: &str = "not measured";
const NEEDS_ROOT: &str = "needs root";
const LOWER_IS_BETTER: &str = "(lower is better)";

use Source::{RootRun, Run, Saved};

const ONE_HOST: [PeerKind; 2] = [VswitchVeth, VswitchRootless];
const TAPS: [PeerKind; 2] = [Vswitch, VswitchRootlessTap];
const TWO_HOSTS: [PeerKind; 2] = [VswitchVxlanVeth, VswitchVxlanRootless];
const SEGMENTED: [PeerKind; 2] = [VswitchVxlanVethSeg, VswitchVxlanSegRootless];
const GATEWAY: [PeerKind; 2] = [VswitchGatewayKernel, VswitchGatewayRootless];

const fn of_labs(table: &'static str, row: &'static str) -> Source {
    Saved(table, [Ok((row, "Root")), Ok((row, "Rootless"))])
}

const fn of_lan(row: &'static str) -> Source {
    Saved("lan", [Ok((row, "Median (spread)")), Err(NEEDS_ROOT)])
}

const ENCRYPTED: Source =
    Saved("encryption", [Err(NOT_MEASURED), Ok(("Encrypted vs. wireguard-go", "Segmented"))]);
const GUESTS: Source =
    Saved("vhost", [Ok(("vswitch vs. Open vSwitch with DPDK", "64 bytes, 1,000 flows")), Err(NOT_MEASURED)]);
const FOUR_GUESTS: Source = Saved(
    "vhost",
    [Ok(("vswitch, four guests vs. Open vSwitch, four guests", "64 bytes, 1,000 flows")), Err(NOT_MEASURED)],
);
const REMOTE_GUESTS: Source = Saved(
    "uplink",
    [
        Ok(("VXLAN vs. Open vSwitch with VXLAN", "Mix, 1,000 flows")),
        Ok(("Rootless VXLAN vs. Open vSwitch with VXLAN", "Mix, 1,000 flows")),
    ],
);
const REMOTE_GUESTS_TAP: Source = Saved(
    "uplink",
    [Ok(("VXLAN with `--ports tap` vs. Open vSwitch with VXLAN", "Mix, 1,000 flows")), Err(NOT_MEASURED)],
);
const WIRE: Source = Saved(
    "uplink",
    [Ok(("Wire to an interface vs. Open vSwitch without a tunnel", "Mix, 1,000 flows")), Err(NEEDS_ROOT)],
);

/// The title, the baseline's title and the source of each row.
const ROWS: [(&str, &str, Source); 32] = [
    ("TCP through five routers, 1 stream", "veth pairs", of_labs("chain", "TCP, 1 stream vs. veth pairs")),
    (
        "Round trip through five routers (lower is better)",
        "veth pairs",
        of_labs("chain", "Round trip vs. veth pairs"),
    ),
    ("TCP on one host, 1 stream", "Linux bridge", Run(Metric::TcpOne, ONE_HOST, Bridge)),
    ("TCP on one host, 4 streams", "Linux bridge", Run(Metric::TcpFour, ONE_HOST, Bridge)),
    ("TCP on one host, 4 streams, `--ports tap`", "Open vSwitch, TAP", Run(Metric::TcpFour, TAPS, OvsTso)),
    (
        "Ping beside 4 streams (lower is better)",
        "Linux bridge",
        of_labs("loaded-bridge", "Ping beside 4 streams vs. Linux bridge"),
    ),
    (
        "redis on one host, 1 client",
        "Linux bridge",
        of_labs("applications-one-host", "redis, 1 client vs. Linux bridge"),
    ),
    (
        "redis between hosts, 1 client",
        "Linux VXLAN",
        of_labs("applications-two-hosts", "redis, 1 client vs. Linux VXLAN"),
    ),
    (
        "redis between hosts, 1 client",
        "VXLAN in pasta",
        of_labs("applications-two-hosts", "redis, 1 client vs. VXLAN in pasta"),
    ),
    (
        "nginx on a published port, 8 clients without keep-alive",
        "nftables NAT",
        of_labs("applications-published", "nginx without keep-alive vs. nftables NAT"),
    ),
    (
        "nginx on a published port, 8 clients without keep-alive",
        "pasta",
        of_labs("applications-published", "nginx without keep-alive vs. pasta"),
    ),
    (
        "TCP between hosts, 1 stream, unsegmented 64 KiB packets",
        "Linux VXLAN",
        Run(Metric::TcpOne, TWO_HOSTS, KernelVxlan),
    ),
    (
        "TCP between hosts, 1 stream, unsegmented 64 KiB packets",
        "VXLAN in pasta",
        Run(Metric::TcpOne, TWO_HOSTS, PastaVxlan),
    ),
    ("TCP between hosts, 1 stream, segmented", "Linux VXLAN", Run(Metric::TcpOne, SEGMENTED, KernelVxlanSeg)),
    ("Encrypted TCP, 1 stream, segmented", "wireguard-go", ENCRYPTED),
    ("TCP to the LAN, 1 stream", "macvlan", of_lan("TCP throughput vs. macvlan")),
    ("64-byte frames to the LAN", "macvlan", of_lan("64-byte frames per second vs. macvlan")),
    ("TCP upload, 1 stream", "nftables NAT", Run(Metric::UpOne, GATEWAY, KernelNat)),
    ("New outbound connections, 8 clients", "nftables NAT", Run(Metric::RequestsEight, GATEWAY, KernelNat)),
    (
        "New outbound connections, 8 clients, host with conntrack",
        "nftables NAT",
        RootRun(Metric::RequestsEight, VswitchGatewayConntrack, KernelNat),
    ),
    ("TCP upload, 1 stream", "pasta", Run(Metric::UpOne, GATEWAY, PastaLarge)),
    ("TCP download, 1 stream", "pasta", Run(Metric::DownOne, GATEWAY, PastaLarge)),
    ("DNS queries for cached names, one socket", "aardvark-dns", Run(Metric::Names, GATEWAY, Aardvark)),
    ("DNS queries for new names, one socket", "aardvark-dns", Run(Metric::NewNames, GATEWAY, Aardvark)),
    (
        "DNS queries for new names, a socket for each query",
        "aardvark-dns",
        Run(Metric::Lookups, GATEWAY, Aardvark),
    ),
    ("DNS queries for new names, one socket", "pasta", Run(Metric::NewNames, GATEWAY, PastaLarge)),
    (
        "DNS queries for new names, a socket for each query",
        "pasta",
        Run(Metric::Lookups, GATEWAY, PastaLarge),
    ),
    ("64-byte frames between guests, 1,000 flows", "Open vSwitch, DPDK", GUESTS),
    ("64-byte frames among four guests, 1,000 flows", "Open vSwitch, DPDK", FOUR_GUESTS),
    ("Mixed frames between guests on two hosts, 1,000 flows", "Open vSwitch, AF_XDP", REMOTE_GUESTS),
    (
        "Mixed frames between guests on two hosts, 1,000 flows, `--ports tap`",
        "Open vSwitch, AF_XDP",
        REMOTE_GUESTS_TAP,
    ),
    ("Mixed frames from a guest over a wire to an interface, 1,000 flows", "Open vSwitch, AF_XDP", WIRE),
];

/// The titles and baselines of the rows that the README always has.
const HEADLINES: [(&str, &str); 13] = [
    ("TCP through five routers, 1 stream", "veth pairs"),
    ("TCP on one host, 1 stream", "Linux bridge"),
    ("redis on one host, 1 client", "Linux bridge"),
    ("redis between hosts, 1 client", "Linux VXLAN"),
    ("redis between hosts, 1 client", "VXLAN in pasta"),
    ("nginx on a published port, 8 clients without keep-alive", "nftables NAT"),
    ("nginx on a published port, 8 clients without keep-alive", "pasta"),
    ("Encrypted TCP, 1 stream, segmented", "wireguard-go"),
    ("TCP download, 1 stream", "pasta"),
    ("64-byte frames between guests, 1,000 flows", "Open vSwitch, DPDK"),
    ("64-byte frames among four guests, 1,000 flows", "Open vSwitch, DPDK"),
    ("Mixed frames between guests on two hosts, 1,000 flows", "Open vSwitch, AF_XDP"),
    ("Mixed frames between guests on two hosts, 1,000 flows, `--ports tap`", "Open vSwitch, AF_XDP"),
];

/// A title, the baseline's title, and the ratios with and without root.
type Row = [String; 4];

/// The indices of the two ratios in a [`Row`].
const RATIO_COLUMNS: [usize; 2] = [2, 3];

/// Builds the whole table and the README's from the main run and from the other benchmarks' Markdown, by name. A row without results
/// keeps its figures from the `published` table, or is omitted.
pub fn tables(results: Option<&Results>, saved: &BTreeMap<&str, String>, published: &str) -> [Table; 2] {
    let mut rows = Vec::new();
    for row in ROWS {
        rows.extend(fill(row, results, saved).or_else(|| published_row(published, row.0, row.1)));
    }

    [rows.iter().collect(), readme_rows(&rows)].map(|rows| {
        let mut table = Table::new(["Measurement", "Compared with", "Root", "Rootless"]).with_text_columns(2);
        rows.into_iter().for_each(|row| table.push(row.clone()));
        table
    })
}

/// Returns the title and baseline of each row that [`tables`] takes from the `published` table.
pub fn kept_rows(
    results: Option<&Results>,
    saved: &BTreeMap<&str, String>,
    published: &str,
) -> Vec<(&'static str, &'static str)> {
    let without_results = ROWS.into_iter().filter(|row| fill(*row, results, saved).is_none());
    let titles = without_results.map(|(title, baseline, _)| (title, baseline));
    titles.filter(|(title, baseline)| published_row(published, title, baseline).is_some()).collect()
}

/// Selects the [`HEADLINES`], and the weakest other row with root and without. The weakest rows come with their variants, which
/// have a longer title.
fn readme_rows(rows: &[Row]) -> Vec<&Row> {
    let weakest = Vec::from_iter(RATIO_COLUMNS.into_iter().filter_map(|column| weakest_row(rows, column)));
    let is_weakest = |row: &Row| weakest.iter().any(|weak| row[0].starts_with(&weak[0]) && row[1] == weak[1]);
    rows.iter().filter(|row| is_headline(row) || is_weakest(row)).collect()
}

fn is_headline(row: &Row) -> bool {
    HEADLINES.contains(&(&row[0], &row[1]))
}

fn weakest_row(rows: &[Row], column: usize) -> Option<&Row> {
    let others = rows.iter().filter(|row| !is_headline(row));
    let speeds = others.filter_map(|row| Some((speed(row, column)?, row)));
    speeds.min_by(|(a, _), (b, _)| a.total_cmp(b)).map(|(_, row)| row)
}

fn published_row(published: &str, title: &str, baseline: &str) -> Option<Row> {
    let cells = published.lines().map(cells).find(|cells| cells.starts_with(&[title, baseline]))?;
    Some(cells.first_chunk::<4>()?.map(str::to_owned))
}

fn fill(
    (title, baseline, source): (&str, &str, Source),
    results: Option<&Results>,
    saved: &BTreeMap<&str, String>,
) -> Option<Row> {
    let ratio = |metric, peer, baseline| {
        let ratio = results.and_then(|results| results.ratio(metric, peer, baseline));
        ratio.map(|ratio| number::ratio(&ratio)).ok_or(NOT_MEASURED)
    };
    let ratios = match source {
        Run(metric, peers, baseline) => peers.map(|peer| ratio(metric, peer, baseline)),
        RootRun(metric, peer, baseline) => [ratio(metric, peer, baseline), Err(NOT_MEASURED)],
        Saved(name, cells) => cells.map(|titles| {
            let titles = titles?;
            saved.get(name).and_then(|text| cell(text, titles)).map(str::to_owned).ok_or(NOT_MEASURED)
        }),
    };

    let has_result = ratios.iter().any(Result::is_ok);
    let [root, rootless] = ratios.map(|ratio| ratio.unwrap_or_else(str::to_owned));
    has_result.then(|| [title.into(), baseline.into(), root, rootless])
}

/// Returns the median in a column of a row, as a ratio for which higher is better.
fn speed(row: &Row, column: usize) -> Option<f64> {
    let median: f64 = row[column].split(' ').next()?.parse().ok()?;
    Some(if row[0].ends_with(LOWER_IS_BETTER) { median.recip() } else { median })
}

/// Finds a cell in the first table of a Markdown text.
fn cell<'a>(text: &'a str, (row, column): (&str, &str)) -> Option<&'a str> {
    let mut rows = text.lines().map(cells);
    let at = rows.next()?.iter().position(|title| *title == column)?;
    rows.find(|cells| cells.first() == Some(&row))?.get(at).copied()
}

fn cells(line: &str) -> Vec<&str> {
    line.split('|').skip(1).map(str::trim).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::publish::published;
    use crate::results::tests::results;

    const LAN: &str = "| Ratio | Median (spread) |\n| TCP throughput vs. macvlan | 0.60 (0.50-0.70) |\n";

    const UPLINK: &str = "\
| Frame rate ratio | Mix, 1,000 flows |
| VXLAN vs. Open vSwitch with VXLAN | 0.49 |
| VXLAN with `--ports tap` vs. Open vSwitch with VXLAN | 1.30 |
| Rootless VXLAN vs. Open vSwitch with VXLAN | 1.20 |
";

    fn chain(root_round_trip: &str) -> String {
        format!(
            "| Five routers | Root | Rootless |\n| TCP, 1 stream vs. veth pairs | 0.90 | 0.80 |\n\
             | Round trip vs. veth pairs | {root_round_trip} | 2.50 |\n"
        )
    }

    fn markdown(saved: &[(&str, &str)], published: &str) -> [String; 2] {
        let saved = saved.iter().map(|(name, text)| (*name, (*text).to_owned())).collect();
        tables(None, &saved, published).map(|table| table.to_markdown())
    }

    /// Returns the rows of the whole table for a main run.
    fn rows_of(run: &Results) -> Vec<String> {
        let [all, _] = tables(Some(run), &BTreeMap::new(), "");
        all.to_markdown().lines().skip(2).map(String::from).collect()
    }

    /// Returns the Root column of a table.
    fn root_ratios(table: &str) -> Vec<&str> {
        table.lines().skip(2).map(|line| cells(line)[2]).collect()
    }

    #[test]
    fn the_readme_gets_the_headlines_and_the_weakest_other_row_of_each_mode() {
        assert!(HEADLINES.iter().all(|headline| ROWS.iter().any(|row| (row.0, row.1) == *headline)));

        let [_, readme] = markdown(&[("lan", LAN), ("chain", &chain("1.10"))], "");
        assert_eq!(root_ratios(&readme), ["0.90", "1.10", "0.60 (0.50-0.70)"]);

        let [all, readme] = markdown(&[("lan", LAN), ("chain", &chain("2.00"))], "");
        assert_eq!(root_ratios(&all), ["0.90", "2.00", "0.60 (0.50-0.70)"]);
        assert_eq!(root_ratios(&readme), ["0.90", "2.00"]);
    }

    #[test]
    fn the_readme_shows_root_guests_with_both_kinds_of_ports() {
        let [_, readme] = markdown(&[("lan", LAN), ("chain", &chain("1.10")), ("uplink", UPLINK)], "");
        assert_eq!(root_ratios(&readme), ["0.90", "1.10", "0.60 (0.50-0.70)", "0.49", "1.30"]);
    }

    #[test]
    fn a_wire_to_an_interface_can_be_the_weakest_row() {
        let uplink = format!("{UPLINK}| Wire to an interface vs. Open vSwitch without a tunnel | 0.43 |\n");
        let [_, readme] = markdown(&[("chain", &chain("1.10")), ("uplink", &uplink)], "");
        assert!(
            readme.ends_with("interface, 1,000 flows | Open vSwitch, AF_XDP | 0.43 | needs root |\n"),
            "{readme}"
        );
    }

    #[test]
    fn four_streams_on_taps_are_compared_with_open_vswitch() {
        let run = results(&[
            (Metric::TcpFour, Vswitch, None, &[15.0]),
            (Metric::TcpFour, VswitchRootlessTap, None, &[12.0]),
            (Metric::TcpFour, OvsTso, None, &[10.0]),
        ]);

        assert_eq!(
            rows_of(&run),
            [
                "| TCP on one host, 4 streams, `--ports tap` | Open vSwitch, TAP | 1.50 (1.50-1.50) | 1.20 (1.20-1.20) |"
            ]
        );
    }

    #[test]
    fn new_names_have_a_row_for_each_kind_of_client() {
        let run = results(&[
            (Metric::NewNames, VswitchGatewayRootless, None, &[5.0]),
            (Metric::NewNames, PastaLarge, None, &[10.0]),
            (Metric::Lookups, VswitchGatewayRootless, None, &[3.0]),
            (Metric::Lookups, PastaLarge, None, &[2.0]),
        ]);

        assert_eq!(
            rows_of(&run),
            [
                "| DNS queries for new names, one socket | pasta | not measured | 0.50 (0.50-0.50) |",
                "| DNS queries for new names, a socket for each query | pasta | not measured | 1.50 (1.50-1.50) |",
            ]
        );
    }

    #[test]
    fn every_published_row_has_a_current_title() {
        for page in [include_str!("../../../docs/performance.md"), include_str!("../../../README.md")] {
            let published = published(page, "summary");
            let [all, _] = markdown(&[], published);
            assert_eq!(all.trim(), published);
        }
    }

    #[test]
    fn a_row_without_results_keeps_its_published_figures() {
        let [published, _] = markdown(&[("lan", LAN), ("chain", &chain("1.10"))], "");
        let [all, _] = markdown(&[("chain", &chain("2.00"))], &published);
        assert_eq!(root_ratios(&all), ["0.90", "2.00", "0.60 (0.50-0.70)"]);
    }

    #[test]
    fn a_row_whose_baseline_stalled_is_named_as_kept() {
        let run = |pasta: &[f64]| {
            results(&[
                (Metric::DownOne, VswitchGatewayRootless, None, &[20.0, 20.0]),
                (Metric::DownOne, PastaLarge, None, pasta),
            ])
        };
        let published = rows_of(&run(&[10.0, 10.0])).join("\n");
        let kept = |pasta| kept_rows(Some(&run(pasta)), &BTreeMap::new(), &published);

        assert_eq!(kept(&[18.0, 19.0]), []);
        assert_eq!(kept(&[18.0, 0.0]), [("TCP download, 1 stream", "pasta")]);
    }
}
