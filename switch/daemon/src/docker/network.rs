//! Handles Docker's calls to create and delete networks.

use std::sync::Arc;

use ipnet::IpNet;
use tokio::time::Instant;
use vswitch_proto::api::Error;
use vswitch_proto::command::options::permissions::check_none_omitted;
use vswitch_proto::command::options::{NetworkOption, is_reserved};
use vswitch_proto::command::{
    CreateNetwork, DockerChange, DockerNetwork, Driver, NetworkKind, PoolRequest, Scope, SharedChange,
};
use vswitch_proto::docker::{
    self, ADDRESS_SPACE, Answer, IpamData, NETWORK_OPTION, NO_ADDRESS_SPACE, WIRE_OPTION,
};
use vswitch_proto::id::{Name, NetworkId};

use super::address::{parse_name, take_subnets_from_forgotten};
use super::leased::{ask, differs, search_shared, settle_by, shared_network};
use super::planned::Planned;
use super::shared_pools::{bound_network, create_overlay};
use super::{Docker, bridge_rules, engine_config, invalid, lan, provisional_name};
use crate::control::change::{Change, in_turn};
use crate::control::commit::commit;
use crate::control::order::Subject;
use crate::networks::reclaim::remove_with_endpoints;
use crate::shared::blocking;
use vswitch_state::egress::{check_prefix_options, normalize_options};
use vswitch_state::plan::Settings;
use vswitch_state::{Network, Snapshot};

/// Creates a Docker network, either as a local network or as a binding to an overlay network, which is created first if
/// necessary. If the cluster responds, all nodes know about the binding when this returns.
pub async fn create(
    docker: &Docker,
    mut request: docker::CreateNetwork,
    until: Instant,
) -> Result<Answer, Error> {
    if let Some(option) = request.options.generic.keys().find(|option| is_reserved(option)) {
        return Err(invalid(format!("the option {option} is reserved for vswitchd; omit it")));
    }
    check_prefix_options(&request.options.generic).map_err(invalid)?;

    normalize_options(&mut request.options.generic);
    let kind = take_kind(&mut request)?;
    let network = request.network;
    let bound = request.options.generic.get(NETWORK_OPTION).map(|name| parse_name(name)).transpose()?;

    let daemon = &docker.control.daemon;
    let seen = daemon.snapshot();
    // Docker may repeat the call.
    if seen.local.docker_network(&network).is_some() {
        return add(docker, request, kind, bound, until).await;
    }

    let shared = bound.as_ref().and_then(|name| shared_network(&seen, name));
    let is_new_overlay = bound.is_some() && shared.is_none();
    if is_new_overlay {
        docker.unchecked.check_pool_options(&request)?;
    }
    let replaces_bridge = bridge_rules::replaces_bridge(docker, &request, kind, shared);
    if replaces_bridge {
        bridge_rules::check(docker, &request, shared).await?;
    }

    let caller = docker.caller;
    if let Some(address) = blocking(move || engine_config::port_address(caller)).await {
        daemon.docker_host.set_port_address(network, address);
    }

    let done = add(docker, request, kind, bound, until).await;
    let state = daemon.state();
    if state.docker_network(&network).is_none() {
        daemon.docker_host.forget_network(&network);
        return done;
    }

    if replaces_bridge {
        daemon.docker_host.pass_firewall_check();
    }
    docker.unchecked.add_network(&state, network, is_new_overlay);
    done
}

/// Does the work of [`create`] for a request that has passed its checks. `bound` is the name of the overlay network.
async fn add(
    docker: &Docker,
    mut request: docker::CreateNetwork,
    mut kind: NetworkKind,
    bound: Option<Name>,
    until: Instant,
) -> Result<Answer, Error> {
    let made = match &bound {
        Some(name) if kind.has_addresses() => create_overlay(docker, name, &request, until).await?,
        Some(name) => {
            search_shared(docker, name, until).await?;
            None
        }
        None => {
            kind = lan::complete_network(&docker.control, &mut request, kind).await?;
            None
        }
    };

    let done = create_here(docker, request, kind).await;
    let Some(name) = bound else { return done };

    if done.is_ok() {
        docker.planned.forget_network(&name);
    }

    if let (Err(_), Some(network)) = (&done, made) {
        // The overlay network was created for this call, so no other node uses it.
        let remove = ask(docker, SharedChange::RemoveNetwork { network }, until).await;
        if let Err(error) = remove {
            let network = network.short();
            let reason = error.message;
            tracing::warn!(network, "cannot remove the overlay network of a failed Docker network: {reason}");
        }
    } else {
        settle_by(docker, until).await;
    }
    done
}

