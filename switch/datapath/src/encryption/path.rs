//! Discovers the MTU of the path to a peer (RFC 8899).
//!
//! A *check* starts every 10 seconds while large packets are sent, and otherwise every hour or day. Each attempt sends a padded
//! probe, followed by a small echo request. A probe counts as lost only if the small request is answered, so neither an outage nor a
//! long round trip lowers the MTU.
//!
//! Unlike RFC 8899, discovery starts from the interface's MTU, and changes the MTU only when a search has ended. Containers cache
//! the MTU from an ICMP error for minutes, so they must not be given intermediate values.

use std::time::{Duration, Instant};

use super::activity::Pace;
use super::backoff::Backoff;

/// Interval between checks while large packets are sent.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between checks otherwise.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// Interval at which a path with a reduced MTU is probed for a larger MTU.
const RAISE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum delay before an unanswered echo request is repeated.
pub(super) const ECHO_DELAY_MAX: Duration = Duration::from_secs(1);
/// Delay before a periodic echo request is first repeated. It exceeds most round trips, so such a request is normally sent once.
pub(super) const ROUTINE_ECHO_DELAY: Duration = Duration::from_millis(500);
/// Number of lost probes after which the attempt to raise the MTU is put off.
const RAISE_LOSSES: u8 = 2;
/// Number of lost probes after which their size is considered too large.
const LOSSES_MAX: u8 = 5;
/// Number of lost probes of the current MTU after which a lower MTU takes effect. A congested queue drops large packets more often
/// than small ones, but unlike a black hole, it lets some of them pass.
const CONFIRM_LOSSES: u8 = 30;
/// The MTU that every path is assumed to have (RFC 791).
const MTU_MIN: u32 = 576;
/// The UDP payload that fits every path, over IPv4 or IPv6.
pub(super) const PAYLOAD_BYTES_MIN: usize = MTU_MIN as usize - 28;
/// Maximum size of an IP packet.
const MTU_MAX: u32 = 65_535;

/// The purpose of the probes that are being sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Detects a black hole: packets of the current MTU do not arrive.
    Verify,
    /// Detects that packets larger than the current MTU arrive.
    Raise,
    /// Binary search for the MTU, which is between these inclusive bounds.
    Search { low: u32, high: u32 },
    /// Probes the current MTU again, before the lower MTU that a search has found replaces it.
    Confirm { found: u32 },
}

/// One attempt of a check: a probe and a small echo request with the same sequence number.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attempt {
    pub(super) sequence: u64,
    /// Size of the probe as an IP packet.
    pub(super) probe_bytes: u32,
}

#[derive(Debug)]
pub(super) struct Path {
    mtu: u32,
    interface_mtu: u32,
    /// The step of the running check, or `None` between checks.
    step: Option<Step>,
    timer: Backoff,
    /// Time at which the latest check ended.
    checked_at: Instant,
    /// Whether large packets were sent since the latest check began.
    pub(super) is_in_use: bool,
    /// Whether the running check is a periodic one that has found no change yet.
    is_routine: bool,
    raise_at: Instant,
    /// Sequence number of the latest attempt.
    sequence: u64,
    /// Sequence number of the last attempt before the current step. Replies up to this number say nothing about the step.
    step_after: u64,
    /// Highest sequence number of an answered small request.
    answered: u64,
    losses: u8,
}

impl Path {
    pub(super) fn new(now: Instant, interface_mtu: u32) -> Path {
        let mtu = interface_mtu.clamp(MTU_MIN, MTU_MAX);
        Path {
            mtu,
            interface_mtu: mtu,
            step: Some(Step::Verify),
            timer: Backoff::starting_at(now),
            checked_at: now,
            is_in_use: false,
            is_routine: false,
            raise_at: now,
            sequence: 0,
            step_after: 0,
            answered: 0,
            losses: 0,
        }
    }

    /// Restarts discovery from a new interface MTU.
    pub(super) fn set_interface_mtu(&mut self, now: Instant, interface_mtu: u32) {
        let Path { sequence, answered, .. } = *self;
        *self = Path { sequence, step_after: sequence, answered, ..Path::new(now, interface_mtu) };
    }

    /// Returns the path's MTU if it is smaller than the interface's.
    pub(super) fn reduced_mtu(&self) -> Option<u32> {
        (self.mtu < self.interface_mtu).then_some(self.mtu)
    }

    pub(super) fn is_checking(&self) -> bool {
        self.step.is_some()
    }

