//! Reads a topology file into a description of the lab.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use vswitch_proto::address::Prefix;
use vswitch_proto::id::{InterfaceName, Name};

use crate::addresses::{self, Addressing};
use crate::hosts::Copies;
use crate::levels::{Level, Text, hyphenated, unknown};
use crate::limits::{NAME_BYTES_MAX, NODES_MAX, SETTINGS_BYTES_MAX, SETTINGS_WORDS_MAX};
use crate::links::{End, Endpoint, Link, Network, link, networks};
use crate::management_driver::Driver;
use crate::node::{HOST, Kind, NetworkMode, Node, Places, address, boolean};
use crate::own_network::Sharing;
use crate::run_args::{IPV4, IPV6, SHARED_NETWORK};
use crate::yaml::{Entry, Yaml, parse};
use crate::{Place, Problem, bridges, startup, variables, vm};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lab {
    pub name: Name,
    pub management: Management,
    pub nodes: BTreeMap<String, Node>,
    /// The networks that implement the lab's links and bridges.
    pub networks: BTreeMap<Name, Network>,
    /// The links in the order of the file, each with its endpoints. Only the host that has read the file knows them.
    #[serde(skip)]
    pub links: Vec<Vec<Endpoint>>,
    /// Location of the bind-mounted files copied to this host. Set only if the lab was started from another host.
    pub copies: Option<Copies>,
    #[serde(default)]
    pub addressing: Addressing,
}

/// Settings of the management network, which nodes are connected to on eth0. Several labs can share it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Management {
    pub network: Name,
    pub ipv4: Option<Ipv4Net>,
    pub ipv6: Option<Ipv6Net>,
    /// Whether the file specifies no subnets, in which case containerlab's default subnets apply.
    #[serde(rename = "is_usual")]
    pub has_default_subnets: bool,
    pub has_ipv6: bool,
    pub mtu: Option<u32>,
    /// The gateway addresses of the subnets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<IpAddr>,
    /// The parts of the subnets from which addresses are assigned automatically.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranges: Vec<IpNet>,
    /// Name of the Linux bridge that Docker creates for the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bridge: Option<InterfaceName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub driver: Option<Driver>,
    /// Only the host that has read the file knows this.
    #[serde(skip)]
    pub sharing: Sharing,
}

impl Lab {
    /// Returns a digest of a node's settings and links. Running nodes carry it as a label, so the way it is computed must not
    /// change.
    pub fn digest(&self, node: &Node) -> String {
        let links = self.links_of(&node.name).into_iter();
        let links: BTreeMap<&Name, End> = links.map(|(name, end)| (name, end.unimpaired())).collect();
        let node = Node { extras: Default::default(), startup: Default::default(), ..node.clone() };
        let all = (node, links, &self.management);
        let json = serde_json::to_vec(&all).expect("a node is plain data");
        digest(&json)
    }

    /// Returns a digest of each of a node's settings, as a list of `KEY:DIGEST`. A node must be recreated if one of them changes.
    /// Empty settings are left out, so that support for a new key does not change the result.
    pub fn setting_digests(&self, node: &Node) -> String {
        let Ok(serde_json::Value::Object(mut settings)) = serde_json::to_value(node) else {
            unreachable!("a node is a struct")
        };
        settings.remove("startup");
        if let Some(serde_json::Value::Object(extras)) = settings.remove("extras") {
            settings.extend(extras);
        }
        settings.insert("mgmt".into(), serde_json::json!(self.management));

        let entry = |(field, value): (&String, &serde_json::Value)| {
            let key = KEYS_OF_FIELDS
                .iter()
                .find(|(known, _)| known == field)
                .map_or(field.as_str(), |(_, key)| key);
            let json = value.to_string();
            let is_empty = matches!(json.as_str(), "null" | "\"\"" | "[]" | "{}");
            (!is_empty).then(|| setting_digest(key, &json))
        };
        settings.iter().filter_map(entry).collect::<Vec<_>>().join(",")
    }
}

/// Returns one entry of [`Lab::setting_digests`].
pub(crate) fn setting_digest(key: &str, json: &str) -> String {
    format!("{}:{:.8}", key.replace('_', "-"), digest(json.as_bytes()))
}

