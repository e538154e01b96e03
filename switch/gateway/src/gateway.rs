//! The NAT gateway, which connects containers to external networks by mapping their flows to host sockets.
//!
//! # Theory of operation
//! Each worker owns the flows of the containers whose ports it reads. A flow consists of a host socket and the state needed to
//! turn the socket's data into packets for the container. [`Uplink::take`] handles packets that a container sends to destinations
//! outside its network. All sockets are in one epoll set, which the worker's I/O engine polls as a single source. Each call to
//! [`Uplink::serve`] handles a limited amount of socket activity.
//!
//! A flow takes one of two paths:
//!
//! - A *proxied* flow passes its data through the host socket (userspace NAT).
//! - A *kernel NAT* flow is translated by eBPF programs. For TCP, the socket then only reserves the host port; see
//!   [`translated_tcp`].
//!
//! # Invariants
//! 1. Every socket call is non-blocking.
//! 2. The number of flows is limited per container and per worker.
//! 3. A container's flows are closed when its port is detached.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::timerfd::TimerFd;
use slotmap::{KeyData, SlotMap, new_key_type};
use vswitch_proto::api::{GatewayCounter, GatewayStats, SocketReason};
use vswitch_proto::id::{MacAddr, PortId, Vni};

use super::output::TxContext;
use super::pipeline::Readiness;
use super::share::Cost;
use crate::counters::{Cells, Counters};
use crate::underlay::SOURCE_PORTS;
use vswitch_datapath::forward::tables::Map;
use vswitch_datapath::forward::{ClientClaim, DropReason, EntryPoint, Fdb};
use vswitch_datapath::frame::headers::{PROTOCOL_TCP, PROTOCOL_UDP};
use vswitch_datapath::frame::{self, Frame};
use vswitch_datapath::gateway::egress;
use vswitch_datapath::gateway::fragments::Reassembler;
use vswitch_datapath::gateway::icmp::{ContainerError, IcmpRateLimit, Problem};
use vswitch_datapath::gateway::packet::{PROTOCOL_ICMP, PROTOCOL_ICMPV6, Packet};
use vswitch_fastpath::nat::Nat;
use vswitch_sys::ip::PacketSender;
use vswitch_sys::limits;
use vswitch_sys::ring::SharedFd;
use vswitch_sys::tcp::LocalPorts;

use admission::Displaceable;
use flow::Flow;
use hairpin::HairpinTable;
use mappings::Mappings;
use published_tcp::AcceptedConnection;
use published_tcp::screening::{self, Screener};
use scheduler::FlowScheduler;
use translated_tcp::{CheckedRules, HalfOpen, Translator, UnfitFlow};
use udp::{ReceiveBuffer, SendBatch};

pub use hairpin::Divert;
pub use names::NameServers;
pub(super) use remote_containers::PeerWorkers;

mod admission;
mod container_writer;
mod datagram_socket;
mod echo;
mod flow;
mod hairpin;
mod icmp_errors;
mod mappings;
mod names;
mod peer_liveness;
mod published_tcp;
mod remote_containers;
mod scheduler;
mod tcp;
mod translated_tcp;
mod udp;

/// Maximum number of events per `epoll_wait`.
const EVENTS_MAX: usize = 64;

/// Number of flows per page of a flow listing. The worker forwards no frames while it builds a page.
const PAGE_FLOWS: usize = 512;

/// Maximum number of flows per worker. Each flow uses a file descriptor.
const FLOWS_MAX: usize = 65_536;

/// Maximum number of sockets closed per round, when a container is removed or flows are evicted. Each close takes a few
/// microseconds.
const CLOSED_AT_ONCE: usize = 64;

/// The flows of all workers together may use `1 / DESCRIPTORS_PART` of the process's file descriptor limit.
const DESCRIPTORS_PART: u64 = 2;

new_key_type! {
    /// Identifies a flow within a worker. Keys are never reused.
    pub(super) struct FlowKey;
}

