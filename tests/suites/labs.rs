//! Labs from topology files whose nodes run the host's programs, both as root and rootless.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;
use vswitch_proto::api::Container;
use vswitch_tests::ctl::{Ping, assert_says};
use vswitch_tests::footprint::Footprint;
use vswitch_tests::impairment::assert_impairs;
use vswitch_tests::process::{Output, Process};
use vswitch_tests::rootless::User;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Host, Lab};

/// A router between two hosts, one of them at a bridge.
const ROUTED: &str = "
name: routed
topology:
  kinds:
    linux: {exec: ['ip link set lo up']}
  nodes:
    r1:
      sysctls: {net.ipv4.ip_forward: 1}
      exec: [ip addr add 192.0.2.1/25 dev eth1, ip addr add 192.0.2.129/25 dev eth2]
    pc1:
      network-mode: none
      exec: [ip addr add 192.0.2.2/25 dev eth1, ip route add default via 192.0.2.1, sh -c 'echo once >>/tmp/count']
    pc2:
      network-mode: none
      exec: [ip addr add 192.0.2.130/25 dev up0, ip route add default via 192.0.2.129]
    sw: {kind: bridge}
  links:
    - endpoints: ['r1:eth1', 'pc1:eth1']
    - endpoints: ['r1:eth2', 'sw:eth1']
    - endpoints: ['sw:eth2', 'pc2:up0']
      mtu: 1400
";

type Run<'a> = Box<dyn Fn(&[&str]) -> Output + 'a>;

/// A machine whose user has a daemon, and the topology file of a lab.
struct Bench<'a> {
    /// Runs a command as the user.
    run: Run<'a>,
    file: String,
}

impl Bench<'_> {
    fn ctl(&self, args: &[&str]) -> Output {
        (self.run)(&[&["vswitchctl"], args].concat())
    }

    fn ok(&self, args: &[&str]) -> String {
        let output = self.ctl(args);
        assert_eq!(output.code, 0, "{args:?}: {output:?}");
        output.stdout
    }

    fn up(&self) -> String {
        self.up_saying(&[])
    }

    /// Runs `lab up`, which must report exactly these changes.
    fn up_saying(&self, changes: &[&str]) -> String {
        let output = self.ctl(&["lab", "up", &self.file]);
        let lines: String = changes.iter().map(|change| format!("vswitchctl: {change}\n")).collect();
        assert_eq!((output.code, &output.stderr), (0, &lines), "{output:?}");
        output.stdout
    }

    /// Returns the name, ID and start time of each container.
    fn nodes(&self) -> Vec<(String, String, String)> {
        let names = self.ok(&["ps", "-a", "--format={{.Names}}"]);
        let mut names: Vec<&str> = names.lines().collect();
        names.sort_unstable();
        let inspect = |name: &&str| -> (String, String, String) {
            let found: Vec<Container> = serde_json::from_str(&self.ok(&["inspect", name])).unwrap();
            (found[0].name.clone(), found[0].id.clone(), found[0].state.started_at.clone())
        };
        names.iter().map(inspect).collect()
    }

    fn networks(&self) -> String {
        self.ok(&["network", "ls", "--format={{.Name}}"])
    }

    fn assert_works(&self) {
        let ping = || {
            let words = ["busybox", "ping", "-c", "1", "-W", "1", "192.0.2.130"];
            Ping::of(self.ctl(&[&["lab", "exec", "-t", &self.file, "pc1"], &words[..]].concat()))
        };
        wait_until("pc1 reaches pc2 through r1", ping, |ping| ping.received == 1);
        assert_eq!(self.ok(&["lab", "exec", "-t", &self.file, "pc1", "cat", "/tmp/count"]), "once\n");
    }
}

