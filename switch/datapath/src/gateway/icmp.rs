//! Generates ICMP errors for containers whose packets cannot be delivered.
//!
//! [`error`] writes an ICMP (RFC 792) or ICMPv6 (RFC 4443) message that quotes the packet, so that the container's kernel can
//! find the sending socket. If the packet was sent earlier, [`Packet::recall`] reconstructs it.
//!
//! To prevent error storms, some packets never trigger an error (RFC 1812 section 4.3.2.7, RFC 4443 section 2.4 (e)). These are
//! ICMP errors, multicast and broadcast packets, packets without a valid unicast source, and fragments after the first.
//! [`IcmpRateLimit`] limits the rate of all other errors.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::checksum::Sum;
use vswitch_proto::wire::{ethernet, vnet_hdr};

use crate::drops::DropReason;
use crate::frame::packet::{Envelope, HOPS, PROTOCOL_ICMP, PROTOCOL_ICMPV6, Packet};

mod outbound;

pub use outbound::{ContainerError, Quote, is_error};

/// Maximum size of an ICMP error packet, as (IPv4, IPv6). See RFC 1812 section 4.3.2.3 and RFC 4443 section 2.4 (c).
const ERROR_BYTES_MAX: (usize, usize) = (576, 1280);

/// Maximum number of bytes that [`error`] writes.
pub const ROOM_BYTES: usize = vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES + ERROR_BYTES_MAX.1;

/// Length of the header of an ICMP error, which precedes the quoted packet.
pub const HEADER_BYTES: usize = 8;

/// The reason why a packet does not reach its destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Problem {
    /// This host has no route to the destination.
    NetUnreachable,
    HostUnreachable,
    PortUnreachable,
    /// The egress policy blocks the packet.
    Prohibited,
    /// The packet exceeds the path MTU and must not be fragmented.
    TooBig {
        mtu: u32,
    },
    /// The packet's TTL or hop limit has run out.
    Expired,
    /// An error relayed from an external router or host, with its type, its code, and the four bytes after its checksum.
    Relayed {
        kind: u8,
        code: u8,
        rest: u32,
    },
}

impl Problem {
    /// Returns the ICMP error to send to a container for a drop reason, or `None` if the drop is silent.
    pub fn of(reason: DropReason) -> Option<Problem> {
        match reason {
            DropReason::EgressOff
            | DropReason::EgressDenied
            | DropReason::EgressIsolated
            | DropReason::EgressDockerBridge
            | DropReason::EgressReserved => Some(Problem::Prohibited),
            DropReason::EgressUnreachable => Some(Problem::NetUnreachable),
            DropReason::EgressExpired => Some(Problem::Expired),
            _ => None,
        }
    }

    /// Returns the ICMP type, the code, and the four bytes after the checksum. Returns `None` for a relayed message that is not
    /// an error.
    fn message(self, is_ipv6: bool) -> Option<(u8, u8, u32)> {
        let (v4, v6) = match self {
            Problem::NetUnreachable => ((3, 0, 0), (1, 0, 0)),
            Problem::HostUnreachable => ((3, 1, 0), (1, 3, 0)),
            Problem::PortUnreachable => ((3, 3, 0), (1, 4, 0)),
            Problem::Prohibited => ((3, 13, 0), (1, 1, 0)),
            // RFC 1191 section 4.
            Problem::TooBig { mtu } => ((3, 4, mtu.min(0xffff)), (2, 0, mtu)),
            Problem::Expired => ((11, 0, 0), (3, 0, 0)),
            Problem::Relayed { kind, code, rest } => {
                return is_error(kind, is_ipv6).then_some((kind, code, rest));
            }
        };
        Some(if is_ipv6 { v6 } else { v4 })
    }
}

/// Writes an ICMP error about a container's packet, preceded by an empty virtio-net header, and returns its length. The error has
/// the source IP address `reporter` and the source MAC address `gateway`.
///
/// Returns `None` if the packet must not trigger an error or `room` is too small. [`ROOM_BYTES`] is always enough.
pub fn error(
    packet: &Packet<'_>,
    gateway: MacAddr,
    reporter: IpAddr,
    problem: Problem,
    room: &mut [u8],
) -> Option<usize> {
    may_be_answered(packet).then(|| write_error(packet, gateway, reporter, problem, room))?
}

