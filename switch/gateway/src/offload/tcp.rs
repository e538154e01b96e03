//! TCP connections that use kernel NAT: eBPF programs translate their packets, and no host socket carries their data
//! ([`vswitch_fastpath::nat`]).
//!
//! The SYN of each connection takes the slow path. The worker checks it against the same rules as any other flow. It then
//! reserves the connection's addresses and ports on the host, installs the translation in the kernel, and sends the SYN. After
//! that, the worker only checks periodically whether the connection is still alive. Inbound connections to published ports are
//! set up in [`inbound`].
//!
//! [`bypass`] decides whether a connection's packets may bypass the host's network stack. While they may not, the connection is
//! still an [`OffloadedConnection`], but its NAT entry is marked as not offloaded and the worker translates its packets.
//!
//! All other connections are proxied by [`tcp`](crate::tcp). These are connections to the host itself, connections from ports
//! without the fast path, and connections that start while the host or the route is not plain. A connection also restarts as a
//! proxied connection in two cases:
//!
//! - The host's own NAT rewrites the reply, so that the reply reaches the reservation socket instead of the eBPF program.
//! - The container retransmits its SYN without any reply. Third-party eBPF programs may translate a service address only for host
//!   sockets.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use nix::sys::epoll::{EpollEvent, EpollFlags};
use slotmap::Key as _;
use vswitch_datapath::budget::Cost;
use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_datapath::frame::packet::Packet;
use vswitch_datapath::gateway::egress::{Service, may_reply, reach};
use vswitch_datapath::gateway::icmp::Problem;
use vswitch_datapath::gateway::tcp::segment::{ACK, FIN, PSH, RST, SYN, Segment, Seq, TcpAddresses};
use vswitch_datapath::gateway::tcp::{CLOSING_MIN, HALF_CLOSED_MAX, IDLE_MAX};
use vswitch_fastpath::nat::{Connection, Sent, Translation};
use vswitch_proto::api::{GatewayCounter, SocketReason};
use vswitch_proto::id::PortId;
use vswitch_sys::conntrack;
use vswitch_sys::tcp;

use super::reservations::Reservation;
use super::{IpFields, KernelNat, has_same_addresses, not_ready};
use crate::tcp::Outcome;
use crate::{After, Context, Flow, FlowInfo, FlowKey, FlowTuple, Gateway, Io};
use bypass::{Bypass, Direction};

mod bypass;
pub(crate) mod inbound;
mod slow_path;

/// Delay before the first periodic check of a new connection.
const FIRST_CHECK: Duration = Duration::from_millis(10);
/// Maximum interval between periodic checks of a connection. The interval grows with the connection's age.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Minimum connection age at which a repeated SYN counts as a retransmission. Containers retransmit after one second, so an
/// earlier copy must have been duplicated in transit.
const SENT_AGAIN_FROM: Duration = Duration::from_millis(500);

/// Lower bound of the host's TCP connect timeout ([`syn_time`]).
const SYN_TIME_MIN: Duration = Duration::from_secs(1);

/// Minimum time for which the kernel keeps translating a closed connection, in case its last packets are retransmitted.
const LINGER: Duration = Duration::from_secs(2);

/// Connection age at which the worker starts polling the reservation socket, so that `ss -K` takes effect immediately. Younger
/// connections are checked often enough anyway.
const POLLED_FROM: Duration = Duration::from_millis(500);

/// Delay before the first check of a connection inherited from a previous daemon process.
const TAKEN_OVER_FOR: Duration = Duration::from_millis(500);

/// Timeout for a client that does not complete the handshake. It is twice the longest interval between the container's SYN-ACK
/// retransmissions.
const CLIENT_SILENCE_MAX: Duration = Duration::from_secs(64);

/// A TCP connection that uses kernel NAT.
pub(crate) struct OffloadedConnection {
    pub(crate) tuple: FlowTuple,
    addresses: TcpAddresses,
    translation: Translation,
    reservation: Reservation,
    /// Whether the reservation socket is in the worker's epoll set.
    is_polled: bool,
    bypass: Bypass,
    /// IP header fields from the container's last packet that went through the worker.
    ip_fields: IpFields,
    /// The SYN that opened the connection.
    syn: Segment,
    /// Whether the remote peer has sent nothing yet, so the connection counts against the handshake limits.
    is_opening: bool,
    /// Traffic sent by the container and by the remote peer, as of the last check.
    sent: [Sent; 2],
    opened_at: Instant,
    /// Sequence number of the last RST from the remote peer for which the worker probed whether the container accepted it.
    probed_reset: Option<u32>,
    /// Time of the last check that found new packets.
    active_at: Instant,
    /// Time of the first check that found the connection closed.
    closed_at: Option<Instant>,
}

