//! Reports the most recently dropped frames and the drop counts by reason.

use std::time::UNIX_EPOCH;

use vswitch_proto::api::{DropList, DropTotal, DroppedFrame};

use super::locations::Locations;
use super::switch::{drop_totals, read_interfaces};
use crate::shared::Daemon;
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::frame::summary::Summary;
use vswitch_dataplane::drop_samples::DropSample;

/// Returns the recently dropped frames with sequence numbers above `after`, and the drop counts by reason. Blocks briefly.
pub fn drops(daemon: &Daemon, after: u64) -> DropList {
    let seen = daemon.snapshot();
    read_interfaces(daemon, seen.view());
    let locations = Locations(seen.view());
    let total = |(reason, frames): (DropReason, u64)| DropTotal {
        reason: reason.name().into(),
        frames,
        cause: reason.cause().into(),
        remedy: reason.remedy().into(),
    };
    DropList {
        drops: daemon.dataplane.drops_after(after).iter().map(|note| describe(locations, note)).collect(),
        reasons: drop_totals(daemon).map(total).collect(),
    }
}

fn describe(locations: Locations<'_>, note: &DropSample) -> DroppedFrame {
    let frame = if note.bytes().is_empty() { String::new() } else { Summary(note.bytes()).to_string() };
    DroppedFrame {
        number: note.number,
        at_ms: note.at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64,
        reason: note.reason.name().into(),
        place: locations.drop(note.place),
        frame,
    }
}
