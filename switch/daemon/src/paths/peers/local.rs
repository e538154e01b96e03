//! Finds out what is true of this node's own replicas.

use vswitch_proto::command::PublishMode;
use vswitch_proto::id::EndpointId;
use vswitch_state::{Container, Feature, View};

use crate::shared::port_problems::Problem;
use crate::shared::{Daemon, now_ms};

/// Returns the containers that have cluster-wide ports.
pub fn publishers(view: View<'_>) -> impl Iterator<Item = &Container> {
    view.local
        .containers_with(Feature::Ports)
        .filter(|container| container.ports.iter().any(|port| port.mode == PublishMode::Cluster))
}

/// Returns the endpoints of the containers that have cluster-wide ports, unless they are paused or unhealthy.
pub fn ready(daemon: &Daemon, view: View<'_>) -> Vec<EndpointId> {
    let ready = publishers(view).filter(|container| daemon.peers.unready(&container.id).is_none());
    ready.flat_map(|container| view.local.endpoints_of(&container.id)).map(|endpoint| endpoint.id).collect()
}

/// Returns the endpoints in overlay networks that the state lists although their interfaces do not exist. After a reboot, the endpoints
/// of another runtime stay in the state until that runtime removes them. Blocks briefly.
pub fn without_interface(daemon: &Daemon, view: View<'_>) -> impl Iterator<Item = EndpointId> + use<> {
    let problems = daemon.switch_ports.problems.all();
    let daemon_started_at_ms = now_ms().saturating_sub(daemon.started_at.elapsed().as_millis() as u64);

    let mut missing = Vec::new();
    for (container, _) in view.local.owned_endpoints() {
        // The interface of a newer container may not have been created yet.
        let is_from_before = container.started_at_ms.is_some_and(|at| at < daemon_started_at_ms);
        for endpoint in view
            .local
            .endpoints_of(&container.id)
            .filter(|endpoint| view.shared.lease(&endpoint.id).is_some())
        {
            let Some(interface) = &endpoint.interface else { continue };
            let is_lost = problems.contains(&(interface.port, Problem::Lost));
            if is_lost || is_from_before && !daemon.dataplane.has_device(interface.port) {
                missing.push(endpoint.id);
            }
        }
    }

    missing.into_iter()
}
