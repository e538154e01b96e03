//! The timer for the VXLAN echo requests to one peer.

use std::time::{Duration, Instant};

/// Delay before an unanswered request is repeated. It is a little shorter than the interval between polls.
const REPEAT_DELAY: Duration = Duration::from_millis(450);
/// Number of unanswered requests after which a peer is silent. Unlike a timeout, a count does not run out while this node is paused.
const UNANSWERED_MAX: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct VxlanProbe {
    sent_at: Option<Instant>,
    /// Number of requests since the latest reply.
    unanswered: u32,
    /// The value of `unanswered` when the silent peer turned out to be running.
    running_from: Option<u32>,
    pub(super) answered_at: Option<Instant>,
}

impl VxlanProbe {
    pub(super) fn silent() -> VxlanProbe {
        VxlanProbe { unanswered: UNANSWERED_MAX + 1, ..VxlanProbe::default() }
    }

    pub(super) fn is_silent(&self) -> bool {
        self.unanswered > UNANSWERED_MAX
    }

    /// Whether a request had to be repeated.
    pub(super) fn is_late(&self) -> bool {
        self.unanswered > 1
    }

    /// Whether the peer has stayed silent although it is running.
    pub(super) fn is_blocked(&self) -> bool {
        self.running_from.is_some_and(|from| self.unanswered - from > UNANSWERED_MAX)
    }

    /// Whether a series of requests is under way.
    pub(super) fn is_undecided(&self) -> bool {
        if self.running_from.is_some() {
            !self.is_blocked()
        } else {
            self.unanswered > 0 && !self.is_silent()
        }
    }

    /// Notes whether the peer is running. A silent peer may have been asleep until now, so it gets another series of requests.
    pub(super) fn observe_running(&mut self, is_running: bool) {
        if !is_running {
            self.running_from = None;
        } else if self.is_silent() {
            self.running_from.get_or_insert(self.unanswered);
        }
    }

    pub(super) fn observe_reply(&mut self, now: Instant) {
        self.unanswered = 0;
        self.running_from = None;
        self.answered_at = Some(now);
    }

    /// Makes the next request due at once.
    pub(super) fn hurry(&mut self) {
        self.sent_at = None;
    }

    /// Returns whether to send a request. `interval` is the time between checks, or `None` if none are needed.
    pub(super) fn poll(&mut self, now: Instant, interval: Option<Duration>) -> bool {
        let delay = if self.is_undecided() { Some(REPEAT_DELAY) } else { interval };
        let Some(delay) = delay else { return false };
        if self.sent_at.is_some_and(|at| now < at + delay) {
            return false;
        }

        self.sent_at = Some(now);
        self.unanswered = self.unanswered.saturating_add(1);
        true
    }
}
