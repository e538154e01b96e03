//! An overloading container harms only itself: the others lose nothing, and the counters show which one was
//! limited.
//!
//! `vswitch-perf fairness` measures how much slower the others become. These tests only require that each of
//! their exchanges completes, however long it takes.

use std::fmt::Debug;
use std::thread;

use anyhow::ensure;
use vswitch_proto::api::PortCounters;
use vswitch_tests::attack::{Attack, Attacker, Parties};
use vswitch_tests::client_attack::{ATTACK, ClientAttack, KINDS};
use vswitch_tests::wait::eventually;
use vswitch_tests::{Cluster, Endpoint, Lab};

/// Rate limit for broadcast, unknown unicast and multicast frames, and for requests to the gateway. It is low enough that any
/// machine can exceed it.
const STORM_LIMIT: &str = "--storm-limit=1000";

const ROUND_TRIPS: u32 = 200;
const TRANSFER_BYTES: usize = 4 << 20;

fn counters(endpoint: Endpoint<'_>) -> PortCounters {
    endpoint.lab.port(endpoint.container).counters
}

/// Exchanges datagrams one at a time, then transfers data over TCP. Nothing may be lost.
fn exchange(from: Endpoint<'_>, to: Endpoint<'_>, meanwhile: impl Debug) {
    let what = format!("{} to {} during {meanwhile:?}", from.container, to.container);
    let (client, server) = (from.udp(false), to.udp(false));
    client.connect(server.local_addr().expect("it is bound")).expect("there is a route");
    let answering = thread::spawn(move || {
        let mut buffer = [0; 64];
        for _ in 0..ROUND_TRIPS {
            let (bytes, asker) = server.recv_from(&mut buffer).expect("no query is lost");
            server.send_to(&buffer[..bytes], asker).expect("a response can be sent");
        }
    });
    for number in 0..ROUND_TRIPS {
        client.send(&number.to_be_bytes()).expect("a query can be sent");
        let mut answer = [0; 64];
        let bytes = client.recv(&mut answer).unwrap_or_else(|e| {
            panic!("{what}: {number} is lost: {e}; {:?} and {:?}", from.lab.stats(), to.lab.stats())
        });
        assert_eq!(answer[..bytes], number.to_be_bytes(), "{what}");
    }
    answering.join().expect("every query has a response");
    from.transfer(to, false, TRANSFER_BYTES);
}

/// Waits until the counters show that the attack is charged to the attacker and, if it has a rate limit, that the limit applies.
fn wait_until_charged(attacker: Endpoint<'_>, attack: Attack, crosses_hosts: bool) {
    let limit = match attack {
        Attack::Segments => Some("too_many_segments"),
        Attack::Broadcast | Attack::Multicast | Attack::UnknownUnicast => Some("storm_control"),
        Attack::Names | Attack::Arp | Attack::NeighborDiscovery => Some("gateway_limit"),
        Attack::Tcp | Attack::SegmentedUdp | Attack::SmallTcp | Attack::Datagrams => None,
    };
    // On the fast path, the kernel segments frames in the sender's own CPU time, so they cost no worker anything.
    let is_segmented_by_worker = crosses_hosts && attacker.lab.port(attacker.container).path != "fast";

    let before = counters(attacker);
    let dropped_before = limit.map(|reason| attacker.lab.dropped(reason));
    eventually(&format!("the counters show {attack:?}"), || {
        let now = counters(attacker);
        if let (Some(reason), Some(before)) = (limit, dropped_before) {
            ensure!(attacker.lab.dropped(reason) > before, "nothing is dropped as {reason}: {now:?}");
            return Ok(());
        }
        let (frames, outputs) = (now.rx_frames - before.rx_frames, now.rx_outputs - before.rx_outputs);
        ensure!(frames > 0 && outputs >= frames / 2, "{now:?}");
        if is_segmented_by_worker && attack != Attack::Datagrams {
            ensure!(outputs > 10 * frames, "each frame becomes many datagrams: {now:?}");
        }
        // Each frame of this attack costs more than one scheduling share. UDP frames do so only if several arrive at once.
        if is_segmented_by_worker && attack == Attack::SmallTcp {
            ensure!(now.rx_deferred > before.rx_deferred, "it is not held up: {now:?}");
        }
        Ok(())
    });
}

