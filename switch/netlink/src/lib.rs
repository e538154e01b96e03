//! Configures the links, addresses and routes of a network namespace through rtnetlink(7).
//!
//! Each function enters the namespace on a [temporary thread](NetNs::run), opens a socket, and sends its requests in sequence. All functions
//! block, so async code calls them through `spawn_blocking`. All functions are idempotent.
//!
//! If IPv6 is disabled in the kernel or the namespace, interfaces get only IPv4 and a warning is logged.
//!
//! # Errors
//! Functions return a [`NetlinkError`] that names the failed request and the kernel's error.
#![forbid(unsafe_code)]
// These macros panic if the write fails, as it does on a full disk.
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage};
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoTun, LinkAttribute, LinkExtMask, LinkFlags, LinkInfo, LinkLayerType, LinkMessage,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcMessage};
use rtnetlink::packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::{Handle, LinkGetRequest, LinkMessageBuilder, LinkUnspec, RouteMessageBuilder};
use tokio_stream::{Stream, StreamExt};
use vswitch_proto::id::MacAddr;
use vswitch_sys::netns::NetNs;

use lenient::Lenient;
use request_socket::RequestSocket;

/// Returns a reference to the value of a netlink message's first attribute of the given variant.
macro_rules! attribute {
    ($message:expr, $variant:path) => {
        $message
            .attributes
            .iter()
            .find_map(|found| if let $variant(value) = found { Some(value) } else { None })
    };
}

mod bypass;
mod docker_bridges;
mod firewall;
mod host;
mod host_link;
mod ipv6;
mod lenient;
mod link_attributes;
mod link_watch;
mod moved;
mod parent;
mod present;
mod readings;
mod redirect;
mod renumber;
mod request_socket;
mod resolved_route;
mod route_limits;
mod routing;
mod veth;
mod vxlan;

pub use bypass::{ALL_DESTINATIONS, routes_bypassing};
pub use docker_bridges::BridgeRoute;
pub use firewall::{RuleChanges, rules_apply_to_bridges};
pub use host::{
    Addresses, Interface, StableAddress, address_changes, addresses, interfaces, path_changes,
    stable_addresses, way_changes,
};
pub use host_link::HostPair;
pub use ipv6::{accept_routers, enable_ipv6, ignore_routers};
pub use link_watch::{LinkChanges, LinkState, LinkWatch};
pub use moved::{Route, add_routes, move_link, next_default_metric, return_link, set_routes_to};
pub use parent::{Parent, parent, set_promiscuous, vlan_name};
pub use present::{Present, present};
pub use readings::{LinkReading, link_readings, lost_frames};
pub use redirect::Redirect;
pub use renumber::{replace_addresses, yield_subnets};
pub use resolved_route::{ResolvedRoute, RouteMtu, resolve_route, route_mtu};
pub use route_limits::limit_routes;
pub use routing::set_routing;
pub use veth::{
    HostEnd, add_nat_link, add_veth, delete_links, disable_ipv6, leads_to, mark, rename_link,
    set_checksum_offload, set_mtu, set_up,
};
pub use vxlan::add_vxlan;

/// Default length of the queue from a TAP to the switch, in frames. A full queue drops frames, and the kernel's default of 1000
/// holds only a tenth of a busy sender's burst.
pub const TX_QUEUE_FRAMES: u32 = 10_000;

/// The kernel's default for [`LinkConfig::gso_bytes`] (GSO_LEGACY_MAX_SIZE, include/linux/netdevice.h).
pub const GSO_BYTES: u32 = 65_536;

/// Value of [`LinkConfig::gso_bytes`] when BIG TCP is enabled. Only TCP uses frames of this size. A larger value would make the
/// sender wait longer between frames.
pub const BIG_GSO_BYTES: u32 = 196_608;

/// Number of the routing table for the host's own addresses (include/uapi/linux/rtnetlink.h).
const RT_TABLE_LOCAL: u8 = 255;

/// Metric of vswitch's default routes in a namespace that had none. An IPv4 route that the container adds later has the metric 0,
/// so it takes precedence.
pub const ROUTE_METRIC: u32 = 512;

/// Added to the metric of a default route if another program's default route was there first. It is far above the metrics that
/// the kernel (1024 for IPv6), container runtimes and DHCP clients use, so the other route keeps precedence.
const FALLBACK_METRIC_OFFSET: u32 = 1_000_000;

