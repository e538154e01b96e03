//! Subnets and the order in which their addresses are allocated. `ledger.rs` tracks which addresses are in use and chooses each
//! endpoint's addresses.
//!
//! # Subnets
//! Subnets are IPv4 prefixes from /8 to /30 and IPv6 prefixes from /16 to /126. (A /31 has no address left for a gateway.)
//! Loopback, link-local, multicast and reserved ranges are rejected. Networks do not overlap, unless Docker chose their subnets
//! or they are part of a LAN. No subnet overlaps with a prefix that its command lists as `occupied`.
//!
//! A network that requests no IPv4 subnet gets the first free subnet from Docker's default pools: 172.17.0.0/16 to 172.31.0.0/16,
//! then 192.168.0.0/20 to 192.168.240.0/20. An overlay network gets a /24 from 10.0.0.0/8 instead. With `--ipv6` and no IPv6
//! subnet, a network gets a unique local /64 (RFC 4193): `fd` followed by the first seven bytes of the network's ID. The daemon
//! always includes a subnet in commands for bridge networks; if the user specifies none, [`default_pools`](super::default_pools)
//! chooses it.
//!
//! # Addresses
//! Addresses are allocated in ascending order and wrap around at the end (next fit). This keeps a released address from being
//! reused while other containers still have its old MAC address in their ARP caches. The network, broadcast, subnet-router
//! anycast, gateway and auxiliary addresses are never allocated. An IP range restricts automatic allocation, but not explicit
//! requests.
//!
//! In a network where Docker Engine allocates addresses itself, in ascending order, vswitch allocates in descending order from
//! the end of the range.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv6Net};
use vswitch_proto::address::{overlap, reserved, v4};
use vswitch_proto::command::options::LAN_OPTION;
use vswitch_proto::command::{CreateNetwork, Driver, OVERLAY_POOL, OVERLAY_PREFIX_LEN, PoolRequest};
use vswitch_proto::id::{Name, NetworkId};

use super::default_pools::{self, DefaultPool};
use super::rejected::NotAHost;
use super::{AUX_ADDRESSES_MAX, Rejected};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pool {
    pub subnet: IpNet,
    pub gateway: IpAddr,
    pub ip_range: Option<IpNet>,
    pub aux_addresses: BTreeMap<String, IpAddr>,
}

vswitch_proto::record!(unleveled Pool { subnet, gateway, ip_range, aux_addresses });

/// Maximum number of unique local prefixes to try.
const ULA_TRIES: u64 = 256;

/// Returns the address pools of a new bridge or overlay network, IPv4 first. A network without addresses has none. `taken` lists
/// the subnets of the other networks, and `routed` lists the prefixes that cluster nodes use themselves.
pub(super) fn pools(
    request: &CreateNetwork,
    taken: &[(IpNet, Name)],
    routed: &[IpNet],
) -> Result<Vec<Pool>, Rejected> {
    if !request.kind.has_addresses() {
        let is_plain = request.pools.is_empty() && !request.ipv6;
        return if is_plain { Ok(Vec::new()) } else { Err(Rejected::WithoutAddresses) };
    }

    // vswitch neither chooses nor routes the subnet of a LAN, so it may overlap with other networks.
    let taken = if request.options.contains_key(LAN_OPTION) { &[] } else { taken };
    let mut ipv4 = None;
    let mut ipv6 = None;
    for asked in &request.pools {
        let is_ipv6 = matches!(asked.subnet, IpNet::V6(_));
        if is_ipv6 && !request.ipv6 {
            return Err(Rejected::Ipv6NotEnabled(asked.subnet));
        }
        let slot = if is_ipv6 { &mut ipv6 } else { &mut ipv4 };
        if slot.is_some() {
            return Err(Rejected::TooManySubnets { ipv6: is_ipv6 });
        }

        check_subnet(asked.subnet)?;
        check_no_overlap(asked.subnet, taken, &request.occupied)?;
        *slot = Some(asked_pool(asked)?);
    }

    let unavailable = || taken.iter().map(|(other, _)| *other).chain(request.occupied.iter().copied());
    let is_free = |subnet: &IpNet| !unavailable().any(|other| overlap(other, *subnet));
    let ipv4 = match (ipv4, request.driver) {
        (Some(pool), _) => Some(pool),
        (None, Driver::Overlay) => {
            free_overlay(false, &request.id, &unavailable().collect::<Vec<_>>(), routed).map(plain_pool)
        }
        (None, _) => default_ipv4().find(is_free).map(plain_pool),
    };
    let ipv4 = ipv4.ok_or(Rejected::NoFreePool { ipv6: false })?;

    if ipv6.is_none() && request.ipv6 {
        let free = unique_local(&request.id).find(is_free).ok_or(Rejected::NoFreePool { ipv6: true })?;
        ipv6 = Some(plain_pool(free));
    }
    Ok([Some(ipv4), ipv6].into_iter().flatten().collect())
}

