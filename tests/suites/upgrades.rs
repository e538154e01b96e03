//! Rolling upgrades of a cluster. This build simulates the next version: it reports a newer version, and writes an additional
//! field once the cluster has reached the new protocol level (`vswitch_proto::stored::pretend`).

use anyhow::ensure;
use vswitch_proto::api::ClusterLevels;
use vswitch_proto::stored::{NEWEST, OLDEST};
use vswitch_tests::cluster::{address, daemon};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::pinging::Pinging;
use vswitch_tests::wait::eventually;
use vswitch_tests::{Cluster, Lab};

use crate::previous_version::Version;
use crate::procedures::{UPGRADE, arguments, commands};

const THIS: &str = env!("CARGO_PKG_VERSION");
const NEXT: &str = concat!(env!("CARGO_PKG_VERSION"), "+next");

/// Restarts the daemon of a host as another version, while containers on the two other hosts communicate.
fn change_version(cluster: &mut Cluster, index: usize, next: bool) {
    let [one, two] = [(index + 1) % 3, (index + 2) % 3];
    let to = cluster.labs[two].address(&format!("c{two}"), "net");
    let pinging = Pinging::start(&cluster.labs[one], &format!("c{one}"), &to);
    assert_eq!(cluster.labs[index].term(), 0);
    cluster.labs[index].start_as(next);
    cluster.wait_until_settled();
    pinging.wait_for_more(5);
    assert_eq!(pinging.losses(), 0, "between hosts that were not restarted");
    // The restarted host is back, and so are its containers.
    let own = format!("c{index}");
    cluster.labs[index].wait_until_reaches(&own, &to);
    wait_for_version(&cluster.labs[one], index, if next { NEXT } else { THIS });
}

fn levels(lab: &Lab) -> anyhow::Result<ClusterLevels> {
    lab.http("GET", "/v1/cluster/upgrade", "").decoded()
}

/// Waits until the cluster knows the version of a host.
fn wait_for_version(lab: &Lab, index: usize, version: &str) {
    let name = format!("host{index}");
    eventually(&format!("{name} is known to run {version}"), || {
        let levels = levels(lab)?;
        ensure!(levels.nodes.iter().any(|n| n.name.as_str() == name && n.version == version), "{levels:?}");
        Ok(())
    });
}

/// Creates an overlay network and a local one on every host, and waits until all hosts agree.
fn change_everywhere(cluster: &Cluster, round: &str) {
    for (index, lab) in cluster.labs.iter().enumerate() {
        lab.ok(&["network", "create", "-d", "overlay", &format!("{round}{index}")]);
        lab.ok(&["network", "create", &format!("{round}-local")]);
    }
    cluster.wait_until_equal();
}

#[test]
fn a_cluster_is_upgraded_node_by_node_and_can_go_back_until_it_is_committed() {
    let mut cluster = Cluster::joined(3);
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "net"]);
    for (index, lab) in cluster.labs.iter().enumerate() {
        lab.run_idle(&format!("c{index}"), &["--net=net"]);
    }
    let before = levels(&cluster.labs[0]).unwrap().level;

    change_version(&mut cluster, 0, true);
    change_everywhere(&cluster, "one");
    let shown = cluster.labs[2].ok(&["cluster", "upgrade"]);
    let behind = format!("update vswitchd first on: host1 ({THIS}), host2 ({THIS})");
    assert!(shown.contains(NEXT) && shown.contains(&behind), "{shown}");
    let refused = cluster.labs[0].fails(&["cluster", "upgrade", "--commit"], 4);
    for name in ["host1", "host2"] {
        assert!(refused.contains(&format!("{name} (vswitchd {THIS}, up to level {before})")), "{refused}");
    }
    change_version(&mut cluster, 1, true);
    change_version(&mut cluster, 2, true);
    change_everywhere(&cluster, "all");

    // One host is downgraded, and the upgrade of the cluster waits for it.
    change_version(&mut cluster, 1, false);
    change_everywhere(&cluster, "back");
    let refused = cluster.labs[2].fails(&["cluster", "upgrade", "--commit"], 4);
    assert!(refused.contains("host1 (vswitchd") && !refused.contains("host2"), "{refused}");
    change_version(&mut cluster, 1, true);

    assert_says(
        &cluster.labs[1].ok(&["cluster", "upgrade", "--commit"]),
        &[&format!("at level {}", before + 1)],
    );
    change_everywhere(&cluster, "committed");
    change_everywhere(&cluster, "after");

    // From now on the previous version is refused, both as the former node and as a new one.
    assert_eq!(cluster.labs[2].term(), 0);
    let refused = cluster.labs[2].start_refused();
    let (wrote, reads) = (
        format!("written by vswitchd {NEXT}"),
        format!("vswitchd {THIS}, which supports levels {OLDEST} to {before}"),
    );
    assert!(refused.contains(&wrote) && refused.contains(&reads), "{refused}");
    cluster.labs[2].start_as(true);
    cluster.wait_until_settled();
    cluster.wait_until_equal();
    let fourth = daemon(cluster.plug(3), 3, &[]);
    let token = cluster.labs[0].ok(&["cluster", "token", "show", "-q"]);
    let refused = fourth.fails(&["cluster", "join", "--token", token.trim_end(), &address(0).to_string()], 1);
    assert!(refused.contains(&format!("vswitchd {THIS}")) && refused.contains(NEXT), "{refused}");
    // The previous version also rejects snapshots that the upgraded cluster has written.
    cluster.labs[0].ok(&["cluster", "snapshot", "save", "/tmp/saved"]);
    std::fs::copy(cluster.labs[0].path("/tmp/saved"), fourth.path("/tmp/saved")).unwrap();
    assert_says(&fourth.fails(&["cluster", "snapshot", "inspect", "/tmp/saved"], 2), &[&wrote, &reads]);
}

