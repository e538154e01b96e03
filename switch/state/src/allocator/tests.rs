//! Seeded simulations of the allocator, through partitions, crashes, power cuts and removals.
//! `LEASE_SEEDS` sets the number of seeds or a range such as `5..6`, and `LEASE_TRACE=1` prints every change.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::panic::catch_unwind;

use vswitch_proto::id::{MacAddr, NodeId};

use super::*;
use crate::Shared;
use crate::shared::Spare;
use crate::shared::testing::into;
use simulation::{Key, Simulation, Status};

mod host;
mod simulation;

/// A network that has spares, and one that is too small for them and often full.
const LARGE: &str = "10.9.0.0/25";
const SMALL: &str = "10.9.0.0/28";
const SMALL_CAPACITY: usize = 13;

fn seeds(default: u64) -> impl Iterator<Item = u64> {
    let range = std::env::var("LEASE_SEEDS").unwrap_or_else(|_| default.to_string());
    let (first, end) = range.split_once("..").unwrap_or(("0", &range));
    (first.parse().unwrap()..end.parse().unwrap()).inspect(|seed| println!("seed {seed}"))
}

/// Replaces a container with one of random settings. Its fixed addresses are often those that another container has or had.
fn create_any(simulation: &Simulation, key: Key, is_docker: bool) {
    let (kind, top) = (simulation.below(16), simulation.shared().spares_in(&simulation.network).len());
    let last = if top > 0 && simulation.below(2) == 0 {
        126 - simulation.below(24)
    } else {
        2 + simulation.below(SMALL_CAPACITY)
    };
    let last = if simulation.shared().network(&simulation.network).unwrap().pools[0].capacity() < 100 {
        2 + last % SMALL_CAPACITY
    } else {
        last
    };
    simulation.create(key, kind != 0 && is_docker, |wanted| match kind {
        0 => wanted.network = simulation.wire,
        1..=3 => wanted.ipv4 = Some(Ipv4Addr::new(10, 9, 0, last as u8)),
        4 | 5 => wanted.ipv6 = Some(Ipv6Addr::new(0xfd09, 0, 0, 0, 0, 0, 0, last as u16)),
        6 | 7 => wanted.mac = Some(MacAddr([2, 0xaa, 0, 0, key.0 as u8, key.1])),
        _ => {}
    });
}

/// Starts a new container in a calm cluster with the small network, and checks which address it gets.
fn start_and_check(simulation: &mut Simulation, key: Key) {
    let wanted = (simulation.below(3) == 0)
        .then(|| Ipv4Addr::new(10, 9, 0, 2 + simulation.below(SMALL_CAPACITY) as u8));
    simulation.create(key, false, |attachment| attachment.ipv4 = wanted);
    simulation.calm_down();
    let (before, seen) = (simulation.shared(), simulation.hosts[key.0].recorded());
    let (leases, spares) =
        (before.leases_in(&simulation.network).collect::<Vec<_>>(), before.spares_in(&simulation.network));
    if (0..3).any(|host| !simulation.refused_claims(host).is_empty()) {
        return;
    }
    simulation.toggle_all(&[key]);
    let got = simulation.addresses(key).and_then(|addresses| addresses.ipv4);
    let is_free = wanted
        .map_or(leases.len() < SMALL_CAPACITY, |_| leases.iter().all(|lease| lease.addresses.ipv4 != wanted));
    assert_eq!(got.is_some(), is_free, "a request wins over a spare: {:?}", simulation.status(key));
    let taken = spares.iter().find(|spare| spare.addresses.ipv4 == got);
    let is_wanted_back = |ip| {
        seen.local.is_fixed(&simulation.network, ip) || seen.local.retained_in(&simulation.network).has(ip)
    };
    let is_own = |spare: &Spare| {
        Some(spare.node) == seen.node && !spare.is_fixed && !spare.addresses.ips().any(is_wanted_back)
    };
    if wanted.is_none() && spares.iter().any(is_own) {
        assert!(
            taken.is_some_and(|taken| Some(taken.node) == seen.node && !taken.is_fixed),
            "a node reuses its idle addresses first"
        );
    } else if let Some(taken) = taken.filter(|taken| wanted.is_none() && Some(taken.node) != seen.node) {
        assert_eq!(leases.len() + spares.len(), SMALL_CAPACITY, "another address was free");
        assert!(!taken.is_fixed || spares.iter().all(|spare| spare.is_fixed), "fixed addresses go last");
    }
}

