//! Checks the nodes whose containers share a name or a cluster-wide port, so that this node sends new clients only to the
//! [replicas that can serve](vswitch_state::replicas).
//!
//! Each node checks for itself, because a node that the leader shows as down may still serve the clients of other nodes, and because
//! a failover must not need a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval};
use vswitch_consensus::observer::Unobserved;
use vswitch_consensus::service::{OBSERVE_TIMEOUT, PeerContact};
use vswitch_datapath::gateway::dns::REPLICA_TTL_S;
use vswitch_proto::id::{EndpointId, MacAddr, NodeId};
use vswitch_state::View;
use vswitch_state::replicas::Outages;
use vswitch_sys::lock;

use super::query::{self, Query};
use crate::shared::{Daemon, silent_nodes};

/// Interval between checks while this node sends frames to other nodes.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between the checks for a shared port on an idle node, which may be on a metered line.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// Number of unanswered checks in a row after which a node is silent.
const FAILURES_MAX: u64 = 2;
/// Maximum number of leases in a query or a reply.
const LEASES_MAX: usize = 256;

// The manual promises that clients avoid a failed node after 12 seconds, even if they cache DNS responses.
const _: () =
    assert!(BUSY_INTERVAL.as_secs() + FAILURES_MAX * OBSERVE_TIMEOUT.as_secs() + (REPLICA_TTL_S as u64) < 12);

/// The results of checking one node. They are kept while the node has no replicas, which is the case during a deployment.
#[derive(Default)]
struct Peer {
    /// Number of unanswered checks in a row.
    failures: u64,
    abandoned: Vec<EndpointId>,
    checked_at: Option<Instant>,
    has_replicas: bool,
    contact: PeerContact,
}

impl Peer {
    fn is_silent(&self) -> bool {
        self.failures >= FAILURES_MAX
    }

    /// Records the node's circumstances, and returns whether to check it now. A shared name alone causes no periodic checks of or by
    /// an idle learner.
    fn is_due(
        &mut self,
        shares_names: bool,
        shares_ports: bool,
        contact: PeerContact,
        is_busy: bool,
    ) -> bool {
        let had_replicas = std::mem::replace(&mut self.has_replicas, shares_names || shares_ports);
        let was_heard = std::mem::replace(&mut self.contact, contact) == PeerContact::Heard;
        // Raft's own messages suggest that the node has failed or returned.
        let has_changed =
            if contact == PeerContact::Heard { !was_heard && self.is_silent() } else { was_heard };
        let is_voter = contact == PeerContact::UnheardVoter;
        let is_overdue =
            (shares_ports || is_voter) && self.checked_at.is_none_or(|at| at.elapsed() >= IDLE_INTERVAL);
        has_changed
            || (1..FAILURES_MAX).contains(&self.failures)
            || self.has_replicas && (is_busy || !had_replicas || is_overdue || is_voter && !self.is_silent())
    }
}

/// Answers [`Query::Gone`]. With a leader, the cluster state tells the other nodes sooner than their next check would.
pub fn abandoned_leases(daemon: &Daemon) -> Vec<EndpointId> {
    if daemon.cluster.has_leader() {
        return Vec::new();
    }
    daemon.recorded_snapshot().view().abandoned_leases().take(LEASES_MAX).collect()
}

/// Answers [`Query::GoneAmong`].
pub fn gone_among(daemon: &Daemon, leases: Vec<(EndpointId, MacAddr)>) -> Vec<EndpointId> {
    let seen = daemon.recorded_snapshot();
    let gone = leases.into_iter().take(LEASES_MAX).filter(|(id, mac)| !seen.view().has_interface(id, *mac));
    gone.map(|(id, _)| id).collect()
}

/// Returns the query that checks a node. Without a leader, this node misses the changes of the cluster's state, even if the other
/// node does not.
fn question(daemon: &Daemon, view: View<'_>, node: NodeId) -> Query {
    if daemon.cluster.has_leader() {
        return Query::Gone;
    }
    let leases = view.replicas_on(node).take(LEASES_MAX);
    Query::GoneAmong { leases: leases.map(|lease| (lease.endpoint, lease.addresses.mac)).collect() }
}

