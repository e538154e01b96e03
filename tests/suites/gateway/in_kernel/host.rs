//! How the host's traffic shaping, firewall and conntrack interact with offloaded connections.

use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::Value;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{SERVER, SILENT};
use vswitch_tests::pattern::Pattern;
use vswitch_tests::wait::{eventually, wait_until};

use super::{exchange_some, flows, pair, path_to, paths, reason_to, site};
use crate::gateway::crowds::begin;
use crate::gateway::datagrams_in_kernel::counted;
use crate::gateway::load::repeated;
use crate::gateway::site::{Site, exchange, patient};

/// Qdiscs that limit outbound traffic to 40 Mbit/s. Not every kernel has both.
const SHAPERS: [&str; 2] = [
    "tc qdisc add dev w0 root tbf rate 40mbit burst 32kb latency 100ms",
    "tc qdisc add dev w0 root handle 1: htb default 1
     tc class add dev w0 parent 1: classid 1:1 htb rate 40mbit burst 32kb",
];

/// Returns the number of bytes sent through the host's qdisc, and the number of packets that it delayed.
fn shaped(site: &Site) -> [u64; 2] {
    let text = site.lab.sh("tc -s -j qdisc show dev w0 root");
    let found: Value = serde_json::from_str(&text).unwrap();
    ["bytes", "overlimits"].map(|field| found[0][field].as_u64().unwrap_or_else(|| panic!("{field}: {text}")))
}

#[test]
fn an_upload_obeys_the_shaping_of_the_hosts_interface() {
    const BYTES: usize = 4 << 20;
    // The payload alone takes 0.84 s at that rate.
    const SHORTEST: Duration = Duration::from_millis(800);
    let site = site();
    if !SHAPERS.iter().any(|shaper| site.lab.run(&["sh", "-ec", shaper]).code == 0) {
        vswitch_needs::Need::Missing("a qdisc that limits the rate").check();
        return;
    }
    for server in SERVER {
        let (path, inner, outer) = pair(&site, server);
        assert_eq!(path, "kernel");
        let before = shaped(&site);
        let began = Instant::now();
        thread::scope(|scope| {
            scope.spawn(|| Pattern(3).send(&mut &inner, BYTES).unwrap());
            Pattern(3).receive(&mut &outer, BYTES).unwrap();
        });
        assert!(began.elapsed() >= SHORTEST, "{server}: {:?}", began.elapsed());
        let after = shaped(&site);
        assert!(after[0] >= before[0] + BYTES as u64, "{server}: {before:?} {after:?}");
        assert!(after[1] > before[1], "{server}: {before:?} {after:?}");
    }
}

/// Netfilter hooks, each with the field that holds the server's port 7003 in the packets at that hook.
const HOOKS: [(&str, &str); 5] = [
    ("output", "dport"),
    ("postrouting", "dport"),
    ("prerouting", "sport"),
    ("input", "sport"),
    ("forward", "sport"),
];

#[test]
fn the_hosts_firewall_sees_only_the_first_packet() {
    let site = site();
    site.lab.sh("nft add table ip t");
    for (hook, port) in HOOKS {
        site.lab.sh(&format!(
            "nft 'add chain ip t {hook} {{ type filter hook {hook} priority 0; }}'
             nft add rule ip t {hook} tcp {port} 7003 counter"
        ));
    }
    let seen = || HOOKS.map(|(hook, _)| counted(&site, &format!("ip t {hook}")));
    let listener = site.outside.listen((SERVER[0], 7003));
    let to = listener.local_addr().unwrap();
    let inner = site.connect("c", to).unwrap();
    let outer = patient(listener.accept().unwrap().0);
    assert_eq!(path_to(&site, to), "kernel");
    let first = seen();
    // The container may have retransmitted its SYN.
    assert!(first[0] > 0 && first == [first[0], first[0], 0, 0, 0], "{first:?}");
    exchange(&inner, &outer, 1 << 20);
    assert_eq!(seen(), first);
}

/// Python script that flushes all IPv4 conntrack entries on the host.
const FORGET: &str = "import socket,struct
s=socket.socket(socket.AF_NETLINK,socket.SOCK_RAW,12)
s.send(struct.pack('=IHHIII',20,0x102,5,0,0,2))
s.recv(100)";

/// Python script that fills the conntrack table with entries that cannot be evicted.
const FILL: &str = r"import socket,struct
def attribute(kind,*parts):
    value=b''.join(parts)
    return struct.pack('=HH',len(value)+4,kind)+value+bytes(-len(value)%4)
def ends(kind,source,destination):
    addresses=attribute(0x8001,attribute(1,source),attribute(2,destination))
    ports=attribute(0x8002,attribute(1,b'\x11'),attribute(2,b'\0\1'),attribute(3,b'\0\2'))
    return attribute(0x8000|kind,addresses,ports)
