//! Connections through a third node, for two nodes that cannot connect directly.
//!
//! The caller asks a [relay](vswitch_state::Shared::relays) to join its connection with one to the other node. The two ends run the
//! usual TLS handshake inside that stream, so only a relay that holds the CA key could read or alter it.
//!
//! If one of the two is behind NAT, all their traffic may be relayed. Two other nodes relay only key exchanges, which is enough for
//! encrypted networks, and the check of whether a silent peer is running. Raft and the diagnostic commands then still see the fault, which
//! also stops unencrypted networks.
#![forbid(unsafe_code)]

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::seq::SliceRandom as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use vswitch_proto::id::NodeId;
use vswitch_proto::peer::VOTERS_MAX;

use super::backoff::Outage;
use super::dial::{self, Link, LinkError};
use super::duplicate_check::check_answering;
use super::frame::{self, FrameError};
use super::liveness::{IDLE_PING_INTERVAL, QUIET_TIMEOUT};
use super::socket::{self, Socket};
use super::wire::{Introduction, Request, Response};
use super::{HANDSHAKE_TIMEOUT, HANDSHAKES_PER_HOST_MAX, Handler, SILENCE_TIMEOUT, Transport, locate, nat};
use crate::lock;

/// Time on a LAN for which one way to a node is tried before the next one is tried too.
const HEAD_START: Duration = Duration::from_millis(300);
/// Longest pause after no relay has reached a node.
const PAUSE_MAX: Duration = Duration::from_secs(40);
/// Interval at which a relayed connection checks whether it is still needed.
const DIRECT_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which a call waits for its relayed connection. A slower connection is kept for the next call.
const CALL_WAIT: Duration = Duration::from_millis(1500);
/// Upper limit of the time for which a node keeps a connection whose peer has not authenticated.
const UNAUTHENTICATED_MAX: Duration = Duration::from_secs(20);

/// The state of relaying to one node.
pub(super) struct Relayed {
    pub(super) outage: Mutex<Outage>,
    unused: Mutex<Option<Unused>>,
    /// The node counts unauthenticated connections by their source, so new streams must leave room for the relay's own connections.
    new_streams: Semaphore,
}

/// A relayed connection that waits for its call.
struct Unused {
    link: Link,
    opened_at: Instant,
    renewals: watch::Receiver<()>,
}

impl Unused {
    /// Whether the node may have closed the connection, or may not be trusted anymore.
    fn is_stale(&self) -> bool {
        self.opened_at.elapsed() > IDLE_PING_INTERVAL || self.renewals.has_changed().unwrap_or(true)
    }
}

impl Default for Relayed {
    fn default() -> Relayed {
        let new_streams = Semaphore::new(HANDSHAKES_PER_HOST_MAX * 3 / 4);
        Relayed { outage: Mutex::default(), unused: Mutex::default(), new_streams }
    }
}

/// Connects through a relay if `direct` fails, or if it is slow and not expected to succeed.
pub(super) async fn unless_direct<S: Handler>(
    transport: &Arc<Transport<S>>,
    node: NodeId,
    is_expected: bool,
    direct: impl Future<Output = Result<Link, LinkError>>,
) -> Result<Link, LinkError> {
    let mut direct = Box::pin(direct);
    let head_start = if is_expected { HANDSHAKE_TIMEOUT } else { HEAD_START };
    match timeout(head_start, &mut direct).await {
        Ok(reached @ (Ok(_) | Err(LinkError::Refused { .. } | LinkError::Distrusted(_)))) => reached,
        Ok(Err(error)) => connect(transport, node).await.ok_or(error),
        Err(_) => first_success(direct, connect(transport, node)).await,
    }
}

