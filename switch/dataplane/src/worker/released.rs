//! Forwards the frames that leave impaired links, and merges consecutive TCP segments into one write.
//!
//! A write for each packet would take most of the worker's time, because it also runs the receiver's TCP stack.
//!
//! # Invariants
//! 1. Segments are merged only when several are due at once, and none waits beyond the round.
//! 2. Frames keep their order, because the merged frame is written before any frame that cannot be added to it.
//! 3. A receiver sees a GSO frame only if its sender has sent one. Segments that were sent individually are merged only if the
//!    kernel will split them again.
//! 4. The counters of the link and of the receiver count each segment.

use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::coalesce::{self, Coalescer, Fit, Inner, TunneledSegment};
use vswitch_datapath::forward::{DropReason, Ingress, Verdict};
use vswitch_datapath::frame::{Frame, TCP_SEGMENT_BYTES_MIN};
use vswitch_proto::api::PortCounter;
use vswitch_proto::command::Direction;
use vswitch_proto::id::PortId;

use super::delivery::{Delivery, Form, Inbound};
use super::impairments::Key;
use super::port_link::PortLink;
use super::raw_frame::{RawFrame, SPLIT_MARK};

/// The state for forwarding the frames that are due in one round.
pub(super) struct ReleasedInput<'a> {
    pub(super) delivery: Delivery<'a>,
    /// Merges consecutive TCP segments into one frame, and holds at most one such frame at a time.
    pub(super) coalescer: &'a mut Coalescer,
    /// The payload of the open group.
    pub(super) payload: &'a mut Vec<u8>,
    /// The queue that the open group came from. Its segments share one forwarding decision, so no other queue may add to it.
    pub(super) merging: Option<Key>,
}

impl ReleasedInput<'_> {
    /// Forwards a frame from a queue, or counts it if the queue has dropped it. Call [`ReleasedInput::flush`] after the last frame.
    pub(super) fn pass(
        &mut self,
        queue: Key,
        link: &PortLink,
        raw: &[u8],
        mut outcome: Result<(), DropReason>,
    ) -> Cost {
        if outcome.is_ok() && link.is_down() {
            outcome = Err(DropReason::LinkDown);
        }
        if queue.direction == Direction::Inbound {
            self.flush();
            return self.delivery.tx.output.emit_impaired(queue.port, raw, outcome);
        }

        let cell = self.delivery.tx.output.cell_of(link);
        let raw = RawFrame::Scratch(raw);
        let cost = match outcome.and_then(|()| Ok(Frame::parse(raw.bytes())?)) {
            Ok(frame) => {
                let ingress = Ingress::Port(queue.port);
                self.forward(
                    queue,
                    &Inbound { frame: &frame, ingress, cell: Some(cell), form: Form::Raw(raw) },
                )
            }
            Err(reason) => {
                self.delivery.refuse(queue.port, cell, reason, raw);
                Cost::READ
            }
        };
        cell.add(PortCounter::RxOutputs, cost.outputs);
        cost
    }

    fn forward(&mut self, queue: Key, inbound: &Inbound<'_>) -> Cost {
        let frame = inbound.frame;
        if self.merging == Some(queue) && self.extend(frame) {
            return Cost::written(frame.bytes().len());
        }
        self.flush();

        let mut decision = self.delivery.decide(frame, inbound.ingress);
        // All frames of a port with rules pass through here, so other ports need no such check.
        if let Verdict::Port(to) = decision.verdict
            && let Some(partition) = self.delivery.partition(inbound, decision.entry)
            && partition.excludes_port(to)
        {
            decision.verdict = Verdict::Drop(DropReason::ImpairLoss);
        }

        if let Verdict::Port(to) = decision.verdict
            && decision.rewrite.is_none()
            && self.begin(to, frame)
        {
            self.merging = Some(queue);
            return Cost::written(frame.bytes().len());
        }
        self.delivery.execute(&decision, inbound)
    }

    /// Opens a group with a frame. Returns false if the frame or its receiver does not allow that.
    fn begin(&mut self, to: PortId, frame: &Frame<'_>) -> bool {
        let was_split = frame.vnet().flags == SPLIT_MARK;
        if !self.delivery.tx.output.get(to).is_some_and(|receiver| receiver.accepts_merged(was_split)) {
            return false;
        }

        let Some(segment) = tcp_segment(frame) else { return false };
        if !segment.begins_group() {
            return false;
        }
        let payload = &frame.bytes()[segment.header_bytes()..];
        if payload.len() < TCP_SEGMENT_BYTES_MIN {
            return false;
        }

        self.coalescer.begin(None, to, &segment, 0);
        self.payload.clear();
        self.payload.extend_from_slice(payload);
        true
    }

    /// Adds a frame to the open group. Returns false if it is not that group's next segment.
    fn extend(&mut self, frame: &Frame<'_>) -> bool {
        let Some(segment) = tcp_segment(frame) else { return false };
        let fit = self.coalescer.add(None, &segment, self.payload.len());
        if matches!(fit, Fit::Breaks(_) | Fit::New) {
            return false;
        }

        self.payload.extend_from_slice(&frame.bytes()[segment.header_bytes()..]);
        if matches!(fit, Fit::Completed(_)) {
            self.flush();
        }
        true
    }

    /// Writes the open group, if there is one.
    pub(super) fn flush(&mut self) {
        if self.merging.take().is_none() {
            return;
        }

        let group = self.coalescer.end(0);
        group.finish();
        self.delivery.tx.output.emit_merged(group.port(), group.headers(), self.payload, group.segments());
    }
}

/// Returns the TCP segment in a frame that has no offloads. A corrupted frame fails the checksum, and so is never merged.
fn tcp_segment<'f>(frame: &Frame<'f>) -> Option<TunneledSegment<'f>> {
    if frame.vnet().needs_csum() || frame.vnet().is_gso() {
        return None;
    }
    match coalesce::read(frame) {
        Inner::Tcp(segment) => Some(segment),
        Inner::Opaque | Inner::Other => None,
    }
}
