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

/// The result of [`Inbox::push`].
pub(super) enum Pushed {
    Queued,
    Full,
    /// The port has no inbound impairment, so the caller must write the frame itself.
    NotNeeded,
}

impl Frames {
    fn drain(&mut self, mut each: impl FnMut(PortId, &[u8])) {
        let mut start = 0;
        for (to, length) in self.entries.drain(..) {
            each(to, &self.bytes[start..start + length]);
            start += length;
        }
        self.bytes.clear();
    }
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

    /// Adds a frame that is gathered from `pieces`, if its port's flag `uses_inbox` is set.
    pub(super) fn push(&self, to: PortId, uses_inbox: &AtomicBool, pieces: &[IoSlice<'_>]) -> Pushed {
        if !uses_inbox.load(Ordering::Acquire) {
            return Pushed::NotNeeded;
        }

        let length = pieces.iter().map(|piece| piece.len()).sum();
        let mut frames = lock(&self.frames);
        // `finish` may have cleared the flag while this thread waited for the lock.
        if !uses_inbox.load(Ordering::Relaxed) {
            return Pushed::NotNeeded;
        }
        if frames.bytes.len() + length > BYTES_MAX {
            return Pushed::Full;
        }

        pieces.iter().for_each(|piece| frames.bytes.extend_from_slice(piece));
        frames.entries.push((to, length));
        drop(frames);

        if !self.has_frames.swap(true, Ordering::AcqRel) {
            // The counter of an eventfd cannot overflow in practice.
            let _ = self.wake.write(1);
        }
        Pushed::Queued
    }

    /// Calls `each` for the frames that have arrived. They are swapped with `spare`, so that senders do not wait meanwhile.
    pub(super) fn drain(&self, spare: &mut Frames, each: impl FnMut(PortId, &[u8])) {
        if !self.has_frames.swap(false, Ordering::AcqRel) {
            return;
        }
        std::mem::swap(spare, &mut *lock(&self.frames));
        spare.drain(each);
    }

    /// Calls `each` for the frames that have arrived, and then clears a port's flag `uses_inbox`. Senders wait meanwhile, so that
    /// the first frame that they write themselves does not overtake the last one in the inbox.
    pub(super) fn finish(&self, uses_inbox: &AtomicBool, each: impl FnMut(PortId, &[u8])) {
        let mut frames = lock(&self.frames);
        frames.drain(each);
        uses_inbox.store(false, Ordering::Release);
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        !self.has_frames.load(Ordering::Relaxed)
    }
}
