//! A default container cannot read private files, change the host or leave its network.

vswitch_needs::needs!(Root);

mod files;
mod nested;
pub mod powers;

use std::fs;

use vswitch_tests::Lab;
use vswitch_tests::process::Output;

/// Runs a script in a new container with these flags, which must succeed, and returns its output.
fn run(lab: &Lab, flags: &[&str], script: &str) -> String {
    lab.ok(&[&["run", "--rm"], flags, &["--", "sh", "-ec", script]].concat())
}

/// Starts a lab whose nodes are given in YAML, and returns the output of `lab up`.
fn lab_up(lab: &Lab, nodes: &str) -> Output {
    let topology = format!("{{name: t, prefix: '', topology: {{nodes: {{{nodes}}}}}}}");
    fs::write(lab.path("/tmp/t.clab.yml"), topology).unwrap();

    let up = lab.ctl(&["lab", "up", "/tmp/t.clab.yml"]);
    assert_eq!(up.code, 0, "{up:?}");
    up
}

/// Checks the output of a script in each way to start a process in a default container.
fn assert_each_way_prints(lab: &Lab, script: &str, expected: &str) {
    lab.run_idle("idle", &[]);
    lab.run_idle("on-host", &["--net=host"]);
    lab_up(lab, "node: {}");

    for flag in ["--net=bridge", "--init", "--net=host", "--net=container:idle", "--net=container:on-host"] {
        assert_eq!(run(lab, &[flag], script), expected, "run {flag}");
    }
    for container in ["idle", "on-host", "node"] {
        assert_eq!(lab.exec_ok(container, &["sh", "-ec", script]), expected, "exec {container}");
    }
}
