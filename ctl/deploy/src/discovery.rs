//! Finds the existing nodes and networks of labs, in `vswitchd` and in the container engines.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{Failure, warn};
use vswitch_lab::plan::{Found, FoundNode, STARTING_SUFFIX};
use vswitch_lab::{HOST, Kind, labels};
use vswitch_proto::api::{Container, ContainerSummary, Impaired, InterfaceProblem, Network, Port};
use vswitch_proto::command::{Impairment, ImpairmentRule};
use vswitch_proto::id::{EndpointId, FileDigest, InterfaceName, MacAddr, Name};

use crate::directory::labs;
use crate::engine::{Engine, Inspected, Runtime};
use crate::other_daemons::{Daemon, own_socket};
use crate::records::{Records, run_of};

/// State of a node whose container no longer exists, but whose network namespace does.
const GONE: &str = "gone";

/// State of a running node that has restarted, and has not been configured again.
pub const RESTARTED: &str = "restarted";

/// An existing lab node. The fields have containerlab's names where containerlab has an equivalent.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct NodeStatus {
    pub lab_name: String,
    pub node: String,
    /// Name of the container.
    pub name: String,
    pub container_id: String,
    pub kind: String,
    pub image: String,
    pub state: String,
    pub ipv4_address: String,
    pub ipv6_address: String,
    /// The addresses on the node's links, with their prefix lengths.
    #[serde(default)]
    pub link_addresses: Vec<String>,
    pub file: String,
    /// The node's host: its name in the cluster, or the name given in the topology file.
    pub host: String,
    #[serde(skip)]
    pub digest: String,
    #[serde(skip)]
    pub settings: String,
    /// Path of the lab's hosts file, if the node has mounted it.
    #[serde(skip)]
    pub hosts_file: Option<String>,
    #[serde(skip)]
    pub is_ready: bool,
    #[serde(skip)]
    pub exit_code: i32,
    /// ID of the image that the container was created from.
    #[serde(skip)]
    pub image_id: String,
    /// The reason to recreate the container even if the topology file has not changed.
    #[serde(skip)]
    pub outdated: Option<String>,
    /// See [`FoundNode::volume`].
    #[serde(skip)]
    pub volume: Option<String>,
    /// The engine that runs the container, or `None` if `vswitchd` runs it.
    #[serde(skip)]
    pub runtime: Option<Runtime>,
    /// Interfaces by the name of their network.
    #[serde(skip)]
    pub links: BTreeMap<Name, InterfaceName>,
    /// MAC addresses of the interfaces, by the name of their network.
    #[serde(skip)]
    pub macs: BTreeMap<Name, MacAddr>,
    /// Endpoints of the interfaces, by the name of their network.
    #[serde(skip)]
    pub endpoints: BTreeMap<Name, EndpointId>,
    /// The networks whose interface was deleted in the node since it was configured.
    #[serde(skip)]
    pub lost_links: BTreeSet<Name>,
    /// The topology file's impairments of the interfaces, by the name of their network.
    #[serde(skip)]
    pub impairments: BTreeMap<Name, Impairment>,
    #[serde(skip)]
    pub rules: BTreeMap<Name, Vec<ImpairmentRule>>,
    /// All rows that `impair ls` has for the node.
    #[serde(skip)]
    pub impaired: Vec<Impaired>,
    /// ID under which `vswitchd` adopted the network namespace, if another program runs the container.
    #[serde(skip)]
    pub adopted: Option<String>,
    /// Identifies the current run of a node without an image. See `run_of`.
    #[serde(skip)]
    pub run: String,
    /// Prefix lengths of the IPv4 and the IPv6 address.
    #[serde(skip)]
    pub prefix_lengths: [u8; 2],
    /// Path of the network namespace.
    #[serde(skip)]
    pub namespace: String,
    /// ID of the container whose network namespace this node shares, if any.
    #[serde(skip)]
    pub owner_of_network: Option<String>,
    /// Whether the container belongs to the lab. False for an external container that is only connected to the lab's links.
    #[serde(skip)]
    pub is_own: bool,
}

impl NodeStatus {
    pub fn is_running(&self) -> bool {
        self.state == "running"
    }

