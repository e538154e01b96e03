//! Reads the routes of the Docker and Podman containers that have only cluster-wide ports.
//!
//! A container may see a client's real address only if its replies to that address pass through vswitch. An engine does not tell a
//! plugin about a container's other networks, so the routes are read from the container's network namespace.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tokio::time::timeout;
use vswitch_netlink::{self as netlink, Link, NetlinkError};
use vswitch_proto::id::{ContainerId, MacAddr};
use vswitch_state::Container;
use vswitch_sys::netns::NetNs;

use super::namespaces::Namespaces;
use crate::shared::Daemon;

/// The pause between readings starts at this value and doubles, because Podman may still be adding networks to a new container.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Minimum ratio of a pause to the preceding reading. It limits the CPU time that many containers or routes can cost.
const PAUSE_RATIO: u32 = 20;

/// Maximum number of prefixes for one container. A container with more sees all clients under the gateway's address.
const PREFIXES_MAX: usize = 256;

/// The destinations of the IPv4 and the IPv6 default route.
const EVERYTHING: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0),
];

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
    let state = daemon.state();
    let interfaces = state.endpoints_of(&container.id).flat_map(|endpoint| &endpoint.interface);
    let own: Vec<MacAddr> = interfaces.map(|interface| interface.mac).collect();

    let prefixes =
        match namespaces.of(container).with(move |namespace| foreign_prefixes(namespace, &own)).await {
            Ok(Ok(prefixes)) if prefixes.len() <= PREFIXES_MAX => prefixes,
            _ => EVERYTHING.into(),
        };
    daemon.set_foreign_routes(container.id, prefixes);
}

fn watched(daemon: &Daemon) -> Vec<ContainerId> {
    daemon
        .state()
        .containers()
        .filter(|container| container.has_unknown_routes())
        .map(|container| container.id)
        .collect()
}

async fn wait_for_change(daemon: &Daemon, known: &[ContainerId]) {
    let mut revisions = daemon.revisions();
    while watched(daemon) == known && revisions.changed().await.is_ok() {}
}

/// Returns the prefixes that a namespace may not route through the interfaces with the MAC addresses `own`.
fn foreign_prefixes(namespace: &NetNs, own: &[MacAddr]) -> Result<Vec<IpNet>, NetlinkError> {
    let is_own = |link: &Link| link.mac.is_some_and(|mac| own.contains(&mac));
    let mut prefixes = netlink::routes_beside(namespace, is_own)?;

    let interfaces = netlink::present(namespace)?;
    for destination in EVERYTHING {
        let defaults: Vec<_> = interfaces
            .iter()
            .filter(|interface| interface.gateways.iter().any(|ip| destination.contains(ip)))
            .collect();
        if defaults.is_empty() || defaults.iter().any(|interface| !is_own(&interface.link)) {
            prefixes.push(destination);
        }
    }
    Ok(prefixes)
}
