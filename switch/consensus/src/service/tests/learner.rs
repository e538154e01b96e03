//! Tests that forged messages sent with a learner's certificate cannot change the state of the other nodes.

use tokio::net::TcpListener;
use vswitch_proto::peer::{Body, Entry, MemberChange, Members, MembershipChange, Message, Payload, Snapshot};

use super::*;
use crate::identity::{Authority, Identity};
use crate::incarnations::{Incarnation, LogPosition};
use crate::transport::tests::Echo;
use crate::transport::tls::Credentials;
use crate::transport::{self, Transport};

/// Host that uses a node's data directory to send messages as that node.
struct Impostor {
    node: NodeId,
    transport: Arc<Transport<Echo>>,
    running: transport::TransportGuard,
}

impl Impostor {
    async fn with_directory_of(host: &Host, others: &[Host]) -> Impostor {
        let identity = Identity::load(&host.config.dir).unwrap().unwrap();
        Impostor::with(identity, Arc::default(), host, others).await
    }

    async fn with(identity: Identity, handler: Arc<Echo>, host: &Host, others: &[Host]) -> Impostor {
        let node = identity.node;
        let credentials = Credentials::new(Arc::new(identity), &host.config.clock).unwrap();
        let listener = TcpListener::bind(host.address()).await.unwrap();
        let incarnation = Incarnation {
            starts: 100,
            nonce: rand::random(),
            log_at_start: LogPosition { term: 1 << 40, last: 1 << 40 },
        };
        let (transport, running) =
            Transport::start(listener, host.address(), credentials, incarnation, handler);
        let nodes = others.iter().map(|host| (host.node().unwrap(), host.address()));
        transport.set_addresses(nodes.collect());
        Impostor { node, transport, running }
    }

    fn send(&self, to: NodeId, term: u64, body: Body) {
        self.transport.send(Message { from: self.node, to, term, body });
    }
}

/// Returns every kind of message that a leader or a candidate sends.
fn claims(index: u64, log_term: u64, term: u64, own: NodeId) -> Vec<Body> {
    let change = MembershipChange(vec![MemberChange::AddVoter(own)]);
    let entries = vec![Entry { term, index: index + 1, payload: Payload::Membership(change) }];
    let members = Members { voters: vec![own], ..Members::default() };
    let machine = vswitch_state::shared::Shared::new().to_bytes();
    vec![
        Body::Append { index, log_term, commit: index + 1, entries },
        Body::Append { index, log_term, commit: index, entries: Vec::new() },
        Body::Heartbeat { commit: index, context: vec![1] },
        Body::Snapshot(Snapshot { index: index + 100, term, members, machine }),
        Body::TimeoutNow,
        Body::Vote {
            pre: false,
            index: index + 9,
            log_term: term,
            commit: index,
            commit_term: log_term,
            transfer: true,
        },
        Body::VoteAnswer { pre: false, rejected: true, commit: 0, commit_term: 0 },
        Body::ReadIndexAnswer { index: 1, context: vec![1] },
        Body::AppendAnswer { index, commit: index, rejected: None },
        Body::HeartbeatAnswer { commit: index, context: vec![1] },
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_with_a_learners_certificate_change_nothing() {
    let mut hosts = cluster(3).await;
    let token = hosts[0].token(Role::Learner).await.unwrap();
    let mut learner = Host::new("learner").await;
    learner.join(&join(&hosts[0], &token.token), None).await.unwrap();
    eventually("the learner to be one", async || hosts[0].status(true).await.learners.len() == 1).await;
    learner.stop().await;
    let impostor = Impostor::with_directory_of(&learner, &hosts).await;
    let before = hosts[leader(&hosts).await].status(true).await;

    for round in 1..=10 {
        for host in &hosts {
            let status = host.member().unwrap().view().status;
            // Raise the term with every message, in both small and large steps.
            for (step, body) in
                claims(status.last, status.term, status.term + round, impostor.node).into_iter().enumerate()
            {
                let ahead = if step % 2 == 0 { round } else { 1000 * round };
                impostor.send(host.node().unwrap(), status.term + ahead, body);
            }
        }
        hosts[round as usize % 3].network(&format!("n{round}")).await.unwrap();
    }
    for host in &hosts {
        let view = host.member().unwrap().view();
        assert_eq!(view.status.members.voters.len(), 3, "{:?}", view.status.members);
        // A learner's response may occasionally force the leader to step down; see `message_check`.
        assert!(view.status.term <= before.term + 3 + 16, "{} after {}", view.status.term, before.term);
    }
    eventually("each node to report the learner", async || {
        let health = hosts[1].health().await.unwrap();
        let is_told = |name: &str| {
            let line = format!("node {name}: node learner, a learner, sent ");
            health.problems.iter().any(|problem| problem.starts_with(&line))
        };
        is_told("host1") && is_told("host2") && is_told("host3")
    })
    .await;
    eventually("equal states", async || {
        let digests: Vec<_> = hosts.iter().map(|host| host.state().digest()).collect();
        digests.iter().all(|digest| *digest == digests[0])
    })
    .await;
    impostor.running.stop().await;
    for host in &mut hosts {
        host.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_cannot_switch_off_the_networks_of_a_node_without_a_leader() {
    let mut hosts = cluster(2).await;
    let token = hosts[0].token(Role::Learner).await.unwrap();
    let mut learner = Host::new("learner").await;
    learner.join(&join(&hosts[0], &token.token), None).await.unwrap();
    eventually("the learner to be one", async || hosts[0].status(true).await.learners.len() == 1).await;
    learner.stop().await;
    hosts[1].stop().await;
    let victim = hosts[0].member().unwrap();
    eventually("the loss of the quorum", async || victim.view().status.leader.is_none()).await;

    for refusal in [Refusal::Removed(victim.node), Refusal::Superseded, Refusal::Distrusted] {
        let mut identity = Identity::load(&learner.config.dir).unwrap().unwrap();
        let handler = Arc::new(Echo::default());
        match refusal {
            Refusal::Superseded => identity.recoveries += 1,
            Refusal::Distrusted => {
                let other = Authority::create(identity.cluster, (learner.config.clock)()).unwrap();
                identity.trusted = vec![other.certificate().to_vec()];
            }
            _ => handler.removed.lock().unwrap().push(victim.node),
        }
        let impostor = Impostor::with(identity, handler, &learner, &[]).await;

        let expected = match &refusal {
            Refusal::Distrusted => "no longer trusts".into(),
            other => other.to_string(),
        };
        eventually(&expected, async || {
            let outcome = victim.call(impostor.node, Request::Progress, LONG).await;
            outcome.is_err_and(|error| error.to_string().contains(&expected))
        })
        .await;
        assert!(hosts[0].in_effect().is_some(), "{refusal}");
        assert_eq!(hosts[0].status(true).await.membership, Membership::Member, "{refusal}");

        impostor.running.stop().await;
    }
}
