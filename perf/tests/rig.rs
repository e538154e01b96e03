//! Tests of the `vswitch-perf` command, run as a user runs it.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

vswitch_needs::needs!(FullRun, Namespaces);

use std::collections::HashSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use vswitch_needs::Need;
use vswitch_tests::binary;
use vswitch_tests::host::TESTING;
use vswitch_tests::wait::wait_until;

/// Environment variable that marks the processes of this test.
const MARK: &str = "VSWITCH_RIG_TEST";
/// Timeout for processes to exit, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn a_missing_peer_is_named_and_a_signal_leaves_only_what_was_measured() {
    let dir = tempfile::tempdir().unwrap();
    let (programs, out) = (dir.path().join("bin"), dir.path().join("out"));
    fs::create_dir(&programs).unwrap();
    // Put only `ip` in the PATH, so that the Open vSwitch programs are missing.
    symlink(find("ip"), programs.join("ip")).unwrap();
    let mark = std::process::id().to_string();
    let mut command = round_trips(dir.path(), "bridge,ovs-tso");
    let mut rig = command.env("PATH", &programs).env(MARK, &mark).spawn().unwrap();
    let lines = until_the_second(&mut rig);
    assert!(
        lines.iter().any(|line| line.starts_with("setting up vswitch")),
        "vswitch takes part: {lines:#?}"
    );
    let skipped = lines.iter().find(|line| line.starts_with("ovs-tso is skipped: "));
    assert!(
        skipped.is_some_and(|line| line.contains("openvswitch-switch")),
        "the message names the missing package: {lines:#?}"
    );
    assert!(processes(&mark).len() > 1, "each namespace is held by a process");
    kill(Pid::from_raw(rig.id() as i32), Signal::SIGTERM).unwrap();
    assert_eq!(end(&mut rig).code(), Some(130));
    let series = &read(&out)["series"];
    assert!(series.as_array().unwrap().iter().any(|series| series["peer"] == "vswitch"), "{series:#}");
    assert!(out.join("report.html").exists());
    let left: Vec<_> =
        fs::read_dir(dir.path().join("tmp")).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(left.is_empty(), "{left:?}");
    wait_until("no process is left", || processes(&mark), Vec::is_empty);
}

#[test]
fn a_killed_run_leaves_no_fast_path() {
    let dir = tempfile::tempdir().unwrap();
    let name = dir.path().file_name().unwrap().to_str().unwrap();
    let mut rig = round_trips(dir.path(), "bridge,vswitch-veth").spawn().unwrap();
    let lines = until_the_second(&mut rig);
    // The fast path is unavailable in a user namespace.
    let is_skipped = lines.iter().any(|line| line.starts_with("vswitch-veth is skipped: "));
    assert_eq!(fast_paths(name).is_empty(), is_skipped, "{lines:#?}");
    rig.kill().unwrap();
    rig.wait().unwrap();
    wait_until("the fast-path namespace is removed", || fast_paths(name), Vec::is_empty);
    let files = fs::read_dir("/run").unwrap().map(|entry| entry.unwrap().file_name());
    let left: Vec<_> = files.filter(|file| file.to_string_lossy().contains(name)).collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn chosen_measurements_are_taken_and_compared() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("out");
    let rig = |args: &[&str]| {
        let output = Command::new(binary("vswitch-perf"))
            .args(args)
            .env("TMPDIR", dir.path())
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{args:?}: {said}");
        String::from_utf8(output.stdout).unwrap()
    };
    let path = out.to_str().unwrap();
    let chosen = ["--repeats", "2", "--only", "SMALL frames", "--only", "memory"];
    rig(&[&["run", "--peers", "bridge", "--out", path][..], &chosen].concat());
    let results = read(&out);
    let series = results["series"].as_array().unwrap();
    let counted = |peer: &str| series.iter().filter(|series| series["peer"] == peer).count();
    assert!(counted("bridge") > 0 && counted("vswitch") > counted("bridge"), "{results:#}");
    let metrics: HashSet<&str> = series.iter().map(|series| series["metric"].as_str().unwrap()).collect();
    assert!(metrics.iter().all(|metric| metric.starts_with("rate64") || *metric == "memory"), "{metrics:?}");
    let samples = series.iter().map(|series| series["samples"].as_array().unwrap());
    assert!(samples.clone().all(|samples| samples.iter().all(|sample| sample.as_f64() >= Some(0.0))));
    assert!(samples.map(Vec::len).all(|taken| taken == 2), "{results:#}");
    assert!(fs::read_to_string(out.join("report.html")).unwrap().contains("<svg"));
    let judged = rig(&["compare", path, path]);
    assert!(judged.contains("vswitch") && judged.contains("0 better, 0 worse"), "{judged}");
}

