//! Removes orphaned interfaces: those left by a crash, and those that stayed in a container until it exited.

use std::collections::BTreeSet;
use std::sync::Arc;

use vswitch_proto::id::{ContainerId, EndpointId, MacAddr};

use super::identity::{self, Use};
use super::{docker, remove_left};
use crate::host::drivers::passthrough::Passthrough;
use crate::host::namespaces::Namespaces;
use crate::shared::Daemon;
use vswitch_netlink::{self as netlink, Link};
use vswitch_state::{Container, State};

pub async fn remove_kept(daemon: &Arc<Daemon>, interface: String) {
    if let Err(error) = daemon.blocking(move |daemon| docker::remove(daemon, &interface)).await {
        tracing::warn!(%error, "cannot remove an interface; vswitchd will remove it at its next start");
    }
}

/// Removes the orphaned interfaces in a container's network namespace, which remain after a crash.
pub async fn remove_from_container(daemon: &Arc<Daemon>, namespaces: &Namespaces, container: &ContainerId) {
    let state = daemon.state();
    // The host's own interfaces are handled in `remove_from_host`.
    let is_container =
        |c: &&Container| c.owner().is_none() && !c.kind.is_host() && !state.is_on_host_network(c);
    let Some(container) = state.container(container).filter(is_container) else { return };

    let name = container.name.clone();
    let daemon = Arc::clone(daemon);
    // A container without a namespace has no interfaces to remove.
    let _ = namespaces.of(container).with(move |ns| {
        for link in netlink::links(ns).unwrap_or_default() {
            if identity::use_of(&daemon, ns, &link) == Use::Orphaned && remove_left(&daemon, ns, &link) {
                tracing::info!(container = %name, interface = link.name, "removed an interface orphaned by a crash");
            }
        }
    })
    .await;
}

/// Removes orphaned interfaces from the host's namespace, where Docker endpoints are created, and from the fabric.
pub async fn remove_from_host(daemon: &Arc<Daemon>, state: &State) {
    let owned: BTreeSet<String> = state.owned_endpoints().map(|(_, owner)| owner.interface.clone()).collect();
    let of_host = state.host_port().into_iter().flat_map(|host| state.endpoints_of(&host.id));
    let of_host = of_host.filter_map(|endpoint| endpoint.interface.as_ref());
    let of_host: Vec<(String, MacAddr)> =
        of_host.map(|interface| (interface.name(), interface.mac)).collect();
    // An interface whose alias was replaced can be recognized only by its name or its MAC address.
    let is_of_host =
        move |link: &Link| of_host.iter().any(|(name, mac)| *name == link.name || Some(*mac) == link.mac);

    let ports = state
        .endpoints()
        .filter_map(|endpoint| Some((endpoint.interface.as_ref()?.port, endpoint.id)))
        .collect();
    let in_use = state.endpoints().filter(|endpoint| endpoint.interface.is_some());
    let in_use: BTreeSet<EndpointId> = in_use.map(|endpoint| endpoint.id).collect();

    daemon
        .blocking(move |daemon| {
            Passthrough::of(&daemon.config).return_unused(|endpoint| in_use.contains(endpoint));
            let is_known = |link: &Link| owned.contains(&link.name) || is_of_host(link);
            docker::remove_unknown(daemon, is_known);

            let removed = daemon.veth_ports().map(|veth| veth.remove_unknown(ports, &daemon.dataplane));
            if let Some(Err(error)) = removed {
                tracing::warn!(%error, "cannot remove interfaces orphaned by a crash");
            }
        })
        .await;
}
