//! Connects containers to networks and disconnects them.
//!
//! For an overlay network, [`connect`] first leases the addresses of a live container. [`attach`] then commits the command that
//! adds the endpoint to the state, and waits until the interface exists. No other change to the container runs during that second
//! step.
//!
//! The host itself is connected in `containers/host_endpoint.rs`, but is disconnected by this module, like a container.

use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use vswitch_proto::api::{self, EndpointConfig, Error, ErrorKind, Route, RunNetwork, Warned};
use vswitch_proto::command::{Attachment, Command, Scope};
use vswitch_proto::id::{ContainerId, InterfaceName, MacAddr, Name, NetworkId};

use super::claims::check_disconnection;
use super::impair::notices;
use super::lan;
use super::ports::{follow_networks, publish_ahead};
use crate::control::Control;
use crate::control::change::{Change, Turn, in_turn};
use crate::control::commit::commit;
use crate::control::leases::settle_soon;
use crate::control::order::Subject;
use crate::host::drivers::DriverError;
use crate::host::drivers::ipam::Allocator;
use crate::host::interface::routes;
use crate::host::ports::unchecked_warning;
use crate::shared::{
    blocking, error, find_container, lookup_failed, overlay_subnets, random_bytes, random_request_id,
    rejected,
};
use vswitch_runtime::files;
use vswitch_state::default_pools::overlapping;
use vswitch_state::{Container, LookupError, Network, View};

/// Maximum length of `origin`, the client's own name for a network, in bytes.
const ORIGIN_BYTES_MAX: usize = 255;

/// Connects a container to a network. If the container is live, its interface exists when this returns.
pub async fn connect(
    mut change: Change<'_>,
    mut network: String,
    request: api::Connect,
) -> Result<Warned, Error> {
    let control = change.control;
    let api::Connect { container: reference, mut endpoint } = request;
    let runtime = control.state().find_container(&reference).map(|container| container.kind.runtime());
    // For Podman and CNI containers, a local network takes precedence over an overlay network with the same name.
    if matches!(runtime, Ok(Some(_))) {
        network = here_first(control, network);
    }

    let routes = take_routes(&mut endpoint)?;
    let mut attachment = attachment(&mut change, &network, endpoint).await?;

    let seen = control.snapshot();
    let found = find_container(seen.view(), &reference)?;
    // A second connection to the same network is rejected below.
    if found.attachment(&attachment.network).is_none() {
        let host_name = found.given_hostname().unwrap_or(found.name.as_str());
        lan::assign(&mut change, &found.name, host_name, &mut attachment).await?;
    }

    if attachment.scope == Scope::Cluster {
        seen.shared.check_wanted(&attachment).map_err(|e| rejected(&e))?;
        let has_one = seen.local.endpoint_at(&found.id, &attachment.network).is_some();
        // Lease addresses only for a live container. A stopped container leases them when it starts.
        if found.is_live() && !has_one {
            change.lease(found.id, &found.name, &attachment, None).await?;
        }
    }

    let container = found.id;
    in_turn(change, Some(Subject::Container(container)), move |turn| async move {
        let interface = attachment.interface.clone();
        let routes = rank_routes(&turn.control, &container, routes).await?;
        keep_routes(&turn.control, container, interface.as_ref(), routes).await?;
        let attached = attach(&turn, container, attachment).await;
        if attached.is_err() {
            forget_routes(&turn.control, container, interface.as_ref()).await;
        }
        attached
    })
    .await
}

/// Resolves a network name from a runtime's plugin. A local network takes precedence over an overlay network with the same name.
pub fn here_first(control: &Control, reference: String) -> String {
    let seen = control.snapshot();
    let view = seen.view();
    match (view.find_network(&reference), view.find_network_here_first(&reference)) {
        (Err(LookupError::TwoNetworks { .. }), Ok(here)) => here.id.to_string(),
        _ => reference,
    }
}

/// Takes the routes out of an endpoint's configuration and returns them. Routes are handled separately because they are stored in
/// the container's directory, not in the daemon's state.
pub fn take_routes(endpoint: &mut EndpointConfig) -> Result<Vec<Route>, Error> {
    if endpoint.interface.is_none() && !endpoint.routes.is_empty() {
        return Err(error(ErrorKind::Invalid, "routes require an interface name"));
    }
    Ok(std::mem::take(&mut endpoint.routes))
}

