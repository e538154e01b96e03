//! Plans the actions that bring a host to the desired state.
//!
//! [`diff`] compares two views of the state. It returns the actions that take a host from the old view to the new one, and the
//! new tables of the data plane. With an empty old view, it plans a host from scratch.
//!
//! # Order
//! Interfaces are detached first, then attached; routes and hosts files follow. A name or an address therefore never moves to a
//! new owner before the old owner has released it.
//!
//! # Cluster networks
//! An endpoint in a cluster network has a switch port only while its lease is valid (see [`View`]). Gaining a lease attaches the
//! interface and losing it detaches the interface, without any change to the node's local state. The detached interface stays in its
//! container as a [dead interface](View::dead_interface), until the lease returns or the endpoint is removed.
//!
//! # Default routes
//! For each IP version, a container's default route uses its first interface (the lowest `ethN`) on a network that is not
//! internal. A container without interfaces gets its routes with [`Attach`]. When they change later, [`Action::SetRoutes`]
//! contains the complete new set.
//!
//! # Published ports
//! A container's published ports forward to the interface that [`View::port_target`] chooses. They are closed before interfaces
//! are detached, and opened after interfaces are attached. If a port only moves to another interface, its socket stays open, and
//! [`Action::Publish`] changes its target. If the old interface is gone, the port moves before the default route does, or its datagrams
//! would leave from another source port in between.
//!
//! # Hosts files
//! Only lab containers, which are those that vswitchd runs itself, have a hosts file. It is written when the container starts, and
//! when its contents or the container's DNS server change.
//!
//! All members of a network choose their lines from the same listing (see [`names`]), which is formatted and compared once
//! per network instead of once per container. The members of a [large network](names::LISTED_MAX) are not listed, so a change in
//! such a network does not rewrite the files of other members.
//!
//! # Cost
//! Parts that both views share are skipped. When a container changes, the tables of its networks are copied, and only that
//! container's entries are recomputed.
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods)]

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use vswitch_proto::api::Route;
use vswitch_proto::command::{ContainerKind, NetworkKind, PublishedPort, Sockets};
use vswitch_proto::id::{ContainerId, EndpointId, MacAddr, NetworkId, PortId};

use crate::lab_names::{self, changed_labs, lab_of};
use crate::lan::is_default_gateway;
use crate::names::{self, HostsFiles, name_server};
use crate::sharded::Change;
use crate::{Container, Endpoint, Feature, Interface, Network, Uplink, View};
use vswitch_datapath::link::LinkSettings;
use vswitch_datapath::tables::Tables;
use vswitch_proto::command::options::{IPV6_MTU_MIN, MTU_MIN};
use vswitch_proto::wire::encapsulation::Encapsulation;

mod announcements;
mod dummy_routes;
mod external;
mod link;
mod outside;
mod ports;
mod tables;

pub use announcements::{Announcement, Left, Moves};
pub use dummy_routes::DummyRoute;
pub use external::{External, ends};
pub use link::{link_settings, rates};
pub use outside::{DockerBridges, Surroundings, outside};
pub use tables::tables;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// Default MTU of bridge networks in bytes.
    pub mtu: u32,
    /// MTU in bytes of the underlay network that carries the VXLAN tunnels.
    pub underlay_mtu: u32,
}

impl Settings {
    /// Returns the MTU in bytes of a network's interfaces on this node.
    pub fn mtu_of(&self, view: View<'_>, network: &Network) -> u32 {
        let mtu = self.configured_mtu(view, network);
        // All nodes of an overlay need the same MTU, and the kernel removes the IPv6 addresses of an interface with too small a one.
        if network.encapsulation().is_none()
            && let Some(parent_mtu) = view.lans.parent_mtus.get(&network.vni)
        {
            let least = if network.ipv6 { IPV6_MTU_MIN } else { MTU_MIN };
            return mtu.min(least.max(*parent_mtu));
        }
        mtu
    }

