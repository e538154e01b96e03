//! Merges TCP segments from a tunnel or an impaired link into one frame (like GRO), so that they need only one write to a TAP.
//!
//! # Theory of operation
//! [`read`] classifies an inner frame. A complete TCP segment with valid checksums and no IP options is a [`TunneledSegment`]. A
//! [`Coalescer`] holds a few open groups, each with contiguous segments of one flow. A new segment extends its flow's group,
//! closes it, or starts a new group. The caller writes a group when it closes, and writes all open groups at the end of a batch.
//! A group therefore never waits for segments that have not arrived yet.
//!
//! The merging rules follow the kernel's `tcp_gro_receive` (net/ipv4/tcp_offload.c):
//!
//! - Segments must be contiguous. Their headers may differ only in lengths, checksums, IP ID, sequence number, FIN and PSH.
//! - All segments must be as long as the first, except that the last may be shorter.
//! - FIN and PSH close a group, and CWR starts a new group.
//! - Segments with SYN, RST or URG, and segments without payload, are never merged.
//! - Fragments and packets with IPv4 options or IPv6 extension headers are never merged.
//! - IPv4 packets without Don't Fragment must have consecutive IP IDs, because segmenting the merged frame assigns consecutive
//!   IDs. So must all packets from an impaired link, whose receiver may compare them with those that were sent.
//!
//! UDP is never merged. The receiver of a merged UDP frame must know that it contains several datagrams, and a nested tunnel
//! would lose that information.
//!
//! # Invariants
//! 1. Checksums are verified first. The merged frame has a partial checksum, which the receiving kernel does not verify, so a
//!    corrupt segment must not be merged. A segment whose own checksum is partial (see [`super::vxlan::unfinished`]) is never
//!    merged.
//! 2. The segments of a flow leave in the order in which they arrived. A frame that cannot be parsed, but might belong to an open
//!    group's flow, closes all groups ([`Inner::Opaque`]).
//! 3. Segmenting the merged frame (see [`super::gso`]) reproduces the original segments.
//!
//! # Limits
//! There are at most [`GROUPS_MAX`] groups, each with at most [`SEGMENTS_MAX`] segments and an IP packet of 65,535 bytes. A full
//! group is closed. If all groups are in use, a new flow closes the oldest group.

use vswitch_proto::id::PortId;
use vswitch_proto::wire::checksum::Sum;
use vswitch_proto::wire::ethernet::{ETHERTYPE_IPV4, ETHERTYPE_IPV6, HEADER_BYTES as ETHERNET_BYTES};
use vswitch_proto::wire::vnet_hdr::{self, F_DATA_VALID, F_NEEDS_CSUM, GSO_TCPV4, GSO_TCPV6, VnetHdr};

use super::gso::{TCP_CWR, TCP_FIN, TCP_FLAGS_AT, TCP_PSH};
use super::vxlan;
use crate::frame::headers::{
    Headers, IPV4_HEADER_BYTES_MIN, IPV6_HEADER_BYTES, PROTOCOL_TCP, VLAN_TAG_BYTES, network_header,
    tcp_header_bytes,
};
use crate::frame::tunneled::Tunnel;
use crate::frame::{Frame, TCP_CHECKSUM_AT};

pub const GROUPS_MAX: usize = 8;
pub const SEGMENTS_MAX: usize = 64;

/// Maximum length of a segment's headers: Ethernet with two VLAN tags, IPv6, and TCP with 40 bytes of options.
const HEADERS_BYTES_MAX: usize = ETHERNET_BYTES + 2 * VLAN_TAG_BYTES + IPV6_HEADER_BYTES + 60;

/// Offset of the EtherType or the first VLAN tag.
const TYPE_AT: usize = ETHERNET_BYTES - 2;

const PACKET_BYTES_MAX: usize = 65_535;

const TCP_SYN: u8 = 0x02;
const TCP_RST: u8 = 0x04;
const TCP_URG: u8 = 0x20;

#[derive(Debug, Clone, Copy)]
pub enum Inner<'a> {
    Tcp(TunneledSegment<'a>),
    /// A frame that cannot be parsed and might belong to any TCP flow. All open groups must be written out before this frame.
    Opaque,
    Other,
}

