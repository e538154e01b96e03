//! Tests of learners that were offline until their certificates had expired.

use super::*;
use crate::identity::Identity;

/// A voter and a learner that share a clock.
struct Pair {
    voter: Host,
    learner: Host,
    days_ahead: Arc<AtomicU64>,
}

impl Pair {
    async fn new() -> Pair {
        let days_ahead = Arc::new(AtomicU64::new(0));
        let host = async |name| {
            let (mut host, days) = (Host::new(name).await, days_ahead.clone());
            host.config.clock = Arc::new(move || now_ms() + days.load(Ordering::Relaxed) * DAY_MS);
            host.start().await;
            host
        };
        let (voter, learner) = (host("voter").await, host("learner").await);
        voter.init(None).await.unwrap();
        let token = voter.token(Role::Learner).await.unwrap().token;
        learner.join(&join(&voter, &token), None).await.unwrap();
        let pair = Pair { voter, learner, days_ahead };
        pair.wait_for_certificates().await;
        pair
    }

    /// Waits until the running nodes have certificates that are not due for renewal, and the cluster has recorded them.
    async fn wait_for_certificates(&self) {
        for host in [&self.voter, &self.learner].into_iter().filter(|host| host.handle.is_some()) {
            eventually("a current certificate", async || {
                let identity = host.member().unwrap().identity();
                let recorded = self.voter.state().node(identity.node).unwrap().info.certificate;
                (host.config.clock)() < identity.issued.renew_at_ms()
                    && recorded == Some(identity.issued.digest())
            })
            .await;
        }
    }

    async fn pass_days(&self, days: u64) {
        self.days_ahead.fetch_add(days, Ordering::Relaxed);
        self.wait_for_certificates().await;
    }
}

async fn wait_for_problem(host: &Host, text: &str) {
    eventually(text, async || {
        let problems = host.health().await.unwrap().problems;
        let is_misleading = |line: &String| line.contains("wrong clock") || line.contains("recover");
        problems.iter().any(|line| line.contains(text)) && !problems.iter().any(is_misleading)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_returns_with_an_expired_certificate() {
    let mut pair = Pair::new().await;
    pair.learner.stop().await;
    pair.pass_days(100).await;
    pair.learner.start().await;
    pair.wait_for_certificates().await;
    pair.learner.network("back").await.unwrap();

    // It also returns during a CA rotation that it has missed.
    pair.learner.stop().await;
    pair.pass_days(100).await;
    pair.voter.rotate_authority().await.unwrap();
    pair.pass_days(70).await;
    pair.learner.start().await;
    pair.wait_for_certificates().await;
    wait_until_healthy(&[pair.voter, pair.learner]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_or_distrusted_learner_gets_no_certificate() {
    for refusal in [Refusal::Removed(NodeId(2)), Refusal::Distrusted] {
        let mut pair = Pair::new().await;
        pair.learner.stop().await;
        if refusal == Refusal::Distrusted {
            pair.voter.rotate_authority().await.unwrap();
            pair.voter.drop_former_authority().await.unwrap();
            eventually("the new CA", async || {
                let identity = pair.voter.member().unwrap().identity();
                identity.trusted == [identity.authority.clone()] && !identity.cross.is_empty()
            })
            .await;
        } else {
            pair.voter.remove("learner", true).await.unwrap();
        }
        pair.pass_days(100).await;
        pair.learner.start().await;
        let member = pair.learner.member().unwrap();
        eventually("the refusal", async || member.fenced().as_ref() == Some(&refusal)).await;
        assert!(member.has_expired());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_certificate_is_not_renewed_and_permits_nothing() {
    let mut pair = Pair::new().await;
    let backup = Identity::load(&pair.learner.config.dir).unwrap().unwrap();
    pair.pass_days(70).await;
    pair.learner.stop().await;
    backup.save(&pair.learner.config.dir).unwrap();
    pair.pass_days(30).await;
    pair.learner.start().await;
    wait_for_problem(&pair.learner, "cannot be renewed: the cluster has recorded a different certificate")
        .await;
    wait_for_problem(&pair.voter, "node learner does not answer, because its certificate is expired").await;

    let member = pair.learner.member().unwrap();
    assert!(member.has_expired());
    assert!(member.call(NodeId(1), Request::NodeReport, LONG).await.is_err());
    let answer = member.transport().unwrap().call_for_renewal(NodeId(1), Request::NodeReport).await;
    assert_eq!(answer.unwrap().unwrap(), Response::Denied(Denied::NoCertificate));
}
