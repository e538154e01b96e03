//! TCP flows between containers and sockets of the host.
//!
//! # Theory of operation
//! There is no TCP stack here. A [`Machine`] mirrors the sequence numbers of one flow: those of the container stand for what the
//! host's socket has taken, and those that the container sees stand for positions in the socket's receive queue. Data is never
//! buffered. What the container sends is acknowledged once the socket has it, or for its last byte when the remote end has it
//! ([`peer_liveness`]). What the host receives stays in the socket until the container has acknowledged it, so a retransmission
//! is another copy from there.
//!
//! The machine does no I/O. Segments go in by [`Machine::take`], and [`Machine::next`] returns what is to be done, until that is
//! [`Action::Wait`]. The caller does each step and reports the result where the step says so.
//!
//! ```text
//! container ── segment ──> take ── payload ──> socket      accept
//! container <── segment ── next: Copy <─peek── socket      copied, or drain
//! ```
//!
//! A container's SYN is answered only when the host is connected, and a refused connection is refused. Both ends may close their
//! direction, or reset the flow, and the other end sees the same.
//!
//! # Limits
//! Timestamps are not negotiated. The gateway sends selective acknowledgements (see [`reorder`]) but ignores the container's: after a
//! loss it sends everything again from the first unacknowledged byte. Urgent data is delivered in line.

use std::ops::Range;
use std::time::{Duration, Instant};

use download::Download;
use nagle::NagleDetector;
use peer_liveness::{PeerCheck, PeerLiveness};
use segment::{ACK, FIN, PSH, RST, SYN, Segment, Seq};
use upload::{SCALE, Upload};

mod download;
mod nagle;
pub mod peer_liveness;
pub mod reorder;
mod retransmission;
pub mod segment;
mod upload;

/// Idle time after which an open flow ends, as in Linux's connection tracking.
pub const IDLE_MAX: Duration = Duration::from_secs(5 * 24 * 3600);

/// Idle time after which a flow ends if one of its directions has. No open flow may end earlier (RFC 5382 section 5).
pub const HALF_CLOSED_MAX: Duration = Duration::from_secs(2 * 3600 + 4 * 60);

/// Idle time after which such a flow may give way to another one: the shortest of a flow that is closing (RFC 5382 section 5).
pub const CLOSING_MIN: Duration = Duration::from_secs(4 * 60);

/// Time for which the container may repeat its FIN.
const TIME_WAIT: Duration = Duration::from_secs(2);

/// Time-outs without any packet from the container after which a flow is given up.
const TIMEOUTS_MAX: u8 = 10;

/// Time-outs after which a SYN is given up, as in Linux (`tcp_synack_retries`).
const SYN_TIMEOUTS_MAX: u8 = 5;

