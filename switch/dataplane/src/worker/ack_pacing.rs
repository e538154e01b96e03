//! Holds and releases the [ACKs for busy TAPs](vswitch_datapath::held_acks). Any thread may add an ACK, and the worker that reads
//! the queue releases it.

use std::io::IoSlice;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use vswitch_datapath::budget::{Cost, QUANTUM};
use vswitch_datapath::frame;
use vswitch_datapath::held_acks::{HeldAcks, LARGE_BYTES, Segment};
use vswitch_datapath::tables::Location;
use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::PortId;
use vswitch_sys::lock;

use super::device::RawFrame;
use super::output::{Output, beginning};
use super::port_input::PortInput;
use super::port_link::PortLink;

/// The held ACKs for one queue of a port.
#[derive(Debug, Default)]
pub(super) struct QueueAcks {
    held: Mutex<HeldAcks>,
    /// A copy of [`HeldAcks::is_holding`] that can be read without the lock.
    is_holding: AtomicBool,
}

/// A worker's part of the pacing.
#[derive(Default)]
pub(super) struct AckPacing {
    /// The ports for which this worker holds ACKs. It must not sleep while there are any.
    ports: Vec<PortId>,
    /// Cost of this round's traffic that is not paced.
    other_cost: u64,
}

impl AckPacing {
    pub(super) fn is_idle(&self) -> bool {
        self.ports.is_empty()
    }

    /// Records that an input other than a TAP used up its budget for this round.
    pub(super) fn note_busy_input(&mut self) {
        self.other_cost += QUANTUM;
    }

    /// Releases the ACKs that are due.
    pub(super) fn end_round(&mut self, output: &Output) {
        let other_cost = std::mem::take(&mut self.other_cost);
        self.ports.retain(|port| {
            let Some((link, queue)) =
                output.get(*port).and_then(|link| Some((link, link.queue_of(output.thread)?)))
            else {
                return false;
            };
            let has_unread_frames = link.device.has_unread_frames(queue);
            link.with_acks(queue, |held, write| match link.is_impaired() {
                true => held.stop(write),
                false => held.end_round(has_unread_frames, other_cost, write),
            })
        });
    }
}

impl PortLink {
    #[inline]
    pub(super) fn holds_acks(&self) -> bool {
        self.queues.iter().any(|queue| queue.acks.is_holding.load(Ordering::Relaxed))
    }

    /// Holds a frame for this port and returns true, or releases the ACKs that it must not overtake. `only` restricts this to one
    /// queue.
    pub(super) fn intercept(&self, pieces: &[IoSlice<'_>], only: Option<usize>) -> bool {
        let Some(segment) = Segment::parse(beginning(pieces)) else { return false };
        let mut is_held = false;
        for queue in (0..self.queues.len()).filter(|queue| only.is_none_or(|only| only == *queue)) {
            if !is_held && self.queues[queue].acks.is_holding.load(Ordering::Relaxed) {
                self.with_acks(queue, |held, write| is_held = held.intercept(segment, pieces, write));
            }
        }
        is_held
    }

    /// Calls `work` with a queue's held ACKs and the function that writes one, and returns whether ACKs are being held afterward.
    fn with_acks(&self, queue: usize, work: impl FnOnce(&mut HeldAcks, &mut dyn FnMut(&[u8]))) -> bool {
        let QueueAcks { held, is_holding } = &self.queues[queue].acks;
        let mut held = lock(held);
        // The ACK was counted when it was held. A write fails only if the interface is down or gone.
        work(&mut held, &mut |ack| _ = self.device.send(&[IoSlice::new(ack)], Some(queue)));
        is_holding.store(held.is_holding(), Ordering::Relaxed);
        held.is_holding()
    }
}

impl PortInput<'_> {
    /// Forwards a frame that was read from a TAP, and returns its processing cost.
    #[inline]
    pub(super) fn forward_from_tap(&mut self, raw: RawFrame<'_>) -> Cost {
        let is_paced = raw.bytes().len() >= LARGE_BYTES && self.note_large(raw).is_some();
        let cost = self.forward(raw);
        self.pacing.other_cost += if is_paced { 0 } else { cost.units };
        cost
    }

    /// Returns `None` if the ACKs for this frame must not be held. On wires and impaired links, their timing is the experiment.
    fn note_large(&mut self, raw: RawFrame<'_>) -> Option<()> {
        let (link, tx) = (self.link, self.delivery.tx);
        let (_, network) =
            tx.tables.port(self.port).filter(|(_, network)| network.kind != NetworkKind::Wire)?;
        let (queue, segment) = (link.queue_of(tx.output.thread)?, Segment::parse(raw.frame())?);
        let is_impaired = link.is_impaired()
            || matches!(network.location(frame::addresses(raw.bytes())?.0), Some(Location::Port(to))
                if tx.output.get(to).is_some_and(|receiver| receiver.is_impaired()));
        let is_holding = link.with_acks(queue, |held, write| match is_impaired {
            true => held.stop(write),
            false => held.note_large(segment, || link.device.has_unread_frames(queue)),
        });
        if is_holding && !self.pacing.ports.contains(&self.port) {
            self.pacing.ports.push(self.port);
        }
        (!is_impaired).then_some(())
    }
}
