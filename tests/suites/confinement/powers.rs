//! The capabilities of a root daemon's containers. The public functions also run on a stock kernel.

use std::env;
use std::path::Path;

use vswitch_tests::ctl::{assert_says, only_line};
use vswitch_tests::process::Process;
use vswitch_tests::rootless::{PROBE_FABRIC, REFUSED};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab, binary, frr, xdp};

use super::{assert_each_way_prints, lab_up, run};

/// Docker's default capabilities without `MKNOD`.
const DOCKERS: u64 = 0xa004_25fb;
const NET_ADMIN: u64 = 1 << 12;
const IPC_LOCK: u64 = 1 << 14;

/// Script that prints each of its attempts that the kernel allows. None of them would do harm.
pub const CHANGE_HOST: &str = r#"
attempt() { if (eval "$1") >/dev/null 2>&1; then echo "allowed: $1"; fi; }
mkdir -p /tmp/point
attempt 'chmod 666 /dev/full'
attempt 'chmod 666 /proc/self/fd/0'
attempt 'mount -o remount,rw /usr'
attempt 'mount -o remount,bind,rw /usr'
attempt 'mount -o remount,bind,rw /sys'
attempt 'umount /etc/hosts /proc/sys'
attempt '! date -s "@$(date +%s)" 2>&1 | grep "not permitted"'
attempt 'mknod /tmp/disk b 7 0'
attempt 'cat /proc/sys/vm/swappiness >/tmp/value; cat /tmp/value >/proc/sys/vm/swappiness'
attempt 'mount -t proc none /tmp/point'
attempt 'unshare --pid --fork --mount-proc true'
attempt 'mount -t sysfs none /tmp/point && [ -w /tmp/point/kernel ]'
attempt 'mount -t cgroup2 none /tmp/point'
attempt 'unshare -C mount -t cgroup2 none /tmp/point'
attempt 'ip link delete host0'
"#;

/// Script that does what routers and lab nodes need.
pub const USE_OWN_NETWORK: &str = "
ip link add outer type veth peer name inner
ip netns add x
ip link set inner netns x
ip netns exec x test -e /sys/class/net/inner
echo 1 >/proc/sys/net/ipv4/ip_forward
nft add table inet filter
su -s /bin/sh -c 'id -u' nobody
";

const CAPABILITIES: &str = "grep CapEff /proc/self/status";

fn parse_capabilities(line: &str) -> u64 {
    u64::from_str_radix(line.trim_start_matches("CapEff:").trim(), 16).unwrap()
}

fn has_own_user_namespace(lab: &Lab, container: &str) -> bool {
    let script = "cat /proc/self/uid_map";
    lab.exec_ok(container, &["sh", "-c", script]) != lab.sh(script)
}

#[test]
pub fn a_container_cannot_change_the_host() {
    let lab = Lab::new();
    lab.sh("ip link add host0 type veth peer name host1");
    assert_each_way_prints(&lab, CHANGE_HOST, "");
    assert_eq!(run(&lab, &["--rootfs=/"], CHANGE_HOST), "");

    let masked = "head -c 1 /proc/timer_list; ls /sys/firmware 2>/dev/null || true";
    assert_eq!(["--net=bridge", "--net=host"].map(|flag| run(&lab, &[flag], masked)), ["", ""]);
    assert_ne!(run(&lab, &["--privileged"], masked), "");

    let volume = "! mount -o remount,bind,rw /data 2>/dev/null";
    run(&lab, &["-v/tmp/data:/data:ro"], volume);
    // The shim is not writable while it runs, but its mode could be changed.
    run(&lab, &["--init"], "! chmod u+x /proc/1/exe 2>/dev/null");
    assert_eq!(run(&lab, &["--net=container:node"], CHANGE_HOST), "");

    run(&lab, &["--net=host", "--cap-add=NET_ADMIN"], "ip link delete host0");
}

/// Checks that the attempts of [`CHANGE_HOST`] can succeed at all. The others would affect the real machine.
#[test]
fn a_privileged_container_has_the_daemons_powers() {
    let lab = Lab::new();
    let harmless = CHANGE_HOST.lines().filter(|line| !line.contains("date -s") && !line.contains("cgroup2"));
    let harmless = harmless.filter(|line| !line.contains("remount,rw")).collect::<Vec<_>>().join("\n");
    let allowed = run(&lab, &["--privileged"], &harmless);
    assert_says(&allowed, &["bind,rw /usr", "bind,rw /sys", "mknod", "-t proc", "--mount-proc", "-t sysfs"]);
}

