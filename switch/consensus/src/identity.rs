//! Node identities: the cluster's certificate authority (CA) and the certificates that it issues.
//!
//! # Theory of operation
//! A cluster has one CA. Every node knows its self-signed certificate, but only voters hold its key. A node certificate encodes
//! the node ID and the cluster ID in a DNS name ([`dns_name`]), so standard TLS verification identifies the peer. The certificate
//! is valid for [`NODE_DAYS`] and is renewed after two thirds of that time. Each node generates its own key pair and sends only
//! the public key.
//!
//! The CA can be rotated; see [`service`](crate::service). A CA's name contains a digest of its key, so verifiers can distinguish
//! the old CA from the new one. The old CA cross-signs the new CA. A node presents this cross-signed certificate along with its
//! own, so nodes that know only the old CA still trust it.
//!
//! # On disk
//! [`Identity`] and [`Authority`] are each one [side file](crate::side_file), so a key is never read together with the certificate of
//! a different key.
//!
//! Functions take the current time as an argument, in milliseconds since the Unix epoch.
#![forbid(unsafe_code)]

use std::fmt;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SanType, SerialNumber, SignatureAlgorithm,
    SigningKey as _,
};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, UnixTime};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use time::{OffsetDateTime, PrimitiveDateTime};
use vswitch_proto::id::{ClusterId, NodeId};
use vswitch_sys::replace;

use super::log::is_unwritable;
use super::side_file::{Codec, FileError, SideFile, list};
use super::voter_proof::{is_voter, statement};

pub const NODE_DAYS: u64 = 90;
const AUTHORITY_DAYS: u64 = 20 * 365;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// Amount by which the start of a certificate's validity is backdated, to tolerate clock skew between nodes.
pub(super) const SLACK_MS: u64 = DAY_MS;
pub(super) const IDENTITY: SideFile<Identity> = SideFile { entry: list::IDENTITY, codec: Codec::POSTCARD };
pub(super) const AUTHORITY: SideFile<AuthorityKey> =
    SideFile { entry: list::AUTHORITY, codec: Codec::POSTCARD };
const NEXT_AUTHORITY: SideFile<AuthorityKey> =
    SideFile { entry: list::NEXT_AUTHORITY, codec: Codec::POSTCARD };
const DOMAIN: &str = "vswitch.internal";

/// Ed25519 public key of a node.
pub type PublicKey = [u8; 32];

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error(
        "cannot use {}: {source}: {}", path.display(),
        if is_unwritable(source) { "free some space or check the disk" } else { "check the path and its permissions" }
    )]
    Io { path: PathBuf, source: std::io::Error },
    #[error(
        "{} is damaged: start vswitchd, and see `vswitchctl cluster status` for the remedy",
        .0.display()
    )]
    Damaged(PathBuf),
    #[error(
        "{} has format version {found}, which this vswitchd cannot read: use the newer vswitchd that wrote the file",
        path.display()
    )]
    Newer { path: PathBuf, found: u8 },
    #[error("cannot create a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    #[error(
        "the join response does not match the cluster's certificate authority: check that you are joining the right cluster"
    )]
    Foreign,
}

impl From<FileError> for IdentityError {
    fn from(error: FileError) -> IdentityError {
        match error {
            FileError::Io { path, source } => IdentityError::Io { path, source },
            FileError::Damaged(path) => IdentityError::Damaged(path),
            FileError::Newer { path, found } => IdentityError::Newer { path, found },
        }
    }
}

/// Secret bytes, which are redacted in debug output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub Vec<u8>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[secret]")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    /// DER-encoded X.509 certificate.
    pub certificate: Vec<u8>,
    pub issued_at_ms: u64,
    pub expires_at_ms: u64,
}

impl Issued {
    /// Returns the time at which the certificate should be renewed, which is after two thirds of its lifetime.
    pub fn renew_at_ms(&self) -> u64 {
        self.issued_at_ms + self.expires_at_ms.saturating_sub(self.issued_at_ms) / 3 * 2
    }

