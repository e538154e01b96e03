//! Checks the settings of lab nodes that run an image. The settings must have the same effect with Docker and Podman.

use std::fs;

use crate::Host;
use crate::ctl::assert_says;
use crate::process::Output;

const FILE: &str = "/tmp/settings.clab.yml";

const LAB: &str = "
name: settings
mgmt: {network: own, ipv4-subnet: 10.77.0.0/24, ipv6-subnet: 'fd77::/64', mtu: 1400}
topology:
  defaults: {image: 'busybox:latest', image-pull-policy: Never, privileged: false, cmd: sleep 100000}
  nodes:
    a: {mgmt-ipv4: 10.77.0.77, mgmt-ipv6: 'fd77::77', ports: ['8080:80'], restart-policy: always}
    b: {network-mode: 'container:a'}
    c: {network-mode: none}
    d: {network-mode: host}
";

/// Checks the settings both from inside the nodes and through the container engine. `lab` runs `vswitchctl lab` on the machine.
/// `engine` runs the program named by `runtime`, which must succeed.
///
/// # Panics
/// If a setting has no effect, or the lab leaves anything behind.
pub fn check(
    host: &Host,
    runtime: &str,
    lab: &dyn Fn(&[&str]) -> Output,
    engine: &dyn Fn(&[&str]) -> String,
) {
    let does = |args: &[&str]| {
        let output = lab(args);
        assert_eq!(output.code, 0, "lab {args:?}: {output:?}");
    };
    let up = |text: &str| {
        fs::write(host.path(FILE), text).expect("the machine has a /tmp");
        does(&["up", &format!("--runtime={runtime}"), FILE]);
    };
    let inside = |node: &str, command: &[&str]| {
        let container = format!("clab-settings-{node}");
        engine(&[&["exec", &container], command].concat())
    };
    let addresses = ["ip", "addr", "show", "eth0"];
    up(LAB);
    for node in ["a", "b"] {
        assert_says(&inside(node, &addresses), &["mtu 1400", "10.77.0.77/24", "fd77::77/64"]);
    }
    assert!(!inside("c", &["ls", "/sys/class/net"]).contains("eth0"));
    let namespace = ["readlink", "/proc/self/ns/net"];
    assert_eq!(inside("d", &namespace), host.run(&namespace).stdout.trim_end());
    let settings = engine(&["inspect", "--format={{json .HostConfig}}", "clab-settings-a"]);
    assert_says(&settings, &["\"80/tcp\"", "\"HostPort\":\"8080\"", "\"Name\":\"always\""]);

    // After the file changes, the nodes use the network settings from the new file.
    up(&LAB.replace("10.77.", "10.78.").replace("mtu: 1400", "mtu: 1300"));
    assert_says(&inside("b", &addresses), &["mtu 1300", "10.78.0.77/24"]);
    does(&["down", FILE]);
    let left = [&["network", "ls", "--format={{.Name}}"][..], &["ps", "-a", "--format={{.Names}}"]];
    let left = left.map(engine).concat();
    assert!(!left.contains("own") && !left.contains("clab-settings"), "{left}");
}
