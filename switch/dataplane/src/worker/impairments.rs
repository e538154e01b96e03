//! Link impairment. The worker that owns an impaired port holds the port's frames and forwards each one when it is due. It does
//! the same with the frames for the port, which reach it through its [`Inbox`].
//!
//! The port's [`ImpairmentQueue`] decides what happens to each frame. A timer in the NAT gateway's epoll set wakes the worker at
//! the earliest deadline of all ports.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use vswitch_datapath::budget::{Account, Cost, Readiness};
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::link::{Emulation, FrameMemory, ImpairmentQueue};
use vswitch_datapath::tables::Map;
use vswitch_proto::api::ImpairmentStats;
use vswitch_proto::command::{Direction, Impairment};
use vswitch_proto::id::PortId;

use super::inbound_frames::{Frames, Inbox};
use super::port_link::PortLink;

/// Maximum memory for held frames across all workers, in bytes.
const HELD_BYTES_MAX: usize = 256 << 20;

/// The impairment of one direction of a port.
#[derive(Debug, Clone)]
pub struct PortImpairment {
    pub emulation: Emulation,
    /// Number of frames that the port's TAP has dropped so far, because the worker did not read them in time.
    pub tap_drops: u64,
}

/// The impairments of a port, in the order of [`Direction::ALL`].
pub type PortImpairments = [Option<PortImpairment>; 2];

/// One direction of a port.
pub(super) type Key = (PortId, Direction);

/// The impaired ports that a worker reads.
pub(super) struct Impairments {
    ports: Map<Key, ImpairedPort>,
    memory: FrameMemory,
    /// The deadline of each queue that holds frames.
    deadlines: BTreeSet<(Instant, Key)>,
    timer: TimerFd,
    /// The time at which `timer` will fire.
    set_for: Option<Instant>,
    /// The queues to serve at the end of this round.
    active: Vec<Key>,
    inbox: Arc<Inbox>,
    spare: Frames,
}

struct ImpairedPort {
    link: Arc<PortLink>,
    queue: ImpairmentQueue,
    account: Account,
    /// The queue's entry in [`Impairments::deadlines`].
    deadline: Option<Instant>,
    /// Whether the queue has new frames or settings in this round, and is therefore in [`Impairments::active`].
    has_input: bool,
    /// The result of [`PortLink::missed_frames`] when the impairment was set.
    missed_before: u64,
}

impl Impairments {
    /// Creates the impairment state for one worker. The memory limit is divided evenly among `workers` workers.
    pub(super) fn new(workers: usize, inbox: Arc<Inbox>) -> io::Result<Impairments> {
        let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
        Ok(Impairments {
            ports: Map::default(),
            memory: FrameMemory::new(HELD_BYTES_MAX / workers),
            deadlines: BTreeSet::new(),
            timer: TimerFd::new(ClockId::CLOCK_MONOTONIC, flags)?,
            set_for: None,
            active: Vec::new(),
            inbox,
            spare: Frames::default(),
        })
    }

    pub(super) fn inbox(&self) -> &Arc<Inbox> {
        &self.inbox
    }

    /// Returns the timer that becomes readable when frames are due.
    pub(super) fn timer(&self) -> &TimerFd {
        &self.timer
    }

    /// Replaces an impairment. A queue that is no longer impaired stays until its frames are released.
    pub(super) fn set(&mut self, key: Key, link: &Arc<PortLink>, new: Option<PortImpairment>) {
        let now = Instant::now();
        let unimpaired =
            || PortImpairment { emulation: Emulation::constant(Impairment::default(), now), tap_drops: 0 };
        let PortImpairment { emulation, tap_drops } = new.unwrap_or_else(unimpaired);
        if emulation.impairment == self.ports.get(&key).map(|old| *old.queue.impairment()).unwrap_or_default()
        {
            return;
        }
        let impaired = self.ports.entry(key).or_insert_with(|| ImpairedPort {
            link: Arc::clone(link),
            queue: ImpairmentQueue::new(emulation.clone(), now),
            account: Account::new(0),
            deadline: None,
            has_input: false,
            missed_before: 0,
        });
        impaired.queue.set(emulation, now);
        impaired.missed_before = link.missed_frames(key.1, tap_drops);
        match key.1 {
            Direction::Inbound => link.uses_inbox.store(true, Ordering::Relaxed),
            Direction::Outbound => link.handoff.take_all(),
        }
        if !std::mem::replace(&mut impaired.has_input, true) {
            self.active.push(key);
        }
    }

    /// Removes an impairment and drops its held frames.
    pub(super) fn remove(&mut self, key: Key) {
        if let Some(impaired) = self.ports.remove(&key) {
            self.deadlines.retain(|(_, other)| *other != key);
            self.active.retain(|other| *other != key);
            impaired.link.uses_inbox.fetch_and(key.1 == Direction::Outbound, Ordering::Relaxed);
            impaired.queue.discard(&mut self.memory);
        }
    }

