//! Maintains this node's records in the cluster state: its address leases in overlay networks, with the containers' names and
//! ports, and the networks that its Docker Engine uses.
//!
//! # Theory of operation
//! A lease is reserved before its endpoint is created, and released after the endpoint is removed. Anything may happen in
//! between: a command is rejected, the daemon is killed, or the quorum is lost. For that reason, no code path releases a lease
//! directly. It only [holds](Leases::hold) the lease while it creates the endpoint.
//!
//! [`settle`] then reconciles the cluster state with what the node [claims](vswitch_state::claims). It vacates leases that have
//! no endpoint and are not held. For endpoints without a lease (after this node was cut off, or removed and rejoined), it reserves
//! their current addresses. If another endpoint has taken those addresses, the endpoint [gets new ones](renumber). If it asked for
//! them, it [waits](crate::shared::waits) without an interface.
//!
//! [`keep`] runs this reconciliation after every change, and retries it after a failure.
//!
//! Without a quorum, a container *borrows* one of this node's idle leases or spare addresses. The
//! [lease book](vswitch_state::lease_book) says which ones are safe, so every release must go through [`release`].

use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{Addresses, Attachment, Reserve, SharedChange};
use vswitch_proto::id::EndpointId;

use super::Control;
use crate::host::lan;
use crate::shared::waits::{Pauses, Wanted};
use crate::shared::{cluster_failed, random_bytes, random_request_id};
pub use book::{Held, Leases};
use vswitch_consensus::service::ClusterError;
use vswitch_state::Snapshot;
use vswitch_state::claims::{self, claims};
use vswitch_state::lease_book::{self, missing_spares};
use vswitch_state::shared::SharedApplied;
use vswitch_sys::lock;

mod book;
mod renumber;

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

/// Time without a leader after which addresses are borrowed. An election takes less time.
pub const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum time for another node to release a spare address.
const RECALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Time after the release of a spare address in which this node takes no new ones, which might include the same address.
const SPARE_PAUSE: Duration = Duration::from_secs(2);

/// Reconciles the leases after every change, for as long as the daemon runs.
pub async fn keep(control: Control) {
    let mut cluster = control.daemon.cluster.watch();
    let mut local = control.daemon.revisions();
    loop {
        cluster.mark_unchanged();
        local.mark_unchanged();
        let settled = async {
            settle(&control).await?;
            add_spares(&control).await
        };
        let settled = if control.leases.leaderless_for().is_some() { Ok(false) } else { settled.await };
        control.leases.store().await;
        control.leases.forget_recorded();
        let pause = match settled {
            Ok(true) => POLL_INTERVAL,
            Ok(false) => RETRY,
            Err(error) => {
                tracing::debug!("cannot update the address leases yet: {error}");
                RETRY
            }
        };
        tokio::select! {
            changed = cluster.changed() => if changed.is_err() { return },
            changed = local.changed() => if changed.is_err() { return },
            () = control.leases.let_go.notified() => {}
            () = sleep(pause) => {}
        }
        sleep(PAUSE).await;
    }
}

/// Updates this node's address leases in the cluster state, giving up after `SETTLE_TIMEOUT`. The background task [`keep`]
/// completes any remaining work later.
pub async fn settle_soon(control: &Control) {
    let is_cut_off = control.leases.leaderless_for().is_some_and(|time| time >= LEADERLESS_TIMEOUT);
    if control.snapshot().node.is_some() && !is_cut_off {
        _ = timeout(SETTLE_TIMEOUT, settle(control)).await;
    }
}