    /// Returns the ID of the node's main process, if its network namespace is known.
    pub fn pid(&self) -> Option<u32> {
        self.namespace.strip_prefix("/proc/")?.strip_suffix("/ns/net")?.parse().ok()
    }

    /// Returns the ID of the node's container in `vswitchd`, if it has one.
    pub fn id_in_daemon(&self) -> Option<&String> {
        if self.runtime.is_none() { Some(&self.container_id) } else { self.adopted.as_ref() }
    }
}

#[derive(Debug, Default)]
pub struct Discovery {
    /// Name of the lab, or `None` for all labs.
    pub lab: Option<String>,
    /// The socket of another running daemon whose nodes were left out.
    pub other_daemon: Option<String>,
    /// The container engines that responded.
    pub engines: Vec<Engine>,
    pub statuses: Vec<NodeStatus>,
    /// The networks for links and bridges, with their summaries.
    pub networks: BTreeMap<Name, String>,
    /// See [`Found::has_addresses`].
    pub has_addresses: bool,
}

impl Discovery {
    /// Finds the nodes and networks of one lab, or of all labs. It searches `vswitchd`, the `wanted` container engines, and the
    /// engines that the lab was created with. Networks that span hosts are visible throughout the cluster, so they are included
    /// only if they were created by the host named in `first`.
    ///
    /// # Errors
    /// When `vswitchd`, or a container engine that this lab uses, does not respond.
    pub async fn of(
        client: &Client,
        lab: Option<&Name>,
        first: &str,
        wanted: impl IntoIterator<Item = Runtime>,
    ) -> Result<Discovery, Failure> {
        let lab = lab.map(Name::as_str);
        let is_selected = |found: &BTreeMap<String, String>| {
            found.get(labels::LAB).is_some_and(|name| lab.is_none_or(|lab| lab == name))
        };

        let all: Vec<ContainerSummary> =
            client.fetch(Call::get(&["containers"]).query("all", "true")).await?;
        let ports: Vec<Port> = client.fetch(Call::get(&["ports"])).await?;
        let networks: Vec<Network> = client.fetch(Call::get(&["networks"])).await?;
        let networks: Vec<Network> =
            networks.into_iter().filter(|network| is_selected(&network.labels)).collect();

        let containers = all.iter().map(|container| &container.labels).filter(|labels| is_selected(labels));
        let named = runtimes(networks.iter().map(|network| &network.labels).chain(containers));
        let asked: BTreeSet<Runtime> = named.iter().copied().chain(wanted).collect();

        let links: BTreeMap<Name, String> = networks.iter().filter_map(link_summary).collect();
        let is_own = |network: &&Network| {
            let file = network.labels.get(labels::FILE);
            file.is_none_or(|file| file.strip_prefix(first).is_some_and(|file| file.starts_with(':')))
        };
        let networks: BTreeMap<Name, String> =
            networks.iter().filter(is_own).filter_map(link_summary).collect();

        let mut statuses: BTreeMap<(String, String), NodeStatus> = BTreeMap::new();
        let mut ports_of = BTreeMap::<String, Vec<&Port>>::new();
        ports.iter().for_each(|port| ports_of.entry(port.container_id.to_string()).or_default().push(port));
        for container in all {
            if is_selected(&container.labels) && container.labels.contains_key(labels::NODE) {
                let own = ports_of.remove(&container.id).unwrap_or_default();
                let status = NodeStatus::of_daemon(container, &own, &links);
                statuses.insert((status.lab_name.clone(), status.node.clone()), status);
            }
        }

        let mut discovery = Discovery { lab: lab.map(String::from), networks, ..Discovery::default() };
        for engine in asked.into_iter().map(Engine::new) {
            match engine.containers(lab).await {
                Ok(containers) => discovery.add_engine(client, engine, containers, &mut statuses).await?,
                Err(failure) if lab.is_some() && named.contains(&engine.runtime) => return Err(failure),
                Err(failure) if named.contains(&engine.runtime) => warn(failure),
                // An engine that no lab uses may simply not be running, so do not warn about it.
                Err(_) => {}
            }
        }

        let mut statuses: Vec<NodeStatus> = statuses.into_values().collect();
        statuses.extend(external_nodes(lab.unwrap_or_default(), &ports, &discovery.networks, &statuses));
        add_impairments(
            &mut statuses,
            client.fetch(crate::impairments::list().query("overridden", "true")).await?,
        );
        Ok(Discovery { statuses, ..discovery })
    }

