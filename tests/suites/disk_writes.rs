//! The amount of data that reaches the block device under the data directory.

vswitch_needs::needs!(Root);

use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

/// Number of crashes, 11 seconds apart, in the 30 seconds after which Linux writes dirty pages back.
const CRASHES: u64 = 3;

#[test]
fn restarted_container_stops_after_its_runtime_files_are_deleted() {
    let lab = Lab::with_idle(&["neighbor"]);
    lab.ok(&[
        "run",
        "-d",
        "--name=crash",
        "--restart=always",
        "--",
        "sh",
        "-c",
        "echo up; exec sleep 100000",
    ]);
    wait_until("it runs", || lab.ok(&["logs", "crash"]), |log| log == "up\n");
    lab.sh(&format!("kill -KILL {}", lab.inspect("crash").state.pid));
    wait_until("it restarts", || lab.ok(&["logs", "crash"]), |log| log == "up\nup\n");
    lab.sh("ls /run/vswitch/vswitchd.sock.hosts/*.sock; rm -r /run/vswitch/vswitchd.sock.hosts");
    lab.ok(&["restart", "-t0", "crash"]);
    lab.wait_until_reaches("crash", "neighbor");
}

#[test]
fn crashing_container_writes_little_to_the_disk() {
    let host = Host::new();
    // Without a journal, the amount does not depend on how often its commit timer fires.
    host.sh(&format!(
        "mkfs.ext4 -q -b 4096 -O ^has_journal -E lazy_itable_init=0 /tmp/disk 32M
         mkdir -p {DATA_DIR}; mount -o loop /tmp/disk {DATA_DIR}"
    ));
    let mut lab = Lab::with(host, &[]);
    (0..20).for_each(|index| _ = lab.run_idle(&format!("idle{index}"), &[]));
    lab.ok(&[
        "run",
        "-d",
        "--name=crash",
        "--restart=always",
        "--",
        "sh",
        "-c",
        "echo up; exec sleep 100000",
    ]);
    let wait_for_run = |run| {
        wait_until(
            "the command runs",
            || lab.ok(&["logs", "crash"]).lines().count() as u64,
            |runs| *runs == run,
        )
    };
    let written_kib = || {
        let stat =
            lab.sh(&format!("sync -f {DATA_DIR}; cat /sys/dev/block/$(mountpoint -d {DATA_DIR})/stat"));
        stat.split_whitespace().nth(6).unwrap().parse::<u64>().unwrap() / 2
    };
    wait_for_run(1);
    let mut before = 0;
    for crash in 0..=CRASHES {
        lab.sh(&format!("kill -KILL {}", lab.inspect("crash").state.pid));
        wait_for_run(crash + 2);
        // The first exit creates a file.
        if crash == 0 {
            before = written_kib();
        }
    }
    let per_crash = (written_kib() - before) / CRASHES;
    assert!((8..=28).contains(&per_crash), "{per_crash} KiB per crash");
    assert!(lab.exec_ok("idle0", &["cat", "/etc/hosts"]).contains("crash"));

    // The next daemon finds the container through the reused files, and nothing stays on the tmpfs.
    let container = lab.inspect("crash");
    lab.kill9();
    lab.start();
    lab.exec_ok("crash", &["true"]);
    assert_eq!(lab.inspect("crash").state.pid, container.state.pid);
    lab.ok(&["rm", "-f", "crash"]);
    assert_eq!(lab.sh(&format!("find /run -name '{}*'", container.id)), "");
}
