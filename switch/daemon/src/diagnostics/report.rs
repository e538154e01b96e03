//! Combines the findings of several nodes into the report of `doctor` or `verify`.

use vswitch_proto::api::{Diagnosis, Finding, Severity};
use vswitch_proto::id::Name;

use crate::shared::Daemon;
use vswitch_consensus::observer::Unobserved;
use vswitch_consensus::service::{CLOCK_IS_WRONG, ClusterError, IS_SILENT};

/// Maximum number of findings reported per node.
pub const FINDINGS_MAX: usize = 100;

/// Returns the problems and warnings that concern the cluster as a whole.
pub async fn of_cluster(daemon: &Daemon) -> Vec<Finding> {
    let finding = |severity| move |message| Finding { node: None, severity, message };
    match daemon.cluster.health().await {
        Ok(health) => {
            let problems = health.problems.into_iter().map(finding(Severity::Error));
            problems.chain(health.warnings.into_iter().map(finding(Severity::Warning))).collect()
        }
        Err(ClusterError::NotInACluster) => Vec::new(),
        Err(error) => vec![finding(Severity::Error)(error.to_string())],
    }
}

/// Adds another node's findings, or the reason why that node was not checked.
pub fn add_answer(all: &mut Diagnosis, name: &Name, answer: Result<Diagnosis, Unobserved>) {
    match answer {
        Ok(told) => {
            all.nodes.push(name.clone());
            let own = |finding| Finding { node: Some(name.clone()), ..finding };
            all.findings.extend(told.findings.into_iter().take(FINDINGS_MAX).map(own));
            all.unseen.extend(told.unseen.into_iter().take(FINDINGS_MAX));
        }
        Err(Unobserved::Older(_)) => all
            .unseen
            .push(format!("node {name} was not checked: it runs an older version, or has only just started")),
        Err(Unobserved::Silent(_)) => all.unseen.push(format!("node {name}{NO_ANSWER}")),
    }
}

/// Suffix of the message about a node that did not reply. The message does not say that the node is down, since other nodes may
/// still reach it.
pub const NO_ANSWER: &str = " was not checked: it is busy or unreachable; try again in a few seconds";

/// Returns whether the cluster health finding `known` explains `line`, a message that a node did not reply. It does if it says
/// that the same node is unresponsive or has a wrong clock.
pub fn explains(known: &Finding, line: &str) -> bool {
    let node = line.strip_suffix(NO_ANSWER);
    let reason = node.and_then(|node| known.message.strip_prefix(node));
    reason.is_some_and(|reason| reason.starts_with(IS_SILENT) || reason.starts_with(CLOCK_IS_WRONG))
}

/// Adds cluster health findings, and removes the "not checked" lines that they explain.
pub fn add_known(all: &mut Diagnosis, known: Vec<Finding>) {
    all.unseen.retain(|line| !known.iter().any(|known| explains(known, line)));
    all.findings.extend(known);
}

/// Sorts the diagnosis by node name and replaces control characters, so that text from other nodes cannot control the user's
/// terminal.
pub fn finish(all: &mut Diagnosis) {
    all.nodes.sort();
    all.findings.sort_by(|one, other| one.node.cmp(&other.node));
    let messages = all.findings.iter_mut().map(|finding| &mut finding.message);
    messages.chain(&mut all.unseen).for_each(|line| *line = line.replace(char::is_control, " "));
}

#[cfg(test)]
mod tests {
    use vswitch_proto::id::NodeId;

    use super::*;

    #[test]
    fn a_node_speaks_for_itself_and_controls_no_terminal() {
        let name = |name: &str| name.parse::<Name>().unwrap();
        let finding =
            |node| Finding { node: Some(node), severity: Severity::Error, message: "\u{1b}[2J".into() };
        let told =
            Diagnosis { findings: vec![finding(name("other")); FINDINGS_MAX + 1], ..Diagnosis::default() };
        let mut all = Diagnosis::default();
        add_answer(&mut all, &name("one"), Ok(told));
        finish(&mut all);
        assert_eq!((all.nodes, all.findings.len()), (vec![name("one")], FINDINGS_MAX));
        assert_eq!((&all.findings[0].node, all.findings[0].message.as_str()), (&Some(name("one")), " [2J"));
    }

    #[test]
    fn a_node_of_an_earlier_version_is_no_fault() {
        let (mut all, name) = (Diagnosis::default(), "one".parse().unwrap());
        add_answer(&mut all, &name, Err(Unobserved::Older(NodeId(1))));
        assert!(all.findings.is_empty() && all.unseen[0].contains("node one was not checked"), "{all:?}");
    }

    #[test]
    fn only_the_cluster_says_that_a_node_is_down() {
        let mut all = Diagnosis::default();
        for name in ["one", "one2"] {
            add_answer(&mut all, &name.parse().unwrap(), Err(Unobserved::Silent("it is late".into())));
        }
        assert!(all.findings.is_empty() && all.unseen[0].starts_with("node one was not checked"), "{all:?}");
        let down = "node one does not answer: start it again".to_owned();
        add_known(&mut all, vec![Finding { node: None, severity: Severity::Error, message: down }]);
        assert_eq!((all.findings.len(), all.unseen.len()), (1, 1), "{all:?}");
        assert!(all.unseen[0].starts_with("node one2 was not checked"), "{all:?}");
    }
}
