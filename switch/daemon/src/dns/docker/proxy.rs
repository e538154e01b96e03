//! A DNS proxy in front of a container engine's resolver, inside one container's network namespace. It answers the queries that
//! vswitch can answer, and passes all others to the engine's resolver.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{fs, io};

use nix::sys::prctl;
use nix::sys::socket::{setsockopt, sockopt};
use nix::unistd::{Uid, setfsuid};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::shared::blocking;
use vswitch_datapath::gateway::dns::{self, Query, Question, Transport};
use vswitch_netlink::Redirect;
use vswitch_sys::netns::{NetNs, NetNsId};
use vswitch_sys::task;

const DOCKER_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// The address of our listening sockets. Port 53 stays free for a DNS server in the container.
const LOCAL: SocketAddrV4 = SocketAddrV4::new(DOCKER_RESOLVER, 0);
/// The search domain of Podman's bridges, as it appears in a query.
const PODMAN_DOMAIN: &[u8] = b"\x03dns\x06podman\0";
const NXDOMAIN: u8 = 3;
/// The type, class, TTL and length of the A records that Docker's resolver has for containers.
const DOCKER_RECORD: &[u8] = b"\0\x01\0\x01\0\0\x02\x58\0\x04";
/// Time allowed for Docker's resolver to find a container. It takes longer only if it asks an upstream server.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(400);

/// Maximum number of UDP queries that wait for the engine's resolver. Docker has the same limit. Beyond it, the oldest is forgotten.
const PENDING_MAX: usize = 1024;
/// Maximum number of TCP connections that are served at once. Further connections wait.
const CONNECTIONS_MAX: usize = 32;
/// Time allowed for the next query on a TCP connection and its response.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause after a socket error, such as a lack of file descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// Returns vswitch's response to a query, or `None` if the query is for the engine's resolver.
pub type Resolve = Arc<dyn Fn(Query<'_>) -> Resolving<'_> + Send + Sync>;
type Resolving<'a> = Pin<Box<dyn Future<Output = Option<Response>> + Send + 'a>>;

pub struct Response {
    pub message: Vec<u8>,
    /// The addresses of the name, if it may mean another container to Docker, because of a link or a priority that is not known yet.
    pub unconfirmed: Option<Vec<IpAddr>>,
}

/// The DNS servers of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Servers {
    /// The servers whose queries go to the proxy instead.
    pub redirected: Vec<Ipv4Addr>,
    /// The engine's resolver.
    pub engine: Ipv4Addr,
    /// The server for names that the engine's resolver denies.
    pub fallback: Option<Ipv4Addr>,
}

impl Servers {
    pub fn of_docker() -> Servers {
        Servers { redirected: vec![DOCKER_RESOLVER], engine: DOCKER_RESOLVER, fallback: None }
    }

    /// Returns the server to ask next, if this response of the engine's resolver is not final.
    fn after(&self, response: &[u8]) -> Option<Ipv4Addr> {
        let is_denied = response.get(3).is_some_and(|flags| flags & 0xf == NXDOMAIN);
        self.fallback
            .filter(|_| is_denied && !response.windows(PODMAN_DOMAIN.len()).any(|part| part == PODMAN_DOMAIN))
    }
}

/// A running proxy. It keeps the namespace alive until it is dropped.
pub struct Proxy {
    pub namespace: NetNsId,
    running: Option<(Redirect, JoinSet<()>)>,
}

impl Proxy {
    /// Starts a proxy. Blocks briefly, and must be called inside the Tokio runtime.
    pub fn start(namespace: &NetNs, servers: Servers, resolve: Resolve) -> io::Result<Proxy> {
        let (redirect, udp, tcp, namespace) = namespace.run(|| {
            let udp = bind_udp(LOCAL)?;
            let tcp = std::net::TcpListener::bind(LOCAL)?;
            tcp.set_nonblocking(true)?;

            let [to_udp, to_tcp] =
                [udp.local_addr()?, tcp.local_addr()?].map(|at| SocketAddrV4::new(*LOCAL.ip(), at.port()));
            let redirect = Redirect::new(&servers.redirected, dns::PORT, to_udp, to_tcp)?;
            // The caller's handle would keep Docker's mount of the namespace busy.
            io::Result::Ok((redirect, udp, tcp, NetNs::current().map_err(io::Error::other)?))
        })??;

        let server = Server { namespace: Arc::new(namespace), servers, resolve };
        let mut tasks = JoinSet::new();
        tasks.spawn(task::boxed(server.clone().serve_udp(UdpSocket::from_std(udp)?)));
        tasks.spawn(task::boxed(server.clone().serve_tcp(TcpListener::from_std(tcp)?)));
        Ok(Proxy { namespace: server.namespace.id(), running: Some((redirect, tasks)) })
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // Ending a redirection blocks, and many containers may stop at once. If no thread can start, it ends here.
        let running = self.running.take();
        _ = std::thread::Builder::new().spawn(move || drop(running));
    }
}

