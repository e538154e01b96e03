//! Comparison of `vswitchctl` with Docker's command line: flags, and the results of filters and templates.

use std::process::Command;

use vswitch_tests::docker::Docker;
use vswitch_tests::flags::{documented, helped};

const PAGE: &str = include_str!("../../../docs/docker-cli.md");

/// The `docker` clients to check: the first one in PATH, and the one that matches the engine.
const CLIENTS: &[&str] = &["docker", "/usr/bin/docker"];

#[test]
fn every_flag_of_docker_has_a_row() {
    let commands = documented(PAGE);
    let mut missing = Vec::new();
    let mut seen = 0;
    for client in CLIENTS {
        for (command, rows) in &commands {
            let Ok(help) = Command::new(client).args(command.split(' ')).arg("--help").output() else {
                continue;
            };
            for (long, short) in helped(&String::from_utf8_lossy(&help.stdout)) {
                seen += 1;
                match rows.get(&long) {
                    None => missing.push(format!("{client} {command} {long}")),
                    Some(row) if short.is_some() && row.short != short => {
                        missing.push(format!("{client} {command} {short:?} of {long}"));
                    }
                    Some(_) => {}
                }
            }
        }
        let Ok(help) = Command::new(client).args(["network", "--help"]).output() else { continue };
        for verb in verbs(&String::from_utf8_lossy(&help.stdout)) {
            if !commands.contains_key(&format!("network {verb}")) {
                missing.push(format!("{client} network {verb}"));
            }
        }
    }
    assert!(seen > 100, "docker's help lists {seen} flags");
    assert!(missing.is_empty(), "docs/docker-cli.md has no row for {missing:?}");
}

#[test]
fn every_flag_of_dockers_container_commands_is_known() {
    let mut unknown = Vec::new();
    let mut seen = 0;
    for verb in "attach events exec inspect kill logs ps restart rm start stop update".split(' ') {
        let help = Command::new("docker").args([verb, "--help"]).output().expect("docker runs");
        let flags = helped(&String::from_utf8_lossy(&help.stdout));
        for flag in flags.into_iter().flat_map(|(long, short)| [Some(long), short]).flatten() {
            seen += 1;
            // With --help, the command only parses its flags.
            let ours =
                Command::new(vswitch_tests::binary("vswitchctl")).args([verb, &flag, "1", "--help"]).output();
            let said = ours.expect("vswitchctl runs").stderr;
            if String::from_utf8_lossy(&said).contains(&format!("unexpected argument '{flag}'")) {
                unknown.push(format!("{verb} {flag}"));
            }
        }
    }
    assert!(seen > 50 && unknown.is_empty(), "{unknown:?} of {seen} flags");
}

/// Commands listed by Docker's help.
fn verbs(help: &str) -> Vec<String> {
    let list = help.split("Commands:").nth(1).unwrap_or_default();
    let lines = list.lines().skip(1).take_while(|line| line.starts_with("  "));
    lines.filter_map(|line| line.split_whitespace().next().map(String::from)).collect()
}

