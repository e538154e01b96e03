//! The daemon: sources of its settings, notifications to systemd, and the effects of settings.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};

use anyhow::ensure;
use serde_json::Value;
use vswitch_proto::api::{FdbEntry, FdbKind, Version};
use vswitch_proto::id::MacAddr;
use vswitch_sys::descriptor_store;
use vswitch_tests::ctl::{assert_says, only_line};
use vswitch_tests::http::Request;
use vswitch_tests::netns::inside;
use vswitch_tests::packet::{self, ETHERTYPE, Packet, holds};
use vswitch_tests::process::Process;
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};
use vswitch_tests::{Host, Lab};

/// Starts a daemon with this environment and these arguments, and returns its node name.
fn node_name(host: &Host, environment: &[&str], arguments: &[&str]) -> String {
    let command = [&["env"], environment, &["/mnt/vswitchd", "--data-dir=/tmp/data"], arguments].concat();
    let mut daemon = Process::spawn(host, &command);
    daemon.wait_for("ready");
    let answer = Request::new("GET", "/v1/version").send(&host.path("/run/vswitch/vswitchd.sock"));
    let version: Version = answer.expect("the daemon answers").parsed();
    daemon.signal("TERM");
    assert_eq!(daemon.wait(), 0);
    version.node_name
}

#[test]
fn flags_beat_the_environment_which_beats_the_file() {
    let host = Host::new();
    host.sh("printf 'node-name = \"file\"\\nmtu = 1400\\n' >/tmp/vswitchd.toml");
    let (file, environment) = (&["--config=/tmp/vswitchd.toml"], &["VSWITCH_NODE_NAME=environment"]);
    assert_eq!(node_name(&host, &[], &[]), "lab", "the host's name");
    assert_eq!(node_name(&host, &[], file), "file");
    assert_eq!(node_name(&host, environment, file), "environment");
    assert_eq!(node_name(&host, environment, &["--config=/tmp/vswitchd.toml", "--node-name=flag"]), "flag");
}

#[test]
fn the_shim_is_found_where_it_is_installed_and_outlives_its_file() {
    let host = Host::new();
    let (program, shim) = ("/tmp/prefix/bin/vswitchd", "/tmp/prefix/libexec/vswitch/vswitch-shim");
    host.sh(&format!("install -D /dev/null {program}; mount --bind /mnt/vswitchd {program}"));
    let run = || Process::spawn(&host, &[program, "--data-dir=/tmp/data"]);
    let mut refused = run();
    assert_eq!(refused.wait(), 1);
    let said = refused.output();
    let places = ["/tmp/prefix/bin/vswitch-shim", shim];
    assert!(only_line(&said).is_some_and(|line| places.iter().all(|place| line.contains(place))), "{said}");

    host.sh(&format!("install -D /mnt/vswitch-shim {shim}"));
    let daemon = run();
    daemon.wait_for("ready");
    // The file is missing, as during an upgrade.
    host.sh(&format!("rm {shim}"));
    let output = host.run(&["vswitchctl", "run", "--rm", "--", "cat", "/proc/1/comm"]);
    assert_eq!((output.code, output.stdout.as_str()), (0, "cat\n"), "{output:?}");
}

#[test]
fn containers_run_with_a_relative_data_directory() {
    let host = Host::new();
    let daemon = Process::spawn(&host, &["env", "--chdir=/tmp", "/mnt/vswitchd", "--data-dir=data"]);
    daemon.wait_for("ready");
    let output = host.run(&["vswitchctl", "run", "--rm", "--", "cat", "/proc/1/comm"]);
    assert_eq!((output.code, output.stdout.as_str()), (0, "cat\n"), "{output:?}");
    // The data directory is hidden from containers, wherever it is.
    let output = host.run(&["vswitchctl", "run", "--rm", "-v", "/tmp/data:/mnt", "--", "ls", "/mnt"]);
    assert_ne!(output.code, 0, "{output:?}");
}

#[test]
fn where_io_uring_is_forbidden_frames_are_moved_by_epoll() {
    let host = Host::new();
    let run = |engine: &str| {
        Process::spawn(&host, &["/mnt/without", "io_uring", "/mnt/vswitchd", "--data-dir=/tmp/data", engine])
    };
    let mut refused = run("--engine=uring");
    assert_eq!(refused.wait(), 1);
    let said = refused.output();
    assert!(only_line(&said).is_some_and(|line| line.contains("io_uring is forbidden by")), "{said}");

    let mut daemon = run("--engine=auto");
    daemon.wait_for("ready");
    assert!(daemon.output().contains("using the epoll I/O engine: io_uring is forbidden by"));
    for name in ["a", "b"] {
        let output = host.run(&["vswitchctl", "run", "-d", "--name", name, "--", "sleep", "100"]);
        assert_eq!(output.code, 0, "{output:?}");
    }
    host.assert_reaches("a", "b");
    daemon.signal("TERM");
    assert_eq!(daemon.wait(), 0);
}

