//! Admission control: limits the connections to a socket, and the resources that their requests hold.
//!
//! A client is a session (`setsid(2)`): all processes started from one terminal, service or script. Each client may use only a
//! share of the slots, so it cannot lock out others. A request over a limit gets status 429 and a one-line message that names the
//! limit. A connection that has not sent a complete request can be evicted to make way for a new one.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use vswitch_proto::api::LimitsInfo;

use crate::control::CHANGES_OF_CLIENT_MAX;
use vswitch_sys::lock;
use vswitch_sys::process;

pub mod containers;

/// Size in bytes above which a request body counts as large.
pub const SMALL_BODY_BYTES_MAX: u64 = 64 << 10;

/// Delay before replying to a client that has reached a limit. The delay keeps a client that retries in a tight loop from slowing
/// down other clients.
const REFUSAL_PAUSE: Duration = Duration::from_millis(10);

/// Timeout for a rejected connection to send its request and read the response.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// A kind of connection or request that has its own concurrency limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    Connection,
    /// Long-lived requests: events, logs, attach, exec, wait and stop.
    Stream,
    /// Requests with a large body.
    Body,
    Snapshot,
}

const CLASSES: [Class; 4] = [Class::Connection, Class::Stream, Class::Body, Class::Snapshot];

impl Class {
    fn noun(self) -> &'static str {
        match self {
            Class::Connection => "connections",
            Class::Stream => "streams (events, logs, attach, exec, wait and stop)",
            Class::Body => "large requests",
            Class::Snapshot => "snapshots",
        }
    }
}

/// Concurrency limits for one class of connections or requests: per client, and across all clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Bound {
    client: usize,
    all: usize,
}

impl Bound {
    const NONE: Bound = Bound { client: 0, all: 0 };

