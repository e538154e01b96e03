//! Resolves the names in impairment rules, and keeps the rules of Docker and Podman containers while those are stopped.
//!
//! These runtimes remove a container's endpoints when it stops, and do not say whether it will start again. Its rules are therefore
//! kept under the runtime's container ID, until it has an endpoint in the same network again.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use vswitch_datapath::link::ResolvedRule;
use vswitch_proto::api::{LinkAddress, NodeAddresses};
use vswitch_proto::command::{
    Addresses, ContainerKind, Destination, Impairment, ImpairmentRule, LAB_LABEL, LAB_NODE_LABEL,
    LAB_STARTING_SUFFIX, NetworkKind,
};
use vswitch_proto::id::{ContainerId, Name, NetworkId};

use crate::shared::Lease;
use crate::{Container, Feature, Network, State, View};

/// Maximum number of removed interfaces whose rules are kept. Beyond that, the oldest are forgotten.
const KEPT_MAX: usize = 256;

/// The addresses that topology files give the nodes of each lab, by the lab's name. They are stored outside the Raft logs.
pub type LinkAddresses = BTreeMap<String, Vec<NodeAddresses>>;

/// The rules of an interface that its container runtime has removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptRules {
    /// The runtime's ID for the container.
    pub container: ContainerId,
    pub network: NetworkId,
    pub rules: Vec<ImpairmentRule>,
}

vswitch_proto::record!(unleveled KeptRules { container, network, rules });

impl State {
    /// Returns the rules of all interfaces, including those that are kept for stopped containers.
    pub fn impairment_rules(&self) -> impl Iterator<Item = &ImpairmentRule> {
        let attachments =
            self.containers_with(Feature::ImpairmentRules).flat_map(|container| &container.attachments);
        let kept = self.memory().rules.iter().flat_map(|kept| &kept.rules);
        attachments.flat_map(|attachment| &attachment.impairment_rules).chain(kept)
    }

    /// Returns the rules that are kept for removed interfaces, oldest first.
    pub fn kept_rules(&self) -> &[KeptRules] {
        &self.memory().rules
    }

    /// Replaces the rules that are kept for a removed interface. Returns false if none are kept.
    pub(super) fn replace_kept_rules(
        &mut self,
        container: ContainerId,
        network: NetworkId,
        rules: &[ImpairmentRule],
    ) -> bool {
        let is_it = |kept: &KeptRules| kept.container == container && kept.network == network;
        let Some(index) = self.kept_rules().iter().position(is_it) else { return false };

        let kept = &mut self.memory_mut().rules;
        kept.retain(|kept| !is_it(kept));
        if !rules.is_empty() {
            kept.insert(index, KeptRules { container, network, rules: rules.to_vec() });
        }
        true
    }

    /// Keeps the rules of a container that is about to leave one network, or all of them.
    pub(super) fn keep_rules(&mut self, id: &ContainerId, only: Option<&NetworkId>) {
        let Some(container) = self.container(id) else { return };
        if !has_runtime(container) {
            return;
        }

        let mut leaving = Vec::new();
        for attachment in &container.attachments {
            let network = attachment.network;
            if !attachment.impairment_rules.is_empty() && only.is_none_or(|only| *only == network) {
                let rules = attachment.impairment_rules.clone();
                leaving.push(KeptRules { container: *container.shown_id(), network, rules });
            }
        }

        if !leaving.is_empty() {
            let kept = &mut self.memory_mut().rules;
            kept.extend(leaving);
            kept.drain(..kept.len().saturating_sub(KEPT_MAX));
        }
    }

    /// Gives a container the rules that were kept for its networks.
    pub(super) fn restore_rules(&mut self, container: &mut Container) {
        let id = *container.shown_id();
        for attachment in &mut container.attachments {
            let is_own = |kept: &KeptRules| kept.container == id && kept.network == attachment.network;
            if let Some(index) = self.memory().rules.iter().position(is_own) {
                attachment.impairment_rules = self.memory_mut().rules.remove(index).rules;
            }
        }
    }
}

/// Whether a container's rules are kept when it leaves a network.
pub fn has_runtime(container: &Container) -> bool {
    match &container.kind {
        ContainerKind::Owned(_) => true,
        ContainerKind::Adopted(spec) => spec.runtime.is_some(),
        ContainerKind::Lab(_) | ContainerKind::Vm(_) => false,
    }
}

