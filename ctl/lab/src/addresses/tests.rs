use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use proptest::prelude::*;

use super::*;
use crate::plan::{Found, Step, up};
use crate::{Environment, Lab, read};

fn try_read(header: &str, nodes: &str, links: &[String]) -> Result<(Lab, Vec<String>), String> {
    let text = format!("name: x\n{header}\ntopology: {{nodes: {{{nodes}}}, links: [{}]}}", links.join(", "));
    let environment = Environment { variable: &|_| None, directory: "/", home: "", host: "", name: None };
    let (lab, warnings) = read(&text, &environment).map_err(|problem| problem.message)?;
    Ok((lab, warnings.into_iter().map(|warning| warning.message).collect()))
}

const AUTO: &str = "routes: auto";
const NODES: &str = "a: , b: , c: , d: , s: {kind: bridge}, t: {kind: bridge}";

/// Expands each `NODE NODE KEYS` to a link. Its interfaces are named after its position.
fn links(short: &[&str]) -> Vec<String> {
    let link = |(position, text): (usize, &&str)| {
        let words: Vec<&str> = text.splitn(3, ' ').chain([""]).collect();
        format!(
            "{{endpoints: ['{}:eth{n}', '{}:eth{n}'], {}}}",
            words[0],
            words[1],
            words[2],
            n = position + 1
        )
    };
    short.iter().enumerate().map(link).collect()
}

fn lab(header: &str, nodes: &str, short: &[&str]) -> Lab {
    let (lab, warnings) = try_read(header, nodes, &links(short)).unwrap();
    assert_eq!(warnings, [""; 0]);
    lab
}

fn addresses(lab: &Lab, node: &str) -> String {
    let own = lab.addressing.routing(&lab.nodes[node]).addresses;
    own.iter().map(|own| own.address.to_string()).collect::<Vec<_>>().join(" ")
}

#[test]
fn segments_are_numbered_in_the_order_of_the_file() {
    let short =
        ["b a", "c s", "a d ipv4: [10.0.0.1/31, 10.0.0.0/31]", "d t", "b c", "t s", "a s", "a b ipv4: []"];
    let lab = lab(AUTO, &NODES.replace("b: ", "b: {aliases: [web]}"), &short);
    assert_eq!(addresses(&lab, "a"), "198.19.1.2/24 10.0.0.1/31 198.19.2.3/24");
    assert_eq!(addresses(&lab, "b"), "198.19.1.1/24 198.19.4.1/24");
    assert_eq!(addresses(&lab, "d"), "10.0.0.0/31 198.19.2.2/24");
    assert_eq!(
        lab.addressing.hosts_file().strip_prefix(LOCALHOST),
        Some("198.19.1.1\tb web\n198.19.1.2\ta\n198.19.2.1\tc\n10.0.0.0\td\n")
    );
}

#[test]
fn a_node_without_links_resolves_management_addresses() {
    let nodes =
        "a: , b: , monitor: , c: {network-mode: 'container:a'}, d: {network-mode: 'container:monitor'}";
    let lab = lab(AUTO, nodes, &["a b"]);
    let with_file = lab.nodes.values().filter(|node| node.extras.has_lab_hosts);
    assert_eq!(with_file.map(|node| node.name.as_str()).collect::<Vec<_>>(), ["a", "b", "c"]);
}

#[test]
fn only_an_address_that_a_command_adds_is_skipped() {
    for (command, is_skipped) in [
        ("ip address add 10.0.0.1/24 dev eth1", true),
        ("ip a a dev eth1 10.0.0.1/24", true),
        ("sh -c 'true;ip addr add 10.0.0.1 dev eth1'", true),
        ("ip address add 10.0.0.10/24 dev eth1", false),
        ("ip address add 110.0.0.1/24 dev eth1", false),
        ("iperf3 -s -D -B 10.0.0.1", false),
    ] {
        let lab = lab("", &format!("a: {{exec: [\"{command}\"]}}, b: "), &["a b ipv4: [10.0.0.1/24]"]);
        assert_eq!(addresses(&lab, "a").is_empty(), is_skipped, "{command}");
        assert_eq!(lab.addressing.nodes()[0].addresses.len(), 1);
    }
}

