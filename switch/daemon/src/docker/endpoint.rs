//! Handles Docker's endpoint calls. An endpoint is a container's connection to a Docker network, with its interface.
//!
//! Docker Engine creates an endpoint before it reveals which container the endpoint is for. The state therefore has a container
//! record for each endpoint, with the endpoint's ID ([`container_of`]). In this file, a [`ContainerId`] identifies an endpoint.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use ipnet::IpNet;
use tokio::time::Instant;
use vswitch_proto::api::{Error, ErrorKind, Route};
use vswitch_proto::command::{
    Addresses, Attachment, ContainerKind, CreateContainer, DockerNetwork, NewEndpoint, Orchestrator,
    OwnedChange, Owner, RATE_OPTION, Rate, Scope,
};
use vswitch_proto::docker::{
    self, Answer, CONNECTED, EndpointCreated, Interface, InterfaceName, Joined, NEXT_HOP, StaticRoute,
};
use vswitch_proto::id::{self, ContainerId, EndpointId, NetworkId};
use vswitch_proto::port_syntax::PUBLISH_OPTION;

use super::conflicts::remove_orphaned;
use super::lan::{IP_OPTION, prepare_attachment};
use super::leased::{gone, in_time};
use super::sysctls::frees_ipv6;
use super::{Docker, conflict, container_of, invalid, mistakes, provisional_name, unknown_network};
use crate::control::Control;
use crate::control::change::{Change, Turn, in_turn};
use crate::control::commit::{commit, record};
use crate::control::order::Subject;
use crate::control::reconcile::is_attached;
use crate::endpoints::lan;
use crate::endpoints::owned;
use crate::host::docker_hosts;
use crate::host::interface::docker::{engine_namespace_fault, interface_name, remove_qdisc_when_moved};
use crate::host::lan::ChosenMac;
use crate::shared::error;
use vswitch_state::allocator::docker::is_leased;
use vswitch_state::allocator::{LEADERLESS_TIMEOUT, late};
use vswitch_state::docker::unused_ipv6;
use vswitch_state::{Container, Network, Snapshot, plan};
use vswitch_sys::task;

/// Maximum path length that the kernel accepts, in bytes.
const PATH_BYTES_MAX: usize = 4095;

/// Endpoint option with the name of the interface in the container, which Compose calls `interface_name`.
const NAME_OPTION: &str = "com.docker.network.endpoint.ifname";

/// Creates an endpoint and its interface, and returns the addresses that Docker Engine did not specify.
pub async fn create(
    docker: &Docker,
    request: docker::CreateEndpoint,
    until: Instant,
) -> Result<Answer, Error> {
    let control = &docker.control;
    if let Some(fault) = engine_namespace_fault(&control.daemon.config) {
        return Err(error(ErrorKind::Failed, fault));
    }

    let endpoint = container_of(&request.endpoint);
    let mut change = Change::new(control);
    let mut wanted = None;
    let mut chosen_mac = None;
    // Docker may repeat the call, so the endpoint may already exist.
    if endpoint_in(control, &request.network, &request.endpoint)?.is_none() {
        // These two steps have their own timeouts, so extend the deadline by the time that they take.
        let begun = Instant::now();
        mistakes::check_endpoint(docker, &request).await?;
        remove_orphaned(docker, &request).await;
        lease_without_addresses(&mut change, &request, until + begun.elapsed()).await?;
        wanted = Some(new_attachment(&mut change, &request, &mut chosen_mac).await?);
    }

    in_turn(change, Some(Subject::Container(endpoint)), move |turn| async move {
        let control = &turn.control;
        let _chosen_mac = chosen_mac;

        let is_new = endpoint_in(control, &request.network, &request.endpoint)?.is_none();
        if is_new {
            let new =
                new_endpoint(&turn, &request, wanted.ok_or_else(|| unknown_endpoint(&request.endpoint))?)?;
            let undo = OwnedChange::Remove { endpoint };
            commit(control, turn.id, OwnedChange::Add(new), Some(undo.into())).await?;
        }

        if let Err(refusal) = check_attached(control, &endpoint).await {
            if is_new {
                record(control, OwnedChange::Remove { endpoint }).await;
            }
            return Err(refusal);
        }

        let interface = missing_addresses(control, &request.interface, &endpoint);
        let interface = interface.ok_or_else(|| unknown_network(&request.network))?;
        Ok(Answer::EndpointCreated(EndpointCreated { interface }))
    })
    .await
}

