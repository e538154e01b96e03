//! Reads frames from virtual machines.
//!
//! A port becomes *active* when its device signals the worker. The worker then checks the port in every round, and does not
//! sleep. A ring stays active for [`POLL_TIME`] after its last frame. During that time the guest sends no notifications, which
//! would each cost it a system call or a VM exit. Inactive ports cost nothing.

use std::time::{Duration, Instant};

use vswitch_datapath::budget::{Account, Cost, Readiness};
use vswitch_proto::id::PortId;

use super::device::Device;
use super::pipeline::Pipeline;
use crate::vm::Burst;

/// Time for which an empty ring is polled after its last frame.
const POLL_TIME: Duration = Duration::from_micros(50);

/// The active ports of a worker.
#[derive(Default)]
pub(super) struct VmInputs {
    active: Vec<ActivePort>,
    /// Allocated when the first port becomes active.
    burst: Option<Box<Burst>>,
}

struct ActivePort {
    port: PortId,
    account: Account,
    /// The time until which the port is polled even if it has no frames.
    polled_until: Option<Instant>,
    is_pollable: bool,
}

/// The result of checking an active port.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    Forwarded,
    Waiting,
    Inactive,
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
        let Some(Device::Vm(vm)) = self.output.get(port).map(|link| &link.device) else { return };
        // A stream may have become writable, or the control plane may have sent a frame.
        vm.flush();
        if self.vms.active.iter().all(|active| active.port != port) {
            let account = Account::new(self.round());
            self.vms.active.push(ActivePort {
                port,
                account,
                polled_until: None,
                is_pollable: vm.is_pollable(),
            });
        }
    }

    /// Gives the active ports one burst each, in turn, until all of them are empty or have used up their budget for this round.
    pub(super) fn serve_vms(&mut self) {
        let VmInputs { mut active, burst } = std::mem::take(&mut self.vms);
        let mut burst = burst.unwrap_or_default();
        let mut has_forwarded = true;
        while std::mem::take(&mut has_forwarded) {
            let now = Instant::now();
            active.retain_mut(|port| {
                let turn = self.serve_vm(port, &mut burst, now);
                has_forwarded |= turn == Turn::Forwarded;
                turn != Turn::Inactive
            });
        }
        self.vms = VmInputs { active, burst: Some(burst) };
    }

    fn serve_vm(&mut self, active: &mut ActivePort, burst: &mut Burst, now: Instant) -> Turn {
        let round = self.round();
        if active.account.is_in_debt(round) {
            return Turn::Waiting;
        }
        let Some(mut input) = self.input(active.port, now) else { return Turn::Inactive };
        let Device::Vm(vm) = &input.link.device else { return Turn::Inactive };
        if vm.receive(burst) == Readiness::Drained {
            let is_polled = active.polled_until.is_some_and(|end| now < end);
            let stays_active = is_polled || vm.prepare_to_sleep() == Readiness::Ready;
            return if stays_active { Turn::Waiting } else { Turn::Inactive };
        }
        // A read from a stream has a cost even if it completes no frame.
        if active.account.charge(Cost::READ + input.forward_burst(burst), round) {
            input.defer();
        }
        self.end_burst(now);
        active.polled_until = active.is_pollable.then(|| now + POLL_TIME);
        Turn::Forwarded
    }
}
