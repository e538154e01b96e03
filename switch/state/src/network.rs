//! Creation and removal of local networks, and validation of network options.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;
use vswitch_proto::command::{
    Attachment, CHECKSUM_OFFLOAD_LABEL, CHECKSUMS_OPTION, CreateNetwork, Driver, GATEWAY_OPTION, ICC_OPTION,
    ISOLATE_OPTION, NetworkKind, RATE_OPTION, ROUTE_OPTION, Rate,
};
use vswitch_proto::id::{MacAddr, Name, NetworkId, Vni};
use vswitch_proto::security::{PortSecurity, Servers};

use super::configuration::{
    ATTACHABLE_OPTION, CONFIG_FROM_OPTION, CONFIG_ONLY_OPTION, EXTERNAL_DRIVER_OPTION, EXTERNAL_IPAM_OPTION,
};
use super::ipam::{self, Pool};
use super::options::OPTIONS;
use super::rejected::Holder;
use super::{
    Applied, BIG_TCP_OPTION, Container, FASTPATH_OPTION, IPV6_MTU_MIN, MTU_MIN, MTU_OPTION, NETWORKS_MAX,
    PORT_SECURITY_OPTION, REMOTES_MAX, Rejected, SERVERS_OPTION, State, VXLAN_ID_OPTION,
    VXLAN_INNER_VLAN_OPTION, VXLAN_REMOTE_OPTION, egress, routes,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    pub id: NetworkId,
    pub name: Name,
    pub driver: Driver,
    pub vni: Vni,
    /// Address pools, at most one per IP version, IPv4 first. A bridge or overlay network with addresses always has an IPv4 pool.
    pub pools: Vec<Pool>,
    pub internal: bool,
    pub ipv6: bool,
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub builtin: bool,
    pub created_at_ms: u64,
    pub kind: NetworkKind,
}

vswitch_proto::record!(unleveled Network { id, name, driver, vni, pools, internal, ipv6, options, labels, builtin, created_at_ms } 11 { kind });

impl Network {
    pub(super) fn new(request: &CreateNetwork, vni: Vni, pools: Vec<Pool>, created_at_ms: u64) -> Network {
        Network {
            id: request.id,
            name: request.name.clone(),
            driver: request.driver,
            vni,
            pools,
            // A network without addresses has no gateway, so it is always internal.
            internal: request.internal || !request.kind.has_addresses(),
            ipv6: request.ipv6,
            options: request.options.clone(),
            labels: request.labels.clone(),
            builtin: request.builtin,
            created_at_ms,
            kind: request.kind,
        }
    }

    pub fn pool(&self, ipv6: bool) -> Option<&Pool> {
        self.pools.iter().find(|pool| pool.is_ipv6() == ipv6)
    }

    pub fn ipv4_gateway(&self) -> Option<Ipv4Addr> {
        self.pools.iter().find_map(|pool| if let IpAddr::V4(ip) = pool.gateway { Some(ip) } else { None })
    }

    pub fn ipv6_gateway(&self) -> Option<Ipv6Addr> {
        self.pools.iter().find_map(|pool| if let IpAddr::V6(ip) = pool.gateway { Some(ip) } else { None })
    }

    /// Returns the requested MTU in bytes, or `None` if the daemon's default applies.
    pub fn mtu(&self) -> Option<u32> {
        self.options.get(MTU_OPTION).and_then(|value| value.parse().ok())
    }

    pub fn port_security(&self) -> PortSecurity {
        self.options.get(PORT_SECURITY_OPTION).and_then(|value| value.parse().ok()).unwrap_or_default()
    }

    /// Returns whether containers may act as DHCP servers or IPv6 routers. In a network without addresses, both are always
    /// allowed.
    pub fn servers(&self) -> Servers {
        if !self.kind.has_addresses() {
            return Servers { dhcp: true, router: true };
        }
        self.options.get(SERVERS_OPTION).and_then(|value| value.parse().ok()).unwrap_or_default()
    }

    /// Whether the kernel fast path is disabled, so that workers handle all frames. This includes isolated networks, where
    /// workers must drop frames that the fast path would forward.
    pub fn is_slow(&self) -> bool {
        let is_asked = self.options.get(FASTPATH_OPTION).is_some_and(|value| value == "off");
        is_asked || self.has_checksums() || self.is_isolated() || self.kind == NetworkKind::Unaddressed
    }

