//! `lab up` exits with 0 only if the lab is as its file describes it.

use std::fs;

use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::process::{Output, Process};
use vswitch_tests::ssh::Ssh;
use vswitch_tests::{Cluster, Host, Lab, guest};

const FILE: &str = "/tmp/x.clab.yml";

fn write(host: &Host, nodes: &str) {
    let text = format!("name: x\ntopology:\n  defaults: {{network-mode: none}}\n  nodes: {{{nodes}}}\n");
    fs::write(host.path(FILE), text).unwrap();
}

fn names(lab: &Lab) -> Vec<String> {
    let mut names = lab.names();
    names.sort();
    names
}

#[track_caller]
fn assert_ends(output: Output, code: i32, parts: &[&str]) {
    assert_eq!(output.code, code, "{output:?}");
    assert_says(&output.stderr, parts);
}

#[test]
fn a_node_that_dies_during_lab_up_is_an_error() {
    let lab = Lab::new();
    let up = || lab.ctl(&["lab", "up", FILE]);
    write(&lab, "a: {}");
    assert_ends(up(), 0, &[]);

    let kill = "sh -c '/mnt/vswitchctl kill clab-x-a; /mnt/vswitchctl wait clab-x-a'";
    write(
        &lab,
        &format!("a: {{}}, b: {{stages: {{create: {{exec: [{{command: {kill}, target: host}}]}}}}}}"),
    );
    assert_ends(up(), 1, &["node a has exited with code 137"]);
    assert_eq!(names(&lab), ["clab-x-a", "clab-x-b"]);

    assert_ends(up(), 0, &["recreating node a: it is not running"]);
}

/// The node `job` counts its runs, and both nodes fail until `/tmp/shared/ready` exists. `HOST` stands for their `host` key.
const FAILING: [(&str, &str); 2] = [
    (
        "a: {stages: {create: {wait-for: [{node: job, stage: exit}]}}}, \
         job: {HOST binds: [/tmp/shared:/run/shared], cmd: \"sh -c 'echo >>/run/shared/runs; test -e /run/shared/ready || exit 3'\"}",
        "node job has exited with code 3",
    ),
    (
        "a: {}, job: {HOST binds: [/tmp/shared:/run/shared], exec: [ls /run/shared/ready, \"sh -c 'echo >>/run/shared/runs'\"]}",
        "node job is not configured, because one of its commands failed",
    ),
];

#[test]
fn failed_jobs_and_commands_run_again_on_any_host() {
    let cluster = Cluster::joined(2);
    let ssh = Ssh::new(&cluster);
    let first = &cluster.labs[0];
    // Files beside the topology file would be copied to the other host.
    let file = "/tmp/lab/x.clab.yml";
    let up = || ssh.ctl(&["lab", "up", file]);

    for (there, key) in cluster.labs.iter().zip(["", "host: host1,"]) {
        for (nodes, problem) in FAILING {
            there.sh("rm -rf /tmp/shared; mkdir -m 777 /tmp/shared");
            write(first, &nodes.replace("HOST", key));
            first.sh(&format!("mkdir -p /tmp/lab; mv {FILE} {file}"));

            assert_ends(up(), 1, &[problem]);
            let bystander = first.inspect("clab-x-a").id;
            assert_ends(up(), 1, &["recreating node job", problem]);

            there.sh("touch /tmp/shared/ready");
            assert_ends(up(), 0, &["recreating node job"]);
            assert_eq!(up().stderr, "");
            assert_eq!(there.sh("wc -l </tmp/shared/runs").trim(), "3");
            assert_eq!(first.inspect("clab-x-a").id, bystander);
            ssh.ok(&["lab", "down", file]);
        }
    }
}

#[test]
fn a_node_whose_command_failed_can_be_examined_and_removed() {
    let lab = Lab::new();
    write(&lab, "a: {exec: [ls /no-such-file]}, b: {}");
    assert_ends(
        lab.ctl(&["lab", "up", FILE]),
        1,
        &["node a: ls /no-such-file: exit code 2: ", "No such file"],
    );
    assert_eq!(names(&lab), ["clab-x-a.new", "clab-x-b"]);
    assert_eq!(lab.ok(&["lab", "exec", "-t", FILE, "a", "hostname"]), "a\n");

    lab.ok(&["lab", "down", FILE]);
    assert!(lab.names().is_empty());
    assert_eq!(lab.sh("find /tmp -path '*-labs/*'"), "");
}

#[test]
fn a_failed_node_that_another_user_has_replaced_keeps_running() {
    let lab = Lab::new();
    let up = || lab.ctl(&["lab", "up", FILE]);
    write(&lab, "a: {exec: ['false']}");
    assert_ends(up(), 1, &["node a is not configured"]);

    // A command with sudo does not see this user's list.
    let list = format!("{DATA_DIR}-labs/x/failed");
    lab.sh(&format!("mv {list} /tmp/list"));
    write(&lab, "a: {exec: ['true']}");
    assert_ends(up(), 0, &["recreating node a"]);
    lab.sh(&format!("mv /tmp/list {list}"));

    let id = lab.inspect("clab-x-a").id;
    assert_eq!(up().stderr, "");
    assert_eq!(lab.inspect("clab-x-a").id, id);
}

