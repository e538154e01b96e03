//! Labs whose nodes run on several hosts, which the first host reaches over ssh.

use std::fs;

use anyhow::ensure;
use vswitch_tests::cluster::{address, daemon};
use vswitch_tests::ctl::{Ping, assert_says};
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::packet::{Packet, holds};
use vswitch_tests::process::{Output, Process};
use vswitch_tests::rootless::User;
use vswitch_tests::ssh::{RealSsh, Ssh};
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Host, Lab};

mod previous_version;
mod results;

/// A lab with a router between two PCs on other machines. One PC has a neighbor on its own machine.
const FAR: &str = "
name: far
topology:
  defaults: {binds: ['page:/run/page', cfg:/run/cfg]}
  groups:
    second: {host: host2}
  nodes:
    r1:
      sysctls: {net.ipv4.ip_forward: 1}
      exec: [ip addr add 192.0.2.1/25 dev eth1, ip addr add 192.0.2.129/25 dev eth2]
    pc1:
      host: host1
      network-mode: none
      exec: [ip addr add 192.0.2.2/25 dev eth1, ip route add default via 192.0.2.1]
    pc2:
      group: second
      network-mode: none
      exec: [ip addr add 192.0.2.130/25 dev eth1, ip route add default via 192.0.2.129]
    pc3: {group: second, network-mode: none}
  links:
    - endpoints: ['r1:eth1', 'pc1:eth1']
    - endpoints: ['r1:eth2', 'pc2:eth1']
    - endpoints: ['pc2:eth2', 'pc3:eth1']
";

const FILE: &str = "/tmp/lab/far.clab.yml";

/// Writes the topology file, and the files that its nodes bind-mount.
fn write(host: &Host, text: &str) {
    host.sh("mkdir -p /tmp/lab/cfg; echo one >/tmp/lab/page; echo two >/tmp/lab/cfg/page");
    fs::write(host.path(FILE), text).unwrap();
}

/// Returns the names and IDs of a machine's containers.
fn nodes(lab: &Lab) -> String {
    lab.ok(&["ps", "-a", "--no-trunc", "--format={{.Names}} {{.ID}}"])
}

/// Returns the lab containers, networks and directories that remain on each machine.
fn left(cluster: &Cluster) -> Vec<String> {
    let left = |lab: &Lab| {
        let networks = lab.ok(&["network", "ls", "--format={{.Name}}"]);
        let networks = networks.lines().filter(|name| !["bridge", "host", "none"].contains(name));
        let directories = lab.sh(&format!("ls {DATA_DIR}-labs 2>/dev/null || true"));
        format!("{}{}{directories}", nodes(lab), networks.collect::<String>())
    };
    cluster.labs.iter().map(left).collect()
}

fn assert_reaches(run: &dyn Fn(&[&str]) -> Output, node: &str, ip: &str) {
    let ping =
        || Ping::of(run(&["lab", "exec", "-t", FILE, node, "busybox", "ping", "-c", "1", "-W", "1", ip]));
    wait_until(&format!("{node} reaches {ip}"), ping, |ping| ping.received == 1);
}

