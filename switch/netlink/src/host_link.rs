//! Creates and configures the veth pair through which the gateway's sockets reach the host itself.
//!
//! Both ends have the same MAC address and use neither ARP nor neighbor discovery, which a firewall might block.

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, AsRawFd};

use ipnet::IpNet;
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressScope};
use netlink_packet_route::link::{InfoData, InfoVeth, LinkAttribute};
use netlink_packet_route::route::RouteScope;
use rtnetlink::{Handle, LinkUnspec, LinkVeth, RouteMessageBuilder};
use vswitch_sys::netns::NetNs;

use super::{
    Link, NetlinkError, ROUTE_ORIGIN, RT_TABLE_LOCAL, Route, add_address, delete_link, existing, find,
    interface_of, ipv6, leads_to, link, look_up_route, replace_route, request, unless_ipv6_off, visit,
};

/// Name of the end in the gateway's namespace.
const INNER_END: &str = "host";

/// Interface index of that end. It must differ from the index of the host's end; see [`HostEnd::index`](super::HostEnd::index).
const INNER_INDEX: u32 = 1 << 30;

const MAC: [u8; 6] = [2, 0x76, 0x73, 0x77, 0, 1];

/// The largest MTU of a veth, so that packets are as large as on the loopback interface.
const MTU: u32 = 65_535;

/// The desired state of the pair.
#[derive(Debug)]
pub struct HostPair<'a> {
    pub host: &'a NetNs,
    /// The namespace of the gateway's sockets.
    pub inner: &'a NetNs,
    /// Name of the host's end.
    pub name: String,
    pub host_address: Ipv4Addr,
    pub prefix_len: u8,
    /// The IPv4 and the IPv6 address of the inner end.
    pub sources: [IpAddr; 2],
    /// Whether to enable IPv6 on the host's end even if the host disables it for new interfaces.
    pub needs_ipv6: bool,
}

impl HostPair<'_> {
    /// Whether the host's end exists under its name.
    pub fn exists(&self) -> Result<bool, NetlinkError> {
        link(self.host, &self.name)?.map_or(Ok(false), |end| leads_to(self.host, &end, self.inner))
    }

    /// Creates the pair, in place of any other that the inner namespace has.
    ///
    /// # Errors
    /// EEXIST if the name is in use.
    pub fn create(&self) -> Result<(), NetlinkError> {
        self.delete()?;
        visit(self.inner, async |handle| {
            let end = LinkUnspec::new_with_name(self.name.as_str())
                .address(MAC.to_vec())
                .mtu(MTU)
                .append_attribute(LinkAttribute::NumTxQueues(1))
                .append_attribute(LinkAttribute::NumRxQueues(1))
                .setns_by_fd(self.host.as_fd().as_raw_fd());
            let pair = LinkVeth::new(INNER_END, self.name.as_str())
                .ifindex(INNER_INDEX)
                .address(MAC.to_vec())
                .mtu(MTU)
                .append_attribute(LinkAttribute::NumTxQueues(1))
                .append_attribute(LinkAttribute::NumRxQueues(1))
                .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(end.build())]));

            let created = handle.link().add(pair.build()).execute().await;
            created.map_err(request(|| format!("creating the interface {}", self.name)))
        })
    }

    pub fn delete(&self) -> Result<(), NetlinkError> {
        delete_link(self.inner, INNER_END).map(drop)
    }

    /// Whether the host routes its replies through the pair. It loses these routes with the interface, its address or its up state.
    pub fn is_routed(&self) -> Result<bool, NetlinkError> {
        visit(self.host, async |handle| {
            let Some(end) = find(&handle, &self.name).await? else { return Ok(false) };
            for source in self.sources.into_iter().filter(|source| source.is_ipv4() || self.needs_ipv6) {
                let routes = look_up_route(&handle, None, source).await;
                if routes.unwrap_or_default().first().and_then(interface_of) != Some(end.index) {
                    return Ok(false);
                }
            }
            Ok(true)
        })
    }

    /// Brings both ends up, and adds their addresses and routes.
    pub fn configure(&self) -> Result<(), NetlinkError> {
        let what = || format!("configuring the interface {}", self.name);
        visit(self.host, async |handle| {
            let end = existing(&handle, &self.name).await?;
            self.configure_host_end(&handle, &end).await.map_err(request(what))
        })?;
        visit(self.inner, async |handle| {
            let end = existing(&handle, INNER_END).await?;
            self.configure_inner_end(&handle, &end).await.map_err(request(what))
        })
    }

    /// The host gets no address that its programs would choose as a source or announce to other machines.
    async fn configure_host_end(&self, handle: &Handle, end: &Link) -> Result<(), rtnetlink::Error> {
        ipv6::without_addresses(&end.name, self.needs_ipv6);
        bring_up(handle, end).await?;

        let mut address = handle.address().replace_ip(end.index, self.host_address.into(), self.prefix_len);
        let message = address.message_mut();
        message.header.scope = AddressScope::Link;
        message.attributes.push(AddressAttribute::Flags(AddressFlags::NoPrefixRoute));
        address.execute().await?;

        // The table `local` comes before the rules with which a VPN claims all destinations.
        for source in self.sources {
            let route = RouteMessageBuilder::<IpAddr>::new_static()
                .destination_prefix(source, IpNet::from(source).prefix_len());
            let route = route.output_interface(end.index).protocol(ROUTE_ORIGIN);
            let route = route.scope(RouteScope::Link).table_id(RT_TABLE_LOCAL.into()).build();
            unless_ipv6_off(source, handle.route().replace(route).execute().await)?;
        }
        Ok(())
    }

    async fn configure_inner_end(&self, handle: &Handle, end: &Link) -> Result<(), rtnetlink::Error> {
        ipv6::without_addresses(&end.name, true);
        bring_up(handle, end).await?;

        for source in self.sources {
            if !unless_ipv6_off(source, add_address(handle, end, source.into()).await)? {
                continue;
            }
            let destination = IpNet::new_assert(source, 0).trunc();
            replace_route(handle, end, &Route { destination, next_hop: None, metric: None }).await?;
            ipv6::wait_until_local(handle, &[source.into()]).await;
        }
        Ok(())
    }
}

async fn bring_up(handle: &Handle, end: &Link) -> Result<(), rtnetlink::Error> {
    let settings = LinkUnspec::new_with_ifindex(end.index).address(MAC.to_vec()).arp(false).multicast(false);
    handle.link().set(settings.up().build()).execute().await
}
