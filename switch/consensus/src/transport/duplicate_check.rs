//! Checks that a peer is the current incarnation of its node; see [`incarnations`](crate::incarnations).
#![forbid(unsafe_code)]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;
use vswitch_proto::id::NodeId;

use super::wire::{Introduction, Refusal};
use super::{Handler, Transport, dial};
use crate::incarnations::{Incarnation, Recognition, StaleDirectory};
use crate::lock;

/// Timeout for probing a node's known addresses to find out whether another instance of the node is running.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Guard that registers an open connection to one running instance (incarnation) of a node. Dropping the guard unregisters the
/// connection.
pub(super) struct OpenConnection<S: Handler> {
    transport: Arc<Transport<S>>,
    node: NodeId,
    nonce: [u8; 16],
}

impl<S: Handler> OpenConnection<S> {
    pub(super) fn new(
        transport: &Arc<Transport<S>>,
        node: NodeId,
        incarnation: &Incarnation,
    ) -> OpenConnection<S> {
        lock(&transport.incarnations).connected(node, incarnation.nonce);
        OpenConnection { transport: transport.clone(), node, nonce: incarnation.nonce }
    }

    /// Returns whether the process at the other end of this connection is still the accepted instance (incarnation) of its node.
    pub(super) fn is_current(&self) -> bool {
        lock(&self.transport.incarnations).is_current(self.node, self.nonce)
    }
}

impl<S: Handler> Drop for OpenConnection<S> {
    fn drop(&mut self) {
        lock(&self.transport.incarnations).disconnected(self.node, self.nonce);
    }
}

/// Checks that a connecting node is neither a duplicate nor restored from a backup. `from` is the address that the node
/// announces.
pub(super) async fn check_connecting<S: Handler>(
    transport: &Arc<Transport<S>>,
    node: NodeId,
    incarnation: Incarnation,
    from: SocketAddr,
) -> Result<(), Refusal> {
    let addresses = transport.addresses(node);
    // A rejected incarnation is a duplicate if the current incarnation responds to a probe. Otherwise its data directory was
    // restored from a backup.
    if judge(transport, node, &incarnation, from) == Ok(Recognition::Known) {
        return Ok(());
    }

    let mut asked = JoinSet::new();
    for address in addresses {
        let credentials = transport.credentials();
        asked.spawn(async move {
            let probe = dial::connect_to_node(address, node, &credentials, Introduction::Probe);
            Some((address, timeout(PROBE_TIMEOUT, probe).await.ok()?.ok()?.incarnation))
        });
    }

    let mut answers_itself = false;
    while let Some(found) = asked.join_next().await {
        match found {
            Ok(Some((_, found))) if found.nonce == incarnation.nonce => answers_itself = true,
            // A different incarnation responded.
            Ok(Some((at, _))) => return Err(Refusal::Duplicate { node, at }),
            Ok(None) | Err(_) => {}
        }
    }

    // Check again, because another incarnation may have been accepted in the meantime.
    if judge(transport, node, &incarnation, from)? == Recognition::Known {
        return Ok(());
    }

    let mut incarnations = lock(&transport.incarnations);
    if !answers_itself && incarnations.has_other_connection(node, incarnation.nonce) {
        drop(incarnations);
        return Err(still_connected(
            transport,
            node,
            incarnation.nonce,
            transport.address(node).unwrap_or(from),
        ));
    }
    incarnations.accept(node, incarnation);
    Ok(())
}

pub(super) fn check_answering<S: Handler>(
    transport: &Arc<Transport<S>>,
    node: NodeId,
    incarnation: Incarnation,
    at: SocketAddr,
) -> Result<(), Refusal> {
    if judge(transport, node, &incarnation, at)? == Recognition::New {
        let mut incarnations = lock(&transport.incarnations);
        if incarnations.has_other_connection(node, incarnation.nonce) {
            drop(incarnations);
            return Err(still_connected(transport, node, incarnation.nonce, at));
        }
        incarnations.accept(node, incarnation);
    }
    Ok(())
}

/// Returns the rejection for a new incarnation while another one has a connection. That connection may be left over
/// from before a power failure. A check either closes it or confirms the duplicate before the next attempts.
fn still_connected<S: Handler>(
    transport: &Transport<S>,
    node: NodeId,
    nonce: [u8; 16],
    at: SocketAddr,
) -> Refusal {
    let liveness = transport.liveness(node);
    liveness.check();
    if liveness.is_heard_beside(nonce) { Refusal::Duplicate { node, at } } else { Refusal::Busy }
}

fn judge<S: Handler>(
    transport: &Arc<Transport<S>>,
    node: NodeId,
    incarnation: &Incarnation,
    at: SocketAddr,
) -> Result<Recognition, Refusal> {
    let acknowledged = transport.handler.acknowledged(node);
    let present = transport.address(node).unwrap_or(at);
    let incarnations = lock(&transport.incarnations);
    incarnations.judge(node, incarnation, acknowledged).map_err(|stale| match stale {
        // The current incarnation is connected, so this incarnation is the duplicate.
        _ if incarnations.has_other_connection(node, incarnation.nonce) => {
            Refusal::Duplicate { node, at: present }
        }
        StaleDirectory::Older | StaleDirectory::Behind => Refusal::Restored(node),
    })
}
