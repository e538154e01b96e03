//! Everyday work in a lab, mostly as an ordinary user: own programs, shared files, bridge ports, repairs and cleanup.

vswitch_needs::needs!(Root);

use std::fs;

use vswitch_tests::capture;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::process::Process;
use vswitch_tests::rootless::{PROBE_FABRIC, REFUSED, User, remove_subordinate_ids};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

mod names;
mod one_node;

/// The topology file, in the home directory of the first user.
const FILE: &str = "/tmp/own/x.clab.yml";

const PAIR: &str =
    "a: {exec: [ip addr add 192.0.2.1/24 dev eth1]}, b: {exec: [ip addr add 192.0.2.2/24 dev eth1]}";
const WIRE: &str = "{endpoints: ['a:eth1', 'b:eth1']}";

/// Writes the lab `x` with these nodes and links, both in YAML's flow style.
fn write(host: &Host, nodes: &str, links: &str) {
    host.sh("mkdir -p /tmp/own");
    let text = format!("name: x\ntopology:\n  nodes: {{{nodes}}}\n  links: [{links}]\n");
    fs::write(host.path(FILE), text).unwrap();
}

/// Script that runs a program from the user's own `PATH` in node `a`. The socket stands for a display.
const OWN_PROGRAM: &str = r#"
cd /tmp/own; mkdir bin; hostname >expected; echo "$PWD :7 two words" >>expected
cat >bin/mine <<'END'
#!/bin/sh -e
busybox ping -c 1 -W 60 192.0.2.2 >ping.txt
(hostname; echo "$PWD $DISPLAY $1") >found
python3 -c 'import socket; socket.socket(socket.AF_UNIX).connect("/tmp/X7")'
ip link set eth1 mtu 1400
cat /sys/class/net/eth1/mtu -
END
chmod +x bin/mine
python3 -c 'import socket, subprocess, sys
display = socket.socket(socket.AF_UNIX); display.bind("/tmp/X7"); display.listen()
sys.exit(subprocess.call(sys.argv[1:]))' \
    env PATH="$PWD/bin:$PATH" DISPLAY=:7 /mnt/vswitchctl lab run a mine 'two words' <<END
input
END
cmp expected found; test -O found; test ! -e /sys/class/net/eth1
"#;

/// Checks `lab run` for the user that the command prefix selects, whose daemon is running.
fn own_programs_run(host: &Host, prefix: &[String]) {
    let prefix: Vec<&str> = prefix.iter().map(String::as_str).collect();
    let ctl = [&prefix[..], &["/mnt/vswitchctl"]].concat();
    let run = |args: &[&str]| host.run(&[&ctl[..], &["lab", "run", "--name=x"], args].concat());
    write(
        host,
        &format!("{PAIR}, side: {{network-mode: 'container:a'}}, open: {{network-mode: host}}"),
        WIRE,
    );
    host.run(&[&ctl[..], &["lab", "up", FILE]].concat()).succeeded("lab up");
    let printed = host.run(&[&prefix[..], &["sh", "-ec", OWN_PROGRAM]].concat()).succeeded("mine");
    assert_eq!(printed, "1400\ninput\n");
    let resolver = run(&["side", "cat", "/etc/resolv.conf"]);
    let expected = host.run(&[&ctl[..], &["exec", "a", "cat", "/etc/resolv.conf"]].concat());
    assert_eq!((resolver.stdout, resolver.stderr), (expected.stdout, String::new()));
    assert_eq!(run(&["open", "ls", "/sys/class/net"]).stdout, host.sh("ls /sys/class/net"));

    assert_eq!(run(&["a", "sh", "-c", "exit 42"]).code, 42);
    let script = "trap 'exit 7' TERM; echo ready; while :; do sleep 0.05; done";
    let mut program =
        Process::spawn(host, &[&ctl[..], &["lab", "run", "--name=x", "a", "sh", "-c", script]].concat());
    program.wait_for("ready");
    program.signal("TERM");
    assert_eq!(program.wait(), 7);

    host.run(&[&ctl[..], &["stop", "-t", "0", "b"]].concat()).succeeded("stop");
    for (args, code, reason) in [
        (["a", "./no-such-program"], 127, "no such program"),
        (["a", FILE], 126, "Permission denied"),
        (["b", "true"], 4, "node b is not running"),
        (["c", "true"], 3, "has no node c"),
    ] {
        let refused = run(&args);
        assert_eq!((refused.code, refused.stderr.lines().count()), (code, 1), "{refused:?}");
        assert_says(&refused.stderr, &[reason]);
    }

    // A program that outlives its lab loses the links, and does not disturb the next lab.
    let script =
        "echo ready; while [ -e /sys/class/net/eth1 ]; do sleep 0.05; done; echo gone; exec sleep 999";
    let program =
        Process::spawn(host, &[&ctl[..], &["lab", "run", "--name=x", "a", "sh", "-c", script]].concat());
    program.wait_for("ready");
    for verb in ["down", "up"] {
        host.run(&[&ctl[..], &["lab", verb, FILE]].concat()).succeeded(verb);
        program.wait_for("gone");
    }
    run(&["a", "busybox", "ping", "-c1", "-W60", "192.0.2.2"]).succeeded("ping");
}

