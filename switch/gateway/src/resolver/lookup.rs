//! DNS lookups: queries that the gateway forwards to upstream servers.
//!
//! Each lookup has its own socket with a random source port, and a random query ID. A container has at most one lookup per
//! question, because duplicates would make the port and ID easier to guess (RFC 5452 section 9.2).
//!
//! Upstream queries use UDP. If a response is truncated and the container's query used TCP, the query is repeated to the same
//! server over TCP.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;

use nix::sys::epoll::{EpollEvent, EpollFlags};
use nix::sys::socket::{setsockopt, sockopt};
use slotmap::Key as _;
use vswitch_proto::api::GatewayCounter;
use vswitch_proto::id::PortId;

use super::super::{After, Flow, FlowKey, FlowTuple, Io, TxContext, Uplink};
use super::{CLIENTS_MAX, QuestionKey, ResponsePath, WaitingClient};
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::frame::headers::PROTOCOL_UDP;
use vswitch_datapath::gateway::dns::{self, LookupAction, Transport};
use vswitch_sys::{tcp, udp};

/// Maximum number of lookups per container. Each lookup uses a host port for up to nine seconds.
const LOOKUPS_PER_PORT_MAX: u32 = 1024;
/// Maximum number of DNS lookups that a container may have for an answered lookup to stay open. An answered lookup stays open
/// only to cache a late response from a more preferred server.
const LISTENING_PER_PORT_MAX: u32 = 64;

/// Maximum number of reads from a DNS lookup's socket before other flows are served.
const READS_MAX: usize = 8;

/// A DNS query in progress to the upstream servers.
pub(in super::super::super) struct Lookup {
    /// The querying container and its question.
    pub(super) name: (PortId, Arc<QuestionKey>),
    tuple: FlowTuple,
    course: dns::Lookup,
    id: u16,
    socket: UdpSocket,
    /// The retry over TCP, after a truncated response.
    transfer: Option<Transfer>,
    clients: Vec<WaitingClient>,
    /// The latest error response from an upstream server.
    failure: Option<Vec<u8>>,
    /// The server whose response was sent to the clients.
    told: Option<SocketAddr>,
}

/// One DNS query and its response over TCP.
struct Transfer {
    server: SocketAddr,
    stream: TcpStream,
    /// The unsent part of the length-prefixed query.
    query: Vec<u8>,
    /// The part of the length-prefixed response received so far.
    response: Vec<u8>,
    is_complete: bool,
}

/// Starts a lookup.
pub(super) fn begin(
    uplink: &mut Uplink,
    tx: &TxContext<'_>,
    name: (PortId, Arc<QuestionKey>),
    client: WaitingClient,
) -> Result<(), DropReason> {
    let asking = uplink.io.names.asking.get(&name.0).copied().unwrap_or(0);
    if asking >= LOOKUPS_PER_PORT_MAX {
        return Err(DropReason::EgressFlows);
    }
    let servers = &name.1.servers;
    let course =
        dns::Lookup::new(servers, &uplink.io.names.silent, rand::random_range(0..=u16::MAX).into(), tx.now);
    let socket = open(&servers.addresses).map_err(|_| DropReason::EgressUnreachable)?;
    let container = socket.local_addr().map_err(|_| DropReason::EgressUnreachable)?;
    // Use the same address for both ends, so that the tuple cannot collide with any other flow.
    let tuple = FlowTuple { port: name.0, protocol: PROTOCOL_UDP, container, remote: Some(container) };
    let lookup = Lookup {
        name: name.clone(),
        tuple,
        course,
        id: rand::random(),
        socket,
        transfer: None,
        clients: vec![client],
        failure: None,
        told: None,
    };
    let key = uplink.add(tuple, Flow::Lookup(Box::new(lookup)))?;
    *uplink.io.names.asking.entry(name.0).or_default() += 1;
    uplink.io.names.lookups.insert(name, key);
    uplink.io.cells().add(GatewayCounter::ForwardedQueries, 1);
    if let Some(Flow::Lookup(lookup)) = uplink.flows.get_mut(key)
        && lookup.advance(key, &mut uplink.io, tx) == After::End
    {
        uplink.remove(key);
    }
    Ok(())
}

/// Restarts an aborted lookup from a different host port.
pub(in super::super) fn repeat(uplink: &mut Uplink, tx: &TxContext<'_>, lookup: Lookup) {
    let Lookup { name, clients, socket, .. } = lookup;
    drop(socket);
    for client in clients {
        // On failure, `wait` sends the client an error response.
        let _ = super::wait(uplink, tx, name.clone(), client);
    }
}

