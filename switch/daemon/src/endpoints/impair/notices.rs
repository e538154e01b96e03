//! Warnings for other commands that end a rule, or that open a path around a partition.

use std::collections::BTreeSet;

use vswitch_proto::command::{Destination, list_destinations};
use vswitch_proto::id::{ContainerId, Name, NetworkId};
use vswitch_state::impairment_rules::{has_runtime, name_in_rules};
use vswitch_state::{Container, View};

use super::paths;
use crate::endpoints::link::{Links, owner_of_links};
use crate::shared::Daemon;

/// Returns the containers that have a rule with a name among its destinations.
fn senders_to(view: View<'_>, name: &str) -> BTreeSet<ContainerId> {
    let mut senders = BTreeSet::new();
    for container in view.local.containers() {
        let mut rules = container.attachments.iter().flat_map(|attachment| &attachment.impairment_rules);
        if rules.any(|rule| rule.names().any(|named| named.as_str() == name)) {
            senders.insert(*container.shown_id());
        }
    }
    for kept in view.local.kept_rules() {
        if kept.rules.iter().any(|rule| rule.names().any(|named| named.as_str() == name)) {
            senders.insert(kept.container);
        }
    }
    senders.into_iter().map(|id| owner_of_links(view.local, id)).collect()
}

/// Names the rules on this node that stop applying to a container if it is renamed.
pub fn of_rename(daemon: &Daemon, view: View<'_>, container: &Container, new: &Name) -> Vec<String> {
    let old = name_in_rules(container);
    if name_in_rules(&Container { name: new.clone(), ..container.clone() }) == old {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    for sender in senders_to(view, old) {
        let links = Links::of(daemon, view, sender);
        for link in &links.all {
            for rule in link.rules.iter().filter(|rule| rule.names().any(|name| name.as_str() == old)) {
                warnings.push(format!(
                    "the rule of {} to {} ({}) no longer applies to this container; set it again with the name {new}",
                    links.label(view, link),
                    list_destinations(&rule.to),
                    rule.impairment
                ));
            }
        }
    }
    warnings
}

/// Names the rules that end if a container is disconnected from a network.
pub fn of_disconnection(container: &Container, network: &NetworkId) -> Vec<String> {
    if has_runtime(container) {
        return Vec::new();
    }
    let Some(attachment) = container.attachment(network) else { return Vec::new() };

    let mut warnings = Vec::new();
    for rule in &attachment.impairment_rules {
        let to = list_destinations(&rule.to);
        warnings.push(format!("the rule to {to} ({}) was removed with the interface", rule.impairment));
    }
    warnings
}

/// Describes the paths that the partitions from and to a container leave open. Compare the results before and after a change.
pub fn open_paths(daemon: &Daemon, reference: &str) -> BTreeSet<String> {
    let seen = daemon.snapshot();
    let view = seen.view();
    let Ok(container) = view.find_container(reference) else { return BTreeSet::new() };
    let own = *container.shown_id();
    let name = Destination::Container(container.name.clone());

    let mut senders = senders_to(view, container.name.as_str());
    senders.insert(own);

    let mut warnings = BTreeSet::new();
    for sender in senders {
        let links = Links::of(daemon, view, sender);
        for rule in links.all.iter().flat_map(|link| &link.rules) {
            if rule.impairment.is_partition() && (sender == own || rule.to.contains(&name)) {
                warnings.extend(paths::open_paths(view, &links, &rule.to, &rule.impairment));
            }
        }
    }
    warnings
}
