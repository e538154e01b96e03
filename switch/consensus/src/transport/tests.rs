//! Tests with real TLS over loopback, which check which peers are accepted and which errors rejected peers receive.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Mutex as StdMutex;
use std::sync::atomic::AtomicBool;

use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use vswitch_proto::command::{NodeInfo, Role};
use vswitch_proto::id::{ClusterId, RequestId};
use vswitch_proto::stored::{Levels, NEWEST, OLDEST, WORKING};
use vswitch_state::shared::testing::{self, Fleet};

use super::tls::Clock;
use super::wire::{
    Applicant, ClientFrame, Denied, Hello, Introduction, ServerFrame, Verdict, decode, encode,
};
use super::*;
use crate::identity::{Authority, Identity, dns_name, new_key};

const NOW_MS: u64 = 1_800_000_000_000;
const CLUSTER: ClusterId = ClusterId([7; 16]);
const LONG: Duration = Duration::from_secs(30);
const OWN: Levels = Levels::new(OLDEST, NEWEST);
const NEXT: Levels = Levels::new(NEWEST + 1, NEWEST + 2);

fn clock() -> Clock {
    Arc::new(|| NOW_MS)
}

fn authority() -> Authority {
    Authority::create(CLUSTER, NOW_MS).unwrap()
}

fn identity(authority: &Authority, node: u64) -> Identity {
    let (key, public) = new_key().unwrap();
    let issued = authority.sign(NodeId(node), &public, NOW_MS).unwrap();
    let authority = authority.certificate().to_vec();
    let (cross, trusted) = (Vec::new(), vec![authority.clone()]);
    Identity { cluster: CLUSTER, recoveries: 0, node: NodeId(node), issued, key, authority, cross, trusted }
}

/// Test handler that echoes the number in each call and records all other events.
#[derive(Default)]
pub(crate) struct Echo {
    received: StdMutex<Vec<(Sender, Message)>>,
    refused_duplicate: StdMutex<Vec<Refusal>>,
    refusals: StdMutex<Vec<Refusal>>,
    pub(crate) removed: StdMutex<Vec<NodeId>>,
    is_slow: AtomicBool,
    state: StdMutex<Arc<Shared>>,
}

impl Handler for Echo {
    fn level(&self) -> u8 {
        OLDEST
    }

    fn cluster_state(&self) -> Arc<Shared> {
        self.state.lock().unwrap().clone()
    }

    fn is_learner(&self) -> bool {
        false
    }

    fn measured(&self, _: NodeId, _: Duration) {}

    fn check_node(&self, node: NodeId) -> Result<(), Refusal> {
        if self.removed.lock().unwrap().contains(&node) { Err(Refusal::Removed(node)) } else { Ok(()) }
    }

    fn acknowledged(&self, _: NodeId) -> Option<LogPosition> {
        None
    }

    fn refused_version(&self, _: NodeId, _: &Hello) {}

    fn refused_duplicate(&self, _: NodeId, _: SocketAddr, refusal: &Refusal) {
        self.refused_duplicate.lock().unwrap().push(refusal.clone());
    }

    fn receive(&self, from: Sender, message: Message) {
        self.received.lock().unwrap().push((from, message));
    }

    async fn answer(&self, caller: Caller, request: Request) -> Response {
        if self.is_slow.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        match (caller, request) {
            (Caller::Node(_), Request::Digest { at_least }) => {
                Response::Digest { index: at_least, digest: [0; 32] }
            }
            (Caller::Joiner(_), Request::ProveJoin { .. }) => Response::Denied(Denied::Token),
            _ => Response::Done,
        }
    }

    fn refused(&self, _: NodeId, refusal: Refusal) {
        self.refusals.lock().unwrap().push(refusal);
    }

    fn unreachable(&self, _: NodeId) {}

    fn connected(&self, _: NodeId) {}

    fn not_connected(&self, _: NodeId, _: &LinkError) {}
}

struct TestNode {
    address: SocketAddr,
    echo: Arc<Echo>,
    transport: Arc<Transport<Echo>>,
    credentials: Credentials,
    _running: TransportGuard,
}

