//! Administrative operations that run on the leader: changes to the membership, join tokens, the CA and the protocol level.
//!
//! Nodes and their roles are normally changed in the cluster state first, and the Raft group follows; see `reconcile_members`.
//! Removal uses the opposite order: the node leaves the Raft group first. Other nodes reject a node once it is removed from the
//! cluster state, but the group may still need its vote to commit the membership change.
#![forbid(unsafe_code)]

use tokio::time::Instant;
use vswitch_proto::command::{Role, SharedChange};
use vswitch_proto::id::{NodeId, RequestId};
use vswitch_proto::peer::{MemberChange, VOTERS_MAX};
use vswitch_proto::stored::OLDEST;

use super::STEP_TIMEOUT;
use super::cluster_thread::{Input, Proposed, View};
use super::member::Member;
use crate::group::{NotChanged, PeerStatus, Status};
use crate::transport::wire::{Denied, ManagementRequest, RequestStamp, Response};

/// Maximum number of log entries by which a node may lag behind the leader and still count as caught up.
pub(super) const LAG_MAX: u64 = 128;
/// Number of ticks to wait before concluding that a node is unreachable. A new leader needs up to this long to receive a message
/// from every node.
const HEARING_TICKS: u32 = 16;

impl Member {
    /// Executes an administrative request from `caller`, if this node is the leader.
    pub(super) async fn carry_out(&self, caller: NodeId, manage: ManagementRequest) -> Response {
        // A deposed leader could be unaware that the caller was demoted, so confirm leadership first.
        if !self.is_leader() || self.group.read().await.is_err() {
            return self.not_leader();
        }

        let leaves = matches!(manage, ManagementRequest::Remove { node, .. } if node == caller);
        if !leaves && !self.is_voter(caller) {
            return Response::Denied(Denied::VotersOnly);
        }

        let _management_lock = self.management_lock.lock().await;
        let outcome = match manage {
            ManagementRequest::Promote(node) => self.promote(node).await,
            ManagementRequest::Demote(node) => self.demote(node).await,
            ManagementRequest::Remove { node, force } => self.remove(node, force || leaves).await,
            ManagementRequest::Transfer { to } => self.transfer(to).await,
            ManagementRequest::ShowToken(role) => self.show_token(role),
            ManagementRequest::RotateToken { role, stamp } => self.rotate_token(role, stamp).await,
            ManagementRequest::RotateAuthority { stamp } => self.rotate_authority(stamp).await,
            ManagementRequest::DropAuthority => self.drop_authority().await,
            ManagementRequest::RaiseLevel => self.raise_level().await,
        };
        outcome.unwrap_or_else(|response| response)
    }

    /// Raises the cluster's protocol level to the newest level that all nodes support. If outdated nodes prevent any increase,
    /// the error lists those nodes.
    async fn raise_level(&self) -> Result<Response, Response> {
        let state = self.state();
        let newest = || state.nodes().map(|node| node.info.levels.newest);
        let common = newest().min().unwrap_or(OLDEST);
        let level = if common > state.level() { common } else { newest().max().unwrap_or(OLDEST) };
        self.commit_change(SharedChange::RaiseLevel { level }).await?;
        tracing::info!(level, "set the cluster's protocol level");
        Ok(Response::Done)
    }

    async fn promote(&self, node: NodeId) -> Result<Response, Response> {
        let view = self.view();
        let member = view.state.node(node).ok_or(Response::Denied(Denied::NotAMember(node)))?;
        if view.status.members.voters.contains(&node) && member.role == Role::Voter {
            return Err(Response::Denied(Denied::AlreadyVoter(node)));
        }
        if member.role != Role::Voter && view.state.voters().count() >= VOTERS_MAX {
            return Err(Response::Denied(Denied::TooManyVoters));
        }

        let deadline = Instant::now() + STEP_TIMEOUT;
        if self.wait_for(deadline, |view| is_caught_up(view, node)).await.is_none() {
            return Err(Response::Denied(Denied::NotCaughtUp(node)));
        }

        self.commit_change(SharedChange::SetRole { node, role: Role::Voter }).await?;
        self.change_until(MemberChange::AddVoter(node), |voters, _| voters.contains(&node)).await
    }

