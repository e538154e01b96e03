//! Overlay networks between joined hosts, from the user's point of view.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::ensure;
use vswitch_proto::api::{ClusterFounded, FdbEntry, FdbKind};
use vswitch_proto::id::MacAddr;
use vswitch_tests::cluster::{address, address_v6, join_request_to};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::impairment::assert_impairs;
use vswitch_tests::packet::{self, ETHERTYPE, Packet, Uncut, holds};
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Host, Lab, netns};

/// Port of VXLAN, as assigned by IANA.
const VXLAN_PORT: u16 = 4789;

/// Group and port of multicast DNS (RFC 6762).
const MULTICAST: (Ipv4Addr, u16) = (Ipv4Addr::new(224, 0, 0, 251), 5353);

#[test]
fn multicast_passes_between_hosts_and_impairments_hold_there() {
    let cluster = Cluster::joined(2);
    let (one, two) = cluster.start_pair();
    let [a, b]: [Ipv4Addr; 2] =
        [(one, "a"), (two, "b")].map(|(lab, name)| lab.address(name, "net").parse().unwrap());
    let sender = netns::inside(&one.netns("a"), || UdpSocket::bind((a, 0))).unwrap();
    let receiver = netns::inside(&two.netns("b"), || UdpSocket::bind(MULTICAST)).unwrap();
    receiver.join_multicast_v4(&MULTICAST.0, &b).unwrap();
    receiver.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    eventually("a datagram to the group arrives", || {
        sender.send_to(b"who is there?", MULTICAST)?;
        let mut buffer = [0; 64];
        let (bytes, from) = receiver.recv_from(&mut buffer)?;
        ensure!(
            (&buffer[..bytes], from) == (&b"who is there?"[..], sender.local_addr()?),
            "it is from {from}"
        );
        Ok(())
    });

    let there = b.to_string();
    let ping =
        |options: &[&str]| one.exec_ok("a", &[&["busybox", "ping"], options, &[there.as_str()]].concat());
    assert_impairs(one, "a:eth0", &ping);
}

#[test]
fn a_container_that_moves_takes_its_address_along() {
    let cluster = Cluster::joined(3);
    let [one, two, three] = &cluster.labs[..] else { panic!("there are three") };
    one.ok(&["network", "create", "-d", "overlay", "--subnet=10.9.0.0/24", "net"]);
    one.run_idle("watcher", &["--net=net"]);
    two.run_idle("service", &["--net=net", "--ip=10.9.0.77"]);
    cluster.wait_for_name(0, "watcher", "service");
    one.assert_reaches("watcher", "service");
    for (from, to) in [(two, three), (three, two)] {
        from.ok(&["rm", "-f", "service"]);
        to.run_idle_when_free("service", &["--net=net", "--ip=10.9.0.77"]);
        // Pings the address, so that the watcher has a neighbor entry for it.
        one.wait_until_reaches("watcher", "10.9.0.77");
    }
    let taken = one.fails(&["run", "-d", "--net=net", "--ip=10.9.0.77", "--name=thief", "--", "true"], 4);
    assert!(taken.contains("10.9.0.77") && taken.contains("service on node host1"), "{taken}");
    // The failed attempt has reserved nothing: the same name and another address are free.
    one.run_idle("thief", &["--net=net", "--ip=10.9.0.78"]);
}

#[test]
fn an_address_that_comes_back_with_another_mac_is_announced() {
    let cluster = Cluster::joined(2);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    one.ok(&[
        "network",
        "create",
        "-d",
        "overlay",
        "--ipv6",
        "--subnet=10.9.0.0/24",
        "--subnet=fd09::/64",
        "net",
    ]);
    one.run_idle("watcher", &["--net=net"]);
    let known = |address: &str| one.exec_ok("watcher", &["ip", "neighbor", "show", "to", address]);
    for (host, mac) in [(one, "02:00:00:00:00:01"), (two, "02:00:00:00:00:02"), (one, "02:00:00:00:00:03")] {
        let options = ["--net=net", "--ip=10.9.0.77", "--ip6=fd09::77", "--mac-address", mac];
        host.run_idle_when_free("service", &options);
        // The watcher does not resolve the address again, so it must be notified. The entry may be missing only in the first
        // round.
        for address in ["10.9.0.77", "fd09::77"] {
            let entry = || known(address);
            wait_until("the watcher knows the new MAC address", entry, |entry| {
                entry.is_empty() || entry.contains(mac)
            });
        }
        one.assert_reaches("watcher", "10.9.0.77");
        let ping = one.ping6("watcher", "fd09::77");
        assert_eq!(ping.received, 1, "{:?}", ping.output);
        assert!(known("10.9.0.77").contains(mac) && known("fd09::77").contains(mac));
        host.ok(&["rm", "-f", "service"]);
    }
}