#[test]
fn a_previous_version_takes_turns_with_this_one() {
    let dir = tempfile::tempdir().unwrap();
    let previous = dir.path().join("previous");
    fs::create_dir(&previous).unwrap();
    let mut command = Command::new(binary("vswitch-perf"));
    command.args("run --peers vswitch --only memory --repeats 2 --previous previous".split(' '));
    command.current_dir(&dir).env("TMPDIR", dir.path()).stdin(Stdio::null());

    let refused = command.output().unwrap();
    assert!(!refused.status.success());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("previous has no vswitchd"), "{refused:?}");

    for name in ["vswitchd", "vswitchctl", "vswitch-shim"] {
        symlink(binary(name), previous.join(name)).unwrap();
    }
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let log = String::from_utf8_lossy(&output.stderr);
    let steps = log.lines().filter(|line| line.starts_with("round "));
    let is_previous: Vec<bool> = steps.map(|line| line.contains("previous")).collect();
    assert_eq!(is_previous, [false, true, true, false], "{log}");

    let report = String::from_utf8_lossy(&output.stdout);
    let (_, ratio) = report.split_once("(lower is better) | vswitch | ").expect(&report);
    assert!(ratio.starts_with(|first: char| first.is_ascii_digit()), "{report}");
}

#[test]
fn a_chain_of_wires_is_compared_with_veth_pairs() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(binary("vswitch-perf"));
    command.args(
        "labs --groups chain --daemons root --only ping,ping-flood --rounds 1 --milliseconds 50".split(' '),
    );
    let output = command.env("TMPDIR", dir.path()).stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let table = String::from_utf8(output.stdout).unwrap();
    for row in
        ["| Five routers | veth pairs | Root |", "| Round trip vs. veth pairs | - | ", "| Pings lost beside"]
    {
        assert!(table.contains(row), "{row} is not in\n{table}");
    }
}

#[test]
fn two_builds_are_compared_and_leave_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let program = binary("vswitch-perf");
    let mark = format!("builds-{}", std::process::id());
    let rows = ["tap-tcp", "tap-frames", "tap-requests", "guest-frames", "four-guests"];
    let compare_with = |before: &Path| {
        let mut command = Command::new(&program);
        command.arg("compare-builds").arg(before).args(["--rounds", "1", "--only", &rows.join(",")]);
        command.env("TMPDIR", dir.path()).env(MARK, &mark).stdin(Stdio::null()).output().unwrap()
    };

    let refused = compare_with(dir.path());
    let message = format!("vswitch-perf: vswitchd is not in {}\n", dir.path().display());
    assert_eq!(refused.status.code(), Some(1));
    assert_eq!(String::from_utf8_lossy(&refused.stderr), message);

    let output = compare_with(program.parent().unwrap());
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    // A single round is never judged, so the result does not depend on the timing.
    let table = String::from_utf8(output.stdout).unwrap();
    assert!(table.ends_with("0 better, 0 worse, 0 same, 5 unclear\n"), "{table}");
    for (line, row) in table.lines().skip(1).zip(rows) {
        let cells: Vec<&str> = line.split_whitespace().collect();
        assert_eq!(cells[0], row);
        assert!(cells[2..4].iter().all(|rate| rate.parse::<f64>().unwrap() > 0.0), "{table}");
    }

    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    wait_until("no process is left", || processes(&mark), Vec::is_empty);
}

#[test]
fn the_lifecycle_rows_of_two_builds_are_compared() {
    Need::Root.require();
    let dir = tempfile::tempdir().unwrap();
    let program = binary("vswitch-perf");
    let programs = program.parent().unwrap().to_str().unwrap();

    // The labs need much more CPU time, and are left to the next test.
    let only = "--only=run-rm,endpoint-own,endpoint-peer,rm-ten-rootless";
    let table = run_in(dir.path(), &["compare-builds", programs, only, "--rounds=1", "--endpoints=1"]);

    let rows =
        Vec::from_iter(table.lines().skip(1).take(4).map(|line| Vec::from_iter(line.split_whitespace())));
    let names = Vec::from_iter(rows.iter().map(|cells| cells[0]));
    assert_eq!(names, ["run-rm", "endpoint-own", "endpoint-peer", "rm-ten-rootless"], "{table}");
    for cells in rows {
        assert_eq!(cells[1], "ms");
        assert!(cells[2..5].iter().all(|figure| figure.parse::<f64>().unwrap() > 0.0), "{table}");
    }
}

#[test]
#[ignore = "takes a minute of CPU time; run it after a change to the lifecycle benchmark"]
fn the_lifecycle_tables_are_measured_and_published() {
    Need::Root.require();
    Need::Installed(TESTING).require();
    let dir = tempfile::tempdir().unwrap();
    let page = dir.path().join("performance.md");
    let before = include_str!("../../docs/performance.md");
    fs::write(&page, before).unwrap();

    let printed = run_in(dir.path(), &["lifecycle", "--rounds=1", "--endpoints=1"]);
    run_in(dir.path(), &["publish", "--partial", "bench-out", "performance.md"]);

    let after = fs::read_to_string(&page).unwrap();
    let tables = Vec::from_iter(printed.trim_end().split("\n\n"));
    assert_eq!(Vec::from_iter(tables.iter().map(|table| table.lines().count())), [8, 5, 4, 3], "{printed}");
    assert!([0, 1, 3].iter().all(|at| after.contains(tables[*at])), "{after}");
    assert!(!after.contains("one more endpoint among"), "only `scale` publishes this cost: {after}");
    assert!(printed.lines().all(|row| !row.contains(", ms |") || !row.contains(" - ")), "{printed}");

    let summary =
        |text: &str| text.split("<!-- table: ").find(|part| part.starts_with("summary")).map(String::from);
    assert_eq!(summary(&after).unwrap(), summary(before).unwrap());
}

