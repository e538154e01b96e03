//! Finds the cluster-wide published ports of this node's containers that cannot answer on every node.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use vswitch_proto::command::{PortRange, PublishMode};

use crate::host::namespaces::Namespaces;
use vswitch_state::{Container, Phase, View, claims, plan};

/// Address that stands for any external client in a route lookup (RFC 5737). Nothing is sent to it.
const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// Time limit for the route lookups in all containers together.
const ROUTES_TIMEOUT: Duration = Duration::from_millis(300);

/// Returns the running containers that request cluster-wide ports, each with its first such port.
fn publishers(view: View<'_>) -> impl Iterator<Item = (&Container, String)> {
    let running = view.local.containers().filter(|container| container.phase == Phase::Running);
    running.filter_map(|container| {
        if container.owner().is_some() {
            let port = container.ports.iter().find(|port| port.mode == PublishMode::Cluster)?;
            return Some((container, format!("{}/{}", port.host_port, port.protocol)));
        }
        let requests = container.port_requests();
        let request = requests.iter().find(|request| request.mode == PublishMode::Cluster)?;
        let port = request.host_ports.unwrap_or(PortRange::one(request.container_port));
        Some((container, format!("{port}/{}", request.protocol)))
    })
}

/// Describes the ports that the other nodes do not publish, with the reason and the remedy.
pub fn unpublished(view: View<'_>) -> Vec<String> {
    let describe = |(container, port): (&Container, String)| {
        let name = &container.name;
        // Overlay networks become known a little after startup.
        let is_known = container.attachments.iter().all(|a| view.network(&a.network).is_some());
        let is_connected = container.attachments.iter().any(|a| view.carries_ports(a, PublishMode::Cluster));
        let reason = if is_known && !is_connected {
            format!(
                "it is in no overlay network with external access: connect it to one, or remove the port with `vswitchctl port rm \
                 {name} {port}`"
            )
        } else {
            claims::refused_publication(view, container)?.to_string()
        };
        Some(format!(
            "{name}: its cluster-wide port {port} is not published on the other nodes, because {reason}"
        ))
    };
    publishers(view).filter_map(describe).collect()
}

/// Describes the ports whose replies are lost, because a route that vswitch did not add overrides the default route through the
/// overlay network.
pub async fn misrouted(view: View<'_>, namespaces: &Namespaces) -> Vec<String> {
    let deadline = Instant::now() + ROUTES_TIMEOUT;
    let with_namespace = publishers(view)
        .filter(|(container, _)| container.kind.sockets().is_none() && !container.hides_clients());
    let with_namespace: Vec<_> = with_namespace.collect();
    let mut lines = Vec::new();
    for (container, port) in with_namespace {
        let Some((_, interface)) = view.port_target(container, PublishMode::Cluster) else { continue };
        let own = interface.name();
        // Without the default route, clients appear under the gateway's address, which needs no route.
        if plan::routes(view, &container.id).first().is_none_or(|route| route.interface != own) {
            continue;
        }
        let route = timeout_at(deadline, namespaces.of(container).resolve_route(CLIENT)).await;
        let Ok(Ok(route)) = route else { continue };
        if route.is_none_or(|route| route.link.name != own && route.link.mac != Some(interface.mac)) {
            lines.push(format!(
                "{}: replies from its cluster-wide port {port} do not reach the clients, because its default route does not use \
                 {own}: restore the default route through {own}",
                container.name
            ));
        }
    }
    lines
}
