//! Answers the diagnostic [queries](super::query) of other cluster nodes.

use std::sync::Arc;

use serde_json::to_vec;
use tokio::runtime::Handle;
use vswitch_proto::id::NodeId;

use super::query::Query;
use super::{doctor, topology, trace, verify};
use crate::control::Control;
use crate::dns::docker::DockerDns;
use crate::host::Host;
use crate::host::ports::remote;
use crate::networks::needed_networks;
use crate::paths::peers;
use crate::paths::underlay_probe::ProbeRuns;
use crate::shared::Daemon;

/// Registers the handler for queries from other nodes.
pub fn answer_nodes(control: &Control) {
    // Weak references avoid a cycle: the daemon owns the cluster handle, which owns this closure.
    let daemon = Arc::downgrade(&control.daemon);
    let host = Arc::downgrade(&control.host);
    let docker_dns = Arc::downgrade(&control.docker_dns);
    let probes = Arc::clone(&control.probes);
    control.daemon.cluster.observer().answer_by(move |node, question| {
        let (Some(daemon), Some(host)) = (daemon.upgrade(), host.upgrade()) else { return Vec::new() };
        let Some(docker_dns) = docker_dns.upgrade() else { return Vec::new() };
        // The handler runs on a thread that may block.
        Handle::current()
            .block_on(answer(&daemon, &host, &probes, &docker_dns, node, question))
            .unwrap_or_default()
    });
}

/// Handles a query from another node. Returns `None` for a query that this version does not know.
async fn answer(
    daemon: &Arc<Daemon>,
    host: &Arc<Host>,
    probes: &Arc<ProbeRuns>,
    docker_dns: &Arc<DockerDns>,
    from: NodeId,
    question: &[u8],
) -> Option<Vec<u8>> {
    if let Some(answer) = peers::query::answer(daemon, question) {
        return Some(answer);
    }

    let answer = match serde_json::from_slice(question).ok()? {
        Query::Trace { vni, frame } => to_vec(&trace::from_node(daemon, host, from, vni, &frame).await?),
        Query::Topology => return topology::for_node(daemon),
        Query::Verify => to_vec(&verify::node(daemon, host, verify::CHECK_TIMEOUT).await),
        Query::VmNetworks => {
            let state = daemon.state();
            to_vec(&needed_networks(&state).iter().chain(state.overlays()).collect::<Vec<_>>())
        }
        Query::ClusterPorts { ports, is_named } => {
            to_vec(&daemon.blocking(move |daemon| remote::refusal(daemon, &ports, is_named)).await)
        }
        Query::StartProbe { run_id, scope, peers } => {
            to_vec(&doctor::begin(daemon, host, probes, run_id, scope, peers).await)
        }
        Query::Facts { run_id } => {
            to_vec(&doctor::facts(daemon, host, probes, docker_dns, run_id).await.unwrap_or_default())
        }
    };
    answer.ok()
}
