//! The way out of the networks: flows of containers, mapped to sockets of this host.
//!
//! # Theory of operation
//! Each worker has the flows of the containers whose ports it reads. A flow is a socket of this host, together with what is
//! needed to write its data to the container as packets. The container's packets to destinations outside its network come in by
//! [`Uplink::take`]. All sockets are in one epoll set, and that set is one source of the worker's engine; [`Uplink::serve`]
//! does a bounded part of what they have.
//!
//! # Invariants
//! 1. Every call on a socket is non-blocking.
//! 2. The number of flows is bounded, for each container and for the worker.
//! 3. A flow ends with the port of its container.
//!
//! Where the kernel can translate a TCP connection, its socket only keeps the port of this host, see [`translated_tcp`].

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

/// Most events taken from the kernel at once.
const EVENTS_MAX: usize = 64;

/// Number of flows that are described at once; frames wait meanwhile.
const PAGE_FLOWS: usize = 512;

/// Most flows of one worker, each with a descriptor.
const FLOWS_MAX: usize = 65_536;

/// Number of sockets that are closed in a round when a container is gone, or others need their room. Each takes some microseconds.
const CLOSED_AT_ONCE: usize = 64;

/// Reciprocal of the part of this process's descriptors that the flows of all workers may have.
const DESCRIPTORS_PART: u64 = 2;

new_key_type! {
    /// Key of a flow of one worker. No later flow gets it.
    pub(super) struct FlowKey;
}

/// Addresses that identify a flow, as its container sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct FlowTuple {
    pub(super) port: PortId,
    pub(super) protocol: u8,
    pub(super) container: SocketAddr,
    /// `None` for a mapping that is the same for all remote addresses.
    pub(super) remote: Option<SocketAddr>,
}

/// The container's side of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ContainerSide {
    pub(super) port: PortId,
    pub(super) vni: Vni,
    pub(super) mac: MacAddr,
}

/// A listening socket of this host for a port of a container.
#[derive(Debug)]
pub struct Publication {
    pub listener: Listener,
    /// Port on which the container serves.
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
    /// IANA's protocol number.
    pub protocol: u8,
    pub container: SocketAddr,
    /// `None` for a mapping that is the same for all remote addresses.
    pub remote: Option<SocketAddr>,
    /// Address of the host's socket.
    pub host: Option<SocketAddr>,
    /// Why a socket carries its data; `None` if the kernel translates it.
    pub socket_reason: Option<SocketReason>,
    pub state: &'static str,
    /// Payload that came from the container, bytes.
    pub sent_bytes: u64,
    /// Payload that the container got, bytes.
    pub received_bytes: u64,
    pub age: Duration,
    /// Time since the last packet in either direction.
    pub idle: Duration,
}

/// Part of a worker's list of flows.
#[derive(Default)]
pub(super) struct FlowPage {
    pub(super) flows: Vec<FlowInfo>,
    /// The last flow of this part; `None` if there was none.
    pub(super) last: Option<FlowKey>,
}

/// Whether a flow goes on after it was served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum After {
    Keep,
    End,
}

/// State that the flows of a worker share.
pub(super) struct Io {
    epoll: Epoll,
    scheduler: FlowScheduler,
    /// Connections to published ports that do not have a flow yet.
    accepted: Vec<AcceptedConnection>,
    /// Room for one frame with its virtio-net header.
    pub(super) room: Box<[u8]>,
    /// Cost of what the present call has written.
    pub(super) cost: Cost,
    receive_buffer: ReceiveBuffer,
    send_batch: SendBatch,
    /// Limits on ICMP errors to containers.
    errors: Map<PortId, IcmpRateLimit>,
    /// Identification of the next packet to a container that is sent in fragments.
    next_id: u32,
    /// Number of connections that each container has begun and that are not open yet.
    opening: Map<PortId, u32>,
    /// Translated connections whose clients have not answered yet.
    half_open: HalfOpen,
    /// Data of each container that sockets did not take yet, bytes.
    held: Map<PortId, usize>,
    /// Whether sockets for IPv4 and IPv6 have a peek offset, see [`vswitch_sys::tcp::can_peek_from`].
    can_peek_from: [bool; 2],
    /// Buffer for data that has to be read only to reach the data after it.
    scratch: Box<[u8]>,
    /// Index of the worker's counters.
    index: usize,
    counters: Arc<Counters>,
    names: names::Resolver,
    hairpins: Arc<HairpinTable>,
    /// The forwarding database, which knows the clients that other nodes serve.
    fdb: Arc<Fdb>,
    /// `None` until a TCP port is published, and without the privileges for it.
    screener: Option<Screener>,
    /// Whether SYNs may wait for the screener.
    has_held_syns: bool,
    raw_sender: Option<PacketSender>,
    /// Ports of this host for connections of containers.
    ports: LocalPorts,
    /// Connections that the kernel translates, until there is a translator.
    nat: Option<Nat>,
    /// `None` as long as all flows are sockets.
    translator: Option<Translator>,
    /// Whether first packets of clients may wait for the translator.
    has_clients: bool,
    /// Flows that the kernel could not translate.
    unfit: Vec<UnfitFlow>,
}

