//! Compares the pages that list something completely with the program: each option of networks, each counter and reason for
//! dropped frames, each flag of the daemon. Files of the source that a page names have to be there, with the
//! functions that it names after them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use vswitch_datapath::forward::DropReason;
use vswitch_proto::api::{Counter, GatewayStats, ImpairmentStats, PortCounters, TrafficStats, TunnelStats};
use vswitch_proto::command::Driver;
use vswitch_state::Rejected;
use vswitch_tests::{Host, Lab, binary};

use crate::pages::root;

/// Environment variable that has the tests write the tables made from the code, instead of comparing them.
const WRITE: &str = "VSWITCH_WRITE_TABLES";

fn page(name: &str) -> PathBuf {
    root().join("docs").join(name)
}

/// Replaces the table after the comment `<!-- from the code: NAME -->`.
fn with_table(page: &str, name: &str, table: &str) -> String {
    let mark = format!("<!-- from the code: {name} -->\n\n");
    let (before, after) = page.split_once(&mark).unwrap_or_else(|| panic!("the page has no {mark:?}"));
    match after.split_once("\n\n") {
        Some((_, rest)) => format!("{before}{mark}{table}\n{rest}"),
        None => format!("{before}{mark}{table}"),
    }
}

/// Checks that a page has these tables.
fn check(name: &str, tables: &[(&str, String)]) {
    let path = page(name);
    let text = fs::read_to_string(&path).expect("the page is there");
    let renewed = tables.iter().fold(text.clone(), |page, (name, table)| with_table(&page, name, table));
    if env::var_os(WRITE).is_some() {
        fs::write(path, renewed).expect("the page can be written");
        return;
    }
    let missing: Vec<&str> = renewed.lines().filter(|line| !text.contains(line)).collect();
    assert!(
        renewed == text,
        "docs/{name} is not what the code says, it lacks:\n{}\nWrite its tables with:\n  \
         {WRITE}=yes cargo test -p vswitch-tests --test suites reference::",
        missing.join("\n")
    );
}

fn counters(all: &[Counter]) -> String {
    let rows = all.iter().map(|c| format!("| {} | `{}` | {} |\n", c.label, c.name, c.help));
    format!("| row | in JSON | counts |\n| --- | --- | --- |\n{}", rows.collect::<String>())
}

#[test]
fn drop_reasons_and_counters_are_those_of_the_code() {
    let row =
        |reason: &DropReason| format!("| `{}` | {} | {} |\n", reason.name(), reason.cause(), reason.remedy());
    let reasons: String = DropReason::ALL.iter().map(row).collect();
    let reasons = format!("| reason | dropped frame | what helps |\n| --- | --- | --- |\n{reasons}");
    check(
        "drops.md",
        &[
            ("reasons", reasons),
            ("traffic", counters(TrafficStats::COUNTERS)),
            ("tunnels", counters(TunnelStats::COUNTERS)),
            ("gateways", counters(GatewayStats::COUNTERS)),
            ("ports", counters(PortCounters::COUNTERS)),
            ("impairments", counters(ImpairmentStats::COUNTERS)),
        ],
    );
}

/// Flags with their values and explanations, from the help of a command.
fn flags(help: &str) -> String {
    let mut rows = String::from("| flag | |\n| --- | --- |\n");
    for paragraph in help.split("\n\n") {
        let mut lines = paragraph.lines().map(str::trim);
        let flag = lines.find(|line| line.starts_with("--")).unwrap_or_default();
        let text: Vec<&str> = lines.take_while(|line| !line.is_empty()).collect();
        if !flag.is_empty() {
            // A switch takes a value, too, which nobody needs to know. The bar of a table has to be escaped.
            let flag = flag.split(" [").next().unwrap_or_default().replace(['<', '>'], "");
            rows += &format!("| `{flag}` | {} |\n", text.join(" ").replace('|', "\\|"));
        }
    }
    rows
}

#[test]
fn flags_of_the_daemon_are_those_of_its_help() {
    let help = Command::new(binary("vswitchd")).arg("--help").output().expect("vswitchd runs");
    check("vswitchd.md", &[("flags", flags(&String::from_utf8(help.stdout).expect("it is text")))]);
}

