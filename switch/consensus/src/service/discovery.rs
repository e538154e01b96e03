//! Discovery of nodes whose addresses differ from the addresses in the cluster state.
//!
//! A node whose address changed announces the new address to each node that it connects to. Two nodes that change addresses at
//! the same time cannot find each other, but a third node that both have contacted knows both addresses. A node without a leader,
//! or a leader that cannot reach all nodes, therefore queries the voters for addresses. The results are only hints: a peer still
//! has to authenticate with its certificate.
//!
//! Known addresses are saved in the file `whereabouts`, because a restarted node may be missing the latest changes to the cluster
//! state. If all nodes changed addresses at once, the addresses from `--cluster-store` are tried too.
#![forbid(unsafe_code)]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};
use vswitch_proto::command::{NodeInfo, SharedChange};
use vswitch_proto::id::NodeId;
use vswitch_state::shared::Node;

use super::member::Member;
use crate::side_file::{Codec, SideFile, list};
use crate::transport::wire::{Request, Response};
use crate::transport::{Handler as _, Transport};

pub(super) const ADDRESSES_FILE: SideFile<NodeAddresses> =
    SideFile { entry: list::WHEREABOUTS, codec: Codec::POSTCARD };
/// Maximum number of saved addresses. The saved addresses belong to voters and to nodes whose address changed.
const KEPT_MAX: usize = 1024;
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// Longest pause between a learner's queries during an outage. It keeps the connections open, which is cheaper than reopening them.
const LEARNER_PAUSE_MAX: Duration = Duration::from_secs(20);
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

type NodeAddresses = Vec<(NodeId, SocketAddr)>;

/// Periodically looks up new addresses for unreachable nodes. Runs until this node's cluster member stops.
pub(super) async fn run(member: Arc<Member>) {
    let mut looks = interval(DISCOVERY_INTERVAL.min(member.config.tick * 10));
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut kept = ADDRESSES_FILE.load_hint(&member.config.dir).unwrap_or_default();

    // Skip the first tick: the other nodes will contact a newly started node shortly.
    looks.tick().await;
    let mut complete_at = Instant::now();
    let mut not_before = Instant::now();

    loop {
        looks.tick().await;
        member.save_addresses(&mut kept);
        member.expire_refusals();

        if !member.misses_nodes() {
            complete_at = Instant::now();
            not_before = Instant::now();
        } else if Instant::now() >= not_before || !member.is_learner() || member.view().status.is_muted {
            not_before = Instant::now() + (complete_at.elapsed() / 2).min(LEARNER_PAUSE_MAX);
            if let Some(transport) = member.transport() {
                transport.book().report(kept.clone());
            }
            member.ask_for_addresses().await;
        }
    }
}

impl Member {
    /// Prepares for node `id` to move to the address in `info`, if the cluster state lists that address for another node. The leader
    /// checks which of the two answers there, and gives the other node a placeholder until that node reports its new address.
    pub(super) async fn free_address(&self, id: NodeId, info: &NodeInfo) {
        let Some(transport) = self.transport() else { return };
        if !self.is_leader() || info.is_behind_nat {
            return;
        }

        let state = self.state();
        let holder = state.nodes().filter(|node| node.id != id && !node.info.is_behind_nat).find(|node| {
            let NodeInfo { address, vtep, .. } = node.info;
            address == info.address || (address.ip() == info.address.ip() && vtep == info.vtep)
        });
        let Some(holder) = holder else { return };
        if !self.answers_at(&transport, id, info.address).await
            || self.answers_at(&transport, holder.id, holder.info.address).await
        {
            return;
        }

        let vtep = holder.placeholder();
        let unknown =
            NodeInfo { address: (vtep, holder.info.address.port()).into(), vtep, ..holder.info.clone() };
        if self.state().node(holder.id) == Some(holder)
            && self.commit_change(SharedChange::UpdateNode { node: holder.id, info: unknown }).await.is_ok()
        {
            tracing::info!(address = %info.address, "node {} has taken the address of node {}", info.name, holder.info.name);
        }
    }

    /// Returns whether `node`, which may be this node, answers at `address`.
    async fn answers_at(&self, transport: &Transport<Member>, node: NodeId, address: SocketAddr) -> bool {
        if node == self.node {
            return self.config.address() == address;
        }
        transport.probe(node, address).await
    }

    /// Saves the addresses of the other nodes to disk, if they changed and the cluster has a leader.
    fn save_addresses(&self, kept: &mut NodeAddresses) {
        let mut found = self.node_addresses();
        found.truncate(KEPT_MAX);
        if found == *kept || self.view().status.leader.is_none() {
            return;
        }
        match ADDRESSES_FILE.save(&self.config.dir, &found) {
            Ok(()) => *kept = found,
            Err(error) => tracing::debug!("cannot save the addresses of other nodes: {error}"),
        }
    }

    fn misses_nodes(&self) -> bool {
        let status = self.view().status;
        // A learner holds no elections, so it still names a leader that has stopped responding.
        let is_needed = |node| self.is_leader() || status.leader == Some(node);
        let is_lacking = status.peers.iter().any(|peer| !peer.is_reachable && is_needed(peer.node));
        status.is_muted || status.leader.is_none() || is_lacking
    }

    async fn ask_for_addresses(self: &Arc<Member>) {
        let Some(transport) = self.transport() else { return };
        let view = self.view();
        if view.status.leader.is_none() {
            // An address from `--cluster-store` may now belong to another node than the cluster state says.
            let mut hints =
                if self.config.hints.is_empty() { Vec::new() } else { transport.book().seeds().to_vec() };
            // If this node has moved, the voters may have exchanged addresses too.
            if view.state.node(self.node).is_some_and(|node| node.info.address != self.config.address()) {
                hints.extend(view.state.voters().filter_map(Node::known_address));
            }
            transport.book().set_hints(hints);
        }

        let by_state = view.state.voters().map(|node| node.id);
        let voters: BTreeSet<NodeId> = view.status.members.all_voters().chain(by_state).collect();
        let mut asked = JoinSet::new();
        for voter in voters.into_iter().filter(|voter| *voter != self.node) {
            let member = self.clone();
            asked.spawn(async move { member.call(voter, Request::NodeAddresses, CALL_TIMEOUT).await });
        }

        while let Some(answer) = asked.join_next().await {
            // Ignore voters that are unreachable.
            if let Ok(Ok(Response::NodeAddresses(node_addresses))) = answer {
                transport.book().report(node_addresses);
            }
        }
    }

    /// Returns the addresses that this node knows for other nodes.
    pub(super) fn node_addresses(&self) -> NodeAddresses {
        let state = self.state();
        let by_state = state.voters().filter_map(|node| Some((node.id, node.known_address()?)));
        let Some(transport) = self.transport() else { return by_state.collect() };
        let book = transport.book();
        // Later addresses take precedence.
        by_state.chain(book.announced()).chain(book.alternates().clone()).collect()
    }
}
