//! The decision about a frame: a pure function of the tables, the forwarding database and the frame.

use std::net::IpAddr;
use std::time::Instant;

use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_proto::wire::neighbor::solicited;

use super::fdb::{Fdb, Location};
use super::guard::{self, Refusal, Source};
use super::ingress::{EntryPoint, Ingress, Side};
use super::tables::{Network, Overlay, Tables};
use super::verdict::{DropReason, Verdict};
use super::{flood, flow, host_port, neighbor, wire};
use crate::frame::Frame;
use crate::gateway;

/// A verdict, and what has to be recorded because of the frame: see [`Forwarder::record`](super::Forwarder::record).
#[derive(Debug, Clone, Copy)]
pub struct Decision<'t> {
    /// The frame's network and its place there; `None` if the tables do not know where it came from.
    pub entry: Option<EntryPoint<'t>>,
    pub verdict: Verdict,
    /// Source address that is learned at the point of entry.
    pub learn: Option<MacAddr>,
    /// Limit that the frame is counted against.
    pub charge: Option<Budget>,
    /// Whether the frame belongs to a flow between a container here and a client of another node.
    pub is_carried: bool,
    /// Change to make in such a frame before it is delivered. It is set when the decision is recorded.
    pub rewrite: Option<flow::PortRewrite>,
}

/// A limit on frames from one port or tunnel endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Budget {
    /// Flooded frames, and questions for neighbours that the switch answers.
    Storm,
    Gateway,
}

/// Decides about a frame. Reads only; the same arguments give the same decision.
#[inline]
pub fn decide<'t>(
    tables: &'t Tables,
    fdb: &Fdb,
    frame: &Frame<'_>,
    ingress: Ingress,
    now: Instant,
) -> Decision<'t> {
    let decision = Decision {
        entry: None,
        verdict: Verdict::Drop(DropReason::UnknownPort),
        learn: None,
        charge: None,
        is_carried: false,
        rewrite: None,
    };
    let drop = |entry, reason| Decision { entry, verdict: Verdict::Drop(reason), ..decision };
    let entry = match EntryPoint::find(tables, ingress) {
        Ok(entry) => entry,
        Err(reason) => return drop(None, reason),
    };
    if is_forwarded(tables, &entry, frame) {
        return drop(Some(entry), DropReason::GuardUnleased);
    }
    if entry.network.kind == NetworkKind::Wire {
        let verdict = match wire::other_end(tables, &entry) {
            Verdict::Port(to) => give(tables, entry.network, frame, to),
            other => other,
        };
        return Decision { entry: Some(entry), verdict, ..decision };
    }
    if let Err(reason) = check_entry(tables, &entry, frame) {
        let carried = Some(reason).filter(|reason| *reason == DropReason::BadSource);
        return carried
            .and_then(|_| carry(tables, entry, frame))
            .unwrap_or_else(|| drop(Some(entry), reason));
    }
    let source = match guard::check(&entry, frame.ethernet()) {
        Ok(source) => source,
        Err(Refusal::Drop(reason)) => return drop(Some(entry), reason),
        Err(Refusal::Defend(owner)) => {
            let Some(defender) = defender(&entry, owner) else {
                return drop(Some(entry), DropReason::Isolated);
            };
            let verdict = Verdict::Neighbor(defender);
            let charge = Some(Budget::Storm);
            return Decision { entry: Some(entry), verdict, charge, ..decision };
        }
    };
    let verdict = find_receiver(tables, fdb, frame, &entry, now);
    // Nothing else for the gateway leaves by a tunnel.
    let is_carried = matches!(verdict, Verdict::Tunnel(_)) && is_for_gateway(entry.network, frame);
    let charge = match verdict {
        Verdict::Port(_) | Verdict::Tunnel(_) | Verdict::Uplink | Verdict::Drop(_) => None,
        Verdict::Flood | Verdict::Neighbor(_) => Some(Budget::Storm),
        Verdict::Gateway => Some(Budget::Gateway),
    };
    let learn = (source == Source::Unknown).then(|| frame.ethernet().source());
    Decision { entry: Some(entry), verdict, learn, charge, is_carried, rewrite: None }
}

