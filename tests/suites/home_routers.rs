//! Nodes behind ordinary routers, without port forwarding, and nodes whose addresses change.

use std::collections::BTreeSet;
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use vswitch_tests::cluster::address;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::lan::netns;
use vswitch_tests::nat::Router;
use vswitch_tests::netns::inside;
use vswitch_tests::packet::{Packet, holds};
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Host, Lab};

use crate::cluster_address::{hosts, join};
use crate::encryption::{MARKER, deliver, is_encrypted, stream};

const NAMES: [&str; 5] = ["c0", "c1", "c2", "c3", "c4"];

/// Creates a cluster of reachable nodes with the encrypted network `blue`.
pub fn servers(count: usize) -> Cluster {
    let cluster = hosts(count);
    cluster.labs[0].ok(&["cluster", "init"]);
    (1..count).for_each(|index| join(&cluster, index, &["10.8.0.1"]));
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "-o", "encrypted", "blue"]);
    cluster
}

/// Starts a daemon on each machine, and joins them all with the command that `cluster init` prints.
pub fn join_from_home(cluster: &mut Cluster, machines: impl IntoIterator<Item = Host>) {
    let (first, token) = (cluster.labs.len(), cluster.token());
    for machine in machines {
        let ports = if cluster.labs.len().is_multiple_of(2) { "--ports=tap" } else { "--ports=auto" };
        cluster.labs.push(Lab::with(machine, &[&format!("--node-name=host{}", cluster.labs.len()), ports]));
    }
    thread::scope(|scope| {
        for lab in &cluster.labs[first..] {
            scope.spawn(|| {
                // Until a node knows that it is behind NAT, another node with the same private address is refused.
                let join = || lab.ctl(&["cluster", "join", "--token", &token, "10.8.0.1:7946"]);
                let joined = wait_until("the node joins", join, |joined| ![4, 5].contains(&joined.code));
                assert!(joined.code == 0 && joined.stderr.contains("behind NAT"), "{joined:?}");
            });
        }
    });
    cluster.wait_until_settled();
}

pub fn containers(cluster: &Cluster) -> Vec<Endpoint<'_>> {
    cluster.labs.iter().zip(NAMES).map(|(lab, name)| Endpoint::run(lab, name, "blue")).collect()
}

/// Waits until datagrams pass between all pairs, and prints how long that took.
pub fn wait_for_traffic(sockets: &[UdpSocket], event: &str) {
    let begun = Instant::now();
    for (index, from) in sockets.iter().enumerate() {
        for to in &sockets[..index] {
            deliver(from, to, 1000);
            deliver(to, from, 1000);
        }
    }
    println!("traffic was back {:.1?} after {event}", begun.elapsed());
}

/// Returns the name of the node through which `lab` sends to `peer`, or an empty string.
pub fn relay(lab: &Lab, peer: &str) -> String {
    let format = format!(
        "--format={{{{if eq .name \"{peer}\"}}}}{{{{if .relay}}}}{{{{.relay}}}}{{{{end}}}}{{{{end}}}}"
    );
    lab.ctl(&["cluster", "members", &format]).stdout.trim().into()
}

fn wait_for_no_problem(lab: &Lab) {
    wait_until("health is good", || lab.ctl(&["cluster", "health"]), |shown| shown.code == 0);
    let doctor = || lab.ctl(&["doctor"]).stdout;
    wait_until("doctor is content", doctor, |shown| {
        !["NAT", "VXLAN", "UDP port", "encrypted", "not checked"].iter().any(|word| shown.contains(word))
    });
}

