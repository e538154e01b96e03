//! Compares the world with the model.
//!
//! Changes take time to reach every node, so each check is repeated until it passes or the harness's deadline expires. Events that
//! must never happen, such as a packet that reaches the wrong container, fail the test at once.

use std::collections::BTreeMap;

use vswitch_tests::lan::netns;
use vswitch_tests::wait::eventually;

use super::hosts::OUTSIDER;
use super::model::{ContainerId, NetworkId};
use super::probes::Server;
use super::world::World;

pub use leftovers::{Baseline, nothing_is_left};
pub use replicas::avoid_the_failed_host;
pub use state::{commands_run, membership, networks};
pub use wiretap::{Wiretap, send_secrets};

mod diagnosis;
mod interfaces;
mod leftovers;
mod names;
mod ports;
mod replicas;
mod state;
mod traffic;
mod wiretap;

/// The server in each network namespace, by the container that owns the namespace.
type Servers = BTreeMap<ContainerId, Server>;

/// A socket keeps its namespace alive, so the servers must run only during a check.
fn start_servers(world: &World) -> Servers {
    let owners = world.model.running().filter(|(_, container)| container.has_own_interfaces());
    owners.map(|(id, _)| (id, Server::start(&world.netns(id), id))).collect()
}

pub fn relay_carries_traffic(world: &World, network: NetworkId) {
    let _servers = start_servers(world);
    traffic::right_pairs_reach_each_other(world, Some(network));
}

/// Checks everything that must be true after a fault has healed.
pub fn everything(world: &World) {
    eventually("the cluster settles", || membership(world));
    eventually("acknowledged networks and endpoints are present", || networks(world));
    eventually("acknowledged containers are present", || state::containers(world));
    eventually("containers run their commands", || world.lan.cluster.labs.iter().try_for_each(commands_run));
    eventually("acknowledged impairments are present", || state::impairments(world));
    eventually("interfaces are unchanged", || interfaces::are_unchanged(world));
    interfaces::addresses_are_unique(world);
    interfaces::fabrics_are_refused(world);
    traffic::host_is_reached(world);

    let servers = start_servers(world);
    let outside = Server::start(&netns(&world.outsider), OUTSIDER);
    traffic::right_pairs_reach_each_other(world, None);
    world.wiretap.assert_works(&world.model);
    eventually("nodes behind NAT use the relay", || state::relays(world));
    traffic::send_forbidden_packets(world);
    traffic::broadcasts_arrive(world, &servers);
    traffic::outsider_is_reached(world);
    world.rig.iter().for_each(|(host, rig)| rig.check(world.lab(*host)));
    world.vm.iter().for_each(|vm| vm.check(world.lab(vm.host), &world.outsider));
    names::resolve(world);
    replicas::are_all_listed(world);
    ports::answer(world);
    diagnosis::is_clean(world);
    // By now, the forbidden packets have had time to arrive.
    traffic::no_forbidden_packet_arrived(world, &servers, &outside);
    world.wiretap.check(world);
}
