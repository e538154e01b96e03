//! Lets a port's light flows overtake its bulk flows while the port sends faster than its worker can forward.
//!
//! # Theory of operation
//! A TAP has one FIFO queue and does not slow its sender down, so bulk flows fill that queue. A ping or a routing protocol's hello
//! then waits behind them, or is dropped. To reach such a frame, the worker must first read all frames ahead of it.
//!
//! A port is *busy* once its TAP has had unread frames at [`BUSY_CHECKS`] checks, and the worker has not caught up between them.
//! The worker then measures the recent volume of each flow. It forwards the frames of light flows at once, and *holds* those of bulk
//! flows in the port's [`Backlog`]. Holding is cheaper than forwarding, so the TAP's queue empties. The worker forwards the held
//! frames in order, a few per round.
//!
//! Holding costs one more copy of the frame, and reading all of a flood leaves little time for forwarding it. Frames are therefore
//! held only while the port also has a light flow of small packets with data, such as a ping or a terminal session.
//!
//! # Invariants
//! 1. No flow is reordered: a frame never overtakes a held frame with the same flow hash. IP fragments lack the ports that identify
//!    their flow, so they neither overtake nor are overtaken.
//! 2. The frames of a port that is not busy stay in order, even across flows.
//! 3. Only frames of bulk flows other than TCP are dropped, and only when a TAP's queue would be full too ([`FRAMES_MAX`]).

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use vswitch_proto::wire::vnet_hdr;

use crate::budget::{Cost, QUANTUM};
use crate::forward::vxlan::flow_hash;
use crate::frame::headers::{Headers, PROTOCOL_TCP, tcp_header_bytes};

/// Maximum number of held frames per port. It equals the length of the longest TAP queue.
pub const FRAMES_MAX: usize = 10_000;

/// Number of consecutive checks that must find unread frames before a port is busy. A port is checked once per [`QUANTUM`].
pub const BUSY_CHECKS: u8 = 3;

/// Number of hash buckets per port. Flows in the same bucket are treated as one flow.
const BUCKETS: usize = 1024;

/// Recent volume above which a flow is a bulk flow, in bytes.
const BULK_BYTES: u32 = 32 << 10;

/// Number of bytes added to a flow's volume for each frame, so that a flood of small frames is a bulk flow.
const FRAME_OVERHEAD_BYTES: u32 = 256;

/// Cost of a port's frames after which the volumes of its flows are halved.
const HALF_LIFE: u64 = 4 * QUANTUM;

/// Time for which frames are held after the last frame of a light flow. It covers a ping's default interval of one second.
const LIGHT_FLOW_TIMEOUT: Duration = Duration::from_millis(2500);

/// Size of the largest frame that makes its light flow worth the cost of holding frames. A stream in slow start has little volume
/// too, but its frames are larger.
const INTERACTIVE_BYTES_MAX: usize = 1200;

/// Size of the buffers in which held frames are stored back to back.
const CHUNK_BYTES: usize = 512 << 10;

/// Number of buffers in use (64 MiB) at which a worker stops its backlogs from growing.
const CHUNKS_MAX: usize = 128;

/// The buffers for the backlogs of one worker.
#[derive(Debug, Default)]
pub struct Chunks {
    /// Empty buffers. The last one is reused first, because it is the most likely to be in the CPU cache.
    spare: Vec<Vec<u8>>,
    used: usize,
}

impl Chunks {
    /// Allocates all buffers unless they exist, so that a growing backlog allocates nothing. Only the buffers that are written to
    /// use memory.
    pub fn reserve(&mut self) {
        if self.used == 0 && self.spare.is_empty() {
            self.spare = (0..CHUNKS_MAX).map(|_| Vec::with_capacity(CHUNK_BYTES)).collect();
        }
    }

    /// Frees the empty buffers.
    pub fn trim(&mut self) {
        self.spare.clear();
    }

    fn take(&mut self) -> Vec<u8> {
        self.used += 1;
        self.spare.pop().unwrap_or_else(|| Vec::with_capacity(CHUNK_BYTES))
    }

    fn put_back(&mut self, mut chunk: Vec<u8>) {
        chunk.clear();
        self.used -= 1;
        self.spare.push(chunk);
    }
}

