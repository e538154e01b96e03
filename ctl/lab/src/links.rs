//! Links between nodes. Each link becomes a separate point-to-point network (a wire), except that all links to the same bridge
//! form one network. A dummy link is a bridge with a single interface, which therefore has a carrier. All `macvlan` links
//! to the same host interface form one network too.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use vswitch_proto::command::{Destination, Impairment, ImpairmentRule};
use vswitch_proto::id::{InterfaceName, MacAddr, Name};

use crate::addresses::{Given, read_for_ends};
use crate::hosts::HostName;
use crate::levels::unknown;
use crate::limits::NETWORKS_MAX;
use crate::netem::{self, Netem, NetemFiles};
use crate::node::{HOST, Kind, NetworkMode, Node};
use crate::yaml::{Entry, Value, Yaml};
use crate::{Place, Problem, vm};

/// Default MTU of a link.
const MTU: u32 = 9500;

/// The node name that refers to the LAN of a host interface in links, unless the file defines a node with this name.
const MACVLAN: &str = "macvlan";

/// The smallest MTU of IPv4 (RFC 791 section 3.2).
pub(crate) const MTU_MIN: u32 = 68;
/// The largest MTU of a TAP device.
const MTU_MAX: u32 = 65_521;

/// A network that implements one link or bridge of a lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// Whether this is a point-to-point link between two nodes, rather than a bridge.
    pub is_wire: bool,
    /// The MTU, or `None` to use the largest MTU that fits between the hosts.
    pub mtu: Option<u32>,
    /// Whether the topology file gives no MTU. Only the host that has read the file knows this.
    #[serde(skip)]
    pub has_default_mtu: bool,
    /// Whether the network's endpoints are on more than one host.
    pub is_overlay: bool,
    /// Whether the network spans hosts and encrypts its traffic between them.
    #[serde(default)]
    pub is_encrypted: bool,
    /// Whether the network spans hosts, and the topology file has turned its encryption off.
    #[serde(default)]
    pub declines_encryption: bool,
    /// The host interface whose LAN the network is connected to.
    #[serde(default)]
    pub parent: Option<InterfaceName>,
    /// The remote host that all endpoints are on. `None` if any endpoint is local or the endpoints are on several hosts.
    pub host: Option<HostName>,
    /// The connected interfaces, by node name.
    pub ends: BTreeMap<String, End>,
}

/// A node's interface on a link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    pub interface: InterfaceName,
    pub mac: MacAddr,
    /// The impairment of the frames that the interface sends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub netem: Option<Impairment>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<ImpairmentRule>,
    /// See [`Netem::files`]. Only the host that has read the topology file knows these paths.
    #[serde(skip)]
    pub netem_files: BTreeMap<Vec<Destination>, NetemFiles>,
}

impl Network {
    fn new(is_wire: bool) -> Network {
        Network {
            is_wire,
            mtu: None,
            has_default_mtu: false,
            is_overlay: false,
            is_encrypted: false,
            declines_encryption: false,
            parent: None,
            host: None,
            ends: BTreeMap::new(),
        }
    }

    /// Determines which hosts the network is on. A single-host network without a configured MTU gets the default MTU,
    /// or that of its parent interface.
    fn settle(&mut self, nodes: &BTreeMap<String, Node>) {
        let mut hosts = self.ends.keys().filter_map(|node| nodes.get(node)).map(|node| &node.host);
        if let Some(first) = hosts.next() {
            self.is_overlay = hosts.any(|host| host != first);
            self.host = first.clone().filter(|_| !self.is_overlay);
        }
        self.has_default_mtu = self.mtu.is_none();
        if !self.is_overlay && self.parent.is_none() {
            let mtu = self.mtu.unwrap_or(MTU);
            self.mtu = Some(if self.is_wire { mtu } else { mtu.min(MTU) });
        }
    }

    pub(crate) fn leaves_encryption_open(&self) -> bool {
        self.is_overlay && !self.is_encrypted && !self.declines_encryption
    }

    /// Summarizes the network's settings, excluding its endpoints. The planner compares summaries to detect changed networks.
    pub fn summary(&self) -> String {
        let mtu = self.mtu.map(|mtu| format!(" {mtu}")).unwrap_or_default();
        let kind = if self.is_wire { "wire" } else { "bridge" };
        let kind = if self.parent.is_some() { MACVLAN } else { kind };
        let encrypted = if self.is_encrypted { " encrypted" } else { "" };
        format!("{kind}{mtu}{encrypted}{}", if self.is_overlay { OVERLAY } else { "" })
    }
}

