//! The forwarding decision, a pure function of the tables, the forwarding database and the frame.

use std::net::IpAddr;
use std::time::Instant;

use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_proto::wire::neighbor::solicited;

use super::fdb::Fdb;
use super::guard::{self, Refusal, Source};
use super::verdict::Verdict;
use super::{flood, flow, host_filter, neighbor, wire};
use crate::drops::DropReason;
use crate::frame::Frame;
use crate::gateway::{self, guest};
use crate::link;
use crate::tables::{EntryPoint, Ingress, Location, Network, Overlay, Side, Tables};

/// The verdict for a frame, and the side effects that [`Forwarder::record`](super::Forwarder::record) must apply.
#[derive(Debug, Clone, Copy)]
pub struct Decision<'t> {
    /// The frame's network and its ingress port or tunnel, or `None` if the ingress is not in the tables.
    pub entry: Option<EntryPoint<'t>>,
    pub verdict: Verdict,
    /// The source MAC address to learn at the ingress, if any.
    pub learn: Option<MacAddr>,
    /// The rate limit that the frame is charged to, if any.
    pub charge: Option<Budget>,
    /// Whether the frame belongs to a flow between a local container and a client that connected to a published port on another
    /// node.
    pub is_carried: bool,
    /// How to rewrite the client's address and port in the frame, if `is_carried` is true. `Forwarder::record` sets this field.
    pub rewrite: Option<flow::ClientRewrite>,
}

impl<'t> Decision<'t> {
    /// Returns a decision that has no side effects.
    #[inline]
    fn new(entry: Option<EntryPoint<'t>>, verdict: Verdict) -> Decision<'t> {
        Decision { entry, verdict, learn: None, charge: None, is_carried: false, rewrite: None }
    }

    #[inline]
    fn dropped(entry: EntryPoint<'t>, reason: DropReason) -> Decision<'t> {
        Decision::new(Some(entry), Verdict::Drop(reason))
    }
}

/// Selects one of the rate limits that apply per port or tunnel endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Budget {
    /// The limit for flooded frames, and for ARP requests and neighbor solicitations that the switch answers.
    Storm,
    Gateway,
}

/// Decides where a frame goes. It has no side effects, so the same arguments always give the same decision.
#[inline]
pub fn decide<'t>(
    tables: &'t Tables,
    fdb: &Fdb,
    frame: &Frame<'_>,
    ingress: Ingress,
    now: Instant,
) -> Decision<'t> {
    let entry = match EntryPoint::find(tables, ingress) {
        Ok(entry) => entry,
        Err(reason) => return Decision::new(None, Verdict::Drop(reason)),
    };

    if is_routed_by_host(tables, &entry, frame) {
        return Decision::dropped(entry, DropReason::GuardUnleased);
    }

    // A wire is a point-to-point network, which has no port security, address lookup or learning.
    if entry.network.kind == NetworkKind::Wire {
        return Decision::new(Some(entry), cross_wire(tables, &entry, frame));
    }

    if let Err(reason) = check_entry(tables, &entry, frame) {
        // The gateway's MAC address is a bad source, except in the packets that another node relays for its clients.
        if reason == DropReason::BadSource
            && let Some(carried) = carry_from_client(tables, entry, frame)
        {
            return carried;
        }
        return Decision::dropped(entry, reason);
    }

    let port_security = match entry.network.lan {
        None => guard::check(&entry, frame.ethernet()),
        Some(_) if bypasses_encryption(tables, &entry, frame) => Err(DropReason::EgressIsolated.into()),
        Some(_) => guard::check_on_lan(&tables.outside, &entry, frame),
    };
    let source = match port_security {
        Ok(source) => source,
        Err(Refusal::Drop(reason)) => return Decision::dropped(entry, reason),
        Err(Refusal::Defend(owner)) => return defend_address(entry, owner),
    };

    let verdict = find_receiver(tables, fdb, frame, &entry, now);

    // A frame addressed to the gateway is sent into a tunnel only if it is a reply to a client that connected through another
    // node.
    let is_carried = matches!(verdict, Verdict::Tunnel(_)) && is_for_gateway(entry.network, frame);
    let charge = match verdict {
        Verdict::Port(_) | Verdict::Tunnel(_) | Verdict::Nat | Verdict::Drop(_) => None,
        Verdict::Flood | Verdict::Neighbor(_) => Some(Budget::Storm),
        Verdict::Gateway => Some(Budget::Gateway),
    };
    let learn = match source {
        Source::Unknown => Some(frame.ethernet().source()),
        Source::Registered | Source::Lan => None,
    };

    Decision { entry: Some(entry), verdict, learn, charge, is_carried, rewrite: None }
}

