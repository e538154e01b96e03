//! Parses and builds the gateway's TCP segments (RFC 9293 section 3.1).

use std::ops::Add;

use smoltcp::wire::TcpOption;
use vswitch_proto::wire::ethernet;
use vswitch_proto::wire::vnet_hdr::{self, VnetHdr};

use crate::frame::TCP_CHECKSUM_AT;
use crate::frame::headers::{PROTOCOL_TCP, TCP_HEADER_BYTES_MIN, tcp_header_bytes};
use crate::frame::packet::{Envelope, HOPS};

pub const FIN: u8 = 1;
pub const SYN: u8 = 2;
pub const RST: u8 = 4;
pub const PSH: u8 = 8;
pub const ACK: u8 = 16;

/// Maximum window scale (RFC 7323 section 2.3).
const SCALE_MAX: u8 = 14;

/// Length of the options in a SYN. MSS, window scale and "SACK permitted" take four bytes each, including padding.
const SYN_OPTION_BYTES: usize = 12;

/// Maximum number of blocks in a SACK option (RFC 2018 section 3).
const SACK_BLOCKS_MAX: usize = 4;

/// Length of a SACK option without its blocks, including padding.
const SACK_HEADER_BYTES: usize = 4;
/// Length of one block in a SACK option.
const SACK_BLOCK_BYTES: usize = 8;

/// TCP option kinds.
const NO_OPERATION: u8 = 1;
const MSS: u8 = 2;
const WINDOW_SCALE: u8 = 3;
const SACK_PERMITTED: u8 = 4;
const SACK: u8 = 5;

/// Sequence number, compared modulo 2^32 (RFC 9293 section 3.4).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Seq(pub u32);

impl Seq {
    pub fn is_after(self, other: Seq) -> bool {
        self.0.wrapping_sub(other.0) as i32 > 0
    }

    /// Returns the distance from `earlier` to this sequence number, or 0 if `earlier` is not before it.
    pub fn since(self, earlier: Seq) -> u32 {
        if self.is_after(earlier) { self.0.wrapping_sub(earlier.0) } else { 0 }
    }

    #[must_use]
    pub fn or_later(self, other: Seq) -> Seq {
        if other.is_after(self) { other } else { self }
    }
}

impl Add<u32> for Seq {
    type Output = Seq;

    fn add(self, bytes: u32) -> Seq {
        Seq(self.0.wrapping_add(bytes))
    }
}

/// The ranges of data that arrived after a gap, for a selective acknowledgment (SACK, RFC 2018).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SackBlocks {
    /// The start (inclusive) and end (exclusive) of each block.
    blocks: [(Seq, Seq); SACK_BLOCKS_MAX],
    count: u8,
}

impl SackBlocks {
    pub fn as_slice(&self) -> &[(Seq, Seq)] {
        &self.blocks[..self.count.into()]
    }

    /// Adds a block, unless it is already present or the list is full.
    pub fn add(&mut self, block: (Seq, Seq)) {
        if usize::from(self.count) < SACK_BLOCKS_MAX && !self.as_slice().contains(&block) {
            self.blocks[usize::from(self.count)] = block;
            self.count += 1;
        }
    }