#[test]
fn containers_connect_and_disconnect_while_they_run() {
    let cluster = Cluster::joined(2);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    one.ok(&["network", "create", "-d", "overlay", "net"]);
    one.run_idle("a", &[]);
    two.run_idle("b", &["--net=net"]);
    one.ok(&["network", "connect", "--ip=10.0.0.9", "--alias=db", "net", "a"]);
    cluster.wait_for_name(1, "b", "db.net");
    two.assert_reaches("b", "db");
    one.ok(&["stop", "-t", "0", "a"]);
    let hosts = || two.exec_ok("b", &["cat", "/etc/hosts"]);
    wait_until("the names of a stopped container are removed", hosts, |hosts| !hosts.contains("db.net"));
    // A stopped container does not hold an address.
    two.run_idle("c", &["--net=net", "--ip=10.0.0.9"]);
    assert_says(&one.fails(&["start", "a"], 4), &["10.0.0.9", "c on node host1"]);
    two.ok(&["rm", "-f", "c"]);
    // Other nodes learn of a container's removal a moment later.
    one.ok_again(&["start", "a"]);
    cluster.wait_for_name(1, "b", "db");
    two.wait_until_reaches("b", "db");
    one.ok(&["network", "disconnect", "net", "a"]);
    two.ok(&["network", "disconnect", "net", "b"]);
    two.ok_again(&["network", "rm", "net"]);
    assert_says(&one.fails(&["network", "connect", "net", "a"], 3), &["network net not found"]);
}

#[test]
fn a_host_alone_has_overlay_networks_too() {
    let cluster = Cluster::unjoined(2);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    one.ok(&["network", "create", "-d", "overlay", "-o", "vxlan.id=5000", "net"]);
    let error = one.fails(&["network", "create", "-d", "overlay", "-o", "vxlan.id=5000", "other"], 4);
    assert!(error.contains("5000") && error.contains("net"), "{error}");
    assert_says(&one.fails(&["network", "create", "net"], 4), &["net"]);
    one.run_idle("a", &["--net=net"]);
    one.run_idle("b", &["--net=net"]);
    one.assert_reaches("a", "b");
    // Creating the overlay network has founded a cluster with one node, which others can join.
    assert_says(&one.ok(&["cluster", "init"]), &["10.8.0.1:7946"]);
    two.ok(&["network", "create", "-d", "overlay", "mine"]);
    let token = cluster.token();
    let file = two.path("/tmp/token");
    std::fs::write(file, token).unwrap();
    let join = ["cluster", "join", "10.8.0.1:7946", "--token-file=/tmp/token"];
    assert_says(&two.fails(&join, 4), &["mine", "--discard"]);
    two.ok(&[&join[..], &["--discard"]].concat());
    two.run_idle("c", &["--net=net"]);
    two.wait_until_reaches("c", "b");
    two.fails(&["network", "inspect", "mine"], 3);
}

#[test]
fn nothing_is_answered_on_the_vxlan_port_without_a_cluster() {
    let cluster = Cluster::joined(2);
    let (one, _) = cluster.start_pair();
    cluster.wait_for_name(0, "a", "b");
    one.assert_reaches("a", "b");
    let stranger = cluster.plug(5);
    let before = one.dropped("unknown_vtep");
    // A VXLAN header with the VNI of the network, and a frame of zeros.
    let packet = [&[8, 0, 0, 0, 0, 0x10, 0, 0], &[0; 60][..]].concat();
    let namespace = stranger.path("/proc/1/ns/net");
    let sender = netns::inside(&namespace, || UdpSocket::bind("0.0.0.0:0").unwrap());
    sender.send_to(&packet, (address(0), VXLAN_PORT)).unwrap();
    wait_until(
        "packets from unknown hosts are counted",
        || one.dropped("unknown_vtep"),
        |now| *now == before + 1,
    );
}

