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
    (entry.network.kind == NetworkKind::Wire).then(|| other_end(tables, &entry))
}

/// Returns the verdict for a frame in a wire. The caller must apply the host filter if the receiver is the host.
#[inline]
pub(super) fn other_end(tables: &Tables, entry: &EntryPoint<'_>) -> Verdict {
    let network = entry.network;
    let is_other = |port: &PortId| entry.port() != Some(*port) && tables.is_member(entry.vni, *port);
    let here = || network.ports.iter().copied().find(is_other).map(Verdict::Port);
    let there: Option<IpAddr> =
        network.overlay.as_ref().and_then(|overlay| overlay.flood_vteps.first().copied());

    let found = match entry.side {
        Side::Port(..) => here().or(there.map(Verdict::Tunnel)),
        Side::Tunnel(vtep) if there == Some(vtep) => here(),
        Side::Tunnel(_) => Some(Verdict::Drop(DropReason::UnknownVtep)),
    };
    found.unwrap_or(Verdict::Drop(DropReason::NoReceiver))
}
