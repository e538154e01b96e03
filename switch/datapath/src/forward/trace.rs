//! Predicts the path of a frame without sending it. This runs [`decide`], and then models the worker's later steps as far as the
//! tables determine them.
//!
//! A real worker may also drop the frame because of its runtime state, such as rate limits, full queues and flows. Tracing does
//! not change that state.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::{PortId, Vni};
use vswitch_proto::wire::checksum::Sum;
use vswitch_proto::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6};
use vswitch_proto::wire::vnet_hdr;

use super::fdb::Fdb;
use super::gso::Segmenter;
use super::{Decision, DropReason, EntryPoint, Ingress, Side, Verdict, decide, flood, neighbor};
use crate::frame::Frame;
use crate::frame::headers::{Headers, PROTOCOL_TCP, PROTOCOL_UDP, TCP_HEADER_BYTES_MIN};
use crate::frame::packet::{
    Envelope, HOPS, PROTOCOL_FRAGMENT, PROTOCOL_ICMP, PROTOCOL_ICMPV6, Packet, pseudo_header,
};
use crate::gateway;
use crate::gateway::dns::{self, Scope, Server, Transport};
use crate::gateway::egress::{self, Service};
use crate::gateway::tcp::segment::{ACK, RST, SYN, Segment};
use crate::gateway::udp::{Datagram, Ports};
use crate::tables::{Location, Outside, Port, Tables};

/// Length of an ICMP echo request without data.
const ECHO_BYTES: usize = 8;

/// The predicted path of a frame.
#[derive(Debug, Clone)]
pub struct Trace<'t> {
    pub decision: Decision<'t>,
    /// How the receiver was found, or `None` if the frame was dropped before the lookup.
    pub found: Option<Found>,
    pub outcome: Outcome,
}

/// The result of looking up a frame's destination MAC address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    /// The address belongs to the network's gateway.
    Gateway,
    /// The address is registered to an endpoint at this location.
    Registered(Location),
    /// The address has a static entry.
    Static(Location),
    /// The address was learned at this location, and was last seen this long ago.
    Learned(Location, Duration),
    /// The address is a multicast or broadcast address.
    Group,
    /// The destination MAC address was not looked up, because a wire forwards every frame to its other end.
    OtherEnd,
    Nowhere,
}

/// The final result of forwarding a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The frame is delivered to the container on this port.
    Delivered(PortId),
    /// The frame is sent to the host with this tunnel endpoint.
    Tunneled(IpAddr),
    Flooded {
        ports: Vec<PortId>,
        vteps: Vec<IpAddr>,
    },
    /// The switch or the gateway replies to the frame.
    Answered,
    /// The packet is sent to this address through the host's NAT gateway.
    Forwarded(IpAddr, Service),
    /// The packet goes to a client of a published port, provided that it belongs to an existing flow.
    Returned,
    /// The packet is a fragment, which is held for reassembly.
    Collected,
    Dropped(DropReason),
}

/// Predicts the path of a frame, without side effects.
pub fn trace<'t>(
    tables: &'t Tables,
    fdb: &Fdb,
    frame: &Frame<'_>,
    ingress: Ingress,
    now: Instant,
) -> Trace<'t> {
    let decision = decide(tables, fdb, frame, ingress, now);
    // The tables do not say where a schedule is at the moment.
    let partition = flood::cut_off(tables, frame, decision.entry, |_| false);
    let is_cut_off = |port| partition.as_ref().is_some_and(|partition| partition.excludes_port(port));

    let outcome = match (decision.verdict, decision.entry) {
        (Verdict::Drop(reason), _) => Outcome::Dropped(reason),
        (_, None) => Outcome::Dropped(DropReason::UnknownPort),
        (Verdict::Port(to), _) if is_cut_off(to) => Outcome::Dropped(DropReason::ImpairLoss),
        (Verdict::Port(to), _) => Outcome::Delivered(to),
        (Verdict::Tunnel(vtep), _) => Outcome::Tunneled(vtep),
        (Verdict::Flood, entry) => {
            let ports = flood::ports(tables, frame, entry).filter(|port| !is_cut_off(*port)).collect();
            Outcome::Flooded { ports, vteps: flood::vteps(tables, frame, entry).collect() }
        }
        (Verdict::Neighbor(mac), _) => {
            match neighbor::answer(frame, mac, &mut [0; neighbor::REPLY_BYTES_MAX]) {
                Some(_) => Outcome::Answered,
                None => Outcome::Dropped(DropReason::BadNeighbor),
            }
        }
        (Verdict::Gateway, Some(entry)) => ask_gateway(tables, &entry, frame),
        (Verdict::Nat, Some(entry)) => leave(tables, &entry, frame).unwrap_or_else(Outcome::Dropped),
    };

    let found = decision.entry.and_then(|entry| find(fdb, &decision, &entry, frame, now));
    Trace { decision, found, outcome }
}

