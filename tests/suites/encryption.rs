//! Encrypted overlay networks. The tests search the cables between the hosts for a marker that the containers exchange.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use vswitch_proto::api::ClusterFounded;
use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::checksum::Sum;
use vswitch_tests::cluster::{address, address_v6, daemon, join_request_to};
use vswitch_tests::cni::Pod;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::netns::inside;
use vswitch_tests::packet::{self, ETHERTYPE, Packet, holds};
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};
use vswitch_tests::{Cluster, Host, Lab};

use crate::behind_nat::add_behind_nat;
use crate::health::wait_for_problem;

with_each_interface!(no_kind_of_traffic_is_readable, only_authentic_packets_arrive,);

pub const MARKER: &[u8] = b"<attack at dawn>";
const PORT: u16 = 7946;

/// Packet sockets that see everything on the cables of the first two hosts.
struct Cables([Packet; 2]);

impl Cables {
    fn watch(cluster: &Cluster) -> Cables {
        Cables(["port0", "port1"].map(|port| Packet::open(&cluster.fabric().path("/proc/1/ns/net"), port)))
    }

    fn drain(&self) -> Vec<Vec<u8>> {
        self.0.iter().flat_map(Packet::drain).collect()
    }

    /// Checks the frames since the last call: some are encrypted packets, and none contains the marker.
    fn assert_secret(&self, what: &str) {
        let frames = self.drain();
        assert!(frames.iter().any(|frame| is_encrypted(frame)), "{what}: no encrypted packet was seen");
        assert!(!frames.iter().any(|frame| holds(frame, MARKER)), "{what}: the marker is readable");
    }

    /// Returns the key indexes in the packets from the first host to the second since the last call. No frame may contain the
    /// marker.
    fn key_indexes(&self) -> BTreeSet<Vec<u8>> {
        let frames = self.drain();
        assert!(!frames.iter().any(|frame| holds(frame, MARKER)), "the marker is readable");
        let is_wanted = |frame: &&Vec<u8>| is_encrypted(frame) && frame[26..34] == [10, 8, 0, 1, 10, 8, 0, 2];
        frames.iter().filter(is_wanted).map(|frame| frame[46..50].to_vec()).collect()
    }

    /// Waits until the first host sends to the second only with other keys than before `change`.
    fn wait_for_new_keys(&self, from: &UdpSocket, to: &UdpSocket, change: impl FnOnce()) {
        let key_indexes = || {
            deliver(from, to, 200);
            self.key_indexes()
        };
        let old = key_indexes();
        change();
        wait_until("the keys are replaced", key_indexes, |new| !new.is_empty() && new.is_disjoint(&old));
    }
}

/// Whether a frame is a UDP datagram over IPv4 to the port for encrypted packets.
pub fn is_encrypted(frame: &[u8]) -> bool {
    frame.len() > 42 && frame[12..14] == [8, 0] && frame[23] == 17 && frame[36..38] == PORT.to_be_bytes()
}

/// Creates a cluster whose hosts use these kinds of interface, with the encrypted network `blue` (VNI 5000).
fn cluster_of(ports: &[&str], arguments: &[&str]) -> Cluster {
    let mut cluster = Cluster::without_daemons();
    for (index, ports) in ports.iter().enumerate() {
        let lab = daemon(cluster.plug(index), index, &[&["--ports", ports], arguments].concat());
        cluster.labs.push(lab);
    }
    cluster.join_all();
    create(&cluster, &["-o", "encrypted", "-o", "vxlan.id=5000", "--ipv6", "blue"]);
    cluster
}

fn create(cluster: &Cluster, arguments: &[&str]) {
    cluster.labs[0].ok(&[&["network", "create", "-d", "overlay"], arguments].concat());
    cluster.wait_until_equal();
}

fn wait_for_health(lab: &Lab, text: &str) {
    let words = || lab.ctl(&["cluster", "health"]).stdout.split_whitespace().collect::<Vec<_>>().join(" ");
    wait_until(&format!("health says {text}"), words, |shown| shown.contains(text));
}