#[test]
fn a_lab_over_three_hosts_lives_and_leaves_nothing() {
    let cluster = Cluster::joined(3);
    let ssh = Ssh::new(&cluster);
    let [first, second, third] = &cluster.labs[..] else { panic!("there are three") };
    write(first, FAR);
    let table = ssh.ok(&["lab", "up", FILE]);
    let row =
        |node: &str| table.lines().find(|line| line.starts_with(node)).unwrap_or_else(|| panic!("{table}"));
    assert_says(row("r1"), &["host0", "running", "172."]);
    assert_says(row("pc1"), &["host1", "running", "clab-far-pc1"]);
    let run = |args: &[&str]| ssh.ctl(args);
    assert_reaches(&run, "pc1", "192.0.2.130");
    assert_eq!(
        ssh.ok(&["lab", "exec", "-t", FILE, "pc2", "cat", "/run/page", "/run/cfg/page"]),
        "one\ntwo\n"
    );

    // Arguments, standard input and the exit code pass through ssh unchanged.
    let odd = "a  'b' \"$HOME\" `id` \\ ; exit 1 # %41";
    let inside = |words: &[&str]| ssh.ctl(&[&["lab", "exec", "--name=far", "pc1"], words].concat());
    assert_eq!(inside(&["printf", "%s|", odd, "", "-n"]).stdout, format!("{odd}||-n|"));
    assert_eq!(inside(&["sh", "-c", "exit 7"]).code, 7);
    assert_says(&ssh.ctl(&["lab", "run", "--name=far", "pc1", "true"]).stderr, &["run this on host1"]);
    second.ok(&["lab", "run", "--name=far", "pc1", "test", "-e", "/sys/class/net/eth1"]);

    // Another `lab up` only copies the file that has changed.
    let before: Vec<String> = cluster.labs.iter().map(nodes).collect();
    first.sh("echo new >/tmp/lab/page");
    ssh.ok(&["lab", "up", FILE]);
    assert_eq!(cluster.labs.iter().map(nodes).collect::<Vec<_>>(), before);
    assert_eq!(inside(&["cat", "/run/page"]).stdout, "new\n");

    // A lab with the same name from another host is rejected before it can overwrite these files.
    let other = Ssh::between(&[third, second]);
    write(third, FAR);
    third.sh("echo other >/tmp/lab/page");
    let refused = other.ctl(&["lab", "up", FILE]);
    assert_says(
        &refused.stderr,
        &["a lab named far already exists, created from host0:/tmp/lab/far.clab.yml"],
    );
    assert_eq!(inside(&["cat", "/run/page"]).stdout, "new\n");

    // A node that was removed on another host is recreated there, and nothing else changes.
    third.ok(&["rm", "-f", "clab-far-pc2"]);
    ssh.ok(&["lab", "up", FILE]);
    assert_reaches(&run, "pc1", "192.0.2.130");
    let after: Vec<String> = cluster.labs.iter().map(nodes).collect();
    assert_eq!((&after[..2], after[2] == before[2]), (&before[..2], false));

    let labs = ["lab", "ls", "--format={{.name}} {{.nodes}} {{.running}} {{.file}}"];
    assert_eq!(ssh.ok(&labs), format!("far 4 4 {FILE}\n"));
    assert_eq!(third.ok(&labs), format!("far 2 2 host0:{FILE}\n"));
    let hosts = ssh.ok(&["lab", "inspect", "--name=far", "--format={{.node}} {{.host}}"]);
    assert_eq!(hosts, "pc1 host1\npc2 host2\npc3 host2\nr1 host0\n");
    assert_says(&ssh.ok(&["lab", "graph", "--format=mermaid", FILE]), &["host1", "host2", "pc3"]);

    // Move a node to another host, together with its link.
    write(first, &FAR.replace("pc3: {group: second,", "pc3: {"));
    ssh.ok(&["lab", "up", FILE]);
    assert_says(&nodes(first), &["clab-far-pc3"]);
    assert!(!nodes(third).contains("pc3"));
    assert_reaches(&run, "pc2", "192.0.2.2");

    assert_eq!(ssh.ok(&["lab", "down", FILE]), "far\n");
    assert_eq!(left(&cluster), ["", "", ""]);
    let again = ssh.ctl(&["lab", "down", FILE]);
    assert!(again.code == 3 && again.stderr.contains("there is no lab far"), "{again:?}");
}

/// A lab on two hosts. The node on the second host waits until a file appears there.
const SLOW: &str = "
name: far
topology:
  nodes:
    a: {network-mode: none}
    b: {host: host1, binds: ['/tmp:/run/go'], exec: ['sh -c \"until [ -e /run/go/on ]; do sleep 0.1; done\"']}
  links: [{endpoints: ['a:eth1', 'b:eth1']}]
";

