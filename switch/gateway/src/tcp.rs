//! Proxies TCP connections through host sockets. Each connection has a TCP state machine ([`Machine`]) that faces the container,
//! and a host socket that faces the remote peer.
//!
//! Toward the container, up to 64 KiB are moved with one socket read and one write of a GSO frame to the TAP. In the other
//! direction, a frame's payload is written to the socket directly from the frame buffer. Data that the socket cannot accept yet
//! is buffered here, up to one window per flow and [`HELD_BYTES_MAX`] per container. On a long path, data that is in flight
//! to the container counts against the same limit.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, IoSlice, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::Instant;

use nix::sys::epoll::EpollFlags;
use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::{DropReason, EntryPoint};
use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_datapath::frame::packet::Packet;
use vswitch_datapath::gateway::egress::{Service, reach, reach_from};
use vswitch_datapath::gateway::icmp::Problem;
use vswitch_datapath::gateway::tcp::reorder::ReorderQueue;
use vswitch_datapath::gateway::tcp::segment::{
    ACK, HEADERS_BYTES_MAX, RST, SYN, Segment, Seq, TcpAddresses, mss,
};
use vswitch_datapath::gateway::tcp::{Action, Drained, Machine, Taken};
use vswitch_datapath::tables::Role;
use vswitch_proto::api::{GatewayCounter, SocketReason};
use vswitch_proto::id::PortId;
use vswitch_sys::tcp;

use crate::hairpin::HairpinGuard;
use crate::host_link::SILENCE;
use crate::offload::Offload;
use crate::offload::tcp::ProxyFallback;
use crate::port_counts::PortCounts;
use crate::tcp::published::{AcceptedConnection, ReservedAddresses};
use crate::{
    After, ContainerSide, Context, Flow, FlowInfo, FlowKey, FlowTuple, Gateway, Io, offload, resolver,
};
use ending::Remainder;
use published::probe;
use published::replicas::{ANSWER_TIMEOUT, Failure, Replicas, WaitingClient};
use receive_queue::ReceiveQueue;
use renumbering::AddressLoss;

pub(crate) mod ending;
pub(crate) mod lost;
mod peer_liveness;
pub(crate) mod published;
mod receive_queue;
mod renumbering;
mod to_host;

/// Maximum number of data frames written to a container before other flows are served.
const BURST: usize = 8;

/// Maximum number of bytes buffered for all flows of a container, including out-of-order segments.
const HELD_BYTES_MAX: usize = 32 << 20;

/// Number of buffered bytes of a container above which data in flight stays in the host sockets. This only slows flows down,
/// whereas data from the container that exceeds [`HELD_BYTES_MAX`] must be retransmitted.
const IN_FLIGHT_BYTES_MAX: usize = HELD_BYTES_MAX / 2;

/// The state shared by all proxied TCP connections of a worker.
pub(crate) struct TcpProxy {
    /// Bytes buffered for each container, in both directions.
    pub(crate) held: PortCounts,
    /// Whether IPv4 and IPv6 sockets support a peek offset. See [`tcp::can_peek_from`].
    can_peek_from: [bool; 2],
    /// Buffer that receives unwanted bytes when the kernel cannot peek at an offset into a socket's receive queue. The bytes
    /// before the offset must then be read too.
    scratch: Box<[u8]>,
}

impl TcpProxy {
    pub fn new() -> TcpProxy {
        let can_peek_from = tcp::can_peek_from();
        let scratch = vec![0; if can_peek_from == [true; 2] { 0 } else { 1 << 16 }].into();
        TcpProxy { held: PortCounts::default(), can_peek_from, scratch }
    }
}