/// Returns the kind of network that a request specifies. The wire option is removed from the request, since it is not stored with
/// the network.
fn take_kind(request: &mut docker::CreateNetwork) -> Result<NetworkKind, Error> {
    let has_addresses = request.ipv4.iter().all(|data| data.address_space != NO_ADDRESS_SPACE);
    let is_wire = match request.options.generic.remove(WIRE_OPTION).as_deref() {
        None | Some("off") => false,
        Some("on") => true,
        Some(other) => return Err(invalid(format!("invalid {WIRE_OPTION} {other:?}: give 'on' or 'off'"))),
    };
    match (is_wire, has_addresses) {
        (true, true) => Err(invalid("a wire has no addresses: add --ipam-driver null")),
        (true, false) => Ok(NetworkKind::Wire),
        (false, false) => Ok(NetworkKind::Unaddressed),
        (false, true) => Ok(NetworkKind::Addressed),
    }
}

/// Removes a Docker network. An overlay network that it was bound to stays in the cluster.
pub async fn delete(docker: &Docker, network: NetworkId, until: Instant) -> Result<Answer, Error> {
    let state = docker.control.state();
    let is_shared = state.docker_network(&network).is_some_and(|network| network.scope == Scope::Cluster);
    let done =
        in_turn(Change::new(&docker.control), Some(Subject::Network(network)), move |turn| async move {
            if turn.control.state().docker_network(&network).is_some() {
                remove_with_endpoints(&turn.control, &network, turn.id).await?;
            }
            turn.control.daemon.docker_host.forget_network(&network);
            Ok(Answer::NOTHING)
        })
        .await;
    if is_shared {
        settle_by(docker, until).await;
    }
    done
}

/// Creates a local network, or binds the Docker network to an overlay network.
async fn create_here(
    docker: &Docker,
    request: docker::CreateNetwork,
    kind: NetworkKind,
) -> Result<Answer, Error> {
    let change = Change::new(&docker.control);
    let planned = Arc::clone(&docker.planned);
    in_turn(change, Some(Subject::Network(request.network)), move |turn| async move {
        let control = &turn.control;
        let seen = control.snapshot();
        if seen.local.docker_network(&request.network).is_some() {
            return Ok(Answer::NOTHING);
        }

        if let Some(name) = request.options.generic.get(NETWORK_OPTION) {
            let bound = bind(&seen, control.daemon.settings(), name, &request, kind)?;
            let add = DockerChange::AddNetwork { network: bound, local: None };
            commit(control, turn.id, add, None).await?;
            return Ok(Answer::NOTHING);
        }

        let network = local(&seen, &planned, request, kind)?;
        let subnets: Vec<IpNet> = network.pools.iter().map(|pool| pool.subnet).collect();
        let undo = DockerChange::RemoveNetwork { network: network.id };
        let record = DockerNetwork {
            id: network.id,
            network: network.id,
            scope: Scope::Local,
            internal: network.internal,
        };
        let add = DockerChange::AddNetwork { network: record, local: Some(network) };

        take_subnets_from_forgotten(control, &subnets, &add).await?;
        commit(control, turn.id, add, Some(undo.into())).await?;
        Ok(Answer::NOTHING)
    })
    .await
}

