//! Finds the receivers that a sender's partitions cut off. In a network with addresses, those are the ones to whose address a packet would
//! follow a partition, and only their multicast and broadcast packets need this. On a bridge, they are the ones that a partition names.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use vswitch_datapath::link::RuleTable;
use vswitch_datapath::tables::{CutOff, Map, Receivers};
use vswitch_proto::command::{Addresses, Attachment, ImpairmentRule, NetworkKind};
use vswitch_proto::id::{ContainerId, PortId};

use super::super::changed_interfaces;
use super::View;
use crate::impairment_rules::{self, LinkRules, name_in_rules};

/// Updates the senders whose rules or receivers may have changed, or all senders if there are no tables yet.
pub(super) fn update(
    old: View<'_>,
    new: View<'_>,
    is_first: bool,
    partitions: &mut Map<PortId, Arc<CutOff>>,
) {
    let mut senders: BTreeSet<ContainerId> = BTreeSet::new();
    let mut networks = BTreeSet::new();
    for (before, after) in changed_interfaces(old, new) {
        if let Some((_, interface)) = before {
            partitions.remove(&interface.port);
        }
        for (endpoint, _) in before.into_iter().chain(after) {
            senders.insert(endpoint.container);
            networks.insert(endpoint.network);
        }
    }

    let changed = new.local.changed_containers(old.local);
    senders.extend(changed.iter().filter_map(|change| change.after).map(|container| container.id));
    if is_first {
        senders.extend(new.local.containers().map(|container| container.id));
    }

    // Every sender with a partition has an entry, even an empty one.
    if !partitions.is_empty() {
        senders.extend(impairment_rules::affected_containers(old, new));
        for change in new.shared.changed_leases(old.shared) {
            networks.extend(change.before.into_iter().chain(change.after).map(|lease| lease.network));
        }

        let members = networks.iter().flat_map(|network| new.interfaces_in(network));
        let known = members.filter(|(_, interface)| partitions.contains_key(&interface.port));
        senders.extend(known.map(|(endpoint, _)| endpoint.container));
    }

    for sender in senders.iter().filter_map(|id| new.local.container(id)) {
        for (endpoint, interface) in new.interfaces_of(&sender.id) {
            match sender.attachment(&endpoint.network).and_then(|link| cut_off(new, &sender.id, link)) {
                Some(ports) => partitions.insert(interface.port, Arc::new(ports)),
                None => partitions.remove(&interface.port),
            };
        }
    }
}

fn may_cut(rule: &ImpairmentRule) -> bool {
    rule.impairment.is_partition() || rule.impairment.schedule.is_some()
}

/// Returns `None` if no rule of the link is a partition or has a schedule, or if the link is a wire, where the rules match every packet.
fn cut_off(view: View<'_>, container: &ContainerId, link: &Attachment) -> Option<CutOff> {
    if !link.impairment_rules.iter().any(may_cut) {
        return None;
    }

    let network = view.network(&link.network)?;
    let link = LinkRules { container, network, own: link.impairment, rules: &link.impairment_rules };
    match network.kind {
        NetworkKind::Addressed => Some(by_address(view, link)),
        NetworkKind::Unaddressed => Some(by_name(view, link)),
        NetworkKind::Wire => None,
    }
}

fn by_address(view: View<'_>, link: LinkRules<'_>) -> CutOff {
    let rules = impairment_rules::resolve(view, link);
    let shared: Vec<Arc<ImpairmentRule>> = link.rules.iter().cloned().map(Arc::new).collect();
    let table = RuleTable::new(&rules);
    let rule_for = |address: IpAddr| {
        let index = table.find_address(address)?;

        // A rule for all addresses matches the groups themselves, so a packet that passes it has its own exemption.
        let mut prefixes = rules[index].prefixes.iter().filter(|prefix| prefix.prefix_len() > 0);
        let is_cut_off = may_cut(&shared[index]) && prefixes.any(|prefix| prefix.contains(&address));
        is_cut_off.then(|| Arc::clone(&shared[index]))
    };

    // A container also receives the broadcasts of an IP version in which it has no address from vswitch.
    let ipv4_rule = |own: Addresses| own.ips().next().and_then(rule_for);
    let ipv6_rule = |own: Addresses| rule_for(own.ipv6.unwrap_or_else(|| own.mac.to_link_local()).into());

    let mut cut_off = CutOff::default();
    for (_, receiver) in view.interfaces_in(&link.network.id) {
        let own = receiver.granted();
        cut_off.ipv4.ports.extend(ipv4_rule(own).map(|rule| (receiver.port, rule)));
        cut_off.ipv6.ports.extend(ipv6_rule(own).map(|rule| (receiver.port, rule)));
    }
    for lease in view.shared.leases_in(&link.network.id).filter(|lease| lease.node != view.me) {
        let own = lease.used_addresses();
        cut_off.ipv4.remotes.extend(ipv4_rule(own).map(|rule| (own.mac, rule)));
        cut_off.ipv6.remotes.extend(ipv6_rule(own).map(|rule| (own.mac, rule)));
    }
    cut_off
}

fn by_name(view: View<'_>, link: LinkRules<'_>) -> CutOff {
    let mut receivers = Receivers::default();
    for (endpoint, receiver) in view.interfaces_in(&link.network.id) {
        let Some(container) = view.local.container(&endpoint.container) else { continue };
        let names_it =
            |rule: &&ImpairmentRule| rule.names().any(|name| name.as_str() == name_in_rules(container));
        if let Some(rule) = link.rules.iter().rfind(names_it).filter(|rule| may_cut(rule)) {
            receivers.ports.insert(receiver.port, Arc::new(rule.clone()));
        }
    }
    CutOff { ipv4: receivers.clone(), ipv6: receivers, includes_unicast: true }
}
