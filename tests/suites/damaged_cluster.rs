//! A node whose cluster files are damaged. The unit tests of `vswitch-consensus` try every file with every kind of damage.

use std::fs;

use vswitch_tests::Cluster;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::wait::wait_until;

use crate::cluster_address::{hosts, join};

with_each_interface! {
    voter_with_a_damaged_journal_runs_local_containers_and_rejoins,
}

fn voter_with_a_damaged_journal_runs_local_containers_and_rejoins(ports: &str) {
    let mut cluster = Cluster::with(3, &["--ports", ports]);
    cluster.join_all();
    cluster.labs[0].ok_again(&["network", "create", "-d", "overlay", "net"]);
    cluster.labs[0].run_idle("far", &["--net=net"]);
    let lab = &mut cluster.labs[2];
    lab.run_idle("near", &["--net=net"]);
    lab.run_idle("stopped", &["--net=net"]);
    lab.run_idle("local", &["--restart=always"]);
    lab.ok(&["stop", "-t0", "stopped", "local"]);
    let (address, interface) = (lab.address("near", "net"), ["cat", "/sys/class/net/eth0/ifindex"]);
    let index = lab.exec_ok("near", &interface);
    lab.kill9();
    let path = lab.path(DATA_DIR).join("cluster/log.journal");
    let mut journal = fs::read(&path).unwrap();
    let last_record = journal.iter().rposition(|byte| *byte != 0).unwrap() - 9;
    journal[last_record] ^= 1;
    fs::write(&path, &journal).unwrap();
    lab.start();

    lab.run_idle("new", &[]);
    lab.wait_until_reaches("new", "local");
    assert_eq!(lab.exec_ok("near", &interface), index);
    assert_eq!(lab.sh("ss -Htln sport = 7946"), "");
    let message = ["cluster/log.journal is damaged", "`vswitchctl cluster join --token TOKEN ADDRESS`"];
    assert_says(&lab.log(), &message);
    for command in [
        "info",
        "doctor",
        "cluster status",
        "cluster health",
        "cluster init",
        "cluster leave",
        "node ls",
        "network create -d overlay other",
        "network connect net new",
        "start stopped",
    ] {
        let output = lab.ctl(&command.split(' ').collect::<Vec<_>>());
        assert_eq!(output.code == 0, command == "info", "{command}: {output:?}");
        assert_says(&(output.stdout + &output.stderr), &message);
    }
    assert_eq!(
        cluster.labs[0]
            .inspect_network("net")
            .containers
            .values()
            .filter(|c| c.name.as_str() == "near")
            .count(),
        1
    );

    join(&cluster, 2, &["10.8.0.1"]);
    cluster.wait_until_settled();
    let lab = &cluster.labs[2];
    assert_eq!(lab.ok(&["cluster", "members", "--format={{.id}} {{.role}}"]), "1 voter\n2 voter\n4 voter\n");
    cluster.labs[0].wait_until_reaches("far", &address);
    lab.ok(&["start", "stopped"]);
    lab.wait_until_reaches("stopped", "near");
    let kept = lab.sh(&format!("ls {DATA_DIR}/cluster.damaged-*/log.journal"));
    assert!(fs::read(lab.path(kept.trim())).unwrap() == journal);
}

#[test]
fn voter_with_an_empty_file_rejoins() {
    let mut cluster = hosts(3);
    cluster.labs[0].ok(&["cluster", "init"]);
    join(&cluster, 1, &["10.8.0.1"]);
    join(&cluster, 2, &["--advertise-addr=u0:7000", "10.8.0.1"]);
    for (name, port) in [("starts", 7000), ("identity", 7946)] {
        cluster.wait_until_settled();
        let lab = &mut cluster.labs[2];
        lab.kill9();
        lab.sh(&format!(": >{DATA_DIR}/cluster/{name}"));
        lab.start();
        assert_says(&lab.fails(&["node", "ls"], 1), &[&format!("cluster/{name} is damaged"), "cluster join"]);
        join(&cluster, 2, &["10.8.0.1"]);
        assert_says(&cluster.labs[2].ok(&["cluster", "members"]), &[&format!("10.8.0.3:{port}")]);
    }
}

#[test]
fn two_voters_keep_their_quorum_if_a_replaceable_file_is_empty() {
    let mut cluster = hosts(2);
    cluster.labs[0].ok(&["cluster", "init"]);
    join(&cluster, 1, &["--advertise-addr=u0:7000", "10.8.0.1"]);
    cluster.wait_until_settled();

    let lab = &mut cluster.labs[1];
    lab.kill9();
    lab.sh(&format!("cd {DATA_DIR}/cluster; truncate -s 0 mobility address authority"));
    lab.start();

    lab.ok_again(&["network", "create", "-d", "overlay", "net"]);
    assert_says(&lab.ok(&["cluster", "members"]), &["10.8.0.2:7000"]);
    let key = lab.path(DATA_DIR).join("cluster/authority");
    wait_until("the CA key is back", || fs::read(&key).unwrap_or_default().len(), |size| *size > 0);
}

#[test]
fn damaged_lease_book_costs_no_address_that_is_in_use() {
    let mut cluster = Cluster::joined(2);
    let address = cluster.start_pair().1.address("b", "net");
    for damage in ["truncate -s 0", "truncate -s 45", "shred -x -n 1", "rm"] {
        let lab = &mut cluster.labs[1];
        lab.wait_for_spares(1);
        lab.kill9();
        lab.sh(&format!("{damage} {DATA_DIR}/idle-leases"));
        lab.start();
        cluster.labs[0].wait_until_reaches("a", &address);
    }
}
