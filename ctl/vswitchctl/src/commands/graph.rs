//! `vswitchctl graph`: a picture of hosts, networks and containers.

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

/// Time without a change after which there is a new picture: one command often makes several.
const SETTLING: Duration = Duration::from_millis(300);

/// Longest time between two looks. Other hosts report no events of their containers here.
const LOOK: Duration = Duration::from_secs(5);

pub async fn execute(client: &Client, args: GraphArgs) -> Result<u8, Failure> {
    let Some(path) = args.output.as_deref() else {
        print(draw(client, &args).await?)?;
        return Ok(0);
    };
    // Before the first look, so that no change is missed.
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

/// Writes the picture whenever it is another one.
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
                complain("the connection to the daemon broke; connecting again");
                events.resume().await.map_err(|error| client.failure(error))?;
            }
            Ok(Err(error)) => return Err(client.failure(error)),
            Err(_) => {}
        }
        let picture = match draw(client, args).await {
            // The end of the events tells of it, too.
            Err(failure) if failure.code() == UNREACHABLE => continue,
            picture => picture?,
        };
        if picture != last {
            private_file::write_public(path, picture.as_bytes())?;
            last = picture;
        }
    }
}

/// Reads events until there is none for a moment, but not for ever.
async fn settle(events: &mut Events) {
    let reading = async { while let Ok(Ok(Some(_))) = timeout(SETTLING, events.next()).await {} };
    // Whatever has ended the events ends them again.
    let _ = timeout(LOOK, reading).await;
}

/// Networks in a diagram, by the host that has them. Hosts made from one disk image may have networks of one id.
type Places = BTreeMap<(Option<usize>, NetworkId), usize>;

/// Makes a diagram of hosts with their containers.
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
    // A network of the cluster without containers is on all hosts, and shown on the first one.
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
    // Those that every host has are shown when they are used.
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
    let subnets = network.subnets.iter().map(ToString::to_string);
    let driver =
        Some(network.driver.clone()).filter(|driver| driver != "bridge" && *driver != *network.name.as_str());
    let facts: Vec<String> = subnets.chain(driver).collect();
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
        // One that was created a moment ago may be missing.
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

/// A published port. Those that follow each other are sorted so.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PortMapping<'a> {
    protocol: &'a str,
    /// Address of the host; empty for all of them.
    address: &'a str,
    public: u16,
    private: u16,
}

impl<'a> PortMapping<'a> {
    /// The port, unless it is only exposed.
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

/// Published ports such as `8080→80`, each once, with ranges in one piece.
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
