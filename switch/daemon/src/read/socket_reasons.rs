//! Explains why outbound connections are proxied through host sockets instead of being offloaded to the kernel.

use nix::net::if_::if_indextoname;
use vswitch_fastpath::nat::policy::HostPolicy;
use vswitch_proto::api::SocketReason;
use vswitch_proto::id::PortId;

use crate::config::Gateway;
use crate::fabric::PortPath;
use crate::shared::Daemon;
use vswitch_datapath::tables::Role;
use vswitch_state::{Network, Uplink};

/// Returns the NAT mechanism for TCP over IPv4 (`kernel` or `sockets`), and a description of everything on this host that
/// restricts offloading. `routes` lists the routes and routing rules to include in that description.
pub fn of_host(policy: &HostPolicy, routes: Vec<String>) -> (&'static str, String) {
    let mut found: Vec<String> = Vec::new();
    for obstacle in policy.tcp.iter().chain(&policy.udp).filter_map(|assessment| assessment.obstacle.as_ref())
    {
        if !found.contains(&obstacle.description) {
            found.push(obstacle.description.clone());
        }
    }

    let filtered = policy.filtered_uplinks.iter().filter_map(|index| interface_name(*index));
    found
        .extend(filtered.map(|name| format!("{name} has another program's ingress tc filter")).chain(routes));

    match (&policy.tcp[0].obstacle, found.join("; ")) {
        (Some(_), found) => ("sockets", found),
        (None, found) if found.is_empty() => {
            ("kernel", "the host's firewall and routes allow offloading".into())
        }
        (None, found) => ("kernel", format!("except for connections affected by: {found}")),
    }
}

/// Returns whether a gateway connects a switch port to external hosts.
pub fn uses_gateway(daemon: &Daemon, port: PortId, network: &Network) -> bool {
    match network.uplink() {
        Uplink::Gateway => daemon.dataplane.tables().role(port) != Some(Role::Host),
        Uplink::Lan | Uplink::Driver | Uplink::None => false,
    }
}

/// Returns the reason why all new outbound connections from a switch port are proxied through host sockets. Returns `None` if
/// some may be offloaded to the kernel, or if the port cannot have outbound connections.
pub fn of_port(daemon: &Daemon, port: PortId, network: &Network) -> Option<SocketReason> {
    let tables = daemon.dataplane.tables();
    if tables.role(port) == Some(Role::Remote) {
        return Some(SocketReason::OtherNode);
    }
    if !uses_gateway(daemon, port, network) {
        return None;
    }

    let Some(fabric) = daemon.fabric_of(port) else {
        return Some(match &daemon.fabrics.ebpf {
            _ if tables.guests.contains_key(&port) => SocketReason::Vm,
            _ if daemon.config.is_of_user => SocketReason::OrdinaryUser,
            Ok(_) => SocketReason::Tap,
            Err(_) => SocketReason::Unavailable,
        });
    };

    if fabric.has_translated(port) {
        let policy = fabric.nat().policy();
        return policy.tcp[0].obstacle.as_ref().map(|obstacle| obstacle.reason);
    }

    Some(match network.is_translated() {
        _ if network.options.big_tcp => SocketReason::BigTcp,
        Some(false) => SocketReason::NetworkOption,
        None if daemon.config.gateway == Gateway::Sockets => SocketReason::DaemonOption,
        _ if fabric.path(port, &tables) != Some(PortPath::Fast) => SocketReason::SlowPath,
        _ => SocketReason::Unavailable,
    })
}

/// Describes why a flow is proxied through a host socket instead of being offloaded to the kernel. `port` is the switch port of
/// the flow's container.
pub fn of_flow(daemon: &Daemon, port: PortId, network: &Network, reason: SocketReason) -> String {
    let reason = match reason {
        // These reasons are generic, so prefer a reason that applies to the whole port.
        SocketReason::NotReady | SocketReason::FewDatagrams => {
            of_port(daemon, port, network).unwrap_or(reason)
        }
        _ => reason,
    };
    let interface = match reason {
        SocketReason::Interface(index) => interface_name(index),
        _ => None,
    };
    interface.map_or_else(|| reason.to_string(), |name| format!("interface {name}"))
}

/// Returns the name of the interface with this index, or `None` if it no longer exists.
fn interface_name(index: u32) -> Option<String> {
    let name = if_indextoname(index).ok().filter(|name| !name.is_empty())?;
    Some(name.to_string_lossy().into())
}