async fn host(identity: Identity) -> TestNode {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let credentials = Credentials::new(Arc::new(identity), &clock()).unwrap();
    let echo = Arc::new(Echo::default());
    static STARTS: AtomicU64 = AtomicU64::new(1);
    let starts = STARTS.fetch_add(1, Ordering::Relaxed);
    let incarnation = Incarnation { starts, nonce: rand::random(), log_at_start: LogPosition::default() };
    let (transport, running) =
        Transport::start(listener, address, credentials.clone(), incarnation, echo.clone());
    TestNode { address, echo, transport, credentials, _running: running }
}

async fn pair() -> (TestNode, TestNode) {
    let authority = authority();
    let (a, b) = (host(identity(&authority, 1)).await, host(identity(&authority, 2)).await);
    a.transport.set_addresses(HashMap::from([(NodeId(2), b.address)]));
    (a, b)
}

fn heartbeat(to: u64) -> Message {
    let body = Body::Heartbeat { commit: 3, context: Vec::new() };
    Message { from: NodeId(1), to: NodeId(to), term: 1, body }
}

fn digest(at_least: u64) -> Request {
    Request::Digest { at_least }
}

async fn eventually(what: &str, mut is_met: impl FnMut() -> bool) {
    let deadline = Instant::now() + LONG;
    while !is_met() {
        assert!(Instant::now() < deadline, "{what} did not happen");
        sleep(Duration::from_millis(10)).await;
    }
}

/// Opens a TLS connection with the given client configuration, without sending an introduction.
async fn tls(to: &TestNode, config: Arc<rustls::ClientConfig>) -> std::io::Result<TlsStream<TcpStream>> {
    let tcp = TcpStream::connect(to.address).await?;
    let node = to.credentials.identity.node;
    let name = ServerName::try_from(dns_name(CLUSTER, node)).unwrap();
    TlsConnector::from(config).connect(name, tcp).await
}

fn introduction() -> Introduction {
    introduction_to(CLUSTER)
}

fn introduction_to(cluster: ClusterId) -> Introduction {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 9));
    let incarnation = Incarnation { starts: 1, nonce: [2; 16], log_at_start: LogPosition::default() };
    Introduction::Node(Box::new(NodeIntroduction {
        cluster,
        recoveries: 0,
        level: OLDEST,
        address,
        incarnation,
        proof: Vec::new(),
    }))
}

fn applicant() -> Applicant {
    Applicant {
        request: RequestId([1; 16]),
        role: Role::Voter,
        public_key: [3; 32],
        info: vswitch_state::shared::testing::info(9),
    }
}

#[tokio::test]
async fn messages_and_calls_arrive() {
    let (a, b) = pair().await;
    a.transport.send(heartbeat(2));
    let answers = (0..50).map(|at| a.transport.call(NodeId(2), digest(at), LONG));
    for (at, answer) in answers.enumerate() {
        assert_eq!(answer.await, Ok(Response::Digest { index: at as u64, digest: [0; 32] }));
    }
    eventually("the message", || *b.echo.received.lock().unwrap() == [(NodeId(1).into(), heartbeat(2))])
        .await;
    // The peer learned the first node's listen address and can open its own connection to it.
    assert!(b.transport.call(NodeId(1), digest(1), LONG).await.is_ok());
}

#[tokio::test]
async fn large_snapshot_does_not_delay_heartbeats() {
    let (a, b) = pair().await;
    let machine = vec![5; 12 << 20];
    let members = vswitch_proto::peer::Members { voters: vec![NodeId(1)], ..Default::default() };
    let snapshot = vswitch_proto::peer::Snapshot { index: 9, term: 1, members, machine };
    let large = Message { body: Body::Snapshot(snapshot), ..heartbeat(2) };
    a.transport.send(large.clone());
    a.transport.send(heartbeat(2));
    eventually("both messages", || b.echo.received.lock().unwrap().len() == 2).await;
    let received = b.echo.received.lock().unwrap();
    assert_eq!(received.iter().filter(|(_, message)| *message == large).count(), 1);
}

