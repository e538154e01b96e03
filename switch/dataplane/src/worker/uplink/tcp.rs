//! TCP flows of containers: a [`Machine`] for each, and the host's socket that it maps to.
//!
//! Up to 64 KiB pass with one read of the socket and one write to the container's TAP, whose kernel cuts them into segments. The
//! other way, the payload of a frame goes to the socket from where it lies. What the socket does not take is held here: at most a
//! window for each flow, and [`HELD_BYTES_MAX`] for each container.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, IoSlice, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::ops::Range;
use std::time::Instant;

use nix::sys::epoll::EpollFlags;
use vswitch_proto::api::{GatewayCounter, SocketReason};
use vswitch_proto::id::PortId;

use super::super::share::Cost;
use super::hairpin::HairpinGuard;
use super::published_tcp::{AcceptedConnection, ReservedEnds, screening};
use super::translated_tcp::{self, UnfitFlow};
use super::{
    After, ContainerSide, Flow, FlowInfo, FlowKey, FlowTuple, Io, TxContext, Uplink, names, peer_liveness,
};
use vswitch_datapath::forward::{DropReason, EntryPoint};
use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_datapath::gateway::clients::LocalClient;
use vswitch_datapath::gateway::egress::{Service, reach, source_for};
use vswitch_datapath::gateway::icmp::Problem;
use vswitch_datapath::gateway::packet::{Envelope, Packet};
use vswitch_datapath::gateway::tcp::reorder::ReorderQueue;
use vswitch_datapath::gateway::tcp::segment::{
    ACK, HEADERS_BYTES_MAX, RST, SYN, Segment, Seq, TcpAddresses, mss,
};
use vswitch_datapath::gateway::tcp::{Action, Drained, Machine, Taken};
use vswitch_sys::tcp;

/// Most copies to a container before other flows have their turn.
const BURST: usize = 8;

/// Most connections that a container has begun and that are not open yet.
const OPENING_MAX: u32 = 1024;

/// Most data that is held for all flows of a container, early segments included.
const HELD_BYTES_MAX: usize = 32 << 20;

/// Most unacknowledged data for a container, where the kernel copies it again with each read of later data.
const OUTSTANDING_MAX: u32 = 128 << 10;

/// A TCP flow with its socket.
pub(in super::super) struct Connection {
    tuple: FlowTuple,
    addresses: TcpAddresses,
    /// `None` when both directions have ended and only the container may still ask.
    socket: Option<TcpStream>,
    machine: Machine,
    /// Whether it counts against [`OPENING_MAX`].
    is_opening: bool,
    /// Data from the container that the socket had no room for.
    held: Vec<u8>,
    reorder: ReorderQueue,
    /// Whether the kernel lets a read begin after data that stays in the socket's queue.
    can_peek_from: bool,
    /// Position in the socket's queue at which the next peek begins. `None`: every one begins at 0.
    peeks_from: Option<u32>,
    opened_at: Instant,
    sent_bytes: u64,
    received_bytes: u64,
    /// Entry of a connection between two containers by a published port.
    hairpin: Option<Box<HairpinGuard>>,
    /// The flow of the listening socket that has accepted it.
    listener: Option<FlowKey>,
    /// Why the kernel does not carry it.
    reason: SocketReason,
}

/// Result of a container's packet.
pub(super) enum Outcome {
    Flow(After),
    /// The packet begins another flow between the same ends.
    Renewed,
    /// The kernel cannot translate the flow.
    Unfit(UnfitFlow),
}

