//! Reads frames from virtual machines and from AF_XDP sockets.
//!
//! A port becomes *active* when its device signals the worker. The worker then checks the port in every round, and does not
//! sleep. A ring stays active for [`POLL_TIME`] after its last frame. During that time the guest sends no notifications, which
//! would each cost it a system call or a VM exit. After a round in which all rings were empty, the worker yields its CPU, because the
//! guest may be waiting for it. Inactive ports cost nothing.

use std::time::{Duration, Instant};

use vswitch_datapath::budget::{Account, Cost, Readiness};
use vswitch_proto::id::PortId;

use super::pipeline::Pipeline;
use crate::vm::Burst;

/// Time for which an empty ring is polled after its last frame.
const POLL_TIME: Duration = Duration::from_micros(50);

/// Time for which a round keeps polling empty rings if the worker has no other input. Starting a round takes a system call, which
/// would delay the next frame.
const SPIN_TIME: Duration = Duration::from_micros(5);

/// The active ports of a worker.
#[derive(Default)]
pub(super) struct VmInputs {
    active: Vec<ActivePort>,
    /// Allocated when the first port becomes active.
    burst: Option<Box<Burst>>,
    /// Whether the I/O engine had input in the previous round.
    pub(super) has_other_input: bool,
    /// Whether any active port had frames in the last round that served them.
    pub(super) had_frames: bool,
}

struct ActivePort {
    port: PortId,
    account: Account,
    /// The time until which the port is polled even if it has no frames.
    polled_until: Option<Instant>,
    is_pollable: bool,
}

/// The result of checking an active port. The greatest result of all ports decides whether the round continues.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Turn {
    Inactive,
    Empty,
    OverBudget,
    Forwarded,
}

impl VmInputs {
    /// Whether no port is active, so that the worker may sleep.
    pub(super) fn are_idle(&self) -> bool {
        self.active.is_empty()
    }
}

impl Pipeline {
    /// Handles a signal from a port's device.
    pub(super) fn activate_vm(&mut self, port: PortId) {
        let Some(device) = self.output.get(port).map(|link| &link.device) else { return };
        // A stream may have become writable, or the control plane may have sent a frame.
        device.flush();
        if self.vms.active.iter().all(|active| active.port != port) {
            let account = Account::new(self.round());
            self.vms.active.push(ActivePort {
                port,
                account,
                polled_until: None,
                is_pollable: device.is_pollable(),
            });
        }
    }

    /// Gives the active ports one burst each, in turn, until all of them are empty or have used up their budget for this round.
    pub(super) fn serve_vms(&mut self) {
        let VmInputs { mut active, burst, has_other_input, .. } = std::mem::take(&mut self.vms);
        let mut burst = burst.unwrap_or_default();
        let mut now = Instant::now();
        let spins_until = if has_other_input { now } else { now + SPIN_TIME };
        let mut had_frames = false;
        loop {
            let mut greatest = Turn::Inactive;
            active.retain_mut(|port| {
                let turn = self.serve_vm(port, &mut burst, now);
                greatest = greatest.max(turn);
                turn != Turn::Inactive
            });
            had_frames |= greatest > Turn::Empty;
            if greatest == Turn::OverBudget {
                self.pacing.note_busy_input();
            }
            match greatest {
                Turn::Forwarded => {}
                Turn::Empty if now < spins_until => self.output.send_queued(),
                Turn::Empty | Turn::OverBudget | Turn::Inactive => break,
            }
            now = Instant::now();
        }
        self.vms = VmInputs { active, burst: Some(burst), has_other_input, had_frames };
    }

    fn serve_vm(&mut self, active: &mut ActivePort, burst: &mut Burst, now: Instant) -> Turn {
        let round = self.round();
        if active.account.is_in_debt(round) {
            return Turn::OverBudget;
        }
        let Some(mut input) = self.input(active.port, now) else { return Turn::Inactive };
        let device = &input.link.device;
        if device.receive(burst) == Readiness::Drained {
            let is_polled = active.polled_until.is_some_and(|end| now < end);
            let stays_active = is_polled || device.prepare_to_sleep() == Readiness::Ready;
            return if stays_active { Turn::Empty } else { Turn::Inactive };
        }
        // A read from a stream has a cost even if it completes no frame.
        if active.account.charge(Cost::READ + burst.cost + input.forward_burst(burst), round) {
            input.defer();
        }
        self.end_burst(now);
        active.polled_until = active.is_pollable.then(|| now + POLL_TIME);
        Turn::Forwarded
    }
}