/// A TCP connection that is proxied through a host socket.
pub(crate) struct ProxiedConnection {
    pub(crate) tuple: FlowTuple,
    addresses: TcpAddresses,
    /// The host socket. `None` once both directions are closed and the flow remains only to answer retransmissions from the
    /// container.
    pub(crate) socket: Option<TcpStream>,
    machine: Machine,
    /// Whether the connection counts against its container's limit of outbound handshakes.
    is_opening: bool,
    /// Data from the container that the socket could not accept yet.
    held: Vec<u8>,
    reorder: ReorderQueue,
    received: ReceiveQueue,
    opened_at: Instant,
    sent_bytes: u64,
    received_bytes: u64,
    /// Hairpin table entry, if this connection links two local containers through a published port.
    hairpin: Option<Box<HairpinGuard>>,
    /// The flow of the listening socket that accepted this connection, if it is inbound.
    listener: Option<FlowKey>,
    /// The client of an inbound connection, until the container has accepted it.
    waiting: Option<WaitingClient>,
    /// Why the connection is proxied rather than offloaded.
    reason: SocketReason,
    /// Set while the connection waits for its host address to come back.
    address_loss: Option<AddressLoss>,
    /// The socket's destination, if the connection uses the host link.
    linked_to: Option<SocketAddr>,
}

/// The result of handling a TCP segment from a container.
pub(crate) enum Outcome {
    Flow(After),
    /// The segment starts a new connection with the same addresses and ports.
    Renewed,
    /// The connection cannot use kernel NAT and must be restarted as a proxied connection.
    Fallback(ProxyFallback),
}

/// Handles a TCP segment from a container.
pub(crate) fn handle_segment(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    entry: &EntryPoint<'_>,
    side: ContainerSide,
    packet: &Packet<'_>,
) -> Result<(), DropReason> {
    let parsed = Segment::parse(packet.transport).filter(|_| packet.fragment.is_none() && packet.is_intact());
    let (segment, payload) = parsed.ok_or(DropReason::EgressInvalid)?;
    let port_at = |at: usize| u16::from_be_bytes([packet.transport[at], packet.transport[at + 1]]);
    let tuple = FlowTuple {
        port: side.port,
        protocol: PROTOCOL_TCP,
        container: SocketAddr::new(packet.source, port_at(0)),
        remote: Some(SocketAddr::new(packet.destination, port_at(2))),
    };

    let is_syn = segment.flags & (SYN | ACK | RST) == SYN;
    if is_syn {
        gateway.io.handshakes.record_syn(tuple, cx.now);
    }
    if segment.has(RST)
        && let Some((_, Flow::Proxied(flow))) = gateway.flows.find(&tuple)
        && let Some(listener) = flow.waiting_listener()
    {
        probe::record_refusal(gateway, listener);
    }

    if let Some((key, flow)) = gateway.flows.find(&tuple) {
        let io = &mut gateway.io;
        let parts = packet.segment_bytes.map_or(1, |bytes| payload.len().div_ceil(bytes.into()));
        let outcome = match (flow, &mut gateway.offload.kernel) {
            (Flow::Proxied(flow), _) if is_syn && flow.must_leave_link(io, cx) => Outcome::Renewed,
            (Flow::Proxied(flow), _) => {
                flow.handle_segment(&segment, payload, parts, key, io, &mut gateway.proxy, cx)
            }
            (Flow::Offloaded(flow), Some(kernel)) => {
                flow.handle_segment(&segment, payload, packet, io, kernel, cx)
            }
            // No other kind of flow can match a packet with valid addresses.
            _ => return Err(DropReason::EgressInvalid),
        };

        match outcome {
            Outcome::Flow(After::Keep) => return Ok(()),
            Outcome::Flow(After::End) => {
                gateway.remove(key);
                return Ok(());
            }
            Outcome::Renewed => gateway.remove(key),
            Outcome::Fallback(flow) => {
                gateway.remove(key);
                return restart_proxied(gateway, cx, flow);
            }
        }
    }

    if probe::handle_response(gateway, cx, tuple, &segment) {
        return Ok(());
    }

    let addresses = entry.network.gateway.and_then(|gateway| tuple.tcp_addresses(gateway.mac, side.mac));
    let addresses = addresses.ok_or(DropReason::EgressInvalid)?;
    // Only local containers may open connections. A container on another host uses that host's gateway.
    if is_syn && entry.port().is_some() {
        return open_outbound(gateway, cx, entry, tuple, addresses, packet, &segment);
    }

    // The connection is unknown: it predates a restart of the daemon, or it has timed out.
    let may_be_relayed = gateway.early.may_be_relayed(tuple.port, tuple.container.port(), cx.now);
    if !may_be_relayed && let Some(refusal) = segment.refusal(payload.len()) {
        gateway.io.write_segment(cx, tuple.port, &addresses, &refusal);
    }
    Err(DropReason::EgressUnknown)
}