#[test]
fn systemd_is_told_when_it_is_ready() {
    let host = Host::new();
    let socket = UnixDatagram::bind(host.path("/run/notify.sock")).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    let command = ["env", "NOTIFY_SOCKET=/run/notify.sock", "/mnt/vswitchd", "--data-dir=/tmp/data"];
    let mut daemon = Process::spawn(&host, &command);
    let mut told = String::new();
    let mut buffer = [0; 4096];
    while !told.contains("READY=1") {
        let bytes = socket.recv(&mut buffer).unwrap_or_else(|e| panic!("{e}: {told:?}"));
        told.push_str(&String::from_utf8_lossy(&buffer[..bytes]));
    }
    // The daemon responds as soon as it reports that it is ready.
    let answer = Request::new("GET", "/v1/version").send(&host.path("/run/vswitch/vswitchd.sock")).unwrap();
    assert_eq!(answer.status, 200);
    daemon.signal("TERM");
    assert_eq!(daemon.wait(), 0);
}

#[test]
fn logs_are_written_as_json() {
    let mut lab = Lab::with(Host::new(), &["--log-format=json", "--log-level=debug"]);
    lab.run_idle("a", &[]);
    lab.ok(&["rm", "-f", "a"]);
    assert_eq!(lab.term(), 0);
    assert!(lab.log().lines().count() >= 2, "{}", lab.log());
    for line in lab.log().lines() {
        let entry: Value = serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}"));
        assert!(entry["level"].is_string() && entry["timestamp"].is_string(), "{line}");
    }
}

#[test]
fn without_rights_one_line_says_what_is_missing() {
    vswitch_needs::Need::Root.require();
    let host = Host::new();
    host.sh("chmod 1777 /tmp /run");
    let nobody = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];
    let daemon = host.run(&[&nobody[..], &["/mnt/vswitchd", "--data-dir=/tmp/data"]].concat());
    assert_ne!(daemon.code, 0, "{daemon:?}");
    assert!(only_line(&daemon.stderr).is_some(), "{daemon:?}");
    let lab = Lab::with(host, &[]);
    let command = lab.run(&[&nobody[..], &["/mnt/vswitchctl", "network", "ls"]].concat());
    assert_eq!((command.code, command.stdout.as_str()), (6, ""), "{command:?}");
    let line = only_line(&command.stderr).unwrap_or_else(|| panic!("{command:?}"));
    assert!(line.to_lowercase().contains("permission"), "{line}");
}

#[test]
fn containers_have_the_mtu_of_the_daemon() {
    let lab = Lab::with(Host::new(), &["--mtu=9000"]);
    lab.run_idle("a", &[]);
    lab.run_idle("b", &[]);
    assert!(lab.exec_ok("a", &["ip", "link", "show", "eth0"]).contains("mtu 9000"));
    let before = lab.stats().traffic.rx_frames;
    let ping = |count: &str, bytes: &str| {
        lab.exec_ok("a", &["busybox", "ping", "-c", count, "-i", "0.01", "-W", "30", "-s", bytes, "b"]);
    };
    ping("20", "8000");
    // Expect 20 requests and 20 replies, plus what the kernels send on their own. An MTU of 1500 would give 240 frames.
    let frames = lab.stats().traffic.rx_frames - before;
    assert!(frames < 120, "8000 bytes are one frame, and there were {frames}");
    ping("1", "60000");
}

fn learned(lab: &Lab) -> Vec<MacAddr> {
    let entries: Vec<FdbEntry> = lab.http("GET", "/v1/fdb", "").parsed();
    entries.into_iter().filter(|e| e.kind == FdbKind::Learned).map(|e| e.mac).collect()
}

#[test]
fn learned_addresses_age_and_are_bounded() {
    let lab = Lab::with(Host::new(), &["--fdb-ageing-s=2", "--fdb-capacity=8"]);
    lab.run_idle("a", &[]);
    lab.run_idle("b", &[]);
    let (a, b) = (Packet::open(&lab.netns("a"), "eth0"), Packet::open(&lab.netns("b"), "eth0"));
    let mac = |last: u8| MacAddr([0x06, 0, 0, 0, 0, last]);
    a.send(&packet::frame(MacAddr::BROADCAST, mac(1), ETHERTYPE, b"first")).unwrap();
    b.drain_until(b"first");
    eventually("the address is learned", || {
        // If the test was delayed beyond the aging time, the address must be learned again.
        a.send(&packet::frame(MacAddr::BROADCAST, mac(1), ETHERTYPE, b"again"))?;
        ensure!(learned(&lab) == [mac(1)]);
        Ok(())
    });
    wait_until("it is forgotten", || learned(&lab), Vec::is_empty);
    for last in 0..100 {
        a.send(&packet::frame(MacAddr::BROADCAST, mac(last), ETHERTYPE, b"many")).unwrap();
    }
    a.send(&packet::frame(MacAddr::BROADCAST, mac(100), ETHERTYPE, b"the last")).unwrap();
    b.drain_until(b"the last");
    let stats = lab.stats();
    assert!(learned(&lab).len() <= 8 && stats.fdb_capacity == 8, "{stats:?}");
    lab.assert_reaches("a", "b");
}

