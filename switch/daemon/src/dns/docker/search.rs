//! Decides which of a Docker container's networks answers for a name, in the order of Docker's resolver (`Sandbox.ResolveName`).
//!
//! Links come before all other names. Networks are searched by descending `gw_priority`, and internal networks last. The only deviation
//! is that, among networks that are equal in both respects, those with names that Docker does not know come first. Names are stored in
//! lowercase, except those of links, which are case-sensitive in Docker.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use vswitch_datapath::tables::Names;
use vswitch_proto::id::ContainerId;

/// Docker's description of one endpoint, of any driver.
#[derive(Debug, Clone)]
pub struct Member {
    pub container: ContainerId,
    /// Docker's name for the network.
    pub network: String,
    pub priority: i64,
    /// Number of IP versions for which the network has a gateway.
    pub gateways: usize,
    /// The target of each link, by the link's name.
    pub links: BTreeMap<String, String>,
    /// The container's name and aliases in the network.
    pub names: Vec<String>,
    pub is_internal: bool,
    pub subnets: Vec<IpNet>,
    /// The container's `--dns` servers.
    pub name_servers: Vec<IpAddr>,
}

impl Member {
    pub fn is_in_subnet(&self, address: IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(&address))
    }
}

/// The containers of this host that have each name in one network.
type LocalNames = BTreeMap<String, BTreeSet<ContainerId>>;

/// The names, links and priorities that Docker's resolver uses.
#[derive(Debug, Default)]
pub struct Directory {
    /// All members, by endpoint.
    members: BTreeMap<ContainerId, Member>,
    /// The endpoints of each container.
    endpoints: BTreeMap<ContainerId, Vec<ContainerId>>,
    /// The names in each network.
    names: BTreeMap<String, LocalNames>,
    /// The names of this host's containers in each network, including the stopped containers.
    containers: BTreeMap<String, BTreeSet<String>>,
}

/// A container's endpoint in a vswitch network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Endpoint {
    pub id: ContainerId,
    /// Whether the network can have containers that Docker does not know.
    pub has_others: bool,
}

/// The addresses that a name leads to.
pub struct Found {
    host: String,
    domain: String,
    /// The asking container's endpoint in the network that has the name.
    pub endpoint: ContainerId,
    /// The endpoints of this host's Docker containers that have the name.
    pub local: Vec<ContainerId>,
    /// The addresses in vswitch's records, which lack a new container until the cluster has recorded its names.
    pub recorded: Vec<IpAddr>,
}

impl Found {
    /// Whether the name has no addresses, like a link to a stopped container.
    pub fn is_empty(&self) -> bool {
        self.local.is_empty() && self.recorded.is_empty()
    }

    /// Returns a table with a single record, which maps the name to these addresses.
    pub fn into_record(self, addresses: Vec<IpAddr>) -> Names {
        let mut names = Names { network: self.domain.as_str().into(), ..Names::default() };
        let table =
            if is_alias(&self.host, &self.domain) { &mut names.aliases } else { &mut names.addresses };
        table.insert(self.host.into(), addresses.into());
        names
    }
}

/// The networks of one container, in the order in which they are searched.
pub struct SearchList<'a>(Vec<Searched<'a>>);

struct Searched<'a> {
    directory: &'a Directory,
    endpoint: ContainerId,
    /// This is `None` until Docker has described the endpoint.
    member: Option<&'a Member>,
    local: Option<&'a LocalNames>,
    /// vswitch's records, unless the network belongs to another driver.
    records: Option<&'a Names>,
    has_others: bool,
}

/// A name that means different containers in two networks of equal priority.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Ambiguity<'a> {
    pub name: &'a str,
    pub chosen: &'a str,
    pub hidden: &'a str,
}

impl Directory {
    pub fn new(
        members: BTreeMap<ContainerId, Member>,
        containers: BTreeMap<String, BTreeSet<String>>,
    ) -> Directory {
        let mut directory = Directory::default();
        // Docker's default network has no DNS names.
        for (endpoint, member) in members.iter().filter(|(_, member)| member.network != "bridge") {
            directory.endpoints.entry(member.container).or_default().push(*endpoint);
            let names = directory.names.entry(member.network.clone()).or_default();
            for name in &member.names {
                names.entry(name.clone()).or_default().insert(member.container);
            }
        }
        Directory { members, containers, ..directory }
    }

