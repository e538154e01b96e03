//! The download direction of a proxied TCP connection, from the host socket to the container.

use std::time::Instant;

use super::congestion::Congestion;
use super::duplicate_sack::DuplicateSacks;
use super::retransmission::RetransmissionTimer;
use super::scoreboard::Scoreboard;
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

/// Number of duplicate ACKs that indicate a loss, if the container sends no SACK blocks.
const DUPLICATES: u8 = 3;

/// The TCP sender toward the container. Data stays in the socket's receive queue until the container acknowledges it, so a
/// retransmission copies it from there again.
#[derive(Debug, Clone)]
pub(super) struct Download {
    /// Sequence number of the first byte in the socket's receive queue.
    base: Seq,
    /// Sequence number of the first unacknowledged byte.
    pub(super) unacknowledged: Seq,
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
    /// Maximum number of unacknowledged bytes that the caller can keep.
    pub(super) outstanding_max: u32,
    scoreboard: Scoreboard,
    congestion: Congestion,
    duplicate_sacks: DuplicateSacks,
    /// Time at which the pacer releases the data that is waiting for it.
    paced_until: Option<Instant>,
    /// Value of `sent` at the last loss or timeout. Further losses do not reduce the congestion window until the container has
    /// acknowledged this sequence number (RFC 6582).
    recovery: Option<Seq>,
    pub(super) timer: RetransmissionTimer,
}

impl Download {
    /// Creates a sender with the initial sequence number `syn`. `mss` is the largest segment that fits the container's interface.
    pub(super) fn new(syn: Seq, mss: u16) -> Download {
        Download {
            base: syn + 1,
            unacknowledged: syn,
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
            outstanding_max: u32::MAX,
            scoreboard: Scoreboard::default(),
            congestion: Congestion::new(),
            duplicate_sacks: DuplicateSacks::default(),
            paced_until: None,
            recovery: None,
            timer: RetransmissionTimer::default(),
        }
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
        let was_outstanding = self.is_outstanding();
        self.timer.packet_received();

        let (seq, acknowledged) = self.updated_by;
        if segment.seq.is_after(seq) || segment.seq == seq && !acknowledged.is_after(ack) {
            let scale = if segment.has(SYN) { 0 } else { self.scale };
            let window = u32::from(segment.window) << scale;
            self.window_max = self.window_max.max(window);
            self.edge = ack + window;
            self.updated_by = (segment.seq, ack);
        }

        if ack.is_after(self.unacknowledged) || !segment.sack.as_slice().is_empty() {
            self.acknowledge(segment, now);
        } else if units == 0 && ack == self.unacknowledged && ack != self.sent && self.edge == edge_before {
            self.duplicates = self.duplicates.saturating_add(1);
            if self.duplicates == DUPLICATES && self.recovery.is_none() {
                self.start_recovery();
                self.repeat();
            }
        }

        if !was_outstanding && self.edge.is_after(edge_before) {
            // The window has opened, so stop any zero window probes.
            self.timer.reset();
        }
    }

    /// Processes a segment that acknowledges new data or has SACK blocks.
    fn acknowledge(&mut self, segment: &Segment, now: Instant) {
        let ack = segment.ack;
        let outstanding = self.segments(self.sent.since(self.unacknowledged));
        let delivery =
            self.scoreboard.acknowledge(ack, segment.sack.as_slice(), self.timer.round_trip.min(), now);

        if let Some(round_trip) = delivery.round_trip {
            self.timer.measure(round_trip);
        }
        if let Some(congestion) = self.duplicate_sacks.take(segment, self.sent) {
            (self.congestion, self.recovery) = (congestion, None);
        }

        if self.recovery.is_none() || self.congestion.is_in_slow_start() {
            self.congestion.grow(self.segments(delivery.bytes), outstanding, &self.timer.round_trip, now);
        }

        if ack.is_after(self.unacknowledged) {
            (self.unacknowledged, self.duplicates) = (ack, 0);
            self.recovery = self.recovery.filter(|recovery| recovery.is_after(ack));
            self.timer.deadline = None;
            if self.is_outstanding() {
                self.timer.start(now);
            }
        }

        self.detect_losses(now);
    }

    fn segments(&self, bytes: u32) -> f64 {
        f64::from(bytes) / f64::from(self.mss)
    }

    /// Schedules all data in flight, or the SYN, for retransmission.
    pub(super) fn repeat(&mut self) {
        self.scoreboard.lose_all();
    }

    fn detect_losses(&mut self, now: Instant) {
        if self.scoreboard.detect_losses(self.duplicate_sacks.margin(&self.timer.round_trip), now) {
            self.start_recovery();
        }
    }

