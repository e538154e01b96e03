//! Simulates clusters with passing faults. The nodes run the real table of peers, NAT flag, keyring, ciphers and choice of replicas.
//!
//! `PEERS_SEEDS=FIRST..END` selects the seeds of the random scenarios.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod alerts;
mod blocked;
mod cluster;
mod node;
mod rules;
mod scenario;
mod underlay;
mod vxlan_use;
mod workload;

use scenario::Client::{Busy, FollowsDns, Quiet};
use scenario::Site::{Firewalled, Home, Learner, Server};
use scenario::{Client, Episode, Fault, Machine, Scenario, Site};
use underlay::{ALL_PORTS, Port, UDP_PORTS};

fn replica(site: Site) -> Machine {
    Machine { site, client: Quiet, has_replica: true, lacks_echoes: false, has_privacy_address: false }
}

fn client(site: Site, client: Client) -> Machine {
    Machine { site, client, has_replica: false, lacks_echoes: false, has_privacy_address: false }
}

fn scenario(machines: &[Machine], episodes: &[(&[Fault], u32)]) -> Scenario {
    let episodes =
        episodes.iter().map(|(faults, seconds)| Episode { faults: faults.to_vec(), seconds: *seconds });
    Scenario {
        machines: machines.to_vec(),
        voters: 1,
        shares_port: false,
        has_port: false,
        moves_quickly: true,
        has_ipv6: false,
        episodes: episodes.collect(),
    }
}

/// Calls `check` with each seed in `PEERS_SEEDS`, or else in `default`.
fn check_seeds(default: &str, check: fn(u64)) {
    let seeds = std::env::var("PEERS_SEEDS").unwrap_or_else(|_| default.into());
    let (first, end) = seeds.split_once("..").expect("PEERS_SEEDS is FIRST..END");

    let mut failed = Vec::new();
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        if std::panic::catch_unwind(|| check(seed)).is_err() {
            eprintln!("seed {seed} has failed");
            failed.push(seed);
        }
    }
    assert_eq!(failed, [0; 0]);
}

#[test]
fn random_faults_break_no_rule() {
    check_seeds("0..60", |seed| rules::check(&Scenario::from_seed(seed)));
}

/// The pause begins after the relay has answered an echo request, and before the node has noticed the reply.
#[test]
fn a_reply_from_before_a_pause_does_not_delay_the_next_keepalive() {
    let machines = [client(Server, FollowsDns), replica(Home), Machine { client: Busy, ..replica(Home) }];
    let paused = scenario(&machines, &[(&[Fault::Pause(1)], 75)]);
    rules::check(&Scenario { shares_port: true, ..paused });
}

#[test]
fn opening_a_firewall_for_a_while_loses_no_frame() {
    for closed in [&[], UDP_PORTS] {
        rules::check(&scenario(
            &[client(Server, Busy), client(Firewalled, Busy)],
            &[(&[Fault::Firewall(1, closed)], 80)],
        ));
    }
}

#[test]
fn a_privacy_address_does_not_keep_a_node_behind_nat() {
    let opened = (Firewalled, Fault::Firewall(1, &[]));
    let blocked_for_a_while = (Learner, Fault::BlockAll(1, &[Port::Tcp]));
    let visiting = (Home, Fault::Visit(1));
    for (site, fault) in [opened, blocked_for_a_while, visiting] {
        let machines = [client(Server, Busy), Machine { has_privacy_address: true, ..client(site, Busy) }];
        rules::check(&Scenario { has_ipv6: true, ..scenario(&machines, &[(&[fault], 80)]) });
    }
}

#[test]
fn a_new_stateful_firewall_leaves_a_path() {
    for host in [0, 1] {
        rules::check(&scenario(
            &[client(Server, Busy), client(Server, Quiet)],
            &[(&[Fault::Firewall(host, ALL_PORTS)], 80)],
        ));
    }
}

#[test]
fn a_replica_returns_although_no_client_sends_to_it() {
    for site in [Server, Home] {
        let machines =
            [client(Server, Quiet), Machine { client: FollowsDns, ..replica(site) }, replica(site)];
        rules::check(&scenario(
            &machines,
            &[(&[Fault::Unplug(2)], 20), (&[Fault::Reboot(2)], 20), (&[Fault::Unplug(2)], 4000)],
        ));
    }
}

#[test]
fn a_learner_that_has_moved_is_behind_nat_only_during_a_fault() {
    let blocked = [Fault::BlockAll(1, &[Port::Tcp])];
    let machines = [client(Server, Busy), client(Learner, Busy)];
    rules::check(&scenario(&machines, &[(&[Fault::Renumber(1)], 5), (&blocked, 55), (&blocked, 4000)]));
}

#[test]
fn a_laptop_follows_its_moves_even_across_a_restart() {
    for (site, trip) in [(Home, Fault::Visit(3)), (Learner, Fault::Travel(3)), (Server, Fault::Travel(3))] {
        let machines = [
            client(Server, Busy),
            client(Server, Quiet),
            client(Server, Quiet),
            client(site, Busy),
            client(Home, Busy),
        ];
        let episodes = [(&[trip][..], 60), (&[trip, Fault::RestartLater(3)], 60)];
        for voters in [1, 3] {
            rules::check(&Scenario { voters, ..scenario(&machines, &episodes) });
        }
    }
}

