//! Announcements of IP addresses whose MAC address has changed.
//!
//! An IP address can be reused with a different MAC address, if the user or the container runtime chose the MAC address. Other
//! containers would keep sending to the old MAC address for half a minute, until their kernels resolve the IP address again. This
//! node therefore announces the new MAC address on the owner's behalf, as specified in RFC 5227 section 3 and RFC 4861 section
//! 7.2.6. Kernels without a cache entry for the IP address ignore the announcement.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use vswitch_proto::command::Driver;
use vswitch_proto::id::{MacAddr, Vni};

use super::{Connected, Tables, View, changed_interfaces};
use crate::shared::Lease;

/// Maximum number of released addresses to remember. When the limit is exceeded, all of them are discarded.
const LEFT_MAX: usize = 65_536;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Announcement {
    pub vni: Vni,
    pub ip: IpAddr,
    pub mac: MacAddr,
}

/// Addresses removed from and added to networks that already existed on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Moves {
    pub gone: Vec<Announcement>,
    pub come: Vec<Announcement>,
    /// Addresses that this node must announce to a LAN, where any machine may have had them before.
    pub on_lan: Vec<Announcement>,
}

/// IP addresses that currently have no owner, but may still be in the containers' neighbor caches.
#[derive(Debug, Default)]
pub struct Left {
    /// Last MAC address of each such IP address.
    macs: HashMap<(Vni, IpAddr), MacAddr>,
    /// The networks whose containers may know addresses that were released before the daemon started.
    inherited: HashSet<Vni>,
}

impl Left {
    /// Records the networks that already have containers on this node when the daemon starts.
    pub fn inherit(&mut self, tables: &Tables) {
        let used = tables.networks.iter().filter(|(_, network)| !network.ports.is_empty());
        self.inherited.extend(used.map(|(vni, _)| *vni));
    }

    /// Records released addresses, and returns the addresses that were, or may have been, reassigned with a different MAC address.
    pub fn follow(&mut self, moves: Moves) -> Vec<Announcement> {
        if self.macs.len() + moves.gone.len() > LEFT_MAX {
            self.macs.clear();
        }
        self.macs.extend(moves.gone.iter().map(|gone| ((gone.vni, gone.ip), gone.mac)));

        let mut come = moves.come;
        come.retain(|come| match self.macs.remove(&(come.vni, come.ip)) {
            Some(before) => before != come.mac,
            None => self.inherited.contains(&come.vni),
        });
        come
    }
}

/// Collects the IP addresses that were added or removed, in networks that already had a forwarding table on this node.
pub(super) fn moves(old: View<'_>, new: View<'_>, known: &Tables) -> Moves {
    let mut moves = Moves::default();
    for (before, after) in changed_interfaces(old, new) {
        if let Some((endpoint, interface)) = after
            && let Some(network) = new.network(&endpoint.network)
            && network.has_parent()
            && known.networks.contains_key(&network.vni)
        {
            moves.on_lan.extend(announcements(network.vni, interface.mac, interface.addresses()));
        }

        add_bridge_interface(old, known, before, &mut moves.gone);
        add_bridge_interface(new, known, after, &mut moves.come);
    }

    if old.me != new.me {
        return moves;
    }

    for change in new.shared.changed_leases(old.shared) {
        // A local container is announced when it gets its interface, because its lease may still fail the ARP probe.
        if change.before.is_none()
            && let Some(lease) = change.after
            && lease.node != new.me
            && let Some(network) = new.shared.network(&lease.network)
            && network.options.parent_node.is_some()
        {
            moves.on_lan.extend(announcements(network.vni, lease.addresses.mac, lease.addresses.ips()));
        }

        add_lease(old, known, change.before, &mut moves.gone);
        add_lease(new, known, change.after, &mut moves.come);
    }

    moves
}

/// Adds the addresses of an interface to `list`, if its network is a bridge network with a table in `known`.
fn add_bridge_interface(
    view: View<'_>,
    known: &Tables,
    connected: Option<Connected<'_>>,
    list: &mut Vec<Announcement>,
) {
    let Some((endpoint, interface)) = connected else { return };
    let Some(network) = view.network(&endpoint.network) else { return };
    if network.driver == Driver::Bridge && known.networks.contains_key(&network.vni) {
        list.extend(announcements(network.vni, interface.mac, interface.addresses()));
    }
}

/// Adds the addresses of a lease to `list`, if its network has a table in `known`.
fn add_lease(view: View<'_>, known: &Tables, lease: Option<&Lease>, list: &mut Vec<Announcement>) {
    let Some(lease) = lease else { return };
    let Some(network) = view.shared.network(&lease.network) else { return };
    if known.networks.contains_key(&network.vni) {
        list.extend(announcements(network.vni, lease.addresses.mac, lease.addresses.ips()));
    }
}

fn announcements(
    vni: Vni,
    mac: MacAddr,
    ips: impl Iterator<Item = IpAddr>,
) -> impl Iterator<Item = Announcement> {
    ips.map(move |ip| Announcement { vni, ip, mac })
}
