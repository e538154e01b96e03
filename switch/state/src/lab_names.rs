//! The names that belong to a lab. For the lab's nodes, such a name leads only into that lab, although labs share their management
//! network.
//!
//! A lab has the node names, host names and aliases of its containers, whether or not they run. It also has the names in their
//! [`LAB_NAMES_LABEL`], which covers the nodes that are on other hosts or do not exist at the moment. The label also has the
//! names of nodes that were removed from the topology file. A name that is only in the label may therefore lead to a container
//! outside labs that has exactly this name.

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
    if is_external || !labels.contains_key(LAB_NODE_LABEL) {
        return None;
    }
    Some(lab.as_str())
}

/// Returns the labs in which a node was added, changed or removed. A changed lease counts, because it may belong to a node on another
/// host.
pub(crate) fn changed_labs<'a>(old: View<'a>, new: View<'a>) -> BTreeSet<&'a str> {
    let containers = new.local.changed_containers(old.local);
    let mut labs: BTreeSet<&str> =
        containers.iter().flat_map(|c| [c.before, c.after]).flatten().filter_map(lab_of).collect();
    if new.local.containers_with(Feature::LabNode).next().is_none() {
        return labs;
    }

    let records = containers.iter().flat_map(|c| [c.before, c.after]).flatten();
    labs.extend(records.filter_map(|record| lab_of(new.local.node_of(record)?)));

    let leases = new.shared.changed_leases(old.shared);
    let overlays: BTreeSet<NetworkId> =
        leases.iter().filter_map(|c| c.before.or(c.after)).map(|lease| lease.network).collect();
    let endpoints = overlays.iter().flat_map(|network| new.local.endpoints_in(network));
    labs.extend(endpoints.filter_map(|endpoint| lab_of(new.local.container(&endpoint.container)?)));
    labs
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

        // The first record has the management interface.
        let records = || view.local.engine_records(container).chain([container]);
        let attachments = || records().flat_map(|record| &record.attachments);

        let aliases = attachments().flat_map(|attachment| &attachment.aliases);
        let names = aliases.map(Name::as_str).chain(container.given_hostname()).chain([node]);
        found.names.extend(names.map(lowercase));

        let management = attachments().next().and_then(|first| view.network(&first.network));
        found.networks.extend(management.map(|network| lowercase(network.name.as_str())));

        for endpoint in records().flat_map(|record| view.local.endpoints_of(&record.id)) {
            found.addresses.extend(endpoint.interface.iter().flat_map(Interface::addresses));
            if view.local.network(&endpoint.network).is_none() {
                overlays.insert(&endpoint.network);
            }
        }
    }

    let listed = lists.into_iter().flat_map(|list| list.split(',')).map(lowercase);
    let mut absent: BTreeSet<Box<str>> = listed.filter(|name| !found.names.contains(name)).collect();
    found.names.extend(absent.iter().cloned());

    // The management network may be an overlay network. A lease has no labels, so only its name shows that it is a node's.
    let leases = overlays.into_iter().flat_map(|network| view.shared.leases_in(network));
    let mut others = Vec::new();
    for lease in leases.filter(|lease| lease.node != view.me) {
        let Some(node) = prefixes.iter().find_map(|prefix| node_of(lease, prefix, &found)) else {
            others.push(lease);
            continue;
        };

        found.addresses.extend(lease.addresses.ips());
        for name in lease.aliases.iter().map(Name::as_str).chain([node]) {
            absent.remove(&lowercase(name));
        }
    }

    if !absent.is_empty() {
        add_outsiders(view, &others, &absent, &mut found);
    }
    found
}

/// Adds the containers outside labs whose own name is among the `absent` ones. `leases` are those of such containers on other hosts.
fn add_outsiders(view: View<'_>, leases: &[&Lease], absent: &BTreeSet<Box<str>>, found: &mut LabNames) {
    for container in view.local.containers().filter(|container| lab_of(container).is_none()) {
        let Some(name) = absent.get(&lowercase(container.name.as_str())) else { continue };
        let interfaces = view.local.endpoints_of(&container.id).flat_map(|endpoint| &endpoint.interface);
        found.outsiders.extend(interfaces.flat_map(Interface::addresses).map(|ip| (name.clone(), ip)));
    }

    for lease in leases {
        let Some(name) = absent.get(&lowercase(lease.container_name.as_str())) else { continue };
        found.outsiders.extend(lease.addresses.ips().map(|ip| (name.clone(), ip)));
    }
}

/// Returns the name of the node that a lease belongs to, if that is in the lab whose container names start with `prefix`.
fn node_of<'a>(lease: &'a Lease, prefix: &str, lab: &LabNames) -> Option<&'a str> {
    let node = without_suffix(&lease.container_name).strip_prefix(prefix)?;
    let is_known =
        lab.names.contains(&lowercase(node)) || lease.aliases.iter().any(|alias| alias.as_str() == node);
    is_known.then_some(node)
}

fn without_suffix(name: &Name) -> &str {
    name.as_str().strip_suffix(LAB_STARTING_SUFFIX).unwrap_or(name.as_str())
}

pub(crate) fn lowercase(name: &str) -> Box<str> {
    name.to_ascii_lowercase().into()
}
