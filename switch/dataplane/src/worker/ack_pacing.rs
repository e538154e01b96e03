//! Holds and releases the [ACKs for busy TAPs](vswitch_datapath::held_acks). Any thread may add an ACK, and the worker that reads
//! the queue releases it.

use vswitch_datapath::budget::{Cost, QUANTUM};
use vswitch_datapath::frame;
use vswitch_datapath::held_acks::{Release, Segment};
use vswitch_datapath::tables::{Location, Network};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::PortId;

use super::output::{Output, TxContext};
use super::port_link::PortLink;
use super::raw_frame::RawFrame;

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

    /// Records the cost of a frame whose ACKs are not paced.
    #[inline]
    pub(super) fn note_unpaced(&mut self, cost: Cost) {
        self.other_cost += cost.units;
    }

    /// Records a large frame from a TAP, and returns whether its ACKs are paced. On wires and impaired links they are not, because
    /// their timing is the experiment.
    pub(super) fn note_large(
        &mut self,
        tx: TxContext<'_>,
        port: PortId,
        link: &PortLink,
        raw: RawFrame<'_>,
    ) -> bool {
        let Some((_, network)) = tx.tables.port(port) else { return false };
        if network.kind == NetworkKind::Wire {
            return false;
        }

        let Some(queue) = link.queue_of(tx.output.thread) else { return false };
        let Some(segment) = Segment::parse(raw.frame()) else { return false };

        if link.is_impaired() || is_receiver_impaired(tx.output, network, raw) {
            link.with_acks(queue, |held, write| held.stop(write));
            return false;
        }

        // Tunnels forward a run more slowly, so a keystroke would wait behind it for milliseconds.
        let release = if network.overlay.is_some() { Release::Singly } else { Release::InRuns };
        let is_holding = link.with_acks(queue, |held, _| {
            held.note_large(segment, release, || link.device.has_unread_frames(queue));
        });
        if is_holding && !self.ports.contains(&port) {
            self.ports.push(port);
        }
        true
    }

    /// Releases the ACKs that are due.
    pub(super) fn end_round(&mut self, output: &Output) {
        let other_cost = std::mem::take(&mut self.other_cost);
        self.ports.retain(|port| {
            let Some(link) = output.get(*port) else { return false };
            let Some(queue) = link.queue_of(output.thread) else { return false };

            let has_unread_frames = link.device.has_unread_frames(queue);
            link.with_acks(queue, |held, write| {
                if link.is_impaired() {
                    held.stop(write);
                } else {
                    held.end_round(has_unread_frames, other_cost, write);
                }
            })
        });
    }
}

fn is_receiver_impaired(output: &Output, network: &Network, raw: RawFrame<'_>) -> bool {
    let Some((destination, _)) = frame::addresses(raw.bytes()) else { return false };
    let Some(Location::Port(to)) = network.location(destination) else { return false };
    output.get(to).is_some_and(|receiver| receiver.is_impaired())
}
