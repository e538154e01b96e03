//! Keeps track of the few leases and endpoints that may need a claim, so that a change does not make a node compare all of them.
//!
//! Whether an ID [is settled](is_settled) depends only on these facts:
//!
//! 1. The lease, the endpoint and Docker's reservation with that ID.
//! 2. The endpoint's container, with its other endpoints and their leases, because cluster-wide ports belong to the first of them.
//! 3. The facts that [`has_same_settings`] compares, which rarely change.
//!
//! A settled ID therefore stays settled until one of them changes. Builds with debug assertions, which include the allocator's
//! simulation, compare every result with that of a search through all leases and endpoints.

use std::collections::{BTreeSet, HashSet};

use vswitch_proto::command::SharedChange;
use vswitch_proto::id::EndpointId;

use super::{claims, claims_for, corrections};
use crate::shared::Lease;
use crate::{Endpoint, Snapshot, View};

/// The IDs that were not settled in one snapshot. The methods accept any other view, and are fast if it differs little from that one.
#[derive(Debug, Default)]
pub(crate) struct Unsettled {
    snapshot: Snapshot,
    ids: BTreeSet<EndpointId>,
}

impl Unsettled {
    /// Returns the IDs that are not settled in another snapshot.
    pub(crate) fn update(&self, snapshot: Snapshot) -> Unsettled {
        let view = snapshot.view();
        let mut ids = self.candidates(view);
        ids.retain(|id| !is_settled(view, id));
        Unsettled { snapshot, ids }
    }

    /// Returns the [`claims`] for this value's snapshot.
    pub(crate) fn claims(&self, held: &HashSet<EndpointId>) -> Vec<SharedChange> {
        let view = self.snapshot.view();
        let leases: Vec<&Lease> = self.ids.iter().filter_map(|id| own_lease(view, id)).collect();
        let endpoints = self.ids.iter().filter_map(|id| view.local.endpoint(id));
        let mut unleased: Vec<&Endpoint> = endpoints.filter(|endpoint| view.is_unleased(endpoint)).collect();
        unleased.sort_by_key(|endpoint| (endpoint.network, endpoint.container));

        let found = claims_for(view, held, &leases, &unleased);
        debug_assert_eq!(found, claims(view, held));
        found
    }

    /// Returns the same leases as [`View::stale_leases`].
    pub(crate) fn stale_leases<'a>(&self, view: View<'a>) -> Vec<&'a Lease> {
        let unused = self.candidates(view).into_iter().filter(|id| !view.local.uses_lease(id));
        let found: Vec<&Lease> = unused.filter_map(|id| own_lease(view, &id)).collect();
        debug_assert_eq!(found, view.stale_leases().collect::<Vec<_>>());
        found
    }

    /// Returns the IDs that may not be settled in `new`.
    fn candidates(&self, new: View<'_>) -> BTreeSet<EndpointId> {
        let old = self.snapshot.view();
        if !has_same_settings(old, new) {
            let leases = new.shared.leases_of(new.me).map(|lease| lease.endpoint);
            return leases.chain(new.unleased_endpoints().map(|endpoint| endpoint.id)).collect();
        }

        let leases = new.shared.changed_leases(old.shared);
        let endpoints = new.local.changed_endpoints(old.local);
        let endpoints = endpoints.iter().flat_map(|change| [change.before, change.after]).flatten();
        let mut ids: BTreeSet<EndpointId> = endpoints.clone().map(|endpoint| endpoint.id).collect();
        ids.extend(leases.iter().filter_map(|c| c.before.or(c.after)).map(|lease| lease.endpoint));

        let mut containers: BTreeSet<_> = endpoints.map(|endpoint| endpoint.container).collect();
        containers.extend(ids.iter().filter_map(|id| new.local.endpoint(id)).map(|e| e.container));
        containers.extend(new.local.changed_containers(old.local).iter().filter_map(|c| Some(c.after?.id)));
        ids.extend(containers.iter().flat_map(|id| new.local.endpoints_of(id)).map(|endpoint| endpoint.id));

        ids.extend(new.local.ended_reservations(old.local));
        ids.extend(&self.ids);
        ids
    }
}

/// Whether two views agree in the facts on which the claims for any lease or endpoint may depend.
fn has_same_settings(old: View<'_>, new: View<'_>) -> bool {
    old.me == new.me
        && old.shared.shares_networks(new.shared)
        && old.local.shares_networks(new.local)
        && old.local.has_same_fixed_addresses(new.local)
        && old.down_inside == new.down_inside
}

/// Whether neither the lease nor the endpoint with this ID needs a claim.
fn is_settled(view: View<'_>, id: &EndpointId) -> bool {
    if view.local.endpoint(id).is_some_and(|endpoint| view.is_unleased(endpoint)) {
        return false;
    }

    own_lease(view, id).is_none_or(|lease| view.local.uses_lease(id) && corrections(view, lease).is_empty())
}

fn own_lease<'a>(view: View<'a>, id: &EndpointId) -> Option<&'a Lease> {
    view.shared.lease(id).filter(|lease| lease.node == view.me)
}
