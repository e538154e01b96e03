//! The device's side of a split virtqueue (Virtio 1.2, section 2.7).
//!
//! The guest lists chains of descriptors in the *available ring*. The device reads or fills their buffers, and returns the chains
//! in the *used ring*. It does so strictly in order, so one position serves for both rings.
#![expect(unsafe_code, reason = "the rings and buffers are in memory that the guest can write")]

use std::io::IoSlice;
use std::ptr::copy_nonoverlapping;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU16, AtomicU32, compiler_fence, fence};

use super::memory::{GuestMemory, Region};

mod batch;

pub use batch::GuestFrame;

// Flags of a descriptor.
const NEXT: u16 = 1;
const WRITE: u16 = 2;
const INDIRECT: u16 = 4;

const DESCRIPTOR_BYTES: usize = 16;

/// Size of a virtio-net header that ends with the number of buffers.
const HEADER_BYTES: usize = 12;

/// Maximum number of descriptors for one frame. Linux uses about 45 for a frame of 64 KB.
const DESCRIPTORS_MAX: usize = 512;

/// A frame to the guest may use this many descriptors, plus one for each [`BUFFER_BYTES_MIN`] bytes. The work therefore stays in
/// proportion to the frame's length, which its sender is charged for.
const SPARE_DESCRIPTORS: usize = 16;
const BUFFER_BYTES_MIN: usize = 128;

/// Distance, in chains, at which buffers are prefetched outside a batch.
const PREFETCH_DISTANCE: u16 = 16;

/// The position of a virtqueue in the guest's physical memory.
#[derive(Debug, Clone, Copy)]
pub struct Layout {
    /// Number of descriptors, a power of two.
    pub size: u16,
    pub descriptors: u64,
    pub available: u64,
    pub used: u64,
    /// Whether VIRTIO_F_EVENT_IDX was negotiated.
    pub has_event_index: bool,
}

/// The reason why a [`Virtqueue`] cannot be used any further.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RingError {
    #[error("a ring is misaligned or outside the shared memory")]
    Layout,
    #[error("a ring lists more buffers than it can hold")]
    Index,
    #[error("a descriptor is outside its table")]
    Descriptor,
    #[error("a buffer is outside the shared memory")]
    Buffer,
    #[error("an indirect descriptor table refers to another one")]
    Indirect,
    #[error("a receive buffer is read-only, or a transmit buffer is write-only")]
    Direction,
    #[error("a frame has too many descriptors, or they form a loop")]
    Chain,
    #[error("a receive buffer is shorter than a virtio-net header")]
    ShortBuffer,
    #[error("the guest's memory file was truncated, or its file system is full")]
    MemoryLost,
}

#[derive(Clone, Copy)]
struct Descriptor {
    address: u64,
    bytes: u32,
    flags: u16,
    next: u16,
}

impl Descriptor {
    /// # Safety
    /// `at` must point to 16 bytes of guest memory.
    #[inline(always)]
    unsafe fn read(at: *const u8) -> Descriptor {
        #[repr(C, packed)]
        struct Unaligned(u64);
        let at = at.cast::<Unaligned>();
        // SAFETY: guaranteed by the caller. Volatile reads keep the compiler from reading a field again after it was checked.
        let (address, rest) = unsafe { (at.read_volatile().0, at.add(1).read_volatile().0) };
        let address = u64::from_le(address);
        let rest = u64::from_le(rest);
        Descriptor { address, bytes: rest as u32, flags: (rest >> 32) as u16, next: (rest >> 48) as u16 }
    }
}

/// A running virtqueue. The guest sees the results of `take` and `put` only after [`Virtqueue::publish`].
#[derive(Debug)]
pub struct Virtqueue {
    memory: Arc<GuestMemory>,
    /// A copy of the largest region, which holds nearly all buffers.
    largest: Region,
    size: u16,
    descriptors: *const u8,
    available: *mut u16,
    used: *mut u16,
    has_event_index: bool,
    /// Position of the next chain to process.
    next: u16,
    /// The available ring's index when it was last read.
    known: u16,
    /// The used ring's index.
    published: u16,
    /// Number of chains, starting at `next`, that have been prefetched.
    prefetched: u16,
}

