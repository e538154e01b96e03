//! Links between nodes. Each is a network of its own: a wire between two interfaces. All links to one bridge are one network.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use vswitch_proto::id::{InterfaceName, MacAddr, Name};

use crate::hosts::HostName;
use crate::levels::unknown;
use crate::limits::NETWORKS_MAX;
use crate::node::{HOST, Kind, NetworkMode, Node};
use crate::yaml::{Entry, Value, Yaml};
use crate::{Place, Problem};

/// Size of a frame without its Ethernet header that a link carries, unless the file says another one.
const MTU: u32 = 9500;

/// The smallest MTU of IPv4 (RFC 791 section 3.2).
pub(crate) const MTU_MIN: u32 = 68;
/// The largest MTU of a TAP.
const MTU_MAX: u32 = 65_521;

/// A network of a lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// Whether it is a link between two nodes, and no bridge.
    pub is_wire: bool,
    /// Size of a frame without its Ethernet header; `None` for the largest that fits between hosts.
    pub mtu: Option<u32>,
    /// Whether its ends are on several hosts.
    pub is_overlay: bool,
    /// Host of all ends, unless that is this one.
    pub host: Option<HostName>,
    /// Interfaces, by the name of their node.
    pub ends: BTreeMap<String, End>,
}

/// An interface of a node at a link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    pub interface: InterfaceName,
    pub mac: MacAddr,
}

impl Network {
    fn new(is_wire: bool) -> Network {
        Network { is_wire, mtu: None, is_overlay: false, host: None, ends: BTreeMap::new() }
    }

    /// Finds the hosts of its ends, and the MTU that it has there unless the file says one.
    fn settle(&mut self, nodes: &BTreeMap<String, Node>) {
        let mut hosts = self.ends.keys().filter_map(|node| nodes.get(node)).map(|node| &node.host);
        if let Some(first) = hosts.next() {
            self.is_overlay = hosts.any(|host| host != first);
            self.host = first.clone().filter(|_| !self.is_overlay);
        }
        if !self.is_overlay {
            let mtu = self.mtu.unwrap_or(MTU);
            self.mtu = Some(if self.is_wire { mtu } else { mtu.min(MTU) });
        }
    }

    /// Everything but the ends, which the networks of `vswitchd` are compared by.
    pub fn summary(&self) -> String {
        let mtu = self.mtu.map(|mtu| format!(" {mtu}")).unwrap_or_default();
        let kind = if self.is_wire { "wire" } else { "bridge" };
        format!("{kind}{mtu}{}", if self.is_overlay { OVERLAY } else { "" })
    }
}

/// End of the summary of a network over several hosts.
pub const OVERLAY: &str = " overlay";

struct Endpoint {
    place: Place,
    node: String,
    interface: InterfaceName,
    mac: Option<MacAddr>,
}

/// A link as the file has it.
pub struct Link {
    place: Place,
    mtu: Option<u32>,
    ends: [Endpoint; 2],
}

impl Link {
    /// Whether an end is an interface of the host, or of a node that is called so.
    pub fn has_host(&self) -> bool {
        self.ends.iter().any(|end| end.node == HOST)
    }
}

