//! Each rule reports violations and accepts correct code.

use super::*;

/// Number of complaints of `rule` about `text` at `path`.
fn complaints(rule: fn(&Source) -> Vec<String>, path: &str, text: &str) -> usize {
    rule(&Source::parse(path, text)).len()
}

#[test]
fn impure_code_is_seen() {
    let path = "switch/state/src/ipam.rs";
    for text in [
        "fn f() { std::fs::read(p) }",
        "use std::{collections::BTreeMap, thread};",
        "mod inner { use std::process::Command as C; }",
    ] {
        assert_eq!(complaints(purity, path, text), 1, "{text}");
        assert_eq!(complaints(purity, "switch/daemon/src/main.rs", text), 0, "{text}");
    }
    let tests = "use std::collections::BTreeMap; #[cfg(test)] mod tests { use std::fs; }";
    assert_eq!(complaints(purity, path, tests), 0);
}

#[test]
fn an_impure_head_is_seen() {
    let path = "switch/datapath/src/lib.rs";
    let both = "#![forbid(unsafe_code)]\n#![deny(clippy::disallowed_methods)]\nfn f() {}";
    assert_eq!(complaints(purity, path, both), 0);
    assert_eq!(complaints(purity, path, "#![forbid(unsafe_code)]"), 1);
    assert_eq!(complaints(purity, path, "// #![forbid(unsafe_code)]"), 2);
}

#[test]
fn imports_of_upper_rooms_are_seen() {
    let text = "use crate::{control::Control, containers}; use super::jobs; use crate::serve;";
    assert_eq!(complaints(circles, "switch/daemon/src/networks/create.rs", text), 2);
    assert_eq!(complaints(circles, "switch/daemon/src/http/networks.rs", text), 1);
    assert_eq!(complaints(circles, "switch/daemon/src/events.rs", text), 0);
    assert_eq!(complaints(circles, "switch/state/src/lib.rs", text), 0);
}

#[test]
fn imports_of_upper_worker_layers_are_seen() {
    let text = "use super::output::Output; use super::pipeline::Pipeline;";
    assert_eq!(complaints(super::worker_layers, "switch/dataplane/src/worker/delivery.rs", text), 1);
    assert_eq!(complaints(super::worker_layers, "switch/dataplane/src/worker/engine/epoll.rs", text), 0);
}

#[test]
fn unsafe_elsewhere_is_seen() {
    let text = "fn f() { unsafe { g() } }";
    assert_eq!(complaints(unsafe_code, "switch/dataplane/src/tap.rs", text), 1);
    assert_eq!(complaints(unsafe_code, "switch/sys/src/tun.rs", text), 0);
    assert_eq!(complaints(unsafe_code, "ctl/src/main.rs", "/// unsafe\nfn f() { g(\"unsafe\") }"), 0);
}

#[test]
fn a_raw_o_path_is_seen() {
    let path = "switch/dataplane/src/vm.rs";
    assert_eq!(complaints(raw_o_path, path, "fn f() { options.custom_flags(libc::O_PATH); }"), 1);
    assert_eq!(complaints(raw_o_path, path, "fn f() { open(path, OFlag::O_PATH, mode); }"), 0);
}

#[test]
fn big_files_are_seen() {
    let path = "ctl/src/main.rs";
    let file = "// line\n".repeat(FILE_LINES_MAX);
    let tests = "#[cfg(test)]\nmod tests {\n}\n";
    assert_eq!(complaints(sizes, path, &format!("{file}{tests}")), 0);
    assert_eq!(complaints(sizes, path, &format!("{file}fn f() {{}}\n{tests}")), 1);
}

#[test]
fn vague_names_are_seen() {
    assert_eq!(complaints(vague_names, "switch/sys/src/utils.rs", ""), 1);
    assert_eq!(complaints(vague_names, "switch/sys/src/lib.rs", "mod helpers; mod forward;"), 1);
    assert_eq!(complaints(vague_names, "switch/datapath/src/forward/fdb.rs", "mod aging {}"), 0);
}

#[test]
fn undocumented_dependencies_are_seen() {
    let manifest = "[package]\nname = \"x\"\n[dependencies]\nvswitchd.workspace = true\nserde = \"1\"\n\
                    [target.'cfg(unix)'.dev-dependencies]\nrand.workspace = true\n[lints]\nworkspace = true\n";
    let documented = "| `serde` | the format of everything, unlike `rand` |";
    assert_eq!(undocumented_dependencies(manifest, documented).len(), 1);
    assert_eq!(undocumented_dependencies(manifest, &format!("{documented}\n| `rand` | dice |")).len(), 0);
}

#[test]
fn forbidden_words_are_seen() {
    let (pieces, whole) = forbidden();
    for word in pieces.into_iter().chain(whole) {
        assert_eq!(words("README.md", &format!("a\nb {word} c")), [format!("README.md:2: `{word}`")]);
    }
    assert!(words("README.md", "the network/address, homework, hacks, a.XXXXXX").is_empty());
}