// SAFETY: the pointers refer to `memory`, which is not tied to a thread.
unsafe impl Send for Virtqueue {}

impl Virtqueue {
    /// Starts at the used ring's own index. A front end cannot know that position after the device has crashed.
    pub fn new(memory: Arc<GuestMemory>, layout: Layout) -> Result<Virtqueue, RingError> {
        let Layout { size, has_event_index, .. } = layout;
        let part = |address, bytes: usize, alignment: usize| match memory.locate(address) {
            Some((at, room)) if room >= bytes && (at as usize).is_multiple_of(alignment) => Ok(at),
            _ => Err(RingError::Layout),
        };

        let count = usize::from(size);
        let mut queue = Virtqueue {
            largest: *memory.regions.first().filter(|_| size.is_power_of_two()).ok_or(RingError::Layout)?,
            size,
            descriptors: part(layout.descriptors, DESCRIPTOR_BYTES * count, DESCRIPTOR_BYTES)?,
            available: part(layout.available, 6 + 2 * count, 2)?.cast(),
            used: part(layout.used, 6 + 8 * count, 4)?.cast(),
            has_event_index,
            next: 0,
            known: 0,
            published: 0,
            prefetched: 0,
            memory,
        };

        let position = u16::from_le(queue.used_word(1).load(Relaxed));
        (queue.next, queue.known, queue.published) = (position, position, position);
        Ok(queue)
    }

    /// Returns the position of the next chain to process.
    pub fn position(&self) -> u16 {
        self.next
    }

    /// Fails if guest memory has been replaced with zeroes. Frames that were taken since the last check are then invalid.
    #[inline]
    pub fn check_memory(&self) -> Result<(), RingError> {
        if self.memory.is_lost() { Err(RingError::MemoryLost) } else { Ok(()) }
    }

    /// Returns the number of chains that the guest has made available.
    #[inline]
    pub fn refresh(&mut self) -> Result<u16, RingError> {
        let index = u16::from_le(self.available_word(1).load(Acquire));
        let count = index.wrapping_sub(self.next);
        if count > self.size {
            return Err(RingError::Index);
        }
        self.known = index;
        Ok(count)
    }

    /// Like [`Virtqueue::refresh`], but reads the guest's index only if fewer than `wanted` chains are known to be available. That
    /// read is usually a cache miss.
    #[inline]
    pub fn refresh_for(&mut self, wanted: usize) -> Result<u16, RingError> {
        if usize::from(self.available()) < wanted { self.refresh() } else { Ok(self.available()) }
    }

    /// Returns the number of unprocessed chains that were available at the last [`Virtqueue::refresh`].
    #[inline(always)]
    fn available(&self) -> u16 {
        self.known.wrapping_sub(self.next)
    }

    /// Prefetches the start of the buffers that follow the next chain, so that their cache misses overlap with other work.
    #[inline(always)]
    fn prefetch(&mut self, direction: u16) {
        let end = self.available().min(PREFETCH_DISTANCE);
        for ahead in self.prefetched.max(1)..end {
            let descriptor = self.descriptor(self.head(self.next.wrapping_add(ahead)));
            if let Some((at, _)) = self.largest.locate(descriptor.address) {
                prefetch(at.wrapping_add(HEADER_BYTES), direction == WRITE);
            }
        }
        self.prefetched = end.saturating_sub(1);
    }

