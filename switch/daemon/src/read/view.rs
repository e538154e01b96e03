//! Converts a state snapshot into the API's network and container types, which are modeled on Docker's. The functions are pure:
//! the current time is passed as `now`.
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use vswitch_proto::api;
use vswitch_proto::command::{
    Addresses, Attachment, ContainerKind, Driver, NetnsSource, NetworkKind, RATE_OPTION,
};
use vswitch_proto::id::{EndpointId, Name};

use super::ports::{self, attachments};
use super::settings;
use vswitch_state::docker::unused_ipv6;
use vswitch_state::plan::{Settings, rates};
use vswitch_state::shared::Lease;
use vswitch_state::{Container, Endpoint, Interface, Network, Phase, State, View};

/// Describes a network with its running containers. For an overlay network, these include the containers on all nodes.
pub fn network(view: View<'_>, settings: &Settings, network: &Network) -> api::Network {
    let is_shared = network.driver == Driver::Overlay;
    let containers = if is_shared { leased(view, network) } else { running(view.local, network) };
    let configuration = network.configuration();
    if let Some(configuration) = configuration {
        return config_only(network, configuration);
    }

    api::Network {
        name: network.name.to_string(),
        id: network.id.to_string(),
        created: rfc3339(network.created_at_ms),
        scope: if is_shared { "global" } else { "local" }.into(),
        driver: network.driver_name().into(),
        enable_ipv4: network.pools.iter().any(|pool| pool.gateway.is_ipv4()),
        enable_ipv6: network.ipv6,
        ipam: ipam(network),
        internal: network.internal,
        attachable: is_shared || network.options.attachable,
        ingress: false,
        config_from: api::ConfigFrom {
            network: network.options.config_from.as_deref().unwrap_or_default().into(),
        },
        config_only: false,
        wire: network.kind == NetworkKind::Wire,
        mtu: Some(settings.mtu_of(view, network)),
        containers,
        options: network.driver_options(),
        labels: network.labels.clone(),
    }
}

/// Describes a config-only network, with the settings that networks created from it inherit.
fn config_only(network: &Network, configuration: api::NetworkCreate) -> api::Network {
    let config = configuration.pools.iter().map(|pool| api::IpamConfig {
        subnet: pool.subnet.to_string(),
        ip_range: pool.ip_range.map(|range| range.to_string()).unwrap_or_default(),
        gateway: pool.gateway.map(|gateway| gateway.to_string()).unwrap_or_default(),
        auxiliary_addresses: pool.aux_addresses.iter().map(|(k, v)| (k.clone(), v.to_string())).collect(),
    });
    api::Network {
        name: network.name.to_string(),
        id: network.id.to_string(),
        created: rfc3339(network.created_at_ms),
        scope: "local".into(),
        driver: network.driver_name().into(),
        enable_ipv4: true,
        enable_ipv6: configuration.ipv6,
        ipam: api::Ipam { driver: "default".into(), options: BTreeMap::new(), config: config.collect() },
        internal: false,
        attachable: false,
        ingress: false,
        config_from: api::ConfigFrom::default(),
        config_only: true,
        wire: configuration.wire,
        mtu: None,
        containers: BTreeMap::new(),
        options: configuration.options,
        labels: configuration.labels,
    }
}

fn ipam(network: &Network) -> api::Ipam {
    let config = network.pools.iter().map(|pool| api::IpamConfig {
        subnet: pool.subnet.to_string(),
        ip_range: pool.ip_range.map(|range| range.to_string()).unwrap_or_default(),
        gateway: pool.gateway.to_string(),
        auxiliary_addresses: pool.aux_addresses.iter().map(|(k, v)| (k.clone(), v.to_string())).collect(),
    });
    let driver = match network.kind.has_addresses() {
        true if network.options.dhcp => "dhcp",
        true => "default",
        false => "null",
    };
    api::Ipam { driver: driver.into(), options: BTreeMap::new(), config: config.collect() }
}

fn running(state: &State, network: &Network) -> BTreeMap<String, api::NetworkContainer> {
    let shown = |endpoint: &Endpoint| {
        let container = state.container(&endpoint.container).filter(|c| c.phase == Phase::Running)?;
        let addresses =
            endpoint.interface.as_ref().map(|interface| state.used_interface(endpoint, interface).granted());
        let row = network_container(network, &container.name, &endpoint.id, addresses);
        Some((container.shown_id().to_string(), api::NetworkContainer { owner: owner(container), ..row }))
    };
    state.endpoints_in(&network.id).filter_map(shown).collect()
}

