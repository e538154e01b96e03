//! Sends the frames of the NAT gateway to containers on this host and on others.

use std::io::IoSlice;

use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::{DropReason, Tunnel};
use vswitch_datapath::frame::Frame;
use vswitch_datapath::held_acks::Segment;
use vswitch_datapath::tables::Role;
use vswitch_gateway::{Context, Switch};
use vswitch_proto::id::PortId;

use super::output::{Output, TxContext};
use super::raw_frame::{beginning, gather};
use super::tunnel_output::Outbound;

impl<'a> TxContext<'a> {
    /// Returns the context for a call into the NAT gateway.
    pub(super) fn for_gateway(self) -> Context<'a> {
        Context { switch: self.output, tables: self.tables, now: self.now }
    }
}

impl Switch for Output {
    fn write(&self, cx: &Context<'_>, port: PortId, pieces: &[IoSlice<'_>]) -> Cost {
        if cx.tables.role(port) != Some(Role::Remote) {
            // The rest of a TCP connection then arrives in this worker's queue, and needs no handoff. Other flows are left in their
            // queue, because a move could reorder them. The gateway's TCP puts segments back in order.
            let queue = match self.get(port) {
                Some(link) if link.queues.len() > 1 && is_tcp(pieces) => link.queue_of(self.thread),
                _ => None,
            };
            return self.emit_through(port, pieces, queue);
        }

        let Some(Tunnel { vni, vtep, encapsulation }) = cx.tables.remote_endpoint(port) else {
            self.cells().dropped(None, DropReason::UnknownPort);
            return Cost::default();
        };

        let buffer = &mut *self.buffer.borrow_mut();
        gather(pieces, buffer);
        let Ok(frame) = Frame::parse(buffer) else { return Cost::default() };

        let outbound = Outbound { vni, encapsulation, frame: &frame, sender: None };
        TxContext { tables: cx.tables, output: self, now: cx.now }
            .encapsulate(outbound, std::iter::once(vtep))
    }

    fn count_drop(&self, from: Option<PortId>, reason: DropReason) {
        let link = from.and_then(|port| self.get(port));
        self.cells().dropped(link.map(|link| self.cell_of(link)), reason);
    }

    fn accepts_udp_gso(&self, port: PortId) -> bool {
        self.get(port).is_some_and(|link| link.device.accepts_udp_gso())
    }

    fn has_unread_frames(&self, port: PortId) -> bool {
        self.get(port).is_some_and(|link| link.has_unread_frames())
    }
}

#[inline]
fn is_tcp(pieces: &[IoSlice<'_>]) -> bool {
    Segment::parse(beginning(pieces)).is_some()
}
