//! The gateway's entry points. They pass each packet, socket event and timer to its flow, together with the state of the flow's
//! protocol.

use std::collections::BTreeSet;
use std::io;
use std::net::{TcpListener, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Instant;

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::eventfd::EventFd;
use nix::sys::timerfd::TimerFd;
use slotmap::KeyData;
use vswitch_datapath::budget::{Cost, Readiness};
use vswitch_datapath::forward::{DropReason, EntryPoint, Fdb};
use vswitch_datapath::frame::headers::{PROTOCOL_TCP, PROTOCOL_UDP};
use vswitch_datapath::frame::packet::{PROTOCOL_ICMP, PROTOCOL_ICMPV6, Packet};
use vswitch_datapath::frame::{self, Frame};
use vswitch_datapath::gateway::egress;
use vswitch_datapath::gateway::fragments::Reassembler;
use vswitch_datapath::gateway::icmp::{ContainerError, Problem};
use vswitch_datapath::tables::Map;
use vswitch_fastpath::nat::Nat;
use vswitch_proto::api::GatewayCounter;
use vswitch_proto::id::PortId;
use vswitch_sys::limits;
use vswitch_sys::ring::SharedFd;
use vswitch_sys::tcp::LocalPorts;

use crate::admission::EvictionCandidates;
use crate::context::Context;
use crate::early_packets::{EarlyPackets, TargetPorts};
use crate::flow::{After, ContainerSide, Flow, FlowKey, FlowPage, FlowTable};
use crate::flow_io::{FIRST_PACKETS, GatewayCells, HELD_SYNS, Io, TIMER};
use crate::hairpin::{Divert, HairpinTable};
use crate::handshakes::Handshakes;
use crate::host_link::{HostAccess, HostLink};
use crate::mappings::Mappings;
use crate::offload::Offload;
use crate::receive_buffer::ReceiveBuffer;
use crate::remote_containers::PeerWorkers;
use crate::resolver::{NameServers, Resolver};
use crate::scheduler::FlowScheduler;
use crate::tcp::TcpProxy;
use crate::tcp::published::Listeners;
use crate::tcp::published::probe;
use crate::tcp::published::replicas::{Failure, Replicas};
use crate::udp::SendBatch;
use crate::{echo, icmp_errors, offload, resolver, tcp, udp};

/// Maximum number of events per `epoll_wait`.
const EVENTS_MAX: usize = 64;

/// Maximum number of flows per worker. Each flow uses a file descriptor.
const FLOWS_MAX: usize = 65_536;

/// Maximum number of sockets closed per round, when a container is removed or flows are evicted. Each close takes a few
/// microseconds.
pub(crate) const CLOSED_AT_ONCE: usize = 64;

/// The flows of all workers together may use `1 / DESCRIPTORS_PART` of the process's file descriptor limit.
const DESCRIPTORS_PART: u64 = 2;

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

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Listener::Tcp(listener) => listener.as_fd(),
            Listener::Udp(socket) => socket.as_fd(),
        }
    }
}

/// The settings that the gateways of all workers share.
pub struct GatewayConfig {
    pub name_servers: NameServers,
    pub fdb: Arc<Fdb>,
    /// Handle to kernel NAT. If `None`, all flows are proxied.
    pub nat: Option<Nat>,
    pub divert: Option<Divert>,
    /// The link for flows to the host itself. If `None`, they use the loopback interface.
    pub host_link: Option<Arc<HostLink>>,
    /// The first of the UDP source ports that tunnels use. Flows get lower host ports.
    pub first_tunnel_port: u16,
}

/// The NAT gateway of one worker.
pub struct Gateway {
    pub(crate) flows: FlowTable,
    pub(crate) mappings: Mappings,
    pub(crate) eviction: EvictionCandidates,
    /// Flows of removed containers whose sockets have yet to be closed.
    closing: Vec<Flow>,
    fragments: Reassembler,
    pub(crate) early: EarlyPackets,
    /// Allocator of host ports for the containers' flows.
    pub(crate) ports: LocalPorts,
    pub(crate) peers: PeerWorkers,
    pub(crate) io: Io,
    descriptor: SharedFd,
    // Each flow is given only the state of its own protocol.
    pub(crate) proxy: TcpProxy,
    pub(crate) listeners: Listeners,
    pub(crate) send_batch: SendBatch,
    receive_buffer: ReceiveBuffer,
    pub(crate) resolver: Resolver,
    pub(crate) offload: Offload,
}

