//! Finds the paths between two containers: those that a rule without an interface covers, and those that a partition leaves open.
//!
//! A rule belongs to one link, but users think of two containers, which may share several networks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use vswitch_datapath::link::Emulation;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{
    Destination, Direction, Driver, Impairment, ImpairmentRule, NetworkKind, list_destinations,
};
use vswitch_proto::id::{ContainerId, Name, NetworkId};
use vswitch_state::impairment_rules::{addresses_by_name, link_addresses, name_in_rules, names_of_lease};
use vswitch_state::{Network, View};

use super::layers::{self, Layers};
use super::{Selected, unknown_name};
use crate::endpoints::link::{ENGINE_BRIDGE, Link, Links};
use crate::shared::{Daemon, error};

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
    let networks = networks_by_name(view, to);
    let mut peers = Vec::new();
    for destination in to {
        let Destination::Container(name) = destination else { continue };
        if *name == sender.name {
            continue;
        }

        peers.push(Peer { name, networks: networks[name.as_str()].clone() });
    }
    peers
}

/// Returns an entry for each name among the destinations, with the networks that its container is connected to on any node.
pub fn networks_by_name<'a>(view: View<'_>, to: &'a [Destination]) -> BTreeMap<&'a str, BTreeSet<NetworkId>> {
    let mut found: BTreeMap<&str, BTreeSet<NetworkId>> =
        to.iter().filter_map(Destination::name).map(|name| (name.as_str(), BTreeSet::new())).collect();
    if found.is_empty() {
        return found;
    }

    for container in view.local.containers() {
        let Some(networks) = found.get_mut(name_in_rules(container)) else { continue };
        networks.extend(container.attachments.iter().map(|attachment| attachment.network));
    }

    for lease in view.shared.leases().filter(|lease| lease.node != view.me) {
        for name in names_of_lease(lease) {
            let Some(networks) = found.get_mut(name) else { continue };
            networks.insert(lease.network);
        }
    }
    found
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

/// Whether a rule can name the other members of a network without addresses. On a wire, it then matches every IP packet. On a bridge within
/// this host, it can only cut off their ports.
pub fn takes_names(network: &Network, emulation: &Emulation) -> bool {
    network.kind == NetworkKind::Wire || is_local_bridge(network) && emulation.only_cuts()
}

/// Whether a link is one of a lab's, and the lab's topology file gives addresses to the node with this name.
pub fn knows_addresses(view: View<'_>, link: &Link, name: &Name) -> bool {
    view.network(&link.network).is_some_and(|network| !has_names(network))
        && !link_addresses(view, &link.record, name).is_empty()
}

/// Whether a rule on a link covers a peer through the addresses from the topology file. They are not enough to cut off a neighbor,
/// which would still receive multicast.
fn covers_by_address(view: View<'_>, link: &Link, peer: &Peer<'_>, impairment: &Impairment) -> bool {
    knows_addresses(view, link, peer.name)
        && !(impairment.is_partition() && peer.networks.contains(&link.network))
}

fn is_local_bridge(network: &Network) -> bool {
    network.kind == NetworkKind::Unaddressed && network.driver == Driver::Bridge
}

fn without_names(to: &[Destination]) -> Vec<Destination> {
    to.iter().filter(|destination| matches!(destination, Destination::Prefix(_))).cloned().collect()
}

fn selected<'a>(view: View<'_>, sender: &Links, link: &'a Link, to: Vec<Destination>) -> Selected<'a> {
    Selected { label: sender.label(view, link), link, direction: Direction::Outbound, to }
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
    emulation: &Emulation,
) -> Result<Vec<Selected<'a>>, Error> {
    let peers = peers(view, sender, to);
    let prefixes = without_names(to);

    let mut links = Vec::new();
    let mut covered = BTreeSet::new();
    for (link, network) in usable(view, sender) {
        let applies = has_names(network) || takes_names(network, emulation);
        let mut is_named = applies && link.rules.iter().any(|rule| rule.to == to);
        for peer in &peers {
            if applies && (is_awaited(link, peer) || peer.networks.contains(&network.id))
                || covers_by_address(view, link, peer, &emulation.impairment)
            {
                covered.insert(peer.name);
                is_named = true;
            }
        }

        if is_named || has_names(network) && !prefixes.is_empty() {
            links.push(selected(view, sender, link, to.to_vec()));
        } else if !prefixes.is_empty() {
            links.push(selected(view, sender, link, prefixes.clone()));
        }
    }

    for peer in &peers {
        if !covered.contains(peer.name) {
            return Err(not_covered(view, sender, peer, &emulation.impairment));
        }
        check_links(view, sender, peer, emulation)?;
    }
    if links.is_empty() {
        let mut message = format!("{} has no interface that leads to {}", sender.name, list_destinations(to));
        if view.local.is_on_engine_bridge(&sender.id) {
            message = format!("{message}; {ENGINE_BRIDGE}");
        }
        return Err(error(ErrorKind::Invalid, message));
    }
    Ok(links)
}

