//! Prepares the impairment of an interface for the workers, and reads its counters.

use vswitch_datapath::link::{LinkSettings, ResolvedRule, RuleTable};
use vswitch_dataplane::worker::{PortImpairmentStats, PortImpairments, RuleId};
use vswitch_netlink as netlink;
use vswitch_proto::id::PortId;
use vswitch_sys::netns::NetNs;

use crate::shared::Daemon;

/// Loads the impairments of a link. `tap` finds the port's TAP.
pub fn prepare(
    daemon: &Daemon,
    link: &LinkSettings,
    tap: impl Fn() -> Option<(NetNs, String)>,
) -> PortImpairments {
    if !link.is_impaired() {
        return PortImpairments::default();
    }

    let load = |impairment| daemon.impairment_files.load_for_link(impairment);
    PortImpairments {
        outbound: link.impairment.map(load),
        inbound: link.inbound_impairment.map(load),
        rules: link
            .rules
            .iter()
            .map(|ResolvedRule { rule, .. }| (RuleId::of(rule), load(rule.impairment)))
            .collect(),
        table: RuleTable::new(&link.rules),
        tap_drops: drops(tap()),
    }
}

/// Lets the kernel split the TCP segments that workers merge for a lab node, which must receive single packets. This is undone with
/// the impairment, because it would slow down a node that has turned its offloads back on. A failure costs only speed.
pub fn update_splitting(daemon: &Daemon, port: PortId, link: &LinkSettings) {
    let Some(ports) = daemon.veth_port(port) else { return };
    let set_offloads = |are_on| {
        let result = ports.pairs().set_offloads(port, are_on);
        result
            .inspect_err(|error| tracing::debug!(%port, %error, "cannot change the offloads of a port"))
            .is_ok()
    };

    let splits = link.receives_impaired_packets && ports.wires_use_driver() && set_offloads(false);
    if daemon.dataplane.set_splits_in_kernel(port, splits) == Ok(true) && !splits {
        set_offloads(true);
    }
}

pub fn stats(daemon: &Daemon, port: PortId) -> Option<PortImpairmentStats> {
    daemon.dataplane.impairment_stats(port, drops(daemon.dataplane.tap_interface(port)))
}

fn drops(tap: Option<(NetNs, String)>) -> u64 {
    tap.and_then(|(namespace, name)| netlink::lost_frames(&namespace, &name).ok()).unwrap_or(0)
}
