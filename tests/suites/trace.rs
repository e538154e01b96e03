//! Compares what `vswitchctl trace` predicts for a packet with what happens to a real packet.

use std::collections::BTreeSet;

use vswitch_proto::api::Trace;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::process::Output;
use vswitch_tests::{Cluster, Host, Lab};

/// Traces a packet and returns its path, whether it is delivered or dropped.
fn trace(lab: &Host, args: &[&str]) -> Trace {
    let Output { stdout, stderr, code } = lab.ctl(&[&["trace", "--format=json"], args].concat());
    let trace: Trace =
        serde_json::from_str(&stdout).unwrap_or_else(|e| panic!("{args:?}: {e}: {stdout} {stderr}"));
    assert_eq!(code, i32::from(trace.drop.is_some()), "{trace:?}");
    trace
}

/// Returns the result of the last step with this name.
fn step<'a>(trace: &'a Trace, name: &str) -> &'a str {
    let found = trace.steps.iter().rfind(|step| step.step == name);
    &found.unwrap_or_else(|| panic!("no step {name} in {trace:?}")).result
}

/// Returns the drop reason of a trace, and checks that it comes with a cause and a remedy.
fn reason(trace: &Trace) -> &str {
    let drop = trace.drop.as_ref().unwrap_or_else(|| panic!("{trace:?}"));
    assert!(drop.cause.ends_with('.') && drop.remedy.ends_with('.'), "{drop:?}");
    &drop.reason
}

#[test]
fn the_way_within_a_network_is_that_of_a_packet() {
    let lab = Lab::with_idle(&["a", "b"]);
    lab.assert_reaches("a", "b");
    for (args, packet) in [
        (&["a", "b"][..], "ping"),
        (&["a", "b", "--icmp"], "ping"),
        (&["a", "b", "--tcp=80"], "TCP"),
        (&["a", "b", "--udp=53"], "UDP"),
        (&["a", &lab.address("b", "bridge")], "ping"),
    ] {
        let trace = trace(&lab, args);
        assert_eq!(step(&trace, "verdict"), "delivered to eth0 of b", "{trace:?}");
        assert!(step(&trace, "packet").starts_with(packet), "{trace:?}");
    }
    let path = lab.port("a").path;
    assert_eq!(step(&trace(&lab, &["a", "b"]), "path").starts_with("fast"), path == "fast");
    assert_eq!(step(&trace(&lab, &["a", "172.17.0.1"]), "verdict"), "answered by the switch");

    let shown = lab.ok(&["trace", "a", "b", "--tcp=80"]);
    assert_says(
        &shown,
        &[
            "STEP ",
            "RESULT\n",
            "delivered to eth0 of b\n",
            "\nThe packet could still be dropped because of: ",
        ],
    );
    assert_eq!(lab.ok(&["trace", "a", "b", "--format={{len .steps}}"]), "8\n");
}

#[test]
fn a_dropped_packet_ends_with_what_helps() {
    let lab = Lab::new();
    for (network, option) in [("other", ""), ("apart", "vswitch.isolate=on"), ("inside", "")] {
        let options = if option.is_empty() { vec![] } else { vec!["-o", option] };
        let internal = if network == "inside" { vec!["--internal"] } else { vec![] };
        lab.ok(&[&["network", "create"], &options[..], &internal, &[network]].concat());
    }
    for (name, network) in [("a", "bridge"), ("b", "other"), ("c", "apart"), ("d", "apart"), ("e", "inside")]
    {
        lab.run_idle(name, &["--net", network]);
    }
    lab.run_idle("web", &["--net=other", "-p=8080:80"]);

    let to_other = trace(&lab, &["a", "b"]);
    assert_eq!(reason(&to_other), "egress_isolated");
    lab.assert_cannot_reach("a", &lab.address("b", "other"));
    let to_published = trace(&lab, &["a", "web", "--tcp=80"]);
    assert_eq!(reason(&to_published), "egress_isolated");
    assert!(to_published.drop.unwrap().remedy.contains("host.vswitch.internal:8080 to reach port 80"));
    let by_host = trace(&lab, &["a", "172.17.0.1", "--tcp=8080"]);
    assert_eq!(step(&by_host, "verdict"), "port 8080 of this host is forwarded to port 80 of web");

    assert_eq!(reason(&trace(&lab, &["c", "d"])), "isolated");
    lab.assert_cannot_reach("c", &lab.address("d", "apart"));
    assert_eq!(reason(&trace(&lab, &["e", "192.0.2.1"])), "no_route");
    assert_eq!(reason(&trace(&lab, &["a", "172.17.99.99"])), "no_neighbor");
    let outside = trace(&lab, &["a", "192.0.2.1", "--tcp=443"]);
    assert_eq!(step(&outside, "verdict"), "the gateway forwards the packet from this host to 192.0.2.1:443");
    let may_be_fast = step(&outside, "path").ends_with("may offload the rest to the kernel");
    assert_eq!(may_be_fast, lab.port("a").gateway == "kernel", "{outside:?}");

    let shown = lab.ctl(&["trace", "a", "b"]);
    assert_says(
        &shown.stdout,
        &["dropped: egress_isolated\n", "\n\nThe packet was sent through the gateway to a container"],
    );
}

