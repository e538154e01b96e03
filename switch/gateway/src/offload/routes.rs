//! Looks up the host's routes for kernel NAT flows. A lookup costs as much as all other work for a short connection, so results
//! are cached briefly.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use vswitch_datapath::tables::Map;
use vswitch_proto::api::SocketReason;
use vswitch_sys::ip::{MAIN_TABLE, Route, Routes};
use vswitch_sys::tcp;

use crate::offload::not_ready;

/// Lifetime of a cached route.
const ROUTE_FOR: Duration = Duration::from_millis(100);
/// Maximum number of cached routes.
const ROUTES_MAX: usize = 1024;

/// The host's route to an external address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct UplinkRoute {
    /// Index of the outgoing interface, or 0 for a route with several next hops.
    pub(crate) uplink: u32,
    /// Path MTU, in bytes.
    pub(crate) mtu: u32,
    /// Why the route cannot be offloaded: the eBPF programs might forward packets differently than the host would.
    pub(crate) obstacle: Option<SocketReason>,
}

type Lookup = Result<UplinkRoute, SocketReason>;

pub(crate) struct UplinkRoutes {
    routes: Routes,
    /// Cached results, keyed by protocol, source and destination, with the time of each lookup.
    cache: Map<(u8, [SocketAddr; 2]), (Instant, Lookup)>,
}

impl UplinkRoutes {
    /// Opens the netlink socket for route lookups.
    ///
    /// # Errors
    /// Any error from socket(2).
    pub fn open() -> io::Result<UplinkRoutes> {
        Ok(UplinkRoutes { routes: Routes::open()?, cache: Map::default() })
    }

    pub fn clear(&mut self) {
        self.cache.clear();
    }

    /// Finds the route for a flow. `ends` holds the source address, then the destination address. Port 0 means any port.
    ///
    /// # Errors
    /// [`SocketReason::Route`] if there is no route, and [`SocketReason::PortRule`] if the route depends on the protocol or the
    /// ports.
    pub fn find(&mut self, protocol: u8, ends: [SocketAddr; 2], now: Instant) -> Lookup {
        if let Some((found_at, route)) = self.cache.get(&(protocol, ends))
            && now.saturating_duration_since(*found_at) < ROUTE_FOR
        {
            return *route;
        }
        let route = self.look_up(protocol, ends);
        if self.cache.len() >= ROUTES_MAX {
            self.cache.clear();
        }
        self.cache.insert((protocol, ends), (now, route));
        route
    }

    fn look_up(&self, protocol: u8, [from, to]: [SocketAddr; 2]) -> Lookup {
        let find = || {
            let [found, neutral] =
                [Some(protocol), None].map(|protocol| self.routes.find(protocol, from, to).ok());
            (found.map(|route| route.table) == neutral.map(|route| route.table)).then_some(found)
        };
        // Retry once, because the routes may have changed between the two lookups.
        let found = find().or_else(find).ok_or(SocketReason::PortRule)?;
        let Route { interface, table, special_feature } = found.ok_or(SocketReason::Route)?;
        let obstacle = if table == MAIN_TABLE {
            special_feature.map(|_| SocketReason::Route)
        } else {
            Some(SocketReason::Rule)
        };
        Ok(UplinkRoute { uplink: interface, mtu: tcp::path_mtu(from.ip(), to).map_err(not_ready)?, obstacle })
    }
}