fn leased(view: View<'_>, network: &Network) -> BTreeMap<String, api::NetworkContainer> {
    let shown = |lease: &Lease| {
        let row =
            network_container(network, &lease.container_name, &lease.endpoint, Some(lease.used_addresses()));
        let here = view.local.endpoint(&lease.endpoint).and_then(|e| view.local.container(&e.container));
        let owner = here.map(owner).unwrap_or_default();
        (key_of(view, lease), api::NetworkContainer { owner, ..row })
    };
    view.shared.leases_in(&network.id).map(shown).collect()
}

/// Returns the key for a container in the API's description of an overlay network. This is normally the container ID. Hosts
/// cloned from one disk image can have containers with the same ID. Each duplicate then gets `ep-` followed by its endpoint ID,
/// as Docker does for endpoints on other hosts.
fn key_of(view: View<'_>, lease: &Lease) -> String {
    let shared = view.shared;
    let container = lease.container;
    let own = shared.lease_at((container, view.me), &lease.network);
    let first = own.or_else(|| shared.lease_anywhere(&container, &lease.network));
    match first.is_none_or(|first| first.endpoint == lease.endpoint) {
        true => container.to_string(),
        false => format!("ep-{}", lease.endpoint),
    }
}

/// Returns the name of the program that manages a container, or an empty string for a container that vswitchd runs itself.
fn owner(container: &Container) -> String {
    if container.is_lab() { String::new() } else { container.kind.name().into() }
}

fn network_container(
    network: &Network,
    name: &Name,
    endpoint: &EndpointId,
    addresses: Option<Addresses>,
) -> api::NetworkContainer {
    let cidr = |address: Option<String>, v6: bool| match (address, prefix_len(network, v6)) {
        (Some(address), Some(len)) => format!("{address}/{len}"),
        _ => String::new(),
    };
    api::NetworkContainer {
        name: name.to_string(),
        endpoint_id: endpoint.to_string(),
        mac_address: addresses.map(|a| a.mac.to_string()).unwrap_or_default(),
        ipv4_address: cidr(addresses.and_then(|a| a.ipv4).map(|ip| ip.to_string()), false),
        ipv6_address: cidr(addresses.and_then(|a| a.ipv6).map(|ip| ip.to_string()), true),
        owner: String::new(),
    }
}

fn prefix_len(network: &Network, v6: bool) -> Option<u8> {
    network
        .pools
        .iter()
        .map(|pool| pool.subnet)
        .find(|net| net.addr().is_ipv6() == v6)
        .map(|net| net.prefix_len())
}

/// Returns a container's row in a listing.
pub fn summary(view: View<'_>, container: &Container, now: SystemTime) -> api::ContainerSummary {
    let command = match &container.kind {
        ContainerKind::Lab(spec) => spec.words().map(String::as_str).collect::<Vec<&str>>().join(" "),
        ContainerKind::Adopted(_) if container.kind.is_host() => "this host".into(),
        ContainerKind::Adopted(spec) => netns_path(&spec.source),
        ContainerKind::Owned(_) => String::new(),
        ContainerKind::Vm(spec) => spec.sockets.protocol.name().into(),
    };

    let mut networks =
        Vec::from_iter(attachments(view.local, container).filter_map(|(_, a)| view.network(&a.network)));
    // A lab node without links is in `none`, even if its engine has connected it.
    if networks.len() > 1 {
        networks.retain(|network| network.driver != Driver::None);
    }

    api::ContainerSummary {
        id: container.shown_id().to_string(),
        names: container.name.to_string(),
        command,
        created_at: rfc3339(container.created_at_ms),
        state: phase_name(&container.phase).into(),
        status: status(container, now),
        kind: container.kind.name().into(),
        networks: networks.iter().map(|network| network.name.to_string()).collect(),
        ports: ports::listed(view, container),
        labels: container.labels().clone(),
        waits_for: String::new(),
    }
}

