//! Decides whether a lab with images gets a management network of its own.
//!
//! Docker and Podman resolve the names of all containers in a network, so two labs with a node `db` must not share one. The
//! network is part of each node's digests, which therefore show what was decided for a running lab.

use crate::node::{NetworkMode, Node};
use crate::plan::FoundNode;
use crate::topology::{Lab, Management, setting_digest};

/// Whether a lab with images shares its management network with other labs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Sharing {
    /// The topology file names the network.
    #[default]
    Named,
    /// The lab uses the default network, unless another lab there has one of its names.
    IfNamesDiffer,
    /// The lab runs under another name than its file's, so other runs of that file may start at any time.
    Avoided,
}

impl Management {
    /// Returns whether a node was created with these settings.
    pub fn is_used_by(&self, node: &FoundNode) -> bool {
        let digest = setting_digest("mgmt", &serde_json::json!(self).to_string());
        node.settings.split(',').any(|entry| entry == digest)
    }
}

impl Lab {
    /// Returns the name that the lab's own management network would have.
    pub fn own_network_name(&self) -> String {
        format!("clab-{}", self.name)
    }

    /// Returns the settings for a network of the lab's own, unless the file's `mgmt` names a network or fixes its addresses.
    pub fn own_management(&self) -> Option<Management> {
        let shared = &self.management;
        let is_fixed = shared.sharing == Sharing::Named
            || shared.ipv4.is_some()
            || shared.ipv6.is_some()
            || shared.bridge.is_some()
            || !shared.gateways.is_empty()
            || !shared.ranges.is_empty();
        if is_fixed {
            return None;
        }

        Some(Management {
            network: self.own_network_name().parse().ok()?,
            has_default_subnets: false,
            // Docker before version 27 cannot choose an IPv6 subnet.
            has_ipv6: shared.has_ipv6 && !shared.has_default_subnets,
            ..shared.clone()
        })
    }

    /// Returns a node with a fixed management address, which would not be in the automatic subnet of the lab's own network.
    pub fn node_with_fixed_address(&self) -> Option<&Node> {
        self.nodes.values().find(|node| node.ipv4.is_some() || node.ipv6.is_some())
    }

    /// Returns whether a new lab should get its own network even if no other lab has its names yet.
    pub fn avoids_sharing(&self) -> bool {
        let uses_engine = |node: &Node| {
            node.kind.is_own() && node.image.is_some() && node.network_mode == NetworkMode::Management
        };
        self.management.sharing == Sharing::Avoided && self.nodes.values().any(uses_engine)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Environment, read};

    fn lab(name: &str, management: &str, node: &str) -> Lab {
        let name = name.parse().unwrap();
        let environment =
            Environment { variable: &|_| None, directory: "/", home: "", host: "", name: Some(&name) };
        let text = format!("{{name: x, mgmt: {{{management}}}, topology: {{nodes: {{a: {{{node}}}}}}}}}");
        read(&text, &environment).unwrap().0
    }

    #[test]
    fn a_file_that_depends_on_its_network_keeps_it() {
        for (management, node) in [
            ("network: clab", ""),
            ("ipv4-subnet: 10.7.0.0/24", ""),
            ("ipv6-subnet: 'fd00::/64'", ""),
            ("ipv4-gw: 172.20.20.9", ""),
            ("ipv4-range: 172.20.20.128/25", ""),
            ("bridge: br0", ""),
            ("", "mgmt-ipv4: 172.20.20.9"),
            ("", "mgmt-ipv6: '3fff:172:20:20::9'"),
        ] {
            let lab = lab("y", management, node);
            assert_eq!(lab.own_management().is_some(), management.is_empty(), "{management}");
            assert_eq!(lab.node_with_fixed_address().is_some(), management.is_empty(), "{node}");
        }

        let own = lab("y", "mtu: 1400, ipv4-subnet: auto", "").own_management().unwrap();
        assert_eq!((own.network.as_str(), own.mtu), ("clab-y", Some(1400)));
    }

    #[test]
    fn only_a_renamed_lab_with_images_avoids_sharing() {
        assert!(lab("y", "", "image: i").avoids_sharing());
        assert!(!lab("x", "", "image: i").avoids_sharing());
        assert!(!lab("y", "", "").avoids_sharing());
        assert!(!lab("y", "", "image: i, network-mode: none").avoids_sharing());
    }

    #[test]
    fn digests_show_the_network_of_a_node() {
        let lab = lab("y", "", "image: i");
        let node = FoundNode { settings: lab.setting_digests(&lab.nodes["a"]), ..FoundNode::default() };
        assert!(lab.management.is_used_by(&node));
        assert!(!lab.own_management().unwrap().is_used_by(&node));
    }
}
