//! The containers and networks of the scenario, and the state that its commands have asked for.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// The containers. Those in [`NODES`] belong to the lab, and `q` and `r` are on the second host.
pub const ALL: [&str; 6] = ["a", "b", "c", "p", "q", "r"];
pub const NODES: [&str; 3] = ["a", "b", "c"];
pub const WIRE_ENDS: [&str; 2] = ["a", "b"];

/// The lab's management network, which has all containers of the first host.
pub const FRONT: &str = "front";
/// An overlay network with all containers. It is not in the topology file, so a recreated node must be connected again.
pub const BACK: &str = "back";
/// The lab's bridge, which has the nodes.
pub const BRIDGE: &str = "x-sw";
/// The lab's link, which has a delay in the topology file.
pub const WIRE: &str = "x-a.eth2";

pub fn is_node(name: &str) -> bool {
    NODES.contains(&name)
}

pub fn host_of(name: &str) -> usize {
    usize::from(["q", "r"].contains(&name))
}

pub fn container(name: &str) -> String {
    if is_node(name) { format!("clab-x-{name}") } else { name.into() }
}

pub fn networks_of(name: &str) -> impl Iterator<Item = &'static str> + use<> {
    let networks = [
        (FRONT, host_of(name) == 0),
        (BACK, true),
        (BRIDGE, is_node(name)),
        (WIRE, WIRE_ENDS.contains(&name)),
    ];
    networks.into_iter().filter(|(_, is_member)| *is_member).map(|(network, _)| network)
}

/// Returns a node's address on the bridge or the wire.
pub fn link_address(node: &str, network: &str) -> Ipv4Addr {
    let host = node.as_bytes()[0];
    if network == BRIDGE { [192, 0, 2, host].into() } else { [198, 51, 100, host].into() }
}

/// One direction between two containers in one network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Path {
    pub from: &'static str,
    pub to: &'static str,
    pub network: &'static str,
}

impl Path {
    pub fn all() -> impl Iterator<Item = Path> {
        let pairs = ALL.into_iter().flat_map(|from| ALL.map(|to| (from, to))).filter(|(from, to)| from != to);
        pairs.flat_map(|(from, to)| Path::between(from, to))
    }

    pub fn between(from: &'static str, to: &'static str) -> Vec<Path> {
        let shared = networks_of(from).filter(|network| networks_of(to).any(|other| other == *network));
        shared.map(|network| Path { from, to, network }).collect()
    }
}

/// The user's impairment of one end of the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Own {
    Cut,
    /// A delay in milliseconds.
    Delay(u64),
}

#[derive(Debug, Default)]
pub struct Model {
    pub partitions: BTreeSet<Path>,
    /// The rules with a schedule, and whether each loses every packet. A partition can lie on top of one.
    pub schedules: BTreeMap<Path, bool>,
    pub own: BTreeMap<&'static str, Own>,
    /// The links that are down, by container and network.
    pub down: BTreeSet<(&'static str, &'static str)>,
    pub stopped: BTreeSet<&'static str>,
    /// How often each node's settings were edited.
    pub edits: BTreeMap<&'static str, u32>,
    pub netem_edits: u64,
    /// The number of the user's settings that the next `lab up` replaces with the file's.
    pub losses: usize,
}

impl Model {
    pub fn is_open(&self, path: Path) -> bool {
        let is_link_cut = path.network == WIRE && self.own.get(path.from) == Some(&Own::Cut);
        !self.partitions.contains(&path)
            && !self.schedules.get(&path).copied().unwrap_or(is_link_cut)
            && !self.down.contains(&(path.from, path.network))
            && !self.down.contains(&(path.to, path.network))
    }

    fn file_delay_ms(&self) -> u64 {
        10 + self.netem_edits
    }

    /// Returns the delay of an open path over the wire.
    pub fn delay_ms(&self, path: Path) -> u64 {
        match self.own.get(path.from) {
            _ if self.schedules.contains_key(&path) => 0,
            Some(Own::Delay(delay_ms)) => *delay_ms,
            Some(Own::Cut) | None => self.file_delay_ms(),
        }
    }

    /// Removes the partitions among one sender's paths, or if there are none, the schedules.
    pub fn heal(&mut self, paths: &[Path]) {
        if paths.iter().any(|path| self.partitions.contains(path)) {
            self.partitions.retain(|path| !paths.contains(path));
        } else {
            self.schedules.retain(|path, _| !paths.contains(path));
        }
    }

    pub fn forget_rules(&mut self, name: &str, network: &str) {
        self.partitions.retain(|path| (path.from, path.network) != (name, network));
        self.schedules.retain(|path, _| (path.from, path.network) != (name, network));
    }

    pub fn rows(&self) -> Vec<String> {
        let rule = |path: &Path, kind| {
            format!("{}:{} to {} {kind}", container(path.from), path.network, container(path.to))
        };
        let mut rows: Vec<String> = self.partitions.iter().map(|path| rule(path, "cut")).collect();
        rows.extend(self.schedules.keys().map(|path| rule(path, "schedule")));
        rows.extend(self.down.iter().map(|(name, network)| format!("{}:{network} down", container(name))));

        for node in WIRE_ENDS {
            let setting = match self.own.get(node) {
                Some(Own::Cut) => "user cut".into(),
                Some(Own::Delay(delay_ms)) => format!("user {delay_ms}ms"),
                None => format!("file {}ms", self.file_delay_ms()),
            };
            rows.push(format!("{}:{WIRE} {setting}", container(node)));
        }
        rows.sort();
        rows
    }

    pub fn topology(&self) -> String {
        let mac = |node: &str| format!("02:00:00:00:00:0{node}");
        let nodes = NODES.map(|node| {
            let mut commands = vec![format!("ip addr add {}/24 dev eth1", link_address(node, BRIDGE))];
            if let Some(index) = WIRE_ENDS.iter().position(|end| *end == node) {
                // Cutting one end of the wire also drops its ARP replies, which must not affect the other direction here.
                let other = WIRE_ENDS[1 - index];
                commands.push(format!(
                    "ip neigh replace {} lladdr {} dev eth2",
                    link_address(other, WIRE),
                    mac(other)
                ));
            }
            format!(
                "{node}: {{env: {{EDITS: '{}'}}, exec: {commands:?}}}",
                self.edits.get(node).unwrap_or(&0)
            )
        });

        let links = NODES.map(|node| format!("{{endpoints: ['{node}:eth1', 'sw:{node}']}}"));
        let ends = WIRE_ENDS.map(|node| {
            format!(
                "{{node: {node}, interface: eth2, mac: '{}', ipv4: {}/24}}",
                mac(node),
                link_address(node, WIRE)
            )
        });
        let wire =
            format!("{{endpoints: [{}], netem: {{delay: {}ms}}}}", ends.join(", "), self.file_delay_ms());
        format!(
            "name: x\nmgmt: {{network: {FRONT}}}\ntopology: {{nodes: {{sw: {{kind: bridge}}, {}}}, links: [{}, {wire}]}}\n",
            nodes.join(", "),
            links.join(", ")
        )
    }
}
