//! Chooses whether the kernel's VXLAN device or the workers' sockets should own the VXLAN port (ADR 63).
//!
//! Only the device gives containers the fast path between hosts, and only the sockets receive the frames for guests in batches.
//! Each change loses a few frames, so the sockets are chosen only when a guest is the first local member of any unencrypted overlay
//! network.

use vswitch_datapath::tables::{Network, Tables};
use vswitch_proto::qemu::RELAY_LABEL;
use vswitch_proto::wire::encapsulation::Encapsulation;

use super::changed_interfaces;
use crate::View;

/// The event that determines which component should receive VXLAN packets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ReceiverChoice {
    /// No unencrypted overlay network has a member on this host. The device is ready for containers.
    #[default]
    NoMembers,
    /// Only guests have joined. The sockets stay after the last one has left, because it may only be restarting.
    Guests,
    /// A container or the host itself has joined.
    Container,
    /// This host has connected a network to its LAN.
    Lan,
    /// A network has had tunnel endpoints outside the cluster. A socket would mistake their UDP GSO frames for batches of VXLAN
    /// packets, and cannot merge their packets if those lack a UDP checksum.
    StaticRemote,
}

impl ReceiverChoice {
    /// Returns the choice after a change of the state and the tables. It visits the networks and the changed interfaces. After a
    /// restart, `old` and `old_tables` are empty.
    #[must_use]
    pub fn after(self, old: View<'_>, new: View<'_>, old_tables: &Tables, tables: &Tables) -> ReceiverChoice {
        if vxlan_networks(tables).any(has_static_remotes) {
            return ReceiverChoice::StaticRemote;
        }
        if vxlan_networks(tables).any(|network| network.lan_port().is_some()) {
            return ReceiverChoice::Lan;
        }

        let mut has_new_guest = false;
        for (endpoint, _) in changed_interfaces(old, new).into_iter().filter_map(|(_, after)| after) {
            let encapsulation = new.network(&endpoint.network).and_then(crate::Network::encapsulation);
            if !encapsulation.is_some_and(Encapsulation::may_use_kernel) {
                continue;
            }

            // The relay of `vm ssh` talks only to a guest on this host.
            let Some(container) = new.local.container(&endpoint.container) else { continue };
            if container.kind.sockets().is_some() {
                has_new_guest = true;
            } else if !container.labels().contains_key(RELAY_LABEL) {
                return ReceiverChoice::Container;
            }
        }

        if self == ReceiverChoice::Guests || (has_new_guest && !has_members(old_tables)) {
            return ReceiverChoice::Guests;
        }
        if has_members(tables) { self } else { ReceiverChoice::NoMembers }
    }

    pub fn wants_device(self) -> bool {
        self != ReceiverChoice::Guests
    }

    /// Returns the explanation that `info` shows.
    pub fn reason(self) -> &'static str {
        match self {
            ReceiverChoice::NoMembers => "no virtual machine has joined an unencrypted overlay network",
            ReceiverChoice::Guests => "only virtual machines have joined unencrypted overlay networks",
            ReceiverChoice::Container => "a container or the host has joined an unencrypted overlay network",
            ReceiverChoice::Lan => "an unencrypted overlay network has used a parent interface",
            ReceiverChoice::StaticRemote => "a network has used vxlan.remote",
        }
    }
}

fn vxlan_networks(tables: &Tables) -> impl Iterator<Item = &Network> {
    let networks = tables.networks.values().map(AsRef::as_ref);
    networks.filter(|network: &&Network| network.overlay.is_some() && network.encapsulation.may_use_kernel())
}

fn has_static_remotes(network: &Network) -> bool {
    network.overlay.as_ref().is_some_and(|overlay| !overlay.static_vteps.is_empty())
}

fn has_members(tables: &Tables) -> bool {
    vxlan_networks(tables).any(|network| !network.ports.is_empty())
}