#[test]
fn a_start_over_hosts_that_fails_leaves_no_trace() {
    let cluster = Cluster::joined(2);
    let ssh = Ssh::new(&cluster);
    let [first, _] = &cluster.labs[..] else { panic!("there are two") };
    let refused = |text: &str, code: i32, parts: &[&str]| {
        write(first, text);
        let up = ssh.ctl(&["lab", "up", FILE]);
        assert_eq!((up.code, up.stderr.lines().count()), (code, 1), "{up:?}");
        assert_says(&up.stderr, parts);
        assert_eq!(left(&cluster), ["", ""], "{text}");
    };
    let with = |settings: &str| {
        format!(
            "name: far\ntopology: {{nodes: {{a: {{}}, b: {{host: host1, {settings}}}}}, links: [{{endpoints: ['a:eth1', 'b:eth1']}}]}}\n"
        )
    };
    refused(&with("cmd: no-such-program"), 127, &["host host1: node b: ", "no-such-program"]);
    refused(&with("binds: ['/no/such:/x']"), 2, &["host host1: node b needs /no/such, which does not exist"]);
    refused(&with("binds: ['pge:/x']"), 2, &["node b needs /tmp/lab/pge", "did you mean page?"]);
    refused(
        &SLOW.replace("host1", "host7"),
        6,
        &["host host7 does not respond", "No route to host", "ssh host7 "],
    );
    refused(
        &SLOW.replace("host1", "-oProxyCommand=x"),
        2,
        &["line 6, column ", "'-oProxyCommand=x' is not a valid ssh destination"],
    );
    first.sh("truncate -s 65M /tmp/lab/image");
    refused(&with("binds: ['image:/x']"), 2, &["/tmp/lab/image cannot be copied", "more than 64 MiB"]);
}

#[test]
fn a_start_over_hosts_that_is_cut_short_leaves_no_trace() {
    let cluster = Cluster::joined(2);
    let ssh = Ssh::new(&cluster);
    let [first, second] = &cluster.labs[..] else { panic!("there are two") };
    let begins = || {
        write(first, SLOW);
        let up = Process::spawn(first, &[&Ssh::PREFIX[..], &["lab", "up", FILE]].concat());
        eventually("the nodes are being made", || {
            let names = [nodes(first), nodes(second)].concat();
            ensure!(names.matches(".new ").count() == 2, "{names}: {}", up.output());
            Ok(())
        });
        up
    };
    let mut up = begins();
    up.signal("INT");
    assert_eq!(up.wait(), 130, "{}", up.output());
    assert_eq!(left(&cluster), ["", ""]);

    // The nodes that a killed command left behind are recreated.
    let mut up = begins();
    up.signal("KILL");
    up.wait();
    second.sh("touch /tmp/on");
    ssh.ok(&["lab", "up", FILE]);
    let names = [nodes(first), nodes(second)].concat();
    assert!(!names.contains(".new") && names.lines().count() == 2, "{names}");

    // `lab down` on another host removes only that host's part of the lab.
    assert_eq!(second.ok(&["lab", "down", "--name=far"]), "far\n");
    assert_eq!((nodes(first).lines().count(), nodes(second).as_str()), (1, ""));
    ssh.ok(&["lab", "up", FILE]);
    assert_eq!(nodes(second).lines().count(), 1);
}

/// Lowers the protocol revision in the greeting of the second host, which then counts as an older version. `/tmp/away` must be the
/// stand-in for ssh.
fn assert_older_host_runs_what_it_supports(first: &Host, ssh: &Ssh<'_>) {
    let set_revision = |revision: u32| {
        let script = format!(
            "#!/bin/sh\n/tmp/away \"$@\" | sed -u 's/\"revision\":[0-9]*/\"revision\":{revision}/'\n"
        );
        fs::write(first.path("/tmp/ssh"), script).unwrap();
    };
    let containers = || first.sh("/mnt/vswitchctl ps -aq");

    // A host from before the previous release is refused, and the edited node stays.
    set_revision(5);
    let before = containers();
    write(first, &SLOW.replace("a: {", "a: {env: {EDITED: x}, "));
    let refused = ssh.ctl(&["lab", "up", FILE]);
    assert_says(&refused.stderr, &["host host1 has a different version of vswitchctl"]);
    assert_eq!((refused.code, containers()), (1, before.clone()));

    set_revision(6);
    ssh.ok(&["lab", "up", FILE]);
    assert_ne!(containers(), before);

    for key in ["privileged: true", "privileged: false, cap-add: [IPC_LOCK]", "rootfs: /"] {
        write(first, &SLOW.replace("b: {", &format!("b: {{{key}, ")));
        assert_says(&ssh.ctl(&["lab", "up", FILE]).stderr, &["older vswitchctl", "'rootfs: /' for node b"]);
    }

    set_revision(8);
    for (text, keys) in [
        (format!("routes: auto{SLOW}"), "'routes: auto' for node b"),
        (
            SLOW.replace("'b:eth1']", "'b:eth1'], ipv4: ['', 192.0.2.2/24]"),
            "ipv4 or ipv6 on a link for node b",
        ),
    ] {
        write(first, &text);
        assert_says(&ssh.ctl(&["lab", "up", FILE]).stderr, &["older vswitchctl", keys]);
    }
    write(first, &format!("{SLOW}\nmgmt: {{driver: vswitch}}\n"));
    assert_says(&ssh.ctl(&["lab", "up", FILE]).stderr, &["older vswitchctl", "the driver of mgmt"]);
    write(first, SLOW);
}

