//! The model of an impaired link, for the frames that one interface sends.
//!
//! # Theory of operation
//! ```text
//! take ──> loss, duplication ──> bottleneck queue ──> serial line ──> delay ──> release
//!          and corruption        drop-tail or CoDel   rate or trace   with jitter
//! ```
//!
//! Each stage uses the settings of the moment at which a frame reaches it. In particular, a frame's time on the line is computed
//! when it leaves the queue. A new rate therefore applies to the frames that are waiting, and CoDel sees their true queuing delay.
//! Frames leave the delay in order, unless the settings ask for reordering.
//!
//! The model runs in its own time. Each call first replays all events up to `now` at their exact times, so a caller that is late
//! delays the frames that are due, but changes nothing else.
//!
//! # Invariants
//! 1. Every frame is either released or counted as dropped, and none is released early.
//! 2. The counters tell when the caller was too slow for the result to be faithful.
//!
//! # Limits
//! The bottleneck queue holds [`QUEUE_TIME`] of traffic or [`QUEUE_BYTES_MIN`], whichever is more. A configured limit replaces
//! that and, as in netem, also counts the frames on the line and in the delay. [`FrameMemory`] limits the bytes in all stages.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use vswitch_proto::api::ImpairmentStats;
use vswitch_proto::command::{Impairment, Schedule, Trace};
use vswitch_proto::wire::vnet_hdr;

use super::chance::Chance;
use super::codel::Codel;
use super::frame_store::{FrameMemory, FrameStore, Slot};
use super::line::Line;
use crate::drops::DropReason;
use crate::frame::ecn;

/// Default capacity of the bottleneck queue, as the time needed to transmit its frames.
const QUEUE_TIME: Duration = Duration::from_millis(50);

/// Minimum default capacity of the bottleneck queue, in bytes.
const QUEUE_BYTES_MIN: u64 = 64 << 10;

/// Minimum default capacity with CoDel, in frames, as in Linux. A shorter queue would overflow before CoDel reacts.
const CODEL_FRAMES_MIN: usize = 1000;

/// Delay caused by the caller from which a frame counts as late.
const LATE: Duration = Duration::from_millis(2);

/// Number of frames for which an empty link keeps memory in each stage.
const IDLE_FRAMES_MAX: usize = 1024;

/// An impairment with the contents of its files.
#[derive(Debug, Clone)]
pub struct Emulation {
    pub impairment: Impairment,
    pub schedule: Option<Arc<Schedule>>,
    pub trace: Option<Arc<Trace>>,
    /// The time from which the schedule and the trace count. It must not be in the future.
    pub start: Instant,
}

impl Emulation {
    /// Returns the emulation of an impairment that has no files.
    pub fn constant(impairment: Impairment, start: Instant) -> Emulation {
        Emulation { impairment, schedule: None, trace: None, start }
    }

    /// Whether the link corrupts frames at any time.
    pub fn corrupts(&self) -> bool {
        self.impairment.corruption_ppm > 0
            || self.schedule.as_ref().is_some_and(|schedule| schedule.corrupts())
    }

    /// Returns the settings at a time, and the time of their next change.
    fn settings_at(&self, time: Instant) -> (Impairment, Option<Instant>) {
        let Some(schedule) = &self.schedule else { return (self.impairment, None) };
        let (settings, next) = schedule.at(time.saturating_duration_since(self.start));
        (*settings, next.map(|next| self.start + next))
    }
}

/// A frame in the link.
#[derive(Debug, PartialEq, Eq)]
struct Held {
    slot: Slot,
    chance: Chance,
    /// Position in the order of arrival.
    number: u64,
    /// Time at which the frame entered the queue, and later the time at which it entered the delay.
    since: Instant,
    release_at: Instant,
    /// Whether the frame had to wait for the line.
    has_waited: bool,
    is_read_late: bool,
}

impl Held {
    /// Returns the frame's length without its virtio-net header.
    fn bytes(&self) -> u64 {
        self.slot.bytes().saturating_sub(vnet_hdr::HEADER_BYTES) as u64
    }
}

