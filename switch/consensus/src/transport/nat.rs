//! Connections to nodes behind NAT, which others cannot dial.
//!
//! Such a node keeps a *standby connection* open to each reachable node. To call it, a reachable node turns that connection into a
//! plain byte stream, and the node opens the next one. Two nodes behind NAT ask a reachable node to join a connection from the caller
//! with the standby connection of the other. In both cases, the two ends then run the usual TLS handshake inside the stream, so
//! authentication is unchanged, and only a relay that holds the CA key could read or alter the connection. Without a relay,
//! the caller tries the other node's private address.
#![forbid(unsafe_code)]

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::seq::IteratorRandom as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{sleep, timeout};
use vswitch_proto::id::NodeId;
use vswitch_proto::stored::Levels;

use super::backoff::Outage;
use super::dial::{self, Link, LinkError};
use super::frame::{self, FrameError};
use super::liveness::{IDLE_PING_INTERVAL, QUIET_TIMEOUT, is_quiet};
use super::socket::{self, Socket};
use super::wire::Introduction;
use super::{ALIVE_INTERVAL, BACKOFF_MAX, Handler, SILENCE_TIMEOUT, Transport, incoming, locate};
use crate::lock;

/// Frame that a reachable node sends periodically, and that the other node returns.
const PING: &[u8] = &[0];
/// Last frame of a standby connection. The byte stream follows it.
const OPEN: &[u8] = &[1];
/// Time to wait for a node's next standby connection.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time within which a node in the same private network accepts a TCP connection.
const NEIGHBOR_TIMEOUT: Duration = Duration::from_secs(1);

type Taker = oneshot::Sender<(Socket, SocketAddr)>;

#[derive(Default)]
pub(super) struct Standby {
    /// On a reachable node: the way to take each node's standby connection.
    waiting: Mutex<HashMap<NodeId, oneshot::Sender<Taker>>>,
    arrived: Notify,
    /// On a node behind NAT: the nodes that it dials, each with its address while it responds.
    dialed: Mutex<BTreeMap<NodeId, Option<SocketAddr>>>,
}

async fn send(stream: &mut Socket, message: &[u8]) -> Result<(), FrameError> {
    frame::write(stream, message).await?;
    frame::flush(stream).await
}

/// Starts to keep a standby connection to each reachable node that has none.
pub(super) fn dial_reachable<S: Handler>(transport: &Arc<Transport<S>>) {
    let nodes = transport.book().reachable();
    let mut dialed = lock(&transport.standby.dialed);
    for node in nodes {
        dialed.entry(node).or_insert_with(|| {
            transport.spawn(keep(Arc::clone(transport), node));
            None
        });
    }
}

async fn keep<S: Handler>(transport: Arc<Transport<S>>, node: NodeId) {
    let mut outage = Outage::default();
    loop {
        {
            let mut dialed = lock(&transport.standby.dialed);
            if transport.addresses(node).is_empty() {
                dialed.remove(&node);
                return;
            }
        }
        if stand_by(&transport, node, &mut outage).await.is_none() {
            lock(&transport.standby.dialed).insert(node, None);
            sleep(BACKOFF_MAX / 2).await;
            outage.pause(&transport.liveness(node)).await;
        }
    }
}

/// Opens a standby connection, and returns once the other node has taken it. Returns `None` if the connection fails.
async fn stand_by<S: Handler>(
    transport: &Arc<Transport<S>>,
    node: NodeId,
    outage: &mut Outage,
) -> Option<()> {
    let link = locate::connect(transport, node, Introduction::Standby).await;
    let link = link.inspect_err(|error| outage.note_failure(transport, error, false)).ok()?;
    outage.note_success(transport);
    let (mut stream, address): (Socket, _) = (Box::new(link.stream), link.address);
    lock(&transport.standby.dialed).insert(node, Some(address));
    let (liveness, interval) = (transport.liveness(node), ping_interval(link.levels));
    let (mut breaks, mut renewals) = (liveness.breaks.subscribe(), transport.renewals.subscribe());
    let answer_pings = async {
        while frame::read(&mut stream, 1, interval + liveness.silence_timeout()).await.ok()? == PING {
            transport.handler.check_node(node).ok()?;
            send(&mut stream, PING).await.ok()?;
        }
        Some(())
    };
    // This side cannot test the connection, so it is replaced if this node has moved or its router may have restarted.
    tokio::select! {
        taken = answer_pings => taken?,
        _ = breaks.changed() => return None,
        _ = renewals.changed() => return None,
    }
    incoming::accept(transport, stream, address);
    Some(())
}

