//! The privileges that a rootless daemon has and tries to use on the machine.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::ensure;
use vswitch_tests::Host;
use vswitch_tests::process::Process;
use vswitch_tests::rootless::User;
use vswitch_tests::wait::eventually;

/// The only setuid programs that the daemon may execute. They map the user's subordinate IDs.
const SETUID: [&str; 2] = ["newuidmap", "newgidmap"];

/// Checks that no process of these users has privileges on the machine. Each process must either have no capabilities or run in a
/// nested user namespace, where its capabilities do not apply to the machine.
pub fn assert_unprivileged(host: &Host, users: &[u32]) {
    eventually("there are a daemon, shims and a command", || {
        let (below, beside) = check_unprivileged(host, users);
        ensure!(below > 1 && beside > 0, "{below} in user namespaces, {beside} others");
        Ok(())
    });
}

/// Checks the processes once, and returns how many run inside and outside nested user namespaces.
fn check_unprivileged(host: &Host, users: &[u32]) -> (u32, u32) {
    let own = fs::read_link(host.path("/proc/1/ns/user")).unwrap();
    let (mut below, mut beside) = (0, 0);
    for process in fs::read_dir(host.path("/proc")).unwrap().flatten() {
        let status = fs::read_to_string(process.path().join("status")).unwrap_or_default();
        let value =
            |key: &str| status.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default().trim();
        // The line holds the real, effective, saved and file system UID.
        let ids = value("Uid:").split('\t').filter_map(|id| id.parse::<u32>().ok()).collect::<Vec<_>>();
        if !ids.iter().all(|id| users.contains(id)) {
            assert!(!value("Name:").starts_with("vswitch"), "it has changed its user: {status}");
            continue;
        }
        // setpriv is in the middle of switching to the user.
        if value("Name:") == "setpriv" {
            continue;
        }
        // A process that has exited has no namespace.
        let Ok(namespace) = fs::read_link(process.path().join("ns/user")) else { continue };
        if namespace != own {
            below += 1;
            continue;
        }
        beside += 1;
        for set in ["CapInh:", "CapPrm:", "CapEff:", "CapAmb:"] {
            assert_eq!(u64::from_str_radix(value(set), 16).ok(), Some(0), "{status}");
        }
    }
    (below, beside)
}

/// Returns the system calls in an strace(1) log that failed with EPERM or EACCES.
fn refused(trace: &str) -> BTreeSet<&str> {
    let lines = trace.lines().filter(|line| line.contains("= -1 EPERM") || line.contains("= -1 EACCES"));
    lines.map(|line| line.split_once(' ').map_or(line, |(_, call)| call.trim())).collect()
}

/// Paths of the programs that were executed in a trace.
fn executed(trace: &str) -> BTreeSet<&str> {
    let lines = trace.lines().filter(|line| line.contains("execve(\"") && !line.contains("= -1"));
    lines.filter_map(|line| line.split('"').nth(1)).collect()
}

#[test]
fn no_right_on_the_machine_is_asked_for() {
    let host = Host::new();
    let user = User::new(&host);
    // Run by root, strace leaves the setuid bits of newuidmap in effect.
    let environment = ["env", "-i", "PATH=/usr/bin:/bin", "HOME=/tmp/own", "XDG_RUNTIME_DIR=/run/user/1717"];
    let strace = ["strace", "-f", "-qq", "-s", "200", "-o", "/run/trace", "-u", "lab"];
    let mut tracer = Process::spawn(&host, &[&environment[..], &strace, &["/mnt/vswitchd"]].concat());
    user.waits_for_daemon("", &tracer);
    user.ok(&["network", "create", "net"]);
    user.ok(&["run", "-d", "--name=a", "-p", "8080:80", "sleep", "100000"]);
    user.ok(&["network", "connect", "net", "a"]);
    user.ok(&["run", "--rm", "--net=net", "busybox", "ping", "-c", "1", "a"]);
    user.ok(&["rm", "-f", "a"]);
    user.ok(&["network", "rm", "net"]);
    host.sh("kill -TERM $(pgrep -x vswitchd)");
    assert_eq!(tracer.wait(), 0, "{}", tracer.output());
    let trace = fs::read(host.path("/run/trace")).unwrap();
    let trace = String::from_utf8_lossy(&trace);
    assert_eq!(refused(&trace), BTreeSet::new());
    let programs = executed(&trace);
    assert!(programs.iter().any(|path| path.ends_with("/newuidmap")), "{programs:?}");
    for path in programs {
        let Ok(file) = fs::metadata(host.path(path)) else { continue };
        let is_allowed = SETUID.iter().any(|name| path.ends_with(name));
        assert!(file.permissions().mode() & 0o6000 == 0 || is_allowed, "{path} has the setuid bit");
    }
}
