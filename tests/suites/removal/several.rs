//! Commands with several containers. `rm` removes them concurrently, whereas `stop` and `start` keep their order.

use std::fs;
use std::io::Write;

use vswitch_tests::Lab;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::http::{Request, connect};
use vswitch_tests::process::Process;
use vswitch_tests::wait::wait_until;

/// Stops a container's shim, which holds up the container's removal. Returns the shim's PID.
fn pause_shim(lab: &Lab, container: &str) -> String {
    let init = lab.inspect(container).state.pid;
    let status = fs::read_to_string(lab.path(format!("/proc/{init}/status"))).unwrap();
    let shim = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap().trim();
    lab.sh(&format!("kill -STOP {shim}"));
    shim.to_owned()
}

fn resume(lab: &Lab, shim: &str) {
    lab.sh(&format!("kill -CONT {shim}"));
}

/// Reads one of the daemon's limits, from a session of its own.
fn limit(lab: &Lab, field: &str) -> u32 {
    let script = format!("setsid -w /mnt/vswitchctl info --format='{{{{.Limits.{field}}}}}'");
    lab.sh(&script).trim().parse().unwrap()
}

fn run_all(lab: &Lab, names: &[&str]) {
    for name in names {
        lab.run_idle(name, &["--net=none"]);
    }
}

#[test]
fn several_containers_in_one_command() {
    let lab = Lab::new();
    rm_reports_in_order(&lab);
    rm_finds_a_repeated_container_only_once(&lab);
    an_interrupted_rm_finishes_what_it_has_begun(&lab);
    other_signals_have_their_usual_effect_on_rm(&lab);
    stop_and_start_keep_their_order(&lab);
}

fn rm_reports_in_order(lab: &Lab) {
    run_all(lab, &["slow", "owner", "last"]);
    lab.run_idle("sharing", &["--net=container:owner", "--restart=always"]);
    let shim = pause_shim(lab, "slow");
    let script = "exec /mnt/vswitchctl rm -f slow owner sharing missing last 2>&1";
    let mut command = Process::spawn(lab, &["sh", "-c", script]);
    lab.wait_until_gone("owner");
    lab.wait_until_gone("sharing");
    assert_eq!(command.output(), "");

    resume(lab, &shim);
    assert_eq!(command.wait(), 3);
    let output = command.output();
    let ["slow", "owner", "sharing", error, "last"] = output.lines().collect::<Vec<_>>()[..] else {
        panic!("{output}")
    };
    assert_says(error, &["missing"]);
    assert_eq!(lab.names(), [""; 0]);
}

fn rm_finds_a_repeated_container_only_once(lab: &Lab) {
    run_all(lab, &["one", "two"]);
    let id = lab.inspect("two").id;

    let refused = lab.ctl(&["rm", "one", "one", "two"]);
    assert_eq!((refused.code, refused.stdout.as_str(), refused.stderr.lines().count()), (4, "", 3));

    let output = lab.ctl(&["rm", "-f", "one", "two", &id, "one"]);
    assert_eq!((output.code, output.stdout.as_str()), (3, "one\ntwo\n"));
    let unknown = [id.as_str(), "one"].map(|name| lab.ctl(&["rm", name]).stderr);
    assert_eq!(output.stderr, unknown.concat());
}

fn an_interrupted_rm_finishes_what_it_has_begun(lab: &Lab) {
    run_all(lab, &["slow", "quick", "spared"]);
    let shim = pause_shim(lab, "slow");
    // The repeated name makes the command wait before it reaches the last container.
    let script = "exec env --default-signal=INT /mnt/vswitchctl rm -f slow quick slow spared";
    let mut command = Process::spawn(lab, &["sh", "-c", script]);
    lab.wait_until_gone("quick");
    command.signal("INT");
    command.wait_for("press Ctrl-C again");

    resume(lab, &shim);
    assert_eq!(command.wait(), 130);
    assert_says(&command.output(), &["slow\n", "quick\n", "interrupted"]);
    assert_eq!(lab.names(), ["spared"]);
    assert!(lab.inspect("spared").state.running);
    lab.ok(&["rm", "-f", "spared"]);
}

fn other_signals_have_their_usual_effect_on_rm(lab: &Lab) {
    run_all(lab, &["slow", "first", "second", "last"]);
    let shim = pause_shim(lab, "slow");

    let mut command = Process::spawn(lab, &["vswitchctl", "rm", "-f", "slow", "first"]);
    lab.wait_until_gone("first");
    command.signal("TERM");
    assert_ne!(command.wait(), 0);

    let script = "trap '' INT TERM; exec /mnt/vswitchctl rm -f slow second slow last";
    let mut command = Process::spawn(lab, &["sh", "-c", script]);
    lab.wait_until_gone("second");
    command.signal("INT");
    command.signal("TERM");
    resume(lab, &shim);
    assert_eq!(command.wait(), 3);
    assert_eq!(lab.names(), [""; 0]);
}

fn stop_and_start_keep_their_order(lab: &Lab) {
    run_all(lab, &["app"]);
    lab.run_idle("sidecar", &["--net=container:app"]);
    let shim = pause_shim(lab, "app");
    let mut command = Process::spawn(lab, &["vswitchctl", "stop", "-t=0", "app", "sidecar"]);
    wait_until("the command waits for the first container", || limit(lab, "Streams"), |count| *count == 1);
    lab.exec_ok("sidecar", &["true"]);

    resume(lab, &shim);
    assert_eq!((command.wait(), command.output().as_str()), (0, "app\nsidecar\n"));
    // The second container cannot start before the first one runs.
    assert_eq!(lab.ok(&["start", "app", "sidecar"]), "app\nsidecar\n");
}

#[test]
fn rm_stays_within_the_limit_on_connections() {
    // This allows a session 32 connections.
    let lab = Lab::with_descriptors(256, &["--workers=1"]);
    let names = ["one", "two", "three", "four", "five"];
    run_all(&lab, &names);
    run_all(&lab, &["stuck"]);
    let [stuck, one, two] = ["stuck", "one", "two"].map(|name| pause_shim(&lab, name));

    let request = Request::new("DELETE", "/v1/containers/stuck?force=true").to_bytes();
    let mut occupied = Vec::new();
    for _ in 0..30 {
        let mut stream = connect(&lab.socket()).unwrap();
        stream.write_all(&request).unwrap();
        occupied.push(stream);
    }
    wait_until("two connections are left", || limit(&lab, "Connections"), |count| *count == 31);
    let mut command = Process::spawn(&lab, &[&["vswitchctl", "rm", "-f"], &names[..]].concat());
    wait_until("a request is refused", || limit(&lab, "Refusals"), |count| *count > 0);

    resume(&lab, &one);
    resume(&lab, &two);
    assert_eq!((command.wait(), command.output()), (0, names.join("\n") + "\n"));
    resume(&lab, &stuck);
}