    /// Reduces the congestion window, once for all losses in the same window of data.
    fn start_recovery(&mut self) {
        if self.recovery.is_none() {
            self.recovery = Some(self.sent);
            self.duplicate_sacks.start_recovery(&self.congestion, self.unacknowledged);
            self.congestion
                .reduce(self.segments(self.sent.since(self.unacknowledged)), &self.timer.round_trip);
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        [self.timer.deadline, self.scoreboard.deadline, self.paced_until].into_iter().flatten().min()
    }

    pub(super) fn expire(&mut self, now: Instant) {
        if self.scoreboard.deadline.is_some_and(|deadline| deadline <= now) {
            self.detect_losses(now);
        }

        if !self.timer.expire(now) {
            return;
        }
        if !self.is_outstanding() || !self.edge.is_after(self.unacknowledged) {
            self.owes_probe = true;
            return;
        }

        // A lost SYN says little about the path's capacity, so it does not reduce the congestion window.
        if !self.base.is_after(self.unacknowledged) {
            self.start_recovery();
            self.recovery = Some(self.sent);
            self.congestion.restart();
        }
        self.repeat();
    }

    /// Returns the sequence number of the next byte to send. Lost data goes first.
    pub(super) fn next(&self) -> Seq {
        self.scoreboard.first_lost.map_or(self.sent, |(start, _)| start)
    }

    fn room(&self) -> u32 {
        let next = self.next();
        let window = self.congestion.window_bytes(self.mss, &self.timer.round_trip);
        let mut room = window.saturating_sub(self.scoreboard.in_flight);
        if next == self.unacknowledged {
            // The first lost segment is retransmitted at once (RFC 6675 section 5).
            room = room.max(self.mss.into());
        }
        if self.is_new() {
            room = room.min(self.outstanding_max.saturating_sub(next.since(self.unacknowledged)));
        }
        room.min(self.edge.since(next))
    }

    /// Returns whether all data before the FIN has been sent.
    pub(super) fn is_at_end(&self) -> bool {
        self.end.is_some_and(|end| !end.is_after(self.next()))
    }

    /// Returns the next range to send from the socket's receive queue, as an offset and a maximum length.
    pub(super) fn next_copy(&mut self, now: Instant) -> Option<(u32, u32)> {
        self.paced_until = None;
        if self.is_at_end() || self.is_new() && !self.is_readable {
            return None;
        }

        let next = self.next();
        let mss = u32::from(self.mss);
        let room = self.room().min(COPY_BYTES_MAX);
        // While data is in flight, wait until the window fits a full segment (RFC 9293 section 3.8.6.2.1).
        if room == 0 || room < mss && next != self.unacknowledged {
            return None;
        }

        let paced =
            self.congestion.pace(self.segments(self.scoreboard.in_flight), &self.timer.round_trip, now);
        self.paced_until = paced.err();
        let room = room.min(paced.ok()?.saturating_mul(mss));

        // Round down to full segments, so that only the last segment of the data is short.
        let bytes = if room > mss { room - room % mss } else { room };
        let lost = self.scoreboard.first_lost.map_or(u32::MAX, |(_, end)| end.since(next));
        Some((next.since(self.base), bytes.min(lost)))
    }

    pub(super) fn has_outstanding_data(&self) -> bool {
        self.end.unwrap_or(self.sent).is_after(self.unacknowledged)
    }

    /// Treats the FIN as acknowledged.
    pub(super) fn complete(&mut self) {
        if let Some(end) = self.end {
            self.unacknowledged = end + 1;
            self.sent = self.unacknowledged;
            self.scoreboard = Scoreboard::default();
            self.timer.deadline = None;
        }
    }

    pub(super) fn is_outstanding(&self) -> bool {
        self.sent != self.unacknowledged
    }

    /// Returns whether the FIN can be sent now.
    pub(super) fn owes_fin(&self) -> bool {
        self.end == Some(self.next()) && self.room() > 0
    }

    /// Starts the timer for zero window probes if sending is blocked only by the container's receive window.
    pub(super) fn wait(&mut self, now: Instant) {
        let has_more = self.is_readable && !self.is_at_end() || self.end == Some(self.next());
        if has_more && self.room() == 0 && self.unacknowledged == self.sent {
            self.timer.start(now);
        }
    }

    pub(super) fn is_new(&self) -> bool {
        self.scoreboard.first_lost.is_none()
    }

    /// Records that a segment was sent. `units` is its length in sequence space, where SYN and FIN each count as one.
    pub(super) fn advance(&mut self, units: u32, now: Instant) {
        let start = self.next();
        let in_flight = self.segments(self.scoreboard.in_flight);
        self.congestion.sent(self.segments(units), in_flight, &self.timer.round_trip, now);
        if !self.is_new() {
            self.duplicate_sacks.retransmitted(start, units);
        }
        self.scoreboard.sent(start, start + units, now);
        self.sent = self.sent.or_later(start + units);
        if start == self.unacknowledged {
            self.timer.restart(now);
        }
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