/// The frame that is due first is the greatest, so that it is at the top of a heap.
impl Ord for Held {
    fn cmp(&self, other: &Held) -> Ordering {
        (other.release_at, other.number).cmp(&(self.release_at, self.number))
    }
}

impl PartialOrd for Held {
    fn partial_cmp(&self, other: &Held) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Applies an impairment to the frames from one interface, and holds them until they are due.
#[derive(Debug)]
pub struct ImpairmentQueue {
    emulation: Emulation,
    /// The current settings, which differ from the impairment if it has a schedule.
    settings: Impairment,
    next_change: Option<Instant>,
    stats: ImpairmentStats,
    was_last_lost: bool,
    /// Number of frames that have ever entered the queue, and its value when the impairment was set.
    entered: u64,
    entered_before: u64,
    store: FrameStore,
    queue: VecDeque<Held>,
    queue_bytes: u64,
    codel: Codel,
    line: Line,
    on_line: Option<Held>,
    delayed: BinaryHeap<Held>,
    /// Release time of the last frame that keeps the order.
    last_release: Instant,
    /// The frames that have left the model, for the caller to forward or to drop.
    due: VecDeque<(Held, Result<(), DropReason>)>,
    /// Time at which the caller last forwarded a frame.
    released_at: Instant,
    /// Time since which the interface has had frames that the caller has not read.
    behind_since: Option<Instant>,
}

impl ImpairmentQueue {
    pub fn new(emulation: Emulation, now: Instant) -> ImpairmentQueue {
        let mut queue = ImpairmentQueue {
            emulation,
            settings: Impairment::default(),
            next_change: None,
            stats: ImpairmentStats::default(),
            was_last_lost: false,
            entered: 0,
            entered_before: 0,
            store: FrameStore::default(),
            queue: VecDeque::new(),
            queue_bytes: 0,
            codel: Codel::default(),
            line: Line::new(now),
            on_line: None,
            delayed: BinaryHeap::new(),
            last_release: now,
            due: VecDeque::new(),
            released_at: now,
            behind_since: None,
        };
        queue.update_settings(now);
        queue
    }

    pub fn impairment(&self) -> &Impairment {
        &self.emulation.impairment
    }

    /// Returns the counters since the impairment was set. Frames from before that count only if they are dropped.
    pub fn stats(&self) -> ImpairmentStats {
        self.stats
    }

    /// Replaces the impairment, and restarts the random sequence and the counters. Nothing is left of the old impairment: the
    /// queue is cut to its new capacity, and no frame is delayed for longer than the new settings allow.
    pub fn set(&mut self, emulation: Emulation, now: Instant) {
        self.advance(now);
        let had_trace = std::mem::replace(&mut self.emulation, emulation).trace.is_some();
        (self.stats, self.codel, self.was_last_lost) = Default::default();
        (self.entered_before, self.released_at, self.line.trace_bytes) = (self.entered, now, 0);
        self.update_settings(now);
        if let Some(frame) = self.on_line.take_if(|_| had_trace || self.emulation.trace.is_some()) {
            self.line.free_at = now;
            self.transmit(frame, now);
        }
        let longest = Duration::from_micros(self.settings.delay_us + self.settings.jitter_us);
        let shorten =
            |frame: Held| Held { release_at: frame.release_at.min(frame.since + longest).max(now), ..frame };
        self.delayed = std::mem::take(&mut self.delayed).into_iter().map(shorten).collect();
        self.last_release = self.delayed.iter().map(|frame| frame.release_at).max().unwrap_or(now);
        self.advance(now);
        while let Some(last) = self.queue.pop_back() {
            self.queue_bytes -= last.bytes();
            if !self.is_full() {
                self.queue_bytes += last.bytes();
                return self.queue.push_back(last);
            }
            self.stats.overflowed += 1;
            self.due.push_back((last, Err(DropReason::ImpairQueue)));
        }
    }