/// Makes networks of the links of a lab and of its bridges, by name.
///
/// # Errors
/// When a link is not one between two interfaces of nodes.
pub fn networks(
    lab: &Name,
    nodes: &BTreeMap<String, Node>,
    links: Vec<Link>,
) -> Result<BTreeMap<Name, Network>, Problem> {
    let mut networks = BTreeMap::new();
    for node in nodes.values().filter(|node| node.kind == Kind::Bridge) {
        let network = Network { host: node.host.clone(), ..Network::new(false) };
        networks.insert(named(format!("{lab}-{}", node.name), node.place)?, network);
    }
    let mut taken = BTreeSet::new();
    for Link { place, mtu, ends } in links {
        for Endpoint { place, node, interface, .. } in &ends {
            check(nodes, node, interface, *place)?;
            if !taken.insert((node.clone(), interface.clone())) {
                return Err(Problem::at(*place, format!("{node}:{interface} is in two links")));
            }
        }
        let [one, other] = ends.map(|Endpoint { node, interface, mac, .. }| {
            let mac = mac.unwrap_or_else(|| usual_mac(&format!("{lab} {node} {interface}")));
            (node, End { interface, mac })
        });
        let is_bridge = |node: &str| nodes.get(node).is_some_and(|node| node.kind == Kind::Bridge);
        let (name, ends) = match (is_bridge(&one.0), is_bridge(&other.0)) {
            (true, true) => return Err(Problem::at(place, "two bridges cannot be linked")),
            (true, false) => (format!("{lab}-{}", one.0), vec![other]),
            (false, true) => (format!("{lab}-{}", other.0), vec![one]),
            (false, false) => {
                let (first, second) = if one.0 <= other.0 { (one, other) } else { (other, one) };
                (format!("{lab}-{}.{}", first.0, first.1.interface), vec![first, second])
            }
        };
        let name = named(name, place)?;
        let is_wire = ends.len() == 2;
        if is_wire && networks.contains_key(&name) {
            return Err(Problem::at(place, format!("another link or bridge has the name {name}, too")));
        }
        let network = networks.entry(name).or_insert_with(|| Network::new(is_wire));
        // A frame that one link of a bridge does not carry cannot cross it.
        network.mtu = [network.mtu, mtu].into_iter().flatten().min();
        for (node, end) in ends {
            if network.ends.insert(node.clone(), end).is_some() {
                let message =
                    format!("{node} has two interfaces at one link or bridge, which is not possible");
                return Err(Problem::at(place, message));
            }
        }
    }
    if networks.len() > NETWORKS_MAX {
        let message =
            format!("the lab has {} links and bridges: there may be {NETWORKS_MAX}", networks.len());
        return Err(Problem::of_file(message));
    }
    networks.values_mut().for_each(|network| network.settle(nodes));
    Ok(networks)
}

/// A MAC address that an interface has again when its node is made anew, so that its neighbours reach it at once.
fn usual_mac(interface: &str) -> MacAddr {
    let digest = Sha256::digest(interface);
    let mut mac = [0; 6];
    mac.copy_from_slice(&digest[..6]);
    // It is that of one interface, and of no manufacturer (IEEE 802 section 8.2).
    mac[0] = mac[0] & 0xfc | 0x02;
    MacAddr(mac)
}

fn named(name: String, place: Place) -> Result<Name, Problem> {
    let too_long = || {
        let message = format!(
            "'{name}' would be the name of a network, which has letters, digits, '_', '.' and '-', and at most 63 of \
             them: choose a shorter name for the lab or the node"
        );
        Problem::at(place, message)
    };
    name.parse().map_err(|_| too_long())
}

/// Checks that a node can have an interface of this name.
fn check(
    nodes: &BTreeMap<String, Node>,
    name: &str,
    interface: &InterfaceName,
    place: Place,
) -> Result<(), Problem> {
    let no = |reason: String| Err(Problem::at(place, reason));
    let Some(node) = nodes.get(name) else {
        return match name {
            "macvlan" | "mgmt-net" => {
                no(format!("links of type {name} are not supported: those of veth are"))
            }
            _ => no(format!("there is no node '{name}' for this link")),
        };
    };
    match &node.network_mode {
        _ if node.kind == Kind::Host && node.host.is_some() => {
            no(format!("{name} is another machine: links lead to the one where the lab is started"))
        }
        _ if node.kind == Kind::Host && name == HOST => Ok(()),
        _ if node.kind == Kind::Host => {
            no(format!("{name} is this machine, whose interfaces are named as {HOST}:{interface}"))
        }
        NetworkMode::Host => no(format!("{name} has the host's interfaces, and cannot have links")),
        // The interfaces of a container outside of the lab are reached through this node.
        NetworkMode::Container(other) if nodes.contains_key(other) || node.image.is_none() => {
            no(format!("{name} has the interfaces of {other}: link that one"))
        }
        NetworkMode::Management if node.kind == Kind::Linux && interface.as_str() == "eth0" => no(format!(
            "eth0 of {name} leads to the management network: name another interface, or set network-mode to none"
        )),
        _ => Ok(()),
    }
}