/// Returns the verdict for a frame that enters one end of a wire.
#[inline]
fn cross_wire(tables: &Tables, entry: &EntryPoint<'_>, frame: &Frame<'_>) -> Verdict {
    let verdict = wire::other_end(tables, entry);
    let Verdict::Port(to) = verdict else { return verdict };

    // The checksum could overwrite the VLAN tag that the parent interface inserts.
    if guard::checksum::starts_in_header(frame) && entry.network.lan_port() == Some(to) {
        return Verdict::Drop(DropReason::BadVnetHdr);
    }

    deliver_to_port(tables, entry.network, frame, to)
}

/// Decides how to deliver a packet that another node's gateway relays from a client of a published port to a local container.
/// Returns `None` for any other frame.
#[cold]
fn carry_from_client<'t>(
    tables: &'t Tables,
    entry: EntryPoint<'t>,
    frame: &Frame<'_>,
) -> Option<Decision<'t>> {
    let Side::Tunnel(vtep) = entry.side else { return None };
    let ethernet = frame.ethernet();
    let to = *entry.network.endpoints.get(&ethernet.destination())?;

    let is_from_gateway = entry.network.gateway.is_some_and(|gateway| gateway.mac == ethernet.source());
    let is_relayed = is_from_gateway && tables.vteps.contains(&vtep) && flow::has_relayed_protocol(frame);
    if !is_relayed {
        return None;
    }

    let verdict = deliver_to_port(tables, entry.network, frame, to);
    let is_carried = matches!(verdict, Verdict::Port(_));
    Some(Decision { is_carried, ..Decision::new(Some(entry), verdict) })
}

/// Returns whether the host is routing another machine's packet into a network that has no IP addresses. In networks with IP
/// addresses, [`guard`] checks this instead.
#[inline]
fn is_routed_by_host(tables: &Tables, entry: &EntryPoint<'_>, frame: &Frame<'_>) -> bool {
    let network = entry.network;
    !network.kind.has_addresses() && entry.is_host() && !host_filter::is_own(tables, network, frame)
}

