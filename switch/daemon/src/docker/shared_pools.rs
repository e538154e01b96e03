//! Lets a local address pool stand for an overlay network.
//!
//! Docker requests a pool before it sends the network's options, and Compose drops the options of the IPAM driver. Such a request
//! looks like one for a local network, so it gets a local pool. Once a Docker network is bound to the overlay network with that
//! subnet, the addresses of the pool's containers are leased from the cluster. The pool itself holds only the gateway and the
//! auxiliary addresses.

use ipnet::IpNet;
use tokio::time::Instant;
use vswitch_proto::api::Error;
use vswitch_proto::command::Scope;
use vswitch_proto::docker::{self, ADDRESS_SPACE};
use vswitch_proto::id::{Name, NetworkId};

use super::Docker;
use super::address::PoolId;
use super::leased::{make_network, search_shared};
use vswitch_state::{Network, Snapshot};

/// Returns the overlay network with this subnet, if one of Docker's networks is bound to it.
pub fn bound_network(seen: &Snapshot, subnet: IpNet) -> Option<&Network> {
    let mut bound = seen.local.docker_networks().filter_map(|docker| seen.shared.network(&docker.network));
    bound.find(|network| network.pools.iter().any(|pool| pool.subnet == subnet))
}

/// Returns whether a local pool may stand for an overlay network. The answer does not need the cluster state.
pub fn may_be_shared(seen: &Snapshot, subnet: IpNet) -> bool {
    seen.local.network_of_pool(&subnet).is_none()
        && seen.local.docker_networks().any(|docker| docker.scope == Scope::Cluster)
}

/// Returns the pool that provides containers' addresses when Docker asks the local pool `subnet`.
pub fn source(seen: &Snapshot, subnet: IpNet) -> PoolId {
    match bound_network(seen, subnet).filter(|_| may_be_shared(seen, subnet)) {
        Some(network) => PoolId::Cluster { network: network.name.clone(), subnet },
        None => PoolId::Local(subnet),
    }
}

/// Creates an overlay network like [`make_network`], also if Docker got local pools for it.
pub async fn create_overlay(
    docker: &Docker,
    name: &Name,
    request: &docker::CreateNetwork,
    until: Instant,
) -> Result<Option<NetworkId>, Error> {
    let state = docker.control.state();
    let ours = request.ipv4.iter().chain(&request.ipv6).filter(|data| data.address_space == ADDRESS_SPACE);
    let pools: Vec<_> = ours.filter_map(|data| state.address_pool(&data.pool?)).collect();
    if !pools.is_empty() && search_shared(docker, name, until).await?.is_some() {
        return Ok(None);
    }

    for pool in &pools {
        let request = docker::RequestPool {
            address_space: ADDRESS_SPACE.into(),
            pool: Some(pool.subnet),
            sub_pool: pool.ip_range,
            options: Default::default(),
            v6: pool.subnet.addr().is_ipv6(),
        };
        docker.planned.plan(name, &request, |_| Ok(pool.subnet))?;
    }

    let created = make_network(docker, name, request, until).await;
    pools.iter().for_each(|pool| docker.planned.forget(name, &pool.subnet));
    created
}
