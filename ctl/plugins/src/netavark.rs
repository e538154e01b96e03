//! The `vswitch` network driver for Podman, a plugin for its network stack netavark (plugin API 1.0.0).
//!
//! | Command | Standard input | Output |
//! | --- | --- | --- |
//! | `create` | a new Podman network | the network with its subnets |
//! | `setup NETNS` | a container and one of its networks | the interfaces with their addresses, and DNS servers |
//! | `teardown NETNS` | a container and one of its networks | none |
//! | `info` | none | versions |
//!
//! An error is printed as `{"error": "..."}`, with exit code 1. Podman does not notify plugins when a network is removed, so the
//! vswitch network remains until it is removed with vswitchctl.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::net::IpAddr;
use std::process::ExitCode;

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::{Value, json};
use vswitch_client::Call;
use vswitch_proto::address;
use vswitch_proto::api::{EndpointConfig, Interface, IpamConfig, Network, NetworkCreate, Pool, Route};
use vswitch_proto::command::options::permissions::check_none_omitted;
use vswitch_proto::command::options::{ENCRYPTED_OPTION, MTU_OPTION};
use vswitch_proto::command::{PortRange, PortRequest, Protocol, RATE_OPTION, Rate, Runtime};
use vswitch_proto::id::{InterfaceName, Name};
use vswitch_proto::port_syntax::{self, PUBLISH_OPTION, PUBLISHED_TWICE};

use crate::input;
use crate::switch::{
    Given, Switch, Wanted, container_id, container_name, finish, request_address, told, value,
};

/// Version of netavark's plugin API.
const API: &str = "1.0.0";

/// Option that names the vswitch network, if its name differs from the Podman network's.
const NETWORK_OPTION: &str = "vswitch.network";
/// Option that selects the driver when the vswitch network has to be created.
const DRIVER_OPTION: &str = "vswitch.driver";
/// The names of the MTU option in Podman and in vswitchd.
const MTU_OPTIONS: [&str; 2] = ["mtu", MTU_OPTION];

/// Label that Compose gives to the networks that it creates.
const COMPOSE_LABEL: &str = "com.docker.compose.network";

/// The fields of a Podman network that this plugin uses.
#[derive(Deserialize)]
struct PodmanNetwork {
    name: String,
    #[serde(default)]
    internal: bool,
    #[serde(default)]
    ipv6_enabled: bool,
    #[serde(default)]
    dns_enabled: bool,
    labels: Option<BTreeMap<String, String>>,
    options: Option<BTreeMap<String, String>>,
    subnets: Option<Vec<Subnet>>,
    /// Routes to add to the network's containers.
    routes: Option<Vec<PodmanRoute>>,
    /// Host interface name given with Podman's `--interface-name` flag. The plugin rejects networks that set it.
    network_interface: Option<String>,
    ipam_options: Option<BTreeMap<String, String>>,
    network_dns_servers: Option<Vec<IpAddr>>,
}

impl PodmanNetwork {
    fn has_option(&self, option: &str) -> bool {
        self.options.as_ref().is_some_and(|options| options.contains_key(option))
    }

    /// Whether Compose has sent the request through Podman's Docker API, which drops all options but the MTU. Unlike Podman's own
    /// command, that API enables DNS only for bridges.
    fn has_lost_options(&self) -> bool {
        let is_from_compose = self.labels.as_ref().is_some_and(|labels| labels.contains_key(COMPOSE_LABEL));
        let has_only_mtu =
            self.options.iter().flatten().all(|(option, _)| MTU_OPTIONS.contains(&option.as_str()));
        is_from_compose && !self.dns_enabled && has_only_mtu
    }
}

#[derive(Deserialize)]
struct PodmanRoute {
    destination: IpNet,
    /// The next hop. It is absent for routes that discard packets, which Podman supports since version 6.
    gateway: Option<IpAddr>,
    metric: Option<u32>,
}

#[derive(Deserialize)]
struct Subnet {
    subnet: IpNet,
    gateway: Option<IpAddr>,
    lease_range: Option<LeaseRange>,
}

