//! Checks that the programs still have every name that a release had, as `docs/compatibility.md` promises.
//!
//! Each line of [`LIST`] is a kind and a name, such as `flag vswitchctl ps --all`. The list grows only with a release, so a name can
//! change freely until then.

use std::collections::BTreeSet;
use std::path::Path;
use std::{env, fs, iter, process};

use clap::{Command, CommandFactory, Parser};
use regex_lite::Regex;
use serde_json::Value;
use vswitch_datapath::forward::DropReason;
use vswitch_proto::command::options::{CHECKSUM_OFFLOAD_LABEL, OPTIONS};
use vswitch_tests::binary;
use vswitch_tests::pages::root;
use vswitch_tests::process::Output;
use vswitchd::config::{Arguments, Config, RecoverArguments};

use super::{WRITE, api, exported_metrics};

const LIST: &str = "tests/golden/released-names.txt";

/// Topology files that together use every released key.
const TOPOLOGIES: [&str; 2] =
    ["tests/golden/released-keys/lab.clab.yml", "tests/golden/released-keys/routes.clab.yml"];

/// Names that only vswitch's own programs and scripts use. `vm supervise`, `vm relay` and `vm proxy` are hidden too, but containers and
/// SSH configurations store them.
const INTERNAL: [&str; 5] = [
    "command vswitchctl __complete",
    "command vswitchctl man",
    "command vswitchctl vm cleanup",
    "flag vswitchctl lab exec --encoded",
    "flag vswitchctl man --out",
];

type Names = BTreeSet<String>;

/// Adds a command with its flags and subcommands. Hidden ones and aliases count, because they work.
fn add_command(command: &Command, path: &str, names: &mut Names) {
    names.insert(format!("command {path}"));

    let is_subcommand = path.contains(' ');
    for flag in command.get_arguments() {
        if flag.get_id() == "help" || (is_subcommand && flag.is_global_set()) {
            continue;
        }

        let longs = flag.get_long().into_iter().chain(flag.get_all_aliases().unwrap_or_default());
        names.extend(longs.map(|long| format!("flag {path} --{long}")));
        let shorts = flag.get_short().into_iter().chain(flag.get_all_short_aliases().unwrap_or_default());
        names.extend(shorts.map(|short| format!("flag {path} -{short}")));
        names.extend(flag.get_env().map(|variable| format!("variable {}", variable.display())));
    }

    names.extend(template_fields(command).iter().map(|field| format!("template-field {path} {field}")));

    for subcommand in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help") {
        for name in iter::once(subcommand.get_name()).chain(subcommand.get_all_aliases()) {
            add_command(subcommand, &format!("{path} {name}"), names);
        }
    }
}

/// Returns the template fields that a command's help lists.
fn template_fields(command: &Command) -> Vec<String> {
    let help = command.get_after_long_help().or(command.get_after_help());
    let help = help.map(ToString::to_string).unwrap_or_default();
    let Some((_, rest)) = help.split_once("Template fields:") else { return Vec::new() };
    let paragraph = rest.split("\n\n").next().unwrap();

    let field = Regex::new(r"(\.[A-Za-z]\w*)+").unwrap();
    field.find_iter(paragraph).map(|found| found.as_str().to_owned()).collect()
}

fn add_programs(names: &mut Names) {
    let programs = [
        ("vswitchctl", vswitch_ctl::Cli::command()),
        ("vswitchd", Arguments::command()),
        ("vswitchd recover", RecoverArguments::command()),
    ];
    for (path, mut command) in programs {
        command.build();
        add_command(&command, path, names);
    }

    // vswitchd selects these commands before it parses its flags.
    for arguments in [&["default-config"][..], &["recover", "--help"]] {
        let mut vswitchd = process::Command::new(binary("vswitchd"));
        vswitchd.args(arguments);
        Output::of(vswitchd, b"").succeeded(arguments);
    }
    names.insert("command vswitchd default-config".into());
}

/// Adds the keys of the configuration file, which the error for an unknown key lists together with their aliases.
fn add_configuration_keys(names: &mut Names) {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "no-such-key = 1\n").unwrap();
    let arguments = Arguments::parse_from([Path::new("vswitchd"), Path::new("--config"), file.path()]);
    let error = Config::load(arguments, None, "host", 1).unwrap_err().to_string();

    let (_, keys) = error.split_once("expected one of").expect("the error lists the keys");
    names.extend(keys.split('`').skip(1).step_by(2).map(|key| format!("configuration-key {key}")));
}

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Adds the keys and the enum values of a JSON schema. Named types that it refers to have their own schemas.
fn add_schema(schema: &Value, path: &str, names: &mut Names) {
    for (key, property) in members(&schema["properties"]) {
        let path = format!("{path}.{key}");
        names.insert(format!("json-key {path}"));
        add_schema(property, &path, names);
    }

    let values = elements(&schema["enum"]).chain(schema.get("const"));
    names.extend(values.map(|value| format!("json-value {path} {value}")));

    let variants = ["oneOf", "anyOf", "allOf"].into_iter().flat_map(|key| elements(&schema[key]));
    for inner in variants.chain(schema.get("items")).chain(schema.get("additionalProperties")) {
        add_schema(inner, path, names);
    }
}