/// A connection that cannot use kernel NAT and must be restarted as a proxied connection.
pub(crate) struct ProxyFallback {
    pub(crate) tuple: FlowTuple,
    pub(crate) addresses: TcpAddresses,
    pub(crate) syn: Segment,
    pub(crate) reason: SocketReason,
}

/// Opens an outbound connection with kernel NAT. The caller must have checked the container's flow limit ([`Gateway::admit`]).
///
/// # Errors
/// The reason why the connection must be proxied instead.
pub(crate) fn open_outbound(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    tuple: FlowTuple,
    addresses: TcpAddresses,
    packet: &Packet<'_>,
    syn: &Segment,
) -> Result<(), SocketReason> {
    let remote = tuple.remote.ok_or(SocketReason::NotReady)?;
    let kernel = gateway.offload.open_if_enabled(&gateway.io).ok_or(SocketReason::NotReady)?;
    kernel.check(cx, tuple.port, remote)?;
    if let Some(obstacle) = &kernel.policy().for_tcp(remote).obstacle {
        return Err(obstacle.reason);
    }

    let own = cx.tables.ports.get(&tuple.port).ok_or(SocketReason::NotReady)?;
    // The eBPF programs deliver replies only to the port's own MAC address, so they cannot serve a nested container, for example.
    if own.mac != addresses.envelope.container {
        return Err(SocketReason::Mac);
    }
    // Packets from any other IP address go to the workers, so the eBPF programs would never see the connection close.
    if !own.has(tuple.container.ip()) {
        return Err(SocketReason::Ip);
    }

    if let Some(reason) = kernel.proxied.find(remote, cx.now) {
        return Err(reason);
    }

    // Preserve the container's source port if possible. With another port, the remote peer might still have state from another
    // container's connection.
    let port = Some(tuple.container.port()).filter(|port| gateway.ports.is_for_connections(*port));
    let (reservation, translation) =
        kernel.translate(&tuple, &addresses, remote, port.unwrap_or_default(), syn.seq, cx.now)?;

    let connection = *translation.connection();
    let flow = OffloadedConnection::new(tuple, addresses, translation, reservation, cx.now);
    let mut flow =
        OffloadedConnection { syn: *syn, is_opening: true, ip_fields: IpFields::of(packet), ..flow };
    flow.begin_handshake(kernel);

    let sent = kernel.send(&connection, flow.ip_fields, packet.transport, &mut gateway.io.buffer);
    gateway.io.cost += Cost::written(packet.transport.len());
    if let Err(error) = sent {
        let _ = flow.translation.remove();
        return match error.kind() {
            // The conntrack table is full. The container will retransmit the SYN.
            ErrorKind::PermissionDenied if conntrack::is_full() => Ok(()),
            // The error does not distinguish a firewall drop from a reject. A socket does: it retries after a drop and fails
            // after a reject.
            ErrorKind::PermissionDenied => Err(SocketReason::Blocked),
            _ => Err(SocketReason::NotReady),
        };
    }

    kernel.expect_packets(&flow.reservation, tuple);
    // The caller has already checked the flow limit.
    let key = gateway.add(Flow::Offloaded(Box::new(flow))).map_err(not_ready)?;
    gateway.io.count(GatewayCounter::TranslatedFlows, 1);
    gateway.io.handshakes.begin(tuple, key, cx.now);
    gateway.io.scheduler.wake_about(key, cx.now + FIRST_CHECK);

    Ok(())
}

/// The state of a connection, derived from the packets that both sides have sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Connecting,
    Established,
    HalfClosed,
    Closed,
}

impl State {
    fn of([container, remote]: &[Sent; 2]) -> State {
        // A remote reset counts only with the exact sequence number that the container expects (RFC 5961 section 3.2). The
        // container's own resets are always genuine.
        let is_reset = container.reset_at.is_some() || remote.reset_at == Some(container.acknowledged);
        let has_ended = |one: &Sent, other: &Sent| one.finished_at == Some(other.acknowledged);
        match (container.finished_at, remote.finished_at) {
            _ if is_reset => State::Closed,
            _ if has_ended(container, remote) && has_ended(remote, container) => State::Closed,
            (None, None) if remote.packets == 0 => State::Connecting,
            (None, None) => State::Established,
            _ => State::HalfClosed,
        }
    }
}

