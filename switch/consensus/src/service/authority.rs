//! Rotation of the cluster's certificate authority (CA), and distribution of the CA key.
//!
//! # Theory of operation
//! The cluster state records the current CA, and the previous CA for as long as it is trusted. A rotation has four steps:
//!
//! 1. The leader creates a new CA and sends its key to the voters, which store the key without using it.
//! 2. Once a quorum has the key, the leader commits the new CA to the cluster state. From then on, the new CA signs certificates,
//!    and its join tokens replace the old tokens.
//! 3. Each node that sees the change requests a new certificate and records in the cluster state that it has one. Nodes that have
//!    not seen the change accept the new certificates too, because the old CA has cross-signed the new CA.
//! 4. The leader drops the old CA when all nodes have new certificates, or on request. A node that was offline for the entire
//!    rotation is then rejected, with instructions for rejoining.
//!
//! After steps 2 and 4, each node reestablishes its connections and replaces its tunnel keys. Between them, the old CA is good only
//! for the certificates that the cluster state records (`transport/trust.rs`), so the rotation can wait for any length of time.
//!
//! If the leader fails before step 2, the distributed key is never used. After step 2, a quorum of voters has the key, and the
//! remaining voters request it.
//!
//! # Access to the CA key
//! Only voters receive the CA key. The sending node first performs a linearizable read to confirm that the requester is still a
//! voter. A partitioned node that missed a demotion therefore cannot send the key to the demoted node.
#![forbid(unsafe_code)]

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use vswitch_proto::command::SharedChange;
use vswitch_proto::id::{Name, NodeId};

use super::STEP_TIMEOUT;
use super::cluster_thread::View;
use super::manage::{breaks_quorum, is_reachable};
use super::member::Member;
use crate::identity::{self, Authority, AuthorityKey};
use crate::transport::wire::{Denied, Request, RequestStamp, Response, RotationStatus};
use vswitch_state::shared::{Authorities, Shared};

const CALL_TIMEOUT: Duration = Duration::from_secs(2);

impl Member {
    /// Rotates the CA. Runs on the leader. A retried request resumes the rotation that it started.
    pub(super) async fn rotate_authority(&self, stamp: RequestStamp) -> Result<Response, Response> {
        if !self.state().is_settled(&stamp.request) {
            self.commit_stamped(stamp, self.prepare_rotation().await?).await?;
            tracing::info!("rotated the cluster's certificate authority");
        }

        let deadline = Instant::now() + STEP_TIMEOUT;
        _ = self.wait_for(deadline, |view| waiting_for_reachable(view, self.node) == 0).await;
        self.rotation()
    }

    /// Creates the new CA and distributes its key to the voters.
    async fn prepare_rotation(&self) -> Result<SharedChange, Response> {
        let authority = self.present_authority().ok_or(Response::Denied(Denied::NoAuthority))?;
        let now_ms = (self.config.clock)();
        let cannot = |error| {
            tracing::error!("cannot create a new certificate authority: {error}");
            Response::Denied(Denied::Certificate)
        };
        let next = Authority::create(self.identity().cluster, now_ms).map_err(cannot)?;
        let cross = authority.certify(&next, now_ms).map_err(cannot)?;
        next.save_as_next(&self.config.dir).map_err(cannot)?;

        // The rotation locks out every node whose certificate is not recorded, which a new node does within a second.
        let deadline = Instant::now() + STEP_TIMEOUT;
        _ = self.wait_for(deadline, |view| are_certificates_recorded(view, self.node)).await;

        self.distribute_key(&next).await?;
        Ok(SharedChange::RotateAuthority { certificate: next.certificate().to_vec(), cross })
    }

