//! The cluster's own traffic on home lines: how little an idle node sends, and how patient nodes are on slow or full links.

use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};
use vswitch_proto::api::ClusterHealth;
use vswitch_tests::cluster::{PORT, address, daemon};
use vswitch_tests::internet::{Conditions, InternetLink};
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::lan::netns;
use vswitch_tests::nat::Router;
use vswitch_tests::netns::inside;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Host, Lab};

/// 0.3 GB a month, in both directions together.
const IDLE_BYTES_PER_S_MAX: u64 = 115;

fn line() -> Conditions {
    Conditions::new(20.0, 30)
}

fn join_as_learner(cluster: &Cluster, lab: &Lab) {
    let token = cluster.labs[0].ok_again(&["cluster", "token", "show", "--role=learner", "-o", "/tmp/token"]);
    let token = std::fs::read_to_string(cluster.labs[0].path("/tmp/token")).expect(&token);
    let join = || lab.ctl(&["cluster", "join", "--token", token.trim(), "10.8.0.1"]);
    wait_until("the node joins", join, |joined| joined.code == 0);
}

/// Creates voters, and a last node behind a router that forgets mappings after 30 seconds.
fn servers_and_home(servers: usize) -> (Cluster, Router, InternetLink) {
    servers_and_prepared_home(servers, |_| {})
}

fn servers_and_prepared_home(servers: usize, prepare: fn(&Host)) -> (Cluster, Router, InternetLink) {
    let mut cluster = Cluster::joined(servers);
    let router = Router::new(&cluster, 10, 1, "random");
    router.set_mapping_timeout(30);
    router.host.sh(
        "cd /proc/sys/net/netfilter; echo 30 >nf_conntrack_tcp_timeout_established; echo 0 >nf_conntrack_tcp_loose",
    );
    let link = cluster.add_internet_link(10, line());
    let host = router.add_host(10);
    prepare(&host);
    let home = Lab::with(host, &["--node-name=home"]);
    join_as_learner(&cluster, &home);
    cluster.labs.push(home);
    cluster.wait_until_settled();
    (cluster, router, link)
}

/// Creates a voter, and a learner that it can dial.
fn server_and_learner() -> (Cluster, InternetLink) {
    let cluster = Cluster::unjoined(2);
    cluster.labs[0].ok(&["cluster", "init"]);
    join_as_learner(&cluster, &cluster.labs[1]);
    cluster.wait_until_settled();
    let link = cluster.add_internet_link(1, line());
    (cluster, link)
}

fn bytes(link: &InternetLink) -> u64 {
    link.counters().iter().map(|direction| direction.bytes).sum()
}

fn bytes_per_s(link: &InternetLink, seconds: u64) -> u64 {
    let (before, begun) = (bytes(link), Instant::now());
    sleep(Duration::from_secs(seconds));
    let rate = (bytes(link) - before) / begun.elapsed().as_secs();
    println!("{rate} bytes/s");
    rate
}

fn wait_until_quiet(link: &InternetLink) {
    sleep(Duration::from_secs(15));
    wait_until("the line is quiet", || bytes_per_s(link, 20), |rate| *rate <= IDLE_BYTES_PER_S_MAX);
}

/// Waits until the node's own copy of the cluster state has the network.
fn wait_for_network(lab: &Lab, name: &str) {
    wait_until("the network arrives", || lab.ok(&["network", "ls"]), |listed| listed.contains(name));
}

/// Runs a command once. [`vswitch_tests::Host::ok`] would repeat it for lack of a quorum.
fn succeeds(lab: &Lab, args: &[&str]) {
    let output = lab.ctl(args);
    assert_eq!(output.code, 0, "{args:?}: {output:?}");
}

fn warnings(log: &str) -> Vec<&str> {
    log.lines().filter(|line| line.contains("WARN") || line.contains("ERROR")).collect()
}

#[test]
fn an_idle_home_is_quiet_and_stays_reachable() {
    let (cluster, router, link) = servers_and_home(1);
    let (server, home) = (&cluster.labs[0], &cluster.labs[1]);
    sleep(Duration::from_secs(3));
    router.host.sh("nft add rule ip home through meta l4proto tcp ct state new counter");
    let logs = [server.log(), home.log()];
    thread::scope(|scope| {
        let rate = scope.spawn(|| bytes_per_s(&link, 45));
        while !rate.is_finished() {
            assert!(cluster.status(1).leader.is_some(), "the home keeps its leader between heartbeats");
            sleep(Duration::from_millis(500));
        }
        assert!(rate.join().unwrap() <= IDLE_BYTES_PER_S_MAX);
    });
    server.ok(&["network", "create", "-d", "overlay", "blue"]);
    wait_for_network(home, "blue");
    home.ok(&["network", "create", "-d", "overlay", "green"]);
    // The changes used the connections that were open before the pause.
    let rules = router.host.sh("nft list chain ip home through");
    assert!(rules.contains("counter packets 0 "), "{rules}");
    for (lab, before) in [server, home].into_iter().zip(logs) {
        assert_eq!(warnings(&lab.log()), warnings(&before));
    }
}

