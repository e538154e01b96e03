//! The files from which cloud-init configures a guest, in the format of its NoCloud data source.
//!
//! cloud-init reads YAML, which includes JSON. The files are written as JSON, so that a name or a key cannot add settings.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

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
        let network = match ethernets.is_empty() {
            true => json!({"config": "disabled"}),
            false => json!({"version": 2, "ethernets": ethernets}),
        };
        let user_data = vm.user_data.clone().unwrap_or_else(|| "#cloud-config\n{}\n".into());
        // The keys and the links are left out, so that changing them does not run the user data again.
        let instance_id =
            digest(json!([full_name, network, user_data, normalize(&vm.disk)]).to_string().as_bytes());
        let instance_id = format!("vswitch-{instance_id}");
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

/// Returns the public SSH key on a line, without its comment. Returns `None` for any other line, such as one of a private key.
pub fn public_key(line: &str) -> Option<String> {
    let mut words = line.split_ascii_whitespace();
    let (kind, key) = (words.next()?, words.next()?);
    let is_key = ["ssh-", "ecdsa-", "sk-"].iter().any(|prefix| kind.starts_with(prefix))
        && !kind.contains("-cert-")
        && kind.chars().chain(key.chars()).all(|c| c.is_ascii_graphic());
    is_key.then(|| format!("{kind} {key}"))
}
