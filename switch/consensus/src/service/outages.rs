//! Logs lost and recovered nodes, the loss and return of the quorum, and each new leader, with one line per event.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::{MissedTickBehavior, interval};
use vswitch_proto::id::NodeId;

use super::cluster_thread::View;
use super::manage::is_reachable;
use super::member::Member;

/// Number of ticks between checks.
const CHECK_TICKS: u32 = 5;
/// Number of consecutive failed checks after which an outage is logged. An election takes less time.
const FAILURES_MIN: u32 = 6;

/// Number of consecutive checks that have failed.
#[derive(Default)]
struct Failures(u32);

impl Failures {
    /// Records a check. Returns `true` if an outage begins or ends with it.
    fn record(&mut self, is_ok: bool) -> bool {
        let was_out = self.0 >= FAILURES_MIN;
        self.0 = if is_ok { 0 } else { self.0.saturating_add(1) };
        was_out != (self.0 >= FAILURES_MIN)
    }
}

pub(super) async fn run(member: Arc<Member>) {
    let mut last_leader = None;
    let mut quorum = Failures::default();
    let mut peers = BTreeMap::new();

    // An interval stays in step with those of the other tasks, so that an idle daemon wakes up once for all of them.
    let mut checks = interval(member.config.tick * CHECK_TICKS);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    checks.tick().await;

    loop {
        checks.tick().await;
        let view = member.view();
        // The failure has been logged, and explains why this node has no quorum.
        if view.failure.is_some() {
            continue;
        }

        let leader = view.status.leader.filter(|id| *id == member.node || is_reachable(&view, *id));
        check_peers(&view, leader, &mut peers);

        if leader != last_leader
            && let Some(id) = leader
            && let Some(node) = view.state.node(id)
        {
            tracing::info!(term = view.status.term, "node {} is the cluster's leader", node.info.name);
            last_leader = leader;
        }

        let has_changed = quorum.record(leader.is_some());
        if has_changed && leader.is_some() {
            tracing::info!("this node has a quorum again");
        } else if has_changed {
            tracing::warn!("this node has no quorum: see `vswitchctl cluster health`");
        }
    }
}

fn check_peers(view: &View, leader: Option<NodeId>, peers: &mut BTreeMap<NodeId, Failures>) {
    let status = &view.status;
    let is_voter = |id| status.members.voters.contains(&id);
    let mut before = std::mem::take(peers);

    for peer in &status.peers {
        // Followers do not talk to each other, so their silence means nothing. During an election, all voters do.
        let is_expected = match leader {
            Some(leader) => leader == status.node,
            None => is_voter(status.node) && is_voter(peer.node),
        };
        if !is_expected && !peer.is_reachable {
            continue;
        }
        let Some(node) = view.state.node(peer.node) else { continue };

        let mut failures = before.remove(&peer.node).unwrap_or_default();
        let has_changed = failures.record(peer.is_reachable);
        if has_changed && peer.is_reachable {
            tracing::info!("node {} is reachable again", node.info.name);
        } else if has_changed {
            tracing::warn!(address = %node.info.address, "node {} is unreachable", node.info.name);
        }
        peers.insert(peer.node, failures);
    }
}