#[test]
fn hosts_of_a_lab_may_get_other_names_have_other_labs_and_be_away() {
    let cluster = Cluster::joined(2);
    let ssh = Ssh::new(&cluster);
    let [first, second] = &cluster.labs[..] else { panic!("there are two") };
    second.sh("touch /tmp/on");
    write(first, SLOW);
    ssh.ok(&["lab", "up", FILE]);

    // The file may switch to another name for a host, but may not use two names at once.
    let renamed = SLOW.replace("host1", "root@host1");
    write(first, &renamed);
    ssh.ok(&["lab", "up", FILE]);
    assert_eq!(ssh.ok(&["lab", "inspect", "--name=far", "--format={{.host}}"]), "host0\nroot@host1\n");
    write(first, &renamed.replace("  links", "    c: {host: host1}\n  links"));
    let refused = ssh.ctl(&["lab", "up", FILE]);
    assert_says(
        &refused.stderr,
        &["hosts host1 and root@host1 are the same host; use only one of the names"],
    );
    write(first, SLOW);
    ssh.ok(&["lab", "up", FILE]);

    // Another host's lab with the same name is left alone, and so are its cluster-wide networks.
    second.ok(&["lab", "down", "--name=far"]);
    let again = second.run(&["/mnt/vswitchctl", "lab", "down", "--name=far"]);
    assert!(again.code == 3 && again.stderr.contains("there is no lab far"), "{again:?}");
    let own = "/tmp/own.clab.yml";
    fs::write(second.path(own), "name: far\ntopology: {nodes: {c: {network-mode: none}}}\n").unwrap();
    second.ok(&["lab", "up", own]);
    let refused = ssh.ctl(&["lab", "up", FILE]);
    assert_says(
        &refused.stderr,
        &["host host1: a lab named far already exists, created from /tmp/own.clab.yml"],
    );
    ssh.ok(&["lab", "down", "--name=far"]);
    second.ok(&["lab", "down", own]);
    assert_eq!(left(&cluster), ["", ""]);
    ssh.ok(&["lab", "up", FILE]);

    // An unreachable host does not block the others, and its nodes are removed once it is back.
    first.sh("mv /tmp/ssh /tmp/away");
    let ssh_does = |script: &str| {
        first.sh(&format!("printf '#!/bin/sh\\n{script}\\n' >/tmp/ssh; chmod +x /tmp/ssh"));
    };
    for (script, told) in [
        ("echo Welcome", "host host1 sent unexpected output 'Welcome'; its shell must print nothing"),
        ("exit 2", "host host1 has a different version of vswitchctl"),
        ("exit 127", "host host1 has no vswitchctl in the PATH"),
    ] {
        ssh_does(script);
        assert_says(&ssh.ctl(&["lab", "up", FILE]).stderr, &[told]);
    }
    assert_older_host_runs_what_it_supports(first, &ssh);
    ssh_does("echo no route >&2; exit 255");
    assert_eq!(ssh.ctl(&["lab", "up", FILE]).code, 6);
    let down = ssh.ctl(&["lab", "down", "--name=far"]);
    assert_eq!((down.code, down.stderr.lines().count()), (6, 1), "{down:?}");
    assert_says(&down.stderr, &["host host1 does not respond: no route", "run lab down again"]);
    assert_eq!((nodes(first).as_str(), nodes(second).lines().count()), ("", 1));
    first.sh("cp /tmp/away /tmp/ssh");
    ssh.ok(&["lab", "down", "--name=far"]);
    assert_eq!(left(&cluster), ["", ""]);

    // --force gives up on a host that does not come back. That host then has to remove its own part.
    ssh.ok(&["lab", "up", FILE]);
    ssh_does("exit 255");
    second.ok(&["lab", "down", "--name=far"]);
    ssh.ok(&["lab", "down", "--force", "--name=far"]);
    assert_eq!(left(&cluster), ["", ""]);
}

