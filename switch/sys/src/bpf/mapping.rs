//! Memory mapping of an eBPF map, which this process shares with eBPF programs (mmap(2)).

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Size of a word in bytes. Values are aligned to this size.
const WORD_BYTES: usize = size_of::<u64>();

#[derive(Debug)]
pub(super) struct Mapping {
    pub(super) start: NonNull<u8>,
    bytes: usize,
}

// SAFETY: only this value and the kernel use the mapping, and it is not tied to a thread.
unsafe impl Send for Mapping {}
// SAFETY: all methods read and write whole words atomically.
unsafe impl Sync for Mapping {}

impl Mapping {
    pub(super) fn new(map: impl AsFd, offset: usize, bytes: usize, access: i32) -> io::Result<Mapping> {
        let fd = map.as_fd().as_raw_fd();
        let offset = offset as libc::off_t;
        // SAFETY: a new mapping overlaps no other memory.
        let start = unsafe { libc::mmap(ptr::null_mut(), bytes, access, libc::MAP_SHARED, fd, offset) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let start = NonNull::new(start.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Mapping { start, bytes })
    }

    /// Returns the first word of the mapping. For an eBPF ring buffer, this word holds the producer or consumer position.
    pub(super) fn position(&self) -> &AtomicUsize {
        // SAFETY: the first word of a page is aligned, and it lives as long as `self`. Both this process and the kernel access it
        // atomically.
        unsafe { self.start.cast::<AtomicUsize>().as_ref() }
    }

    /// Returns `bytes` bytes at `offset` as atomic words. Returns `None` if the range is unaligned or extends beyond the mapping.
    fn words(&self, offset: usize, bytes: usize) -> Option<&[AtomicU64]> {
        let is_inside = offset.checked_add(bytes).is_some_and(|end| end <= self.bytes);
        if !is_inside || !offset.is_multiple_of(WORD_BYTES) || !bytes.is_multiple_of(WORD_BYTES) {
            return None;
        }
        // SAFETY: the words are inside the mapping, which is page-aligned and lives as long as `self`. All accesses from this
        // process are atomic.
        Some(unsafe {
            std::slice::from_raw_parts(
                self.start.add(offset).cast::<AtomicU64>().as_ptr(),
                bytes / WORD_BYTES,
            )
        })
    }

    /// Reads a word-aligned value. Each word is read atomically, but eBPF programs may modify the value between words.
    pub(super) fn read(&self, offset: usize, value: &mut [u8]) -> Option<()> {
        let words = self.words(offset, value.len())?;
        for (word, bytes) in words.iter().zip(value.as_chunks_mut::<WORD_BYTES>().0) {
            *bytes = word.load(Ordering::Relaxed).to_ne_bytes();
        }
        Some(())
    }

    /// Writes a word-aligned value, one word at a time. To keep eBPF programs from seeing a partial value, write the value first
    /// and then add a reference to it in another map.
    pub(super) fn write(&self, offset: usize, value: &[u8]) -> Option<()> {
        let words = self.words(offset, value.len())?;
        for (word, bytes) in words.iter().zip(value.as_chunks().0) {
            word.store(u64::from_ne_bytes(*bytes), Ordering::Relaxed);
        }
        Some(())
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the memory was mapped with this length, and nothing borrows from it.
        unsafe { libc::munmap(self.start.as_ptr().cast(), self.bytes) };
    }
}
