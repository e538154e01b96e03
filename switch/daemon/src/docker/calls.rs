//! Dispatches each Docker plugin call, either to a local change or, for an overlay network, to a cluster request
//! ([`leased`](super::leased)).

use std::collections::BTreeMap;
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::Instant;
use vswitch_proto::api::Error;
use vswitch_proto::docker::{Answer, Call, NETWORK_OPTION, RequestPool};
use vswitch_proto::id::Name;

use super::address::{self, PoolId, asked_network, check_request};
use super::{Docker, connectivity, container_of, endpoint, leased, network, shared_pools};
use crate::host::docker_hosts;

/// Period after daemon startup during which calls that need a cluster leader wait for one.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Executes a call from Docker Engine. Requests to the cluster time out at `until`.
pub async fn call(docker: &Docker, call: Call, until: Instant) -> Result<Answer, Error> {
    let control = &docker.control;
    match call {
        Call::CreateNetwork(request) => network::create(docker, request, until).await,
        Call::DeleteNetwork(request) => network::delete(docker, request.network, until).await,
        Call::CreateEndpoint(request) => endpoint::create(docker, request, until).await,
        Call::DeleteEndpoint(request) => {
            address::note_stop(docker, &container_of(&request.endpoint));
            endpoint::delete(control, request).await
        }
        Call::Join(request) => endpoint::join(control, request).await,
        Call::Leave(request) => endpoint::leave(control, request).await,
        Call::ProgramConnectivity(request) => connectivity::publish(control, request).await,
        Call::RevokeConnectivity(request) => connectivity::revoke(control, request).await,
        Call::EndpointOperInfo(request) => {
            let info = connectivity::operational_info(docker, &request)?;
            docker_hosts::repair(&control.daemon, &container_of(&request.endpoint)).await;
            Ok(info)
        }
        Call::RequestPool(request) => {
            check_request(&request)?;
            request_pool(docker, request, until).await
        }
        Call::ReleasePool(request) => release_pool(docker, request.pool.parse()?).await,
        Call::RequestAddress(request) => {
            let pool = match request.pool.parse()? {
                PoolId::Local(subnet) if request.options.mac.is_some() => {
                    shared_pools::source(&control.snapshot(), subnet)
                }
                pool => pool,
            };

            match pool {
                PoolId::Local(subnet) => address::request_address(docker, subnet, request).await,
                pool => leased::request_address(docker, pool, &request, until).await,
            }
        }
        Call::ReleaseAddress(request) => {
            let seen = control.snapshot();
            let is_local = |subnet| {
                let pool = seen.local.address_pool(&subnet).zip(request.address);
                pool.is_some_and(|(pool, address)| pool.addresses.contains_key(&address))
            };
            let pool = match request.pool.parse()? {
                PoolId::Local(subnet) if !is_local(subnet) => shared_pools::source(&seen, subnet),
                pool => pool,
            };

            match pool {
                PoolId::Local(subnet) if is_local(subnet) || !shared_pools::may_be_shared(&seen, subnet) => {
                    address::release_address(control, subnet, request.address).await
                }
                pool => leased::release_address(docker, pool, request.address, until).await,
            }
        }
    }
}

async fn request_pool(docker: &Docker, request: RequestPool, until: Instant) -> Result<Answer, Error> {
    let options = request.options.clone();
    let answer = match asked_network(&request)? {
        Some(name) => leased::request_pool(docker, &name, &request, until).await?,
        None => address::request_pool(&docker.control, request).await?,
    };

    if let Answer::Pool(pool) = &answer {
        docker.unchecked.add_pool(pool.subnet, options);
    }
    Ok(answer)
}

