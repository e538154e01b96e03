//! The stage of each of a node's addresses, and the choice among them.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use vswitch_proto::command::{Addresses, Attachment, Reservation, Reserve, Scope};
use vswitch_proto::id::{EndpointId, MacAddr, Name, NetworkId};

use super::findings::Findings;
use crate::claims::unrecorded;
use crate::docker::Stops;
use crate::shared::{IDLE_LEVEL, Lease, Spare};
use crate::{Shared, Snapshot, State, View};

/// See the [table](super).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Held,
    InUse,
    Stale,
    Idle,
    Spare,
    GivenUp,
}

/// One of the node's leases or spares.
pub(super) struct Address<'a> {
    pub id: EndpointId,
    pub network: NetworkId,
    pub stage: Stage,
    pub spare: Option<&'a Spare>,
    addresses: Addresses,
    /// The container that had it last, according to the cluster.
    user: Option<&'a Name>,
    is_fixed: bool,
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

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Origin {
    #[default]
    Recorded,
    /// A previous daemon may have borrowed it.
    Inherited,
    Borrowed,
}

/// The facts about an ID that only this node knows. An ID without an entry counts as given up.
#[derive(Default)]
struct Entry {
    is_held: bool,
    is_given_up: bool,
    origin: Origin,
    /// The container that last got it. The cluster may not know that.
    user: Option<Name>,
}

#[derive(Default)]
pub(super) struct Book {
    entries: BTreeMap<EndpointId, Entry>,
    pub stops: Stops<EndpointId>,
    /// The last recorded states, and the cluster state that was anticipated from them.
    anticipated: Option<(Snapshot, Arc<Shared>)>,
    /// The leases whose reservation Docker is replacing, each with the MAC address of the only request that may get it.
    pub replaced: BTreeMap<EndpointId, MacAddr>,
    pub reservations_at_startup: Vec<Reservation>,
    pub leaderless_since: Option<Duration>,
    /// Time until which the node takes no new spares, which might include one that it has just released.
    pub no_spares_until: Duration,
    pub findings: Findings,
}

impl Book {
    pub fn new(local: &State, stored: &BTreeSet<EndpointId>) -> Book {
        let reservations_at_startup: Vec<_> = local.reservations().copied().collect();
        let attached = local.containers().flat_map(|container| {
            let overlays = container.attachments.iter().filter(|wanted| wanted.scope == Scope::Cluster);
            overlays.filter_map(|wanted| Some(local.endpoint_at(&container.id, &wanted.network)?.id))
        });
        let used = attached.chain(reservations_at_startup.iter().map(|reservation| reservation.endpoint));
        let used = used.map(|id| (id, Entry { origin: Origin::Inherited, ..Entry::default() }));
        let entries = stored.iter().map(|id| (*id, Entry::default())).chain(used).collect();
        Book { entries, reservations_at_startup, ..Book::default() }
    }

    pub fn hold(&mut self, id: EndpointId) {
        let entry = self.entries.entry(id).or_default();
        (entry.is_held, entry.is_given_up) = (true, false);
    }

    pub fn let_go(&mut self, id: &EndpointId) {
        self.entries.entry(*id).and_modify(|entry| entry.is_held = false);
    }

    pub fn held(&self) -> HashSet<EndpointId> {
        self.entries.iter().filter(|(_, entry)| entry.is_held).map(|(id, _)| *id).collect()
    }

    pub fn note_borrowed(&mut self, id: EndpointId) {
        self.entries.entry(id).or_default().origin = Origin::Borrowed;
        self.anticipated = None;
    }

    pub fn is_borrowed(&self, id: &EndpointId) -> bool {
        self.entries.get(id).is_some_and(|entry| entry.origin == Origin::Borrowed)
    }

    /// Notes that a Docker container has left a lease.
    pub fn note_left(&mut self, left: &Lease, now: Duration) {
        let Some(entry) = self.entries.get(&left.endpoint) else { return };
        let is_provisional =
            left.container.0 == left.endpoint.0 || entry.user.as_ref() == Some(&left.container_name);
        let container = if is_provisional { None } else { Some(left.container) };
        self.stops.insert(left.endpoint, left.network, container, now);
    }

    /// Gives up the IDs, and returns them. Without `is_forced`, it skips those that are held or in use.
    pub fn give_up(&mut self, local: &State, mut ids: Vec<EndpointId>, is_forced: bool) -> Vec<EndpointId> {
        let held = self.held();
        ids.retain(|id| is_forced || !held.contains(id) && !local.uses_lease(id));
        ids.iter().for_each(|id| _ = self.entries.entry(*id).and_modify(|entry| entry.is_given_up = true));
        ids
    }

