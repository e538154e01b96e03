//! Rootless daemons: containers, ports, DNS names and clusters without root.

vswitch_needs::needs!(Root);

use anyhow::ensure;
use vswitch_tests::Host;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::process::Process;
use vswitch_tests::rootless::User;
use vswitch_tests::wait::{eventually, wait_until};

mod detached_netns;
mod docker;
mod dpdk;
mod isolation;
mod rights;
mod several;
mod single_user;

#[test]
fn a_user_has_containers_with_names_and_ports() {
    let host = Host::new();
    let user = User::new(&host);
    let mut daemon = user.starts_daemon("", &[]);
    assert_says(&user.ok(&["info"]), &["Mode: user namespace", "/run/user/1717/vswitch/vswitchd.sock"]);
    // Under sudo, root inherits the user's environment. Root's commands must not follow symlinks that the user controls.
    user.does(&["sh", "-ec", "mkdir /tmp/own/vswitch; ln -s /etc/passwd /tmp/own/vswitch/vswitchd.sock"]);
    // That also applies if a symlink owned by root points to the user's symlink.
    user.does(&["ln", "-s", "/run/real", "/tmp/own/way"]);
    host.sh("mkdir -p /run/real/vswitch; touch /run/real/vswitch/vswitchd.sock; ln -s /tmp/own/way /run/way");
    for directory in ["/run/user/1717", "/tmp/own", "/run/way"] {
        let output = host.run(&["env", &format!("XDG_RUNTIME_DIR={directory}"), "/mnt/vswitchctl", "ps"]);
        assert!(output.stderr.contains("unix:///run/vswitch/vswitchd.sock: there is no"), "{output:?}");
    }
    let web = [
        "run",
        "-d",
        "--name=web",
        "-p",
        "8080:80",
        "--",
        "busybox",
        "httpd",
        "-f",
        "-p",
        "80",
        "-h",
        "/etc",
    ];
    user.ok(&web);
    user.ok(&["run", "-d", "--name=client", "sleep", "100000"]);
    let command = user.spawns(&["/mnt/vswitchctl", "events"]);
    rights::assert_unprivileged(&host, &[1717]);
    drop(command);
    let is_served = |what: &str| {
        eventually(&format!("{what} is served"), || {
            for command in [
                &["/mnt/vswitchctl", "exec", "client", "busybox", "wget", "-qO-", "http://web/hostname"][..],
                &["busybox", "wget", "-qO-", "http://127.0.0.1:8080/hostname"],
            ] {
                let output = user.run(command);
                ensure!(output.code == 0 && !output.stdout.is_empty(), "{output:?}");
            }
            Ok(())
        });
    };
    is_served("a container");
    // The user's subordinate IDs provide the other users inside the container.
    assert!(user.ok(&["run", "--rm", "-u", "1234", "id", "-u"]).starts_with("1234"));

    // Containers keep running without the daemon, and the next daemon finds them.
    daemon.signal("KILL");
    daemon.wait();
    let mut daemon = user.starts_daemon("", &[]);
    is_served("a container from before");
    assert!(
        user.ok(&["exec", "client", "hostname"]).starts_with("client") || !user.ok(&["ps", "-q"]).is_empty()
    );
    user.ok(&["rm", "-f", "web", "client"]);
    daemon.signal("TERM");
    assert_eq!(daemon.wait(), 0, "{}", daemon.output());
}

#[test]
fn a_daemon_that_lost_its_socket_at_logout_is_named() {
    let host = Host::new();
    let user = User::new(&host);
    let pid = user.does(&["/mnt/vswitchd", "--detach"]);
    let kill = format!("kill {}", pid.trim());
    user.ok(&["run", "-d", "--name=idle", "sleep", "100000"]);

    host.sh("rm -r /run/user/1717/*");
    assert_says(&user.ctl(&["ps"]).stderr, &["is running", "restart it", &format!("`{kill}`")]);
    assert_says(&user.ctl(&["-H", "unix:///run/other.sock", "ps"]).stderr, &["start vswitchd, or"]);

    // The lock file still has the process ID after the daemon has ended.
    user.does(&["sh", "-c", &kill]);
    wait_until("the daemon has ended", || user.ctl(&["ps"]), |ps| ps.stderr.contains("start vswitchd, or"));
    user.does(&["/mnt/vswitchd", "--detach"]);
    user.ok(&["exec", "idle", "true"]);
    user.ok(&["rm", "-f", "idle"]);
}

#[test]
fn a_user_is_served_if_proc_hides_processes() {
    let host = Host::new();
    let user = User::new(&host);
    host.sh("mount -t proc -o hidepid=2 proc /proc");
    assert_eq!(user.ok(&["impair", "run", "--delay=1ms", "echo", "hello"]), "hello\n");

    let _daemon = user.starts_daemon("", &[]);
    assert_eq!(user.ok(&["run", "--rm", "echo", "hello"]), "hello\n");

    // A hidden process in a nested PID namespace might belong to a container.
    let nested = format!("unshare --pid --fork {} /mnt/vswitchctl ps", user.prefix().join(" "));
    assert_says(&host.run(&["sh", "-c", &nested]).stderr, &["cannot identify the process"]);
}

#[test]
fn daemons_on_three_loopback_addresses_are_three_hosts() {
    let host = Host::new();
    super::three_daemons_are_three_hosts(&User::new(&host));
}