impl OffloadedConnection {
    fn new(
        tuple: FlowTuple,
        addresses: TcpAddresses,
        translation: Translation,
        reservation: Reservation,
        now: Instant,
    ) -> OffloadedConnection {
        OffloadedConnection {
            tuple,
            addresses,
            translation,
            reservation,
            is_polled: false,
            bypass: Bypass::inherited(true),
            ip_fields: IpFields::DEFAULT,
            syn: Segment::default(),
            is_opening: false,
            sent: Default::default(),
            opened_at: now,
            probed_reset: None,
            active_at: now,
            closed_at: None,
        }
    }

    pub fn is_closed(&self) -> bool {
        self.translation.sent().is_ok_and(|sent| State::of(&sent) == State::Closed)
    }

    fn is_published(&self) -> bool {
        self.translation.connection().is_published
    }

    /// Stops counting the connection against its container's limits, and removes its reservation socket from the epoll set.
    pub fn unregister(&mut self, io: &mut Io, kernel: &mut KernelNat) {
        self.end_handshake(io, kernel);
        kernel.served.remove(&self.reservation.socket.cookie());
        if self.is_polled {
            // The socket may be reused for another connection. If this fails, stale events are ignored.
            let _ = io.epoll.delete(self.reservation.socket.stream());
        }
    }

    /// Stops counting the connection against the handshake limits, because it is established or has failed.
    fn end_handshake(&mut self, io: &mut Io, kernel: &mut KernelNat) {
        if std::mem::take(&mut self.is_opening) {
            if self.is_published() {
                kernel.half_open.end_handshake(self.tuple.port);
            } else {
                io.handshakes.end(&self.tuple);
            }
        }
    }

    /// Stops counting the connection as a handshake if it was answered since the last check. Returns whether it still counts.
    pub fn update_handshake(&mut self, io: &mut Io, kernel: &mut KernelNat) -> bool {
        if self.translation.sent().is_ok_and(|[_, remote]| remote.packets > 0) {
            self.end_handshake(io, kernel);
        }
        self.is_opening
    }

    /// Handles a segment from the container that the eBPF programs passed to the worker.
    pub fn handle_segment(
        &mut self,
        segment: &Segment,
        payload: &[u8],
        packet: &Packet<'_>,
        io: &mut Io,
        kernel: &mut KernelNat,
        cx: &Context<'_>,
    ) -> Outcome {
        let is_first = segment.flags & (SYN | ACK | RST) == SYN;
        if is_first {
            // If this flow is inbound, a SYN from the container starts a new outbound connection, which is subject to different
            // rules.
            if self.is_published() || segment.seq != self.syn.seq {
                return Outcome::Renewed;
            }
            if self.is_unanswered(kernel, cx.now) {
                return Outcome::Fallback(self.to_fallback(SocketReason::Unanswered));
            }
            self.forget_refusal();
        }

        let connection = *self.translation.connection();
        let header = &packet.transport[..packet.transport.len() - payload.len()];
        let part_bytes = packet.segment_bytes.map_or(payload.len(), usize::from).max(1);
        let ip_bytes = if packet.source.is_ipv4() { 20 } else { 40 };
        if ip_bytes + header.len() + part_bytes.min(payload.len()) > connection.mtu as usize {
            io.report(cx, self.tuple.port, packet, None, Problem::TooBig { mtu: connection.mtu });
            return Outcome::Flow(After::Keep);
        }

        self.ip_fields = IpFields::of(packet);
        self.require_entry(kernel, cx.now);

        if self.bypass.is_probing() && segment.flags == ACK && payload.is_empty() {
            let mut probe = header.to_vec();
            probe[4..8].copy_from_slice(&segment.seq.0.wrapping_sub(1).to_be_bytes());
            // Ignore errors, because the probe may be repeated.
            let _ = kernel.send(&connection, self.ip_fields, &probe, &mut io.buffer);
        }

        let parts = payload.len().div_ceil(part_bytes).max(1);
        for index in 0..parts {
            let offset = index * part_bytes;
            let mut part = [header, &payload[offset..payload.len().min(offset + part_bytes)]].concat();
            part[4..8].copy_from_slice(&(segment.seq + offset as u32).0.to_be_bytes());
            if index + 1 < parts {
                part[13] &= !(FIN | PSH);
            }

            // If the send fails, the container will retransmit the segment.
            if kernel.send(&connection, self.ip_fields, &part, &mut io.buffer).is_ok() && !is_first {
                self.record_passed(Direction::Outbound, kernel, cx.now);
            }
            io.cost += Cost::written(part.len());
        }

        Outcome::Flow(After::Keep)
    }

