//! IP fragmentation (RFC 791 section 3.2, RFC 8200 section 4.5): reassembles packets from containers, and fragments packets to
//! containers.
//!
//! NAT needs whole packets, because only the first fragment contains the ports. Only packets that pass through the gateway are
//! reassembled. Fragments between containers are forwarded unchanged.
//!
//! # Limits
//! There are at most [`PACKETS_PER_PORT_MAX`] incomplete packets per container and [`PACKETS_MAX`] in total, so the memory use is
//! at most [`PACKETS_MAX`] times the maximum packet size. When a limit is reached, the oldest packet is evicted. A packet expires
//! after [`TIMEOUT`].
//!
//! # Overlaps
//! If fragments overlap, the packet is discarded, along with any of its fragments that arrive later (RFC 5722). Exact duplicates
//! are ignored, as RFC 8200 allows. Linux applies the same rules to both IPv4 and IPv6.

use std::net::IpAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use vswitch_proto::id::{MacAddr, PortId};
use vswitch_proto::wire::checksum::Sum;
use vswitch_proto::wire::{ethernet, vnet_hdr};

use super::udp::{Datagram, Ports};
use crate::drops::DropReason;
use crate::frame::Frame;
use crate::frame::headers::{IPV4_HEADER_BYTES_MIN, IPV6_HEADER_BYTES, PROTOCOL_UDP};
use crate::frame::packet::{Envelope, Fragment, HOPS, PROTOCOL_FRAGMENT, Packet};

pub const PACKETS_PER_PORT_MAX: usize = 16;

pub const PACKETS_MAX: usize = 64;

/// Time after which an incomplete packet is discarded.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of disjoint byte ranges in an incomplete packet. Fragments that arrive in order form a single range.
const RUNS_MAX: usize = 64;

const EXTENSION_BYTES: usize = 8;

/// Maximum length of a fragment's headers, including the virtio-net and Ethernet headers.
pub const HEADERS_MAX: usize =
    vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES + IPV6_HEADER_BYTES + EXTENSION_BYTES;

#[derive(Debug, Default)]
pub struct Reassembler {
    packets: Vec<Incomplete>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PacketKey {
    port: PortId,
    source: IpAddr,
    destination: IpAddr,
    protocol: u8,
    id: u32,
}

/// A reassembly buffer for one packet.
#[derive(Debug)]
struct Incomplete {
    /// The packet being reassembled, or `None` if the buffer is free for reuse.
    key: Option<PacketKey>,
    began: Instant,
    mac: MacAddr,
    hops: u8,
    /// Space for the headers, followed by the payload.
    bytes: Vec<u8>,
    /// The payload ranges received so far. They are sorted, and adjacent ranges are merged.
    runs: Vec<Range<usize>>,
    /// Total length of the payload, known once the last fragment has arrived.
    total_bytes: Option<usize>,
    /// Whether the packet was discarded. The entry is kept so that its remaining fragments are dropped too.
    is_void: bool,
}

impl Reassembler {
    /// Adds a fragment from a container. Returns the reassembled packet if the fragment completes it.
    ///
    /// # Errors
    /// Returns the drop reason if the packet is discarded.
    pub fn take<'a>(
        &'a mut self,
        port: PortId,
        packet: &Packet<'a>,
        now: Instant,
    ) -> Result<Option<Packet<'a>>, DropReason> {
        let fragment = match packet.fragment {
            // An atomic fragment is processed on its own (RFC 6946).
            None | Some(Fragment { offset: 0, more: false, .. }) => {
                return Ok(Some(Packet { fragment: None, ..*packet }));
            }
            Some(fragment) => fragment,
        };

        let &Packet { source, destination, protocol, .. } = packet;
        let key = PacketKey { port, source, destination, protocol, id: fragment.id };
        let slot = self.slot(key, now);
        let ends =
            Envelope { gateway: packet.mac, container: packet.mac, source: destination, destination: source };

        let incomplete = &mut self.packets[slot];
        if incomplete.key != Some(key) {
            incomplete.begin(key, packet.mac, now);
        }

        let payload_at = ends.transport_at();
        if incomplete.is_void || !incomplete.add(payload_at, fragment, packet.transport) {
            incomplete.is_void = true;
            return Err(DropReason::EgressInvalid);
        }
        if fragment.offset == 0 {
            incomplete.hops = packet.hops;
        }