#[test]
fn links_between_hosts_are_encrypted_if_the_file_or_a_host_requires_it() {
    const CLEAR: &str = "
name: far
topology:
  defaults: {network-mode: none}
  nodes:
    a: {exec: [ip addr add 192.0.2.1/24 dev eth1, ip addr add 198.51.100.1/24 dev eth2]}
    b: {host: host1, exec: [ip addr add 192.0.2.2/24 dev eth1, ip addr add 198.51.100.2/24 dev eth2]}
    sw: {kind: bridge}
  links: [{endpoints: ['a:eth1', 'b:eth1']}, {endpoints: ['a:eth2', 'sw:p1']}, {endpoints: ['b:eth2', 'sw:p2']}]
";
    let mut cluster = Cluster::with(1, &[]);
    cluster.labs.push(daemon(cluster.plug(1), 1, &[]));
    cluster.labs.push(daemon(cluster.plug(2), 2, &["--require-encryption"]));
    cluster.join_all();
    let (ssh, first) = (Ssh::new(&cluster), &cluster.labs[0]);
    let cable = Packet::open(&cluster.fabric().path("/proc/1/ns/net"), "port0");
    // Returns the MTU of the wire, and whether the payload of a ping was readable on the wire and on the bridge.
    let up = |text: &str| {
        write(first, text);
        ssh.ok(&["lab", "up", FILE]);
        let is_readable = |ip: &str| {
            cable.drain();
            let command = ["busybox", "ping", "-c1", "-W1", "-s1300", "-p5a", ip];
            wait_until(
                "a reaches b",
                || Ping::of(first.exec("clab-far-a", &command)),
                |ping| ping.received == 1,
            );
            let frames = cable.drain();
            assert!(frames.iter().any(|frame| frame.len() > 1300), "the ping did not cross the cable");
            frames.iter().any(|frame| holds(frame, &[0x5a; 32]))
        };
        (
            first.exec_ok("clab-far-a", &["cat", "/sys/class/net/eth1/mtu"]),
            ["192.0.2.2", "198.51.100.2"].map(is_readable),
        )
    };
    assert_eq!(up(CLEAR), ("1442\n".into(), [true; 2]));
    let before = nodes(first);
    assert_eq!(up(&format!("encrypted: true{CLEAR}")), ("1410\n".into(), [false; 2]));
    assert_eq!(up(&CLEAR.replace("host1", "host2")), ("1410\n".into(), [false; 2]));
    assert_eq!(nodes(first), before);
}

mod with_users {
    vswitch_needs::needs!(Root);

    use super::*;

    #[test]
    fn a_lab_reaches_another_host_by_the_real_ssh() {
        let Some(real) = RealSsh::new() else { return };
        let cluster = &real.cluster;
        let first = &cluster.labs[0];
        write(
            first,
            &SLOW
                .replace("host: host1", &format!("host: {}", address(1)))
                .replace("[ -e /run/go/on ]", "true"),
        );
        let run = |args: &[&str]| first.run(&[&["env", RealSsh::COMMAND, "/mnt/vswitchctl"], args].concat());
        let up = run(&["lab", "up", FILE]);
        assert_eq!(up.code, 0, "{up:?}");
        let odd = "a  'b' \"$HOME\" \\ ; exit 1";
        assert_eq!(
            run(&["lab", "exec", "--name=far", "b", "printf", "%s|", odd, ""]).stdout,
            format!("{odd}||")
        );
        cluster.set_cable(1, false);
        let refused = run(&["lab", "inspect", "--name=far"]);
        assert_says(&refused.stderr, &[&format!("host {} does not respond", address(1))]);
        cluster.set_cable(1, true);
        wait_until("the lab goes", || run(&["lab", "down", "--name=far"]), |down| down.code == 0);
        assert_eq!(left(cluster), ["", ""]);
    }

