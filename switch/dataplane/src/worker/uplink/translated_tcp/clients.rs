//! Clients of published ports whose connections the kernel translates.
//!
//! The port's socket listens as for any other client, so the host's firewall judges each of them. But its filter hands their first
//! packets to the worker ([`FirstPackets`](vswitch_fastpath::first_packets::FirstPackets)), which has the kernel translate the connection and gives the packet to the container.
//! That answers itself: a port without a server refuses at once.
//!
//! A client that does not fit gets its answer from the socket after all: the worker sends the packet to it again, by the host's
//! loopback interface, and takes no further ones for some time.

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

/// Most clients that are served before other flows have their turn.
const BURST: usize = 16;

/// Time for which the socket serves all clients of a port after one that did not fit. A client that has got no answer sends its first
/// packet again after a second, some older ones after three.
const PAUSE: Duration = Duration::from_secs(4);

/// A socket that hands over packets: one that listens, or keeps the ends of a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct ServedSocket {
    /// Addresses of its flow.
    tuple: FlowTuple,
    /// The flow of a socket that listens.
    listener: Option<FlowKey>,
}

/// The first packet of a client, as this host has received it.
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
    /// Registers a listening socket whose clients' first packets are to be translated, and returns its number.
    fn take_clients(&mut self, listener: &TcpListener, key: FlowKey, tuple: FlowTuple) -> Option<u64> {
        self.first_packets.as_ref()?;
        let cookie = tcp::cookie(listener).ok()?;
        self.served.insert(cookie, ServedSocket { tuple, listener: Some(key) });
        Some(cookie)
    }

    /// Takes what comes to a socket that keeps the ends of a connection: segments in fragments, and a client's first packet, since it may
    /// begin anew.
    pub(super) fn expect_packets(&mut self, reservation: &Reservation, tuple: FlowTuple) {
        self.served.insert(reservation.socket.cookie(), ServedSocket { tuple, listener: None });
    }
}

impl Io {
    /// Passes a client's SYN back to the host, whose socket answers it.
    pub(in super::super) fn release_syn(&mut self, packet: &mut [u8]) {
        let Some(ClientSyn { client, host, transport, .. }) = ClientSyn::parse(packet) else { return };
        let length = transport.len();
        let at = packet.len() - transport.len();
        // The card, or nothing, may have checked it.
        write_checksum(&mut packet[at..], pseudo_header(client.ip(), host.ip(), PROTOCOL_TCP, length));
        packet[if host.is_ipv4() { 8 } else { 7 }] = RELEASED_HOPS;
        // If it is lost, the client sends another one, which the socket gets itself.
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

    /// Whether the kernel may translate the connections of a port's next clients.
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

    /// Notes a translated connection whose client has not answered yet.
    fn note_client(&mut self, key: FlowKey, port: PortId, now: Instant) {
        self.cells().add(GatewayCounter::TranslatedFlows, 1);
        self.half_open.add(port);
        self.wake_about(key, now + FIRST_LOOK);
    }
}

/// The side that answers the clients of a published port.
#[derive(Debug, Default)]
pub(in super::super) struct ClientChoice {
    /// Number of the listening socket while the worker takes its clients' first packets.
    cookie: Option<u64>,
    /// Time until which the socket serves all of them.
    pause: Option<Instant>,
    /// The last client that did not fit, and why.
    unfit: Option<(SocketAddr, SocketReason)>,
}

impl ClientChoice {
    /// Has the worker take the first packets of further clients if it can, otherwise the socket.
    pub(in super::super) fn renew(
        &mut self,
        listener: &TcpListener,
        tuple: &FlowTuple,
        key: FlowKey,
        io: &mut Io,
        tx: &TxContext<'_>,
    ) {
        let is_paused = self.pause.is_some_and(|until| tx.now < until);
        // The gateway stands in for clients that the container has no address for.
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

    /// Has the socket serve all clients.
    pub(in super::super) fn leave(&mut self, io: &mut Io) {
        if let (Some(cookie), Some(translator)) = (self.cookie.take(), &mut io.translator) {
            translator.served.remove(&cookie);
        }
    }

    /// Whether the socket has to hand over the SYNs of connections that the kernel can translate.
    pub(in super::super) fn translates(&self) -> bool {
        self.cookie.is_some()
    }

    /// End of the last period in which the socket serves all clients.
    pub(in super::super) fn paused_until(&self) -> Option<Instant> {
        self.pause
    }

    /// Has the socket serve all clients for some time, after one that did not fit.
    fn pause(&mut self, unfit: Option<(SocketAddr, SocketReason)>, now: Instant) -> Instant {
        self.unfit = unfit;
        *self.pause.insert(now + PAUSE)
    }

    /// Notes a client that the socket has accepted, and returns why it has. If the client came by an interface without a program, that is
    /// prepared for further ones.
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
            // The question has the interface prepared.
            let route = translator.route(PROTOCOL_TCP, [host, client], tx.now);
            reason = reason.or(route.err());
        }
        reason.unwrap_or(SocketReason::NotReady)
    }
}

