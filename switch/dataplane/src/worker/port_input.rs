//! Handles frames read from ports: frames from containers, and frames from other hosts that the kernel's VXLAN device has
//! decapsulated.

use std::io::IoSlice;
use std::time::Instant;

use vswitch_datapath::budget::{Cost, QUANTUM};
use vswitch_datapath::forward::{DropReason, Ingress, Tunnel};
use vswitch_datapath::frame::Frame;
use vswitch_datapath::frame::tunneled;
use vswitch_datapath::held_acks::LARGE_BYTES;
use vswitch_proto::api::{PortCounter, TunnelCounter};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::PortId;
use vswitch_proto::qemu::DEFAULT_MTU;
use vswitch_proto::wire::ethernet;
use vswitch_proto::wire::vnet_hdr::{self, F_NEEDS_CSUM};
use vswitch_proto::wire::vxlan::HEADER_BYTES;

use super::ack_pacing::AckPacing;
use super::delivery::{Delivery, Form, Inbound};
use super::handoff::Stage;
use super::impairments::Impairments;
use super::port_link::PortLink;
use super::raw_frame::{RawFrame, SPLIT_MARK, frame_bytes, gather};
use super::tunnel_output::fit_into;
use crate::counters::PortCell;
use crate::vm::Burst;

/// The state for forwarding one burst of frames from a port.
pub(super) struct PortInput<'a> {
    pub(super) port: PortId,
    pub(super) link: &'a PortLink,
    pub(super) cell: &'a PortCell,
    pub(super) delivery: Delivery<'a>,
    pub(super) impairments: &'a mut Impairments,
    pub(super) pacing: &'a mut AckPacing,
    /// Buffer for restoring a frame that came from another host, or for the segments of a frame.
    pub(super) scratch: &'a mut Vec<u8>,
}

