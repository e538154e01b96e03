//! The gateway's interface to the worker that runs it.

use std::io::IoSlice;
use std::time::Instant;

use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::tables::Tables;
use vswitch_proto::id::PortId;

/// The operations that the gateway needs from the switch. The data plane implements them. This is a trait because the data plane
/// depends on this crate.
pub trait Switch {
    /// Sends a frame to a container on this host or another host. The frame is gathered from `pieces`, which start with the
    /// virtio-net header.
    fn write(&self, cx: &Context<'_>, port: PortId, pieces: &[IoSlice<'_>]) -> Cost;

    /// Counts a dropped packet. `from` is the port of the container that sent it, if the drop counts against that port.
    fn count_drop(&self, from: Option<PortId>, reason: DropReason);

    /// Whether several UDP datagrams can be written to a port as one GSO frame.
    fn accepts_udp_gso(&self, port: PortId) -> bool;

    /// Whether a port has frames that the worker has not read yet.
    fn has_unread_frames(&self, port: PortId) -> bool;
}

/// The switch, its tables and the time, for the duration of one call into the gateway.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub switch: &'a dyn Switch,
    pub tables: &'a Tables,
    pub now: Instant,
}

impl Context<'_> {
    /// See [`Switch::write`].
    pub(crate) fn write(&self, port: PortId, pieces: &[IoSlice<'_>]) -> Cost {
        self.switch.write(self, port, pieces)
    }
}