    /// Copies the next chain into `buffer`, except for its first `skip` bytes and anything that does not fit. Returns the number of
    /// bytes copied, or `None` if no chain was available at the last [`Virtqueue::refresh`]. If the chain has several descriptors,
    /// their number is added to `descriptors`.
    #[inline]
    pub fn take(
        &mut self,
        mut skip: usize,
        buffer: &mut [u8],
        descriptors: &mut usize,
    ) -> Result<Option<usize>, RingError> {
        if self.next == self.known {
            return Ok(None);
        }

        self.prefetch(0);
        let head = self.head(self.next);

        let mut copied = 0;
        let mut copy = |at: *mut u8, bytes: usize| {
            let skipped = skip.min(bytes);
            let count = (bytes - skipped).min(buffer.len() - copied);
            // SAFETY: `at` points to `bytes` bytes of guest memory, and `buffer` has room for `count` more bytes.
            unsafe { copy_nonoverlapping(at.add(skipped), buffer.as_mut_ptr().add(copied), count) };
            skip -= skipped;
            copied += count;
            true
        };

        match self.single_buffer(head, 0) {
            Some((at, bytes)) => _ = copy(at, bytes),
            None => {
                let mut budget = DESCRIPTORS_MAX;
                self.walk(head, 0, &mut budget, &mut copy)?;
                *descriptors += DESCRIPTORS_MAX - budget;
            }
        }

        // Later reads must use the copy.
        compiler_fence(SeqCst);
        self.mark_used(self.next, head, 0);
        self.next = self.next.wrapping_add(1);
        Ok(Some(copied))
    }

