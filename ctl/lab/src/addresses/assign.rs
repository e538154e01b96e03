//! Gives the ends of a lab's links their addresses, and checks that `routes: auto` can route them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};

use super::{Addressing, Member, Port};
use crate::links::Endpoint;
use crate::node::{Kind, NetworkMode, Node};
use crate::topology::Lab;
use crate::{Problem, labels};

/// The number of subnets from 198.19.1.0/24 to 198.19.255.0/24, which are reserved for benchmarks (RFC 2544 appendix C.2.2).
const SEGMENTS_MAX: usize = 255;

/// The sysctls with which a file turns a node's forwarding off.
const FORWARDING: [&str; 2] = ["net.ipv4.ip_forward", "net.ipv4.conf.all.forwarding"];

/// An interface of a `linux` node.
struct Interface<'a> {
    end: &'a Endpoint,
    segment: usize,
    ipv4: Option<IpNet>,
    ipv6: Option<IpNet>,
}

/// Fills in the lab's [`Addressing`]. Without `routes: auto`, an address that cannot be used only causes a warning.
pub(crate) fn assign(lab: &mut Lab, has_routes: bool, warnings: &mut Vec<Problem>) -> Result<(), Problem> {
    let segments = segments(lab);
    let mut problems = Vec::new();
    let mut interfaces = interfaces(lab, &segments, &mut problems);

    if has_routes {
        check_lab(lab, &segments)?;
        if let Some(problem) = problems.into_iter().next() {
            return Err(problem);
        }
        number(&mut interfaces)?;
        check_subnets(&interfaces)?;
    } else {
        warnings.extend(problems);
    }

    lab.addressing = addressing(lab, &interfaces, has_routes);
    for node in lab.nodes.values_mut() {
        node.extras.has_lab_hosts = has_routes && takes_hosts_file(node) && has_links(node, &lab.addressing);
    }
    Ok(())
}

fn is_bridge(node: &Node) -> bool {
    node.kind == Kind::Bridge || node.labels.contains_key(labels::BRIDGE)
}

fn takes_hosts_file(node: &Node) -> bool {
    let has_own_file = node.binds.iter().any(|bind| bind.target == "/etc/hosts");
    node.kind == Kind::Linux && !is_bridge(node) && node.network_mode != NetworkMode::Host && !has_own_file
}

/// Whether a node's network namespace has links. Other nodes could not reach the addresses in the hosts file.
fn has_links(node: &Node, addressing: &Addressing) -> bool {
    let is_owner = |member: &Member| match &node.network_mode {
        NetworkMode::Container(owner) => member.node == *owner || member.container.as_str() == owner,
        _ => false,
    };
    addressing.has_node(&node.name) || addressing.members.iter().any(is_owner)
}

/// Returns the segment of each link. Segments are numbered in the order of their first links.
fn segments(lab: &Lab) -> Vec<usize> {
    // At first, each link is identified by the earliest link of its segment.
    let mut earliest: Vec<usize> = (0..lab.links.len()).collect();
    let mut first_links = BTreeMap::new();
    for (link, ends) in lab.links.iter().enumerate() {
        for end in ends.iter().filter(|end| lab.nodes.get(&end.node).is_some_and(is_bridge)) {
            let other = *first_links.entry(&end.node).or_insert(link);
            let kept = earliest[link].min(earliest[other]);
            let merged = earliest[link].max(earliest[other]);
            earliest[merged..=link].iter_mut().filter(|own| **own == merged).for_each(|own| *own = kept);
        }
    }

    let mut numbers = BTreeMap::new();
    let number = |first| {
        let next = numbers.len();
        *numbers.entry(first).or_insert(next)
    };
    earliest.into_iter().map(number).collect()
}

/// Returns the interfaces of the `linux` nodes, with the addresses that the file gives them.
fn interfaces<'a>(lab: &'a Lab, segments: &[usize], problems: &mut Vec<Problem>) -> Vec<Interface<'a>> {
    let mut interfaces = Vec::new();
    for (ends, &segment) in lab.links.iter().zip(segments) {
        for end in ends {
            let [ipv4, ipv6] = [&end.addresses.ipv4, &end.addresses.ipv6].map(|given| {
                given.clone()?.unwrap_or_else(|problem| {
                    problems.push(problem);
                    None
                })
            });

            if lab.nodes.get(&end.node).is_some_and(|node| node.kind == Kind::Linux && !is_bridge(node)) {
                interfaces.push(Interface { end, segment, ipv4, ipv6 });
            } else if let Some(address) = ipv4.or(ipv6) {
                let message = format!(
                    "{address} is not set, because only nodes of kind linux get addresses; write \"\" for {}",
                    end.node
                );
                problems.push(Problem::at(end.place, message));
            }
        }
    }
    interfaces
}

