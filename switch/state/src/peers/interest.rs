//! Finds out from the state what depends on the paths to each other node.

use std::collections::{BTreeMap, BTreeSet};

use vswitch_proto::command::Role;
use vswitch_proto::id::{EndpointId, MacAddr, NodeId};
use vswitch_proto::wire::encapsulation::Encapsulation;

use super::Settings;
use crate::{Network, View};

/// The facts about another node that decide which of its paths are probed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Interest {
    /// The encapsulations of the node's containers and LANs that this node can send.
    pub(super) kinds: BTreeSet<Encapsulation>,
    /// The node's replicas.
    pub(super) replicas: BTreeMap<EndpointId, (MacAddr, Encapsulation)>,
    /// The node's endpoints whose cluster-wide ports this node opens.
    pub(super) services: BTreeSet<EndpointId>,
    pub(super) shares_ports: bool,
    /// Whether this node is a learner, and would stop serving some of these ports if it set its NAT flag.
    pub(super) has_vxlan_ports: bool,
    /// Those of the `kinds` that something on this node [needs](super::report).
    pub(super) needs: BTreeSet<Encapsulation>,
    pub(super) is_peer_behind_nat: bool,
    pub(super) crosses_nat: bool,
    pub(super) are_both_voters: bool,
}

impl Interest {
    pub(super) fn has_replicas_in(&self, kind: Encapsulation) -> bool {
        self.replicas.values().any(|(_, used)| *used == kind)
    }
}

pub(super) fn of_all(view: View<'_>, settings: Settings) -> BTreeMap<NodeId, Interest> {
    let mut all = BTreeMap::new();
    let Some(me) = view.shared.node(view.me) else { return all };

    for node in view.shared.nodes().filter(|node| node.id != me.id) {
        let interest = Interest {
            is_peer_behind_nat: node.info.is_behind_nat,
            crosses_nat: node.info.is_behind_nat || me.info.is_behind_nat,
            are_both_voters: node.role == Role::Voter && me.role == Role::Voter,
            ..Interest::default()
        };
        all.insert(node.id, interest);
    }

    for network in view.shared.networks() {
        let Some(kind) = network.encapsulation() else { continue };
        let has_own_endpoints = view.local.endpoints_in(&network.id).next().is_some();
        let bridge = bridging_node(view, network);
        let needs_containers = bridge == Some(me.id) || has_own_endpoints && !network.is_isolated();

        let with_containers = view.shared.nodes_in(&network.id).map(|node| (node, needs_containers));
        let with_lan = if has_own_endpoints { bridge } else { None };
        for (node, is_needed) in with_containers.chain(with_lan.map(|node| (node, true))) {
            let Some(interest) = all.get_mut(&node) else { continue };
            let may_use_vxlan = settings.uses_vxlan && !interest.crosses_nat;
            if kind == Encapsulation::Encrypted || may_use_vxlan {
                interest.kinds.insert(kind);
                if is_needed {
                    interest.needs.insert(kind);
                }
            }
        }
    }

    let mut port_replicas = Vec::new();
    if settings.opens_remote_ports {
        port_replicas = view.leases_sharing_ports();
        for lease in view.cluster_ports().filter_map(|(lease, _)| lease) {
            let Some(interest) = all.get_mut(&lease.node) else { continue };
            interest.services.insert(lease.endpoint);

            let kind = view.encapsulation_of(lease).filter(|kind| interest.kinds.contains(kind));
            interest.needs.extend(kind);
            interest.has_vxlan_ports |= me.role == Role::Learner && kind == Some(Encapsulation::Vxlan);
        }
    }

    for (replicas, shares_ports) in [(port_replicas, true), (view.leases_sharing_names(), false)] {
        for lease in replicas {
            let Some(interest) = all.get_mut(&lease.node) else { continue };
            let Some(kind) = view.encapsulation_of(lease).filter(|kind| interest.kinds.contains(kind)) else {
                continue;
            };
            interest.replicas.insert(lease.endpoint, (lease.addresses.mac, kind));
            interest.shares_ports |= shares_ports;
        }
    }
    all
}

/// Returns the node that connects an overlay network to a LAN.
fn bridging_node(view: View<'_>, network: &Network) -> Option<NodeId> {
    let name = network.options.parent_node.as_ref()?;
    view.shared.nodes().find(|node| node.info.name == *name).map(|node| node.id)
}
