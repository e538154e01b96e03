//! Passes the frames for a port with an inbound impairment to the worker that holds its queue. Any thread may send to a port, but
//! a link has only one bottleneck. It also tells a worker which of its ports have frames in their [`Handoff`](super::handoff::Handoff).

use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use vswitch_proto::id::PortId;
use vswitch_sys::lock;

use super::wake::Wake;

/// Maximum size of the frames that wait for one worker. It takes all of them in each round.
const BYTES_MAX: usize = 16 << 20;

#[derive(Debug)]
pub(super) struct Inbox {
    frames: Mutex<Frames>,
    has_frames: AtomicBool,
    announced: Mutex<VecDeque<PortId>>,
    /// The length of `announced`, which the worker checks in every round.
    announced_count: AtomicUsize,
    wake: Wake,
}

/// Frames back to back, and the receiver and length of each.
#[derive(Debug, Default)]
pub(super) struct Frames {
    bytes: Vec<u8>,
    entries: Vec<(PortId, usize)>,
}

impl Inbox {
    pub(super) fn new(wake: Wake) -> Inbox {
        Inbox {
            frames: Mutex::default(),
            has_frames: AtomicBool::new(false),
            announced: Mutex::default(),
            announced_count: AtomicUsize::new(0),
            wake,
        }
    }

    /// Makes the worker serve a port's handoff in its next round.
    pub(super) fn announce(&self, port: PortId) {
        lock(&self.announced).push_back(port);
        self.announced_count.fetch_add(1, Ordering::Release);
        let _ = self.wake.write(1);
    }

    pub(super) fn announced_count(&self) -> usize {
        self.announced_count.load(Ordering::Acquire)
    }

    pub(super) fn next_announced(&self) -> Option<PortId> {
        let port = lock(&self.announced).pop_front()?;
        self.announced_count.fetch_sub(1, Ordering::Relaxed);
        Some(port)
    }

    /// Adds a frame that is gathered from `pieces`. Returns false if the inbox is full.
    pub(super) fn push(&self, to: PortId, pieces: &[IoSlice<'_>]) -> bool {
        let length = pieces.iter().map(|piece| piece.len()).sum();
        let mut frames = lock(&self.frames);
        if frames.bytes.len() + length > BYTES_MAX {
            return false;
        }
        pieces.iter().for_each(|piece| frames.bytes.extend_from_slice(piece));
        frames.entries.push((to, length));
        drop(frames);
        if !self.has_frames.swap(true, Ordering::AcqRel) {
            // The counter of an eventfd cannot overflow in practice.
            let _ = self.wake.write(1);
        }
        true
    }

    /// Calls `each` for the frames that have arrived. They are swapped with `spare`, so that senders do not wait meanwhile.
    pub(super) fn drain(&self, spare: &mut Frames, mut each: impl FnMut(PortId, &[u8])) {
        if !self.has_frames.swap(false, Ordering::AcqRel) {
            return;
        }
        std::mem::swap(spare, &mut *lock(&self.frames));
        let mut start = 0;
        for (to, length) in spare.entries.drain(..) {
            each(to, &spare.bytes[start..start + length]);
            start += length;
        }
        spare.bytes.clear();
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        !self.has_frames.load(Ordering::Relaxed)
    }
}