/// Takes a packet from a container.
pub(super) fn take(
    uplink: &mut Uplink,
    tx: &TxContext<'_>,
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
    if segment.has(RST)
        && let Some((_, Flow::Tcp(flow), _)) = uplink.find(&tuple)
        && let Some(listener) = flow.waiting_listener()
    {
        screening::note_refusal(uplink, listener);
    }
    if let Some((key, flow, io)) = uplink.find(&tuple) {
        let parts = packet.segment_bytes.map_or(1, |bytes| payload.len().div_ceil(bytes.into()));
        let outcome = match flow {
            Flow::Tcp(flow) => flow.take(&segment, payload, parts, key, io, tx),
            Flow::Translated(flow) => flow.take(&segment, payload, packet, io, tx),
            // Nothing else has the ends of a packet with valid addresses.
            _ => return Err(DropReason::EgressInvalid),
        };
        match outcome {
            Outcome::Flow(After::Keep) => return Ok(()),
            Outcome::Flow(After::End) => {
                uplink.remove(key);
                return Ok(());
            }
            Outcome::Renewed => uplink.remove(key),
            Outcome::Unfit(flow) => {
                uplink.remove(key);
                return begin_anew(uplink, tx, flow);
            }
        }
    }
    if screening::take_answer(uplink, tx, tuple, &segment) {
        return Ok(());
    }
    let Some(addresses) = addresses(entry, side, &tuple) else { return Err(DropReason::EgressInvalid) };
    // A container on another host leaves by that one.
    if segment.flags & (SYN | ACK | RST) == SYN && entry.port().is_some() {
        return begin(uplink, tx, entry, tuple, addresses, packet, &segment);
    }
    // From before a restart, or for a flow that was idle for too long.
    if let Some(refusal) = segment.refusal(payload.len()) {
        uplink.io.write_segment(tx, tuple.port, &addresses, &refusal);
    }
    Err(DropReason::EgressUnknown)
}

/// Addresses of packets to the container of a flow. `None` if the network has no gateway.
fn addresses(entry: &EntryPoint<'_>, side: ContainerSide, tuple: &FlowTuple) -> Option<TcpAddresses> {
    let gateway = entry.network.gateway?;
    let remote = tuple.remote?;
    let envelope = Envelope {
        gateway: gateway.mac,
        container: side.mac,
        source: remote.ip(),
        destination: tuple.container.ip(),
    };
    Some(TcpAddresses { envelope, source_port: remote.port(), destination_port: tuple.container.port() })
}

/// Begins to connect for a container that has sent a SYN.
fn begin(
    uplink: &mut Uplink,
    tx: &TxContext<'_>,
    entry: &EntryPoint<'_>,
    tuple: FlowTuple,
    addresses: TcpAddresses,
    packet: &Packet<'_>,
    syn: &Segment,
) -> Result<(), DropReason> {
    let ip = addresses.envelope.source;
    let port = addresses.source_port;
    let is_resolver = names::stream::is_for(entry, ip, port);
    let ip = if is_resolver {
        Ipv4Addr::LOCALHOST.into()
    } else {
        reach(tx.tables, entry.network, ip, Service::Tcp(port))?
    };
    uplink.admit(tuple.port)?;
    if uplink.io.opening.get(&tuple.port).is_some_and(|opening| *opening >= OPENING_MAX) {
        return Err(DropReason::EgressFlows);
    }
    // The gateway's own address stands for this host.
    let begun = match ip == addresses.envelope.source {
        true => translated_tcp::begin(uplink, tx, tuple, addresses, packet, syn),
        false => Err(SocketReason::Host),
    };
    begun.or_else(|reason| connect(uplink, tx, tuple, addresses, syn, ip, is_resolver, reason))
}

/// Begins a flow again that the kernel cannot translate.
///
/// # Errors
/// The reason why there is none.
pub(super) fn begin_anew(uplink: &mut Uplink, tx: &TxContext<'_>, flow: UnfitFlow) -> Result<(), DropReason> {
    let UnfitFlow { tuple, addresses, syn, reason } = flow;
    let ip = addresses.envelope.source;
    let service = Service::Tcp(addresses.source_port);
    let Some((_, network)) = tx.tables.port(tuple.port) else { return Err(DropReason::UnknownPort) };
    let ip = reach(tx.tables, network, ip, service)?;
    connect(uplink, tx, tuple, addresses, &syn, ip, false, reason)
}

