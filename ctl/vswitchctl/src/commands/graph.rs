//! `vswitchctl graph`: draws a diagram of hosts, networks and containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use tokio::time::timeout;
use vswitch_client::Events;
use vswitch_proto::api::{
    ListedPort, Topology, TopologyContainer, TopologyHost, TopologyInterface, TopologyNetwork,
};
use vswitch_proto::id::NetworkId;
use vswitch_proto::text::natural_key;

use crate::args::{GraphArgs, GraphFormat};
use crate::client::{Call, Client};
use crate::failure::{Failure, UNREACHABLE, complain, print};
use crate::graph::{self, Diagram, Edge, Host, Network, Node};
use crate::private_file;

/// Time without events after which the diagram is redrawn. A single command often causes several events.
const SETTLING: Duration = Duration::from_millis(300);

/// Maximum interval between two polls of the topology. Polling is needed because the local daemon does not report container
/// events from other hosts.
const LOOK: Duration = Duration::from_secs(5);

pub async fn execute(client: &Client, args: GraphArgs) -> Result<u8, Failure> {
    let Some(path) = args.output.as_deref() else {
        print(draw(client, &args).await?)?;
        return Ok(0);
    };
    // Subscribe before the first drawing, so that no change is missed.
    let events = if args.watch { Some(client.events(None, None).await?) } else { None };
    let picture = draw(client, &args).await?;
    private_file::write_public(path, picture.as_bytes())?;
    match events {
        Some(events) => watch(client, &args, path, picture, events).await,
        None => Ok(0),
    }
}

async fn draw(client: &Client, args: &GraphArgs) -> Result<String, Failure> {
    let call = Call::get(&["topology"]).query("local", if args.local { "true" } else { "false" });
    let diagram = diagram(&client.fetch(call).await?);
    Ok(match args.format() {
        GraphFormat::Svg => graph::svg(&diagram),
        GraphFormat::Dot => graph::dot(&diagram),
        GraphFormat::Mermaid => graph::mermaid(&diagram),
    })
}

/// Rewrites the output file whenever the diagram changes.
async fn watch(
    client: &Client,
    args: &GraphArgs,
    path: &Path,
    mut last: String,
    mut events: Events,
) -> Result<u8, Failure> {
    loop {
        match timeout(LOOK, events.next()).await {
            Ok(Ok(Some(_))) => settle(&mut events).await,
            Ok(Ok(None)) => {
                complain("lost the connection to the daemon; reconnecting");
                events.resume().await.map_err(|error| client.failure(error))?;
            }
            Ok(Err(error)) => return Err(client.failure(error)),
            Err(_) => {}
        }

        let picture = match draw(client, args).await {
            // Ignore an unreachable daemon. It also ends the event stream, which the next iteration handles.
            Err(failure) if failure.code() == UNREACHABLE => continue,
            picture => picture?,
        };
        if picture != last {
            private_file::write_public(path, picture.as_bytes())?;
            last = picture;
        }
    }
}

/// Discards events until none has arrived for `SETTLING`, or until a time limit is reached.
async fn settle(events: &mut Events) {
    let reading = async { while let Ok(Ok(Some(_))) = timeout(SETTLING, events.next()).await {} };
    // Errors can be ignored here, because the next read of the stream runs into them again.
    let _ = timeout(LOOK, reading).await;
}

/// Maps a host index (`None` for cluster-wide networks) and a network ID to the network's index in the diagram. The host is part
/// of the key because hosts cloned from one disk image may have networks with the same ID.
type Places = BTreeMap<(Option<usize>, NetworkId), usize>;

/// Converts the daemon's topology to a diagram.
fn diagram(topology: &Topology) -> Diagram {
    let members: BTreeSet<NetworkId> =
        topology.hosts.iter().flat_map(used).map(|interface| interface.network).collect();
    let mut diagram = Diagram::default();
    let mut places = Places::new();

    let mut networks: Vec<&TopologyNetwork> = topology.networks.iter().collect();
    networks.sort_by_cached_key(|network| natural_key(network.name.as_str()));
    for network in &networks {
        places.insert((None, network.id), diagram.networks.len());
        diagram.networks.push(describe(network));
    }

    for (host, at) in topology.hosts.iter().zip(0..) {
        let shown = add_host(&mut diagram, &mut places, host, at);
        diagram.hosts.push(shown);
    }

    // A cluster-wide network without containers exists on every host, but is drawn only on the first.
    let empty = networks.iter().filter(|network| !members.contains(&network.id));
    let empty: Vec<usize> = empty.map(|network| places[&(None, network.id)]).collect();
    if let Some(first) = diagram.hosts.first_mut() {
        first.networks.extend(empty);
    }

    let mut remotes: BTreeMap<IpAddr, Vec<usize>> = BTreeMap::new();
    for network in networks {
        let place = places[&(None, network.id)];
        network.remotes.iter().for_each(|remote| remotes.entry(*remote).or_default().push(place));
    }
    diagram.hosts.extend(remotes.into_iter().map(|(remote, networks)| Host {
        name: remote.to_string(),
        detail: "outside of the cluster".into(),
        networks,
        ..Host::default()
    }));
    diagram
}

fn used(host: &TopologyHost) -> impl Iterator<Item = &TopologyInterface> {
    host.containers.iter().flat_map(|container| &container.interfaces)
}