    fn quarter_of(all: usize) -> Bound {
        Bound { client: (all / 4).max(1), all }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Bounds([Bound; CLASSES.len()]);

impl Bounds {
    /// Returns the limits for the API socket. Connections may use half of the daemon's file descriptors, which leaves the rest
    /// for containers. At most a quarter of the connections may be streams, which need additional descriptors. This leaves
    /// connections for short requests.
    pub fn of_api(descriptors_max: u64) -> Bounds {
        let connections = (descriptors_max / 2).clamp(16, 2048) as usize;
        // Allow two snapshots per client: a client verifies a snapshot right after saving it, possibly before the first request
        // has ended.
        let bodies = Bound { client: 8, all: 32 };
        let snapshots = Bound { client: 2, all: 4 };
        Bounds([Bound::quarter_of(connections), Bound::quarter_of(connections / 4), bodies, snapshots])
    }

    /// Returns the limits for the plugin socket. The only expected client is Docker Engine, which uses one connection per
    /// concurrent call.
    pub fn of_plugin(descriptors_max: u64) -> Bounds {
        let connections = (descriptors_max / 8).clamp(16, 256) as usize;
        let bodies = Bound { client: 6, all: 8 };
        Bounds([Bound { client: connections * 3 / 4, all: connections }, Bound::NONE, bodies, Bound::NONE])
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("this session has reached its limit of {max} {}; close some of them, or try again later", class.noun())]
    Client { class: Class, max: usize },
    #[error("vswitchd has reached its limit of {max} {}; try again later, or raise its file descriptor limit", class.noun())]
    All { class: Class, max: usize },
}

type Semaphores = [Arc<Semaphore>; CLASSES.len()];

/// One permit from the client's semaphore, and one from the global semaphore.
type Permits = [OwnedSemaphorePermit; 2];

#[derive(Debug, Clone)]
struct Client {
    permits: Semaphores,
    /// Semaphore that limits the client's concurrent state changes. A change keeps running after its connection has closed.
    changes: Arc<Semaphore>,
}

impl Client {
    fn is_gone(&self) -> bool {
        self.permits.iter().chain([&self.changes]).all(|permits| Arc::strong_count(permits) == 1)
    }
}

#[derive(Debug)]
pub struct Gate {
    bounds: Bounds,
    all: Semaphores,
    /// Semaphore that limits how many rejected connections get an error response at once. Further ones are closed without a
    /// response.
    refusing: Semaphore,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    /// The clients, keyed by user ID and session ID.
    clients: HashMap<(u32, i32), Client>,
    /// Connections that have not sent a complete request yet, oldest first. They may be evicted to admit new connections.
    yielding: BTreeMap<u64, (Permits, Arc<Notify>)>,
    accepted: u64,
    refusals: u64,
    evictions: u64,
}

impl Gate {
    pub fn new(bounds: Bounds) -> Arc<Gate> {
        let all = bounds.0.map(|bound| Arc::new(Semaphore::new(bound.all)));
        let refusing = Semaphore::new((bounds.0[0].all / 8).min(64));
        Arc::new(Gate { bounds, all, refusing, table: Mutex::default() })
    }

    /// Accepts the next connection. Returns the stream, and either its admission slot or the reason for rejecting it.
    pub async fn accept(
        self: &Arc<Self>,
        listener: &UnixListener,
    ) -> (UnixStream, Result<Arc<Connection>, Refusal>) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    // Let an evicted connection close its file descriptor before more connections are accepted.
                    tokio::task::yield_now().await;

                    // Connections without credentials all count as one client.
                    let peer = stream.peer_cred().ok();
                    let pid = peer.and_then(|peer| peer.pid()).unwrap_or(0);
                    let user = peer.map_or(u32::MAX, |peer| peer.uid());
                    return (stream, self.admit((user, process::session(pid).unwrap_or(pid))));
                }
                Err(error) => {
                    // The process is most likely out of file descriptors, so wait for other connections to close.
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    /// Runs `answer`, which sends a rejection, after a short delay. Does nothing if too many rejections are in progress.
    pub async fn turn_away(&self, answer: impl Future<Output = ()>) {
        if let Ok(_permit) = self.refusing.try_acquire() {
            tokio::time::sleep(REFUSAL_PAUSE).await;
            // A client that does not read in time misses the response.
            let _ = tokio::time::timeout(REFUSAL_TIMEOUT, answer).await;
        }
    }

    fn admit(self: &Arc<Self>, id: (u32, i32)) -> Result<Arc<Connection>, Refusal> {
        let mut table = lock(&self.table);
        table.clients.retain(|_, client| !client.is_gone());
        let client = table.clients.entry(id).or_insert_with(|| Client {
            permits: self.bounds.0.map(|bound| Arc::new(Semaphore::new(bound.client))),
            changes: Arc::new(Semaphore::new(CHANGES_OF_CLIENT_MAX)),
        });
        let client = client.clone();

        let permit = loop {
            let refused = match self.permit(&client, Class::Connection) {
                Ok(permit) => break permit,
                Err(refused) => refused,
            };

            let is_own = |permit: &Permits| Arc::ptr_eq(permit[0].semaphore(), &client.permits[0]);
            let may_go = |permit: &Permits| matches!(refused, Refusal::All { .. }) || is_own(permit);
            let oldest = table.yielding.iter().find(|(_, (permit, _))| may_go(permit)).map(|(at, _)| *at);
            let Some((_, evicted)) = oldest.and_then(|at| table.yielding.remove(&at)) else {
                table.refusals += 1;
                return Err(refused);
            };

            evicted.notify_one();
            table.evictions += 1;
        };

        table.accepted += 1;
        let kept = Mutex::new(vec![permit]);
        let gate = Arc::clone(self);
        let number = table.accepted;
        Ok(Arc::new(Connection { user: id.0, gate, client, number, kept, evicted: Arc::default() }))
    }

    fn permit(&self, client: &Client, class: Class) -> Result<Permits, Refusal> {
        let at = class as usize;
        let Bound { client: of_client, all } = self.bounds.0[at];
        let own = Arc::clone(&client.permits[at]).try_acquire_owned();
        let own = own.map_err(|_| Refusal::Client { class, max: of_client })?;
        let shared = Arc::clone(&self.all[at]).try_acquire_owned();
        Ok([own, shared.map_err(|_| Refusal::All { class, max: all })?])
    }
}

/// An admitted connection, which holds its slot until it is dropped.
#[derive(Debug)]
pub struct Connection {
    /// ID of the client's user.
    pub user: u32,
    gate: Arc<Gate>,
    client: Client,
    number: u64,
    /// Semaphore permits that the connection holds: one for the connection itself (unless it is evictable), then one for its
    /// latest request.
    kept: Mutex<Vec<Permits>>,
    evicted: Arc<Notify>,
}

impl Connection {
    /// Returns the semaphore that limits the client's concurrent changes.
    pub fn changes(&self) -> Arc<Semaphore> {
        Arc::clone(&self.client.changes)
    }

    /// Marks the connection as evictable until its first request is complete.
    pub fn allow_eviction(&self) {
        if let Some(permit) = lock(&self.kept).pop() {
            lock(&self.gate.table).yielding.insert(self.number, (permit, Arc::clone(&self.evicted)));
        }
    }

    /// Waits until this connection is evicted to free its slot for a new connection.
    pub async fn evicted(&self) {
        self.evicted.notified().await;
    }

    /// Admits a request. The request counts against the limit of `class` until the next request begins or the connection closes.
    ///
    /// # Errors
    /// Fails if a limit is reached. Also fails if the connection was evicted while the request was arriving, because the
    /// connection is about to close.
    pub async fn begin(&self, class: Option<Class>) -> Result<(), Refusal> {
        let begun = self.keep(class);
        if begun.is_err() {
            lock(&self.gate.table).refusals += 1;
            tokio::time::sleep(REFUSAL_PAUSE).await;
        }
        begun
    }

    fn keep(&self, class: Option<Class>) -> Result<(), Refusal> {
        let mut kept = lock(&self.kept);
        kept.extend(lock(&self.gate.table).yielding.remove(&self.number).map(|(permit, _)| permit));
        kept.truncate(1);
        if kept.is_empty() {
            let class = Class::Connection;
            return Err(Refusal::Client { class, max: self.gate.bounds.0[class as usize].client });
        }
        kept.extend(class.map(|class| self.gate.permit(&self.client, class)).transpose()?);
        Ok(())
    }

    /// Stops counting the latest request against its limit. Use this if the connection may stay idle for a long time.
    pub fn end(&self) {
        lock(&self.kept).truncate(1);
    }

    pub fn count(&self, limits: &mut LimitsInfo) {
        let used = |class: Class| {
            let max = self.gate.bounds.0[class as usize].all;
            let all = &self.gate.all[class as usize];
            ((max - all.available_permits()) as u32, max as u32)
        };
        (limits.connections, limits.connections_max) = used(Class::Connection);
        (limits.streams, limits.streams_max) = used(Class::Stream);
        let table = lock(&self.gate.table);
        (limits.refusals, limits.evictions) = (table.refusals, table.evictions);
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        lock(&self.gate.table).yielding.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: (u32, i32) = (0, 1);
    const B: (u32, i32) = (0, 2);

    /// Returns a gate for 32 connections (8 per client) and 8 streams (2 per client).
    fn gate() -> Arc<Gate> {
        Gate::new(Bounds::of_api(64))
    }

    #[test]
    fn clients_leave_descriptors_for_containers() {
        for descriptors in [256, 1024, 4096, 524_288, u64::MAX] {
            let gate = Gate::new(Bounds::of_api(descriptors));
            let [connections, streams, ..] = gate.bounds.0;
            // A stream also needs one descriptor for the shim and one for the log file.
            let taken = connections.all + streams.all * 2 + gate.refusing.available_permits();
            assert!(taken as u64 <= descriptors / 16 * 13, "{taken} of {descriptors}");
        }
        for bounds in [Bounds::of_api(0), Bounds::of_plugin(0), Bounds::of_plugin(u64::MAX)] {
            let [connections, ..] = bounds.0;
            assert!(connections.client > 0 && connections.client < connections.all, "{bounds:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_has_its_part_of_each_class() {
        let gate = gate();
        let mut connections: Vec<_> = (0..8).map(|_| gate.admit(A).unwrap()).collect();
        assert_eq!(gate.admit(A).unwrap_err(), Refusal::Client { class: Class::Connection, max: 8 });
        let other = gate.admit(B).unwrap();
        for connection in &connections[..2] {
            connection.begin(Some(Class::Stream)).await.unwrap();
        }
        let refused = connections[2].begin(Some(Class::Stream)).await.unwrap_err();
        assert!(
            refused
                .to_string()
                .starts_with("this session has reached its limit of 2 streams (events, logs, "),
            "{refused}"
        );
        connections[2].begin(None).await.unwrap();
        other.begin(Some(Class::Stream)).await.unwrap();
        // A request's slot is released by the connection's next request, or when the connection closes.
        connections[0].begin(None).await.unwrap();
        connections[2].begin(Some(Class::Stream)).await.unwrap();
        connections.remove(1);
        connections[2].begin(Some(Class::Stream)).await.unwrap();
        drop((connections, other));
        assert!(lock(&gate.table).clients.values().all(Client::is_gone));
        assert_eq!(
            gate.all.each_ref().map(|permits| permits.available_permits()),
            gate.bounds.0.map(|b| b.all)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn connections_without_a_request_give_way() {
        let gate = gate();
        let connections: Vec<_> = (0..8).map(|_| gate.admit(A).unwrap()).collect();
        connections.iter().for_each(|connection| connection.allow_eviction());
        connections[0].begin(None).await.unwrap();
        let next = gate.admit(A).unwrap();
        connections[1].evicted().await;
        // The connection's request arrived just as it was evicted.
        let refused = connections[1].begin(Some(Class::Stream)).await.unwrap_err();
        assert_eq!(refused, Refusal::Client { class: Class::Connection, max: 8 });
        next.begin(None).await.unwrap();
        // Other clients' connections are evicted once all slots are taken.
        let others: Vec<_> = (0..24).map(|n| gate.admit((7, n)).unwrap()).collect();
        drop(gate.admit(B).unwrap());
        connections[2].evicted().await;
        assert_eq!((others.len(), lock(&gate.table).evictions), (24, 2));
    }
}
