//! Parses a network configuration from `/etc/cni/net.d`, including the values that the runtime adds.
//!
//! Each key is removed from the configuration as it is parsed. Any key that remains at the end is rejected by name, because a
//! misspelled key would otherwise be silently ignored.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use vswitch_proto::address::{self, Prefix};
use vswitch_proto::api::{NetworkCreate, Pool};
use vswitch_proto::command::options::MTU_OPTION;
use vswitch_proto::command::{PortRange, PortRequest, Protocol, Rate};
use vswitch_proto::id::{MacAddr, Name};

use super::failure::Failure;
use super::spelling::{self, ATTACHMENT_LISTS};
use super::version::{Step, Version};
use crate::switch::request_address;
use crate::switch::value;

/// Names under which this plugin is installed.
const OWN_TYPES: [&str; 2] = ["vswitch", "vswitch-cni"];

/// A validated network configuration.
pub(super) struct Config {
    pub(super) version: Version,
    /// Name of the network in the runtime.
    pub(super) name: String,
    pub(super) socket: Option<PathBuf>,
    /// The request that creates the vswitch network if it does not exist.
    pub(super) network: NetworkCreate,
    pub(super) may_create: bool,
    /// Whether `ipMasq` is false, which keeps containers from using the host's address for outbound traffic.
    pub(super) forbids_masquerading: bool,
    /// Whether to connect the host itself to the network. Always false when this plugin only does IPAM for another plugin.
    pub(super) has_host: bool,
    /// Names of the network features (`internal`, `ipv6`) that the CNI configuration sets to false. An existing network is
    /// rejected if it has any of them enabled.
    pub(super) absent: Vec<&'static str>,
    pub(super) addresses: Addresses,
    pub(super) runtime: RuntimeConfig,
    /// DNS settings to return in the result, instead of the gateway's DNS server.
    pub(super) dns: Option<Value>,
    /// `prevResult`: the result of the previous plugins in the chain, or of the earlier `ADD`.
    pub(super) previous: Option<Map<String, Value>>,
    /// For `GC`, the container interfaces that the runtime still uses.
    pub(super) valid: Option<Vec<ValidAttachment>>,
}

