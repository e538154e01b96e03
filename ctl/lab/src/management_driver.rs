//! `mgmt: {driver: vswitch}`, which puts the nodes with and without images into one management network of vswitch.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use vswitch_proto::spelling::nearest;

use crate::own_network::Sharing;
use crate::run_args::{IPV4, IPV6};
use crate::topology::Lab;
use crate::yaml::Yaml;
use crate::{Place, Problem};

/// The name of vswitch's plugin in Docker and Podman.
pub const PLUGIN: &str = "vswitch";

/// A driver for the management network that differs from the engine's default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Driver {
    Vswitch,
}

impl Driver {
    /// Reads the value of the key at `place`. Other drivers have no effect, and get a warning.
    pub(crate) fn read(place: Place, value: Yaml, warnings: &mut Vec<Problem>) -> Option<Driver> {
        let name = value.into_text("driver of mgmt").unwrap_or_default();
        if name == PLUGIN {
            return Some(Driver::Vswitch);
        }

        let warning = Problem::at(place, format!("driver of mgmt has no effect unless it is {PLUGIN}"));
        warnings.push(Problem { is_misspelling: nearest(&name, [PLUGIN]).is_some(), ..warning });
        None
    }
}

impl Lab {
    /// Applies the defaults that come with a driver: the lab's own network, and automatic subnets unless the file has addresses in
    /// containerlab's.
    pub(crate) fn apply_driver(&mut self) -> Result<(), Problem> {
        if self.management.driver.is_none() {
            return Ok(());
        }

        let own_name = self.own_network_name();
        let management = &mut self.management;
        if management.sharing != Sharing::Named {
            let too_long = format!("{own_name} is too long for a network; set the network of mgmt");
            management.network = own_name.parse().map_err(|_| Problem::of_file(too_long))?;
            management.sharing = Sharing::Named;
        }

        if std::mem::take(&mut management.has_default_subnets) {
            let mut fixed = management.gateways.clone();
            fixed.extend(management.ranges.iter().map(IpNet::addr));
            for node in self.nodes.values() {
                fixed.extend(node.ipv4.map(IpAddr::V4));
                fixed.extend(node.ipv6.map(IpAddr::V6));
            }

            management.has_ipv6 = fixed.iter().any(IpAddr::is_ipv6);
            management.ipv6 = if management.has_ipv6 { IPV6.parse().ok() } else { None };
            management.ipv4 = if fixed.iter().any(IpAddr::is_ipv4) { IPV4.parse().ok() } else { None };
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run_args::{run_image, subnets};
    use crate::{Environment, read};

    fn lab(management: &str, node: &str) -> (Lab, Vec<Problem>) {
        let environment = Environment { variable: &|_| None, directory: "/", home: "", host: "", name: None };
        let text = format!("{{name: x, mgmt: {{{management}}}, topology: {{nodes: {{a: {{{node}}}}}}}}}");
        read(&text, &environment).unwrap()
    }

    #[test]
    fn the_network_is_the_labs_own_with_subnets_only_where_the_file_needs_them() {
        for (management, node, network, flags) in [
            ("", "", "clab-x", ""),
            ("network: blue", "", "blue", ""),
            ("", "mgmt-ipv4: 172.20.20.9", "clab-x", "--subnet=172.20.20.0/24"),
            ("", "mgmt-ipv6: '3fff:172:20:20::9'", "clab-x", "--ipv6 --subnet=3fff:172:20:20::/64"),
            ("ipv4-gw: 172.20.20.9", "", "clab-x", "--subnet=172.20.20.0/24 --gateway=172.20.20.9"),
            ("ipv4-subnet: 10.7.0.0/24", "mgmt-ipv4: 10.7.0.9", "clab-x", "--subnet=10.7.0.0/24"),
        ] {
            let (lab, warnings) = lab(&format!("driver: vswitch, {management}"), node);
            assert_eq!(warnings, []);
            assert_eq!(lab.management.network.as_str(), network);
            assert_eq!(subnets(&lab.management).join(" "), flags);
            assert_eq!(lab.own_management(), None);
        }
    }

    #[test]
    fn other_drivers_only_cause_a_warning() {
        let (plain, _) = lab("", "image: i");
        for (driver, is_misspelling) in
            [("bridge", false), ("macvlan", false), ("[a]", false), ("vswich", true)]
        {
            let (lab, warnings) = lab(&format!("driver: {driver}"), "image: i");
            assert_eq!(lab.management, plain.management);
            assert_eq!(
                Vec::from_iter(warnings.iter().map(|warning| warning.is_misspelling)),
                [is_misspelling]
            );
        }
    }

    #[test]
    fn only_the_driver_changes_the_digests() {
        // The digests of running nodes cover this text.
        let released =
            r#"{"network":"clab","ipv4":null,"ipv6":null,"is_usual":true,"has_ipv6":true,"mtu":null}"#;
        assert_eq!(serde_json::to_string(&lab("", "").0.management).unwrap(), released);

        let digests = ["", "driver: vswitch"].map(|driver| {
            let (lab, _) = lab(&format!("network: blue, ipv4-subnet: auto, {driver}"), "");
            lab.setting_digests(&lab.nodes["a"])
        });
        assert_ne!(digests[0], digests[1]);
    }

    #[test]
    fn the_plugin_learns_the_name_and_the_host_name_as_aliases() {
        let (lab, _) = lab("driver: vswitch", "image: i, hostname: first");
        let words = run_image(&lab, &lab.nodes["a"], "", None);
        let aliases = Vec::from_iter(words.iter().filter_map(|word| word.strip_prefix("--network-alias=")));
        assert_eq!(aliases, ["clab-x-a", "a", "first"]);
    }
}
