//! Sends diagnostic queries to other cluster nodes. The [`responder`](super::responder) answers them there.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use vswitch_proto::command::Protocol;
use vswitch_proto::id::{Name, NetworkId, NodeId, Vni};

use crate::paths::underlay_probe::{Peers, Scope};
use crate::shared::Daemon;
use vswitch_consensus::observer::Unobserved;
use vswitch_consensus::service::OBSERVE_TIMEOUT;

/// A diagnostic query to another node's daemon. Later versions may add variants.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Query {
    /// Traces a frame that the querying node would send over VXLAN.
    Trace { vni: Vni, frame: Vec<u8> },
    /// Requests a description of the host with its networks and containers.
    Topology,
    /// Requests the differences between the node's actual configuration and the recorded state.
    Verify,
    /// Requests the IDs of the networks that the node's virtual machines are connected to, and of the overlay networks in which it
    /// has endpoints.
    VmNetworks,
    /// Requests the reason why the node does not open one of these cluster-wide ports of a container on the querying node.
    /// `is_named` says whether one of the ports names the node.
    ClusterPorts { ports: Vec<(Protocol, u16)>, is_named: bool },
    /// Starts an underlay probe with this random ID. The reply says whether the node takes part.
    #[serde(rename = "begin_trial")]
    StartProbe {
        #[serde(rename = "trial")]
        run_id: u64,
        #[serde(default, skip_serializing_if = "Scope::is_all")]
        scope: Scope,
        #[serde(default, skip_serializing_if = "Peers::is_all")]
        peers: Peers,
    },
    /// Requests the node's results of an underlay probe, and its own faults.
    Facts {
        #[serde(rename = "trial")]
        run_id: u64,
    },
}

/// Sends a query to another node and returns its reply.
///
/// # Errors
/// Returns the reason if the node gives no usable reply.
pub async fn ask<T: DeserializeOwned>(
    daemon: &Daemon,
    node: NodeId,
    question: &Query,
) -> Result<T, Unobserved> {
    let question = serde_json::to_vec(question).map_err(|error| Unobserved::Silent(error.to_string()))?;
    let answer = daemon.cluster.observe(node, question).await?;
    let other =
        |_| Unobserved::Silent(format!("node {} replied in the format of a different version", node.0));
    serde_json::from_slice(&answer).map_err(other)
}

/// Queries the given nodes concurrently. A node that does not reply within `limit` yields an error.
pub async fn ask_all<T: DeserializeOwned + Send + 'static>(
    daemon: &Arc<Daemon>,
    nodes: impl IntoIterator<Item = (NodeId, Name)>,
    question: &Query,
    limit: Duration,
) -> Vec<(NodeId, Name, Result<T, Unobserved>)> {
    ask_each(daemon, nodes, |_| question.clone(), limit).await
}

/// Like [`ask_all`], with a separate query for each node.
pub async fn ask_each<T: DeserializeOwned + Send + 'static>(
    daemon: &Arc<Daemon>,
    nodes: impl IntoIterator<Item = (NodeId, Name)>,
    question: impl Fn(NodeId) -> Query,
    limit: Duration,
) -> Vec<(NodeId, Name, Result<T, Unobserved>)> {
    let ask_one = |(node, name)| {
        let daemon = Arc::clone(daemon);
        let question = question(node);
        (node, name, async move { ask(&daemon, node, &question).await })
    };
    let asked: Vec<_> = nodes.into_iter().map(ask_one).collect();
    gather(asked, limit).await
}

/// Awaits the given replies concurrently, and returns them sorted by node ID.
async fn gather<T: Send + 'static>(
    asked: Vec<(NodeId, Name, impl Future<Output = Result<T, Unobserved>> + Send + 'static)>,
    limit: Duration,
) -> Vec<(NodeId, Name, Result<T, Unobserved>)> {
    let mut waiting = JoinSet::new();
    for (node, name, answer) in asked {
        waiting.spawn(async move {
            let late = |_| Err(Unobserved::Silent(format!("node {} did not answer in time", node.0)));
            (node, name, tokio::time::timeout(limit, answer).await.unwrap_or_else(late))
        });
    }
    let mut answers = waiting.join_all().await;
    answers.sort_by_key(|(node, ..)| *node);
    answers
}

/// Returns the ID and name of every other node in the cluster.
pub fn others(daemon: &Daemon) -> Vec<(NodeId, Name)> {
    let seen = daemon.snapshot();
    let others = seen.shared.nodes().filter(|node| Some(node.id) != seen.node);
    others.map(|node| (node.id, node.info.name.clone())).collect()
}

/// Returns the networks that other nodes may need although the cluster's state shows no lease: for stopped virtual machines, or for
/// containers that started without a quorum. A node that does not reply may be using any of its spare addresses.
pub async fn networks_needed_by_others(daemon: &Arc<Daemon>) -> BTreeSet<NetworkId> {
    let answers =
        ask_all::<Vec<NetworkId>>(daemon, others(daemon), &Query::VmNetworks, OBSERVE_TIMEOUT).await;
    let shared = daemon.cluster.state();
    let with_spares = |node| shared.spares_of(node).map(|(network, _)| network).collect();
    answers
        .into_iter()
        .flat_map(|(node, _, networks)| networks.unwrap_or_else(|_| with_spares(node)))
        .collect()
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn probe_queries_keep_the_format_that_older_nodes_read() {
        let json = |query| serde_json::to_string(&query).unwrap();
        assert_eq!(
            json(Query::StartProbe { run_id: 7, scope: Scope::All, peers: Peers::default() }),
            r#"{"begin_trial":{"trial":7}}"#
        );
        assert_eq!(json(Query::Facts { run_id: 7 }), r#"{"facts":{"trial":7}}"#);
    }

    #[tokio::test(start_paused = true)]
    async fn silent_nodes_are_named_within_five_seconds_beside_the_answers_of_others() {
        let ask = |number: u64| {
            let name: Name = format!("host{number}").parse().unwrap();
            let answer = async move {
                if number > 10 { std::future::pending().await } else { Ok::<_, Unobserved>(number) }
            };
            (NodeId(number), name, answer)
        };
        let begin = Instant::now();
        let told = gather((1..=12).map(ask).collect(), OBSERVE_TIMEOUT).await;
        assert!(begin.elapsed() < Duration::from_secs(5));
        let answers: Vec<Option<u64>> = told.into_iter().map(|(.., answer)| answer.ok()).collect();
        let wanted: Vec<Option<u64>> = (1..=10).map(Some).chain([None, None]).collect();
        assert_eq!(answers, wanted);
    }
}
