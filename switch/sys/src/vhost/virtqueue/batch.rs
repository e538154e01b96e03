//! Moves many frames at once, if each has a single buffer.
//!
//! Most of the time for a small frame goes to fetching it from the guest's CPU. A first pass therefore checks the descriptors and
//! prefetches all buffers, so that their cache misses overlap. A second pass copies the frames, and uses only the checked values.

use std::marker::PhantomData;
use std::ptr::copy_nonoverlapping;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::compiler_fence;

use arrayvec::ArrayVec;

use super::{DESCRIPTOR_BYTES, HEADER_BYTES, RingError, Virtqueue, WRITE, prefetch, write_header};

/// Maximum number of frames in a batch.
const BATCH_MAX: usize = 64;

const CACHE_LINE_BYTES: usize = 64;

/// A chain whose only descriptor was checked, and `bytes` bytes of its buffer at `at`.
#[derive(Clone, Copy)]
struct Checked {
    at: *mut u8,
    bytes: u32,
    head: u16,
}

/// A frame in guest memory, which can only be copied.
pub struct GuestFrame<'q> {
    buffer: Checked,
    memory: PhantomData<&'q Virtqueue>,
}

impl GuestFrame<'_> {
    /// Copies as much of the frame as fits, and returns the number of bytes.
    #[inline(always)]
    pub fn copy_to(self, to: &mut [u8]) -> usize {
        let bytes = to.len().min(self.buffer.bytes as usize);
        // SAFETY: both buffers have at least `bytes` bytes, and the queue keeps the guest's memory mapped.
        unsafe { copy(self.buffer.at, to.as_mut_ptr(), bytes) };
        bytes
    }
}

impl Virtqueue {
    /// Passes frames to `accept`, without their first `skip` bytes, until they add up to `wanted_bytes`. It stops earlier before a frame
    /// that `accept` refuses by returning false, and before a chain that needs [`Virtqueue::take`].
    #[inline(always)]
    pub fn take_batch(
        &mut self,
        mut wanted_bytes: usize,
        skip: usize,
        mut accept: impl FnMut(GuestFrame<'_>) -> bool,
    ) {
        let mut batch = ArrayVec::<Checked, BATCH_MAX>::new();
        for ahead in 0..self.start_batch(BATCH_MAX) {
            let head = self.head(self.next.wrapping_add(ahead));
            let Some((start, length)) = self.single_buffer(head, 0) else { break };

            let skipped = skip.min(length);
            let at = start.wrapping_add(skipped);
            prefetch(at, false);
            prefetch(at.wrapping_add(CACHE_LINE_BYTES - 1), false);
            batch.push(Checked { at, bytes: (length - skipped) as u32, head });

            if length >= wanted_bytes {
                break;
            }
            wanted_bytes -= length;
        }

        let mut taken = 0;
        while let Some(&buffer) = batch.get(taken)
            && accept(GuestFrame { buffer, memory: PhantomData })
        {
            taken += 1;
        }

        // Later reads must use the copies.
        compiler_fence(SeqCst);
        self.end_batch(batch[..taken].iter().map(|buffer| (buffer.head, 0)));
    }

    /// Writes frames with their virtio-net headers, and returns their number. It stops before a frame that needs [`Virtqueue::put`].
    #[inline(always)]
    pub fn put_batch<'f>(
        &mut self,
        count: usize,
        frames: impl Iterator<Item = ([u8; HEADER_BYTES], &'f [u8])> + Clone,
    ) -> Result<usize, RingError> {
        self.refresh_for(count)?;

        let mut batch = ArrayVec::<Checked, BATCH_MAX>::new();
        for (ahead, (_, frame)) in (0..self.start_batch(count)).zip(frames.clone()) {
            let head = self.head(self.next.wrapping_add(ahead));
            let Some((at, room)) = self.single_buffer(head, WRITE) else { break };
            let bytes = HEADER_BYTES + frame.len();
            if bytes > room {
                break;
            }

            prefetch(at, false);
            prefetch(at.wrapping_add(HEADER_BYTES), true);
            batch.push(Checked { at, bytes: bytes as u32, head });
        }

        for (buffer, (header, frame)) in batch.iter().zip(frames) {
            let frame = &frame[..buffer.bytes as usize - HEADER_BYTES];
            // SAFETY: `at` points to `bytes` bytes of guest memory, which is the length of the header and the frame.
            unsafe {
                write_header(buffer.at, header);
                copy(frame.as_ptr(), buffer.at.add(HEADER_BYTES), frame.len());
            }
        }

        self.end_batch(batch.iter().map(|buffer| (buffer.head, buffer.bytes)));
        Ok(batch.len())
    }

    /// Returns how many of `count` chains a batch may have, and prefetches their descriptors. Most guests use descriptors in order.
    #[inline(always)]
    fn start_batch(&self, count: usize) -> u16 {
        let count = self.available().min(count.min(BATCH_MAX) as u16);
        let first = self.head(self.next);
        for ahead in (0..count).step_by(CACHE_LINE_BYTES / DESCRIPTOR_BYTES) {
            let slot = self.slot(first.wrapping_add(ahead));
            prefetch(self.descriptors.wrapping_add(DESCRIPTOR_BYTES * slot), false);
        }
        count
    }

    /// Marks the next chains as used, given the head of each and the number of bytes written to it.
    #[inline(always)]
    fn end_batch(&mut self, chains: impl Iterator<Item = (u16, u32)>) {
        let mut position = self.next;
        for (head, bytes) in chains {
            self.mark_used(position, head, bytes);
            position = position.wrapping_add(1);
        }

        self.prefetched = self.prefetched.saturating_sub(position.wrapping_sub(self.next));
        self.next = position;
    }
}

/// Copies bytes. For the smallest frames, it avoids a call of `memcpy`, which would take longer than the copy.
///
/// # Safety
/// As for [`copy_nonoverlapping`].
#[inline(always)]
unsafe fn copy(from: *const u8, to: *mut u8, bytes: usize) {
    const HALF: usize = 32;

    // SAFETY: guaranteed by the caller. The two halves may overlap each other, but both lie within `bytes`.
    unsafe {
        if (HALF..=2 * HALF).contains(&bytes) {
            copy_nonoverlapping(from, to, HALF);
            copy_nonoverlapping(from.add(bytes - HALF), to.add(bytes - HALF), HALF);
        } else {
            copy_nonoverlapping(from, to, bytes);
        }
    }
}
