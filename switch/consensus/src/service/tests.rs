//! Tests of real clusters, with TLS over loopback and logs on disk.

vswitch_needs::needs!(FullRun);

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use vswitch_proto::api::{ClusterJoin, ErrorKind, Membership};
use vswitch_proto::id::NetworkId;
use vswitch_state::shared::testing::overlay;

use super::*;
use crate::token::Token;
use crate::transport::wire::{Denied, Refusal, Request};

mod clocks;
mod damage;
mod duplicate_nodes;
mod eavesdropper;
mod expired;
mod learner;
mod moves;
mod rotation;
mod upgrade;

const LONG: Duration = Duration::from_secs(60);
/// Quorum timeout for changes that should succeed. It is long because a busy machine can stall all nodes of a test.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Returns an address that no other test uses, derived from the process and the node.
fn address() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let [.., high, low] = std::process::id().to_be_bytes();
    SocketAddr::from(([127, high, low, NEXT.fetch_add(1, Ordering::Relaxed)], 7946))
}

/// Test host with its own data directory and cluster service.
struct Host {
    _dir: TempDir,
    config: Config,
    handle: Option<ClusterHandle>,
}

impl std::ops::Deref for Host {
    type Target = ClusterHandle;

    fn deref(&self) -> &ClusterHandle {
        self.handle.as_ref().unwrap()
    }
}

impl Host {
    async fn new(name: &str) -> Host {
        let dir = tempfile::tempdir().unwrap();
        let config = Config {
            listen: Some(address()),
            tick: Duration::from_millis(50),
            timeout: QUORUM_TIMEOUT,
            ..Config::new(dir.path().join("cluster"), name.parse().unwrap())
        };
        let handle = Some(ClusterHandle::start(config.clone()).await.unwrap());
        Host { _dir: dir, config, handle }
    }

    fn address(&self) -> SocketAddr {
        self.config.address()
    }

    /// Stops the host as if it had crashed, losing everything that is not on disk.
    async fn stop(&mut self) {
        if let Some(handle) = self.handle.take() {
            handle.stop().await;
        }
    }

    async fn start(&mut self) {
        self.handle = Some(ClusterHandle::start(self.config.clone()).await.unwrap());
    }

    async fn network(&self, name: &str) -> Result<NetworkId, ClusterError> {
        let id = NetworkId(rand::random());
        self.propose(SharedChange::CreateNetwork(overlay(id, name)), RequestId(rand::random())).await?;
        Ok(id)
    }

    fn networks(&self) -> Vec<String> {
        self.state().networks().map(|network| network.name.to_string()).collect()
    }
}

