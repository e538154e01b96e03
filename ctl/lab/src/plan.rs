//! Computes the steps that bring a running lab in line with its topology file.
//!
//! [`change`](crate::change) decides what happens to each node. While a node is being created, its container name in `vswitchd`
//! has a [suffix](STARTING_SUFFIX), which is removed after its `exec` commands have run. A node whose start was interrupted at
//! any point is therefore detected and recreated.
//!
//! A multi-host lab has one plan per host, and all hosts finish a stage before any host starts the next. Only the first host,
//! where the command runs, creates and removes the networks that span hosts.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use vswitch_proto::command::{Impairment, ImpairmentRule};
use vswitch_proto::id::{InterfaceName, MacAddr, Name};

use crate::change::{Change, has_network, impairment_changes};
use crate::hosts::HostName;
use crate::links::{End, OVERLAY};
use crate::node::{HOST, Kind, NetworkMode, Node};
use crate::startup::Moment;
use crate::topology::Lab;

/// Suffix of a node's container name in `vswitchd` until the node is ready.
pub const STARTING_SUFFIX: &str = vswitch_proto::command::LAB_STARTING_SUFFIX;

/// The nodes and networks of a lab that currently exist on one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    pub nodes: BTreeMap<String, FoundNode>,
    /// Networks with their [summaries](crate::Network::summary).
    pub networks: BTreeMap<Name, String>,
    /// Whether an earlier `lab up` has [recorded](Step::RecordAddresses) addresses on this host.
    #[serde(default)]
    pub has_addresses: bool,
}

impl Found {
    /// Whether a network spans hosts.
    pub fn is_overlay(&self, name: &Name) -> bool {
        self.networks.get(name).is_some_and(|summary| summary.ends_with(OVERLAY))
    }
}

/// A lab node that already exists on a host. For a container outside the lab, the planner compares only the links.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundNode {
    /// Whether the container is external, so that only its links belong to the lab. The user may also have connected those links
    /// manually.
    #[serde(rename = "is_stranger")]
    pub is_external: bool,
    pub is_ready: bool,
    pub is_running: bool,
    /// Whether the container has restarted since its `exec` commands ran. A Docker or Podman container then has no links.
    #[serde(default)]
    pub is_restarted: bool,
    /// Exit code of the node's command, if it has exited.
    #[serde(default)]
    pub exit_code: i32,
    /// The reason to recreate the container even if the topology file has not changed, such as a newer image.
    #[serde(default)]
    pub outdated: Option<String>,
    /// Path of a volume that the container's image declares, and that is deleted with the container.
    #[serde(default)]
    pub volume: Option<String>,
    /// [Digest](Lab::digest) of the settings and links that the node was created with.
    pub digest: String,
    /// [Digests](Lab::setting_digests) of the node's settings. Empty if the node does not have that label.
    #[serde(default)]
    pub settings: String,
    pub links: BTreeMap<Name, InterfaceName>,
    /// MAC addresses of the node's links, by network name.
    #[serde(default)]
    pub macs: BTreeMap<Name, MacAddr>,
    /// Impairments of the node's links, by network name.
    #[serde(default)]
    pub impairments: BTreeMap<Name, Impairment>,
    /// Impairment rules of the node's links, by network name.
    #[serde(default)]
    pub rules: BTreeMap<Name, Vec<ImpairmentRule>>,
    /// The networks whose interface was deleted in the node. `vswitchd` recreates such an interface, but not its configuration.
    #[serde(default)]
    pub lost_links: BTreeSet<Name>,
}

/// One step of a plan. Nodes are identified by their name in the topology file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Pulls a node's image. One step covers all nodes that use the same image.
    Fetch(String),
    RemoveNode(String),
    RemoveNetwork(Name),
    /// Creates the management network if it does not exist.
    AddManagement,
    /// Removes the management network if no lab uses it.
    RemoveManagement,
    AddNetwork(Name),
    /// Starts a node with its links, or connects the links of an external container.
    AddNode(String),
    /// Removes a running node's interfaces on these networks.
    Disconnect(String, Vec<Name>),
    /// Adds a running node's interfaces on these networks.
    Connect(String, Vec<Name>),
    /// Prepares a restarted node for its `exec` commands, and connects its links again if it has lost them.
    Restore(String),
    /// Gives a node's interfaces on these networks the impairment and the rules that the topology file has for them.
    Impair(String, Vec<Name>),
    /// Makes the addresses of the lab's links known on this host, beside those that the nodes may still have.
    RecordAddresses,
    /// Gives a node its addresses and routes, in place of those from an earlier file.
    Route(String),
    /// Forgets the addresses that are no longer in the file.
    PruneAddresses,
    /// Runs a node's `exec` commands.
    Exec(String),
    /// Waits until a node is healthy.
    AwaitHealth(String),
    /// Waits until a node has exited.
    AwaitExit(String),
    /// Marks a node as ready by removing the suffix from its container name.
    Finish(String),
}

