//! Problems of a host's data plane are reported on every host: by `run` and `network connect` for an overlay
//! network, by `node ls` and by `cluster health`.

use anyhow::ensure;
use vswitch_proto::api::{ClusterHealth, Node, NodeState, Problem, ProblemArea};
use vswitch_tests::cluster::{address, daemon};
use vswitch_tests::process::Output;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Lab};

use crate::encryption::filter_input;

/// Creates a cluster of two hosts. The script `prepare` runs on the second before its daemon starts with
/// `arguments`.
fn pair(prepare: &str, arguments: &[&str]) -> Cluster {
    let mut cluster = Cluster::unjoined(1);
    let host = cluster.plug(1);
    host.sh(prepare);
    cluster.labs.push(daemon(host, 1, arguments));
    cluster.join_all();
    cluster
}

/// Waits until `cluster health` on this host reports a problem that contains all of `texts`.
pub fn wait_for_problem(lab: &Lab, texts: &[&str]) {
    eventually(&format!("health reports {texts:?}"), || {
        let health: ClusterHealth = lab.http("GET", "/v1/cluster/health", "").decoded()?;
        let is_told = |line: &str| texts.iter().all(|text| line.contains(text));
        ensure!(health.problems.iter().any(|line| is_told(line)), "{:?}", health.problems);
        let shown = lab.ctl(&["cluster", "health"]);
        ensure!(shown.code == 1 && shown.stdout.lines().any(is_told), "{shown:?}");
        Ok(())
    });
}

fn wait_for_no_problem(lab: &Lab) {
    let shown = || lab.ctl(&["cluster", "health"]);
    wait_until("health reports no problem", shown, |shown| {
        shown.code == 0 && shown.stdout.contains("No problems.\n")
    });
}

fn problems(lab: &Lab) -> Vec<Problem> {
    lab.http("GET", "/v1/problems", "").parsed()
}

