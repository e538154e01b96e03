//! ICMP error handling in the NAT gateway. The gateway sends its own errors to containers, and relays errors between containers
//! and external hosts in both directions.

use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::{DropReason, EntryPoint};
use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_datapath::frame::packet::Packet;
use vswitch_datapath::gateway::icmp::{self, ContainerError, IcmpRateLimit, Problem, Quote};
use vswitch_proto::id::PortId;
use vswitch_sys::features;
use vswitch_sys::ip::PacketSender;
use vswitch_sys::udp::Failure;

use crate::tcp::published::probe;
use crate::{Context, Flow, FlowTuple, Gateway, Io, udp};

/// Minimum MTU that a container may report to an external host. With a lower MTU, a container could force a DNS server to
/// fragment its responses to the host.
const REPORTED_MTU_MIN: u32 = 1280;

impl Io {
    /// Sends a container an ICMP error about an undeliverable packet, subject to the container's rate limit. The source address
    /// is `reporter`, or the gateway if `reporter` is `None`.
    pub fn report(
        &mut self,
        cx: &Context<'_>,
        port: PortId,
        packet: &Packet<'_>,
        reporter: Option<IpAddr>,
        problem: Problem,
    ) {
        let Some(gateway) = cx.tables.port(port).and_then(|(_, network)| network.gateway) else { return };
        let own =
            if packet.source.is_ipv4() { gateway.ipv4.map(IpAddr::V4) } else { gateway.ipv6.map(IpAddr::V6) };
        let Some(reporter) = reporter.filter(|ip| !ip.is_unspecified()).or(own) else { return };
        let mut buffer = [0; icmp::ROOM_BYTES];
        let Some(length) = icmp::error(packet, gateway.mac, reporter, problem, &mut buffer) else { return };
        if self.admits_error(port, cx.now) {
            self.cost += cx.write(port, &[IoSlice::new(&buffer[..length])]);
        }
    }

    /// Whether another ICMP error to or from a container is within its rate limit.
    fn admits_error(&mut self, port: PortId, now: Instant) -> bool {
        self.icmp_limits.entry(port).or_insert_with(|| IcmpRateLimit::new(now)).admit(now)
    }

    /// Returns the raw sockets, which are opened on first use. Returns `None` if the daemon is rootless or lacks CAP_NET_RAW.
    pub fn raw_sender(&mut self) -> Option<&PacketSender> {
        if self.raw_sender.is_none() && !features::is_in_user_namespace() {
            self.raw_sender = PacketSender::open().ok();
        }
        self.raw_sender.as_ref()
    }

    /// Sends a raw IP packet, using the route for the source address `from`. Returns whether the kernel accepted the packet.
    pub fn send_raw(&mut self, packet: &[u8], from: IpAddr, to: IpAddr) -> bool {
        self.cost += Cost::written(packet.len());
        self.raw_sender().is_some_and(|sender| sender.send_from(packet, from, to).is_ok())
    }
}

/// Handles an ICMP error that a container sends about a packet of one of its flows, and forwards it to the remote peer.
///
/// # Errors
/// The drop reason, if the error message is dropped.
pub(crate) fn handle_error(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    entry: &EntryPoint<'_>,
    port: PortId,
    error: &ContainerError<'_>,
) -> Result<(), DropReason> {
    let Quote { protocol, source: seen, destination: container, .. } = error.quote;
    let tuple = FlowTuple { port, protocol, container, remote: Some(seen) };
    if !gateway.io.admits_error(port, cx.now) {
        return Err(DropReason::GatewayLimit);
    }
    gateway.io.cost += Cost::REQUEST;

    let ends = if protocol == PROTOCOL_TCP {
        handle_tcp_error(gateway, &tuple, error.problem)
    } else {
        udp::external_addresses(gateway, cx, entry.network, &tuple).map(Some).ok_or(DropReason::EgressUnknown)
    };

    // The gateway's own packets, such as late DNS responses, belong to no flow.
    let is_for_gateway = entry.network.gateway.is_some_and(|gateway| gateway.has(seen.ip()));
    let ends = ends.map_err(|reason| if is_for_gateway { DropReason::GatewayUnhandled } else { reason })?;
    let Some([host, remote]) = ends else { return Ok(()) };

    // The recipient lowers its path MTU for all traffic to this host. If the recipient is a cluster node, that would also affect
    // the tunnels.
    if let Problem::TooBig { mtu } = error.problem
        && (mtu < REPORTED_MTU_MIN || cx.tables.outside.is_node(remote.ip()))
    {
        return Err(DropReason::EgressInvalid);
    }

    let mut buffer = [0; icmp::ROOM_BYTES];
    let packet = error.translate(host, remote, &mut buffer).ok_or(DropReason::EgressInvalid)?;
    if gateway.io.send_raw(packet, host.ip(), remote.ip()) { Ok(()) } else { Err(DropReason::EgressInvalid) }
}

/// Handles an ICMP error that a container sent about one of its TCP connections. If the error must be forwarded to the remote
/// peer, returns the connection's external addresses: first the host's, then the peer's.
fn handle_tcp_error(
    gateway: &mut Gateway,
    tuple: &FlowTuple,
    problem: Problem,
) -> Result<Option<[SocketAddr; 2]>, DropReason> {
    let Some((key, flow)) = gateway.flows.find(tuple) else {
        return probe::handle_error(gateway, tuple);
    };

    match (flow, problem) {
        (Flow::Offloaded(flow), _) => {
            let ends = flow.external_addresses();
            if flow.is_unanswered_client() {
                gateway.remove(key);
            }
            return Ok(Some(ends));
        }
        // In a proxied connection, the gateway itself built the oversized segment.
        (Flow::Proxied(flow), Problem::TooBig { mtu }) => flow.lower_mtu(mtu, key, &mut gateway.io),
        // Other ICMP errors do not abort an established connection (RFC 1122 section 4.2.3.9).
        (Flow::Proxied(flow), _) => {
            if let Some(listener) = flow.waiting_listener() {
                probe::record_refusal(gateway, listener);
                gateway.remove(key);
            }
        }
        _ => return Err(DropReason::EgressUnknown),
    }

    Ok(None)
}

/// Converts an ICMP error from an external router or host for relaying to a container. Returns `None` for an error that this host
/// generated locally.
pub(crate) fn relayed(failure: &Failure) -> Option<Problem> {
    const PARAMETER_PROBLEM_V4: u8 = 12;
    let report = failure.report?;
    // The kernel reports the pointer field of a Parameter Problem message in the low byte (icmp_unreach in net/ipv4/icmp.c). Move
    // it back to the top byte.
    let is_pointer = report.kind == PARAMETER_PROBLEM_V4;
    let rest = if is_pointer { failure.info << 24 } else { failure.info };
    Some(Problem::Relayed { kind: report.kind, code: report.code, rest })
}
