//! A node's own knowledge of its leases and spare addresses, which decides whether it may assign one without a quorum.
//!
//! # Why containers that reach each other never share an address
//! From [`IDLE_LEVEL`] on, the cluster may take a spare from a node that is cut off and has assigned it.
//! 1. The cluster gives each address to at most one lease or spare, and never takes a lease from a member.
//! 2. With a quorum, a node assigns an address only after the cluster has granted the lease.
//! 3. A node that knows a lease accepts its addresses only from the lease's node (port security).
//! 4. A node that learns of the loss [detaches](crate::View::granted) its endpoint in the same step.
//!
//! Below that level, no address is ever held twice:
//! 1. The cluster gives an address of a member to another node only after that member has proposed its release.
//! 2. A node's copy of the cluster state may lack such a release, and may even go back in time after a crash. The node therefore
//!    borrows only IDs that are in its book.
//! 3. An ID enters the book before it is first proposed, and [leaves](LeaseBook::give_up) it before its release is proposed.
//! 4. A new daemon's book has the IDs of the existing endpoints and the stored [idle](LeaseBook::idle) IDs. The caller must remove
//!    an ID from that storage before it proposes the release.
//!
//! A node that is removed while it is cut off keeps using its addresses, but the other nodes drop its frames.
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods)]

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::Ipv6Addr;

use ipnet::IpNet;
use vswitch_proto::command::{Addresses, Reserve, SharedChange};
use vswitch_proto::id::{EndpointId, MacAddr, Name, NetworkId, NodeId};

use crate::State;
use crate::shared::{IDLE_LEVEL, Shared, Spare};

#[cfg(test)]
mod idle_tests;
#[cfg(test)]
mod tests;

/// The cluster state and the local endpoints, as a node sees them.
#[derive(Clone, Copy)]
pub struct Holdings<'a> {
    pub shared: &'a Shared,
    pub me: NodeId,
    /// Returns whether an endpoint or a reservation of Docker has this ID.
    pub is_used: &'a dyn Fn(&EndpointId) -> bool,
}

/// The circumstances of a request for an address.
#[derive(Clone, Copy)]
pub struct Borrower<'a> {
    pub local: &'a State,
    /// Whether the request does not identify its container, as with Docker.
    pub is_unnamed: bool,
    /// Whether the cluster can grant a new address instead.
    pub has_quorum: bool,
}

/// Suitability of an address for a container, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// The container asks for it, or probably had it before.
    Own,
    Idle,
    Unused,
    /// A stopped container expects to get it back.
    OfAnother,
}

#[derive(Debug, Default)]
pub struct LeaseBook {
    /// The IDs whose release was never proposed.
    known: BTreeSet<EndpointId>,
    /// The IDs whose endpoints are being created.
    held: HashSet<EndpointId>,
    /// For each ID that an unnamed container has left, a number that grows with time.
    vacated: BTreeMap<EndpointId, u64>,
    /// The container that last borrowed each ID. The cluster may not know it.
    users: BTreeMap<EndpointId, Name>,
}

impl Holdings<'_> {
    fn ids(&self) -> impl Iterator<Item = EndpointId> {
        let spares = self.shared.spares_of(self.me).map(|(_, spare)| spare.endpoint);
        self.shared.leases_of(self.me).map(|lease| lease.endpoint).chain(spares)
    }
}

impl LeaseBook {
    pub fn new(known: impl IntoIterator<Item = EndpointId>) -> LeaseBook {
        LeaseBook { known: known.into_iter().collect(), ..LeaseBook::default() }
    }

    pub fn held(&self) -> &HashSet<EndpointId> {
        &self.held
    }

    /// Enters a new ID, and protects it from being released or borrowed.
    pub fn hold(&mut self, endpoint: EndpointId) {
        self.known.insert(endpoint);
        self.held.insert(endpoint);
    }

    pub fn let_go(&mut self, endpoint: &EndpointId) {
        self.held.remove(endpoint);
    }

    /// Notes that an unnamed container has left a lease. The next one to start is probably the same container.
    pub fn vacate(&mut self, endpoint: EndpointId) {
        let latest = self.vacated.values().max().copied().unwrap_or(0);
        self.vacated.insert(endpoint, latest + 1);
    }

    /// Removes an ID whose release is about to be proposed, although it is held.
    pub fn forget(&mut self, endpoint: &EndpointId) {
        self.known.remove(endpoint);
    }

