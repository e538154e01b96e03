//! Proxies UDP. Each UDP source port of a container is mapped to one host socket, which serves all external destinations.
//!
//! The socket is not connected, so all remote hosts see the same address and port (endpoint-independent mapping). Datagrams that
//! arrive as a batch are forwarded as a batch, in both directions. Socket errors, whether from routers or from the host itself,
//! are converted to ICMP errors for the container.
//!
//! A published port uses the sockets that its clients send to (`published`). If kernel NAT is available, busy flows are offloaded
//! and bypass the socket (`offloaded`).

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::epoll::EpollFlags;
use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::{DropReason, EntryPoint, Fdb};
use vswitch_datapath::frame::headers::{PROTOCOL_UDP, UDP_HEADER_BYTES};
use vswitch_datapath::frame::packet::{Envelope, Packet};
use vswitch_datapath::gateway::clients::{ClientAddresses, LocalClient};
use vswitch_datapath::gateway::dns;
use vswitch_datapath::gateway::egress::{self, Service};
use vswitch_datapath::gateway::icmp::Problem;
use vswitch_datapath::gateway::udp::{Client, Clients, Datagram, Peers, Ports};
use vswitch_datapath::tables::Network;
use vswitch_proto::id::MacAddr;
use vswitch_sys::tcp::LocalPorts;
use vswitch_sys::udp::{self, Received};

use crate::container_writer::{ContainerWriter, PIECES_MAX};
use crate::datagram_socket::{DatagramSocket, Failures, QUOTED_BYTES, refusal};
use crate::hairpin::{HairpinGuard, HairpinTable};
use crate::host_link::LinkNumber;
use crate::icmp_errors::relayed;
use crate::lost_addresses::LostAddresses;
use crate::mappings::MappingUsage;
use crate::offload::Offload;
use crate::receive_buffer::ReceiveBuffer;
use crate::{After, ContainerSide, Context, Flow, FlowInfo, FlowKey, FlowTuple, Gateway, Io};
use offloaded::OffloadedFlows;
use send_batch::BatchKey;

mod offloaded;
mod published;
mod send_batch;
mod to_host;

pub use published::UdpClient;
pub(crate) use published::publish;

pub(crate) use offloaded::{own_address, take_over};
pub(crate) use send_batch::{SendBatch, flush};

/// Maximum size of a datagram that is queued for a batched send. Larger datagrams gain little from batching.
const WAITING_BYTES_MAX: usize = 2048;

/// Time for which a route is cached before the egress rules are checked again.
const ROUTE_TIME: Duration = Duration::from_secs(1);

const _: () = assert!(PIECES_MAX >= udp::RECEIVED_MAX);

/// Maps a container's UDP port to its host sockets.
pub(crate) struct UdpMapping {
    pub(crate) tuple: FlowTuple,
    /// Source MAC address of the container's packets.
    mac: MacAddr,
    /// The host sockets. Only a published port can have more than one.
    pub(crate) sockets: Vec<DatagramSocket>,
    /// Cached route of the last datagram sent.
    route: Option<CachedRoute>,
    peers: Peers,
    /// Address translation for traffic to the host itself: the host's real address, and the gateway address that the container
    /// uses to reach it.
    host: Option<(IpAddr, IpAddr)>,
    usage: MappingUsage,
    /// The clients, if this is a published port.
    published: Option<Box<Clients>>,
    /// The addresses that clients have sent to, but that the host no longer has.
    lost: LostAddresses,
    /// Hairpin table entry, present once the container has sent to a service on this host.
    hairpin: Option<Box<HairpinGuard>>,
    offloaded: OffloadedFlows,
    /// The host link, if the socket is behind it. The tuple then has the only destination.
    link: Option<LinkNumber>,
}

/// A cached decision on how to send to one destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CachedRoute {
    /// The destination as the container sees it.
    seen: SocketAddr,
    /// Source address on the host, or `None` to let the kernel choose.
    from: Option<IpAddr>,
    to: SocketAddr,
    /// Index of the sending socket in the mapping's `sockets`.
    socket: usize,
    until: Instant,
}

