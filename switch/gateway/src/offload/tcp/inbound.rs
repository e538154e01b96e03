//! Inbound connections to published TCP ports that use kernel NAT.
//!
//! The port still has a listening socket, so the host's firewall applies to every client. However, a socket filter passes each
//! client's SYN to the worker ([`FirstPackets`](vswitch_fastpath::first_packets::FirstPackets)). The worker installs a
//! translation in the kernel and forwards the SYN to the container. The container answers the SYN itself, so a port without a
//! server refuses clients immediately.
//!
//! If a client cannot use kernel NAT, the worker passes its SYN back to the socket through the loopback interface. The socket
//! then accepts all clients for a while.

use std::io::IoSlice;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use nix::sys::epoll::EpollFlags;
use vswitch_datapath::budget::Cost;
use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_datapath::frame::packet::{Envelope, pseudo_header};
use vswitch_datapath::gateway::clients::ClientAddresses;
use vswitch_datapath::gateway::egress::may_reply;
use vswitch_datapath::gateway::tcp::segment::{HEADERS_BYTES_MAX, Segment, TcpAddresses, mss};
use vswitch_fastpath::first_packets::{FirstPacket, RELEASED_TTL, Received};
use vswitch_proto::api::{GatewayCounter, SocketReason};
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_proto::wire::{ethernet, vnet_hdr};
use vswitch_sys::tcp;

use super::{FIRST_CHECK, State};
use crate::offload::reservations::Reservation;
use crate::offload::tcp::OffloadedConnection;
use crate::offload::{KernelNat, Offload, not_ready};
use crate::offload::{limit_mss, write_checksum};
use crate::tcp::published::probe;
use crate::{Context, Flow, FlowKey, FlowTuple, Gateway, Io};

/// Maximum number of packets handled before other flows are served.
const BURST: usize = 16;

/// Time for which a port proxies all clients after one client could not use kernel NAT. It covers the client's SYN
/// retransmission, which comes after one second, or after three on older systems.
const PAUSE: Duration = Duration::from_secs(4);

/// A socket whose filter passes packets to the worker. It is either a listening socket or a connection's reservation socket.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ServedSocket {
    /// The tuple of the socket's flow.
    tuple: FlowTuple,
    /// The listener's flow, or `None` for a reservation socket.
    listener: Option<FlowKey>,
}

/// A client's SYN, as the host received it.
pub(crate) struct ClientSyn<'a> {
    pub(crate) client: SocketAddr,
    pub(crate) host: SocketAddr,
    hops: u8,
    transport: &'a [u8],
    pub(crate) segment: Segment,
}

impl ClientSyn<'_> {
    pub fn parse(packet: &[u8]) -> Option<ClientSyn<'_>> {
        let (source, destination, hops, transport): (IpAddr, IpAddr, u8, &[u8]) = match packet.first()? >> 4 {
            4 => {
                let (header, rest) = packet.split_first_chunk::<20>()?;
                let address = |at: usize| Some(Ipv4Addr::from(*header.get(at..)?.first_chunk::<4>()?));
                (address(12)?.into(), address(16)?.into(), header[8], rest)
            }
            _ => {
                let (header, rest) = packet.split_first_chunk::<40>()?;
                let address = |at: usize| Some(Ipv6Addr::from(*header.get(at..)?.first_chunk::<16>()?));
                (address(8)?.into(), address(24)?.into(), header[7], rest)
            }
        };

        let (segment, _) = Segment::parse(transport)?;
        let port = |at: usize| u16::from_be_bytes([transport[at], transport[at + 1]]);
        let client = SocketAddr::new(source, port(0));
        let host = SocketAddr::new(destination, port(2));
        Some(ClientSyn { client, host, hops, transport, segment })
    }
}

impl KernelNat {
    /// Registers a listening socket so that its clients use kernel NAT. Returns the socket's cookie.
    fn register_listener(&mut self, listener: &TcpListener, key: FlowKey, tuple: FlowTuple) -> Option<u64> {
        self.first_packets.as_ref()?;
        let cookie = tcp::cookie(listener).ok()?;
        self.served.insert(cookie, ServedSocket { tuple, listener: Some(key) });
        Some(cookie)
    }