impl Step {
    /// Returns the step that undoes this step, if there is one.
    pub fn undo(&self) -> Option<Step> {
        match self {
            Step::AddManagement => Some(Step::RemoveManagement),
            Step::AddNetwork(name) => Some(Step::RemoveNetwork(name.clone())),
            Step::AddNode(name) => Some(Step::RemoveNode(name.clone())),
            Step::Connect(name, networks) => Some(Step::Disconnect(name.clone(), networks.clone())),
            _ => None,
        }
    }
}

/// A sequence of stages. The steps within a stage can run concurrently, even on different hosts. A plan without steps means that
/// the lab is up to date.
pub type Plan = Vec<Vec<Step>>;

impl Lab {
    /// Returns a node's link interfaces, by network name.
    pub fn links_of(&self, node: &str) -> BTreeMap<&Name, &End> {
        let networks = self.networks.iter();
        networks.filter_map(|(name, network)| network.ends.get(node).map(|end| (name, end))).collect()
    }

    /// Whether `ipv4`, `ipv6` or `routes` affects a node.
    pub fn is_addressed(&self, node: &Node) -> bool {
        node.extras.has_lab_hosts || self.addressing.has_node(&node.name)
    }
}

/// A map with one value per host of a lab. The key `None` is the local host.
pub type Hosts<T> = BTreeMap<Option<HostName>, T>;

/// Whether the lab as a whole is starting, as it also does after a reboot. In that case, the `exec` commands of the host and of
/// external containers run.
fn is_starting(lab: &Lab, found: &Hosts<Found>) -> bool {
    let has_own = lab.nodes.values().any(|node| node.kind.is_own());
    let nodes = || found.values().flat_map(|found| found.nodes.values());
    let has_ended = |node: &FoundNode| has_own && (node.is_external || !node.is_running);
    nodes().all(has_ended) || nodes().any(|node| !node.is_ready)
}

/// Describes what [`up`] does to the lab's existing nodes and why, one line for each node.
pub fn explain(lab: &Lab, found: &Hosts<Found>) -> Vec<String> {
    let mut lines = Vec::new();
    let is_starting = is_starting(lab, found);
    for (host, found) in found {
        let part = lab.part(host.as_ref());
        for (name, there) in found.nodes.iter().filter(|(_, there)| !there.is_external) {
            lines.extend(match part.nodes.get(name) {
                Some(node) => Change::of(&part, node, found, is_starting).describe(&part, name, there),
                None if lab.nodes.contains_key(name) => {
                    Some(format!("recreating node {name}: its host changed"))
                }
                None => Some(format!("removing node {name}: it is not in the file")),
            });
        }
    }
    lines
}

/// Returns a node that would lose a volume only because a container is [outdated](FoundNode::outdated), together with the reason.
pub fn endangered_node<'a>(lab: &'a Lab, found: &Hosts<Found>) -> Option<(&'a Node, String)> {
    let is_starting = is_starting(lab, found);
    for (host, found) in found {
        let part = lab.part(host.as_ref());
        let mut current = found.clone();
        current.nodes.values_mut().for_each(|there| there.outdated = None);

        for (name, there) in found.nodes.iter().filter(|(_, there)| there.volume.is_some()) {
            if let Some(node) = part.nodes.get(name)
                && let Change::Create(reason) = Change::of(&part, node, found, is_starting)
                && !matches!(Change::of(&part, node, &current, is_starting), Change::Create(_))
            {
                return Some((&lab.nodes[name], there.outdated.clone().unwrap_or(reason)));
            }
        }
    }
    None
}