    /// Sends the CA key to the voters until a quorum has it. A voter may receive the same key twice.
    async fn distribute_key(&self, next: &Authority) -> Result<(), Response> {
        let voters = self.view().status.members.voters.clone();
        let mut without: Vec<NodeId> = voters.iter().copied().filter(|voter| *voter != self.node).collect();
        let deadline = Instant::now() + STEP_TIMEOUT;

        loop {
            let mut left = Vec::new();
            for voter in without {
                let kept = self.call(voter, Request::NextAuthority(next.key()), CALL_TIMEOUT).await;
                if !matches!(kept, Ok(Response::Done)) {
                    left.push(voter);
                }
            }
            without = left;

            let have = voters.len() - without.len();
            if have > voters.len() / 2 {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(breaks_quorum(have, voters.len()));
            }
            tokio::time::sleep(self.config.tick).await;
        }
    }

    /// Stops trusting the previous CA. Runs on the leader.
    pub(super) async fn drop_authority(&self) -> Result<Response, Response> {
        if let Some(generation) = former(&self.state()).map(|authorities| authorities.generation) {
            self.commit_change(SharedChange::DropAuthority { generation }).await?;
        }
        self.rotation()
    }

    fn rotation(&self) -> Result<Response, Response> {
        let state = self.state();
        let authorities = state.authorities().ok_or(Response::Denied(Denied::NoAuthority))?;
        Ok(Response::Rotated(RotationStatus {
            generation: authorities.generation,
            digest: identity::digest(&authorities.current),
            waiting: state.behind_authority().collect(),
            former_is_trusted: !authorities.former.is_empty(),
        }))
    }

    /// Returns the current CA's generation number if no node uses the previous CA anymore, so that it can be dropped.
    pub(super) fn may_drop_authority(&self) -> Option<u64> {
        let state = self.state();
        let authorities = former(&state)?;
        state.behind_authority().next().is_none().then_some(authorities.generation)
    }

    pub(super) async fn store_next_authority(&self, from: NodeId, key: &AuthorityKey) -> Response {
        if self.read().await.is_err() {
            return Response::Busy;
        }
        let view = self.view();
        if view.status.leader != Some(from) || !self.is_voter(self.node) {
            return Response::Denied(Denied::NotAllowed);
        }
        match Authority::of(key).and_then(|next| next.save_as_next(&self.config.dir)) {
            Ok(()) => Response::Done,
            Err(error) => {
                tracing::error!("cannot save the key of the new certificate authority: {error}");
                Response::Denied(Denied::Certificate)
            }
        }
    }

    /// Responds to a voter's request for the current CA key.
    pub(super) async fn send_authority_key(&self, node: NodeId) -> Response {
        if self.read().await.is_err() {
            return Response::Busy;
        }

        let authority = self.present_authority();
        if !self.is_voter(node) {
            return Response::Denied(Denied::VotersOnly);
        }
        match authority {
            Some(authority) => Response::Authority(authority.key()),
            None => Response::Denied(Denied::NoAuthority),
        }
    }

    /// Returns the cluster's current CA, if this node has its key.
    pub(super) fn present_authority(&self) -> Option<Arc<Authority>> {
        let state = self.state();
        let current = &state.authorities()?.current;
        self.authority().filter(|authority| authority.certificate() == current)
    }
}

/// Returns the cluster's current and previous CA, or `None` if no previous CA is trusted.
fn former(state: &Shared) -> Option<&Authorities> {
    state.authorities().filter(|authorities| !authorities.former.is_empty())
}

/// Returns the names of the nodes that have no certificate from the current CA, or `None` if no rotation is under way.
pub(super) fn rotation_waits_for(state: &Shared) -> Option<Vec<Name>> {
    former(state)?;
    let behind = state.behind_authority().filter_map(|id| state.node(id));
    Some(behind.map(|node| node.info.name.clone()).collect())
}

/// Returns the number of reachable nodes that have no certificate from the current CA.
fn waiting_for_reachable(view: &View, own: NodeId) -> usize {
    view.state.behind_authority().filter(|node| *node == own || is_reachable(view, *node)).count()
}

/// Returns whether all reachable nodes have recorded a certificate.
fn are_certificates_recorded(view: &View, own: NodeId) -> bool {
    let mut reachable = view.state.nodes().filter(|node| node.id == own || is_reachable(view, node.id));
    reachable.all(|node| node.info.certificate.is_some())
}
