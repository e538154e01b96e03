//! Handlers for requests and Raft messages from other nodes. Removed nodes are rejected by [`Handler::check_node`].
#![forbid(unsafe_code)]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use vswitch_proto::command::SharedChange;
use vswitch_proto::id::NodeId;
use vswitch_proto::peer::Message;

use super::cluster_thread::{Input, Proposed};
use super::member::Member;
use crate::group::{NotProposed, RaftRole, Sender};
use crate::identity::PublicKey;
use crate::incarnations::LogPosition;
use crate::join_proof::{Channel, JoinProof, Side};
use crate::observer::OBSERVATION_BYTES_MAX;
use crate::transport::wire::{
    Applicant, Denied, Hello, Joined, NodeProgress, Progress, Refusal, Request, RequestStamp, Response,
};
use crate::transport::{Caller, Handler, LinkError, OutOfTime};
use vswitch_state::shared::{Membership, Shared, SharedApplied};

/// Maximum time that a request for a digest of the cluster state waits for this node to apply the required log entries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

impl Handler for Member {
    fn level(&self) -> u8 {
        self.state().level()
    }

    fn cluster_state(&self) -> Arc<Shared> {
        self.state()
    }

    fn is_learner(&self) -> bool {
        self.view().status.members.learners.contains(&self.node)
    }

    fn measured(&self, node: NodeId, round_trip: Duration) {
        _ = self.group.offer(Input::RoundTrip(node, round_trip.div_duration_f64(self.config.tick) as u64));
    }

    /// Rejects a peer that was removed from the cluster. A peer that this node's cluster state does not list yet is accepted: the
    /// CA signs certificates only for cluster members, so the peer must have joined recently, or after this node's backup.
    fn check_node(&self, node: NodeId) -> Result<(), Refusal> {
        let view = self.view();
        match view.state.membership(node) {
            Membership::Removed => return Err(Refusal::Removed(node)),
            Membership::Unknown => self.note_unknown_node(&view, node),
            Membership::Member => {}
        }
        Ok(())
    }

    fn acknowledged(&self, node: NodeId) -> Option<LogPosition> {
        let view = self.view();
        view.status.peers.iter().find(|peer| peer.node == node)?.acknowledged
    }

    fn refused_duplicate(&self, node: NodeId, at: SocketAddr, refusal: &Refusal) {
        if *refusal != Refusal::Busy {
            self.duplicates.note(node, at, refusal);
        }
    }

    fn refused_version(&self, node: NodeId, version: &Hello) {
        if self.state().membership(node) != Membership::Member {
            return;
        }

        let reason = format!(" runs {version}, and is too old for this cluster: upgrade its vswitchd");
        self.outdated.note(node, reason.into());
    }

    fn receive(&self, from: Sender, message: Message) {
        if !self.group.offer(Input::Message(from, message)) {
            tracing::debug!(node = from.node.0, "dropped a Raft message: the cluster thread is overloaded");
        }
    }

    async fn answer(&self, caller: Caller, request: Request) -> Response {
        match (caller, request) {
            (Caller::Joiner(channel), Request::ProveJoin { applicant, proof }) => {
                self.admit_joiner(*applicant, &proof, &channel).await.unwrap_or_else(|refused| refused)
            }
            (Caller::Renewer { node, certificate }, Request::Renew { public_key }) => {
                self.renew_expired(node, certificate, &public_key).await
            }
            (Caller::Joiner(_) | Caller::Prober | Caller::Renewer { .. }, _) => {
                Response::Denied(Denied::NoCertificate)
            }
            (Caller::Node(node), request) => self.answer_node(node, request).await,
        }
    }

    fn refused(&self, by: NodeId, refusal: Refusal) {
        self.note_refusal(by, refusal);
    }

    fn unreachable(&self, node: NodeId) {
        _ = self.group.offer(Input::Unreachable(node));
    }

    fn connected(&self, node: NodeId) {
        self.clocks.clear(node);
        self.outdated.clear(node);
        self.note_accepted(node);
    }

