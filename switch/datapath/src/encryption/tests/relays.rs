//! Tests of relays between any two nodes, and of the pairs that rest while they are idle.

use vswitch_proto::id::NodeId;

use super::network::{Network, local, member};
use crate::encryption::{Limits, Local};

fn settled(servers: u8, routers: &[usize], seed: u64) -> Network {
    let mut network = Network::with_homes(servers, routers, Limits::default(), seed);
    network.run_ms(60_000);
    network
}

fn relay(network: &Network, from: u8, to: u8) -> Option<u64> {
    network.status(from).iter().find(|peer| peer.node.0 == u64::from(to))?.relay.map(|relay| relay.0)
}

fn talk(network: &mut Network, seconds: usize) {
    for _ in 0..seconds {
        network.send_frames();
        network.run_ms(1000);
    }
}

#[test]
fn nodes_talk_through_a_common_relay_and_directly_whenever_they_can() {
    for seed in 0..16 {
        // The nodes 1 to 3 are relays, and 6 and 7 are homes.
        let mut network = settled(5, &[0, 1], seed);
        let pairs: Vec<(u8, u8)> = (1..=7)
            .flat_map(|from| (1..=7).map(move |to| (from, to)))
            .filter(|(from, to)| from != to)
            .collect();
        for step in 0..5 {
            let percent = 10 * network.below(5);
            network.cut = pairs.iter().copied().filter(|_| network.below(100) < percent).collect();
            if network.below(2) == 0 {
                let node = 1 + network.below(7) as u8;
                network.start(node);
            }
            let idle_ms = network.below(2) * network.below(400_000);
            network.run_ms(idle_ms);
            talk(&mut network, 60);
            for &(from, to) in &pairs {
                let frame = network.send_frame(from, to);
                network.run_ms(20);
                let case = format!("step {step}: {from} to {to} with {:?}", network.cut);
                assert!(!network.can_call(from, to) || !network.missing.contains(&frame), "{case}");
                assert!(!network.is_direct(from, to) || relay(&network, from, to).is_none(), "{case}");
            }
        }
    }
}

#[test]
fn the_nearest_relay_is_used() {
    let mut network = settled(3, &[0, 1], 0);
    for (distances_ms, nearest) in
        [([150, 5, 40], 2), ([5, 150, 40], 1), ([6, 5, 40], 1), ([150, 150, 40], 3)]
    {
        network.distances_ms = (1..).zip(distances_ms).collect();
        talk(&mut network, 30);
        assert_eq!([relay(&network, 4, 5), relay(&network, 5, 4)], [Some(nearest); 2], "{distances_ms:?}");
    }
}

#[test]
fn an_idle_home_pays_little_for_nodes_that_are_not_relays() {
    let megabytes = |servers: u8| {
        let mut network = settled(servers, &[1], 0);
        network.run_ms(600_000);
        network.bytes.clear();
        network.run_ms(2 * 3_600_000);
        network.bytes[&(servers + 1)] * 12 * 30 / 1_000_000
    };
    let (few, more) = (megabytes(3), megabytes(7));
    assert!(more <= few + 4, "{few} MB a month among 3 servers, and {more} MB among 7");
}

#[test]
fn no_frame_is_lost_when_a_dormant_pair_wakes_up() {
    for seed in 0..2 {
        let mut network = settled(4, &[1, 0], seed);
        for idle_s in [5, 12, 29, 31, 151, 3700, 7500] {
            network.run_ms(idle_s * 1000);
            network.missing.clear();
            talk(&mut network, 5);
            assert!(network.missing.is_empty(), "after {idle_s} s");
            assert_eq!([relay(&network, 4, 5), relay(&network, 5, 4)], [None; 2], "after {idle_s} s");
        }
    }
}

#[test]
fn a_home_stays_reachable_while_all_relays_are_down() {
    let mut network = settled(4, &[1], 0);
    network.nodes.retain(|node, _| *node > 3);
    for idle_s in [100, 45, 600] {
        network.run_ms(idle_s * 1000);
        let frame = network.send_frame(4, 5);
        network.run_ms(20);
        assert!(!network.missing.contains(&frame), "after {idle_s} s");
    }
}

#[test]
fn a_relay_serves_a_private_machine_whose_packets_pass_a_gateway() {
    let mut network = Network::with_homes(2, &[1], Limits::default(), 0);
    (network.masqueraded, network.cut) = ([2].into(), [(3, 2)].into());
    network.run_ms(60_000);
    assert!(network.frames_pass());
}

#[test]
fn frames_in_one_direction_open_the_direct_path() {
    let mut network = settled(4, &[1], 0);
    network.run_ms(100_000);
    assert!(relay(&network, 4, 5).is_some());
    for _ in 0..60 {
        network.send_frame(4, 5);
        network.run_ms(1000);
    }
    assert_eq!((relay(&network, 4, 5), network.missing.len()), (None, 0));
}

#[test]
fn a_dormant_pair_notices_that_it_has_no_relay_in_common() {
    for cut in [[(5, 1), (5, 2), (5, 3)], [(5, 1), (4, 2), (4, 3)]] {
        let mut network = settled(4, &[1], 0);
        network.run_ms(100_000);
        network.cut = cut.into();
        network.run_ms(90_000);
        let frame = network.send_frame(4, 5);
        network.run_ms(20);
        assert!(!network.missing.contains(&frame), "{cut:?}");
    }
}

#[test]
fn nothing_is_forwarded_by_a_home_or_to_the_address_of_another_member() {
    let mut network = settled(4, &[0], 0);
    let forwards = |network: &Network, relay: u8, receiver| {
        network.nodes[&relay].table.relayed.target(local(3).address, NodeId(receiver)).is_some()
    };
    assert!(forwards(&network, 1, 4) && forwards(&network, 4, 1) && !forwards(&network, 5, 1));

    for claimed in [1, 2] {
        network.blocked.insert(4);
        let lying = Local { address: local(claimed).address, ..local(4) };
        network.with(4, |keyring, now| keyring.configure(now, Some(lying), (1..=4).map(member)));
        network.run_ms(30_000);
        assert!(!forwards(&network, 1, 4) && forwards(&network, 1, 2), "with the address of node {claimed}");
    }
}