#[test]
fn root_runs_own_programs_in_a_node() {
    let host = Host::new();
    host.sh("mount --make-rshared /");
    let lab = Lab::with(host, &["--socket-group=1718"]);
    own_programs_run(&lab, &[]);
    let refused = User::second(&lab).ctl(&["lab", "run", "--name=x", "a", "true"]);
    assert_says(&refused.stderr, &["node a belongs to another user; use sudo"]);
}

#[test]
fn a_user_runs_own_programs_in_a_node() {
    let host = Host::new();
    let user = User::new(&host);
    let _daemon = user.starts_daemon("", &[]);
    own_programs_run(&host, user.prefix());
    // Root does not enter a user namespace that the user controls.
    let socket = "--host=unix:///run/user/1717/vswitch/vswitchd.sock";
    let namespace = host.ok(&[socket, "lab", "run", "--name=x", "a", "readlink", "/proc/self/ns/user"]);
    assert_eq!(namespace, host.sh("readlink /proc/self/ns/user"));
}

#[test]
fn a_user_without_subordinate_ids_runs_tcpdump_in_a_node() {
    let host = Host::new();
    remove_subordinate_ids(&host);
    let user = User::new(&host);
    let _daemon = user.starts_daemon("", &[]);
    write(&host, "a: {network-mode: none}, b: {exec: [ip addr add 192.0.2.2/24 dev eth1]}", WIRE);
    user.ok(&["lab", "up", FILE]);
    let capture = ["tcpdump", "-c1", "-i", "eth1", "-w", "/tmp/own/a.pcap", "arp"];
    let mut tcpdump =
        user.spawns(&[&["/mnt/vswitchctl", "lab", "run", "--name=x", "a"][..], &capture].concat());
    tcpdump.wait_for("listening on");
    user.ctl(&["exec", "b", "busybox", "ping", "-c1", "-W1", "192.0.2.1"]);
    assert_eq!(tcpdump.wait(), 0, "{}", tcpdump.output());
    assert_says(&host.sh("tcpdump -nr - </tmp/own/a.pcap"), &["who-has 192.0.2.1"]);
    // The program has no more power over other networks than the node has.
    assert_eq!(user.ok(&[&["lab", "run", "--name=x", "a"], PROBE_FABRIC].concat()), REFUSED);
}

/// Bind mounts whose mount points the host lacks: in the root, in /etc, behind a symbolic link, in a closed directory, and nested.
const NEW_POINTS: &str = "'results:/shared', 'note:/etc/new.conf:ro', 'results:/var/lib/new/deep', 'note:/bin/new', \
                          'note:/root/.new', 'note:/shared/inner', 'results:/var/run/new', 'results:/second'";

/// Script that checks these mounts, and that the node otherwise has the same files as before.
const USE_NEW_POINTS: &str = "
cat /etc/new.conf /bin/new /root/.new /shared/inner
echo result >/shared/file; cat /var/lib/new/deep/file /run/new/file /second/file
for directory in / /etc /var/lib /var/lib/new /usr/bin /root; do if touch $directory/made 2>/dev/null; then exit 1; fi; done
touch /tmp/made /run/made; test -L /bin; test ! -e /tmp/own
grep -q localhost /etc/hosts; cat /etc/hostname; ls /sys/class/net
";

