//! Encapsulates frames in VXLAN. GSO frames are segmented here, because the kernel and the NIC see only a UDP payload and cannot
//! segment the inner frame.
//!
//! A GSO frame (TSO or USO) becomes one `[VXLAN | Ethernet | IP | TCP or UDP | payload]` datagram per segment. All datagrams
//! except the last have the same length, so a single UDP_SEGMENT send can carry many of them. The headers are written into a
//! slab, and the payload is not copied.
//!
//! The headers match what the kernel would write (net/ipv4/tcp_offload.c, udp_offload.c). The IPv4 ID and the sequence number
//! advance with each segment. FIN and PSH are kept only in the last segment, and CWR only in the first (RFC 3168 section 6.1.2).
//! Each segment has its own lengths and complete checksums.
//!
//! A frame without GSO is sent unchanged. If its checksum is partial, the complete checksum is inserted as a separate slice of
//! the send. The frame itself is not modified, because a local port may also receive it.

use std::io::IoSlice;

use vswitch_proto::id::Vni;
use vswitch_proto::wire::checksum::Sum;
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_proto::wire::ethernet::HEADER_BYTES;
use vswitch_proto::wire::vnet_hdr::{GSO_TCPV4, GSO_TCPV6, GSO_UDP_L4};
use vswitch_proto::wire::vxlan;

use crate::drops::DropReason;
use crate::frame::headers::{
    Headers, IPV6_HEADER_BYTES, PROTOCOL_TCP, TCP_HEADER_BYTES_MIN, UDP_HEADER_BYTES, tcp_header_bytes,
};
use crate::frame::{DATAGRAMS_MAX, Datagrams, Frame, SEND_BYTES_MAX, TCP_CHECKSUM_AT, UDP_CHECKSUM_AT};

/// Maximum length of a segment's headers: VXLAN, Ethernet, IPv6 with 120 bytes of extension headers, and TCP with 40 bytes of
/// options.
const HEADER_BYTES_MAX: usize = 256;

/// Returns the `gso_max_size` for an interface with this MTU. The value lets all TCP segments of one GSO frame fit into a single
/// send call on the tunnel socket. With the kernel's default, most frames would need two calls, because each segment repeats the
/// headers.
///
/// The kernel's TCP stack subtracts space for headers from this value (`sk_setup_caps` in net/core/sock.c). The calculation
/// assumes IPv4 and TCP timestamps.
pub fn frame_bytes(mtu: u32, encapsulation: Encapsulation) -> u32 {
    /// The largest value of MAX_TCP_HEADER (include/net/tcp.h), plus one.
    const KEPT: u32 = 320 + 1;
    const INNER: u32 = 20 + 20 + 12;
    let datagram_bytes = (vxlan::HEADER_BYTES + HEADER_BYTES) as u32 + mtu + encapsulation.added_bytes();
    let at_once = (SEND_BYTES_MAX as u32 / datagram_bytes).clamp(1, DATAGRAMS_MAX as u32);
    (at_once * mtu.saturating_sub(INNER) + KEPT).min(65_536)
}

/// Whether a frame is a TCP segment with an MD5 signature (RFC 2385) or an authentication option (RFC 5925).
pub fn is_signed(frame: &Frame<'_>) -> bool {
    const END: u8 = 0;
    const NO_OPERATION: u8 = 1;
    const MD5: u8 = 19;
    const AUTHENTICATION: u8 = 29;

    let Some(headers) = Headers::parse(frame.bytes()) else { return false };
    if headers.protocol != PROTOCOL_TCP {
        return false;
    }

    let tcp = &frame.bytes()[headers.transport_at..];
    let Some(header_bytes) = tcp_header_bytes(tcp) else { return false };

    let mut options = &tcp[TCP_HEADER_BYTES_MIN..header_bytes];
    loop {
        options = match options {
            [MD5 | AUTHENTICATION, ..] => return true,
            [NO_OPERATION, rest @ ..] => rest,
            [] | [_] | [END, ..] | [_, 0 | 1, ..] => return false,
            [_, bytes, ..] => options.get(usize::from(*bytes)..).unwrap_or_default(),
        };
    }
}

pub(super) const TCP_FLAGS_AT: usize = 13;
pub(super) const TCP_FIN: u8 = 0x01;
pub(super) const TCP_PSH: u8 = 0x08;
pub(super) const TCP_CWR: u8 = 0x80;

/// Encapsulates frames in VXLAN and segments GSO frames. It owns the buffer that holds the headers for one send call.
#[derive(Debug)]
pub struct Segmenter {
    slab: Box<[[u8; HEADER_BYTES_MAX]; DATAGRAMS_MAX]>,
}

impl Default for Segmenter {
    fn default() -> Segmenter {
        Segmenter { slab: Box::new([[0; HEADER_BYTES_MAX]; DATAGRAMS_MAX]) }
    }
}