/// Shortest time between two answers to segments that are out of place, so that two ends never answer each other for ever.
const CHALLENGE_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Clone)]
pub struct Machine {
    state: TcpState,
    upload: Upload,
    download: Download,
    /// Whether the remote end has closed its direction: nothing comes after what the socket has.
    is_final: bool,
    /// Whether the host's socket has an error after the data that it still has.
    is_broken: bool,
    /// Whether the socket knows that the container sends no more.
    is_shut: bool,
    /// Whether the container has seen the acknowledgement of its FIN.
    is_fin_acknowledged: bool,
    peer_liveness: PeerLiveness,
    nagle: NagleDetector,
    challenged_at: Option<Instant>,
    /// Time of the last packet in either direction.
    active_at: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TcpState {
    /// The container has sent a SYN, and the host's socket connects.
    Connecting,
    /// The host is connected, and the container gets a SYN with an acknowledgement.
    SynReceived,
    /// The host has accepted a connection, and the container gets a SYN.
    SynSent,
    Established,
    /// Both directions have ended; the container may not know.
    TimeWait,
    /// `tells`: the container still has to get a reset. `aborts`: so has the remote end.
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
    /// Copy at most `bytes` bytes from the socket's receive queue, from `offset` on, and write them to the container after the
    /// segment's header. In between call [`Machine::copied`], or [`Machine::drain`] if there are none.
    Copy { segment: Segment, offset: u32, bytes: u32 },
    /// Remove this number of bytes from the beginning of the socket's receive queue.
    Discard(u32),
    /// End the sending direction of the socket.
    Shut,
    /// Check whether the remote end has given this evidence, and call [`Machine::peer_responded`] if so.
    CheckPeer(PeerCheck),
    /// Close the socket. The flow still answers the container.
    Close,
    /// Forget the flow, and close its socket. `aborts`: so that the remote end gets a reset.
    End { aborts: bool },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Taken {
    /// This part of the payload is for the socket: call [`Machine::accept`]. Empty if there is none.
    Payload(Range<usize>),
    Refused(Segment),
    /// The container has begun another connection from the same port. This flow is over; the segment begins the next one.
    Renewed,
}

/// State of the host's socket at an offset of its queue where there is no data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Drained {
    /// No more data yet; more makes an event.
    Empty,
    /// The end of the remote end's data.
    End,
    Error,
}

const NOTHING: Taken = Taken::Payload(0..0);

impl Machine {
    /// A flow that a container begins with this SYN. `mss`: largest segment for the container's interface.
    pub fn from_container(syn: &Segment, first: Seq, mss: u16, now: Instant) -> Machine {
        let mut download = Download::new(first, mss);
        download.adopt_options(syn);
        Machine::new(TcpState::Connecting, Upload::new(syn.seq + 1, syn.scale.is_some()), download, now)
    }

