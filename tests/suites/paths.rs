//! Nodes find a path to each other whatever was true when they joined, and large clusters stay cheap.

use std::net::UdpSocket;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use vswitch_tests::cluster::{address, daemon};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::nat::Router;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

use crate::cluster_address::{hosts, join};
use crate::encryption::{deliver, filter_input};
use crate::home_routers::{containers, join_from_home, relay, servers, wait_for_traffic};

const ROUTER: usize = 10;

fn sockets(cluster: &Cluster) -> Vec<UdpSocket> {
    containers(cluster).iter().map(|end| end.udp(false)).collect()
}

fn restart(lab: &mut Lab) {
    lab.kill9();
    lab.start();
}

fn wait_until_healthy(lab: &Lab) {
    wait_until("health is good", || lab.ctl(&["cluster", "health"]), |shown| shown.code == 0);
}

#[test]
fn a_home_reaches_a_machine_in_the_private_network_of_its_server() {
    let mut cluster = servers(2);
    filter_input(&cluster.labs[1], &format!("ip saddr {} drop;", address(ROUTER)));
    let router = Router::new(&cluster, ROUTER, 1, "random");
    join_from_home(&mut cluster, [router.add_host(10)]);
    let sockets = sockets(&cluster);
    wait_for_traffic(&sockets, "the start");
    assert_eq!([relay(&cluster.labs[1], "host2"), relay(&cluster.labs[2], "host1")], ["host0"; 2]);
    cluster.labs.iter().for_each(wait_until_healthy);
    for index in [2, 1] {
        restart(&mut cluster.labs[index]);
        wait_for_traffic(&sockets, "a restart");
    }
    let [private, home] =
        [(1, "c1"), (2, "c2")].map(|(at, name)| Endpoint::new(&cluster.labs[at], name, "blue"));
    private.transfer(home, false, 2 << 20);
    home.transfer(private, false, 2 << 20);

    // The home also follows a leader that it cannot reach.
    wait_until(
        "the leader changes",
        || cluster.labs[0].ctl(&["cluster", "transfer-leader", "host1"]).code,
        |code| *code == 0,
    );
    home.lab.ok_again(&["network", "create", "-d", "overlay", "-o", "encrypted", "green"]);

    filter_input(private.lab, "");
    let relays = || {
        wait_for_traffic(&sockets[1..], "the opening of the path");
        relay(private.lab, "host2") + &relay(home.lab, "host1")
    };
    wait_until("the two talk directly", relays, String::is_empty);
}

