//! Packets of encrypted overlay networks, which are carried directly in UDP.
//!
//! ```text
//! | version (1) | 0 (3) | key index (4) | lane (1) | more (1) | counter (6) | ciphertext | tag (16) |
//! ```
//!
//! The whole header is authenticated, and its last 12 bytes are the nonce. In the first [`Lane::FOR_FRAMES`] lanes, the plaintext
//! is a VXLAN packet. In [`Lane::CONTROL`], it is an [`Echo`] message. The lane is part of the header, so neither kind of
//! plaintext can be mistaken for the other.
//!
//! If `more` is not zero, the packet is *packed*: its plaintext is `more + 1` VXLAN packets of equal length.
//!
//! A packet that a third node must relay has the version 2, and the ID of its receiver in place of the zeros. These four bytes are
//! authenticated as if they were those of version 1, so a sender can choose a path after encrypting.

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// Size of the header in bytes.
pub const HEADER_BYTES: usize = 16;
/// Size of the authentication tag in bytes.
pub const TAG_BYTES: usize = 16;
/// Number of bytes that encryption adds to a VXLAN packet.
pub const OVERHEAD_BYTES: usize = HEADER_BYTES + TAG_BYTES;

/// The version and the reserved bytes. The version lacks VXLAN's I flag, so a VXLAN receiver rejects these packets.
const PREFIX: [u8; 4] = [1, 0, 0, 0];
const RELAYED: u8 = 2;
const COUNTER_BITS: u32 = 48;

/// Marks a packet as one that must be relayed to `receiver`.
///
/// # Panics
/// Panics if the packet is shorter than a header.
pub fn mark_relayed(packet: &mut [u8], receiver: NodeId) {
    let [.., high, middle, low] = receiver.0.to_be_bytes();
    packet[..4].copy_from_slice(&[RELAYED, high, middle, low]);
}

/// Returns the receiver of a packet that is marked as relayed.
#[inline]
pub fn relayed_to(packet: &[u8]) -> Option<NodeId> {
    let &[RELAYED, high, middle, low, ..] = packet else { return None };
    Some(NodeId(u32::from_be_bytes([0, high, middle, low]).into())).filter(|node| node.0 != 0)
}

/// Random number by which a receiver finds the key for a packet. The receiver chooses it during the key exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyIndex(pub u32);

/// One of a key's independent packet sequences. Each lane has its own counter and its own replay window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Lane(u8);

impl Lane {
    /// Number of lanes that carry VXLAN packets.
    pub const FOR_FRAMES: u8 = 32;
    /// The lane that carries [`Echo`] messages.
    pub const CONTROL: Lane = Lane(Lane::FOR_FRAMES);
    /// Total number of lanes.
    pub const COUNT: usize = Lane::FOR_FRAMES as usize + 1;

    /// Returns the lane for frames with this flow hash.
    pub const fn of_flow(flow: u32) -> Lane {
        Lane((flow % Lane::FOR_FRAMES as u32) as u8)
    }

    /// Returns the lane's number, which is less than [`Lane::COUNT`].
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

/// Reason why [`Header::parse`] rejects a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    #[error("the packet is too short for a header, a payload and a tag")]
    Short,
    #[error("the packet has an unknown version, or its reserved bytes are not zero")]
    Version,
    #[error("the packet's lane does not exist")]
    Lane,
    #[error("the packet's length or lane does not match its number of frames")]
    Packing,
}

/// Valid header of an encrypted packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Header {
    pub index: KeyIndex,
    pub lane: Lane,
    /// Number of VXLAN packets after the first.
    pub more: u8,
    /// Position of the packet in its lane. It must be less than 2^48.
    pub counter: u64,
}

impl Header {
    /// Parses the header of a whole packet, which must also contain a tag and at least one byte of ciphertext.
    #[inline]
    pub fn parse(packet: &[u8]) -> Result<Header, HeaderError> {
        let header = packet.first_chunk::<HEADER_BYTES>().filter(|_| packet.len() > OVERHEAD_BYTES);
        let [p0, p1, p2, p3, i0, i1, i2, i3, position @ ..] = *header.ok_or(HeaderError::Short)?;
        if [p0, p1, p2, p3] != PREFIX && relayed_to(packet).is_none() {
            return Err(HeaderError::Version);
        }

        if usize::from(position[0]) >= Lane::COUNT {
            return Err(HeaderError::Lane);
        }

        let lane = Lane(position[0]);
        let more = position[1];
        if more > 0
            && (lane == Lane::CONTROL
                || !(packet.len() - OVERHEAD_BYTES).is_multiple_of(usize::from(more) + 1))
        {
            return Err(HeaderError::Packing);
        }

        Ok(Header {
            index: KeyIndex(u32::from_be_bytes([i0, i1, i2, i3])),
            lane,
            more,
            counter: u64::from_be_bytes(position) & ((1 << COUNTER_BITS) - 1),
        })
    }

    #[inline]
    pub fn to_bytes(self) -> [u8; HEADER_BYTES] {
        debug_assert!(self.counter >> COUNTER_BITS == 0);
        let mut bytes = [0; HEADER_BYTES];
        bytes[..4].copy_from_slice(&PREFIX);
        bytes[4..8].copy_from_slice(&self.index.0.to_be_bytes());
        bytes[8..].copy_from_slice(&self.counter.to_be_bytes());
        (bytes[8], bytes[9]) = (self.lane.0, self.more);
        bytes
    }
}