    pub fn describes(&self, endpoints: &[Endpoint]) -> bool {
        endpoints.iter().all(|endpoint| self.members.contains_key(&endpoint.id))
    }

    /// Returns all endpoints, of any driver, of the container that has these vswitch endpoints.
    pub fn members_beside(
        &self,
        endpoints: &[Endpoint],
    ) -> impl Iterator<Item = (&ContainerId, &Member)> + use<'_> {
        let container = endpoints.iter().find_map(|endpoint| Some(self.members.get(&endpoint.id)?.container));
        self.members.iter().filter(move |(_, member)| Some(member.container) == container)
    }

    /// Returns the search list of the container that has these vswitch endpoints.
    pub fn search_list<'a>(
        &'a self,
        endpoints: &[Endpoint],
        records: impl Fn(&ContainerId) -> Option<&'a Names>,
    ) -> SearchList<'a> {
        let described = endpoints.iter().find_map(|endpoint| self.members.get(&endpoint.id));
        let all = described.and_then(|member| self.endpoints.get(&member.container)).into_iter().flatten();
        let foreign = all.filter(|id| endpoints.iter().all(|endpoint| endpoint.id != **id));
        let foreign = foreign.map(|&id| Endpoint { id, has_others: false });

        let searched = |Endpoint { id, has_others }| {
            let member = self.members.get(&id);
            let local = member.and_then(|member| self.names.get(&member.network));
            Searched { directory: self, endpoint: id, member, local, records: records(&id), has_others }
        };
        let mut networks: Vec<_> = endpoints.iter().copied().chain(foreign).map(searched).collect();

        networks.sort_by_key(|network| {
            let gateways = network.member.map(|member| member.gateways);
            let is_internal = gateways == Some(0);
            (Reverse((network.priority(), !is_internal, network.has_others, gateways)), network.name())
        });
        SearchList(networks)
    }
}

impl<'a> SearchList<'a> {
    pub fn records(&self) -> Vec<&'a Names> {
        self.0.iter().filter_map(|network| network.records).collect()
    }

    /// Looks up a name. Returns `None` if the name is for Docker's resolver.
    pub fn find(&self, asked: &str) -> Option<Found> {
        let name = &*asked.to_ascii_lowercase();
        let mut stopped = None;
        for (host, domain) in readings(name) {
            let networks = self.0.iter().filter(|network| domain.is_empty() || network.has_domain(domain));
            let link = |network: &Searched<'a>| network.link(&asked[..host.len()]);
            let linked = networks.clone().filter_map(|network| Some((network, link(network)?)));
            let direct = networks.filter(|network| link(network).is_none());
            for (network, target) in linked.chain(direct.map(|network| (network, host))) {
                let local = network.local_endpoints(target);
                if !local.is_empty() && !network.has_others {
                    return None;
                }

                // A link means one container, but Compose gives the containers of a project the same names on every host.
                let is_local_link = link(network).is_some() && network.has_local_container(target);
                let recorded = match network.addresses(target, domain) {
                    Some(addresses) if !is_local_link => addresses.to_vec(),
                    _ => Vec::new(),
                };
                let endpoint = network.endpoint;
                let found = Found { host: host.into(), domain: domain.into(), endpoint, local, recorded };
                if !found.is_empty() {
                    return Some(found);
                }

                // Before version 28, Docker would pass the name on to the gateway, which knows nothing of the link.
                if is_local_link && network.addresses(host, domain).is_some() {
                    stopped = Some(found);
                }
            }
        }
        stopped
    }

    /// Whether Docker's resolver has a name, as that of a link or of a container on this host.
    pub fn is_known_to_docker(&self, asked: &str) -> bool {
        let name = asked.to_ascii_lowercase();
        readings(&name).any(|(host, domain)| {
            let mut networks =
                self.0.iter().filter(|network| domain.is_empty() || network.has_domain(domain));
            networks
                .any(|network| network.local(network.link(&asked[..host.len()]).unwrap_or(host)).is_some())
        })
    }

    /// Returns the ambiguous names that vswitch answers.
    pub fn ambiguities(&self) -> Vec<Ambiguity<'a>> {
        let mut found = Vec::new();
        for (index, hidden) in self.0.iter().enumerate().skip(1) {
            for name in hidden.names().filter(|name| self.0.iter().all(|other| other.link(name).is_none())) {
                let has_name =
                    |other: &&Searched<'_>| other.local(name).is_some() || !other.owners(name).is_empty();
                let Some(chosen) = self.0[..index].iter().find(has_name) else { continue };

                // A service that is in both networks is not ambiguous, even if it has more replicas on other hosts.
                let differs = match (chosen.local(name), hidden.local(name)) {
                    (None, None) => chosen.owners(name).is_disjoint(&hidden.owners(name)),
                    (one, other) => one != other,
                };
                if differs && chosen.has_others && chosen.priority() == hidden.priority() {
                    found.push(Ambiguity { name, chosen: chosen.name(), hidden: hidden.name() });
                }
            }
        }

        found
    }
}

