//! Hosts whose data directory was copied to another host or restored from a backup, from the operator's point of view.

use anyhow::ensure;
use vswitch_proto::api::{ClusterHealth, NodeState};
use vswitch_tests::cluster::{address, daemon};
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Lab};

use crate::health::wait_for_problem;

/// Waits until one of the hosts has logged a line with all of these texts. Not all hosts communicate with
/// each other.
fn wait_for_log(labs: &[&Lab], texts: &[&str]) {
    eventually(&format!("a log contains {texts:?}"), || {
        let log: String = labs.iter().map(|lab| lab.log()).collect();
        ensure!(log.lines().any(|line| texts.iter().all(|text| line.contains(text))), "{log}");
        Ok(())
    });
}

/// Names of the overlay networks that a host knows.
fn overlays(lab: &Lab) -> Vec<String> {
    let shown = lab.ok(&["network", "ls", "--filter=driver=overlay", "--format={{.Name}}"]);
    let mut names: Vec<String> = shown.lines().map(str::to_owned).collect();
    names.sort();
    names
}

fn create(lab: &Lab, names: &mut Vec<String>) {
    let name = format!("net{}", names.len());
    lab.ok(&["network", "create", "-d", "overlay", &name]);
    names.push(name);
}

fn wait_for_all(labs: &[&Lab], names: &[String]) {
    for lab in labs {
        wait_until("every network that was acknowledged is there", || overlays(lab), |shown| *shown == names);
    }
}

/// Copies the data directory of a host to a path on the machine that runs the test.
fn copy(lab: &Lab, to: &str) {
    lab.sh(&format!("rm -rf {to}; cp -a {DATA_DIR} {to}"));
}

#[test]
fn hosts_of_one_disk_image_each_have_its_container_in_an_overlay_network() {
    let mut cluster = Cluster::unjoined(1);
    cluster.labs[0].ok(&["create", "--name=web", "--", "sleep", "100000"]);
    assert_eq!(cluster.labs[0].term(), 0);
    let host = cluster.plug(1);
    let (from, to) = (cluster.labs[0].path(DATA_DIR), host.path(DATA_DIR));
    assert!(std::process::Command::new("cp").arg("-a").args([&from, &to]).status().unwrap().success());
    cluster.labs[0].start();
    cluster.labs.push(daemon(host, 1, &[]));
    cluster.join_all();
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "blue"]);
    for lab in &cluster.labs {
        lab.ok(&["network", "connect", "blue", "web"]);
        lab.ok(&["start", "web"]);
    }
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    one.wait_until_reaches("web", &two.address("web", "blue"));
    eventually("both hosts show both containers", || {
        for lab in &cluster.labs {
            let containers = lab.inspect_network("blue").containers;
            ensure!(
                containers.len() == 2 && containers.contains_key(&lab.inspect("web").id),
                "{containers:?}"
            );
        }
        Ok(())
    });
}