#[test]
fn nodes_talk_whenever_they_have_a_relay_in_common() {
    const SERVERS: usize = 4;
    let seed = std::env::var("PATHS_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = StdRng::seed_from_u64(seed);
    // The last server is a learner and no relay, so the home does not keep a path to it open.
    let mut cluster = servers(SERVERS);
    cluster.wait_until_settled();
    cluster.labs[0].ok_again(&["cluster", "demote", "host3"]);
    let router = Router::new(&cluster, ROUTER, 1, "random");
    join_from_home(&mut cluster, [router.add_host(10)]);
    let sockets = sockets(&cluster);
    wait_for_traffic(&sockets, "the start");
    for _ in 0..3 {
        let pairs = || (0..=SERVERS).flat_map(|from| (0..SERVERS).map(move |to| (from, to)));
        let cuts: Vec<_> = pairs().filter(|(from, to)| from != to && random.random_bool(0.2)).collect();
        let restarted = random.random_range(0..=SERVERS);
        println!("seed {seed}: cut {cuts:?} and restart {restarted}");
        for (server, lab) in cluster.labs.iter().enumerate().take(SERVERS) {
            let sources = cuts.iter().filter(|(_, to)| *to == server).map(|(from, _)| *from);
            let rule =
                |from| format!("ip saddr {} drop; ", address(if from == SERVERS { ROUTER } else { from }));
            filter_input(lab, &sources.map(rule).collect::<String>());
        }
        restart(&mut cluster.labs[restarted]);
        let is_direct = |one, other| !cuts.contains(&(one, other)) && !cuts.contains(&(other, one));
        for (one, other) in pairs().filter(|(one, other)| one > other) {
            if is_direct(one, other) || (0..3).any(|relay| is_direct(one, relay) && is_direct(relay, other)) {
                println!("{one} and {other} must talk");
                deliver(&sockets[one], &sockets[other], 1000);
                deliver(&sockets[other], &sockets[one], 1000);
            }
        }
    }
}

#[test]
fn a_node_is_behind_nat_only_while_its_firewall_is_closed() {
    let mut cluster = hosts(2);
    cluster.labs[0].ok(&["cluster", "init"]);
    filter_input(&cluster.labs[1], "tcp dport 7946 drop;");
    join(&cluster, 1, &["10.8.0.1"]);
    let addresses = |cluster: &Cluster| cluster.labs[0].ctl(&["node", "ls", "--format={{.Address}}"]).stdout;
    assert_eq!(addresses(&cluster), "10.8.0.1:7946\nbehind NAT\n");
    for (rules, address) in
        [("", "10.8.0.2:7946"), ("tcp dport 7946 drop;", "behind NAT"), ("", "10.8.0.2:7946")]
    {
        filter_input(&cluster.labs[1], rules);
        // A firewall usually lets the open connections pass.
        restart(&mut cluster.labs[0]);
        wait_until(address, || addresses(&cluster), |shown| shown.contains(address));
        cluster.wait_until_settled();
    }
    cluster.wait_until_equal();
    let (one, two) = cluster.start_pair();
    one.wait_until_reaches("a", "b");
    Endpoint::new(two, "b", "net").transfer(Endpoint::new(one, "a", "net"), false, 1 << 20);
    restart(&mut cluster.labs[1]);
    cluster.wait_until_settled();
    cluster.labs[0].ok_again(&["cluster", "promote", "host1"]);
}

#[test]
fn a_node_with_a_privacy_address_becomes_reachable_when_its_firewall_opens() {
    let cluster = hosts(2);
    let [server, laptop] = &cluster.labs[..] else { panic!("there are two") };
    server.ok(&["cluster", "init", "--advertise-addr=fd08::1"]);
    let use_temporary_addresses = "sysctl -w net.ipv6.conf.u0.use_tempaddr=2 net.ipv6.conf.u0.accept_dad=0";
    laptop.sh(&format!("{use_temporary_addresses}; ip address add fd08::77/64 dev u0 nodad mngtmpaddr"));
    let source = || laptop.sh("ip route get fd08::1");
    let is_stable = |route: &str| route.contains("src fd08::2 ") || route.contains("src fd08::77 ");
    wait_until("the temporary address is preferred", source, |route| !is_stable(route));

    filter_input(laptop, "tcp dport 7946 drop;");
    join(&cluster, 1, &["--advertise-addr=fd08::77", "[fd08::1]:7946"]);
    let addresses = || server.ctl(&["node", "ls", "--format={{.Address}}"]).stdout;
    assert_eq!(addresses(), "[fd08::1]:7946\nbehind NAT\n");

    filter_input(laptop, "");
    wait_until("the node is reachable", addresses, |shown| shown.contains("[fd08::77]:7946"));
    cluster.wait_until_settled();
    cluster.start_pair().0.wait_until_reaches("a", "b");
}

#[test]
fn a_home_that_returns_at_once_is_not_taken_for_a_copy() {
    let mut cluster = servers(1);
    let router = Router::new(&cluster, ROUTER, 1, "");
    join_from_home(&mut cluster, [router.add_host(10)]);
    // After a power failure, the server sees no end of the connections.
    filter_input(&cluster.labs[0], "tcp flags & (fin | rst) != 0 drop;");
    wait_until_healthy(&cluster.labs[1]);
    restart(&mut cluster.labs[1]);
    wait_until_healthy(&cluster.labs[1]);
    let log = cluster.labs[0].log();
    assert!(!log.contains("rejected a node"), "{log}");
}

#[test]
fn twenty_nodes_join_at_once_and_probe_a_sample_of_their_paths() {
    const NODES: usize = 21;
    let mut cluster = Cluster::without_daemons();
    for index in 0..NODES {
        cluster.labs.push(daemon(cluster.plug_among(index, NODES), index, &["--ports=tap"]));
    }
    cluster.labs[0].restart_with_slow_disk();
    let first = &cluster.labs[0];
    first.ok(&["cluster", "init"]);
    for joined in cluster.join_at_once(1) {
        assert!(joined.code == 0 && !joined.stderr.contains("NAT"), "{joined:?}");
    }
    first.ok_again(&["network", "create", "-d", "overlay", "net"]);
    let names = first.ok(&["cluster", "members", "--format={{.name}}"]);
    let by_id: Vec<usize> = names.lines().map(|name| name["host".len()..].parse().unwrap()).collect();
    let run = |command: &[&str], text: &str| {
        wait_until(
            text,
            || first.ctl(command).stdout,
            |shown| shown.contains(text) && !shown.contains("this node:"),
        )
    };
    for (from, to, is_in_sample) in [(by_id[5], by_id[6], true), (by_id[5], by_id[9], false)] {
        cluster.set_one_way_cut(from, to, true);
        let fault = format!("node host{from}: cannot send to {},", address(to));
        for command in [&["cluster", "health"][..], &["doctor"]] {
            assert!(!run(&[command, &["--all-paths"]].concat(), &fault).contains("sample"));
            let sampled = run(command, if is_in_sample { &fault } else { "sample" });
            assert_says(&sampled, &["--all-paths"]);
            assert_eq!(sampled.contains(&fault), is_in_sample, "{sampled}");
        }
        cluster.set_one_way_cut(from, to, false);
    }
}

#[test]
fn a_home_returns_after_all_relays_were_replaced() {
    let mut cluster = servers(4);
    cluster.wait_until_settled();
    (1..4).for_each(|index| _ = cluster.labs[0].ok_again(&["cluster", "demote", &format!("host{index}")]));
    let router = Router::new(&cluster, ROUTER, 1, "");
    join_from_home(&mut cluster, [router.add_host(10)]);
    assert_eq!(cluster.labs[4].term(), 0);
    cluster.labs[0].ok_again(&["cluster", "promote", "host3"]);
    cluster.labs[3].ok_again(&["cluster", "demote", "host0"]);
    cluster.labs[..3].iter_mut().for_each(Lab::kill9);
    cluster.labs[4].start();
    cluster.labs[4].ok_again(&["network", "create", "-d", "overlay", "-o", "encrypted", "green"]);
}
