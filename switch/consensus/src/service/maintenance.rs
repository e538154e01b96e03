//! Periodic maintenance of a member's CA key, its certificate and its entry in the cluster state.
#![forbid(unsafe_code)]

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval};
use vswitch_proto::command::{NodeInfo, Role, SharedChange};
use vswitch_proto::id::RequestId;
use vswitch_state::Rejected;
use vswitch_state::shared::{Node, Shared};

use super::cluster_thread::View;
use super::error::ClusterError;
use super::member::Member;
use crate::group::RaftRole;
use crate::identity::{self, Authority, Identity, SLACK_MS};
use crate::lock;
use crate::transport::tls::Credentials;
use crate::transport::wire::{Request, Response};

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
const MAINTENANCE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run(member: Arc<Member>) {
    let mut maintenance = interval(MAINTENANCE_INTERVAL.min(member.config.tick * 10));
    maintenance.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut not_before = Instant::now();
    let mut is_known = false;

    loop {
        maintenance.tick().await;
        if !is_known && member.state().node(member.node).is_some_and(|node| node.info.start == member.start) {
            tracing::info!(start = member.start.count, "the cluster has recorded this start of the node");
            is_known = true;
        }

        if Instant::now() < not_before {
            continue;
        }
        let outcome = async {
            member.update_trust()?;
            member.update_authority_key().await?;
            member.renew_certificate().await?;
            member.update_info().await?;
            member.report_authority().await
        };
        if let Err(error) = outcome.await {
            tracing::warn!("periodic cluster maintenance failed on this node: {error}");
            not_before = Instant::now() + MAINTENANCE_RETRY_INTERVAL;
        }
    }
}

impl Member {
    /// Fetches the current CA key if this node is a voter, and deletes the key if this node is a learner.
    pub(super) async fn update_authority_key(&self) -> Result<(), ClusterError> {
        let _authority_lock = self.authority_lock.lock().await;
        let view = self.view();
        let state = &view.state;
        let Some(role) = state.node(self.node).map(|node| node.role) else { return Ok(()) };
        let Some(authorities) = state.authorities() else { return Ok(()) };

        // Until `update_trust` has closed them, connections may belong to an attacker with the previous CA key. With the new key,
        // this node would answer their requests for it and for certificates.
        let has_reconnected = self.identity().trusted.first() == Some(&authorities.current);

        match (role, self.present_authority()) {
            (Role::Learner, _) if self.authority().is_some() || Authority::is_stored(&self.config.dir) => {
                Authority::forget(&self.config.dir)?;
                self.set_authority(None);
            }
            (Role::Voter, None) if has_reconnected => {
                // If the file is damaged, another voter has the key.
                let aside = Authority::load_next(&self.config.dir).ok().flatten();
                let aside = aside.filter(|next| next.certificate() == authorities.current);
                let found = match aside {
                    Some(next) => Some(next),
                    None => self.ask_for_authority(&view).await?,
                };

                if let Some(authority) = found {
                    authority.save(&self.config.dir)?;
                    Authority::forget_next(&self.config.dir)?;
                    self.set_authority(Some(authority));
                }
            }
            (Role::Learner | Role::Voter, _) => {}
        }
        Ok(())
    }

    async fn ask_for_authority(&self, view: &View) -> Result<Option<Authority>, ClusterError> {
        let Some(authorities) = view.state.authorities() else { return Ok(None) };
        let others = view.state.voters().map(|node| node.id).filter(|id| *id != self.node);
        let leader = view.status.leader.filter(|leader| *leader != self.node);
        for node in leader.into_iter().chain(others) {
            let response = self.call(node, Request::Authority, CALL_TIMEOUT).await;
            if let Ok(Response::Authority(key)) = response
                && key.certificate == authorities.current
            {
                return Ok(Some(Authority::of(&key)?));
            }
        }
        Ok(None)
    }

    /// Updates this node's trusted CAs to match the cluster state.
    fn update_trust(&self) -> Result<(), ClusterError> {
        let state = self.state();
        let Some(authorities) = state.authorities() else { return Ok(()) };
        let before = self.identity();

        let trusted: Vec<Vec<u8>> = authorities.trusted().map(<[u8]>::to_vec).collect();
        let cross = if before.authority == authorities.current {
            authorities.cross.clone()
        } else {
            before.cross.clone()
        };
        if trusted == before.trusted && cross == before.cross {
            return Ok(());
        }

        self.adopt_identity(Identity { trusted, cross, ..Identity::clone(&before) })
    }