    /// Returns the MTU in bytes that a network has unless its parent interface has a smaller one.
    pub fn configured_mtu(&self, view: View<'_>, network: &Network) -> u32 {
        if let Some(mtu) = network.options.mtu {
            return mtu;
        }
        match network.encapsulation() {
            Some(encapsulation) => self.tunnel_mtu(view, encapsulation),
            None => self.mtu,
        }
    }

    /// Returns the size in bytes of the largest IP packet that fits into one of this node's tunnels.
    pub fn tunnel_mtu(&self, view: View<'_>, encapsulation: Encapsulation) -> u32 {
        let vtep = view.shared.node(view.me).map_or(Ipv4Addr::UNSPECIFIED.into(), |node| node.info.vtep);
        self.underlay_mtu.saturating_sub(encapsulation.overhead_bytes(vtep)).max(MTU_MIN)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// Actions in the order in which they must be executed.
    pub actions: Vec<Action>,
    /// Tables to publish before the actions are executed, so that a removed port gets no more frames and a new port is known
    /// before it sends its first frame.
    pub tables: Tables,
    /// IP addresses that were added to or removed from networks. If an IP address has a new MAC address, that is announced to the
    /// existing containers after the actions have run.
    pub moves: Moves,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Attach(Attach),
    Detach(Detach),
    SetRoutes {
        container: ContainerId,
        routes: Vec<DefaultRoute>,
    },
    /// Replaces the routes that lead the container's replies to dummy addresses back to the gateway.
    SetDummyRoutes {
        container: ContainerId,
        routes: Vec<DummyRoute>,
    },
    /// Rewrites the container's hosts file in place, and sets the DNS server in its resolv.conf.
    WriteHosts {
        container: ContainerId,
        content: String,
        name_server: Option<IpAddr>,
    },
    SetLink {
        container: ContainerId,
        port: PortId,
        link: LinkSettings,
    },
    /// Replaces the container's published ports: opens the missing sockets, closes the obsolete ones, and forwards connections to
    /// the given endpoint.
    Publish {
        container: ContainerId,
        endpoint: EndpointId,
        port: PortId,
        ports: Vec<PublishedPort>,
    },
    /// Asks a third-party driver to create an interface for the container.
    Join(External),
    /// Removes an interface that a third-party driver created.
    Leave(External),
    /// Returns addresses to the third-party IPAM driver that assigned them.
    Release {
        container: ContainerId,
        network: Box<Network>,
        addresses: Vec<IpAddr>,
    },
    /// Closes the sockets of all published ports of the container.
    Unpublish {
        container: ContainerId,
    },
}

/// The place where a port's interface is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backend {
    /// The network namespace of a container that vswitchd runs or has adopted.
    Namespace,
    /// The host's own network namespace, for a port that connects the host itself.
    Host,
    /// The host's network namespace, from which Docker Engine moves the interface into its container.
    Engine,
    /// A Unix socket, which takes the place of the interface for a virtual machine.
    Socket(Sockets),
}

impl Backend {
    fn of(view: View<'_>, container: &ContainerId) -> Backend {
        let kind = view.local.container(container).map(|container| &container.kind);
        match kind {
            Some(kind) if kind.is_host() => Backend::Host,
            Some(ContainerKind::Owned(_)) => Backend::Engine,
            _ => kind.and_then(ContainerKind::sockets).map_or(Backend::Namespace, Backend::Socket),
        }
    }
}

