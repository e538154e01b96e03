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
use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_datapath::gateway::clients::ClientAddresses;
use vswitch_datapath::gateway::egress::{Service, reach};
use vswitch_datapath::gateway::packet::{Envelope, pseudo_header};
use vswitch_datapath::gateway::tcp::segment::{HEADERS_BYTES_MAX, Segment, TcpAddresses, mss};
use vswitch_fastpath::first_packets::{FirstPacket, RELEASED_HOPS, Received};
use vswitch_fastpath::nat::Nat;
use vswitch_proto::api::{GatewayCounter, SocketReason};
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_proto::wire::{ethernet, vnet_hdr};
use vswitch_sys::tcp;

use super::super::super::share::Cost;
use super::super::{Flow, FlowKey, FlowTuple, Io, TxContext, Uplink};
use super::reservations::Reservation;
use super::translator::{limit_mss, write_checksum};
use super::{FIRST_LOOK, State, TranslatedFlow, Translator, not_ready};

/// Maximum number of packets handled before other flows are served.
const BURST: usize = 16;

/// Time for which a port proxies all clients after one client could not use kernel NAT. It covers the client's SYN
/// retransmission, which comes after one second, or after three on older systems.
const PAUSE: Duration = Duration::from_secs(4);

/// A socket whose filter passes packets to the worker. It is either a listening socket or a connection's reservation socket.
#[derive(Debug, Clone, Copy)]
pub(super) struct ServedSocket {
    /// The tuple of the socket's flow.
    tuple: FlowTuple,
    /// The listener's flow, or `None` for a reservation socket.
    listener: Option<FlowKey>,
}

/// A client's SYN, as the host received it.
pub(in super::super) struct ClientSyn<'a> {
    pub(in super::super) client: SocketAddr,
    pub(in super::super) host: SocketAddr,
    hops: u8,
    transport: &'a [u8],
    pub(in super::super) segment: Segment,
}

impl ClientSyn<'_> {
    pub(in super::super) fn parse(packet: &[u8]) -> Option<ClientSyn<'_>> {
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

impl Translator {
    /// Registers a listening socket so that its clients use kernel NAT. Returns the socket's cookie.
    fn take_clients(&mut self, listener: &TcpListener, key: FlowKey, tuple: FlowTuple) -> Option<u64> {
        self.first_packets.as_ref()?;
        let cookie = tcp::cookie(listener).ok()?;
        self.served.insert(cookie, ServedSocket { tuple, listener: Some(key) });
        Some(cookie)
    }

    /// Registers a connection's reservation socket, so that the worker handles the packets that reach it. These include
    /// fragmented segments, and a new SYN if the client reconnects.
    pub(super) fn expect_packets(&mut self, reservation: &Reservation, tuple: FlowTuple) {
        self.served.insert(reservation.socket.cookie(), ServedSocket { tuple, listener: None });
    }
}

impl Io {
    /// Passes a client's SYN back to the host's network stack, so that the listening socket answers it.
    pub(in super::super) fn release_syn(&mut self, packet: &mut [u8]) {
        let Some(ClientSyn { client, host, transport, .. }) = ClientSyn::parse(packet) else { return };
        let length = transport.len();
        let at = packet.len() - transport.len();
        // Recompute the checksum, because the received packet may have only a partial one.
        write_checksum(&mut packet[at..], pseudo_header(client.ip(), host.ip(), PROTOCOL_TCP, length));
        packet[if host.is_ipv4() { 8 } else { 7 }] = RELEASED_HOPS;
        // If the packet is lost, the client retransmits it, and the socket receives the retransmission directly.
        self.cost += Cost::written(packet.len());
        let _ = self.raw_sender().map(|sender| sender.send(packet, host.ip()));
    }

