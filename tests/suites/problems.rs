//! Each kind of fault appears once in `info`, `doctor`, `/v1/problems` and the metrics, raises the right alert, and ends with its repair.

vswitch_needs::needs!(Root, Installed("promtool"));

mod paths;
mod readers;

use std::fs;

use vswitch_proto::api::ProblemArea::{
    Cluster as InCluster, Devices, Encryption, Lan, Ports, Subnets, Tunnels, Underlay,
};
use vswitch_proto::api::{ClusterHealth, NodeState, Severity};
use vswitch_tests::cluster::{address, daemon};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::nat::Router;
use vswitch_tests::process::Output;
use vswitch_tests::rootless::run_daemons_as_user;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Host, Lab};

use crate::cluster_address::join;
use crate::encryption::filter_input;
use crate::full_disks::{fill_disk, free_space};
use readers::{Fault, assert_alerts, assert_quiet, gauge, problems};

const PROBLEM: &str = "VswitchProblem";
const NO_QUORUM: &str = "VswitchNoQuorum";

#[test]
fn faults_of_a_host_are_reported_until_they_are_repaired() {
    let host = Host::new();
    host.sh(&format!("mkdir -p {DATA_DIR} /tmp/volume; mount -t tmpfs -o size=16m tmpfs {DATA_DIR}"));
    let mut lab = Lab::with(host, &["--docker-plugin", "--docker-host=unix:///tmp/nobody.sock"]);
    let series = gauge(&lab).len();

    let fault = Fault::warning("host", Devices, "Docker Engine does not respond");
    fault.assert_reported(&lab, &[]);
    let volume = "--mount=type=bind,source=/tmp/volume,target=/srv";
    lab.run_idle("web", &["-p=8080:80", "--restart=always", volume]);
    lab.kill9();
    let program = lab.occupy("8080");
    lab.start_with(&[]);
    fault.assert_repaired(&lab);

    let fault = Fault::error("ports", Ports, "port 8080 is in use");
    fault.assert_reported(&lab, &[PROBLEM]);
    drop(program);
    fault.assert_repaired(&lab);

    let fault = Fault::error("port_down", Devices, "1 of 1 ports are down");
    lab.exec_ok("web", &["ip", "link", "set", "eth0", "down"]);
    fault.assert_reported(&lab, &["VswitchPortDown"]);
    lab.exec_ok("web", &["ip", "link", "set", "eth0", "up"]);
    fault.assert_repaired(&lab);

    let fault = Fault::warning("waiting", Devices, "/tmp/volume");
    lab.sh(&format!("mv /tmp/volume /tmp/away; kill -KILL {}", lab.inspect("web").state.pid));
    fault.assert_reported(&lab, &["VswitchWaiting"]);
    lab.sh("mv /tmp/away /tmp/volume");
    fault.assert_repaired(&lab);

    let fault = Fault::error("unwritable_disk", Devices, "is not writable");
    fill_disk(&lab);
    fault.assert_reported(&lab, &[PROBLEM]);
    free_space(&lab);
    fault.assert_repaired(&lab);

    let fault = Fault::error("subnets", Subnets, "10.77.0.0/24");
    lab.ok(&["network", "create", "--subnet=10.77.0.0/24", "office"]);
    lab.sh("ip link add u0 up type veth peer u1; ip link set u1 up; ip address add 10.77.0.9/24 dev u0");
    fault.assert_reported(&lab, &[PROBLEM]);
    lab.sh("ip address flush dev u0");
    fault.assert_repaired(&lab);

    let fault = Fault::error("lan", Lan, "network lan is not connected to its LAN");
    lab.ok(&["network", "create", "-d", "macvlan", "-o", "parent=u0", "--subnet=10.78.0.0/24", "lan"]);
    lab.sh("ip link del u0");
    fault.assert_reported(&lab, &[PROBLEM]);
    lab.sh("ip link add u0 up type veth peer u1; ip link set u1 up");
    fault.assert_repaired(&lab);

    let fault = Fault::error("devices", Devices, "/dev/net/tun");
    lab.sh("mount -t tmpfs tmpfs /dev/net");
    fault.assert_reported(&lab, &[PROBLEM]);
    lab.sh("umount /dev/net");
    fault.assert_repaired(&lab);

    assert_quiet(&lab);
    assert_eq!(gauge(&lab).len(), series);
}

