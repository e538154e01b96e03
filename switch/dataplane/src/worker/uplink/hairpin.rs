//! Containers of this host that use its published ports.
//!
//! A container reaches a published port as it reaches any service of the host: by a socket. So the worker of the server accepts a
//! connection of the host itself. [`HairpinTable`] has the container that this socket belongs to, and the server sees its
//! client's own address ([`LocalClient::addresses_for`]).
//!
//! A client in the server's network would get the answers directly, and refuse them: for its kernel, the connection is one with
//! the host. So the switch takes these packets for the uplink ([`HairpinTable::is_hairpinned_reply`]).

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockWriteGuard};

use vswitch_proto::id::Vni;

use super::TxContext;
use vswitch_datapath::forward::tables::{Map, Set};
use vswitch_datapath::forward::{Decision, EntryPoint};
use vswitch_datapath::frame::Frame;
use vswitch_datapath::frame::headers::{Headers, PROTOCOL_TCP};
use vswitch_datapath::gateway::clients::LocalClient;

/// Connections between containers of this host by published ports, shared by all workers.
#[derive(Debug, Default)]
pub(in super::super) struct HairpinTable {
    sockets: Mutex<Map<HairpinSocket, LocalClient>>,
    replies: RwLock<Set<HairpinFlow>>,
    /// Number of `replies`. Without any, frames between containers are not looked at.
    reply_count: AtomicUsize,
    divert: Option<Divert>,
}

/// Diverts the packets from a container to a client in its network to a worker, or ends that. The arguments are the network, the
/// addresses of container and client, and whether the packets are diverted.
#[derive(Clone)]
pub struct Divert(pub Arc<Diversion>);

type Diversion = dyn Fn(Vni, SocketAddr, SocketAddr, bool) -> io::Result<()> + Send + Sync;

impl std::fmt::Debug for Divert {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Divert")
    }
}

/// A socket of this host, as the service that it leads to sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum HairpinSocket {
    /// Its own address, and that of the service.
    Tcp(SocketAddr, SocketAddr),
    /// Its port, which is the same for all services of one IP version.
    Udp { port: u16, is_ipv6: bool },
}

/// A connection whose replies would reach the client directly, without the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct HairpinFlow {
    vni: Vni,
    container: SocketAddr,
    client: SocketAddr,
}

/// An entry of the table, which is removed when this is dropped.
#[derive(Debug)]
pub(super) struct HairpinGuard {
    hairpins: Arc<HairpinTable>,
    entry: HairpinEntry,
}

#[derive(Debug)]
enum HairpinEntry {
    Socket(HairpinSocket, LocalClient),
    Replies(HairpinFlow),
}