/// Suffix of the summary of a network that spans hosts.
pub const OVERLAY: &str = " overlay";

/// One end of a link as it is written in the topology file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub(crate) place: Place,
    pub node: String,
    /// Name of the interface. It need not be valid for a bridge, which has no interfaces.
    pub interface: String,
    mac: Option<MacAddr>,
    pub netem: Option<Netem>,
    pub(crate) addresses: Given,
}

impl Endpoint {
    /// Whether this end is the LAN of a host interface.
    pub fn is_lan(&self, nodes: &BTreeMap<String, Node>) -> bool {
        self.node == MACVLAN && !nodes.contains_key(MACVLAN)
    }

    /// Returns the interface's MAC address in the lab named `lab`.
    pub fn mac(&self, lab: &Name) -> MacAddr {
        self.mac.unwrap_or_else(|| default_mac(&format!("{lab} {} {}", self.node, self.interface)))
    }

    /// Returns the interface that this endpoint gives its node, with the node's name.
    fn end(&self, lab: &Name) -> Result<(String, End), Problem> {
        let bad = |_| {
            let message = format!(
                "'{}' is not a valid Linux interface name; use a name of at most 15 bytes, such as eth1",
                self.interface
            );
            Problem::at(self.place, message)
        };
        let mac = self.mac(lab);
        let Netem { impairment: netem, rules, files: netem_files } = self.netem.clone().unwrap_or_default();
        Ok((
            self.node.clone(),
            End { interface: self.interface.parse().map_err(bad)?, mac, netem, rules, netem_files },
        ))
    }
}

/// A link as it is written in the topology file.
pub struct Link {
    place: Place,
    mtu: Option<u32>,
    /// Two endpoints, or one for a dummy link.
    pub ends: Vec<Endpoint>,
}

impl Link {
    /// Whether the link has an endpoint named `host`. That name means the host itself, unless the file defines such a node.
    pub fn has_host(&self) -> bool {
        self.ends.iter().any(|end| end.node == HOST)
    }
}

/// Builds the networks for a lab's links and bridges, keyed by network name. [Replace](crate::bridges::replace) the bridges first.
///
/// # Errors
/// When a link does not connect two valid node interfaces.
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
        for Endpoint { place, node, interface, .. } in ends.iter().filter(|end| !end.is_lan(nodes)) {
            check(nodes, node, interface, *place)?;
            if !taken.insert((node.clone(), interface.clone())) {
                return Err(Problem::at(*place, format!("{node}:{interface} is used in two links")));
            }
        }

        if let Some(lan) = ends.iter().position(|end| end.is_lan(nodes)) {
            add_to_lan(&mut networks, lab, nodes, &ends[lan], ends.get(lan ^ 1), mtu)?;
            continue;
        }

        let (bridges, mut ends): (Vec<_>, Vec<_>) =
            ends.iter().partition(|end| nodes[&end.node].kind == Kind::Bridge);
        ends.sort_by_key(|end| &end.node);
        let name = match (&bridges[..], &ends[..]) {
            (_, []) => unreachable!("a bridge with such a link has been replaced"),
            ([bridge], _) => format!("{lab}-{}", bridge.node),
            (_, [first, ..]) => format!("{lab}-{}.{}", first.node, first.interface),
        };

        let ends = ends.iter().map(|end| end.end(lab)).collect::<Result<Vec<_>, _>>()?;
        let name = named(name, place)?;
        let is_wire = ends.len() == 2;
        if bridges.is_empty() && networks.contains_key(&name) {
            return Err(Problem::at(
                place,
                format!("the network name {name} is already used by another link or bridge"),
            ));
        }

        let network = networks.entry(name).or_insert_with(|| Network::new(is_wire));
        // A bridge uses the smallest MTU of its links, because a larger frame could not cross it.
        network.mtu = [network.mtu, mtu].into_iter().flatten().min();
        for (node, end) in ends {
            if network.ends.insert(node.clone(), end).is_some() {
                let message = format!("{node} cannot be linked to itself");
                return Err(Problem::at(place, message));
            }
        }
    }

    if networks.len() > NETWORKS_MAX {
        let message =
            format!("the lab has {} links and bridges; the limit is {NETWORKS_MAX}", networks.len());
        return Err(Problem::of_file(message));
    }

    networks.values_mut().for_each(|network| network.settle(nodes));
    Ok(networks)
}

