//! Claims: the changes that a node proposes to keep the cluster's state in sync with its own.
//!
//! For each node, the cluster stores address leases (with container names and cluster-wide published ports) and bindings of
//! Docker networks. The node's local state determines what they should be. [`claims`] compares the two states, much as
//! [`plan::diff`](crate::plan::diff) does for the host. The allocator gets the same result through the module `unsettled`, which
//! compares only what has changed, and must know every fact that a claim depends on.
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods)]

use std::collections::HashSet;

use vswitch_proto::command::{
    Addresses, Attachment, DockerNetwork, NetworkKind, PublishMode, Reservation, Reserve, Scope, SharedChange,
};
use vswitch_proto::id::{ContainerId, EndpointId, NetworkId};

use super::ports::of_cluster;
use super::shared::{Binding, Lease};
use super::{Container, Endpoint, Interface, Rejected, View};

mod unsettled;

pub(crate) use unsettled::Unsettled;

/// Maximum number of leases or bindings that one change releases.
const RELEASED_MAX: usize = 1024;

/// Returns the changes that this node must propose, in order. Releases come first, so that their addresses can be reserved again.
/// Leases in `held` are left unchanged, because their endpoints are still being created.
pub fn claims(view: View<'_>, held: &HashSet<EndpointId>) -> Vec<SharedChange> {
    let leases: Vec<&Lease> = view.shared.leases_of(view.me).collect();
    let unleased: Vec<&Endpoint> = view.unleased_endpoints().collect();
    claims_for(view, held, &leases, &unleased)
}

/// Returns the claims for some of this node's leases and unleased endpoints, and for all its Docker networks.
fn claims_for(
    view: View<'_>,
    held: &HashSet<EndpointId>,
    leases: &[&Lease],
    unleased: &[&Endpoint],
) -> Vec<SharedChange> {
    let free = leases.iter().copied().filter(|lease| !held.contains(&lease.endpoint));
    let stale = free.clone().filter(|lease| !view.local.uses_lease(&lease.endpoint));
    let mut claims = end_leases(view, stale);

    let gone = view.shared.bindings_of(view.me).filter(|binding| is_gone(view, binding));
    let gone: Vec<NetworkId> = gone.map(|binding| binding.docker).collect();
    claims.extend(gone.chunks(RELEASED_MAX).map(|docker| SharedChange::Unbind { docker: docker.to_vec() }));

    claims.extend(unleased.iter().filter_map(|endpoint| reservation(view, endpoint)));

    // Leases that have ports come first, so that a port which moves to another network is withdrawn before it is published there.
    let (serving, others): (Vec<&Lease>, Vec<&Lease>) = free.partition(|lease| lease.service.is_some());
    claims.extend(serving.into_iter().chain(others).flat_map(|lease| corrections(view, lease)));

    claims.extend(view.local.docker_networks().filter_map(|docker| binding(view, docker)));
    claims
}

/// Returns the changes that end stale leases. They are vacated in networks that keep idle addresses, and released in others.
fn end_leases<'a>(view: View<'_>, stale: impl Iterator<Item = &'a Lease>) -> Vec<SharedChange> {
    let (kept, released): (Vec<&Lease>, Vec<&Lease>) =
        stale.partition(|lease| view.shared.keeps_addresses(&lease.network));

    let mut claims = Vec::new();
    for chunk in kept.chunks(RELEASED_MAX) {
        let leases = chunk.iter().map(|lease| (lease.endpoint, lease.generation)).collect();
        claims.push(SharedChange::Vacate { leases });
    }
    for chunk in released.chunks(RELEASED_MAX) {
        let endpoints = chunk.iter().map(|lease| lease.endpoint).collect();
        claims.push(SharedChange::Release { endpoints });
    }
    claims
}

/// Whether a binding's Docker network no longer exists, or uses another network.
fn is_gone(view: View<'_>, binding: &Binding) -> bool {
    view.local.docker_network(&binding.docker).is_none_or(|docker| docker.network != binding.network)
}