/// Checks that a rule without an interface does not leave the direct path to a peer untouched, or all paths through wires and lab links.
fn check_links(view: View<'_>, sender: &Links, peer: &Peer<'_>, emulation: &Emulation) -> Result<(), Error> {
    let impairment = &emulation.impairment;
    let is_direct = |network: &Network| peer.networks.contains(&network.id);
    let is_covered = |link: &Link, network: &Network| {
        is_direct(network) && takes_names(network, emulation)
            || covers_by_address(view, link, peer, impairment)
    };

    let mut links = links_toward(view, sender, peer, true);
    let has_covered = links.iter().any(|(link, network)| is_covered(link, network));
    let is_evaded = has_covered && impairment.is_partition() && share_engine_bridge(view, sender, peer);
    if !is_evaded {
        // Beside a direct path, one through routers gets only a warning, because it may not be in use.
        links.retain(|(link, network)| !is_covered(link, network) && (is_direct(network) || !has_covered));
        links.retain(|(link, network)| !is_blocked(view, link, network, peer));
    }
    if links.is_empty() {
        return Ok(());
    }

    let mut parts =
        vec![format!("the rule would not cover every path from {} to {}", sender.name, peer.name)];
    parts.extend(is_evaded.then(|| ENGINE_BRIDGE.into()));
    parts.extend(
        links.iter().map(|(link, network)| link_advice(view, sender, link, network, peer, impairment)),
    );
    for (link, network) in
        usable(view, sender).filter(|(_, network)| has_names(network) && is_direct(network))
    {
        parts.push(format!("to cover network {}, name {}", network.name, sender.label(view, link)));
    }
    Err(error(ErrorKind::Invalid, parts.join("; ")))
}

/// Whether both containers are lab nodes on an engine's bridge on this host.
fn share_engine_bridge(view: View<'_>, sender: &Links, peer: &Peer<'_>) -> bool {
    let mut named =
        view.local.containers().filter(|container| name_in_rules(container) == peer.name.as_str());
    view.local.is_on_engine_bridge(&sender.id)
        && named.any(|container| view.local.is_on_engine_bridge(&container.id))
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
    if view.local.is_on_engine_bridge(&sender.id) {
        parts.push(ENGINE_BRIDGE.into());
    }
    if parts.len() == 1 {
        parts.push(format!("if a router connects them, name the interface: {}:INTERFACE", sender.name));
    }
    error(ErrorKind::Invalid, parts.join("; "))
}

/// Selects the links that have a rule with these destinations. If some of the rules are partitions, it selects only those, so that
/// healing a partition does not remove a delay on another link.
pub fn with_rule<'a>(
    daemon: &Daemon,
    view: View<'_>,
    sender: &'a Links,
    to: &[Destination],
) -> Vec<Selected<'a>> {
    let mut links = Vec::new();
    for link in &sender.all {
        // This includes a rule of the topology file that the user has turned off.
        let Layers { file, user } = Layers::of(link, layers::of_file(daemon, link));
        let stored = stored_as(view, link, &[file.rules, user.rules].concat(), to);
        links.extend(stored.map(|to| selected(view, sender, link, to)));
    }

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
    let select = |link: &'a Link| Some(selected(view, sender, link, stored_as(view, link, &link.rules, to)?));
    sender.all.iter().filter_map(select).collect()
}

/// Returns the destinations with which a rule is among `rules`, if it is. It lacks the names on a link where they mean nothing.
fn stored_as(
    view: View<'_>,
    link: &Link,
    rules: &[ImpairmentRule],
    to: &[Destination],
) -> Option<Vec<Destination>> {
    let mut forms = vec![to.to_vec()];
    if view.network(&link.network).is_some_and(|network| !has_names(network)) {
        forms.push(without_names(to));
    }
    forms.into_iter().find(|form| rules.iter().any(|rule| rule.to == *form))
}

/// Returns the wires and lab links that the sender shares with a peer. With `may_be_routed`, it also returns those that lead to the peer
/// through other containers.
fn links_toward<'a>(
    view: View<'a>,
    sender: &'a Links,
    peer: &Peer<'_>,
    may_be_routed: bool,
) -> Vec<(&'a Link, &'a Network)> {
    let mut links: Vec<_> = usable(view, sender).filter(|(_, network)| !has_names(network)).collect();
    let mut leading = peer.networks.clone();
    if may_be_routed && !links.is_empty() {
        leading.extend(linked_networks(view, &sender.id, peer));
    }

    links.retain(|(_, network)| leading.contains(&network.id));
    links
}

