//! A timer with exponential backoff.

use std::time::{Duration, Instant};

const FIRST_DELAY: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy)]
pub(super) struct Backoff {
    /// Time of the next attempt.
    pub(super) due: Instant,
    delay: Duration,
}

impl Backoff {
    pub(super) fn starting_at(due: Instant) -> Backoff {
        Backoff { due, delay: FIRST_DELAY }
    }

    /// Schedules the next attempt, and doubles the delay for the attempt after it, up to `delay_max`.
    pub(super) fn postpone(&mut self, now: Instant, delay_max: Duration) {
        self.due = now + self.delay;
        self.delay = (self.delay * 2).min(delay_max);
    }
}
