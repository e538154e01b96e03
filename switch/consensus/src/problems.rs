//! Current problems of this node. They appear in the API, in `node ls` and `cluster health` on every node, and in warnings about
//! changes that will not work.
//!
//! The component that detects a problem sets it, and clears it once it is resolved. Each [`ProblemArea`] holds at most one
//! problem, apart from the warning about replicas, which limits the size of the list.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Mutex;

use vswitch_proto::api::{Problem, ProblemArea, Severity};

use crate::lock;

#[derive(Debug, Default)]
pub struct Problems {
    by_area: Mutex<BTreeMap<ProblemArea, Problem>>,
    replicas: Mutex<Option<Problem>>,
}

impl Problems {
    /// Sets the current problem for one area of this node, such as its tunnels, or clears it if `problem` is `None`. Returns
    /// whether anything changed.
    pub fn set(&self, area: ProblemArea, problem: Option<(Severity, String)>) -> bool {
        let mut problems = lock(&self.by_area);
        let now = problem.map(|(severity, message)| Problem { area, severity, message });
        let before = match &now {
            Some(problem) => problems.insert(area, problem.clone()),
            None => problems.remove(&area),
        };
        before != now
    }

    /// Sets or clears the warning about replicas that get no clients. It has no area of its own, because older nodes could not decode one.
    pub fn set_withheld_replicas(&self, message: Option<String>) {
        *lock(&self.replicas) =
            message.map(|message| Problem { area: ProblemArea::Ports, severity: Severity::Warning, message });
    }

    pub fn withheld_replicas(&self) -> Option<Problem> {
        lock(&self.replicas).clone()
    }

    /// Returns the problem of each area that has one.
    pub fn of_areas(&self) -> Vec<Problem> {
        lock(&self.by_area).values().cloned().collect()
    }

    /// Returns the problems that this node reports to the others.
    pub fn list(&self) -> Vec<Problem> {
        let mut problems = self.of_areas();
        problems.extend(self.withheld_replicas());
        problems
    }

    /// Returns the messages of all problems that block incoming overlay traffic on this node.
    pub fn of_overlays(&self) -> Vec<String> {
        let concerns = |problem: &&Problem| {
            problem.severity == Severity::Error
                && matches!(
                    problem.area,
                    ProblemArea::Tunnels | ProblemArea::Underlay | ProblemArea::Encryption
                )
        };
        lock(&self.by_area).values().filter(concerns).map(|problem| problem.message.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn area_has_its_latest_problem_until_it_is_cleared() {
        let problems = Problems::default();
        problems.set(ProblemArea::Workers, Some((Severity::Error, "worker".into())));
        problems.set(ProblemArea::Tunnels, Some((Severity::Error, "old".into())));
        problems.set(ProblemArea::Tunnels, Some((Severity::Error, "new".into())));
        problems.set(ProblemArea::Underlay, Some((Severity::Warning, "small".into())));
        let messages: Vec<_> = problems.list().into_iter().map(|problem| problem.message).collect();
        assert_eq!(messages, ["new", "small", "worker"]);
        assert_eq!(problems.of_overlays(), ["new"]);
        assert!(problems.set(ProblemArea::Tunnels, None) && !problems.set(ProblemArea::Tunnels, None));
        assert_eq!(problems.of_overlays(), [""; 0]);
    }
}
