//! Everyday work in a lab, mostly as an ordinary user: own programs, shared files, bridge ports, repairs and cleanup.

vswitch_needs::needs!(Root);

use std::fs;

use vswitch_tests::ctl::assert_says;
use vswitch_tests::process::Process;
use vswitch_tests::rootless::{PROBE_FABRIC, REFUSED, User, remove_subordinate_ids};
use vswitch_tests::{Host, Lab};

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
touch /tmp/made /run/made; test -L /bin; test -d /var/lib/dpkg; test ! -e /tmp/own
grep -q localhost /etc/hosts; cat /etc/hostname; ls /sys/class/net
";

fn missing_mount_points_are_created(lab: &Lab) {
    write(lab, &format!("a: {{binds: [{NEW_POINTS}]}}"), "");
    lab.sh("cd /tmp/own; mkdir -m 777 results; echo note >note");
    let listing = || lab.sh("ls -A / /etc /var/lib /usr/bin /root");
    let before = listing();
    lab.ok(&["lab", "check", FILE]);
    lab.ok(&["lab", "up", FILE]);
    let printed = lab.exec_ok("a", &["sh", "-ec", USE_NEW_POINTS]);
    assert_eq!(printed, format!("{}{}a\neth0\nlo\n", "note\n".repeat(4), "result\n".repeat(3)));
    assert_eq!(lab.sh("cat /tmp/own/results/file"), "result\n");
    assert_eq!(listing(), before);
}

#[test]
fn missing_mount_points_are_created_for_root() {
    missing_mount_points_are_created(&Lab::new());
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
