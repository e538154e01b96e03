//! Describes the replicas that get no clients, for `cluster health`, `doctor` and the log.

use std::collections::BTreeSet;

use vswitch_proto::id::NodeId;
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_state::Snapshot;
use vswitch_state::peers::Reason;

use super::local;
use crate::host::encryption::names;
use crate::shared::Daemon;

/// Returns this node's warning about the replicas that it avoids, if there are any. Only its own node reports an unhealthy replica.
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
    let mut unhealthy = local::publishers(view)
        .filter(|container| daemon.peers.is_unhealthy(&container.id) && view.shares_port(container));
    if let Some(first) = unhealthy.next() {
        parts.push(match unhealthy.count() {
            0 => format!("the shared ports of container {}, because its health check is not passing", first.name),
            more => format!("the shared ports of container {} and {more} more, because their health checks are not passing", first.name),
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
