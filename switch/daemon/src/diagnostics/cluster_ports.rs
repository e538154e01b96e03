//! Finds the cluster-wide published ports of this node's containers that cannot answer on every node.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use vswitch_proto::command::{PortRange, PublishMode};

use super::query::{self, Query};
use crate::host::namespaces::Namespaces;
use crate::host::ports::unchecked_warning;
use crate::shared::{Daemon, find_container};
use vswitch_state::{Container, Phase, View, claims, of_cluster, plan};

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
    let missing = view.local.containers().filter_map(|container| missing_node(view, container));
    publishers(view).filter_map(describe).chain(missing).collect()
}

/// Describes a container's port that names a node which is not in the cluster.
fn missing_node(view: View<'_>, container: &Container) -> Option<String> {
    view.node_name()?;
    container.ports.iter().find_map(|port| {
        let node = port.nodes.iter().find(|name| view.shared.nodes().all(|node| node.info.name != **name))?;
        Some(format!(
            "{}: its port {}/{} names node {node}, which is not in the cluster: publish the port again, with a name from `vswitchctl \
             node ls`",
            container.name, port.host_port, port.protocol
        ))
    })
}

/// Asks the other nodes whether they can open a container's cluster-wide ports, and returns a warning for each node that cannot. A
/// node that does not answer reports its problem later, in `cluster health`. Without a quorum, the warning says that the ports are
/// unchecked.
pub async fn warnings(daemon: &Arc<Daemon>, reference: &str) -> Vec<String> {
    let seen = daemon.snapshot();
    let Ok(container) = find_container(seen.view(), reference) else { return Vec::new() };
    let ports = of_cluster(&container.ports);
    let mut asked = JoinSet::new();
    for (node, name) in query::others(daemon) {
        let is_named = ports.iter().any(|port| port.nodes.contains(&name));
        let ports: BTreeSet<_> = ports
            .iter()
            .filter(|port| port.is_for(&name))
            .map(|port| (port.protocol, port.host_port))
            .collect();
        if ports.is_empty() || !daemon.cluster.has_leader() {
            continue;
        }
        let (daemon, container) = (Arc::clone(daemon), container.name.clone());
        asked.spawn(async move {
            let question = Query::ClusterPorts { ports: ports.into_iter().collect(), is_named };
            let reason = query::ask::<Option<String>>(&daemon, node, &question).await.ok()??;
            Some(format!(
                "{container} is not reachable through node {name}: {}",
                reason.replace(char::is_control, " ")
            ))
        });
    }
    let mut warnings: Vec<String> = asked.join_all().await.into_iter().flatten().collect();
    warnings.sort();
    warnings.extend(missing_node(seen.view(), container));
    warnings.extend(unchecked_warning(daemon, &container.id));
    warnings
}

/// Describes the ports whose replies are lost, because a route that vswitch did not add overrides the default route through the
/// overlay network.
pub async fn misrouted(view: View<'_>, namespaces: &Namespaces) -> Vec<String> {
    let deadline = Instant::now() + ROUTES_TIMEOUT;
    let with_namespace = publishers(view)
        .filter(|(container, _)| container.kind.sockets().is_none() && !container.has_unknown_routes());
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