/// Builds the `Attachment` that records a container's connection to a network, from the endpoint settings in an API request. If
/// the network has a third-party IPAM driver, the addresses are requested from that driver.
async fn attachment(
    change: &mut Change<'_>,
    reference: &str,
    wanted: EndpointConfig,
) -> Result<Attachment, Error> {
    let network = change.control.find_network(reference).await?;
    let state = change.control.state();
    let local = state.network(&network);
    if let Some(network) = local {
        check_connection(network)?;
        if !network.has_own_interfaces() && (wanted.ingress.is_some() || wanted.egress.is_some()) {
            let message = format!(
                "cannot limit traffic in network {}, because vswitch does not create its interfaces",
                network.name
            );
            return Err(error(ErrorKind::Invalid, message));
        }
    }

    let scope = if local.is_some() { Scope::Local } else { Scope::Cluster };
    let EndpointConfig { ipv4, ipv6, mut mac, aliases, interface, ingress, egress, is_bare, origin, .. } =
        wanted;
    if origin.len() > ORIGIN_BYTES_MAX {
        let message =
            format!("the field origin has {} bytes, but the limit is {ORIGIN_BYTES_MAX}", origin.len());
        return Err(error(ErrorKind::Invalid, message));
    }

    let mut ipv4 = ipv4.filter(|ip| *ip != Ipv4Addr::UNSPECIFIED);
    let mut ipv6 = ipv6.filter(|ip| *ip != Ipv6Addr::UNSPECIFIED);
    if let Some(allocator) = local.and_then(Allocator::of) {
        let failed = |failure: DriverError| error(ErrorKind::Failed, failure.to_string());
        let told = if allocator.requires_mac().await.map_err(failed)? {
            Some(*mac.get_or_insert_with(random_mac))
        } else {
            None
        };

        let wanted = ipv4.map(IpAddr::V4);
        if let IpAddr::V4(ip) = change.assign(&allocator, wanted, false, told).await.map_err(failed)? {
            ipv4 = Some(ip);
        }

        let wanted = ipv6.map(IpAddr::V6);
        if allocator.has(true)
            && let IpAddr::V6(ip) = change.assign(&allocator, wanted, true, told).await.map_err(failed)?
        {
            ipv6 = Some(ip);
        }
    }

    let asked = Attachment::to(network, scope);
    Ok(Attachment { ipv4, ipv6, mac, aliases, interface, ingress, egress, is_bare, origin, ..asked })
}

/// Checks that containers can be connected to a network.
///
/// # Errors
/// Fails for a config-only network.
fn check_connection(network: &Network) -> Result<(), Error> {
    if !network.is_config_only() {
        return Ok(());
    }
    let name = &network.name;
    let message = format!(
        "network {name} is only a configuration (--config-only); connect to a network created from it: vswitchctl network \
         create --config-from {name} NETWORK"
    );
    Err(error(ErrorKind::Conflict, message))
}

/// Checks that a container's new network does not overlap with its other networks. Docker's networks, and overlay networks
/// created on another node, can overlap with local networks.
fn check_subnets(
    view: View<'_>,
    container: &Name,
    others: &[Attachment],
    new: &Attachment,
) -> Result<(), Error> {
    if new.is_bare {
        return Ok(());
    }
    let Some(network) = view.network(&new.network) else { return Ok(()) };

    let others =
        others.iter().filter(|other| !other.is_bare).filter_map(|other| view.network(&other.network));
    for other in others.filter(|other| other.id != network.id) {
        if let Some((subnet, other_subnet)) = overlapping(&subnets(network), &subnets(other)) {
            let message = format!(
                "{container} cannot be in both network {} ({other_subnet}) and network {} ({subnet}), because their subnets \
                 overlap; recreate one of them with a different --subnet",
                other.name, network.name
            );
            return Err(error(ErrorKind::Conflict, message));
        }
    }
    Ok(())
}

/// Returns the command that disconnects a container from a network, which this node may have forgotten. It uses the network's ID if the
/// name would select another network.
pub fn disconnect_command(view: View<'_>, container: &Container, network: &NetworkId) -> String {
    let selects_it =
        |name: &&Name| view.find_attached(&container.id, name.as_str()).is_ok_and(|found| found == *network);
    let network_name = view.local.remembered_name(network).filter(selects_it);
    let reference = network_name.map_or_else(|| network.short(), ToString::to_string);

    let name = if container.kind.is_host() { "host" } else { container.name.as_str() };
    format!("vswitchctl network disconnect {reference} {name}")
}

/// Checks that a container's new network does not overlap with one of its dead interfaces, which would compete for the traffic.
fn check_dead_interfaces(view: View<'_>, container: &Container, new: &Attachment) -> Result<(), Error> {
    if new.is_bare {
        return Ok(());
    }
    let Some(network) = view.network(&new.network) else { return Ok(()) };

    for endpoint in view.local.endpoints_of(&container.id).filter(|other| other.network != network.id) {
        let Some(interface) = view.dead_interface(endpoint) else { continue };
        let former = match view.known_overlays.get(&endpoint.network) {
            Some(known) => known.subnets.clone(),
            None => interface.addresses().map(IpNet::from).collect(),
        };
        let Some((_, subnet)) = overlapping(&subnets(network), &former) else { continue };

        let name = if container.kind.is_host() { "host" } else { container.name.as_str() };
        let message = format!(
            "{name} still has the subnet {subnet} from a former cluster's network, which overlaps with network {}: first run \
             `{}`",
            network.name,
            disconnect_command(view, container, &endpoint.network)
        );
        return Err(error(ErrorKind::Conflict, message));
    }
    Ok(())
}