/// Routing protocol number that marks vswitch's routes (`rtm_protocol`). It is unassigned in include/uapi/linux/rtnetlink.h.
const ROUTE_ORIGIN: RouteProtocol = RouteProtocol::Other(86);

/// Alias (`IFLA_IFALIAS`) of the interfaces that vswitch creates. It identifies orphaned interfaces after a crash. [`sign`]
/// appends the owner's name to the alias.
const ALIAS: &str = "vswitch";

/// Queue length of a multi-queue TAP that another program brings up, until [`take_qdisc`]. Its default qdisc has 768 queues of this length, which
/// would use 96 MiB with [`TX_QUEUE_FRAMES`].
pub const PREPARED_QUEUE_FRAMES: u32 = 500;

/// The qdisc kind of an interface that does not queue packets.
const NOQUEUE: &str = "noqueue";

/// Desired settings of an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkConfig {
    pub mac: MacAddr,
    /// Maximum IP packet size, in bytes.
    pub mtu: u32,
    /// Length of the queue to the switch, in frames.
    pub tx_queue_frames: u32,
    /// Maximum size of a GSO frame, in bytes (`gso_max_size`, which applies to both IPv4 and IPv6 up to 65,536).
    pub gso_bytes: u32,
    /// Addresses with their prefix lengths.
    pub addresses: Vec<IpNet>,
    /// Next hops of default routes, at most one for each address family.
    pub gateways: Vec<IpAddr>,
    /// Metric of the default routes. The route with the lowest metric in a namespace wins. The metric is raised if another
    /// program's default route is there already.
    pub route_metric: u32,
}

/// Current state of an interface. The units are the same as in [`LinkConfig`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    pub name: String,
    /// MAC address, or `None` if this is not an Ethernet interface.
    pub mac: Option<MacAddr>,
    pub mtu: u32,
    pub tx_queue_frames: u32,
    pub gso_bytes: u32,
    /// Maximum size of a frame that GRO builds from received packets, in bytes (`gro_max_size`).
    pub gro_bytes: u32,
    pub up: bool,
    pub has_carrier: bool,
    pub is_tap: bool,
    /// For a multi-queue TAP, the number of descriptors that are attached to it.
    pub attached_queues: Option<u32>,
    pub is_bridge: bool,
    /// Index of the other end of a veth pair, which may be in another namespace.
    pub peer: Option<u32>,
    /// ID (nsid) of the namespace that contains the veth peer, as seen from this namespace. `None` if the peer is in this
    /// namespace.
    pub peer_namespace: Option<i32>,
    pub has_alias: bool,
    /// Whether the alias says that vswitch created the interface.
    pub is_ours: bool,
    /// Owner name that [`sign`] stored in the interface's alias. May be empty.
    pub owner: String,
}

impl Link {
    /// Whether the interface is a TAP or a veth, the two types that containers use.
    pub fn is_port(&self) -> bool {
        self.is_tap || self.peer.is_some()
    }
}

/// An error from changing or querying a network namespace.
#[derive(Debug, thiserror::Error)]
pub enum NetlinkError {
    #[error("cannot enter the network namespace: {0}")]
    Namespace(io::Error),
    #[error("cannot open a netlink socket: {0}")]
    Socket(io::Error),
    #[error("there is no interface {0} in the network namespace")]
    NoLink(String),
    #[error("{what} failed: {source}")]
    Request { what: String, source: io::Error },
}

/// Applies `config` to an interface and brings it up. Other addresses and routes on the interface are kept.
pub fn configure(ns: &NetNs, name: &str, config: &LinkConfig) -> Result<(), NetlinkError> {
    visit(ns, async |handle| {
        let link = existing(&handle, name).await?;
        // An interface without addresses keeps the kernel's IPv6 defaults, because the container configures it.
        if !link.up && !config.addresses.is_empty() {
            ipv6::set_up(name, config.addresses.iter().any(|address| matches!(address, IpNet::V6(_))));
        }
        set_link(&handle, &link, config, LinkUnspec::new_with_ifindex(link.index).up()).await?;

        let mut ipv6 = true;
        for &address in &config.addresses {
            let added = unless_ipv6_off(address.addr(), add_address(&handle, &link, address).await);
            ipv6 &= added.map_err(request(|| format!("adding {address} to {name}")))?;
        }

        let found = if config.gateways.is_empty() { Vec::new() } else { list_all_routes(&handle).await? };
        for &gateway in config.gateways.iter().filter(|gateway| gateway.is_ipv4() || ipv6) {
            let replaced = replace_default_route(&handle, &found, &link, gateway, config.route_metric).await;
            replaced.map_err(request(|| format!("setting the default route via {gateway} on {name}")))?;
        }

        if !ipv6 {
            tracing::warn!(interface = name, "IPv6 is disabled on this interface; configuring only IPv4");
        } else if !link.up {
            ipv6::wait_until_local(&handle, &config.addresses).await;
        }
        Ok(())
    })
}