    /// Writes a virtio-net header of `header_bytes` bytes and a frame, which consists of `start` and `rest`, into the guest's
    /// buffers. The frame may span several chains if `merges` is true. Returns false if there is no room, in which case no buffer is used.
    #[inline]
    pub fn put(
        &mut self,
        header: [u8; HEADER_BYTES],
        header_bytes: usize,
        start: &[u8],
        rest: &[IoSlice<'_>],
        merges: bool,
    ) -> Result<bool, RingError> {
        if self.refresh_for(1)? == 0 {
            return Ok(false);
        }

        self.prefetch(WRITE);
        let bytes = header_bytes + start.len() + rest.iter().map(|piece| piece.len()).sum::<usize>();

        let head = self.head(self.next);
        let single = self.single_buffer(head, WRITE).filter(|(_, room)| *room >= bytes);
        let Some((at, _)) = single.filter(|_| header_bytes == HEADER_BYTES) else {
            return self.put_scattered(
                &mut with_one_buffer(header)[..header_bytes],
                start,
                rest,
                bytes,
                merges,
            );
        };

        // SAFETY: `at` points to at least `bytes` bytes of guest memory, which is the length of the header and all pieces.
        unsafe {
            write_header(at, header);
            copy_nonoverlapping(start.as_ptr(), at.add(HEADER_BYTES), start.len());
            let mut to = at.add(HEADER_BYTES + start.len());
            for piece in rest {
                copy_nonoverlapping(piece.as_ptr(), to, piece.len());
                to = to.add(piece.len());
            }
        }

        self.mark_used(self.next, head, bytes as u32);
        self.next = self.next.wrapping_add(1);
        Ok(true)
    }

    #[inline(never)]
    fn put_scattered(
        &mut self,
        header: &mut [u8],
        start: &[u8],
        rest: &[IoSlice<'_>],
        mut bytes: usize,
        merges: bool,
    ) -> Result<bool, RingError> {
        let mut source = Pieces::new([&*header, start].into_iter().chain(rest.iter().map(|piece| &**piece)));
        let mut budget = DESCRIPTORS_MAX.min(SPARE_DESCRIPTORS + bytes / BUFFER_BYTES_MIN);
        let mut chains = 0;

        while bytes > 0 {
            let position = self.next.wrapping_add(chains);
            if chains > 0 && (!merges || position == self.known && self.refresh()? <= chains) {
                return Ok(false);
            }

            let head = self.head(position);
            let before = bytes;
            self.walk(head, WRITE, &mut budget, &mut |at, room| {
                // SAFETY: `walk` passes `room` bytes of guest memory.
                bytes -= unsafe { source.copy_to(at, room) };
                bytes > 0
            })?;
            if bytes > 0 && before - bytes < header.len() {
                return Err(RingError::ShortBuffer);
            }

            self.mark_used(position, head, (before - bytes) as u32);
            chains += 1;
        }

        drop(source);
        if let (2.., Some(count)) = (chains, header.get_mut(10..HEADER_BYTES)) {
            count.copy_from_slice(&chains.to_le_bytes());
            let mut source = Pieces::new([&*header].into_iter());
            self.walk(self.head(self.next), WRITE, &mut budget, &mut |at, room| {
                // SAFETY: `walk` passes `room` bytes of guest memory.
                unsafe { source.copy_to(at, room) };
                !source.current.is_empty()
            })?;
        }

        self.next = self.next.wrapping_add(chains);
        Ok(true)
    }

    /// Returns the processed chains to the guest. Returns whether the guest wants an interrupt for them.
    #[inline]
    pub fn publish(&mut self) -> bool {
        let old = std::mem::replace(&mut self.published, self.next);
        let new = self.next;
        if old == new {
            return false;
        }
        self.used_word(1).store(new.to_le(), Release);
        // The guest enables interrupts and then reads the index. The fence ensures that one side sees the other's write.
        fence(SeqCst);
        if !self.has_event_index {
            return u16::from_le(self.available_word(0).load(Relaxed)) & 1 == 0;
        }
        let wanted = u16::from_le(self.available_word(2 + usize::from(self.size)).load(Relaxed));
        new.wrapping_sub(wanted).wrapping_sub(1) < new.wrapping_sub(old)
    }

    /// Asks the guest to kick the device, or not to kick it, when it makes chains available. A chain may arrive just before kicks
    /// are enabled, so call [`Virtqueue::refresh`] before waiting for one.
    pub fn set_kicks(&mut self, are_wanted: bool) {
        if !self.has_event_index {
            self.used_word(0).store(u16::from(!are_wanted).to_le(), Relaxed);
        } else if are_wanted {
            self.used_word(2 + 4 * usize::from(self.size)).store(self.next.to_le(), Relaxed);
        }
        fence(SeqCst);
    }

    /// Returns the buffer of a chain that consists of one valid descriptor in the largest region. Other chains need `walk`.
    #[inline(always)]
    fn single_buffer(&self, head: u16, direction: u16) -> Option<(*mut u8, usize)> {
        let descriptor = self.descriptor(head);
        let (at, room) = self.largest.locate(descriptor.address)?;
        let bytes = descriptor.bytes as usize;
        (head < self.size && descriptor.flags == direction && bytes <= room).then_some((at, bytes))
    }

    /// Calls `visit` with each contiguous part of a chain's buffers, until it returns false. Each descriptor is deducted from
    /// `budget`.
    #[inline(never)]
    fn walk(
        &self,
        head: u16,
        direction: u16,
        budget: &mut usize,
        visit: &mut impl FnMut(*mut u8, usize) -> bool,
    ) -> Result<(), RingError> {
        let locate = |address| {
            self.largest.locate(address).or_else(|| self.memory.locate(address)).ok_or(RingError::Buffer)
        };

        let mut table = self.descriptors;
        let mut count = usize::from(self.size);
        let mut index = usize::from(head);
        let mut is_indirect = false;
        loop {
            *budget = budget.checked_sub(1).ok_or(RingError::Chain)?;
            if index >= count {
                return Err(RingError::Descriptor);
            }

            // SAFETY: `table` points to `count` descriptors in guest memory.
            let descriptor = unsafe { Descriptor::read(table.add(DESCRIPTOR_BYTES * index)) };
            let mut address = descriptor.address;
            let mut bytes = descriptor.bytes as usize;

            if descriptor.flags & INDIRECT != 0 {
                if std::mem::replace(&mut is_indirect, true) {
                    return Err(RingError::Indirect);
                }
                let (at, room) = locate(address)?;
                (table, count, index) = (at, bytes.min(room) / DESCRIPTOR_BYTES, 0);
                continue;
            }

            if descriptor.flags & WRITE != direction {
                return Err(RingError::Direction);
            }

            // A buffer may span adjacent regions.
            while bytes > 0 {
                let (at, room) = locate(address)?;
                let part = bytes.min(room);
                if !visit(at, part) {
                    return Ok(());
                }
                (address, bytes) = (address + part as u64, bytes - part);
            }

            if descriptor.flags & NEXT == 0 {
                return Ok(());
            }
            index = descriptor.next.into();
        }
    }

    #[inline(always)]
    fn slot(&self, position: u16) -> usize {
        usize::from(position & (self.size - 1))
    }

    /// Returns the unchecked index of a chain's first descriptor.
    #[inline(always)]
    fn head(&self, position: u16) -> u16 {
        u16::from_le(self.available_word(2 + self.slot(position)).load(Relaxed))
    }

    /// Reads a descriptor from the ring's own table. The index wraps around.
    #[inline(always)]
    fn descriptor(&self, index: u16) -> Descriptor {
        // SAFETY: `new` has checked that the table has `size` descriptors.
        unsafe { Descriptor::read(self.descriptors.add(DESCRIPTOR_BYTES * self.slot(index))) }
    }

    /// Writes an entry of the used ring. A value that is already correct is not written, so that its cache line stays shared.
    #[inline(always)]
    fn mark_used(&self, position: u16, head: u16, bytes: u32) {
        for (field, value) in [u32::from(head), bytes].into_iter().enumerate() {
            // SAFETY: `new` has checked the alignment, and that `size` entries of two fields follow the ring's first 4 bytes.
            let field = unsafe {
                AtomicU32::from_ptr(self.used.cast::<u32>().add(1 + 2 * self.slot(position) + field))
            };
            if field.load(Relaxed) != value.to_le() {
                field.store(value.to_le(), Relaxed);
            }
        }
    }

    #[inline(always)]
    fn available_word(&self, index: usize) -> &AtomicU16 {
        debug_assert!(index < 3 + usize::from(self.size));
        // SAFETY: `new` has checked the alignment and length of the ring. Callers derive `index` from `size`, not from the guest.
        unsafe { AtomicU16::from_ptr(self.available.add(index)) }
    }

    #[inline(always)]
    fn used_word(&self, index: usize) -> &AtomicU16 {
        debug_assert!(index < 3 + 4 * usize::from(self.size));
        // SAFETY: as in `available_word`.
        unsafe { AtomicU16::from_ptr(self.used.add(index)) }
    }
}

/// Sets the field of a virtio-net header that counts the frame's buffers.
#[inline(always)]
fn with_one_buffer(mut header: [u8; HEADER_BYTES]) -> [u8; HEADER_BYTES] {
    header[10..].copy_from_slice(&1u16.to_le_bytes());
    header
}

/// Writes the header of a frame that has a single buffer.
///
/// # Safety
/// `at` must point to [`HEADER_BYTES`] bytes of guest memory.
#[inline(always)]
unsafe fn write_header(at: *mut u8, header: [u8; HEADER_BYTES]) {
    let header = with_one_buffer(header);
    let at = at.cast::<[u8; HEADER_BYTES]>();
    // SAFETY: guaranteed by the caller.
    unsafe {
        // In DPDK's buffers, the header is in a separate cache line, which stays with the guest if it is not written.
        if at.read() != header {
            at.write(header);
        }
    }
}

/// Starts loading a cache line. It does nothing on architectures other than x86-64.
#[inline(always)]
fn prefetch(at: *const u8, is_for_writing: bool) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch never faults and has no visible effect.
    unsafe {
        if is_for_writing {
            std::arch::asm!("prefetchw [{}]", in(reg) at, options(nostack, readonly, preserves_flags));
        } else {
            std::arch::asm!("prefetcht0 [{}]", in(reg) at, options(nostack, readonly, preserves_flags));
        }
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = (at, is_for_writing);
}

/// The bytes of a header and frame that remain to be copied.
struct Pieces<'a, I> {
    current: &'a [u8],
    rest: I,
}

impl<'a, I: Iterator<Item = &'a [u8]>> Pieces<'a, I> {
    fn new(rest: I) -> Self {
        Pieces { current: &[], rest }
    }

    /// Copies up to `room` bytes, and returns their number.
    ///
    /// # Safety
    /// `to` must point to `room` bytes of guest memory.
    unsafe fn copy_to(&mut self, to: *mut u8, room: usize) -> usize {
        let mut copied = 0;
        while copied < room {
            let (now, later) = self.current.split_at(self.current.len().min(room - copied));
            // SAFETY: guaranteed by the caller, since `now` has at most `room - copied` bytes.
            unsafe { copy_nonoverlapping(now.as_ptr(), to.add(copied), now.len()) };
            copied += now.len();
            self.current = later;
            if later.is_empty() {
                let Some(next) = self.rest.next() else { break };
                self.current = next;
            }
        }
        copied
    }
}
