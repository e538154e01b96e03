//! Translates the names in topology files to the names that `vswitchd` knows.
//!
//! A bridge that is a network has no interfaces, so `BRIDGE:PORT` leads to the interface at the other end of that link.

use std::collections::BTreeMap;
use std::path::Path;

use vswitch_cli::client::{ANSWER_TIMEOUT, Call, Client};
use vswitch_cli::failure::{CONFLICT, Failure, NOT_FOUND, USAGE, complain};
use vswitch_lab::plan::STARTING_SUFFIX;
use vswitch_lab::{HOST, bridges, labels};
use vswitch_proto::api::{ContainerSummary, Error, Network, Port};
use vswitch_proto::command::{Destination, Direction};

use crate::query::containers_named;
use crate::{artifacts, directory, remote_nodes};

/// The meaning of `NODE` or `NODE:INTERFACE`.
enum Resolved {
    /// A container, its interface, the network of a bridge, or a name that no lab knows.
    Name(String),
    /// A port of a bridge that is a network. `peer` is the interface at the other end.
    BridgePort { peer: String },
}

/// The reasons to prefer one meaning of a name to another, the strongest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Whether a container has the name itself.
    is_exact: bool,
    /// Whether the lab's topology file is in the current directory.
    is_here: bool,
    /// Whether it is a container rather than a bridge.
    is_container: bool,
}

/// Containers, indexed by their names, their names in a lab, and the names of the lab's bridges that they are on.
struct Candidates<'a> {
    all: &'a [ContainerSummary],
    by_name: BTreeMap<&'a str, Vec<&'a ContainerSummary>>,
}

