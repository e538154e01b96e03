//! Plans the settings of links between containers and the switch: rate limits, impairments and carrier state.

use std::collections::BTreeSet;

use vswitch_proto::command::{Attachment, NetworkKind, Rate};
use vswitch_proto::id::{ContainerId, NetworkId, PortId};

use super::{Action, View};
use crate::impairment_rules::LinkRules;
use crate::{Container, Endpoint, Network, impairment_rules};
use vswitch_datapath::link::{LinkSettings, Rates};

/// Returns the rate limits of an attachment. Its own limits take precedence over the network's.
pub fn rates(network: &Network, attachment: Option<&Attachment>) -> Rates {
    Rates {
        to_container: rate_limit(network, attachment.and_then(|attachment| attachment.ingress)),
        from_container: rate_limit(network, attachment.and_then(|attachment| attachment.egress)),
    }
}

/// Returns the limit for one direction of a link. A rate of zero means no limit.
fn rate_limit(network: &Network, own: Option<Rate>) -> Option<Rate> {
    let rate = own.or_else(|| network.options.rate)?;
    if rate.bits_per_s > 0 { Some(rate) } else { None }
}

/// Returns the settings of the link between a container and a network.
pub fn link_settings(view: View<'_>, network: &Network, container: &ContainerId) -> LinkSettings {
    let attachment = view.local.container(container).and_then(|container| container.attachment(&network.id));
    let own = attachment.and_then(|attachment| attachment.impairment);
    let rules = attachment.map_or(&[][..], |attachment| &attachment.impairment_rules);
    LinkSettings {
        rates: rates(network, attachment),
        impairment: own,
        rules: impairment_rules::resolve(view, LinkRules { container, network, own, rules }),
        inbound_impairment: attachment.and_then(|attachment| attachment.inbound_impairment),
        receives_impaired_packets: network.kind == NetworkKind::Wire
            && !network.has_checksum_offload()
            && is_other_end_impaired(view, network, container),
        is_down: attachment.is_some_and(|attachment| attachment.is_down)
            || network.kind == NetworkKind::Wire && is_cut(view, network, container),
    }
}

fn is_other_end_impaired(view: View<'_>, network: &Network, container: &ContainerId) -> bool {
    let other_end = view.local.endpoints_in(&network.id).find(|end| end.container != *container);
    let attachment = other_end.and_then(|end| view.local.container(&end.container)?.attachment(&network.id));
    attachment
        .is_some_and(|attachment| attachment.impairment.is_some() || !attachment.impairment_rules.is_empty())
}

/// Whether the other end of a wire is missing, or its link or interface is down. Like a cable, the wire then has no carrier.
fn is_cut(view: View<'_>, network: &Network, container: &ContainerId) -> bool {
    if network.has_parent() {
        return view.down_inside.contains(&network.parent_end());
    }

    let mut local_ends = view.interfaces_in(&network.id).map(|(endpoint, _)| endpoint);
    if let Some(other_end) = local_ends.find(|end| end.container != *container) {
        return is_end_down(view, network, other_end);
    }

    let remote_end = view.shared.leases_in(&network.id).find(|lease| lease.node != view.me);
    remote_end.is_none_or(|lease| lease.is_down)
}

/// Whether the link of a wire's local end is down, or its container has set the interface down.
fn is_end_down(view: View<'_>, network: &Network, end: &Endpoint) -> bool {
    let attachment =
        view.local.container(&end.container).and_then(|container| container.attachment(&network.id));
    attachment.is_some_and(|attachment| attachment.is_down) || view.down_inside.contains(&end.id)
}

/// Returns the switch port and link settings of each of a container's interfaces.
fn of_container<'a>(
    view: View<'a>,
    id: &'a ContainerId,
) -> impl Iterator<Item = (PortId, LinkSettings)> + 'a {
    view.interfaces_of(id).filter_map(move |(endpoint, interface)| {
        let network = view.network(&endpoint.network)?;
        Some((interface.port, link_settings(view, network, id)))
    })
}