/// Begins a flow that is a socket, which connects to `ip` or to the host's name servers.
fn connect(
    uplink: &mut Uplink,
    tx: &TxContext<'_>,
    tuple: FlowTuple,
    addresses: TcpAddresses,
    syn: &Segment,
    ip: IpAddr,
    is_resolver: bool,
    reason: SocketReason,
) -> Result<(), DropReason> {
    let to = SocketAddr::new(ip, addresses.source_port);
    let from = source_for(ip);
    let connected = if is_resolver {
        names::stream::connect(uplink, tx, tuple.port).map(|socket| (socket, None))
    } else if tx.tables.outside.is_host(ip) {
        let client = LocalClient { port: tuple.port, address: tuple.container };
        let Io { hairpins, ports, .. } = &mut uplink.io;
        hairpins
            .connect(client, to, || ports.connect(to, from))
            .map(|(socket, hairpin)| (socket, Some(hairpin)))
    } else {
        uplink.io.ports.connect(to, from).map(|socket| (socket, None))
    };
    let (socket, hairpin) = match connected {
        Ok(connected) => connected,
        Err(e) => {
            uplink.io.cells().add(GatewayCounter::FailedConnects, 1);
            let refusal = syn.refusal(0).filter(|_| e.kind() == ErrorKind::ConnectionRefused);
            let Some(refusal) = refusal else { return Err(DropReason::EgressUnreachable) };
            uplink.io.write_segment(tx, tuple.port, &addresses, &refusal);
            return Ok(());
        }
    };
    let mtu = tx.tables.ports.get(&tuple.port).map_or(0, |port| port.mtu);
    let machine =
        Machine::from_container(syn, first(&tuple, tx.now), mss(mtu, tuple.container.is_ipv6()), tx.now);
    let can_peek_from = uplink.io.can_peek_from[usize::from(ip.is_ipv6())];
    let mut flow = Connection::new(tuple, addresses, socket, can_peek_from, machine, reason, tx.now);
    (flow.is_opening, flow.hairpin) = (true, hairpin);
    uplink.add(tuple, Flow::Tcp(Box::new(flow)))?;
    *uplink.io.opening.entry(tuple.port).or_default() += 1;
    Ok(())
}

/// Begins a connection to a container, for a client of its published port.
///
/// # Errors
/// The reason why the client's connection is reset instead.
pub(super) fn open(
    uplink: &mut Uplink,
    tx: &TxContext<'_>,
    accepted: AcceptedConnection,
) -> Result<(), DropReason> {
    let AcceptedConnection { mut ends, listener, socket, reason } = accepted;
    let reserved = uplink.admit(ends.port).and_then(|()| ends.reserve(uplink, tx));
    let ReservedEnds { tuple, hairpin, claim } = reserved.inspect_err(|_| {
        // Otherwise it would look like a connection that was served.
        let _ = tcp::reset_on_close(&socket);
    })?;
    let mtu = tx.tables.ports.get(&tuple.port).map_or(0, |port| port.mtu);
    let mss = mss(mtu, tuple.container.is_ipv6());
    let machine = Machine::to_container(first(&tuple, tx.now), mss, tx.now);
    let can_peek_from = uplink.io.can_peek_from == [true; 2];
    let mut flow = Connection::new(tuple, ends.addresses, socket, can_peek_from, machine, reason, tx.now);
    (flow.hairpin, flow.listener) = (hairpin, Some(listener));
    let key = uplink.add(tuple, Flow::Tcp(Box::new(flow)))?;
    uplink.keep_claim(tuple, claim);
    uplink.io.reschedule(key, EpollFlags::empty());
    Ok(())
}

