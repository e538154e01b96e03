//! Leases of this node: addresses in the cluster's networks, with names and ports of containers, and networks of a Docker engine.
//!
//! # Theory of operation
//! A lease is reserved before its endpoint is made and released after it is gone. In between anything may happen: a
//! command is rejected, the daemon is killed, the quorum is lost. So no code path releases the lease that it reserved.
//! It [holds](Leases::hold) the lease while the endpoint is being made, and [`settle`] proposes what the node
//! [claims](vswitch_state::claims): leases that neither have an endpoint nor are held are released, and endpoints without a
//! lease (after this node was removed and joined again) reserve the addresses that they have. If another endpoint has these by
//! now, the endpoint [waits](crate::shared::waits) without an interface.
//!
//! [`keep`] settles after every change, and retries after a while.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use vswitch_proto::api::ErrorKind;
use vswitch_proto::command::{Addresses, Reserve, SharedChange};
use vswitch_proto::id::EndpointId;

use super::Control;
use crate::shared::random_request_id;
use crate::shared::waits::{Pauses, Wanted};
use vswitch_consensus::service::ClusterError;
use vswitch_state::Snapshot;
use vswitch_state::claims::{self, claims};
use vswitch_state::shared::SharedApplied;
use vswitch_sys::lock;

/// Pause between two comparisons, which look at all leases: changes elsewhere come by the thousand.
const PAUSE: Duration = Duration::from_millis(50);

const RETRY: Duration = Duration::from_secs(1);

/// Time between two comparisons without a change.
const LOOK: Duration = Duration::from_secs(30);

/// Pauses while the cluster refuses a claim.
const REFUSED: Pauses = Pauses { first: Duration::from_secs(1), longest: Duration::from_secs(30) };

/// Time that a request waits for its addresses to be free for other nodes, and for its names to be known there.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Leases whose endpoints are being made, and the comparison that is under way.
#[derive(Debug, Default)]
pub struct Leases {
    held: Mutex<HashSet<EndpointId>>,
    let_go: Notify,
    /// Held by the comparison that is under way.
    settling: tokio::sync::Mutex<()>,
}

/// Keeps a lease without an endpoint from being released, until this is dropped.
#[derive(Debug)]
pub struct Held {
    leases: Arc<Leases>,
    endpoint: EndpointId,
}

impl Leases {
    /// Holds a lease. To be called before it is reserved.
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

/// Settles after every change, for as long as the daemon runs.
pub async fn keep(control: Control) {
    let mut cluster = control.daemon.cluster.watch();
    let mut local = control.daemon.revisions();
    loop {
        cluster.mark_unchanged();
        local.mark_unchanged();
        let pause = match settle(&control).await {
            Ok(()) => LOOK,
            Err(error) => {
                tracing::debug!("leases stay as they are for now: {error}");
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

/// Settles, for a while. What is not settled in time is settled by [`keep`].
pub async fn settle_soon(control: &Control) {
    if control.snapshot().node.is_some() {
        _ = tokio::time::timeout(SETTLE_TIMEOUT, settle(control)).await;
    }
}

/// Makes the cluster's state match this node's, once. A refused claim waits, or is made again after the next change.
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

/// Reserves a lease, which the caller [holds](Leases::hold). One that comes late is no longer held, so it is released.
///
/// A lease of this node that is about to be released may be in the way: that of an endpoint which has just ended, or one from
/// before a crash. So after a conflict such leases are released, and the request is made once more. That is done also if none is
/// found, since [`settle`] may have released it after the refusal.
pub async fn reserve(control: &Control, request: Reserve) -> Result<Addresses, ClusterError> {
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

/// Compares this node's state with that of its cluster, if it is in one.
fn find_claims(control: &Control) -> Vec<SharedChange> {
    // In this order: a lease that was there before and is no longer held has its endpoint by now, or will have none.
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

/// Proposes a claim. Returns the reason if the cluster refuses it.
async fn propose(control: &Control, claim: &SharedChange) -> Result<Option<String>, ClusterError> {
    let Snapshot { shared, node, .. } = control.snapshot();
    // A refusal that can be foreseen is not proposed: it would be an entry of the log, which wakes those who propose the next.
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
        SharedChange::Reserve(_) => "it has no interface in its overlay network".into(),
        SharedChange::Bind { docker, .. } => {
            format!("others may remove the network {} of Docker's", docker.short())
        }
        SharedChange::Publish { .. } => "other nodes do not publish the ports of a container".into(),
        SharedChange::SetLink { .. } => "the other end of a wire does not know the state of its link".into(),
        SharedChange::Describe { .. } => "other nodes do not know the names of a container".into(),
        _ => "leases stay as they are for now".to_owned(),
    };
    Ok(Some(format!("{effect}: {refusal}")))
}

/// Wait of a refused claim; `None` for one that is simply made again after the next change.
fn wanted(claim: &SharedChange) -> Option<Wanted> {
    match claim {
        SharedChange::Reserve(request) => Some(Wanted::Lease(request.container, request.endpoint)),
        SharedChange::Bind { docker, .. } => Some(Wanted::Binding(*docker)),
        _ => None,
    }
}
