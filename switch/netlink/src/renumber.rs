//! Replaces the addresses of a working interface. Its subnets stay routed through it at every step, so that no packet for them follows
//! the default route in between.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::Handle;
use vswitch_sys::netns::NetNs;

use super::{
    FALLBACK_METRIC_OFFSET, Link, NetlinkError, ROUTE_ORIGIN, Route, add_address, address_of, destination_of,
    existing, interface_of, ipv6, list, list_all_routes, metric_of, replace_route, request, unless_ipv6_off,
    visit,
};

/// Gives an interface these addresses, in place of all its other addresses in the same subnets, including those that the user has added.
/// Its routes are kept, except that the kernel deletes the IPv4 routes whose preferred source (`src`) is a removed address.
pub fn replace_addresses(ns: &NetNs, link: &Link, addresses: &[IpNet]) -> Result<(), NetlinkError> {
    visit(ns, async |handle| {
        for &address in addresses {
            let mut old = assigned(&handle, link).await?;
            old.retain(|(found, _)| *found != address && address.contains(&found.addr()));
            if old.is_empty() {
                continue;
            }

            let old = old.into_iter().map(|(_, message)| message).collect();
            match address.addr() {
                IpAddr::V4(_) => replace_ipv4(&handle, link, address, old).await?,
                IpAddr::V6(_) => {
                    add(&handle, link, address).await?;
                    remove(&handle, link, old).await?;
                    ipv6::wait_until_local(&handle, &[address]).await;
                }
            }
        }
        Ok(())
    })
}

/// Lets any other route to the same IPv4 subnets take precedence over this interface, until it is [configured](super::configure) again.
pub fn yield_subnets(ns: &NetNs, name: &str, addresses: &[IpNet]) -> Result<(), NetlinkError> {
    visit(ns, async |handle| {
        let link = existing(&handle, name).await?;
        for address in addresses.iter().filter(|address| address.addr().is_ipv4()) {
            let mut replace = handle.address().replace_ip(link.index, address.addr(), address.prefix_len());
            replace.message_mut().attributes.push(AddressAttribute::RoutePriority(FALLBACK_METRIC_OFFSET));
            replace
                .execute()
                .await
                .map_err(request(|| format!("setting the metric of {address} on {name}")))?;
        }
        Ok(())
    })
}

/// Replaces IPv4 addresses. The kernel deletes a subnet's other addresses and its route with the first address, and all routes with the
/// interface's last address. A temporary route and a temporary /32 address bridge the gap.
async fn replace_ipv4(
    handle: &Handle,
    link: &Link,
    address: IpNet,
    old: Vec<AddressMessage>,
) -> Result<(), NetlinkError> {
    let subnet = address.trunc();
    let single = IpNet::from(address.addr());
    let failed = || request(move || format!("routing {subnet} while its address changes"));

    let temporary = Route { destination: subnet, next_hop: None, metric: Some(FALLBACK_METRIC_OFFSET) };
    replace_route(handle, link, &temporary).await.map_err(failed())?;
    add(handle, link, single).await?;

    remove(handle, link, old).await?;
    add(handle, link, address).await?;

    let singles = assigned(handle, link).await?.into_iter().filter(|(found, _)| *found == single);
    remove(handle, link, singles.map(|(_, message)| message).collect()).await?;
    for route in list_all_routes(handle).await? {
        let is_temporary = route.header.protocol == ROUTE_ORIGIN
            && interface_of(&route) == Some(link.index)
            && destination_of(&route) == Some(subnet)
            && metric_of(&route) == temporary.metric;
        if is_temporary {
            handle.route().del(route).execute().await.map_err(failed())?;
        }
    }
    Ok(())
}

/// Lists an interface's addresses, each with the message that deletes it.
async fn assigned(handle: &Handle, link: &Link) -> Result<Vec<(IpNet, AddressMessage)>, NetlinkError> {
    let found = list(handle.address().dump().match_ifindex(link.index).execute(), "addresses").await?;
    Ok(found.into_iter().filter_map(|message| Some((address_of(&message)?, message))).collect())
}

async fn add(handle: &Handle, link: &Link, address: IpNet) -> Result<(), NetlinkError> {
    let added = unless_ipv6_off(address.addr(), add_address(handle, link, address).await);
    added.map(drop).map_err(request(|| format!("adding {address} to {}", link.name)))
}

/// Deletes addresses, the last one first, because the first IPv4 address of a subnet takes the others with it.
async fn remove(handle: &Handle, link: &Link, addresses: Vec<AddressMessage>) -> Result<(), NetlinkError> {
    for address in addresses.into_iter().rev() {
        let deleted = handle.address().del(address).execute().await;
        deleted.map_err(request(|| format!("removing an address from {}", link.name)))?;
    }
    Ok(())
}