/// Returns the Docker-specific data (`Owner`) of an endpoint, or `None` if the endpoint does not exist.
///
/// # Errors
/// Fails if the endpoint belongs to a different network.
pub(super) fn endpoint_in(
    control: &Control,
    network: &NetworkId,
    endpoint: &EndpointId,
) -> Result<Option<Owner>, Error> {
    let state = control.state();
    let found = state.container(&container_of(endpoint));
    match found.and_then(Container::docker_network) {
        Some(held) if held != network => {
            let endpoint = endpoint.short();
            let ours = held.short();
            let theirs = network.short();
            Err(conflict(format!("endpoint {endpoint} belongs to network {ours}, not to {theirs}")))
        }
        _ => Ok(found.and_then(Container::owner).cloned()),
    }
}

/// Obtains the cluster's lease for a new endpoint if its overlay network has no IP addresses. In an overlay network with
/// addresses, the lease was already obtained when Docker requested an address.
async fn lease_without_addresses(
    change: &mut Change<'_>,
    request: &docker::CreateEndpoint,
    until: Instant,
) -> Result<(), Error> {
    let seen = change.control.snapshot();
    let Some((bound, network)) = seen.view().docker_network(&request.network) else { return Ok(()) };
    if bound.scope == Scope::Local || network.kind.has_addresses() {
        return Ok(());
    }
    let id = container_of(&request.endpoint);
    let name = provisional_name(&request.endpoint.short());
    // Without a quorum, it takes this long to be sure that there is no leader.
    in_time(until + LEADERLESS_TIMEOUT, change.lease(id, &name, &attachment(bound, request)?, None)).await
}

fn attachment(network: &DockerNetwork, request: &docker::CreateEndpoint) -> Result<Attachment, Error> {
    let Interface { ipv4, ipv6, mac } = request.interface;
    let rate = rate(&request.options)?;
    Ok(Attachment {
        ingress: rate,
        egress: rate,
        ipv4: ipv4.map(|net| v4(net.addr())).transpose()?,
        ipv6: ipv6.map(|net| v6(net.addr())).transpose()?,
        mac,
        ..Attachment::to(network.network, network.scope)
    })
}

fn rate(options: &BTreeMap<String, String>) -> Result<Option<Rate>, Error> {
    let is_unknown = |option: &&String| {
        option.starts_with("vswitch.") && ![RATE_OPTION, IP_OPTION, PUBLISH_OPTION].contains(&option.as_str())
    };
    if let Some(option) = options.keys().find(is_unknown) {
        return Err(invalid(format!(
            "unknown endpoint option {option}: the options are {RATE_OPTION}, {IP_OPTION} and {PUBLISH_OPTION}"
        )));
    }
    let Some(value) = options.get(RATE_OPTION) else { return Ok(None) };
    value.parse().map(Some).map_err(|error| invalid(format!("invalid {RATE_OPTION} {value:?}: {error}")))
}

/// Returns the interface name that an endpoint asks for. An invalid name is not refused, so that its container still starts.
fn requested_name(options: &BTreeMap<String, String>) -> Option<id::InterfaceName> {
    let name = options.get(NAME_OPTION).filter(|name| !name.is_empty())?;
    let parsed = name.parse();
    if let Err(error) = &parsed {
        tracing::warn!("ignoring the interface name {name:?} of a Docker container: {error}");
    }
    parsed.ok()
}

fn v4(ip: IpAddr) -> Result<std::net::Ipv4Addr, Error> {
    match ip {
        IpAddr::V4(ip) => Ok(ip),
        IpAddr::V6(ip) => Err(invalid(format!("{ip} is not an IPv4 address"))),
    }
}

fn v6(ip: IpAddr) -> Result<std::net::Ipv6Addr, Error> {
    match ip {
        IpAddr::V6(ip) => Ok(ip),
        IpAddr::V4(ip) => Err(invalid(format!("{ip} is not an IPv6 address"))),
    }
}

/// Builds the attachment of a new endpoint. On a LAN, this obtains or probes its address.
async fn new_attachment(
    change: &mut Change<'_>,
    request: &docker::CreateEndpoint,
    chosen_mac: &mut Option<ChosenMac>,
) -> Result<Attachment, Error> {
    let state = change.control.state();
    let network = state.docker_network(&request.network).ok_or_else(|| unknown_network(&request.network))?;
    let mut attachment = attachment(network, request)?;
    attachment.interface = requested_name(&request.options);
    if frees_ipv6(change.control, request).await {
        attachment.ipv6 = None;
    }

    // Docker requests only an IPv4 address for a container that has disabled IPv6.
    let seen = change.control.snapshot();
    let is_dual_stack =
        seen.view().network(&network.network).is_some_and(|network| network.pool(true).is_some());
    if is_dual_stack && attachment.ipv4.is_some() && attachment.ipv6.is_none() {
        attachment.aliases.push(unused_ipv6::mark(&container_of(&request.endpoint)));
    }

    super::cluster_ports::check(change.control, request, &attachment).await?;
    *chosen_mac = prepare_attachment(change.control, request, &mut attachment)?;
    lan::assign(change, &provisional_name(&request.endpoint.short()), "", &mut attachment).await?;
    Ok(attachment)
}

