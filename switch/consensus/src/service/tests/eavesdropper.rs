//! Tests that a learner cannot use the requests of joining hosts to join in another role.

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use vswitch_proto::stored::{Levels, NEWEST, OLDEST, WORKING};

use super::*;
use crate::identity::{Identity, PublicKey, new_key, node_of};
use crate::join_proof::{Channel, Side};
use crate::transport::frame;
use crate::transport::tls::{self, Credentials};
use crate::transport::wire::{
    Applicant, ClientFrame, Hello, Introduction, Joined, Response, ServerFrame, Verdict, decode, encode,
};

/// Host that uses a learner's data directory to respond to joining hosts.
struct Eavesdropper {
    credentials: Credentials,
    listener: TcpListener,
    address: SocketAddr,
}

/// Request received from a joining host, with its connection.
struct ReceivedJoin {
    request: Option<Request>,
    bytes: Vec<u8>,
    stream: tokio_rustls::server::TlsStream<TcpStream>,
}

impl Eavesdropper {
    async fn with_directory_of(host: &Host) -> Eavesdropper {
        let identity = Identity::load(&host.config.dir).unwrap().unwrap();
        let credentials = Credentials::new(Arc::new(identity), &host.config.clock).unwrap();
        let address = address();
        let listener = TcpListener::bind(address).await.unwrap();
        Eavesdropper { credentials, listener, address }
    }

    /// Accepts the next joining host while claiming to support `levels`, and reads its request.
    async fn listen(&self, levels: Levels) -> ReceivedJoin {
        let (tcp, _) = self.listener.accept().await.unwrap();
        let mut stream = TlsAcceptor::from(self.credentials.server.clone()).accept(tcp).await.unwrap();
        let mut bytes = frame::read(&mut stream, 4096, LONG).await.unwrap();
        say(&mut stream, &Hello { levels, ..Hello::own() }.encode()).await;
        bytes.extend(frame::read(&mut stream, 4096, LONG).await.unwrap());
        // The host may have closed the connection already.
        _ = frame::write(&mut stream, &encode(&Verdict::Welcome)).await;
        _ = frame::flush(&mut stream).await;
        let call = frame::read(&mut stream, 4096, LONG).await.unwrap_or_default();
        let request = match decode(&call) {
            Some(ClientFrame::Call { request, .. }) => Some(request),
            _ => None,
        };
        bytes.extend(call);
        ReceivedJoin { request, bytes, stream }
    }
}

impl ReceivedJoin {
    async fn answer(mut self, response: Response) {
        say(&mut self.stream, &encode(&ServerFrame::Answer { id: 0, response })).await;
    }
}

async fn say(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), bytes: &[u8]) {
    frame::write(stream, bytes).await.unwrap();
    frame::flush(stream).await.unwrap();
}

/// Sends a raw request to a node, acting as a host without a certificate.
async fn ask(host: &Host, token: &Token, request: impl FnOnce(&Channel) -> Request) -> Response {
    let config = Arc::new(tls::joiner(token.authority, &host.config.clock).unwrap());
    let tcp = TcpStream::connect(host.address()).await.unwrap();
    let name = "vswitch.internal".try_into().unwrap();
    let mut stream = TlsConnector::from(config).connect(name, tcp).await.unwrap();
    say(&mut stream, &Hello::own().encode()).await;
    say(&mut stream, &encode(&Introduction::Joiner)).await;
    _ = frame::read(&mut stream, 4096, LONG).await.unwrap();
    let verdict = frame::read(&mut stream, 4096, LONG).await.unwrap();
    assert_eq!(decode(&verdict), Some(Verdict::Welcome));
    let request = request(&tls::channel(stream.get_ref().1).unwrap());
    say(&mut stream, &encode(&ClientFrame::Call { id: 0, request })).await;
    match decode(&frame::read(&mut stream, 1 << 20, LONG).await.unwrap()) {
        Some(ServerFrame::Answer { response, .. }) => response,
        other => panic!("{other:?}"),
    }
}

