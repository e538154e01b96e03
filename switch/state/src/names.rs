//! Container names and the contents of each container's `/etc/hosts`.
//!
//! The file uses Docker's format, with tab-separated fields. It starts with the container's own address and hostname and the
//! standard localhost lines. One section follows for each network, in the order of connection. A section lists each running
//! container's name and aliases, with and without the network's name appended, sorted by address. It then lists each container's
//! short ID and explicit hostname in the same order. For a cluster network, the section lists every container that has a lease,
//! on any node. A name that several containers share leads only to the [replicas] that can serve. The file of a lab node
//! omits the entries that would lead a name of its lab to another container.
//!
//! glibc merges all lines with the same name, in any case, whereas Docker takes a name from one source. The sections therefore omit:
//!
//! 1. The names of the other lines: the container's hostname, the localhost names and those from `--add-host`. Each further
//!    network's section ends with a line for the hostname instead.
//! 2. A name that an earlier network has, in the order in which the gateway searches. Only the container's own name is repeated.
//! 3. A name that several containers share, if the container asks a gateway, which rotates their addresses.
//!
//! A pod's dotted name could shadow a real DNS name, so it is listed only with the network's name appended. All other names were
//! chosen by someone who controls the daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;

use vswitch_proto::address::is_host_link;
use vswitch_proto::command::Addresses;
use vswitch_proto::id::{ContainerId, Name, NetworkId};

use super::lab_names::{lab_names, lab_of};
use super::plan::Surroundings;
use super::{Container, Network, Phase, Uplink, View, replicas};
use listing::{Entry, Listing};

mod listing;

const LOCALHOST: &str = "\
127.0.0.1\tlocalhost
::1\tlocalhost ip6-localhost ip6-loopback
fe00::0\tip6-localnet
ff00::0\tip6-mcastprefix
ff02::1\tip6-allnodes
ff02::2\tip6-allrouters
";

/// Address to which the hostname of a container without an IP address resolves, following Debian's convention.
const OWN_ADDRESS_WITHOUT_NETWORK: &str = "127.0.1.1";

/// Maximum number of containers in a network whose names are written to hosts files. Every start and stop rewrites the files of
/// all containers in the network, so filling it takes cubic time. In larger networks, containers resolve each other through the
/// gateway's DNS server.
pub const LISTED_MAX: usize = 100;

/// Whether a network is too large to be listed in hosts files, and has a gateway that resolves its names instead.
pub(crate) fn is_unlisted(view: View<'_>, id: &NetworkId) -> bool {
    view.network(id).and_then(name_server_of).is_some()
        && (view.local.endpoints_in(id).nth(LISTED_MAX).is_some()
            || view.shared.leases_in(id).nth(LISTED_MAX).is_some())
}

/// Returns the contents of a container's hosts file, or only the localhost lines if the container does not exist.
pub fn hosts_file(view: View<'_>, container: &ContainerId) -> String {
    HostsFiles::new(view).file(container)
}

/// Generates the hosts files of many containers, formatting each network's lines only once.
pub struct HostsFiles<'a> {
    view: View<'a>,
    /// The listing of each network, for the nodes of each lab and for all other containers.
    listings: BTreeMap<(NetworkId, Option<&'a str>), Rc<Listing>>,
}

/// The part of one container's hosts file for one of its networks.
struct Section<'a> {
    network: &'a Network,
    listing: Rc<Listing>,
    /// Whether the container asks a gateway that resolves this network's names.
    is_served: bool,
    /// Whether the listing has only the container itself, and leaves the other members to the gateway.
    is_partial: bool,
}

impl Section<'_> {
    /// Whether an entry is left to the gateway, because its name has or may have other containers too.
    fn leaves_to_gateway(&self, entry: &Entry, viewer: &Container) -> bool {
        if !self.is_partial {
            return self.is_served && entry.is_shared;
        }

        entry.name != viewer.name.as_str() && entry.name != format!("{}.{}", viewer.name, self.network.name)
    }

    /// Whether this section keeps `entry`, which is in a network that is searched later, out of the file.
    fn hides(&self, entry: &Entry, viewer: &Container) -> bool {
        let is_own_name = entry.container == viewer.id && entry.name == viewer.name.as_str();
        self.listing.named(&entry.name).any(|first| !is_own_name || self.leaves_to_gateway(first, viewer))
    }
}

