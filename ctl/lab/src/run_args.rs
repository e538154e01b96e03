//! Converts a node to command-line arguments for `docker run`. `podman run` accepts the same arguments, and `vswitchctl run`
//! accepts those that do not involve images.

use std::collections::BTreeMap;

use crate::labels;
use crate::node::{Bind, NetworkMode, Node};
use crate::plan::STARTING_SUFFIX;
use crate::topology::{Lab, Management};
use crate::vm::management_mac;

/// containerlab's default management network.
pub const SHARED_NETWORK: &str = "clab";
/// containerlab's default IPv4 management subnet. Many topology files assign addresses from it.
pub const IPV4: &str = "172.20.20.0/24";
/// containerlab's default IPv6 management subnet.
pub const IPV6: &str = "3fff:172:20:20::/64";

/// The default command of a node, which just keeps the container running.
const IDLE: [&str; 2] = ["sleep", "2147483647"];

/// Returns the labels for a node's container.
pub fn labels(lab: &Lab, node: &Node, file: &str) -> BTreeMap<String, String> {
    let own = [
        (labels::LAB, lab.name.to_string()),
        (labels::NODE, node.name.clone()),
        (labels::KIND, node.kind.as_str().into()),
        (labels::FILE, file.into()),
        (labels::DIGEST, lab.digest(node)),
        (labels::SETTINGS, lab.setting_digests(node)),
    ];
    let own = own.into_iter().map(|(key, value)| (key.to_owned(), value));

    // Container engines split `--label=KEY=VALUE` at the first '='. Split the same way here, so that a user's key that contains
    // '=' cannot override one of the lab's own labels.
    let given = node.labels.iter().map(|(key, value)| match key.split_once('=') {
        Some((key, rest)) => (key.to_owned(), format!("{rest}={value}")),
        None => (key.clone(), value.clone()),
    });
    let is_reserved =
        |key: &str| [labels::CONTAINER, labels::RUNTIMES, labels::NAMES, labels::SOCKET].contains(&key);
    given.filter(|(key, _)| !is_reserved(key)).chain(own).collect()
}

/// Returns the subnet flags for creating the management network with `docker network create` or `podman network create`.
pub fn subnets(management: &Management) -> Vec<String> {
    let usual = |subnet: &str| management.has_default_subnets.then(|| subnet.to_owned());
    let ipv4 = management.ipv4.map(|subnet| subnet.to_string()).or_else(|| usual(IPV4));
    let ipv6 = management.ipv6.map(|subnet| subnet.to_string()).or_else(|| usual(IPV6));
    let subnets = ipv4.into_iter().chain(ipv6).map(|subnet| format!("--subnet={subnet}"));
    let gateways = management.gateways.iter().map(|gateway| format!("--gateway={gateway}"));
    let ranges = management.ranges.iter().map(|range| format!("--ip-range={range}"));
    let flags = subnets.chain(gateways).chain(ranges);
    management.has_ipv6.then(|| "--ipv6".to_owned()).into_iter().chain(flags).collect()
}

/// Returns the arguments for `docker` or `podman` that start a node without its links. `joined` is the container whose network
/// namespace the node shares, if any. The variables of `env-files` are omitted, because every user can read a command line.
pub fn run_image(lab: &Lab, node: &Node, file: &str, joined: Option<&str>) -> Vec<String> {
    let mut words = common(lab, node, file, joined.is_some());
    words.push(format!("--name={}", node.container));
    words.push(format!("--label={}={}", labels::CONTAINER, node.container));
    // An earlier step has already pulled the image, if the pull policy allows it.
    words.extend(["--tty".into(), "--pull=never".into()]);
    words.extend(node.extras.healthcheck.iter().flat_map(|check| check.flags.clone()));
    words.extend(node.extras.flags.iter().cloned());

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
            // Docker's default bridge network does not support aliases.
            if network != "bridge" {
                words.push(format!("--network-alias={}", node.container));
                let name = node.name_as_alias().filter(|name| *name != node.container);
                words.extend(name.map(|name| format!("--network-alias={name}")));
            }
            // Not every engine passes the host name on to plugins.
            if lab.management.driver.is_some() {
                words.push(format!("--network-alias={}", node.hostname));
            }
            words.extend(node.extras.aliases.iter().map(|alias| format!("--network-alias={alias}")));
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

    // Enable IP forwarding, which containerlab files expect: their containers inherit it from the host, where Docker enables it.
    // Skip this if the file configures forwarding itself. The global sysctl overwrites the per-interface ones, and container
    // engines apply sysctls in any order.
    let is_about_forwarding = |key: &String| {
        key == "net.ipv4.ip_forward" || key.starts_with("net.ipv4.conf.") && key.ends_with(".forwarding")
    };
    if has_own_network && !node.sysctls.keys().any(is_about_forwarding) {
        words.push("--sysctl=net.ipv4.ip_forward=1".into());
    }

    words.push(node.image.clone().unwrap_or_default());
    // `--entrypoint` takes only the first word, so the remaining words go before the command.
    words.extend(node.entrypoint.iter().skip(1).cloned());
    words.extend(node.cmd.iter().cloned());
    words
}

