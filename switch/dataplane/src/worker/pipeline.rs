//! Holds a worker's forwarding state, and gives each of its inputs a turn in every round. Both I/O engines use it.

use std::sync::Arc;
use std::time::Instant;

use arc_swap::{ArcSwap, Cache};
use vswitch_datapath::budget::{Cost, Readiness};
use vswitch_datapath::forward::Forwarder;
use vswitch_datapath::forward::coalesce::Coalescer;
use vswitch_datapath::frame;
use vswitch_datapath::tables::Tables;
use vswitch_gateway::{Context, Gateway};
use vswitch_proto::api::TunnelCounter;
use vswitch_proto::id::PortId;
use vswitch_proto::wire::encapsulation::Encapsulation;

use super::ack_pacing::AckPacing;
use super::decryption;
use super::delivery::Delivery;
use super::device::Device;
use super::impairments::Impairments;
use super::output::{Output, TxContext};
use super::port_input::PortInput;
use super::released::ReleasedInput;
use super::source::Polled;
use super::tunnel::{self, Pending, TunnelInput};
use super::tunnel_admission::TunnelAdmission;
use super::underlay_output::underlay_refusal;
use super::vm_input::{SPIN_TIME, Turn, VmInputs};
use crate::underlay::Batch;

/// Maximum number of bytes by which a gateway reply can be longer than its request.
const REPLY_MARGIN_BYTES: usize = 8;

/// All state of a worker except its I/O engine.
pub(super) struct Pipeline {
    pub(super) output: Output,
    /// The tables, which are loaded once per burst. If they have not changed, a load costs one atomic read.
    tables: Cache<Arc<ArcSwap<Tables>>, Arc<Tables>>,
    forwarder: Forwarder,
    coalescer: Coalescer,
    /// Whether TCP segments from tunnels are coalesced.
    coalesces: bool,
    reply: Box<[u8]>,
    /// A buffer that each input may use during its turn.
    scratch: Vec<u8>,
    batch: Batch,
    pending: Pending,
    /// Overload control for each tunnel socket that this worker reads, indexed by encapsulation and then by socket.
    admissions: [Vec<TunnelAdmission>; Encapsulation::ALL.len()],
    pub(super) gateway: Gateway,
    pub(super) impairments: Impairments,
    pub(super) vms: VmInputs,
    pub(super) pacing: AckPacing,
    /// Buffer for a frame that another worker has handed off.
    handed_off: Vec<u8>,
    round: u64,
    on_port_death: Arc<dyn Fn(PortId) + Send + Sync>,
}

impl Pipeline {
    pub(super) fn new(
        output: Output,
        gateway: Gateway,
        impairments: Impairments,
        tables: Cache<Arc<ArcSwap<Tables>>, Arc<Tables>>,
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
            scratch: Vec::new(),
            batch: Batch::default(),
            pending: Pending::default(),
            admissions: Default::default(),
            gateway,
            impairments,
            vms: VmInputs::default(),
            pacing: AckPacing::default(),
            handed_off: Vec::new(),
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
                gateway: &mut self.gateway,
            },
            impairments: &mut self.impairments,
            pacing: &mut self.pacing,
            scratch: &mut self.scratch,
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

    /// Gives an input that has signaled readiness its turn in this round.
    pub(super) fn serve(&mut self, input: Polled) -> Readiness {
        let round = self.round;
        let readiness = match input {
            Polled::Receiver(encapsulation, index) => self.receive(encapsulation, index),
            Polled::Vm(port) => {
                if let Some(link) = self.output.get(port) {
                    self.vms.activate(port, &link.device, round);
                }
                Readiness::Drained
            }
            Polled::Gateway => {
                let (gateway, cx) = self.gateway(Instant::now());
                gateway.serve(&cx, round)
            }
        };

        if readiness == Readiness::Ready {
            self.pacing.note_busy_input();
        }
        readiness
    }

    /// Reads one batch of datagrams from a tunnel socket and forwards their frames. The batch size is chosen to use about one
    /// round's budget. A socket that is over budget is not read.
    fn receive(&mut self, encapsulation: Encapsulation, index: usize) -> Readiness {
        let Some(underlay) = self.output.underlay(encapsulation) else { return Readiness::Drained };
        let Some(receiver) = underlay.receivers().get(index) else { return Readiness::Drained };

        let admissions = &mut self.admissions[encapsulation as usize];
        if admissions.len() <= index {
            // An underlay has only a few receiving sockets, so this allocation is small and rare.
            admissions.resize_with(index + 1, TunnelAdmission::default);
        }
        let admission = &mut admissions[index];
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
        let fill = if is_full { Some(receiver.fill().unwrap_or_default()) } else { None };

        let cost = match encapsulation {
            Encapsulation::Vxlan => Cost::default(),
            Encapsulation::Encrypted => decryption::decrypt(&mut self.batch, &self.output, underlay),
        };
        admission.weigh(self.batch.messages(), self.batch.buffer(), fill);
        tunnel::take_marks(&mut self.batch, encapsulation);

        let now = Instant::now();
        let input = TunnelInput {
            delivery: Delivery {
                tx: TxContext { tables: self.tables.load(), output: &self.output, now },
                forwarder: &mut self.forwarder,
                reply: &mut self.reply,
                gateway: &mut self.gateway,
            },
            coalescer: &mut self.coalescer,
            coalesces: self.coalesces && underlay.config().gro,
            batch: &self.batch,
            pending: &mut self.pending,
            encapsulation,
            cost,
        };
        let cost = input.forward_all(|message, bytes| admission.admits(message, bytes));

        if admission.charge(cost, self.batch.len(), self.round) {
            self.output.cells().tunnel.add(TunnelCounter::RxDeferred, 1);
        }
        // Replies from containers on other hosts may still be waiting in the NAT gateway's send batch.
        self.end_burst(now);

        // A partial batch means that the socket is empty. Later datagrams will trigger a new event.
        Readiness::Drained.or_ready_if(is_full)
    }