/// First sequence number of a flow. Other hosts cannot guess it, and the next flow between the same ends has a later one (RFC
/// 6528).
fn first(tuple: &FlowTuple, now: Instant) -> Seq {
    static KEY: std::sync::OnceLock<(RandomState, Instant)> = std::sync::OnceLock::new();
    let (key, begin) = KEY.get_or_init(|| (RandomState::new(), now));
    // The clock of Linux (net/core/secure_seq.c).
    let ticks = now.saturating_duration_since(*begin).as_nanos() >> 6;
    Seq((key.hash_one(tuple) as u32).wrapping_add(ticks as u32))
}

impl Io {
    /// Removes a connection from those that count against [`OPENING_MAX`].
    pub(super) fn settle(&mut self, port: PortId) {
        if let Some(opening) = self.opening.get_mut(&port) {
            *opening = opening.saturating_sub(1);
        }
    }

    /// Returns what an ended flow has taken of its container's limits.
    pub(super) fn forget(&mut self, flow: &Connection) {
        if flow.is_opening {
            self.settle(flow.tuple.port);
        }
        self.release(flow.tuple.port, flow.held.len() + flow.reorder.bytes());
    }

    /// Returns the room of data that is no longer held to its container.
    fn release(&mut self, port: PortId, bytes: usize) {
        if let Some(held) = self.held.get_mut(&port) {
            *held = held.saturating_sub(bytes);
        }
    }

    /// Tells a container why its SYN, whose number was `seq`, has led to no connection.
    pub(super) fn report_syn(
        &mut self,
        tx: &TxContext<'_>,
        port: PortId,
        addresses: &TcpAddresses,
        seq: Seq,
        problem: Problem,
    ) {
        // The part by which the container finds its socket: ports and sequence number.
        let mut syn = [0; 8];
        syn[..2].copy_from_slice(&addresses.destination_port.to_be_bytes());
        syn[2..4].copy_from_slice(&addresses.source_port.to_be_bytes());
        syn[4..].copy_from_slice(&seq.0.to_be_bytes());
        let mut room = [0; HEADERS_BYTES_MAX];
        let packet = Packet::recall(&addresses.envelope, PROTOCOL_TCP, &syn, &mut room);
        self.report(tx, port, &packet, None, problem);
    }

    /// Writes a segment without payload to a container.
    pub(super) fn write_segment(
        &mut self,
        tx: &TxContext<'_>,
        port: PortId,
        addresses: &TcpAddresses,
        segment: &Segment,
    ) {
        let length = addresses.payload_at(segment);
        addresses.write(segment, 0, u16::MAX, &mut self.room);
        self.cost += tx.write(port, &[IoSlice::new(&self.room[..length])]);
    }
}

impl Connection {
    /// `can_peek_from`: see [`tcp::can_peek_from`].
    fn new(
        tuple: FlowTuple,
        addresses: TcpAddresses,
        socket: TcpStream,
        can_peek_from: bool,
        mut machine: Machine,
        reason: SocketReason,
        now: Instant,
    ) -> Connection {
        if !can_peek_from {
            machine.limit(OUTSTANDING_MAX);
        }
        Connection {
            tuple,
            addresses,
            socket: Some(socket),
            machine,
            is_opening: false,
            held: Vec::new(),
            reorder: ReorderQueue::default(),
            can_peek_from,
            peeks_from: None,
            opened_at: now,
            sent_bytes: 0,
            received_bytes: 0,
            hairpin: None,
            listener: None,
            reason,
        }
    }

    pub(super) fn tuple(&self) -> FlowTuple {
        self.tuple
    }

    pub(super) fn socket(&self) -> Option<&TcpStream> {
        self.socket.as_ref()
    }

    /// The listening socket that has accepted this connection, as long as the container has not answered.
    pub(super) fn waiting_listener(&self) -> Option<FlowKey> {
        self.listener.filter(|_| self.machine.is_opening())
    }

    /// Sends smaller segments from now on, because the container has reported this MTU.
    pub(super) fn lower_mtu(&mut self, mtu: u32, key: FlowKey, io: &mut Io) {
        self.machine.lower_mss(mss(mtu, self.tuple.container.is_ipv6()));
        io.reschedule(key, EpollFlags::empty());
    }