#[test]
fn nodes_behind_all_kinds_of_routers_use_an_encrypted_network() {
    let mut cluster = servers(1);
    let keeping = Router::new(&cluster, 10, 1, "");
    // This home has the same private subnet, and its node has the same address.
    let random = Router::new(&cluster, 11, 1, "fully-random");
    let provider = Router::new(&cluster, 12, 0, "fully-random");
    let inner = provider.add_router(2);
    [&keeping, &random, &provider, &inner].iter().for_each(|router| router.set_mapping_timeout(30));
    join_from_home(&mut cluster, [keeping.add_host(10)]);
    // The first node can call its new neighbor, which must still find out that it is behind NAT.
    join_from_home(&mut cluster, [keeping.add_host(11), random.add_host(10), inner.add_host(10)]);
    let (ends, home) = (containers(&cluster), &cluster.labs[1]);
    let sockets: Vec<UdpSocket> = ends.iter().map(|end| end.udp(false)).collect();
    wait_for_traffic(&sockets, "the start");
    for (from, to) in [(0, 1), (3, 0), (1, 2), (1, 3), (4, 2), (3, 4)] {
        ends[from].transfer(ends[to], false, 2 << 20);
    }
    // The relay forwards the packets of several senders at once.
    thread::scope(|scope| {
        for from in [1, 2, 4] {
            let ends = &ends;
            scope.spawn(move || ends[from].transfer(ends[3], false, 2 << 20));
        }
    });
    assert_eq!(cluster.labs[3].dropped("not_authentic"), 0);

    wait_until("neighbors talk directly", || relay(home, "host2"), String::is_empty);
    wait_until("the server is the relay", || relay(home, "host3"), |name| name == "host0");
    let nodes = || home.ok(&["node", "ls"]);
    wait_until("the relay is listed", nodes, |shown| shown.contains("behind NAT (via host0)"));
    let trace = || home.ctl(&["trace", "c1", "c3"]).stdout;
    let trace = wait_until("the trace passes the relay", trace, |shown| shown.contains("delivered"));
    assert_says(&trace, &["host3 (behind NAT), through the relay host0"]);
    the_relay_forwards_packets_unopened(&cluster, &sockets[1], &sockets[3]);
    cluster.labs[..2].iter().for_each(wait_for_no_problem);

    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "clear"]);
    cluster.wait_until_equal();
    assert_says(&home.fails(&["network", "connect", "clear", "c1"], 4), &["not encrypted", "behind NAT"]);
    assert_says(
        &cluster.labs[0].fails(&["cluster", "promote", "host1"], 4),
        &["behind NAT", "cannot be a voter"],
    );
    a_port_at_home_is_published_on_the_server(&cluster, ends[3]);
}

fn the_relay_forwards_packets_unopened(cluster: &Cluster, from: &UdpSocket, to: &UdpSocket) {
    let cable = Packet::open(&netns(cluster.fabric()), "port0");
    deliver(from, to, 777);
    let frames = cable.drain();
    assert!(!frames.iter().any(|frame| holds(frame, MARKER)), "the marker is readable");
    let payloads = |is_inbound: bool| -> BTreeSet<&[u8]> {
        let datagrams = frames.iter().filter(|frame| frame.len() == 14 + 82 + 28 + 777);
        datagrams.filter(|frame| is_encrypted(frame) == is_inbound).map(|frame| &frame[42..]).collect()
    };
    // The packets leave as they came, so they have the keys of the two ends and not those of the relay. A repeated packet
    // may still be inside the relay.
    assert!(!payloads(false).is_empty() && payloads(false).is_subset(&payloads(true)), "{frames:02x?}");
}

fn a_port_at_home_is_published_on_the_server(cluster: &Cluster, end: Endpoint<'_>) {
    end.lab.ok(&["port", "add", end.container, "published=8080,target=80,mode=cluster"]);
    let (listener, client) = (end.socket(|| TcpListener::bind("0.0.0.0:80")), cluster.plug(20));
    let connect = || TcpStream::connect((address(0), 8080));
    let connected = eventually("the port is published", || Ok(inside(&netns(&client), connect)?));
    let (accepted, source) = listener.accept().unwrap();
    assert_eq!(source.ip(), IpAddr::V4(address(20)));
    stream((accepted, connected));
}