    pub fn digest(&self) -> [u8; 32] {
        digest(&self.certificate)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub cluster: ClusterId,
    /// Number of times the cluster was recovered from a single surviving node. Peers with a lower count missed a recovery and are
    /// rejected.
    pub recoveries: u32,
    pub node: NodeId,
    pub issued: Issued,
    /// Private key, in DER-encoded PKCS #8.
    pub key: Secret,
    /// DER-encoded certificate of the CA that issued the node's certificate.
    pub authority: Vec<u8>,
    /// Certificate of the current CA, cross-signed by the previous CA. It is empty if there was no previous CA.
    pub cross: Vec<u8>,
    /// Certificates of all trusted CAs, beginning with the current one.
    pub trusted: Vec<Vec<u8>>,
}

impl Identity {
    /// Returns whether the certificate names this node, and was signed by `authority` at the recorded time.
    pub fn is_signed(&self) -> bool {
        let own = CertificateDer::from(&self.issued.certificate[..]);
        let time = UnixTime::since_unix_epoch(Duration::from_millis(self.issued.issued_at_ms));
        node_of(&own, self.cluster) == Some(self.node) && leads_to(&[own], &self.authority, time)
    }

    pub fn load(dir: &Path) -> Result<Option<Identity>, IdentityError> {
        Ok(IDENTITY.load(dir)?)
    }

    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        Ok(IDENTITY.save(dir, self)?)
    }
}

/// Certificate authority (CA) of a cluster, which signs node certificates.
pub struct Authority {
    cluster: ClusterId,
    certificate: Vec<u8>,
    key: KeyPair,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityKey {
    pub cluster: ClusterId,
    pub certificate: Vec<u8>,
    pub key: Secret,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl Authority {
    pub fn create(cluster: ClusterId, now_ms: u64) -> Result<Authority, IdentityError> {
        let key = KeyPair::generate_for(&PKCS_ED25519)?;
        let mut params = authority_params(cluster, &key);
        (params.not_before, params.not_after) = validity(now_ms, AUTHORITY_DAYS);
        let certificate = params.self_signed(&key)?.der().to_vec();
        Ok(Authority { cluster, certificate, key })
    }

    pub fn of(written: &AuthorityKey) -> Result<Authority, IdentityError> {
        let der = PrivatePkcs8KeyDer::from(&written.key.0[..]);
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ED25519)?;
        Ok(Authority { cluster: written.cluster, certificate: written.certificate.clone(), key })
    }

    pub fn load(dir: &Path) -> Result<Option<Authority>, IdentityError> {
        AUTHORITY.load(dir)?.as_ref().map(Authority::of).transpose()
    }

    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        Ok(AUTHORITY.save(dir, &self.key())?)
    }

    pub fn load_next(dir: &Path) -> Result<Option<Authority>, IdentityError> {
        NEXT_AUTHORITY.load(dir)?.as_ref().map(Authority::of).transpose()
    }

    pub fn save_as_next(&self, dir: &Path) -> Result<(), IdentityError> {
        Ok(NEXT_AUTHORITY.save(dir, &self.key())?)
    }

    pub fn forget_next(dir: &Path) -> Result<(), IdentityError> {
        Ok(NEXT_AUTHORITY.remove(dir)?)
    }

    /// Whether a file may hold the CA key, even if it is damaged or unreadable.
    pub(crate) fn is_stored(dir: &Path) -> bool {
        dir.join(AUTHORITY).exists() || AUTHORITY.entry.copies(dir).iter().any(|copy| copy.exists())
    }

    /// Deletes the CA keys from a node that is no longer a voter.
    pub fn forget(dir: &Path) -> Result<(), IdentityError> {
        for file in [NEXT_AUTHORITY, AUTHORITY] {
            file.entry.copies(dir).iter().try_for_each(|copy| remove(copy))?;
            file.remove(dir)?;
        }
        Ok(())
    }

    pub fn key(&self) -> AuthorityKey {
        AuthorityKey {
            cluster: self.cluster,
            certificate: self.certificate.clone(),
            key: Secret(self.key.serialize_der()),
        }
    }

    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    pub fn digest(&self) -> [u8; 32] {
        digest(&self.certificate)
    }

    pub fn certify(&self, next: &Authority, now_ms: u64) -> Result<Vec<u8>, IdentityError> {
        let mut params = authority_params(next.cluster, &next.key);
        params.use_authority_key_identifier_extension = true;
        (params.not_before, params.not_after) = validity(now_ms, AUTHORITY_DAYS);
        let own = authority_params(self.cluster, &self.key);
        let issuer = Issuer::from_params(&own, &self.key);
        Ok(params.signed_by(&next.key, &issuer)?.der().to_vec())
    }

    /// Signs a statement that `node` is a voter; see `voter_proof`.
    pub fn prove_voter(&self, node: NodeId) -> Result<Vec<u8>, IdentityError> {
        Ok(self.key.sign(&statement(self.cluster, node))?)
    }

