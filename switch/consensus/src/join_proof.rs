//! Mutual proofs that a joining host and the cluster both know the join token. Neither side reveals the token's secret.
//!
//! # Theory of operation
//! Any node with a cluster certificate can respond to a joining host. This includes learners, and removed nodes until their
//! certificates expire. Such a node must not learn the secret, because it could use the secret to become a voter. Each side
//! therefore sends an HMAC that is keyed with the secret. Only voters can derive the token, so only voters can verify the host's
//! proof and create the cluster's proof.
//!
//! A proof covers:
//!
//! - The [`Channel`], a TLS channel binding that is unique to the connection. A proof cannot be replayed later or relayed to
//!   another connection.
//! - The entire request or response, including the role, the public key and the host's information.
//! - The [`Side`] that created the proof, so that it cannot be reflected back to its sender.
//!
//! The secret has 128 random bits, so it cannot be guessed.
#![forbid(unsafe_code)]

use ring::hmac;
use serde::{Deserialize, Serialize};

use super::token::TokenSecret;

/// TLS channel binding (RFC 9266): a value that identifies a connection and is the same at both ends.
pub type Channel = [u8; 32];

/// Party that creates a join proof.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Joiner,
    Cluster,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinProof([u8; 32]);

impl TokenSecret {
    /// Creates a proof that `side` knows the join token's secret and sent `statement`. The proof is valid only on the TLS
    /// connection that `channel` identifies.
    pub fn prove(&self, side: Side, channel: &Channel, statement: &impl Serialize) -> JoinProof {
        let tag = hmac::sign(&self.key(), &message(side, channel, statement));
        JoinProof(*tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }

    /// Returns whether `proof` shows that the peer knows the join token's secret and sent `statement` on the TLS connection that
    /// `channel` identifies.
    pub fn is_proved(
        &self,
        side: Side,
        proof: &JoinProof,
        channel: &Channel,
        statement: &impl Serialize,
    ) -> bool {
        hmac::verify(&self.key(), &message(side, channel, statement), &proof.0).is_ok()
    }
}

fn message(side: Side, channel: &Channel, statement: &impl Serialize) -> Vec<u8> {
    // Both prefixes have the same length, so different inputs never produce the same message.
    let purpose: &[u8; 16] = match side {
        Side::Joiner => b"vswitch joiner 1",
        Side::Cluster => b"vswitch admits 1",
    };
    let statement = postcard::to_vec(statement).expect("plain data into memory can always be encoded");
    [&purpose[..], channel, &statement].concat()
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::Role;
    use vswitch_proto::id::ClusterId;

    use super::*;
    use crate::identity::Authority;

    #[test]
    fn join_proof_is_valid_for_one_secret_connection_side_and_statement() {
        let authority = Authority::create(ClusterId([7; 16]), 1_800_000_000_000).unwrap();
        let [secret, rotated] = [5, 6].map(|epoch| authority.token(Role::Voter, epoch).secret);
        let proof = secret.prove(Side::Joiner, &[1; 32], &("voter", 3u8));
        let holds = |secret: &TokenSecret, side, channel, statement: &(&str, u8)| {
            secret.is_proved(side, &proof, &[channel; 32], statement)
        };
        assert!(holds(&secret, Side::Joiner, 1, &("voter", 3)));
        assert!(!holds(&rotated, Side::Joiner, 1, &("voter", 3)));
        assert!(!holds(&secret, Side::Cluster, 1, &("voter", 3)));
        assert!(!holds(&secret, Side::Joiner, 2, &("voter", 3)));
        assert!(!holds(&secret, Side::Joiner, 1, &("learner", 3)));
        assert!(!holds(&secret, Side::Joiner, 1, &("voter", 4)));
    }
}