fn step(simulation: &mut Simulation, is_small: bool) {
    let key = (simulation.below(3), simulation.below(6) as u8);
    let is_stopped = simulation.status(key).is_none_or(|status| matches!(status, Status::Stopped(_)));
    match simulation.below(100) {
        0..4 if is_stopped && is_small => start_and_check(simulation, key),
        0..70 => {
            if simulation.status(key).is_none() || is_stopped && simulation.below(2) == 0 {
                create_any(simulation, key, simulation.below(2) == 0);
            }
            simulation.toggle(key);
        }
        70..85 => simulation.set_cut(key.0, simulation.below(2) == 0),
        85..95 => simulation.restart_daemon(key.0, simulation.below(8)),
        95..98 => simulation.cut_power(key.0),
        98 if key.0 > 0 => simulation.rejoin(key.0),
        _ => {}
    }
    simulation.run(simulation.below(30));
}

/// Checks that a container stays without an interface only for a good reason, and that no address keeps the network from being removed.
fn finish(simulation: &mut Simulation) {
    simulation.calm_down();
    let shared = simulation.shared();
    for claim in (0..3).flat_map(|host| simulation.refused_claims(host)) {
        let SharedChange::Reserve(request) = &claim else { panic!("{claim:?} is never recorded") };
        let (wanted, mut leases) = (&request.attachment, shared.leases_in(&request.attachment.network));
        let is_blocked = match shared.keeps_addresses(&wanted.network) {
            true if request.is_fixed => {
                leases.any(|lease| lease.addresses.ipv4 == wanted.ipv4 || lease.addresses.ipv6 == wanted.ipv6)
            }
            true => leases.count() == SMALL_CAPACITY,
            false => wanted.network != simulation.wire || leases.count() == 2,
        };
        assert!(is_blocked, "{claim:?} is refused without a reason");
    }
    assert_eq!(Shared::from_bytes(&shared.to_bytes()).map(|read| read.digest()), Ok(shared.digest()));
    for host in 0..3 {
        simulation.toggle_all(&simulation.running_on(host));
    }
    simulation.calm_down();
    assert_eq!(simulation.shared().leases().count(), 0);
}

fn run(seed: u64, skips_storing: bool) -> usize {
    let is_small = seed.is_multiple_of(2);
    let mut simulation = Simulation::new(seed, 3, WORKING, if is_small { SMALL } else { LARGE });
    simulation.world.borrow_mut().skips_storing = skips_storing;
    // One host keeps an older Docker.
    (0..3).filter(|host| *host != seed as usize % 3).for_each(|host| simulation.upgrade_docker(host));
    (0..200).for_each(|_| step(&mut simulation, is_small));
    finish(&mut simulation);
    simulation.world.borrow().renumbered
}

#[test]
fn addresses_stay_with_their_node_and_are_never_shared() {
    let lost: Vec<usize> = seeds(8).map(|seed| run(seed, false)).collect();
    assert!(lost.iter().sum::<usize>() > lost.len() / 2, "too few addresses were lost: {lost:?}");
}

#[test]
fn nothing_is_assigned_until_an_old_cluster_is_migrated() {
    for level in [6, 12, 14, 16] {
        let mut simulation = Simulation::new(0, 3, level, LARGE);
        let key = (1, 0);
        let requests = simulation.shared().requests();
        create_any(&simulation, key, false);
        simulation.toggle(key);
        simulation.run(100);
        assert!(matches!(simulation.status(key), Some(Status::Stopped(_))), "level {level}");
        assert_eq!(simulation.shared().requests(), requests, "level {level}");

        // A waiting request succeeds.
        simulation.toggle(key);
        simulation.run(10);
        _ = simulation.world.borrow_mut().commit(NodeId(1), SharedChange::RaiseLevel { level: WORKING });
        simulation.calm_down();
        assert_eq!(simulation.running_on(1), [key], "level {level}");
    }
}