impl Gateway {
    /// Creates one gateway per worker. `wakes` has an eventfd for each worker, which is signaled when the worker should call
    /// [`Gateway::serve_queued`].
    pub fn for_workers(config: &GatewayConfig, wakes: &[Arc<EventFd>]) -> io::Result<Vec<Gateway>> {
        let hairpins = Arc::new(HairpinTable::new(config.divert.clone()));
        let new = |(peers, replicas)| Gateway::new(config, peers, replicas, Arc::clone(&hairpins));
        PeerWorkers::connect(wakes).into_iter().zip(Replicas::connect(wakes)).map(new).collect()
    }

    fn new(
        config: &GatewayConfig,
        peers: PeerWorkers,
        replicas: Replicas,
        hairpins: Arc<HairpinTable>,
    ) -> io::Result<Gateway> {
        let descriptors = limits::descriptors() / (DESCRIPTORS_PART * peers.count() as u64);
        let flows_max = FLOWS_MAX.min(usize::try_from(descriptors).unwrap_or(usize::MAX));

        let io = Io {
            epoll: Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?,
            scheduler: FlowScheduler::new()?,
            buffer: vec![0; frame::BUFFER_BYTES].into(),
            cost: Cost::default(),
            counters: Arc::default(),
            handshakes: Handshakes::default(),
            icmp_limits: Map::default(),
            raw_sender: None,
            next_id: 0,
            hairpins,
            host_link: config
                .host_link
                .clone()
                .map(|link| HostAccess::new(link, Arc::clone(&config.name_servers))),
            fdb: Arc::clone(&config.fdb),
        };
        io.poll(&io.scheduler.timer, TIMER)?;

        Ok(Gateway {
            flows: FlowTable::new(flows_max),
            mappings: Mappings::default(),
            eviction: EvictionCandidates::default(),
            closing: Vec::new(),
            fragments: Reassembler::default(),
            early: EarlyPackets::default(),
            ports: LocalPorts::read(config.first_tunnel_port),
            peers,
            descriptor: Arc::new(io.epoll.0.try_clone()?),
            io,
            proxy: TcpProxy::new(),
            listeners: Listeners::new(replicas),
            send_batch: SendBatch::default(),
            receive_buffer: ReceiveBuffer::new(),
            resolver: Resolver::new(Arc::clone(&config.name_servers)),
            offload: Offload::new(config.nat.clone(), flows_max),
        })
    }

    /// Returns the epoll descriptor that covers all gateway sockets, for the worker's I/O engine to poll.
    pub fn descriptor(&self) -> &SharedFd {
        &self.descriptor
    }

    pub fn counters(&self) -> &Arc<GatewayCells> {
        &self.io.counters
    }

    /// Adds another timer to the gateway's epoll set, so that the timer wakes the worker.
    pub fn add_timer(&self, timer: &TimerFd) -> io::Result<()> {
        self.io.poll(timer, TIMER)
    }

    /// Returns a predicate for replies in hairpin connections, which must go through the gateway although they are frames between two
    /// containers. Returns `None` if there is no such connection.
    #[inline]
    pub fn hairpin_filter(&self) -> Option<impl Fn(&EntryPoint<'_>, &Frame<'_>) -> bool> {
        let hairpins = &self.io.hairpins;
        let filter = |entry: &EntryPoint<'_>, frame: &Frame<'_>| hairpins.is_hairpinned_reply(entry, frame);
        hairpins.expects_replies().then_some(filter)
    }

    /// Drops the datagrams from these UDP ports of the container on `port`, until its ports are published or the time `until`.
    pub fn expect_publication(&mut self, port: PortId, udp_ports: BTreeSet<u16>, until: Instant) {
        self.early.expect_publication(port, udp_ports, until);
    }

