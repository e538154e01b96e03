//! Serves DNS queries that containers send to the gateway over TCP.
//!
//! A container's connection to port 53 of its gateway is proxied through a host socket like any other connection. That socket
//! connects over the loopback interface to a second socket, which this module serves.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use nix::sys::epoll::EpollFlags;
use vswitch_datapath::forward::{EntryPoint, Ingress};
use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_datapath::gateway::dns::{self, Server, Transport};
use vswitch_datapath::tables::Map;
use vswitch_proto::id::PortId;
use vswitch_sys::tcp;

use super::lookup::{message, with_length, write_queued};
use super::{ResponsePath, answer};
use crate::port_counts::PortCounts;
use crate::resolver::Resolver;
use crate::{After, Context, Flow, FlowKey, FlowTuple, Gateway, Io};

/// Idle timeout of a DNS connection (RFC 7766 section 6.2.3).
const IDLE_MAX: Duration = Duration::from_secs(10);

/// Maximum number of pending queries per connection. Further queries stay in the socket buffer. The limit is low because each
/// response can be 64 KiB.
const WAITING_MAX: usize = 8;

/// Maximum number of DNS connections per container.
const STREAMS_MAX: usize = 64;

/// State shared by all of a worker's DNS connections over TCP.
#[derive(Default)]
pub(crate) struct StreamTable {
    listener: Option<TcpListener>,
    /// Queries that were read but not processed yet.
    asked: VecDeque<(FlowKey, Vec<u8>)>,
    /// For each open DNS connection, the number of queued responses and their length-prefixed bytes.
    answered: Map<FlowKey, (usize, Vec<u8>)>,
    /// Number of open DNS connections of each container.
    counts: PortCounts,
}

/// The server end of a DNS connection over TCP.
pub(crate) struct Stream {
    pub(crate) tuple: FlowTuple,
    pub(crate) socket: TcpStream,
    received: Vec<u8>,
    unsent: Vec<u8>,
    /// Number of queries that have no response yet.
    waiting: usize,
    used_at: Instant,
    /// Whether the container has closed its sending side.
    is_ended: bool,
}

/// Whether a container's connection is addressed to its network's DNS resolver.
pub(crate) fn is_for(entry: &EntryPoint<'_>, ip: IpAddr, port: u16) -> bool {
    port == dns::PORT && entry.network.gateway.is_some_and(|gateway| gateway.has(ip))
}

/// Opens a loopback connection to the resolver for a container. Returns the client socket, for use by the container's TCP flow.
///
/// # Errors
/// Fails if the container has too many connections or the loopback interface is unavailable.
pub(crate) fn connect(gateway: &mut Gateway, cx: &Context<'_>, port: PortId) -> io::Result<TcpStream> {
    if gateway.resolver.streams.counts.get(port) >= STREAMS_MAX {
        return Err(io::ErrorKind::QuotaExceeded.into());
    }

    let (theirs, ours) = gateway.resolver.streams.connect()?;
    let peer = theirs.local_addr()?;
    // No container has a loopback address, so this tuple cannot collide with any other flow.
    let tuple = FlowTuple { port, protocol: PROTOCOL_TCP, container: peer, remote: None };
    let stream = Stream {
        tuple,
        socket: ours,
        received: Vec::new(),
        unsent: Vec::new(),
        waiting: 0,
        used_at: cx.now,
        is_ended: false,
    };

    let key = gateway.add(Flow::Stream(Box::new(stream))).map_err(|_| io::ErrorKind::QuotaExceeded)?;
    gateway.resolver.streams.answered.insert(key, Default::default());
    gateway.resolver.streams.counts.add(port, 1);
    gateway.io.scheduler.wake_at(key, cx.now + IDLE_MAX);
    Ok(theirs)
}

/// Queues a DNS response on a TCP connection, unless the connection was closed.
pub(crate) fn deliver(io: &mut Io, resolver: &mut Resolver, key: FlowKey, response: &[u8]) {
    if let Some((count, responses)) = resolver.streams.answered.get_mut(&key) {
        *count += 1;
        responses.extend(with_length(response));
        io.scheduler.schedule(key, EpollFlags::empty());
    }
}