/// An interface to create for a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attach {
    pub backend: Backend,
    pub container: ContainerId,
    pub endpoint: EndpointId,
    pub port: PortId,
    pub interface: String,
    pub mac: MacAddr,
    pub mtu: u32,
    /// The network's encapsulation, or `None` if the network has no tunnels.
    pub encapsulation: Option<Encapsulation>,
    /// Whether the interface may send TCP frames larger than 64 KiB (BIG TCP).
    pub has_big_tcp: bool,
    /// The kind of the network, if it has no tunnels and may use the fast path. Only such a network has a fast path without root.
    pub fast_local_network: Option<NetworkKind>,
    pub has_checksums: bool,
    pub has_checksum_offload: bool,
    pub addresses: Vec<IpNet>,
    /// Default gateways reached through this interface. Empty if the network is internal, if another interface has the default
    /// route, or if a later [`Action::SetRoutes`] sets the routes.
    pub gateways: Vec<IpAddr>,
    /// Static routes, excluding default gateways. The gateway of an on-link route is 0.0.0.0.
    pub routes: Vec<Route>,
    pub link: LinkSettings,
    /// Whether the container has the interface already, as a [dead interface](View::dead_interface).
    pub is_revived: bool,
}

/// All interfaces that a container loses in one change. They are removed together, because the kernel takes about as long to delete
/// many interfaces as to delete one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Detach {
    pub container: ContainerId,
    pub interfaces: Vec<OldInterface>,
    /// Whether no container will use the interfaces' network namespace again. If so, nothing needs to wait for their deletion.
    pub is_abandoned: bool,
    /// Whether the interfaces lose only their ports, and stay in the container as [dead interfaces](View::dead_interface).
    pub is_kept: bool,
}

/// An interface to detach. It may be dead already.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OldInterface {
    pub endpoint: EndpointId,
    pub port: PortId,
    pub name: String,
    pub mac: MacAddr,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DefaultRoute {
    pub interface: String,
    pub gateway: IpAddr,
}

/// Plans the actions and tables that take the host from `old` to `new`.
///
/// `known` must be the tables that were planned for `old` with the same settings. Pass `Tables::default()` to rebuild all tables.
/// The exception is `Tables::outside`, which is copied from `known`, and which the caller updates with [`outside()`].
pub fn diff(old: View<'_>, new: View<'_>, known: &Tables, settings: &Settings) -> Plan {
    Plan {
        actions: actions(old, new, settings),
        tables: tables::update(old, new, known, settings),
        moves: announcements::moves(old, new, known),
    }
}

/// Returns the actions that take the host from `old` to `new`, in the [order](self#order) in which they must be executed.
pub fn actions(old: View<'_>, new: View<'_>, settings: &Settings) -> Vec<Action> {
    let affected = affected_endpoints(old, new);
    let changed = changes_among(old, new, &affected);
    let interfaces = changed.iter().filter_map(|(before, after)| before.or(*after));
    let rewired: BTreeSet<ContainerId> = interfaces.map(|(endpoint, _)| endpoint.container).collect();

    let (unpublications, publications) = ports::changes(old, new, &rewired);
    let (leaves, joins) = external::changes(old, new);

    let lost = changed.iter().filter_map(|(before, _)| *before);
    let detached: BTreeSet<ContainerId> = lost.map(|(endpoint, _)| endpoint.container).collect();
    let is_moved =
        |action: &Action| matches!(action, Action::Publish { container, .. } if detached.contains(container));
    let (moved, publications): (Vec<Action>, Vec<Action>) = publications.into_iter().partition(is_moved);

    let mut actions = unpublications;
    actions.extend(detach_actions(old, new, &affected));
    actions.extend(leaves);

    actions.extend(attach_actions(old, new, &changed, settings));
    actions.extend(joins);

    actions.extend(link::changes(old, new));
    actions.extend(moved);
    actions.extend(rewired.iter().filter_map(|container| set_routes(old, new, *container)));
    actions.extend(dummy_routes::changes(old, new, &rewired));
    actions.extend(write_hosts(old, new, rewired));

    actions.extend(publications);
    actions.extend(external::releases(old, new));
    actions
}