    /// Merges an engine's containers into `statuses`, whose keys are the names of the lab and the node. The containers of another
    /// running daemon are left out.
    async fn add_engine(
        &mut self,
        client: &Client,
        engine: Engine,
        containers: Vec<Inspected>,
        statuses: &mut BTreeMap<(String, String), NodeStatus>,
    ) -> Result<(), Failure> {
        let own = OnceCell::new();
        for container in containers {
            let socket = container.label(labels::SOCKET).map(String::from);
            let is_joined = container.is_joined();
            let mut status = NodeStatus::of_engine(engine.runtime, container);
            let key = (status.lab_name.clone(), status.node.clone());

            // A daemon keeps the nodes that it has linked, even if its socket has moved since.
            let is_linked = statuses.get(&key).is_some_and(|known| known.namespace == status.namespace);
            if !is_linked && let Some(socket) = socket {
                match Daemon::at(&socket, own.get_or_try_init(|| own_socket(client)).await?).await {
                    Daemon::This => {}
                    Daemon::Other => {
                        self.other_daemon = Some(socket);
                        continue;
                    }
                    // A label cannot be changed, and the old one would let a third daemon take the container.
                    Daemon::Gone => status.outdated = Some("the vswitchd that it belonged to is gone".into()),
                }
            }

            let known = statuses.remove(&key).unwrap_or_default();
            statuses.insert(key, status.with_adopted(known, is_joined));
        }

        self.engines.push(engine);
        Ok(())
    }

    /// Finds out which nodes without an image have restarted, and how others have exited. This takes one request for each such node.
    pub async fn inspect_builtin(&mut self, client: &Client) -> Result<(), Failure> {
        let has_exited = |status: &&mut NodeStatus| status.runtime.is_none() && status.state == "exited";
        for status in self.statuses.iter_mut().filter(has_exited) {
            match client.fetch::<Container>(Call::get(&["containers", &status.container_id])).await {
                Err(failure) if failure.is_not_found() => {}
                found => status.exit_code = found?.state.exit_code,
            }
        }

        let is_builtin = |status: &NodeStatus| {
            status.kind == Kind::Linux.as_str() && status.runtime.is_none() && status.is_running()
        };
        if !self.statuses.iter().any(is_builtin) {
            return Ok(());
        }

        let labs = labs(&client.fetch(Call::get(&["info"])).await?)?;
        for status in &mut self.statuses {
            if !is_builtin(status) {
                continue;
            }

            let container: Container =
                match client.fetch(Call::get(&["containers", &status.container_id])).await {
                    Err(failure) if failure.is_not_found() => continue,
                    found => found?,
                };

            let management = container
                .network_settings
                .networks
                .values()
                .find(|found| found.ip_address == status.ipv4_address);
            status.prefix_lengths =
                management.map_or([0; 2], |found| [found.ip_prefix_len, found.global_ipv6_prefix_len]);
            status.run = run_of(&container);
            status.namespace = format!("/proc/{}/ns/net", container.state.pid);

            // The lab's name comes from a label, so it is checked before it becomes part of a path.
            let Ok(lab) = status.lab_name.parse() else { continue };
            if container.state.running && Records::of(&labs, &lab).has_restarted(status) {
                status.state = RESTARTED.into();
            }
        }
        Ok(())
    }

    /// Returns the nodes and networks in the form that the planner uses.
    pub fn found(&self) -> Found {
        let node = |status: &NodeStatus| {
            let there = FoundNode {
                is_external: !status.is_own,
                is_ready: status.is_ready,
                is_running: status.is_running() || status.state == RESTARTED,
                is_restarted: status.state == RESTARTED,
                exit_code: status.exit_code,
                outdated: status.outdated.clone(),
                volume: status.volume.clone(),
                digest: status.digest.clone(),
                settings: status.settings.clone(),
                links: status.links.clone(),
                macs: status.macs.clone(),
                impairments: status.impairments.clone(),
                rules: status.rules.clone(),
                lost_links: status.lost_links.clone(),
            };
            (status.node.clone(), there)
        };
        Found {
            nodes: self.statuses.iter().map(node).collect(),
            networks: self.networks.clone(),
            has_addresses: self.has_addresses,
        }
    }
}