/// A node is recreated if it was removed, has exited or has lost its link. No other node is recreated.
fn broken_nodes_are_recreated(bench: &Bench<'_>) {
    let repairs = |args: &[&str], names: &[&str], changes: &[&str]| {
        let before = bench.nodes();
        bench.ok(args);
        bench.up_saying(changes);
        bench.assert_works();
        let after = bench.nodes();
        let new = after.iter().filter(|node| !before.contains(node)).map(|node| node.0.as_str());
        assert_eq!(new.collect::<Vec<_>>(), names, "after {args:?}");
    };
    repairs(&["rm", "-f", "clab-routed-pc1"], &["/clab-routed-pc1"], &[]);
    repairs(
        &["stop", "-t", "0", "clab-routed-pc2"],
        &["/clab-routed-pc2"],
        &["recreating node pc2: it is not running"],
    );
    repairs(
        &["network", "disconnect", "routed-pc1.eth1", "clab-routed-r1"],
        &["/clab-routed-r1"],
        &["recreating node r1: it lost the link on eth1"],
    );
}

/// Adds a link and changes the MTU of another. No node is recreated, and the other links keep their impairments.
fn links_change_live(bench: &Bench<'_>, write: &dyn Fn(&str)) {
    let before = bench.nodes();
    bench.ok(&["impair", "set", "clab-routed-pc2:up0", "--delay=1ms"]);
    let text = format!("{ROUTED}    - endpoints: ['pc1:eth5', 'pc2:eth5']\n");
    write(&text);
    bench.up_saying(&[
        "changing the links of node pc1: adding eth5",
        "changing the links of node pc2: adding eth5",
    ]);
    assert_eq!(bench.ok(&["exec", "clab-routed-pc2", "cat", "/sys/class/net/eth5/carrier"]), "1\n");
    write(&text.replace("'pc1:eth1']\n", "'pc1:eth1']\n      mtu: 1300\n"));
    bench.up_saying(&[
        "changing the links of node pc1: removing eth1, adding eth1",
        "changing the links of node r1: removing eth1, adding eth1",
    ]);
    bench.assert_works();
    assert_eq!(bench.nodes(), before);
    assert_eq!(bench.ok(&["impair", "ls", "-q"]), "clab-routed-pc2:up0\n");
}

/// Restarts the router, first with the lab's watcher and then without it.
fn restarted_nodes_are_restored(bench: &Bench<'_>) {
    let ids = bench.ok(&["ps", "-q"]);
    let states = || bench.ok(&["lab", "inspect", "--format={{.name}} {{.state}}", &bench.file]);
    let running = states();
    bench.ok(&["restart", "-t0", "clab-routed-r1"]);
    wait_until("the watcher restores r1", states, |states| *states == running);
    bench.assert_works();

    // A watcher exits when it finds that it is not the lab's current one.
    let labs =
        format!("{}-labs ~/.local/share/vswitch-labs", bench.ok(&["info", "--format={{.data_dir}}"]).trim());
    (bench.run)(&["sh", "-c", &format!("for labs in {labs}; do rm -f $labs/routed/watcher; done")]);
    bench.ok(&["restart", "-t0", "clab-routed-r1"]);
    assert_says(&states(), &["clab-routed-r1 restarted"]);
    assert_says(&bench.ctl(&["doctor"]).stdout, &["node r1 of lab routed has restarted"]);
    bench.up_saying(&["restoring node r1: it restarted"]);
    bench.assert_works();
    assert_eq!((states(), bench.ok(&["ps", "-q"])), (running, ids));
}

