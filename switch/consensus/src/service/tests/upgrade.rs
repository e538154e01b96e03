//! Tests of current nodes in a cluster that stays at an older protocol level to allow downgrades.

use vswitch_proto::api::{ProblemArea, Severity};
use vswitch_proto::stored::NEWEST;
use vswitch_state::shared::Shared;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn fields_of_a_new_level_are_sent_after_it_was_raised() {
    // Nodes report their prefixes starting with protocol level 8.
    let former = 7;
    let mut hosts = vec![Host::new("host1").await];
    let prefixes: Vec<IpNet> = vec!["10.0.0.0/24".parse().unwrap()];
    hosts[0].set_prefixes(prefixes.clone());
    let founded = hosts[0].create_cluster(Shared::new(), former, None).await.unwrap();
    let second = Host::new("host2").await;
    second.join(&join(&hosts[0], &founded.token), None).await.unwrap();
    hosts.push(second);
    voters(&hosts, 2).await;

    let told = |host: &Host| host.state().node(NodeId(1)).unwrap().info.prefixes.clone();
    hosts[0].problems().set(ProblemArea::Subnets, Some((Severity::Warning, "a route overlaps".into())));
    eventually("the other node shows the problem", async || {
        let health = hosts[1].health().await;
        health.is_ok_and(|health| format!("{health:?}").contains("a route overlaps"))
    })
    .await;
    hosts[1].network("n1").await.unwrap();
    assert_eq!((hosts[1].state().level(), told(&hosts[1])), (former, Vec::new()));

    hosts[1].raise_level().await.unwrap();
    eventually("the prefixes are known", async || told(&hosts[1]) == prefixes).await;
    assert_eq!(hosts[0].state().level(), NEWEST);
}