/// Computes, for each host, the plan that brings the lab in line with its topology file.
pub fn up(lab: &Lab, found: &Hosts<Found>) -> Hosts<Plan> {
    let is_starting = is_starting(lab, found);
    let last_round = |Node { startup, .. }: &Node| startup.exec_round.max(startup.healthy_round.unwrap_or(0));
    let last_round = lab.nodes.values().map(last_round).max().unwrap_or(0);

    let plan = |host: &Option<HostName>, found: &Found| {
        let shared = |step: &Step| match step {
            Step::AddNetwork(name) => lab.networks.get(name).is_some_and(|network| network.is_overlay),
            Step::RemoveNetwork(name) => found.is_overlay(name),
            _ => false,
        };

        let nodes = lab.part(host.as_ref());
        if host.is_some() && nodes.nodes.is_empty() {
            return down(found, false);
        }

        let mut plan = for_host(&nodes, found, is_starting, last_round);
        plan.iter_mut().for_each(|stage| stage.retain(|step| host.is_none() || !shared(step)));
        plan
    };

    found.iter().map(|(host, found)| (host.clone(), plan(host, found))).collect()
}

/// Computes the plan for one host's part of a lab.
fn for_host(lab: &Lab, found: &Found, is_starting: bool, last_round: usize) -> Plan {
    let is_there = |name: &Name| has_network(lab, found, name);
    let changes: BTreeMap<&String, Change> =
        lab.nodes.iter().map(|(name, node)| (name, Change::of(lab, node, found, is_starting))).collect();
    let keeps = |node: &Node| !matches!(changes[&node.name], Change::Create(_));
    let new: Vec<&Node> = lab.nodes.values().filter(|node| !keeps(node)).collect();
    let restored = || lab.nodes.values().filter(|node| changes[&node.name] == Change::Restore);

    let disconnect = |(&name, change): (&&String, &Change)| match change {
        Change::Relink { old, .. } if !old.is_empty() => Some(Step::Disconnect(name.clone(), old.clone())),
        _ => None,
    };

    let own = || new.iter().copied().filter(|node| node.kind.is_own());
    let goes = |name: &String, there: &FoundNode| match lab.nodes.get(name) {
        Some(node) => !keeps(node),
        // A container outside the lab keeps its links even if the file does not list it. The host keeps only links that are in
        // the file.
        None => !there.is_external || name == HOST || there.links.keys().any(|network| !is_there(network)),
    };
    let gone = found.nodes.iter().filter(|(name, there)| goes(name, there)).map(|(name, _)| name);
    let gone: Vec<Step> = gone.cloned().map(Step::RemoveNode).collect();

    let needs_management = own().any(|node| node.network_mode == NetworkMode::Management);
    // Try to recreate the management network after removing nodes, because the file may have changed its subnet or MTU.
    let leaves_management = needs_management && !gone.is_empty();

    let old_networks = found.networks.keys().filter(|name| !is_there(name)).cloned().map(Step::RemoveNetwork);
    let networks = lab.networks.keys().filter(|name| !is_there(name)).cloned().map(Step::AddNetwork);
    let has_addresses = found.has_addresses || lab.nodes.values().any(|node| lab.is_addressed(node));
    let mut plan = vec![
        steps(images(own()), Step::Fetch),
        Vec::from_iter(has_addresses.then_some(Step::RecordAddresses)),
        gone.into_iter().chain(changes.iter().filter_map(disconnect)).collect(),
        old_networks.chain(leaves_management.then_some(Step::RemoveManagement)).collect(),
        needs_management.then_some(Step::AddManagement).into_iter().chain(networks).collect(),
    ];

    let mut rounds = vec![Round::default(); last_round + 1];
    lab.nodes.values().for_each(|node| add_to_rounds(&mut rounds, lab, node, found, &changes[&node.name]));
    for Round { waits, addressed, nodes, joined, impairments, routes, commands } in rounds {
        plan.extend([waits, addressed, nodes, joined, impairments, routes, commands]);
    }

    plan.push(Vec::from_iter(found.has_addresses.then_some(Step::PruneAddresses)));
    plan.push(steps(own().chain(restored()), Step::Finish));
    plan
}

/// The stages of one [round](crate::startup), in their order.
#[derive(Clone, Default)]
struct Round {
    waits: Vec<Step>,
    /// Starts the nodes with static addresses, before nodes with dynamic addresses can take those addresses.
    addressed: Vec<Step>,
    nodes: Vec<Step>,
    /// Starts the nodes that share the network namespace of another container.
    joined: Vec<Step>,
    impairments: Vec<Step>,
    /// Sets the addresses last, so that no packet crosses a link before it is impaired.
    routes: Vec<Step>,
    commands: Vec<Step>,
}