#[derive(Deserialize)]
struct LeaseRange {
    start_ip: Option<IpAddr>,
    end_ip: Option<IpAddr>,
}

/// The input of `setup` and `teardown`.
#[derive(Deserialize)]
struct Attachment {
    container_id: String,
    container_name: String,
    port_mappings: Option<Vec<NetavarkPort>>,
    network: PodmanNetwork,
    network_options: Options,
}

#[derive(Deserialize)]
struct Options {
    aliases: Option<Vec<String>>,
    interface_name: String,
    static_ips: Option<Vec<IpAddr>>,
    static_mac: Option<String>,
    /// Driver-specific options, such as `host_interface_name`.
    options: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
struct NetavarkPort {
    container_port: u16,
    #[serde(default)]
    host_ip: String,
    host_port: u16,
    /// One or more protocols, separated by commas.
    #[serde(default)]
    protocol: String,
    /// Number of consecutive ports, starting at `host_port` and `container_port`. 0 means 1.
    #[serde(default)]
    range: u16,
}

/// Runs the plugin command given in the process arguments.
pub fn run() -> ExitCode {
    // After the lossy conversion, a namespace path that is not UTF-8 is reported as nonexistent.
    let arguments: Vec<String> =
        env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned()).collect();
    let read = || input::read(std::io::stdin().lock()).map_err(|error| format!("standard input: {error}"));
    let done = match &arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["info"] => Ok(Some(json!({ "version": env!("CARGO_PKG_VERSION"), "api_version": API }))),
        ["create"] => read().and_then(|input| create(&input)).map(Some),
        ["setup", netns] => read().and_then(|input| set_up(&input, netns)).map(Some),
        ["teardown", _] => read().and_then(|input| tear_down(&input)).map(|()| None),
        _ => Err("Podman calls this plugin with create, setup NETNS, teardown NETNS or info".into()),
    };
    finish(done.map_err(|reason| json!({ "error": reason })))
}

fn decode<T: serde::de::DeserializeOwned>(input: &[u8]) -> Result<T, String> {
    serde_json::from_slice(input).map_err(|error| format!("cannot parse the request: {error}"))
}

/// Creates the vswitch network for a Podman network, or reuses an existing one.
fn create(input: &[u8]) -> Result<Value, String> {
    let mut reply: Value = decode(input)?;
    let podman: PodmanNetwork = value("the network", reply.clone())?;
    check_supported(&podman)?;

    let routes = routes(&podman)?;
    let has_driver = podman.has_option(DRIVER_OPTION);
    let has_lost_options = podman.has_lost_options();
    let wanted = network_request(podman)?;
    if !wanted.pools.is_empty() {
        check_gateways(&routes, wanted.pools.iter().map(|pool| pool.subnet))?;
    }

    let switch = Switch::at(None).map_err(told)?;
    if has_lost_options && !switch.has_network(&wanted.name).map_err(told)? {
        return Err(explain_lost_options(&wanted));
    }

    let made = switch.network(&wanted, !has_lost_options).map_err(told)?;
    if has_lost_options {
        // This keeps `attach` from recreating the network without its options.
        reply["options"][NETWORK_OPTION] = wanted.name.as_str().into();
    } else {
        if !has_driver {
            check_scope(&wanted, &made)?;
        }
        check_none_omitted(wanted.name.as_str(), &made.options, &wanted.options, made.internal)?;
    }
    switch.compare(&wanted).map_err(told)?;
    check_gateways(&routes, made.ipam.config.iter().filter_map(|config| config.subnet.parse().ok()))?;

    let asked = reply["subnets"].as_array().cloned().unwrap_or_default();
    let subnet = |config: &IpamConfig| {
        let mut subnet = json!({ "subnet": config.subnet });
        if !config.gateway.is_empty() && !made.internal {
            subnet["gateway"] = json!(config.gateway);
        }
        let range =
            asked.iter().find(|asked| asked["subnet"] == config.subnet).map(|asked| &asked["lease_range"]);
        if let Some(range) = range.filter(|range| !range.is_null()) {
            subnet["lease_range"] = range.clone();
        }
        subnet
    };
    reply["subnets"] = made.ipam.config.iter().map(subnet).collect();

    reply["internal"] = made.internal.into();
    reply["ipv6_enabled"] = made.enable_ipv6.into();
    if let Some(encrypted) = made.options.get(ENCRYPTED_OPTION) {
        reply["options"][ENCRYPTED_OPTION] = encrypted.as_str().into();
    }

    // Turn off Podman's IPAM and DNS. The daemon allocates addresses across all hosts, and its gateway serves DNS.
    reply["ipam_options"] = json!({ "driver": "none" });
    reply["dns_enabled"] = false.into();
    Ok(reply)
}

