//! A file in memory that another process reads and writes at the same time, such as the memory of a guest.
#![expect(unsafe_code, reason = "mmap(2)")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicU16, AtomicU64};

/// A shared mapping, whose contents are accessible only as atomic integers.
#[derive(Debug)]
pub struct SharedMemory {
    start: *mut u8,
    bytes: usize,
}

// SAFETY: a mapping is not tied to a thread.
unsafe impl Send for SharedMemory {}

impl SharedMemory {
    /// Resizes a file to `bytes`, and maps all of it.
    pub fn map(file: &File, bytes: usize) -> io::Result<SharedMemory> {
        file.set_len(bytes as u64)?;

        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new mapping overlaps no other memory.
        let start = unsafe { libc::mmap(null_mut(), bytes, access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }

        Ok(SharedMemory { start: start.cast(), bytes })
    }

    /// Returns the 16-bit integer at an offset. Panics if it is misaligned or outside the mapping.
    #[inline]
    pub fn u16_at(&self, offset: usize) -> &AtomicU16 {
        // SAFETY: `locate` has checked the pointer, and an atomic integer may have any value and change at any time.
        unsafe { &*self.locate(offset) }
    }

    /// Like [`SharedMemory::u16_at`], for consecutive 64-bit integers.
    #[inline]
    pub fn u64s_at<const N: usize>(&self, offset: usize) -> &[AtomicU64; N] {
        // SAFETY: as in `u16_at`.
        unsafe { &*self.locate(offset) }
    }

    #[inline]
    fn locate<T>(&self, offset: usize) -> *const T {
        assert!(offset.is_multiple_of(align_of::<T>()), "the offset is misaligned");
        assert!(offset.saturating_add(size_of::<T>()) <= self.bytes, "the offset is outside the mapping");
        self.start.wrapping_add(offset).cast()
    }
}

impl Drop for SharedMemory {
    fn drop(&mut self) {
        // SAFETY: `map` has mapped this range, and every reference into it borrows `self`.
        unsafe { libc::munmap(self.start.cast(), self.bytes) };
    }
}