fn missing_mount_points_are_created(lab: &Lab) {
    let nodes = format!("a: {{binds: [{NEW_POINTS}]}}, b: {{rootfs: /, binds: [{NEW_POINTS}]}}");
    write(lab, &nodes, "");
    lab.sh("cd /tmp/own; mkdir -m 777 results; echo note >note");
    let listing = || lab.sh("ls -A / /etc /var/lib /usr/bin /root");
    let before = listing();
    lab.ok(&["lab", "check", FILE]);
    lab.ok(&["lab", "up", FILE]);

    for node in ["a", "b"] {
        let printed = lab.exec_ok(node, &["sh", "-ec", USE_NEW_POINTS]);
        assert_eq!(printed, format!("{}{}{node}\neth0\nlo\n", "note\n".repeat(4), "result\n".repeat(3)));
    }
    lab.exec_ok("b", &["test", "-d", "/var/lib/dpkg"]);
    assert_eq!(lab.sh("cat /tmp/own/results/file"), "result\n");
    assert_eq!(listing(), before);
}

#[test]
fn missing_mount_points_are_created_for_root() {
    let lab = Lab::new();
    missing_mount_points_are_created(&lab);
    lab.ctl(&["run", "--rm", "-v", "/tmp/own/results:/proc/1/root/tmp/new", "true"]);
    assert!(!lab.path("/tmp/new").exists(), "a link in /proc must not lead to the host");
}

#[test]
fn missing_mount_points_are_created_for_a_user() {
    missing_mount_points_are_created(&Lab::with_ports("rootless"));
}

#[test]
fn lab_check_refuses_impossible_mount_points() {
    let host = Host::new();
    host.sh("mkdir -p /tmp/own/results; touch /tmp/own/note");
    for (binds, reason) in [
        ("'results:/etc/passwd'", "/etc/passwd is not a directory"),
        ("'note:/etc/passwd/note'", "/etc/passwd is not a directory"),
        ("'note:/usr'", "/usr is a directory"),
        ("'results:/sys/new'", "nothing can be created in /proc or /sys"),
        ("'results:/shared:ro', 'note:/shared/note'", "is in a read-only bind mount"),
    ] {
        write(&host, &format!("a: {{binds: [{binds}]}}"), "");
        assert_says(&host.fails(&["lab", "check", FILE], 2), &["node a cannot mount", reason]);
        write(&host, &format!("a: {{image: alpine, binds: [{binds}]}}"), "");
        host.ok(&["lab", "check", FILE]);
    }
}

/// Starts a lab in which `a` and `b` are on the bridge `s`. `netem` is the impairment of both ends of `a`'s link.
fn bridged(lab: &Lab, netem: &str) {
    let links = format!(
        "{{endpoints: ['a:eth1', 's:p1'], netem: {netem}}}, {{endpoints: ['s:a-name-longer-than-15-bytes', 'b:eth1']}}"
    );
    write(lab, &format!("{PAIR}, s: {{kind: bridge}}"), &links);
    lab.ok(&["lab", "up", FILE]);
}

fn bridge_ports_go_down_and_are_captured(lab: &Lab) {
    for (port, node) in [("s:p1", "a"), ("s:a-name-longer-than-15-bytes", "b")] {
        let carrier = || lab.exec_ok(node, &["cat", "/sys/class/net/eth1/carrier"]);
        lab.ok(&["link", "down", port]);
        assert_eq!(carrier(), "0\n", "{port}");
        lab.ok(&["link", "up", port]);
        lab.wait_until_reaches("clab-x-a", "192.0.2.2");
    }
    for (name, requests) in [("s:p1", 1), ("s", 2)] {
        let capturing = capture::capture(lab, &[name]);
        lab.assert_reaches("clab-x-a", "192.0.2.2");
        capture::end(capturing);
        let frames = lab.sh(&format!("tcpdump -nr - icmp <{}", capture::FILE));
        assert_eq!(frames.matches("echo request").count(), requests, "{name}: {frames}");
    }
}

#[test]
fn commands_accept_the_ports_of_a_bridge() {
    let lab = Lab::with_ports("rootless");
    bridged(&lab, "{}");
    bridge_ports_go_down_and_are_captured(&lab);
    assert_says(&lab.fails(&["link", "down", "s:p9"], 3), &["s:p9 does not exist", "15-bytes, p1"]);
    assert_says(&lab.fails(&["logs", "s"], 3), &["no such container"]);
    only_frames_from_the_bridge_are_lost(&lab);
    assert_eq!(lab.ok(&["impair", "set", "s:p1", "--delay=1ms"]), "clab-x-a:eth1/in\n");
    lab.ok(&["lab", "up", FILE]);
    assert_eq!(lab.ok(&["impair", "rm", lab.ok(&["impair", "ls", "-q"]).trim()]), "clab-x-a:eth1/in\n");

    // With netem on its port, the bridge is a Linux bridge.
    bridged(&lab, "{delay: 1ms}");
    bridge_ports_go_down_and_are_captured(&lab);
    only_frames_from_the_bridge_are_lost(&lab);
}

