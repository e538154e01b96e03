//! Implements the CNI commands, one function each.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use serde_json::Value;
use vswitch_proto::api::{EndpointConfig, Info, Interface, NetworkCreate, Pool};
use vswitch_proto::command::Runtime;
use vswitch_proto::command::options::{EGRESS_OPTION, PARENT_OPTION};

use super::call::Call;
use super::config::{Addresses, Config, ValidAttachment};
use super::failure::Failure;
use super::ipam::{self, Allocated};
use super::reply;
use super::version::Step;
use crate::switch::{Given, Switch, Wanted, container_id, optional};

/// Label that holds the container ID assigned by the runtime.
const CONTAINER_LABEL: &str = "cni.container";

/// Runs a CNI command. Returns `None` if the command produces no result.
pub(super) fn carry_out(call: &Call, config: Config) -> Result<Option<Value>, Failure> {
    let switch = Switch::at(config.socket.clone())?;
    match call.step {
        Step::Add => add(&switch, call, config).map(Some),
        Step::Del => del(&switch, call, &config).map(|()| None),
        Step::Check => check(&switch, call, &config).map(|()| None),
        Step::Gc => collect(&switch, call, &config).map(|()| None),
        Step::Status => status(&switch, call, &config).map(|()| None),
        Step::Version => Ok(None),
    }
}

fn add(switch: &Switch, call: &Call, mut config: Config) -> Result<Value, Failure> {
    if !Path::new(&call.netns).exists() {
        let message = format!("CNI_NETNS is {}, which does not exist", call.netns);
        return Err(Failure::new(Failure::NO_CONTAINER, message));
    }

    // Copy the requested settings before the IPAM result is merged into them. An existing network only has to match what the user
    // configured.
    let asked = config.network.clone();
    let options = &mut config.network.options;
    // The gateway always masquerades, whereas a LAN never does.
    if config.forbids_masquerading && !options.contains_key(PARENT_OPTION) {
        options.entry(EGRESS_OPTION.into()).or_insert_with(|| "off".into());
    }

    let allocated = match &config.addresses {
        Addresses::Delegated(plugin) => ipam::allocate(plugin, call)?,
        Addresses::Own | Addresses::Allocator => Allocated::default(),
    };

    let merged = take_over(&mut config, &allocated);
    let given = merged.and_then(|()| attach(switch, call, &config, &asked, &allocated));
    // Ignore cleanup errors, so that the original failure is reported.
    let given = given.inspect_err(|_| _ = pass_on(call, &config, "DEL"))?;

    match config.addresses {
        Addresses::Allocator => Ok(reply::allocated(&config, &given)),
        Addresses::Own | Addresses::Delegated(_) => Ok(reply::added(&config, &call.netns, &given)),
    }
}

/// Runs a CNI command in the IPAM plugin, if the configuration names one.
fn pass_on(call: &Call, config: &Config, command: &str) -> Result<(), Failure> {
    let Addresses::Delegated(plugin) = &config.addresses else { return Ok(()) };
    ipam::delegate(plugin, call, command).map(drop)
}

/// Adds the addresses from an IPAM plugin to the configuration, along with their subnets and DNS settings if none are configured.
fn take_over(config: &mut Config, allocated: &Allocated) -> Result<(), Failure> {
    if config.dns.is_none() {
        config.dns = allocated.dns.clone().filter(|dns| dns["nameservers"][0].is_string());
    }

    let knows_subnets = !config.network.pools.is_empty();
    for ip in &allocated.ips {
        config.runtime.add_address("the result of ipam.type", &ip.address.to_string())?;
        config.network.ipv6 |= ip.address.addr().is_ipv6();
        if !knows_subnets {
            let subnet = ip.address.trunc();
            let pool = Pool { subnet, gateway: ip.gateway, ip_range: None, aux_addresses: BTreeMap::new() };
            config.network.pools.push(pool);
        }
    }
    Ok(())
}

