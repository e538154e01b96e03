//! Generates the reference pages of the manual from the code, and fails if the committed pages differ. `make reference` writes them.
//! Also checks that the source files and functions that the manual names exist.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use vswitch_consensus::side_file;
use vswitch_datapath::forward::DropReason;
use vswitch_proto::api::{Counter, GatewayStats, ImpairmentStats, PortCounters, TrafficStats, TunnelStats};
use vswitch_proto::command::options::{DHCP_OPTION, NetworkOption, WithParent};
use vswitch_proto::command::{Driver, NetworkKind};
use vswitch_tests::pages::root;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab, binary};

mod api;
mod command_line;
mod later_daemon;
mod released;
mod routes;

/// Environment variable that makes the tests write the generated text instead of comparing it.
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

/// Checks that a page contains these tables.
fn check(name: &str, tables: &[(&str, String)]) {
    let text = fs::read_to_string(page(name)).expect("the page exists");
    check_file(name, &tables.iter().fold(text, |page, (name, table)| with_table(&page, name, table)));
}

/// Checks that a file in `docs` has exactly this content.
fn check_file(name: &str, generated: &str) {
    if env::var_os(WRITE).is_some() {
        return fs::write(page(name), generated).expect("the page is writable");
    }
    let text = fs::read_to_string(page(name)).expect("the page exists");
    let missing = || generated.lines().filter(|line| !text.contains(line)).collect::<Vec<_>>().join("\n");
    assert!(text == generated, "docs/{name} is out of date; run `make reference`. It lacks:\n{}", missing());
}

/// Formats a Markdown table.
fn table<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let lines = [head.map(String::from), ["---"; N].map(String::from)].into_iter().chain(rows);
    lines.map(|cells| format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "))).collect()
}

/// Escapes the characters of a plain text that Markdown would interpret, except within code spans.
fn text(plain: &str) -> String {
    let escape = |(index, part): (usize, &str)| match index % 2 {
        0 => ['\\', '<', '*'].iter().fold(part.to_owned(), |part, c| part.replace(*c, &format!("\\{c}"))),
        _ => part.to_owned(),
    };
    plain.split('`').enumerate().map(escape).collect::<Vec<_>>().join("`")
}

/// Starts a daemon that has every kind of object: a cluster, and a container named `c`.
fn lab_with_cluster() -> Lab {
    let lab = Lab::with(Host::new(), &["--listen=127.0.0.1"]);
    lab.ok(&["cluster", "init"]);
    lab.ok(&["network", "create", "-d", "overlay", "shared"]);
    lab.run_idle("c", &[]);
    lab
}

#[test]
fn drop_reasons_are_those_of_the_code() {
    let row =
        |reason: &DropReason| [format!("`{}`", reason.name()), text(reason.cause()), text(reason.remedy())];
    check("drops.md", &[("reasons", table(["Reason", "Cause", "Remedy"], DropReason::ALL.iter().map(row)))]);
}

#[test]
fn side_files_are_those_of_the_code() {
    let rows = side_file::list::ALL.iter().map(|file| {
        [format!("`{}`", file.path()), format!("{:?}", file.kind), file.contents.into(), text(file.if_lost)]
    });
    check("vswitchd.md", &[("side files", table(["File", "Kind", "Contents", "If it is lost"], rows))]);
}

#[test]
fn impairment_counters_are_those_of_the_code() {
    let row = |counter: &Counter| [format!("`{}`", counter.name), text(counter.help)];
    let rows = ImpairmentStats::COUNTERS.iter().map(row);
    check("impair-reference.md", &[("counters", table(["JSON key", "Description"], rows))]);
}

/// Returns the label and the JSON key under which vswitchctl shows the counter behind a metric.
fn counter_names(metric: &str) -> Option<String> {
    let groups = [
        ("traffic", TrafficStats::COUNTERS),
        ("tunnel", TunnelStats::COUNTERS),
        ("gateway", GatewayStats::COUNTERS),
        ("port", PortCounters::COUNTERS),
    ];
    groups.into_iter().find_map(|(group, counters)| {
        let name = metric.strip_prefix(&format!("vswitch_{group}_"))?;
        let key = name.strip_suffix("_total").map_or_else(|| format!("present_{name}"), String::from);
        let counter = counters.iter().find(|counter| counter.name == key)?;
        Some(format!("{}, `{key}`", counter.label))
    })
}

/// Returns the name, type, labels and description of each metric of a running daemon, as cells of a table.
fn exported_metrics() -> Vec<[String; 4]> {
    let lab = lab_with_cluster();
    // The Raft timings are exported only once there are enough samples.
    let after_changes = || {
        lab.ok(&["network", "create", "-d", "overlay", "sample"]);
        lab.ok(&["network", "rm", "sample"]);
        lab.http("GET", "/metrics", "").body
    };
    let timings = ["vswitch_raft_sync_seconds", "vswitch_raft_commit_seconds"];
    let has_timings = |text: &String| timings.iter().all(|name| text.contains(name));
    let exposition = wait_until("the Raft timings are exported", after_changes, has_timings);
    let row = |family: &str| {
        let mut lines = family.lines();
        let (name, help) = lines.next().and_then(|line| line.split_once(' ')).expect("a family has help");
        let kind = lines.next().and_then(|line| line.rsplit(' ').next()).expect("a family has a type");
        let labels = lines.next().and_then(|line| line.split_once('{')).map_or("", |(_, labels)| labels);
        let labels = labels.split(',').filter_map(|label| Some(format!("`{}`", label.split_once('=')?.0)));
        let labels = labels.collect::<Vec<_>>().join(", ");
        [format!("`{name}`"), kind.into(), labels, text(help)]
    };
    exposition.split("# HELP ").skip(1).map(row).collect()
}