    /// Answers a client's SYN with a reset, as the host does for a closed port.
    pub(in super::super) fn refuse_syn(&mut self, packet: &[u8]) {
        const NO_MAC: MacAddr = MacAddr([0; 6]);
        let Some(ClientSyn { client, host, segment, .. }) = ClientSyn::parse(packet) else { return };
        let Some(reset) = segment.refusal(0) else { return };
        let envelope =
            Envelope { gateway: NO_MAC, container: NO_MAC, source: host.ip(), destination: client.ip() };
        let addresses = TcpAddresses { envelope, source_port: host.port(), destination_port: client.port() };
        let mut room = [0; HEADERS_BYTES_MAX];
        let frame = &mut room[..addresses.payload_at(&reset)];
        addresses.write(&reset, 0, u16::MAX, frame);
        let pseudo_header = envelope.pseudo_header(PROTOCOL_TCP, reset.header_bytes());
        write_checksum(&mut frame[envelope.transport_at()..], pseudo_header);
        self.send_raw(&frame[vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES..], host.ip(), client.ip());
    }

    /// Whether new clients of a published port may use kernel NAT.
    fn translates_clients(&mut self, port: PortId, address: SocketAddr) -> bool {
        if self.nat.as_ref().is_some_and(Nat::is_open) {
            self.open_translator();
        }
        let translator = self.translator.as_mut().filter(|_| self.half_open.has_room(port));
        translator.is_some_and(|translator| {
            translator.nat.is_open()
                && translator.nat.admits(port)
                && translator.policy().for_tcp(address).obstacle.is_none()
        })
    }

    /// Counts a new inbound kernel NAT connection as half-open, and schedules its first check.
    fn note_client(&mut self, key: FlowKey, port: PortId, now: Instant) {
        self.cells().add(GatewayCounter::TranslatedFlows, 1);
        self.half_open.add(port);
        self.wake_about(key, now + FIRST_LOOK);
    }
}

/// Tracks whether new clients of a published port use kernel NAT or are accepted by the listening socket.
#[derive(Debug, Default)]
pub(in super::super) struct ClientChoice {
    /// Cookie of the listening socket while new clients use kernel NAT.
    cookie: Option<u64>,
    /// Time until which all new clients are proxied.
    pause: Option<Instant>,
    /// The last client that could not use kernel NAT, and the reason.
    unfit: Option<(SocketAddr, SocketReason)>,
}

impl ClientChoice {
    /// Decides again whether new clients use kernel NAT or are proxied.
    pub(in super::super) fn renew(
        &mut self,
        listener: &TcpListener,
        tuple: &FlowTuple,
        key: FlowKey,
        io: &mut Io,
        tx: &TxContext<'_>,
    ) {
        let is_paused = self.pause.is_some_and(|until| tx.now < until);
        // If the container has no address in this IP family, clients must be proxied from the gateway's address.
        let is_ipv4 = tuple.remote.is_some_and(|listens_at| listens_at.is_ipv4());
        let has_address = tx
            .tables
            .ports
            .get(&tuple.port)
            .is_some_and(|port| if is_ipv4 { port.ipv4.is_some() } else { port.ipv6.is_some() });
        let takes_clients =
            !is_paused && has_address && tuple.remote.is_some_and(|at| io.translates_clients(tuple.port, at));
        match (takes_clients, self.cookie) {
            (true, None) => {
                let translator = io.translator.as_mut();
                self.cookie =
                    translator.and_then(|translator| translator.take_clients(listener, key, *tuple));
            }
            (false, Some(_)) => self.leave(io),
            _ => {}
        }
    }

    /// Stops using kernel NAT for new clients.
    pub(in super::super) fn leave(&mut self, io: &mut Io) {
        if let (Some(cookie), Some(translator)) = (self.cookie.take(), &mut io.translator) {
            translator.served.remove(&cookie);
        }
    }

    /// Whether the socket should pass SYNs that are eligible for kernel NAT to the worker.
    pub(in super::super) fn translates(&self) -> bool {
        self.cookie.is_some()
    }

    /// Returns the time at which new clients of the published port may use kernel NAT again, after one client could not. The time
    /// may be in the past.
    pub(in super::super) fn paused_until(&self) -> Option<Instant> {
        self.pause
    }