    /// Whether containers are isolated from each other and can reach only the gateway.
    pub fn is_isolated(&self) -> bool {
        let is_open = self.options.get(ICC_OPTION).and_then(|value| docker_boolean(value));
        is_open == Some(false) || self.options.get(ISOLATE_OPTION).is_some_and(|value| value == "on")
    }

    pub fn has_own_interfaces(&self) -> bool {
        matches!(self.driver, Driver::Bridge | Driver::Overlay) && self.external_driver().is_none()
    }

    /// Returns the default rate limit for each container, per direction. An attachment can override it.
    pub fn rate(&self) -> Option<Rate> {
        self.options.get(RATE_OPTION).and_then(|value| value.parse().ok())
    }

    /// Whether frames delivered to containers must have complete checksums. Only workers can complete them.
    pub fn has_checksums(&self) -> bool {
        self.options.get(CHECKSUMS_OPTION).is_some_and(|value| value == "on")
    }

    /// Whether checksum and segmentation offload are enabled on the containers' interfaces.
    pub fn has_checksum_offload(&self) -> bool {
        self.labels.get(CHECKSUM_OFFLOAD_LABEL).is_none_or(|value| value != "off")
    }

    /// Whether external connections may be offloaded to the kernel. `None` means that the daemon's default applies.
    pub fn is_translated(&self) -> Option<bool> {
        let asked = self.options.get(GATEWAY_OPTION).map(|value| value == "auto");
        // Kernel NAT would have to segment BIG TCP frames, so it is disabled.
        if self.has_big_tcp() { Some(false) } else { asked }
    }

    /// Whether BIG TCP is enabled, which lets containers send TCP frames larger than 64 KiB.
    pub fn has_big_tcp(&self) -> bool {
        self.options.get(BIG_TCP_OPTION).is_some_and(|value| value == "on")
    }

    /// Returns the static tunnel endpoints outside the cluster, sorted and without duplicates.
    pub fn static_vteps(&self) -> Vec<IpAddr> {
        self.options.get(VXLAN_REMOTE_OPTION).and_then(|value| remotes(value)).unwrap_or_default()
    }

    /// Whether VLAN-tagged frames are exchanged with the static tunnel endpoints outside the cluster.
    pub fn inner_vlan(&self) -> bool {
        self.options.get(VXLAN_INNER_VLAN_OPTION).is_some_and(|value| value == "true")
    }

    /// Checks that the requested addresses are valid for this network. It does not check whether they are in use.
    pub(super) fn check_wanted(&self, wanted: &Attachment) -> Result<(), Rejected> {
        let asked = [wanted.ipv4.map(IpAddr::V4), wanted.ipv6.map(IpAddr::V6)];
        for address in asked.into_iter().flatten() {
            let ipv6 = address.is_ipv6();
            let no_subnet = || Rejected::NoSubnetFor { network: self.name.clone(), ipv6 };
            let pool = self.pool(ipv6).ok_or_else(no_subnet)?;
            pool.check_host("address", address)?;
            if let Some(what) = pool.reserved_as(address) {
                return Err(Rejected::AddressReserved { address, network: self.name.clone(), what });
            }
        }
        match wanted.mac {
            Some(mac) if !mac.is_unicast() => Err(Rejected::MacNotUnicast(mac)),
            _ => Ok(()),
        }
    }

    pub(super) fn fits(&self, mut addresses: impl Iterator<Item = IpAddr>) -> bool {
        let mut ipv4 = false;
        let in_pool = |ip: IpAddr| {
            ipv4 |= ip.is_ipv4();
            let pool = self.pool(ip.is_ipv6());
            pool.is_some_and(|pool| pool.subnet.contains(&ip) && pool.reserved_as(ip).is_none())
        };
        addresses.all(in_pool) && ipv4 == self.kind.has_addresses()
    }

    /// Whether the network's subnets are valid for its driver and kind.
    pub(super) fn is_sound(&self) -> bool {
        let has_interfaces = matches!(self.driver, Driver::Bridge | Driver::Overlay);
        if !self.kind.has_addresses() {
            return has_interfaces && self.pools.is_empty() && !self.ipv6;
        }
        let ipv4_first = self.pools.first().is_some_and(|pool| !pool.is_ipv6());
        let shaped = ipv4_first && self.pools.iter().skip(1).all(Pool::is_ipv6) && self.pools.len() <= 2;
        self.pools.iter().all(Pool::is_sound) && (shaped || !has_interfaces)
    }
}

