//! The files from which cloud-init configures a guest, in the format of its NoCloud data source.
//!
//! cloud-init reads YAML, which includes JSON. The files are written as JSON, so that a name or a key cannot add settings.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use vswitch_proto::api::Route;
use vswitch_proto::qemu::StaticConfig;

use crate::digest;
use crate::hosts::normalize;
use crate::vm::{Device, Vm};

/// The file that identifies the instance. cloud-init configures a guest again, with new host keys, when its ID changes.
pub const META_DATA: &str = "meta-data";

pub struct Seed {
    pub instance_id: String,
    /// The name and content of each file.
    pub files: [(&'static str, String); 4],
}

impl Seed {
    /// `keys` are the public SSH keys for root and for the image's default user.
    pub fn new(vm: &Vm, hostname: &str, devices: &BTreeMap<usize, Device>, keys: &[String]) -> Seed {
        let managed = || devices.iter().filter(|(_, device)| device.has_dhcp4 || device.has_dhcp6);
        let full_name = match managed().next() {
            Some((_, device)) if !hostname.contains('.') => format!("{hostname}.{}", device.network),
            _ => hostname.into(),
        };

        let ethernet = |(number, device): (&usize, &Device)| {
            let name = format!("eth{number}");
            let settings = json!({
                "match": {"macaddress": device.mac.to_string()},
                "set-name": name,
                "dhcp4": device.has_dhcp4,
                "dhcp6": device.has_dhcp6,
                "nameservers": {"search": [device.network]},
            });
            (name, settings)
        };
        let ethernets: Map<String, Value> = managed().map(ethernet).collect();
        // Without any configuration, cloud-init would wait for DHCP on the first card.
        let mut network = match ethernets.is_empty() {
            true => json!({"config": "disabled"}),
            false => json!({"version": 2, "ethernets": ethernets}),
        };

        let user_data = vm.user_data.clone().unwrap_or_else(|| "#cloud-config\n{}\n".into());
        // The keys and the links are left out, so that changing them does not run the user data again.
        let mut identity =
            vec![json!(full_name), network.clone(), json!(user_data), json!(normalize(&vm.disk))];

        for (number, device) in managed() {
            let Some(config) = &device.static_config else { continue };
            // cloud-init configures the network only for a new instance, and the guest must not keep an address that it has lost.
            identity.push(json!([config.addresses, config.routes]));
            configure_statically(&mut network["ethernets"][format!("eth{number}")], &device.network, config);
        }
        let instance_id = format!("vswitch-{}", digest(json!(identity).to_string().as_bytes()));

        // Settings that were added later must stay out of the instance ID, or every existing guest would count as a new one.
        use_mac_as_client_id(&mut network);

        let meta_data = json!({"instance-id": instance_id, "local-hostname": full_name, "public-keys": keys});
        // root is the only user that all images have. The user data can override the vendor data.
        let vendor_data = "#cloud-config\ndisable_root: false\nprefer_fqdn_over_hostname: false\n";
        let files = [
            (META_DATA, format!("{meta_data:#}\n")),
            ("network-config", format!("{network:#}\n")),
            ("vendor-data", vendor_data.into()),
            ("user-data", user_data),
        ];
        Seed { instance_id, files }
    }
}

/// Replaces DHCP with static addresses in the `settings` of an interface, for the IP versions that have one.
fn configure_statically(settings: &mut Value, network: &str, config: &StaticConfig) {
    for address in &config.addresses {
        settings[if address.addr().is_ipv4() { "dhcp4" } else { "dhcp6" }] = false.into();
    }
    settings["addresses"] = json!(config.addresses);
    settings["routes"] = config.routes.iter().map(route_settings).collect();

    let search = Vec::from_iter([network].into_iter().chain(config.domains.iter().map(String::as_str)));
    settings["nameservers"] = json!({"search": search, "addresses": config.dns_servers});
}

fn route_settings(route: &Route) -> Value {
    let mut settings = if route.gateway.is_unspecified() {
        json!({"to": route.destination, "scope": "link"})
    } else {
        json!({"to": route.destination, "via": route.gateway})
    };
    if let Some(metric) = route.metric {
        settings["metric"] = metric.into();
    }
    settings
}

/// Makes the guest send the same DHCP client ID as vswitchd, which leases the guest's address on a LAN before the guest boots. By
/// default, systemd-networkd sends a DUID, and would get a second address.
fn use_mac_as_client_id(network: &mut Value) {
    let Some(Value::Object(ethernets)) = network.get_mut("ethernets") else { return };
    for settings in ethernets.values_mut() {
        settings["dhcp-identifier"] = "mac".into();
    }
}

/// Returns the public SSH key on a line, without its comment. Returns `None` for any other line, such as one of a private key.
pub fn public_key(line: &str) -> Option<String> {
    let mut words = line.split_ascii_whitespace();
    let kind = words.next()?;
    let key = words.next()?;
    let is_key = ["ssh-", "ecdsa-", "sk-"].iter().any(|prefix| kind.starts_with(prefix))
        && !kind.contains("-cert-")
        && kind.chars().chain(key.chars()).all(|c| c.is_ascii_graphic());
    is_key.then(|| format!("{kind} {key}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vm::by_position;

    fn device(interface: &str, network: &str, mac: &str, has_dhcp6: bool) -> Device {
        Device {
            interface: interface.into(),
            network: network.into(),
            mac: mac.parse().unwrap(),
            mtu: 1500,
            is_wire: false,
            is_server: false,
            has_dhcp4: true,
            has_dhcp6,
            static_config: None,
        }
    }

    fn seed(hostname: &str, devices: Vec<Device>, user_data: Option<&str>) -> Seed {
        let vm = Vm { disk: "/tmp/a.img".into(), user_data: user_data.map(String::from), ..Vm::default() };
        Seed::new(&vm, hostname, &by_position(devices), &[])
    }

    fn two_devices() -> Vec<Device> {
        vec![
            device("eth0", "dual", "0e:e8:1d:4c:b2:4a", true),
            device("eth1", "lan", "7e:2a:c7:47:fe:29", false),
        ]
    }

    /// Version 0.6.0 wrote these IDs. With another ID, a guest gets new host keys and runs its user data again.
    #[test]
    fn instance_ids_never_change() {
        let one_device = vec![device("eth0", "lan", "16:09:af:25:8f:83", false)];
        assert_eq!(seed("r1", one_device, None).instance_id, "vswitch-ebab669d9f6152f5");

        let user_data = "#cloud-config\nruncmd: [date]\n";
        assert_eq!(seed("r2", two_devices(), Some(user_data)).instance_id, "vswitch-49a0dbdeebefb5d8");

        assert_eq!(seed("r3", Vec::new(), None).instance_id, "vswitch-9d8ffd7e1e371d4a");
    }

    #[test]
    fn a_guest_is_configured_again_for_another_address_but_not_for_another_dns_server() {
        let instance_id = |address: &str, server: &str| {
            let mut devices = two_devices();
            devices[1].static_config = Some(StaticConfig {
                addresses: vec![address.parse().unwrap()],
                dns_servers: vec![server.parse().unwrap()],
                ..StaticConfig::default()
            });
            seed("r2", devices, None).instance_id
        };

        let first = instance_id("10.8.0.53/24", "10.8.0.1");
        assert_eq!(first, instance_id("10.8.0.53/24", "10.8.0.2"));
        assert_ne!(first, instance_id("10.8.0.54/24", "10.8.0.1"));
        assert_ne!(first, seed("r2", two_devices(), None).instance_id);
    }

    #[test]
    fn each_interface_uses_its_mac_address_as_dhcp_client_id() {
        let network_config = |seed: Seed| {
            let (_, text) = seed.files.iter().find(|(name, _)| *name == "network-config").unwrap();
            serde_json::from_str::<Value>(text).unwrap()
        };

        let network = network_config(seed("r2", two_devices(), None));
        for interface in ["eth0", "eth1"] {
            assert_eq!(network["ethernets"][interface]["dhcp-identifier"], "mac");
        }

        assert_eq!(network_config(seed("r3", Vec::new(), None)), json!({"config": "disabled"}));
    }
}
