//! Checks that a shared name leads to exactly the replicas that can serve.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::ensure;
use vswitch_tests::wait::eventually;

use crate::combination::faults::Fault;
use crate::combination::model::{Endpoint, Link, ipv4};
use crate::combination::probes;
use crate::combination::world::World;

pub fn are_all_listed(world: &World) {
    check(world, |_| true, |found, replicas| found == addresses(world, replicas));
}

/// Call this during a fault. Changes that were made without a quorum may be unknown, so only the failed host's replicas are checked.
pub fn avoid_the_failed_host(world: &World) {
    let Some(fault) = world.model.fault.filter(|fault| !matches!(fault, Fault::Split(..))) else { return };
    let is_failed = |endpoint: &Endpoint<'_>| fault.affects(endpoint.container.host);
    let is_right = |found: BTreeSet<IpAddr>, replicas: &[Endpoint<'_>]| {
        let failed: Vec<_> = replicas.iter().copied().filter(is_failed).collect();
        !found.is_empty() && found.is_disjoint(&addresses(world, &failed))
    };
    check(world, |client| !is_failed(client), is_right);
}

fn addresses(world: &World, replicas: &[Endpoint<'_>]) -> BTreeSet<IpAddr> {
    replicas.iter().map(|replica| world.interface(*replica).addresses[0]).collect()
}

/// Waits until each selected replica gets the right addresses for its alias.
fn check(
    world: &World,
    is_client: impl Fn(&Endpoint<'_>) -> bool,
    is_right: impl Fn(BTreeSet<IpAddr>, &[Endpoint<'_>]) -> bool,
) {
    let model = &world.model;
    let alias = |endpoint: &Endpoint<'_>| endpoint.network.alias(endpoint.container.kind);
    for client in model.endpoints().filter(is_client) {
        let Some(name) = alias(&client) else { continue };
        let replicas: Vec<_> =
            model.endpoints_in(client.link.network).filter(|e| alias(e).is_some()).collect();
        let has_no_path =
            |replica: &Endpoint<'_>| model.needs_encryption(replica.network, replica.container.host);
        if !client.container.links.iter().all(Link::can_send) || replicas.iter().any(has_no_path) {
            continue;
        }
        let (netns, gateway) = (world.netns(client.id), ipv4(client.link.network, 1).into());
        println!("{} resolves {name}, which has {} replicas", client.container.name, replicas.len());
        eventually(&format!("{} finds the right replicas of {name}", client.container.name), || {
            // An idle learner checks no other node.
            for replica in addresses(world, &replicas) {
                probes::send_note(&netns, Ipv4Addr::UNSPECIFIED.into(), replica, "replica");
            }
            let found = probes::resolve(&netns, gateway, &name, false)?;
            ensure!(is_right(found.clone(), &replicas), "{name} has {found:?}");
            Ok(())
        });
    }
}