/// Returns the error for a new network whose options Podman has dropped, with the command that creates the network instead.
fn explain_lost_options(wanted: &NetworkCreate) -> String {
    let mut flags = Vec::new();
    if wanted.internal {
        flags.push("--internal".into());
    }
    if wanted.ipv6 {
        flags.push("--ipv6".into());
    }
    for pool in &wanted.pools {
        flags.push(format!("--subnet {}", pool.subnet));
        flags.extend(pool.gateway.map(|gateway| format!("--gateway {gateway}")));
        flags.extend(pool.ip_range.map(|range| format!("--ip-range {range}")));
    }
    flags.extend(wanted.options.iter().map(|(option, value)| format!("-o {option}={value}")));
    flags.push(wanted.name.to_string());

    format!(
        "Podman does not pass a Compose file's driver_opts on, so create the network first: run `vswitchctl network create -d overlay \
         -o encrypted {}`, with a further -o for each of the driver_opts except {NETWORK_OPTION}, or without -d overlay -o encrypted for a \
         network on this host only; the network's name: in the file must equal its {NETWORK_OPTION}, if it has one",
        flags.join(" ")
    )
}

/// Checks that an existing network is shared between hosts if, and only if, a request without [`DRIVER_OPTION`] would create it so.
fn check_scope(wanted: &NetworkCreate, found: &Network) -> Result<(), String> {
    let name = &wanted.name;
    let wants_shared = wanted.driver.is_some();
    match (wants_shared, found.scope == "global") {
        (true, false) => Err(format!(
            "the existing vswitch network {name} exists only on this host: add -o {DRIVER_OPTION}=bridge to accept that, or run \
             `vswitchctl network rm {name}`"
        )),
        (false, true) => Err(format!(
            "the existing vswitch network {name} is shared with other hosts: add -o {NETWORK_OPTION}={name} to accept that, or choose \
             another name"
        )),
        _ => Ok(()),
    }
}

/// Checks that a Podman network uses only supported settings.
///
/// # Errors
/// When it has a setting that vswitch networks do not support.
fn check_supported(podman: &PodmanNetwork) -> Result<(), String> {
    // Accept two IPAM driver names: `host-local`, which matches how vswitch allocates addresses, and `none`, which `podman
    // network inspect` shows for vswitch networks.
    let ipam_driver = podman.ipam_options.as_ref().and_then(|options| options.get("driver"));
    let has_other_ipam = ipam_driver.is_some_and(|name| !["", "host-local", "none"].contains(&name.as_str()));
    let unsupported = [
        (
            podman.network_interface.as_ref().is_some_and(|name| !name.is_empty()),
            "--interface-name",
            "there is no bridge on the host",
        ),
        (has_other_ipam, "--ipam-driver", "vswitch assigns the addresses"),
        (
            podman.network_dns_servers.iter().flatten().next().is_some(),
            "--dns",
            "the gateway forwards queries to the host's DNS servers",
        ),
    ];

    match unsupported.into_iter().find(|(is_given, ..)| *is_given) {
        Some((_, flag, reason)) => Err(format!("{flag} has no effect with vswitch: {reason}; leave it out")),
        None => Ok(()),
    }
}

/// Returns the routes to add to a network's containers.
fn routes(podman: &PodmanNetwork) -> Result<Vec<Route>, String> {
    let route = |PodmanRoute { destination, gateway, metric }: &PodmanRoute| match *gateway {
        Some(gateway) => Ok(Route { destination: *destination, gateway, metric: *metric }),
        None => Err(format!("--route {destination} has no gateway, which vswitch requires")),
    };
    podman.routes.iter().flatten().map(route).collect()
}