#[test]
fn an_idle_learner_reaches_a_laptop_that_has_just_gone_home() {
    let mut machines = vec![client(Server, Quiet); 3];
    machines.extend([client(Learner, Quiet), client(Home, Quiet)]);
    for seconds in 62..64 {
        rules::check(&Scenario { voters: 3, ..scenario(&machines, &[(&[Fault::Visit(4)], seconds)]) });
    }
}

#[test]
fn a_new_leader_takes_over_the_nodes_behind_nat() {
    let mut machines = vec![replica(Server); 3];
    machines.extend([client(Home, FollowsDns), client(Learner, Busy)]);
    let faults = [Fault::Reboot(0), Fault::Travel(4)];
    let scenario = Scenario { voters: 3, ..scenario(&machines, &[(&faults[..1], 60), (&faults, 60)]) };
    rules::check(&scenario);

    let mut cluster = scenario.build();
    cluster.underlay.hosts[0].is_up = false;
    cluster.underlay.hosts[4].closed = ALL_PORTS;
    (0..60).for_each(|_| cluster.run_second());
    assert_eq!(cluster.leader, Some(1));
    assert!(cluster.nodes[3].lists_behind_nat(4));
}

#[test]
fn a_peer_without_echoes_is_judged_by_its_control_connection() {
    let machines =
        [client(Server, FollowsDns), replica(Server), Machine { lacks_echoes: true, ..replica(Server) }];
    rules::check(&scenario(&machines, &[(&[Fault::Unplug(2)], 30), (&[Fault::BlockAll(1, UDP_PORTS)], 60)]));
}

#[test]
fn an_unhealthy_replica_gets_no_clients_until_it_recovers() {
    let machines = [client(Server, Busy), replica(Learner), replica(Home), client(Home, FollowsDns)];
    let episodes = [(&[Fault::Unhealthy(1)][..], 30), (&[Fault::Unhealthy(2), Fault::Restart(0)], 30)];
    rules::check(&Scenario { shares_port: true, ..scenario(&machines, &episodes) });
}

#[test]
fn a_learner_keeps_serving_cluster_ports_without_the_leader() {
    let machines = [client(Server, Quiet), client(Learner, Busy)];
    rules::check(&Scenario {
        has_port: true,
        ..scenario(&machines, &[(&[Fault::BlockAll(1, &[Port::Tcp])], 90)])
    });
}

#[test]
fn homes_use_another_learner_while_all_relays_are_down() {
    let mut machines = vec![client(Server, Quiet); 4];
    machines.extend([client(Home, Busy), client(Home, Quiet)]);
    rules::check(&scenario(&machines, &[(&[0, 1, 2].map(Fault::Reboot), 200)]));
}

#[test]
fn a_replica_behind_a_relay_gets_clients() {
    let machines = [client(Server, Quiet), client(Learner, FollowsDns), replica(Learner), replica(Learner)];
    let faults = [Fault::Block(1, 2, ALL_PORTS), Fault::Block(2, 1, ALL_PORTS), Fault::Reboot(3)];
    rules::check(&scenario(&machines, &[(&faults[..2], 60), (&faults, 60)]));
}

#[test]
fn a_replica_that_only_tcp_reaches_gets_no_clients() {
    let machines = [client(Server, FollowsDns), replica(Server), replica(Server)];
    for ports in [UDP_PORTS, &[Port::Vxlan], &[Port::Encrypted]] {
        rules::check(&scenario(&machines, &[(&[Fault::BlockAll(2, ports)], 60)]));
    }
}

#[test]
fn a_replica_returns_after_a_restart_during_a_long_loss_of_udp() {
    for site in [Server, Home] {
        let machines = [replica(Server), client(site, FollowsDns), replica(site)];
        rules::check(&scenario(&machines, &[(&[Fault::BlockAll(2, UDP_PORTS), Fault::Restart(2)], 1000)]));
    }
}

#[test]
fn an_idle_home_pays_little_for_replicas() {
    let megabytes_a_month = |has_replica, is_away: bool| {
        let mut machines = vec![Machine { has_replica, ..client(Server, Quiet) }; 6];
        machines[5].site = Home;
        let mut cluster = scenario(&machines, &[]).build();

        (0..2).for_each(|_| cluster.run_second());
        cluster.underlay.hosts[4].is_up = !is_away;
        (0..700).for_each(|_| cluster.run_second());
        cluster.bytes[5] = 0;
        (0..3600).for_each(|_| cluster.run_second());
        cluster.bytes[5] * 24 * 30 / 1_000_000
    };

    let alone = megabytes_a_month(false, false);
    let with_replicas = megabytes_a_month(true, false);
    let with_lost_replica = megabytes_a_month(true, true);
    println!(
        "{alone} MB of UDP a month, {with_replicas} MB with replicas, and {with_lost_replica} MB if one of them is lost"
    );
    assert!(with_replicas <= alone + 1 && with_lost_replica <= alone + 30);
}