impl<'a> Candidates<'a> {
    fn new(all: &'a [ContainerSummary]) -> Candidates<'a> {
        let mut by_name: BTreeMap<&str, Vec<&ContainerSummary>> = BTreeMap::new();
        for container in all {
            let own = [container.names.as_str(), label(container, labels::NODE)];
            let bridges = bridges_of(container).flat_map(|(network, bridge)| [network.as_str(), bridge]);
            for name in own.into_iter().chain(bridges) {
                by_name.entry(name).or_default().push(container);
            }
        }
        Candidates { all, by_name }
    }
}

/// Returns the networks of a container that belong to its lab, each with its name in the lab.
fn bridges_of(container: &ContainerSummary) -> impl Iterator<Item = (&String, &str)> {
    let lab = label(container, labels::LAB);
    container
        .networks
        .iter()
        .filter_map(move |network| Some((network, network.strip_prefix(lab)?.strip_prefix('-')?)))
}

/// Whether the topology file of a container's lab is in the current directory.
fn is_here(container: &ContainerSummary) -> bool {
    Path::new(label(container, labels::FILE)).parent() == Some(&std::env::current_dir().unwrap_or_default())
}

/// Splits `NODE` or `NODE:INTERFACE`.
fn split(link: &str) -> (&str, Option<&str>) {
    link.rsplit_once(':').map_or((link, None), |(name, port)| (name, Some(port)))
}

/// Replaces the names of lab nodes in `NODE:INTERFACE` with the names of their containers, for an impairment. The frames that a
/// bridge's port sends are those that the other end receives.
pub async fn resolve_links(
    client: &Client,
    all: &[ContainerSummary],
    links: Vec<String>,
) -> Result<Vec<String>, Failure> {
    let (names, directions): (Vec<String>, Vec<Direction>) = links
        .iter()
        .map(|link| Direction::split(link))
        .map(|(name, direction)| (name.into(), direction))
        .unzip();
    let name = |(resolved, direction): (Resolved, Direction)| match (resolved, direction) {
        (Resolved::Name(name), _) => name + direction.suffix(),
        (Resolved::BridgePort { peer }, Direction::Outbound) => peer + Direction::Inbound.suffix(),
        (Resolved::BridgePort { peer }, Direction::Inbound) => peer,
    };
    Ok(resolve_all(client, all, &names).await?.into_iter().zip(directions).map(name).collect())
}

/// Replaces the names of lab nodes among the destinations of a rule with the names of their containers. Only the nodes in the lab
/// of the sending container count, because several labs may have the same nodes.
pub fn resolve_destinations(all: &[ContainerSummary], sender: &str, to: &[Destination]) -> Vec<Destination> {
    if to.is_empty() {
        return Vec::new();
    }

    let lab = all
        .iter()
        .find(|container| container.names == sender)
        .map_or("", |sender| label(sender, labels::LAB));
    let nodes: BTreeMap<&str, &str> = all
        .iter()
        .filter(|container| !lab.is_empty() && label(container, labels::LAB) == lab)
        .map(|container| (label(container, labels::NODE), name_in_rules(container)))
        .collect();

    let container_of = |destination: &Destination| nodes.get(destination.to_string().as_str())?.parse().ok();
    to.iter().map(|destination| container_of(destination).unwrap_or_else(|| destination.clone())).collect()
}

/// Like [`resolve_links`], for a change that affects both ends of a link. A bridge's port is replaced with the other end.
pub async fn resolve_either_end(
    client: &Client,
    all: &[ContainerSummary],
    links: Vec<String>,
) -> Result<Vec<String>, Failure> {
    let name = |(Resolved::Name(name) | Resolved::BridgePort { peer: name })| name;
    Ok(resolve_all(client, all, &links).await?.into_iter().map(name).collect())
}

/// Replaces the name of a lab node, unless one of the API's `objects` has this name. A bridge is no match for `containers`.
pub async fn resolve_node(client: &Client, objects: &str, name: &mut String) -> Result<(), Failure> {
    let start = std::time::Instant::now();
    match client.fetch_bytes(Call::get(&[objects, name])).await {
        // The name of a node, such as c1, takes precedence over an ID that starts with it.
        Ok(_) if !may_be_id_prefix(name) => return Ok(()),
        Err(failure) if start.elapsed() >= ANSWER_TIMEOUT => return Err(failure),
        // The command reports this, after any mistake in its arguments.
        Err(failure) if !matches!(failure.code(), NOT_FOUND | USAGE) => return Ok(()),
        _ => {}
    }

    let with_bridges = objects != "containers";
    let (node, _) = split(name);
    let mut candidates = containers_named(client, node).await?;
    let outranks_bridges = |container: &ContainerSummary| {
        container.names == node || label(container, labels::NODE) == node && is_here(container)
    };
    if with_bridges && !candidates.iter().any(outranks_bridges) {
        candidates = containers(client).await?;
    }

    match resolve(client, &Candidates::new(&candidates), name, with_bridges).await? {
        Resolved::Name(found) => *name = found,
        Resolved::BridgePort { peer } => {
            complain(format_args!(
                "using {peer}, the other end of {name}; its frames appear before any impairment"
            ));
            *name = peer;
        }
    }
    Ok(())
}

/// Fails if vswitchd would take the name of a lab node for the start of another container's ID. Commands that do not accept the
/// names of nodes call this instead of [`resolve_node`].
pub async fn refuse_node_as_id(client: &Client, name: &str) -> Result<(), Failure> {
    if !may_be_id_prefix(name)
        || containers_named(client, name).await?.iter().any(|found| found.names == name)
    {
        return Ok(());
    }

    let all = containers(client).await?;
    if !all.iter().any(|container| container.id.starts_with(name)) {
        return Ok(());
    }

    match resolve(client, &Candidates::new(&all), name, false).await? {
        Resolved::Name(container) if container != name => Err(Failure::new(
            CONFLICT,
            format_args!(
                "{name} is both a lab node and the start of an ID; specify {container} or a longer ID"
            ),
        )),
        _ => Ok(()),
    }
}

/// Returns whether a name could match an ID by accident.
fn may_be_id_prefix(name: &str) -> bool {
    name.len() < 12 && name.chars().all(|c| c.is_ascii_hexdigit())
}

/// Lists all containers, whether or not they run.
pub async fn containers(client: &Client) -> Result<Vec<ContainerSummary>, Failure> {
    client.fetch(Call::get(&["containers"]).query("all", "true")).await
}

async fn resolve_all(
    client: &Client,
    all: &[ContainerSummary],
    links: &[String],
) -> Result<Vec<Resolved>, Failure> {
    let candidates = Candidates::new(all);
    let mut resolved = Vec::new();
    for link in links {
        resolved.push(resolve(client, &candidates, link, true).await?);
    }
    Ok(resolved)
}

/// Resolves one name to the candidate with the highest [`Rank`].
async fn resolve(
    client: &Client,
    candidates: &Candidates<'_>,
    link: &str,
    with_bridges: bool,
) -> Result<Resolved, Failure> {
    let (name, interface) = split(link);

    // The candidates by their full names, each with a container of its lab.
    let mut found = BTreeMap::new();
    for container in candidates.by_name.get(name).into_iter().flatten().copied() {
        let is_here = is_here(container);
        let rank = Rank { is_exact: container.names == name, is_here, is_container: true };
        if rank.is_exact || container.labels.get(labels::NODE).is_some_and(|node| node == name) {
            found.insert(&container.names, (rank, container));
        }
        for (network, _) in bridges_of(container)
            .filter(|(network, bridge)| with_bridges && (*bridge == name || *network == name))
        {
            found
                .entry(network)
                .or_insert((Rank { is_exact: false, is_here, is_container: false }, container));
        }
    }

    let best = found.values().map(|(rank, _)| *rank).max();
    found.retain(|_, (rank, _)| Some(*rank) == best);
    if found.len() > 1 {
        let names: Vec<&str> = found.keys().map(|name| name.as_str()).collect();
        let message = format!("several labs have a node {name}; specify one of: {}", names.join(", "));
        return Err(Failure::new(CONFLICT, message));
    }

    Ok(match (found.pop_first(), interface) {
        (None, _) => {
            refuse_remote_node(client, name, with_bridges && interface.is_none()).await?;
            Resolved::Name(link.into())
        }
        (Some((full_name, _)), None) => Resolved::Name(full_name.clone()),
        (Some((network, (rank, member))), Some(port)) if !rank.is_container => {
            Resolved::BridgePort { peer: peer(candidates.all, member, network, port)? }
        }
        (Some((_, (_, node))), Some(port)) => Resolved::Name(interface_of(client, node, port).await?),
    })
}

/// Fails if a name belongs to a lab node on another host. With `may_be_network`, a network with that name takes precedence.
async fn refuse_remote_node(client: &Client, name: &str, may_be_network: bool) -> Result<(), Failure> {
    let info = directory::identity(client).await?;
    // A user without a home directory has no labs.
    let Ok(labs) = directory::labs(&info) else { return Ok(()) };
    let Some((lab, host)) = remote_nodes::find(&labs, name) else { return Ok(()) };

    if may_be_network {
        let networks: Vec<Network> = client.fetch(Call::get(&["networks"])).await?;
        if networks.iter().any(|network| network.name == name) {
            return Ok(());
        }
    }
    Err(Failure::new(
        CONFLICT,
        format_args!("node {name} of lab {lab} is on another host; {} on {host}", Error::ON_OTHER_HOST),
    ))
}

/// Returns a container's name without the suffix of a lab node that is starting, which is how rules name it.
pub fn name_in_rules(container: &ContainerSummary) -> &str {
    match container.names.strip_suffix(STARTING_SUFFIX) {
        Some(name) if container.labels.contains_key(labels::NODE) => name,
        _ => &container.names,
    }
}

pub fn label<'a>(container: &'a ContainerSummary, key: &str) -> &'a str {
    container.labels.get(key).map_or("", String::as_str)
}

