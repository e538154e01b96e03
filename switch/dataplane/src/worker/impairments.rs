//! Link impairment. The worker that owns an impaired port holds the port's frames and forwards each one when it is due. It does
//! the same with the frames for the port, which reach it through its [`Inbox`].
//!
//! A port has an [`ImpairmentQueue`] for each direction and for each rule, which decides what happens to each frame. A timer in the
//! NAT gateway's epoll set wakes the worker at the earliest deadline of all queues.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use vswitch_datapath::budget::{Account, Cost, Readiness};
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::link::{Emulation, FrameMemory, ImpairmentQueue, RuleTable};
use vswitch_datapath::tables::Map;
use vswitch_proto::api::ImpairmentStats;
use vswitch_proto::command::{Direction, Impairment};
use vswitch_proto::id::PortId;
use vswitch_sys::lock;

use super::inbound_frames::{Frames, Inbox};
use super::port_config::{PortImpairments, RuleId};
use super::port_link::PortLink;
use super::raw_frame::RawFrame;

/// Maximum memory for held frames across all workers, in bytes.
const HELD_BYTES_MAX: usize = 256 << 20;

/// The counters of a port's impairments.
#[derive(Debug, Default)]
pub struct PortImpairmentStats {
    pub outbound: ImpairmentStats,
    pub inbound: ImpairmentStats,
    pub rules: BTreeMap<RuleId, ImpairmentStats>,
}

/// Identifies a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key {
    pub(super) port: PortId,
    pub(super) direction: Direction,
    /// A number that is unique to one rule, or 0 for the frames that match no rule.
    rule: u64,
}

impl Key {
    fn own(port: PortId, direction: Direction) -> Key {
        Key { port, direction, rule: 0 }
    }
}

#[derive(Default)]
struct PortRules {
    table: RuleTable,
    queues: Vec<(RuleId, Key)>,
}

/// The impaired ports that a worker reads.
pub(super) struct Impairments {
    queues: Map<Key, LinkQueue>,
    /// A port with rules always has its own outbound queue too, even if that impairs nothing.
    rules: Map<PortId, PortRules>,
    last_rule: u64,
    /// The time since which a port has had frames that the worker has not read.
    behind_since: Map<PortId, Instant>,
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
    /// The ports whose inbound queue was removed in this round, and that still use the inbox.
    healed: Vec<Arc<PortLink>>,
}

