//! A node in the words of `docker run`. `podman run` has the same, and `vswitchctl run` those that do without images.

use std::collections::BTreeMap;

use crate::labels;
use crate::node::{Bind, NetworkMode, Node};
use crate::plan::UNREADY;
use crate::topology::{Lab, Management};

/// Subnets of the management network in containerlab, which the addresses in many files are from.
pub const IPV4: &str = "172.20.20.0/24";
pub const IPV6: &str = "3fff:172:20:20::/64";

/// Command of a node without one: it waits.
const IDLE: [&str; 2] = ["sleep", "2147483647"];

/// Labels of a node.
pub fn labels(lab: &Lab, node: &Node, file: &str) -> BTreeMap<String, String> {
    let own = [
        (labels::LAB, lab.name.to_string()),
        (labels::NODE, node.name.clone()),
        (labels::KIND, node.kind.as_str().into()),
        (labels::FILE, file.into()),
        (labels::DIGEST, lab.digest(node)),
    ];
    let own = own.into_iter().map(|(key, value)| (key.to_owned(), value));
    // In `--label=KEY=VALUE`, the key ends at the first '='. Splitting here keeps such a label from replacing one of the lab's own.
    let given = node.labels.iter().map(|(key, value)| match key.split_once('=') {
        Some((key, rest)) => (key.to_owned(), format!("{rest}={value}")),
        None => (key.clone(), value.clone()),
    });
    let is_reserved = |key: &str| [labels::CONTAINER, labels::RUNTIMES].contains(&key);
    given.filter(|(key, _)| !is_reserved(key)).chain(own).collect()
}

/// Flags of `docker network create` and `podman network create` for the subnets of the management network.
pub fn subnets(management: &Management) -> Vec<String> {
    let usual = |subnet: &str| management.is_usual.then(|| subnet.to_owned());
    let ipv4 = management.ipv4.map(|subnet| subnet.to_string()).or_else(|| usual(IPV4));
    let ipv6 = management.ipv6.map(|subnet| subnet.to_string()).or_else(|| usual(IPV6));
    let subnets = ipv4.into_iter().chain(ipv6).map(|subnet| format!("--subnet={subnet}"));
    management.has_ipv6.then(|| "--ipv6".to_owned()).into_iter().chain(subnets).collect()
}

/// Words after `docker` or `podman` that start a node without its links. `joined` is the container whose network it has, if that is
/// another one's.
pub fn run_image(lab: &Lab, node: &Node, file: &str, joined: Option<&str>) -> Vec<String> {
    let mut words = common(lab, node, file, joined.is_some());
    words.push(format!("--name={}", node.container));
    words.push(format!("--label={}={}", labels::CONTAINER, node.container));
    // The image was fetched before, if the file allows that.
    words.extend(["--tty".into(), "--pull=never".into()]);
    if node.is_privileged {
        words.push("--privileged".into());
    } else {
        words.extend(node.capabilities.iter().map(|name| format!("--cap-add={name}")));
        words.extend(node.devices.iter().map(|device| format!("--device={device}")));
    }
    match &node.network_mode {
        NetworkMode::Management => {
            let network = lab.management.network.as_str();
            words.push(format!("--network={network}"));
            // Docker's own network has no names.
            words.extend((network != "bridge").then(|| format!("--network-alias={}", node.container)));
            words.extend(node.ipv4.map(|ip| format!("--ip={ip}")));
            words.extend(node.ipv6.map(|ip| format!("--ip6={ip}")));
        }
        NetworkMode::None => words.push("--network=none".into()),
        NetworkMode::Host => words.push("--network=host".into()),
        NetworkMode::Container(other) => {
            words.push(format!("--network=container:{}", joined.unwrap_or(other)));
        }
    }
    const IPV6_OFF: &str = "net.ipv6.conf.all.disable_ipv6";
    let has_own_network = matches!(node.network_mode, NetworkMode::Management | NetworkMode::None);
    if has_own_network && !node.sysctls.contains_key(IPV6_OFF) {
        words.push(format!("--sysctl={IPV6_OFF}=0"));
    }
    // Files for containerlab count on this, which containers inherit from a host where Docker has turned it on. It changes the setting
    // of each interface, and engines apply sysctls in any order.
    let is_about_forwarding = |key: &String| {
        key == "net.ipv4.ip_forward" || key.starts_with("net.ipv4.conf.") && key.ends_with(".forwarding")
    };
    if has_own_network && !node.sysctls.keys().any(is_about_forwarding) {
        words.push("--sysctl=net.ipv4.ip_forward=1".into());
    }
    words.push(node.image.clone().unwrap_or_default());
    // Only the first word of an entrypoint is a flag's value.
    words.extend(node.entrypoint.iter().skip(1).cloned());
    words.extend(node.cmd.iter().cloned());
    words
}

