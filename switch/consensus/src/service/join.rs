//! Joining a cluster, and undoing a join that does not complete.
#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use vswitch_proto::api::{ClusterJoin, ClusterJoined};
use vswitch_proto::command::{NodeInfo, NodeStart, Role};
use vswitch_proto::id::{NodeId, RequestId};
use vswitch_proto::peer::VOTERS_MAX;

use super::address::{self, Mobility, OwnAddress};
use super::cluster_thread::View;
use super::contacts::{CONTACTS, Contacts};
use super::error::ClusterError;
use super::exposure::{self, UndecidedJoin};
use super::lifecycle::LOG;
use super::member::Member;
use super::{ClusterHandle, Config, own_cluster, reachability, reconcile_members};
use crate::identity::{
    Identity, IdentityError, PublicKey, Secret, digest, make_private_dir, new_key, node_of,
};
use crate::log::{InitialLog, create};
use crate::side_file::{Codec, SideFile, list};
use crate::token::Token;
use crate::transport::wire::{Applicant, Denied, Joined, ManagementRequest, Request, Response};
use crate::transport::{self, LinkError};
use vswitch_state::shared::Shared;
use vswitch_sys::task;

pub(super) const JOINING: SideFile<JoinAttempt> = SideFile { entry: list::JOINING, codec: Codec::POSTCARD };
/// Maximum time that a joining node waits for the cluster to have a leader.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
const JOIN_RETRY: Duration = Duration::from_millis(200);
/// Maximum time to wait for the cluster state after joining.
const STATE_TIMEOUT: Duration = Duration::from_secs(15);
/// Additional time for the cluster state to cross a slow link, once the leader has connected.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// Time within which a working leader connects to a new node that it can reach. A joining node waits this long twice.
const CALLBACK_TIMEOUT: Duration = Duration::from_secs(4);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A join request, stored on disk in case the response is lost. Retrying the same request yields the same node ID.
#[derive(Serialize, Deserialize)]
pub(super) struct JoinAttempt {
    authority: [u8; 32],
    request: RequestId,
    key: Secret,
    public_key: PublicKey,
}

impl ClusterHandle {
    /// Joins the cluster that issued the token. The cluster state is available when this function returns.
    /// `chosen` is the address to use if the daemon's configuration specifies none.
    pub async fn join(
        &self,
        request: &ClusterJoin,
        chosen: Option<OwnAddress>,
    ) -> Result<ClusterJoined, ClusterError> {
        let _membership_lock = self.0.membership_lock.lock().await;
        let config = &self.0.config;
        let token: Token = request.token.0.parse()?;
        let own = chosen.or(self.own_address()).ok_or(ClusterError::NotListening)?;
        self.check_may_join(&token, request.discard)?;

        // Check first that the port is free, so that the cluster does not admit a node that cannot listen. Skip the check if this
        // node is already listening on that port.
        let held = self.member().ok().and_then(|member| member.config.own_address());
        if held.is_none_or(|held| held.listen.port() != own.listen.port()) {
            drop(address::listen(own.listen)?);
        }

        let info = config.info_at(own.advertised());
        let (joined, reached_at, join_attempt) = self.request_admission(request, &token, &info).await?;
        check_joined(&joined, &token)?;

        if let Ok(identity) = self.member().map(|member| member.identity()) {
            self.stop().await;
            if let Err(error) = own_cluster::set_aside(&config.dir) {
                self.run(Identity::clone(&identity)).await?;
                return Err(error.into());
            }
        }

        let contacts = Contacts::after_join(request, &joined, reached_at);
        let entered = self.enter_joined(request, own, joined, contacts, join_attempt.key).await;
        let node = match entered {
            Ok(node) => node,
            Err(error) => {
                self.restore_own_cluster().await?;
                return Err(error);
            }
        };
        own_cluster::discard(&config.dir);

        let member = self.member()?;
        let cluster = member.identity().cluster;
        member.record_certificate().await;
        if self.is_behind_nat() {
            let warnings = vec![warn_of_nat(info.address)];
            return Ok(ClusterJoined { cluster, node, role: Role::Learner, warnings });
        }

        let mut warnings = self.warn_of_alternates().await;
        let state = self.state();
        let mut role = state.node(node).map_or(token.role, |own| own.wanted);
        if role == Role::Voter && !has_room_to_vote(&state, node) {
            role = Role::Learner;
            warnings.push(format!(
                "a cluster has at most {VOTERS_MAX} voters, so this node remains a learner until a voter is removed or demoted"
            ));
        }
        Ok(ClusterJoined { cluster, node, role, warnings })
    }