fn ping_interval(levels: Levels) -> Duration {
    if is_quiet(levels) { IDLE_PING_INTERVAL } else { ALIVE_INTERVAL }
}

/// Keeps the standby connection of `node` until it is taken, is replaced or fails.
pub(super) async fn hold<S: Handler>(
    transport: &Transport<S>,
    node: NodeId,
    (mut stream, from): (Socket, SocketAddr),
    levels: Levels,
    mut renewals: watch::Receiver<()>,
) -> Result<(), FrameError> {
    let (sender, mut taker) = oneshot::channel();
    lock(&transport.standby.waiting).insert(node, sender);
    transport.standby.arrived.notify_waiters();
    while transport.handler.check_node(node).is_ok() {
        tokio::select! {
            _ = renewals.changed() => break,
            taker = &mut taker => {
                let Ok(taker) = taker else { break };
                send(&mut stream, OPEN).await?;
                _ = taker.send((stream, from));
                break;
            }
            // The node sends nothing unasked, so this is the end of the connection.
            _ = stream.read_u8() => break,
            () = sleep(ping_interval(levels)) => {
                send(&mut stream, PING).await?;
                frame::read(&mut stream, 1, transport.liveness(node).silence_timeout()).await?;
            }
        }
    }
    Ok(())
}

/// Takes the standby connection of `node`.
async fn take<S: Handler>(transport: &Transport<S>, node: NodeId) -> Option<(Socket, SocketAddr)> {
    let take = async {
        loop {
            let arrived = transport.standby.arrived.notified();
            let holder = lock(&transport.standby.waiting).remove(&node);
            let (taker, taken) = oneshot::channel();
            if holder.is_none_or(|holder| holder.send(taker).is_err()) {
                arrived.await;
            } else if let Ok(taken) = taken.await {
                return taken;
            }
        }
    };
    timeout(STANDBY_TIMEOUT, take).await.ok()
}

/// Connects to a node behind NAT.
pub(super) async fn connect<S: Handler>(transport: &Transport<S>, node: NodeId) -> Result<Link, LinkError> {
    let handshake = async |(socket, address)| {
        let introduction = Introduction::Node(Box::new(transport.introduction()));
        dial::connect_through(Some(socket), address, node, &transport.credentials(), introduction).await
    };
    if !transport.is_behind_nat() {
        return handshake(take(transport, node).await.ok_or(LinkError::BehindNat)?).await;
    }
    match open_relayed(transport, node).await {
        Ok(stream) => handshake(stream).await,
        // The private address probably belongs to another machine, so a failure there is not worth reporting.
        Err(error) => match open_private(transport, node).await {
            Some(stream) => handshake(stream).await.map_err(|_| error),
            None => Err(error),
        },
    }
}

/// Opens a TCP connection to the private address of a node, which works if both nodes are behind the same router.
async fn open_private<S: Handler>(transport: &Transport<S>, node: NodeId) -> Option<(Socket, SocketAddr)> {
    let address =
        transport.book().private_address(node).filter(|address| *address != transport.advertised())?;
    let stream = timeout(NEIGHBOR_TIMEOUT, socket::connect(address)).await.ok()?.ok()?;
    Some((Box::new(stream), address))
}

/// Opens a byte stream to a node through a relay, and returns it with the relay's address.
async fn open_relayed<S: Handler>(
    transport: &Transport<S>,
    node: NodeId,
) -> Result<(Socket, SocketAddr), LinkError> {
    let dialed = lock(&transport.standby.dialed).clone();
    let relay =
        dialed.into_iter().filter_map(|(relay, address)| Some((relay, address?))).choose(&mut rand::rng());
    let (relay, address) = relay.ok_or(LinkError::NoRelay)?;
    let introduction = Introduction::Relay { from: Box::new(transport.introduction()), to: node };
    let mut stream: Socket =
        Box::new(dial::connect_to_node(address, relay, &transport.credentials(), introduction).await?.stream);
    frame::read(&mut stream, 1, SILENCE_TIMEOUT).await.map_err(|_| LinkError::BehindNat)?;
    Ok((stream, address))
}

/// Joins a member's connection with the standby connection of `to`, until either is closed or silent.
pub(super) async fn relay<S: Handler>(
    transport: &Transport<S>,
    mut caller: Socket,
    to: NodeId,
    mut renewals: watch::Receiver<()>,
) -> Result<(), FrameError> {
    let (callee, _) = take(transport, to).await.ok_or(FrameError::Silent)?;
    send(&mut caller, OPEN).await?;
    let ((from_caller, to_caller), (from_callee, to_callee)) =
        (tokio::io::split(caller), tokio::io::split(callee));
    tokio::select! {
        _ = renewals.changed() => Ok(()),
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