#[test]
fn traffic_returns_after_routers_relays_and_nodes_change() {
    let mut cluster = servers(2);
    let routers =
        [(10, 1), (11, 1), (12, 7)].map(|(index, subnet)| Router::new(&cluster, index, subnet, "random"));
    join_from_home(&mut cluster, [routers[0].add_host(10), routers[1].add_host(10)]);
    let sockets: Vec<UdpSocket> = containers(&cluster).iter().map(|end| end.udp(false)).collect();
    wait_for_traffic(&sockets, "the start");

    routers[0].reconnect(10);
    wait_for_traffic(&sockets, "a router's reboot");
    routers[1].reconnect(13);
    wait_for_traffic(&sockets, "a new public address");
    cluster.wait_until_settled();

    let used = wait_until("a relay is used", || relay(&cluster.labs[2], "host3"), |name| !name.is_empty());
    let used = usize::from(used == "host1");
    cluster.set_cable(used, false);
    wait_for_traffic(&sockets[2..], "the failure of a relay");
    // Without a quorum, the other relay passes on the key exchange.
    cluster.labs[3].kill9();
    cluster.labs[3].start();
    wait_for_traffic(&sockets[2..], "a restart");
    cluster.set_cable(used, true);
    wait_for_traffic(&sockets, "the return of the relay");

    // A laptop is suspended in one network, and resumes in another.
    cluster.labs[2].pause();
    routers[2].connect(&cluster.labs[2], 33);
    cluster.labs[2].resume();
    wait_for_traffic(&sockets, "a move");
    // It is switched off there, and boots beside the other node.
    assert_eq!(cluster.labs[2].term(), 0);
    routers[1].connect(&cluster.labs[2], 44);
    cluster.labs[2].start();
    wait_for_traffic(&sockets, "a start in another network");
    wait_until("neighbors talk directly", || relay(&cluster.labs[2], "host3"), String::is_empty);
    cluster.wait_until_settled();
    let end = |index: usize| Endpoint::new(&cluster.labs[index], NAMES[index], "blue");
    end(2).transfer(end(0), false, 2 << 20);
    wait_for_no_problem(&cluster.labs[2]);

    cluster.labs[0].ok(&["cluster", "snapshot", "save", "/tmp/snapshot"]);
    let laptop = &cluster.labs[2];
    laptop.ok(&["rm", "-f", "c2"]);
    laptop.ok_again(&["cluster", "leave"]);
    assert!(!cluster.labs[0].ok(&["node", "ls"]).contains("host2"));
    // A node that was behind NAT can take over from a lost server.
    std::fs::copy(cluster.labs[0].path("/tmp/snapshot"), laptop.path("/tmp/snapshot")).unwrap();
    laptop.ok(&["cluster", "snapshot", "restore", "/tmp/snapshot"]);
    laptop.ok(&["network", "inspect", "blue"]);
}

#[test]
fn neighbors_reach_each_other_after_a_restart_without_the_internet() {
    let mut cluster = servers(1);
    let router = Router::new(&cluster, 10, 1, "");
    join_from_home(&mut cluster, [router.add_host(10), router.add_host(11)]);
    let sockets: Vec<UdpSocket> = containers(&cluster).iter().map(|end| end.udp(false)).collect();
    wait_for_traffic(&sockets, "the start");
    cluster.set_cable(10, false);
    for index in [1, 2] {
        cluster.labs[index].kill9();
        cluster.labs[index].start();
        wait_for_traffic(&sockets[1..], "a restart");
    }
    cluster.set_cable(10, true);
    wait_for_traffic(&sockets, "the return of the internet");
    cluster.wait_until_settled();
}

#[test]
fn a_node_follows_its_address_unless_the_user_chose_it() {
    let cluster = hosts(3);
    cluster.labs[0].ok(&["cluster", "init"]);
    join(&cluster, 1, &["10.8.0.1"]);
    join(&cluster, 2, &["--advertise-addr=10.8.0.3", "10.8.0.1"]);
    let (one, two) = (&cluster.labs[0], &cluster.labs[1]);
    one.ok(&["network", "create", "-d", "overlay", "net"]);
    cluster.wait_until_settled();
    let (a, b) = (Endpoint::run(one, "a", "net"), Endpoint::run(two, "b", "net"));
    for index in [1, 2] {
        cluster.labs[index]
            .sh(&format!("ip -4 address flush dev u0; ip address add 10.8.0.5{index}/24 dev u0"));
    }
    let addresses = || one.ctl(&["node", "ls", "--format={{.Address}}"]).stdout;
    wait_until("the node moves", addresses, |shown| {
        shown == "10.8.0.1:7946\n10.8.0.51:7946\n10.8.0.3:7946\n"
    });
    one.wait_until_reaches("a", "b");
    b.transfer(a, false, 1 << 20);
    assert!(!cluster.labs[2].log().contains("has moved"));
}

