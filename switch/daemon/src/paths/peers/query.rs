//! Asks other nodes about their replicas, and answers the same queries from them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use vswitch_consensus::observer::Unobserved;
use vswitch_consensus::service::{ClusterHandle, OBSERVE_TIMEOUT, PeerVxlan};
use vswitch_proto::id::{EndpointId, MacAddr, NodeId};
use vswitch_state::peers::{Answer, ReplicaStatus};

use super::local;
use crate::shared::Daemon;

/// Maximum number of leases in each list of a query or a reply.
const LEASES_MAX: usize = 256;

type Leases = Vec<(EndpointId, MacAddr)>;

/// These queries share their channel with the diagnostic ones, so the names must differ from theirs.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Query {
    /// Requests a [`Status`]. A node whose copy of the cluster's state may be out of date lists the leases that it knows.
    Replicas(Option<Leases>),
}

/// The reply to [`Query::Replicas`].
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Status {
    #[serde(flatten)]
    replicas: ReplicaStatus,
    /// See [`Answer::lacks_vxlan`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    lacks_vxlan: bool,
    /// Whether the node's configuration is the reason for `lacks_vxlan`. Versions up to 1.0.0-rc.1 do not send this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    requires_encryption: bool,
}

/// Asks a node about its replicas. Returns `None` if it does not answer.
pub(super) async fn ask(daemon: &Daemon, node: NodeId, mut leases: Option<Leases>) -> Option<Answer> {
    if let Some(leases) = &mut leases {
        leases.truncate(LEASES_MAX);
    }

    match send(&daemon.cluster, node, &Query::Replicas(leases)).await? {
        Reply::Known(Status { replicas, lacks_vxlan, .. }) => {
            Some(Answer { replicas, returns_echoes: true, lacks_vxlan })
        }
        Reply::Starting => Some(Answer::default()),
    }
}

/// Asks a node about its replicas, to learn whether it is running. A relay tells a node that is off from one that is only cut off from
/// this node.
pub(super) async fn check_running(daemon: &Daemon, node: NodeId) -> Option<Answer> {
    if let Some(answer) = ask(daemon, node, None).await {
        return Some(answer);
    }

    let query = serde_json::to_vec(&Query::Replicas(None)).ok()?;
    let reply = daemon.cluster.observe_through_relay(node, query).await?;
    let Status { replicas, lacks_vxlan, .. } = serde_json::from_slice(&reply).ok()?;
    Some(Answer { replicas, returns_echoes: true, lacks_vxlan })
}

pub async fn ask_about_vxlan(cluster: &ClusterHandle, node: NodeId) -> PeerVxlan {
    match send(cluster, node, &Query::Replicas(None)).await {
        Some(Reply::Known(Status { requires_encryption: true, .. })) => PeerVxlan::Refused,
        Some(Reply::Known(Status { lacks_vxlan: false, .. })) => PeerVxlan::Open,
        _ => PeerVxlan::Unknown,
    }
}

enum Reply {
    Known(Status),
    /// The node has just started, and answers no queries yet.
    Starting,
}

async fn send(cluster: &ClusterHandle, node: NodeId, query: &Query) -> Option<Reply> {
    let query = serde_json::to_vec(query).ok()?;
    match timeout(OBSERVE_TIMEOUT, cluster.observe(node, query)).await.ok()? {
        Ok(reply) => serde_json::from_slice(&reply).ok().map(Reply::Known),
        Err(Unobserved::Older(_)) => Some(Reply::Starting),
        Err(Unobserved::Silent(_)) => None,
    }
}

/// Answers another node's query. Returns `None` if the query is not about replicas. Blocks briefly.
pub fn answer(daemon: &Daemon, query: &[u8]) -> Option<Vec<u8>> {
    let Query::Replicas(leases) = serde_json::from_slice(query).ok()?;
    let replicas = ReplicaStatus { gone: gone(daemon, leases), unhealthy: unhealthy(daemon) };
    let lacks_vxlan = !daemon.dataplane.has_underlay();
    let requires_encryption = daemon.config.requires_encryption;
    serde_json::to_vec(&Status { replicas, lacks_vxlan, requires_encryption }).ok()
}

fn gone(daemon: &Daemon, known: Option<Leases>) -> BTreeSet<EndpointId> {
    let seen = daemon.recorded_snapshot();
    let view = seen.view();
    let mut gone: Vec<EndpointId> = local::without_interface(daemon, view).collect();

    // If both nodes have a leader, the cluster's state reports a stopped container sooner than the next query would.
    if let Some(known) = known {
        gone.extend(known.iter().filter(|(id, mac)| !view.has_interface(id, *mac)).map(|(id, _)| *id));
    } else if !daemon.cluster.has_leader() {
        gone.extend(view.abandoned_leases());
    }
    gone.into_iter().take(LEASES_MAX).collect()
}

fn unhealthy(daemon: &Daemon) -> BTreeSet<EndpointId> {
    let seen = daemon.recorded_snapshot();
    let containers =
        seen.local.containers().filter(|container| daemon.peers.unready(&container.id).is_some());
    let endpoints =
        containers.flat_map(|container| seen.local.endpoints_of(&container.id)).map(|endpoint| endpoint.id);
    endpoints.filter(|id| seen.shared.lease(id).is_some()).take(LEASES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_and_replies_keep_their_format() {
        assert_eq!(serde_json::to_string(&Query::Replicas(None)).unwrap(), r#"{"replicas":null}"#);
        assert_eq!(serde_json::to_string(&Status::default()).unwrap(), "{}");
    }
}
