//! Checks what every container's interface depends on, and reports faults in [`Problems`](vswitch_consensus::problems::Problems).
#![forbid(unsafe_code)]

use vswitch_proto::api::{ProblemArea, Severity};

use crate::shared::Daemon;
use vswitch_dataplane::tap;

/// Calls of [`HostHealth::look`], one a second, between two looks.
const LOOK_TICKS: u32 = 5;

#[derive(Debug, Default)]
pub struct HostHealth {
    ticks: u32,
}

impl HostHealth {
    /// Looks, if it is time to. To be called once a second.
    pub fn look(&mut self, daemon: &Daemon) {
        if self.ticks.is_multiple_of(LOOK_TICKS) {
            daemon.problems.set(ProblemArea::Devices, device());
        }
        self.ticks = self.ticks.wrapping_add(1);
    }
}

fn device() -> Option<(Severity, String)> {
    let error = tap::check_device().err()?;
    let message = format!(
        "no interface can be made for a container: /dev/net/tun: {error}; load the kernel's tun module, or give \
         vswitchd the device"
    );
    Some((Severity::Error, message))
}
