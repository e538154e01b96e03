//! Selects the receivers of a flooded frame.
//!
//! Every other host in the network receives its own copy (head-end replication). Frames from a tunnel go only to local ports
//! (split horizon), so no frame can loop between hosts.

use std::net::IpAddr;

use vswitch_proto::command::ImpairmentRule;
use vswitch_proto::id::{MacAddr, PortId};

use super::host_filter;
use crate::frame::Frame;
use crate::link;
use crate::tables::{EntryPoint, Location, Network, Overlay, Receivers, Side, Tables};

/// Returns the ports that receive a flooded frame, in ascending order. These are all ports of the network except the ingress
/// port. The host's own port is included only if the host may receive the frame.
pub fn ports<'t>(
    tables: &'t Tables,
    frame: &Frame<'_>,
    entry: Option<EntryPoint<'t>>,
) -> impl Iterator<Item = PortId> + use<'t> {
    let refused = if let Some(entry) = entry
        && let Some(host) = entry.network.host
        && !host_filter::admits(tables, entry.network, frame)
    {
        Some(host)
    } else {
        None
    };

    entry.into_iter().flat_map(move |entry| {
        let members = entry.network.ports.iter().copied().filter(move |&to| refused != Some(to));
        members.filter(move |&to| entry.port() != Some(to) && tables.is_member(entry.vni, to))
    })
}

/// Returns the receivers that a partition may cut off from a frame. This applies only to IP packets. As with the rules themselves, ARP and
/// neighbor discovery pass. `has_cut` says whether a rule with a schedule loses every packet at the moment.
#[inline]
pub fn cut_off<'t, F: Fn(&ImpairmentRule) -> bool>(
    tables: &'t Tables,
    frame: &Frame<'_>,
    entry: Option<EntryPoint<'t>>,
    has_cut: F,
) -> Option<Partition<'t, F>> {
    if tables.partitions.is_empty() {
        return None;
    }

    let entry = entry?;
    let receivers = cut_off_from(tables, frame, entry.port()?)?;
    Some(Partition { network: entry.network, receivers, has_cut })
}

#[cold]
fn cut_off_from<'t>(tables: &'t Tables, frame: &Frame<'_>, sender: PortId) -> Option<&'t Receivers> {
    let cut_off = tables.partitions.get(&sender)?;
    if !cut_off.includes_unicast && !frame.ethernet().destination().is_multicast() {
        return None;
    }

    match link::destination(frame.bytes())? {
        IpAddr::V4(_) => Some(&cut_off.ipv4),
        IpAddr::V6(_) => Some(&cut_off.ipv6),
    }
}

/// The effect of a sender's partitions on one frame.
pub struct Partition<'t, F> {
    network: &'t Network,
    receivers: &'t Receivers,
    has_cut: F,
}

impl<F: Fn(&ImpairmentRule) -> bool> Partition<'_, F> {
    pub fn excludes_port(&self, port: PortId) -> bool {
        self.receivers.ports.get(&port).is_some_and(|rule| self.is_active(rule))
    }

    pub fn excludes_remote(&self, mac: MacAddr) -> bool {
        self.receivers.remotes.get(&mac).is_some_and(|rule| self.is_active(rule))
    }

    /// Whether another host must not flood the frame, because one of its endpoints is cut off. Each of its other endpoints then needs a
    /// copy that is addressed to it. Such copies cannot reach a LAN, so the host that connects one always gets the frame itself.
    pub fn excludes_host(&self, vtep: IpAddr) -> bool {
        let Some(overlay) = &self.network.overlay else { return false };
        if self.network.lan.as_ref().is_some_and(|lan| lan.location == Some(Location::Vtep(vtep))) {
            return false;
        }

        let mut remotes = self.receivers.remotes.iter();
        remotes.any(|(mac, rule)| overlay.remotes.get(mac) == Some(&vtep) && self.is_active(rule))
    }

    /// Returns the MAC addresses of all endpoints on another host.
    pub fn endpoints_at(&self, vtep: IpAddr) -> impl Iterator<Item = MacAddr> {
        let remotes = self.network.overlay.iter().flat_map(|overlay| &overlay.remotes);
        remotes.filter(move |(_, at)| **at == vtep).map(|(mac, _)| *mac)
    }

    fn is_active(&self, rule: &ImpairmentRule) -> bool {
        rule.impairment.is_partition() || (self.has_cut)(rule)
    }
}

/// Returns the tunnel endpoints that receive a flooded frame. A frame from a tunnel goes to none of them. A VLAN-tagged frame
/// goes only to those that support tags ([`Tables::takes_tags`]).
pub fn vteps<'t>(
    tables: &'t Tables,
    frame: &Frame<'_>,
    entry: Option<EntryPoint<'t>>,
) -> impl Iterator<Item = IpAddr> + Clone + use<'t> {
    let is_tagged = frame.is_tagged();
    overlay(entry).into_iter().flat_map(move |overlay| {
        let vteps = overlay.flood_vteps.iter().copied();
        vteps.filter(move |&vtep| !is_tagged || tables.takes_tags(overlay, vtep))
    })
}

/// Returns whether frames from this ingress can be flooded to any tunnel endpoint.
pub(super) fn has_vteps(entry: Option<EntryPoint<'_>>) -> bool {
    overlay(entry).is_some_and(|overlay| !overlay.flood_vteps.is_empty())
}

/// Returns the network's overlay, if it has one and the frame came from a local port.
fn overlay(entry: Option<EntryPoint<'_>>) -> Option<&Overlay> {
    let EntryPoint { network, side: Side::Port(..), .. } = entry? else { return None };
    network.overlay.as_ref()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use vswitch_proto::id::Vni;

    use super::*;
    use crate::forward::Ingress;
    use crate::forward::tests::{network, tables};

    #[test]
    fn flooded_frame_reaches_all_ports_but_the_senders() {
        let mut tables = tables(&[network(1, &[1, 2, 3]), network(2, &[4])]);
        let frame = Frame::complete(&[0; 60]).unwrap();
        let set = |tables: &Tables, id| {
            let entry = EntryPoint::find(tables, Ingress::Port(PortId(id))).ok();
            ports(tables, &frame, entry).map(|port| port.0).collect::<Vec<_>>()
        };
        assert_eq!(set(&tables, 2), [1, 3]);
        assert!(set(&tables, 4).is_empty());
        assert!(set(&tables, 5).is_empty());
        // Even with inconsistent tables, a frame must not leave its network.
        let network = tables.networks.get_mut(&Vni::new(1).unwrap()).unwrap();
        Arc::make_mut(network).ports.extend([PortId(4), PortId(9)]);
        assert_eq!(set(&tables, 2), [1, 3]);
    }
}
