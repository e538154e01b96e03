//! The allocator of a node's overlay addresses. It decides everything, and acts only through the [`Node`] trait, so the daemon and
//! the simulation run the same code. Each `async fn` is a state machine that needs no runtime.
//!
//! # The life of an address
//! The cluster gives each address to at most one node, as a *lease* (in DNS and the forwarding tables) or a *spare* (in neither).
//! The node sees each of its addresses in one `Stage`, until the cluster takes or releases it:
//!
//! | Stage | Meaning | Next stages |
//! | --- | --- | --- |
//! | `Held` | A request has it, and is creating the endpoint | `InUse`; the earlier stage, or `Stale`, if the request fails |
//! | `InUse` | An endpoint or a reservation of Docker has it | `Stale` when the container stops |
//! | `Stale` | A lease without an endpoint | `Idle` with a quorum; `Held` |
//! | `Idle` | A spare that a container of this node had last. Only the latest 1,024 are kept. | `Held`; taken |
//! | `Spare` | A spare that no container has used. A node has up to eight, and fewer if other nodes need some. | `Held`; `GivenUp`; taken |
//! | `GivenUp` | Its release may have been proposed, so the node must not use it | released |
//!
//! **A request** gets the address that it asks for (`--ip`). That address is then *fixed* until another container gets it. Any
//! other request gets the first of these that exists:
//!
//! 1. The address that its container had before. Docker 29 sends the container's name. If that name is unknown or missing,
//!    [`Stops`](crate::docker::Stops) guesses.
//! 2. Another `Stale` or `Idle` address, unless a stopped container of `vswitchctl` would get it back under rule 1.
//! 3. With a quorum, a new address from the cluster.
//! 4. Without a quorum, a `Spare`, and as a last resort an address that rule 2 skipped.
//!
//! The node itself gives a fixed address only to a request that asks for it. The module `choice` implements these rules.
//!
//! **With a quorum**, a request waits until the cluster has recorded the lease. The cluster never takes a lease from a member. It
//! *takes* a `Spare` or `Idle` address without asking its node, if a request asks for it or the network is full (fixed ones last).
//!
//! **Once the node has had no leader for four seconds**, a request *borrows* one of the node's addresses, or fails if none fits. The
//! node acts as if it had a lease, and records one when the quorum returns. To the cluster, a borrowed spare is still a spare. If the
//! cluster has taken it meanwhile, the container is *renumbered*. A container that asked for the address instead loses its interface,
//! and gets it back when the other container stops.
//!
//! **After a restart**, `Stale` and `Idle` addresses remain usable. The node lists its `Spare` ones in a file, and removes each from
//! there before it proposes a release. One that is not listed is `GivenUp`, even if the node's copy of the cluster state still has it.
//!
//! **A removed node** loses all its addresses. If it joins again, its containers ask for theirs, and are renumbered if they are taken.
//!
//! # Why containers that reach each other never share an address
//! Only a borrowed address can be on two interfaces. Port security then drops the borrower's frames on every node that knows the
//! other lease, and the borrower's node [detaches](crate::View::granted) the endpoint as soon as it learns of that lease.
//!
//! Below the [`WORKING`] protocol level, the cluster applies other rules, so the allocator neither assigns nor releases anything.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{Addresses, Attachment, SharedChange};
use vswitch_proto::id::{EndpointId, NetworkId};
use vswitch_proto::stored::WORKING;

use crate::shared::SharedApplied;
use crate::{Endpoint, Rejected, Snapshot, State, View};
use book::Book;

pub use choice::Requester;
pub use obtain::{PROBED_MAX, no_free_address, obtain};
pub use settle::{reconcile, retry, settle_soon, store, store_missing};

mod book;
mod choice;
pub mod docker;
mod findings;
mod obtain;
mod settle;
#[cfg(test)]
mod tests;

/// Time without a leader after which addresses are borrowed. An election takes less time.
pub const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(4);