    /// Returns whether this CA belongs to `cluster`, and its key matches its certificate.
    pub fn is_of(&self, cluster: ClusterId) -> bool {
        let trusted = std::slice::from_ref(&self.certificate);
        let node = NodeId(1);
        self.prove_voter(node).is_ok_and(|proof| is_voter(trusted, cluster, node, &proof))
    }

    pub fn sign(&self, node: NodeId, key: &PublicKey, now_ms: u64) -> Result<Issued, IdentityError> {
        let name = dns_name(self.cluster, node);
        let mut params = CertificateParams::default();
        params.distinguished_name = named(&format!("vswitch node {}", node.0), self.cluster);
        params.subject_alt_names = vec![SanType::DnsName(name.as_str().try_into()?)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        params.serial_number = Some(SerialNumber::from_slice(&rand::random::<[u8; 16]>()));
        (params.not_before, params.not_after) = validity(now_ms, NODE_DAYS);
        let authority = authority_params(self.cluster, &self.key);
        let issuer = Issuer::from_params(&authority, &self.key);
        let certificate = params.signed_by(&NodeKey(key), &issuer)?.der().to_vec();
        Ok(Issued { certificate, issued_at_ms: now_ms, expires_at_ms: now_ms + NODE_DAYS * DAY_MS })
    }
}

/// Returns the SHA-256 digest of `bytes`, such as a certificate.
pub fn digest(bytes: &[u8]) -> [u8; 32] {
    Sha256::digest(bytes).into()
}

/// Returns whether the node certificate at the start of `chain` is valid at `time`, and was signed by the CA with the certificate
/// `authority`, or by a CA in the chain that this CA has cross-signed.
pub(crate) fn leads_to(chain: &[CertificateDer<'_>], authority: &[u8], time: UnixTime) -> bool {
    let Some((own, intermediates)) = chain.split_first() else { return false };
    let authority = CertificateDer::from(authority);
    let verify = || {
        let roots = [webpki::anchor_from_trusted_cert(&authority)?];
        let usage = webpki::KeyUsage::client_auth();
        let own = webpki::EndEntityCert::try_from(own)?;
        own.verify_for_usage(&[webpki::ring::ED25519], &roots, intermediates, time, usage, None, None)
            .map(drop)
    };
    verify().is_ok()
}

/// Generates a key pair for a node and returns the private and public keys.
pub fn new_key() -> Result<(Secret, PublicKey), IdentityError> {
    let pair = KeyPair::generate_for(&PKCS_ED25519)?;
    let public = pair.public_key_raw().try_into().expect("an Ed25519 key has 32 bytes");
    Ok((Secret(pair.serialize_der()), public))
}

/// Returns the DNS name that identifies a node in its certificate.
pub fn dns_name(cluster: ClusterId, node: NodeId) -> String {
    format!("node-{}.{cluster}.{DOMAIN}", node.0)
}

/// Extracts the node ID from a verified certificate.
pub fn node_of(certificate: &CertificateDer<'_>, cluster: ClusterId) -> Option<NodeId> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let mut names = certificate.valid_dns_names();
    let (name, None) = (names.next()?, names.next()) else { return None };
    let (node, rest) = name.strip_prefix("node-")?.split_once('.')?;
    let node = NodeId(node.parse().ok()?);
    (rest == format!("{cluster}.{DOMAIN}") && name == dns_name(cluster, node)).then_some(node)
}

struct NodeKey<'a>(&'a PublicKey);

impl PublicKeyData for NodeKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ED25519
    }
}

fn named(name: &str, cluster: ClusterId) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished.push(DnType::OrganizationName, format!("vswitch cluster {cluster}"));
    distinguished
}

/// Returns the parameters of a CA certificate. They also identify the CA as the issuer of other certificates.
fn authority_params(cluster: ClusterId, key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();
    let digest = hex::encode(&Sha256::digest(key.public_key_raw())[..8]);
    params.distinguished_name = named(&format!("vswitch certificate authority {digest}"), cluster);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn validity(now_ms: u64, days: u64) -> (OffsetDateTime, OffsetDateTime) {
    let at = |ms: u64| {
        let seconds = i64::try_from(ms / 1000).unwrap_or(i64::MAX);
        // X.509 cannot represent dates after the year 9999.
        OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(PrimitiveDateTime::MAX.assume_utc())
    };
    (at(now_ms.saturating_sub(SLACK_MS)), at(now_ms.saturating_add(days * DAY_MS)))
}

/// Creates a directory that only its owner can access.
pub(super) fn make_private_dir(dir: &Path) -> Result<(), IdentityError> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.map_err(|source| IdentityError::Io { path: dir.into(), source })
}