        let is_whole = |total: &usize| matches!(&incomplete.runs[..], [run] if *run == (0..*total));
        let Some(total_bytes) = incomplete.total_bytes.filter(is_whole) else { return Ok(None) };
        incomplete.key = None;
        let whole = Packet::restore(&ends, protocol, incomplete.hops, total_bytes, &mut incomplete.bytes);
        Ok(Some(Packet { may_fragment: true, ..whole }))
    }

    /// Returns the index of the buffer for a packet. A new packet gets a free buffer or evicts the oldest packet.
    fn slot(&mut self, key: PacketKey, now: Instant) -> usize {
        let packets = &mut self.packets;
        for packet in packets.iter_mut() {
            if now.saturating_duration_since(packet.began) > TIMEOUT {
                packet.key = None;
            }
        }

        if let Some(known) = packets.iter().position(|packet| packet.key == Some(key)) {
            return known;
        }

        let is_own = |packet: &Incomplete| packet.key.is_some_and(|other| other.port == key.port);
        let oldest = |of: &dyn Fn(&Incomplete) -> bool| {
            let candidates = packets.iter().enumerate().filter(|(_, packet)| of(packet));
            candidates.min_by_key(|(_, packet)| packet.began).map(|(index, _)| index)
        };
        if packets.iter().filter(|packet| is_own(packet)).count() >= PACKETS_PER_PORT_MAX
            && let Some(own) = oldest(&is_own)
        {
            return own;
        }

        if let Some(unused) = packets.iter().position(|packet| packet.key.is_none()) {
            return unused;
        }
        if packets.len() >= PACKETS_MAX
            && let Some(oldest) = oldest(&|_| true)
        {
            return oldest;
        }

        packets.push(Incomplete {
            key: None,
            began: now,
            mac: MacAddr([0; 6]),
            hops: HOPS,
            bytes: Vec::new(),
            runs: Vec::new(),
            total_bytes: None,
            is_void: false,
        });
        packets.len() - 1
    }

    pub fn forget(&mut self, port: PortId) {
        let own = self.packets.iter_mut().filter(|packet| packet.key.is_some_and(|key| key.port == port));
        own.for_each(|packet| packet.key = None);
    }
}

impl Incomplete {
    fn begin(&mut self, key: PacketKey, mac: MacAddr, now: Instant) {
        (self.key, self.began, self.mac, self.hops) = (Some(key), now, mac, HOPS);
        (self.total_bytes, self.is_void) = (None, false);
        self.runs.clear();
    }

    /// Copies a fragment into the buffer, where the payload starts at `payload_at`. Returns false if the fragment is invalid or
    /// conflicts with earlier fragments.
    fn add(&mut self, payload_at: usize, fragment: Fragment, payload: &[u8]) -> bool {
        let start = fragment.offset;
        let end = fragment.offset + payload.len();
        let ip_bytes = payload_at - vnet_hdr::HEADER_BYTES - ethernet::HEADER_BYTES;
        // The IPv4 length field includes the IP header, but the IPv6 length field does not.
        let bytes_max = if ip_bytes == IPV6_HEADER_BYTES { 65_535 } else { 65_535 - ip_bytes };
        if payload.is_empty() || end > bytes_max || fragment.more && !payload.len().is_multiple_of(8) {
            return false;
        }

        let end_known = self.runs.last().map_or(0, |run| run.end);
        match (self.total_bytes, fragment.more) {
            (Some(total), true) if end > total => return false,
            (Some(total), false) if end != total => return false,
            (None, false) if end < end_known => return false,
            (None, false) => self.total_bytes = Some(end),
            _ => {}
        }

        // Find the first range that ends at or after the start of this fragment.
        let first = self.runs.partition_point(|run| run.end < start);
        let overlapped = self.runs[first..].iter().find(|run| run.start < end && start < run.end);
        if let Some(run) = overlapped {
            let is_inside = run.start <= start && end <= run.end;
            return is_inside && self.bytes[payload_at + start..payload_at + end] == *payload;
        }

        let mut merged = start..end;
        let mut next = first;
        if let Some(run) = self.runs.get(next).filter(|run| run.end == start) {
            (merged.start, next) = (run.start, next + 1);
        }
        if let Some(run) = self.runs.get(next).filter(|run| run.start == end) {
            (merged.end, next) = (run.end, next + 1);
        }
        self.runs.splice(first..next, [merged]);

        if self.bytes.len() < payload_at + end {
            self.bytes.resize(payload_at + end, 0);
        }
        self.bytes[payload_at + start..payload_at + end].copy_from_slice(payload);
        self.runs.len() <= RUNS_MAX
    }
}