/// Returns the MAC address of the network's gateway.
pub fn gateway_mac(network: &Network) -> Option<MacAddr> {
    network.ipv4_gateway().map(MacAddr::from_ipv4).or_else(|| network.ipv6_gateway().map(MacAddr::from_ipv6))
}

/// Maximum number of containers that an error message lists by name. The rest are only counted.
const NAMED_MAX: usize = 10;

pub(super) fn in_use(network: &Network, mut holders: Vec<Holder>) -> Rejected {
    holders.sort();
    let more = holders.len().saturating_sub(NAMED_MAX);
    holders.truncate(NAMED_MAX);
    Rejected::NetworkInUse { network: network.name.clone(), holders, more }
}

impl State {
    pub(super) fn create_network(
        &mut self,
        request: &CreateNetwork,
        at_ms: u64,
    ) -> Result<Applied, Rejected> {
        match self.network(&request.id) {
            Some(old) if old.builtin && request.builtin && old.driver == Driver::Bridge => {
                self.move_bridge(request)
            }
            _ => self.make_network(request, at_ms, |_| true),
        }
    }

    /// Moves the default network to another subnet. The network keeps its ID, so stopped containers stay attached to it.
    fn move_bridge(&mut self, request: &CreateNetwork) -> Result<Applied, Rejected> {
        let id = request.id;
        let old = self.network(&id).ok_or(Rejected::UnknownNetwork(id))?;
        let others = subnets(self.networks().filter(|other| other.id != id));
        let moved = Network { pools: ipam::pools(request, &others, &[])?, ..old.clone() };
        let is_in_the_way = |container: &&Container| {
            let attachment = container.attachment(&id);
            attachment.is_some_and(|wanted| container.is_live() || moved.check_wanted(wanted).is_err())
        };
        let holders = self.containers().filter(is_in_the_way);
        let holders: Vec<Holder> =
            holders.map(|c| Holder { container: c.name.clone(), node: None }).collect();
        if !holders.is_empty() {
            return Err(in_use(old, holders));
        }
        self.forget_addresses(|(network, _)| *network == id);
        self.networks.insert(id, Arc::new(moved));
        self.ledgers.insert(id, Arc::default());
        Ok(Applied::NetworkCreated { network: id })
    }

    /// Creates a network. Its subnets must not overlap with those of any existing network for which `matters` returns true.
    pub(super) fn make_network(
        &mut self,
        request: &CreateNetwork,
        at_ms: u64,
        matters: impl Fn(&Network) -> bool,
    ) -> Result<Applied, Rejected> {
        if self.networks().any(|n| n.name == request.name) {
            return Err(Rejected::NetworkNameTaken(request.name.clone()));
        }
        if self.networks.contains_key(&request.id) || self.ledgers.contains_key(&request.id) {
            return Err(Rejected::IdTaken(request.id.to_string()));
        }
        if self.networks.len() >= NETWORKS_MAX {
            return Err(Rejected::TooManyNetworks);
        }
        let pools = match request.driver {
            Driver::Bridge => {
                check_options(request)?;
                ipam::pools(request, &subnets(self.networks().filter(|other| matters(other))), &[])?
            }
            Driver::None | Driver::Host => {
                self.check_single(request)?;
                Vec::new()
            }
            Driver::Overlay => return Err(Rejected::DriverElsewhere(request.driver)),
        };
        let vni = self.next_vni();
        let network = Network::new(request, vni, pools, at_ms);
        network.check_routes()?;
        self.next_vni = vni.get() + 1;
        self.networks.insert(network.id, Arc::new(network));
        self.ledgers.insert(request.id, Arc::default());
        Ok(Applied::NetworkCreated { network: request.id })
    }

    pub(super) fn remove_network(&mut self, id: &NetworkId) -> Result<Applied, Rejected> {
        let network = self.network(id).ok_or(Rejected::UnknownNetwork(*id))?;
        if network.builtin {
            return Err(Rejected::Builtin(network.name.clone()));
        }
        if self.belongs_to_docker(id) {
            return Err(Rejected::NetworkOfDocker(network.name.clone()));
        }
        self.take_network(id)
    }