/// A node receives VXLAN packets on all of its addresses, but the other nodes know only one of them.
#[test]
fn a_datagram_to_another_address_of_a_node_is_not_taken_for_a_frame() {
    let cluster = Cluster::joined(2);
    let (one, two) = cluster.start_pair();
    cluster.wait_for_name(0, "a", "b");
    let second = Ipv4Addr::new(10, 8, 0, 99);
    two.sh(&format!("ip address add {second}/24 dev u0"));

    let before = one.dropped("egress_reserved");
    let container = netns::inside(&one.netns("a"), || UdpSocket::bind("0.0.0.0:0").unwrap());
    for destination in [second, address(1)] {
        container.send_to(b"a frame, it says", (destination, VXLAN_PORT)).unwrap();
    }
    let now = || one.dropped("egress_reserved");
    wait_until("the container's datagrams do not leave its host", now, |now| *now == before + 2);

    // Other programs on a node can also send from the node's address.
    let eth0 = Packet::open(&two.netns("b"), "eth0");
    let node = |any: &str| netns::inside(&one.path("/proc/1/ns/net"), || UdpSocket::bind((any, 0)).unwrap());
    let send = |socket: &UdpSocket, to: IpAddr, text: &[u8]| {
        let frame = packet::frame(MacAddr::BROADCAST, MacAddr([2, 0, 0, 0, 9, 9]), ETHERTYPE, text);
        socket.send_to(&[&[8, 0, 0, 0, 0, 0x10, 0, 0], &frame[..]].concat(), (to, VXLAN_PORT)).unwrap();
    };
    // Resolve the neighbors first, so that no packet is delayed.
    one.sh(&format!("busybox ping -c 1 -W 30 {second} && busybox ping6 -c 1 -W 30 {}", address_v6(1)));
    send(&node("0.0.0.0"), second.into(), b"to the second address");
    send(&node("::"), address_v6(1).into(), b"by IPv6");
    send(&node("0.0.0.0"), address(1).into(), b"to the tunnel endpoint");
    let seen = eth0.drain_until(b"to the tunnel endpoint");
    for text in [&b"to the second address"[..], b"by IPv6"] {
        assert!(!seen.iter().any(|frame| holds(frame, text)), "{seen:02x?}");
    }
    // The workers' sockets are bound to one address, so this drop only occurs when the kernel receives VXLAN.
    if two.ok(&["info"]).contains("VXLAN Received By: the kernel") {
        assert_eq!(two.dropped("unknown_vtep"), 1);
    }
}

#[test]
fn hosts_are_joined_over_ipv6() {
    let mut cluster = Cluster::without_daemons();
    for index in 0..2 {
        let listen = format!("--listen=[{}]", address_v6(index));
        let lab = Lab::with(cluster.plug(index), &[&listen, &format!("--node-name=host{index}")]);
        cluster.labs.push(lab);
    }
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    let founded: ClusterFounded = one.http("POST", "/v1/cluster/init", "{}").parsed();
    cluster.join_by(1, &join_request_to(founded.address, &founded.token.0));
    two.ok(&["network", "create", "-d", "overlay", "--ipv6", "--subnet=fd09::/64", "net"]);
    one.run_idle("a", &["--net=net"]);
    two.run_idle("b", &["--net=net"]);
    cluster.wait_for_name(0, "a", "b");
    cluster.labs[0].assert_reaches("a", "b");
    let inside = &cluster.labs[1].inspect("b").network_settings.networks["net"];
    assert_eq!(cluster.labs[0].ping6("a", &inside.global_ipv6_address).received, 1);
    // The tunnel over IPv6 needs 20 bytes more than over IPv4.
    assert_eq!(cluster.labs[0].exec_ok("a", &["cat", "/sys/class/net/eth0/mtu"]), "1430\n");
}

/// Connects a machine with the kernel's vxlan device, whose address in the network is 10.9.0.200.
fn plug_kernel(cluster: &Cluster) -> Host {
    let kernel = cluster.plug(7);
    kernel.sh(&format!(
        "ip link add vxlan0 type vxlan id 5000 dstport {VXLAN_PORT} local {} remote {} dev u0
         ip address add 10.9.0.200/24 dev vxlan0
         ip link set vxlan0 up",
        address(7),
        address(0)
    ));
    kernel
}

