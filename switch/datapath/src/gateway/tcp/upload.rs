//! The upload direction of a proxied TCP connection, from the container to the host socket.

use std::ops::Range;
use std::time::{Duration, Instant};

use super::segment::{ACK, FIN, Segment, Seq};

/// Initial and minimum receive window. It fits in the unscaled window field of a SYN.
const WINDOW_MIN: u32 = 0xffff;

/// Maximum receive window on a short path. A larger window does not increase the throughput within one host.
const SHORT_PATH_WINDOW_MAX: u32 = 1 << 20;

/// Maximum receive window on a long path, which is almost 8 MiB.
pub(super) const WINDOW_MAX: u32 = 0xffff << SCALE;

/// Window scale advertised to containers.
pub(super) const SCALE: u8 = 7;

/// Number of duplicate ACKs that trigger a fast retransmit (RFC 5681 section 3.2).
const DUPLICATES: u8 = 3;

/// The TCP receiver for a container's data. It buffers nothing. Data is acknowledged once the host socket has accepted it, or
/// once the caller has buffered it because the socket is full.
#[derive(Debug, Clone)]
pub(super) struct Upload {
    pub(super) next: Seq,
    /// Right edge of the receive window, which never moves back.
    pub(super) edge: Seq,
    acknowledged: Seq,
    /// The last acknowledgment number sent to the container. It is lower than `acknowledged` if the ACK for the last byte was
    /// withheld.
    last_ack: Seq,
    /// Whether the ACK for the last byte is being withheld until the remote peer acknowledges the data.
    pub(super) is_unconfirmed: bool,
    /// Whether the remote peer has stopped acknowledging data.
    pub(super) is_peer_silent: bool,
    /// Size of the receive window. It grows as data passes through, and shrinks when the socket is full.
    window: u32,
    /// Number of bytes accepted since the window was last resized.
    taken: u32,
    /// Start of the current measurement of a long path's throughput, and the number of bytes accepted since.
    measured: Option<(Instant, u64)>,
    scale: u8,
    /// Sequence number of the container's FIN, known once all data before it has arrived.
    fin: Option<Seq>,
    pub(super) has_ended: bool,
    /// Whether the caller is buffering data that the socket did not accept.
    pub(super) is_held: bool,
    pub(super) owes_ack: bool,
    pub(super) duplicates: u8,
}

impl Upload {
    /// Creates a receiver that expects `next`, the sequence number after the SYN. `scales` is true if the container supports
    /// window scaling.
    pub(super) fn new(next: Seq, scales: bool) -> Upload {
        Upload {
            next,
            edge: next + WINDOW_MIN,
            acknowledged: next,
            last_ack: next,
            is_unconfirmed: false,
            is_peer_silent: false,
            window: WINDOW_MIN,
            taken: 0,
            measured: None,
            scale: if scales { SCALE } else { 0 },
            fin: None,
            has_ended: false,
            is_held: false,
            owes_ack: false,
            duplicates: 0,
        }
    }

    /// Returns whether the container supports window scaling.
    pub(super) fn scales(&self) -> bool {
        self.scale > 0
    }

    /// Returns the range of a segment's payload that is new and in order. `parts` is its number of GSO segments.
    pub(super) fn admit(&mut self, segment: &Segment, payload_bytes: usize, parts: usize) -> Range<usize> {
        if segment.units(payload_bytes) == 0 {
            return 0..0;
        }
        if segment.seq.is_after(self.next) {
            self.report_gap(parts);
            return 0..0;
        }

        self.owes_ack = true;
        let fin = segment.seq + payload_bytes as u32;
        if segment.has(FIN) && self.fin.is_none() && !self.next.is_after(fin) {
            self.fin = Some(fin);
        }

        let end = self.fin.filter(|fin| self.edge.is_after(*fin)).unwrap_or(self.edge);
        let known = (self.next.since(segment.seq) as usize).min(payload_bytes);
        let room = end.since(self.next) as usize;
        let new = known..payload_bytes.min(known + room);
        if new.is_empty() {
            self.end_if_complete();
        }
        new
    }

