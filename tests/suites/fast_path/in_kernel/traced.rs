//! Compares the path that `trace` predicts for frames between two hosts with what the kernel and the workers really do. While the
//! sender's daemon is paused, only frames on the fast path leave its containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use anyhow::ensure;
use etherparse::PacketBuilder;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use vswitch_proto::api::Trace;
use vswitch_proto::id::MacAddr;
use vswitch_tests::packet::{ETHERTYPE, Packet, frame};
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Lab};

/// Total number of frames sent from both hosts.
const FRAMES: u16 = 200;

/// Networks, each with an option.
const NETWORKS: [(&str, &str); 3] = [
    ("open", "vswitch.port-security=registered"),
    ("apart", "vswitch.isolate=on"),
    ("strict", "vswitch.port-security=strict"),
];

/// Containers on each host: name prefix, network and rate limit.
const CONTAINERS: [[&str; 3]; 4] = [
    ["free", "open", "--rate=0"],
    ["limited", "open", "--rate=1gbit"],
    ["apart", "apart", "--rate=0"],
    ["strict", "strict", "--rate=0"],
];

/// A MAC address that no container has or sends from.
const NOBODY: MacAddr = MacAddr([6, 0, 0, 0, 0, 9]);

struct Station {
    host: usize,
    name: String,
    network: &'static str,
    mac: MacAddr,
    ip: Ipv4Addr,
    socket: Packet,
}