/// Checks that the gateway of every route is reachable.
///
/// # Errors
/// When a gateway is not in any of the `subnets`.
fn check_gateways(routes: &[Route], subnets: impl Iterator<Item = IpNet> + Clone) -> Result<(), String> {
    let is_lost = |route: &&Route| !subnets.clone().any(|subnet| subnet.contains(&route.gateway));
    match routes.iter().find(is_lost) {
        Some(Route { destination, gateway, .. }) => Err(format!(
            "--route {destination},{gateway}: the gateway is not in any subnet of the network, so containers cannot reach it"
        )),
        None => Ok(()),
    }
}

/// Builds the request that creates the vswitch network for a Podman network.
fn network_request(podman: PodmanNetwork) -> Result<NetworkCreate, String> {
    let mut options = podman.options.clone().unwrap_or_default();
    let is_bound = options.remove(NETWORK_OPTION).is_some();
    let driver = options.remove(DRIVER_OPTION);
    let [mtu, own_mtu] = MTU_OPTIONS;
    if let Some(mtu) = options.remove(mtu) {
        options.insert(own_mtu.into(), mtu);
    }

    let subnets = podman.subnets.iter().flatten();
    let pools = subnets.map(pool).collect::<Result<Vec<_>, _>>()?;
    // As with Podman's bridge driver, an IPv6 subnet implies `--ipv6`.
    let ipv6 = podman.ipv6_enabled || pools.iter().any(|pool| pool.subnet.addr().is_ipv6());

    Ok(NetworkCreate {
        // As with Docker, a network given with `vswitch.network` defaults to the overlay driver.
        driver: driver.or_else(|| is_bound.then(|| "overlay".into())),
        pools,
        internal: podman.internal,
        ipv6,
        options,
        ..NetworkCreate::named(network_name(&podman)?)
    })
}

/// Returns the name of the vswitch network for a Podman network.
fn network_name(podman: &PodmanNetwork) -> Result<Name, String> {
    let bound = podman.options.as_ref().and_then(|options| options.get(NETWORK_OPTION));
    let name = bound.unwrap_or(&podman.name);
    name.parse().map_err(|error| {
        format!(
            "{name:?} is not a valid vswitch network name: {error}; set a name with -o {NETWORK_OPTION}=NAME"
        )
    })
}

fn pool(subnet: &Subnet) -> Result<Pool, String> {
    let ip_range = match &subnet.lease_range {
        Some(LeaseRange { start_ip: Some(first), end_ip: Some(last) }) => Some(range(*first, *last)?),
        Some(LeaseRange { start_ip: None, end_ip: None }) | None => None,
        Some(_) => return Err(format!("the range of {} needs a first and a last address", subnet.subnet)),
    };
    Ok(Pool { subnet: subnet.subnet, gateway: subnet.gateway, ip_range, aux_addresses: BTreeMap::new() })
}

/// Converts an address range to a prefix. The range may omit the first and last address of the prefix, as Podman's ranges do.
fn range(first: IpAddr, last: IpAddr) -> Result<IpNet, String> {
    let bits = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => (u128::from(u32::from(ip)), 32),
        IpAddr::V6(ip) => (u128::from(ip), 128),
    };
    let (low, width) = bits(first);
    let (high, _) = bits(last);

    let prefixes =
        (0..=width).rev().filter_map(|length| IpNet::new(first, length).ok()).map(|net| net.trunc());
    let fits = |net: &IpNet| {
        let begin = bits(net.network()).0;
        let end = bits(net.broadcast()).0;
        (begin..=begin + 1).contains(&low) && (end.saturating_sub(1)..=end).contains(&high)
    };
    prefixes.into_iter().find(fits).ok_or_else(|| {
        format!("the range {first} to {last} is not a CIDR prefix; pass a prefix to --ip-range")
    })
}