/// Opens an outbound connection in response to a container's SYN. It uses kernel NAT if possible, and a host socket otherwise.
fn open_outbound(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    entry: &EntryPoint<'_>,
    tuple: FlowTuple,
    addresses: TcpAddresses,
    packet: &Packet<'_>,
    syn: &Segment,
) -> Result<(), DropReason> {
    // `addresses` describes segments to the container, so its source is the destination of the SYN.
    let ip = addresses.envelope.source;
    let port = addresses.source_port;
    let is_resolver = resolver::stream::is_for(entry, ip, port);
    let ip = if is_resolver {
        Ipv4Addr::LOCALHOST.into()
    } else {
        reach_from(cx.tables, entry, ip, Service::Tcp(port))?
    };

    gateway.admit_handshake(tuple.port, cx.now)?;
    // If `reach` changed the destination, the container is connecting to the host through the gateway's address.
    let begun = match ip == addresses.envelope.source {
        true => offload::tcp::open_outbound(gateway, cx, tuple, addresses, packet, syn),
        false => Err(SocketReason::Host),
    };
    begun.or_else(|reason| connect(gateway, cx, tuple, addresses, syn, ip, is_resolver, reason))
}

/// Restarts a connection that cannot use kernel NAT as a proxied connection.
///
/// # Errors
/// The drop reason, if the connection cannot be opened.
pub(crate) fn restart_proxied(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    flow: ProxyFallback,
) -> Result<(), DropReason> {
    let ProxyFallback { tuple, addresses, syn, reason } = flow;
    let ip = addresses.envelope.source;
    let service = Service::Tcp(addresses.source_port);
    let Some((_, network)) = cx.tables.port(tuple.port) else { return Err(DropReason::UnknownPort) };
    let ip = reach(cx.tables, network, ip, service)?;
    connect(gateway, cx, tuple, addresses, &syn, ip, false, reason)
}

/// Opens a proxied connection. Its socket connects to `ip`, or to the gateway's DNS resolver if `is_resolver` is true.
fn connect(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    tuple: FlowTuple,
    addresses: TcpAddresses,
    syn: &Segment,
    ip: IpAddr,
    is_resolver: bool,
    reason: SocketReason,
) -> Result<(), DropReason> {
    let to = SocketAddr::new(ip, addresses.source_port);
    let linked_to = to_host::linked_destination(&gateway.io, cx, to);
    let connected = if is_resolver {
        resolver::stream::connect(gateway, cx, tuple.port).map(|socket| (socket, None))
    } else if cx.tables.outside.is_host(ip) {
        to_host::connect(gateway, tuple, to, linked_to).map(|(socket, hairpin)| (socket, Some(hairpin)))
    } else {
        gateway.ports.connect(to, None).map(|socket| (socket, None))
    };

    let (socket, hairpin) = match connected {
        Ok(connected) => connected,
        Err(e) => {
            gateway.io.count(GatewayCounter::FailedConnects, 1);
            let refusal = syn.refusal(0).filter(|_| e.kind() == ErrorKind::ConnectionRefused);
            let Some(refusal) = refusal else { return Err(DropReason::EgressUnreachable) };
            gateway.io.write_segment(cx, tuple.port, &addresses, &refusal);
            return Ok(());
        }
    };

    // The kernel usually completes a handshake over the host link within connect(2).
    let may_be_blocked = linked_to.is_some() && socket.peer_addr().is_err();

    ending::begin_stream(&socket);
    let machine = Machine::from_container(syn, initial_seq(&tuple, cx.now), mss_of(&tuple, cx), cx.now);
    let can_peek_from = gateway.proxy.can_peek_from[usize::from(ip.is_ipv6())];
    let mut flow = ProxiedConnection::new(tuple, addresses, socket, can_peek_from, machine, reason, cx.now);
    (flow.is_opening, flow.hairpin) = (true, hairpin);
    flow.linked_to = linked_to;

    let key = gateway.add(Flow::Proxied(Box::new(flow)))?;
    gateway.io.handshakes.begin(tuple, key, cx.now);
    if may_be_blocked {
        gateway.io.scheduler.wake_about(key, cx.now + SILENCE);
    }
    Ok(())
}

