//! Veth pairs of version 0.3.0, whose end in the fabric has no alias that names the endpoint.

vswitch_needs::needs!(Root);

use vswitch_tests::Lab;
use vswitch_tests::docker::Docker;
use vswitch_tests::lab::{DATA_DIR, FABRIC};

use super::interfaces::inside;

/// Stops the daemon, and leaves its veth pairs as version 0.3.0 did.
fn stop_as_old_version(lab: &mut Lab) {
    assert_eq!(lab.term(), 0);
    lab.sh(&format!(
        "ends=$(nsenter --net={FABRIC} ip -brief link | grep -o '^v[0-9][0-9]*')
         for end in $ends; do nsenter --net={FABRIC} ip link set $end alias ''; done"
    ));
}

#[test]
fn the_containers_of_another_store_lose_their_network() {
    let mut lab = Lab::with_ports("veth");
    let known = ["a", "b", "c"];
    for name in known {
        lab.run_idle(name, &[]);
    }
    let ports = known.map(|name| lab.port(name).id);
    assert_eq!(lab.term(), 0);
    lab.sh(&format!("mv {DATA_DIR}/state.journal /tmp"));
    lab.start();
    let unknown = ["plain", "described", "moved"];
    for name in unknown {
        lab.run_idle(name, &[]);
    }
    assert_eq!(unknown.map(|name| lab.port(name).id), ports);
    let pids = unknown.map(|name| lab.inspect(name).state.pid);
    inside(&lab, "described", "ip link set eth0 alias uplink");
    lab.sh("ip netns add elsewhere");
    inside(&lab, "moved", "ip link set eth0 netns elsewhere");
    stop_as_old_version(&mut lab);

    lab.sh(&format!("mv /tmp/state.journal {DATA_DIR}"));
    lab.start();
    let namespaces = pids.map(|pid| format!("/proc/{pid}/ns/net"));
    for namespace in namespaces.iter().map(String::as_str).chain(["/run/netns/elsewhere"]) {
        let links = lab.sh(&format!("nsenter --net={namespace} ip link"));
        assert!(!links.contains("eth0"), "{namespace}: {links}");
    }
    lab.wait_until_reaches("a", "b");
    lab.wait_until_reaches("a", "c");
}

#[test]
fn containers_keep_their_interfaces_through_an_upgrade() {
    let mut lab = Lab::with_ports("veth");
    for name in ["plain", "described", "moved"] {
        lab.run_idle(name, &[]);
    }
    // A recreated interface would lack these changes.
    inside(&lab, "plain", "ip link set eth0 txqueuelen 77");
    inside(&lab, "described", "ip link set eth0 alias uplink txqueuelen 77");
    lab.sh("ip netns add elsewhere");
    inside(&lab, "moved", "ip link set eth0 netns elsewhere");
    let moved = lab.address("moved", "bridge");
    lab.sh(&format!("ip -n elsewhere address add {moved}/16 dev eth0; ip -n elsewhere link set eth0 up"));
    stop_as_old_version(&mut lab);

    lab.start();
    lab.wait_until_reaches("plain", "described");
    lab.wait_until_reaches("plain", &moved);
    for name in ["plain", "described"] {
        inside(&lab, name, "ip link show eth0 | grep 'qlen 77'");
    }
    lab.sh("ip -n elsewhere link show eth0");
}

#[test]
fn containers_keep_their_interfaces_through_an_upgrade_with_docker() {
    for start in [Docker::with, Docker::with_own_mounts] {
        let mut docker = start(&[]);
        docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.5.0.0/24", "net"]);
        docker.starts("plain", &["--net=net", "--ip=10.5.0.8"]);
        docker.starts("described", &["--net=net", "--ip=10.5.0.9"]);
        let pids = ["plain", "described"].map(|name| docker.pid(name));
        docker.sh(&format!("nsenter -n -t {} ip link set eth0 txqueuelen 77", pids[0]));
        docker.sh(&format!("nsenter -n -t {} ip link set eth0 alias uplink txqueuelen 77", pids[1]));
        stop_as_old_version(&mut docker);

        docker.start();
        docker.wait_for_ping("plain", "10.5.0.9");
        for pid in pids {
            docker.sh(&format!("nsenter -n -t {pid} ip link show eth0 | grep 'qlen 77'"));
        }
    }
}
