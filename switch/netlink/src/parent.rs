//! Reads and configures a host interface that connects a network to a LAN.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::AddressScope;
use netlink_packet_route::link::{
    InfoData, InfoVlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage, VlanProtocol,
};
use rtnetlink::LinkUnspec;
use vswitch_sys::netns::NetNs;

use super::{
    Link, NetlinkError, address_of, ask_link, gateway_of, get_links, interface_of, link_of, list,
    list_routes, request, unless_gone, visit,
};

/// The state of an interface that is, or may become, the parent of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parent {
    pub link: Link,
    pub has_carrier: bool,
    /// Whether the interface's promiscuous flag is set. Packet sockets and bridges enable the mode without setting the flag.
    pub is_promiscuous: bool,
    /// Index of the bridge or bond that the interface is a member of.
    pub master: Option<u32>,
    /// The interface's addresses with their prefix lengths, except for link-local addresses.
    pub addresses: Vec<IpNet>,
    /// Next hop of an IPv4 default route through the interface.
    pub router: Option<IpAddr>,
}

/// Looks up an interface by name. Returns `None` if it does not exist.
pub fn parent(ns: &NetNs, name: &str) -> Result<Option<Parent>, NetlinkError> {
    visit(ns, async |handle| {
        let found = ask_link(&handle, LinkUnspec::new_with_name(name)).await;
        let Some(message) = found.map_err(request(|| format!("looking up {name}")))? else { return Ok(None) };

        let index = message.header.index;
        let flags = message.header.flags;
        let master = attribute!(message, LinkAttribute::Controller).copied();

        let assigned = list(handle.address().dump().match_ifindex(index).execute(), "addresses").await?;
        let addresses = assigned.iter().filter(|address| address.header.scope != AddressScope::Link);
        let routes = list_routes(&handle, AddressFamily::Inet).await?;
        let defaults = routes.iter().filter(|route| route.header.destination_prefix_length == 0);

        Ok(Some(Parent {
            link: link_of(message),
            has_carrier: flags.contains(LinkFlags::LowerUp),
            is_promiscuous: flags.contains(LinkFlags::Promisc),
            master,
            addresses: addresses.filter_map(address_of).collect(),
            router: defaults.filter(|route| interface_of(route) == Some(index)).find_map(gateway_of),
        }))
    })
}

/// Returns the name of the kernel's interface for an IEEE 802.1Q VLAN of the interface `parent`, if there is one.
pub fn vlan_name(ns: &NetNs, parent: u32, vlan: u16) -> Result<Option<String>, NetlinkError> {
    let wanted = [InfoVlan::Id(vlan), InfoVlan::Protocol(VlanProtocol::Ieee8021Q)];
    let has_vlan = |info: &LinkInfo| matches!(info, LinkInfo::Data(InfoData::Vlan(found)) if wanted.iter().all(|each| found.contains(each)));
    let is_wanted = |message: &LinkMessage| {
        attribute!(message, LinkAttribute::Link) == Some(&parent)
            && attribute!(message, LinkAttribute::LinkNetNsId).is_none()
            && attribute!(message, LinkAttribute::LinkInfo).is_some_and(|infos| infos.iter().any(has_vlan))
    };
    visit(ns, async |handle| {
        let all = list(get_links(&handle).execute(), "interfaces").await?;
        Ok(all.into_iter().find(is_wanted).map(|message| link_of(message).name))
    })
}

/// Sets or clears the promiscuous flag of an interface. A missing interface is not an error.
pub fn set_promiscuous(ns: &NetNs, index: u32, is_on: bool) -> Result<(), NetlinkError> {
    visit(ns, async |handle| {
        let set =
            handle.link().set(LinkUnspec::new_with_ifindex(index).promiscuous(is_on).build()).execute().await;
        unless_gone(set).map(drop).map_err(request(|| "setting the promiscuous mode of an interface".into()))
    })
}