/// Opens the container side of each connection that the listening sockets have accepted.
pub(crate) fn open_accepted(gateway: &mut Gateway, cx: &Context<'_>) {
    while let Some(accepted) = gateway.listeners.accepted.pop() {
        if let Err(reason) = open_inbound(gateway, cx, accepted) {
            cx.switch.count_drop(None, reason);
        }
    }
}

/// Opens the container side of a proxied TCP connection, after the listening socket of a published port has accepted a client.
///
/// # Errors
/// The drop reason, if the connection cannot be opened. The client then goes to another replica, or is reset.
fn open_inbound(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    accepted: AcceptedConnection,
) -> Result<(), DropReason> {
    let AcceptedConnection { mut ends, listener, socket, reason, client } = accepted;
    let reserved = gateway.admit(ends.port).and_then(|()| ends.reserve(gateway, cx));
    let ReservedAddresses { tuple, hairpin, claim } = match reserved {
        Ok(reserved) => reserved,
        Err(reason) => {
            gateway.listeners.replicas.pass_on(socket, client, ends.port, Failure::Refusal);
            return Err(reason);
        }
    };

    let mut machine = Machine::to_container(initial_seq(&tuple, cx.now), mss_of(&tuple, cx), cx.now);
    if cx.tables.role(tuple.port) == Some(Role::Remote) {
        machine.enable_keepalive();
    }
    let can_peek_from = gateway.proxy.can_peek_from == [true; 2];
    let mut flow =
        ProxiedConnection::new(tuple, ends.addresses, socket, can_peek_from, machine, reason, cx.now);
    (flow.hairpin, flow.listener, flow.waiting) = (hairpin, Some(listener), Some(client));

    let key = gateway.add(Flow::Proxied(Box::new(flow)))?;
    gateway.flows.keep_claim(tuple, claim);
    gateway.io.scheduler.schedule(key, EpollFlags::empty());
    Ok(())
}

/// Returns the maximum segment size for the MTU of a flow's container.
fn mss_of(tuple: &FlowTuple, cx: &Context<'_>) -> u16 {
    mss(cx.tables.ports.get(&tuple.port).map_or(0, |port| port.mtu), tuple.container.is_ipv6())
}

/// Returns the initial sequence number for a connection (RFC 6528). Other hosts cannot guess it, and it increases between
/// successive connections with the same addresses.
fn initial_seq(tuple: &FlowTuple, now: Instant) -> Seq {
    static KEY: std::sync::OnceLock<(RandomState, Instant)> = std::sync::OnceLock::new();
    let (key, begin) = KEY.get_or_init(|| (RandomState::new(), now));
    // Use the same 64 ns clock as Linux (net/core/secure_seq.c).
    let ticks = now.saturating_duration_since(*begin).as_nanos() >> 6;
    Seq((key.hash_one(tuple) as u32).wrapping_add(ticks as u32))
}

impl Io {
    /// Sends a container an ICMP error about its SYN with the sequence number `seq`.
    pub fn report_syn(
        &mut self,
        cx: &Context<'_>,
        port: PortId,
        addresses: &TcpAddresses,
        seq: Seq,
        problem: Problem,
    ) {
        // Quote the ports and the sequence number, which the container needs to find its socket.
        let mut syn = [0; 8];
        syn[..2].copy_from_slice(&addresses.destination_port.to_be_bytes());
        syn[2..4].copy_from_slice(&addresses.source_port.to_be_bytes());
        syn[4..].copy_from_slice(&seq.0.to_be_bytes());
        let mut buffer = [0; HEADERS_BYTES_MAX];
        let packet = Packet::recall(&addresses.envelope, PROTOCOL_TCP, &syn, &mut buffer);
        self.report(cx, port, &packet, None, problem);
    }

    /// Writes a segment without payload to a container.
    pub fn write_segment(
        &mut self,
        cx: &Context<'_>,
        port: PortId,
        addresses: &TcpAddresses,
        segment: &Segment,
    ) {
        let length = addresses.payload_at(segment);
        addresses.write(segment, 0, u16::MAX, &mut self.buffer);
        self.cost += cx.write(port, &[IoSlice::new(&self.buffer[..length])]);
    }
}