async fn release_pool(docker: &Docker, pool: PoolId) -> Result<Answer, Error> {
    match pool {
        PoolId::Local(subnet) => {
            docker.unchecked.forget_pool(&subnet);
            address::release_pool(&docker.control, subnet).await
        }
        // Keep an overlay network that was already created, since other hosts may use it.
        PoolId::Cluster { network, subnet } => {
            docker.unchecked.forget_pool(&subnet);
            docker.planned.forget(&network, &subnet);
            Ok(Answer::NOTHING)
        }
        PoolId::Former { .. } => Ok(Answer::NOTHING),
    }
}

/// Delays a call that needs the cluster until the cluster has a leader. Calls are delayed only during the first `LEADER_TIMEOUT`
/// after daemon startup.
pub async fn wait_for_leader(docker: &Docker, call: &Call) {
    let daemon = &docker.control.daemon;
    let left = LEADER_TIMEOUT.saturating_sub(daemon.started_at.elapsed());
    let is_known = |name: &Name| leased::shared_network(&daemon.snapshot(), name).is_some();
    let may_be_shared = |subnet| shared_pools::may_be_shared(&daemon.snapshot(), subnet);
    if !left.is_zero() && needs_leader(call, is_known, may_be_shared) {
        daemon.cluster.wait_for_leader(left).await;
    }
}

/// Returns whether a call requires the cluster to create a network or a lease.
fn needs_leader(
    call: &Call,
    is_known: impl Fn(&Name) -> bool,
    may_be_shared: impl Fn(IpNet) -> bool,
) -> bool {
    let is_unknown = |options: &BTreeMap<String, String>| {
        let name = options.get(NETWORK_OPTION).and_then(|name| name.parse::<Name>().ok());
        name.is_some_and(|name| !is_known(&name))
    };
    match call {
        Call::RequestPool(request) => is_unknown(&request.options),
        Call::CreateNetwork(request) => is_unknown(&request.options.generic),
        Call::RequestAddress(request) if !request.options.is_gateway() => match request.pool.parse() {
            Ok(PoolId::Local(subnet)) => may_be_shared(subnet),
            pool => pool.is_ok(),
        },
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_cluster_makes_needs_its_leader() {
        let network = "7".repeat(64);
        let needs = |call: Call| {
            needs_leader(&call, |name| name.as_str() == "known", |subnet| subnet.to_string() == "10.5.0.0/24")
        };
        let pool = |options: &str| {
            let json = format!(r#"{{"AddressSpace":"vswitch","Options":{options}}}"#);
            needs(Call::RequestPool(serde_json::from_str(&json).unwrap()))
        };
        assert!(pool(r#"{"vswitch.network":"new"}"#));
        assert!(!pool(r#"{"vswitch.network":"known"}"#) && !pool("{}") && !pool("null"));
        let create = |name: &str| {
            let generic = format!(r#"{{"com.docker.network.generic":{{"vswitch.network":"{name}"}}}}"#);
            let json = format!(r#"{{"NetworkID":"{network}","Options":{generic}}}"#);
            needs(Call::CreateNetwork(serde_json::from_str(&json).unwrap()))
        };
        assert!(create("new") && !create("known"));
        let address = |pool: &str, key: &str, value: &str| {
            let json = format!(r#"{{"PoolID":"{pool}","Options":{{"{key}":"{value}"}}}}"#);
            needs(Call::RequestAddress(serde_json::from_str(&json).unwrap()))
        };
        let interface = ("com.docker.network.endpoint.macaddress", "02:42:00:00:00:07");
        let cluster = String::from("cluster/blue/10.5.0.0/24");
        assert!(address(&cluster, interface.0, interface.1));
        assert!(address(&format!("cluster/{network}/4"), interface.0, interface.1));
        assert!(!address(&cluster, "RequestAddressType", "com.docker.network.gateway"));
        assert!(address("local/10.5.0.0/24", interface.0, interface.1));
        assert!(!address("local/10.8.0.0/24", interface.0, interface.1));
        let leave = format!(r#"{{"NetworkID":"{network}","EndpointID":"{network}"}}"#);
        assert!(!needs(Call::Leave(serde_json::from_str(&leave).unwrap())));
    }
}
