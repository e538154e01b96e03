//! Multi-host labs: the hosts that nodes run on, each host's part of the lab, and the files that are copied to it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use vswitch_proto::command::Impairment;
use vswitch_proto::id::Name;
use vswitch_proto::wire::encapsulation::Encapsulation;

use crate::links::{End, MTU_MIN, Network};
use crate::node::Node;
use crate::plan::Hosts;
use crate::topology::Lab;

/// Maximum length of a host name (RFC 1035 section 2.3.4), including any `USER@` prefix.
const HOST_BYTES_MAX: usize = 255;

/// Bytes that the default MTU of a link between hosts reserves for two VLAN tags.
const VLAN_TAGS_BYTES: u32 = 8;

/// An ssh destination: `NAME`, `USER@NAME` or an IP address. It is passed to ssh as an argument, so it never starts with a dash.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostName(String);

impl HostName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for HostName {
    type Err = String;

    fn from_str(text: &str) -> Result<HostName, String> {
        let has_default_subnets = |c: char| c.is_ascii_alphanumeric() || "._-@:".contains(c);
        // Also check the part after `USER@`, because ssh may pass it on as a separate argument.
        let mut parts = [text, text.rsplit('@').next().unwrap_or_default()].into_iter();
        let begins = parts.all(|part| part.starts_with(|c: char| c.is_ascii_alphanumeric() || c == ':'));
        if begins && text.chars().all(has_default_subnets) && text.len() <= HOST_BYTES_MAX {
            Ok(HostName(text.into()))
        } else {
            Err(format!(
                "'{text}' is not a valid ssh destination, such as host2, root@host2 or an IP address"
            ))
        }
    }
}

impl TryFrom<String> for HostName {
    type Error = String;

    fn try_from(text: String) -> Result<HostName, String> {
        text.parse()
    }
}

impl From<HostName> for String {
    fn from(name: HostName) -> String {
        name.0
    }
}

impl Display for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Location of the bind-mounted files that were copied to this host from the host where `lab up` runs (the first host).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copies {
    /// Directory of the topology file on the first host.
    pub from: String,
    /// Local directory that holds the copies, under their original absolute paths.
    pub to: String,
}

impl Copies {
    /// Returns the path of this host's copy of a bind-mounted file or directory. `source` is its path on the host where `lab up`
    /// runs. Returns `None` if `source` is not one of the paths that are copied between hosts.
    pub fn place(&self, source: &str) -> Option<String> {
        is_in_directory(&self.from, source).then(|| format!("{}{}", self.to, normalize(source)))
    }
}

/// Whether a bind mount source was given as a relative path or is inside the topology file's directory.
fn is_in_directory(directory: &str, source: &str) -> bool {
    source.strip_prefix(directory).is_some_and(|rest| rest.starts_with('/'))
}

/// Normalizes an absolute path by resolving `.` and `..`.
pub fn normalize(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.iter().map(|part| format!("/{part}")).collect()
}

/// Returns the largest MTU that all hosts of a network can tunnel without encryption, if any of them has reported one.
fn least_tunnel_mtu(
    network: &Network,
    nodes: &BTreeMap<String, Node>,
    tunnel_mtus: &Hosts<u32>,
) -> Option<u32> {
    let nodes = network.ends.keys().filter_map(|node| nodes.get(node));
    nodes.filter_map(|node| tunnel_mtus.get(&node.host)).min().copied()
}

impl Lab {
    /// Returns the hosts that the lab's nodes run on, excluding the local host.
    pub fn hosts(&self) -> BTreeSet<HostName> {
        self.nodes.values().filter_map(|node| node.host.clone()).collect()
    }

    /// Returns the part of the lab that runs on `host`: its nodes and their networks. `None` is the local host.
    #[must_use]
    pub fn part(&self, host: Option<&HostName>) -> Lab {
        let nodes = self.nodes.iter().filter(|(_, node)| node.host.as_ref() == host);
        let networks =
            self.networks.iter().filter(|(_, network)| network.is_overlay || network.host.as_ref() == host);

        let own = |(name, network): (&Name, &Network)| {
            let mut network = network.clone();
            // The host's version may not know the settings of another host's impairment.
            let is_elsewhere =
                |node: &String| self.nodes.get(node).is_some_and(|node| node.host.as_ref() != host);
            network
                .ends
                .iter_mut()
                .filter(|(node, _)| is_elsewhere(node))
                .for_each(|(_, end)| *end = end.unimpaired());
            (name.clone(), network)
        };

        Lab {
            name: self.name.clone(),
            management: self.management.clone(),
            nodes: nodes.map(|(name, node)| (name.clone(), node.clone())).collect(),
            networks: networks.map(own).collect(),
            links: Vec::new(),
            copies: self.copies.clone(),
            addressing: self.addressing.clone(),
        }
    }

    /// Encrypts all links and bridges that span hosts.
    pub fn encrypt(&mut self) {
        self.networks.values_mut().for_each(|network| network.is_encrypted = network.is_overlay);
    }

    /// Keeps the links and bridges that span hosts unencrypted, even if a host has a public address.
    pub(crate) fn decline_encryption(&mut self) {
        self.networks.values_mut().for_each(|network| network.declines_encryption = network.is_overlay);
    }

    /// Returns whether the encryption of a link or bridge that spans hosts is still to be decided.
    pub fn leaves_encryption_open(&self) -> bool {
        self.networks.values().any(Network::leaves_encryption_open)
    }