const KEYS: &[&str] = &["endpoints", "mtu", "type", "labels", "vars", "ipv4", "ipv6"];

/// Reads a link.
///
/// # Errors
/// When it does not have two ends, or is of a kind that is not supported.
pub fn link(yaml: Yaml, warnings: &mut Vec<Problem>) -> Result<Link, Problem> {
    let place = yaml.place;
    let mut mtu = None;
    let mut ends = Vec::new();
    let entries = yaml.into_map("a link")?;
    if let Some(kind) = entries.iter().find(|entry| entry.key == "type")
        && let Value::Text(text) = &kind.value.value
        && text != "veth"
    {
        let message = format!("links of type {text} are not supported: those of veth are");
        return Err(Problem::at(kind.value.place, message));
    }
    for Entry { place, key, value } in entries {
        match key.as_str() {
            "endpoints" => {
                let endpoints = value.into_list("endpoints of a link")?.into_iter();
                ends = endpoints.map(|end| endpoint(end, warnings)).collect::<Result<Vec<_>, _>>()?;
            }
            "mtu" => {
                let at = value.place;
                let text = value.into_text("the MTU of a link")?;
                let bad = || {
                    Problem::at(at, format!("the MTU '{text}' is not a number from {MTU_MIN} to {MTU_MAX}"))
                };
                let fits = |mtu: &u32| (MTU_MIN..=MTU_MAX).contains(mtu);
                mtu = Some(text.parse().ok().filter(fits).ok_or_else(bad)?);
            }
            "type" | "labels" | "vars" => {}
            "ipv4" | "ipv6" => warnings.push(addresses(place)),
            _ => warnings.push(unknown(place, &key, "a link", KEYS.iter().copied())),
        }
    }
    let count = ends.len();
    let ends =
        ends.try_into().map_err(|_| Problem::at(place, format!("a link has two ends, and not {count}")))?;
    Ok(Link { place, mtu, ends })
}

fn addresses(place: Place) -> Problem {
    Problem::at(place, "addresses of a link have no effect here: set them with exec")
}

const ENDPOINT_KEYS: &[&str] = &["node", "interface", "mac", "labels", "vars", "ipv4", "ipv6"];

/// Reads one end of a link: `NODE:INTERFACE`, or a map.
fn endpoint(yaml: Yaml, warnings: &mut Vec<Problem>) -> Result<Endpoint, Problem> {
    let place = yaml.place;
    let mut node = String::new();
    let mut interface = String::new();
    let mut mac = None;
    if let Value::Text(text) = &yaml.value {
        let parts = text.split_once(':').unwrap_or((text, ""));
        (node, interface) = (parts.0.into(), parts.1.into());
    } else {
        for Entry { place, key, value } in yaml.into_map("an end of a link")? {
            match key.as_str() {
                "node" => node = value.into_text("the node of a link")?,
                "interface" => interface = value.into_text("the interface of a link")?,
                "mac" => {
                    let at = value.place;
                    let text = value.into_text("the MAC address of a link")?;
                    let bad = |_| Problem::at(at, format!("'{text}' is not a MAC address"));
                    mac = Some(text.parse::<MacAddr>().map_err(bad)?);
                }
                "labels" | "vars" => {}
                "ipv4" | "ipv6" => warnings.push(addresses(place)),
                _ => warnings.push(unknown(place, &key, "an end of a link", ENDPOINT_KEYS.iter().copied())),
            }
        }
    }
    if node.is_empty() || interface.is_empty() {
        return Err(Problem::at(place, "an end of a link is written as NODE:INTERFACE, such as r1:eth1"));
    }
    let bad = |_| {
        let message =
            format!("'{interface}' is not the name of a Linux interface, such as eth1, of at most 15 bytes");
        Problem::at(place, message)
    };
    Ok(Endpoint { place, node, interface: interface.parse().map_err(bad)?, mac })
}