impl<'a> Searched<'a> {
    fn name(&self) -> &'a str {
        self.member.map(|member| &*member.network).or(self.records.map(|names| &*names.network)).unwrap_or("")
    }

    fn priority(&self) -> i64 {
        self.member.map_or(0, |member| member.priority)
    }

    fn has_domain(&self, domain: &str) -> bool {
        let mut ours = self.records.into_iter().flat_map(|names| names.docker.iter().chain([&names.network]));
        self.name() == domain || ours.any(|name| **name == *domain)
    }

    fn link(&self, name: &str) -> Option<&'a str> {
        self.member?.links.get(name).map(String::as_str)
    }

    fn local(&self, name: &str) -> Option<&'a BTreeSet<ContainerId>> {
        self.local?.get(name)
    }

    fn has_local_container(&self, name: &str) -> bool {
        self.directory.containers.get(self.name()).is_some_and(|names| names.contains(name))
    }

    /// Returns the endpoints in this network of the local containers that have a name.
    fn local_endpoints(&self, name: &str) -> Vec<ContainerId> {
        let containers = self.local(name).into_iter().flatten();
        let endpoints = containers.flat_map(|container| &self.directory.endpoints[container]);
        endpoints.filter(|id| self.directory.members[*id].network == self.name()).copied().collect()
    }

    fn addresses(&self, host: &str, domain: &str) -> Option<&'a [IpAddr]> {
        let records = self.records?;
        if is_alias(host, domain) { &records.aliases } else { &records.addresses }
            .get(host)
            .map(|addresses| addresses.as_slice())
    }

    /// Returns all names in the network, some of them twice.
    fn names(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let ours = self.records.into_iter().flat_map(|names| names.addresses.keys()).map(|name| &**name);
        self.local.into_iter().flat_map(LocalNames::keys).map(String::as_str).chain(ours)
    }

    /// Returns the names of the containers on all hosts that have a name in vswitch's records.
    fn owners(&self, name: &str) -> BTreeSet<&'a str> {
        let owner = |address| {
            let records = self.records?;
            let qualified = records.containers.get(address)?;
            qualified.get(..qualified.len().checked_sub(records.network.len())?)
        };
        self.addresses(name, "").into_iter().flatten().filter_map(owner).collect()
    }
}

/// Returns each way to split a name into a container's name and a network's name, starting with no network.
fn readings(name: &str) -> impl Iterator<Item = (&str, &str)> {
    let qualified = name.rmatch_indices('.').map(|(at, _)| (&name[..at], &name[at + 1..]));
    [(name, "")].into_iter().chain(qualified)
}

/// Whether a name belongs in [`Names::aliases`].
fn is_alias(host: &str, domain: &str) -> bool {
    domain.is_empty() && host.contains('.')
}