    /// Enters the cluster that has admitted this node, and leaves it again if its state does not arrive or is refused.
    async fn enter_joined(
        &self,
        request: &ClusterJoin,
        own: OwnAddress,
        joined: Joined,
        contacts: Contacts,
        key: Secret,
    ) -> Result<NodeId, ClusterError> {
        let config = &self.0.config;
        self.remove_member().await?;
        let may_expose = request.allow_unencrypted || config.allows_unencrypted;
        let _undecided = (!may_expose).then(|| UndecidedJoin::begin(self));

        let Joined { cluster, recoveries, node, issued, authority, cross, trusted, nodes } = joined;
        let identity = Identity { cluster, recoveries, node, issued, key, authority, cross, trusted };
        make_private_dir(&config.dir)?;
        task::block_in_place(|| create(&config.dir.join(LOG), node, InitialLog::Joiner))?;
        CONTACTS.save(&config.dir, &(cluster, contacts))?;

        let stored_address = if config.listen.is_none() { Some(own) } else { None };
        self.enter(identity, stored_address).await?;
        if let Err(error) = self.wait_for_state(&nodes).await {
            return Err(self.withdraw(&nodes, error).await?);
        }

        // The check calls other nodes, whose addresses a background task may not have passed to the transport yet.
        let member = self.member()?;
        reconcile_members::note_nodes(&member, &member.state());
        if !may_expose && let Err(refusal) = exposure::check_join(self, node).await {
            return Err(self.undo_join(refusal).await?);
        }
        Ok(node)
    }

    /// Leaves the cluster that this node has just joined, and returns the error to report. The node may be a voter by now, so it
    /// keeps its files unless the cluster confirms the removal.
    pub(super) async fn undo_join(&self, refusal: ClusterError) -> Result<ClusterError, ClusterError> {
        if let Err(error) = self.member()?.remove_itself().await {
            return Ok(ClusterError::NotUndone { refusal: refusal.to_string(), cause: error.to_string() });
        }
        self.remove_member().await?;
        Ok(refusal)
    }

    /// Returns a warning for each node that VXLAN cannot reach, because it answers only at an address that it does not advertise.
    async fn warn_of_alternates(&self) -> Vec<String> {
        if let Some(transport) = self.member().ok().and_then(|member| member.transport()) {
            for node in self.alternate_addresses().into_keys() {
                transport.try_advertised(node).await;
            }
        }

        let state = self.state();
        let mut warnings = Vec::new();
        for (node, alternate) in self.alternate_addresses() {
            let Some(node) = state.node(node) else { continue };
            let NodeInfo { name, address, vtep, .. } = &node.info;
            if *vtep == address.ip() {
                warnings.push(format!(
                    "node {name} answers at {alternate} but not at its own address {address}, so only encrypted networks reach it; for \
                     other overlay networks, restart its vswitchd with `--listen {address} --advertise {alternate}`"
                ));
            }
        }
        warnings
    }

    /// Returns the leader's response, the address at which the leader answered, and the request.
    async fn request_admission(
        &self,
        request: &ClusterJoin,
        token: &Token,
        info: &NodeInfo,
    ) -> Result<(Joined, SocketAddr, JoinAttempt), ClusterError> {
        let config = &self.0.config;
        let mut is_first = true;
        loop {
            let join_attempt = self.join_attempt(token.authority)?;
            let outcome = ask_to_join(config, &request.addresses, token, &join_attempt, info).await;
            if let Err(ClusterError::Denied(denied)) = &outcome {
                // The rejection is final, so the next attempt needs a new request.
                JOINING.remove(&config.dir)?;
                // An earlier attempt added this host as a node, but the response was lost, and that node has since been removed.
                if is_first && matches!(denied, Denied::NotAMember(_)) {
                    is_first = false;
                    continue;
                }
            }
            return outcome.map(|(joined, address)| (joined, address, join_attempt));
        }
    }