#[test]
fn a_tunnel_port_that_the_kernel_has_is_told_on_all_hosts_until_it_is_free() {
    let cluster = pair("ip link add vx0 type vxlan id 7 dstport 4789 dev u0 && ip link set vx0 up", &[]);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    one.ok(&["network", "create", "-d", "overlay", "net"]);
    wait_for_problem(one, &["node host1: no tunnels", "port 4789", "is in use"]);
    wait_for_problem(two, &["node host1: no tunnels", "port 4789"]);
    for lab in [one, two] {
        eventually("node ls shows it", || {
            let listed = lab.ctl(&["node", "ls"]);
            ensure!(listed.code == 0, "{listed:?}");
            let line =
                |name: &str| listed.stdout.lines().find(|line| line.contains(name)).unwrap_or_default();
            ensure!(line("host1 ").contains(" Degraded "), "{listed:?}");
            ensure!(line("host0 ").contains(" Ready "), "{listed:?}");
            ensure!(listed.stderr.contains("warning: node host1: no tunnels"), "{listed:?}");
            Ok(())
        });
    }
    // On the affected host, the warning is printed, but the container runs and reaches its neighbors.
    let ran = two.ctl_with_quorum(&["run", "-d", "--name=c1", "--net=net", "--", "sleep", "1000000"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.stderr.contains("warning: no tunnels") && ran.stderr.contains("4789"), "{ran:?}");
    two.run_idle("c2", &[]);
    let connected = two.ctl_with_quorum(&["network", "connect", "net", "c2"]);
    assert_eq!(connected.code, 0, "{connected:?}");
    assert!(connected.stderr.contains("warning: no tunnels"), "{connected:?}");
    two.assert_reaches("c1", &two.address("c2", "net"));
    let elsewhere = one.ctl_with_quorum(&["run", "-d", "--name=c0", "--net=net", "--", "sleep", "1000000"]);
    assert_eq!((elsewhere.code, elsewhere.stderr.as_str()), (0, ""), "{elsewhere:?}");

    two.sh("ip link del vx0");
    wait_for_no_problem(one);
    assert!(problems(two).iter().all(|problem| problem.area != ProblemArea::Tunnels));
    let again = two.ctl_with_quorum(&["run", "-d", "--net=net", "--", "sleep", "1000000"]);
    assert_eq!((again.code, again.stderr.as_str()), (0, ""), "{again:?}");
    one.wait_until_reaches("c0", &two.address("c1", "net"));
}

#[test]
fn a_tunnel_address_that_is_not_the_hosts_is_told() {
    let cluster = pair("", &["--vtep=10.8.77.1"]);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    wait_for_problem(one, &["node host1: no tunnels", "10.8.77.1 is not an address of this host"]);
    one.ok(&["network", "create", "-d", "overlay", "net"]);
    let ran = two.ctl_with_quorum(&["run", "-d", "--net=net", "--", "sleep", "1000000"]);
    assert!(ran.code == 0 && ran.stderr.contains("10.8.77.1 is not an address"), "{ran:?}");
    // The address appears late, as with a slow interface, and is then removed again.
    two.sh("ip address add 10.8.77.1/32 dev u0");
    wait_for_problem(two, &["node host0: cannot send to 10.8.77.1"]);
    one.sh("ip route add 10.8.77.1 dev u0");
    two.sh("ip route add 10.8.0.1 dev u0 src 10.8.77.1");
    wait_for_no_problem(one);
    two.sh("ip address del 10.8.77.1/32 dev u0");
    wait_for_problem(one, &["node host1: no tunnels", "no longer assigned to this host"]);
}

#[test]
fn a_network_between_hosts_that_takes_less_than_was_said_is_told() {
    let cluster = pair("ip link set u0 mtu 1400", &["--underlay-mtu=1500"]);
    wait_for_problem(
        &cluster.labs[0],
        &["node host1: ", "--underlay-mtu 1500 exceeds the MTU", "(1400 bytes)"],
    );
    let cluster = pair("ip link set u0 mtu 1280", &[]);
    eventually("it works with fewer features", || {
        let shown = cluster.labs[0].ctl(&["cluster", "health"]);
        ensure!(shown.code == 0 && shown.stdout.contains("Warnings:\n  - node host1: "), "{shown:?}");
        ensure!(shown.stdout.contains("an MTU of 1280 bytes"), "{shown:?}");
        Ok(())
    });
}

#[test]
fn a_host_without_the_device_for_interfaces_is_told() {
    let cluster = Cluster::joined(2);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    wait_for_no_problem(one);
    two.sh("mount -t tmpfs tmpfs /dev/net");
    wait_for_problem(one, &["node host1: cannot create container interfaces", "/dev/net/tun"]);
    two.sh("umount /dev/net");
    wait_for_no_problem(one);
}

/// Waits until `cluster health` on a node that is cut off reports `text`, and checks that it does not suggest a recovery.
fn wait_for_cause(lab: &Lab, text: &str) {
    let shown = wait_until(text, || lab.ctl(&["cluster", "health"]), |shown| shown.stdout.contains(text));
    assert!(shown.code == 5 && !shown.stdout.contains("recover"), "{shown:?}");
}

#[test]
fn a_follower_that_can_only_send_is_down_and_the_cause_is_named() {
    let mut cluster = Cluster::joined(3);
    let index = (cluster.leader(0) + 1) % 3;
    let (follower, other) = (&cluster.labs[index], &cluster.labs[(index + 1) % 3]);
    let (name, old) = (format!("host{index}"), address(index));
    let silent =
        format!("node {name} does not answer at {old}:7946, although it is running and connects from ");

    filter_input(follower, "tcp dport 7946 drop;");
    wait_for_problem(other, &[&silent, "open TCP port 7946"]);
    wait_for_cause(follower, &format!("the leader gets no answer from this node at {old}:7946"));
    // The follower has requested votes and reads all along, which must not count as answers.
    let nodes: Vec<Node> = other.http("GET", "/v1/nodes", "").parsed();
    assert_ne!(nodes.iter().find(|node| node.name.as_str() == name).unwrap().state, NodeState::Ready);
    filter_input(follower, "");
    wait_for_no_problem(other);

    follower.sh(&format!("ip address del {old}/24 dev u0; ip address add 10.8.0.33/24 dev u0"));
    wait_for_cause(follower, &format!("this host does not have its cluster address {old}"));
    wait_for_problem(other, &[&silent, "restart its vswitchd with `--listen 10.8.0.33`"]);
    cluster.labs[index].term();
    cluster.labs[index].start_with(&["--listen=10.8.0.33", &format!("--node-name={name}")]);
    wait_for_no_problem(&cluster.labs[index]);
}

/// Checks that the first `cluster health` with a quorum fails, and waits until it reports all of `texts`.
fn assert_unhealthy(lab: &Lab, texts: &[&str]) {
    let shown = lab.ctl_with_quorum(&["cluster", "health"]);
    assert_eq!(shown.code, 1, "{shown:?}");
    wait_for_problem(lab, texts);
}

#[test]
fn health_fails_while_overlay_traffic_cannot_pass() {
    let cluster = Cluster::joined(3);
    let leader = cluster.leader(0);
    let [first, second] = [1, 2].map(|offset| (leader + offset) % 3);
    let [leader, one, two] = [leader, first, second].map(|index| &cluster.labs[index]);
    // Without unencrypted networks, the VXLAN port may be closed.
    one.ok(&["network", "create", "-d", "overlay", "-o", "encrypted", "secret"]);
    filter_input(two, "udp dport 4789 drop;");
    let is_warning = |shown: &Output| shown.code == 0 && shown.stdout.contains("UDP port 4789");
    wait_until("it is only a warning", || one.ctl(&["cluster", "health"]), is_warning);
    one.ok(&["network", "create", "-d", "overlay", "net"]);
    assert_unhealthy(one, &["UDP port 4789", &format!("host{second}"), "open the port"]);

    filter_input(two, "udp dport 4789 ip length > 1400 drop;");
    assert_unhealthy(one, &["packets of 1500 bytes are lost", "`--underlay-mtu 1400`"]);
    filter_input(two, "udp dport 7946 drop;");
    assert_unhealthy(leader, &["encrypted packets", &format!("to host{second}"), "get no answer"]);
    filter_input(two, "");

    // Both followers still reach the leader.
    cluster.set_one_way_cut(first, second, true);
    assert_unhealthy(leader, &[&format!("node host{first}: cannot send to {}", address(second))]);
    assert_unhealthy(one, &[&format!("node host{second} answers the leader, but not this node")]);
    cluster.set_one_way_cut(first, second, false);
    wait_for_no_problem(one);
}

#[test]
fn outage_and_recovery_are_logged_once_each() {
    let mut cluster = Cluster::joined(2);
    cluster.labs[0].ok_again(&["cluster", "transfer-leader", "host1"]);
    cluster.labs[0].wait_for_log("node host1 is the cluster's leader");
    let start = cluster.labs[0].log().len();
    let wait_for_one = |lab: &Lab, texts: [&str; 2]| {
        let counts = || texts.map(|text| lab.log()[start..].matches(text).count());
        wait_until("each event is logged once", counts, |counts| *counts == [1, 1]);
    };
    let outage = ["node host1 is unreachable", "this node has no quorum"];
    cluster.labs[1].kill9();
    wait_for_one(&cluster.labs[0], outage);
    cluster.labs[1].start();
    wait_for_one(&cluster.labs[0], ["node host1 is reachable again", "this node has a quorum again"]);
    wait_for_one(&cluster.labs[0], outage);
}
