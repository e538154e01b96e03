//! `vswitchctl lab graph`: draws a diagram of a topology file.

use std::collections::BTreeMap;

use vswitch_deploy::LabFile;
use vswitch_lab::{HostName, Kind, Lab, NetworkMode, Node};
use vswitch_proto::id::Name;

use crate::args::{GraphArgs, GraphFormat, LabGraphArgs};
use crate::failure::{Failure, print};
use crate::graph::{self, Diagram, Edge, Host};
use crate::private_file;

pub fn execute(args: LabGraphArgs) -> Result<u8, Failure> {
    let (lab, _) = LabFile::find(args.source.path(), &args.source.vars)?.read("")?;
    let diagram = diagram(&lab);
    // File extensions select the same formats as in `vswitchctl graph`.
    let args = GraphArgs { format: args.format, output: args.output, local: true, watch: false };
    let picture = match args.format() {
        GraphFormat::Svg => graph::svg(&diagram),
        GraphFormat::Dot => graph::dot(&diagram),
        GraphFormat::Mermaid => graph::mermaid(&diagram),
    };
    match &args.output {
        Some(path) => private_file::write_public(path, picture.as_bytes())?,
        None => print(picture)?,
    }
    Ok(0)
}

/// Converts a lab to a diagram. Bridges become named networks, and links become unnamed networks. Nodes without a `host` are
/// drawn on a host that is named after the lab.
fn diagram(lab: &Lab) -> Diagram {
    let places: BTreeMap<&Name, usize> = lab.networks.keys().zip(0..).collect();
    let bridges = lab.nodes.values().filter(|node| node.kind == Kind::Bridge);
    let bridges: BTreeMap<String, &Node> =
        bridges.map(|bridge| (format!("{}-{}", lab.name, bridge.name), bridge)).collect();
    let network = |name: &Name| graph::Network {
        name: bridges.get(name.as_str()).map(|bridge| bridge.name.clone()).unwrap_or_default(),
        detail: String::new(),
    };

    let edges = |node: &Node| {
        let links = lab.links_of(&node.name).into_iter();
        let edge = |(network, end): (&Name, &vswitch_lab::End)| Edge {
            network: places[network],
            label: end.interface.to_string(),
            detail: String::new(),
        };
        links.map(edge).collect()
    };

    let node = |node: &Node| graph::Node {
        name: node.name.clone(),
        detail: match &node.network_mode {
            NetworkMode::Container(other) => format!("network of {other}"),
            _ => String::new(),
        },
        ports: node.ports.iter().map(|port| shown(port)).collect(),
        edges: edges(node),
    };

    let mut hosts: BTreeMap<Option<&HostName>, Host> = BTreeMap::new();
    for of_lab in lab.nodes.values() {
        let name = of_lab.host.as_ref().map_or_else(|| lab.name.to_string(), HostName::to_string);
        let host = hosts.entry(of_lab.host.as_ref()).or_insert_with(|| Host { name, ..Host::default() });
        if of_lab.kind == Kind::Bridge {
            // Assign a host only to bridges without links. Other bridges are drawn on the hosts of the nodes connected to them.
            let name = format!("{}-{}", lab.name, of_lab.name);
            let is_it = |(network, found): (&Name, &vswitch_lab::Network)| {
                *network.as_str() == name && found.ends.is_empty()
            };
            host.networks.extend(lab.networks.iter().position(is_it));
        } else {
            host.nodes.push(node(of_lab));
        }
    }

    hosts.retain(|_, host| !host.nodes.is_empty() || !host.networks.is_empty());
    Diagram { hosts: hosts.into_values().collect(), networks: lab.networks.keys().map(network).collect() }
}

/// Formats a published port, such as `8080→80`.
fn shown(port: &str) -> String {
    port.rsplit_once(':').map_or_else(|| port.into(), |(public, private)| format!("{public}→{private}"))
}

#[cfg(test)]
mod tests {
    use vswitch_lab::{Environment, read};

    use super::*;

    #[test]
    fn links_have_no_name_and_bridges_have_theirs() {
        let text = "
name: x
topology:
  nodes: {a: {ports: ['8080:80']}, b: {}, side: {network-mode: 'container:a'}, sw: {kind: bridge}}
  links:
    - endpoints: ['a:eth1', 'b:eth1']
    - endpoints: ['b:eth2', 'sw:p1']
";
        let environment =
            Environment { variable: &|_| None, directory: "/srv", home: "", host: "", name: None };
        let Diagram { hosts, networks } = diagram(&read(text, &environment).unwrap().0);
        let names: Vec<&str> = networks.iter().map(|network| network.name.as_str()).collect();
        assert_eq!(names, ["", "sw"]);
        let edges = |node: &graph::Node| -> Vec<(usize, String)> {
            node.edges.iter().map(|edge| (edge.network, edge.label.clone())).collect()
        };
        let [a, b, side] = &hosts[0].nodes[..] else { panic!("{hosts:?}") };
        assert_eq!(edges(a), [(0, "eth1".to_owned())]);
        assert_eq!(edges(b), [(0, "eth1".to_owned()), (1, "eth2".to_owned())]);
        assert_eq!((a.ports[0].as_str(), side.detail.as_str()), ("8080→80", "network of a"));
    }
}
