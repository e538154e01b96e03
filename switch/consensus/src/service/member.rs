//! This node as a cluster member: its proposals, its reads and its requests to the leader.
//!
//! Requests go to the current leader, which may be this node, and are retried until they get a response or time out. Retries are
//! safe, because the cluster state remembers request IDs. Deadlines are chosen for a LAN, and extended by a few round trips.
#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use vswitch_proto::command::{NodeInfo, NodeStart, Role, SharedChange, SharedCommand, SharedEnvelope};
use vswitch_proto::id::{NodeId, RequestId};
use vswitch_proto::stored::{Leveled as _, Levels};

use super::cluster_thread::{GroupHandle, Input, Proposed, View};
use super::duplicate_nodes::DuplicateNodes;
use super::error::{ClusterError, Effect};
use super::refusals::Refusals;
use super::report::ConnectionProblems;
use super::{Config, MANAGE_TIMEOUT};
use crate::group::{NotProposed, RaftRole};
use crate::identity::{Authority, Identity};
use crate::lock;
use crate::state_machine::assigns_addresses;
use crate::transport::wire::{Denied, ManagementRequest, Refusal, Request, RequestStamp, Response};
use crate::transport::{CallError, Transport, timeout_at_moving};
use vswitch_state::Rejected;
use vswitch_state::shared::{Membership, Shared, SharedApplied};

const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for one attempt to send a request to the leader and get its response. A crashed leader never responds.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a single attempt at a membership change, which takes several steps.
const MANAGE_CALL_TIMEOUT: Duration = Duration::from_secs(8);
const OPEN_REQUESTS_MAX: usize = 1024;

pub(super) type TransportSlot = Arc<Mutex<Option<Arc<Transport<Member>>>>>;

pub(super) struct Member {
    pub(super) config: Arc<Config>,
    pub(super) node: NodeId,
    pub(super) start: NodeStart,
    pub(super) group: GroupHandle,
    /// Lock that is held during multi-step membership changes.
    pub(super) management_lock: tokio::sync::Mutex<()>,
    /// Lock that is held while the CA key is fetched or deleted.
    pub(super) authority_lock: tokio::sync::Mutex<()>,
    pub(super) refusals: Refusals,
    pub(super) duplicates: DuplicateNodes,
    /// Nodes for which a certificate is expired or not yet valid, according to their clock or this node's clock.
    pub(super) clocks: ConnectionProblems,
    /// Nodes that do not support the required protocol level.
    pub(super) outdated: ConnectionProblems,
    /// Whether this node has learned that it was removed from the cluster. Its copy of the cluster state may never show the
    /// removal, because the leader stops replicating to a removed node.
    pub(super) is_removed: AtomicBool,
    transport: TransportSlot,
    pub(super) identity: Mutex<Arc<Identity>>,
    authority: Mutex<Option<Arc<Authority>>>,
    open_requests: OpenRequests,
}

/// Recent requests from this node that have no response yet. Each request ID is stored with the cluster's request counter
/// ([`Shared::requests`]) as of the first attempt, because retries must send the same counter value.
#[derive(Default)]
struct OpenRequests(Mutex<VecDeque<(RequestId, u64)>>);

impl OpenRequests {
    /// Returns the counter value that is stored with a request. A new request is stored with `requests`.
    fn asked_at(&self, request: RequestId, requests: u64) -> u64 {
        let mut open_requests = lock(&self.0);
        if let Some((_, asked_at)) = open_requests.iter().find(|(id, _)| *id == request) {
            return *asked_at;
        }
        if open_requests.len() == OPEN_REQUESTS_MAX {
            open_requests.pop_front();
        }
        open_requests.push_back((request, requests));
        requests
    }

    fn remove(&self, request: RequestId) {
        lock(&self.0).retain(|(id, _)| *id != request);
    }
}

enum Attempt {
    Settled(Result<Result<SharedApplied, Rejected>, ClusterError>),
    /// The attempt did not append the change to any node's Raft log, so it has no effect.
    NotDone,
    /// The attempt may have appended the change to a node's Raft log, so the change may still take effect.
    Open,
}

impl Member {
    pub(super) fn new(
        config: Arc<Config>,
        identity: Identity,
        authority: Option<Authority>,
        start: NodeStart,
        group: GroupHandle,
        transport: TransportSlot,
    ) -> Member {
        Member {
            config,
            node: identity.node,
            start,
            group,
            management_lock: tokio::sync::Mutex::default(),
            authority_lock: tokio::sync::Mutex::default(),
            refusals: Refusals::default(),
            duplicates: DuplicateNodes::default(),
            clocks: ConnectionProblems::default(),
            outdated: ConnectionProblems::default(),
            is_removed: AtomicBool::new(false),
            transport,
            identity: Mutex::new(Arc::new(identity)),
            authority: Mutex::new(authority.map(Arc::new)),
            open_requests: OpenRequests::default(),
        }
    }