fn token_of(token: &ClusterToken) -> (Token, Vec<u8>) {
    let text = &token.token.0;
    let secret = text.rsplit('-').next().unwrap();
    let bytes = (0..secret.len()).step_by(2).map(|at| u8::from_str_radix(&secret[at..at + 2], 16).unwrap());
    (text.parse().unwrap(), bytes.collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_that_answers_a_joining_voter_does_not_become_one() {
    let hosts = cluster(1).await;
    let voters = hosts[0].token(Role::Voter).await.unwrap();
    let learners = hosts[0].token(Role::Learner).await.unwrap();
    let mut learner = Host::new("learner").await;
    learner.join(&join(&hosts[0], &learners.token), None).await.unwrap();
    learner.stop().await;
    let trap = Eavesdropper::with_directory_of(&learner).await;
    let ((voters_token, secret), (learners_token, _)) = (token_of(&voters), token_of(&learners));

    let fresh = Host::new("fresh").await;
    let request = ClusterJoin {
        addresses: vec![trap.address],
        names: Vec::new(),
        token: voters.token.clone(),
        discard: false,
        allow_unencrypted: false,
        advertise_addr: None,
    };
    let (_, own_key) = new_key().unwrap();
    let attack = async {
        let told = trap.listen(Levels::own()).await;
        assert!(!told.bytes.windows(secret.len()).any(|window| window == secret));
        let Some(Request::ProveJoin { applicant, proof }) = told.request.clone() else {
            panic!("{:?}", told.request)
        };
        // Relay the request immediately, both unmodified and with the learner's own key.
        for public_key in [applicant.public_key, own_key] {
            let applicant = Box::new(Applicant { public_key, ..Applicant::clone(&applicant) });
            let answer = ask(&hosts[0], &voters_token, |_| Request::ProveJoin { applicant, proof }).await;
            assert_eq!(answer, Response::Denied(Denied::Token));
        }
        let leader = Some((NodeId(1), hosts[0].address()));
        told.answer(Response::NotLeader { leader }).await;
        applicant
    };
    let (joined, applicant) = tokio::join!(fresh.join(&request, None), attack);
    let node = joined.unwrap().node;

    // The learner knows the learner token and the ID of the request that added the other node.
    let named = |name: &str, public_key: PublicKey| {
        let address = address();
        let info =
            NodeInfo { name: name.parse().unwrap(), address, vtep: address.ip(), ..applicant.info.clone() };
        Applicant { public_key, role: Role::Learner, info, ..Applicant::clone(&applicant) }
    };
    for (name, request) in [("ghost", applicant.request), ("shade", applicant.proposal())] {
        let proved = Applicant { request, ..named(name, own_key) };
        let answer = ask(&hosts[0], &learners_token, |channel| {
            let proof = learners_token.secret.prove(Side::Joiner, channel, &proved);
            Request::ProveJoin { applicant: Box::new(proved.clone()), proof }
        });
        let Response::Admitted { joined, .. } = answer.await else { panic!("it has a token") };
        assert_ne!(joined.node, node);
        assert_eq!(node_of(&joined.issued.certificate.as_slice().into(), joined.cluster), Some(joined.node));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn joiner_reveals_no_token_and_trusts_only_voters() {
    let hosts = cluster(1).await;
    let voters = hosts[0].token(Role::Voter).await.unwrap();
    let learners = hosts[0].token(Role::Learner).await.unwrap();
    let mut learner = Host::new("learner").await;
    learner.join(&join(&hosts[0], &learners.token), None).await.unwrap();
    learner.stop().await;
    let trap = Eavesdropper::with_directory_of(&learner).await;
    let fresh = Host::new("fresh").await;
    let request = ClusterJoin {
        addresses: vec![trap.address],
        names: Vec::new(),
        token: voters.token,
        discard: false,
        allow_unencrypted: false,
        advertise_addr: None,
    };

    let former = Levels::new(OLDEST, WORKING - 1);
    let (refused, told) = tokio::join!(fresh.join(&request, None), trap.listen(former));
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("upgrade the older node"), "{refused}");
    assert_eq!(told.request, None);

    // The learner tries to admit the host to a cluster that the learner created and would lead.
    let attack = async {
        let told = trap.listen(Levels::new(OLDEST, NEWEST)).await;
        let identity = &trap.credentials.identity;
        let joined = Joined {
            cluster: identity.cluster,
            recoveries: 0,
            node: identity.node,
            issued: identity.issued.clone(),
            authority: identity.authority.clone(),
            cross: Vec::new(),
            trusted: identity.trusted.clone(),
            nodes: vec![(identity.node, trap.address)],
        };
        let channel = tls::channel(told.stream.get_ref().1).unwrap();
        let proof = learners.token.0.parse::<Token>().unwrap().secret.prove(Side::Cluster, &channel, &joined);
        told.answer(Response::Admitted { joined: Box::new(joined), proof }).await;
    };
    let (refused, ()) = tokio::join!(fresh.join(&request, None), attack);
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("did not prove that it knows the join token"), "{refused}");
    assert_eq!(fresh.status(true).await.membership, Membership::Alone);
}
