//! Plans the routes that lead a container's replies to the [`DummyAddresses`] back to the gateway.
//!
//! Usually, the default route does that. An interface that published ports forward to needs a route of its own if the default route
//! is elsewhere, or if another program may move it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use vswitch_datapath::gateway::clients::DummyAddresses;
use vswitch_proto::api::Route;
use vswitch_proto::command::{ContainerKind, PublishMode};
use vswitch_proto::id::{ContainerId, PortId};

use super::tables::detours;
use super::{Action, has_interfaces, sandbox};
use crate::{Container, Feature, View};

/// A route to a dummy address, through the gateway of a switch port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DummyRoute {
    pub port: PortId,
    pub destination: IpAddr,
    pub gateway: IpAddr,
}

impl From<DummyRoute> for Route {
    fn from(route: DummyRoute) -> Route {
        Route { destination: route.destination.into(), gateway: route.gateway, metric: None }
    }
}

/// Returns the actions that update the routes of containers. `rewired` lists the containers whose interfaces changed.
pub(super) fn changes(old: View<'_>, new: View<'_>, rewired: &BTreeSet<ContainerId>) -> Vec<Action> {
    let changed = new.local.changed_containers(old.local);
    let changed: Vec<&Container> = changed.iter().flat_map(|c| [c.before, c.after]).flatten().collect();
    let sandboxes: BTreeSet<&str> = changed.iter().copied().filter_map(sandbox).collect();

    let mut touched = rewired.clone();
    touched.extend(changed.iter().map(|container| container.id));
    let has_new_leases = !std::ptr::eq(old.lans, new.lans);
    if has_new_leases || !sandboxes.is_empty() {
        for container in new.local.containers_with(Feature::Ports) {
            if has_new_leases || sandbox(container).is_some_and(|path| sandboxes.contains(path)) {
                touched.insert(container.id);
            }
        }
    }

    let mut actions = Vec::new();
    for container in touched.into_iter().filter(|id| can_set_routes(new, id)) {
        let routes = in_namespace(new, &container);
        let may_be_lost = rewired.contains(&container) && !routes.is_empty();
        if may_be_lost || routes != in_namespace(old, &container) {
            actions.push(Action::SetDummyRoutes { container, routes });
        }
    }
    actions
}

/// Rebuilds a failed action from the current state.
pub(super) fn again(view: View<'_>, container: ContainerId) -> Option<Action> {
    if !can_set_routes(view, &container) {
        return None;
    }
    Some(Action::SetDummyRoutes { container, routes: in_namespace(view, &container) })
}

/// Returns the routes that vswitchd adds to a container's network namespace.
pub(super) fn in_namespace(view: View<'_>, id: &ContainerId) -> Vec<DummyRoute> {
    match view.local.container(id) {
        Some(container) if !container.ports.is_empty() && can_set_routes(view, id) => needed(view, container),
        _ => Vec::new(),
    }
}

/// Whether a container has interfaces in a network namespace. A virtual machine gets its routes from the gateway instead.
fn can_set_routes(view: View<'_>, id: &ContainerId) -> bool {
    let Some(container) = view.local.container(id) else { return false };
    let is_outside = container.owner().is_some() && sandbox(container).is_none();
    !is_outside && container.kind.sockets().is_none() && has_interfaces(view, id)
}

/// Returns the routes that a container needs if it publishes ports.
pub(super) fn needed(view: View<'_>, container: &Container) -> Vec<DummyRoute> {
    let group = group_of(view, container);
    let second = second_target(view, &group, container);
    let first = view.port_target(container, PublishMode::Host).map(|(_, interface)| interface.port);
    let detours = detours::of_container(view, &group, container);
    let may_change = container.has_unknown_routes() || matches!(container.kind, ContainerKind::Adopted(_));

    let mut routes = Vec::new();
    for (endpoint, interface) in view.interfaces_of(&container.id) {
        let port = interface.port;
        let dummies = match Some(port) {
            target if target == second => DummyAddresses::SECOND,
            target if target == first => DummyAddresses::USUAL,
            _ => continue,
        };
        let Some(network) = view.network(&endpoint.network) else { continue };

        for own in view.local.used_interface(endpoint, interface).addresses() {
            let Some(pool) = network.pool(own.is_ipv6()) else { continue };
            let destination = dummies.like(own);
            let is_elsewhere =
                detours.iter().any(|(of, prefixes)| *of == port && prefixes.contains(destination));
            if (may_change || is_elsewhere) && !is_neighbor(view, &group, destination) {
                routes.push(DummyRoute { port, destination, gateway: pool.gateway });
            }
        }
    }
    routes
}

/// Returns the container's entry in [`Tables::second_targets`](vswitch_datapath::tables::Tables::second_targets), if it has one. `group`
/// lists all containers in its network namespace.
pub(super) fn second_target(view: View<'_>, group: &[&Container], container: &Container) -> Option<PortId> {
    let (_, relayed) = view.port_target(container, PublishMode::Cluster)?;
    let (_, local) = view.port_target(container, PublishMode::Host)?;

    // Docker may publish the container's other ports on another endpoint.
    let has_host_ports = |other: &&Container| other.ports.iter().any(|port| port.mode == PublishMode::Host);
    let is_beside_host_ports = container.has_unknown_routes() && group.iter().any(has_host_ports);

    if relayed.port != local.port || is_beside_host_ports { Some(relayed.port) } else { None }
}

/// Returns all containers that share a container's network namespace. Each endpoint of a Docker container is stored as a container.
fn group_of<'a>(view: View<'a>, container: &'a Container) -> Vec<&'a Container> {
    match sandbox(container) {
        Some(path) => view.local.containers().filter(|other| sandbox(other) == Some(path)).collect(),
        None => vec![container],
    }
}

/// Whether an address is in a subnet of the containers' networks, where it may belong to another container.
fn is_neighbor(view: View<'_>, group: &[&Container], address: IpAddr) -> bool {
    let endpoints = group.iter().flat_map(|container| view.local.endpoints_of(&container.id));
    let networks = endpoints.filter_map(|endpoint| view.network(&endpoint.network));
    networks.flat_map(|network| &network.pools).any(|pool| pool.subnet.contains(&address))
}
