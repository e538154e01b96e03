//! Dispatches each Docker plugin call, either to a local change or, for an overlay network, to a cluster request
//! ([`leased`](super::leased)).

use tokio::time::Instant;
use vswitch_proto::api::Error;
use vswitch_proto::docker::{Answer, Call};

use super::address::{self, PoolId, asked_network, check_request};
use super::{Docker, connectivity, endpoint, leased, network};

/// Executes a call from Docker Engine. Requests to the cluster time out at `until`.
pub async fn call(docker: &Docker, call: Call, until: Instant) -> Result<Answer, Error> {
    let control = &docker.control;
    match call {
        Call::CreateNetwork(request) => network::create(docker, request, until).await,
        Call::DeleteNetwork(request) => network::delete(docker, request.network, until).await,
        Call::CreateEndpoint(request) => endpoint::create(docker, request, until).await,
        Call::DeleteEndpoint(request) => endpoint::delete(control, request).await,
        Call::Join(request) => endpoint::join(control, request).await,
        Call::Leave(request) => endpoint::leave(control, request).await,
        Call::ProgramConnectivity(request) => connectivity::publish(control, request).await,
        Call::RevokeConnectivity(request) => connectivity::revoke(control, request).await,
        Call::EndpointOperInfo(request) => connectivity::operational_info(docker, &request),
        Call::RequestPool(request) => {
            check_request(&request)?;
            match asked_network(&request)? {
                Some(name) => leased::request_pool(docker, &name, &request, until).await,
                None => address::request_pool(control, request).await,
            }
        }
        Call::ReleasePool(request) => match request.pool.parse()? {
            PoolId::Local(subnet) => address::release_pool(control, subnet).await,
            // Keep an overlay network that was already created, since other hosts may use it.
            PoolId::Cluster { network, subnet } => {
                docker.planned.forget(&network, &subnet);
                Ok(Answer::NOTHING)
            }
            PoolId::Former { .. } => Ok(Answer::NOTHING),
        },
        Call::RequestAddress(request) => match request.pool.parse()? {
            PoolId::Local(subnet) => address::request_address(control, subnet, request).await,
            pool => leased::request_address(docker, pool, &request, until).await,
        },
        Call::ReleaseAddress(request) => match request.pool.parse()? {
            PoolId::Local(subnet) => address::release_address(control, subnet, request.address).await,
            pool => leased::release_address(docker, pool, request.address, until).await,
        },
    }
}
