//! The link between the cluster's transport and the daemon's keys for encrypted networks.
#![forbid(unsafe_code)]

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use vswitch_proto::id::NodeId;
use vswitch_proto::key_exchange::KeyOffer;

type Responder = dyn Fn(NodeId, &KeyOffer) -> Option<KeyOffer> + Send + Sync;

/// Holds the daemon's callback that answers key exchanges, and tells the daemon when existing keys must be discarded.
#[derive(Default)]
pub struct KeyExchange {
    responder: OnceLock<Box<Responder>>,
    trust_changes: AtomicU64,
}

impl KeyExchange {
    /// Sets the callback, which must not block. It returns `None` if this node is not ready. Only the first call has an effect.
    pub fn answer_by(
        &self,
        responder: impl Fn(NodeId, &KeyOffer) -> Option<KeyOffer> + Send + Sync + 'static,
    ) {
        _ = self.responder.set(Box::new(responder));
    }

    /// Returns how often the certificate authorities that this process trusts have changed. After a change, existing keys may be
    /// shared with a node that is not trusted.
    pub fn trust_changes(&self) -> u64 {
        self.trust_changes.load(Ordering::Acquire)
    }

    pub(crate) fn count_trust_change(&self) {
        self.trust_changes.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn answer(&self, node: NodeId, request: &KeyOffer) -> Option<KeyOffer> {
        self.responder.get()?(node, request)
    }
}
