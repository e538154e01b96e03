//! Schedules the order in which a worker serves the NAT gateway's flows.
//!
//! Containers with pending work are served round-robin. Each container gets the same budget per round, regardless of how many
//! flows it has (see [`Account`]). A flow has at most one timer. Flows extend their deadlines with almost every packet, so the
//! timer is allowed to fire early and is then set again.
//!
//! A flow that only needs to acknowledge data delays its ACK until a round brings no more data, or until a lot of data has
//! accumulated.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::time::{Duration, Instant};

use nix::sys::epoll::EpollFlags;
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use slotmap::SecondaryMap;
use vswitch_datapath::budget::{Account, Cost};
use vswitch_datapath::tables::Map;
use vswitch_proto::id::PortId;

use crate::FlowKey;

/// Minimum timer duration for a deadline in the future. Flows that become due within this time share one wakeup.
const PAUSE: Duration = Duration::from_millis(2);

/// Granularity of timers that need not be precise. Thousands of offloaded connections can start per second, and each is checked
/// twice. A timer event costs as much as setting up a connection, so these checks share wakeups.
const TICK: Duration = Duration::from_millis(6);

pub(crate) struct FlowScheduler {
    flows: SecondaryMap<FlowKey, ScheduledFlow>,
    queues: Map<PortId, ContainerQueue>,
    /// Containers that have ready flows, without duplicates.
    containers: VecDeque<PortId>,
    /// Flows with a delayed ACK, without duplicates. Each sends its ACK after the first round that brings it no data.
    delayed_acks: Vec<FlowKey>,
    timers: BTreeSet<(Instant, FlowKey)>,
    pub(crate) timer: TimerFd,
    /// The time at which `timer` will fire.
    set_for: Option<Instant>,
    first_tick: Instant,
}

/// Scheduling state of a flow.
struct ScheduledFlow {
    port: PortId,
    /// Socket events that the flow has not handled yet.
    events: EpollFlags,
    /// Whether the flow is in its container's ready queue.
    is_ready: bool,
    delayed_ack: DelayedAck,
    wakes_at: Option<Instant>,
}

/// The state of a flow's delayed ACK.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DelayedAck {
    None,
    /// Data arrived in the current round.
    Fresh,
    Old,
}

/// Ready flows of a container.
struct ContainerQueue {
    flows: VecDeque<FlowKey>,
    account: Account,
}

impl FlowScheduler {
    pub fn new() -> io::Result<FlowScheduler> {
        let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
        Ok(FlowScheduler {
            flows: SecondaryMap::new(),
            queues: Map::default(),
            containers: VecDeque::new(),
            delayed_acks: Vec::new(),
            timers: BTreeSet::new(),
            timer: TimerFd::new(ClockId::CLOCK_MONOTONIC, flags)?,
            set_for: None,
            first_tick: Instant::now(),
        })
    }

    /// Adds a flow of a container.
    pub fn add_flow(&mut self, key: FlowKey, port: PortId) {
        let events = EpollFlags::empty();
        let flow =
            ScheduledFlow { port, events, is_ready: false, delayed_ack: DelayedAck::None, wakes_at: None };
        self.flows.insert(key, flow);
    }

    pub fn remove_flow(&mut self, key: FlowKey) {
        // The flow's entry in the ready queue is left in place and skipped later.
        if let Some(at) = self.flows.remove(key).and_then(|flow| flow.wakes_at) {
            self.timers.remove(&(at, key));
        }
    }

    /// Removes a container's queue after its flows have been removed.
    pub fn remove_port(&mut self, port: PortId) {
        self.queues.remove(&port);
        self.containers.retain(|&other| other != port);
    }

