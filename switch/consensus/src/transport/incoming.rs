//! Incoming connections from other nodes and from joining hosts.
#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustls::AlertDescription;
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufWriter};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use vswitch_proto::id::NodeId;
use vswitch_proto::peer::Message;
use vswitch_proto::stored::Leveled as _;
use vswitch_state::shared::Membership;

use super::duplicate_check::{OpenConnection, check_connecting};
use super::frame::{self, FrameError};
use super::liveness::{QUIET_TIMEOUT, watch_client};
use super::socket::Socket;
use super::tls::Credentials;
use super::wire::{
    ClientFrame, Denied, FRAME_BYTES_MAX, HELLO_BYTES_MAX, Hello, Introduction, JOIN_BYTES_MAX,
    NodeIntroduction, Refusal, Request, Response, ServerFrame, Verdict, decode, encode,
};
use super::{
    ALIVE_INTERVAL, CALLS_MAX, Caller, HANDSHAKE_TIMEOUT, HANDSHAKES_MAX, HANDSHAKES_PER_HOST_MAX, Handler,
    QUEUE_MAX, SILENCE_TIMEOUT, Transport,
};
use super::{nat, relay, tls};
use crate::group::Sender;
use crate::identity::{Identity, digest, node_of};
use crate::incarnations::Incarnation;
use crate::join_proof::Channel;
use crate::lock;

/// Delay after `accept` fails, for example because no file descriptors are available.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Delay before a join request is rejected, which slows down attempts to guess a token.
const JOIN_DELAY: Duration = Duration::from_millis(500);

pub(super) async fn run<S: Handler>(transport: Arc<Transport<S>>, listener: TcpListener) {
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                // This fails only if the connection is already closed.
                _ = stream.set_nodelay(true);
                accept(&transport, Box::new(stream), from);
            }
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracing::warn!("cannot accept connections from other nodes: {error}");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

pub(super) fn accept<S: Handler>(transport: &Arc<Transport<S>>, socket: Socket, from: SocketAddr) {
    match HandshakeSlot::take(&transport.handshakes, from.ip()) {
        Some(slot) => transport.spawn(connection(transport.clone(), socket, from, slot)),
        None => _ = transport.counters.refused.fetch_add(1, Ordering::Relaxed),
    }
}

/// For each host, the number of connections whose peer is not yet authenticated.
pub(super) type Handshakes = HashMap<IpAddr, usize>;

struct HandshakeSlot {
    handshakes: Arc<Mutex<Handshakes>>,
    host: IpAddr,
}

impl HandshakeSlot {
    fn take(handshakes: &Arc<Mutex<Handshakes>>, host: IpAddr) -> Option<HandshakeSlot> {
        let mut held = lock(handshakes);
        let of_host = held.get(&host).copied().unwrap_or(0);
        if held.values().sum::<usize>() >= HANDSHAKES_MAX || of_host >= HANDSHAKES_PER_HOST_MAX {
            return None;
        }
        held.insert(host, of_host + 1);
        Some(HandshakeSlot { handshakes: handshakes.clone(), host })
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        let mut held = lock(&self.handshakes);
        if let Some(of_host) = held.get_mut(&self.host) {
            *of_host -= 1;
            if *of_host == 0 {
                held.remove(&self.host);
            }
        }
    }
}

enum ConnectionFailure {
    Frame(FrameError),
    Malformed,
    Refused(String),
    /// The TLS handshake failed, and nothing suggests that the peer is a node. Port scanners cause this all day.
    Stray(std::io::Error),
}

impl ConnectionFailure {
    fn of_handshake(error: std::io::Error) -> ConnectionFailure {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(
                rustls::Error::InvalidCertificate(_)
                | rustls::Error::AlertReceived(AlertDescription::CertificateExpired),
            ) => ConnectionFailure::Refused(error.to_string()),
            _ => ConnectionFailure::Stray(error),
        }
    }
}

impl From<FrameError> for ConnectionFailure {
    fn from(error: FrameError) -> ConnectionFailure {
        ConnectionFailure::Frame(error)
    }
}

