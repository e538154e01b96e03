//! Congestion control toward a container: slow start, CUBIC (RFC 9438) and pacing. Windows are counted in segments.
//!
//! On a short path ([`RoundTrip::long_path`]), there is usually no bottleneck. Only the container's receive window then limits
//! sending until a packet is lost, and nothing is paced.

use std::time::{Duration, Instant};

use super::retransmission::RoundTrip;

/// Initial window (RFC 6928). This many segments may also be in flight without pacing.
const WINDOW_INITIAL: f64 = 10.0;

/// Maximum window, in bytes.
const WINDOW_BYTES_MAX: u32 = 1 << 24;

/// The constants of CUBIC (RFC 9438 section 4.1.1).
const BETA: f64 = 0.7;
const C: f64 = 0.4;
const ALPHA: f64 = 3.0 * (1.0 - BETA) / (1.0 + BETA);

/// Window from which slow start reacts to a growing round trip.
const HYSTART_WINDOW_MIN: f64 = 16.0;

/// Transmission time of one paced frame.
const FRAME_TIME: Duration = Duration::from_millis(1);

/// Maximum delay of the worker's timer that the pacer makes up for with a burst.
const PACING_CREDIT: Duration = Duration::from_millis(4);

#[derive(Debug, Clone)]
pub(super) struct Congestion {
    window: f64,
    /// The slow start threshold, which is infinite until the first loss.
    threshold: f64,
    /// The window around which CUBIC grows slowly (W_max).
    plateau: f64,
    epoch: Option<Epoch>,
    /// Time at which the pacer releases the next frame.
    release_at: Option<Instant>,
}

/// A period of congestion avoidance.
#[derive(Debug, Clone)]
struct Epoch {
    start: Instant,
    /// Seconds from the start until the window reaches the plateau (K).
    plateau_after: f64,
    /// The window that Reno would have (W_est).
    reno: f64,
}

impl Congestion {
    pub(super) fn new() -> Congestion {
        Congestion {
            window: WINDOW_INITIAL,
            threshold: f64::INFINITY,
            plateau: 0.0,
            epoch: None,
            release_at: None,
        }
    }

    fn is_unlimited(&self, round_trip: &RoundTrip) -> bool {
        self.threshold.is_infinite() && round_trip.is_short_path()
    }

    pub(super) fn window_bytes(&self, mss: u16, round_trip: &RoundTrip) -> u32 {
        let bytes =
            if self.is_unlimited(round_trip) { u32::MAX } else { (self.window * f64::from(mss)) as u32 };
        bytes.min(WINDOW_BYTES_MAX)
    }

    pub(super) fn is_in_slow_start(&self) -> bool {
        self.window < self.threshold
    }

    /// Grows the window after `delivered` of `outstanding` segments have arrived.
    pub(super) fn grow(&mut self, delivered: f64, outstanding: f64, round_trip: &RoundTrip, now: Instant) {
        if 2.0 * outstanding < self.window {
            // The window is not in use, so the ACK does not show that the path could carry more.
            self.epoch = None;
            return;
        }

        if self.is_in_slow_start() {
            // Once a queue builds up, grow at a quarter of the speed, as HyStart++ does (RFC 9406), so that less data is lost.
            let is_cautious = self.window >= HYSTART_WINDOW_MIN && round_trip.is_growing();
            self.window = (self.window + delivered / if is_cautious { 4.0 } else { 1.0 }).min(self.threshold);
            return;
        }

        if self.epoch.is_none() {
            self.plateau = self.plateau.max(self.window);
        }
        let window = self.window;
        let plateau = self.plateau;
        let new = || Epoch { start: now, plateau_after: ((plateau - window) / C).cbrt(), reno: window };
        let epoch = self.epoch.get_or_insert_with(new);

        let seconds = (now.saturating_duration_since(epoch.start) + round_trip.smoothed()).as_secs_f64();
        let target = (plateau + C * (seconds - epoch.plateau_after).powi(3)).clamp(window, 1.5 * window);
        let share = (delivered / window).min(1.0);
        epoch.reno += share * if epoch.reno < plateau { ALPHA } else { 1.0 };
        self.window = (window + (target - window) * share).max(epoch.reno);
    }

