//! Handles frames received from tunnels.
//!
//! Each datagram in a batch is decapsulated, and its frame is forwarded like a frame from a port ([`Delivery`]). The
//! [`Coalescer`] merges consecutive TCP segments into groups. A group is written to its port when it is complete, or at the end
//! of the batch. Consecutive frames for one port are written together, so that a virtual machine's ring is locked once for all.

use std::io::IoSlice;
use std::ops::Range;

use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::coalesce::{
    self, Coalescer, Fit, GROUPS_MAX, Inner, SEGMENTS_MAX, TunneledSegment,
};
use vswitch_datapath::forward::{Decision, DropReason, Ingress, Tunnel, Verdict, vxlan};
use vswitch_datapath::frame::ecn::Ecn;
use vswitch_datapath::frame::{DATAGRAMS_MAX, Frame};
use vswitch_proto::api::TunnelCounter;
use vswitch_proto::id::PortId;
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_proto::wire::vnet_hdr::{self, VnetHdr};
use vswitch_proto::wire::vxlan::HEADER_BYTES;

use super::delivery::{Delivery, Form, Inbound};
use crate::drop_samples::{DropPlace, FramePrefix};
use crate::underlay::{Batch, Message};

/// The state for forwarding one batch of tunnel datagrams.
pub(super) struct TunnelInput<'a> {
    pub(super) delivery: Delivery<'a>,
    pub(super) coalescer: &'a mut Coalescer,
    /// Whether TCP segments are coalesced.
    pub(super) coalesces: bool,
    pub(super) batch: &'a Batch,
    /// How the batch arrived. An encrypted batch has already been decrypted.
    pub(super) encapsulation: Encapsulation,
    pub(super) pending: &'a mut Pending,
    /// Cost of the batch so far.
    pub(super) cost: Cost,
}

/// Frames of the batch that are yet to be written to one port, each with its virtio-net header and its position in the batch.
pub(super) struct Pending {
    to: PortId,
    frames: Vec<([u8; vnet_hdr::HEADER_BYTES], Range<usize>)>,
}

impl Default for Pending {
    fn default() -> Pending {
        Pending { to: PortId(0), frames: Vec::with_capacity(DATAGRAMS_MAX) }
    }
}

/// Copies ECN marks from the outer headers in a batch to the inner packets.
pub(super) fn take_marks(batch: &mut Batch, encapsulation: Encapsulation) {
    // Marked packets are rare.
    let mut marked = next_marked(batch, 0);
    while let Some((index, message)) = marked {
        let bytes = &mut batch.buffer_mut()[message.range.clone()];
        let is_one =
            gso_candidate(&message, encapsulation).is_some_and(|each| vxlan::uncut(bytes, each).is_some());
        let each = match message.segment_bytes {
            Some(segment_bytes) if !is_one => segment_bytes,
            _ => bytes.len(),
        };

        for datagram in bytes.chunks_mut(each.max(1)) {
            message.ecn.leave_tunnel(datagram.get_mut(HEADER_BYTES..).unwrap_or_default());
        }
        marked = next_marked(batch, index + 1);
    }
}

/// Returns the first message with an ECN mark at or after the index `from`, and its index.
#[inline]
fn next_marked(batch: &Batch, from: usize) -> Option<(usize, Message)> {
    batch.messages().enumerate().skip(from).find(|(_, message)| matches!(message.ecn, Ecn::Ce | Ecn::Ect1))
}

/// Returns the segment size of a message that may be a single GSO frame from a kernel VXLAN device on the same machine. Encrypted
/// packets are always segmented by their sender.
fn gso_candidate(message: &Message, encapsulation: Encapsulation) -> Option<usize> {
    if encapsulation.may_use_kernel() { message.segment_bytes } else { None }
}

/// Identifies the sender of a datagram by the VNI and the source MAC address of the inner frame.
#[inline]
fn sender(datagram: &[u8]) -> (Option<&[u8]>, Option<&[u8]>) {
    (datagram.get(4..7), datagram.get(14..20))
}

