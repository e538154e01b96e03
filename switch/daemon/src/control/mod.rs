//! The pipeline that every state change goes through.
//!
//! 1. Each operation is a function in the module of the object that it affects. It resolves names to IDs, requests what it needs
//!    from the cluster, and waits for earlier changes to the same object; see [`change`] and [`order`].
//! 2. The operation then chooses the [`Command`](vswitch_proto::command::Command)s that fulfill the request.
//! 3. [`commit`] writes each command to the log and applies it, or rejects it without any effect. Only a command that records
//!    a fact may take effect before it is written.
//! 4. [`reconcile`] turns the difference between the old and new state into actions on the host and tables for the data plane.
//! 5. [`jobs`] runs the actions in per-container queues, so a job that hangs blocks no other container. If an action fails for
//!    the container being changed, a compensating command rolls the change back. Other failures are
//!    [retried](crate::shared::waits).
//!
//! Each change runs in its own task, and every wait has a timeout. Changes exclude each other only in steps 3 and 4, under the
//! lock of [`Core`]. That lock is never held while jobs run on the host.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, mpsc, oneshot};
use vswitch_proto::id::{ContainerId, PortId};

use crate::dns::docker::DockerDns;
use crate::host::Host;
use crate::paths::underlay_probe::ProbeRuns;
use crate::shared::Daemon;
use vswitch_consensus::Replica;
use vswitch_state::{Phase, Snapshot, State};

pub mod change;
pub mod commit;
pub mod host_addresses;
pub mod host_jobs;
pub mod jobs;
pub mod leases;
pub mod order;
pub mod reconcile;
mod store;

use host_jobs::{HostJob, HostWorker};
use jobs::Jobs;
use order::Order;
use reconcile::Followed;
use store::Store;

/// Maximum number of concurrent changes per client. Further changes are queued.
pub const CHANGES_OF_CLIENT_MAX: usize = 16;

/// Maximum number of concurrent changes across all clients.
const CHANGES_MAX: u32 = 256;

/// Time allowed for running changes to finish when the daemon stops.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

/// Handle through which requests change the daemon's state. It is cheap to clone, and each API client has its own.
#[derive(Clone)]
pub struct Control {
    pub daemon: Arc<Daemon>,
    pub host: Arc<Host>,
    pub probes: Arc<ProbeRuns>,
    pub docker_dns: Arc<DockerDns>,
    pub jobs: Jobs<HostJob>,
    pub order: Arc<Order>,
    pub events: mpsc::Sender<ControlEvent>,
    core: Arc<tokio::sync::Mutex<Core>>,
    /// Semaphores that limit concurrent changes: one for this client, and one for all clients.
    permits: [Arc<Semaphore>; 2],
}

/// A notification for the higher layers; see [`events`](crate::events).
pub enum ControlEvent {
    /// The network namespace of an adopted container no longer exists or was replaced.
    NamespaceLost(ContainerId),
    /// A port's TAP was deleted by another program.
    PortDied(PortId),
    /// Requests up-to-date container lists from the container engines, before a client removes orphaned objects. The reply says
    /// which of the given endpoints belong to containers that are still starting, since the engines do not list those yet.
    AskOrchestrators(Vec<ContainerId>, oneshot::Sender<Vec<ContainerId>>),
}

/// The local state with its log, and the state last applied to the host. Only one command accesses them at a time.
struct Core {
    store: Store,
    followed: Followed,
    /// Whether changes are applied to the host. This is set once recovery has finished.
    is_following: bool,
}

impl Control {
    /// Creates the daemon's control handle. Changes are queued until it is [opened](Control::open).
    pub fn new(replica: Replica, daemon: Arc<Daemon>, events: mpsc::Sender<ControlEvent>) -> Control {
        let host = Arc::new(Host::new(Arc::clone(&daemon)));
        let core = Core { store: Store::new(replica), followed: Followed::default(), is_following: false };
        let core = Arc::new(tokio::sync::Mutex::new(core));
        let worker =
            HostWorker::new(Arc::clone(&host), Arc::clone(&daemon), Arc::clone(&core), events.clone());
        let docker_dns = Arc::new(DockerDns::new(Arc::clone(&daemon), Arc::clone(&host.namespaces)));

        Control {
            host,
            probes: Arc::default(),
            docker_dns,
            jobs: worker.jobs(),
            order: Arc::default(),
            events,
            core,
            permits: [CHANGES_OF_CLIENT_MAX, 0].map(|permits| Arc::new(Semaphore::new(permits))),
            daemon,
        }
    }

    /// Returns a handle for one client, whose concurrent changes are limited by the semaphore `permits`.
    pub fn of(&self, permits: Arc<Semaphore>) -> Control {
        let mut control = self.clone();
        control.permits[0] = permits;
        control
    }

    pub fn state(&self) -> Arc<State> {
        self.daemon.state()
    }

    /// Returns a snapshot of the local state and the cluster state.
    pub fn snapshot(&self) -> Snapshot {
        self.daemon.snapshot()
    }

    pub fn is_active(&self, id: &ContainerId) -> bool {
        let state = self.state();
        let phase = state.container(id).map(|container| &container.phase);
        matches!(phase, Some(Phase::Created | Phase::Running))
    }

    /// Asks the container engines which objects they still use. Call this before removing an engine's objects. Returns the subset
    /// of `endpoints` whose containers are still starting, or `None` if there is no reply.
    pub async fn ask_orchestrators(&self, endpoints: Vec<ContainerId>) -> Option<Vec<ContainerId>> {
        let (reply, answer) = oneshot::channel();
        self.events.send(ControlEvent::AskOrchestrators(endpoints, reply)).await.ok()?;
        answer.await.ok()
    }

    /// Allows queued and new changes to start. Call this after recovery.
    pub fn open(&self) {
        self.permits[1].add_permits(CHANGES_MAX as usize);
    }

    /// Waits up to `FINISH_TIMEOUT` for running changes to finish, rejects new ones, and writes the deferred commands.
    pub async fn finish(&self) {
        let all = self.permits[1].acquire_many(CHANGES_MAX);
        if tokio::time::timeout(FINISH_TIMEOUT, all).await.is_err() {
            tracing::warn!(
                "some changes did not finish; vswitchd will complete them or roll them back at its next start"
            );
        }
        self.permits[1].close();

        if let Err(cause) = commit::flush(self).await {
            tracing::warn!(
                "the local store is not writable, so recent exits and stops may not be stored: {cause}"
            );
        }
    }
}
