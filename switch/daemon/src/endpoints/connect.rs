//! Connects a container to a network, and disconnects it.
//!
//! In a network of the cluster, [`connect`] first leases the addresses of a live container. Then, in the container's turn,
//! [`attach`] commits the command: it gives the container an endpoint in the state, and waits for the interface on the host.
//!
//! The host itself can be connected like a container, by `containers/host_port.rs`. It is disconnected here.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use vswitch_proto::api::{self, EndpointConfig, Error, ErrorKind, Route, RunNetwork, Warned};
use vswitch_proto::command::{Attachment, Command, Scope};
use vswitch_proto::id::{ContainerId, InterfaceName, MacAddr, Name, NetworkId};

use crate::control::Control;
use crate::control::change::{Change, Turn, in_turn};
use crate::control::commit::commit;
use crate::control::leases::settle_soon;
use crate::control::order::Subject;
use crate::endpoints::claims::check_disconnection;
use crate::endpoints::ports::follow_networks;
use crate::host::allocator::Allocator;
use crate::host::drivers::DriverError;
use crate::host::{blocking, routes};
use crate::shared::{error, find_container, lookup_failed, random_bytes, random_request_id, rejected};
use vswitch_runtime::files;
use vswitch_state::default_pools::overlapping;
use vswitch_state::{Endpoint, LookupError, Network, State, View};

/// Longest name that a client has for a network, bytes.
const ORIGIN_BYTES_MAX: usize = 255;

/// Connects a container to a network. If it is live, it has its interface when this returns.
pub async fn connect(
    mut change: Change<'_>,
    mut network: String,
    request: api::Connect,
) -> Result<Warned, Error> {
    let control = change.control;
    let api::Connect { container: reference, mut endpoint } = request;
    let runtime = control.state().find_container(&reference).map(|container| container.kind.runtime());
    // The plugins of runtimes name networks of their host.
    if matches!(runtime, Ok(Some(_))) {
        network = here_first(control, network);
    }
    let routes = take_routes(&mut endpoint)?;
    let attachment = attachment(&mut change, &network, endpoint).await?;
    let seen = control.snapshot();
    let found = find_container(seen.view(), &reference)?;
    if attachment.scope == Scope::Cluster {
        seen.shared.check_wanted(&attachment).map_err(|e| rejected(&e))?;
        let has_one = seen.local.endpoint_at(&found.id, &attachment.network).is_some();
        // A container that has ended gets its lease when it starts.
        if found.is_live() && !has_one {
            change.lease(found.id, &found.name, &attachment, None).await?;
        }
    }
    let container = found.id;
    in_turn(change, Some(Subject::Container(container)), move |turn| async move {
        let interface = attachment.interface.clone();
        keep_routes(&turn.control, container, interface.as_ref(), routes).await?;
        let attached = attach(&turn, container, attachment).await;
        if attached.is_err() {
            forget_routes(&turn.control, container, interface.as_ref()).await;
        }
        attached
    })
    .await
}

/// Network that a runtime's plugin names: one of this host, if the cluster has another one of its name.
pub fn here_first(control: &Control, reference: String) -> String {
    let seen = control.snapshot();
    let view = seen.view();
    match (view.find_network(&reference), view.find_network_here_first(&reference)) {
        (Err(LookupError::TwoNetworks { .. }), Ok(here)) => here.id.to_string(),
        _ => reference,
    }
}

/// Takes the routes out of a client's wish: they are kept in the container's directory, and not in the state.
pub fn take_routes(endpoint: &mut EndpointConfig) -> Result<Vec<Route>, Error> {
    if endpoint.interface.is_none() && !endpoint.routes.is_empty() {
        return Err(error(ErrorKind::Invalid, "routes are missing the name of their interface"));
    }
    Ok(std::mem::take(&mut endpoint.routes))
}

