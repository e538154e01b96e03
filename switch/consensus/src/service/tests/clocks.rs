//! Tests of clocks that are outside a certificate's validity period.

use std::sync::atomic::AtomicI64;

use super::*;

/// Creates two voters, and returns them with the number of days by which each clock is ahead.
async fn pair() -> (Vec<Host>, [Arc<AtomicI64>; 2]) {
    let ahead = [Arc::new(AtomicI64::new(0)), Arc::new(AtomicI64::new(0))];
    let mut hosts = Vec::new();
    for (name, ahead) in ["host1", "host2"].into_iter().zip(&ahead) {
        let mut host = Host::new(name).await;
        let ahead = ahead.clone();
        host.config.clock = Arc::new(move || {
            let days = ahead.load(Ordering::Relaxed) * DAY_MS as i64;
            crate::service::now_ms().saturating_add_signed(days)
        });
        host.start().await;
        hosts.push(host);
    }
    let founded = hosts[0].init(None).await.unwrap();
    hosts[1].join(&join(&hosts[0], &founded.token), None).await.unwrap();
    voters(&hosts, 2).await;
    // A voter needs the CA key to renew its own certificate.
    eventually("the key", async || hosts[1].config.dir.join("authority").exists()).await;
    (hosts, ahead)
}

async fn problems(host: &Host) -> Vec<String> {
    host.health().await.unwrap().problems
}

async fn a_clock_that_is_off(days: i64) {
    let (mut hosts, ahead) = pair().await;
    hosts[1].stop().await;
    ahead[1].store(days, Ordering::Relaxed);
    hosts[1].start().await;
    for host in &hosts {
        eventually("the clock to be named", async || {
            let problems = problems(host).await;
            let is_told = |part: &str| problems.iter().any(|line| line.contains(part));
            // The problem messages show both this host's time and the certificate's validity period.
            is_told("is unreachable because of a wrong clock")
                && is_told("this host's clock shows 20")
                && is_told("no quorum")
                && !is_told("recover")
        })
        .await;
    }
    // Correcting the clock is enough to recover.
    ahead[1].store(0, Ordering::Relaxed);
    eventually("the quorum", async || hosts[1].network("n1").await.is_ok()).await;
    eventually("good health", async || problems(&hosts[0]).await.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fast_clock_is_reported() {
    a_clock_that_is_off(100).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_clock_is_reported() {
    a_clock_that_is_off(-3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_quorum_without_clock_problems_suggests_recovery() {
    let (mut hosts, _) = pair().await;
    hosts[1].stop().await;
    eventually("the advice", async || {
        problems(&hosts[0]).await.iter().any(|line| line.contains("recover --force-new-cluster"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_restarts_after_its_certificates_have_expired() {
    let (mut hosts, ahead) = pair().await;
    for host in &mut hosts {
        host.stop().await;
    }
    ahead.iter().for_each(|ahead| ahead.store(120, Ordering::Relaxed));
    for host in &mut hosts {
        host.start().await;
    }
    eventually("the quorum", async || hosts[1].network("n1").await.is_ok()).await;
}
