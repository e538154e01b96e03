//! Networks that an engine makes and removes.

use std::sync::Arc;

use ipnet::IpNet;
use tokio::time::Instant;
use vswitch_proto::api::Error;
use vswitch_proto::command::{
    CreateNetwork, DockerChange, DockerNetwork, Driver, Envelope, NetworkKind, PoolRequest, Scope,
    SharedChange,
};
use vswitch_proto::docker::{
    self, ADDRESS_SPACE, Answer, IpamData, NETWORK_OPTION, NO_ADDRESS_SPACE, WIRE_OPTION,
};
use vswitch_proto::id::{Name, NetworkId};

use super::address::parse_name;
use super::leased::{ask, make_network, search_shared, settle_by, shared_network};
use super::planned::Planned;
use super::{Docker, invalid};
use crate::control::Control;
use crate::control::change::{Change, in_turn};
use crate::control::commit::commit;
use crate::control::order::Subject;
use crate::endpoints::owned::report_reclaimed;
use crate::networks::reclaim::remove_with_endpoints;
use crate::shared::{random_request_id, rejected};
use vswitch_state::egress::{check_prefix_options, spell_alike};
use vswitch_state::plan::Settings;
use vswitch_state::{Network, Pool, Snapshot, State};

/// Makes a network for the engine: one of this node, or a binding to one of the cluster, which is made first if it is absent.
/// Afterwards all nodes know of the binding, if the cluster answers.
pub async fn create(
    docker: &Docker,
    mut request: docker::CreateNetwork,
    until: Instant,
) -> Result<Answer, Error> {
    check_prefix_options(&request.options.generic).map_err(invalid)?;
    spell_alike(&mut request.options.generic);
    let kind = take_kind(&mut request)?;
    let bound = request.options.generic.get(NETWORK_OPTION).map(|name| parse_name(name)).transpose()?;
    let made = match &bound {
        Some(name) if kind.has_addresses() => make_network(docker, name, &request, until).await?,
        Some(name) => {
            search_shared(docker, name, until).await?;
            None
        }
        None => None,
    };
    let done = create_here(&docker.control, Arc::clone(&docker.planned), request, kind).await;
    let Some(name) = bound else { return done };
    if done.is_ok() {
        docker.planned.forget_network(&name);
    }
    if let (Err(_), Some(network)) = (&done, made) {
        // No other node uses it: it was made for this.
        let remove = ask(docker, SharedChange::RemoveNetwork { network }, until).await;
        if let Err(error) = remove {
            let network = network.short();
            tracing::warn!(network, "the engine did not take it, and it stays: {}", error.message);
        }
    } else {
        settle_by(docker, until).await;
    }
    done
}

/// The kind of network that a request asks for. The option for a wire is not one of the network's own, and is taken out.
fn take_kind(request: &mut docker::CreateNetwork) -> Result<NetworkKind, Error> {
    let has_addresses = request.ipv4.iter().all(|data| data.address_space != NO_ADDRESS_SPACE);
    let is_wire = match request.options.generic.remove(WIRE_OPTION).as_deref() {
        None | Some("off") => false,
        Some("on") => true,
        Some(other) => return Err(invalid(format!("invalid {WIRE_OPTION} {other:?}: give on or off"))),
    };
    match (is_wire, has_addresses) {
        (true, true) => Err(invalid("a wire has no addresses: add --ipam-driver null")),
        (true, false) => Ok(NetworkKind::Wire),
        (false, false) => Ok(NetworkKind::Unaddressed),
        (false, true) => Ok(NetworkKind::Addressed),
    }
}

/// Removes a network of the engine. One of the cluster stays there.
pub async fn delete(docker: &Docker, network: NetworkId, until: Instant) -> Result<Answer, Error> {
    let state = docker.control.state();
    let is_shared = state.docker_network(&network).is_some_and(|network| network.scope == Scope::Cluster);
    let done =
        in_turn(Change::new(&docker.control), Some(Subject::Network(network)), move |turn| async move {
            if turn.control.state().docker_network(&network).is_some() {
                remove_with_endpoints(&turn.control, &network, turn.id).await?;
            }
            Ok(Answer::NOTHING)
        })
        .await;
    if is_shared {
        settle_by(docker, until).await;
    }
    done
}