    /// Counts a new inbound kernel NAT connection as half-open, and schedules its first check.
    fn record_client(&mut self, key: FlowKey, port: PortId, io: &mut Io, now: Instant) {
        io.count(GatewayCounter::TranslatedFlows, 1);
        self.half_open.add(port);
        io.scheduler.wake_about(key, now + FIRST_CHECK);
    }

    /// Registers a connection's reservation socket, so that the worker handles the packets that reach it. These include
    /// fragmented segments, and a new SYN if the client reconnects.
    pub fn expect_packets(&mut self, reservation: &Reservation, tuple: FlowTuple) {
        self.served.insert(reservation.socket.cookie(), ServedSocket { tuple, listener: None });
    }
}

impl Offload {
    /// Returns the kernel NAT state if new clients of a published port may use kernel NAT.
    fn for_clients(&mut self, io: &Io, port: PortId, address: SocketAddr) -> Option<&mut KernelNat> {
        let kernel = self.open_if_enabled(io)?;
        let is_allowed = kernel.half_open.has_capacity(port)
            && kernel.nat.admits(port)
            && kernel.policy().for_tcp(address).obstacle.is_none();
        is_allowed.then_some(kernel)
    }
}

impl Io {
    /// Passes a client's SYN back to the host's network stack, so that the listening socket answers it.
    pub fn release_syn(&mut self, packet: &mut [u8]) {
        let Some(ClientSyn { client, host, transport, .. }) = ClientSyn::parse(packet) else { return };
        let length = transport.len();
        let at = packet.len() - transport.len();
        // Recompute the checksum, because the received packet may have only a partial one.
        write_checksum(&mut packet[at..], pseudo_header(client.ip(), host.ip(), PROTOCOL_TCP, length));
        packet[if host.is_ipv4() { 8 } else { 7 }] = RELEASED_TTL;
        // If the packet is lost, the client retransmits it, and the socket receives the retransmission directly.
        self.cost += Cost::written(packet.len());
        let _ = self.raw_sender().map(|sender| sender.send(packet, host.ip()));
    }

    /// Answers a client's SYN with a reset, as the host does for a closed port.
    pub fn refuse_syn(&mut self, packet: &[u8]) {
        const NO_MAC: MacAddr = MacAddr([0; 6]);
        let Some(ClientSyn { client, host, segment, .. }) = ClientSyn::parse(packet) else { return };
        let Some(reset) = segment.refusal(0) else { return };
        let envelope =
            Envelope { gateway: NO_MAC, container: NO_MAC, source: host.ip(), destination: client.ip() };
        let addresses = TcpAddresses { envelope, source_port: host.port(), destination_port: client.port() };
        let mut buffer = [0; HEADERS_BYTES_MAX];
        let frame = &mut buffer[..addresses.payload_at(&reset)];
        addresses.write(&reset, 0, u16::MAX, frame);
        let pseudo_header = envelope.pseudo_header(PROTOCOL_TCP, reset.header_bytes());
        write_checksum(&mut frame[envelope.transport_at()..], pseudo_header);
        self.send_raw(&frame[vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES..], host.ip(), client.ip());
    }
}

/// Tracks whether new clients of a published port use kernel NAT or are accepted by the listening socket.
#[derive(Debug, Default)]
pub(crate) struct ClientChoice {
    /// Cookie of the listening socket while new clients use kernel NAT.
    cookie: Option<u64>,
    /// Time until which all new clients are proxied. It may be in the past.
    pub(crate) paused_until: Option<Instant>,
    /// The last client that could not use kernel NAT, and the reason.
    fallback: Option<(SocketAddr, SocketReason)>,
}

impl ClientChoice {
    /// Decides again whether new clients use kernel NAT or are proxied.
    pub fn renew(
        &mut self,
        listener: &TcpListener,
        tuple: &FlowTuple,
        key: FlowKey,
        io: &Io,
        offload: &mut Offload,
        cx: &Context<'_>,
    ) {
        let is_paused = self.paused_until.is_some_and(|until| cx.now < until);
        // If the container has no address in this IP family, clients must be proxied from another address.
        let is_ipv4 = tuple.remote.is_some_and(|listens_at| listens_at.is_ipv4());
        let has_address = cx
            .tables
            .ports
            .get(&tuple.port)
            .is_some_and(|port| if is_ipv4 { port.ipv4.is_some() } else { port.ipv6.is_some() });
        let address = tuple.remote.filter(|_| !is_paused && has_address);
        match (address.and_then(|at| offload.for_clients(io, tuple.port, at)), self.cookie) {
            (Some(kernel), None) => self.cookie = kernel.register_listener(listener, key, *tuple),
            (None, Some(_)) => self.unregister(offload),
            _ => {}
        }
    }