    /// Stand-in for ssh. Each host is a daemon of this user, with its socket in the home directory.
    const SSH: &str = r#"
while [ "$1" != -- ]; do shift; done
socket=$HOME/${2#host}.sock; shift 2
exec env VSWITCH_HOST="unix://$socket" PATH=/mnt:/usr/sbin:/usr/bin:/sbin:/bin sh -c "$*"
"#;

    #[test]
    fn an_ordinary_user_has_a_lab_over_three_hosts() {
        let host = Host::new();
        let user = User::new(&host);
        let (_daemons, sockets) = user.starts_cluster(3);
        write(&host, FAR);
        fs::write(host.path("/tmp/ssh"), SSH).unwrap();
        let here = format!("VSWITCH_HOST=unix://{}", sockets[2]);
        let run = |args: &[&str]| {
            user.run(&[&["env", "VSWITCH_SSH=sh /tmp/ssh", &here, "/mnt/vswitchctl"], args].concat())
        };
        let ok = |args: &[&str]| {
            let output = run(args);
            assert_eq!(output.code, 0, "{args:?}: {output:?}");
            output.stdout
        };
        let left = || {
            let look = |socket: &String| {
                let containers = user.ok_at(socket, &["ps", "-aq"]);
                containers + &user.ok_at(socket, &["network", "ls", "--format={{.Name}}"])
            };
            (sockets.iter().map(look).collect::<Vec<_>>(), host.sh("ls -d /tmp/own/*-labs/* || true"))
        };
        let before = left();
        // The cluster may reject changes for a moment after nodes have joined.
        wait_until("the lab is there", || run(&["lab", "up", FILE]), |up| up.code == 0);
        let hosts = ok(&["lab", "inspect", "--name=far", "--format={{.node}} {{.host}}"]);
        assert_eq!(hosts, "pc1 host1\npc2 host2\npc3 host2\nr1 host3\n");
        assert_reaches(&run, "pc1", "192.0.2.130");
        let copied = ["lab", "exec", "-t", FILE, "pc2", "cat", "/run/page", "/run/cfg/page"];
        assert_eq!(ok(&copied), "one\ntwo\n");
        user.ok_at(&sockets[1], &["rm", "-f", "clab-far-pc2"]);
        ok(&["lab", "up", FILE]);
        assert_reaches(&run, "pc1", "192.0.2.130");
        // The copies are saved and removed even if a node has written to them as another user.
        let write =
            "mkdir /run/cfg/own; touch /run/cfg/own/file; chmod 700 /run/cfg/own; chown -R 1234 /run/cfg/own";
        ok(&["lab", "exec", "-t", FILE, "pc2", "sh", "-ec", write]);
        assert_says(&run(&["lab", "down", FILE]).stderr, &["host host2: ", "far/saved-1/tmp/lab/cfg"]);
        assert_eq!(ok(&["lab", "down", "--cleanup", FILE]), "far\n");
        wait_until("nothing is left", left, |now| *now == before);
    }
}

#[test]
fn a_remote_nodes_name_is_not_taken_for_an_id_prefix() {
    let cluster = Cluster::joined(2);
    let ssh = Ssh::new(&cluster);
    let [first, second] = &cluster.labs[..] else { panic!("there are two") };
    // Each node's name is the start of a container ID on the other host.
    let [on_second, on_first] = [first, second].map(|lab| lab.run_idle("bystander", &[])[..6].to_owned());
    write(
        first,
        &format!("name: far\ntopology:\n  nodes: {{'{on_first}': {{}}, '{on_second}': {{host: host1}}}}\n"),
    );
    ssh.ok(&["lab", "up", FILE]);

    for (lab, node, host) in [(first, &on_second, "host1"), (second, &on_first, "host0")] {
        for command in [
            "impair set NODE:eth0 --loss=100%",
            "link down NODE:eth0",
            "kill NODE",
            "rm -f NODE",
            "exec NODE true",
            "inspect NODE",
            "capture NODE:eth0 --duration=1 -w /tmp/capture",
            "network disconnect bridge NODE",
        ] {
            let command = command.replace("NODE", node);
            assert_says(
                &lab.fails(&command.split(' ').collect::<Vec<_>>(), 4),
                &["is on another host", host],
            );
        }
        assert_eq!(lab.ok(&["impair", "ls", "-q"]), "");
    }

    ssh.ok(&["lab", "down", FILE]);
    first.exec_ok(&on_second, &["true"]);
    second.exec_ok(&on_first, &["true"]);
}
