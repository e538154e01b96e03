//! Makes the gateway's ACKs to a container depend on whether the remote peer is still alive.
//!
//! A container detects a dead peer through unanswered keepalive probes or unacknowledged data (SO_KEEPALIVE and TCP_USER_TIMEOUT
//! in tcp(7)). Neither would work if the gateway replied on behalf of a dead peer. So the gateway answers a probe only after the
//! peer has shown a sign of life. It also acknowledges the last byte of a request only after the peer's next ACK, unless that
//! could stall the container (see `nagle.rs`). If the peer sends no ACK for one second, the gateway stops acknowledging data.

use std::time::{Duration, Instant};

/// Minimum delay between checks for the remote peer's ACK. Most responses arrive before the first check, and a container
/// retransmits only after 200 ms. Each later delay is half of the time waited so far.
const PAUSE_MIN: Duration = Duration::from_millis(40);
/// Maximum delay between checks for the remote peer's ACK.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Time after which the remote peer counts as unresponsive. It is longer than a round trip around the earth.
const TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    /// The peer must acknowledge the data that was written to the socket.
    Acknowledgement,
    AnyPacket,
}

/// A request to check whether the remote peer is alive. See [`super::Action::CheckPeer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerCheck {
    pub evidence: Evidence,
    /// Whether the container has just sent a probe, so that the remote peer must be probed too.
    pub is_new: bool,
    /// Only packets received from the peer after this time count as a sign of life.
    pub since: Instant,
}

#[derive(Debug, Clone, Default)]
pub(super) struct PeerLiveness(Option<OpenCheck>);

#[derive(Debug, Clone)]
struct OpenCheck {
    check: PeerCheck,
    is_probed: bool,
    next_at: Instant,
}

impl PeerLiveness {
    /// Starts waiting for the peer to acknowledge data that was written to the socket.
    pub(super) fn expect_acknowledgement(&mut self, now: Instant) {
        if !self.is_about_data() {
            let is_probed = self.0.is_some();
            let check = PeerCheck { evidence: Evidence::Acknowledgement, is_new: false, since: now };
            self.0 = Some(OpenCheck { check, is_probed, next_at: now + PAUSE_MIN });
        }
    }

    /// Handles a keepalive probe from the container by waiting for any packet from the remote peer.
    pub(super) fn probe(&mut self, now: Instant) {
        match &mut self.0 {
            // The host socket is retransmitting the data, which serves as a probe.
            Some(open) if open.check.evidence == Evidence::Acknowledgement => open.is_probed = true,
            Some(open) => (open.check.is_new, open.next_at) = (true, now),
            None => {
                let check = PeerCheck { evidence: Evidence::AnyPacket, is_new: true, since: now };
                self.0 = Some(OpenCheck { check, is_probed: true, next_at: now });
            }
        }
    }

    /// Finishes the current liveness check. Returns whether the container sent a probe, such as a keepalive or window probe,
    /// during the check. Returns `None` if no check was running.
    pub(super) fn end(&mut self) -> Option<bool> {
        self.0.take().map(|open| open.is_probed)
    }

    fn is_about_data(&self) -> bool {
        self.0.as_ref().is_some_and(|open| open.check.evidence == Evidence::Acknowledgement)
    }

    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        let waits = |open: &OpenCheck| now.saturating_duration_since(open.check.since) >= TIMEOUT;
        self.is_about_data() && self.0.as_ref().is_some_and(waits)
    }

    /// Returns the pending check if it is due, and schedules the next attempt.
    pub(super) fn next(&mut self, now: Instant) -> Option<PeerCheck> {
        let open = self.0.as_mut().filter(|open| open.next_at <= now)?;
        let waited = now.saturating_duration_since(open.check.since);
        open.next_at = now + (waited / 2).clamp(PAUSE_MIN, PAUSE_MAX);
        let check = open.check;
        open.check.is_new = false;
        Some(check)
    }

    /// Returns the time of the next check.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.0.as_ref().map(|open| open.next_at)
    }
}
