//! Networks with a parent interface that span the nodes of a cluster.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

use anyhow::ensure;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use vswitch_tests::Lab;
use vswitch_tests::cluster::{PORT, address};
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::lan::{Lan, ROUTER, assert_multicast_arrives_once, exchange, netns};
use vswitch_tests::netns::inside;
use vswitch_tests::packet::{Packet, holds};
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};

use super::{RANGE, create, interfaces, packet, refuses, wait_for_doctor};

/// Starts a container on each of the two nodes, and checks that they reach each other, both hosts and the router.
fn connect(lan: &Lan) -> [Endpoint<'_>; 2] {
    lan.cluster.wait_until_equal();
    let ends = [(0, "a"), (1, "b")].map(|(index, name)| Endpoint::run(lan.host(index), name, "lan"));
    lan.host(0).wait_until_reaches("a", "b");
    for end in ends {
        for other in
            [netns(lan.router()), netns(lan.host(0)), netns(lan.host(1)), ends[0].netns(), ends[1].netns()]
        {
            exchange(&other, &end.netns(), end.ip(false));
        }
        exchange(&end.netns(), &netns(lan.router()), ROUTER.into());
        end.lab.ok(&["verify"]);
    }
    let mut members = ends.map(|end| (end.netns(), end.ip(false))).to_vec();
    members.extend([0, 1].map(|index| (netns(lan.host(index)), address(index).into())));
    members.push((netns(lan.router()), ROUTER.into()));
    assert_multicast_arrives_once(&members);
    ends
}

#[test]
fn a_macvlan_network_has_one_address_space_in_the_cluster() {
    let mut lan = Lan::new();
    (0..2).for_each(|_| lan.add_host(&[]));
    lan.cluster.join_all();
    lan.router().sh("ip address add 10.8.0.192/24 dev bridge0");
    let state = || [0, 1].map(|index| interfaces(lan.host(index), "u0"));
    let before = state();
    for addresses in [&RANGE[..], &[]] {
        let cable = Packet::open(&netns(lan.router()), "port0");
        create(lan.host(0), &[addresses, &["--scope=swarm", "-o", "parent=u0", "lan"]].concat());
        let [a, b] = connect(&lan);
        assert_eq!(lan.host(1).exec_ok("b", &["cat", "/sys/class/net/eth0/mtu"]), "1500\n");
        refuses(
            lan.host(1),
            &format!("run -d --net lan --ip {} sleep 1000", a.ip(false)),
            &a.ip(false).to_string(),
        );
        if addresses.is_empty() {
            lan.wait_for_lease(&["b", &b.ip(false).to_string()], true);
        } else {
            assert_eq!([a, b].map(|end| end.ip(false).to_string()), ["10.8.0.193", "10.8.0.194"]);
            let claim = [&a.lab.mac("a", "lan").0[..], &[10, 8, 0, 192]].concat();
            assert!(
                !cable.drain().iter().any(|frame| holds(frame, &claim)),
                "an occupied address was announced"
            );
        }
        [a, b].iter().for_each(|end| drop(end.lab.ok(&["rm", "-f", end.container])));
        lan.host(0).ok_again(&["network", "rm", "lan"]);
        wait_until("both parents are restored", state, |now| *now == before);
    }
}

#[test]
fn no_lan_is_connected_twice() {
    let mut lan = Lan::new();
    (0..2).for_each(|_| lan.add_host(&[]));
    lan.cluster.join_all();
    let other = lan.cluster.status(0).leader_name.unwrap();
    let bridged = format!("-d overlay {} -o parent=u0 -o vswitch.parent.node={other} lan", RANGE.join(" "));
    refuses(lan.host(1 - lan.cluster.leader(0)), &format!("network create {bridged}"), "vswitch.parent.node");

    // The node that creates the second network does not know the first.
    create(lan.host(1), &[RANGE[0], RANGE[1], "-o", "parent=u0", "local"]);
    create(lan.host(0), &[RANGE[0], "--ip-range=10.8.0.208/28", "--scope=swarm", "-o", "parent=u0", "lan"]);
    lan.cluster.wait_until_equal();
    let b = Endpoint::run(lan.host(1), "b", "local");
    lan.host(1).run_idle("cut-off", &["--net=lan"]);
    wait_for_doctor(lan.host(1), &["network lan is not connected", "network local already uses u0"], true);
    let a = Endpoint::run(lan.host(0), "a", "lan");
    let members = [a, b].map(|end| (end.netns(), end.ip(false)));
    assert_multicast_arrives_once(&[&members[..], &[(netns(lan.router()), ROUTER.into())]].concat());
}