/// A row of the page with the options of networks.
struct Row {
    option: String,
    values: Vec<String>,
    networks: String,
}

fn rows() -> Vec<Row> {
    let page = fs::read_to_string(page("options.md")).expect("the page is there");
    let networks = page.split("\n## ").next().unwrap_or_default();
    let rows = networks.lines().filter_map(|line| line.strip_prefix("| `"));
    rows.filter_map(|row| {
        let cells: Vec<&str> = row.split(" | ").collect();
        let [option, values, networks, _] = cells[..] else { return None };
        let values = values.split('`').skip(1).step_by(2).map(String::from).collect();
        Some(Row { option: option.trim_end_matches('`').into(), values, networks: networks.into() })
    })
    .collect()
}

/// Options that a driver lists when it refuses one.
fn options(driver: Driver) -> BTreeSet<String> {
    let refusal = Rejected::UnknownOption { option: "none".into(), driver }.to_string();
    let list = refusal.split_once("there are ").and_then(|(_, list)| list.split_once(';'));
    let (list, _) = list.unwrap_or_else(|| panic!("{refusal:?} lists no options"));
    list.split(", ").map(String::from).collect()
}

#[test]
fn options_of_networks_are_those_of_their_drivers() {
    for (driver, name) in [(Driver::Bridge, "bridge"), (Driver::Overlay, "overlay")] {
        let listed: BTreeSet<String> =
            rows().into_iter().filter(|row| row.networks.contains(name)).map(|row| row.option).collect();
        assert_eq!(
            listed,
            options(driver),
            "on the left, options with a row in docs/options.md for the driver {name}; on the right, those that it has: \
             write a row `| option | values | drivers | meaning |` for each that lacks one"
        );
    }
}

#[test]
fn options_of_networks_take_the_documented_values() {
    let lab = Lab::with(Host::new(), &["--listen=127.0.0.1"]);
    for row in rows() {
        for driver in ["bridge", "overlay"].into_iter().filter(|driver| row.networks.contains(driver)) {
            assert!(!row.values.is_empty(), "{} has no value in docs/options.md", row.option);
            for value in &row.values {
                let option = format!("{}={value}", row.option);
                lab.ok(&["network", "create", "-d", driver, "--subnet=10.1.0.0/24", "-o", &option, "net"]);
                lab.ok(&["network", "rm", "net"]);
            }
        }
    }
}

/// Directories of the source, as pages name them.
const SOURCES: [&str; 7] = ["ctl/", "docs/", "packaging/", "perf/", "proto/", "switch/", "tests/"];

/// Whether a piece of code on a page is the path of a file.
fn is_path(code: &str) -> bool {
    SOURCES.iter().any(|start| code.starts_with(start)) && !code.contains([' ', '*'])
}

#[test]
fn files_and_functions_that_pages_name_are_there() {
    let directories = [root().into(), page(""), page("adr")];
    let files =
        directories.iter().flat_map(|path| fs::read_dir(path).expect("the directory is there").flatten());
    let pages = files.map(|file| file.path()).filter(|path| path.extension().is_some_and(|end| end == "md"));
    let (mut named, mut functions) = (0, 0);
    for page in pages {
        let text = fs::read_to_string(&page).expect("the page is text");
        let pieces: Vec<&str> = text.split('`').collect();
        for (index, code) in pieces.iter().enumerate().skip(1).step_by(2) {
            if !is_path(code) {
                continue;
            }
            assert!(root().join(code).exists(), "{}: there is no {code}", page.display());
            named += 1;
            // As in: `file`, `function`.
            if let [", ", name, ..] = pieces[index + 1..]
                && !is_path(name)
            {
                let source = fs::read_to_string(root().join(code)).expect("a file with a function is text");
                let is_there = ["(", "<"].iter().any(|next| source.contains(&format!("fn {name}{next}")));
                assert!(is_there, "{}: there is no function {name} in {code}", page.display());
                functions += 1;
            }
        }
    }
    assert!(named > 50 && functions > 10, "the pages name {named} files and {functions} functions");
}