/// Returns the wires and lab links from which a peer can be reached over others, without passing through `sender`.
fn linked_networks(view: View<'_>, sender: &ContainerId, peer: &Peer<'_>) -> BTreeSet<NetworkId> {
    let is_link = |id: &NetworkId| {
        view.network(id).is_some_and(|found| found.has_own_interfaces() && !has_names(found))
    };

    // Other hosts have links that this one cannot see, so all their containers count as one router.
    let leases = || view.shared.leases().filter(|lease| lease.node != view.me);
    let remote: BTreeSet<NetworkId> = leases().map(|lease| lease.network).filter(is_link).collect();

    let mut found: BTreeSet<NetworkId> = peer.networks.iter().copied().filter(is_link).collect();
    if leases().any(|lease| lease.container_name == *peer.name) {
        found.extend(&remote);
    }

    let mut routers = vec![remote];
    for container in view.local.containers().filter(|container| container.shown_id() != sender) {
        routers.push(container.attachments.iter().map(|link| link.network).filter(is_link).collect());
    }
    while let Some(index) = routers.iter().position(|links| !links.is_disjoint(&found)) {
        found.extend(routers.swap_remove(index));
    }
    found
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
    let is_direct = peer.networks.contains(&network.id);
    if is_direct
        && (network.kind == NetworkKind::Wire || is_local_bridge(network) && impairment.is_partition())
    {
        return format!(
            "{label} leads to {name}; to cover it, run `vswitchctl impair set {label} --to {name} {flags}`"
        );
    }
    if is_direct && impairment.is_partition() {
        let groups = list_destinations(&MULTICAST.map(Destination::Prefix));
        return format!(
            "{label} is on a bridge between hosts with {name}; to cover it, and the multicast to all neighbors there, run \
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

/// Whether one of a link's partitions is for an address or a prefix other than multicast groups.
fn blocks_address(link: &Link) -> bool {
    let is_unicast = |prefix: &IpNet| !MULTICAST.iter().any(|groups| groups.contains(prefix));
    blocked_destinations(link).any(|to| matches!(to, Destination::Prefix(prefix) if is_unicast(prefix)))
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

    let name = Destination::Container(peer.name.clone());
    let is_named = blocked_destinations(link).any(|to| *to == name);
    if !has_names(network) {
        if !peer.networks.contains(&network.id) {
            return blocks_address(link) || is_named && knows_addresses(view, link, peer.name);
        }
        return is_named
            || blocks_address(link) && MULTICAST.iter().all(|groups| blocks_by_prefix(link, groups));
    }
    if is_named {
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
    let mut warnings = Vec::new();
    for peer in &peers(view, sender, to) {
        let mut links = links_toward(view, sender, peer, true);
        links.retain(|(_, network)| !peer.networks.contains(&network.id));
        links.retain(|(link, _)| !knows_addresses(view, link, peer.name));
        warnings.extend(link_warnings(view, sender, peer, &links, impairment));
    }

    if view.local.is_on_engine_bridge(&sender.id) {
        warnings.push(format!("the rule covers only the links of {}: {ENGINE_BRIDGE}", sender.name));
    }
    warnings
}

/// Returns a warning for each of these links that still leads to a peer.
fn link_warnings(
    view: View<'_>,
    sender: &Links,
    peer: &Peer<'_>,
    links: &[(&Link, &Network)],
    impairment: &Impairment,
) -> Vec<String> {
    let open = links.iter().filter(|(link, network)| !is_blocked(view, link, network, peer));
    let advice = open.map(|(link, network)| link_advice(view, sender, link, network, peer, impairment));
    advice.map(|advice| format!("the rule does not cover every path: {advice}")).collect()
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

        warnings.extend(link_warnings(
            view,
            sender,
            peer,
            &links_toward(view, sender, peer, false),
            partition,
        ));
    }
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
    let has_addresses = view.network(&one.link.network).is_some_and(has_names);
    let mut peers = peers(view, sender, &one.to);
    peers.retain(|peer| !peer.networks.is_empty() && !peer.networks.contains(&one.link.network));
    peers.retain(|peer| !knows_addresses(view, one.link, peer.name));

    let warning = |peer: &Peer<'_>| {
        if !has_addresses {
            return format!("{label}: {} is not on this link, so the rule does not apply to it", peer.name);
        }
        format!(
            "{label}: {} is not in network {network}, so the rule applies only to packets that are routed to it there",
            peer.name
        )
    };
    peers.iter().map(warning).collect()
}
