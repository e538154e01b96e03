//! Backups that `vswitch-backup` makes while vswitchd runs, and the procedures of docs/backup.md.

vswitch_needs::needs!(Root);

use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use vswitch_tests::cluster::daemon;
use vswitch_tests::ctl::{assert_says, only_line};
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::pages::machine::{Machines, Reader};
use vswitch_tests::pages::{Page, Step, root};
use vswitch_tests::process::Output;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab, binary};

use crate::procedures::section;

const PAGE: &str = include_str!("../../docs/backup.md");

const SCRIPT: &str = "/tmp/installed/usr/local/bin/vswitch-backup";

const ARCHIVE: &str = "/tmp/whole.tar.gz";

const BACKUPS: usize = 10;

/// Session that creates a cluster. `host3` gets a local network, and containers in that network and in an overlay network.
const BEFORE_BACKUP: &str = "
    host1$ vswitchctl cluster init --advertise-addr 10.8.0.1
    ...
        vswitchctl cluster join --token vswitch-1-voter-0b3c... 10.8.0.1:7946
    ...

Then:

    host2$ vswitchctl cluster join --token vswitch-1-voter-0b3c... 10.8.0.1:7946
    host3$ vswitchctl cluster join --token vswitch-1-voter-0b3c... 10.8.0.1:7946
    host1$ vswitchctl network create -d overlay --subnet 10.5.0.0/24 shared
    host1$ vswitchctl run -d --name peer --net shared -- sleep 100000
    host3$ vswitchctl network create --subnet 10.6.0.0/24 own
    host3$ vswitchctl run --name job --net own -- echo done
    host3$ vswitchctl run -d --name db --net own --restart always -- sleep 100000
    host3$ vswitchctl run -d --name web --net shared --ip 10.5.0.30 --restart always -- sleep 100000
    host3$ vswitchctl run -d --name manual --net shared -- sleep 100000
    host1$ vswitchctl cluster health
";

/// Session that makes `host3` lose everything that its backup has.
const LOSS: &str = "
    host3$ vswitchctl rm -f job db web manual
    host3$ vswitchctl network rm own
";

/// Session that checks the restored `host3`.
const AFTER_RESTORE: &str = "
    host3$ vswitchctl logs job
    done
    host3$ tar -tzf node.tar.gz | grep -c cluster
    0

Then:

    host3$ vswitchctl run --rm --net own -- busybox ping -c 1 -W 1 db
    host1$ vswitchctl exec peer busybox ping -c 1 -W 1 10.5.0.30
    host3$ vswitchctl start manual
    host3$ vswitchctl exec manual busybox ping -c 1 -W 1 peer
    host1$ vswitchctl cluster health
";

fn follow(steps: Vec<Step>, reader: Reader) {
    let mut machines = Machines::new(&steps, reader);
    for step in &steps {
        if let Err(complaint) = machines.follow(step) {
            panic!("{complaint}\n{}", machines.logs());
        }
    }
}

/// Returns a machine on which vswitch is installed below `/tmp/installed`.
fn machine() -> Lab {
    let lab = Lab::new();
    install(&lab);
    lab
}

fn install(lab: &Lab) {
    let mut install = Command::new(root().join("packaging/install"));
    install.arg(binary("vswitchd").parent().unwrap()).arg(lab.path("/tmp/installed"));
    Output::of(install, b"").succeeded("packaging/install");
}

/// Runs the installed script for the data directory of the tests.
fn back_up(lab: &Lab, arguments: &[&str]) -> Output {
    lab.run(&[&["env", &format!("VSWITCH_DATA_DIR={DATA_DIR}"), SCRIPT], arguments].concat())
}

/// Creates the networks `net0`, `net1` and so on, and counts them. Each gets a container that is removed again.
fn make_changes(lab: &Lab, created: &AtomicUsize, is_over: &AtomicBool) {
    while !is_over.load(Ordering::Relaxed) {
        let index = created.load(Ordering::Relaxed);
        let network = format!("net{index}");
        let subnet = format!("--subnet=10.{}.{}.0/24", 20 + index / 256, index % 256);
        lab.ok(&["network", "create", "--internal", &subnet, &network]);
        created.store(index + 1, Ordering::Relaxed);

        lab.ok(&["run", "--rm", "--net", &network, "echo", "text"]);
    }
}