fn set_up(input: &[u8], netns: &str) -> Result<Value, String> {
    let request: Attachment = decode(input)?;
    let container = container_id(&request.container_id);
    let wanted = Wanted {
        runtime: Runtime::Podman,
        container,
        name: container_name(&request.container_name, &container),
        labels: BTreeMap::new(),
        netns: netns.into(),
        network: network_name(&request.network)?,
        interface: interface(&request.network_options)?,
        settings: EndpointConfig {
            origin: request.network.name.clone(),
            routes: routes(&request.network)?,
            ..settings(&request.network_options)?
        },
        publish: ports(request.port_mappings.as_deref().unwrap_or_default())?,
    };

    let cluster_ports = cluster_ports(&request.network_options)?;
    let host_ports: BTreeSet<_> = wanted.publish.iter().filter_map(PortRequest::host_key).collect();
    if cluster_ports.iter().filter_map(PortRequest::host_key).any(|port| host_ports.contains(&port)) {
        return Err(PUBLISHED_TWICE.into());
    }

    let switch = Switch::at(None).map_err(told)?;
    let Given { interface, name_server } = attach(&switch, wanted, request.network)?;
    if let Err(refusal) = switch.change_ports(Call::post, &container, cluster_ports) {
        // Ignore cleanup errors, so that the original failure is reported.
        let _ = switch.detach(&container, |other| other.name == interface.name);
        return Err(told(refusal));
    }

    let Interface { name, mac, addresses, .. } = interface;
    let subnets: Vec<Value> =
        addresses.iter().map(|a| json!({ "ipnet": a.address, "gateway": a.gateway })).collect();
    let servers: Vec<IpAddr> = name_server.into_iter().collect();
    let interface = json!({ "mac_address": mac, "subnets": subnets });
    Ok(json!({
        "interfaces": { name: interface },
        "dns_server_ips": servers,
        "dns_search_domains": [],
    }))
}

/// Connects a container to a network. If the vswitch network was removed, for example by a prune, it is recreated.
fn attach(switch: &Switch, wanted: Wanted, network: PodmanNetwork) -> Result<Given, String> {
    let name = wanted.network.clone();
    let encrypted = network.options.iter().flatten().filter(|(option, _)| *option == ENCRYPTED_OPTION);
    let options = encrypted.map(|(option, value)| (option.clone(), value.clone())).collect();
    let required = NetworkCreate { options, ..NetworkCreate::named(name.clone()) };

    let attach = || {
        // The vswitch network may have been removed, and created again without encryption.
        if !required.options.is_empty() {
            switch.compare(&required)?;
        }
        switch.attach(wanted.clone())
    };

    let failure = match attach() {
        Err(failure) if switch.has_network(&name).is_ok_and(|has| !has) => failure,
        given => return given.map_err(told),
    };

    if network.has_option(NETWORK_OPTION) && !network.has_option(DRIVER_OPTION) {
        // The vswitch network cannot be recreated, because the Podman network does not record which driver it had.
        let remedy = "recreate it with podman network create, or with vswitchctl network create";
        return Err(format!("{}: {remedy} {name}", told(failure)));
    }

    switch.network(&network_request(network)?, true).map_err(told)?;
    attach().map_err(told)
}

fn interface(options: &Options) -> Result<InterfaceName, String> {
    let name = &options.interface_name;
    name.parse().map_err(|error| format!("{name}: {error}"))
}

fn cluster_ports(options: &Options) -> Result<Vec<PortRequest>, String> {
    let text = options.options.as_ref().and_then(|options| options.get(PUBLISH_OPTION));
    port_syntax::cluster_ports(text.map_or("", String::as_str))
}

