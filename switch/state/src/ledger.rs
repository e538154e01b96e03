//! A ledger tracks the addresses in use in one network and chooses free ones ([`Ledger::grant`]). Its members are endpoints in a
//! local network, or leases in a cluster network.

use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use vswitch_proto::command::{Addresses, Attachment, NetworkKind};
use vswitch_proto::id::{ContainerId, MacAddr, Name};

use super::ipam::{self, Pool};
use super::rejected::Holder;
use super::sharded::{ShardKey, Sharded};
use super::{Network, Rejected, gateway_mac};

/// Number of endpoints in a wire, which is a point-to-point network.
pub(super) const WIRE_ENDS: usize = 2;

pub(super) fn wire_taken(network: &Network, ends: impl Iterator<Item = Holder>) -> Rejected {
    let mut ends: Vec<Holder> = ends.collect();
    ends.sort();
    Rejected::WireTaken { network: network.name.clone(), ends }
}

/// Endpoint or lease that holds addresses in a network.
pub(super) trait Member: PartialEq {
    /// Key that uniquely identifies a member within its network.
    type Key: ShardKey;

    fn key(&self) -> Self::Key;

    /// Returns the member's addresses, or `None` if it has no interface.
    fn addresses(&self) -> Option<Addresses>;
}

/// Index of the endpoints or leases in one network, and of the addresses that they use. It also stores where the next search for
/// a free address starts (`cursors`). Everything else can be rebuilt from the endpoints or leases.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Ledger<M: Member> {
    by_key: Sharded<M::Key, Arc<M>>,
    by_address: Sharded<IpAddr, Arc<M>>,
    by_mac: Sharded<MacAddr, Arc<M>>,
    pub(super) cursors: Cursors,
}

impl<M: Member> Default for Ledger<M> {
    fn default() -> Ledger<M> {
        Ledger {
            by_key: Sharded::new(),
            by_address: Sharded::new(),
            by_mac: Sharded::new(),
            cursors: Cursors::default(),
        }
    }
}

/// Positions at which the next search for a free IPv4 or IPv6 address starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cursors {
    ipv4: Option<IpAddr>,
    ipv6: Option<IpAddr>,
}

impl Cursors {
    pub(super) fn is_sound(&self) -> bool {
        self.ipv4.is_none_or(|ip| ip.is_ipv4()) && self.ipv6.is_none_or(|ip| ip.is_ipv6())
    }
}

#[derive(Clone, Copy)]
pub(super) struct Search<'a> {
    /// Whether to search from the end of the range, because another program allocates addresses from its start.
    pub(super) downwards: bool,
    pub(super) is_reserved: &'a dyn Fn(IpAddr) -> bool,
    /// Predicate for addresses that are allocated only when no other address is free.
    pub(super) is_kept: &'a dyn Fn(IpAddr) -> bool,
}

