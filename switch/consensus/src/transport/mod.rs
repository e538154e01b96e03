//! Connections between nodes, with mutual TLS, one connection per node pair and direction, and bounded queues.
//!
//! # Theory of operation
//! A node connects to a peer when it has something to send, and keeps the connection open while it is in use. A connection
//! carries one-way Raft messages and *calls*, which are requests that get a response. A dead connection is closed (see `liveness`)
//! and reestablished, with an exponential backoff from 50 ms to 1 s. Learners pause longer during a long outage (see `backoff`).
//! Snapshots use a separate connection, so they do not delay heartbeats.
//!
//! When a queue is full, a Raft message is dropped and counted, because Raft retransmits. A call fails immediately instead.
//!
//! # Authentication
//! TLS verifies the peer's node ID and cluster. A removed node is rejected, with the reason, both when it connects and on every
//! later frame. A host without a certificate may send only a join request, in a single frame of limited size. A node with an
//! expired certificate may likewise send only a request for a new one. A peer must
//! authenticate within [`HANDSHAKE_TIMEOUT`]. Until then, its connection counts against [`HANDSHAKES_MAX`] and against
//! [`HANDSHAKES_PER_HOST_MAX`] for its IP address.
//!
//! # Addresses
//! The cluster state contains the address of every node. A connecting node also announces its listen address. The announced
//! address is preferred, because the node's address may have changed while there was no quorum to update the state. Nodes share
//! announced addresses on request, so two nodes whose addresses both changed can find each other through a third node.
//!
//! Modules in reading order: `frame`, `wire`, `tls`, `trust`, `dial` (establishing a connection), `liveness`, `backoff`,
//! `outgoing`, `incoming`, `duplicate_check`, `address_book`, `locate`, `nat`, `relay`.
#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;
use vswitch_proto::command::NodeStart;
use vswitch_proto::id::NodeId;
use vswitch_proto::peer::{Body, Message};
use vswitch_proto::stored::WORKING;
use vswitch_state::shared::Shared;
use vswitch_sys::task;

pub(crate) mod address_book;
mod backoff;
mod dial;
mod duplicate_check;
pub mod frame;
mod incoming;
mod liveness;
mod locate;
mod log_throttle;
mod nat;
mod outgoing;
mod relay;
mod socket;
#[cfg(test)]
pub(crate) mod tests;
pub mod tls;
mod trust;
pub mod wire;

use super::group::Sender;
use super::incarnations::{Incarnation, Incarnations, LogPosition};
use super::join_proof::Channel;
use crate::lock;
use address_book::AddressBook;
pub(super) use dial::utc;
pub use dial::{LinkError, OutOfTime, join};
use liveness::Liveness;
pub(crate) use liveness::timeout_at_moving;
use log_throttle::LogThrottle;
use outgoing::OutgoingItem;
pub use socket::listen;
use tls::Credentials;
use wire::{Hello, Introduction, NodeIntroduction, Refusal, Request, Response};

/// Time for which a peer on a LAN may owe an answer before its connection is considered dead.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum time for both sides of a new connection to authenticate.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of connections whose peer is not yet authenticated.
pub const HANDSHAKES_MAX: usize = 256;
pub const HANDSHAKES_PER_HOST_MAX: usize = 32;
const ALIVE_INTERVAL: Duration = Duration::from_secs(1);
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Time after which an unused connection is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of Raft messages and requests that can be queued for one peer.
const QUEUE_MAX: usize = 1024;
/// Maximum number of requests that are handled concurrently on one connection.
const CALLS_MAX: usize = 1024;