fn new_endpoint(
    turn: &Turn,
    request: &docker::CreateEndpoint,
    attachment: Attachment,
) -> Result<CreateContainer, Error> {
    let new = match (attachment.scope, turn.endpoint(&attachment.network)) {
        (Scope::Local, _) => NewEndpoint::from(request.endpoint),
        (Scope::Cluster, leased @ NewEndpoint { lease: Some(_), .. }) => leased,
        (Scope::Cluster, _) => reserved_endpoint(&turn.control, &attachment)?,
    };

    let id = container_of(&request.endpoint);
    let owner = Owner {
        orchestrator: Orchestrator::Docker { network: request.network },
        workload: None,
        sandbox: None,
        interface: interface_name(&id),
    };
    Ok(CreateContainer {
        id,
        name: provisional_name(&request.endpoint.short()),
        kind: ContainerKind::Owned(owner),
        attachments: vec![(attachment, new)],
    })
}

fn reserved_endpoint(control: &Control, wanted: &Attachment) -> Result<NewEndpoint, Error> {
    let fits = |addresses: &Addresses| {
        wanted.ipv4.is_some()
            && addresses.ipv4 == wanted.ipv4
            && wanted.ipv6.is_none_or(|ip| addresses.ipv6 == Some(ip))
            && wanted.mac.is_none_or(|mac| addresses.mac == mac)
    };

    let seen = control.snapshot();
    control.daemon.check_cluster_files()?;
    let is_loading = seen.node.is_none() && control.daemon.cluster.node().is_some();
    seen.shared.network(&wanted.network).ok_or_else(if is_loading { late } else { gone })?;

    let mut reserved = seen.local.reservations().filter(|r| r.network == wanted.network);
    let found = reserved.find(|reservation| fits(&reservation.addresses) && is_leased(&seen, reservation));
    let message = "the container's address is not reserved in the cluster; start the container again";
    let found = found.ok_or_else(|| conflict(message))?;
    Ok(NewEndpoint { id: found.endpoint, lease: Some(found.addresses) })
}

/// Checks that an endpoint has an interface.
///
/// # Errors
/// Fails if it has none. In an overlay network, an endpoint has an interface only while its lease is in effect.
async fn check_attached(control: &Control, endpoint: &ContainerId) -> Result<(), Error> {
    if is_attached(control, endpoint).await {
        return Ok(());
    }
    let message = format!(
        "endpoint {} has no interface, since its address is currently not leased in the cluster; see vswitchctl \
         cluster health, and start the container again",
        endpoint.short()
    );
    Err(conflict(message))
}

/// Returns the endpoint's addresses that Docker Engine did not specify. Docker rejects a response that repeats an address from
/// its request.
fn missing_addresses(control: &Control, given: &Interface, container: &ContainerId) -> Option<Interface> {
    let seen = control.snapshot();
    let endpoint = seen.local.endpoints_of(container).next()?;
    let network = seen.view().network(&endpoint.network)?;
    let interface = seen.local.used_interface(endpoint, endpoint.interface.as_ref()?);
    let ipv4 = interface.ipv4.filter(|_| given.ipv4.is_none()).map(IpAddr::V4);
    let ipv6 = interface.ipv6.filter(|_| given.ipv6.is_none()).map(IpAddr::V6);
    Some(Interface {
        ipv4: ipv4.and_then(|ip| with_prefix(network, ip)),
        ipv6: ipv6.and_then(|ip| with_prefix(network, ip)),
        mac: given.mac.is_none().then_some(interface.mac),
    })
}

fn with_prefix(network: &Network, ip: IpAddr) -> Option<IpNet> {
    IpNet::new(ip, network.pool(ip.is_ipv6())?.subnet.prefix_len()).ok()
}

/// Deletes an endpoint. A missing endpoint is not an error.
pub async fn delete(control: &Control, request: docker::Endpoint) -> Result<Answer, Error> {
    let endpoint = container_of(&request.endpoint);
    in_turn(Change::new(control), Some(Subject::Container(endpoint)), move |turn| async move {
        if endpoint_in(&turn.control, &request.network, &request.endpoint)?.is_some() {
            owned::remove(&turn.control, endpoint, turn.id).await?;
        }
        Ok(Answer::NOTHING)
    })
    .await
}