    /// Marks a flow as ready. It is served after the container's other ready flows.
    pub fn schedule(&mut self, key: FlowKey, events: EpollFlags) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        flow.events |= events;
        if std::mem::replace(&mut flow.is_ready, true) {
            return;
        }
        let new = || ContainerQueue { flows: VecDeque::new(), account: Account::new(0) };
        let queue = self.queues.entry(flow.port).or_insert_with(new);
        if queue.flows.is_empty() {
            self.containers.push_back(flow.port);
        }
        queue.flows.push_back(key);
    }

    /// Delays a flow's ACK until the first round that brings it no more data.
    pub fn delay_ack(&mut self, key: FlowKey) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        if std::mem::replace(&mut flow.delayed_ack, DelayedAck::Fresh) == DelayedAck::None {
            self.delayed_acks.push(key);
        }
    }

    /// Whether any flow has a delayed ACK pending. If so, the worker must not sleep.
    pub fn has_delayed_acks(&self) -> bool {
        !self.delayed_acks.is_empty()
    }

    /// Marks the end of a round's read phase. Flows with a delayed ACK that received no data in this round become ready.
    pub fn end_reading(&mut self) {
        let mut delayed_acks = std::mem::take(&mut self.delayed_acks);
        delayed_acks.retain(|&key| {
            let Some(flow) = self.flows.get_mut(key) else { return false };
            let is_fresh = flow.delayed_ack == DelayedAck::Fresh;
            flow.delayed_ack = if is_fresh { DelayedAck::Old } else { DelayedAck::None };
            if !is_fresh {
                self.schedule(key, EpollFlags::empty());
            }
            is_fresh
        });
        self.delayed_acks = delayed_acks;
    }

    pub fn has_ready(&self) -> bool {
        !self.containers.is_empty()
    }

    /// Whether the timer must be set, because it is unarmed or would fire after the earliest deadline.
    pub fn needs_timer(&self) -> bool {
        let first = self.timers.first();
        first.is_some_and(|(at, _)| self.set_for.is_none_or(|set_for| *at < set_for))
    }

    /// Returns the next ready flow and its events. Containers that have used up their budget for this round are skipped.
    pub fn next(&mut self, round: u64) -> Option<(FlowKey, EpollFlags)> {
        let mut passed_over = 0;
        while passed_over < self.containers.len() {
            let port = self.containers.pop_front()?;
            let Some(queue) = self.queues.get_mut(&port) else { continue };
            if queue.account.is_in_debt(round) {
                self.containers.push_back(port);
                passed_over += 1;
                continue;
            }

            let first = queue.flows.pop_front();
            if !queue.flows.is_empty() {
                self.containers.push_back(port);
            }

            if let Some((key, flow)) = first.and_then(|key| Some((key, self.flows.get_mut(key)?))) {
                flow.is_ready = false;
                return Some((key, std::mem::replace(&mut flow.events, EpollFlags::empty())));
            }
        }

        None
    }

    /// Charges a container for the work done on one of its flows.
    pub fn charge(&mut self, port: PortId, cost: Cost, round: u64) {
        if let Some(queue) = self.queues.get_mut(&port) {
            queue.account.charge(cost, round);
        }
    }

    /// Schedules a flow's timer for this time, unless it is already set for an earlier time.
    pub fn wake_at(&mut self, key: FlowKey, at: Instant) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        match flow.wakes_at {
            Some(earlier) if earlier <= at => return,
            Some(later) => _ = self.timers.remove(&(later, key)),
            None => {}
        }
        flow.wakes_at = Some(at);
        self.timers.insert((at, key));
    }

    /// Like [`FlowScheduler::wake_at`], but rounds the time up by a few milliseconds so that several flows share one wakeup.
    pub fn wake_about(&mut self, key: FlowKey, at: Instant) {
        self.wake_at(key, self.next_tick(at));
    }

    /// Returns the first multiple of [`TICK`] after this time.
    fn next_tick(&self, at: Instant) -> Instant {
        let past = at.saturating_duration_since(self.first_tick).as_nanos() % TICK.as_nanos();
        at + (TICK - Duration::from_nanos(past as u64))
    }

    /// Removes one flow deadline that has passed, and returns the flow's key.
    pub fn next_expired(&mut self, now: Instant) -> Option<FlowKey> {
        let &(at, key) = self.timers.first().filter(|(at, _)| *at <= now)?;
        self.timers.remove(&(at, key));
        if let Some(flow) = self.flows.get_mut(key) {
            flow.wakes_at = None;
        }
        Some(key)
    }

    /// Fires the timer immediately, to wake the worker for work that has no event of its own.
    pub fn fire_timer(&mut self) {
        self.set_for = Some(Instant::now());
        // Setting a valid time cannot fail.
        let soon = Expiration::OneShot(TimeSpec::from_duration(Duration::from_micros(1)));
        let _ = self.timer.set(soon, TimerSetTimeFlags::empty());
    }

    /// Resets the timer after it has fired.
    pub fn timer_fired(&mut self) {
        // The timer is non-blocking, and its expiration count does not matter.
        let _ = self.timer.wait();
        self.set_for = None;
    }

    /// Sets the timer for the earliest deadline, unless it is already set to fire sooner.
    pub fn set_timer(&mut self, now: Instant) {
        let Some(&(at, _)) = self.timers.first().filter(|_| self.needs_timer()) else { return };
        self.set_for = Some(at);
        let rest = Expiration::OneShot(TimeSpec::from_duration(time_to_wait(at, now)));
        // Setting a valid time cannot fail.
        let _ = self.timer.set(rest, TimerSetTimeFlags::empty());
    }
}

/// Returns the timer duration for a deadline. If the deadline has passed, the timer fires immediately.
fn time_to_wait(deadline: Instant, now: Instant) -> Duration {
    let rest = deadline.saturating_duration_since(now);
    // A zero duration would disarm the timer.
    if rest.is_zero() { Duration::from_micros(1) } else { rest.max(PAUSE) }
}

#[cfg(test)]
mod tests {
    use slotmap::SlotMap;

