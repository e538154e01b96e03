//! Chooses and validates the subnets of new networks. A subnet comes from the request or the default address pools, and must not
//! overlap with existing networks. Avoiding the host's routes is only a preference; see
//! [`default_pools`](vswitch_state::default_pools).

use ipnet::IpNet;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{CreateNetwork, Driver, OVERLAY_POOL, OVERLAY_PREFIX_LEN, PoolRequest};
use vswitch_proto::id::{Name, NetworkId};

use crate::config::Config;
use crate::host::interface::host_endpoint;
use crate::shared::{blocking, error, random_bytes, rejected};
use vswitch_netlink as netlink;
use vswitch_state::default_pools::{self, Choice, DefaultPool};
use vswitch_state::{Network, Pool, Rejected, Snapshot, State};

/// Returns the prefixes that this host has routes to, or an empty list if the routes cannot be read.
pub async fn routes() -> Vec<IpNet> {
    read_routes().await.unwrap_or_else(|reason| {
        tracing::warn!(
            "cannot read the host's routes, so subnets are chosen without checking them: {reason}"
        );
        Vec::new()
    })
}

/// Reads the prefixes that this host has routes to, excluding routes through its own vswitch interfaces.
pub async fn read_routes() -> Result<Vec<IpNet>, String> {
    blocking(|| netlink::own_routes_beside(host_endpoint::is_host_interface).map_err(|e| e.to_string())).await
}

pub async fn complete(
    create: &mut CreateNetwork,
    seen: &Snapshot,
    config: &Config,
) -> Result<Vec<String>, Error> {
    let routes = routes().await;
    check(&create.pools, seen.shared.networks())?;

    let taken: Vec<IpNet> = subnets(seen.local.networks().chain(seen.shared.networks())).collect();
    for ipv6 in [false, true] {
        let is_asked = create.pools.iter().any(|pool| matches!(pool.subnet, IpNet::V6(_)) == ipv6);
        let pools = default_address_pools(config);
        // Without configured IPv6 pools, the subnet is a unique local prefix derived from the network ID.
        let has_pools = pools.iter().any(|pool| matches!(pool.base, IpNet::V6(_)) == ipv6);
        if is_asked || (ipv6 && !(create.ipv6 && has_pools)) {
            continue;
        }

        let choice = default_pools::choose(&pools, ipv6, &taken, &routes);
        let Choice { subnet, .. } = choice.ok_or_else(|| rejected(&Rejected::NoFreePool { ipv6 }))?;
        create.pools.push(plain(subnet));
    }

    add_unique_local(create, &taken, &routes)?;
    Ok(occupy(create, taken, routes))
}

/// Adds a unique local IPv6 subnet to a request that enables IPv6 without specifying a subnet.
fn add_unique_local(create: &mut CreateNetwork, taken: &[IpNet], routes: &[IpNet]) -> Result<(), Error> {
    if create.ipv6 && !create.pools.iter().any(|pool| matches!(pool.subnet, IpNet::V6(_))) {
        let subnet = default_pools::unique_local(&create.id, taken, routes);
        let subnet = subnet.ok_or_else(|| rejected(&Rejected::NoFreePool { ipv6: true }))?;
        create.pools.push(plain(subnet));
    }
    Ok(())
}

/// Prepares the command that creates an overlay network: checks the requested subnets, and adds the prefixes that the cluster
/// must avoid if it chooses a subnet. Returns warnings for the user.
pub async fn complete_overlay(create: &mut CreateNetwork, seen: &Snapshot) -> Result<Vec<String>, Error> {
    let mut routes = routes().await;
    check(&create.pools, seen.local.networks())?;

    let taken: Vec<IpNet> = subnets(seen.local.networks()).collect();
    if create.pools.iter().all(|pool| matches!(pool.subnet, IpNet::V6(_))) {
        let has_free = |routes: &[IpNet]| {
            let occupied = [&taken, routes].concat();
            seen.shared.plan_subnet(None, false, &create.id, &occupied).is_ok()
        };
        for advice in [|route: &IpNet| route.prefix_len() >= OVERLAY_PREFIX_LEN, |_: &IpNet| false] {
            if has_free(&routes) {
                break;
            }
            routes.retain(advice);
        }
    }

    let all: Vec<IpNet> = subnets(seen.local.networks().chain(seen.shared.networks())).collect();
    add_unique_local(create, &all, &routes)?;
    Ok(occupy(create, taken, routes))
}

