//! Passes an accepted client to another replica if its container is not ready, refuses the connection, does not answer, or is removed.
//!
//! Replicas are the containers whose listening sockets have the same address, and they may belong to different workers. A client is
//! passed on only before a container has completed the handshake, so no container has seen any of its data.

use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::eventfd::EventFd;
use vswitch_datapath::tables::{Map, Tables};
use vswitch_proto::id::PortId;
use vswitch_sys::lock;

use crate::{Context, Flow, FlowKey, Gateway};

/// The switch port for listening sockets that have outlived their container, and whose clients go to its replicas. No real port has
/// this ID.
pub const SPARE_PORT: PortId = PortId(PortId::FAR_END.0 - 1);

/// Maximum number of clients queued for a worker. Further clients are reset.
const QUEUED_MAX: usize = 1024;

/// Time after which a client stops waiting for a container's SYN-ACK, if another replica may accept it.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of failures after which a client no longer returns to a replica that was too slow. All replicas may be behind slow links.
const RETURNS_MAX: usize = 4;

/// Why a replica did not get a client. Unless it has refused the client, the replica may be tried again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    NotReady,
    Timeout,
    Refusal,
}

/// A client that no container has accepted yet.
pub(crate) struct WaitingClient {
    pub(super) address: SocketAddr,
    /// The address of the listening socket.
    listens_at: SocketAddr,
    failures: Vec<(PortId, Failure)>,
}

impl WaitingClient {
    pub fn new(address: SocketAddr, listens_at: SocketAddr) -> WaitingClient {
        WaitingClient { address, listens_at, failures: Vec::new() }
    }

    fn last_failure(&self, port: PortId) -> Option<Failure> {
        self.failures.iter().rfind(|(failed, _)| *failed == port).map(|(_, failure)| *failure)
    }
}

#[derive(Clone, Copy)]
struct Replica {
    port: PortId,
    worker: usize,
    /// The flow of the replica's listening socket.
    listener: FlowKey,
}

type QueuedClient = (FlowKey, TcpStream, WaitingClient);

/// A worker's access to the replicas of all workers.
pub(crate) struct Replicas {
    worker: usize,
    by_address: Arc<Mutex<Map<SocketAddr, Vec<Replica>>>>,
    to: Vec<(SyncSender<QueuedClient>, Arc<EventFd>)>,
    from: Receiver<QueuedClient>,
}

impl Replicas {
    /// Creates the table and the queues for all workers. `wakes` has one entry per worker.
    pub fn connect(wakes: &[Arc<EventFd>]) -> Vec<Replicas> {
        let (to, from): (Vec<_>, Vec<_>) = wakes.iter().map(|_| sync_channel(QUEUED_MAX)).unzip();
        let to: Vec<_> = to.into_iter().zip(wakes.iter().cloned()).collect();
        let table = Arc::default();
        let new = |(worker, from)| Replicas { worker, by_address: Arc::clone(&table), to: to.clone(), from };
        from.into_iter().enumerate().map(new).collect()
    }

    pub fn register(&self, listens_at: SocketAddr, port: PortId, listener: FlowKey) {
        if port != SPARE_PORT {
            lock(&self.by_address).entry(listens_at).or_default().push(Replica {
                port,
                worker: self.worker,
                listener,
            });
        }
    }

    pub fn unregister(&self, listens_at: SocketAddr, port: PortId) {
        let mut table = lock(&self.by_address);
        let Some(replicas) = table.get_mut(&listens_at) else { return };
        replicas.retain(|replica| (replica.port, replica.worker) != (port, self.worker));
        if replicas.is_empty() {
            table.remove(&listens_at);
        }
    }

    fn any(&self, listens_at: SocketAddr, matches: impl Fn(PortId) -> bool) -> bool {
        lock(&self.by_address).get(&listens_at).into_iter().flatten().any(|replica| matches(replica.port))
    }

    /// Whether a container other than the one on `port` serves this address.
    pub fn has_other(&self, listens_at: SocketAddr, port: PortId) -> bool {
        self.any(listens_at, |other| other != port)
    }

    /// Whether the container on `port` is not ready, while a replica that `client` has not tried is ready.
    pub fn prefers_other(
        &self,
        listens_at: SocketAddr,
        port: PortId,
        client: Option<&WaitingClient>,
        tables: &Tables,
    ) -> bool {
        let ready = &tables.ready_replicas;
        if ready.is_empty() || ready.contains(&port) {
            return false;
        }

        self.any(listens_at, |other| {
            ready.contains(&other) && client.is_none_or(|client| client.last_failure(other).is_none())
        })
    }

    /// Whether a replica other than the one on `port` may accept a client. One that timed out may only have lost a SYN.
    pub fn has_alternative(&self, client: &WaitingClient, port: PortId) -> bool {
        let attempts = client.failures.iter().filter(|(_, failure)| *failure != Failure::NotReady).count();
        let may_accept = |other| match client.last_failure(other) {
            None => true,
            Some(Failure::NotReady | Failure::Timeout) => attempts < RETURNS_MAX,
            Some(Failure::Refusal) => false,
        };
        self.any(client.listens_at, |other| other != port && may_accept(other))
    }

    /// Passes a client that has failed to reach the container on `port` to another replica, or resets it if none is left.
    pub fn pass_on(&self, socket: TcpStream, mut client: WaitingClient, port: PortId, failure: Failure) {
        client.failures.push((port, failure));
        self.dispatch(socket, client);
    }

    fn dispatch(&self, socket: TcpStream, client: WaitingClient) {
        let next = lock(&self.by_address).get(&client.listens_at).and_then(|replicas| {
            let left =
                replicas.iter().filter(|replica| client.last_failure(replica.port) != Some(Failure::Refusal));
            let last_attempt = |port| client.failures.iter().rposition(|(failed, _)| *failed == port);
            left.min_by_key(|replica| (last_attempt(replica.port), rand::random::<u32>())).copied()
        });
        // Dropping the socket resets the client.
        let Some(next) = next else { return };
        let (queue, wake) = &self.to[next.worker];
        if queue.try_send((next.listener, socket, client)).is_ok() {
            // The write fails only if the eventfd counter is saturated, in which case the worker wakes up anyway.
            let _ = wake.write(1);
        }
    }
}

/// Connects the clients that were passed to this worker's containers, and returns their number.
pub(crate) fn serve(gateway: &mut Gateway, cx: &Context<'_>) -> usize {
    let queued: Vec<QueuedClient> = gateway.listeners.replicas.from.try_iter().take(QUEUED_MAX).collect();
    let count = queued.len();
    for (key, socket, client) in queued {
        let Gateway { flows, io, listeners, offload, .. } = gateway;
        match flows.get_mut(key) {
            Some(Flow::Listen(port)) => port.admit(key, socket, client, io, listeners, offload, cx),
            // The port was closed or published again in the meantime.
            _ => listeners.replicas.dispatch(socket, client),
        }
        crate::tcp::open_accepted(gateway, cx);
    }
    count
}
