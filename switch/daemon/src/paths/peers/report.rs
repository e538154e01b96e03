//! Describes the replicas that get no clients, for `cluster health`, `doctor` and the log.

use std::collections::BTreeSet;

use vswitch_proto::id::NodeId;
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_state::Snapshot;
use vswitch_state::peers::Reason;

use super::local;
use crate::paths::encryption::names;
use crate::shared::Daemon;
use crate::shared::peers::Unready;

/// Returns this node's warning about the replicas that it avoids, if there are any. Only its own node reports a paused or
/// unhealthy replica.
pub fn warning(daemon: &Daemon, seen: &Snapshot, withheld: &BTreeSet<(Reason, NodeId)>) -> Option<String> {
    let reasons: BTreeSet<Reason> = withheld.iter().map(|(reason, _)| *reason).collect();
    let mut parts = Vec::new();
    for reason in reasons {
        let nodes = names(seen, withheld.iter().filter(|(of, _)| *of == reason).map(|(_, node)| *node));
        parts.push(match reason {
            Reason::Lost(Encapsulation::Vxlan) => {
                format!(
                    "the replicas on {nodes}, because VXLAN packets (UDP port {}) get no reply",
                    daemon.config.vxlan_port
                )
            }
            Reason::Lost(Encapsulation::Encrypted) => {
                format!("the replicas on {nodes}, because encrypted packets get no reply")
            }
            Reason::Gone => format!("some replicas on {nodes}, because their containers have stopped"),
        });
    }

    let view = seen.view();
    for (reason, of_one, of_several) in [
        (Unready::Unhealthy, "its health check is not passing", "their health checks are not passing"),
        (Unready::Paused, "it is paused", "they are paused"),
    ] {
        let mut avoided = local::publishers(view).filter(|container| {
            daemon.peers.unready(&container.id) == Some(reason) && view.shares_port(container)
        });
        let Some(first) = avoided.next() else { continue };

        parts.push(match avoided.count() {
            0 => format!("the shared ports of container {}, because {of_one}", first.name),
            more => {
                format!("the shared ports of container {} and {more} more, because {of_several}", first.name)
            }
        });
    }

    if parts.is_empty() {
        return None;
    }
    Some(format!("clients avoid {}", parts.join("; and ")))
}

pub fn log_changes(seen: &Snapshot, before: &BTreeSet<(Reason, NodeId)>, after: &BTreeSet<(Reason, NodeId)>) {
    for entry @ (reason, node) in before.symmetric_difference(after) {
        let Reason::Lost(encapsulation) = reason else { continue };
        let Some(node) = seen.shared.node(*node) else { continue };
        let name = &node.info.name;
        if after.contains(entry) {
            tracing::warn!(
                ?encapsulation,
                "node {name} does not answer; other containers now serve the names and ports that its containers share"
            );
        } else {
            tracing::info!(?encapsulation, "clients no longer avoid the containers of node {name}");
        }
    }
}