/// Returns whether a container record appears in listings. An external runtime's container has one record per endpoint, and only
/// the first is listed. A lab node stands for the records of its engine, unless only those are running, as after a restart.
pub fn is_shown(state: &State, container: &Container) -> bool {
    if state
        .node_of(container)
        .is_some_and(|node| node.phase == Phase::Running || container.phase != Phase::Running)
    {
        return false;
    }

    state.endpoints_of_workload(container).next().is_none_or(|first| first.id == container.id)
}

fn phase_name(phase: &Phase) -> &'static str {
    match phase {
        Phase::Created => "created",
        Phase::Running => "running",
        Phase::Exited { .. } => "exited",
    }
}

fn status(container: &Container, now: SystemTime) -> String {
    let since = |at_ms: Option<u64>| {
        let at = UNIX_EPOCH + Duration::from_millis(at_ms.unwrap_or(container.created_at_ms));
        roughly(now.duration_since(at).unwrap_or_default())
    };
    match &container.phase {
        Phase::Created => "Created".into(),
        Phase::Running => format!("Up {}", since(container.started_at_ms)),
        Phase::Exited { code, .. } => format!("Exited ({code}) {} ago", since(container.finished_at_ms)),
    }
}

/// Formats an approximate duration as Docker does, such as `About an hour`.
fn roughly(duration: Duration) -> String {
    let s = duration.as_secs();
    match s {
        0 => "Less than a second".into(),
        1 => "1 second".into(),
        2..60 => format!("{s} seconds"),
        60..120 => "About a minute".into(),
        120..3600 => format!("{} minutes", s / 60),
        3600..7200 => "About an hour".into(),
        7200..172_800 => format!("{} hours", s / 3600),
        172_800..1_209_600 => format!("{} days", s / 86_400),
        1_209_600..5_184_000 => format!("{} weeks", s / 604_800),
        _ => format!("{} months", s / 2_592_000),
    }
}

/// Describes a container for `inspect`. `pid` is 0 if the container is not running, and `dir` is the directory with its files.
pub fn container(view: View<'_>, container: &Container, pid: u32, dir: &Path) -> api::Container {
    let file = |name: &str| match container.kind {
        ContainerKind::Lab(_) => dir.join(name).display().to_string(),
        ContainerKind::Adopted(_) | ContainerKind::Owned(_) | ContainerKind::Vm(_) => String::new(),
    };
    let words: Vec<String> = container.lab().map(|spec| spec.words().cloned().collect()).unwrap_or_default();
    let mut words = words.into_iter();

    api::Container {
        id: container.shown_id().to_string(),
        name: format!("/{}", container.name),
        created: rfc3339(container.created_at_ms),
        path: words.next().unwrap_or_default(),
        args: words.collect(),
        state: container_state(container, pid),
        image: rootfs(container),
        platform: "linux".into(),
        driver: String::new(),
        mount_label: String::new(),
        process_label: String::new(),
        app_armor_profile: String::new(),
        exec_ids: None,
        kind: container.kind.name().into(),
        hostname_path: file("hostname"),
        hosts_path: file("hosts"),
        resolv_conf_path: file("resolv.conf"),
        log_path: file("log"),
        restart_count: container.restarts,
        mounts: container.lab().map(|spec| settings::mounts(&spec.settings)).unwrap_or_default(),
        config: container_config(container),
        host_config: host_config(view, container),
        network_settings: network_settings(view, container, pid),
        waits_for: Vec::new(),
    }
}

/// Returns a container's root directory, which is shown where Docker shows the image.
fn rootfs(container: &Container) -> String {
    match &container.kind {
        ContainerKind::Lab(spec) => spec.rootfs.clone().unwrap_or_default(),
        ContainerKind::Adopted(_) | ContainerKind::Owned(_) | ContainerKind::Vm(_) => String::new(),
    }
}

fn container_state(container: &Container, pid: u32) -> api::ContainerState {
    let (exit_code, error) = match &container.phase {
        Phase::Exited { code, error } => (*code, error.clone()),
        _ => (0, String::new()),
    };
    api::ContainerState {
        status: phase_name(&container.phase).into(),
        running: container.phase == Phase::Running,
        restarting: false,
        paused: false,
        oom_killed: false,
        dead: false,
        pid,
        exit_code,
        error,
        // Docker's zero time stands for "never".
        started_at: container.started_at_ms.map_or("0001-01-01T00:00:00Z".into(), rfc3339),
        finished_at: container.finished_at_ms.map_or("0001-01-01T00:00:00Z".into(), rfc3339),
    }
}

