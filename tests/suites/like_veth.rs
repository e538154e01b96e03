//! A wire behaves like a plain veth pair. Each probe runs on both, and the outcomes must be equal, except for the differences that
//! docs/linux.md lists, whose outcomes are pinned here.

use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;

use vswitch_sys::netns::NetNs;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::packet::{ETHERTYPE, frame};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

use pair::{End, Pair};

mod pair;
mod probes;

with_each_interface!(
    a_wire_behaves_like_a_veth_pair,
    the_carrier_follows_the_other_end_between_hosts,
    an_end_that_is_down_stays_down_when_the_daemon_restarts,
    a_raised_mtu_works_on_wires_and_is_reported_in_networks,
);

with_rootless_wires!(
    a_wire_behaves_like_a_veth_pair,
    an_end_that_is_down_stays_down_when_the_daemon_restarts,
    a_raised_mtu_works_on_wires_and_is_reported_in_networks,
);

/// An experiment on a fresh pair of interfaces, with its name. It returns what it has observed.
type Probe = (&'static str, fn(&Pair) -> String);

/// A probe whose outcome on a wire differs from its outcome on a veth pair.
struct Difference {
    probe: &'static str,
    /// The kinds of ports that differ.
    ports: &'static [&'static str],
    outcome: &'static str,
    /// Words from the row of docs/linux.md that describes it.
    documented: &'static str,
}

const BOTH: &[&str] = &["tap", "veth"];

const DIFFERENCES: &[Difference] = &[
    Difference {
        probe: "receive offloads",
        ports: &["tap"],
        outcome: "rx-checksumming: off generic-receive-offload: on rx-vlan-offload: off",
        documented: "shows other receive offloads",
    },
    Difference {
        probe: "queue length",
        ports: BOTH,
        outcome: "txqlen 10000",
        documented: "`txqueuelen` is 10,000",
    },
    Difference {
        probe: "driver",
        ports: &["tap"],
        outcome: "driver: tun",
        documented: "the driver is `tun`",
    },
    Difference {
        probe: "peer",
        ports: BOTH,
        outcome: "is the other end: false",
        documented: "does not show the other end",
    },
    Difference {
        probe: "deletion",
        ports: BOTH,
        outcome: "the other end stays",
        documented: "A deleted interface is recreated",
    },
    Difference {
        probe: "smaller MTU at the receiver",
        ports: &["tap"],
        outcome: "arrives arrives arrives arrives; 4 in all",
        documented: "still receives frames that exceed it",
    },
    Difference {
        probe: "native XDP_TX",
        ports: &["veth"],
        outcome: "comes back: false",
        documented: "`XDP_TX`",
    },
];

/// Sysctl that stops the kernel from sending its own frames.
const NO_IPV6: &str = "net.ipv6.conf.all.disable_ipv6=1";

/// Creates a wire for each probe, between two containers.
fn wires(lab: &Lab, count: usize) -> Vec<Pair> {
    let mut options = vec![format!("--sysctl={NO_IPV6}")];
    for number in 0..count {
        lab.ok(&["network", "create", "--wire", &format!("wire{number}")]);
        options.push(format!("--net=name=wire{number},interface=link{number}"));
    }
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    let namespaces = ["a", "b"].map(|name| {
        lab.run_idle(name, &options);
        lab.netns(name)
    });
    (0..count).map(|number| Pair::new(&namespaces, number)).collect()
}

/// Creates a veth pair for each probe, between two namespaces.
fn veth_pairs(namespaces: &[NetNs; 2], count: usize) -> Vec<Pair> {
    let path = |ns: &NetNs| format!("/proc/{}/fd/{}", std::process::id(), ns.as_fd().as_raw_fd());
    let paths = namespaces.each_ref().map(|ns| PathBuf::from(path(ns)));
    let pairs: Vec<Pair> = (0..count).map(|number| Pair::new(&paths, number)).collect();
    for end in [&pairs[0].a, &pairs[0].b] {
        end.sh(&format!("busybox sysctl -w {NO_IPV6}; ip link set lo up"));
    }
    for (Pair { a, b, .. }, index) in pairs.iter().zip(1000..) {
        // Set the index explicitly, because the kernel reports carrier changes up to a second late if both ends have the same
        // index.
        a.sh(&format!(
            "ip link add $IF index {index} up type veth peer name $IF netns {}",
            b.netns.display()
        ));
        b.sh("ip link set $IF up");
    }
    pairs
}