impl<'a> HostsFiles<'a> {
    pub fn new(view: View<'a>) -> HostsFiles<'a> {
        HostsFiles { view, listings: BTreeMap::new() }
    }

    /// Returns the names of all running containers in a network, as the nodes of `lab` see them.
    pub(crate) fn listing(&mut self, network: &NetworkId, lab: Option<&'a str>) -> Rc<Listing> {
        let view = self.view;
        let new = || Rc::new(network_listing(view, network, lab, None, None));
        Rc::clone(self.listings.entry((*network, lab)).or_insert_with(new))
    }

    /// Returns the complete hosts file of a container.
    pub fn file(&mut self, container: &ContainerId) -> String {
        let view = self.view;
        let Some(container) = view.local.container(container) else { return LOCALHOST.into() };
        let hostnames = own_names(view, container);
        let mut own_lines = own_lines(view, container, &hostnames.join(" "));

        let mut text = if own_lines.is_empty() {
            format!("{OWN_ADDRESS_WITHOUT_NETWORK}\t{}\n", hostnames.join(" "))
        } else {
            own_lines.remove(0).1
        };
        text.push_str(LOCALHOST);

        let extra_hosts = container.lab().map_or(&[][..], |spec| &spec.settings.extra_hosts);
        for extra in extra_hosts {
            // An entry without an address refers to the host. Without a gateway, `with_host_address` adds the entry.
            if let Some(address) = extra.address.or_else(|| host_through_gateway(view, container)) {
                push_line(&mut text, address, &extra.name);
            }
        }

        let mut reserved: Vec<&str> = hostnames.iter().map(String::as_str).collect();
        reserved.extend(LOCALHOST.lines().flat_map(|line| line.split_whitespace().skip(1)));
        reserved.extend(extra_hosts.iter().map(|extra| extra.name.as_str()));

        let sections = self.sections(container);
        for attachment in &container.attachments {
            let Some(rank) = sections.iter().position(|section| section.network.id == attachment.network)
            else {
                continue;
            };

            let section = &sections[rank];
            for entry in section.listing.entries() {
                let is_omitted = reserved.iter().any(|name| name.eq_ignore_ascii_case(&entry.name))
                    || section.leaves_to_gateway(entry, container)
                    || sections[..rank].iter().any(|earlier| earlier.hides(entry, container));
                if !is_omitted {
                    text.push_str(&entry.line);
                }
            }

            let own = own_lines.iter().filter(|(network, _)| *network == attachment.network);
            text.extend(own.map(|(_, lines)| lines.as_str()));
        }
        text
    }

    /// Returns the sections of a container's file in the order in which its gateway searches the networks: the gateway's own
    /// network, and then the others by interface number.
    fn sections(&mut self, viewer: &'a Container) -> Vec<Section<'a>> {
        let view = self.view;
        let gateway_network = name_server_network(view, &viewer.id).map(|network| network.id);
        let asks_directly = asks_directly(view, viewer);
        let asks_gateway = gateway_network.is_some() && !asks_directly && !has_own_resolv_conf(viewer);

        let mut networks: Vec<&Network> = networks_with_addresses(view, viewer).collect();
        networks.sort_by_key(|network| {
            let position = view.local.endpoints_of(&viewer.id).position(|own| own.network == network.id);
            (Some(network.id) != gateway_network, position.unwrap_or(usize::MAX))
        });

        let mut sections = Vec::new();
        let mut has_large_network = false;
        for network in networks {
            let id = network.id;
            let is_served = asks_gateway && network.uplink() != Uplink::Driver;
            // A large network may have any name, so the gateway must also choose between it and the later networks.
            let is_large = !asks_directly && is_unlisted(view, &id);
            let is_partial = is_large || (has_large_network && is_served);
            has_large_network |= is_large;

            let listing = if is_partial {
                Rc::new(network_listing(view, &id, None, Some(viewer), Some(&[viewer.id].into())))
            } else if has_names(view, viewer) || view.local.network(&id).is_none() {
                self.listing(&id, lab_of(viewer))
            } else {
                Rc::new(network_listing(view, &id, lab_of(viewer), Some(viewer), None))
            };
            sections.push(Section { network, listing, is_served, is_partial });
        }
        sections
    }
}

/// Returns whether a volume replaces the `resolv.conf` that names the container's gateway.
fn has_own_resolv_conf(container: &Container) -> bool {
    let binds = container.lab().map_or(&[][..], |spec| &spec.settings.binds);
    binds.iter().any(|bind| bind.target == "/etc/resolv.conf")
}

/// Returns those of a container's requested networks that have IP addresses.
fn networks_with_addresses<'a>(
    view: View<'a>,
    container: &'a Container,
) -> impl Iterator<Item = &'a Network> {
    let networks =
        container.attachments.iter().filter_map(move |attachment| view.network(&attachment.network));
    networks.filter(|network| network.kind.has_addresses())
}