/// Handler for the messages, requests and connection events that the transport receives.
pub trait Handler: Send + Sync + 'static {
    /// Returns the cluster's protocol level, as known to this node. Peers that do not support this level are rejected.
    fn level(&self) -> u8;

    /// Returns the cluster state, as known to this node.
    fn cluster_state(&self) -> Arc<Shared>;

    /// Returns whether this node is a learner, whose connections the cluster's quorum does not need.
    fn is_learner(&self) -> bool;

    /// Called when the estimated round trip to `node` has changed noticeably.
    fn measured(&self, node: NodeId, round_trip: Duration);

    /// Checks whether the peer `node` is allowed to communicate with this node. It is called when the peer connects and for each
    /// frame that the peer sends.
    fn check_node(&self, node: NodeId) -> Result<(), Refusal>;

    fn receive(&self, from: Sender, message: Message);

    fn answer(&self, caller: Caller, request: Request) -> impl Future<Output = Response> + Send;

    fn acknowledged(&self, node: NodeId) -> Option<LogPosition>;

    /// Called when a peer was rejected because it is a duplicate or its log is missing entries.
    fn refused_duplicate(&self, node: NodeId, at: SocketAddr, refusal: &Refusal);

    /// Called when a peer was rejected because it does not support the required protocol level.
    fn refused_version(&self, node: NodeId, version: &Hello);

    fn refused(&self, by: NodeId, refusal: Refusal);

    /// Called when a message could not be delivered to `node`.
    fn unreachable(&self, node: NodeId);

    fn connected(&self, node: NodeId);

    /// Called when a connection attempt to `node` failed.
    fn not_connected(&self, node: NodeId, error: &LinkError);
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    Node(NodeId),
    /// A host that wants to join and has no certificate yet. The value is the TLS channel binding, which identifies the host's
    /// connection.
    Joiner(Channel),
    /// A node that connected only to find out which instance (incarnation) of this node is running.
    Prober,
    /// A node on a renewal connection, whose certificate may have expired. `certificate` is the digest of that certificate.
    Renewer {
        node: NodeId,
        certificate: [u8; 32],
    },
}

/// Counters of transport events since startup.
#[derive(Debug, Default)]
pub struct Counters {
    pub received: AtomicU64,
    /// Number of Raft messages that were dropped because a queue was full or there was no connection.
    pub dropped: AtomicU64,
    /// Number of frames and introductions that could not be decoded.
    pub malformed: AtomicU64,
    /// Number of rejected connections. The possible reasons are a missing cluster certificate, a removed node, an incompatible
    /// version, and too many connections.
    pub refused: AtomicU64,
}

/// Reason why [`Transport::call`] returned no response. If the request was sent, the peer may still have executed it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error("this node has no address for node {}", .0.0)]
    Unknown(NodeId),
    #[error("too many requests are queued for node {}: try again in a moment", .0.0)]
    Full(NodeId),
    #[error("node {} cannot be reached: {reason}", .node.0)]
    Unreachable { node: NodeId, reason: String },
    /// The connection broke. The peer may have received the request.
    #[error("node {} cannot be reached: the connection broke", .0.0)]
    Broken(NodeId),
    #[error("node {} did not respond in time", .0.0)]
    TimedOut(NodeId),
    #[error("node {} runs an older version that does not support this request: upgrade it", .0.0)]
    Older(NodeId),
    #[error("the cluster service on this node was stopped")]
    Stopped,
}

/// This node's connections to the other nodes.
pub struct Transport<S> {
    handler: Arc<S>,
    advertised: Mutex<SocketAddr>,
    accepting: Mutex<Option<Accepting>>,
    incarnation: Incarnation,
    incarnations: Mutex<Incarnations>,
    /// Proof that this node is a voter, or empty on a learner; see [`voter_proof`](crate::voter_proof).
    proof: Mutex<Vec<u8>>,
    credentials: Mutex<Credentials>,
    /// Channel that signals when all connections must be reestablished, for example because a CA is no longer trusted.
    renewals: watch::Sender<()>,
    book: Mutex<AddressBook>,
    /// Notified when a node does not answer at any of its known addresses.
    pub(crate) dial_failed: Notify,
    pub(crate) alternates_changed: Notify,
    /// The nodes that have found that this node accepts connections, and when they last did.
    pub(crate) probed_by: Mutex<HashMap<NodeId, Instant>>,
    handshakes: Arc<Mutex<incoming::Handshakes>>,
    is_behind_nat: AtomicBool,
    standby: nat::Standby,
    peers: Mutex<HashMap<NodeId, PeerQueues>>,
    liveness: Mutex<HashMap<NodeId, Arc<Liveness>>>,
    /// Source address and time of the last frame on an incoming connection from each node.
    last_frames: Mutex<HashMap<NodeId, (IpAddr, Instant)>>,
    counters: Counters,
    log_throttle: LogThrottle,
    /// Channel that is closed when all tasks must stop.
    stop: watch::Receiver<()>,
    /// Sender that each transport task holds while it runs. Shutdown waits for the tasks by waiting until all senders are
    /// dropped.
    alive: mpsc::WeakSender<()>,
}

/// Handle to the task that accepts incoming connections from other nodes.
struct Accepting {
    /// Dropping this sender stops the task.
    stop: oneshot::Sender<()>,
    /// Completes when the listener is closed.
    closed: oneshot::Receiver<()>,
}

#[derive(Clone)]
struct PeerQueues {
    stream: mpsc::Sender<OutgoingItem>,
    bulk: mpsc::Sender<OutgoingItem>,
}

