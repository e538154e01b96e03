//! Delivery of process output to the log and to clients, with backpressure from slow clients.
//!
//! Each client has a bounded queue. When the queue of the foreground client or of an exec's own client is full, the shim stops
//! reading the process's output, which blocks the process. All other attached clients are *background* clients (*further* in
//! identifiers). They share a [`HoldBudget`], which limits the total time for which they may block the container. A background
//! client whose queue stays full is disconnected.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};

use vswitch_proto::api::stream::Frame;

use super::client::{Client, Role};
use super::supervisor::{INIT, Supervisor};
use crate::log::Stream;

/// Capacity of a [`HoldBudget`]: the longest time for which slow background clients can block the container's output in one
/// burst.
const BUDGET_MAX: Duration = Duration::from_secs(3);
/// Minimum remaining budget at which background clients may start to block the container's output. A minimum is needed because
/// the output may stay blocked for an entire poll interval.
const BUDGET_MIN: Duration = Duration::from_millis(500);
/// Refill rate of a `HoldBudget`: it grows by the elapsed time divided by this value. This limits the fraction of time for which
/// clients can block the container's output by reconnecting repeatedly.
const BUDGET_SHARE: u32 = 50;

/// Delivers a task's output to its clients. The output of init is also written to the log.
pub(super) fn deliver(shim: &mut Supervisor, id: u64, stream: Stream, bytes: Vec<u8>) {
    if id == INIT {
        shim.log.append(stream, &bytes, SystemTime::now());
    }

    let frame: Rc<[u8]> = match stream {
        Stream::Stdout => Frame::Stdout(bytes),
        Stream::Stderr => Frame::Stderr(bytes),
    }
    .to_bytes()
    .into();

    for (client_id, client) in &mut shim.clients {
        match client.role {
            Role::Attached { .. } if id == INIT => client.send_bytes(Rc::clone(&frame)),
            Role::Exec { .. } if id == *client_id => client.send_bytes(Rc::clone(&frame)),
            // A single queued notification covers any number of appends.
            Role::Following if id == INIT && client.has_nothing_to_send() => {
                client.send(&Frame::Answer(Vec::new()));
            }
            _ => {}
        }
    }
}

/// Returns the tasks whose output must not be read right now, because a client's queue is full.
pub(super) fn held_tasks(
    clients: &mut BTreeMap<u64, Client>,
    budget: &mut HoldBudget,
    now: Instant,
) -> BTreeSet<u64> {
    let mut held = BTreeSet::new();
    let mut further_is_full = false;
    for (id, client) in clients {
        if !client.is_full(now) {
            continue;
        }
        match client.role {
            Role::Exec { .. } => drop(held.insert(*id)),
            Role::Attached { foreground: true } => drop(held.insert(INIT)),
            Role::Attached { foreground: false } => further_is_full = true,
            _ => {}
        }
    }

    // Do not charge the background clients' budget while the foreground client is already blocking the output.
    let further_is_full = further_is_full && !held.contains(&INIT);
    if budget.holds(now, further_is_full) {
        held.insert(INIT);
    }

    held
}

/// Disconnects background clients whose queues have been full for too long or have grown too large.
pub(super) fn drop_late_clients(shim: &mut Supervisor, now: Instant) {
    let late = shim.clients.iter().filter(|(_, client)| client.is_late(now)).map(|(id, _)| *id);
    for id in late.collect::<Vec<_>>() {
        shim.refuse(
            id,
            "this client did not read the output fast enough and was disconnected: see the container's logs",
        );
    }
}

/// Time budget that all background clients share for blocking a container's output. The budget lets a client that is reading keep
/// up with bursts. Once the budget is spent, the output is no longer blocked.
#[derive(Debug)]
pub(super) struct HoldBudget {
    left: Duration,
    updated: Instant,
    is_holding: bool,
}

impl HoldBudget {
    pub(super) fn new(now: Instant) -> HoldBudget {
        HoldBudget { left: BUDGET_MAX, updated: now, is_holding: false }
    }

    /// Updates the budget for the time since the last call, and returns whether to block output until the next call. `is_full` is
    /// whether any background client's queue is full.
    fn holds(&mut self, now: Instant, is_full: bool) -> bool {
        let passed = now.saturating_duration_since(self.updated);
        self.updated = now;
        self.left = if self.is_holding {
            self.left.saturating_sub(passed)
        } else {
            BUDGET_MAX.min(self.left.saturating_add(passed / BUDGET_SHARE))
        };
        let is_enough = if self.is_holding { !self.left.is_zero() } else { self.left >= BUDGET_MIN };
        self.is_holding = is_full && is_enough;
        self.is_holding
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(100);

    /// Returns the number of `steps` during which output was blocked.
    fn held(budget: &mut HoldBudget, now: &mut Instant, steps: u32) -> u32 {
        let mut held = 0;
        for _ in 0..steps {
            held += u32::from(budget.holds(*now, true));
            *now += STEP;
        }
        held
    }

    #[test]
    fn clients_that_are_always_full_block_for_a_time_and_then_for_a_small_share() {
        let mut now = Instant::now();
        let mut budget = HoldBudget::new(now);
        assert_eq!(held(&mut budget, &mut now, 30), 30);
        let later = held(&mut budget, &mut now, 10_000);
        // Expect the refill share, plus up to one extra step each time blocking begins.
        assert!(later > 0 && later <= 10_000 / BUDGET_SHARE * 5 / 4, "{later}");
    }

    #[test]
    fn the_budget_recovers_while_no_client_is_full() {
        let mut now = Instant::now();
        let mut budget = HoldBudget::new(now);
        held(&mut budget, &mut now, 40);
        budget.holds(now, false);
        now += BUDGET_MAX * BUDGET_SHARE * 2;
        assert!(budget.holds(now, true));
        assert_eq!(held(&mut budget, &mut now, 30), 30, "the budget is bounded");
        assert!(!budget.holds(now, true));
    }
}