/// Takes packets that sockets have handed over. Returns whether there may be more.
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
                // Without a flow, its connection is over.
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

/// Has the kernel translate the connection of a client whose sealed SYN has come. Returns false if the socket has to serve the client.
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

/// Begins the connection of a client, whose first packet came by `interface`.
///
/// # Errors
/// The reason why the socket has to serve the client.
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
    // Nothing proves yet that the packet is the client's, so the container must not get a way to a forbidden address by it.
    let is_reached = reach(tx.tables, network, seen.client, Service::Tcp(syn.client.port()));
    is_reached.map_err(|_| SocketReason::Forbidden)?;
    let container = SocketAddr::new(seen.container, container.port());
    let tuple = FlowTuple { port: id, protocol: PROTOCOL_TCP, container, remote: Some(syn.client) };
    if served.listener.is_none() && !is_published(uplink, served, syn.host) {
        // The port was removed after the last connection from there had begun. Without that, the host refuses the client.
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
        // The client uses its port for another connection, by another port of this host. The socket has the gateway stand in for it.
        Some(_) => return Err(SocketReason::StandIn),
        None => {}
    }
    // If the client uses its port for a connection to another node, the socket gives it another one.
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
    // It was admitted.
    let key = uplink.add(tuple, Flow::Translated(Box::new(flow))).map_err(not_ready)?;
    uplink.keep_claim(tuple, claim);
    uplink.io.note_client(key, id, tx.now);
    Ok(())
}

/// Whether a socket still listens at this address of the host for the container's port.
fn is_published(uplink: &Uplink, served: ServedSocket, host: SocketAddr) -> bool {
    let container = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), served.tuple.container.port());
    let all = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into(), host.ip()];
    all.into_iter().any(|ip| {
        let remote = Some(SocketAddr::new(ip, host.port()));
        let tuple = FlowTuple { port: served.tuple.port, protocol: PROTOCOL_TCP, container, remote };
        uplink.keys.contains_key(&tuple)
    })
}

/// Reserves the ends of a client's connection in this host, and has the kernel translate it.
///
/// # Errors
/// The reason why the socket has to serve the client.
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
        // Rules may have the host answer by the client's own interface, for example those with marks of connections.
        let _ = translation.remove();
        return Err(SocketReason::ClientInterface);
    }
    translator.expect_packets(&reservation, tuple);
    let mut flow = TranslatedFlow::new(tuple, addresses, translation, reservation, tx.now);
    flow.begin_handshake(translator);
    Ok(TranslatedFlow { syn: syn.segment, is_opening: true, ..flow })
}

impl TranslatedFlow {
    /// The ends of the connection as they are on the wire: this host's, and the remote one.
    pub(in super::super) fn outer_ends(&self) -> [SocketAddr; 2] {
        let connection = self.translation.connection();
        [connection.host, connection.remote]
    }

    /// Whether it is the connection of a client to which the container has not sent any segment.
    pub(in super::super) fn is_unanswered_client(&self) -> bool {
        self.is_published()
            && self.translation.sent().is_ok_and(|sent| sent.iter().all(|end| end.packets == 0))
    }

    /// Whether a client's first packet is between the same ends on the wire, too.
    fn serves(&self, syn: &ClientSyn<'_>) -> bool {
        self.is_published() && self.translation.connection().host == syn.host
    }

    /// Takes a client's first packet between ends that have a connection already. While that is open, the container answers as its state
    /// says (RFC 9293 section 3.10.7.4).
    fn take_first(&mut self, syn: &ClientSyn<'_>, key: FlowKey, io: &mut Io, tx: &TxContext<'_>) {
        let sent = self.translation.sent().unwrap_or(self.sent);
        if syn.segment.seq != self.syn.seq && State::of(&sent) == State::Closed {
            // The firewall took this SYN for part of the old connection. It judges the retransmission as a new one.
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

    /// Gives a segment of the remote end to the container. A first one asks for no longer segments than this host can send.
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
