//! The steps that only protocol level 14 needs. There, no address is `Idle`: a `Stale` lease is given up and released, and it
//! survives a restart only in the file. The cluster takes no spares, so no address is ever on two interfaces.

use std::time::Duration;

use vswitch_proto::api::Error;
use vswitch_proto::command::{Reservation, Reserve, SharedChange};

use super::book::Release;
use super::settle::release;
use super::{Node, POLL_INTERVAL, in_time};
use crate::shared::IDLE_LEVEL;

/// Maximum time for another node to release a spare.
const RECALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Asks for the spares that a request names, and waits briefly until their nodes have released them.
pub(super) async fn recall(node: &impl Node, request: &Reserve) -> Result<(), Error> {
    let wanted = &request.attachment;
    let until = node.now() + RECALL_TIMEOUT;
    let ips: Vec<_> = wanted.ipv4.map(Into::into).into_iter().chain(wanted.ipv6.map(Into::into)).collect();

    let mut asked = None;
    while let shared = node.recorded().shared
        && shared.level() < IDLE_LEVEL
        && node.now() < until
        && let Some(endpoint) =
            shared.spare_with(&wanted.network, &ips, wanted.mac).map(|spare| spare.endpoint)
    {
        if asked != Some(endpoint) {
            asked = Some(endpoint);
            _ = node.propose(SharedChange::RecallSpare { network: wanted.network, endpoint }).await?;
        }
        node.sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Releases the lease of a reservation that Docker is about to replace. Without a quorum, the new one borrows the same lease.
pub(super) async fn release_replaced(node: &impl Node, old: &Reservation, until: Duration) {
    if !node.recorded().shared.keeps_addresses(&old.network) {
        _ = in_time(node, until, release(node, vec![old.endpoint], Release::IfUnused)).await;
    }
}
