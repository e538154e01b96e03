//! Source code rules that clippy does not cover.
//!
//! Each rule is a function that takes a file and returns a list of violations. One test runs all rules over the source tree, and
//! another checks with a bad example that each rule can fail.

use std::collections::BTreeSet;
use std::fs;

use source::{Source, matches_at, paths};
use vswitch_tests::pages::root;

mod self_tests;
mod source;

/// Maximum number of lines in a file before its tests. This is a guideline, so raise it for a longer file that has a single job.
const FILE_LINES_MAX: usize = 1100;

/// Crates without access to clocks, sockets and files. Their dependencies ensure most of this; the rest is
/// checked here.
const PURE: &[&str] = &["proto", "switch/datapath", "switch/state", "ctl/lab", "ctl/template"];

/// Modules of the standard library that pure crates must not use.
const IMPURE: &[&str] = &["std::env", "std::fs", "std::process", "std::thread"];

/// The daemon's modules, lowest layer first. Each may only import the modules before it.
const ROOMS: &[&str] = &[
    "rootless",
    "apparmor",
    "config",
    "socket",
    "handover",
    "fabric",
    "shared",
    "host",
    "paths",
    "dns",
    "control",
    "endpoints",
    "cluster",
    "networks",
    "containers",
    "read",
    "diagnostics",
    "admission",
    "http",
    "docker",
];

/// The only crate with `unsafe`.
const SYSTEM_CALLS: &str = "switch/sys/src/";

const VAGUE: &[&str] =
    &["utils", "util", "helpers", "helper", "common", "manager", "core", "data", "internal", "misc", "stuff"];

// --- rules over Rust files ---------------------------------------------------------------------------------