    /// Schedules one duplicate ACK for each of `parts` out-of-order segments, up to the number that triggers a fast retransmit.
    pub(super) fn report_gap(&mut self, parts: usize) {
        let parts = parts.min(DUPLICATES.into()) as u8;
        self.duplicates = (self.duplicates + parts).min(DUPLICATES);
    }

    /// Records that new bytes were written to the socket or buffered by the caller.
    pub(super) fn accept(&mut self, bytes: usize, is_held: bool) {
        self.next = self.next + bytes as u32;
        self.taken += bytes as u32;
        if is_held && !self.is_held {
            self.window = (self.window / 2).max(WINDOW_MIN);
            self.taken = 0;
        } else if self.taken >= self.window {
            self.window = (self.window * 2).min(SHORT_PATH_WINDOW_MAX).max(self.window);
            self.taken = 0;
        }
        self.is_held |= is_held;
        self.end_if_complete();
    }

    /// Grows the window to four times the data that arrives per round trip. A container in slow start needs that much by the time
    /// it sees the window, and so does a container that repairs a loss behind a full queue.
    pub(super) fn follow_path(&mut self, bytes: usize, round_trip: Duration, now: Instant) {
        let (since, accepted) = self.measured.get_or_insert((now, 0));
        *accepted += bytes as u64;
        let round_trips = now.saturating_duration_since(*since).div_duration_f64(round_trip);
        if round_trips >= 1.0 {
            self.window = self.window.max((4.0 * *accepted as f64 / round_trips) as u32).min(WINDOW_MAX);
            self.measured = Some((now, 0));
        }
    }

    /// Records that the remote peer has acknowledged data or is at least alive. Returns whether an ACK was being withheld from
    /// the container.
    pub(super) fn confirm(&mut self) -> bool {
        let was_silent = std::mem::take(&mut self.is_peer_silent);
        std::mem::take(&mut self.is_unconfirmed) || was_silent
    }

    /// Records that the socket has accepted the data that the caller was buffering.
    pub(super) fn release(&mut self) {
        self.is_held = false;
        // Send a window update, because the window did not advance while the socket was full. Skip the update after the
        // container's FIN, because the container sends no more data and may have exited.
        self.owes_ack |= !self.has_ended;
    }

    fn end_if_complete(&mut self) {
        if self.fin == Some(self.next) && !self.has_ended {
            self.next = self.next + 1;
            self.has_ended = true;
        }
    }

    /// Returns whether the container has used so much of its window that the ACK should not be delayed.
    pub(super) fn is_urgent(&self) -> bool {
        self.owes_ack && self.next.since(self.acknowledged) >= self.window / 4
    }

    /// Returns whether the ACK may be delayed until more data arrives.
    pub(super) fn may_delay_ack(&self) -> bool {
        self.owes_ack && self.duplicates == 0 && !self.is_held && !self.has_ended
    }

    /// Builds a segment with the sequence number `seq` that acknowledges the container's data, unless an ACK is being withheld
    /// for some of it. The segment also advances the receive window, unless the socket is full.
    pub(super) fn acknowledge(&mut self, seq: Seq, flags: u8) -> Segment {
        if !self.is_held && !self.has_ended && !self.is_peer_silent {
            self.edge = self.edge.or_later(self.next + self.window);
        }
        self.last_ack = self.ack_number();
        // Round down, so that the container never sees a larger window than it may use.
        let window = u16::try_from(self.edge.since(self.last_ack) >> self.scale).unwrap_or(u16::MAX);
        Segment { seq, ack: self.last_ack, flags: flags | ACK, window, ..Segment::default() }
    }

    /// Returns the acknowledgment number to send to the container. An ACK is never withheld after the container's FIN, or while a
    /// full socket keeps the window closed.
    fn ack_number(&self) -> Seq {
        match (self.is_peer_silent, self.is_unconfirmed) {
            _ if self.has_ended || self.is_held => self.next,
            (true, _) => self.last_ack,
            (false, true) => Seq(self.next.0.wrapping_sub(1)).or_later(self.last_ack),
            (false, false) => self.next,
        }
    }

    /// Records that the current acknowledgment was sent.
    pub(super) fn ack_sent(&mut self) {
        self.acknowledged = self.next;
        self.owes_ack = false;
    }
}
