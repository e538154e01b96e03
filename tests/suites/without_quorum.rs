//! A host of a two-node cluster starts containers in an overlay network while the other host is off.

use std::collections::BTreeSet;

use serde_json::json;
use vswitch_tests::boot::Machine;
use vswitch_tests::cni::Pod;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

const CREATE: [&str; 6] = ["network", "create", "-d", "overlay", "--subnet=10.5.0.0/24", "net"];

#[test]
fn containers_restart_and_new_ones_start() {
    let mut cluster = Cluster::joined(2);
    cluster.labs[0].ok(&CREATE);
    cluster.labs[1].run_idle("far", &["--net=net"]);
    cluster.labs[1].run_idle("new0", &["--net=net"]);
    cluster.labs[0]
        .run_idle("web", &["--net=net", "--restart=always", "-p", "published=8080,target=80,mode=cluster"]);
    cluster.labs[0].wait_for_spares(1);
    assert_eq!(cluster.labs[1].term(), 0);

    let lab = &mut cluster.labs[0];
    let pid = lab.inspect("web").state.pid;
    lab.sh(&format!("kill -9 {pid}"));
    wait_until("the container is restarted", || lab.inspect("web").state.pid, |now| ![0, pid].contains(now));
    assert_eq!(lab.address("web", "net"), "10.5.0.4");
    lab.ctl(&["restart", "-t0", "web"]).succeeded("restart");
    lab.ctl(&["stop", "-t0", "web"]).succeeded("stop");
    assert_eq!(lab.term(), 0);
    lab.start();
    lab.ctl(&["start", "web"]).succeeded("start");
    assert_eq!(lab.address("web", "net"), "10.5.0.4");

    let run = |lab: &Lab, name: &str| lab.ctl(&["run", "-d", "--name", name, "--net=net", "sleep", "100000"]);
    let names: Vec<String> = (0..7).map(|number| format!("new{number}")).collect();
    names.iter().for_each(|name| _ = run(lab, name).succeeded(name));
    let config = json!({ "cniVersion": "1.1.0", "name": "net", "type": "vswitch", "driver": "overlay" });
    let pod = Pod { config, ..Pod::new(lab, "pod") };
    pod.does(lab, "STATUS");
    pod.does(lab, "ADD");
    assert_says(
        &lab.fails(&["run", "--rm", "--net=net", "true"], 5),
        &["no suitable spare address", "no quorum"],
    );
    lab.assert_reaches("web", "new6");
    lab.assert_reaches("new1", "pod");
    lab.kill9();
    lab.start();
    Endpoint::new(lab, "new1", "net").transfer(Endpoint::new(lab, "web", "net"), false, 1 << 20);
    lab.assert_reaches("new1", "new2");
    // The address of a removed container can be used again.
    lab.ok(&["rm", "-f", "new0"]);
    run(lab, "new0").succeeded("new0");

    cluster.labs[1].start();
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    two.wait_until_reaches("far", "new6");
    two.wait_until_reaches("far", "web");
    Endpoint::new(two, "far", "net").transfer(Endpoint::new(one, "new6", "net"), false, 1 << 20);
    let is_reported = |shown: &String| shown.contains("new0 started without a quorum, and node host1 has");
    wait_until("doctor reports the name", || two.ctl(&["doctor"]).stdout, is_reported);
    let containers = wait_until(
        "all leases are recorded",
        || two.inspect_network("net").containers,
        |all| all.len() >= 11,
    );
    let addresses: BTreeSet<&String> = containers.values().map(|container| &container.ipv4_address).collect();
    assert_eq!((containers.len(), addresses.len()), (11, 11));
    assert_says(&one.ok_again(&["cluster", "health"]), &["if either voter fails, containers still start"]);
}

#[test]
fn concurrent_starts_of_a_container_succeed_and_keep_its_address() {
    let mut cluster = Cluster::joined(2);
    let [lab, other] = &mut cluster.labs[..] else { panic!("there are two") };
    lab.ok(&CREATE);
    lab.run_idle("web", &["--net=net", "-p", "published=8080,target=80,mode=cluster"]);
    lab.wait_for_spares(1);
    let before = lab.address("web", "net");
    let start = |name: &str, when: &str| {
        std::thread::scope(|scope| {
            // There are more requests than spare addresses.
            for _ in 0..12 {
                scope.spawn(|| lab.ctl(&["start", name]).succeeded(when));
            }
        });
    };
    lab.ok(&["run", "--name=brief", "--net=net", "true"]);
    start("brief", "if the container exits at once");
    let stop_and_start = |when: &str| {
        lab.ctl(&["stop", "-t0", "web"]).succeeded(when);
        start("web", when);
        assert_eq!(lab.address("web", "net"), before, "{when}");
    };
    stop_and_start("with a quorum");
    assert_eq!(other.term(), 0);
    stop_and_start("without a quorum");
}