/// Returns the address of `host-gateway` as far as the state determines it. Returns `None` if the container has no gateway, or
/// reaches the host only [directly](direct_networks).
fn host_through_gateway(view: View<'_>, container: &Container) -> Option<IpAddr> {
    if view.local.is_on_host_network(container) {
        return Some(Ipv4Addr::LOCALHOST.into());
    }
    let gateway = name_server(view, &container.id)?;
    if direct_networks(view, container).is_empty() { Some(gateway) } else { None }
}

/// Returns the LANs and third-party networks through which a container reaches external hosts. The result is empty if a vswitch
/// gateway connects the container to them.
pub fn direct_networks<'a>(view: View<'a>, container: &Container) -> Vec<&'a Network> {
    let mut direct = Vec::new();
    for network in networks_of(view, container) {
        match network.uplink() {
            Uplink::Gateway => return Vec::new(),
            Uplink::Lan | Uplink::Driver if !network.internal => direct.push(network),
            Uplink::Lan | Uplink::Driver | Uplink::None => {}
        }
    }
    direct
}

/// Returns the networks in which a container has an interface, including those of third-party drivers.
fn networks_of<'a>(view: View<'a>, container: &Container) -> impl Iterator<Item = &'a Network> + use<'a> {
    let members =
        view.local.endpoints_of(&container.id).filter(move |endpoint| view.member(endpoint).is_some());
    members.filter_map(move |endpoint| view.network(&endpoint.network))
}

/// Returns the host's address for a container that reaches it [directly](direct_networks). This is its address in the subnet of
/// such a network, or else its main address, which the network's router may lead to.
fn direct_host_address(view: View<'_>, container: &Container, here: &Surroundings) -> Option<IpAddr> {
    let networks = direct_networks(view, container);
    if networks.is_empty() {
        return None;
    }

    let main = here.ipv4.map(IpAddr::V4).filter(|ip| !ip.is_loopback());
    let own =
        || main.into_iter().chain(here.host.iter().map(ipnet::IpNet::addr)).filter(|ip| !is_host_link(*ip));
    let mut pools = networks.iter().flat_map(|network| &network.pools);
    pools.find_map(|pool| own().find(|ip| pool.subnet.contains(ip))).or(main)
}

/// Returns the names that a container was given for the host with `--add-host NAME:host-gateway`.
fn names_of_host(container: &Container) -> impl Iterator<Item = &str> {
    let extra_hosts = container.lab().map_or(&[][..], |spec| &spec.settings.extra_hosts);
    extra_hosts.iter().filter(|extra| extra.address.is_none()).map(|extra| extra.name.as_str())
}

/// Adds the `host-gateway` entries to `file`, the hosts file of a container that reaches the host without a gateway.
pub fn with_host_address(view: View<'_>, container: &Container, file: &str, here: &Surroundings) -> String {
    let mut lines = LOCALHOST.to_owned();
    if let Some(address) = direct_host_address(view, container, here) {
        names_of_host(container).for_each(|name| push_line(&mut lines, address, name));
    }
    file.replacen(LOCALHOST, &lines, 1)
}

/// Returns a name that a container was given for the host, if none of its networks leads to the host.
pub fn unreachable_host_name<'c>(
    view: View<'_>,
    container: &'c Container,
    here: &Surroundings,
) -> Option<&'c str> {
    let name = names_of_host(container).next()?;
    let is_reached = view.local.is_on_host_network(container)
        || networks_of(view, container).any(|network| network.uplink() == Uplink::Gateway)
        || direct_host_address(view, container, here).is_some();
    if is_reached { None } else { Some(name) }
}

/// Returns the hosts file for a container in the `host` network. As in Docker, the result starts with `host`, the contents of the
/// host's /etc/hosts. Lines from `own`, the file generated for the container, are then appended. A line is skipped if the host's
/// file already has its name, unless the name comes from `--add-host`.
pub fn after_host_file(host: &str, own: &str, container: &Container) -> String {
    let entries = host.lines().map(|line| line.split('#').next().unwrap_or(line));
    let known: BTreeSet<&str> = entries.flat_map(|entry| entry.split_whitespace().skip(1)).collect();
    let extra_hosts = container.lab().map_or(&[][..], |spec| &spec.settings.extra_hosts);
    let is_needed = |name: &str| !known.contains(name) || extra_hosts.iter().any(|extra| extra.name == name);
    let added = own.lines().filter(|line| line.split_whitespace().nth(1).is_some_and(is_needed));
    host.lines().chain(added).flat_map(|line| [line, "\n"]).collect()
}