far=bytes([192,0,2,99])
status=attribute(3,struct.pack('>I',14))
timeout=attribute(7,struct.pack('>I',600))
body=bytes([2,0,0,0])+ends(1,b'NEAR',far)+ends(2,far,b'NEAR')+status+timeout
entry=struct.pack('=IHHII',len(body)+16,0x100,0x401,0,0)+body
s=socket.socket(socket.AF_NETLINK,socket.SOCK_RAW,12)
most=int(open('/proc/sys/net/netfilter/nf_conntrack_max').read())
for first in range(0,most,400):
    many=range(first,first+400)
    s.send(b''.join(entry.replace(b'NEAR',struct.pack('>I',(11<<24)+at)) for at in many))";

/// Simulates a router with a full conntrack table. To the sender of a SYN, that looks the same as a rule that drops it.
#[test]
fn a_connection_waits_for_room_in_the_hosts_connection_tracking() {
    let site = site();
    // Without such a rule, the host does not track connections.
    site.lab.sh("nft add table ip t
        nft 'add chain ip t o { type filter hook output priority 0; }'
        nft add rule ip t o ct state established accept");
    let run = |script: &str| {
        let done = site.lab.run(&["python3", "-c", script]);
        assert_eq!(done.code, 0, "{done:?}");
    };
    [FORGET, FILL].into_iter().for_each(run);
    let listener = site.outside.listen((SERVER[0], 0));
    let (netns, to) = (site.lab.netns("c"), listener.local_addr().unwrap());
    let before = repeated(&netns);
    thread::scope(|scope| {
        let waiting = scope.spawn(|| inside(&netns, || TcpStream::connect(to)));
        wait_until("the first packet is sent again", || repeated(&netns), |count| *count > before);
        run(FORGET);
        let inner = patient(waiting.join().unwrap().expect("the container was told nothing"));
        exchange_some(&inner, &patient(listener.accept().unwrap().0));
    });
    assert_eq!(path_to(&site, to), "kernel");
}

/// Script that applies DNAT to a service address only for the host's own sockets, as the eBPF programs of Cilium and Calico do.
/// It matches on the TTL, which is one lower for packets from a container.
const ONLY_FOR_SOCKETS: &str = "nft add table ip t
    nft 'add chain ip t o { type nat hook output priority -100; }'
    nft add rule ip t o ip daddr 203.0.113.202 tcp dport 7001 ip ttl 64 dnat to 203.0.113.80:7000";

#[test]
fn a_service_that_answers_only_sockets_is_left_to_them() {
    let site = site();
    site.lab.sh(ONLY_FOR_SOCKETS);
    let listener = site.outside.listen((SERVER[0], 7000));
    let (netns, service) = (site.lab.netns("c"), SocketAddr::new(SILENT[0], 7001));
    let connect = || {
        let inner = site.connect("c", service).unwrap();
        let outer = patient(listener.accept().unwrap().0);
        assert_eq!(
            (&*path_to(&site, service), &*reason_to(&site, service)),
            ("socket", "first packet unanswered")
        );
        exchange_some(&inner, &outer);
    };
    connect();
    let before = repeated(&netns);
    (0..3).for_each(|_| connect());
    assert_eq!(repeated(&netns), before, "later connections wait, too");
    // If a socket cannot reach the destination either, later connections are offloaded again.
    let silent = SocketAddr::new(SILENT[0], 7002);
    let has = |path: &str| flows(&site).iter().any(|flow| flow.remote == Some(silent) && flow.path == path);
    let _attempt = inside(&netns, || begin(silent));
    wait_until("a socket tries it", || has("socket"), |has| *has);
    eventually("the kernel tries it again", || {
        let _attempt = inside(&netns, || begin(silent));
        ensure!(has("kernel"), "{:?}", flows(&site));
        Ok(())
    });
}

#[test]
fn a_lost_first_packet_does_not_make_a_connection_a_socket() {
    let site = site();
    let listener = site.outside.listen((SERVER[0], 0));
    let (netns, to) = (site.lab.netns("c"), listener.local_addr().unwrap());
    let first = site.connect("c", to).unwrap();
    exchange_some(&first, &patient(listener.accept().unwrap().0));
    site.outside.set_cut(true);
    let before = repeated(&netns);
    thread::scope(|scope| {
        let waiting = scope.spawn(|| inside(&netns, || TcpStream::connect(to)));
        wait_until("the first packet is sent again", || repeated(&netns), |count| *count > before);
        site.outside.set_cut(false);
        let inner = patient(waiting.join().unwrap().unwrap());
        exchange_some(&inner, &patient(listener.accept().unwrap().0));
        assert!(paths(&site).iter().all(|path| path == "kernel"), "{:?}", flows(&site));
    });
}