/// Returns the changes that make one of this node's leases agree with its endpoint and container.
fn corrections(view: View<'_>, lease: &Lease) -> Vec<SharedChange> {
    let Some(endpoint) = view.local.endpoint(&lease.endpoint) else { return Vec::new() };
    let Some(container) = view.local.container(&endpoint.container) else { return Vec::new() };

    let mut claims = Vec::new();
    claims.extend(fixed_mark(view, lease, container, endpoint));
    claims.extend(description(view, lease, container));
    claims.extend(publication(view, lease, container));
    claims.extend(link(view, lease, container));
    claims
}

/// Rebuilds the rejected cluster change `refused` so that it can be retried, using the current state. Returns `None` if the
/// change is no longer needed. Only lease reservations and Docker network bindings are retried.
pub fn again(view: View<'_>, refused: &SharedChange) -> Option<SharedChange> {
    match refused {
        SharedChange::Reserve(request) => {
            let endpoint = view.unleased_endpoints().find(|endpoint| endpoint.id == request.endpoint)?;
            reservation(view, endpoint)
        }
        SharedChange::Bind { docker, .. } => binding(view, view.local.docker_network(docker)?),
        _ => None,
    }
}

fn request(view: View<'_>, endpoint: &Endpoint) -> Option<Reserve> {
    let container = view.local.container(&endpoint.container)?;
    let interface = endpoint.interface.as_ref()?;
    let attachment = Attachment {
        ipv4: interface.ipv4,
        ipv6: interface.ipv6,
        mac: Some(interface.mac),
        aliases: container.shared_aliases(&endpoint.network),
        ..Attachment::to(endpoint.network, Scope::Cluster)
    };

    let container_name = container.name.clone();
    let is_fixed = is_fixed(view, container, endpoint);
    Some(Reserve { endpoint: endpoint.id, container: container.id, container_name, attachment, is_fixed })
}

/// Whether the user or a DHCP server chose one of an endpoint's addresses, in a network whose leases record that.
fn is_fixed(view: View<'_>, container: &Container, endpoint: &Endpoint) -> bool {
    let network = &endpoint.network;
    let is_chosen = if container.owner().is_none() {
        container.attachment(network).is_some_and(Attachment::names_address)
    } else {
        // Docker names the addresses of every endpoint.
        let mut addresses = endpoint.interface.iter().flat_map(Interface::addresses);
        addresses.any(|ip| view.local.is_fixed(network, ip))
            || view.network(network).is_some_and(|n| n.options.dhcp)
    };
    is_chosen && view.shared.keeps_addresses(network)
}

/// Whether the lease or spare with an endpoint's ID has other addresses, because a [`replacement`] did not reach the endpoint.
pub fn has_wrong_lease(view: View<'_>, id: &EndpointId) -> bool {
    let Some(endpoint) = view.local.endpoint(id) else { return false };
    let Some(request) = request(view, endpoint) else { return false };
    view.shared.addresses_of(view.me, &request.attachment.network, id).is_some()
        && !can_occupy(view, &request)
}

/// Returns a request for new addresses, if an endpoint has lost its own to another container and did not ask for them.
pub fn replacement(view: View<'_>, id: &EndpointId) -> Option<Reserve> {
    let endpoint = view.unleased_endpoints().find(|endpoint| endpoint.id == *id)?;
    let wanted = view.local.container(&endpoint.container)?.attachment(&endpoint.network)?;
    let old = request(view, endpoint)?;

    let is_lost = matches!(
        view.shared.foresee(view.me, &reservation(view, endpoint)?),
        Err(Rejected::AddressInUse { .. } | Rejected::SpareAddress { .. })
    );
    let may_change = view.shared.keeps_addresses(&endpoint.network) && !old.is_fixed && !wanted.is_bare;
    if !is_lost || !may_change {
        return None;
    }

    let attachment = Attachment { ipv4: None, ipv6: None, mac: wanted.mac, ..old.attachment };
    Some(Reserve { attachment, ..old })
}