impl ProxiedConnection {
    /// Creates a proxied TCP connection. `can_peek_from` is true if the kernel can peek at an offset into the socket's receive
    /// queue ([`tcp::can_peek_from`]).
    fn new(
        tuple: FlowTuple,
        addresses: TcpAddresses,
        socket: TcpStream,
        can_peek_from: bool,
        mut machine: Machine,
        reason: SocketReason,
        now: Instant,
    ) -> ProxiedConnection {
        let received = ReceiveQueue::new(can_peek_from);
        machine.limit(received.outstanding_max());
        ProxiedConnection {
            tuple,
            addresses,
            socket: Some(socket),
            machine,
            is_opening: false,
            held: Vec::new(),
            reorder: ReorderQueue::default(),
            received,
            opened_at: now,
            sent_bytes: 0,
            received_bytes: 0,
            hairpin: None,
            listener: None,
            waiting: None,
            reason,
            address_loss: None,
            linked_to: None,
        }
    }

    /// Subtracts a removed connection from its container's handshake count and buffered bytes.
    pub fn unregister(&self, io: &mut Io, proxy: &mut TcpProxy) {
        if self.is_opening {
            io.handshakes.end(&self.tuple);
        }
        proxy
            .held
            .subtract(self.tuple.port, self.held.len() + self.reorder.bytes() + self.received.memory_bytes());
    }

    /// Passes the client of an inbound connection to another replica, unless the container has accepted it. The caller must remove
    /// the flow.
    pub fn pass_on(&mut self, failure: Failure, io: &Io, replicas: &Replicas) {
        let Some(client) = self.waiting.take() else { return };
        let Some(socket) = self.socket.take() else { return };
        // If this fails, stale events are ignored.
        let _ = io.epoll.delete(&socket);
        replicas.pass_on(socket, client, self.tuple.port, failure);
    }

    /// Returns the listener that accepted this connection, if the container has not answered the SYN yet.
    pub fn waiting_listener(&self) -> Option<FlowKey> {
        self.listener.filter(|_| self.machine.is_opening())
    }

    /// Lowers the MSS to fit an MTU that the container has reported.
    pub fn lower_mtu(&mut self, mtu: u32, key: FlowKey, io: &mut Io) {
        self.machine.lower_mss(mss(mtu, self.tuple.container.is_ipv6()));
        io.scheduler.schedule(key, EpollFlags::empty());
    }

    /// Handles a TCP segment from the container, and then any buffered out-of-order segments that are now in sequence. `parts` is
    /// the number of segments in the GSO frame.
    fn handle_segment(
        &mut self,
        segment: &Segment,
        payload: &[u8],
        parts: usize,
        key: FlowKey,
        io: &mut Io,
        proxy: &mut TcpProxy,
        cx: &Context<'_>,
    ) -> Outcome {
        let held = proxy.held.get(self.tuple.port);
        let may_wait = !self.machine.is_opening() && held + payload.len() <= HELD_BYTES_MAX;
        let before = self.reorder.bytes();
        let waits = may_wait && self.reorder.keep(segment, payload, parts, self.machine.position().0, cx.now);
        proxy.held.add(self.tuple.port, self.reorder.bytes().saturating_sub(before));

        if waits {
            self.set_timer(key, io);
            return Outcome::Flow(After::Keep);
        }

        let mut outcome = self.handle_in_order(segment, payload, parts, key, io, proxy, cx);
        let mut before = self.reorder.bytes();
        while let Outcome::Flow(After::Keep) = outcome
            && let Some(queued) = self.reorder.next(self.machine.position().0)
        {
            proxy.held.subtract(self.tuple.port, before - self.reorder.bytes());
            before = self.reorder.bytes();
            outcome =
                self.handle_in_order(&queued.segment, &queued.payload, queued.parts, key, io, proxy, cx);
        }

        outcome
    }