fn below(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

fn is_pure(source: &Source) -> bool {
    PURE.iter().any(|place| source.path.strip_prefix(place).is_some_and(|rest| rest.starts_with("/src/")))
}

fn purity(source: &Source) -> Vec<String> {
    if !is_pure(source) {
        return Vec::new();
    }
    let mut complaints = Vec::new();
    for (token, path) in paths(source) {
        let path = path.join("::");
        if IMPURE.iter().any(|bad| below(&path, bad)) {
            complaints.push(source.complain(&token, format_args!("a pure crate names {path}")));
        }
    }
    if source.path.ends_with("/src/lib.rs") {
        let lints = ["forbid ( unsafe_code )", "deny ( clippy : : disallowed_methods )"];
        let lacks = |lint: &&&str| {
            let pattern = format!("# ! [ {lint} ]");
            !(0..source.all.len()).any(|at| matches_at(&source.all, at, &pattern))
        };
        let lacking = lints.iter().filter(lacks);
        complaints.extend(
            lacking.map(|lint| format!("{}: a pure crate lacks #![{}]", source.path, lint.replace(' ', ""))),
        );
    }
    complaints
}

/// Finds imports from a lower layer of the daemon to a higher one.
fn circles(source: &Source) -> Vec<String> {
    let Some(place) = source.path.strip_prefix("switch/daemon/src/") else { return Vec::new() };
    let rank = |room: &str| ROOMS.iter().position(|other| *other == room);
    let room = place.split('/').next().unwrap_or_default().trim_end_matches(".rs");
    // Files that start and connect these modules are above all of them.
    let Some(own) = rank(room) else { return Vec::new() };
    let mut complaints = Vec::new();
    for (token, path) in paths(source) {
        let [first, other, ..] = &path[..] else { continue };
        if first == "crate" && rank(other).is_none_or(|other| other > own) {
            complaints
                .push(source.complain(&token, format_args!("{room} imports {other}, which is above it")));
        }
    }
    complaints
}

/// Finds imports against the order of the table in `worker.rs`.
fn worker_layers(source: &Source) -> Vec<String> {
    if !source.path.starts_with("switch/dataplane/src/worker/") {
        return Vec::new();
    }

    let table =
        include_str!("../../switch/dataplane/src/worker.rs").lines().filter(|line| line.starts_with("//! |"));
    let modules: Vec<&str> = table.flat_map(|line| line.split('`').skip(1).step_by(2)).collect();
    let own = source.module()[1];
    let Some(position) = modules.iter().position(|module| *module == own) else {
        return vec![format!("{}: the table in worker.rs lacks this module", source.path)];
    };

    let mut complaints = Vec::new();
    for (token, path) in paths(source) {
        let [_, parent, other, ..] = &path[..] else { continue };
        if parent == "worker" && modules[..position].contains(&other.as_str()) {
            complaints
                .push(source.complain(&token, format_args!("{own} imports {other}, which is above it")));
        }
    }
    complaints
}

fn unsafe_code(source: &Source) -> Vec<String> {
    if source.path.starts_with(SYSTEM_CALLS) {
        return Vec::new();
    }
    let found = source.all.iter().filter(|token| token.text == "unsafe");
    found.map(|token| source.complain(token, format_args!("`unsafe` outside of {SYSTEM_CALLS}"))).collect()
}

/// musl counts `O_PATH` among the access modes, which `OpenOptions::custom_flags` clears. No test runs the static programs.
fn raw_o_path(source: &Source) -> Vec<String> {
    let is_typed = |at: usize| at >= 3 && matches_at(&source.all, at - 3, "OFlag : :");
    let found = source.all.iter().enumerate().filter(|(at, token)| token.text == "O_PATH" && !is_typed(*at));
    let advice = "with musl, OpenOptions drops O_PATH; pass OFlag::O_PATH to nix::fcntl::open";
    found.map(|(_, token)| source.complain(token, format_args!("{advice}"))).collect()
}

fn sizes(source: &Source) -> Vec<String> {
    let lines = source.lines_before_tests;
    let complaint = || {
        let path = &source.path;
        format!(
            "{path}: {lines} lines before its tests. This is a sign, not a rule: if the file has several jobs, \
             give each a file; if it has one, raise FILE_LINES_MAX in tests/suites/tidy.rs"
        )
    };
    (lines > FILE_LINES_MAX).then(complaint).into_iter().collect()
}

fn vague_names(source: &Source) -> Vec<String> {
    let mut names: BTreeSet<&str> = source.module().into_iter().collect();
    for pair in source.all.windows(2).filter(|pair| pair[0].text == "mod") {
        names.insert(&pair[1].text);
    }
    let vague = names.into_iter().filter(|name| VAGUE.contains(name));
    vague.map(|name| format!("{}: module name `{name}` says nothing", source.path)).collect()
}

// --- rules over other files --------------------------------------------------------------------------------

/// Names under `[dependencies]`, `[dev-dependencies]`, `[build-dependencies]` and their target-specific
/// forms.
fn direct_dependencies(manifest: &str) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    let mut inside = false;
    for line in manifest.lines().map(str::trim) {
        if let Some(section) = line.strip_prefix('[') {
            inside =
                section.trim_end_matches(']').ends_with("dependencies") && !section.starts_with("workspace");
        } else if inside && line.starts_with(|c: char| c.is_ascii_alphanumeric()) {
            names.extend(line.split(['.', '=', ' ']).next());
        }
    }
    names
}

fn undocumented_dependencies(manifest: &str, architecture: &str) -> Vec<String> {
    let documented = |name: &str| architecture.lines().any(|line| row_names(line, name));
    let names = direct_dependencies(manifest).into_iter();
    let ours = |name: &str| name.starts_with("vswitch");
    names
        .filter(|name| !ours(name) && !documented(name))
        .map(|name| format!("dependency `{name}` has no line in docs/architecture.md"))
        .collect()
}

/// Whether a line is a table row whose first cell contains `name`.
fn row_names(line: &str, name: &str) -> bool {
    line.strip_prefix('|')
        .and_then(|row| row.split('|').next())
        .is_some_and(|cell| cell.contains(&format!("`{name}`")))
}

/// Returns the path fragments and whole words that refer to a particular machine or to unfinished work, and so do not belong in
/// the repository. They are assembled from halves, so that this file passes its own rule.
fn forbidden() -> (Vec<String>, Vec<String>) {
    let join = |halves: &[(&str, &str)]| halves.iter().map(|(a, b)| format!("{a}{b}")).collect();
    (join(&[("/wo", "rk/"), ("/ho", "me/")]), join(&[("TO", "DO"), ("FIX", "ME"), ("XX", "X"), ("HA", "CK")]))
}

