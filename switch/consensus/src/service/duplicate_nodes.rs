//! Reporting of nodes that were rejected as duplicates or because they run from an old copy of their data directory.
//!
//! The transport performs the rejection; see [`incarnations`](crate::incarnations).
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use vswitch_proto::id::NodeId;

use crate::identity::IdentityError;
use crate::lock;
use crate::side_file::{Codec, SideFile, list};
use crate::transport::wire::Refusal;

pub(super) const STARTS: SideFile<u64> = SideFile { entry: list::STARTS, codec: Codec::POSTCARD };
/// How long this node reports a problem after it has rejected a peer as a duplicate or an outdated copy. A rejected peer retries
/// every second.
const SHOWN: Duration = Duration::from_secs(30);

/// Returns the number of times that this node has started, including this start.
pub(super) fn next_start(dir: &Path) -> Result<u64, IdentityError> {
    Ok(STARTS.load(dir)?.map_or(1, |before| before + 1))
}

/// Persists the start count. No other node may see the count before this has succeeded. Otherwise the next start would repeat the
/// count, and would be rejected as a start from an old copy.
pub(super) fn record_start(dir: &Path, count: u64) -> Result<(), IdentityError> {
    STARTS.save(dir, &count).or_else(|error| STARTS.overwrite(dir, &count).map_err(|_| error.into()))
}

/// Peers that this node rejected as duplicates or outdated copies. Each entry holds the peer's address, the reason and the time
/// of the last rejection.
#[derive(Default)]
pub(super) struct DuplicateNodes(Mutex<BTreeMap<NodeId, (SocketAddr, Refusal, Instant)>>);

impl DuplicateNodes {
    pub(super) fn note(&self, node: NodeId, at: SocketAddr, refusal: &Refusal) {
        let before = lock(&self.0).insert(node, (at, refusal.clone(), Instant::now()));
        if before.is_none_or(|(_, before, _)| before != *refusal) {
            tracing::error!(node = node.0, %at, "rejected a node: {refusal}");
        }
    }

    /// Returns whether `node` was recently rejected as an outdated copy.
    pub(super) fn is_restored(&self, node: NodeId) -> bool {
        let refused = lock(&self.0);
        matches!(refused.get(&node), Some((_, Refusal::Restored(_), last)) if last.elapsed() <= SHOWN)
    }

    /// Returns a message for each recently rejected node. If `only_voter` was restored, it is left out, because it cannot be
    /// removed and needs [another repair](super::lost_changes).
    pub(super) fn problems(
        &self,
        only_voter: Option<NodeId>,
        name: impl Fn(NodeId) -> String,
    ) -> Vec<String> {
        let omitted = only_voter.filter(|voter| self.is_restored(*voter));
        let refused = lock(&self.0);
        let recent =
            refused.iter().filter(|(node, (_, _, last))| last.elapsed() <= SHOWN && Some(**node) != omitted);

        recent.map(|(node, (at, refusal, _))| describe_rejection(&name(*node), *at, refusal)).collect()
    }
}

fn describe_rejection(name: &str, at: SocketAddr, refusal: &Refusal) -> String {
    match refusal {
        Refusal::Duplicate { at: other, .. } => format!(
            "node {name} was started twice, from copies of one data directory: the instance at {at} is rejected because \
             the instance at {other} was running first; stop the copy by running `vswitchctl cluster leave --force` on \
             it, then join it as a new node"
        ),
        _ => format!(
            "node {name} at {at} is rejected: its data directory is a copy or was restored from a backup, and is missing \
             changes that the node acknowledged; run `vswitchctl node rm --force --keep-tokens {name}`, then run `vswitchctl cluster \
             leave --force` on that node and join it again"
        ),
    }
}
