//! The worker's own copy of a guest's frames. Unlike shared memory, it cannot change after port security has checked it.

use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::burst;
use vswitch_datapath::frame::BUFFER_BYTES;
use vswitch_proto::wire::vnet_hdr::HEADER_BYTES;

const CACHE_LINE_BYTES: usize = 64;

/// A burst is full once it has this many bytes, so that it stays in the CPU's own cache.
pub(super) const FULL_BYTES: usize = 48 << 10;

/// Space for one frame: its header, the frame, and one extra byte to detect oversized frames.
const SLOT_BYTES: usize = BUFFER_BYTES + 1;

/// Frames from one device, each with a virtio-net header.
#[derive(Debug)]
pub struct Burst {
    buffer: Box<[u8]>,
    /// The start and end of each frame in `buffer`.
    frames: [(usize, usize); Burst::FRAMES_MAX],
    count: usize,
    /// The offset of the first slot. Each slot is placed so that the Ethernet header starts a cache line.
    first: usize,
    next: usize,
    /// The cost of collecting the frames, beyond that of reading each one.
    pub(crate) cost: Cost,
}

impl Default for Burst {
    fn default() -> Burst {
        let buffer: Box<[u8]> = vec![0; CACHE_LINE_BYTES + FULL_BYTES + SLOT_BYTES].into();
        let first = buffer[HEADER_BYTES..].as_ptr().align_offset(CACHE_LINE_BYTES);
        Burst {
            buffer,
            frames: [(0, 0); Burst::FRAMES_MAX],
            count: 0,
            first,
            next: first,
            cost: Cost::default(),
        }
    }
}

impl Burst {
    pub(crate) const FRAMES_MAX: usize = burst::FRAMES_MAX;

    #[inline]
    pub fn clear(&mut self) {
        (self.count, self.next, self.cost) = (0, self.first, Cost::default());
    }

    /// Returns the space for the next frame and its header, or `None` if the burst is full.
    #[inline]
    pub(crate) fn slot(&mut self) -> Option<&mut [u8]> {
        let has_room = self.count < Burst::FRAMES_MAX && self.next < FULL_BYTES;
        has_room.then(|| &mut self.buffer[self.next..][..SLOT_BYTES])
    }

    /// Adds the first `bytes` bytes of the current slot as a frame.
    #[inline]
    pub(super) fn push(&mut self, bytes: usize) {
        self.frames[self.count] = (self.next, self.next + bytes);
        self.count += 1;
        self.next += bytes.next_multiple_of(CACHE_LINE_BYTES);
    }

    /// Adds a copy of a frame that has no virtio-net header. The burst must not be full.
    pub(crate) fn push_plain(&mut self, frame: &[u8]) {
        let slot = self.slot().expect("the burst has room");
        slot[..HEADER_BYTES].fill(0);
        slot[HEADER_BYTES..][..frame.len()].copy_from_slice(frame);
        self.push(HEADER_BYTES + frame.len());
    }

    #[inline]
    pub fn frames(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.frames[..self.count].iter().map(|&(start, end)| &self.buffer[start..end])
    }
}
