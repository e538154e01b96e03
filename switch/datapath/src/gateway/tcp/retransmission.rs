//! The round-trip estimate and the retransmission timer (RFC 6298). The timer is lazy: the connection's state is examined only
//! once the deadline has passed.

use std::time::{Duration, Instant};

/// Initial timeout, used until the round-trip time has been measured.
const TIMEOUT_FIRST: Duration = Duration::from_secs(1);

/// Minimum time by which the timeout exceeds the round trip, the same as in Linux. Containers may delay ACKs by 40 ms or more.
const MARGIN_MIN: Duration = Duration::from_millis(200);

const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Minimum round trip of a long path, such as an internet link or an impaired link.
const LONG_PATH_MIN: Duration = Duration::from_millis(2);

/// Round-trip times in microseconds. All are 0 before the first measurement.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RoundTrip {
    smoothed: u32,
    variation: u32,
    min: u32,
    latest: u32,
}

impl RoundTrip {
    pub(super) fn measure(&mut self, round_trip: Duration) {
        let measured = u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX / 8).clamp(1, u32::MAX / 8);
        if self.smoothed == 0 {
            (self.smoothed, self.variation, self.min) = (measured, measured / 2, measured);
        } else {
            self.variation = (3 * self.variation + self.smoothed.abs_diff(measured)) / 4;
            self.smoothed = (7 * self.smoothed + measured) / 8;
        }
        (self.min, self.latest) = (self.min.min(measured), measured);
    }

    pub(super) fn smoothed(&self) -> Duration {
        Duration::from_micros(self.smoothed.into())
    }

    pub(super) fn min(&self) -> Duration {
        Duration::from_micros(self.min.into())
    }

    /// Returns the shortest measured round trip, if the path is known to be long.
    pub(super) fn long_path(&self) -> Option<Duration> {
        Some(self.min()).filter(|min| *min >= LONG_PATH_MIN)
    }

    /// Returns whether the path is known to be short, as it is to a container on this host or on the same LAN.
    pub(super) fn is_short_path(&self) -> bool {
        self.min > 0 && self.long_path().is_none()
    }

    /// Returns whether the latest measurement shows a queue on the path (RFC 9406 section 4.2).
    pub(super) fn is_growing(&self) -> bool {
        self.latest - self.min >= (self.min / 8).clamp(4_000, 16_000)
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct RetransmissionTimer {
    pub(super) deadline: Option<Instant>,
    pub(super) round_trip: RoundTrip,
    doublings: u8,
    /// Number of timeouts since the last packet from the container.
    pub(super) timeouts: u8,
}

impl RetransmissionTimer {
    fn timeout(&self) -> Duration {
        let margin = Duration::from_micros(4 * u64::from(self.round_trip.variation)).max(MARGIN_MIN);
        let estimate =
            if self.round_trip.smoothed == 0 { TIMEOUT_FIRST } else { self.round_trip.smoothed() + margin };
        (estimate * (1 << self.doublings.min(9))).min(TIMEOUT_MAX)
    }

    /// Starts the timer if it is not already running.
    pub(super) fn start(&mut self, now: Instant) {
        if self.deadline.is_none() {
            self.restart(now);
        }
    }

    pub(super) fn restart(&mut self, now: Instant) {
        self.deadline = Some(now + self.timeout());
    }

    /// Records a round trip. Only a measurement ends the backoff, because the round trip may have outgrown the timeout (RFC 6298
    /// section 5).
    pub(super) fn measure(&mut self, round_trip: Duration) {
        self.round_trip.measure(round_trip);
        self.doublings = 0;
    }

    /// Stops the timer and resets the backoff.
    pub(super) fn reset(&mut self) {
        (self.deadline, self.doublings) = (None, 0);
    }

    pub(super) fn packet_received(&mut self) {
        self.timeouts = 0;
    }

    /// Returns whether the timer has expired, and if so, restarts it with twice the timeout.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let has_expired = self.deadline.is_some_and(|deadline| deadline <= now);
        if has_expired {
            self.doublings = self.doublings.saturating_add(1);
            self.timeouts = self.timeouts.saturating_add(1);
            self.restart(now);
        }
        has_expired
    }
}
