//! The driver's side of a split or packed virtqueue (VIRTIO 1.2, sections 2.7 and 2.8), on a little-endian machine.
//!
//! Each slot has its own buffer for one frame, and the device must use the buffers in order. Like a real driver, this one writes
//! each descriptor again whenever it offers the buffer, so the switch finds none of them in its own cache.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU64, fence};

use vswitch_tests::front_end::{RX, WRITE};
use vswitch_tests::shared_memory::SharedMemory;

use super::pairs::Frame;

/// Number of slots.
pub const SIZE: usize = 1024;

/// Length of a frame with its virtio-net header.
pub const PACKET_BYTES: usize = HEADER_BYTES + size_of::<Frame>();
const HEADER_BYTES: usize = 12;

/// Distance between two buffers. With small buffers, the speed depends less on which physical pages a guest gets.
const BUFFER_BYTES: usize = 128;

// The memory of a ring begins with its descriptors. These are the offsets of the other parts, and the total size. The driver area
// is a split queue's available ring, and the device area is its used ring. Each frame fills one cache line.
const DRIVER_AREA: usize = 0x4000;
const DEVICE_AREA: usize = 0x5000;
const FRAMES: usize = 0x8040;
pub const BYTES: usize = 0x4_0000;

// Offsets within the available and the used ring.
const INDEX: usize = 2;
const ENTRIES: usize = 4;

/// The flag with which the driver turns off interrupts, and the device turns off kicks.
const NO_NOTIFICATION: u16 = 1;

// Flags of a packed descriptor.
const AVAILABLE: u16 = 1 << 7;
const USED: u16 = 1 << 15;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Split,
    Packed,
}

impl Format {
    /// Returns the offset of the flags within the driver area and the device area.
    fn flags_at(self) -> usize {
        match self {
            Format::Split => 0,
            Format::Packed => 2,
        }
    }
}

/// A virtqueue. Its positions count buffers from the start, and do not wrap.
#[derive(Debug)]
pub struct Ring {
    format: Format,
    start: usize,
    /// The flag that makes a buffer writable for the device, or 0.
    direction: u16,
    added: usize,
    published: usize,
    taken: usize,
}

impl Ring {
    /// Returns the ring with this index, `RX` or `TX`.
    pub fn new(index: usize, format: Format) -> Ring {
        let direction = if index == RX { WRITE } else { 0 };
        Ring { format, start: index * BYTES, direction, added: 0, published: 0, taken: 0 }
    }

    /// Returns the addresses of the descriptors, the device area and the driver area.
    pub fn addresses(&self) -> [u64; 3] {
        [0, DEVICE_AREA, DRIVER_AREA].map(|offset| (self.start + offset) as u64)
    }

    pub fn disable_interrupts(&self, memory: &SharedMemory) {
        memory.u16_at(self.start + DRIVER_AREA + self.format.flags_at()).store(NO_NOTIFICATION, Relaxed);
    }

    /// Returns the number of buffers that were added and not yet taken back.
    pub fn outstanding(&self) -> usize {
        self.added - self.taken
    }

    /// Writes a frame into the next buffer, and adds that buffer.
    #[inline(always)]
    pub fn add_frame(&mut self, memory: &SharedMemory, frame: &Frame) {
        for (word, value) in memory.u64s_at::<8>(self.frame_at(self.added)).iter().zip(frame) {
            word.store(*value, Relaxed);
        }
        self.add(memory);
    }

    /// Adds the next buffer, which the device sees after [`Ring::publish`].
    #[inline(always)]
    pub fn add(&mut self, memory: &SharedMemory) {
        let position = self.added;
        let slot = position % SIZE;
        self.added += 1;

        let [address, rest] = self.descriptor(memory, position);
        address.store((self.frame_at(position) - HEADER_BYTES) as u64, Relaxed);

        match self.format {
            Format::Split => {
                rest.store(PACKET_BYTES as u64 | u64::from(self.direction) << 32, Relaxed);
                let entry = self.start + DRIVER_AREA + ENTRIES + 2 * slot;
                memory.u16_at(entry).store(slot as u16, Relaxed);
            }
            // The device stops at the first descriptor of the batch until that is complete.
            Format::Packed if position == self.published => {}
            Format::Packed => rest.store(self.packed_fields(position), Relaxed),
        }
    }

