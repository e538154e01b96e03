//! Userspace NAT for TCP: proxies a container's connection through a host socket.
//!
//! # Theory of operation
//! This is not a full TCP stack, and a [`Machine`] buffers no data. It maps the sequence numbers of one connection onto the
//! host socket. The container's sequence numbers count the bytes that the socket has accepted. The sequence numbers sent to the
//! container are positions in the socket's receive queue.
//!
//! Data from the container is acknowledged once the socket has accepted it, except that the last byte may wait for the remote
//! peer's acknowledgment ([`peer_liveness`]). Data from the remote peer stays in the socket until the container acknowledges it,
//! so a retransmission copies it from the socket again. The caller may keep the front of the socket's queue in memory instead.
//!
//! The machine does no I/O. The caller passes segments to [`Machine::take`], and calls [`Machine::next`] for actions until it
//! returns [`Action::Wait`]. The caller performs each action, and reports the result if the action requires it.
//!
//! ```text
//! container ── segment ──> take ── payload ──> socket      accept
//! container <── segment ── next: Copy <─peek── socket      copied, or drain
//! ```
//!
//! A container's SYN is answered only after the host socket has connected, so a refused connection is also refused for the
//! container. A half-close or a reset from either side is passed on to the other side.
//!
//! The container may be behind a slow or lossy link, so the sender recovers from losses with selective acknowledgments, and uses
//! CUBIC and pacing. Out-of-order data from the container waits in a [`reorder`] queue.
//!
//! # Limitations
//! Timestamps and ECN are not negotiated. A loss at the end of the data is repaired only after the retransmission timeout. If
//! the container sends no SACK blocks, all data in flight is retransmitted after a loss. Urgent data is delivered inline.

use std::ops::Range;
use std::time::{Duration, Instant};

use download::Download;
use keepalive::Keepalive;
use nagle::NagleDetector;
use peer_liveness::{PeerCheck, PeerLiveness};
use segment::{ACK, FIN, PSH, RST, SYN, Segment, Seq};
use upload::{SCALE, Upload};

mod congestion;
mod download;
mod duplicate_sack;
mod keepalive;
mod nagle;
pub mod peer_liveness;
pub mod reorder;
mod retransmission;
mod scoreboard;
pub mod segment;
mod upload;

/// Idle timeout of an established connection, the same as in Linux conntrack.
pub const IDLE_MAX: Duration = Duration::from_secs(5 * 24 * 3600);

/// Idle timeout of a half-closed connection. It is also the minimum idle time before an established connection may be evicted
/// (RFC 5382 section 5).
pub const HALF_CLOSED_MAX: Duration = Duration::from_secs(2 * 3600 + 4 * 60);

/// Minimum idle time before a half-closed connection may be evicted to make space for a new one (RFC 5382 section 5).
pub const CLOSING_MIN: Duration = Duration::from_secs(4 * 60);

/// How long a closed connection is kept, so that a retransmitted FIN from the container can be acknowledged.
const TIME_WAIT: Duration = Duration::from_secs(2);

/// Number of consecutive retransmission timeouts after which a connection is aborted.
const TIMEOUTS_MAX: u8 = 10;

/// Number of retransmission timeouts after which a handshake is aborted, as in Linux (`tcp_synack_retries`).
const SYN_TIMEOUTS_MAX: u8 = 5;