/// Writes an ICMP error like [`error`], without checking whether the packet may trigger one.
fn write_error(
    packet: &Packet<'_>,
    gateway: MacAddr,
    reporter: IpAddr,
    problem: Problem,
    room: &mut [u8],
) -> Option<usize> {
    let is_ipv6 = packet.source.is_ipv6();
    let (kind, code, rest) = problem.message(is_ipv6)?;
    if reporter.is_ipv6() != is_ipv6 {
        return None;
    }
    let ends = Envelope { gateway, container: packet.mac, source: reporter, destination: packet.source };
    let message_at = ends.transport_at();
    let packet_at = vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES;
    let (protocol, bytes_max) =
        if is_ipv6 { (PROTOCOL_ICMPV6, ERROR_BYTES_MAX.1) } else { (PROTOCOL_ICMP, ERROR_BYTES_MAX.0) };
    let quoted_bytes = packet.bytes.len().min(bytes_max - (message_at - packet_at) - HEADER_BYTES);
    let message_bytes = HEADER_BYTES + quoted_bytes;

    let room = room.get_mut(..message_at + message_bytes)?;
    room[..vnet_hdr::HEADER_BYTES].fill(0);
    ends.write(room, protocol, HOPS, message_bytes);
    let message = &mut room[message_at..];
    (message[0], message[1]) = (kind, code);
    message[2..4].fill(0);
    message[4..8].copy_from_slice(&rest.to_be_bytes());
    message[HEADER_BYTES..].copy_from_slice(&packet.bytes[..quoted_bytes]);
    // Only the ICMPv6 checksum includes a pseudo-header (RFC 4443 section 2.3).
    let sum = if is_ipv6 { ends.pseudo_header(protocol, message_bytes) } else { Sum::default() };
    let checksum = sum.bytes(message).checksum();
    message[2..4].copy_from_slice(&checksum.to_be_bytes());
    Some(room.len())
}

fn may_be_answered(packet: &Packet<'_>) -> bool {
    let has_one_end_each = match (packet.source, packet.destination) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            is_host(source) && !destination.is_multicast() && !destination.is_broadcast()
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            !matches!(source, Ipv6Addr::UNSPECIFIED | Ipv6Addr::LOCALHOST)
                && !source.is_multicast()
                && !destination.is_multicast()
        }
        _ => false,
    };

    let is_first = packet.fragment.is_none_or(|fragment| fragment.offset == 0);
    let is_query = match (packet.protocol, packet.transport.first()) {
        // Echo and the other query types of RFC 792 and RFC 950.
        (PROTOCOL_ICMP, kind) => matches!(kind, Some(0 | 8 | 13..=18)),
        // Types from 128 up are informational (RFC 4443 section 2.1). Redirects (137) must not trigger an error.
        (PROTOCOL_ICMPV6, kind) => matches!(kind, Some(128..=136 | 138..)),
        _ => true,
    };

    has_one_end_each && is_first && is_query
}

/// Returns whether an address identifies a single host (RFC 1122 section 3.2.1.3).
fn is_host(source: Ipv4Addr) -> bool {
    let [first, ..] = source.octets();
    (1..224).contains(&first) && !source.is_loopback()
}

/// Rate limiter for the ICMP errors sent to one container (RFC 1812 section 4.3.2.8). It uses the same algorithm as storm
/// control.
#[derive(Debug, Clone, Copy)]
pub struct IcmpRateLimit {
    /// Time at which the token bucket is full again.
    full_at: Instant,
}

impl IcmpRateLimit {
    /// Average interval between errors. This allows 1,000 per second, as Linux does (`icmp_msgs_per_sec`).
    const INTERVAL: Duration = Duration::from_millis(1);

    /// Maximum number of errors in a burst, enough for a program that probes many ports or hops in parallel.
    const BURST: u32 = 128;

    pub fn new(now: Instant) -> IcmpRateLimit {
        IcmpRateLimit { full_at: now }
    }

    /// Returns whether another error may be sent, and if so, takes a token.
    pub fn admit(&mut self, now: Instant) -> bool {
        let begin = self.full_at.max(now);
        let is_within = begin - now < IcmpRateLimit::INTERVAL * IcmpRateLimit::BURST;
        if is_within {
            self.full_at = begin + IcmpRateLimit::INTERVAL;
        }
        is_within
    }
}

#[cfg(test)]
mod tests;