#[test]
fn udp_round_trips_with_conntrack_are_measured_on_an_offloaded_flow() {
    Need::Root.require();
    let dir = tempfile::tempdir().unwrap();

    // The run fails if the daemon never lists the flow as offloaded.
    run_in(
        dir.path(),
        &["run", "--peers=vswitch-gateway-conntrack", "--only=gateway: answers", "--repeats=1"],
    );

    let results = read(&dir.path().join("bench-out"));
    let mut series = results["series"].as_array().unwrap().iter();
    let is_measured =
        series.any(|series| series["peer"] == "vswitch-gateway-conntrack" && series["metric"] == "trip_udp");
    assert!(is_measured, "{results:#}");
}

/// Runs a benchmark in `dir`, and returns its output. It must succeed and leave no process behind.
fn run_in(dir: &Path, args: &[&str]) -> String {
    let mark = dir.to_str().unwrap();
    let mut command = Command::new(binary("vswitch-perf"));
    command.args(args).current_dir(dir).env("TMPDIR", dir).env(MARK, mark).stdin(Stdio::null());

    let output = command.output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    wait_until("no process is left", || processes(mark), Vec::is_empty);
    String::from_utf8(output.stdout).unwrap()
}

/// Builds a command that measures the round-trip times of these peers. Results go to `dir`/out, and all other files to `dir`/tmp.
fn round_trips(dir: &Path, peers: &str) -> Command {
    let temporary = dir.join("tmp");
    fs::create_dir(&temporary).unwrap();
    let mut command = Command::new(binary("vswitch-perf"));
    command.args(["run", "--peers", peers, "--repeats", "1", "--only", "round trip", "--out"]);
    command.arg(dir.join("out")).env("TMPDIR", temporary).stdout(Stdio::null()).stderr(Stdio::piped());
    command
}

/// Reads results.json from a run's output directory.
fn read(out: &Path) -> serde_json::Value {
    serde_json::from_str(&fs::read_to_string(out.join("results.json")).unwrap()).unwrap()
}

/// Reads the benchmark's output until it starts measuring the second peer, and returns the lines read.
fn until_the_second(rig: &mut Child) -> Vec<String> {
    let mut said = BufReader::new(rig.stderr.take().unwrap()).lines();
    let mut lines = Vec::new();
    while let Some(line) = said.next() {
        lines.push(line.unwrap());
        if lines.iter().filter(|line| line.starts_with("round 1 of 1, ")).count() == 2 {
            // Keep reading, so that the benchmark does not block on a full pipe.
            thread::spawn(move || said.for_each(drop));
            return lines;
        }
    }
    panic!("the benchmark exited before measuring: {lines:#?}");
}

fn end(rig: &mut Child) -> ExitStatus {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(status) = rig.try_wait().unwrap() {
            return status;
        }
        assert!(Instant::now() < deadline, "the benchmark did not exit");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Command lines of all processes that have the mark in their environment.
fn processes(mark: &str) -> Vec<String> {
    let sought = format!("{MARK}={mark}").into_bytes();
    let is_marked = |process: &Path| {
        let environment = fs::read(process.join("environ")).unwrap_or_default();
        environment.split(|&byte| byte == 0).any(|variable| variable == sought)
    };
    let all = fs::read_dir("/proc").unwrap().filter_map(|entry| Some(entry.ok()?.path()));
    let marked = all.filter(|process| is_marked(process));
    marked.map(|process| fs::read_to_string(process.join("cmdline")).unwrap_or_default()).collect()
}

/// Returns the fast-path namespace mounts, in any process, whose path contains `name`.
fn fast_paths(name: &str) -> Vec<String> {
    let processes = fs::read_dir("/proc").unwrap().filter_map(Result::ok);
    let tables = processes.filter_map(|process| fs::read_to_string(process.path().join("mountinfo")).ok());
    let mounts = tables.flat_map(|table| table.lines().map(String::from).collect::<Vec<_>>());
    mounts.filter(|mount| mount.contains("/run/vswitchd") && mount.contains(name)).collect()
}

fn find(program: &str) -> std::path::PathBuf {
    let path = std::env::var_os("PATH").unwrap();
    let in_any = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    in_any.map(|dir| dir.join(program)).find(|file| file.is_file()).expect("iproute2 is installed")
}