fn container_config(container: &Container) -> api::ContainerConfig {
    match &container.kind {
        ContainerKind::Lab(spec) => api::ContainerConfig {
            hostname: container.hostname(),
            domainname: spec.settings.domainname.clone().unwrap_or_default(),
            user: spec.settings.user.clone().unwrap_or_default(),
            entrypoint: Some(spec.settings.entrypoint.clone()).filter(|words| !words.is_empty()),
            stop_signal: spec.settings.stop_signal.map(settings::signal_name).unwrap_or_default(),
            stop_timeout: spec.settings.stop_timeout_s,
            image: rootfs(container),
            attach_stdin: spec.open_stdin,
            attach_stdout: true,
            attach_stderr: true,
            tty: spec.tty,
            open_stdin: spec.open_stdin,
            env: spec.env.clone(),
            cmd: spec.command.clone(),
            working_dir: spec.workdir.clone().unwrap_or_default(),
            exposed_ports: Some(ports::exposed(&spec.settings)).filter(|ports| !ports.is_empty()),
            labels: spec.labels.clone(),
            ..api::ContainerConfig::default()
        },
        ContainerKind::Adopted(_) | ContainerKind::Vm(_) => {
            api::ContainerConfig { labels: container.labels().clone(), ..api::ContainerConfig::default() }
        }
        ContainerKind::Owned(_) => api::ContainerConfig::default(),
    }
}

fn host_config(view: View<'_>, container: &Container) -> api::HostConfig {
    let mode = container.attachments.first().and_then(|a| view.network(&a.network));
    let network_mode = mode.map(|network| network.name.to_string()).unwrap_or_default();
    let only_ports = || api::HostSettings {
        port_bindings: ports::requested(&container.port_requests()),
        ..api::HostSettings::default()
    };

    match &container.kind {
        ContainerKind::Lab(spec) => api::HostConfig {
            network_mode: spec.network_of.map_or(network_mode, |owner| format!("container:{owner}")),
            settings: settings::host(&spec.settings),
            auto_remove: spec.auto_remove,
            rootfs: spec.rootfs.clone().unwrap_or_default(),
            netns: String::new(),
        },
        ContainerKind::Adopted(spec) => {
            let netns = netns_path(&spec.source);
            api::HostConfig { network_mode, netns, settings: only_ports(), ..api::HostConfig::default() }
        }
        ContainerKind::Vm(_) => {
            api::HostConfig { network_mode, settings: only_ports(), ..api::HostConfig::default() }
        }
        ContainerKind::Owned(owner) => {
            let netns = owner.sandbox.clone().unwrap_or_default();
            api::HostConfig { network_mode, netns, ..api::HostConfig::default() }
        }
    }
}

pub fn netns_path(source: &NetnsSource) -> String {
    match source {
        NetnsSource::Pid { pid, .. } => format!("/proc/{pid}/ns/net"),
        NetnsSource::Path(path) => path.clone(),
    }
}

fn network_settings(view: View<'_>, container: &Container, pid: u32) -> api::NetworkSettings {
    let networks: BTreeMap<String, api::EndpointSettings> = attachments(view.local, container)
        .filter_map(|(record, attachment)| {
            let network = view.network(&attachment.network)?;
            let endpoint = view.local.endpoint_at(&record.id, &network.id);
            let interface = endpoint
                .and_then(|endpoint| Some(view.local.used_interface(endpoint, view.granted(endpoint)?)));
            let settings = endpoint_settings(view, network, endpoint, interface.as_ref());

            let rate = rates(network, Some(attachment)).to_string();
            let options =
                Some(rate).filter(|rate| !rate.is_empty()).map(|rate| (RATE_OPTION.to_owned(), rate));
            let driver_opts = options.map(|option| BTreeMap::from([option]));
            let settings = api::EndpointSettings { driver_opts, ..settings };
            Some((network.name.to_string(), asked(settings, container, attachment)))
        })
        .collect();

    let bridge = networks.get("bridge").cloned().unwrap_or_default();
    let sandbox_key = sandbox(container, pid);
    api::NetworkSettings {
        bridge: String::new(),
        ports: ports::map(view, container),
        sandbox_id: if sandbox_key.is_empty() { String::new() } else { container.shown_id().to_string() },
        sandbox_key,
        endpoint_id: bridge.endpoint_id,
        gateway: bridge.gateway,
        global_ipv6_address: bridge.global_ipv6_address,
        global_ipv6_prefix_len: bridge.global_ipv6_prefix_len,
        ip_address: bridge.ip_address,
        ip_prefix_len: bridge.ip_prefix_len,
        ipv6_gateway: bridge.ipv6_gateway,
        mac_address: bridge.mac_address,
        networks,
    }
}

