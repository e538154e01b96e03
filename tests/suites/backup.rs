//! Backups that the script of docs/backup.md makes while vswitchd runs.

vswitch_needs::needs!(Root);

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use vswitch_tests::Lab;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::pages::{Page, Step};
use vswitch_tests::wait::wait_until;

const BACKUPS: usize = 10;

/// Returns a machine that has the manual's script in `/tmp/backup`, adapted to the data directory of the tests.
fn machine() -> Lab {
    let page = Page::read(include_str!("../../docs/backup.md"));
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