#[test]
fn metrics_are_those_of_a_running_daemon() {
    // The counters that vswitchctl also shows have a table of their own.
    let (mut counters, mut others) = (Vec::new(), Vec::new());
    for [name, kind, labels, help] in exported_metrics() {
        match counter_names(name.trim_matches('`')) {
            Some(names) => counters.push([name, names, help]),
            None => others.push([name, kind, labels, help]),
        }
    }
    check(
        "metrics.md",
        &[
            ("counters", table(["Metric", "Name in vswitchctl, JSON key", "Description"], counters)),
            ("metrics", table(["Metric", "Type", "Labels", "Description"], others)),
        ],
    );
}

/// Flags with their values and explanations, from the help of a command.
fn flags(help: &str) -> String {
    let mut rows = String::from("| Flag | Description |\n| --- | --- |\n");
    for paragraph in help.split("\n\n") {
        let mut lines = paragraph.lines().map(str::trim);
        let flag = lines.find(|line| line.starts_with("--")).unwrap_or_default();
        let help: Vec<&str> = lines.take_while(|line| !line.is_empty()).collect();
        if !flag.is_empty() {
            // A switch takes a value, too, which nobody needs to know. The bar of a table has to be escaped.
            let flag = flag.split(" [").next().unwrap_or_default().replace(['<', '>'], "");
            rows += &format!("| `{flag}` | {} |\n", text(&help.join(" ")).replace('|', "\\|"));
        }
    }
    rows
}

#[test]
fn flags_of_the_daemon_are_those_of_its_help() {
    let help = Command::new(binary("vswitchd")).arg("--help").output().expect("vswitchd runs");
    check("vswitchd.md", &[("flags", flags(&String::from_utf8(help.stdout).expect("it is text")))]);
}

#[test]
fn network_options_are_those_of_the_code() {
    let row = |option: &NetworkOption| {
        let values: Vec<String> = option.values.iter().map(|value| format!("`{value}`")).collect();
        let drivers = match option.only {
            Some(Driver::Bridge) => "bridge",
            Some(_) => "overlay",
            None if option.name == DHCP_OPTION => "all but overlay",
            None if option.with_parent == WithParent::Never => "bridge, overlay",
            None => "all",
        };
        let with_parent = match option.with_parent {
            WithParent::Either => "allowed",
            WithParent::Never => "refused",
            WithParent::Only => "required",
        };
        let kinds = [(NetworkKind::Unaddressed, "no addresses"), (NetworkKind::Wire, "wire")];
        let kinds = kinds.iter().filter(|(kind, _)| option.also_in.contains(kind)).map(|(_, name)| *name);
        let kinds = kinds.collect::<Vec<_>>().join(", ");
        [
            format!("`{}`", option.name),
            values.join(", "),
            text(option.help),
            drivers.into(),
            with_parent.into(),
            kinds,
        ]
    };
    let head = ["Option", "Values or example", "Description", "Drivers", "`parent`", "Also valid with"];
    check("options.md", &[("options", table(head, NetworkOption::listed().map(row)))]);
}

#[test]
fn options_of_networks_take_the_documented_values() {
    let lab = Lab::with(Host::new(), &["--listen=127.0.0.1"]);
    for (driver, name) in [(Driver::Bridge, "bridge"), (Driver::Overlay, "overlay")] {
        let mut accepted = BTreeSet::new();
        for option in NetworkOption::listed() {
            // These options need a LAN, so the `lan` suite tests them.
            if option.with_parent == WithParent::Only {
                accepted.extend(option.supports(driver).then_some(option.name));
                continue;
            }
            for value in option.values {
                let given = format!("{}={value}", option.name);
                let created =
                    lab.ctl(&["network", "create", "-d", name, "--subnet=10.1.0.0/24", "-o", &given, "net"]);
                assert_eq!(created.code == 0, option.supports(driver), "{given}: {created:?}");
                if created.code == 0 {
                    lab.ok(&["network", "rm", "net"]);
                    accepted.insert(option.name);
                }
            }
        }
        let refusal = lab.ctl(&["network", "create", "-d", name, "-o", "none=1", "net"]).stderr;
        let (_, names) = refusal.split_once("valid options are ").expect("the error lists the options");
        let listed: BTreeSet<&str> = names.split(';').take(1).flat_map(|names| names.split(", ")).collect();
        assert_eq!(listed, accepted, "{refusal}");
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
                let definitions = [format!("fn {name}("), format!("fn {name}<"), format!("int {name}(")];
                let is_there = definitions.iter().any(|definition| source.contains(definition));
                assert!(is_there, "{}: there is no function {name} in {code}", page.display());
                functions += 1;
            }
        }
    }
    assert!(named > 50 && functions > 10, "the pages name {named} files and {functions} functions");
}