fn settings(options: &Options) -> Result<EndpointConfig, String> {
    let mut config = EndpointConfig::default();
    for (option, value) in options.options.iter().flatten().filter(|(option, _)| *option != PUBLISH_OPTION) {
        if option != RATE_OPTION {
            return Err(format!(
                "vswitch does not support the per-container network option {option}; remove it, or put a semicolon before it if it is \
                 part of {PUBLISH_OPTION}"
            ));
        }
        let rate = value.parse::<Rate>().map_err(|error| format!("invalid {option} {value:?}: {error}"))?;
        (config.ingress, config.egress) = (Some(rate), Some(rate));
    }

    for ip in options.static_ips.iter().flatten().filter(|ip| !ip.is_unspecified()) {
        request_address(&mut config.ipv4, &mut config.ipv6, *ip)?;
    }

    let mac = options.static_mac.as_deref().filter(|mac| !mac.is_empty());
    config.mac = mac.map(|mac| mac.parse().map_err(|error| format!("{mac}: {error}"))).transpose()?;
    // Podman's aliases include the short container ID and the host name. Skip aliases that are not valid names.
    config.aliases = options.aliases.iter().flatten().filter_map(|alias| alias.parse().ok()).collect();
    Ok(config)
}

fn ports(mappings: &[NetavarkPort]) -> Result<Vec<PortRequest>, String> {
    let mut requests = Vec::new();
    for mapping in mappings {
        let host_ip = match mapping.host_ip.as_str() {
            "" => None,
            ip => Some(address::ip(ip).map_err(|_| format!("{ip} is not an IP address"))?),
        };

        let protocols = if mapping.protocol.is_empty() { "tcp" } else { &mapping.protocol };
        for protocol in protocols.split(',') {
            let protocol = match protocol {
                "tcp" => Protocol::Tcp,
                "udp" => Protocol::Udp,
                other => {
                    return Err(format!("cannot publish {other} ports; only tcp and udp are supported"));
                }
            };
            for number in 0..mapping.range.max(1) {
                let port =
                    |first: u16| first.checked_add(number).ok_or("a port range cannot go beyond 65535");
                requests.push(PortRequest {
                    container_port: port(mapping.container_port)?,
                    protocol,
                    host_ip,
                    host_ports: Some(PortRange::one(port(mapping.host_port)?)),
                    ..PortRequest::default()
                });
            }
        }
    }
    Ok(requests)
}

