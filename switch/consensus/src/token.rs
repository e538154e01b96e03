//! Join tokens, which an operator gives to a host so that it can join the cluster.
//!
//! A token has the form `vswitch-1-voter-<64 hex digits>-<32 hex digits>`. Its fields are the version, the role, the SHA-256
//! digest of the CA certificate, and a secret. The host uses the digest to authenticate the cluster. The cluster uses the secret
//! to authorize the host for that role. The host never sends the secret; it only [proves](super::join_proof) that it knows the
//! secret.
//!
//! # Derivation of the secret
//! The secret is an HMAC of the role and an epoch, with a key that is derived from the CA key. The cluster state therefore stores
//! only an epoch for each role and no secrets, and every voter can show and verify the current token. Incrementing the epoch
//! rotates the token and invalidates all earlier tokens.
#![forbid(unsafe_code)]

use std::fmt;
use std::str::FromStr;

use hex::FromHex;
use ring::hmac;
use serde::{Deserialize, Serialize};
use vswitch_proto::command::Role;

use super::identity::Authority;

const PREFIX: &str = "vswitch";
const VERSION: u32 = 1;
const SECRET_BYTES: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("this is not a join token: copy the entire token from `vswitchctl cluster token show`")]
    Malformed,
    #[error(
        "the join token has version {0}, but this vswitchd supports version {VERSION}: run the same vswitchd version as the \
         cluster"
    )]
    Version(u32),
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSecret([u8; SECRET_BYTES]);

impl TokenSecret {
    pub(super) fn key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.0)
    }
}

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[secret]")
    }
}

/// A join token. Only [`Token::reveal`] returns its text, so the token cannot leak into other output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token {
    pub role: Role,
    /// SHA-256 digest of the CA certificate.
    pub authority: [u8; 32],
    pub secret: TokenSecret,
}

impl Token {
    pub fn reveal(&self) -> String {
        let role = role_name(self.role);
        format!("{PREFIX}-{VERSION}-{role}-{}-{}", hex::encode(self.authority), hex::encode(self.secret.0))
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Token, TokenError> {
        let mut parts = text.trim().split('-');
        let mut next = || parts.next().ok_or(TokenError::Malformed);
        if next()? != PREFIX {
            return Err(TokenError::Malformed);
        }

        match next()?.parse() {
            Ok(VERSION) => {}
            Ok(version) => return Err(TokenError::Version(version)),
            Err(_) => return Err(TokenError::Malformed),
        }

        let role = match next()? {
            "voter" => Role::Voter,
            "learner" => Role::Learner,
            _ => return Err(TokenError::Malformed),
        };
        let authority = FromHex::from_hex(next()?).map_err(|_| TokenError::Malformed)?;
        let secret = TokenSecret(FromHex::from_hex(next()?).map_err(|_| TokenError::Malformed)?);

        if parts.next().is_some() {
            Err(TokenError::Malformed)
        } else {
            Ok(Token { role, authority, secret })
        }
    }
}

impl Authority {
    pub fn token(&self, role: Role, epoch: u64) -> Token {
        let tag = hmac::sign(&self.token_key(), &message(role, epoch));
        let secret = tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
        Token { role, authority: self.digest(), secret: TokenSecret(*secret) }
    }

    fn token_key(&self) -> hmac::Key {
        let authority = hmac::Key::new(hmac::HMAC_SHA256, &self.key().key.0);
        let derived = hmac::sign(&authority, b"vswitch join tokens 1");
        hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
    }
}

fn message(role: Role, epoch: u64) -> Vec<u8> {
    [role_name(role).as_bytes(), &epoch.to_be_bytes()].concat()
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Voter => "voter",
        Role::Learner => "learner",
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::id::ClusterId;

    use super::*;

    fn authority() -> Authority {
        Authority::create(ClusterId([7; 16]), 1_800_000_000_000).unwrap()
    }

    #[test]
    fn token_round_trips_as_text() {
        let token = authority().token(Role::Learner, 3);
        let text = token.reveal();
        assert!(text.starts_with("vswitch-1-learner-"), "{text}");
        assert_eq!(text.parse(), Ok(token));
        assert_eq!(format!(" {text}\n").parse(), Ok(token));
        assert!(!format!("{token:?}").contains(&hex::encode(token.secret.0)));
    }

    #[test]
    fn invalid_token_is_refused() {
        let good = authority().token(Role::Voter, 0).reveal();
        let swapped = good.replacen("-1-", "-2-", 1);
        assert_eq!(swapped.parse::<Token>(), Err(TokenError::Version(2)));
        for bad in
            ["", "vswitch", "vswitch-1-voter", &good[1..], &good[..good.len() - 1], &format!("{good}-0")]
        {
            assert_eq!(bad.parse::<Token>(), Err(TokenError::Malformed), "{bad}");
        }
        let multibyte = format!("vswitch-1-voter-{}-{}", "é".repeat(32), "é".repeat(16));
        assert_eq!(multibyte.parse::<Token>(), Err(TokenError::Malformed));
    }

    #[test]
    fn token_secret_is_valid_for_one_role_epoch_and_cluster() {
        let (ours, others) = (authority(), authority());
        let secret = ours.token(Role::Voter, 5).secret;
        let accepts = |authority: &Authority, role, epoch| authority.token(role, epoch).secret == secret;
        assert!(accepts(&ours, Role::Voter, 5));
        assert!(!accepts(&ours, Role::Learner, 5));
        assert!(!accepts(&ours, Role::Voter, 6));
        assert!(!accepts(&ours, Role::Voter, 4));
        assert!(!accepts(&others, Role::Voter, 5));
        let again = Authority::of(&ours.key()).unwrap();
        assert_eq!(again.token(Role::Voter, 5), ours.token(Role::Voter, 5));
    }
}
