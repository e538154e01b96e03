//! Nodes behind a one-to-one NAT, like cloud machines with a public address. The NAT is nftables on a separate machine.

use std::process::Command;

use vswitch_tests::cluster::address;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Host, Lab};

use crate::cluster_address::{hosts, join};
use crate::health::wait_for_problem;

with_each_interface!(overlay_networks_work_behind_a_nat,);

/// The private address of every machine behind a NAT. The other machines have no route to it.
const PRIVATE: &str = "172.31.0.5";

/// Adds a machine behind a NAT, starts its daemon, and returns the NAT host. The public address is the next free cluster address.
pub fn add_behind_nat(cluster: &mut Cluster, arguments: &[&str]) -> Host {
    let advertise = format!("--advertise={}", address(cluster.labs.len()));
    add_without_address(cluster, &[&[advertise.as_str()], arguments].concat())
}

/// Adds a machine like [`add_behind_nat`], whose daemon is not given the public address.
pub fn add_without_address(cluster: &mut Cluster, arguments: &[&str]) -> Host {
    let index = cluster.labs.len();
    let (nat, machine, public) = (cluster.plug(index), Host::new(), address(index));
    let cable = format!("link add inside netns {} type veth peer name u0 netns {}", nat.pid(), machine.pid());
    assert!(Command::new("ip").args(cable.split(' ')).status().unwrap().success());
    nat.sh(&format!(
        "ip address add 172.31.0.1/24 dev inside; ip link set inside up
         echo 1 >/proc/sys/net/ipv4/ip_forward
         nft add table ip cloud
         nft 'add chain ip cloud in {{ type nat hook prerouting priority -100; }}'
         nft 'add chain ip cloud out {{ type nat hook postrouting priority 100; }}'
         nft add rule ip cloud in ip daddr {public} dnat to {PRIVATE}
         nft add rule ip cloud out ip saddr {PRIVATE} masquerade"
    ));
    // A non-default MTU proves that the daemon reads the MTU from this interface.
    machine.sh(&format!(
        "ip address add {PRIVATE}/24 dev u0; ip link set u0 mtu 1460 up; ip route add default via 172.31.0.1"
    ));
    let name = format!("--node-name=host{index}");
    cluster.labs.push(Lab::with(machine, &[&[name.as_str()], arguments].concat()));
    nat
}

fn wait_for_no_problem(lab: &Lab, command: &[&str]) {
    wait_until("there is no problem", || lab.ctl(command), |shown| shown.code == 0);
}

fn overlay_networks_work_behind_a_nat(ports: &str) {
    let mut cluster = Cluster::with(1, &["--ports", ports, "--underlay-mtu=1460"]);
    let vtep = format!("--vtep={}", address(1));
    let _nats = [
        add_behind_nat(&mut cluster, &["--ports", ports, "--listen", PRIVATE, &vtep]),
        add_behind_nat(&mut cluster, &["--ports", ports, "--listen=0.0.0.0"]),
    ];
    cluster.join_all();
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "net"]);
    let names = ["c0", "c1", "c2"];
    let ends: Vec<Endpoint<'_>> =
        cluster.labs.iter().zip(names).map(|(lab, name)| Endpoint::run(lab, name, "net")).collect();
    let pairs = [(0, 1), (1, 0), (1, 2), (2, 0)];
    for (from, to) in pairs {
        cluster.labs[from].wait_until_reaches(names[from], &ends[to].ip(false).to_string());
        ends[from].transfer(ends[to], false, 1 << 20);
    }
    assert_eq!(cluster.labs[2].exec_ok("c2", &["cat", "/sys/class/net/eth0/mtu"]), "1410\n");
    wait_for_no_problem(&cluster.labs[0], &["cluster", "health"]);
    let doctor = || cluster.labs[1].ctl(&["doctor"]).stdout;
    wait_until("the doctor's probes pass", doctor, |shown| {
        shown.starts_with("Nodes: host0, host1, host2\n")
            && !shown.contains("UDP port")
            && !shown.contains("tunnel")
    });
    if ports == "veth" {
        // With the daemons stopped, only the fast path forwards.
        let connections = pairs.map(|(from, to)| ends[from].connect(ends[to], ends[to].ip(false)));
        cluster.labs.iter().for_each(Lab::pause);
        for (sender, receiver) in connections {
            vswitch_tests::pattern::transfer(sender, receiver, 1 << 20);
        }
        cluster.labs.iter().for_each(Lab::resume);
    }
}

#[test]
fn a_node_behind_a_nat_joins_with_its_public_address() {
    let mut cluster = hosts(1);
    let _nat = add_without_address(&mut cluster, &[]);
    cluster.labs[0].ok(&["cluster", "init"]);
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "net"]);
    cluster.labs[0].run_idle("a", &["--net=net"]);
    join(&cluster, 1, &["--advertise-addr=10.8.0.2", "10.8.0.1"]);
    cluster.labs[1].run_idle("b", &["--net=net"]);
    cluster.labs[1].wait_until_reaches("b", "a");
    assert_eq!(cluster.labs[1].term(), 0);
    cluster.labs[1].start();
    cluster.wait_until_settled();
    cluster.labs[0].wait_until_reaches("a", "b");
}

#[test]
fn a_private_vtep_that_other_nodes_cannot_reach_is_reported() {
    let mut cluster = Cluster::unjoined(1);
    let nat = add_behind_nat(&mut cluster, &["--listen", PRIVATE, "--vtep", PRIVATE]);
    cluster.join_all();
    let told = [
        "node host1: VXLAN packets are lost between node host0 and this host's --vtep 172.31.0.5",
        "without --vtep",
    ];
    wait_for_problem(&cluster.labs[0], &told);

    // The same flags are correct once the nodes share a private network for VXLAN.
    cluster.labs[0].sh(&format!("ip route add {PRIVATE} via {}", address(1)));
    nat.sh("nft 'add chain ip cloud raw { type filter hook prerouting priority -300; }'
            nft add rule ip cloud raw udp dport 4789 notrack");
    wait_for_no_problem(&cluster.labs[0], &["cluster", "health"]);
}