/// Builds the command that creates a local network. The host's routes are not checked, since Docker chose the subnet and the host
/// does not route it.
fn local(
    seen: &Snapshot,
    planned: &Planned,
    mut request: docker::CreateNetwork,
    kind: NetworkKind,
) -> Result<CreateNetwork, Error> {
    let needs_overlay = |name: &&String| {
        NetworkOption::named(name).is_some_and(|option| option.only == Some(Driver::Overlay))
    };
    if let Some(option) = request.options.generic.keys().find(needs_overlay) {
        let ipam = if kind.has_addresses() { " --ipam-driver vswitch" } else { "" };
        return Err(invalid(format!(
            "the option {option} needs a network that hosts share: add{ipam} -o {NETWORK_OPTION}=NAME"
        )));
    }

    if !kind.has_addresses() {
        // The `null` IPAM driver returns a pool that covers all addresses.
        request.ipv4.clear();
    } else if request.ipv4.is_empty() {
        return Err(invalid("a vswitch network needs an IPv4 subnet; omit --ipv4=false"));
    }

    if let Some(name) = of_cluster(seen, planned, &request) {
        return Err(invalid(format!(
            "the requested addresses belong to the overlay network {name}; add -o {NETWORK_OPTION}={name}, or choose another --subnet"
        )));
    }

    let ipv6 = !request.ipv6.is_empty();
    let data = request.ipv4.into_iter().chain(request.ipv6);
    let pools = data.map(|data| pool(seen, data)).collect::<Result<_, _>>()?;
    Ok(CreateNetwork {
        id: request.network,
        name: provisional_name(&request.network.short()),
        driver: Driver::Bridge,
        pools,
        internal: request.options.internal,
        ipv6,
        options: request.options.generic,
        labels: Default::default(),
        occupied: Vec::new(),
        builtin: false,
        kind,
    })
}

/// Returns the name of the overlay network whose address pool the request uses, if any.
fn of_cluster(seen: &Snapshot, planned: &Planned, request: &docker::CreateNetwork) -> Option<Name> {
    let is = |network: &&Network, subnet| network.pools.iter().any(|pool| pool.subnet == subnet);
    request.ipv4.iter().chain(&request.ipv6).find_map(|data| {
        let subnet = data.pool?;
        let is_ours = data.address_space == ADDRESS_SPACE;
        if let Some(pool) = seen.local.address_pool(&subnet) {
            // The pool's other user is a Docker network for which it stands for the overlay network.
            return bound_network(seen, subnet)
                .filter(|_| pool.uses > u32::from(is_ours))
                .map(|network| network.name.clone());
        }
        let network = seen.shared.networks().find(|network| is(network, subnet));
        network.map(|network| network.name.clone()).or_else(|| planned.name_of(&subnet)).filter(|_| is_ours)
    })
}

/// Builds the record that maps a Docker network to the overlay network `name`, after checking that their addresses and options
/// match.
fn bind(
    seen: &Snapshot,
    settings: Settings,
    name: &str,
    request: &docker::CreateNetwork,
    kind: NetworkKind,
) -> Result<DockerNetwork, Error> {
    let name = parse_name(name)?;
    let network = shared_network(seen, &name);
    let network = if kind.has_addresses() && network.is_none_or(|network| network.kind.has_addresses()) {
        check_pools(seen, &name, network, request)?
    } else {
        check_kind(&name, network, kind)?
    };
    let options = request.options.generic.iter().filter(|(key, _)| *key != NETWORK_OPTION);
    let asked = network.check_has_options(options, settings.mtu_of(seen.view(), network));
    asked.map_err(|mismatch| invalid(mismatch.to_string()))?;

    let internal = request.options.internal;
    let stored = network.options.text();
    check_none_omitted(name.as_str(), stored, &request.options.generic, internal || network.internal)
        .map_err(invalid)?;
    Ok(DockerNetwork { id: request.network, network: network.id, scope: Scope::Cluster, internal })
}

/// Validates the binding of a Docker network to an overlay network when at least one of the two has no IP addresses.
fn check_kind<'a>(
    name: &Name,
    network: Option<&'a Network>,
    kind: NetworkKind,
) -> Result<&'a Network, Error> {
    let flag = if kind == NetworkKind::Wire { "--wire" } else { "--ipam-driver null" };
    let Some(network) = network else {
        return Err(invalid(format!(
            "there is no network {name} in the cluster: first create it with vswitchctl network create -d \
             overlay {flag} {name}"
        )));
    };

    match (network.kind, kind) {
        (NetworkKind::Addressed, _) => Err(invalid(format!(
            "network {name} has addresses: add --ipam-driver vswitch instead of --ipam-driver null"
        ))),
        (_, NetworkKind::Addressed) => {
            Err(invalid(format!("network {name} has no addresses: add --ipam-driver null")))
        }
        (NetworkKind::Unaddressed, NetworkKind::Wire) => {
            Err(invalid(format!("network {name} is not a wire: omit -o {WIRE_OPTION}=on")))
        }
        _ => Ok(network),
    }
}

