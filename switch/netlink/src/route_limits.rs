//! Limits the size of packets through an interface's routes, if the interface's own MTU must stay larger.
//!
//! IPv4 routes get an MTU. IPv6 allows none below 1280 bytes, so its routes get the TCP segment size to announce (`advmss`) instead.

use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteProtocol, RouteType,
};
use vswitch_sys::netns::NetNs;

use super::{
    Link, NetlinkError, destination_of, interface_of, is_special, list_all_routes, metric_of, visit,
};

/// Length of the IPv6 and TCP headers without options, in bytes.
const IPV6_TCP_HEADER_BYTES: u32 = 60;

/// Replaces the limit `old_mtu` on an interface's routes with `new_mtu`. `None` stands for no limit. A route with any other limit keeps
/// it, because the user has set it. If the kernel refuses to change a route, that is logged.
pub fn limit_routes(
    ns: &NetNs,
    link: &Link,
    old_mtu: Option<u32>,
    new_mtu: Option<u32>,
) -> Result<(), NetlinkError> {
    visit(ns, async |handle| {
        let routes = list_all_routes(&handle).await?;
        let own = routes.iter().filter(|route| interface_of(route) == Some(link.index));

        for route in own.filter(|route| can_replace(route, &routes)) {
            let Some(limited) = with_limit(route, old_mtu, new_mtu) else { continue };
            if let Err(error) = handle.route().replace(limited).execute().await {
                let destination = destination_of(route);
                tracing::warn!(interface = link.name, ?destination, %error, "cannot change the MTU of a route");
            }
        }
        Ok(())
    })
}

/// Returns whether a route can be replaced without side effects. The kernel replaces the first route with the same destination and
/// metric, whatever its interface. A replaced route would never expire, and a route with a nexthop object belongs to a routing daemon.
fn can_replace(route: &RouteMessage, all: &[RouteMessage]) -> bool {
    if route.header.kind != RouteType::Unicast || route.header.protocol == RouteProtocol::Ra {
        return false;
    }
    if destination_of(route).is_some_and(|destination| is_special(&destination)) {
        return false;
    }

    let expires = attribute!(route, RouteAttribute::CacheInfo).is_some_and(|info| info.expires != 0);
    if expires || attribute!(route, RouteAttribute::NhId).is_some() {
        return false;
    }

    let key = |route: &RouteMessage| {
        (route.header.address_family, route.header.table, destination_of(route), metric_of(route))
    };
    all.iter().filter(|other| key(other) == key(route)).count() == 1
}

/// Returns the request that changes a route's limit, or `None` if the route needs no change or has a limit of its own.
fn with_limit(route: &RouteMessage, old_mtu: Option<u32>, new_mtu: Option<u32>) -> Option<RouteMessage> {
    let limit = |mtu: u32| match route.header.address_family {
        AddressFamily::Inet6 => RouteMetric::AdvMss(mtu.saturating_sub(IPV6_TCP_HEADER_BYTES)),
        _ => RouteMetric::Mtu(mtu),
    };

    let before = attribute!(route, RouteAttribute::Metrics).cloned().unwrap_or_default();
    let mut metrics = before.clone();
    metrics.retain(|metric| Some(metric) != old_mtu.map(limit).as_ref());
    if metrics.iter().any(|metric| matches!(metric, RouteMetric::Mtu(_) | RouteMetric::AdvMss(_))) {
        return None;
    }

    metrics.extend(new_mtu.map(limit));
    if metrics == before {
        return None;
    }

    let mut limited = route.clone();
    // The other flags report the route's state, and the kernel refuses them in a request.
    limited.header.flags &= RouteFlags::OnLink;
    limited
        .attributes
        .retain(|attribute| !matches!(attribute, RouteAttribute::Metrics(_) | RouteAttribute::CacheInfo(_)));
    limited.attributes.push(RouteAttribute::Metrics(metrics));
    Some(limited)
}