/// Runs a lab through its life cycle: it works, is repaired, follows changes to its file, and leaves nothing behind.
fn lives(bench: &Bench<'_>, write: &dyn Fn(&str)) {
    write(ROUTED);
    let networks = bench.networks();
    let table = bench.up();
    let subnet = bench.ok(&["network", "inspect", "--format={{(index .IPAM.Config 0).Subnet}}", "clab"]);
    let (prefix, _) = subnet.split_once("0/").unwrap();
    let node =
        |name: &str| table.lines().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("{table}"));
    assert_says(node("pc1"), &["linux", "running", "clab-routed-pc1"]);
    assert_says(node("r1"), &["linux", "running", "clab-routed-r1", prefix]);
    bench.assert_works();
    let before = bench.nodes();
    assert_eq!(before.len(), 3);
    let mtu = |node: &str, interface: &str| {
        let path = format!("/sys/class/net/{interface}/mtu");
        bench.ok(&["lab", "exec", "-t", &bench.file, node, "cat", &path])
    };
    assert_eq!((mtu("r1", "eth1"), mtu("pc2", "up0")), ("9500\n".into(), "1400\n".into()));

    let variables = "echo $CLAB_INTFS $CLAB_LABEL_CLAB_NODE_NAME";
    assert_eq!(bench.ok(&["lab", "exec", "-t", &bench.file, "r1", "sh", "-c", variables]), "2 r1\n");

    let picture = bench.ok(&["lab", "graph", "--format=mermaid", &bench.file]);
    assert_says(&picture, &["pc1", "up0", "sw"]);

    // A second `lab up` changes nothing.
    assert_eq!(bench.up(), table);
    assert_eq!(bench.nodes(), before);

    broken_nodes_are_recreated(bench);
    links_change_live(bench, write);
    restarted_nodes_are_restored(bench);

    // A node that is removed from the file is removed together with its link.
    let smaller = ROUTED.replace("    - endpoints: ['sw:eth2', 'pc2:up0']\n      mtu: 1400\n", "");
    let (start, end) = (smaller.find("    pc2:").unwrap(), smaller.find("    sw:").unwrap());
    write(&format!("{}{}", &smaller[..start], &smaller[end..]));
    bench.up_saying(&[
        "changing the links of node pc1: removing eth1, removing eth5, adding eth1",
        "removing node pc2: it is not in the file",
        "changing the links of node r1: removing eth1, removing eth2, adding eth1, adding eth2",
    ]);
    let names: Vec<String> = bench.nodes().into_iter().map(|node| node.0).collect();
    assert_eq!(names, ["/clab-routed-pc1", "/clab-routed-r1"]);

    let rows = bench.ok(&["lab", "inspect", "--format=json", &bench.file]);
    let row: serde_json::Value = serde_json::from_str(rows.lines().last().unwrap()).unwrap();
    assert_eq!((&row["lab_name"], &row["name"]), (&"routed".into(), &"clab-routed-r1".into()));
    assert_says(row["ipv4_address"].as_str().unwrap(), &[prefix]);
    let labs = bench.ok(&["lab", "ls", "--format={{.name}} {{.nodes}} {{.running}} {{.file}}"]);
    assert_eq!(labs, format!("routed 2 2 {}\n", bench.file));
    assert_eq!(bench.ok(&["lab", "down", &bench.file]), "routed\n");
    assert_eq!((bench.nodes().len(), bench.networks()), (0, networks));
    assert_eq!(bench.ok(&["lab", "ls", "-q"]), "");
    let again = bench.ctl(&["lab", "down", &bench.file]);
    assert!(again.code == 3 && again.stderr.contains("there is no lab routed"), "{again:?}");
}

#[test]
fn a_lab_lives_and_leaves_nothing() {
    let lab = Lab::new();
    let file = "/tmp/routed.clab.yml";
    let write = |text: &str| fs::write(lab.path(file), text).unwrap();
    lives(&Bench { run: Box::new(|args| lab.run(args)), file: file.into() }, &write);
}

/// A lab whose second node waits in a command until a file appears.
const SLOW: &str = "
name: slow
topology:
  nodes:
    a: {binds: [go:/run/go], exec: ['sh -c \"until [ -e /run/go/on ]; do sleep 0.1; done; echo x >>/tmp/count\"']}
    b: {network-mode: none, exec: [touch /tmp/there]}
  links:
    - endpoints: ['a:eth1', 'b:eth1']
";

/// Starts the slow lab, and waits until its nodes exist but are not ready yet.
fn begins(lab: &Lab) -> Process {
    let up = Process::spawn(lab, &["vswitchctl", "lab", "up", "/tmp/slow.clab.yml"]);
    eventually("the nodes are being made", || {
        let names = lab.ok(&["ps", "--format={{.Names}}"]);
        ensure!(names.lines().filter(|name| name.ends_with(".new")).count() == 2, "{names}: {}", up.output());
        Ok(())
    });
    up
}