/// Returns the path of a running container's network namespace, or an empty string.
pub fn sandbox(container: &Container, pid: u32) -> String {
    match &container.kind {
        _ if container.phase != Phase::Running => String::new(),
        ContainerKind::Lab(_) if pid > 0 => format!("/proc/{pid}/ns/net"),
        ContainerKind::Lab(_) | ContainerKind::Vm(_) => String::new(),
        ContainerKind::Adopted(spec) => netns_path(&spec.source),
        ContainerKind::Owned(owner) => owner.sandbox.clone().unwrap_or_default(),
    }
}

/// Adds the aliases, DNS names and requested IP addresses of an attachment to an endpoint's settings.
fn asked(
    settings: api::EndpointSettings,
    container: &Container,
    attachment: &Attachment,
) -> api::EndpointSettings {
    let aliases: Vec<String> = attachment
        .aliases
        .iter()
        .filter(|alias| !unused_ipv6::is_mark(alias))
        .map(ToString::to_string)
        .collect();

    let text = |address: Option<String>| address.unwrap_or_default();
    let ipam_config = api::EndpointIpamConfig {
        ipv4_address: text(attachment.ipv4.map(|ip| ip.to_string())),
        ipv6_address: text(attachment.ipv6.map(|ip| ip.to_string())),
    };

    let short = container.shown_id().to_string().chars().take(12).collect();
    let names = [container.name.to_string()].into_iter().chain(aliases.clone()).chain([short]);
    api::EndpointSettings {
        ipam_config: Some(ipam_config).filter(|config| *config != api::EndpointIpamConfig::default()),
        dns_names: names.collect(),
        aliases,
        ..settings
    }
}

fn endpoint_settings(
    view: View<'_>,
    network: &Network,
    endpoint: Option<&Endpoint>,
    interface: Option<&Interface>,
) -> api::EndpointSettings {
    let text = |gateway: Option<IpAddr>| gateway.map(|gateway| gateway.to_string()).unwrap_or_default();
    let ipv4 = interface.and_then(|w| w.ipv4);
    let ipv6 = interface.and_then(|w| w.ipv6);

    api::EndpointSettings {
        network_id: network.id.to_string(),
        endpoint_id: endpoint.map(|e| e.id.to_string()).unwrap_or_default(),
        interface_name: interface.filter(|w| !w.is_bare).map(Interface::name).unwrap_or_default(),
        mac_address: interface.map(|w| w.mac.to_string()).unwrap_or_default(),
        ip_address: ipv4.map(|ip| ip.to_string()).unwrap_or_default(),
        ip_prefix_len: ipv4.and(prefix_len(network, false)).unwrap_or(0),
        gateway: text(interface.and_then(|interface| view.ipv4_router(network, interface))),
        global_ipv6_address: ipv6.map(|ip| ip.to_string()).unwrap_or_default(),
        global_ipv6_prefix_len: ipv6.and(prefix_len(network, true)).unwrap_or(0),
        ipv6_gateway: text(ipv6.and(network.ipv6_gateway()).map(IpAddr::V6)),
        ..api::EndpointSettings::default()
    }
}

fn rfc3339(at_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(at_ms);
    format!("{:.3}", Timestamp::try_from(time).unwrap_or(Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_worded_as_by_docker() {
        for (s, text) in [
            (0, "Less than a second"),
            (1, "1 second"),
            (59, "59 seconds"),
            (60, "About a minute"),
            (3599, "59 minutes"),
            (3600, "About an hour"),
            (86_400, "24 hours"),
            (172_800, "2 days"),
            (1_209_600, "2 weeks"),
            (5_184_000, "2 months"),
        ] {
            assert_eq!(roughly(Duration::from_secs(s)), text);
        }
        assert_eq!(rfc3339(1_500), "1970-01-01T00:00:01.500Z");
        assert_eq!(rfc3339(2_000), "1970-01-01T00:00:02.000Z");
    }
}
