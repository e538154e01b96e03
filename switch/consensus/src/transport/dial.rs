//! Establishment of outgoing connections: TCP, TLS, and the exchange of `Hello`, `Introduction` and `Verdict`.
#![forbid(unsafe_code)]

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use rustls::Error::{AlertReceived, InvalidCertificate};
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError, ClientConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use vswitch_proto::id::NodeId;
use vswitch_proto::stored::{Levels, WORKING};

use super::frame::{self, FrameError};
use super::socket::Socket;
use super::tls::{Clock, Credentials, CredentialsError, RENEWAL, channel, joiner};
use super::wire::{
    Applicant, ClientFrame, FRAME_BYTES_MAX, HELLO_BYTES_MAX, Hello, Introduction, JOIN_BYTES_MAX, Refusal,
    Request, Response, ServerFrame, Verdict, decode, encode,
};
use super::{HANDSHAKE_TIMEOUT, SILENCE_TIMEOUT, socket};
use crate::identity::{dns_name, node_of};
use crate::incarnations::Incarnation;
use crate::join_proof::Side;
use crate::token::Token;

/// Timeout for the response to a join request, which may have to wait for an election.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Reason why a connection to another node could not be established.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error("cannot connect to {address}: {source}: check the address and that vswitchd is listening on it")]
    Connect { address: SocketAddr, source: std::io::Error },
    #[error("{0} does not answer: check the address and the firewall")]
    Silent(SocketAddr),
    #[error(
        "the peer at {0} has no certificate from this cluster: check the address and that the join token is current"
    )]
    Foreign(SocketAddr),
    #[error(
        "{address} rejected this node's certificate: {source}: check both clocks and that both nodes are in the same cluster"
    )]
    NotAccepted { address: SocketAddr, source: std::io::Error },
    #[error(
        "the certificate of the peer at {address} is {when} according to this host's clock: correct the clocks of both hosts"
    )]
    OutOfTime { address: SocketAddr, when: OutOfTime },
    #[error(
        "this node's certificate is expired or not valid yet according to the clock of the host at {0}: correct the clocks \
         of both hosts"
    )]
    FoundOutOfTime(SocketAddr),
    /// The peer has a valid certificate, but does not trust the CA that issued this node's certificate.
    #[error("{0} no longer trusts the certificate authority that issued this node's certificate")]
    Distrusted(SocketAddr),
    #[error(
        "TLS handshake with {address} failed: {source}: check the clocks of both hosts and that vswitchd is listening on \
         that address"
    )]
    Tls { address: SocketAddr, source: std::io::Error },
    #[error("the program listening at {0} is not vswitchd: check the address")]
    NotVswitch(SocketAddr),
    #[error(
        "{address} runs {theirs}, but this node runs {ours}{}: upgrade the older node",
        .level.map_or_else(String::new, |level| format!(", in a cluster at protocol level {level}"))
    )]
    Version { address: SocketAddr, ours: Hello, theirs: Hello, level: Option<u8> },
    #[error(
        "the peer at {0} did not prove that it knows the join token, so it cannot admit nodes: inspect that host, and join \
         through a voter instead"
    )]
    Unproved(SocketAddr),
    #[error("{address} rejected this node: {refusal}")]
    Refused { address: SocketAddr, refusal: Refusal },
    #[error("rejected the peer at {address}: {refusal}")]
    Duplicate { address: SocketAddr, refusal: Refusal },
    #[error("the connection with {address} failed: {source}")]
    Broken { address: SocketAddr, source: FrameError },
    #[error("{0} sent a malformed message: run the same version on both nodes")]
    Malformed(SocketAddr),
    #[error("it is behind NAT and has not connected: check that it is running, and its internet connection")]
    BehindNat,
    #[error("both nodes are behind NAT, and this node reaches no other node that could relay")]
    NoRelay,
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
}

/// Indicates whether a certificate is expired or not yet valid. If they are known, each variant holds two times in seconds since
/// the Unix epoch: the current time, and the start (`NotYet`) or end (`Expired`) of the validity period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutOfTime {
    NotYet(Option<(u64, u64)>),
    Expired(Option<(u64, u64)>),
}

impl fmt::Display for OutOfTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, times, bound) = match self {
            OutOfTime::NotYet(times) => ("not valid yet", times, "from"),
            OutOfTime::Expired(times) => ("expired", times, "until"),
        };
        f.write_str(what)?;
        match times {
            Some((now, at)) => write!(f, " (current time {}, valid {bound} {})", utc(*now), utc(*at)),
            None => Ok(()),
        }
    }
}

pub(in super::super) fn utc(seconds: u64) -> impl fmt::Display {
    // Times after the year 9999 cannot be formatted.
    let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
    format!("{:.0}", Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX))
}