fn only_frames_from_the_bridge_are_lost(lab: &Lab) {
    let port = "s:a-name-longer-than-15-bytes";
    let received = |node| lab.exec_ok(node, &["cat", "/sys/class/net/eth1/statistics/rx_packets"]);
    lab.ok(&["impair", "set", port, "--loss=100%"]);
    let before = ["a", "b"].map(received);
    lab.assert_cannot_reach("clab-x-b", "192.0.2.1");
    assert!(received("a") != before[0] && received("b") == before[1]);
    lab.ok(&["impair", "rm", port]);
    lab.wait_until_reaches("clab-x-b", "192.0.2.1");
}

#[test]
fn bridges_of_several_labs_are_told_apart() {
    let lab = Lab::with_ports("rootless");
    bridged(&lab, "{}");
    lab.sh("mkdir -m 777 /tmp/y; sed 's/^name: x/name: y/' /tmp/own/x.clab.yml >/tmp/y/y.clab.yml");
    lab.ok(&["lab", "up", "/tmp/y"]);
    assert_says(&lab.fails(&["link", "down", "s:p1"], 4), &["specify one of: x-s, y-s"]);
    assert_eq!(lab.ok(&["link", "down", "x-s:p1"]), "clab-x-a:eth1\n");
    assert_eq!(lab.sh("cd /tmp/y; /mnt/vswitchctl link down s:p1"), "clab-y-a:eth1\n");
    lab.sh("rm -r /tmp/y/clab-y");
    assert_says(&lab.fails(&["link", "up", "y-s:p1"], 3), &["name the node's end"]);
}

#[test]
fn a_detached_daemon_is_ready_or_has_reported_its_failure() {
    let host = Host::new();
    let user = User::new(&host);
    let pid = user.does(&["sh", "-ec", "/mnt/vswitchd --detach 2>/tmp/own/log; /mnt/vswitchctl ps -q"]);
    assert_eq!(host.sh(&format!("cat /proc/{}/comm", pid.trim())), "vswitchd\n");
    let second = user.run(&["/mnt/vswitchd", "--detach", "--log-level=error"]);
    assert_eq!(
        (second.code, second.stdout.as_str(), second.stderr.lines().count()),
        (1, "", 1),
        "{second:?}"
    );
}

#[test]
fn a_detached_daemon_releases_its_callers_pipes() {
    let host = Host::new();
    let user = User::new(&host);
    let started =
        user.run(&["sh", "-c", "/mnt/vswitchd --detach 2>&1 | timeout 60 cat"]).succeeded("the pipe closes");
    let path = started
        .lines()
        .find_map(|line| line.strip_prefix("vswitchd: the log continues in "))
        .expect(&started);

    host.sh(&format!("kill {}", started.lines().last().unwrap()));
    wait_until("the log continues", || host.sh(&format!("cat {path}")), |log| log.contains("stopping"));
}

/// Script that leaves files that the node's user cannot delete, and a link to a directory that must stay.
const WRITE_AS_DAEMON: &str = "
mkdir /state/private /state/closed; touch /state/closed/file; chmod 0 /state/closed
ln -s /tmp/parent/kept /state/link; chown 1234:1234 /state /state/private
setpriv --reuid=1234 --regid=1234 --clear-groups sh -ec 'chmod 700 /state/private; touch /state/private/file'
";

fn cleanup_removes_the_files_of_other_users(host: &Host, user: &User<'_>) {
    write(host, "a: {binds: ['__clabNodeDir__:/state']}", "");
    user.does(&["sh", "-ec", "mkdir /tmp/own/kept; touch /tmp/own/kept/file"]);
    user.ok(&["lab", "up", FILE]);
    user.ok(&["exec", "a", "sh", "-ec", WRITE_AS_DAEMON]);
    user.ok(&["lab", "down", FILE]);
    host.sh("test -e /tmp/own/clab-x/a/private/file");
    user.ok(&["lab", "down", "--cleanup", FILE]);
    assert_eq!(host.sh("cd /tmp/own; ls . kept"), ".:\nkept\nx.clab.yml\n\nkept:\nfile\n");
    wait_until("no container is left", || user.ok(&["ps", "-aq"]), String::is_empty);
}