/// Docker and vswitch get the same networks, apart from the predefined ones. No name or filter value here consists only of
/// hexadecimal digits, because event filters also match a prefix of the random IDs.
#[test]
#[expect(clippy::too_many_lines, reason = "one engine for all comparisons")]
fn filters_and_templates_give_what_docker_gives() {
    let docker = Docker::new();
    for (name, subnet, label) in [
        ("web-1", "10.91.0.0/24", "tier=front"),
        ("web-10", "10.92.0.0/24", "tier=back"),
        ("sql", "10.93.0.0/24", "store"),
    ] {
        let create = [
            "network",
            "create",
            "--subnet",
            subnet,
            "--label",
            label,
            "--label=com.example.a-b=x",
            "--attachable=true",
            name,
        ];
        // Create the vswitch network first, because Docker's subnets appear in the host's routing table and ours do not.
        docker.ok(&create);
        docker.does(&create);
    }
    let ls = |arguments: &[&str]| {
        let words = [&["network", "ls"], arguments].concat();
        let (theirs, ours) = (docker.docker(&words), docker.ctl(&words));
        assert_eq!(
            (theirs.code == 0, sorted(&theirs.stdout)),
            (ours.code == 0, sorted(&ours.stdout)),
            "{words:?}"
        );
    };
    for filters in [
        &["name=^web-1$"][..],
        &["name=web-1"],
        &["name=eb"],
        &["name=^(sql|web-10)$"],
        &["name=.", "type=custom"],
        &["name=web", "name=sql"],
        &["name=^$"],
        &["label=tier"],
        &["label=tier=front"],
        &["label=tier", "label=store"],
        &["type=builtin"],
        &["type=custom"],
        &["driver=bridge", "name=sql"],
        &["driver=null"],
        &["driver=brid"],
        &["scope=local", "name=sql"],
        &["scope=swarm"],
        &["dangling=true"],
        &["dangling=0"],
        &["id=zz"],
        &["dangling=maybe"],
        &["type=odd"],
        &["nope=1"],
        &["name"],
    ] {
        let arguments: Vec<&str> = filters.iter().flat_map(|filter| ["-f", filter]).collect();
        ls(&[&["--format", "{{.Name}}"], &arguments[..]].concat());
    }
    for format in [
        "{{.Name}}: {{.Driver}}, {{.Scope}}, {{.Internal}}, {{.IPv6}}",
        "{{.Label \"tier\"}}|{{.Label \"none\"}}",
        "table {{.Name}}\\t{{.Label \"com.example.a-b\"}}\\t{{upper .Driver}}",
        "{{printf \"%-8s|%5.2s|%q\" .Name .Driver .Scope}}",
        "{{range $i, $l := split .Name \"-\"}}{{if $i}}+{{end}}{{$l}}{{end}}\\n{{title .Scope}} {{truncate .Name 2}} {{pad .Name 1 1}}|",
        "{{with .Name}}{{len .}}{{else}}none{{end}} {{slice .Name 1}} {{index .Name 0}} {{eq .Name \"sql\" \"web-1\"}} {{lt .Name \"t\"}}",
    ] {
        ls(&["--filter", "type=custom", "--format", format]);
    }
    let inspect = |arguments: &[&str]| {
        let words = [&["network", "inspect"], arguments].concat();
        let (theirs, ours) = (docker.does(&words), docker.ok(&words));
        assert_eq!(theirs, ours.trim_end_matches('\n'), "{words:?}");
    };
    for format in [
        "{{(index .IPAM.Config 0).Subnet}} {{(index .IPAM.Config 0).IPRange}}|{{(index .IPAM.Config 0).AuxAddress}}",
        "{{.Attachable}} {{.Ingress}} {{.ConfigOnly}} {{.ConfigFrom.Network}}| {{json .ConfigFrom}} {{.Internal}}",
        "{{json .Labels}} {{.Labels}} {{index .Labels \"tier\"}} {{index .Labels \"x\"}}| {{.Labels.none}}",
        "{{range .IPAM.Config}}{{println .Subnet .IPRange}}{{end}}{{len .Containers}} {{.Containers}} {{.Options}}",
        "{{define \"net\"}}<{{.Name}}>{{end}}{{template \"net\" .}}{{/* no */}} {{- $n := .Name}} {{$n}} {{$n | printf \"%s/%d\" `a` 3 | lower}}",
        "{{.Name}}\\n{{print 1 2 \"x\"}} {{and .Attachable .Name}} {{or .Internal \"no\"}} {{not .Internal}} {{html \"<\"}} {{js \"'\"}} {{urlquery \"a b\"}}",
    ] {
        inspect(&["-v", "-f", format, "web-1", "sql"]);
    }
    for wrong in
        ["{{.Nope}}", "{{.Name.x}}", "{{index .Labels 1}}", "{{upper .Labels}}", "{{nope .}}", "{{if .Name}}"]
    {
        let words = ["network", "inspect", "-f", wrong, "sql"];
        let (theirs, ours) = (docker.docker(&words), docker.ctl(&words));
        assert!(theirs.code != 0 && ours.code != 0, "{wrong}: {theirs:?} {ours:?}");
    }
    docker.does(&["network", "create", "--config-only", "--subnet=10.94.0.0/24", "--label=a=b", "plan"]);
    docker.ok(&["network", "create", "--config-only", "--subnet=10.94.0.0/24", "--label=a=b", "plan"]);
    inspect(&["-f", "{{.ConfigOnly}} {{.Driver}} {{.Scope}} {{json .IPAM.Config}} {{json .Labels}}", "plan"]);
    ls(&["--filter", "name=plan", "--format", "{{.Name}} {{.Driver}} {{.Scope}}"]);
    past_events_are_those_of_docker(&docker);
    the_past_of_a_log_is_that_of_docker(&docker);
}

