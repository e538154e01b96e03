//! Detects whether a container uses Nagle's algorithm, which determines whether an ACK may be withheld.
//!
//! With Nagle's algorithm (RFC 9293 section 3.7.4), a container does not send a small write while an earlier one is
//! unacknowledged. Withholding the ACK would then delay the second part of a request until the remote peer's ACK arrives, which
//! may itself be delayed. Withholding is harmless if the container waits for a response after each write, or has disabled the
//! algorithm. Once a connection is seen to wait for ACKs, all of its data is acknowledged immediately.

use std::time::{Duration, Instant};

/// Number of consecutive single-write requests after which the container is assumed to send each request in one write. A TLS
/// handshake has fewer requests than this.
const REQUESTS: u8 = 4;

/// Idle time after which the remote peer might have disappeared. After such a pause, the ACK to the container may be withheld
/// until the peer responds, even though this may delay the container.
const IDLE: Duration = Duration::from_millis(10);

/// The detector's current knowledge of whether a container waits for an ACK between small writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteHabit {
    /// The behavior is not known yet. The container has sent this many consecutive single-write requests.
    Unknown(u8),
    /// The container keeps sending while a small write is unacknowledged.
    SendsOn,
    Waits,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SmallPiece {
    /// There was no small write since the remote peer last sent data.
    None,
    Acknowledged,
    Withheld,
    /// The ACK for the last small write was withheld, and released when the remote peer acknowledged the data.
    Confirmed,
}

/// Infers from the sizes and timing of a container's writes whether it waits for ACKs.
#[derive(Debug, Clone)]
pub(super) struct NagleDetector {
    habit: WriteHabit,
    last: SmallPiece,
    /// Whether the container has made more than one small write since the remote peer last sent data.
    is_several: bool,
    /// Whether the current write began after an idle period.
    was_idle: bool,
    /// Time of the last data in either direction.
    at: Instant,
}

impl NagleDetector {
    pub(super) fn new(now: Instant) -> NagleDetector {
        NagleDetector {
            habit: WriteHabit::Unknown(0),
            last: SmallPiece::None,
            is_several: false,
            was_idle: false,
            at: now,
        }
    }

    /// Records data from the container, and returns whether to withhold the ACK. `is_small` means that the last segment is not
    /// full, which marks the end of a write.
    pub(super) fn send(&mut self, is_small: bool, now: Instant) -> bool {
        self.was_idle |= now.saturating_duration_since(self.at) >= IDLE;
        self.at = now;

        if !is_small {
            if self.habit != WriteHabit::SendsOn && self.last == SmallPiece::Withheld {
                // The ACK for this data also acknowledges the last byte of the previous write, whose ACK was withheld.
                self.last = SmallPiece::Acknowledged;
            }
            return self.habit == WriteHabit::SendsOn;
        }

        let was_idle = std::mem::take(&mut self.was_idle);
        match self.last {
            SmallPiece::Withheld => self.habit = WriteHabit::SendsOn,
            SmallPiece::Confirmed if self.habit != WriteHabit::SendsOn => self.habit = WriteHabit::Waits,
            SmallPiece::None | SmallPiece::Acknowledged | SmallPiece::Confirmed => {}
        }
        self.is_several = self.last != SmallPiece::None;

        let withholds = match self.habit {
            WriteHabit::Unknown(requests) => !self.is_several && (requests >= REQUESTS || was_idle),
            WriteHabit::SendsOn => true,
            WriteHabit::Waits => false,
        };
        self.last = if withholds { SmallPiece::Withheld } else { SmallPiece::Acknowledged };
        withholds
    }

    /// Records that the remote peer has acknowledged all data.
    pub(super) fn confirm(&mut self) {
        if self.last == SmallPiece::Withheld {
            self.last = SmallPiece::Confirmed;
        }
    }

    /// Records new data from the remote peer.
    pub(super) fn respond(&mut self, now: Instant) {
        self.at = now;
        if let (WriteHabit::Unknown(requests), true) = (self.habit, self.last != SmallPiece::None) {
            self.habit = WriteHabit::Unknown(if self.is_several { 0 } else { requests.saturating_add(1) });
        }
        (self.last, self.is_several) = (SmallPiece::None, false);
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "some instant to begin with")]
mod tests {
    use super::*;

    /// Simulates requests with the given numbers of small writes, each followed by a response. Returns whether the ACK for each
    /// write was withheld.
    fn requests(nagle: &mut NagleDetector, pieces: &[usize], now: Instant) -> Vec<bool> {
        let mut withheld = vec![];
        for count in pieces {
            withheld.extend((0..*count).map(|_| nagle.send(true, now)));
            nagle.respond(now);
        }
        withheld
    }

    #[test]
    fn single_small_requests_get_withheld_acknowledgements() {
        let now = Instant::now();
        let mut nagle = NagleDetector::new(now);
        assert_eq!(requests(&mut nagle, &[1; 6], now), [false, false, false, false, true, true]);
        // The next request has two writes, and the second write waits for the ACK of the first.
        assert!(nagle.send(true, now));
        nagle.confirm();
        assert!(!nagle.send(true, now));
        nagle.respond(now);
        assert_eq!(requests(&mut nagle, &[1, 2, 1, 1, 1, 1, 1], now), [false; 8], "it never waits again");
    }

    #[test]
    fn small_pieces_in_a_row_are_acknowledged_at_once() {
        let now = Instant::now();
        let mut nagle = NagleDetector::new(now);
        assert_eq!(requests(&mut nagle, &[1, 2, 2, 2, 2, 2, 2], now), [false; 13]);
    }

    #[test]
    fn a_piece_may_have_several_segments() {
        let now = Instant::now();
        let mut nagle = NagleDetector::new(now);
        assert!(!nagle.send(false, now + IDLE) && nagle.send(true, now + IDLE), "only its end is withheld");
        // The next write starts with a full segment, whose ACK also covers the end of the previous write.
        assert!(!nagle.send(false, now + IDLE) && !nagle.send(true, now + IDLE));
        assert_eq!(nagle.habit, WriteHabit::Unknown(0));
    }

    #[test]
    fn container_without_nagle_gets_withheld_acknowledgements() {
        let now = Instant::now();
        let mut nagle = NagleDetector::new(now);
        assert!(nagle.send(true, now + IDLE), "the remote end may be gone");
        assert!(nagle.send(true, now + IDLE), "it was sent without an acknowledgement");
        nagle.confirm();
        assert_eq!(requests(&mut nagle, &[1, 3, 2], now), [true; 6]);
    }
}
