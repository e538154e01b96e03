//! Describes a running lab in the formats that containerlab generates for other tools.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::node::{Kind, Node};
use crate::topology::Lab;

/// A node's addresses in the management network. An address that the node does not have is empty.
#[derive(Debug, Clone, Default)]
pub struct Addresses {
    pub ipv4: String,
    pub ipv6: String,
    /// Prefix lengths of the IPv4 and the IPv6 address, or 0 where they are unknown.
    pub prefix_lengths: [u8; 2],
    /// The arguments with which `ssh` reaches a virtual machine.
    pub ssh_arguments: Option<String>,
}

fn container_name(node: &Node) -> &str {
    if node.kind.is_own() { node.container.as_str() } else { &node.name }
}

/// Writes a text so that YAML 1.1 and 1.2 read it as a string. All other types begin with a digit or a symbol, or are keywords.
fn yaml_string(text: &str) -> String {
    const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];
    let is_plain = text.starts_with(char::is_alphabetic)
        && text.chars().all(|c| c.is_alphanumeric() || "_.-".contains(c))
        && !KEYWORDS.iter().any(|keyword| text.eq_ignore_ascii_case(keyword));
    // JSON's escapes are not enough, because YAML forbids or folds some characters outside ASCII.
    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        ' '..='~' => c.into(),
        _ => format!("\\U{:08x}", u32::from(c)),
    };
    if is_plain { text.into() } else { format!("\"{}\"", text.chars().map(escape).collect::<String>()) }
}

/// Returns an Ansible inventory with one group for each kind of container, and one for each value of the label `ansible-group`.
pub fn ansible_inventory(lab: &Lab, addresses: &BTreeMap<String, Addresses>) -> String {
    let mut groups: BTreeMap<&str, String> = BTreeMap::new();
    for node in lab.nodes.values().filter(|node| node.kind.is_own() || node.kind == Kind::ExtContainer) {
        let label = |key: &str| node.labels.get(key).map(String::as_str).filter(|value| !value.is_empty());
        let address = addresses.get(&node.name).map(|found| &found.ipv4);
        let address =
            address.filter(|address| !address.is_empty() && label("ansible-no-host-var") != Some("true"));

        let mut host = format!("        {}:\n", yaml_string(container_name(node)));
        host.extend(address.map(|address| format!("          ansible_host: {address}\n")));
        let ssh = addresses.get(&node.name).and_then(|found| found.ssh_arguments.as_deref());
        host.extend(ssh.map(|text| format!("          ansible_ssh_common_args: {}\n", yaml_string(text))));

        for group in label("ansible-group")
            .filter(|group| *group != node.kind.as_str())
            .into_iter()
            .chain([node.kind.as_str()])
        {
            groups.entry(group).or_default().push_str(&host);
        }
    }

    let groups: String = groups
        .iter()
        .map(|(name, hosts)| format!("    {}:\n      hosts:\n{hosts}", yaml_string(name)))
        .collect();
    format!("all:\n  vars:\n    ansible_httpapi_use_proxy: false\n  children:\n{groups}")
}

/// Returns the contents of `topology-data.json`. `directory` is the directory of that file.
pub fn topology_data(lab: &Lab, addresses: &BTreeMap<String, Addresses>, directory: &str) -> String {
    let node = |(index, node): (usize, &Node)| {
        let Addresses { ipv4, ipv6, prefix_lengths, .. } =
            addresses.get(&node.name).cloned().unwrap_or_default();
        let data = json!({
            "index": index.to_string(),
            "shortname": node.name,
            "longname": container_name(node),
            "fqdn": format!("{}.{}.io", node.name, lab.name),
            "group": node.group,
            "labdir": format!("{directory}/{}", node.name),
            "kind": node.kind,
            "image": node.image.as_deref().unwrap_or_default(),
            "mgmt-ipv4-address": ipv4,
            "mgmt-ipv4-prefix-length": prefix_lengths[0],
            "mgmt-ipv6-address": ipv6,
            "mgmt-ipv6-prefix-length": prefix_lengths[1],
            "labels": node.labels,
        });
        (node.name.clone(), data)
    };

    let link = |ends: &Vec<crate::links::Endpoint>| {
        let peers = if ends.len() == 2 { ["z", "a"] } else { ["dummy"; 2] };
        let ends = ends.iter().zip(["a", "z"]).zip(peers).map(|((end, side), peer)| {
            let data = json!({"node": end.node, "interface": end.interface, "mac": end.mac(&lab.name), "peer": peer});
            (side.to_owned(), data)
        });
        json!({"endpoints": ends.collect::<Map<String, Value>>()})
    };

    let management = &lab.management;
    let management = json!({"network": management.network, "ipv4-subnet": management.ipv4, "ipv6-subnet": management.ipv6});
    let data = json!({
        "name": lab.name,
        "type": "clab",
        "clab": {"config": {"mgmt": management}},
        "nodes": lab.nodes.values().enumerate().map(node).collect::<Map<String, Value>>(),
        "links": lab.links.iter().map(link).collect::<Vec<Value>>(),
    });
    format!("{data:#}\n")
}