/// Handles a UDP packet from a container.
pub(crate) fn handle_datagram(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    entry: &EntryPoint<'_>,
    side: ContainerSide,
    packet: &Packet<'_>,
) -> Result<(), DropReason> {
    let datagram = Datagram::parse(packet).ok_or(DropReason::EgressInvalid)?;
    let container = SocketAddr::new(packet.source, datagram.source);
    let tuple = FlowTuple { port: side.port, protocol: PROTOCOL_UDP, container, remote: None };
    let remote = SocketAddr::new(packet.destination, datagram.destination);

    // Replies to the clients of a published port are sent from the published socket.
    let published = published::find(gateway, side.port, datagram.source, remote);
    let linked = to_host::mapping(gateway, cx, entry, tuple, side.mac, remote, published)?;
    let key = match linked.or(published).or_else(|| gateway.flows.find(&tuple).map(|(key, ..)| key)) {
        Some(key) => key,
        None if entry.port().is_none() => return Err(DropReason::EgressUnknown),
        None if gateway.early.awaits_publication(side.port, datagram.source, cx.now) => {
            return Err(DropReason::EgressUnknown);
        }
        None => {
            // Check the egress rules first, so that no socket is opened for a forbidden destination.
            egress::reach_from(cx.tables, entry, remote.ip(), Service::Udp(remote.port()))?;
            let mapping = UdpMapping::open(tuple, side.mac, remote.port(), &mut gateway.ports, cx.now)?;
            gateway.add_mapping(cx, Flow::Udp(Box::new(mapping)))?
        }
    };

    let Some(Flow::Udp(mapping)) = gateway.flows.get_mut(key) else { return Err(DropReason::EgressUnknown) };
    // A container on another host may only answer clients. Its other datagrams belong to that host's gateway.
    if entry.port().is_none() && mapping.published.as_mut().and_then(|clients| clients.find(remote)).is_none()
    {
        return Err(DropReason::EgressUnknown);
    }

    let route = mapping.route(cx, entry.network, remote)?;
    mapping.register_use_of_host(&gateway.io.hairpins, cx, &route);

    let &Packet { hops, may_fragment, segment_bytes, .. } = packet;
    let bytes = datagram.payload.len();
    let each = segment_bytes.map_or(usize::MAX, usize::from);
    gateway.io.cost += Cost::sent(bytes.div_ceil(each), bytes);
    let batch_key = BatchKey { key, container, route, hops, may_fragment };
    if segment_bytes.is_none() && gateway.send_batch.join(&batch_key, datagram.payload) {
        return Ok(());
    }

    flush(gateway, cx);
    let Some(Flow::Udp(mapping)) = gateway.flows.get_mut(key) else { return Err(DropReason::EgressUnknown) };
    mapping.sockets[route.socket].adopt_ip_options(packet);
    if segment_bytes.is_none() && (1..=WAITING_BYTES_MAX).contains(&bytes) {
        gateway.send_batch.begin(batch_key, datagram.payload);
        return Ok(());
    }

    let io = &mut gateway.io;
    mapping.transmit(io, cx, &route, datagram.payload, segment_bytes).map_err(|refused| {
        if let Some(mtu) = refused.mtu {
            io.report(cx, side.port, packet, None, Problem::TooBig { mtu });
        }
        refused.reason
    })?;

    mapping.record_sent(container, &route, bytes.div_ceil(each), &gateway.offload, cx.now);
    Ok(())
}