#[test]
fn backups_that_are_made_during_changes_can_be_restored() {
    let mut lab = machine();
    lab.ok(&["run", "--name=job", "echo", "done"]);
    let created = AtomicUsize::new(0);
    let is_over = AtomicBool::new(false);

    let backups = thread::scope(|scope| {
        scope.spawn(|| make_changes(&lab, &created, &is_over));
        let next_backup = |index: usize| {
            let networks = wait_until("changes are made", || created.load(Ordering::Relaxed), |n| *n > index);
            (networks, back_up(&lab, &[&format!("/tmp/{index}.tar.gz")]))
        };
        let backups: Vec<_> = (0..BACKUPS).map(next_backup).collect();
        is_over.store(true, Ordering::Relaxed);
        backups
    });

    for (index, (networks, output)) in backups.into_iter().enumerate() {
        assert_eq!((output.code, output.stderr.as_str()), (0, ""));
        assert_eq!(lab.term(), 0);
        lab.sh(&format!("rm -r {DATA_DIR}; tar -xzf /tmp/{index}.tar.gz -C /tmp"));
        lab.start();

        let names = lab.ok(&["network", "ls", "--format", "{{.Name}}"]);
        for network in 0..networks {
            assert!(names.lines().any(|name| name == format!("net{network}")), "{network}: {names}");
        }
        assert_eq!(lab.ok(&["logs", "job"]), "done\n");
        lab.ok(&["run", "--rm", "--net=net0", "busybox", "ping", "-c", "1", "-W", "30", "10.20.0.1"]);
    }
}

#[test]
fn a_backup_to_a_full_disk_fails_and_keeps_the_previous_archive() {
    let lab = machine();
    lab.sh("mkdir /tmp/small; mount -t tmpfs -o size=64k none /tmp/small");
    back_up(&lab, &["/tmp/small/a.tar.gz"]).succeeded("the first backup");
    assert_eq!(lab.sh("stat -c %a /tmp/small/a.tar.gz"), "600\n");
    let before = lab.sh("cksum /tmp/small/*");

    lab.ok(&["run", "--name=noisy", "sh", "-c", "head -c 200000 /dev/urandom | base64"]);
    let output = back_up(&lab, &["/tmp/small/a.tar.gz"]);
    assert!(output.code != 0 && output.stderr.contains("No space left"), "{output:?}");
    assert_eq!(lab.sh("cksum /tmp/small/*"), before);
}

#[test]
fn a_user_backs_up_a_rootless_daemon() {
    let session = "
    $ vswitchd --detach --log-level error >vswitchd.pid
    $ vswitch-backup at-12:00.tar.gz
    $ tar -tz <at-12:00.tar.gz | tail -n 1
    vswitch/state.journal
";
    follow(Page::read(session).steps, Reader::User);
}

#[test]
fn a_missing_argument_or_data_directory_is_explained() {
    let lab = machine();
    let refused = back_up(&lab, &[]);
    assert_eq!(refused.code, 2);
    assert_says(only_line(&refused.stderr).unwrap(), &["usage: vswitch-backup ARCHIVE"]);

    let refused = lab.run(&["env", "VSWITCH_DATA_DIR=/tmp/other", SCRIPT, "/tmp/a.tar.gz"]);
    assert_eq!(refused.code, 1);
    assert_says(only_line(&refused.stderr).unwrap(), &["/tmp/other/state.journal", "set VSWITCH_DATA_DIR"]);
    assert!(!lab.path("/tmp/a.tar.gz").exists());
}

#[test]
fn a_linked_data_directory_is_saved_with_its_contents() {
    let lab = machine();
    lab.ok(&["run", "--name=job", "echo", "done"]);
    lab.sh(&format!("ln -s {DATA_DIR} /tmp/link; mkdir /tmp/restored"));

    lab.sh(&format!(
        "VSWITCH_DATA_DIR=/tmp/link {SCRIPT} /tmp/a.tar.gz; tar -xzf /tmp/a.tar.gz -C /tmp/restored"
    ));
    assert_eq!(lab.sh("test ! -L /tmp/restored/link; ls /tmp/restored/link"), lab.sh("ls /tmp/link/"));
}