#[test]
fn a_copy_of_a_voter_is_refused_by_everybody_and_named() {
    let mut cluster = Cluster::joined(3);
    let mut names = Vec::new();
    create(&cluster.labs[0], &mut names);
    wait_for_all(&cluster.labs.iter().collect::<Vec<_>>(), &names);
    let copied = (cluster.leader(0) + 1) % 3;
    assert_eq!(cluster.labs[copied].term(), 0);
    // The copy gets the original's data directory as it was at shutdown.
    let host = cluster.plug(3);
    let from = cluster.labs[copied].path(DATA_DIR);
    let to = host.path(DATA_DIR);
    let done = std::process::Command::new("cp").arg("-a").args([&from, &to]).status().unwrap();
    assert!(done.success());
    cluster.labs[copied].start();
    cluster.wait_until_settled();
    create(&cluster.labs[copied], &mut names);
    let copy = daemon(host, 3, &[]);

    let name = format!("node host{copied} was started twice");
    let at = address(3).to_string();
    for lab in &cluster.labs {
        wait_for_problem(lab, &[&name, &at, "stop the copy"]);
    }
    let present: Vec<usize> = (0..3).filter(|at| *at != copied).collect();
    let others: Vec<&Lab> = present.iter().map(|at| &cluster.labs[*at]).collect();
    wait_for_log(&others, &["rejected a node", &at]);
    wait_for_log(&[&copy], &["rejected this node, so it is excluded from consensus", "same data directory"]);
    // The copy cannot create a network; the other hosts can.
    let refused = copy.ctl(&["network", "create", "-d", "overlay", "lost"]);
    assert!(refused.code != 0 && refused.stderr.contains("same data directory"), "{refused:?}");
    for lab in &cluster.labs {
        create(lab, &mut names);
    }
    wait_for_all(&cluster.labs.iter().collect::<Vec<_>>(), &names);
    // The copy lacks networks now, but `cluster health` must not suggest removing the node. The copy retries
    // every second.
    for _ in 0..25 {
        for index in &present {
            let shown = cluster.labs[*index].ctl(&["cluster", "health"]).stdout;
            assert!(!shown.contains("node rm"), "{shown}");
        }
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    drop(copy);
    // All nodes restart at once and have the complete state.
    for lab in &mut cluster.labs {
        lab.kill9();
    }
    for lab in &mut cluster.labs {
        lab.start();
    }
    cluster.wait_until_settled();
    wait_for_all(&cluster.labs.iter().collect::<Vec<_>>(), &names);
    cluster.wait_until_equal();
}

#[test]
fn a_voter_that_was_put_back_from_a_backup_is_refused_and_named() {
    let mut cluster = Cluster::joined(3);
    let mut names = Vec::new();
    create(&cluster.labs[0], &mut names);
    let restored = (cluster.leader(0) + 1) % 3;
    assert_eq!(cluster.labs[restored].term(), 0);
    copy(&cluster.labs[restored], "/tmp/backup");
    cluster.labs[restored].start();
    cluster.wait_until_settled();
    for _ in 0..3 {
        create(&cluster.labs[restored], &mut names);
    }
    cluster.labs[restored].kill9();
    cluster.labs[restored].sh(&format!("rm -rf {DATA_DIR}; cp -a /tmp/backup {DATA_DIR}"));
    cluster.labs[restored].start();

    let name = format!("node host{restored} at {}", address(restored));
    let others: Vec<usize> = (0..3).filter(|index| *index != restored).collect();
    for index in &others {
        wait_for_problem(&cluster.labs[*index], &[&name, "was restored from a backup", "node rm --force"]);
    }
    let labs: Vec<&Lab> = others.iter().map(|index| &cluster.labs[*index]).collect();
    wait_for_log(&labs, &["rejected a node", "was restored from a backup"]);
    wait_for_log(&[&cluster.labs[restored]], &["rejected this node, so it is excluded from consensus"]);
    // The other two nodes form a majority without the restored node.
    create(&cluster.labs[others[0]], &mut names);
    wait_for_all(&labs, &names);

    // The remedy that `cluster health` suggests works.
    let (lab, other) = (&cluster.labs[restored], &cluster.labs[others[0]]);
    other.ok(&["node", "rm", "--keep-tokens", "--force", &format!("host{restored}")]);
    lab.ok(&["cluster", "leave", "--force"]);
    let token = other.ok(&["cluster", "token", "show", "-q"]);
    lab.ok(&["cluster", "join", "--token", token.trim_end(), &address(others[0]).to_string()]);
    eventually("it is a voter again, and the cluster is healthy", || {
        let health: ClusterHealth = other.http("GET", "/v1/cluster/health", "").decoded()?;
        ensure!(health.problems.is_empty(), "{:?}", health.problems);
        let nodes: Vec<vswitch_proto::api::Node> = other.http("GET", "/v1/nodes", "").decoded()?;
        ensure!(nodes.len() == 3 && nodes.iter().all(|n| n.state == NodeState::Ready), "{nodes:?}");
        Ok(())
    });
    wait_for_all(&cluster.labs.iter().collect::<Vec<_>>(), &names);
}

/// The original node is cut off, and the copy runs with its address next to a voter that is missing acknowledged entries. The
/// copy and that voter must not form a majority.
#[test]
fn a_copy_at_the_same_address_gets_no_majority() {
    let mut cluster = Cluster::joined(3);
    let leader = cluster.leader(0);
    let (copied, behind) = ((leader + 1) % 3, (leader + 2) % 3);
    assert_eq!(cluster.labs[copied].term(), 0);
    let host = cluster.plug(3);
    let (from, to) = (cluster.labs[copied].path(DATA_DIR), host.path(DATA_DIR));
    assert!(std::process::Command::new("cp").arg("-a").args([&from, &to]).status().unwrap().success());
    let known = "the cluster has recorded this start";
    cluster.labs[copied].start();
    let log = || cluster.labs[copied].log();
    wait_until("the cluster knows of the second start", log, |log| {
        log.lines().any(|line| line.contains(known) && line.contains("start=2"))
    });
    let mut names = Vec::new();
    create(&cluster.labs[leader], &mut names);
    wait_for_all(&cluster.labs.iter().collect::<Vec<_>>(), &names);

    cluster.set_cable(behind, false);
    for _ in 0..3 {
        create(&cluster.labs[leader], &mut names);
    }
    wait_for_all(&[&cluster.labs[copied]], &names);
    cluster.labs[leader].kill9();
    cluster.set_cable(copied, false);
    host.sh(&format!("ip address flush dev u0; ip address add {}/24 dev u0", address(copied)));
    let copy = daemon(host, copied, &[]);
    cluster.set_cable(behind, true);
    cluster.labs[behind].sh("ip neigh flush all");
    wait_for_log(&[&cluster.labs[behind]], &["rejected a node"]);
    for lab in [&cluster.labs[behind], &copy] {
        let refused = lab.ctl(&["network", "create", "-d", "overlay", "lost"]);
        assert_ne!(refused.code, 0, "{refused:?}");
    }

    drop(copy);
    cluster.set_cable(copied, true);
    cluster.labs[behind].sh("ip neigh flush all");
    wait_for_all(&[&cluster.labs[behind], &cluster.labs[copied]], &names);
    // The networks may have come from the killed leader's socket, before the two nodes have reconnected.
    let has_quorum = || cluster.labs[behind].ctl(&["cluster", "status"]).code == 0;
    wait_until("the two nodes have a quorum", has_quorum, |has_quorum| *has_quorum);
    create(&cluster.labs[behind], &mut names);
    cluster.labs[leader].start();
    cluster.wait_until_settled();
    wait_for_all(&cluster.labs.iter().collect::<Vec<_>>(), &names);
    cluster.wait_until_equal();
}
