//! Data from the host's socket to a container.

use std::time::Instant;

use super::retransmission::RetransmissionTimer;
use super::segment::{SYN, Segment, Seq};

/// Largest payload of a frame: an IPv6 packet of 65,535 bytes without its headers.
const COPY_BYTES_MAX: u32 = 65_475;

/// Smallest segment that is written, whatever the container asks for (`tcp_min_snd_mss` of Linux).
const MSS_MIN: u16 = 48;

/// Segment size of a container that names none (RFC 9293 section 3.7.1).
const MSS_DEFAULT: u16 = 536;

/// Acknowledged bytes that are removed from the socket at once. Each removal makes the kernel run the remote sender, if that is
/// on this host, so there should not be many.
const DISCARD_BYTES: u32 = 128 << 10;

/// Largest congestion window. A container on this host is behind no network: its own window is the limit, until a packet is
/// lost.
const CONGESTION_MAX: u32 = 1 << 24;

const DUPLICATES: u8 = 3;

/// The sender of the host's data. The data stays in the socket's queue until it is acknowledged, so a retransmission is another
/// copy from there.
#[derive(Debug, Clone)]
pub(super) struct Download {
    /// Number of the first byte in the socket's queue.
    base: Seq,
    /// The first byte that is not acknowledged.
    pub(super) unacknowledged: Seq,
    /// The next byte to be sent. After a loss it goes back.
    pub(super) next: Seq,
    /// End of what was ever sent.
    pub(super) sent: Seq,
    /// End of the container's window.
    edge: Seq,
    window_max: u32,
    /// Sequence and acknowledgement number of the segment that set `edge` (RFC 9293 section 3.10.7.4).
    updated_by: (Seq, Seq),
    scale: u8,
    pub(super) mss: u16,
    /// Whether the container accepts selective acknowledgements.
    pub(super) permits_sack: bool,
    /// Number of the FIN, when the end of the socket's data is known.
    end: Option<Seq>,
    /// Whether the socket may have data that was not sent.
    pub(super) is_readable: bool,
    /// Whether the container's window has to be asked for.
    pub(super) owes_probe: bool,
    duplicates: u8,
    congestion: u32,
    congestion_max: u32,
    threshold: u32,
    /// End of what was sent when a loss was noticed. There is no other loss before that is acknowledged (RFC 6582).
    recovery: Seq,
    pub(super) timer: RetransmissionTimer,
}

impl Download {
    /// Begins with a SYN of this number. `mss`: largest segment that fits the container's interface.
    pub(super) fn new(syn: Seq, mss: u16) -> Download {
        Download {
            base: syn + 1,
            unacknowledged: syn,
            next: syn,
            sent: syn,
            edge: syn + 1,
            window_max: 0,
            updated_by: (Seq(0), syn),
            scale: 0,
            mss,
            permits_sack: false,
            end: None,
            is_readable: false,
            owes_probe: false,
            duplicates: 0,
            congestion: CONGESTION_MAX,
            congestion_max: CONGESTION_MAX,
            threshold: CONGESTION_MAX,
            recovery: syn,
            timer: RetransmissionTimer::default(),
        }
    }

    pub(super) fn limit(&mut self, outstanding_max: u32) {
        self.congestion_max = outstanding_max;
        self.congestion = self.congestion.min(outstanding_max);
    }

    /// Adopts the options and the window of the container's SYN.
    pub(super) fn adopt_options(&mut self, syn: &Segment) {
        self.mss = self.mss.min(syn.mss.unwrap_or(MSS_DEFAULT)).max(MSS_MIN);
        self.scale = syn.scale.unwrap_or(0);
        self.permits_sack = syn.permits_sack;
        self.window_max = syn.window.into();
        self.edge = self.base + u32::from(syn.window);
        self.updated_by = (syn.seq, self.unacknowledged);
    }

    /// Whether an acknowledgement is for something that was sent, and not too old (RFC 5961 section 5.2).
    pub(super) fn accepts_ack(&self, ack: Seq) -> bool {
        !ack.is_after(self.sent) && self.unacknowledged.since(ack) <= self.window_max
    }

    /// Handles the acknowledgement and the window of a segment that is in order.
    pub(super) fn take(&mut self, segment: &Segment, units: u32, now: Instant) {
        let ack = segment.ack;
        let edge_before = self.edge;
        self.timer.packet_received();
        let (seq, acknowledged) = self.updated_by;
        if segment.seq.is_after(seq) || segment.seq == seq && !acknowledged.is_after(ack) {
            let scale = if segment.has(SYN) { 0 } else { self.scale };
            let window = u32::from(segment.window) << scale;
            self.window_max = self.window_max.max(window);
            self.edge = ack + window;
            self.updated_by = (segment.seq, ack);
        }
        let bytes = ack.since(self.unacknowledged);
        if bytes > 0 {
            self.unacknowledged = ack;
            self.next = self.next.or_later(ack);
            self.duplicates = 0;
            let growth = if self.congestion < self.threshold {
                bytes
            } else {
                (u64::from(bytes) * u64::from(self.mss) / u64::from(self.congestion)) as u32 + 1
            };
            self.congestion = (self.congestion + growth).min(self.congestion_max);
            self.timer.acknowledged(ack, ack == self.sent, now);
        } else if units == 0 && ack == self.unacknowledged && ack != self.sent && self.edge == edge_before {
            self.duplicates = self.duplicates.saturating_add(1);
            if self.duplicates == DUPLICATES && !self.recovery.is_after(ack) {
                self.lose();
                self.congestion = self.threshold;
            }
        }
        if self.unacknowledged == self.sent && self.edge.is_after(edge_before) {
            // The window may have been closed.
            self.timer.restart(true, now);
        }
    }