    pub(super) fn take_network(&mut self, id: &NetworkId) -> Result<Applied, Rejected> {
        let network = self.network(id).ok_or(Rejected::UnknownNetwork(*id))?;
        let holders: Vec<Holder> = self.endpoints_in(id).map(|endpoint| self.holder(endpoint)).collect();
        if !holders.is_empty() {
            return Err(in_use(network, holders));
        }
        self.remember_network(id);
        self.networks.remove(id);
        self.ledgers.remove(id);
        Ok(Applied::NetworkRemoved { network: *id })
    }

    /// Validates a request for a `null` or `host` network. Only one of each may exist, and it has no settings. Configuration-only
    /// networks also use the `null` driver, but any number of them may exist.
    fn check_single(&self, request: &CreateNetwork) -> Result<(), Rejected> {
        let is_config = request.options.contains_key(CONFIG_ONLY_OPTION);
        let is_single = |n: &&Network| n.driver == request.driver && !n.is_config_only();
        if let Some(existing) = self.networks().find(is_single).filter(|_| !is_config) {
            return Err(Rejected::OneInstance { driver: request.driver, existing: existing.name.clone() });
        }
        let plain = request.pools.is_empty()
            && (request.options.is_empty() || is_config)
            && !request.internal
            && !request.ipv6
            && request.kind.has_addresses();
        if plain { Ok(()) } else { Err(Rejected::DriverTakesNothing(request.driver)) }
    }

    /// Returns the next free VNI for a local network. The search wraps around, so that a released VNI is not reused immediately.
    fn next_vni(&self) -> Vni {
        let start = self.next_vni.clamp(1, Vni::FIRST_OVERLAY);
        let taken: BTreeSet<Vni> = self.networks().map(|n| n.vni).collect();
        let mut candidates = (start..Vni::FIRST_OVERLAY).chain(1..start).filter_map(Vni::new);
        candidates.find(|vni| !taken.contains(vni)).expect("fewer networks than local VNIs")
    }
}

const _: () = assert!(NETWORKS_MAX < Vni::FIRST_OVERLAY as usize, "each network has a VNI of its own");

/// Returns every subnet of these networks, each with its network's name.
pub(super) fn subnets<'a>(networks: impl Iterator<Item = &'a Network>) -> Vec<(IpNet, Name)> {
    networks.flat_map(|n| n.pools.iter().map(|pool| (pool.subnet, n.name.clone()))).collect()
}