#[test]
fn doctor_names_each_container_whose_port_is_in_use() {
    let mut lab = Lab::with(Host::new(), &[]);
    lab.run_idle("web1", &["-p=8081:80"]);
    lab.run_idle("web2", &["-p=8082:80"]);
    lab.kill9();
    let _programs = ["8081", "8082"].map(|port| lab.occupy(port));
    lab.start();

    let counts = || {
        let report = lab.ctl(&["doctor"]).stdout;
        ["port 8081 is in use", "port 8082 is in use"].map(|text| report.matches(text).count())
    };
    wait_until("each port is named once", counts, |counts| *counts == [1, 1]);
}

#[test]
fn lost_tunnels_are_reported_until_they_are_repaired() {
    let mut cluster = Cluster::unjoined(2);
    cluster.labs[0].sh("ip link add vx0 up type vxlan id 7 dstport 4789 dev u0");
    cluster.join_all();
    let one = &cluster.labs[0];
    let fault = Fault::error("tunnels", Tunnels, "no tunnels to other nodes");
    fault.assert_reported(one, &[PROBLEM]);
    filter_input(one, "udp dport 4789 drop;");
    one.sh("ip link del vx0");
    fault.assert_repaired(one);

    // The containers share no name and no port, and send nothing.
    let (one, two) = cluster.start_pair();
    let fault = Fault::error("blocked_vxlan", Underlay, "UDP port 4789");
    fault.assert_reported(one, &[PROBLEM]);
    let other_end = || problems(two);
    wait_until("the other end knows too", other_end, |all| {
        all.iter().any(|one| one.message.contains("from host0 are lost"))
    });
    assert!(!one.ok(&["node", "ls"]).contains("Degraded"));

    // The loss of only large packets raises no alert, but `doctor` finds it.
    filter_input(one, "udp dport 4789 ip length > 1400 drop;");
    fault.assert_repaired(one);
    cluster.labs.iter().for_each(assert_quiet);
    let is_found =
        |shown: &Output| shown.code == 1 && shown.stdout.contains("packets of 1500 bytes are lost");
    wait_until("doctor finds the loss of large packets", || one.ctl(&["doctor"]), is_found);
    filter_input(one, "");
    fault.assert_repaired(one);
    assert_quiet(two);

    let fault = Fault::error("encryption", Encryption, "encrypted packets to or from host1");
    filter_input(one, "udp dport 7946 drop;");
    one.ok(&["network", "create", "-d", "overlay", "-o", "encrypted", "secret"]);
    one.ok_again(&["network", "connect", "secret", "a"]);
    two.ok_again(&["network", "connect", "secret", "b"]);
    fault.assert_reported(one, &[PROBLEM]);
    filter_input(one, "");
    fault.assert_repaired(one);

    let fault = Fault::warning("container", Devices, "web: its cluster-wide port 8080/tcp is not published");
    one.run_idle("web", &["--net=net", "-p=published=8080,target=80,mode=cluster"]);
    one.ok(&["network", "disconnect", "net", "web"]);
    fault.assert_reported(one, &[]);
    one.ok(&["network", "connect", "net", "web"]);
    fault.assert_repaired(one);

    // Both the list of problems and the list of waits know of this fault.
    let fault = Fault::error("cluster", InCluster, "does not have its cluster address");
    cluster.labs[0].term();
    cluster.labs[0].sh("ip address del 10.8.0.1/24 dev u0");
    cluster.labs[0].start();
    let one = &cluster.labs[0];
    let waiting = ("waiting".to_owned(), Severity::Warning);
    wait_until(
        "the address is missing",
        || gauge(one),
        |gauge| gauge[&(fault.kind.into(), Severity::Error)] == 1,
    );
    assert_eq!(gauge(one)[&waiting], 0);
    one.sh("ip address add 10.8.0.1/24 dev u0");
    fault.assert_repaired(one);

    let fault = Fault::error("underlay", Underlay, "--underlay-mtu 9000 exceeds");
    let one = &mut cluster.labs[0];
    one.term();
    one.start_with(&["--listen=10.8.0.1", "--node-name=host0", "--underlay-mtu=9000"]);
    fault.assert_reported(one, &[PROBLEM]);
    one.term();
    one.start_with(&["--listen=10.8.0.1", "--node-name=host0"]);
    fault.assert_repaired(one);
    assert_quiet(one);
}

