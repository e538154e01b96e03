//! The procedures of docs/backup.md on a Docker host, while a container in a restart loop keeps calling the plugin.

use std::fs;

use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::pages::root;
use vswitch_tests::process::Process;
use vswitch_tests::systemd::{ROUTER, Systemd};
use vswitch_tests::wait::wait_until;

use crate::procedures::{commands, section};

const DOCKER_SECTION: &str = "Stop Docker for a restore";

/// Arguments of the page's `cluster join` command.
const EXAMPLE_INVITATION: &str = "vswitch-1-voter-0b3c... 10.8.0.1:7946";

/// Script that succeeds once Docker has started vswitchd again or has failed to call it, or if Docker is stopped.
const DOCKER_HAS_CALLED: &str = "systemctl is-active vswitchd || ! systemctl is-active docker ||
    journalctl --unit docker | grep 'Unable to .* plugin'";

fn page() -> String {
    fs::read_to_string(root().join("docs/backup.md")).unwrap()
}

/// Boots a machine on which Docker's containers outlive Docker.
fn docker_host() -> Systemd {
    let machine = Systemd::boot_new();
    machine.install_package();
    machine.import_image();
    machine.write("/etc/docker/daemon.json", r#"{"live-restore": true}"#);
    machine.sh("systemctl reload docker");
    machine.wait_for("docker info | grep 'Live Restore Enabled: true'");
    machine
}

/// Runs a command as a person does, who is too slow to type the next one before Docker calls the plugin.
fn type_command(machine: &Systemd, command: &str) {
    machine.sh(&format!("cd /root; {command}"));
    if command.starts_with("systemctl stop ") && command.ends_with(" vswitchd") {
        machine.wait_for(DOCKER_HAS_CALLED);
    }
}

/// Runs all commands of a section on the machine.
fn follow(machine: &Systemd, heading: &str) {
    for typed in section(&page(), heading).commands() {
        type_command(machine, &typed.command);
    }
}

/// Runs a script on the router, whose daemon is the page's `host1`.
fn on_router(machine: &Systemd, script: &str) -> String {
    machine.router().sh(&format!("cd /tmp; PATH=/mnt:$PATH; {script}"))
}

/// Runs the commands of a section for `host1` on the router, and the others on the machine.
fn follow_in_cluster(machine: &Systemd, heading: &str, invitation: &str) {
    for typed in section(&page(), heading).commands() {
        if typed.host == "host1" {
            on_router(machine, &typed.command);
        } else {
            type_command(machine, &typed.command.replace(EXAMPLE_INVITATION, invitation));
        }
    }
}

fn start_web(machine: &Systemd) {
    machine.sh("docker run -d --name web --net blue --stop-signal KILL -p 8080:80 busybox httpd -f -h /etc");
}

fn start_restart_loop(machine: &Systemd) {
    machine.sh("docker run -d --name loop --net blue --restart always busybox sleep 1");
    machine.wait_for("[ $(docker inspect --format '{{.RestartCount}}' loop) -gt 0 ]");
}

/// Makes the changes that a restore must undo, or cope with.
fn make_later_changes(machine: &Systemd) {
    machine.sh("vswitchctl network rm saved; vswitchctl network create later; docker restart web");
    start_restart_loop(machine);
}

/// Runs `restore` between the page's steps that stop Docker and those that start it again.
fn with_docker_stopped(machine: &Systemd, restore: impl FnOnce()) {
    let page = page();
    let [list] = commands(&page, DOCKER_SECTION, "docker ps ");
    let [stop_containers, start_containers] = commands(&page, DOCKER_SECTION, "xargs ");
    let [stop_docker, start_docker] = commands(&page, DOCKER_SECTION, "systemctl ");

    for command in [list, stop_containers, stop_docker] {
        type_command(machine, &command);
    }
    restore();
    for command in [start_docker, start_containers] {
        type_command(machine, &command);
    }
}

fn assert_restored(machine: &Systemd) {
    let networks = machine.sh("vswitchctl network ls --format '{{.Name}}'");
    assert!(networks.contains("saved\n") && !networks.contains("later\n"), "{networks}");
    // `ls` fails if the daemon closes a file at that moment.
    let open_files = machine.wait_for("ls -l /proc/$(systemctl show --value -p MainPID vswitchd)/fd");
    assert!(!open_files.contains("vswitch.old-"), "{open_files}");

    machine.sh("docker exec web ip link show eth0");
    machine.wait_for("curl --fail --max-time 5 http://127.0.0.1:8080/hostname");
    machine.wait_for("docker run --rm --net blue busybox ping -c 1 -w 5 web");
    machine.wait_for("[ $(docker inspect --format '{{.RestartCount}}' loop) -gt 0 ]");
    machine.sh("docker rm -f loop");
}

#[test]
fn a_single_host_is_restored() {
    let machine = docker_host();
    machine.sh("docker network create -d vswitch blue; vswitchctl network create saved");
    start_web(&machine);
    follow(&machine, "Back up a single host");
    make_later_changes(&machine);

    with_docker_stopped(&machine, || follow(&machine, "Restore a single host"));

    assert_restored(&machine);
    machine.wait_for("vswitchctl doctor");
}

#[test]
fn a_cluster_node_is_restored_and_then_recovers_the_cluster() {
    let machine = docker_host();
    let voter = Process::spawn(machine.router(), &["vswitchd", "--data-dir", DATA_DIR, "--node-name=host1"]);
    voter.wait_for("ready");
    on_router(&machine, &format!("vswitchctl cluster init --advertise-addr {ROUTER}"));
    // As a second voter, the machine would take the quorum with it.
    let token = on_router(&machine, "vswitchctl cluster token show -q --role learner");
    let invitation = format!("{} {ROUTER}:7946", token.trim());
    machine.sh(&format!(
        "echo VSWITCH_NODE_NAME=host3 >/etc/default/vswitchd; systemctl restart vswitchd
         vswitchctl cluster join --token {invitation}
         docker network create -d vswitch --ipam-driver vswitch --subnet 10.5.0.0/24 -o vswitch.network=blue blue
         vswitchctl network create saved"
    ));
    start_web(&machine);
    follow_in_cluster(&machine, "Back up a cluster", &invitation);
    make_later_changes(&machine);

    with_docker_stopped(&machine, || follow_in_cluster(&machine, "Restore a cluster node", &invitation));

    assert_restored(&machine);
    let address = machine.sh("docker inspect --format '{{.NetworkSettings.Networks.blue.IPAddress}}' web");
    let ping = ["run", "--rm", "--net=blue", "busybox", "ping", "-c1", "-w5", address.trim()];
    wait_until("the other node reaches the container", || machine.router().ctl(&ping), |ping| ping.code == 0);

    on_router(&machine, "vswitchctl cluster promote host3");
    // A recovery needs the CA key, which a new voter fetches.
    machine.wait_for("test -e /var/lib/vswitch/cluster/authority");
    voter.signal("KILL");
    start_restart_loop(&machine);

    follow(&machine, "Recover from quorum loss");

    machine.wait_for("vswitchctl network create -d overlay new");
    machine.wait_for("docker run --rm --net blue busybox ping -c 1 -w 5 web");
}