#[test]
fn a_home_with_a_replica_is_quiet_while_other_nodes_are_busy() {
    let (cluster, _router, link) = servers_and_home(2);
    cluster.labs[0].ok_again(&["network", "create", "-d", "overlay", "-o", "encrypted", "blue"]);
    for (number, lab) in cluster.labs.iter().enumerate() {
        wait_for_network(lab, "blue");
        lab.run_idle(&format!("web{number}"), &["--net=blue", "--network-alias=web"]);
    }
    let other = cluster.labs[1].address("web1", "blue");
    cluster.labs[0].wait_until_reaches("web0", &other);
    cluster.labs[0].ok(&["exec", "-d", "web0", "busybox", "ping", "-q", &other]);
    wait_until_quiet(&link);
}

#[test]
fn a_home_is_quiet_while_its_server_is_away() {
    let (mut cluster, _router, link) = servers_and_home(1);
    assert_eq!(cluster.labs[0].term(), 0);
    wait_until_quiet(&link);
    cluster.labs[0].start();
    cluster.labs[1].ok_again(&["network", "create", "-d", "overlay", "blue"]);
}

#[test]
fn a_home_is_quiet_while_the_cluster_has_no_quorum() {
    let (mut cluster, _router, link) = servers_and_home(2);
    let follower = 1 - cluster.leader(0);
    cluster.labs[follower].kill9();
    wait_until_quiet(&link);
    cluster.labs[follower].start();
    cluster.labs[0].ok_again(&["network", "create", "-d", "overlay", "blue"]);
    wait_for_network(&cluster.labs[2], "blue");
}

fn mount_small_disk(host: &Host) {
    host.sh(&format!("mkdir -p {DATA_DIR} && mount -t tmpfs -o size=8m tmpfs {DATA_DIR}"));
}

fn fill_disk(lab: &Lab) {
    lab.sh(&format!("dd if=/dev/zero of={DATA_DIR}/filler bs=4k 2>/dev/null || true"));
}

/// Creates networks whose total size exceeds the journal's preallocated space. Returns whether all were created.
fn create_large_networks(lab: &Lab, prefix: &str) -> bool {
    let label = format!("--label=text={}", "x".repeat(50_000));
    let create =
        |number| lab.ctl(&["network", "create", "-d", "overlay", &label, &format!("{prefix}{number}")]);
    (0..7).all(|number| create(number).code == 0)
}

fn assert_health_names_full_disk(lab: &Lab, node: &str) {
    let problem = format!("node {node}: cannot write the Raft log: No space left on device");
    let health = || lab.ctl(&["cluster", "health"]);
    let health = wait_until("health names the disk", health, |health| health.stdout.contains(&problem));
    assert!(health.code != 0 && !health.stdout.contains("TCP port"), "{health:?}");
}

#[test]
fn a_home_with_a_full_disk_is_quiet_and_named() {
    /// 0.5 GB a month.
    const BYTES_PER_S_MAX: u64 = 190;
    let (cluster, _router, link) = servers_and_prepared_home(1, mount_small_disk);
    let (server, home) = (&cluster.labs[0], &cluster.labs[1]);
    home.wait_for_log("the cluster has recorded this start");
    let before = home.log().len();
    fill_disk(home);
    assert!(create_large_networks(server, "net"));
    home.wait_for_log("No space left on device");
    sleep(Duration::from_secs(15));
    wait_until("the line is quiet", || bytes_per_s(&link, 20), |rate| *rate <= BYTES_PER_S_MAX);
    let log = home.log();
    assert_eq!(warnings(&log[before..]).len(), 1, "{log}");
    for lab in [server, home] {
        assert_health_names_full_disk(lab, "home");
    }

    home.sh(&format!("rm {DATA_DIR}/filler"));
    cluster.wait_until_settled();
    wait_for_network(home, "net6");
    wait_until("the cluster is healthy", || server.ctl(&["cluster", "health"]), |health| health.code == 0);
}