/// Checks that a request uses the address pools of the overlay network.
fn check_pools<'a>(
    seen: &Snapshot,
    name: &Name,
    network: Option<&'a Network>,
    request: &docker::CreateNetwork,
) -> Result<&'a Network, Error> {
    let mut data = request.ipv4.iter().chain(&request.ipv6);
    if data.any(|data| data.address_space != ADDRESS_SPACE) {
        return Err(invalid(format!(
            "network {name} is shared by all hosts, so vswitch must assign its addresses: add --ipam-driver vswitch"
        )));
    }

    let network = network.ok_or_else(|| {
        invalid(format!("there is no network {name} in the cluster: omit any --ipam-opt, give at most one IPv4 and one IPv6 subnet, and try again"))
    })?;
    for data in request.ipv4.iter().chain(&request.ipv6) {
        check_pool(seen, network, data)?;
    }

    // Containers in a dual-stack overlay network lease both IPv4 and IPv6 addresses, and all hosts respond for both.
    if let Some(pool) = network.pool(true).filter(|_| request.ipv6.is_empty()) {
        return Err(invalid(format!(
            "network {name} has IPv6, so the Docker network must enable IPv6 too: add --ipv6 --subnet {}",
            pool.subnet
        )));
    }
    Ok(network)
}

/// Checks that one of a request's address pools has the settings of the overlay network.
fn check_pool(seen: &Snapshot, network: &Network, data: &IpamData) -> Result<(), Error> {
    let name = &network.name;
    let pool = network.pool(data.pool.is_some_and(|subnet| subnet.addr().is_ipv6()));
    let pool = pool.ok_or_else(|| invalid(format!("network {name} has no IPv6 subnet: omit --ipv6")))?;

    if data.pool != Some(pool.subnet) {
        return Err(differs(name, "subnet", pool.subnet));
    }
    if data.gateway.is_some_and(|gateway| gateway.addr() != pool.gateway) {
        return Err(differs(name, "gateway", pool.gateway));
    }

    // If the IPAM driver was told the network, it has checked the rest.
    let Some(local) = seen.local.address_pool(&pool.subnet) else { return Ok(()) };
    if local.ip_range.is_some() && local.ip_range != pool.ip_range {
        return Err(differs(name, "ip-range", pool.ip_range.unwrap_or(pool.subnet)));
    }
    let mut auxiliary = data.aux_addresses.values().map(IpNet::addr);
    if let Some(address) = auxiliary.find(|ip| pool.aux_addresses.values().all(|known| known != ip)) {
        return Err(invalid(format!(
            "network {name} was created without the auxiliary address {address}: omit it"
        )));
    }

    match seen.local.network_of_pool(&pool.subnet) {
        Some(other) => Err(invalid(format!(
            "the local network {} has the same subnet as {name}: remove it first",
            other.name
        ))),
        None => Ok(()),
    }
}

/// Builds the address pool of a new network. Docker does not pass on `--ip-range`, so the range is known only for vswitch's own
/// pools.
fn pool(seen: &Snapshot, data: IpamData) -> Result<PoolRequest, Error> {
    let no_pool = || invalid("the IPAM driver provided no subnet; use --ipam-driver default or vswitch");
    let subnet = data.pool.ok_or_else(no_pool)?;
    let ours = seen.local.address_pool(&subnet).filter(|_| data.address_space == ADDRESS_SPACE);
    Ok(PoolRequest {
        subnet,
        gateway: data.gateway.map(|gateway| gateway.addr()),
        ip_range: ours.and_then(|pool| pool.ip_range),
        aux_addresses: data.aux_addresses.into_iter().map(|(name, aux)| (name, aux.addr())).collect(),
    })
}