/// Returns a change that corrects whether a lease is fixed. The lease may have changed hands without a quorum, or may date from a
/// protocol level that did not record this.
fn fixed_mark(
    view: View<'_>,
    lease: &Lease,
    container: &Container,
    endpoint: &Endpoint,
) -> Option<SharedChange> {
    if is_fixed(view, container, endpoint) == lease.is_fixed || view.granted(endpoint).is_none() {
        return None;
    }

    let request = request(view, endpoint)?;
    Some(SharedChange::Occupy(Reserve { container: lease.container, ..request }))
}

/// Returns the change that gives an endpoint its lease. An endpoint that was created without a quorum already has its addresses.
fn reservation(view: View<'_>, endpoint: &Endpoint) -> Option<SharedChange> {
    let request = request(view, endpoint)?;
    if can_occupy(view, &request) {
        return Some(SharedChange::Occupy(request));
    }

    // A bare endpoint cannot get another address, so it may take its own back once that is idle.
    let is_bare = view.local.container(&endpoint.container)?.attachment(&endpoint.network)?.is_bare;
    let is_fixed = request.is_fixed || (is_bare && view.shared.keeps_addresses(&endpoint.network));
    Some(SharedChange::Reserve(Reserve { is_fixed, ..request }))
}

/// Whether an endpoint gets its lease by occupying it. Two that have swapped their fixed IPv6 addresses would wait for each other.
fn can_occupy(view: View<'_>, own: &Reserve) -> bool {
    if !is_borrowed(view, own) {
        return false;
    }

    let is_swapped =
        own.is_fixed && view.unleased_endpoints().any(|other| holds_wanted_ipv6(view, other, own));
    !is_swapped
}

/// Whether another endpoint with fixed addresses has the lease with the IPv6 address that `own` asks for.
fn holds_wanted_ipv6(view: View<'_>, other: &Endpoint, own: &Reserve) -> bool {
    let Some(wanted) = own.attachment.ipv6 else { return false };
    other.id != own.endpoint
        && view.shared.lease(&other.id).is_some_and(|lease| lease.addresses.ipv6 == Some(wanted))
        && request(view, other).is_some_and(|other| other.is_fixed)
}

fn is_borrowed(view: View<'_>, request: &Reserve) -> bool {
    let wanted = &request.attachment;
    let Some(own) = view.shared.addresses_of(view.me, &wanted.network, &request.endpoint) else {
        return false;
    };
    let combined = view.shared.combine(view.me, own, request);
    combined.ipv4 == wanted.ipv4 && combined.ipv6 == wanted.ipv6
}

/// Describes the use of a lease or spare by a local endpoint or Docker reservation, if the cluster has not recorded it yet.
pub fn unrecorded(view: View<'_>, id: &EndpointId) -> Option<Reserve> {
    let request = match view.local.endpoint(id) {
        Some(endpoint) => {
            let workload =
                view.local.container(&endpoint.container)?.owner().and_then(|owner| owner.workload);
            let request = request(view, endpoint)?;
            Reserve { container: workload.unwrap_or(request.container), ..request }
        }
        None => request_without_endpoint(view, id)?,
    };

    if view.shared.lease(id).is_some_and(|lease| records(lease, &request)) {
        return None;
    }

    let is_usable = is_borrowed(view, &request) || view.shared.needs_no_spares(&request.attachment.network);
    is_usable.then_some(request)
}

/// Returns the request for a Docker reservation that has no endpoint. Its ID stands in for the container's ID and name.
fn request_without_endpoint(view: View<'_>, id: &EndpointId) -> Option<Reserve> {
    let &Reservation { network, addresses: Addresses { mac, ipv4, ipv6 }, .. } =
        view.local.reservation(id)?;
    Some(Reserve {
        endpoint: *id,
        container: ContainerId(id.0),
        container_name: id.short().parse().ok()?,
        attachment: Attachment { ipv4, ipv6, mac: Some(mac), ..Attachment::to(network, Scope::Cluster) },
        is_fixed: ipv6.is_some_and(|ip| view.local.is_fixed(&network, ip.into())),
    })
}