/// Returns the external addresses of a container's UDP flow: first the host's, then the remote peer's. Returns `None` if there is
/// no such flow.
pub(crate) fn external_addresses(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    network: &Network,
    tuple: &FlowTuple,
) -> Option<[SocketAddr; 2]> {
    let seen = tuple.remote?;
    if let Some((_, Flow::Udp(mapping))) = gateway.flows.find(tuple) {
        return mapping.linked_addresses();
    }

    let published = published::find(gateway, tuple.port, tuple.container.port(), seen);
    let key = published.or_else(|| Some(gateway.flows.find(&FlowTuple { remote: None, ..*tuple })?.0))?;
    let Flow::Udp(mapping) = gateway.flows.get_mut(key)? else { return None };

    let (from, to, socket) = match mapping.published.as_mut().and_then(|clients| clients.find(seen)) {
        Some(client) => (mapping.source_for_client(cx, client), client.address, client.socket),
        None => {
            let ip = egress::reach(cx.tables, network, seen.ip(), Service::Udp(seen.port())).ok()?;
            let to =
                Some(SocketAddr::new(ip, seen.port())).filter(|to| mapping.peers.contains(peer(cx, *to)))?;
            (egress::source_for(ip), to, mapping.sockets.iter().position(|socket| socket.reaches(ip))?)
        }
    };

    let own = from.or_else(|| own_address(to).ok())?;
    Some([SocketAddr::new(own.to_canonical(), mapping.sockets[socket].port()), to])
}

/// The known parts of a datagram that a container sent earlier, for quoting in an ICMP error.
struct SentDatagram<'a> {
    container: SocketAddr,
    remote: SocketAddr,
    /// Beginning of the payload.
    payload: &'a [u8],
}

/// The reason why a socket could not send datagrams.
struct Refused {
    reason: DropReason,
    /// The path MTU, if the datagrams exceeded it.
    mtu: Option<u32>,
}

/// Returns the key under which a UDP mapping remembers a remote peer that may reply. Normally the key is only the IP address. For
/// a loopback address or a cluster node, it includes the UDP port. A node's address alone is not enough, because containers of
/// other networks share it.
fn peer(cx: &Context<'_>, remote: SocketAddr) -> SocketAddr {
    match remote.ip() {
        // A service may reply from a different loopback address than the one that the request was sent to.
        ip if ip.is_loopback() => SocketAddr::new(Ipv4Addr::LOCALHOST.into(), remote.port()),
        ip if cx.tables.outside.is_node(ip) => remote,
        ip => SocketAddr::new(ip, 0),
    }
}

impl UdpMapping {
    /// Opens a mapping with a new host socket. `remote_port` is the destination port of the first datagram.
    fn open(
        tuple: FlowTuple,
        mac: MacAddr,
        remote_port: u16,
        ports: &mut LocalPorts,
        now: Instant,
    ) -> Result<UdpMapping, DropReason> {
        // For DNS queries, let the kernel pick from the whole ephemeral range. An attacker who guesses the source port could
        // forge the response (RFC 5452 section 9.2).
        let common = (remote_port != dns::PORT).then(|| ports.for_datagrams());
        let socket = DatagramSocket::open_udp(tuple.container.is_ipv6(), common.into_iter().flatten());
        Ok(UdpMapping::new(tuple, mac, vec![socket.map_err(|_| DropReason::EgressUnreachable)?], now))
    }

    fn new(tuple: FlowTuple, mac: MacAddr, sockets: Vec<DatagramSocket>, now: Instant) -> UdpMapping {
        UdpMapping {
            tuple,
            mac,
            sockets,
            route: None,
            peers: Peers::default(),
            host: None,
            usage: MappingUsage::new(now),
            published: None,
            lost: LostAddresses::default(),
            hairpin: None,
            offloaded: OffloadedFlows::default(),
            link: None,
        }
    }

