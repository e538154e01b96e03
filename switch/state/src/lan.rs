//! The MTUs of parent interfaces and the DHCP leases, which a host learns at run time and does not replicate.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use vswitch_proto::api::Route;
use vswitch_proto::command::options::LAN_OPTION;
use vswitch_proto::id::{MacAddr, Vni};

use crate::{Interface, Network, Pool, View};

/// Value of [`LAN_OPTION`] in a network whose default routes come from the DHCP leases. With any other value, they lead to the
/// network's gateway.
pub const LEASED_ROUTER: &str = "leased-router";

/// Placeholder for the MAC address of the offer that a server made when the network was created.
pub const OFFER_MAC: MacAddr = MacAddr::ZERO;

#[derive(Debug, Clone, Default)]
pub struct LanFacts {
    /// The MTUs of the parent interfaces that are below those of their networks.
    pub parent_mtus: BTreeMap<Vni, u32>,
    /// The last DHCP lease of each interface, by [`lease_key`].
    pub leases: BTreeMap<String, DhcpLease>,
}

/// The part of a DHCP lease that a host stores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DhcpLease {
    pub address: Ipv4Addr,
    #[serde(flatten)]
    pub settings: LeaseSettings,
    /// Orders the leases by their last change.
    pub serial: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseSettings {
    pub dns_servers: Vec<Ipv4Addr>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    /// Destinations with their next hops, including the default route, or `None` if the routes are not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub routes: Option<Vec<(Ipv4Net, Ipv4Addr)>>,
}

/// Returns the start of the keys of all leases on a network's LAN.
pub fn lease_prefix(network: &Network) -> String {
    format!("{}/", network.options.parent.as_ref().map_or("", |parent| parent.as_str()))
}

pub fn lease_key(network: &Network, mac: MacAddr) -> String {
    format!("{}{mac}", lease_prefix(network))
}

impl Network {
    /// Returns whether the default routes come from the DHCP leases.
    pub fn has_leased_router(&self) -> bool {
        self.options.text().get(LAN_OPTION).is_some_and(|value| value == LEASED_ROUTER)
    }
}

impl View<'_> {
    /// Returns the routes in an interface's DHCP lease, or in the network's first offer if the interface has a fixed address. On-link
    /// routes come first. Routes that the kernel would refuse, or that the network's own settings replace, are omitted.
    pub(crate) fn leased_routes(self, network: &Network, interface: &Interface) -> Option<Vec<Route>> {
        if !network.options.dhcp {
            return None;
        }

        let pool = network.pool(false)?;
        let own = IpAddr::V4(interface.ipv4?);
        let lease = find_lease(self.lans, network, interface.mac, own)
            .or_else(|| find_lease(self.lans, network, OFFER_MAC, pool.subnet.network()))?;
        let mut leased = lease.settings.routes.clone()?;

        // A route into another network's subnet would divert its traffic to the LAN, even if that network is encrypted.
        leased.retain(|(destination, _)| !is_in_private_subnet(self, IpNet::V4(*destination)));
        leased.sort_by_key(|(_, next_hop)| !next_hop.is_unspecified());

        let mut taken = configured_destinations(network, pool);
        let mut routes = Vec::new();
        for (destination, next_hop) in leased {
            let destination = IpNet::V4(destination);
            let gateway = IpAddr::V4(next_hop);
            if is_reachable(gateway, own, pool, &routes) && !taken.contains(&destination) {
                taken.push(destination);
                routes.push(Route { destination, gateway, metric: None });
            }
        }
        Some(routes)
    }

    /// Returns the next hop for an IPv4 default route through an interface.
    pub fn ipv4_router(self, network: &Network, interface: &Interface) -> Option<IpAddr> {
        if network.has_leased_router()
            && let Some(routes) = self.leased_routes(network, interface)
        {
            return routes.into_iter().find(is_default_gateway).map(|route| route.gateway);
        }
        network.ipv4_gateway().map(IpAddr::V4)
    }
}

/// Returns the last lease of a MAC address, if it is for this IP address.
fn find_lease<'a>(
    lans: &'a LanFacts,
    network: &Network,
    mac: MacAddr,
    address: IpAddr,
) -> Option<&'a DhcpLease> {
    lans.leases.get(&lease_key(network, mac)).filter(|lease| lease.address == address)
}

/// Whether a destination lies within the subnet of a network that has no parent interface.
fn is_in_private_subnet(view: View<'_>, destination: IpNet) -> bool {
    let private = view.networks().filter(|network| !network.has_parent());
    private.flat_map(|network| &network.pools).any(|pool| pool.subnet.contains(&destination))
}

/// Returns the destinations whose routes come from a network's own settings.
fn configured_destinations(network: &Network, pool: &Pool) -> Vec<IpNet> {
    let mut destinations: Vec<IpNet> =
        network.routes().iter().map(|route| route.destination).chain([pool.subnet]).collect();
    if !network.has_leased_router() {
        let default_route = IpNet::default();
        destinations.push(default_route);
    }
    destinations
}

/// Whether the kernel accepts a next hop on an interface that has the address `own` and these routes. An unspecified next hop
/// marks an on-link route.
fn is_reachable(gateway: IpAddr, own: IpAddr, pool: &Pool, routes: &[Route]) -> bool {
    if pool.subnet.contains(&gateway) {
        return gateway != own && pool.check_host("gateway", gateway).is_ok();
    }

    gateway.is_unspecified()
        || routes.iter().any(|route| route.gateway.is_unspecified() && route.destination.contains(&gateway))
}

/// Returns whether a route is a default route with a next hop.
pub(crate) fn is_default_gateway(route: &Route) -> bool {
    route.destination.prefix_len() == 0 && !route.gateway.is_unspecified()
}
