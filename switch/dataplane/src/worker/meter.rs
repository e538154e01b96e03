//! Rate limits for a port, one per direction.
//!
//! Frames above the limit are dropped, which causes TCP to slow down. As in storm control, the token bucket is implemented as a
//! virtual schedule. Its state is a single atomic timestamp, because all workers write to a port.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use vswitch_proto::command::Rate;

const NS_PER_S: u64 = 1_000_000_000;

/// Special rate value for a meter that drops everything.
const CLOSED: u64 = u64::MAX;

/// Divisor for the rate limiter's minimum burst size: a burst can always hold `1 / BURST_PARTS` seconds of traffic at the
/// configured rate. With a smaller burst, TCP would not reach that rate, because it pauses for 200 ms after a loss and cannot
/// catch up later.
const BURST_PARTS: u64 = 4;

/// The rate limiter for one direction of a port.
#[derive(Debug)]
pub(super) struct Meter {
    /// Rate limit in bits per second, or 0 for no limit.
    bits_per_s: AtomicU64,
    /// The burst size, expressed as a time: the maximum by which `schedule_ns` may run ahead of the clock.
    ahead_max_ns: AtomicU64,
    began: Instant,
    /// Time, relative to `began`, at which all admitted frames would have been sent at the configured rate.
    schedule_ns: AtomicU64,
}

impl Meter {
    /// Creates a meter. `None` or a rate of 0 means no limit.
    pub(super) fn new(limit: Option<Rate>) -> Meter {
        let meter = Meter {
            bits_per_s: AtomicU64::new(0),
            ahead_max_ns: AtomicU64::new(0),
            began: Instant::now(),
            schedule_ns: AtomicU64::new(0),
        };
        meter.set(limit);
        meter
    }

    /// Replaces the rate. A concurrent frame may still be metered at the old rate.
    pub(super) fn set(&self, limit: Option<Rate>) {
        let Rate { bits_per_s, burst_bits } = limit.unwrap_or(Rate::UNLIMITED);
        let burst_bits = burst_bits.max(bits_per_s / BURST_PARTS);
        let ahead_max_ns = u128::from(burst_bits) * u128::from(NS_PER_S) / u128::from(bits_per_s.max(1));
        self.ahead_max_ns.store(u64::try_from(ahead_max_ns).unwrap_or(u64::MAX), Ordering::Relaxed);

        // The new rate begins with a full burst.
        self.schedule_ns.store(0, Ordering::Relaxed);
        self.bits_per_s.store(bits_per_s.min(CLOSED - 1), Ordering::Relaxed);
    }

    /// Drops all frames until a new rate is set.
    pub(super) fn close(&self) {
        self.bits_per_s.store(CLOSED, Ordering::Relaxed);
    }

    /// Whether the meter admits every frame.
    #[inline]
    pub(super) fn is_unlimited(&self) -> bool {
        self.bits_per_s.load(Ordering::Relaxed) == 0
    }

    /// Whether a frame of this length is within the limit. If so, the frame is charged to the meter.
    #[inline]
    pub(super) fn admits(&self, bytes: impl FnOnce() -> u64) -> bool {
        self.is_unlimited() || self.admits_at(self.began.elapsed().as_nanos() as u64, bytes())
    }

    fn admits_at(&self, now_ns: u64, bytes: u64) -> bool {
        let bits_per_s = self.bits_per_s.load(Ordering::Relaxed).max(1);
        if bits_per_s == CLOSED {
            return false;
        }

        let ahead_max_ns = self.ahead_max_ns.load(Ordering::Relaxed);
        let cost_ns = (8 * bytes).saturating_mul(NS_PER_S) / bits_per_s;
        let next = |schedule_ns: u64| {
            let begin_ns = schedule_ns.max(now_ns);
            if begin_ns - now_ns > ahead_max_ns {
                return None;
            }
            Some(begin_ns.saturating_add(cost_ns))
        };
        self.schedule_ns.try_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offers 100 frames of 100 bytes at the given time, and returns how many are admitted.
    fn passed(meter: &Meter, at_ms: u64) -> usize {
        (0..100).filter(|_| meter.admits_at(at_ms * 1_000_000, 100)).count()
    }

    #[test]
    fn a_burst_passes_and_then_the_rate() {
        let meter = Meter::new(Some(Rate { bits_per_s: 8_000, burst_bits: 4_000 }));
        // The rate is 1,000 bytes per second and the burst is 500 bytes. One extra frame is admitted before the bucket is empty.
        let passed = |at_ms: u64| passed(&meter, at_ms);
        assert_eq!([0, 0, 99, 100, 1100, 60_000].map(passed), [6, 0, 0, 1, 6, 6]);
    }

    #[test]
    fn a_small_burst_is_raised_and_no_rate_is_no_limit() {
        let meter = Meter::new(Some(Rate { bits_per_s: 80_000, burst_bits: 0 }));
        assert_eq!(passed(&meter, 0), 26);
        let is_unlimited = |meter: &Meter| (0..100).all(|_| meter.admits(|| 1 << 20));
        assert!(is_unlimited(&Meter::new(Some(Rate { bits_per_s: 0, burst_bits: 7 }))));
        assert!(Meter::new(Some(Rate { bits_per_s: 1, burst_bits: u64::MAX })).admits(|| 1500));
        meter.close();
        assert!(!meter.admits(|| 0));
        meter.set(None);
        assert!(is_unlimited(&meter));
        meter.set(Some(Rate { bits_per_s: 8_000, burst_bits: 4_000 }));
        assert_eq!(passed(&meter, 0), 6);
    }
}
