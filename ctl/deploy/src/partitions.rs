//! Keeps `lab up` from adding links that lead around a partition.
//!
//! A rule belongs to one interface, so a new link would not have it. On some paths, such as those through a router, no rule can name the
//! other node.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use vswitch_cli::failure::{CONFLICT, Failure};
use vswitch_lab::plan::Hosts;
use vswitch_lab::{Lab, Node};
use vswitch_proto::command::{Destination, list_destinations};
use vswitch_proto::id::Name;

use crate::discovery::NodeStatus;
use crate::hosts::message_prefix;
use crate::kept_impairments::{KeptImpairments, Setting};
use crate::protocol::HostState;

/// The nodes on each link or bridge, by the name of its network.
type Members<'a> = BTreeMap<&'a Name, BTreeSet<&'a str>>;

/// A network through which a node reaches another, although one of its partitions names that node.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OpenPath {
    sender: String,
    peer: String,
    network: Name,
}

pub type OpenPaths = BTreeSet<OpenPath>;

/// A rule of a node's interface that loses every packet.
#[derive(Debug, Serialize, Deserialize)]
pub struct Partition {
    node: String,
    network: Name,
    to: Vec<Destination>,
}

impl Partition {
    /// Returns the user's partitions on this host, including those that are kept for absent nodes.
    pub fn all(statuses: &[NodeStatus], kept: &KeptImpairments) -> Result<Vec<Partition>, Failure> {
        let mut nodes = Vec::new();
        for status in statuses {
            let rows = Vec::from_iter(&status.impaired);
            nodes.push((status.node.clone(), Setting::of_rows(&rows, |_| true)));
        }
        for node in kept.nodes() {
            let settings = kept.get(&node)?;
            nodes.push((node, settings));
        }

        let mut partitions = Vec::new();
        for (node, settings) in nodes {
            for setting in settings.into_iter().filter_map(Setting::of_user) {
                if let Some(rule) = setting.rule().filter(|rule| rule.impairment.is_partition()) {
                    partitions.push(Partition { node: node.clone(), network: setting.network, to: rule.to });
                }
            }
        }
        Ok(partitions)
    }

    fn names(&self, peer: &Node) -> bool {
        self.to.iter().any(|to| to.name() == Some(&peer.container))
    }

    fn removal(&self, sender: &Node) -> String {
        format!("vswitchctl impair rm {} --to {}", sender.container, list_destinations(&self.to))
    }
}

/// Checks that the topology file's links open no new path between two nodes that are partitioned by name, and returns the paths that stay
/// open. `known` is that result from a `lab up` that has failed since, and may have removed those links in order to replace them.
pub fn check(lab: &Lab, state: &Hosts<HostState>, known: &OpenPaths) -> Result<OpenPaths, Failure> {
    let before = existing_members(lab, state);
    let mut after = Members::new();
    for (name, network) in &lab.networks {
        after.insert(name, network.ends.keys().map(String::as_str).collect());
    }

    let mut open = OpenPaths::new();
    for (host, HostState { partitions, .. }) in state {
        let mut example = None;
        let mut commands = BTreeSet::new();
        for sender in lab.nodes.values() {
            let own = Vec::from_iter(partitions.iter().filter(|partition| partition.node == sender.name));
            for peer in lab.nodes.values().filter(|peer| peer.name != sender.name) {
                let rules = Vec::from_iter(own.iter().copied().filter(|partition| partition.names(peer)));
                for (path, is_new) in open_paths(&before, &after, &rules, &peer.name) {
                    if is_new && !known.contains(&path) {
                        let interface = &lab.networks[&path.network].ends[&sender.name].interface;
                        example
                            .get_or_insert_with(|| format!("{}:{interface} to {}", sender.name, peer.name));
                        commands.extend(rules.iter().map(|rule| rule.removal(sender)));
                    }
                    open.insert(path);
                }
            }
        }

        if let Some(example) = example {
            let message = format!(
                "{}the file adds a path from {example}, which would bypass a partition; heal it with `{}`, run lab up again, and \
                 then set it again",
                message_prefix(host.as_ref()),
                Vec::from_iter(commands).join(" && ")
            );
            return Err(Failure::new(CONFLICT, message));
        }
    }
    Ok(open)
}

/// Returns the links that exist now. A node that is absent, stopped or restarted may have no interfaces, so it counts as a
/// member of each existing network to which the file connects it.
fn existing_members<'a>(lab: &'a Lab, state: &'a Hosts<HostState>) -> Members<'a> {
    let hosts = || state.values().map(|state| &state.found);

    let mut members = Members::new();
    let mut linked: BTreeSet<&str> = BTreeSet::new();
    for (node, there) in hosts().flat_map(|found| &found.nodes) {
        if there.is_running && !there.is_restarted {
            linked.insert(node.as_str());
        }
        for network in there.links.keys() {
            members.entry(network).or_default().insert(node);
        }
    }

    for (name, network) in &lab.networks {
        if hosts().any(|found| found.networks.contains_key(name)) {
            let unlinked = network.ends.keys().map(String::as_str).filter(|node| !linked.contains(node));
            members.entry(name).or_default().extend(unlinked);
        }
    }
    members
}

/// Returns the paths through which a node would reach `peer`, and whether each is new. `rules` are the node's partitions that name the peer.
fn open_paths(
    before: &Members<'_>,
    after: &Members<'_>,
    rules: &[&Partition],
    peer: &str,
) -> Vec<(OpenPath, bool)> {
    let Some(Partition { node: sender, .. }) = rules.first() else { return Vec::new() };
    let open_before = open_links(before, sender, rules, peer);
    // If the user has left a direct link open, the partition is meant only for its own interfaces.
    let is_partial = open_before.iter().any(|network| before[network].contains(peer));

    let mut paths = Vec::new();
    for network in open_links(after, sender, rules, peer) {
        let path = OpenPath { sender: sender.clone(), peer: peer.into(), network: network.clone() };
        paths.push((path, !is_partial && !open_before.contains(network)));
    }
    paths
}

/// Returns the sender's networks that lead to `peer`, directly or through other nodes, and that `rules` do not cover.
fn open_links<'a>(
    members: &Members<'a>,
    sender: &str,
    rules: &[&Partition],
    peer: &str,
) -> BTreeSet<&'a Name> {
    let mut leading = BTreeSet::new();
    let mut reached = BTreeSet::from([sender, peer]);
    let mut pending = vec![peer];
    while let Some(node) = pending.pop() {
        for (network, nodes) in members {
            if nodes.contains(node) && leading.insert(*network) {
                pending.extend(nodes.iter().copied().filter(|other| reached.insert(*other)));
            }
        }
    }

    let is_covered =
        |network: &Name| members[network].contains(peer) && rules.iter().any(|rule| rule.network == *network);
    leading.retain(|network| members[network].contains(sender) && !is_covered(network));
    leading
}
