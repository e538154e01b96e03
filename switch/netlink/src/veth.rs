//! Creates and manages veth pairs that connect two network namespaces.

use std::os::fd::{AsFd, AsRawFd};

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{InfoData, InfoVeth, LinkAttribute};
use netlink_packet_route::nsid::{NsIdAttribute, NsIdMessage};
use rtnetlink::{Handle, LinkMessageBuilder, LinkUnspec, LinkVeth};

use super::{
    ALIAS, Link, LinkConfig, NetlinkError, ask, find, ipv6, link, link_at, request, unless_gone, visit,
};
use vswitch_sys::ethtool;
use vswitch_sys::netns::NetNs;

const LOOPBACK: &str = "lo";

/// The host end of a veth pair, which stays outside the container.
#[derive(Debug, Clone, Copy)]
pub struct HostEnd<'a> {
    pub ns: &'a NetNs,
    pub name: &'a str,
    /// Interface index to assign. It must differ from any index that the container end can have. If both ends have the same
    /// index, the kernel treats them as ordinary interfaces and reports their carrier up to a second late, which delays IPv6
    /// (linkwatch_urgent_event, net/core/link_watch.c).
    pub index: u32,
}

/// Creates a veth pair. The host end is brought up. The other end, `far_name` in the namespace `far`, stays down and gets the MAC
/// address, MTU and queue length from `config`. If `has_offloads` is false, that end sends no GSO frames.
///
/// # Errors
/// EEXIST if a name or the index is already in use.
pub fn add_veth(
    host: &HostEnd<'_>,
    far: &NetNs,
    far_name: &str,
    config: &LinkConfig,
    has_offloads: bool,
) -> Result<(), NetlinkError> {
    visit(host.ns, async |handle| {
        let mut end = LinkUnspec::new_with_name(far_name)
            .address(config.mac.0.to_vec())
            .mtu(config.mtu)
            .append_attribute(LinkAttribute::TxQueueLen(config.tx_queue_frames))
            .append_attribute(LinkAttribute::NumTxQueues(1))
            .append_attribute(LinkAttribute::NumRxQueues(1))
            .setns_by_fd(far.as_fd().as_raw_fd());
        if !has_offloads {
            end = end.append_attribute(LinkAttribute::GsoMaxSegs(1));
        }

        let peer = InfoData::Veth(vec![InfoVeth::Peer(end.build())]);
        let pair = LinkVeth::new(host.name, far_name).mtu(config.mtu).ifindex(host.index).set_info_data(peer);
        // The default of one queue per CPU would only waste memory.
        let pair = pair.append_attribute(LinkAttribute::NumTxQueues(1));
        let pair = pair.append_attribute(LinkAttribute::NumRxQueues(1));

        let made = handle.link().add(pair.up().build()).execute().await;
        made.map_err(request(|| format!("creating the interface {far_name}")))?;

        // Otherwise the kernel would segment the large frames that are transmitted on the host end.
        if config.gso_bytes > crate::GSO_BYTES {
            crate::set_big_frames(&handle, host.index, host.name, config.gso_bytes).await;
        }
        Ok(())
    })
}

/// Creates a veth pair between two namespaces for vswitch's own use, such as the pair for `vswitch0`. Both ends are up and have
/// no IPv6 addresses.
///
/// One end is created in `ns`, with the given `name` and `index`. The other end is created in `far` as `far_name`, in which the
/// kernel replaces `%d` with the first free number. Returns the interface index of the end in `far`.
pub fn add_nat_link(
    ns: &NetNs,
    name: &str,
    index: u32,
    far: &NetNs,
    far_name: &str,
) -> Result<u32, NetlinkError> {
    let what = || format!("creating the interface {far_name}");
    visit(ns, async |handle| {
        let end = LinkUnspec::new_with_name(far_name).setns_by_fd(far.as_fd().as_raw_fd());
        let peer = InfoData::Veth(vec![InfoVeth::Peer(end.build())]);
        let pair = LinkVeth::new(name, far_name).ifindex(index).set_info_data(peer);
        handle.link().add(pair.up().build()).execute().await.map_err(request(what))
    })?;

    let far_index = link(ns, name)?.and_then(|link| link.peer);
    let far_index = far_index.ok_or_else(|| NetlinkError::NoLink(name.into()))?;
    let far_end = link_at(far, far_index)?.ok_or_else(|| NetlinkError::NoLink(far_name.into()))?;

    visit(far, async |handle| {
        ipv6::set_up(&far_end.name, false);
        let up = LinkUnspec::new_with_ifindex(far_index).up().build();
        handle.link().set(up).execute().await.map_err(request(what))
    })?;
    Ok(far_index)
}

/// Whether the peer of a veth interface in `ns` is in the namespace `far`. The peer's index alone cannot show this, because
/// indexes are unique only within a namespace.
pub fn leads_to(ns: &NetNs, link: &Link, far: &NetNs) -> Result<bool, NetlinkError> {
    match (link.peer, link.peer_namespace) {
        (Some(_), Some(number)) => Ok(number_of(ns, far)? == Some(number)),
        (Some(_), None) => Ok(ns == far),
        (None, _) => Ok(false),
    }
}