/// Applies `config`, except for addresses and routes, to an interface that another program will bring up.
pub fn prepare(ns: &NetNs, name: &str, config: &LinkConfig) -> Result<(), NetlinkError> {
    visit(ns, async |handle| {
        let link = existing(&handle, name).await?;
        set_link(&handle, &link, config, LinkUnspec::new_with_ifindex(link.index)).await
    })
}

/// Stores `owner` in an interface's alias, so that a later daemon can tell what the interface belongs to.
pub fn sign(ns: &NetNs, name: &str, owner: &str) -> Result<(), NetlinkError> {
    visit(ns, async |handle| {
        let alias = LinkAttribute::IfAlias(format!("{ALIAS} {owner}"));
        let signed = LinkUnspec::new_with_name(name).append_attribute(alias).build();
        handle.link().set(signed).execute().await.map_err(request(|| format!("setting the alias of {name}")))
    })
}

/// Removes the default qdisc from an interface that another program brings up. An explicitly configured qdisc is kept; it is
/// recognized by its handle, which the default qdisc lacks. The kernel drops packets that the interface sends during the change.
pub fn take_qdisc(ns: &NetNs, link: &Link) -> Result<(), NetlinkError> {
    visit(ns, async |handle| {
        let found = list(handle.qdisc().dump().execute(), "qdiscs").await?;
        let is_taken = |message: &TcMessage| {
            let mut kinds = message.attributes.iter();
            kinds.any(|attribute| matches!(attribute, TcAttribute::Kind(kind) if kind == NOQUEUE))
        };
        let mut roots = found.iter().filter(|message| {
            message.header.index == link.index as i32 && message.header.parent == TcHandle::ROOT
        });
        if !roots.any(|root| root.header.handle != TcHandle::UNSPEC || is_taken(root)) {
            let without = without_qdisc(&handle, link).await;
            without.map_err(request(|| format!("removing the qdisc from {}", link.name)))?;
        }

        if link.attached_queues.is_none() || link.tx_queue_frames != PREPARED_QUEUE_FRAMES {
            return Ok(());
        }

        let length = LinkAttribute::TxQueueLen(TX_QUEUE_FRAMES);
        let set =
            handle.link().set(LinkUnspec::new_with_ifindex(link.index).append_attribute(length).build());
        set.execute().await.map_err(request(|| format!("setting the queue length of {}", link.name)))
    })
}

/// Brings the loopback interface up.
pub fn loopback_up(ns: &NetNs) -> Result<(), NetlinkError> {
    visit(ns, async |handle| {
        let up = LinkUnspec::new_with_name("lo").up().build();
        handle.link().set(up).execute().await.map_err(request(|| "setting lo up".into()))
    })
}

/// Lists the interfaces of a namespace.
pub fn links(ns: &NetNs) -> Result<Vec<Link>, NetlinkError> {
    visit(ns, async |handle| list_links(&handle).await)
}

/// Looks up an interface by name. Returns `None` if it does not exist.
pub fn link(ns: &NetNs, name: &str) -> Result<Option<Link>, NetlinkError> {
    visit(ns, async |handle| find(&handle, name).await)
}

/// Looks up an interface by index. Returns `None` if it does not exist.
pub fn link_at(ns: &NetNs, index: u32) -> Result<Option<Link>, NetlinkError> {
    visit(ns, async |handle| find_at(&handle, index).await)
}

/// Removes an interface. Returns false if it does not exist.
pub fn delete_link(ns: &NetNs, name: &str) -> Result<bool, NetlinkError> {
    visit(ns, async |handle| {
        let Some(link) = find(&handle, name).await? else { return Ok(false) };
        unless_gone(handle.link().del_ifindex(link.index).execute().await)
            .map_err(request(|| format!("removing {name}")))
    })
}

/// Sets vswitch's default route of one IP version, replacing any such route through another interface.
pub fn set_default_route(ns: &NetNs, link: &Link, gateway: IpAddr) -> Result<(), NetlinkError> {
    visit(ns, async |handle| route_by_default(&handle, &list_all_routes(&handle).await?, link, gateway).await)
}

