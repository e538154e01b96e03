//! Finds the address at which a node answers.
//!
//! A node may not know how others reach it, for example behind a one-to-one NAT. If it authenticates at an address that it does not
//! advertise, that address becomes its *alternate address*. The alternate address is dropped as soon as an advertised one works,
//! because it may be a proxy that forwards only TCP.
#![forbid(unsafe_code)]

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::task::JoinSet;
use vswitch_proto::id::NodeId;

use super::dial::{self, Link, LinkError};
use super::wire::{Introduction, NodeIntroduction};
use super::{Handler, Transport};

/// Connects to a node that is not behind NAT. Tries all its known addresses in parallel, and then the fallback addresses.
pub(super) async fn connect<S: Handler>(
    transport: &Arc<Transport<S>>,
    node: NodeId,
    purpose: fn(Box<NodeIntroduction>) -> Introduction,
) -> Result<Link, LinkError> {
    let mut outcome = race(transport, node, transport.addresses(node), purpose).await;
    if !matches!(outcome, Some(Ok(_))) {
        transport.dial_failed.notify_one();
        let guessed = race(transport, node, transport.guesses(node), purpose).await;
        // A wrong guess says nothing about the node.
        if outcome.is_none()
            || matches!(guessed, Some(Ok(_) | Err(LinkError::Refused { .. } | LinkError::Distrusted(_))))
        {
            outcome = guessed;
        }
    }

    let link = outcome.unwrap_or_else(|| {
        let source =
            std::io::Error::new(std::io::ErrorKind::AddrNotAvailable, "the node's address is not known yet");
        Err(LinkError::Connect { address: transport.advertised(), source })
    })?;

    transport.confirm(node, link.address);
    if transport.book().alternates().contains_key(&node) {
        let prober = Arc::clone(transport);
        transport.spawn(async move { prober.try_advertised(node).await });
    }
    Ok(link)
}

/// Returns the first connection that succeeds, or else the most informative error. Returns `None` if there are no addresses.
pub(super) async fn race<S: Handler>(
    transport: &Transport<S>,
    node: NodeId,
    addresses: Vec<SocketAddr>,
    purpose: fn(Box<NodeIntroduction>) -> Introduction,
) -> Option<Result<Link, LinkError>> {
    let mut attempts = JoinSet::new();
    for (rank, address) in addresses.into_iter().enumerate() {
        let credentials = transport.credentials();
        let introduction = purpose(Box::new(transport.introduction()));
        attempts.spawn(async move {
            (rank, dial::connect_to_node(address, node, &credentials, introduction).await)
        });
    }

    let mut errors = Vec::new();
    while let Some(attempt) = attempts.join_next().await {
        match attempt {
            Ok((_, Ok(link))) => return Some(Ok(link)),
            Ok((rank, Err(error))) => errors.push((rank, error)),
            Err(_) => {}
        }
    }

    let best =
        errors.into_iter().min_by_key(|(rank, error)| (!matches!(error, LinkError::Refused { .. }), *rank));
    best.map(|(_, error)| Err(error))
}

impl<S: Handler> Transport<S> {
    /// Records that `node` has authenticated at `address`.
    pub(crate) fn confirm(&self, node: NodeId, address: SocketAddr) {
        if self.book().confirm(node, address) {
            self.alternates_changed.notify_one();
        }
    }

    /// Drops the alternate address of `node` if the node answers at an address that it advertises.
    pub(crate) async fn try_advertised(&self, node: NodeId) {
        let advertised = self.book().advertised(node);
        if let Some(Ok(link)) = race(self, node, advertised, |_| Introduction::Probe).await {
            self.confirm(node, link.address);
        }
    }
}