#[test]
fn a_node_that_restored_a_snapshot_follows_its_address() {
    let cluster = hosts(3);
    let (one, two) = (&cluster.labs[0], &cluster.labs[1]);
    one.ok(&["cluster", "init", "--advertise-addr=10.8.0.1"]);
    one.ok(&["cluster", "snapshot", "save", "/tmp/snapshot"]);
    one.ok(&["cluster", "leave"]);
    one.ok(&["cluster", "snapshot", "restore", "/tmp/snapshot"]);
    (1..3).for_each(|index| join(&cluster, index, &["10.8.0.1"]));
    cluster.wait_until_settled();
    one.sh("ip -4 address flush dev u0; ip address add 10.8.0.50/24 dev u0");
    let addresses = || two.ctl(&["node", "ls", "--format={{.Address}}"]).stdout;
    wait_until("the node moves", addresses, |shown| shown.contains("10.8.0.50:7946"));
}

#[test]
fn a_node_keeps_its_address_while_its_vpn_is_down() {
    let cluster = servers(2);
    cluster.wait_until_settled();
    let node = &cluster.labs[1];
    node.sh("ip link add public up type veth peer name provider; ip link set provider up
             ip address add 198.51.100.2/24 dev public; ip route add default via 198.51.100.1; ip -4 address flush dev u0");
    wait_until("the node is cut off", || node.ctl(&["cluster", "health"]), |shown| shown.code != 0);
    // The node checks its address every second.
    sleep(Duration::from_secs(3));
    node.sh("ip address add 10.8.0.2/24 dev u0");
    cluster.wait_until_settled();
    assert!(!node.log().contains("has moved"));
}

#[test]
fn a_node_behind_nat_finds_a_server_that_has_moved() {
    let mut cluster = servers(1);
    let router = Router::new(&cluster, 10, 1, "");
    join_from_home(&mut cluster, [router.add_host(10)]);
    cluster.labs.iter_mut().for_each(|lab| assert_eq!(lab.term(), 0));
    cluster.labs[0].sh("ip -4 address flush dev u0; ip address add 10.8.0.50/24 dev u0");
    cluster.labs[0].start_with(&["--node-name=host0", "--listen=10.8.0.50"]);
    cluster.labs[1].start_with(&["--node-name=host1", "--cluster-store=raft://10.8.0.50"]);
    cluster.wait_until_settled();
    let ends = containers(&cluster);
    cluster.labs[1].wait_until_reaches("c1", "c0");
    ends[1].transfer(ends[0], false, 1 << 20);
}

mod with_users {
    vswitch_needs::needs!(Root);

    use vswitch_tests::rootless::User;

    use super::*;

    #[test]
    fn an_ordinary_user_joins_from_behind_a_router() {
        let cluster = servers(1);
        let router = Router::new(&cluster, 10, 1, "fully-random");
        let host = router.add_host(10);
        let user = User::new(&host);
        let socket = user.home("vswitchd.sock");
        let arguments = [format!("--data-dir={}", user.home("data")), format!("--socket={socket}")];
        let _daemon = user.starts_daemon(&socket, &[&arguments[0], &arguments[1], "--node-name=laptop"]);
        user.ok_at(&socket, &["cluster", "join", "--token", &cluster.token(), "10.8.0.1"]);
        user.ok_at(&socket, &["run", "-d", "--name=home", "--net=blue", "sleep", "100000"]);
        cluster.labs[0].run_idle("server", &["--net=blue"]);
        cluster.labs[0].wait_until_reaches("server", "home");
        user.ok_at(&socket, &["exec", "home", "busybox", "ping", "-c1", "-W30", "-s1390", "server"]);
    }
}