/// Records that Docker Engine is moving an endpoint's interface into a container, and returns the settings to apply there.
pub async fn join(control: &Control, request: docker::Join) -> Result<Answer, Error> {
    let docker::Join { network, endpoint, sandbox, options } = request;
    if !Path::new(&sandbox).is_absolute() || sandbox.len() > PATH_BYTES_MAX || sandbox.contains('\0') {
        return Err(invalid("the sandbox key is not the path of a network namespace"));
    }

    let container = container_of(&endpoint);
    in_turn(Change::new(control), Some(Subject::Container(container)), move |turn| async move {
        let control = &turn.control;
        let found = endpoint_in(control, &network, &endpoint)?;
        let joined = found.ok_or_else(|| unknown_endpoint(&endpoint))?.sandbox.as_ref() == Some(&sandbox);
        check_attached(control, &container).await?;

        let seen = control.snapshot();
        let (docker, network) =
            seen.view().docker_network(&network).ok_or_else(|| unknown_network(&network))?;
        let interface = seen
            .view()
            .interfaces_of(&container)
            .next()
            .map(|(endpoint, interface)| seen.local.used_interface(endpoint, interface));
        let interface = interface.as_ref();

        let mut static_routes =
            interface.map(|interface| static_routes(&seen, network, interface, &sandbox)).unwrap_or_default();
        static_routes.retain(|route| !super::lan::blocks_other_network(control, network, route));

        if !joined {
            let join = OwnedChange::Join { endpoint: container, sandbox };
            commit(control, turn.id, join, None).await?;
        }
        control.docker_dns.update().await;
        if let Some(interface) = interface {
            task::spawn(remove_qdisc_when_moved(Arc::clone(&control.daemon), interface.port, interface.mac));
            super::connectivity::expect_ports(control, interface.port, &options).await;
        }

        let internal = docker.internal || network.internal;
        let has_ipv6 = interface.is_some_and(|interface| interface.ipv6.is_some());
        let router = interface.and_then(|interface| seen.view().ipv4_router(network, interface));
        let dst_name = interface.and_then(|interface| interface.asked_name.as_ref()).map(ToString::to_string);
        Ok(Answer::Joined(Joined {
            interface_name: InterfaceName {
                src_name: interface_name(&container),
                dst_prefix: "eth",
                dst_name,
            },
            gateway: router.filter(|_| !internal),
            static_routes,
            gateway_ipv6: network.ipv6_gateway().filter(|_| !internal && has_ipv6).map(IpAddr::V6),
            disable_gateway_service: internal || network.has_leased_router(),
        }))
    })
    .await
}

/// Returns the static routes for a container. Routes to subnets that the container already reaches are omitted, since
/// Docker cannot add them.
fn static_routes(
    seen: &Snapshot,
    network: &Network,
    interface: &vswitch_state::Interface,
    sandbox: &str,
) -> Vec<StaticRoute> {
    let is_there = |owner: &Owner| owner.sandbox.as_deref() == Some(sandbox);
    let beside = seen.local.owned_endpoints().filter(|(_, owner)| is_there(owner));
    let networks = beside.flat_map(|(container, _)| &container.attachments).map(|a| a.network);
    let pools = networks.filter_map(|id| seen.view().network(&id)).flat_map(|network| &network.pools);
    let mut subnets: Vec<IpNet> = pools.map(|pool| pool.subnet).collect();

    let beside = seen.local.owned_endpoints().filter(|(_, owner)| is_there(owner));
    for (endpoint, other) in beside.flat_map(|(container, _)| seen.view().interfaces_of(&container.id)) {
        if let Some(network) = seen.view().network(&endpoint.network).filter(|_| other.port != interface.port)
        {
            subnets.extend(
                plan::static_routes(seen.view(), network, other).iter().map(|route| route.destination),
            );
        }
    }

    let routes = plan::static_routes(seen.view(), network, interface).into_iter();
    let route = |Route { destination, gateway, .. }| StaticRoute {
        destination,
        route_type: if gateway.is_unspecified() { CONNECTED } else { NEXT_HOP },
        next_hop: gateway,
    };
    routes.filter(|route| !subnets.contains(&route.destination)).map(route).collect()
}

/// Records that Docker Engine is removing an endpoint's interface from its container. A missing endpoint is not an error.
pub async fn leave(control: &Control, request: docker::Endpoint) -> Result<Answer, Error> {
    let endpoint = container_of(&request.endpoint);
    in_turn(Change::new(control), Some(Subject::Container(endpoint)), move |turn| async move {
        if endpoint_in(&turn.control, &request.network, &request.endpoint)?.is_some() {
            docker_hosts::remove(&turn.control.daemon, &endpoint).await;
            commit(&turn.control, turn.id, OwnedChange::Leave { endpoint }, None).await?;
        }
        Ok(Answer::NOTHING)
    })
    .await
}

pub(super) fn unknown_endpoint(id: &EndpointId) -> Error {
    let message = format!("vswitch has no endpoint {}; start the container again", id.short());
    error(ErrorKind::NotFound, message)
}
