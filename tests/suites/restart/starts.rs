//! Daemons that are killed while containers start.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};
use vswitch_tests::Lab;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::process::Process;
use vswitch_tests::wait::wait_until;

const NAMES: [&str; 8] = ["c1", "c2", "c3", "c4", "c5", "c6", "c7", "c8"];

/// Records each execution in the container's own /tmp, with the default route that it found.
const COMMAND: &str = "echo ran $(ip route show default) >>/tmp/runs; exec sleep 100000";

/// Returns whether the init process of any container waits to run its command.
fn has_waiting_container(lab: &Lab) -> bool {
    fs::read_dir(lab.path(format!("{DATA_DIR}/containers"))).unwrap().flatten().any(|entry| {
        fs::read_to_string(entry.path().join("shim.json"))
            .is_ok_and(|status| status.contains(r#""started":false"#))
    })
}

/// Calls `start` and kills the daemon, until that has interrupted a start. Every time, all containers must run their command once.
fn interrupt(start: impl Fn(&mut Lab) -> Vec<Process>) {
    let mut lab = Lab::new();
    let (plain, nodes) = NAMES.split_at(4);
    for name in plain {
        lab.ok(&["run", "-d", "--restart=always", "--name", name, "--", "sh", "-c", COMMAND]);
    }
    let node = json!({"restart-policy": "always", "cmd": format!("sh -c '{}'", COMMAND.replace('$', "$$"))});
    let nodes: Value = nodes.iter().map(|name| (*name, node.clone())).collect();
    let file = json!({"name": "x", "prefix": "", "topology": {"nodes": nodes}});
    fs::write(lab.path("/tmp/x.clab.yml"), file.to_string()).unwrap();
    lab.ok(&["lab", "up", "/tmp/x.clab.yml"]);
    let was_interrupted = (0..20).any(|_| {
        let clients = start(&mut lab);
        for _ in (0..3000).take_while(|_| !has_waiting_container(&lab)) {
            std::thread::sleep(Duration::from_millis(1));
        }
        lab.kill9();
        let was_interrupted = has_waiting_container(&lab);
        clients.into_iter().for_each(|mut client| _ = client.wait());
        lab.start();
        for name in NAMES {
            let runs = || lab.exec(name, &["cat", "/tmp/runs"]);
            let runs = wait_until("the command runs", runs, |runs| !runs.stdout.is_empty()).stdout;
            assert!(runs.starts_with("ran default via") && runs.lines().count() == 1, "{name}: {runs}");
        }
        was_interrupted
    });
    assert!(was_interrupted, "the daemon was never killed during a start");
}

#[test]
fn an_interrupted_manual_restart_runs_the_command() {
    interrupt(|lab| NAMES.map(|name| Process::spawn(lab, &["vswitchctl", "restart", "-t0", name])).into());
}

#[test]
fn an_interrupted_automatic_restart_runs_the_command() {
    interrupt(|lab| {
        lab.sh(&format!(
            "kill -KILL {}",
            NAMES.map(|name| lab.inspect(name).state.pid.to_string()).join(" ")
        ));
        Vec::new()
    });
}

#[test]
fn an_interrupted_start_after_a_reboot_runs_the_command() {
    interrupt(|lab| {
        lab.kill9();
        // As after a reboot, the containers have died with their shims, which recorded another boot ID.
        let statuses = format!("{DATA_DIR}/containers/*/shim.json");
        lab.sh(&format!(r#"kill -KILL $(grep -ho '"shim_pid":[0-9]*' {statuses} | cut -d : -f 2)"#));
        lab.sh(&format!(r#"sed -i 's/"boot_id":[0-9]*/"boot_id":1/' {statuses}"#));
        lab.start();
        Vec::new()
    });
}