    /// Replaces the published ports of the container on `port`. Connections that were already accepted stay open.
    pub fn publish(&mut self, port: PortId, publications: Vec<Publication>) -> io::Result<()> {
        self.early.record_publication(port);
        if let Some(link) = &mut self.io.host_link {
            link.set_published(port, &publications);
        }

        let mut tcp = Vec::new();
        let mut udp = Vec::new();
        for Publication { listener, container_port } in publications {
            match listener {
                Listener::Tcp(socket) => tcp.push((container_port, socket)),
                Listener::Udp(socket) => udp.push((container_port, socket)),
            }
        }
        tcp::published::publish(self, port, tcp)?;
        udp::publish(self, port, udp)
    }

    /// Returns the page of flows that follows the key `after`, in key order.
    pub fn list(&self, after: Option<FlowKey>) -> FlowPage {
        self.flows.page(after, Instant::now())
    }

    /// Handles a packet from a container to a destination outside its network.
    ///
    /// # Errors
    /// The drop reason, if the packet is dropped.
    pub fn handle_packet(
        &mut self,
        cx: &Context<'_>,
        entry: &EntryPoint<'_>,
        frame: &Frame<'_>,
    ) -> Result<(), DropReason> {
        self.io.cost = Cost::default();
        let Some(port) = self.port_of(entry, frame)? else { return Ok(()) };
        let packet = Packet::parse(frame).ok_or(DropReason::EgressInvalid)?;
        egress::check_source(entry, packet.source)?;
        let side = ContainerSide { port, mac: packet.mac };
        if packet.fragment.is_none() {
            return self.dispatch(cx, entry, side, &packet);
        }
        let mut fragments = std::mem::take(&mut self.fragments);
        let reassembled = fragments.take(port, &packet, cx.now);
        let handled = reassembled
            .and_then(|packet| packet.map_or(Ok(()), |packet| self.dispatch(cx, entry, side, &packet)));
        self.fragments = fragments;
        handled
    }

    /// Passes a complete (reassembled) packet to its flow. If the destination is unreachable, the container gets an ICMP error.
    fn dispatch(
        &mut self,
        cx: &Context<'_>,
        entry: &EntryPoint<'_>,
        side: ContainerSide,
        packet: &Packet<'_>,
    ) -> Result<(), DropReason> {
        let is_for_host = entry.network.gateway.is_some_and(|gateway| gateway.has(packet.destination));
        let handled = match packet.protocol {
            _ if packet.hops <= 1 && !is_for_host => Err(DropReason::EgressExpired),
            PROTOCOL_TCP => tcp::handle_segment(self, cx, entry, side, packet),
            PROTOCOL_UDP if entry.port().is_none() => udp::handle_datagram(self, cx, entry, side, packet),
            PROTOCOL_UDP => resolver::handle_query(self, cx, entry, side, packet)
                .unwrap_or_else(|| udp::handle_datagram(self, cx, entry, side, packet)),
            PROTOCOL_ICMP | PROTOCOL_ICMPV6 => match ContainerError::parse(packet) {
                Some(error) => icmp_errors::handle_error(self, cx, entry, side.port, &error),
                None if entry.port().is_none() => Err(DropReason::EgressUnknown),
                None => echo::handle_request(self, cx, entry, side, packet),
            },
            _ => Err(DropReason::EgressInvalid),
        };

        if let Err(reason) = handled {
            if reason.refuses_flow() {
                self.io.count(GatewayCounter::RefusedFlows, 1);
            }
            if let Some(problem) = Problem::of(reason) {
                self.io.report(cx, side.port, packet, None, problem);
            }
        }

        handled
    }

    /// Handles a packet from a container to the gateway itself. Only DNS queries are accepted.
    ///
    /// # Errors
    /// The drop reason, if the packet is dropped.
    pub fn handle_query(
        &mut self,
        cx: &Context<'_>,
        entry: &EntryPoint<'_>,
        frame: &Frame<'_>,
    ) -> Result<(), DropReason> {
        self.io.cost = Cost::default();
        let packet = Packet::parse(frame).ok_or(DropReason::GatewayUnhandled)?;
        let port = entry.port().ok_or(DropReason::GatewayUnhandled)?;
        let side = ContainerSide { port, mac: packet.mac };
        resolver::handle_query(self, cx, entry, side, &packet).unwrap_or(Err(DropReason::GatewayUnhandled))
    }