/// Compares past events after Docker and vswitch have created the same networks. vswitch rejects an unknown filter, while Docker
/// ignores it.
fn past_events_are_those_of_docker(docker: &Docker) {
    let past = ["events", "--since=1h", "--until=0s"];
    for filters in [
        &["network=web-1"][..],
        &["network=eb-1"],
        &["container=web-1"],
        &["network=web-1", "network=sql"],
        &["type=network", "event=create", "network=web"],
        &["type=container", "network=web"],
        &["event=creat", "network=web"],
        &["scope=local", "network=sql"],
        &["label=tier", "network=web"],
        &["network"],
    ] {
        let filters = filters.iter().flat_map(|filter| ["-f", filter]);
        for format in
            ["{{.Type}} {{.Action}} {{.Actor.Attributes.name}} {{.Scope}}", "{{.Status}}|{{len .Actor.ID}}"]
        {
            let words: Vec<&str> =
                past.into_iter().chain(filters.clone()).chain(["--format", format]).collect();
            let (theirs, ours) = (docker.docker(&words), docker.ctl(&words));
            assert_eq!(
                (theirs.code == 0, sorted(&theirs.stdout)),
                (ours.code == 0, sorted(&ours.stdout)),
                "{words:?}"
            );
        }
    }
}

/// Runs a container three times in both Docker and vswitch, and compares the logs. Each run writes one line.
fn the_past_of_a_log_is_that_of_docker(docker: &Docker) {
    docker.does(&["run", "--name=past", "busybox", "echo", "x"]);
    docker.ok(&["run", "--name=past", "--", "echo", "x"]);
    for _ in 0..2 {
        for words in [["start", "past"], ["wait", "past"]] {
            docker.does(&words);
            docker.ok(&words);
        }
    }
    let theirs = numbers_of_chosen_lines(&|words| docker.does(words));
    assert_eq!(numbers_of_chosen_lines(&|words| docker.ok(words)), theirs);
    assert!(theirs.contains(&vec![1]), "{theirs:?}");
}

fn numbers_of_chosen_lines(run: &dyn Fn(&[&str]) -> String) -> Vec<Vec<usize>> {
    let all = run(&["logs", "-t", "past"]);
    let times: Vec<&str> = all.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(times.len(), 3, "{all}");
    let middle = times[1];
    let choices: [&[&str]; 9] = [
        &["--since", middle],
        &["--until", middle],
        &["--since", middle, "--until", middle],
        &["-n1", "--until", middle],
        &["-n2", "--until", middle],
        &["-n3", "--since", middle],
        &["--since=1h"],
        &["--until=1h"],
        &["--since=0", "--until=0"],
    ];
    let numbers = |choice: &[&str]| {
        let chosen = run(&[&["logs", "-t"], choice, &["past"]].concat());
        chosen.lines().filter_map(|line| all.lines().position(|other| other == line)).collect()
    };
    choices.into_iter().map(numbers).collect()
}

/// Sorts lines, because Docker and vswitch list networks in different orders.
fn sorted(text: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = text.lines().map(str::trim_end).collect();
    lines.sort_unstable();
    lines
}

#[test]
fn networks_are_listed_in_dockers_order() {
    let docker = Docker::new();
    for name in ["net-10", "net-2", "net3", "net-2a", "Net"] {
        docker.does(&["network", "create", "--config-only", name]);
        docker.ok(&["network", "create", "--config-only", name]);
    }
    let ls = ["network", "ls", "--format={{.Name}}"];
    assert_eq!(docker.ok(&ls).trim_end(), docker.does(&ls));
}