fn words(path: &str, text: &str) -> Vec<String> {
    let (pieces, whole) = forbidden();
    let mut complaints = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let pieces = pieces.iter().filter(|piece| line.contains(piece.as_str()));
        let in_line: Vec<&str> = line.split(|c: char| !c.is_alphanumeric()).collect();
        let whole = whole.iter().filter(|word| in_line.contains(&word.as_str()));
        complaints.extend(pieces.chain(whole).map(|word| format!("{path}:{}: `{word}`", number + 1)));
    }
    complaints
}

// --- the tree ----------------------------------------------------------------------------------------------

/// Text files below `start`, as paths from the root, with their content.
fn texts(start: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let mut open = vec![root().join(start)];
    while let Some(path) = open.pop() {
        if path.ends_with("tests/fuzz/target") || path.ends_with("tests/fuzz/artifacts") {
            continue;
        }
        if path.is_dir() {
            let entries = fs::read_dir(&path).unwrap();
            open.extend(entries.map(|entry| entry.unwrap().path()));
        } else if let Ok(text) = fs::read_to_string(&path) {
            let relative = path.strip_prefix(root()).unwrap().to_str().unwrap();
            found.push((relative.to_owned(), text));
        }
    }
    found.sort();
    found
}

fn sources() -> Vec<Source> {
    let files = ["proto", "switch", "ctl", "packaging"].into_iter().flat_map(texts);
    let rust = files.filter(|(path, _)| path.ends_with(".rs") && path.contains("/src/"));
    let mut sources: Vec<Source> = rust.map(|(path, text)| Source::parse(&path, &text)).collect();
    // A file declared as `#[cfg(test)] mod name;` consists of tests only.
    let mut tests = BTreeSet::new();
    for source in &sources {
        let stem = source.path.trim_end_matches(".rs");
        let directory = ["/mod", "/lib", "/main"].iter().find_map(|s| stem.strip_suffix(s)).unwrap_or(stem);
        tests.extend(source.test_modules.iter().map(|name| format!("{directory}/{name}")));
    }
    for source in &mut sources {
        let stem = source.path.trim_end_matches(".rs").trim_end_matches("/mod");
        if tests.iter().any(|test| stem == test || stem.starts_with(&format!("{test}/"))) {
            source.code.clear();
            source.lines_before_tests = 0;
        }
    }
    sources
}

/// Runs all rules in one test, because reading the tree takes longer than checking it.
#[test]
fn sources_follow_each_rule() {
    let sources = sources();
    for path in [
        "proto/src/lib.rs",
        "switch/datapath/src/lib.rs",
        "switch/daemon/src/lib.rs",
        "packaging/vswitch/src/bin/vswitchd.rs",
    ] {
        assert!(sources.iter().any(|source| source.path == path), "{path} was not read");
    }
    assert!(sources.iter().map(|source| paths(source).len()).sum::<usize>() > 1000);
    let rules = [purity, circles, worker_layers, unsafe_code, raw_o_path, sizes, vague_names];
    let complaints: Vec<String> = rules.iter().flat_map(|rule| sources.iter().flat_map(rule)).collect();
    assert!(complaints.is_empty(), "\n{}\n", complaints.join("\n"));
}

#[test]
fn each_dependency_has_its_reason() {
    let architecture = fs::read_to_string(root().join("docs/architecture.md")).unwrap();
    let packages = ["proto", "switch", "ctl", "packaging", "perf", "tests"];
    let manifests: Vec<_> =
        packages.into_iter().flat_map(texts).filter(|(path, _)| path.ends_with("/Cargo.toml")).collect();
    assert!(manifests.len() >= packages.len());
    let complaints: Vec<String> =
        manifests.iter().flat_map(|(_, text)| undocumented_dependencies(text, &architecture)).collect();
    assert!(complaints.is_empty(), "\n{}\n", complaints.join("\n"));
}

#[test]
fn texts_are_at_home_anywhere() {
    let starts = [
        "proto",
        "switch",
        "ctl",
        "perf",
        "tests",
        "docs",
        "packaging",
        ".ci",
        ".config",
        ".github",
        "SECURITY.md",
        "Makefile",
        "README.md",
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "Cargo.toml",
        "deny.toml",
        "clippy.toml",
    ];
    let complaints: Vec<String> =
        starts.into_iter().flat_map(texts).flat_map(|(path, text)| words(&path, &text)).collect();
    assert!(complaints.is_empty(), "\n{}\n", complaints.join("\n"));
}