/// Minimum interval between challenge ACKs, which prevents an endless exchange of ACKs.
const CHALLENGE_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Clone)]
pub struct Machine {
    state: TcpState,
    upload: Upload,
    download: Download,
    /// Whether the remote peer has sent its FIN, so that the socket will receive no more data.
    is_final: bool,
    /// Whether the socket has a pending error. The error is handled after the data that is still in the receive queue.
    is_broken: bool,
    /// Whether the socket was shut down for writing after the container's FIN.
    is_shut: bool,
    /// Whether the container has seen the acknowledgment of its FIN.
    is_fin_acknowledged: bool,
    peer_liveness: PeerLiveness,
    nagle: NagleDetector,
    /// Present if the container is on another node.
    keepalive: Option<Keepalive>,
    challenged_at: Option<Instant>,
    /// Time of the last packet in either direction, apart from keepalive probes and their answers.
    active_at: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TcpState {
    /// The container has sent a SYN, and the host socket is connecting.
    Connecting,
    /// The host socket is connected, and a SYN-ACK is being sent to the container.
    SynReceived,
    /// The host has accepted a connection, and a SYN is being sent to the container.
    SynSent,
    Established,
    /// Both directions are closed, but the container may not have received the last ACK.
    TimeWait,
    /// The connection is closed. If `tells` is true, a reset must still be sent to the container. If `aborts` is true, a reset
    /// must be sent to the remote peer.
    Closed {
        tells: bool,
        aborts: bool,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// There is nothing to do before the next packet, event or [`Machine::deadline`].
    Wait,
    /// Write a segment without payload to the container.
    Write(Segment),
    /// Peek at most `bytes` bytes at `offset` in the socket's receive queue, and send them to the container with the header
    /// `segment`. Before sending, call [`Machine::copied`], or [`Machine::drain`] if there was no data.
    Copy { segment: Segment, offset: u32, bytes: u32 },
    /// Remove this number of bytes from the beginning of the socket's receive queue.
    Discard(u32),
    /// Shut down the socket for writing.
    Shut,
    /// Check whether the remote peer has sent the ACK or other packet that proves it is alive. If it has, call
    /// [`Machine::peer_responded`].
    CheckPeer(PeerCheck),
    /// Close the socket, but keep the flow so that it can still reply to the container.
    Close,
    /// Remove the flow and close its socket. If `aborts` is true, close the socket with a reset.
    End { aborts: bool },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Taken {
    /// Write this range of the payload to the socket, and then call [`Machine::accept`]. The range may be empty.
    Payload(Range<usize>),
    Refused(Segment),
    /// The segment opens a new connection from the same TCP source port. The caller must replace this flow with a new flow that
    /// starts with this segment.
    Renewed,
}

/// The reason why a read from the host socket returned no data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Drained {
    /// No data is available yet. New data will trigger an event.
    Empty,
    /// The remote peer has finished sending (EOF).
    End,
    Error,
}

const NOTHING: Taken = Taken::Payload(0..0);

impl Machine {
    /// Creates the state for an outbound connection from the container's SYN. `mss` is the largest segment that fits the
    /// container's interface.
    pub fn from_container(syn: &Segment, first: Seq, mss: u16, now: Instant) -> Machine {
        let mut download = Download::new(first, mss);
        download.adopt_options(syn);
        Machine::new(TcpState::Connecting, Upload::new(syn.seq + 1, syn.scale.is_some()), download, now)
    }

    /// Creates the state for an inbound connection that the host has accepted for a container.
    pub fn to_container(first: Seq, mss: u16, now: Instant) -> Machine {
        Machine::new(TcpState::SynSent, Upload::new(Seq(0), true), Download::new(first, mss), now)
    }

    fn new(state: TcpState, upload: Upload, download: Download, now: Instant) -> Machine {
        Machine {
            state,
            upload,
            download,
            is_final: false,
            is_broken: false,
            is_shut: false,
            is_fin_acknowledged: false,
            peer_liveness: PeerLiveness::default(),
            nagle: NagleDetector::new(now),
            keepalive: None,
            challenged_at: None,
            active_at: now,
        }
    }

    /// Limits the number of unacknowledged bytes in flight to the container.
    pub fn limit(&mut self, outstanding_max: u32) {
        self.download.outstanding_max = outstanding_max;
    }

    /// Sends keepalive probes while the connection is idle. Call this if the container is on another node.
    pub fn enable_keepalive(&mut self) {
        self.keepalive = Some(Keepalive::default());
    }

    /// Returns the time of the next keepalive probe. There is none after the container's FIN, because a container that has closed
    /// its socket would answer with a reset while the remote peer is still reading.
    fn keepalive_at(&self) -> Option<Instant> {
        let is_waiting =
            self.state == TcpState::Established && !self.upload.has_ended && !self.download.is_outstanding();
        self.keepalive.as_ref().filter(|_| is_waiting).map(|keepalive| keepalive.deadline(self.active_at))
    }

    /// Returns whether the round trip to the container takes milliseconds, so that much data can be in flight.
    pub fn is_long_path(&self) -> bool {
        self.download.timer.round_trip.long_path().is_some()
    }

    /// Lowers the MSS toward the container, and retransmits the segments that were too large (RFC 1191).
    pub fn lower_mss(&mut self, mss: u16) {
        if self.state == TcpState::Established && mss < self.download.mss {
            self.download.mss = mss;
            self.download.repeat();
        }
    }

    /// Records that the host socket has connected.
    pub fn connected(&mut self) {
        if self.state == TcpState::Connecting {
            self.state = TcpState::SynReceived;
        }
    }

    /// Processes a segment from the container. For a GSO frame, `parts` is its number of segments.
    pub fn take(&mut self, segment: &Segment, payload_bytes: usize, parts: usize, now: Instant) -> Taken {
        match self.state {
            TcpState::Connecting => self.take_while_connecting(segment),
            TcpState::SynSent => self.take_in_syn_sent(segment, payload_bytes, now),
            // A SYN with an earlier sequence number would be a delayed duplicate.
            TcpState::TimeWait if segment.has(SYN) && segment.seq.is_after(self.upload.next) => {
                Taken::Renewed
            }
            TcpState::SynReceived | TcpState::Established | TcpState::TimeWait => {
                self.take_in_order(segment, payload_bytes, parts, now)
            }
            TcpState::Closed { .. } => NOTHING,
        }
    }

    fn take_while_connecting(&mut self, segment: &Segment) -> Taken {
        let is_known = segment.seq + 1 == self.upload.next;
        match segment.flags & (SYN | RST) {
            // The container has retransmitted its SYN.
            SYN if is_known => NOTHING,
            SYN => Taken::Renewed,
            RST if segment.seq == self.upload.next => self.end(false, true),
            _ => NOTHING,
        }
    }

    /// Processes a segment in the SYN-SENT state (RFC 9293 section 3.10.7.3).
    fn take_in_syn_sent(&mut self, segment: &Segment, payload_bytes: usize, now: Instant) -> Taken {
        let is_answer = segment.has(ACK) && segment.ack == self.download.sent && self.has_sent_syn();
        if segment.has(ACK) && !is_answer {
            // The ACK belongs to an old connection that is still open in the container. The reset sent in reply closes that
            // connection, so the SYN can be retransmitted immediately. Do this only once.
            if self.challenged_at.replace(now).is_none() {
                self.download.repeat();
            }
            return segment.refusal(payload_bytes).map_or(NOTHING, Taken::Refused);
        }

        if segment.has(RST) {
            return if is_answer { self.end(false, true) } else { NOTHING };
        }

        if segment.has(SYN) {
            self.active_at = now;
            self.upload = Upload::new(segment.seq + 1, segment.scale.is_some());
            self.download.adopt_options(segment);
            if is_answer {
                self.state = TcpState::Established;
                self.download.take(segment, 1, now);
                self.upload.owes_ack = true;
            } else {
                // Simultaneous open: send the SYN again as a SYN-ACK.
                self.state = TcpState::SynReceived;
                self.download.repeat();
            }
        }
        NOTHING
    }

    fn has_sent_syn(&self) -> bool {
        self.download.sent != self.download.unacknowledged
    }

    /// Processes a segment of a synchronized connection (RFC 9293 section 3.10.7.4), with the stricter checks of RFC 5961.
    fn take_in_order(
        &mut self,
        segment: &Segment,
        payload_bytes: usize,
        parts: usize,
        now: Instant,
    ) -> Taken {
        let units = segment.units(payload_bytes);
        let expected = self.upload.next;
        let edge = self.upload.edge.or_later(expected);

        // Detect a keepalive probe (RFC 9293 section 3.8.4), a window probe, or a retransmission of the last byte. Each triggers
        // a check that the remote peer is alive. The check is skipped if the socket is full, because a peer that has closed its
        // window is alive.
        let is_probe = segment.seq + 1 == expected && payload_bytes <= 1 && segment.flags & !PSH == ACK;
        let is_probe = is_probe && self.state == TcpState::Established && !self.upload.is_held;
        if is_probe {
            self.peer_liveness.probe(now);
        }

        if expected.is_after(segment.seq + units) || segment.seq.is_after(edge) {
            if !segment.has(RST) && !is_probe {
                self.challenge(units > 0, now);
            }
            return NOTHING;
        }

        if segment.has(RST) {
            if segment.seq == expected {
                if self.has_all() && self.state == TcpState::Established {
                    // The container has dropped its state after all data was delivered, so treat this as a normal close.
                    self.download.complete();
                    return NOTHING;
                }
                return self.end(false, !self.has_all());
            }
            self.challenge(false, now);
            return NOTHING;
        }

        if segment.has(SYN) {
            if self.state == TcpState::SynReceived && segment.seq + 1 == expected {
                self.download.repeat();
            } else {
                self.challenge(false, now);
            }
            return NOTHING;
        }

        if !segment.has(ACK) {
            return NOTHING;
        }
        if self.state == TcpState::SynReceived {
            if segment.ack != self.download.sent || !self.has_sent_syn() {
                return segment.refusal(payload_bytes).map_or(NOTHING, Taken::Refused);
            }
            self.state = TcpState::Established;
        }
        if !self.download.accepts_ack(segment.ack) {
            self.challenge(false, now);
            return NOTHING;
        }

        // The answer to a keepalive probe does not postpone the idle timeout.
        if units > 0 || !self.keepalive.as_ref().is_some_and(|keepalive| keepalive.is_probing(self.active_at))
        {
            self.active_at = now;
        }

        self.download.take(segment, units, now);
        let owed = self.upload.owes_ack;
        let new = self.upload.admit(segment, payload_bytes, parts);
        self.upload.owes_ack &= owed || !is_probe;
        Taken::Payload(new)
    }

    /// Returns whether both sides have received all data and a FIN, so that at most the final ACK is missing.
    fn has_all(&self) -> bool {
        self.upload.has_ended && self.download.is_at_end() && !self.download.has_outstanding_data()
    }

    /// Schedules a challenge ACK for an unacceptable segment, so that a legitimate sender can resynchronize.
    fn challenge(&mut self, is_data: bool, now: Instant) {
        let is_due = self.challenged_at.is_none_or(|at| now.saturating_duration_since(at) >= CHALLENGE_PAUSE);
        if is_due || is_data {
            self.challenged_at = Some(now);
            self.upload.owes_ack = true;
        }
    }

    /// Records that the socket has accepted `bytes` bytes of in-order payload. `is_held` means that the socket is full, and that
    /// the caller buffers some of these bytes until it calls [`Machine::release`].
    pub fn accept(&mut self, bytes: usize, is_held: bool) {
        self.upload.accept(bytes, is_held);
        if let Some(round_trip) = self.download.timer.round_trip.long_path() {
            self.upload.follow_path(bytes, round_trip, self.active_at);
        }
        if bytes > 0 {
            let is_small = !bytes.is_multiple_of(self.download.mss.max(1).into());
            self.upload.is_unconfirmed = self.nagle.send(is_small, self.active_at);
            self.peer_liveness.expect_acknowledgement(self.active_at);
        }
    }

    /// Schedules a duplicate ACK, which reports a gap before the out-of-order segments that the caller has queued.
    pub fn report_gap(&mut self) {
        self.upload.report_gap(1);
    }

    /// Returns whether acknowledgments may carry SACK blocks.
    pub fn permits_sack(&self) -> bool {
        self.download.permits_sack
    }

    /// Records a sign of life from the remote peer, which releases any acknowledgment that was withheld from the container.
    pub fn peer_responded(&mut self) {
        if let Some(is_probed) = self.peer_liveness.end() {
            self.nagle.confirm();
            self.upload.owes_ack |= self.upload.confirm() || is_probed;
        }
    }

    /// Records that the socket has accepted all data that the caller was buffering.
    pub fn release(&mut self, now: Instant) {
        self.active_at = now;
        self.upload.release();
    }

    /// Returns whether an ACK should be sent before reading more packets from the container.
    pub fn is_urgent(&self) -> bool {
        self.upload.is_urgent()
    }

    /// Returns whether the only pending work is an ACK, which can be delayed to cover more data.
    pub fn may_delay_ack(&self) -> bool {
        self.state == TcpState::Established && self.upload.may_delay_ack() && self.download.is_idle()
    }

    /// Records that the socket may be readable. `is_final` means that the remote peer has sent its FIN, and `is_broken` means
    /// that the socket has an error.
    pub fn note_readable(&mut self, is_final: bool, is_broken: bool) {
        self.is_final |= is_final;
        self.is_broken |= is_broken;
        self.download.is_readable |= !self.download.has_ended();
    }

    /// Aborts the connection after a socket error, and sends a reset to the container.
    pub fn fail(&mut self) {
        self.end(true, true);
    }

    /// Aborts the connection without sending a reset to the container.
    pub fn abandon(&mut self) {
        self.end(false, true);
    }

    /// Returns the sequence number of the container's SYN. The result is valid only until the container sends data.
    pub fn syn(&self) -> Seq {
        Seq(self.upload.next.0.wrapping_sub(1))
    }

    fn end(&mut self, tells: bool, aborts: bool) -> Taken {
        if !matches!(self.state, TcpState::Closed { .. }) {
            self.state = TcpState::Closed { tells, aborts };
        }
        NOTHING
    }

    /// Returns the next action that the caller must perform.
    pub fn next(&mut self, now: Instant) -> Action {
        match self.state {
            TcpState::Connecting => Action::Wait,
            TcpState::SynReceived | TcpState::SynSent
                if self.download.next() == self.download.unacknowledged =>
            {
                self.write_syn(now)
            }
            TcpState::SynReceived | TcpState::SynSent => Action::Wait,
            TcpState::Established => self.next_of_open(now),
            TcpState::TimeWait if self.upload.owes_ack => self.write_ack(),
            TcpState::TimeWait => Action::Wait,
            TcpState::Closed { tells: true, aborts } => {
                self.state = TcpState::Closed { tells: false, aborts };
                Action::Write(self.upload.acknowledge(self.download.sent, RST))
            }
            TcpState::Closed { tells: false, aborts } => Action::End { aborts },
        }
    }

    fn write_syn(&mut self, now: Instant) -> Action {
        let mut syn = self.upload.acknowledge(self.download.next(), SYN);
        // The window of a SYN is never scaled.
        syn.window = u16::MAX;
        syn.mss = Some(self.download.mss);
        if self.state == TcpState::SynSent {
            (syn.flags, syn.ack) = (SYN, Seq(0));
        }
        syn.scale = self.upload.scales().then_some(SCALE);
        syn.permits_sack = self.state == TcpState::SynSent || self.download.permits_sack;
        self.upload.ack_sent();
        self.download.advance(1, now);
        Action::Write(syn)
    }

    fn next_of_open(&mut self, now: Instant) -> Action {
        if self.upload.duplicates > 0 {
            self.upload.duplicates -= 1;
            return self.write_ack();
        }
        if let Some(bytes) = self.download.discard() {
            return Action::Discard(bytes);
        }

        if self.upload.has_ended && !self.upload.is_held && !self.is_shut {
            self.is_shut = true;
            return Action::Shut;
        }
        if self.is_shut && self.download.is_complete() {
            self.state = if self.is_fin_acknowledged {
                TcpState::Closed { tells: false, aborts: false }
            } else {
                TcpState::TimeWait
            };
            return if self.is_fin_acknowledged { Action::End { aborts: false } } else { Action::Close };
        }

        if let Some((offset, bytes)) = self.download.next_copy(now) {
            let segment = self.upload.acknowledge(self.download.next(), 0);
            return Action::Copy { segment, offset, bytes };
        }

        if self.is_broken && !self.download.is_outstanding() {
            // Data that does not fit in the container's window is dropped, as it would be on a direct connection that is reset.
            self.end(true, true);
            return self.next(now);
        }

        if self.download.owes_fin() {
            let fin = self.upload.acknowledge(self.download.next(), FIN);
            self.fin_sent(now);
            return Action::Write(fin);
        }

        if std::mem::take(&mut self.download.owes_probe) {
            // Use a sequence number that the container has already acknowledged, so that it replies with its current window.
            let seq = Seq(self.download.unacknowledged.0.wrapping_sub(1));
            return Action::Write(self.upload.acknowledge(seq, 0));
        }

        self.download.wait(now);
        if let Some(check) = self.peer_liveness.next(now) {
            return Action::CheckPeer(check);
        }
        self.upload.is_peer_silent = self.peer_liveness.is_overdue(now) && !self.upload.is_held;
        if self.upload.owes_ack && !self.upload.is_peer_silent { self.write_ack() } else { Action::Wait }
    }

    fn write_ack(&mut self) -> Action {
        let segment = self.upload.acknowledge(self.download.sent, 0);
        self.upload.ack_sent();
        Action::Write(segment)
    }

    /// Records that an [`Action::Copy`] read `bytes` bytes, which must be more than 0, and completes the TCP flags in `segment`.
    /// `is_all` means that the socket has no more data, and that new data will trigger an event.
    pub fn copied(&mut self, segment: &mut Segment, bytes: usize, is_all: bool, now: Instant) {
        self.active_at = now;
        if self.download.is_new() {
            self.nagle.respond(now);
            self.peer_liveness.end();
            if self.upload.confirm() {
                let Segment { ack, window, .. } = self.upload.acknowledge(segment.seq, 0);
                (segment.ack, segment.window) = (ack, window);
            }
        } else {
            segment.flags |= PSH;
        }

        self.upload.ack_sent();
        self.download.advance(bytes as u32, now);
        if !is_all {
            return;
        }

        segment.flags |= PSH;
        if !self.is_final && !self.is_broken {
            self.download.is_readable = false;
        } else if !self.is_broken {
            self.download.finish();
            if self.download.owes_fin() {
                segment.flags |= FIN;
                self.fin_sent(now);
            }
        }
    }

    /// Records that a FIN was sent to the container.
    fn fin_sent(&mut self, now: Instant) {
        self.active_at = now;
        self.is_fin_acknowledged = self.upload.has_ended;
        self.upload.ack_sent();
        self.download.advance(1, now);
    }

    /// Records that an [`Action::Copy`] found no data at its offset.
    pub fn drain(&mut self, drained: Drained) {
        match drained {
            // A socket reports an error only once, and another call may have consumed it.
            _ if self.is_broken => self.fail(),
            Drained::Error => self.fail(),
            Drained::Empty if !self.is_final => self.download.is_readable = false,
            Drained::Empty | Drained::End => self.download.finish(),
        }
    }

    /// Returns the time at which [`Machine::expire`] must be called, unless a packet or an event arrives first.
    pub fn deadline(&self) -> Option<Instant> {
        let idle = match self.state {
            TcpState::Connecting | TcpState::Closed { .. } => return None,
            TcpState::TimeWait => return Some(self.active_at + TIME_WAIT),
            TcpState::SynReceived | TcpState::SynSent | TcpState::Established => self.idle_until(),
        };
        idle.into_iter()
            .chain(self.download.deadline())
            .chain(self.keepalive_at())
            .chain(self.peer_liveness.deadline())
            .min()
    }

    /// Returns the time at which the idle timeout expires. Returns `None` while data is waiting for the socket, because the
    /// host's kernel then detects a dead peer.
    fn idle_until(&self) -> Option<Instant> {
        let is_half_closed = self.upload.has_ended || self.download.has_ended();
        let idle_max = if is_half_closed { HALF_CLOSED_MAX } else { IDLE_MAX };
        (!self.upload.is_held).then(|| self.active_at + idle_max)
    }

    /// Processes any expired timers. Calling this before the deadline does nothing.
    pub fn expire(&mut self, now: Instant) {
        match self.state {
            TcpState::Connecting | TcpState::Closed { .. } => {}
            TcpState::TimeWait if now >= self.active_at + TIME_WAIT => {
                self.end(false, false);
            }
            TcpState::TimeWait => {}
            TcpState::SynReceived | TcpState::SynSent | TcpState::Established => {
                self.download.expire(now);
                if self.keepalive_at().is_some_and(|at| at <= now) {
                    self.keepalive = Some(Keepalive { probed_at: Some(now) });
                    self.download.owes_probe = true;
                }

                let timeouts_max =
                    if self.state == TcpState::Established { TIMEOUTS_MAX } else { SYN_TIMEOUTS_MAX };
                if self.download.timer.timeouts > timeouts_max
                    || self.idle_until().is_some_and(|until| until <= now)
                {
                    // If the container has already sent its FIN, close gracefully, so that the host's kernel delivers the
                    // remaining data.
                    self.end(true, !self.is_shut);
                }
            }
        }
    }

    pub fn state(&self) -> &'static str {
        match self.state {
            TcpState::Connecting | TcpState::SynReceived | TcpState::SynSent => "connecting",
            TcpState::Established if self.upload.has_ended || self.download.has_ended() => "half-closed",
            TcpState::Established => "established",
            TcpState::TimeWait | TcpState::Closed { .. } => "closed",
        }
    }

    pub fn mss(&self) -> u16 {
        self.download.mss
    }

    /// Returns the next sequence number expected from the container, and the next new sequence number to send to the container.
    pub fn position(&self) -> (Seq, Seq) {
        (self.upload.next, self.download.sent)
    }

    /// Returns whether the remote peer's FIN has reached the host socket.
    pub fn has_peer_finished(&self) -> bool {
        self.is_final
    }

    /// Returns whether the host socket is still connecting.
    pub fn is_connecting(&self) -> bool {
        self.state == TcpState::Connecting
    }

    /// Returns whether the handshake is still in progress.
    pub fn is_opening(&self) -> bool {
        matches!(self.state, TcpState::Connecting | TcpState::SynReceived | TcpState::SynSent)
    }

    pub fn is_closed(&self) -> bool {
        matches!(self.state, TcpState::TimeWait | TcpState::Closed { .. })
    }

    /// Returns whether all of the container's data and its FIN have arrived, and the connection was not aborted afterward.
    pub fn is_upload_complete(&self) -> bool {
        self.upload.has_ended && !matches!(self.state, TcpState::Closed { aborts: true, .. })
    }

    /// Returns the number of bytes of a pending [`Action::Discard`], which the caller must perform. Call this before closing the
    /// socket early, because the kernel resets a connection with unread data.
    pub fn take_discard(&mut self) -> Option<u32> {
        self.download.discard()
    }

    /// Returns whether the connection may be evicted when the flow limit is reached.
    pub fn may_yield(&self, now: Instant) -> bool {
        let idle = now.saturating_duration_since(self.active_at);
        match self.state {
            TcpState::TimeWait | TcpState::Closed { .. } => true,
            TcpState::Established if self.upload.is_held => false,
            TcpState::Established if self.upload.has_ended || self.download.has_ended() => {
                idle >= CLOSING_MIN
            }
            TcpState::Established => idle >= HALF_CLOSED_MAX,
            TcpState::Connecting | TcpState::SynReceived | TcpState::SynSent => false,
        }
    }

    /// Time of the last packet in either direction, apart from keepalive probes and their answers.
    pub fn active_at(&self) -> Instant {
        self.active_at
    }
}
