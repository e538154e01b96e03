//! Guards this node's [`LeaseBook`], and stores its idle IDs in the file `idle-leases`.

use std::collections::{BTreeSet, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io};

use tokio::sync::Notify;
use vswitch_proto::command::{Addresses, Reserve, Scope};
use vswitch_proto::id::EndpointId;
use vswitch_state::lease_book::{Borrower, Holdings, LeaseBook};
use vswitch_state::shared::SPARES_LEVEL;
use vswitch_sys::{lock, replace};

use crate::shared::{Daemon, blocking};

/// Tracks this node's leases and spare addresses. It also ensures that only one task at a time reconciles them with the cluster state.
pub struct Leases {
    daemon: Arc<Daemon>,
    book: Mutex<LeaseBook>,
    path: PathBuf,
    /// The IDs that may be in the file. The lock is held while the file is written.
    stored: Mutex<BTreeSet<EndpointId>>,
    /// Time since which this node has been seen without a leader.
    leaderless_since: Mutex<Option<Instant>>,
    /// Time at which this node last released a spare address.
    pub(super) spare_released_at: Mutex<Option<Instant>>,
    pub(super) let_go: Notify,
    /// Lock held by the running reconciliation.
    pub(super) settling: tokio::sync::Mutex<()>,
}

/// Guard that keeps a lease from being released while it has no endpoint.
pub struct Held {
    leases: Arc<Leases>,
    pub endpoint: EndpointId,
}

impl Drop for Held {
    fn drop(&mut self) {
        lock(&self.leases.book).let_go(&self.endpoint);
        self.leases.let_go.notify_one();
    }
}

impl Leases {
    /// Reads the stored IDs. Call this before the local state changes. Without the file, only existing endpoints keep their leases.
    pub fn load(daemon: &Arc<Daemon>) -> Leases {
        let path = daemon.config.data_dir.join("idle-leases");
        let bytes = fs::read(&path).unwrap_or_default();
        let stored: BTreeSet<EndpointId> = bytes.as_chunks().0.iter().copied().map(EndpointId).collect();
        let state = daemon.state();
        let attached = state.containers().flat_map(|container| {
            let overlays =
                container.attachments.iter().filter(|attachment| attachment.scope == Scope::Cluster);
            overlays.filter_map(|attachment| Some(state.endpoint_at(&container.id, &attachment.network)?.id))
        });
        let used: Vec<EndpointId> = attached.chain(state.reservations().map(|held| held.endpoint)).collect();
        used.iter().for_each(|endpoint| daemon.borrowed.add(*endpoint));
        Leases {
            daemon: Arc::clone(daemon),
            book: Mutex::new(LeaseBook::new(stored.iter().copied().chain(used))),
            path,
            stored: Mutex::new(stored),
            leaderless_since: Mutex::default(),
            spare_released_at: Mutex::default(),
            let_go: Notify::new(),
            settling: tokio::sync::Mutex::default(),
        }
    }