    pub(super) fn view(&self) -> View {
        self.group.view()
    }

    pub(super) fn state(&self) -> Arc<Shared> {
        self.view().state
    }

    pub(super) fn identity(&self) -> Arc<Identity> {
        lock(&self.identity).clone()
    }

    pub(super) fn authority(&self) -> Option<Arc<Authority>> {
        lock(&self.authority).clone()
    }

    pub(super) fn set_authority(&self, authority: Option<Authority>) {
        *lock(&self.authority) = authority.map(Arc::new);
        self.show_voter_proof();
    }

    /// Drops the transport, which breaks its reference cycle with this member.
    pub(super) fn drop_transport(&self) {
        lock(&self.transport).take();
    }

    pub(super) fn transport(&self) -> Option<Arc<Transport<Member>>> {
        lock(&self.transport).clone()
    }

    /// Returns whether this node may still use the IP addresses that the cluster state allocates to it.
    ///
    /// Returns false if this node was removed from the cluster, or if it has no leader and a voter has rejected it. In both cases,
    /// the addresses may have been reassigned. A rejection because of this node's vswitchd version is ignored.
    pub(super) fn is_in_effect(&self) -> bool {
        let view = self.view();
        let is_removed = view.state.membership(self.node) == Membership::Removed
            || self.is_removed.load(Ordering::Relaxed);
        if is_removed {
            return false;
        }

        if view.status.leader.is_some() {
            return true;
        }
        matches!(self.fenced(), None | Some(Refusal::Level { .. }))
    }

    pub(super) fn is_leader(&self) -> bool {
        self.view().status.role == RaftRole::Leader
    }

    pub(super) fn info(&self) -> NodeInfo {
        let level = self.state().level();
        let levels = Levels::reported(level);
        let certificate = Some(self.identity().issued.digest());
        let known = NodeInfo { certificate, levels, start: self.start, ..self.config.info() };
        let known = if self.config.mobility().is_behind_nat { known.behind_nat(self.node) } else { known };
        let known = self.without_exposure(known);
        let told = NodeInfo { prefixes: lock(&self.config.host_info.prefixes).clone(), ..known.clone() };
        if told.level() > level { known } else { told }
    }

    pub(super) fn envelope(&self, from: NodeId, stamp: RequestStamp, change: SharedChange) -> SharedEnvelope {
        let command = SharedCommand { from, asked_at: stamp.at, change };
        SharedEnvelope { request_id: stamp.request, at_ms: (self.config.clock)(), command }
    }

    pub(super) fn new_stamp(&self, request: RequestId) -> RequestStamp {
        RequestStamp { request, at: self.state().requests() }
    }

    /// Proposes a change on behalf of this node. [`Member::state`] includes the change when this function returns.
    pub(super) async fn propose(
        &self,
        change: SharedChange,
        request: RequestId,
    ) -> Result<SharedApplied, ClusterError> {
        let deadline = Instant::now() + self.config.timeout;
        self.wait_for_migration(&change, deadline).await?;

        let needed = change.level();
        let allowed = self.state().level();
        if needed > allowed {
            return Err(NotProposed::Level { needed, allowed }.into());
        }

        // Record the request before waiting, because the client may disconnect.
        let at = self.open_requests.asked_at(request, self.state().requests());
        let outcome = self.propose_until(deadline, &change, RequestStamp { request, at }).await;
        if !outcome.as_ref().is_err_and(ClusterError::is_open) {
            self.open_requests.remove(request);
        }

        let outcome = outcome?;
        // On a follower, wait for the leader's next message to deliver the change.
        _ = self.wait_for(deadline, |view| view.state.is_settled(&request)).await;
        Ok(outcome?)
    }

    async fn propose_until(
        &self,
        deadline: Instant,
        change: &SharedChange,
        stamp: RequestStamp,
    ) -> Result<Result<SharedApplied, Rejected>, ClusterError> {
        let mut effect = Effect::NotDone;
        loop {
            match self.until(deadline, self.try_propose(change, stamp)).await {
                Some(Attempt::Settled(outcome)) => return outcome,
                Some(Attempt::NotDone) => {}
                Some(Attempt::Open) | None => effect = Effect::Open,
            }
            self.pause(deadline, effect).await?;
        }
    }

