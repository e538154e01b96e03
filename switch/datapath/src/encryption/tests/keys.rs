//! Tests of the key exchange, its timers and path MTU discovery.

use std::time::Duration;

use vswitch_proto::id::NodeId;
use vswitch_proto::key_exchange::KeyOffer;

use super::super::PeerState::{Established, NoAnswer, NoKeys};
use super::super::keyring::CALLS_MAX;
use super::super::*;
use super::network::{Network, encrypt, local, member, origin, vtep};

fn established(size: u8, seed: u64) -> Network {
    let mut network = Network::new(size, Limits::default(), seed);
    network.run_ms(200);
    assert!(network.frames_pass());
    network
}

fn calls(actions: Vec<Action>) -> Vec<(NodeId, KeyOffer)> {
    let call =
        |action| if let Action::Call { node, request } = action { Some((node, request)) } else { None };
    actions.into_iter().filter_map(call).collect()
}

#[test]
fn nodes_agree_after_lost_repeated_and_simultaneous_calls_and_restarts() {
    for seed in 0..60 {
        let limits = Limits { renew_after: Duration::from_secs(7 + seed % 2 * 3600), ..Limits::default() };
        let mut network = Network::new(3, limits, seed);
        (network.fault_percent, network.delay_ms_max) = (5 + seed % 40, 1 + seed % 7 * 100);
        for _ in 0..150 {
            let node = 1 + network.below(3) as u8;
            match network.below(30) {
                0 | 1 => network.start(node),
                2 => _ = network.nodes.remove(&node),
                3 => _ = network.with(node, Keyring::drop_all),
                4 => _ = network.blocked.insert(node),
                5..8 => _ = network.blocked.remove(&node),
                _ => network.send_frames(),
            }
            let pause = 1 << network.below(12);
            network.run_ms(pause);
        }
        (network.fault_percent, network.delay_ms_max) = (0, 4);
        network.blocked.clear();
        for node in 1..=3 {
            if !network.nodes.contains_key(&node) {
                network.start(node);
            }
        }
        network.run_ms(150_000);
        // The agreement must outlast the removal of unused associations.
        for _ in 0..40 {
            assert!(network.frames_pass());
            assert_eq!(network.states(), [Established; 6]);
            network.run_ms(5000);
        }
    }
}

#[test]
fn a_hundred_renewals_lose_no_packet() {
    let by_age = Limits { renew_after: Duration::from_millis(200), ..Limits::default() };
    let by_bytes = Limits { renew_bytes: 4000, ..Limits::default() };
    for (seed, limits) in (0..6).zip([by_age, by_bytes].into_iter().cycle()) {
        let mut network = Network::new(2, limits, seed);
        network.delay_ms_max = 4 + 8 * seed;
        network.run_ms(300);
        let end = network.now + Duration::from_secs(200);
        while network.status(1)[0].exchanges < 110 {
            assert!(network.now < end, "the keys are not renewed");
            network.send_frames();
            network.run_ms(5);
        }
        network.run_ms(100);
        assert_eq!((network.missing.len(), &network.rejected[..]), (0, &[][..]));
    }
}

#[test]
fn simultaneous_calls_keep_working_and_an_hourly_renewal_takes_one_call() {
    for seed in 0..4 {
        let mut network = established(2, seed);
        for _ in 0..59 {
            network.run_ms(60_000);
            assert!(network.frames_pass());
        }
        assert_eq!(network.calls, 2);
        network.run_ms(62_000);
        let associations = |network: &Network| network.nodes[&1].keyring.associations(NodeId(2));
        assert_eq!(network.calls, 3);
        assert!(associations(&network) > 1, "the previous association still receives");
        network.run_ms(240_000);
        assert_eq!((network.calls, associations(&network)), (3, 1));
        assert!(network.frames_pass() && network.rejected.is_empty());
    }
}

#[test]
fn frames_pass_right_after_a_restart() {
    let mut network = established(3, 0);
    for downtime_ms in [0, 10, 100, 20_000, 27_000, 600_000, 0, 0, 0, 0, 0] {
        network.nodes.remove(&2);
        network.run_ms(downtime_ms);
        network.start(2);
        network.run_ms(20);
        assert!(network.frames_pass(), "after {downtime_ms} ms");
    }
}

