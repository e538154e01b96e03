//! Files that nodes on another host write into their bind mounts outlast the lab.

use std::fs;

use vswitch_tests::Cluster;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::ssh::Ssh;

use super::{FILE, left, write};

/// Returns a lab whose node on the second host writes `text` to a result file. `more` has further nodes.
fn topology(text: &str, more: &str) -> String {
    format!(
        "
name: far
topology:
  defaults: {{network-mode: none}}
  nodes:
    a: {{}}
    b: {{host: host1, binds: ['results:/run/results', 'cfg:/run/cfg'], cmd: 'sleep 1000', exec: ['sh -c \"echo {text} >/run/results/out\"']}}
    {more}
"
    )
}

#[test]
fn results_on_another_host_are_saved_until_a_cleanup() {
    let cluster = Cluster::joined(2);
    let ssh = Ssh::new(&cluster);
    let [first, second] = &cluster.labs[..] else { panic!("there are two") };
    first.sh("mkdir -p /tmp/lab/results /tmp/namesake");

    let assert_saves = |command: &str, code: i32, number: u8, text: &str| {
        let output = ssh.ctl(&["lab", command, FILE]);
        let saved = format!("{DATA_DIR}-labs/far/saved-{number}/tmp/lab/results");
        assert_eq!(output.code, code, "{output:?}");
        assert_says(&output.stderr, &["host host1: ", &saved]);
        assert!(!output.stderr.contains("/cfg"), "{output:?}");
        assert_eq!(second.sh(&format!("cat {saved}/out")).trim(), text);
    };

    write(first, &topology("down", ""));
    ssh.ok(&["lab", "up", FILE]);
    assert_saves("down", 0, 1, "down");

    let failing = "c: {cmd: no-such-program, stages: {create: {wait-for: [{node: b, stage: configure}]}}}";
    write(first, &topology("rollback", failing));
    assert_saves("up", 127, 2, "rollback");

    write(first, &topology("moved", ""));
    ssh.ok(&["lab", "up", FILE]);
    write(first, &topology("here", "").replace("host: host1, ", ""));
    assert_saves("up", 0, 3, "moved");
    ssh.ok(&["lab", "down", FILE]);

    // The cleanup of another file with the same name spares them.
    fs::write(first.path("/tmp/namesake/far.clab.yml"), topology("", "")).unwrap();
    ssh.ok(&["lab", "down", "--cleanup", "/tmp/namesake"]);
    let all = format!("cat {DATA_DIR}-labs/far/saved-*/tmp/lab/results/out");
    assert_eq!(second.sh(&all), "down\nrollback\nmoved\n");

    write(first, &topology("unwanted", ""));
    ssh.ok(&["lab", "up", FILE]);
    let cleanup = ssh.ctl(&["lab", "down", "--cleanup", FILE]);
    assert_says(&cleanup.stderr, &["deleted the saved files", "saved-3"]);
    assert_eq!(cleanup.code, 0, "{cleanup:?}");
    assert_eq!(left(&cluster), ["", ""]);
}