    /// Handles a segment of the container, which came as a number of segments, and those that have waited for it.
    fn take(
        &mut self,
        segment: &Segment,
        payload: &[u8],
        parts: usize,
        key: FlowKey,
        io: &mut Io,
        tx: &TxContext<'_>,
    ) -> Outcome {
        let held = io.held.get(&self.tuple.port).copied().unwrap_or(0);
        let may_wait = !self.machine.is_opening() && held + payload.len() <= HELD_BYTES_MAX;
        let before = self.reorder.bytes();
        let waits = may_wait && self.reorder.keep(segment, payload, parts, self.machine.position().0, tx.now);
        if self.reorder.bytes() > before {
            *io.held.entry(self.tuple.port).or_default() += self.reorder.bytes() - before;
        }
        if waits {
            self.set_timer(key, io);
            return Outcome::Flow(After::Keep);
        }
        let mut outcome = self.take_next(segment, payload, parts, key, io, tx);
        let mut before = self.reorder.bytes();
        while let Outcome::Flow(After::Keep) = outcome
            && let Some(queued) = self.reorder.next(self.machine.position().0)
        {
            io.release(self.tuple.port, before - self.reorder.bytes());
            before = self.reorder.bytes();
            outcome = self.take_next(&queued.segment, &queued.payload, queued.parts, key, io, tx);
        }
        outcome
    }

    fn take_next(
        &mut self,
        segment: &Segment,
        payload: &[u8],
        parts: usize,
        key: FlowKey,
        io: &mut Io,
        tx: &TxContext<'_>,
    ) -> Outcome {
        match self.machine.take(segment, payload.len(), parts, tx.now) {
            Taken::Payload(range) if range.is_empty() => {}
            Taken::Payload(range) => self.give(&payload[range], io),
            Taken::Refused(refusal) => io.write_segment(tx, self.tuple.port, &self.addresses, &refusal),
            Taken::Renewed => return Outcome::Renewed,
        }
        if self.machine.is_urgent() {
            return Outcome::Flow(self.proceed(key, io, tx));
        }
        // A single segment is rather a request, whose sender may wait.
        if parts > 1 && self.machine.may_delay_ack() {
            io.scheduler.delay_ack(key);
        } else {
            io.reschedule(key, EpollFlags::empty());
        }
        Outcome::Flow(After::Keep)
    }

    /// Gives data to the socket, and holds the rest.
    fn give(&mut self, data: &[u8], io: &mut Io) {
        let taken = if self.held.is_empty() { self.send(data, io) } else { Ok(0) };
        match taken {
            Ok(taken) => {
                let rest = &data[taken..];
                let held = io.held.entry(self.tuple.port).or_default();
                // The container sends again what is not acknowledged.
                let accepted = if *held + rest.len() > HELD_BYTES_MAX { taken } else { data.len() };
                let rest = &rest[..accepted - taken];
                *held += rest.len();
                self.held.extend_from_slice(rest);
                self.sent_bytes += accepted as u64;
                io.cells().add(GatewayCounter::SentBytes, accepted as u64);
                self.machine.accept(accepted, !self.held.is_empty());
            }
            // What the remote end has sent before is still in the socket.
            Err(_) => self.machine.note_readable(false, true),
        }
    }

    /// Sends data, and returns how much of it the socket has taken.
    fn send(&self, data: &[u8], io: &mut Io) -> io::Result<usize> {
        let Some(mut socket) = self.socket.as_ref() else { return Ok(0) };
        let sent = match socket.write(data) {
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => 0,
            sent => sent?,
        };
        io.cost += Cost::written(sent);
        Ok(sent)
    }

