//! The queries that ask one peer about its replicas, over the control connection.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use vswitch_proto::id::EndpointId;

/// Number of unanswered queries in a row after which the control path is lost.
const FAILURES_MAX: u32 = 2;
/// Delay before the first unanswered query is repeated.
const REPEAT_DELAY: Duration = Duration::from_secs(2);
/// Time after which the last answer of a peer that does not answer is forgotten. Its containers may have recovered.
const ANSWER_LIFETIME: Duration = Duration::from_secs(45);

/// A node's report about its own replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaStatus {
    /// The leases at which there is no container.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub gone: BTreeSet<EndpointId>,
    /// The leases whose containers have a health check that is not passing.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unhealthy: BTreeSet<EndpointId>,
}

/// A node's answer to an [`Action::Query`](super::Action::Query).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Answer {
    pub replicas: ReplicaStatus,
    /// Whether the node returns VXLAN echo requests. One that has just started may not.
    pub returns_echoes: bool,
    /// Whether the node has no VXLAN port, because it requires encryption or cannot open the port.
    pub lacks_vxlan: bool,
}

#[derive(Debug, Default)]
pub(super) struct Queries {
    sent_at: Option<Instant>,
    /// The services that the peer had when the running query was sent.
    running: Option<BTreeSet<EndpointId>>,
    /// Whether a query is due, whatever the timer says.
    pub(super) is_needed: bool,
    failures: u32,
    pub(super) answered_at: Option<Instant>,
    pub(super) replicas: ReplicaStatus,
    /// The services that a finished query has covered.
    pub(super) covered: BTreeSet<EndpointId>,
}

impl Queries {
    pub(super) fn lost() -> Queries {
        Queries { failures: FAILURES_MAX, ..Queries::default() }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.failures >= FAILURES_MAX
    }

    /// Whether no query is running or waiting to be sent.
    pub(super) fn is_settled(&self) -> bool {
        self.running.is_none() && !self.is_needed
    }

    pub(super) fn observe(&mut self, now: Instant, answer: Option<ReplicaStatus>) {
        self.covered.extend(self.running.take().unwrap_or_default());

        let Some(replicas) = answer else {
            self.failures = self.failures.saturating_add(1);
            if self.is_lost() && self.answered_at.is_some_and(|at| now >= at + ANSWER_LIFETIME) {
                self.replicas = ReplicaStatus::default();
            }
            return;
        };

        self.failures = 0;
        self.answered_at = Some(now);
        self.replicas = replicas;
    }

    /// Returns whether to send a query. `interval` is the time between queries, or `None` if none are needed.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        interval: Option<Duration>,
        services: &BTreeSet<EndpointId>,
    ) -> bool {
        let is_undecided = self.failures > 0 && !self.is_lost();
        let delay = if is_undecided { Some(REPEAT_DELAY) } else { interval };
        let is_due = delay.is_some_and(|delay| self.sent_at.is_none_or(|at| now >= at + delay));
        if self.running.is_some() || !(is_due || self.is_needed) {
            return false;
        }

        self.sent_at = Some(now);
        self.running = Some(services.clone());
        self.is_needed = false;
        true
    }
}