/// Decides about a frame that another node's gateway sends to a container here, for a client that has connected to that node.
#[cold]
fn carry<'t>(tables: &'t Tables, entry: EntryPoint<'t>, frame: &Frame<'_>) -> Option<Decision<'t>> {
    let Side::Tunnel(vtep) = entry.side else { return None };
    let ethernet = frame.ethernet();
    let is_gateway = entry.network.gateway.is_some_and(|gateway| gateway.mac == ethernet.source());
    let to = *entry.network.endpoints.get(&ethernet.destination())?;
    let is_carried = is_gateway && tables.vteps.contains(&vtep) && flow::is_of_flow(frame);
    let verdict = give(tables, entry.network, frame, to);
    let decision =
        Decision { entry: Some(entry), verdict, learn: None, charge: None, is_carried, rewrite: None };
    is_carried.then_some(Decision { is_carried: matches!(verdict, Verdict::Port(_)), ..decision })
}

/// Whether the host sends a packet of others into a network without addresses. In all other networks, [`guard`] looks at that.
#[inline]
fn is_forwarded(tables: &Tables, entry: &EntryPoint<'_>, frame: &Frame<'_>) -> bool {
    let network = entry.network;
    let is_host = || entry.port().is_some() && entry.port() == network.host_port;
    !network.kind.has_addresses() && is_host() && !host_port::is_own(tables, network, frame)
}

#[inline]
fn check_entry(tables: &Tables, entry: &EntryPoint<'_>, frame: &Frame<'_>) -> Result<(), DropReason> {
    let network = entry.network;
    if let Side::Tunnel(vtep) = entry.side {
        if !tables.accepts(network, vtep) {
            return Err(DropReason::UnknownVtep);
        }
        if !may_cross(tables, network, frame, vtep) {
            return Err(DropReason::InnerVlan);
        }
    }
    let source = frame.ethernet().source();
    if !source.is_unicast() || network.gateway.is_some_and(|gateway| gateway.mac == source) {
        return Err(DropReason::BadSource);
    }
    let destination = frame.ethernet().destination();
    if is_link_local(destination) && !passes_bridge(network, destination) {
        return Err(DropReason::LinkLocal);
    }
    match entry.side {
        Side::Port(_, port) if frame.packet_bytes() > port.mtu as usize => Err(DropReason::Oversized),
        _ => Ok(()),
    }
}

#[inline]
fn is_for_gateway(network: &Network, frame: &Frame<'_>) -> bool {
    network.gateway.is_some_and(|gateway| gateway.mac == frame.ethernet().destination())
}

#[inline]
fn find_receiver(
    tables: &Tables,
    fdb: &Fdb,
    frame: &Frame<'_>,
    entry: &EntryPoint<'_>,
    now: Instant,
) -> Verdict {
    let network = entry.network;
    let destination = frame.ethernet().destination();
    if is_for_gateway(network, frame) {
        let leaves = network.gateway.is_some_and(|gateway| gateway::is_transit(&gateway, frame));
        if !leaves {
            return for_switch(Verdict::Gateway, entry);
        }
        return match &network.overlay {
            Some(overlay) => leave(tables, overlay, fdb, frame, entry, now),
            None => Verdict::Uplink,
        };
    }
    let is_host = entry.port().is_some() && entry.port() == network.host_port;
    if network.is_isolated && !is_host {
        return isolated(tables, frame, entry);
    }
    if destination.is_multicast() {
        return answer(frame, entry).unwrap_or_else(|| flood(tables, frame, entry));
    }
    let location = network.location(destination).or_else(|| {
        // A frame says where its sender is, whether that is learned already or not.
        let is_own = destination == frame.ethernet().source();
        if is_own { Some(entry.location()) } else { fdb.look_up(entry.vni, destination, now) }
    });
    match location {
        Some(Location::Port(to)) if entry.port() == Some(to) => Verdict::Drop(DropReason::Hairpin),
        Some(Location::Port(to)) if tables.is_member(entry.vni, to) => give(tables, network, frame, to),
        Some(Location::Vtep(_)) if entry.port().is_none() => Verdict::Drop(DropReason::SplitHorizon),
        Some(Location::Vtep(to)) if tables.accepts(network, to) => {
            if may_cross(tables, network, frame, to) {
                Verdict::Tunnel(to)
            } else {
                Verdict::Drop(DropReason::InnerVlan)
            }
        }
        _ => flood(tables, frame, entry),
    }
}

/// The verdict on a container's frame in an isolated network, if it is not for the gateway's MAC address: besides the gateway, only
/// the host itself gets any.
fn isolated(tables: &Tables, frame: &Frame<'_>, entry: &EntryPoint<'_>) -> Verdict {
    let network = entry.network;
    let destination = frame.ethernet().destination();
    let is_for_all = destination.is_multicast();
    if is_for_all && answer(frame, entry) == Some(Verdict::Gateway) {
        return Verdict::Gateway;
    }
    match network.host_port.filter(|_| entry.port().is_some()) {
        Some(host) if is_for_all && host_port::admits(tables, network, frame) => Verdict::Port(host),
        Some(host) if network.location(destination) == Some(Location::Port(host)) => {
            give(tables, network, frame, host)
        }
        _ => Verdict::Drop(DropReason::Isolated),
    }
}