    /// Returns the stage of an ID. Unless it is held or in use, that is `unused` if the node is sure to still have it.
    fn stage(&self, local: &State, id: &EndpointId, unused: Stage, is_safe: bool) -> Stage {
        match self.entries.get(id) {
            Some(entry) if entry.is_held => Stage::Held,
            _ if local.uses_lease(id) => Stage::InUse,
            entry if is_safe || entry.is_some_and(|entry| !entry.is_given_up) => unused,
            _ => Stage::GivenUp,
        }
    }

    /// Lists the node's leases that are not in use, and then its spares.
    fn addresses<'a>(&self, view: View<'a>) -> impl Iterator<Item = Address<'a>> {
        let leases = view.stale_leases().map(move |lease| Address {
            id: lease.endpoint,
            network: lease.network,
            stage: self.stage(view.local, &lease.endpoint, Stage::Stale, view.shared.level() >= IDLE_LEVEL),
            spare: None,
            addresses: lease.addresses,
            user: Some(&lease.container_name),
            is_fixed: lease.is_fixed,
        });
        leases.chain(self.spares(view))
    }

    /// Lists the node's idle spares with the latest first, and then its other spares.
    pub fn spares<'a>(&self, view: View<'a>) -> impl Iterator<Item = Address<'a>> {
        let (idle, unused): (Vec<_>, Vec<_>) =
            view.shared.spares_of(view.me).partition(|(_, spare)| spare.is_idle());
        idle.into_iter().rev().chain(unused).map(move |(network, spare)| {
            let unused = if spare.is_idle() { Stage::Idle } else { Stage::Spare };
            let (id, stage) =
                (spare.endpoint, self.stage(view.local, &spare.endpoint, unused, spare.is_idle()));
            let (addresses, user) = (spare.addresses, spare.last_user.as_ref());
            Address { id, network, stage, spare: Some(spare), addresses, user, is_fixed: spare.is_fixed }
        })
    }

    /// Lists the addresses that a request may get.
    fn available<'a>(&self, view: View<'a>, wanted: &Attachment) -> impl Iterator<Item = Address<'a>> {
        self.addresses(view).filter(|own| {
            matches!(own.stage, Stage::Stale | Stage::Idle | Stage::Spare)
                && own.network == wanted.network
                && self.replaced.get(&own.id).is_none_or(|mac| Some(*mac) == wanted.mac)
        })
    }

    /// Returns the IDs that the file should have, if it lacks one that is not about to be used.
    pub fn unstored(&self, view: View<'_>, stored: &BTreeSet<EndpointId>) -> Option<BTreeSet<EndpointId>> {
        let is_known = |own: &Address<'_>| self.entries.get(&own.id).is_some_and(|entry| !entry.is_given_up);
        let mut all: Vec<_> = self.addresses(view).collect();
        all.retain(|own| {
            is_known(own) && !view.local.uses_lease(&own.id) && !own.spare.is_some_and(Spare::is_idle)
        });
        let is_missing = all.iter().any(|own| own.stage != Stage::Held && !stored.contains(&own.id));
        is_missing.then(|| all.iter().map(|own| own.id).collect())
    }

    /// Forgets the IDs that nothing refers to, and stops anticipating the leases that the cluster has recorded.
    pub fn tidy(&mut self, view: View<'_>) {
        let spares: HashSet<_> = view.shared.spares_of(view.me).map(|(_, spare)| spare.endpoint).collect();
        self.entries.retain(|id, entry| {
            let is_needed = entry.is_held || view.local.uses_lease(id);
            // A borrowed lease may look recorded only because this node has yet to learn that it was vacated.
            if !is_needed || entry.origin == Origin::Inherited && unrecorded(view, id).is_none() {
                entry.origin = Origin::Recorded;
            }
            is_needed
                || spares.contains(id)
                || view.shared.lease(id).is_some_and(|lease| lease.node == view.me)
        });
        self.stops.retain(|id| self.entries.contains_key(id));
        self.findings.tidy(view.local);
    }

    pub fn anticipate(&mut self, recorded: Snapshot) -> Snapshot {
        let Some(node) = recorded.node else { return recorded };
        let is_current = |(of, _): &(Snapshot, _)| {
            Arc::ptr_eq(&of.local, &recorded.local) && Arc::ptr_eq(&of.shared, &recorded.shared)
        };
        let anticipated = self.anticipated.take().filter(is_current).unwrap_or_else(|| {
            let unsure = self.entries.iter().filter(|(_, entry)| entry.origin != Origin::Recorded);
            let occupied: Vec<_> = unsure.filter_map(|(id, _)| unrecorded(recorded.view(), id)).collect();
            let anticipate =
                || Arc::new(recorded.shared.anticipate(node, &occupied, |id| recorded.local.uses_lease(id)));
            (recorded.clone(), if occupied.is_empty() { Arc::clone(&recorded.shared) } else { anticipate() })
        });
        Snapshot { shared: Arc::clone(&self.anticipated.insert(anticipated).1), ..recorded }
    }

    /// Chooses the best of the node's unused addresses for a request. The caller must hold it.
    pub fn choose(
        &mut self,
        view: View<'_>,
        request: &Reserve,
        is_docker: bool,
        has_quorum: bool,
    ) -> Option<(EndpointId, Addresses)> {
        let (View { shared, local, me, .. }, wanted) = (view, &request.attachment);
        let network = shared.check_wanted(wanted).ok()?;
        if wanted.ipv6.is_some_and(|ip| shared.node_with(&network.id, ip) != Some(me)) {
            return None;
        }
        let (keeps_addresses, retained) =
            (shared.keeps_addresses(&network.id), local.retained_in(&network.id));
        // The cluster may still record the wanted MAC address for a lease that another Docker container has borrowed since.
        let is_mac_released = !has_quorum
            && shared.leases_in(&network.id).any(|lease| {
                let now = local.reservation(&lease.endpoint);
                Some(lease.addresses.mac) == wanted.mac
                    && now.is_some_and(|now| Some(now.addresses.mac) != wanted.mac)
            });
        let rank = |own: Address<'_>| {
            let (entry, addresses) = (self.entries.get(&own.id), shared.combine(me, own.addresses, request));
            let was_released = is_docker && self.stops.contains(&own.id);
            let is_same = shared.lease(&own.id).is_some_and(|lease| lease.container == request.container);
            let user = entry
                .and_then(|entry| entry.user.as_ref())
                .or(is_same.then_some(&request.container_name))
                .or(own.user);
            let rank = match user {
                _ if wanted.names_address() || was_released => Rank::Own,
                Some(user) if *user == request.container_name => Rank::Own,
                _ if addresses.ips().any(|ip| retained.has(ip)) => Rank::OfAnother,
                Some(_) if keeps_addresses => Rank::Idle,
                Some(_) => Rank::OfAnother,
                None => Rank::Unused,
            };
            let is_fixed = own.is_fixed || addresses.ips().any(|ip| local.is_fixed(&network.id, ip));
            // The previous container may have chosen the MAC address.
            let derived = addresses.ipv4.map(MacAddr::from_ipv4).filter(|_| keeps_addresses);
            let mac = wanted.mac.or(derived).unwrap_or(addresses.mac);
            let has_mac = mac == addresses.mac && (!keeps_addresses || own.spare.is_none());
            let fits = addresses.satisfies(wanted)
                && (request.is_fixed || !is_fixed)
                && (!has_quorum || keeps_addresses && rank <= Rank::Idle)
                && (has_mac || is_mac_released || shared.check_mac_free(network, mac).is_ok());
            let preference = match addresses.ips().next() {
                Some(ip) if is_docker && rank <= Rank::Idle => Some(self.stops.preference(&own.id, ip)),
                _ => None,
            };
            fits.then_some(((rank, preference), own.id, Addresses { mac, ..addresses }))
        };
        let (_, id, addresses) =
            self.available(view, wanted).filter_map(rank).min_by_key(|(order, ..)| *order)?;
        self.stops.remove(&id);
        self.entries.entry(id).or_default().user = Some(request.container_name.clone());
        Some((id, addresses))
    }

    /// Chooses the IPv4 address of a Docker container that has `--ip6` but no `--ip`. Docker's first request does not say whether
    /// it is for that container, so the address comes with a random IPv6 address. This is a last resort without a quorum.
    pub fn choose_ipv4(&self, view: View<'_>, request: &Reserve) -> Option<(EndpointId, Addresses)> {
        let (network, wanted) = (&request.attachment.network, &request.attachment);
        let pool = view.shared.network(network)?.pool(true)?;
        // The range must be so large that no other node chooses the same address.
        let range = match pool.range() {
            IpNet::V6(range) if range.prefix_len() <= 96 && view.shared.keeps_addresses(network) => range,
            _ => return None,
        };
        let ipv6 = Some(
            range.network() | range.hostmask() & Ipv6Addr::from(*request.endpoint.0.first_chunk::<16>()?),
        );
        let mac = wanted.mac.filter(|_| !wanted.names_address())?;
        self.available(view, wanted).find_map(|Address { id, addresses, .. }| {
            let fits = view.local.is_fixed(network, addresses.ipv6?.into())
                && !view.local.is_fixed(network, addresses.ipv4?.into());
            fits.then_some((id, Addresses { mac, ipv6, ..addresses }))
        })
    }
}