/// Opens a UDP socket that can reach these servers.
fn open(servers: &[SocketAddr]) -> io::Result<UdpSocket> {
    let of_ipv4 = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0));
    let socket = match servers.iter().any(SocketAddr::is_ipv6) {
        // Fall back to IPv4 if the host has no IPv6.
        true => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).or_else(|_| of_ipv4()),
        false => of_ipv4(),
    }?;
    socket.set_nonblocking(true)?;
    // Without this option, an unconnected socket does not receive ICMP errors, such as for a closed server port.
    setsockopt(&socket, sockopt::Ipv4RecvErr, &true)?;
    if socket.local_addr()?.is_ipv6() {
        setsockopt(&socket, sockopt::Ipv6RecvErr, &true)?;
    }
    Ok(socket)
}

impl Lookup {
    pub(in super::super) fn tuple(&self) -> FlowTuple {
        self.tuple
    }

    pub(in super::super) fn socket(&self) -> &UdpSocket {
        &self.socket
    }

    /// Adds a client that has the same question. Returns false if too many clients are waiting.
    pub(super) fn join(&mut self, client: WaitingClient) -> bool {
        // Ignore a retransmitted UDP query. Over TCP, every query needs its own response.
        let waits = matches!(client.reply_to, ResponsePath::Datagram(..)) && self.clients.contains(&client);
        let has_room = self.clients.len() < CLIENTS_MAX;
        if !waits && has_room {
            self.clients.push(client);
        }
        waits || has_room
    }

    /// Reads responses from the upstream servers.
    pub(in super::super) fn serve(&mut self, key: FlowKey, io: &mut Io, tx: &TxContext<'_>) -> After {
        self.go_on(io, tx);
        for _ in 0..READS_MAX {
            match self.socket.recv_from(&mut io.room) {
                Ok((bytes, from)) => self.accept(plain(from), &io.room[..bytes], tx),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return self.advance(key, io, tx),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => self.note_failures(io, tx),
            }
        }
        io.reschedule(key, EpollFlags::EPOLLIN);
        self.advance(key, io, tx)
    }

    /// Accepts a message only if it comes from a queried server and matches the query. Any host can send to the socket.
    fn accept(&mut self, from: SocketAddr, message: &[u8], tx: &TxContext<'_>) {
        if !self.course.has_asked(from) || !self.name.1.question.is_answered_by(self.id, message) {
            return;
        }
        if dns::is_failure(message) {
            self.failure = Some(message.to_vec());
        }
        self.course.answer(from, message.to_vec(), tx.now);
    }

    /// Reads ICMP errors, and marks each server whose port is closed or whose host is unreachable as failed.
    fn note_failures(&mut self, io: &mut Io, tx: &TxContext<'_>) {
        for _ in 0..READS_MAX {
            let Ok(failure) = udp::next_failure(&self.socket, &mut io.room) else { return };
            self.course.fail(plain(failure.destination), tx.now);
        }
    }

    /// Advances the lookup: queries the servers that are due, delivers a response, or gives up.
    pub(in super::super) fn advance(&mut self, key: FlowKey, io: &mut Io, tx: &TxContext<'_>) -> After {
        if let Some(answered) = self.told {
            return self.listen(answered, key, io, tx);
        }
        loop {
            match self.course.next(tx.now) {
                LookupAction::Ask(server) => self.ask(server, io, tx),
                LookupAction::Wait(until) => {
                    io.wake_at(key, until);
                    return After::Keep;
                }
                LookupAction::Take(server, response) if self.needs_transfer(server, &response) => {
                    self.course.transfer(server, tx.now);
                    if self.repeat(server, key, io).is_err() {
                        self.course.fail(server, tx.now);
                    }
                }
                LookupAction::Take(server, response) => {
                    self.keep(server, &response, io, tx);
                    self.tell(&response, io, tx);
                    self.told = Some(server);
                    return self.listen(server, key, io, tx);
                }
                LookupAction::GiveUp => {
                    let failure = self.failure.clone().unwrap_or_else(|| self.name.1.question.failure());
                    self.tell(&failure, io, tx);
                    if !self.course.repeat(tx.now) {
                        io.names.silent.note(&self.course, tx.now);
                        io.names.cache.put_failure(Arc::clone(&self.name.1), &failure, tx.now);
                        return After::End;
                    }
                }
            }
        }
    }