#[test]
fn a_remote_that_is_not_ours_is_in_the_network() {
    let cluster = Cluster::with(1, &[]);
    let ours = &cluster.labs[0];
    let kernel = plug_kernel(&cluster);
    let remote = format!("vxlan.remote={}", address(7));
    let create = ["network", "create", "-d", "overlay", "--subnet=10.9.0.0/24", "-o", "vxlan.id=5000", "-o"];
    ours.ok(&[&create[..], &[&remote, "mixed"]].concat());
    ours.run_idle("a", &["--net=mixed"]);
    ours.assert_reaches("a", "10.9.0.200");
    let a = ours.address("a", "mixed");
    netns::set_neighbor_patience(&kernel.path("/proc/1/ns/net"), netns::PATIENT_NEIGHBOR_S);
    kernel.sh(&format!("busybox ping -c 1 -W 30 {a}"));
    // The kernel peer's MAC address was learned from the tunnel.
    let entries: Vec<FdbEntry> = ours.http("GET", "/v1/fdb?network=mixed", "").parsed();
    let learned: Vec<_> = entries.iter().filter(|e| e.kind == FdbKind::Learned).map(|e| e.vtep).collect();
    assert_eq!(learned, [Some(address(7).into())]);
}

/// Tags in front of a frame's EtherType: VLAN 5, and VLAN 7 in VLAN 6 (QinQ).
const TAGS: [&[u8]; 2] = [&[0x81, 0, 0, 5], &[0x88, 0xa8, 0, 6, 0x81, 0, 0, 7]];

/// Marks the end of the payload, so that its arrival is detected.
const END: &[u8] = b"<the end>";

fn tagged(destination: MacAddr, source: MacAddr, tags: &[u8], payload: &[u8]) -> Vec<u8> {
    let frame = [&destination.0[..], &source.0, tags, &ETHERTYPE.to_be_bytes(), payload].concat();
    [&frame[..], &vec![0; 60_usize.saturating_sub(frame.len())]].concat()
}

#[test]
fn tagged_frames_pass_between_our_hosts() {
    tagged_frames_pass("tap", true);
}

#[test]
fn tagged_frames_pass_tunnels_in_kernel() {
    vswitch_needs::Need::Root.require();
    // On this path, Linux 6.1 merges tagged segments but Linux 6.18 does not.
    tagged_frames_pass("veth", false);
}

fn tagged_frames_pass(ports: &str, must_merge: bool) {
    let cluster = Cluster::with(2, &["--ports", ports]);
    cluster.join_all();
    let (one, two) = cluster.start_pair();
    cluster.wait_for_name(0, "a", "b");
    one.assert_reaches("a", "b");
    let (a, b) = (one.mac("a", "net"), two.mac("b", "net"));
    let cable = Packet::open(&cluster.fabric().path("/proc/1/ns/net"), "port0");
    let receiver = Packet::open(&two.netns("b"), "eth0");
    for (tags, name) in TAGS.into_iter().zip(["vlan", "qinq"]) {
        for (destination, how) in [(b, "unicast"), (MacAddr::BROADCAST, "broadcast")] {
            let marker = format!("<{name} {how}>");
            let frame = tagged(destination, a, tags, marker.as_bytes());
            Packet::open(&one.netns("a"), "eth0").send(&frame).expect("it is sent");
            // A packet socket receives frames without their outer tag, but the cable carries all tags.
            receiver.drain_until(marker.as_bytes());
            assert!(
                cable.drain_until(marker.as_bytes()).iter().any(|packet| holds(packet, &frame)),
                "{marker}"
            );
        }
        let sender = Packet::open(&one.netns("a"), "eth0");
        sender.expect_vnet_headers();
        let uncut = Uncut { tags, is_ipv6: false, is_udp: false, segment_bytes: 1000 };
        let payload = [&[7; 20_000][..], END].concat();
        sender.send(&uncut.frame(b, a, &payload)).expect("it is sent");
        let arrived = receiver.drain_until(END);
        let inner_tag = &tags[4..];
        let sevens: usize = arrived.iter().flatten().filter(|&&byte| byte == 7).count();
        let has_tag = inner_tag.is_empty() || arrived.iter().any(|frame| holds(frame, inner_tag));
        assert!(sevens >= 20_000 && has_tag, "{name}: {sevens} bytes in {} frames", arrived.len());
    }
    assert_eq!([one, two].map(|lab| lab.dropped("inner_vlan")), [0, 0]);
    // Frames may arrive before they are counted.
    eventually("segments are sent together, and merged by the receiver", || {
        let [sent, received] = [one, two].map(|lab| lab.stats().tunnel);
        ensure!(sent.segmented_sends > 0, "{sent:?}");
        ensure!(received.coalesced_frames > 0 || !must_merge, "{received:?}");
        Ok(())
    });
    // A tagged frame with the container's full MTU does not fit into the underlay, and is counted as dropped.
    let longest = tagged(b, a, TAGS[0], &[7; 1450]);
    Packet::open(&one.netns("a"), "eth0").send(&longest).expect("it is sent");
    wait_until("frames that do not fit are counted", || one.dropped("tunnel_too_big"), |count| *count > 0);
}