/// Applies the checks that precede port security, and that hold even if port security is off.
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

    if !guard::checksum::is_harmless(frame) {
        return Err(DropReason::BadVnetHdr);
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

/// Returns the verdict for a frame that has passed all checks of its sender, based on its destination.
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
        let is_transit = network.gateway.is_some_and(|gateway| gateway::is_transit(&gateway, frame));
        if !is_transit || guest::is_request(tables, entry, frame) {
            return for_switch(Verdict::Gateway, entry);
        }
        return match &network.overlay {
            Some(overlay) => route_out(tables, overlay, fdb, frame, entry, now),
            None => Verdict::Nat,
        };
    }

    if destination.is_multicast() && guest::is_request(tables, entry, frame) {
        return Verdict::Gateway;
    }
    if network.is_isolated && !entry.is_host() {
        return isolated(tables, frame, entry);
    }

    if destination.is_multicast() {
        return answer_solicitation(frame, entry).unwrap_or_else(|| flood(tables, frame, entry));
    }

    let location = match network.location(destination) {
        Some(registered) => Some(registered),
        // If the destination MAC address equals the source, the destination is at the ingress, even if the address is not learned
        // yet.
        None if destination == frame.ethernet().source() => Some(entry.location()),
        None => fdb.look_up(entry.vni, destination, now),
    };

    // In a network with a LAN, an unknown destination is assumed to be on the LAN. Such a frame from the LAN itself is therefore
    // dropped instead of flooded: it may be the host's traffic for other machines.
    match location.or_else(|| network.lan.as_ref()?.location) {
        Some(Location::Port(to)) if entry.port() == Some(to) => Verdict::Drop(DropReason::Hairpin),
        Some(Location::Port(to)) if tables.is_member(entry.vni, to) => {
            deliver_to_port(tables, network, frame, to)
        }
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

/// Returns the verdict for a frame that a container in an isolated network sends to any MAC address other than the gateway's.
/// Only the gateway and the host itself can receive such a frame.
fn isolated(tables: &Tables, frame: &Frame<'_>, entry: &EntryPoint<'_>) -> Verdict {
    let network = entry.network;
    let destination = frame.ethernet().destination();
    let is_for_all = destination.is_multicast();
    if is_for_all && answer_solicitation(frame, entry) == Some(Verdict::Gateway) {
        return Verdict::Gateway;
    }

    let (Some(host), Side::Port(..)) = (network.host, entry.side) else {
        return Verdict::Drop(DropReason::Isolated);
    };

    if is_for_all && host_filter::admits(tables, network, frame) {
        return Verdict::Port(host);
    }

    if network.location(destination) == Some(Location::Port(host)) {
        return deliver_to_port(tables, network, frame, host);
    }

    Verdict::Drop(DropReason::Isolated)
}

/// Decides how to answer a duplicate address probe for an IP address that is registered to `owner`.
#[inline]
fn defend_address(entry: EntryPoint<'_>, owner: MacAddr) -> Decision<'_> {
    let Some(defender) = defender(&entry, owner) else {
        return Decision::dropped(entry, DropReason::Isolated);
    };
    Decision { charge: Some(Budget::Storm), ..Decision::new(Some(entry), Verdict::Neighbor(defender)) }
}

/// Returns the MAC address to put in the reply to a duplicate address probe. An isolated network replies with the gateway's MAC
/// address, so that the container learns that the IP address is taken, but not by whom.
fn defender(entry: &EntryPoint<'_>, owner: MacAddr) -> Option<MacAddr> {
    let network = entry.network;
    let is_owned_by_host = network.host.is_some_and(|host| network.endpoints.get(&owner) == Some(&host));
    let is_hidden = network.is_isolated && !entry.is_host() && !is_owned_by_host;
    if is_hidden { network.gateway.map(|gateway| gateway.mac) } else { Some(owner) }
}

/// Returns the verdict that sends a frame to a port. A frame to the host's own port is dropped if the host filter rejects it.
#[inline]
fn deliver_to_port(tables: &Tables, network: &Network, frame: &Frame<'_>, to: PortId) -> Verdict {
    if network.host == Some(to) && !host_filter::admits(tables, network, frame) {
        return Verdict::Drop(DropReason::GuardHost);
    }
    Verdict::Port(to)
}

/// Returns the verdict for a packet that is routed out of an overlay network. If the packet is a reply to a client that connected
/// to a published port on another node, it is tunneled to that node. Other packets from local containers go to this host's NAT
/// gateway.
fn route_out(
    tables: &Tables,
    overlay: &Overlay,
    fdb: &Fdb,
    frame: &Frame<'_>,
    entry: &EntryPoint<'_>,
    now: Instant,
) -> Verdict {
    if entry.port().is_none() {
        // From a tunnel, the gateway accepts only the replies of remote containers whose published ports this host serves.
        let is_answer = overlay.remote_ports.contains_key(&frame.ethernet().source());
        return if is_answer { Verdict::Nat } else { Verdict::Drop(DropReason::GatewayUnhandled) };
    }
    match fdb.flows().find(entry.vni, frame, now) {
        Some(vtep) if tables.vteps.contains(&vtep) => Verdict::Tunnel(vtep),
        _ => Verdict::Nat,
    }
}

/// Returns the verdict for an ARP request or neighbor solicitation that the switch can answer itself, or `None` for any other
/// frame.
fn answer_solicitation(frame: &Frame<'_>, entry: &EntryPoint<'_>) -> Option<Verdict> {
    let network = entry.network;
    let target = solicited(frame.ethernet())?;
    if let Some(gateway) = &network.gateway
        && (gateway.ipv4.map(IpAddr::V4) == Some(target) || gateway.ipv6.map(IpAddr::V6) == Some(target))
    {
        return Some(for_switch(Verdict::Gateway, entry));
    }

    let is_from_local_endpoint = entry.port().is_some() && entry.port() != network.lan_port();
    if network.overlay.is_none() || !is_from_local_endpoint {
        return None;
    }

    neighbor::owner(network, target, frame.ethernet().source()).map(Verdict::Neighbor)
}

/// Returns `verdict` if the frame came from a local port, or a drop if it came from a tunnel. Each host runs the gateway for its
/// own containers only.
fn for_switch(verdict: Verdict, entry: &EntryPoint<'_>) -> Verdict {
    if entry.port().is_some() { verdict } else { Verdict::Drop(DropReason::GatewayUnhandled) }
}

/// Returns whether the frame may be exchanged with a tunnel endpoint. VLAN-tagged frames require an endpoint that supports tags.
#[inline]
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

/// Returns whether a frame to a link-local MAC address is forwarded instead of dropped. Only spanning tree frames (BPDUs) in a
/// network without IP addresses are forwarded, as on a Linux bridge without STP. The network's members may be bridges, which need
/// BPDUs to detect loops.
fn passes_bridge(network: &Network, destination: MacAddr) -> bool {
    network.kind == NetworkKind::Unaddressed && destination == SPANNING_TREE
}

/// The Bridge Group Address, used by spanning tree (IEEE 802.1Q table 8-1).
const SPANNING_TREE: MacAddr = MacAddr([0x01, 0x80, 0xc2, 0, 0, 0]);

/// Returns whether a virtual machine sends to one of its encrypted networks through another card. It does so when that network's card has
/// lost its link, and the packet would cross the LAN unencrypted.
fn bypasses_encryption(tables: &Tables, entry: &EntryPoint<'_>, frame: &Frame<'_>) -> bool {
    let Some(guest) = entry.port().and_then(|port| tables.guests.get(&port)) else { return false };
    let subnets = &guest.encrypted_subnets;
    !subnets.is_empty() && link::destination(frame.bytes()).is_some_and(|ip| subnets.contains(ip))
}

/// Returns whether an address is in the reserved range 01:80:c2:00:00:00 to 01:80:c2:00:00:0f (IEEE 802.1Q table 8-1).
fn is_link_local(mac: MacAddr) -> bool {
    matches!(mac.0, [0x01, 0x80, 0xc2, 0, 0, 0..=0x0f])
}