fn add_impairments(statuses: &mut [NodeStatus], links: Vec<Impaired>) {
    for link in links {
        let id = link.container_id.to_string();
        let is_owner =
            |status: &&mut NodeStatus| status.container_id == id || status.id_in_daemon() == Some(&id);
        let Some(status) = statuses.iter_mut().find(is_owner) else { continue };

        status.impaired.push(link.clone());
        if link.inbound || link.source == Impaired::USER || status.id_in_daemon() != Some(&id) {
            continue;
        }

        let mut impairment = Impairment { set_at_ms: 0, ..link.impairment };
        if link.file_lost {
            // No file has this digest, so the planner sets the impairment again.
            impairment.trace = Some(FileDigest([0; 32]));
        }

        if link.to.is_empty() {
            status.impairments.insert(link.network, impairment);
        } else {
            status.rules.entry(link.network).or_default().push(ImpairmentRule { to: link.to, impairment });
        }
    }
}

/// Returns the container engines that are recorded in the given labels.
fn runtimes<'a>(labels: impl Iterator<Item = &'a BTreeMap<String, String>>) -> BTreeSet<Runtime> {
    let names = labels.filter_map(|labels| labels.get(labels::RUNTIMES)).flat_map(|names| names.split(','));
    names.filter_map(Runtime::named).collect()
}

/// The node kind of an external container.
const EXTERNAL: &str = Kind::ExtContainer.as_str();

fn label(labels: &BTreeMap<String, String>, key: &str) -> String {
    labels.get(key).cloned().unwrap_or_default()
}

impl NodeStatus {
    pub(crate) fn labeled(labels: &BTreeMap<String, String>) -> NodeStatus {
        NodeStatus {
            lab_name: label(labels, labels::LAB),
            node: label(labels, labels::NODE),
            kind: label(labels, labels::KIND),
            file: label(labels, labels::FILE),
            digest: label(labels, labels::DIGEST),
            settings: label(labels, labels::SETTINGS),
            hosts_file: labels.get(labels::HOSTS_FILE).cloned(),
            is_own: true,
            ..NodeStatus::default()
        }
    }

    /// Builds the description of a lab node from its container in `vswitchd`. For a Docker or Podman node, that container
    /// represents the network namespace that `vswitchd` adopted.
    fn of_daemon(
        container: ContainerSummary,
        ports: &[&Port],
        networks: &BTreeMap<Name, String>,
    ) -> NodeStatus {
        let own = || ports.iter().copied();
        let link = |port: &Port| Some((port.network.clone(), port.interface.parse().ok()?));
        let is_link = |port: &&Port| networks.contains_key(&port.network);
        let is_deleted =
            |port: &&Port| port.interface_problem().is_some_and(InterfaceProblem::will_be_recreated);
        let address = |ip: Option<String>| ip.unwrap_or_default();

        let management = own().find(|port| !is_link(port));
        let is_adopted = container.kind == "adopted";
        let is_external = container.labels.get(labels::KIND).is_some_and(|kind| kind == EXTERNAL);

        NodeStatus {
            links: own().filter(is_link).filter_map(link).collect(),
            macs: own().map(|port| (port.network.clone(), port.mac)).collect(),
            endpoints: own().map(|port| (port.network.clone(), port.endpoint_id)).collect(),
            lost_links: own().filter(is_deleted).map(|port| port.network.clone()).collect(),
            ipv4_address: address(management.and_then(|port| Some(port.ipv4?.to_string()))),
            ipv6_address: address(management.and_then(|port| Some(port.ipv6?.to_string()))),
            adopted: is_adopted.then(|| container.id.clone()),
            state: if is_adopted && !is_external { GONE.into() } else { container.state },
            is_ready: !container.names.ends_with(STARTING_SUFFIX),
            name: container.names,
            container_id: container.id,
            // For an adopted container, the command field holds the path of its network namespace.
            namespace: container.command,
            ..NodeStatus::labeled(&container.labels)
        }
    }