/// An address without IPv6 scope and flow label. A mapped IPv4 address becomes an IPv4 one.
fn plain(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

impl HairpinTable {
    pub(super) fn new(divert: Option<Divert>) -> HairpinTable {
        HairpinTable { divert, ..HairpinTable::default() }
    }

    fn sockets(&self) -> MutexGuard<'_, Map<HairpinSocket, LocalClient>> {
        self.sockets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn replies(&self) -> RwLockWriteGuard<'_, Set<HairpinFlow>> {
        self.replies.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn guard(self: &Arc<Self>, entry: HairpinEntry) -> Box<HairpinGuard> {
        Box::new(HairpinGuard { hairpins: Arc::clone(self), entry })
    }

    /// Begins to connect for a container to a service of this host, by calling `connect`.
    pub(super) fn connect(
        self: &Arc<Self>,
        client: LocalClient,
        to: SocketAddr,
        connect: impl FnOnce() -> io::Result<TcpStream>,
    ) -> io::Result<(TcpStream, Box<HairpinGuard>)> {
        // The port is only known afterwards, and another worker may accept the connection before. It has to wait for the entry.
        let mut sockets = self.sockets();
        let stream = connect()?;
        let socket = HairpinSocket::Tcp(plain(stream.local_addr()?), to);
        sockets.insert(socket, client);
        Ok((stream, self.guard(HairpinEntry::Socket(socket, client))))
    }

    /// Adds the port from which a container sends datagrams to services of this host.
    pub(super) fn add_datagram_socket(self: &Arc<Self>, client: LocalClient, port: u16) -> Box<HairpinGuard> {
        let socket = HairpinSocket::Udp { port, is_ipv6: client.address.is_ipv6() };
        self.sockets().insert(socket, client);
        self.guard(HairpinEntry::Socket(socket, client))
    }

    /// The container behind a client of a published TCP port. `host` returns the address that the client connects to.
    pub(super) fn client(
        &self,
        tx: &TxContext<'_>,
        client: SocketAddr,
        host: impl FnOnce() -> Option<SocketAddr>,
    ) -> Option<LocalClient> {
        if !tx.tables.outside.is_host(client.ip()) {
            return None;
        }
        let socket = HairpinSocket::Tcp(client, plain(host()?));
        self.sockets().get(&socket).copied()
    }

    /// The container behind the sender of a datagram.
    pub(super) fn sender(&self, tx: &TxContext<'_>, sender: SocketAddr) -> Option<LocalClient> {
        let sender = plain(sender);
        if !tx.tables.outside.is_host(sender.ip()) {
            return None;
        }
        self.sockets().get(&HairpinSocket::Udp { port: sender.port(), is_ipv6: sender.is_ipv6() }).copied()
    }

    /// Diverts the replies of a container to a client in its own network to the uplink.
    ///
    /// # Errors
    /// When the replies cannot be diverted from the fast path.
    pub(super) fn expect(
        self: &Arc<Self>,
        vni: Vni,
        container: SocketAddr,
        client: SocketAddr,
    ) -> io::Result<Box<HairpinGuard>> {
        let flow = HairpinFlow { vni, container, client };
        let mut replies = self.replies();
        if !replies.contains(&flow) {
            self.divert(&flow, true)?;
            replies.insert(flow);
        }
        self.reply_count.store(replies.len(), Ordering::Relaxed);
        Ok(self.guard(HairpinEntry::Replies(flow)))
    }

    fn divert(&self, flow: &HairpinFlow, is_diverted: bool) -> io::Result<()> {
        let Some(Divert(divert)) = &self.divert else { return Ok(()) };
        divert(flow.vni, flow.container, flow.client, is_diverted)
    }

    /// Whether a frame from one container to another is a reply in a connection that the uplink has between them.
    #[inline]
    pub(in super::super) fn is_hairpinned_reply(&self, decision: &Decision<'_>, frame: &Frame<'_>) -> bool {
        self.reply_count.load(Ordering::Relaxed) > 0
            && decision.entry.is_some_and(|entry| self.expects(&entry, frame))
    }

    #[cold]
    fn expects(&self, entry: &EntryPoint<'_>, frame: &Frame<'_>) -> bool {
        let flow = Headers::parse(frame.bytes()).and_then(|headers| {
            let is_segment = headers.protocol == PROTOCOL_TCP && !headers.is_fragment(frame.bytes());
            let ports =
                frame.bytes().get(headers.transport_at..)?.first_chunk::<4>().filter(|_| is_segment)?;
            let [source, destination] = headers.ends(frame.bytes());
            let port = |at: usize| u16::from_be_bytes([ports[at], ports[at + 1]]);
            let container = SocketAddr::new(source, port(0));
            let client = SocketAddr::new(destination, port(2));
            Some(HairpinFlow { vni: entry.vni, container, client })
        });
        let replies = self.replies.read().unwrap_or_else(PoisonError::into_inner);
        flow.is_some_and(|flow| replies.contains(&flow))
    }
}

impl HairpinGuard {
    /// Whether the entry is that of a client's socket.
    pub(super) fn is_of_socket(&self) -> bool {
        matches!(self.entry, HairpinEntry::Socket(..))
    }
}

impl Drop for HairpinGuard {
    fn drop(&mut self) {
        match &self.entry {
            HairpinEntry::Socket(socket, client) => {
                let mut sockets = self.hairpins.sockets();
                // The port may be another container's by now.
                if sockets.get(socket) == Some(client) {
                    sockets.remove(socket);
                }
            }
            HairpinEntry::Replies(flow) => {
                let mut replies = self.hairpins.replies();
                if replies.remove(flow)
                    && let Err(error) = self.hairpins.divert(flow, false)
                {
                    tracing::warn!(%error, "packets between two containers keep passing a worker");
                }
                self.hairpins.reply_count.store(replies.len(), Ordering::Relaxed);
            }
        }
    }
}
