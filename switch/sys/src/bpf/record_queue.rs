//! Ring buffer through which eBPF programs send records to this process (BPF_MAP_TYPE_RINGBUF, Documentation/bpf/ringbuf.rst).
//!
//! The kernel appends records at the producer position, and the reader frees them by advancing the consumer position. Each
//! position is stored at the start of its own page. The data area follows. It is mapped twice in a row, so every record is
//! contiguous in memory.
//!
//! Writing a record at the consumer position wakes the reader, which costs the writer an interrupt. To avoid this, the consumer
//! position stays one record behind until the reader finds the buffer empty.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::ptr;
use std::sync::atomic::{AtomicU32, Ordering, fence};

use aya_obj::generated::bpf_map_type::BPF_MAP_TYPE_RINGBUF;

use super::mapping::Mapping;
use super::{Map, MapShape};

/// Size of a record header, which holds the record length, two flags and a field that is private to the kernel.
const HEADER_BYTES: usize = 8;
/// BPF_RINGBUF_BUSY_BIT: the record is still being written.
const IS_BUSY: u32 = 1 << 31;
/// BPF_RINGBUF_DISCARD_BIT: the record is to be skipped.
const IS_DISCARDED: u32 = 1 << 30;

/// The single consumer of an eBPF ring buffer. Its file descriptor is readable when records are available.
#[derive(Debug)]
pub struct RecordQueue {
    map: Map,
    /// Mapping of the page that holds the consumer position.
    read: Mapping,
    /// Mapping of the page that holds the producer position, followed by the data area.
    written: Mapping,
    page_bytes: usize,
    /// Size of the data area in bytes. It is a power of 2.
    bytes: usize,
    /// Position of the next record to read.
    next: usize,
}

impl RecordQueue {
    /// Creates a ring buffer with a capacity of at least `bytes` bytes.
    ///
    /// # Errors
    /// Returns the errors of bpf(2) and mmap(2).
    pub fn create(name: &str, bytes: u32) -> io::Result<RecordQueue> {
        // SAFETY: `sysconf` takes no pointers.
        let page_bytes = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4096);
        let bytes = (bytes as usize).next_power_of_two().max(page_bytes);
        let kind = BPF_MAP_TYPE_RINGBUF as u32;
        let shape = MapShape { kind, flags: 0, key_bytes: 0, value_bytes: 0, entries: bytes as u32 };
        let map = Map::create(name, shape, None)?;
        let read = Mapping::new(&map, 0, page_bytes, libc::PROT_READ | libc::PROT_WRITE)?;
        let written = Mapping::new(&map, page_bytes, page_bytes + 2 * bytes, libc::PROT_READ)?;
        Ok(RecordQueue { map, read, written, page_bytes, bytes, next: 0 })
    }

    /// Returns the map that eBPF programs write to.
    pub fn map(&self) -> &Map {
        &self.map
    }

    /// Removes the next record and returns a copy of it. Call this until it returns `None`, because only then do new records wake
    /// a reader that polls the file descriptor.
    pub fn take(&mut self) -> Option<Vec<u8>> {
        loop {
            let at = self.next;
            self.read.position().store(at, Ordering::Release);
            // After adding a record, the kernel wakes the reader only if all earlier records were consumed. The store above must
            // therefore not be reordered after the load below.
            fence(Ordering::SeqCst);
            if at == self.written.position().load(Ordering::Acquire) {
                return None;
            }

            let offset = self.page_bytes + (at & (self.bytes - 1));
            // SAFETY: records are 8-byte aligned, and `offset` is within the first of the two consecutive mappings of the data
            // area.
            let start = unsafe { self.written.start.add(offset) };
            // SAFETY: same as above. The kernel writes the header word atomically.
            let header = unsafe { start.cast::<AtomicU32>().as_ref() }.load(Ordering::Acquire);
            if header & IS_BUSY != 0 {
                return None;
            }

            let length = ((header & !IS_DISCARDED) as usize).min(self.bytes - HEADER_BYTES);
            let record = (header & IS_DISCARDED == 0).then(|| {
                let mut record = vec![0; length];
                // SAFETY: the record is complete, and the kernel does not modify it until the consumer position advances. It is
                // no longer than the data area, which is mapped twice.
                unsafe {
                    ptr::copy_nonoverlapping(start.add(HEADER_BYTES).as_ptr(), record.as_mut_ptr(), length);
                };
                record
            });

            self.next = at.wrapping_add((HEADER_BYTES + length).next_multiple_of(8));
            if record.is_some() {
                return record;
            }
        }
    }
}

impl AsFd for RecordQueue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.map.as_fd()
    }
}
