//! The stage of each of a node's addresses.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use vswitch_proto::command::{Addresses, Attachment, Reservation, Scope};
use vswitch_proto::id::{EndpointId, MacAddr, Name, NetworkId};

use super::findings::Findings;
use crate::claims::{Unsettled, unrecorded};
use crate::docker::Stops;
use crate::shared::{Lease, Spare};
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
    pub addresses: Addresses,
    /// The container that had it last, according to the cluster.
    pub user: Option<&'a Name>,
    pub is_fixed: bool,
}

/// Selects which of the given addresses a release applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    /// Only those that are neither held nor in use.
    IfUnused,
    Always,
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
    /// The IDs that needed a claim when the node last looked for claims.
    pub unsettled: Arc<Unsettled>,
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
        entry.is_held = true;
        entry.is_given_up = false;
    }

    pub fn let_go(&mut self, id: &EndpointId) {
        if let Some(entry) = self.entries.get_mut(id) {
            entry.is_held = false;
        }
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

    /// Notes which container gets an address.
    pub fn note_user(&mut self, id: EndpointId, user: Name) {
        self.stops.remove(&id);
        self.entries.entry(id).or_default().user = Some(user);
    }

    /// Returns the container to which this daemon last gave an address.
    pub fn user(&self, id: &EndpointId) -> Option<&Name> {
        self.entries.get(id)?.user.as_ref()
    }

    /// Gives up the IDs that `release` selects, and returns them.
    pub fn give_up(&mut self, local: &State, mut ids: Vec<EndpointId>, release: Release) -> Vec<EndpointId> {
        if release == Release::IfUnused {
            ids.retain(|id| !self.is_held(id) && !local.uses_lease(id));
        }

        for id in &ids {
            if let Some(entry) = self.entries.get_mut(id) {
                entry.is_given_up = true;
            }
        }
        ids
    }

    fn is_held(&self, id: &EndpointId) -> bool {
        self.entries.get(id).is_some_and(|entry| entry.is_held)
    }

    /// Whether this daemon or an earlier one may have proposed the release of an ID.
    fn is_given_up(&self, id: &EndpointId) -> bool {
        self.entries.get(id).is_none_or(|entry| entry.is_given_up)
    }

    /// Returns the stage of one of the node's spares or, without a `spare`, of one of its leases.
    fn stage(&self, view: View<'_>, id: &EndpointId, spare: Option<&Spare>) -> Stage {
        if self.is_held(id) {
            return Stage::Held;
        }
        if view.local.uses_lease(id) {
            return Stage::InUse;
        }

        match spare {
            // Idle addresses, and leases that will become idle, remain usable without an entry in the node's file.
            Some(spare) if spare.is_idle() => Stage::Idle,
            None => Stage::Stale,
            Some(_) if self.is_given_up(id) => Stage::GivenUp,
            Some(_) => Stage::Spare,
        }
    }

    /// Lists the node's leases that are not in use, and then its spares.
    fn addresses<'a>(&self, view: View<'a>) -> impl Iterator<Item = Address<'a>> {
        let leases = self.unsettled.stale_leases(view).into_iter().map(move |lease| Address {
            id: lease.endpoint,
            network: lease.network,
            stage: self.stage(view, &lease.endpoint, None),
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
        idle.into_iter().rev().chain(unused).map(move |(network, spare)| Address {
            id: spare.endpoint,
            network,
            stage: self.stage(view, &spare.endpoint, Some(spare)),
            spare: Some(spare),
            addresses: spare.addresses,
            user: spare.last_user.as_ref(),
            is_fixed: spare.is_fixed,
        })
    }

    /// Lists the addresses that a request may get.
    pub fn available<'a>(&self, view: View<'a>, wanted: &Attachment) -> impl Iterator<Item = Address<'a>> {
        self.addresses(view).filter(|own| {
            matches!(own.stage, Stage::Stale | Stage::Idle | Stage::Spare)
                && own.network == wanted.network
                && self.replaced.get(&own.id).is_none_or(|mac| Some(*mac) == wanted.mac)
        })
    }

    /// Returns the IDs that the file should have, if it lacks one that is not about to be used.
    pub fn unstored(&self, view: View<'_>, stored: &BTreeSet<EndpointId>) -> Option<BTreeSet<EndpointId>> {
        let wanted: Vec<_> =
            self.addresses(view).filter(|own| self.belongs_in_file(view.local, own)).collect();
        if wanted.iter().all(|own| own.stage == Stage::Held || stored.contains(&own.id)) {
            return None;
        }
        Some(wanted.iter().map(|own| own.id).collect())
    }

    /// Whether the next daemon may use an address, and could not tell that from the states alone.
    fn belongs_in_file(&self, local: &State, own: &Address<'_>) -> bool {
        !self.is_given_up(&own.id) && !local.uses_lease(&own.id) && !own.spare.is_some_and(Spare::is_idle)
    }

    /// Forgets the IDs that nothing refers to, and stops anticipating the leases that the cluster has recorded.
    pub fn tidy(&mut self, view: View<'_>) {
        let spares: HashSet<_> = view.shared.spares_of(view.me).map(|(_, spare)| spare.endpoint).collect();
        self.entries.retain(|id, entry| {
            let is_needed = entry.is_held || view.local.uses_lease(id);
            // A borrowed lease may look recorded only because this node has yet to learn that it was vacated.
            if !is_needed || (entry.origin == Origin::Inherited && unrecorded(view, id).is_none()) {
                entry.origin = Origin::Recorded;
            }

            is_needed
                || spares.contains(id)
                || view.shared.lease(id).is_some_and(|lease| lease.node == view.me)
        });

        self.stops.retain(|id| self.entries.contains_key(id));
        self.findings.tidy(view.local);
    }

    /// Adds the leases that the node may have borrowed to the recorded states.
    pub fn anticipate(&mut self, recorded: Snapshot) -> Snapshot {
        let Some(node) = recorded.node else { return recorded };
        if let Some((source, shared)) = &self.anticipated
            && Arc::ptr_eq(&source.local, &recorded.local)
            && Arc::ptr_eq(&source.shared, &recorded.shared)
        {
            return Snapshot { shared: Arc::clone(shared), ..recorded };
        }

        let unsure = self.entries.iter().filter(|(_, entry)| entry.origin != Origin::Recorded);
        let occupied: Vec<_> = unsure.filter_map(|(id, _)| unrecorded(recorded.view(), id)).collect();
        let shared = if occupied.is_empty() {
            Arc::clone(&recorded.shared)
        } else {
            Arc::new(recorded.shared.anticipate(node, &occupied, |id| recorded.local.uses_lease(id)))
        };

        self.anticipated = Some((recorded.clone(), Arc::clone(&shared)));
        Snapshot { shared, ..recorded }
    }
}