/// Adds the steps that start or change one node. A node that keeps running is changed in the first round.
fn add_to_rounds(rounds: &mut [Round], lab: &Lab, node: &Node, found: &Found, change: &Change) {
    let name = || node.name.clone();
    let startup = &node.startup;
    let is_new = matches!(change, Change::Create(_));

    let round = &mut rounds[if is_new { startup.create_round } else { 0 }];
    match change {
        Change::Create(_) if node.kind == Kind::Host && lab.links_of(&node.name).is_empty() => {}
        Change::Create(_) => match node.network_mode {
            NetworkMode::Container(_) => round.joined.push(Step::AddNode(name())),
            _ if node.ipv4.is_some() || node.ipv6.is_some() => round.addressed.push(Step::AddNode(name())),
            _ => round.nodes.push(Step::AddNode(name())),
        },
        Change::Restore => round.nodes.push(Step::Restore(name())),
        Change::Relink { new, .. } if !new.is_empty() => round.nodes.push(Step::Connect(name(), new.clone())),
        Change::Relink { .. } | Change::Keep => {}
    }

    let networks = impairment_changes(lab, node, found, change);
    round.impairments.extend((!networks.is_empty()).then(|| Step::Impair(name(), networks)));

    let runs = is_new || found.nodes.get(&node.name).is_some_and(|there| there.is_running);
    let may_have_addresses =
        found.has_addresses && node.kind == Kind::Linux && !lab.links_of(&node.name).is_empty();
    if runs && (lab.addressing.has_node(&node.name) || may_have_addresses) {
        round.routes.push(Step::Route(name()));
    }

    if is_new || *change == Change::Restore {
        let has_commands = !node.exec.is_empty() || node.commands_at(Moment::BeforeExec).next().is_some();
        rounds[startup.exec_round].commands.extend(has_commands.then(|| Step::Exec(name())));
        startup
            .healthy_round
            .into_iter()
            .for_each(|round| rounds[round].waits.push(Step::AwaitHealth(name())));
        startup.exit_round.into_iter().for_each(|round| rounds[round].waits.push(Step::AwaitExit(name())));
    }
}

/// Computes the plan that only restores the restarted nodes of one host. It omits nodes that share their network namespace with
/// other nodes, because those would have to be recreated.
pub fn restore(lab: &Lab, found: &Found) -> Plan {
    let is_shared = |node: &Node| {
        let shares =
            |other: &Node| matches!(&other.network_mode, NetworkMode::Container(name) if *name == node.name);
        lab.nodes.values().any(shares)
    };
    let is_restored =
        |node: &&Node| Change::of(lab, node, found, false) == Change::Restore && !is_shared(node);
    let nodes: Vec<&Node> = lab.nodes.values().filter(is_restored).collect();
    let all = || nodes.iter().copied();
    vec![
        steps(all(), Step::Restore),
        steps(all().filter(|node| lab.addressing.has_node(&node.name)), Step::Route),
        steps(all(), Step::Exec),
        steps(all(), Step::Finish),
    ]
}

fn steps<'a>(nodes: impl Iterator<Item = &'a Node>, step: fn(String) -> Step) -> Vec<Step> {
    nodes.map(|node| step(node.name.clone())).collect()
}

/// Returns one node for each distinct combination of image, container engine and pull policy, to avoid redundant pulls.
fn images<'a>(nodes: impl Iterator<Item = &'a Node>) -> impl Iterator<Item = &'a Node> {
    let with_images =
        nodes.filter_map(|node| Some(((node.image.as_ref()?, &node.runtime, node.pull as u8), node)));
    with_images.collect::<BTreeMap<_, _>>().into_values()
}

/// Computes the plan that undoes the given steps, some of which may not have finished.
pub fn undo(steps: &[Step]) -> Plan {
    let undone = |is_meant: fn(&Step) -> bool| {
        steps.iter().filter_map(Step::undo).filter(is_meant).collect::<Vec<Step>>()
    };
    vec![
        undone(|step| matches!(step, Step::RemoveNode(_) | Step::Disconnect(..))),
        undone(|step| matches!(step, Step::RemoveNetwork(_))),
        undone(|step| matches!(step, Step::RemoveManagement)),
    ]
}

/// Computes the plan that removes a lab from one host. Networks that span hosts are removed only if `is_first` is true, which
/// means that this is the host where the user runs the command.
pub fn down(found: &Found, is_first: bool) -> Plan {
    let nodes = found.nodes.keys().cloned().map(Step::RemoveNode).collect();
    let own = found.networks.keys().filter(|name| is_first || !found.is_overlay(name));
    vec![nodes, own.cloned().map(Step::RemoveNetwork).collect(), vec![Step::RemoveManagement]]
}

#[cfg(test)]
mod tests;