    async fn demote(&self, node: NodeId) -> Result<Response, Response> {
        let view = self.view();
        let member = view.state.node(node).ok_or(Response::Denied(Denied::NotAMember(node)))?;
        // A learner that waits for its promotion can be demoted too, and then stays a learner.
        if !view.status.members.voters.contains(&node) && member.wanted != Role::Voter {
            return Err(Response::Denied(Denied::NotAVoter(node)));
        }

        self.prepare_to_lose(node).await?;
        if node == self.node {
            return self.step_aside().await;
        }

        self.commit_change(SharedChange::SetRole { node, role: Role::Learner }).await?;
        self.change_until(MemberChange::Demote(node), |voters, _| !voters.contains(&node)).await
    }

    pub(super) async fn remove(&self, node: NodeId, force: bool) -> Result<Response, Response> {
        let view = self.view();
        let member = view.state.node(node).ok_or(Response::Denied(Denied::NotAMember(node)))?;
        if !force && (node == self.node || self.answers(node).await) {
            return Err(Response::Denied(Denied::Reachable(node)));
        }

        let leases = view.state.leases_of(node).count() as u64;
        if !force && leases > 0 {
            return Err(Response::Denied(Denied::HasLeases { node, leases }));
        }

        if member.role == Role::Voter {
            self.prepare_to_lose(node).await?;
        }
        if node == self.node {
            return self.step_aside().await;
        }

        if view.status.members.all().any(|member| member == node) {
            self.change_until(MemberChange::Remove(node), |_, all| !all.contains(&node)).await?;
        }

        self.commit_change(SharedChange::RemoveNode { node }).await?;
        tracing::info!(node = node.0, "the node was removed");
        Ok(Response::Done)
    }

    /// Transfers leadership, because a leader cannot remove or demote itself. The caller then retries on the new leader.
    async fn step_aside(&self) -> Result<Response, Response> {
        self.transfer(None).await?;
        Err(self.not_leader())
    }

    async fn transfer(&self, to: Option<NodeId>) -> Result<Response, Response> {
        let status = self.view().status;
        if to == Some(self.node) {
            return Ok(Response::Done);
        }
        if let Some(to) = to
            && !status.members.voters.contains(&to)
        {
            return Err(Response::Denied(Denied::NotAVoter(to)));
        }

        if !self.becomes_true(|view| choose_successor(view, to).is_some()).await {
            return Err(Response::Denied(Denied::NoSuccessor));
        }
        let Some(successor) = choose_successor(&self.view(), to) else { return Err(Response::Unsettled) };

        _ = self.group.offer(Input::Transfer(successor));
        let deadline = Instant::now() + STEP_TIMEOUT;
        let has_moved = |view: &View| view.status.leader.is_some_and(|leader| leader != self.node);
        match self.wait_for(deadline, has_moved).await {
            Some(_) => Ok(Response::Done),
            None => Err(Response::Unsettled),
        }
    }

    fn show_token(&self, role: Role) -> Result<Response, Response> {
        let authority = self.present_authority().ok_or(Response::Denied(Denied::NoAuthority))?;
        Ok(Response::Token(authority.token(role, self.state().token_epoch(role)).reveal()))
    }

    async fn rotate_token(&self, role: Role, stamp: RequestStamp) -> Result<Response, Response> {
        self.commit_stamped(stamp, SharedChange::RotateToken { role }).await?;
        self.show_token(role)
    }

    pub(super) async fn commit_change(&self, change: SharedChange) -> Result<(), Response> {
        self.commit_stamped(self.new_stamp(RequestId(rand::random())), change).await
    }

    pub(super) async fn commit_stamped(
        &self,
        stamp: RequestStamp,
        change: SharedChange,
    ) -> Result<(), Response> {
        match self.group.propose(self.envelope(self.node, stamp, change)).await {
            Proposed::Applied(Ok(_)) => Ok(()),
            other => Err(self.not_proposed(other)),
        }
    }

    /// Proposes a membership change repeatedly until it takes effect or times out.
    async fn change_until(
        &self,
        change: MemberChange,
        is_met: impl Fn(&[NodeId], &[NodeId]) -> bool,
    ) -> Result<Response, Response> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            match self.group.change(vec![change]).await {
                Ok(()) | Err(NotChanged::InProgress) => {}
                Err(NotChanged::NotLeader { .. }) => return Err(self.not_leader()),
                Err(NotChanged::BreaksQuorum { reachable, voters }) => {
                    return Err(breaks_quorum(reachable, voters));
                }
                Err(NotChanged::TooManyVoters) => return Err(Response::Denied(Denied::TooManyVoters)),
                // The reconciliation task or an earlier attempt has already made the change.
                Err(_) => {}
            }