/// Turns a client's wish into an attachment, for which an external allocator may have to choose addresses.
async fn attachment(
    change: &mut Change<'_>,
    reference: &str,
    wanted: EndpointConfig,
) -> Result<Attachment, Error> {
    let network = change.control.find_network(reference).await?;
    let state = change.control.state();
    let local = state.network(&network);
    local.map_or(Ok(()), check_connection)?;
    if let Some(network) = local.filter(|network| !network.has_own_interfaces())
        && (wanted.ingress.is_some() || wanted.egress.is_some())
    {
        let message =
            format!("vswitch makes no interfaces in network {}, so it limits no traffic there", network.name);
        return Err(error(ErrorKind::Invalid, message));
    }
    let scope = if local.is_some() { Scope::Local } else { Scope::Cluster };
    let EndpointConfig { ipv4, ipv6, mut mac, aliases, interface, ingress, egress, is_bare, origin, .. } =
        wanted;
    if origin.len() > ORIGIN_BYTES_MAX {
        let message = format!("origin has {} bytes: there may be {ORIGIN_BYTES_MAX}", origin.len());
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

/// # Errors
/// For a network that is only a configuration.
fn check_connection(network: &Network) -> Result<(), Error> {
    if !network.is_config_only() {
        return Ok(());
    }
    let name = &network.name;
    let message = format!(
        "{name} is only a configuration; connect to a network made from it: vswitchctl network create --config-from {name} NETWORK"
    );
    Err(error(ErrorKind::Conflict, message))
}

/// Checks that a container's new network overlaps with none of its others. Networks of a Docker engine, and overlay networks that
/// were created on another node, can overlap with local ones.
fn check_subnets(
    view: View<'_>,
    container: &Name,
    others: &[Attachment],
    new: &Attachment,
) -> Result<(), Error> {
    let network_of =
        |attachment: &Attachment| view.network(&attachment.network).filter(|_| !attachment.is_bare);
    let subnets = |network: &Network| network.pools.iter().map(|pool| pool.subnet).collect::<Vec<_>>();
    let Some(network) = network_of(new) else { return Ok(()) };
    for other in others.iter().filter_map(network_of).filter(|other| other.id != network.id) {
        if let Some((subnet, other_subnet)) = overlapping(&subnets(network), &subnets(other)) {
            let message = format!(
                "{container} cannot be in both network {} ({other_subnet}) and network {} ({subnet}), because their subnets \
                 overlap; create one of them again with another --subnet",
                other.name, network.name
            );
            return Err(error(ErrorKind::Conflict, message));
        }
    }
    Ok(())
}

fn random_mac() -> MacAddr {
    let [first, rest @ ..]: [u8; 6] = random_bytes();
    let [b, c, d, e, f] = rest;
    MacAddr([first & 0xfc | 0x02, b, c, d, e, f])
}

/// Keeps the routes of an interface that is about to be made. Those of one that exists stay as they are.
pub async fn keep_routes(
    control: &Control,
    id: ContainerId,
    interface: Option<&InterfaceName>,
    routes: Vec<Route>,
) -> Result<(), Error> {
    let is_new = |name: &&InterfaceName| {
        let state = control.state();
        let mut interfaces = state.endpoints_of(&id).filter_map(|endpoint| endpoint.interface.as_ref());
        interfaces.all(|interface| interface.name() != name.as_str())
    };
    let Some(interface) = interface.filter(is_new).cloned() else { return Ok(()) };
    let dir = control.daemon.container_dir(&id);
    let kept = blocking(move || routes::keep(&dir, interface.as_str(), &routes)).await;
    kept.map_err(|failure| {
        error(ErrorKind::Failed, format!("cannot keep the routes of a container: {failure}"))
    })
}

async fn forget_routes(control: &Control, id: ContainerId, interface: Option<&InterfaceName>) {
    if let Err(failure) = keep_routes(control, id, interface, Vec::new()).await {
        tracing::warn!(error = %failure.message, "the next interface of this name gets routes of an earlier one");
    }
}

/// Commits the connection of a container in its turn, and publishes its ports in the network.
pub async fn attach(turn: &Turn, container: ContainerId, attachment: Attachment) -> Result<Warned, Error> {
    let control = &turn.control;
    let network = attachment.network;
    if let Some(found) = control.state().container(&container) {
        check_subnets(control.snapshot().view(), &found.name, &found.attachments, &attachment)?;
    }
    note_networks(control, std::slice::from_ref(&attachment)).await?;
    let undo = Command::Disconnect { container, network };
    let endpoint = turn.endpoint(&network);
    commit(control, turn.id, Command::Connect { container, attachment, endpoint }, Some(undo)).await?;
    let mut warnings = turn.warnings();
    if let Err(failure) = follow_networks(control, &container).await {
        warnings.push(format!("the ports of the container are not published: {}", failure.message));
    }
    Ok(Warned { warnings })
}

/// Keeps the names of the cluster's networks that a container is about to be attached to: the networks may be gone when it
/// starts again.
pub async fn note_networks(control: &Control, attachments: &[Attachment]) -> Result<(), Error> {
    let seen = control.snapshot();
    for attachment in attachments.iter().filter(|a| a.scope == Scope::Cluster) {
        let network = attachment.network;
        let Some(name) = seen.shared.network(&network).map(|network| network.name.clone()) else {
            continue;
        };
        if seen.local.remembered_name(&network) != Some(&name) {
            let note = Command::NoteNetwork { network, name };
            commit(control, random_request_id(), note, None).await?;
        }
    }
    Ok(())
}

/// Attachments of a new container, with addresses leased where that is needed.
pub async fn attachments(
    change: &mut Change<'_>,
    container: ContainerId,
    name: &Name,
    networks: Vec<RunNetwork>,
) -> Result<Vec<Attachment>, Error> {
    let mut attachments = Vec::with_capacity(networks.len());
    for RunNetwork { network, endpoint } in networks {
        let attachment = attachment(change, &network, endpoint).await?;
        check_subnets(change.control.snapshot().view(), name, &attachments, &attachment)?;
        if attachment.scope == Scope::Cluster {
            change.lease(container, name, &attachment, None).await?;
        }
        attachments.push(attachment);
    }
    Ok(attachments)
}

/// Disconnects a container from a network, which may be gone already. With `unclaimed`, the container stays in the networks that
/// the runtime that runs it has chosen.
pub async fn disconnect(
    change: Change<'_>,
    network: &str,
    request: api::Disconnect,
    unclaimed: bool,
) -> Result<(), Error> {
    let control = change.control;
    let seen = control.snapshot();
    let found = find_container(seen.view(), &request.container)?;
    let network = seen.view().find_attached(&found.id, network).map_err(lookup_failed)?;
    if unclaimed {
        check_disconnection(control, found, &network).await?;
    }
    let container = found.id;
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
        end_host_port_if_unused(control).await
    })
    .await;
    settle_soon(control).await;
    disconnected
}

pub fn is_of_host(state: &State, endpoint: &Endpoint) -> bool {
    state.container(&endpoint.container).is_some_and(|container| container.kind.is_host())
}

pub async fn disconnect_host(control: &Control, network: NetworkId) -> Result<(), Error> {
    let state = control.state();
    let Some(host) = state.host_port().filter(|host| host.attachment(&network).is_some()) else {
        return Ok(());
    };
    commit(control, random_request_id(), Command::Disconnect { container: host.id, network }, None).await?;
    end_host_port_if_unused(control).await
}

/// Removes the host from the list of containers after it has left its last network.
async fn end_host_port_if_unused(control: &Control) -> Result<(), Error> {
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
        tracing::warn!(%error, "files of the host's port are left; the next start removes them");
    }
    Ok(())
}
