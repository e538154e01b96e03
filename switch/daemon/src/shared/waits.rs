//! The daemon's single retry mechanism, for actions that cannot be completed yet.
//!
//! A container may need another container, an address, a lease, a port or a mount that appears a moment later. This is most
//! common after boot, when the parts of a host come up in any order. A function that cannot complete an action calls
//! [`Daemon::wait_for`] with the [action](Wanted), the reason and a retry function. This creates a *wait*, which is retried with
//! exponential backoff until it succeeds or is no longer needed:
//!
//! - An attempt that finds the action unnecessary returns `Ok`.
//! - A change that cancels the action, or completes it in another way, [removes](Waits::remove) the wait.
//! - When a resource appears (an address, a container), the waits that may need it are [retried immediately](Waits::retry_now).
//!
//! `ps`, `inspect` and `info` show the waits. Each new reason is logged, and also emits an event if it concerns a container.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use vswitch_proto::id::{ContainerId, EndpointId, NetworkId, PortId};

use super::{Daemon, feed, now_ms};

mod list;

use list::{Attempt, News, WaitList};
pub use list::{Pauses, Shown};
use vswitch_sys::{lock, task};

/// Maximum number of retries started in one batch.
const AT_ONCE: usize = 64;
/// Delay between two batches of retries.
const BETWEEN: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wanted {
    /// Starting a container according to its restart policy.
    Start(ContainerId),
    /// Finding out whether a container started by a previous daemon is still running.
    Process(ContainerId),
    /// Creating or removing a port's interface.
    Interface(ContainerId, PortId),
    /// Creating or removing an interface in a third-party driver's network.
    External(ContainerId, EndpointId),
    /// Releasing addresses that a third-party IPAM driver assigned.
    Addresses(ContainerId, NetworkId),
    Routes(ContainerId),
    DummyRoutes(ContainerId),
    Link(ContainerId, PortId),
    Names(ContainerId),
    Published(ContainerId),
    /// Publishing the cluster-wide ports of a Docker endpoint.
    ClusterPorts(ContainerId),
    /// Obtaining an endpoint's addresses in an overlay network.
    Lease(ContainerId, EndpointId),
    /// Recording in the cluster that this node's Docker Engine uses an overlay network.
    Binding(NetworkId),
    /// Waiting for this host to get the address at which other nodes reach it.
    Address,
    /// Binding the address of the metrics endpoint.
    Metrics,
    /// Joining the cluster.
    Membership,
    /// Writing to the local store again, after a write has failed.
    Store,
    /// Deleting the files of a removed container.
    Files(ContainerId),
}

impl Wanted {
    pub fn container(&self) -> Option<ContainerId> {
        match self {
            Wanted::Start(id) | Wanted::Process(id) | Wanted::Routes(id) | Wanted::Names(id) => Some(*id),
            Wanted::Published(id) | Wanted::Interface(id, _) | Wanted::External(id, _) => Some(*id),
            Wanted::Addresses(id, _) | Wanted::Lease(id, _) | Wanted::Link(id, _) => Some(*id),
            Wanted::ClusterPorts(id) | Wanted::Files(id) | Wanted::DummyRoutes(id) => Some(*id),
            Wanted::Binding(_) | Wanted::Address | Wanted::Metrics | Wanted::Membership | Wanted::Store => {
                None
            }
        }
    }
}

impl fmt::Display for Wanted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Wanted::Start(_) => "start",
            Wanted::Process(_) => "state",
            Wanted::Interface(..) | Wanted::External(..) => "interface",
            Wanted::Addresses(..) => "address release",
            Wanted::Routes(_) | Wanted::DummyRoutes(_) => "routes",
            Wanted::Link(..) => "link",
            Wanted::Names(_) => "names",
            Wanted::Published(_) => "published ports",
            Wanted::ClusterPorts(_) => "cluster-wide ports",
            Wanted::Lease(..) => "addresses",
            Wanted::Binding(_) => "Docker network",
            Wanted::Address => "address of this node",
            Wanted::Metrics => "address for metrics",
            Wanted::Membership => "cluster membership",
            Wanted::Store => "storing changes",
            Wanted::Files(_) => "file removal",
        })
    }
}

type AttemptFuture = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

type Again = Arc<dyn Fn() -> AttemptFuture + Send + Sync>;

/// All actions that are waiting to be retried. They are kept only in memory, and the daemon rediscovers them at startup.
#[derive(Default)]
pub struct Waits {
    list: Mutex<WaitList<Again>>,
    has_changed: Notify,
}

impl Waits {
    /// Cancels the retries of an action that is no longer needed or was completed elsewhere. Returns whether any were scheduled.
    pub fn remove(&self, wanted: &Wanted) -> bool {
        lock(&self.list).remove(wanted)
    }