/// Adds the routes and types of the OpenAPI document, which the tests in [`api`] compare with a running daemon.
fn add_api(names: &mut Names) {
    let document = api::document();
    for (path, operations) in members(&document["paths"]) {
        for (method, operation) in members(operations) {
            let route = format!("route {} {path}", method.to_uppercase());
            let query = elements(&operation["parameters"]).filter(|parameter| parameter["in"] == "query");
            names.extend(query.map(|parameter| format!("{route}?{}", parameter["name"].as_str().unwrap())));
            names.insert(format!("operation {}", operation["operationId"].as_str().unwrap()));
            names.insert(route);
        }
    }

    for (name, schema) in members(&document["components"]["schemas"]) {
        add_schema(schema, name, names);
    }
}

fn add_metrics(names: &mut Names) {
    for [name, _, labels, _] in exported_metrics() {
        let name = name.trim_matches('`');
        names.insert(format!("metric {name}"));
        names.extend(labels.split('`').skip(1).step_by(2).map(|label| format!("metric {name}{{{label}}}")));
    }
}

/// Adds the names that no table in the code lists. The manual shows them, and the suites of the plugins and labs use them.
fn add_documented(names: &mut Names) {
    let page = |name: &str| fs::read_to_string(root().join("docs").join(name)).unwrap();

    let options = page("options.md");
    let table = options.split("\n## ").find(|section| section.starts_with("Plugin options")).unwrap();
    let rows = table.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    names.extend(rows.map(|option| format!("plugin-option {option}")));

    let commands = page("vswitchctl.md");
    let variable = Regex::new(r"VSWITCH_[A-Z_]+").unwrap();
    names.extend(variable.find_iter(&commands).map(|found| format!("variable {}", found.as_str())));
}

fn present_names() -> Names {
    let mut names = Names::new();
    add_programs(&mut names);
    add_configuration_keys(&mut names);
    add_api(&mut names);
    add_metrics(&mut names);
    add_documented(&mut names);
    names.extend(DropReason::ALL.iter().map(|reason| format!("drop-reason {}", reason.name())));
    names.extend(OPTIONS.iter().map(|option| format!("network-option {}", option.name)));
    names.insert(format!("label {CHECKSUM_OFFLOAD_LABEL}"));
    names.retain(|name| !INTERNAL.contains(&name.as_str()));
    names
}

/// Returns the text that the list must have in this version, or the listed names that are gone. Only a release adds names, and
/// a release candidate does not.
fn updated_list(list: &str, present: &Names, version: &str) -> Result<String, Vec<String>> {
    let gone: Vec<String> = list.lines().filter(|name| !present.contains(*name)).map(String::from).collect();
    if !gone.is_empty() {
        return Err(gone);
    }
    if version.contains('-') {
        return Ok(list.into());
    }

    Ok(present.iter().flat_map(|name| [name.as_str(), "\n"]).collect())
}

#[test]
fn no_released_name_is_gone() {
    let path = root().join(LIST);
    let list = fs::read_to_string(&path).unwrap();
    assert!(list.lines().count() > 2000, "{LIST} has lost lines");

    let updated = updated_list(&list, &present_names(), env!("CARGO_PKG_VERSION")).unwrap_or_else(|gone| {
        panic!(
            "these released names are gone; programs that use them must keep working:\n{}",
            gone.join("\n")
        )
    });
    if updated != list {
        assert!(env::var_os(WRITE).is_some(), "{LIST} lacks this release's new names; run `make reference`");
        fs::write(path, updated).unwrap();
    }
}

#[test]
fn the_list_grows_only_with_a_release_and_never_shrinks() {
    let present = Names::from(["command a".into(), "command b".into()]);
    for version in ["0.7.0-dev", "1.0.0-rc.1", "1.0.0-rc.1.dev"] {
        assert_eq!(updated_list("command b\n", &present, version).unwrap(), "command b\n");
    }
    assert_eq!(updated_list("command b\n", &present, "0.7.0").unwrap(), "command a\ncommand b\n");

    for version in ["0.7.0-dev", "0.7.0", "1.0.0-rc.1"] {
        assert_eq!(updated_list("command b\ncommand c\n", &present, version).unwrap_err(), ["command c"]);
    }
}

#[test]
fn hidden_flags_and_aliases_count_as_present() {
    let mut names = Names::new();
    add_command(&vswitch_ctl::Cli::command(), "vswitchctl", &mut names);
    for name in [
        "command vswitchctl vm supervise",
        "flag vswitchctl run --dns-opt",
        "flag vswitchctl network list -q",
    ] {
        assert!(names.contains(name), "{name}");
    }
}

/// With `--strict`, `lab check` fails and names each key that is unknown or has no effect.
#[test]
fn no_released_topology_key_is_gone() {
    let mut check = process::Command::new(binary("vswitchctl"));
    check.args(["lab", "check", "--strict"]).args(TOPOLOGIES.map(|file| root().join(file)));
    Output::of(check, b"").succeeded(TOPOLOGIES);
}