fn add_host(diagram: &mut Diagram, places: &mut Places, host: &TopologyHost, at: usize) -> Host {
    let members: BTreeSet<NetworkId> = used(host).map(|interface| interface.network).collect();
    // The built-in networks exist on every host, so they are shown only if a container uses them.
    let is_shown = |network: &&TopologyNetwork| {
        members.contains(&network.id) || !matches!(network.name.as_str(), "bridge" | "host")
    };
    let mut networks: Vec<&TopologyNetwork> = host.networks.iter().filter(is_shown).collect();
    networks.sort_by_cached_key(|network| natural_key(network.name.as_str()));

    let first = diagram.networks.len();
    for network in networks {
        places.insert((Some(at), network.id), diagram.networks.len());
        diagram.networks.push(describe(network));
    }

    let place = |id: NetworkId| places.get(&(Some(at), id)).or_else(|| places.get(&(None, id))).copied();
    let mut containers: Vec<&TopologyContainer> = host.containers.iter().collect();
    containers.sort_by_cached_key(|container| natural_key(container.name.as_str()));

    let unlisted = match host.unlisted {
        0 => None,
        unlisted => Some(format!("{unlisted} more containers")),
    };
    let problems: Vec<String> =
        host.problem.iter().map(|problem| format!("incomplete: {problem}")).chain(unlisted).collect();

    Host {
        name: host.name.to_string(),
        detail: host.vtep.map(|vtep| vtep.to_string()).unwrap_or_default(),
        problem: problems.join("; "),
        networks: (first..diagram.networks.len()).collect(),
        nodes: containers.into_iter().map(|container| node(container, place)).collect(),
    }
}

fn describe(network: &TopologyNetwork) -> Network {
    // This comes first, because the SVG format truncates a long text.
    let encrypted = network.encrypted.then(|| "encrypted".to_owned());
    let subnets = network.subnets.iter().map(ToString::to_string);
    let driver =
        Some(network.driver.clone()).filter(|driver| driver != "bridge" && *driver != *network.name.as_str());
    let parent = network.parent.as_ref().map(|parent| format!("on {parent}"));
    let facts: Vec<String> = encrypted.into_iter().chain(subnets).chain(driver).chain(parent).collect();
    Network { name: network.name.to_string(), detail: facts.join(" ") }
}

fn node(container: &TopologyContainer, place: impl Fn(NetworkId) -> Option<usize>) -> Node {
    let edge = |interface: &TopologyInterface| {
        let addresses: Vec<String> = [interface.ipv4.map(IpAddr::V4), interface.ipv6.map(IpAddr::V6)]
            .into_iter()
            .flatten()
            .map(|address| address.to_string())
            .collect();
        let label = addresses.first().unwrap_or(&interface.name).clone();
        let detail = format!("{} {}", interface.name, addresses.join(" "));
        // A network that was just created may be missing from the topology.
        Some(Edge { network: place(interface.network)?, label, detail: detail.trim().into() })
    };

    let shared = container.network_of.as_ref();
    Node {
        name: if container.is_host { "the host itself".into() } else { container.name.to_string() },
        detail: shared.map(|owner| format!("network of {owner}")).unwrap_or_default(),
        ports: published(&container.ports),
        edges: container.interfaces.iter().filter_map(edge).collect(),
    }
}

/// A published port. The field order makes consecutive ports sort next to each other.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PortMapping<'a> {
    protocol: &'a str,
    /// The host address, or an empty string for all addresses.
    address: &'a str,
    public: u16,
    private: u16,
}

impl<'a> PortMapping<'a> {
    /// Returns the mapping of a published port, or `None` if the port is only exposed.
    fn of(port: &'a ListedPort) -> Option<PortMapping<'a>> {
        let address = port.ip.as_deref().filter(|ip| !matches!(*ip, "0.0.0.0" | "::")).unwrap_or_default();
        let public = port.public_port?;
        let private = port.private_port;
        Some(PortMapping { protocol: &port.protocol, address, public, private })
    }

    fn is_followed_by(&self, next: &PortMapping<'_>) -> bool {
        let next_ports = (self.public.checked_add(1), self.private.checked_add(1));
        (self.protocol, self.address, next_ports)
            == (next.protocol, next.address, (Some(next.public), Some(next.private)))
    }
}

/// Formats published ports, such as `8080→80`. Duplicates are removed, and consecutive ports are merged into ranges.
fn published(ports: &[ListedPort]) -> Vec<String> {
    let mut places: Vec<PortMapping<'_>> = ports.iter().filter_map(PortMapping::of).collect();
    places.sort_unstable();
    places.dedup();

    let range = |first: u16, more: u16| match more {
        0 => first.to_string(),
        more => format!("{first}-{}", first + more),
    };
    let text = |group: &[PortMapping<'_>]| {
        let PortMapping { protocol, address, public, private } = &group[0];
        let address = match address {
            &"" => String::new(),
            ipv6 if ipv6.contains(':') => format!("[{ipv6}]:"),
            ipv4 => format!("{ipv4}:"),
        };
        let more = (group.len() - 1) as u16;
        let protocol = if *protocol == "tcp" { String::new() } else { format!("/{protocol}") };
        format!("{address}{}→{}{protocol}", range(*public, more), range(*private, more))
    };

    places.chunk_by(PortMapping::is_followed_by).map(text).collect()
}

#[cfg(test)]
mod tests;