    /// Immediately retries the blocked actions that match `is_it`. Call this when a resource that they may need has appeared.
    pub fn retry_now(&self, is_it: impl Fn(&Wanted) -> bool) {
        lock(&self.list).retry_now(is_it, Instant::now());
        self.has_changed.notify_one();
    }

    pub fn has(&self, wanted: &Wanted) -> bool {
        lock(&self.list).has(wanted)
    }

    pub fn shown(&self) -> Vec<Shown> {
        lock(&self.list).shown(Instant::now())
    }

    /// Sleeps until the next retry may be due.
    async fn next(&self) {
        let next = lock(&self.list).next();
        let due = async {
            match next {
                Some(next) => tokio::time::sleep_until(next.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = due => {}
            () = self.has_changed.notified() => {}
        }
    }
}

impl Daemon {
    /// Schedules retries of an action that cannot be completed now, and reports the reason if it is new.
    ///
    /// `again` is called with `context`. It returns `Ok` once the action is done or no longer needed, and otherwise the reason
    /// why it is still blocked.
    pub fn wait_for<C, F, T>(&self, wanted: Wanted, reason: &str, pauses: Pauses, context: C, again: F)
    where
        C: Clone + Send + Sync + 'static,
        F: Fn(C) -> T + Send + Sync + 'static,
        T: Future<Output = Result<(), String>> + Send + 'static,
    {
        if self.wait_in_silence(wanted, reason, pauses, context, again) {
            self.report_wait(&wanted, reason);
        }
    }

    /// Schedules retries like [`Daemon::wait_for`], for callers that have already reported the reason. Returns whether the reason
    /// is new.
    pub fn wait_in_silence<C, F, T>(
        &self,
        wanted: Wanted,
        reason: &str,
        pauses: Pauses,
        context: C,
        again: F,
    ) -> bool
    where
        C: Clone + Send + Sync + 'static,
        F: Fn(C) -> T + Send + Sync + 'static,
        T: Future<Output = Result<(), String>> + Send + 'static,
    {
        let again: Again = Arc::new(move || Box::pin(again(context.clone())));
        let is_new = lock(&self.waits.list).add(wanted, reason, pauses, again, Instant::now());
        self.waits.has_changed.notify_one();
        is_new
    }

    /// Logs why an action is blocked, and emits an event if it concerns a container.
    fn report_wait(&self, wanted: &Wanted, reason: &str) {
        let id = wanted.container();
        let state = self.state();
        let name = id.and_then(|id| state.container(&id)).map(|container| container.name.to_string());
        tracing::warn!(
            container = name,
            error = reason,
            "cannot complete an action yet, will retry: {wanted}"
        );
        let Some(id) = id else { return };
        let attributes = [("error".to_owned(), reason.to_owned())].into();
        let id = id.to_string();
        let name = name.unwrap_or_default();
        let event = feed::NewEvent { kind: "container", action: "trouble", id, name, attributes };
        self.feed.publish(now_ms(), vec![event]);
    }

    fn finish(&self, attempt: &Attempt<Again>, result: Result<(), String>) {
        let news = lock(&self.waits.list).finish(attempt, result, Instant::now());
        match news {
            Some(News::Reason(reason)) => self.report_wait(&attempt.wanted, &reason),
            Some(News::Over { had_reason: true }) => {
                let id = attempt.wanted.container();
                let state = self.state();
                let name = id.and_then(|id| state.container(&id)).map(|container| container.name.as_str());
                tracing::info!(container = name, "action is no longer pending: {}", attempt.wanted);
            }
            Some(News::Over { had_reason: false }) | None => {}
        }
        self.waits.has_changed.notify_one();
        // Wake the tasks that are waiting for a container, so that they check whether the container is still blocked.
        self.wake();
    }
}

/// Runs each retry in its own task when it is due, for as long as the daemon runs.
pub async fn keep(daemon: Arc<Daemon>) {
    loop {
        let due = lock(&daemon.waits.list).due(Instant::now(), AT_ONCE);
        let is_crowded = due.len() == AT_ONCE;
        for attempt in due {
            let daemon = Arc::clone(&daemon);
            task::spawn(async move {
                // Use a nested task, so that a panic fails only this attempt and the action is still retried.
                let tried = tokio::spawn((attempt.again)()).await;
                let result =
                    tried.unwrap_or_else(|error| Err(format!("internal error in vswitchd: {error}")));
                daemon.finish(&attempt, result);
            });
        }

        if is_crowded {
            tokio::time::sleep(BETWEEN).await;
        } else {
            daemon.waits.next().await;
        }
    }
}