/// A TCP segment from a tunnel that has passed validation.
#[derive(Debug, Clone, Copy)]
pub struct TunneledSegment<'a> {
    /// The Ethernet, IP and TCP headers.
    headers: &'a [u8],
    network_at: usize,
    transport_at: usize,
    is_ipv6: bool,
    payload_bytes: usize,
    is_padded: bool,
    /// Whether the TCP checksum is partial, covering only the pseudo-header.
    is_partial: bool,
}

/// Classifies an inner frame and verifies its checksums.
#[inline]
pub fn read<'a>(frame: &Frame<'a>) -> Inner<'a> {
    let bytes = frame.bytes();
    let is_ipv6 = match network_header(bytes) {
        Some((ETHERTYPE_IPV4, _)) => false,
        Some((ETHERTYPE_IPV6, _)) => true,
        _ => return Inner::Other,
    };

    let Some(headers) = Headers::parse(bytes) else { return Inner::Opaque };
    let ip_bytes = headers.transport_at - headers.network_at;
    let is_plain = if is_ipv6 { ip_bytes == IPV6_HEADER_BYTES } else { ip_bytes == IPV4_HEADER_BYTES_MIN };
    let ip = &bytes[headers.network_at..];
    let is_fragment = !is_ipv6 && (ip[6] & 0xbf != 0 || ip[7] != 0);

    match headers.protocol {
        PROTOCOL_TCP if is_plain && !is_fragment => {
            read_tcp(bytes, &headers).map_or(Inner::Opaque, Inner::Tcp)
        }
        PROTOCOL_TCP => Inner::Opaque,
        // IPv6 fragments and extension headers that the parser does not skip may hide TCP.
        44 | 50 | 51 | 135 if is_ipv6 => Inner::Opaque,
        _ => Inner::Other,
    }
}

fn read_tcp<'a>(bytes: &'a [u8], headers: &Headers) -> Option<TunneledSegment<'a>> {
    let ip = &bytes[headers.network_at..];
    let packet = ip.get(..headers.packet_bytes(bytes))?;
    let transport = packet.get(headers.transport_at - headers.network_at..)?;
    let tcp_bytes = tcp_header_bytes(transport)?;

    let pseudo = Sum::pseudo_header(headers.addresses(bytes), PROTOCOL_TCP, transport.len());
    let is_complete = pseudo.bytes(transport).is_intact();
    let is_partial =
        !is_complete && transport[TCP_CHECKSUM_AT.into()..][..2] == pseudo.folded().to_be_bytes();
    let is_intact = headers.is_ipv6 || Sum::default().bytes(&ip[..IPV4_HEADER_BYTES_MIN]).is_intact();
    if !is_intact || !(is_complete || is_partial) {
        return None;
    }

    Some(TunneledSegment {
        headers: &bytes[..headers.transport_at + tcp_bytes],
        network_at: headers.network_at,
        transport_at: headers.transport_at,
        is_ipv6: headers.is_ipv6,
        payload_bytes: transport.len() - tcp_bytes,
        is_padded: packet.len() < ip.len(),
        is_partial,
    })
}

impl TunneledSegment<'_> {
    fn tcp(&self) -> &[u8] {
        &self.headers[self.transport_at..]
    }

    fn flags(&self) -> u8 {
        self.tcp()[TCP_FLAGS_AT]
    }

    fn sequence(&self) -> u32 {
        let tcp = self.tcp();
        u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]])
    }

    /// Length of the Ethernet, IP and TCP headers.
    pub fn header_bytes(&self) -> usize {
        self.headers.len()
    }

    /// Returns whether the segment can start a group. It must be mergeable and have neither FIN nor PSH set.
    #[inline]
    pub fn begins_group(&self) -> bool {
        self.is_mergeable() && !self.ends_group()
    }

    /// Returns the virtio-net header for writing this segment on its own to a port with the given MTU.
    #[inline]
    pub fn vnet(&self, mtu: usize) -> VnetHdr {
        if !self.is_partial {
            return VnetHdr { flags: F_DATA_VALID, ..VnetHdr::default() };
        }
        let csum_start = self.transport_at as u16;
        let vnet =
            VnetHdr { flags: F_NEEDS_CSUM, csum_start, csum_offset: TCP_CHECKSUM_AT, ..VnetHdr::default() };
        vxlan::uncut_tcp(vnet, self.headers, self.payload_bytes, mtu)
    }

    fn is_mergeable(&self) -> bool {
        self.payload_bytes > 0
            && !self.is_padded
            && !self.is_partial
            && self.flags() & (TCP_SYN | TCP_RST | TCP_URG) == 0
    }

    fn ends_group(&self) -> bool {
        self.flags() & (TCP_FIN | TCP_PSH) != 0
    }
}