async fn connection<S: Handler>(
    transport: Arc<Transport<S>>,
    socket: Socket,
    from: SocketAddr,
    slot: HandshakeSlot,
) {
    // Subscribe before reading the credentials, so that no change is missed.
    let renewals = transport.renewals.subscribe();
    let introduced = timeout(HANDSHAKE_TIMEOUT, introduce(&transport, socket));

    let outcome = match introduced.await.unwrap_or(Err(ConnectionFailure::Frame(FrameError::Silent))) {
        Ok((stream, Identified { caller: Caller::Node(node), service: Some(service), .. }, _)) => {
            drop(slot);
            let served = match service {
                Service::Standby => nat::hold(&transport, node, (Box::new(stream), from), renewals).await,
                Service::Relay(to) => relay::serve(&transport, Box::new(stream), to, renewals).await,
            };
            served.map_err(ConnectionFailure::Frame)
        }
        Ok((stream, introduced, version)) => match introduced.caller {
            Caller::Node(node) => {
                drop(slot);
                let sender = Sender { node, has_key: introduced.has_key };
                let open = introduced
                    .incarnation
                    .map(|incarnation| OpenConnection::new(&transport, node, &incarnation));
                let peer = ConnectedNode { sender, source: from.ip().to_canonical(), open, version };
                node_connection(&transport, stream, peer, renewals).await
            }
            caller @ (Caller::Joiner(_) | Caller::Renewer { .. }) => {
                let outcome = single_call(&transport, stream, from, caller).await;
                drop(slot);
                outcome
            }
            Caller::Prober => {
                close(stream).await;
                Ok(())
            }
        },
        Err(failed) => Err(failed),
    };

    match outcome {
        Ok(()) => {}
        Err(ConnectionFailure::Frame(error)) => tracing::debug!(%from, "incoming connection closed: {error}"),
        Err(ConnectionFailure::Malformed) => {
            transport.counters.malformed.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(%from, "incoming connection closed: the peer sent a malformed message");
        }
        Err(ConnectionFailure::Refused(reason)) => {
            transport.counters.refused.fetch_add(1, Ordering::Relaxed);
            if transport.log_throttle.is_due(&format!("{} {reason}", from.ip())) {
                tracing::warn!(%from, "rejecting connections from a peer: {reason}");
            }
        }
        Err(ConnectionFailure::Stray(error)) => {
            transport.counters.refused.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(%from, "incoming connection closed: {error}");
            if transport.log_throttle.is_due("stray") {
                tracing::info!(%from, "rejected a connection that is not from a node (`vswitchctl cluster health` counts further ones): {error}");
            }
        }
    }
}

struct Identified {
    caller: Caller,
    /// Incarnation of the peer, which identifies its current run. It is `None` for a joining host.
    incarnation: Option<Incarnation>,
    /// Whether the peer has proved that it is a voter.
    has_key: bool,
    service: Option<Service>,
}

/// A service of a [relay], whose connection carries no requests of its own.
#[derive(Clone, Copy)]
enum Service {
    Standby,
    Relay(NodeId),
}