/// Finds or creates the network, checks that it has the requested settings, and connects the container to it.
fn attach(
    switch: &Switch,
    call: &Call,
    config: &Config,
    asked: &NetworkCreate,
    allocated: &Allocated,
) -> Result<Given, Failure> {
    let made = switch.network(&config.network, config.may_create).map_err(|error| {
        // The network may exist in a cluster that this node has yet to join.
        let info = error.is_not_found().then(|| switch.info().ok()).flatten();
        let reason = info.as_ref().and_then(pending_join);
        reason.map_or_else(|| error.into(), |reason| Failure::new(Failure::TRY_AGAIN, reason))
    })?;

    switch.compare(asked)?;
    for (key, is_set) in [("internal", made.internal), ("ipv6", made.enable_ipv6)] {
        if is_set && config.absent.contains(&key) {
            return Err(Failure::config(format!(
                "{key} is false, but the vswitch network {} was created with --{key}; omit the key, or remove that network first",
                made.name
            )));
        }
    }

    if config.has_host {
        switch.connect_host(&made)?;
    }

    let is_bare = config.addresses == Addresses::Allocator;
    let runtime = &config.runtime;
    let mut labels = BTreeMap::from([(CONTAINER_LABEL.to_owned(), call.container.clone())]);
    if let Some(namespace) = call.arguments.get("K8S_POD_NAMESPACE") {
        labels.insert("io.kubernetes.pod.namespace".into(), namespace.clone());
    }

    let gateways: Vec<IpAddr> =
        made.ipam.config.iter().filter_map(|pool| pool.gateway.parse().ok()).collect();
    let routes = allocated.routes_beside(&gateways);
    let wanted = Wanted {
        runtime: call.runtime(),
        container: call.id(),
        name: call.name(),
        labels,
        netns: call.netns.clone(),
        network: config.network.name.clone(),
        interface: call.interface.clone().ok_or_else(|| Failure::config("CNI_IFNAME is missing"))?,
        settings: EndpointConfig {
            ipv4: runtime.ipv4,
            ipv6: runtime.ipv6,
            mac: runtime.mac.filter(|_| !is_bare),
            aliases: runtime.aliases.clone(),
            interface: None,
            ingress: runtime.ingress,
            egress: runtime.egress,
            is_bare,
            origin: config.name.clone(),
            routes: routes.clone(),
        },
        publish: runtime.publish.clone(),
    };

    let mut given = switch.attach(wanted)?;
    for route in routes.into_iter().filter(|route| route.destination.prefix_len() == 0) {
        given.interface.gateways.retain(|gateway| !route.destination.contains(gateway));
        given.interface.gateways.push(route.gateway);
    }
    Ok(given)
}

/// Returns a predicate that matches the interface that the command applies to.
fn is_it<'a>(call: &'a Call, config: &'a Config) -> impl Fn(&Interface) -> bool + 'a {
    |interface| {
        let is_bare = config.addresses == Addresses::Allocator;
        interface.name == call.interface_name() && interface.is_bare == is_bare
    }
}

fn del(switch: &Switch, call: &Call, config: &Config) -> Result<(), Failure> {
    let detached = match switch.detach(&call.id(), is_it(call, config)) {
        // An unreachable daemon is not an error. When it restarts, it removes containers whose network namespace no longer
        // exists.
        Err(error) if error.is_unreachable() => {
            eprintln!("vswitch-cni: {error}; vswitchd will remove the interface when it is running again");
            Ok(())
        }
        done => done.map_err(Failure::from),
    };
    pass_on(call, config, "DEL").and(detached)
}

