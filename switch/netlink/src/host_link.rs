//! Creates and configures the veth pair through which the gateway's sockets reach the host itself.
//!
//! Both ends have the same MAC address and use neither ARP nor neighbor discovery, which a firewall might block.

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, AsRawFd};

use ipnet::IpNet;
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressScope};
use netlink_packet_route::link::{InfoData, InfoVeth, LinkAttribute};
use netlink_packet_route::route::{RouteAttribute, RouteScope};
use rtnetlink::{Handle, LinkUnspec, LinkVeth, RouteMessageBuilder};
use vswitch_proto::id::MacAddr;
use vswitch_sys::netns::NetNs;

use super::{
    Link, NetlinkError, ROUTE_ORIGIN, RT_TABLE_LOCAL, Route, add_address, address_of, delete_link, existing,
    find, interface_of, ip_in, ipv6, leads_to, link, list, look_up_route, replace_route, request,
    unless_ipv6_off, visit,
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
    /// The address from which an IPv4 UDP service replies if it listens on all addresses. Conntrack recognizes the reply only if the
    /// request went to that address.
    pub reply_source: Ipv4Addr,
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

    /// Whether the host's end has its addresses and routes. It loses the routes when it goes down.
    pub fn is_intact(&self) -> Result<bool, NetlinkError> {
        visit(self.host, async |handle| {
            let Some(end) = find(&handle, &self.name).await? else { return Ok(false) };
            let assigned = list(handle.address().dump().execute(), "addresses").await?;
            let own = IpNet::new_assert(self.host_address.into(), self.prefix_len);
            let has_address = assigned
                .iter()
                .any(|found| found.header.index == end.index && address_of(found) == Some(own));

            let [ipv4, ipv6] = self.sources;
            Ok(has_address
                && end.mac == Some(MacAddr(MAC))
                && self.is_routed(&handle, &end, ipv4).await
                && (!self.needs_ipv6 || self.is_routed(&handle, &end, ipv6).await))
        })
    }

    /// Whether the host sends its replies to `source` through `end`, and from the right address.
    async fn is_routed(&self, handle: &Handle, end: &Link, source: IpAddr) -> bool {
        let routes = look_up_route(handle, None, source).await.unwrap_or_default();
        let Some(route) = routes.first() else { return false };

        let from = attribute!(route, RouteAttribute::PrefSource).and_then(ip_in);
        interface_of(route) == Some(end.index) && (source.is_ipv6() || from == Some(self.reply_source.into()))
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
        let route_to = |source: IpAddr| {
            let route = RouteMessageBuilder::<IpAddr>::new_static()
                .destination_prefix(source, IpNet::from(source).prefix_len());
            let route = route.output_interface(end.index).protocol(ROUTE_ORIGIN);
            route.scope(RouteScope::Link).table_id(RT_TABLE_LOCAL.into())
        };
        for source in self.sources {
            let route = route_to(source).priority(1).build();
            unless_ipv6_off(source, handle.route().replace(route).execute().await)?;
        }

        // The kernel may delete this route with its source address. The one above then takes over.
        let preferred = route_to(self.sources[0]).pref_source(self.reply_source.into()).build();
        handle.route().replace(preferred).execute().await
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
