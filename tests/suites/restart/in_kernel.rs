//! Veth pairs whose end in the fabric has no alias that names the endpoint.

vswitch_needs::needs!(Root);

use vswitch_tests::Lab;
use vswitch_tests::lab::{DATA_DIR, FABRIC};

use super::interfaces::inside;

/// Stops the daemon, and leaves its veth pairs as a crash before their signatures would.
fn stop_without_signatures(lab: &mut Lab) {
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
    stop_without_signatures(&mut lab);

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
fn containers_keep_their_unsigned_interfaces() {
    let mut lab = Lab::with_ports("veth");
    for name in ["a", "b"] {
        lab.run_idle(name, &[]);
    }
    // A recreated interface would lack this change.
    inside(&lab, "a", "ip link set eth0 txqueuelen 77");
    stop_without_signatures(&mut lab);

    lab.start();
    lab.wait_until_reaches("a", "b");
    inside(&lab, "a", "ip link show eth0 | grep 'qlen 77'");
}