    /// Generates a new key and obtains a certificate for it. This happens after two thirds of the current certificate's lifetime,
    /// or after a CA rotation.
    async fn renew_certificate(&self) -> Result<(), ClusterError> {
        let before = self.identity();
        let state = self.state();
        let current = state.authorities().map(|authorities| &authorities.current);
        let is_former = current.is_some_and(|current| *current != before.authority);
        let now_ms = (self.config.clock)();
        let from_ms = before.issued.issued_at_ms.saturating_sub(SLACK_MS);
        if !is_former && (from_ms..before.issued.renew_at_ms()).contains(&now_ms) {
            return Ok(());
        }

        let (key, public_key) = identity::new_key()?;
        // Other nodes reject a certificate that is expired or not yet valid. A voter with such a certificate cannot reach the
        // leader, so it signs its new certificate itself.
        let is_out_of_time = !(from_ms..before.issued.expires_at_ms).contains(&now_ms);
        let has_leader = self.view().status.leader.is_some();
        let response = if self.is_leader() || (is_out_of_time && !has_leader) {
            Some(self.renew(self.node, &public_key))
        } else if self.has_leader() {
            self.ask_leader(Request::Renew { public_key }, CALL_TIMEOUT).await
        } else {
            None
        };

        // Any other response is a temporary failure. Unless the certificate has expired, at least a week remains for retries.
        let Some(Response::Renewed { issued, authority }) = response else {
            return if self.has_expired() { self.replace_expired(key, public_key).await } else { Ok(()) };
        };
        let Some(authorities) = state.authorities() else { return Ok(()) };
        if authorities.current != authority {
            return Ok(());
        }

        let trusted = authorities.trusted().map(<[u8]>::to_vec).collect();
        let cross = authorities.cross.clone();
        self.adopt_identity(Identity { issued, key, authority, cross, trusted, ..Identity::clone(&before) })?;
        tracing::info!("renewed this node's certificate");
        Ok(())
    }

    /// Records in the cluster state that this node has a certificate from the current CA.
    async fn report_authority(&self) -> Result<(), ClusterError> {
        let view = self.view();
        let Some(authorities) = view.state.authorities() else { return Ok(()) };
        let generation = authorities.generation;
        let Some(own) = view.state.node(self.node).filter(|own| own.authority < generation) else {
            return Ok(());
        };

        // The next rotation may start right after this report, and would lock this node out if its certificate were not recorded.
        let identity = self.identity();
        let is_recorded = own.info.certificate == Some(identity.issued.digest());
        if is_recorded && identity.authority == authorities.current && self.has_leader() {
            self.propose_if_possible(SharedChange::TakeAuthority { generation }).await?;
        }
        Ok(())
    }

    /// Configures the transport to present this node's voter proof, if this node has the CA key.
    pub(super) fn show_voter_proof(&self) {
        let Some(transport) = self.transport() else { return };
        let proof = self.authority().and_then(|authority| authority.prove_voter(self.node).ok());
        transport.set_proof(proof.unwrap_or_default());
    }

    pub(super) fn adopt_identity(&self, identity: Identity) -> Result<(), ClusterError> {
        let identity = Arc::new(identity);
        let credentials = Credentials::new(identity.clone(), &self.config.clock)?;
        identity.save(&self.config.dir)?;
        if let Some(transport) = self.transport() {
            transport.set_credentials(credentials);
        }
        let before = std::mem::replace(&mut *lock(&self.identity), identity.clone());

        // A connection or a tunnel key may be shared with an attacker who has the previous CA key.
        if before.trusted != identity.trusted
            && let Some(transport) = self.transport()
        {
            transport.reconnect();
            self.config.key_exchange.count_trust_change();
        }
        if before.trusted.iter().any(|certificate| !identity.trusted.contains(certificate)) {
            tracing::info!("stopped trusting the cluster's previous certificate authority");
        }
        Ok(())
    }

    /// Updates this node's entry in the cluster state after its address, name or version has changed.
    pub(super) async fn update_info(&self) -> Result<(), ClusterError> {
        let view = self.view();
        let Some(known) = view.state.node(self.node) else { return Ok(()) };

        let mut info = self.info();
        if self.namesake(&view.state).is_some() {
            // Another node has the new name. Keep the old name and update the other fields.
            info.name.clone_from(&known.info.name);
        }

        let has_leader = self.has_leader() && view.status.role != RaftRole::Down;
        // Without a transport, this node's start count is not on disk, so it must not enter the cluster state.
        if known.info == info || !has_leader || self.transport().is_none() {
            return Ok(());
        }

        self.free_address(self.node, &info).await;
        let update = |info| self.propose_if_possible(SharedChange::UpdateNode { node: self.node, info });
        match update(info.clone()).await {
            // Give up the former tunnel endpoint, because the other node may be waiting for it.
            Err(ClusterError::Rejected(Rejected::VtepTaken { .. })) if known.known_vtep().is_some() => {
                update(NodeInfo { vtep: known.placeholder(), ..info }).await
            }
            updated => updated,
        }
    }

    /// Records the certificate of a node that has just joined, because a CA rotation would lock it out until then. Unlike
    /// [`Member::update_info`], this does not wait for the leader's first heartbeat. After a failure, the next maintenance run retries.
    pub(super) async fn record_certificate(&self) {
        // The start count is on disk if there is a transport.
        if self.transport().is_some() {
            _ = self
                .propose_if_possible(SharedChange::UpdateNode { node: self.node, info: self.info() })
                .await;
        }
    }

    pub(super) fn namesake<'a>(&self, state: &'a Shared) -> Option<&'a Node> {
        let name = self.config.info().name;
        state.nodes().find(|node| node.id != self.node && node.info.name == name)
    }

    /// Proposes a change and ignores a missing quorum or a failed disk, because the next maintenance run retries.
    async fn propose_if_possible(&self, change: SharedChange) -> Result<(), ClusterError> {
        match self.propose(change, RequestId(rand::random())).await {
            Ok(_)
            | Err(ClusterError::NoQuorum { .. } | ClusterError::Fenced(_) | ClusterError::StoreFailed(_)) => {
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}