#[test]
fn a_silent_peer_is_reported_and_called_with_backoff() {
    let mut network = Network::new(2, Limits { age_max: Duration::from_secs(120), ..Limits::default() }, 0);
    network.run_ms(200);
    network.nodes.remove(&2);
    network.run_ms(38_000);
    assert_eq!((network.states(), network.calls), (vec![Established], 2));
    network.run_ms(3000);
    assert_eq!(network.states(), [NoAnswer]);
    assert_eq!(network.status(1)[0].call_error.as_deref(), Some("connection refused"));
    network.run_ms(60_000);
    assert!((12..=14).contains(&network.calls), "{}", network.calls);
    network.run_ms(36_000);
    assert_eq!(network.states(), [NoKeys]);
}

#[test]
fn a_port_that_is_blocked_in_one_direction_is_reported_by_both_nodes() {
    for blocked in [1, 2] {
        let mut network = Network::new(2, Limits::default(), 0);
        network.blocked.insert(blocked);
        for _ in 0..60 {
            network.run_ms(1000);
            assert_eq!(network.states(), [NoAnswer; 2]);
        }
        assert!(network.nodes[&blocked].table.route(network.now, vtep(3 - blocked)).is_err());
        network.blocked.clear();
        network.send_frames();
        network.run_ms(6000);
        assert!(network.frames_pass());
        network.run_ms(1000);
        assert_eq!(network.states(), [Established; 2]);
    }
}

#[test]
fn removal_ends_the_associations_of_one_node_and_dropping_ends_all() {
    let mut network = established(3, 0);
    let packet_from =
        |network: &Network, node| encrypt(&network.nodes[&node].table, network.now, 1, 0, b"x").unwrap();
    let accepts = |network: &Network, mut packet: Vec<u8>| {
        network.nodes[&1]
            .table
            .decrypt(network.now, super::network::ANYWHERE, &mut packet, None, |_| (), |_, _, _| ())
            .is_some()
    };
    network.with(1, |keyring, now| keyring.configure(now, Some(local(1)), [member(2)]));
    assert_eq!([2, 3].map(|node| accepts(&network, packet_from(&network, node))), [true, false]);
    assert!(network.nodes[&1].table.route(network.now, vtep(3)).is_err());
    network.run_ms(45_000);
    assert_eq!(network.status(3)[0].call_error, Some(ExchangeError::UnknownNode.to_string()));

    let old = packet_from(&network, 2);
    network.with(1, Keyring::drop_all);
    assert!(network.nodes[&1].table.route(network.now, vtep(2)).is_err());
    network.run_ms(20);
    assert!(!accepts(&network, old) && accepts(&network, packet_from(&network, 2)));
}

#[test]
fn sixteen_calls_run_at_a_time_and_new_peers_go_first() {
    let (mut keyring, now) = (Keyring::new(SystemRandom::new(), Limits::default()), origin());
    let members = (2..40).map(|node| Member { is_wanted: node != 2, ..member(node) });
    keyring.configure(now, Some(local(1)), members);
    let first = calls(keyring.poll(now));
    assert!(first.iter().map(|(node, _)| node.0).eq((3..).take(CALLS_MAX)));
    assert!(calls(keyring.poll(now)).is_empty() && keyring.next_poll(now) > now);
    keyring.finish_call(now, first[0].0, &first[0].1, Err("refused".into()));
    let later = now + Duration::from_secs(1);
    assert!(calls(keyring.poll(later)).iter().map(|(node, _)| node.0).eq([19]));
}

#[test]
fn the_first_network_needs_one_call_for_each_pair() {
    const NODES: u8 = 12;
    let mut network = established(NODES, 0);
    network.calls = 0;
    for node in 1..=NODES {
        network.with(node, |keyring, now| {
            keyring.configure(now, None, []);
            keyring.pace_first_calls();
            keyring.configure(now, Some(local(node)), (1..=NODES).map(member));
        });
    }
    assert_eq!(network.calls, usize::from(NODES - 1), "each node has begun at most one call");

    // The turn of this pair would come last.
    network.send_frame(NODES, 1);
    network.run_ms(100);
    let frame = network.send_frame(NODES, 1);
    network.run_ms(20_000);
    assert!(!network.missing.contains(&frame), "a peer with traffic goes first");
    assert_eq!(network.calls, usize::from(NODES * (NODES - 1) / 2));
    assert!(network.frames_pass());
}