#[test]
fn tagged_frames_pass_to_other_tunnel_endpoints_if_the_network_says_so() {
    for is_allowed in [false, true] {
        let cluster = Cluster::with(1, &[]);
        let ours = &cluster.labs[0];
        let kernel = plug_kernel(&cluster);
        let remote = format!("vxlan.remote={}", address(7));
        let create = ["network", "create", "-d", "overlay", "--subnet=10.9.0.0/24", "-o", "vxlan.id=5000"];
        let vlan = format!("vxlan.inner-vlan={is_allowed}");
        ours.ok(&[&create[..], &["-o", &remote, "-o", &vlan, "mixed"]].concat());
        ours.run_idle("a", &["--net=mixed"]);
        ours.assert_reaches("a", "10.9.0.200");
        let (a, other) = (ours.mac("a", "mixed"), MacAddr([2, 0, 0, 0, 0, 9]));
        let here = Packet::open(&ours.netns("a"), "eth0");
        let there = Packet::open(&kernel.path("/proc/1/ns/net"), "vxlan0");
        for tags in TAGS {
            let before = ours.dropped("inner_vlan");
            let out = tagged(MacAddr::BROADCAST, a, tags, b"<outwards>");
            here.send(&out).expect("it is sent");
            there.send(&tagged(a, other, tags, b"<inwards>")).expect("it is sent");
            if is_allowed {
                there.drain_until(b"<outwards>");
                here.drain_until(b"<inwards>");
                assert_eq!(ours.dropped("inner_vlan"), 0);
            } else {
                let now = || ours.dropped("inner_vlan") - before;
                wait_until("both frames are counted", now, |now| *now == 2);
            }
        }
    }
}

#[test]
fn many_containers_start_and_end_at_once_on_all_hosts() {
    const EACH: usize = 8;
    let cluster = Cluster::joined(3);
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "net"]);
    let everywhere = |work: &(dyn Fn(&Lab, &str) + Sync)| {
        std::thread::scope(|scope| {
            for (index, lab) in cluster.labs.iter().enumerate() {
                for number in 0..EACH {
                    scope.spawn(move || work(lab, &format!("c{index}-{number}")));
                }
            }
        });
    };
    everywhere(&|lab, name| {
        lab.run_idle(name, &["--net=net"]);
    });
    eventually("all are known", || {
        let network = cluster.labs[1].inspect_network("net");
        let addresses: HashSet<_> = network.containers.values().map(|c| &c.ipv4_address).collect();
        ensure!((network.containers.len(), addresses.len()) == (3 * EACH, 3 * EACH), "{network:?}");
        Ok(())
    });
    for host in 0..3 {
        for other in 0..3 {
            cluster.wait_for_name(host, &format!("c{host}-0"), &format!("c{other}-{}", EACH - 1));
        }
    }
    cluster.labs[0].wait_until_reaches("c0-0", "c2-7");
    everywhere(&|lab, name| {
        lab.ok(&["rm", "-f", name]);
    });
    cluster.labs[2].ok_again(&["network", "rm", "net"]);
    cluster.wait_until_equal();
}
