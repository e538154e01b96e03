//! Handles frames read from ports: frames from containers, and frames from other hosts that the kernel's VXLAN device has
//! decapsulated.

use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::{DropReason, Ingress, Tunnel};
use vswitch_datapath::frame::Frame;
use vswitch_datapath::frame::tunneled;
use vswitch_proto::api::{PortCounter, TunnelCounter};
use vswitch_proto::id::PortId;
use vswitch_proto::wire::vxlan::HEADER_BYTES;

use super::delivery::{Delivery, Form, Inbound};
use super::device::RawFrame;
use super::impairments::Impairments;
use super::output::{PortLink, frame_bytes};
use crate::counters::PortCell;

/// The state for forwarding one burst of frames from a port.
pub(super) struct PortInput<'a> {
    pub(super) port: PortId,
    pub(super) link: &'a PortLink,
    pub(super) cell: &'a PortCell,
    pub(super) delivery: Delivery<'a>,
    pub(super) impairments: &'a mut Impairments,
    /// Buffer for restoring a frame that came from another host.
    pub(super) restored: &'a mut Vec<u8>,
}

impl PortInput<'_> {
    /// Forwards one frame and returns its processing cost.
    pub(super) fn forward(&mut self, raw: RawFrame<'_>) -> Cost {
        if self.link.is_tunnel {
            return self.forward_tunneled(raw.bytes());
        }
        let cells = self.delivery.tx.output.cells();
        let bytes = frame_bytes(raw.bytes().len());
        cells.received(self.cell, bytes);
        if !self.link.accepts(bytes) {
            self.delivery.refuse(self.port, self.cell, self.link.refusal(), raw);
            return Cost::READ;
        }
        match self.impairments.take(self.port, raw.bytes()) {
            None => Cost::READ + self.delivery.forward_raw(self.port, self.cell, raw),
            Some(Ok(())) => Cost::held(raw.bytes().len()),
            Some(Err(reason)) => {
                self.delivery.refuse(self.port, self.cell, reason, raw);
                Cost::READ
            }
        }
    }

    /// Forwards a frame that the kernel's VXLAN device received from another host.
    fn forward_tunneled(&mut self, raw: &[u8]) -> Cost {
        let cells = self.delivery.tx.output.cells();
        let Some((vni, vtep)) = tunneled::restore(raw, self.restored) else {
            cells.dropped(None, DropReason::UnknownVni);
            return Cost::READ;
        };
        let Some(vni) = vni else {
            self.delivery.tx.take_probe(vtep, RawFrame::Scratch(self.restored).frame());
            return Cost::READ;
        };
        let frame = match Frame::parse(self.restored) {
            Ok(frame) => frame,
            Err(error) => {
                cells.dropped(None, error.into());
                return Cost::READ;
            }
        };
        let datagrams = frame.segments();
        cells.tunnel.add(TunnelCounter::RxDatagrams, datagrams as u64);
        cells.tunnel.add(TunnelCounter::RxBytes, (frame.bytes().len() + datagrams * HEADER_BYTES) as u64);
        if datagrams > 1 {
            cells.tunnel.add(TunnelCounter::CoalescedFrames, 1);
        }
        let ingress = Ingress::Tunnel(Tunnel::vxlan(vni, vtep));
        let form = Form::Raw(RawFrame::Scratch(self.restored));
        Cost::READ + self.delivery.forward(&Inbound { frame: &frame, ingress, cell: None, form })
    }

    /// Counts that the worker postponed reading the port because the port used up its budget for this round.
    pub(super) fn defer(&self) {
        self.cell.add(PortCounter::RxDeferred, 1);
    }
}
