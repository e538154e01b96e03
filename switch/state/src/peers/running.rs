//! The timer for the checks of whether a peer is running, while VXLAN does not reach it.

use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(30);
/// Delay before the first unanswered check is repeated.
const REPEAT_DELAY: Duration = Duration::from_secs(2);
/// Number of unanswered checks in a row after which the peer counts as off. One lost call must not interrupt an alert.
const FAILURES_MAX: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct RunningCheck {
    sent_at: Option<Instant>,
    is_pending: bool,
    failures: u32,
}

impl RunningCheck {
    pub(super) fn observe(&mut self, has_answered: bool) {
        self.is_pending = false;
        self.failures = if has_answered { 0 } else { self.failures.saturating_add(1) };
    }

    pub(super) fn is_peer_off(&self) -> bool {
        self.failures >= FAILURES_MAX
    }

    /// Returns whether to start a check. The first one is due as soon as it is wanted.
    pub(super) fn poll(&mut self, now: Instant, is_wanted: bool) -> bool {
        if !is_wanted {
            self.sent_at = None;
            self.failures = 0;
            return false;
        }

        let delay = if self.failures > 0 && !self.is_peer_off() { REPEAT_DELAY } else { INTERVAL };
        if self.is_pending || self.sent_at.is_some_and(|at| now < at + delay) {
            return false;
        }

        self.sent_at = Some(now);
        self.is_pending = true;
        true
    }
}
