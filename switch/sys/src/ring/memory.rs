//! Memory that a ring shares with the kernel: the provided buffer ring, followed by the buffers.
#![expect(unsafe_code, reason = "mmap(2), and addresses inside the mapping")]

use std::io;
use std::ptr::{self, NonNull};

use io_uring::types::BufRingEntry;

/// Size of a cache line. The buffer stride is an odd number of cache lines, so that buffers do not compete for the same cache
/// sets.
const LINE_BYTES: usize = 64;

const PAGE_BYTES: usize = 4096;

pub(super) struct SharedMemory {
    start: NonNull<u8>,
    bytes: usize,
    /// Size of the provided buffer ring, in bytes.
    entries_bytes: usize,
    buffer_bytes: usize,
    /// Distance between the start addresses of consecutive buffers, in bytes.
    stride_bytes: usize,
    /// Whether the memory must never be unmapped, because the kernel may still use it.
    pub(super) is_leaked: bool,
}

// SAFETY: only this value and the kernel use the mapping, and it is not tied to a thread.
unsafe impl Send for SharedMemory {}

impl SharedMemory {
    /// Maps memory for `buffers` buffers. Pages use no physical memory until they are written.
    pub(super) fn new(buffers: u16, buffer_bytes: usize) -> io::Result<SharedMemory> {
        let entries_bytes = (usize::from(buffers) * size_of::<BufRingEntry>()).next_multiple_of(PAGE_BYTES);
        let lines = buffer_bytes.div_ceil(LINE_BYTES) | 1;
        let stride_bytes = lines * LINE_BYTES;
        let bytes = entries_bytes + usize::from(buffers) * stride_bytes;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let kind = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: a new mapping overlaps no other memory.
        let start = unsafe { libc::mmap(ptr::null_mut(), bytes, access, kind, -1, 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let start = NonNull::new(start.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(SharedMemory { start, bytes, entries_bytes, buffer_bytes, stride_bytes, is_leaked: false })
    }

    /// Returns a page-aligned pointer to the provided buffer ring.
    pub(super) fn entries(&self) -> *mut BufRingEntry {
        self.start.as_ptr().cast()
    }

    pub(super) fn buffer(&self, index: u16) -> *mut u8 {
        // SAFETY: the kernel returns only indices that `Ring::provide` gave it, so the buffer is inside the mapping.
        unsafe { self.start.as_ptr().add(self.entries_bytes + usize::from(index) * self.stride_bytes) }
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        self.buffer_bytes
    }
}

impl Drop for SharedMemory {
    fn drop(&mut self) {
        if !self.is_leaked {
            // SAFETY: the memory was mapped with this length, and the kernel no longer uses it.
            unsafe { libc::munmap(self.start.as_ptr().cast(), self.bytes) };
        }
    }
}