    fn option_bytes(&self) -> usize {
        if self.count == 0 { 0 } else { SACK_HEADER_BYTES + usize::from(self.count) * SACK_BLOCK_BYTES }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Segment {
    pub seq: Seq,
    /// The acknowledgment number, which is valid only if the [`ACK`] flag is set.
    pub ack: Seq,
    pub flags: u8,
    /// The window field of the header, before scaling.
    pub window: u16,
    /// The MSS option of a SYN.
    pub mss: Option<u16>,
    /// The window scale option of a SYN.
    pub scale: Option<u8>,
    /// Whether the sender of a SYN accepts selective acknowledgments.
    pub permits_sack: bool,
    pub sack: SackBlocks,
}

impl Segment {
    /// Parses a TCP header, and returns it together with the payload. Returns `None` if the header is truncated.
    pub fn parse(transport: &[u8]) -> Option<(Segment, &[u8])> {
        let (raw, payload) = transport.split_at(tcp_header_bytes(transport)?);
        let (header, mut options) = raw.split_first_chunk::<TCP_HEADER_BYTES_MIN>()?;
        let u32_at = |i: usize| u32::from_be_bytes([header[i], header[i + 1], header[i + 2], header[i + 3]]);
        let mut segment = Segment {
            seq: Seq(u32_at(4)),
            ack: Seq(u32_at(8)),
            flags: header[13],
            window: u16::from_be_bytes([header[14], header[15]]),
            ..Segment::default()
        };

        while let Ok((rest, option)) = TcpOption::parse(options) {
            options = rest;
            match option {
                TcpOption::EndOfList => break,
                TcpOption::SackRange(blocks) => {
                    blocks
                        .into_iter()
                        .flatten()
                        .for_each(|(start, end)| segment.sack.add((Seq(start), Seq(end))));
                }
                _ if !segment.has(SYN) => {}
                TcpOption::MaxSegmentSize(bytes) => segment.mss = Some(bytes),
                TcpOption::WindowScale(scale) => segment.scale = Some(scale.min(SCALE_MAX)),
                TcpOption::SackPermitted => segment.permits_sack = true,
                _ => {}
            }
        }
        Some((segment, payload))
    }

    pub fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Returns the segment's length in sequence space, where SYN and FIN each count as one.
    pub fn units(&self, payload_bytes: usize) -> u32 {
        payload_bytes as u32 + u32::from(self.has(SYN)) + u32::from(self.has(FIN))
    }

    pub fn header_bytes(&self) -> usize {
        TCP_HEADER_BYTES_MIN + if self.has(SYN) { SYN_OPTION_BYTES } else { self.sack.option_bytes() }
    }

    /// Returns the reset to send if this segment belongs to no connection, or `None` if the segment is itself a reset (RFC 9293
    /// section 3.10.7.1).
    pub fn refusal(&self, payload_bytes: usize) -> Option<Segment> {
        let refusal = if self.has(ACK) {
            Segment { seq: self.ack, flags: RST, ..Segment::default() }
        } else {
            Segment { ack: self.seq + self.units(payload_bytes), flags: RST | ACK, ..Segment::default() }
        };
        (!self.has(RST)).then_some(refusal)
    }

    fn write(&self, source: u16, destination: u16, header: &mut [u8]) {
        header.fill(0);
        header[..2].copy_from_slice(&source.to_be_bytes());
        header[2..4].copy_from_slice(&destination.to_be_bytes());
        header[4..8].copy_from_slice(&self.seq.0.to_be_bytes());
        header[8..12].copy_from_slice(&self.ack.0.to_be_bytes());
        header[12] = (header.len() as u8 / 4) << 4;
        header[13] = self.flags;
        header[14..16].copy_from_slice(&self.window.to_be_bytes());
        self.write_options(&mut header[TCP_HEADER_BYTES_MIN..]);
    }

    /// Writes the options into zeroed memory, in words of four bytes.
    fn write_options(&self, options: &mut [u8]) {
        let mut words = options.as_chunks_mut::<4>().0.iter_mut();
        let mut put = |word| words.next().into_iter().for_each(|place| *place = word);
        if self.has(SYN) {
            let mss = self.mss.map(u16::to_be_bytes).map(|[high, low]| [MSS, 4, high, low]);
            let scale = self.scale.map(|scale| [NO_OPERATION, WINDOW_SCALE, 3, scale]);
            let sack = self.permits_sack.then_some([NO_OPERATION, NO_OPERATION, SACK_PERMITTED, 2]);
            [mss, scale, sack].into_iter().flatten().for_each(put);
        } else if self.sack.count > 0 {
            put([NO_OPERATION, NO_OPERATION, SACK, self.sack.option_bytes() as u8 - 2]);
            for (start, end) in self.sack.as_slice() {
                put(start.0.to_be_bytes());
                put(end.0.to_be_bytes());
            }
        }
    }
}

/// The addresses and ports for the TCP segments that the gateway sends to a container on one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpAddresses {
    pub envelope: Envelope,
    pub source_port: u16,
    pub destination_port: u16,
}

impl TcpAddresses {
    /// Returns the offset of the payload in a frame, counting the virtio-net header.
    pub fn payload_at(&self, segment: &Segment) -> usize {
        self.envelope.transport_at() + segment.header_bytes()
    }