    /// Stops using kernel NAT for new clients.
    pub fn unregister(&mut self, offload: &mut Offload) {
        if let (Some(cookie), Some(kernel)) = (self.cookie.take(), &mut offload.kernel) {
            kernel.served.remove(&cookie);
        }
    }

    /// Whether the socket should pass SYNs that are eligible for kernel NAT to the worker.
    pub fn offloads(&self) -> bool {
        self.cookie.is_some()
    }

    /// Proxies all new clients for a while, after one client could not use kernel NAT. Returns the end of that period.
    fn pause(&mut self, fallback: Option<(SocketAddr, SocketReason)>, now: Instant) -> Instant {
        self.fallback = fallback;
        *self.paused_until.insert(now + PAUSE)
    }

    /// Returns why a client that the listening socket accepted is not using kernel NAT. If the interface that the client arrived
    /// on has no eBPF program yet, this also requests the program, so that later clients can be offloaded.
    pub fn record_accepted(
        &self,
        accepted: &TcpStream,
        client: SocketAddr,
        port: PortId,
        offload: &mut Offload,
        cx: &Context<'_>,
    ) -> SocketReason {
        if cx.tables.outside.is_host(client.ip()) {
            return SocketReason::Host;
        }
        let Some(kernel) = &mut offload.kernel else { return SocketReason::NotReady };

        let fallback = self.fallback.filter(|(fallback, _)| *fallback == client).map(|(_, reason)| reason);
        let mut reason = kernel.check(cx, port, client).err().or(fallback);
        reason = reason.or(kernel.policy().for_tcp(client).obstacle.as_ref().map(|obstacle| obstacle.reason));

        if self.cookie.is_some()
            && let Ok(host) = accepted.local_addr()
        {
            let host = SocketAddr::new(host.ip().to_canonical(), host.port());
            // As a side effect, the route lookup requests the eBPF program for the interface.
            let route = kernel.route(PROTOCOL_TCP, [host, client], cx.now);
            reason = reason.or(route.err());
        }

        reason.unwrap_or(SocketReason::NotReady)
    }
}

/// Handles the packets that socket filters have passed to the worker. Returns whether more may be waiting.
pub(crate) fn serve(gateway: &mut Gateway, cx: &Context<'_>, round: u64) -> bool {
    for _ in 0..BURST {
        let Some(kernel) = &mut gateway.offload.kernel else { return false };
        let received = kernel.receive();
        let Some(received) = received else { return false };

        let (Received::First(FirstPacket { socket, .. }) | Received::Segment { socket, .. }) = &received;
        let served = kernel.served.get(socket).copied();

        gateway.io.cost = Cost::REQUEST;
        match received {
            Received::First(mut first) => {
                if !probe::offload_client(gateway, cx, &first) {
                    gateway.io.release_syn(&mut first.packet);
                }
            }
            Received::Segment { bytes, .. } => {
                // If there is no flow, the connection is already closed.
                let found = served.and_then(|served| gateway.flows.find(&served.tuple));
                if let Some((_, Flow::Offloaded(flow))) = found {
                    flow.handle_slow_path(&bytes, &mut gateway.io, kernel, cx);
                }
            }
        }

        if let Some(served) = served {
            gateway.io.scheduler.charge(served.tuple.port, gateway.io.cost, round);
        }
    }

    true
}

/// Sets up kernel NAT for a client whose SYN is marked as eligible . Returns false if the listening socket must accept the client
/// instead.
pub(crate) fn offload_client(gateway: &mut Gateway, cx: &Context<'_>, first: &FirstPacket) -> bool {
    let served = gateway.offload.kernel.as_ref().and_then(|kernel| kernel.served.get(&first.socket));
    let Some(&served) = served else { return false };
    let Err(reason) = open_inbound(gateway, cx, served, first.interface, &first.packet) else { return true };
    let fallback = ClientSyn::parse(&first.packet).map(|syn| (syn.client, reason));
    if let Some(listener) = served.listener {
        pause(gateway, listener, fallback, cx.now);
    }
    false
}