/// Whether a lease has the addresses, the container and the names of a request.
fn records(lease: &Lease, request: &Reserve) -> bool {
    lease.addresses.satisfies(&request.attachment)
        && lease.container == request.container
        && lease.container_name == request.container_name
        && lease.aliases == request.attachment.aliases
        && Some(lease.addresses.mac) == request.attachment.mac
}

/// Returns a change that updates the names in a lease, if they are out of date. This happens when a container is renamed, has a
/// hostname, or belongs to a runtime that names it only after the address is leased.
fn description(view: View<'_>, lease: &Lease, container: &Container) -> Option<SharedChange> {
    let id = match container.owner() {
        Some(owner) => owner.workload?,
        None => container.id,
    };

    // Containers that swapped leases without a quorum would each wait for the other's lease to change. To break the cycle, the
    // lease first gets an ID that no container has.
    let placeholder = ContainerId(lease.endpoint.0);
    let has_other = id != lease.container && view.shared.lease_at((id, view.me), &lease.network).is_some();
    let id = if has_other && lease.container != placeholder { placeholder } else { id };

    let aliases = container.shared_aliases(&lease.network);
    if lease.container == id && lease.container_name == container.name && lease.aliases == aliases {
        return None;
    }

    Some(SharedChange::Describe {
        endpoint: lease.endpoint,
        container: id,
        container_name: container.name.clone(),
        aliases,
    })
}

/// Returns a change that updates a lease's cluster-wide published ports, if they differ from the container's.
fn publication(view: View<'_>, lease: &Lease, container: &Container) -> Option<SharedChange> {
    let mut ports = of_cluster(&container.ports);
    if !ports.is_empty() && !is_port_target(view, lease, container) {
        ports.clear();
    }

    let known = lease.service.as_ref().map_or(&[][..], |service| &service.ports);
    if ports == known {
        return None;
    }
    Some(SharedChange::Publish { endpoint: lease.endpoint, ports })
}

/// Whether a container's cluster-wide published ports lead to this lease.
fn is_port_target(view: View<'_>, lease: &Lease, container: &Container) -> bool {
    view.port_target(container, PublishMode::Cluster).is_some_and(|(target, _)| target.id == lease.endpoint)
}

/// Returns the reason why the cluster refuses a container's cluster-wide published ports, if it does.
pub fn refused_publication(view: View<'_>, container: &Container) -> Option<Rejected> {
    let (target, _) = view.port_target(container, PublishMode::Cluster)?;
    let claim = publication(view, view.shared.lease(&target.id)?, container)?;

    // The container's previous lease conflicts only until the ports have moved.
    let is_moving = view
        .shared
        .services()
        .any(|(lease, _)| lease.container == container.id && lease.endpoint != target.id);
    if is_moving {
        return None;
    }

    view.shared.foresee(view.me, &claim).err()
}

/// Returns a change that tells the cluster whether this node's end of a wire is up or down. Returns `None` if the lease already
/// records the current link state, or if its network is not a wire.
fn link(view: View<'_>, lease: &Lease, container: &Container) -> Option<SharedChange> {
    if view.shared.network(&lease.network)?.kind != NetworkKind::Wire {
        return None;
    }

    let is_down = container.attachment(&lease.network)?.is_down || view.down_inside.contains(&lease.endpoint);
    if is_down == lease.is_down {
        return None;
    }
    Some(SharedChange::SetLink { endpoint: lease.endpoint, is_down })
}

/// Returns a change that records in the cluster state that a Docker network uses an overlay network. Returns `None` if that is
/// already recorded. The record (a binding) prevents the overlay network from being removed.
fn binding(view: View<'_>, docker: &DockerNetwork) -> Option<SharedChange> {
    if docker.scope != Scope::Cluster || view.shared.network(&docker.network).is_none() {
        return None;
    }

    let known = view.shared.binding(docker.id, view.me);
    if known.is_some_and(|binding| binding.network == docker.network) {
        return None;
    }
    Some(SharedChange::Bind { network: docker.network, docker: docker.id, name: None })
}

#[cfg(test)]
mod tests;
