//! Passes the frames of busy TAPs through their [backlogs](vswitch_datapath::backlog), and forwards the held frames.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use vswitch_datapath::backlog::{Backlog, Chunks, Decision};
use vswitch_datapath::budget::{Cost, QUANTUM};
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::tables::Map;
use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::PortId;

use super::device::RawFrame;
use super::pipeline::Pipeline;
use super::port_input::PortInput;

/// Budget of a backlog per round, if the worker has little else to do. A light flow waits for at most this much work.
const SLICE: u64 = QUANTUM / 8;

/// Maximum number of consecutive rounds in which a backlog waits, so that the worker can catch up with reading the TAP.
const WAITS_MAX: u8 = 3;

/// Time after the last held frame from which a worker frees the buffers of its backlogs, in its next round. Until then, bursts reuse
/// them without allocating.
const SPARES_TIMEOUT: Duration = Duration::from_secs(60);

/// The backlogs of the TAPs that a worker reads.
#[derive(Default)]
pub(super) struct Backlogs {
    ports: Map<PortId, PortBacklog>,
    shared: Shared,
}

#[derive(Default)]
struct Shared {
    chunks: Chunks,
    /// The ports that the worker is behind.
    behind: Vec<PortId>,
    /// The time at which the empty buffers are freed, if there are any to free.
    trim_at: Option<Instant>,
    /// The budget that the other inputs' work in this round entitles each backlog to.
    fair_budget: u64,
}

#[derive(Default)]
struct PortBacklog {
    backlog: Backlog,
    /// Cost by which the backlog exceeded its budget in earlier rounds.
    debt: u64,
    waits: u8,
    /// Whether the port is in [`Shared::behind`].
    is_listed: bool,
    /// Whether the backlog must shrink, because it is left over from a wire's impairment.
    is_draining: bool,
    /// Cost of reading the frames that were held or dropped since the backlog's last turn.
    read_cost: u64,
    /// The last round in which frames were forwarded without being held, and their cost.
    forwarded: (u64, u64),
}

/// The state for forwarding one burst of frames from a TAP.
pub(super) struct TapInput<'a> {
    input: PortInput<'a>,
    port: &'a mut PortBacklog,
    shared: &'a mut Shared,
    round: u64,
}

impl Backlogs {
    /// Whether the worker has caught up with all ports, so that it may sleep.
    pub(super) fn are_empty(&self) -> bool {
        self.shared.behind.is_empty()
    }

    /// Records that an input other than a TAP used up its budget for this round.
    pub(super) fn note_busy_input(&mut self) {
        self.shared.fair_budget = QUANTUM;
    }

    /// Discards a port's held frames, as the kernel does with the queue of a closed TAP.
    pub(super) fn remove(&mut self, port: PortId) {
        if let Some(removed) = self.ports.remove(&port) {
            removed.backlog.discard(&mut self.shared.chunks);
            self.shared.behind.retain(|other| *other != port);
        }
    }

    pub(super) fn input<'a>(&'a mut self, input: PortInput<'a>, round: u64) -> TapInput<'a> {
        let others = self.ports.len();
        let port = self.ports.entry(input.port).or_insert_with(|| {
            self.shared.behind.reserve(others + 1);
            PortBacklog::default()
        });
        TapInput { port, input, shared: &mut self.shared, round }
    }
}

