//! A timer with exponential backoff.

use std::time::{Duration, Instant};

const FIRST_DELAY: Duration = Duration::from_millis(50);
const DELAY_MAX: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Copy)]
pub(super) struct Backoff {
    /// Time of the latest attempt.
    since: Instant,
    delay: Duration,
}

impl Backoff {
    pub(super) fn starting_at(due: Instant) -> Backoff {
        Backoff { since: due, delay: Duration::ZERO }
    }

    /// Returns the time of the next attempt. The caller gives the limit here, so that a lower limit takes effect at once.
    pub(super) fn due(&self, delay_max: Duration) -> Instant {
        self.since + self.delay.min(delay_max)
    }

    /// Records an attempt, and doubles the delay.
    pub(super) fn postpone(&mut self, now: Instant) {
        self.postpone_at_least(now, FIRST_DELAY);
    }

    pub(super) fn postpone_at_least(&mut self, now: Instant, delay_min: Duration) {
        (self.since, self.delay) = (now, (self.delay * 2).clamp(delay_min, DELAY_MAX));
    }
}
