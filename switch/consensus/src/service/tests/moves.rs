//! Tests of nodes that restart with different names and addresses.

use super::super::discovery::ADDRESSES_FILE;
use super::*;

async fn move_away(host: &mut Host) {
    host.stop().await;
    host.config.listen = Some(address());
}

async fn wait_until_found(hosts: &[Host], round: usize) {
    for (at, host) in hosts.iter().enumerate() {
        let name = format!("round{round}by{at}");
        eventually("a change by each of them", async || host.network(&name).await.is_ok()).await;
    }
    eventually("the new addresses", async || {
        hosts.iter().all(|host| {
            let state = host.state();
            hosts.iter().all(|other| {
                let node = other.node().and_then(|node| state.node(node));
                node.is_some_and(|node| node.info.address == other.address())
            })
        })
    })
    .await;
}

/// Waits until every node has saved the current addresses to disk.
async fn wait_until_written_down(hosts: &[Host]) {
    let is_known = |host: &Host| {
        let kept: Vec<(NodeId, SocketAddr)> =
            ADDRESSES_FILE.load(&host.config.dir).unwrap().unwrap_or_default();
        hosts.iter().all(|other| kept.contains(&(other.node().unwrap(), other.address())))
    };
    eventually("the addresses to be written down", async || hosts.iter().all(is_known)).await;
}

/// Nodes begin each round with the addresses that they saved in the previous round.
#[tokio::test(flavor = "multi_thread")]
async fn two_moved_nodes_find_each_other_through_the_third() {
    let mut hosts = cluster(3).await;
    for round in 0..3 {
        // Each node keeps its address in exactly one round.
        for at in [(round + 1) % 3, (round + 2) % 3] {
            move_away(&mut hosts[at]).await;
        }
        for at in [(round + 1) % 3, (round + 2) % 3] {
            hosts[at].start().await;
        }
        wait_until_found(&hosts, round).await;
        wait_until_written_down(&hosts).await;
    }
}

fn name_of(node: NodeId, seen_by: &Host) -> Option<String> {
    seen_by.state().node(node).map(|node| node.info.name.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn renamed_node_frees_its_former_name() {
    let mut hosts = cluster(2).await;
    let node = hosts[1].node().unwrap();
    // Rename the node while it runs, as happens when its host is renamed.
    hosts[1].rename("laptop".parse().unwrap());
    eventually("the new name", async || name_of(node, &hosts[0]).as_deref() == Some("laptop")).await;
    hosts[1].stop().await;
    (hosts[1].config.name, hosts[1].config.host_info) = ("desk".parse().unwrap(), Arc::default());
    hosts[1].start().await;
    eventually("the name of the next start", async || name_of(node, &hosts[0]).as_deref() == Some("desk"))
        .await;
    let token = hosts[0].token(Role::Voter).await.unwrap().token;
    let third = Host::new("host2").await;
    third.join(&join(&hosts[0], &token), None).await.unwrap();

    // If the new name is taken, the cluster still receives the other changes.
    move_away(&mut hosts[1]).await;
    hosts[1].config.name = "host2".parse().unwrap();
    hosts[1].start().await;
    let moved = hosts[1].address();
    eventually("the new address", async || {
        hosts[0].state().node(node).is_some_and(|node| node.info.address == moved)
    })
    .await;
    assert_eq!(name_of(node, &hosts[0]).as_deref(), Some("desk"));
    let told = hosts[1].member_problems();
    let expected = "this node keeps the name desk in the cluster, because node 3 is already named host2";
    assert!(told.iter().any(|problem| problem.message.contains(expected)), "{told:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_takes_the_address_of_a_stopped_node() {
    let mut hosts = cluster(3).await;
    let taken = hosts[2].address();
    move_away(&mut hosts[2]).await;
    hosts[1].stop().await;
    hosts[1].config.listen = Some(taken);
    hosts[1].start().await;
    eventually("the move", async || hosts[0].state().node(NodeId(2)).unwrap().info.address == taken).await;
    assert_eq!(hosts[0].state().node(NodeId(3)).unwrap().known_vtep(), None);
    hosts[2].start().await;
    wait_until_found(&hosts, 0).await;

    // A node that still answers keeps its address.
    let refused = hosts[2].update_address("host3", taken).await.unwrap_err();
    assert!(refused.to_string().contains("already used by node host2"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_swap_only_their_tunnel_endpoints() {
    let mut hosts = cluster(2).await;
    let swapped = [hosts[1].address().ip(), hosts[0].address().ip()];
    for (host, vtep) in hosts.iter_mut().zip(swapped) {
        host.stop().await;
        host.config.vtep = Some(vtep);
        host.start().await;
    }
    eventually("the swap", async || hosts[0].state().nodes().map(|node| node.info.vtep).eq(swapped)).await;
}