#[test]
fn faults_of_a_member_are_reported_until_they_are_repaired() {
    let mut cluster = Cluster::joined(2);
    let host = cluster.plug(2);
    fs::write(host.path("/tmp/token"), cluster.token()).unwrap();
    let fault = Fault::error("no_quorum", InCluster, "no quorum");
    cluster.labs[0].term();
    fault.assert_reported(&cluster.labs[1], &[NO_QUORUM]);

    let not_joined = Fault::error("not_joined", InCluster, "has not joined the cluster");
    cluster.labs.push(daemon(host, 2, &["--cluster-store=raft://10.8.0.1", "--join-token-file=/tmp/token"]));
    not_joined.assert_reported(&cluster.labs[2], &[PROBLEM]);
    cluster.labs[0].start();
    cluster.wait_until_settled();
    fault.assert_repaired(&cluster.labs[1]);
    not_joined.assert_repaired(&cluster.labs[2]);

    let fault = Fault::error("damaged_file", InCluster, "cluster/log.journal is damaged");
    let lab = &mut cluster.labs[2];
    lab.kill9();
    let path = lab.path(DATA_DIR).join("cluster/log.journal");
    let mut journal = fs::read(&path).unwrap();
    let last_record = journal.iter().rposition(|byte| *byte != 0).unwrap() - 9;
    journal[last_record] ^= 1;
    fs::write(&path, journal).unwrap();
    lab.start_with(&["--listen=10.8.0.3", "--node-name=host2"]);
    fault.assert_reported(lab, &[PROBLEM, NO_QUORUM]);
    join(&cluster, 2, &["10.8.0.1"]);
    cluster.wait_until_settled();
    fault.assert_repaired(&cluster.labs[2]);

    let fault = Fault::error("fenced", InCluster, "was removed");
    cluster.labs[2].term();
    cluster.labs[0].ok_again(&["node", "rm", "--keep-tokens", "--force", "host2"]);
    let lab = &mut cluster.labs[2];
    lab.start();
    fault.assert_reported(lab, &[PROBLEM, NO_QUORUM]);
    lab.ok(&["cluster", "leave", "--force"]);
    fault.assert_repaired(lab);

    cluster.labs.iter().for_each(assert_quiet);
}

#[test]
fn a_home_that_has_lost_its_server_raises_an_alert() {
    let mut cluster = Cluster::joined(1);
    let router = Router::new(&cluster, 10, 1, "random");
    cluster.labs.push(Lab::with(router.add_host(10), &["--node-name=home"]));
    wait_until("the home joins", || cluster.join_at_once(1).remove(0), |joined| joined.code == 0);
    cluster.wait_until_settled();

    let (server, home) = (&cluster.labs[0], &cluster.labs[1]);
    home.ok_again(&["network", "create", "-d", "overlay", "-o", "encrypted", "blue"]);
    let port = "--publish=published=80,target=80,node=host0";
    home.ok_again(&["run", "-d", "--net=blue", port, "--", "busybox", "httpd", "-f", "-h", "/etc"]);
    let fetch = || server.run(&["curl", "-sf", "-m", "2", "http://10.8.0.1/hostname"]);
    wait_until("the service works", fetch, |fetched| fetched.code == 0);
    assert_quiet(home);

    let fault = Fault::error("no_quorum", InCluster, "no quorum");
    filter_input(server, &format!("ip saddr {} drop;", address(10)));
    fault.assert_reported(home, &[NO_QUORUM]);
    assert_eq!(cluster.status(1).leader, None);
    // For the server, the home is off.
    assert_quiet(server);

    filter_input(server, "");
    fault.assert_repaired(home);
    wait_until("the service works again", fetch, |fetched| fetched.code == 0);
    cluster.labs.iter().for_each(assert_quiet);
}

