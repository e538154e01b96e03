//! Mutual TLS 1.3 between nodes, using certificates from the cluster's CA.
//!
//! A joining host has no certificate yet and may send only a join request. Its token contains the digest of the CA certificate,
//! and it accepts only a server certificate that this CA has signed.
//!
//! A node whose certificate has expired can ask for a new one on a *renewal connection*, which it requests with the ALPN name
//! [`RENEWAL`]. Only on such a connection does the server accept an expired certificate.
#![forbid(unsafe_code)]

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, ConnectionCommon, DigitallySignedStruct, DistinguishedName, Error,
    RootCertStore, ServerConfig, SignatureScheme,
};
use sha2::{Digest as _, Sha256};
use vswitch_state::shared::Shared;

use crate::identity::Identity;
use crate::join_proof::Channel;

/// ALPN protocol name of a connection that may only renew the client's certificate.
pub const RENEWAL: &[u8] = b"vswitch-renewal";

/// Wall clock in milliseconds since the Unix epoch.
pub type Clock = Arc<dyn Fn() -> u64 + Send + Sync>;

#[derive(Debug, thiserror::Error)]
#[error("cannot use this node's certificates: {0}: remove the cluster directory and join again")]
pub struct CredentialsError(#[from] Box<Error>);

/// This node's identity, with the TLS server and client configurations that present it.
#[derive(Clone)]
pub struct Credentials {
    pub identity: Arc<Identity>,
    pub server: Arc<ServerConfig>,
    pub client: Arc<ClientConfig>,
    /// Server configuration for renewal connections.
    pub renewal_server: Arc<ServerConfig>,
    /// The cluster state that decides on the certificates of a previous CA; see `trust`. The transport fills it in for each
    /// connection.
    pub(super) state: Arc<Shared>,
    pub(super) clock: Clock,
}

impl Credentials {
    pub fn new(identity: Arc<Identity>, clock: &Clock) -> Result<Credentials, CredentialsError> {
        Ok(credentials(identity, clock).map_err(Box::new)?)
    }
}

fn credentials(identity: Arc<Identity>, clock: &Clock) -> Result<Credentials, Error> {
    let mut roots = RootCertStore::empty();
    for trusted in &identity.trusted {
        roots.add(CertificateDer::from(trusted.clone()))?;
    }
    let roots = Arc::new(roots);

    // The chain includes the CA certificate, which a joining host checks against its token. It also includes the cross-signed CA
    // certificate, for nodes that know only the previous CA.
    let chain = [&identity.issued.certificate, &identity.authority, &identity.cross];
    let chain = chain.into_iter().filter(|der| !der.is_empty());
    let chain: Vec<_> = chain.map(|der| CertificateDer::from(der.clone())).collect();
    let key = || PrivateKeyDer::from(PrivatePkcs8KeyDer::from(identity.key.0.clone()));

    let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider());
    let clients = clients.allow_unauthenticated().build();
    let clients = clients.map_err(|error| Error::General(error.to_string()))?;
    let server_with = |clients: Arc<dyn ClientCertVerifier>| {
        let mut server = ServerConfig::builder_with_details(provider(), WallClock::of(clock))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(clients)
            .with_single_cert(chain.clone(), key())?;
        // Disable session resumption, because a resumed session would keep using an old certificate.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok::<_, Error>(Arc::new(server))
    };
    let server = server_with(clients.clone())?;
    let renewal_server = server_with(Arc::new(AllowExpired(clients)))?;

    let mut client = ClientConfig::builder_with_details(provider(), WallClock::of(clock))
        .with_protocol_versions(&[&TLS13])?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key())?;
    client.resumption = Resumption::disabled();
    Ok(Credentials {
        identity,
        server,
        client: Arc::new(client),
        renewal_server,
        state: Arc::default(),
        clock: clock.clone(),
    })
}

/// Returns the TLS configuration for a joining host, which knows only the digest of the CA certificate.
pub fn joiner(authority: [u8; 32], clock: &Clock) -> Result<ClientConfig, CredentialsError> {
    let verifier = PinnedAuthority { authority, provider: provider() };
    let builder = ClientConfig::builder_with_details(provider(), WallClock::of(clock));
    let builder = builder.with_protocol_versions(&[&TLS13]).map_err(Box::new)?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let mut client = builder.with_no_client_auth();
    client.resumption = Resumption::disabled();
    client.enable_sni = false;
    Ok(client)
}

/// Derives the TLS channel binding (RFC 9266), which is unique to this connection and the same at both ends.
pub fn channel<T>(connection: &ConnectionCommon<T>) -> Result<Channel, Error> {
    connection.export_keying_material(Channel::default(), b"EXPORTER-Channel-Binding", None)
}

#[expect(
    deprecated,
    reason = "rustls prefers its post-quantum provider, a second cryptographic library that takes minutes to build"
)]
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

struct WallClock(Clock);

impl WallClock {
    fn of(clock: &Clock) -> Arc<WallClock> {
        Arc::new(WallClock(clock.clone()))
    }
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WallClock")
    }
}

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis((self.0)())))
    }
}

/// Certificate verifier that accepts any node certificate signed by the CA with the pinned digest.
#[derive(Debug)]
struct PinnedAuthority {
    authority: [u8; 32],
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedAuthority {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let is_pinned = |der: &&CertificateDer<'_>| Sha256::digest(der)[..] == self.authority;
        let Some(authority) = intermediates.iter().find(is_pinned) else {
            return Err(CertificateError::UnknownIssuer.into());
        };
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        let certificate = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&certificate, &roots, &[], now, algorithms)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Client certificate verifier that checks an expired certificate as of the last moment at which it was valid. The issuer and the
/// client's possession of the key are checked as usual.
#[derive(Debug)]
struct AllowExpired(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for AllowExpired {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match self.0.verify_client_cert(end_entity, intermediates, now) {
            Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
                self.0.verify_client_cert(end_entity, intermediates, not_after)
            }
            verdict => verdict,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
