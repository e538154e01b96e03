//! Serves Docker's requests for addresses, which come before the endpoint. Only Docker 29 and later name the container.
//!
//! An address is leased under a generated ID, and is recorded as a [`Reservation`] until Docker releases it. Docker asks for each IP
//! version separately, so the requests for one interface are matched by MAC address.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{Attachment, DockerChange, Reservation, Reserve, Scope};
use vswitch_proto::id::{ContainerId, EndpointId, MacAddr, Name, NetworkId};

use super::choice::{has_only_fixed_ipv6, random_ipv6};
use super::{Allocator, LEADERLESS_TIMEOUT, Node, Requester, error, in_time, obtain};
use crate::{Container, Network, Snapshot};

/// The access to Docker and the local state that Docker's requests need.
#[expect(async_fn_in_trait, reason = "all callers know the implementing type")]
pub trait Plugin {
    async fn commit(&self, change: DockerChange) -> Result<(), Error>;
    /// Lists Docker's containers, including the stopped ones. Returns `None` if Docker does not answer at once, or if a new container
    /// is about to start: it may replace a removed one, and must then be able to get that container's address.
    async fn containers(&self) -> Option<BTreeSet<ContainerId>>;
    /// Removes a reservation that Docker has forgotten, and the endpoint that uses it.
    async fn reclaim(&self, reservation: EndpointId, endpoint: Option<ContainerId>);
    /// Checks that the node can use the network, and returns a name for the lease. On a LAN, it also obtains or probes the address.
    async fn prepare(&self, id: EndpointId, attachment: &mut Attachment) -> Result<Name, Error>;
}

/// A call of `RequestAddress`. The caller must serialize those with the same MAC address.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub network: &'a Network,
    pub mac: MacAddr,
    /// The container's name, if Docker sent it.
    pub name: Option<&'a Name>,
    pub is_ipv6: bool,
    pub wanted: Option<IpAddr>,
    /// The [time](Node::now) by which the cluster must have answered.
    pub until: Duration,
}

/// Ends the entry of a reservation in `Book::replaced`.
struct Replacing<'a>(&'a Allocator, EndpointId);

impl Drop for Replacing<'_> {
    fn drop(&mut self) {
        self.0.book().replaced.remove(&self.1);
    }
}

/// Returns the reservation that already has the requested address, or makes a new one.
pub async fn request(
    node: &impl Node,
    plugin: &impl Plugin,
    request: Request<'_>,
) -> Result<Reservation, Error> {
    let Request { network, mac, name, is_ipv6, until, .. } = request;
    let wanted = request.wanted.or_else(|| replacement_for_fixed_ipv6(node, request));

    if let Some((used, has_endpoint)) = find_reservation(node, network.id, mac)
        && has_endpoint
    {
        remove_interrupted(node, plugin, network.id, used.addresses.ips().next()).await;
    }

    let mut attachment = Attachment { mac: Some(mac), ..Attachment::to(network.id, Scope::Cluster) };
    let _replacing;
    if let Some((before, has_endpoint)) = find_reservation(node, network.id, mac) {
        if has_endpoint {
            let message = format!(
                "MAC address {mac} is already in use in network {}; choose another one",
                network.name
            );
            return Err(error(ErrorKind::Conflict, message));
        }

        let seen = node.allocator().anticipate(|| node.recorded());
        // If the lease was lost, another endpoint may have its addresses by now.
        if is_leased(&seen, &before) {
            let mut same_version = before.addresses.ips().filter(|ip| ip.is_ipv6() == is_ipv6);
            if same_version.any(|ip| wanted.is_none_or(|wanted| wanted == ip)) {
                return Ok(before);
            }

            // Keep the address of the other IP version.
            attachment.ipv4 = before.addresses.ipv4;
            attachment.ipv6 = before.addresses.ipv6;
        }

        // No other container may get the IPv4 address while it has no reservation.
        node.allocator().book().replaced.insert(before.endpoint, mac);
        _replacing = Replacing(node.allocator(), before.endpoint);
        plugin.commit(DockerChange::Unreserve { endpoint: before.endpoint }).await?;
    }

    match wanted {
        Some(IpAddr::V4(ip)) => attachment.ipv4 = Some(ip),
        Some(IpAddr::V6(ip)) => attachment.ipv6 = Some(ip),
        None => {}
    }

    // Without a quorum, the request might otherwise get an IPv6 address that an interrupted start still has.
    if wanted.is_some() {
        remove_interrupted(node, plugin, network.id, wanted).await;
    }

    let mut reserved = reserve(node, plugin, attachment.clone(), name, until).await;
    if reserved.is_err() && wanted.is_none() && remove_interrupted(node, plugin, network.id, None).await {
        reserved = reserve(node, plugin, attachment, name, until).await;
    }

    match &reserved {
        Ok(_) if node.has_leader() => node.allocator().book().findings.forget_refusal(network.id, wanted),
        Err(failure) if failure.kind == ErrorKind::NoQuorum => {
            let finding = node.allocator().book().findings.add_refusal(network, wanted, node.now());
            node.warn(&finding);
        }
        _ => {}
    }
    reserved
}