fn compare(ports: &str, probes: &[Probe]) {
    let lab = Lab::with_ports(ports);
    let namespaces = [(); 2].map(|()| NetNs::create().unwrap());
    let pairs = veth_pairs(&namespaces, probes.len()).into_iter().zip(wires(&lab, probes.len()));
    let mut failures = Vec::new();
    for ((name, probe), (veth, wire)) in probes.iter().zip(pairs) {
        let [on_veth, on_wire] = [("a veth pair", veth), ("a wire", wire)].map(|(kind, pair)| {
            pair.wait_until_up();
            let outcome = probe(&pair);
            println!("{name}, on {kind}: {outcome}");
            outcome
        });
        let kind = if ports == "tap" { "tap" } else { "veth" };
        let known = DIFFERENCES.iter().find(|known| known.probe == *name && known.ports.contains(&kind));
        let expected = known.map_or(on_veth.as_str(), |known| known.outcome);
        if on_wire != expected {
            failures.push(format!("{name}:\n  expected {expected}\n  observed {on_wire}"));
        } else if known.is_some() && on_wire == on_veth {
            failures.push(format!("{name}: a wire no longer differs"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn a_wire_behaves_like_a_veth_pair(ports: &str) {
    compare(ports, probes::UNPRIVILEGED);
}

#[test]
fn xdp_in_kernel_behaves_as_on_a_veth_pair_with_tap_ports() {
    vswitch_needs::Need::Root.require();
    compare("tap", probes::XDP);
}

#[test]
fn xdp_in_kernel_behaves_as_on_a_veth_pair_with_veth_ports() {
    vswitch_needs::Need::Root.require();
    compare("veth", probes::XDP);
}

#[test]
fn xdp_in_kernel_behaves_as_on_a_veth_pair_without_root() {
    vswitch_needs::Need::Root.require();
    compare("rootless", probes::XDP);
}

#[test]
fn each_difference_is_documented() {
    let page = include_str!("../../docs/linux.md");
    for Difference { probe, documented, .. } in DIFFERENCES {
        assert!(probes::UNPRIVILEGED.iter().chain(probes::XDP).any(|(name, _)| name == probe), "{probe}");
        assert!(page.contains(documented), "docs/linux.md does not say {documented:?}");
    }
}

fn the_carrier_follows_the_other_end_between_hosts(ports: &str) {
    let cluster = Cluster::with(2, &["--ports", ports]);
    cluster.join_all();
    cluster.labs[0].ok(&["network", "create", "--wire", "-d", "overlay", "wire"]);
    cluster.wait_until_equal();
    let namespaces = [0, 1].map(|index| {
        cluster.labs[index].run_idle(&format!("r{index}"), &["--net=name=wire,interface=link0"]);
        cluster.labs[index].netns(&format!("r{index}"))
    });
    let pair = Pair::new(&namespaces, 0);
    pair.wait_until_up();
    for (end, other) in [(&pair.a, &pair.b), (&pair.b, &pair.a)] {
        end.sh("ip link set $IF down");
        other.wait_for_carrier(false);
        end.sh("ip link set $IF up");
        other.wait_for_carrier(true);
    }
    pair.add_addresses();
    cluster.labs[0].wait_until_reaches("r0", &pair.b.address.to_string());

    // A raised MTU does not make the tunnel any wider.
    pair.sh("ip link set $IF mtu 9000");
    let large = [frame(pair.b.mac(), pair.a.mac(), ETHERTYPE, &[7; 9000])];
    let send = || (pair.fates(&large), cluster.labs[0].dropped("tunnel_too_big"));
    wait_until("the drop is counted", send, |(fates, dropped)| fates.starts_with("lost") && *dropped > 0);
}

fn an_end_that_is_down_stays_down_when_the_daemon_restarts(ports: &str) {
    let mut lab = Lab::with_ports(ports);
    let Pair { a, b } = &wires(&lab, 1)[0];
    let carrier_changes = |end: &End| end.link()["stats64"]["tx"]["carrier_changes"].as_u64().unwrap();
    a.sh("ip link set $IF down");
    b.wait_for_carrier(false);
    assert!(lab.port("b").link_down);
    let before = carrier_changes(b);
    lab.kill9();
    lab.start();
    b.wait_for_carrier(false);
    // Older kernels give a TAP its carrier for a moment when it is opened.
    assert!(ports == "tap" || carrier_changes(b) == before, "the carrier came back for a moment");

    lab.kill9();
    a.sh("ip link set $IF up");
    lab.start();
    b.wait_for_carrier(true);
    // `link up` does not override the other end.
    lab.ok(&["link", "down", "b:link0"]);
    a.sh("ip link set $IF down");
    lab.ok(&["link", "up", "b:link0"]);
    wait_until("the link is down", || lab.port("b").link_down, |is_down| *is_down);
    b.wait_for_carrier(false);
}

fn a_raised_mtu_works_on_wires_and_is_reported_in_networks(ports: &str) {
    let mut lab = Lab::with_ports(ports);
    let wire = &wires(&lab, 1)[0];
    wire.wait_until_up();
    wire.sh("ip link set $IF mtu 4000");
    wire.wait_until_carries(4000);
    // The slow path carries large frames too.
    lab.ok(&["impair", "set", "a:link0", "--delay=1ms"]);
    wire.wait_until_carries(4000);
    lab.ok(&["impair", "rm", "a:link0"]);
    lab.kill9();
    lab.start();
    assert_eq!(wire.fates(&[frame(wire.b.mac(), wire.a.mac(), ETHERTYPE, &[7; 4000])]), "arrives; 1 in all");
    wait_until("nothing differs", || lab.ctl(&["verify"]), |verified| verified.code == 0);

    for name in ["a", "b"] {
        lab.ok(&["network", "connect", "--interface=link1", "bridge", name]);
    }
    let bridge = Pair::new(&["a", "b"].map(|name| lab.netns(name)), 1);
    let ping = |bytes: &str| {
        lab.exec("a", &["busybox", "ping", "-c1", "-W1", "-s", bytes, &lab.address("b", "bridge")]).code
    };
    let before = lab.dropped("oversized");
    bridge.sh("ip link set $IF mtu 9000");
    assert_eq!(ping("8000"), 1);
    wait_until("the drop is counted", || lab.dropped("oversized"), |dropped| *dropped == before + 1);
    assert_says(&lab.ctl(&["doctor"]).stdout, &["oversized"]);
    bridge.sh("ip link set $IF mtu 1500");

    // Both a wire's ends and a network can get a larger MTU while no daemon runs.
    lab.kill9();
    wire.sh("ip link set $IF mtu 9000");
    lab.start_with(&["--ports", &ports.replace("rootless", "auto"), "--mtu=3000"]);
    wire.wait_until_carries(9000);
    assert_eq!(bridge.a.show(&["mtu"]), "mtu 3000");
    lab.exec_ok("a", &["busybox", "ping", "-c1", "-s2900", &lab.address("b", "bridge")]);
    assert!(!lab.ctl(&["doctor"]).stdout.contains("oversized"));
}
