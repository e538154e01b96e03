//! Combines the findings of several nodes into the report of `doctor` or `verify`.

use vswitch_proto::api::{Diagnosis, Finding, Node, Severity};
use vswitch_proto::id::Name;

use crate::shared::Daemon;
use vswitch_consensus::observer::Unobserved;
use vswitch_consensus::service::{ClusterError, HealthProblem};

/// Maximum number of findings reported per node.
pub const FINDINGS_MAX: usize = 100;

/// A [`Diagnosis`] that is still being collected.
#[derive(Debug, Default)]
pub struct Report {
    pub nodes: Vec<Name>,
    pub findings: Vec<Finding>,
    pub unseen: Vec<Unseen>,
}

/// The reason why a part of the cluster was not checked.
#[derive(Debug, PartialEq, Eq)]
pub enum Unseen {
    /// A node did not reply to this node. It need not be down, since other nodes may still reach it.
    NoAnswer(Name),
    Other(String),
}

/// A problem or a warning from `cluster health`.
pub struct HealthFinding {
    finding: Finding,
    /// The node that the finding reports as unreachable.
    unreachable: Option<Name>,
}

impl From<Diagnosis> for Report {
    fn from(Diagnosis { nodes, findings, unseen }: Diagnosis) -> Report {
        Report { nodes, findings, unseen: unseen.into_iter().map(Unseen::Other).collect() }
    }
}

impl Unseen {
    fn into_message(self) -> String {
        match self {
            Unseen::NoAnswer(node) => {
                format!("node {node} was not checked: it is busy or unreachable; try again in a few seconds")
            }
            Unseen::Other(message) => message,
        }
    }
}

impl HealthFinding {
    pub fn new(severity: Severity, message: String) -> HealthFinding {
        HealthFinding { finding: Finding { node: None, severity, message }, unreachable: None }
    }

    /// Returns whether this finding says why a node did not reply.
    pub fn explains(&self, unseen: &Unseen) -> bool {
        match unseen {
            Unseen::NoAnswer(node) => self.unreachable.as_ref() == Some(node),
            Unseen::Other(_) => false,
        }
    }
}

impl From<HealthProblem> for HealthFinding {
    fn from(problem: HealthProblem) -> HealthFinding {
        match problem {
            HealthProblem::Unreachable { node, message } => {
                HealthFinding { unreachable: Some(node), ..HealthFinding::new(Severity::Error, message) }
            }
            HealthProblem::Other(message) => HealthFinding::new(Severity::Error, message),
        }
    }
}

/// The result of `cluster health`, without its probes.
#[derive(Default)]
pub struct Health {
    /// The problems and warnings that concern the cluster as a whole.
    pub findings: Vec<HealthFinding>,
    /// The nodes, with the problems that they report about themselves.
    pub nodes: Vec<Node>,
}

pub async fn of_cluster(daemon: &Daemon) -> Health {
    match daemon.cluster.health_with_problems().await {
        Ok((health, problems)) => {
            let warnings =
                health.warnings.into_iter().map(|message| HealthFinding::new(Severity::Warning, message));
            let findings = problems.into_iter().map(HealthFinding::from).chain(warnings).collect();
            Health { findings, nodes: health.nodes }
        }
        // A damaged file is among this node's own faults.
        Err(ClusterError::NotInACluster | ClusterError::Damaged(_)) => Health::default(),
        Err(error) => Health {
            findings: vec![HealthFinding::new(Severity::Error, error.to_string())],
            nodes: Vec::new(),
        },
    }
}

/// Adds another node's findings, or the reason why that node was not checked.
pub fn add_answer(all: &mut Report, name: &Name, answer: Result<Diagnosis, Unobserved>) {
    match answer {
        Ok(told) => {
            all.nodes.push(name.clone());
            let own = |finding| Finding { node: Some(name.clone()), ..finding };
            all.findings.extend(told.findings.into_iter().take(FINDINGS_MAX).map(own));
            all.unseen.extend(told.unseen.into_iter().take(FINDINGS_MAX).map(Unseen::Other));
        }
        Err(Unobserved::Older(_)) => {
            let message =
                format!("node {name} was not checked: it runs an older version, or has only just started");
            all.unseen.push(Unseen::Other(message));
        }
        Err(Unobserved::Silent(_)) => all.unseen.push(Unseen::NoAnswer(name.clone())),
    }
}

/// Adds cluster health findings, and removes the "not checked" lines that they explain.
pub fn add_known(all: &mut Report, known: Vec<HealthFinding>) {
    all.unseen.retain(|unseen| !known.iter().any(|known| known.explains(unseen)));
    all.findings.extend(known.into_iter().map(|known| known.finding));
}

/// Sorts the diagnosis by node name and replaces control characters, so that text from other nodes cannot control the user's
/// terminal.
pub fn finish(Report { nodes, findings, unseen, .. }: Report) -> Diagnosis {
    let unseen = unseen.into_iter().map(Unseen::into_message).collect();
    let mut all = Diagnosis { nodes, findings, unseen };
    all.nodes.sort();
    all.findings.sort_by(|one, other| one.node.cmp(&other.node));

    let messages = all.findings.iter_mut().map(|finding| &mut finding.message);
    messages.chain(&mut all.unseen).for_each(|line| *line = line.replace(char::is_control, " "));
    all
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
        let mut all = Report::default();
        add_answer(&mut all, &name("one"), Ok(told));
        let all = finish(all);
        assert_eq!((all.nodes, all.findings.len()), (vec![name("one")], FINDINGS_MAX));
        assert_eq!((&all.findings[0].node, all.findings[0].message.as_str()), (&Some(name("one")), " [2J"));
    }

    #[test]
    fn a_node_of_an_earlier_version_is_no_fault() {
        let mut all = Report::default();
        let name = "one".parse().unwrap();
        add_answer(&mut all, &name, Err(Unobserved::Older(NodeId(1))));
        let all = finish(all);
        assert!(all.findings.is_empty() && all.unseen[0].contains("node one was not checked"), "{all:?}");
    }

    #[test]
    fn only_the_cluster_says_that_a_node_is_down() {
        let mut all = Report::default();
        for name in ["one", "one2"] {
            add_answer(&mut all, &name.parse().unwrap(), Err(Unobserved::Silent("it is late".into())));
        }
        assert!(
            all.findings.is_empty() && all.unseen[0] == Unseen::NoAnswer("one".parse().unwrap()),
            "{all:?}"
        );
        let down = "node one does not answer: start it again".to_owned();
        add_known(
            &mut all,
            vec![HealthProblem::Unreachable { node: "one".parse().unwrap(), message: down }.into()],
        );
        let all = finish(all);
        assert_eq!((all.findings.len(), all.unseen.len()), (1, 1), "{all:?}");
        assert!(all.unseen[0].starts_with("node one2 was not checked"), "{all:?}");
    }
}
