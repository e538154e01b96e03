//! Maintains this node's records in the cluster state: its address leases in overlay networks, with the containers' names and
//! ports, and the networks that its Docker Engine uses.
//!
//! # Theory of operation
//! A lease is reserved before its endpoint is created, and released after the endpoint is removed. Anything may happen in
//! between: a command is rejected, the daemon is killed, or the quorum is lost. For that reason, no code path releases a lease
//! directly. It only [holds](Leases::hold) the lease while it creates the endpoint.
//!
//! [`settle`] then reconciles the cluster state with what the node [claims](vswitch_state::claims). It releases leases that have
//! no endpoint and are not held. For endpoints without a lease (after this node was removed and rejoined), it reserves their
//! current addresses. If another endpoint has taken those addresses, the endpoint [waits](crate::shared::waits) without an
//! interface.
//!
//! [`keep`] runs this reconciliation after every change, and retries it after a failure.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{Addresses, Reserve, SharedChange};
use vswitch_proto::id::EndpointId;

use super::Control;
use crate::host::lan;
use crate::shared::waits::{Pauses, Wanted};
use crate::shared::{cluster_failed, random_request_id};
use vswitch_consensus::service::ClusterError;
use vswitch_state::Snapshot;
use vswitch_state::claims::{self, claims};
use vswitch_state::shared::SharedApplied;
use vswitch_sys::lock;

/// Minimum interval between reconciliations of this node's address leases. Each reconciliation scans all leases, and other nodes
/// may cause thousands of changes.
const PAUSE: Duration = Duration::from_millis(50);

const RETRY: Duration = Duration::from_secs(1);

/// Interval between reconciliations when nothing changes.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Backoff for retrying a lease reservation or Docker network binding that the cluster rejects.
const REFUSED: Pauses = Pauses { first: Duration::from_secs(1), longest: Duration::from_secs(30) };

/// Maximum time that a request waits for its released addresses and new DNS names to be recorded in the cluster state.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Tracks the address leases whose endpoints are still being created. It also ensures that only one task at a time reconciles
/// this node's leases with the cluster state.
#[derive(Debug, Default)]
pub struct Leases {
    held: Mutex<HashSet<EndpointId>>,
    let_go: Notify,
    /// Lock held by the running reconciliation.
    settling: tokio::sync::Mutex<()>,
}

/// Guard that keeps a lease from being released while it has no endpoint.
#[derive(Debug)]
pub struct Held {
    leases: Arc<Leases>,
    endpoint: EndpointId,
}

impl Leases {
    /// Protects a lease from being released. Call this before reserving the lease.
    pub fn hold(self: &Arc<Leases>, endpoint: EndpointId) -> Held {
        lock(&self.held).insert(endpoint);
        Held { leases: Arc::clone(self), endpoint }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        lock(&self.leases.held).remove(&self.endpoint);
        self.leases.let_go.notify_one();
    }
}

