//! Topology files in different folders have the same `name`. Only the lab that owns a disk may delete it.

use std::fs;

use serde_json::{Value, json};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::ssh::Ssh;
use vswitch_tests::{Cluster, Host, Lab, guest};

use super::disks::{boot, lab_with_counter, run, wait_for_count, write_counter, write_topology};
use super::files;

const NODE: &str = "clab-x-n";

pub fn write_nodes(host: &Host, folder: &str, nodes: Value) {
    fs::create_dir_all(host.path(folder)).unwrap();
    let file = json!({"name": "x", "topology": {"nodes": nodes}});
    fs::write(host.path(format!("{folder}/x.clab.yml")), file.to_string()).unwrap();
}

/// Boots the lab in `/tmp/own` once, and returns the directory of its disk. `/tmp/plain` has a namesake without a virtual machine,
/// and `/tmp/copy` has a copy of the lab.
fn create_labs(lab: &Lab) -> String {
    lab.sh("mkdir /tmp/own; cp /tmp/a.img /tmp/own");
    write_topology(lab, "/tmp/own", "a.img");
    lab.sh("cp -r /tmp/own /tmp/copy");
    write_nodes(lab, "/tmp/plain", json!({"c": {}}));
    boot(lab, &["lab", "up", "/tmp/own"], NODE, "A1");
    lab.inspect(NODE).config.labels["vm.directory"].clone()
}

/// Runs a command that must exit with `code`, and must keep the disk and say so.
fn assert_keeps(lab: &Lab, command: &[&str], code: i32, disk: &str) {
    let output = lab.ctl(command);
    assert!(lab.path(disk).join("disk").exists(), "{command:?} deleted the disk: {output:?}");
    assert_eq!(output.code, code, "{command:?}: {output:?}");
    assert_says(&output.stderr, &[disk, "vm disk rm"]);
}

fn assert_deletes(lab: &Lab, command: &[&str], disk: &str) {
    let output = lab.ctl(command);
    assert_eq!(output.code, 0, "{command:?}: {output:?}");
    assert_says(&output.stderr, &[&format!("deleted the disk in {disk}")]);
    assert_eq!(files(lab), "");
}

/// Runs the commands of both namesakes while the disk has no node.
fn assert_namesakes_keep(lab: &Lab, disk: &str) {
    assert_keeps(lab, &["lab", "down", "/tmp/plain"], 3, disk);
    for selector in ["/tmp/plain", "--name=x"] {
        assert_keeps(lab, &["lab", "up", "--reconfigure", "/tmp/plain"], 0, disk);
        assert_keeps(lab, &["lab", "down", selector], 0, disk);
    }
    assert_keeps(lab, &["lab", "down", "--cleanup", "/tmp/copy"], 0, disk);
    assert_keeps(lab, &["lab", "up", "--reconfigure", "/tmp/copy"], 4, disk);
}

#[test]
fn a_namesake_neither_deletes_nor_boots_the_disk_of_a_removed_node() {
    let Some(lab) = lab_with_counter() else { return };
    let disk = &create_labs(&lab);
    lab.ok(&["rm", NODE]);
    assert_namesakes_keep(&lab, disk);
    assert_says(&lab.fails(&["lab", "up", "/tmp/copy"], 4), &[disk, "/tmp/own/x.clab.yml"]);
    lab.sh("cp -al /tmp/own /tmp/links");
    assert_keeps(&lab, &["lab", "down", "/tmp/links"], 3, disk);
    boot(&lab, &["lab", "up", "/tmp/own"], NODE, "A2");
    lab.ok(&["rm", NODE]);
    assert_deletes(&lab, &["lab", "down", "--name=x"], disk);
}

#[test]
fn a_disk_follows_its_renamed_folder_or_file() {
    let Some(lab) = lab_with_counter() else { return };
    let disk = &create_labs(&lab);
    // `sed -i` replaces the file, as many editors do.
    lab.sh("cd /tmp; mv own renamed; sed -i s/2GB/3GB/ renamed/x.clab.yml");
    write_nodes(&lab, "/tmp/own", json!({"c": {}}));
    assert_keeps(&lab, &["lab", "down", "/tmp/own"], 0, disk);
    boot(&lab, &["lab", "up", "/tmp/renamed"], NODE, "A2");
    lab.sh("cd /tmp/renamed; mv x.clab.yml y.clab.yml");
    // The namesake takes over the lab's containers, but not its disk.
    lab.ok(&["lab", "up", "/tmp/plain"]);
    assert_keeps(&lab, &["lab", "down", "/tmp/plain"], 0, disk);
    assert_namesakes_keep(&lab, disk);
    assert_deletes(&lab, &["lab", "down", "/tmp/renamed"], disk);
}

#[test]
fn a_copy_of_a_missing_file_boots_its_disk_but_does_not_own_it() {
    let Some(lab) = lab_with_counter() else { return };
    let disk = &create_labs(&lab);
    lab.sh("mv /tmp/own /tmp/renamed");
    write_counter(&lab, "/tmp/plain/b.img", 'B');
    write_topology(&lab, "/tmp/plain", "b.img");
    assert_keeps(&lab, &["lab", "up", "/tmp/plain"], 4, disk);
    assert_says(&boot(&lab, &["lab", "up", "/tmp/copy"], NODE, "A2"), &[disk, "will not delete it"]);
    assert_keeps(&lab, &["lab", "up", "--reconfigure", "/tmp/copy"], 4, disk);
    assert_keeps(&lab, &["lab", "down", "/tmp/copy"], 0, disk);
    // A fresh checkout at the recorded path is the same lab.
    lab.sh("cp -r /tmp/copy /tmp/own");
    assert_deletes(&lab, &["lab", "down", "/tmp/own"], disk);
}