fn tear_down(input: &[u8]) -> Result<(), String> {
    let request: Attachment = decode(input)?;
    let name = &request.network_options.interface_name;
    let switch = Switch::at(None).map_err(told)?;
    let container = container_id(&request.container_id);

    // The container may stay in other networks. Ignore errors, because the ports are missing after a failed setup.
    let _ = switch.change_ports(
        Call::delete,
        &container,
        cluster_ports(&request.network_options).unwrap_or_default(),
    );

    match switch.detach(&container, |interface| interface.name == *name) {
        // An unreachable daemon is not an error. When it restarts, it removes containers whose network namespace no longer
        // exists.
        Err(error) if error.is_unreachable() => {
            eprintln!(
                "vswitch-netavark: {error}; vswitchd will remove the interface when it is running again"
            );
            Ok(())
        }
        done => done.map_err(told),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_of_podman_become_the_daemons() {
        let request = |text: &str| network_request(serde_json::from_str(text).unwrap());
        let plain = request(r#"{"name":"red","options":null,"subnets":null}"#).unwrap();
        assert_eq!((plain.name.as_str(), plain.driver), ("red", None));
        let full = request(
            r#"{"name":"blue","driver":"vswitch","id":"x","internal":true,"ipv6_enabled":true,
                "options":{"vswitch.network":"shared","mtu":"1300","vswitch.egress":"off"},
                "subnets":[{"subnet":"10.5.0.0/24","gateway":"10.5.0.1",
                    "lease_range":{"start_ip":"10.5.0.129","end_ip":"10.5.0.254"}}]}"#,
        )
        .unwrap();
        assert_eq!((full.name.as_str(), full.driver.as_deref()), ("shared", Some("overlay")));
        assert!(full.internal && full.ipv6);
        let options: Vec<(&str, &str)> = full.options.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        assert_eq!(options, [("com.docker.network.driver.mtu", "1300"), ("vswitch.egress", "off")]);
        assert_eq!(full.pools[0].ip_range, "10.5.0.128/25".parse().ok());
        let local =
            request(r#"{"name":"a","options":{"vswitch.network":"b","vswitch.driver":"bridge"}}"#).unwrap();
        assert_eq!(local.driver.as_deref(), Some("bridge"));
        assert!(request(r#"{"name":"a b"}"#).unwrap_err().contains("-o vswitch.network=NAME"));
    }

    #[test]
    fn ranges_are_prefixes() {
        let range = |first: &str, last: &str| range(first.parse().unwrap(), last.parse().unwrap());
        for (first, last, prefix) in [
            ("10.0.0.0", "10.0.0.255", "10.0.0.0/24"),
            ("10.0.0.1", "10.0.0.254", "10.0.0.0/24"),
            ("10.0.0.129", "10.0.0.254", "10.0.0.128/25"),
            ("fd00::1", "fd00::ffff", "fd00::/112"),
        ] {
            assert_eq!(range(first, last), Ok(prefix.parse().unwrap()));
        }
        assert!(range("10.0.0.5", "10.0.0.99").unwrap_err().contains("is not a CIDR prefix"));
    }

    #[test]
    fn settings_without_effect_are_refused() {
        for (settings, told) in [
            (r#""network_interface":"br7""#, "--interface-name"),
            (r#""ipam_options":{"driver":"dhcp"}"#, "--ipam-driver"),
            (r#""network_dns_servers":["192.0.2.53"]"#, "--dns"),
        ] {
            let network: PodmanNetwork =
                serde_json::from_str(&format!(r#"{{"name":"a",{settings}}}"#)).unwrap();
            assert!(check_supported(&network).unwrap_err().starts_with(told));
        }
        let plain = r#"{"name":"a","network_interface":"","ipam_options":{},"network_dns_servers":null}"#;
        assert_eq!(check_supported(&serde_json::from_str(plain).unwrap()), Ok(()));
        let half =
            r#"{"name":"a","subnets":[{"subnet":"10.0.0.0/24","lease_range":{"start_ip":"10.0.0.9"}}]}"#;
        let refused = network_request(serde_json::from_str(half).unwrap()).unwrap_err();
        assert!(refused.contains("a first and a last address"), "{refused}");
        let options = r#"{"interface_name":"eth0","options":{"host_interface_name":"v7"}}"#;
        assert!(
            settings(&serde_json::from_str(options).unwrap()).unwrap_err().contains("host_interface_name")
        );
    }

    #[test]
    fn routes_need_a_gateway_that_containers_reach() {
        let told = |route: &str| -> Result<Option<u32>, String> {
            let network = format!(r#"{{"name":"a","routes":[{{"destination":"192.0.2.0/24",{route}}}]}}"#);
            let routes = routes(&serde_json::from_str(&network).unwrap())?;
            check_gateways(&routes, ["10.5.0.0/24".parse().unwrap()].into_iter())?;
            Ok(routes[0].metric)
        };
        // Netavark 2 names the type of each route.
        assert_eq!(told(r#""gateway":"10.5.0.7","metric":7,"route_type":null"#), Ok(Some(7)));
        assert_eq!(told(r#""gateway":"10.5.0.7""#), Ok(None));
        assert!(told(r#""gateway":"10.6.0.7""#).unwrap_err().contains("is not in any subnet"));
        assert!(told(r#""route_type":"blackhole""#).unwrap_err().contains("has no gateway"));
    }

    #[test]
    fn port_mappings_are_taken_apart() {
        let mappings: Vec<NetavarkPort> = serde_json::from_str(
            r#"[{"container_port":80,"host_ip":"","host_port":8080,"protocol":"tcp,udp","range":2}]"#,
        )
        .unwrap();
        let shown = ports(&mappings)
            .unwrap()
            .iter()
            .map(|r| format!("{}->{}", r.host_ports.unwrap(), r.container()))
            .collect::<Vec<_>>();
        assert_eq!(shown, ["8080->80/tcp", "8081->81/tcp", "8080->80/udp", "8081->81/udp"]);
        let sctp: Vec<NetavarkPort> =
            serde_json::from_str(r#"[{"container_port":80,"host_port":8080,"protocol":"sctp"}]"#).unwrap();
        assert!(ports(&sctp).unwrap_err().contains("tcp and udp"));
    }
}