    /// Whether a retransmitted SYN suggests that the destination is reachable only through a host socket. This is the case if the
    /// destination has not replied to this connection or to any other recent kernel NAT connection. If it has replied to others,
    /// the SYN was simply lost.
    fn is_unanswered(&self, kernel: &KernelNat, now: Instant) -> bool {
        let destination = self.translation.connection().remote;
        now.saturating_duration_since(self.opened_at) >= SENT_AGAIN_FROM
            && self.translation.sent().is_ok_and(|[_, remote]| remote.packets == 0)
            && tcp::dropped_packets(self.reservation.socket.stream())
                .is_ok_and(|packets| packets == self.reservation.packets)
            && kernel.answering.find(destination, now).is_none()
    }

    /// Returns the data needed to restart this connection as a proxied connection.
    fn to_fallback(&self, reason: SocketReason) -> ProxyFallback {
        ProxyFallback { tuple: self.tuple, addresses: self.addresses, syn: self.syn, reason }
    }

    /// Clears the connection's recorded traffic if the container has sent a reset, so that the connection does not count as
    /// closed. Call this when the SYN is retransmitted. The container sent that reset either to refuse an inbound client, or to
    /// close an older connection that the remote peer still had open.
    fn forget_refusal(&mut self) {
        if self.translation.sent().is_ok_and(|[container, _]| container.reset_at.is_some()) {
            self.restart();
        }
    }

    /// Clears the recorded traffic, for a new handshake or a new connection with the same addresses.
    fn restart(&mut self) {
        // If this fails, the connection appears closed and is removed. The next attempt then gets a new translation.
        let _ = self.translation.restart();
        (self.sent, self.closed_at, self.probed_reset) = Default::default();
    }

    /// Runs the periodic check of a connection: whether it is still alive, and whether it is still allowed.
    pub fn check(&mut self, key: FlowKey, io: &mut Io, kernel: &mut KernelNat, cx: &Context<'_>) -> After {
        let Ok(sent) = self.translation.sent() else { return After::End };
        let state = State::of(&sent);
        let are_missed = state == State::Connecting && self.misses_answers();
        self.count(sent, io, kernel, cx.now);

        if are_missed || self.is_killed(state) || !self.is_allowed(kernel, cx) {
            self.abort(are_missed, io, kernel, cx);
            return After::End;
        }

        self.closed_at = self.closed_at.or(Some(cx.now)).filter(|_| state == State::Closed);
        let idle = cx.now.saturating_duration_since(self.active_at);
        let age = cx.now.saturating_duration_since(self.opened_at);
        let is_probed = self.probe_after_reset(state, &sent, io, cx);

        if state == State::Connecting && !self.is_published() && self.is_given_up(age) {
            io.report_syn(cx, self.tuple.port, &self.addresses, self.syn.seq, Problem::HostUnreachable);
            return After::End;
        }

        // Retransmission intervals double. So if packets continued for some time after the close, extend the linger period by
        // that time.
        let busy = self.active_at.saturating_duration_since(self.closed_at.unwrap_or(self.active_at));
        let idle_max = match state {
            State::Closed => LINGER + busy,
            State::HalfClosed => HALF_CLOSED_MAX,
            State::Connecting if self.is_published() => CLIENT_SILENCE_MAX,
            State::Connecting | State::Established => IDLE_MAX,
        };
        if idle >= idle_max {
            return After::End;
        }

        // The container may keep sending after a reset that the remote peer has not accepted.
        let is_over = state == State::Closed && busy.is_zero();
        if is_over {
            self.delete_entry(kernel);
        } else if self.check_host(io, kernel, cx) == After::End {
            self.abort(false, io, kernel, cx);
            return After::End;
        }

        let pause = match state {
            _ if is_probed => FIRST_CHECK,
            State::Closed => idle_max.min(CHECK_INTERVAL_MAX),
            _ => age.clamp(FIRST_CHECK, CHECK_INTERVAL_MAX),
        };
        io.scheduler.wake_about(key, cx.now + pause.min(idle_max - idle));
        if let Some(at) = self.bypass.next_probe_at().filter(|at| *at > cx.now) {
            io.scheduler.wake_about(key, at);
        }

        if !self.is_polled && !is_over && age >= POLLED_FROM {
            let event = EpollEvent::new(EpollFlags::EPOLLERR | EpollFlags::EPOLLET, key.data().as_ffi());
            self.is_polled = io.epoll.add(self.reservation.socket.stream(), event).is_ok();
        }

        After::Keep
    }