/// Runs one reconciliation, which updates the cluster state to match this node's state. An update that the cluster rejects is
/// retried with backoff or after the next change.
async fn settle(control: &Control) -> Result<(), ClusterError> {
    let _alone = control.leases.settling.lock().await;
    let unwanted = control.leases.with_book(|book, holdings| book.unwanted_spares(holdings));
    if let Some(endpoints) = unwanted.filter(|endpoints| !endpoints.is_empty()) {
        release(control, endpoints, false).await?;
        *lock(&control.leases.spare_released_at) = Some(Instant::now());
    }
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

/// Gets the spare addresses that this node lacks. Returns `false` if that must be tried again soon.
async fn add_spares(control: &Control) -> Result<bool, ClusterError> {
    if lock(&control.leases.spare_released_at).is_some_and(|at| at.elapsed() < SPARE_PAUSE) {
        return Ok(false);
    }
    let Snapshot { shared, node: Some(me), .. } = control.daemon.recorded_snapshot() else { return Ok(true) };
    for (network, count) in missing_spares(&shared, me) {
        let held: Vec<Held> = (0..count).map(|_| control.leases.hold(EndpointId(random_bytes()))).collect();
        let change =
            SharedChange::AddSpares { network, endpoints: held.iter().map(|held| held.endpoint).collect() };
        control.daemon.cluster.propose(change, random_request_id()).await?;
    }
    Ok(true)
}

/// Releases those of the leases or spare addresses that are neither in use nor held. With `is_forced`, it releases all of them.
pub async fn release(
    control: &Control,
    endpoints: Vec<EndpointId>,
    is_forced: bool,
) -> Result<(), ClusterError> {
    let cluster = &control.daemon.cluster;
    // A lease cannot be borrowed once its release was proposed, so check first that the proposal is likely to succeed. A
    // forced release skips the check, because its lease must not be borrowed even if the proposal fails.
    if !is_forced {
        cluster.linearizable_read().await?;
    }
    let given_up = control.leases.give_up(endpoints, is_forced).await;
    let endpoints =
        given_up.map_err(|error| ClusterError::StoreFailed(format!("cannot release addresses: {error}")))?;
    if !endpoints.is_empty() {
        cluster.propose(SharedChange::Release { endpoints }, random_request_id()).await?;
    }
    Ok(())
}

/// Obtains the addresses for a request: this node's idle ones, or else new ones from the cluster or, without a quorum, spare ones.
/// The lease may therefore have another ID than the request. `before` holds the container's previous addresses, which are preferred.
/// `is_unnamed` says that the request does not identify its container. If the cluster grants a lease after the caller has given up,
/// the next reconciliation releases it.
pub async fn obtain(
    control: &Control,
    mut request: Reserve,
    before: Option<Addresses>,
    is_unnamed: bool,
) -> Result<(Held, Addresses), Error> {
    control.daemon.cluster.check_may_assign_addresses().map_err(cluster_failed)?;
    let leases = &control.leases;
    request.is_fixed &= control.daemon.cluster.state().keeps_addresses(&request.attachment.network);
    let again = before.map(|before| Reserve {
        endpoint: EndpointId(random_bytes()),
        attachment: request.attachment.with_addresses(before),
        ..request.clone()
    });
    // The idle address whose use is being proposed. The container gets it even if the cluster does not respond.
    let proposed = Mutex::new(None);
    let from_cluster = async {
        if let Some(again) = again.clone() {
            match reuse_or_reserve(control, again, is_unnamed, &proposed).await {
                Err(taken) if taken.kind == ErrorKind::Conflict => {}
                leased => return leased,
            }
        }
        reuse_or_reserve(control, request.clone(), is_unnamed, &proposed).await
    };
    let borrow = || {
        let any =
            || again.iter().chain([&request]).find_map(|request| leases.borrow(request, is_unnamed, false));
        lock(&proposed)
            .take()
            .or_else(any)
            .or_else(|| without_addresses(control, again.as_ref().unwrap_or(&request)))
            .inspect(|(held, _)| control.daemon.borrowed.add_new(held.endpoint))
    };
    let borrowed = async {
        while leases.leaderless_for().is_none_or(|time| time < LEADERLESS_TIMEOUT) {
            sleep(PAUSE).await;
        }
        borrow()
    };
    let mut candidate = tokio::select! {
        biased;
        Some(borrowed) = borrowed => borrowed,
        leased = from_cluster => match leased {
            Err(failure) if failure.kind == ErrorKind::NoQuorum => borrow().ok_or_else(|| no_spare(&failure))?,
            leased => return leased,
        },
    };
    // Another host may have taken the address, and port security does not cover a LAN. Such addresses stay held, to skip them.
    let mut taken = Vec::new();
    while is_taken_on_lan(control, &request.attachment, candidate.1).await {
        taken.push(candidate);
        candidate = borrow().filter(|_| taken.len() < lan::PROBED_MAX).ok_or_else(lan::no_free_address)?;
    }
    Ok(candidate)
}

/// Returns the lease that the cluster will probably grant, if the network has no IP addresses.
fn without_addresses(control: &Control, request: &Reserve) -> Option<(Held, Addresses)> {
    let seen = control.snapshot();
    let node = seen.node.filter(|_| seen.shared.needs_no_spares(&request.attachment.network))?;
    let change = SharedChange::Reserve(Reserve { endpoint: EndpointId(random_bytes()), ..request.clone() });
    let SharedApplied::Reserved { endpoint, addresses } = seen.shared.foresee(node, &change).ok()? else {
        return None;
    };
    Some((control.leases.hold(endpoint), addresses))
}

fn no_spare(failure: &Error) -> Error {
    let message = format!(
        "this host has no suitable spare address for the container, and there is {}",
        failure.message
    );
    Error { message, ..*failure }
}

/// Occupies one of this node's idle addresses, or else reserves a new lease. If the cluster does not respond, the idle address is
/// left in `proposed`.
async fn reuse_or_reserve(
    control: &Control,
    request: Reserve,
    is_unnamed: bool,
    proposed: &Mutex<Option<(Held, Addresses)>>,
) -> Result<(Held, Addresses), Error> {
    if let Some((held, addresses)) = control.leases.borrow(&request, is_unnamed, true) {
        let (endpoint, attachment) = (held.endpoint, request.attachment.with_addresses(addresses));
        *lock(proposed) = Some((held, addresses));
        let occupy = SharedChange::Occupy(Reserve { endpoint, attachment, ..request.clone() });
        let is_granted = match control.daemon.cluster.propose(occupy, random_request_id()).await {
            Ok(_) => true,
            Err(ClusterError::Rejected(_)) => false,
            Err(error) => return Err(cluster_failed(error.without_effect())),
        };
        let reused = lock(proposed).take().filter(|_| is_granted);
        if let Some(reused) = reused
            && keep_if_free(control, &request.attachment, endpoint, addresses).await?
        {
            return Ok(reused);
        }
    }
    reserve(control, request).await
}

/// Reserves an address lease. On a LAN, the cluster may choose an address that another machine has. That lease is exchanged for the
/// next one.
async fn reserve(control: &Control, request: Reserve) -> Result<(Held, Addresses), Error> {
    let held = control.leases.hold(request.endpoint);
    for _ in 0..lan::PROBED_MAX {
        let addresses = reserve_once(control, request.clone()).await.map_err(cluster_failed)?;
        if keep_if_free(control, &request.attachment, request.endpoint, addresses).await? {
            return Ok((held, addresses));
        }
    }
    Err(lan::no_free_address())
}

/// Releases a new lease and returns `false` if a machine on the network's LAN has one of its addresses.
async fn keep_if_free(
    control: &Control,
    wanted: &Attachment,
    endpoint: EndpointId,
    addresses: Addresses,
) -> Result<bool, Error> {
    let is_taken = is_taken_on_lan(control, wanted, addresses).await;
    if is_taken {
        release(control, vec![endpoint], true).await.map_err(cluster_failed)?;
    }
    Ok(!is_taken)
}

async fn is_taken_on_lan(control: &Control, wanted: &Attachment, addresses: Addresses) -> bool {
    let seen = control.snapshot();
    let Some(network) = seen.shared.network(&wanted.network).filter(|network| network.has_parent()) else {
        return false;
    };
    // Addresses that the request names have been checked already.
    let ipv4 = addresses.ipv4.filter(|_| wanted.ipv4.is_none());
    let ipv6 = addresses.ipv6.filter(|_| wanted.ipv6.is_none());
    let mut chosen = ipv4.map(IpAddr::V4).into_iter().chain(ipv6.map(IpAddr::V6));
    let mut is_taken = chosen.any(|ip| control.daemon.dataplane.tables().outside.is_node_or_router(ip));
    if !is_taken && let Some(ip) = ipv4 {
        is_taken = control.host.lans.probe(network.vni, addresses.mac, ip).await.is_some();
    }
    is_taken
}

/// Proposes one address lease.
///
/// The request may conflict with an obsolete lease of this node, whose endpoint was just removed or was lost in a crash. After a
/// conflict, all obsolete leases are released and the request is retried once. The retry happens even if there are none, since
/// [`settle`] may have just released the conflicting lease.
async fn reserve_once(control: &Control, request: Reserve) -> Result<Addresses, ClusterError> {
    let propose = |change| control.daemon.cluster.propose(change, random_request_id());
    let reserved = async {
        recall_spare(control, &request).await?;
        let request = SharedChange::Reserve(request);
        match propose(request.clone()).await {
            Err(ClusterError::Rejected(refusal)) if refusal.kind() == ErrorKind::Conflict => {}
            answer => return answer,
        }
        for claim in find_claims(control) {
            match claim {
                SharedChange::Release { endpoints } => release(control, endpoints, false).await?,
                SharedChange::Vacate { .. } => _ = propose(claim).await?,
                _ => {}
            }
        }
        propose(request).await
    };
    match reserved.await.map_err(ClusterError::without_effect)? {
        SharedApplied::Reserved { addresses, .. } => Ok(addresses),
        _ => Err(ClusterError::Unexpected),
    }
}

/// Asks for the spare addresses that a request names, and waits briefly until their nodes have released them.
async fn recall_spare(control: &Control, request: &Reserve) -> Result<(), ClusterError> {
    let (cluster, begun) = (&control.daemon.cluster, Instant::now());
    let mut asked = None;
    while let Some(recall) =
        lease_book::recall(&cluster.state(), request).filter(|_| begun.elapsed() < RECALL_TIMEOUT)
    {
        if asked.replace(recall.clone()).as_ref() != Some(&recall) {
            cluster.propose(recall, random_request_id()).await?;
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Returns the changes that would bring the cluster state in line with this node's state. Empty outside a cluster.
fn find_claims(control: &Control) -> Vec<SharedChange> {
    // Read the leases first, then the held set, then the endpoints. If a lease from the first read is not held, its endpoint
    // either exists by the last read or will never be created.
    let before = control.daemon.recorded_snapshot().shared;
    let mut held = control.leases.held();
    let seen = control.daemon.recorded_snapshot();
    if seen.node.is_none() {
        return Vec::new();
    }
    let changed = seen.shared.changed_leases(&before);
    let newer = changed
        .iter()
        .filter(|change| change.before.map(|l| l.generation) != change.after.map(|l| l.generation));
    held.extend(newer.filter_map(|change| change.after).map(|lease| lease.endpoint));
    claims(seen.view(), &held)
}

async fn claim_again(control: &Control, refused: &SharedChange) -> Result<(), String> {
    let Some(claim) = claims::again(control.daemon.recorded_snapshot().view(), refused) else {
        return Ok(());
    };
    propose(control, &claim).await.map_err(|error| error.to_string())?.map_or(Ok(()), Err)
}

/// Proposes an update of this node's leases or bindings to the cluster. Returns the reason if the cluster rejects it.
async fn propose(control: &Control, claim: &SharedChange) -> Result<Option<String>, ClusterError> {
    match claim {
        SharedChange::Release { endpoints } => {
            return release(control, endpoints.clone(), false).await.map(|()| None);
        }
        SharedChange::Reserve(request) => match renumber::if_lost(control, &request.endpoint).await {
            Ok(true) => return Ok(None),
            Ok(false) => recall_spare(control, request).await?,
            Err(error) => {
                return Ok(Some(format!("cannot replace the container's lost address: {}", error.message)));
            }
        },
        // Without a quorum, the proposal would take effect much later, when a container may have borrowed the lease.
        SharedChange::Vacate { .. } => _ = control.daemon.cluster.linearizable_read().await?,
        _ => {}
    }
    let Snapshot { shared, node, .. } = control.daemon.recorded_snapshot();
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
        SharedChange::Reserve(_) | SharedChange::Occupy(_) => {
            "the container has no interface in its overlay network".into()
        }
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