/// Who allocates the container's addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Addresses {
    /// The daemon allocates the addresses and creates the interface.
    Own,
    /// The daemon only allocates the addresses. Another plugin, which names this one as its `ipam.type`, creates the interface.
    Allocator,
    /// The named IPAM plugin allocates the addresses.
    Delegated(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ValidAttachment {
    #[serde(rename = "containerID")]
    pub(super) container: String,
    #[serde(rename = "ifname")]
    pub(super) interface: String,
}

/// Values that a runtime fills in (CNI's conventions, "Dynamic Plugin specific fields").
#[derive(Debug, Default, PartialEq)]
pub(super) struct RuntimeConfig {
    pub(super) publish: Vec<PortRequest>,
    pub(super) ipv4: Option<Ipv4Addr>,
    pub(super) ipv6: Option<Ipv6Addr>,
    pub(super) mac: Option<MacAddr>,
    pub(super) aliases: Vec<Name>,
    pub(super) ingress: Option<Rate>,
    pub(super) egress: Option<Rate>,
}

/// The keys that `DEL` and `GC` need in order to find a container's interfaces and its IPAM plugin.
const KEPT_FOR_REMOVAL: [&str; 8] = [
    "type",
    "name",
    "network",
    "socket",
    "ipam",
    "prevResult",
    "cni.dev/valid-attachments",
    "cni.dev/attachments",
];

/// The keys of a JSON object that have not been parsed yet.
struct Keys {
    /// Path of the object for error messages, with a trailing dot, such as `ipam.`.
    place: &'static str,
    left: Map<String, Value>,
}

impl Keys {
    fn take<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<T>, Failure> {
        debug_assert_eq!(spelling::conventional(key), Some(key), "the key is missing from spelling::KEYS");
        match self.left.remove(key) {
            None | Some(Value::Null) => Ok(None),
            Some(found) => value(&format!("{}{key}", self.place), found).map(Some).map_err(Failure::config),
        }
    }

    fn end(self) -> Result<(), Failure> {
        match self.left.into_iter().next() {
            None => Ok(()),
            Some((key, value)) => {
                let message =
                    format!("unknown key {}{key} with the value {value}: remove or correct it", self.place);
                Err(Failure::new(Failure::UNKNOWN_KEY, message))
            }
        }
    }
}

impl Config {
    pub(super) fn parse(
        version: Version,
        step: Step,
        mut object: Map<String, Value>,
    ) -> Result<Config, Failure> {
        let is_removal = matches!(step, Step::Del | Step::Gc);
        if is_removal {
            // Ignore all other keys, so that cleanup works even for a configuration that `ADD` rejected.
            object.retain(|key, _| KEPT_FOR_REMOVAL.contains(&key.as_str()));
            if let Some(ipam) = object.get_mut("ipam").and_then(Value::as_object_mut) {
                ipam.retain(|key, _| KEPT_FOR_REMOVAL.contains(&key.as_str()));
            }
        }

        let mut keys = Keys { place: "", left: object };
        let kind: String = keys.take("type")?.unwrap_or_default();
        let name: String = keys.take("name")?.unwrap_or_default();

        let ipam = keys.take::<Map<String, Value>>("ipam")?.unwrap_or_default();
        let mut ipam = Keys { place: "ipam.", left: ipam };
        let allocator: String = ipam.take("type")?.unwrap_or_default();
        let is_ours = |kind: &str| OWN_TYPES.contains(&kind);
        let addresses = match allocator.as_str() {
            _ if !is_ours(&kind) && is_ours(&allocator) => Addresses::Allocator,
            "" => Addresses::Own,
            ours if is_ours(ours) => Addresses::Own,
            _ => Addresses::Delegated(allocator),
        };

        let runtime = keys.take::<Map<String, Value>>("runtimeConfig")?.unwrap_or_default();
        let mut runtime = Keys { place: "runtimeConfig.", left: runtime };
        let mut settings = RuntimeConfig::parse(&mut runtime, &name)?;
        settings.add_config_arguments(keys.left.get("args"))?;
        if addresses == Addresses::Own {
            // Reject unknown `runtimeConfig` keys, because the runtime passes only those that the file requests in
            // `capabilities`. This check is skipped if another plugin is involved, because the keys may be meant for that plugin.
            runtime.end()?;
        }

        let previous = keys.take("prevResult")?;
        // Some runtimes write an empty list as null.
        let is_null = ATTACHMENT_LISTS.iter().any(|key| keys.left.get(*key).is_some_and(Value::is_null));
        let valid = keys.take("cni.dev/valid-attachments")?.or(is_null.then(Vec::new));
        let valid = valid.or(keys.take("cni.dev/attachments")?);
        let dns = keys.take("dns")?;

        let is_bare = addresses == Addresses::Allocator;
        let own = if is_bare { &mut ipam } else { &mut keys };
        let (network, may_create, absent) = match network(own, &name) {
            // `ADD` rejected this configuration, so the network does not matter for cleanup.
            Err(_) if is_removal => {
                (NetworkCreate::named("none".parse().expect("it is a name")), false, Vec::new())
            }
            found => found?,
        };
        let socket = own.take("socket")?;
        let has_host = !is_bare && own.take("host")?.unwrap_or(false);
        let forbids_masquerading = !is_bare && keys.left.get("ipMasq") == Some(&Value::Bool(false));

        if !is_removal {
            check_others(&addresses, keys, ipam)?;
        }

        Ok(Config {
            version,
            name,
            socket,
            network,
            may_create,
            forbids_masquerading,
            has_host,
            absent,
            addresses,
            runtime: settings,
            dns,
            previous,
            valid,
        })
    }
}

/// Rejects any unknown keys that remain in the configuration and in its `ipam` section.
fn check_others(addresses: &Addresses, mut keys: Keys, ipam: Keys) -> Result<(), Failure> {
    if *addresses == Addresses::Allocator {
        // The top-level keys belong to the plugin that called this one.
        return ipam.end();
    }
    if *addresses == Addresses::Own {
        ipam.end()?;
    }
    for known in ["cniVersion", "capabilities", "args", "ipMasq"] {
        keys.left.remove(known);
    }
    // The CNI specification reserves keys that start with `cni.dev/` for the runtime.
    keys.left.retain(|key, _| !key.starts_with("cni.dev/"));
    keys.end()
}

/// Parses the network settings of a CNI configuration. Returns the request that creates the network, whether the plugin may
/// create it, and the names of the features that the configuration explicitly disables.
fn network(keys: &mut Keys, name: &str) -> Result<(NetworkCreate, bool, Vec<&'static str>), Failure> {
    let network: Option<Name> = keys.take("network")?;
    let from_name = || {
        let message = |error| {
            format!(
                "name is {name:?}, which is not a valid vswitch network name: {error}; set \"network\" to a valid name"
            )
        };
        name.parse().map_err(|error| Failure::config(message(error)))
    };
    let mut create = NetworkCreate::named(network.map_or_else(from_name, Ok)?);

    create.driver = keys.take("driver")?;
    let internal = keys.take("internal")?;
    let ipv6 = keys.take("ipv6")?;
    create.internal = internal.unwrap_or_default();
    create.ipv6 = ipv6.unwrap_or_default();
    create.options = keys.take::<BTreeMap<String, String>>("options")?.unwrap_or_default();
    if let Some(mtu) = keys.take::<u32>("mtu")? {
        create.options.insert(MTU_OPTION.into(), mtu.to_string());
    }

    let gateway = keys.take("gateway")?;
    let ip_range = keys.take("ipRange")?.map(|Prefix(range)| range);
    match keys.take("subnet")? {
        Some(Prefix(subnet)) => {
            create.pools.push(Pool { subnet, gateway, ip_range, aux_addresses: BTreeMap::new() });
        }
        None if gateway.is_some() || ip_range.is_some() => {
            return Err(Failure::config(format!(
                "{0}subnet is missing; {0}gateway and {0}ipRange require it",
                keys.place
            )));
        }
        None => {}
    }

    if let Some(Prefix(subnet)) = keys.take("subnet6")? {
        create.ipv6 = true;
        create.pools.push(Pool { subnet, gateway: None, ip_range: None, aux_addresses: BTreeMap::new() });
    }

    let is_refused = [("internal", internal == Some(false)), ("ipv6", ipv6 == Some(false) && !create.ipv6)];
    let absent = is_refused.into_iter().filter(|(_, is_refused)| *is_refused).map(|(key, _)| key).collect();
    Ok((create, keys.take("create")?.unwrap_or(true), absent))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PortMapping {
    #[serde(default)]
    host_port: u16,
    container_port: u16,
    #[serde(default)]
    protocol: String,
    #[serde(default, rename = "hostIP")]
    host_ip: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[derive(Default)]
struct Bandwidth {
    ingress_rate: u64,
    ingress_burst: u64,
    egress_rate: u64,
    egress_burst: u64,
}

/// Burst sizes, in bits, that runtimes send because Kubernetes has no annotation for the burst: those of dockershim, containerd
/// and two versions of CRI-O. They would let 256 MiB to 4 GiB pass without any limit, so the default burst replaces them.
const PLACEHOLDER_BURSTS: [u64; 4] = [0x7fff_ffff, 0xffff_ffff, 8 * 0xffff_ffff - 1, 8 * 0xffff_ffff];

/// DNS aliases: either a plain list, as in the CNI conventions, or one list per network, as Podman passes them.
#[derive(Deserialize)]
#[serde(untagged)]
enum Aliases {
    OfAll(Vec<String>),
    ByNetwork(BTreeMap<String, Vec<String>>),
}

impl RuntimeConfig {
    fn parse(keys: &mut Keys, network: &str) -> Result<RuntimeConfig, Failure> {
        let mut config = RuntimeConfig { mac: keys.take("mac")?, ..RuntimeConfig::default() };
        for mapping in keys.take::<Vec<PortMapping>>("portMappings")?.unwrap_or_default() {
            config.publish.extend(port_request(&mapping)?);
        }
        for text in keys.take::<Vec<String>>("ips")?.unwrap_or_default() {
            config.add_address("runtimeConfig.ips", &text)?;
        }

        let aliases = match keys.take("aliases")? {
            None => Vec::new(),
            Some(Aliases::OfAll(aliases)) => aliases,
            Some(Aliases::ByNetwork(mut aliases)) => aliases.remove(network).unwrap_or_default(),
        };
        for alias in aliases {
            let invalid = |error| Failure::config(format!("runtimeConfig.aliases has {alias:?}: {error}"));
            config.aliases.push(alias.parse().map_err(invalid)?);
        }

        let limits = keys.take::<Bandwidth>("bandwidth")?.unwrap_or_default();
        let rate = |bits_per_s, burst_bits| {
            let burst_bits = if PLACEHOLDER_BURSTS.contains(&burst_bits) { 0 } else { burst_bits };
            (bits_per_s > 0).then_some(Rate { bits_per_s, burst_bits })
        };
        config.ingress = rate(limits.ingress_rate, limits.ingress_burst);
        config.egress = rate(limits.egress_rate, limits.egress_burst);
        Ok(config)
    }

    /// Applies the `IP` and `MAC` arguments from `CNI_ARGS` (see "CNI_ARGS" in the CNI conventions). Their names may be in upper
    /// or lower case. Other arguments are ignored.
    pub(super) fn add_arguments(&mut self, arguments: &BTreeMap<String, String>) -> Result<(), Failure> {
        for (key, text) in arguments {
            let place = format!("{key} in CNI_ARGS");
            if key.trim().eq_ignore_ascii_case("IP") {
                text.split(',').try_for_each(|address| self.add_address(&place, address))?;
            } else if key.trim().eq_ignore_ascii_case("MAC") {
                let invalid = |error| Failure::config(format!("{place} is {text:?}: {error}"));
                self.mac = Some(text.parse().map_err(invalid)?);
            }
        }
        Ok(())
    }

    /// Applies the `ips` and `mac` keys from the configuration's `args.cni` object (see "args in network config" in the CNI
    /// conventions). As in the reference plugins, `runtimeConfig.mac` takes precedence.
    fn add_config_arguments(&mut self, args: Option<&Value>) -> Result<(), Failure> {
        let Some(cni) = args.and_then(|args| args["cni"].as_object()) else { return Ok(()) };
        let mut keys = Keys { place: "args.cni.", left: cni.clone() };
        for text in keys.take::<Vec<String>>("ips")?.unwrap_or_default() {
            self.add_address("args.cni.ips", &text)?;
        }
        self.mac = self.mac.or(keys.take("mac")?);
        Ok(())
    }

    pub(super) fn add_address(&mut self, place: &str, text: &str) -> Result<(), Failure> {
        let address = address::ip(text.split_once('/').map_or(text, |(address, _)| address));
        let invalid = || Failure::config(format!("{place} has {text:?}, which is not an IP address"));
        let address = address.map_err(|_| invalid())?;
        request_address(&mut self.ipv4, &mut self.ipv6, address)
            .map_err(|reason| Failure::config(format!("{place}: {reason}")))
    }
}

/// Converts a port mapping to a publish request. Returns `None` if the mapping has no host port.
fn port_request(mapping: &PortMapping) -> Result<Option<PortRequest>, Failure> {
    let PortMapping { host_port, container_port, protocol, host_ip } = mapping;
    let invalid = |what: &str| Failure::config(format!("runtimeConfig.portMappings has {what}"));

    let protocol = match protocol.to_ascii_lowercase().as_str() {
        "" | "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        other => return Err(invalid(&format!("the protocol {other:?}; only tcp and udp are supported"))),
    };
    let host_ip = match host_ip.as_str() {
        "" => None,
        ip => Some(
            address::ip(ip)
                .map_err(|_| invalid(&format!("the hostIP {ip:?}, which is not an IP address")))?,
        ),
    };

    let host_ports = (*host_port > 0).then_some(PortRange::one(*host_port));
    let request = PortRequest {
        container_port: *container_port,
        protocol,
        host_ip,
        host_ports,
        ..PortRequest::default()
    };
    Ok(host_ports.map(|_| request))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(config: Value) -> Result<Config, Failure> {
        let object = spelling::parse(config.to_string().as_bytes()).unwrap();
        Config::parse(Version::V1_1, Step::Add, object)
    }

    #[test]
    fn all_settings_are_understood() {
        let config = parse(json!({
            "cniVersion": "1.1.0", "name": "pods", "type": "vswitch", "network": "blue", "driver": "overlay",
            "subnet": "10.5.0.0/24", "gateway": "10.5.0.254", "ipRange": "10.5.0.128/25", "subnet6": "fd05::/64",
            "mtu": 1300, "create": false, "socket": "/s.sock", "ipMasq": true, "capabilities": { "ips": true },
            "cni.dev/valid-attachments": [{ "containerID": "c", "ifname": "eth0" }],
            "runtimeConfig": {
                "portMappings": [{ "hostPort": 8080, "containerPort": 80, "protocol": "UDP", "hostIP": "127.0.0.1" },
                    { "hostPort": 0, "containerPort": 81 }],
                "ips": ["10.5.0.7/24", "fd05::7"], "mac": "02:00:00:00:00:07",
                "aliases": { "pods": ["front"], "other": ["back"] },
                "bandwidth": { "ingressRate": 1000, "ingressBurst": 10 }
            }
        }))
        .ok()
        .unwrap();
        let Config { network, runtime, .. } = &config;
        assert_eq!((network.name.as_str(), network.driver.as_deref()), ("blue", Some("overlay")));
        assert!(network.ipv6 && network.pools.len() == 2 && !config.may_create);
        assert_eq!(network.options[MTU_OPTION], "1300");
        assert_eq!(config.valid.as_ref().unwrap()[0].interface, "eth0");
        assert_eq!((runtime.publish.len(), runtime.publish[0].container().to_string()), (1, "80/udp".into()));
        assert_eq!((runtime.ipv4, runtime.ipv6), ("10.5.0.7".parse().ok(), "fd05::7".parse().ok()));
        assert_eq!(runtime.aliases, ["front".parse().unwrap()]);
        assert_eq!((runtime.ingress.unwrap().burst_bits, runtime.egress), (10, None));
    }

    #[test]
    fn keys_match_in_any_letter_case_but_names_do_not() {
        let config = parse(json!({
            "CNIVersion": "1.1.0", "Name": "overridden", "name": "Name", "TYPE": "vswitch", "MTU": 1300, "IPAM": null,
            "Options": { "Gateway": "x" }, "Args": { "CNI": { "IPs": ["10.5.0.7"] } },
            "CNI.dev/Valid-Attachments": [{ "ContainerId": "c", "IfName": "eth0" }],
            "RuntimeConfig": {
                "PortMappings": [{ "HostPort": 8080, "ContainerPort": 80, "Protocol": "udp", "HostIP": "127.0.0.1" },
                    { "HOSTPORT": 8081, "containerport": 81, "Protocol": null, "hostIp": null }],
                "Aliases": { "Name": ["front"], "name": ["back"] },
                "Bandwidth": { "IngressRate": 1000, "IngressBurst": 10, "EgressRate": 2000, "EgressBurst": 20 }
            }
        }))
        .ok()
        .unwrap();
        let Config { network, runtime, .. } = &config;
        assert_eq!((network.name.as_str(), network.options[MTU_OPTION].as_str()), ("Name", "1300"));
        assert_eq!(network.options["Gateway"], "x");
        assert_eq!(config.valid.as_ref().unwrap()[0].container, "c");
        let ports = runtime.publish.iter().map(|port| format!("{:?} {}", port.host_ip, port.container()));
        assert_eq!(ports.collect::<Vec<_>>(), ["Some(127.0.0.1) 80/udp", "None 81/tcp"]);
        assert_eq!(runtime.ipv4, "10.5.0.7".parse().ok());
        assert_eq!(runtime.aliases, ["front".parse().unwrap()]);
        assert_eq!(runtime.ingress, Some(Rate { bits_per_s: 1000, burst_bits: 10 }));
        assert_eq!(runtime.egress, Some(Rate { bits_per_s: 2000, burst_bits: 20 }));
    }

    #[test]
    fn addresses_come_from_whom_the_configuration_names() {
        let addresses = |kind: &str, ipam: Value| {
            parse(json!({ "name": "pods", "type": kind, "ipam": ipam })).map(|config| config.addresses)
        };
        assert_eq!(addresses("vswitch", json!({})), Ok(Addresses::Own));
        assert_eq!(addresses("vswitch", json!({ "type": "vswitch-cni" })), Ok(Addresses::Own));
        let delegated = addresses("vswitch", json!({ "type": "host-local", "ranges": [] }));
        assert_eq!(delegated, Ok(Addresses::Delegated("host-local".into())));
        let only = addresses("bridge", json!({ "type": "vswitch", "network": "blue" }));
        assert_eq!(only, Ok(Addresses::Allocator));
    }

    #[test]
    fn mistakes_are_named() {
        for (key, value, code, part) in [
            ("subnt", json!("10.0.0.0/8"), 2, "unknown key subnt with the value \"10.0.0.0/8\""),
            ("subnet", json!("ten"), 7, "subnet is \"ten\""),
            ("gateway", json!("10.0.0.1"), 7, "subnet is missing"),
            ("create", json!("yes"), 7, "create is \"yes\""),
            ("network", json!("a b"), 7, "network is \"a b\": a name must start with"),
            ("ipam", json!({ "subnet": "10.0.0.0/8" }), 2, "unknown key ipam.subnet"),
            ("runtimeConfig", json!({ "ips": ["x"] }), 7, "runtimeConfig.ips has \"x\""),
            ("runtimeConfig", json!({ "ips": ["10.0.0.1", "10.0.0.2"] }), 7, "a second address"),
            (
                "runtimeConfig",
                json!({ "portMappings": [{ "hostPort": 1 }] }),
                7,
                "missing field `containerPort`",
            ),
            (
                "runtimeConfig",
                json!({ "portMappings": [{ "containerPort": 7, "protocol": "sctp" }] }),
                7,
                "the protocol \"sctp\"",
            ),
            ("runtimeConfig", json!({ "ipRanges": [] }), 2, "unknown key runtimeConfig.ipRanges"),
        ] {
            let mut config = json!({ "name": "pods", "type": "vswitch" });
            config[key] = value;
            let failure = parse(config).err().unwrap_or_else(|| panic!("{key} is a mistake"));
            assert_eq!(failure.code, code, "{failure:?}");
            assert!(failure.message.contains(part), "{failure:?}");
        }
        let failure = parse(json!({ "type": "vswitch" })).err().unwrap();
        assert!(failure.message.contains("set \"network\""), "{failure:?}");
    }
}
