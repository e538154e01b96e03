//! Link impairment for the frames from one interface: decides which frames are lost or corrupted, and when the others are
//! released.
//!
//! # Theory of operation
//! Each frame goes through these stages in order: loss, corruption, rate limiting, and delay with jitter. The rate limit models a
//! serial line instead of a token bucket, so a frame starts transmitting when the previous frame has finished. Frames are never
//! reordered. A frame with less jitter waits for the frame before it.
//!
//! All random choices for a frame are derived from the seed and the frame's sequence number (SplitMix64; Steele, Lea and Flood,
//! 2014). A given seed therefore loses the same frames regardless of the other settings.
//!
//! # Limits
//! The backlog for the rate limit holds at most [`LINE_WAIT_MAX`] worth of frames or 64 KiB, whichever is larger. One queue uses
//! at most [`PIECES_MAX`] memory chunks, and all queues share the budget of a [`FrameMemory`]. Frames beyond these limits are
//! dropped. A configured limit replaces the first of them and, as in netem, also counts the frames that wait for the delay.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use vswitch_proto::command::Impairment;
use vswitch_proto::wire::ethernet;
use vswitch_proto::wire::vnet_hdr;

use crate::drops::DropReason;
use crate::frame;

/// Capacity of the rate limiter's queue, as the time needed to transmit the queued frames. At low rates, [`LINE_BYTES_MIN`]
/// applies instead.
const LINE_WAIT_MAX: Duration = Duration::from_millis(50);

/// Minimum capacity of the rate limiter's queue, in bytes.
const LINE_BYTES_MIN: u64 = 64 << 10;

/// Size of a memory chunk, which holds at least three frames of the maximum size.
const PIECE_BYTES: usize = 256 << 10;
const _: () = assert!(PIECE_BYTES >= 3 * frame::BUFFER_BYTES);

/// Maximum number of frames per chunk. This limits the memory used for their metadata.
const PIECE_FRAMES_MAX: usize = 2048;

/// Maximum number of chunks per queue (32 MiB).
const PIECES_MAX: usize = 128;

/// Maximum number of empty chunks that are kept for reuse.
const SPARE_MAX: usize = 4;

/// Number of random values drawn for each frame.
const DRAWS: u64 = 4;

const MILLION: u128 = 1_000_000;
const NS_PER_S: u64 = 1_000_000_000;

/// A memory pool for queued frames, shared by several queues.
#[derive(Debug)]
pub struct FrameMemory {
    /// Number of chunks that may still be allocated.
    left: usize,
    spare: Vec<Piece>,
}

/// A memory chunk that stores frames back to back.
#[derive(Debug, Default)]
struct Piece {
    bytes: Vec<u8>,
    frames: Vec<Place>,
    /// Number of frames in this chunk that were already released.
    released: usize,
}

/// The position and timing of a queued frame within its chunk.
#[derive(Debug, Clone, Copy)]
struct Place {
    begin: usize,
    end: usize,
    /// Time at which the rate limiter finishes transmitting the frame.
    sent_at: Instant,
    release_at: Instant,
    is_queued: bool,
}

/// A queued frame that is waiting for its release time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Held<'a> {
    /// The frame, preceded by its virtio-net header.
    pub raw: &'a [u8],
    /// Time at which the rate limiter finishes transmitting the frame. The configured delay starts at this time.
    pub sent_at: Instant,
    pub release_at: Instant,
    /// Whether the frame had to wait for the rate limiter to finish transmitting the previous frame.
    pub is_queued: bool,
}

/// Applies an impairment to the frames from one interface, and holds them until they are due.
#[derive(Debug)]
pub struct ImpairmentQueue {
    impairment: Impairment,
    /// Number of frames seen so far, including lost frames.
    frames: u64,
    /// Time at which the rate limiter finishes transmitting all queued frames.
    free_at: Instant,
    /// Rounding remainder from the previous frame's transmission time, in billionths of a bit. It is carried over to the next
    /// frame.
    rest: u64,
    /// Release time of the newest frame. Later frames are never released before it.
    last_release: Instant,
    pieces: VecDeque<Piece>,
    /// Number of frames that have not been released yet.
    held: u32,
}