    /// Whether the reservation socket of an open connection was aborted, for example by `ss -K`.
    fn is_killed(&self, state: State) -> bool {
        let error = || self.reservation.socket.stream().take_error().ok().flatten();
        matches!(state, State::Established | State::HalfClosed)
            && error().is_some_and(|error| error.kind() == ErrorKind::ConnectionAborted)
    }

    /// Whether a host socket would have given up connecting by now, because the SYN timed out or neighbor resolution failed.
    fn is_given_up(&self, age: Duration) -> bool {
        matches!(self.reservation.socket.stream().take_error(), Ok(Some(_)))
            || age >= SYN_TIME_MIN && age >= syn_time()
    }

    /// Whether a reply to the container's SYN reached the reservation socket without going through the eBPF program on the
    /// external interface.
    fn misses_answers(&mut self) -> bool {
        let packets =
            tcp::dropped_packets(self.reservation.socket.stream()).unwrap_or(self.reservation.packets);
        packets != std::mem::replace(&mut self.reservation.packets, packets) && self.may_be_natted_by_host()
    }

    /// Probes the container to find out whether it accepted a reset from the remote peer. This is uncertain if unacknowledged
    /// data arrived just before the reset. The container responds with a reset if the connection is closed, and with an ACK
    /// otherwise. Returns whether a probe was sent.
    fn probe_after_reset(&mut self, state: State, sent: &[Sent; 2], io: &mut Io, cx: &Context<'_>) -> bool {
        let reset_at = sent[1].reset_at;
        if matches!(state, State::Closed | State::Connecting) || reset_at == self.probed_reset {
            return false;
        }
        self.probed_reset = reset_at;
        self.send_keepalive(sent, io, cx);
        true
    }

    /// Sends the container a keepalive probe, to which it must respond.
    fn send_keepalive(&self, [container, remote]: &[Sent; 2], io: &mut Io, cx: &Context<'_>) {
        let seq = Seq(container.acknowledged.wrapping_sub(1));
        let ack = Seq(remote.acknowledged);
        let question = Segment { seq, ack, flags: ACK, ..Segment::default() };
        io.write_segment(cx, self.tuple.port, &self.addresses, &question);
    }

    /// Aborts a connection that can no longer use kernel NAT. An outbound connection that is still in the handshake is restarted
    /// as a proxied connection.
    fn abort(&mut self, are_missed: bool, io: &mut Io, kernel: &mut KernelNat, cx: &Context<'_>) {
        if are_missed && !self.is_published() {
            kernel.proxied.add(self.translation.connection().remote, SocketReason::HostNat, cx.now);
        }

        if State::of(&self.sent) == State::Connecting {
            if self.is_published() {
                return;
            }
            let reason = if are_missed { SocketReason::HostNat } else { SocketReason::NotReady };
            kernel.fallbacks.push(self.to_fallback(reason));
        } else {
            // Stop translating, so that the container's responses reach this worker, which answers them with a reset. See
            // `close`.
            let _ = self.translation.stop();
            let next = Seq(self.sent[0].acknowledged);
            let reset = Segment { seq: next, flags: RST, ..Segment::default() };
            io.write_segment(cx, self.tuple.port, &self.addresses, &reset);
            self.send_keepalive(&self.sent, io, cx);
        }
    }