/// Makes a listening socket accept all clients for a while. `fallback` is the client that could not use kernel NAT, and the reason.
pub(crate) fn pause(
    gateway: &mut Gateway,
    listener: FlowKey,
    fallback: Option<(SocketAddr, SocketReason)>,
    now: Instant,
) {
    if let Some(Flow::Listen(port)) = gateway.flows.get_mut(listener) {
        gateway.io.scheduler.wake_at(listener, port.choice.pause(fallback, now));
        gateway.io.scheduler.schedule(listener, EpollFlags::empty());
    }
}

/// Opens a kernel NAT connection for a client whose SYN arrived on `interface`.
///
/// # Errors
/// The reason why the client must be proxied instead.
fn open_inbound(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    served: ServedSocket,
    interface: u32,
    packet: &[u8],
) -> Result<(), SocketReason> {
    let syn = ClientSyn::parse(packet).ok_or(SocketReason::NotReady)?;
    let FlowTuple { port: id, container, .. } = served.tuple;
    let (port, network) = cx.tables.port(id).ok_or(SocketReason::NotReady)?;

    let seen = ClientAddresses::new(syn.client.ip(), id, cx.tables);
    let seen = seen.filter(|seen| seen.client == syn.client.ip()).ok_or(SocketReason::StandIn)?;
    // The SYN's source address could be spoofed, so it must not open a path from the container to a forbidden address.
    if !may_reply(cx.tables, network, syn.client) {
        return Err(SocketReason::Forbidden);
    }

    let container = SocketAddr::new(seen.container, container.port());
    let tuple = FlowTuple { port: id, protocol: PROTOCOL_TCP, container, remote: Some(syn.client) };
    if served.listener.is_none() && !is_published(gateway, served, syn.host) {
        // The port was unpublished after this client's previous connection started. Once that connection is removed, the host
        // refuses the client.
        if let Some((key, flow)) = gateway.flows.find(&tuple)
            && flow.is_closed()
        {
            gateway.remove(key);
        }
        return Err(SocketReason::NotReady);
    }

    match gateway.flows.find(&tuple) {
        Some((key, Flow::Offloaded(flow))) if flow.serves(&syn) => {
            let kernel = gateway.offload.kernel.as_mut().ok_or(SocketReason::NotReady)?;
            flow.handle_syn(&syn, key, &mut gateway.io, kernel, cx);
            return Ok(());
        }
        Some((key, flow)) if flow.is_closed() => gateway.remove(key),
        // The client already has a connection from this source port, through another published host port. Proxy the new
        // connection, so that the container sees another source port.
        Some(_) => return Err(SocketReason::StandIn),
        None => {}
    }

    // If the client uses this source port for a connection through another node, the proxy assigns it a different port.
    let claim = gateway.claim_client(cx, &tuple).map_err(|_| SocketReason::StandIn)?;
    gateway.admit(id).map_err(not_ready)?;
    let kernel = gateway.offload.for_clients(&gateway.io, id, syn.client).ok_or(SocketReason::NotReady)?;
    let addresses = network.gateway.and_then(|gateway| tuple.tcp_addresses(gateway.mac, port.mac));
    let addresses = addresses.ok_or(SocketReason::NotReady)?;

    let flow = translate(kernel, cx, tuple, addresses, interface, &syn)?;
    flow.send_to_container(syn.transport, syn.hops, &mut gateway.io, cx);

    // The flow limit was checked above.
    let key = gateway.add(Flow::Offloaded(Box::new(flow))).map_err(not_ready)?;
    gateway.flows.keep_claim(tuple, claim);
    if let Some(kernel) = &mut gateway.offload.kernel {
        kernel.record_client(key, id, &mut gateway.io, cx.now);
    }
    Ok(())
}

/// Whether the container's port is still published at this host address.
fn is_published(gateway: &mut Gateway, served: ServedSocket, host: SocketAddr) -> bool {
    let container = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), served.tuple.container.port());
    let all = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into(), host.ip()];
    all.into_iter().any(|ip| {
        let remote = Some(SocketAddr::new(ip, host.port()));
        let tuple = FlowTuple { port: served.tuple.port, protocol: PROTOCOL_TCP, container, remote };
        gateway.flows.find(&tuple).is_some()
    })
}