/// The fields of a [`Node`] whose keys in a topology file have other names.
const KEYS_OF_FIELDS: [(&str, &str); 10] = [
    ("vm", "virtual hardware or startup-config"),
    ("flags", "container options"),
    ("container", "prefix"),
    ("pull", "image-pull-policy"),
    ("is_privileged", "privileged"),
    ("has_host_privileges", "host privileges"),
    ("capabilities", "cap-add"),
    ("restart", "restart-policy"),
    ("ipv4", "mgmt-ipv4"),
    ("ipv6", "mgmt-ipv6"),
];

/// Returns the first 64 bits of a SHA-256 hash in hexadecimal, for detecting changes.
pub fn digest(bytes: &[u8]) -> String {
    hex::encode(&Sha256::digest(bytes)[..8])
}

/// The external values that a topology file can refer to.
pub struct Environment<'a> {
    /// Looks up an environment variable.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
    /// Absolute path of the topology file's directory.
    pub directory: &'a str,
    /// The user's home directory. May be empty.
    pub home: &'a str,
    /// This host's name in the cluster. May be empty.
    pub host: &'a str,
    /// A name for the lab that takes the place of the one in the file.
    pub name: Option<&'a Name>,
}

/// Parses a topology file. Also returns warnings about settings that are ignored.
///
/// # Errors
/// When the file is invalid, or describes a lab that vswitch does not support.
pub fn read(text: &str, environment: &Environment<'_>) -> Result<(Lab, Vec<Problem>), Problem> {
    let expanded = variables::expand(text, environment.variable)?;
    let mut warnings: Vec<Problem> = Vec::new();
    for name in expanded.unset {
        let message = format!("the variable {name} is not set, so ${{{name}}} is not expanded");
        warnings.push(Problem::of_file(message));
    }

    let mut file = File::read(parse(&expanded.text)?, &mut warnings)?;
    let Text { place, text: name } = &file.name;
    let is_renamed = environment.name.is_some_and(|given| given.as_str() != name);
    if is_renamed && file.management.sharing == Sharing::IfNamesDiffer {
        file.management.sharing = Sharing::Avoided;
    }

    let bad = |_| Problem::at(*place, "a lab name may only contain letters, digits, '_', '.' and '-'");
    let name: Name = environment.name.cloned().map_or_else(|| name.parse().map_err(bad), Ok)?;

    let long_name = format!("clab-{name}");
    let before = match file.prefix.as_deref() {
        None => format!("{long_name}-"),
        Some("") => String::new(),
        Some("__lab-name") => format!("{name}-"),
        Some(prefix) => format!("{prefix}-{name}-"),
    };
    let Environment { directory, home, host, .. } = *environment;
    let places = Places { before: &before, long_name: &long_name, directory, home, host };

    let mut nodes = file.topology.nodes(&places)?;
    for (used, _) in nodes.values().filter_map(|node| node.extras.vm.as_ref()?.startup_config.as_ref()) {
        warnings.retain(|warning| warning.place != Some(*used));
    }

    warnings.extend(nodes.values().filter_map(ignored_capabilities));

    let links = file.topology.links.into_iter().map(|yaml| link(yaml, &mut warnings));
    let mut links = links.collect::<Result<Vec<Link>, Problem>>()?;
    if !nodes.contains_key(HOST) && links.iter().any(Link::has_host) {
        nodes.insert(HOST.into(), Node::host(&places)?);
    }
    bridges::replace(&mut nodes, &mut links, &places)?;

    let endpoints = links.iter().map(|link| link.ends.clone()).collect();
    let networks = networks(&name, &nodes, links)?;
    let mut lab = Lab {
        name,
        management: file.management,
        nodes,
        networks,
        links: endpoints,
        copies: None,
        addressing: Addressing::default(),
    };
    lab.apply_driver()?;
    addresses::assign(&mut lab, file.has_routes, &mut warnings)?;
    match file.is_encrypted {
        Some(true) => lab.encrypt(),
        Some(false) => lab.decline_encryption(),
        None => {}
    }
    Ok((lab, warnings))
}

