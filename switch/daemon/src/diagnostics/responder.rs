//! Answers the diagnostic [queries](super::query) of other cluster nodes.

use std::sync::Arc;

use tokio::runtime::Handle;
use vswitch_proto::id::NodeId;

use super::query::Observation;
use super::{doctor, topology, trace, verify};
use crate::control::Control;
use crate::host::Host;
use crate::shared::Daemon;

/// Registers the handler for queries from other nodes.
pub fn answer_nodes(control: &Control) {
    // Weak references avoid a cycle: the daemon owns the cluster handle, which owns this closure.
    let daemon = Arc::downgrade(&control.daemon);
    let host = Arc::downgrade(&control.host);
    control.daemon.cluster.observer().answer_by(move |node, question| {
        let present = daemon.upgrade().zip(host.upgrade());
        let answer = present.and_then(|(daemon, host)| answer(&daemon, &host, node, question));
        answer.unwrap_or_default()
    });
}

/// Handles a query from another node. Returns `None` for a query that this version does not know. Runs on a thread that may
/// block.
fn answer(daemon: &Arc<Daemon>, host: &Arc<Host>, from: NodeId, question: &[u8]) -> Option<Vec<u8>> {
    let answer = match serde_json::from_slice(question).ok()? {
        Observation::Trace { vni, frame } => {
            let traced = trace::from_node(daemon, host, from, vni, &frame);
            serde_json::to_vec(&Handle::current().block_on(traced)?)
        }
        Observation::Topology => return topology::for_node(daemon),
        Observation::Verify => {
            serde_json::to_vec(&Handle::current().block_on(verify::node(daemon, host, verify::LOOK_TIMEOUT)))
        }
        Observation::BeginTrial { trial } => {
            serde_json::to_vec(&Handle::current().block_on(doctor::begin(daemon, host, trial)))
        }
        Observation::Facts { trial } => serde_json::to_vec(
            &Handle::current().block_on(doctor::facts(daemon, host, trial)).unwrap_or_default(),
        ),
    };
    answer.ok()
}
