//! Containers whose programs AppArmor confines. These steps change the kernel's policy, so they run only in a guest.

use std::fs;

use vswitch_tests::ctl::assert_says;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab, rootless};

const PROFILE: &str = include_str!("../../../packaging/apparmor.in");

fn load(profile: &str) {
    let script = "mount -t securityfs none /sys/kernel/security; apparmor_parser --replace --skip-cache";
    Host::new().run_with_input(&["sh", "-ec", script], profile.as_bytes()).succeeded(profile);
}

/// Loads the package's profile under a name, for the vswitchd in a directory.
fn attach(name: &str, directory: &str) {
    load(&PROFILE.replace("vswitchd @BINDIR@", &format!("{name} {directory}")));
}

/// Loads the package's profile, and Debian's profile for tcpdump.
pub fn load_policy() {
    attach("vswitchd", "/{mnt,run/own/build}");
    load(&fs::read_to_string("/etc/apparmor.d/usr.bin.tcpdump").unwrap());
}

fn run_tcpdump(lab: &Lab, name: &str) {
    lab.ok(&["run", "-d", "--name", name, "--", "tcpdump", "-Z", "root", "-ni", "eth0"]);
    wait_until("tcpdump listens", || lab.ctl(&["logs", name]).stderr, |log| log.contains("listening on"));
    let label = lab.path(format!("/proc/{}/attr/apparmor/current", lab.inspect(name).state.pid));
    assert_eq!(fs::read_to_string(label).unwrap(), "tcpdump (enforce)\n");
}

fn confined_programs_stop(host: Host) {
    let mut lab = Lab::with(host, &[]);
    for name in ["killed", "stopped", "removed", "shutdown"] {
        run_tcpdump(&lab, name);
    }
    lab.ok(&["kill", "killed"]);
    assert_eq!(lab.wait_until_exited("killed"), 137);
    // When the host shuts down, the shim gets SIGTERM and stops its container without the daemon.
    lab.sh(&format!("kill $(cut -d ' ' -f 4 /proc/{}/stat)", lab.inspect("shutdown").state.pid));
    assert_eq!(lab.wait_until_exited("shutdown"), 0);
    lab.kill9();
    lab.start();
    lab.ok(&["stop", "stopped"]);
    assert_eq!(lab.wait_until_exited("stopped"), 0);
    lab.ok(&["rm", "-f", "removed"]);
}

pub fn confined_programs_stop_as_root() {
    confined_programs_stop(Host::new());
}

pub fn confined_programs_stop_without_root() {
    let host = Host::new();
    rootless::run_daemons_as_user(&host);
    confined_programs_stop(host);
}

/// The daemon keeps a profile with another name, so its shims have a label.
pub fn forbidden_signals_are_reported() {
    attach("vswitchd", "/nowhere");
    attach("custom", "/mnt");
    let mut lab = Lab::new();
    run_tcpdump(&lab, "old");
    for command in [&["stop", "-t", "0", "old"][..], &["rm", "-f", "old"]] {
        assert_says(&lab.fails(command, 1), &["Permission denied", "AppArmor"]);
    }
    attach("custom", "/nowhere");
    attach("vswitchd", "/mnt");
    lab.term();
    lab.start();
    lab.ok(&["stop", "old"]);
    assert_eq!(lab.wait_until_exited("old"), 0);
}