    /// Returns the time at which [`Path::poll`] has work to do.
    pub(super) fn due(&self, pace: Pace) -> Instant {
        match self.step {
            Some(_) if pace <= Pace::Idle => self.timer.due(IDLE_CHECK_INTERVAL),
            Some(_) => self.timer.due(ECHO_DELAY_MAX),
            None if self.is_in_use => self.checked_at + CHECK_INTERVAL,
            None if pace == Pace::Dormant => self.checked_at + 24 * IDLE_CHECK_INTERVAL,
            None => self.checked_at + IDLE_CHECK_INTERVAL,
        }
    }

    /// Makes the next attempt due at once, and starts a check unless one is running. The check also probes for a larger MTU.
    pub(super) fn check(&mut self, now: Instant) {
        (self.timer, self.raise_at, self.is_routine) = (Backoff::starting_at(now), now, false);
        if self.step.is_none() {
            self.begin(Some(Step::Verify));
        }
    }

    /// Takes the highest sequence numbers of the answered small requests and probes. Returns the attempt to send, if one is due.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        pace: Pace,
        answered: u64,
        answered_probe: u64,
    ) -> Option<Attempt> {
        let has_new_answer = answered > self.answered;
        let has_passed = self.step.is_some() && answered_probe > self.step_after;
        self.answered = answered.max(self.answered);

        if let Some(step) = self.step
            && (has_passed || has_new_answer && answered > self.step_after)
        {
            self.losses += u8::from(!has_passed);
            let losses_max = match step {
                Step::Raise => RAISE_LOSSES,
                Step::Confirm { .. } => CONFIRM_LOSSES,
                Step::Verify | Step::Search { .. } => LOSSES_MAX,
            };

            self.is_routine &= has_passed == (step == Step::Verify);
            if has_passed || self.losses == losses_max {
                let next = self.conclude(now, step, has_passed);
                self.begin(next);
            }
            (self.timer, self.checked_at) = (Backoff::starting_at(now), now);
        }

        if now < self.due(pace) {
            return None;
        }

        if self.step.is_none() {
            (self.is_routine, self.is_in_use) = (true, false);
        }
        let step = *self.step.get_or_insert(Step::Verify);
        if self.is_routine {
            self.timer.postpone_at_least(now, ROUTINE_ECHO_DELAY);
        } else {
            self.timer.postpone(now);
        }

        self.sequence += 1;
        Some(Attempt { sequence: self.sequence, probe_bytes: self.probe_bytes(step) })
    }

    fn begin(&mut self, step: Option<Step>) {
        (self.step, self.step_after, self.losses) = (step, self.sequence, 0);
    }

    fn probe_bytes(&self, step: Step) -> u32 {
        match step {
            Step::Verify | Step::Confirm { .. } => self.mtu,
            Step::Raise => self.mtu + 1,
            Step::Search { low, high } => (low + high).div_ceil(2),
        }
    }

    /// Applies the result of a step, and returns the next step of the check.
    fn conclude(&mut self, now: Instant, step: Step, has_passed: bool) -> Option<Step> {
        let probed = self.probe_bytes(step);
        let (low, high) = match (step, has_passed) {
            (Step::Verify, true) => {
                return (self.mtu < self.interface_mtu && now >= self.raise_at).then_some(Step::Raise);
            }
            // The search includes the size that just failed, in case its probes were lost to congestion.
            (Step::Verify, false) => (MTU_MIN, self.interface_mtu),
            (Step::Raise, true) => (probed, self.interface_mtu),
            (Step::Raise, false) => (self.mtu, self.mtu),
            (Step::Search { high, .. }, true) => (probed, high),
            (Step::Search { low, .. }, false) => (low, probed - 1),
            (Step::Confirm { .. }, true) => return None,
            (Step::Confirm { found }, false) => (found, found),
        };

        if low < high {
            return Some(Step::Search { low, high });
        }
        if low < self.mtu && matches!(step, Step::Search { .. }) {
            return Some(Step::Confirm { found: low });
        }

        (self.mtu, self.raise_at) = (low, now + RAISE_INTERVAL);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "simulated time needs an origin")]
    fn congestion_that_drops_most_large_packets_does_not_lower_the_mtu() {
        let mut now = Instant::now();
        let mut path = Path::new(now, 1500);
        let (mut answered, mut answered_probe) = (0, 0);
        while answered < 10_000 {
            if let Some(Attempt { sequence, probe_bytes }) =
                path.poll(now, Pace::Active, answered, answered_probe)
            {
                answered = sequence;
                if probe_bytes < 700 || sequence.is_multiple_of(20) {
                    answered_probe = sequence;
                }
            }
            assert_eq!(path.reduced_mtu(), None);
            now = path.due(Pace::Active);
        }
    }
}