    pub(super) fn serve(
        &mut self,
        key: FlowKey,
        events: EpollFlags,
        io: &mut Io,
        tx: &TxContext<'_>,
    ) -> After {
        let is_broken = events.intersects(EpollFlags::EPOLLERR);
        if self.machine.is_connecting() && (is_broken || events.contains(EpollFlags::EPOLLOUT)) {
            if is_broken {
                self.refuse(io, tx);
            } else {
                self.machine.connected();
                if let (SocketReason::Unanswered, Some(remote), Some(translator)) =
                    (self.reason, self.tuple.remote, &mut io.translator)
                {
                    translator.note_reached(remote, tx.now);
                }
            }
        }
        let is_final = events.intersects(EpollFlags::EPOLLRDHUP | EpollFlags::EPOLLHUP);
        if is_final || is_broken || events.contains(EpollFlags::EPOLLIN) {
            self.machine.note_readable(is_final, is_broken);
        }
        if events.contains(EpollFlags::EPOLLOUT) && !self.held.is_empty() {
            self.flush(io, tx.now);
        }
        self.proceed(key, io, tx)
    }

    /// Reports to the container why the host's socket is not connected.
    fn refuse(&mut self, io: &mut Io, tx: &TxContext<'_>) {
        io.cells().add(GatewayCounter::FailedConnects, 1);
        let error = self.socket.as_ref().and_then(|socket| socket.take_error().ok().flatten());
        let problem = match error.and_then(|error| error.raw_os_error()) {
            Some(libc::ENETUNREACH) => Problem::NetUnreachable,
            Some(libc::EHOSTUNREACH | libc::ETIMEDOUT) => Problem::HostUnreachable,
            Some(libc::EACCES | libc::EPERM) => Problem::Prohibited,
            _ => return self.machine.fail(),
        };
        io.report_syn(tx, self.tuple.port, &self.addresses, self.machine.syn(), problem);
        self.machine.abandon();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.machine.is_closed()
    }

    /// See [`Flow::yields`].
    pub(super) fn yields(&self, now: Instant) -> Option<(bool, Instant)> {
        self.machine.may_yield(now).then(|| (!self.machine.is_closed(), self.machine.active_at()))
    }

