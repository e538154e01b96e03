//! Builds the settings that the gateway gives to virtual machines by DHCP and router advertisements.

use std::sync::Arc;

use vswitch_proto::id::{NetworkId, PortId};

use super::super::{dummy_routes, routes};
use super::View;
use crate::Container;
use vswitch_datapath::tables::{Guest, Map, Prefixes};

/// Sets the entries for all ports of a virtual machine. Does nothing for other containers.
pub(super) fn set(view: View<'_>, container: &Container, guests: &mut Map<PortId, Arc<Guest>>) {
    if container.kind.sockets().is_none() {
        return;
    }

    let routes = routes(view, &container.id);
    let dummies = dummy_routes::needed(view, container);
    for (endpoint, interface) in view.interfaces_of(&container.id) {
        let own_dummies = dummies.iter().filter(|route| route.port == interface.port);
        let name = interface.name();
        let has_default =
            |v6| routes.iter().any(|route| route.interface == name && route.gateway.is_ipv6() == v6);
        let guest = Guest {
            host_name: container.hostname().into(),
            has_default_ipv4: has_default(false),
            has_default_ipv6: has_default(true),
            dummy_routes: own_dummies.map(|route| route.destination).collect(),
            encrypted_subnets: encrypted_subnets(view, container, &endpoint.network),
        };
        guests.insert(interface.port, Arc::new(guest));
    }
}

/// Returns the subnets of a virtual machine's encrypted networks other than `own`, even if this node is no longer in their cluster.
fn encrypted_subnets(view: View<'_>, container: &Container, own: &NetworkId) -> Prefixes {
    let mut subnets = Vec::new();
    for id in container.attachments.iter().map(|attachment| &attachment.network).filter(|id| *id != own) {
        if let Some(network) = view.shared.network(id).or_else(|| view.suspended.network(id)) {
            if network.options.encrypted {
                subnets.extend(network.pools.iter().map(|pool| pool.subnet));
            }
        } else if let Some(known) = view.known_overlays.get(id).filter(|known| known.is_encrypted) {
            subnets.extend(&known.subnets);
        }
    }
    subnets.into_iter().collect()
}