async fn route_by_default(
    handle: &Handle,
    found: &[RouteMessage],
    link: &Link,
    gateway: IpAddr,
) -> Result<(), NetlinkError> {
    let replaced =
        unless_ipv6_off(gateway, replace_default_route(handle, found, link, gateway, ROUTE_METRIC).await);
    replaced
        .map(drop)
        .map_err(request(|| format!("setting the default route via {gateway} on {}", link.name)))
}

/// Replaces vswitch's default routes in a namespace. `routes` holds pairs of interface name and next hop, at most one per address
/// family. Routes added by other programs are kept.
pub fn set_default_routes(ns: &NetNs, routes: &[(String, IpAddr)]) -> Result<(), NetlinkError> {
    visit(ns, async |handle| {
        let found = list_all_routes(&handle).await?;
        for (name, gateway) in routes {
            route_by_default(&handle, &found, &existing(&handle, name).await?, *gateway).await?;
        }

        let is_wanted =
            |route: &RouteMessage| routes.iter().any(|(_, wanted)| gateway_of(route) == Some(*wanted));
        let found = list_all_routes(&handle).await?;
        for route in
            found.into_iter().filter(|route| is_our_default(route, ROUTE_METRIC) && !is_wanted(route))
        {
            match handle.route().del(route).execute().await {
                // The route was already removed along with its interface.
                Err(e) if errno(&e) == Some(libc::ESRCH) => {}
                done => done.map_err(request(|| "removing a default route".into()))?,
            }
        }

        Ok(())
    })
}

/// Returns the MTU of the interface that has this address, or `None` if no interface has it.
pub fn mtu_at(ns: &NetNs, address: IpAddr) -> Result<Option<u32>, NetlinkError> {
    visit(ns, async |handle| {
        let assigned = list(handle.address().dump().execute(), "addresses").await?;
        let has_address =
            |message: &&AddressMessage| address_of(message).is_some_and(|own| own.addr() == address);
        let Some(index) = assigned.iter().find(has_address).map(|message| message.header.index) else {
            return Ok(None);
        };
        Ok(find_at(&handle, index).await?.map(|link| link.mtu))
    })
}

/// Lists the prefixes that a namespace has routes to, including connected routes, in ascending order. A new subnet must not
/// overlap them. Default routes and loopback, link-local and multicast prefixes are omitted.
pub fn routes(ns: &NetNs) -> Result<Vec<IpNet>, NetlinkError> {
    visit(ns, async |handle| routed_prefixes(&handle, |_| false).await)
}

/// Like [`routes`], for the namespace of the calling thread, and without the routes through interfaces for which `is_left_out`
/// returns true. It needs no thread of its own, so an async task must not call it.
pub fn own_routes_beside(is_left_out: impl Fn(&Link) -> bool) -> Result<Vec<IpNet>, NetlinkError> {
    connect(async |handle| routed_prefixes(&handle, is_left_out).await)
}

async fn routed_prefixes(
    handle: &Handle,
    is_left_out: impl Fn(&Link) -> bool,
) -> Result<Vec<IpNet>, NetlinkError> {
    let mut by_interface: BTreeMap<Option<u32>, Vec<IpNet>> = BTreeMap::new();
    for route in list_all_routes(handle).await? {
        if let Some(prefix) = occupied_prefix(&route) {
            by_interface.entry(interface_of(&route)).or_default().push(prefix);
        }
    }

    // An interface is slow to parse, and most interfaces of a container host have no route.
    let mut prefixes = Vec::new();
    for (interface, routed) in by_interface {
        let link = match interface {
            Some(index) => find_at(handle, index).await?,
            None => None,
        };
        if !link.is_some_and(|link| is_left_out(&link)) {
            prefixes.extend(routed);
        }
    }

    prefixes.sort_unstable();
    prefixes.dedup();
    Ok(prefixes)
}

/// Runs a series of requests inside a namespace.
fn visit<T: Send>(
    ns: &NetNs,
    conversation: impl AsyncFnOnce(Handle) -> Result<T, NetlinkError> + Send,
) -> Result<T, NetlinkError> {
    ns.run(|| connect(conversation)).map_err(NetlinkError::Namespace)?
}