#[test]
fn unusable_addresses_are_warnings_unless_routes_need_them() {
    for (link, expected) in [
        ("a b ipv4: [10.0.0.1]", "with a prefix length"),
        ("a b ipv4: ['2001:db8::1/64']", "such as 192.0.2.1/24"),
        ("a b ipv6: ['ff02::1/64']", "not a unicast address"),
        ("a b ipv4: 10.0.0.1/24", "must be a list"),
        ("a b ipv4: ['', '', '']", "one address for each end"),
        ("a s ipv4: ['', 10.0.0.1/24]", "only nodes of kind linux"),
    ] {
        let (lab, warnings) = try_read("", NODES, &links(&[link])).unwrap();
        assert!(warnings.len() == 1 && warnings[0].contains(expected), "{warnings:?}");
        assert_eq!(lab.addressing, Addressing::default());
        assert_eq!(try_read(AUTO, NODES, &links(&[link])).unwrap_err(), warnings[0]);
    }
}

#[test]
fn labs_that_cannot_be_routed_are_refused() {
    let nodes =
        format!("{NODES}, far: {{kind: ext-container}}, side: {{image: i, network-mode: 'container:db'}}");
    for (short, expected) in [
        (&["a far"][..], "cannot configure far"),
        (&["a host"], "cannot configure host"),
        (&["a macvlan"], "cannot configure macvlan"),
        (&["a side", "b side"], "would make a router of db"),
        (&["a s ipv4: [10.0.0.1/24]", "b s"], "b:eth2 has no ipv4"),
        (&["a b ipv4: [10.0.0.1/24, 10.0.1.1/24]"], "its segment has the subnet 10.0.0.0/24"),
        (&["a b ipv4: [10.0.0.1/24, 10.0.0.1/24]"], "so has another interface"),
        (&["a b", "b c ipv4: [198.19.0.1/16]"], "another segment has the subnet 198.19.1.0/24"),
        (&["a b"; 256], "supports 255 segments, but the lab has 256"),
        (&["a s"; 255], "at most 254 interfaces"),
    ] {
        let refusal = try_read(AUTO, &nodes, &links(short)).unwrap_err();
        assert!(refusal.contains(expected), "{refusal}");
    }
    assert!(addresses(&lab(AUTO, NODES, &["a b"; 255]), "b").ends_with("198.19.255.2/24"));
    assert!(try_read(AUTO, &nodes, &links(&["a side"])).is_ok());
    assert!(try_read("routes: yes", NODES, &[]).unwrap_err().contains("expected 'auto'"));
}

#[test]
fn addresses_are_in_no_digest() {
    let digests = |lab: Lab| (lab.digest(&lab.nodes["a"]), lab.setting_digests(&lab.nodes["a"]));
    let given = ["a b ipv4: [10.0.0.1/24], ipv6: ['2001:db8::1/64']"];
    for header in ["", AUTO] {
        assert_eq!(digests(lab(header, NODES, &["a b"])), digests(lab(header, NODES, &given)));
    }
}

#[test]
fn a_host_without_addresses_gets_no_step_that_an_older_version_lacks() {
    let lab = lab("", "a: , b: {host: old}", &["a b ipv4: [10.0.0.1/24]"]);
    let plans = up(&lab, &[None, "old".parse().ok()].map(|host| (host, Found::default())).into());
    let is_new = |step: &&Step| matches!(step, Step::RecordAddresses | Step::Route(_) | Step::PruneAddresses);
    let counts: Vec<usize> =
        plans.values().map(|plan| plan.iter().flatten().filter(is_new).count()).collect();
    assert_eq!(counts, [2, 0]);
}

#[test]
fn the_routes_of_a_long_chain_are_aggregated() {
    let nodes = Vec::from_iter((0..200).map(|node| format!("n{node}: "))).join(", ");
    let short = Vec::from_iter((1..200).map(|node| format!("n{} n{node}", node - 1)));
    let lab = lab(AUTO, &nodes, &Vec::from_iter(short.iter().map(String::as_str)));
    assert!(lab.nodes.values().all(|node| lab.addressing.routing(node).routes.len() <= 24));
}

/// A path as the ports that it uses, in order.
type Path = Vec<usize>;

/// Forwards packets as the nodes' kernels would.
struct Network<'a> {
    addressing: &'a Addressing,
    routings: Vec<Routing>,
}