/// Message that carries no frame. A request and its reply confirm new keys, show that the peer is reachable, and probe the path
/// MTU.
///
/// ```text
/// | type (1) | is probe (1) | sequence (8) | reply to (1) | padding |
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Echo {
    pub is_reply: bool,
    /// Whether the request is padded to probe the path MTU. A reply repeats this flag, but is never padded.
    pub is_probe: bool,
    /// Number that the reply repeats.
    pub sequence: u64,
    /// Where the reply goes. A reply repeats this value.
    pub reply_to: ReplyTo,
}

/// The address to which an echo reply is sent, so that a request and its reply test the same kind of path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyTo {
    /// The source of the request. Both packets leave from the port on which their sender receives.
    Source = 1,
    /// The address in the requester's key offer. Both packets leave from other ports.
    Offered = 2,
}

impl Echo {
    /// Size of a message without padding, in bytes.
    pub const BYTES: usize = 11;

    /// Parses a plaintext of [`Lane::CONTROL`]. Returns `None` for other types of messages, which later versions may add.
    pub fn parse(plaintext: &[u8]) -> Option<Echo> {
        let fields = plaintext.first_chunk::<{ Echo::BYTES }>()?;
        let [kind @ (0 | 1), is_probe @ (0 | 1), sequence @ .., reply_to] = *fields else { return None };
        let reply_to = match reply_to {
            1 => ReplyTo::Source,
            2 => ReplyTo::Offered,
            _ => return None,
        };

        Some(Echo {
            is_reply: kind == 1,
            is_probe: is_probe == 1,
            sequence: u64::from_be_bytes(sequence),
            reply_to,
        })
    }

    pub fn to_bytes(self) -> [u8; Echo::BYTES] {
        let mut bytes = [0; Echo::BYTES];
        bytes[..2].copy_from_slice(&[self.is_reply.into(), self.is_probe.into()]);
        bytes[2..10].copy_from_slice(&self.sequence.to_be_bytes());
        bytes[10] = self.reply_to as u8;
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::vxlan::{Vxlan, VxlanError};

    const HEADER: [u8; HEADER_BYTES] = [1, 0, 0, 0, 0xa, 0xb, 0xc, 0xd, 31, 0, 2, 3, 4, 5, 6, 7];

    fn packet() -> [u8; OVERHEAD_BYTES + 1] {
        core::array::from_fn(|at| HEADER.get(at).copied().unwrap_or(0xee))
    }

    #[test]
    fn a_packed_packet_must_divide_into_its_frames() {
        let parse = |lane, more, bytes: usize| {
            let mut packet = [0; OVERHEAD_BYTES + 12];
            packet[..HEADER_BYTES]
                .copy_from_slice(&Header { index: KeyIndex(1), lane, more, counter: 7 }.to_bytes());
            Header::parse(&packet[..OVERHEAD_BYTES + bytes]).map(|header| (header.more, header.counter))
        };
        assert_eq!(parse(Lane::of_flow(0), 2, 12), Ok((2, 7)));
        for (lane, more, bytes) in
            [(Lane::of_flow(0), 2, 11), (Lane::of_flow(0), 255, 12), (Lane::CONTROL, 1, 12)]
        {
            assert_eq!(parse(lane, more, bytes), Err(HeaderError::Packing));
        }
    }

    #[test]
    fn a_header_is_read_and_written() {
        let header = Header {
            index: KeyIndex(0x0a0b_0c0d),
            lane: Lane::of_flow(63),
            more: 0,
            counter: 0x0203_0405_0607,
        };
        assert_eq!(Header::parse(&packet()), Ok(header));
        assert_eq!(header.to_bytes(), HEADER);
        assert_eq!(Vxlan::parse(&packet()), Err(VxlanError::NoVni));
    }

    #[test]
    fn invalid_headers_are_refused() {
        (0..=OVERHEAD_BYTES).for_each(|n| assert_eq!(Header::parse(&packet()[..n]), Err(HeaderError::Short)));
        let lane_with = |at: usize, byte| {
            let mut packet = packet();
            packet[at] = byte;
            Header::parse(&packet).map(|header| header.lane)
        };
        (0..4).for_each(|at| assert_eq!(lane_with(at, 8), Err(HeaderError::Version)));
        assert_eq!([lane_with(8, 32), lane_with(8, 33)], [Ok(Lane::CONTROL), Err(HeaderError::Lane)]);
    }

    #[test]
    fn an_echo_is_read_and_written() {
        let padded = [0, 1, 0, 0, 0, 0, 0, 0, 1, 2, 1, 0, 0];
        let echo = Echo { is_reply: false, is_probe: true, sequence: 258, reply_to: ReplyTo::Source };
        assert_eq!(Echo::parse(&padded), Some(echo));
        assert_eq!(echo.to_bytes(), padded[..Echo::BYTES]);
        assert_eq!(Echo::parse(&padded[..10]), None);
        for (reply_to, byte) in [(ReplyTo::Source, 1), (ReplyTo::Offered, 2)] {
            let bytes = [0, 1, 0, 0, 0, 0, 0, 0, 1, 2, byte];
            assert_eq!(Echo { reply_to, ..echo }.to_bytes(), bytes);
            assert_eq!(Echo::parse(&bytes), Some(Echo { reply_to, ..echo }));
        }
        assert_eq!(Echo::parse(&[8, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1]), None, "a VXLAN packet is not an echo");
    }
}
