//! Tests of voters whose data directories were copied or restored from a backup.

use std::path::Path;

use super::*;

/// Copies the files of a directory while they are in use, as a backup would.
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        // Skip temporary files, which the node may rename at any moment.
        if entry.path().extension().is_none_or(|extension| extension != "new") {
            std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

async fn copied(original: &Host) -> Host {
    let dir = tempfile::tempdir().unwrap();
    let config =
        Config { dir: dir.path().join("cluster"), listen: Some(address()), ..original.config.clone() };
    copy(&original.config.dir, &config.dir);
    let handle = Some(ClusterHandle::start(config.clone()).await.unwrap());
    Host { _dir: dir, config, handle }
}

async fn wait_for_problem(host: &Host, texts: &[&str]) {
    eventually("the problem to be told", async || {
        let problems = host.health().await.unwrap().problems;
        problems.iter().any(|line| texts.iter().all(|text| line.contains(text)))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn original_is_refused_while_its_copy_runs() {
    let mut hosts = cluster(3).await;
    let follower = (leader(&hosts).await + 1) % 3;
    hosts[follower].stop().await;
    let original = hosts[follower].config.clone();
    // A copy that replaces the original is accepted as the node, as after a move to another machine.
    let moved = copied(&hosts[follower]).await;
    moved.network("moved").await.unwrap();
    hosts[follower].handle = Some(ClusterHandle::start(original).await.unwrap());
    let name = format!("node host{} ", follower + 1);
    wait_for_problem(&moved, &[&name, "is rejected"]).await;
    eventually("the original to know", async || hosts[follower].status(true).await.reason.is_some()).await;
    moved.network("still").await.unwrap();
}

/// The directory is copied after the node's last start. `tests/suites/copied_nodes.rs` tests a copy made before the last start.
#[tokio::test(flavor = "multi_thread")]
async fn backup_without_acknowledged_entries_is_refused() {
    let mut hosts = cluster(3).await;
    let follower = (leader(&hosts).await + 1) % 3;
    let backup = tempfile::tempdir().unwrap();
    copy(&hosts[follower].config.dir, backup.path());
    for n in 0..5 {
        hosts[follower].network(&format!("n{n}")).await.unwrap();
    }
    hosts[follower].stop().await;
    std::fs::remove_dir_all(&hosts[follower].config.dir).unwrap();
    copy(backup.path(), &hosts[follower].config.dir);
    hosts[follower].start().await;
    let name = format!("host{}", follower + 1);
    for host in hosts.iter().filter(|host| host.node() != hosts[follower].node()) {
        wait_for_problem(host, &[&format!("node {name} "), "was restored from a backup"]).await;
    }
    eventually("the node to know", async || {
        hosts[follower]
            .status(true)
            .await
            .reason
            .is_some_and(|reason| reason.contains("restored from a backup"))
    })
    .await;
    let is_muted = async || hosts[follower].member().unwrap().view().status.is_muted;
    eventually("the node to fall silent", is_muted).await;
    // The other nodes still form a quorum, and the suggested remedy works.
    let other = (follower + 1) % 3;
    hosts[other].network("after").await.unwrap();
    hosts[other].remove(&name, true).await.unwrap();
    hosts[follower].leave(true).await.unwrap();
    let token = hosts[other].token(Role::Voter).await.unwrap();
    hosts[follower].join(&join(&hosts[other], &token.token), None).await.unwrap();
    voters(&hosts, 3).await;
    wait_until_healthy(&hosts).await;
}