/// The MAC address in the answer to a probe. In an isolated network, a container learns that an address is taken, and not the MAC
/// address of the other container that has it: the gateway's stands for it.
fn defender(entry: &EntryPoint<'_>, owner: MacAddr) -> Option<MacAddr> {
    let network = entry.network;
    let is_host = |location| network.host_port.is_some_and(|host| location == Some(Location::Port(host)));
    let is_hidden =
        network.is_isolated && !is_host(Some(entry.location())) && !is_host(network.location(owner));
    if is_hidden { network.gateway.map(|gateway| gateway.mac) } else { Some(owner) }
}

#[inline]
fn give(tables: &Tables, network: &Network, frame: &Frame<'_>, to: PortId) -> Verdict {
    if network.host_port == Some(to) && !host_port::admits(tables, network, frame) {
        return Verdict::Drop(DropReason::GuardHost);
    }
    Verdict::Port(to)
}

/// The verdict on a packet that leaves an overlay network: by this host, or by the one whose client it answers.
fn leave(
    tables: &Tables,
    overlay: &Overlay,
    fdb: &Fdb,
    frame: &Frame<'_>,
    entry: &EntryPoint<'_>,
    now: Instant,
) -> Verdict {
    if entry.port().is_none() {
        let is_answer = overlay.remote_ports.contains_key(&frame.ethernet().source());
        return if is_answer { Verdict::Uplink } else { Verdict::Drop(DropReason::GatewayUnhandled) };
    }
    match fdb.flows().find(entry.vni, frame, now) {
        Some(vtep) if tables.vteps.contains(&vtep) => Verdict::Tunnel(vtep),
        _ => Verdict::Uplink,
    }
}

/// The verdict on a question that the switch itself can answer; `None` for all other frames.
fn answer(frame: &Frame<'_>, entry: &EntryPoint<'_>) -> Option<Verdict> {
    let network = entry.network;
    let target = solicited(frame.ethernet())?;
    if let Some(gateway) = &network.gateway
        && (gateway.ipv4.map(IpAddr::V4) == Some(target) || gateway.ipv6.map(IpAddr::V6) == Some(target))
    {
        return Some(for_switch(Verdict::Gateway, entry));
    }
    network.overlay.as_ref().filter(|_| entry.port().is_some())?;
    neighbor::owner(network, target, frame.ethernet().source()).map(Verdict::Neighbor)
}

/// Drops frames for the switch itself that come from tunnels: their own host has the same gateway.
fn for_switch(verdict: Verdict, entry: &EntryPoint<'_>) -> Verdict {
    if entry.port().is_some() { verdict } else { Verdict::Drop(DropReason::GatewayUnhandled) }
}

/// Whether the frame has no VLAN tag, or the tunnel endpoint exchanges tagged frames.
fn may_cross(tables: &Tables, network: &Network, frame: &Frame<'_>, vtep: IpAddr) -> bool {
    !frame.is_tagged() || network.overlay.as_ref().is_some_and(|overlay| tables.takes_tags(overlay, vtep))
}

fn flood(tables: &Tables, frame: &Frame<'_>, entry: &EntryPoint<'_>) -> Verdict {
    let entry = Some(*entry);
    if flood::ports(tables, frame, entry).next().is_some()
        || flood::vteps(tables, frame, entry).next().is_some()
    {
        Verdict::Flood
    } else if frame.is_tagged() && flood::has_vteps(entry) {
        Verdict::Drop(DropReason::InnerVlan)
    } else {
        Verdict::Drop(DropReason::NoReceiver)
    }
}

/// Whether frames to a link-local address are passed on all the same: those of spanning tree, in a network without addresses. Its
/// members may be bridges, which find loops only if one between them that has no spanning tree does that, as Linux's own.
fn passes_bridge(network: &Network, destination: MacAddr) -> bool {
    network.kind == NetworkKind::Unaddressed && destination == SPANNING_TREE
}

/// The address of all bridges (IEEE 802.1Q table 8-1).
const SPANNING_TREE: MacAddr = MacAddr([0x01, 0x80, 0xc2, 0, 0, 0]);

/// 01:80:c2:00:00:00 to 0f (IEEE 802.1Q table 8-1).
fn is_link_local(mac: MacAddr) -> bool {
    matches!(mac.0, [0x01, 0x80, 0xc2, 0, 0, 0..=0x0f])
}
