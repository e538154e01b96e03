//! Checks that /dev/net/tun, which every container interface needs, is usable, and reports faults in
//! [`Problems`](vswitch_consensus::problems::Problems).
#![forbid(unsafe_code)]

use vswitch_proto::api::{ProblemArea, Severity};

use crate::shared::Daemon;
use vswitch_dataplane::tap;

/// Interval between checks, counted in calls of [`HostHealth::check`], which is called once a second.
const CHECK_TICKS: u32 = 5;

#[derive(Debug, Default)]
pub struct HostHealth {
    ticks: u32,
}

impl HostHealth {
    /// Runs the check if it is due. Call this once a second.
    pub fn check(&mut self, daemon: &Daemon) {
        if self.ticks.is_multiple_of(CHECK_TICKS) {
            daemon.problems.set(ProblemArea::Devices, device());
        }
        self.ticks = self.ticks.wrapping_add(1);
    }
}

fn device() -> Option<(Severity, String)> {
    let error = tap::check_device().err()?;
    let message = format!(
        "cannot create container interfaces: /dev/net/tun: {error}; load the tun kernel module, or give vswitchd access to \
         the device"
    );
    Some((Severity::Error, message))
}
