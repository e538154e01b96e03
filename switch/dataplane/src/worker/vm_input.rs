//! Reads frames from virtual machines and from AF_XDP sockets.
//!
//! A port becomes *active* when its device signals the worker. The worker then checks the port in every round, and does not
//! sleep. A ring stays active for [`POLL_TIME`] after its last frame. During that time the guest sends no notifications, which
//! would each cost it a system call or a VM exit. After a round in which all rings were empty, the worker yields its CPU, because the
//! guest may be waiting for it. Inactive ports cost nothing.

use std::time::{Duration, Instant};

use vswitch_datapath::budget::{Account, Cost, Readiness};
use vswitch_proto::id::PortId;

use super::device::Device;
use super::port_input::PortInput;
use crate::vm::Burst;

/// Time for which an empty ring is polled after its last frame.
const POLL_TIME: Duration = Duration::from_micros(50);

/// Time for which a round keeps polling empty rings if the worker has no other input. Starting a round takes a system call, which
/// would delay the next frame.
pub(super) const SPIN_TIME: Duration = Duration::from_micros(5);

/// The active ports of a worker.
#[derive(Default)]
pub(super) struct VmInputs {
    pub(super) active: Vec<ActivePort>,
    /// Allocated when the first port becomes active.
    pub(super) burst: Option<Box<Burst>>,
    /// Whether the I/O engine had input in the previous round.
    pub(super) has_other_input: bool,
    /// Whether any active port had frames in the last round that served them.
    pub(super) had_frames: bool,
}

pub(super) struct ActivePort {
    pub(super) port: PortId,
    account: Account,
    /// The time until which the port is polled even if it has no frames.
    polled_until: Option<Instant>,
    is_pollable: bool,
}

/// The result of checking an active port. The greatest result of all ports decides whether the round continues.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Turn {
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

    /// Handles a signal from a port's device.
    pub(super) fn activate(&mut self, port: PortId, device: &Device, round: u64) {
        // A stream may have become writable, or the control plane may have sent a frame.
        device.flush();

        if self.active.iter().all(|active| active.port != port) {
            let account = Account::new(round);
            self.active.push(ActivePort {
                port,
                account,
                polled_until: None,
                is_pollable: device.is_pollable(),
            });
        }
    }
}

impl ActivePort {
    /// Reads one burst from the port and forwards it.
    #[inline]
    pub(super) fn take_turn(&mut self, input: &mut PortInput<'_>, burst: &mut Burst, round: u64) -> Turn {
        if self.account.is_in_debt(round) {
            return Turn::OverBudget;
        }

        let now = input.delivery.tx.now;
        let device = &input.link.device;
        if device.receive(burst) == Readiness::Drained {
            let is_polled = self.polled_until.is_some_and(|end| now < end);
            let stays_active = is_polled || device.prepare_to_sleep() == Readiness::Ready;
            return if stays_active { Turn::Empty } else { Turn::Inactive };
        }

        // A read from a stream has a cost even if it completes no frame.
        if self.account.charge(Cost::READ + burst.cost + input.forward_burst(burst), round) {
            input.defer();
        }
        if self.is_pollable {
            self.polled_until = Some(now + POLL_TIME);
        }
        Turn::Forwarded
    }
}
