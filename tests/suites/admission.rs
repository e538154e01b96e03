//! The daemon's per-client limits. A client that exhausts its limits does not affect other clients.

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::thread;

use anyhow::{Context, ensure};
use vswitch_proto::api::{BODY_BYTES_MAX, Error, ErrorKind};
use vswitch_tests::Lab;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::http::{Events, Request, connect};
use vswitch_tests::hung;
use vswitch_tests::process::Process;
use vswitch_tests::wait::{eventually, wait_until};

/// File descriptor limit of the daemon. A limit of 256 allows 128 connections and 32 streams, and one client may use a quarter of
/// each.
const DESCRIPTORS: u32 = 256;
const CONNECTIONS_OF_CLIENT: usize = 32;
const STREAMS_OF_CLIENT: usize = 8;

/// Number of changes that one client may have in progress.
const CHANGES_OF_CLIENT: usize = 16;

/// Path of the plugin's socket on the machine.
const PLUGIN: &str = "/run/docker/plugins/vswitch.sock";

/// Runs `vswitchctl` in its own session, so that the daemon sees a different client.
fn other(lab: &Lab, args: &str) -> String {
    lab.sh(&format!("setsid -w /mnt/vswitchctl {args}"))
}

fn follow(lab: &Lab) -> anyhow::Result<Events> {
    Request::new("GET", "/v1/events").events(&lab.socket())
}

/// Connects and sends `bytes`, an incomplete request.
fn half(lab: &Lab, bytes: &[u8]) -> UnixStream {
    let mut stream = connect(&lab.socket()).expect("the daemon listens");
    // The daemon may already have closed the connection in favor of a newer one.
    let _ = stream.write_all(bytes);
    stream
}

#[test]
fn one_client_cannot_take_all_streams() {
    let lab = Lab::with_descriptors(DESCRIPTORS, &[]);
    lab.run_idle("c", &[]);
    let mut streams: Vec<Events> =
        (0..STREAMS_OF_CLIENT).map(|_| follow(&lab).expect("it has a place")).collect();
    for path in ["/v1/events", "/v1/containers/c/logs"] {
        let refused = lab.http("GET", path, "").error();
        assert_eq!(refused.0, ErrorKind::Busy, "{refused:?}");
        assert!(
            refused.1.contains("this session has reached its limit of 8 streams (events, logs, "),
            "{refused:?}"
        );
    }
    for command in [&["events"][..], &["wait", "c"], &["exec", "c", "true"]] {
        assert_says(&lab.fails(command, 1), &["this session has reached its limit of 8 streams "]);
    }
    // Other requests still work, for the same client and for others.
    lab.ok(&["network", "create", "net"]);
    assert_eq!(streams[0].next_event().unwrap().1.name, "net", "a stream is a stream");
    assert_eq!(other(&lab, "exec c echo hello"), "hello\n");
    let mut waits = Process::spawn(&lab, &["setsid", "-w", "/mnt/vswitchctl", "wait", "c"]);
    // Closed streams can be opened again.
    streams.truncate(STREAMS_OF_CLIENT - 2);
    eventually("another stream is possible", || follow(&lab).map(drop));
    other(&lab, "kill c");
    assert_eq!(waits.wait(), 0);
    assert_eq!(waits.output(), "137\n");
}

/// The daemon runs with the machine's default file descriptor limit.
#[test]
fn twelve_hundred_event_streams_leave_room_for_others() {
    let lab = Lab::new();
    let mut streams = Vec::new();
    let mut refused = 0;
    for _ in 0..1200 {
        match follow(&lab) {
            Ok(stream) => streams.push(stream),
            Err(_) => refused += 1,
        }
    }
    assert!(refused > 0 && streams.len() >= STREAMS_OF_CLIENT, "{} were accepted", streams.len());
    lab.ok(&["network", "create", "one"]);
    assert_eq!(other(&lab, "network ls -q -f name=^one$").lines().count(), 1);
    other(&lab, "network create two");
    for stream in &mut streams {
        let told: Vec<String> = (0..2).map(|_| stream.next_event().unwrap().1.name).collect();
        assert_eq!(told, ["one", "two"]);
    }
}

