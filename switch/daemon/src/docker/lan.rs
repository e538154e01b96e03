//! Handles the parts of Docker's calls that concern networks with a parent interface.
//!
//! Docker never accepts a subnet from an IPAM driver if the host has a route to it, which is always so for the host's own LAN. A
//! network that uses DHCP therefore has Docker's `null` IPAM driver, and each endpoint gets its address when it is created.

use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use vswitch_proto::address::{is_host_link, overlap};
use vswitch_proto::api::{Error, NetworkCreate, Pool};
use vswitch_proto::command::options::{DHCP_OPTION, PARENT_OPTION};
use vswitch_proto::command::{Attachment, NetworkKind};
use vswitch_proto::docker::{self, Call, EXPOSED_PORTS_OPTION, IpamData, NEXT_HOP, StaticRoute};
use vswitch_proto::id::EndpointId;
use vswitch_state::{Container, Network, Snapshot};

use super::engine::EngineInventory;
use super::liveness::Liveness;
use super::{conflict, invalid};
use crate::control::Control;
use crate::endpoints::owned::reclaim;
use crate::host::lan::{ChosenMac, dhcp};
use crate::networks::lan::complete;

/// Endpoint option for a fixed address in a network that uses DHCP. Docker's `null` IPAM driver refuses or ignores `--ip`.
pub(super) const IP_OPTION: &str = "vswitch.ip";

/// Removes the endpoints that a reboot has left in networks that use DHCP. After a power cut, Docker does not remove them, but creates
/// new ones with the same MAC addresses.
///
/// A different boot ID does not prove that a container is gone, because the file with the ID may come from a backup.
pub async fn reclaim_after_reboot(control: &Control) {
    let leases = &control.daemon.dhcp_leases;
    if !leases.has_rebooted() {
        return;
    }

    let seen = control.snapshot();
    let uses_dhcp =
        |network| seen.view().docker_network(network).is_some_and(|(_, network)| network.options.dhcp);
    let endpoints: Vec<_> = seen.local.docker_endpoints().filter(|(_, network)| uses_dhcp(network)).collect();

    let mut stale = Vec::new();
    for (endpoint, _) in endpoints {
        let has_joined = endpoint.owner().is_some_and(|owner| owner.sandbox.is_some());
        if !has_joined || Liveness::of(control, endpoint).await == Liveness::Exited {
            stale.push(endpoint.id);
        }
    }

    if let Err(error) = reclaim(control, stale).await {
        tracing::warn!("cannot remove a Docker endpoint from before the reboot: {}", error.message);
    }

    leases.record_boot();
    control.host.lans.update().await;
}

/// Returns the additional time that a call needs if it may wait for a DHCP server.
pub(super) fn dhcp_time(control: &Control, call: &Call) -> Duration {
    let seen = control.snapshot();
    let may_wait = match call {
        Call::CreateNetwork(request) => request.options.generic.contains_key(DHCP_OPTION),
        Call::CreateEndpoint(request) => {
            seen.view().docker_network(&request.network).is_some_and(|(_, network)| network.options.dhcp)
        }
        Call::RequestAddress(_) => seen.shared.networks().any(|network| network.options.dhcp),
        _ => false,
    };
    if may_wait { dhcp::TIMEOUT } else { Duration::ZERO }
}

/// Applies [`IP_OPTION`], and gives the endpoint a stable MAC address if it needs one for DHCP. The caller must hold the result until
/// the endpoint is committed.
pub(super) fn prepare_attachment(
    control: &Control,
    request: &docker::CreateEndpoint,
    attachment: &mut Attachment,
) -> Result<Option<ChosenMac>, Error> {
    let state = control.state();
    let network = state.network(&attachment.network).filter(|network| network.options.dhcp);
    let fixed = request.options.get(IP_OPTION);
    if let Some(text) = fixed {
        network.ok_or_else(|| {
            invalid(format!("{IP_OPTION} is only for networks with --ipam-driver null and DHCP: use --ip"))
        })?;

        let address = text
            .parse()
            .map_err(|_| invalid(format!("invalid {IP_OPTION} {text:?}: give an IPv4 address")))?;

        let has_address = |other: &&Container| {
            other.attachment(&attachment.network).is_some_and(|other| other.ipv4 == Some(address))
        };
        if let Some(other) = state.containers().find(has_address) {
            return Err(conflict(format!(
                "{} already has the address {address}: choose another {IP_OPTION}",
                other.name
            )));
        }

        attachment.ipv4 = Some(address);
    }

    let identity = fixed.or(request.options.get(EXPOSED_PORTS_OPTION)).map_or("", String::as_str);
    let chosen = network
        .filter(|_| attachment.mac.is_none())
        .map(|network| control.host.lans.choose_mac(network, identity));
    attachment.mac = attachment.mac.or(chosen.as_ref().map(|chosen| chosen.mac));
    Ok(chosen)
}