    /// Proxies all new clients for a while, after one client could not use kernel NAT. Returns the end of that period.
    fn pause(&mut self, unfit: Option<(SocketAddr, SocketReason)>, now: Instant) -> Instant {
        self.unfit = unfit;
        *self.pause.insert(now + PAUSE)
    }

    /// Returns why a client that the listening socket accepted is not using kernel NAT. If the interface that the client arrived
    /// on has no eBPF program yet, this also requests the program, so that later clients can be offloaded.
    pub(in super::super) fn note_accepted(
        &self,
        accepted: &TcpStream,
        client: SocketAddr,
        port: PortId,
        io: &mut Io,
        tx: &TxContext<'_>,
    ) -> SocketReason {
        if tx.tables.outside.is_host(client.ip()) {
            return SocketReason::Host;
        }
        let Some(translator) = &mut io.translator else { return SocketReason::NotReady };
        let unfit = self.unfit.filter(|(unfit, _)| *unfit == client).map(|(_, reason)| reason);
        let mut reason = translator.check(tx, port, client).err().or(unfit);
        reason =
            reason.or(translator.policy().for_tcp(client).obstacle.as_ref().map(|obstacle| obstacle.reason));
        if self.cookie.is_some()
            && let Ok(host) = accepted.local_addr()
        {
            let host = SocketAddr::new(host.ip().to_canonical(), host.port());
            // As a side effect, the route lookup requests the eBPF program for the interface.
            let route = translator.route(PROTOCOL_TCP, [host, client], tx.now);
            reason = reason.or(route.err());
        }
        reason.unwrap_or(SocketReason::NotReady)
    }
}

/// Handles the packets that socket filters have passed to the worker. Returns whether more may be waiting.
pub(in super::super) fn serve(uplink: &mut Uplink, tx: &TxContext<'_>, round: u64) -> bool {
    for _ in 0..BURST {
        let Some(translator) = &mut uplink.io.translator else { return false };
        let received = translator.receive();
        let Some(received) = received else { return false };
        let (Received::First(FirstPacket { socket, .. }) | Received::Segment { socket, .. }) = &received;
        let served = translator.served.get(socket).copied();
        uplink.io.cost = Cost::ASKED;
        match received {
            Received::First(mut first) => {
                if !translate_client(uplink, tx, &first) {
                    uplink.io.release_syn(&mut first.packet);
                }
            }
            Received::Segment { bytes, .. } => {
                // If there is no flow, the connection is already closed.
                let found = served.and_then(|served| uplink.find(&served.tuple));
                if let Some((_, Flow::Translated(flow), io)) = found {
                    flow.take_stray(&bytes, io, tx);
                }
            }
        }
        if let Some(served) = served {
            uplink.io.scheduler.charge(served.tuple.port, uplink.io.cost, round);
        }
    }
    true
}

/// Sets up kernel NAT for a client whose SYN is marked as eligible (*sealed*). Returns false if the listening socket must accept
/// the client instead.
pub(in super::super) fn translate_client(
    uplink: &mut Uplink,
    tx: &TxContext<'_>,
    first: &FirstPacket,
) -> bool {
    let served = uplink.io.translator.as_ref().and_then(|translator| translator.served.get(&first.socket));
    let Some(&served) = served else { return false };
    let Err(reason) = begin(uplink, tx, served, first.interface, &first.packet) else { return true };
    let unfit = ClientSyn::parse(&first.packet).map(|syn| (syn.client, reason));
    if let Some(key) = served.listener
        && let Some((Flow::Listen(port), io)) = uplink.flow(key)
    {
        io.wake_at(key, port.choice().pause(unfit, tx.now));
        io.reschedule(key, EpollFlags::empty());
    }
    false
}