/// A shim must not count as dead just because the daemon has no file descriptor left to reach it.
#[test]
fn a_thousand_event_streams_end_no_container() {
    let lab = Lab::with_descriptors(1024, &[]);
    lab.run_idle("c", &[]);
    let streams: Vec<Events> = (0..1006).filter_map(|_| follow(&lab).ok()).collect();
    assert!(streams.len() >= STREAMS_OF_CLIENT, "{} were accepted", streams.len());
    let mut waits = Process::spawn(&lab, &["setsid", "-w", "/mnt/vswitchctl", "wait", "c"]);
    for _ in 0..20 {
        assert_eq!(other(&lab, "exec c echo alive"), "alive\n");
    }
    assert!(lab.inspect("c").state.running);
    drop(streams);
    other(&lab, "kill c");
    assert_eq!((waits.wait(), waits.output().as_str()), (0, "137\n"));
}

/// Runs two containers on a daemon with `limit` file descriptors, of which at most `kept_max` may stay open.
///
/// The rest is for requests and background checks, which open a few each for a moment, and overlap by chance.
fn run_small_lab(limit: u32, kept_max: usize, flags: &[&str]) {
    // Each worker has its own descriptors, and the default number of workers depends on the machine.
    let lab = Lab::with_descriptors(limit, &[&["--workers=1"], flags].concat());
    lab.run_idle("a", &[]);
    lab.run_idle("b", &[]);
    lab.assert_reaches("a", "b");
    assert_eq!(other(&lab, "exec a echo hello"), "hello\n");

    // A descriptor that the daemon has inherited may have a number above the limit, where it takes no room.
    let directory = lab.path(format!("/proc/{}/fd", lab.daemon_pid()));
    let open = || (0..limit).filter(|number| directory.join(number.to_string()).is_symlink()).count();
    wait_until(&format!("at most {kept_max} descriptors stay open"), open, |count| *count <= kept_max);
    lab.ok(&["rm", "-f", "a", "b"]);

    let log = lab.log();
    assert!(!log.contains("Too many open files"), "{log}");
}

#[test]
fn a_small_lab_needs_few_descriptors() {
    // Half of the descriptors that stay open serve the fast path and NAT in the kernel. Two are the namespaces of the host link.
    run_small_lab(82, 62, &[]);
    run_small_lab(66, 34, &["--ports=tap", "--gateway=sockets"]);
}