    /// Takes a frame, which starts with its virtio-net header.
    ///
    /// # Errors
    /// Returns the drop reason if the frame is lost or the queue is full.
    pub fn take(&mut self, raw: &[u8], now: Instant, memory: &mut FrameMemory) -> Result<(), DropReason> {
        let chance = Chance::of_frame(self.emulation.impairment.seed, self.stats.frames);
        self.advance(now);
        self.stats.frames += 1;
        self.was_last_lost = chance.is_lost(&self.settings, self.was_last_lost);
        if self.was_last_lost {
            self.stats.lost += 1;
            return Err(DropReason::ImpairLoss);
        }
        let taken = self.enqueue(raw, chance, now, memory);
        if let Some(chance) = chance.duplicate(&self.settings) {
            self.stats.duplicated += 1;
            // If the queue is full, the copy is counted like any other frame.
            let _ = self.enqueue(raw, chance, now, memory);
        }
        taken
    }

    fn enqueue(
        &mut self,
        raw: &[u8],
        chance: Chance,
        now: Instant,
        memory: &mut FrameMemory,
    ) -> Result<(), DropReason> {
        let Some(slot) = (!self.is_full()).then(|| self.store.add(raw, memory)).flatten() else {
            self.stats.overflowed += 1;
            return Err(DropReason::ImpairQueue);
        };
        self.stats.corrupted += u64::from(chance.corrupt(&self.settings, self.store.get(&slot)));
        // A frame that joins a queue would have waited anyway.
        let is_read_late = self.queue.is_empty() && self.behind_since.is_some_and(|since| now > since + LATE);
        let (number, has_waited) = (self.entered, self.on_line.is_some());
        let frame = Held { slot, chance, number, since: now, release_at: now, has_waited, is_read_late };
        self.entered += 1;
        self.queue_bytes += frame.bytes();
        self.queue.push_back(frame);
        self.dequeue(now);
        self.advance(now);
        Ok(())
    }

    fn is_full(&self) -> bool {
        if self.settings.limit_frames > 0 {
            let frames = self.queue.len() + usize::from(self.on_line.is_some()) + self.delayed.len();
            return frames >= self.settings.limit_frames as usize;
        }
        let bits_per_s =
            self.emulation.trace.as_ref().map_or(self.settings.bits_per_s, |trace| trace.bits_per_s());
        let bytes_max = QUEUE_BYTES_MIN.max(bits_per_s / 8_000 * QUEUE_TIME.as_millis() as u64);
        self.queue_bytes >= bytes_max
            && (self.settings.codel_target_us == 0 || self.queue.len() >= CODEL_FRAMES_MIN)
    }

    /// Replays the events up to `now`.
    fn advance(&mut self, now: Instant) {
        loop {
            let (free_at, change) = (self.line.free_at, self.next_change.filter(|change| *change <= now));
            if let Some(frame) =
                self.on_line.take_if(|_| free_at <= now && change.is_none_or(|change| free_at < change))
            {
                self.delay(frame, free_at);
                self.dequeue(free_at);
            } else if let Some(change) = change {
                // An idle line skips to the latest change.
                self.update_settings(if self.on_line.is_some() { change } else { now });
            } else {
                break;
            }
        }
        while self.delayed.peek().is_some_and(|frame| frame.release_at <= now) {
            self.due.extend(self.delayed.pop().map(|frame| (frame, Ok(()))));
        }
    }

    fn update_settings(&mut self, now: Instant) {
        let before = self.settings.bits_per_s;
        (self.settings, self.next_change) = self.emulation.settings_at(now);
        if self.settings.bits_per_s != before {
            self.line.set_rate(self.settings.bits_per_s, now);
        }
    }