fn wait_for_drop(lab: &Lab, reason: &str) {
    wait_until(&format!("a packet is dropped as {reason}"), || lab.dropped(reason), |count| *count > 0);
}

/// Sends a datagram of markers until it arrives.
pub fn deliver(from: &UdpSocket, to: &UdpSocket, bytes: usize) {
    let payload: Vec<u8> = MARKER.iter().copied().cycle().take(bytes).collect();
    let mut buffer = [0; 2000];
    to.set_nonblocking(true).unwrap();
    while to.recv(&mut buffer).is_ok() {}
    to.set_nonblocking(false).unwrap();
    to.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    eventually(&format!("{bytes} bytes arrive"), || {
        from.send_to(&payload, to.local_addr()?)?;
        let length = to.recv(&mut buffer)?;
        ensure!(buffer[..length] == payload, "{length} other bytes arrived");
        Ok(())
    });
}

/// Sends markers over a TCP connection, and checks that they arrive.
pub fn stream((mut sender, mut receiver): (TcpStream, TcpStream)) {
    let markers = MARKER.repeat(30_000);
    let mut arrived = vec![0; markers.len()];
    receiver.set_read_timeout(Some(DEADLINE)).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| sender.write_all(&markers).unwrap());
        receiver.read_exact(&mut arrived).unwrap();
    });
    assert!(arrived == markers);
}

/// Sends a raw broadcast frame with the marker between two containers until it arrives.
fn broadcast(from: Endpoint<'_>, to: Endpoint<'_>) {
    let [sender, receiver] = [from, to].map(|end| Packet::open(&end.netns(), "eth0"));
    let frame = packet::frame(MacAddr::BROADCAST, MacAddr([2, 0, 0, 0, 9, 9]), ETHERTYPE, MARKER);
    eventually("the broadcast arrives", || {
        sender.send(&frame)?;
        ensure!(receiver.drain().contains(&frame), "it has not arrived");
        Ok(())
    });
}

fn host_socket(host: &Host, port: u16) -> UdpSocket {
    inside(&host.path("/proc/1/ns/net"), || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))).unwrap()
}

fn no_kind_of_traffic_is_readable(ports: &str) {
    let cluster = cluster_of(&[ports, ports], &[]);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    let cables = Cables::watch(&cluster);
    create(&cluster, &["-o", "encrypted=false", "clear"]);
    let (x, y) = (Endpoint::run(one, "x", "clear"), Endpoint::run(two, "y", "clear"));
    deliver(&x.udp(false), &y.udp(false), 100);
    assert!(cables.drain().iter().any(|frame| holds(frame, MARKER)), "the search finds unencrypted traffic");

    let a = Endpoint::run(one, "a", "blue");
    two.run_idle("b", &["--net=blue", "-p", "published=8080,target=80,mode=cluster"]);
    let b = Endpoint::new(two, "b", "blue");
    assert_eq!(one.exec_ok("a", &["cat", "/sys/class/net/eth0/mtu"]), "1418\n");
    assert_says(&two.ok(&["network", "inspect", "blue"]), &["\"encrypted\"", "\"MTU\": 1418"]);
    for (is_v6, header_bytes) in [(false, 28), (true, 48)] {
        deliver(&a.udp(is_v6), &b.udp(is_v6), 1418 - header_bytes);
        stream(b.connect(a, a.ip(is_v6)));
        cables.assert_secret("unicast");
    }
    broadcast(a, b);
    cables.assert_secret("broadcast");

    // The first host is its own client, so the only traffic on the cables is that between the nodes.
    let listener = b.socket(|| TcpListener::bind("0.0.0.0:80"));
    let connect = || TcpStream::connect((address(0), 8080));
    let client = eventually("the port is published", || Ok(inside(&one.path("/proc/1/ns/net"), connect)?));
    stream((client, listener.accept().unwrap().0));
    cables.assert_secret("a cluster-wide published port");

    create(&cluster, &["--wire", "-o", "encrypted", "wire"]);
    let (r1, r2) = (Endpoint::run(one, "r1", "wire"), Endpoint::run(two, "r2", "wire"));
    assert_eq!(two.exec_ok("r2", &["cat", "/sys/class/net/eth0/mtu"]), "1410\n");
    broadcast(r1, r2);
    broadcast(r2, r1);
    cables.assert_secret("a wire");

    a.transfer(b, false, 16 << 20);
    assert_says(&one.ok(&["trace", "a", "b"]), &["encrypted to", "host1", "delivered"]);
    wait_for_health(one, "Encryption: 1 of 1 peers");
    assert!(one.http("GET", "/metrics", "").body.contains("\nvswitch_encryption_established_peers 1\n"));
    for reason in ["tunnel_too_big", "not_authentic", "replayed", "wrong_encryption"] {
        assert_eq!((one.dropped(reason), two.dropped(reason)), (0, 0), "{reason}");
    }
}

