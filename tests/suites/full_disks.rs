//! Containers on a host whose data directory is on a full or read-only file system.

vswitch_needs::needs!(Root);

use vswitch_proto::api::{ClusterStatus, Info};
use vswitch_tests::cluster::{self, Cluster};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::process::Process;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

const FULL: &str = "No space left on device";
const READ_ONLY: &str = "Read-only file system";

fn lab_on_ext4() -> Lab {
    Lab::with(with_ext4(Host::new()), &[])
}

fn with_ext4(host: Host) -> Host {
    host.sh(&format!(
        "mkfs.ext4 -q -b 4096 /tmp/disk 16M; mkdir -p {DATA_DIR}; mount -o loop,errors=remount-ro /tmp/disk {DATA_DIR}"
    ));
    host
}

pub fn fill_disk(lab: &Lab) {
    // Writing the data back releases blocks that were reserved for metadata.
    lab.sh(&format!(
        "for round in 1 2; do dd if=/dev/zero bs=4k >>{DATA_DIR}/filler 2>/dev/null || true; sync -f {DATA_DIR}; done"
    ));
}

pub fn free_space(lab: &Lab) {
    lab.sh(&format!("rm {DATA_DIR}/filler; sync -f {DATA_DIR}"));
}

/// Uses up the journal's preallocated space with ever smaller changes.
pub fn fill_journal(lab: &Lab) {
    let mut number = 0;
    for bytes in [30_000, 4000, 500, 0] {
        let label = format!("--label=note={}", "x".repeat(bytes));
        loop {
            number += 1;
            let subnet = format!("--subnet=10.77.{number}.0/24");
            if lab.ctl(&["network", "create", &label, &subnet, &format!("n{number}")]).code != 0 {
                break;
            }
        }
    }
    let fails = || lab.ctl(&["network", "create", "more"]).stderr;
    wait_until("the journal is full", fails, |error| error.contains("the store is unavailable"));
}

/// Starts a job that counts its runs outside the data directory, and exits with 0 after [`finish_job`].
fn run_job(lab: &Lab, name: &str) {
    lab.sh(&format!("mkdir /tmp/{name}"));
    let script = "echo run >>/tmp/job/runs; until [ -e /tmp/job/end ]; do sleep 0.1; done; echo done";
    let volume = format!("/tmp/{name}:/tmp/job");
    lab.ok(&["run", "-d", "--name", name, "--restart=on-failure", "-v", &volume, "--", "sh", "-c", script]);
}

fn finish_job(lab: &Lab, name: &str) {
    lab.sh(&format!("touch /tmp/{name}/end"));
}

fn assert_succeeded_once(lab: &Lab, name: &str) {
    assert_eq!(lab.wait_until_exited(name), 0, "{name}");
    assert_eq!(lab.sh(&format!("cat /tmp/{name}/runs")).lines().count(), 1, "{name}");
}

/// Lets a job finish while no daemon is running.
fn finish_job_without_daemon(lab: &mut Lab, name: &str) {
    let pid = lab.inspect(name).state.pid;
    let shim = lab.sh(&format!("awk '/^PPid:/ {{ printf $2 }}' /proc/{pid}/status"));
    lab.kill9();
    finish_job(lab, name);
    wait_until_ended(lab, shim.trim().parse().unwrap());
}

fn wait_until_ended(lab: &Lab, pid: u32) {
    let status = || lab.sh(&format!("grep '^State:' /proc/{pid}/status 2>/dev/null || true"));
    wait_until("the process ends", status, |status| status.is_empty() || status.contains("zombie"));
}

/// Kills a container's process behind the daemon's back, and returns its PID.
fn crash(lab: &Lab, name: &str) -> u32 {
    let pid = lab.inspect(name).state.pid;
    lab.sh(&format!("kill -KILL {pid}"));
    pid
}

fn wait_until_restarted(lab: &Lab, name: &str, old_pid: u32) {
    let state = || lab.inspect(name).state;
    wait_until("the container restarts", state, |state| ![0, old_pid].contains(&state.pid));
}

fn assert_doctor_names_disk(lab: &Lab, cause: &str) {
    let doctor = lab.ctl(&["doctor"]);
    assert_ne!(doctor.code, 0, "{doctor:?}");
    assert_says(&doctor.stdout, &[&format!("the disk of the data directory {DATA_DIR}"), cause]);
}

