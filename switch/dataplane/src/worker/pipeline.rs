//! A worker's forwarding state, which is used by both I/O engines.

use std::sync::Arc;
use std::time::Instant;

use vswitch_proto::api::TunnelCounter;
use vswitch_proto::id::PortId;

use super::delivery::Delivery;
use super::impairments::Impairments;
use super::output::{Output, RawFrame, TxContext, underlay_refusal};
use super::port_input::PortInput;
use super::share::Cost;
use super::tunnel::{self, TunnelInput};
use super::tunnel_admission::TunnelAdmission;
use super::uplink::Uplink;
use crate::publish::Subscription;
use crate::underlay::Batch;
use vswitch_datapath::forward::coalesce::Coalescer;
use vswitch_datapath::forward::{DropReason, Forwarder};
use vswitch_datapath::frame;

/// Maximum number of bytes by which a gateway reply can be longer than its request.
const REPLY_MARGIN_BYTES: usize = 8;

/// All state of a worker except its I/O engine.
pub(super) struct Pipeline {
    pub(super) output: Output,
    tables: Subscription,
    forwarder: Forwarder,
    coalescer: Coalescer,
    /// Whether TCP segments from tunnels are coalesced.
    coalesces: bool,
    reply: Box<[u8]>,
    restored: Vec<u8>,
    batch: Batch,
    /// Overload control for each VXLAN socket that this worker reads, indexed like the underlay's receiving sockets.
    admissions: Vec<TunnelAdmission>,
    pub(super) uplink: Uplink,
    pub(super) impairments: Impairments,
    round: u64,
    on_port_death: Arc<dyn Fn(PortId) + Send + Sync>,
}

/// Whether a VXLAN socket, the NAT gateway or an impairment queue may have more data to process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Readiness {
    Ready,
    /// Nothing is left to process for now. New work will trigger a new event.
    Drained,
}

impl Pipeline {
    pub(super) fn new(
        output: Output,
        uplink: Uplink,
        impairments: Impairments,
        tables: Subscription,
        forwarder: Forwarder,
        coalesces: bool,
        on_port_death: Arc<dyn Fn(PortId) + Send + Sync>,
    ) -> Pipeline {
        Pipeline {
            output,
            tables,
            forwarder,
            coalescer: Coalescer::default(),
            coalesces,
            reply: vec![0; frame::BUFFER_BYTES + REPLY_MARGIN_BYTES].into(),
            restored: Vec::new(),
            batch: Batch::default(),
            admissions: Vec::new(),
            uplink,
            impairments,
            round: 0,
            on_port_death,
        }
    }