    /// Updates the counters and the activity time with the traffic since the last check.
    fn count(&mut self, sent: [Sent; 2], io: &mut Io, kernel: &mut KernelNat, now: Instant) {
        let [container, remote] = std::mem::replace(&mut self.sent, sent);
        if [container.packets, remote.packets] != sent.map(|sent| sent.packets) {
            self.active_at = now;
        }
        io.count(GatewayCounter::SentBytes, sent[0].bytes.saturating_sub(container.bytes));
        io.count(GatewayCounter::ReceivedBytes, sent[1].bytes.saturating_sub(remote.bytes));
        if self.is_opening && !self.is_published() && sent[1].packets > 0 {
            kernel.answering.add(self.translation.connection().remote, (), now);
        }
        // The handshake is also over if the container has refused the client.
        if sent[1].packets > 0 || sent[0].reset_at.is_some() {
            self.end_handshake(io, kernel);
        }
    }

    /// Whether the current network rules and host configuration still allow this connection.
    pub fn is_allowed(&self, kernel: &KernelNat, cx: &Context<'_>) -> bool {
        let connection @ Connection { remote, .. } = self.translation.connection();
        // The flows of a removed port are closed when the port is detached.
        let Some((_, network)) = cx.tables.port(self.tuple.port) else { return true };
        let is_reached = if self.is_published() {
            may_reply(cx.tables, network, *remote)
        } else {
            reach(cx.tables, network, remote.ip(), Service::Tcp(remote.port())) == Ok(remote.ip())
        };

        has_same_addresses(connection, cx.tables)
            && is_reached
            && !cx.tables.outside.is_host(remote.ip())
            && kernel.nat.keeps(self.tuple.port)
    }

    /// See [`Flow::eviction_rank`].
    pub fn eviction_rank(&self, now: Instant) -> Option<(bool, Instant)> {
        let idle = now.saturating_duration_since(self.active_at);
        let state = State::of(&self.sent);
        let may_yield = match state {
            State::Closed => true,
            State::HalfClosed => idle >= CLOSING_MIN,
            State::Established => idle >= HALF_CLOSED_MAX,
            State::Connecting => false,
        };
        may_yield.then_some((state != State::Closed, self.active_at))
    }

    /// Describes the connection for `vswitchctl flow ls`.
    pub fn info(&self, now: Instant) -> FlowInfo {
        let sent = self.translation.sent().unwrap_or(self.sent);
        let is_active = sent != self.sent;
        FlowInfo {
            port: self.tuple.port,
            protocol: self.tuple.protocol,
            container: self.tuple.container,
            remote: self.tuple.remote,
            host: Some(self.translation.connection().host),
            socket_reason: self.bypass.reason(),
            state: match State::of(&sent) {
                State::Connecting => "connecting",
                State::Established => "established",
                State::HalfClosed => "half-closed",
                State::Closed => "closed",
            },
            sent_bytes: sent[0].bytes,
            received_bytes: sent[1].bytes,
            age: now.saturating_duration_since(self.opened_at),
            idle: if is_active { Duration::ZERO } else { now.saturating_duration_since(self.active_at) },
        }
    }

    /// Removes the translation. For a closed outbound connection, a background thread releases the reserved addresses shortly
    /// afterward.
    pub fn retire(mut self, io: &mut Io, kernel: &mut KernelNat) {
        if !self.is_closed() {
            return self.close(io, kernel);
        }
        self.delete_entry(kernel);
        if self.is_published() {
            // Release the addresses of an inbound connection immediately. If the client reconnected while they were still
            // reserved, the published port would fall back to proxying all clients for a while. Errors cannot be handled here.
            let _ = self.translation.remove();
            kernel.reservations.release(self.reservation);
        } else if let Ok(disabled) = self.translation.disable() {
            kernel.reservations.release_soon(disabled, self.reservation);
        }
    }

    /// Removes the translation, and sends the remote peer a reset unless the connection is already closed.
    pub fn close(mut self, io: &mut Io, kernel: &mut KernelNat) {
        let connection = *self.translation.connection();
        let sent = self.translation.sent().unwrap_or(self.sent);
        let is_over = State::of(&sent) == State::Closed;
        if is_over {
            self.delete_entry(kernel);
        }

        // Errors cannot be handled here.
        let _ = self.translation.remove();
        // Reuse only outbound sockets. An inbound socket would stay bound to the published port, which may have been unpublished.
        if is_over && !connection.is_published {
            return kernel.reservations.release(self.reservation);
        }
        drop(self.reservation);

        let expected = sent[1].acknowledged;
        if !is_over && expected != 0 {
            kernel.send_empty(&connection, self.ip_fields, expected, 0, RST, &mut io.buffer);
            // The peer ignores this reset if its last ACK is out of date, so also send a keepalive probe. When the peer responds
            // to the probe, the host finds no matching connection and sends a reset with the correct sequence number.
            let seq = expected.wrapping_sub(1);
            let ack = sent[0].acknowledged;
            kernel.send_empty(&connection, self.ip_fields, seq, ack, ACK, &mut io.buffer);
        }
    }
}