#[test]
fn late_repeated_and_invalid_answers_install_nothing() {
    let now = origin();
    let [mut one, mut two] = [1, 2].map(|node| {
        let mut keyring = Keyring::new(SystemRandom::new(), Limits::default());
        keyring.configure(now, Some(local(node)), [member(3 - node)]);
        keyring
    });
    let (node, abandoned) = calls(one.poll(now))[0];
    one.drop_all(now);
    let (_, request) = calls(one.poll(now))[0];
    one.finish_call(now, node, &abandoned, Ok(two.answer(now, NodeId(1), &abandoned).unwrap()));
    assert_eq!(one.associations(node), 0);
    let answer = two.answer(now, NodeId(1), &request).unwrap();
    (0..2).for_each(|_| one.finish_call(now, node, &request, Ok(answer)));
    assert_eq!(one.associations(node), 1);
    let low_order = KeyOffer { public_key: [0; 32], ..request };
    assert_eq!(two.answer(now, NodeId(1), &low_order), Err(ExchangeError::InvalidKey));
    assert_eq!(two.associations(NodeId(1)), 2);
}

#[test]
fn the_path_mtu_is_found_lowered_and_raised() {
    let inner_mtu =
        |network: &Network| network.nodes[&1].table.route(network.now, vtep(2)).unwrap().inner_mtu();
    for delay_ms_max in [2, 300] {
        let mut network = Network::new(2, Limits::default(), 0);
        (network.mtu, network.delay_ms_max, network.frame_bytes) = (1420, delay_ms_max, 1000);
        // A search takes about a dozen steps and a long confirmation, and each probe about one round trip.
        let search_ms = 5000 + 90 * delay_ms_max;
        network.run_ms(search_ms);
        assert_eq!((network.status(1)[0].path_mtu, inner_mtu(&network)), (Some(1420), Some(1338)));
        for (mtu, wait_ms) in [(1280, 12_000), (576, 12_000), (1499, 70_000), (1500, 70_000)] {
            let before = network.status(1)[0].path_mtu;
            let expected = (mtu < 1500).then_some(mtu);
            network.mtu = mtu as usize;
            for _ in 0..(wait_ms + search_ms) / 100 {
                network.send_frames();
                network.run_ms(100);
                assert!(
                    [before, expected].contains(&network.status(1)[0].path_mtu),
                    "no intermediate value is used"
                );
            }
            assert_eq!(inner_mtu(&network), expected.map(|mtu| mtu - 82));
        }
    }
}

#[test]
fn loss_and_outages_do_not_lower_the_mtu() {
    let mut network = established(2, 0);
    (network.fault_percent, network.frame_bytes) = (5, 1000);
    for second in 0..3000 {
        network.blocked = (second % 100 > 60).then_some(2).into_iter().collect();
        network.send_frames();
        network.run_ms(1000);
        assert_eq!(network.status(1)[0].path_mtu, None);
    }
}

#[test]
fn a_requested_check_gives_a_fresh_answer_and_mtu() {
    let mut network = established(2, 0);
    for mtu in [1400, 1450] {
        let asked = network.now;
        network.mtu = mtu as usize;
        network.with(1, |keyring, now| keyring.check_paths(now, |_| true));
        assert!(network.status(1)[0].is_checking);
        network.run_ms(4500);
        let status = &network.status(1)[0];
        assert!(!status.is_checking && status.answered_at > Some(asked));
        assert_eq!(status.path_mtu, Some(mtu));
    }
    let smaller = Local { underlay_mtu: 1450, ..local(1) };
    network.with(1, |keyring, now| keyring.configure(now, Some(smaller), [member(2)]));
    assert!(network.frames_pass());
    network.run_ms(1000);
    assert_eq!((network.status(1)[0].path_mtu, network.calls), (None, 2));
}
