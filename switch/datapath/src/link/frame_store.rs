//! The memory for the frames that impaired links hold. Frames are stored back to back in chunks, so that holding one does not
//! allocate. The size of a new chunk follows the bytes that its link holds, so that thousands of links can each hold a few frames.

use std::collections::VecDeque;
use std::ops::Range;

use crate::frame;

/// The sizes of chunks are the powers of two in this range. The largest holds at least three frames of the maximum size.
const CHUNK_BYTES_MIN: usize = 2 << 10;
const CHUNK_BYTES_MAX: usize = 256 << 10;
const _: () = assert!(CHUNK_BYTES_MAX >= 3 * frame::BUFFER_BYTES);

const CHUNK_SIZES: usize = size_index(CHUNK_BYTES_MAX) + 1;

/// A smaller frame counts as this many bytes. This limits the memory used for the frames' metadata.
const FRAME_BYTES_MIN: usize = 128;

/// A link whose chunks have this total size gets no further one.
const LINK_BYTES_MAX: usize = 32 << 20;

/// Maximum total size of the empty chunks of one size that are kept for reuse.
const SPARE_BYTES_MAX: usize = 1 << 20;

const fn size_index(chunk_bytes: usize) -> usize {
    (chunk_bytes / CHUNK_BYTES_MIN).ilog2() as usize
}

/// A memory pool for queued frames, shared by several links.
#[derive(Debug)]
pub struct FrameMemory {
    /// Number of bytes that links may still take.
    left: usize,
    spare: [Vec<Vec<u8>>; CHUNK_SIZES],
}

impl FrameMemory {
    /// Creates a pool with a budget of `bytes`. The memory is allocated on demand.
    pub fn new(bytes: usize) -> FrameMemory {
        FrameMemory { left: bytes, spare: Default::default() }
    }

    fn take(&mut self, size: usize) -> Option<Chunk> {
        self.left = self.left.checked_sub(size)?;
        let bytes = self.spare[size_index(size)].pop().unwrap_or_else(|| Vec::with_capacity(size));
        Some(Chunk { bytes, size, added: 0, removed: 0 })
    }

    fn give_back(&mut self, Chunk { mut bytes, size, .. }: Chunk) {
        self.left += size;

        let spare = &mut self.spare[size_index(size)];
        if spare.len() * size < SPARE_BYTES_MAX {
            bytes.clear();
            spare.push(bytes);
        }
    }
}

/// The frames of one link. They can be removed in any order, but a chunk is freed only after all older chunks.
#[derive(Debug, Default)]
pub(super) struct FrameStore {
    chunks: VecDeque<Chunk>,
    /// Number of chunks that were freed, which is also the number of the oldest chunk.
    freed: usize,
    chunk_bytes: usize,
    frame_bytes: usize,
}

#[derive(Debug)]
struct Chunk {
    bytes: Vec<u8>,
    size: usize,
    added: usize,
    removed: usize,
}

impl Chunk {
    fn has_room(&self, frame_bytes: usize) -> bool {
        self.bytes.len() + frame_bytes <= self.size && self.added < self.size / FRAME_BYTES_MIN
    }
}

/// The position of a frame in a [`FrameStore`].
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Slot {
    chunk: usize,
    range: Range<u32>,
}

impl Slot {
    pub(super) fn bytes(&self) -> usize {
        self.range.len()
    }
}

impl FrameStore {
    /// Copies a frame into the store. Returns `None` if the link or the pool has no memory left.
    pub(super) fn add(&mut self, raw: &[u8], memory: &mut FrameMemory) -> Option<Slot> {
        if !self.chunks.back().is_some_and(|chunk| chunk.has_room(raw.len())) {
            if self.chunk_bytes >= LINK_BYTES_MAX {
                return None;
            }
            let size =
                (self.frame_bytes + raw.len()).next_power_of_two().clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
            self.chunks.push_back(memory.take(size)?);
            self.chunk_bytes += size;
        }

        self.frame_bytes += raw.len();
        let index = self.chunks.len() - 1;
        let chunk = &mut self.chunks[index];
        let start = chunk.bytes.len() as u32;
        chunk.bytes.extend_from_slice(raw);
        chunk.added += 1;
        Some(Slot { chunk: self.freed + index, range: start..chunk.bytes.len() as u32 })
    }

    pub(super) fn get(&mut self, slot: &Slot) -> &mut [u8] {
        &mut self.chunks[slot.chunk - self.freed].bytes[slot.range.start as usize..slot.range.end as usize]
    }

    pub(super) fn remove(&mut self, slot: Slot, memory: &mut FrameMemory) {
        self.chunks[slot.chunk - self.freed].removed += 1;
        self.frame_bytes -= slot.bytes();

        let unused = self.chunks.iter().take_while(|chunk| chunk.removed == chunk.added).count();
        for chunk in self.chunks.drain(..unused) {
            self.chunk_bytes -= chunk.size;
            memory.give_back(chunk);
        }
        self.freed += unused;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Returns all chunks to the pool.
    pub(super) fn discard(self, memory: &mut FrameMemory) {
        self.chunks.into_iter().for_each(|chunk| memory.give_back(chunk));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn frames_stay_intact_and_memory_is_bounded(
            steps in prop::collection::vec((0..3_usize, 1..65_000_usize, prop::option::weighted(0.3, any::<usize>())), 1..300),
        ) {
            const BUDGET: usize = 10 * CHUNK_BYTES_MAX;
            let mut memory = FrameMemory::new(BUDGET);
            let mut links: [(FrameStore, Vec<(Slot, u8)>); 3] = Default::default();
            for (number, (link, bytes, removed)) in steps.into_iter().enumerate() {
                let (store, slots) = &mut links[link];
                match store.add(&vec![number as u8; bytes], &mut memory) {
                    Some(slot) => slots.push((slot, number as u8)),
                    None => prop_assert!(memory.left < CHUNK_BYTES_MAX),
                }
                if let Some(index) = removed.and_then(|index| index.checked_rem(slots.len())) {
                    let (slot, filling) = slots.remove(index);
                    prop_assert!(*store.get(&slot) == vec![filling; slot.bytes()]);
                    store.remove(slot, &mut memory);
                }
                prop_assert_eq!(store.is_empty(), slots.is_empty());
                let used: usize = links.iter().flat_map(|(store, _)| &store.chunks).map(|chunk| chunk.bytes.capacity()).sum();
                prop_assert_eq!(used + memory.left, BUDGET);
            }
            links.into_iter().for_each(|(store, _)| store.discard(&mut memory));
            prop_assert_eq!(memory.left, BUDGET);
            prop_assert!(memory.spare.iter().all(|spare| spare.iter().map(Vec::capacity).sum::<usize>() <= SPARE_BYTES_MAX));
        }
    }

    #[test]
    fn one_link_cannot_take_all_memory() {
        let (mut store, mut memory) = (FrameStore::default(), FrameMemory::new(1 << 30));
        let frame = vec![0; 65_000];
        assert_eq!(std::iter::from_fn(|| store.add(&frame, &mut memory)).count(), 515);
    }

    #[test]
    fn a_link_with_light_traffic_takes_little_memory() {
        let mut memory = FrameMemory::new(2 * CHUNK_BYTES_MIN);
        let mut store = FrameStore::default();
        let mut oldest = store.add(&[0; 112], &mut memory).unwrap();

        for _ in 0..10_000 {
            let newest = store.add(&[0; 112], &mut memory).unwrap();
            store.remove(std::mem::replace(&mut oldest, newest), &mut memory);
        }
    }
}