#[test]
pub fn a_container_controls_its_own_network() {
    let lab = Lab::new();
    assert_eq!(run(&lab, &[], USE_OWN_NETWORK), "65534\n");

    lab.ok(&["run", "-d", "--name=tcpdump", "tcpdump", "-lni", "eth0", "icmp"]);
    let log = || lab.ctl(&["logs", "tcpdump"]);
    wait_until("tcpdump listens", log, |log| log.stderr.contains("listening on"));

    let configure = "printf 'interface eth0\\n ip address 192.0.2.1/24\\n' >/tmp/frr.conf\n";
    lab.ok(&["run", "-d", "--name=frr", "sh", "-ec", &format!("{configure}{}", frr::script("ospfd"))]);
    let addresses = || lab.exec_ok("frr", &["ip", "address"]);
    wait_until("zebra adds the address", addresses, |addresses| addresses.contains("192.0.2.1/24"));

    lab.assert_reaches("frr", "tcpdump");
    wait_until("tcpdump shows the ping", log, |log| log.stdout.contains("ICMP echo request"));
}

/// This runs only on the stock kernel, because root on a CI machine may lack `CAP_SYS_RESOURCE`.
pub fn a_container_gets_limits_above_the_daemons() {
    let host = Host::new();
    let daemon =
        Process::spawn(&host, &["sh", "-c", "ulimit -l 8192; exec /mnt/vswitchd --data-dir=/tmp/data"]);
    daemon.wait_for("ready");
    assert_eq!(host.ok(&["run", "--rm", "--ulimit=memlock=-1", "sh", "-c", "ulimit -l"]), "unlimited\n");
    host.run_idle("c", &["--ulimit=memlock=-1"]);
    assert_eq!(host.exec_ok("c", &["sh", "-c", "ulimit -l"]), "unlimited\n");
}

/// This test runs itself in the containers, to load the program there.
#[test]
pub fn only_a_privileged_container_loads_an_xdp_program() {
    if env::var_os("LOAD_XDP").is_some() {
        return xdp::attach(Path::new("/proc/self/ns/net"), "eth0", xdp::Mode::Generic, xdp::Action::Pass)
            .unwrap();
    }

    let lab = Lab::new();
    let build = binary("vswitchd").with_file_name("");
    let tests = Path::new("/mnt").join(env::current_exe().unwrap().strip_prefix(build).unwrap());
    let name = "confinement::powers::only_a_privileged_container_loads_an_xdp_program";
    let load =
        |flag| lab.ctl(&["run", "--rm", "-eLOAD_XDP=yes", flag, tests.to_str().unwrap(), "--exact", name]);

    assert_says(&load("--privileged").stdout, &["1 passed"]);
    assert_says(&load("--privileged=false").stdout, &["1 failed", "not permitted"]);
}

/// Script that tries to add a macvlan to each interface at the other end of its veth pair, and prints how often that works.
const ADD_MACVLANS: &str = "
import socket, struct
def attribute(kind, value): return struct.pack('HH', 4 + len(value), kind) + value + bytes(-len(value) % 4)
IFLA_LINK, IFLA_LINKINFO, IFLA_LINK_NETNSID, IFLA_INFO_KIND = 5, 18, 37, 1
route, added = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW), 0
for index in range(1, 50):
    body = bytes(16) + attribute(IFLA_LINK, struct.pack('i', index)) + attribute(IFLA_LINK_NETNSID, bytes(4))
    body += attribute(IFLA_LINKINFO, attribute(IFLA_INFO_KIND, b'macvlan'))
    route.send(struct.pack('IHHII', 16 + len(body), 16, 0x405, 1, 0) + body)
    added += struct.unpack_from('16xi', route.recv(65536)) == (0,)
print(added)
";