/// Starts the containers that [`assert_processes_end`] needs.
fn run_servers(lab: &Lab) {
    for name in ["stopped", "killed", "removed"] {
        lab.run_idle(name, &["--restart=unless-stopped"]);
    }
    lab.run_idle("plain", &[]);
}

/// Checks that every way to end a process works while the journal cannot be written because of `cause`.
fn assert_processes_end(lab: &Lab, cause: &str) {
    for name in ["stopped", "plain"] {
        let pid = lab.inspect(name).state.pid;
        assert_says(&lab.fails(&["restart", "-t0", name], 1), &[cause]);
        assert_eq!(lab.inspect(name).state.pid, pid, "{name}");
        lab.exec_ok(name, &["true"]);
    }

    for (command, name, done) in [
        (&["stop", "-t0"][..], "stopped", "was stopped"),
        (&["kill"], "killed", "received the signal"),
        (&["rm", "-f"], "removed", "was killed, but not removed"),
    ] {
        let pid = lab.inspect(name).state.pid;
        assert_says(&lab.fails(&[command, &[name]].concat(), 1), &[done, cause]);
        wait_until_ended(lab, pid);
        assert_eq!(lab.wait_until_exited(name), 137, "{name}");
    }
    assert_says(&lab.fails(&["stop", "stopped"], 1), &["was stopped", cause]);

    // Without a restart policy, there is nothing that the next daemon would not find out.
    lab.ok(&["stop", "-t0", "plain"]);
    assert_eq!(lab.wait_until_exited("plain"), 137);
}

#[test]
fn exits_and_stops_are_stored_when_the_journal_can_grow_again() {
    let mut lab = lab_on_ext4();
    run_servers(&lab);
    lab.run_idle("server", &["--restart=always"]);
    lab.run_idle("temporary", &["--rm"]);
    lab.ok(&["create", "--name=created", "--", "sleep", "100000"]);
    fill_disk(&lab);
    fill_journal(&lab);

    let pid = crash(&lab, "server");
    let server = || lab.inspect("server");
    let server = wait_until("the server waits", server, |server| server.waits_for.concat().contains(FULL));
    assert_eq!((server.state.status.as_str(), server.state.exit_code), ("restarting", 137));
    assert_processes_end(&lab, FULL);
    assert_says(&lab.fails(&["start", "created"], 1), &["was started", FULL]);
    assert_doctor_names_disk(&lab, FULL);
    // Removing this container's files frees too little space for the journal.
    crash(&lab, "temporary");
    lab.wait_until_gone("temporary");
    let finished_at = lab.inspect("stopped").state.finished_at;

    free_space(&lab);
    wait_until_restarted(&lab, "server", pid);
    lab.wait_until_reaches("server", "created");
    let info: Info = lab.http("GET", "/v1/info", "").parsed();
    assert!(!info.warnings.concat().contains("disk"), "{info:?}");
    lab.ok(&["rm", "-f", "removed"]);

    lab.kill9();
    lab.start();
    assert_eq!(lab.inspect("stopped").state.finished_at, finished_at);
    for name in ["stopped", "killed", "plain"] {
        assert_eq!(lab.inspect(name).state.status, "exited", "{name}");
    }
    assert!(!lab.names().contains(&"temporary".into()));
}

#[test]
fn jobs_run_once_and_servers_return_on_a_full_disk() {
    let mut lab = lab_on_ext4();
    run_job(&lab, "watched");
    run_job(&lab, "unwatched");
    lab.run_idle("server", &["--restart=always"]);
    lab.run_idle("limited", &["--restart=on-failure:1"]);
    // This container's restart needs space for a new file.
    lab.run_idle("edited", &["--restart=always"]);
    lab.exec_ok("edited", &["sh", "-c", "echo '# edited' >>/etc/resolv.conf"]);
    let unwatched = lab.inspect("unwatched").id;
    fill_disk(&lab);

    finish_job(&lab, "watched");
    assert_succeeded_once(&lab, "watched");
    assert_doctor_names_disk(&lab, FULL);
    finish_job_without_daemon(&mut lab, "unwatched");
    // The exit code is on the disk, so it would also survive a reboot.
    assert_says(&lab.sh(&format!("cat {DATA_DIR}/containers/{unwatched}/exit.json")), &[":0"]);
    lab.start();
    assert_succeeded_once(&lab, "unwatched");

    fill_disk(&lab);
    let pids = ["edited", "limited"].map(|name| (name, crash(&lab, name)));
    let waiting = || lab.http("GET", "/v1/info", "").parsed::<Info>().waiting;
    let waiting = wait_until("both restarts are retried", waiting, |waiting| {
        waiting.len() == 2 && waiting.iter().all(|wait| wait.attempts >= 3)
    });
    waiting.iter().for_each(|wait| assert_says(&wait.reason, &[DATA_DIR, FULL]));
    // Only an attempt that is written to the journal counts as a restart.
    assert_eq!(["edited", "limited"].map(|name| lab.inspect(name).restart_count), [1, 0]);
    wait_until_restarted(&lab, "server", crash(&lab, "server"));

    free_space(&lab);
    for (name, pid) in pids {
        wait_until_restarted(&lab, name, pid);
    }
    assert_succeeded_once(&lab, "watched");
}