/// Returns `CONTAINER:INTERFACE`. A Linux bridge has other names for the ports whose names are not valid in Linux.
async fn interface_of(client: &Client, node: &ContainerSummary, port: &str) -> Result<String, Failure> {
    let renamed = bridges::interface_of(port);
    let is_it = |found: &Port| found.container.as_str() == node.names && found.interface == renamed;
    let is_renamed = node.labels.contains_key(labels::BRIDGE)
        && client.fetch::<Vec<Port>>(Call::get(&["ports"])).await?.iter().any(is_it);
    Ok(format!("{}:{}", node.names, if is_renamed { &renamed } else { port }))
}

/// Returns the interface that is linked to a port of the bridge `network`. `member` is any node on that bridge.
fn peer(
    all: &[ContainerSummary],
    member: &ContainerSummary,
    network: &str,
    port: &str,
) -> Result<String, Failure> {
    let lab = label(member, labels::LAB);
    let file = label(member, labels::FILE);
    let bridge = &network[lab.len() + 1..];
    let failed = |reason: String| Failure::new(NOT_FOUND, format_args!("{bridge}:{port} {reason}"));

    let peers = artifacts::peers(lab, file, bridge).ok_or_else(|| {
        failed(format!(
            "is known only from clab-{lab} beside {file}; name the node's end of the link instead"
        ))
    })?;
    let Some((container, interface)) = peers.get(port) else {
        let ports: Vec<&str> = peers.keys().map(String::as_str).collect();
        return Err(failed(format!("does not exist; the bridge has the ports {}", ports.join(", "))));
    };

    // A node may be able to write the file, so it must not lead to a container outside the bridge.
    let is_peer = |found: &ContainerSummary| {
        found.names == *container && found.networks.iter().any(|name| name == network)
    };
    if container != HOST && !all.iter().any(is_peer) {
        return Err(failed(format!(
            "leads to a node that is not on this host; use {container}:{interface} on its host"
        )));
    }
    Ok(format!("{container}:{interface}"))
}