    /// Writes all headers of a frame with `payload_bytes` bytes of payload. A payload larger than `mss` makes it a GSO frame. The
    /// TCP checksum is left partial.
    ///
    /// # Panics
    /// Panics if `room` is shorter than [`Self::payload_at`].
    pub fn write(&self, segment: &Segment, payload_bytes: usize, mss: u16, room: &mut [u8]) {
        let transport_at = self.envelope.transport_at();
        let header_bytes = segment.header_bytes();
        segment.write(
            self.source_port,
            self.destination_port,
            &mut room[transport_at..transport_at + header_bytes],
        );
        self.write_around(header_bytes, payload_bytes, mss, room);
    }

    /// Writes a frame that forwards a remote peer's segment with its options intact, and returns the frame's length. `mss` is the
    /// maximum payload of a segment without options.
    ///
    /// # Panics
    /// Panics if [`Segment::parse`] would reject the segment, or if `room` is too short.
    pub fn write_forwarded(&self, transport: &[u8], mss: u16, room: &mut [u8]) -> usize {
        let transport_at = self.envelope.transport_at();
        let header_bytes = usize::from(transport[12] >> 4) * 4;
        room[transport_at..][..transport.len()].copy_from_slice(transport);
        room[transport_at + 2..][..2].copy_from_slice(&self.destination_port.to_be_bytes());
        let mss = mss.saturating_sub((header_bytes - TCP_HEADER_BYTES_MIN) as u16).max(1);
        self.write_around(header_bytes, transport.len() - header_bytes, mss, room);
        transport_at + transport.len()
    }

    /// Writes the virtio-net, Ethernet and IP headers, and the partial TCP checksum.
    fn write_around(&self, header_bytes: usize, payload_bytes: usize, mss: u16, room: &mut [u8]) {
        let transport_at = self.envelope.transport_at();
        let transport_bytes = header_bytes + payload_bytes;
        self.envelope.write(room, PROTOCOL_TCP, HOPS, transport_bytes);

        let header = &mut room[transport_at..transport_at + header_bytes];
        let checksum = self.envelope.pseudo_header(PROTOCOL_TCP, transport_bytes).folded();
        let checksum_at = usize::from(TCP_CHECKSUM_AT);
        header[checksum_at..checksum_at + 2].copy_from_slice(&checksum.to_be_bytes());

        let csum_start = transport_at - vnet_hdr::HEADER_BYTES;
        let are_several = payload_bytes > usize::from(mss);
        let vnet = VnetHdr {
            flags: vnet_hdr::F_NEEDS_CSUM,
            gso_type: match (are_several, self.envelope.destination.is_ipv4()) {
                (false, _) => vnet_hdr::GSO_NONE,
                (true, true) => vnet_hdr::GSO_TCPV4,
                (true, false) => vnet_hdr::GSO_TCPV6,
            },
            hdr_len: (csum_start + header_bytes) as u16,
            gso_size: if are_several { mss } else { 0 },
            csum_start: csum_start as u16,
            csum_offset: TCP_CHECKSUM_AT,
            ..VnetHdr::default()
        };
        room[..vnet_hdr::HEADER_BYTES].copy_from_slice(&vnet.to_bytes());
    }
}

/// Returns the maximum segment size (MSS) for an MTU.
pub fn mss(mtu: u32, is_ipv6: bool) -> u16 {
    let headers = TCP_HEADER_BYTES_MIN as u32 + if is_ipv6 { 40 } else { 20 };
    u16::try_from(mtu.saturating_sub(headers)).unwrap_or(u16::MAX)
}

/// Maximum length of a frame without payload.
pub const HEADERS_BYTES_MAX: usize = vnet_hdr::HEADER_BYTES
    + ethernet::HEADER_BYTES
    + 40
    + TCP_HEADER_BYTES_MIN
    + SACK_HEADER_BYTES
    + SACK_BLOCKS_MAX * SACK_BLOCK_BYTES;