/// Runs a series of requests in the namespace of the calling thread.
fn connect<T>(conversation: impl AsyncFnOnce(Handle) -> Result<T, NetlinkError>) -> Result<T, NetlinkError> {
    let runtime = tokio::runtime::Builder::new_current_thread().build().map_err(NetlinkError::Socket)?;
    runtime.block_on(async {
        let (connection, handle, _) = rtnetlink::new_connection_with_socket::<Lenient<RequestSocket>>()
            .map_err(NetlinkError::Socket)?;
        tokio::spawn(connection);
        conversation(handle).await
    })
}

/// Builds a request that lists interfaces without their statistics, which are slower to read than all other attributes together.
fn get_links(handle: &Handle) -> LinkGetRequest {
    handle.link().dump().set_filter_mask(AddressFamily::Unspec, LinkExtMask::SkipStats)
}

async fn list_links(handle: &Handle) -> Result<Vec<Link>, NetlinkError> {
    Ok(list(get_links(handle).execute(), "interfaces").await?.into_iter().map(link_of).collect())
}

/// Looks up an interface by name. Returns `None` if it does not exist.
async fn find(handle: &Handle, name: &str) -> Result<Option<Link>, NetlinkError> {
    let found = ask_link(handle, LinkUnspec::new_with_name(name)).await;
    Ok(found.map_err(request(|| format!("looking up {name}")))?.map(link_of))
}

async fn find_at(handle: &Handle, index: u32) -> Result<Option<Link>, NetlinkError> {
    let found = ask_link(handle, LinkUnspec::new_with_ifindex(index)).await;
    Ok(found.map_err(request(|| "querying an interface".into()))?.map(link_of))
}

/// Looks up one interface, without its statistics. Unlike rtnetlink's lookup, this also finds an interface by an alternative name.
async fn ask_link(
    handle: &Handle,
    query: LinkMessageBuilder<LinkUnspec>,
) -> Result<Option<LinkMessage>, rtnetlink::Error> {
    let query = query.append_attribute(LinkAttribute::ExtMask(LinkExtMask::SkipStats));
    match ask(handle, RouteNetlinkMessage::GetLink(query.build())).await {
        Ok(Some(RouteNetlinkMessage::NewLink(link))) => Ok(Some(link)),
        Err(error) if errno(&error) != Some(libc::ENODEV) => Err(error),
        _ => Ok(None),
    }
}

/// Sends a request that has a single answer.
async fn ask(
    handle: &Handle,
    question: RouteNetlinkMessage,
) -> Result<Option<RouteNetlinkMessage>, rtnetlink::Error> {
    let mut asked = NetlinkMessage::from(question);
    asked.header.flags = NLM_F_REQUEST;

    let mut answers = std::pin::pin!(handle.request(asked)?);
    match answers.next().await.transpose()?.map(|answer| answer.payload) {
        Some(NetlinkPayload::InnerMessage(answer)) => Ok(Some(answer)),
        Some(NetlinkPayload::Error(error)) => Err(rtnetlink::Error::NetlinkError(error)),
        _ => Ok(None),
    }
}

async fn existing(handle: &Handle, name: &str) -> Result<Link, NetlinkError> {
    find(handle, name).await?.ok_or_else(|| NetlinkError::NoLink(name.into()))
}

/// Applies all settings that differ from `config` in one request. The MAC address is set before the interface comes up, because
/// the IPv6 link-local address is derived from it.
async fn set_link(
    handle: &Handle,
    link: &Link,
    config: &LinkConfig,
    mut message: LinkMessageBuilder<LinkUnspec>,
) -> Result<(), NetlinkError> {
    // An interface that is up was already configured, and replacing its qdisc would drop packets in transit. A veth
    // interface has no qdisc anyway, and an explicit `noqueue` would make `tc qdisc add` fail in the container.
    if link.is_tap && !link.up {
        let without = without_qdisc(handle, link).await;
        without.map_err(request(|| format!("removing the qdisc from {}", link.name)))?;
    }

    if link.mac != Some(config.mac) {
        message = message.address(config.mac.0.to_vec());
    }
    if link.mtu != config.mtu {
        message = message.mtu(config.mtu);
    }
    if link.tx_queue_frames != config.tx_queue_frames {
        message = message.append_attribute(LinkAttribute::TxQueueLen(config.tx_queue_frames));
    }
    if !link.is_ours {
        message = message.append_attribute(LinkAttribute::IfAlias(ALIAS.into()));
    }
    if link.gso_bytes != config.gso_bytes && config.gso_bytes <= GSO_BYTES {
        message = message.append_attribute(LinkAttribute::GsoMaxSize(config.gso_bytes));
    }

    let set = handle.link().set(message.build()).execute().await;
    set.map_err(request(|| format!("setting up {} (MAC {}, MTU {})", link.name, config.mac, config.mtu)))?;

    if link.gso_bytes != config.gso_bytes && config.gso_bytes > GSO_BYTES {
        set_big_frames(handle, link.index, &link.name, config.gso_bytes).await;
    }
    Ok(())
}