#[derive(Clone)]
struct Server {
    namespace: Arc<NetNs>,
    servers: Servers,
    resolve: Resolve,
}

/// A UDP query that waits for a server's response.
struct Pending {
    /// The ID that the server sees. It is random, because the engine passes it on to upstream servers.
    id: [u8; 2],
    client: SocketAddr,
    query: Vec<u8>,
}

impl Server {
    /// Opens a socket whose queries are not redirected. It belongs to the user of the `client` with this protocol and port, if one is given.
    async fn open<T: AsFd + Send + 'static>(
        &self,
        client: Option<(&'static str, u16)>,
        open: fn(SocketAddrV4) -> io::Result<T>,
    ) -> io::Result<T> {
        let namespace = Arc::clone(&self.namespace);
        let source = if self.servers.engine.is_loopback() {
            LOCAL
        } else {
            SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0)
        };

        let open = move || {
            if let Some((protocol, port)) = client {
                act_as_owner(protocol, port);
            }
            open(source)
        };

        let socket = blocking(move || namespace.run(open)?).await?;
        setsockopt(&socket, sockopt::Ipv4Ttl, &Redirect::EXEMPT_TTL.into())?;
        Ok(socket)
    }

    async fn open_udp(&self, client_port: Option<u16>) -> io::Result<UdpSocket> {
        let socket = UdpSocket::from_std(self.open(client_port.map(|port| ("udp", port)), bind_udp).await?)?;
        // Only a connected socket learns that the server is down.
        if self.servers.fallback.is_none() {
            socket.connect((self.servers.engine, dns::PORT)).await?;
        }
        Ok(socket)
    }

    /// Returns vswitch's response to a query, or `None` if the query is for the engine's resolver.
    async fn answer(&self, query: Query<'_>) -> Option<Vec<u8>> {
        let Response { message, unconfirmed } = (self.resolve)(query).await?;
        let Some(ours) = unconfirmed else { return Some(message) };
        // Ask for A records whatever the client wants, so that both IP versions lead to the same container.
        let name = query.message.get(dns::HEADER_BYTES..)?.split_inclusive(|byte| *byte == 0).next()?;
        let probe = [&query.message[..2], b"\x01\0\0\x01\0\0\0\0\0\0", name, b"\0\x01\0\x01"].concat();
        let asked = timeout(CONFIRMATION_TIMEOUT, self.ask(self.servers.engine, query, &probe));
        let response = asked.await.ok().and_then(Result::ok).unwrap_or_default();
        let mut theirs = response.windows(DOCKER_RECORD.len() + 4).filter_map(|record| {
            <[u8; 4]>::try_from(record.strip_prefix(DOCKER_RECORD)?).ok().map(IpAddr::from)
        });
        theirs.all(|address| ours.contains(&address)).then_some(message)
    }

    async fn serve_udp(self, socket: UdpSocket) {
        loop {
            // This fails while dockerd is down. Its resolver returns on another port, which only a new socket reaches.
            let mut pending = VecDeque::new();
            _ = self.relay_udp(&socket, &mut pending).await;
            if pending.is_empty() {
                sleep(ERROR_PAUSE).await;
            }
            for Pending { client, query, .. } in pending {
                if let Some((question, asker)) = Question::parse(&query) {
                    let failure = asker.address(&question, question.failure(), Transport::Udp);
                    _ = socket.send_to(&failure, client).await;
                }
            }
        }
    }

    /// Serves UDP queries until the socket to the engine's resolver fails.
    async fn relay_udp(&self, socket: &UdpSocket, pending: &mut VecDeque<Pending>) -> io::Result<()> {
        let mut upstream = self.open_udp(None).await?;
        let engine = SocketAddr::from((self.servers.engine, dns::PORT));
        let fallback = self.servers.fallback.map(|ip| SocketAddr::from((ip, dns::PORT)));
        let mut query = [0; dns::EDNS_BYTES_MAX];
        let mut response = vec![0; u16::MAX.into()];

        loop {
            tokio::select! {
                // Responses come first, because those of all clients share one socket buffer.
                biased;
                received = upstream.recv_from(&mut response) => {
                    let (length, server) = received?;
                    let response = &mut response[..length];
                    let index = pending.iter().position(|query| response.starts_with(&query.id));
                    let Some(index) = index.filter(|_| server == engine || Some(server) == fallback) else { continue };

                    if let Some(next) = self.servers.after(response).filter(|_| server == engine) {
                        let Pending { id, query, .. } = &pending[index];
                        upstream.send_to(&[id, &query[2..]].concat(), (next, dns::PORT)).await?;
                    } else if let Some(answered) = pending.remove(index) {
                        response[..2].copy_from_slice(&answered.query[..2]);
                        _ = socket.send_to(response, answered.client).await;
                    }
                }
                received = socket.recv_from(&mut query) => {
                    let (length, client) = received?;
                    // The proxy's own query returns to it if the container's firewall has changed the TTL.
                    if client.port() == upstream.local_addr()?.port() {
                        continue;
                    }

                    let message = &query[..length];
                    let query = Query { transport: Transport::Udp, source_port: client.port(), message };
                    if let Some(response) = self.answer(query).await {
                        _ = socket.send_to(&response, client).await;
                    } else if let [_, _, after_id @ ..] = message {
                        let message = [&add_pending(pending, client, message), after_id].concat();
                        match upstream.send_to(&message, engine).await {
                            // The container's firewall may allow only certain users.
                            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                                upstream = self.open_udp(Some(client.port())).await?;
                                upstream.send_to(&message, engine).await?
                            }
                            sent => sent?,
                        };
                    }
                }
            }
        }
    }

    async fn serve_tcp(self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            if connections.len() >= CONNECTIONS_MAX {
                connections.join_next().await;
            }

            let Ok((mut client, _)) = listener.accept().await else {
                sleep(ERROR_PAUSE).await;
                continue;
            };

            _ = client.set_nodelay(true);
            let server = self.clone();
            connections.spawn(task::boxed(async move {
                while let Ok(Ok(())) = timeout(EXCHANGE_TIMEOUT, server.exchange(&mut client)).await {}
            }));
        }
    }

    /// Serves the next query of a TCP connection.
    async fn exchange(&self, client: &mut TcpStream) -> io::Result<()> {
        let message = &read_message(client).await?;
        let source_port = client.peer_addr()?.port();
        let query = Query { transport: Transport::Tcp, source_port, message };
        if let Some(response) = self.answer(query).await {
            return write_message(client, &response).await;
        }
        let mut response = self.ask(self.servers.engine, query, message).await?;
        if let Some(next) = self.servers.after(&response) {
            response = self.ask(next, query, message).await?;
        }
        write_message(client, &response).await
    }

    /// Sends `message` to a server over TCP, on behalf of the client that sent `query`.
    async fn ask(&self, server: Ipv4Addr, query: Query<'_>, message: &[u8]) -> io::Result<Vec<u8>> {
        let protocol = if query.transport == Transport::Tcp { "tcp" } else { "udp" };
        let socket = self.open(Some((protocol, query.source_port)), bind_tcp).await?;
        let mut server = socket.connect((server, dns::PORT).into()).await?;
        write_message(&mut server, message).await?;
        read_message(&mut server).await
    }
}