    /// Returns the cost of handling the last packet. Even a dropped packet may have caused an ICMP error or a TCP reset.
    pub fn last_cost(&self) -> Cost {
        self.io.cost
    }

    /// Sends the UDP datagrams that are waiting in the send batch. Call this after each burst of frames.
    #[inline]
    pub fn end_burst(&mut self, cx: &Context<'_>) {
        udp::flush(self, cx);
    }

    /// Handles socket events and timers. Each container with pending work is served up to its budget for this round.
    pub fn serve(&mut self, cx: &Context<'_>, round: u64) -> Readiness {
        let may_be_more = self.collect(cx);
        if self.offload.has_queued_packets {
            self.offload.has_queued_packets = offload::tcp::inbound::serve(self, cx, round);
        }
        if self.listeners.has_held_syns {
            self.listeners.has_held_syns = probe::serve(self, cx, round);
        }
        let may_be_more = may_be_more || self.offload.has_queued_packets || self.listeners.has_held_syns;
        self.serve_ready(cx, round).or_ready_if(may_be_more)
    }

    /// Schedules the delayed ACKs of TCP flows that received no more data. Call this when the worker has read the frames of a
    /// round. Returns whether there is pending work for [`Gateway::serve_ready`].
    pub fn end_reading(&mut self) -> bool {
        self.io.scheduler.end_reading();
        self.has_work()
    }

    pub(crate) fn has_work(&self) -> bool {
        self.io.scheduler.has_ready() || self.io.scheduler.needs_timer() || !self.closing.is_empty()
    }

    /// Whether any flow has a delayed ACK pending. If so, the worker must not sleep.
    pub fn has_delayed_acks(&self) -> bool {
        self.io.scheduler.has_delayed_acks()
    }

    /// Serves the flows that are already marked ready. Unlike [`Gateway::serve`], it does not poll for new events.
    pub fn serve_ready(&mut self, cx: &Context<'_>, round: u64) -> Readiness {
        while let Some((key, events)) = self.io.scheduler.next(round) {
            let Some(port) = self.flows.get(key).map(|flow| flow.tuple().port) else { continue };
            self.io.cost = Cost::READ;
            if self.serve_flow(key, events, cx) == After::End {
                self.remove(key);
            }
            tcp::open_accepted(self, cx);
            resolver::stream::answer_all(self, cx);
            self.io.scheduler.charge(port, self.io.cost, round);
        }

        while let Some(fallback) = self.offload.kernel.as_mut().and_then(|kernel| kernel.fallbacks.pop()) {
            if let Err(reason) = tcp::restart_proxied(self, cx, fallback) {
                cx.switch.count_drop(None, reason);
            }
        }

        self.io.scheduler.set_timer(cx.now);
        for flow in self.closing.drain(self.closing.len().saturating_sub(CLOSED_AT_ONCE)..) {
            flow.close(&mut self.io, &mut self.offload);
        }

        Readiness::Drained.or_ready_if(self.io.scheduler.has_ready() || !self.closing.is_empty())
    }

    /// Polls for socket events, marks their flows as ready, and runs expired timers. Returns whether more events may be pending.
    fn collect(&mut self, cx: &Context<'_>) -> bool {
        let mut events = [EpollEvent::empty(); EVENTS_MAX];
        // If the call is interrupted, it is retried on the next event.
        let count = self.io.epoll.wait(&mut events, EpollTimeout::ZERO).unwrap_or(0);
        for event in &events[..count] {
            match event.data() {
                TIMER => self.io.scheduler.timer_fired(),
                FIRST_PACKETS => self.offload.has_queued_packets = true,
                HELD_SYNS => self.listeners.has_held_syns = true,
                data => self.io.scheduler.schedule(KeyData::from_ffi(data).into(), event.events()),
            }
        }

        while let Some(key) = self.io.scheduler.next_expired(cx.now) {
            if self.expire_flow(key, cx) == After::End {
                self.retire(key);
            }
        }

        count == EVENTS_MAX
    }