#[test]
fn a_guest_whose_command_failed_is_shut_down_before_it_is_replaced() {
    if !guest::is_available() {
        return;
    }
    let lab = Lab::new();
    lab.sh("truncate -s 1M /tmp/a.img");
    let stages = "{configure: {exec: [{command: ls /tmp/ready, target: host}]}}";
    write(
        &lab,
        &format!("a: {{kind: vm, disk: a.img, memory: 16MB, kvm: false, cmd: -S, stages: {stages}}}"),
    );
    assert_ends(lab.ctl(&["lab", "up", FILE]), 1, &["node a is not configured"]);

    lab.sh("touch /tmp/ready");
    let mut up = Process::spawn(&lab, &["vswitchctl", "lab", "up", FILE]);
    up.wait_for("shutting down node a");
    // This guest ignores the power button.
    lab.ok(&["kill", "clab-x-a.new"]);
    assert_eq!(up.wait(), 0, "{}", up.output());
    assert_eq!(names(&lab), ["clab-x-a"]);
}

#[test]
fn a_partition_that_makes_a_command_fail_can_be_healed() {
    let lab = Lab::new();
    let up = |exec: &str| {
        let text = format!("name: x\ntopology: {{nodes: {{a: {{exec: [{exec}]}}, b: {{}}}}}}");
        fs::write(lab.path(FILE), text).unwrap();
        lab.ctl(&["lab", "up", FILE])
    };
    assert_ends(up(""), 0, &[]);
    lab.ok(&["impair", "set", "a", "--to=b", "--loss=100%"]);
    assert_ends(up("busybox ping -c 1 -W 1 b"), 1, &["node a is not configured"]);

    lab.ok(&["impair", "rm", "a", "--to=b"]);
    assert_ends(up("busybox ping -c 1 -W 60 b"), 0, &["recreating node a"]);
}

#[test]
fn a_failed_command_outside_the_lab_is_an_error_only_with_strict() {
    let lab = Lab::new();
    lab.run_idle("outside", &[]);

    for (name, kind) in [("here", "host"), ("outside", "ext-container")] {
        write(&lab, &format!("a: {{}}, {name}: {{kind: {kind}, exec: [ls /tmp/ready]}}"));
        assert_ends(lab.ctl(&["lab", "up", FILE]), 0, &[&format!("warning: node {name}: ls /tmp/ready")]);
        lab.ok(&["lab", "down", FILE]);

        let strict = || lab.ctl(&["lab", "up", "--strict", FILE]);
        for _ in 0..2 {
            assert_ends(strict(), 1, &[&format!("node {name} is not configured")]);
        }

        write(&lab, &format!("a: {{}}, {name}: {{kind: {kind}}}"));
        assert_ends(strict(), 0, &[]);
        lab.ok(&["lab", "down", FILE]);
    }
}

#[test]
fn a_misspelled_key_is_refused_but_its_lab_can_be_removed() {
    let lab = Lab::new();
    let write = |[top, node, link]: [&str; 3]| {
        let links = format!("[{{endpoints: ['a:eth1', 'b:eth1'], {link}}}]");
        let text =
            format!("name: x\n{top}\ntopology: {{nodes: {{a: {{{node}}}, b: {{}}}}, links: {links}}}\n");
        fs::write(lab.path(FILE), text).unwrap();
    };

    for (keys, key) in [
        (["x-name: y", "", ""], "x-name"),
        (["setings: {}", "", ""], "setings"),
        (["", "x-image: y", ""], "x-image"),
        (["", "licence: y", ""], "licence"),
        (["", "startup-config-path: /y", ""], "startup-config-path"),
        (["", "color: red", ""], "color"),
        (["", "", "var: {}"], "var"),
        (["", "", "netem: {x-why: test}"], "x-why"),
    ] {
        write(keys);
        assert_ends(lab.ctl(&["lab", "check", FILE]), 0, &["warning: ", key]);
    }
    lab.ok(&["lab", "up", FILE]);

    for (keys, message) in [
        (["encrypt: true", "", ""], "'encrypt' (did you mean encrypted?)"),
        (["mgmt: {mut: 1400}", "", ""], "'mut' (did you mean mtu?)"),
        (["", "exce: [x]", ""], "'exce' (did you mean exec?)"),
        (["", "dns: {server: [192.0.2.1]}", ""], "'server' (did you mean servers?)"),
        (["", "stages: {create: {waitfor: []}}", ""], "'waitfor' (did you mean wait-for?)"),
        (["", "", "netm: {delay: 20ms}"], "'netm' (did you mean netem?)"),
        (["", "", "netem: {dealy: 20ms}"], "'dealy' (did you mean delay?)"),
        (["", "", "netem: {latency: 20ms}"], "netem has the unknown key 'latency'"),
        (["", "", "netem: {rules: [{to: 10.0.0.1, bandwidth: 1}]}"], "netem has the unknown key 'bandwidth'"),
    ] {
        write(keys);
        for command in ["check", "up"] {
            assert_says(&lab.fails(&["lab", command, FILE], 2), &[message]);
        }
    }

    assert_eq!(names(&lab), ["clab-x-a", "clab-x-b"]);
    lab.ok(&["lab", "inspect", FILE]);
    lab.ok(&["lab", "down", FILE]);
    assert!(lab.names().is_empty());
}
