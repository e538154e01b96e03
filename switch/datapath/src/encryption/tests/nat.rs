//! Tests of nodes behind NAT: which paths they find, what that costs, and whom a relay serves.

use std::net::SocketAddr;
use std::time::Duration;

use vswitch_proto::id::NodeId;
use vswitch_proto::wire::encrypted::{Header, KeyIndex, Lane, mark_relayed};

use super::network::{Network, origin};
use crate::encryption::activity::Pace;
use crate::encryption::reach::{Reach, Ways};
use crate::encryption::{KeyTable, Keyring, Limits, PeerState, Target};

fn address(host: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, host], 7946))
}

#[test]
fn a_new_source_address_is_used_only_after_it_has_answered() {
    let ways = Ways {
        peer: NodeId(2),
        is_peer_behind_nat: true,
        is_behind_nat: false,
        is_sparse: false,
        is_peer_relay: false,
        relays: &[],
    };
    let (mut reach, mut now, mut used) = (Reach::new(origin()), origin(), None);
    let mut replies = Vec::new();
    // The third address replaces the first, whose reply must not count for it.
    for source in [1, 2, 3].map(address) {
        reach.update(now, ways, Pace::Idle, address(99), Some(source));
        let requests = reach.poll(now, Pace::Idle, &replies);
        assert_eq!(reach.target().map(|target| target.address), used);
        let &(_, sequence) = requests.iter().find(|(target, _)| target.address == source).unwrap();
        replies.push((sequence, now));
        reach.poll(now, Pace::Idle, &replies);
        used = Some(source);
        assert_eq!(reach.target().map(|target| target.address), used);
        now += Duration::from_secs(1);
    }
}

#[test]
fn a_relay_forwards_only_between_members() {
    let mut table = KeyTable::new(Some(NodeId(1)));
    [2, 3]
        .into_iter()
        .for_each(|host| table.relayed.insert(NodeId(host.into()), Target::plain(address(host))));
    let header = Header { index: KeyIndex(7), lane: Lane::of_flow(0), more: 0, counter: 0 };
    for (from, to, is_relayed) in [(2, 3, true), (3, 2, true), (9, 3, false), (2, 9, false), (2, 2, false)] {
        let mut packet = [&header.to_bytes()[..], &[0x55; 100]].concat();
        mark_relayed(&mut packet, NodeId(u8::into(to)));
        let (expected, mut sent, mut rejected) = ((address(to), packet.clone()), None, 0);
        let send = |target: Target, bytes: &[u8], _| sent = Some((target.address, bytes.to_vec()));
        assert!(table.decrypt(origin(), address(from), &mut packet, None, |_| rejected += 1, send).is_none());
        assert_eq!(
            (sent, rejected),
            (is_relayed.then_some(expected), u8::from(!is_relayed)),
            "{from} to {to}"
        );
    }
}

#[test]
fn a_relay_forwards_frames_in_batches_and_echoes_alone() {
    let mut table = KeyTable::new(Some(NodeId(1)));
    [2, 3]
        .into_iter()
        .for_each(|host| table.relayed.insert(NodeId(host.into()), Target::plain(address(host))));
    let frames = Lane::of_flow(0);
    let packets =
        [(frames, 1400), (frames, 1400), (Lane::CONTROL, 1400), (Lane::CONTROL, 42)].map(|(lane, bytes)| {
            let mut packet = Header { index: KeyIndex(7), lane, more: 0, counter: 0 }.to_bytes().to_vec();
            packet.resize(bytes, 0);
            mark_relayed(&mut packet, NodeId(3));
            packet
        });
    let mut sends = Vec::new();
    let send = |_, bytes: &[u8], _| sends.push(bytes.len());
    table.decrypt(origin(), address(2), &mut packets.concat(), Some(1400), |why| panic!("{why}"), send);
    assert_eq!(sends, [2800, 1400, 42]);
}

/// Starts servers and homes on links with a round trip of up to 200 ms, and waits until they have found their paths.
fn homes(servers: u8, routers: &[usize], mtu: usize) -> Network {
    let mut network = Network::with_homes(servers, routers, Limits::default(), 0);
    (network.delay_ms_max, network.mtu) = (100, mtu);
    network.run_ms(60_000);
    assert!(network.frames_pass());
    network
}

/// Sends a frame every second until one arrives. Returns the number of lost frames.
fn seconds_until_delivery(network: &mut Network, from: u8, to: u8) -> usize {
    let arrives = |_: &usize| {
        let frame = network.send_frame(from, to);
        network.run_ms(1000);
        !network.missing.contains(&frame)
    };
    (0..300).find(arrives).expect("a frame arrives")
}

