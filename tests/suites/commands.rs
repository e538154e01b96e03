//! Commands other than those for networks and containers: help, version, completion, events, wait, start.

use anyhow::ensure;
use serde_json::Value;
use vswitch_proto::stored::{NEWEST, OLDEST};
use vswitch_tests::process::Process;
use vswitch_tests::wait::eventually;
use vswitch_tests::{Host, Lab};

#[test]
fn help_version_and_completion_need_no_daemon() {
    let host = Host::new();
    for args in [&["--help"][..], &["help"], &["network", "create", "--help"], &["run", "--help"]] {
        let help = host.ok(args);
        assert!(help.contains("Usage: vswitchctl"), "{args:?}: {help}");
    }
    assert!(host.ok(&["--version"]).contains(env!("CARGO_PKG_VERSION")));
    for shell in ["bash", "zsh", "fish"] {
        let script = host.ok(&["completion", shell]);
        assert!(script.contains("vswitchctl") && script.contains(" __complete -- "), "{shell}: {script}");
    }
    assert!(host.ok(&["__complete", "--", "insp"]).starts_with("words\ninspect\t"));
    let lab = Lab::with(host, &["--node-name", "lab-one"]);
    let version = lab.ok(&["version"]);
    assert!(
        version.contains("lab-one") && version.matches(env!("CARGO_PKG_VERSION")).count() >= 2,
        "{version}"
    );
}

#[test]
fn versions_name_the_commit_and_the_protocol_levels() {
    let lab = Lab::new();
    let levels = format!("{OLDEST} to {NEWEST}");
    let commit = lab.ok(&["version", "--format={{.Client.GitCommit}}"]);
    let commit = commit.trim();
    assert!(!commit.is_empty());
    let server = lab.ok(&["version", "--format={{.Server.GitCommit}}, {{.Server.ProtocolLevels}}"]);
    assert_eq!(server, format!("{commit}, {levels}\n"));
    let text = lab.ok(&["version"]);
    let lines = format!("\n Git commit:       {commit}\n Protocol levels:  {levels}\n");
    assert_eq!(text.matches(&lines).count(), 2, "{text}");
    let expected =
        format!("vswitchd {} (commit {commit}, protocol levels {levels})\n", env!("CARGO_PKG_VERSION"));
    assert_eq!(lab.run(&["vswitchd", "--version"]).stdout, expected);
}

#[test]
fn the_daemon_is_found_by_flag_and_by_environment() {
    let lab = Lab::with(Host::new(), &[]);
    // Empty variables count as unset.
    let daemon = ["env", "VSWITCH_LISTEN=", "VSWITCH_MTU=", "VSWITCH_NO_TSO=", "/mnt/vswitchd"];
    let places = ["--data-dir=/tmp/other", "--socket=/tmp/other.sock"];
    let mut other = Process::spawn(&lab, &[&daemon[..], &places].concat());
    other.wait_for("ready");
    let names = |args: &[&str]| lab.ok(&[args, &["network", "ls", "--format={{.Name}}"]].concat());
    lab.ok(&["-H", "unix:///tmp/other.sock", "network", "create", "there"]);
    assert!(names(&["-H", "unix:///tmp/other.sock"]).contains("there"));
    assert!(names(&["--host=unix:///tmp/other.sock"]).contains("there"));
    assert!(names(&["-H", "/tmp/other.sock"]).contains("there"));
    assert!(!names(&[]).contains("there"));
    let mut command = lab.command("vswitchctl");
    command.args(["network", "ls", "-q"]).env("VSWITCH_HOST", "unix:///tmp/other.sock");
    let output = lab.output(command, b"");
    assert_eq!((output.code, output.stdout.lines().count()), (0, 4), "{output:?}");
    other.signal("TERM");
    assert_eq!(other.wait(), 0);
}

#[test]
fn events_are_printed_as_they_happen() {
    let lab = Lab::new();
    let events = Process::spawn(&lab, &["vswitchctl", "events"]);
    let json = Process::spawn(&lab, &["vswitchctl", "events", "--format=json"]);
    // The stream begins when the command has connected; earlier events are not included.
    eventually("an event appears", || {
        lab.ok(&["network", "create", "early"]);
        lab.ok(&["network", "rm", "early"]);
        let shown = [events.output(), json.output()];
        ensure!(shown[0].contains("network create") && shown[1].contains("\"create\""), "{shown:?}");
        Ok(())
    });
    assert_eq!(lab.ctl(&["run", "--rm", "--name=c", "--", "sh", "-c", "exit 3"]).code, 3);
    for expected in
        ["container create", "container start", "container die", "exitCode=3", "container destroy"]
    {
        events.wait_for(expected);
    }
    eventually("each line is JSON, up to the last event", || {
        let output = json.output();
        let events: Vec<Value> = output.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        ensure!(events.last().is_some_and(|event| event["action"] == "destroy"), "{output}");
        Ok(())
    });
}