    /// Sends a datagram, or several of `segment_bytes` bytes each.
    fn transmit(
        &mut self,
        io: &mut Io,
        cx: &Context<'_>,
        route: &CachedRoute,
        payload: &[u8],
        segment_bytes: Option<u16>,
    ) -> Result<(), Refused> {
        let mut from = route.from;
        let mut is_repeated = false;
        loop {
            let sent = self.sockets[route.socket].send(from, route.to, payload, segment_bytes);
            let Err(error) = sent else {
                let each = segment_bytes.map_or(payload.len(), usize::from).max(1);
                io.count_sent(payload.len().div_ceil(each).max(1), payload.len());
                self.usage.send(payload.len(), cx.now);
                return Ok(());
            };

            let failures = self.read_errors(route.socket, io, cx);
            if failures.mtu.is_some() {
                return Err(Refused { reason: DropReason::EgressTooBig, mtu: failures.mtu });
            }

            // The error may belong to an earlier datagram to another destination, so retry once.
            if failures.any() && !is_repeated {
                is_repeated = true;
                continue;
            }

            let reason = refusal(&error);
            if reason != DropReason::EgressFull {
                self.offloaded.end_to(route.to, cx.now);
            }

            // The host may have lost the source address since the route was cached, or so recently that the tables still list it.
            let may_move = reason == DropReason::EgressUnreachable && !self.sockets[route.socket].is_bound();
            let has_moved = may_move && from.is_some_and(|from| self.lost.check(from, cx.now));
            if !has_moved {
                return Err(Refused { reason, mtu: None });
            }
            from = None;
            self.route = None;
        }
    }

    /// Returns the route to a destination, or a drop reason if the container may not reach it.
    fn route(
        &mut self,
        cx: &Context<'_>,
        network: &Network,
        seen: SocketAddr,
    ) -> Result<CachedRoute, DropReason> {
        if let Some(route) = self.route.filter(|route| route.seen == seen && cx.now < route.until) {
            return Ok(route);
        }

        let until = cx.now + ROUTE_TIME;
        if let Some(client) = self.published.as_mut().and_then(|clients| clients.find(seen)) {
            let from = self.source_for_client(cx, client);
            let Client { address: to, socket, .. } = client;
            return Ok(*self.route.insert(CachedRoute { seen, from, to, socket, until }));
        }

        let ip = egress::reach(cx.tables, network, seen.ip(), Service::Udp(seen.port()))?;
        let ip = self.link.map_or(ip, |link| link.translate(ip));
        if ip != seen.ip() {
            self.host = Some((ip, seen.ip()));
        }

        let to = SocketAddr::new(ip, seen.port());
        self.peers.add(peer(cx, to));
        self.usage.record_peer_port(seen.port());

        let socket = self.sockets.iter().position(|socket| socket.reaches(ip));
        let socket = socket.ok_or(DropReason::EgressUnreachable)?;
        Ok(*self.route.insert(CachedRoute { seen, from: egress::source_for(ip), to, socket, until }))
    }

    /// Returns the source address for datagrams to a client of a published port, which is the address that the client has sent to.
    /// While the host lacks that address, returns `None` so that the kernel chooses one, unless the port is bound to it.
    fn source_for_client(&mut self, cx: &Context<'_>, client: Client) -> Option<IpAddr> {
        client.local.filter(|local| self.sockets[client.socket].is_bound() || !self.lost.is_lost(cx, *local))
    }

    /// Registers the socket in the hairpin table before its first datagram to this host, so that other workers can identify the
    /// sending container.
    fn register_use_of_host(&mut self, hairpins: &Arc<HairpinTable>, cx: &Context<'_>, route: &CachedRoute) {
        let is_new = self.hairpin.is_none() && self.published.is_none() && self.link.is_none();
        if is_new && cx.tables.outside.is_host(route.to.ip()) {
            let client = LocalClient { port: self.tuple.port, address: self.tuple.container };
            self.hairpin = Some(hairpins.add_datagram_socket(client, self.sockets[route.socket].port()));
        }
    }

