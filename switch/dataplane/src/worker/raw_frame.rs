//! Frames as devices read and write them, which start with a virtio-net header.

use std::io::IoSlice;

use vswitch_proto::wire::vnet_hdr;
use vswitch_sys::ring::Filled;

/// The virtio-net flags of a packet that a worker has cut from a GSO frame for an impaired link.
pub(super) const SPLIT_MARK: u8 = vnet_hdr::F_DATA_VALID;

/// A frame as an I/O engine read it, including the virtio-net header.
#[derive(Debug, Clone, Copy)]
pub(super) enum RawFrame<'a> {
    /// The frame is in a buffer that is reused for the next frame.
    Scratch(&'a [u8]),
    /// The frame is in an io_uring buffer, which stays reserved until the frame is written.
    RingBuffer(&'a Filled<'a>),
}

impl<'a> RawFrame<'a> {
    pub(super) fn bytes(self) -> &'a [u8] {
        match self {
            RawFrame::Scratch(bytes) => bytes,
            RawFrame::RingBuffer(filled) => filled.bytes(),
        }
    }

    /// Whether the virtio-net header asks for nothing, so that the frame is a single packet with complete checksums.
    #[inline]
    pub(super) fn has_empty_header(self) -> bool {
        // The last two bytes, `num_buffers`, are not part of the request, and a TAP does not always write them.
        self.bytes().starts_with(&[0; vnet_hdr::HEADER_BYTES - 2])
    }

    /// Returns the frame without its virtio-net header.
    pub(super) fn frame(self) -> &'a [u8] {
        self.bytes().get(vnet_hdr::HEADER_BYTES..).unwrap_or_default()
    }
}

/// Returns the first contiguous bytes of a scattered frame, after its virtio-net header.
pub(super) fn beginning<'p>(pieces: &'p [IoSlice<'_>]) -> &'p [u8] {
    match pieces {
        [header, rest @ ..] if header.len() <= vnet_hdr::HEADER_BYTES => {
            rest.first().map_or(&[], |piece| piece)
        }
        [first, ..] => &first[vnet_hdr::HEADER_BYTES..],
        [] => &[],
    }
}

/// Replaces the contents of `buffer` with the concatenation of `pieces`.
pub(super) fn gather(pieces: &[IoSlice<'_>], buffer: &mut Vec<u8>) {
    buffer.clear();
    pieces.iter().for_each(|piece| buffer.extend_from_slice(piece));
}

/// Returns the length of a frame without its virtio-net header.
pub(super) fn frame_bytes(raw_bytes: usize) -> u64 {
    raw_bytes.saturating_sub(vnet_hdr::HEADER_BYTES) as u64
}