struct LinkQueue {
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
            queues: Map::default(),
            rules: Map::default(),
            last_rule: 0,
            behind_since: Map::default(),
            memory: FrameMemory::new(HELD_BYTES_MAX / workers),
            deadlines: BTreeSet::new(),
            timer: TimerFd::new(ClockId::CLOCK_MONOTONIC, flags)?,
            set_for: None,
            active: Vec::new(),
            inbox,
            spare: Frames::default(),
            healed: Vec::new(),
        })
    }

    pub(super) fn inbox(&self) -> &Arc<Inbox> {
        &self.inbox
    }

    /// Returns the timer that becomes readable when frames are due.
    pub(super) fn timer(&self) -> &TimerFd {
        &self.timer
    }

    /// Replaces the impairments of a port. A queue that is no longer impaired stays until its frames are released.
    pub(super) fn set(&mut self, port: PortId, link: &Arc<PortLink>, new: PortImpairments) {
        let PortImpairments { mut outbound, inbound, rules, table, tap_drops } = new;
        lock(&link.rules).clone_from(&rules);
        let mut old: BTreeMap<RuleId, Key> =
            self.rules.remove(&port).unwrap_or_default().queues.into_iter().collect();

        let mut queues = Vec::new();
        for (id, emulation) in rules {
            let key = old.remove(&id).unwrap_or_else(|| {
                self.last_rule += 1;
                Key { port, direction: Direction::Outbound, rule: self.last_rule }
            });
            self.set_queue(key, link, Some(emulation), tap_drops);
            queues.push((id, key));
        }
        for key in old.into_values() {
            self.set_queue(key, link, None, tap_drops);
        }

        if !queues.is_empty() {
            self.rules.insert(port, PortRules { table, queues });
            outbound.get_or_insert_with(unimpaired);
        }
        self.set_queue(Key::own(port, Direction::Outbound), link, outbound, tap_drops);
        self.set_queue(Key::own(port, Direction::Inbound), link, inbound, tap_drops);
    }

    fn set_queue(&mut self, key: Key, link: &Arc<PortLink>, new: Option<Emulation>, tap_drops: u64) {
        if new.is_none() && !self.queues.contains_key(&key) {
            return;
        }

        let emulation = new.unwrap_or_else(unimpaired);
        let now = Instant::now();
        let impaired = self.queues.entry(key).or_insert_with(|| LinkQueue {
            link: Arc::clone(link),
            queue: ImpairmentQueue::new(unimpaired(), now),
            account: Account::new(0),
            deadline: None,
            has_input: false,
            missed_before: 0,
        });
        if emulation.impairment != *impaired.queue.impairment() {
            impaired.queue.set(emulation, now);
            impaired.missed_before = link.missed_frames(key.direction, tap_drops);
        }

        match key.direction {
            Direction::Inbound => link.uses_inbox.store(true, Ordering::Relaxed),
            Direction::Outbound => link.handoff.take_all(),
        }
        if !std::mem::replace(&mut impaired.has_input, true) {
            self.active.push(key);
        }
    }

    /// Removes the impairments of a port and drops its held frames.
    pub(super) fn remove_port(&mut self, port: PortId) {
        if let Some(inbound) = self.queues.get(&Key::own(port, Direction::Inbound)) {
            inbound.link.uses_inbox.store(false, Ordering::Relaxed);
        }

        let keys: Vec<Key> = self.queues.keys().filter(|key| key.port == port).copied().collect();
        for key in keys {
            self.remove(key);
        }
        self.rules.remove(&port);
        self.active.retain(|key| key.port != port);
    }

    fn remove(&mut self, key: Key) {
        let Some(impaired) = self.queues.remove(&key) else { return };
        if let Some(deadline) = impaired.deadline {
            self.deadlines.remove(&(deadline, key));
        }
        if key.direction == Direction::Outbound {
            self.behind_since.remove(&key.port);
        }
        impaired.queue.discard(&mut self.memory);
    }

    /// Returns the queue for a frame from a port, and whether that queue needs single packets with complete checksums.
    pub(super) fn select(&self, port: PortId, raw: RawFrame<'_>) -> Option<(Key, bool)> {
        let of_rule =
            self.rules.get(&port).and_then(|rules| Some(rules.queues[rules.table.find(raw.frame())?].1));
        let key = of_rule.unwrap_or(Key::own(port, Direction::Outbound));
        Some((key, self.queues.get(&key)?.queue.impairment().needs_packets()))
    }

    /// Queues the frames in the inbox. Calls `pass` for those that are dropped, or whose impairment has just been removed.
    pub(super) fn take_inbound(&mut self, mut pass: impl FnMut(PortId, &[u8], Result<(), DropReason>)) {
        if self.inbox.is_empty() {
            return;
        }

        let inbox = Arc::clone(&self.inbox);
        let mut spare = std::mem::take(&mut self.spare);
        inbox.drain(&mut spare, |port, raw| self.hold_inbound(port, raw, &mut pass));
        self.spare = spare;
    }

    /// Stops using the inbox for the ports whose inbound queue [`Impairments::release`] has removed. See
    /// [`Impairments::take_inbound`] for `pass`.
    pub(super) fn finish_inbound(&mut self, mut pass: impl FnMut(PortId, &[u8], Result<(), DropReason>)) {
        while let Some(link) = self.healed.pop() {
            link.inbox.finish(&link.uses_inbox, |port, raw| self.hold_inbound(port, raw, &mut pass));
        }
    }

    fn hold_inbound(
        &mut self,
        port: PortId,
        raw: &[u8],
        mut pass: impl FnMut(PortId, &[u8], Result<(), DropReason>),
    ) {
        match self.hold(Key::own(port, Direction::Inbound), raw, Instant::now()) {
            Some(Ok(())) => {}
            Some(Err(reason)) => pass(port, raw, Err(reason)),
            None => pass(port, raw, Ok(())),
        }
    }

    /// Adds a frame to a queue. Returns `None` if there is no such queue. `now` must not be older than the frame.
    ///
    /// # Errors
    /// The drop reason, if the frame is dropped.
    pub(super) fn hold(&mut self, key: Key, raw: &[u8], now: Instant) -> Option<Result<(), DropReason>> {
        let impaired = self.queues.get_mut(&key)?;
        if !std::mem::replace(&mut impaired.has_input, true) {
            self.active.push(key);
        }
        if key.direction == Direction::Outbound {
            impaired.queue.set_behind_since(self.behind_since.get(&key.port).copied());
        }
        Some(impaired.queue.take(raw, now, &mut self.memory))
    }

    /// Returns the counters of a port's impairments, given the number of frames that its TAP has dropped so far. Any rule may have
    /// missed those frames, so each one counts them.
    pub(super) fn stats(&mut self, port: PortId, tap_drops: u64) -> PortImpairmentStats {
        let now = Instant::now();
        let mut stats_of = |key: Key| {
            let Some(LinkQueue { link, queue, missed_before, .. }) = self.queues.get_mut(&key) else {
                return ImpairmentStats::default();
            };
            queue.advance(now);

            let stats = queue.stats();
            let missed = link.missed_frames(key.direction, tap_drops).saturating_sub(*missed_before);
            ImpairmentStats { frames: stats.frames + missed, missed, ..stats }
        };

        let rules = self.rules.get(&port).into_iter().flat_map(|rules| &rules.queues);
        PortImpairmentStats {
            outbound: stats_of(Key::own(port, Direction::Outbound)),
            inbound: stats_of(Key::own(port, Direction::Inbound)),
            rules: rules.map(|(id, key)| (id.clone(), stats_of(*key))).collect(),
        }
    }

    /// Whether there is nothing to release.
    #[inline]
    pub(super) fn are_none(&self) -> bool {
        self.queues.is_empty() && self.inbox.is_empty()
    }

    /// Whether the timer covers all frames and no handoff waits, so that the worker may sleep.
    pub(super) fn are_idle(&self) -> bool {
        self.active.is_empty() && self.inbox.is_empty() && self.inbox.announced_count() == 0
    }

    /// Calls `pass` for each frame that is due, until the frame's queue has used up its processing budget for this round.
    /// A frame that the queue has dropped is passed with the reason.
    pub(super) fn release(
        &mut self,
        now: Instant,
        round: u64,
        mut pass: impl FnMut(Key, &PortLink, &[u8], Result<(), DropReason>) -> Cost,
    ) {
        let mut active = std::mem::take(&mut self.active);
        self.note_unread_frames(&active, now);
        let due = self.deadlines.iter().take_while(|(at, _)| *at <= now).map(|(_, key)| *key);
        active.extend(due.filter(|key| self.queues.get(key).is_some_and(|impaired| !impaired.has_input)));

        for key in active.drain(..) {
            let Some(impaired) = self.queues.get_mut(&key) else { continue };
            impaired.has_input = false;

            let LinkQueue { link, queue, account, .. } = impaired;
            while !account.is_in_debt(round)
                && let Some(cost) =
                    queue.release(now, &mut self.memory, |raw, outcome| pass(key, link, raw, outcome))
            {
                account.charge(cost, round);
            }
            self.reschedule(key);
        }
        self.active = active;
    }

    /// Sets the timer for the next deadline, unless more frames are due already.
    pub(super) fn schedule(&mut self) -> Readiness {
        if self.deadlines.first().is_some_and(|(at, _)| *at <= Instant::now()) {
            return Readiness::Ready;
        }
        self.set_timer();
        Readiness::Drained
    }

    /// Records for each port that had input whether it has more frames waiting.
    fn note_unread_frames(&mut self, keys: &[Key], now: Instant) {
        let mut last = None;
        for key in keys.iter().filter(|key| key.direction == Direction::Outbound) {
            // The answer costs a system call, so the rules of a port share it.
            if last.replace(key.port) == Some(key.port) {
                continue;
            }

            if self.queues.get(key).is_some_and(|impaired| impaired.link.has_unread_frames()) {
                self.behind_since.entry(key.port).or_insert(now);
            } else {
                self.behind_since.remove(&key.port);
            }
        }
    }

    /// Updates the deadline of a queue, or removes the queue if it is empty and no longer needed.
    fn reschedule(&mut self, key: Key) {
        let Some(impaired) = self.queues.get_mut(&key) else { return };
        let deadline = impaired.queue.deadline();
        let old = std::mem::replace(&mut impaired.deadline, deadline);
        if old != deadline {
            if let Some(old) = old {
                self.deadlines.remove(&(old, key));
            }
            if let Some(deadline) = deadline {
                self.deadlines.insert((deadline, key));
            }
        }

        if deadline.is_some() || *impaired.queue.impairment() != Impairment::default() {
            return;
        }

        if key.direction == Direction::Inbound {
            self.healed.push(Arc::clone(&impaired.link));
        }

        if key == Key::own(key.port, Direction::Outbound) {
            if self.rules.contains_key(&key.port) {
                return;
            }
            if !impaired.link.handoff.stop_taking_all() {
                return;
            }
        }
        self.remove(key);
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

fn unimpaired() -> Emulation {
    Emulation::constant(Impairment::default(), Instant::now())
}