async fn introduce<S: Handler>(
    transport: &Arc<Transport<S>>,
    socket: Socket,
) -> Result<(TlsStream<Socket>, Identified, Hello), ConnectionFailure> {
    let credentials = transport.credentials();
    let refused = ConnectionFailure::of_handshake;
    let handshake = LazyConfigAcceptor::new(Acceptor::default(), socket).await.map_err(refused)?;
    let is_renewal =
        handshake.client_hello().alpn().is_some_and(|mut names| names.any(|name| name == tls::RENEWAL));
    let config = if is_renewal { &credentials.renewal_server } else { &credentials.server };
    let mut stream = handshake.into_stream(config.clone()).await.map_err(refused)?;

    let theirs = frame::read(&mut stream, HELLO_BYTES_MAX, HANDSHAKE_TIMEOUT).await?;
    let theirs = Hello::decode(&theirs).ok_or(ConnectionFailure::Malformed)?;
    let ours = Hello::own();
    frame::write(&mut stream, &ours.encode()).await?;
    frame::flush(&mut stream).await?;

    if !theirs.levels.overlap(ours.levels) {
        close(stream).await;
        return Err(ConnectionFailure::Refused(format!(
            "the peer runs {theirs}, but this node runs {ours}: upgrade the older node"
        )));
    }

    let introduction = frame::read(&mut stream, HELLO_BYTES_MAX, HANDSHAKE_TIMEOUT).await?;
    let introduction = decode(&introduction).ok_or(ConnectionFailure::Malformed)?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let certificate = chain.first();
    let node = certificate.and_then(|der| node_of(der, credentials.identity.cluster));
    let channel =
        tls::channel(stream.get_ref().1).map_err(|error| ConnectionFailure::Refused(error.to_string()))?;

    let level = transport.required_level();
    let judged = if !theirs.levels.include(level) {
        if let Some(node) = node
            && credentials.accepts(chain)
        {
            transport.handler.refused_version(node, &theirs);
        }
        Err(below_level(&theirs, level))
    } else if certificate.is_some() && !credentials.accepts(chain) {
        Err(distrust(&credentials, node))
    } else if is_renewal {
        let peer = node.zip(certificate.map(|der| digest(der)));
        judge_renewer(transport, &credentials.identity, peer, &introduction)
    } else {
        judge(transport, &credentials, node, channel, introduction).await
    };

    let verdict = match &judged {
        Ok(Identified { incarnation: Some(_), .. }) => Verdict::WelcomeBy(transport.incarnation),
        Ok(_) => Verdict::Welcome,
        Err(refusal) => Verdict::Refused(refusal.clone()),
    };
    frame::write(&mut stream, &encode(&verdict)).await?;
    frame::flush(&mut stream).await?;

    match judged {
        Ok(introduced) => Ok((stream, introduced, theirs)),
        Err(refusal) => {
            close(stream).await;
            Err(match refusal {
                Refusal::Busy => FrameError::Closed.into(),
                refusal => ConnectionFailure::Refused(refusal.to_string()),
            })
        }
    }
}

/// Returns the rejection for a peer whose certificate comes from a previous CA, and is not recorded for its `node`.
fn distrust(credentials: &Credentials, node: Option<NodeId>) -> Refusal {
    match node {
        Some(node) if credentials.state.membership(node) == Membership::Removed => Refusal::Removed(node),
        _ => Refusal::Distrusted,
    }
}

/// Identifies the peer by its certificate, and decides whether to accept its introduction.
async fn judge<S: Handler>(
    transport: &Arc<Transport<S>>,
    credentials: &Credentials,
    node: Option<NodeId>,
    channel: Channel,
    introduction: Introduction,
) -> Result<Identified, Refusal> {
    let (card, service) = match introduction {
        Introduction::Node(card) => (card, None),
        Introduction::Standby(card) => (card, Some(Service::Standby)),
        Introduction::Relay { from, to } => (from, Some(Service::Relay(to))),
        Introduction::Joiner => {
            return Ok(Identified {
                caller: Caller::Joiner(channel),
                incarnation: None,
                has_key: false,
                service: None,
            });
        }
        Introduction::Probe => {
            lock(&transport.probed_by).insert(node.ok_or(Refusal::NoCertificate)?, Instant::now());
            return Ok(Identified {
                caller: Caller::Prober,
                incarnation: Some(transport.incarnation),
                has_key: false,
                service: None,
            });
        }
    };

    let NodeIntroduction { cluster, recoveries, address, incarnation, proof, .. } = *card;
    let node = node.ok_or(Refusal::NoCertificate)?;
    let identity = &credentials.identity;
    if cluster != identity.cluster {
        return Err(Refusal::OtherCluster { ours: identity.cluster, theirs: cluster });
    }
    if recoveries != identity.recoveries {
        return Err(Refusal::Superseded);
    }
    transport.handler.check_node(node)?;

    // The node may have restarted or moved, so that its other connections are dead.
    let liveness = transport.liveness(node);
    liveness.check();
    if let Err(refusal) = check_connecting(transport, node, incarnation, address).await {
        transport.handler.refused_duplicate(node, address, &refusal);
        return Err(refusal);
    }

    transport.book().announce(node, address);
    liveness.hurry();
    let has_key = credentials.is_voter(node, &proof);
    Ok(Identified { caller: Caller::Node(node), incarnation: Some(incarnation), has_key, service })
}