/// Adds the `other` end of a `macvlan` link to the network of the host interface that `lan` names.
fn add_to_lan(
    networks: &mut BTreeMap<Name, Network>,
    lab: &Name,
    nodes: &BTreeMap<String, Node>,
    lan: &Endpoint,
    other: Option<&Endpoint>,
    mtu: Option<u32>,
) -> Result<(), Problem> {
    let no = |reason: &str| Err(Problem::at(lan.place, format!("{MACVLAN}:{} {reason}", lan.interface)));
    let Some(other) = other.filter(|end| !end.is_lan(nodes)) else { return no("must be linked to a node") };

    let parent = Some(lan.end(lab)?.1.interface);
    let name = named(format!("{lab}-{MACVLAN}.{}", lan.interface), lan.place)?;
    let network =
        networks.entry(name).or_insert_with(|| Network { parent: parent.clone(), ..Network::new(false) });
    network.mtu = [network.mtu, mtu].into_iter().flatten().min();

    let (node, end) = other.end(lab)?;
    if lan.netem.is_some() {
        no("cannot be impaired; set netem on the node's end of the link")
    } else if network.parent != parent {
        no("needs a network name that a bridge already uses; rename that bridge")
    } else if network.ends.keys().any(|known| nodes[known].host != nodes[&node].host) {
        no("cannot be linked to nodes on different hosts")
    } else if network.ends.insert(node, end).is_some() {
        no("cannot have two links to the same node")
    } else {
        Ok(())
    }
}

/// Derives a stable MAC address for an interface. A recreated node keeps its address, so its neighbors can reach it immediately.
pub fn default_mac(interface: &str) -> MacAddr {
    let digest = Sha256::digest(interface);
    let mut mac = [0; 6];
    mac.copy_from_slice(&digest[..6]);
    // Make it a locally administered unicast address (IEEE 802 section 8.2).
    mac[0] = mac[0] & 0xfc | 0x02;
    MacAddr(mac)
}

fn named(name: String, place: Place) -> Result<Name, Problem> {
    let too_long = || {
        let message = format!(
            "'{name}' is not a valid network name (at most 63 letters, digits, '_', '.' and '-'); choose a shorter name for the \
             lab or the node"
        );
        Problem::at(place, message)
    };
    name.parse().map_err(|_| too_long())
}

/// Checks that a node exists and can have a link on the given interface.
fn check(nodes: &BTreeMap<String, Node>, name: &str, interface: &str, place: Place) -> Result<(), Problem> {
    let no = |reason: String| Err(Problem::at(place, reason));
    let Some(node) = nodes.get(name) else {
        return match name {
            "mgmt-net" => no(format!("links of type {name} are not supported; use veth")),
            _ => no(format!("there is no node '{name}', but a link refers to it")),
        };
    };

    match &node.network_mode {
        _ if node.kind == Kind::Host && node.host.is_some() => no(format!(
            "{name} is a remote host; links can only connect to the host where the lab is started"
        )),
        _ if node.kind == Kind::Host && name == HOST => Ok(()),
        _ if node.kind == Kind::Host => {
            no(format!("{name} is the local host; write its interface as {HOST}:{interface}"))
        }
        _ if node.kind == Kind::Vm && vm::device_number(interface).is_none() => no(format!(
            "{name} is a virtual machine, whose interfaces must be named eth0 to eth{}",
            vm::DEVICES_MAX - 1
        )),
        NetworkMode::Host => no(format!("{name} uses the host's network and cannot have links")),
        // Allow links on a node that shares the network namespace of a container outside the lab. Such a node is how the lab
        // connects to that container.
        NetworkMode::Container(other) if nodes.contains_key(other) || node.image.is_none() => {
            no(format!("{name} shares the network of {other}; connect the link to that container instead"))
        }
        NetworkMode::Management if node.kind.is_own() && interface == "eth0" => no(format!(
            "eth0 of {name} is reserved for the management network; use another interface, or set network-mode to none"
        )),
        _ => Ok(()),
    }
}

const KEYS: &[&str] = &["endpoints", "mtu", "type", "labels", "vars", "ipv4", "ipv6", "netem"];

/// The keys of links and endpoints that have no effect.
const IGNORED_KEYS: &[&str] = &["labels", "vars"];