impl Io {
    pub(super) fn cells(&self) -> &Cells<GatewayCounter, { GatewayStats::COUNT }> {
        &self.counters.of_worker(self.index).gateway
    }

    /// Counts payload that a container has sent; without datagrams if it belongs to a stream.
    fn count_sent(&self, datagrams: usize, bytes: usize) {
        self.cells().add(GatewayCounter::SentDatagrams, datagrams as u64);
        self.cells().add(GatewayCounter::SentBytes, bytes as u64);
    }

    /// Counts payload for a container, as [`Io::count_sent`] does.
    fn count_received(&self, datagrams: usize, bytes: usize) {
        self.cells().add(GatewayCounter::ReceivedDatagrams, datagrams as u64);
        self.cells().add(GatewayCounter::ReceivedBytes, bytes as u64);
    }

    /// Connections that the kernel translates, with or without a translator.
    fn nat(&self) -> Option<&Nat> {
        self.translator.as_ref().map(Translator::nat).or(self.nat.as_ref())
    }

    /// Opens the translator's sockets, which no worker needs whose flows are all sockets.
    fn open_translator(&mut self) {
        let Some(nat) = self.nat.take() else { return };
        self.translator = Translator::open(nat);
        let first_packets = self.translator.as_ref().and_then(|translator| translator.first_packets.as_ref());
        let event = EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, FIRST_PACKETS);
        if let Some(Err(error)) = first_packets.map(|first_packets| self.epoll.add(first_packets, event)) {
            tracing::info!(%error, "published ports use sockets only");
            self.translator.iter_mut().for_each(|translator| translator.first_packets = None);
        }
    }

    /// Schedules a flow to be served again in this or the next round, after the others.
    pub(super) fn reschedule(&mut self, key: FlowKey, events: EpollFlags) {
        self.scheduler.schedule(key, events);
    }

    /// Schedules one call of [`Flow::expire`] for a flow, at this time or earlier.
    pub(super) fn wake_at(&mut self, key: FlowKey, at: Instant) {
        self.scheduler.wake_at(key, at);
    }

    /// As [`Io::wake_at`], but up to some milliseconds later, together with other flows.
    fn wake_about(&mut self, key: FlowKey, at: Instant) {
        self.scheduler.wake_at(key, self.scheduler.next_tick(at));
    }
}

pub(super) struct Uplink {
    flows: SlotMap<FlowKey, Flow>,
    keys: Map<FlowTuple, FlowKey>,
    /// Number of flows of each container.
    counts: Map<PortId, u32>,
    /// Claims of the connections whose containers may also have clients of other nodes.
    claims: Map<FlowTuple, ClientClaim>,
    mappings: Mappings,
    fragments: Reassembler,
    flows_max: usize,
    displaceable: Displaceable,
    /// Rules by which the translated flows of each port were checked last.
    checked: Map<PortId, CheckedRules>,
    /// The [epoch](Nat::epoch) of the host's routes and firewall at that check.
    checked_epoch: u64,
    /// Flows of containers that are gone, whose sockets are still open.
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

    /// The epoll set with all sockets, for the worker's engine.
    pub(super) fn descriptor(&self) -> &SharedFd {
        &self.descriptor
    }

    /// Containers that are clients of this host's published ports.
    pub(super) fn hairpins(&self) -> &HairpinTable {
        &self.io.hairpins
    }

    /// Replaces the published ports of a container's port. Connections that were accepted go on.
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

    /// Describes the next flows after `after`, in the order of the keys.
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

    /// Handles a container's packet to a destination outside its network.
    ///
    /// # Errors
    /// The reason why it is dropped.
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

    /// Gives a whole packet to its flow. The container is told if it cannot reach its destination.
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

    /// Handles a container's packet to the gateway itself, which has to be a query for a name.
    ///
    /// # Errors
    /// The reason why it is dropped.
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

    /// Cost of what the last packet has caused, also if it was dropped.
    pub(super) fn last_cost(&self) -> Cost {
        self.io.cost
    }

    /// Sends what has waited for more packets of the same kind. To be called after the frames that a worker has read at once.
    pub(super) fn end_burst(&mut self, tx: &TxContext<'_>) {
        udp::flush(self, tx);
    }

    /// Serves sockets and timers: each container with something to do for its share of this round of the worker.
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

    /// Has another timer of the worker end its waits, as the uplink's own does.
    pub(super) fn wake_with(&self, timer: &TimerFd) -> io::Result<()> {
        let events = EpollFlags::EPOLLIN | EpollFlags::EPOLLET;
        Ok(self.io.epoll.add(timer, EpollEvent::new(events, TIMER))?)
    }

    /// Schedules a call of [`Uplink::serve`] at once.
    pub(super) fn serve_soon(&mut self) {
        self.io.scheduler.fire_timer();
    }

