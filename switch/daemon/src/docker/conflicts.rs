//! Removes orphaned endpoints that hold what a new endpoint needs: the end of a wire, a MAC address or an IP address.
//!
//! If Docker Engine is killed, it never reports the removal of its endpoints, and creates new ones when it restarts the containers.
//! A conflict alone does not prove that, because a user can also start a second container with the same settings.

use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::timeout;
use vswitch_proto::docker::CreateEndpoint;

use super::Docker;
use super::inventory::{ask_engine, take_away};
use super::lan::IP_OPTION;
use super::liveness::{Liveness, has_exited, is_in_use};
use super::orphans::Orphan;
use crate::shared::engine_lists::Listed;
use vswitch_state::{Container, Interface, Network, State};

/// Timeout for finding and removing orphaned endpoints while Docker waits.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Removes the endpoints that conflict with a new one, if their containers are gone.
pub async fn remove_orphaned(docker: &Docker, request: &CreateEndpoint) {
    let seen = docker.control.snapshot();
    let Some((_, network)) = seen.view().docker_network(&request.network) else { return };

    let is_full_wire = seen.view().is_full_wire(network);
    // The vswitch IPAM driver never assigns an address that is in use.
    let has_other_ipam = has_other_ipam(&seen.local, network);
    let assigned = [request.interface.ipv4, request.interface.ipv6].map(|net| Some(net?.addr()));
    let fixed = request.options.get(IP_OPTION).and_then(|text| text.parse().ok());
    let is_requested = |held: &Interface| {
        request.interface.mac == Some(held.mac) || held.addresses().any(|ip| fixed == Some(ip))
    };

    let mut conflicting = Vec::new();
    for endpoint in seen.local.endpoints_in(&network.id) {
        // Docker may repeat the call while the first one is creating the endpoint.
        let is_other =
            |other: &&Container| other.docker_network().is_some() && other.id.0 != request.endpoint.0;
        let holder = seen.local.container(&endpoint.container).filter(is_other);
        let Some((holder, held)) = holder.zip(endpoint.interface.as_ref()) else { continue };

        if has_other_ipam && held.addresses().any(|ip| assigned.contains(&Some(ip))) {
            // Docker reassigns an address only after it has deleted the endpoint, but a third-party IPAM driver might not wait.
            if Liveness::of(&docker.control, holder).await != Liveness::Running {
                take_away(docker, Orphan::Endpoint(holder.id)).await;
            }
        } else if is_full_wire || is_requested(held) {
            conflicting.push(holder);
        }
    }

    if !conflicting.is_empty() {
        // An orphaned endpoint that is not found in time stays, and the new endpoint is rejected.
        _ = timeout(TIMEOUT, take_forgotten(docker, &conflicting)).await;
    }
}

/// Returns whether the addresses of a Docker network come from another IPAM driver than vswitch.
pub fn has_other_ipam(state: &State, network: &Network) -> bool {
    state.network(&network.id).is_some()
        && network.pools.iter().all(|pool| state.address_pool(&pool.subnet).is_none())
}

async fn take_forgotten(docker: &Docker, ends: &[&Container]) {
    let lists = &docker.control.daemon.engine_lists;
    let is_away = lists.is_away();
    let starting = match is_away {
        true => Vec::new(),
        false => ask_engine(docker, ends.iter().map(|end| end.id).collect()).await,
    };

    // Check the endpoints concurrently, because `has_exited` may wait until the timeout.
    let mut checks = JoinSet::new();
    for &end in ends {
        let listed = lists.listed_endpoint(&end.id, Instant::now());
        let is_starting = starting.contains(&end.id);
        let docker = docker.clone();
        let end = end.clone();
        checks.spawn(async move {
            let control = &docker.control;
            let is_unlisted = listed == Listed::No && !is_away && !is_starting;
            if is_unlisted && !is_in_use(control, Orphan::Endpoint(end.id)).await
                || has_exited(control, &end, Instant::now() + TIMEOUT).await
            {
                take_away(&docker, Orphan::Endpoint(end.id)).await;
            }
        });
    }

    checks.join_all().await;
}
