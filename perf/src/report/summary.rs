//! The summary table: vswitch's strong and weak results, each as a ratio to the usual alternative.

use std::collections::BTreeMap;

use super::number;
use super::table::Table;
use crate::metric::Metric;
use crate::peers::PeerKind::{
    self, Aardvark, Bridge, KernelNat, KernelVxlan, KernelVxlanSeg, PastaLarge, PastaVxlan,
    VswitchGatewayConntrack, VswitchGatewayKernel, VswitchGatewayRootless, VswitchRootless, VswitchVeth,
    VswitchVxlanRootless, VswitchVxlanSegRootless, VswitchVxlanVeth, VswitchVxlanVethSeg,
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
const REMOTE_GUESTS: Source = Saved(
    "uplink",
    [
        Ok(("VXLAN vs. Open vSwitch with VXLAN", "Mix, 1,000 flows")),
        Ok(("Rootless VXLAN vs. Open vSwitch with VXLAN", "Mix, 1,000 flows")),
    ],
);

/// The title, the baseline's title and the source of each row.
const ROWS: [(&str, &str, Source); 25] = [
    ("TCP through five routers, 1 stream", "veth pairs", of_labs("chain", "TCP, 1 stream vs. veth pairs")),
    (
        "Round trip through five routers (lower is better)",
        "veth pairs",
        of_labs("chain", "Round trip vs. veth pairs"),
    ),
    ("TCP on one host, 1 stream", "Linux bridge", Run(Metric::TcpOne, ONE_HOST, Bridge)),
    ("TCP on one host, 4 streams", "Linux bridge", Run(Metric::TcpFour, ONE_HOST, Bridge)),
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
        "TCP between hosts, 1 stream, link passes GSO",
        "Linux VXLAN",
        Run(Metric::TcpOne, TWO_HOSTS, KernelVxlan),
    ),
    (
        "TCP between hosts, 1 stream, link passes GSO",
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
    ("DNS queries for cached names", "aardvark-dns", Run(Metric::Names, GATEWAY, Aardvark)),
    ("DNS queries for new names", "aardvark-dns", Run(Metric::NewNames, GATEWAY, Aardvark)),
    ("64-byte frames between guests, 1,000 flows", "Open vSwitch, DPDK", GUESTS),
    ("Mixed frames between guests on two hosts, 1,000 flows", "Open vSwitch, AF_XDP", REMOTE_GUESTS),
];

/// The titles and baselines of the rows that the README always has.
const HEADLINES: [(&str, &str); 9] = [
    ("TCP through five routers, 1 stream", "veth pairs"),
    ("TCP on one host, 1 stream", "Linux bridge"),
    ("redis on one host, 1 client", "Linux bridge"),
    ("redis between hosts, 1 client", "Linux VXLAN"),
    ("redis between hosts, 1 client", "VXLAN in pasta"),
    ("nginx on a published port, 8 clients without keep-alive", "nftables NAT"),
    ("nginx on a published port, 8 clients without keep-alive", "pasta"),
    ("Encrypted TCP, 1 stream, segmented", "wireguard-go"),
    ("TCP download, 1 stream", "pasta"),
];

/// A title, the baseline's title, and the ratios with and without root.
type Row = [String; 4];

/// Builds the whole table and the README's from the main run and from the other benchmarks' Markdown, by name. The README gets the
/// [`HEADLINES`] and the weakest of the other rows. Rows without results are omitted.
pub fn tables(results: &Results, saved: &BTreeMap<&str, String>) -> [Table; 2] {
    let rows: Vec<Row> = ROWS.into_iter().filter_map(|row| fill(row, results, saved)).collect();
    let is_headline = |row: &&Row| HEADLINES.contains(&(&row[0], &row[1]));
    let weakest = rows.iter().filter(|row| !is_headline(row)).min_by(|a, b| speed(a).total_cmp(&speed(b)));
    [
        rows.iter().collect(),
        Vec::from_iter(rows.iter().filter(|row| is_headline(row) || Some(*row) == weakest)),
    ]
    .map(|rows| {
        let mut table = Table::new(["Measurement", "Compared with", "Root", "Rootless"]).with_text_columns(2);
        rows.into_iter().for_each(|row| table.push(row.clone()));
        table
    })
}

fn fill(
    (title, baseline, source): (&str, &str, Source),
    results: &Results,
    saved: &BTreeMap<&str, String>,
) -> Option<Row> {
    let ratio = |metric, peer, baseline| {
        results.ratio(metric, peer, baseline).map(|ratio| number::ratio(&ratio)).ok_or(NOT_MEASURED)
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

/// Returns the worse of a row's two medians, as a ratio for which higher is better.
fn speed([title, _, ratios @ ..]: &Row) -> f64 {
    let medians = ratios.iter().filter_map(|ratio| ratio.split(' ').next()?.parse::<f64>().ok());
    medians
        .map(|median| if title.ends_with(LOWER_IS_BETTER) { median.recip() } else { median })
        .fold(f64::INFINITY, f64::min)
}

/// Finds a cell in the first table of a Markdown text.
fn cell<'a>(text: &'a str, (row, column): (&str, &str)) -> Option<&'a str> {
    let mut rows = text.lines().map(|line| Vec::from_iter(line.split('|').skip(1).map(str::trim)));
    let at = rows.next()?.iter().position(|title| *title == column)?;
    rows.find(|cells| cells.first() == Some(&row))?.get(at).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::tests::results;

    #[test]
    fn the_readme_gets_the_headlines_and_the_weakest_other_row() {
        assert!(HEADLINES.iter().all(|headline| ROWS.iter().any(|row| (row.0, row.1) == *headline)));
        let lan = "| Ratio | Median (spread) |\n| TCP throughput vs. macvlan | 0.60 (0.50-0.70) |\n";
        for (round_trip, weakest) in
            [("1.50", "| macvlan | 0.60 (0.50-0.70) | needs root |"), ("2.00", "| 1.10 | 2.00 |")]
        {
            let chain = format!(
                "| Five routers | Root | Rootless |\n| TCP, 1 stream vs. veth pairs | 0.90 | 0.80 |\n| Round trip vs. veth pairs | 1.10 | {round_trip} |\n"
            );
            let [all, readme] = tables(&results(&[]), &[("lan", lan.into()), ("chain", chain)].into())
                .map(|table| table.to_markdown());
            assert_eq!((all.lines().count(), readme.lines().count()), (5, 4), "{all}{readme}");
            assert!(readme.contains("| 0.90 | 0.80 |") && readme.contains(weakest), "{readme}");
        }
    }
}