/// Returns the actions that detach interfaces, sorted by container ID. A container has at most one for the interfaces that are deleted,
/// and one for those that stay.
fn detach_actions(
    old: View<'_>,
    new: View<'_>,
    affected: &BTreeSet<EndpointId>,
) -> impl Iterator<Item = Action> {
    let mut groups: BTreeMap<(ContainerId, bool), Vec<OldInterface>> = BTreeMap::new();
    let mut add = |(endpoint, interface): Connected<'_>, is_kept: bool| {
        let Interface { port, mac, .. } = *interface;
        let interface = OldInterface { endpoint: endpoint.id, port, name: interface.name(), mac };
        groups.entry((endpoint.container, is_kept)).or_default().push(interface);
    };

    for id in affected {
        let stays = stays(old, new, id);
        match (connected(old, id), dead(old, id)) {
            (Some(before), _) if Some(before) != connected(new, id) => add(before, stays),
            (None, Some(before)) if !stays => add(before, false),
            _ => {}
        }

        // A previous daemon has left this dead interface.
        if !stays && let Some(after) = dead(new, id) {
            add(after, true);
        }
    }

    groups.into_iter().map(move |((container, is_kept), interfaces)| {
        let is_abandoned = !is_kept && is_abandoned(old, new, &container);
        Action::Detach(Detach { container, interfaces, is_abandoned, is_kept })
    })
}

/// Returns one action for each interface that was added or replaced, sorted by container ID and port.
fn attach_actions(
    old: View<'_>,
    new: View<'_>,
    changed: &[InterfaceChange<'_>],
    settings: &Settings,
) -> impl Iterator<Item = Action> {
    let mut attaches = Vec::new();
    for (endpoint, interface) in changed.iter().filter_map(|(_, after)| *after) {
        let is_revived = stays(old, new, &endpoint.id);
        attaches.push(Attach { is_revived, ..attach(old, new, endpoint, interface, settings) });
    }

    attaches.sort_by_key(|attach| (attach.container, attach.port));
    attaches.into_iter().map(Action::Attach)
}

/// Rebuilds a failed action from the current state, for a retry. Returns `None` if the action is no longer needed.
pub fn again(view: View<'_>, failed: &Action, settings: &Settings) -> Option<Action> {
    match failed {
        Action::Attach(attach) => {
            let again = attach_again(view, &attach.endpoint, attach.port, settings)?;
            Some(Action::Attach(Attach { is_revived: attach.is_revived, ..again }))
        }
        Action::Detach(detach) => {
            let mut detach = detach.clone();
            detach.interfaces.retain(|old| {
                connected(view, &old.endpoint).is_none_or(|(_, current)| current.port != old.port)
            });
            if detach.interfaces.is_empty() { None } else { Some(Action::Detach(detach)) }
        }
        Action::SetRoutes { container, .. } => {
            if !has_interfaces(view, container) {
                return None;
            }
            Some(Action::SetRoutes { container: *container, routes: routes(view, container) })
        }
        Action::SetDummyRoutes { container, .. } => dummy_routes::again(view, *container),
        Action::WriteHosts { container, .. } => {
            if !has_file(view, container) {
                return None;
            }
            let content = HostsFiles::new(view).file(container);
            let name_server = name_server(view, container);
            Some(Action::WriteHosts { container: *container, content, name_server })
        }
        Action::SetLink { container, port, .. } => link::again(view, container, *port),
        Action::Publish { container, .. } => ports::Publications::new(view).of(container),
        Action::Join(join) => {
            let endpoint = view.local.endpoint(&join.endpoint)?;
            external::external(view, endpoint).map(Action::Join)
        }
        Action::Release { network, addresses, .. } => {
            let is_reassigned = addresses.iter().any(|ip| external::is_assigned(view, &network.id, ip));
            if is_reassigned { None } else { Some(failed.clone()) }
        }
        Action::Leave(leave) => {
            let has_endpoint = view.local.endpoint(&leave.endpoint).is_some();
            if has_endpoint { None } else { Some(failed.clone()) }
        }
        Action::Unpublish { container } => {
            let is_published = ports::Publications::new(view).of(container).is_some();
            if is_published { None } else { Some(failed.clone()) }
        }
    }
}

/// Returns the action that recreates an endpoint's interface and default routes, if the endpoint still has this port.
pub fn attach_again(
    view: View<'_>,
    endpoint: &EndpointId,
    port: PortId,
    settings: &Settings,
) -> Option<Attach> {
    let (endpoint, interface) = connected(view, endpoint)?;
    if interface.port != port {
        return None;
    }

    let mut attach = attach(view, view, endpoint, interface, settings);
    attach.gateways = default_gateways(view, &endpoint.container, &attach.interface);

    let dummies = dummy_routes::in_namespace(view, &endpoint.container).into_iter();
    attach.routes.extend(dummies.filter(|route| route.port == port).map(Route::from));
    Some(attach)
}

type Connected<'a> = (&'a Endpoint, &'a Interface);

/// An endpoint's interface before and after a change.
type InterfaceChange<'a> = (Option<Connected<'a>>, Option<Connected<'a>>);

/// Returns an endpoint and its [interface](View::interface), if it has one.
fn connected<'a>(view: View<'a>, id: &EndpointId) -> Option<Connected<'a>> {
    let endpoint = view.local.endpoint(id)?;
    Some((endpoint, view.interface(endpoint)?))
}