/// Checks that a requested subnet overlaps with no other network, and then that it overlaps with no `occupied` prefix.
fn check_no_overlap(subnet: IpNet, taken: &[(IpNet, Name)], occupied: &[IpNet]) -> Result<(), Rejected> {
    if let Some((other, network)) = taken.iter().find(|(other, _)| overlap(*other, subnet)) {
        return Err(Rejected::SubnetOverlap { subnet, other: *other, network: network.clone() });
    }
    if let Some(route) = occupied.iter().find(|route| overlap(**route, subnet)) {
        return Err(Rejected::SubnetRouted { subnet, route: *route });
    }
    Ok(())
}

pub(super) fn default_ipv4() -> impl Iterator<Item = IpNet> {
    let large = (17..=31).map(|second| v4([172, second, 0, 0], 16));
    large.chain((0..=15).map(|third| v4([192, 168, third * 16, 0], 20)))
}

/// Chooses a subnet for an overlay network that requests none. `routed` lists the prefixes that cluster nodes use themselves, as
/// in [`pools`].
pub(super) fn free_overlay(
    ipv6: bool,
    network: &NetworkId,
    unavailable: &[IpNet],
    routed: &[IpNet],
) -> Option<IpNet> {
    if ipv6 {
        return unique_local(network)
            .find(|subnet| !unavailable.iter().any(|other| overlap(*other, *subnet)));
    }
    let pool = DefaultPool { base: IpNet::V4(OVERLAY_POOL), prefix_len: OVERLAY_PREFIX_LEN };
    default_pools::choose(&[pool], false, unavailable, routed).map(|choice| choice.subnet)
}

pub(super) fn unique_local(network: &NetworkId) -> impl Iterator<Item = IpNet> + use<> {
    let [a, b, c, d, e, f, g, ..] = network.0;
    let first = u64::from_be_bytes([0, a, b, c, d, e, f, g]);
    (0..ULA_TRIES).map(move |i| {
        let prefix = 0xfd << 56 | (first.wrapping_add(i) & ((1 << 56) - 1));
        let address = Ipv6Addr::from(u128::from(prefix) << 64);
        IpNet::V6(Ipv6Net::new_assert(address, 64))
    })
}

fn plain_pool(subnet: IpNet) -> Pool {
    Pool { subnet, gateway: default_gateway(subnet), ip_range: None, aux_addresses: BTreeMap::new() }
}

/// Returns the default gateway address of a subnet, which is its first host address.
pub fn default_gateway(subnet: IpNet) -> IpAddr {
    address(subnet, number(subnet.network()) + 1)
}

pub(super) fn check_subnet(subnet: IpNet) -> Result<(), Rejected> {
    if subnet.trunc() != subnet {
        return Err(Rejected::SubnetHostBits { subnet, meant: subnet.trunc() });
    }

    let lengths = match subnet {
        IpNet::V4(_) => 8..=30,
        IpNet::V6(_) => 16..=126,
    };
    if !lengths.contains(&subnet.prefix_len()) {
        return Err(Rejected::SubnetLength(subnet));
    }

    match reserved(subnet) {
        Some((reserved, what)) => Err(Rejected::SubnetReserved { subnet, reserved, what }),
        None => Ok(()),
    }
}

pub(super) fn check_range(range: IpNet, subnet: IpNet) -> Result<(), Rejected> {
    if range.trunc() != range {
        return Err(Rejected::RangeHostBits { range, meant: range.trunc() });
    }
    if subnet.contains(&range) { Ok(()) } else { Err(Rejected::RangeOutside { range, subnet }) }
}

fn asked_pool(asked: &PoolRequest) -> Result<Pool, Rejected> {
    let mut pool = plain_pool(asked.subnet);
    if let Some(gateway) = asked.gateway {
        pool.check_host("gateway", gateway)?;
        pool.gateway = gateway;
    }

    if let Some(range) = asked.ip_range {
        check_range(range, asked.subnet)?;
        pool.ip_range = Some(range);
    }

    if asked.aux_addresses.len() > AUX_ADDRESSES_MAX {
        return Err(Rejected::TooManyAuxAddresses(asked.subnet));
    }
    for (name, aux) in &asked.aux_addresses {
        let role = format!("auxiliary address {name}");
        pool.check_host(&role, *aux)?;
        if let Some(other) = pool.reserved_as(*aux) {
            return Err(Rejected::ReservedTwice { role, address: *aux, other });
        }
        pool.aux_addresses.insert(name.clone(), *aux);
    }
    Ok(pool)
}

impl Pool {
    pub fn is_ipv6(&self) -> bool {
        matches!(self.subnet, IpNet::V6(_))
    }

