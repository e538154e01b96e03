//! Checks that exactly the right pairs reach each other.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, ensure};
use vswitch_tests::wait::{eventually, wait_until};

use super::{Servers, wiretap};
use crate::combination::hosts::{HOSTS, OUTSIDER, lan_address};
use crate::combination::model::{
    Container, ContainerId, ContainerKind, Endpoint, Link, Model, Network, NetworkId, Reach,
};
use crate::combination::probes::{
    SERVER_PORT, Server, echo_tcp, echo_udp, send_note, source_for, unspecified,
};
use crate::combination::world::World;

/// Returns each container and each endpoint of another container between which packets have this fate.
pub fn pairs(model: &Model, reach: Reach) -> impl Iterator<Item = (ContainerId, Endpoint<'_>)> {
    let senders = model.running().filter(|(_, container)| container.has_own_interfaces());
    let all = senders.flat_map(|(from, _)| model.endpoints().map(move |to| (from, to)));
    all.filter(move |(from, to)| *from != to.id && model.reach(*from, *to) == reach)
}

fn label(model: &Model, id: ContainerId) -> String {
    let container = &model.containers[&id];
    format!("{} on host{}", container.name, container.host)
}

/// Sends a packet of the full MTU and a TCP stream between each pair that must reach each other, over IPv4 and IPv6.
/// With `only`, the other networks are skipped.
pub fn right_pairs_reach_each_other(world: &World, only: Option<NetworkId>) {
    let model = &world.model;
    for (from, to) in
        pairs(model, Reach::Always).filter(|(_, to)| only.is_none_or(|id| to.link.network == id))
    {
        let (netns, text) = (world.netns(from), wiretap::payload(to.network));
        for address in &world.interface(to).addresses {
            let server = (*address, SERVER_PORT).into();
            let what = format!(
                "{} reaches {} at {address} in {}",
                label(model, from),
                label(model, to.id),
                to.network.name
            );
            let answered = eventually(&what, || {
                let udp = echo_udp(&netns, server, text, model.mtu(to.network)).context("UDP")?;
                Ok([udp, echo_tcp(&netns, server, text).context("TCP")?])
            });
            assert_eq!(answered, [to.id; 2], "{what}: another container answered");
        }
        world.wiretap.check(world);
    }
}

/// Whether a container may reach external hosts.
fn has_way_out(model: &Model, container: &Container) -> bool {
    container.kind == ContainerKind::Host
        || model.networks_of(container).any(|network| network.has_nat() || network.is_lan())
}

/// Checks that the containers whose only way out is a gateway reach a service of their host.
pub fn host_is_reached(world: &World) {
    let model = &world.model;
    let _servers = HOSTS.map(|host| Server::start(&world.lab(host).path("/proc/1/ns/net"), host));
    for (id, container) in model.running() {
        let is_on_lan = model.networks_of(container).any(Network::is_lan);
        if has_way_out(model, container) && !is_on_lan && container.links.iter().all(Link::can_send) {
            let what = format!("{} reaches its host", label(model, id));
            let server = (lan_address(container.host, false), SERVER_PORT).into();
            assert_eq!(
                eventually(&what, || echo_tcp(&world.netns(id), server, "host")),
                container.host,
                "{what}"
            );
        }
    }
}

pub fn outsider_is_reached(world: &World) {
    let server = (lan_address(OUTSIDER, false), SERVER_PORT).into();
    for (id, container) in world.model.running() {
        if has_way_out(&world.model, container) && container.links.iter().all(Link::can_send) {
            let what = format!("{} reaches an external host", label(&world.model, id));
            assert_eq!(
                eventually(&what, || echo_tcp(&world.netns(id), server, "outbound")),
                OUTSIDER,
                "{what}"
            );
        }
    }
}

/// Returns the prefix of this check's notes. A note from an earlier check may wait in a neighbor queue until its link is up again.
fn prefix(world: &World, kind: &str) -> String {
    format!("{kind} in check {} from", world.checks_done)
}

/// Sends a packet between each pair that must not reach each other, and to the outsider from each container that must not reach it.
pub fn send_forbidden_packets(world: &World) {
    let model = &world.model;
    let send = |from: ContainerId, to: IpAddr| {
        let netns = world.netns(from);
        // A new container on the LAN can learn a default route before duplicate address detection ends. Until then, Linux sends
        // from ::1, which `doctor` reports as a forged address.
        wait_until(
            "the sender has a source address",
            || source_for(&netns, to),
            |source| !source.is_some_and(|source| source.is_loopback()),
        );

        let text = format!("{} {} to {to}", prefix(world, "forbidden packet"), label(model, from));
        send_note(&netns, unspecified(to), to, &text);
    };
    for (from, to) in pairs(model, Reach::Never) {
        world.interface(to).addresses.iter().for_each(|address| send(from, *address));
    }
    for (id, container) in model.running() {
        if container.has_own_interfaces() && !has_way_out(model, container) {
            send(id, lan_address(OUTSIDER, false));
        }
    }
}

fn broadcast_text(world: &World, from: Endpoint<'_>) -> String {
    format!("{} {} in {}", prefix(world, "broadcast"), label(&world.model, from.id), from.network.name)
}

/// Sends a broadcast through each interface, until it has reached all other endpoints of the network.
pub fn broadcasts_arrive(world: &World, servers: &Servers) {
    let model = &world.model;
    for from in model.endpoints() {
        let text = broadcast_text(world, from);
        // The host accepts only packets for its own address.
        let is_receiver = |to: &Endpoint<'_>| {
            to.id != from.id
                && to.container.kind != ContainerKind::Host
                && model.reach(from.id, *to) == Reach::Always
        };
        eventually(&format!("the {text} arrives"), || {
            send_note(
                &world.netns(from.id),
                world.interface(from).addresses[0],
                Ipv4Addr::BROADCAST.into(),
                &text,
            );
            for to in model.endpoints_in(from.link.network).filter(is_receiver) {
                ensure!(
                    servers[&to.id].notes().contains(&text),
                    "{} has not received it",
                    label(model, to.id)
                );
            }
            Ok(())
        });
    }
}

pub fn no_forbidden_packet_arrived(world: &World, servers: &Servers, outside: &Server) {
    let model = &world.model;
    for (id, server) in servers.iter().map(|(id, server)| (Some(*id), server)).chain([(None, outside)]) {
        let (notes, receiver) = (server.notes(), id.map_or("the outsider".into(), |id| label(model, id)));
        let forbidden = notes.iter().find(|note| note.starts_with(&prefix(world, "forbidden packet")));
        assert_eq!(forbidden, None, "{receiver} received a packet");
        let is_on_lan = id.is_none_or(|id| model.containers[&id].kind == ContainerKind::Host);
        for from in model.endpoints().filter(|from| Some(from.id) != id) {
            let link = id.and_then(|id| model.containers[&id].link(from.link.network));
            let is_connected = link.is_some_and(|link| !link.is_down) || is_on_lan && from.network.is_lan();
            let text = broadcast_text(world, from);
            assert!(
                is_connected && from.link.can_send() || !notes.contains(&text),
                "{receiver} received the {text}"
            );
        }
    }
}