    fn not_connected(&self, node: NodeId, error: &LinkError) {
        // Any other error leaves a recorded problem in place, because the connection can break before the TLS alert arrives.
        match error {
            LinkError::Version { ours, theirs, .. } if theirs.levels.newest < ours.levels.newest => {
                self.refused_version(node, theirs);
            }
            // Both clocks agree that this node's certificate has expired.
            LinkError::FoundOutOfTime(_) if self.has_expired() => {}
            LinkError::OutOfTime { when: when @ OutOfTime::Expired(_), .. } if !self.is_voter(node) => {
                let reason = format!(
                    " does not answer, because its certificate is {when}: if this host's clock is right, the node renews the \
                     certificate through a voter; if this persists, run `vswitchctl cluster health` on it"
                );
                self.clocks.note(node, reason.into());
            }
            LinkError::OutOfTime { .. } | LinkError::FoundOutOfTime(_) => {
                self.clocks.note(node, format!(" is unreachable because of a wrong clock: {error}").into());
            }
            _ => {}
        }
    }
}

impl Member {
    async fn answer_node(&self, node: NodeId, request: Request) -> Response {
        match request {
            Request::Propose { stamp, change } => self.propose_for(node, stamp, *change).await,
            Request::Renew { public_key } => self.renew(node, &public_key),
            Request::Authority => self.send_authority_key(node).await,
            Request::NextAuthority(key) => self.store_next_authority(node, &key).await,
            Request::Digest { at_least } => self.digest(at_least).await,
            Request::Progress => self.progress().map_or_else(|| self.not_leader(), Response::Progress),
            Request::Manage(manage) => self.carry_out(node, manage).await,
            Request::NodeReport => Response::NodeReport(self.report()),
            Request::NodeAddresses => Response::NodeAddresses(self.node_addresses()),
            Request::Observe(question) => self.observe(node, question).await,
            Request::ExchangeKeys(offer) => {
                self.config.key_exchange.answer(node, &offer).map_or(Response::Busy, Response::KeysExchanged)
            }
            Request::Reserved | Request::ProveJoin { .. } => Response::Denied(Denied::NotAllowed),
        }
    }

    /// Passes a diagnostic query from another node to the daemon.
    async fn observe(&self, node: NodeId, question: Vec<u8>) -> Response {
        if question.len() > OBSERVATION_BYTES_MAX {
            return Response::Denied(Denied::TooLarge);
        }
        let _turn = self.config.observer.turn.lock().await;
        let observer = Arc::clone(&self.config.observer);
        match tokio::task::spawn_blocking(move || observer.answer(node, &question)).await {
            Ok(answer) => Response::Observed(answer),
            // The task is canceled only when the Tokio runtime shuts down.
            Err(_) => Response::Busy,
        }
    }

    async fn propose_for(&self, node: NodeId, stamp: RequestStamp, change: SharedChange) -> Response {
        if let Err(denied) = self.may_propose(node, &change) {
            return Response::Denied(denied);
        }
        if let SharedChange::UpdateNode { node, info } = &change {
            self.free_address(*node, info).await;
        }
        match self.group.propose(self.envelope(node, stamp, change)).await {
            Proposed::Applied(outcome) => Response::Proposed(outcome),
            other => self.not_proposed(other),
        }
    }

    pub(super) fn not_proposed(&self, proposed: Proposed) -> Response {
        match proposed {
            Proposed::Refused(NotProposed::NotLeader { .. }) => self.not_leader(),
            Proposed::Refused(NotProposed::TooLarge(_)) => Response::Denied(Denied::TooLarge),
            Proposed::Refused(NotProposed::Busy | NotProposed::Down) => Response::Busy,
            // The previous release could not decode a new reason, and would use its spare addresses if it were told to retry.
            Proposed::Refused(NotProposed::LostChanges) => Response::Denied(Denied::NotAllowed),
            Proposed::Refused(NotProposed::Level { needed, allowed }) => {
                Response::Denied(Denied::Level { needed, allowed })
            }
            Proposed::Applied(Err(rejected)) => Response::Denied(Denied::Rejected(rejected)),
            Proposed::Applied(Ok(_)) => Response::Done,
            Proposed::Lost => Response::Unsettled,
        }
    }

    pub(super) fn not_leader(&self) -> Response {
        let leader = self.view().status.leader;
        if let Some(leader) = leader
            && leader != self.node
            && let Some(transport) = self.transport()
            && let Some(address) = transport.address(leader)
        {
            return Response::NotLeader { leader: Some((leader, address)) };
        }
        Response::NotLeader { leader: None }
    }