    /// Handles events on a flow's sockets.
    fn serve_flow(&mut self, key: FlowKey, events: EpollFlags, cx: &Context<'_>) -> After {
        let Gateway { flows, io, proxy, listeners, receive_buffer, resolver, offload, .. } = self;
        let Some(flow) = flows.get_mut(key) else { return After::Keep };
        match flow {
            Flow::Proxied(flow) => flow.serve(key, events, io, proxy, offload, cx),
            Flow::Offloaded(flow) => {
                offload.kernel.as_mut().map_or(After::End, |kernel| flow.check(key, io, kernel, cx))
            }
            Flow::Draining(flow) => flow.serve(key, events, io, cx.now),
            Flow::Udp(flow) => flow.serve(key, events, io, receive_buffer, offload, cx),
            Flow::Echo(flow) => flow.serve(key, events, io, receive_buffer, cx),
            Flow::Listen(flow) => flow.serve(key, io, listeners, offload, cx),
            Flow::Lookup(flow) => flow.serve(key, io, resolver, cx),
            Flow::Stream(flow) => flow.serve(key, io, resolver, cx),
        }
    }

    /// Handles a flow's timer, which may fire earlier than the flow last requested.
    fn expire_flow(&mut self, key: FlowKey, cx: &Context<'_>) -> After {
        let Gateway { flows, io, listeners, resolver, offload, .. } = self;
        let Some(flow) = flows.get_mut(key) else { return After::Keep };
        match flow {
            Flow::Proxied(flow) => flow.expire(key, io, &listeners.replicas, cx),
            Flow::Offloaded(_) | Flow::Draining(_) => self.serve_flow(key, EpollFlags::empty(), cx),
            Flow::Udp(flow) => flow.expire(key, io, offload, cx),
            Flow::Echo(flow) => flow.usage.expire(key, io, cx.now),
            Flow::Listen(_) => {
                // Connections are accepted only in `serve`, so schedule a call to it.
                io.scheduler.schedule(key, EpollFlags::EPOLLIN);
                After::Keep
            }
            Flow::Lookup(flow) => flow.advance(key, io, resolver, cx),
            Flow::Stream(flow) => flow.expire(key, io, cx),
        }
    }

    /// Adds a flow and starts polling its sockets.
    ///
    /// # Errors
    /// Fails if a flow limit is reached or the sockets cannot be polled.
    pub(crate) fn add(&mut self, flow: Flow) -> Result<FlowKey, DropReason> {
        let port = flow.tuple().port;
        let is_counted = flow.is_counted();
        self.admit(port)?;
        let key = self.flows.insert(flow, &self.io.epoll).map_err(|_| DropReason::EgressUnreachable)?;
        self.io.scheduler.add_flow(key, port);
        if is_counted {
            self.io.count(GatewayCounter::OpenedFlows, 1);
            self.io.count(GatewayCounter::PresentFlows, 1);
        }
        Ok(key)
    }

    /// Removes a flow and closes its socket.
    pub(crate) fn remove(&mut self, key: FlowKey) {
        if let Some(flow) = self.unregister(key) {
            flow.close(&mut self.io, &mut self.offload);
        }
    }

    /// Removes a flow that is closed or idle. Its socket may be closed after a short delay, so the caller must not rely on
    /// reusing the flow's addresses immediately.
    pub(crate) fn retire(&mut self, key: FlowKey) {
        if let (Some(Flow::Offloaded(flow)), Some(kernel)) = (self.unregister(key), &mut self.offload.kernel)
        {
            flow.retire(&mut self.io, kernel);
        }
    }

