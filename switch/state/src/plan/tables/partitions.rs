//! Finds the ports that do not get a sender's multicast and broadcast packets: those to whose address a packet would follow a
//! partition.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use vswitch_datapath::link::RuleTable;
use vswitch_datapath::tables::{CutOff, Map};
use vswitch_proto::command::Attachment;
use vswitch_proto::id::{ContainerId, PortId};

use super::super::changed_interfaces;
use super::View;
use crate::impairment_rules;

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
        let members = networks.iter().flat_map(|network| new.interfaces_in(network));
        let known = members.filter(|(_, interface)| partitions.contains_key(&interface.port));
        senders.extend(known.map(|(endpoint, _)| endpoint.container));
    }

    for sender in senders.iter().filter_map(|id| new.local.container(id)) {
        for (endpoint, interface) in new.interfaces_of(&sender.id) {
            match sender.attachment(&endpoint.network).and_then(|link| cut_off(new, link)) {
                Some(ports) => partitions.insert(interface.port, Arc::new(ports)),
                None => partitions.remove(&interface.port),
            };
        }
    }
}

/// Returns `None` if no rule of the link is a partition.
fn cut_off(view: View<'_>, link: &Attachment) -> Option<CutOff> {
    if !link.impairment_rules.iter().any(|rule| rule.impairment.is_partition()) {
        return None;
    }

    let rules = impairment_rules::resolve(view, &link.impairment_rules);
    let table = RuleTable::new(&rules);
    let is_cut_off = |address: IpAddr| {
        let Some(index) = table.find_address(address) else { return false };

        // A rule for all addresses matches the groups themselves, so a packet that passes it has its own exemption.
        let mut prefixes = rules[index].prefixes.iter().filter(|prefix| prefix.prefix_len() > 0);
        rules[index].rule.impairment.is_partition() && prefixes.any(|prefix| prefix.contains(&address))
    };

    let mut ports = CutOff::default();
    for (_, receiver) in view.interfaces_in(&link.network) {
        // A container also receives the broadcasts of an IP version in which it has no address from vswitch.
        if receiver.addresses().next().is_some_and(is_cut_off) {
            ports.ipv4.insert(receiver.port);
        }
        if is_cut_off(receiver.ipv6.unwrap_or_else(|| receiver.mac.to_link_local()).into()) {
            ports.ipv6.insert(receiver.port);
        }
    }
    Some(ports)
}