fn subnets(network: &Network) -> Vec<IpNet> {
    network.pools.iter().map(|pool| pool.subnet).collect()
}

fn random_mac() -> MacAddr {
    let [first, rest @ ..]: [u8; 6] = random_bytes();
    let [b, c, d, e, f] = rest;
    MacAddr([first & 0xfc | 0x02, b, c, d, e, f])
}

/// Keeps the default routes of a CNI container's new interface from displacing those of its other interfaces.
async fn rank_routes(control: &Control, id: &ContainerId, routes: Vec<Route>) -> Result<Vec<Route>, Error> {
    let state = control.state();
    let Some(container) = state.container(id) else { return Ok(routes) };
    if routes.is_empty() || !routes::is_from_cni(&container.kind) {
        return Ok(routes);
    }

    let ranked = control.host.namespaces.of(container).with(move |ns| routes::rank_last(ns, routes)).await;
    ranked.map_err(unreadable_routes)?.map_err(unreadable_routes)
}

pub fn unreadable_routes(failure: impl Display) -> Error {
    error(ErrorKind::Failed, format!("cannot read the routes of a container: {failure}"))
}

/// Saves the routes for an interface that is about to be created. Does nothing if the interface already exists.
pub async fn keep_routes(
    control: &Control,
    id: ContainerId,
    interface: Option<&InterfaceName>,
    routes: Vec<Route>,
) -> Result<(), Error> {
    let Some(interface) = interface.cloned() else { return Ok(()) };
    if has_interface(control, &id, &interface) {
        return Ok(());
    }

    let dir = control.daemon.container_dir(&id);
    let kept = blocking(move || routes::keep(&dir, interface.as_str(), &routes)).await;
    kept.map_err(|failure| {
        error(ErrorKind::Failed, format!("cannot save the routes of a container: {failure}"))
    })
}

fn has_interface(control: &Control, id: &ContainerId, name: &InterfaceName) -> bool {
    let state = control.state();
    let mut interfaces = state.endpoints_of(id).filter_map(|endpoint| endpoint.interface.as_ref());
    interfaces.any(|interface| interface.name() == name.as_str())
}

async fn forget_routes(control: &Control, id: ContainerId, interface: Option<&InterfaceName>) {
    if let Err(failure) = keep_routes(control, id, interface, Vec::new()).await {
        tracing::warn!(error = %failure.message, "cannot delete saved routes; the next interface with this name will inherit them");
    }
}

/// Commits a container's connection to a network. If this makes the container reachable from outside, its ports are published.
pub async fn attach(turn: &Turn, container: ContainerId, attachment: Attachment) -> Result<Warned, Error> {
    let control = &turn.control;
    let network = attachment.network;
    if let Some(found) = control.state().container(&container) {
        check_subnets(control.snapshot().view(), &found.name, &found.attachments, &attachment)?;
        check_dead_interfaces(control.snapshot().view(), found, &attachment)?;
    }

    // A new link must not inherit the settings of an earlier one in the same network.
    let state = control.state();
    if state.container(&container).is_some_and(|found| found.attachment(&network).is_none()) {
        control.daemon.overridden_netem.set(&state, container, network, None)?;
    }

    note_networks(control, std::slice::from_ref(&attachment)).await?;
    let undo = Command::Disconnect { container, network };
    let endpoint = turn.endpoint(&network);
    let reserved = publish_ahead(control, &container, &attachment).await;
    let connect = Command::Connect { container, attachment, endpoint };
    let connected = commit(control, turn.id, connect, Some(undo)).await;

    // This withdraws the ports again if the connection has failed.
    let published = match reserved {
        Ok(_) => follow_networks(control, &container).await,
        Err(failure) => Err(failure),
    };
    connected?;

    let mut warnings = turn.warnings();
    if let Err(failure) = published {
        warnings.push(format!("the ports of the container are not published: {}", failure.message));
    }
    warnings.extend(unchecked_warning(&control.daemon, &container));
    Ok(Warned { warnings })
}