fn attack_all(
    attacker: Endpoint<'_>,
    target: Endpoint<'_>,
    pairs: &[(Endpoint<'_>, Endpoint<'_>)],
    crosses_hosts: bool,
) {
    let parties = Parties::of(attacker, target);
    for attack in Attack::ALL {
        let attacking = Attacker::start(attack, &parties, &attacker.netns(), &target.netns());
        wait_until_charged(attacker, attack, crosses_hosts);
        pairs.iter().for_each(|(from, to)| exchange(*from, *to, attack));
        drop(attacking);
    }
}

#[test]
fn others_on_the_host_lose_nothing() {
    let lab = Lab::with(vswitch_tests::Host::new(), &[STORM_LIMIT]);
    for (network, subnet, v6) in [("a", "10.1.0.0/24", "fd01::/64"), ("b", "10.2.0.0/24", "fd02::/64")] {
        lab.ok(&["network", "create", "--ipv6", "--subnet", subnet, "--subnet", v6, network]);
    }
    let place = |name, network| Endpoint::run(&lab, name, network);
    let [attacker, target] = ["a1", "a2"].map(|name| place(name, "a"));
    let neighbours = (place("a3", "a"), place("a4", "a"));
    let others = (place("b1", "b"), place("b2", "b"));
    attack_all(attacker, target, &[neighbours, others], false);
}

/// File descriptor limit of the daemon. It is low enough that an attack reaches the per-client limit.
const DESCRIPTORS: u32 = 256;

/// Number of calls by another client, which must all succeed.
const CALLS: u32 = 100;

#[test]
fn a_client_of_the_api_costs_containers_and_other_clients_nothing() {
    let lab = Lab::with_descriptors(DESCRIPTORS, &[]);
    lab.ok(&["network", "create", "b"]);
    lab.ok(&["run", "-d", "--name", "loud", "--net", "none", "yes"]);
    let others = (Endpoint::run(&lab, "b1", "b"), Endpoint::run(&lab, "b2", "b"));
    for kind in KINDS {
        let attack = ClientAttack::start(&lab, kind, "loud", ATTACK);
        exchange(others.0, others.1, kind);
        for _ in 0..CALLS {
            assert_eq!(lab.http("GET", "/v1/networks", "").status, 200, "{kind}");
        }
        lab.ok(&["network", "create", kind]);
        assert_eq!(lab.ok(&["run", "--rm", "--net", kind, "echo", "hello"]), "hello\n");
        if ["streams", "logs"].contains(&kind) {
            eventually("the client reaches its limit of streams", || {
                ensure!(attack.counts()?.refused > 0, "{:?}", attack.counts());
                Ok(())
            });
        }
    }
    assert!(lab.inspect("loud").state.running);
}

#[test]
fn others_on_both_hosts_lose_nothing() {
    attack_across_hosts(&[STORM_LIMIT]);
}

#[test]
fn others_on_both_hosts_lose_nothing_with_taps() {
    attack_across_hosts(&[STORM_LIMIT, "--ports=tap"]);
}

fn attack_across_hosts(arguments: &[&str]) {
    let cluster = Cluster::with(2, arguments);
    cluster.join_all();
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    for (network, subnet, v6) in [("a", "10.1.0.0/24", "fd01::/64"), ("b", "10.2.0.0/24", "fd02::/64")] {
        let create = ["network", "create", "-d", "overlay", "--ipv6", "--subnet", subnet, "--subnet", v6];
        one.ok(&[&create[..], &[network]].concat());
    }
    let place = Endpoint::run;
    let (attacker, target) = (place(one, "a1", "a"), place(two, "a2", "a"));
    let neighbours = (place(one, "a3", "a"), place(two, "a4", "a"));
    let others = (place(one, "b1", "b"), place(two, "b2", "b"));
    let here = (others.0, place(one, "b3", "b"));
    for (from, to) in [(attacker, target), neighbours, others] {
        from.lab.wait_until_reaches(from.container, &to.ip(false).to_string());
    }
    attack_all(attacker, target, &[neighbours, others, here], true);
}