    fn check_may_join(&self, token: &Token, discard: bool) -> Result<(), ClusterError> {
        let Ok(member) = self.member() else { return Ok(()) };
        let identity = member.identity();
        let state = member.state();

        if digest(&identity.authority) == token.authority || state.nodes().any(|node| node.id != member.node)
        {
            return Err(ClusterError::InACluster(identity.cluster));
        }

        let networks: Vec<_> = state.networks().map(|network| network.name.clone()).collect();
        if networks.is_empty() || discard { Ok(()) } else { Err(ClusterError::HasNetworks(networks)) }
    }

    fn join_attempt(&self, authority: [u8; 32]) -> Result<JoinAttempt, ClusterError> {
        let dir = &self.0.config.dir;
        if let Some(join_attempt) = JOINING.load_hint(dir)
            && join_attempt.authority == authority
        {
            return Ok(join_attempt);
        }

        let (key, public_key) = new_key()?;
        let request = match self.damage() {
            Some(_) => Applicant::rejoin_request(&public_key),
            None => RequestId(rand::random()),
        };
        let join_attempt = JoinAttempt { authority, request, key, public_key };
        JOINING.save(dir, &join_attempt)?;
        Ok(join_attempt)
    }

    /// Waits for the leader to send the cluster state after this node has joined. If the leader cannot connect, this node
    /// continues as a node behind NAT.
    async fn wait_for_state(&self, nodes: &[(NodeId, SocketAddr)]) -> Result<(), ClusterError> {
        let member = self.member()?;
        if let Some(transport) = member.transport() {
            transport.set_addresses(nodes.iter().copied().collect());
        }

        let mut deadline = Instant::now() + STATE_TIMEOUT;
        let here = |view: &View| self.has_own_entry(&member, view);
        if self.fall_back_to_nat(&member, nodes, &mut deadline).await? {
            deadline = Instant::now() + STATE_TIMEOUT;
        }

        if member.wait_for(deadline, here).await.is_some() {
            return Ok(());
        }
        if member.view().status.leader.is_none() && !self.is_behind_nat() {
            return Err(ClusterError::NotReached(self.0.config.address()));
        }

        let arrived = member
            .wait_for(deadline + TRANSFER_TIMEOUT, |view| here(view) || view.status.leader.is_none())
            .await;
        match arrived {
            Some(view) if here(&view) => Ok(()),
            _ => Err(ClusterError::JoinInterrupted),
        }
    }

    /// Whether the cluster state has arrived, and agrees with this node on whether it is behind NAT.
    fn has_own_entry(&self, member: &Member, view: &View) -> bool {
        view.state.node(member.node).is_some_and(|node| node.info.is_behind_nat == self.is_behind_nat())
    }

    /// Waits for the leader to connect. Only the leader counts, because another node may be behind the same router.
    async fn is_called_back(&self, member: &Member) -> bool {
        let deadline = Instant::now() + CALLBACK_TIMEOUT;
        let arrived = member.wait_for(deadline, |view| self.has_own_entry(member, view)).await;
        arrived.is_some() || member.view().status.leader.is_some()
    }

    /// Records that this node is behind NAT if a working leader cannot connect to it. Returns whether it did.
    async fn fall_back_to_nat(
        &self,
        member: &Member,
        nodes: &[(NodeId, SocketAddr)],
        deadline: &mut Instant,
    ) -> Result<bool, ClusterError> {
        // A user who advertises another address expects a one-to-one NAT or port forwarding to work.
        let may_fall_back = self.own_address().is_some_and(|own| own.advertise.is_none());
        if self.is_called_back(member).await {
            return Ok(false);
        }

        // A stalled or busy leader looks like a NAT, so wait a second time once the leader is known to be calling.
        let Some(leader) = find_calling_leader(member, nodes, deadline).await else { return Ok(false) };
        if !may_fall_back || self.is_called_back(member).await {
            return Ok(false);
        }

        let Some(transport) = member.transport() else { return Ok(false) };
        let info = member.info().behind_nat(member.node);
        if propose_info(member, &[&[leader], nodes].concat(), info).await.is_none() {
            return Ok(false);
        }

        member.set_mobility(Mobility { is_behind_nat: true, ..Mobility::default() })?;
        transport.set_behind_nat(true);
        Ok(true)
    }

