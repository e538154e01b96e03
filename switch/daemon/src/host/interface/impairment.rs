//! Prepares the impairment of an interface for the workers, and reads its counters.

use vswitch_datapath::link::LinkSettings;
use vswitch_dataplane::worker::{PortImpairment, PortImpairments};
use vswitch_netlink as netlink;
use vswitch_proto::api::ImpairmentStats;
use vswitch_proto::command::Direction;
use vswitch_proto::id::PortId;
use vswitch_sys::netns::NetNs;

use crate::shared::Daemon;

/// Loads the impairments of a link. `tap` finds the port's TAP.
pub fn prepare(
    daemon: &Daemon,
    link: &LinkSettings,
    tap: impl Fn() -> Option<(NetNs, String)>,
) -> PortImpairments {
    let prepare = |impairment| PortImpairment {
        emulation: daemon.impairment_files.load_for_link(impairment),
        tap_drops: drops(tap()),
    };
    [link.impairment, link.inbound_impairment].map(|impairment| impairment.map(prepare))
}

pub fn stats(daemon: &Daemon, port: PortId, direction: Direction) -> Option<ImpairmentStats> {
    daemon.dataplane.impairment_stats(port, direction, drops(daemon.dataplane.tap_interface(port)))
}

fn drops(tap: Option<(NetNs, String)>) -> u64 {
    tap.and_then(|(namespace, name)| netlink::lost_frames(&namespace, &name).ok()).unwrap_or(0)
}