/// The flow of a frame, as [`Backlog::measure`] found it.
#[derive(Debug, Clone, Copy)]
pub struct Flow {
    bucket: u16,
    is_fragment: bool,
    is_tcp: bool,
    /// Whether holding the flow's frames helps other flows.
    should_yield: bool,
}

/// The result of [`Backlog::decide`] for a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    Forward,
    Hold,
    /// The frame must not overtake the held frames, but the backlog should shrink. The caller first calls
    /// [`Backlog::shrink`].
    Shrink,
    Drop,
}

#[derive(Debug, Clone, Copy, Default)]
struct Bucket {
    recent_bytes: u32,
    held_frames: u32,
}

#[derive(Debug)]
struct HeldFrame {
    bytes: u32,
    bucket: u16,
    is_fragment: bool,
    round: u64,
}

/// The held frames of one port, and the measurements that decide which frames are held.
#[derive(Debug, Default)]
pub struct Backlog {
    cost_since_check: u64,
    busy_checks: u8,
    /// Empty until the port is busy for the first time.
    buckets: Vec<Bucket>,
    cost_since_halving: u64,
    /// The bucket of a flow that appeared to be light, and the time of its frame. Every flow starts that way, so it is checked again
    /// at the next halving.
    maybe_light: Option<(u16, Instant)>,
    light_flow_seen_at: Option<Instant>,
    frames: VecDeque<HeldFrame>,
    held_fragments: usize,
    chunks: VecDeque<Vec<u8>>,
    /// Offset of the oldest held frame in the first chunk.
    first_at: usize,
}

impl Backlog {
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Whether the port's frames must pass through [`Backlog::measure`] and [`Backlog::decide`].
    #[inline]
    pub fn is_busy(&self) -> bool {
        self.busy_checks >= BUSY_CHECKS || !self.is_empty()
    }

    /// Whether the worker is behind the port, so that it must call [`Backlog::end_round`].
    #[inline]
    pub fn is_behind(&self) -> bool {
        self.busy_checks > 0 || !self.is_empty()
    }

    /// Records the cost of a frame that was forwarded without being held, and checks the TAP's queue if that is due.
    #[inline]
    pub fn charge(&mut self, cost: Cost, has_unread_frames: impl FnOnce() -> bool) {
        self.cost_since_check += cost.units;
        if self.cost_since_check >= QUANTUM {
            self.cost_since_check = 0;
            let is_behind = !self.is_empty() || has_unread_frames();
            self.busy_checks = if is_behind { self.busy_checks.saturating_add(1) } else { 0 };
        }
    }

    /// Checks whether the worker has caught up with the port. Otherwise, many short bursts would look like a standing queue.
    pub fn end_round(&mut self, has_unread_frames: impl FnOnce() -> bool) {
        if self.is_empty() && !has_unread_frames() {
            self.busy_checks = 0;
        }
    }

    /// Adds a frame, which starts with a virtio-net header, to the volume of its flow.
    pub fn measure(&mut self, raw: &[u8], now: Instant) -> Flow {
        if self.buckets.is_empty() {
            self.buckets = vec![Bucket::default(); BUCKETS];
            self.frames.reserve(FRAMES_MAX);
            self.chunks.reserve(CHUNKS_MAX);
        }
        self.cost_since_halving += Cost::held(raw.len()).units;
        if self.cost_since_halving >= HALF_LIFE {
            self.halve_volumes();
        }
        let frame = raw.get(vnet_hdr::HEADER_BYTES..).unwrap_or_default();
        let bucket = (flow_hash(frame) as usize % BUCKETS) as u16;
        let recent_bytes = &mut self.buckets[usize::from(bucket)].recent_bytes;
        *recent_bytes += FRAME_OVERHEAD_BYTES + frame.len() as u32;
        let is_bulk = *recent_bytes > BULK_BYTES;
        let headers = Headers::parse(frame);
        if is_bulk {
            self.maybe_light.take_if(|(light, _)| *light == bucket);
        } else if headers.is_some_and(|headers| is_interactive(&headers, frame)) {
            self.maybe_light.get_or_insert((bucket, now));
        }
        let is_tcp = headers.is_some_and(|headers| headers.protocol == PROTOCOL_TCP);
        let has_light_flow = self.light_flow_seen_at.is_some_and(|then| now < then + LIGHT_FLOW_TIMEOUT);
        Flow {
            bucket,
            is_fragment: headers.is_some_and(|headers| headers.is_fragment(frame)),
            is_tcp,
            should_yield: is_bulk && has_light_flow,
        }
    }