#[test]
fn a_backup_that_would_be_useless_is_refused() {
    let lab = machine();
    lab.sh("touch /tmp/a.tar.gz.new; chmod 644 /tmp/a.tar.gz.new; ln -s a.tar.gz /tmp/link");
    back_up(&lab, &["/tmp/a.tar.gz"]).succeeded("the first backup");
    assert_eq!(lab.sh("stat -c %a /tmp/a.tar.gz"), "600\n");
    let before = lab.sh("cksum /tmp/a.tar.gz*");

    lab.sh("mkdir -p /tmp/config/vswitch; echo 'data-dir = \"/srv\"' >/tmp/config/vswitch/vswitchd.toml");
    let as_user = ["setpriv", "--reuid=65534", "env", "XDG_CONFIG_HOME=/tmp/config", SCRIPT, "/tmp/a.tar.gz"];
    for (refused, reason) in [
        (back_up(&lab, &["/tmp/a.tar.gz", "--exclude=state*"]), "exclude"),
        (back_up(&lab, &["/tmp/link"]), "not a regular file"),
        (back_up(&lab, &["/tmp/config"]), "not a regular file"),
        (lab.run(&as_user), "vswitchd.toml sets a data directory"),
    ] {
        assert_eq!(refused.code, 1, "{refused:?}");
        assert_says(only_line(&refused.stderr).unwrap(), &[reason]);
    }
    assert_eq!(lab.sh("cksum /tmp/a.tar.gz*"), before);
}

#[test]
fn a_cluster_node_is_restored_with_its_containers_and_local_networks() {
    let parts = [
        Page::read(BEFORE_BACKUP),
        section(PAGE, "Back up a cluster"),
        Page::read(LOSS),
        section(PAGE, "Restore a cluster node"),
        Page::read(AFTER_RESTORE),
    ];
    follow(parts.into_iter().flat_map(|part| part.steps).collect(), Reader::Root);
}

#[test]
fn a_single_host_is_restored_as_the_manual_says() {
    let parts = [
        Page::read("\n    $ vswitchctl network create blue\n"),
        section(PAGE, "Back up a single host"),
        Page::read("\n    $ vswitchctl network rm blue\n"),
        section(PAGE, "Restore a single host"),
        Page::read("\n    $ vswitchctl network inspect blue\n"),
    ];
    follow(parts.into_iter().flat_map(|part| part.steps).collect(), Reader::Root);
}

#[test]
fn the_only_voter_is_restored_from_its_archive_and_a_snapshot() {
    let mut lab = machine();
    lab.ok(&["cluster", "init", "--advertise-addr=127.0.0.1"]);
    lab.ok(&["network", "create", "-d", "overlay", "shared"]);
    lab.run_idle("web", &["--net=shared", "--restart=always"]);
    let address = lab.address("web", "shared");
    lab.ok(&["cluster", "snapshot", "save", "/tmp/snapshot"]);
    back_up(&lab, &["/tmp/node.tar.gz", "--exclude=cluster*"]).succeeded("the backup");

    lab.ok(&["rm", "-f", "web"]);
    assert_eq!(lab.term(), 0);
    lab.sh(&format!("rm -r {DATA_DIR}; tar -xzf /tmp/node.tar.gz -C /tmp"));
    lab.start();
    lab.ok(&["cluster", "snapshot", "restore", "--advertise-addr=127.0.0.1", "/tmp/snapshot"]);

    lab.run_idle("client", &["--net=shared"]);
    lab.wait_until_reaches("client", "web");
    assert_eq!(lab.address("web", "shared"), address);
}

/// Saves the whole data directory, including the cluster files.
fn save_all(lab: &Lab) {
    install(lab);
    back_up(lab, &[ARCHIVE]).succeeded("the backup");
}

/// Replaces the data directory of a stopped daemon with the archive of [`save_all`].
fn unpack(lab: &Lab) {
    lab.sh(&format!("rm -r {DATA_DIR}; tar -xzf {ARCHIVE} -C /tmp"));
}

fn restore_all(lab: &mut Lab) {
    assert_eq!(lab.term(), 0);
    unpack(lab);
    lab.start();
}

fn marker() -> String {
    format!("{DATA_DIR}/cluster/from-backup")
}

