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

use super::{Tables, View, changed_interfaces};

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
    let is_here = |vni: &Vni| known.networks.contains_key(vni);

    for (before, after) in changed_interfaces(old, new) {
        // The lease of a local container is not announced, because it may still fail its ARP probe.
        if let Some((endpoint, interface)) = after
            && let Some(vni) =
                new.network(&endpoint.network).filter(|n| n.has_parent()).map(|n| n.vni).filter(is_here)
        {
            moves.on_lan.extend(interface.addresses().map(|ip| Announcement { vni, ip, mac: interface.mac }));
        }

        for (view, connected, to) in [(old, before, &mut moves.gone), (new, after, &mut moves.come)] {
            let Some((endpoint, interface)) = connected else { continue };
            let network = view.network(&endpoint.network).filter(|n| n.driver == Driver::Bridge);
            let Some(vni) = network.map(|n| n.vni).filter(is_here) else { continue };
            to.extend(interface.addresses().map(|ip| Announcement { vni, ip, mac: interface.mac }));
        }
    }

    if old.me != new.me {
        return moves;
    }

    for change in new.shared.changed_leases(old.shared) {
        if let Some(lease) = change.after.filter(|lease| change.before.is_none() && lease.node != new.me)
            && let Some(network) =
                new.shared.network(&lease.network).filter(|n| n.options.parent_node.is_some())
        {
            let (vni, mac) = (network.vni, lease.addresses.mac);
            moves.on_lan.extend(lease.addresses.ips().map(|ip| Announcement { vni, ip, mac }));
        }

        for (view, lease, to) in [(old, change.before, &mut moves.gone), (new, change.after, &mut moves.come)]
        {
            let Some(lease) = lease else { continue };
            let network = view.shared.network(&lease.network);
            let Some(vni) = network.map(|n| n.vni).filter(is_here) else { continue };
            let mac = lease.addresses.mac;
            to.extend(lease.addresses.ips().map(|ip| Announcement { vni, ip, mac }));
        }
    }

    moves
}
