//! Accounts without subordinate IDs, whose containers only pretend to change users.

use vswitch_tests::ctl::assert_says;
use vswitch_tests::rootless::{User, remove_subordinate_ids, run_daemons_as_user};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

/// Program that makes each call that changes a user, a group or an owner, and then prints the IDs that it has.
const CHANGE_IDS: &str = "
import os
file = open('/tmp/file', 'w')
os.chown('/tmp/file', 7, 7), os.lchown('/tmp/file', 7, 7), os.fchown(file.fileno(), 7, 7)
os.chown('file', 7, 7, dir_fd=os.open('/tmp', os.O_RDONLY))
os.setgroups([7]), os.setgid(7), os.setregid(7, 7), os.setresgid(7, 7, 7)
os.setuid(7), os.setreuid(7, 7), os.setresuid(7, 7, 7)
print(os.getuid(), os.getgid(), os.stat('/tmp/file').st_uid)
";

fn lab_without_ids() -> Lab {
    let host = Host::new();
    remove_subordinate_ids(&host);
    run_daemons_as_user(&host);
    Lab::with(host, &[])
}

#[test]
fn user_changes_are_pretended_without_subordinate_ids() {
    let lab = lab_without_ids();
    assert_says(&lab.ctl(&["info"]).stderr, &["user changes in containers are only pretended"]);
    lab.run_idle("idle", &[]);
    assert_eq!(lab.exec_ok("idle", &["python3", "-c", CHANGE_IDS]), "0 0 0\n");
    assert_eq!(lab.ok(&["run", "--rm", "--init", "python3", "-c", CHANGE_IDS]), "0 0 0\n");

    lab.ok(&["run", "-d", "--name=tcpdump", "--", "tcpdump", "-lni", "eth0", "icmp"]);
    let log = || lab.ctl(&["logs", "tcpdump"]);
    wait_until("tcpdump listens", log, |log| log.stderr.contains("listening on"));
    lab.assert_reaches("idle", "tcpdump");
    wait_until("tcpdump shows the ping", log, |log| log.stdout.contains("ICMP echo request"));
}

#[test]
fn the_warning_about_a_missing_newuidmap_ends_with_its_remedy() {
    let host = Host::new();
    let daemon = User::new(&host).spawns(&["env", "PATH=/nonexistent", "/mnt/vswitchd"]);
    daemon.wait_for("newuidmap is missing: install the package uidmap\n");
}

#[test]
fn a_requested_user_is_never_pretended() {
    let lab = lab_without_ids();
    lab.run_idle("idle", &[]);
    for command in [&["run", "--rm", "--user=7", "id"][..], &["exec", "--user=7", "idle", "id"]] {
        let refused = lab.ctl(command);
        assert!(refused.code != 0 && refused.stdout.is_empty(), "{refused:?}");
        assert_says(&refused.stderr, &["cannot switch to user 7", "without subordinate IDs", "omit --user"]);
    }
}

#[test]
fn user_changes_are_real_with_subordinate_ids() {
    let lab = Lab::with_ports("rootless");
    assert!(!lab.ctl(&["info"]).stderr.contains("pretended"));
    assert_says(&lab.ctl(&["run", "--rm", "--user=2000000000", "id"]).stderr, &["outside the range"]);
    assert_eq!(lab.ok(&["run", "--rm", "python3", "-c", CHANGE_IDS]), "7 7 7\n");
}

/// System call 20 of the 32-bit interface is `getpid`.
#[cfg(target_arch = "x86_64")]
#[test]
fn system_calls_of_32_bit_programs_still_work() {
    let lab = lab_without_ids();
    let source =
        br#"int main(void) { int pid = 20; __asm__ volatile("int $0x80" : "+a"(pid)); return pid <= 0; }"#;
    lab.run_with_input(&["cc", "-x", "c", "-o", "/tmp/getpid", "-"], source).succeeded("cc");
    // Some kernels have no 32-bit interface.
    if lab.run(&["/tmp/getpid"]).code == 0 {
        lab.ok(&["run", "--rm", "-v", "/tmp/getpid:/tmp/getpid", "/tmp/getpid"]);
    }
}

#[test]
fn a_looping_entry_point_is_explained() {
    const ENTRY_POINT: &str = r#"if [ "$(id -u)" = 0 ]; then exec setpriv --reuid=65534 sh -c "$0" "$0"; fi"#;
    let command = ["sh", "-c", ENTRY_POINT, ENTRY_POINT];
    let explanation = ["user changes are only pretended", "--user root"];
    let lab = lab_without_ids();

    assert_says(&lab.ctl(&[&["run", "-d", "--name=loop"], &command[..]].concat()).stderr, &explanation);
    assert_says(&lab.ctl(&["logs", "loop"]).stderr, &explanation);
    lab.ok(&["rm", "-f", "loop"]);
    assert_eq!(lab.ctl(&["run", "--rm", "true"]).stderr.matches(explanation[0]).count(), 1);

    let failed = lab.ctl(&[&["run", "--rm", "--user", "root"], &command[..]].concat());
    assert!(failed.code != 0 && failed.stderr.starts_with("setpriv: "), "{failed:?}");
}
