//! Connects the [allocator](vswitch_state::allocator) of overlay addresses to the cluster, the clock and the host.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use vswitch_consensus::service::ClusterError;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{Addresses, Attachment, Command, SharedChange};
use vswitch_proto::id::{EndpointId, NetworkId};
use vswitch_state::allocator::{self, Allocator, Node};
use vswitch_state::shared::SharedApplied;
use vswitch_state::{Endpoint, Rejected, Snapshot};
use vswitch_sys::{lock, task};

use super::Control;
use super::commit::commit;
use super::order::Subject;
use crate::host::interface::{dead, identity};
use crate::shared::waits::{Pauses, Wanted};
use crate::shared::{blocking, cluster_failed, error, lease_file, random_bytes, random_request_id};
pub use vswitch_state::allocator::settle_soon;

/// Minimum interval between reconciliations. Each one scans all leases, and other nodes may cause thousands of changes.
const PAUSE: Duration = Duration::from_millis(50);

/// Backoff for retrying a lease reservation or Docker network binding that the cluster rejects.
const REFUSED: Pauses = Pauses { first: Duration::from_secs(1), longest: Duration::from_secs(30) };

/// Reconciles the leases after every change, for as long as the daemon runs.
pub async fn keep(control: Control) {
    let mut cluster = control.daemon.cluster.watch();
    let mut local = control.daemon.revisions();

    loop {
        cluster.mark_unchanged();
        local.mark_unchanged();
        let pause = allocator::reconcile(&control).await;

        tokio::select! {
            changed = cluster.changed() => if changed.is_err() { return },
            changed = local.changed() => if changed.is_err() { return },
            () = control.allocator().let_go() => {}
            () = sleep(pause) => {}
        }
        sleep(PAUSE).await;
    }
}

impl Node for Control {
    fn allocator(&self) -> &Arc<Allocator> {
        &self.daemon.allocator
    }

    fn recorded(&self) -> Snapshot {
        self.daemon.recorded_snapshot()
    }

    fn has_leader(&self) -> bool {
        self.daemon.cluster.has_leader()
    }

    fn check_may_assign(&self, network: &NetworkId) -> Result<(), Error> {
        self.daemon.check_encryption(network)?;
        self.daemon.cluster.check_may_assign_addresses().map_err(cluster_failed)
    }

    fn new_id(&self) -> EndpointId {
        EndpointId(random_bytes())
    }

    fn now(&self) -> Duration {
        self.daemon.started_at.elapsed()
    }

    fn warn(&self, message: &str) {
        tracing::warn!("{message}");
    }

    fn refused(&self, claim: SharedChange, reason: &str) {
        let Some(wanted) = wanted(&claim) else { return tracing::debug!("{reason}") };
        self.daemon.wait_for(wanted, reason, REFUSED, (self.clone(), claim), |(control, claim)| async move {
            allocator::retry(&control, &claim).await
        });
    }

    fn is_retrying(&self, claim: &SharedChange) -> bool {
        wanted(claim).is_some_and(|wanted| self.daemon.waits.has(&wanted))
    }

    async fn sleep(&self, time: Duration) {
        sleep(time).await;
    }

    async fn propose(&self, change: SharedChange) -> Result<Result<SharedApplied, Rejected>, Error> {
        match Box::pin(self.daemon.cluster.propose(change, random_request_id())).await {
            Err(ClusterError::Rejected(refusal)) => Ok(Err(refusal)),
            // A change that takes effect later is harmless, because the next reconciliation corrects it.
            answer => answer.map(Ok).map_err(|error| cluster_failed(error.without_effect())),
        }
    }

    async fn catch_up(&self) -> Result<(), Error> {
        Box::pin(self.daemon.cluster.linearizable_read()).await.map(drop).map_err(cluster_failed)
    }

    async fn store(&self, released: Vec<EndpointId>) -> Result<(), Error> {
        let control = self.clone();
        let stored = blocking(move || {
            let write = |ids: &_| lease_file::write(&control.daemon.config.data_dir, ids);
            allocator::store(&control, &mut lock(&control.daemon.stored_leases), &released, write)
        });

        stored.await.map_err(|error| {
            let message =
                format!("cannot store the addresses that this node may assign without a quorum: {error}");
            cluster_failed(ClusterError::StoreFailed(message))
        })
    }

    async fn is_taken_on_lan(&self, wanted: &Attachment, addresses: Addresses) -> bool {
        let seen = self.snapshot();
        let Some(network) = seen.shared.network(&wanted.network).filter(|network| network.has_parent())
        else {
            return false;
        };

        let ipv4 = if wanted.ipv4.is_none() { addresses.ipv4 } else { None };
        let ipv6 = if wanted.ipv6.is_none() { addresses.ipv6 } else { None };
        let mut chosen = ipv4.map(IpAddr::V4).into_iter().chain(ipv6.map(IpAddr::V6));
        if chosen.any(|ip| self.daemon.dataplane.tables().outside.is_node_or_router(ip)) {
            return true;
        }

        let Some(ip) = ipv4 else { return false };
        self.host.lans.probe(network.vni, addresses.mac, ip).await.is_some()
    }

    async fn renumber(&self, old: Endpoint, addresses: Addresses) -> Result<(), Error> {
        // A separate task finishes the change even if the caller times out.
        task::spawn(renumber(self.clone(), old, addresses)).await.map_err(failed)?
    }
}

async fn renumber(control: Control, old: Endpoint, addresses: Addresses) -> Result<(), Error> {
    let _ordered = control.order.turn(Subject::Container(old.container)).await;
    let state = control.state();
    let endpoint = old.id;

    let is_unchanged = state.endpoint(&endpoint).is_some_and(|now| now.interface == old.interface);
    if !is_unchanged {
        return Ok(());
    }
    let Some(lost) = old.interface else { return Ok(()) };
    let Some(container) = state.container(&old.container) else { return Ok(()) };

    // The dead interface gets its new addresses in place. Deleting it would send its traffic to the default route for a moment.
    let daemon = Arc::clone(&control.daemon);
    let name = if container.owner().is_none() { Some(lost.name()) } else { None };
    let wanted = identity::Wanted { endpoint, port: lost.port, name, mac: lost.mac };
    if container.kind.sockets().is_none() {
        let source = control.host.namespaces.of(container);
        let prepared = source.with(move |namespace| dead::prepare_renumbering(&daemon, namespace, &wanted));
        prepared.await.map_err(failed)?.map_err(failed)?;
    }

    commit(&control, random_request_id(), Command::Renumber { endpoint, addresses }, None).await?;
    control.warn(&control.allocator().note_renumbered(container, &lost, addresses));
    Ok(())
}

fn failed(reason: impl std::fmt::Display) -> Error {
    error(ErrorKind::Failed, reason.to_string())
}

/// Returns the key under which a rejected claim is retried. Claims without a key are proposed again after the next change.
fn wanted(claim: &SharedChange) -> Option<Wanted> {
    match claim {
        SharedChange::Reserve(request) => Some(Wanted::Lease(request.container, request.endpoint)),
        SharedChange::Bind { docker, .. } => Some(Wanted::Binding(*docker)),
        _ => None,
    }
}
