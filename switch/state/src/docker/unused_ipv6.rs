//! Marks the Docker endpoints that do not use their IPv6 address, because their container has disabled IPv6.
//!
//! Every endpoint and lease in a dual-stack network has both addresses. Nodes of all versions must apply the log alike, so that
//! cannot change within a protocol level. The IPv6 address therefore stays reserved, but is left out of DNS, the port and the
//! interface. The mark is a special alias, because aliases are stored and reach all nodes. To older versions, it is an ordinary alias.

use vswitch_proto::command::Addresses;
use vswitch_proto::id::{ContainerId, Name};

use crate::shared::Lease;
use crate::{Endpoint, Interface, State};

const PREFIX: &str = "vswitch-no-ipv6-";

/// Returns the alias that marks an endpoint. It is unique, because containers with a common alias are replicas.
pub fn mark(endpoint: &ContainerId) -> Name {
    format!("{PREFIX}{}", endpoint.short()).parse().expect("letters, digits and dashes make a name")
}

pub fn is_mark(alias: &Name) -> bool {
    alias.as_str().starts_with(PREFIX)
}

impl Lease {
    /// Returns the addresses that the container really has.
    pub fn used_addresses(&self) -> Addresses {
        if self.aliases.iter().any(is_mark) {
            return Addresses { ipv6: None, ..self.addresses };
        }
        self.addresses
    }
}

impl State {
    /// Whether an endpoint's container has disabled IPv6.
    pub fn is_ipv6_unused(&self, endpoint: &Endpoint) -> bool {
        let attachment =
            self.container(&endpoint.container).and_then(|container| container.attachment(&endpoint.network));
        attachment.is_some_and(|attachment| attachment.aliases.iter().any(is_mark))
    }

    /// Returns an endpoint's interface with only the addresses that the container really has.
    pub fn used_interface(&self, endpoint: &Endpoint, interface: &Interface) -> Interface {
        let mut interface = interface.clone();
        if interface.ipv6.is_some() && self.is_ipv6_unused(endpoint) {
            interface.ipv6 = None;
        }
        interface
    }
}
