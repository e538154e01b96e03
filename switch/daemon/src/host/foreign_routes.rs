//! Reads the routes of the Docker and Podman containers that have only cluster-wide ports.
//!
//! A container may see a client's real address only if its replies to that address reach the gateway. An engine does not tell a
//! plugin about a container's other networks, so the routes are read from the container's network namespace.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tokio::time::timeout;
use vswitch_netlink as netlink;
use vswitch_proto::command::PublishMode;
use vswitch_proto::id::ContainerId;
use vswitch_state::{Container, Feature};
use vswitch_sys::netns::NetNs;

use super::namespaces::Namespaces;
use crate::shared::Daemon;

/// The pause between readings starts at this value and doubles, because Podman may still be adding networks to a new container.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Minimum ratio of a pause to the preceding reading. It limits the CPU time that many containers or routes can cost.
const PAUSE_RATIO: u32 = 20;

/// Maximum number of prefixes for one container. A container with more sees all clients under a dummy address.
const PREFIXES_MAX: usize = 256;

/// Keeps the daemon's [`ForeignRoutes`](vswitch_state::ForeignRoutes) up to date, for as long as the daemon runs.
pub async fn keep(daemon: Arc<Daemon>, namespaces: Arc<Namespaces>) {
    let mut pause = PAUSE_MIN;
    loop {
        let known = watched(&daemon);
        let begun = Instant::now();
        read_all(&daemon, &namespaces).await;

        let limit = if known.is_empty() { Duration::MAX } else { pause.max(begun.elapsed() * PAUSE_RATIO) };
        let has_changed = timeout(limit, wait_for_change(&daemon, &known)).await.is_ok();
        pause = if has_changed { PAUSE_MIN } else { PAUSE_MAX.min(pause * 2) };
    }
}

/// Reads and records the routes of all containers that need it.
pub async fn read_all(daemon: &Daemon, namespaces: &Namespaces) {
    for id in watched(daemon) {
        if let Some(container) = daemon.state().container(&id) {
            read(daemon, namespaces, container).await;
        }
    }
}

/// Reads and records the routes of one container. If that fails, all of them count as foreign.
pub async fn read(daemon: &Daemon, namespaces: &Namespaces, container: &Container) {
    let prefixes = foreign_prefixes(daemon, namespaces, container).await;
    let prefixes = prefixes.filter(|prefixes| prefixes.len() <= PREFIXES_MAX);
    let prefixes = prefixes.unwrap_or_else(|| netlink::ALL_DESTINATIONS.into());
    daemon.observed.set_foreign_routes(container.id, prefixes, || daemon.state());
}

/// Returns the prefixes outside the network of a container's ports that the container may not route to that network's gateway.
async fn foreign_prefixes(
    daemon: &Daemon,
    namespaces: &Namespaces,
    container: &Container,
) -> Option<Vec<IpNet>> {
    let seen = daemon.snapshot();
    let (endpoint, interface) = seen.view().port_target(container, PublishMode::Cluster)?;
    let pools = &seen.view().network(&endpoint.network)?.pools;

    let mac = interface.mac;
    let gateways: Vec<IpAddr> = pools.iter().map(|pool| pool.gateway).collect();
    let read = move |namespace: &NetNs| netlink::routes_bypassing(namespace, mac, &gateways);
    let mut prefixes = namespaces.of(container).with(read).await.ok()?.ok()?;

    prefixes.retain(|prefix| pools.iter().all(|pool| !pool.subnet.contains(prefix)));
    Some(prefixes)
}

fn watched(daemon: &Daemon) -> Vec<ContainerId> {
    daemon
        .state()
        .containers_with(Feature::Ports)
        .filter(|container| container.has_unknown_routes())
        .map(|container| container.id)
        .collect()
}

async fn wait_for_change(daemon: &Daemon, known: &[ContainerId]) {
    let mut revisions = daemon.revisions();
    while watched(daemon) == known && revisions.changed().await.is_ok() {}
}
