//! Proof that a node is a voter. The proof is a signature of the node ID with the cluster's CA key, which only voters hold.
//!
//! The TLS certificate identifies the sender, so no other node can use the proof. A proof does not expire. A former voter that
//! kept the CA key is trusted until the CA is rotated, but such a node could issue certificates anyway. During the rotation,
//! `transport/trust.rs` limits what the old key proves.
#![forbid(unsafe_code)]

use rustls::pki_types::CertificateDer;
use vswitch_proto::id::{ClusterId, NodeId};
use webpki::EndEntityCert;

/// Domain separation prefix that distinguishes voter proofs from other signatures made with the CA key.
const PURPOSE: &[u8] = b"vswitch: this node is a voter\0";

pub(super) fn statement(cluster: ClusterId, node: NodeId) -> Vec<u8> {
    [PURPOSE, &cluster.0, &node.0.to_be_bytes()].concat()
}

/// Returns whether `proof` is a valid voter proof for `node`, signed by one of the `trusted` CA certificates.
pub fn is_voter(trusted: &[Vec<u8>], cluster: ClusterId, node: NodeId, proof: &[u8]) -> bool {
    let statement = statement(cluster, node);
    !proof.is_empty()
        && trusted.iter().any(|authority| {
            let authority = CertificateDer::from(&authority[..]);
            EndEntityCert::try_from(&authority).is_ok_and(|authority| {
                authority.verify_signature(webpki::ring::ED25519, &statement, proof).is_ok()
            })
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Authority;

    #[test]
    fn voter_proof_is_valid_for_one_node_and_cluster() {
        let (cluster, other) = (ClusterId([1; 16]), ClusterId([2; 16]));
        let authority = Authority::create(cluster, 1_800_000_000_000).unwrap();
        let stranger = Authority::create(cluster, 1_800_000_000_000).unwrap();
        let proof = authority.prove_voter(NodeId(3)).unwrap();
        let trusted = [stranger.certificate().to_vec(), authority.certificate().to_vec()];
        assert!(is_voter(&trusted, cluster, NodeId(3), &proof));
        assert!(!is_voter(&trusted, cluster, NodeId(2), &proof));
        assert!(!is_voter(&trusted, other, NodeId(3), &proof));
        assert!(!is_voter(&trusted[..1], cluster, NodeId(3), &proof));
        assert!(!is_voter(&trusted, cluster, NodeId(3), &[]));
        assert!(!is_voter(&trusted, cluster, NodeId(3), &proof[1..]));
    }
}