    fn handle_in_order(
        &mut self,
        segment: &Segment,
        payload: &[u8],
        parts: usize,
        key: FlowKey,
        io: &mut Io,
        proxy: &mut TcpProxy,
        cx: &Context<'_>,
    ) -> Outcome {
        match self.machine.take(segment, payload.len(), parts, cx.now) {
            Taken::Payload(range) if range.is_empty() => {}
            Taken::Payload(range) => self.write_or_buffer(&payload[range], io, proxy),
            Taken::Refused(refusal) => io.write_segment(cx, self.tuple.port, &self.addresses, &refusal),
            Taken::Renewed => return Outcome::Renewed,
        }

        if self.waiting.is_some() && !self.machine.is_opening() && !self.machine.is_closed() {
            self.waiting = None;
        }

        if self.machine.is_urgent() {
            return Outcome::Flow(self.proceed(key, io, proxy, cx));
        }

        // Delay the ACK only for GSO frames. A single segment is probably a request, and its sender may be waiting for the ACK.
        if parts > 1 && self.machine.may_delay_ack() {
            io.scheduler.delay_ack(key);
        } else {
            io.scheduler.schedule(key, EpollFlags::empty());
        }
        Outcome::Flow(After::Keep)
    }

    /// Writes data to the socket, and buffers whatever the socket does not accept.
    fn write_or_buffer(&mut self, data: &[u8], io: &mut Io, proxy: &mut TcpProxy) {
        let taken = if self.held.is_empty() { self.send(data, io) } else { Ok(0) };
        match taken {
            Ok(taken) => {
                let rest = &data[taken..];
                let held = proxy.held.get(self.tuple.port);
                // Data over the buffer limit is not acknowledged, so the container will retransmit it.
                let accepted = if held + rest.len() > HELD_BYTES_MAX { taken } else { data.len() };
                let rest = &rest[..accepted - taken];

                proxy.held.add(self.tuple.port, rest.len());
                self.held.extend_from_slice(rest);
                self.sent_bytes += accepted as u64;
                io.count(GatewayCounter::SentBytes, accepted as u64);
                self.machine.accept(accepted, !self.held.is_empty());
            }
            // The socket has failed, but it may still hold data from the remote peer that must be delivered first.
            Err(_) => self.machine.note_readable(false, true),
        }
    }

    /// Writes data to the socket, and returns the number of bytes accepted.
    fn send(&self, data: &[u8], io: &mut Io) -> io::Result<usize> {
        let Some(mut socket) = self.socket.as_ref() else { return Ok(0) };
        let sent = match socket.write(data) {
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => 0,
            sent => sent?,
        };
        io.cost += Cost::written(sent);
        Ok(sent)
    }

    pub fn serve(
        &mut self,
        key: FlowKey,
        events: EpollFlags,
        io: &mut Io,
        proxy: &mut TcpProxy,
        offload: &mut Offload,
        cx: &Context<'_>,
    ) -> After {
        let is_broken = events.intersects(EpollFlags::EPOLLERR);
        if self.machine.is_connecting() && (is_broken || events.contains(EpollFlags::EPOLLOUT)) {
            if is_broken {
                self.refuse(io, cx);
            } else {
                self.machine.connected();
                if let (SocketReason::Unanswered, Some(remote), Some(kernel)) =
                    (self.reason, self.tuple.remote, &mut offload.kernel)
                {
                    kernel.record_reached(remote, cx.now);
                }
            }
        }

        let is_final = events.intersects(EpollFlags::EPOLLRDHUP | EpollFlags::EPOLLHUP);
        if is_final || is_broken || events.contains(EpollFlags::EPOLLIN) {
            self.machine.note_readable(is_final, is_broken);
        }

        if events.contains(EpollFlags::EPOLLOUT) && !self.held.is_empty() {
            self.flush(io, proxy, cx.now);
        }

        self.proceed(key, io, proxy, cx)
    }

    /// Reports a failed connection attempt to the container, with an ICMP error or a reset.
    fn refuse(&mut self, io: &mut Io, cx: &Context<'_>) {
        io.count(GatewayCounter::FailedConnects, 1);
        let error = self.socket.as_ref().and_then(|socket| socket.take_error().ok().flatten());
        let problem = match error.and_then(|error| error.raw_os_error()) {
            Some(libc::ENETUNREACH) => Problem::NetUnreachable,
            Some(libc::EHOSTUNREACH | libc::ETIMEDOUT) => Problem::HostUnreachable,
            Some(libc::EACCES | libc::EPERM) => Problem::Prohibited,
            _ => return self.machine.fail(),
        };
        self.report_blocked(io, cx.now);
        io.report_syn(cx, self.tuple.port, &self.addresses, self.machine.syn(), problem);
        self.machine.abandon();
    }