/// Returns the containers whose links may have changed: the changed containers, the containers at the other ends of their
/// wires, and those with an impairment rule that names them.
fn touched(old: View<'_>, new: View<'_>) -> BTreeSet<ContainerId> {
    let changed = new.local.changed_containers(old.local);
    let changed: Vec<&Container> =
        changed.iter().flat_map(|change| [change.before, change.after]).flatten().collect();

    let leases = new.shared.changed_leases(old.shared);
    let leases = leases.iter().flat_map(|change| [change.before, change.after]).flatten();
    let attachments = changed.iter().flat_map(|container| &container.attachments);
    let mut networks: BTreeSet<NetworkId> =
        attachments.map(|attachment| attachment.network).chain(leases.map(|lease| lease.network)).collect();

    let flipped = old.down_inside.symmetric_difference(new.down_inside);
    // An end that is not an endpoint is a parent interface, which has the ID of its network.
    networks.extend(flipped.map(|id| new.local.endpoint(id).map_or(NetworkId(id.0), |end| end.network)));

    networks.retain(|id| new.network(id).is_some_and(|network| network.kind == NetworkKind::Wire));
    let ends = networks.iter().flat_map(|wire| new.local.endpoints_in(wire));
    changed
        .iter()
        .map(|container| container.id)
        .chain(ends.map(|endpoint| endpoint.container))
        .chain(impairment_rules::affected_containers(old, new))
        .collect()
}

/// Returns the actions that update existing interfaces whose link settings changed.
pub(super) fn changes(old: View<'_>, new: View<'_>) -> Vec<Action> {
    let mut actions = Vec::new();
    for container in touched(old, new) {
        let before: Vec<(PortId, LinkSettings)> = of_container(old, &container).collect();
        for (port, link) in of_container(new, &container) {
            let has_changed =
                before.iter().any(|(old_port, old_link)| *old_port == port && *old_link != link);
            if has_changed {
                actions.push(Action::SetLink { container, port, link });
            }
        }
    }
    actions
}

/// Returns an action that applies a link's current settings, if its port still exists.
pub(super) fn again(view: View<'_>, container: &ContainerId, port: PortId) -> Option<Action> {
    let found = of_container(view, container).find(|(known, _)| *known == port);
    found.map(|(port, link)| Action::SetLink { container: *container, port, link })
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::{Command, RATE_OPTION};

    use super::super::{Action, Settings, actions};
    use super::*;
    use crate::testing::{Lab, to};
    use crate::{Rejected, State};

    #[test]
    fn a_container_has_its_own_limit_or_that_of_its_network() {
        let rate = |text: &str| text.parse::<Rate>().unwrap();
        let both = |text: &str| {
            let limit = Some(rate(text)).filter(|rate| rate.bits_per_s > 0);
            Rates { to_container: limit, from_container: limit }
        };
        let mut lab = Lab::new();
        let slow =
            lab.create("slow", |r| drop(r.options.insert(RATE_OPTION.into(), "1mbit".into()))).unwrap();
        let usual = lab.run("usual", vec![to(slow)]).unwrap();
        let upload = Attachment { egress: Some(rate("5kbit")), ..to(slow) };
        let own = lab.run("own", vec![upload]).unwrap();
        let settings = Settings { mtu: 1500, underlay_mtu: 1600 };
        let attached = |lab: &Lab, id| {
            let all = actions(View::alone(&State::new()), View::alone(&lab.state), &settings);
            let found = all.into_iter().find_map(|action| match action {
                Action::Attach(attach) if attach.container == id => Some(attach.link.rates),
                _ => None,
            });
            found.unwrap()
        };
        assert_eq!(attached(&lab, usual), both("1mbit"));
        assert_eq!(attached(&lab, own), Rates { from_container: Some(rate("5kbit")), ..both("1mbit") });

        for (text, is_change) in [("2mbit", true), ("2mbit", false), ("0", true)] {
            let before = lab.state.clone();
            lab.apply(Command::LimitTraffic { container: usual, rate: rate(text) }).unwrap();
            let port = lab.interface(usual, slow).port;
            let link = LinkSettings { rates: both(text), ..LinkSettings::default() };
            let expected = Action::SetLink { container: usual, port, link };
            let found = actions(View::alone(&before), View::alone(&lab.state), &settings);
            assert_eq!(found, if is_change { vec![expected.clone()] } else { vec![] }, "{text}");
            assert_eq!(again(View::alone(&lab.state), &usual, port), Some(expected));
            assert_eq!(attached(&lab, usual), both(text));
        }
        let alone = lab.run("alone", vec![]).unwrap();
        let refused = lab.apply(Command::LimitTraffic { container: alone, rate: rate("1mbit") });
        assert!(matches!(refused, Err(Rejected::NothingToLimit(_))));
    }
}