#[tokio::test]
async fn rotated_authority_is_trusted_by_nodes_with_the_former_one() {
    let (former, next) = (authority(), authority());
    let cross = former.certify(&next, NOW_MS).unwrap();
    let trusted = vec![next.certificate().to_vec(), former.certificate().to_vec()];
    let moved_on = Identity { cross, trusted, ..identity(&next, 1) };
    let a = host(moved_on.clone()).await;
    let behind = host(identity(&former, 2)).await;
    a.transport.set_addresses(HashMap::from([(NodeId(2), behind.address)]));
    behind.transport.set_addresses(HashMap::from([(NodeId(1), a.address)]));

    let mut fleet = Fleet::new(1);
    let certificate = Some(behind.credentials.identity.issued.digest());
    fleet.add(NodeInfo { certificate, ..testing::info(2) }, Role::Learner).unwrap();
    *a.echo.state.lock().unwrap() = Arc::new(fleet.shared);
    assert!(a.transport.call(NodeId(2), digest(1), LONG).await.is_ok());
    assert!(behind.transport.call(NodeId(1), digest(1), LONG).await.is_ok());

    // Dropping the previous CA also closes existing connections.
    let alone = Identity { trusted: vec![next.certificate().to_vec()], ..moved_on };
    a.transport.set_credentials(Credentials::new(Arc::new(alone), &clock()).unwrap());
    a.transport.reconnect();
    let deadline = Instant::now() + LONG;
    while behind.transport.call(NodeId(1), digest(1), LONG).await.is_ok() {
        assert!(Instant::now() < deadline);
    }
    while !behind.echo.refusals.lock().unwrap().contains(&Refusal::Distrusted) {
        assert!(behind.transport.call(NodeId(1), digest(1), LONG).await.is_err());
        assert!(Instant::now() < deadline, "it is not told why");
    }
    let error = a.transport.call(NodeId(2), digest(1), LONG).await.unwrap_err();
    assert!(error.to_string().contains("no certificate from this cluster"), "{error}");
    assert!(a.echo.refusals.lock().unwrap().is_empty());
}

#[tokio::test]
async fn node_of_another_authority_is_refused_on_both_sides() {
    let a = host(identity(&authority(), 1)).await;
    let foreign = host(identity(&authority(), 2)).await;
    a.transport.set_addresses(HashMap::from([(NodeId(2), foreign.address)]));
    let error = a.transport.call(NodeId(2), digest(1), LONG).await.unwrap_err();
    assert!(error.to_string().contains("no certificate from this cluster"), "{error}");

    // A client that skips verification of the server's certificate is still rejected.
    let mut config = rustls::ClientConfig::clone(&foreign.credentials.client);
    config.dangerous().set_certificate_verifier(trusting(&a));
    let mut stream = tls(&a, Arc::new(config)).await.unwrap();
    let mut byte = [0];
    let outcome = stream.read(&mut byte).await;
    assert!(outcome.is_err(), "{outcome:?}");
    eventually("the refusal", || a.transport.counters().refused.load(Ordering::Relaxed) == 1).await;
    assert_eq!(a.transport.counters().received.load(Ordering::Relaxed), 0);
}

/// Returns a verifier that accepts the host's certificate.
fn trusting(host: &TestNode) -> Arc<dyn rustls::client::danger::ServerCertVerifier> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(host.credentials.identity.authority.clone().into()).unwrap();
    let provider = tls::provider();
    rustls::client::WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build().unwrap()
}

#[tokio::test]
async fn certificate_of_another_node_is_refused() {
    let authority = authority();
    let (a, b) = (host(identity(&authority, 1)).await, host(identity(&authority, 2)).await);
    // Node 3 is configured with the address of node 2.
    a.transport.set_addresses(HashMap::from([(NodeId(3), b.address)]));
    let error = a.transport.call(NodeId(3), digest(1), LONG).await.unwrap_err();
    assert!(error.to_string().contains("no certificate from this cluster"), "{error}");
}