    /// Moves the next frame from the queue to the line, if the line is free.
    fn dequeue(&mut self, now: Instant) {
        while self.on_line.is_none()
            && let Some(frame) = self.queue.pop_front()
        {
            self.queue_bytes -= frame.bytes();
            if self.settings.codel_target_us > 0
                && self.codel.signals(&self.settings, now - frame.since, frame.bytes(), self.queue_bytes, now)
            {
                if !self.store.get(&frame.slot).get_mut(vnet_hdr::HEADER_BYTES..).is_some_and(ecn::mark) {
                    self.stats.codel_dropped += 1;
                    self.due.push_back((frame, Err(DropReason::ImpairQueue)));
                    continue;
                }
                self.stats.codel_marked += 1;
            }
            self.transmit(frame, now);
        }
    }

    fn transmit(&mut self, frame: Held, now: Instant) {
        match &self.emulation.trace {
            Some(trace) => self.line.transmit_by_trace(frame.bytes(), trace, self.emulation.start, now),
            None => self.line.transmit(frame.bytes(), now),
        }
        self.on_line = Some(frame);
    }

    /// Moves a frame from the line into the delay.
    fn delay(&mut self, frame: Held, now: Instant) {
        let mut release_at = now;
        if !frame.chance.skips_delay(&self.settings) {
            release_at += frame.chance.delay(&self.settings);
            if !self.settings.jitter_reorders {
                release_at = release_at.max(self.last_release);
                self.last_release = release_at;
            }
        }
        self.delayed.push(Held { since: now, release_at, ..frame });
    }

    /// Removes the next frame that is due, and passes it to `pass`. It comes with an error if the queue has dropped it.
    pub fn release<T>(
        &mut self,
        now: Instant,
        memory: &mut FrameMemory,
        pass: impl FnOnce(&[u8], Result<(), DropReason>) -> T,
    ) -> Option<T> {
        if self.due.is_empty() {
            self.advance(now);
        }
        let (frame, outcome) = self.due.pop_front()?;
        if outcome.is_ok() {
            self.count_released(&frame, now);
        }
        let passed = pass(self.store.get(&frame.slot), outcome);
        self.store.remove(frame.slot, memory);
        if self.store.is_empty() {
            self.queue.shrink_to(IDLE_FRAMES_MAX);
            self.delayed.shrink_to(IDLE_FRAMES_MAX);
            self.due.shrink_to(IDLE_FRAMES_MAX);
        }
        Some(passed)
    }

    fn count_released(&mut self, frame: &Held, now: Instant) {
        let ns_since = |time| now.saturating_duration_since(time).as_nanos() as u64;
        let previous = std::mem::replace(&mut self.released_at, now);
        if frame.number < self.entered_before {
            return;
        }
        self.stats.released += 1;
        self.stats.delay_ns = self.stats.delay_ns.wrapping_add(ns_since(frame.since));
        self.stats.late += u64::from(frame.is_read_late || now > frame.release_at + LATE);
        if frame.has_waited {
            self.stats.queued_bits += 8 * frame.bytes();
            self.stats.queued_ns += ns_since(previous);
        }
    }

    /// Returns the earliest time at which a frame can be due, or `None` if the link is empty.
    pub fn deadline(&self) -> Option<Instant> {
        let Impairment { delay_us, jitter_us, reorder_ppm, .. } = self.settings;
        let least_us = if reorder_ppm > 0 { 0 } else { delay_us.saturating_sub(jitter_us) };
        let from_line = self.on_line.as_ref().map(|_| {
            let earliest = self.line.free_at + Duration::from_micros(least_us);
            self.next_change.map_or(earliest, |change| earliest.min(change))
        });
        let first = self.due.front().map(|(frame, _)| frame).or(self.delayed.peek());
        first.map(|frame| frame.release_at).into_iter().chain(from_line).min()
    }

    /// Records whether the interface has frames that the caller has not read yet.
    pub fn set_behind(&mut self, is_behind: bool, now: Instant) {
        self.behind_since = is_behind.then(|| self.behind_since.unwrap_or(now));
    }

    /// Drops all frames, and returns their memory to the pool.
    pub fn discard(self, memory: &mut FrameMemory) {
        self.store.discard(memory);
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "some instant to begin with")]
mod tests;
