//! The retransmission timer (RFC 6298). It is lazy: the connection's state is examined only once the deadline has passed.

use std::time::{Duration, Instant};

use super::segment::Seq;

/// Initial timeout, used until the round-trip time has been measured.
const TIMEOUT_FIRST: Duration = Duration::from_secs(1);

/// Minimum timeout, the same as in Linux. Containers may delay ACKs by 40 ms or more.
const TIMEOUT_MIN: Duration = Duration::from_millis(200);

const TIMEOUT_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Default)]
pub(super) struct RetransmissionTimer {
    pub(super) deadline: Option<Instant>,
    /// Smoothed round-trip time in microseconds, or 0 before the first measurement.
    round_trip: u32,
    /// Variation of the round-trip time in microseconds, or 0 before the first measurement.
    variation: u32,
    /// The sequence number being timed, and when it was sent. Retransmitted data is never timed (Karn's algorithm).
    timed: Option<(Seq, Instant)>,
    doublings: u8,
    /// Number of timeouts since the last packet from the container.
    pub(super) timeouts: u8,
}

impl RetransmissionTimer {
    fn timeout(&self) -> Duration {
        let estimate = match self.round_trip {
            0 => TIMEOUT_FIRST,
            round_trip => Duration::from_micros(u64::from(round_trip) + 4 * u64::from(self.variation)),
        };
        (estimate.max(TIMEOUT_MIN) * (1 << self.doublings.min(9))).min(TIMEOUT_MAX)
    }

    /// Records that data up to `end` was sent. `is_new` is false for a retransmission.
    pub(super) fn sent(&mut self, end: Seq, is_new: bool, now: Instant) {
        if is_new && self.timed.is_none() {
            self.timed = Some((end, now));
        }
        self.start(now);
    }

    /// Starts the timer if it is not already running.
    pub(super) fn start(&mut self, now: Instant) {
        if self.deadline.is_none() {
            self.deadline = Some(now + self.timeout());
        }
    }

    /// Records that new data was acknowledged. `is_all` means that no data remains in flight.
    pub(super) fn acknowledged(&mut self, ack: Seq, is_all: bool, now: Instant) {
        if let Some((seq, sent_at)) = self.timed
            && !seq.is_after(ack)
        {
            self.timed = None;
            self.measure(now.saturating_duration_since(sent_at));
        }
        self.restart(is_all, now);
    }

    /// Resets the backoff and restarts the timer, or stops the timer if `is_idle` is true.
    pub(super) fn restart(&mut self, is_idle: bool, now: Instant) {
        self.doublings = 0;
        self.deadline = (!is_idle).then(|| now + self.timeout());
    }

    pub(super) fn packet_received(&mut self) {
        self.timeouts = 0;
    }

    /// Returns whether the timer has expired, and if so, restarts it with twice the timeout.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let has_expired = self.deadline.is_some_and(|deadline| deadline <= now);
        if has_expired {
            self.timed = None;
            self.doublings = self.doublings.saturating_add(1);
            self.timeouts = self.timeouts.saturating_add(1);
            self.deadline = Some(now + self.timeout());
        }
        has_expired
    }

    /// Cancels the round-trip measurement, because the timed data is being retransmitted.
    pub(super) fn repeat(&mut self) {
        self.timed = None;
    }

    fn measure(&mut self, round_trip: Duration) {
        let measured = u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX / 8).clamp(1, u32::MAX / 8);
        if self.round_trip == 0 {
            (self.round_trip, self.variation) = (measured, measured / 2);
        } else {
            self.variation = (3 * self.variation + self.round_trip.abs_diff(measured)) / 4;
            self.round_trip = (7 * self.round_trip + measured) / 8;
        }
    }
}
