//! Brings the cluster's records in line with what the node [claims](crate::claims). A request may fail and a daemon may be killed at
//! any step, so no other code ends a lease whose endpoint is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use vswitch_proto::api::Error;
use vswitch_proto::command::SharedChange;
use vswitch_proto::id::EndpointId;

use super::book::{Book, Release, Stage};
use super::{Node, awaits_migration, error, in_time, is_cut_off, late, obtain, with_book};
use crate::claims::{self, has_wrong_lease, replacement};
use crate::{Rejected, View};

const RETRY: Duration = Duration::from_secs(1);

/// Interval between reconciliations when nothing changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum time that a request waits for its released addresses and new DNS names to be recorded.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after the release of a spare in which the node takes no new ones.
const SPARE_PAUSE: Duration = Duration::from_secs(2);

/// Runs one reconciliation. Call this again after any change of the states, after [`let_go`](super::Allocator::let_go), or after the returned time.
pub async fn reconcile(node: &impl Node) -> Duration {
    let is_done = !is_cut_off(node)
        && node.has_leader()
        && settle(node).await.is_ok()
        && add_spares(node).await == Ok(true);

    store_missing(node).await;
    with_book(node, Book::tidy);
    if is_done { IDLE_INTERVAL } else { RETRY }
}

/// Adds the node's new spares to its file.
pub async fn store_missing(node: &impl Node) {
    if let Err(error) = node.store(Vec::new()).await {
        node.warn(&error.message);
    }
}

/// Records the node's claims, but gives up after a short time. [`reconcile`] completes any remaining work.
pub async fn settle_soon(node: &impl Node) {
    if !is_cut_off(node) {
        _ = in_time(node, node.now() + SETTLE_TIMEOUT, settle(node)).await;
    }
}

async fn settle(node: &impl Node) -> Result<(), Error> {
    if awaits_migration(node) {
        return Err(late());
    }

    let _turn = node.allocator().turn.lock().await;
    if let Some(unwanted) = with_book(node, unwanted_spares)
        && !unwanted.is_empty()
    {
        release(node, unwanted, Release::IfUnused).await?;
        node.allocator().book().no_spares_until = node.now() + SPARE_PAUSE;
    }

    for claim in find_claims(node).into_iter().filter(|claim| !node.is_retrying(claim)) {
        if let Some(reason) = propose(node, &claim).await? {
            node.refused(claim, &reason);
        }
    }
    Ok(())
}

/// Proposes a rejected claim again if it is still needed, and returns the reason if that fails.
pub async fn retry(node: &impl Node, refused: &SharedChange) -> Result<(), String> {
    let Some(claim) = claims::again(node.recorded().view(), refused) else { return Ok(()) };
    match propose(node, &claim).await {
        Ok(None) => Ok(()),
        Ok(Some(reason)) => Err(reason),
        Err(error) => Err(error.message),
    }
}

pub(super) fn find_claims(node: &impl Node) -> Vec<SharedChange> {
    let book = node.allocator().book();
    let held = book.held();
    let before = Arc::clone(&book.unsettled);
    let seen = node.recorded();
    drop(book);

    if seen.node.is_none() {
        return Vec::new();
    }

    // This may read all leases, so it runs without the lock. If two calls overlap, the result of either can be kept.
    let unsettled = Arc::new(before.update(seen));
    node.allocator().book().unsettled = Arc::clone(&unsettled);
    unsettled.claims(&held)
}

/// Proposes a claim. Returns the reason if the cluster rejects it.
async fn propose(node: &impl Node, claim: &SharedChange) -> Result<Option<String>, Error> {
    match claim {
        SharedChange::Release { endpoints } => {
            release(node, endpoints.clone(), Release::IfUnused).await?;
            return Ok(None);
        }
        SharedChange::Reserve(request) => match renumber_if_lost(node, &request.endpoint).await {
            Ok(true) => return Ok(None),
            Ok(false) => {}
            Err(error) => {
                return Ok(Some(format!("cannot replace the container's lost address: {}", error.message)));
            }
        },
        // Without a quorum, the proposal would take effect much later, when a container may have borrowed the lease.
        SharedChange::Vacate { .. } => node.catch_up().await?,
        _ => {}
    }

    // A claim that is certain to be rejected would still add a log entry, which would cause another reconciliation.
    let seen = node.recorded();
    if let Some(me) = seen.node
        && let Err(refusal) = seen.shared.foresee(me, claim)
    {
        return Ok(Some(describe_refusal(claim, &refusal)));
    }

    match node.propose(claim.clone()).await? {
        Ok(_) => Ok(None),
        Err(refusal) => Ok(Some(describe_refusal(claim, &refusal))),
    }
}

/// Describes the effect of a rejected claim, followed by the cluster's reason.
fn describe_refusal(claim: &SharedChange, refusal: &Rejected) -> String {
    let effect = match claim {
        SharedChange::Reserve(_) | SharedChange::Occupy(_) => {
            "the container is cut off from its overlay network"
        }
        SharedChange::Bind { docker, .. } => {
            &format!("other nodes may remove the overlay network used by Docker network {}", docker.short())
        }
        SharedChange::Publish { .. } => "cannot publish a container's ports on other nodes",
        SharedChange::SetLink { .. } => "cannot send the link state to the other end of a wire",
        SharedChange::Describe { .. } => "cannot send a container's DNS names to other nodes",
        _ => "cannot update the address leases yet",
    };
    format!("{effect}: {refusal}")
}