#[test]
fn the_simulation_detects_a_release_that_is_not_stored_first() {
    let failure = (0..300).find_map(|seed| catch_unwind(|| run(seed, true)).err()).unwrap();
    assert_eq!(failure.downcast_ref(), Some(&"a released address is still in the file"));
}

#[test]
fn a_waiting_request_borrows_nothing_once_its_node_is_behind_nat() {
    for (is_docker, is_behind_nat) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut simulation = Simulation::new(0, 3, WORKING, LARGE);
        let [first, second] = [(1, 0), (1, 1)];
        simulation.create(first, is_docker, |_| ());
        simulation.create(second, is_docker, |_| ());
        simulation.toggle_all(&[first]);
        simulation.calm_down();

        simulation.set_cut(1, true);
        simulation.toggle(second);
        simulation.run(10);
        assert_eq!(simulation.addresses(second), None, "the request is still waiting");

        simulation.world.borrow_mut().is_behind_nat = is_behind_nat;
        simulation.toggle_all(&[]);
        assert_eq!(simulation.addresses(second).is_none(), is_behind_nat, "{:?}", simulation.status(second));
    }
}

/// The host may have shut down cleanly, and may lose power again while its containers start.
#[test]
fn containers_return_when_their_host_boots_without_a_quorum() {
    for seed in seeds(60) {
        let mut simulation = Simulation::new(seed, 3, WORKING, [SMALL, LARGE][seed as usize % 2]);
        if seed % 3 == 0 {
            simulation.upgrade_docker(1);
        }
        for key in (0..6).map(|number| (1, number)) {
            // Without spares, a Docker container may take the address that one of the host's own containers expects back.
            create_any(
                &simulation,
                key,
                if seed % 2 == 0 { seed % 4 == 0 } else { simulation.below(2) == 0 },
            );
            simulation.toggle_all(&[key]);
        }
        simulation.calm_down();
        let keys = simulation.running_on(1);
        let before: Vec<_> = keys.iter().map(|key| simulation.addresses(*key).unwrap()).collect();
        if simulation.below(2) == 0 {
            simulation.toggle_all(&keys);
            simulation.calm_down();
        }
        for _ in 0..simulation.below(3) {
            simulation.cut_power(1);
            keys.iter().for_each(|key| simulation.toggle(*key));
            simulation.run(40 + simulation.below(15));
        }
        simulation.cut_power(1);
        simulation.run(simulation.below(2) * 50);
        for key in &keys {
            simulation.toggle(*key);
            simulation.run(simulation.below(3));
        }
        simulation.toggle_all(&[]);
        for has_quorum in [false, true] {
            for (key, before) in keys.iter().zip(&before) {
                let (spec, now) =
                    (simulation.containers.borrow()[key].spec.clone(), simulation.addresses(*key));
                let now = now.unwrap_or_else(|| {
                    panic!("{spec:?} is {:?}; quorum: {has_quorum}", simulation.status(*key))
                });
                assert!(now.satisfies(&spec.wanted), "{spec:?} has {now:?}");
                assert!(
                    spec.is_docker || now.ips().eq(before.ips()),
                    "{spec:?} has {now:?} instead of {before:?}"
                );
            }
            simulation.calm_down();
        }
    }
}

#[test]
fn docker_containers_keep_their_addresses_as_on_a_bridge() {
    let (mut simulation, keys) = (Simulation::new(0, 3, WORKING, LARGE), [(1, 0), (1, 1), (1, 2)]);
    let mut toggle = |numbers: &[usize], ticks| -> Vec<Option<u8>> {
        for key in numbers.iter().map(|number| keys[*number]) {
            simulation.status(key).is_none().then(|| simulation.create(key, true, |_| ()));
            simulation.toggle_all(&[key]);
        }
        simulation.run(ticks);
        keys.iter().map(|key| Some(simulation.addresses(*key)?.ipv4?.octets()[3])).collect()
    };
    let all = [Some(2), Some(3), Some(4)];
    assert_eq!(toggle(&[0, 1, 2], 0), all);
    assert_eq!(toggle(&[0, 1, 0, 1], 0), all, "a backup script");
    assert_eq!(toggle(&[2, 1, 0, 0, 1, 2], 0), all, "Compose stops services in reverse order");
    toggle(&[0], 200);
    assert_eq!(
        toggle(&[2, 2], 0),
        [None, Some(3), Some(4)],
        "a restart while another container has long been stopped"
    );
}