/// Runs `ip` in the network namespace of a container.
fn ip(lab: &Lab, container: &str, arguments: &str) {
    let pid = lab.inspect(container).state.pid;
    lab.sh(&format!("nsenter --net=/proc/{pid}/ns/net ip {arguments}"));
}

#[test]
fn a_receiver_whose_interface_is_down_gets_nothing() {
    let lab = Lab::with_idle(&["a", "b"]);
    ip(&lab, "b", "link set eth0 down");
    let unheard = trace(&lab, &["a", "b"]);
    assert_eq!((reason(&unheard), step(&unheard, "verdict")), ("tap_gone", "dropped: tap_gone"));
    assert!(step(&unheard, "receiver").starts_with("b: eth0 is down"), "{unheard:?}");
    lab.assert_cannot_reach("a", &lab.address("b", "bridge"));
}

#[test]
fn faults_inside_of_the_container_are_reported() {
    let lab = Lab::with_idle(&["a", "b"]);
    let inside = |command: &str| ip(&lab, "a", command);
    inside("addr add 172.17.0.77/16 dev eth0");
    inside(&format!("neigh replace {} lladdr 02:00:00:00:00:09 dev eth0", lab.address("b", "bridge")));
    let stale = trace(&lab, &["a", "b"]);
    assert!(step(&stale, "neighbour").contains("outdated"), "{stale:?}");
    inside("link set eth0 down");
    let down = trace(&lab, &["a", "b"]);
    assert_eq!(
        (reason(&down), step(&down, "interface").contains("eth0 is down")),
        ("no_route", true),
        "{down:?}"
    );
}

#[test]
fn impairments_and_links_that_are_down_are_said() {
    let lab = Lab::with_idle(&["a", "b"]);
    lab.ok(&["impair", "set", "a:eth0", "--delay=5ms", "--loss=1%", "--seed=7"]);
    let impaired = trace(&lab, &["a", "b"]);
    assert_eq!(step(&impaired, "link"), "impaired: delay 5ms, loss 1%, seed 7");
    assert!(
        ["impair_loss", "impair_queue"].iter().all(|reason| impaired.may_drop.iter().any(|r| r == reason))
    );
    assert_eq!(
        step(&trace(&lab, &["b", "a"]), "verdict"),
        "delivered to eth0 of a",
        "the other direction is not impaired"
    );
    for end in ["b", "a"] {
        lab.ok(&["link", "down", &format!("{end}:eth0")]);
        let dropped = trace(&lab, &["a", "b"]);
        assert_eq!((reason(&dropped), step(&dropped, "verdict")), ("link_down", "dropped: link_down"));
        assert_eq!(step(&dropped, "link"), format!("the link of eth0 of {end} is down"));
        lab.ok(&["link", "up", &format!("{end}:eth0")]);
    }
}