fn has_interfaces(view: View<'_>, container: &ContainerId) -> bool {
    view.interfaces_of(container).next().is_some()
}

/// Returns the path of the network namespace into which a container runtime has moved the endpoint.
fn sandbox(container: &Container) -> Option<&str> {
    container.owner()?.sandbox.as_deref()
}

/// Returns an endpoint and its [dead interface](View::dead_interface), if it has one.
fn dead<'a>(view: View<'a>, id: &EndpointId) -> Option<Connected<'a>> {
    let endpoint = view.local.endpoint(id)?;
    Some((endpoint, view.dead_interface(endpoint)?))
}

/// Whether a container may have default routes that an earlier action has set. A container engine moves its routes by itself.
fn has_routes(view: View<'_>, container: &ContainerId) -> bool {
    let has_dead =
        || view.local.endpoints_of(container).any(|endpoint| view.dead_interface(endpoint).is_some());
    has_interfaces(view, container) || (Backend::of(view, container) == Backend::Namespace && has_dead())
}

/// Whether an endpoint's interface stays in its container during a change, whether or not it has a port.
fn stays(old: View<'_>, new: View<'_>, id: &EndpointId) -> bool {
    let Some((_, before)) = connected(old, id).or_else(|| dead(old, id)) else { return false };
    let Some((endpoint, after)) = connected(new, id).or_else(|| dead(new, id)) else { return false };

    let is_socket = matches!(Backend::of(new, &endpoint.container), Backend::Socket(_));
    before.port == after.port && !is_socket
}

/// Returns the interfaces that gained or lost their port or were replaced, sorted by endpoint ID.
fn changed_interfaces<'a>(old: View<'a>, new: View<'a>) -> Vec<InterfaceChange<'a>> {
    changes_among(old, new, &affected_endpoints(old, new))
}

fn changes_among<'a>(
    old: View<'a>,
    new: View<'a>,
    affected: &BTreeSet<EndpointId>,
) -> Vec<InterfaceChange<'a>> {
    let both = affected.iter().map(|id| (connected(old, id), connected(new, id)));
    both.filter(|(before, after)| before != after).collect()
}

/// Returns the endpoints whose interfaces may have changed.
fn affected_endpoints(old: View<'_>, new: View<'_>) -> BTreeSet<EndpointId> {
    let mut ids: BTreeSet<EndpointId> = BTreeSet::new();
    let changed = new.local.changed_endpoints(old.local);
    ids.extend(changed.iter().flat_map(|c| [c.before, c.after]).flatten().map(|e| e.id));

    // An interface in a cluster network also depends on its lease, and on whether that lease belongs to this node.
    if old.me == new.me {
        let leases = new.shared.changed_leases(old.shared);
        ids.extend(leases.iter().flat_map(|c| [c.before, c.after]).flatten().map(|lease| lease.endpoint));
    } else {
        let networks = new.local.overlays();
        ids.extend(networks.flat_map(|network| new.local.endpoints_in(network)).map(|e| e.id));
    }
    ids
}

