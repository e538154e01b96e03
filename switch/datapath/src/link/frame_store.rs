//! The memory for the frames that impaired links hold. Frames are stored back to back in chunks, so that holding one does not
//! allocate.

use std::collections::VecDeque;
use std::ops::Range;

use crate::frame;

/// Size of a chunk, which holds at least three frames of the maximum size.
const CHUNK_BYTES: usize = 256 << 10;
const _: () = assert!(CHUNK_BYTES >= 3 * frame::BUFFER_BYTES);

/// Maximum number of frames per chunk. This limits the memory used for their metadata.
const CHUNK_FRAMES_MAX: usize = 2048;

/// Maximum number of chunks per link (32 MiB).
const CHUNKS_MAX: usize = 128;

/// Maximum number of empty chunks that are kept for reuse.
const SPARE_MAX: usize = 4;

/// A memory pool for queued frames, shared by several links.
#[derive(Debug)]
pub struct FrameMemory {
    /// Number of chunks that may still be allocated.
    left: usize,
    spare: Vec<Vec<u8>>,
}

impl FrameMemory {
    /// Creates a pool with a budget of `bytes`. The memory is allocated on demand.
    pub fn new(bytes: usize) -> FrameMemory {
        FrameMemory { left: bytes / CHUNK_BYTES, spare: Vec::new() }
    }

    fn take(&mut self) -> Option<Vec<u8>> {
        if let Some(spare) = self.spare.pop() {
            return Some(spare);
        }
        self.left = self.left.checked_sub(1)?;
        Some(Vec::with_capacity(CHUNK_BYTES))
    }

    fn give_back(&mut self, mut bytes: Vec<u8>) {
        if self.spare.len() == SPARE_MAX {
            self.left += 1;
        } else {
            bytes.clear();
            self.spare.push(bytes);
        }
    }
}

/// The frames of one link. They can be removed in any order, but a chunk is freed only after all older chunks.
#[derive(Debug, Default)]
pub(super) struct FrameStore {
    chunks: VecDeque<Chunk>,
    /// Number of chunks that were freed, which is also the number of the oldest chunk.
    freed: usize,
}

#[derive(Debug)]
struct Chunk {
    bytes: Vec<u8>,
    added: usize,
    removed: usize,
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
        let has_room =
            |chunk: &Chunk| chunk.bytes.len() + raw.len() <= CHUNK_BYTES && chunk.added < CHUNK_FRAMES_MAX;
        if !self.chunks.back().is_some_and(has_room) {
            let bytes = if self.chunks.len() < CHUNKS_MAX { memory.take()? } else { return None };
            self.chunks.push_back(Chunk { bytes, added: 0, removed: 0 });
        }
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
        let unused = self.chunks.iter().take_while(|chunk| chunk.removed == chunk.added).count();
        self.chunks.drain(..unused).for_each(|chunk| memory.give_back(chunk.bytes));
        self.freed += unused;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Returns all chunks to the pool.
    pub(super) fn discard(self, memory: &mut FrameMemory) {
        self.chunks.into_iter().for_each(|chunk| memory.give_back(chunk.bytes));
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
            const CHUNKS: usize = 10;
            let mut memory = FrameMemory::new(CHUNKS * CHUNK_BYTES);
            let mut links: [(FrameStore, Vec<(Slot, u8)>); 3] = Default::default();
            for (number, (link, bytes, removed)) in steps.into_iter().enumerate() {
                let (store, slots) = &mut links[link];
                match store.add(&vec![number as u8; bytes], &mut memory) {
                    Some(slot) => slots.push((slot, number as u8)),
                    None => prop_assert_eq!(memory.left + memory.spare.len(), 0),
                }
                if let Some(index) = removed.and_then(|index| index.checked_rem(slots.len())) {
                    let (slot, filling) = slots.remove(index);
                    prop_assert!(*store.get(&slot) == vec![filling; slot.bytes()]);
                    store.remove(slot, &mut memory);
                }
                prop_assert_eq!(store.is_empty(), slots.is_empty());
                let used: usize = links.iter().map(|(store, _)| store.chunks.len()).sum();
                prop_assert_eq!(used + memory.left + memory.spare.len(), CHUNKS);
            }
            links.into_iter().for_each(|(store, _)| store.discard(&mut memory));
            prop_assert_eq!(memory.left + memory.spare.len(), CHUNKS);
            prop_assert!(memory.spare.len() <= SPARE_MAX);
        }
    }

    #[test]
    fn one_link_cannot_take_all_memory() {
        let (mut store, mut memory) = (FrameStore::default(), FrameMemory::new(1 << 30));
        let frame = vec![0; 65_000];
        assert_eq!(std::iter::from_fn(|| store.add(&frame, &mut memory)).count(), 4 * CHUNKS_MAX);
    }
}