#[test]
fn connections_without_a_request_give_way() {
    let lab = Lab::with_descriptors(DESCRIPTORS, &[]);
    let mut events = follow(&lab).unwrap();
    let whole = Request::new("GET", "/v1/networks").to_bytes();
    // The oldest connections are closed over time; other clients are never refused.
    let mut open: Vec<UnixStream> = Vec::new();
    for n in 0..4 * CONNECTIONS_OF_CLIENT {
        open.push(half(&lab, &whole[..n % whole.len()]));
        if n % 16 == 0 {
            lab.ok(&["network", "ls"]);
        }
    }
    // The last connection is still open, and its request can be completed.
    let mut last = open.pop().unwrap();
    let sent = (4 * CONNECTIONS_OF_CLIENT - 1) % whole.len();
    last.write_all(&whole[sent..]).unwrap();
    let mut answer = String::new();
    std::io::Read::read_to_string(&mut last, &mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    other(&lab, "network create net");
    assert_eq!(events.next_event().unwrap().1.name, "net", "existing streams are kept");
}

#[test]
fn large_requests_have_places_of_their_own() {
    let lab = Lab::with_descriptors(DESCRIPTORS, &[]);
    let length = BODY_BYTES_MAX.to_string();
    let large = Request::new("POST", "/v1/networks").header("Content-Length", &length).to_bytes();
    let mut open: Vec<UnixStream> = (0..8).map(|_| half(&lab, &large)).collect();
    let body = format!(r#"{{"name": "net", "labels": {{"x": "{}"}}}}"#, "x".repeat(100_000));
    eventually("a ninth large request is refused", || {
        let answer =
            Request::new("POST", "/v1/networks/none-of-these/connect").json(&body).send(&lab.socket())?;
        let error: Error = serde_json::from_str(&answer.body)?;
        if error.kind != ErrorKind::Busy {
            // This request displaced one of the incomplete requests, so open another one.
            open.push(half(&lab, &large));
        }
        ensure!(error.kind == ErrorKind::Busy && error.message.contains("8 large requests"), "{error:?}");
        Ok(())
    });
    lab.ok(&["network", "create", "small"]);
}

/// One client starts more containers than its limit of concurrent changes allows, and each start hangs.
#[test]
fn changes_of_one_client_do_not_hold_up_those_of_another() {
    let lab = Lab::new();
    let server = hung::mount(&lab);
    let count = || lab.ok(&["ps", "-aq"]).lines().count();
    let body =
        format!(r#"{{"command": ["true"], "networks": [{{"network": "none"}}], "rootfs": "{}"}}"#, hung::AT);
    thread::scope(|scope| {
        for _ in 0..CHANGES_OF_CLIENT + 8 {
            scope.spawn(|| assert_ne!(lab.http("POST", "/v1/containers", &body).status, 201));
        }
        wait_until("some are under way", count, |count| *count == CHANGES_OF_CLIENT);
        let own = Process::spawn(&lab, &["vswitchctl", "network", "create", "own"]);
        other(&lab, "network create other");
        let networks = lab.ok(&["network", "ls", "--format={{.Name}}"]);
        assert!(networks.contains("other") && !networks.contains("own"), "{networks}");
        drop(server);
        eventually("the client goes on", || {
            lab.ok(&["network", "ls", "--format={{.Name}}"]).contains("own").then_some(()).context("it waits")
        });
        drop(own);
    });
    assert_eq!(count(), 0);
}

#[test]
fn hung_restarts_of_one_client_do_not_hold_up_another() {
    let lab = Lab::new();
    lab.sh(&format!("mkdir -p {}", hung::AT));
    let names: Vec<String> = (0..CHANGES_OF_CLIENT).map(|number| format!("c{number}")).collect();
    for name in &names {
        // The root directory is empty, so the container exits at once.
        lab.ok(&["create", "--network=none", "--rootfs", hung::AT, "--name", name, "--", "true"]);
        lab.ctl(&["start", name]);
        lab.wait_until_exited(name);
    }
    lab.run_idle("idle", &[]);
    let server = hung::mount(&lab);
    let running = || lab.ok(&["ps", "-q"]).lines().count();
    thread::scope(|scope| {
        for name in &names {
            scope.spawn(|| lab.http("POST", &format!("/v1/containers/{}/restart", *name), ""));
        }
        wait_until("all restarts hang", running, |count| *count == CHANGES_OF_CLIENT + 1);
        other(&lab, "rename idle renamed");
        assert_eq!(running(), CHANGES_OF_CLIENT + 1, "the other client waited until a restart timed out");
        drop(server);
    });
}

#[test]
fn half_calls_keep_no_engine_out() {
    let lab = Lab::with_descriptors(DESCRIPTORS, &["--docker-plugin"]);
    let socket = lab.path(PLUGIN);
    let call = Request::new("POST", "/Plugin.Activate").body("").to_bytes();
    // The daemon creates this socket shortly after the API socket.
    eventually("the plugin listens", || connect(&socket).map(drop));
    let mut open = Vec::new();
    for _ in 0..100 {
        let mut stream = connect(&socket).unwrap();
        let _ = stream.write_all(&call[..10]);
        open.push(stream);
    }
    // The incomplete calls are closed once the daemon has noticed that they are not idle.
    eventually("an engine gets a response", || {
        let answer = Request::new("POST", "/Plugin.Activate").body("").send(&socket)?;
        ensure!(answer.status == 200 && answer.body.contains("NetworkDriver"), "{answer:?}");
        Ok(())
    });
    drop(open);
    // Idle connections may belong to Docker, so the daemon keeps them and refuses further ones with a message. Some of these
    // connections may be refused too, if earlier ones still count against the limit.
    let mut idle: Vec<UnixStream> = (0..24).map(|_| connect(&socket).unwrap()).collect();
    eventually("the limit of connections is reached", || {
        idle.push(connect(&socket)?);
        let answer = Request::new("POST", "/Plugin.Activate").body("").send(&socket)?;
        ensure!(
            answer.status == 429
                && answer.body.contains("this session has reached its limit of 24 connections"),
            "{answer:?}"
        );
        Ok(())
    });
    drop(idle);
    eventually("another connection is possible", || {
        let answer = Request::new("POST", "/Plugin.Activate").body("").send(&socket)?;
        ensure!(answer.status == 200, "{answer:?}");
        Ok(())
    });
}