#[test]
fn wait_and_start() {
    let lab = Lab::new();
    lab.ok(&["run", "-d", "--name=c", "--", "sh", "-c", "trap 'exit 4' TERM; sleep 100000 & wait"]);
    let mut wait = Process::spawn(&lab, &["vswitchctl", "wait", "c"]);
    lab.ok(&["kill", "c"]);
    assert_eq!(wait.wait(), 0);
    assert_eq!(wait.output(), "137\n");
    // Waiting for a container that has exited returns at once.
    assert_eq!(lab.ok(&["wait", "c"]), "137\n");
    assert_eq!(lab.ok(&["start", "c"]), "c\n");
    assert!(lab.inspect("c").state.running);
    lab.assert_reaches("c", "172.17.0.1");
    lab.ok(&["rm", "-f", "c"]);
}

#[test]
fn statistics_are_shown_for_people_and_for_programs() {
    let lab = Lab::with_idle(&["a", "b"]);
    lab.assert_reaches("a", "b");
    let (shown, all) = (lab.ok(&["stats"]), lab.ok(&["stats", "--all"]));
    for reason in ["runt", "oversized", "storm_control", "tap_full"] {
        assert!(all.contains(reason), "no {reason} in {all}");
    }
    assert!(shown.contains("\nreceived ") && !shown.contains("runt"), "{shown}");
    // A frame may be counted after it has arrived.
    eventually("the frames are counted", || {
        let stats: Value = serde_json::from_str(&lab.ok(&["stats", "--format=json"]))?;
        ensure!(stats["rx_frames"].as_u64() >= Some(2), "{stats}");
        ensure!(stats["rss_kib"].as_u64() > Some(1000), "{stats}");
        Ok(())
    });
    assert_eq!(lab.ok(&["stats", "--format={{.networks}}"]), "3\n");
}

#[test]
fn times_are_those_of_the_users_clocks() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "new"]);
    for zone in ["Asia/Tokyo", "JST-9"] {
        let script = "/mnt/vswitchctl network prune -f --filter until=$(date -d '1 hour ago' +%FT%T)
                      /mnt/vswitchctl network ls --format='{{.Name}} {{.CreatedAt}}'";
        let left = lab.sh(&format!("export TZ={zone}\n{script}"));
        assert!(left.contains("new ") && left.matches(" +0900 JST").count() == 4, "{zone}: {left}");
    }
    let pruned = lab.ctl_with_input(&["network", "prune"], b"y\n");
    assert_eq!((pruned.code, pruned.stdout.as_str()), (0, "Deleted Networks:\nnew\n\n"), "a pipe may answer");
}

