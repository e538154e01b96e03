//! Decides whether a lab works once all steps of `lab up` have run. A lab that does not work stays, so that the user can examine it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use vswitch_cli::failure::{FAILED, Failure, complain};
use vswitch_cli::private_file;
use vswitch_lab::plan::{Found, FoundNode, Hosts};
use vswitch_lab::{Lab, Node};
use vswitch_proto::id::Name;

use crate::protocol::HostState;
use crate::shared_names;

/// Checks the state of a lab after `lab up`. Prints each problem but the last, which is the error.
pub fn check(lab: &Lab, state: &Hosts<HostState>) -> Result<(), Failure> {
    let mut problems = Vec::new();
    for node in lab.nodes.values() {
        if let Some(problem) = problem(node, state.get(&node.host)) {
            problems.push(format!("node {} {problem}", node.name));
        }
    }

    let names = shared_names::check_running(lab, state);
    let Some(last) = problems.pop() else { return names };
    problems.iter().for_each(complain);
    names.unwrap_or_else(complain);
    Err(Failure::new(
        FAILED,
        format_args!("{last}; correct the cause and run lab up again, or remove the lab with lab down"),
    ))
}

/// Says what is wrong with a node. `state` is that of its host, if the host has answered.
fn problem(node: &Node, state: Option<&HostState>) -> Option<String> {
    let Some(state) = state else {
        return node.kind.is_own().then(|| "is on a host that has stopped answering".into());
    };
    if state.failed_nodes.contains(&node.name) {
        return Some("is not configured, because one of its commands failed".into());
    }
    if !node.kind.is_own() {
        return None;
    }

    let Some(there) = state.found.nodes.get(&node.name) else {
        return Some("was removed while the lab was starting".into());
    };
    let is_job = node.startup.exit_round.is_some();
    if !there.is_running && there.exit_code != 0 {
        Some(format!("has exited with code {}", there.exit_code))
    } else if !there.is_running && !is_job {
        Some("has exited".into())
    } else if there.is_restarted && !is_job {
        Some("has restarted while the lab was starting".into())
    } else {
        None
    }
}

/// The file that lists the nodes whose commands failed in the last `lab up`, one per line. A node usually shows that by the suffix of its
/// container's name, but the host, an external container and a node that `vswitchd` does not know have no such name.
pub struct FailedNodes(PathBuf);

impl FailedNodes {
    /// `labs` is the directory that holds the state of this user's labs. The caller must hold the lab's lock.
    pub fn of(labs: &Path, lab: &Name) -> FailedNodes {
        FailedNodes(labs.join(lab.as_str()).join("failed"))
    }

    pub fn store(&self, state: &Hosts<HostState>) -> Result<(), Failure> {
        let lines = state.values().flat_map(|state| state.failed_nodes.iter().map(|node| line(node, state)));
        let text: String = lines.map(|line| line + "\n").collect();
        if text.is_empty() {
            self.clear();
            return Ok(());
        }
        private_file::write(&self.0, text.as_bytes())
    }

    pub fn clear(&self) {
        // Most labs have no such file.
        let _ = fs::remove_file(&self.0);
    }

    /// Marks the nodes as not ready, so that the planner runs their commands again.
    pub fn mark(&self, lab: &Lab, state: &Hosts<HostState>, found: &mut Hosts<Found>) {
        let text = fs::read_to_string(&self.0).unwrap_or_default();
        let lines: BTreeSet<&str> = text.lines().collect();
        let has_failed = |node: &&Node| {
            state.get(&node.host).is_some_and(|state| lines.contains(line(&node.name, state).as_str()))
        };

        for node in lab.nodes.values().filter(has_failed) {
            let Some(found) = found.get_mut(&node.host) else { continue };
            if let Some(there) = found.nodes.get_mut(&node.name) {
                there.is_ready = false;
            } else if !node.kind.is_own() {
                // Such a node is found only if it has links.
                found
                    .nodes
                    .insert(node.name.clone(), FoundNode { is_external: true, ..FoundNode::default() });
            }
        }
    }
}

/// Returns a node's line in [`FailedNodes`]. It has the container's ID, because another user, who has a separate list, may replace
/// the node with one that works.
fn line(node: &str, state: &HostState) -> String {
    let status = state.statuses.iter().find(|status| status.is_own && status.node == node);
    format!("{node} {}", status.map_or("", |status| &status.container_id))
}