    /// Encrypts the links and bridges whose encryption is still to be decided, except those that already run unencrypted and need no
    /// change. `running` has the [summaries](Network::summary) of the existing networks, and `tunnel_mtus` is as for
    /// [`Lab::fit_mtus`]. Returns whether a link that does not run yet was encrypted.
    ///
    /// # Errors
    /// When the MTU of a link leaves no room for the encryption.
    pub fn encrypt_new_links(
        &mut self,
        running: &BTreeMap<Name, String>,
        tunnel_mtus: &Hosts<u32>,
    ) -> Result<bool, String> {
        let mut unencrypted = self.clone();
        unencrypted.fit_mtus(tunnel_mtus);

        let mut has_new_link = false;
        for (name, network) in
            self.networks.iter_mut().filter(|(_, network)| network.leaves_encryption_open())
        {
            if running.get(name) == Some(&unencrypted.networks[name].summary()) {
                continue;
            }

            network.is_encrypted = true;
            has_new_link |= !running.contains_key(name);

            let least = least_tunnel_mtu(network, &self.nodes, tunnel_mtus);
            let limit = least.map(|least| least.saturating_sub(Encapsulation::Encrypted.added_bytes()));
            if let Some((mtu, limit)) = network.mtu.zip(limit)
                && mtu > limit
            {
                return Err(format!(
                    "link {name} would be encrypted, which leaves an MTU of {limit}, not {mtu}: lower the link's 'mtu', or set \
                     'encrypted' to true or false at the top level of the file"
                ));
            }
        }
        Ok(has_new_link)
    }

    /// Adjusts the MTUs of the links between hosts. `tunnel_mtus` holds the largest MTU that each host can tunnel without
    /// encryption. If the topology file sets no MTU for a link, the link gets one that all of its hosts support. Returns a warning
    /// for links whose configured MTU is too large.
    pub fn fit_mtus(&mut self, tunnel_mtus: &Hosts<u32>) -> Vec<String> {
        let mut too_large: BTreeMap<(u32, u32), Vec<&str>> = BTreeMap::new();
        for (name, network) in self.networks.iter_mut().filter(|(_, network)| network.is_overlay) {
            let Some(least) = least_tunnel_mtu(network, &self.nodes, tunnel_mtus) else { continue };
            let added = if network.is_encrypted { Encapsulation::Encrypted.added_bytes() } else { 0 };
            let limit = least.saturating_sub(added);

            match network.mtu {
                Some(mtu) if mtu > limit => too_large.entry((mtu, limit)).or_default().push(name.as_str()),
                // Without an explicit MTU, vswitchd would derive one from this host alone, which is too large.
                None if tunnel_mtus.get(&None).is_some_and(|here| *here > least) => {
                    network.mtu = Some(limit.saturating_sub(VLAN_TAGS_BYTES).max(MTU_MIN));
                }
                _ => {}
            }
        }

        let warning = |((mtu, limit), names): ((u32, u32), Vec<&str>)| {
            let others =
                if names.len() > 1 { format!(" and {} more", names.len() - 1) } else { String::new() };
            format!(
                "link {}{others}: the MTU is {mtu}, but only {limit} bytes fit between the hosts, so larger packets are \
                 dropped and TCP hangs: remove the link's 'mtu' key, or raise the MTU between the hosts by {}",
                names[0],
                mtu - limit
            )
        };
        too_large.into_iter().map(warning).collect()
    }

    /// Returns the impairments of the interfaces on a host.
    pub fn impairments_on(&self, host: Option<&HostName>) -> impl Iterator<Item = &Impairment> {
        self.ends_on(host).flat_map(End::impairments)
    }

    /// Returns the interfaces on a host.
    pub fn ends_on(&self, host: Option<&HostName>) -> impl Iterator<Item = &End> {
        let ends = self.networks.values().flat_map(|network| &network.ends);
        let there = ends
            .filter(move |(node, _)| self.nodes.get(*node).is_some_and(|node| node.host.as_ref() == host));
        there.map(|(_, end)| end)
    }

    /// Returns the bind mount sources that must be copied to `host`. `directory` is the directory of the topology file.
    pub fn copied(&self, host: &HostName, directory: &str) -> BTreeSet<&str> {
        let there = self.nodes.values().filter(|node| node.host.as_ref() == Some(host));
        let sources = there.flat_map(|node| &node.binds).map(|bind| bind.source.as_str());
        sources.filter(|source| is_in_directory(directory, source)).collect()
    }

    /// Returns the path of a bind mount source on the host where the node runs.
    pub fn source(&self, source: &str) -> String {
        self.copies.as_ref().and_then(|copies| copies.place(source)).unwrap_or_else(|| source.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_words_that_ssh_takes_for_nothing_else() {
        for good in ["h2", "root@host-2.example.org", "192.0.2.1", "fd00::2", "::1"] {
            assert_eq!(good.parse::<HostName>().unwrap().as_str(), good);
        }
        for bad in [
            "",
            "-oProxyCommand=x",
            "a@-x",
            "a@",
            "a b",
            "a;b",
            "$(a)",
            "a'",
            "@h",
            "é",
            "a\n",
            &"a".repeat(256),
        ] {
            assert!(bad.parse::<HostName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn files_keep_their_paths_below_another_directory() {
        let copies = Copies { from: "/srv/labs".into(), to: "/var/lab".into() };
        let place = |source: &str| copies.place(source).unwrap_or_default();
        assert_eq!(place("/srv/labs/cfg/./a.conf"), "/var/lab/srv/labs/cfg/a.conf");
        assert_eq!(place("/srv/labs/../scripts"), "/var/lab/srv/scripts");
        assert_eq!(place("/srv/labs/../../../../etc"), "/var/lab/etc");
        assert_eq!((place("/srv/labs2/a"), place("/etc/hosts")), (String::new(), String::new()));
    }
}
