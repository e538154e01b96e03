//! A lost path between two running nodes raises an alert on the nodes that need it, and on no others.

use vswitch_proto::api::ProblemArea::{Encryption, Underlay};
use vswitch_proto::api::{Problem, Severity};
use vswitch_tests::cluster::{address, join_request};
use vswitch_tests::nat::Router;
use vswitch_tests::process::Output;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

use super::PROBLEM;
use super::readers::{Fault, assert_alerts, assert_quiet, problems};
use crate::encryption::filter_input;
use crate::home_routers::{join_from_home, relay, servers};

const WEB_SERVER: [&str; 6] = ["--", "busybox", "httpd", "-f", "-h", "/etc"];

/// Waits until a node's only error has this text, and checks that it raises the alert.
fn assert_only_error(lab: &Lab, text: &str) {
    let errors = || {
        let mut all = problems(lab);
        all.retain(|problem| problem.severity == Severity::Error);
        all
    };
    wait_until(
        text,
        errors,
        |errors: &Vec<Problem>| matches!(&errors[..], [only] if only.message.contains(text)),
    );
    assert_alerts(lab, &[PROBLEM]);
}

/// Returns whether the cluster-wide port 8080 works on the first machine.
fn serves(lab: &Lab) -> bool {
    lab.run(&["curl", "-sf", "-m", "2", "http://10.8.0.1:8080/hostname"]).code == 0
}

#[test]
fn nodes_that_reach_only_the_leader_report_each_other() {
    let cluster = Cluster::unjoined(4);
    let [leader, one, two, three] = &cluster.labs[..] else { panic!("there are four") };
    leader.ok(&["cluster", "init"]);
    let token = leader.ok_again(&["cluster", "token", "show", "-q", "--role=learner"]);
    // Messages list nodes in the order in which they have joined.
    (1..4).for_each(|index| cluster.join_by(index, &join_request(token.trim())));
    cluster.wait_until_settled();

    let others = format!("ip saddr {{ {}, {} }}", address(2), address(3));
    filter_input(one, &format!("{others} drop;"));
    leader.ok_again(&["network", "create", "-d", "overlay", "plain"]);
    for lab in [one, two, three] {
        lab.run_idle("app", &["--net=plain"]);
    }
    assert_only_error(one, "VXLAN packets to or from host2, host3 are lost");
    assert_only_error(two, "VXLAN packets to or from host1 are lost");
    assert_quiet(leader);

    // An unreachable node counts as off, and a relayed path works.
    leader.ok_again(&["network", "create", "-d", "overlay", "-o", "encrypted", "secret"]);
    for lab in [one, two] {
        lab.ok_again(&["network", "connect", "secret", "app"]);
    }
    cluster.set_cable(3, false);
    one.wait_until_reaches("app", &two.address("app", "secret"));
    wait_until("the leader relays", || relay(one, "host2"), |relay| relay == "host0");
    assert_only_error(one, "VXLAN packets to or from host2 are lost");

    // Blocked TCP alone is no error.
    filter_input(one, &format!("{others} meta l4proto tcp drop;"));
    one.wait_until_reaches("app", &two.address("app", "plain"));
    [leader, one, two].into_iter().for_each(assert_quiet);
}

#[test]
fn a_node_without_containers_reports_the_path_that_its_cluster_wide_port_needs() {
    let cluster = Cluster::joined(2);
    let (front, back) = (&cluster.labs[0], &cluster.labs[1]);
    filter_input(back, "udp dport 4789 drop;");
    back.ok_again(&["network", "create", "-d", "overlay", "net"]);
    back.ok_again(
        &[&["run", "-d", "--net=net", "-p=published=8080,target=80,mode=cluster"], &WEB_SERVER[..]].concat(),
    );

    assert_only_error(front, "VXLAN packets to or from host1 are lost");
    assert!(!serves(front));
    assert_quiet(back);

    filter_input(back, "");
    wait_until("the port works", || serves(front), |works| *works);
    Fault::error("blocked_vxlan", Underlay, "UDP port 4789").assert_repaired(front);
    assert_quiet(front);
}