/// Returns a container's DNS server: the gateway of its default route, or otherwise of its first network. Any of these gateways
/// resolves names in all of the container's networks.
pub fn name_server(view: View<'_>, container: &ContainerId) -> Option<IpAddr> {
    name_server_network(view, container).and_then(name_server_of)
}

/// Returns the network of a container's [DNS server](name_server).
fn name_server_network<'a>(view: View<'a>, container: &ContainerId) -> Option<&'a Network> {
    let networks =
        || view.interfaces_of(container).filter_map(|(endpoint, _)| view.network(&endpoint.network));
    networks()
        .filter(|network| network.uplink() == Uplink::Gateway)
        .chain(networks())
        .find(|network| name_server_of(network).is_some())
}

/// Returns the gateway address that containers in a network can use as their DNS server.
pub fn name_server_of(network: &Network) -> Option<IpAddr> {
    match network.uplink() {
        Uplink::Gateway | Uplink::None => network.pools.first().map(|pool| pool.gateway),
        Uplink::Lan | Uplink::Driver => None,
    }
}

/// Whether an address belongs to the switch's gateway in a network, as opposed to a LAN's router or a third-party driver's.
pub(crate) fn is_own_gateway(network: &Network, address: IpAddr) -> bool {
    name_server_of(network).is_some() && network.pools.iter().any(|pool| pool.gateway == address)
}

/// Whether a container is on a LAN or in a third-party network, and has no gateway that could be its DNS server.
pub fn is_elsewhere(view: View<'_>, container: &Container) -> bool {
    let mut networks = container.attachments.iter().map(|attachment| view.network(&attachment.network));
    let is_external = |network: &Network| matches!(network.uplink(), Uplink::Lan | Uplink::Driver);
    networks.clone().flatten().any(is_external)
        && networks.all(|network| network.is_some_and(|n| name_server_of(n).is_none()))
}

/// Whether a container queries its configured DNS servers directly instead of through the gateway. As in Docker, this applies to
/// containers that are only in default networks. It also applies if a server is inside one of the container's networks, because
/// the host cannot reach that server.
pub fn asks_directly(view: View<'_>, container: &Container) -> bool {
    let servers = container.name_servers();
    if servers.is_empty() {
        return false;
    }

    let has_only_default_networks = container
        .attachments
        .iter()
        .all(|attachment| view.network(&attachment.network).is_some_and(|network| network.builtin));
    has_only_default_networks || servers.iter().any(|server| is_inside_networks(view, container, *server))
}

/// Whether an address is in a subnet of one of the container's networks, and is not the switch's gateway there.
fn is_inside_networks(view: View<'_>, container: &Container, address: IpAddr) -> bool {
    networks_of(view, container).any(|network| {
        network.pools.iter().any(|pool| pool.subnet.contains(&address)) && !is_own_gateway(network, address)
    })
}

/// Returns the lines that give a container's addresses these `names`, for each network in which it has an address.
fn own_lines(view: View<'_>, container: &Container, names: &str) -> Vec<(NetworkId, String)> {
    let mut all = Vec::new();
    for endpoint in view.local.endpoints_of(&container.id) {
        let Some(interface) = view.member(endpoint) else { continue };
        let mut lines = String::new();
        interface.addresses().for_each(|address| push_line(&mut lines, address, names));
        if !lines.is_empty() {
            all.push((endpoint.network, lines));
        }
    }
    all
}

/// Returns the forms of a container's hostname: with its domain if it has one, as it is, and only its first label.
fn own_names(view: View<'_>, container: &Container) -> Vec<String> {
    let hostname = container.hostname();
    let domain = container.lab().and_then(|spec| spec.settings.domainname.as_ref());
    let mut names: Vec<String> = domain.map(|domain| format!("{hostname}.{domain}")).into_iter().collect();
    names.push(hostname.clone());

    // In the host's network, the short name is probably the host's own, and is in the host's file.
    if let Some((label, _)) = hostname.split_once('.')
        && !view.local.is_on_host_network(container)
    {
        names.push(label.to_owned());
    }
    names
}

fn network_listing(
    view: View<'_>,
    id: &NetworkId,
    lab: Option<&str>,
    viewer: Option<&Container>,
    only: Option<&BTreeSet<ContainerId>>,
) -> Listing {
    let Some(network) = view.network(id).filter(|network| network.kind.has_addresses()) else {
        return Listing::default();
    };

    let lab = lab.map(|lab| lab_names(view, lab)).unwrap_or_default();
    Listing::new(network, members(view, id, viewer, only), &lab)
}