impl TapInput<'_> {
    /// Forwards, holds or drops one frame, and returns its processing cost.
    #[inline]
    pub(super) fn forward(&mut self, raw: RawFrame<'_>) -> Cost {
        if self.port.backlog.is_busy() { self.forward_or_hold(raw) } else { self.forward_now(raw) }
    }

    pub(super) fn defer(&self) {
        self.input.defer();
    }

    #[inline]
    fn forward_now(&mut self, raw: RawFrame<'_>) -> Cost {
        let cost = self.input.forward(raw);
        let earlier = if self.port.forwarded.0 == self.round { self.port.forwarded.1 } else { 0 };
        self.port.forwarded = (self.round, earlier + cost.units);
        // The frames may have come from a backlog, through a router. With their full cost, that backlog's budget would only grow.
        self.shared.fair_budget = self.shared.fair_budget.max(self.port.forwarded.1 / 2);
        self.port.backlog.charge(cost, || needs_backlog(&self.input));
        if self.port.backlog.is_behind() && !std::mem::replace(&mut self.port.is_listed, true) {
            self.shared.behind.push(self.input.port);
        }
        cost
    }

    fn forward_or_hold(&mut self, raw: RawFrame<'_>) -> Cost {
        self.shared.chunks.reserve();
        let now = self.input.delivery.tx.now;
        self.shared.trim_at = Some(now + SPARES_TIMEOUT);
        let flow = self.port.backlog.measure(raw.bytes(), now);
        let (mut cost, read_cost) = (Cost::default(), Cost::backlogged(raw.bytes().len()));
        let decision = self.port.backlog.decide(flow, &self.shared.chunks);
        match if self.port.is_draining { Decision::Shrink } else { decision } {
            Decision::Forward => return self.forward_now(raw),
            Decision::Hold => {}
            Decision::Shrink => {
                let forward = |held: &[u8]| cost += self.input.forward(RawFrame::Scratch(held));
                self.port.backlog.shrink(raw.bytes().len(), self.round, &mut self.shared.chunks, forward);
                if self.port.backlog.may_overtake(flow) {
                    return cost + self.forward_now(raw);
                }
            }
            Decision::Drop => {
                self.input.delivery.refuse(self.input.port, self.input.cell, DropReason::QueueFull, raw);
                self.input.link.backlog_drops.fetch_add(1, Ordering::Relaxed);
                self.port.read_cost += read_cost.units;
                return read_cost;
            }
        }
        self.port.backlog.hold(raw.bytes(), flow, self.round, &mut self.shared.chunks);
        self.input.link.has_backlog.store(true, Ordering::Relaxed);
        self.port.read_cost += read_cost.units;
        cost + read_cost
    }

    /// Forwards the oldest held frame and returns its processing cost.
    fn release(&mut self) -> Option<Cost> {
        let forward = |raw: &[u8]| self.input.forward(RawFrame::Scratch(raw));
        self.port.backlog.release(self.round, &mut self.shared.chunks, forward)
    }

    /// Gives the port's backlog its turn. Returns whether the worker is still behind the port.
    fn end_round(&mut self, budget: u64) -> bool {
        if !self.port.backlog.is_empty() {
            self.serve(budget);
        }
        self.input.link.has_backlog.store(!self.port.backlog.is_empty(), Ordering::Relaxed);
        self.port.is_draining = !self.port.backlog.is_empty() && is_cable(&self.input);
        self.port.backlog.end_round(|| needs_backlog(&self.input));
        self.port.is_listed = self.port.backlog.is_behind();
        self.port.is_listed
    }

    /// Forwards held frames until they have cost `budget`.
    fn serve(&mut self, budget: u64) {
        if budget == SLICE && self.port.waits < WAITS_MAX && self.input.link.device.has_unread_frames() {
            self.port.waits += 1;
            return;
        }
        self.port.waits = 0;
        // A flood that outruns the reads must not take all of the worker's time away from forwarding.
        let budget = budget.max(std::mem::take(&mut self.port.read_cost) / 4).min(QUANTUM);
        while self.port.debt < budget
            && let Some(cost) = self.release()
        {
            self.port.debt += cost.units;
        }
        self.port.debt = self.port.debt.saturating_sub(budget);
    }
}

/// Whether a port has unread frames that may overtake each other.
fn needs_backlog(input: &PortInput<'_>) -> bool {
    // The frames of the kernel's VXLAN device have a prefix that hides their flow.
    !is_cable(input) && !input.link.is_tunnel && input.link.device.has_unread_frames()
}

/// Whether a port's frames must all stay in order. An impaired wire stands for a slow link, whose sender has a fair queue.
fn is_cable(input: &PortInput<'_>) -> bool {
    let network = input.delivery.tx.tables.port(input.port);
    network.is_some_and(|(_, network)| network.kind == NetworkKind::Wire)
        && input.impairments.of(input.port).is_none()
}

impl Pipeline {
    /// Gives each backlog its turn in this round.
    pub(super) fn serve_backlogs(&mut self) {
        let shared = &mut self.backlogs.shared;
        let budget = std::mem::take(&mut shared.fair_budget).max(SLICE);
        if shared.behind.is_empty() {
            if shared.trim_at.take_if(|then| *then < Instant::now()).is_some() {
                shared.chunks.trim();
            }
            return;
        }
        let now = Instant::now();
        let mut behind = std::mem::take(&mut shared.behind);
        behind.retain(|port| self.tap_input(*port, now).is_some_and(|mut input| input.end_round(budget)));
        self.backlogs.shared.behind = behind;
        self.end_burst(now);
    }
}