/// The addresses that identify a flow, as seen by its container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct FlowTuple {
    pub(super) port: PortId,
    pub(super) protocol: u8,
    pub(super) container: SocketAddr,
    /// The remote address, or `None` for an endpoint-independent NAT mapping, which is used for all remote addresses.
    pub(super) remote: Option<SocketAddr>,
}

/// The switch port, network and MAC address of a flow's container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ContainerSide {
    pub(super) port: PortId,
    pub(super) vni: Vni,
    pub(super) mac: MacAddr,
}

/// A published port: a listening host socket and the container port that it forwards to.
#[derive(Debug)]
pub struct Publication {
    pub listener: Listener,
    /// The port that the container listens on.
    pub container_port: u16,
}

#[derive(Debug)]
pub enum Listener {
    Tcp(TcpListener),
    Udp(UdpSocket),
}

/// Description of a flow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlowInfo {
    pub port: PortId,
    /// IP protocol number.
    pub protocol: u8,
    pub container: SocketAddr,
    /// The remote address, or `None` for an endpoint-independent NAT mapping, which is used for all remote addresses.
    pub remote: Option<SocketAddr>,
    /// Local address of the host socket.
    pub host: Option<SocketAddr>,
    /// Why the flow is proxied through a host socket, or `None` if it is offloaded to the kernel.
    pub socket_reason: Option<SocketReason>,
    pub state: &'static str,
    /// Payload bytes sent by the container.
    pub sent_bytes: u64,
    /// Payload bytes received by the container.
    pub received_bytes: u64,
    pub age: Duration,
    /// Time since the last packet in either direction.
    pub idle: Duration,
}

/// One page of a worker's flow list.
#[derive(Default)]
pub(super) struct FlowPage {
    pub(super) flows: Vec<FlowInfo>,
    /// Key of the last flow on this page, or `None` if there are no more flows.
    pub(super) last: Option<FlowKey>,
}

/// Whether to keep or remove a flow after it has been served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum After {
    Keep,
    End,
}

/// State shared by all flows of a worker.
pub(super) struct Io {
    epoll: Epoll,
    scheduler: FlowScheduler,
    /// Accepted connections to published ports that have no flow yet.
    accepted: Vec<AcceptedConnection>,
    /// Buffer for one frame with its virtio-net header.
    pub(super) room: Box<[u8]>,
    /// Processing cost accumulated during the current call into the NAT gateway.
    pub(super) cost: Cost,
    receive_buffer: ReceiveBuffer,
    send_batch: SendBatch,
    /// Per-container rate limits for ICMP errors.
    errors: Map<PortId, IcmpRateLimit>,
    /// IP identification for the next fragmented packet to a container.
    next_id: u32,
    /// Number of outbound connections of each container that are still in the handshake.
    opening: Map<PortId, u32>,
    /// Counts of inbound kernel NAT connections whose clients have not completed the handshake.
    half_open: HalfOpen,
    /// Bytes buffered for each container because its host sockets could not accept them yet.
    held: Map<PortId, usize>,
    /// Whether IPv4 and IPv6 sockets support a peek offset. See [`vswitch_sys::tcp::can_peek_from`].
    can_peek_from: [bool; 2],
    /// Buffer that receives unwanted bytes when the kernel cannot peek at an offset into a socket's receive queue. The bytes
    /// before the offset must then be read too.
    scratch: Box<[u8]>,
    /// Index of the worker's counters.
    index: usize,
    counters: Arc<Counters>,
    names: names::Resolver,
    hairpins: Arc<HairpinTable>,
    /// The forwarding database, which also tracks the clients that connect through other nodes.
    fdb: Arc<Fdb>,
    /// Holds client SYNs to published TCP ports until the container has accepted a probe connection. `None` until a TCP port is
    /// published, or if the daemon lacks the privileges.
    screener: Option<Screener>,
    /// Whether SYNs that the filters of listening sockets have intercepted may be waiting for `screener` to handle them.
    has_held_syns: bool,
    raw_sender: Option<PacketSender>,
    /// Allocator of local host ports for container flows.
    ports: LocalPorts,
    /// Handle to kernel NAT. It is held here only until `translator` is created, which then owns it.
    nat: Option<Nat>,
    /// The kernel NAT state. `None` until a flow needs it.
    translator: Option<Translator>,
    /// Whether client SYNs may be waiting in the translator's queue.
    has_clients: bool,
    /// Connections that cannot use kernel NAT and must be restarted as proxied connections.
    unfit: Vec<UnfitFlow>,
}

