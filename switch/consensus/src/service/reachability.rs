//! Runs the checks that decide about a learner's [NAT flag](vswitch_state::peers::nat_flag), and stores the result.
#![forbid(unsafe_code)]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use vswitch_proto::command::{NodeInfo, SharedChange};
use vswitch_proto::id::{NodeId, RequestId};
use vswitch_proto::stored::WORKING;
use vswitch_state::peers::nat_flag::{
    Action, Facts, InboundProbes, LEADERLESS_TIMEOUT, NatFlag, POLL_INTERVAL, VxlanUse,
};

use super::ClusterHandle;
use super::address::Mobility;
use super::member::Member;
use crate::lock;
use crate::problems::Source;
use crate::transport::wire::{Request, RequestStamp, Response};
use crate::transport::{Handler as _, Transport};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between the first polls. A node that was moved while it was off chooses its new address just after its start.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl ClusterHandle {
    /// Records [`Facts::vxlan_use`].
    pub fn set_vxlan_use(&self, vxlan_use: VxlanUse) {
        *lock(&self.0.config.host_info.vxlan_use) = vxlan_use;
    }
}

fn now() -> std::time::Instant {
    Instant::now().into_std()
}

/// Runs until this node's cluster member stops.
pub(super) async fn run(member: Arc<Member>, transport: Arc<Transport<Member>>) {
    let mut flag = NatFlag::new(now());
    let mut probes = InboundProbes::default();
    let started_at = Instant::now();
    let mut polled_at = started_at;
    loop {
        // The time of a check counts towards the interval, so a check that has timed out takes effect at once.
        let has_just_started = polled_at < started_at + POLL_INTERVAL;
        sleep_until(polled_at + if has_just_started { FIRST_POLL_INTERVAL } else { POLL_INTERVAL }).await;
        polled_at = Instant::now();

        // A joining node has no state yet, and an old cluster must be migrated first.
        let is_ready = member.state().level() >= WORKING;
        if is_ready && member.is_learner() {
            update_flag(&member, &transport, &mut flag).await;
            continue;
        }

        flag = NatFlag::new(now());
        member.config.problems.clear(Source::NatFlag);
        if is_ready {
            probe(&member, &transport, &mut probes).await;
        }
    }
}

async fn update_flag(member: &Arc<Member>, transport: &Arc<Transport<Member>>, flag: &mut NatFlag) {
    let Some(own) = member.config.own_address() else { return };
    let facts = Facts {
        me: member.node,
        is_behind_nat: member.config.mobility().is_behind_nat,
        address: own.advertised(),
        has_leader: member.has_leader(),
        // A user who advertises another address expects a one-to-one NAT or port forwarding to work.
        may_set: own.advertise.is_none() && member.view().failure.is_none() && member.fenced().is_none(),
        vxlan_use: lock(&member.config.host_info.vxlan_use).clone(),
        probed_at: lock(&transport.probed_by).iter().map(|(node, at)| (*node, at.into_std())).collect(),
    };
    let action = flag.poll(now(), &member.state(), &facts);
    // The poll has discarded the checks of a former address.
    report_obstacle(member, flag, &facts);

    transport.book().is_outdated = facts.is_behind_nat && flag.is_leaderless(now());
    if facts.is_behind_nat {
        transport.set_behind_nat(true);
    }

    match action {
        Some(Action::AskLeader) => {
            let is_unreachable = is_unreachable_for_leader(member, transport).await;
            flag.observe_check(now(), is_unreachable);
        }
        Some(Action::AskRelays) => {
            let is_unreachable = transport.is_unreachable_for_relays().await;
            flag.observe_check(now(), is_unreachable);
        }
        Some(Action::Set) => set_flag(member, transport).await,
        Some(Action::Announce) => _ = announce(member).await,
        Some(Action::Clear) => clear_flag(member),
        None => {}
    }
}

/// Reports what keeps this node from setting a flag that it needs.
fn report_obstacle(member: &Member, flag: &NatFlag, facts: &Facts) {
    let problem = if flag.is_needed() { describe_obstacle(&facts.vxlan_use, facts.address) } else { None };

    if member.config.problems.set_error(Source::NatFlag, problem.clone())
        && let Some(problem) = problem
    {
        tracing::warn!("{problem}");
    }
}

fn describe_obstacle(vxlan_use: &VxlanUse, address: SocketAddr) -> Option<String> {
    let obstacle = match vxlan_use {
        VxlanUse::Unknown | VxlanUse::Unused => return None,
        VxlanUse::Container { container, network } => format!(
            "container {container} uses the unencrypted network {network}: stop or disconnect the containers of unencrypted networks"
        ),
        VxlanUse::Lan { network } => {
            format!("it connects the unencrypted network {network} to a LAN: remove that network")
        }
        VxlanUse::Ports => {
            "it serves cluster-wide ports of unencrypted networks: restart vswitchd with --no-cluster-ports"
                .into()
        }
    };
    Some(format!(
        "the other nodes cannot connect to {address}, and this node cannot continue as a node behind NAT while {obstacle}, or open TCP \
         port {}",
        address.port()
    ))
}

async fn set_flag(member: &Arc<Member>, transport: &Arc<Transport<Member>>) {
    if !store(member, true) {
        return;
    }
    if !announce(member).await && store(member, false) {
        return;
    }

    tracing::warn!(
        "the leader cannot connect to this node, so it continues as a node behind NAT, which uses only encrypted networks"
    );
    transport.set_behind_nat(true);
}

/// Clears the stored flag. The periodic maintenance reports that to the cluster.
fn clear_flag(member: &Member) {
    if store(member, false) {
        tracing::info!("all voters can connect to this node, so it is no longer behind NAT");
    }
}

/// Stores whether this node is behind NAT, and returns whether that has succeeded.
fn store(member: &Member, is_behind_nat: bool) -> bool {
    let stored = member.set_mobility(Mobility { is_behind_nat, ..member.config.mobility() });
    if let Err(error) = &stored {
        tracing::debug!("cannot store whether this node is behind NAT: {error}");
    }
    stored.is_ok()
}

/// Asks the leader, which may be any voter, to record this node's flag. Returns whether it has done so.
async fn announce(member: &Member) -> bool {
    for voter in voters(member) {
        if let Some(is_recorded) = propose_info(member, voter, member.info()).await {
            return is_recorded;
        }
    }
    false
}

fn voters(member: &Member) -> Vec<NodeId> {
    member.state().voters().map(|voter| voter.id).collect()
}

/// Connects to the nodes behind NAT that are due.
async fn probe(member: &Member, transport: &Arc<Transport<Member>>, probes: &mut InboundProbes) {
    let state = member.state();
    let sources =
        state.nodes().filter_map(|node| Some((node.id, transport.standby_source(node.id)?))).collect();

    let mut attempts = JoinSet::new();
    for (node, address) in probes.poll(now(), &state, &sources) {
        let transport = Arc::clone(transport);
        attempts.spawn(async move { (node, address, transport.probe(node, address).await) });
    }

    for (node, address, has_succeeded) in attempts.join_all().await {
        probes.observe(node, address, has_succeeded);
    }
}

async fn is_unreachable_for_leader(member: &Member, transport: &Transport<Member>) -> bool {
    for voter in voters(member) {
        if transport.is_one_way(voter, LEADERLESS_TIMEOUT)
            && let Ok(Response::Progress(progress)) =
                member.call(voter, Request::Progress, CALL_TIMEOUT).await
            && progress.nodes.iter().any(|own| own.node == member.node && !own.is_reachable)
        {
            return true;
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