/// Script that builds a source of subordinate IDs, like one that a directory service provides to the shadow tools
/// (nsswitch.conf(5), `subid`). It gives the user `lab` two ranges.
const DIRECTORY_SERVICE: &str = r#"
mkdir /run/own/lib
cat >/run/own/ids.c <<'END'
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <sys/types.h>
struct range { unsigned long start, count; };
static const struct range RANGES[] = { { 5000000, 1000 }, { 6000000, 60000 } };
int shadow_subid_has_range(const char *owner, unsigned long start, unsigned long count, int kind, bool *has) {
    *has = false;
    for (int i = 0; i < 2 && strcmp(owner, "lab") == 0; i++)
        *has |= start >= RANGES[i].start && start + count <= RANGES[i].start + RANGES[i].count;
    return 0;
}
int shadow_subid_list_owner_ranges(const char *owner, int kind, struct range **ranges, int *count) {
    *count = strcmp(owner, "lab") == 0 ? 2 : 0;
    *ranges = malloc(sizeof RANGES);
    memcpy(*ranges, RANGES, sizeof RANGES);
    return 0;
}
void shadow_subid_free(void *memory) {
    free(memory);
}
int shadow_subid_find_subid_owners(unsigned long id, int kind, uid_t **owners, int *count) {
    return 3;
}
END
cc -shared -fPIC -o /run/own/lib/libsubid_directory.so /run/own/ids.c
: >/etc/subuid
: >/etc/subgid
echo 'subid: directory' >>/etc/nsswitch.conf
echo /run/own/lib >/etc/ld.so.conf.d/directory.conf
mount -t tmpfs none /var/cache/ldconfig
ldconfig -X -i
"#;

#[test]
fn further_ids_come_from_a_directory_service() {
    let host = Host::new();
    let user = User::new(&host);
    host.sh(DIRECTORY_SERVICE);
    let daemon = user.starts_daemon("", &[]);
    assert!(!daemon.output().contains("only pretended"), "{}", daemon.output());
    assert!(user.ok(&["run", "--rm", "-u", "1234", "id", "-u"]).starts_with("1234"));
}

#[test]
fn a_missing_right_is_named_with_its_remedy() {
    let host = Host::new();
    let user = User::new(&host);
    let refused = |args: &[&str], remedy: &str| {
        let output = user.run(args);
        assert_eq!((output.code, output.stderr.lines().count()), (1, 1), "{output:?}");
        assert!(output.stderr.contains(remedy), "{output:?}");
    };
    host.sh("chmod 0600 /run/own/tun");
    refused(&["/mnt/vswitchd"], "chmod 0666 /dev/net/tun");
    host.sh("chmod 0666 /run/own/tun");
    refused(&["env", "-u", "XDG_RUNTIME_DIR", "/mnt/vswitchd"], "XDG_RUNTIME_DIR or HOME is not set");
    refused(&["/mnt/vswitchd", "--rootless=docker"], "systemctl --user start docker");
    // The limit applies to a user namespace and its descendants, so set it in a nested namespace instead of the machine's.
    let none = "echo 0 >/proc/sys/user/max_user_namespaces; exec /mnt/vswitchd --rootless=on";
    let inside = ["unshare", "--user", "--map-root-user", "sh", "-ec", none];
    refused(&inside, "sysctl user.max_user_namespaces=");

    // Without subordinate IDs, containers still work.
    host.sh(": >/etc/subuid; echo 1 0 >/proc/sys/net/ipv4/ping_group_range; mkdir -p /run/systemd/system");
    let mut daemon = user.starts_daemon("", &[]);
    assert!(daemon.output().contains("usermod --add-subuids"), "{}", daemon.output());
    assert!(user.ok(&["run", "--rm", "id", "-u"]).starts_with('0'));
    let warnings = || user.ctl(&["info"]).stderr;
    let missing = warnings();
    for remedy in
        ["get subordinate IDs", "ip_unprivileged_port_start=80", "ping_group_range=", "enable-linger"]
    {
        assert_eq!(missing.lines().filter(|line| line.contains(remedy)).count(), 1, "{remedy}: {missing}");
    }
    // `doctor` does not warn about ports below 1024, because publishing such a port reports the problem.
    let found = user.ctl(&["doctor"]).stdout;
    assert_says(&found, &["Warnings:\n", "get subordinate IDs", "ping_group_range=", "enable-linger"]);
    assert!(!found.contains("ip_unprivileged_port_start"), "{found}");

    // With all permissions in place, there are no warnings.
    daemon.signal("TERM");
    daemon.wait();
    host.sh("cat /etc/subgid >/etc/subuid; rm -r /run/systemd
         echo 80 >/proc/sys/net/ipv4/ip_unprivileged_port_start
         echo 0 2147483647 >/proc/sys/net/ipv4/ping_group_range");
    let _daemon = user.starts_daemon("", &[]);
    assert_eq!(warnings(), "");

    // The daemon has no access to other users' containers.
    let other = Process::spawn(&host, &["unshare", "--net", "sleep", "100000"]);
    let refused = user.ctl(&["adopt", "--pid", &other.pid().to_string(), "--name=other"]);
    assert_eq!((refused.code, refused.stderr.lines().count()), (2, 1), "{refused:?}");
    assert_says(&refused.stderr, &["podman unshare vswitchd", "vswitchd --rootless=docker"]);
}

/// `ip netns exec` creates a mount namespace, which ends when the daemon leaves it. `/mnt` is a mount point.
#[test]
fn a_daemon_under_ip_netns_exec_finds_its_shim() {
    let host = Host::new();
    let user = User::new(&host);
    host.sh("ip netns add other; ip -n other link set lo up");
    let command = format!("exec ip netns exec other {} /mnt/vswitchd", user.prefix().join(" "));
    let daemon = Process::spawn(&host, &["sh", "-c", &command]);
    user.waits_for_daemon("", &daemon);
    assert_eq!(user.ok(&["run", "--rm", "echo", "hello"]), "hello\n");
}
