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
//! The bottleneck queue holds [`QUEUE_TIME`] of traffic or [`QUEUE_BYTES_MIN`], whichever is more. A configured queue or
//! limit replaces that. A configured queue also counts the frame on the line, which Mahimahi and tbf would still have in their
//! queues. A limit, as in netem, counts the frames in the delay too. [`FrameMemory`] limits the bytes in all stages.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use vswitch_proto::api::ImpairmentStats;
use vswitch_proto::command::{Impairment, ImpairmentError, Schedule, ScheduledSettings, Trace};
use vswitch_proto::wire::{ethernet, vnet_hdr};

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

/// Time for which a link must be empty and be offered nothing, for that
/// to count as a pause in the traffic, which is left out of the measured rate.
const PAUSE: Duration = Duration::from_millis(500);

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

    /// Returns the rate of the line with these settings, which is the mean rate if there is a trace.
    fn bits_per_s(&self, settings: &Impairment) -> u64 {
        self.trace.as_ref().map_or(settings.bits_per_s, |trace| trace.bits_per_s())
    }

    /// Returns the first settings whose limit keeps full-size frames from reaching the line's rate, and the rate that they reach.
    pub fn capped_rate(&self, mtu: u32) -> Option<(Impairment, u64)> {
        let frame_bits = 8 * (u128::from(mtu) + ethernet::HEADER_BYTES as u128);
        let cap = |settings: Impairment| {
            let bits = u128::from(settings.limit_frames) * frame_bits;
            let cap = (bits * 1_000_000).checked_div(settings.delay_us.into())?;
            if settings.limit_frames == 0 || cap >= self.bits_per_s(&settings).into() {
                return None;
            }
            Some((settings, cap as u64))
        };

        match &self.schedule {
            Some(schedule) => schedule.settings().find_map(|step| cap(step.impairment)),
            None => cap(self.impairment),
        }
    }

    /// Whether every frame is lost at this time.
    pub fn loses_all_at(&self, time: Instant) -> bool {
        Impairment { schedule: None, ..self.settings_at(time).0.impairment }.is_partition()
    }

    /// Whether the link either loses every frame or is not impaired, at all times.
    pub fn only_cuts(&self) -> bool {
        let Some(schedule) = &self.schedule else { return self.impairment.is_partition() };
        schedule.settings().all(|step| {
            let settings = Impairment { schedule: None, ..step.impairment };
            settings.is_partition() || !step.is_stopped && settings.check() == Err(ImpairmentError::Nothing)
        })
    }

    /// Returns the settings at a time, and the time of their next change.
    fn settings_at(&self, time: Instant) -> (ScheduledSettings, Option<Instant>) {
        let Some(schedule) = &self.schedule else { return (self.impairment.into(), None) };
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
    /// Time that the frame spent in the queue and on the line.
    queuing_ns: u64,
    /// Time for which the frame may have waited for the caller to read it.
    unread_ns: u64,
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
    /// Whether the traffic has had a [pause](PAUSE) since then.
    has_paused: bool,
    offered_at: Instant,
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
            has_paused: false,
            offered_at: now,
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
        let (backlog_frames, backlog_bytes) = self.backlog();
        ImpairmentStats { backlog_frames, backlog_bytes, ..self.stats }
    }

    /// Returns the number of frames in the queue and on the line, and their size.
    fn backlog(&self) -> (u64, u64) {
        let frames = self.queue.len() + usize::from(self.on_line.is_some());
        (frames as u64, self.queue_bytes + self.on_line.as_ref().map_or(0, Held::bytes))
    }

    /// Replaces the impairment, and restarts the random sequence and the counters. Nothing is left of the old impairment: the
    /// queue is cut to its new capacity, and no frame is delayed for longer than the new settings allow.
    pub fn set(&mut self, emulation: Emulation, now: Instant) {
        self.advance(now);
        let had_trace = std::mem::replace(&mut self.emulation, emulation).trace.is_some();
        (self.stats, self.codel, self.was_last_lost) = Default::default();
        self.entered_before = self.entered;
        self.released_at = now;
        if had_trace || self.emulation.trace.is_some() {
            self.restart_transmission(now);
        }
        self.update_settings(now);

        let longest = Duration::from_micros(self.settings.delay_us + self.settings.jitter_us);
        let shorten =
            |frame: Held| Held { release_at: frame.release_at.min(frame.since + longest).max(now), ..frame };
        self.delayed = std::mem::take(&mut self.delayed).into_iter().map(shorten).collect();
        self.last_release = self.delayed.iter().map(|frame| frame.release_at).max().unwrap_or(now);
        self.advance(now);

        while let Some(last) = self.queue.pop_back() {
            self.queue_bytes -= last.bytes();
            if self.has_room(last.bytes()) {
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
        let last_active = std::mem::replace(&mut self.offered_at, now).max(self.released_at);
        self.has_paused |= self.store.is_empty() && now >= last_active + PAUSE;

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
        let has_room = self.has_room(raw.len().saturating_sub(vnet_hdr::HEADER_BYTES) as u64);
        let slot = if has_room { self.store.add(raw, memory) } else { None };
        let Some(slot) = slot else {
            self.stats.overflowed += 1;
            return Err(DropReason::ImpairQueue);
        };

        self.stats.corrupted += u64::from(chance.corrupt(&self.settings, self.store.get(&slot)));
        // A frame that joins a queue would have waited anyway.
        let behind_since = self.behind_since.filter(|_| self.queue.is_empty());
        let unread_ns =
            behind_since.map_or(0, |since| now.saturating_duration_since(since).as_nanos() as u64);
        let frame = Held {
            slot,
            chance,
            number: self.entered,
            since: now,
            release_at: now,
            has_waited: self.on_line.is_some(),
            queuing_ns: 0,
            unread_ns,
        };
        self.entered += 1;
        self.queue_bytes += frame.bytes();
        self.queue.push_back(frame);

        self.dequeue(now);
        self.advance(now);
        Ok(())
    }

    /// Whether the queue accepts a frame of this size.
    fn has_room(&self, bytes: u64) -> bool {
        let Impairment { limit_frames, queue_frames, queue_bytes, .. } = self.settings;
        if limit_frames == 0 && !self.settings.has_queue() {
            return self.has_room_by_default();
        }

        let (backlog_frames, backlog_bytes) = self.backlog();
        let fits = |amount: u64, maximum: u32| maximum == 0 || amount <= maximum.into();
        fits(backlog_frames + self.delayed.len() as u64 + 1, limit_frames)
            && fits(backlog_frames + 1, queue_frames)
            // A queue that is smaller than one frame must not drop all of them.
            && (backlog_frames == 0 || fits(backlog_bytes + bytes, queue_bytes))
    }

    fn has_room_by_default(&self) -> bool {
        let bytes_per_ms = self.emulation.bits_per_s(&self.settings) / 8_000;
        self.queue_bytes < QUEUE_BYTES_MIN.max(bytes_per_ms * QUEUE_TIME.as_millis() as u64)
            || self.settings.codel_target_us > 0 && self.queue.len() < CODEL_FRAMES_MIN
    }

    /// Replays the events up to `now`. Call this before [`ImpairmentQueue::stats`] to get the current backlog.
    pub fn advance(&mut self, now: Instant) {
        loop {
            let free_at = self.line.free_at;
            let change = self.next_change.filter(|change| *change <= now);
            let is_sent =
                !self.line.is_stopped() && free_at <= now && change.is_none_or(|change| free_at < change);

            if is_sent && let Some(frame) = self.on_line.take() {
                self.delay(frame, free_at);
                self.dequeue(free_at);
            } else if let Some(change) = change {
                // An idle line skips to the latest change.
                self.update_settings(if self.backlog().0 > 0 { change } else { now });
            } else {
                break;
            }
        }

        while self.delayed.peek().is_some_and(|frame| frame.release_at <= now) {
            self.due.extend(self.delayed.pop().map(|frame| (frame, Ok(()))));
        }
    }

    fn update_settings(&mut self, now: Instant) {
        let (ScheduledSettings { impairment, is_stopped }, next_change) = self.emulation.settings_at(now);
        self.settings = impairment;
        self.next_change = next_change;

        self.line.resume(now);
        if is_stopped {
            if self.emulation.trace.is_some() {
                self.restart_transmission(now);
            }
            // Keep the old rate. An outage might not set one, and an unlimited rate would end the current transmission at once.
            self.line.stop(now);
        } else {
            self.line.set_rate(impairment.bits_per_s, now);
        }
        self.dequeue(now);
    }

    /// Returns the frame on the line to the queue, because the delivery opportunities that it was given no longer apply.
    fn restart_transmission(&mut self, now: Instant) {
        self.line.reset(now);
        if let Some(frame) = self.on_line.take() {
            self.queue_bytes += frame.bytes();
            self.queue.push_front(frame);
        }
    }

    /// Moves the next frame from the queue to the line, if the line is free.
    fn dequeue(&mut self, now: Instant) {
        while self.on_line.is_none()
            && !self.line.is_stopped()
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
        let queuing_ns = (now - frame.since).as_nanos() as u64;
        self.delayed.push(Held { since: now, release_at, queuing_ns, ..frame });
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

        let has_paused = std::mem::take(&mut self.has_paused);
        if self.stats.released > 0 && !has_paused {
            self.stats.active_bits += 8 * frame.bytes();
            self.stats.active_ns += ns_since(previous);
        }
        self.stats.released += 1;
        self.stats.queuing_ns = self.stats.queuing_ns.wrapping_add(frame.queuing_ns);
        self.stats.delay_ns = self.stats.delay_ns.wrapping_add(ns_since(frame.since));

        let late_ns = frame.unread_ns + ns_since(frame.release_at);
        if late_ns > LATE.as_nanos() as u64 {
            self.stats.late += 1;
            self.stats.late_ns = self.stats.late_ns.wrapping_add(late_ns);
            self.stats.late_max_ns = self.stats.late_max_ns.max(late_ns);
        }

        if frame.has_waited {
            self.stats.queued_bits += 8 * frame.bytes();
            self.stats.queued_ns += ns_since(previous);
        }
    }

    /// Returns the earliest time at which a frame can be due, or `None` if the link is empty or stopped for good.
    pub fn deadline(&self) -> Option<Instant> {
        let first = self.due.front().map(|(frame, _)| frame).or(self.delayed.peek());
        first.map(|frame| frame.release_at).into_iter().chain(self.backlog_deadline()).min()
    }

    /// Returns the earliest time at which a frame that has not left the line can be due.
    fn backlog_deadline(&self) -> Option<Instant> {
        if self.backlog().0 == 0 {
            return None;
        }
        if self.line.is_stopped() {
            return self.next_change;
        }

        let Impairment { delay_us, jitter_us, reorder_ppm, .. } = self.settings;
        let least_us = if reorder_ppm > 0 { 0 } else { delay_us.saturating_sub(jitter_us) };
        let earliest = self.line.free_at + Duration::from_micros(least_us);
        Some(self.next_change.map_or(earliest, |change| earliest.min(change)))
    }

    /// Records since when the interface has had frames that the caller has not read yet.
    pub fn set_behind_since(&mut self, since: Option<Instant>) {
        self.behind_since = since;
    }

    /// Drops all frames, and returns their memory to the pool.
    pub fn discard(self, memory: &mut FrameMemory) {
        self.store.discard(memory);
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "some instant to begin with")]
mod tests;