pub(super) struct Link {
    pub(super) stream: TlsStream<Socket>,
    pub(super) levels: Levels,
    pub(super) incarnation: Incarnation,
    pub(super) address: SocketAddr,
    /// Whether a relay replaces a direct connection that has failed.
    pub(super) is_relayed: bool,
}

pub(super) async fn connect_to_node(
    address: SocketAddr,
    node: NodeId,
    credentials: &Credentials,
    introduction: Introduction,
) -> Result<Link, LinkError> {
    connect_through(None, address, node, credentials, introduction).await
}

/// Connects to a node through `socket`, or else through a new TCP connection to `address`.
pub(super) async fn connect_through(
    socket: Option<Socket>,
    address: SocketAddr,
    node: NodeId,
    credentials: &Credentials,
    introduction: Introduction,
) -> Result<Link, LinkError> {
    let name = server_name(credentials, node);
    let config = credentials.client.clone();
    let (stream, peer) = connect(socket, address, name, config, Some(credentials), &introduction).await?;
    let incarnation = peer.incarnation.ok_or(LinkError::Malformed(address))?;
    Ok(Link { stream, levels: peer.levels, incarnation, address, is_relayed: false })
}

fn server_name(credentials: &Credentials, node: NodeId) -> ServerName<'static> {
    ServerName::try_from(dns_name(credentials.identity.cluster, node))
        .expect("made of letters, digits and dots")
}

/// Sends one request to the node at `address` on a renewal connection; see [`tls`](super::tls).
pub(super) async fn call_for_renewal(
    address: SocketAddr,
    node: NodeId,
    credentials: &Credentials,
    introduction: &Introduction,
    request: Request,
) -> Result<Response, LinkError> {
    let mut config = ClientConfig::clone(&credentials.client);
    config.alpn_protocols = vec![RENEWAL.to_vec()];
    let name = server_name(credentials, node);
    let (mut stream, _) =
        connect(None, address, name, Arc::new(config), Some(credentials), introduction).await?;
    call_once(&mut stream, address, request).await
}

/// Sends the only request of a connection, and returns the response.
pub(super) async fn call_once(
    stream: &mut TlsStream<Socket>,
    address: SocketAddr,
    request: Request,
) -> Result<Response, LinkError> {
    let broken = |source| LinkError::Broken { address, source };
    frame::write(stream, &encode(&ClientFrame::Call { id: 0, request })).await.map_err(broken)?;
    frame::flush(stream).await.map_err(broken)?;
    let mut answer = decode(&frame::read(stream, FRAME_BYTES_MAX, JOIN_TIMEOUT).await.map_err(broken)?);
    let deadline = Instant::now() + JOIN_TIMEOUT;
    while matches!(answer, Some(ServerFrame::Alive)) && Instant::now() < deadline {
        answer = decode(&frame::read(stream, FRAME_BYTES_MAX, JOIN_TIMEOUT).await.map_err(broken)?);
    }
    match answer {
        Some(ServerFrame::Answer { id: 0, response }) => Ok(response),
        Some(ServerFrame::Refused(refusal)) => Err(LinkError::Refused { address, refusal }),
        _ => Err(LinkError::Malformed(address)),
    }
}

struct PeerInfo {
    levels: Levels,
    /// Incarnation of the peer, which identifies its current run. The peer does not send it to joining hosts.
    incarnation: Option<Incarnation>,
}

/// Sends a join request to the node at `address`, after verifying that the node belongs to the token's cluster. The node does not
/// learn the token's secret. A [`Response::Joined`] result is verified to come from a voter, which is first in its list of nodes.
pub async fn join(
    address: SocketAddr,
    token: &Token,
    applicant: Applicant,
    clock: &Clock,
) -> Result<Response, LinkError> {
    let config = Arc::new(joiner(token.authority, clock)?);
    let name = ServerName::try_from("vswitch.internal").expect("made of letters and a dot");
    let (mut stream, _) = connect(None, address, name, config, None, &Introduction::Joiner).await?;

    let channel = channel(stream.get_ref().1)
        .map_err(|error| LinkError::Tls { address, source: std::io::Error::other(error) })?;
    let proof = token.secret.prove(Side::Joiner, &channel, &applicant);
    let request = Request::ProveJoin { applicant: Box::new(applicant), proof };

    match call_once(&mut stream, address, request).await? {
        Response::Admitted { mut joined, proof }
            if token.secret.is_proved(Side::Cluster, &proof, &channel, &*joined) =>
        {
            let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
            let leader = certificate.and_then(|der| node_of(der, joined.cluster));
            joined.nodes.sort_by_key(|(node, _)| Some(*node) != leader);
            Ok(Response::Joined(joined))
        }
        Response::Admitted { .. } | Response::Joined(_) => Err(LinkError::Unproved(address)),
        response => Ok(response),
    }
}