    /// Reduces the window after a loss, while `outstanding` segments were unacknowledged.
    pub(super) fn reduce(&mut self, outstanding: f64, round_trip: &RoundTrip) {
        let used = if self.is_unlimited(round_trip) { outstanding } else { self.window.min(outstanding) };
        // A loss below the last plateau suggests a new competing flow, so leave it more room (fast convergence).
        self.plateau = if used < self.plateau { used * (1.0 + BETA) / 2.0 } else { used };
        self.threshold = (used * BETA).max(2.0);
        (self.window, self.epoch) = (self.threshold, None);
    }

    /// Returns to slow start after a retransmission timeout.
    pub(super) fn restart(&mut self) {
        (self.window, self.epoch) = (1.0, None);
    }

    /// Returns the pacing rate in segments per second, or `None` if the path is short.
    fn rate(&self, round_trip: &RoundTrip) -> Option<f64> {
        // These are the factors of Linux (`tcp_pacing_ss_ratio` and `tcp_pacing_ca_ratio`).
        let gain = if 2.0 * self.window < self.threshold { 2.0 } else { 1.2 };
        round_trip.long_path().map(|_| gain * self.window / round_trip.smoothed().as_secs_f64())
    }

    /// Returns the maximum number of segments in the next frame.
    ///
    /// # Errors
    /// The time until which the frame must wait.
    pub(super) fn pace(&self, in_flight: f64, round_trip: &RoundTrip, now: Instant) -> Result<u32, Instant> {
        let Some(rate) = self.rate(round_trip) else { return Ok(u32::MAX) };
        let unpaced = (WINDOW_INITIAL - in_flight) as u32;
        match self.release_at {
            Some(release_at) if release_at > now && unpaced == 0 => Err(release_at),
            _ => Ok(((rate * FRAME_TIME.as_secs_f64()) as u32).max(unpaced).max(2)),
        }
    }

    /// Records that a frame was sent while `in_flight` segments were in flight.
    pub(super) fn sent(&mut self, segments: f64, in_flight: f64, round_trip: &RoundTrip, now: Instant) {
        let Some(rate) = self.rate(round_trip) else { return };
        let earliest = now.checked_sub(PACING_CREDIT).unwrap_or(now);
        self.release_at = Some(match self.release_at {
            Some(at) if in_flight >= WINDOW_INITIAL => {
                at.max(earliest) + Duration::from_secs_f64(segments / rate)
            }
            _ => now,
        });
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests need some instant to start from")]
mod tests {
    use super::*;

    fn round_trip(milliseconds: u64) -> RoundTrip {
        let mut round_trip = RoundTrip::default();
        round_trip.measure(Duration::from_millis(milliseconds));
        round_trip
    }

    #[test]
    fn a_short_path_has_no_limit_until_a_loss() {
        let (mut congestion, short) = (Congestion::new(), round_trip(1));
        assert_eq!(congestion.window_bytes(1000, &round_trip(30)), 10_000);
        assert_eq!(congestion.window_bytes(1000, &RoundTrip::default()), 10_000);
        assert_eq!(congestion.window_bytes(1000, &short), WINDOW_BYTES_MAX);
        congestion.reduce(500.0, &short);
        assert_eq!(congestion.window_bytes(1000, &short), 350_000);
    }

    #[test]
    fn the_window_follows_the_cubic_curve() {
        let (mut congestion, path) = (Congestion { window: 1000.0, ..Congestion::new() }, round_trip(100));
        congestion.reduce(1000.0, &path);
        let start = Instant::now();
        for round in 0..150 {
            let window = congestion.window;
            congestion.grow(window, window, &path, start + round * path.smoothed());
            // RFC 9438 figure 1, where K is the cube root of 300 / 0.4.
            let expected = 1000.0 + 0.4 * (f64::from(round + 1) / 10.0 - 9.0856).powi(3);
            assert!((congestion.window - expected).abs() < 0.1, "{} in round {round}", congestion.window);
        }
    }
}