    fn ask(&mut self, server: SocketAddr, io: &mut Io, tx: &TxContext<'_>) {
        let query = self.name.1.question.to_server(self.id);
        let mut sent = self.socket.send_to(&query, server);
        if sent.is_err() {
            // The error may belong to an earlier query to another server, so retry once.
            self.note_failures(io, tx);
            sent = self.socket.send_to(&query, server);
        }
        // Treat a full send buffer as packet loss, not as an unreachable server.
        if sent.is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock) {
            self.course.skip(server);
        }
    }

    /// Whether a truncated response must be fetched again over TCP.
    fn needs_transfer(&self, server: SocketAddr, response: &[u8]) -> bool {
        let is_whole = self.transfer.as_ref().is_some_and(|transfer| transfer.server == server);
        dns::is_truncated(response) && self.name.1.transport == Transport::Tcp && !is_whole
    }

    fn tell(&mut self, response: &[u8], io: &mut Io, tx: &TxContext<'_>) {
        for client in std::mem::take(&mut self.clients) {
            client.tell(io, tx, &self.name.1, response.to_vec());
        }
    }

    /// Caches a DNS response if it came from the first-choice upstream server. Responses from a server on this host are not
    /// cached, because that server has its own cache and notices immediately when the host changes networks.
    fn keep(&self, server: SocketAddr, response: &[u8], io: &mut Io, tx: &TxContext<'_>) {
        if self.course.is_first(server) && !tx.tables.outside.is_host(server.ip()) {
            io.names.cache.put(Arc::clone(&self.name.1), response, tx.now);
        }
    }

    /// Keeps an answered DNS lookup open in case a server that is preferred over `answered` still responds, so that its response
    /// can be cached. Ends the lookup once there is no reason to wait.
    fn listen(&mut self, answered: SocketAddr, key: FlowKey, io: &mut Io, tx: &TxContext<'_>) -> After {
        let name = &self.name;
        if io.names.lookups.get(name) == Some(&key) {
            io.names.lookups.remove(name);
        }
        io.names.silent.note(&self.course, tx.now);
        let asking = io.names.asking.get(&name.0).copied().unwrap_or(0);
        let until = self.course.listens_until(answered, tx.now).filter(|_| asking <= LISTENING_PER_PORT_MAX);
        if let Some(until) = until {
            io.wake_at(key, until);
            return After::Keep;
        }
        if let Some((server, response)) = self.course.response(tx.now).filter(|(late, _)| *late != answered) {
            self.keep(server, response, io, tx);
        }
        After::End
    }

    /// Starts repeating the query over TCP.
    fn repeat(&mut self, server: SocketAddr, key: FlowKey, io: &Io) -> io::Result<()> {
        let stream = tcp::connect(server, None)?;
        let events = EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT | EpollFlags::EPOLLET;
        io.epoll.add(&stream, EpollEvent::new(events, key.data().as_ffi()))?;
        let query = with_length(&self.name.1.question.to_server(self.id));
        self.transfer = Some(Transfer { server, stream, query, response: Vec::new(), is_complete: false });
        Ok(())
    }

    /// Advances the TCP query, if there is one.
    fn go_on(&mut self, io: &mut Io, tx: &TxContext<'_>) {
        let Some(transfer) = self.transfer.as_mut().filter(|transfer| !transfer.is_complete) else { return };
        let server = transfer.server;
        match transfer.go_on(&mut io.room) {
            Ok(None) => {}
            Ok(Some(response)) if self.name.1.question.is_answered_by(self.id, &response) => {
                self.accept(server, &response, tx);
            }
            Ok(Some(_)) | Err(_) => self.course.fail(server, tx.now),
        }
    }
}

/// Normalizes a server's address to the form used in the server list.
fn plain(from: SocketAddr) -> SocketAddr {
    match from.ip().to_canonical() {
        ip if ip.is_ipv4() => SocketAddr::new(ip, from.port()),
        // Keep the scope ID of a link-local address.
        _ => from,
    }
}

impl Transfer {
    /// Sends and receives as much as possible without blocking. Returns the response once it is complete.
    fn go_on(&mut self, room: &mut [u8]) -> io::Result<Option<Vec<u8>>> {
        while !self.query.is_empty() {
            match self.stream.write(&self.query) {
                Ok(sent) => _ = self.query.drain(..sent),
                // The socket is not connected yet, or its send buffer is full.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        loop {
            match self.stream.read(room) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(bytes) => self.response.extend_from_slice(&room[..bytes]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                Err(error) => return Err(error),
            }
            if let Some(message) = message(&self.response) {
                self.is_complete = true;
                return Ok(Some(message.to_vec()));
            }
        }
    }
}

/// Returns the first DNS message in a TCP stream, if it is complete (RFC 1035 section 4.2.2).
pub(super) fn message(stream: &[u8]) -> Option<&[u8]> {
    let (length, rest) = stream.split_first_chunk()?;
    rest.get(..usize::from(u16::from_be_bytes(*length)))
}

/// Adds the length prefix that a DNS message needs on a TCP stream.
pub(super) fn with_length(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u16).to_be_bytes(), message].concat()
}
