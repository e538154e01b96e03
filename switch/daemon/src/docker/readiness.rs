//! Reports the Docker containers that should get no clients of a shared port, because they are paused or unhealthy.

use std::time::Duration;

use tokio::time::timeout;
use vswitch_proto::command::PublishMode;

use super::engine::{EngineClient, EngineInventory};
use crate::shared::Daemon;

/// Maximum time for which the daemon's startup waits for Docker, which may itself be waiting for the plugin.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn publish(daemon: &Daemon, inventory: &EngineInventory) {
    let unready = inventory.unready.iter().map(|(endpoint, reason)| (super::container_of(endpoint), *reason));
    daemon.peers.set_unready(unready.collect());
}

/// Asks Docker once at startup. Without this, the daemon would tell the other nodes that a paused replica is ready, and they would
/// believe it until their next query.
pub async fn read_at_startup(daemon: &Daemon) {
    let has_cluster_ports = daemon
        .state()
        .docker_endpoints()
        .flat_map(|(container, _)| &container.ports)
        .any(|port| port.mode == PublishMode::Cluster);
    if !has_cluster_ports {
        return;
    }

    let engine = EngineClient::new(daemon.config.docker_host.clone());
    // The task that watches Docker retries and reports a failure.
    if let Ok(Ok(inventory)) = timeout(STARTUP_TIMEOUT, engine.inventory(|_| false)).await {
        publish(daemon, &inventory);
    }
}
