//! Local address pools, from which the IPAM plugin allocates subnets and addresses to Docker Engine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use vswitch_proto::address::overlap;
use vswitch_proto::command::AddressHolder;
use vswitch_proto::id::{Name, NetworkId};

use super::super::ipam::{self, Pool};
use super::super::{Applied, Network, Rejected, State};
use super::{POOLS_MAX, Stops};

const ADDRESSES_MAX: usize = super::ENDPOINTS_MAX;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressPool {
    pub subnet: IpNet,
    pub ip_range: Option<IpNet>,
    /// Reference count: how often Docker has requested the pool without releasing it. A pool with a count of 0 is kept only until
    /// its network is removed.
    pub uses: u32,
    pub addresses: BTreeMap<IpAddr, AddressHolder>,
    cursor: Option<IpAddr>,
}

vswitch_proto::record!(unleveled AddressPool { subnet, ip_range, uses, addresses, cursor });

impl AddressPool {
    /// Returns the address that this pool has already allocated to `holder` (the gateway or an interface), so that a repeated
    /// request gets the same address. Auxiliary addresses are never returned, because the pool does not record who requested
    /// them.
    fn held_by(&self, holder: AddressHolder) -> Option<IpAddr> {
        if holder == AddressHolder::Nobody {
            return None;
        }
        self.addresses.iter().find(|(_, held)| **held == holder).map(|(address, _)| *address)
    }

    /// Checks that this pool has not yet allocated an address to the interface `holder`. Each interface gets only one address, so
    /// that a repeated request has an unambiguous result.
    fn check_has_none(&self, holder: AddressHolder) -> Result<(), Rejected> {
        match (holder, self.held_by(holder)) {
            (AddressHolder::Interface(mac), Some(address)) => {
                Err(Rejected::PoolMacInUse { mac, address, subnet: self.subnet })
            }
            _ => Ok(()),
        }
    }

    /// Handles a repeated address request by returning the address that was already allocated. Fails if an endpoint is using that
    /// address, because the request then comes from a second endpoint with the same MAC address.
    fn repeat_allocation(
        &self,
        address: IpAddr,
        holder: AddressHolder,
        is_taken: impl Fn(IpAddr) -> bool,
    ) -> Result<IpAddr, Rejected> {
        match holder {
            AddressHolder::Interface(mac) if is_taken(address) => {
                Err(Rejected::PoolMacInUse { mac, address, subnet: self.subnet })
            }
            _ => Ok(address),
        }
    }

    /// Converts this Docker address pool to a `Pool` with the same subnet and IP range, for use in address allocation. The result
    /// reserves no gateway address.
    fn rules(&self) -> Pool {
        Pool {
            subnet: self.subnet,
            gateway: self.subnet.network(),
            ip_range: self.ip_range,
            aux_addresses: BTreeMap::new(),
        }
    }

    /// Chooses an IP address from this pool for `holder`, or validates `address` if one was requested. Automatic selection skips
    /// the addresses for which `is_taken` returns true.
    fn choose(
        &self,
        address: Option<IpAddr>,
        holder: AddressHolder,
        is_taken: impl Fn(IpAddr) -> bool,
    ) -> Result<IpAddr, Rejected> {
        let rules = self.rules();
        if let Some(address) = address {
            rules.check_host("address", address)?;
            return match self.addresses.get(&address) {
                Some(held) if *held != holder => {
                    Err(Rejected::PoolAddressInUse { address, subnet: self.subnet })
                }
                Some(_) => self.repeat_allocation(address, holder, is_taken),
                None => self.check_has_none(holder).map(|()| address),
            };
        }

        if let Some(held) = self.held_by(holder) {
            return self.repeat_allocation(held, holder, is_taken);
        }

        let (rules, cursor) = match holder {
            // The gateway gets the first free address of the whole subnet, ignoring the IP range.
            AddressHolder::Gateway => (Pool { ip_range: None, ..rules }, None),
            _ => (rules, self.cursor),
        };
        let free = rules.next_free(cursor, |ip| self.addresses.contains_key(&ip) || is_taken(ip));
        free.ok_or(Rejected::AddressesExhausted(rules.range()))
    }

    /// Whether the pool's subnet and addresses are valid. An interface may hold several addresses, because early versions allowed
    /// that.
    pub(super) fn is_sound(&self) -> bool {
        let within = |ip: &IpAddr| self.subnet.contains(ip);
        self.rules().is_sound()
            && self.addresses.keys().all(within)
            && self.cursor.as_ref().is_none_or(within)
    }
}