/// Makes a network of this node, or binds the engine's to one of the cluster.
async fn create_here(
    control: &Control,
    planned: Arc<Planned>,
    request: docker::CreateNetwork,
    kind: NetworkKind,
) -> Result<Answer, Error> {
    in_turn(Change::new(control), Some(Subject::Network(request.network)), move |turn| async move {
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

/// Removes networks that the engine has forgotten and that overlap with these subnets: it uses the subnets again long before
/// its leftovers are removed. Removes nothing if `change`, which needs the subnets, is going to be refused anyway.
pub async fn take_subnets_from_forgotten(
    control: &Control,
    wanted: &[IpNet],
    change: &DockerChange,
) -> Result<(), Error> {
    let overlaps =
        |pool: &Pool| wanted.iter().any(|other| other.contains(&pool.subnet) || pool.subnet.contains(other));
    let state = control.state();
    let now = std::time::Instant::now();
    let in_the_way: Vec<NetworkId> = state
        .networks()
        .filter(|network| state.belongs_to_docker(&network.id) && network.pools.iter().any(overlaps))
        .map(|network| network.id)
        .collect();
    let is_forgotten = |network| control.daemon.engine_lists.is_forgotten(network, now);
    if in_the_way.is_empty() || !in_the_way.iter().all(is_forgotten) {
        return Ok(());
    }
    // An empty state refuses only what is wrong with the change itself.
    let trial = Envelope { request_id: random_request_id(), at_ms: 0, command: change.clone().into() };
    State::new().apply(&trial).map_err(|refusal| rejected(&refusal))?;
    for network in in_the_way {
        remove_with_endpoints(control, &network, random_request_id()).await?;
        report_reclaimed(&control.daemon.feed, "network", network.to_string());
    }
    Ok(())
}

/// Name of a network until the engine lists its own.
fn provisional_name(network: &NetworkId) -> Name {
    format!("docker-{}", network.short()).parse().expect("letters, digits and a dash make a name")
}

/// A network of this node. The host's routes do not matter: the engine has chosen the subnet, and nothing of it is routed.
fn local(
    seen: &Snapshot,
    planned: &Planned,
    mut request: docker::CreateNetwork,
    kind: NetworkKind,
) -> Result<CreateNetwork, Error> {
    if !kind.has_addresses() {
        // The pool of the driver `null` is that of all addresses.
        request.ipv4.clear();
    } else if request.ipv4.is_empty() {
        return Err(invalid("a network of vswitch has an IPv4 subnet; leave out --ipv4=false"));
    }
    if let Some(name) = of_cluster(seen, planned, &request) {
        return Err(invalid(format!(
            "its addresses are those of the network {name}; add -o {NETWORK_OPTION}={name}"
        )));
    }
    let ipv6 = !request.ipv6.is_empty();
    let data = request.ipv4.into_iter().chain(request.ipv6);
    let pools = data.map(|data| pool(seen, data)).collect::<Result<_, _>>()?;
    Ok(CreateNetwork {
        id: request.network,
        name: provisional_name(&request.network),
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

/// Name of the network of the cluster whose address pool the request has, if it has one.
fn of_cluster(seen: &Snapshot, planned: &Planned, request: &docker::CreateNetwork) -> Option<Name> {
    let ours = request.ipv4.iter().filter(|data| data.address_space == ADDRESS_SPACE);
    let mut subnets =
        ours.filter_map(|data| data.pool).filter(|pool| seen.local.address_pool(pool).is_none());
    let is = |network: &&Network, subnet| network.pools.iter().any(|pool| pool.subnet == subnet);
    subnets.find_map(|subnet| {
        let network = seen.shared.networks().find(|network| is(network, subnet));
        network.map(|network| network.name.clone()).or_else(|| planned.name_of(&subnet))
    })
}

/// Binding of the engine's network to one of the cluster, whose addresses it has to have.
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
    let asked = network.check_asked_options(options, settings.mtu_of(seen.view(), network));
    asked.map_err(|unmet| invalid(unmet.to_string()))?;
    let internal = request.options.internal;
    Ok(DockerNetwork { id: request.network, network: network.id, scope: Scope::Cluster, internal })
}

/// Checks a request that concerns a network of the cluster without addresses.
fn check_kind<'a>(
    name: &Name,
    network: Option<&'a Network>,
    kind: NetworkKind,
) -> Result<&'a Network, Error> {
    let flag = if kind == NetworkKind::Wire { "--wire" } else { "--ipam-driver null" };
    let Some(network) = network else {
        return Err(invalid(format!(
            "there is no network {name} in the cluster: first make it with vswitchctl network create -d \
             overlay {flag} {name}"
        )));
    };
    match (network.kind, kind) {
        (NetworkKind::Addressed, _) => {
            let how = with_addresses(name);
            Err(invalid(format!("network {name} has addresses: add {how} in place of --ipam-driver null")))
        }
        (_, NetworkKind::Addressed) => {
            Err(invalid(format!("network {name} has no addresses: add --ipam-driver null")))
        }
        (NetworkKind::Unaddressed, NetworkKind::Wire) => {
            Err(invalid(format!("network {name} is not a wire: leave out -o {WIRE_OPTION}=on")))
        }
        _ => Ok(network),
    }
}

/// Flags with which an engine's network has the addresses of one of the cluster.
fn with_addresses(name: &Name) -> String {
    format!("--ipam-driver vswitch --ipam-opt {NETWORK_OPTION}={name}")
}

/// Checks that a request has the addresses of a network of the cluster.
fn check_pools<'a>(
    seen: &Snapshot,
    name: &Name,
    network: Option<&'a Network>,
    request: &docker::CreateNetwork,
) -> Result<&'a Network, Error> {
    let how = with_addresses(name);
    let mut data = request.ipv4.iter().chain(&request.ipv6);
    if data.any(|data| data.address_space != ADDRESS_SPACE) {
        return Err(invalid(format!(
            "network {name} is shared by all hosts, so its addresses are vswitch's: add {how}"
        )));
    }
    let network = network.ok_or_else(|| {
        invalid(format!("there is no network {name} in the cluster: add {how}; with that, try again"))
    })?;
    for data in request.ipv4.iter().chain(&request.ipv6) {
        let fits = |pool: &&Pool| {
            Some(pool.subnet) == data.pool && data.gateway.is_none_or(|g| g.addr() == pool.gateway)
        };
        // The right subnet, and addresses of it that this node alone hands out.
        let is_local = data.pool.is_some_and(|pool| seen.local.address_pool(&pool).is_some());
        if is_local || !network.pools.iter().any(|pool| fits(&pool)) {
            return Err(invalid(format!("its addresses are not those of the network {name}: add {how}")));
        }
    }
    // Its containers have leases of both families, and all hosts answer for both.
    if let Some(pool) = network.pool(true).filter(|_| request.ipv6.is_empty()) {
        return Err(invalid(format!(
            "network {name} has IPv6, so its containers need it here too: add --ipv6 --subnet {}",
            pool.subnet
        )));
    }
    Ok(network)
}

/// Address pool of a new network. The engine does not pass an ip-range on; that of a pool of ours is known.
fn pool(seen: &Snapshot, data: IpamData) -> Result<PoolRequest, Error> {
    let no_pool = || invalid("a subnet is missing; use --ipam-driver default or vswitch");
    let subnet = data.pool.ok_or_else(no_pool)?;
    let ours = seen.local.address_pool(&subnet).filter(|_| data.address_space == ADDRESS_SPACE);
    Ok(PoolRequest {
        subnet,
        gateway: data.gateway.map(|gateway| gateway.addr()),
        ip_range: ours.and_then(|pool| pool.ip_range),
        aux_addresses: data.aux_addresses.into_iter().map(|(name, aux)| (name, aux.addr())).collect(),
    })
}