/// Returns whether a container's network namespace has ended with it. vswitchd creates a new one for each run of its own containers,
/// but another container may share it. Any other container's namespace belongs to someone else, who may go on using it.
fn is_abandoned(old: View<'_>, new: View<'_>, id: &ContainerId) -> bool {
    old.local.container(id).is_some_and(Container::is_lab)
        && !new.local.containers().any(|container| container.is_live() && uses_namespace_of(container, id))
}

fn uses_namespace_of(container: &Container, owner: &ContainerId) -> bool {
    container.id == *owner || container.lab().is_some_and(|spec| spec.network_of == Some(*owner))
}

fn attach(
    old: View<'_>,
    new: View<'_>,
    endpoint: &Endpoint,
    interface: &Interface,
    settings: &Settings,
) -> Attach {
    let network = new.network(&endpoint.network).expect("the network of an interface in effect exists");
    let interface = &new.local.used_interface(endpoint, interface);
    let name = interface.name();

    // A container that already had interfaces gets its default routes from `set_routes`.
    let gateways = if has_routes(old, &endpoint.container) {
        Vec::new()
    } else {
        default_gateways(new, &endpoint.container, &name)
    };
    let is_fast_and_local = network.encapsulation().is_none() && !network.is_slow();

    Attach {
        backend: Backend::of(new, &endpoint.container),
        container: endpoint.container,
        endpoint: endpoint.id,
        port: interface.port,
        mac: interface.mac,
        mtu: settings.mtu_of(new, network),
        encapsulation: network.encapsulation(),
        has_big_tcp: network.options.big_tcp,
        fast_local_network: if is_fast_and_local { Some(network.kind) } else { None },
        has_checksums: network.options.checksums || !network.has_checksum_offload(),
        has_checksum_offload: network.has_checksum_offload(),
        addresses: interface.addresses().map(|address| with_prefix(network, address)).collect(),
        interface: name,
        gateways,
        routes: static_routes(new, network, interface),
        link: link_settings(new, network, &endpoint.container),
        is_revived: false,
    }
}

/// Returns the gateways of those default routes of a container that use the named interface.
fn default_gateways(view: View<'_>, container: &ContainerId, interface: &str) -> Vec<IpAddr> {
    let routes = routes(view, container).into_iter();
    routes.filter(|route| route.interface == interface).map(|route| route.gateway).collect()
}

/// Base metric of a network's static routes. It is higher than the metric of a directly connected subnet. Each route adds its
/// interface number to it, so the first interface's routes take precedence.
const ROUTE_METRIC: u32 = 512;

/// Returns the static routes of the network and of the DHCP lease for an interface. A route is omitted if its next hop is the
/// interface's own address, or if the interface has no address of that IP version.
pub fn static_routes(view: View<'_>, network: &Network, interface: &Interface) -> Vec<Route> {
    let leased = view.leased_routes(network, interface).into_iter().flatten();
    let leased = leased.filter(|route| !is_default_gateway(route));

    let mut routes = configured_routes(network.routes(), interface);
    routes.extend(leased.map(|route| with_metric(route, interface)));
    routes
}

/// Returns those of a network's static routes that an interface can use, with their metrics.
pub fn configured_routes(routes: Vec<Route>, interface: &Interface) -> Vec<Route> {
    let usable = routes.into_iter().filter(|route| can_use_route(interface, route));
    usable.map(|route| with_metric(route, interface)).collect()
}

fn with_metric(route: Route, interface: &Interface) -> Route {
    Route { metric: Some(ROUTE_METRIC + u32::from(interface.number)), ..route }
}

