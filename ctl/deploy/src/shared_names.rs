//! Warns if nodes with an image have the same name as nodes of another lab.
//!
//! vswitchd keeps the names of labs apart, but Docker and Podman resolve the names of these nodes, and know nothing about labs.

use std::collections::BTreeSet;

use vswitch_cli::failure::warn;
use vswitch_lab::{Lab, NetworkMode, Node, labels};

use crate::engine::{Engine, Inspected, Runtime, runtime_of};

/// Prints a warning if a name of the lab leads to a node of another lab in an engine's management network.
pub async fn warn_if_shared(lab: &Lab, default_runtime: Runtime) {
    let network = lab.management.network.as_str();
    // Docker's default bridge network resolves no names.
    if network == "bridge" {
        return;
    }

    let nodes = lab.nodes.values().filter(|node| node.network_mode == NetworkMode::Management);
    let runtimes: BTreeSet<Runtime> = nodes.filter_map(|node| runtime_of(node, default_runtime)).collect();
    let own: BTreeSet<&str> = lab.nodes.values().flat_map(Node::short_names).collect();

    for runtime in runtimes {
        // The lab is up, so a failure here is not worth reporting. Another lab may just have removed a container.
        let containers = Engine::new(runtime).containers(None).await.unwrap_or_default();
        for container in &containers {
            let Some(other) = container.label(labels::LAB).filter(|other| *other != lab.name.as_str()) else {
                continue;
            };
            if let Some(name) = names_in(container, network).into_iter().find(|name| own.contains(name)) {
                warn(format_args!(
                    "lab {other} also has the name {name} in the management network {network}, so nodes with an image may reach \
                     the wrong lab; give each lab its own network with mgmt: {{network: NAME, ipv4-subnet: auto}}"
                ));
                return;
            }
        }
    }
}

/// Returns the host name and the aliases of a container, if it is in the network.
fn names_in<'a>(container: &'a Inspected, network: &str) -> Vec<&'a str> {
    let networks = container.network_settings.networks.as_ref();
    let Some(endpoint) = networks.and_then(|networks| networks.get(network)) else { return Vec::new() };
    let aliases = endpoint.aliases.iter().flatten();
    [&container.config.hostname].into_iter().chain(aliases).map(String::as_str).collect()
}