fn only_authentic_packets_arrive(ports: &str) {
    let cluster = cluster_of(&[ports, ports], &[]);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    let (a, b) = (Endpoint::run(one, "a", "blue"), Endpoint::run(two, "b", "blue"));
    let (sender, receiver) = (a.udp(false), b.udp(false));
    let (cables, eth0) = (Cables::watch(&cluster), Packet::open(&b.netns(), "eth0"));
    deliver(&sender, &receiver, 777);
    let frames = cables.drain();
    let recorded = frames.iter().rfind(|frame| is_encrypted(frame) && frame.len() == 14 + 82 + 28 + 777);
    let mut recorded = recorded.expect("the datagram was on the cable")[42..].to_vec();
    // Once a later datagram has arrived, no repetition of the first is under way.
    deliver(&sender, &receiver, 1);
    eth0.drain();

    let node = host_socket(one, 0);
    node.send_to(&recorded, (address(1), PORT)).unwrap();
    wait_for_drop(two, "replayed");
    recorded[100] ^= 1;
    node.send_to(&recorded, (address(1), PORT)).unwrap();
    wait_for_drop(two, "not_authentic");
    // This frame has the addresses of two registered endpoints, which the fast path accepts in an unencrypted network.
    sender.send_to(b"a template", receiver.local_addr().unwrap()).unwrap();
    let mut seen = eth0.drain_until(b"a template");
    let template = seen.iter().find(|frame| holds(frame, b"a template")).unwrap();
    let clear = [&[8, 0, 0, 0, 0, 0x13, 0x88, 0], &template[..], MARKER].concat();
    node.send_to(&clear, (address(1), 4789)).unwrap();
    wait_for_drop(two, "wrong_encryption");
    deliver(&sender, &receiver, 1);
    seen.extend(eth0.drain());
    assert!(!seen.iter().any(|frame| holds(frame, MARKER)), "{seen:02x?}");

    for host in [0, 1] {
        sender.send_to(&recorded, (address(host), PORT)).unwrap();
    }
    wait_until("the gateway blocks the port", || one.dropped("egress_reserved"), |count| *count == 2);
}