    /// Adds a joining host to the cluster if `proof` shows that it has the current join token.
    async fn admit_joiner(
        &self,
        applicant: Applicant,
        proof: &JoinProof,
        channel: &Channel,
    ) -> Result<Response, Response> {
        // A deposed leader could be unaware of a token rotation, so confirm leadership first.
        if !self.is_leader() || self.group.read().await.is_err() {
            return Err(self.not_leader());
        }

        let authority = self.present_authority().ok_or(Response::Busy)?;
        let secret = authority.token(applicant.role, self.state().token_epoch(applicant.role)).secret;
        if !secret.is_proved(Side::Joiner, proof, channel, &applicant) {
            return Err(Response::Denied(Denied::Token));
        }

        // The token may have been rotated after a restored backup. The new node could also get the ID of a node that joined since.
        if !self.view().status.witnesses.is_empty() {
            return Err(self.not_proposed(Proposed::Refused(NotProposed::LostChanges)));
        }

        self.remove_unfinished_join(&applicant).await;
        let role = self.remove_former_node(&applicant).await?;

        let stamp = self.new_stamp(applicant.proposal());
        let Applicant { public_key, info, .. } = applicant;
        let change = SharedChange::AddNode { info, role };
        let node = match self.group.propose(self.envelope(self.node, stamp, change)).await {
            Proposed::Applied(Ok(SharedApplied::NodeAdded { node })) => node,
            other => return Err(self.not_proposed(other)),
        };
        if self.check_node(node).is_err() {
            return Err(Response::Denied(Denied::NotAMember(node)));
        }

        // The CA may have been rotated in the meantime. A retried request then gets a certificate from the new CA.
        let authority = self.present_authority().ok_or(Response::Busy)?;
        let issued = authority.sign(node, &public_key, (self.config.clock)());
        let issued = issued.map_err(|_| Response::Denied(Denied::Certificate))?;

        let identity = self.identity();
        let state = self.state();
        let authorities = state.authorities().ok_or(Response::Busy)?;
        tracing::info!(node = node.0, "a node is joining the cluster");
        let joined = Joined {
            cluster: identity.cluster,
            recoveries: identity.recoveries,
            node,
            issued,
            authority: authority.certificate().to_vec(),
            cross: authorities.cross.clone(),
            trusted: authorities.trusted().map(<[u8]>::to_vec).collect(),
            nodes: state.voters().map(|node| (node.id, node.info.address)).collect(),
        };
        let proof = secret.prove(Side::Cluster, channel, &joined);
        Ok(Response::Admitted { joined: Box::new(joined), proof })
    }

    pub(super) fn renew(&self, node: NodeId, key: &PublicKey) -> Response {
        let Some(authority) = self.present_authority() else { return Response::Denied(Denied::NoAuthority) };
        if self.state().membership(node) != Membership::Member {
            return Response::Denied(Denied::NotAMember(node));
        }
        match authority.sign(node, key, (self.config.clock)()) {
            Ok(issued) => Response::Renewed { issued, authority: authority.certificate().to_vec() },
            Err(error) => {
                tracing::error!(node = node.0, "cannot sign a certificate: {error}");
                Response::Denied(Denied::Certificate)
            }
        }
    }

    pub(super) async fn digest(&self, at_least: u64) -> Response {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let view = self.wait_for(deadline, |view| view.status.applied >= at_least).await;
        let view = view.unwrap_or_else(|| self.view());
        let digest = tokio::task::spawn_blocking(move || view.state.digest()).await;
        match digest {
            Ok(digest) => Response::Digest { index: view.status.applied, digest },
            // The task is canceled only when the Tokio runtime shuts down.
            Err(_) => Response::Busy,
        }
    }

    /// Returns the replication progress of all nodes, or `None` if this node is not the leader.
    pub(super) fn progress(&self) -> Option<Progress> {
        let status = self.view().status;
        if status.role != RaftRole::Leader {
            return None;
        }

        // An idle learner that has vanished is shown as down the next time.
        _ = self.group.offer(Input::Probe);

        let tick_ms = self.config.tick.as_millis() as u64;
        let own = NodeProgress {
            node: self.node,
            voter: true,
            matched: status.last,
            silent_ms: Some(0),
            is_reachable: true,
        };
        let others = status.peers.iter().map(|peer| NodeProgress {
            node: peer.node,
            voter: status.members.all_voters().any(|voter| voter == peer.node),
            matched: peer.matched,
            silent_ms: peer.silent_ticks.map(|ticks| ticks * tick_ms),
            is_reachable: peer.is_reachable,
        });

        Some(Progress {
            leader: self.node,
            term: status.term,
            last: status.last,
            committed: status.committed,
            nodes: std::iter::once(own).chain(others).collect(),
        })
    }
}