/// Returns the host's connect timeout for a destination that does not respond (`tcp_syn_retries` in ip-sysctl.rst).
fn syn_time() -> Duration {
    let retries = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_syn_retries");
    let retries = retries.ok().and_then(|text| text.trim().parse::<u32>().ok()).unwrap_or(6);
    Duration::from_secs((2 << retries.min(10)) - 1)
}

/// Adopts the kernel NAT connections of a port that a previous daemon process left in the kernel.
pub(crate) fn take_over(gateway: &mut Gateway, port: PortId, now: Instant) {
    let left = gateway.offload.nat().map(|nat| nat.take_over(port)).unwrap_or_default();
    if !left.is_empty() {
        gateway.offload.open(&gateway.io);
    }

    for translation in left {
        let Connection { container, remote, host, container_mac, gateway_mac, is_published, .. } =
            *translation.connection();
        let is_admitted = gateway.admit(port).is_ok();
        let kernel = gateway.offload.kernel.as_mut().filter(|_| is_admitted);
        let reservation =
            kernel.and_then(|kernel| kernel.reservations.reserve_again(host, remote, is_published).ok());
        let Some(reservation) = reservation else {
            // Each side gets a reset the next time it sends.
            let _ = translation.remove();
            continue;
        };

        let tuple = FlowTuple { port, protocol: PROTOCOL_TCP, container, remote: Some(remote) };
        let Some(addresses) = tuple.tcp_addresses(gateway_mac, container_mac) else { continue };
        let sent = translation.sent().unwrap_or_default();
        if let Some(kernel) = &mut gateway.offload.kernel {
            kernel.expect_packets(&reservation, tuple);
        }

        let bypass = Bypass::inherited(translation.is_offloaded().unwrap_or(true));
        let flow = OffloadedConnection::new(tuple, addresses, translation, reservation, now);
        let is_opening = is_published && State::of(&sent) == State::Connecting;
        let flow = OffloadedConnection { sent, is_opening, bypass, ..flow };

        // The flow limit was checked above.
        if let Ok(key) = gateway.add(Flow::Offloaded(Box::new(flow))) {
            if is_opening && let Some(kernel) = &mut gateway.offload.kernel {
                kernel.half_open.add(port);
            }
            gateway.io.scheduler.wake_at(key, now + TAKEN_OVER_FOR);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reset_that_the_container_accepts_ends_a_connection() {
        let container = Sent { packets: 5, acknowledged: 1000, ..Sent::default() };
        let reset =
            |seq| State::of(&[container, Sent { packets: 4, reset_at: Some(seq), ..Sent::default() }]);
        assert_eq!(reset(1000), State::Closed);
        assert_eq!([999, 1001, 1 << 20].map(reset), [State::Established; 3]);
        let own = Sent { reset_at: Some(7), ..container };
        assert_eq!(State::of(&[own, Sent::default()]), State::Closed);
    }

    #[test]
    fn a_connection_is_closed_when_both_ends_are_acknowledged() {
        let end =
            |finished_at, acknowledged| Sent { packets: 5, acknowledged, finished_at, ..Sent::default() };
        let state = |container, remote| State::of(&[container, remote]);
        assert_eq!(state(end(Some(50), 90), end(Some(90), 50)), State::Closed);
        for (container, remote) in [
            // One side's last data has not been acknowledged.
            (end(Some(50), 90), end(Some(90), 49)),
            (end(Some(50), 89), end(Some(90), 50)),
            // A forged FIN, while the remote peer is still sending.
            (end(Some(50), 90), end(Some(12_345), 50)),
            (end(Some(50), 90), end(Some(10), 50)),
            (end(None, 90), end(Some(90), 50)),
        ] {
            assert_eq!(state(container, remote), State::HalfClosed, "{container:?} {remote:?}");
        }
    }
}