    fn halve_volumes(&mut self) {
        self.cost_since_halving = 0;
        self.buckets.iter_mut().for_each(|bucket| bucket.recent_bytes /= 2);
        if let Some((_, seen_at)) = self.maybe_light.take() {
            self.light_flow_seen_at = Some(seen_at);
        }
    }

    pub fn decide(&self, flow: Flow, chunks: &Chunks) -> Decision {
        let is_full = self.frames.len() >= FRAMES_MAX;
        if flow.should_yield && is_full && !flow.is_tcp {
            Decision::Drop
        } else if flow.should_yield && !is_full && chunks.used < CHUNKS_MAX {
            Decision::Hold
        } else if self.may_overtake(flow) {
            Decision::Forward
        } else {
            Decision::Shrink
        }
    }

    /// Whether a frame of this flow can be forwarded before the held frames without reordering the flow.
    pub fn may_overtake(&self, flow: Flow) -> bool {
        let is_ambiguous = flow.is_fragment || self.held_fragments > 0;
        self.is_empty() || !is_ambiguous && self.buckets[usize::from(flow.bucket)].held_frames == 0
    }

    /// Appends a frame that was read in this round of the worker.
    pub fn hold(&mut self, raw: &[u8], flow: Flow, round: u64, chunks: &mut Chunks) {
        match self.chunks.back_mut().filter(|last| last.len() + raw.len() <= CHUNK_BYTES) {
            Some(last) => last.extend_from_slice(raw),
            None => {
                let mut chunk = chunks.take();
                chunk.extend_from_slice(raw);
                self.chunks.push_back(chunk);
            }
        }
        let Flow { bucket, is_fragment, .. } = flow;
        self.frames.push_back(HeldFrame { bytes: raw.len() as u32, bucket, is_fragment, round });
        self.buckets[usize::from(bucket)].held_frames += 1;
        self.held_fragments += usize::from(is_fragment);
    }

    /// Removes the oldest held frame and passes it to `forward`. Returns `None` if no frame was held before this round: an I/O
    /// engine may postpone its writes until the next round, and the held frame would overtake them.
    pub fn release<T>(
        &mut self,
        round: u64,
        chunks: &mut Chunks,
        forward: impl FnOnce(&[u8]) -> T,
    ) -> Option<T> {
        self.frames.front().filter(|frame| frame.round < round)?;
        let (frame, chunk) = (self.frames.pop_front()?, self.chunks.front()?);
        let end = self.first_at + frame.bytes as usize;
        let result = forward(&chunk[self.first_at..end]);
        self.first_at = end;
        if end == chunk.len() {
            self.first_at = 0;
            chunks.put_back(self.chunks.pop_front()?);
        }
        self.buckets[usize::from(frame.bucket)].held_frames -= 1;
        self.held_fragments -= usize::from(frame.is_fragment);
        Some(result)
    }

    /// Releases at least two frames, and at least twice `bytes`, so that the backlog shrinks even if a frame of that size is added.
    pub fn shrink(&mut self, bytes: usize, round: u64, chunks: &mut Chunks, mut forward: impl FnMut(&[u8])) {
        let (mut frames, mut released) = (0, 0);
        // Release the last round's frames all at once. Otherwise, this round's frames would be held behind them, and so on forever.
        let releases_all = self.frames.front().is_some_and(|frame| frame.round + 1 == round);
        while (releases_all || frames < 2 || released < 2 * bytes)
            && let Some(length) = self.release(round, chunks, |raw| {
                forward(raw);
                raw.len()
            })
        {
            (frames, released) = (frames + 1, released + length);
        }
    }

    /// Discards the held frames.
    pub fn discard(self, chunks: &mut Chunks) {
        self.chunks.into_iter().for_each(|chunk| chunks.put_back(chunk));
    }
}

/// Whether an IP packet is small and is not a TCP segment without data, which every stream sends when it opens and closes.
fn is_interactive(headers: &Headers, frame: &[u8]) -> bool {
    let transport = &frame[headers.transport_at..];
    let has_data = || tcp_header_bytes(transport).is_some_and(|bytes| bytes < transport.len());
    frame.len() <= INTERACTIVE_BYTES_MAX && (headers.protocol != PROTOCOL_TCP || has_data())
}

#[cfg(test)]
mod tests;