/// Upgrades a cluster of two nodes, commits the upgrade and downgrades again, all with the commands of `docs/upgrade.md`. `install`
/// restarts a daemon as another version.
pub fn upgrade_commit_and_downgrade(cluster: &mut Cluster, new_level: u8, install: fn(&mut Lab, Version)) {
    let [save, health, progress, commit] = commands(UPGRADE, "Upgrade a cluster", "vswitchctl ");
    let [leave, restore, join, _] = commands(UPGRADE, "Downgrade a cluster", "vswitchctl ");
    let run = |lab: &Lab, command: &str| lab.ok(&arguments(&command.replace("FILE", "/tmp/snapshot")));
    let containers = |cluster: &Cluster| {
        let all = cluster.labs.iter().zip(["a", "b"]);
        Vec::from_iter(all.map(|(lab, name)| (lab.inspect(name).state.pid, lab.address(name, "net"))))
    };
    cluster.start_pair();
    let before = containers(cluster);
    let level = levels(&cluster.labs[0]).unwrap().level;

    run(&cluster.labs[0], &save);
    for lab in &mut cluster.labs {
        install(lab, Version::Current);
        lab.ok_again(&arguments(&health));
    }
    run(&cluster.labs[0], &progress);
    // The commit has no effect until the cluster knows that both nodes run the new version.
    eventually("the level is raised", || {
        let output = cluster.labs[0].ctl(&arguments(&commit));
        ensure!(output.code == 0 && levels(&cluster.labs[0])?.level == new_level, "{output:?}");
        Ok(())
    });
    change_everywhere(cluster, "later");

    for lab in &cluster.labs {
        run(lab, &leave);
    }
    for lab in &mut cluster.labs {
        install(lab, Version::Previous);
    }
    let [first, second] = &cluster.labs[..] else { panic!("there are two") };
    let printed = run(first, &restore);
    let join = printed.lines().find(|line| line.trim_start().starts_with(&join));
    run(second, join.expect("the restore prints the command to join"));

    assert_eq!(levels(first).unwrap().level, level);
    first.wait_until_reaches("a", "b");
    assert_eq!(containers(cluster), before);
    second.run_idle("new", &["--net=net"]);
    first.wait_until_reaches("a", "new");
    for lab in &cluster.labs {
        lab.fails(&["network", "inspect", "later0"], 3);
        lab.ok(&["network", "inspect", "later-local"]);
        lab.ok_again(&arguments(&health));
    }
}

#[test]
fn a_committed_upgrade_is_undone_with_the_snapshot() {
    upgrade_commit_and_downgrade(&mut Cluster::joined(2), NEWEST + 1, |lab, version| {
        assert_eq!(lab.term(), 0);
        lab.start_as(matches!(version, Version::Current));
    });
}