#[test]
fn an_overlay_network_is_bridged_at_one_node() {
    let mut lan = Lan::new();
    lan.add_host(&[]);
    // The other node needs neither the fast path nor a parent interface.
    lan.add_host(&["--ports", "tap"]);
    lan.cluster.join_all();
    lan.host(0).ok(&["network", "create", "-d", "overlay", RANGE[0], RANGE[1], "-o", "parent=u0", "lan"]);
    let [a, b] = connect(&lan);
    assert!(!lan.host(1).sh("ip link").contains("PROMISC"));

    // Replies to a client on the LAN would leave through the container's own interface there, whichever network comes first.
    lan.host(0).ok_again(&["network", "create", "-d", "overlay", "blue"]);
    assert_published_everywhere(&lan, ["--net=lan", "--net=blue"]);
    assert_published_everywhere(&lan, ["--net=blue", "--net=lan"]);

    // The node with the parent forwards frames even if it has no container, and checks those of other nodes.
    a.lab.ok(&["rm", "-f", "a"]);
    exchange(&netns(lan.router()), &b.netns(), b.ip(false));
    lan.host(0).sh("ip address add 10.8.0.66/24 dev u0");
    refuses(lan.host(0), "run -d --net lan --ip 10.8.0.1 sleep 1000", "this host");
    let (socket, router) = (Packet::open(&b.netns(), "eth0"), Packet::open(&netns(lan.router()), "port0"));
    let mac = b.lab.mac("b", "lan");
    eventually("the host's new address is protected", || {
        socket.send(&packet(mac, [10, 8, 0, 66].into(), 9, b"<new>"))?;
        ensure!(lan.host(0).dropped("guard_lan") > 0);
        Ok(())
    });
    socket.send(&packet(mac, address(0), 4789, b"<forbidden>")).unwrap();
    socket.send(&packet(mac, [10, 8, 0, 77].into(), 9, b"<last>")).unwrap();
    assert!(!router.drain_until(b"<last>").iter().any(|frame| holds(frame, b"<forbidden>")));
}

#[test]
fn a_node_with_the_same_name_replaces_the_bridging_node() {
    let mut lan = Lan::new();
    (0..2).for_each(|_| lan.add_host(&[]));
    lan.cluster.join_all();
    let before = interfaces(lan.host(1), "u0");
    lan.host(1).ok(&["network", "create", "-d", "overlay", RANGE[0], RANGE[1], "-o", "parent=u0", "lan"]);
    lan.cluster.wait_until_equal();
    let a = Endpoint::run(lan.host(0), "a", "lan");
    exchange(&netns(lan.router()), &a.netns(), a.ip(false));

    lan.host(1).ok_again(&["cluster", "leave"]);
    wait_for_doctor(lan.host(0), &["node host1 has left the cluster"], true);
    wait_until("the parent is restored", || interfaces(lan.host(1), "u0"), |now| *now == before);

    let listen = format!("--listen={}:{PORT}", address(2));
    let replacement = Lab::with(lan.plug(2), &[&listen, "--node-name=host1"]);
    replacement.ok_again(&[
        "cluster",
        "join",
        "--token",
        &lan.cluster.token(),
        &format!("{}:{PORT}", address(0)),
    ]);
    exchange(&netns(lan.router()), &a.netns(), a.ip(false));
    wait_for_doctor(lan.host(0), &["not connected to its LAN"], false);
}

/// Checks that a port that both nodes publish for a container on the first node answers the router, which is on the LAN.
fn assert_published_everywhere(lan: &Lan, networks: [&str; 2]) {
    let lab = lan.host(0);
    lab.run_idle("web", &[networks[0], networks[1], "-p", "published=8080,target=80,mode=cluster"]);
    let listener = inside(&lab.netns("web"), || TcpListener::bind("0.0.0.0:80")).expect("the port is free");
    for to in [0, 1].map(|index| SocketAddr::from((address(index), 8080))) {
        let dial = || TcpStream::connect_timeout(&to, DEADLINE);
        let mut client = eventually(&format!("{to} listens"), || Ok(inside(&netns(lan.router()), dial)?));
        client.set_read_timeout(Some(DEADLINE)).expect("it is not zero");
        set_socket_timeout(&listener, Timeout::Recv, Some(DEADLINE)).expect("it is a socket");
        let (mut server, _) = listener.accept().unwrap_or_else(|error| panic!("{networks:?}, {to}: {error}"));
        server.write_all(b"!").expect("it is connected");
        client.read_exact(&mut [0]).expect("the answer arrives");
    }
    lab.ok(&["rm", "-f", "web"]);
}