#[test]
fn the_only_voter_reports_its_full_disk_until_there_is_space() {
    let mut cluster = Cluster::without_daemons();
    let host = cluster.plug(0);
    mount_small_disk(&host);
    cluster.labs.push(daemon(host, 0, &[]));
    cluster.join_all();
    let server = &cluster.labs[0];
    let before = server.log().len();
    fill_disk(server);
    assert!(!create_large_networks(server, "net"));
    // The voter leads again, because small changes still fit.
    server.ok_again(&["network", "create", "-d", "overlay", "small"]);
    assert_health_names_full_disk(server, "host0");
    assert!(!create_large_networks(server, "more"));
    let log = server.log();
    assert_eq!(warnings(&log[before..]).len(), 1, "{log}");

    server.sh(&format!("rm {DATA_DIR}/filler"));
    wait_until("the cluster is healthy", || server.ctl(&["cluster", "health"]), |health| health.code == 0);
    assert!(create_large_networks(server, "last"));
}

#[test]
fn a_home_returns_from_a_power_failure_without_being_taken_for_a_copy() {
    let (mut cluster, _router, link) = servers_and_home(1);
    sleep(Duration::from_secs(5));
    let cut = Conditions { loss: 1.0, ..line() };
    link.set(cut, cut);
    cluster.labs[1].kill9();
    // The server must not see the ends of the old connections.
    cluster.labs[1].sh("nft 'table ip off { chain out { type filter hook output priority 0; tcp flags & (fin | rst) != 0 drop; }; }'");
    // The machine takes some time to boot. For four seconds, the server counts the old connections as working.
    sleep(Duration::from_secs(5));
    link.set(line(), line());
    cluster.labs[1].start();
    cluster.labs[1].ok_again(&["network", "create", "-d", "overlay", "blue"]);
    for log in cluster.labs.iter().map(Lab::log) {
        assert!(!log.contains("already running"), "{log}");
    }
}

#[test]
fn an_idle_learner_that_vanishes_is_reported_and_can_be_removed() {
    let (cluster, link) = server_and_learner();
    let cut = Conditions { loss: 1.0, ..line() };
    link.set(cut, cut);
    cluster.labs[0].wait_for_log("node host1 is unreachable");
    link.set(line(), line());
    cluster.wait_until_settled();
    cluster.labs[0].fails(&["node", "rm", "--keep-tokens", "host1"], 4);
    link.set(cut, cut);
    sleep(Duration::from_secs(3));
    cluster.labs[0].ok(&["node", "rm", "--keep-tokens", "host1"]);
}

fn uplink(queue: Duration) -> Conditions {
    Conditions { queue, ..Conditions::new(2.0, 30) }
}

/// Runs `work` while uploads from the second machine keep the queue of its uplink full.
fn with_full_uplink(cluster: &Cluster, link: &InternetLink, queue: Duration, work: impl FnOnce()) {
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    link.set(uplink(queue), line());
    let (other, is_done) = (cluster.plug(20), AtomicBool::new(false));
    let listener = inside(&netns(&other), || TcpListener::bind("0.0.0.0:80")).unwrap();
    thread::scope(|scope| {
        let _stop = Stop(&is_done);
        for _ in 0..4 {
            let mut upload =
                inside(&netns(&cluster.labs[1]), || TcpStream::connect((address(20), 80))).unwrap();
            setsockopt(&upload, sockopt::TcpCongestion, &"reno".into()).unwrap();
            upload.set_write_timeout(Some(Duration::from_millis(200))).unwrap();
            let (mut download, is_done) = (listener.accept().unwrap().0, &is_done);
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    _ = upload.write(&[0; 16 << 10]);
                }
                setsockopt(&upload, sockopt::Linger, &libc::linger { l_onoff: 1, l_linger: 0 }).unwrap();
            });
            download.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    _ = io::copy(&mut download, &mut io::sink());
                }
            });
        }
        wait_until("the queue is full", || link.counters()[0].overflowed, |dropped| *dropped > 0);
        work();
    });
}

#[test]
fn commands_succeed_on_a_learner_whose_uplink_is_full() {
    let (cluster, link) = server_and_learner();
    with_full_uplink(&cluster, &link, Duration::from_millis(1500), || {
        let home = &cluster.labs[1];
        for name in ["blue", "green", "red"] {
            succeeds(home, &["network", "create", "-d", "overlay", name]);
        }
        succeeds(home, &["run", "-d", "--net=blue", "sleep", "1000"]);
        succeeds(home, &["cluster", "status"]);
        succeeds(home, &["network", "rm", "red"]);
    });
}