/// Names and addresses under which a container can be resolved in a network.
pub struct Resolvable<'a> {
    pub name: &'a Name,
    /// The container's name, aliases, short ID and hostname.
    pub names: BTreeSet<String>,
    /// Names that contain dots and also resolve without the network's name appended.
    pub full_aliases: BTreeSet<String>,
    pub addresses: Addresses,
}

/// Returns the containers that can be resolved in a network: the running containers or, in a cluster network, the containers with
/// a lease. With `only`, the result is limited to those containers.
pub fn resolvable<'a>(
    view: View<'a>,
    id: &NetworkId,
    only: Option<&BTreeSet<ContainerId>>,
) -> Vec<Resolvable<'a>> {
    members(view, id, None, only).into_iter().map(NetworkMember::resolvable).collect()
}

struct NetworkMember<'a> {
    id: &'a ContainerId,
    name: &'a Name,
    /// Whether `name` also resolves without the network's name appended.
    has_bare_name: bool,
    aliases: &'a [Name],
    /// The names that lead to other replicas instead, because this container cannot serve.
    withheld: Vec<&'a Name>,
    /// Explicitly requested hostname, if any. A lease stores the hostname among its aliases instead.
    hostname: Option<&'a str>,
    addresses: Addresses,
}

impl<'a> NetworkMember<'a> {
    fn resolvable(self) -> Resolvable<'a> {
        let is_listed = |name: &&Name| !self.withheld.contains(name);
        let names = [self.name].into_iter().chain(self.aliases).filter(is_listed).map(Name::to_string);
        let name = self.name;
        let addresses = self.addresses;

        let bare =
            self.aliases.iter().chain(self.has_bare_name.then_some(name)).filter(is_listed).map(Name::as_str);
        let full_aliases =
            bare.chain(self.hostname).filter(|name| has_dots(name)).map(str::to_owned).collect();
        let names = names.chain([self.id.short()]).chain(self.hostname.map(str::to_owned)).collect();
        Resolvable { name, names, full_aliases, addresses }
    }
}

/// Returns the containers whose names resolve in a network. In a cluster network, these are the containers with an address lease.
/// In a local network, they are the running and starting containers. `viewer` is included even if it is not running, because a
/// container's own name must resolve before it starts.
fn members<'a>(
    view: View<'a>,
    id: &NetworkId,
    viewer: Option<&Container>,
    only: Option<&BTreeSet<ContainerId>>,
) -> Vec<NetworkMember<'a>> {
    if view.local.network(id).is_some() {
        local_members(view, id, viewer, only)
    } else {
        cluster_members(view, id, only)
    }
}

/// Whether a container's names resolve in its local networks.
fn has_names(view: View<'_>, container: &Container) -> bool {
    container.phase == Phase::Running || view.starting.contains(&container.id)
}

fn local_members<'a>(
    view: View<'a>,
    network: &NetworkId,
    viewer: Option<&Container>,
    only: Option<&BTreeSet<ContainerId>>,
) -> Vec<NetworkMember<'a>> {
    let mut members = Vec::new();
    for endpoint in view.local.endpoints_among(network, only) {
        let Some(interface) = view.member(endpoint) else { continue };
        let Some(container) = view.local.container(&endpoint.container) else { continue };
        let is_viewer = viewer.is_some_and(|viewer| viewer.id == container.id);
        if !has_names(view, container) && !is_viewer {
            continue;
        }

        let name = &container.name;
        let aliases = container.attachment(network).map_or(&[][..], |a| &a.aliases);
        members.push(NetworkMember {
            id: container.shown_id(),
            name,
            has_bare_name: !has_dots(name.as_str()) || !container.is_pod() || aliases.contains(name),
            aliases,
            withheld: Vec::new(),
            hostname: container.given_hostname(),
            addresses: view.local.used_interface(endpoint, interface).granted(),
        });
    }
    members
}

