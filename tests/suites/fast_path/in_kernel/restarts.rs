//! No frame on the fast path is lost while a daemon restarts.

use vswitch_tests::Cluster;
use vswitch_tests::lab::FABRIC;
use vswitch_tests::pinging::Pinging;

use Restart::{Crash, NewMaps, Plain};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Restart {
    Plain,
    Crash,
    /// The next daemon cannot take over the maps, as in an upgrade that changes their layout.
    NewMaps,
}

#[test]
fn no_ping_is_lost_while_daemons_restart() {
    let mut cluster = Cluster::with(2, &["--ports", "veth"]);
    cluster.join_all();
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    one.ok(&["network", "create", "-d", "overlay", "net"]);
    one.ok(&["network", "create", "-d", "overlay", "--wire", "far"]);
    one.ok(&["network", "create", "--wire", "near"]);
    cluster.wait_until_equal();
    one.run_idle("a", &["--net=net", "--net=name=far,interface=far", "--net=name=near,interface=near"]);
    one.run_idle("b", &["--net=net", "--net=name=near,interface=near"]);
    two.run_idle("c", &["--net=net", "--net=name=far,interface=far"]);
    for (lab, name, interface, address) in [
        (one, "a", "far", "192.0.2.1/30"),
        (two, "c", "far", "192.0.2.2/30"),
        (one, "a", "near", "192.0.2.5/30"),
        (one, "b", "near", "192.0.2.6/30"),
    ] {
        lab.exec_ok(name, &["ip", "address", "add", address, "dev", interface]);
    }
    let targets = [one.address("b", "net"), two.address("c", "net"), "192.0.2.2".into(), "192.0.2.6".into()];
    for (index, restart) in [(1, Crash), (0, Plain), (0, NewMaps), (1, NewMaps)] {
        let pings = targets.each_ref().map(|target| Pinging::start(&cluster.labs[0], "a", target));
        let lab = &mut cluster.labs[index];
        if restart == Crash {
            lab.kill9();
        } else {
            assert_eq!(lab.term(), 0);
        }
        if restart == NewMaps {
            lab.sh(&format!("nsenter --net={FABRIC} tc filter del dev lo ingress"));
        }
        lab.start();
        cluster.wait_until_settled();
        pings.iter().for_each(|ping| ping.wait_for_more(10));
        let losses = pings.map(Pinging::losses);
        assert_eq!(
            losses,
            [0; 4],
            "to {targets:?}, {restart:?} of host{index}\n{}",
            cluster.labs[index].log()
        );
    }
    // The old eBPF programs must be gone, or they would keep forwarding for a port that has moved to the slow path.
    let one = &cluster.labs[0];
    one.ok(&["impair", "set", "a:net", "--loss=100%"]);
    for target in &targets[..2] {
        one.assert_cannot_reach("a", target);
    }
}