#[test]
fn a_disk_without_an_owner_belongs_to_the_lab_with_its_node_and_image() {
    let Some(lab) = lab_with_counter() else { return };
    let disk = &create_labs(&lab);
    // Version 0.4.0 stored the same files, except for the owner.
    let forget_owner = || lab.sh("rm /tmp/vswitch-labs/x/*/*/owner.json");
    forget_owner();
    lab.ok(&["rm", NODE]);
    assert_namesakes_keep(&lab, disk);
    assert_says(&lab.fails(&["lab", "up", "/tmp/copy"], 4), &[disk, "/tmp/own/a.img"]);
    write_topology(&lab, "/tmp/copy", "/tmp/own/a.img");
    assert_namesakes_keep(&lab, disk);
    write_topology(&lab, "/tmp/copy", "a.img");
    lab.sh("mv /tmp/own /tmp/renamed");
    assert_namesakes_keep(&lab, disk);
    boot(&lab, &["lab", "up", "/tmp/renamed"], NODE, "A2");

    // A disk that was set aside belongs to the same lab as the node's current disk.
    write_counter(&lab, "/tmp/b.img", 'B');
    write_topology(&lab, "/tmp/renamed", "/tmp/b.img");
    boot(&lab, &["lab", "up", "/tmp/renamed"], NODE, "B1");
    forget_owner();
    lab.ok(&["rm", NODE]);
    assert_deletes(&lab, &["lab", "down", "/tmp/renamed"], disk);
    for has_node in [true, false] {
        boot(&lab, &["lab", "up", "/tmp/renamed"], NODE, "B1");
        forget_owner();
        if !has_node {
            lab.ok(&["rm", NODE]);
        }
        assert_deletes(&lab, &["lab", "down", "--name=x"], disk);
    }
}

#[test]
fn a_container_with_the_label_of_a_disk_does_not_own_it() {
    let Some(lab) = lab_with_counter() else { return };
    run(&lab, "r1", &["/tmp/a.img"], "A1");
    let disk = &lab.inspect("r1").config.labels["vm.directory"];
    lab.http("DELETE", "/v1/containers/r1", "");
    lab.run_idle("other", &["--label", &format!("vm.directory={disk}")]);
    assert_keeps(&lab, &["rm", "-f", "other"], 0, disk);
    boot(&lab, &["vm", "run", disk], "r1", "A2");

    // The disk is deleted after the removals before it, although `rm` removes other containers concurrently.
    lab.run_idle("before", &["--net=none"]);
    lab.run_idle("after", &["--net=none"]);
    assert_deletes(&lab, &["rm", "-f", "before", "r1", "after"], disk);
    assert_eq!(lab.names(), [""; 0]);
}

#[test]
fn a_namesake_keeps_the_disks_on_another_host() {
    let Some(cluster) = guest::is_available().then(|| Cluster::joined(2)) else { return };
    let (ssh, first, second) = (Ssh::new(&cluster), &cluster.labs[0], &cluster.labs[1]);
    write_counter(second, "/tmp/a.img", 'A');
    let vm = json!({"kind": "vm", "host": "host1", "disk": "/tmp/a.img", "memory": "16MB", "kvm": false});
    write_nodes(first, "/tmp/own", json!({"n": vm}));
    write_nodes(first, "/tmp/copy", json!({"n": vm}));
    write_nodes(first, "/tmp/plain", json!({"c": {"host": "host1"}}));
    write_nodes(second, "/tmp/own", json!({"c": {}}));
    let up = |folder: &str, count: &str| {
        ssh.ok(&["lab", "up", folder]);
        wait_for_count(second, NODE, count);
        second.ok(&["stop", "-t0", NODE]);
    };
    up("/tmp/own", "A1");
    let disk = &second.inspect(NODE).config.labels["vm.directory"];
    second.ok(&["rm", NODE]);

    // On cloned machines, both files have the same inode number and creation time.
    let id = second.sh("stat -c %i-%.9W /tmp/own/x.clab.yml | sed -E 's/[.]0{0,8}/./'");
    let record = second.path(disk).join("owner.json");
    let mut owner: Value = serde_json::from_slice(&fs::read(&record).unwrap()).unwrap();
    owner["ids"].as_array_mut().unwrap().push(id.trim().into());
    fs::write(record, owner.to_string()).unwrap();
    assert_keeps(second, &["lab", "down", "/tmp/own"], 3, disk);
    for command in ["up --reconfigure /tmp/plain", "down /tmp/plain", "down /tmp/copy", "up /tmp/copy"] {
        let output = ssh.ctl(&Vec::from_iter(["lab"].into_iter().chain(command.split(' '))));
        assert_says(&output.stderr, &["host host1: ", disk, "host0:/tmp/own/x.clab.yml"]);
    }

    first.sh("mv /tmp/own /tmp/renamed");
    up("/tmp/renamed", "A2");
    let down = ssh.ctl(&["lab", "down", "/tmp/renamed"]);
    assert_says(&down.stderr, &[&format!("host host1: deleted the disk in {disk}")]);
    assert_eq!((down.code, files(second)), (0, String::new()));
}