/// Checks that the driver supports the requested options and that each value is valid on its own.
pub(super) fn check_options(request: &CreateNetwork) -> Result<(), Rejected> {
    if request.options.contains_key(EXTERNAL_DRIVER_OPTION) {
        // The third-party driver validates its own options.
        return Ok(());
    }
    for (key, value) in &request.options {
        match (key.as_str(), request.driver) {
            (ATTACHABLE_OPTION | CONFIG_FROM_OPTION | EXTERNAL_IPAM_OPTION, Driver::Bridge) => {}
            (MTU_OPTION, _) => check_mtu(value, request.ipv6)?,
            (PORT_SECURITY_OPTION, _) if value.parse::<PortSecurity>().is_err() => {
                return Err(Rejected::InvalidPortSecurity(value.clone()));
            }
            (SERVERS_OPTION, _) if value.parse::<Servers>().is_err() => {
                return Err(Rejected::InvalidServers(value.clone()));
            }
            (FASTPATH_OPTION, _) if !["on", "off"].contains(&value.as_str()) => {
                return Err(Rejected::InvalidFastPath(value.clone()));
            }
            (BIG_TCP_OPTION, Driver::Bridge) if !["on", "off"].contains(&value.as_str()) => {
                return Err(Rejected::InvalidBigTcp(value.clone()));
            }
            (GATEWAY_OPTION, _) if !["auto", "sockets"].contains(&value.as_str()) => {
                return Err(Rejected::InvalidGatewayMode(value.clone()));
            }
            (CHECKSUMS_OPTION, _) if !["on", "off"].contains(&value.as_str()) => {
                return Err(Rejected::InvalidChecksums(value.clone()));
            }
            (RATE_OPTION, _) if value.parse::<Rate>().is_err() => {
                return Err(Rejected::InvalidRate(value.clone()));
            }
            (ISOLATE_OPTION, _) if !["on", "off"].contains(&value.as_str()) => {
                return Err(Rejected::InvalidIsolate(value.clone()));
            }
            (ICC_OPTION, _) if docker_boolean(value).is_none() => {
                return Err(Rejected::InvalidIcc(value.clone()));
            }
            (PORT_SECURITY_OPTION | SERVERS_OPTION | FASTPATH_OPTION | CHECKSUMS_OPTION, _)
            | (RATE_OPTION | ISOLATE_OPTION | ICC_OPTION | GATEWAY_OPTION, _)
            | (BIG_TCP_OPTION, Driver::Bridge) => {}
            (ROUTE_OPTION, _) => routes::check(value)?,
            (option, _) if egress::is_option(option) => egress::check(option, value)?,
            (VXLAN_ID_OPTION, Driver::Overlay) if overlay_vni(value).is_none() => {
                return Err(Rejected::InvalidVni(value.clone()));
            }
            (VXLAN_REMOTE_OPTION, Driver::Overlay) if remotes(value).is_none() => {
                return Err(Rejected::InvalidRemotes(value.clone()));
            }
            (VXLAN_INNER_VLAN_OPTION, Driver::Overlay) if value.parse::<bool>().is_err() => {
                return Err(Rejected::InvalidInnerVlan(value.clone()));
            }
            (VXLAN_ID_OPTION | VXLAN_REMOTE_OPTION | VXLAN_INNER_VLAN_OPTION, Driver::Overlay) => {}
            _ => return Err(Rejected::UnknownOption { option: key.clone(), driver: request.driver }),
        }
    }
    match request.options.keys().find(|option| !has_effect(option, request.kind)) {
        Some(option) => Err(Rejected::NeedsAddresses(option.clone())),
        None => Ok(()),
    }
}

/// Whether an option has any effect in this kind of network. Gateway options have no effect in a network without a gateway.
fn has_effect(option: &str, kind: NetworkKind) -> bool {
    kind == NetworkKind::Addressed
        || [ATTACHABLE_OPTION, CONFIG_FROM_OPTION].contains(&option)
        || OPTIONS.iter().any(|known| known.name == option && known.also_in.contains(&kind))
}

fn check_mtu(value: &str, ipv6: bool) -> Result<(), Rejected> {
    let least = if ipv6 { IPV6_MTU_MIN } else { MTU_MIN };
    let mtu: Option<u16> = if is_digits(value) { value.parse().ok() } else { None };
    match mtu {
        Some(mtu) if u32::from(mtu) >= least => Ok(()),
        _ => Err(Rejected::InvalidMtu(value.into())),
    }
}

/// Parses the value of the `vxlan.id` option.
pub(super) fn overlay_vni(value: &str) -> Option<Vni> {
    let vni = if is_digits(value) { value.parse().ok().and_then(Vni::new) } else { None };
    vni.filter(|vni| vni.get() >= Vni::FIRST_OVERLAY)
}

/// Parses the value of the `vxlan.remote` option into at most [`REMOTES_MAX`] addresses, sorted and without duplicates.
fn remotes(value: &str) -> Option<Vec<IpAddr>> {
    let found: Option<BTreeSet<IpAddr>> =
        value.split(',').map(|ip| ip.trim().parse().ok().filter(is_vtep)).collect();
    found.filter(|found| found.len() <= REMOTES_MAX).map(|found| found.into_iter().collect())
}

/// Whether an address can be a tunnel endpoint: a unicast IPv4 or IPv6 address that is neither IPv4-mapped nor IPv6 link-local.
pub(super) fn is_vtep(ip: &IpAddr) -> bool {
    let single = !ip.is_unspecified() && !ip.is_multicast() && ip.to_canonical() == *ip;
    single
        && match ip {
            IpAddr::V4(ip) => !ip.is_broadcast(),
            IpAddr::V6(ip) => !ip.is_unicast_link_local(),
        }
}

/// Parses a boolean as Docker does (Go's `strconv.ParseBool`).
fn docker_boolean(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

fn is_digits(value: &str) -> bool {
    !value.is_empty() && value.bytes().all(|b| b.is_ascii_digit())
}
