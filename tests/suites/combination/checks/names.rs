//! Checks that containers resolve the names of the running containers in their networks, and no others.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;

use anyhow::ensure;
use vswitch_tests::wait::eventually;

use crate::combination::model::{ContainerId, ContainerKind, Endpoint, Link, ipv4};
use crate::combination::probes;
use crate::combination::world::World;

pub fn resolve(world: &World) {
    for (id, container) in world.model.running() {
        if container.kind == ContainerKind::Plain {
            eventually(&format!("/etc/hosts of {} is right", container.name), || hosts_file(world, id));
        }
        // Each gateway resolves the names in all of a container's networks, so one gateway is enough.
        let gateway = world
            .model
            .endpoints()
            .filter(|endpoint| endpoint.id == id && endpoint.network.has_gateway())
            .last();
        if let Some(gateway) = gateway.filter(|_| container.links.iter().all(Link::can_send)) {
            let what = format!(
                "{} on host{} resolves names in {}",
                container.name, container.host, gateway.network.name
            );
            eventually(&what, || dns(world, gateway));
        }
    }
}

/// Returns the addresses that the container called `name` has in the networks of `viewer`, with the networks' names.
fn visible<'a>(world: &'a World, viewer: ContainerId, name: &str) -> Vec<(&'a str, IpAddr)> {
    let viewer = &world.model.containers[&viewer];
    let is_visible = |endpoint: &Endpoint<'_>| {
        endpoint.container.name == name
            && viewer.link(endpoint.link.network).is_some()
            && !endpoint.network.is_wire()
    };
    let addresses = |endpoint: Endpoint<'a>| {
        world
            .interface(endpoint)
            .addresses
            .iter()
            .map(move |address| (endpoint.network.name.as_str(), *address))
    };
    world.model.endpoints().filter(is_visible).flat_map(addresses).collect()
}

fn hosts_file(world: &World, id: ContainerId) -> anyhow::Result<()> {
    let container = &world.model.containers[&id];
    let text = fs::read_to_string(world.lab(container.host).file(&container.name, "/etc/hosts"))?;
    for name in &world.model.used_names {
        let lines = text.lines().filter(|line| line.split_whitespace().any(|word| word == name));
        let found: BTreeSet<IpAddr> =
            lines.filter_map(|line| line.split_whitespace().next()?.parse().ok()).collect();
        let visible = visible(world, id, name);

        // Another container's name comes from only one network. The model does not know the order of the interfaces.
        let addresses = |only: Option<&str>| -> BTreeSet<IpAddr> {
            let chosen = visible.iter().filter(|(network, _)| only.is_none_or(|only| only == *network));
            chosen.map(|(_, address)| *address).collect()
        };
        let is_right = if *name == container.name || visible.is_empty() {
            found == addresses(None)
        } else {
            visible.iter().any(|(network, _)| found == addresses(Some(network)))
        };
        ensure!(is_right, "{name} has {found:?}, and its container {visible:?}, in\n{text}");
    }
    Ok(())
}

fn dns(world: &World, client: Endpoint<'_>) -> anyhow::Result<()> {
    let (netns, gateway) = (world.netns(client.id), ipv4(client.link.network, 1).into());
    for name in &world.model.used_names {
        let visible = visible(world, client.id, name);
        // The manual does not say which network's address a container in several shared networks resolves to.
        let found = probes::resolve(&netns, gateway, name, false)?;
        let is_right = found.iter().all(|address| visible.iter().any(|(_, other)| other == address));
        ensure!(
            is_right && found.is_empty() == visible.is_empty(),
            "{name} has {found:?} instead of {visible:?}"
        );
        for (network, address) in visible {
            let found = probes::resolve(&netns, gateway, &format!("{name}.{network}"), address.is_ipv6())?;
            ensure!(found == [address].into(), "{name}.{network} has {found:?} instead of {address}");
        }
    }
    Ok(())
}
