//! The hash table of the forwarding database, which uses open addressing over atomics. Readers take no lock and write no memory.
//! Writers share one lock.
//!
//! # Theory of operation
//! A slot is half a cache line, so a lookup usually costs one cache miss. It holds the key and value, packed into three words,
//! and a version that is odd during a write. This is a seqlock (H.-J. Boehm, "Can seqlocks get along with programming language
//! memory models?", 2012). Collisions are resolved by linear probing (Knuth, volume 3, section 6.4, algorithm L). When the table
//! is 5/8 full, it is copied into a table of twice the size.
//!
//! Removal leaves no tombstone. Instead, later entries are shifted back into the hole (algorithm R in the same section). A reader
//! may miss an entry that is being shifted, so it retries a failed lookup if any entries have moved.
//!
//! A reader that conflicts with a writer tries [`ATTEMPTS`] times and then takes the writers' lock. This avoids spinning on a
//! writer that was preempted.
//!
//! # Invariants
//! 1. The result of a lookup was correct at some moment during the call. Changes that completed before the call are always
//!    visible, because a larger table is published before it is modified.
//! 2. Old tables are never freed, because readers may still be using them. Together they are smaller than the current table.
//! 3. At least one slot is always free, so probing terminates.

use std::hash::{BuildHasher, Hasher};
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError, TryLockError};

use foldhash::fast::RandomState;

/// A key of two words. The second word must be nonzero and fit in 24 bits.
pub(super) type SlotKey = [u64; 2];
/// A value of two words. The first word must fit in [`VALUE_BITS`] bits.
pub(super) type SlotValue = [u64; 2];

/// Number of bits of a slot's second word that belong to the value. The remaining bits belong to the key.
const VALUE_BITS: u32 = 40;

/// Number of slots in the initial table (8 KiB).
const FIRST: usize = 256;
/// Maximum number of tables. Each table is twice as large as the previous one, and the largest holds 20 million entries.
const LEVELS: usize = 18;
const ATTEMPTS: usize = 64;
/// Number of slots that one call of [`SlotsGuard::retain_part`] visits (128 KiB).
const PART: usize = 4096;
/// Maximum number of scans that [`Slots::retain`] attempts while periodically releasing the lock. After that, it scans the whole
/// table without releasing the lock.
const PASSES: usize = 4;
/// Maximum number of keys per call of [`Slots::touch`], enough for the source and destination of 16 frames.
const TOUCHED: usize = 32;
/// Number of slots above which a table counts as large (128 KiB).
const LARGE: usize = 4096;

#[derive(Debug)]
pub(super) struct Slots<B> {
    levels: [OnceLock<Level>; LEVELS],
    /// Index of the current table in `levels`.
    level: AtomicUsize,
    /// Sequence counter that lets readers detect a concurrent removal. It is odd while entries are being shifted into the freed
    /// slot.
    moves: AtomicU64,
    /// The hasher has a random key, because senders control the addresses in the table.
    hasher: RandomState,
    writers: Mutex<Guarded<B>>,
}

/// The data protected by the writers' lock: the number of entries and the caller's own counters. It is aligned so that it shares
/// no cache line with data that readers use.
#[derive(Debug)]
#[repr(align(64))]
struct Guarded<B> {
    len: usize,
    counts: B,
}

/// A guard for the writers' lock. It allows changes to the table and dereferences to the caller's counters.
#[derive(Debug)]
pub(super) struct SlotsGuard<'a, B> {
    slots: &'a Slots<B>,
    guarded: MutexGuard<'a, Guarded<B>>,
}

impl<B: Default> Slots<B> {
    pub(super) fn new() -> Slots<B> {
        let levels = [const { OnceLock::new() }; LEVELS];
        levels[0].get_or_init(|| Level::new(FIRST));
        Slots {
            levels,
            level: AtomicUsize::new(0),
            moves: AtomicU64::new(0),
            hasher: RandomState::default(),
            writers: Mutex::new(Guarded { len: 0, counts: B::default() }),
        }
    }
}

impl<B> Slots<B> {
    fn hash(&self, key: SlotKey) -> u64 {
        let mut hasher = self.hasher.build_hasher();
        key.into_iter().for_each(|word| hasher.write_u64(word));
        hasher.finish()
    }

    pub(super) fn find(&self, key: SlotKey) -> Option<SlotValue> {
        let hash = self.hash(key);
        for _ in 0..ATTEMPTS {
            let moves = self.moves.load(Ordering::Acquire);
            match self.current().find(hash, key) {
                Ok(Some(value)) => return Some(value),
                Ok(None) => {
                    fence(Ordering::Acquire);
                    if moves.is_multiple_of(2) && self.moves.load(Ordering::Relaxed) == moves {
                        return None;
                    }
                }
                Err(BeingWritten) => {}
            }
            std::hint::spin_loop();
        }

        self.lock().get(key)
    }

