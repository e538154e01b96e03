//! Tracks whether the workers send frames to a peer, so that an idle path is probed rarely and an unanswered one quickly.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// Time after the last frame at which a peer counts as idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A flag that workers set and the control plane clears.
#[derive(Debug, Default)]
pub(super) struct Flag(AtomicBool);

impl Flag {
    #[inline]
    pub(super) fn set(&self) {
        // Reading first keeps the cache line shared between workers.
        if !self.0.load(Relaxed) {
            self.0.store(true, Relaxed);
        }
    }

    pub(super) fn take(&self) -> bool {
        self.0.swap(false, Relaxed)
    }
}

/// Kinds of traffic that the workers have sent to a peer since the last poll.
#[derive(Debug, Default)]
pub(super) struct Sent {
    /// Set for any frame, even if it is dropped because there are no keys.
    pub(super) frames: Flag,
    /// Set for a packet that some paths are too narrow for.
    pub(super) large_packets: Flag,
}

/// How closely a peer is watched, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pace {
    /// No frame was sent or received recently, and a relay keeps the path open.
    Dormant,
    /// No frame was sent recently.
    Idle,
    /// Frames were sent, and a packet has arrived since.
    Active,
    /// Frames were sent, and nothing has arrived since.
    Unanswered,
}

#[derive(Debug, Default)]
pub(super) struct Activity {
    pub(super) sent: Arc<Sent>,
    sent_at: Option<Instant>,
    pub(super) received_at: Option<Instant>,
    pub(super) frames_received_at: Option<Instant>,
}

impl Activity {
    /// Returns the lowest pace that the traffic allows.
    pub(super) fn poll(&mut self, now: Instant) -> Pace {
        if self.sent.frames.take() {
            self.sent_at = Some(now);
        }
        match self.sent_at.filter(|at| now < *at + IDLE_TIMEOUT) {
            None if self.frames_received_at.is_some_and(|at| now < at + IDLE_TIMEOUT) => Pace::Idle,
            None => Pace::Dormant,
            sent_at if sent_at > self.received_at => Pace::Unanswered,
            _ => Pace::Active,
        }
    }
}