/// Returns the reason why a frame cannot be encapsulated in VXLAN, if there is one.
pub fn tunnel_refusal(frame: &Frame<'_>) -> Option<DropReason> {
    /// Placeholder VNI, because the result does not depend on the network.
    const ANY_NETWORK: Vni = Vni::new(1).expect("1 is a VNI");
    Segmenter::default().encapsulate(ANY_NETWORK, frame, |_| ()).err()
}

/// Determines how the receiver was found, using the same lookup order as [`decide`].
fn find(
    fdb: &Fdb,
    decision: &Decision<'_>,
    entry: &EntryPoint<'_>,
    frame: &Frame<'_>,
    now: Instant,
) -> Option<Found> {
    use DropReason::{GatewayUnhandled, GuardHost, Hairpin, InnerVlan, Isolated, NoReceiver, SplitHorizon};
    let was_looked_for = match decision.verdict {
        Verdict::Drop(reason) => matches!(
            reason,
            GatewayUnhandled | GuardHost | Hairpin | InnerVlan | Isolated | NoReceiver | SplitHorizon
        ),
        _ => true,
    };
    if !was_looked_for {
        return None;
    }

    let destination = frame.ethernet().destination();
    if entry.network.kind == NetworkKind::Wire {
        return Some(Found::OtherEnd);
    }
    if entry.network.gateway.is_some_and(|gateway| gateway.mac == destination) {
        return Some(Found::Gateway);
    }
    if destination.is_multicast() {
        return Some(Found::Group);
    }
    if let Some(location) = entry.network.location(destination) {
        return Some(Found::Registered(location));
    }

    let Some(row) = fdb.row(entry.vni, destination, now) else { return Some(Found::Nowhere) };
    match row.age {
        Some(age) => Some(Found::Learned(row.location, age)),
        None => Some(Found::Static(row.location)),
    }
}

/// Determines whether the gateway would reply to a frame addressed to it.
fn ask_gateway(tables: &Tables, entry: &EntryPoint<'_>, frame: &Frame<'_>) -> Outcome {
    let mut reply = vec![0; vnet_hdr::HEADER_BYTES + frame.bytes().len() + gateway::guest::REPLY_BYTES_MAX];
    let is_answered = gateway::answer_port(tables, entry, frame, &mut reply).is_some()
        || Packet::parse(frame).is_some_and(|packet| is_resolved(tables, entry, &packet));
    if is_answered { Outcome::Answered } else { Outcome::Dropped(DropReason::GatewayUnhandled) }
}

/// Returns whether a packet is a DNS query that the gateway answers itself or forwards to upstream servers.
fn is_resolved(tables: &Tables, entry: &EntryPoint<'_>, packet: &Packet<'_>) -> bool {
    let Some(gateway) = entry.network.gateway else { return false };
    if packet.segment_bytes.is_some() {
        return false;
    }

    let Some(datagram) = Datagram::parse(packet) else { return false };
    if datagram.destination != dns::PORT {
        return false;
    }

    let is_own = gateway.has(packet.destination);
    let server = if is_own { Server::Gateway } else { Server::Elsewhere };
    let query =
        dns::Query { transport: Transport::Udp, source_port: datagram.source, message: datagram.payload };
    match dns::answer(&Scope::new(tables, entry, server), query) {
        Some(dns::Answer::Response(_)) => true,
        Some(dns::Answer::Foreign { .. }) => is_own,
        None => is_own && dns::refusal(datagram.payload).is_some(),
    }
}