/// Guard that owns a transport's tasks and stops them when it is dropped.
#[must_use]
pub struct TransportGuard {
    stop: watch::Sender<()>,
    alive: mpsc::Sender<()>,
    ended: mpsc::Receiver<()>,
}

impl TransportGuard {
    /// Stops all tasks and waits for them to exit, which also closes the listener.
    pub async fn stop(self) {
        let TransportGuard { stop, alive, mut ended } = self;
        drop((stop, alive));
        // Nothing is ever sent on this channel. `recv` returns when the last task drops its sender.
        _ = ended.recv().await;
    }
}

impl<S: Handler> Transport<S> {
    /// Starts accepting connections on `listener`, which other nodes reach at `advertised`.
    #[cfg(test)]
    pub fn start(
        listener: TcpListener,
        advertised: SocketAddr,
        credentials: Credentials,
        incarnation: Incarnation,
        handler: Arc<S>,
    ) -> (Arc<Transport<S>>, TransportGuard) {
        let (transport, guard) = Transport::new(advertised, credentials, incarnation, handler);
        transport.accept(listener, advertised);
        (transport, guard)
    }

    /// Creates a transport that accepts no connections until [`Transport::accept`] is called.
    pub fn new(
        advertised: SocketAddr,
        credentials: Credentials,
        incarnation: Incarnation,
        handler: Arc<S>,
    ) -> (Arc<Transport<S>>, TransportGuard) {
        let (sender, stop) = watch::channel(());
        let (alive, ended) = mpsc::channel(1);
        let transport = Arc::new(Transport {
            handler,
            advertised: Mutex::new(advertised),
            accepting: Mutex::default(),
            incarnation,
            incarnations: Mutex::default(),
            proof: Mutex::default(),
            credentials: Mutex::new(credentials),
            renewals: watch::Sender::new(()),
            book: Mutex::default(),
            dial_failed: Notify::new(),
            alternates_changed: Notify::new(),
            probed_by: Mutex::default(),
            handshakes: Arc::default(),
            is_behind_nat: AtomicBool::new(false),
            standby: nat::Standby::default(),
            peers: Mutex::default(),
            liveness: Mutex::default(),
            last_frames: Mutex::default(),
            counters: Counters::default(),
            log_throttle: LogThrottle::default(),
            stop,
            alive: alive.downgrade(),
        });
        (transport, TransportGuard { stop: sender, alive, ended })
    }

    /// Accepts connections on `listener`, which other nodes reach at `advertised`. It replaces the previous listener.
    pub fn accept(self: &Arc<Self>, listener: TcpListener, advertised: SocketAddr) {
        let (stop, stopped) = oneshot::channel();
        let (closing, closed) = oneshot::channel();
        *lock(&self.advertised) = advertised;
        *lock(&self.accepting) = Some(Accepting { stop, closed });
        let transport = self.clone();
        self.spawn(async move {
            tokio::select! {
                () = incoming::run(transport, listener) => {}
                _ = stopped => {}
            }
            drop(closing);
        });
    }

    /// Closes the listener, if there is one, and returns a receiver that completes when the port is free. Established
    /// connections stay open.
    pub fn stop_accepting(&self) -> Option<oneshot::Receiver<()>> {
        let Accepting { stop, closed } = lock(&self.accepting).take()?;
        drop(stop);
        Some(closed)
    }