impl TunnelInput<'_> {
    /// Forwards the messages that `admits` accepts, and returns the total cost.
    pub(super) fn forward_all(mut self, mut admits: impl FnMut(&Message, &[u8]) -> bool) -> Cost {
        let batch = self.batch;
        for message in batch.messages() {
            let bytes = &batch.buffer()[message.range.clone()];
            let datagrams = message.datagrams().count();
            let cells = self.delivery.tx.output.cells();
            cells.tunnel.add(TunnelCounter::RxDatagrams, datagrams as u64);
            cells.tunnel.add(TunnelCounter::RxBytes, bytes.len() as u64);

            if !admits(&message, bytes) {
                self.cost += Cost::READ;
                self.spare(&message, &mut admits);
                continue;
            }

            self.cost += Cost::received(datagrams, bytes.len());
            match gso_candidate(&message, self.encapsulation).and_then(|each| vxlan::uncut(bytes, each)) {
                Some((_, frame, _)) if message.ecn.refuses(frame.bytes()) => self.refuse_marked(),
                Some((vni, frame, vnet)) => {
                    let tunnel = Tunnel { vni, vtep: message.source, encapsulation: self.encapsulation };
                    self.forward(tunnel, &frame, &|_| vnet);
                }
                None => message.datagrams().for_each(|range| self.datagram(&message, range)),
            }
        }

        self.end_all();
        self.write_pending();
        self.cost
    }

    /// Drops a received message that overload control rejected. The kernel coalesces datagrams by their outer flow, so the
    /// message can contain datagrams from several containers. Datagrams from a different container than the first are checked
    /// individually, and are forwarded if `admits` accepts them.
    fn spare(&mut self, message: &Message, admits: &mut impl FnMut(&Message, &[u8]) -> bool) {
        let buffer = self.batch.buffer();
        let first = message.datagrams().next().map(|range| sender(&buffer[range]));

        let mut dropped = 0;
        for range in message.datagrams() {
            let bytes = &buffer[range.clone()];
            let is_others = Some(sender(bytes)) != first;
            let single = Message { range: range.clone(), segment_bytes: None, ..message.clone() };
            if is_others && admits(&single, bytes) {
                self.cost += Cost::received(1, range.len());
                self.datagram(message, range);
            } else {
                dropped += 1;
            }
        }

        self.delivery.tx.output.cells().drops.add(DropReason::TunnelShare, dropped);
    }

    fn datagram(&mut self, message: &Message, range: Range<usize>) {
        match vxlan::decapsulate(&self.batch.buffer()[range.clone()]) {
            Ok((_, frame)) if message.ecn.refuses(frame.bytes()) => self.refuse_marked(),
            Ok((vni, frame)) => {
                let tunnel = Tunnel { vni, vtep: message.source, encapsulation: self.encapsulation };
                self.pass(tunnel, &frame, range.end);
            }
            Err(DropReason::UnknownVni) => {
                let frame = &self.batch.buffer()[range][HEADER_BYTES..];
                self.delivery.tx.take_probe(message.source, frame);
            }
            Err(reason) => {
                let output = self.delivery.tx.output;
                output.cells().dropped(None, reason);
                output.sample_drop(reason, DropPlace::FromHost(message.source), FramePrefix::default());
            }
        }
    }

    fn refuse_marked(&self) {
        self.delivery.tx.output.cells().dropped(None, DropReason::TunnelCongested);
    }

    /// Forwards one frame, or adds it to a coalescing group. `end` is the frame's end offset in the batch buffer.
    fn pass(&mut self, tunnel: Tunnel, frame: &Frame<'_>, end: usize) {
        if !self.coalesces {
            return self.forward_single(tunnel, frame);
        }
        match coalesce::read(frame) {
            Inner::Tcp(segment) => self.pass_tcp(tunnel, frame, &segment, end),
            Inner::Opaque => {
                self.end_all();
                self.forward_single(tunnel, frame);
            }
            Inner::Other => self.forward_single(tunnel, frame),
        }
    }

    fn pass_tcp(&mut self, tunnel: Tunnel, frame: &Frame<'_>, segment: &TunneledSegment<'_>, end: usize) {
        let payload_at = end - frame.bytes().len() + segment.header_bytes();
        match self.coalescer.add(tunnel, segment, payload_at) {
            Fit::Added => return,
            Fit::Completed(group) => return self.end(group),
            Fit::Breaks(group) => self.end(group),
            Fit::New => {}
        }

        if !segment.begins_group() {
            return self.forward(tunnel, frame, &|mtu| segment.vnet(mtu));
        }

        let decision = self.delivery.decide(frame, Ingress::Tunnel(tunnel));
        match decision.verdict {
            Verdict::Port(to) if decision.rewrite.is_none() => {
                if self.coalescer.open() == GROUPS_MAX {
                    self.end(0);
                }
                self.coalescer.begin(tunnel, to, segment, payload_at);
            }
            _ => self.execute(&decision, tunnel, frame, &|mtu| segment.vnet(mtu)),
        }
    }

    fn forward_single(&mut self, tunnel: Tunnel, frame: &Frame<'_>) {
        self.forward(tunnel, frame, &|mtu| vxlan::unfinished(frame, mtu));
    }

    /// Forwards a frame. `vnet` builds the virtio-net header, given the destination port's MTU.
    fn forward(&mut self, tunnel: Tunnel, frame: &Frame<'_>, vnet: &dyn Fn(usize) -> VnetHdr) {
        let decision = self.delivery.decide(frame, Ingress::Tunnel(tunnel));
        self.execute(&decision, tunnel, frame, vnet);
    }

    fn execute(
        &mut self,
        decision: &Decision<'_>,
        tunnel: Tunnel,
        frame: &Frame<'_>,
        vnet: &dyn Fn(usize) -> VnetHdr,
    ) {
        let (Verdict::Port(to), None) = (decision.verdict, decision.rewrite) else {
            self.write_pending();
            let inbound =
                Inbound { frame, ingress: Ingress::Tunnel(tunnel), cell: None, form: Form::Bare(vnet) };
            self.cost += self.delivery.execute(decision, &inbound);
            return;
        };

        if self.pending.to != to || self.pending.frames.len() == DATAGRAMS_MAX {
            self.write_pending();
        }

        let start = frame.bytes().as_ptr().addr() - self.batch.buffer().as_ptr().addr();
        self.pending.to = to;
        self.pending
            .frames
            .push((vnet(self.delivery.mtu_of(to)).to_bytes(), start..start + frame.bytes().len()));
    }

    fn write_pending(&mut self) {
        let Pending { to, frames } = &mut *self.pending;
        if frames.is_empty() {
            return;
        }

        let output = self.delivery.tx.output;
        let buffer = self.batch.buffer();
        let parts = frames.iter().map(|(header, range)| (header, &buffer[range.clone()]));
        let (sent, cost) = output.emit_to_guest(*to, parts.clone());
        self.cost += cost;
        for (header, frame) in parts.skip(sent) {
            self.cost += output.emit(*to, &[IoSlice::new(header), IoSlice::new(frame)]);
        }
        frames.clear();
    }

    fn end_all(&mut self) {
        while self.coalescer.open() > 0 {
            self.end(0);
        }
    }

    fn end(&mut self, index: usize) {
        self.write_pending();
        let group = self.coalescer.end(index);
        group.finish();

        let mut pieces = [IoSlice::new(&[]); 1 + SEGMENTS_MAX];
        pieces[0] = IoSlice::new(group.headers());
        for (piece, payload) in pieces[1..].iter_mut().zip(group.payload(self.batch.buffer())) {
            *piece = IoSlice::new(payload);
        }

        if group.segments() > 1 {
            let cells = self.delivery.tx.output.cells();
            cells.tunnel.add(TunnelCounter::CoalescedFrames, 1);
        }
        self.cost += self.delivery.tx.output.emit(group.port(), &pieces[..1 + group.segments()]);
    }
}