#[test]
fn a_start_that_is_cut_short_leaves_no_trace() {
    let lab = Lab::new();
    lab.sh("mkdir /tmp/go");
    fs::write(lab.path("/tmp/slow.clab.yml"), SLOW).unwrap();
    let networks = lab.ok(&["network", "ls", "--format={{.Name}}"]);

    // An interrupted command removes what it has created.
    let mut up = begins(&lab);
    up.signal("INT");
    assert_eq!(up.wait(), 130, "{}", up.output());
    assert_eq!(lab.ok(&["ps", "-aq"]), "");
    assert_eq!(lab.ok(&["network", "ls", "--format={{.Name}}"]), networks);

    // The next command recreates the nodes that a killed command left behind.
    let mut up = begins(&lab);
    up.signal("KILL");
    up.wait();
    let left = lab.ok(&["ps", "-q"]);
    assert_eq!(left.lines().count(), 2);
    lab.sh("touch /tmp/go/on");
    lab.ok(&["lab", "up", "/tmp/slow.clab.yml"]);
    let names = lab.ok(&["ps", "-a", "--format={{.ID}} {{.Names}}"]);
    assert!(!names.contains(".new") && left.lines().all(|id| !names.contains(id)), "{names}");
    let inside = |words: &[&str]| lab.ok(&[&["lab", "exec", "--name=slow", "a"], words].concat());
    assert_eq!(inside(&["cat", "/tmp/count"]), "x\n");
    assert_says(&inside(&["ls", "/sys/class/net"]), &["eth0", "eth1"]);
    lab.ok(&["lab", "down", "--name=slow"]);
    assert_eq!(lab.ok(&["network", "ls", "--format={{.Name}}"]), networks);
}

#[test]
fn fifty_nodes_leave_no_trace_although_their_start_and_the_daemon_were_killed() {
    const NODES: usize = 50;
    let mut lab = Lab::new();
    let before = Footprint::of(&lab);
    let nodes = (0..NODES).map(|n| {
        let (left, right) = (format!("10.0.{n}.1/24"), format!("10.0.{}.2/24", (n + NODES - 1) % NODES));
        let exec = format!("[ip addr add {left} dev right, ip addr add {right} dev left]");
        format!("    n{n}: {{network-mode: none, exec: {exec}}}\n")
    });
    let links = (0..NODES).map(|n| format!("    - endpoints: ['n{n}:right', 'n{}:left']\n", (n + 1) % NODES));
    let (nodes, links): (String, String) = (nodes.collect(), links.collect());
    let text = format!("name: ring\ntopology:\n  nodes:\n{nodes}  links:\n{links}");
    fs::write(lab.path("/tmp/ring.clab.yml"), text).unwrap();
    let mut up = Process::spawn(&lab, &["vswitchctl", "lab", "up", "/tmp/ring.clab.yml"]);
    let count = || lab.ok(&["ps", "-q"]).lines().count();
    wait_until("a part of the nodes is there", count, |count| *count >= NODES / 3);
    up.signal("KILL");
    lab.kill9();
    up.wait();
    lab.start();
    lab.ok(&["lab", "up", "/tmp/ring.clab.yml"]);
    let names = lab.ok(&["ps", "-a", "--format={{.Names}} {{.State}}"]);
    let is_ready =
        |line: &&str| line.starts_with("clab-ring-n") && line.ends_with(" running") && !line.contains(".new");
    assert_eq!((names.lines().filter(is_ready).count(), names.lines().count()), (NODES, NODES), "{names}");
    for n in [0, 17, NODES - 1] {
        lab.assert_reaches(&format!("clab-ring-n{n}"), &format!("10.0.{n}.2"));
    }
    lab.ok(&["lab", "down", "--name=ring"]);
    lab.wait_for_footprint(&before);
    assert_eq!((lab.ok(&["ps", "-aq"]).as_str(), lab.ok(&["lab", "ls", "-q"]).as_str()), ("", ""));
}

