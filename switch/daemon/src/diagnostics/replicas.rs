//! Checks the nodes whose containers share a cluster-wide port, so that this node sends new clients only to those that answer.
//!
//! Each node checks for itself, because a node that the leader shows as down may still serve the clients of other nodes, and because
//! a failover must not need a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use vswitch_consensus::observer::Unobserved;
use vswitch_consensus::service::OBSERVE_TIMEOUT;
use vswitch_proto::id::NodeId;

use super::query::{self, Query};
use crate::shared::Daemon;

/// Interval between checks while this node sends frames to other nodes.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between checks on an idle node, which may be on a metered line.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// Number of unanswered checks in a row after which a node is silent.
const FAILURES_MAX: u32 = 2;

/// Keeps the daemon's list of silent nodes up to date, for as long as the daemon runs.
pub async fn keep(daemon: Arc<Daemon>) {
    let mut failures: BTreeMap<NodeId, u32> = BTreeMap::new();
    let (mut checked_at, mut sent_before) = (Instant::now(), 0);
    loop {
        sleep(BUSY_INTERVAL).await;
        let mut nodes = BTreeSet::new();
        if daemon.config.opens_remote_ports {
            nodes = daemon.snapshot().view().replica_nodes();
        }
        let sent = daemon.dataplane.totals().tunnel.tx_datagrams;
        let is_busy = std::mem::replace(&mut sent_before, sent) != sent;
        let is_in_doubt = failures.values().any(|count| (1..FAILURES_MAX).contains(count));
        if !is_busy
            && !is_in_doubt
            && nodes.iter().eq(failures.keys())
            && checked_at.elapsed() < IDLE_INTERVAL
        {
            continue;
        }
        checked_at = Instant::now();
        let mut asked = query::others(&daemon);
        asked.retain(|(node, _)| nodes.contains(node));
        let before = std::mem::take(&mut failures);
        for (node, name, answer) in query::ask_all::<()>(&daemon, asked, &Query::Ping, OBSERVE_TIMEOUT).await
        {
            let earlier = before.get(&node).copied().unwrap_or(0);
            let count = match answer {
                Ok(()) | Err(Unobserved::Older(_)) => 0,
                Err(Unobserved::Silent(_)) => FAILURES_MAX.min(earlier + 1),
            };
            if count == FAILURES_MAX && earlier < FAILURES_MAX {
                tracing::warn!(
                    "node {name} does not answer; other containers now serve the ports that its containers share"
                );
            } else if count == 0 && earlier == FAILURES_MAX {
                tracing::info!("node {name} answers again; its containers get new clients");
            }
            failures.insert(node, count);
        }
        let silent = failures.iter().filter(|(_, count)| **count == FAILURES_MAX);
        daemon.set_silent_nodes(silent.map(|(node, _)| *node).collect());
    }
}