#[test]
fn a_learner_without_a_leader_raises_an_alert_even_if_nothing_is_broken() {
    let mut cluster = Cluster::unjoined(2);
    cluster.labs[0].ok(&["cluster", "init"]);
    assert_eq!(cluster.join_at_once(1)[0].code, 0);
    cluster.wait_until_settled();
    let fault = Fault::error("no_quorum", InCluster, "no quorum");

    // The laptop is offline. A command makes it notice that before the next heartbeat is due.
    cluster.set_cable(1, false);
    assert_eq!(cluster.labs[1].ctl(&["cluster", "status"]).code, 5);
    fault.assert_reported(&cluster.labs[1], &[NO_QUORUM]);
    assert_quiet(&cluster.labs[0]);
    cluster.set_cable(1, true);
    cluster.wait_until_settled();
    fault.assert_repaired(&cluster.labs[1]);

    // The server is off.
    cluster.labs[0].term();
    fault.assert_reported(&cluster.labs[1], &[NO_QUORUM]);
    cluster.labs[0].start();
    cluster.labs.iter().for_each(assert_quiet);
}

#[test]
fn a_closed_vxlan_port_is_a_warning_while_all_networks_are_encrypted() {
    let cluster = Cluster::joined(2);
    let (one, two) = (&cluster.labs[0], &cluster.labs[1]);
    filter_input(two, "udp dport 4789 drop;");
    let wait_for_code = |code| {
        for command in [&["doctor"][..], &["cluster", "health"]] {
            let is_expected = |shown: &Output| shown.code == code && shown.stdout.contains("UDP port 4789");
            wait_until(&format!("{command:?} exits with {code}"), || one.ctl(command), is_expected);
        }
    };
    // The first network may be an unencrypted one.
    wait_for_code(1);

    one.ok_again(&["network", "create", "-d", "overlay", "-o", "encrypted", "secret"]);
    one.run_idle("a", &["--net=secret"]);
    two.run_idle("b", &["--net=secret"]);
    one.wait_until_reaches("a", &two.address("b", "secret"));
    wait_for_code(0);
    cluster.labs.iter().for_each(assert_quiet);

    one.ok_again(&["network", "create", "-d", "overlay", "plain"]);
    wait_for_code(1);
}

#[test]
fn a_node_that_cannot_open_a_cluster_wide_port_says_how_to_do_without_it() {
    let mut cluster = Cluster::unjoined(1);
    let host = cluster.plug(1);
    run_daemons_as_user(&host);
    cluster.labs.push(daemon(host, 1, &[]));
    cluster.join_all();

    let (server, rootless) = (&cluster.labs[0], &cluster.labs[1]);
    let everywhere = "published=80,target=80,mode=cluster";
    server.ok_again(&["network", "create", "-d", "overlay", "net"]);
    server.run_idle("web", &["--net=net", "-p", everywhere]);
    let fault = Fault::error("ports", Ports, "not permitted to bind port 80");
    fault.assert_reported(rootless, &[PROBLEM]);
    assert_says(&server.ctl(&["cluster", "health"]).stdout, &["`no-cluster-ports = true`", "`node=NAME`"]);

    server.ok_again(&["port", "rm", "web", "80"]);
    server.ok_again(&["port", "add", "web", "published=80,target=80,node=host0"]);
    fault.assert_repaired(rootless);
    assert_quiet(rootless);

    server.ok_again(&["port", "rm", "web", "80"]);
    server.ok_again(&["port", "add", "web", everywhere]);
    fault.assert_reported(rootless, &[PROBLEM]);
    cluster.labs[1].term();
    cluster.labs[1].start_with(&["--listen=10.8.0.2", "--node-name=host1", "--no-cluster-ports"]);
    cluster.wait_until_settled();
    fault.assert_repaired(&cluster.labs[1]);
    cluster.labs.iter().for_each(assert_quiet);
}