#[test]
fn a_single_host_is_restored_with_its_overlay_networks() {
    let mut cluster = Cluster::joined(1);
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "shared"]);
    let token = cluster.token();
    save_all(&cluster.labs[0]);
    let refused = back_up(&cluster.labs[0], &["/tmp/unmarked.tar.gz", "--exclude=from-*"]);
    assert_says(&refused.stderr, &["exclude vswitch/cluster/from-backup"]);

    cluster.labs[0].ok(&["network", "rm", "shared"]);
    restore_all(&mut cluster.labs[0]);

    cluster.labs[0].run_idle("web", &["--net=shared"]);
    assert_eq!(cluster.token(), token);
    assert!(!cluster.labs[0].path(marker()).exists());
}

#[test]
fn a_restored_archive_does_not_let_a_lost_machine_in_again() {
    let mut cluster = Cluster::joined(1);
    cluster.labs.push(daemon(cluster.plug(1), 1, &[]));
    let token = cluster.labs[0].ok(&["cluster", "token", "show", "-q", "--role=learner"]);
    let join = ["cluster", "join", "--token", token.trim(), "10.8.0.1"];
    let [server, laptop] = &mut cluster.labs[..] else { panic!("there are two") };
    laptop.ok(&join);
    server.ok(&["network", "create", "-d", "overlay", "shared"]);
    assert_eq!(laptop.term(), 0);

    save_all(server);
    server.ok(&["node", "rm", "--lost", "host1"]);
    restore_all(server);
    laptop.start();

    let refused = server.fails(&["node", "ls"], 1);
    assert_says(&refused, &["come from a backup", "cluster recover --force-new-cluster --lost", &marker()]);
    server.run_idle("local", &[]);

    assert_eq!(server.term(), 0);
    let recover = |flag| ["cluster", "recover", "--force-new-cluster", flag, "--data-dir", DATA_DIR];
    assert_says(&server.fails(&recover("--keep-tokens"), 1), &["use --lost"]);
    server.ok(&recover("--lost"));
    server.start();

    server.run_idle("web", &["--net=shared"]);
    laptop.ok(&["cluster", "leave", "--force"]);
    assert_says(&laptop.fails(&join, 1), &["join token"]);
    assert_eq!(server.ok(&["node", "ls", "--format={{.Hostname}}"]), "host0\n");
}

#[test]
fn a_voter_that_is_restored_from_an_archive_joins_again() {
    let mut cluster = Cluster::joined(3);
    save_all(&cluster.labs[2]);
    restore_all(&mut cluster.labs[2]);
    assert_says(&cluster.labs[2].fails(&["node", "ls"], 1), &["come from a backup", "cluster join"]);

    cluster.join(2);
    cluster.wait_until_settled();
    assert!(!cluster.labs[2].path(marker()).exists());
}

#[test]
fn a_node_that_is_moved_with_an_archive_resumes_without_the_marker() {
    let mut cluster = Cluster::joined(2);
    let node = cluster.status(1).node;
    assert_eq!(cluster.labs[1].term(), 0);
    save_all(&cluster.labs[1]);
    unpack(&cluster.labs[1]);

    cluster.labs[1].sh(&format!("mv {} /tmp/marker", marker()));
    cluster.labs[1].start();
    cluster.wait_until_settled();

    // A version that does not know the marker leaves it in place.
    assert_eq!(cluster.labs[1].term(), 0);
    cluster.labs[1].sh(&format!("mv /tmp/marker {}", marker()));
    cluster.labs[1].start();
    cluster.wait_until_settled();
    assert_eq!(cluster.status(1).node, node);
}

#[test]
fn a_marker_from_an_earlier_cluster_is_ignored() {
    let mut cluster = Cluster::joined(1);
    cluster.labs.push(daemon(cluster.plug(1), 1, &[]));
    cluster.labs[1].ok(&["cluster", "init"]);
    save_all(&cluster.labs[1]);
    cluster.join(1);
    cluster.wait_until_settled();

    // A version that does not know the marker leaves it in place. The start count is the same in both clusters.
    assert_eq!(cluster.labs[1].term(), 0);
    cluster.labs[1].sh(&format!("tar -xzf {ARCHIVE} -C /tmp vswitch/cluster/from-backup"));
    cluster.labs[1].start();
    cluster.wait_until_settled();
}