/// Splits a transport message that exceeds the container's MTU. Returns each fragment with its byte range in the message.
pub fn parts(
    ends: &Envelope,
    message_bytes: usize,
    mtu: usize,
    id: u32,
) -> impl Iterator<Item = (Fragment, Range<usize>)> + use<> {
    let header_bytes =
        if ends.destination.is_ipv4() { IPV4_HEADER_BYTES_MIN } else { IPV6_HEADER_BYTES + EXTENSION_BYTES };
    let part_bytes = (mtu.saturating_sub(header_bytes) & !7).max(8);
    (0..message_bytes).step_by(part_bytes).map(move |offset| {
        let end = message_bytes.min(offset + part_bytes);
        (Fragment { id, offset, more: end < message_bytes }, offset..end)
    })
}

/// Splits a frame with UDP into frames whose packets have at most `mtu` bytes, even if the sender forbids fragmentation. The frame may
/// hold a datagram, a GSO batch or a fragment. Each whole datagram takes the next ID. Returns `None` if the frame is not valid UDP.
pub fn split_udp(
    frame: &Frame<'_>,
    mtu: usize,
    next_id: &mut u32,
    mut emit: impl FnMut(&Frame<'_>),
) -> Option<()> {
    const FRAGMENT_BYTES_MAX: usize = 1500;
    let packet = Packet::parse(frame).filter(|packet| packet.protocol == PROTOCOL_UDP)?;
    let Packet { mac, source, destination, .. } = packet;
    let ends = Envelope { gateway: mac, container: frame.ethernet().destination(), source, destination };

    let mut raw = [0; HEADERS_MAX + FRAGMENT_BYTES_MAX];
    let mut split = |whole: Fragment, header: &[u8], payload: &[u8]| {
        for (part, range) in parts(&ends, header.len() + payload.len(), mtu.min(FRAGMENT_BYTES_MAX), whole.id)
        {
            let part = Fragment { offset: whole.offset + part.offset, more: whole.more || part.more, ..part };
            let mut headers = [0; HEADERS_MAX];
            let length = write_headers(&ends, PROTOCOL_UDP, part, range.len(), &mut headers);
            let first = if range.start == 0 { header } else { &[] };
            let rest = &payload[range.start.saturating_sub(header.len())..range.end - header.len()];
            let mut end = 0;
            for piece in [&headers[..length], first, rest] {
                raw[end..end + piece.len()].copy_from_slice(piece);
                end += piece.len();
            }
            Frame::parse(&raw[..end]).iter().for_each(&mut emit);
        }
    };

    if let Some(fragment) = packet.fragment {
        let is_valid = fragment.offset + packet.transport.len() <= usize::from(u16::MAX);
        return is_valid.then(|| split(fragment, &[], packet.transport));
    }

    let datagram = Datagram::parse(&packet)?;
    let ports = Ports { source: datagram.source, destination: datagram.destination };
    for payload in datagram.payload.chunks(packet.segment_bytes.map_or(usize::MAX, usize::from).max(1)) {
        *next_id = next_id.wrapping_add(1);
        split(Fragment { id: *next_id, offset: 0, more: false }, &ports.header(&ends, payload), payload);
    }
    Some(())
}

/// Writes the headers of a fragment to a container, virtio-net header included, and returns their length.
pub fn write_headers(
    ends: &Envelope,
    protocol: u8,
    fragment: Fragment,
    payload_bytes: usize,
    room: &mut [u8; HEADERS_MAX],
) -> usize {
    let payload_at = ends.transport_at();
    let place = fragment.offset as u16 | u16::from(fragment.more);
    if ends.destination.is_ipv6() {
        ends.write(room, PROTOCOL_FRAGMENT, HOPS, EXTENSION_BYTES + payload_bytes);
        let extension = &mut room[payload_at..payload_at + EXTENSION_BYTES];
        (extension[0], extension[1]) = (protocol, 0);
        extension[2..4].copy_from_slice(&place.to_be_bytes());
        extension[4..8].copy_from_slice(&fragment.id.to_be_bytes());
        return payload_at + EXTENSION_BYTES;
    }

    ends.write(room, protocol, HOPS, payload_bytes);
    let ip = &mut room[vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES..payload_at];
    ip[4..6].copy_from_slice(&(fragment.id as u16).to_be_bytes());
    let place = u16::from(fragment.more) << 13 | (fragment.offset / 8) as u16;
    ip[6..8].copy_from_slice(&place.to_be_bytes());

    ip[10..12].fill(0);
    let checksum = Sum::default().bytes(ip).checksum();
    ip[10..12].copy_from_slice(&checksum.to_be_bytes());
    payload_at
}

#[cfg(test)]
mod tests;