#[test]
fn named_docker_containers_keep_their_addresses_in_any_order() {
    for seed in seeds(8) {
        let mut simulation = Simulation::new(seed, 3, WORKING, [SMALL, LARGE][seed as usize % 2]);
        simulation.upgrade_docker(1);
        let keys: Vec<Key> = (0..10).map(|number| (1, number)).collect();
        for key in &keys {
            let fixed = Ipv6Addr::new(0xfd09, 0, 0, 0, 0, 0, 0, 0x60 + u16::from(key.1));
            simulation.create(*key, true, |wanted| wanted.ipv6 = (key.1 < 2).then_some(fixed));
            simulation.toggle_all(&[*key]);
        }
        simulation.calm_down();
        let before: Vec<_> = keys.iter().map(|key| simulation.addresses(*key).unwrap()).collect();

        // The cluster has recorded the names, so they outlive the daemon.
        simulation.toggle_all(&keys);
        simulation.calm_down();
        simulation.restart_daemon(1, 0);

        for _ in 0..20 {
            match simulation.below(8) {
                0 => simulation.set_cut(1, true),
                1 => simulation.calm_down(),
                _ => simulation.run(simulation.below(2) * 200),
            }

            let running = simulation.running_on(1);
            let toggled: Vec<Key> = keys.iter().copied().filter(|_| simulation.below(3) == 0).collect();
            simulation.toggle_all(&toggled);
            for key in toggled.iter().filter(|key| !running.contains(key)) {
                let now = simulation.addresses(*key);
                let now = now.unwrap_or_else(|| panic!("{key:?} is {:?}", simulation.status(*key)));
                let before = before[usize::from(key.1)];
                assert!(now.ips().eq(before.ips()), "{key:?} has {now:?} instead of {before:?}");
            }
        }
    }
}

#[test]
fn a_new_docker_container_displaces_only_one_stopped_container() {
    for restarts_daemon in [false, true] {
        let mut simulation = Simulation::new(0, 3, WORKING, LARGE);
        simulation.upgrade_docker(1);
        let keys: Vec<Key> = (0..5).map(|number| (1, number)).collect();
        for key in &keys {
            simulation.create(*key, true, |_| ());
            simulation.toggle_all(&[*key]);
        }
        simulation.calm_down();
        let before: Vec<_> = keys.iter().map(|key| simulation.addresses(*key).unwrap().ipv4).collect();

        simulation.toggle_all(&keys);
        simulation.calm_down();
        if restarts_daemon {
            simulation.restart_daemon(1, 0);
            simulation.calm_down();
        }
        simulation.create((1, 5), true, |_| ());
        simulation.toggle_all(&[(1, 5)]);

        keys.iter().for_each(|key| simulation.toggle_all(&[*key]));
        let after: Vec<_> = keys.iter().map(|key| simulation.addresses(*key).unwrap().ipv4).collect();
        assert_ne!(after[0], before[0]);
        assert_eq!(after[1..], before[1..], "restart: {restarts_daemon}");
    }
}

#[test]
fn a_fixed_ipv6_address_can_move_to_another_named_docker_container() {
    let mut simulation = Simulation::new(0, 3, WORKING, LARGE);
    simulation.upgrade_docker(1);
    let keys = [(1, 0), (1, 1)];
    let fixed = Ipv6Addr::new(0xfd09, 0, 0, 0, 0, 0, 0, 0x66);
    for owner in keys {
        for key in keys {
            simulation.create(key, true, |wanted| wanted.ipv6 = (key == owner).then_some(fixed));
            simulation.toggle_all(&[key]);
        }
        assert_eq!(simulation.addresses(owner).unwrap().ipv6, Some(fixed));
        assert_eq!(keys.map(|key| simulation.addresses(key).unwrap().ipv4.unwrap().octets()[3]), [2, 3]);

        simulation.toggle_all(&keys);
        simulation.calm_down();
    }
}

