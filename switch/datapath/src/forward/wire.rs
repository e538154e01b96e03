//! Wires: point-to-point networks in which every frame that enters one end leaves the other.
//!
//! A wire does not inspect, learn or check addresses, and only the link settings of its ends limit its traffic. It therefore
//! carries frames that a bridge would not forward, such as LLDP, LACP and spanning tree, and works even if both ends have the
//! same MAC address. If one end is the host itself, the usual [host filter](super::host_filter) still applies.

use std::net::IpAddr;

use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::PortId;

use super::verdict::Verdict;
use crate::drops::DropReason;
use crate::tables::{EntryPoint, Ingress, Side, Tables};

/// Returns the verdict for all frames from a port at one end of a wire, or `None` if the port is not in a wire. This does not
/// apply the filter for frames to the host (`host_filter.rs`).
pub fn wire_verdict(tables: &Tables, port: PortId) -> Option<Verdict> {
    let entry = EntryPoint::find(tables, Ingress::Port(port)).ok()?;
    if entry.network.kind != NetworkKind::Wire {
        return None;
    }

    Some(other_end(tables, &entry))
}

/// Returns the verdict for a frame in a wire. The caller must apply the host filter if the receiver is the host.
#[inline]
pub(super) fn other_end(tables: &Tables, entry: &EntryPoint<'_>) -> Verdict {
    let network = entry.network;
    let remote_end: Option<IpAddr> =
        network.overlay.as_ref().and_then(|overlay| overlay.flood_vteps.first().copied());
    if let Side::Tunnel(vtep) = entry.side
        && remote_end != Some(vtep)
    {
        return Verdict::Drop(DropReason::UnknownVtep);
    }

    for &port in &network.ports {
        if entry.port() != Some(port) && tables.is_member(entry.vni, port) {
            return Verdict::Port(port);
        }
    }

    match (entry.side, remote_end) {
        (Side::Port(..), Some(vtep)) => Verdict::Tunnel(vtep),
        _ => Verdict::Drop(DropReason::NoReceiver),
    }
}
