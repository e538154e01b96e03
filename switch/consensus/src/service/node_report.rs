//! Parses the reports in which nodes list their problems.
//!
//! The protocol carries only a problem's area and text. This module alone derives a [`Cause`] from them. Released versions send and
//! look for the same phrases, so the phrases must not change.
#![forbid(unsafe_code)]

use vswitch_proto::api::{Problem, ProblemArea};

use crate::transport::wire::NodeReport;

/// The phrase in every message about [`Cause::LostChanges`].
pub(super) const RESTORED: &str = "because a voter's data directory was restored from a backup";
/// The phrase in every message about [`Cause::UnusableLog`].
const RAFT_LOG: &str = "Raft log";

/// A cause of a problem that other nodes act on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The cluster has [lost changes](super::lost_changes).
    LostChanges,
    /// The node cannot use its Raft log, for example because its disk is full.
    UnusableLog,
}

impl Cause {
    fn parse(problem: &Problem) -> Option<Cause> {
        if problem.message.contains(RESTORED) {
            return Some(Cause::LostChanges);
        }
        if problem.area == ProblemArea::Cluster && problem.message.contains(RAFT_LOG) {
            return Some(Cause::UnusableLog);
        }
        None
    }
}

/// A [`NodeReport`] of bounded size, with the causes of its problems.
pub(super) struct ParsedReport {
    pub at_ms: u64,
    pub problems: Vec<Problem>,
    causes: Vec<Cause>,
}

impl ParsedReport {
    pub fn new(report: NodeReport) -> ParsedReport {
        let NodeReport { at_ms, problems } = report.bounded();
        let causes = problems.iter().filter_map(Cause::parse).collect();
        ParsedReport { at_ms, problems, causes }
    }

    pub fn has(&self, cause: Cause) -> bool {
        self.causes.contains(&cause)
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::api::Severity;

    use super::*;
    use crate::{Failure, OpenError};

    fn cause(message: String) -> Option<Cause> {
        Cause::parse(&Problem { area: ProblemArea::Cluster, kind: None, severity: Severity::Error, message })
    }

    #[test]
    fn failures_of_the_log_are_recognized() {
        let full = Failure::Write(std::io::ErrorKind::StorageFull.into());
        let corrupt = Failure::Open(OpenError::Corrupt("journal".into()));
        assert_eq!(cause(full.to_string()), Some(Cause::UnusableLog));
        assert_eq!(cause(corrupt.to_string()), Some(Cause::UnusableLog));
        assert_eq!(cause(Failure::Panicked.to_string()), None);
    }

    #[test]
    fn lost_changes_of_a_released_version_are_recognized() {
        let message = "the cluster has lost changes that this node still has, because a voter's data directory was restored from a backup";
        assert_eq!(cause(message.into()), Some(Cause::LostChanges));
    }
}
