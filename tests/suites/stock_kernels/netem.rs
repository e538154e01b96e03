//! Gives the same settings to vswitch and to the kernel's netem and CoDel, and compares what arrives.

use std::collections::BTreeSet;
use std::fs;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};
use vswitch_tests::Lab;
use vswitch_tests::netns::inside;

use crate::link_emulation::{RECEIVER, Wire};

/// Creates a veth pair between the namespaces `n1` and `n2`, with the addresses of a [`Wire`].
const VETH_PAIR: &str = "
ip netns add n1; ip netns add n2
ip link add eth1 netns n1 type veth peer eth1 netns n2 address 02:00:00:00:00:02
for n in 1 2; do
    ip netns exec n$n sysctl -qw net.ipv6.conf.all.disable_ipv6=1
    ip -n n$n address add 192.0.2.$n/24 dev eth1
    ip -n n$n link set eth1 up
done
ip -n n1 neighbor add 192.0.2.2 lladdr 02:00:00:00:00:02 dev eth1
";

const CODEL: &str = "tbf rate 4mbit burst 1100 limit 1000000; tc qdisc add dev eth1 parent 1:1 codel ecn";

#[derive(Clone, Copy)]
struct Traffic {
    count: u32,
    gap_us: u32,
    /// Size of the frames, including their headers.
    bytes: usize,
    supports_ecn: bool,
}

const STEADY: Traffic = Traffic { count: 1_500, gap_us: 1_000, bytes: 64, supports_ecn: false };

/// A quarter more than CoDel's bottleneck carries.
const EXCESS: Traffic = Traffic { count: 1_000, gap_us: 1_600, bytes: 1_000, supports_ecn: false };

/// The result of sending numbered frames.
struct Arrivals {
    sent: u32,
    numbers: Vec<u32>,
    marked: u32,
}

type Measure = (&'static str, fn(&Arrivals) -> u32);

const LOST: Measure = ("lost frames", |all| all.sent - BTreeSet::from_iter(&all.numbers).len() as u32);
const BURSTS: Measure =
    ("bursts", |all| all.numbers.windows(2).filter(|pair| pair[1] > pair[0] + 1).count() as u32);
const EXTRA: Measure = ("duplicates", |all| all.numbers.len() as u32 - all.sent);
const MARKED: Measure = ("marked frames", |all| all.marked);
const ARRIVED: Measure = ("frames", |all| all.numbers.len() as u32);
const REVERSALS: Measure =
    ("reversals", |all| all.numbers.windows(2).filter(|pair| pair[1] < pair[0]).count() as u32);
const DISPLACEMENT: Measure =
    ("displacement", |all| (0..).zip(&all.numbers).map(|(at, number)| number.abs_diff(at)).sum());

/// The flags of `impair set`, the same as a qdisc, the traffic, and what to compare.
type Case = (&'static str, &'static str, Traffic, &'static [Measure]);

const LOSS: Case = ("--loss=40%", "netem loss 40%", STEADY, &[LOST, BURSTS]);

const CASES: [Case; 8] = [
    LOSS,
    (
        "--loss=50% --loss-burst=4",
        "netem loss gemodel 25% 25%",
        Traffic { count: 2_500, ..STEADY },
        &[LOST, BURSTS],
    ),
    ("--duplicate=40%", "netem duplicate 40%", STEADY, &[EXTRA]),
    ("--delay=10ms --reorder=30%", "netem delay 10ms reorder 30%", STEADY, &[REVERSALS, DISPLACEMENT]),
    (
        "--delay=10ms --jitter=8ms --jitter-reorders",
        "netem delay 10ms 8ms",
        STEADY,
        &[REVERSALS, DISPLACEMENT],
    ),
    (
        "--delay=100ms --rate=1mbit --limit=40",
        "netem delay 100ms rate 1mbit limit 40",
        Traffic { count: 300, ..STEADY },
        &[ARRIVED],
    ),
    ("--rate=4mbit --codel", CODEL, EXCESS, &[LOST, MARKED]),
    ("--rate=4mbit --codel", CODEL, Traffic { supports_ecn: true, ..EXCESS }, &[LOST, MARKED]),
];

/// Sends numbered frames from one network namespace to the other.
fn send([from, to]: &[PathBuf; 2], traffic: Traffic) -> Arrivals {
    let marked = || {
        let table = inside(to, || fs::read_to_string("/proc/thread-self/net/netstat")).unwrap();
        let mut rows = table.lines().filter(|row| row.starts_with("IpExt:")).map(str::split_whitespace);
        let mut columns = rows.next().unwrap().zip(rows.next().unwrap());
        columns.find(|(name, _)| *name == "InCEPkts").unwrap().1.parse::<u32>().unwrap()
    };
    let (sender, receiver) = (
        inside(from, || UdpSocket::bind("0.0.0.0:0")).unwrap(),
        inside(to, || UdpSocket::bind(RECEIVER)).unwrap(),
    );
    setsockopt(&sender, sockopt::SndBufForce, &(16 << 20)).unwrap();
    setsockopt(&sender, sockopt::Ipv4Tos, &if traffic.supports_ecn { 2 } else { 0 }).unwrap();
    setsockopt(&receiver, sockopt::RcvBufForce, &(16 << 20)).unwrap();
    sender.connect(RECEIVER).unwrap();
    let (before, start, mut payload) = (marked(), Instant::now(), vec![0; traffic.bytes - 42]);
    for number in 0..traffic.count {
        sleep(
            (start + Duration::from_micros((number * traffic.gap_us).into()))
                .saturating_duration_since(Instant::now()),
        );
        payload[..4].copy_from_slice(&number.to_le_bytes());
        sender.send(&payload).unwrap();
    }
    receiver.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    let mut number = [0; 4];
    let numbers =
        std::iter::from_fn(|| receiver.recv(&mut number).ok().map(|_| u32::from_le_bytes(number))).collect();
    Arrivals { sent: traffic.count, numbers, marked: marked() - before }
}

pub fn loss_matches() {
    compare(&[LOSS]);
}

pub fn impairments_match() {
    compare(&CASES);
}

/// The guest's clock counts instructions, so the load of this machine changes nothing. The tolerance of a quarter is more than four
/// standard deviations of netem's random counts.
fn compare(cases: &[Case]) {
    let wire = Wire::new(Lab::with_ports("rootless"));
    wire.lab.sh(VETH_PAIR);
    let ours = ["clab-x-a", "clab-x-b"].map(|node| wire.lab.netns(node));
    let theirs = ["n1", "n2"].map(|name| wire.lab.path(format!("/run/netns/{name}")));
    let mut differences = Vec::new();
    for &(flags, qdisc, traffic, measures) in cases {
        wire.impair(&format!("{flags} --seed=1"));
        let script = format!(
            "tc qdisc delete dev eth1 root 2>/dev/null || true; tc qdisc add dev eth1 root handle 1: {qdisc}"
        );
        wire.lab.sh(&format!("ip netns exec n1 sh -ec '{script}'"));
        let (ours, theirs) = (send(&ours, traffic), send(&theirs, traffic));
        for (name, measure) in measures {
            let (ours, theirs) = (measure(&ours), measure(&theirs));
            let line = format!("{flags}: {ours} {name}, and {theirs} with the kernel");
            println!("{line}");
            differences.extend((ours.abs_diff(theirs) * 4 > ours).then_some(line));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}