/// Determines the outcome for a packet that leaves its network.
///
/// # Errors
/// Returns the drop reason if the packet would be dropped.
fn leave(tables: &Tables, entry: &EntryPoint<'_>, frame: &Frame<'_>) -> Result<Outcome, DropReason> {
    let packet = Packet::parse(frame).ok_or(DropReason::EgressInvalid)?;
    egress::check_source(entry, packet.source)?;
    if packet.fragment.is_some() {
        return Ok(Outcome::Collected);
    }

    let is_for_host = entry.network.gateway.is_some_and(|gateway| gateway.has(packet.destination));
    if packet.hops <= 1 && !is_for_host {
        return Err(DropReason::EgressExpired);
    }

    let service = match packet.protocol {
        PROTOCOL_TCP => {
            let (segment, _) = Segment::parse(packet.transport).ok_or(DropReason::EgressInvalid)?;
            if !packet.is_intact() {
                return Err(DropReason::EgressInvalid);
            }

            let begins = segment.flags & (SYN | ACK | RST) == SYN;
            let port = u16::from_be_bytes([packet.transport[2], packet.transport[3]]);
            match entry.port() {
                None => return Ok(Outcome::Returned),
                Some(_) if !begins => return Err(DropReason::EgressUnknown),
                Some(_) if is_for_host && port == dns::PORT => return Ok(Outcome::Answered),
                Some(_) => Service::Tcp(port),
            }
        }
        PROTOCOL_UDP => {
            let datagram = Datagram::parse(&packet).ok_or(DropReason::EgressInvalid)?;
            match entry.port() {
                None => return Ok(Outcome::Returned),
                Some(_) if is_resolved(tables, entry, &packet) => return Ok(Outcome::Answered),
                Some(_) => Service::Udp(datagram.destination),
            }
        }
        PROTOCOL_ICMP | PROTOCOL_ICMPV6 if is_echo_request(&packet) => Service::Echo,
        _ => return Err(DropReason::EgressInvalid),
    };

    if service == Service::Echo && is_for_host {
        return Ok(Outcome::Answered);
    }
    egress::reach_from(tables, entry, packet.destination, service).map(|to| Outcome::Forwarded(to, service))
}

fn is_echo_request(packet: &Packet<'_>) -> bool {
    let (begin, sum) = if packet.protocol == PROTOCOL_ICMP {
        ([8, 0], Sum::default())
    } else {
        let bytes = packet.transport.len();
        ([128, 0], pseudo_header(packet.source, packet.destination, packet.protocol, bytes))
    };
    let is_intact = packet.has_partial_checksum || sum.bytes(packet.transport).is_intact();
    packet.transport.len() >= ECHO_BYTES
        && packet.transport.starts_with(&begin)
        && packet.segment_bytes.is_none()
        && is_intact
}

/// Builds the first packet that a container would send to a service: a TCP SYN, an empty UDP datagram or a ping. The frame starts
/// with an empty virtio-net header. The `gateway` field of `ends` holds the sender's MAC address. For a ping, `source_port` is
/// the identifier.
pub fn first_packet(ends: &Envelope, source_port: u16, service: Service) -> Vec<u8> {
    let (protocol, message) = match service {
        Service::Tcp(port) => (PROTOCOL_TCP, connection_request(ends, source_port, port)),
        Service::Udp(port) => {
            (PROTOCOL_UDP, Ports { source: source_port, destination: port }.header(ends, &[]).to_vec())
        }
        Service::Echo if ends.source.is_ipv4() => {
            (PROTOCOL_ICMP, echo_request(8, source_port, Sum::default()))
        }
        Service::Echo => {
            let sum = ends.pseudo_header(PROTOCOL_ICMPV6, ECHO_BYTES);
            (PROTOCOL_ICMPV6, echo_request(128, source_port, sum))
        }
    };

    let mut raw = vec![0; ends.transport_at()];
    ends.write(&mut raw, protocol, HOPS, message.len());
    raw.extend(message);
    raw
}

/// Returns the reason why a frame takes the slow path even if both of its ports use the fast path (`switch/fastpath`). Returns
/// `None` for ordinary packets from the port's own addresses, and for all frames in a wire.
pub fn closer_look(entry: &EntryPoint<'_>, frame: &Frame<'_>) -> Option<&'static str> {
    let Side::Port(_, port) = entry.side else { return None };
    if entry.network.kind == NetworkKind::Wire {
        return None;
    }

    let ethernet = frame.ethernet();
    if frame.is_tagged() {
        return Some("the frame has a VLAN tag");
    }
    if ethernet.source() != port.mac {
        return Some("the source MAC address is not the port's own");
    }

    let packet = frame.ethernet().payload();
    let source = Headers::parse(frame.bytes()).map(|headers| headers.ends(frame.bytes())[0]);
    let own: [IpAddr; 2] = [
        port.ipv4.unwrap_or(Ipv4Addr::UNSPECIFIED).into(),
        port.ipv6.unwrap_or(Ipv6Addr::UNSPECIFIED).into(),
    ];
    let is_own = source.is_some_and(|ip| own.contains(&ip));

    match ethernet.ethertype() {
        ETHERTYPE_ARP => Some("the frame is ARP"),
        ETHERTYPE_IPV4 | ETHERTYPE_IPV6 if !is_own => Some("the source IP address is not the port's own"),
        ETHERTYPE_IPV4 => closer_look_at_ipv4(packet),
        ETHERTYPE_IPV6 => closer_look_at_ipv6(packet),
        _ => None,
    }
}

