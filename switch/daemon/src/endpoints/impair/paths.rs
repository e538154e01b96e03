//! Finds the paths between two containers: those that a rule without an interface covers, and those that a partition leaves open.
//!
//! A rule belongs to one link, but users think of two containers, which may share several networks.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{
    Destination, Direction, Impairment, ImpairmentRule, NetworkKind, list_destinations,
};
use vswitch_proto::id::{Name, NetworkId};
use vswitch_state::impairment_rules::{addresses_by_name, name_in_rules};
use vswitch_state::{Network, View};

use super::{Selected, unknown_name};
use crate::endpoints::link::{ENGINE_BRIDGE, Link, Links, is_engine_node};
use crate::shared::error;

/// The prefixes of all multicast groups. A rule for them spares neighbor discovery, as every rule does.
const MULTICAST: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 4),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
];

/// A destination's name, and the networks that its container is connected to on any node.
struct Peer<'a> {
    name: &'a Name,
    networks: BTreeSet<NetworkId>,
}

/// Returns the containers among the destinations, except the sender.
fn peers<'a>(view: View<'_>, sender: &Links, to: &'a [Destination]) -> Vec<Peer<'a>> {
    let mut peers = Vec::new();
    for destination in to {
        let Destination::Container(name) = destination else { continue };
        if *name == sender.name {
            continue;
        }

        let local = view.local.containers().filter(|container| name_in_rules(container) == name.as_str());
        let local = local.flat_map(|container| &container.attachments).map(|attachment| attachment.network);
        let remote =
            view.shared.leases().filter(|lease| lease.node != view.me && lease.container_name == *name);
        peers.push(Peer { name, networks: local.chain(remote.map(|lease| lease.network)).collect() });
    }
    peers
}

/// Returns the links that have an interface of vswitch, or get one when the container starts.
fn usable<'a>(view: View<'a>, sender: &'a Links) -> impl Iterator<Item = (&'a Link, &'a Network)> {
    let links = sender.all.iter().filter(|link| !link.is_kept && !link.is_bare);
    let links = links.filter_map(move |link| Some((link, view.network(&link.network)?)));
    links.filter(|(_, network)| network.has_own_interfaces())
}

/// Whether names stand for addresses in a network. They do not on wires and the links of a lab.
fn has_names(network: &Network) -> bool {
    !network.pools.is_empty()
}

/// Returns the destinations that mean something on a link.
fn destinations_on(view: View<'_>, link: &Link, to: &[Destination]) -> Vec<Destination> {
    let mut to = to.to_vec();
    if view.network(&link.network).is_some_and(|network| !has_names(network)) {
        to.retain(|destination| matches!(destination, Destination::Prefix(_)));
    }
    to
}

fn selected<'a>(view: View<'_>, sender: &Links, link: &'a Link, to: &[Destination]) -> Selected<'a> {
    Selected {
        label: sender.label(view, link),
        link,
        direction: Direction::Outbound,
        to: destinations_on(view, link, to),
    }
}

/// Selects the links that get a rule without an interface: those in a network with one of the named containers, and those that have
/// the rule already. An address or a prefix selects all links, because any of them may lead to it.
///
/// # Errors
/// Fails if the rule would miss one of the containers.
pub fn to_cover<'a>(
    view: View<'a>,
    sender: &'a Links,
    to: &[Destination],
    impairment: &Impairment,
) -> Result<Vec<Selected<'a>>, Error> {
    let peers = peers(view, sender, to);
    let has_prefix = to.iter().any(|destination| matches!(destination, Destination::Prefix(_)));

    let mut links = Vec::new();
    let mut covered = BTreeSet::new();
    for (link, network) in usable(view, sender) {
        let mut is_wanted = has_prefix || link.rules.iter().any(|rule| rule.to == to);
        if has_names(network) {
            for peer in &peers {
                if is_awaited(link, peer) || peer.networks.contains(&network.id) {
                    covered.insert(peer.name);
                    is_wanted = true;
                }
            }
        }
        if is_wanted {
            links.push(selected(view, sender, link, to));
        }
    }

    if let Some(peer) = peers.iter().find(|peer| !covered.contains(peer.name)) {
        return Err(not_covered(view, sender, peer, impairment));
    }
    if links.is_empty() {
        let mut message = format!("{} has no interface that leads to {}", sender.name, list_destinations(to));
        if is_engine_node(view.local, &sender.id) {
            message = format!("{message}; {ENGINE_BRIDGE}");
        }
        return Err(error(ErrorKind::Invalid, message));
    }
    Ok(links)
}

/// Whether a peer is in no network, but one of the link's rules already names it. Such a container may be stopped.
fn is_awaited(link: &Link, peer: &Peer<'_>) -> bool {
    peer.networks.is_empty() && link.rules.iter().any(|rule| rule.names().any(|name| name == peer.name))
}