/// Sets a flag when it is dropped, which also happens if the test fails.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn nothing_is_readable_while_the_cluster_changes() {
    let mut cluster = cluster_of(&["veth", "tap", "veth", "tap"], &[]);
    let cables = Cables::watch(&cluster);
    let [a, b, c] = [0, 1, 2].map(|n| Endpoint::run(&cluster.labs[n], &format!("c{n}"), "blue").udp(false));
    let check = |what: &str| {
        deliver(&a, &b, 200);
        deliver(&b, &a, 200);
        cables.assert_secret(what);
    };
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = SetOnDrop(&is_over);
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                for (from, to) in [(&a, &b), (&b, &c), (&c, &a), (&a, &c)] {
                    // Nothing listens on this port. Sending fails while an interface has no carrier.
                    _ = from.send_to(MARKER, (to.local_addr().unwrap().ip(), 9));
                }
                thread::sleep(Duration::from_millis(20));
            }
        });
        check("the start");
        wait_for_health(&cluster.labs[0], "Encryption: 3 of 3 peers");
        assert_eq!(cluster.labs[1].term(), 0);
        cluster.labs[1].start();
        check("a restart");
        cluster.wait_until_settled();
        cluster.labs[0].ok_again(&["cluster", "transfer-leader", "host2"]);
        check("a change of leader");

        cluster.labs.iter_mut().for_each(Lab::kill9);
        cluster.labs[0].start();
        cluster.labs[1].start();
        check("kill -9 and the loss of quorum");
        assert_eq!(cluster.labs[0].ctl(&["cluster", "status"]).code, 5, "there is no quorum");
        cluster.labs[2..].iter_mut().for_each(Lab::start);
        cluster.wait_until_settled();
        deliver(&c, &a, 200);

        // The removed node does not learn of its removal, and keeps sending with its keys.
        let (one, three) = (&cluster.labs[0], &cluster.labs[2]);
        filter_input(three, "meta l4proto tcp drop;");
        let before = one.dropped("no_key");
        one.ok_again(&["node", "rm", "--force", "--keep-tokens", "host2"]);
        wait_for_health(one, "Encryption: 2 of 2 peers");
        wait_until("its packets are dropped", || one.dropped("no_key"), |count| *count > before + 20);
        check("a removal");

        cables.wait_for_new_keys(&a, &b, || drop(one.ok(&["cluster", "ca", "rotate"])));
        check("a new certificate authority");
    });
}

/// Replaces the firewall rules for packets that arrive at a host.
pub fn filter_input(host: &Host, rules: &str) {
    let table = format!("table inet wall {{ chain in {{ type filter hook input priority 0; {rules} }}; }}");
    host.sh(&format!("nft 'add table inet wall; delete table inet wall; {table}'"));
}

#[test]
fn a_hundred_renewals_of_chacha20_keys_lose_no_packet() {
    // With several workers, one could stall under the load of other tests until its packets' keys are several renewals old.
    let mut cluster = cluster_of(&["tap", "veth"], &["--workers=1"]);
    assert_eq!(cluster.labs[1].term(), 0);
    cluster.labs[1].start_with_environment(&["VSWITCH_PRETEND_NO_AES=1", "VSWITCH_KEY_RENEWAL_MS=1"]);
    cluster.wait_until_settled();
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    cluster.labs.iter().for_each(|lab| lab.wait_for_log("exchanged ChaCha20-Poly1305 keys"));
    let (a, b) = (Endpoint::run(one, "a", "blue"), Endpoint::run(two, "b", "blue"));
    let sockets = [a.udp(false), b.udp(false)];
    deliver(&sockets[0], &sockets[1], 1);
    deliver(&sockets[1], &sockets[0], 1);
    let drops = || ["no_key", "not_authentic", "replayed"].map(|why| one.dropped(why) + two.dropped(why));
    let (before, cables, mut keys) = (drops(), Cables::watch(&cluster), BTreeSet::new());
    for round in 0_u32.. {
        let payload = |number: u8| [&round.to_be_bytes()[..], &[number], &MARKER.repeat(60)].concat();
        for (from, to) in [(&sockets[0], &sockets[1]), (&sockets[1], &sockets[0])] {
            (0..16).for_each(|number| _ = from.send_to(&payload(number), to.local_addr().unwrap()).unwrap());
            to.set_read_timeout(Some(DEADLINE)).unwrap();
            let (mut buffer, mut number) = ([0; 2000], 0);
            while number < 16 {
                let length = to.recv(&mut buffer).expect("no datagram is lost");
                // `deliver` may have sent its single byte more than once.
                if length > 1 {
                    assert_eq!(buffer[..length], payload(number), "after {} keys", keys.len());
                    number += 1;
                }
            }
        }
        keys.extend(cables.key_indexes());
        if keys.len() > 100 {
            break;
        }
        assert!(round < 100_000, "only {} keys were used", keys.len());
    }
    stream(b.connect(a, a.ip(false)));
    cables.assert_secret("TCP");
    assert_eq!(drops(), before);
}