    /// Queues a Raft message. Delivery is not guaranteed.
    pub fn send(self: &Arc<Self>, message: Message) {
        if matches!(message.body, Body::Snapshot(_)) {
            self.send_snapshot(&message);
        } else if self.peer(message.to).stream.try_send(OutgoingItem::Message(message.encode())).is_err() {
            self.counters.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Queues a snapshot, unless one is still on its way. Raft repeats a snapshot every few seconds until it is acknowledged.
    fn send_snapshot(self: &Arc<Self>, message: &Message) {
        let liveness = self.liveness(message.to);
        let queue = self.peer(message.to).bulk;
        if liveness.is_receiving_snapshot.swap(true, Ordering::Relaxed) {
            return;
        }
        let snapshot = OutgoingItem::Message(message.encode());
        self.spawn(async move {
            // The response to any request shows that the frames before it have arrived.
            let (answer, answered) = oneshot::channel();
            _ = queue.send(snapshot).await;
            _ = queue.send(OutgoingItem::Call { request: Request::Progress, answer }).await;
            _ = answered.await;
            liveness.is_receiving_snapshot.store(false, Ordering::Relaxed);
        });
    }

    /// Sends a request and waits for the response. `timeout` is extended by a few round trips to the node.
    pub async fn call(
        self: &Arc<Self>,
        node: NodeId,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, CallError> {
        if self.addresses(node).is_empty() && !self.book().is_behind_nat(node) {
            return Err(CallError::Unknown(node));
        }

        let liveness = self.liveness(node);
        let deadline = Instant::now() + timeout;
        if !request.is_periodic() {
            liveness.hurry();
        }

        let needs_relay = matches!(request, Request::ExchangeKeys(_))
            && liveness.has_failed.load(Ordering::Relaxed)
            && !self.is_behind_nat()
            && !self.book().is_behind_nat(node);
        let relayed = needs_relay.then(|| Box::pin(relay::call(self, node, request.clone())));

        let (sender, answer) = oneshot::channel();
        let item = OutgoingItem::Call { request, answer: sender };
        self.peer(node).stream.try_send(item).map_err(|_| CallError::Full(node))?;

        let direct = async { answer.await.unwrap_or(Err(CallError::Stopped)) };
        let answered = relay::first_success(direct, async { relayed?.await });
        timeout_at_moving(|| deadline + liveness.patience(), answered)
            .await
            .unwrap_or(Err(CallError::TimedOut(node)))
    }

    /// Sends a request through a relay, to a node that has not answered [`Transport::call`]. Returns `None` if that fails too.
    pub async fn call_through_relay(
        self: &Arc<Self>,
        node: NodeId,
        request: Request,
        timeout: Duration,
    ) -> Option<Response> {
        let relayed = Box::pin(relay::call(self, node, request));
        tokio::time::timeout(timeout + self.patience(node), relayed).await.ok()?
    }

    /// Returns the time to add to a timeout that was chosen for a LAN, when waiting for `node`.
    pub fn patience(&self, node: NodeId) -> Duration {
        lock(&self.liveness).get(&node).map_or(Duration::ZERO, |liveness| liveness.patience())
    }

    /// Ends the long pauses between attempts to dial the selected nodes.
    pub fn hurry(&self, is_selected: impl Fn(NodeId) -> bool) {
        let all = lock(&self.liveness);
        all.iter().filter(|(node, _)| is_selected(**node)).for_each(|(_, liveness)| liveness.hurry());
    }

    /// Asks `node` for a frame, if it may have an idle incoming connection. Returns whether it has asked.
    pub fn ask_for_frame(&self, node: NodeId) -> bool {
        let last = lock(&self.last_frames).get(&node).map(|(_, at)| at.elapsed());
        let is_idle = last.is_some_and(|age| (ALIVE_INTERVAL..liveness::IDLE_PING_INTERVAL).contains(&age));
        if is_idle {
            self.liveness(node).check();
        }
        is_idle
    }

    /// Sends one request to `node` on a renewal connection, which works even if this node's certificate has expired. Returns the
    /// first response or rejection, or else the last error. Returns `None` if the node has no known address.
    pub async fn call_for_renewal(
        &self,
        node: NodeId,
        request: Request,
    ) -> Option<Result<Response, LinkError>> {
        let credentials = self.credentials();
        let introduction = Introduction::Node(Box::new(self.introduction()));
        let mut last = None;
        for address in self.addresses(node).into_iter().chain(self.guesses(node)) {
            last = Some(
                dial::call_for_renewal(address, node, &credentials, &introduction, request.clone()).await,
            );
            if matches!(last, Some(Ok(_) | Err(LinkError::Refused { .. } | LinkError::Distrusted(_)))) {
                break;
            }
        }
        last
    }

    /// Returns whether `node` accepts a new connection at `address`.
    pub async fn probe(&self, node: NodeId, address: SocketAddr) -> bool {
        dial::connect_to_node(address, node, &self.credentials(), Introduction::Probe).await.is_ok()
    }

    pub fn set_addresses(&self, addresses: HashMap<NodeId, SocketAddr>) {
        self.book().set_replicated(addresses);
        self.alternates_changed.notify_one();
    }

    /// Sets whether this node must make itself available to the relays. Call it again when the relays change.
    pub fn set_behind_nat(self: &Arc<Self>, is_behind_nat: bool) {
        self.is_behind_nat.store(is_behind_nat, Ordering::Relaxed);
        if is_behind_nat {
            nat::dial_relays(self);
        }
    }

    fn is_behind_nat(&self) -> bool {
        self.is_behind_nat.load(Ordering::Relaxed)
    }

    /// Records the latest start of each node, as listed in the cluster state. From then on, instances of a node that were started
    /// earlier are rejected.
    pub fn learn_starts(&self, starts: impl Iterator<Item = (NodeId, NodeStart)>) {
        let mut incarnations = lock(&self.incarnations);
        starts.for_each(|(node, start)| incarnations.learn(node, start));
    }

    /// Closes the connections to removed nodes.
    pub fn forget(&self, is_gone: impl Fn(NodeId) -> bool) {
        lock(&self.peers).retain(|node, _| !is_gone(*node));
        // A removed node learns of its removal from the answer to its next frame.
        lock(&self.liveness).extract_if(|node, _| is_gone(*node)).for_each(|(_, liveness)| liveness.check());
        lock(&self.last_frames).retain(|node, _| !is_gone(*node));
        self.book().forget(&is_gone);
        lock(&self.incarnations).forget(is_gone);
    }

    /// Sets the signature with which this node proves to its peers that it is a voter. If the node had no proof before, all
    /// connections are reestablished so that every peer receives it.
    pub fn set_proof(&self, proof: Vec<u8>) {
        let shown = !proof.is_empty();
        let before = std::mem::replace(&mut *lock(&self.proof), proof);
        if before.is_empty() && shown {
            self.reconnect();
        }
    }

    pub fn set_credentials(&self, credentials: Credentials) {
        *lock(&self.credentials) = credentials;
    }

    /// Closes all connections, so that both sides reconnect with their current credentials. This is necessary when the trusted
    /// CAs change.
    pub fn reconnect(&self) {
        self.renewals.send_replace(());
        self.hurry(|_| true);
    }

    pub fn address(&self, node: NodeId) -> Option<SocketAddr> {
        self.addresses(node).first().copied()
    }

    /// Returns the source address of a live incoming connection from `node`, if there is one.
    pub fn connects_from(&self, node: NodeId) -> Option<IpAddr> {
        let (source, at) = *lock(&self.last_frames).get(&node)?;
        (at.elapsed() < ALIVE_INTERVAL + ALIVE_INTERVAL / 4).then_some(source)
    }

    /// Returns whether this node can connect to `node`, which has not sent anything on a connection of its own within `time`.
    pub fn is_one_way(&self, node: NodeId, time: Duration) -> bool {
        let is_silent = lock(&self.last_frames).get(&node).is_none_or(|(_, at)| at.elapsed() > time);
        is_silent && !self.liveness(node).has_failed.load(Ordering::Relaxed)
    }

    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    fn credentials(&self) -> Credentials {
        let state = self.handler.cluster_state();
        Credentials { state, ..lock(&self.credentials).clone() }
    }

    pub(crate) fn book(&self) -> MutexGuard<'_, AddressBook> {
        lock(&self.book)
    }

    fn addresses(&self, node: NodeId) -> Vec<SocketAddr> {
        self.book().addresses(node)
    }

    fn guesses(&self, node: NodeId) -> Vec<SocketAddr> {
        let mut guesses = self.book().guesses(node);
        guesses.retain(|guess| *guess != self.advertised());
        guesses
    }

    /// Returns the protocol level that every peer must support. A cluster below [`WORKING`] is about to reach that level.
    fn required_level(&self) -> u8 {
        self.handler.level().max(WORKING)
    }

    fn introduction(&self) -> NodeIntroduction {
        let identity = self.credentials().identity;
        NodeIntroduction {
            cluster: identity.cluster,
            recoveries: identity.recoveries,
            level: self.required_level(),
            address: self.advertised(),
            incarnation: self.incarnation,
            proof: lock(&self.proof).clone(),
        }
    }

    fn liveness(&self, node: NodeId) -> Arc<Liveness> {
        lock(&self.liveness).entry(node).or_default().clone()
    }

    fn peer(self: &Arc<Self>, node: NodeId) -> PeerQueues {
        let mut peers = lock(&self.peers);
        let peer = peers.entry(node).or_insert_with(|| {
            let (stream, stream_items) = mpsc::channel(QUEUE_MAX);
            let (bulk, bulk_items) = mpsc::channel(2);
            self.spawn(outgoing::run(self.clone(), node, stream_items));
            self.spawn(outgoing::run(self.clone(), node, bulk_items));
            PeerQueues { stream, bulk }
        });
        peer.clone()
    }

    /// Spawns a task that runs until it completes or the transport stops.
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(task::boxed(work));
    }

    fn spawn_boxed(&self, work: task::BoxFuture<()>) {
        let Some(alive) = self.alive.upgrade() else { return };
        let mut stop = self.stop.clone();
        task::spawn(async move {
            let _alive = alive;
            tokio::select! {
                () = work => {}
                // `changed` returns only when the sender is dropped.
                _ = stop.changed() => {}
            }
        });
    }

    fn advertised(&self) -> SocketAddr {
        *lock(&self.advertised)
    }
}