#[test]
fn a_cluster_wide_port_that_cannot_be_checked_causes_a_warning() {
    let cluster = Cluster::joined(3);
    let (majority, alone) = (&cluster.labs[0], &cluster.labs[2]);
    let publish = |lab: &Lab, name: &str, network: &str, port: u16| {
        let port = format!("published={port},target=80,mode=cluster");
        let run =
            lab.ctl_with_quorum(&["run", "-d", "--name", name, network, "-p", &port, "sleep", "100000"]);
        assert_eq!(run.code, 0, "{run:?}");
        run.stderr
    };
    let warning_of = |command: &[&str]| {
        let done = alone.ctl(command);
        assert_eq!(done.code, 0, "{done:?}");
        done.stderr
    };
    majority.ok_again(&CREATE);
    assert_eq!(publish(alone, "early", "--net=net", 8081), "");
    assert_eq!(publish(alone, "roaming", "--net=net", 8082), "");
    alone.ok_again(&["network", "connect", "bridge", "roaming"]);
    alone.ok_again(&["network", "disconnect", "net", "roaming"]);
    alone.wait_for_spares(1);
    cluster.set_cable(2, false);

    assert_eq!(publish(majority, "first", "--net=net", 8080), "");
    let unchecked = ["cannot check whether port 8080/tcp", "no quorum", "vswitchctl doctor"];
    assert_says(&publish(alone, "second", "--net=net", 8080), &unchecked);
    alone.wait_for_log(unchecked[0]);
    assert_says(&warning_of(&["restart", "-t0", "second"]), &unchecked);
    assert_says(
        &warning_of(&["network", "connect", "net", "roaming"]),
        &["cannot check whether port 8082/tcp"],
    );
    // The cluster has reserved this container's port.
    assert_eq!(warning_of(&["restart", "-t0", "early"]), "");

    cluster.set_cable(2, true);
    let doctor = || alone.ctl(&["doctor"]).stdout.split_whitespace().collect::<Vec<_>>().join(" ");
    wait_until("doctor reports the conflict", doctor, |report| {
        report.contains("second: its cluster-wide port 8080/tcp is not published on the other nodes")
    });
}

#[test]
fn spare_addresses_cannot_be_observed() {
    let cluster = Cluster::joined(2);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    one.ok(&CREATE);
    one.run_idle("a", &["--net=net"]);
    one.wait_for_spares(1);
    for (lab, name, ip) in [(two, "b", "10.5.0.254"), (one, "c", "10.5.0.253")] {
        lab.run_idle_when_free(name, &["--net=net", "--ip", ip]);
        one.wait_until_reaches("a", ip);
    }
    two.run_idle("d", &["--net=net"]);
    assert_eq!(two.address("d", "net"), "10.5.0.3");
    assert_eq!(two.inspect_network("net").containers.len(), 4);
    one.ok(&["rm", "-f", "a", "c"]);
    two.ok(&["rm", "-f", "b", "d"]);
    one.ok_again(&["network", "rm", "net"]);
}

#[test]
fn containers_come_back_after_a_power_cut() {
    let mut cluster = Cluster::unjoined(1);
    let mut machine = Machine::new(1, &["--listen=10.8.0.2", "--node-name=host1"]);
    cluster.connect(1, machine.lab());
    machine.lab().start();
    cluster.labs[0].ok(&["cluster", "init"]);
    cluster.labs[0].ok(&CREATE);
    machine.lab().ok(&["cluster", "join", "--token", &cluster.token(), "10.8.0.1"]);
    // There are more containers than spare addresses.
    let names: Vec<String> = (0..10).map(|number| format!("c{number}")).collect();
    names.iter().for_each(|name| _ = machine.lab().run_idle(name, &["--net=net", "--restart=always"]));
    let addresses = |lab: &Lab| names.iter().map(|name| lab.address(name, "net")).collect::<Vec<_>>();
    let before = addresses(machine.lab());
    assert_eq!(cluster.labs[0].term(), 0);
    for _ in 0..2 {
        machine.reboot();
        cluster.fabric().sh("ip link delete port1 2>/dev/null || true");
        cluster.connect(1, machine.lab());
        let lab = machine.lab();
        lab.start();
        wait_until(
            "all containers run",
            || lab.ok(&["ps", "-q", "-f", "status=running"]),
            |ids| ids.lines().count() == 10,
        );
        assert_eq!(addresses(lab), before);
        lab.wait_until_reaches("c0", "c9");
    }
    cluster.labs[0].start();
    cluster.labs[0].run_idle("far", &["--net=net"]);
    cluster.labs[0].wait_until_reaches("far", "c9");
}

mod with_podman {
    use vswitch_tests::podman::Podman;

    use super::*;

    #[test]
    fn podman_starts_and_restarts_containers() {
        let mut cluster = Cluster::joined(2);
        cluster.labs[0].ok(&CREATE);
        let has_netavark = !Podman::supports_cni();
        let podman = Podman::beside(cluster.labs.remove(0), has_netavark);
        let config = r#"{ "cniVersion": "1.0.0", "name": "net", "plugins": [{ "type": "vswitch", "driver": "overlay" }] }"#;
        if has_netavark {
            let subnet = podman.ok(&["network", "inspect", "-f", "{{(index .IPAM.Config 0).Subnet}}", "net"]);
            podman.creates_network("net", subnet.trim());
        } else {
            podman.sh(&format!("echo '{config}' >/tmp/networks/10-net.conflist"));
        }
        podman.serves("web", &["--network=net"]);
        podman.wait_for_spares(1);
        let before = podman.address("web", "net");
        podman.does(&["stop", "-t0", "web"]);
        podman.does(&["start", "web"]);
        assert_eq!(podman.address("web", "net"), before, "with a quorum");
        cluster.labs[0].kill9();
        podman.does(&["stop", "-t0", "web"]);
        podman.does(&["start", "web"]);
        assert_eq!(podman.address("web", "net"), before);
        podman.run_container(&["--network=net"], "ping -c1 -W30 web").succeeded("ping");
        podman.does(&["rm", "-f", "-t0", "web"]);
    }
}