/// Reads a link.
///
/// # Errors
/// When the link has the wrong number of endpoints, or its type is not supported.
pub fn link(yaml: Yaml, warnings: &mut Vec<Problem>) -> Result<Link, Problem> {
    let place = yaml.place;
    let mut mtu = None;
    let mut ends = Vec::new();
    let entries = yaml.into_map("a link")?;
    let mut impairments = None;
    let mut addresses = Vec::new();

    let mut kind = "veth".to_owned();
    if let Some(Entry { value: Yaml { place, value: Value::Text(text) }, .. }) =
        entries.iter().find(|entry| entry.key == "type")
    {
        kind = text.to_lowercase();
        if !matches!(kind.as_str(), "veth" | "dummy" | HOST | MACVLAN) {
            return Err(Problem::at(
                *place,
                format!("links of type {text} are not supported; use veth, dummy, host or macvlan"),
            ));
        }
    }

    for Entry { place, key, value } in entries {
        match key.as_str() {
            "endpoints" => {
                let endpoints = value.into_list("endpoints of a link")?.into_iter();
                ends = endpoints.map(|end| endpoint(end, warnings)).collect::<Result<Vec<_>, _>>()?;
            }
            "endpoint" if kind != "veth" => ends.insert(0, endpoint(value, warnings)?),
            "mode" if kind == MACVLAN => {
                if value.into_text("the mode of a link")? != "bridge" {
                    return Err(Problem::at(place, "macvlan links support only the mode bridge"));
                }
            }
            "host-interface" if kind == HOST || kind == MACVLAN => {
                let value = Value::Text(format!("{kind}:{}", value.into_text("host-interface of a link")?));
                ends.push(endpoint(Yaml { place, value }, warnings)?);
            }
            "netem" => impairments = Some(value),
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
            "ipv4" | "ipv6" => addresses.push((key, value)),
            _ => warnings.push(unknown(place, &key, "a link", KEYS.iter().copied(), IGNORED_KEYS)),
        }
    }

    let (count, wanted) = if kind == "dummy" { (1, "one endpoint") } else { (2, "two endpoints") };
    if ends.len() != count {
        return Err(Problem::at(place, format!("a link must have {wanted}, not {}", ends.len())));
    }

    if let Some(yaml) = impairments {
        for (end, netem) in ends.iter_mut().zip(netem::of_link(yaml, count, warnings)?) {
            end.netem = end.netem.take().or(netem);
        }
    }

    addresses.into_iter().for_each(|(key, yaml)| read_for_ends(&key, yaml, &mut ends));
    Ok(Link { place, mtu, ends })
}

const ENDPOINT_KEYS: &[&str] = &["node", "interface", "mac", "labels", "vars", "ipv4", "ipv6", "netem"];

/// Reads one endpoint of a link, written as `NODE:INTERFACE` or as a map.
fn endpoint(yaml: Yaml, warnings: &mut Vec<Problem>) -> Result<Endpoint, Problem> {
    let place = yaml.place;
    let mut node = String::new();
    let mut interface = String::new();
    let mut mac = None;
    let mut netem = None;
    let mut addresses = Given::default();

    if let Value::Text(text) = &yaml.value {
        let parts = text.split_once(':').unwrap_or((text, ""));
        (node, interface) = (parts.0.into(), parts.1.into());
    } else {
        for Entry { place, key, value } in yaml.into_map("a link endpoint")? {
            match key.as_str() {
                "node" => node = value.into_text("the node of a link")?,
                "interface" => interface = value.into_text("the interface of a link")?,
                "mac" => {
                    let at = value.place;
                    let text = value.into_text("the MAC address of a link")?;
                    let bad = |_| Problem::at(at, format!("'{text}' is not a MAC address"));
                    mac = Some(text.parse::<MacAddr>().map_err(bad)?);
                }
                "netem" => netem = netem::read(value, warnings)?,
                "labels" | "vars" => {}
                "ipv4" | "ipv6" => addresses.read(&key, value),
                _ => warnings.push(unknown(
                    place,
                    &key,
                    "a link endpoint",
                    ENDPOINT_KEYS.iter().copied(),
                    IGNORED_KEYS,
                )),
            }
        }
    }

    if node.is_empty() || interface.is_empty() {
        return Err(Problem::at(place, "a link endpoint must be written as NODE:INTERFACE, such as r1:eth1"));
    }
    Ok(Endpoint { place, node, interface, mac, netem, addresses })
}