impl Station {
    fn run(lab: &Lab, host: usize, [name, network, rate]: [&'static str; 3]) -> Station {
        let name = format!("{name}{host}");
        lab.run_idle(&name, &["--net", network, rate]);
        Station {
            host,
            network,
            mac: lab.mac(&name, network),
            ip: lab.address(&name, network).parse().unwrap(),
            socket: Packet::open(&lab.netns(&name), "eth0"),
            name,
        }
    }
}

/// A frame, with the outcome that `trace` predicts for it.
#[derive(Debug)]
struct Traced {
    from: usize,
    frame: Vec<u8>,
    is_fast: bool,
    receivers: BTreeSet<usize>,
    /// Host that drops the frame, and the reason.
    drop: Option<(usize, String)>,
}

/// Builds a random frame that causes no reply, usually with the sender's own addresses. `number` makes the frame unique.
fn random_frame(random: &mut StdRng, number: u16, sender: &Station, members: &[Station]) -> Vec<u8> {
    let neighbors: Vec<&Station> = members.iter().filter(|member| member.network == sender.network).collect();
    let [receiver, other] = [(); 2].map(|()| neighbors[random.random_range(0..neighbors.len())]);
    let to = match random.random_range(0..10) {
        0 => MacAddr::BROADCAST,
        1 => NOBODY,
        _ => receiver.mac,
    };
    let from = match random.random_range(0..10) {
        0 => other.mac,
        1 => MacAddr([6, 0, 0, 0, 0, sender.host as u8]),
        _ => sender.mac,
    };
    let source = if random.random_ratio(1, 10) { other.ip } else { sender.ip };
    let payload = [&number.to_be_bytes()[..], &[7; 40]].concat();
    if random.random_ratio(1, 4) {
        return frame(to, from, ETHERTYPE, &payload);
    }
    let packet = PacketBuilder::ethernet2(from.0, to.0).ipv4(source.octets(), receiver.ip.octets(), 64);
    let mut frame = Vec::new();
    packet.icmpv4_echo_reply(7, number).write(&mut frame, &payload).unwrap();
    frame
}

fn trace(lab: &Lab, from: usize, frame: Vec<u8>, members: &[Station]) -> Traced {
    let sender = &members[from];
    let digits: Vec<String> = frame.iter().map(|byte| format!("{byte:02x}")).collect();
    let path = format!("/v1/trace?from={}&frame={}", sender.name, digits.concat());
    let verdict = |trace: &Trace| trace.steps.last().unwrap().result.clone();
    let ask = || lab.http("GET", &path, "").parsed::<Trace>();
    let told = wait_until("both hosts tell", ask, |trace| !verdict(trace).starts_with("unknown: "));
    let verdict = verdict(&told);
    let gets = |index: usize| match verdict.strip_prefix("delivered to ") {
        Some(interface) => interface == format!("eth0 of {}", members[index].name),
        None => {
            let is_for_all = verdict.starts_with("flooded to ");
            is_for_all && index != from && members[index].network == sender.network
        }
    };
    let receivers: BTreeSet<usize> = (0..members.len()).filter(|index| gets(*index)).collect();
    assert_eq!(receivers.is_empty(), told.drop.is_some(), "{told:?}");
    let is_fast = told.steps.iter().any(|step| step.step == "path" && step.result.starts_with("fast"));
    let host = usize::from(told.steps.last().unwrap().node.as_str() == "host1");
    Traced { from, frame, is_fast, receivers, drop: told.drop.map(|drop| (host, drop.reason)) }
}

/// Waits until exactly the frames selected by `is_there` have arrived where their traces predict. `seen` holds the frames that
/// have arrived so far, each with its receiver.
fn wait_for(
    all: &[Traced],
    members: &[Station],
    seen: &mut BTreeSet<(usize, usize)>,
    is_there: impl Fn(&Traced) -> bool,
) {
    let arrived = all.iter().enumerate().filter(|(_, traced)| is_there(traced));
    let expected: BTreeSet<(usize, usize)> =
        arrived.flat_map(|(number, traced)| traced.receivers.iter().map(move |to| (number, *to))).collect();
    eventually("the frames arrive", || {
        for (to, member) in members.iter().enumerate() {
            for frame in member.socket.drain() {
                // Ignore frames that the container's kernel sends on its own.
                if let Some(number) = all.iter().position(|traced| traced.frame == frame) {
                    assert!(seen.insert((number, to)), "{} gets this twice: {:?}", member.name, all[number]);
                }
            }
        }
        let wrong = seen.symmetric_difference(&expected).next();
        let wrong = wrong.map(|(number, to)| (&members[*to].name, &all[*number]));
        ensure!(wrong.is_none(), "{wrong:?}");
        Ok(())
    });
}

fn drops(cluster: &Cluster) -> Vec<BTreeMap<String, u64>> {
    cluster.labs.iter().map(|lab| lab.stats().drops).collect()
}

#[test]
fn frames_between_hosts_take_the_way_that_a_trace_tells() {
    let seed = std::env::var("PROPTEST_RNG_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(rand::random::<u64>);
    println!("seed {seed}");
    let random = &mut StdRng::seed_from_u64(seed);
    let cluster = Cluster::with(2, &["--ports", "veth"]);
    cluster.join_all();
    for (network, option) in NETWORKS {
        cluster.labs[0].ok(&["network", "create", "-d", "overlay", "-o", option, network]);
    }
    cluster.wait_until_equal();
    let mut members = Vec::new();
    for (host, lab) in cluster.labs.iter().enumerate() {
        members.extend(CONTAINERS.map(|container| Station::run(lab, host, container)));
    }
    cluster.wait_until_equal();
    let verify = || cluster.labs[0].ctl(&["verify"]);
    wait_until("all tables are up to date", verify, |verified| verified.code == 0);

    let traced = |number| {
        let from = random.random_range(0..members.len());
        let frame = random_frame(random, number, &members[from], &members);
        trace(&cluster.labs[members[from].host], from, frame, &members)
    };
    let all: Vec<Traced> = (0..FRAMES).map(traced).collect();
    let is_delivered = |is_fast| all.iter().any(|t| t.is_fast == is_fast && !t.receivers.is_empty());
    assert!(is_delivered(true) && is_delivered(false) && all.iter().any(|traced| traced.drop.is_some()));

    let host_of = |traced: &Traced| members[traced.from].host;
    let (mut seen, mut counted) = (BTreeSet::new(), drops(&cluster));
    for (host, lab) in cluster.labs.iter().enumerate() {
        lab.pause();
        // Send the slow-path frames first. If the kernel wrongly forwarded one, it would arrive before the fast-path frames.
        for is_fast in [false, true] {
            let next = all.iter().filter(|traced| host_of(traced) == host && traced.is_fast == is_fast);
            next.for_each(|traced| members[traced.from].socket.send(&traced.frame).unwrap());
        }
        let is_there = |t: &Traced| host_of(t) < host || host_of(t) == host && t.is_fast;
        wait_for(&all, &members, &mut seen, is_there);
        lab.resume();
        wait_for(&all, &members, &mut seen, |traced| host_of(traced) <= host);
    }
    for (host, reason) in all.iter().filter_map(|traced| traced.drop.as_ref()) {
        *counted[*host].get_mut(reason).unwrap() += 1;
    }
    wait_until("all drops are counted, and no others", || drops(&cluster), |drops| *drops == counted);
}
