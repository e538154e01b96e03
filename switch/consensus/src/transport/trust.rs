//! Limits on what the key of a previous CA can do while that CA is still trusted.
//!
//! TLS accepts both CAs during a rotation, so that nodes that were off can return. However, the previous key may have been stolen.
//! It must therefore issue nothing new: a certificate that does not lead to the current CA counts only if the cluster state records
//! it for its node, and a voter proof of the previous CA counts only for a recorded voter.
#![forbid(unsafe_code)]

use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use vswitch_proto::command::Role;
use vswitch_proto::id::NodeId;

use super::tls::Credentials;
use crate::identity::{digest, leads_to, node_of};
use crate::voter_proof;

impl Credentials {
    /// Returns whether to accept a peer's certificate chain, which TLS has verified with these credentials.
    pub(super) fn accepts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some(current) = self.current_authority() else { return false };
        if self.identity.trusted.iter().all(|authority| authority == current) {
            return true;
        }

        let now = UnixTime::since_unix_epoch(Duration::from_millis((self.clock)()));
        leads_to(chain, current, now) || chain.first().is_some_and(|own| self.is_recorded(own))
    }

    /// Returns whether `proof` shows that `node` is a voter.
    pub(super) fn is_voter(&self, node: NodeId, proof: &[u8]) -> bool {
        let cluster = self.identity.cluster;
        let current = Vec::from_iter(self.current_authority().map(<[u8]>::to_vec));
        if voter_proof::is_voter(&current, cluster, node, proof) {
            return true;
        }

        let is_recorded = self.state.node(node).is_some_and(|node| node.role == Role::Voter);
        is_recorded && voter_proof::is_voter(&self.identity.trusted, cluster, node, proof)
    }

    /// Returns the certificate of the newest CA that this node knows. The identity follows the cluster state up to a second later,
    /// but is ahead of it while the node joins or replays its log.
    fn current_authority(&self) -> Option<&[u8]> {
        let newest_trusted = self.identity.trusted.first()?;
        match self.state.authorities() {
            Some(authorities) if authorities.former == *newest_trusted => Some(&authorities.current),
            _ => Some(newest_trusted),
        }
    }

    fn is_recorded(&self, certificate: &CertificateDer<'_>) -> bool {
        let node = node_of(certificate, self.identity.cluster).and_then(|node| self.state.node(node));
        node.is_some_and(|node| node.info.certificate == Some(digest(certificate)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use vswitch_proto::id::ClusterId;

    use super::*;
    use crate::identity::{Authority, Identity, new_key};
    use crate::transport::tls::Clock;

    const NOW_MS: u64 = 1_800_000_000_000;
    const CLUSTER: ClusterId = ClusterId([7; 16]);

    /// Returns the chain of a new certificate from `issuer`, which the CA `voucher` has cross-signed.
    fn chain(issuer: &Authority, voucher: &Authority) -> [CertificateDer<'static>; 2] {
        let issued = issuer.sign(NodeId(2), &new_key().unwrap().1, NOW_MS).unwrap();
        [issued.certificate.into(), voucher.certify(issuer, NOW_MS).unwrap().into()]
    }

    #[test]
    fn former_authority_vouches_for_nothing_that_is_not_recorded() {
        let [former, current, other] = [(); 3].map(|()| Authority::create(CLUSTER, NOW_MS).unwrap());
        let (key, public_key) = new_key().unwrap();
        let identity = Identity {
            cluster: CLUSTER,
            recoveries: 0,
            node: NodeId(1),
            issued: current.sign(NodeId(1), &public_key, NOW_MS).unwrap(),
            key,
            authority: current.certificate().to_vec(),
            cross: Vec::new(),
            trusted: vec![current.certificate().to_vec(), former.certificate().to_vec()],
        };
        let clock: Clock = Arc::new(|| NOW_MS);
        let credentials = Credentials::new(Arc::new(identity), &clock).unwrap();

        assert!(credentials.accepts(&chain(&current, &former)));
        assert!(credentials.accepts(&chain(&other, &current)), "this node may have missed a rotation");
        assert!(!credentials.accepts(&chain(&former, &former)));
        assert!(!credentials.accepts(&chain(&other, &former)));

        assert!(credentials.is_voter(NodeId(2), &current.prove_voter(NodeId(2)).unwrap()));
        assert!(!credentials.is_voter(NodeId(2), &former.prove_voter(NodeId(2)).unwrap()));
    }
}