#[test]
fn a_large_ring_needs_a_bounded_number_of_threads_and_writes() {
    // Use more nodes than the limit up to which containers are listed in each other's hosts files.
    const NODES: usize = 110;
    // Allow two threads for each of the 32 interface jobs, 8 hosts file jobs and 16 periodic checks, plus the daemon's own threads.
    const THREADS_MAX: usize = 128;
    let lab = Lab::new();
    let nodes: String = (0..NODES).map(|n| format!("n{n}: {{}}, ")).collect();
    let link = |n| format!("{{endpoints: ['n{n}:eth1', 'n{}:eth2']}}, ", (n + 1) % NODES);
    let links: String = (0..NODES).map(link).collect();
    let text = format!("name: ring\ntopology: {{nodes: {{{nodes}}}, links: [{links}]}}\n");
    fs::write(lab.path("/tmp/ring.clab.yml"), text).unwrap();
    let run = |verb: &str| {
        let mut command = Process::spawn(&lab, &["vswitchctl", "lab", verb, "/tmp/ring.clab.yml"]);
        let tasks = lab.path(format!("/proc/{}/task", lab.daemon_pid()));
        while command.try_wait().is_none() {
            let threads = fs::read_dir(&tasks).unwrap().count();
            assert!(threads <= THREADS_MAX, "vswitchd has {threads} threads during lab {verb}");
            thread::sleep(Duration::from_millis(50));
        }
        assert_eq!(command.wait(), 0, "{}", command.output());
    };
    run("up");
    let written = || fs::metadata(lab.file("clab-ring-n0", "/etc/hosts")).unwrap().modified().unwrap();
    let before = written();
    lab.run_idle("guest", &["--net=clab"]);
    assert_eq!(written(), before);
    lab.assert_reaches("clab-ring-n0", "guest");
    lab.assert_reaches("guest", "clab-ring-n109");
    run("down");
    assert_eq!(lab.names(), ["guest"]);
}

#[test]
fn a_start_may_be_killed_at_any_moment() {
    const MOMENTS: u32 = 6;
    let (mut lab, file) = (Lab::new(), "/tmp/routed.clab.yml");
    fs::write(lab.path(file), ROUTED).unwrap();
    let before = Footprint::of(&lab);
    let begin = Instant::now();
    lab.ok(&["lab", "up", file]);
    let whole = begin.elapsed();
    for moment in 0..MOMENTS {
        lab.ok(&["lab", "down", file]);
        lab.wait_for_footprint(&before);
        let mut up = Process::spawn(&lab, &["vswitchctl", "lab", "up", file]);
        thread::sleep(whole * moment / MOMENTS);
        let is_daemon_killed = moment % 2 == 1;
        if is_daemon_killed {
            lab.kill9();
        }
        // If the daemon was killed, the command also exits on its own, so only kill it in some rounds.
        if moment % 4 != 1 {
            up.signal("KILL");
        }
        up.wait();
        if is_daemon_killed {
            lab.start();
        }
        lab.ok(&["lab", "up", file]);
        Bench { run: Box::new(|args| lab.run(args)), file: file.into() }.assert_works();
    }
    lab.ok(&["lab", "down", file]);
    lab.wait_for_footprint(&before);
}

#[test]
fn two_commands_take_turns() {
    let lab = Lab::new();
    lab.sh("mkdir /tmp/go");
    fs::write(lab.path("/tmp/slow.clab.yml"), SLOW).unwrap();
    let mut first = begins(&lab);
    // Replace the file, as an editor does when saving.
    lab.sh("cp /tmp/slow.clab.yml /tmp/new; mv /tmp/new /tmp/slow.clab.yml");
    let mut second = Process::spawn(&lab, &["vswitchctl", "lab", "up", "/tmp/slow.clab.yml"]);
    second.wait_for("waiting for another command that is working on lab slow");
    lab.sh("touch /tmp/go/on");
    for up in [&mut first, &mut second] {
        assert_eq!(up.wait(), 0, "{}", up.output());
    }
    assert_eq!(lab.ok(&["lab", "exec", "--name=slow", "a", "cat", "/tmp/count"]), "x\n");
}