    /// Checks that an interface can use `address`: it must be inside the subnet, and not be the network, broadcast or anycast
    /// address.
    pub(super) fn check_host(&self, role: &str, address: IpAddr) -> Result<(), Rejected> {
        if !self.subnet.contains(&address) {
            return Err(Rejected::OutsideSubnet { role: role.into(), address, subnet: self.subnet });
        }

        let what = match self.subnet {
            IpNet::V4(net) if address == net.network() => NotAHost::Network,
            IpNet::V4(net) if address == net.broadcast() => NotAHost::Broadcast,
            IpNet::V6(net) if address == net.network() => NotAHost::RouterAnycast,
            IpNet::V4(_) | IpNet::V6(_) => return Ok(()),
        };
        Err(Rejected::NotAHost { role: role.into(), address, what, subnet: self.subnet })
    }

    /// Whether the subnet is valid and contains its gateway, auxiliary addresses and IP range.
    pub(super) fn is_sound(&self) -> bool {
        let within = |ip: &IpAddr| self.subnet.contains(ip);
        check_subnet(self.subnet).is_ok()
            && within(&self.gateway)
            && self.aux_addresses.values().all(within)
            && self.ip_range.is_none_or(|range| self.subnet.contains(&range))
    }

    pub(super) fn reserved_as(&self, address: IpAddr) -> Option<String> {
        if address == self.gateway {
            return Some("gateway".into());
        }
        let aux = self.aux_addresses.iter().find(|(_, aux)| **aux == address);
        aux.map(|(name, _)| format!("auxiliary address {name}"))
    }

    pub(super) fn range(&self) -> IpNet {
        self.ip_range.unwrap_or(self.subnet)
    }

    /// Returns the next address for which `is_taken` is false. The search starts at `cursor` and wraps around.
    pub(super) fn next_free(
        &self,
        cursor: Option<IpAddr>,
        is_taken: impl Fn(IpAddr) -> bool,
    ) -> Option<IpAddr> {
        let (first, last) = self.hosts();
        let start = cursor.map_or(first, number).clamp(first, last.saturating_add(1));
        self.first_free((start..=last).chain(first..start), is_taken)
    }

    /// Returns the next free address in descending order. The search starts at `cursor`, or at the end of the range.
    pub(super) fn previous_free(
        &self,
        cursor: Option<IpAddr>,
        is_taken: impl Fn(IpAddr) -> bool,
    ) -> Option<IpAddr> {
        let (first, last) = self.hosts();
        let start = cursor.map_or(last, number).clamp(first - 1, last);
        self.first_free((first..=start).rev().chain((start + 1..=last).rev()), is_taken)
    }

    /// Returns the number of addresses in the range.
    pub(super) fn capacity(&self) -> u128 {
        let (first, last) = self.hosts();
        last.saturating_add(1).saturating_sub(first)
    }

    /// Returns the first and last addresses that may be allocated. If the range is empty, the last is less than the first.
    fn hosts(&self) -> (u128, u128) {
        let range = self.range();
        let first = number(range.network()).max(number(self.subnet.network()) + 1);
        let last = match self.subnet {
            IpNet::V4(net) => number(range.broadcast()).min(number(IpAddr::V4(net.broadcast())) - 1),
            IpNet::V6(_) => number(range.broadcast()),
        };
        (first, last)
    }

    fn first_free(
        &self,
        candidates: impl Iterator<Item = u128>,
        is_taken: impl Fn(IpAddr) -> bool,
    ) -> Option<IpAddr> {
        candidates.map(|n| address(self.subnet, n)).find(|address| {
            *address != self.gateway
                && !self.aux_addresses.values().any(|aux| aux == address)
                && !is_taken(*address)
        })
    }
}

/// Returns the next higher address, or `None` at the end of the address space.
pub(super) fn successor(ip: IpAddr) -> Option<IpAddr> {
    match ip {
        IpAddr::V4(ip) => u32::from(ip).checked_add(1).map(|n| IpAddr::V4(n.into())),
        IpAddr::V6(ip) => u128::from(ip).checked_add(1).map(|n| IpAddr::V6(n.into())),
    }
}

/// Returns the next lower address, or `None` at the start of the address space.
pub(super) fn predecessor(ip: IpAddr) -> Option<IpAddr> {
    match ip {
        IpAddr::V4(ip) => u32::from(ip).checked_sub(1).map(|n| IpAddr::V4(n.into())),
        IpAddr::V6(ip) => u128::from(ip).checked_sub(1).map(|n| IpAddr::V6(n.into())),
    }
}

pub(super) fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u32::from(ip).into(),
        IpAddr::V6(ip) => ip.into(),
    }
}

/// Converts a [`number`] back to an address of the same family as `subnet`.
fn address(subnet: IpNet, number: u128) -> IpAddr {
    match subnet {
        IpNet::V4(_) => {
            IpAddr::V4(Ipv4Addr::from(u32::try_from(number).expect("an address of an IPv4 subnet")))
        }
        IpNet::V6(_) => IpAddr::V6(Ipv6Addr::from(number)),
    }
}