#[test]
fn a_restart_that_waits_for_the_disk_leases_no_address() {
    let cluster = Cluster::without_daemons();
    let lab = cluster::daemon(with_ext4(cluster.plug(0)), 0, &[]);
    lab.ok(&["cluster", "init"]);
    lab.ok(&["network", "create", "-d", "overlay", "--subnet=10.5.0.0/24", "blue"]);
    lab.run_idle("server", &["--restart=on-failure:1", "--net=blue", "--ip=10.5.0.99"]);
    fill_disk(&lab);

    let pid = crash(&lab, "server");
    let committed_after = |attempts| {
        let waiting = || lab.http("GET", "/v1/info", "").parsed::<Info>().waiting;
        wait_until("the restart is retried", waiting, |all| all.iter().any(|wait| wait.attempts >= attempts));
        lab.http("GET", "/v1/cluster", "").parsed::<ClusterStatus>().committed
    };
    let before = committed_after(2);
    // The container's address may be released late, but each attempt that leases it would add two changes.
    let changes = committed_after(5) - before;
    assert!(changes < 4, "{changes} changes");

    free_space(&lab);
    wait_until_restarted(&lab, "server", pid);
}

#[test]
fn containers_stop_after_ext4_turns_read_only() {
    let mut lab = lab_on_ext4();
    run_servers(&lab);
    run_job(&lab, "job");
    lab.sh(&format!("echo test >/sys/fs/ext4/$(basename $(findmnt -no SOURCE {DATA_DIR}))/trigger_fs_error"));
    assert_doctor_names_disk(&lab, READ_ONLY);
    assert_processes_end(&lab, READ_ONLY);

    finish_job_without_daemon(&mut lab, "job");
    lab.start();
    assert_succeeded_once(&lab, "job");
}

#[test]
fn files_are_removed_when_the_disk_is_writable_again() {
    let mut lab = Lab::new();
    let id = lab.run_idle("temporary", &["--rm"]);
    let pid = lab.inspect("temporary").state.pid;
    lab.kill9();
    lab.sh(&format!("kill -KILL {pid}; mount --bind -o ro {DATA_DIR} {DATA_DIR}"));
    lab.start();
    lab.wait_until_gone("temporary");
    let directories = || lab.sh(&format!("ls {DATA_DIR}/containers"));
    assert_says(&directories(), &[&id]);

    lab.sh(&format!("mount -o remount,bind,rw {DATA_DIR}"));
    wait_until("the files are removed", directories, String::is_empty);
}

#[test]
fn logs_that_cannot_be_written_end_no_process() {
    // The limit on the size of files also applies to the container's log.
    for log in ["/dev/full", "/tmp/log"] {
        let lab = Lab::without_daemon(Host::new(), &[]);
        let script = format!(
            "truncate -s 1M /tmp/log; exec prlimit --fsize=1048576 /mnt/vswitchd --data-dir {DATA_DIR} >>{log} 2>&1"
        );
        let mut daemon = Process::spawn(&lab, &["sh", "-c", &script]);
        wait_until("the daemon answers", || lab.ctl(&["ps"]), |output| output.code == 0);

        lab.ok(&["run", "-d", "--name=job", "--", "head", "-c", "300000", "/dev/zero"]);
        assert_eq!(lab.wait_until_exited("job"), 0, "{log}");
        daemon.signal("TERM");
        assert_eq!(daemon.wait(), 0, "{log}");
    }
}