/// Returns the reservation with a MAC address, and whether an endpoint uses it.
fn find_reservation(node: &impl Node, network: NetworkId, mac: MacAddr) -> Option<(Reservation, bool)> {
    let local = node.recorded().local;
    let found = local.reservations().find(|old| old.network == network && old.addresses.mac == mac)?;
    Some((*found, local.endpoint(&found.endpoint).is_some()))
}

/// Returns another IPv6 address for a container that got its previous lease by name, but no longer has `--ip6`. The user may have
/// moved that flag to another container.
fn replacement_for_fixed_ipv6(node: &impl Node, request: Request<'_>) -> Option<IpAddr> {
    if !request.is_ipv6 || request.name.is_none() || !node.has_leader() {
        return None;
    }

    let local = node.recorded().local;
    let network = request.network;
    let own =
        local.reservations().find(|own| own.network == network.id && own.addresses.mac == request.mac)?;
    if !has_only_fixed_ipv6(&local, &network.id, own.addresses) {
        return None;
    }
    random_ipv6(network, &node.new_id()).map(IpAddr::V6)
}

async fn reserve(
    node: &impl Node,
    plugin: &impl Plugin,
    mut attachment: Attachment,
    name: Option<&Name>,
    until: Duration,
) -> Result<Reservation, Error> {
    let endpoint = node.new_id();
    let network = attachment.network;
    let begun = node.now();
    let container_name = plugin.prepare(endpoint, &mut attachment).await?;

    let has_joint_stop = node.allocator().book().stops.has_joint_stop(|_| true);
    if has_joint_stop && !attachment.names_address() {
        let existing = plugin.containers().await;
        node.allocator().book().stops.mark_removed(existing.as_ref());
    }

    // A LAN takes longer than the cluster. The quorum may also just have been lost, and it takes a while to be sure.
    let until = until + (node.now() - begun) + LEADERLESS_TIMEOUT;
    let container = ContainerId(endpoint.0);
    let is_fixed = attachment.names_address();
    let request = Reserve { endpoint, container, container_name, attachment: attachment.shared(), is_fixed };
    let (held, addresses) =
        in_time(node, until, obtain(node, request, None, Requester::Docker { name })).await?;

    if let Some(name) = name {
        note_name(node, held.endpoint, name);
    }

    let reservation = Reservation { endpoint: held.endpoint, network, addresses };
    plugin.commit(DockerChange::Reserve(reservation)).await?;
    Ok(reservation)
}

/// Frees the addresses of starts that a power cut has interrupted: the `wanted` one, or else all. Docker has no record of those starts,
/// so it never releases them. Returns whether there were any.
async fn remove_interrupted(
    node: &impl Node,
    plugin: &impl Plugin,
    network: NetworkId,
    wanted: Option<IpAddr>,
) -> bool {
    let local = node.recorded().local;
    let at_startup = node.allocator().book().reservations_at_startup.clone();

    let mut has_removed = false;
    for old in at_startup {
        let is_wanted =
            old.network == network && wanted.is_none_or(|ip| old.addresses.ips().any(|own| own == ip));
        let holder = local.endpoint(&old.endpoint).and_then(|endpoint| local.container(&endpoint.container));
        let has_joined = holder.and_then(Container::owner).is_some_and(|owner| owner.sandbox.is_some());
        if is_wanted && !has_joined && local.reservation(&old.endpoint) == Some(&old) {
            plugin.reclaim(old.endpoint, holder.map(|holder| holder.id)).await;
            has_removed = true;
        }
    }
    has_removed
}

/// Records the name of the container that has a reservation, so that a later request with that name gets the same addresses.
pub fn note_name(node: &impl Node, reservation: EndpointId, name: &Name) {
    node.allocator().book().stops.note_user(reservation, name.clone());
}

/// Ends a reservation. Its addresses are the first choice for Docker's next request.
pub async fn release(node: &impl Node, plugin: &impl Plugin, endpoint: EndpointId) -> Result<(), Error> {
    let seen = node.allocator().anticipate(|| node.recorded());
    if let Some(left) = seen.shared.lease(&endpoint) {
        node.allocator().book().note_left(left, node.now());
    }
    plugin.commit(DockerChange::Unreserve { endpoint }).await
}

pub fn is_leased(seen: &Snapshot, reservation: &Reservation) -> bool {
    let lease = seen.shared.lease(&reservation.endpoint);
    lease.is_some_and(|lease| Some(lease.node) == seen.node && lease.addresses == reservation.addresses)
}
