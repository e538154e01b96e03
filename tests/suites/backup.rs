//! Backups that the script of docs/backup.md makes while vswitchd runs.

vswitch_needs::needs!(Root);

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use vswitch_tests::Lab;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::pages::machine::{Machines, Reader};
use vswitch_tests::pages::{Page, Step};
use vswitch_tests::wait::wait_until;

use crate::procedures::section;

const PAGE: &str = include_str!("../../docs/backup.md");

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

fn follow(steps: Vec<Step>) {
    let mut machines = Machines::new(&steps, Reader::Root);
    for step in &steps {
        if let Err(complaint) = machines.follow(step) {
            panic!("{complaint}\n{}", machines.logs());
        }
    }
}

/// Returns a machine that has the manual's script in `/tmp/backup`, adapted to the data directory of the tests.
fn machine() -> Lab {
    let page = Page::read(PAGE);
    let script = page.steps.into_iter().find_map(|step| match step {
        Step::Write { content, .. } => Some(content),
        Step::Type(_) => None,
    });

    let lab = Lab::new();
    fs::write(lab.path("/tmp/backup"), script.unwrap().replace("/var/lib", "/tmp")).unwrap();
    lab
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
        let back_up = |index: usize| {
            let networks = wait_until("changes are made", || created.load(Ordering::Relaxed), |n| *n > index);
            (networks, lab.run(&["sh", "/tmp/backup", &format!("/tmp/{index}.tar.gz")]))
        };
        let backups: Vec<_> = (0..BACKUPS).map(back_up).collect();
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
    lab.sh(
        "mkdir /tmp/small; mount -t tmpfs -o size=64k none /tmp/small; sh /tmp/backup /tmp/small/a.tar.gz",
    );
    assert_eq!(lab.sh("stat -c %a /tmp/small/a.tar.gz"), "600\n");
    let before = lab.sh("cksum /tmp/small/*");

    lab.ok(&["run", "--name=noisy", "sh", "-c", "head -c 200000 /dev/urandom | base64"]);
    let output = lab.run(&["sh", "/tmp/backup", "/tmp/small/a.tar.gz"]);
    assert!(output.code != 0 && output.stderr.contains("No space left"), "{output:?}");
    assert_eq!(lab.sh("cksum /tmp/small/*"), before);
}

#[test]
fn a_cluster_node_is_restored_with_its_containers_and_local_networks() {
    let script = Page::read(PAGE).steps.into_iter().find(|step| matches!(step, Step::Write { .. }));
    let parts = [
        Page::read(BEFORE_BACKUP),
        section(PAGE, "Back up a cluster"),
        Page::read(LOSS),
        section(PAGE, "Restore a cluster node"),
        Page::read(AFTER_RESTORE),
    ];
    follow(script.into_iter().chain(parts.into_iter().flat_map(|part| part.steps)).collect());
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
    follow(parts.into_iter().flat_map(|part| part.steps).collect());
}

#[test]
fn the_only_voter_is_restored_from_its_archive_and_a_snapshot() {
    let mut lab = machine();
    lab.ok(&["cluster", "init", "--advertise-addr=127.0.0.1"]);
    lab.ok(&["network", "create", "-d", "overlay", "shared"]);
    lab.run_idle("web", &["--net=shared", "--restart=always"]);
    let address = lab.address("web", "shared");
    lab.ok(&["cluster", "snapshot", "save", "/tmp/snapshot"]);
    lab.sh("sh /tmp/backup /tmp/node.tar.gz --exclude='cluster*'");

    lab.ok(&["rm", "-f", "web"]);
    assert_eq!(lab.term(), 0);
    lab.sh(&format!("rm -r {DATA_DIR}; tar -xzf /tmp/node.tar.gz -C /tmp"));
    lab.start();
    lab.ok(&["cluster", "snapshot", "restore", "--advertise-addr=127.0.0.1", "/tmp/snapshot"]);

    lab.run_idle("client", &["--net=shared"]);
    lab.wait_until_reaches("client", "web");
    assert_eq!(lab.address("web", "shared"), address);
}