impl PortInput<'_> {
    /// Forwards a frame that was read from a TAP, and returns its processing cost.
    #[inline]
    pub(super) fn forward_from_tap(&mut self, raw: RawFrame<'_>) -> Cost {
        let is_paced = raw.bytes().len() >= LARGE_BYTES
            && self.pacing.note_large(self.delivery.tx, self.port, self.link, raw);
        let cost = self.forward(raw);
        if !is_paced {
            self.pacing.note_unpaced(cost);
        }
        cost
    }

    /// Forwards the frames that other workers have handed off, up to one round's budget.
    pub(super) fn forward_handed_off(&mut self, buffer: &mut Vec<u8>) {
        let mut spent = 0;
        while spent < QUANTUM {
            let Some(stage) = self.link.handoff.pop(buffer) else { return };
            let raw = RawFrame::Scratch(buffer);
            let cost = match stage {
                Stage::BeforeImpairment => self.impair_or_deliver(raw),
                Stage::Decided(verdict) => {
                    Cost::READ + self.delivery.resume(self.port, self.cell, raw, verdict)
                }
            };
            spent += cost.units;
        }

        self.link.inbox.announce(self.port);
        self.pacing.note_busy_input();
    }

    /// Forwards one frame and returns its processing cost.
    fn forward(&mut self, raw: RawFrame<'_>) -> Cost {
        if self.link.is_tunnel {
            return self.forward_tunneled(raw.bytes());
        }
        if self.admit(raw) { self.impair_or_deliver(raw) } else { Cost::READ }
    }

    /// Forwards frames from a virtual machine and returns their processing cost.
    pub(super) fn forward_burst(&mut self, burst: &Burst) -> Cost {
        self.delivery.forwarder.prefetch(self.delivery.tx.tables, burst.frames().map(|raw| (self.port, raw)));

        let small_mtu = self.small_mtu();
        if !self.link.handoff.takes_all() && self.link.accepts_all() && all_fit(burst, small_mtu) {
            return self.forward_unrestricted(burst);
        }

        let mut cost = Cost::default();
        for raw in burst.frames() {
            cost += match small_mtu.and_then(|mtu| split_to_fit(raw, mtu)) {
                Some(fitted) => self.forward_segments(RawFrame::Scratch(raw), &fitted),
                None => self.forward(RawFrame::Scratch(raw)),
            };
        }
        cost
    }

    /// Returns the port's MTU if an overlay network makes it smaller than Ethernet's default.
    #[inline]
    fn small_mtu(&self) -> Option<u32> {
        let (port, network) = self.delivery.tx.tables.port(self.port)?;

        // A wire within this host carries frames of any size.
        let is_local_wire = network.kind == NetworkKind::Wire && network.ports.len() == 2;
        if network.overlay.is_some() && port.mtu < DEFAULT_MTU && !is_local_wire {
            Some(port.mtu)
        } else {
            None
        }
    }

    /// Forwards a burst from a port that has no rate limit or impairment. The frames for each receiver are written together.
    fn forward_unrestricted(&mut self, burst: &Burst) -> Cost {
        let mut frames: [&[u8]; Burst::FRAMES_MAX] = [&[]; Burst::FRAMES_MAX];
        let mut cost = Cost::default();
        let mut bytes = 0;
        for (slot, raw) in frames.iter_mut().zip(burst.frames()) {
            *slot = raw;
            bytes += frame_bytes(raw.len());
            cost += Cost::READ;
        }

        let frames = &frames[..burst.frames().len()];
        self.delivery.tx.output.cells().received(self.cell, frames.len() as u64, bytes);
        cost + self.delivery.forward_sorted(self.port, self.cell, frames)
    }

    /// Segments a frame, so that its packets fit the MTU. `fitted` is the result of [`split_to_fit`].
    fn forward_segments(&mut self, raw: RawFrame<'_>, fitted: &Frame<'_>) -> Cost {
        let mut cost = Cost::READ;
        if !self.admit(raw) {
            return cost;
        }

        let mut segments = std::mem::take(self.scratch);
        let mut segment_bytes = None;
        segments.clear();
        // Delivery needs the segmenter too, so the segments are collected first. All but the last have the same length.
        let completed = self.delivery.tx.output.complete(fitted, |pieces| {
            pieces.iter().for_each(|piece| segments.extend_from_slice(piece));
            segment_bytes.get_or_insert(segments.len());
        });

        for segment in segments.chunks(segment_bytes.unwrap_or(1)) {
            cost += self.impair_or_deliver(RawFrame::Scratch(segment));
        }
        *self.scratch = segments;

        if let Err(reason) = completed {
            self.delivery.refuse(self.port, self.cell, reason, raw);
        }
        cost
    }

    /// Counts a frame from the port. Drops it and returns false if the link is down or the frame exceeds the rate limit.
    #[inline]
    fn admit(&self, raw: RawFrame<'_>) -> bool {
        let bytes = frame_bytes(raw.bytes().len());
        self.delivery.tx.output.cells().received(self.cell, 1, bytes);
        let is_accepted = self.link.accepts(bytes);
        if !is_accepted {
            self.delivery.refuse(self.port, self.cell, self.link.refusal(), raw);
        }
        is_accepted
    }

    #[inline]
    fn impair_or_deliver(&mut self, raw: RawFrame<'_>) -> Cost {
        if self.link.handoff.takes_all()
            && let Some(cost) = self.impair(raw)
        {
            return cost;
        }
        Cost::READ + self.delivery.forward_raw(self.port, self.cell, raw)
    }

    /// Puts a frame into its impairment queue, and returns the cost. Returns `None` if the impairment has just been removed.
    fn impair(&mut self, raw: RawFrame<'_>) -> Option<Cost> {
        if let Some(cost) = self.delivery.hand_off(self.port, self.link, raw, Stage::BeforeImpairment) {
            return Some(Cost::READ + cost);
        }
        let (queue, needs_packets) = self.impairments.select(self.port, raw)?;

        // Read the clock again. The burst may have started before this frame was sent, and no frame may be released early.
        let now = Instant::now();
        let mut cost = Cost::default();
        let mut hold = |packet: &[u8]| {
            if let Some(Err(reason)) = self.impairments.hold(queue, packet, now) {
                self.delivery.refuse(self.port, self.cell, reason, RawFrame::Scratch(packet));
                cost += Cost::READ;
            } else {
                cost += Cost::held(packet.len());
            }
        };

        // Losses and queues act on single packets, and only a complete checksum lets the receiver detect corruption.
        let has_offloads = raw.bytes().first().is_some_and(|flags| flags & F_NEEDS_CSUM != 0);
        if needs_packets
            && has_offloads
            && let Ok(frame) = Frame::parse(raw.bytes())
        {
            let mut packets = 0;
            let mut bytes = 0;
            let completed = self.delivery.tx.output.complete(&frame, |pieces| {
                gather(pieces, self.scratch);
                packets += 1;
                bytes += frame_bytes(self.scratch.len());
                if frame.vnet().is_gso() {
                    self.scratch[0] = SPLIT_MARK;
                }
                hold(self.scratch);
            });

            if completed.is_ok() {
                // The port counts the same packets as the link. It has counted the whole frame already.
                self.delivery.tx.output.cells().received(
                    self.cell,
                    packets - 1,
                    bytes - frame.bytes().len() as u64,
                );
                return Some(cost);
            }
        }

        // The kernel sets the same flag on verified packets that the container forwards.
        if raw.bytes().first() == Some(&SPLIT_MARK) {
            gather(&[IoSlice::new(&[0]), IoSlice::new(&raw.bytes()[1..])], self.scratch);
            hold(self.scratch);
        } else {
            hold(raw.bytes());
        }
        Some(cost)
    }

    /// Forwards a frame that the kernel's VXLAN device received from another host.
    fn forward_tunneled(&mut self, raw: &[u8]) -> Cost {
        let cells = self.delivery.tx.output.cells();
        let Some((vni, vtep)) = tunneled::restore(raw, self.scratch) else {
            cells.dropped(None, DropReason::UnknownVni);
            return Cost::READ;
        };
        let Some(vni) = vni else {
            self.delivery.tx.take_probe(vtep, RawFrame::Scratch(self.scratch).frame());
            return Cost::READ;
        };

        let frame = match Frame::parse(self.scratch) {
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
        let form = Form::Raw(RawFrame::Scratch(self.scratch));
        Cost::READ + self.delivery.forward(&Inbound { frame: &frame, ingress, cell: None, form })
    }

    /// Counts that the worker postponed reading the port because the port used up its budget for this round.
    pub(super) fn defer(&self) {
        self.cell.add(PortCounter::RxDeferred, 1);
    }
}

/// Whether no frame of a burst must be [split](split_to_fit).
#[inline]
fn all_fit(burst: &Burst, small_mtu: Option<u32>) -> bool {
    let Some(mtu) = small_mtu else { return true };
    burst.frames().all(|raw| split_to_fit(raw, mtu).is_none())
}

/// Returns a guest's TCP frame, marked for segmentation, if its packets exceed `mtu` but not Ethernet's default MTU. Most emulated
/// cards cannot tell their guest about the smaller MTU of an overlay network.
#[inline]
fn split_to_fit(raw: &[u8], mtu: u32) -> Option<Frame<'_>> {
    if raw.len() <= vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES + mtu as usize {
        return None;
    }

    let frame = Frame::parse(raw).ok()?;
    let too_long = mtu as usize + 1..=DEFAULT_MTU as usize;
    if !too_long.contains(&frame.packet_bytes()) {
        return None;
    }
    fit_into(&frame, mtu)
}