/// Fills `create.occupied` with the prefixes that automatic subnet selection must avoid. Returns a warning for each requested
/// subnet that overlaps with a host route.
fn occupy(create: &mut CreateNetwork, taken: Vec<IpNet>, routes: Vec<IpNet>) -> Vec<String> {
    let asked: Vec<IpNet> = create.pools.iter().map(|pool| pool.subnet).collect();
    let mut warnings = Vec::new();
    for subnet in &asked {
        if let Some((subnet, route)) = default_pools::overlapping(&[*subnet], &routes) {
            warnings.push(format!("subnet {subnet} overlaps with the route {route} of this host"));
        }
    }
    let is_free = |other: &IpNet| default_pools::overlapping(&asked, &[*other]).is_none();
    create.occupied = routes.into_iter().chain(taken).filter(is_free).collect();
    warnings
}

/// Checks that the requested subnets do not overlap with the networks in `others`. This covers networks that the state machine
/// cannot check itself. For example, the local state machine does not know the overlay networks.
///
/// # Errors
/// Fails if a requested subnet overlaps with one of `others`.
fn check<'a>(asked: &[PoolRequest], others: impl Iterator<Item = &'a Network>) -> Result<(), Error> {
    let others: Vec<(IpNet, &Name)> =
        others.flat_map(|network| network.pools.iter().map(|pool| (pool.subnet, &network.name))).collect();
    for pool in asked.iter().filter(|pool| pool.subnet.trunc() == pool.subnet) {
        let subnet = pool.subnet;
        let overlaps =
            |(other, _): &&(IpNet, &Name)| default_pools::overlapping(&[subnet], &[*other]).is_some();
        if let Some((other, network)) = others.iter().find(overlaps) {
            let network = (*network).clone();
            return Err(rejected(&Rejected::SubnetOverlap { subnet, other: *other, network }));
        }
    }
    Ok(())
}

/// Returns the subnet and gateway that `--bip` sets for the default network.
pub fn bridge_pool(config: &Config) -> Option<PoolRequest> {
    let bip = config.bip?;
    Some(PoolRequest { gateway: Some(bip.addr()), ..plain(bip.trunc()) })
}

/// Returns the default network if its subnet or gateway differs from `--bip`.
pub fn bridge_to_move<'a>(config: &Config, state: &'a State) -> Option<&'a Network> {
    let bip = config.bip?;
    let bridge = state.networks().find(|network| network.builtin && network.driver == Driver::Bridge)?;
    let is_met = |pool: &Pool| pool.subnet == bip.trunc() && pool.gateway == bip.addr();
    (!bridge.pools.iter().any(is_met)).then_some(bridge)
}

/// Returns a warning if the default network could not be moved to `--bip` at startup.
pub fn unmet_bip(config: &Config, seen: &Snapshot) -> Option<String> {
    let bip = config.bip?;
    let bridge = bridge_to_move(config, &seen.local)?;
    let has = bridge.pools.iter().map(|pool| pool.subnet.to_string()).collect::<Vec<_>>().join(", ");

    let mut others = seen.view().networks().filter(|other| other.id != bridge.id);
    let overlaps = |other: &&Network| {
        default_pools::overlapping(&[bip.trunc()], &subnets([*other].into_iter()).collect::<Vec<_>>())
            .is_some()
    };
    let remedy = match others.find(overlaps) {
        Some(other) => {
            format!("the --bip subnet overlaps with network {}, so choose a different subnet", other.name)
        }
        None => {
            "stop the containers in that network, disconnect the host and any containers with a fixed --ip"
                .into()
        }
    };

    Some(format!(
        "--bip {bip} has no effect yet, and network {} still uses {has}: {remedy}, and restart vswitchd",
        bridge.name
    ))
}

/// Suggests a value for `--bip` that overlaps with no network and no route, if there is one.
pub fn free_bip(config: &Config, seen: &Snapshot, routes: &[IpNet]) -> Option<IpNet> {
    let taken: Vec<IpNet> = subnets(seen.view().networks()).collect();
    let pools = [default_address_pools(config), default_pools::standard_pools()].concat();
    let choice =
        default_pools::choose(&pools, false, &taken, routes).filter(|choice| choice.route.is_none())?;
    IpNet::new(choice.subnet.hosts().next()?, choice.subnet.prefix_len()).ok()
}