impl FrameMemory {
    /// Creates a pool with a budget of `bytes`. The memory is allocated on demand.
    pub fn new(bytes: usize) -> FrameMemory {
        FrameMemory { left: bytes / PIECE_BYTES, spare: Vec::new() }
    }

    fn take(&mut self) -> Option<Piece> {
        if let Some(spare) = self.spare.pop() {
            return Some(spare);
        }
        self.left = self.left.checked_sub(1)?;
        Some(Piece { bytes: Vec::with_capacity(PIECE_BYTES), ..Piece::default() })
    }

    fn give_back(&mut self, mut piece: Piece) {
        if self.spare.len() == SPARE_MAX {
            self.left += 1;
            return;
        }
        piece.bytes.clear();
        piece.frames.clear();
        piece.released = 0;
        self.spare.push(piece);
    }
}

impl ImpairmentQueue {
    pub fn new(impairment: Impairment, now: Instant) -> ImpairmentQueue {
        let pieces = VecDeque::new();
        ImpairmentQueue { impairment, frames: 0, free_at: now, rest: 0, last_release: now, pieces, held: 0 }
    }

    pub fn impairment(&self) -> &Impairment {
        &self.impairment
    }

    /// Replaces the impairment for future frames and restarts the random sequence. Frames stay in order.
    pub fn set(&mut self, impairment: Impairment) {
        (self.impairment, self.frames) = (impairment, 0);
    }

    /// Queues a frame, which starts with its virtio-net header. Returns whether one of its bits was corrupted.
    ///
    /// # Errors
    /// Returns the drop reason if the frame is lost or the queue is full.
    pub fn take(&mut self, raw: &[u8], now: Instant, memory: &mut FrameMemory) -> Result<bool, DropReason> {
        let draws = self.frames.wrapping_mul(DRAWS);
        let draw = |n: u64| random(self.impairment.seed, draws.wrapping_add(n));
        let [loss, corruption, bit, jitter] = [draw(0), draw(1), draw(2), draw(3)];
        self.frames = self.frames.wrapping_add(1);
        if happens(loss, self.impairment.loss_ppm) {
            return Err(DropReason::ImpairLoss);
        }
        let is_queued = self.free_at > now;
        let is_full = match self.impairment {
            Impairment { limit_frames: 0, .. } => is_queued && self.free_at - now > self.wait_max(),
            Impairment { delay_us: 0, bits_per_s: 0, .. } => false,
            Impairment { limit_frames, .. } => self.held >= limit_frames,
        };
        if is_full {
            return Err(DropReason::ImpairQueue);
        }
        let mut piece = match self.pieces.pop_back() {
            Some(last) if last.has_room(raw.len()) => last,
            last => {
                self.pieces.extend(last);
                let next = if self.pieces.len() < PIECES_MAX { memory.take() } else { None };
                next.ok_or(DropReason::ImpairQueue)?
            }
        };
        let sent_at = self.send(raw.len().saturating_sub(vnet_hdr::HEADER_BYTES), now);
        let release_at = (sent_at + self.delay(jitter)).max(self.last_release);
        self.last_release = release_at;
        let begin = piece.bytes.len();
        piece.bytes.extend_from_slice(raw);
        let end = piece.bytes.len();
        piece.frames.push(Place { begin, end, sent_at, release_at, is_queued });
        let is_changed =
            happens(corruption, self.impairment.corruption_ppm) && corrupt(&mut piece.bytes[begin..], bit);
        self.pieces.push_back(piece);
        self.held += 1;
        Ok(is_changed)
    }