#[tokio::test]
async fn host_without_a_certificate_may_only_join() {
    let authority = authority();
    let a = host(identity(&authority, 1)).await;
    let config = Arc::new(tls::joiner(authority.digest(), &clock()).unwrap());

    let mut stream = tls(&a, config.clone()).await.unwrap();
    let verdict = introduce(&mut stream, OWN, &introduction()).await.unwrap();
    assert_eq!(verdict, Verdict::Refused(Refusal::NoCertificate));

    let mut stream = tls(&a, config.clone()).await.unwrap();
    let verdict = introduce(&mut stream, OWN, &Introduction::Joiner).await.unwrap();
    assert_eq!(verdict, Verdict::Welcome);
    let call = encode(&ClientFrame::Call { id: 4, request: digest(0) });
    frame::write(&mut stream, &call).await.unwrap();
    let answer = frame::read(&mut stream, 4096, LONG).await.unwrap();
    let denied = Response::Denied(Denied::NoCertificate);
    assert_eq!(decode(&answer), Some(ServerFrame::Answer { id: 4, response: denied }));

    let mut stream = tls(&a, config).await.unwrap();
    introduce(&mut stream, OWN, &Introduction::Joiner).await.unwrap();
    frame::write(&mut stream, &encode(&ClientFrame::Group(heartbeat(1).encode()))).await.unwrap();
    assert!(frame::read(&mut stream, 4096, LONG).await.is_err());
    assert!(a.echo.received.lock().unwrap().is_empty());

    let answer = join(a.address, &authority.token(Role::Voter, 0), applicant(), &clock()).await;
    assert_eq!(answer.unwrap(), Response::Denied(Denied::Token));
}

#[tokio::test]
async fn joiner_refuses_another_cluster_than_that_of_its_token() {
    let (ours, others) = (authority(), authority());
    let token = ours.token(Role::Voter, 0);
    let a = host(identity(&others, 1)).await;
    let error = join(a.address, &token, applicant(), &clock()).await.unwrap_err();
    assert!(matches!(error, LinkError::Foreign(_)), "{error}");
    // The certificate claims to belong to the cluster, but the cluster's CA did not sign it.
    let mut forged = identity(&others, 1);
    forged.authority = ours.certificate().to_vec();
    let b = host(forged).await;
    let error = join(b.address, &token, applicant(), &clock()).await.unwrap_err();
    assert!(matches!(error, LinkError::Foreign(_)), "{error}");
}

async fn introduce(
    stream: &mut TlsStream<TcpStream>,
    levels: Levels,
    introduction: &Introduction,
) -> Option<Verdict> {
    let hello = Hello { levels, version: "9.9.9".into() };
    frame::write(stream, &hello.encode()).await.unwrap();
    frame::write(stream, &encode(introduction)).await.unwrap();
    frame::flush(stream).await.unwrap();
    let theirs = frame::read(stream, 256, LONG).await.unwrap();
    assert_eq!(Hello::decode(&theirs), Some(Hello::own()));
    decode(&frame::read(stream, 256, LONG).await.ok()?)
}

#[tokio::test]
async fn refusal_of_another_version_names_both() {
    let authority = authority();
    let a = host(identity(&authority, 1)).await;
    let config = Credentials::new(Arc::new(identity(&authority, 2)), &clock()).unwrap().client;
    let mut stream = tls(&a, config).await.unwrap();
    assert_eq!(introduce(&mut stream, NEXT, &introduction()).await, None);
    eventually("the refusal", || a.transport.counters().refused.load(Ordering::Relaxed) == 1).await;

    // Test the opposite direction, in which the server runs another version.
    let newer = Credentials::new(Arc::new(identity(&authority, 3)), &clock()).unwrap();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    a.transport.set_addresses(HashMap::from([(NodeId(3), listener.local_addr().unwrap())]));
    let server = tokio::spawn(async move {
        let (tcp, _) = listener.accept().await.unwrap();
        let mut stream = tokio_rustls::TlsAcceptor::from(newer.server).accept(tcp).await.unwrap();
        let hello = Hello { levels: NEXT, version: "9.9.9".into() };
        frame::write(&mut stream, &hello.encode()).await.unwrap();
        frame::flush(&mut stream).await.unwrap();
        // Wait until the peer has read the hello and closed the connection.
        while stream.read(&mut [0; 256]).await.is_ok_and(|count| count > 0) {}
    });
    let error = a.transport.call(NodeId(3), digest(1), LONG).await.unwrap_err().to_string();
    let levels = format!("levels {} to {}", NEXT.oldest, NEXT.newest);
    for part in ["9.9.9", &levels, env!("CARGO_PKG_VERSION"), &format!("level {WORKING}")] {
        assert!(error.contains(part), "{error}");
    }
    server.await.unwrap();
}