impl Segmenter {
    /// Encapsulates a frame and passes the resulting datagrams to `send`, in order and in as few batches as possible.
    pub fn encapsulate(
        &mut self,
        vni: Vni,
        frame: &Frame<'_>,
        mut send: impl FnMut(&Datagrams<'_>),
    ) -> Result<(), DropReason> {
        let vxlan = vxlan::header(vni);
        if frame.vnet().is_gso() {
            return self.cut(&vxlan, frame, send);
        }

        let bytes = frame.bytes();
        let headers = Headers::parse(bytes);
        // Drop truncated packets, because the receiver might mistake the next datagram for the missing part.
        if headers.is_some_and(|headers| headers.network_at + headers.packet_bytes(bytes) > bytes.len()) {
            return Err(DropReason::TunnelTruncated);
        }
        if vxlan.len() + bytes.len() > SEND_BYTES_MAX {
            return Err(DropReason::TunnelTooBig);
        }

        if !frame.vnet().needs_csum() {
            send(&Datagrams::one(&[IoSlice::new(&vxlan), IoSlice::new(bytes)]));
            return Ok(());
        }

        // `Frame::parse` has verified that the checksum field is inside the frame.
        let start = usize::from(frame.vnet().csum_start);
        // Completing the checksum must not modify headers that port security has checked.
        if start < headers.map_or(HEADER_BYTES, |headers| headers.transport_at) {
            return Err(DropReason::BadVnetHdr);
        }

        let at = start + usize::from(frame.vnet().csum_offset);
        // The checksum field already holds the sum of the pseudo-header.
        let sum = Sum::default().bytes(&bytes[start..]);
        let is_udp = frame.vnet().csum_offset == UDP_CHECKSUM_AT;
        let checksum = if is_udp { sum.checksum_not_zero() } else { sum.checksum() }.to_be_bytes();

        let pieces = [&vxlan[..], &bytes[..at], &checksum, &bytes[at + 2..]];
        send(&Datagrams::one(&pieces.map(IoSlice::new)));
        Ok(())
    }

    fn cut(
        &mut self,
        vxlan: &[u8; vxlan::HEADER_BYTES],
        frame: &Frame<'_>,
        mut send: impl FnMut(&Datagrams<'_>),
    ) -> Result<(), DropReason> {
        let template = Template::new(vxlan, frame).ok_or(DropReason::TunnelUnsegmentable)?;
        let segment_bytes = usize::from(frame.vnet().gso_size);
        let payload = &frame.bytes()[template.bytes - vxlan.len()..];
        let datagram_bytes = template.bytes + segment_bytes.min(payload.len());
        if datagram_bytes > SEND_BYTES_MAX {
            return Err(DropReason::TunnelTooBig);
        }

        // A frame without payload is one segment.
        let count = payload.len().div_ceil(segment_bytes).max(1);
        let at_once = (SEND_BYTES_MAX / datagram_bytes).min(DATAGRAMS_MAX);

        let mut first = 0;
        while first < count {
            let group = first..count.min(first + at_once);
            for (index, header) in group.clone().zip(self.slab.iter_mut()) {
                let payload = piece(payload, segment_bytes, index);
                let position =
                    SegmentPosition { index, is_last: index + 1 == count, offset: index * segment_bytes };
                template.write(header, position, payload);
            }

            let mut slices = [IoSlice::new(&[]); 2 * DATAGRAMS_MAX];
            for (index, (pair, header)) in group.clone().zip(slices.chunks_mut(2).zip(self.slab.iter())) {
                pair[0] = IoSlice::new(&header[..template.bytes]);
                pair[1] = IoSlice::new(piece(payload, segment_bytes, index));
            }

            send(&Datagrams::pairs(&slices[..2 * group.len()]));
            first = group.end;
        }
        Ok(())
    }
}

/// Returns the sum of a GSO frame's pseudo-header without its length.
fn pseudo_header_sum(frame: &Frame<'_>, headers: &Headers, is_tcp: bool) -> Option<Sum> {
    if !headers.is_routed {
        return Some(Sum::pseudo_header(headers.addresses(frame.bytes()), headers.protocol, 0));
    }

    // With a routing header, the checksum covers the final destination instead of the one in the IP header. As the kernel does,
    // take the sum from the partial checksum, and subtract the length.
    let transport = &frame.bytes()[headers.transport_at..];
    let at = usize::from(if is_tcp { TCP_CHECKSUM_AT } else { UDP_CHECKSUM_AT });
    let length = u16::try_from(transport.len()).ok()?;
    Some(Sum::default().bytes(transport.get(at..at + 2)?).number(!length))
}

#[inline]
fn piece(payload: &[u8], segment_bytes: usize, index: usize) -> &[u8] {
    let start = index * segment_bytes;
    &payload[start..payload.len().min(start + segment_bytes)]
}

#[derive(Clone, Copy)]
struct SegmentPosition {
    index: usize,
    is_last: bool,
    /// Number of payload bytes before this segment.
    offset: usize,
}

/// The headers of a frame that are repeated for each segment. The fields that differ between segments are zero.
struct Template {
    /// The VXLAN header, followed by the frame's headers.
    header: [u8; HEADER_BYTES_MAX],
    bytes: usize,
    network_at: usize,
    transport_at: usize,
    /// The IP ID of the first segment and the sum of the IP header, or `None` for IPv6.
    ipv4: Option<(u16, Sum)>,
    /// The sequence number and the flags of the frame, or `None` for UDP.
    tcp: Option<(u32, u8)>,
    /// Sum of the transport header and of the pseudo-header without its length.
    transport_sum: Sum,
}

impl Template {
    /// Extracts the headers of a GSO frame, or returns `None` if the frame cannot be segmented.
    fn new(vxlan: &[u8; vxlan::HEADER_BYTES], frame: &Frame<'_>) -> Option<Template> {
        let bytes = frame.bytes();
        let headers = Headers::parse(bytes)?;
        let (is_tcp, transport_bytes) = match frame.vnet().gso_type {
            GSO_TCPV4 | GSO_TCPV6 => (true, tcp_header_bytes(&bytes[headers.transport_at..])?),
            GSO_UDP_L4 => (false, UDP_HEADER_BYTES),
            _ => return None,
        };

        let frame_headers = bytes.get(..headers.transport_at + transport_bytes)?;
        let mut header = [0; HEADER_BYTES_MAX];
        header[..vxlan.len()].copy_from_slice(vxlan);
        let copy = header[vxlan.len()..].get_mut(..frame_headers.len())?;
        copy.copy_from_slice(frame_headers);

        let (ip, transport) =
            copy[headers.network_at..].split_at_mut(headers.transport_at - headers.network_at);
        let ipv4 = if headers.is_ipv6 {
            None
        } else {
            let identification = u16::from_be_bytes([ip[4], ip[5]]);
            ip[2..6].fill(0);
            ip[10..12].fill(0);
            Some((identification, Sum::default().bytes(ip)))
        };
        let tcp = if is_tcp {
            let sequence = u32::from_be_bytes([transport[4], transport[5], transport[6], transport[7]]);
            transport[TCP_CHECKSUM_AT.into()..][..2].fill(0);
            Some((sequence, std::mem::take(&mut transport[TCP_FLAGS_AT])))
        } else {
            None
        };

        // These bytes hold TCP's sequence number, or UDP's length and checksum.
        transport[4..8].fill(0);
        let transport_sum = pseudo_header_sum(frame, &headers, is_tcp)?.bytes(transport);

        Some(Template {
            header,
            bytes: vxlan.len() + frame_headers.len(),
            network_at: vxlan.len() + headers.network_at,
            transport_at: vxlan.len() + headers.transport_at,
            ipv4,
            tcp,
            transport_sum,
        })
    }

    /// Writes the headers of a segment. The checksums are computed from the fields' values, because reading back bytes that
    /// were just written stalls the CPU.
    #[inline]
    fn write(&self, slot: &mut [u8; HEADER_BYTES_MAX], position: SegmentPosition, payload: &[u8]) {
        slot[..self.bytes].copy_from_slice(&self.header[..self.bytes]);
        let mut put = |at: usize, value: u16| slot[at..at + 2].copy_from_slice(&value.to_be_bytes());

        // The casts are safe, because a datagram has at most `SEND_BYTES_MAX` bytes.
        let packet_bytes = (self.bytes - self.network_at + payload.len()) as u16;
        let transport_bytes = (self.bytes - self.transport_at + payload.len()) as u16;
        if let Some((first, sum)) = self.ipv4 {
            let identification = first.wrapping_add(position.index as u16);
            put(self.network_at + 2, packet_bytes);
            put(self.network_at + 4, identification);
            put(self.network_at + 10, sum.number(packet_bytes).number(identification).checksum());
        } else {
            put(self.network_at + 4, packet_bytes - IPV6_HEADER_BYTES as u16);
        }

        let sum = self.transport_sum.number(transport_bytes).bytes(payload);
        let Some((first, mut flags)) = self.tcp else {
            put(self.transport_at + 4, transport_bytes);
            put(
                self.transport_at + usize::from(UDP_CHECKSUM_AT),
                sum.number(transport_bytes).checksum_not_zero(),
            );
            return;
        };

        if position.index > 0 {
            flags &= !TCP_CWR;
        }
        if !position.is_last {
            flags &= !(TCP_FIN | TCP_PSH);
        }

        let sequence = first.wrapping_add(position.offset as u32);
        let high = (sequence >> 16) as u16;
        let low = sequence as u16;
        put(self.transport_at + 4, high);
        put(self.transport_at + 6, low);
        put(
            self.transport_at + usize::from(TCP_CHECKSUM_AT),
            sum.number(high).number(low).number(flags.into()).checksum(),
        );
        slot[self.transport_at + TCP_FLAGS_AT] = flags;
    }
}
