//! The names that belong to a lab. For the lab's nodes, such a name leads only into that lab, although labs share their management
//! network.
//!
//! A lab has the node names, host names and aliases of its containers, whether or not they run. It also has the names in their
//! [`LAB_NAMES_LABEL`], which covers the nodes that are on other hosts or do not exist at the moment.

use std::collections::BTreeSet;

use vswitch_datapath::tables::LabNames;
use vswitch_proto::command::{
    LAB_EXTERNAL_KIND, LAB_KIND_LABEL, LAB_LABEL, LAB_NAMES_LABEL, LAB_NODE_LABEL, LAB_STARTING_SUFFIX,
};
use vswitch_proto::id::{Name, NetworkId};

use crate::endpoint::Interface;
use crate::shared::Lease;
use crate::{Container, Feature, View};

/// Returns the name of the lab whose node a container is.
pub(crate) fn lab_of(container: &Container) -> Option<&str> {
    let labels = container.labels();
    let lab = labels.get(LAB_LABEL)?;
    let is_external = labels.get(LAB_KIND_LABEL).is_some_and(|kind| kind == LAB_EXTERNAL_KIND);
    (labels.contains_key(LAB_NODE_LABEL) && !is_external).then_some(lab.as_str())
}

/// Returns the labs in which a node was added, changed or removed.
pub(crate) fn changed_labs<'a>(old: View<'a>, new: View<'a>) -> BTreeSet<&'a str> {
    let containers = new.local.changed_containers(old.local);
    containers.iter().flat_map(|c| [c.before, c.after]).flatten().filter_map(lab_of).collect()
}

/// Returns the containers of a lab on this host.
pub(crate) fn nodes<'a>(view: View<'a>, lab: &'a str) -> impl Iterator<Item = &'a Container> {
    view.local.containers_with(Feature::LabNode).filter(move |container| lab_of(container) == Some(lab))
}

/// Returns a lab's names, and the addresses to which they may lead.
pub(crate) fn lab_names(view: View<'_>, lab: &str) -> LabNames {
    let mut found = LabNames::default();
    let mut lists = BTreeSet::new();
    let mut overlays: BTreeSet<&NetworkId> = BTreeSet::new();
    let mut prefixes = BTreeSet::new();

    for container in nodes(view, lab) {
        let node = container.labels()[LAB_NODE_LABEL].as_str();
        lists.extend(container.labels().get(LAB_NAMES_LABEL));
        prefixes.extend(without_suffix(&container.name).strip_suffix(node));

        let aliases = container.attachments.iter().flat_map(|attachment| &attachment.aliases);
        let names = aliases.map(Name::as_str).chain(container.given_hostname()).chain([node]);
        found.names.extend(names.map(lowercase));

        let management = container.attachments.first().and_then(|first| view.network(&first.network));
        found.networks.extend(management.map(|network| lowercase(network.name.as_str())));

        for endpoint in view.local.endpoints_of(&container.id) {
            found.addresses.extend(endpoint.interface.iter().flat_map(Interface::addresses));
            if view.local.network(&endpoint.network).is_none() {
                overlays.insert(&endpoint.network);
            }
        }
    }
    found.names.extend(lists.into_iter().flat_map(|list| list.split(',')).map(lowercase));

    // The management network may be an overlay network. A lease has no labels, so only its name shows that it is a node's.
    for lease in overlays.into_iter().flat_map(|network| view.shared.leases_in(network)) {
        if lease.node != view.me && prefixes.iter().any(|prefix| is_node(lease, prefix, &found)) {
            found.addresses.extend(lease.addresses.ips());
        }
    }
    found
}

/// Whether a lease belongs to a node of the lab whose container names start with `prefix`.
fn is_node(lease: &Lease, prefix: &str, lab: &LabNames) -> bool {
    let Some(node) = without_suffix(&lease.container_name).strip_prefix(prefix) else { return false };
    lab.names.contains(&lowercase(node)) || lease.aliases.iter().any(|alias| alias.as_str() == node)
}

fn without_suffix(name: &Name) -> &str {
    name.as_str().strip_suffix(LAB_STARTING_SUFFIX).unwrap_or(name.as_str())
}

fn lowercase(name: &str) -> Box<str> {
    name.to_ascii_lowercase().into()
}