    async fn try_propose(&self, change: &SharedChange, stamp: RequestStamp) -> Attempt {
        if self.is_leader() {
            let envelope = self.envelope(self.node, stamp, change.clone());
            return match self.group.propose(envelope).await {
                Proposed::Applied(outcome) => Attempt::Settled(Ok(outcome)),
                Proposed::Refused(
                    error @ (NotProposed::TooLarge(_) | NotProposed::Level { .. } | NotProposed::LostChanges),
                ) => Attempt::Settled(Err(error.into())),
                Proposed::Refused(_) => Attempt::NotDone,
                Proposed::Lost => Attempt::Open,
            };
        }

        if self.view().status.leader.is_none() {
            return Attempt::NotDone;
        }

        let request = Request::Propose { stamp, change: Box::new(change.clone()) };
        match self.ask_leader(request, CALL_TIMEOUT).await {
            Some(Response::Proposed(outcome)) => Attempt::Settled(Ok(outcome)),
            // Every node may propose such a change, so the leader has only one reason to deny it.
            Some(Response::Denied(Denied::NotAllowed)) if assigns_addresses(change) => {
                Attempt::Settled(Err(NotProposed::LostChanges.into()))
            }
            Some(Response::Denied(denied)) => Attempt::Settled(Err(denied.into())),
            Some(Response::NotLeader { .. } | Response::Busy) => Attempt::NotDone,
            _ => Attempt::Open,
        }
    }

    /// Performs a linearizable read. The returned state includes every change that was acknowledged before this call.
    pub(super) async fn read(&self) -> Result<Arc<Shared>, ClusterError> {
        self.read_within(self.config.timeout).await
    }

    /// Performs a linearizable read like [`Member::read`], but waits up to `timeout` for a quorum.
    pub(super) async fn read_within(&self, timeout: Duration) -> Result<Arc<Shared>, ClusterError> {
        let deadline = Instant::now() + timeout;
        if !self.has_leader() {
            self.look_for_leader();
        }
        while !matches!(self.until(deadline, self.group.read()).await, Some(Ok(()))) {
            self.pause(deadline, Effect::None).await?;
        }
        Ok(self.state())
    }

    pub(super) async fn manage(&self, manage: ManagementRequest) -> Result<Response, ClusterError> {
        let deadline = Instant::now() + self.config.timeout.max(MANAGE_TIMEOUT);
        let mut led_at = Instant::now();
        let was_due = is_due(&self.state(), &manage);
        let mut is_repeated = false;
        let mut was_led = false;

        loop {
            let is_led = self.view().status.leader.is_some();
            match self.until(deadline, self.try_manage(&manage)).await.flatten() {
                // An earlier attempt succeeded, but the leader changed before it could respond.
                Some(Response::Denied(denied)) if is_repeated && was_due && is_done(&manage, &denied) => {
                    return Ok(Response::Done);
                }
                Some(Response::Denied(denied)) => return Err(denied.into()),
                Some(response @ (Response::Done | Response::Token(_) | Response::Rotated(_))) => {
                    return Ok(response);
                }
                _ => {
                    is_repeated = true;
                    // Extend the timeout of a multi-step change as long as there is a leader.
                    if self.view().status.leader.is_some() {
                        led_at = Instant::now();
                    }
                    was_led |= is_led;

                    let effect = match manage {
                        ManagementRequest::ShowToken(_) => Effect::None,
                        _ if was_led => Effect::Open,
                        _ => Effect::NotDone,
                    };
                    self.pause(deadline.min(led_at + self.config.timeout), effect).await?;
                }
            }
        }
    }

    async fn try_manage(&self, manage: &ManagementRequest) -> Option<Response> {
        if self.is_leader() {
            return Some(self.carry_out(self.node, manage.clone()).await);
        }
        self.ask_leader(Request::Manage(manage.clone()), MANAGE_CALL_TIMEOUT).await
    }

    /// Waits before the next attempt. Returns an error if the deadline is too close or the cluster has rejected this node.
    pub(super) async fn pause(&self, deadline: Instant, effect: Effect) -> Result<(), ClusterError> {
        if let Some(refusal) = self.fenced() {
            return Err(ClusterError::Fenced(refusal));
        }
        if Instant::now() + RETRY_INTERVAL >= deadline + self.patience() {
            return Err(self.no_quorum(effect));
        }
        self.look_for_leader();
        sleep(RETRY_INTERVAL).await;
        Ok(())
    }

    /// Makes a learner check its leader and dial the voters now, which it otherwise does rarely.
    fn look_for_leader(&self) {
        let status = self.view().status;
        if status.members.learners.contains(&self.node)
            && let Some(transport) = self.transport()
        {
            transport.hurry(|node| status.members.voters.contains(&node));
            _ = self.group.offer(Input::Probe);
        }
    }

    /// Returns whether this node is the leader or can reach it.
    pub(super) fn has_leader(&self) -> bool {
        let view = self.view();
        let Some(leader) = view.status.leader else { return false };

        // A learner holds no elections, so it still names a leader that has stopped responding.
        let is_lost = view.status.peers.iter().any(|peer| peer.node == leader && !peer.is_reachable);
        !is_lost
    }

