//! Hairpin connections: containers that connect to a port published on their own host.
//!
//! A container reaches a published port like any other host service, through a host socket. The server's worker therefore accepts
//! a connection that appears to come from the host itself. [`HairpinTable`] maps that socket back to the client container, so
//! that the server sees the client's real address ([`LocalClient::addresses_for`]).
//!
//! If the client is in the server's network, the server's replies would reach it directly. The client would reject them, because
//! it believes that it is connected to the host. The switch therefore redirects these replies to the NAT gateway
//! ([`HairpinTable::is_hairpinned_reply`]).

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockWriteGuard};

use vswitch_datapath::forward::EntryPoint;
use vswitch_datapath::frame::Frame;
use vswitch_datapath::frame::headers::{Headers, PROTOCOL_TCP};
use vswitch_datapath::gateway::clients::LocalClient;
use vswitch_datapath::tables::{Map, Set};
use vswitch_proto::id::Vni;
use vswitch_sys::lock;

use crate::Context;

/// The connections between local containers that go through published ports. All workers share this table.
#[derive(Debug, Default)]
pub(crate) struct HairpinTable {
    sockets: Mutex<Map<HairpinSocket, LocalClient>>,
    replies: RwLock<Set<HairpinFlow>>,
    /// Number of entries in `replies`. While it is zero, frames between containers are not inspected.
    reply_count: AtomicUsize,
    divert: Option<Divert>,
}

/// Callback that starts or stops diverting a server container's replies from the fast path to a worker. Its arguments are the
/// network, the server's address, the client's address, and whether to divert.
#[derive(Clone)]
pub struct Divert(pub Arc<Diversion>);

type Diversion = dyn Fn(Vni, SocketAddr, SocketAddr, bool) -> io::Result<()> + Send + Sync;

impl std::fmt::Debug for Divert {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Divert")
    }
}

/// Identifies a client's host socket, as seen by the service that it connects to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum HairpinSocket {
    /// A TCP socket, identified by its local address and the service's address.
    Tcp(SocketAddr, SocketAddr),
    /// A UDP socket, identified by its local port and IP version. One socket is used for all services.
    Udp { port: u16, is_ipv6: bool },
}

/// A connection whose replies would bypass the gateway and reach the client directly unless they are diverted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct HairpinFlow {
    vni: Vni,
    container: SocketAddr,
    client: SocketAddr,
}

/// A guard that removes its entry from the hairpin table when it is dropped.
#[derive(Debug)]
pub(crate) struct HairpinGuard {
    hairpins: Arc<HairpinTable>,
    entry: HairpinEntry,
}

#[derive(Debug)]
enum HairpinEntry {
    Socket(HairpinSocket, LocalClient),
    Replies(HairpinFlow),
}

/// Normalizes an address: removes the IPv6 scope and flow label, and converts an IPv4-mapped address to IPv4.
fn plain(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

impl HairpinTable {
    pub fn new(divert: Option<Divert>) -> HairpinTable {
        HairpinTable { divert, ..HairpinTable::default() }
    }

    fn sockets(&self) -> MutexGuard<'_, Map<HairpinSocket, LocalClient>> {
        lock(&self.sockets)
    }

    fn replies(&self) -> RwLockWriteGuard<'_, Set<HairpinFlow>> {
        self.replies.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn guard(self: &Arc<Self>, entry: HairpinEntry) -> Box<HairpinGuard> {
        Box::new(HairpinGuard { hairpins: Arc::clone(self), entry })
    }

    /// Calls `connect` to start a container's connection to a service on this host, and registers the new socket.
    pub fn connect(
        self: &Arc<Self>,
        client: LocalClient,
        to: SocketAddr,
        connect: impl FnOnce() -> io::Result<TcpStream>,
    ) -> io::Result<(TcpStream, Box<HairpinGuard>)> {
        // Hold the lock while connecting. The local port is known only afterward, and another worker that accepts the connection
        // first must wait for the entry.
        let mut sockets = self.sockets();
        let stream = connect()?;
        let socket = HairpinSocket::Tcp(plain(stream.local_addr()?), to);
        sockets.insert(socket, client);
        Ok((stream, self.guard(HairpinEntry::Socket(socket, client))))
    }

    /// Registers the host port from which a container sends UDP datagrams to services on this host.
    pub fn add_datagram_socket(self: &Arc<Self>, client: LocalClient, port: u16) -> Box<HairpinGuard> {
        let socket = HairpinSocket::Udp { port, is_ipv6: client.address.is_ipv6() };
        self.sockets().insert(socket, client);
        self.guard(HairpinEntry::Socket(socket, client))
    }

    /// Returns the local container behind a connection to a published TCP port, or `None` if the client is not a local container.
    /// `host` returns the address that the client connected to.
    pub fn client(
        &self,
        cx: &Context<'_>,
        client: SocketAddr,
        host: impl FnOnce() -> Option<SocketAddr>,
    ) -> Option<LocalClient> {
        if !cx.tables.outside.is_host(client.ip()) {
            return None;
        }
        let socket = HairpinSocket::Tcp(client, plain(host()?));
        self.sockets().get(&socket).copied()
    }

    /// Returns the local container that sent a UDP datagram, if any.
    pub fn sender(&self, cx: &Context<'_>, sender: SocketAddr) -> Option<LocalClient> {
        let sender = plain(sender);
        if !cx.tables.outside.is_host(sender.ip()) {
            return None;
        }
        self.sockets().get(&HairpinSocket::Udp { port: sender.port(), is_ipv6: sender.is_ipv6() }).copied()
    }

    /// Starts diverting the replies from the server `container` to `client` through the NAT gateway. Both are in the same
    /// network, so the replies would otherwise bypass the gateway. The diversion lasts until the returned guard is dropped.
    ///
    /// # Errors
    /// Fails if the replies cannot be diverted from the fast path.
    pub fn expect(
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

    /// Whether any frame could be a hairpinned reply. Unlike [`HairpinTable::is_hairpinned_reply`], this takes no lock.
    #[inline]
    pub fn expects_replies(&self) -> bool {
        self.reply_count.load(Ordering::Relaxed) > 0
    }

    /// Whether a frame between two containers is a reply in a hairpin connection, and so must go through the NAT gateway.
    #[cold]
    pub fn is_hairpinned_reply(&self, entry: &EntryPoint<'_>, frame: &Frame<'_>) -> bool {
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
    /// Whether this guard's hairpin table entry maps a host socket to a client container. The other kind of entry diverts a
    /// server's replies.
    pub fn is_of_socket(&self) -> bool {
        matches!(self.entry, HairpinEntry::Socket(..))
    }
}

impl Drop for HairpinGuard {
    fn drop(&mut self) {
        match &self.entry {
            HairpinEntry::Socket(socket, client) => {
                let mut sockets = self.hairpins.sockets();
                // The port may have been reassigned to another container in the meantime.
                if sockets.get(socket) == Some(client) {
                    sockets.remove(socket);
                }
            }
            HairpinEntry::Replies(flow) => {
                let mut replies = self.hairpins.replies();
                if replies.remove(flow)
                    && let Err(error) = self.hairpins.divert(flow, false)
                {
                    tracing::warn!(%error, "cannot return traffic between two containers to the fast path");
                }
                self.hairpins.reply_count.store(replies.len(), Ordering::Relaxed);
            }
        }
    }
}