fn closer_look_at_ipv4(packet: &[u8]) -> Option<&'static str> {
    let (protocol, message) = ipv4_message(packet)?;
    if packet[0] != 0x45 {
        return Some("the packet has IP options");
    }

    let is_dhcp = protocol == PROTOCOL_UDP && is_to_port(message, 68);
    is_dhcp.then_some("the packet is for a DHCP client")
}

fn closer_look_at_ipv6(packet: &[u8]) -> Option<&'static str> {
    let (protocol, message) = ipv6_message(packet)?;
    match protocol {
        PROTOCOL_UDP if is_to_port(message, 546) => Some("the packet is for a DHCP client"),
        PROTOCOL_ICMPV6 if matches!(message, [133..=137, ..]) => {
            Some("the packet is IPv6 neighbor discovery")
        }
        PROTOCOL_TCP | PROTOCOL_UDP | PROTOCOL_ICMPV6 => None,
        _ => Some("the packet has IPv6 extension headers"),
    }
}

/// Returns the protocol of an IPv4 packet without options, and the start of its message, which is empty in a later fragment.
fn ipv4_message(packet: &[u8]) -> Option<(u8, &[u8])> {
    let (header, message) = packet.split_first_chunk::<20>()?;
    let is_first = u16::from_be_bytes([header[6], header[7]]) & 0x1fff == 0;
    Some((header[9], if is_first { message } else { &[] }))
}

/// Like [`ipv4_message`], for an IPv6 packet with no extension header other than a fragment header.
fn ipv6_message(packet: &[u8]) -> Option<(u8, &[u8])> {
    let (header, message) = packet.split_first_chunk::<40>()?;
    let (PROTOCOL_FRAGMENT, &[protocol, _, high, low, ..]) = (header[6], message) else {
        return Some((header[6], message));
    };

    let is_first = u16::from_be_bytes([high, low]) & !7 == 0;
    Some((protocol, if is_first { message.get(8..).unwrap_or_default() } else { &[] }))
}

fn is_to_port(datagram: &[u8], port: u16) -> bool {
    datagram.get(2..4) == Some(&port.to_be_bytes())
}

/// Returns the reason why a frame to the host's own switch port takes the slow path, if there is one. These checks apply in
/// addition to those of [`closer_look`].
pub fn closer_look_for_host(host: &Port, outside: &Outside, frame: &Frame<'_>) -> Option<&'static str> {
    const OTHER_PROTOCOL: &str = "only TCP and UDP packets take the fast path to this host";

    let bytes = frame.bytes();
    let Some(headers) = Headers::parse(bytes) else { return Some(OTHER_PROTOCOL) };
    let packet = &bytes[headers.network_at..];
    let parsed = if headers.is_ipv6 { ipv6_message(packet) } else { ipv4_message(packet) };
    let Some((PROTOCOL_TCP | PROTOCOL_UDP, message)) = parsed else { return Some(OTHER_PROTOCOL) };

    let own = [host.ipv4.map(IpAddr::V4), host.ipv6.map(IpAddr::V6)];
    if !own.contains(&Some(headers.ends(bytes)[1])) {
        return Some("the destination is not this host's address in the network");
    }

    let is_guarded = outside.guarded_ports().any(|port| is_to_port(message, port));
    is_guarded.then_some("vswitchd may use the destination port")
}

fn connection_request(ends: &Envelope, source_port: u16, port: u16) -> Vec<u8> {
    let mut header = [0; TCP_HEADER_BYTES_MIN];
    header[..2].copy_from_slice(&source_port.to_be_bytes());
    header[2..4].copy_from_slice(&port.to_be_bytes());
    header[12] = (TCP_HEADER_BYTES_MIN as u8 / 4) << 4;
    header[13] = SYN;
    header[14..16].copy_from_slice(&u16::MAX.to_be_bytes());

    let sum = ends.pseudo_header(PROTOCOL_TCP, header.len()).bytes(&header);
    header[16..18].copy_from_slice(&sum.checksum().to_be_bytes());
    header.to_vec()
}

fn echo_request(kind: u8, id: u16, sum: Sum) -> Vec<u8> {
    let [high, low] = id.to_be_bytes();
    let mut message = [kind, 0, 0, 0, high, low, 0, 1];
    let checksum = sum.bytes(&message).checksum();
    message[2..4].copy_from_slice(&checksum.to_be_bytes());
    message.to_vec()
}