/// Opens a connection. A joining host has no `credentials`, and its `config` trusts only one CA.
async fn connect(
    socket: Option<Socket>,
    address: SocketAddr,
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
    credentials: Option<&Credentials>,
    introduction: &Introduction,
) -> Result<(TlsStream<Socket>, PeerInfo), LinkError> {
    let begun = Instant::now();
    let socket = match socket {
        Some(socket) => socket,
        None => match timeout(HANDSHAKE_TIMEOUT, socket::connect(address)).await {
            Ok(connected) => Box::new(connected.map_err(|source| LinkError::Connect { address, source })?),
            Err(_) => return Err(LinkError::Silent(address)),
        },
    };

    // Connecting took one round trip, and the rest takes two.
    let limit = HANDSHAKE_TIMEOUT + 2 * begun.elapsed();
    let connecting = async {
        let stream = TlsConnector::from(config).connect(name, socket).await;
        let mut stream = stream.map_err(|source| tls_failure(address, source))?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        if credentials.is_some_and(|credentials| !credentials.accepts(chain)) {
            return Err(LinkError::Foreign(address));
        }

        let peer = introduce(&mut stream, address, introduction).await?;
        Ok((stream, peer))
    };
    timeout(limit, connecting).await.unwrap_or(Err(LinkError::Silent(address)))
}

async fn introduce<T: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut T,
    address: SocketAddr,
    introduction: &Introduction,
) -> Result<PeerInfo, LinkError> {
    // In TLS 1.3, the peer's alert about the client certificate arrives with the first read.
    let broken = |source| match source {
        FrameError::Io(source) => match rustls_error(&source) {
            Some(AlertReceived(AlertDescription::UnknownCA)) => LinkError::Distrusted(address),
            // The peer also sends this alert for a certificate that is not valid yet.
            Some(AlertReceived(AlertDescription::CertificateExpired)) => LinkError::FoundOutOfTime(address),
            Some(AlertReceived(_)) => LinkError::NotAccepted { address, source },
            _ => LinkError::Broken { address, source: source.into() },
        },
        source => LinkError::Broken { address, source },
    };

    let ours = Hello::own();
    frame::write(stream, &ours.encode()).await.map_err(broken)?;
    frame::write(stream, &encode(introduction)).await.map_err(broken)?;
    frame::flush(stream).await.map_err(broken)?;
    let theirs = frame::read(stream, HELLO_BYTES_MAX, SILENCE_TIMEOUT).await.map_err(broken)?;
    let theirs = Hello::decode(&theirs).ok_or(LinkError::NotVswitch(address))?;

    let level = match introduction {
        Introduction::Node(card) | Introduction::Standby(card) | Introduction::Relay { from: card, .. } => {
            Some(card.level)
        }
        Introduction::Joiner | Introduction::Probe => None,
    };
    if !theirs.levels.include(level.unwrap_or(WORKING)) || !theirs.levels.overlap(ours.levels) {
        return Err(LinkError::Version { address, ours, theirs, level });
    }

    let peer = |incarnation| PeerInfo { levels: theirs.levels, incarnation };
    let verdict = frame::read(stream, JOIN_BYTES_MAX, SILENCE_TIMEOUT).await.map_err(broken)?;
    match decode(&verdict) {
        Some(Verdict::Welcome) => Ok(peer(None)),
        Some(Verdict::WelcomeBy(incarnation)) => Ok(peer(Some(incarnation))),
        Some(Verdict::Refused(refusal)) => Err(LinkError::Refused { address, refusal }),
        None => Err(LinkError::Malformed(address)),
    }
}

fn tls_failure(address: SocketAddr, source: std::io::Error) -> LinkError {
    let Some(InvalidCertificate(error)) = rustls_error(&source) else {
        return LinkError::Tls { address, source };
    };

    let when = match error {
        CertificateError::UnknownIssuer
        | CertificateError::BadSignature
        | CertificateError::NotValidForName
        | CertificateError::NotValidForNameContext { .. } => return LinkError::Foreign(address),
        CertificateError::Expired => OutOfTime::Expired(None),
        CertificateError::ExpiredContext { time, not_after } => {
            OutOfTime::Expired(Some((time.as_secs(), not_after.as_secs())))
        }
        CertificateError::NotValidYet => OutOfTime::NotYet(None),
        CertificateError::NotValidYetContext { time, not_before } => {
            OutOfTime::NotYet(Some((time.as_secs(), not_before.as_secs())))
        }
        _ => return LinkError::Tls { address, source },
    };
    LinkError::OutOfTime { address, when }
}

fn rustls_error(error: &std::io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}