    /// Removes those of the IDs that are neither held nor used, and returns them. Only their release may be proposed.
    pub fn give_up(&mut self, holdings: Holdings<'_>, mut endpoints: Vec<EndpointId>) -> Vec<EndpointId> {
        endpoints.retain(|endpoint| !self.held.contains(endpoint) && !(holdings.is_used)(endpoint));
        endpoints.iter().for_each(|endpoint| self.forget(endpoint));
        endpoints
    }

    /// Returns the IDs that the caller must store, so that the next daemon may borrow them. Forgets IDs that nothing refers to.
    pub fn idle(&mut self, holdings: Holdings<'_>) -> BTreeSet<EndpointId> {
        let mut own: HashSet<EndpointId> = holdings.ids().collect();
        self.known.retain(|id| own.contains(id) || self.held.contains(id) || (holdings.is_used)(id));
        self.vacated.retain(|id, _| self.known.contains(id));
        self.users.retain(|id, _| self.known.contains(id));
        // A node does not release its idle addresses, so they are safe without being stored.
        let idle = holdings.shared.spares_of(holdings.me).filter(|(_, spare)| spare.is_idle());
        idle.for_each(|(_, spare)| _ = own.remove(&spare.endpoint));
        self.known.iter().filter(|id| own.contains(id) && !(holdings.is_used)(id)).copied().collect()
    }

    /// Returns the spares that this node should release, because they are wanted elsewhere or it may not use them.
    pub fn unwanted_spares(&self, holdings: Holdings<'_>) -> Vec<EndpointId> {
        let spares = holdings.shared.spares_of(holdings.me).filter(|(network, spare)| {
            let is_wanted = self.known.contains(&spare.endpoint)
                && !spare.is_recalled
                && !holdings.shared.is_crowded(network);
            !is_wanted
                && !spare.is_idle()
                && !self.held.contains(&spare.endpoint)
                && !(holdings.is_used)(&spare.endpoint)
        });
        spares.map(|(_, spare)| spare.endpoint).collect()
    }

    /// Chooses the IPv4 address of a Docker container that has `--ip6` but no `--ip`, and holds it. Docker's first request does not
    /// say whether it is for that container, so the address comes with a random IPv6 address. This is a last resort without a quorum.
    pub fn borrow_ipv4(
        &mut self,
        holdings: Holdings<'_>,
        request: &Reserve,
        local: &State,
    ) -> Option<(EndpointId, Addresses)> {
        let (Holdings { shared, me, is_used }, wanted) = (holdings, &request.attachment);
        let network = shared
            .network(&wanted.network)
            .filter(|n| shared.keeps_addresses(&n.id) && !wanted.names_address())?;
        // The range must be so large that no other node chooses the same address.
        let range = match network.pool(true)?.range() {
            IpNet::V6(range) if range.prefix_len() <= 96 => range,
            _ => return None,
        };
        let ipv6 = Some(
            range.network() | range.hostmask() & Ipv6Addr::from(*request.endpoint.0.first_chunk::<16>()?),
        );
        let mac = wanted.mac?;
        let (endpoint, ipv4) =
            holdings.ids().filter(|id| !self.held.contains(id) && !is_used(id)).find_map(|id| {
                let own = shared.addresses_of(me, &network.id, &id)?;
                let fits = local.is_fixed(&network.id, own.ipv6?.into())
                    && !local.is_fixed(&network.id, own.ipv4?.into());
                fits.then_some((id, own.ipv4))
            })?;
        self.hold(endpoint);
        Some((endpoint, Addresses { mac, ipv4, ipv6 }))
    }

