//! The faults that the components of this node report, in one map from a [`Source`] to its current fault.
//!
//! The component that detects a fault sets it, and clears it once it is resolved. Each source has at most one fault, which limits the
//! size of the map. The daemon builds its list of faults from the map, and some of them also appear in `node ls` and `cluster health`
//! on every node.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Mutex;

use vswitch_proto::api::{Problem, ProblemArea, Severity};

use crate::lock;

/// A check that can find a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// The main check of an area.
    Area(ProblemArea),
    /// This node is behind a NAT, and the probes of its tunnels fail. This fault hides that of the area `Underlay`.
    TunnelsBehindNat,
    /// An encrypted path is lost, but nothing on this node needs it yet. A fault of the area `Encryption` hides this one.
    UnneededPath,
    /// Some replicas get no clients.
    WithheldReplicas,
    /// A published port bypasses the firewall chain `DOCKER-USER`.
    DockerUser,
    /// The link through which containers reach the host cannot be created or restored.
    HostLink,
    /// The last write to the local store has failed.
    Store,
    /// The cluster of `--cluster-store` has refused this node.
    JoinRefusal,
    /// A damaged file keeps this node out of its cluster.
    DamagedFile,
    /// The member's start count is not on disk yet. It has no transport until then.
    StartCount,
    /// The member needs to continue as a node behind NAT, but cannot.
    NatFlag,
    /// The last attempt to renew the member's expired certificate has failed.
    Renewal,
}

impl Source {
    /// The sources whose faults end when the cluster member stops.
    pub(crate) const OF_MEMBER: [Source; 3] = [Source::StartCount, Source::NatFlag, Source::Renewal];

    /// Returns the area under which [`Problems::list`] has this source's fault, if it does.
    fn area(self) -> Option<ProblemArea> {
        match self {
            Source::Area(area) => Some(area),
            Source::TunnelsBehindNat => Some(ProblemArea::Underlay),
            Source::UnneededPath => Some(ProblemArea::Encryption),
            // Older nodes could not decode a new area.
            Source::WithheldReplicas => Some(ProblemArea::Ports),
            Source::DockerUser | Source::Store | Source::JoinRefusal | Source::DamagedFile => None,
            Source::HostLink => None,
            // The member reports these together with the problems that it derives from its state.
            Source::StartCount | Source::NatFlag | Source::Renewal => None,
        }
    }
}

impl From<ProblemArea> for Source {
    fn from(area: ProblemArea) -> Source {
        Source::Area(area)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub severity: Severity,
    pub message: String,
}

#[derive(Debug, Default)]
pub struct Problems(Mutex<BTreeMap<Source, Fault>>);

impl Problems {
    /// Sets the current fault of a source, or clears it if `fault` is `None`. Returns whether anything changed.
    pub fn set(&self, source: impl Into<Source>, fault: Option<(Severity, String)>) -> bool {
        let Some((severity, message)) = fault else { return self.clear(source) };
        let fault = Fault { severity, message };
        lock(&self.0).insert(source.into(), fault.clone()) != Some(fault)
    }

    /// Clears the fault of a source. Returns whether it had one.
    pub fn clear(&self, source: impl Into<Source>) -> bool {
        lock(&self.0).remove(&source.into()).is_some()
    }

    /// Sets or clears an error, like [`Problems::set`].
    pub fn set_error(&self, source: Source, message: Option<String>) -> bool {
        self.set(source, message.map(|message| (Severity::Error, message)))
    }

    /// Sets or clears a warning, like [`Problems::set`].
    pub fn set_warning(&self, source: Source, message: Option<String>) -> bool {
        self.set(source, message.map(|message| (Severity::Warning, message)))
    }

    pub fn set_withheld_replicas(&self, message: Option<String>) {
        self.set_warning(Source::WithheldReplicas, message);
    }

    pub fn has(&self, source: impl Into<Source>) -> bool {
        lock(&self.0).contains_key(&source.into())
    }

    pub fn message(&self, source: Source) -> Option<String> {
        lock(&self.0).get(&source).map(|fault| fault.message.clone())
    }

    /// Returns the faults that no other fault hides, beginning with those of the areas.
    pub fn all(&self) -> BTreeMap<Source, Fault> {
        let mut faults = lock(&self.0).clone();
        if let Some(fault) = faults.remove(&Source::TunnelsBehindNat) {
            faults.insert(Source::Area(ProblemArea::Underlay), fault);
        }
        if let Some(fault) = faults.remove(&Source::UnneededPath) {
            faults.entry(Source::Area(ProblemArea::Encryption)).or_insert(fault);
        }
        faults
    }

    /// Returns the problems that this node reports to the others, apart from those of its member.
    pub fn list(&self) -> Vec<Problem> {
        let problem = |(source, Fault { severity, message })| {
            Some(Problem { area: Source::area(source)?, kind: None, severity, message })
        };
        self.all().into_iter().filter_map(problem).collect()
    }

    /// Returns the messages of all problems that block incoming overlay traffic on this node.
    pub fn of_overlays(&self) -> Vec<String> {
        let concerns = |problem: &Problem| {
            problem.severity == Severity::Error
                && matches!(
                    problem.area,
                    ProblemArea::Tunnels | ProblemArea::Underlay | ProblemArea::Encryption
                )
        };
        let errors = self.list().into_iter().filter(concerns).map(|problem| problem.message);

        // The container that is being connected may be the first to need this path.
        errors.chain(self.message(Source::UnneededPath)).collect()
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

    #[test]
    fn other_nodes_get_one_problem_for_each_area_and_then_the_replicas() {
        let problems = Problems::default();
        problems.set_warning(Source::WithheldReplicas, Some("replicas".into()));
        problems.set_warning(Source::DockerUser, Some("local".into()));
        problems.set(ProblemArea::Lan, Some((Severity::Error, "lan".into())));
        problems.set(ProblemArea::Underlay, Some((Severity::Warning, "small".into())));
        problems.set_error(Source::TunnelsBehindNat, Some("nat".into()));
        let messages = || Vec::from_iter(problems.list().into_iter().map(|problem| problem.message));
        assert_eq!(messages(), ["nat", "lan", "replicas"]);

        assert!(problems.clear(Source::TunnelsBehindNat));
        assert_eq!(messages(), ["small", "lan", "replicas"]);
    }
}