/// Makes the sockets that this temporary thread opens belong to the user who has this local port. A firewall that allowed that user's
/// query then also allows us to pass it on.
fn act_as_owner(protocol: &str, port: u16) {
    static IS_DUMPABLE: LazyLock<bool> = LazyLock::new(|| prctl::get_dumpable() == Ok(true));

    let port = format!(":{port:04X}");
    let owner = ["", "6"].into_iter().find_map(|family| {
        let sockets = fs::read_to_string(format!("/proc/thread-self/net/{protocol}{family}")).ok()?;
        let mut rows = sockets.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        // A closed connection has no inode, and no owner.
        rows.find_map(|row| match row[..] {
            [_, local, _, _, _, _, _, uid, _, inode, ..] if local.ends_with(&port) && inode != "0" => {
                uid.parse().ok()
            }
            _ => None,
        })
    });

    if let Some(uid) = owner {
        // The change of user clears this flag for the whole process.
        let is_dumpable = *IS_DUMPABLE;
        setfsuid(Uid::from_raw(uid));
        _ = prctl::set_dumpable(is_dumpable);
    }
}

/// Records a query that is passed to the engine's resolver, and returns its new ID.
fn add_pending(pending: &mut VecDeque<Pending>, client: SocketAddr, query: &[u8]) -> [u8; 2] {
    if pending.len() >= PENDING_MAX {
        pending.pop_front();
    }
    let is_free = |id: &[u8; 2]| pending.iter().all(|query| query.id != *id);
    let id = std::iter::repeat_with(rand::random).find(is_free).expect("most IDs are free");
    pending.push_back(Pending { id, client, query: query.into() });
    id
}

fn bind_udp(at: SocketAddrV4) -> io::Result<std::net::UdpSocket> {
    let socket = std::net::UdpSocket::bind(at)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

fn bind_tcp(at: SocketAddrV4) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(at.into()).map(|()| socket)
}

async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(message.len() as u16).to_be_bytes(), message].concat()).await
}