#[tokio::test]
async fn node_from_another_cluster_or_before_a_recovery_is_refused() {
    let authority = authority();
    let a = host(identity(&authority, 1)).await;
    let mut recovered = identity(&authority, 2);
    recovered.recoveries = 1;
    let recovered = host(recovered).await;
    recovered.transport.set_addresses(HashMap::from([(NodeId(1), a.address)]));
    let error = recovered.transport.call(NodeId(1), digest(1), LONG).await.unwrap_err();
    assert!(error.to_string().contains("recovered without this node"), "{error}");
    assert_eq!(*recovered.echo.refusals.lock().unwrap(), [Refusal::Superseded]);

    let config = Credentials::new(Arc::new(identity(&authority, 3)), &clock()).unwrap().client;
    let mut stream = tls(&a, config).await.unwrap();
    let theirs = ClusterId([9; 16]);
    let verdict = introduce(&mut stream, OWN, &introduction_to(theirs)).await;
    assert_eq!(verdict, Some(Verdict::Refused(Refusal::OtherCluster { ours: CLUSTER, theirs })));
}

#[tokio::test]
async fn removed_node_learns_the_reason() {
    let (a, b) = pair().await;
    assert!(a.transport.call(NodeId(2), digest(1), LONG).await.is_ok());
    b.echo.removed.lock().unwrap().push(NodeId(1));
    // The node is rejected on its existing connection and on new connections.
    eventually("the refusal", || !a.echo.refusals.lock().unwrap().is_empty()).await;
    let error = a.transport.call(NodeId(2), digest(1), LONG).await.unwrap_err();
    assert!(error.to_string().contains("was removed"), "{error}");
    assert!(a.echo.refusals.lock().unwrap().iter().all(|refusal| *refusal == Refusal::Removed(NodeId(1))));
}

#[tokio::test]
async fn invalid_or_oversized_frame_ends_the_connection() {
    let authority = authority();
    let a = host(identity(&authority, 1)).await;
    // Send data that is not TLS.
    let mut tcp = TcpStream::connect(a.address).await.unwrap();
    tcp.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    assert!(tcp.read_to_end(&mut Vec::new()).await.is_ok_and(|count| count < 64));

    let config = Credentials::new(Arc::new(identity(&authority, 2)), &clock()).unwrap().client;
    for garbage in [&[0, 0, 0, 3, 9, 9, 9][..], &[0x7f, 0xff, 0xff, 0xff], &[0x80, 0, 0, 0]] {
        let mut stream = tls(&a, config.clone()).await.unwrap();
        // Send garbage in place of a hello, and after an introduction.
        stream.write_all(garbage).await.unwrap();
        stream.flush().await.unwrap();
        assert!(frame::read(&mut stream, 4096, LONG).await.is_err());

        let mut stream = tls(&a, config.clone()).await.unwrap();
        introduce(&mut stream, OWN, &introduction()).await.unwrap();
        stream.write_all(garbage).await.unwrap();
        stream.flush().await.unwrap();
        while let Ok(up) = frame::read(&mut stream, 4096, LONG).await {
            assert_eq!(decode(&up), Some(ServerFrame::Alive));
        }
    }
    // Send an invalid Raft message.
    let mut stream = tls(&a, config).await.unwrap();
    introduce(&mut stream, OWN, &introduction()).await.unwrap();
    frame::write(&mut stream, &encode(&ClientFrame::Group(vec![9, 9, 9]))).await.unwrap();
    frame::flush(&mut stream).await.unwrap();
    while frame::read(&mut stream, 4096, LONG).await.is_ok() {}
    assert!(a.transport.counters().malformed.load(Ordering::Relaxed) >= 3);
    assert!(a.echo.received.lock().unwrap().is_empty());
}