            let soon = (Instant::now() + self.config.tick * 5).min(deadline);
            let met = self.wait_for(soon, |view| {
                let members = &view.status.members;
                let all: Vec<NodeId> = members.all().collect();
                !members.is_joint() && is_met(&members.voters, &all)
            });
            if met.await.is_some() {
                return Ok(Response::Done);
            }
            if Instant::now() >= deadline {
                return Err(Response::Unsettled);
            }
        }
    }

    /// Prepares for the loss of the voter `node`, and checks that a majority of the remaining voters is reachable.
    async fn prepare_to_lose(&self, node: NodeId) -> Result<(), Response> {
        // This node may have been promoted a moment ago, so that only `node` has the CA key.
        _ = self.update_authority_key().await;
        let is_only_source =
            node != self.node && self.state().voters().count() == 2 && is_reachable(&self.view(), node);
        if is_only_source && self.present_authority().is_none() {
            return Err(Response::Unsettled);
        }

        let has_majority = |view: &View| {
            let (reachable, voters) = self.count_voters_without(view, node);
            reachable > voters / 2
        };

        if self.becomes_true(has_majority).await {
            return Ok(());
        }
        match self.count_voters_without(&self.view(), node) {
            (_, 0) => Err(Response::Denied(Denied::NoSuccessor)),
            (reachable, voters) => Err(breaks_quorum(reachable, voters)),
        }
    }

    /// Returns the number of reachable voters and the number of all voters, both without `node`.
    fn count_voters_without(&self, view: &View, node: NodeId) -> (usize, usize) {
        let remaining = view.status.members.voters.iter().copied().filter(|voter| *voter != node);
        let reachable = remaining.clone().filter(|voter| *voter == self.node || is_reachable(view, *voter));
        (reachable.count(), remaining.count())
    }

    /// Returns whether `node` is running now. An idle learner counts as reachable for a while after it has vanished.
    pub(super) async fn answers(&self, node: NodeId) -> bool {
        _ = self.group.offer(Input::Probe);
        let patience = self.transport().map(|transport| transport.patience(node)).unwrap_or_default();
        let deadline = Instant::now() + self.config.tick * HEARING_TICKS + patience;
        self.wait_for(deadline, |view| is_heard(view, node)).await.is_some()
    }

    /// Waits briefly for `is_met` to become true, and returns whether it did. Reachability checks need this wait, because a new
    /// leader has not yet heard from every node.
    pub(super) async fn becomes_true(&self, is_met: impl FnMut(&View) -> bool) -> bool {
        let deadline = Instant::now() + self.config.tick * HEARING_TICKS;
        self.wait_for(deadline, is_met).await.is_some()
    }
}

/// Returns the reachable voter, other than this node, with the most log entries. If `to` is given, no other node is considered.
fn choose_successor(view: &View, to: Option<NodeId>) -> Option<NodeId> {
    let Status { members, peers, .. } = &*view.status;
    peers
        .iter()
        .filter(|peer| peer.is_reachable && members.voters.contains(&peer.node))
        .filter(|peer| to.is_none_or(|to| to == peer.node))
        .max_by_key(|peer| peer.matched)
        .map(|peer| peer.node)
}

pub(super) fn breaks_quorum(reachable: usize, voters: usize) -> Response {
    Response::Denied(Denied::BreaksQuorum { reachable: reachable as u64, voters: voters as u64 })
}

pub(super) fn is_reachable(view: &View, node: NodeId) -> bool {
    view.status.peers.iter().any(|peer| peer.node == node && peer.is_reachable)
}

/// Returns whether `node` has sent a message a moment ago.
pub(super) fn is_heard(view: &View, node: NodeId) -> bool {
    let silent_ticks =
        view.status.peers.iter().find(|peer| peer.node == node).and_then(|peer| peer.silent_ticks);
    silent_ticks.is_some_and(|ticks| ticks <= HEARING_TICKS.into())
}

pub(super) fn is_caught_up(view: &View, node: NodeId) -> bool {
    view.status.peers.iter().any(|peer| peer.node == node && has_caught_up(peer, view.status.last))
}

fn has_caught_up(peer: &PeerStatus, last: u64) -> bool {
    // After a broken connection, replication resumes only with the next entry, even if the peer lacks none.
    let is_following = peer.is_replicating || peer.matched >= last;
    peer.is_reachable && is_following && peer.matched + LAG_MAX >= last
}
