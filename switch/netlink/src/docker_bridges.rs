//! Finds the routes that lead to Docker's bridges.

use std::collections::BTreeMap;

use ipnet::IpNet;
use netlink_packet_route::route::{RouteHeader, RouteMessage};

use super::{Link, destination_of, interface_of, is_special, metric_of};

/// A route of the main table that leads to one of Docker's bridges, or that is part of such a route's prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BridgeRoute {
    pub destination: IpNet,
    /// Whether the route leads to one of Docker's bridges.
    pub is_bridged: bool,
}

/// Selects the routes to Docker's bridges, and the more specific routes that take precedence over them. The result is sorted, and
/// has only the preferred route to each destination.
pub(super) fn routes(all: &[RouteMessage], links: &[Link]) -> Vec<BridgeRoute> {
    let bridges = links.iter().filter(|link| link.is_bridge && is_dockers(&link.name));
    let bridges: Vec<u32> = bridges.map(|link| link.index).collect();
    let is_bridged = |route: &RouteMessage| interface_of(route).is_some_and(|index| bridges.contains(&index));

    // Ignore default routes, and the two /1 routes that replace one. A VPN container that they lead to only forwards the traffic.
    let main = all.iter().filter(|route| route.header.table == RouteHeader::RT_TABLE_MAIN);
    let main = main.filter_map(|route| Some((destination_of(route)?, route)));
    let main = main.filter(|(destination, _)| destination.prefix_len() > 1 && !is_special(destination));
    let bridged: Vec<IpNet> = main.clone().filter(|(_, route)| is_bridged(route)).map(|(to, _)| to).collect();

    let mut preferred: BTreeMap<IpNet, &RouteMessage> = BTreeMap::new();
    for (destination, route) in main.filter(|(to, _)| bridged.iter().any(|prefix| prefix.contains(to))) {
        let best = preferred.entry(destination).or_insert(route);
        if metric_of(route) < metric_of(best) {
            *best = route;
        }
    }

    let describe = |(destination, route)| BridgeRoute { destination, is_bridged: is_bridged(route) };
    preferred.into_iter().map(describe).collect()
}

/// Whether Docker gives its bridges such a name: `docker0`, `docker_gwbridge`, or `br-` and the beginning of a network's ID.
fn is_dockers(name: &str) -> bool {
    match name.strip_prefix("br-") {
        Some(id) => id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit()),
        None => matches!(name, "docker0" | "docker_gwbridge"),
    }
}