/// Returns a warning if a node without an image has `cap-add`, but does not say whether it is privileged.
fn ignored_capabilities(node: &Node) -> Option<Problem> {
    let is_builtin = node.kind == Kind::Linux && node.image.is_none();
    let is_unspecified = node.is_privileged && !node.extras.has_host_privileges;
    if !is_builtin || !is_unspecified || node.capabilities.is_empty() {
        return None;
    }

    let message = format!("cap-add of node {} has no effect without 'privileged: false'", node.name);
    Some(Problem::at(node.place, message))
}

struct File {
    name: Text,
    prefix: Option<String>,
    is_encrypted: Option<bool>,
    has_routes: bool,
    management: Management,
    topology: Topology,
}

const KEYS: &[&str] = &["name", "prefix", "encrypted", "routes", "mgmt", "topology", "settings", "debug"];
const IGNORED_KEYS: &[&str] = &["settings", "debug"];

impl File {
    fn read(yaml: Yaml, warnings: &mut Vec<Problem>) -> Result<File, Problem> {
        let mut name = None;
        let mut prefix = None;
        let mut is_encrypted = None;
        let mut has_routes = false;
        let mut topology = None;
        let mut management = Management::read(Vec::new(), warnings)?;

        for Entry { place, key, value } in yaml.into_map("the file")? {
            match key.as_str() {
                "name" => name = Some(Text { place: value.place, text: value.into_text("the lab's name")? }),
                "prefix" => prefix = Some(value.into_text("prefix")?),
                "encrypted" => {
                    let text = Text { place: value.place, text: value.into_text(&key)? };
                    is_encrypted = Some(boolean(&key, &text)?);
                }
                "routes" => has_routes = addresses::is_automatic(value, warnings)?,
                "mgmt" => management = Management::read(value.into_map("mgmt")?, warnings)?,
                "topology" => topology = Some(Topology::read(value, warnings)?),
                key if IGNORED_KEYS.contains(&key) => {
                    warnings.push(Problem::at(place, format!("{key} has no effect in vswitch")));
                }
                _ => warnings.push(unknown(place, &key, "the file", KEYS.iter().copied(), IGNORED_KEYS)),
            }
        }

        let missing = |key: &str| Problem::of_file(format!("the file has no '{key}' key, which is required"));
        let name = name.ok_or_else(|| missing("name"))?;
        Ok(File {
            name,
            prefix,
            is_encrypted,
            has_routes,
            management,
            topology: topology.ok_or_else(|| missing("topology"))?,
        })
    }
}

const MANAGEMENT_KEYS: &[&str] = &[
    "network",
    "ipv4-subnet",
    "ipv6-subnet",
    "mtu",
    "bridge",
    "ipv4-gw",
    "ipv6-gw",
    "ipv4-range",
    "ipv6-range",
    "driver",
];
const MANAGEMENT_ELSEWHERE: &[&str] = &["external-access", "driver-opts"];