impl Io {
    pub(super) fn cells(&self) -> &Cells<GatewayCounter, { GatewayStats::COUNT }> {
        &self.counters.of_worker(self.index).gateway
    }

    /// Counts payload sent by a container. `datagrams` is 0 for stream data.
    fn count_sent(&self, datagrams: usize, bytes: usize) {
        self.cells().add(GatewayCounter::SentDatagrams, datagrams as u64);
        self.cells().add(GatewayCounter::SentBytes, bytes as u64);
    }

    /// Counts payload received by a container, like [`Io::count_sent`].
    fn count_received(&self, datagrams: usize, bytes: usize) {
        self.cells().add(GatewayCounter::ReceivedDatagrams, datagrams as u64);
        self.cells().add(GatewayCounter::ReceivedBytes, bytes as u64);
    }

    /// Returns the kernel NAT handle, whether or not the translator has been opened.
    fn nat(&self) -> Option<&Nat> {
        self.translator.as_ref().map(Translator::nat).or(self.nat.as_ref())
    }

    /// Creates the worker's kernel NAT state (`Translator`) and opens its sockets. This is done on first use, because a worker
    /// that only proxies flows does not need them.
    fn open_translator(&mut self) {
        let Some(nat) = self.nat.take() else { return };
        self.translator = Translator::open(nat);
        let first_packets = self.translator.as_ref().and_then(|translator| translator.first_packets.as_ref());
        let event = EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, FIRST_PACKETS);
        if let Some(Err(error)) = first_packets.map(|first_packets| self.epoll.add(first_packets, event)) {
            tracing::info!(%error, "cannot offload published ports");
            self.translator.iter_mut().for_each(|translator| translator.first_packets = None);
        }
    }

    /// Schedules a flow to be served again in this round or the next, after the other ready flows of its container.
    pub(super) fn reschedule(&mut self, key: FlowKey, events: EpollFlags) {
        self.scheduler.schedule(key, events);
    }

    /// Schedules one call to [`Flow::expire`] for a flow, at this time or earlier.
    pub(super) fn wake_at(&mut self, key: FlowKey, at: Instant) {
        self.scheduler.wake_at(key, at);
    }

    /// Like [`Io::wake_at`], but rounds the time up by a few milliseconds so that several flows share one wakeup.
    fn wake_about(&mut self, key: FlowKey, at: Instant) {
        self.scheduler.wake_at(key, self.scheduler.next_tick(at));
    }
}

pub(super) struct Uplink {
    flows: SlotMap<FlowKey, Flow>,
    keys: Map<FlowTuple, FlowKey>,
    /// Number of flows of each container.
    counts: Map<PortId, u32>,
    /// Client addresses reserved for inbound connections. The reservation prevents a client that connects through another node
    /// from appearing to the container with the same address and port.
    claims: Map<FlowTuple, ClientClaim>,
    mappings: Mappings,
    fragments: Reassembler,
    flows_max: usize,
    displaceable: Displaceable,
    /// The rules against which each port's kernel NAT flows were last checked.
    checked: Map<PortId, CheckedRules>,
    /// The [epoch](Nat::epoch) of the host's routes and firewall at the last check.
    checked_epoch: u64,
    /// Flows of removed containers whose sockets have yet to be closed.
    closing: Vec<Flow>,
    io: Io,
    descriptor: SharedFd,
    peers: PeerWorkers,
}

