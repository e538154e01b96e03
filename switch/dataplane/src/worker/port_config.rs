//! The settings that the control plane gives a port.

use vswitch_datapath::link::{Emulation, LinkSettings, RuleTable};
use vswitch_gateway::TargetPorts;
use vswitch_proto::command::{Destination, ImpairmentRule};

/// Settings of a port.
#[derive(Debug, Clone, Default)]
pub struct PortConfig {
    pub link: LinkSettings,
    /// The link's impairments, with their files loaded.
    pub impairments: PortImpairments,
    /// Whether all frames to the container have complete checksums, as on a physical link (the network option
    /// `vswitch.checksums=on`).
    pub complete_checksums: bool,
    /// Whether the device delivers frames that the kernel's VXLAN device received from other hosts. Such a device is not a port
    /// of any network.
    pub is_tunnel: bool,
    pub targets: TargetPorts,
}

/// The impairments of a port, with their files loaded.
#[derive(Debug, Clone, Default)]
pub struct PortImpairments {
    pub outbound: Option<Emulation>,
    pub inbound: Option<Emulation>,
    pub rules: Vec<(RuleId, Emulation)>,
    /// Gives the index into `rules` for a frame.
    pub table: RuleTable,
    /// Number of frames that the port's TAP has dropped so far, because the worker did not read them in time.
    pub tap_drops: u64,
}

/// Identifies a rule of a port, so that it keeps its queue while other rules or the addresses of its destinations change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RuleId {
    to: Vec<Destination>,
    is_partition: bool,
}

impl RuleId {
    pub fn of(rule: &ImpairmentRule) -> RuleId {
        RuleId { to: rule.to.clone(), is_partition: rule.impairment.is_partition() }
    }

    pub(super) fn is_of(&self, rule: &ImpairmentRule) -> bool {
        self.to == rule.to && self.is_partition == rule.impairment.is_partition()
    }
}