    /// Makes the added buffers available to the device, and returns whether there were any.
    pub fn publish(&mut self, memory: &SharedMemory) -> bool {
        if self.published == self.added {
            return false;
        }

        match self.format {
            Format::Split => {
                memory.u16_at(self.start + DRIVER_AREA + INDEX).store(self.added as u16, Release);
            }
            Format::Packed => {
                let [_, rest] = self.descriptor(memory, self.published);
                rest.store(self.packed_fields(self.published), Release);
            }
        }

        self.published = self.added;
        true
    }

    /// Whether the device must be told about the buffers that were just published.
    pub fn needs_kick(&self, memory: &SharedMemory) -> bool {
        fence(SeqCst);
        let flags = memory.u16_at(self.start + DEVICE_AREA + self.format.flags_at());
        flags.load(Relaxed) & NO_NOTIFICATION == 0
    }

    /// Whether the device has returned the buffer at a position, which must not have been taken back yet.
    #[inline(always)]
    pub fn is_used(&self, memory: &SharedMemory, position: usize) -> bool {
        match self.format {
            Format::Split => {
                let index = memory.u16_at(self.start + DEVICE_AREA + INDEX).load(Acquire);
                index.wrapping_sub(position as u16).cast_signed() > 0
            }
            Format::Packed => {
                let [_, rest] = self.descriptor(memory, position);
                let flags = (rest.load(Acquire) >> 48) as u16;
                flags & (AVAILABLE | USED) == if wrap_counter(position) { AVAILABLE | USED } else { 0 }
            }
        }
    }

    /// Takes back the next used buffer, and returns the number of bytes that the device has written.
    #[inline(always)]
    pub fn take(&mut self, memory: &SharedMemory) -> Option<usize> {
        if !self.is_used(memory, self.taken) {
            return None;
        }

        let slot = self.taken % SIZE;
        match self.format {
            Format::Split => {
                self.taken += 1;
                let length = self.start + DEVICE_AREA + ENTRIES + 8 * slot + 4;
                Some(memory.u16_at(length).load(Relaxed).into())
            }
            Format::Packed => {
                let fields = self.descriptor(memory, self.taken)[1].load(Relaxed);
                // One descriptor can return a whole batch of sent buffers, and then has the ID of the last.
                let id = usize::from((fields >> 32) as u16);
                self.taken += id.wrapping_sub(slot) % SIZE + 1;
                Some(fields as u32 as usize)
            }
        }
    }

    /// Like [`Ring::take`], but also returns the frame in the buffer.
    #[inline(always)]
    pub fn take_frame(&mut self, memory: &SharedMemory) -> Option<(usize, Frame)> {
        let words = memory.u64s_at::<8>(self.frame_at(self.taken));
        let bytes = self.take(memory)?;

        let mut frame = Frame::default();
        for (value, word) in frame.iter_mut().zip(words) {
            *value = word.load(Relaxed);
        }
        Some((bytes, frame))
    }

    fn frame_at(&self, position: usize) -> usize {
        self.start + FRAMES + position % SIZE * BUFFER_BYTES
    }

    /// Returns a descriptor's address, and its other fields as one integer.
    fn descriptor<'m>(&self, memory: &'m SharedMemory, position: usize) -> &'m [AtomicU64; 2] {
        memory.u64s_at(self.start + position % SIZE * 16)
    }

    /// Returns the length, ID and flags of an available packed descriptor.
    fn packed_fields(&self, position: usize) -> u64 {
        let flags = self.direction | if wrap_counter(position) { AVAILABLE } else { USED };
        PACKET_BYTES as u64 | ((position % SIZE) as u64) << 32 | u64::from(flags) << 48
    }
}

/// Returns a packed ring's wrap counter at a position. It is set during the first pass through the ring.
fn wrap_counter(position: usize) -> bool {
    (position / SIZE).is_multiple_of(2)
}
