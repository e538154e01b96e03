//! Passes frames from the workers that read a TAP's other queues to the port's owner, which has the port's NAT flows and impairment.

use std::collections::VecDeque;
use std::io::Read;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use vswitch_datapath::budget::{Cost, QUANTUM};
use vswitch_datapath::forward::{DropReason, Verdict};
use vswitch_proto::id::PortId;
use vswitch_sys::lock;

use super::delivery::Delivery;
use super::device::RawFrame;
use super::pipeline::Pipeline;
use super::port_link::PortLink;

/// Maximum number of waiting frames per port. It equals the length of a TAP's queue.
const FRAMES_MAX: usize = 10_000;

/// Maximum size of the waiting frames per port.
const BYTES_MAX: usize = 32 << 20;

/// Size of the buffer that a port keeps while no frames wait.
const IDLE_BYTES_MAX: usize = 256 << 10;

/// The frames of one port that wait for its owner.
#[derive(Debug, Default)]
pub(super) struct Handoff {
    waiting: Mutex<Waiting>,
    /// Whether all frames go to the owner, because the port has an outbound impairment. It is cleared only under the lock.
    takes_all: AtomicBool,
}

#[derive(Debug, Default)]
struct Waiting {
    bytes: VecDeque<u8>,
    /// The length of each frame, and its verdict unless it has yet to pass the impairment.
    frames: VecDeque<(usize, Option<Verdict>)>,
    /// Whether the owner knows that frames wait.
    is_announced: bool,
}

impl Handoff {
    #[inline]
    pub(super) fn takes_all(&self) -> bool {
        self.takes_all.load(Ordering::Relaxed)
    }

    pub(super) fn take_all(&self) {
        self.takes_all.store(true, Ordering::Relaxed);
    }

    /// Lets the other workers forward frames themselves again. Returns false if those would overtake waiting frames.
    pub(super) fn stop_taking_all(&self) -> bool {
        let waiting = lock(&self.waiting);
        self.takes_all.store(!waiting.frames.is_empty(), Ordering::Relaxed);
        waiting.frames.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.waiting).frames.is_empty()
    }

    /// Moves the oldest frame to `buffer`, and returns its verdict.
    fn pop(&self, buffer: &mut Vec<u8>) -> Option<Option<Verdict>> {
        let mut waiting = lock(&self.waiting);
        let Some((length, verdict)) = waiting.frames.pop_front() else {
            waiting.bytes.shrink_to(IDLE_BYTES_MAX);
            waiting.is_announced = false;
            return None;
        };
        buffer.resize(length, 0);
        waiting.bytes.read_exact(buffer).ok().map(|()| verdict)
    }
}

impl Delivery<'_> {
    /// Passes a frame from a port to the port's owner, and returns the cost. Returns `None` if this worker must handle the frame.
    pub(super) fn hand_off(
        &self,
        port: PortId,
        link: &PortLink,
        raw: RawFrame<'_>,
        verdict: Option<Verdict>,
    ) -> Option<Cost> {
        if link.worker == self.tx.output.thread {
            return None;
        }
        let (mut waiting, bytes) = (lock(&link.handoff.waiting), raw.bytes());
        if verdict.is_none() && !link.handoff.takes_all() {
            return None;
        }
        if waiting.frames.len() == FRAMES_MAX || waiting.bytes.len() + bytes.len() > BYTES_MAX {
            link.handoff_drops.fetch_add(1, Ordering::Relaxed);
            self.refuse(port, self.tx.output.cell_of(link), DropReason::QueueFull, raw);
            return Some(Cost::default());
        }
        waiting.bytes.extend(bytes);
        waiting.frames.push_back((bytes.len(), verdict));
        let was_announced = std::mem::replace(&mut waiting.is_announced, true);
        drop(waiting);
        if !was_announced {
            link.inbox.announce(port);
        }
        Some(Cost { outputs: 0, ..Cost::written(bytes.len()) })
    }
}

impl Pipeline {
    /// Handles the frames that other workers have handed off, up to one round's budget for each port.
    pub(super) fn serve_handoffs(&mut self) {
        let mut buffer = std::mem::take(&mut self.handed_off);
        for _ in 0..self.impairments.inbox().announced_count() {
            let (now, Some(port)) = (Instant::now(), self.impairments.inbox().next_announced()) else {
                break;
            };
            let Some(mut input) = self.input(port, now) else { continue };
            let mut spent = 0;
            while spent < QUANTUM
                && let Some(verdict) = input.link.handoff.pop(&mut buffer)
            {
                let raw = RawFrame::Scratch(&buffer);
                let cost = match verdict {
                    Some(verdict) => Cost::READ + input.delivery.resume(port, input.cell, raw, verdict),
                    None => input.impair_or_deliver(raw),
                };
                spent += cost.units;
            }
            if spent >= QUANTUM {
                input.link.inbox.announce(port);
                input.pacing.note_busy_input();
            }
            self.end_burst(now);
        }
        self.handed_off = buffer;
    }
}
