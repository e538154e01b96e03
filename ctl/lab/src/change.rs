//! Decides what `lab up` does to one node, by comparing the topology file with what exists.
//!
//! Links are added and removed while the node runs. A node that has restarted is configured again. Any other difference
//! recreates the node.

use std::collections::BTreeSet;

use vswitch_proto::id::{InterfaceName, Name};

use crate::links::{End, Network};
use crate::netem;
use crate::node::{Kind, NetworkMode, Node};
use crate::plan::{Found, FoundNode};
use crate::topology::Lab;

/// The change that brings a node in line with the topology file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Keep,
    /// Gives a node that has restarted its links and its `exec` commands again.
    Restore,
    /// Creates the node, after removing it if it exists. For the host or an external container, this replaces only its links. The
    /// value is the reason.
    Create(String),
    /// Disconnects the running node from the `old` networks, and connects it to the `new` ones.
    Relink {
        old: Vec<Name>,
        new: Vec<Name>,
    },
}

/// Whether a network of the lab exists with the settings that the topology file gives it.
pub fn has_network(lab: &Lab, found: &Found, name: &Name) -> bool {
    let wanted = lab.networks.get(name).map(Network::summary);
    wanted.is_some() && wanted.as_ref() == found.networks.get(name)
}

impl Change {
    /// `is_starting` is true if the lab as a whole is starting.
    pub fn of(lab: &Lab, node: &Node, found: &Found, is_starting: bool) -> Change {
        let there = found.nodes.get(&node.name);
        let change = match (node.kind, there) {
            (Kind::Bridge, _) => Change::Keep,
            (Kind::Linux | Kind::Vm, None) => Change::Create("it does not exist".into()),
            // A node whose exit other nodes wait for has done its work, unless it has failed.
            (Kind::Linux | Kind::Vm, Some(there))
                if node.startup.exit_round.is_some()
                    && !is_starting
                    && !there.is_running
                    && there.exit_code == 0
                    && there.outdated.is_none()
                    && there.settings == lab.setting_digests(node) =>
            {
                return Change::Keep;
            }
            (Kind::Linux | Kind::Vm, Some(there)) => Change::of_existing(lab, node, there, found),
            (Kind::Host | Kind::ExtContainer, _) => {
                let (old, new) = link_changes(lab, node, there.unwrap_or(&FoundNode::default()), found);
                let is_same = !is_starting && old.is_empty() && new.is_empty();
                if is_same { Change::Keep } else { Change::Create("its links changed".into()) }
            }
        };

        if !matches!(change, Change::Create(_))
            && let NetworkMode::Container(owner) = &node.network_mode
            && let Some(owner) = lab.nodes.get(owner)
            && !matches!(Change::of(lab, owner, found, is_starting), Change::Keep | Change::Relink { .. })
        {
            return Change::Create(format!("it shares the network of {}", owner.name));
        }

        change
    }

    fn of_existing(lab: &Lab, node: &Node, there: &FoundNode, found: &Found) -> Change {
        let is_as_created = there.digest == lab.digest(node);
        let settings = lab.setting_digests(node);
        let (old, new) = link_changes(lab, node, there, found);

        // A link that disappeared although the file did not change may have been configured by a script that only a start runs.
        let lost = new.iter().find(|name| is_as_created && has_network(lab, found, name));
        let lost = lost.or_else(|| {
            there.lost_links.iter().find(|name| there.links.contains_key(*name) && !old.contains(name))
        });
        let is_unlinked = there.is_restarted && node.image.is_some();

        Change::Create(if !there.is_running {
            "it is not running".into()
        } else if !(there.is_ready || is_unlinked) {
            "its start was interrupted or has failed".into()
        } else if there.settings.is_empty() && !is_as_created {
            "its settings or links changed".into()
        } else if !there.settings.is_empty() && there.settings != settings {
            format!("{} changed", changed_keys(&there.settings, &settings))
        } else if let Some(reason) = &there.outdated {
            reason.clone()
        } else if there.is_restarted {
            let mut networks = found.networks.keys().chain(&new);
            if old.is_empty()
                && (new.is_empty() || is_unlinked && networks.all(|name| has_network(lab, found, name)))
            {
                return Change::Restore;
            }
            "it restarted, and the lab's links changed".into()
        } else if let Some(name) = lost {
            format!("it lost the link on {}", lab.networks[name].ends[&node.name].interface)
        } else if old.is_empty() && new.is_empty() {
            return Change::Keep;
        } else if there.settings.is_empty()
            || node.kind == Kind::Vm
            || matches!(node.network_mode, NetworkMode::Container(_))
        {
            // A node without digests of its settings may be on a host whose vswitchctl cannot change links.
            "its links changed".into()
        } else {
            return Change::Relink { old, new };
        })
    }