#[test]
fn an_idle_home_uses_little_traffic_whatever_has_failed() {
    type Fault = fn(&mut Network);
    let cases: [(&str, usize, Fault, usize); 5] = [
        ("no fault", 1500, |_| (), 50),
        ("a narrow path", 1492, |_| (), 60),
        ("a home is away", 1500, |network| drop(network.nodes.remove(&3)), 45),
        ("the relay is away", 1500, |network| drop(network.nodes.remove(&1)), 45),
        ("UDP is blocked", 1500, |network| _ = network.blocked.insert(1), 60),
    ];
    for (case, mtu, fault, megabytes_max) in cases {
        let mut network = homes(1, &[0, 1, 2], mtu);
        fault(&mut network);
        network.run_ms(600_000);
        (network.bytes, network.calls) = Default::default();
        network.run_ms(3 * 3_600_000);
        let (megabytes, calls) = (network.bytes[&2] * 8 * 30 / 1_000_000, network.calls / 3);
        println!("{case}: {megabytes} MB a month, and {calls} calls an hour in the cluster");
        assert!(megabytes <= megabytes_max && calls <= 450, "{case}: {megabytes} MB, {calls} calls");
    }
}

#[test]
fn idle_homes_keep_their_mappings_and_lose_no_first_frame() {
    let mut network = homes(2, &[0, 0, 1, 3], 1500);
    let created =
        |network: &Network| network.routers.iter().map(|router| router.mappings_created).sum::<u16>();
    let before = created(&network);
    for idle_s in [29, 31, 119, 151, 600, 3700] {
        network.run_ms(idle_s * 1000);
        assert!(network.frames_pass(), "after {idle_s} s");
    }
    assert_eq!(created(&network), before);
    let relays: Vec<_> = network.status(3).iter().map(|peer| peer.relay.is_some()).collect();
    assert_eq!(relays, [false, false, false, true, true]);
}

#[test]
fn unanswered_frames_speed_up_the_search_for_a_path() {
    let mut network = homes(2, &[0, 1], 1500);
    network.run_ms(200_000);
    let used = network.status(3)[2].relay.unwrap().0 as u8;
    network.nodes.remove(&used);
    assert!(seconds_until_delivery(&mut network, 3, 4) <= 6, "another relay takes over");
    network.run_ms(200_000);
    network.routers[0].public = [203, 0, 113, 99].into();
    assert!(seconds_until_delivery(&mut network, 3, 4) <= 10, "the relay learns the sender's new address");
    network.run_ms(12_000);
    network.routers[0].public = [203, 0, 113, 0].into();
    assert!(seconds_until_delivery(&mut network, 3, 4) <= 15, "the relay returns to the earlier address");
    network.run_ms(200_000);
    network.routers[1].reboot();
    assert!(
        seconds_until_delivery(&mut network, 3 - used, 4) <= 28,
        "the next keepalive opens a new mapping"
    );
    network.run_ms(200_000);
    network.blocked.insert(4);
    network.run_ms(3_000_000);
    network.blocked.clear();
    assert!(seconds_until_delivery(&mut network, 4, 3) <= 10, "a long outage leaves no long delay");
}

#[test]
fn homes_find_each_other_after_new_addresses_lost_relays_and_restarts() {
    for seed in 0..18 {
        let limits = Limits { renew_after: Duration::from_secs(100 + seed % 2 * 3500), ..Limits::default() };
        let mut network = Network::with_homes(2, &[0, seed as usize % 2, 3], limits, seed);
        (network.fault_percent, network.delay_ms_max) = (seed % 4 * 10, 1 + seed % 5 * 100);
        for step in 0..60 {
            let (node, router) = (1 + network.below(5) as u8, network.below(4) as usize);
            match network.below(16) {
                0 | 1 => network.start(node),
                2 => _ = network.nodes.remove(&node),
                3 => _ = network.with(node, Keyring::drop_all),
                4 => _ = network.blocked.insert(node),
                5..8 => _ = network.blocked.remove(&node),
                8 | 9 => network.routers[router].reboot(),
                10 | 11 => network.routers[router].public = [198, 51, 100, step].into(),
                _ => network.send_frames(),
            }
            let pause = 1 << network.below(17);
            network.run_ms(pause);
        }
        (network.fault_percent, network.delay_ms_max) = (0, 4);
        network.blocked.clear();
        for node in 1..=5 {
            if !network.nodes.contains_key(&node) {
                network.start(node);
            }
        }
        // The nodes must recover within a minute if there is traffic, and eventually if there is none.
        if seed % 3 == 0 {
            network.run_ms(800_000);
        } else {
            for _ in 0..60 {
                network.send_frames();
                network.run_ms(1000);
            }
        }
        for round in 0..4 {
            let statuses: Vec<_> = (1..=5).map(|node| network.status(node)).collect();
            assert!(network.frames_pass(), "round {round} at {:?}: {statuses:?}", network.now);
            assert_eq!(network.states(), [PeerState::Established; 20]);
            network.run_ms(70_000);
        }
    }
}