#[test]
fn arguments_and_paths_are_bytes_of_any_length() {
    let lab = Lab::new();
    lab.sh(r#"name=$(printf 'caf\351'); mkdir "/tmp/$name"; echo in >"/tmp/$name/file"
           volume="/tmp/$name:/tmp/$name:ro"
           /mnt/vswitchctl run -d --name=c -v "$volume" -w "/tmp/$name" -e "NAME=$name" -- sleep 100000"#);
    let script = r#"cat file; printf %s "$NAME" | od -An -tx1; pwd | od -An -tx1; echo ${#1}"#;
    let shown = lab.exec_ok("c", &["sh", "-c", script, "sh", &"x".repeat(100_000)]);
    assert_eq!(shown, "in\n 63 61 66 e9\n 2f 74 6d 70 2f 63 61 66 e9 0a\n100000\n");
}

#[test]
fn many_variables_come_from_a_file() {
    let lab = Lab::new();
    let file = |count: u32| (0..count).map(|number| format!("V{number}=some value\n")).collect::<String>();
    std::fs::write(lab.path("/tmp/env"), file(40_000)).unwrap();
    let run = ["run", "--rm", "--env-file=/tmp/env", "--", "sh", "-c", "env | grep -c ^V"];
    assert_eq!(lab.ok(&run), "40000\n");
    std::fs::write(lab.path("/tmp/env"), file(100_000)).unwrap();
    assert!(lab.fails(&run, 2).contains("the limit is 1048576; use a shorter command, or fewer variables"));
}

#[test]
fn an_image_is_no_command() {
    let lab = Lab::new();
    for flags in [&["--name=web"][..], &["-d", "--name=web"]] {
        let refused = lab.ctl(&[&["run"], flags, &["ubuntu", "bash"]].concat());
        assert!(refused.code == 127 && refused.stderr.contains("run does not take an image"), "{refused:?}");
    }
    assert_eq!(lab.ok(&["ps", "-aq"]), "", "the name is free");
}

#[test]
fn default_stands_for_the_network_bridge() {
    let lab = Lab::new();
    lab.run_idle("c", &["--net=default"]);
    lab.run_idle("empty", &["--net="]);
    assert!(
        ["c", "empty"].iter().all(|name| lab.inspect(name).network_settings.networks.contains_key("bridge"))
    );
    assert!(lab.fails(&["network", "create", "default"], 4).contains("is reserved as an alias"));
    // Create the network through the API, as a plugin would.
    assert_eq!(lab.http("POST", "/v1/networks", r#"{"name":"default"}"#).status, 201);
    assert!(lab.fails(&["run", "--rm", "--net=default", "--", "true"], 2).contains("ambiguous"));
}

#[test]
fn control_characters_in_values_are_escaped() {
    let lab = Lab::new();
    let (value, escaped) = ("a\u{1b}[2J\n\tb\u{9b}", r"a\u{1b}[2J\n\tb\u{9b}");
    let label = format!("--label=k={value}");
    lab.ok(&["network", "create", &label, "net"]);
    lab.ok(&["run", "-d", "--name=c", &label, "--", "sh", "-c", "sleep 1000; :", value]);
    let topology = "name: t\ntopology:\n  nodes:\n    n: {kind: linux}\n";
    std::fs::create_dir(lab.path(format!("/tmp/{value}"))).unwrap();
    let file = format!("/tmp/{value}/t.clab.yml");
    std::fs::write(lab.path(&file), topology).unwrap();
    lab.ok(&["lab", "up", &file]);
    for command in [
        &["ps", "--format=table {{.Labels}}\\t{{.Names}}"][..],
        &["ps", "--format=table {{.Label \"k\"}}"],
        &["network", "ls", "--format=table {{.Labels}}"],
        &["events", "--since=1h", "--until=0s"],
        &["lab", "ls"],
        &["lab", "ls", "--format=raw"],
    ] {
        let shown = lab.ok(command);
        let is_safe = !shown.contains(|c: char| c.is_control() && c != '\n');
        assert!(is_safe && shown.contains(escaped), "{command:?}: {shown:?}");
    }
    let top = lab.ok(&["top", "c"]);
    assert!(!top.contains(['\u{1b}', '\u{9b}']), "{top:?}");
    assert_eq!(lab.ok(&["inspect", "-f", "{{.Config.Labels.k}}", "c"]), format!("{value}\n"));
}

#[test]
fn a_detached_exec_keeps_running() {
    let lab = Lab::with_idle(&["c"]);
    for flags in ["-d", "-dit"] {
        // The command writes more than a pipe can hold, and only after the client has exited.
        let script =
            format!("until [ -e /tmp/go{flags} ]; do sleep 0.05; done; seq 100000 && touch /tmp/done{flags}");
        assert_eq!(lab.ok(&["exec", flags, "c", "sh", "-c", &script]), "");
        lab.exec_ok("c", &["touch", &format!("/tmp/go{flags}")]);
        let is_done = || lab.file("c", &format!("/tmp/done{flags}")).exists();
        vswitch_tests::wait::wait_until("the command finishes", is_done, |is_done| *is_done);
    }
    assert_eq!(lab.ok(&["exec", "-d", "c", "sh", "-c", "no-such-program"]), "");
    assert!(lab.fails(&["exec", "-d", "c", "no-such-program"], 127).contains("no-such-program"));
    assert!(lab.fails(&["exec", "--privileged", "c", "true"], 2).contains("--privileged is not supported"));
}

#[test]
fn too_many_ports_are_refused_with_their_limit() {
    let lab = Lab::new();
    for (command, limit) in [
        (&["run", "--expose=1-65535"][..], "at most 1024 ports"),
        (&["create", "-p", "1-65535:1-65535"], "at most 1024 ports"),
        (&["port", "add", "c", "1-65535:1-65535"], "at most 2048 ports"),
    ] {
        assert!(lab.fails(command, 2).contains(limit), "{command:?}");
    }
    lab.ok(&["create", "--expose=1-1024"]);
}