    /// Combines what an engine reports about a node with what `vswitchd` knows about its adopted network namespace. `is_joined`
    /// is true if the container shares the namespace of the host or of another container.
    fn with_adopted(self, known: NodeStatus, is_joined: bool) -> NodeStatus {
        // A restarted container has a new network namespace, even if vswitchd has not noticed yet.
        let is_same = self.namespace == known.namespace;
        // vswitchd does not know about a container that shares another network namespace and has no links.
        let is_unknown = is_joined && known.adopted.is_none();
        let is_restarted = self.is_running() && !is_same && !is_unknown;

        NodeStatus {
            is_ready: known.is_ready || is_unknown || known.adopted.is_none() && self.state == "exited",
            state: if is_restarted { RESTARTED.into() } else { self.state },
            links: if is_same { known.links } else { BTreeMap::new() },
            macs: known.macs,
            endpoints: known.endpoints,
            lost_links: known.lost_links,
            adopted: known.adopted,
            ..self
        }
    }

    pub(crate) fn of_engine(runtime: Runtime, container: Inspected) -> NodeStatus {
        let owner_of_network = container.owner_of_network().map(String::from);
        let volume = container.volume();
        let endpoints = container.network_settings.networks.unwrap_or_default();
        let first = |address: fn(&super::engine::InspectedEndpoint) -> &String| {
            endpoints.values().map(address).find(|address| !address.is_empty()).cloned().unwrap_or_default()
        };

        NodeStatus {
            owner_of_network,
            volume,
            name: container.name.trim_start_matches('/').into(),
            container_id: container.id,
            image: container.config.image,
            image_id: container.image,
            exit_code: container.state.exit_code,
            state: container.state.status,
            namespace: format!("/proc/{}/ns/net", container.state.pid),
            ipv4_address: first(|endpoint| &endpoint.ipv4),
            ipv6_address: first(|endpoint| &endpoint.ipv6),
            prefix_lengths: endpoints
                .values()
                .next()
                .map_or([0; 2], |found| [found.ipv4_length, found.ipv6_length]),
            runtime: Some(runtime),
            ..NodeStatus::labeled(&container.config.labels.unwrap_or_default())
        }
    }
}

/// Finds the outsiders that are connected to a lab's links: the host itself, and `vswitchd` containers that are not lab nodes.
fn external_nodes(
    lab: &str,
    ports: &[Port],
    networks: &BTreeMap<Name, String>,
    statuses: &[NodeStatus],
) -> Vec<NodeStatus> {
    let mut found: BTreeMap<String, NodeStatus> = BTreeMap::new();
    let ids: BTreeSet<&String> =
        statuses.iter().flat_map(|status| status.adopted.iter().chain([&status.container_id])).collect();

    for port in ports.iter().filter(|port| networks.contains_key(&port.network)) {
        let id = port.container_id.to_string();
        if ids.contains(&id) {
            continue;
        }
        let Ok(interface) = port.interface.parse() else { continue };

        let is_host = port.owner == Kind::Host.as_str();
        let name = if is_host { HOST.into() } else { port.container.to_string() };
        // A node of the lab may have the same name.
        let is_taken = !is_host && name == HOST || statuses.iter().any(|status| status.node == name);

        let status = found.entry(id.clone()).or_insert_with(|| NodeStatus {
            lab_name: lab.into(),
            node: if is_taken { id.clone() } else { name.clone() },
            name,
            container_id: id,
            kind: if is_host { Kind::Host.as_str() } else { EXTERNAL }.into(),
            state: "running".into(),
            is_ready: true,
            ..NodeStatus::default()
        });
        status.links.insert(port.network.clone(), interface);
    }

    found.into_values().collect()
}

/// Returns the name and the [summary](vswitch_lab::Network::summary) of a network that is a link or a bridge of a lab.
pub fn link_summary(network: &Network) -> Option<(Name, String)> {
    Some((network.name.parse().ok()?, network.labels.get(labels::NETWORK)?.clone()))
}