    /// Prefetches the slots for up to [`TOUCHED`] keys into the CPU cache, ahead of [`Slots::find`]. The reads are independent,
    /// so the CPU performs them in parallel.
    pub(super) fn touch(&self, keys: impl Iterator<Item = SlotKey>) {
        let level = self.current();
        let mut places = [0; TOUCHED];
        let mut count = 0;
        for (place, key) in places.iter_mut().zip(keys) {
            *place = self.hash(key) as usize & level.mask();
            count += 1;
        }

        let versions = places[..count].iter().map(|&at| level.slots[at].version.load(Ordering::Relaxed));
        std::hint::black_box(versions.fold(0, |all, version| all ^ version));
    }

    /// Returns whether the table is too large to stay in the CPU cache.
    pub(super) fn is_large(&self) -> bool {
        self.current().slots.len() > LARGE
    }

    pub(super) fn lock(&self) -> SlotsGuard<'_, B> {
        SlotsGuard { slots: self, guarded: self.writers.lock().unwrap_or_else(PoisonError::into_inner) }
    }

    pub(super) fn try_lock(&self) -> Option<SlotsGuard<'_, B>> {
        let guarded = match self.writers.try_lock() {
            Ok(guarded) => guarded,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return None,
        };
        Some(SlotsGuard { slots: self, guarded })
    }

    /// Removes the entries that `keep` rejects, and returns their number. `keep` must update the caller's counters for rejected
    /// entries, and may be called more than once for an entry.
    ///
    /// The lock is released periodically. If other writers move entries in the meantime, the scan restarts, because it may have
    /// missed some.
    pub(super) fn retain(&self, mut keep: impl FnMut(&mut B, SlotKey, SlotValue) -> bool) -> usize {
        let order = || (self.moves.load(Ordering::Relaxed), self.level.load(Ordering::Relaxed));
        let mut gone = 0;

        for _ in 0..PASSES {
            let mut next = Some(0);
            let mut left = None;
            let mut is_whole = true;
            while let Some(from) = next {
                let mut writing = self.lock();
                is_whole &= left.is_none_or(|left| left == order());
                let before = writing.guarded.len;
                next = writing.retain_part(from, &mut keep);
                gone += before - writing.guarded.len;
                left = Some(order());
            }

            if is_whole {
                return gone;
            }
        }

        gone + self.lock().retain(keep)
    }

    fn current(&self) -> &Level {
        self.levels[self.level.load(Ordering::Acquire)].get().expect("a level is made before it is current")
    }
}

impl<B> Deref for SlotsGuard<'_, B> {
    type Target = B;

    fn deref(&self) -> &B {
        &self.guarded.counts
    }
}

impl<B> DerefMut for SlotsGuard<'_, B> {
    fn deref_mut(&mut self) -> &mut B {
        &mut self.guarded.counts
    }
}

impl<'a, B> SlotsGuard<'a, B> {
    pub(super) fn get(&self, key: SlotKey) -> Option<SlotValue> {
        let level = self.slots.current();
        level.slots[level.slot_of(self.slots.hash(key), key)].peek().map(|(_, value)| value)
    }

    pub(super) fn set(&mut self, key: SlotKey, value: SlotValue) {
        let hash = self.slots.hash(key);
        let mut level = self.slots.current();
        let mut at = level.slot_of(hash, key);
        if level.slots[at].peek().is_none() {
            if (self.guarded.len + 1) * 8 > level.slots.len() * 5 {
                level = self.grow();
                at = level.slot_of(hash, key);
            }
            self.guarded.len += 1;
        }
        level.slots[at].write(key, value);
    }

    pub(super) fn remove(&mut self, key: SlotKey) -> bool {
        let level = self.slots.current();
        let at = level.slot_of(self.slots.hash(key), key);
        let is_there = level.slots[at].peek().is_some();
        if is_there {
            self.remove_at(at);
        }
        is_there
    }

    /// Works like [`Slots::retain`], but never releases the lock.
    fn retain(&mut self, mut keep: impl FnMut(&mut B, SlotKey, SlotValue) -> bool) -> usize {
        let before = self.guarded.len;
        let mut next = Some(0);
        while let Some(from) = next {
            next = self.retain_part(from, &mut keep);
        }
        before - self.guarded.len
    }

    /// Removes the entries that `keep` rejects from the next [`PART`] slots, like [`Slots::retain`]. Returns the slot at which to
    /// continue. If the caller releases the lock between calls, other writers may move entries into slots that were already
    /// visited.
    pub(super) fn retain_part(
        &mut self,
        from: usize,
        mut keep: impl FnMut(&mut B, SlotKey, SlotValue) -> bool,
    ) -> Option<usize> {
        let slots = &self.slots.current().slots;
        let end = slots.len().min(from + PART);
        let mut at = from;
        while at < end {
            match slots[at].peek() {
                // Check this slot again, because the removal may shift another entry into it. No entry moves to an earlier slot.
                Some((key, value)) if !keep(&mut self.guarded.counts, key, value) => self.remove_at(at),
                _ => at += 1,
            }
        }
        (end < slots.len()).then_some(end)
    }