/// Opens a kernel NAT connection for a client whose SYN arrived on `interface`.
///
/// # Errors
/// The reason why the client must be proxied instead.
fn begin(
    uplink: &mut Uplink,
    tx: &TxContext<'_>,
    served: ServedSocket,
    interface: u32,
    packet: &[u8],
) -> Result<(), SocketReason> {
    let syn = ClientSyn::parse(packet).ok_or(SocketReason::NotReady)?;
    let FlowTuple { port: id, container, .. } = served.tuple;
    let (port, network) = tx.tables.port(id).ok_or(SocketReason::NotReady)?;
    let seen = ClientAddresses::new(syn.client.ip(), id, tx.tables);
    let seen = seen.filter(|seen| seen.client == syn.client.ip()).ok_or(SocketReason::StandIn)?;
    // The SYN's source address could be spoofed, so it must not open a path from the container to a forbidden address.
    let is_reached = reach(tx.tables, network, seen.client, Service::Tcp(syn.client.port()));
    is_reached.map_err(|_| SocketReason::Forbidden)?;
    let container = SocketAddr::new(seen.container, container.port());
    let tuple = FlowTuple { port: id, protocol: PROTOCOL_TCP, container, remote: Some(syn.client) };
    if served.listener.is_none() && !is_published(uplink, served, syn.host) {
        // The port was unpublished after this client's previous connection started. Once that connection is removed, the host
        // refuses the client.
        if let Some((key, flow, _)) = uplink.find(&tuple)
            && flow.is_closed()
        {
            uplink.remove(key);
        }
        return Err(SocketReason::NotReady);
    }
    match uplink.find(&tuple) {
        Some((key, Flow::Translated(flow), io)) if flow.serves(&syn) => {
            flow.take_first(&syn, key, io, tx);
            return Ok(());
        }
        Some((key, flow, _)) if flow.is_closed() => uplink.remove(key),
        // The client already has a connection from this source port, through another published host port. Proxy the new
        // connection, so that the container sees the gateway's address instead.
        Some(_) => return Err(SocketReason::StandIn),
        None => {}
    }
    // If the client uses this source port for a connection through another node, the proxy assigns it a different port.
    let claim = uplink.claim_client(tx, &tuple).map_err(|_| SocketReason::StandIn)?;
    uplink.admit(id).map_err(not_ready)?;
    if !uplink.io.translates_clients(id, syn.client) {
        return Err(SocketReason::NotReady);
    }
    let envelope = Envelope {
        gateway: network.gateway.ok_or(SocketReason::NotReady)?.mac,
        container: port.mac,
        source: seen.client,
        destination: seen.container,
    };
    let addresses =
        TcpAddresses { envelope, source_port: syn.client.port(), destination_port: container.port() };
    let translator = uplink.io.translator.as_mut().ok_or(SocketReason::NotReady)?;
    let flow = translate(translator, tx, tuple, addresses, interface, &syn)?;
    flow.give(syn.transport, syn.hops, &mut uplink.io, tx);
    // The flow limit was checked above.
    let key = uplink.add(tuple, Flow::Translated(Box::new(flow))).map_err(not_ready)?;
    uplink.keep_claim(tuple, claim);
    uplink.io.note_client(key, id, tx.now);
    Ok(())
}

/// Whether the container's port is still published at this host address.
fn is_published(uplink: &Uplink, served: ServedSocket, host: SocketAddr) -> bool {
    let container = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), served.tuple.container.port());
    let all = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into(), host.ip()];
    all.into_iter().any(|ip| {
        let remote = Some(SocketAddr::new(ip, host.port()));
        let tuple = FlowTuple { port: served.tuple.port, protocol: PROTOCOL_TCP, container, remote };
        uplink.keys.contains_key(&tuple)
    })
}