    /// Description for `vswitchctl flow ls`.
    pub(super) fn info(&self, now: Instant) -> FlowInfo {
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

    /// Gives the socket what it had no room for.
    fn flush(&mut self, io: &mut Io, now: Instant) {
        match self.send(&self.held, io) {
            Ok(sent) => {
                self.held.drain(..sent);
                io.release(self.tuple.port, sent);
            }
            Err(_) => self.machine.note_readable(false, true),
        }
        if self.held.is_empty() {
            self.held = Vec::new();
            self.machine.release(now);
        }
    }

    pub(super) fn expire(&mut self, key: FlowKey, io: &mut Io, tx: &TxContext<'_>) -> After {
        self.machine.expire(tx.now);
        if self.reorder.expire(tx.now) {
            self.machine.report_gap();
        }
        // What there is to send counts for the container's share.
        io.reschedule(key, EpollFlags::empty());
        After::Keep
    }

    /// Does the machine's next actions, about one burst of them.
    fn proceed(&mut self, key: FlowKey, io: &mut Io, tx: &TxContext<'_>) -> After {
        if self.is_opening && !self.machine.is_opening() {
            self.is_opening = false;
            io.settle(self.tuple.port);
        }
        let mut copies = 0;
        while copies < BURST {
            match self.machine.next(tx.now) {
                Action::Wait => {
                    self.set_timer(key, io);
                    return After::Keep;
                }
                Action::Write(mut segment) => {
                    if segment.flags == ACK && self.machine.permits_sack() {
                        segment.sack = self.reorder.sack_blocks(self.machine.position().0);
                    }
                    io.write_segment(tx, self.tuple.port, &self.addresses, &segment);
                }
                Action::Copy { segment, offset, bytes } => {
                    self.copy(segment, offset, bytes as usize, io, tx);
                    copies += 1;
                }
                Action::Discard(bytes) => self.discard(bytes),
                // An error is an event as well.
                Action::Shut => _ = self.socket.as_ref().map(|socket| socket.shutdown(Shutdown::Write)),
                Action::CheckPeer(check) => {
                    let answer = self
                        .socket
                        .as_ref()
                        .map(|socket| peer_liveness::has_responded(socket, &check, tx.now));
                    // After an error there is an event as well.
                    if matches!(answer, Some(Ok(true))) {
                        self.machine.peer_responded();
                    }
                }
                Action::Close => {
                    // Another socket may get its port.
                    self.hairpin = self.hairpin.take().filter(|hairpin| !hairpin.is_of_socket());
                    self.socket = None;
                }
                Action::End { aborts } => {
                    // A socket that is still there resets its connection.
                    self.socket = self.socket.take().filter(|_| aborts);
                    return After::End;
                }
            }
        }
        self.set_timer(key, io);
        io.reschedule(key, EpollFlags::empty());
        After::Keep
    }

    fn set_timer(&self, key: FlowKey, io: &mut Io) {
        if let Some(deadline) = self.machine.deadline().into_iter().chain(self.reorder.deadline()).min() {
            io.wake_at(key, deadline);
        }
    }

    /// Copies a part of the socket's queue to the container.
    fn copy(&mut self, mut segment: Segment, offset: u32, bytes: usize, io: &mut Io, tx: &TxContext<'_>) {
        let at = self.addresses.payload_at(&segment);
        match self.peek(offset, at..at + bytes, io) {
            Ok(0) => self.machine.drain(Drained::End),
            Ok(copied) => {
                // A read also ends before urgent data (tcp(7)).
                let is_all = copied < bytes && self.queued() <= offset as usize + copied;
                self.machine.copied(&mut segment, copied, is_all, tx.now);
                self.addresses.write(&segment, copied, self.machine.mss(), &mut io.room);
                io.cost += Cost::written(copied);
                io.cost += tx.write(self.tuple.port, &[IoSlice::new(&io.room[..at + copied])]);
                self.received_bytes += copied as u64;
                io.cells().add(GatewayCounter::ReceivedBytes, copied as u64);
            }
            Err(e) => match e.kind() {
                ErrorKind::WouldBlock => self.machine.drain(Drained::Empty),
                // It is tried again.
                ErrorKind::Interrupted => {}
                _ => self.machine.drain(Drained::Error),
            },
        }
    }

    /// Reads a part of the socket's queue into the room for frames, without removing it.
    fn peek(&mut self, offset: u32, range: Range<usize>, io: &mut Io) -> io::Result<usize> {
        let Some(socket) = self.socket.as_ref() else { return Ok(0) };
        let room = &mut io.room[range];
        if offset > 0 && !self.can_peek_from {
            return tcp::peek_behind(socket, offset as usize, room, &mut io.scratch);
        }
        if self.peeks_from.unwrap_or(0) != offset {
            tcp::peek_from(socket, offset)?;
            self.peeks_from = Some(offset);
        }
        let copied = socket.peek(room)?;
        self.peeks_from = self.peeks_from.map(|at| at + copied as u32);
        Ok(copied)
    }

    /// Length of the socket's queue, bytes.
    fn queued(&self) -> usize {
        self.socket.as_ref().and_then(|socket| tcp::queued(socket).ok()).unwrap_or(0)
    }

    /// Removes the beginning of the socket's queue, which the container has.
    fn discard(&mut self, bytes: u32) {
        let Some(socket) = self.socket.as_ref() else { return };
        // The bytes are there: they were read. Each call ends before urgent data.
        let mut left = bytes as usize;
        while left > 0
            && let Ok(removed @ 1..) = tcp::discard(socket, left)
        {
            left -= removed;
        }
        self.peeks_from = self.peeks_from.map(|at| at.saturating_sub(bytes));
    }
}

/// A socket that is closed before its flow has ended resets the connection: otherwise the remote end would take what it got so
/// far for everything.
impl Drop for Connection {
    fn drop(&mut self) {
        // After an error the remote end gets a reset anyway.
        let _ = self.socket.as_ref().map(tcp::reset_on_close);
    }
}