/// Returns the ID (nsid) that `ns` uses for the namespace `far`, if one is assigned (RTM_GETNSID, rtnetlink(7)).
fn number_of(ns: &NetNs, far: &NetNs) -> Result<Option<i32>, NetlinkError> {
    visit(ns, async |handle| {
        let asked = ask_number(&handle, far).await;
        asked.map_err(request(|| "looking up the ID of a network namespace".into()))
    })
}

async fn ask_number(handle: &Handle, far: &NetNs) -> Result<Option<i32>, rtnetlink::Error> {
    let mut question = NsIdMessage::default();
    question.attributes.push(NsIdAttribute::Fd(far.as_fd().as_raw_fd() as u32));

    let Some(RouteNetlinkMessage::NewNsId(found)) =
        ask(handle, RouteNetlinkMessage::GetNsId(question)).await?
    else {
        return Ok(None);
    };
    Ok(attribute!(found, NsIdAttribute::Id).copied().filter(|number| *number >= 0))
}

/// Brings an interface up or down. While a veth is down, its peer has no carrier. A missing interface is not an error.
pub fn set_up(ns: &NetNs, name: &str, is_up: bool) -> Result<(), NetlinkError> {
    visit(ns, async |handle| {
        let link = LinkUnspec::new_with_name(name);
        let link = if is_up { link.up() } else { link.down() };
        let set = unless_gone(handle.link().set(link.build()).execute().await);
        set.map(drop).map_err(request(|| format!("setting {name} {}", if is_up { "up" } else { "down" })))
    })
}

/// Sets the MTU of an interface. A veth drops the frames from its peer that exceed it. A missing interface is not an error.
///
/// # Errors
/// EINVAL if the peer has a native XDP program that cannot handle frames of this size.
pub fn set_mtu(ns: &NetNs, name: &str, mtu: u32) -> Result<(), NetlinkError> {
    visit(ns, async |handle| {
        let link = LinkUnspec::new_with_name(name).mtu(mtu).build();
        let set = unless_gone(handle.link().set(link).execute().await);
        set.map(drop).map_err(request(|| format!("setting the MTU of {name} to {mtu}")))
    })
}

/// Turns transmit checksum offload on or off. Without it, the interface sends only fully checksummed frames that fit its MTU.
pub fn set_checksum_offload(ns: &NetNs, name: &str, is_on: bool) -> Result<(), NetlinkError> {
    let changed =
        ns.run(|| ethtool::set_tx_checksum_offload(name, is_on)).map_err(NetlinkError::Namespace)?;
    let what = format!("turning {} checksum offload on {name}", if is_on { "on" } else { "off" });
    changed.map_err(|source| NetlinkError::Request { what, source })
}

/// Renames an interface. Returns false if it does not exist.
pub fn rename_link(ns: &NetNs, name: &str, new_name: &str) -> Result<bool, NetlinkError> {
    visit(ns, async |handle| {
        let Some(link) = find(&handle, name).await? else { return Ok(false) };
        let renamed = LinkUnspec::new_with_ifindex(link.index).name(new_name).build();
        let set = unless_gone(handle.link().set(renamed).execute().await);
        set.map_err(request(|| format!("renaming {name} to {new_name}")))
    })
}

/// Removes several interfaces in one request, so that the kernel's synchronization delay occurs only once. Missing interfaces are
/// ignored. `group` is a nonzero interface group that no other interface in the namespace uses.
pub fn delete_links(ns: &NetNs, names: &[&str], group: u32) -> Result<(), NetlinkError> {
    visit(ns, async |handle| {
        let mut has_any = false;
        for &name in names {
            let grouped = LinkUnspec::new_with_name(name);
            let grouped = grouped.append_attribute(LinkAttribute::Group(group)).build();
            let set = unless_gone(handle.link().set(grouped).execute().await);
            has_any |= set.map_err(request(|| format!("removing {name}")))?;
        }

        // The kernel searches all interfaces of the namespace for the group.
        if !has_any {
            return Ok(());
        }

        let all = LinkMessageBuilder::<LinkUnspec>::new().link_group(group).build();
        let removed = unless_gone(handle.link().del(all).execute().await);
        removed.map(drop).map_err(request(|| format!("removing {}", names.join(", "))))
    })
}

/// Marks a namespace as created by vswitch, by setting the alias of its loopback interface.
pub fn mark(ns: &NetNs) -> Result<(), NetlinkError> {
    visit(ns, async |handle| {
        let marked = LinkUnspec::new_with_name(LOOPBACK);
        let marked = marked.append_attribute(LinkAttribute::IfAlias(ALIAS.into())).build();
        handle
            .link()
            .set(marked)
            .execute()
            .await
            .map_err(request(|| "marking a network namespace as created by vswitch".into()))
    })
}

/// Disables IPv6 in a namespace that has no interfaces yet.
pub fn disable_ipv6(ns: &NetNs) -> Result<(), NetlinkError> {
    ns.run(ipv6::disable).map_err(NetlinkError::Namespace)
}