#[test]
fn the_leader_stays_while_the_uplink_of_a_voter_is_full() {
    let cluster = Cluster::joined(2);
    let link = cluster.add_internet_link(1, line());
    let queue = Duration::from_millis(700);
    with_full_uplink(&cluster, &link, queue, || {
        // The loss at the start of the uploads comes before the longer round trip can be measured.
        sleep(Duration::from_secs(5));
        cluster.wait_until_settled();
        let term = cluster.status(0).term;
        for number in 0..12 {
            succeeds(
                &cluster.labs[number % 2],
                &["network", "create", "-d", "overlay", &format!("net{number}")],
            );
            // Now and then, a full queue drops a heartbeat twice, which delays all later ones. Make sure that such a gap occurs.
            let delay = if number == 6 { Duration::from_millis(1700) } else { line().delay };
            link.set(Conditions { delay, ..uplink(queue) }, line());
            sleep(Duration::from_secs(1));
            link.set(uplink(queue), line());
        }
        assert_eq!(cluster.status(0).term, term);
    });
}

#[test]
fn a_large_snapshot_crosses_a_slow_line_once() {
    const SNAPSHOT_BYTES: u64 = 2_000_000;
    let (mut cluster, link) = server_and_learner();
    assert_eq!(cluster.labs[1].term(), 0);
    let server = &cluster.labs[0];
    let label = format!("--label=text={}", "x".repeat(50_000));
    for number in 0..SNAPSHOT_BYTES / 50_000 {
        server.ok(&["network", "create", "-d", "overlay", &label, &format!("net{number}")]);
    }
    // After this many changes, the log no longer has the entries that the learner needs.
    for _ in 0..1100 {
        let answer = server.http("POST", "/v1/cluster/token/rotate?role=learner", "");
        assert_eq!(answer.status, 200, "{answer:?}");
    }
    server.ok(&["network", "create", "-d", "overlay", "last"]);
    let slow = Conditions { queue: Duration::from_millis(500), ..Conditions::new(0.384, 100) };
    link.set(slow, slow);
    cluster.labs[1].start();
    let health = || cluster.labs[0].ctl(&["cluster", "health"]);
    wait_until("health reports the lag", health, |shown| {
        format!("{shown:?}").contains("host1 is catching up")
    });
    wait_for_network(&cluster.labs[1], "last");
    assert!(bytes_per_s(&link, 3) < 10_000, "the snapshot is sent again");
    assert!((SNAPSHOT_BYTES..2 * SNAPSHOT_BYTES).contains(&bytes(&link)), "{:?}", link.counters());
}

#[test]
fn stray_connections_are_counted_and_logged_once() {
    let cluster = Cluster::joined(1);
    let (server, scanner) = (&cluster.labs[0], cluster.plug(20));
    for number in 0..100 {
        scanner.sh(&format!("ip -4 address flush dev u0; ip address add {}/24 dev u0", address(20 + number)));
        let mut stream = inside(&netns(&scanner), || TcpStream::connect((address(0), PORT))).unwrap();
        let greetings: [&[u8]; 3] =
            [b"GET / HTTP/1.1\r\n\r\n", b"SSH-2.0-scanner\r\n", b"\x16\x03\x01\x00\x04\x01\0\0\0"];
        stream.write_all(greetings[number % 3]).unwrap();
        _ = io::copy(&mut stream, &mut io::sink());
    }
    let refused =
        || server.http("GET", "/v1/cluster/health", "").parsed::<ClusterHealth>().connections_refused;
    wait_until("all are counted", refused, |count| *count == 100);
    let log = server.log();
    assert!(log.matches(" from=").count() == 1 && log.contains("not from a node"), "{log}");
    assert!(warnings(&log).is_empty(), "{log}");
}

#[test]
fn a_line_that_is_down_causes_few_warnings() {
    let (cluster, _router, link) = servers_and_home(1);
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "-o", "encrypted", "blue"]);
    cluster.labs[0].run_idle("a", &["--net=blue"]);
    cluster.labs[1].run_idle("b", &["--net=blue"]);
    cluster.labs[1].wait_until_reaches("b", "a");
    let before: Vec<usize> = cluster.labs.iter().map(|lab| lab.log().len()).collect();
    let cut = Conditions { loss: 1.0, ..line() };
    link.set(cut, cut);
    sleep(Duration::from_secs(40));
    for (lab, before) in cluster.labs.iter().zip(before) {
        let log = lab.log();
        println!("{}", &log[before..]);
        assert!((1..=3).contains(&warnings(&log[before..]).len()), "{log}");
    }
    link.set(line(), line());
    cluster.labs[1].ok_again(&["network", "create", "-d", "overlay", "green"]);
    cluster.labs[1].wait_until_reaches("b", "a");
}