    /// A flow that the host has accepted for a container.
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
            challenged_at: None,
            active_at: now,
        }
    }

    /// Limits the data that is sent to the container and not acknowledged, bytes.
    pub fn limit(&mut self, outstanding_max: u32) {
        self.download.limit(outstanding_max);
    }

    /// Lowers the size of segments to the container, and retransmits those that were too large (RFC 1191).
    pub fn lower_mss(&mut self, mss: u16) {
        if self.state == TcpState::Established && mss < self.download.mss {
            self.download.mss = mss;
            self.download.repeat();
        }
    }

    /// Notes that the host's socket is connected.
    pub fn connected(&mut self) {
        if self.state == TcpState::Connecting {
            self.state = TcpState::SynReceived;
        }
    }

    /// Handles a segment of the container, which came as `parts` segments.
    pub fn take(&mut self, segment: &Segment, payload_bytes: usize, parts: usize, now: Instant) -> Taken {
        match self.state {
            TcpState::Connecting => self.take_while_connecting(segment),
            TcpState::SynSent => self.take_in_syn_sent(segment, payload_bytes, now),
            // An earlier number is that of a late duplicate.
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
            // A repeated SYN.
            SYN if is_known => NOTHING,
            SYN => Taken::Renewed,
            RST if segment.seq == self.upload.next => self.end(false, true),
            _ => NOTHING,
        }
    }

    /// Takes a segment in the state SYN-SENT (RFC 9293 section 3.10.7.3).
    fn take_in_syn_sent(&mut self, segment: &Segment, payload_bytes: usize, now: Instant) -> Taken {
        let is_answer = segment.has(ACK) && segment.ack == self.download.sent && self.has_sent_syn();
        if segment.has(ACK) && !is_answer {
            // From an earlier connection that only the container remembers. It forgets that now, so the SYN is repeated at once,
            // unless that did not help.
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
                // Both have called each other: the SYN is sent again, with an acknowledgement.
                self.state = TcpState::SynReceived;
                self.download.repeat();
            }
        }
        NOTHING
    }

    fn has_sent_syn(&self) -> bool {
        self.download.sent != self.download.unacknowledged
    }

    /// Takes a segment of an open connection (RFC 9293 section 3.10.7.4), with the stricter checks of RFC 5961.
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
        // A keep-alive probe, a question for the window (RFC 9293 section 3.8.4), or the last byte again. A remote end that has
        // closed its window is there, and is not asked.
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
                    // The container has forgotten the flow, but not taken anything back.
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
        self.active_at = now;
        self.download.take(segment, units, now);
        let owed = self.upload.owes_ack;
        let new = self.upload.admit(segment, payload_bytes, parts);
        self.upload.owes_ack &= owed || !is_probe;
        Taken::Payload(new)
    }

    /// Whether each end has all data of the other, and knows that there is no more; but for the acknowledgement of the last FIN.
    fn has_all(&self) -> bool {
        self.upload.has_ended && self.download.is_at_end() && !self.download.has_outstanding_data()
    }

    /// Answers a segment that is out of place with the present state, so that an honest container corrects itself.
    fn challenge(&mut self, is_data: bool, now: Instant) {
        let is_due = self.challenged_at.is_none_or(|at| now.saturating_duration_since(at) >= CHALLENGE_PAUSE);
        if is_due || is_data {
            self.challenged_at = Some(now);
            self.upload.owes_ack = true;
        }
    }

    /// Notes that the socket has taken this number of payload bytes, in order. `is_held`: it is full, and the caller keeps some
    /// of these bytes for it, until [`Machine::release`].
    pub fn accept(&mut self, bytes: usize, is_held: bool) {
        self.upload.accept(bytes, is_held);
        if bytes > 0 {
            let is_small = !bytes.is_multiple_of(self.download.mss.max(1).into());
            self.upload.is_unconfirmed = self.nagle.send(is_small, self.active_at);
            self.peer_liveness.expect_acknowledgement(self.active_at);
        }
    }

    /// Tells the container that data is missing before segments that the caller has queued.
    pub fn report_gap(&mut self) {
        self.upload.report_gap(1);
    }

    /// Whether acknowledgements may carry SACK blocks.
    pub fn permits_sack(&self) -> bool {
        self.download.permits_sack
    }

    /// Notes evidence of the remote end that the container waits for.
    pub fn peer_responded(&mut self) {
        if let Some(is_probed) = self.peer_liveness.end() {
            self.nagle.confirm();
            self.upload.owes_ack |= self.upload.confirm() || is_probed;
        }
    }

    /// Notes that the socket has taken all that was held.
    pub fn release(&mut self, now: Instant) {
        self.active_at = now;
        self.upload.release();
    }

    /// Whether the container should get an acknowledgement before its next packets are read.
    pub fn is_urgent(&self) -> bool {
        self.upload.is_urgent()
    }

    /// Whether there is nothing to do but to acknowledge data, which may be done later, for more data at once.
    pub fn may_delay_ack(&self) -> bool {
        self.state == TcpState::Established && self.upload.may_delay_ack() && self.download.is_idle()
    }

    /// Notes that the socket may have something to read. `is_final`: the remote end has closed its direction. `is_broken`: there
    /// is an error.
    pub fn note_readable(&mut self, is_final: bool, is_broken: bool) {
        self.is_final |= is_final;
        self.is_broken |= is_broken;
        self.download.is_readable |= !self.download.has_ended();
    }

    /// Ends the flow after an error of the socket. The container gets a reset.
    pub fn fail(&mut self) {
        self.end(true, true);
    }

    /// Ends the flow without a reset for the container.
    pub fn abandon(&mut self) {
        self.end(false, true);
    }

    /// Number of the container's SYN, while nothing but that has come.
    pub fn syn(&self) -> Seq {
        Seq(self.upload.next.0.wrapping_sub(1))
    }

    fn end(&mut self, tells: bool, aborts: bool) -> Taken {
        if !matches!(self.state, TcpState::Closed { .. }) {
            self.state = TcpState::Closed { tells, aborts };
        }
        NOTHING
    }

    /// Returns what is to be done next.
    pub fn next(&mut self, now: Instant) -> Action {
        match self.state {
            TcpState::Connecting => Action::Wait,
            TcpState::SynReceived | TcpState::SynSent
                if self.download.next == self.download.unacknowledged =>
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
        let mut syn = self.upload.acknowledge(self.download.next, SYN);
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
        if let Some((offset, bytes)) = self.download.next_copy() {
            let segment = self.upload.acknowledge(self.download.next, 0);
            return Action::Copy { segment, offset, bytes };
        }
        if self.is_broken && !self.download.is_outstanding() {
            // What the container has no room for would have been lost with the connection.
            self.end(true, true);
            return self.next(now);
        }
        if self.download.owes_fin() {
            let fin = self.upload.acknowledge(self.download.next, FIN);
            self.fin_sent(now);
            return Action::Write(fin);
        }
        if std::mem::take(&mut self.download.owes_probe) {
            // A byte that the container has already: it answers with its window.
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

    /// Notes that a [`Action::Copy`] finds this number of bytes, more than 0, and completes the flags of its segment. `is_all`:
    /// the socket had no more, and more makes an event.
    pub fn copied(&mut self, segment: &mut Segment, bytes: usize, is_all: bool, now: Instant) {
        self.active_at = now;
        if self.download.is_new() {
            self.nagle.respond(now);
            self.peer_liveness.end();
            if self.upload.confirm() {
                let Segment { ack, window, .. } = self.upload.acknowledge(segment.seq, 0);
                (segment.ack, segment.window) = (ack, window);
            }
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

    /// Notes that a FIN is sent.
    fn fin_sent(&mut self, now: Instant) {
        self.is_fin_acknowledged = self.upload.has_ended;
        self.upload.ack_sent();
        self.download.advance(1, now);
    }

    /// Notes that there was nothing at the offset of a [`Action::Copy`].
    pub fn drain(&mut self, drained: Drained) {
        match drained {
            // An error is reported by one call only, which may have been another one.
            _ if self.is_broken => self.fail(),
            Drained::Error => self.fail(),
            Drained::Empty if !self.is_final => self.download.is_readable = false,
            Drained::Empty | Drained::End => self.download.finish(),
        }
    }

    /// Time at which [`Machine::expire`] has something to do, unless there is a packet or an event before.
    pub fn deadline(&self) -> Option<Instant> {
        let idle = match self.state {
            TcpState::Connecting | TcpState::Closed { .. } => return None,
            TcpState::TimeWait => return Some(self.active_at + TIME_WAIT),
            TcpState::SynReceived | TcpState::SynSent | TcpState::Established => self.idle_until(),
        };
        idle.into_iter().chain(self.download.timer.deadline).chain(self.peer_liveness.deadline()).min()
    }

    /// Time at which the flow ends if there are no more packets. `None` while the socket still has to take data: then it is for
    /// the host's kernel to find out that the remote end is gone.
    fn idle_until(&self) -> Option<Instant> {
        let is_half_closed = self.upload.has_ended || self.download.has_ended();
        let idle_max = if is_half_closed { HALF_CLOSED_MAX } else { IDLE_MAX };
        (!self.upload.is_held).then(|| self.active_at + idle_max)
    }

    /// Handles the time. Too early a call does nothing.
    pub fn expire(&mut self, now: Instant) {
        match self.state {
            TcpState::Connecting | TcpState::Closed { .. } => {}
            TcpState::TimeWait if now >= self.active_at + TIME_WAIT => {
                self.end(false, false);
            }
            TcpState::TimeWait => {}
            TcpState::SynReceived | TcpState::SynSent | TcpState::Established => {
                self.download.expire(now);
                let timeouts_max =
                    if self.state == TcpState::Established { TIMEOUTS_MAX } else { SYN_TIMEOUTS_MAX };
                if self.download.timer.timeouts > timeouts_max
                    || self.idle_until().is_some_and(|until| until <= now)
                {
                    // The host's kernel still delivers what the socket took before the container's end.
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

    /// The next numbers that are expected: of the container's data, and of its acknowledgements.
    pub fn position(&self) -> (Seq, Seq) {
        (self.upload.next, self.download.sent)
    }

    /// Whether the host's socket still connects.
    pub fn is_connecting(&self) -> bool {
        self.state == TcpState::Connecting
    }

    /// Whether the two ends have not found each other yet.
    pub fn is_opening(&self) -> bool {
        matches!(self.state, TcpState::Connecting | TcpState::SynReceived | TcpState::SynSent)
    }

    pub fn is_closed(&self) -> bool {
        matches!(self.state, TcpState::TimeWait | TcpState::Closed { .. })
    }

    /// Whether the flow may give way to another one where there are too many.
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

    /// Time of the last packet in either direction.
    pub fn active_at(&self) -> Instant {
        self.active_at
    }
}
