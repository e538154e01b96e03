//! The addresses on a lab's links: those of the keys `ipv4` and `ipv6`, and those that `routes: auto` chooses.
//!
//! A *segment* is a link between two nodes, or a set of joined bridges with all their links. Addresses and routes are in
//! no digest, because `lab up` changes them while the nodes run.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use vswitch_proto::api::{LinkAddress, NodeAddresses, Routing};
use vswitch_proto::id::Name;

use crate::node::Node;

mod assign;
mod keys;
mod routes;
#[cfg(test)]
mod tests;

pub(crate) use assign::assign;
pub(crate) use keys::{Given, is_automatic, read_for_ends};

const LOCALHOST: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n";

/// The addresses of a whole lab. Every host gets all of them, and computes the routes of its own nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addressing {
    /// Whether the file has `routes: auto`.
    pub has_routes: bool,
    members: Vec<Member>,
    /// The interfaces that have an address, in the order of the file.
    ports: Vec<Port>,
}

/// A node that has an address on a link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Member {
    node: String,
    container: Name,
    /// The node's name, host name and aliases.
    names: BTreeSet<Name>,
    /// False if the node's `sysctls` turn forwarding off. No path then leads through it.
    may_forward: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Port {
    /// Index in [`Addressing::members`].
    member: usize,
    interface: String,
    /// Number of the segment, counted from 0.
    segment: usize,
    ipv4: Option<Ipv4Net>,
    ipv6: Option<Ipv6Net>,
}

impl Addressing {
    /// Whether a node has an address on one of its links.
    pub fn has_node(&self, node: &str) -> bool {
        self.position(node).is_some()
    }

    fn position(&self, node: &str) -> Option<usize> {
        self.members.iter().position(|member| member.node == node)
    }

    /// Returns the addresses of all nodes.
    pub fn nodes(&self) -> Vec<NodeAddresses> {
        let mut nodes = Vec::new();
        for Member { node, container, .. } in &self.members {
            nodes.push(NodeAddresses {
                node: node.clone(),
                container: container.clone(),
                addresses: Vec::new(),
            });
        }
        for port in &self.ports {
            nodes[port.member].addresses.extend(port.addresses());
        }
        nodes
    }

    /// Returns what vswitchd must configure in a node.
    pub fn routing(&self, node: &Node) -> Routing {
        let Some(member) = self.position(&node.name) else { return Routing::default() };
        let ports: Vec<&Port> = self.ports.iter().filter(|port| port.member == member).collect();

        let addresses = ports.iter().flat_map(|port| port.addresses());
        let addresses = addresses.filter(|own| !adds_itself(node, own.address)).collect();
        if !self.has_routes {
            return Routing { addresses, ..Routing::default() };
        }

        let has_several = ports.iter().filter(|port| port.ipv4.is_some()).count() > 1;
        let forwarding = has_several && self.members[member].may_forward;
        let mut routes = routes::of_member(self, member);
        routes.retain(|route| forwarding || !route.transit_only);
        Routing { addresses, routes, forwarding }
    }

    /// Returns the hosts file in which each node's names lead to its first IPv4 address.
    pub fn hosts_file(&self) -> String {
        let mut text = LOCALHOST.to_owned();
        let mut listed = BTreeSet::new();
        for port in &self.ports {
            if let Some(address) = port.ipv4
                && listed.insert(port.member)
            {
                let names: Vec<&str> = self.members[port.member].names.iter().map(Name::as_str).collect();
                writeln!(text, "{}\t{}", address.addr(), names.join(" ")).expect("a string can grow");
            }
        }
        text
    }
}

impl Port {
    fn addresses(&self) -> impl Iterator<Item = LinkAddress> {
        let all = self.ipv4.map(IpNet::V4).into_iter().chain(self.ipv6.map(IpNet::V6));
        all.map(|address| LinkAddress { interface: self.interface.clone(), address })
    }
}

/// Whether one of a node's commands seems to add an address, which would fail if it existed. A command that only uses the address,
/// as in `iperf3 -B ADDRESS`, gives no prefix length.
fn adds_itself(node: &Node, address: IpNet) -> bool {
    let stages = node.extras.stages.iter().map(|stage| &stage.words);
    let commands = node.exec.iter().chain(stages).chain([&node.entrypoint, &node.cmd]);
    let words = commands.flatten().flat_map(|word| word.split([' ', '\t', '\n', ';', '&', '\'', '"']));

    let mut previous = "";
    for word in words.filter(|word| !word.is_empty()) {
        let prefix = word.parse::<IpNet>().ok();
        let ip = prefix.map(|prefix| prefix.addr()).or_else(|| word.parse::<IpAddr>().ok());
        if prefix == Some(address) || previous == "add" && ip == Some(address.addr()) {
            return true;
        }
        previous = word;
    }
    false
}
