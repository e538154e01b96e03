//! Finds the cluster-wide published ports of this node's containers that cannot answer on every node.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use vswitch_proto::command::PublishMode;

use super::query::{self, Query};
use crate::host::namespaces::Namespaces;
use crate::host::ports::unchecked_warning;
use crate::read::cluster_ports::{missing_node, publishers};
use crate::shared::{Daemon, find_container};
use vswitch_state::{View, of_cluster, plan};

/// Address that stands for any external client in a route lookup (RFC 5737). Nothing is sent to it.
const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// Time limit for the route lookups in all containers together.
const ROUTES_TIMEOUT: Duration = Duration::from_millis(300);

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

        let daemon = Arc::clone(daemon);
        let container = container.name.clone();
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