    /// Prepares to forward one burst from a port. Returns `None` if the port has no device.
    pub(super) fn input(&mut self, port: PortId, now: Instant) -> Option<PortInput<'_>> {
        let link = self.output.get(port)?;
        Some(PortInput {
            port,
            link,
            cell: self.output.cell_of(link),
            delivery: Delivery {
                tx: TxContext { tables: self.tables.load(), output: &self.output, now },
                forwarder: &mut self.forwarder,
                reply: &mut self.reply,
                uplink: &mut self.uplink,
            },
            impairments: &mut self.impairments,
            restored: &mut self.restored,
        })
    }

    /// Starts the next scheduling round, which replenishes the budget of every `Account`.
    pub(super) fn begin_round(&mut self) {
        self.round += 1;
    }

    /// Returns the number of the current round.
    pub(super) fn round(&self) -> u64 {
        self.round
    }

    /// Prefetches the table entries for these frames into the CPU cache. See [`Forwarder::prefetch`].
    pub(super) fn prefetch<'f>(&mut self, frames: impl Iterator<Item = (PortId, &'f [u8])>) {
        self.forwarder.prefetch(self.tables.load(), frames);
    }

    /// Reads one batch of datagrams from a VXLAN socket and forwards their frames. The batch size is chosen to use about one
    /// round's budget. A socket that is over budget is not read.
    pub(super) fn receive(&mut self, index: usize) -> Readiness {
        let Some(underlay) = self.output.underlay() else { return Readiness::Drained };
        let Some(receiver) = underlay.receivers().get(index) else { return Readiness::Drained };
        if self.admissions.len() <= index {
            // An underlay has only a few receiving sockets, so this allocation is small and rare.
            self.admissions.resize_with(index + 1, TunnelAdmission::default);
        }
        let admission = &mut self.admissions[index];
        if admission.is_in_debt(self.round) {
            return Readiness::Ready;
        }
        match receiver.receive(&mut self.batch, admission.messages()) {
            Ok(()) => {}
            Err(e) if e.kind() == std::io::ErrorKind::WouldBlock => return Readiness::Drained,
            Err(e) if e.kind() == std::io::ErrorKind::Interrupted => return Readiness::Ready,
            Err(e) => {
                // This error, such as ECONNREFUSED, belongs to an earlier send. More datagrams may be queued behind it.
                self.output.cells().dropped(None, underlay_refusal(&e));
                return Readiness::Ready;
            }
        }
        let is_full = self.batch.is_full();
        // Reading the fill level cannot fail on an open socket.
        let fill = is_full.then(|| receiver.fill().unwrap_or_default());
        admission.weigh(self.batch.messages(), self.batch.buffer(), fill);
        tunnel::take_marks(&mut self.batch);
        let input = TunnelInput {
            delivery: Delivery {
                tx: TxContext { tables: self.tables.load(), output: &self.output, now: Instant::now() },
                forwarder: &mut self.forwarder,
                reply: &mut self.reply,
                uplink: &mut self.uplink,
            },
            coalescer: &mut self.coalescer,
            coalesces: self.coalesces && underlay.config().gro,
            batch: &self.batch,
            cost: Cost::default(),
        };
        let cost = input.forward_all(|message, bytes| admission.admits(message, bytes));
        if admission.charge(cost, self.batch.len(), self.round) {
            self.output.cells().tunnel.add(TunnelCounter::RxDeferred, 1);
        }
        // Replies from containers on other hosts may still be waiting in the NAT gateway's send batch.
        self.end_burst(Instant::now());
        // A partial batch means that the socket is empty. Later datagrams will trigger a new event.
        if is_full { Readiness::Ready } else { Readiness::Drained }
    }

    /// Returns the NAT gateway together with the context that it needs to send frames.
    fn uplink(&mut self, now: Instant) -> (&mut Uplink, TxContext<'_>) {
        (&mut self.uplink, TxContext { tables: self.tables.load(), output: &self.output, now })
    }

    /// Ends a burst of frames from ports or tunnels.
    pub(super) fn end_burst(&mut self, now: Instant) {
        let (uplink, tx) = self.uplink(now);
        uplink.end_burst(&tx);
    }

    /// Forwards the packets that other workers have queued for this worker.
    pub(super) fn take_queued(&mut self) {
        let round = self.round;
        let (uplink, tx) = self.uplink(Instant::now());
        if uplink.take_queued(&tx) == 0 {
            return;
        }
        uplink.end_burst(&tx);
        // Arm the timer if work remains. The next round may sleep, and no other event would wake it.
        if uplink.has_work() && uplink.serve_ready(&tx, round) == Readiness::Ready {
            uplink.serve_soon();
        }
    }

    /// Frees a host port. See [`Uplink::release_host_port`].
    pub(super) fn release_host_port(&mut self, port: u16) {
        let (uplink, tx) = self.uplink(Instant::now());
        uplink.release_host_port(&tx, port);
        uplink.serve_soon();
    }

    /// Adopts the offloaded flows that a previous daemon process left for a port. See [`Uplink::take_over`].
    pub(super) fn take_over(&mut self, port: PortId) {
        let (uplink, tx) = self.uplink(Instant::now());
        uplink.take_over(&tx, port);
    }

    /// Rechecks offloaded flows against the current rules. See [`Uplink::check_translated`].
    pub(super) fn check_flows(&mut self) {
        let (uplink, tx) = self.uplink(Instant::now());
        uplink.check_translated(&tx);
    }

    /// Serves the NAT gateway's sockets.
    pub(super) fn serve_uplink(&mut self) -> Readiness {
        let round = self.round;
        let (uplink, tx) = self.uplink(Instant::now());
        uplink.serve(&tx, round)
    }

    /// Finishes a round. Forwards the delayed frames of impaired links that are due, and runs the NAT gateway's deferred work,
    /// such as sending one ACK for many segments.
    pub(super) fn end_round(&mut self) -> Readiness {
        let released = if self.impairments.are_none() { Readiness::Drained } else { self.release() };
        self.uplink.end_reading();
        if !self.uplink.has_work() {
            return released;
        }
        let round = self.round;
        let (uplink, tx) = self.uplink(Instant::now());
        match uplink.serve_ready(&tx, round) {
            Readiness::Drained => released,
            Readiness::Ready => Readiness::Ready,
        }
    }

    /// Forwards the held frames of impaired ports that are due.
    fn release(&mut self) -> Readiness {
        let now = Instant::now();
        let mut delivery = Delivery {
            tx: TxContext { tables: self.tables.load(), output: &self.output, now },
            forwarder: &mut self.forwarder,
            reply: &mut self.reply,
            uplink: &mut self.uplink,
        };
        let readiness = self.impairments.release(now, self.round, |port, link, raw| {
            let cell = self.output.cell_of(link);
            let raw = RawFrame::Scratch(raw);
            if link.is_down() {
                delivery.refuse(port, cell, DropReason::LinkDown, raw);
                return Cost::READ;
            }
            delivery.forward_raw(port, cell, raw)
        });
        self.end_burst(now);
        readiness
    }

    /// Reports that a port's device was removed.
    pub(super) fn report_dead(&self, port: PortId) {
        (self.on_port_death)(port);
    }
}