    /// Describes this change to the existing node `name`. Returns `None` if nothing changes.
    pub fn describe(&self, lab: &Lab, name: &str, there: &FoundNode) -> Option<String> {
        match self {
            Change::Keep => None,
            Change::Restore => Some(format!("restoring node {name}: it restarted")),
            Change::Create(reason) => Some(format!("recreating node {name}: {reason}")),
            Change::Relink { old, new } => {
                let old = old.iter().map(|network| format!("removing {}", there.links[network]));
                let new = new
                    .iter()
                    .map(|network| format!("adding {}", lab.networks[network].ends[name].interface));
                Some(format!(
                    "changing the links of node {name}: {}",
                    old.chain(new).collect::<Vec<_>>().join(", ")
                ))
            }
        }
    }
}

/// Returns the networks that a node must be disconnected from, and those that it must be connected to. A link whose interface or
/// network has changed is in both lists.
fn link_changes(lab: &Lab, node: &Node, there: &FoundNode, found: &Found) -> (Vec<Name>, Vec<Name>) {
    let wanted = lab.links_of(&node.name);
    let has_changed = |name: &&Name| {
        !wanted.get(name).is_some_and(|end| {
            has_network(lab, found, name)
                && there.links.get(*name) == Some(&end.interface)
                && there.macs.get(*name).is_none_or(|mac| *mac == end.mac)
        })
    };
    let old = there.links.keys().filter(has_changed).cloned().collect();
    (old, wanted.keys().copied().filter(has_changed).cloned().collect())
}

/// Returns the networks on which a node's impairment must be set or removed after `change`. The user's own settings do not
/// count, because vswitchd remembers those of the topology file beneath them.
pub fn impairment_changes(lab: &Lab, node: &Node, found: &Found, change: &Change) -> Vec<Name> {
    if *change == Change::Keep && found.nodes.get(&node.name).is_none_or(|there| !there.is_running) {
        return Vec::new();
    }

    let differs = |(name, end): &(&Name, &End)| {
        let is_new = match change {
            Change::Create(_) => true,
            Change::Relink { new, .. } => new.contains(name),
            Change::Keep | Change::Restore => false,
        };
        let there = if is_new { None } else { found.nodes.get(&node.name) };
        let impairment = there.and_then(|there| there.impairments.get(*name));
        let rules = there.and_then(|there| there.rules.get(*name)).map_or(&[][..], Vec::as_slice);
        !netem::is_current(end.netem.as_ref(), impairment) || !netem::are_rules_current(&end.rules, rules)
    };

    lab.links_of(&node.name).into_iter().filter(differs).map(|(name, _)| name.clone()).collect()
}

/// Lists the keys that differ between two [lists of digests](Lab::setting_digests).
fn changed_keys(old: &str, new: &str) -> String {
    let [old, new]: [BTreeSet<&str>; 2] = [old, new].map(|digests| digests.split(',').collect());
    let keys: BTreeSet<&str> =
        old.symmetric_difference(&new).filter_map(|entry| entry.split(':').next()).collect();
    Vec::from_iter(keys).join(", ")
}

/// Selects the `exec` commands that must run again after `interfaces` were added to a running node. These are the commands that
/// name one of the interfaces. If there are any, the `ip route` commands are selected too, because a route disappears with its
/// interface. The flag is true for those, which fail if the route still exists.
pub fn commands_for<'a>(node: &'a Node, interfaces: &[&InterfaceName]) -> Vec<(&'a [String], bool)> {
    let names = |word: &String, interface: &str| {
        let is_in_name = |c: char| c.is_alphanumeric() || "-_".contains(c);
        word.match_indices(interface).any(|(at, _)| {
            !word[..at].ends_with(is_in_name) && !word[at + interface.len()..].starts_with(is_in_name)
        })
    };

    let select = |command: &'a Vec<String>| {
        let is_named = command.iter().any(|word| interfaces.iter().any(|name| names(word, name.as_str())));
        let object = command.iter().skip(1).find(|word| !word.starts_with('-'));
        let is_route =
            command[0] == "ip" && object.is_some_and(|object| "route".starts_with(object.as_str()));
        (is_named || is_route).then_some((&command[..], !is_named))
    };

    let selected: Vec<_> = node.exec.iter().filter_map(select).collect();
    if selected.iter().all(|(_, is_route)| *is_route) { Vec::new() } else { selected }
}