fn check_lab(lab: &Lab, segments: &[usize]) -> Result<(), Problem> {
    for end in lab.links.iter().flatten() {
        if !lab.nodes.get(&end.node).is_some_and(|node| matches!(node.kind, Kind::Linux | Kind::Bridge)) {
            let message = format!(
                "'routes: auto' cannot configure {}, which is neither of kind linux nor a bridge; remove this link, or use ipv4 \
                 and exec instead of 'routes: auto'",
                end.node
            );
            return Err(Problem::at(end.place, message));
        }

        // Forwarding would also join that container's own networks, and would outlast the lab.
        if let NetworkMode::Container(other) = &lab.nodes[&end.node].network_mode
            && lab.links.iter().flatten().filter(|own| own.node == end.node).count() > 1
        {
            let message = format!(
                "'routes: auto' would make a router of {other}, which is not part of the lab; give {} only one link, or use ipv4 \
                 and exec instead of 'routes: auto'",
                end.node
            );
            return Err(Problem::at(end.place, message));
        }
    }

    let count = segments.iter().max().map_or(0, |last| last + 1);
    if count > SEGMENTS_MAX {
        return Err(Problem::of_file(format!(
            "'routes: auto' supports {SEGMENTS_MAX} segments, but the lab has {count}; connect some nodes to one bridge"
        )));
    }
    Ok(())
}

/// Gives addresses to the interfaces in the segments that have no `ipv4`.
fn number(interfaces: &mut [Interface<'_>]) -> Result<(), Problem> {
    let given = interfaces.iter().filter(|interface| interface.ipv4.is_some());
    let manual: BTreeSet<usize> = given.map(|interface| interface.segment).collect();

    let mut counts = [0_u8; SEGMENTS_MAX];
    for Interface { end, segment, ipv4, .. } in interfaces {
        if end.addresses.ipv4.is_some() {
            continue;
        }
        if manual.contains(segment) {
            let message = format!(
                "{}:{} has no ipv4, but other interfaces in its segment do; give it an address, or \"\" for none",
                end.node, end.interface
            );
            return Err(Problem::at(end.place, message));
        }

        counts[*segment] += 1;
        if counts[*segment] == u8::MAX {
            let message =
                "'routes: auto' numbers at most 254 interfaces in one segment; give them ipv4 addresses";
            return Err(Problem::at(end.place, message));
        }
        let ip = Ipv4Addr::new(198, 19, *segment as u8 + 1, counts[*segment]);
        *ipv4 = Some(Ipv4Net::new_assert(ip, 24).into());
    }
    Ok(())
}

/// Checks that each segment has one subnet of its own, and each address one interface.
fn check_subnets(interfaces: &[Interface<'_>]) -> Result<(), Problem> {
    let mut subnets: BTreeMap<usize, IpNet> = BTreeMap::new();
    let mut taken = BTreeSet::new();
    for Interface { end, segment, ipv4, .. } in interfaces {
        let Some(address) = ipv4 else { continue };
        let refused = |reason: String| {
            let own = format!("{}:{} has the address {address}", end.node, end.interface);
            Err(Problem::at(
                end.place,
                format!("{own}, {reason}; change ipv4, so that 'routes: auto' can route it"),
            ))
        };

        let subnet = address.trunc();
        if let Some(known) = subnets.get(segment) {
            if *known != subnet {
                return refused(format!("but its segment has the subnet {known}"));
            }
        } else {
            if let Some(other) =
                subnets.values().find(|other| other.contains(&subnet) || subnet.contains(*other))
            {
                return refused(format!("but another segment has the subnet {other}"));
            }
            subnets.insert(*segment, subnet);
        }

        if !taken.insert(address.addr()) {
            return refused("and so has another interface".into());
        }
    }
    Ok(())
}

fn addressing(lab: &Lab, interfaces: &[Interface<'_>], has_routes: bool) -> Addressing {
    let mut addressing = Addressing { has_routes, ..Addressing::default() };
    let mut positions = BTreeMap::new();
    for &Interface { end, segment, ipv4, ipv6 } in interfaces {
        if ipv4.is_none() && ipv6.is_none() {
            continue;
        }

        let member = *positions.entry(&end.node).or_insert_with(|| {
            addressing.members.push(member(&lab.nodes[&end.node]));
            addressing.members.len() - 1
        });
        addressing.ports.push(Port {
            member,
            interface: end.interface.clone(),
            segment,
            ipv4: if let Some(IpNet::V4(address)) = ipv4 { Some(address) } else { None },
            ipv6: if let Some(IpNet::V6(address)) = ipv6 { Some(address) } else { None },
        });
    }
    addressing
}

fn member(node: &Node) -> Member {
    let is_off = |key: &&str| node.sysctls.get(*key).is_some_and(|value| value == "0");
    Member {
        node: node.name.clone(),
        container: node.container.clone(),
        names: node.short_names().filter_map(|name| name.parse().ok()).collect(),
        may_forward: !FORWARDING.iter().any(is_off),
    }
}