impl Management {
    fn read(entries: Vec<Entry>, warnings: &mut Vec<Problem>) -> Result<Management, Problem> {
        let mut texts = BTreeMap::new();
        let mut driver = None;
        for Entry { place, key, value } in entries {
            let key = hyphenated(key, MANAGEMENT_KEYS.iter().copied());
            if key == "driver" {
                driver = Driver::read(place, value, warnings);
            } else if MANAGEMENT_KEYS.contains(&key.as_str()) {
                let text = Text { place: value.place, text: value.into_text(&format!("{key} of mgmt"))? };
                texts.extend(Some((key, text)).filter(|(_, text)| !text.text.is_empty()));
            } else if MANAGEMENT_ELSEWHERE.contains(&key.as_str()) {
                warnings.push(Problem::at(place, format!("{key} of mgmt has no effect in vswitch")));
            } else {
                warnings.push(unknown(place, &key, "mgmt", MANAGEMENT_KEYS.iter().copied(), &[]));
            }
        }

        let has_default_subnets = !texts.contains_key("ipv4-subnet") && !texts.contains_key("ipv6-subnet");
        // With 'auto', vswitchd or the container engine chooses the subnet.
        let given = |key: &str| texts.get(key).filter(|text| text.text != "auto");
        let network = address(given("network"), "network name")?;
        // `Prefix` explains why leading zeros are refused.
        address::<Prefix>(given("ipv4-subnet"), "IPv4 subnet, such as 172.20.20.0/24")?;

        let mut gateways = Vec::new();
        let mut ranges = Vec::new();
        for (family, default) in [("ipv4", IPV4), ("ipv6", IPV6)] {
            let subnet = given(&format!("{family}-subnet")).map(|subnet| subnet.text.as_str());
            let subnet =
                subnet.or(has_default_subnets.then_some(default)).and_then(|text| text.parse::<IpNet>().ok());

            let gateway = given(&format!("{family}-gw"));
            let range = given(&format!("{family}-range"));
            let check = |Text { place, text }: &Text, inner: IpNet| match subnet {
                Some(subnet) if subnet.contains(&inner) => Ok(inner),
                _ => Err(Problem::at(*place, format!("{text} is not in the {family}-subnet of mgmt"))),
            };
            if let Some((text, ip)) = gateway.zip(address::<IpAddr>(gateway, "gateway address")?) {
                gateways.push(check(text, ip.into())?.addr());
            }
            if let Some((text, range)) = range.zip(address(range, "range, such as 172.20.20.128/25")?) {
                ranges.push(check(text, range)?);
            }
        }

        Ok(Management {
            gateways,
            ranges,
            driver,
            sharing: if network.is_some() { Sharing::Named } else { Sharing::IfNamesDiffer },
            bridge: address(given("bridge"), "interface name")?,
            network: network.unwrap_or_else(|| SHARED_NETWORK.parse().expect("it is a name")),
            ipv4: address(given("ipv4-subnet"), "IPv4 subnet, such as 172.20.20.0/24")?,
            ipv6: address(given("ipv6-subnet"), "IPv6 subnet, such as 3fff:172:20:20::/64")?,
            has_default_subnets,
            has_ipv6: has_default_subnets || texts.contains_key("ipv6-subnet"),
            mtu: address(given("mtu"), "MTU")?,
        })
    }
}

struct Topology {
    defaults: Level,
    kinds: BTreeMap<String, Level>,
    groups: BTreeMap<String, Level>,
    nodes: BTreeMap<String, (Place, Level)>,
    links: Vec<Yaml>,
}

const TOPOLOGY_KEYS: &[&str] = &["defaults", "kinds", "groups", "nodes", "links"];

impl Topology {
    fn read(yaml: Yaml, warnings: &mut Vec<Problem>) -> Result<Topology, Problem> {
        let mut kinds = BTreeMap::new();
        let mut groups = BTreeMap::new();
        let mut nodes = BTreeMap::new();
        let mut defaults = Level::default();
        let mut links = Vec::new();

        for Entry { place, key, value } in yaml.into_map("topology")? {
            match key.as_str() {
                "defaults" => defaults = Level::read(value, "defaults", warnings)?,
                "kinds" => kinds = levels(value, "kind", warnings)?,
                "groups" => groups = levels(value, "group", warnings)?,
                "nodes" => nodes = levels(value, "node", warnings)?,
                "links" => links = value.into_list("links")?,
                _ => warnings.push(unknown(place, &key, "topology", TOPOLOGY_KEYS.iter().copied(), &[])),
            }
        }

        if nodes.is_empty() || nodes.len() > NODES_MAX {
            let message = format!("the lab has {} nodes; it must have 1 to {NODES_MAX}", nodes.len());
            return Err(Problem::of_file(message));
        }

        let settings = |levels: BTreeMap<String, (Place, Level)>| {
            levels.into_iter().map(|(name, (_, level))| (name, level)).collect()
        };
        Ok(Topology { defaults, kinds: settings(kinds), groups: settings(groups), nodes, links })
    }