/// Reconciles the leases after every change, for as long as the daemon runs.
pub async fn keep(control: Control) {
    let mut cluster = control.daemon.cluster.watch();
    let mut local = control.daemon.revisions();
    loop {
        cluster.mark_unchanged();
        local.mark_unchanged();
        let pause = match settle(&control).await {
            Ok(()) => POLL_INTERVAL,
            Err(error) => {
                tracing::debug!("cannot update the address leases yet: {error}");
                RETRY
            }
        };
        tokio::select! {
            changed = cluster.changed() => if changed.is_err() { return },
            changed = local.changed() => if changed.is_err() { return },
            () = control.leases.let_go.notified() => {}
            () = tokio::time::sleep(pause) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Updates this node's address leases in the cluster state, giving up after `SETTLE_TIMEOUT`. The background task [`keep`]
/// completes any remaining work later.
pub async fn settle_soon(control: &Control) {
    if control.snapshot().node.is_some() {
        _ = tokio::time::timeout(SETTLE_TIMEOUT, settle(control)).await;
    }
}

/// Runs one reconciliation, which updates the cluster state to match this node's state. An update that the cluster rejects is
/// retried with backoff or after the next change.
async fn settle(control: &Control) -> Result<(), ClusterError> {
    let _alone = control.leases.settling.lock().await;
    for claim in find_claims(control) {
        let wanted = wanted(&claim);
        if wanted.is_some_and(|wanted| control.daemon.waits.has(&wanted)) {
            continue;
        }
        let Some(reason) = propose(control, &claim).await? else { continue };
        let Some(wanted) = wanted else {
            tracing::debug!("{reason}");
            continue;
        };
        let context = (control.clone(), claim);
        control.daemon.wait_for(wanted, &reason, REFUSED, context, |(control, claim)| async move {
            claim_again(&control, &claim).await
        });
    }
    Ok(())
}

/// Reserves an address lease. The caller must [hold](Leases::hold) the lease. If the cluster grants it after the caller has given
/// up, the next reconciliation releases it.
///
/// On a LAN, the cluster may choose an address that another machine has. That lease is exchanged for the next one.
pub async fn reserve(control: &Control, request: Reserve) -> Result<Addresses, Error> {
    let seen = control.snapshot();
    let network = seen.shared.network(&request.attachment.network).filter(|network| network.has_parent());
    for _ in 0..lan::PROBED_MAX {
        let addresses = reserve_once(control, request.clone()).await.map_err(cluster_failed)?;
        let Some(network) = network else { return Ok(addresses) };
        // Addresses that the request names have been checked already.
        let ipv4 = addresses.ipv4.filter(|_| request.attachment.ipv4.is_none());
        let ipv6 = addresses.ipv6.filter(|_| request.attachment.ipv6.is_none());
        let mut chosen = ipv4.map(IpAddr::V4).into_iter().chain(ipv6.map(IpAddr::V6));
        let mut is_taken = chosen.any(|ip| control.daemon.dataplane.tables().outside.is_node_or_router(ip));
        if !is_taken && let Some(ip) = ipv4 {
            is_taken = control.host.lans.probe(network.vni, addresses.mac, ip).await.is_some();
        }
        if !is_taken {
            return Ok(addresses);
        }
        let release = SharedChange::Release { endpoints: vec![request.endpoint] };
        control.daemon.cluster.propose(release, random_request_id()).await.map_err(cluster_failed)?;
    }
    Err(lan::no_free_address())
}

/// Proposes one address lease.
///
/// The request may conflict with an obsolete lease of this node, whose endpoint was just removed or was lost in a crash. After a
/// conflict, all obsolete leases are released and the request is retried once. The retry happens even if there are none, since
/// [`settle`] may have just released the conflicting lease.
async fn reserve_once(control: &Control, request: Reserve) -> Result<Addresses, ClusterError> {
    let propose = |change| control.daemon.cluster.propose(change, random_request_id());
    let request = SharedChange::Reserve(request);
    let reserved = async {
        match propose(request.clone()).await {
            Err(ClusterError::Rejected(refusal)) if refusal.kind() == ErrorKind::Conflict => {}
            answer => return answer,
        }
        let is_release = |claim: &SharedChange| matches!(claim, SharedChange::Release { .. });
        for release in find_claims(control).into_iter().filter(is_release) {
            propose(release).await?;
        }
        propose(request).await
    };
    match reserved.await.map_err(ClusterError::without_effect)? {
        SharedApplied::Reserved { addresses, .. } => Ok(addresses),
        _ => Err(ClusterError::Unexpected),
    }
}

/// Returns the changes that would bring the cluster state in line with this node's state. Empty outside a cluster.
fn find_claims(control: &Control) -> Vec<SharedChange> {
    // Read the leases first, then the held set, then the endpoints. If a lease from the first read is not held, its endpoint
    // either exists by the last read or will never be created.
    let before = control.snapshot().shared;
    let mut held = lock(&control.leases.held).clone();
    let seen = control.snapshot();
    if seen.node.is_none() {
        return Vec::new();
    }
    let changed = seen.shared.changed_leases(&before);
    let newer = changed.iter().filter(|change| change.before.is_none());
    held.extend(newer.filter_map(|change| change.after).map(|lease| lease.endpoint));
    claims(seen.view(), &held)
}

async fn claim_again(control: &Control, refused: &SharedChange) -> Result<(), String> {
    let Some(claim) = claims::again(control.snapshot().view(), refused) else { return Ok(()) };
    propose(control, &claim).await.map_err(|error| error.to_string())?.map_or(Ok(()), Err)
}

/// Proposes an update of this node's leases or bindings to the cluster. Returns the reason if the cluster rejects it.
async fn propose(control: &Control, claim: &SharedChange) -> Result<Option<String>, ClusterError> {
    let Snapshot { shared, node, .. } = control.snapshot();
    // Do not propose a claim that is certain to be rejected. It would still add a log entry, which would wake this task to
    // propose it again.
    let foreseen = node.and_then(|node| shared.foresee(node, claim).err());
    let refusal = match foreseen {
        Some(refusal) => refusal,
        None => match control.daemon.cluster.propose(claim.clone(), random_request_id()).await {
            Ok(_) => return Ok(None),
            Err(ClusterError::Rejected(refusal)) => refusal,
            Err(error) => return Err(error),
        },
    };
    let effect = match claim {
        SharedChange::Reserve(_) => "the container has no interface in its overlay network".into(),
        SharedChange::Bind { docker, .. } => {
            format!("other nodes may remove the overlay network used by Docker network {}", docker.short())
        }
        SharedChange::Publish { .. } => "cannot publish a container's ports on other nodes".into(),
        SharedChange::SetLink { .. } => "cannot send the link state to the other end of a wire".into(),
        SharedChange::Describe { .. } => "cannot send a container's DNS names to other nodes".into(),
        _ => "cannot update the address leases yet".to_owned(),
    };
    Ok(Some(format!("{effect}: {refusal}")))
}

/// Returns the key under which a rejected cluster update is added to the retry queue. Only lease reservations and Docker network
/// bindings have a key. Other updates are proposed again after the next state change.
fn wanted(claim: &SharedChange) -> Option<Wanted> {
    match claim {
        SharedChange::Reserve(request) => Some(Wanted::Lease(request.container, request.endpoint)),
        SharedChange::Bind { docker, .. } => Some(Wanted::Binding(*docker)),
        _ => None,
    }
}
