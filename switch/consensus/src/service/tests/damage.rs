//! Tests of nodes that start with damaged cluster files.

use std::fs;
use std::path::Path;

use super::*;

fn read_all(dir: &Path) -> std::collections::BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

async fn restart_with_empty(host: &mut Host, name: &str) {
    host.stop().await;
    fs::write(host.config.dir.join(name), "").unwrap();
    host.start().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_file_is_named_and_kept_unless_it_is_harmless() {
    let mut hosts = cluster(2).await;
    let host = &mut hosts[0];
    let (dir, own) = (host.config.dir.clone(), host.own_address());
    host.move_to(own.unwrap()).await.unwrap();
    eventually("the recorded start and addresses", async || {
        host.state().node(NodeId(1)).unwrap().info.start.count == 1 && dir.join("whereabouts").exists()
    })
    .await;
    // The peer would reject a node that starts from the same files repeatedly.
    hosts[1].stop().await;
    let host = &mut hosts[0];
    host.stop().await;
    host.config.listen = None;
    let intact = read_all(&dir);
    assert_eq!(intact.len(), 7, "{:?}", intact.keys());
    for (path, good) in &intact {
        let name = path.file_name().unwrap().to_str().unwrap();
        let (at, harmless): (usize, &[&str]) = match name {
            // The first record holds the snapshot.
            "log.journal" => (8250, &[]),
            "identity" => (300, &[]),
            "starts" => (1, &[]),
            "authority" => (good.len() - 40, &["empty", "truncated", "flipped", "missing"]),
            "address" | "mobility" => (5, &["empty", "truncated", "flipped", "missing"]),
            _ => (1, &["empty", "truncated", "flipped", "missing"]),
        };
        let mut flipped = good.clone();
        flipped[at] ^= 1;
        let contents = [Some(&good[..0]), Some(&good[..good.len() / 2]), Some(&flipped), None];
        for (fault, content) in ["empty", "truncated", "flipped", "missing"].into_iter().zip(contents) {
            intact.iter().for_each(|(path, good)| fs::write(path, good).unwrap());
            content.map_or_else(|| fs::remove_file(path), |content| fs::write(path, content)).unwrap();
            let before = read_all(&dir);
            host.config.host_info = Arc::default();
            host.start().await;
            if harmless.contains(&fault) {
                assert_eq!((host.node(), host.own_address()), (Some(NodeId(1)), own), "{fault} {name}");
            } else {
                let message = host.ensure_cluster().await.expect_err(name).to_string();
                assert!(
                    message.starts_with(path.to_str().unwrap()) && message.contains("cluster join"),
                    "{message}"
                );
                assert!(host.init(own).await.is_err() && host.leave(false).await.is_err(), "{fault} {name}");
                assert!(host.node().is_none() && read_all(&dir) == before, "{fault} {name}");
            }
            host.stop().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sole_node_keeps_its_networks_unless_its_log_is_damaged() {
    let host = &mut cluster(1).await.remove(0);
    host.network("blue").await.unwrap();
    for name in ["identity", "authority", "starts"] {
        restart_with_empty(host, name).await;
        assert!(host.damage().unwrap().contains("`vswitchctl cluster init`"));
        host.init(None).await.unwrap();
        assert_eq!(host.networks(), ["blue"]);
    }
    let snapshot = host.save_snapshot().await.unwrap();
    restart_with_empty(host, "log.journal").await;
    host.restore(&snapshot, None).await.unwrap();
    assert_eq!(host.networks(), ["blue"]);
    restart_with_empty(host, "log.journal").await;
    host.leave(true).await.unwrap();
    assert_eq!(host.status(true).await.membership, Membership::Alone);
    assert_eq!(
        fs::read_dir(host.config.dir.parent().unwrap()).unwrap().count(),
        5,
        "all damaged files are kept"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_damaged_host_with_the_voter_token_replaces_an_unreachable_node() {
    let first = cluster(1).await.remove(0);
    let as_voter = join(&first, &first.token(Role::Voter).await.unwrap().token);
    let as_learner = join(&first, &first.token(Role::Learner).await.unwrap().token);
    let (mut learner, mut namesake) = (Host::new("host2").await, Host::new("host2").await);
    learner.join(&as_learner, None).await.unwrap();
    namesake.init(None).await.unwrap();
    restart_with_empty(&mut namesake, "identity").await;
    refused(&namesake, &as_voter, "already in use").await;

    restart_with_empty(&mut learner, "log.journal").await;
    refused(&Host::new("host2").await, &as_voter, "already in use").await;
    refused(&namesake, &as_voter, "already in use").await;
    assert!(learner.damage().unwrap().contains("node rm --force"));
    refused(&learner, &as_learner, "already in use").await;
    fs::write(learner.config.dir.join("joining"), "").unwrap();
    let joined = learner.join(&as_voter, None).await.unwrap();
    assert_eq!((joined.node, joined.role), (NodeId(3), Role::Learner));
}
