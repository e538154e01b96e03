//! Builds results in the format of the specification (CNI 1.1, section 5, "Success").

use serde_json::{Value, json};
use vswitch_proto::api::{Interface, InterfaceAddress};

use super::config::Config;
use super::version::Version;
use crate::switch::Given;

/// Builds the result of `ADD` by extending the result of the previous plugins in the chain.
pub(super) fn added(config: &Config, netns: &str, given: &Given) -> Value {
    let mut result = Value::Object(config.previous.clone().unwrap_or_default());
    result["cniVersion"] = config.version.text().into();

    let Interface { name, mac, mtu, addresses, gateways, routes, .. } = &given.interface;
    let mut interface = json!({ "name": name, "mac": mac, "sandbox": netns });
    if config.version >= Version::V1_1 {
        interface["mtu"] = (*mtu).into();
    }
    let place = append(&mut result, "interfaces", interface);

    for address in addresses {
        let mut ip = ip(address);
        ip["interface"] = place.into();
        append(&mut result, "ips", ip);
    }
    label_families(config.version, &mut result);

    for gateway in gateways {
        let everything = if gateway.is_ipv4() { "0.0.0.0/0" } else { "::/0" };
        append(&mut result, "routes", json!({ "dst": everything, "gw": gateway }));
    }
    for route in routes {
        append(&mut result, "routes", json!({ "dst": route.destination, "gw": route.gateway }));
    }

    if result.get("dns").is_none_or(|dns| *dns == json!({})) {
        result["dns"] = dns(config, given);
    }
    result
}

/// Builds the result of `ADD` when this plugin only does IPAM.
pub(super) fn allocated(config: &Config, given: &Given) -> Value {
    let addresses = &given.interface.addresses;
    let ips: Vec<Value> = addresses.iter().map(ip).collect();
    let with_gateway = addresses.iter().filter(|address| address.gateway.is_some());
    let routes = with_gateway
        .map(|address| json!({ "dst": if address.address.addr().is_ipv4() { "0.0.0.0/0" } else { "::/0" } }));
    let mut result = json!({
        "cniVersion": config.version.text(),
        "ips": ips,
        "routes": routes.collect::<Vec<_>>(),
        // Do not offer the gateway as the DNS server, because only containers attached to the switch can reach it.
        "dns": config.dns.clone().unwrap_or_else(|| json!({})),
    });
    label_families(config.version, &mut result);
    result
}

/// Appends a value to a list in the result, and returns its index.
fn append(result: &mut Value, key: &str, value: Value) -> usize {
    if !result[key].is_array() {
        result[key] = json!([]);
    }
    let list = result[key].as_array_mut().expect("it was just made one");
    list.push(value);
    list.len() - 1
}

fn ip(InterfaceAddress { address, gateway }: &InterfaceAddress) -> Value {
    let mut ip = json!({ "address": address });
    if let Some(gateway) = gateway {
        ip["gateway"] = json!(gateway);
    }
    ip
}

/// Gives each address in a result the key `version` if the specification's version requires it, and removes that key otherwise.
/// This includes addresses from `prevResult`, which may have another version's format.
fn label_families(version: Version, result: &mut Value) {
    let ips = result.get_mut("ips").and_then(Value::as_array_mut);
    for ip in ips.into_iter().flatten().filter_map(Value::as_object_mut) {
        if version < Version::V1_0 {
            let is_ipv6 = ip.get("address").and_then(Value::as_str).is_some_and(|text| text.contains(':'));
            ip.insert("version".into(), if is_ipv6 { "6" } else { "4" }.into());
        } else {
            ip.remove("version");
        }
    }
}

/// Returns the configured DNS settings. The default is the gateway, which resolves container names.
fn dns(config: &Config, given: &Given) -> Value {
    let gateway = || match given.name_server {
        Some(gateway) => json!({ "nameservers": [gateway] }),
        None => json!({}),
    };
    config.dns.clone().unwrap_or_else(gateway)
}
