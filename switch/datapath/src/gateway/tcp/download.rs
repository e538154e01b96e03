//! The download direction of a proxied TCP connection, from the host socket to the container.

use std::time::Instant;

use super::retransmission::RetransmissionTimer;
use super::segment::{SYN, Segment, Seq};

/// Maximum payload of one frame: 65,535 bytes minus the IPv6 and TCP headers.
const COPY_BYTES_MAX: u32 = 65_475;

/// Minimum MSS, regardless of what the container advertises (`tcp_min_snd_mss` in Linux).
const MSS_MIN: u16 = 48;

/// Default MSS for a container that does not advertise one (RFC 9293 section 3.7.1).
const MSS_DEFAULT: u16 = 536;

/// Batch size, in bytes, for removing data that the container has acknowledged from the host socket's receive queue. Removals are
/// batched, because each one also runs the peer's TCP code if the peer is on this host.
const DISCARD_BYTES: u32 = 128 << 10;

/// Maximum and initial congestion window. There is no real network between the switch and a local container, so only the
/// container's receive window limits sending until a packet is lost.
const CONGESTION_MAX: u32 = 1 << 24;

const DUPLICATES: u8 = 3;

/// The TCP sender toward the container. Data stays in the socket's receive queue until the container acknowledges it, so a
/// retransmission copies it from there again.
#[derive(Debug, Clone)]
pub(super) struct Download {
    /// Sequence number of the first byte in the socket's receive queue.
    base: Seq,
    /// Sequence number of the first unacknowledged byte.
    pub(super) unacknowledged: Seq,
    /// Sequence number of the next byte to send. It moves back after a loss.
    pub(super) next: Seq,
    /// Sequence number that follows the highest byte ever sent.
    pub(super) sent: Seq,
    /// Right edge of the container's receive window.
    edge: Seq,
    window_max: u32,
    /// Sequence and acknowledgment numbers of the segment that last updated `edge` (RFC 9293 section 3.10.7.4).
    updated_by: (Seq, Seq),
    scale: u8,
    pub(super) mss: u16,
    /// Whether the container accepts selective acknowledgments.
    pub(super) permits_sack: bool,
    /// Sequence number of the FIN, known once the socket has reached the end of its data.
    end: Option<Seq>,
    /// Whether the socket may hold data that has not been sent yet.
    pub(super) is_readable: bool,
    /// Whether a zero window probe must be sent to the container.
    pub(super) owes_probe: bool,
    duplicates: u8,
    congestion: u32,
    congestion_max: u32,
    threshold: u32,
    /// Value of `sent` when the last loss was detected. No new loss recovery starts until the container has acknowledged this
    /// sequence number (RFC 6582).
    recovery: Seq,
    pub(super) timer: RetransmissionTimer,
}

impl Download {
    /// Creates a sender with the initial sequence number `syn`. `mss` is the largest segment that fits the container's interface.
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

    /// Returns whether an acknowledgment number is acceptable: it covers only data that was sent, and is not too old (RFC 5961
    /// section 5.2).
    pub(super) fn accepts_ack(&self, ack: Seq) -> bool {
        !ack.is_after(self.sent) && self.unacknowledged.since(ack) <= self.window_max
    }

    /// Processes the acknowledgment number and the window of an acceptable segment.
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
            // The window has opened, so stop any zero window probes.
            self.timer.restart(true, now);
        }
    }

    /// Rewinds to the first unacknowledged byte, or to the SYN, for retransmission.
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

    /// Returns whether all data before the FIN has been sent.
    pub(super) fn is_at_end(&self) -> bool {
        self.end.is_some_and(|end| !end.is_after(self.next))
    }

    /// Returns the next range to send from the socket's receive queue, as an offset and a maximum length.
    pub(super) fn next_copy(&self) -> Option<(u32, u32)> {
        let is_repeated = self.sent.is_after(self.next);
        if self.is_at_end() || !(is_repeated || self.is_readable) {
            return None;
        }
        let room = self.room().min(COPY_BYTES_MAX);
        let mss = u32::from(self.mss);
        // While data is in flight, wait until the window fits a full segment (RFC 9293 section 3.8.6.2.1).
        if room == 0 || room < mss && self.next != self.unacknowledged {
            return None;
        }
        // Round down to full segments, so that only the last segment of the data is short.
        let bytes = if room > mss { room - room % mss } else { room };
        Some((self.next.since(self.base), bytes))
    }

    pub(super) fn has_outstanding_data(&self) -> bool {
        self.end.unwrap_or(self.sent).is_after(self.unacknowledged)
    }

    /// Treats the FIN as acknowledged.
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

    /// Returns whether the FIN can be sent now.
    pub(super) fn owes_fin(&self) -> bool {
        self.end == Some(self.next) && self.room() > 0
    }

    /// Starts the timer for zero window probes if sending is blocked only by the container's receive window.
    pub(super) fn wait(&mut self, now: Instant) {
        let has_more = self.is_readable && !self.is_at_end() || self.end == Some(self.next);
        if has_more && self.room() == 0 && self.unacknowledged == self.sent {
            self.timer.start(now);
        }
    }

    pub(super) fn is_new(&self) -> bool {
        self.next == self.sent
    }

    /// Records that a segment was sent. `units` is its length in sequence space, where SYN and FIN each count as one.
    pub(super) fn advance(&mut self, units: u32, now: Instant) {
        let is_new = self.is_new();
        self.next = self.next + units;
        self.sent = self.sent.or_later(self.next);
        self.timer.sent(self.next, is_new, now);
    }

    /// Records that the socket has no more data beyond what was already sent.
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

    /// Returns whether there is nothing to send, to retransmit or to remove from the socket.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_readable && !self.is_outstanding() && self.base == self.unacknowledged && self.end.is_none()
    }

    /// Returns the number of acknowledged bytes that the caller must now remove from the socket, and advances `base` past them.
    pub(super) fn discard(&mut self) -> Option<u32> {
        let queued = self.end.unwrap_or(self.sent).since(self.base);
        let done = self.unacknowledged.since(self.base).min(queued);
        // Also discard once half of the queue is acknowledged, so that the remote sender does not stall on a full buffer.
        let is_worth_it = done >= DISCARD_BYTES || 2 * done >= queued;
        (done > 0 && is_worth_it).then(|| {
            self.base = self.base + done;
            done
        })
    }
}