#[test]
fn a_storm_of_broadcasts_is_limited() {
    let lab = Lab::with(Host::new(), &["--storm-limit=10"]);
    for name in ["a", "b", "c"] {
        lab.run_idle(name, &[]);
    }
    // Resolve the neighbors before the storm, because resolution uses broadcasts.
    lab.assert_reaches("a", "b");
    let (a, b) = (Packet::open(&lab.netns("a"), "eth0"), Packet::open(&lab.netns("b"), "eth0"));
    let source = MacAddr([0x02, 0x42, 172, 17, 0, 2]);
    for _ in 0..900 {
        a.send(&packet::frame(MacAddr::BROADCAST, source, ETHERTYPE, b"storm")).unwrap();
    }
    let unicast = packet::frame(MacAddr([0x02, 0x42, 172, 17, 0, 3]), source, ETHERTYPE, b"calm");
    a.send(&unicast).unwrap();
    let arrived = b.drain_until(b"calm").iter().filter(|frame| holds(frame, b"storm")).count();
    assert!(arrived < 100, "{arrived} arrived");
    // Unicast may take the fast path and overtake the storm.
    wait_until("the rest was dropped", || lab.dropped("storm_control"), |dropped| *dropped >= 800);
    lab.assert_reaches("a", "b");
    lab.assert_reaches("c", "b");
}

/// When the socket is passed in as by systemd (sd_listen_fds(3)), a request that is sent before the daemon starts is served once
/// it runs.
#[test]
fn a_plugin_socket_may_be_passed_on() {
    let host = Host::new();
    host.sh("mkdir -p /run/docker/plugins");
    let path = host.path("/run/docker/plugins/vswitch.sock");
    let listener = UnixListener::bind(&path).expect("the machine has a /run");
    let mut engine = UnixStream::connect(&path).expect("there is a listener");
    let request = Request::new("POST", "/Plugin.Activate").body("");
    engine.write_all(&request.to_bytes()).expect("the request is sent before the daemon starts");

    let command = ["vswitchd", "--data-dir", "/tmp/vswitch"];
    let mut daemon = Process::spawn_with_socket(&host, &command, listener.into());
    let mut answer = String::new();
    engine.set_read_timeout(Some(DEADLINE)).expect("a timeout that is not zero");
    engine.read_to_string(&mut answer).expect("the daemon answers");
    assert!(answer.ends_with(r#"{"Implements":["NetworkDriver","IpamDriver"]}"#), "{answer}");

    daemon.signal("TERM");
    assert_eq!(daemon.wait(), 0);
    assert!(path.exists(), "the socket is not the daemon's");
}

/// A later version may describe its descriptors differently. The daemon closes them, and does not take their socket for Docker's.
#[test]
fn descriptors_with_an_unusable_description_are_closed() {
    let host = Host::new();
    let bind = || inside(&host.path("/proc/1/ns/net"), || TcpListener::bind("0.0.0.0:8080"));
    for (description, reason) in [
        (r#"{"version": 2, "sockets": "other"}"#, "has version 2"),
        (r#"{"version": 1, "namespace": 0, "sockets": [], "taps": []}"#, "another network namespace"),
        ("damaged", "expected value"),
    ] {
        fs::write(host.path("/tmp/description"), description).unwrap();
        let file = File::open(host.path("/tmp/description")).unwrap();
        let stored = descriptor_store::pack(&[file.as_fd(), bind().unwrap().as_fd()]).unwrap();
        assert!(bind().is_err(), "the socket in flight keeps the port");

        // systemd keeps its own copy of the socket until it has read the daemon's request to remove it.
        let command = ["env", "LISTEN_FDNAMES=handover", "/mnt/vswitchd", "--data-dir=/tmp/data"];
        let mut daemon = Process::spawn_with_socket(&host, &command, stored.try_clone().unwrap());
        daemon.wait_for("ready");
        eventually("the port is free", || Ok(bind()?));
        let log = daemon.output();
        assert_says(&log, &["not using the descriptors of the previous vswitchd", reason]);
        assert!(!log.contains("serving the Docker engine"), "{log}");

        daemon.signal("TERM");
        assert_eq!(daemon.wait(), 0);
    }
}