    /// Decides whether a datagram that a host socket received may be forwarded to the container. If so, returns the sender's
    /// address as the container sees it, and the container's IP address. Returns `None` if the sender is not accepted.
    fn admit(
        &mut self,
        hairpins: &HairpinTable,
        fdb: &Fdb,
        cx: &Context<'_>,
        socket: usize,
        message: &Received,
    ) -> Option<(SocketAddr, IpAddr)> {
        if let Some(clients) = &mut self.published {
            let local = hairpins.sender(cx, message.source);
            let (seen, container) = published::admit(clients, fdb, cx, self.tuple, local, socket, message)?;
            self.lost.record_arrival(message.local);
            // Drop the cached route if the client has switched to another address of this host.
            self.route = self.route.filter(|route| route.seen != seen || route.from == message.local);
            return Some((seen, container));
        }
        if let Some(seen) = self.tuple.remote {
            let is_reply =
                message.source.port() == seen.port() && cx.tables.outside.is_host(message.source.ip());
            return is_reply.then_some((seen, self.tuple.container.ip()));
        }

        let is_known = message.source.port() != 0
            && (self.peers.contains(peer(cx, message.source)) || self.offloaded.has(message.source));
        is_known.then(|| (self.seen(message.source), self.tuple.container.ip()))
    }

    /// Returns a remote address as the container sees it. The host's address is replaced with the gateway's address.
    fn seen(&self, remote: SocketAddr) -> SocketAddr {
        match self.host {
            Some((host, gateway))
                if host == remote.ip() || host.is_loopback() && remote.ip().is_loopback() =>
            {
                SocketAddr::new(gateway, remote.port())
            }
            _ => remote,
        }
    }

    /// Forwards the datagrams received on one socket to the container. Returns whether more may be waiting.
    fn receive(
        &mut self,
        socket: usize,
        io: &mut Io,
        receive_buffer: &mut ReceiveBuffer,
        epoch: u64,
        cx: &Context<'_>,
    ) -> bool {
        if let Err(error) = receive_buffer.fill(&self.sockets[socket]) {
            return error.kind() != io::ErrorKind::WouldBlock;
        }

        let Some((port, network)) = cx.tables.port(self.tuple.port) else { return false };
        let Some(gateway) = network.gateway else { return false };

        let mut next = 0;
        while next < receive_buffer.len() {
            let first = next;
            next += receive_buffer.run(first);
            let (message, payload) = receive_buffer.message(first);
            let bytes: usize = (first..next).map(|index| receive_buffer.message(index).1.len()).sum();
            let each = message.segment_bytes.unwrap_or(message.bytes).max(1);
            io.cost += Cost::received(bytes.div_ceil(each), bytes);

            let Some((remote, container)) = self.admit(&io.hairpins, &io.fdb, cx, socket, &message) else {
                (first..next).for_each(|_| cx.switch.count_drop(None, DropReason::EgressUnknown));
                continue;
            };
            self.offloaded.receive(&message, bytes.div_ceil(each), cx.now, epoch);

            let mac = if self.published.is_some() { port.mac } else { self.mac };
            let source = remote.ip();
            let destination = container;
            let envelope = Envelope { gateway: gateway.mac, container: mac, source, destination };
            let ports = Ports { source: remote.port(), destination: self.tuple.container.port() };
            let mtu = port.mtu as usize;
            let next_id = &mut io.next_id;
            let mut writer = ContainerWriter { cx, port: self.tuple.port, mtu, envelope, next_id };

            io.cost += if bytes > each {
                let mut pieces = [IoSlice::new(&[]); PIECES_MAX];
                for (piece, index) in pieces.iter_mut().zip(first..next) {
                    *piece = IoSlice::new(receive_buffer.message(index).1);
                }
                writer.write_datagrams(ports, &pieces[..next - first], each)
            } else {
                writer.write_datagram(ports, payload)
            };

            io.count_received(bytes.div_ceil(each).max(1), bytes);
            self.usage.receive(bytes, cx.now);
        }

        receive_buffer.is_full()
    }