    /// Returns the time by which the slowest link to a voter extends deadlines.
    fn patience(&self) -> Duration {
        let Some(transport) = self.transport() else { return Duration::ZERO };
        let status = self.view().status;
        status.members.all_voters().map(|voter| transport.patience(voter)).max().unwrap_or_default()
    }

    /// Runs `work` until the extended deadline. Returns `None` on timeout.
    async fn until<T>(&self, deadline: Instant, work: impl Future<Output = T>) -> Option<T> {
        timeout_at_moving(|| deadline + self.patience(), work).await
    }

    /// Sends a request to the leader. Returns `None` if there is no leader or the leader does not respond.
    pub(super) async fn ask_leader(&self, request: Request, timeout: Duration) -> Option<Response> {
        let leader = self.view().status.leader.filter(|leader| *leader != self.node)?;
        let mut leaders = self.group.watch_leader();
        tokio::select! {
            response = self.call(leader, request, timeout) => response.ok(),
            // The leader changed, so a response from the old leader would be useless.
            _ = leaders.wait_for(|next| *next != Some(leader)) => None,
        }
    }

    pub(super) async fn call(
        &self,
        node: NodeId,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, CallError> {
        let transport = self.transport().ok_or(CallError::Stopped)?;
        transport.call(node, request, timeout).await
    }

    /// Waits until the Raft group's published `View` satisfies a condition, or until the deadline passes.
    pub(super) async fn wait_for(
        &self,
        deadline: Instant,
        mut is_met: impl FnMut(&View) -> bool,
    ) -> Option<View> {
        let mut views: watch::Receiver<View> = self.group.watch();
        let met = async { views.wait_for(|view| is_met(view)).await.ok().map(|view| view.clone()) };
        self.until(deadline, met).await?
    }

    /// Returns the error for a request that timed out.
    pub(super) fn no_quorum(&self, effect: Effect) -> ClusterError {
        let view = self.view();
        if let Some(refusal) = self.fenced() {
            return ClusterError::Fenced(refusal);
        }
        if let Some(failure) = view.failure {
            return ClusterError::StoreFailed(failure.to_string());
        }

        let voters = view.status.members.voters.len();
        ClusterError::NoQuorum { voters, needed: voters / 2 + 1, leader: view.status.leader, effect }
    }

    /// Checks that `node` may propose this change. Some kinds of change can originate only from the leader.
    pub(super) fn may_propose(&self, node: NodeId, change: &SharedChange) -> Result<(), Denied> {
        match change {
            SharedChange::AddNode { .. }
            | SharedChange::SetRole { .. }
            | SharedChange::RemoveNode { .. }
            | SharedChange::RotateToken { .. }
            | SharedChange::RotateAuthority { .. }
            | SharedChange::DropAuthority { .. }
            | SharedChange::RaiseLevel { .. } => Err(Denied::NotAllowed),
            SharedChange::UpdateNode { node: of, .. } if *of != node && !self.is_voter(node) => {
                Err(Denied::NotAllowed)
            }
            SharedChange::UpdateNode { .. }
            | SharedChange::TakeAuthority { .. }
            | SharedChange::CreateNetwork(_)
            | SharedChange::RemoveNetwork { .. }
            | SharedChange::Reserve(_)
            | SharedChange::Release { .. }
            | SharedChange::Describe { .. }
            | SharedChange::Bind { .. }
            | SharedChange::Unbind { .. }
            | SharedChange::Publish { .. }
            | SharedChange::AddSpares { .. }
            | SharedChange::RecallSpare { .. }
            | SharedChange::Occupy(_)
            | SharedChange::MarkGuest { .. }
            | SharedChange::Vacate { .. }
            | SharedChange::SetLink { .. } => Ok(()),
        }
    }

    pub(super) fn is_voter(&self, node: NodeId) -> bool {
        self.state().node(node).is_some_and(|node| node.role == Role::Voter)
    }
}

fn is_due(state: &Shared, manage: &ManagementRequest) -> bool {
    let role = |node: &NodeId| state.node(*node).map(|node| node.role);
    match manage {
        ManagementRequest::Promote(node) => role(node) == Some(Role::Learner),
        ManagementRequest::Demote(node) => role(node) == Some(Role::Voter),
        ManagementRequest::Remove { node, .. } => role(node).is_some(),
        _ => false,
    }
}

/// Returns whether the error means that the requested change has already been made.
fn is_done(manage: &ManagementRequest, denied: &Denied) -> bool {
    match (manage, denied) {
        (ManagementRequest::Promote(node), Denied::AlreadyVoter(done))
        | (ManagementRequest::Demote(node), Denied::NotAVoter(done))
        | (ManagementRequest::Remove { node, .. }, Denied::NotAMember(done)) => node == done,
        _ => false,
    }
}
