//! Serves a request for addresses.

use std::sync::Mutex;

use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{Addresses, Reserve, SharedChange};

use super::book::Release;
use super::choice::{self, Quorum, Requester};
use super::settle::{find_claims, release};
use super::{Held, LEADERLESS_TIMEOUT, Node, POLL_INTERVAL, awaits_migration, error, is_cut_off, with_book};
use crate::shared::SharedApplied;

/// Maximum number of addresses that are tried for one container on a LAN.
pub const PROBED_MAX: usize = 256;

type Leased = (Held, Addresses);

/// Obtains the addresses for a request. The lease may have another ID than the request. `before` holds the container's previous
/// addresses. If the cluster grants a lease after the caller has given up, the next reconciliation vacates it.
pub async fn obtain(
    node: &impl Node,
    request: Reserve,
    before: Option<Addresses>,
    requester: Requester<'_>,
) -> Result<Leased, Error> {
    let network = request.attachment.network;
    node.check_may_assign(&network)?;
    wait_for_migration(node).await?;
    let leased = lease_or_borrow(node, request, before, requester).await?;

    // While the request waited for a leader, the node may have found that it is behind NAT.
    node.check_may_assign(&network)?;
    Ok(leased)
}

async fn wait_for_migration(node: &impl Node) -> Result<(), Error> {
    let until = node.now() + LEADERLESS_TIMEOUT;
    while awaits_migration(node) {
        if node.now() >= until {
            let message = "the cluster assigns no addresses until its upgrade is complete: upgrade and start a majority of the \
                voters or, if they run 1.0.0-rc.1, run `vswitchctl cluster upgrade --commit` on one of them";
            return Err(error(ErrorKind::NoQuorum, message));
        }
        node.sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn lease_or_borrow(
    node: &impl Node,
    mut request: Reserve,
    before: Option<Addresses>,
    requester: Requester<'_>,
) -> Result<Leased, Error> {
    request.is_fixed &= node.recorded().shared.keeps_addresses(&request.attachment.network);

    let again = before.map(|before| Reserve {
        endpoint: node.new_id(),
        attachment: request.attachment.with_addresses(before),
        ..request.clone()
    });

    // The address whose use is being proposed. The container gets it even if the cluster does not respond.
    let proposed = Mutex::new(None);
    let from_cluster = async {
        if let Some(again) = &again {
            match reuse_or_reserve(node, again, requester, &proposed).await {
                Err(taken) if taken.kind == ErrorKind::Conflict => {}
                leased => return leased,
            }
        }
        reuse_or_reserve(node, &request, requester, &proposed).await
    };

    let borrow = || borrow(node, &request, again.as_ref(), requester, &proposed);
    let without_leader = async {
        while !is_cut_off(node) {
            node.sleep(POLL_INTERVAL).await;
        }
        borrow()
    };

    let mut borrowed = tokio::select! {
        biased;
        Some(borrowed) = without_leader => borrowed,
        leased = Box::pin(from_cluster) => match leased {
            Err(Error { kind: kind @ ErrorKind::NoQuorum, message, .. }) => {
                let message = format!("this host has no suitable spare address for the container, and there is {message}");
                borrow().ok_or(error(kind, message))?
            }
            leased => return leased,
        },
    };

    // Another host may have taken the address, and port security does not cover a LAN. Such addresses stay held, to skip them.
    let mut taken = Vec::new();
    while node.is_taken_on_lan(&request.attachment, borrowed.1).await {
        taken.push(borrowed);
        borrowed = match borrow() {
            Some(next) if taken.len() < PROBED_MAX => next,
            _ => return Err(no_free_address()),
        };
    }
    Ok(borrowed)
}

/// Takes an address without a quorum. `again` is the same request with the container's previous addresses.
fn borrow(
    node: &impl Node,
    request: &Reserve,
    again: Option<&Reserve>,
    requester: Requester<'_>,
    proposed: &Mutex<Option<Leased>>,
) -> Option<Leased> {
    let (held, addresses) = swap(proposed, None)
        .or_else(|| choose(node, again?, requester, Quorum::Lost))
        .or_else(|| choose(node, request, requester, Quorum::Lost))
        .or_else(|| without_addresses(node, again.unwrap_or(request)))?;

    node.allocator().book().note_borrowed(held.endpoint);
    Some((held, addresses))
}

fn swap(slot: &Mutex<Option<Leased>>, new: Option<Leased>) -> Option<Leased> {
    std::mem::replace(&mut *slot.lock().ok()?, new)
}

/// Holds the best of the node's unused addresses.
fn choose(node: &impl Node, request: &Reserve, requester: Requester<'_>, quorum: Quorum) -> Option<Leased> {
    with_book(node, |book, view| {
        let (id, addresses) = choice::choose(book, view, request, requester, quorum)?;
        Some((node.allocator().hold(book, id), addresses))
    })?
}

/// Returns the lease that the cluster will probably grant, if the network has no IP addresses.
fn without_addresses(node: &impl Node, request: &Reserve) -> Option<Leased> {
    let allocator = node.allocator();
    let change = SharedChange::Reserve(Reserve { endpoint: node.new_id(), ..request.clone() });
    let seen = allocator.anticipate(|| node.recorded());
    let me = seen.node?;
    if !seen.shared.needs_no_spares(&request.attachment.network) {
        return None;
    }

    let SharedApplied::Reserved { endpoint, addresses } = seen.shared.foresee(me, &change).ok()? else {
        return None;
    };
    Some((allocator.hold(&mut allocator.book(), endpoint), addresses))
}

/// Occupies one of the node's addresses, or else reserves a new one. If the cluster does not respond, the former is left in `proposed`.
async fn reuse_or_reserve(
    node: &impl Node,
    request: &Reserve,
    requester: Requester<'_>,
    proposed: &Mutex<Option<Leased>>,
) -> Result<Leased, Error> {
    if let Some((held, addresses)) = choose(node, request, requester, Quorum::Present) {
        let occupy = Reserve {
            endpoint: held.endpoint,
            attachment: request.attachment.with_addresses(addresses),
            ..request.clone()
        };
        swap(proposed, Some((held, addresses)));

        let is_granted = node.propose(SharedChange::Occupy(occupy)).await?.is_ok();
        if let Some(reused) = swap(proposed, None)
            && is_granted
            && keep_if_free(node, request, &reused.0, addresses).await?
        {
            return Ok(reused);
        }
    }
    reserve(node, request).await
}

/// Reserves a new lease. On a LAN, the cluster may choose an address that another machine has. That lease is exchanged for the next.
pub(super) async fn reserve(node: &impl Node, request: &Reserve) -> Result<Leased, Error> {
    let held = node.allocator().hold(&mut node.allocator().book(), request.endpoint);
    for _ in 0..PROBED_MAX {
        let addresses = reserve_once(node, request).await?;
        if keep_if_free(node, request, &held, addresses).await? {
            return Ok((held, addresses));
        }
    }
    Err(no_free_address())
}

/// Releases a new lease and returns `false` if a machine on the network's LAN has one of its addresses.
async fn keep_if_free(
    node: &impl Node,
    request: &Reserve,
    held: &Held,
    addresses: Addresses,
) -> Result<bool, Error> {
    let is_taken = node.is_taken_on_lan(&request.attachment, addresses).await;
    if is_taken {
        release(node, vec![held.endpoint], Release::Always).await?;
    }
    Ok(!is_taken)
}

/// Proposes one lease. It may conflict with a stale lease, so after a conflict those are ended and the lease is proposed again. That
/// happens even if there are none, because a reconciliation may just have ended the conflicting one.
async fn reserve_once(node: &impl Node, request: &Reserve) -> Result<Addresses, Error> {
    let mut answer = node.propose(SharedChange::Reserve(request.clone())).await?;
    if answer.as_ref().is_err_and(|refusal| refusal.kind() == ErrorKind::Conflict) {
        for claim in find_claims(node) {
            match claim {
                SharedChange::Release { endpoints } => release(node, endpoints, Release::IfUnused).await?,
                SharedChange::Vacate { .. } => _ = node.propose(claim).await?,
                _ => {}
            }
        }
        answer = node.propose(SharedChange::Reserve(request.clone())).await?;
    }

    match answer {
        Ok(SharedApplied::Reserved { addresses, .. }) => Ok(addresses),
        Ok(_) => Err(error(ErrorKind::Failed, "the cluster gave an unexpected answer")),
        Err(refusal) => Err(error(refusal.kind(), refusal.to_string())),
    }
}

/// Returns the error for a container that gets no address because other machines have them.
pub fn no_free_address() -> Error {
    let message = "no address in the network's range is free on the LAN: remove containers, or recreate the network with an \
        --ip-range that no other machine uses";
    error(ErrorKind::Conflict, message)
}