    /// Undoes a join that failed with `error`, and returns the error to report. If the request does not reach the leader, the next
    /// join under the same name replaces this node's entry.
    async fn withdraw(
        &self,
        nodes: &[(NodeId, SocketAddr)],
        error: ClusterError,
    ) -> Result<ClusterError, ClusterError> {
        let member = self.member()?;

        let mut has_answered = false;
        for (node, _) in nodes {
            let request = Request::Manage(ManagementRequest::Remove { node: member.node, force: true });
            let response = member.call(*node, request, CALL_TIMEOUT).await;
            has_answered |= response.is_ok();
            if matches!(response, Ok(Response::Done)) {
                break;
            }
        }

        self.remove_member().await?;
        Ok(match error {
            // The connection fails in both directions, so this node's firewall is not the cause.
            ClusterError::NotReached(_) if !has_answered => ClusterError::JoinInterrupted,
            error => error,
        })
    }
}

impl Member {
    /// Removes an entry with the applicant's name that an earlier join has left behind, because it failed and could not tell the
    /// leader. Such a node has never recorded a start, holds no addresses and is unreachable.
    pub(super) async fn remove_unfinished_join(&self, applicant: &Applicant) {
        let state = self.state();
        let now_ms = (self.config.clock)();
        let unfinished = state.nodes().find(|node| {
            let is_overdue = Duration::from_millis(now_ms.saturating_sub(node.joined_at_ms)) >= STATE_TIMEOUT;
            node.info.name == applicant.info.name
                && node.role == Role::Learner
                && node.info.start.count == 0
                && is_overdue
        });

        // A repeated request finds the node that the first attempt has added.
        if let Some(node) = unfinished
            && !state.is_settled(&applicant.proposal())
        {
            let _management_lock = self.management_lock.lock().await;
            // If the node stays, the applicant is told that the name is taken.
            _ = self.remove(node.id, false).await;
        }
    }
}

/// Returns the warning for a node that has joined as a node behind NAT, because no other node could connect to its `address`.
fn warn_of_nat(address: SocketAddr) -> String {
    format!(
        "the other nodes cannot connect to {address}, so this node has joined as a node behind NAT, which uses only encrypted \
         networks; if a firewall is the cause, open TCP and UDP port {}; the node then becomes an ordinary learner, but if a router \
         translates its address, or it connects from another of its IPv4 addresses, you must also leave the cluster and join again",
        address.port()
    )
}

/// Returns whether a node votes, or will vote even if the learners that wait for their promotion come first.
fn has_room_to_vote(state: &Shared, node: NodeId) -> bool {
    let others = state.voters().chain(state.promotable()).filter(|other| other.id != node);
    state.voters().any(|voter| voter.id == node) || others.count() < VOTERS_MAX
}

/// Waits until a leader commits changes and has added this node to the Raft group, and returns that leader. It adds one node at a
/// time, so `deadline` moves while it adds others.
async fn find_calling_leader(
    member: &Member,
    nodes: &[(NodeId, SocketAddr)],
    deadline: &mut Instant,
) -> Option<(NodeId, SocketAddr)> {
    let mut leader = None;
    let mut group_size = 0;
    while Instant::now() < *deadline && member.view().status.leader.is_none() {
        let Some((node, _)) = leader else {
            // This change has no effect.
            leader = propose_info(member, nodes, member.info()).await;
            sleep(if leader.is_some() { Duration::ZERO } else { JOIN_RETRY }).await;
            continue;
        };

        let Ok(Response::Progress(progress)) = member.call(node, Request::Progress, CALL_TIMEOUT).await
        else {
            leader = None;
            continue;
        };

        if progress.nodes.len() > group_size {
            *deadline = (*deadline).max(Instant::now() + STATE_TIMEOUT - CALLBACK_TIMEOUT);
        }
        group_size = progress.nodes.len();

        if progress.nodes.iter().any(|listed| listed.node == member.node) {
            return leader;
        }
        member.wait_for(Instant::now() + CALLBACK_TIMEOUT, |view| view.status.leader.is_some()).await;
    }
    None
}

