//! Forwarding verdicts.

use std::net::IpAddr;

use vswitch_proto::id::{MacAddr, PortId};

use crate::drops::DropReason;

/// Forwarding decision for a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Send the frame to this port. The port is in the frame's network and is never the ingress port.
    Port(PortId),
    /// Send the frame over VXLAN to the host with this tunnel endpoint. A frame received from a tunnel never gets this verdict.
    Tunnel(IpAddr),
    /// Flood the frame to every port of its network except the ingress port (see [`super::flood::ports`]), and to the network's
    /// other hosts (see [`super::flood::vteps`]).
    Flood,
    /// Deliver the frame only to the network's gateway. Any reply ([`crate::gateway::answer_port`]) goes back to the sender's
    /// port.
    Gateway,
    /// Pass the packet to the NAT gateway, which sends it out of the network through this host.
    Nat,
    /// Reply to an ARP request or neighbor solicitation on behalf of the endpoint with this MAC address
    /// ([`super::neighbor::answer`]).
    Neighbor(MacAddr),
    Drop(DropReason),
}