impl Uplink {
    pub(super) fn new(
        peers: PeerWorkers,
        counters: Arc<Counters>,
        name_servers: NameServers,
        fdb: Arc<Fdb>,
        nat: Option<Nat>,
    ) -> io::Result<Uplink> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let scheduler = FlowScheduler::new()?;
        let can_peek_from = vswitch_sys::tcp::can_peek_from();
        epoll.add(&scheduler.timer, EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, TIMER))?;
        let descriptor = Arc::new(epoll.0.try_clone()?);
        let part = DESCRIPTORS_PART * peers.count() as u64;
        let descriptors = usize::try_from(limits::descriptors() / part).unwrap_or(usize::MAX);
        let flows_max = FLOWS_MAX.min(descriptors);
        let io = Io {
            epoll,
            scheduler,
            accepted: Vec::new(),
            room: vec![0; frame::BUFFER_BYTES].into(),
            cost: Cost::default(),
            receive_buffer: ReceiveBuffer::new(),
            send_batch: SendBatch::default(),
            errors: Map::default(),
            next_id: 0,
            opening: Map::default(),
            half_open: HalfOpen::new(flows_max),
            held: Map::default(),
            can_peek_from,
            scratch: vec![0; if can_peek_from == [true; 2] { 0 } else { 1 << 16 }].into(),
            index: peers.index,
            counters,
            names: names::Resolver::new(name_servers),
            hairpins: Arc::clone(&peers.hairpins),
            fdb,
            screener: None,
            has_held_syns: false,
            raw_sender: None,
            ports: LocalPorts::read(SOURCE_PORTS.start),
            nat,
            translator: None,
            has_clients: false,
            unfit: Vec::new(),
        };
        Ok(Uplink {
            flows: SlotMap::with_key(),
            keys: Map::default(),
            counts: Map::default(),
            claims: Map::default(),
            mappings: Mappings::default(),
            fragments: Reassembler::default(),
            flows_max,
            displaceable: Displaceable::default(),
            checked: Map::default(),
            checked_epoch: 0,
            closing: Vec::new(),
            io,
            descriptor,
            peers,
        })
    }

    /// Returns the epoll descriptor that covers all gateway sockets, for the worker's I/O engine to poll.
    pub(super) fn descriptor(&self) -> &SharedFd {
        &self.descriptor
    }

    /// Returns the table of hairpin connections, in which a local container connects to a port published on this host.
    pub(super) fn hairpins(&self) -> &HairpinTable {
        &self.io.hairpins
    }

    /// Replaces the published ports of the container on `port`. Connections that were already accepted stay open.
    pub(super) fn publish(&mut self, port: PortId, publications: Vec<Publication>) -> io::Result<()> {
        let mut tcp = Vec::new();
        let mut udp = Vec::new();
        for Publication { listener, container_port } in publications {
            match listener {
                Listener::Tcp(socket) => tcp.push((container_port, socket)),
                Listener::Udp(socket) => udp.push((container_port, socket)),
            }
        }
        published_tcp::publish(self, port, tcp)?;
        udp::publish(self, port, udp)
    }

    /// Returns the page of flows that follows the key `after`, in key order.
    pub(super) fn list(&self, after: Option<FlowKey>) -> FlowPage {
        let now = Instant::now();
        let rest = self.flows.iter().skip_while(|(key, _)| after.is_some_and(|after| *key <= after));
        let mut page = FlowPage::default();
        for (key, flow) in rest.take(PAGE_FLOWS) {
            page.flows.extend(flow.info(now));
            page.last = Some(key);
        }
        page
    }

    /// Handles a packet from a container to a destination outside its network.
    ///
    /// # Errors
    /// The drop reason, if the packet is dropped.
    pub(super) fn take(
        &mut self,
        tx: &TxContext<'_>,
        entry: &EntryPoint<'_>,
        frame: &Frame<'_>,
    ) -> Result<Cost, DropReason> {
        self.io.cost = Cost::default();
        let Some(port) = self.port_of(entry, frame)? else { return Ok(self.io.cost) };
        let packet = Packet::parse(frame).ok_or(DropReason::EgressInvalid)?;
        egress::check_source(entry, packet.source)?;
        let side = ContainerSide { port, vni: entry.vni, mac: packet.mac };
        if packet.fragment.is_none() {
            self.pass(tx, entry, side, &packet)?;
            return Ok(self.io.cost);
        }
        let mut fragments = std::mem::take(&mut self.fragments);
        let taken = match fragments.take(port, &packet, tx.now) {
            Ok(Some(packet)) => self.pass(tx, entry, side, &packet),
            Ok(None) => Ok(()),
            Err(reason) => Err(reason),
        };
        self.fragments = fragments;
        taken.map(|()| self.io.cost)
    }

    /// Passes a complete (reassembled) packet to its flow. If the destination is unreachable, the container gets an ICMP error.
    fn pass(
        &mut self,
        tx: &TxContext<'_>,
        entry: &EntryPoint<'_>,
        side: ContainerSide,
        packet: &Packet<'_>,
    ) -> Result<(), DropReason> {
        let is_for_host = entry.network.gateway.is_some_and(|gateway| gateway.has(packet.destination));
        let passed = match packet.protocol {
            _ if packet.hops <= 1 && !is_for_host => Err(DropReason::EgressExpired),
            PROTOCOL_TCP => tcp::take(self, tx, entry, side, packet),
            PROTOCOL_UDP if entry.port().is_none() => udp::take(self, tx, entry, side, packet),
            PROTOCOL_UDP => names::take(self, tx, entry, side, packet)
                .unwrap_or_else(|| udp::take(self, tx, entry, side, packet)),
            PROTOCOL_ICMP | PROTOCOL_ICMPV6 => match ContainerError::parse(packet) {
                Some(error) => icmp_errors::take(self, tx, entry, side.port, &error),
                None => echo::take(self, tx, entry, side, packet),
            },
            _ => Err(DropReason::EgressInvalid),
        };
        if let Err(reason) = passed {
            if reason.refuses_flow() {
                self.io.cells().add(GatewayCounter::RefusedFlows, 1);
            }
            if let Some(problem) = Problem::of(reason) {
                self.io.report(tx, side.port, packet, None, problem);
            }
        }
        passed
    }

    /// Handles a packet from a container to the gateway itself. Only DNS queries are accepted.
    ///
    /// # Errors
    /// The drop reason, if the packet is dropped.
    pub(super) fn resolve(
        &mut self,
        tx: &TxContext<'_>,
        entry: &EntryPoint<'_>,
        frame: &Frame<'_>,
    ) -> Result<Cost, DropReason> {
        self.io.cost = Cost::default();
        let packet = Packet::parse(frame).ok_or(DropReason::GatewayUnhandled)?;
        let port = entry.port().ok_or(DropReason::GatewayUnhandled)?;
        let side = ContainerSide { port, vni: entry.vni, mac: packet.mac };
        names::take(self, tx, entry, side, &packet).unwrap_or(Err(DropReason::GatewayUnhandled))?;
        Ok(self.io.cost)
    }

    /// Returns the cost of handling the last packet, even if it was dropped.
    pub(super) fn last_cost(&self) -> Cost {
        self.io.cost
    }

    /// Sends the UDP datagrams that are waiting in the send batch. Call this after each burst of frames.
    pub(super) fn end_burst(&mut self, tx: &TxContext<'_>) {
        udp::flush(self, tx);
    }

    /// Handles socket events and timers. Each container with pending work is served up to its budget for this round.
    pub(super) fn serve(&mut self, tx: &TxContext<'_>, round: u64) -> Readiness {
        let may_be_more = self.collect(tx);
        if self.io.has_clients {
            self.io.has_clients = translated_tcp::clients::serve(self, tx, round);
        }
        if self.io.has_held_syns {
            self.io.has_held_syns = screening::serve(self, tx, round);
        }
        let may_be_more = may_be_more || self.io.has_clients || self.io.has_held_syns;
        if self.serve_ready(tx, round) == Readiness::Ready || may_be_more {
            Readiness::Ready
        } else {
            Readiness::Drained
        }
    }

    /// Adds another timer to the gateway's epoll set, so that the timer wakes the worker.
    pub(super) fn wake_with(&self, timer: &TimerFd) -> io::Result<()> {
        let events = EpollFlags::EPOLLIN | EpollFlags::EPOLLET;
        Ok(self.io.epoll.add(timer, EpollEvent::new(events, TIMER))?)
    }

    /// Schedules an immediate call to [`Uplink::serve`].
    pub(super) fn serve_soon(&mut self) {
        self.io.scheduler.fire_timer();
    }

    /// Notifies the NAT gateway that the worker has finished reading frames for this round. TCP flows that received no more data
    /// are then scheduled to send their delayed ACKs.
    pub(super) fn end_reading(&mut self) {
        self.io.scheduler.end_reading();
    }

    /// Whether any flow has a delayed ACK pending. If so, the worker must not sleep.
    pub(super) fn has_delayed_acks(&self) -> bool {
        self.io.scheduler.has_delayed_acks()
    }

    /// Whether there is pending work for [`Uplink::serve_ready`].
    pub(super) fn has_work(&self) -> bool {
        self.io.scheduler.has_ready() || self.io.scheduler.needs_timer() || !self.closing.is_empty()
    }

    /// Serves the flows that are already marked ready. Unlike [`Uplink::serve`], it does not poll for new events.
    pub(super) fn serve_ready(&mut self, tx: &TxContext<'_>, round: u64) -> Readiness {
        while let Some((key, events)) = self.io.scheduler.next(round) {
            let Some(flow) = self.flows.get_mut(key) else { continue };
            let port = flow.tuple().port;
            self.io.cost = Cost::READ;
            if flow.serve(key, events, &mut self.io, tx) == After::End {
                self.remove(key);
            }
            while let Some(accepted) = self.io.accepted.pop() {
                if let Err(reason) = tcp::open(self, tx, accepted) {
                    tx.output.cells().dropped(None, reason);
                }
            }
            names::stream::answer_all(self, tx);
            self.io.scheduler.charge(port, self.io.cost, round);
        }
        while let Some(flow) = self.io.unfit.pop() {
            if let Err(reason) = tcp::begin_anew(self, tx, flow) {
                tx.output.cells().dropped(None, reason);
            }
        }
        self.io.scheduler.set_timer(tx.now);
        for flow in self.closing.drain(self.closing.len().saturating_sub(CLOSED_AT_ONCE)..) {
            flow.close(&mut self.io);
        }
        if self.io.scheduler.has_ready() || !self.closing.is_empty() {
            Readiness::Ready
        } else {
            Readiness::Drained
        }
    }

    /// Polls for socket events, marks their flows as ready, and runs expired timers. Returns whether more events may be pending.
    fn collect(&mut self, tx: &TxContext<'_>) -> bool {
        let mut events = [EpollEvent::empty(); EVENTS_MAX];
        // If the call is interrupted, it is retried on the next event.
        let count = self.io.epoll.wait(&mut events, EpollTimeout::ZERO).unwrap_or(0);
        for event in &events[..count] {
            match event.data() {
                TIMER => self.io.scheduler.timer_fired(),
                FIRST_PACKETS => self.io.has_clients = true,
                HELD_SYNS => self.io.has_held_syns = true,
                data => self.io.scheduler.schedule(KeyData::from_ffi(data).into(), event.events()),
            }
        }
        while let Some(key) = self.io.scheduler.next_expired(tx.now) {
            let Some(flow) = self.flows.get_mut(key) else { continue };
            if flow.expire(key, &mut self.io, tx) == After::End {
                self.retire(key);
            }
        }
        count == EVENTS_MAX
    }

    /// Looks up a flow by its address tuple.
    fn find(&mut self, tuple: &FlowTuple) -> Option<(FlowKey, &mut Flow, &mut Io)> {
        let key = *self.keys.get(tuple)?;
        Some((key, self.flows.get_mut(key)?, &mut self.io))
    }

    /// Looks up a flow by its key.
    fn flow(&mut self, key: FlowKey) -> Option<(&mut Flow, &mut Io)> {
        Some((self.flows.get_mut(key)?, &mut self.io))
    }

    /// Adds a flow and starts polling its sockets.
    ///
    /// # Errors
    /// Fails if a flow limit is reached or the sockets cannot be polled.
    fn add(&mut self, tuple: FlowTuple, flow: Flow) -> Result<FlowKey, DropReason> {
        self.admit(tuple.port)?;
        let key = self.flows.insert(flow);
        if self.flows[key].poll(key, &self.io.epoll).is_err() {
            self.flows.remove(key);
            return Err(DropReason::EgressUnreachable);
        }
        *self.counts.entry(tuple.port).or_default() += 1;
        self.keys.insert(tuple, key);
        self.io.scheduler.add_flow(key, tuple.port);
        if !matches!(self.flows[key], Flow::Listen(_)) {
            self.io.cells().add(GatewayCounter::OpenedFlows, 1);
            self.io.cells().add(GatewayCounter::PresentFlows, 1);
        }
        Ok(key)
    }

    /// Removes a flow and closes its socket.
    pub(super) fn remove(&mut self, key: FlowKey) {
        if let Some(flow) = self.end(key) {
            flow.close(&mut self.io);
        }
    }

    /// Removes a flow that is closed or idle. Its socket may be released later.
    fn retire(&mut self, key: FlowKey) {
        if let Some(flow) = self.end(key) {
            flow.retire(&mut self.io);
        }
    }

    /// Removes a flow from all tables and returns it. The caller must close it.
    fn end(&mut self, key: FlowKey) -> Option<Flow> {
        let mut flow = self.flows.remove(key)?;
        if !matches!(flow, Flow::Listen(_)) {
            self.io.cells().take(GatewayCounter::PresentFlows, 1);
        }
        let tuple = flow.tuple();
        self.io.scheduler.remove_flow(key);
        match &mut flow {
            Flow::Tcp(flow) => self.io.forget(flow),
            Flow::Translated(flow) => flow.leave(&mut self.io),
            Flow::Listen(flow) => flow.leave(&mut self.io),
            Flow::Udp(flow) => flow.end_shortcuts(&self.io, Instant::now()),
            _ => {}
        }
        self.keys.remove(&tuple);
        self.claims.remove(&tuple);
        self.io.names.forget(key, &flow);
        if let Some(count) = self.counts.get_mut(&tuple.port) {
            *count -= 1;
        }
        if flow.last_use().is_some() {
            self.mappings.remove(tuple.port);
        }
        Some(flow)
    }

    /// Frees a host port for both TCP and UDP, by closing any flow that occupies it. The container's next UDP datagram gets a
    /// different host port.
    pub(super) fn release_host_port(&mut self, tx: &TxContext<'_>, port: u16) {
        self.io.names.leave(port);
        let occupies = |flow: &Flow| match flow {
            Flow::Udp(mapping) => mapping.occupies(port),
            Flow::Lookup(lookup) => lookup.tuple().container.port() == port,
            // A TCP connection can share its local port with a listening socket ([`vswitch_sys::tcp::connect`]).
            Flow::Tcp(_) | Flow::Translated(_) | Flow::Echo(_) | Flow::Listen(_) | Flow::Stream(_) => false,
        };
        let found = self.flows.iter().filter(|(_, flow)| occupies(flow)).map(|(key, _)| key);
        let found: Vec<FlowKey> = found.collect();
        for key in found {
            if let Some(Flow::Lookup(lookup)) = self.end(key) {
                // Restart the DNS lookup from another port, because its clients are still waiting for a response.
                names::repeat(self, tx, *lookup);
            }
        }
    }

    /// Adopts the offloaded flows that a previous daemon process left in the kernel for the container on this switch port.
    pub(super) fn take_over(&mut self, tx: &TxContext<'_>, port: PortId) {
        translated_tcp::take_over(self, port, tx.now);
        self.claim_taken_over(tx, port);
        udp::take_over(self, tx, port);
    }

    /// Rechecks the offloaded flows. After a change to the host's routes or firewall, all flows are checked. Otherwise, only the
    /// flows of ports whose rules have changed are checked.
    pub(super) fn check_translated(&mut self, tx: &TxContext<'_>) {
        let Uplink { flows, io, checked, checked_epoch, .. } = self;
        let nat = io.translator.as_ref().map(Translator::nat).or(io.nat.as_ref()).cloned();
        let epoch = nat.as_ref().map_or(0, Nat::epoch);
        let is_host_changed = std::mem::replace(checked_epoch, epoch) != epoch;
        // Drain the queue, which may hold packets that were accepted by the previous firewall rules.
        io.has_clients |= is_host_changed;
        let mut are_changed: Map<PortId, bool> = Map::default();
        for (key, flow) in flows.iter() {
            let is_due = match flow {
                Flow::Translated(flow) => {
                    let port = flow.tuple().port;
                    let is_changed = are_changed.entry(port).or_insert_with(|| {
                        let rules = CheckedRules::of(port, tx.tables, nat.as_ref());
                        let before = checked.remove(&port);
                        let is_same = rules
                            .as_ref()
                            .zip(before)
                            .is_some_and(|(now, before)| now.allow_the_same(&before));
                        checked.extend(rules.map(|rules| (port, rules)));
                        !is_same
                    });
                    is_host_changed || *is_changed && !flow.is_allowed(io, tx)
                }
                Flow::Udp(flow) if flow.has_shortcuts() => {
                    io.wake_at(key, tx.now);
                    false
                }
                // The listener must decide again whether new clients are offloaded or proxied.
                Flow::Listen(_) => true,
                _ => false,
            };
            if is_due {
                io.scheduler.schedule(key, EpollFlags::empty());
            }
        }
        // Drop the cached rules of ports without flows, because their next flow may start under different rules.
        checked.retain(|port, _| are_changed.contains_key(port));
        if self.io.scheduler.has_ready() || self.io.scheduler.needs_timer() {
            self.io.scheduler.fire_timer();
        }
    }

    /// Closes all flows of a port.
    pub(super) fn forget(&mut self, port: PortId) {
        let keys: Vec<FlowKey> =
            self.flows.iter().filter(|(_, flow)| flow.tuple().port == port).map(|(key, _)| key).collect();
        for key in keys {
            // TCP connections can be numerous, so they are closed gradually. Other flows are closed now, to free their host
            // ports.
            let connection = self.end(key).filter(|flow| matches!(flow, Flow::Tcp(_) | Flow::Translated(_)));
            self.closing.extend(connection);
        }
        if !self.closing.is_empty() {
            self.io.scheduler.fire_timer();
        }
        self.counts.remove(&port);
        self.displaceable.forget(port);
        self.checked.remove(&port);
        self.io.scheduler.forget(port);
        self.io.opening.remove(&port);
        self.io.half_open.forget(port);
        self.io.held.remove(&port);
        self.io.errors.remove(&port);
        self.fragments.forget(port);
    }
}

/// Epoll token of the NAT gateway's timer. Flow keys never collide with this token or the two below.
const TIMER: u64 = 0;
/// Epoll token of the queue of kernel NAT packets that socket filters pass to the worker, such as client SYNs.
const FIRST_PACKETS: u64 = 1;
/// Epoll token of the queue of client SYNs that are held while the container is probed.
const HELD_SYNS: u64 = 2;
