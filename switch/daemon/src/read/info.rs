//! The `info` command: a summary of the daemon and its host.

use std::collections::BTreeMap;
use std::net::IpAddr;

use vswitch_proto::api::{
    ClusterInfo, ClusterStatus, DataPlaneInfo, DockerInfo, Info, LimitsInfo, Membership, Severity, Stats,
};
use vswitch_proto::command::Role;

use super::faults::{self, Fault, FaultKind};
use super::switch::{ports, stats};
use super::{privileges, socket_reasons, version, vm, waits};
use crate::config::{Config, Engine, Gateway, NO_OFFLOADS, Ports};
use crate::control::Control;
use crate::shared::{Daemon, blocking};
use vswitch_dataplane::worker::EngineKind;
use vswitch_gateway::host_policy::describe_routes;
use vswitch_state::{ENDPOINTS_MAX, NETWORKS_MAX, Phase, Snapshot, View};
use vswitch_sys::{features, netns, process};

/// Returns only the fields that identify the daemon. Unlike [`info`], it reads no ports.
pub fn identity(daemon: &Daemon) -> Info {
    let version = version(daemon);
    Info {
        name: version.node_name,
        server_version: version.version,
        api_version: version.api,
        kernel_version: version.kernel,
        boot_id: netns::boot_id().map(|id| format!("{id:032x}")).unwrap_or_default(),
        data_dir: daemon.config.data_dir.display().to_string(),
        socket: daemon.config.socket.display().to_string(),
        ..Info::default()
    }
}

/// Returns a summary of the daemon and its host. The caller fills in the number of API connections.
pub async fn info(control: &Control) -> Info {
    let daemon = &control.daemon;
    let seen = control.snapshot();
    let cluster = daemon.cluster.status(true).await;

    // Reading the kernel's counters may block while a change is being applied.
    let status = cluster.clone();
    let (stats, ports, faults) = daemon
        .blocking(move |daemon| {
            let ports = ports(daemon);
            let faults = faults::current(daemon, &ports, &status);
            (stats(daemon), ports, faults)
        })
        .await;

    let count = |is: fn(&Phase) -> bool| seen.local.containers().filter(|c| is(&c.phase)).count() as u32;
    let routes = blocking(describe_routes).await;
    let mut info = Info {
        ncpu: std::thread::available_parallelism().map_or(1, |n| n.get() as u32),
        uptime_s: daemon.started_at.elapsed().as_secs(),
        containers: count(|_| true),
        containers_running: count(|phase| *phase == Phase::Running),
        containers_created: count(|phase| *phase == Phase::Created),
        containers_stopped: count(|phase| matches!(phase, Phase::Exited { .. })),
        networks: seen.view().networks().count() as u32,
        networks_by_driver: networks_by_driver(seen.view()),
        ports: ports.len() as u32,
        ports_down: ports.iter().filter(|port| !port.up).count() as u32,
        data_plane: data_plane_info(daemon, &seen, &stats, routes),
        cluster: cluster_info(cluster, daemon.pending_join()),
        protocol_level: seen.level(),
        docker: docker_info(daemon, &seen),
        limits: limits_info(control),
        kernel_features: kernel_features(daemon),
        mode: if features::is_in_user_namespace() { "user namespace" } else { "root" }.into(),
        warnings: warnings(daemon, faults),
        ..identity(daemon)
    };

    (info.waiting_count, info.waiting) = waits::listed(daemon, &seen.local);
    info.warnings.extend(daemon.blocking(|daemon| vm::ports_advice(daemon, daemon.snapshot().view())).await);
    info
}

fn data_plane_info(daemon: &Daemon, seen: &Snapshot, stats: &Stats, routes: Vec<String>) -> DataPlaneInfo {
    let config = &daemon.config;
    let settings = daemon.settings();
    let me = seen.node.and_then(|node| seen.shared.node(node));
    let here = daemon.host_addresses();
    let addresses = [here.ipv4.map(IpAddr::V4), here.ipv6.map(IpAddr::V6)];
    let (gateway, gateway_reason) = gateway(daemon, routes);

    DataPlaneInfo {
        engine: daemon.dataplane.engine().to_string(),
        engine_reason: engine_reason(daemon),
        ports: if daemon.makes_veth() || daemon.makes_rootless_veth() { "veth" } else { "tap" }.into(),
        ports_reason: ports_reason(daemon),
        gateway: gateway.into(),
        gateway_reason,
        workers: config.workers,
        mtu: settings.mtu,
        underlay_mtu: settings.underlay_mtu,
        vtep: me.map(|node| node.info.vtep.to_string()).unwrap_or_default(),
        tunnels: tunnels(daemon).into(),
        vxlan_port: config.vxlan_port,
        requires_encryption: daemon.requires_encryption(),
        offloads: offloads(config),
        storm_limit: config.storm_limit.unwrap_or(0),
        forwarding_entries: stats.fdb_entries,
        forwarding_capacity: stats.fdb_capacity,
        flows: stats.gateway.present_flows,
        host_addresses: addresses.into_iter().flatten().map(|address| address.to_string()).collect(),
    }
}

fn engine_reason(daemon: &Daemon) -> String {
    match (daemon.config.engine, daemon.dataplane.engine()) {
        (Engine::Auto, EngineKind::Uring) => "io_uring is available".into(),
        (Engine::Epoll, _) => "set by --engine or --no-uring".into(),
        (Engine::Uring, EngineKind::Uring) => "set by --engine".into(),
        (_, EngineKind::Epoll) => daemon.dataplane.why_not_uring().unwrap_or_default().into(),
    }
}