#[test]
fn a_restart_does_not_take_the_address_of_a_docker_container_that_was_just_removed() {
    let (mut simulation, keys) = (Simulation::new(0, 3, WORKING, LARGE), [(1, 0), (1, 1)]);
    for key in keys {
        simulation.create(key, true, |_| ());
        simulation.toggle_all(&[key]);
    }
    simulation.calm_down();
    let before = simulation.addresses(keys[1]).unwrap().ipv4;
    simulation.toggle_all(&keys);
    simulation.create(keys[0], true, |_| ());
    simulation.toggle_all(&keys[1..]);
    assert_eq!(simulation.addresses(keys[1]).unwrap().ipv4, before);
}

#[test]
fn every_one_of_many_nodes_can_start_a_container_without_a_quorum() {
    let mut simulation = Simulation::new(0, 50, WORKING, "10.9.0.0/24");
    // The first node is the only voter, which needs no spares. The next ones keep theirs after their containers have stopped.
    let keys = |number| (1..50).map(|host| (host, number)).collect::<Vec<Key>>();
    for key in keys(0) {
        simulation.create(key, false, |_| ());
        simulation.toggle_all(&[key]);
        if key.0 == 20 {
            simulation.calm_down();
            simulation.toggle_all(&keys(0)[..20]);
        }
    }
    simulation.calm_down();
    for key in keys(1) {
        simulation.set_cut(key.0, true);
        simulation.create(key, false, |_| ());
    }
    simulation.toggle_all(&keys(1));
    keys(1).into_iter().for_each(|key| {
        assert!(simulation.addresses(key).is_some(), "{key:?}: {:?}", simulation.status(key));
    });
}

#[test]
fn spares_come_from_the_top_of_networks_that_have_room() {
    let spares = |subnet| {
        let mut simulation = Simulation::new(0, 3, WORKING, subnet);
        simulation.create((1, 0), false, |_| ());
        simulation.toggle_all(&[(1, 0)]);
        simulation.calm_down();
        let (shared, network) = (simulation.shared(), simulation.network);
        let last = shared.spares_in(&network).iter().map(|spare| spare.addresses.ipv4.unwrap().octets()[3]);
        (last.collect::<Vec<_>>(), simulation.world.borrow().fleet.clone(), network)
    };
    assert!(spares("10.9.0.0/26").0.is_empty());
    let (last, mut fleet, network) = spares("10.9.0.0/24");
    assert_eq!(last, [254, 253, 252, 251, 250, 249, 248, 247]);
    // The network fills up although the node with the spares is absent.
    for container in 1..253 {
        assert_eq!(fleet.shared.spares_to_keep(&network) == 0, container > 181);
        let (endpoint, _) = fleet.reserve(NodeId(1), "c", into(network)).unwrap();
        assert_eq!(fleet.ipv4(endpoint), format!("10.9.0.{}", container + 2));
    }
}

#[test]
fn idle_addresses_do_not_pile_up() {
    let (mut simulation, key) = (Simulation::new(0, 3, WORKING, "10.9.0.0/16"), (1, 0));
    for _ in 0..50 {
        simulation.create(key, false, |_| ());
        simulation.toggle_all(&[key]);
        assert_eq!(simulation.addresses(key).unwrap().ipv4, Some([10, 9, 0, 2].into()));
        simulation.toggle_all(&[key]);
    }
    let (fleet, network) = (&mut simulation.world.borrow_mut().fleet, simulation.network);
    (0..1100).for_each(|_| _ = fleet.reserve(NodeId(2), "c", into(network)).unwrap());
    let leases = fleet.shared.leases().map(|lease| (lease.endpoint, lease.generation)).collect();
    fleet.apply(NodeId(2), SharedChange::Vacate { leases }).unwrap();
    assert_eq!(fleet.shared.spares_in(&network).iter().filter(|spare| spare.is_idle()).count(), 1024);
}