/// Reserves the addresses of a client's connection on the host, and installs its translation in the kernel.
///
/// # Errors
/// The reason why the client must be proxied instead.
fn translate(
    translator: &mut Translator,
    tx: &TxContext<'_>,
    tuple: FlowTuple,
    addresses: TcpAddresses,
    interface: u32,
    syn: &ClientSyn<'_>,
) -> Result<TranslatedFlow, SocketReason> {
    translator.check(tx, tuple.port, syn.client)?;
    let reserved = translator.reservations.reserve_for_client(syn.host, syn.client);
    let reservation = reserved.map_err(not_ready)?;
    let translation = translator.add(&tuple, &addresses, [syn.host, syn.client], true, tx.now)?;
    if translation.connection().uplink != interface {
        // The route to the client uses a different interface than the SYN arrived on. Do not offload, because routing rules (on
        // connection marks, for example) may send replies through the arrival interface.
        let _ = translation.remove();
        return Err(SocketReason::ClientInterface);
    }
    translator.expect_packets(&reservation, tuple);
    let mut flow = TranslatedFlow::new(tuple, addresses, translation, reservation, tx.now);
    flow.begin_handshake(translator);
    Ok(TranslatedFlow { syn: syn.segment, is_opening: true, ..flow })
}

impl TranslatedFlow {
    /// Returns the connection's external addresses: first the host's, then the remote peer's.
    pub(in super::super) fn outer_ends(&self) -> [SocketAddr; 2] {
        let connection = self.translation.connection();
        [connection.host, connection.remote]
    }

    /// Whether this is an inbound connection to which the container has not responded yet.
    pub(in super::super) fn is_unanswered_client(&self) -> bool {
        self.is_published()
            && self.translation.sent().is_ok_and(|sent| sent.iter().all(|end| end.packets == 0))
    }

    /// Whether this is an inbound connection to the same host address and port as `syn`.
    fn serves(&self, syn: &ClientSyn<'_>) -> bool {
        self.is_published() && self.translation.connection().host == syn.host
    }

    /// Handles a client's SYN that matches an existing connection. If that connection is still open, the container responds
    /// according to its TCP state (RFC 9293 section 3.10.7.4).
    fn take_first(&mut self, syn: &ClientSyn<'_>, key: FlowKey, io: &mut Io, tx: &TxContext<'_>) {
        let sent = self.translation.sent().unwrap_or(self.sent);
        if syn.segment.seq != self.syn.seq && State::of(&sent) == State::Closed {
            // The firewall treated this SYN as part of the old connection. Drop it, so that the firewall checks the
            // retransmission as a new connection.
            if io.translator.as_mut().is_some_and(|translator| self.delete_entry(translator)) {
                return;
            }
            self.count(sent, io, tx.now);
            self.settle(io);
            self.restart();
            io.translator.iter_mut().for_each(|translator| self.begin_handshake(translator));
            (self.syn, self.is_opening) = (syn.segment, true);
            (self.opened_at, self.active_at) = (tx.now, tx.now);
            io.cells().add(GatewayCounter::OpenedFlows, 1);
            io.note_client(key, self.tuple.port, tx.now);
        } else {
            self.forget_refusal();
        }
        self.give(syn.transport, syn.hops, io, tx);
    }

    /// Forwards a segment from the remote peer to the container. In a SYN, the MSS is clamped to the host's path MTU.
    pub(super) fn give(&self, transport: &[u8], hops: u8, io: &mut Io, tx: &TxContext<'_>) {
        let TcpAddresses { envelope, destination_port, .. } = self.addresses;
        let at = envelope.transport_at();
        let length = transport.len();
        let mtu = self.translation.connection().mtu;
        let segment = &mut io.room[at..at + length];
        segment.copy_from_slice(transport);
        segment[2..4].copy_from_slice(&destination_port.to_be_bytes());
        limit_mss(segment, mss(mtu, envelope.destination.is_ipv6()));
        write_checksum(segment, envelope.pseudo_header(PROTOCOL_TCP, length));
        envelope.write(&mut io.room, PROTOCOL_TCP, hops, length);
        io.room[..vnet_hdr::HEADER_BYTES].fill(0);
        io.cost += tx.write(self.tuple.port, &[IoSlice::new(&io.room[..at + length])]);
    }
}