    use super::*;
    use vswitch_datapath::budget::QUANTUM;

    const NONE: EpollFlags = EpollFlags::empty();

    /// Creates a scheduler with the given number of flows for each port.
    fn scheduler(flows: &[usize]) -> (FlowScheduler, Vec<Vec<FlowKey>>) {
        let (mut scheduler, mut slots) = (FlowScheduler::new().unwrap(), SlotMap::<FlowKey, ()>::with_key());
        let mut keys = vec![];
        for (port, &count) in flows.iter().enumerate() {
            keys.push((0..count).map(|_| slots.insert(())).collect::<Vec<_>>());
            keys[port].iter().for_each(|key| scheduler.add_flow(*key, PortId(port as u32)));
        }
        (scheduler, keys)
    }

    #[test]
    fn containers_take_turns_however_many_flows_they_have() {
        let (mut scheduler, keys) = scheduler(&[50, 1]);
        keys.iter().flatten().for_each(|key| scheduler.schedule(*key, EpollFlags::EPOLLIN));
        let mut served = [0; 2];
        for round in 1..=10 {
            while let Some((key, _)) = scheduler.next(round) {
                let port = usize::from(keys[1].contains(&key));
                served[port] += 1;
                scheduler.charge(PortId(port as u32), Cost { units: QUANTUM / 3, outputs: 1 }, round);
                scheduler.schedule(key, NONE);
            }
        }
        assert!(served[0] > 10 && served[0] == served[1], "{served:?}");
    }

    #[test]
    fn a_flow_is_ready_once_with_all_its_events() {
        let (mut scheduler, keys) = scheduler(&[2]);
        let [a, b] = keys[0][..] else { panic!() };
        scheduler.schedule(a, EpollFlags::EPOLLIN);
        scheduler.schedule(b, NONE);
        scheduler.schedule(a, EpollFlags::EPOLLOUT);
        assert_eq!(scheduler.next(1), Some((a, EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT)));
        scheduler.remove_flow(b);
        assert_eq!(scheduler.next(1), None);
        assert!(!scheduler.has_ready());
        scheduler.schedule(a, NONE);
        scheduler.remove_port(PortId(0));
        assert_eq!(scheduler.next(1), None);
    }

    #[test]
    fn delayed_ack_is_sent_after_a_round_without_data() {
        let (mut scheduler, keys) = scheduler(&[2]);
        let [a, b] = keys[0][..] else { panic!() };
        for _ in 0..3 {
            scheduler.delay_ack(a);
            scheduler.delay_ack(a);
            scheduler.end_reading();
            assert!(scheduler.has_delayed_acks() && scheduler.next(1).is_none());
        }
        scheduler.delay_ack(b);
        scheduler.end_reading();
        assert_eq!((scheduler.next(1), scheduler.next(1)), (Some((a, NONE)), None));
        scheduler.remove_flow(b);
        scheduler.end_reading();
        assert!(!scheduler.has_delayed_acks() && scheduler.next(1).is_none());
    }

    #[test]
    fn flows_that_are_due_soon_after_each_other_are_woken_together() {
        let (now, second) = (Instant::now(), Duration::from_secs(1));
        assert_eq!(time_to_wait(now + second, now), second);
        assert_eq!(time_to_wait(now + PAUSE / 100, now), PAUSE);
        assert_eq!(time_to_wait(now, now + second), Duration::from_micros(1));
    }

    #[test]
    fn flows_that_can_wait_are_woken_at_the_next_tick() {
        let (scheduler, _) = scheduler(&[]);
        let tick = scheduler.first_tick + TICK * 1_000_000;
        let ticks = [Duration::from_nanos(1), TICK / 2, TICK].map(|early| scheduler.next_tick(tick - early));
        assert_eq!(ticks, [tick; 3]);
        assert_eq!(scheduler.next_tick(tick), tick + TICK);
    }

    #[test]
    fn a_flow_has_one_timer_which_only_moves_forward() {
        let (mut scheduler, keys) = scheduler(&[2]);
        let [a, b] = keys[0][..] else { panic!() };
        let now = Instant::now();
        let at = |seconds| now + Duration::from_secs(seconds);
        scheduler.wake_at(a, at(5));
        scheduler.wake_at(a, at(9));
        scheduler.wake_at(a, at(3));
        scheduler.wake_at(b, at(4));
        assert!(scheduler.needs_timer());
        scheduler.set_timer(now);
        assert!(!scheduler.needs_timer());
        assert_eq!(scheduler.next_expired(at(2)), None);
        assert_eq!(scheduler.next_expired(at(9)), Some(a));
        scheduler.remove_flow(b);
        assert_eq!(scheduler.next_expired(at(9)), None);
        scheduler.wake_at(a, at(9));
        assert_eq!(scheduler.next_expired(at(9)), Some(a));
    }
}