    /// Reads a socket's error queue, and relays ICMP errors from other hosts to the container.
    fn read_errors(&self, socket: usize, io: &mut Io, cx: &Context<'_>) -> Failures {
        self.sockets[socket].read_errors(|failure, payload| {
            let (Some(problem), Some(report)) = (relayed(failure), failure.report) else { return };

            let reporter = self.seen(SocketAddr::new(report.reporter, 0)).ip();
            let remote = self.seen(failure.destination);
            let mut container = self.tuple.container;
            if self.published.is_some() {
                // Skip clients that the container sees under another address, because they cannot be looked up by their
                // real address.
                let seen = ClientAddresses::new(remote.ip(), self.tuple.port, cx.tables);
                let Some(seen) = seen.filter(|seen| seen.client == remote.ip()) else { return };
                container.set_ip(seen.container);
            }

            let sent = SentDatagram { container, remote, payload };
            self.report(io, cx, &sent, Some(reporter), problem);
        })
    }

    /// Sends the container an ICMP error about a datagram.
    fn report(
        &self,
        io: &mut Io,
        cx: &Context<'_>,
        sent: &SentDatagram<'_>,
        reporter: Option<IpAddr>,
        problem: Problem,
    ) {
        let &SentDatagram { container, remote, payload } = sent;
        let Some((port, network)) = cx.tables.port(self.tuple.port) else { return };
        let Some(gateway) = network.gateway else { return };

        let mac = if self.published.is_some() { port.mac } else { self.mac };
        let answer = Envelope {
            gateway: gateway.mac,
            container: mac,
            source: remote.ip(),
            destination: container.ip(),
        };

        let mut datagram = [0; UDP_HEADER_BYTES + QUOTED_BYTES];
        let mut memory = [0; 1024];
        let (header, rest) = datagram.split_at_mut(UDP_HEADER_BYTES);
        let ports = Ports { source: container.port(), destination: remote.port() };
        header.copy_from_slice(&ports.header(&answer, payload));
        rest[..payload.len()].copy_from_slice(payload);
        let datagram = &datagram[..UDP_HEADER_BYTES + payload.len()];

        let packet = Packet::recall(&answer, PROTOCOL_UDP, datagram, &mut memory);
        io.report(cx, self.tuple.port, &packet, reporter, problem);
    }

    /// Whether the mapping uses this host port. Always false for a published port, and behind the host link.
    pub fn occupies(&self, port: u16) -> bool {
        self.published.is_none()
            && self.link.is_none()
            && self.sockets.iter().any(|socket| socket.port() == port)
    }

    /// Returns the mapping's usage, or `None` for a published port, which never expires.
    pub fn usage(&self) -> Option<&MappingUsage> {
        self.published.is_none().then_some(&self.usage)
    }

    pub fn info(&self, now: Instant) -> FlowInfo {
        let host = self.sockets[0].local_address();
        let info = self.usage.info(self.tuple, host, self.offloaded.socket_reason(), now);
        if self.published.is_some() { FlowInfo { state: "published", ..info } } else { info }
    }

    pub fn serve(
        &mut self,
        key: FlowKey,
        events: EpollFlags,
        io: &mut Io,
        receive_buffer: &mut ReceiveBuffer,
        offload: &mut Offload,
        cx: &Context<'_>,
    ) -> After {
        let mut left = EpollFlags::empty();
        for socket in 0..self.sockets.len() {
            if events.contains(EpollFlags::EPOLLERR) && self.read_errors(socket, io, cx).is_truncated() {
                left |= EpollFlags::EPOLLERR;
            }
            if self.receive(socket, io, receive_buffer, offload.epoch(), cx) {
                left |= EpollFlags::EPOLLIN;
            }
        }

        if left.is_empty() {
            // The sockets are drained, so offloaded datagrams cannot overtake queued ones.
            self.try_offload(key, io, offload, cx);
        } else {
            io.scheduler.schedule(key, left);
        }
        After::Keep
    }

    pub fn expire(&mut self, key: FlowKey, io: &mut Io, offload: &mut Offload, cx: &Context<'_>) -> After {
        self.report_silence(io, cx.now);
        self.check_all(key, io, offload, cx);
        if self.published.is_some() { After::Keep } else { self.usage.expire(key, io, cx.now) }
    }
}