/// Decides whether to accept a renewal connection. `peer` is the node in the client's certificate, and the certificate's digest.
/// The certificate may have expired, so nothing that the peer says about itself is recorded.
fn judge_renewer<S: Handler>(
    transport: &Transport<S>,
    identity: &Identity,
    peer: Option<(NodeId, [u8; 32])>,
    introduction: &Introduction,
) -> Result<Identified, Refusal> {
    let (Some((node, certificate)), Introduction::Node(card)) = (peer, introduction) else {
        return Err(Refusal::NoCertificate);
    };
    if card.recoveries != identity.recoveries {
        return Err(Refusal::Superseded);
    }
    transport.handler.check_node(node)?;
    Ok(Identified {
        caller: Caller::Renewer { node, certificate },
        incarnation: None,
        has_key: false,
        service: None,
    })
}

/// Closes a connection gracefully, so that all written data is delivered.
async fn close(mut stream: TlsStream<Socket>) {
    _ = timeout(SILENCE_TIMEOUT, stream.shutdown()).await;
}

/// Answers the one request that a peer without a valid certificate may send.
async fn single_call<S: Handler>(
    transport: &Transport<S>,
    mut stream: TlsStream<Socket>,
    from: SocketAddr,
    caller: Caller,
) -> Result<(), ConnectionFailure> {
    let request = frame::read(&mut stream, JOIN_BYTES_MAX, HANDSHAKE_TIMEOUT);
    let bytes = timeout(2 * HANDSHAKE_TIMEOUT, request).await.map_err(|_| FrameError::Stalled)??;
    let Some(ClientFrame::Call { id, request }) = decode(&bytes) else {
        return Err(ConnectionFailure::Malformed);
    };

    let response = match (caller, &request) {
        (Caller::Joiner(_), Request::ProveJoin { .. }) | (Caller::Renewer { .. }, Request::Renew { .. }) => {
            transport.handler.answer(caller, request).await
        }
        _ => Response::Denied(Denied::NoCertificate),
    };

    if let Response::Denied(denied) = &response {
        match caller {
            // A rejected node repeats its request for as long as it runs.
            Caller::Renewer { .. } => tracing::debug!(%from, "rejected a certificate renewal: {denied}"),
            _ if transport.log_throttle.is_due(&format!("{} {denied}", from.ip())) => {
                tracing::warn!(%from, "rejected a join request: {denied}");
            }
            _ => {}
        }
        sleep(JOIN_DELAY).await;
    }

    frame::write(&mut stream, &encode(&ServerFrame::Answer { id, response })).await?;
    frame::flush(&mut stream).await?;
    close(stream).await;
    Ok(())
}

struct ConnectedNode<S: Handler> {
    sender: Sender,
    source: IpAddr,
    open: Option<OpenConnection<S>>,
    /// Version and supported protocol levels of the peer.
    version: Hello,
}

impl<S: Handler> ConnectedNode<S> {
    /// Returns the reason to reject further frames from the peer, if there is one.
    fn refusal(&self, transport: &Transport<S>) -> Option<Refusal> {
        let node = self.sender.node;
        if let Err(refusal) = transport.handler.check_node(node) {
            return Some(refusal);
        }
        let level = transport.required_level();
        if !self.version.levels.include(level) {
            return Some(below_level(&self.version, level));
        }
        let is_past = self.open.as_ref().is_some_and(|open| !open.is_current());
        let at = transport.address(node).unwrap_or(transport.advertised());
        is_past.then_some(Refusal::Duplicate { node, at })
    }
}

/// Builds the rejection for a peer that does not support the cluster's protocol level.
fn below_level(theirs: &Hello, level: u8) -> Refusal {
    Refusal::Level { theirs: theirs.to_string(), ours: crate::version().into(), level }
}