fn cluster_members<'a>(
    view: View<'a>,
    network: &NetworkId,
    only: Option<&BTreeSet<ContainerId>>,
) -> Vec<NetworkMember<'a>> {
    let leases: Vec<_> = view.shared.leases_among(network, only).collect();
    let unserved = leases.iter().filter(|lease| !view.can_serve(lease));
    let unserved = unserved.flat_map(|lease| replicas::names(lease)).collect();
    let served = view.leases_named(network, &unserved).filter(|lease| view.can_serve(lease));
    let served: BTreeSet<_> = served.flat_map(replicas::names).collect();

    let mut members = Vec::with_capacity(leases.len());
    for lease in leases {
        let name = &lease.container_name;
        let withheld = if view.can_serve(lease) {
            Vec::new()
        } else {
            replicas::names(lease).filter(|name| served.contains(name)).collect()
        };
        members.push(NetworkMember {
            id: &lease.container,
            name,
            has_bare_name: !has_dots(name.as_str()) || lease.aliases.contains(name),
            aliases: &lease.aliases,
            withheld,
            hostname: None,
            addresses: lease.used_addresses(),
        });
    }
    members
}

fn push_line(text: &mut String, address: IpAddr, name: impl Display) {
    writeln!(text, "{address}\t{name}").expect("a String takes what it is given");
}