impl State {
    /// Allocates a pool for `subnet`, or for a free subnet if none is given. `seed` is used to choose an IPv6 subnet.
    pub(super) fn request_pool(
        &mut self,
        subnet: Option<IpNet>,
        ip_range: Option<IpNet>,
        ipv6: bool,
        seed: &[u8; 32],
        occupied: &[IpNet],
    ) -> Result<Applied, Rejected> {
        let subnet = match subnet {
            Some(subnet) => {
                self.check_requested_pool(subnet, ip_range)?;
                subnet
            }
            None => self.free_pool_subnet(ipv6, seed, occupied).ok_or(Rejected::NoFreePool { ipv6 })?,
        };

        if let Some(range) = ip_range {
            ipam::check_range(range, subnet)?;
        }
        if !self.docker.pools.contains_key(&subnet) && self.docker.pools.len() >= POOLS_MAX {
            return Err(Rejected::TooManyPools);
        }

        let new = AddressPool { subnet, ip_range, uses: 0, addresses: BTreeMap::new(), cursor: None };
        let pool = self.docker_mut().pools.entry(subnet).or_insert_with(|| Arc::new(new));
        let pool = Arc::make_mut(pool);
        pool.uses = pool.uses.saturating_add(1);
        Ok(Applied::PoolGiven { subnet })
    }

    /// Checks that a requested subnet is valid, and either is new or repeats an existing pool with the same range.
    fn check_requested_pool(&self, subnet: IpNet, ip_range: Option<IpNet>) -> Result<(), Rejected> {
        ipam::check_subnet(subnet)?;

        let other = self.docker.pools.keys().find(|other| **other != subnet && overlap(**other, subnet));
        if let Some(other) = other {
            return Err(Rejected::PoolOverlap { subnet, other: *other });
        }

        match self.address_pool(&subnet) {
            Some(pool) if pool.ip_range != ip_range => {
                Err(Rejected::PoolRange { subnet, range: pool.ip_range.unwrap_or(subnet) })
            }
            Some(_) => Ok(()),
            None => self.check_no_network_has(subnet),
        }
    }

    /// Returns the first default subnet that overlaps with no network, no pool and no `occupied` prefix.
    fn free_pool_subnet(&self, ipv6: bool, seed: &[u8; 32], occupied: &[IpNet]) -> Option<IpNet> {
        let networks = self.networks().flat_map(|n| n.pools.iter().map(|pool| pool.subnet));
        let pools = self.docker.pools.keys().copied();
        let taken: Vec<IpNet> = networks.chain(pools).chain(occupied.iter().copied()).collect();

        let is_free = |subnet: &IpNet| !taken.iter().any(|other| overlap(*other, *subnet));
        if ipv6 {
            ipam::unique_local(&NetworkId(*seed)).find(is_free)
        } else {
            ipam::default_ipv4().find(is_free)
        }
    }

    /// Releases one use of a pool. Releasing a pool that does not exist is not an error.
    ///
    /// Docker releases a network's pools before it deletes the network, and may do so more than once. A pool that a network still
    /// uses is therefore kept until the network is removed.
    pub(super) fn release_pool(&mut self, subnet: &IpNet) -> Result<Applied, Rejected> {
        let is_needed = self.network_of_pool(subnet).is_some();
        let pools = &mut self.docker_mut().pools;
        if let Some(pool) = pools.get_mut(subnet) {
            let left = pool.uses.saturating_sub(1);
            if left > 0 || is_needed {
                Arc::make_mut(pool).uses = left;
            } else {
                pools.remove(subnet);
            }
        }
        Ok(Applied::DockerChanged)
    }

    /// Removes the pools of a removed network, unless they are still in use.
    pub(super) fn drop_released_pools(&mut self, subnets: &[IpNet]) {
        for subnet in subnets {
            let is_released = self.address_pool(subnet).is_some_and(|pool| pool.uses == 0);
            if is_released && self.network_of_pool(subnet).is_none() {
                self.docker_mut().pools.remove(subnet);
            }
        }
    }

    /// Checks that no Docker network overlaps with this subnet. Otherwise, the new pool would be mistaken for that network's
    /// pool.
    fn check_no_network_has(&self, subnet: IpNet) -> Result<(), Rejected> {
        for network in self.networks().filter(|network| self.belongs_to_docker(&network.id)) {
            if let Some(other) = network.pools.iter().find(|pool| overlap(pool.subnet, subnet)) {
                let network = network.name.clone();
                return Err(Rejected::SubnetOverlap { subnet, other: other.subnet, network });
            }
        }
        Ok(())
    }