async fn node_connection<S: Handler>(
    transport: &Arc<Transport<S>>,
    stream: TlsStream<Socket>,
    peer: ConnectedNode<S>,
    mut renewals: watch::Receiver<()>,
) -> Result<(), ConnectionFailure> {
    let (reader, writer) = tokio::io::split(stream);
    let (sender, answers) = mpsc::channel(QUEUE_MAX);
    let liveness = transport.liveness(peer.sender.node);
    let heard_at = Mutex::new(Instant::now());
    let ask_for_ping = || _ = sender.try_send(ServerFrame::Alive);

    tokio::select! {
        biased;
        // Close the connection, so that the peer reconnects with its current certificate. This comes first, because the peer may
        // not be trusted anymore, and must then get no further answer, such as that of a key exchange.
        _ = renewals.changed() => Ok(()),
        outcome = write(writer, answers) => outcome,
        outcome = read(transport, reader, peer, &sender, &heard_at) => outcome,
        () = watch_client(&liveness, &heard_at, ask_for_ping) => Err(FrameError::Silent.into()),
    }
}

async fn read<S: Handler>(
    transport: &Arc<Transport<S>>,
    mut reader: impl AsyncRead + Unpin,
    peer: ConnectedNode<S>,
    answers: &mpsc::Sender<ServerFrame>,
    heard_at: &Mutex<Instant>,
) -> Result<(), ConnectionFailure> {
    let calls = Arc::new(Semaphore::new(CALLS_MAX));
    let node = peer.sender.node;
    let levels = peer.version.levels;
    let liveness = transport.liveness(node);
    let mut replied_at = Instant::now();

    // A ping may be queued behind much data, so the data itself gets a keepalive every second.
    let mut heard = |is_ping: bool| {
        *lock(heard_at) = Instant::now();
        if is_ping || replied_at.elapsed() >= ALIVE_INTERVAL {
            _ = answers.try_send(if is_ping { ServerFrame::Pong } else { ServerFrame::Alive });
            replied_at = Instant::now();
        }
    };

    loop {
        let bytes =
            frame::read_with_progress(&mut reader, FRAME_BYTES_MAX, QUIET_TIMEOUT, || heard(false)).await?;
        if let Some(refusal) = peer.refusal(transport) {
            _ = answers.send(ServerFrame::Refused(refusal)).await;
            // The writer closes the connection after sending the rejection.
            return std::future::pending().await;
        }

        transport.counters.received.fetch_add(1, Ordering::Relaxed);
        lock(&transport.last_frames).insert(node, (peer.source, Instant::now()));
        liveness.note_heard();

        let frame = decode(&bytes).ok_or(ConnectionFailure::Malformed)?;
        heard(matches!(frame, ClientFrame::Alive));
        match frame {
            ClientFrame::Alive => {}
            ClientFrame::Group(bytes) => {
                let message = Message::decode(&bytes).map_err(|_| ConnectionFailure::Malformed)?;
                transport.handler.receive(peer.sender, message);
            }
            ClientFrame::Call { id, request } => match calls.clone().try_acquire_owned() {
                Ok(permit) => {
                    let handler = transport.handler.clone();
                    let answers = answers.clone();
                    transport.spawn(async move {
                        let response = handler.answer(Caller::Node(node), request).await;
                        // The peer would close the connection on a response that it cannot decode.
                        let is_read = levels.include(response.level());
                        let response = if is_read { response } else { Response::Busy };
                        // The connection may already be closed.
                        _ = answers.send(ServerFrame::Answer { id, response }).await;
                        drop(permit);
                    });
                }
                Err(_) => {
                    let busy = ServerFrame::Answer { id, response: Response::Busy };
                    answers.send(busy).await.map_err(|_| FrameError::Closed)?;
                }
            },
        }
    }
}

async fn write(
    writer: impl AsyncWrite + Unpin,
    mut answers: mpsc::Receiver<ServerFrame>,
) -> Result<(), ConnectionFailure> {
    let mut writer = BufWriter::new(writer);
    while let Some(first) = answers.recv().await {
        // All queued frames are flushed together.
        let mut next = Some(first);
        while let Some(up) = next {
            frame::write(&mut writer, &encode(&up)).await?;
            if let ServerFrame::Refused(refusal) = up {
                frame::flush(&mut writer).await?;
                _ = timeout(SILENCE_TIMEOUT, writer.shutdown()).await;
                return Err(ConnectionFailure::Refused(refusal.to_string()));
            }
            next = answers.try_recv().ok();
        }
        frame::flush(&mut writer).await?;
    }
    Ok(())
}