    /// Returns the NAT gateway together with the context that it needs to send frames.
    pub(super) fn gateway(&mut self, now: Instant) -> (&mut Gateway, Context<'_>) {
        (&mut self.gateway, Context { tables: self.tables.load(), switch: &self.output, now })
    }

    /// Ends a burst of frames from ports or tunnels.
    pub(super) fn end_burst(&mut self, now: Instant) {
        let (gateway, cx) = self.gateway(now);
        gateway.end_burst(&cx);
        self.output.flush(Device::flush);
    }

    /// Finishes a round. Forwards the frames of virtual machines, those that other workers have handed off, and the delayed frames of impaired
    /// links that are due. Then runs the NAT gateway's deferred work, such as sending one ACK for many segments. If work remains,
    /// returns an input that the engine must treat as ready.
    pub(super) fn end_round(&mut self) -> Option<Polled> {
        if !self.vms.are_idle() {
            self.serve_vms();
        }
        self.serve_handoffs();

        let mut has_more = false;
        if !self.impairments.are_none() {
            has_more = self.release() == Readiness::Ready;
        }
        if self.gateway.end_reading() {
            let round = self.round;
            let (gateway, cx) = self.gateway(Instant::now());
            has_more |= gateway.serve_ready(&cx, round) == Readiness::Ready;
        }

        self.output.send_queued();
        self.pacing.end_round(&self.output);
        self.output.flush(Device::flush);
        if has_more { Some(Polled::Gateway) } else { None }
    }

    /// Gives the active virtual machines one burst each, in turn, until all of them are empty or have used up their budget for this round.
    fn serve_vms(&mut self) {
        let VmInputs { mut active, burst, has_other_input, .. } = std::mem::take(&mut self.vms);
        let mut burst = burst.unwrap_or_default();
        let round = self.round;
        let mut now = Instant::now();
        let spins_until = if has_other_input { now } else { now + SPIN_TIME };
        let mut had_frames = false;

        loop {
            let mut greatest = Turn::Inactive;
            active.retain_mut(|vm| {
                let Some(mut input) = self.input(vm.port, now) else { return false };
                let turn = vm.take_turn(&mut input, &mut burst, round);
                if turn == Turn::Forwarded {
                    self.end_burst(now);
                }
                greatest = greatest.max(turn);
                turn != Turn::Inactive
            });

            had_frames |= greatest > Turn::Empty;
            if greatest == Turn::OverBudget {
                self.pacing.note_busy_input();
            }
            match greatest {
                Turn::Forwarded => {}
                Turn::Empty if now < spins_until => self.output.send_queued(),
                Turn::Empty | Turn::OverBudget | Turn::Inactive => break,
            }
            now = Instant::now();
        }

        self.vms = VmInputs { active, burst: Some(burst), has_other_input, had_frames };
    }

    /// Forwards the frames that other workers have handed off.
    fn serve_handoffs(&mut self) {
        let mut buffer = std::mem::take(&mut self.handed_off);
        for _ in 0..self.impairments.inbox().announced_count() {
            let Some(port) = self.impairments.inbox().next_announced() else { break };
            let now = Instant::now();
            if let Some(mut input) = self.input(port, now) {
                input.forward_handed_off(&mut buffer);
                self.end_burst(now);
            }
        }
        self.handed_off = buffer;
    }

    /// Forwards the held frames of impaired ports that are due.
    fn release(&mut self) -> Readiness {
        self.impairments.take_inbound(|port, raw, outcome| _ = self.output.emit_impaired(port, raw, outcome));

        let now = Instant::now();
        let delivery = Delivery {
            tx: TxContext { tables: self.tables.load(), output: &self.output, now },
            forwarder: &mut self.forwarder,
            reply: &mut self.reply,
            gateway: &mut self.gateway,
        };
        let mut links = ReleasedInput {
            delivery,
            coalescer: &mut self.coalescer,
            payload: &mut self.scratch,
            merging: None,
        };

        self.impairments
            .release(now, self.round, |queue, link, raw, outcome| links.pass(queue, link, raw, outcome));
        links.flush();

        self.impairments
            .finish_inbound(|port, raw, outcome| _ = self.output.emit_impaired(port, raw, outcome));
        self.end_burst(now);
        self.impairments.schedule()
    }

    /// Reports that a port's device was removed, if this worker owns the port.
    pub(super) fn report_dead(&self, port: PortId) {
        if self.output.get(port).is_none_or(|link| link.worker == self.output.thread) {
            (self.on_port_death)(port);
        }
    }
}
