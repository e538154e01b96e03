//! Moves interfaces that another program created into and out of containers.

use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd};

use ipnet::IpNet;
use netlink_packet_route::link::LinkAttribute;
use rtnetlink::{Handle, LinkUnspec};
use vswitch_proto::id::MacAddr;

use super::{
    FALLBACK_METRIC_OFFSET, Link, NetlinkError, ROUTE_METRIC, ROUTE_ORIGIN, destination_of, existing,
    gateway_of, interface_of, is_default, list_all_routes, metric_of, replace_route, request,
    unless_ipv6_off, visit,
};
use vswitch_sys::netns::NetNs;

/// Moves an interface into another namespace and renames it.
pub fn move_link(from: &NetNs, name: &str, to: &NetNs, new_name: &str) -> Result<(), NetlinkError> {
    visit(from, async |handle| {
        let link = existing(&handle, name).await?;
        let moved = LinkUnspec::new_with_ifindex(link.index)
            .name(new_name)
            .setns_by_fd(to.as_fd().as_raw_fd())
            .build();
        let moved = handle.link().set(moved).execute().await;
        moved.map_err(request(|| format!("moving {name} to another network namespace as {new_name}")))
    })
}

/// Moves an interface back to its original namespace and restores its name. Also restores its MAC address, unless `old_mac` is
/// zero.
pub fn return_link(
    from: &NetNs,
    name: &str,
    to: &NetNs,
    old_name: &str,
    old_mac: MacAddr,
) -> Result<(), NetlinkError> {
    // The move brings the interface down and removes its addresses and routes.
    move_link(from, name, to, old_name)?;
    visit(to, async |handle| {
        let link = existing(&handle, old_name).await?;
        let mut message =
            LinkUnspec::new_with_ifindex(link.index).append_attribute(LinkAttribute::IfAlias(String::new()));
        if old_mac != MacAddr::ZERO && link.mac != Some(old_mac) {
            message = message.address(old_mac.0.to_vec());
        }
        let set = handle.link().set(message.build()).execute().await;
        set.map_err(request(|| format!("restoring the MAC address of {old_name} to {old_mac}")))
    })
}

/// Route through an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    pub destination: IpNet,
    /// Next-hop router, or `None` for a directly connected destination.
    pub next_hop: Option<IpAddr>,
    /// Route metric, or `None` for the kernel's default.
    pub metric: Option<u32>,
}

/// Returns the metric for a further default route, which is `wanted` in a namespace without one. Otherwise, the route ranks behind all
/// existing ones, of either IP version. The result is never a metric that identifies vswitch's own default routes.
pub fn next_default_metric(ns: &NetNs, wanted: u32) -> Result<u32, NetlinkError> {
    visit(ns, async |handle| {
        let found = list_all_routes(&handle).await?;
        let defaults = found.iter().filter(|route| is_default(route));
        let fallback = ROUTE_METRIC + FALLBACK_METRIC_OFFSET;
        Ok(match defaults.map(|route| metric_of(route).unwrap_or(0)).max() {
            Some(last) => last.max(fallback).saturating_add(wanted.max(1)),
            None if [ROUTE_METRIC, fallback].contains(&wanted) => wanted - 1,
            None => wanted,
        })
    })
}

/// Adds routes through an interface. IPv6 routes are skipped if IPv6 is disabled.
pub fn add_routes(ns: &NetNs, name: &str, routes: &[Route]) -> Result<(), NetlinkError> {
    if routes.is_empty() {
        return Ok(());
    }
    visit(ns, async |handle| {
        let link = existing(&handle, name).await?;
        add_all(&handle, &link, routes).await
    })
}

async fn add_all(handle: &Handle, link: &Link, routes: &[Route]) -> Result<(), NetlinkError> {
    for route @ Route { destination, .. } in routes {
        unless_ipv6_off(destination.addr(), replace_route(handle, link, route).await)
            .map_err(request(|| format!("adding a route to {destination} on {}", link.name)))?;
    }
    Ok(())
}

/// Replaces vswitch's routes to any of the `destinations` through an interface with `routes`. A correct route is left unchanged.
pub fn set_routes_to(
    ns: &NetNs,
    link: &Link,
    destinations: &[IpNet],
    routes: &[Route],
) -> Result<(), NetlinkError> {
    visit(ns, async |handle| {
        let mut missing = routes.to_vec();
        for found in list_all_routes(&handle).await? {
            let Some(destination) = destination_of(&found) else { continue };
            let is_ours = found.header.protocol == ROUTE_ORIGIN && interface_of(&found) == Some(link.index);
            if !is_ours || !destinations.contains(&destination) {
                continue;
            }

            let is_same =
                |route: &Route| route.destination == destination && route.next_hop == gateway_of(&found);
            if let Some(index) = missing.iter().position(is_same) {
                missing.swap_remove(index);
            } else {
                let removed = handle.route().del(found).execute().await;
                removed
                    .map_err(request(|| format!("removing the route to {destination} on {}", link.name)))?;
            }
        }

        add_all(&handle, link, &missing).await
    })
}