fn check(switch: &Switch, call: &Call, config: &Config) -> Result<(), Failure> {
    let Some(previous) = &config.previous else {
        return Err(Failure::config("prevResult is missing, but CHECK requires it"));
    };
    let wrong = |message: String| Failure::new(Failure::OWN, message);

    // A later plugin in the chain, such as `tuning`, may have changed the MAC address, and then recorded it in the result.
    let mac = ipam::mac_of(previous, call.interface_name());
    let found = match mac {
        Some(mac) => switch.interfaces_with_mac(&call.id(), call.interface_name(), mac),
        None => switch.interfaces(&call.id(), true),
    };
    let found = found.map_err(|error| match error.is_not_found() {
        true => Failure::new(Failure::NO_CONTAINER, format!("vswitch has no container {}", call.container)),
        false => error.into(),
    })?;
    if !found.running || found.sandbox != call.netns {
        return Err(wrong(format!(
            "according to vswitchd, the container is not running in the network namespace {}",
            call.netns
        )));
    }

    let is_it = is_it(call, config);
    let Some(interface) = found.interfaces.iter().find(|interface| is_it(interface)) else {
        return Err(wrong(format!("vswitch has no interface {} for the container", call.interface_name())));
    };
    if let Some(problem) = interface.problems.first() {
        return Err(wrong(match mac {
            Some(mac) if mac != interface.mac => {
                format!(
                    "{problem} (prevResult has the MAC address {mac}, and vswitch assigned {})",
                    interface.mac
                )
            }
            _ => problem.clone(),
        }));
    }

    if config.addresses != Addresses::Allocator && mac.is_none() {
        return Err(wrong(format!("prevResult has no interface {} with a MAC address", interface.name)));
    }

    let ips = previous.get("ips").and_then(Value::as_array);
    let told: Vec<&str> = ips.into_iter().flatten().filter_map(|ip| ip["address"].as_str()).collect();
    for address in &interface.addresses {
        let address = address.address.to_string();
        if !told.contains(&address.as_str()) {
            return Err(wrong(format!(
                "{} has the address {address}, which is missing from prevResult",
                interface.name
            )));
        }
    }

    pass_on(call, config, "CHECK")
}

/// Implements `GC`: removes this network's interfaces that the runtime does not list as valid. Continues after a failure, and
/// reports the first one.
fn collect(switch: &Switch, call: &Call, config: &Config) -> Result<(), Failure> {
    let Some(valid) = &config.valid else {
        let message = "cni.dev/valid-attachments is missing: without it, GC would remove every interface";
        return Err(Failure::config(message));
    };
    collect_invalid(switch, config, valid).and(pass_on(call, config, "GC"))
}

fn collect_invalid(switch: &Switch, config: &Config, valid: &[ValidAttachment]) -> Result<(), Failure> {
    let is_valid = |container: &str, interface: &Interface| {
        let mut valid = valid.iter().filter(|valid| valid.interface == interface.name);
        valid.any(|valid| container_id(&valid.container).to_string() == container)
    };

    let mut outcome = Ok(());
    // Skip Podman's containers. Podman does not use GC, and its networks may have the same names.
    for container in switch.containers()?.iter().filter(|container| container.kind == Runtime::Cni.name()) {
        let Ok(id) = container.id.parse() else { continue };
        let is_left =
            |interface: &Interface| interface.origin == config.name && !is_valid(&container.id, interface);
        let removed = switch.interfaces(&id, false).and_then(|found| {
            let mut left = found.interfaces.iter().filter(|interface| is_left(interface));
            // A running container may belong to another runtime, or may have started after the runtime made its list.
            left.try_for_each(|left| switch.detach_unused(&id, left))
        });
        // The container may have been removed in the meantime.
        outcome = outcome.and(optional(removed).map(drop).map_err(Failure::from));
    }
    outcome
}

/// Returns the daemon's explanation if it is configured to join a cluster, but is not a member.
fn pending_join(info: &Info) -> Option<&str> {
    let cluster = &info.cluster;
    (cluster.state == "alone" && !cluster.reason.is_empty()).then_some(cluster.reason.as_str())
}

fn status(switch: &Switch, call: &Call, config: &Config) -> Result<(), Failure> {
    let info = switch.info().map_err(|error| {
        let message = format!("{error}; containers have no connectivity until you start vswitchd");
        Failure::new(Failure::LIMITED, message)
    })?;

    let is_shared = || match switch.network(&config.network, false) {
        Ok(network) => network.scope == "global",
        Err(_) => config.network.driver.as_deref() == Some("overlay"),
    };
    if let Some(reason) = pending_join(&info).filter(|_| is_shared()) {
        return Err(Failure::new(Failure::NOT_AVAILABLE, reason));
    }

    let cluster = &info.cluster;
    // In a network that exists, containers can start from spare addresses.
    let is_missing = || is_shared() && switch.network(&config.network, false).is_err();
    if cluster.state != "alone" && !cluster.has_quorum && is_missing() {
        let message = format!(
            "network {} is an overlay network and the cluster has no quorum, so it cannot be created; see vswitchctl cluster health",
            config.network.name
        );
        return Err(Failure::new(Failure::NOT_AVAILABLE, message));
    }

    pass_on(call, config, "STATUS")
}
