//! Checks that the daemons report exactly the changes that they have acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use anyhow::ensure;
use vswitch_proto::api::{self, ClusterHash, ContainerSummary, Impaired, Membership, Node, NodeState};
use vswitch_tests::Lab;

use crate::combination::hosts::{HOSTS, HostId};
use crate::combination::model::{Container, ContainerKind, Impairment};
use crate::combination::world::World;
use crate::combination::{rig, vm};

fn compare<T: PartialEq + Debug>(host: HostId, found: T, expected: T) -> anyhow::Result<()> {
    ensure!(found == expected, "host{host} reports\n{found:?}\ninstead of\n{expected:?}");
    Ok(())
}

/// Checks that the right hosts are nodes, that all of them are voters and ready, and that they have the same state.
pub fn membership(world: &World) -> anyhow::Result<()> {
    let members = &world.model.members;
    for host in HOSTS {
        compare(
            host,
            world.lan.cluster.status(host).membership == Membership::Member,
            members.contains(&host),
        )?;
    }
    for host in members {
        let nodes: Vec<Node> = world.get(*host, "nodes")?;
        ensure!(
            nodes.iter().all(|node| node.state == NodeState::Ready && node.role == node.wanted),
            "{nodes:?}"
        );
        let names: BTreeSet<String> = nodes.iter().map(|node| node.name.to_string()).collect();
        compare(*host, names, members.iter().map(|member| format!("host{member}")).collect())?;
    }
    let hash: ClusterHash = world.get(*members.first().unwrap(), "cluster/hash")?;
    ensure!(hash.is_equal, "{hash:?}");
    Ok(())
}

/// Checks that two nodes behind NAT reach each other through the voter, if there is an encrypted network.
pub fn relays(world: &World) -> anyhow::Result<()> {
    let model = &world.model;
    if model.behind_nat.len() < 2 || !model.networks.values().any(|network| network.is_encrypted) {
        return Ok(());
    }
    for host in &model.behind_nat {
        let nodes: Vec<Node> = world.get(*host, "nodes")?;
        let relays: Vec<String> =
            nodes.into_iter().filter_map(|node| Some(node.relay?.to_string())).collect();
        compare(*host, relays, model.voters().map(|voter| format!("host{voter}")).collect())?;
    }
    Ok(())
}

/// Checks each host's networks, and the names of their running containers.
pub fn networks(world: &World) -> anyhow::Result<()> {
    let model = &world.model;
    for host in HOSTS {
        let mut found = BTreeMap::new();
        for network in world.get::<Vec<api::Network>>(host, "networks")? {
            let mut names: Vec<String> =
                network.containers.into_values().map(|container| container.name).collect();
            names.sort();
            found.insert(network.name, names);
        }
        found.retain(|name, _| !["host", "none", rig::NAME, vm::NAME].contains(&name.as_str()));
        let mut expected = BTreeMap::new();
        for (id, network) in model.networks.iter().filter(|(_, network)| model.is_visible(network, host)) {
            let mut names: Vec<String> =
                model.endpoints_in(*id).map(|endpoint| endpoint.container.name.clone()).collect();
            names.sort();
            expected.insert(network.name.clone(), names);
        }
        compare(host, found, expected)?;
    }
    Ok(())
}

/// Checks each host's containers: their names, whether they run, and their networks.
pub fn containers(world: &World) -> anyhow::Result<()> {
    for host in HOSTS {
        let listed: Vec<ContainerSummary> = world.get(host, "containers?all=true")?;
        let found = listed
            .into_iter()
            .filter(|container| ![rig::NAME, vm::NAME].contains(&container.names.as_str()))
            .map(|container| {
                let networks: BTreeSet<String> =
                    container.networks.into_iter().filter(|name| name != "host").collect();
                (container.names, (container.state == "running", networks))
            });
        // The host is listed while it is connected to a network.
        let is_listed = |container: &&Container| {
            container.host == host && (container.kind != ContainerKind::Host || !container.links.is_empty())
        };
        let expected = world.model.containers.values().filter(is_listed).map(|container| {
            let networks = world.model.networks_of(container).map(|network| network.name.clone()).collect();
            (container.name.clone(), (container.run.is_some(), networks))
        });
        compare(host, found.collect::<BTreeMap<_, _>>(), expected.collect())?;
    }
    Ok(())
}

/// Checks that every container that a host lists as running has started its command.
pub fn commands_run(lab: &Lab) -> anyhow::Result<()> {
    let running: Vec<ContainerSummary> = lab.http("GET", "/v1/containers", "").decoded()?;
    for name in running
        .iter()
        .filter(|container| container.command.contains("sleep"))
        .map(|container| &container.names)
    {
        let pid = lab.inspect(name).state.pid;
        let command = std::fs::read_to_string(lab.path(format!("/proc/{pid}/cmdline")))?;
        ensure!(command.starts_with("sleep\0"), "{name} is up, but its process is {command:?}");
    }
    Ok(())
}

/// Checks each host's list of links that are impaired or down.
pub fn impairments(world: &World) -> anyhow::Result<()> {
    for host in HOSTS {
        let mut found = BTreeMap::new();
        for link in world.get::<Vec<Impaired>>(host, "impairments?inbound=true&rules=true")? {
            let impairment = match (link.impairment.delay_us, link.impairment.loss_ppm) {
                (0, 0) => None,
                (_, 0) => Some(Impairment::Delay),
                _ => Some(Impairment::TotalLoss),
            };
            found.insert(
                (format!("{}:{}", link.container, link.network), link.inbound, link.to.len()),
                (!link.up, impairment),
            );
        }
        let mut expected = BTreeMap::new();
        for container in world.model.containers.values().filter(|container| container.host == host) {
            for link in container.links.iter().filter(|link| link.is_down || link.impairment.is_some()) {
                let network = &world.model.networks[&link.network].name;
                let name = format!("{}:{network}", container.reference());
                if link.impairment == Some(Impairment::Delay) {
                    expected.insert((name.clone(), true, 0), (link.is_down, link.impairment));
                    expected.insert((name.clone(), false, 1), (link.is_down, link.impairment));
                }
                expected.insert((name, false, 0), (link.is_down, link.impairment));
            }
        }
        compare(host, found, expected)?;
    }
    Ok(())
}