    /// Removes a flow from all tables and returns it. The caller must close it.
    fn unregister(&mut self, key: FlowKey) -> Option<Flow> {
        let mut flow = self.flows.remove(key)?;
        let Gateway { io, proxy, listeners, resolver, offload, .. } = self;
        if flow.is_counted() {
            io.counters.0.take(GatewayCounter::PresentFlows, 1);
        }
        io.scheduler.remove_flow(key);

        match &mut flow {
            Flow::Proxied(flow) => {
                flow.unregister(io, proxy);
                flow.pass_on(Failure::Refusal, io, &listeners.replicas);
            }
            Flow::Offloaded(flow) => offload.kernel.iter_mut().for_each(|kernel| flow.unregister(io, kernel)),
            Flow::Draining(flow) => flow.unregister(proxy),
            Flow::Udp(flow) => flow.stop_offloading_all(io, Instant::now()),
            Flow::Echo(_) => {}
            Flow::Listen(flow) => flow.unregister(io, listeners, offload),
            Flow::Lookup(flow) => flow.unregister(key, resolver),
            Flow::Stream(flow) => flow.unregister(key, resolver),
        }

        if flow.last_use().is_some() {
            self.mappings.remove(flow.tuple().port);
        }

        Some(flow)
    }

    /// Frees a host port for both TCP and UDP, by closing any flow that occupies it. The container's next UDP datagram gets a
    /// different host port.
    pub fn release_host_port(&mut self, cx: &Context<'_>, port: u16) {
        self.resolver.streams.release_host_port(port);
        let occupies = |flow: &Flow| match flow {
            Flow::Udp(mapping) => mapping.occupies(port),
            Flow::Lookup(lookup) => lookup.tuple.container.port() == port,
            // A TCP connection can share its local port with a listening socket ([`vswitch_sys::tcp::connect`]).
            Flow::Proxied(_)
            | Flow::Offloaded(_)
            | Flow::Draining(_)
            | Flow::Echo(_)
            | Flow::Listen(_)
            | Flow::Stream(_) => false,
        };

        for key in self.flows.keys_where(occupies) {
            if let Some(Flow::Lookup(lookup)) = self.unregister(key) {
                // Restart the DNS lookup from another port, because its clients are still waiting for a response.
                resolver::repeat(self, cx, *lookup);
            }
        }

        self.io.scheduler.fire_timer();
    }

    /// Adopts the offloaded flows that a previous daemon process left in the kernel for the container on this switch port. Call
    /// this before the port's first frame is read.
    pub fn take_over(&mut self, cx: &Context<'_>, port: PortId, targets: TargetPorts) {
        self.early.add_port(port, targets, cx.now);
        offload::tcp::take_over(self, port, cx.now);
        self.claim_taken_over(cx, port);
        udp::take_over(self, cx, port);
    }

    /// Rechecks the offloaded flows. After a change to the host's routes or firewall, all flows are checked. Otherwise, only the
    /// flows of ports whose rules have changed are checked.
    pub fn check_offloaded(&mut self, cx: &Context<'_>) {
        let scheduler = &mut self.io.scheduler;
        self.offload.schedule_checks(&self.flows, scheduler, cx);
        if scheduler.has_ready() || scheduler.needs_timer() {
            scheduler.fire_timer();
        }
    }

    /// Closes all flows of a port.
    pub fn remove_port(&mut self, port: PortId) {
        for key in self.flows.keys_where(|flow| flow.tuple().port == port) {
            // TCP connections can be numerous, so they are closed gradually. Other flows are closed now, to free their host
            // ports.
            let mut connection =
                self.unregister(key).filter(|flow| matches!(flow, Flow::Proxied(_) | Flow::Offloaded(_)));
            if let Some(Flow::Proxied(connection)) = &mut connection {
                tcp::ending::drain(self, connection);
            }
            self.closing.extend(connection);
        }

        if !self.closing.is_empty() {
            self.io.scheduler.fire_timer();
        }

        if let Some(link) = &mut self.io.host_link {
            link.set_published(port, &[]);
        }
        self.early.remove_port(port);
        self.eviction.remove_port(port);
        self.offload.remove_port(port);
        self.proxy.held.subtract(port, usize::MAX);
        self.io.scheduler.remove_port(port);
        self.io.icmp_limits.remove(&port);
        self.fragments.forget(port);
    }
}