/// Returns a container's name without the suffix of a lab node that is starting, so that a partition holds during that time.
pub fn name_in_rules(container: &Container) -> &str {
    match container.name.as_str().strip_suffix(LAB_STARTING_SUFFIX) {
        Some(name) if container.labels().contains_key(LAB_NODE_LABEL) => name,
        _ => container.name.as_str(),
    }
}

/// Returns the names by which rules refer to the container of a lease. A lease has no labels, so a lab node that is starting is recognized
/// by its link without addresses, or by the alias that it has from its topology file.
pub fn names_of_lease(lease: &Lease) -> impl Iterator<Item = &str> {
    let name = lease.container_name.as_str();
    let is_node = |name: &&str| {
        lease.addresses.ips().next().is_none()
            || lease.aliases.iter().any(|alias| name.ends_with(alias.as_str()))
    };
    std::iter::once(name).chain(name.strip_suffix(LAB_STARTING_SUFFIX).filter(is_node))
}

/// Returns the current addresses of the containers that the rules name, on this node and on others. A container without addresses
/// is left out.
pub fn addresses_by_name<'a>(
    view: View<'a>,
    rules: &'a [ImpairmentRule],
) -> BTreeMap<&'a Name, BTreeSet<IpNet>> {
    let names: BTreeMap<&str, &Name> =
        rules.iter().flat_map(ImpairmentRule::names).map(|name| (name.as_str(), name)).collect();
    let mut found: BTreeMap<&Name, BTreeSet<IpNet>> = BTreeMap::new();
    if names.is_empty() {
        return found;
    }

    for container in view.local.containers() {
        let Some(name) = names.get(name_in_rules(container)) else { continue };
        for interface in
            view.local.endpoints_of(&container.id).filter_map(|endpoint| endpoint.interface.as_ref())
        {
            add_addresses(&mut found, name, interface.granted());
        }
    }

    for lease in view.shared.leases().filter(|lease| lease.node != view.me) {
        for name in names_of_lease(lease).filter_map(|name| names.get(name)) {
            add_addresses(&mut found, name, lease.addresses);
        }
    }
    found
}

/// Returns the addresses on the links of a named node. Only the sender's own lab counts, because labs can have the same addresses.
pub fn link_addresses<'a>(view: View<'a>, sender: &ContainerId, name: &Name) -> &'a [LinkAddress] {
    let sender = view.local.container(sender).map(|record| view.local.node_of(record).unwrap_or(record));
    let lab = sender.and_then(|sender| sender.labels().get(LAB_LABEL));
    let mut nodes = lab.and_then(|lab| view.link_addresses.get(lab)).into_iter().flatten();
    nodes.find(|node| node.container == *name).map_or(&[], |node| &node.addresses)
}

/// Adds an interface's addresses and its link-local address to a name, unless the interface has no IP address.
fn add_addresses<'a>(found: &mut BTreeMap<&'a Name, BTreeSet<IpNet>>, name: &'a Name, addresses: Addresses) {
    if addresses.ips().next().is_some() {
        let all = addresses.ips().chain([addresses.mac.to_link_local().into()]);
        found.entry(name).or_default().extend(all.map(IpNet::from));
    }
}

/// The settings of a link that decide which rule a packet follows.
#[derive(Clone, Copy)]
pub struct LinkRules<'a> {
    pub container: &'a ContainerId,
    pub network: &'a Network,
    pub own: Option<Impairment>,
    pub rules: &'a [ImpairmentRule],
}

/// Returns the rules with the addresses that their destinations currently stand for.
pub fn resolve(view: View<'_>, link: LinkRules<'_>) -> Vec<ResolvedRule> {
    let addresses = addresses_by_name(view, link.rules);
    // If the user cuts a whole link, the topology file's rules must not let packets through.
    let is_cut = link.own.is_some_and(|own| own.is_partition() && !own.is_of_lab());

    let mut resolved = Vec::new();
    for rule in link.rules {
        let mut prefixes = Vec::new();
        for destination in &rule.to {
            match destination {
                Destination::Prefix(_) if is_cut && rule.impairment.is_of_lab() => {}
                Destination::Prefix(prefix) => prefixes.push(*prefix),
                Destination::Container(name) => {
                    prefixes.extend(addresses.get(name).into_iter().flatten());
                    let on_links = link_addresses(view, link.container, name).iter();
                    prefixes.extend(on_links.map(|own| IpNet::from(own.address.addr())));
                }
            }
        }

        let is_for_other_end = link.network.kind == NetworkKind::Wire
            && rule.names().any(|name| may_be_other_end(view, link, name));
        resolved.push(ResolvedRule { rule: rule.clone(), prefixes, is_for_other_end });
    }
    resolved
}