/// Chooses a subnet from the default address pools when Docker Engine specifies none. Subnets that overlap with a host route are
/// never returned, since Docker would skip them.
pub fn for_engine(
    config: &Config,
    seen: &Snapshot,
    ipv6: bool,
    routes: &[IpNet],
) -> Result<Option<IpNet>, Error> {
    let pools = default_address_pools(config);
    let is_family = |pool: &DefaultPool| matches!(pool.base, IpNet::V6(_)) == ipv6;
    if !pools.iter().any(is_family) {
        return Ok(None);
    }
    let choice =
        default_pools::choose(&pools, ipv6, &allocated(seen), routes).filter(|choice| choice.route.is_none());
    let message = "every default address pool of vswitchd overlaps with a network or a route of this host: give a --subnet";
    choice.map(|choice| Some(choice.subnet)).ok_or_else(|| error(ErrorKind::Conflict, message))
}

/// Chooses a subnet with the prefix length `size` from the default address pools.
pub fn local_of_size(
    config: &Config,
    seen: &Snapshot,
    ipv6: bool,
    size: u8,
    routes: &[IpNet],
) -> Result<IpNet, Error> {
    let bases = default_address_pools(config).iter().map(|pool| pool.base).collect();
    of_size(bases, ipv6, size, &allocated(seen), routes)
}

/// Chooses a subnet with the prefix length `size` for an overlay network. It overlaps with none of the `occupied` prefixes.
pub fn overlay_of_size(seen: &Snapshot, ipv6: bool, size: u8, occupied: &[IpNet]) -> Result<IpNet, Error> {
    let taken = [&allocated(seen), occupied].concat();
    let routes: Vec<IpNet> = seen.shared.nodes().flat_map(|node| &node.info.prefixes).copied().collect();
    of_size(vec![OVERLAY_POOL.into()], ipv6, size, &taken, &routes)
}

fn of_size(
    mut bases: Vec<IpNet>,
    ipv6: bool,
    size: u8,
    taken: &[IpNet],
    routes: &[IpNet],
) -> Result<IpNet, Error> {
    bases.retain(|base| base.addr().is_ipv6() == ipv6);
    if bases.is_empty() {
        bases.extend(default_pools::unique_local_site(&NetworkId(random_bytes())));
    }

    // A subnet needs room for its gateway and a container.
    bases.retain(|base| (base.prefix_len()..=base.max_prefix_len() - 2).contains(&size));
    let pools: Vec<_> = bases.into_iter().map(|base| DefaultPool { base, prefix_len: size }).collect();
    let choice = default_pools::choose(&pools, ipv6, taken, routes).ok_or_else(|| {
        let message = format!(
            "no address pool has a usable /{size} subnet: choose another size, or give a specific --subnet"
        );
        error(ErrorKind::Conflict, message)
    })?;
    Ok(choice.subnet)
}

/// Returns the subnets of all networks, and of the address pools that Docker Engine has requested.
fn allocated(seen: &Snapshot) -> Vec<IpNet> {
    let networks = seen.local.networks().chain(seen.shared.networks());
    subnets(networks).chain(seen.local.pools().map(|pool| pool.subnet)).collect()
}

/// Returns the configured default address pools, plus the standard pools if none is configured for IPv4.
fn default_address_pools(config: &Config) -> Vec<DefaultPool> {
    let configured: Vec<DefaultPool> = config
        .default_address_pools
        .iter()
        .map(|pool| DefaultPool { base: pool.base, prefix_len: pool.size })
        .collect();
    let has_ipv4 = configured.iter().any(|pool| matches!(pool.base, IpNet::V4(_)));
    if has_ipv4 {
        configured
    } else {
        configured.into_iter().chain(default_pools::standard_pools()).collect()
    }
}

fn subnets<'a>(networks: impl Iterator<Item = &'a Network>) -> impl Iterator<Item = IpNet> {
    networks.flat_map(|network| network.pools.iter().map(|pool| pool.subnet))
}

fn plain(subnet: IpNet) -> PoolRequest {
    PoolRequest { subnet, gateway: None, ip_range: None, aux_addresses: Default::default() }
}