/// Replaces an endpoint's addresses if they are lost and the user did not choose them. Returns whether it did.
async fn renumber_if_lost(node: &impl Node, id: &EndpointId) -> Result<bool, Error> {
    let seen = node.recorded();
    if !has_wrong_lease(seen.view(), id) && replacement(seen.view(), id).is_none() {
        return Ok(false);
    }

    // Only the current state proves the loss.
    node.catch_up().await?;
    let seen = node.recorded();
    if has_wrong_lease(seen.view(), id) {
        // Start over. Another endpoint of this node may be waiting for the lease's addresses.
        release(node, vec![*id], Release::Always).await?;
        return Ok(false);
    }

    let Some(request) = replacement(seen.view(), id) else { return Ok(false) };
    let Some(old) = seen.local.endpoint(id) else { return Ok(false) };
    let (_, addresses) = obtain::reserve(node, &request).await?;
    node.renumber(old.clone(), addresses).await?;
    Ok(true)
}

/// Releases the leases or spares among `ids` that `which` selects.
pub(super) async fn release(node: &impl Node, ids: Vec<EndpointId>, which: Release) -> Result<(), Error> {
    // An address cannot be borrowed once it is given up, so check first that the proposal is likely to succeed.
    if which == Release::IfUnused {
        node.catch_up().await?;
    }
    let endpoints = with_book(node, |book, view| book.give_up(view.local, ids, which)).unwrap_or_default();
    if !endpoints.is_empty() {
        node.store(endpoints.clone()).await?;
        let released = node.propose(SharedChange::Release { endpoints }).await?;
        released.map_err(|refusal| error(refusal.kind(), refusal.to_string()))?;
    }
    Ok(())
}

/// Updates the node's file through `write`. `stored` has the IDs that may be in the file. It removes the `released` IDs or, if there
/// are none, adds those that are missing.
pub fn store<E>(
    node: &impl Node,
    stored: &mut BTreeSet<EndpointId>,
    released: &[EndpointId],
    write: impl Fn(&BTreeSet<EndpointId>) -> Result<(), E>,
) -> Result<(), E> {
    if released.is_empty() {
        add_to_file(node, stored, write)
    } else {
        remove_from_file(stored, released, write)
    }
}

fn add_to_file<E>(
    node: &impl Node,
    stored: &mut BTreeSet<EndpointId>,
    write: impl Fn(&BTreeSet<EndpointId>) -> Result<(), E>,
) -> Result<(), E> {
    let unstored = with_book(node, |book, view| book.unstored(view, stored));
    let Some(ids) = unstored.flatten() else { return Ok(()) };

    // After a failed write, the file may have either the old or the new IDs.
    stored.extend(&ids);
    write(&ids)?;
    *stored = ids;
    Ok(())
}

fn remove_from_file<E>(
    stored: &mut BTreeSet<EndpointId>,
    released: &[EndpointId],
    write: impl Fn(&BTreeSet<EndpointId>) -> Result<(), E>,
) -> Result<(), E> {
    if !released.iter().any(|id| stored.contains(id)) {
        return Ok(());
    }

    let rest = stored.iter().filter(|id| !released.contains(id)).copied().collect();
    if write(&rest).is_ok() {
        *stored = rest;
        return Ok(());
    }

    // Writing no IDs removes the file, which works even if the disk is full.
    write(&BTreeSet::new())?;
    stored.clear();
    Ok(())
}

/// Returns the spares that the node should release, because it may not use them or other nodes need them.
fn unwanted_spares(book: &mut Book, view: View<'_>) -> Vec<EndpointId> {
    let mut quotas = BTreeMap::new();
    let mut unwanted = Vec::new();
    for own in book.spares(view) {
        match own.stage {
            Stage::GivenUp => unwanted.push(own.id),
            Stage::Spare => {
                let quota =
                    quotas.entry(own.network).or_insert_with(|| view.shared.spares_to_keep(&own.network));
                if *quota == 0 {
                    unwanted.push(own.id);
                } else {
                    *quota -= 1;
                }
            }
            Stage::Held | Stage::InUse | Stage::Stale | Stage::Idle => {}
        }
    }
    unwanted
}

/// Gets the spares that the node lacks. Returns `false` if that must be tried again soon. The only voter needs no spares.
async fn add_spares(node: &impl Node) -> Result<bool, Error> {
    let seen = node.recorded();
    let allocator = node.allocator();
    if node.now() < allocator.book().no_spares_until {
        return Ok(false);
    }

    let Some(me) = seen.node else { return Ok(true) };
    if seen.shared.voters().all(|voter| voter.id == me) {
        return Ok(true);
    }

    for network in seen.shared.networks_of(me) {
        let missing = seen.shared.missing_spares(&network, me);
        let held: Vec<_> =
            (0..missing).map(|_| allocator.hold(&mut allocator.book(), node.new_id())).collect();
        let endpoints = held.iter().map(|held| held.endpoint).collect();
        if !held.is_empty() && node.propose(SharedChange::AddSpares { network, endpoints }).await?.is_err() {
            return Ok(false);
        }
    }
    Ok(true)
}