    /// Returns the maximum time that a frame may wait for the rate limit.
    fn wait_max(&self) -> Duration {
        let bits_ns = 8 * LINE_BYTES_MIN * NS_PER_S;
        LINE_WAIT_MAX.max(Duration::from_nanos(bits_ns / self.impairment.bits_per_s.max(1)))
    }

    /// Schedules a frame for transmission at the configured rate, and returns the time at which the transmission ends.
    fn send(&mut self, bytes: usize, now: Instant) -> Instant {
        let bits_per_s = u128::from(self.impairment.bits_per_s);
        if bits_per_s == 0 {
            return now;
        }
        if self.free_at < now {
            (self.free_at, self.rest) = (now, 0);
        }
        let billionths = 8 * bytes as u128 * u128::from(NS_PER_S) + u128::from(self.rest);
        self.rest = (billionths % bits_per_s) as u64;
        self.free_at += Duration::from_nanos((billionths / bits_per_s) as u64);
        self.free_at
    }

    /// Returns the delay for a frame: the mean delay, plus or minus a random amount up to the jitter.
    fn delay(&self, random: u64) -> Duration {
        let Impairment { delay_us, jitter_us, .. } = self.impairment;
        let jitter_ns = jitter_us * 1_000;
        let least_ns = (delay_us * 1_000).saturating_sub(jitter_ns);
        Duration::from_nanos(least_ns + below(random, 2 * jitter_ns + 1))
    }

    /// Returns the next frame to be released.
    pub fn first(&self) -> Option<Held<'_>> {
        let piece = self.pieces.front()?;
        let &Place { begin, end, sent_at, release_at, is_queued } = piece.frames.get(piece.released)?;
        Some(Held { raw: &piece.bytes[begin..end], sent_at, release_at, is_queued })
    }

    /// Removes the first frame.
    pub fn remove_first(&mut self, memory: &mut FrameMemory) {
        let Some(piece) = self.pieces.front_mut() else { return };
        piece.released += 1;
        self.held -= 1;
        if piece.released >= piece.frames.len() {
            self.pieces.pop_front().into_iter().for_each(|piece| memory.give_back(piece));
        }
    }

    /// Removes all frames.
    pub fn clear(&mut self, memory: &mut FrameMemory) {
        self.held = 0;
        self.pieces.drain(..).for_each(|piece| memory.give_back(piece));
    }
}

impl Piece {
    fn has_room(&self, bytes: usize) -> bool {
        self.bytes.len() + bytes <= PIECE_BYTES && self.frames.len() < PIECE_FRAMES_MAX
    }
}

/// Returns the random number at `position` in the sequence for `seed`.
fn random(seed: u64, position: u64) -> u64 {
    let mut number = seed.wrapping_add(position.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// Scales a random number to the range `0..limit`.
fn below(random: u64, limit: u64) -> u64 {
    ((u128::from(random) * u128::from(limit)) >> 64) as u64
}

/// Returns true with a probability of `ppm` parts per million.
fn happens(random: u64, ppm: u32) -> bool {
    (u128::from(random) * MILLION) >> 64 < u128::from(ppm)
}

/// Flips one bit after the Ethernet header, and returns whether it did. A frame is left unchanged if it has no payload, or if its
/// checksum is still partial, because the receiver would not detect the error.
fn corrupt(raw: &mut [u8], random: u64) -> bool {
    let Some((header, frame)) = raw.split_at_mut_checked(vnet_hdr::HEADER_BYTES) else { return false };
    let Some(payload) = frame.get_mut(ethernet::HEADER_BYTES..).filter(|payload| !payload.is_empty()) else {
        return false;
    };
    if header[0] & vnet_hdr::F_NEEDS_CSUM != 0 {
        return false;
    }
    // Clear the flags, so that the receiver verifies the checksum itself.
    header[0] = 0;
    let bit = below(random, 8 * payload.len() as u64) as usize;
    payload[bit / 8] ^= 1 << (bit % 8);
    true
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "some instant to begin with")]
mod tests;