#[test]
fn a_wire_looks_at_no_address() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "--wire", "r1-r2"]);
    for (n, name) in (1..).zip(["r1", "r2"]) {
        lab.run_idle(name, &["--net=r1-r2"]);
        lab.exec_ok(name, &["ip", "address", "add", &format!("192.0.2.{n}/24"), "dev", "eth0"]);
    }
    for args in [&["r1", "192.0.2.2"][..], &["r1", "--frame=0180c200000e02000000000188cc0000"]] {
        let found = trace(&lab, args);
        assert_eq!(step(&found, "verdict"), "delivered to eth0 of r2", "{found:?}");
        assert!(step(&found, "destination").contains("a wire delivers every frame"), "{found:?}");
    }
}

#[test]
fn a_frame_is_traced_and_invalid_ones_are_refused() {
    let lab = Lab::with_idle(&["a", "b"]);
    let mac = |name: &str| lab.mac(name, "bridge").to_string();
    let frame = format!("{}{}88b50000", mac("b"), mac("a"));
    assert_eq!(step(&trace(&lab, &["a", "--frame", &frame]), "verdict"), "delivered to eth0 of b");
    let stolen = format!("{}{}88b50000", mac("a"), mac("b"));
    let link_local = format!("0180c2000003{}88b50000", mac("a"));
    let drops = lab.stats().drops;
    for (frame, dropped, source) in
        [(&stolen, "guard_mac", "is rejected"), (&link_local, "link_local", "is not checked")]
    {
        let found = trace(&lab, &["a", "--frame", frame]);
        assert_eq!(reason(&found), dropped);
        assert!(step(&found, "source").ends_with(source), "{found:?}");
    }
    assert_eq!(lab.stats().drops, drops, "nothing was sent");

    assert!(lab.fails(&["trace", "nobody", "b"], 3).contains("no such container: nobody"));
    assert!(lab.fails(&["trace", "a", "nothing"], 3).contains("no such container: nothing"));
    lab.run_idle("ended", &[]);
    lab.ok(&["stop", "-t=0", "ended"]);
    assert!(lab.fails(&["trace", "ended", "b"], 4).contains("no vswitch interface"));
    for (args, message) in [
        (&["trace", "a"][..], "DESTINATION"),
        (&["trace", "a", "b", "--tcp=0"], "--tcp"),
        (&["trace", "a", "b", "--tcp=1", "--udp=1"], "--udp"),
        (&["trace", "a", "--frame=0"], "pairs of hexadecimal digits"),
    ] {
        let refused = lab.ctl(args);
        assert!(refused.code == 2 && refused.stderr.contains(message), "{args:?}: {refused:?}");
    }
    assert!(lab.fails(&["trace", "a", "--frame=0011"], 2).contains("shorter than an Ethernet header"));
}

#[test]
fn the_way_to_another_host_is_told_by_both() {
    let cluster = Cluster::joined(2);
    let [here, there] = [&cluster.labs[0], &cluster.labs[1]];
    here.ok(&["network", "create", "-d", "overlay", "net"]);
    cluster.wait_until_equal();
    here.run_idle("a", &["--net=net"]);
    there.run_idle("b", &["--net=net"]);
    cluster.wait_until_equal();
    here.wait_until_reaches("a", "b");
    let found = trace(here, &["a", "b", "--tcp=80"]);
    assert_eq!(step(&found, "verdict"), "delivered to eth0 of b", "{found:?}");
    let nodes: BTreeSet<&str> = found.steps.iter().map(|step| step.node.as_str()).collect();
    assert_eq!(nodes.len(), 2, "{found:?}");
    assert!(found.steps.iter().any(|step| step.result.ends_with("over VXLAN")), "{found:?}");

    let other = found.steps.last().map(|step| step.node.to_string()).unwrap_or_default();
    let refused = here.fails(&["trace", "b", "a"], 3);
    let remedy = format!("container b is on node {other}: run this command there");
    assert!(refused.contains(&remedy), "{refused}");
    assert_eq!(here.fails(&["inspect", "b"], 3), refused);

    ip(there, "b", "link set eth0 down");
    let unheard = trace(here, &["a", "b"]);
    assert_eq!((reason(&unheard), step(&unheard, "verdict")), ("tap_gone", "dropped: tap_gone"));

    there.pause();
    let unknown = trace(here, &["a", "b"]);
    there.resume();
    assert!(step(&unknown, "verdict").starts_with("unknown: "), "{unknown:?}");
}