/// Publishes the results of the checks.
async fn publish(daemon: &Arc<Daemon>, peers: &BTreeMap<NodeId, Peer>) {
    let nodes: BTreeSet<NodeId> =
        peers.iter().filter(|(_, peer)| peer.is_silent()).map(|(node, _)| *node).collect();
    if nodes != daemon.snapshot().outages.nodes {
        let nodes = nodes.clone();
        daemon.blocking(move |daemon| silent_nodes::save(&daemon.config.data_dir, &nodes)).await;
    }
    let leases = peers.iter().flat_map(|(node, peer)| peer.abandoned.iter().map(|id| (*node, *id)));
    daemon.set_outages(Outages { nodes, leases: leases.collect() });
}

/// Returns the number of frames that the workers and the fast path have sent to other nodes.
fn sent_frames(daemon: &Daemon) -> u64 {
    let fast = daemon.fabric.as_ref().map_or(0, |fabric| fabric.tunnel_counts().sent_frames);
    daemon.dataplane.totals().tunnel.tx_datagrams + fast
}

/// Keeps the daemon's [`Outages`] up to date, for as long as the daemon runs.
pub async fn keep(daemon: Arc<Daemon>) {
    let silent = |node: &NodeId| (*node, Peer { failures: FAILURES_MAX, ..Peer::default() });
    let mut peers: BTreeMap<NodeId, Peer> = daemon.snapshot().outages.nodes.iter().map(silent).collect();
    let (mut sent_before, mut shared_before) = (0, daemon.cluster.state());
    let mut rounds = interval(BUSY_INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        let sent = daemon.blocking(sent_frames).await;
        let is_busy = std::mem::replace(&mut sent_before, sent) != sent;
        let (seen, contacts, shared) =
            (daemon.snapshot(), daemon.cluster.peer_contacts(), daemon.cluster.state());
        let has_advanced = !Arc::ptr_eq(&std::mem::replace(&mut shared_before, Arc::clone(&shared)), &shared);
        let names = seen.view().nodes_sharing_names();
        let mut ports = seen.view().nodes_sharing_ports();
        ports.retain(|_| daemon.config.opens_remote_ports);
        let mut asked = query::others(&daemon);
        peers.retain(|node, _| seen.shared.node(*node).is_some());
        asked.retain(|(node, _)| {
            let (peer, contact) =
                (peers.entry(*node).or_default(), contacts.get(node).copied().unwrap_or_default());
            // Traffic to other nodes must not cost an idle node behind NAT anything, because it may be on a metered line.
            let is_behind_nat = seen.shared.node(*node).is_some_and(|node| node.info.is_behind_nat);
            let is_busy = is_busy && (!is_behind_nat || lock(&daemon.keys.state).keyring.has_traffic(*node));
            peer.is_due(names.contains(node), ports.contains(node), contact, is_busy)
                || has_advanced && !peer.abandoned.is_empty()
        });
        let question = |node| question(&daemon, seen.view(), node);
        for (node, name, answer) in query::ask_each(&daemon, asked, question, OBSERVE_TIMEOUT).await {
            let peer = peers.entry(node).or_default();
            let was_silent = peer.is_silent();
            peer.checked_at = Some(Instant::now());
            match answer {
                Ok(abandoned) => (peer.failures, peer.abandoned) = (0, abandoned),
                Err(Unobserved::Older(_)) => (peer.failures, peer.abandoned) = (0, Vec::new()),
                Err(Unobserved::Silent(_)) => peer.failures += 1,
            }
            match (peer.has_replicas, was_silent, peer.is_silent()) {
                (true, false, true) => tracing::warn!(
                    "node {name} does not answer; other containers now serve the names and ports that its containers share"
                ),
                (true, true, false) => {
                    tracing::info!("node {name} answers again; its containers get new clients");
                }
                _ => {}
            }
        }
        publish(&daemon, &peers).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_idle_learner_checks_a_shared_name_only_when_something_changes() {
        let mut peer = Peer::default();
        assert!(peer.is_due(true, false, PeerContact::Heard, false), "a new replica");
        peer.checked_at = Some(Instant::now());
        tokio::time::advance(IDLE_INTERVAL).await;
        assert!(!peer.is_due(true, false, PeerContact::Heard, false));
        assert!(peer.is_due(true, true, PeerContact::Heard, false), "a shared port");
        assert!(peer.is_due(true, false, PeerContact::Heard, true), "traffic");
        assert!(peer.is_due(true, false, PeerContact::Unheard, false), "the leader is lost");
        peer.failures = FAILURES_MAX;
        assert!(!peer.is_due(true, false, PeerContact::Unheard, false));
        assert!(peer.is_due(true, false, PeerContact::Heard, false), "the leader is back");
    }
}