    fn remove_at(&mut self, mut hole: usize) {
        let level = self.slots.current();

        let moves = self.slots.moves.load(Ordering::Relaxed);
        self.slots.moves.store(moves + 1, Ordering::Relaxed);
        fence(Ordering::Release);

        let mut at = hole;
        loop {
            at = (at + 1) & level.mask();
            let Some((key, value)) = level.slots[at].peek() else { break };
            // Shift the entry back only if it does not end up before the slot that its hash selects.
            if level.distance(self.slots.hash(key) as usize, at) >= level.distance(hole, at) {
                level.slots[hole].write(key, value);
                hole = at;
            }
        }

        level.slots[hole].write(FREE, [0; 2]);
        self.slots.moves.store(moves + 2, Ordering::Release);
        self.guarded.len -= 1;
    }

    fn grow(&mut self) -> &'a Level {
        let slots = self.slots;
        let old = slots.current();
        let next = slots.level.load(Ordering::Relaxed) + 1;
        let level = slots.levels[next].get_or_init(|| Level::new(old.slots.len() * 2));
        for (key, value) in old.slots.iter().filter_map(Slot::peek) {
            level.slots[level.slot_of(slots.hash(key), key)].write(key, value);
        }
        slots.level.store(next, Ordering::Release);
        level
    }
}

#[derive(Debug)]
struct Level {
    /// The hash table's slots. Their number is a power of two.
    slots: Box<[Slot]>,
}

impl Level {
    fn new(slots: usize) -> Level {
        Level { slots: (0..slots).map(|_| Slot::default()).collect() }
    }

    fn mask(&self) -> usize {
        self.slots.len() - 1
    }

    /// Returns the number of probing steps from one slot to another, which may wrap around the end of the table.
    #[inline]
    fn distance(&self, from: usize, to: usize) -> usize {
        to.wrapping_sub(from) & self.mask()
    }

    /// Looks up a key without taking the lock.
    fn find(&self, hash: u64, key: SlotKey) -> Result<Option<SlotValue>, BeingWritten> {
        let mut at = hash as usize & self.mask();
        loop {
            let (found, value) = self.slots[at].read()?;
            if found == key {
                return Ok(Some(value));
            }
            if found == FREE {
                return Ok(None);
            }
            at = (at + 1) & self.mask();
        }
    }

    /// Returns the slot that holds a key, or the free slot where it would be inserted. The caller must hold the lock.
    fn slot_of(&self, hash: u64, key: SlotKey) -> usize {
        let mut at = hash as usize & self.mask();
        while self.slots[at].peek().is_some_and(|(found, _)| found != key) {
            at = (at + 1) & self.mask();
        }
        at
    }
}

const FREE: SlotKey = [0; 2];

/// Storage for one entry, the size of half a cache line.
#[derive(Debug, Default)]
#[repr(align(32))]
struct Slot {
    /// Seqlock counter, which is odd during a write.
    version: AtomicU64,
    words: [AtomicU64; 3],
}

/// Error returned when a slot was modified while it was being read.
#[derive(Debug)]
struct BeingWritten;

impl Slot {
    /// Reads a consistent pair of key and value without the lock.
    fn read(&self) -> Result<(SlotKey, SlotValue), BeingWritten> {
        let before = self.version.load(Ordering::Acquire);
        let entry = self.entry();
        fence(Ordering::Acquire);
        let is_whole = before.is_multiple_of(2) && self.version.load(Ordering::Relaxed) == before;
        if is_whole { Ok(entry) } else { Err(BeingWritten) }
    }

    /// Returns the slot's entry, or `None` if the slot is free. The caller must hold the lock.
    fn peek(&self) -> Option<(SlotKey, SlotValue)> {
        let (key, value) = self.entry();
        if key == FREE { None } else { Some((key, value)) }
    }

    fn entry(&self) -> (SlotKey, SlotValue) {
        let [first, shared, last] = self.words.each_ref().map(|word| word.load(Ordering::Relaxed));
        ([first, shared >> VALUE_BITS], [shared & ((1 << VALUE_BITS) - 1), last])
    }

    fn write(&self, key: SlotKey, value: SlotValue) {
        debug_assert!(value[0] >> VALUE_BITS == 0 && key[1] >> (u64::BITS - VALUE_BITS) == 0, "it fits");

        let version = self.version.load(Ordering::Relaxed);
        self.version.store(version + 1, Ordering::Relaxed);
        fence(Ordering::Release);

        let words = [key[0], key[1] << VALUE_BITS | value[0], value[1]];
        for (word, new) in self.words.iter().zip(words) {
            word.store(new, Ordering::Relaxed);
        }

        self.version.store(version + 2, Ordering::Release);
    }
}

#[cfg(test)]
mod tests;