fn not_covered(view: View<'_>, sender: &Links, peer: &Peer<'_>, impairment: &Impairment) -> Error {
    if peer.networks.is_empty() {
        return unknown_name(peer.name);
    }

    let mut parts = vec![format!(
        "{} and {} share no network in which vswitch knows their addresses",
        sender.name, peer.name
    )];
    let links = links_toward(view, sender, peer, true);
    parts.extend(
        links.iter().map(|(link, network)| link_advice(view, sender, link, network, peer, impairment)),
    );
    if is_engine_node(view.local, &sender.id) {
        parts.push(ENGINE_BRIDGE.into());
    }
    if parts.len() == 1 {
        parts.push(format!("if a router connects them, name the interface: {}:INTERFACE", sender.name));
    }
    error(ErrorKind::Invalid, parts.join("; "))
}

/// Selects the links that have a rule with these destinations. If some of the rules are partitions, it selects only those, so that
/// healing a partition does not remove a delay on another link.
pub fn with_rule<'a>(view: View<'_>, sender: &'a Links, to: &[Destination]) -> Vec<Selected<'a>> {
    let mut links = all_with_rule(view, sender, to);
    if links.iter().any(is_partition) {
        links.retain(is_partition);
    }
    links
}

/// Whether the link's newest rule with the selected destinations is a partition.
fn is_partition(one: &Selected<'_>) -> bool {
    let newest = one.link.rules.iter().rfind(|rule| rule.to == one.to);
    newest.is_some_and(|rule| rule.impairment.is_partition())
}

/// Selects all links that have a rule with these destinations.
pub fn all_with_rule<'a>(view: View<'_>, sender: &'a Links, to: &[Destination]) -> Vec<Selected<'a>> {
    let links = sender.all.iter().map(|link| selected(view, sender, link, to));
    links.filter(|one| one.link.rules.iter().any(|rule| rule.to == one.to)).collect()
}

/// Returns the wires and lab links that the sender shares with a peer. With `may_be_routed`, it returns all of the sender's if the
/// peer has one too, because routers may connect them.
fn links_toward<'a>(
    view: View<'a>,
    sender: &'a Links,
    peer: &Peer<'_>,
    may_be_routed: bool,
) -> Vec<(&'a Link, &'a Network)> {
    let mut networks = peer.networks.iter().filter_map(|id| view.network(id));
    let is_routed =
        may_be_routed && networks.any(|network| network.has_own_interfaces() && !has_names(network));

    let links = usable(view, sender).filter(|(_, network)| !has_names(network));
    links.filter(|(_, network)| is_routed || peer.networks.contains(&network.id)).collect()
}

/// Says how to impair the packets to a peer on a wire or a lab link.
fn link_advice(
    view: View<'_>,
    sender: &Links,
    link: &Link,
    network: &Network,
    peer: &Peer<'_>,
    impairment: &Impairment,
) -> String {
    let label = sender.label(view, link);
    let name = peer.name;
    let flags = flags(impairment);
    if network.kind == NetworkKind::Wire && peer.networks.contains(&network.id) {
        return format!(
            "{label} is a link to {name}; to cover it, run `vswitchctl impair set {label} {flags}`"
        );
    }
    if impairment.is_partition() && peer.networks.contains(&network.id) {
        let groups = list_destinations(&MULTICAST.map(Destination::Prefix));
        return format!(
            "{label} is on a bridge with {name}; to cover it, and the multicast to all neighbors there, run \
             `vswitchctl impair set {label} --to ADDRESS,{groups} {flags}`"
        );
    }
    format!(
        "{label} is a link that may lead to {name}; to cover it, run `vswitchctl impair set {label} --to ADDRESS {flags}`"
    )
}

/// Returns the flags of `impair set` for a delay, a loss and a rate, and a placeholder if there are other settings.
fn flags(impairment: &Impairment) -> String {
    let Impairment { delay_us, loss_ppm, bits_per_s, seed, set_at_ms, .. } = *impairment;
    let plain = Impairment { delay_us, loss_ppm, bits_per_s, ..Impairment::default() };
    if *impairment != (Impairment { seed, set_at_ms, ..plain }) {
        return "SETTINGS".into();
    }

    let text = plain.to_string();
    let parts = text.split(", ").filter(|part| !part.starts_with("seed"));
    parts.map(|part| format!("--{part}")).collect::<Vec<_>>().join(" ")
}

/// Returns the destinations of a link's partitions.
fn blocked_destinations(link: &Link) -> impl Iterator<Item = &Destination> {
    link.rules.iter().filter(|rule| rule.impairment.is_partition()).flat_map(|rule| &rule.to)
}

