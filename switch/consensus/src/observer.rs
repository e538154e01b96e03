//! Diagnostic queries between nodes, such as how a node's switch would handle a packet. The daemon handles the queries. This
//! crate treats queries and responses as opaque bytes.
#![forbid(unsafe_code)]

use std::fmt;
use std::sync::OnceLock;

use tokio::sync::Mutex;
use vswitch_proto::id::NodeId;

/// Maximum size of a diagnostic query or response, in bytes.
pub const OBSERVATION_BYTES_MAX: usize = 256 << 10;

/// Reason why another node did not respond to a diagnostic query.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unobserved {
    /// The node does not support the query. This does not indicate a fault.
    #[error("node {} runs an older version that does not support this query, or has only just started", .0.0)]
    Older(NodeId),
    #[error("{0}")]
    Silent(String),
}

type Answer = dyn Fn(NodeId, &[u8]) -> Vec<u8> + Send + Sync;

/// Slot for the daemon's callback that handles diagnostic queries from other nodes. It is empty until the daemon is ready.
#[derive(Default)]
pub struct Observer {
    answer: OnceLock<Box<Answer>>,
    /// Lock that serializes queries, so that a peer that sends many queries cannot occupy all threads of this node.
    pub(crate) turn: Mutex<()>,
}

impl Observer {
    /// Sets the query handler. Only the first call has an effect.
    pub fn answer_by(&self, answer: impl Fn(NodeId, &[u8]) -> Vec<u8> + Send + Sync + 'static) {
        _ = self.answer.set(Box::new(answer));
    }

    /// Handles a query from `node`. The response is empty if no handler is set or the result is too large. This call may block
    /// briefly.
    pub(crate) fn answer(&self, node: NodeId, question: &[u8]) -> Vec<u8> {
        let mut answer = self.answer.get().map(|answer| answer(node, question)).unwrap_or_default();
        if answer.len() > OBSERVATION_BYTES_MAX {
            answer.clear();
        }
        answer
    }
}

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}