/// Returns the kinds of the errors that a node has at this moment.
fn errors(lab: &Lab) -> Vec<String> {
    let errors =
        gauge(lab).into_iter().filter(|((_, severity), count)| *severity == Severity::Error && *count > 0);
    errors.map(|((kind, _), _)| kind).collect()
}

#[test]
fn ordinary_events_raise_no_alert() {
    let mut cluster = Cluster::unjoined(2);
    cluster.labs[0].ok(&["cluster", "init"]);
    assert_eq!(cluster.join_at_once(1)[0].code, 0);
    cluster.wait_until_settled();
    let (server, laptop) = cluster.start_pair();
    server.ok(&["network", "create", "-d", "overlay", "-o", "encrypted", "secret"]);
    server.run_idle("web0", &["--net=net", "--network-alias=web"]);
    laptop.run_idle("web1", &["--net=net", "--network-alias=web"]);
    let far = laptop.address("b", "net");
    server.wait_until_reaches("a", &far);

    // The laptop sleeps, and wakes up.
    let fault = Fault::warning("withheld_replicas", Ports, "clients avoid the replicas on host1");
    cluster.set_cable(1, false);
    laptop.pause();
    server.ping_in_vain("a", &far);
    fault.assert_reported(server, &[]);
    laptop.resume();
    cluster.set_cable(1, true);
    let is_back = || {
        assert!(!errors(server).contains(&"blocked_vxlan".into()));
        problems(server)
    };
    wait_until("the laptop is back", is_back, Vec::is_empty);
    fault.assert_repaired(server);

    server.ok(&["link", "down", "web0:eth0"]);
    let stolen = laptop.address("web1", "net");
    server.exec_ok("a", &["ip", "address", "add", &format!("{stolen}/32"), "dev", "eth0"]);
    let spoof = || {
        server.exec("a", &["busybox", "ping", "-c1", "-W1", "-I", &stolen, &far]);
        server.dropped("guard_ip") + server.dropped("guard_arp")
    };
    wait_until("a spoofed frame is dropped", spoof, |count| *count > 0);
    assert_alerts(server, &[]);
    assert_eq!(server.ctl(&["doctor"]).code, 1);

    // A rolling upgrade.
    cluster.labs[1].term();
    wait_until(
        "the stopped node is down",
        || cluster.labs[0].ok(&["node", "ls"]),
        |nodes| nodes.contains("Down"),
    );
    assert_alerts(&cluster.labs[0], &[]);
    cluster.labs[1].start_as(true);
    cluster.labs.iter().for_each(assert_quiet);
    cluster.labs[0].term();
    cluster.labs[0].start_as(true);
    cluster.labs.iter().for_each(assert_quiet);
}

#[test]
fn health_names_the_voters_that_do_not_answer_without_a_quorum() {
    let mut cluster = Cluster::joined(4);
    cluster.labs[1].kill9();
    cluster.set_cable(3, false);

    let lab = &cluster.labs[0];
    let health = || lab.http("GET", "/v1/cluster/health", "").parsed::<ClusterHealth>();
    let health = wait_until("two voters are named", health, |health| {
        let states: Vec<_> = health.nodes.iter().map(|node| node.state).collect();
        let has_leader = health.nodes.iter().any(|node| node.is_leader);
        !has_leader && states == [NodeState::Ready, NodeState::Down, NodeState::Ready, NodeState::Down]
    });
    assert_eq!((health.has_quorum, health.reachable_voters, health.failure_tolerance), (false, 2, 0));

    let shown = lab.ctl(&["cluster", "health"]);
    assert_eq!(shown.code, 5, "{shown:?}");
    let silent = [1, 3].map(|index| format!("node host{index} does not answer at {}:7946", address(index)));
    assert_says(&shown.stdout, &["2 of 4 reachable", "no quorum: 3 of 4", &silent[0], &silent[1]]);
    assert!(!shown.stdout.contains("node rm"), "that needs a quorum: {shown:?}");
}