    /// Runs `work` with the book, unless this node is in no cluster. The state is read under the lock, because an ID stops being held
    /// only after its endpoint has entered the state.
    pub(super) fn with_book<T>(&self, work: impl FnOnce(&mut LeaseBook, Holdings<'_>) -> T) -> Option<T> {
        let mut book = lock(&self.book);
        let seen = self.daemon.recorded_snapshot();
        let is_used = |id: &EndpointId| seen.local.uses_lease(id);
        Some(work(&mut book, Holdings { shared: &seen.shared, me: seen.node?, is_used: &is_used }))
    }

    /// Protects a new lease from being released. Call this before reserving the lease.
    pub fn hold(self: &Arc<Leases>, endpoint: EndpointId) -> Held {
        lock(&self.book).hold(endpoint);
        Held { leases: Arc::clone(self), endpoint }
    }

    pub(super) fn held(&self) -> HashSet<EndpointId> {
        lock(&self.book).held().clone()
    }

    /// See [`LeaseBook::vacate`].
    pub fn vacate(&self, endpoint: EndpointId) {
        lock(&self.book).vacate(endpoint);
    }

    /// Chooses addresses that this node already has; see [`LeaseBook::borrow`].
    pub(super) fn borrow(
        self: &Arc<Leases>,
        request: &Reserve,
        is_unnamed: bool,
        has_quorum: bool,
    ) -> Option<(Held, Addresses)> {
        let (endpoint, addresses) = self.with_book(|book, holdings| {
            let borrower = Borrower { local: &self.daemon.state(), is_unnamed, has_quorum };
            // An older version releases leases without updating the file, so this needs a level that rules out a downgrade.
            let borrowed = (holdings.shared.level() >= SPARES_LEVEL)
                .then(|| book.borrow(holdings, request, borrower))?;
            borrowed.or_else(|| {
                (is_unnamed && !has_quorum).then(|| book.borrow_ipv4(holdings, request, borrower.local))?
            })
        })??;
        Some((Held { leases: Arc::clone(self), endpoint }, addresses))
    }

    /// Stops anticipating the borrowed leases that the cluster has recorded.
    pub(super) fn forget_recorded(&self) {
        let book = lock(&self.book);
        self.daemon.borrowed.forget_recorded(&self.daemon.recorded_snapshot(), book.held());
    }

    /// Returns for how long this node has had no leader, or `None` if it has one.
    pub fn leaderless_for(&self) -> Option<Duration> {
        let mut since = lock(&self.leaderless_since);
        *since = (!self.daemon.cluster.has_leader()).then(|| since.unwrap_or_else(Instant::now));
        since.map(|since| since.elapsed())
    }

    /// Returns those of the IDs whose release may be proposed. With `is_forced`, this includes held IDs.
    ///
    /// # Errors
    /// Fails if the file may still list one of them.
    pub(super) async fn give_up(
        self: &Arc<Leases>,
        endpoints: Vec<EndpointId>,
        is_forced: bool,
    ) -> io::Result<Vec<EndpointId>> {
        let leases = Arc::clone(self);
        blocking(move || {
            let mut stored = lock(&leases.stored);
            let endpoints = if is_forced {
                endpoints.iter().for_each(|endpoint| lock(&leases.book).forget(endpoint));
                endpoints
            } else {
                leases.with_book(|book, holdings| book.give_up(holdings, endpoints)).unwrap_or_default()
            };
            if endpoints.iter().any(|endpoint| stored.contains(endpoint)) {
                let rest = stored.iter().filter(|id| !endpoints.contains(id)).copied().collect();
                // A file can be removed even if the disk is full.
                *stored = write(&leases.path, &rest)
                    .map(|()| rest)
                    .or_else(|_| write(&leases.path, &BTreeSet::new()).map(|()| BTreeSet::new()))?;
            }
            Ok(endpoints)
        })
        .await
    }

    /// Stores the idle IDs if one of them is missing from the file. After a failure, the next daemon cannot borrow them.
    pub async fn store(self: &Arc<Leases>) {
        let leases = Arc::clone(self);
        let store = move || {
            let mut stored = lock(&leases.stored);
            let idle = |book: &mut LeaseBook, holdings: Holdings<'_>| {
                let idle = book.idle(holdings);
                // A held lease is about to be used, so it is not worth a write.
                let is_missing = idle.difference(&stored).any(|id| !book.held().contains(id));
                Some(idle).filter(|_| is_missing && holdings.shared.level() >= SPARES_LEVEL)
            };
            let Some(idle) = leases.with_book(idle).flatten() else {
                return;
            };
            match write(&leases.path, &idle) {
                Ok(()) => *stored = idle,
                Err(error) => {
                    tracing::warn!(%error, "cannot store the addresses that this node may assign without a quorum");
                    stored.extend(idle);
                }
            }
        };
        blocking(store).await;
    }
}

/// Replaces the file durably. It consists of the IDs, 32 bytes each, and is removed if there are none.
fn write(path: &Path, endpoints: &BTreeSet<EndpointId>) -> io::Result<()> {
    let bytes: Vec<u8> = endpoints.iter().flat_map(|endpoint| endpoint.0).collect();
    if bytes.is_empty() {
        replace::ignore_absent(fs::remove_file(path))?;
    } else {
        replace::by_rename(path, &bytes, 0o600)?;
    }
    path.parent().map_or(Ok(()), |dir| fs::File::open(dir)?.sync_all())
}