#[test]
fn a_bridged_lan_needs_its_path_and_an_isolated_network_does_not() {
    let cluster = Cluster::joined(2);
    let (bridge, other) = (&cluster.labs[0], &cluster.labs[1]);
    filter_input(other, "udp dport 4789 drop;");
    bridge.sh("ip link add lan0 up type veth peer lan1; ip link set lan1 up");
    let pool = ["--subnet=10.78.0.0/24", "--ip-range=10.78.0.128/25"];
    bridge.ok_again(&["network", "create", "-d", "overlay", "-o", "parent=lan0", pool[0], pool[1], "lan"]);

    let assert_both_report = || {
        assert_only_error(bridge, "VXLAN packets to or from host1 are lost");
        assert_only_error(other, "VXLAN packets to or from host0 are lost");
    };
    other.run_idle("app", &["--net=lan"]);
    assert_both_report();

    bridge.ok_again(&["network", "create", "-d", "overlay", "-o", "vswitch.isolate=on", "guests"]);
    bridge.run_idle("a", &["--net=guests"]);
    other.run_idle("b", &["--net=guests"]);
    other.ok_again(&["network", "disconnect", "lan", "app"]);
    cluster.labs.iter().for_each(assert_quiet);

    other.ok_again(&["network", "connect", "lan", "app"]);
    assert_both_report();
    filter_input(other, "");
    cluster.labs.iter().for_each(assert_quiet);
}

#[test]
fn a_closed_port_between_servers_fails_the_checks_before_anything_needs_it() {
    let cluster = servers(2);
    let (one, two) = (&cluster.labs[0], &cluster.labs[1]);
    filter_input(two, "udp dport 7946 drop;");
    one.run_idle("a", &["--net=blue"]);

    let lost = "encrypted packets to or from host0 are lost";
    for check in [&["doctor"][..], &["cluster", "health"]] {
        let names_the_port = |shown: &Output| shown.code == 1 && shown.stdout.contains("encrypted packets");
        wait_until("the check fails", || two.ctl(check), names_the_port);
    }
    Fault::warning("encryption", Encryption, lost).assert_reported(two, &[]);

    let started = two.ctl(&["run", "-d", "--net=blue", "sleep", "1000"]);
    assert!(started.code == 0 && started.stderr.contains(lost), "{started:?}");
    assert_only_error(two, lost);
}

#[test]
fn a_laptop_without_udp_raises_the_servers_alert_only_if_the_server_needs_it() {
    let mut cluster = servers(1);
    let router = Router::new(&cluster, 10, 1, "random");
    let machine = router.add_host(10);
    filter_input(&machine, "meta l4proto udp drop;");
    join_from_home(&mut cluster, [machine]);
    let (server, laptop) = (&cluster.labs[0], &cluster.labs[1]);

    let lost = "encrypted packets to or from host1 are lost";
    let warning = Fault::warning("encryption", Encryption, lost);
    let error = Fault::error("encryption", Encryption, lost);
    server.run_idle("db", &["--net=blue"]);
    warning.assert_reported(server, &[]);
    assert_quiet(laptop);
    assert!(!server.ok(&["node", "ls"]).contains("Degraded"));
    for check in [&["doctor"][..], &["cluster", "health"]] {
        wait_until("the check passes", || server.ctl(check), |shown| shown.code == 0);
    }

    // Their containers share a network.
    laptop.ok_again(&[&["run", "-d", "--name=web", "--net=blue"], &WEB_SERVER[..]].concat());
    error.assert_reported(server, &[PROBLEM]);
    server.ok_again(&["rm", "-f", "db"]);
    warning.assert_reported(server, &[]);

    // Only the server's port needs the path, and its clients make the server notice the loss.
    filter_input(laptop, "");
    laptop.ok_again(&["port", "add", "web", "published=8080,target=80,node=host0"]);
    wait_until("the port works", || serves(server), |works| *works);
    cluster.labs.iter().for_each(assert_quiet);
    filter_input(laptop, "meta l4proto udp drop;");
    wait_until("the port fails", || serves(server), |works| !works);
    assert_only_error(server, lost);

    filter_input(laptop, "");
    wait_until("the port works again", || serves(server), |works| *works);
    cluster.labs.iter().for_each(assert_quiet);
}
