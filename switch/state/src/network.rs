//! Networks, and the creation and removal of local networks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;
use vswitch_proto::api::{NetworkCreate, Route};
use vswitch_proto::command::options::{CHECKSUM_OFFLOAD_LABEL, CONFIG_ONLY_OPTION, is_reserved};
use vswitch_proto::command::{Attachment, CreateNetwork, Driver, NetworkKind};
use vswitch_proto::id::{EndpointId, MacAddr, Name, NetworkId, Vni};
use vswitch_proto::security::{PortSecurity, Servers};
use vswitch_proto::wire::encapsulation::Encapsulation;

use super::ipam::{self, Pool};
use super::ledger::WIRE_ENDS;
use super::options::{self, Options};
use super::rejected::{Holder, driver_name};
use super::{Applied, NETWORKS_MAX, Rejected, State};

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
    pub options: Options,
    pub labels: BTreeMap<String, String>,
    pub builtin: bool,
    pub created_at_ms: u64,
    pub kind: NetworkKind,
}

vswitch_proto::record!(unleveled Network { id, name, driver, vni, pools, internal, ipv6, options, labels, builtin, created_at_ms } 11 { kind });

/// How a network's containers reach external hosts. It is derived from the network's settings and is not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Uplink {
    /// Through vswitch's NAT gateway, which also forwards published ports.
    Gateway,
    /// Through a parent interface. The gateway address, if the network has one, belongs to the LAN's router.
    Lan,
    /// Through the interfaces of a third-party driver, whose traffic vswitch does not see.
    Driver,
    /// vswitch connects the network to nothing: it is internal, has no addresses, or is the `none` or `host` network. An internal
    /// network still has a gateway address that answers DNS queries.
    None,
}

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
            options: request.options.clone().into(),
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

    /// Returns whether containers may act as DHCP servers or IPv6 routers. In a network without addresses, both are always
    /// allowed.
    pub fn servers(&self) -> Servers {
        if !self.kind.has_addresses() {
            return Servers { dhcp: true, router: true };
        }
        self.options.servers
    }

    /// Whether the kernel fast path is disabled, so that workers handle all frames. This includes isolated networks, where
    /// workers must drop frames that the fast path would forward.
    pub fn is_slow(&self) -> bool {
        !self.options.fast_path
            || self.options.checksums
            || self.is_isolated()
            || self.kind == NetworkKind::Unaddressed
            || self.is_learning_lan()
    }

    /// Returns how the network's containers reach external hosts.
    pub fn uplink(&self) -> Uplink {
        match self.driver {
            _ if self.external_driver().is_some() => Uplink::Driver,
            _ if self.has_parent() => Uplink::Lan,
            Driver::Bridge | Driver::Overlay if !self.internal => Uplink::Gateway,
            Driver::Bridge | Driver::Overlay | Driver::None | Driver::Host => Uplink::None,
        }
    }

    /// Whether the network has a parent interface. This is for code that manages the interface or its LAN; to decide about routes,
    /// DNS or published ports, match on [`uplink`](Network::uplink).
    pub fn has_parent(&self) -> bool {
        self.options.parent.is_some()
    }

    /// Whether the network has a parent interface, and its containers may use MAC addresses that are not registered.
    pub fn is_learning_lan(&self) -> bool {
        let is_open =
            self.kind == NetworkKind::Unaddressed || self.options.port_security == PortSecurity::Off;
        self.has_parent() && is_open
    }

    /// Returns the ID under which the parent interface counts as an end of a wire.
    pub fn parent_end(&self) -> EndpointId {
        EndpointId(self.id.0)
    }

    /// Returns the number of containers that a wire can connect. A parent interface is one of its two ends.
    pub fn wire_capacity(&self) -> usize {
        WIRE_ENDS - usize::from(self.has_parent())
    }

    /// Returns the name of the driver as users see it.
    pub fn driver_name(&self) -> &str {
        match self.driver {
            _ if self.kind != NetworkKind::Wire && self.has_parent() && self.encapsulation().is_none() => {
                "macvlan"
            }
            driver => self.external_driver().unwrap_or(driver_name(driver)),
        }
    }

    /// Whether containers are isolated from each other and can reach only the gateway.
    pub fn is_isolated(&self) -> bool {
        self.options.isolate || !self.options.icc
    }

    /// Returns the format of the network's frames between hosts, or `None` if the network has no tunnels.
    pub fn encapsulation(&self) -> Option<Encapsulation> {
        // If every node has a parent interface, the LAN carries the frames, and tunnels would form a loop with it.
        let uses_lan = self.has_parent() && self.options.parent_node.is_none();
        if self.driver == Driver::Overlay && !uses_lan { Some(self.options.encapsulation()) } else { None }
    }

    pub fn has_own_interfaces(&self) -> bool {
        matches!(self.driver, Driver::Bridge | Driver::Overlay) && self.external_driver().is_none()
    }

    /// Whether checksum and segmentation offload are enabled on the containers' interfaces.
    pub fn has_checksum_offload(&self) -> bool {
        self.labels.get(CHECKSUM_OFFLOAD_LABEL).is_none_or(|value| value != "off")
    }

    /// Whether external connections may be offloaded to the kernel. `None` means that the daemon's default applies.
    pub fn is_translated(&self) -> Option<bool> {
        match self.uplink() {
            Uplink::Lan => Some(false),
            // Kernel NAT would have to segment BIG TCP frames.
            _ if self.options.big_tcp => Some(false),
            Uplink::Gateway | Uplink::Driver | Uplink::None => self.options.gateway_offload,
        }
    }

    /// Returns the static routes that the network's containers get in addition to the default route.
    pub fn routes(&self) -> Vec<Route> {
        let route = |&(destination, gateway)| Route { destination, gateway, metric: None };
        self.options.routes.iter().map(route).collect()
    }

    pub fn is_config_only(&self) -> bool {
        self.options.config_only.is_some()
    }

    /// Returns the stored template if this is a configuration-only network.
    pub fn configuration(&self) -> Option<NetworkCreate> {
        serde_json::from_str(self.options.config_only.as_ref()?).ok()
    }

    /// Returns the name of the third-party driver that creates the network's interfaces, if any.
    pub fn external_driver(&self) -> Option<&str> {
        self.options.external_driver.as_deref()
    }

    /// Returns the options that the user gave, without the reserved ones.
    pub fn driver_options(&self) -> BTreeMap<String, String> {
        self.options.text().clone().into_iter().filter(|(name, _)| !is_reserved(name)).collect()
    }

    /// Checks that the requested addresses are valid for this network. It does not check whether they are in use.
    pub(super) fn check_wanted(&self, wanted: &Attachment) -> Result<(), Rejected> {
        let asked = [wanted.ipv4.map(IpAddr::V4), wanted.ipv6.map(IpAddr::V6)];
        for address in asked.into_iter().flatten() {
            let ipv6 = address.is_ipv6();
            let Some(pool) = self.pool(ipv6) else {
                return Err(Rejected::NoSubnetFor { network: self.name.clone(), ipv6 });
            };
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

    pub(super) fn fits(&self, addresses: impl Iterator<Item = IpAddr>) -> bool {
        let mut has_ipv4 = false;
        for ip in addresses {
            let Some(pool) = self.pool(ip.is_ipv6()) else { return false };
            if !pool.subnet.contains(&ip) || pool.reserved_as(ip).is_some() {
                return false;
            }
            has_ipv4 |= ip.is_ipv4();
        }
        has_ipv4 == self.kind.has_addresses()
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

/// Returns the MAC address of the network's gateway, or `None` if the switch has no gateway in the network.
pub fn gateway_mac(network: &Network) -> Option<MacAddr> {
    match network.uplink() {
        Uplink::Lan => None,
        Uplink::Gateway | Uplink::Driver | Uplink::None => network
            .ipv4_gateway()
            .map(MacAddr::from_ipv4)
            .or_else(|| network.ipv6_gateway().map(MacAddr::from_ipv6)),
    }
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
            _ => self.add_local_network(request, at_ms, |_| true),
        }
    }

    /// Moves the default network to another subnet. The network keeps its ID, so stopped containers stay attached to it.
    fn move_bridge(&mut self, request: &CreateNetwork) -> Result<Applied, Rejected> {
        let id = request.id;
        let old = self.network(&id).ok_or(Rejected::UnknownNetwork(id))?;
        let others = subnets(self.networks().filter(|other| other.id != id));
        let moved = Network { pools: ipam::pools(request, &others, &[])?, ..old.clone() };

        let mut holders = Vec::new();
        for container in self.containers() {
            let Some(wanted) = container.attachment(&id) else { continue };
            if container.is_live() || moved.check_wanted(wanted).is_err() {
                holders.push(Holder { container: container.name.clone(), node: None });
            }
        }
        if !holders.is_empty() {
            return Err(in_use(old, holders));
        }

        self.forget_addresses(|(network, _)| *network == id);
        self.networks.insert(id, Arc::new(moved));
        self.ledgers.insert(id, Arc::default());
        Ok(Applied::NetworkCreated { network: id })
    }

    /// Creates a network. Its subnets must not overlap with those of any existing network for which `matters` returns true.
    pub(super) fn add_local_network(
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
                options::check(&request.options, request.driver, request.kind, request.ipv6, self.level)?;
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

        self.delete_network(id)
    }

    pub(super) fn delete_network(&mut self, id: &NetworkId) -> Result<Applied, Rejected> {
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
        if !is_config
            && let Some(existing) =
                self.networks().find(|n| n.driver == request.driver && !n.is_config_only())
        {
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
