//! Keeps checking whether a learner is behind NAT, so that the result of its join is not final.
//!
//! A node behind NAT becomes an ordinary one once every voter has connected to it. Voters probe only the nodes whose connections come
//! from their own address, because only a firewall can be hiding those. A node that has ever moved stays behind NAT, because it is
//! probably a laptop that will move again.
//!
//! An ordinary learner becomes a node behind NAT if it reaches the leader, but the leader cannot reach it. It does not if that would
//! disconnect containers from unencrypted networks.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use vswitch_proto::command::{NodeInfo, SharedChange};
use vswitch_proto::id::{NetworkId, NodeId, RequestId};
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_state::Network;
use vswitch_state::shared::Node;

use super::address::Mobility;
use super::member::Member;
use crate::lock;
use crate::transport::wire::{Request, RequestStamp, Response};
use crate::transport::{Handler as _, Transport};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Longest pause between two probes of a node during the first `RECENT`.
const PAUSE_MAX: Duration = Duration::from_secs(40);
const RECENT: Duration = Duration::from_secs(3600);
/// Pause between two later probes, which a home may have to pay for.
const LATE_PAUSE: Duration = Duration::from_secs(300);
/// Time without a leader after which a learner suspects that it cannot be reached.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(20);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until this node's cluster member stops.
pub(super) async fn run(member: Arc<Member>, transport: Arc<Transport<Member>>) {
    let (mut schedule, mut led_at, mut asked_at) = (BTreeMap::new(), Instant::now(), Instant::now());
    loop {
        sleep(CHECK_INTERVAL).await;
        let state = member.state();
        if member.has_leader() || state.relays().is_none() {
            led_at = Instant::now();
        }
        transport.book().is_outdated = member.is_behind_nat() && led_at.elapsed() > LEADERLESS_TIMEOUT;
        if state.relays().is_none() {
            continue;
        } else if !member.is_learner() {
            probe(&member, &transport, &mut schedule).await;
        } else if member.is_behind_nat() {
            transport.set_behind_nat(true);
            // The daemon may have stopped after it stored the change, and before the leader recorded it.
            let is_unrecorded = state.node(member.node).is_some_and(|own| !own.info.is_behind_nat);
            if is_unrecorded && led_at.max(asked_at).elapsed() > LEADERLESS_TIMEOUT {
                asked_at = Instant::now();
                for voter in state.voters() {
                    _ = propose_info(&member, voter.id, member.info()).await;
                }
            }
            lock(&transport.probed_by).retain(|_, at| at.elapsed() < 2 * LATE_PAUSE);
            let is_reached = state.voters().all(|voter| lock(&transport.probed_by).contains_key(&voter.id));
            if is_reached && !member.config.mobility().has_moved && store(&member, false) {
                tracing::info!("all voters can connect to this node, so it is no longer behind NAT");
            }
        } else if led_at.max(asked_at).elapsed() > LEADERLESS_TIMEOUT {
            asked_at = Instant::now();
            if declare_if_unreachable(&member, &transport).await {
                tracing::warn!(
                    "the leader cannot connect to this node, so it continues as a node behind NAT, which uses only encrypted networks"
                );
                transport.set_behind_nat(true);
            }
        }
        if !member.is_behind_nat() {
            lock(&transport.probed_by).clear();
        }
    }
}

impl Member {
    fn is_behind_nat(&self) -> bool {
        self.config.mobility().is_behind_nat
    }
}

/// Stores whether this node is behind NAT, and returns whether that has succeeded. The periodic maintenance reports it to the cluster.
fn store(member: &Member, is_behind_nat: bool) -> bool {
    let stored = member.set_mobility(Mobility { is_behind_nat, ..member.config.mobility() });
    stored
        .inspect_err(|error| tracing::debug!("cannot store whether this node is behind NAT: {error}"))
        .is_ok()
}

/// Probes the nodes that are due. `schedule` has the times of the first and the next probe of each.
async fn probe(
    member: &Member,
    transport: &Arc<Transport<Member>>,
    schedule: &mut BTreeMap<NodeId, (Instant, Instant)>,
) {
    let (state, now, mut probes) = (member.state(), Instant::now(), JoinSet::new());
    schedule.retain(|node, _| state.node(*node).is_some_and(|node| node.info.is_behind_nat));
    let is_untranslated = |node: &&Node| transport.standby_source(node.id) == Some(node.info.address.ip());
    for node in state.nodes().filter(|node| node.info.is_behind_nat).filter(is_untranslated) {
        let (first, due) = schedule.entry(node.id).or_insert((now, now));
        if now >= *due {
            *due = now + if now < *first + RECENT { PAUSE_MAX.min(now - *first) } else { LATE_PAUSE };
            let (transport, node, address) = (transport.clone(), node.id, node.info.address);
            probes.spawn(async move { transport.probe(node, address).await });
        }
    }
    probes.join_all().await;
}

/// Asks the leader to record that this node is behind NAT, if the leader cannot reach it. Returns whether the leader has done so.
async fn declare_if_unreachable(member: &Member, transport: &Transport<Member>) -> bool {
    let view = member.view();
    let is_encrypted = |id: NetworkId| {
        view.state.network(&id).and_then(Network::encapsulation) == Some(Encapsulation::Encrypted)
    };
    // A container may have borrowed a spare during the outage.
    let spares = view.state.spares_of(member.node).map(|(network, _)| network);
    // A user who advertises another address expects a one-to-one NAT or port forwarding to work.
    let may_fall_back = member.config.own_address().is_some_and(|own| own.advertise.is_none())
        && view.failure.is_none()
        && member.fenced().is_none()
        && view.state.leases_of(member.node).map(|lease| lease.network).chain(spares).all(is_encrypted);
    for voter in view.state.voters().map(|voter| voter.id).collect::<Vec<_>>() {
        let is_suspected = || may_fall_back && transport.is_one_way(voter, LEADERLESS_TIMEOUT);
        if is_suspected()
            && let Ok(Response::Progress(progress)) =
                member.call(voter, Request::Progress, CALL_TIMEOUT).await
            && progress.nodes.iter().any(|own| own.node == member.node && !own.is_reachable)
        {
            // An outage in both directions may just have ended.
            sleep(2 * CALL_TIMEOUT).await;
            if !is_suspected() || member.has_leader() || !store(member, true) {
                return false;
            }
            let is_recorded = propose_info(member, voter, member.info()).await == Some(true);
            return is_recorded || !store(member, false);
        }
    }
    false
}

/// Asks `leader` to record this node's `info`, and returns whether it has. Returns `None` if that node is not a working leader.
pub(super) async fn propose_info(member: &Member, leader: NodeId, info: NodeInfo) -> Option<bool> {
    let change = Box::new(SharedChange::UpdateNode { node: member.node, info });
    // This node does not know how many requests the cluster has processed. Applying this one twice would be harmless.
    let stamp = RequestStamp { request: RequestId(rand::random()), at: u64::MAX };
    match member.call(leader, Request::Propose { stamp, change }, CALL_TIMEOUT).await {
        Ok(Response::Proposed(outcome)) => Some(outcome.is_ok()),
        _ => None,
    }
}
