//! Renewal of a certificate that expired while its node was offline.
//!
//! A voter signs its own certificate. A learner has no CA key, and other nodes reject its expired certificate. It therefore asks
//! a voter on a [renewal connection](crate::transport::tls), which permits no other request. The voter signs only if all of the
//! following hold:
//!
//! 1. The expired certificate comes from a CA that is still trusted, and the learner has its key. TLS checks this.
//! 2. The node is still a member. A quorum confirms this, because a voter that is cut off may have missed the removal.
//! 3. The certificate is the one that the node last recorded in the cluster state. A key that the node has since replaced, for
//!    example in an old backup, therefore stays useless once its certificate has expired.
#![forbid(unsafe_code)]

use vswitch_proto::id::NodeId;

use super::STEP_TIMEOUT;
use super::error::ClusterError;
use super::member::Member;
use crate::identity::{Identity, PublicKey, Secret};
use crate::problems::Source;
use crate::transport::LinkError;
use crate::transport::wire::{Denied, Refusal, Request, Response};

impl Member {
    pub(super) fn has_expired(&self) -> bool {
        (self.config.clock)() >= self.identity().issued.expires_at_ms
    }

    /// Answers the renewal request of a node that has presented the certificate with the digest `certificate`.
    pub(super) async fn renew_expired(
        &self,
        node: NodeId,
        certificate: [u8; 32],
        key: &PublicKey,
    ) -> Response {
        let Ok(state) = self.read_within(STEP_TIMEOUT).await else { return Response::Busy };
        match state.node(node) {
            None => Response::Denied(Denied::NotAMember(node)),
            Some(known) if known.info.certificate == Some(certificate) => self.renew(node, key),
            Some(_) => Response::Denied(Denied::NotAllowed),
        }
    }

    /// Asks the voters in turn to replace this node's expired certificate with one for a new key.
    pub(super) async fn replace_expired(
        &self,
        key: Secret,
        public_key: PublicKey,
    ) -> Result<(), ClusterError> {
        let Some(transport) = self.transport() else { return Ok(()) };
        let voters: Vec<NodeId> =
            self.state().voters().map(|node| node.id).filter(|id| *id != self.node).collect();

        let mut problem = None;
        for voter in voters {
            let Some(outcome) = transport.call_for_renewal(voter, Request::Renew { public_key }).await else {
                continue;
            };
            match outcome {
                Ok(Response::Renewed { issued, authority }) => {
                    let before = self.identity();
                    // After a CA rotation, the cross-signed certificate arrives with the cluster state.
                    let cross = if authority == before.authority { before.cross.clone() } else { Vec::new() };
                    self.adopt_identity(Identity {
                        issued,
                        key,
                        authority,
                        cross,
                        ..Identity::clone(&before)
                    })?;
                    self.config.problems.clear(Source::Renewal);
                    tracing::info!("renewed this node's expired certificate");
                    return Ok(());
                }
                // Prefer the reason from a voter that could be reached.
                Err(error @ (LinkError::Connect { .. } | LinkError::Silent(_))) => {
                    if problem.is_none() {
                        problem = Some(error.to_string());
                    }
                }
                other => problem = Some(self.explain_failure(voter, other)),
            }
        }

        let was_failing = self.config.problems.has(Source::Renewal);
        self.config.problems.set_error(Source::Renewal, problem.clone());
        if !was_failing && let Some(problem) = problem {
            tracing::error!("this node's certificate has expired and cannot be renewed yet: {problem}");
        }
        Ok(())
    }

    /// Returns the reason why a voter did not renew the certificate, and records it if it is a rejection of this node.
    fn explain_failure(&self, voter: NodeId, outcome: Result<Response, LinkError>) -> String {
        let refusal = match outcome {
            Err(LinkError::Refused { refusal, .. }) => refusal,
            Err(LinkError::Distrusted(_)) => Refusal::Distrusted,
            Err(error) => return error.to_string(),
            Ok(Response::Denied(Denied::NotAllowed)) => {
                return "the cluster has recorded a different certificate for this node".into();
            }
            Ok(Response::Denied(denied)) => return denied.to_string(),
            Ok(_) => return "the voters have no quorum".into(),
        };

        self.note_refusal(voter, refusal.clone());
        refusal.to_string()
    }
}
