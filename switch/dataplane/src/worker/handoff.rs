//! Passes frames from the workers that read a TAP's other queues to the port's owner, which has the port's NAT flows and impairment.

use std::collections::VecDeque;
use std::io::Read;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use vswitch_datapath::forward::Verdict;
use vswitch_sys::lock;

/// Maximum number of waiting frames per port. It equals the length of a TAP's queue.
const FRAMES_MAX: usize = 10_000;

/// Maximum size of the waiting frames per port.
const BYTES_MAX: usize = 32 << 20;

/// Size of the buffer that a port keeps while no frames wait.
const IDLE_BYTES_MAX: usize = 256 << 10;

/// The point at which the owner continues with a frame.
#[derive(Debug, Clone, Copy)]
pub(super) enum Stage {
    BeforeImpairment,
    Decided(Verdict),
}

/// The result of [`Handoff::push`].
pub(super) enum Pushed {
    /// The frame waits, and the owner must be told.
    First,
    /// The frame waits behind others, of which the owner knows.
    Behind,
    Full,
    /// The impairment has just been removed, so the caller must forward the frame itself.
    NotNeeded,
}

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
    /// The length of each frame, and its stage.
    frames: VecDeque<(usize, Stage)>,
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

    pub(super) fn push(&self, bytes: &[u8], stage: Stage) -> Pushed {
        let mut waiting = lock(&self.waiting);
        if matches!(stage, Stage::BeforeImpairment) && !self.takes_all() {
            return Pushed::NotNeeded;
        }
        if waiting.frames.len() == FRAMES_MAX || waiting.bytes.len() + bytes.len() > BYTES_MAX {
            return Pushed::Full;
        }

        waiting.bytes.extend(bytes);
        waiting.frames.push_back((bytes.len(), stage));
        if std::mem::replace(&mut waiting.is_announced, true) { Pushed::Behind } else { Pushed::First }
    }

    /// Moves the oldest frame to `buffer`, and returns its stage.
    pub(super) fn pop(&self, buffer: &mut Vec<u8>) -> Option<Stage> {
        let mut waiting = lock(&self.waiting);
        let Some((length, stage)) = waiting.frames.pop_front() else {
            waiting.bytes.shrink_to(IDLE_BYTES_MAX);
            waiting.is_announced = false;
            return None;
        };
        buffer.resize(length, 0);
        waiting.bytes.read_exact(buffer).ok()?;
        Some(stage)
    }
}
