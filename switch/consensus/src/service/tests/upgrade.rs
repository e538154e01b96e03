//! Tests of nodes whose version is older than the previous release.

use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use vswitch_proto::stored::{Levels, OLDEST, WORKING};

use super::*;
use crate::identity::{Identity, dns_name};
use crate::transport::frame;
use crate::transport::tls::Credentials;
use crate::transport::wire::{Hello, Introduction, Verdict, decode, encode};

const TOO_OLD: &str = "node host2 runs vswitchd 0.5.0, which supports levels 6 to 16, and is too old for this cluster: upgrade its \
    vswitchd";

fn old_hello() -> Vec<u8> {
    Hello { levels: Levels::new(OLDEST, WORKING - 1), version: "0.5.0".into() }.encode()
}

/// Stops a host, and returns its credentials.
async fn take_over(host: &mut Host) -> Credentials {
    host.stop().await;
    let identity = Identity::load(&host.config.dir).unwrap().unwrap();
    Credentials::new(Arc::new(identity), &host.config.clock).unwrap()
}

/// Waits until the health report names the old version, and checks that it gives no advice that would lose the node's data.
async fn wait_for_advice(host: &Host) {
    eventually("the advice to upgrade", async || {
        let problems = host.health().await.unwrap().problems;
        let is_harmful = |line: &String| line.contains("node rm") || line.contains("recover");
        problems.iter().any(|line| line == TOO_OLD) && !problems.iter().any(is_harmful)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_voter_is_not_dialed_and_is_named_until_it_is_upgraded() {
    let mut hosts = cluster(2).await;
    let acceptor = TlsAcceptor::from(take_over(&mut hosts[1]).await.server);
    let listener = TcpListener::bind(hosts[1].address()).await.unwrap();
    let answer_as_old_version = async {
        loop {
            let (tcp, _) = listener.accept().await.unwrap();
            let Ok(mut stream) = acceptor.accept(tcp).await else { continue };
            _ = frame::write(&mut stream, &old_hello()).await;
            _ = frame::flush(&mut stream).await;
            while frame::read(&mut stream, 4096, LONG).await.is_ok() {}
        }
    };
    tokio::select! {
        () = answer_as_old_version => {}
        () = wait_for_advice(&hosts[0]) => {}
    }

    drop(listener);
    hosts[1].start().await;
    wait_until_healthy(&hosts).await;
}

/// A node behind NAT cannot be dialed, so only its own connections show its version.
#[tokio::test(flavor = "multi_thread")]
async fn old_node_that_connects_is_refused_and_named() {
    let mut hosts = cluster(3).await;
    let credentials = take_over(&mut hosts[1]).await;
    let name = dns_name(credentials.identity.cluster, NodeId(1)).try_into().unwrap();
    let tcp = TcpStream::connect(hosts[0].address()).await.unwrap();
    let mut stream = TlsConnector::from(credentials.client).connect(name, tcp).await.unwrap();

    frame::write(&mut stream, &old_hello()).await.unwrap();
    frame::write(&mut stream, &encode(&Introduction::Probe)).await.unwrap();
    frame::flush(&mut stream).await.unwrap();
    frame::read(&mut stream, 4096, LONG).await.unwrap();
    let verdict = decode(&frame::read(&mut stream, 4096, LONG).await.unwrap());
    assert!(matches!(verdict, Some(Verdict::Refused(Refusal::Level { level: WORKING, .. }))), "{verdict:?}");

    wait_for_advice(&hosts[0]).await;
}