/// Enables BIG TCP (frames larger than 64 KiB). If this fails, the interface still works with normal frame sizes.
async fn set_big_frames(handle: &Handle, index: u32, name: &str, bytes: u32) {
    let message = LinkUnspec::new_with_ifindex(index)
        .append_attribute(LinkAttribute::GsoMaxSize(bytes))
        .append_attribute(LinkAttribute::GsoIpv4MaxSize(bytes));
    if let Err(error) = handle.link().set(message.build()).execute().await {
        tracing::warn!(interface = name, %error, "cannot enable BIG TCP on this interface; frames are limited to 64 KiB");
    }
}

/// Removes an interface's qdisc, so that frames go straight into the TAP's own queue. Otherwise the interface would get the
/// default qdisc when it comes up. That qdisc adds three queues as long as the TAP's, which use another 384 KiB.
async fn without_qdisc(handle: &Handle, link: &Link) -> Result<(), rtnetlink::Error> {
    let mut message = TcMessage::with_index(link.index as i32);
    message.header.parent = TcHandle::ROOT;
    message.attributes.push(TcAttribute::Kind(NOQUEUE.into()));
    handle.qdisc().replace(message).execute().await
}

/// Adds an address without duplicate address detection (RFC 4862 section 5.4). vswitch allocated the address, so it is unique,
/// and it must be usable immediately.
async fn add_address(handle: &Handle, link: &Link, address: IpNet) -> Result<(), rtnetlink::Error> {
    let mut add = handle.address().replace_ip(link.index, address.addr(), address.prefix_len());
    if matches!(address, IpNet::V6(_)) {
        let message = add.message_mut();
        message.header.flags |= AddressHeaderFlags::NoDad;
        message.attributes.push(AddressAttribute::Flags(AddressFlags::NoDad));
    }
    add.execute().await
}

/// Adds or replaces one of vswitch's default routes. `found` lists the namespace's routes.
async fn replace_default_route(
    handle: &Handle,
    found: &[RouteMessage],
    link: &Link,
    gateway: IpAddr,
    metric: u32,
) -> Result<(), rtnetlink::Error> {
    let destination = IpNet::new_assert(gateway, 0).trunc();
    let metric = default_metric(found, gateway.is_ipv6(), metric);
    replace_route(handle, link, &Route { destination, next_hop: Some(gateway), metric: Some(metric) }).await
}

/// Chooses between the metric `usual` and its fallback for a default route. A route that vswitch added earlier keeps its metric,
/// so that a restart changes nothing. A new route gets the fallback if another program has a default route of either IP version,
/// because that network's IPv6 route may still arrive in a router advertisement.
fn default_metric(found: &[RouteMessage], is_ipv6: bool, usual: u32) -> u32 {
    let same_family =
        found.iter().filter(|route| (route.header.address_family == AddressFamily::Inet6) == is_ipv6);
    let earlier = same_family.filter(|route| is_our_default(route, usual)).find_map(metric_of);
    let is_second = found.iter().any(|route| is_default(route) && route.header.protocol != ROUTE_ORIGIN);
    earlier.unwrap_or(if is_second { usual + FALLBACK_METRIC_OFFSET } else { usual })
}

/// Adds or replaces a route through an interface. A next hop of another IP version than the destination is ignored.
async fn replace_route(handle: &Handle, link: &Link, route: &Route) -> Result<(), rtnetlink::Error> {
    let message = RouteMessageBuilder::<IpAddr>::new_static()
        .destination_prefix(route.destination.addr(), route.destination.prefix_len());
    let mut message = message.output_interface(link.index).protocol(ROUTE_ORIGIN).build();
    let next_hop = route.next_hop.filter(|hop| hop.is_ipv6() == route.destination.addr().is_ipv6());
    if next_hop.is_none() {
        message.header.scope = RouteScope::Link;
    }
    message.attributes.extend(next_hop.map(|hop| RouteAttribute::Gateway(hop.into())));
    message.attributes.extend(route.metric.map(RouteAttribute::Priority));
    handle.route().replace(message).execute().await
}