/// Processes the DNS queries that were read from TCP connections. Each query is either answered or forwarded upstream.
pub(crate) fn answer_all(gateway: &mut Gateway, cx: &Context<'_>) {
    while let Some((key, message)) = gateway.resolver.streams.asked.pop_front() {
        let Some(Flow::Stream(stream)) = gateway.flows.get(key) else { continue };
        let port = stream.tuple.port;
        let source_port = stream.tuple.container.port();
        let query = dns::Query { transport: Transport::Tcp, source_port, message: &message };
        let entry = EntryPoint::find(cx.tables, Ingress::Port(port)).ok();
        let answered = entry.and_then(|entry| {
            answer(gateway, cx, &entry, port, ResponsePath::Stream(key), Server::Gateway, query)
        });
        if answered.is_none() {
            gateway.remove(key);
        }
    }
}

impl StreamTable {
    /// Opens a TCP connection over the loopback interface, and returns its client and server sockets.
    fn connect(&mut self) -> io::Result<(TcpStream, TcpStream)> {
        let listener = match self.listener.take() {
            Some(listener) => listener,
            None => TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?,
        };
        let listener = self.listener.insert(listener);
        listener.set_nonblocking(true)?;

        // On the loopback interface, the handshake is complete when `connect` returns.
        let theirs = tcp::connect(listener.local_addr()?, None)?;
        let own = theirs.local_addr()?;

        loop {
            let (ours, from) = tcp::accept(listener)?;
            // Close connections from any other program that has found the port.
            if from == own {
                return Ok((theirs, ours));
            }
        }
    }

    /// Closes the loopback listener if it uses this port. The next DNS connection opens a new listener.
    pub fn release_host_port(&mut self, port: u16) {
        self.listener = self
            .listener
            .take()
            .filter(|listener| listener.local_addr().is_ok_and(|address| address.port() != port));
    }
}

impl Stream {
    /// Removes the resolver's state for a closed DNS connection.
    pub fn unregister(&self, key: FlowKey, resolver: &mut Resolver) {
        resolver.streams.answered.remove(&key);
        resolver.streams.counts.subtract(self.tuple.port, 1);
    }

    /// Writes responses and reads queries.
    pub fn serve(&mut self, key: FlowKey, io: &mut Io, resolver: &mut Resolver, cx: &Context<'_>) -> After {
        if let Some((count, responses)) = resolver.streams.answered.get_mut(&key) {
            self.waiting -= std::mem::take(count);
            self.unsent.append(responses);
        }
        let written = write_queued(&self.socket, &mut self.unsent);
        if written.and_then(|_| self.read(key, io, resolver, cx.now)).is_err() {
            return After::End;
        }
        let is_done = self.is_ended && self.waiting == 0 && self.unsent.is_empty();
        if is_done { After::End } else { After::Keep }
    }

    pub fn expire(&mut self, key: FlowKey, io: &mut Io, cx: &Context<'_>) -> After {
        let ends_at = self.used_at + IDLE_MAX;
        if self.waiting == 0 && ends_at <= cx.now {
            return After::End;
        }
        io.scheduler.wake_at(key, ends_at.max(cx.now + IDLE_MAX / 2));
        After::Keep
    }

    fn read(&mut self, key: FlowKey, io: &mut Io, resolver: &mut Resolver, now: Instant) -> io::Result<()> {
        while self.waiting < WAITING_MAX && self.unsent.is_empty() {
            if let Some(query) = message(&self.received) {
                let query = query.to_vec();
                self.received.drain(..2 + query.len());
                resolver.streams.asked.push_back((key, query));
                self.waiting += 1;
                self.used_at = now;
                continue;
            }

            match self.socket.read(&mut io.buffer) {
                Ok(0) => {
                    self.is_ended = true;
                    return Ok(());
                }
                Ok(bytes) => self.received.extend_from_slice(&io.buffer[..bytes]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }

        Ok(())
    }
}