    /// Returns the local Docker network that has this subnet.
    pub fn network_of_pool(&self, subnet: &IpNet) -> Option<&Network> {
        self.networks().find(|network| {
            self.belongs_to_docker(&network.id) && network.pools.iter().any(|pool| pool.subnet == *subnet)
        })
    }

    /// Returns the address for a new interface that asks for none: the free one that its container's `name` had last, or else the
    /// one that [`Stops`] ranks first. The addresses that other names expect back go last, unless `name` is new.
    /// Returns `None` if the interface already has an address, or only [fixed](State::is_fixed) addresses are left.
    pub fn preferred_address(
        &self,
        subnet: &IpNet,
        holder: AddressHolder,
        name: Option<&Name>,
        stops: &Stops<IpAddr>,
    ) -> Option<IpAddr> {
        let pool = self.address_pool(subnet)?;
        if pool.held_by(holder).is_some() {
            return None;
        }

        let expected = name.map(|name| stops.expected_by_others(name, |ip| subnet.contains(ip)));
        let unexpected = self.best_free_address(pool, name, stops, &expected.unwrap_or_default());
        unexpected.or_else(|| self.best_free_address(pool, name, stops, &BTreeSet::new()))
    }

    fn best_free_address(
        &self,
        pool: &AddressPool,
        name: Option<&Name>,
        stops: &Stops<IpAddr>,
        skipped: &BTreeSet<&IpAddr>,
    ) -> Option<IpAddr> {
        let subnet = &pool.subnet;
        let network = &self.network_of_pool(subnet)?.id;
        let ledger = self.ledgers.get(network)?;
        let kept = self.retained_in(network);
        let is_taken = |ip| {
            pool.addresses.contains_key(&ip)
                || ledger.has(&ip)
                || self.is_fixed(network, ip)
                || kept.has(ip)
                || skipped.contains(&ip)
        };

        let rules = pool.rules();
        // A container may have asked for an address outside the pool's range.
        let is_available = |ip: &IpAddr| {
            subnet.contains(ip) && !is_taken(*ip) && rules.next_free(Some(*ip), is_taken) == Some(*ip)
        };
        if let Some(name) = name
            && let Some(own) = stops.used_by(name).copied().find(is_available)
        {
            return Some(own);
        }

        let released = stops.keys().copied().filter(is_available);
        let lowest = rules.next_free(None, is_taken);
        released.chain(lowest).min_by_key(|ip| stops.preference(ip, *ip))
    }

    pub(super) fn request_address(
        &mut self,
        subnet: &IpNet,
        address: Option<IpAddr>,
        holder: AddressHolder,
    ) -> Result<Applied, Rejected> {
        let pool = self.address_pool(subnet).ok_or(Rejected::UnknownPool(*subnet))?;
        if pool.addresses.len() >= ADDRESSES_MAX {
            return Err(Rejected::TooManyEndpoints);
        }

        // Lab containers get their addresses from the network's ledger, not from the pool, so skip those addresses.
        let ledger = self.network_of_pool(subnet).and_then(|network| self.ledgers.get(&network.id));
        let given = pool.choose(address, holder, |ip| ledger.is_some_and(|ledger| ledger.has(&ip)))?;

        let pool = self.docker_mut().pools.get_mut(subnet).expect("it was just found");
        let pool = Arc::make_mut(pool);
        pool.addresses.insert(given, holder);
        if address.is_none() && holder != AddressHolder::Gateway {
            pool.cursor = ipam::successor(given).filter(|next| subnet.contains(next));
        }
        Ok(Applied::AddressGiven { address: given })
    }

    /// Releases an address. Releasing an address that is not in use is not an error.
    ///
    /// The cursor moves to an interface's address. It matters only for requests without a [preferred](State::preferred_address)
    /// address, such as those in the logs of older versions.
    ///
    /// Gateway and auxiliary addresses are requested once for each use of the pool. They are kept until the last use is released
    /// and no network uses the pool.
    pub(super) fn release_address(&mut self, subnet: &IpNet, address: IpAddr) -> Result<Applied, Rejected> {
        let is_needed = self.network_of_pool(subnet).is_some();
        if let Some(pool) = self.docker_mut().pools.get_mut(subnet) {
            let pool = Arc::make_mut(pool);
            let is_interface = matches!(pool.addresses.get(&address), Some(AddressHolder::Interface(_)));
            if (pool.uses <= 1 && !is_needed) || is_interface {
                pool.addresses.remove(&address);
            }
            if is_interface {
                pool.cursor = Some(address);
            }
        }
        Ok(Applied::DockerChanged)
    }
}