/// Asks the leader, which is among `nodes`, to record this node's `info`. Returns the leader's ID and address if the change was
/// committed.
async fn propose_info(
    member: &Member,
    nodes: &[(NodeId, SocketAddr)],
    info: NodeInfo,
) -> Option<(NodeId, SocketAddr)> {
    // Until this node has the cluster state, its entry has no start, which marks the join as unfinished.
    let info = NodeInfo { start: NodeStart::default(), ..info };
    for &(node, address) in nodes {
        if let Some(is_recorded) = reachability::propose_info(member, node, info.clone()).await {
            return if is_recorded { Some((node, address)) } else { None };
        }
    }
    None
}

/// Sends the join request to each address in turn, following redirects to the leader. Returns the response and the address
/// that it came from.
async fn ask_to_join(
    config: &Config,
    addresses: &[SocketAddr],
    token: &Token,
    join_attempt: &JoinAttempt,
    info: &NodeInfo,
) -> Result<(Joined, SocketAddr), ClusterError> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let mut queue: VecDeque<SocketAddr> = addresses.iter().copied().collect();
    let mut failed = 0;
    let mut last = None;
    let mut redirected_by = None;

    loop {
        let Some(address) = queue.pop_front() else {
            if failed >= addresses.len() {
                return Err(last.unwrap_or(ClusterError::NoAddress));
            }
            failed = 0;
            queue = addresses.iter().copied().collect();
            continue;
        };

        let applicant = Applicant {
            request: join_attempt.request,
            role: token.role,
            public_key: join_attempt.public_key,
            info: info.clone(),
        };
        let asked = redirected_by.take();
        match transport::join(address, token, applicant, &config.clock).await {
            Ok(Response::Joined(joined)) => return Ok((*joined, address)),
            // A join is denied in this way for only one reason.
            Ok(Response::Denied(Denied::NotAllowed)) => {
                return Err(crate::group::NotProposed::LostChanges.into());
            }
            Ok(Response::Denied(denied)) => return Err(denied.into()),
            Ok(Response::NotLeader { leader: Some((_, leader)) }) if Instant::now() < deadline => {
                queue.push_front(leader);
                redirected_by = Some(address);
            }
            Ok(Response::NotLeader { .. } | Response::Busy | Response::Unsettled) => {}
            Ok(_) => return Err(ClusterError::Unexpected),
            Err(error @ (LinkError::Version { .. } | LinkError::Foreign(_))) => return Err(error.into()),
            Err(error) => {
                failed += 1;
                last = Some(explain(error, asked));
                continue;
            }
        }

        if Instant::now() >= deadline {
            return Err(ClusterError::NobodyLeads { address });
        }
        sleep(JOIN_RETRY).await;
    }
}

/// Adds advice to the error of a join request. `asked` is the node that redirected the request, if any.
fn explain(error: LinkError, asked: Option<SocketAddr>) -> ClusterError {
    match (error, asked) {
        (LinkError::Silent(leader) | LinkError::Connect { address: leader, .. }, Some(asked)) => {
            ClusterError::LeaderNotReached { asked, leader }
        }
        (LinkError::Silent(address @ SocketAddr::V4(v4)), None) if v4.ip().is_private() => {
            ClusterError::PrivateAddress(address)
        }
        (error, _) => error.into(),
    }
}

fn check_joined(joined: &Joined, token: &Token) -> Result<(), ClusterError> {
    let is_pinned = digest(&joined.authority) == token.authority;
    let named = node_of(&joined.issued.certificate.as_slice().into(), joined.cluster);
    if is_pinned && named == Some(joined.node) { Ok(()) } else { Err(IdentityError::Foreign.into()) }
}
