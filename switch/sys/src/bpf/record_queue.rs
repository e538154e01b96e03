//! Records that programs hand to this process (BPF_MAP_TYPE_RINGBUF, Documentation/bpf/ringbuf.rst).
//!
//! The kernel writes after the producer's position, and the reader frees what it has read by moving its own one. Both are at the
//! beginning of a page; the records follow, in a part that is mapped twice in a row, so none is in two pieces.
//!
//! A record that is written at the reader's position wakes the reader, which costs the writer an interrupt. So the reader's position
//! stays a record behind until the reader finds no further one.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::ptr;
use std::sync::atomic::{AtomicU32, Ordering, fence};

use super::mapping::Mapping;
use super::{Map, MapKind, MapShape};

/// Length of a record's header: its length with two flags, and a number of the kernel.
const HEADER_BYTES: usize = 8;
/// BPF_RINGBUF_BUSY_BIT: the record is still being written.
const IS_BUSY: u32 = 1 << 31;
/// BPF_RINGBUF_DISCARD_BIT: the record is to be skipped.
const IS_DISCARDED: u32 = 1 << 30;

/// The only reader of a queue. Its descriptor is readable when there are records.
#[derive(Debug)]
pub struct RecordQueue {
    map: Map,
    /// The page with the reader's position.
    read: Mapping,
    /// The page with the producer's position, and the records.
    written: Mapping,
    page_bytes: usize,
    /// Length of the part for records, a power of 2.
    bytes: usize,
    /// Position of the next record.
    next: usize,
}

impl RecordQueue {
    /// Makes a queue for records of about `bytes` bytes together.
    ///
    /// # Errors
    /// Those of bpf(2) and mmap(2).
    pub fn create(name: &str, bytes: u32) -> io::Result<RecordQueue> {
        // SAFETY: this only returns a number.
        let page_bytes = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4096);
        let bytes = (bytes as usize).next_power_of_two().max(page_bytes);
        let shape = MapShape { kind: MapKind::Ring, key_bytes: 0, value_bytes: 0, entries: bytes as u32 };
        let map = Map::create(name, shape, None)?;
        let read = Mapping::new(&map, 0, page_bytes, libc::PROT_READ | libc::PROT_WRITE)?;
        let written = Mapping::new(&map, page_bytes, page_bytes + 2 * bytes, libc::PROT_READ)?;
        Ok(RecordQueue { map, read, written, page_bytes, bytes, next: 0 })
    }

    /// The map that programs write to.
    pub fn map(&self) -> &Map {
        &self.map
    }

    /// Removes the next record, and copies it. There is an event of the descriptor for later ones only when this has returned
    /// `None`.
    pub fn take(&mut self) -> Option<Vec<u8>> {
        loop {
            let at = self.next;
            self.read.position().store(at, Ordering::Release);
            // The kernel looks whether everything was read after it has added a record, and only then wakes the reader. So the
            // store above must not pass this load.
            fence(Ordering::SeqCst);
            if at == self.written.position().load(Ordering::Acquire) {
                return None;
            }
            let offset = self.page_bytes + (at & (self.bytes - 1));
            // SAFETY: records begin at multiples of 8, and `offset` is in the first half of the part for records, whose second
            // half follows.
            let start = unsafe { self.written.start.add(offset) };
            // SAFETY: as above; the kernel writes the word atomically.
            let header = unsafe { start.cast::<AtomicU32>().as_ref() }.load(Ordering::Acquire);
            if header & IS_BUSY != 0 {
                return None;
            }
            let length = ((header & !IS_DISCARDED) as usize).min(self.bytes - HEADER_BYTES);
            let record = (header & IS_DISCARDED == 0).then(|| {
                let mut record = vec![0; length];
                // SAFETY: the record is complete, and the kernel does not change it before the position has moved. It is at most
                // as long as the part for records, which is mapped twice.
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
