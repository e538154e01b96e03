//! Computes the steps that bring a running lab in line with its topology file.
//!
//! A node is recreated, with all of its links, if it differs from the file, has exited or has lost a link. Other nodes are left
//! alone. While a node is being created, its container name in `vswitchd` has a [suffix](STARTING_SUFFIX), which is removed after its
//! `exec` commands have run. A node whose start was interrupted at any point is therefore detected and also recreated.
//!
//! A multi-host lab has one plan per host, and all hosts finish a stage before any host starts the next. Only the first host,
//! where the command runs, creates and removes the networks that span hosts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use vswitch_proto::id::{InterfaceName, Name};

use crate::hosts::HostName;
use crate::links::{End, Network, OVERLAY};
use crate::node::{HOST, Kind, NetworkMode, Node};
use crate::topology::Lab;

/// Suffix of a node's container name in `vswitchd` until the node is ready.
pub const STARTING_SUFFIX: &str = ".new";

/// The nodes and networks of a lab that currently exist on one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    pub nodes: BTreeMap<String, FoundNode>,
    /// Networks with their [`Network::summary`].
    pub networks: BTreeMap<Name, String>,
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
    /// [Digest](Lab::digest) of the settings that the node was created with.
    pub digest: String,
    pub links: BTreeMap<Name, InterfaceName>,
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
    /// Runs a node's `exec` commands.
    Exec(String),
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
}

/// A map with one value per host of a lab. The key `None` is the local host.
pub type Hosts<T> = BTreeMap<Option<HostName>, T>;

/// Computes, for each host, the plan that brings the lab in line with its topology file.
pub fn up(lab: &Lab, found: &Hosts<Found>) -> Hosts<Plan> {
    // `exec` commands on the host and in external containers run whenever the lab as a whole starts, including after a reboot.
    let has_own = lab.nodes.values().any(|node| node.kind == Kind::Linux);
    let nodes = || found.values().flat_map(|found| found.nodes.values());
    let has_ended = |node: &FoundNode| has_own && (node.is_external || !node.is_running);
    let begins = nodes().all(has_ended) || nodes().any(|node| !node.is_ready);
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
        let mut plan = part(&nodes, found, begins);
        plan.iter_mut().for_each(|stage| stage.retain(|step| host.is_none() || !shared(step)));
        plan
    };
    found.iter().map(|(host, found)| (host.clone(), plan(host, found))).collect()
}

/// Computes the plan for one host. `begins` is true if the lab as a whole is starting, in which case the `exec` commands of the
/// host and of external containers also run.
fn part(lab: &Lab, found: &Found, begins: bool) -> Plan {
    let is_there = |name: &Name| {
        let wanted = lab.networks.get(name).map(Network::summary);
        wanted.is_some() && wanted.as_ref() == found.networks.get(name)
    };
    let has_links = |node: &Node, links: &BTreeMap<Name, InterfaceName>| {
        let wanted = lab.links_of(&node.name);
        wanted.keys().all(|network| is_there(network))
            && wanted.into_iter().map(|(network, end)| (network, &end.interface)).eq(links)
    };
    let is_as_wanted = |node: &Node| match (node.kind, found.nodes.get(&node.name)) {
        (Kind::Bridge, _) => true,
        (Kind::Host | Kind::ExtContainer, there) => {
            !begins && has_links(node, &there.map(|there| there.links.clone()).unwrap_or_default())
        }
        (Kind::Linux, None) => false,
        (Kind::Linux, Some(there)) => {
            there.is_ready
                && there.is_running
                && there.digest == lab.digest(node)
                && has_links(node, &there.links)
        }
    };
    let keeps = |node: &Node| {
        let other = match &node.network_mode {
            NetworkMode::Container(other) => lab.nodes.get(other),
            _ => None,
        };
        is_as_wanted(node) && other.is_none_or(is_as_wanted)
    };
    let new: Vec<&Node> = lab.nodes.values().filter(|node| !keeps(node)).collect();
    let own = || new.iter().copied().filter(|node| node.kind == Kind::Linux);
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
    let joins = |node: &&Node| matches!(node.network_mode, NetworkMode::Container(_));
    let has_address = |node: &&Node| node.ipv4.is_some() || node.ipv6.is_some();
    let has_interfaces = |node: &&Node| node.kind != Kind::Host || !lab.links_of(&node.name).is_empty();
    let with_interfaces = || new.iter().copied().filter(has_interfaces);
    vec![
        steps(images(own()), Step::Fetch),
        gone,
        old_networks.chain(leaves_management.then_some(Step::RemoveManagement)).collect(),
        needs_management.then_some(Step::AddManagement).into_iter().chain(networks).collect(),
        // Start nodes with static addresses first, so that nodes with dynamic addresses cannot take those addresses.
        steps(with_interfaces().filter(|node| !joins(node) && has_address(node)), Step::AddNode),
        steps(with_interfaces().filter(|node| !joins(node) && !has_address(node)), Step::AddNode),
        steps(with_interfaces().filter(joins), Step::AddNode),
        steps(new.iter().copied().filter(|node| !node.exec.is_empty()), Step::Exec),
        steps(own(), Step::Finish),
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
        undone(|step| matches!(step, Step::RemoveNode(_))),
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