#[tokio::test]
async fn slow_strangers_do_not_block_nodes() {
    let (a, b) = pair().await;
    let mut strangers = Vec::new();
    for _ in 0..HANDSHAKES_PER_HOST_MAX {
        let mut tcp = TcpStream::connect(b.address).await.unwrap();
        tcp.write_all(&[22]).await.unwrap();
        strangers.push(tcp);
    }
    let full = || b.transport.counters().refused.load(Ordering::Relaxed);
    // No further connection from this address is accepted in the meantime.
    let deadline = Instant::now() + LONG;
    while full() == 0 {
        assert!(Instant::now() < deadline);
        let mut tcp = TcpStream::connect(b.address).await.unwrap();
        _ = tokio::time::timeout(Duration::from_millis(200), tcp.read(&mut [0])).await;
        // The earliest connections may already have been closed.
        strangers.push(tcp);
    }
    // These peers send only one byte, so they are disconnected.
    for mut tcp in strangers {
        assert!(matches!(tcp.read(&mut [0]).await, Ok(0) | Err(_)));
    }
    let deadline = Instant::now() + LONG;
    while a.transport.call(NodeId(2), digest(1), Duration::from_secs(2)).await.is_err() {
        assert!(Instant::now() < deadline);
    }
}

#[tokio::test]
async fn undeliverable_message_is_dropped_and_counted() {
    let (a, b) = pair().await;
    let address = b.address;
    drop(b);
    let error = a.transport.call(NodeId(2), digest(1), LONG).await.unwrap_err();
    assert!(error.to_string().contains(&address.to_string()), "{error}");
    assert_eq!(a.transport.call(NodeId(9), digest(1), LONG).await, Err(CallError::Unknown(NodeId(9))));
    for _ in 0..2 * QUEUE_MAX {
        a.transport.send(heartbeat(2));
    }
    assert!(a.transport.counters().dropped.load(Ordering::Relaxed) as usize >= QUEUE_MAX - 1);
}

#[tokio::test]
async fn old_client_is_refused_although_it_supports_the_level_of_the_cluster() {
    let authority = authority();
    let a = host(identity(&authority, 1)).await;
    let config = Credentials::new(Arc::new(identity(&authority, 2)), &clock()).unwrap().client;
    let mut stream = tls(&a, config).await.unwrap();
    let verdict = introduce(&mut stream, Levels::new(OLDEST, WORKING - 1), &introduction()).await;
    assert!(matches!(verdict, Some(Verdict::Refused(Refusal::Level { level: WORKING, .. }))), "{verdict:?}");
}

#[tokio::test]
async fn unanswered_call_times_out() {
    let (a, b) = pair().await;
    assert!(a.transport.call(NodeId(2), digest(1), LONG).await.is_ok());
    b.echo.is_slow.store(true, Ordering::Relaxed);
    let timeout = Duration::from_millis(200);
    let outcome = a.transport.call(NodeId(2), digest(1), timeout).await;
    assert_eq!(outcome, Err(CallError::TimedOut(NodeId(2))));
}

#[tokio::test]
async fn expired_certificate_is_refused() {
    let authority = authority();
    let (a, b) = (host(identity(&authority, 1)).await, host(identity(&authority, 2)).await);
    let later: Clock = Arc::new(|| NOW_MS + 91 * 24 * 60 * 60 * 1000);
    a.transport.set_addresses(HashMap::from([(NodeId(2), b.address)]));
    a.transport.set_credentials(Credentials::new(a.credentials.identity.clone(), &later).unwrap());
    let error = a.transport.call(NodeId(2), digest(1), LONG).await.unwrap_err();
    assert!(error.to_string().contains("clocks"), "{error}");
}
