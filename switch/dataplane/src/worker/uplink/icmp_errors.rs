//! ICMP errors to containers, from the gateway itself and from what is beyond it, and ICMP errors from containers to the outside.

use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use vswitch_proto::id::PortId;
use vswitch_sys::features;
use vswitch_sys::ip::PacketSender;
use vswitch_sys::udp::Failure;

use super::super::share::Cost;
use super::published_tcp::screening;
use super::{Flow, FlowTuple, Io, TxContext, Uplink, udp};
use vswitch_datapath::forward::{DropReason, EntryPoint};
use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_datapath::gateway::icmp::{self, ContainerError, IcmpRateLimit, Problem, Quote};
use vswitch_datapath::gateway::packet::Packet;

/// Smallest MTU that a container may report to the outside. With less, it could make a name server fragment its responses to the host.
const REPORTED_MTU_MIN: u32 = 1280;

impl Io {
    /// Tells a container about a packet that does not reach its destination, unless it got too many errors lately. The error
    /// comes from `reporter`, or from the gateway.
    pub(super) fn report(
        &mut self,
        tx: &TxContext<'_>,
        port: PortId,
        packet: &Packet<'_>,
        reporter: Option<IpAddr>,
        problem: Problem,
    ) {
        let Some(gateway) = tx.tables.port(port).and_then(|(_, network)| network.gateway) else { return };
        let own =
            if packet.source.is_ipv4() { gateway.ipv4.map(IpAddr::V4) } else { gateway.ipv6.map(IpAddr::V6) };
        let Some(reporter) = reporter.filter(|ip| !ip.is_unspecified()).or(own) else { return };
        let mut room = [0; icmp::ROOM_BYTES];
        let Some(length) = icmp::error(packet, gateway.mac, reporter, problem, &mut room) else { return };
        if self.admits_error(port, tx.now) {
            self.cost += tx.write(port, &[IoSlice::new(&room[..length])]);
        }
    }

    /// Whether another error to or from a container is within its rate limit.
    fn admits_error(&mut self, port: PortId, now: Instant) -> bool {
        self.errors.entry(port).or_insert_with(|| IcmpRateLimit::new(now)).admit(now)
    }

    /// The raw sockets, which are opened on first use. `None` for an ordinary user's daemon, or without CAP_NET_RAW.
    pub(super) fn raw_sender(&mut self) -> Option<&PacketSender> {
        if self.raw_sender.is_none() && !features::is_in_user_namespace() {
            self.raw_sender = PacketSender::open().ok();
        }
        self.raw_sender.as_ref()
    }

    /// Sends an IP packet by the route for the host's address `from`, and returns whether the kernel has taken it.
    pub(super) fn send_raw(&mut self, packet: &[u8], from: IpAddr, to: IpAddr) -> bool {
        self.cost += Cost::written(packet.len());
        self.raw_sender().is_some_and(|sender| sender.send_from(packet, from, to).is_ok())
    }
}

/// Handles a container's error about a packet of one of its own flows, and passes it on to the remote end.
///
/// # Errors
/// The reason why it is dropped.
pub(super) fn take(
    uplink: &mut Uplink,
    tx: &TxContext<'_>,
    entry: &EntryPoint<'_>,
    port: PortId,
    error: &ContainerError<'_>,
) -> Result<(), DropReason> {
    let Quote { protocol, source: seen, destination: container, .. } = error.quote;
    let tuple = FlowTuple { port, protocol, container, remote: Some(seen) };
    if !uplink.io.admits_error(port, tx.now) {
        return Err(DropReason::GatewayLimit);
    }
    uplink.io.cost += Cost::ASKED;
    let ends = if protocol == PROTOCOL_TCP {
        take_of_tcp(uplink, &tuple, error.problem)
    } else {
        udp::outer_ends(uplink, tx, entry.network, &tuple).map(Some).ok_or(DropReason::EgressUnknown)
    };
    // The gateway's own packets, such as late DNS responses, belong to no flow.
    let is_for_gateway = entry.network.gateway.is_some_and(|gateway| gateway.has(seen.ip()));
    let ends = ends.map_err(|reason| if is_for_gateway { DropReason::GatewayUnhandled } else { reason })?;
    let Some([host, remote]) = ends else { return Ok(()) };
    // The receiver lowers its path MTU for everything that it sends to this host. Between nodes, that would include the tunnels.
    if let Problem::TooBig { mtu } = error.problem
        && (mtu < REPORTED_MTU_MIN || tx.tables.outside.is_node(remote.ip()))
    {
        return Err(DropReason::EgressInvalid);
    }
    let mut room = [0; icmp::ROOM_BYTES];
    let packet = error.translate(host, remote, &mut room).ok_or(DropReason::EgressInvalid)?;
    if uplink.io.send_raw(packet, host.ip(), remote.ip()) { Ok(()) } else { Err(DropReason::EgressInvalid) }
}

/// Applies an error to a TCP flow. Returns this host's end and the remote one if the error has to be passed on.
fn take_of_tcp(
    uplink: &mut Uplink,
    tuple: &FlowTuple,
    problem: Problem,
) -> Result<Option<[SocketAddr; 2]>, DropReason> {
    let Some((key, flow, io)) = uplink.find(tuple) else {
        return screening::take_error(uplink, tuple).map(Some).ok_or(DropReason::EgressUnknown);
    };
    match (flow, problem) {
        (Flow::Translated(flow), _) => {
            let ends = flow.outer_ends();
            if flow.is_unanswered_client() {
                uplink.remove(key);
            }
            return Ok(Some(ends));
        }
        // With a socket, the segment was the gateway's own.
        (Flow::Tcp(flow), Problem::TooBig { mtu }) => flow.lower_mtu(mtu, key, io),
        // Other errors do not end a connection once it is open (RFC 1122 section 4.2.3.9).
        (Flow::Tcp(flow), _) => {
            if let Some(listener) = flow.waiting_listener() {
                screening::note_refusal(uplink, listener);
                uplink.remove(key);
            }
        }
        _ => return Err(DropReason::EgressUnknown),
    }
    Ok(None)
}

/// The error of a router or host beyond the gateway, for the container; `None` for an error of this host.
pub(super) fn relayed(failure: &Failure) -> Option<Problem> {
    const PARAMETER_PROBLEM_V4: u8 = 12;
    let report = failure.report?;
    // The kernel has taken the pointer out of its byte (icmp_unreach of net/ipv4/icmp.c).
    let is_pointer = report.kind == PARAMETER_PROBLEM_V4;
    let rest = if is_pointer { failure.info << 24 } else { failure.info };
    Some(Problem::Relayed { kind: report.kind, code: report.code, rest })
}