/// The location of a segment's payload in the batch's receive buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct PayloadRange {
    at: u32,
    bytes: u16,
}

/// Contiguous segments of one flow.
#[derive(Debug)]
pub struct Group {
    /// The tunnel that the segments came from, or `None` for an impaired link.
    origin: Option<Tunnel>,
    port: PortId,
    /// A virtio-net header, followed by the headers of the first segment.
    headers: [u8; vnet_hdr::HEADER_BYTES + HEADERS_BYTES_MAX],
    header_bytes: usize,
    network_at: usize,
    transport_at: usize,
    is_ipv6: bool,
    pieces: [PayloadRange; SEGMENTS_MAX],
    count: usize,
    payload_bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fit {
    /// The segment was added to a group that stays open.
    Added,
    /// The segment completed the group with this index, which must now be written.
    Completed(usize),
    /// The segment cannot be merged into its flow's open group, which has this index. That group must be written out first.
    Breaks(usize),
    /// No group is open for the segment's flow.
    New,
}

/// Merges TCP segments into groups. The open groups are stored oldest first.
#[derive(Debug)]
pub struct Coalescer {
    groups: [Box<Group>; GROUPS_MAX],
    open: usize,
}

impl Default for Coalescer {
    fn default() -> Coalescer {
        Coalescer { groups: std::array::from_fn(|_| Box::new(Group::unused())), open: 0 }
    }
}

impl Coalescer {
    /// Returns the number of open groups. Their indexes are below this number.
    pub fn open(&self) -> usize {
        self.open
    }

    /// Tries to append a segment to its flow's group. `payload_at` is the offset of the payload in the receive buffer.
    #[inline]
    pub fn add(
        &mut self,
        origin: impl Into<Option<Tunnel>>,
        segment: &TunneledSegment<'_>,
        payload_at: usize,
    ) -> Fit {
        self.add_from(origin.into(), segment, payload_at)
    }

    fn add_from(&mut self, origin: Option<Tunnel>, segment: &TunneledSegment<'_>, payload_at: usize) -> Fit {
        let mut groups = self.groups[..self.open].iter_mut().enumerate();
        let Some((index, group)) = groups.find(|(_, group)| group.is_of_flow(origin, segment)) else {
            return Fit::New;
        };
        if !group.takes(segment) {
            return Fit::Breaks(index);
        }
        if group.push(segment, payload_at) { Fit::Completed(index) } else { Fit::Added }
    }

    /// Starts a new group with a segment for which [`TunneledSegment::begins_group`] is true. The flow must have no open group,
    /// and fewer than [`GROUPS_MAX`] groups must be open.
    #[inline]
    pub fn begin(
        &mut self,
        origin: impl Into<Option<Tunnel>>,
        port: PortId,
        segment: &TunneledSegment<'_>,
        payload_at: usize,
    ) {
        self.groups[self.open].begin(origin.into(), port, segment, payload_at);
        self.open += 1;
    }

    /// Closes a group and returns it. The group is valid until the next call.
    #[inline]
    pub fn end(&mut self, index: usize) -> &mut Group {
        self.groups[index..self.open].rotate_left(1);
        self.open -= 1;
        &mut self.groups[self.open]
    }
}

impl Group {
    fn unused() -> Group {
        Group {
            origin: None,
            port: PortId(0),
            headers: [0; vnet_hdr::HEADER_BYTES + HEADERS_BYTES_MAX],
            header_bytes: 0,
            network_at: 0,
            transport_at: 0,
            is_ipv6: false,
            pieces: [PayloadRange::default(); SEGMENTS_MAX],
            count: 0,
            payload_bytes: 0,
        }
    }