/// Returns the arguments for `vswitchctl` that start a node with its links. See [`run_image`] for `joined`. For a virtual machine,
/// the caller must add [QEMU's options](crate::vm::Vm::options).
pub fn run_builtin(lab: &Lab, node: &Node, file: &str, joined: Option<&str>) -> Vec<String> {
    let mut words = common(lab, node, file, joined.is_some());
    // These come first, so that all other variables override them.
    words.splice(1..1, node.extras.env_files.iter().map(|(name, value)| format!("--env={name}={value}")));
    words.push(format!("--name={}{STARTING_SUFFIX}", node.container));
    words.extend(node.rootfs.as_ref().map(|rootfs| format!("--rootfs={rootfs}")));
    words.extend(node.extras.has_host_privileges.then(|| "--privileged".into()));
    words.extend(node.builtin_capabilities().iter().map(|name| format!("--cap-add={name}")));

    let links = lab.links_of(&node.name);
    match &node.network_mode {
        NetworkMode::Management => {
            let mut network = format!("--network=name={},interface=eth0", lab.management.network);
            network.extend(node.ipv4.map(|ip| format!(",ip={ip}")));
            network.extend(node.ipv6.map(|ip| format!(",ip6={ip}")));
            network.extend(
                node.extras.vm.as_ref().map(|_| format!(",mac-address={}", management_mac(lab, node))),
            );
            network.extend(node.name_as_alias().map(|name| format!(",alias={name}")));
            network.extend(node.extras.aliases.iter().map(|alias| format!(",alias={alias}")));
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

    if node.extras.vm.is_some() {
        return words;
    }
    let command: Vec<String> = node.entrypoint.iter().skip(1).chain(&node.cmd).cloned().collect();
    if command.is_empty() && node.entrypoint.is_empty() {
        // Background processes started by `exec` commands need an init process as their parent.
        words.extend(["--init".into(), "--".into()]);
        words.extend(IDLE.map(String::from));
    } else {
        words.extend(["--tty".into(), "--".into()]);
        words.extend(command);
    }
    words
}

/// Returns the environment variables that containerlab sets in every node. Images wait until `CLAB_INTFS` links exist.
fn automatic_variables(lab: &Lab, node: &Node) -> BTreeMap<String, String> {
    let own = [
        ("containerlab", lab.name.as_str()),
        ("clab-node-name", &node.name),
        ("clab-node-longname", node.container.as_str()),
        ("clab-node-kind", node.kind.as_str()),
    ];
    let variable = |(label, value): (&str, &str)| {
        let mut name = label.to_ascii_uppercase().replace(['-', '+', '.', '/'], "_");
        name.retain(|c| c.is_ascii_alphanumeric() || c == '_');
        (format!("CLAB_LABEL_{name}"), value.to_owned())
    };
    let labels = node.labels.iter().map(|(label, value)| (label.as_str(), value.as_str())).chain(own);
    labels.map(variable).chain([("CLAB_INTFS".into(), lab.links_of(&node.name).len().to_string())]).collect()
}

/// Quotes one field of a comma-separated flag value, as in CSV.
fn quoted(setting: &str) -> String {
    if setting.contains([',', '"']) {
        format!("\"{}\"", setting.replace('"', "\"\""))
    } else {
        setting.into()
    }
}

/// Returns the `run` arguments that Docker, Podman and vswitchctl have in common.
fn common(lab: &Lab, node: &Node, file: &str, is_joined: bool) -> Vec<String> {
    let mut words: Vec<String> = vec!["run".into(), "--detach".into()];

    if !is_joined {
        words.push(format!("--hostname={}", node.hostname));
        words.extend(node.extras.dns.iter().cloned());
        words.extend(node.ports.iter().map(|port| format!("--publish={port}")));
    }

    let pair = |flag: &str, (key, value): (&String, &String)| format!("--{flag}={key}={value}");
    words.extend(labels(lab, node, file).iter().map(|label| pair("label", label)));
    words.extend(node.env.iter().map(|variable| pair("env", variable)));
    words.extend(automatic_variables(lab, node).iter().map(|variable| pair("env", variable)));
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::{Environment, read};

    #[test]
    fn an_engine_gets_the_name_as_an_alias_except_on_its_default_bridge() {
        let environment = Environment { variable: &|_| None, directory: "/", home: "", host: "", name: None };
        for (network, expected) in [("clab", &["clab-x-web_1", "web_1"][..]), ("bridge", &[])] {
            let text = format!(
                "{{name: x, mgmt: {{network: {network}}}, topology: {{nodes: {{web_1: {{image: i}}}}}}}}"
            );
            let (lab, _) = read(&text, &environment).unwrap();

            let words = run_image(&lab, &lab.nodes["web_1"], "", None);
            let aliases: Vec<_> =
                words.iter().filter_map(|word| word.strip_prefix("--network-alias=")).collect();
            assert_eq!(aliases, expected);
        }
    }
}