/// Whether an interface has an address of the route's IP version, and is not itself the next hop.
fn can_use_route(interface: &Interface, route: &Route) -> bool {
    interface.addresses().any(|own| own.is_ipv6() == route.gateway.is_ipv6())
        && interface.addresses().all(|own| own != route.gateway)
}

/// Returns an interface's address with the prefix length of its subnet.
pub fn with_prefix(network: &Network, address: IpAddr) -> IpNet {
    let pool = network.pool(address.is_ipv6()).expect("an address comes from a pool of its family");
    IpNet::new(address, pool.subnet.prefix_len()).expect("a subnet's prefix length fits its family")
}

/// Returns a container's default routes, IPv4 first. The host itself gets none, because they would loop back to it.
pub fn routes(view: View<'_>, container: &ContainerId) -> Vec<DefaultRoute> {
    if Backend::of(view, container) == Backend::Host {
        return Vec::new();
    }

    let mut ipv4 = None;
    let mut ipv6 = None;
    for (endpoint, interface) in view.interfaces_of(container) {
        let Some(network) = view.network(&endpoint.network) else { continue };
        match network.uplink() {
            Uplink::Gateway | Uplink::Lan => {}
            // A third-party driver names its gateway when the container joins.
            Uplink::Driver | Uplink::None => continue,
        }

        if ipv4.is_none()
            && let Some(gateway) = view.ipv4_router(network, interface)
        {
            ipv4 = Some(DefaultRoute { interface: interface.name(), gateway });
        }
        if ipv6.is_none()
            && !view.local.is_ipv6_unused(endpoint)
            && let Some(gateway) = network.ipv6_gateway()
        {
            ipv6 = Some(DefaultRoute { interface: interface.name(), gateway: gateway.into() });
        }
    }

    ipv4.into_iter().chain(ipv6).collect()
}

/// Returns an action that corrects a container's default routes, if attaching and detaching interfaces would leave them wrong.
/// This applies only to a container that has interfaces both before and after the change.
fn set_routes(old: View<'_>, new: View<'_>, container: ContainerId) -> Option<Action> {
    if !has_routes(old, &container) || !has_interfaces(new, &container) {
        return None;
    }
    if matches!(Backend::of(new, &container), Backend::Host | Backend::Engine) {
        return None;
    }

    // A dead interface may have kept a default route, which no view lists.
    let routes_now = routes(new, &container);
    let is_known = has_interfaces(old, &container);
    if is_known && routes(old, &container) == routes_now && !replaced(old, new, &container) {
        return None;
    }
    Some(Action::SetRoutes { container, routes: routes_now })
}

/// Whether one of the container's interfaces was replaced by a new interface with the same name, which belongs to another endpoint or
/// has other addresses. The old interface's routes are lost in that case.
fn replaced(old: View<'_>, new: View<'_>, container: &ContainerId) -> bool {
    let before: BTreeMap<String, &Endpoint> =
        old.interfaces_of(container).map(|(endpoint, interface)| (interface.name(), endpoint)).collect();
    new.interfaces_of(container)
        .any(|(endpoint, interface)| before.get(&interface.name()).is_some_and(|old| *old != endpoint))
}

