//! The serial line of an impaired link, which transmits one frame at a time: at a rate, or when a trace allows it.

use std::time::{Duration, Instant};

use vswitch_proto::command::Trace;

const NS_PER_S: u64 = 1_000_000_000;

/// Mahimahi counts a header of 4 bytes for each IP packet, where a frame has one of 14.
const UNCOUNTED_BYTES: u64 = 10;

#[derive(Debug)]
pub(super) struct Line {
    /// Time at which the last transmission ends, unless the line is stopped.
    pub(super) free_at: Instant,
    stopped_at: Option<Instant>,
    /// The rate, or 0 if transmissions take no time.
    bits_per_s: u64,
    /// Times are rounded up to nanoseconds. This is what the line can transmit in that extra time, in billionths of a bit.
    spare_nanobits: u64,
    /// Number of bytes of the trace's delivery opportunities that were used or have passed.
    trace_bytes: u64,
}

impl Line {
    pub(super) fn new(now: Instant) -> Line {
        Line { free_at: now, stopped_at: None, bits_per_s: 0, spare_nanobits: 0, trace_bytes: 0 }
    }

    /// Abandons the current transmission.
    pub(super) fn reset(&mut self, now: Instant) {
        *self = Line { bits_per_s: self.bits_per_s, ..Line::new(now) };
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped_at.is_some()
    }

    /// Interrupts the current transmission.
    pub(super) fn stop(&mut self, now: Instant) {
        self.stopped_at = Some(now);
    }

    /// Continues the transmission that [`Line::stop`] has interrupted.
    pub(super) fn resume(&mut self, now: Instant) {
        if let Some(stopped_at) = self.stopped_at.take()
            && self.free_at >= stopped_at
        {
            self.free_at += now - stopped_at;
        }
    }

    /// Starts to transmit a frame at the line's rate.
    pub(super) fn transmit(&mut self, bytes: u64, now: Instant) {
        if now > self.free_at {
            self.spare_nanobits = 0;
        }
        self.transmit_nanobits(8 * bytes * NS_PER_S, now);
    }

    /// Changes the rate, also for the rest of the current transmission.
    pub(super) fn set_rate(&mut self, bits_per_s: u64, now: Instant) {
        if bits_per_s == self.bits_per_s {
            return;
        }

        let left_ns = self.free_at.saturating_duration_since(now).as_nanos() as u64;
        let left = (left_ns * self.bits_per_s).saturating_sub(self.spare_nanobits);
        (self.bits_per_s, self.spare_nanobits) = (bits_per_s, 0);
        self.transmit_nanobits(left, now);
    }

    fn transmit_nanobits(&mut self, nanobits: u64, now: Instant) {
        self.free_at = now;
        if self.bits_per_s > 0 {
            let ns = nanobits.saturating_sub(self.spare_nanobits).div_ceil(self.bits_per_s);
            self.spare_nanobits = self.spare_nanobits + ns * self.bits_per_s - nanobits;
            self.free_at += Duration::from_nanos(ns);
        }
    }

    /// Starts to transmit a frame as a trace that began at `start` allows. As in Mahimahi, small frames share a delivery
    /// opportunity, a large frame takes several, and an opportunity is lost if no frame is waiting.
    pub(super) fn transmit_by_trace(&mut self, bytes: u64, trace: &Trace, start: Instant, now: Instant) {
        const OPPORTUNITY_BYTES: u64 = Trace::FRAME_BYTES - UNCOUNTED_BYTES;
        let passed = trace.first_from(now.saturating_duration_since(start)) * OPPORTUNITY_BYTES;
        self.trace_bytes = self.trace_bytes.max(passed) + bytes.saturating_sub(UNCOUNTED_BYTES).max(1);
        self.free_at = start + trace.time_of((self.trace_bytes - 1) / OPPORTUNITY_BYTES);
    }
}