/// Interval at which a waiting request checks the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The allocator's access to the cluster and the host. An [`Error`] from the cluster means that the outcome is unknown.
#[expect(async_fn_in_trait, reason = "all callers know the implementing type")]
pub trait Node {
    fn allocator(&self) -> &Arc<Allocator>;
    /// Returns the current states, without borrowed leases.
    fn recorded(&self) -> Snapshot;
    fn has_leader(&self) -> bool;
    /// Fails if the node must not assign addresses in a network, because it has lost part of its state or cannot reach that network.
    fn check_may_assign(&self, network: &NetworkId) -> Result<(), Error>;
    fn new_id(&self) -> EndpointId;
    /// Returns the time since the daemon started.
    fn now(&self) -> Duration;
    fn warn(&self, message: &str);
    /// Reports a rejected claim. If it is a `Reserve` or a `Bind`, the node calls [`retry`] with backoff until that succeeds.
    fn refused(&self, claim: SharedChange, reason: &str);
    fn is_retrying(&self, claim: &SharedChange) -> bool;
    async fn sleep(&self, time: Duration);
    async fn propose(&self, change: SharedChange) -> Result<Result<SharedApplied, Rejected>, Error>;
    /// Waits until the node has applied all that the cluster has committed.
    async fn catch_up(&self) -> Result<(), Error>;
    /// Calls [`store`] with the node's file, to which no other call has access meanwhile.
    async fn store(&self, released: Vec<EndpointId>) -> Result<(), Error>;
    /// Whether a machine on the network's LAN has one of the addresses that `wanted` does not name.
    async fn is_taken_on_lan(&self, wanted: &Attachment, addresses: Addresses) -> bool;
    /// Gives an endpoint new addresses, unless it has changed meanwhile.
    async fn renumber(&self, old: Endpoint, addresses: Addresses) -> Result<(), Error>;
}

/// A node's knowledge of its addresses, in addition to its states.
#[derive(Default)]
pub struct Allocator {
    book: Mutex<Book>,
    /// Lets one task at a time propose the node's claims. It guards no data.
    turn: tokio::sync::Mutex<()>,
    has_let_go: tokio::sync::Notify,
}

/// Keeps an address in the stage `Held`.
pub struct Held {
    allocator: Arc<Allocator>,
    pub endpoint: EndpointId,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.allocator.book().let_go(&self.endpoint);
        self.allocator.has_let_go.notify_one();
    }
}

impl Allocator {
    /// Creates the allocator of a daemon that starts with this state, and with the IDs in its file.
    pub fn new(local: &State, stored: &BTreeSet<EndpointId>) -> Arc<Allocator> {
        Arc::new(Allocator { book: Book::new(local, stored).into(), ..Allocator::default() })
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Holds an ID. A new ID must be held before it is proposed.
    fn hold(self: &Arc<Self>, book: &mut Book, endpoint: EndpointId) -> Held {
        book.hold(endpoint);
        Held { allocator: Arc::clone(self), endpoint }
    }

    /// Calls `read` for the recorded states, and adds the borrowed leases. Interfaces and names then need no special case.
    pub fn anticipate(&self, read: impl FnOnce() -> Snapshot) -> Snapshot {
        // The lock ensures that the state has every lease that no longer counts as borrowed.
        let mut book = self.book();
        book.anticipate(read())
    }

    /// Whether a lease that is held or in use was assigned without a quorum.
    pub fn is_borrowed(&self, endpoint: &EndpointId) -> bool {
        self.book().is_borrowed(endpoint)
    }

    /// Waits until a request has let go of an address, which may then need [`reconcile`].
    pub async fn let_go(&self) {
        self.has_let_go.notified().await;
    }
}

/// Runs `work` unless the node is in no cluster. The states are read under the lock, because an address stops being held only
/// after its endpoint has entered the local state.
fn with_book<T>(node: &impl Node, work: impl FnOnce(&mut Book, View<'_>) -> T) -> Option<T> {
    let mut book = node.allocator().book();
    let seen = node.recorded();
    if seen.node.is_some() { Some(work(&mut book, seen.view())) } else { None }
}

/// Whether the node is in a cluster whose leader has yet to raise an old protocol level.
fn awaits_migration(node: &impl Node) -> bool {
    let seen = node.recorded();
    seen.node.is_some() && seen.shared.level() < WORKING
}

/// Whether the node has had no leader for [`LEADERLESS_TIMEOUT`]. The time counts from the first call that found none.
fn is_cut_off(node: &impl Node) -> bool {
    let now = node.now();
    let mut book = node.allocator().book();
    if node.has_leader() {
        book.leaderless_since = None;
        return false;
    }

    let since = *book.leaderless_since.get_or_insert(now);
    now >= since + LEADERLESS_TIMEOUT
}

/// Gives up on `work` at the time `until`.
async fn in_time<T>(
    node: &impl Node,
    until: Duration,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    // `biased` keeps the simulation deterministic. `work` is boxed because it is too large for the stack.
    tokio::select! {
        biased;
        done = Box::pin(work) => done,
        () = node.sleep(until.saturating_sub(node.now())) => Err(late()),
    }
}

pub fn late() -> Error {
    error(ErrorKind::NoQuorum, "the cluster did not respond in time: see vswitchctl cluster health")
}

fn error(kind: ErrorKind, message: impl Into<String>) -> Error {
    Error { kind, message: message.into(), exit_code: None }
}
