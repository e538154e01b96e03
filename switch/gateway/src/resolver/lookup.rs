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
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::frame::headers::PROTOCOL_UDP;
use vswitch_datapath::gateway::dns::{self, LookupAction, Transport};
use vswitch_proto::api::GatewayCounter;
use vswitch_proto::id::PortId;
use vswitch_sys::{tcp, udp};

use super::{CLIENTS_MAX, QuestionKey, ResponsePath, WaitingClient};
use crate::resolver::Resolver;
use crate::{After, Context, Flow, FlowKey, FlowTuple, Gateway, Io};

/// Maximum number of lookups per container. Each lookup uses a host port for up to nine seconds.
const LOOKUPS_PER_PORT_MAX: usize = 1024;
/// Maximum number of DNS lookups that a container may have for an answered lookup to stay open. An answered lookup stays open
/// only to cache a late response from a more preferred server.
const LISTENING_PER_PORT_MAX: usize = 64;

/// Maximum number of reads from a DNS lookup's socket before other flows are served.
const READS_MAX: usize = 8;

/// A DNS query in progress to the upstream servers.
pub(crate) struct Lookup {
    /// The querying container and its question.
    pub(crate) name: (PortId, Arc<QuestionKey>),
    pub(crate) tuple: FlowTuple,
    attempts: dns::Lookup,
    id: u16,
    pub(crate) socket: UdpSocket,
    /// The retry over TCP, after a truncated response.
    transfer: Option<Transfer>,
    clients: Vec<WaitingClient>,
    /// The latest error response from an upstream server.
    failure: Option<Vec<u8>>,
    /// The server whose response was sent to the clients.
    answered_by: Option<SocketAddr>,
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
pub(crate) fn begin(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    name: (PortId, Arc<QuestionKey>),
    client: WaitingClient,
) -> Result<(), DropReason> {
    let asking = gateway.resolver.asking.get(name.0);
    if asking >= LOOKUPS_PER_PORT_MAX {
        return Err(DropReason::EgressFlows);
    }

    let servers = &name.1.servers;
    let attempts =
        dns::Lookup::new(servers, &gateway.resolver.silent, rand::random_range(0..=u16::MAX).into(), cx.now);
    let socket = open(&servers.addresses).map_err(|_| DropReason::EgressUnreachable)?;
    let container = socket.local_addr().map_err(|_| DropReason::EgressUnreachable)?;

    // Use the same address for both ends, so that the tuple cannot collide with any other flow.
    let tuple = FlowTuple { port: name.0, protocol: PROTOCOL_UDP, container, remote: Some(container) };
    let lookup = Lookup {
        name: name.clone(),
        tuple,
        attempts,
        id: rand::random(),
        socket,
        transfer: None,
        clients: vec![client],
        failure: None,
        answered_by: None,
    };

    let key = gateway.add(Flow::Lookup(Box::new(lookup)))?;
    gateway.resolver.asking.add(name.0, 1);
    gateway.resolver.lookups.insert(name, key);
    gateway.io.count(GatewayCounter::ForwardedQueries, 1);

    if let Some(Flow::Lookup(lookup)) = gateway.flows.get_mut(key)
        && lookup.advance(key, &mut gateway.io, &mut gateway.resolver, cx) == After::End
    {
        gateway.remove(key);
    }
    Ok(())
}

/// Restarts an aborted lookup from a different host port.
pub(crate) fn repeat(gateway: &mut Gateway, cx: &Context<'_>, lookup: Lookup) {
    let Lookup { name, clients, socket, .. } = lookup;
    drop(socket);
    for client in clients {
        // On failure, `wait` sends the client an error response.
        let _ = super::wait(gateway, cx, name.clone(), client);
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
    /// Removes the resolver's state for a lookup that has ended.
    pub fn unregister(&self, key: FlowKey, resolver: &mut Resolver) {
        self.stop_joining(key, resolver);
        resolver.asking.subtract(self.name.0, 1);
    }

    /// Stops new clients from joining this lookup. While an answered lookup waits for late responses, a new lookup for the same
    /// question can take its place in the resolver's table.
    fn stop_joining(&self, key: FlowKey, resolver: &mut Resolver) {
        if resolver.lookups.get(&self.name) == Some(&key) {
            resolver.lookups.remove(&self.name);
        }
    }

    /// Adds a client that has the same question. Returns false if too many clients are waiting.
    pub(super) fn join(&mut self, client: WaitingClient) -> bool {
        // Ignore a retransmitted UDP query. Over TCP, every query needs its own response.
        let waits = matches!(client.reply_to, ResponsePath::Datagram(..)) && self.clients.contains(&client);
        let has_capacity = self.clients.len() < CLIENTS_MAX;
        if !waits && has_capacity {
            self.clients.push(client);
        }
        waits || has_capacity
    }

    /// Reads responses from the upstream servers.
    pub fn serve(&mut self, key: FlowKey, io: &mut Io, resolver: &mut Resolver, cx: &Context<'_>) -> After {
        self.advance_transfer(io, cx);
        for _ in 0..READS_MAX {
            match self.socket.recv_from(&mut io.buffer) {
                Ok((bytes, from)) => self.accept(plain(from), &io.buffer[..bytes], cx),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return self.advance(key, io, resolver, cx);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => self.read_errors(io, cx),
            }
        }
        io.scheduler.schedule(key, EpollFlags::EPOLLIN);
        self.advance(key, io, resolver, cx)
    }

    /// Accepts a message only if it comes from a queried server and matches the query. Any host can send to the socket.
    fn accept(&mut self, from: SocketAddr, message: &[u8], cx: &Context<'_>) {
        if !self.attempts.has_asked(from) || !self.name.1.question.is_answered_by(self.id, message) {
            return;
        }
        if dns::is_failure(message) {
            self.failure = Some(message.to_vec());
        }
        self.attempts.answer(from, message.to_vec(), cx.now);
    }

    /// Reads ICMP errors, and marks each server whose port is closed or whose host is unreachable as failed.
    fn read_errors(&mut self, io: &mut Io, cx: &Context<'_>) {
        for _ in 0..READS_MAX {
            let Ok(failure) = udp::next_failure(&self.socket, &mut io.buffer) else { return };
            self.attempts.fail(plain(failure.destination), cx.now);
        }
    }

    /// Advances the lookup: queries the servers that are due, delivers a response, or gives up.
    pub fn advance(&mut self, key: FlowKey, io: &mut Io, resolver: &mut Resolver, cx: &Context<'_>) -> After {
        if let Some(answered) = self.answered_by {
            return self.listen(answered, key, io, resolver, cx);
        }

        loop {
            match self.attempts.next(cx.now) {
                LookupAction::Ask(server) => self.ask(server, io, cx),
                LookupAction::Wait(until) => {
                    io.scheduler.wake_at(key, until);
                    return After::Keep;
                }
                LookupAction::Take(server, response) if self.needs_transfer(server, &response) => {
                    self.attempts.transfer(server, cx.now);
                    if self.repeat(server, key, io).is_err() {
                        self.attempts.fail(server, cx.now);
                    }
                }
                LookupAction::Take(server, response) => {
                    self.cache(server, &response, resolver, cx);
                    self.respond(&response, io, resolver, cx);
                    self.answered_by = Some(server);
                    return self.listen(server, key, io, resolver, cx);
                }
                LookupAction::GiveUp => {
                    let failure = self.failure.clone().unwrap_or_else(|| self.name.1.question.failure());
                    self.respond(&failure, io, resolver, cx);
                    if !self.attempts.repeat(cx.now) {
                        resolver.silent.note(&self.attempts, cx.now);
                        resolver.cache.put_failure(Arc::clone(&self.name.1), &failure, cx.now);
                        return After::End;
                    }
                }
            }
        }
    }

    fn ask(&mut self, server: SocketAddr, io: &mut Io, cx: &Context<'_>) {
        let query = self.name.1.question.to_server(self.id);
        let mut sent = self.socket.send_to(&query, server);
        if sent.is_err() {
            // The error may belong to an earlier query to another server, so retry once.
            self.read_errors(io, cx);
            sent = self.socket.send_to(&query, server);
        }
        // Treat a full send buffer as packet loss, not as an unreachable server.
        if sent.is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock) {
            self.attempts.skip(server);
        }
    }

    /// Whether a truncated response must be fetched again over TCP.
    fn needs_transfer(&self, server: SocketAddr, response: &[u8]) -> bool {
        let is_whole = self.transfer.as_ref().is_some_and(|transfer| transfer.server == server);
        dns::is_truncated(response) && self.name.1.transport == Transport::Tcp && !is_whole
    }

    fn respond(&mut self, response: &[u8], io: &mut Io, resolver: &mut Resolver, cx: &Context<'_>) {
        for client in std::mem::take(&mut self.clients) {
            client.respond(io, resolver, cx, &self.name.1, response.to_vec());
        }
    }

    /// Caches a DNS response if it came from the first-choice upstream server. Responses from a server on this host are not
    /// cached, because that server has its own cache and notices immediately when the host changes networks.
    fn cache(&self, server: SocketAddr, response: &[u8], resolver: &mut Resolver, cx: &Context<'_>) {
        if self.attempts.is_first(server) && !cx.tables.outside.is_host(server.ip()) {
            resolver.cache.put(Arc::clone(&self.name.1), response, cx.now);
        }
    }

    /// Keeps an answered DNS lookup open in case a server that is preferred over `answered` still responds, so that its response
    /// can be cached. Ends the lookup once there is no reason to wait.
    fn listen(
        &mut self,
        answered: SocketAddr,
        key: FlowKey,
        io: &mut Io,
        resolver: &mut Resolver,
        cx: &Context<'_>,
    ) -> After {
        self.stop_joining(key, resolver);
        resolver.silent.note(&self.attempts, cx.now);
        let asking = resolver.asking.get(self.name.0);
        let until =
            self.attempts.listens_until(answered, cx.now).filter(|_| asking <= LISTENING_PER_PORT_MAX);
        if let Some(until) = until {
            io.scheduler.wake_at(key, until);
            return After::Keep;
        }
        if let Some((server, response)) = self.attempts.response(cx.now).filter(|(late, _)| *late != answered)
        {
            self.cache(server, response, resolver, cx);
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
    fn advance_transfer(&mut self, io: &mut Io, cx: &Context<'_>) {
        let Some(transfer) = self.transfer.as_mut().filter(|transfer| !transfer.is_complete) else { return };
        let server = transfer.server;
        match transfer.advance(&mut io.buffer) {
            Ok(None) => {}
            Ok(Some(response)) if self.name.1.question.is_answered_by(self.id, &response) => {
                self.accept(server, &response, cx);
            }
            Ok(Some(_)) | Err(_) => self.attempts.fail(server, cx.now),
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
    fn advance(&mut self, buffer: &mut [u8]) -> io::Result<Option<Vec<u8>>> {
        if !write_queued(&self.stream, &mut self.query)? {
            return Ok(None);
        }

        loop {
            match self.stream.read(buffer) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(bytes) => self.response.extend_from_slice(&buffer[..bytes]),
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

/// Writes as much of `queued` as the socket accepts, and removes that part. Returns whether everything was written.
pub(super) fn write_queued(mut socket: &TcpStream, queued: &mut Vec<u8>) -> io::Result<bool> {
    while !queued.is_empty() {
        match socket.write(queued) {
            Ok(sent) => _ = queued.drain(..sent),
            // The socket is not connected yet, or its send buffer is full.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

/// Returns the first DNS message in a TCP stream, if it is complete (RFC 1035 section 4.2.2).
pub(crate) fn message(stream: &[u8]) -> Option<&[u8]> {
    let (length, rest) = stream.split_first_chunk()?;
    rest.get(..usize::from(u16::from_be_bytes(*length)))
}

/// Adds the length prefix that a DNS message needs on a TCP stream.
pub(crate) fn with_length(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u16).to_be_bytes(), message].concat()
}