async fn eventually(what: &str, mut is_met: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + LONG;
    while !is_met().await {
        assert!(Instant::now() < deadline, "{what} did not happen");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until all nodes have the same state and the cluster reports no problems.
async fn wait_until_healthy(hosts: &[Host]) {
    for host in hosts {
        eventually("good health", async || {
            let health = host.health().await;
            health.is_ok_and(|health| health.has_quorum && health.problems.is_empty())
        })
        .await;
    }
    eventually("equal states", async || {
        let hash = hosts[0].hash().await;
        hash.is_ok_and(|hash| hash.is_equal && hash.nodes.len() == hosts.len())
    })
    .await;
}

/// Attempts a join and expects an error that contains `part`. On a busy machine, the connection may break first.
async fn refused(host: &Host, request: &ClusterJoin, part: &str) -> ClusterError {
    let deadline = Instant::now() + LONG;
    loop {
        let error = host.join(request, None).await.unwrap_err();
        if error.to_string().contains(part) {
            return error;
        }
        assert!(Instant::now() < deadline, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leaving_clears_only_the_faults_of_the_member() {
    use crate::problems::Source;

    let host = Host::new("host1").await;
    host.ensure_cluster().await.unwrap();
    host.problems().set_error(Source::StartCount, Some("the disk is read-only".into()));
    host.problems().set_warning(Source::DockerUser, Some("a port is open".into()));
    assert_eq!(host.member_problems().len(), 1);

    host.leave(true).await.unwrap();
    assert_eq!(Vec::from_iter(host.problems().all().into_keys()), [Source::DockerUser]);
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_is_created_although_the_caller_has_left() {
    let host = Host::new("host1").await;
    // Poll the future once and drop it, so that it is canceled after it has started.
    tokio::select! {
        biased;
        _ = host.ensure_cluster() => {}
        () = std::future::ready(()) => {}
    }
    eventually("the cluster is founded", async || host.ensure_cluster().await.is_ok()).await;
    eventually("it makes networks", async || host.network("blue").await.is_ok()).await;
    assert_eq!(host.networks(), ["blue"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn question_is_asked_again_after_its_connection_has_ended() {
    let hosts = cluster(2).await;
    let transport = hosts[1].member().unwrap().transport().unwrap();
    let last = Mutex::new(Vec::new());
    hosts[1].observer().answer_by(move |_, question| {
        if std::mem::replace(&mut *lock(&last), question.to_vec()) == question {
            return b"answer".to_vec();
        }
        transport.reconnect();
        std::thread::sleep(Duration::from_millis(100));
        Vec::new()
    });
    eventually("the answer to a new question", async || {
        hosts[0].observe(NodeId(2), rand::random::<[u8; 16]>().to_vec()).await.is_ok()
    })
    .await;
}

fn join(at: &Host, token: &JoinToken) -> ClusterJoin {
    ClusterJoin {
        addresses: vec![at.address()],
        names: Vec::new(),
        token: token.clone(),
        discard: false,
        allow_unencrypted: false,
        advertise_addr: None,
    }
}

async fn cluster(count: usize) -> Vec<Host> {
    let mut hosts = vec![Host::new("host1").await];
    let founded = hosts[0].init(None).await.unwrap();
    for at in 2..=count {
        let host = Host::new(&format!("host{at}")).await;
        let joined = host.join(&join(&hosts[0], &founded.token), None).await.unwrap();
        assert_eq!((joined.cluster, joined.node), (founded.cluster, NodeId(at as u64)));
        hosts.push(host);
    }
    voters(&hosts, count).await;
    hosts
}

async fn voters(hosts: &[Host], count: usize) {
    for host in hosts.iter().filter(|host| host.handle.is_some()) {
        eventually("the promotion", async || host.status(true).await.voters.len() == count).await;
    }
}

async fn leader(hosts: &[Host]) -> usize {
    let deadline = Instant::now() + LONG;
    loop {
        for (at, host) in hosts.iter().enumerate().filter(|(_, host)| host.handle.is_some()) {
            if host.member().is_ok_and(|member| member.is_leader()) {
                return at;
            }
        }
        assert!(Instant::now() < deadline, "no node leads");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn host_without_a_cluster_has_no_state() {
    let host = Host::new("host1").await;
    assert_eq!(host.status(false).await.membership, Membership::Alone);
    assert_eq!(host.state().nodes().count(), 0);
    assert!(host.commit_times().is_none());
    assert!(!host.config.dir.exists());
    let refused = host.network("n1").await.unwrap_err();
    assert!(matches!(refused, ClusterError::NotInACluster), "{refused}");
    assert!(std::net::TcpListener::bind(host.address()).is_ok(), "nothing listens");
    let silent = Config { listen: None, ..host.config.clone() };
    let silent = ClusterHandle::start(silent).await.unwrap();
    assert!(matches!(silent.init(None).await, Err(ClusterError::NotListening)));
}

#[tokio::test(flavor = "multi_thread")]
async fn times_of_commits_are_counted() {
    let hosts = cluster(1).await;
    let commits = || hosts[0].commit_times().unwrap().count();
    let before = commits();
    hosts[0].network("n1").await.unwrap();
    eventually("the commit is counted", async || commits() > before).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_request_is_applied_once() {
    let hosts = cluster(2).await;
    let request = RequestId([5; 16]);
    let change = SharedChange::CreateNetwork(overlay(NetworkId([1; 32]), "n1"));
    let outcomes = hosts.iter().map(|host| host.propose(change.clone(), request));
    for outcome in outcomes {
        assert!(matches!(outcome.await, Ok(SharedApplied::NetworkCreated { .. })));
    }
    // A change that the state machine rejects returns that rejection, even through a follower.
    for host in &hosts {
        let rejected = host.network("n1").await.unwrap_err();
        assert_eq!(rejected.kind(), ErrorKind::Conflict, "{rejected}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn change_before_the_loss_of_the_quorum_may_still_take_effect() {
    let mut hosts = cluster(3).await;
    hosts[0].stop().await;
    hosts[0].config.timeout = Duration::from_secs(2);
    hosts[0].start().await;
    let change = SharedChange::CreateNetwork(overlay(NetworkId([1; 32]), "n1"));
    let request = RequestId([5; 16]);
    // On a busy machine, the leader may notice the lost quorum before the change arrives.
    loop {
        eventually("the first one to lead", async || {
            _ = hosts[1].transfer_leader(Some("host1")).await;
            hosts[0].member().is_ok_and(|member| member.is_leader())
        })
        .await;
        for host in &mut hosts[1..] {
            host.stop().await;
        }
        let error = hosts[0].propose(change.clone(), request).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NoQuorum, "{error}");
        if error.to_string().contains("the change may still take effect") {
            break;
        }
        for host in &mut hosts[1..] {
            host.start().await;
        }
    }
    // The change is only in the leader's log.
    eventually("the leader to notice", async || hosts[0].status(true).await.leader.is_none()).await;
    let error = hosts[0].network("n2").await.unwrap_err();
    assert!(error.to_string().contains("nothing was changed"), "{error}");

    for host in &mut hosts[1..] {
        host.start().await;
    }
    eventually("the same request to be answered", async || {
        match hosts[0].propose(change.clone(), request).await {
            Ok(applied) => matches!(applied, SharedApplied::NetworkCreated { .. }),
            Err(ClusterError::NoQuorum { .. }) => false,
            Err(error) => panic!("{error}"),
        }
    })
    .await;
    assert_eq!(hosts[0].networks(), ["n1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_about_all_nodes_tell_of_a_lost_quorum_before_changes_do() {
    let mut hosts = cluster(2).await;
    hosts[0].stop().await;
    hosts[0].config.timeout = 2 * LONG;
    hosts[0].start().await;
    hosts[1].stop().await;
    let reports = async { tokio::join!(hosts[0].health(), hosts[0].hash()) };
    let (health, hash) = tokio::time::timeout(LONG, reports).await.expect("they wait for a few seconds");
    assert!(!health.unwrap().has_quorum);
    assert!(matches!(hash, Err(ClusterError::NoQuorum { .. })), "{hash:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_leave_including_the_leader() {
    let hosts = cluster(3).await;
    let leading = leader(&hosts).await;
    hosts[leading].leave(false).await.unwrap();
    assert!(!hosts[leading].config.dir.join("identity").exists());
    let rest: Vec<&Host> = (0..3).filter(|at| *at != leading).map(|at| &hosts[at]).collect();
    rest[0].network("n1").await.unwrap();
    rest[1].leave(false).await.unwrap();
    eventually("one node to be left", async || rest[0].status(true).await.voters.len() == 1).await;
    rest[0].network("n2").await.unwrap();
    rest[0].leave(false).await.unwrap();
    assert_eq!(rest[0].status(true).await.membership, Membership::Alone);
    rest[0].init(None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn token_is_valid_for_one_cluster_and_role_until_rotated() {
    let hosts = cluster(1).await;
    let other = cluster(1).await;
    let fresh = Host::new("fresh").await;
    let old = hosts[0].token(Role::Learner).await.unwrap().token;
    let foreign = other[0].token(Role::Voter).await.unwrap().token;
    refused(&fresh, &join(&hosts[0], &foreign), "no certificate from this cluster").await;
    let forged = Token { role: Role::Voter, ..old.0.parse().unwrap() };
    refused(&fresh, &join(&hosts[0], &JoinToken(forged.reveal())), "wrong or was rotated").await;

    let new = hosts[0].rotate_token(Role::Learner).await.unwrap().token;
    assert_ne!(old, new);
    let error = refused(&fresh, &join(&hosts[0], &old), "wrong or was rotated").await;
    assert_eq!(hosts[0].state().nodes().count(), 1);
    assert!(!format!("{new:?}{error:?}").contains(&new.0));
    fresh.join(&join(&hosts[0], &new), None).await.unwrap();
    eventually("the learner", async || hosts[0].status(true).await.learners == [NodeId(2)]).await;

    // A learner has no CA key and cannot change the membership.
    assert!(!fresh.config.dir.join("authority").exists());
    let error = fresh.token(Role::Voter).await.unwrap_err();
    assert!(error.to_string().contains("only voters"), "{error}");
    let grab = SharedChange::SetRole { node: NodeId(2), role: Role::Voter };
    let error = fresh.propose(grab, RequestId([1; 16])).await.unwrap_err();
    assert!(matches!(error, ClusterError::Denied(_)), "{error}");
    hosts[0].promote("fresh").await.unwrap();
    eventually("the key", async || fresh.config.dir.join("authority").exists()).await;
    fresh.token(Role::Voter).await.unwrap();
    hosts[0].demote("fresh").await.unwrap();
    eventually("the end of the key", async || !fresh.config.dir.join("authority").exists()).await;
    let error = hosts[0].demote("host1").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn join_is_refused_in_a_cluster_or_with_own_networks() {
    let hosts = cluster(2).await;
    let token = hosts[0].token(Role::Voter).await.unwrap().token;
    let error = hosts[1].join(&join(&hosts[0], &token), None).await.unwrap_err();
    assert!(matches!(error, ClusterError::InACluster(_)), "{error}");
    assert!(matches!(hosts[1].init(None).await, Err(ClusterError::InACluster(_))));

    // A node name becomes available once its node is removed, and the rejected host can then retry.
    let third = Host::new("host2").await;
    let error = refused(&third, &join(&hosts[0], &token), "host2").await;
    assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
    hosts[1].leave(false).await.unwrap();
    third.join(&join(&hosts[0], &token), None).await.unwrap();
    hosts[1].join(&join(&hosts[0], &token), None).await.unwrap_err();

    let own = Host::new("own").await;
    own.init(None).await.unwrap();
    own.network("mine").await.unwrap();
    let mut request = join(&third, &token);
    let error = refused(&own, &request, "mine").await;
    assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
    request.discard = true;
    own.join(&request, None).await.unwrap();
    assert_eq!(own.state().nodes().count(), 3);
    assert!(own.networks().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_renewed_in_time() {
    let started_ms = super::now_ms();
    let now_ms = Arc::new(AtomicU64::new(started_ms));
    let mut hosts = Vec::new();
    for name in ["host1", "host2"] {
        let mut host = Host::new(name).await;
        let now_ms = now_ms.clone();
        host.config.clock = Arc::new(move || now_ms.load(Ordering::Relaxed));
        host.start().await;
        hosts.push(host);
    }
    let founded = hosts[0].init(None).await.unwrap();
    hosts[1].join(&join(&hosts[0], &founded.token), None).await.unwrap();
    voters(&hosts, 2).await;
    let expiry = async |host: &Host| host.status(true).await.certificate_expires_at_ms.unwrap();
    assert_eq!(expiry(&hosts[1]).await, started_ms + 90 * DAY_MS);
    for days in [61, 122, 183] {
        now_ms.store(started_ms + days * DAY_MS, Ordering::Relaxed);
        for host in &hosts {
            let renewed = started_ms + (days + 90) * DAY_MS;
            eventually("the renewal", async || expiry(host).await == renewed).await;
        }
    }
    // The original certificates expired long ago, but new connections still succeed.
    hosts[1].stop().await;
    hosts[1].start().await;
    hosts[1].network("n1").await.unwrap();
    let digests = async || {
        let state = hosts[0].linearizable_read().await.unwrap();
        state.nodes().map(|node| node.info.certificate.unwrap()).collect::<Vec<_>>()
    };
    let own = |host: &Host| host.member().unwrap().identity().issued.digest();
    eventually("the certificates to be told", async || digests().await == [own(&hosts[0]), own(&hosts[1])])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn eighth_node_learns_until_a_voter_leaves() {
    let mut hosts = cluster(7).await;
    let token = hosts[0].token(Role::Voter).await.unwrap().token;
    let eighth = Host::new("host8").await;
    eighth.join(&join(&hosts[0], &token), None).await.unwrap();
    eventually("the learner", async || hosts[0].status(true).await.learners == [NodeId(8)]).await;
    hosts[6].leave(false).await.unwrap();
    hosts.pop();
    let wanted: Vec<NodeId> = [1, 2, 3, 4, 5, 6, 8].map(NodeId).into();
    eventually("the promotion", async || hosts[0].status(true).await.voters == wanted).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn files_of_a_failed_attempt_are_removed_and_a_lost_log_is_reported() {
    let mut hosts = cluster(1).await;
    let dir = hosts[0].config.dir.clone();
    hosts[0].stop().await;
    std::fs::rename(dir.join("log.journal"), dir.join("elsewhere")).unwrap();
    hosts[0].start().await;
    let error = hosts[0].init(None).await.unwrap_err();
    assert!(error.to_string().contains("log.journal cannot be read"), "{error}");
    std::fs::rename(dir.join("elsewhere"), dir.join("log.journal")).unwrap();
    // These two files are written last. Without them, the others are left over from a failed attempt.
    std::fs::remove_file(dir.join("starts")).unwrap();
    std::fs::remove_file(dir.join("identity")).unwrap();
    hosts[0].start().await;
    assert_eq!(hosts[0].status(true).await.membership, Membership::Alone);
    hosts[0].init(None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_joiner_is_removed_again() {
    let hosts = cluster(1).await;
    let token = hosts[0].token(Role::Voter).await.unwrap().token;
    let mut fresh = Host::new("fresh").await;
    // Nothing listens at this address.
    fresh.config.advertise = Some(address());
    fresh.start().await;
    let error = fresh.join(&join(&hosts[0], &token), None).await.unwrap_err();
    assert!(matches!(error, ClusterError::NotReached(_)), "{error}");
    assert_eq!(fresh.status(true).await.membership, Membership::Alone);
    assert_eq!(hosts[0].linearizable_read().await.unwrap().nodes().count(), 1);
}