/// Looks up the route that a packet to `to` would take, as `ip route get` does.
async fn look_up_route(
    handle: &Handle,
    from: Option<IpAddr>,
    to: IpAddr,
) -> Result<Vec<RouteMessage>, rtnetlink::Error> {
    let mut query = RouteMessageBuilder::<IpAddr>::new().destination_prefix(to, IpNet::from(to).prefix_len());
    if let Some(from) = from {
        query = query.source_prefix(from, IpNet::from(from).prefix_len());
    }
    collect(handle.route().lookup(query.build())?.execute()).await
}

fn link_of(message: LinkMessage) -> Link {
    let mut link = Link {
        index: message.header.index,
        gso_bytes: GSO_BYTES,
        gro_bytes: GSO_BYTES,
        up: message.header.flags.contains(LinkFlags::Up),
        has_carrier: message.header.flags.contains(LinkFlags::LowerUp),
        ..Link::default()
    };

    let mut is_veth = false;
    let mut lower = None;
    let ethernet = message.header.link_layer_type == LinkLayerType::Ether;
    for attribute in message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name = name,
            LinkAttribute::Address(bytes) if ethernet => link.mac = bytes.try_into().ok().map(MacAddr),
            LinkAttribute::IfAlias(alias) => {
                link.has_alias = !alias.is_empty();
                let (mark, owner) = alias.split_once(' ').unwrap_or((alias.as_str(), ""));
                if mark == ALIAS {
                    link.is_ours = true;
                    link.owner = owner.into();
                }
            }
            LinkAttribute::Mtu(mtu) => link.mtu = mtu,
            LinkAttribute::TxQueueLen(frames) => link.tx_queue_frames = frames,
            LinkAttribute::GsoMaxSize(bytes) => link.gso_bytes = bytes,
            LinkAttribute::GroMaxSize(bytes) => link.gro_bytes = bytes,
            LinkAttribute::LinkInfo(info) => {
                link.is_tap = ethernet && info.contains(&LinkInfo::Kind(InfoKind::Tun));
                link.attached_queues = attached_queues(&info);
                link.is_bridge = info.contains(&LinkInfo::Kind(InfoKind::Bridge));
                is_veth = info.contains(&LinkInfo::Kind(InfoKind::Veth));
            }
            LinkAttribute::Link(index) => lower = Some(index),
            LinkAttribute::LinkNetNsId(number) => link.peer_namespace = Some(number),
            _ => {}
        }
    }

    link.peer = lower.filter(|_| is_veth);
    link
}

fn attached_queues(info: &[LinkInfo]) -> Option<u32> {
    let attributes = info.iter().find_map(|info| match info {
        LinkInfo::Data(InfoData::Tun(attributes)) => Some(attributes),
        _ => None,
    })?;
    let counts = attributes.iter().filter_map(|attribute| match attribute {
        InfoTun::NumQueues(count) | InfoTun::NumDisabledQueues(count) => Some(*count),
        _ => None,
    });
    counts.reduce(|sum, count| sum + count)
}

async fn list_routes(handle: &Handle, family: AddressFamily) -> Result<Vec<RouteMessage>, NetlinkError> {
    match collect(handle.route().dump().match_family(family).execute()).await {
        Err(e) if family == AddressFamily::Inet6 && is_ipv6_off(&e) => Ok(Vec::new()),
        found => found.map_err(request(|| "listing routes".into())),
    }
}

/// Lists the IPv4 and IPv6 routes.
async fn list_all_routes(handle: &Handle) -> Result<Vec<RouteMessage>, NetlinkError> {
    let mut routes = list_routes(handle, AddressFamily::Inet).await?;
    routes.extend(list_routes(handle, AddressFamily::Inet6).await?);
    Ok(routes)
}

/// Whether this is a default route in the main table that forwards packets.
fn is_default(route: &RouteMessage) -> bool {
    let RouteHeader { destination_prefix_length, table, kind, .. } = route.header;
    destination_prefix_length == 0 && table == RouteHeader::RT_TABLE_MAIN && kind == RouteType::Unicast
}

/// Whether this is a default route that vswitch added, with the metric `usual` or its fallback.
fn is_our_default(route: &RouteMessage, usual: u32) -> bool {
    is_default(route)
        && route.header.protocol == ROUTE_ORIGIN
        && metric_of(route).is_some_and(|metric| [usual, usual + FALLBACK_METRIC_OFFSET].contains(&metric))
}

fn gateway_of(route: &RouteMessage) -> Option<IpAddr> {
    attribute!(route, RouteAttribute::Gateway).and_then(ip_in)
}