/// Returns the actions that rewrite changed hosts files.
///
/// `touched` lists the containers whose interfaces changed. For these, and for containers whose own state changed, the whole file
/// is compared. Any other container's file is rewritten only if the entries for one of its networks changed.
fn write_hosts(old: View<'_>, new: View<'_>, mut touched: BTreeSet<ContainerId>) -> Vec<Action> {
    let containers = new.local.changed_containers(old.local);
    touched.extend(containers.iter().flat_map(|c| [c.before, c.after]).flatten().map(|c| c.id));
    touched.extend(new.changed_starting(old).map(|c| c.id));

    let mut before = HostsFiles::new(old);
    let mut after = HostsFiles::new(new);
    let asking_directly = LazyCell::new(|| {
        let candidates = new.local.containers_with(Feature::NameServers);
        candidates.filter(|c| names::asks_directly(new, c)).map(|c| c.id).collect::<BTreeSet<_>>()
    });

    // Find the other containers whose files list a network whose entries have changed.
    let mut readers: BTreeSet<ContainerId> = BTreeSet::new();
    for network in networks_to_compare(old, new, &containers) {
        let was_unlisted = names::is_unlisted(old, &network);
        let is_unlisted = names::is_unlisted(new, &network);

        // A large network is still listed for the containers that do not use the gateway's DNS server.
        let only = if was_unlisted && is_unlisted { Some(&*asking_directly) } else { None };
        for (lab, members) in untouched_members_by_lab(new, &network, only, &touched) {
            if was_unlisted != is_unlisted || before.listing(&network, lab) != after.listing(&network, lab) {
                readers.extend(members);
            }
        }
    }

    let mut actions = Vec::new();
    for container in touched.union(&readers).copied().filter(|id| has_file(new, id)) {
        let content = after.file(&container);
        let name_server = name_server(new, &container);
        let is_unchanged = !readers.contains(&container)
            && has_file(old, &container)
            && before.file(&container) == content
            && names::name_server(old, &container) == name_server;
        if !is_unchanged {
            actions.push(Action::WriteHosts { container, content, name_server });
        }
    }
    actions
}

/// Returns the networks whose entries in hosts files may differ between the views. `containers` lists the changed containers.
fn networks_to_compare(
    old: View<'_>,
    new: View<'_>,
    containers: &[Change<'_, Container>],
) -> BTreeSet<NetworkId> {
    let mut networks: BTreeSet<NetworkId> = BTreeSet::new();
    let endpoints = new.local.changed_endpoints(old.local);
    networks.extend(endpoints.iter().flat_map(|c| [c.before, c.after]).flatten().map(|e| e.network));
    let containers = containers.iter().flat_map(|c| [c.before, c.after]).flatten();
    for container in containers.chain(new.changed_starting(old)) {
        networks.extend(container.attachments.iter().map(|a| a.network));
    }

    let leases = new.shared.changed_leases(old.shared);
    networks.extend(leases.iter().flat_map(|c| [c.before, c.after]).flatten().map(|lease| lease.network));
    if !old.outages.withholds_same(new.outages) {
        networks.extend(new.local.overlays());
    }

    // A lab's names also depend on those of its nodes that are not in the network.
    for lab in changed_labs(old, new) {
        let records =
            lab_names::nodes(new, lab).flat_map(|node| new.local.engine_records(node).chain([node]));
        let attachments = records.flat_map(|record| &record.attachments);
        networks.extend(attachments.map(|attachment| attachment.network));
    }

    networks.retain(|id| new.network(id).is_none_or(|network| network.kind.has_addresses()));
    networks
}

/// Groups by lab the members of a network that have a hosts file and are not in `touched`. With `only`, the result is limited to
/// those containers.
fn untouched_members_by_lab<'a>(
    view: View<'a>,
    network: &NetworkId,
    only: Option<&BTreeSet<ContainerId>>,
    touched: &BTreeSet<ContainerId>,
) -> BTreeMap<Option<&'a str>, Vec<ContainerId>> {
    let mut members: BTreeMap<Option<&str>, Vec<ContainerId>> = BTreeMap::new();
    for endpoint in view.local.endpoints_among(network, only) {
        let Some(container) = view.local.container(&endpoint.container) else { continue };
        if container.is_lab() && container.is_live() && !touched.contains(&container.id) {
            members.entry(lab_of(container)).or_default().push(container.id);
        }
    }
    members
}

fn has_file(view: View<'_>, id: &ContainerId) -> bool {
    view.local.container(id).is_some_and(|c| c.is_lab() && c.is_live())
}

#[cfg(test)]
mod tests;