/// Returns the first result that is a success, or else the error of `main`.
pub(super) async fn first_success<T, E>(
    main: impl Future<Output = Result<T, E>>,
    fallback: impl Future<Output = Option<T>>,
) -> Result<T, E> {
    let mut main = pin!(main);
    let mut fallback = pin!(fallback);
    tokio::select! {
        biased;
        done = &mut main => match done {
            Err(error) => fallback.await.ok_or(error),
            success => success,
        },
        done = &mut fallback => match done {
            Some(value) => Ok(value),
            None => main.await,
        },
    }
}

/// Sends one request through a relay.
pub(super) async fn call<S: Handler>(
    transport: &Arc<Transport<S>>,
    node: NodeId,
    request: Request,
) -> Option<Response> {
    let liveness = transport.liveness(node);
    if lock(&liveness.relay.unused).as_ref().is_none_or(Unused::is_stale) {
        let (done, ended) = oneshot::channel::<()>();
        let connecting = transport.clone();
        transport.spawn(async move {
            let renewals = connecting.renewals.subscribe();
            if let Some(link) = connect(&connecting, node).await {
                *lock(&connecting.liveness(node).relay.unused) =
                    Some(Unused { link, opened_at: Instant::now(), renewals });
            }
            drop(done);
        });
        _ = timeout(CALL_WAIT, ended).await;
    }

    let Unused { mut link, mut renewals, .. } =
        lock(&liveness.relay.unused).take().filter(|unused| !unused.is_stale())?;
    check_answering(transport, node, link.incarnation, link.address).ok()?;

    tokio::select! {
        biased;
        _ = renewals.changed() => None,
        response = dial::call_once(&mut link.stream, link.address, request) => response.ok(),
    }
}

/// Returns when a connection to `node` should be replaced, because it is relayed and a direct one would work.
pub(super) async fn wait_until_needless<S: Handler>(
    transport: &Transport<S>,
    node: NodeId,
    is_relayed: bool,
) {
    if !is_relayed {
        return std::future::pending().await;
    }
    sleep(DIRECT_CHECK_INTERVAL).await;
    while !nat::has_standby(transport, node) {
        sleep(DIRECT_CHECK_INTERVAL).await;
    }
}

/// Connects through a designated relay, unless that has failed a moment ago. The node is usually down then.
async fn connect<S: Handler>(transport: &Arc<Transport<S>>, node: NodeId) -> Option<Link> {
    let liveness = transport.liveness(node);
    if transport.book().designated_relays.is_none() || lock(&liveness.relay.outage).is_pausing(&liveness) {
        return None;
    }
    lock(&liveness.relay.outage).extend(PAUSE_MAX);
    let link = Box::pin(handshake(transport, node, open(transport, node).await.ok()?)).await.ok()?;
    std::mem::take(&mut *lock(&liveness.relay.outage));
    Some(Link { is_relayed: true, ..link })
}

/// Authenticates `node` at the other end of a byte stream.
pub(super) async fn handshake<S: Handler>(
    transport: &Transport<S>,
    node: NodeId,
    (socket, address): (Socket, SocketAddr),
) -> Result<Link, LinkError> {
    let introduction = Introduction::Node(Box::new(transport.introduction()));
    dial::connect_through(Some(socket), address, node, &transport.credentials(), introduction).await
}

/// Opens a byte stream to a node through the first relay that reaches it, and returns it with the relay's address.
pub(super) async fn open<S: Handler>(
    transport: &Arc<Transport<S>>,
    node: NodeId,
) -> Result<(Socket, SocketAddr), LinkError> {
    let mut relays = nat::answering_relays(transport);
    if !transport.is_behind_nat() {
        let all = transport.book().relays();
        relays = all.into_iter().filter_map(|relay| Some((relay, transport.address(relay)?))).collect();
    }
    relays.retain(|(relay, _)| *relay != node);
    relays.shuffle(&mut rand::rng());

    let mut attempts = JoinSet::new();
    let mut delay = Duration::ZERO;
    for (relay, address) in relays.into_iter().take(VOTERS_MAX) {
        let credentials = transport.credentials();
        let introduction = Introduction::Relay { from: Box::new(transport.introduction()), to: node };
        attempts.spawn(async move {
            sleep(delay).await;
            let mut stream: Socket =
                Box::new(dial::connect_to_node(address, relay, &credentials, introduction).await?.stream);
            frame::read(&mut stream, 1, SILENCE_TIMEOUT).await.map_err(|_| LinkError::BehindNat)?;
            Ok((stream, address))
        });
        delay += HEAD_START + transport.patience(relay);
    }

    let mut outcome = Err(LinkError::NoRelay);
    while outcome.is_err()
        && let Some(attempt) = attempts.join_next().await
    {
        // The verdict of a relay that has answered says more than the silence of another.
        match attempt {
            Ok(Err(_)) if matches!(outcome, Err(LinkError::BehindNat)) => {}
            Ok(attempt) => outcome = attempt,
            Err(_) => {}
        }
    }
    outcome
}