#[test]
fn nothing_is_readable_while_control_messages_are_lost() {
    let mut cluster = cluster_of(&["veth", "tap"], &[]);
    let cables = Cables::watch(&cluster);
    let [a, b] = [0, 1].map(|n| Endpoint::run(&cluster.labs[n], &format!("c{n}"), "blue").udp(false));
    deliver(&a, &b, 200);
    deliver(&b, &a, 200);
    assert_eq!(cluster.labs[1].term(), 0);
    // The first host stops getting replies, but must not blame a firewall. Replies count for five seconds.
    thread::sleep(Duration::from_secs(5));
    let diagnosis = format!("{:?}", cluster.labs[0].ctl(&["doctor"]));
    assert!(diagnosis.contains("host1") && !diagnosis.contains("encrypted packets"), "{diagnosis}");

    let lose_markers = |two: &Lab, what: &str| {
        let before = two.dropped("no_key");
        let send = || {
            for (from, to) in [(&a, &b), (&b, &a)] {
                // Nothing listens on this port. Sending fails while an interface has no carrier.
                _ = from.send_to(MARKER, (to.local_addr().unwrap().ip(), 9));
            }
            two.dropped("no_key")
        };
        wait_until(&format!("{what}: frames are dropped"), send, |count| *count > before + 20);
        cables.assert_secret(what);
    };
    filter_input(&cluster.labs[1], "meta l4proto tcp drop;");
    cluster.labs[1].start_with_clock_ahead(0);
    let two = &cluster.labs[1];
    lose_markers(two, "lost key exchanges");
    let exchanges = two.log().matches("keys with node").count();
    filter_input(two, "udp dport 7946 drop;");
    let has_new_keys = |log: &String| log.matches("keys with node").count() > exchanges;
    wait_until("keys are exchanged", || two.log(), has_new_keys);
    lose_markers(two, "lost confirmations");
    filter_input(two, "th dport 7946 numgen random mod 3 == 0 drop;");
    deliver(&a, &b, 200);
    deliver(&b, &a, 200);
    cables.assert_secret("random loss");

    filter_input(two, "");
    cables.wait_for_new_keys(&a, &b, || drop(two.sh("touch /tmp/suspended")));
}

#[test]
fn an_occupied_or_blocked_port_is_reported_and_unencrypted_networks_keep_working() {
    let cluster = Cluster::joined(2);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    let (cables, other_program) = (Cables::watch(&cluster), host_socket(two, PORT));
    create(&cluster, &["-o", "encrypted", "blue"]);
    create(&cluster, &["clear"]);
    wait_for_problem(one, &["node host1", "UDP port 7946 on 10.8.0.2 is in use"]);
    let (a, b) = (Endpoint::run(one, "a", "blue").udp(false), Endpoint::run(two, "b", "blue").udp(false));
    Endpoint::run(one, "x", "clear").transfer(Endpoint::run(two, "y", "clear"), false, 1 << 16);
    a.send_to(MARKER, b.local_addr().unwrap()).unwrap();
    wait_for_drop(one, "no_key");
    assert_says(&one.ctl(&["trace", "a", "b"]).stdout, &["no_key"]);

    filter_input(two, "udp dport 7946 drop;");
    drop(other_program);
    let lost = ["encrypted packets to or from host1 are lost", "UDP port 7946"];
    wait_for_problem(one, &lost);
    wait_for_health(one, "Encryption: 0 of 1 peers");
    wait_until("doctor reports it", || one.ctl(&["doctor"]).stdout, |shown| shown.contains(lost[0]));
    filter_input(two, "");
    deliver(&a, &b, 200);
    cables.assert_secret("the faults");
    wait_until("doctor finds no fault", || one.ctl(&["doctor"]).stdout, |shown| !shown.contains("encrypted"));
}