#[test]
fn half_a_failure_takes_back_what_it_made() {
    let lab = Lab::new();
    let write = |text: &str| fs::write(lab.path("/tmp/x.clab.yml"), text).unwrap();
    let networks = lab.ok(&["network", "ls", "--format={{.Name}}"]);
    let fails = |nodes: &str, code: i32, parts: &[&str]| {
        let link = "  links: [{endpoints: ['a:eth1', 'b:eth1']}]\n";
        write(&format!("name: x\ntopology:\n  nodes: {{a: {{}}, b: {{{nodes}}}}}\n{link}"));
        assert_says(&lab.fails(&["lab", "up", "/tmp/x.clab.yml"], code), parts);
        assert_eq!(lab.ok(&["ps", "-aq"]), "");
        assert_eq!(lab.ok(&["network", "ls", "--format={{.Name}}"]), networks);
    };
    fails("cmd: no-such-program", 127, &["node b: ", "no-such-program"]);
    fails(
        "cmd: sh -c 'echo one; echo two; exit 7'",
        1,
        &["node b: its command exited immediately: one | two (exit code 7)"],
    );
    fails(
        "cmd: 'true', exec: [sleep 9], restart-policy: always",
        1,
        &["node b: its command exited immediately"],
    );
    fails("ports: ['x:y']", 2, &["node b: ", "--publish"]);
    fails("sysctls: {kernel.panic: 1}", 2, &["node b: ", "kernel.panic"]);
    fails("binds: ['nothing:/nothing']", 2, &["node b needs /tmp/nothing, which does not exist"]);
    fails("image: --privileged", 2, &["'--privileged' is not an image name"]);
    fails("kind: nokia_srlinux", 2, &["/tmp/x.clab.yml: line 3, column ", "nokia_srlinux are not supported"]);
    // A user's network that has the same name as a link is left alone.
    lab.ok(&["network", "create", "x-a.eth1"]);
    write("name: x\ntopology: {nodes: {a: {}, b: {}}, links: [{endpoints: ['a:eth1', 'b:eth1']}]}\n");
    assert_says(&lab.fails(&["lab", "up", "/tmp/x.clab.yml"], 4), &["link x-a.eth1: "]);
    assert_eq!(lab.ok(&["ps", "-aq"]), "");
    lab.ok(&["network", "rm", "x-a.eth1"]);
    write("name: x\ntopology: {nodes: {a: {imgae: y}}}\n");
    assert_says(&lab.fails(&["lab", "up", "--strict", "/tmp/x.clab.yml"], 2), &["did you mean image?"]);
    assert_says(&lab.fails(&["lab", "up", "/tmp/y.clab.yml"], 3), &["/tmp/y.clab.yml"]);

    // A failing `exec` command is an error, but the lab stays.
    write("name: x\ntopology: {nodes: {a: {exec: ['ls /no-such-file', 'true']}}}\n");
    let up = lab.run(&["sh", "-c", "cd /tmp && exec /mnt/vswitchctl lab up"]);
    assert_eq!((up.code, up.stderr.lines().count()), (1, 2), "{up:?}");
    assert_says(&up.stderr, &["warning: node a: ls /no-such-file: exit code 2: ", "No such file"]);

    // A bridge on the host is not silently mistaken for a lab's bridge.
    lab.sh("ip link add br9 type bridge");
    fs::write(lab.path("/tmp/y.clab.yml"), "name: y\ntopology: {nodes: {a: {}, br9: {kind: bridge}}}\n")
        .unwrap();
    assert_says(
        &lab.ctl(&["lab", "up", "/tmp/y.clab.yml"]).stderr,
        &["warning: ", "br9", "is not connected"],
    );
    lab.ok(&["lab", "down", "--name=y"]);

    // A lab with the same name from another file does not replace the running lab.
    lab.sh("mkdir /tmp/other; cp /tmp/x.clab.yml /tmp/other");
    assert_says(
        &lab.fails(&["lab", "up", "/tmp/other"], 4),
        &["a lab named x already exists, created from /tmp/x.clab.yml"],
    );
    assert_says(
        &lab.fails(&["lab", "down", "/tmp/other"], 4),
        &["a lab named x already exists, created from /tmp/x.clab.yml", "vswitchctl lab down --name x"],
    );
    assert_eq!(lab.ok(&["ps", "--format={{.Names}}"]), "clab-x-a.new\n");
}