    /// Builds the nodes, merging each node's settings with those that it inherits.
    fn nodes(&self, places: &Places<'_>) -> Result<BTreeMap<String, Node>, Problem> {
        let none = Level::default();
        let mut nodes = BTreeMap::new();
        let mut size = SettingsSize::default();
        for (name, (place, own)) in &self.nodes {
            let first = |texts: &[&str]| {
                texts.iter().find(|text| !text.is_empty()).map_or("", |text| text).to_owned()
            };
            let kind_in = |group: &str| self.groups.get(group).map_or("", |group| group.str("kind"));
            let kind =
                first(&[own.str("kind"), kind_in(own.str("group")), self.defaults.str("kind"), "linux"]);

            let in_other_case = || {
                self.kinds.iter().find(|(name, _)| name.eq_ignore_ascii_case(&kind)).map(|(_, level)| level)
            };
            let of_kind = self.kinds.get(&kind).or_else(in_other_case).unwrap_or(&none);
            let group = first(&[own.str("group"), of_kind.str("group"), self.defaults.str("group")]);
            let of_group = self.groups.get(&group).unwrap_or(&none);
            size.add([&self.defaults, of_kind, of_group, own], *place)?;

            let mut defaults = self.defaults.clone();
            let mut specific = of_kind.clone().under(of_group).under(own);
            let is_vm = kind.eq_ignore_ascii_case(Kind::Vm.as_str());
            let foreign: &[&str] =
                if is_vm { &vm::CONTAINER_KEYS } else { &["disk", "disk-size", "nic", "kvm"] };
            if let Some(key) = foreign.iter().find(|key| specific.remove(key)) {
                return Err(Problem::at(
                    *place,
                    format!("node {name} is of kind {kind}, which has no key '{key}'"),
                ));
            }
            if is_vm {
                // These defaults are meant for the lab's containers.
                foreign.iter().chain(&["cmd"]).for_each(|key| _ = defaults.remove(key));
            }

            let settings = defaults.under(&specific);
            nodes.insert(name.clone(), Node::new(name, *place, &settings, places)?);
        }

        for node in nodes.values() {
            if node.kind == Kind::Vm
                && matches!(node.network_mode, NetworkMode::Host | NetworkMode::Container(_))
            {
                return Err(Problem::at(
                    node.place,
                    format!("{} is a virtual machine and cannot share a network", node.name),
                ));
            }

            if let NetworkMode::Container(other) = &node.network_mode
                && let Some(other) = nodes.get(other)
                && (other.kind != Kind::Linux || matches!(other.network_mode, NetworkMode::Container(_)))
            {
                let message = format!(
                    "{} cannot share the network of {}, which has no network of its own",
                    node.name, other.name
                );
                return Err(Problem::at(node.place, message));
            }

            if let NetworkMode::Container(other) = &node.network_mode
                && nodes.get(other).is_some_and(|other| other.host != node.host)
            {
                let message =
                    format!("{} cannot share the network of {other}, which is on another host", node.name);
                return Err(Problem::at(node.place, message));
            }
        }

        startup::schedule(&mut nodes)?;
        Ok(nodes)
    }
}

/// Total size of all nodes' settings. It can far exceed the file size, because every node gets a copy of the settings that it
/// inherits.
#[derive(Default)]
struct SettingsSize {
    words: usize,
    bytes: usize,
}

impl SettingsSize {
    /// Adds the size of one node's own and inherited settings to the total, and checks the limits. Errors are reported at
    /// `place`.
    fn add(&mut self, levels: [&Level; 4], place: Place) -> Result<(), Problem> {
        for string in levels.into_iter().flat_map(Level::strings) {
            self.words += string.split_ascii_whitespace().count().max(1);
            self.bytes += string.len();
        }
        let counts = [(self.words, SETTINGS_WORDS_MAX, "words"), (self.bytes, SETTINGS_BYTES_MAX, "bytes")];
        let Some((_, limit, unit)) = counts.into_iter().find(|(count, limit, _)| count > limit) else {
            return Ok(());
        };
        let message = format!(
            "the settings of all nodes have more than {limit} {unit} in total (inherited settings count once per node): move \
             large settings into a file and mount it with 'binds'"
        );
        Err(Problem::at(place, message))
    }
}

/// Reads the `nodes`, `kinds` or `groups` section, and returns the settings by name.
fn levels(
    yaml: Yaml,
    what: &str,
    warnings: &mut Vec<Problem>,
) -> Result<BTreeMap<String, (Place, Level)>, Problem> {
    let mut levels = BTreeMap::new();
    for Entry { place, key, value } in yaml.into_map(&format!("{what}s"))? {
        // Limit the length, because every warning about these settings repeats the name.
        if key.len() > NAME_BYTES_MAX {
            return Err(Problem::at(
                place,
                format!("the name of a {what} has more than {NAME_BYTES_MAX} bytes"),
            ));
        }
        let level = Level::read(value, &format!("{what} {key}"), warnings)?;
        levels.insert(key, (place, level));
    }
    Ok(levels)
}
