//! Checks that `doctor` reports a missing socket of the Docker plugin.

use vswitch_tests::ctl::assert_says;
use vswitch_tests::systemd::Systemd;

const START_CONTAINER: &str = "docker run --rm --net blue busybox true";

fn assert_no_problems(machine: &Systemd) {
    machine.sh("vswitchctl doctor | grep 'No problems.'");
}

/// Returns the line in which `doctor` reports the missing socket.
fn finding(machine: &Systemd) -> String {
    machine.sh("test ! -e /run/docker/plugins/vswitch.sock");
    let output = machine.run("vswitchctl doctor");
    assert_eq!(output.code, 1, "{output:?}");

    let line = output.stdout.lines().find(|line| line.contains("plugin's socket is missing"));
    line.unwrap_or_else(|| panic!("{output:?}")).into()
}

/// Runs the commands that `doctor` prints, and checks that Docker can use the plugin again.
fn repair(machine: &Systemd) {
    let finding = finding(machine);
    machine.sh(finding.split('`').nth(1).expect("the line has commands"));

    assert_no_problems(machine);
    machine.sh(START_CONTAINER);
}

#[test]
fn doctor_prints_the_commands_that_bring_the_socket_back() {
    let machine = Systemd::boot_new();
    machine.install_package();
    machine.import_image();
    machine.sh("docker network create -d vswitch blue");
    assert_no_problems(&machine);

    // The daemon still has the socket open, but its file is gone.
    machine.sh("if systemctl restart vswitchd-docker.socket; then exit 1; fi");
    repair(&machine);

    // The daemon starts without a socket.
    let disable = "systemctl disable --now vswitchd-docker.socket; systemctl restart vswitchd";
    machine.sh(disable);
    repair(&machine);
    machine.sh("systemctl is-enabled vswitchd-docker.socket");

    // The daemon opens the socket itself.
    machine.sh("echo VSWITCH_DOCKER_PLUGIN=/run/docker/plugins/vswitch.sock >/etc/default/vswitchd");
    machine.sh(disable);
    assert_no_problems(&machine);
    machine.sh("rm /run/docker/plugins/vswitch.sock");
    assert_says(&finding(&machine), &["networks: restart vswitchd;"]);
    machine.sh("systemctl restart vswitchd");
    machine.sh(START_CONTAINER);

    // The plugin is off, and Docker has no vswitch networks.
    machine.sh("docker network rm blue; rm /etc/default/vswitchd; systemctl restart vswitchd");
    machine.sh("vswitchctl info | grep 'Docker Plugin: off'");
    assert_no_problems(&machine);
}