#[test]
fn a_container_outside_of_the_lab_gets_a_link_and_keeps_running() {
    let lab = Lab::new();
    lab.run_idle("far", &[]);
    let before = lab.inspect("far").state;
    let text = "
name: x
topology:
  nodes:
    near: {network-mode: none, exec: [ip addr add 192.0.2.1/24 dev eth1]}
    far: {kind: ext-container, exec: [ip addr add 192.0.2.2/24 dev eth7]}
    here: {kind: host, exec: [\"sh -c 'echo once >>/tmp/on-the-host'\"]}
  links: [{endpoints: ['near:eth1', 'far:eth7']}]
";
    fs::write(lab.path("/tmp/x.clab.yml"), text).unwrap();
    for _ in 0..2 {
        lab.ok(&["lab", "up", "/tmp/x.clab.yml"]);
        lab.assert_reaches("far", "192.0.2.1");
        lab.assert_reaches("clab-x-near", "192.0.2.2");
    }
    assert_eq!(fs::read_to_string(lab.path("/tmp/on-the-host")).unwrap(), "once\n");
    lab.ok(&["lab", "down", "/tmp/x.clab.yml"]);
    assert_eq!(lab.ok(&["ps", "-a", "--format={{.Names}}"]), "far\n");
    assert_eq!(lab.inspect("far").state, before);
    assert!(!lab.exec_ok("far", &["ls", "/sys/class/net"]).contains("eth7"));

    // A node name does not match a prefix of a container's ID.
    let id = lab.inspect("far").id;
    let text =
        format!("name: x\ntopology: {{nodes: {{'{id:.4}': {{kind: ext-container, exec: ['true']}}}}}}\n");
    fs::write(lab.path("/tmp/x.clab.yml"), text).unwrap();
    assert_says(
        &lab.fails(&["lab", "up", "/tmp/x.clab.yml"], 1),
        &["no container with this name is running"],
    );
}

/// A lab with a wire to the host, and a bridge to which the host is connected.
const AT_HOST: &str = "
name: x
topology:
  nodes:
    host: {kind: host, exec: [ip addr add 192.0.2.1/24 dev up0, ip addr add 198.51.100.1/24 dev br-host]}
    a: {network-mode: none, exec: [ip addr add 192.0.2.2/24 dev eth1, ip route add default via 192.0.2.1]}
    b: {network-mode: none, exec: [ip addr add 198.51.100.2/24 dev eth1, ip route add default via 198.51.100.1]}
    sw: {kind: bridge}
  links:
    - endpoints: ['host:up0', 'a:eth1']
    - endpoints: ['host:br-host', 'sw:p1']
    - endpoints: ['b:eth1', 'sw:p2']
";

#[test]
fn links_lead_to_interfaces_of_the_host_and_no_further() {
    let mut lab = Lab::new();
    lab.sh("ip link add lan type bridge; ip addr add 203.0.113.1/24 dev lan; ip link set lan up
         echo 1 >/proc/sys/net/ipv4/ip_forward");
    let look = |lab: &Lab| lab.sh("ls /sys/class/net; ip -4 -o addr; ip route");
    let untouched = look(&lab);
    fs::write(lab.path("/tmp/x.clab.yml"), AT_HOST).unwrap();
    let up = |lab: &Lab| {
        let up = lab.ctl(&["lab", "up", "/tmp/x.clab.yml"]);
        assert_eq!((up.code, up.stderr.as_str()), (0, ""), "{up:?}");
        for address in ["192.0.2.2", "198.51.100.2"] {
            let ping = || lab.run(&["busybox", "ping", "-c", "1", "-W", "1", address]);
            wait_until("the host reaches a node", ping, |ping| ping.code == 0);
        }
        up.stdout
    };
    let table = up(&lab);
    lab.assert_reaches("clab-x-a", "192.0.2.1");
    lab.assert_reaches("clab-x-b", "198.51.100.1");
    let ping = |options: &[&str]| lab.sh(&format!("busybox ping {} 192.0.2.2", options.join(" ")));
    assert_impairs(&lab, "host:up0", &ping);
    for (node, address) in [
        ("clab-x-a", "203.0.113.1"),
        ("clab-x-a", "198.51.100.1"),
        ("clab-x-a", "198.51.100.2"),
        ("clab-x-b", "203.0.113.1"),
        ("clab-x-b", "192.0.2.2"),
    ] {
        let ping = lab.ctl(&["exec", node, "busybox", "ping", "-c", "1", "-W", "1", address]);
        assert_eq!(ping.code, 1, "{node} reaches {address}: {ping:?}");
    }
    assert_eq!(lab.sh("cat /proc/sys/net/ipv6/conf/up0/accept_ra"), "0\n", "no routes from there");

    // Existing links are kept, and a lost link is restored.
    lab.kill9();
    lab.start();
    assert_eq!(up(&lab), table);
    lab.ok(&["network", "disconnect", "x-sw", "host"]);
    assert!(!look(&lab).contains("br-host"));
    assert_eq!(up(&lab), table);

    // An interface that belongs to another program is left alone too.
    let other = "name: y\ntopology: {nodes: {c: {}}, links: [{endpoints: ['c:eth1', 'host:lan']}]}\n";
    fs::write(lab.path("/tmp/y.clab.yml"), other).unwrap();
    let refused = lab.fails(&["lab", "up", "/tmp/y.clab.yml"], 4);
    assert_says(&refused, &["node host: ", "this host already has an interface named lan"]);

    lab.ok(&["lab", "down", "/tmp/x.clab.yml"]);
    assert_eq!(look(&lab), untouched);
    assert_eq!(lab.ok(&["ps", "-aq"]), "");
}

#[test]
fn the_management_network_is_as_the_file_says() {
    let lab = Lab::new();
    let file = "/tmp/x.clab.yml";
    let up = |management: &str, node: &str| {
        let mgmt = format!("mgmt: {{network: own, {management}}}");
        fs::write(lab.path(file), format!("name: x\n{mgmt}\ntopology: {{nodes: {{a: {{{node}}}}}}}\n"))
            .unwrap();
        lab.ok(&["lab", "up", file]);
        let there = lab.endpoint("clab-x-a", "own");
        let mtu = lab.exec_ok("clab-x-a", &["cat", "/sys/class/net/eth0/mtu"]);
        (there.ip_address, there.global_ipv6_address, mtu)
    };
    let given = up(
        "ipv4-subnet: 10.77.0.0/24, ipv6-subnet: 'fd77::/64', mtu: 1400",
        "mgmt-ipv4: 10.77.0.77, mgmt-ipv6: 'fd77::77'",
    );
    assert_eq!(given, ("10.77.0.77".into(), "fd77::77".into(), "1400\n".into()));
    let (ipv4, ipv6, mtu) = up("ipv4-subnet: 10.78.0.0/24, ipv6-subnet: auto, mtu: 1300", "");
    assert!(ipv4.starts_with("10.78.0.") && ipv6.starts_with("fd"), "{ipv4} {ipv6}");
    assert_eq!(mtu, "1300\n");

    // The management network is not changed while another lab uses it.
    let other = "name: y\nmgmt: {network: own}\ntopology: {nodes: {b: {}}}\n";
    fs::write(lab.path("/tmp/y.clab.yml"), other).unwrap();
    lab.ok(&["lab", "up", "/tmp/y.clab.yml"]);
    let (shared, _, _) = up("ipv4-subnet: 10.79.0.0/24", "");
    assert!(shared.starts_with("10.78.0."), "{shared}");
    for name in ["x", "y"] {
        lab.ok(&["lab", "down", "--name", name]);
    }
    assert!(!lab.ok(&["network", "ls", "--format={{.Name}}"]).contains("own"));
}

mod with_users {
    vswitch_needs::needs!(Root);

    use super::*;

    #[test]
    fn an_ordinary_user_has_labs() {
        let host = Host::new();
        let user = User::new(&host);
        let _daemon = user.starts_daemon("", &[]);
        let file = user.home("routed.clab.yml");
        let write = |text: &str| fs::write(host.path(&file), text).unwrap();
        let run = |args: &[&str]| {
            user.run(&[&[args[0].replace("vswitchctl", "/mnt/vswitchctl").as_str()], &args[1..]].concat())
        };
        lives(&Bench { run: Box::new(run), file: file.clone() }, &write);
    }

    #[test]
    fn an_ordinary_users_lab_has_no_link_to_the_host() {
        let host = Host::new();
        let user = User::new(&host);
        let _daemon = user.starts_daemon("", &[]);
        let file = user.home("x.clab.yml");
        let text = "name: x\ntopology: {nodes: {a: {}}, links: [{endpoints: ['a:eth1', 'host:up0']}]}\n";
        fs::write(host.path(&file), text).unwrap();
        let refused = user.run(&["/mnt/vswitchctl", "lab", "up", &file]);
        assert_eq!(refused.code, 4, "{refused:?}");
        assert_says(&refused.stderr, &["node host: ", "requires vswitchd to run as root"]);
        assert_eq!(user.ok(&["ps", "-aq"]), "");
    }
}