fn ports_reason(daemon: &Daemon) -> String {
    match (daemon.config.ports, &daemon.fabrics.ebpf) {
        (Ports::Auto, Ok(_)) if !daemon.makes_veth() => NO_OFFLOADS.into(),
        (Ports::Auto, Ok(_)) => "the kernel forwards frames between containers".into(),
        (Ports::Auto, Err(reason)) => match &daemon.fabrics.rootless {
            _ if daemon.makes_rootless_veth() => {
                "without root, overlay networks use TAP, and so do the containers of Docker and Podman except on wires".into()
            }
            Some(Err(why)) => format!("{reason}, and {why}"),
            _ => reason.clone(),
        },
        (Ports::Tap | Ports::Veth, _) => "set by --ports".into(),
    }
}

/// Returns whether outbound connections use kernel NAT or host sockets, and the reason.
fn gateway(daemon: &Daemon, routes: Vec<String>) -> (&'static str, String) {
    match (daemon.config.gateway, &daemon.fabrics.ebpf) {
        (Gateway::Sockets, _) => ("sockets", "unless a network has vswitch.gateway=auto".into()),
        (Gateway::Auto, Err(reason)) => ("sockets", reason.clone()),
        (Gateway::Auto, Ok(fabric)) if !fabric.has_nat() => ("sockets", fabric.why_no_nat()),
        (Gateway::Auto, Ok(fabric)) => socket_reasons::of_host(&fabric.nat().policy(), routes),
    }
}

fn tunnels(daemon: &Daemon) -> &'static str {
    match &daemon.fabrics.ebpf {
        Ok(fabric) if fabric.has_tunnel() => "kernel",
        _ if daemon.dataplane.has_underlay() => "workers",
        _ => "",
    }
}

fn docker_info(daemon: &Daemon, seen: &Snapshot) -> DockerInfo {
    let socket = daemon.config.docker_plugin.as_ref().map(|path| path.display().to_string());
    DockerInfo {
        state: daemon.engine_lists.contact().into(),
        socket: socket.unwrap_or_default(),
        engine: daemon.config.docker_host.display().to_string(),
        networks: seen.local.docker_networks().count() as u32,
        endpoints: seen.local.docker_endpoints().count() as u32,
    }
}

pub fn limits_info(control: &Control) -> LimitsInfo {
    LimitsInfo {
        descriptors: process::descriptors(),
        descriptors_max: process::descriptors_max(),
        changes_waiting: control.order.waiting() as u32,
        networks_max: NETWORKS_MAX as u32,
        endpoints_max: ENDPOINTS_MAX as u32,
        ..LimitsInfo::default()
    }
}

fn kernel_features(daemon: &Daemon) -> BTreeMap<String, bool> {
    let mut found: BTreeMap<String, bool> =
        features::of_host().into_iter().map(|(name, is_there)| (name.into(), is_there)).collect();
    // With `--engine epoll`, support for io_uring was never tested.
    if daemon.config.engine != Engine::Epoll {
        found.insert("io_uring".into(), daemon.dataplane.engine() == EngineKind::Uring);
    }
    found
}

fn warnings(daemon: &Daemon, faults: Vec<Fault>) -> Vec<String> {
    // Blocked actions and a pending join have sections of their own, with more details.
    let has_own_section = |fault: &Fault| match fault.kind {
        FaultKind::Waiting => fault.severity == Severity::Warning,
        kind => kind == FaultKind::NotJoined,
    };
    let faults = faults.into_iter().filter(|fault| !has_own_section(fault));

    let mut warnings: Vec<String> = faults.map(|fault| fault.message).collect();
    if daemon.config.is_of_user {
        warnings.extend(privileges::reserved_ports().map(String::from));
    }
    warnings
}

fn networks_by_driver(view: View<'_>) -> BTreeMap<String, u32> {
    let mut found = BTreeMap::new();
    for network in view.networks() {
        let driver = if network.external_driver().is_some() { "bridge" } else { network.driver_name() };
        *found.entry(driver.into()).or_default() += 1;
    }
    found
}

fn offloads(config: &Config) -> Vec<String> {
    let all = [
        ("tso", config.tso),
        ("uso", config.uso),
        ("udp-gso", config.udp_gso),
        ("udp-gro", config.udp_gro),
        ("coalesce", config.coalesce),
    ];
    all.into_iter().filter(|(_, is_on)| *is_on).map(|(name, _)| name.into()).collect()
}

fn cluster_info(status: ClusterStatus, pending_join: Option<String>) -> ClusterInfo {
    let state = match status.membership {
        Membership::Alone => "alone",
        Membership::Member => "member",
        Membership::Fenced => "fenced",
    };
    let role = status.role.map(|role| match role {
        Role::Voter => "voter",
        Role::Learner => "learner",
    });
    ClusterInfo {
        state: state.into(),
        id: status.cluster.map(|id| id.to_string()).unwrap_or_default(),
        node_id: status.node.map(|id| id.0.to_string()).unwrap_or_default(),
        role: role.unwrap_or_default().into(),
        leader: status.leader_name.map(|name| name.to_string()).unwrap_or_default(),
        has_quorum: status.leader.is_some(),
        voters: status.voters.len() as u32,
        learners: status.learners.len() as u32,
        reason: status.reason.or(pending_join).unwrap_or_default(),
    }
}