#[test]
fn a_node_can_require_encryption() {
    let cluster = cluster_of(&["veth", "tap"], &["--require-encryption"]);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    Endpoint::run(one, "a", "blue").transfer(Endpoint::run(two, "b", "blue"), false, 1 << 20);
    // The VXLAN port is free.
    drop([one, two].map(|lab| host_socket(lab, 4789)));
    create(&cluster, &["clear"]);
    let refused = one.fails(&["network", "connect", "clear", "a"], 4);
    assert_says(&refused, &["clear is not encrypted", "--require-encryption"]);
    let remote =
        ["network", "create", "-d", "overlay", "-o", "encrypted", "-o", "vxlan.remote=10.8.0.9", "red"];
    assert_says(&one.fails(&remote, 2), &["vxlan.remote", "cannot decrypt"]);
    assert_says(&one.fails(&["network", "create", "-o", "encrypted", "red"], 2), &["encrypted"]);
    wait_for_health(one, "No problems.");
}

#[test]
fn cni_pods_get_an_encrypted_network_or_none() {
    let cluster = Cluster::joined(2);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    let config = json!({
        "cniVersion": "1.1.0", "name": "pods", "type": "vswitch", "driver": "overlay", "options": { "encrypted": "true" },
    });
    let [(client, _), (server, added)] = [(one, "client"), (two, "server")].map(|(lab, name)| {
        let pod = Pod { config: config.clone(), ..Pod::new(lab, name) };
        let added = pod.does(lab, "ADD");
        cluster.wait_until_equal();
        (pod, added)
    });
    assert_eq!(added["interfaces"][0]["mtu"], 1418);
    let ip = added["ips"][0]["address"].as_str().unwrap().split('/').next().unwrap();
    let bind =
        |lab: &Lab, pod: &Pod, ip: &str| inside(&lab.path(&pod.netns), || UdpSocket::bind((ip, 0))).unwrap();
    let cables = Cables::watch(&cluster);
    deliver(&bind(one, &client, "0.0.0.0"), &bind(two, &server, ip), 1418 - 28);
    cables.assert_secret("CNI");

    create(&cluster, &["clear"]);
    let refused = Pod { config, ..Pod::new(one, "third") }.with("name", json!("clear")).fails(one, "ADD", 7);
    assert_says(&refused, &["encrypted"]);
}

#[test]
fn packets_are_fitted_to_a_path_with_a_smaller_mtu() {
    // Without UDP offloads, the firewall sees each packet with its own length.
    let cluster = cluster_of(&["tap", "veth"], &["--no-udp-gso", "--no-udp-gro"]);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    for lab in &cluster.labs {
        filter_input(lab, "meta l4proto udp ip length > 1400 drop;");
    }
    let (a, b) = (Endpoint::run(one, "a", "blue"), Endpoint::run(two, "b", "blue"));
    // Large packets make the nodes measure the path again.
    a.transfer(b, false, 4 << 20);
    b.transfer(a, true, 4 << 20);
    for peer in ["host0", "host1"] {
        wait_for_health(one, &format!("only packets of up to 1400 bytes reach {peer}"));
    }
    assert_eq!((one.dropped("tunnel_too_big"), two.dropped("tunnel_too_big")), (0, 0));

    let eth0 = Packet::open(&a.netns(), "eth0");
    eth0.send(&signed_segment(a, b)).unwrap();
    let mtu = 1318_u16.to_be_bytes();
    let is_error = |frame: &Vec<u8>| frame[23] == 1 && frame[34..36] == [3, 4] && frame[40..42] == mtu;
    wait_until("the signed segment is refused", || eth0.drain(), |frames| frames.iter().any(is_error));
    // The ICMP error makes the sender fragment its next datagram.
    deliver(&b.udp(false), &a.udp(false), 1390);
    assert!(two.dropped("tunnel_too_big") > 0);
}