/// Saves the names and subnets of a container's overlay networks, before the container is attached. They then remain known even if the
/// networks are removed before the container next starts, or the node leaves its cluster.
pub async fn note_networks(control: &Control, attachments: &[Attachment]) -> Result<(), Error> {
    let seen = control.snapshot();
    let overlays = attachments.iter().filter(|attachment| attachment.scope == Scope::Cluster);
    let ids: Vec<NetworkId> = overlays.map(|attachment| attachment.network).collect();
    if ids.is_empty() {
        return Ok(());
    }

    for &network in &ids {
        let Some(name) = seen.shared.network(&network).map(|network| network.name.clone()) else {
            continue;
        };
        if seen.local.remembered_name(&network) != Some(&name) {
            let note = Command::NoteNetwork { network, name };
            commit(control, random_request_id(), note, None).await?;
        }
    }

    let stored = control.daemon.blocking(move |daemon| overlay_subnets::remember(daemon, &ids)).await;
    stored.map_err(|failure| error(ErrorKind::Failed, format!("{failure}: check the disk")))
}

/// Builds the attachments of a new container, leasing addresses in overlay networks.
pub async fn attachments(
    change: &mut Change<'_>,
    container: ContainerId,
    name: &Name,
    host_name: Option<&str>,
    networks: Vec<RunNetwork>,
) -> Result<Vec<Attachment>, Error> {
    let mut attachments = Vec::with_capacity(networks.len());
    for RunNetwork { network, endpoint } in networks {
        let mut attachment = attachment(change, &network, endpoint).await?;
        check_subnets(change.control.snapshot().view(), name, &attachments, &attachment)?;
        lan::assign(change, name, host_name.unwrap_or(name.as_str()), &mut attachment).await?;
        if attachment.scope == Scope::Cluster {
            change.lease(container, name, &attachment, None).await?;
        }
        attachments.push(attachment);
    }
    Ok(attachments)
}

/// Disconnects a container from a network, even if the network no longer exists. If `unclaimed` is set, this fails if Podman or a
/// CNI runtime created the connection and still runs the container.
pub async fn disconnect(
    change: Change<'_>,
    network: &str,
    request: api::Disconnect,
    unclaimed: bool,
) -> Result<Warned, Error> {
    let control = change.control;
    let seen = control.snapshot();
    let found = find_container(seen.view(), &request.container)?;
    let network = seen.view().find_attached(&found.id, network).map_err(lookup_failed)?;
    if unclaimed {
        check_disconnection(control, found, &network).await?;
    }

    let warnings = notices::of_disconnection(found, &network);
    let container = found.id;
    let is_host = found.kind.is_host();
    let disconnected = in_turn(change, Some(Subject::Container(container)), move |turn| async move {
        let control = &turn.control;
        let before = control.state();
        let interface =
            before.endpoint_at(&container, &network).and_then(|endpoint| endpoint.interface.as_ref());

        let committed = commit(control, turn.id, Command::Disconnect { container, network }, None).await;
        forget_routes(control, container, interface.and_then(|interface| interface.asked_name.as_ref()))
            .await;
        if let Err(failure) = follow_networks(control, &container).await {
            tracing::warn!(error = %failure.message, "the ports of a container are not published");
        }
        committed?;

        if is_host {
            remove_host_if_unused(control).await?;
        }
        Ok(())
    })
    .await;

    settle_soon(control).await;
    disconnected.map(|()| Warned { warnings })
}

pub async fn disconnect_host(control: &Control, network: NetworkId) -> Result<(), Error> {
    let Some(container) = connected_host(control, &network) else { return Ok(()) };
    let _turn = control.order.turn(Subject::Container(container)).await;
    if connected_host(control, &network) != Some(container) {
        return Ok(());
    }

    commit(control, random_request_id(), Command::Disconnect { container, network }, None).await?;
    remove_host_if_unused(control).await
}

/// Returns the ID of the host's container record, if the host is connected to `network`.
fn connected_host(control: &Control, network: &NetworkId) -> Option<ContainerId> {
    let state = control.state();
    state.host_port().filter(|host| host.attachment(network).is_some()).map(|host| host.id)
}

/// Removes the host's container record once the host has left its last network. The caller must hold the host's turn, or two
/// requests could both try to remove the record.
async fn remove_host_if_unused(control: &Control) -> Result<(), Error> {
    let state = control.state();
    let Some(host) = state.host_port().filter(|host| host.attachments.is_empty()) else { return Ok(()) };
    let container = host.id;
    control.host.forget_namespace(&container);

    if host.is_live() {
        let exited = Command::ContainerExited { container, exit_code: 0, error: String::new() };
        commit(control, random_request_id(), exited, None).await?;
    }

    commit(control, random_request_id(), Command::RemoveContainer { container }, None).await?;
    control.host.forget_namespace(&container);
    if let Err(error) = files::remove(&control.daemon.container_dir(&container)) {
        tracing::warn!(%error, "cannot remove the files of the host's port; vswitchd will retry at its next start");
    }
    Ok(())
}
