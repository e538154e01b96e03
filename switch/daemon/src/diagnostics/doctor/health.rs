//! Adds a test of the tunnels to `cluster health`. The cluster's own connections use TCP, so they do not show whether container
//! traffic passes.
//!
//! A single round of probes shows that all paths work, which keeps the check short in a healthy cluster. A single probe can be
//! lost by chance, so a fault is reported only if a full run confirms it.

use vswitch_proto::api::{ClusterHealth, Finding, Node, NodeState, ProblemArea, Severity};
use vswitch_proto::id::{Name, NodeId};
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_proto::wire::vxlan::overhead_bytes;
use vswitch_state::shared::Shared;

use super::findings::{NodeProbes, from_probes, lost_encrypted, vxlan_severity};
use super::{BUSY, begin, probe_cluster};
use crate::control::Control;
use crate::diagnostics::report::Unseen;
use crate::paths::underlay_probe::{Peers, Scope};
use crate::shared::random_bytes;

/// Probes the paths between the nodes that are ready, and adds the faults to `health`.
pub async fn check_tunnels(control: &Control, health: &mut ClusterHealth, all_paths: bool) {
    let others = health.nodes.iter().filter(|node| !node.is_self && node.state == NodeState::Ready);
    let mut others: Vec<(NodeId, Name)> = others.map(|node| (node.id, node.name.clone())).collect();

    for scope in [Scope::OneRound, Scope::Tunnels] {
        if !health.has_quorum || others.is_empty() {
            return;
        }

        let run_id = u64::from_be_bytes(random_bytes());
        if !begin(&control.daemon, &control.host, &control.probes, run_id, scope, Peers::default()).await {
            health.problems.push(format!("the tunnels were not checked: {BUSY}"));
            return;
        }

        let (all, mut results) = probe_cluster(control, run_id, scope, others.clone(), all_paths).await;
        for unseen in all.unseen {
            match unseen {
                Unseen::NoAnswer(node) => health.problems.push(format!(
                    "node {node} answers the leader, but not this node: check the route and the firewalls between the two hosts, \
                     and the load of that host"
                )),
                Unseen::Other(line) => health.warnings.push(line),
            }
        }

        others.retain(|(id, _)| results.iter().any(|result| result.node == *id));
        results
            .retain(|result| !health.nodes.iter().any(|node| node.id == result.node && explains_loss(node)));

        let (problems, warnings) = judge(results, &control.daemon.cluster.state());
        if scope == Scope::Tunnels || (problems.is_empty() && warnings.is_empty()) {
            health.problems.extend(problems);
            health.warnings.extend(warnings);
            return;
        }
    }
}

/// Returns whether a node already reports that its tunnels do not work.
fn explains_loss(node: &Node) -> bool {
    let mut errors = node.problems.iter().filter(|problem| problem.severity == Severity::Error);
    errors.any(|problem| matches!(problem.area, ProblemArea::Tunnels | ProblemArea::Underlay))
}

/// Returns the problems and the warnings that the probes show. A loss is only a warning if no network depends on such packets.
fn judge(mut results: Vec<NodeProbes>, shared: &Shared) -> (Vec<String>, Vec<String>) {
    let mut problems: Vec<String> = lost_encrypted(&results).into_iter().collect();
    let mut warnings = vxlan_faults(&results);
    if vxlan_severity(shared) == Severity::Warning {
        return (problems, warnings);
    }

    let unencrypted =
        shared.networks().filter(|network| network.encapsulation() == Some(Encapsulation::Vxlan));
    let largest_mtu = unencrypted.map(|network| network.options.mtu.unwrap_or(u32::MAX)).max();
    for NodeProbes { underlay, .. } in &mut results {
        let overhead = underlay.vtep.map_or(0, |vtep| overhead_bytes(vtep.ip()));
        underlay.mtu = underlay.mtu.min(largest_mtu.unwrap_or(0).saturating_add(overhead));
    }
    problems.extend(vxlan_faults(&results));
    warnings.retain(|warning| !problems.contains(warning));
    (problems, warnings)
}

fn vxlan_faults(results: &[NodeProbes]) -> Vec<String> {
    let errors = from_probes(results, Severity::Error)
        .into_iter()
        .filter(|finding| finding.severity == Severity::Error);
    let line = |Finding { node, message, .. }| match node {
        Some(node) => format!("node {node}: {message}"),
        None => message,
    };
    errors.map(line).collect()
}
