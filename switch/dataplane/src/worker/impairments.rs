//! Link impairment. The worker that reads an impaired port holds the port's frames and forwards each one when it is due.
//!
//! The port's [`ImpairmentQueue`] decides whether a frame is delayed, lost or corrupted. A port's frames stay in order, so only
//! the first frame of each port is scheduled. A timer in the NAT gateway's epoll set wakes the worker when that frame is due.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use vswitch_datapath::budget::{Account, Cost, Readiness};
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::link::{FrameMemory, ImpairmentQueue};
use vswitch_datapath::tables::Map;
use vswitch_proto::api::ImpairmentCounter;
use vswitch_proto::command::Impairment;
use vswitch_proto::id::PortId;

use super::output::{PortLink, frame_bytes};

/// Maximum memory for held frames across all workers, in bytes.
const HELD_BYTES_MAX: usize = 256 << 20;

/// The impaired ports that a worker reads.
pub(super) struct Impairments {
    ports: Map<PortId, ImpairedPort>,
    memory: FrameMemory,
    /// Release time of the first held frame of each port.
    releases: BTreeSet<(Instant, PortId)>,
    timer: TimerFd,
    /// The time at which `timer` will fire.
    set_for: Option<Instant>,
    /// Reusable buffer for the ports that are due in the current round.
    due: Vec<PortId>,
}

struct ImpairedPort {
    link: Arc<PortLink>,
    queue: ImpairmentQueue,
    account: Account,
    released_at: Instant,
}

impl Impairments {
    /// Creates the impairment state for one worker. The memory limit is divided evenly among `workers` workers.
    pub(super) fn new(workers: usize) -> io::Result<Impairments> {
        let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
        Ok(Impairments {
            ports: Map::default(),
            memory: FrameMemory::new(HELD_BYTES_MAX / workers),
            releases: BTreeSet::new(),
            timer: TimerFd::new(ClockId::CLOCK_MONOTONIC, flags)?,
            set_for: None,
            due: Vec::new(),
        })
    }

    /// Returns the timer that becomes readable when frames are due.
    pub(super) fn timer(&self) -> &TimerFd {
        &self.timer
    }

    /// Replaces the impairment of a port. Frames that are already held keep their release times, and later frames are queued
    /// behind them.
    pub(super) fn set(&mut self, port: PortId, link: &Arc<PortLink>, impairment: Option<Impairment>) {
        let new = impairment.unwrap_or_default();
        match self.ports.get_mut(&port) {
            Some(impaired) if *impaired.queue.impairment() == new => return,
            Some(impaired) => impaired.queue.set(new),
            None if impairment.is_none() => return,
            None => {
                let now = Instant::now();
                let queue = ImpairmentQueue::new(new, now);
                let account = Account::new(0);
                let link = Arc::clone(link);
                self.ports.insert(port, ImpairedPort { link, queue, account, released_at: now });
            }
        }
        link.impaired.reset();
        self.forget_if_done(port);
    }

    /// Removes a port's impairment and drops its held frames.
    pub(super) fn remove(&mut self, port: PortId) {
        if let Some(mut impaired) = self.ports.remove(&port) {
            self.releases.retain(|(_, other)| *other != port);
            impaired.queue.clear(&mut self.memory);
        }
    }

    /// Removes a port's entry if the port is not impaired and holds no frames.
    fn forget_if_done(&mut self, port: PortId) {
        let is_done = |impaired: &ImpairedPort| {
            *impaired.queue.impairment() == Impairment::default() && impaired.queue.first().is_none()
        };
        if self.ports.get(&port).is_some_and(is_done) {
            self.remove(port);
        }
    }

    /// Queues a frame from an impaired port. Returns `None` if the port is not impaired.
    ///
    /// # Errors
    /// The drop reason, if the frame is dropped.
    #[inline]
    pub(super) fn take(&mut self, port: PortId, raw: &[u8]) -> Option<Result<(), DropReason>> {
        if self.ports.is_empty() { None } else { self.hold(port, raw) }
    }

    fn hold(&mut self, port: PortId, raw: &[u8]) -> Option<Result<(), DropReason>> {
        let ImpairedPort { link, queue, .. } = self.ports.get_mut(&port)?;
        let was_empty = queue.first().is_none();
        // Read the clock again. The burst may have started before this frame was sent, and no frame may be released early.
        let taken = queue.take(raw, Instant::now(), &mut self.memory);
        link.impaired.add(ImpairmentCounter::Frames, 1);
        match taken {
            Ok(false) => {}
            Ok(true) => link.impaired.add(ImpairmentCounter::Corrupted, 1),
            Err(DropReason::ImpairLoss) => link.impaired.add(ImpairmentCounter::Lost, 1),
            Err(_) => link.impaired.add(ImpairmentCounter::Overflowed, 1),
        }
        if let Some(first) = queue.first().filter(|_| was_empty) {
            self.releases.insert((first.release_at, port));
        }
        Some(taken.map(drop))
    }

    /// Returns a port's impairment, or `None` if its frames bypass the impairment queue.
    pub(super) fn of(&self, port: PortId) -> Option<&Impairment> {
        self.ports.get(&port).map(|impaired| impaired.queue.impairment())
    }

    /// Whether no port is impaired.
    pub(super) fn are_none(&self) -> bool {
        self.ports.is_empty()
    }

    /// Calls `pass` for each delayed frame whose release time has come, until the frame's switch port has used up its processing
    /// budget for this round. Then sets the timer for the next release time.
    pub(super) fn release(
        &mut self,
        now: Instant,
        round: u64,
        mut pass: impl FnMut(PortId, &PortLink, &[u8]) -> Cost,
    ) -> Readiness {
        let mut due = std::mem::take(&mut self.due);
        while let Some((_, port)) = self.releases.first().filter(|(at, _)| *at <= now).copied() {
            self.releases.pop_first();
            due.push(port);
        }
        let mut readiness = Readiness::Drained;
        for port in due.drain(..) {
            let Some(impaired) = self.ports.get_mut(&port) else { continue };
            impaired.release(port, now, round, &mut self.memory, &mut pass);
            match impaired.queue.first() {
                Some(first) => {
                    if first.release_at <= now {
                        readiness = Readiness::Ready;
                    }
                    self.releases.insert((first.release_at, port));
                }
                None => self.forget_if_done(port),
            }
        }
        self.due = due;
        self.set_timer();
        readiness
    }

    fn set_timer(&mut self) {
        let first = self.releases.first().map(|(at, _)| *at);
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

impl ImpairedPort {
    fn release(
        &mut self,
        port: PortId,
        now: Instant,
        round: u64,
        memory: &mut FrameMemory,
        pass: &mut impl FnMut(PortId, &PortLink, &[u8]) -> Cost,
    ) {
        let counters = &self.link.impaired;
        while !self.account.is_in_debt(round)
            && let Some(held) = self.queue.first().filter(|held| held.release_at <= now)
        {
            let cost = pass(port, &self.link, held.raw);
            self.account.charge(cost, round);
            counters.add(ImpairmentCounter::Released, 1);
            counters.add(ImpairmentCounter::DelayNs, nanoseconds(held.sent_at, now));
            if held.is_queued {
                counters.add(ImpairmentCounter::QueuedBits, 8 * frame_bytes(held.raw.len()));
                counters.add(ImpairmentCounter::QueuedNs, nanoseconds(self.released_at, now));
            }
            self.released_at = now;
            self.queue.remove_first(memory);
        }
    }
}

fn nanoseconds(from: Instant, to: Instant) -> u64 {
    to.saturating_duration_since(from).as_nanos() as u64
}
