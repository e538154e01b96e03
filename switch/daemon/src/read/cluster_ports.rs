//! Finds the cluster-wide ports of this node's containers that the other nodes do not publish.

use vswitch_proto::command::{PortRange, PublishMode};
use vswitch_state::{Container, Phase, View, claims};

/// Returns the running containers that request cluster-wide ports, each with its first such port.
pub fn publishers(view: View<'_>) -> impl Iterator<Item = (&Container, String)> {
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
pub fn missing_node(view: View<'_>, container: &Container) -> Option<String> {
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