/// Returns a warning for each container in a network with DHCP that did not get the address in its `--ip`. Docker 29 accepts that flag,
/// but passes it only to the `null` IPAM driver, which ignores it.
pub(super) fn ignored_addresses(seen: &Snapshot, inventory: &EngineInventory) -> Vec<String> {
    let mut warnings = Vec::new();
    for (endpoint, network) in seen.local.docker_endpoints() {
        let Some(listed) = inventory.endpoints.get(&EndpointId(endpoint.id.0)) else { continue };
        let Some((_, network)) = seen.view().docker_network(network) else { continue };
        let wanted = listed.fixed.iter().copied().find(IpAddr::is_ipv4);
        let actual = listed.addresses.iter().copied().find(IpAddr::is_ipv4);
        let Some((wanted, actual)) = wanted.zip(actual) else { continue };

        if network.options.dhcp && wanted != actual {
            let name = listed.name.as_ref().map_or_else(|| listed.container.short(), ToString::to_string);
            warnings.push(format!(
                "Docker container {name} has the address {actual} instead of {wanted}, because Docker ignores --ip and \
                 ipv4_address in a network that uses DHCP: recreate it with the driver option {IP_OPTION}={wanted} instead"
            ));
        }
    }
    warnings
}

/// Returns whether a route from a DHCP lease overlaps another network on this host. Docker refuses to connect a container to a
/// network that one of the container's routes overlaps. On-link routes do not count, because other routes may depend on them.
pub(super) fn blocks_other_network(control: &Control, network: &Network, route: &StaticRoute) -> bool {
    let is_leased = network.routes().iter().all(|given| given.destination != route.destination);
    let seen = control.snapshot();
    let here = control.daemon.host_addresses();
    let subnets = seen.view().networks().flat_map(|other| &other.pools).map(|pool| pool.subnet);
    let is_other = |prefix: &IpNet| network.pools.iter().all(|pool| !pool.subnet.contains(prefix));
    let own = here.host.iter().copied().filter(|prefix| !is_host_link(prefix.addr()));
    let mut others = subnets.chain(own).filter(is_other);
    is_leased && route.route_type == NEXT_HOP && others.any(|other| overlap(other, route.destination))
}

/// Validates and completes a request for a local network with a parent interface. Returns the kind of the network, which has
/// addresses if it uses DHCP. Other requests are left unchanged.
pub(super) async fn complete_network(
    control: &Control,
    request: &mut docker::CreateNetwork,
    kind: NetworkKind,
) -> Result<NetworkKind, Error> {
    let options = &request.options.generic;
    if !options.contains_key(PARENT_OPTION) {
        return Ok(kind);
    }

    let uses_dhcp = options.get(DHCP_OPTION).is_some_and(|value| value == "on");
    if uses_dhcp && kind.has_addresses() {
        return Err(invalid(format!(
            "with {DHCP_OPTION}=on, Docker must not assign addresses: add --ipam-driver null"
        )));
    }
    let kind = if uses_dhcp && kind == NetworkKind::Unaddressed { NetworkKind::Addressed } else { kind };

    let pool = |data: &IpamData| {
        let gateway = data.gateway.map(|gateway| gateway.addr());
        Some(Pool { subnet: data.pool?, gateway, ip_range: None, aux_addresses: Default::default() })
    };
    let mut create = NetworkCreate {
        pools: request.ipv4.iter().filter(|_| !uses_dhcp).filter_map(pool).collect(),
        internal: request.options.internal,
        options: options.clone(),
        ipam_driver: (!kind.has_addresses()).then(|| "null".into()),
        wire: kind == NetworkKind::Wire,
        ..NetworkCreate::named(request.network.short().parse().expect("hexadecimal digits make a name"))
    };
    complete(control, &mut create).await?;

    request.options.generic = create.options;
    if uses_dhcp {
        let data = |pool: Pool| IpamData {
            address_space: String::new(),
            pool: Some(pool.subnet),
            gateway: pool.gateway.map(IpNet::from),
            aux_addresses: Default::default(),
        };
        request.ipv4 = create.pools.into_iter().map(data).collect();
    }
    Ok(kind)
}