/// Builds a frame with a TCP segment that has an MD5 signature, in an IPv4 packet of 1,400 bytes.
fn signed_segment(from: Endpoint<'_>, to: Endpoint<'_>) -> Vec<u8> {
    let (IpAddr::V4(source), IpAddr::V4(destination)) = (from.ip(false), to.ip(false)) else {
        panic!("IPv4")
    };
    let mut ip =
        [&[0x45, 0, 5, 0x78, 0, 0, 0x40, 0, 64, 6, 0, 0][..], &source.octets(), &destination.octets()]
            .concat();
    let checksum = Sum::default().bytes(&ip).checksum();
    ip[10..12].copy_from_slice(&checksum.to_be_bytes());
    ip.extend([0, 179, 0, 179, 0, 0, 0, 1, 0, 0, 0, 1, 0xa0, 0x10, 1, 0, 0, 0, 0, 0, 1, 1, 19, 18]);
    ip.resize(1400, 0);
    let mac = |end: Endpoint<'_>| end.lab.port(end.container).mac;
    packet::frame(mac(to), mac(from), 0x0800, &ip)
}

#[test]
fn hosts_behind_a_nat_take_part() {
    let mut cluster = Cluster::with(1, &["--underlay-mtu=1460"]);
    let _nat = add_behind_nat(&mut cluster, &["--listen=0.0.0.0"]);
    cluster.join_all();
    create(&cluster, &["-o", "encrypted", "blue"]);
    let cables = Cables::watch(&cluster);
    let (a, b) = (Endpoint::run(&cluster.labs[0], "a", "blue"), Endpoint::run(&cluster.labs[1], "b", "blue"));
    deliver(&a.udp(false), &b.udp(false), 1378 - 28);
    stream(b.connect(a, a.ip(false)));
    cables.assert_secret("a NAT");
}

#[test]
fn packets_of_the_full_mtu_pass_between_ipv6_hosts() {
    let mut cluster = Cluster::without_daemons();
    for index in 0..2 {
        let listen = format!("--listen=[{}]:{}", address_v6(index), 7000 + index);
        let lab = Lab::with(cluster.plug(index), &[&listen, &format!("--node-name=host{index}")]);
        cluster.labs.push(lab);
    }
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    let founded: ClusterFounded = one.http("POST", "/v1/cluster/init", "{}").parsed();
    assert_eq!(founded.address.ip(), IpAddr::V6(address_v6(0)));
    cluster.join_by(1, &join_request_to(founded.address, &founded.token.0));
    create(&cluster, &["-o", "encrypted", "blue"]);
    let (a, b) = (Endpoint::run(one, "a", "blue"), Endpoint::run(two, "b", "blue"));
    assert_eq!(one.exec_ok("a", &["cat", "/sys/class/net/eth0/mtu"]), "1398\n");
    deliver(&a.udp(false), &b.udp(false), 1398 - 28);
    b.transfer(a, false, 1 << 20);
    assert_eq!(one.dropped("tunnel_too_big"), 0);
}

mod with_users {
    vswitch_needs::needs!(Root);

    use vswitch_tests::rootless::User;

    use super::*;

    #[test]
    fn rootless_daemons_encrypt() {
        let host = Host::new();
        let user = User::new(&host);
        let (_daemons, sockets) = user.starts_cluster(2);
        let loopback = Packet::open(&host.path("/proc/1/ns/net"), "lo");
        for (network, option, is_readable) in
            [("clear", "encrypted=false", true), ("blue", "encrypted", false)]
        {
            user.ok_at(&sockets[0], &["network", "create", "-d", "overlay", "-o", option, network]);
            for (n, socket) in sockets.iter().enumerate() {
                user.ok_at(socket, &["network", "inspect", network]);
                let (name, net) = (format!("--name={network}{n}"), format!("--net={network}"));
                user.ok_at(socket, &["run", "-d", &name, &net, "sleep", "100000"]);
            }
            loopback.drain();
            let script = format!("until busybox ping -c 1 -W 1 -p 5a {network}1; do sleep 0.1; done");
            user.ok_at(&sockets[0], &["exec", &format!("{network}0"), "sh", "-c", &script]);
            assert_eq!(
                loopback.drain().iter().any(|frame| holds(frame, &[0x5a; 32])),
                is_readable,
                "{network}"
            );
        }
    }
}