impl Search<'_> {
    /// Search settings for a network in which no other program allocates addresses.
    pub(super) const ALONE: Search<'static> =
        Search { downwards: false, is_reserved: &|_| false, is_kept: &|_| false };

    /// Returns the first address from `cursor` on, in the direction of the search, for which `is_taken` is false.
    fn find(self, pool: &Pool, cursor: Option<IpAddr>, is_taken: &dyn Fn(IpAddr) -> bool) -> Option<IpAddr> {
        if self.downwards { pool.previous_free(cursor, is_taken) } else { pool.next_free(cursor, is_taken) }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Grant {
    pub(super) addresses: Addresses,
    /// Addresses at which the next search for a free IPv4 or IPv6 address starts.
    next: Cursors,
}

impl Grant {
    /// Creates a `Grant` for addresses that were allocated elsewhere. Inserting it does not change where the next search for a
    /// free address starts.
    pub(super) fn given(addresses: Addresses) -> Grant {
        Grant { addresses, next: Cursors::default() }
    }
}

impl<M: Member> Ledger<M> {
    pub(super) fn with_cursors(cursors: Cursors) -> Ledger<M> {
        Ledger { cursors, ..Ledger::default() }
    }

    pub(super) fn at(&self, key: &M::Key) -> Option<&M> {
        self.by_key.get(key).map(Arc::as_ref)
    }

    /// Returns the endpoints or leases whose keys are at least `key`. Only one part of the map is searched; see
    /// [`Sharded::range_from`].
    pub(super) fn range_from(&self, key: M::Key) -> impl Iterator<Item = &M> {
        self.by_key.range_from(key).map(|(_, member)| member.as_ref())
    }

    pub(super) fn members(&self) -> impl Iterator<Item = &M> + Clone {
        self.by_key.values().map(Arc::as_ref)
    }

    pub(super) fn has(&self, address: &IpAddr) -> bool {
        self.by_address.contains_key(address)
    }

    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// Chooses the addresses for an attachment of `container` to `network`, which must be this ledger's network. If a requested
    /// address is in use, `who` describes its holder for the error message.
    pub(super) fn grant(
        &self,
        network: &Network,
        container: &ContainerId,
        wanted: &Attachment,
        search: Search<'_>,
        who: &dyn Fn(&M) -> Holder,
    ) -> Result<Grant, Rejected> {
        if network.kind == NetworkKind::Wire && self.by_key.len() >= network.wire_capacity() {
            return Err(wire_taken(network, self.members().map(who)));
        }

        let mut ipv4 = None;
        let mut ipv6 = None;
        let mut next = Cursors::default();
        for pool in &network.pools {
            let is_ipv6 = pool.is_ipv6();
            if !is_ipv6 && wanted.ipv4.is_some() {
                ipv4 = wanted.ipv4;
                continue;
            }
            if is_ipv6 && wanted.ipv6.is_some() {
                ipv6 = wanted.ipv6;
                continue;
            }

            let avoid_mac = wanted.mac.is_none() && !is_ipv6;
            let chosen = self.choose(network, pool, search, avoid_mac)?;
            let following =
                if search.downwards { ipam::predecessor(chosen) } else { ipam::successor(chosen) };
            match chosen {
                IpAddr::V4(ip) => {
                    ipv4 = Some(ip);
                    next.ipv4 = following;
                }
                IpAddr::V6(ip) => {
                    ipv6 = Some(ip);
                    next.ipv6 = following;
                }
            }
        }

        let derived = ipv4.map(MacAddr::from_ipv4).or(ipv6.map(MacAddr::from_ipv6));
        let mac = wanted.mac.or(derived).unwrap_or_else(|| self.plain_mac(network, container));
        let addresses = Addresses { mac, ipv4, ipv6 };
        if gateway_mac(network) == Some(mac) {
            return Err(Rejected::MacInUse {
                mac,
                network: network.name.clone(),
                holder: "the gateway".into(),
            });
        }

        self.check_free(&network.name, &addresses, who)?;
        Ok(Grant { addresses, next })
    }

    /// Returns the next free address. With `avoid_mac`, it skips addresses whose derived MAC address is in use.
    fn choose(
        &self,
        network: &Network,
        pool: &Pool,
        search: Search<'_>,
        avoid_mac: bool,
    ) -> Result<IpAddr, Rejected> {
        let cursor = if pool.is_ipv6() { self.cursors.ipv6 } else { self.cursors.ipv4 };
        let is_taken = |address| {
            self.has(&address) || (avoid_mac && self.has_mac_of(address)) || (search.is_reserved)(address)
        };

        let not_kept = search.find(pool, cursor, &|address| is_taken(address) || (search.is_kept)(address));
        let free = not_kept.or_else(|| search.find(pool, cursor, &is_taken));
        free.ok_or_else(|| Rejected::PoolExhausted { range: pool.range(), network: network.name.clone() })
    }

    /// Whether a member has the MAC address that is derived from an IPv4 address.
    fn has_mac_of(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(ip) => self.by_mac.contains_key(&MacAddr::from_ipv4(ip)),
            IpAddr::V6(_) => false,
        }
    }

    /// Chooses a MAC address for an endpoint without an IP address. It is derived from the network and container IDs, so it stays
    /// the same across restarts.
    fn plain_mac(&self, network: &Network, container: &ContainerId) -> MacAddr {
        let [a, b, c, d, e, f] = std::array::from_fn(|at| network.id.0[at] ^ container.0[at]);
        let first = u32::from_be_bytes([c, d, e, f]);
        let candidate = |n| {
            let [c, d, e, f] = first.wrapping_add(n).to_be_bytes();
            MacAddr([a & 0xfc | 0x02, b, c, d, e, f])
        };
        let mut candidates = (0..=u32::MAX).map(candidate);
        candidates.find(|mac| !self.by_mac.contains_key(mac)).expect("there are fewer members")
    }

    pub(super) fn is_free(&self, addresses: &Addresses) -> bool {
        !self.by_mac.contains_key(&addresses.mac) && addresses.ips().all(|ip| !self.has(&ip))
    }

    /// Checks that no endpoint or lease in the network uses any of these addresses. `network` is the name of the network.
    pub(super) fn check_free(
        &self,
        network: &Name,
        addresses: &Addresses,
        who: &dyn Fn(&M) -> Holder,
    ) -> Result<(), Rejected> {
        for address in addresses.ips() {
            if let Some(holder) = self.by_address.get(&address) {
                return Err(Rejected::AddressInUse {
                    address,
                    network: network.clone(),
                    holder: who(holder),
                });
            }
        }

        match self.by_mac.get(&addresses.mac) {
            Some(holder) => Err(Rejected::MacInUse {
                mac: addresses.mac,
                network: network.clone(),
                holder: format!("container {}", who(holder)),
            }),
            None => Ok(()),
        }
    }

    /// Inserts an endpoint or lease whose addresses come from `grant`. The next search for a free address starts after those
    /// addresses.
    pub(super) fn insert_granted(&mut self, member: &Arc<M>, grant: &Grant) {
        let Cursors { ipv4, ipv6 } = grant.next;
        self.cursors.ipv4 = ipv4.or(self.cursors.ipv4);
        self.cursors.ipv6 = ipv6.or(self.cursors.ipv6);
        self.insert(member);
    }

    /// Inserts a member. The caller must ensure that its addresses are free.
    pub(super) fn insert(&mut self, member: &Arc<M>) {
        self.by_key.insert(member.key(), Arc::clone(member));
        let Some(addresses) = member.addresses() else { return };
        self.by_mac.insert(addresses.mac, Arc::clone(member));
        for ip in addresses.ips() {
            self.by_address.insert(ip, Arc::clone(member));
        }
    }

    pub(super) fn remove(&mut self, member: &M) {
        self.by_key.remove(&member.key());
        let Some(addresses) = member.addresses() else { return };
        self.by_mac.remove(&addresses.mac);
        for ip in addresses.ips() {
            self.by_address.remove(&ip);
        }
    }

    /// Returns a description of the conflict if [`Ledger::insert`] would overwrite an existing entry.
    pub(super) fn contradiction(&self, member: &M) -> Option<&'static str> {
        if self.by_key.contains_key(&member.key()) {
            return Some("a container is in the same network twice");
        }

        let addresses = member.addresses()?;
        if self.by_mac.contains_key(&addresses.mac) {
            return Some("duplicate MAC address in a network");
        }
        if addresses.ips().any(|ip| self.by_address.contains_key(&ip)) {
            return Some("duplicate IP address in a network");
        }
        None
    }
}
