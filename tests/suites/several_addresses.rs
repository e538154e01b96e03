//! Nodes whose address is not the one that their kernel prefers as the source of packets.

use std::net::{IpAddr, SocketAddr};

use vswitch_tests::cluster::{PORT, join_request_to};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Endpoint, Lab};

with_each_interface!(
    overlays_use_a_second_address,
    overlays_use_an_address_on_lo,
    overlays_ignore_ipv6_privacy_addresses,
);

/// Forms a cluster of two hosts, and checks that containers get the MTU `mtu` and exchange TCP, also after a restart. `script`
/// sets up each host, and `address` is its node's address. In both, `N` stands for the host's number, and `M` for the other's.
fn check(ports: &str, script: &str, address: &str, mtu: u32) {
    let mut cluster = Cluster::without_daemons();
    let listen = |own: &str| SocketAddr::new(address.replace('N', own).parse::<IpAddr>().unwrap(), PORT);
    for (index, [own, other]) in [["1", "2"], ["2", "1"]].into_iter().enumerate() {
        let host = cluster.plug(index);
        cluster.fabric().sh(&format!("ip link set port{index} mtu 9000"));
        host.sh(&script.replace('N', own).replace('M', other));
        let flags = [format!("--listen={}", listen(own)), format!("--node-name=host{index}")];
        cluster.labs.push(Lab::with(host, &[&flags[0], &flags[1], "--ports", ports]));
    }
    // The first container starts before its node has a peer, and therefore before the path is known.
    cluster.labs[0].ok(&["cluster", "init"]);
    cluster.labs[0].ok_again(&["network", "create", "-d", "overlay", "net"]);
    cluster.labs[0].run_idle("a", &["--net=net"]);
    cluster.join_by(1, &join_request_to(listen("1"), &cluster.token()));
    cluster.wait_until_settled();
    cluster.labs[1].run_idle_when_free("b", &["--net=net"]);
    for is_restarted in [false, true] {
        if is_restarted {
            cluster.labs[0].kill9();
            cluster.labs[0].start();
        }
        let [one, two] = &cluster.labs[..] else { panic!("there are two") };
        for (lab, name) in [(one, "a"), (two, "b")] {
            let found = || lab.exec_ok(name, &["cat", "/sys/class/net/eth0/mtu"]);
            wait_until("the container has the MTU of the path", found, |found| *found == format!("{mtu}\n"));
        }
        let size = (mtu - 28).to_string();
        let ping = || one.exec("a", &["busybox", "ping", "-c", "1", "-W", "1", "-s", &size, "b"]);
        wait_until("full-size packets pass", ping, |ping| ping.code == 0);
        let (a, b) = (Endpoint::new(one, "a", "net"), Endpoint::new(two, "b", "net"));
        a.transfer(b, false, 1 << 20);
        b.transfer(a, false, 1 << 20);
    }
    let doctor = || cluster.labs[1].ctl(&["doctor"]);
    wait_until("doctor finds nothing", doctor, |found| found.code == 0);
}

fn overlays_use_a_second_address(ports: &str) {
    check(ports, "ip address add 10.8.0.10N/24 dev u0", "10.8.0.10N", 1450);
}

fn overlays_use_an_address_on_lo(ports: &str) {
    let script = "ip address add 10.9.0.N/32 dev lo; ip route add 10.9.0.M via 10.8.0.M mtu 1400";
    check(ports, script, "10.9.0.N", 1350);
    let script =
        "ip address add 10.9.0.N/32 dev lo; ip link set u0 mtu 9000; ip route add 10.9.0.M via 10.8.0.M";
    check(ports, script, "10.9.0.N", 8950);
}

fn overlays_ignore_ipv6_privacy_addresses(ports: &str) {
    let script = "echo 0 >/proc/sys/net/ipv6/conf/u0/accept_dad; echo 2 >/proc/sys/net/ipv6/conf/u0/use_tempaddr
        ip address change fd08::N/64 dev u0 nodad mngtmpaddr
        for _ in $(seq 300); do ip route get fd08::M | grep -q 'src fd08::N ' || exit 0; sleep 0.1; done; exit 1";
    check(ports, script, "fd08::N", 1430);
}
