//! The facts that a node remembers about the overlay networks of its containers.
//!
//! The cluster state is lost when the node leaves its cluster or its files are damaged, but its containers stay in their networks. The
//! node must then still keep those networks' traffic from taking another route.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use vswitch_proto::api::Route;
use vswitch_proto::id::NetworkId;

use crate::{Network, Shared, State, Uplink, View};

pub type KnownOverlays = BTreeMap<NetworkId, KnownOverlay>;

/// The part of an overlay network that is remembered. This is a stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownOverlay {
    pub subnets: Vec<IpNet>,
    pub routes: Vec<Route>,
    /// Whether the network's traffic never leaves a host unencrypted, which it does if the network is bridged to a LAN.
    pub is_encrypted: bool,
}

impl KnownOverlay {
    fn of(network: &Network) -> KnownOverlay {
        KnownOverlay {
            subnets: network.pools.iter().map(|pool| pool.subnet).collect(),
            routes: network.routes(),
            is_encrypted: network.options.encrypted && network.uplink() != Uplink::Lan,
        }
    }
}

/// Returns `known` with the cluster's networks among `ids`, and without the networks that neither the cluster nor a container has.
pub fn update(known: &KnownOverlays, ids: &[NetworkId], local: &State, shared: &Shared) -> KnownOverlays {
    let mut updated = known.clone();
    for network in ids.iter().filter_map(|id| shared.network(id)) {
        if !network.pools.is_empty() {
            updated.insert(network.id, KnownOverlay::of(network));
        }
    }

    if updated.keys().any(|id| shared.network(id).is_none()) {
        let attached = attached_networks(local);
        updated.retain(|id, _| shared.network(id).is_some() || attached.contains(id));
    }
    updated
}

/// Returns the networks of all containers, including the stopped ones.
pub fn attached_networks(local: &State) -> BTreeSet<NetworkId> {
    let attachments = local.containers().flat_map(|container| &container.attachments);
    attachments.map(|attachment| attachment.network).collect()
}

impl<'a> View<'a> {
    /// Returns the subnets of the encrypted networks that have local endpoints, although the cluster state lacks them.
    pub(crate) fn former_encrypted_subnets(self) -> impl Iterator<Item = IpNet> + use<'a> {
        let former = self.known_overlays.iter().filter(move |(id, known)| {
            known.is_encrypted
                && self.shared.network(id).is_none()
                && self.local.endpoints_in(id).next().is_some()
        });
        former.flat_map(|(_, known)| known.subnets.iter().copied())
    }
}