#[test]
fn cleanup_removes_the_files_of_subordinate_users() {
    let host = Host::new();
    let user = User::new(&host);
    let _daemon = user.starts_daemon("", &[]);
    cleanup_removes_the_files_of_other_users(&host, &user);
}

#[test]
fn cleanup_removes_the_files_of_root_for_a_member_of_the_group() {
    let lab = Lab::with(Host::new(), &["--socket-group=1717"]);
    cleanup_removes_the_files_of_other_users(&lab, &User::new(&lab));
}

fn a_node_with_a_deleted_interface_is_repaired(ports: &str) {
    let mut lab = Lab::with_ports(ports);
    let up = |lab: &Lab| lab.ctl(&["lab", "up", FILE]).stderr;
    let repair = |lab: &Lab| {
        assert_eq!(up(lab), "vswitchctl: recreating node a: it lost the link on eth1\n");
        lab.wait_until_reaches("clab-x-a", "192.0.2.2");
        assert_eq!(up(lab), "");
    };
    write(&lab, PAIR, WIRE);
    assert_eq!(up(&lab), "");
    // `lab up` may run before or after vswitchd has recreated the interface.
    lab.exec_ok("a", &["ip", "link", "delete", "eth1"]);
    repair(&lab);
    write(&lab, PAIR, &format!("{WIRE}, {{endpoints: ['a:eth2', 'b:eth2']}}"));
    lab.ok(&["lab", "up", FILE]);
    lab.exec_ok("a", &["ip", "link", "delete", "eth1"]);
    wait_until("eth1 is back", || lab.exec("a", &["ip", "link", "show", "eth1"]), |shown| shown.code == 0);
    lab.term();
    lab.start();
    repair(&lab);

    // Nothing is lost if an interface is only down or renamed, or if vswitchd restarts.
    lab.exec_ok(
        "a",
        &["sh", "-ec", "ip link set eth1 down; ip link set eth2 down; ip link set eth2 name wan"],
    );
    lab.term();
    lab.start();
    assert_eq!(up(&lab), "");
}

#[test]
fn a_deleted_tap_interface_is_repaired() {
    a_node_with_a_deleted_interface_is_repaired("tap");
}

#[test]
fn a_deleted_veth_interface_is_repaired() {
    a_node_with_a_deleted_interface_is_repaired("veth");
}

#[test]
fn a_deleted_interface_is_repaired_for_a_user() {
    a_node_with_a_deleted_interface_is_repaired("rootless");
}

#[test]
fn a_nested_rootless_lab_run_suggests_lab_exec() {
    let host = Host::new();
    let user = User::new(&host);
    let _daemon = user.starts_daemon("", &[]);
    write(&host, PAIR, WIRE);
    user.ok(&["lab", "up", FILE]);

    let nested = |verb| {
        user.ctl(&["lab", "run", "--name=x", "a", "/mnt/vswitchctl", "lab", verb, "--name=x", "b", "true"])
    };
    assert_says(&nested("run").stderr, &["lab run cannot be nested", "lab exec"]);
    nested("exec").succeeded("lab exec");
}

#[test]
fn lab_up_names_a_slow_command() {
    let lab = Lab::new();
    write(&lab, "a: {exec: [sleep 1000]}", "");
    let up = Process::spawn(&lab, &["vswitchctl", "lab", "up", FILE]);
    up.wait_for("waiting for a command in node a: sleep 1000");
}

#[test]
#[ignore = "it takes minutes; `make soak` runs it"]
fn soak_a_full_mesh_comes_up_with_a_starved_daemon() {
    const NODES: usize = 35;
    let nodes: Vec<String> = (1..=NODES).map(|node| format!("n{node}: {{}}")).collect();
    let pairs = (1..=NODES).flat_map(|a| (1..a).map(move |b| (a, b)));
    let links: Vec<String> =
        pairs.map(|(a, b)| format!("{{endpoints: ['n{a}:eth{b}', 'n{b}:eth{a}']}}")).collect();
    let lab = Lab::new();
    write(&lab, &nodes.join(", "), &links.join(", "));

    let mut up = Process::spawn(&lab, &["vswitchctl", "lab", "up", FILE]);
    while up.try_wait().is_none() {
        lab.pause();
        std::thread::sleep(std::time::Duration::from_millis(800));
        lab.resume();
        std::thread::sleep(std::time::Duration::from_millis(200));
    }
    assert_eq!(up.wait(), 0, "{}", up.output());
    assert_eq!(lab.ports().len(), NODES * NODES);
}