impl<S: Handler> Transport<S> {
    /// Asks the relays to connect to this node. Returns whether they answer, but none can.
    pub(crate) async fn is_unreachable_for_relays(self: &Arc<Self>) -> bool {
        let credentials = self.credentials();
        let own = credentials.identity.node;
        match open(self, own).await {
            Ok((socket, address)) => {
                // Without a handshake, this node would log its own connection as a stray one.
                _ = dial::connect_through(Some(socket), address, own, &credentials, Introduction::Probe)
                    .await;
                false
            }
            Err(error) => matches!(error, LinkError::BehindNat),
        }
    }
}

/// Opens a byte stream from this relay to `node`.
async fn reach<S: Handler>(transport: &Transport<S>, node: NodeId) -> Option<Socket> {
    if transport.book().is_behind_nat(node) {
        return nat::take(transport, node).await.map(|(stream, _)| stream);
    }
    let own = transport.credentials().identity.node;
    transport.book().designated_relays.as_ref().filter(|relays| relays.contains(&own))?;
    // A node can advertise any address. Without this check, it could use the relay to connect to any server.
    let probed =
        locate::race(transport, node, transport.addresses(node), |_| Introduction::Probe).await?.ok()?;
    Some(Box::new(socket::connect(probed.address).await.ok()?))
}

/// Joins a member's connection with a connection to `to`, until either is closed or silent.
pub(super) async fn serve<S: Handler>(
    transport: &Transport<S>,
    mut caller: Socket,
    to: NodeId,
    mut renewals: watch::Receiver<()>,
) -> Result<(), FrameError> {
    let is_behind_nat = transport.book().is_behind_nat(to);
    let is_member = is_behind_nat || transport.address(to).is_some();
    let liveness = is_member.then(|| transport.liveness(to)).ok_or(FrameError::Closed)?;
    let permit = liveness.relay.new_streams.try_acquire().map_err(|_| FrameError::Closed)?;

    let age = async {
        sleep(UNAUTHENTICATED_MAX).await;
        drop(permit);
        std::future::pending().await
    };

    let callee =
        timeout(SILENCE_TIMEOUT, reach(transport, to)).await.ok().flatten().ok_or(FrameError::Silent)?;
    nat::send(&mut caller, nat::OPEN).await?;

    let (from_caller, to_caller) = tokio::io::split(caller);
    let (from_callee, to_callee) = tokio::io::split(callee);
    tokio::select! {
        _ = renewals.changed() => Ok(()),
        ended = age => ended,
        ended = copy(from_caller, to_callee) => ended,
        ended = copy(from_callee, to_caller) => ended,
    }
}

async fn copy(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
) -> Result<(), FrameError> {
    let mut buffer = vec![0; 16 << 10];
    loop {
        let step = async {
            let length = reader.read(&mut buffer).await?;
            writer.write_all(&buffer[..length]).await?;
            writer.flush().await.map(|()| length)
        };
        if timeout(QUIET_TIMEOUT, step).await.map_err(|_| FrameError::Silent)?? == 0 {
            return Ok(());
        }
    }
}