    pub fn port(&self) -> PortId {
        self.port
    }

    pub fn segments(&self) -> usize {
        self.count
    }

    fn begin(
        &mut self,
        origin: Option<Tunnel>,
        port: PortId,
        segment: &TunneledSegment<'_>,
        payload_at: usize,
    ) {
        self.origin = origin;
        self.port = port;

        self.header_bytes = segment.headers.len();
        self.headers[vnet_hdr::HEADER_BYTES..][..self.header_bytes].copy_from_slice(segment.headers);
        self.network_at = segment.network_at;
        self.transport_at = segment.transport_at;
        self.is_ipv6 = segment.is_ipv6;

        self.count = 0;
        self.payload_bytes = 0;
        self.append(segment, payload_at);
    }

    fn append(&mut self, segment: &TunneledSegment<'_>, payload_at: usize) {
        // The casts are safe, because a batch fits in `u32` and a packet in `u16`.
        let piece = PayloadRange { at: payload_at as u32, bytes: segment.payload_bytes as u16 };
        self.pieces[self.count] = piece;
        self.count += 1;
        self.payload_bytes += segment.payload_bytes;
    }

    /// Appends a segment that [`Group::takes`] has accepted. Returns true if this completes the group.
    fn push(&mut self, segment: &TunneledSegment<'_>, payload_at: usize) -> bool {
        self.append(segment, payload_at);
        let flags_at = self.transport_at + TCP_FLAGS_AT;
        self.frame_headers_mut()[flags_at] |= segment.flags() & (TCP_FIN | TCP_PSH);

        let is_full = self.count == SEGMENTS_MAX
            || self.packet_bytes() + usize::from(self.pieces[0].bytes) > PACKET_BYTES_MAX;
        segment.ends_group() || segment.payload_bytes < self.pieces[0].bytes.into() || is_full
    }

    fn frame_headers(&self) -> &[u8] {
        &self.headers[vnet_hdr::HEADER_BYTES..][..self.header_bytes]
    }

    fn frame_headers_mut(&mut self) -> &mut [u8] {
        &mut self.headers[vnet_hdr::HEADER_BYTES..][..self.header_bytes]
    }

    /// Returns the offset of the IP addresses. The ports directly follow them.
    fn addresses_at(&self) -> usize {
        self.network_at + if self.is_ipv6 { 8 } else { 12 }
    }

    fn packet_bytes(&self) -> usize {
        self.header_bytes - self.network_at + self.payload_bytes
    }

    fn is_of_flow(&self, origin: Option<Tunnel>, segment: &TunneledSegment<'_>) -> bool {
        let headers = self.frame_headers();
        let addresses = self.addresses_at();
        let ports = self.transport_at;
        self.is_ipv6 == segment.is_ipv6
            && self.network_at == segment.network_at
            // Any VLAN tags must match too.
            && headers[TYPE_AT..self.network_at] == segment.headers[TYPE_AT..self.network_at]
            && headers[ports..ports + 4] == segment.headers[ports..ports + 4]
            && headers[addresses..ports] == segment.headers[addresses..ports]
            && self.origin == origin
    }

    fn takes(&self, segment: &TunneledSegment<'_>) -> bool {
        segment.is_mergeable()
            && segment.payload_bytes <= self.pieces[0].bytes.into()
            && self.packet_bytes() + segment.payload_bytes <= PACKET_BYTES_MAX
            && self.next_sequence() == segment.sequence()
            && self.header_bytes == segment.headers.len()
            && self.has_headers_of(segment)
    }

