//! Frees the ends of wires for containers that Docker restarts.
//!
//! A wire has two ends. If Docker Engine is killed, it never reports the removal of its endpoints, and creates new ones when it
//! restarts the containers. In other networks, an orphaned endpoint is recognized when Docker reassigns its address, but a wire
//! has no addresses.
//!
//! Docker restarts those containers before it serves any API request, so it cannot be queried at that point. While its lists are
//! unknown, an endpoint counts as orphaned if its interface was destroyed with its container's network namespace.

use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use vswitch_proto::id::NetworkId;

use super::Docker;
use super::inventory::{ask_engine, take_away};
use super::orphans::Orphan;
use crate::control::Control;
use crate::shared::engine_lists::Listed;
use vswitch_state::Container;

/// Timeout for finding and removing orphaned endpoints while Docker waits.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between checks of whether the kernel has removed an interface.
const PAUSE: Duration = Duration::from_millis(20);

/// Removes orphaned endpoints from a wire whose two ends are both taken.
pub async fn free_wire_end(docker: &Docker, network: &NetworkId) {
    let seen = docker.control.snapshot();
    let Some((_, wire)) = seen.view().docker_network(network) else { return };
    if !seen.view().is_full_wire(wire) {
        return;
    }
    let endpoints = seen.local.docker_endpoints().map(|(endpoint, _)| endpoint);
    let ends: Vec<&Container> = endpoints.filter(|end| end.attachment(&wire.id).is_some()).collect();
    // An orphaned endpoint that is not found in time stays, and the new endpoint is rejected.
    _ = timeout(TIMEOUT, take_forgotten(docker, &ends)).await;
}

async fn take_forgotten(docker: &Docker, ends: &[&Container]) {
    let lists = &docker.control.daemon.engine_lists;
    let is_away = lists.is_away();
    let starting = match is_away {
        true => Vec::new(),
        false => ask_engine(docker, ends.iter().map(|end| end.id).collect()).await,
    };
    // Check the ends concurrently. If a container is still starting, `has_ended` may wait until the timeout.
    let mut checks = JoinSet::new();
    for &end in ends {
        let listed = lists.listed_endpoint(&end.id, Instant::now());
        let is_starting = starting.contains(&end.id);
        let (docker, end) = (docker.clone(), end.clone());
        checks.spawn(async move {
            let is_forgotten = match listed {
                Listed::Yes => false,
                Listed::No if !is_away => !is_starting,
                Listed::No | Listed::NotKnown => has_ended(&docker.control, &end).await,
            };
            if is_forgotten {
                take_away(&docker, Orphan::Endpoint(end.id)).await;
            }
        });
    }
    checks.join_all().await;
}

/// Returns whether an endpoint's interface was destroyed with its container's network namespace. The kernel removes it with a
/// short delay, so this waits. If the namespace is merely hidden in Docker's mount namespace, the interface still exists.
async fn has_ended(control: &Control, endpoint: &Container) -> bool {
    let state = control.state();
    let port = state.endpoints_of(&endpoint.id).find_map(|endpoint| Some(endpoint.interface.as_ref()?.port));
    let Some(port) = port else { return false };
    while !control.host.namespaces.can_recreate_interface(endpoint).await {
        if control.daemon.blocking(move |daemon| daemon.is_in(port, &[]).is_none()).await {
            return true;
        }
        sleep(PAUSE).await;
    }
    false
}
