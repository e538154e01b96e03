//! Bridges that run as a Linux bridge in a node of their own.
//!
//! A bridge is normally one network of `vswitchd`. A network accepts only one interface of each container, cannot be connected to
//! another network, and has no interfaces of its own. A bridge whose links need any of that becomes a node without an image, and
//! each of its links becomes a wire.

use std::collections::{BTreeMap, BTreeSet};

use vswitch_proto::id::InterfaceName;

use crate::levels::Level;
use crate::links::Link;
use crate::node::{Kind, NetworkMode, Node, Places};
use crate::topology::digest;
use crate::{Problem, labels};

/// Name of the Linux bridge inside its node.
const DEVICE: &str = "lab-bridge";

/// Turns the bridges that cannot be networks into nodes. A port whose name is not valid in Linux gets another name.
///
/// # Errors
/// When a bridge's name does not form a valid container name.
pub fn replace(
    nodes: &mut BTreeMap<String, Node>,
    links: &mut [Link],
    places: &Places<'_>,
) -> Result<(), Problem> {
    let is_bridge = |name: &String| nodes.get(name).is_some_and(|node| node.kind == Kind::Bridge);

    let mut neighbors = BTreeSet::new();
    let mut replaced = BTreeMap::new();
    for Link { ends, .. } in &*links {
        for (index, end) in ends.iter().enumerate().filter(|(_, end)| is_bridge(&end.node)) {
            let is_simple = ends.get(index ^ 1).is_some_and(|other| {
                !is_bridge(&other.node)
                    && !other.is_lan(nodes)
                    && neighbors.insert((&end.node, &other.node))
                    && end.netem.is_none()
            });
            if !is_simple && !replaced.contains_key(&end.node) {
                replaced.insert(end.node.clone(), linux_bridge(&nodes[&end.node], places)?);
            }
        }
    }

    for end in links.iter_mut().flat_map(|link| &mut link.ends) {
        let Some(node) = replaced.get_mut(&end.node) else { continue };
        end.interface = interface_of(&end.interface);
        node.exec.push(ip_link(&["set", "dev", &end.interface, "master", DEVICE]));
    }

    nodes.extend(replaced);
    Ok(())
}

/// Returns the interface name that a port has in a Linux bridge.
pub fn interface_of(port: &str) -> String {
    match port.parse::<InterfaceName>() {
        Ok(_) => port.into(),
        Err(_) => format!("port-{:.10}", digest(port.as_bytes())),
    }
}

/// Builds the node for a bridge, without its ports. It inherits no settings, because those are meant for other nodes.
fn linux_bridge(bridge: &Node, places: &Places<'_>) -> Result<Node, Problem> {
    Ok(Node {
        host: bridge.host.clone(),
        startup: bridge.startup.clone(),
        network_mode: NetworkMode::None,
        labels: [(labels::BRIDGE.into(), String::new())].into(),
        // The bridge itself must send nothing.
        sysctls: ["all", "default"]
            .map(|name| (format!("net.ipv6.conf.{name}.disable_ipv6"), "1".into()))
            .into(),
        exec: vec![ip_link(&["add", DEVICE, "up", "type", "bridge"])],
        ..Node::new(&bridge.name, bridge.place, &Level::default(), places)?
    })
}

fn ip_link(arguments: &[&str]) -> Vec<String> {
    ["ip", "link"].iter().chain(arguments).map(|word| (*word).to_owned()).collect()
}
