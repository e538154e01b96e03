//! Data from a container to the host's socket, and its acknowledgement.

use std::ops::Range;

use super::segment::{ACK, FIN, Segment, Seq};

/// Window before the first data, which the unscaled field of a SYN can hold.
const WINDOW_MIN: u32 = 0xffff;

/// Largest window. More does not make a flow on one host faster.
const WINDOW_MAX: u32 = 1 << 20;

/// Shift of the windows that containers get, for [`WINDOW_MAX`] and more.
pub(super) const SCALE: u8 = 7;

/// Number of duplicate acknowledgements that make a sender repeat a segment (RFC 5681 section 3.2).
const DUPLICATES: u8 = 3;

/// The receiver of a container's data. It keeps none: data is acknowledged when the host's socket has taken it, or when the
/// caller holds it back because the socket is full.
#[derive(Debug, Clone)]
pub(super) struct Upload {
    pub(super) next: Seq,
    /// End of the window, which never moves back.
    pub(super) edge: Seq,
    acknowledged: Seq,
    /// Number that was acknowledged last, which is smaller if the last byte was withheld.
    last_ack: Seq,
    /// Whether the last byte is acknowledged only when the remote end has confirmed it.
    pub(super) is_unconfirmed: bool,
    /// Whether the remote end has stopped to acknowledge data.
    pub(super) is_peer_silent: bool,
    /// Size of the window while the socket takes all. It grows with the data that passes, and shrinks when the socket is full.
    window: u32,
    /// Bytes taken since the window has grown.
    taken: u32,
    scale: u8,
    /// Number of the container's FIN, as soon as all before it has been seen.
    fin: Option<Seq>,
    pub(super) has_ended: bool,
    /// Whether the caller holds data that the socket did not take.
    pub(super) is_held: bool,
    pub(super) owes_ack: bool,
    pub(super) duplicates: u8,
}

impl Upload {
    /// Begins with the byte after a SYN. `scales`: the container knows scaled windows.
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
            scale: if scales { SCALE } else { 0 },
            fin: None,
            has_ended: false,
            is_held: false,
            owes_ack: false,
            duplicates: 0,
        }
    }

    /// Whether the container knows scaled windows.
    pub(super) fn scales(&self) -> bool {
        self.scale > 0
    }

    /// The part of a payload that is new and in order. `parts`: number of segments that the payload came in.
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

    /// Schedules a duplicate acknowledgement for each of this many segments after a gap, up to the number that signals a loss.
    pub(super) fn report_gap(&mut self, parts: usize) {
        let parts = parts.min(DUPLICATES.into()) as u8;
        self.duplicates = (self.duplicates + parts).min(DUPLICATES);
    }

    /// Notes that new bytes were given to the socket, or are held by the caller.
    pub(super) fn accept(&mut self, bytes: usize, is_held: bool) {
        self.next = self.next + bytes as u32;
        self.taken += bytes as u32;
        if is_held && !self.is_held {
            self.window = (self.window / 2).max(WINDOW_MIN);
            self.taken = 0;
        } else if self.taken >= self.window {
            self.window = (self.window * 2).min(WINDOW_MAX);
            self.taken = 0;
        }
        self.is_held |= is_held;
        self.end_if_complete();
    }

    /// Notes that the remote end has confirmed what it got, or is there at least. Returns whether the container waits for that.
    pub(super) fn confirm(&mut self) -> bool {
        let was_silent = std::mem::take(&mut self.is_peer_silent);
        std::mem::take(&mut self.is_unconfirmed) || was_silent
    }

    /// Notes that the socket has taken what was held.
    pub(super) fn release(&mut self) {
        self.is_held = false;
        // The window was not moved meanwhile. Without further data it does not matter, and the container may be gone.
        self.owes_ack |= !self.has_ended;
    }

    fn end_if_complete(&mut self) {
        if self.fin == Some(self.next) && !self.has_ended {
            self.next = self.next + 1;
            self.has_ended = true;
        }
    }

    /// Whether the container has used up so much of its window that the acknowledgement should not wait.
    pub(super) fn is_urgent(&self) -> bool {
        self.owes_ack && self.next.since(self.acknowledged) >= self.window / 4
    }

    /// Whether the acknowledgement may wait for more data.
    pub(super) fn may_delay_ack(&self) -> bool {
        self.owes_ack && self.duplicates == 0 && !self.is_held && !self.has_ended
    }

    /// Makes a segment that acknowledges the container's data, but for what has to wait, and opens the window unless data is
    /// held. `seq` is the segment's own number.
    pub(super) fn acknowledge(&mut self, seq: Seq, flags: u8) -> Segment {
        if !self.is_held && !self.has_ended && !self.is_peer_silent {
            self.edge = self.edge.or_later(self.next + self.window);
        }
        self.last_ack = self.ack_number();
        // Rounded down: the container never sees more than it may send.
        let window = u16::try_from(self.edge.since(self.last_ack) >> self.scale).unwrap_or(u16::MAX);
        Segment { seq, ack: self.last_ack, flags: flags | ACK, window, ..Segment::default() }
    }

    /// The number to acknowledge. The container has to know of its end, and of a window that is closed for long.
    fn ack_number(&self) -> Seq {
        match (self.is_peer_silent, self.is_unconfirmed) {
            _ if self.has_ended || self.is_held => self.next,
            (true, _) => self.last_ack,
            (false, true) => Seq(self.next.0.wrapping_sub(1)).or_later(self.last_ack),
            (false, false) => self.next,
        }
    }

    /// Notes that a segment with the present acknowledgement is sent.
    pub(super) fn ack_sent(&mut self) {
        self.acknowledged = self.next;
        self.owes_ack = false;
    }
}