    /// Begins again with the first byte, or the SYN, that is not acknowledged.
    pub(super) fn repeat(&mut self) {
        self.next = self.unacknowledged;
        self.timer.repeat();
    }

    fn lose(&mut self) {
        let outstanding = self.sent.since(self.unacknowledged);
        self.threshold = (outstanding / 2).max(2 * u32::from(self.mss));
        self.recovery = self.sent;
        self.repeat();
    }

    pub(super) fn expire(&mut self, now: Instant) {
        if !self.timer.expire(now) {
            return;
        }
        if self.edge.is_after(self.unacknowledged) && self.unacknowledged != self.sent {
            self.lose();
            self.congestion = self.mss.into();
        } else {
            self.owes_probe = true;
        }
    }

    fn room(&self) -> u32 {
        let congested = self.unacknowledged + self.congestion;
        self.edge.since(self.next).min(congested.since(self.next))
    }

    /// Whether everything before the FIN was sent.
    pub(super) fn is_at_end(&self) -> bool {
        self.end.is_some_and(|end| !end.is_after(self.next))
    }

    /// The next part of the socket's queue to be written: its offset there, and its largest length.
    pub(super) fn next_copy(&self) -> Option<(u32, u32)> {
        let is_repeated = self.sent.is_after(self.next);
        if self.is_at_end() || !(is_repeated || self.is_readable) {
            return None;
        }
        let room = self.room().min(COPY_BYTES_MAX);
        let mss = u32::from(self.mss);
        // With something outstanding, a window smaller than a segment can wait for more (RFC 9293 section 3.8.6.2.1).
        if room == 0 || room < mss && self.next != self.unacknowledged {
            return None;
        }
        // No short segment before the last one.
        let bytes = if room > mss { room - room % mss } else { room };
        Some((self.next.since(self.base), bytes))
    }

    pub(super) fn has_outstanding_data(&self) -> bool {
        self.end.unwrap_or(self.sent).is_after(self.unacknowledged)
    }

    /// Takes the FIN for acknowledged.
    pub(super) fn complete(&mut self) {
        if let Some(end) = self.end {
            self.unacknowledged = end + 1;
            self.next = self.unacknowledged;
            self.sent = self.unacknowledged;
            self.timer.deadline = None;
        }
    }

    pub(super) fn is_outstanding(&self) -> bool {
        self.sent != self.unacknowledged
    }

    /// Whether it is the FIN's turn.
    pub(super) fn owes_fin(&self) -> bool {
        self.end == Some(self.next) && self.room() > 0
    }

    /// Starts the timer if only the container's window prevents sending.
    pub(super) fn wait(&mut self, now: Instant) {
        let has_more = self.is_readable && !self.is_at_end() || self.end == Some(self.next);
        if has_more && self.room() == 0 && self.unacknowledged == self.sent {
            self.timer.start(now);
        }
    }

    pub(super) fn is_new(&self) -> bool {
        self.next == self.sent
    }

    /// Notes that payload, a SYN or a FIN was sent.
    pub(super) fn advance(&mut self, units: u32, now: Instant) {
        let is_new = self.is_new();
        self.next = self.next + units;
        self.sent = self.sent.or_later(self.next);
        self.timer.sent(self.next, is_new, now);
    }

    /// Notes that the socket's data ends with what was sent.
    pub(super) fn finish(&mut self) {
        self.end = self.end.or(Some(self.sent));
        self.is_readable = false;
    }

    pub(super) fn has_ended(&self) -> bool {
        self.end.is_some()
    }

    /// Whether the container has acknowledged the FIN.
    pub(super) fn is_complete(&self) -> bool {
        self.end.is_some_and(|end| self.unacknowledged.is_after(end))
    }

    /// Whether there is nothing to send, to repeat or to remove from the socket.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_readable && !self.is_outstanding() && self.base == self.unacknowledged && self.end.is_none()
    }

    /// Removes from the books, and returns, the number of bytes that the socket need not keep any longer.
    pub(super) fn discard(&mut self) -> Option<u32> {
        let queued = self.end.unwrap_or(self.sent).since(self.base);
        let done = self.unacknowledged.since(self.base).min(queued);
        // The remote sender must not wait for room while most of the queue is done with.
        let is_worth_it = done >= DISCARD_BYTES || 2 * done >= queued;
        (done > 0 && is_worth_it).then(|| {
            self.base = self.base + done;
            done
        })
    }
}