fn metric_of(route: &RouteMessage) -> Option<u32> {
    attribute!(route, RouteAttribute::Priority).copied()
}

/// Returns the index of a route's outgoing interface.
fn interface_of(route: &RouteMessage) -> Option<u32> {
    attribute!(route, RouteAttribute::Oif).copied()
}

fn ip_in(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some(IpAddr::V4(*ip)),
        RouteAddress::Inet6(ip) => Some(IpAddr::V6(*ip)),
        _ => None,
    }
}

/// Returns an interface's own address with its prefix length. On a point-to-point interface, the attribute `Address` holds the
/// peer's address, so `Local` takes precedence.
fn address_of(message: &AddressMessage) -> Option<IpNet> {
    let ip =
        attribute!(message, AddressAttribute::Local).or(attribute!(message, AddressAttribute::Address))?;
    IpNet::new(*ip, message.header.prefix_len).ok()
}

/// Returns a route's destination prefix, which new subnets must not overlap. Returns `None` for routes that cannot conflict with
/// a subnet, such as default, local, link-local and multicast routes.
fn occupied_prefix(route: &RouteMessage) -> Option<IpNet> {
    let occupies = match route.header.kind {
        RouteType::Local | RouteType::Broadcast | RouteType::Anycast | RouteType::Multicast => false,
        _ => route.header.table != RT_TABLE_LOCAL,
    };
    destination_of(route).filter(|destination| occupies && !is_special(destination))
}

/// Whether this is a loopback, link-local or multicast prefix.
fn is_special(prefix: &IpNet) -> bool {
    match prefix.addr() {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local() || ip.is_multicast(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local() || ip.is_multicast(),
    }
}

/// Returns the destination prefix of a route, or `None` for a default route.
fn destination_of(route: &RouteMessage) -> Option<IpNet> {
    let prefix_len = route.header.destination_prefix_length;
    let destination = attribute!(route, RouteAttribute::Destination).and_then(ip_in)?;
    let prefix = IpNet::new(destination, prefix_len).ok().filter(|_| prefix_len != 0);
    prefix.map(|prefix| prefix.trunc())
}

async fn collect<T>(
    stream: impl Stream<Item = Result<T, rtnetlink::Error>>,
) -> Result<Vec<T>, rtnetlink::Error> {
    stream.collect().await
}

/// Collects the replies to a request that lists `what`.
async fn list<T>(
    stream: impl Stream<Item = Result<T, rtnetlink::Error>>,
    what: &str,
) -> Result<Vec<T>, NetlinkError> {
    collect(stream).await.map_err(request(|| format!("listing {what}")))
}

/// Converts a result to `Ok(true)` on success, and to `Ok(false)` if it failed because the interface does not exist.
fn unless_gone(done: Result<(), rtnetlink::Error>) -> Result<bool, rtnetlink::Error> {
    match done {
        Err(e) if errno(&e) == Some(libc::ENODEV) => Ok(false),
        done => done.map(|()| true),
    }
}

fn errno(error: &rtnetlink::Error) -> Option<i32> {
    match error {
        rtnetlink::Error::NetlinkError(message) => Some(message.code.abs()),
        _ => None,
    }
}

/// Whether an error means that IPv6 is disabled: `ipv6.disable=1` removes the address family, and the sysctl `disable_ipv6`
/// forbids addresses on an interface.
fn is_ipv6_off(error: &rtnetlink::Error) -> bool {
    matches!(errno(error), Some(libc::EACCES | libc::EOPNOTSUPP | libc::EAFNOSUPPORT))
}

/// Converts a result to `Ok(true)` on success, and to `Ok(false)` if it failed because IPv6 is disabled.
fn unless_ipv6_off(ip: IpAddr, done: Result<(), rtnetlink::Error>) -> Result<bool, rtnetlink::Error> {
    match done {
        Err(e) if ip.is_ipv6() && is_ipv6_off(&e) => Ok(false),
        done => done.map(|()| true),
    }
}

/// Returns a closure that adds a description of the failed request to an error.
fn request(what: impl FnOnce() -> String) -> impl FnOnce(rtnetlink::Error) -> NetlinkError {
    |error| {
        let source = match error {
            rtnetlink::Error::NetlinkError(message) => message.to_io(),
            other => io::Error::other(other),
        };
        NetlinkError::Request { what: what(), source }
    }
}

#[cfg(test)]
mod tests;