    pub fn is_closed(&self) -> bool {
        self.machine.is_closed()
    }

    /// See [`Flow::eviction_rank`].
    pub fn eviction_rank(&self, now: Instant) -> Option<(bool, Instant)> {
        self.machine.may_yield(now).then(|| (!self.machine.is_closed(), self.machine.active_at()))
    }

    /// Describes the connection for `vswitchctl flow ls`.
    pub fn info(&self, now: Instant) -> FlowInfo {
        FlowInfo {
            port: self.tuple.port,
            protocol: self.tuple.protocol,
            container: self.tuple.container,
            remote: self.tuple.remote,
            host: self.socket.as_ref().and_then(|socket| socket.local_addr().ok()),
            socket_reason: Some(self.reason),
            state: self.machine.state(),
            sent_bytes: self.sent_bytes,
            received_bytes: self.received_bytes,
            age: now.saturating_duration_since(self.opened_at),
            idle: now.saturating_duration_since(self.machine.active_at()),
        }
    }

    /// Writes buffered data to the socket.
    fn flush(&mut self, io: &mut Io, proxy: &mut TcpProxy, now: Instant) {
        match self.send(&self.held, io) {
            Ok(sent) => {
                self.held.drain(..sent);
                proxy.held.subtract(self.tuple.port, sent);
            }
            Err(_) => self.machine.note_readable(false, true),
        }
        // Only the length counts against the limit, so the capacity must stay close to it.
        if self.held.len() <= self.held.capacity() / 2 {
            self.held.shrink_to_fit();
        }
        if self.held.is_empty() {
            self.machine.release(now);
        }
    }

    pub fn expire(&mut self, key: FlowKey, io: &mut Io, replicas: &Replicas, cx: &Context<'_>) -> After {
        if let Some(client) = &self.waiting
            && cx.now >= self.opened_at + ANSWER_TIMEOUT
            && replicas.has_alternative(client, self.tuple.port)
        {
            self.pass_on(Failure::Timeout, io, replicas);
            return After::End;
        }

        if self.await_address(key, io, cx) == After::End {
            return After::End;
        }

        self.watch_link(key, io, cx.now);
        self.machine.expire(cx.now);
        if self.reorder.expire(cx.now) {
            self.machine.report_gap();
        }

        // Send from the scheduler, so that the work is charged to the container's budget.
        io.scheduler.schedule(key, EpollFlags::empty());
        After::Keep
    }

    /// Stops counting an outbound connection as a handshake once that is over. Returns whether it still counts.
    pub fn update_handshake(&mut self, io: &mut Io) -> bool {
        if self.is_opening && !self.machine.is_opening() {
            self.is_opening = false;
            io.handshakes.end(&self.tuple);
        }
        self.is_opening
    }

    /// Executes the state machine's pending actions, up to one burst.
    fn proceed(&mut self, key: FlowKey, io: &mut Io, proxy: &mut TcpProxy, cx: &Context<'_>) -> After {
        self.update_handshake(io);

        let mut copies = 0;
        while copies < BURST {
            match self.machine.next(cx.now) {
                Action::Wait => {
                    self.set_timer(key, io);
                    return After::Keep;
                }
                Action::Write(mut segment) => {
                    if segment.flags == ACK && self.machine.permits_sack() {
                        segment.sack = self.reorder.sack_blocks(self.machine.position().0);
                    }
                    io.write_segment(cx, self.tuple.port, &self.addresses, &segment);
                }
                Action::Copy { segment, offset, bytes } => {
                    self.copy(segment, offset, bytes as usize, io, proxy, cx);
                    copies += 1;
                }
                Action::Discard(bytes) => self.discard(bytes, proxy),
                Action::Shut => self.socket.iter().for_each(ending::finish_stream),
                Action::CheckPeer(check) => {
                    let responded = |socket| peer_liveness::has_responded(socket, &check, cx.now);
                    // Ignore errors here, because they also trigger a socket event.
                    if matches!(self.socket.as_ref().map(responded), Some(Ok(true))) {
                        self.machine.peer_responded();
                    }
                }
                Action::Close => {
                    // Remove the socket's hairpin entry, because another socket may reuse its port.
                    self.hairpin = self.hairpin.take().filter(|hairpin| !hairpin.is_of_socket());
                    self.socket = None;
                }
                Action::End { aborts } => {
                    // To abort, keep the socket in the flow, which sends the reset when it is dropped. Undelivered data in memory
                    // causes a reset too, as it would in the socket.
                    self.socket = self.socket.take().filter(|_| aborts || self.received.memory_bytes() > 0);
                    return After::End;
                }
            }
        }

        self.set_timer(key, io);
        io.scheduler.schedule(key, EpollFlags::empty());
        After::Keep
    }

