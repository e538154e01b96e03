//! Connections to nodes behind NAT, which others cannot dial.
//!
//! Such a node keeps a *standby connection* open to each [relay](super::relay). To call it, a relay turns that connection into a plain
//! byte stream, and the node opens the next one. The two ends then run the usual TLS handshake inside the stream, so authentication
//! is unchanged. All other nodes call it through a relay. Without one, a caller behind NAT tries the other node's private address.
#![forbid(unsafe_code)]

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use vswitch_proto::id::NodeId;

use super::backoff::Outage;
use super::dial::{Link, LinkError};
use super::frame::{self, FrameError};
use super::liveness::IDLE_PING_INTERVAL;
use super::socket::{self, Socket};
use super::wire::Introduction;
use super::{BACKOFF_MAX, Handler, SILENCE_TIMEOUT, Transport, incoming, locate, relay};
use crate::lock;

/// Frame that a relay sends periodically, and that the other node returns.
const PING: &[u8] = &[0];
/// Last frame of a standby connection. The byte stream follows it.
pub(super) const OPEN: &[u8] = &[1];
/// Time to wait for a node's next standby connection.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time within which a node in the same private network accepts a TCP connection.
const NEIGHBOR_TIMEOUT: Duration = Duration::from_secs(1);

type Taker = oneshot::Sender<(Socket, SocketAddr)>;

#[derive(Default)]
pub(super) struct Standby {
    /// On a relay: the way to take each node's standby connection, and its source address.
    waiting: Mutex<HashMap<NodeId, (oneshot::Sender<Taker>, IpAddr)>>,
    /// When each node's standby connection was last taken.
    taken_at: Mutex<HashMap<NodeId, Instant>>,
    arrived: Notify,
    /// On a node behind NAT: the nodes that it dials, each with its address while it responds.
    dialed: Mutex<BTreeMap<NodeId, Option<SocketAddr>>>,
}

pub(super) async fn send(stream: &mut Socket, message: &[u8]) -> Result<(), FrameError> {
    frame::write(stream, message).await?;
    frame::flush(stream).await
}

/// Starts to keep a standby connection to each relay that has none.
pub(super) fn dial_relays<S: Handler>(transport: &Arc<Transport<S>>) {
    let nodes = transport.book().relays();
    let mut dialed = lock(&transport.standby.dialed);
    for node in nodes {
        dialed.entry(node).or_insert_with(|| {
            transport.spawn(keep(Arc::clone(transport), node));
            None
        });
    }
}

fn is_wanted<S: Handler>(transport: &Transport<S>, node: NodeId) -> bool {
    transport.is_behind_nat() && transport.book().relays().contains(&node)
}

async fn keep<S: Handler>(transport: Arc<Transport<S>>, node: NodeId) {
    let mut outage = Outage::default();
    loop {
        {
            let mut dialed = lock(&transport.standby.dialed);
            if !is_wanted(&transport, node) {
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

    let mut stream: Socket = Box::new(link.stream);
    let address = link.address;
    lock(&transport.standby.dialed).insert(node, Some(address));

    let liveness = transport.liveness(node);
    let mut breaks = liveness.breaks.subscribe();
    let mut renewals = transport.renewals.subscribe();
    let answer_pings = async {
        while frame::read(&mut stream, 1, IDLE_PING_INTERVAL + liveness.silence_timeout()).await.ok()? == PING
        {
            transport.handler.check_node(node).ok().filter(|()| is_wanted(transport, node))?;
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

/// Keeps the standby connection of `node` until it is taken, is replaced or fails.
pub(super) async fn hold<S: Handler>(
    transport: &Transport<S>,
    node: NodeId,
    (mut stream, from): (Socket, SocketAddr),
    mut renewals: watch::Receiver<()>,
) -> Result<(), FrameError> {
    let (sender, mut taker) = oneshot::channel();
    lock(&transport.standby.waiting).insert(node, (sender, from.ip().to_canonical()));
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
            () = sleep(IDLE_PING_INTERVAL) => {
                send(&mut stream, PING).await?;
                frame::read(&mut stream, 1, transport.liveness(node).silence_timeout()).await?;
            }
        }
    }
    Ok(())
}

/// Takes the standby connection of `node`.
pub(super) async fn take<S: Handler>(transport: &Transport<S>, node: NodeId) -> Option<(Socket, SocketAddr)> {
    let take = async {
        loop {
            let arrived = transport.standby.arrived.notified();
            let holder = lock(&transport.standby.waiting).remove(&node);
            let (taker, taken) = oneshot::channel();
            if holder.is_none_or(|(holder, _)| holder.send(taker).is_err()) {
                arrived.await;
            } else if let Ok(taken) = taken.await {
                lock(&transport.standby.taken_at).insert(node, Instant::now());
                return taken;
            }
        }
    };
    timeout(STANDBY_TIMEOUT, take).await.ok()
}

/// Returns once `node` is listed as behind NAT, and has a standby connection to this node.
pub(super) async fn wait_for_standby<S: Handler>(transport: &Transport<S>, node: NodeId) {
    loop {
        let arrived = transport.standby.arrived.notified();
        if transport.standby_source(node).is_some() && transport.book().is_behind_nat(node) {
            return;
        }
        arrived.await;
    }
}

/// Whether this node has a standby connection to or from `node`, which shows that the two need no relay.
pub(super) fn has_standby<S: Handler>(transport: &Transport<S>, node: NodeId) -> bool {
    transport.standby_source(node).is_some()
        || lock(&transport.standby.dialed).get(&node).is_some_and(Option::is_some)
}

/// Returns the relays to which this node has a standby connection, with their addresses.
pub(super) fn answering_relays<S: Handler>(transport: &Transport<S>) -> Vec<(NodeId, SocketAddr)> {
    lock(&transport.standby.dialed)
        .iter()
        .filter_map(|(relay, address)| Some((*relay, (*address)?)))
        .collect()
}

impl<S: Handler> Transport<S> {
    /// Returns the source address of the standby connection of `node`, if it has one.
    pub(crate) fn standby_source(&self, node: NodeId) -> Option<IpAddr> {
        let waiting = lock(&self.standby.waiting);
        waiting.get(&node).filter(|(holder, _)| !holder.is_closed()).map(|(_, source)| *source)
    }
}

/// Connects to a node behind NAT.
pub(super) async fn connect<S: Handler>(
    transport: &Arc<Transport<S>>,
    node: NodeId,
) -> Result<Link, LinkError> {
    if !transport.is_behind_nat() {
        let taken_at = lock(&transport.standby.taken_at).get(&node).copied();
        let is_expected =
            has_standby(transport, node) || taken_at.is_some_and(|at| at.elapsed() < SILENCE_TIMEOUT);
        let direct = async {
            relay::handshake(transport, node, take(transport, node).await.ok_or(LinkError::BehindNat)?).await
        };
        return relay::unless_direct(transport, node, is_expected, direct).await;
    }

    match relay::open(transport, node).await {
        Ok(stream) => relay::handshake(transport, node, stream).await,
        // The private address probably belongs to another machine, so a failure there is not worth reporting.
        Err(error) => match open_private(transport, node).await {
            Some(stream) => relay::handshake(transport, node, stream).await.map_err(|_| error),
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