impl Network<'_> {
    fn address(&self, port: usize) -> Ipv4Net {
        self.addressing.ports[port].ipv4.unwrap()
    }

    fn ports(&self, is_meant: impl Fn(&Port) -> bool) -> Vec<usize> {
        (0..self.addressing.ports.len()).filter(|port| is_meant(&self.addressing.ports[*port])).collect()
    }

    /// Returns the port through which a member sends a packet, and the next hop.
    fn look_up(&self, member: usize, to: Ipv4Addr, is_transit: bool) -> Option<(usize, Ipv4Addr)> {
        let own = self.ports(|port| port.member == member);
        let mut matches = Vec::from_iter(own.iter().map(|port| (self.address(*port), *port, to)));
        for route in self.routings[member].routes.iter().filter(|route| is_transit || !route.transit_only) {
            let port = own.iter().find(|port| self.addressing.ports[**port].interface == route.interface)?;
            matches.push((route.destination, *port, route.gateway));
        }

        matches.retain(|(prefix, ..)| prefix.contains(&to));
        matches.into_iter().max_by_key(|(prefix, ..)| prefix.prefix_len()).map(|(_, port, next)| (port, next))
    }

    fn send(&self, mut member: usize, target: usize) -> Option<Path> {
        let ports = &self.addressing.ports;
        let mut path = Path::new();
        while member != ports[target].member {
            assert!(path.len() < 2 * self.routings.len(), "there is a loop");
            if !path.is_empty() && !self.routings[member].forwarding {
                return None;
            }

            let (own, next) = self.look_up(member, self.address(target).addr(), !path.is_empty())?;
            let neighbors = self.ports(|port| port.segment == ports[own].segment);
            let arrival = neighbors.into_iter().find(|port| self.address(*port).addr() == next)?;
            path.extend([own, arrival]);
            member = ports[arrival].member;
        }
        Some(path)
    }

    /// Lists all shortest paths, and returns the one that the rule for ties selects.
    fn best_path(&self, from: usize, to: usize) -> Option<Path> {
        let ports = &self.addressing.ports;
        let mut paths = vec![(from, Path::new())];
        while !paths.is_empty() && paths.iter().all(|(member, _)| *member != to) {
            let mut longer = Vec::new();
            paths.retain(|(member, _)| *member == from || self.addressing.members[*member].may_forward);
            for (member, path) in paths {
                let is_new = |other| other != member && path.iter().all(|port| ports[*port].member != other);
                for own in self.ports(|port| port.member == member) {
                    for next in self.ports(|port| port.segment == ports[own].segment && is_new(port.member)) {
                        longer.push((ports[next].member, [&path[..], &[own, next]].concat()));
                    }
                }
            }
            paths = longer;
        }

        let arrived = paths.into_iter().filter(|(member, _)| *member == to).map(|(_, path)| path);
        arrived.min_by_key(|path| BTreeSet::from_iter(path.iter().copied()))
    }
}

/// Builds a lab of eight nodes and two bridges, with at most one link between a node and a bridge.
fn random_lab(pairs: &[(usize, usize)], end_system: usize) -> Lab {
    let settings = |node| match node {
        8.. => "kind: bridge",
        _ if node == end_system => "sysctls: {net.ipv4.ip_forward: 0}",
        _ => "",
    };
    let nodes = Vec::from_iter((0..10).map(|node| format!("n{node}: {{{}}}", settings(node))));

    let mut short = BTreeMap::new();
    for (position, &(node, other)) in pairs.iter().enumerate().filter(|(_, (node, other))| node != other) {
        if other < 8 || !pairs[..position].contains(&(node, other)) {
            short.insert(position, format!("n{node} n{other}"));
        }
    }
    lab(AUTO, &nodes.join(", "), &Vec::from_iter(short.values().map(String::as_str)))
}

proptest! {
    #[test]
    fn all_pairs_use_the_best_path_in_both_directions(
        pairs in prop::collection::vec((0..8_usize, 0..10_usize), 1..18),
        end_system in 0..16_usize,
    ) {
        let lab = random_lab(&pairs, end_system);
        let addressing = &lab.addressing;
        let routings = addressing.members.iter().map(|member| addressing.routing(&lab.nodes[&member.node]));
        let network = Network { addressing, routings: routings.collect() };

        for from in 0..addressing.members.len() {
            let own = network.ports(|port| port.member == from);
            for target in network.ports(|port| port.member != from) {
                let port = &addressing.ports[target];
                let Some(best) = network.best_path(from, port.member) else { continue };
                let direct = own.iter().find(|own| addressing.ports[**own].segment == port.segment);
                let mut expected = direct.map_or(best, |own| vec![*own, target]);
                prop_assert_eq!(network.send(from, target), Some(expected.clone()));

                // The reply is for the address of the port on which the request has left.
                let source = expected[0];
                expected.reverse();
                prop_assert_eq!(network.send(port.member, source), Some(expected));
            }
        }
    }
}