/// Words after `vswitchctl` that start a node with its links, see [`run_image`].
pub fn run_here(lab: &Lab, node: &Node, file: &str, joined: Option<&str>) -> Vec<String> {
    let mut words = common(lab, node, file, joined.is_some());
    words.push(format!("--name={}{UNREADY}", node.container));
    words.extend(node.rootfs.as_ref().map(|rootfs| format!("--rootfs={rootfs}")));
    let links = lab.links_of(&node.name);
    match &node.network_mode {
        NetworkMode::Management => {
            let mut network = format!("--network=name={},interface=eth0", lab.management.network);
            network.extend(node.ipv4.map(|ip| format!(",ip={ip}")));
            network.extend(node.ipv6.map(|ip| format!(",ip6={ip}")));
            words.push(network);
        }
        NetworkMode::None if links.is_empty() => words.push("--network=none".into()),
        NetworkMode::None => {}
        NetworkMode::Host => words.push("--network=host".into()),
        NetworkMode::Container(other) => {
            words.push(format!("--network=container:{}", joined.unwrap_or(other)));
        }
    }
    for (network, end) in links {
        let interface = quoted(&format!("interface={}", end.interface));
        words.push(format!("--network=name={network},{interface},mac-address={}", end.mac));
    }
    let command: Vec<String> = node.entrypoint.iter().skip(1).chain(&node.cmd).cloned().collect();
    if command.is_empty() && node.entrypoint.is_empty() {
        // Programs that commands of exec leave in the background need a parent.
        words.extend(["--init".into(), "--".into()]);
        words.extend(IDLE.map(String::from));
    } else {
        words.extend(["--tty".into(), "--".into()]);
        words.extend(command);
    }
    words
}

/// A setting of a flag that has several, with commas between, as in CSV.
fn quoted(setting: &str) -> String {
    if setting.contains([',', '"']) {
        format!("\"{}\"", setting.replace('"', "\"\""))
    } else {
        setting.into()
    }
}

/// Flags that all programs have.
fn common(lab: &Lab, node: &Node, file: &str, is_joined: bool) -> Vec<String> {
    let mut words: Vec<String> = vec!["run".into(), "--detach".into()];
    if !is_joined {
        words.push(format!("--hostname={}", node.hostname));
        words.extend(node.ports.iter().map(|port| format!("--publish={port}")));
    }
    let pair = |flag: &str, (key, value): (&String, &String)| format!("--{flag}={key}={value}");
    words.extend(labels(lab, node, file).iter().map(|label| pair("label", label)));
    words.extend(node.env.iter().map(|variable| pair("env", variable)));
    words.extend(node.sysctls.iter().map(|setting| pair("sysctl", setting)));
    words.extend(node.binds.iter().map(|Bind { source, target, options }| {
        let colon = if options.is_empty() { "" } else { ":" };
        format!("--volume={}:{target}{colon}{options}", lab.source(source))
    }));
    let given =
        [("user", &node.user), ("memory", &node.memory), ("cpus", &node.cpu), ("restart", &node.restart)];
    words.extend(
        given.iter().filter(|(_, value)| !value.is_empty()).map(|(flag, value)| format!("--{flag}={value}")),
    );
    words.extend(node.entrypoint.first().map(|program| format!("--entrypoint={program}")));
    words
}