pub(super) fn remove(path: &Path) -> Result<(), IdentityError> {
    replace::ignore_absent(std::fs::remove_file(path))
        .map_err(|source| IdentityError::Io { path: path.into(), source })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn identity(authority: &Authority, node: u64) -> Identity {
        let (key, public) = new_key().unwrap();
        let issued = authority.sign(NodeId(node), &public, NOW_MS).unwrap();
        let authority = authority.certificate().to_vec();
        Identity {
            cluster: ClusterId([7; 16]),
            recoveries: 0,
            node: NodeId(node),
            issued,
            key,
            trusted: vec![authority.clone()],
            authority,
            cross: Vec::new(),
        }
    }

    #[test]
    fn certificate_names_its_node_and_cluster() {
        let authority = Authority::create(ClusterId([7; 16]), NOW_MS).unwrap();
        let identity = identity(&authority, 42);
        let der = CertificateDer::from(identity.issued.certificate.clone());
        assert_eq!(node_of(&der, ClusterId([7; 16])), Some(NodeId(42)));
        assert_eq!(node_of(&der, ClusterId([8; 16])), None);
        assert_eq!(
            node_of(&CertificateDer::from(authority.certificate().to_vec()), ClusterId([7; 16])),
            None
        );
        assert_eq!(node_of(&CertificateDer::from(vec![0x30, 0]), ClusterId([7; 16])), None);
    }

    #[test]
    fn certificate_is_renewed_after_two_thirds_of_its_validity() {
        let authority = Authority::create(ClusterId([7; 16]), NOW_MS).unwrap();
        let issued = identity(&authority, 1).issued;
        assert_eq!(issued.expires_at_ms - NOW_MS, 90 * DAY_MS);
        assert_eq!(issued.renew_at_ms() - NOW_MS, 60 * DAY_MS);
    }

    #[test]
    fn extreme_time_still_makes_a_certificate() {
        for now_ms in [0, u64::MAX / 2, u64::MAX - 100 * DAY_MS] {
            let authority = Authority::create(ClusterId([7; 16]), now_ms).unwrap();
            authority.sign(NodeId(1), &[9; 32], now_ms).unwrap();
        }
    }

    #[test]
    fn identity_files_are_private_and_checked() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("cluster");
        assert!(Identity::load(&dir).unwrap().is_none());
        let authority = Authority::create(ClusterId([7; 16]), NOW_MS).unwrap();
        let identity = identity(&authority, 3);
        identity.save(&dir).unwrap();
        identity.save(&dir).unwrap();
        authority.save(&dir).unwrap();
        assert_eq!(Identity::load(&dir).unwrap().unwrap(), identity);
        let loaded = Authority::load(&dir).unwrap().unwrap();
        assert_eq!(loaded.key(), authority.key());
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&dir), mode(&dir.join(IDENTITY))), (0o700, 0o600));
        assert_eq!(mode(&dir.join(AUTHORITY)), 0o600);

        let good = std::fs::read(dir.join(IDENTITY)).unwrap();
        for bad in [&good[..good.len() - 1], &[], &[0], &[&good[..], &[0]].concat()] {
            std::fs::write(dir.join(IDENTITY), bad).unwrap();
            assert!(matches!(Identity::load(&dir), Err(IdentityError::Damaged(_))));
        }
        std::fs::write(dir.join(IDENTITY), [9, 9]).unwrap();
        assert!(matches!(Identity::load(&dir), Err(IdentityError::Newer { found: 9, .. })));
        authority.save_as_next(&dir).unwrap();
        assert_eq!(Authority::load_next(&dir).unwrap().unwrap().key(), authority.key());
        Authority::forget(&dir).unwrap();
        Authority::forget(&dir).unwrap();
        assert!(Authority::load(&dir).unwrap().is_none() && Authority::load_next(&dir).unwrap().is_none());
    }

    #[test]
    fn debug_output_has_no_secrets() {
        let authority = Authority::create(ClusterId([7; 16]), NOW_MS).unwrap();
        let secret = format!("{:?}", authority.key().key.0);
        let identity = identity(&authority, 3);
        for text in [format!("{authority:?}"), format!("{:?}", authority.key()), format!("{identity:?}")] {
            assert!(!text.contains(secret.trim_matches(['[', ']'])), "{text}");
            assert!(!text.contains(format!("{:?}", identity.key.0).trim_matches(['[', ']'])), "{text}");
        }
    }
}