    /// Queues a frame from an impaired port. Returns `None` if the port is not impaired.
    ///
    /// # Errors
    /// The drop reason, if the frame is dropped.
    #[inline]
    pub(super) fn take(&mut self, port: PortId, raw: &[u8]) -> Option<Result<(), DropReason>> {
        if self.ports.is_empty() { None } else { self.hold((port, Direction::Outbound), raw) }
    }

    /// Queues the frames in the inbox. Calls `pass` for those that are dropped, or whose impairment has just been removed.
    pub(super) fn take_inbound(&mut self, mut pass: impl FnMut(PortId, &[u8], Result<(), DropReason>)) {
        let (inbox, mut spare) = (Arc::clone(&self.inbox), std::mem::take(&mut self.spare));
        inbox.drain(&mut spare, |port, raw| match self.hold((port, Direction::Inbound), raw) {
            Some(Ok(())) => {}
            outcome => pass(port, raw, outcome.unwrap_or(Ok(()))),
        });
        self.spare = spare;
    }

    fn hold(&mut self, key: Key, raw: &[u8]) -> Option<Result<(), DropReason>> {
        let impaired = self.ports.get_mut(&key)?;
        if !std::mem::replace(&mut impaired.has_input, true) {
            self.active.push(key);
        }
        // Read the clock again. The burst may have started before this frame was sent, and no frame may be released early.
        Some(impaired.queue.take(raw, Instant::now(), &mut self.memory))
    }

    /// Returns the counters of an impairment, given the number of frames that the port's TAP has dropped so far.
    pub(super) fn stats(&self, key: Key, tap_drops: u64) -> Option<ImpairmentStats> {
        let ImpairedPort { link, queue, missed_before, .. } = self.ports.get(&key)?;
        let (stats, missed) =
            (queue.stats(), link.missed_frames(key.1, tap_drops).saturating_sub(*missed_before));
        Some(ImpairmentStats { frames: stats.frames + missed, missed, ..stats })
    }

    /// Returns the impairment of the frames from a port, or `None` if they bypass the impairment queue.
    pub(super) fn of(&self, port: PortId) -> Option<&Impairment> {
        self.ports.get(&(port, Direction::Outbound)).map(|impaired| impaired.queue.impairment())
    }

    /// Whether there is nothing to release.
    #[inline]
    pub(super) fn are_none(&self) -> bool {
        self.ports.is_empty() && self.inbox.is_empty()
    }

    /// Whether the timer covers all frames and no handoff waits, so that the worker may sleep.
    pub(super) fn are_idle(&self) -> bool {
        self.active.is_empty() && self.inbox.is_empty() && self.inbox.announced_count() == 0
    }

    /// Calls `pass` for each frame that is due, until the frame's queue has used up its processing budget for this round. Then sets
    /// the timer for the next deadline. A frame that the queue has dropped is passed with the reason.
    pub(super) fn release(
        &mut self,
        now: Instant,
        round: u64,
        mut pass: impl FnMut(Key, &PortLink, &[u8], Result<(), DropReason>) -> Cost,
    ) -> Readiness {
        let mut active = std::mem::take(&mut self.active);
        let due = self.deadlines.iter().take_while(|(at, _)| *at <= now).map(|(_, key)| *key);
        active.extend(due.filter(|key| self.ports.get(key).is_some_and(|impaired| !impaired.has_input)));
        for key in active.drain(..) {
            let Some(impaired) = self.ports.get_mut(&key) else { continue };
            let ImpairedPort { link, queue, account, .. } = impaired;
            if std::mem::take(&mut impaired.has_input) && key.1 == Direction::Outbound {
                queue.set_behind(link.has_unread_frames(), now);
            }
            while !account.is_in_debt(round)
                && let Some(cost) =
                    queue.release(now, &mut self.memory, |raw, outcome| pass(key, link, raw, outcome))
            {
                account.charge(cost, round);
            }
            let deadline = queue.deadline();
            if let Some(old) = std::mem::replace(&mut impaired.deadline, deadline) {
                self.deadlines.remove(&(old, key));
            }
            match deadline {
                Some(deadline) => _ = self.deadlines.insert((deadline, key)),
                None if *queue.impairment() != Impairment::default() => {}
                None if key.1 == Direction::Inbound || link.handoff.stop_taking_all() => self.remove(key),
                None => {}
            }
        }
        self.active = active;
        if self.deadlines.first().is_some_and(|(at, _)| *at <= Instant::now()) {
            return Readiness::Ready;
        }
        self.set_timer();
        Readiness::Drained
    }

    fn set_timer(&mut self) {
        let first = self.deadlines.first().map(|(at, _)| *at);
        if std::mem::replace(&mut self.set_for, first) == first {
            return;
        }
        // Setting a valid time cannot fail. A zero duration would disarm the timer.
        let _ = match first.map(|at| at.saturating_duration_since(Instant::now())) {
            Some(rest) => {
                let rest = TimeSpec::from_duration(rest.max(Duration::from_micros(1)));
                self.timer.set(Expiration::OneShot(rest), TimerSetTimeFlags::empty())
            }
            None => self.timer.unset(),
        };
    }
}
