//! Builds the settings that the gateway gives to virtual machines by DHCP and router advertisements.

use std::sync::Arc;

use vswitch_proto::id::PortId;

use super::super::routes;
use super::View;
use crate::Container;
use vswitch_datapath::tables::{Guest, Map};

/// Sets the entries for all ports of a virtual machine. Does nothing for other containers.
pub(super) fn set(view: View<'_>, container: &Container, guests: &mut Map<PortId, Arc<Guest>>) {
    if container.kind.sockets().is_none() {
        return;
    }

    let routes = routes(view, &container.id);
    for (_, interface) in view.interfaces_of(&container.id) {
        let name = interface.name();
        let has_default =
            |v6| routes.iter().any(|route| route.interface == name && route.gateway.is_ipv6() == v6);
        let guest = Guest {
            host_name: container.hostname().into(),
            has_default_ipv4: has_default(false),
            has_default_ipv6: has_default(true),
        };
        guests.insert(interface.port, Arc::new(guest));
    }
}