/// Whether one of a link's partitions is for more than multicast groups.
fn blocks_unicast(link: &Link) -> bool {
    blocked_destinations(link).any(|to| match to {
        Destination::Prefix(prefix) => !MULTICAST.iter().any(|groups| groups.contains(prefix)),
        Destination::Container(_) => true,
    })
}

/// Whether one of a link's partitions is for a prefix that contains `address`.
fn blocks_by_prefix(link: &Link, address: &IpNet) -> bool {
    blocked_destinations(link).any(|to| matches!(to, Destination::Prefix(prefix) if prefix.contains(address)))
}

/// Whether a link drops all packets to a peer. Where vswitch does not know the peer's addresses, a partition for any address counts.
/// If the peer is a neighbor there, the link must also drop multicast, because vswitch cannot tell whose address that is.
fn is_blocked(view: View<'_>, link: &Link, network: &Network, peer: &Peer<'_>) -> bool {
    if link.is_down || link.impairment.is_some_and(|own| own.is_partition()) {
        return true;
    }
    if !blocks_unicast(link) {
        return false;
    }

    if !has_names(network) {
        return !peer.networks.contains(&network.id)
            || MULTICAST.iter().all(|groups| blocks_by_prefix(link, groups));
    }

    let name = Destination::Container(peer.name.clone());
    if blocked_destinations(link).any(|to| *to == name) {
        return true;
    }

    let named = [ImpairmentRule::new(vec![name], Impairment::default())];
    let mut addresses: Vec<IpNet> = addresses_by_name(view, &named).into_values().flatten().collect();
    addresses.retain(|address| network.pools.iter().any(|pool| pool.subnet.contains(address)));
    !addresses.is_empty() && addresses.iter().all(|address| blocks_by_prefix(link, address))
}

/// Returns a warning for each interface that a rule without an interface has skipped.
pub fn skipped_links(
    view: View<'_>,
    sender: &Links,
    to: &[Destination],
    impairment: &Impairment,
) -> Vec<String> {
    let mut warnings = link_warnings(view, sender, &peers(view, sender, to), impairment, true);
    if is_engine_node(view.local, &sender.id) {
        warnings.push(format!("the rule covers only the links of {}: {ENGINE_BRIDGE}", sender.name));
    }
    warnings
}

fn link_warnings(
    view: View<'_>,
    sender: &Links,
    peers: &[Peer<'_>],
    impairment: &Impairment,
    may_be_routed: bool,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for peer in peers {
        for (link, network) in links_toward(view, sender, peer, may_be_routed) {
            if !is_blocked(view, link, network, peer) {
                let advice = link_advice(view, sender, link, network, peer, impairment);
                let problem = if impairment.is_partition() && blocks_unicast(link) {
                    "multicast still crosses the partition"
                } else {
                    "a rule for a name does not apply on links and wires"
                };
                warnings.push(format!("{problem}: {advice}"));
            }
        }
    }
    warnings
}

/// Returns a warning for each network or link in which the sender still reaches a container that a partition names.
pub fn open_paths(view: View<'_>, sender: &Links, to: &[Destination], partition: &Impairment) -> Vec<String> {
    let peers = peers(view, sender, to);
    let from = &sender.name;

    let mut warnings = Vec::new();
    for peer in &peers {
        let name = peer.name;
        for link in sender.all.iter().filter(|link| !link.is_kept && peer.networks.contains(&link.network)) {
            let Some(network) = view.network(&link.network).filter(|network| has_names(network)) else {
                continue;
            };
            if network.is_isolated() || is_blocked(view, link, network, peer) {
                continue;
            }

            let remedy = if link.is_bare || !network.has_own_interfaces() {
                "vswitch did not create that interface, and cannot impair it".into()
            } else {
                let to = list_destinations(to);
                format!(
                    "to cover every shared network, run `vswitchctl impair set {from} --to {to} --loss 100%`"
                )
            };
            warnings.push(format!("{from} still reaches {name} in network {}; {remedy}", network.name));
        }
    }
    warnings.extend(link_warnings(view, sender, &peers, partition, false));
    warnings
}

/// Returns a warning for each container that a rule on a link names, but that is not in the link's network.
pub fn missed_names(view: View<'_>, sender: &Links, one: &Selected<'_>) -> Vec<String> {
    let label = &one.label;
    if one.to == [Destination::Container(sender.name.clone())] {
        return vec![format!(
            "{label}: the rule has no effect, because a container's packets to itself do not leave it"
        )];
    }

    let Some(network) = one.link.network_name(view) else { return Vec::new() };
    let mut peers = peers(view, sender, &one.to);
    peers.retain(|peer| !peer.networks.is_empty() && !peer.networks.contains(&one.link.network));

    let warning = |peer: &Peer<'_>| {
        format!(
            "{label}: {} is not in network {network}, so the rule applies only to packets that are routed to it there",
            peer.name
        )
    };
    peers.iter().map(warning).collect()
}