    /// Ends the part of a round in which packets of containers are read.
    pub(super) fn end_reading(&mut self) {
        self.io.scheduler.end_reading();
    }

    /// Whether a flow waits to send an acknowledgement, so the worker must not sleep.
    pub(super) fn has_delayed_acks(&self) -> bool {
        self.io.scheduler.has_delayed_acks()
    }

    /// Whether packets of containers have left something to do for [`Uplink::serve_ready`].
    pub(super) fn has_work(&self) -> bool {
        self.io.scheduler.has_ready() || self.io.scheduler.needs_timer() || !self.closing.is_empty()
    }

    /// Serves flows that are ready already, as [`Uplink::serve`] does.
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

    /// Notes which sockets are ready, and wakes flows whose time has come. Returns whether there may be more events.
    fn collect(&mut self, tx: &TxContext<'_>) -> bool {
        let mut events = [EpollEvent::empty(); EVENTS_MAX];
        // An interrupted call is repeated with the next event.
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

    /// The flow between these ends.
    fn find(&mut self, tuple: &FlowTuple) -> Option<(FlowKey, &mut Flow, &mut Io)> {
        let key = *self.keys.get(tuple)?;
        Some((key, self.flows.get_mut(key)?, &mut self.io))
    }

    /// The flow with this key.
    fn flow(&mut self, key: FlowKey) -> Option<(&mut Flow, &mut Io)> {
        Some((self.flows.get_mut(key)?, &mut self.io))
    }

    /// Adds a flow, whose sockets are polled from now on.
    ///
    /// # Errors
    /// When there are too many.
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

    /// Ends a flow and closes its socket.
    pub(super) fn remove(&mut self, key: FlowKey) {
        if let Some(flow) = self.end(key) {
            flow.close(&mut self.io);
        }
    }

    /// Ends a flow that is over, or idle.
    fn retire(&mut self, key: FlowKey) {
        if let Some(flow) = self.end(key) {
            flow.retire(&mut self.io);
        }
    }

    /// Ends a flow, which is to be closed.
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

    /// Frees a port of this host, for TCP and UDP. The flow that has it ends; its container's next datagram gets another port.
    pub(super) fn release_host_port(&mut self, tx: &TxContext<'_>, port: u16) {
        self.io.names.leave(port);
        let occupies = |flow: &Flow| match flow {
            Flow::Udp(mapping) => mapping.occupies(port),
            Flow::Lookup(lookup) => lookup.tuple().container.port() == port,
            // A connection can have the port of a service ([`vswitch_sys::tcp::connect`]).
            Flow::Tcp(_) | Flow::Translated(_) | Flow::Echo(_) | Flow::Listen(_) | Flow::Stream(_) => false,
        };
        let found = self.flows.iter().filter(|(_, flow)| occupies(flow)).map(|(key, _)| key);
        let found: Vec<FlowKey> = found.collect();
        for key in found {
            if let Some(Flow::Lookup(lookup)) = self.end(key) {
                // Its clients wait for the response.
                names::repeat(self, tx, *lookup);
            }
        }
    }

    /// Takes over the flows of a port that an earlier process has left to the kernel.
    pub(super) fn take_over(&mut self, tx: &TxContext<'_>, port: PortId) {
        translated_tcp::take_over(self, port, tx.now);
        self.claim_taken_over(tx, port);
        udp::take_over(self, tx, port);
    }

    /// Checks the flows that the kernel carries: all of them after a change of the host, otherwise those of ports whose rules have changed.
    pub(super) fn check_translated(&mut self, tx: &TxContext<'_>) {
        let Uplink { flows, io, checked, checked_epoch, .. } = self;
        let nat = io.translator.as_ref().map(Translator::nat).or(io.nat.as_ref()).cloned();
        let epoch = nat.as_ref().map_or(0, Nat::epoch);
        let is_host_changed = std::mem::replace(checked_epoch, epoch) != epoch;
        // The queue may hold packets that passed the earlier firewall.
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
                // Its next clients may be another way's.
                Flow::Listen(_) => true,
                _ => false,
            };
            if is_due {
                io.scheduler.schedule(key, EpollFlags::empty());
            }
        }
        // The next flow of a port without any may begin under other rules than these.
        checked.retain(|port, _| are_changed.contains_key(port));
        if self.io.scheduler.has_ready() || self.io.scheduler.needs_timer() {
            self.io.scheduler.fire_timer();
        }
    }

    /// Ends all flows of a port.
    pub(super) fn forget(&mut self, port: PortId) {
        let keys: Vec<FlowKey> =
            self.flows.iter().filter(|(_, flow)| flow.tuple().port == port).map(|(key, _)| key).collect();
        for key in keys {
            // Connections may be many. Ports of this host have to be free at once.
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

/// Numbers of the timer, and of the queues of clients' first packets, among the events; no key of a flow has them.
const TIMER: u64 = 0;
const FIRST_PACKETS: u64 = 1;
const HELD_SYNS: u64 = 2;