    fn set_timer(&self, key: FlowKey, io: &mut Io) {
        if let Some(deadline) = self.machine.deadline().into_iter().chain(self.reorder.deadline()).min() {
            io.scheduler.wake_at(key, deadline);
        }
    }

    /// Sends part of the receive queue to the container. The data stays queued until the container acknowledges it.
    fn copy(
        &mut self,
        mut segment: Segment,
        offset: u32,
        bytes: usize,
        io: &mut Io,
        proxy: &mut TcpProxy,
        cx: &Context<'_>,
    ) {
        let Some(socket) = self.socket.as_ref() else { return self.machine.drain(Drained::End) };
        let at = self.addresses.payload_at(&segment);
        let offset = offset as usize;

        match self.received.peek(socket, offset, &mut io.buffer[at..at + bytes], &mut proxy.scratch) {
            Ok(0) => self.machine.drain(Drained::End),
            Ok(copied) => {
                // A short read does not prove that the queue is drained, because reads also stop at urgent data (tcp(7)).
                let is_all = copied < bytes && self.received.len(socket) <= offset + copied;
                self.machine.copied(&mut segment, copied, is_all, cx.now);

                self.addresses.write(&segment, copied, self.machine.mss(), &mut io.buffer);
                io.cost += Cost::written(copied);
                io.cost += cx.write(self.tuple.port, &[IoSlice::new(&io.buffer[..at + copied])]);
                self.received_bytes += copied as u64;
                io.count(GatewayCounter::ReceivedBytes, copied as u64);

                if self.machine.is_long_path() {
                    let room = IN_FLIGHT_BYTES_MAX.saturating_sub(proxy.held.get(self.tuple.port));
                    proxy
                        .held
                        .add(self.tuple.port, self.received.move_to_memory(socket, offset + copied, room));
                    self.machine.limit(self.received.outstanding_max());
                }
            }
            Err(e) => match e.kind() {
                ErrorKind::WouldBlock => self.machine.drain(Drained::Empty),
                // The state machine will retry the copy.
                ErrorKind::Interrupted => {}
                _ => self.machine.drain(Drained::Error),
            },
        }
    }

    /// Takes the socket and the buffered data, if the connection has lost nothing and the container has finished its stream.
    fn take_remainder(&mut self) -> Option<Remainder> {
        let socket = self.socket.as_ref().filter(|_| self.machine.is_upload_complete())?;
        if let Some(bytes) = self.machine.take_discard() {
            self.received.discard(socket, bytes as usize);
        }
        if self.received.len(socket) > 0 {
            return None;
        }

        Some(Remainder::new(self.socket.take()?, std::mem::take(&mut self.held)))
    }

    /// Discards data that the container has acknowledged.
    fn discard(&mut self, bytes: u32, proxy: &mut TcpProxy) {
        let Some(socket) = self.socket.as_ref() else { return };
        if let freed @ 1.. = self.received.discard(socket, bytes as usize) {
            proxy.held.subtract(self.tuple.port, freed);
        }
        self.machine.limit(self.received.outstanding_max());
    }
}

/// If the flow still has its socket, delivers a stream that the container has finished, and resets any other connection.
impl Drop for ProxiedConnection {
    fn drop(&mut self) {
        drop(self.take_remainder());
        // The option may have been cleared at the container's FIN. Setting it cannot fail on a socket.
        let _ = self.socket.as_ref().map(tcp::reset_on_close);
    }
}