    /// Chooses one of this node's unused leases or spares for a request, and holds it.
    pub fn borrow(
        &mut self,
        holdings: Holdings<'_>,
        request: &Reserve,
        Borrower { local, is_unnamed, has_quorum }: Borrower<'_>,
    ) -> Option<(EndpointId, Addresses)> {
        let (Holdings { shared, me, is_used }, wanted) = (holdings, &request.attachment);
        let network = shared.check_wanted(wanted).ok()?;
        if wanted.ipv6.is_some_and(|ip| shared.node_with(&network.id, ip) != Some(me)) {
            return None;
        }
        let (keeps_addresses, retained) =
            (shared.keeps_addresses(&network.id), local.retained_in(&network.id));
        let leases = shared.leases_in(&network.id).filter(|lease| lease.node == me).map(|lease| {
            let user = if lease.container == request.container {
                &request.container_name
            } else {
                &lease.container_name
            };
            (lease.endpoint, lease.addresses, Some(user), lease.is_fixed)
        });
        let spares = shared.spares_in(&network.id).iter().filter(|spare| spare.node == me);
        let (idle, unused): (Vec<&Spare>, Vec<&Spare>) = spares.partition(|spare| spare.is_idle());
        // Among equals, the first wins: the address that became idle last.
        let spares = idle.into_iter().rev().chain(unused);
        let spares =
            spares.map(|spare| (spare.endpoint, spare.addresses, spare.last_user.as_ref(), spare.is_fixed));
        // The cluster may still record the wanted MAC address for a lease that another Docker container has borrowed since.
        let is_mac_released = !has_quorum
            && shared.leases_in(&network.id).any(|lease| {
                Some(lease.addresses.mac) == wanted.mac
                    && local
                        .reservation(&lease.endpoint)
                        .is_some_and(|now| now.addresses.mac != lease.addresses.mac)
            });
        let candidates = leases.chain(spares).filter_map(|(id, addresses, user, is_fixed)| {
            let addresses = shared.combine(me, addresses, request);
            let is_safe = self.known.contains(&id) || shared.level() >= IDLE_LEVEL && user.is_some();
            if !is_safe || self.held.contains(&id) || is_used(&id) || !addresses.satisfies(wanted) {
                return None;
            }
            let (user, vacated) =
                (self.users.get(&id).or(user), self.vacated.get(&id).filter(|_| is_unnamed));
            let rank = match user {
                _ if wanted.names_address() || vacated.is_some() => Rank::Own,
                Some(user) if *user == request.container_name => Rank::Own,
                _ if addresses.ips().any(|ip| retained.has(ip)) => Rank::OfAnother,
                Some(_) if keeps_addresses => Rank::Idle,
                Some(_) => Rank::OfAnother,
                None => Rank::Unused,
            };
            let is_fixed = is_fixed || addresses.ips().any(|ip| local.is_fixed(&network.id, ip));
            // The previous container may have chosen the MAC address.
            let derived = addresses.ipv4.map(MacAddr::from_ipv4).filter(|_| keeps_addresses);
            let mac = wanted.mac.or(derived).unwrap_or(addresses.mac);
            let has_mac = mac == addresses.mac && (!keeps_addresses || shared.lease(&id).is_some());
            let fits = (request.is_fixed || !is_fixed)
                && (!has_quorum || keeps_addresses && rank <= Rank::Idle)
                && (has_mac || is_mac_released || shared.check_mac_free(network, mac).is_ok());
            fits.then_some(((rank, Reverse(vacated)), id, Addresses { mac, ..addresses }))
        });
        let (_, endpoint, addresses) = candidates.min_by_key(|(rank, ..)| *rank)?;
        self.hold(endpoint);
        self.vacated.remove(&endpoint);
        self.users.insert(endpoint, request.container_name.clone());
        Some((endpoint, addresses))
    }
}

/// Returns the networks in which a node should get more spares, each with their number. A node that is the only voter needs none.
pub fn missing_spares(shared: &Shared, me: NodeId) -> Vec<(NetworkId, usize)> {
    if shared.voters().all(|voter| voter.id == me) {
        return Vec::new();
    }
    let used: BTreeSet<NetworkId> = shared.leases_of(me).map(|lease| lease.network).collect();
    let room = used.iter().filter_map(|id| Some((*id, shared.room_for_spares(shared.network(id)?, me))));
    room.filter(|(_, count)| *count > 0).collect()
}

/// Returns the change that asks for the spare that stands in the way of a request, if there is one.
pub fn recall(shared: &Shared, request: &Reserve) -> Option<SharedChange> {
    let wanted = &request.attachment;
    let ips: Vec<_> = wanted.ipv4.map(Into::into).into_iter().chain(wanted.ipv6.map(Into::into)).collect();
    let spare =
        shared.spare_with(&wanted.network, &ips, wanted.mac).filter(|_| shared.level() < IDLE_LEVEL)?;
    Some(SharedChange::RecallSpare { network: wanted.network, endpoint: spare.endpoint })
}