fn has_dots(name: &str) -> bool {
    name.contains('.')
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::{
        AdoptSpec, Attachment, Command, ContainerKind, ExtraHost, LabSpec, Runtime, Settings,
    };

    use super::super::testing::{Lab, adopted, bridge, id32, pool, to};
    use super::*;

    /// Expands the first tab of each line to spaces, with tab stops every eight columns as in a terminal.
    fn expand_tabs(text: &str) -> String {
        let line = |line: &str| match line.split_once('\t') {
            Some((left, right)) => format!("{left:0$}{right}\n", left.len() / 8 * 8 + 8),
            None => format!("{line}\n"),
        };
        text.lines().map(line).collect()
    }

    fn with_id(lab: &mut Lab, short: &str, name: &str, networks: Vec<Attachment>) -> ContainerId {
        let id = format!("{short:0<64}").parse().unwrap();
        lab.container_with_id(id, name, ContainerKind::Lab(LabSpec::default()), networks).unwrap();
        lab.start(id).unwrap();
        id
    }

    const CONTAINER1: &str = "\
172.17.0.2      f2870c98fd50
127.0.0.1       localhost
::1     localhost ip6-localhost ip6-loopback
fe00::0 ip6-localnet
ff00::0 ip6-mcastprefix
ff02::1 ip6-allnodes
ff02::2 ip6-allrouters
172.17.0.2      container1
172.17.0.2      container1.bridge
172.17.0.3      container2
172.17.0.3      container2.bridge
172.17.0.3      bda12f892278
";
    const CONTAINER2_ON_BOTH: &str = "\
172.17.0.3      bda12f892278
127.0.0.1       localhost
::1     localhost ip6-localhost ip6-loopback
fe00::0 ip6-localnet
ff00::0 ip6-mcastprefix
ff02::1 ip6-allnodes
ff02::2 ip6-allrouters
172.17.0.2      container1
172.17.0.2      container1.bridge
172.17.0.3      container2
172.17.0.3      container2.bridge
172.17.0.2      f2870c98fd50
172.20.0.1      container3
172.20.0.1      container3.isolated_nw
172.20.0.2      container2
172.20.0.2      container2.isolated_nw
172.20.0.1      777344ef4943
172.20.0.2      bda12f892278
";

    #[test]
    fn hosts_files_are_those_of_the_networking_guide() {
        let mut lab = Lab::new();
        let default = lab.named("bridge");
        let c1 = with_id(&mut lab, "f2870c98fd50", "container1", vec![to(default)]);
        let c2 = with_id(&mut lab, "bda12f892278", "container2", vec![to(default)]);
        assert_eq!(expand_tabs(&hosts_file(View::alone(&lab.state), &c1)), CONTAINER1);
        assert!(
            hosts_file(View::alone(&lab.state), &c1)
                .starts_with("172.17.0.2\tf2870c98fd50\n127.0.0.1\tlocalhost\n")
        );

        // In Docker's networking guide, the user-defined network has its gateway at the end of the subnet.
        let mut request = bridge(lab.network_id(), "isolated_nw");
        request.pools = vec![pool("172.20.0.0/16")];
        request.pools[0].gateway = Some("172.20.255.254".parse().unwrap());
        let isolated = request.id;
        lab.apply(Command::CreateNetwork(request)).unwrap();
        let c3 = with_id(&mut lab, "777344ef4943", "container3", vec![to(isolated)]);
        lab.connect(c2, to(isolated)).unwrap();
        assert_eq!(expand_tabs(&hosts_file(View::alone(&lab.state), &c2)), CONTAINER2_ON_BOTH);
        assert_eq!(
            expand_tabs(&hosts_file(View::alone(&lab.state), &c1)),
            CONTAINER1,
            "nothing of the other network"
        );
        assert!(
            hosts_file(View::alone(&lab.state), &c3)
                .ends_with("\tcontainer2.isolated_nw\n172.20.0.2\tbda12f892278\n")
        );

        lab.exit(c1).unwrap();
        assert!(!hosts_file(View::alone(&lab.state), &c2).contains("container1"));
    }

    #[test]
    fn running_containers_are_listed_by_their_addresses() {
        let mut lab = Lab::new();
        let network = lab.named("bridge");
        let fixed = |last| Attachment { ipv4: Some([172, 17, 0, last].into()), ..to(network) };
        let high = lab.run("high", vec![fixed(100)]).unwrap();
        let low = lab.run("low", vec![fixed(20)]).unwrap();
        let waiting =
            lab.container("waiting", ContainerKind::Lab(LabSpec::default()), vec![fixed(30)]).unwrap();
        let seen_by_low = hosts_file(View::alone(&lab.state), &low);
        let (l, h) = (seen_by_low.find("\tlow\n").unwrap(), seen_by_low.find("\thigh\n").unwrap());
        assert!(l < h && !seen_by_low.contains("waiting"), "{seen_by_low}");
        let own = hosts_file(View::alone(&lab.state), &waiting);
        assert!(
            own.contains("172.17.0.30\twaiting\n172.17.0.30\twaiting.bridge\n172.17.0.100\thigh\n"),
            "{own}"
        );
        lab.start(waiting).unwrap();
        assert!(hosts_file(View::alone(&lab.state), &high).contains("waiting.bridge"));
    }

    #[test]
    fn a_hosts_file_has_aliases_and_host_names_for_both_families() {
        let mut lab = Lab::new();
        let network = lab.create("six", |r| {
            r.ipv6 = true;
            r.pools = vec![pool("10.0.0.0/24"), pool("fd00:6::/64")];
        });
        let network = network.unwrap();
        let spec = LabSpec { hostname: Some("www".into()), ..LabSpec::default() };
        let wanted = Attachment { aliases: vec!["front".parse().unwrap()], ..to(network) };
        let c = lab.container("web", ContainerKind::Lab(spec), vec![wanted]).unwrap();
        let text = hosts_file(View::alone(&lab.state), &c);
        assert!(text.starts_with("10.0.0.2\twww\nfd00:6::2\twww\n127.0.0.1\tlocalhost\n"), "{text}");
        let names = "10.0.0.2\tweb\n10.0.0.2\tweb.six\n10.0.0.2\tfront\n10.0.0.2\tfront.six\n\
            fd00:6::2\tweb\nfd00:6::2\tweb.six\nfd00:6::2\tfront\nfd00:6::2\tfront.six\n";
        let ids = format!("10.0.0.2\t{0}\nfd00:6::2\t{0}\n", c.short());
        assert!(text.ends_with(&format!("{names}{ids}")), "{text}");
    }

    #[test]
    fn a_pods_dotted_name_needs_the_name_of_the_network() {
        let mut lab = Lab::new();
        let network = lab.named("bridge");
        let wanted = Attachment { aliases: vec!["shop.example.test".parse().unwrap()], ..to(network) };
        let ContainerKind::Adopted(spec) = adopted(1) else { panic!("it is adopted") };
        let pod = ContainerKind::Adopted(AdoptSpec { runtime: Some(Runtime::Cni), ..spec });
        let c = lab.container("db.prod.svc.cluster.local", pod, vec![wanted]).unwrap();
        lab.start(c).unwrap();
        let text = hosts_file(View::alone(&lab.state), &c);
        let names = "172.17.0.2\tdb.prod.svc.cluster.local.bridge\n\
            172.17.0.2\tshop.example.test\n172.17.0.2\tshop.example.test.bridge\n";
        assert!(text.contains(&format!("ip6-allrouters\n{names}")), "{text}");
        let tables = crate::plan::tables(
            View::alone(&lab.state),
            &crate::plan::Settings { mtu: 1500, underlay_mtu: 1500 },
        );
        let names = &tables.networks[&lab.state.network(&network).unwrap().vni].names;
        let whole = |name: &str| names.aliases.get(name).map(|addresses| addresses.len());
        assert_eq!((whole("shop.example.test"), whole("db.prod.svc.cluster.local")), (Some(1), None));
        assert!(names.addresses.get("db.prod.svc.cluster.local").is_some(), "before the network's name");
    }

    #[test]
    fn a_hosts_file_has_requested_lines_and_the_domain() {
        let mut lab = Lab::new();
        let network = lab.named("bridge");
        let extra =
            |name: &str, address: &str| ExtraHost { name: name.into(), address: address.parse().ok() };
        let settings = Settings {
            domainname: Some("example.org".into()),
            extra_hosts: vec![extra("db", "192.0.2.7"), extra("db6", "2001:db8::7"), extra("host", "")],
            ..Settings::default()
        };
        let spec = LabSpec { hostname: Some("www".into()), settings, ..LabSpec::default() };
        let c = lab.container("web", ContainerKind::Lab(spec), vec![to(network)]).unwrap();
        let text = hosts_file(View::alone(&lab.state), &c);
        assert!(text.starts_with("172.17.0.2\twww.example.org www\n127.0.0.1\tlocalhost\n"), "{text}");
        assert!(
            text.contains(
                "ip6-allrouters\n192.0.2.7\tdb\n2001:db8::7\tdb6\n172.17.0.1\thost\n172.17.0.2\tweb\n"
            ),
            "{text}"
        );
    }

    /// Returns the addresses on all lines of a container's file that have a name, as glibc does.
    fn merged(view: View<'_>, container: ContainerId, name: &str) -> Vec<String> {
        let file = hosts_file(view, &container);
        let lines = file.lines().filter_map(|line| line.split_once('\t'));
        let has_name = |names: &str| names.split(' ').any(|other| other.eq_ignore_ascii_case(name));
        lines.filter(|(_, names)| has_name(names)).map(|(address, _)| address.to_owned()).collect()
    }

    fn aliased(network: NetworkId, alias: &str) -> Attachment {
        Attachment { aliases: vec![alias.parse().unwrap()], ..to(network) }
    }

    #[test]
    fn a_shared_name_is_listed_only_for_containers_that_ask_no_gateway() {
        let mut lab = Lab::new();
        let first = lab.subnet("first", "10.1.0.0/24").unwrap();
        let second = lab.subnet("second", "10.2.0.0/24").unwrap();
        let site = lab.run("site", vec![to(first), to(second)]).unwrap();
        lab.run("replica", vec![aliased(first, "Site")]).unwrap();

        let mut spec = LabSpec::default();
        spec.settings.dns.servers = vec!["10.1.0.53".parse().unwrap()];
        let direct = lab.container("direct", ContainerKind::Lab(spec), vec![to(first), to(second)]).unwrap();

        let view = View::alone(&lab.state);
        assert_eq!(merged(view, site, "site"), [""; 0]);
        assert_eq!(merged(view, site, "site.second"), ["10.2.0.2"]);
        assert_eq!(merged(view, direct, "site"), ["10.1.0.2", "10.1.0.3"]);
    }

    #[test]
    fn a_large_network_leaves_aliases_and_later_networks_to_the_gateway() {
        let mut lab = Lab::new();
        let large = lab.subnet("large", "10.1.0.0/24").unwrap();
        let small = lab.subnet("small", "10.2.0.0/24").unwrap();
        let viewer = lab.run("viewer", vec![aliased(large, "site"), to(small)]).unwrap();
        lab.run("db", vec![to(small)]).unwrap();
        assert_eq!(merged(View::alone(&lab.state), viewer, "db"), ["10.2.0.3"]);

        for n in 0..LISTED_MAX {
            let alias = if n == 0 { "db" } else { "site" };
            lab.run(&format!("c{n}"), vec![aliased(large, alias)]).unwrap();
        }
        let view = View::alone(&lab.state);
        assert_eq!(merged(view, viewer, "viewer"), ["10.1.0.2", "10.2.0.2"]);
        for name in ["site", "site.large", "db"] {
            assert_eq!(merged(view, viewer, name), [""; 0], "{name}");
        }
    }

    #[test]
    fn a_container_without_a_network_finds_its_own_name() {
        let mut lab = Lab::new();
        let none = lab.named("none");
        let c = with_id(&mut lab, "f2870c98fd50", "alone", vec![to(none)]);
        assert_eq!(hosts_file(View::alone(&lab.state), &c), format!("127.0.1.1\tf2870c98fd50\n{LOCALHOST}"));
        let bridge = lab.named("bridge");
        let a = lab.container("a", adopted(1), vec![to(bridge)]).unwrap();
        lab.start(a).unwrap();
        let b = lab.run("b", vec![to(bridge)]).unwrap();
        assert!(
            hosts_file(View::alone(&lab.state), &b).contains("172.17.0.2\ta.bridge\n"),
            "adopted ones are named too"
        );
        assert_eq!(hosts_file(View::alone(&lab.state), &ContainerId(id32(99_999))), LOCALHOST);
    }
}
