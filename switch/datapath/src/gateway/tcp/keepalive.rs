//! Keepalive probes to a container on another node.
//!
//! When vswitchd restarts on that node, it forgets which node accepted the client, and resets the container's side of the
//! connection. A client that only receives would wait forever. A probe restores the return path, and the container answers it with
//! an ACK or a reset. Unanswered probes do not end the connection, because the node may only be unreachable for a while.

use std::time::{Duration, Instant};

/// Idle time before the first probe. Each later pause equals the idle time so far.
const PAUSE_MIN: Duration = Duration::from_secs(3);
const PAUSE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Default)]
pub(super) struct Keepalive {
    /// Time of the last probe.
    pub(super) probed_at: Option<Instant>,
}

impl Keepalive {
    /// Returns the time of the next probe for a connection that has been idle since `active_at`.
    pub(super) fn deadline(&self, active_at: Instant) -> Instant {
        let last = self.probed_at.map_or(active_at, |probed_at| probed_at.max(active_at));
        last + last.duration_since(active_at).clamp(PAUSE_MIN, PAUSE_MAX)
    }

    /// Returns whether a probe was sent since `active_at`.
    pub(super) fn is_probing(&self, active_at: Instant) -> bool {
        self.probed_at.is_some_and(|probed_at| probed_at > active_at)
    }
}