    fn next_sequence(&self) -> u32 {
        let tcp = &self.frame_headers()[self.transport_at..];
        u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]).wrapping_add(self.payload_bytes as u32)
    }

    /// Returns whether the segment matches the group in all header fields that merged segments must share.
    fn has_headers_of(&self, segment: &TunneledSegment<'_>) -> bool {
        let own = self.frame_headers();
        let other = segment.headers;
        let own_tcp = &own[self.transport_at..];
        let other_tcp = segment.tcp();
        let own_flags = own_tcp[TCP_FLAGS_AT] & !(TCP_CWR | TCP_FIN | TCP_PSH);
        own[..ETHERNET_BYTES] == other[..ETHERNET_BYTES]
            && self.has_ip_header_of(&own[self.network_at..], &other[self.network_at..])
            // Acknowledgment number and data offset, flags, window, urgent pointer and options.
            && own_tcp[8..TCP_FLAGS_AT] == other_tcp[8..TCP_FLAGS_AT]
            && own_flags == other_tcp[TCP_FLAGS_AT] & !(TCP_FIN | TCP_PSH)
            && own_tcp[14..16] == other_tcp[14..16]
            && own_tcp[18..] == other_tcp[18..]
    }

    /// Compares two IP headers, ignoring their addresses.
    fn has_ip_header_of(&self, own: &[u8], other: &[u8]) -> bool {
        if self.is_ipv6 {
            return own[..4] == other[..4] && own[6..8] == other[6..8];
        }

        const DONT_FRAGMENT: u8 = 0x40;
        let first = u16::from_be_bytes([own[4], own[5]]);
        let identification = u16::from_be_bytes([other[4], other[5]]);
        let is_next = identification == first.wrapping_add(self.count as u16);
        let may_renumber = own[6] & DONT_FRAGMENT != 0 && self.origin.is_some();
        own[..2] == other[..2] && own[6..10] == other[6..10] && (may_renumber || is_next)
    }

    /// Finalizes the headers of the merged frame. A single segment keeps its headers, and its checksum is marked as verified.
    pub fn finish(&mut self) {
        let vnet = if self.count > 1 {
            self.finish_many()
        } else {
            VnetHdr { flags: F_DATA_VALID, ..VnetHdr::default() }
        };
        self.headers[..vnet_hdr::HEADER_BYTES].copy_from_slice(&vnet.to_bytes());
    }

    /// Returns the virtio-net header and the frame's headers, which precede the payload.
    #[inline]
    pub fn headers(&self) -> &[u8] {
        &self.headers[..vnet_hdr::HEADER_BYTES + self.header_bytes]
    }

    fn finish_many(&mut self) -> VnetHdr {
        let packet_bytes = self.packet_bytes();
        let transport_at = self.transport_at;
        let is_ipv6 = self.is_ipv6;
        let network_at = self.network_at;
        let addresses_at = self.addresses_at();
        let transport_bytes = network_at + packet_bytes - transport_at;
        let gso_size = self.pieces[0].bytes;

        let headers = self.frame_headers_mut();
        let hdr_len = headers.len() as u16;
        let sum = Sum::pseudo_header(&headers[addresses_at..transport_at], PROTOCOL_TCP, transport_bytes);
        let checksum_at = transport_at + usize::from(TCP_CHECKSUM_AT);
        headers[checksum_at..][..2].copy_from_slice(&sum.folded().to_be_bytes());
        let ecn = headers[transport_at + TCP_FLAGS_AT] & TCP_CWR != 0;

        let ip = &mut headers[network_at..transport_at];
        if is_ipv6 {
            ip[4..6].copy_from_slice(&(transport_bytes as u16).to_be_bytes());
        } else {
            ip[2..4].copy_from_slice(&(packet_bytes as u16).to_be_bytes());
            ip[10..12].fill(0);
            let checksum = Sum::default().bytes(ip).checksum();
            ip[10..12].copy_from_slice(&checksum.to_be_bytes());
        }

        VnetHdr {
            flags: F_NEEDS_CSUM,
            gso_type: if is_ipv6 { GSO_TCPV6 } else { GSO_TCPV4 },
            ecn,
            hdr_len,
            gso_size,
            csum_start: transport_at as u16,
            csum_offset: TCP_CHECKSUM_AT,
        }
    }

    /// Returns the payload of each segment, as slices of the batch's receive buffer.
    #[inline]
    pub fn payload<'b>(&self, buffer: &'b [u8]) -> impl ExactSizeIterator<Item = &'b [u8]> + use<'b, '_> {
        self.pieces[..self.count].iter().map(move |piece| &buffer[piece.at as usize..][..piece.bytes.into()])
    }
}