/// Whether the other end of a wire has this name, or is missing. A rule must already apply at the moment that its destination returns.
fn may_be_other_end(view: View<'_>, link: LinkRules<'_>, name: &Name) -> bool {
    let id = &link.network.id;
    let local = view.local.endpoints_in(id).find(|end| end.container != *link.container);
    if let Some(other) = local.and_then(|end| view.local.container(&end.container)) {
        return name_in_rules(other) == name.as_str();
    }

    let remote = view.shared.leases_in(id).find(|lease| lease.node != view.me);
    remote.map_or(!link.network.has_parent(), |lease| names_of_lease(lease).any(|own| own == name.as_str()))
}

/// Returns the destinations that lie within one of an interface's partitions, but follow a rule that lets packets pass.
pub fn partition_exceptions(view: View<'_>, link: LinkRules<'_>) -> BTreeSet<Destination> {
    let LinkRules { own, rules, .. } = link;
    let mut blocked = BTreeSet::new();
    let mut passing = BTreeSet::new();
    for ResolvedRule { rule, prefixes, is_for_other_end } in resolve(view, link) {
        if rule.impairment.is_partition() && is_for_other_end {
            passing.clear();
            blocked.extend([IpNet::V4(Ipv4Net::default()), IpNet::V6(Ipv6Net::default())]);
        } else if rule.impairment.is_partition() {
            passing.retain(|prefix| !prefixes.contains(prefix));
            blocked.extend(prefixes);
        } else {
            passing.extend(prefixes);
        }
    }
    if !own.is_some_and(|own| own.is_partition()) {
        passing.retain(|prefix: &IpNet| blocked.iter().any(|outer| outer.contains(prefix)));
    }

    let addresses = addresses_by_name(view, rules);
    let passes = |destination: &&Destination| match destination {
        Destination::Prefix(prefix) => passing.contains(prefix),
        Destination::Container(name) => addresses.get(name).is_some_and(|own| !own.is_disjoint(&passing)),
    };
    rules.iter().flat_map(|rule| &rule.to).filter(passes).cloned().collect()
}

/// Returns the containers with a rule that names a container whose addresses may have changed.
pub(crate) fn affected_containers(old: View<'_>, new: View<'_>) -> Vec<ContainerId> {
    let mut names = BTreeSet::new();
    // An engine's records are part of a lab only while their node exists.
    let mut records: BTreeSet<ContainerId> = BTreeSet::new();
    for change in new.local.changed_containers(old.local) {
        let before = change.before.map(name_in_rules);
        let after = change.after.map(name_in_rules);
        if before != after {
            names.extend(before.into_iter().chain(after));
            for node in change.before.into_iter().chain(change.after) {
                records.extend(new.local.engine_records(node).map(|record| record.id));
            }
        }
    }

    for change in new.local.changed_endpoints(old.local) {
        let container =
            change.after.or(change.before).and_then(|endpoint| new.local.container(&endpoint.container));
        names.extend(container.map(name_in_rules));
    }

    for change in new.shared.changed_leases(old.shared) {
        names.extend(change.before.into_iter().chain(change.after).flat_map(names_of_lease));
    }

    if !std::ptr::eq(old.link_addresses, new.link_addresses) {
        let nodes = old.link_addresses.values().chain(new.link_addresses.values()).flatten();
        names.extend(nodes.map(|node| node.container.as_str()));
    }

    if names.is_empty() {
        return Vec::new();
    }

    new.local
        .containers_with(Feature::ImpairmentRules)
        .filter(|container| records.contains(&container.id) || has_rule_for(container, &names))
        .map(|container| container.id)
        .collect()
}

/// Whether one of a container's rules has one of the names as a destination.
fn has_rule_for(container: &Container, names: &BTreeSet<&str>) -> bool {
    let rules = container.attachments.iter().flat_map(|attachment| &attachment.impairment_rules);
    rules.flat_map(ImpairmentRule::names).any(|name| names.contains(name.as_str()))
}
