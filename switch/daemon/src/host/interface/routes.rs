//! Manages a container's routes: its default routes, the network's static routes, and the routes that a container runtime
//! requests.
//!
//! The requested routes are saved in the container's directory, in one file per interface, so that they are restored when an
//! interface is recreated.

use std::fs::{self, DirBuilder};
use std::io::{ErrorKind, Result};
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use vswitch_netlink::{self as netlink, Link, NetlinkError};
use vswitch_proto::api::Route;
use vswitch_proto::command::ContainerKind;
use vswitch_proto::command::options::IPV6_MTU_MIN;
use vswitch_proto::id::ContainerId;
use vswitch_state::plan::{Attach, DefaultRoute};
use vswitch_sys::netns::NetNs;
use vswitch_sys::replace;

use super::identity::{self, Mark, Wanted};
use crate::shared::Daemon;

/// Label that the CNI plugin gives to its containers, including those of Podman's CNI backend.
const CNI_LABEL: &str = "cni.container";

pub fn is_from_cni(kind: &ContainerKind) -> bool {
    matches!(kind, ContainerKind::Adopted(spec) if spec.labels.contains_key(CNI_LABEL))
}

/// Ranks the default routes that CNI requests for a new interface behind those that the container already has. The metrics are saved
/// with the routes, so the order does not depend on which interface is recreated first.
pub fn rank_last(ns: &NetNs, mut routes: Vec<Route>) -> std::result::Result<Vec<Route>, NetlinkError> {
    for route in routes.iter_mut().filter(|route| route.destination.prefix_len() == 0) {
        route.metric = Some(netlink::next_default_metric(ns, route.metric.unwrap_or(0))?);
    }
    Ok(routes)
}

/// Replaces the default routes of a container with these `interfaces`, and records the routes in the interfaces' marks.
pub fn set_defaults(
    daemon: &Daemon,
    ns: &NetNs,
    container: &ContainerId,
    interfaces: &[Wanted],
    mut routes: Vec<DefaultRoute>,
) -> std::result::Result<(), NetlinkError> {
    let links = netlink::links(ns)?;
    let mut by_present_name = Vec::new();
    let mut marks = Vec::new();
    let mut mtus = Vec::new();

    for wanted in interfaces {
        let Some(link) = identity::find(daemon, &links, wanted) else { continue };
        let own = routes.extract_if(.., |route| wanted.name.as_ref() == Some(&route.interface));
        let gateways: Vec<_> = own.map(|route| route.gateway).collect();
        let name = wanted.name.as_deref().unwrap_or(&link.name);
        let used = unless_replaced(daemon, container, name, &gateways);
        by_present_name.extend(used.into_iter().map(|gateway| (link.name.clone(), gateway)));

        let applied_mtu = Mark::of(link).and_then(|mark| mark.applied).map(|applied| applied.mtu);
        mtus.extend(applied_mtu.filter(|mtu| *mtu < link.mtu).map(|mtu| (link, mtu)));

        if let Some(mut mark) = Mark::of(link)
            && let Some(applied) = mark.applied.as_mut().filter(|applied| applied.gateways != gateways)
        {
            applied.gateways = gateways;
            marks.push((mark, &link.name));
        }
    }

    by_present_name.extend(routes.into_iter().map(|route| (route.interface, route.gateway)));
    netlink::set_default_routes(ns, &by_present_name)?;
    for (link, mtu) in mtus {
        follow_mtu(ns, link, mtu, mtu);
    }
    marks.into_iter().try_for_each(|(mark, name)| mark.write(ns, name))
}

/// Returns the `gateways` of an interface, except those that a container runtime has replaced with its own default route. They must not
/// remain as a fallback, because IPv6 would use them whenever the other router is down.
pub fn unless_replaced(
    daemon: &Daemon,
    container: &ContainerId,
    interface: &str,
    gateways: &[IpAddr],
) -> Vec<IpAddr> {
    // With CNI, the metric only ranks a route among those of other interfaces.
    let is_cni = daemon.state().container(container).is_some_and(|found| is_from_cni(&found.kind));
    let mut requested = kept(&daemon.container_dir(container), interface);
    requested.retain(|route| {
        route.destination.prefix_len() == 0
            && (is_cni || route.metric.is_none_or(|metric| metric < netlink::ROUTE_METRIC))
    });

    let mut gateways = gateways.to_vec();
    gateways.retain(|gateway| !requested.iter().any(|route| route.destination.contains(gateway)));
    gateways
}

/// Puts the network's MTU on the routes of an interface that stays above it to keep IPv6, and removes it when the MTU has returned. The
/// container would otherwise ask its peers for TCP segments that the tunnels cannot carry. A failure is logged, because the routes still work.
pub fn follow_mtu(ns: &NetNs, link: &Link, old_mtu: u32, new_mtu: u32) {
    let old_limit = Some(old_mtu).filter(|mtu| *mtu < IPV6_MTU_MIN);
    let new_limit = Some(new_mtu).filter(|mtu| *mtu < IPV6_MTU_MIN);
    if old_limit.is_none() && new_limit.is_none() {
        return;
    }

    if let Err(error) = netlink::limit_routes(ns, link, old_limit, new_limit) {
        tracing::warn!(interface = link.name, %error, "cannot change the MTU of an interface's routes");
    }
}

fn file(container_dir: &Path, interface: &str) -> PathBuf {
    container_dir.join("routes").join(interface)
}

/// Saves the routes for an interface that is about to be created, replacing any saved earlier.
pub fn keep(container_dir: &Path, interface: &str, routes: &[Route]) -> Result<()> {
    let file = file(container_dir, interface);
    if routes.is_empty() {
        return replace::ignore_absent(fs::remove_file(file));
    }
    DirBuilder::new().mode(0o700).recursive(true).create(container_dir.join("routes"))?;
    replace::by_rename(&file, &serde_json::to_vec(routes)?, 0o600)
}

pub fn of_network(attach: &Attach) -> Vec<netlink::Route> {
    attach.routes.iter().map(through_interface).collect()
}

pub(super) fn through_interface(&Route { destination, gateway, metric }: &Route) -> netlink::Route {
    netlink::Route { destination, next_hop: Some(gateway).filter(|hop| !hop.is_unspecified()), metric }
}

pub fn kept(container_dir: &Path, interface: &str) -> Vec<netlink::Route> {
    let file = file(container_dir, interface);
    let routes: Vec<Route> = match fs::read(&file).map(|text| serde_json::from_slice(&text)) {
        Ok(Ok(routes)) => routes,
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        unreadable => {
            tracing::warn!(?unreadable, file = %file.display(), "cannot read the saved routes of a container");
            Vec::new()
        }
    };
    routes.iter().map(through_interface).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_are_kept_until_the_next_interface_of_that_name() {
        let dir = tempfile::tempdir().unwrap();
        let route = Route {
            destination: "192.0.2.0/24".parse().unwrap(),
            gateway: "10.5.0.7".parse().unwrap(),
            metric: Some(7),
        };
        keep(dir.path(), "eth0", &[route]).unwrap();
        let found = kept(dir.path(), "eth0");
        assert_eq!((found.len(), found[0].next_hop, found[0].metric), (1, Some(route.gateway), Some(7)));
        assert_eq!(kept(dir.path(), "eth1"), []);
        keep(dir.path(), "eth0", &[]).unwrap();
        assert_eq!(kept(dir.path(), "eth0"), []);
        keep(dir.path(), "eth0", &[]).unwrap();
    }
}
