//! The addresses of stopped containers stay with their host, unless a request takes them.

use vswitch_tests::ctl::assert_says;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

mod with_docker;

/// Starts a voter and a learner that share the network `net`.
fn voter_and_learner(arguments: &[&str]) -> Cluster {
    let cluster = Cluster::with(2, arguments);
    cluster.join_all();
    cluster.labs[0].ok_again(&["cluster", "demote", "host1"]);
    cluster.labs[0].ok_again(&["network", "create", "-d", "overlay", "--subnet=10.5.0.0/24", "net"]);
    cluster
}

fn wait_for_leases(lab: &Lab, count: usize) {
    wait_until("the leases are recorded", || lab.inspect_network("net").containers, |all| all.len() == count);
}

fn wait_for_finding(lab: &Lab, text: &str, is_reported: bool) {
    wait_until(text, || lab.ctl(&["doctor"]).stdout, |shown| shown.contains(text) == is_reported);
    assert_says(&lab.log(), &[text]);
}

#[test]
fn requests_take_addresses_from_a_host_that_is_cut_off() {
    let cluster = voter_and_learner(&[]);
    let [voter, learner] = &cluster.labs[..] else { panic!("there are two") };
    learner.run_idle("plain", &["--net=net"]);
    learner.run_idle("fixed", &["--net=net", "--ip=10.5.0.3"]);
    learner.run_idle("web", &["--net=net", "-p", "published=8080,target=80,mode=cluster"]);
    learner.wait_for_spares(1);
    learner.ok(&["stop", "-t0", "plain", "fixed", "web"]);
    wait_for_leases(learner, 0);
    cluster.set_cable(1, false);
    learner.ctl(&["start", "web", "fixed", "plain"]).succeeded("start");
    learner.run_idle("new", &["--net=net"]);
    let addresses = || ["plain", "fixed", "web", "new"].map(|name| learner.address(name, "net"));
    assert_eq!(addresses(), ["10.5.0.2", "10.5.0.3", "10.5.0.4", "10.5.0.254"]);

    voter.ok(&["network", "prune", "--force"]);
    voter.run_idle("other", &["--net=net"]);
    assert_eq!(voter.address("other", "net"), "10.5.0.5");
    for host in [2, 3, 250] {
        voter.run_idle(&format!("taker{host}"), &["--net=net", &format!("--ip=10.5.0.{host}")]);
    }

    cluster.set_cable(1, true);
    wait_for_finding(learner, "container plain: another container took 10.5.0.2", true);
    wait_for_finding(learner, "10.5.0.3 is already in use", true);
    learner.assert_cannot_reach("fixed", "10.5.0.5");
    ["plain", "web", "new"].iter().for_each(|name| voter.wait_until_reaches("taker2", name));
    wait_until("the port is published", || voter.sh("ss -ltn"), |sockets| sockets.contains(":8080"));
    voter.ok(&["rm", "-f", "taker3"]);
    voter.wait_until_reaches("other", "fixed");
    assert_eq!(addresses(), ["10.5.0.6", "10.5.0.3", "10.5.0.4", "10.5.0.254"]);

    learner.ok(&["rm", "-f", "plain", "fixed", "web", "new"]);
    voter.ok(&["rm", "-f", "other", "taker2", "taker250"]);
    wait_for_leases(voter, 0);
    cluster.set_cable(1, false);
    voter.ok(&["network", "rm", "net"]);
}

#[test]
fn a_lost_address_reaches_nobody_before_its_host_hears_of_the_loss() {
    let cluster = voter_and_learner(&[]);
    let [voter, learner] = &cluster.labs[..] else { panic!("there are two") };
    voter.run_idle("target", &["--net=net"]);
    learner.run_idle("loser", &["--net=net"]);
    learner.run_idle("witness", &["--net=net"]);
    learner.ok(&["stop", "-t0", "loser"]);
    wait_for_leases(learner, 2);
    // This cuts off Raft, but not the tunnel.
    voter.sh("ip rule add to 10.8.0.2 ipproto tcp blackhole");
    learner.sh("ip rule add to 10.8.0.1 ipproto tcp blackhole");
    voter.run_idle("taker", &["--net=net", "--ip=10.5.0.3"]);
    learner.ok(&["start", "loser"]);
    assert_eq!(learner.address("loser", "net"), "10.5.0.3");
    let icmp_counters = || voter.ok(&["exec", "target", "grep", "^Icmp:", "/proc/net/snmp"]);
    let before = icmp_counters();
    let ping = learner.ctl(&["exec", "loser", "busybox", "ping", "-c3", "-i0.2", "-W1", "10.5.0.2"]);
    assert_says(&ping.stdout, &["3 packets transmitted, 0"]);
    assert_eq!(icmp_counters(), before);
    learner.assert_reaches("witness", "10.5.0.2");
    assert_ne!(icmp_counters(), before);
}