#[test]
fn a_container_cannot_attach_to_the_ports_of_other_networks() {
    let lab = Lab::with_ports("veth");
    lab.ok(&["network", "create", "other"]);
    lab.run_idle("victim", &["--net=other"]);
    lab.run_idle("idle", &[]);
    lab_up(&lab, "node: {}");
    assert_eq!(lab.port("idle").path, "fast");

    let ways: [&[&str]; 5] = [
        &["run", "--rm"],
        &["run", "--rm", "--cap-add=NET_ADMIN", "--cap-add=SYS_ADMIN"],
        &["run", "--rm", "--net=container:idle"],
        &["exec", "idle"],
        &["exec", "node"],
    ];
    for way in ways {
        assert_eq!(lab.ok(&[way, PROBE_FABRIC].concat()), REFUSED, "{way:?}");
        assert_eq!(lab.ok(&[way, &["python3", "-c", ADD_MACVLANS]].concat()), "0\n", "{way:?}");
    }
}

#[test]
fn a_container_without_a_user_namespace_starts_from_dockers_capabilities() {
    let lab = Lab::new();
    let daemons = parse_capabilities(&lab.sh(CAPABILITIES));

    for (name, flags, expected) in [
        ("on-host", &["--net=host"][..], DOCKERS),
        ("admin", &["--net=host", "--cap-add=NET_ADMIN"], DOCKERS | NET_ADMIN),
        ("lock", &["--cap-add=IPC_LOCK"], DOCKERS | IPC_LOCK),
        ("all", &["--privileged"], daemons),
        ("guest", &["--net=container:all"], DOCKERS),
    ] {
        lab.run_idle(name, flags);

        assert!(!has_own_user_namespace(&lab, name), "{name}");
        for process in ["self", "1"] {
            let status = lab.exec_ok(name, &["grep", "CapEff", &format!("/proc/{process}/status")]);
            assert_eq!(parse_capabilities(&status), expected, "{name} {process}");
        }
    }

    lab.run_idle("router", &["--cap-add=NET_ADMIN", "--cap-add=SYS_PTRACE", "--cap-add=KILL"]);
    lab.run_idle("debugger", &["--net=container:router", "--privileged"]);
    assert_eq!(["router", "debugger"].map(|name| has_own_user_namespace(&lab, name)), [true, false]);
}

#[test]
fn a_lab_node_is_privileged_only_on_request() {
    let lab = Lab::new();
    let up = lab_up(
        &lab,
        "plain: {}, all: {privileged: true}, lock: {privileged: false, cap-add: [IPC_LOCK]}, unclear: {cap-add: [IPC_LOCK]}",
    );
    assert_says(&up.stderr, &["cap-add of node unclear has no effect without 'privileged: false'"]);

    let nodes = ["plain", "all", "lock", "unclear"];
    assert_eq!(nodes.map(|node| has_own_user_namespace(&lab, node)), [true, false, false, true]);
    let capabilities = |node| parse_capabilities(&lab.exec_ok(node, &["sh", "-c", CAPABILITIES]));
    assert_eq!(capabilities("all"), parse_capabilities(&lab.sh(CAPABILITIES)));
    assert_eq!(capabilities("lock"), DOCKERS | IPC_LOCK);

    let up = lab_up(&lab, "plain: {privileged: true}, all: {}");
    assert_says(&format!("{}{}", up.stdout, up.stderr), &["host privileges changed"]);
    assert_eq!(["plain", "all"].map(|node| has_own_user_namespace(&lab, node)), [false, true]);
}

#[test]
fn the_client_is_warned_if_the_user_namespace_cannot_be_created() {
    // The kernel refuses to map root for a process without this capability.
    let host = Host::new();
    let start = ["setpriv", "--bounding-set=-setfcap", "/mnt/vswitchd", "--data-dir=/tmp/data"];
    let daemon = Process::spawn(&host, &start);
    daemon.wait_for("ready");

    let created = host.ctl(&["run", "-d", "--name=c", "sleep", "100000"]);
    host.ok(&["stop", "-t0", "c"]);
    for output in [created, host.ctl(&["start", "c"])] {
        assert_eq!(output.code, 0, "{output:?}");
        assert_says(
            only_line(&output.stderr).unwrap(),
            &["warning", "user namespace", "--cap-add NET_ADMIN"],
        );
    }
    assert_eq!(host.exec_ok("c", &["sh", "-c", CHANGE_HOST]), "");

    let router =
        host.ctl(&["run", "--rm", "--cap-add=NET_ADMIN", "ip", "link", "set", "eth0", "mtu", "1400"]);
    assert_eq!((router.code, router.stderr.as_str()), (0, ""));
}