/// Reserves the addresses of a client's connection on the host, and installs its translation in the kernel.
///
/// # Errors
/// The reason why the client must be proxied instead.
fn translate(
    kernel: &mut KernelNat,
    cx: &Context<'_>,
    tuple: FlowTuple,
    addresses: TcpAddresses,
    interface: u32,
    syn: &ClientSyn<'_>,
) -> Result<OffloadedConnection, SocketReason> {
    kernel.check(cx, tuple.port, syn.client)?;
    let reserved = kernel.reservations.reserve_for_client(syn.host, syn.client);
    let reservation = reserved.map_err(not_ready)?;
    let translation = kernel.add(&tuple, &addresses, &reservation, [syn.host, syn.client], true, cx.now)?;
    if translation.connection().uplink != interface {
        // The route to the client uses a different interface than the SYN arrived on. Do not offload, because routing rules (on
        // connection marks, for example) may send replies through the arrival interface.
        let _ = translation.remove();
        return Err(SocketReason::ClientInterface);
    }
    kernel.expect_packets(&reservation, tuple);
    let mut flow = OffloadedConnection::new(tuple, addresses, translation, reservation, cx.now);
    flow.begin_handshake(kernel);
    Ok(OffloadedConnection { syn: syn.segment, is_opening: true, ..flow })
}

impl OffloadedConnection {
    /// Returns the connection's external addresses: first the host's, then the remote peer's.
    pub fn external_addresses(&self) -> [SocketAddr; 2] {
        let connection = self.translation.connection();
        [connection.host, connection.remote]
    }

    /// Whether this is an inbound connection to which the container has not responded yet.
    pub fn is_unanswered_client(&self) -> bool {
        self.is_published()
            && self.translation.sent().is_ok_and(|sent| sent.iter().all(|end| end.packets == 0))
    }

    /// Whether this is an inbound connection to the same host address and port as `syn`.
    fn serves(&self, syn: &ClientSyn<'_>) -> bool {
        self.is_published() && self.translation.connection().host == syn.host
    }

    /// Handles a client's SYN that matches an existing connection. If that connection is still open, the container responds
    /// according to its TCP state (RFC 9293 section 3.10.7.4).
    fn handle_syn(
        &mut self,
        syn: &ClientSyn<'_>,
        key: FlowKey,
        io: &mut Io,
        kernel: &mut KernelNat,
        cx: &Context<'_>,
    ) {
        let sent = self.translation.sent().unwrap_or(self.sent);
        if syn.segment.seq != self.syn.seq && State::of(&sent) == State::Closed {
            // The firewall treated this SYN as part of the old connection. Drop it, so that the firewall checks the
            // retransmission as a new connection.
            if self.delete_entry(kernel) {
                return;
            }

            self.count(sent, io, kernel, cx.now);
            self.end_handshake(io, kernel);
            self.restart();
            self.begin_handshake(kernel);
            (self.syn, self.is_opening) = (syn.segment, true);
            (self.opened_at, self.active_at) = (cx.now, cx.now);
            io.count(GatewayCounter::OpenedFlows, 1);
            kernel.record_client(key, self.tuple.port, io, cx.now);
        } else {
            self.forget_refusal();
        }

        self.send_to_container(syn.transport, syn.hops, io, cx);
    }

    /// Forwards a segment from the remote peer to the container. In a SYN, the MSS is clamped to the host's path MTU.
    pub fn send_to_container(&self, transport: &[u8], hops: u8, io: &mut Io, cx: &Context<'_>) {
        let TcpAddresses { envelope, destination_port, .. } = self.addresses;
        let at = envelope.transport_at();
        let length = transport.len();
        let mtu = self.translation.connection().mtu;
        let segment = &mut io.buffer[at..at + length];
        segment.copy_from_slice(transport);
        segment[2..4].copy_from_slice(&destination_port.to_be_bytes());
        limit_mss(segment, mss(mtu, envelope.destination.is_ipv6()));
        write_checksum(segment, envelope.pseudo_header(PROTOCOL_TCP, length));
        envelope.write(&mut io.buffer, PROTOCOL_TCP, hops, length);
        io.buffer[..vnet_hdr::HEADER_BYTES].fill(0);
        io.cost += cx.write(self.tuple.port, &[IoSlice::new(&io.buffer[..at + length])]);
    }
}
