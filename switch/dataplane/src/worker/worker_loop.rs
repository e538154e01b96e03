//! The main loop of a worker thread. It runs rounds of the I/O engine, and executes control plane commands between rounds.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError};
use std::thread;
use std::time::{Duration, Instant};

use vswitch_gateway::{Publication, TargetPorts};
use vswitch_proto::id::PortId;
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_sys::vitals::Vitals;
use vswitch_sys::{features, schedule};

use super::device::Device;
use super::engine::Engine;
use super::pipeline::Pipeline;
use super::port_config::PortImpairments;
use super::source::{Polled, Source};
use super::wake::Wake;
use crate::underlay::Underlay;

/// Scheduler time slice of a worker. With the default slice of several milliseconds, frames would wait that long whenever a
/// container keeps the CPU busy.
const SLICE: Duration = Duration::from_micros(100);

/// Scheduler time slice of a worker with raised priority. Such a worker is scheduled promptly anyway, so a longer slice saves
/// context switches.
const LONG_SLICE: Duration = Duration::from_millis(1);

/// Nice value of a worker, relative to the process. Workers get priority because they forward on behalf of the containers, just
/// as the kernel's own bridges forward ahead of all other work.
const NICENESS: i32 = -10;

/// A function that the control plane runs on a worker's thread, between two rounds.
pub(super) type Command = Box<dyn FnOnce(&mut WorkerLoop) + Send>;

pub(super) struct WorkerLoop {
    pub(super) index: usize,
    pub(super) workers: usize,
    /// How long the worker busy-polls for more frames before it sleeps.
    pub(super) poll: Duration,
    pub(super) inbox: Receiver<Command>,
    pub(super) engine: Engine,
    /// Set if a worker had to switch to epoll; shared by all workers.
    pub(super) has_failed: Arc<AtomicBool>,
    pub(super) burst_frames: usize,
    pub(super) wake: Wake,
    pub(super) pipeline: Pipeline,
    pub(super) vitals: Vitals,
    /// Whether the worker only executes commands, and runs no more rounds.
    pub(super) is_stopped: bool,
}

impl WorkerLoop {
    /// Runs the worker until the inbox's sender is dropped. Reports through `started` whether startup succeeded.
    pub(super) fn run(mut self, started: &SyncSender<io::Result<()>>) {
        // A rootless daemon does not try to raise its priority, which requires host privileges.
        let is_preferred = !features::is_in_user_namespace() && schedule::add_niceness(NICENESS).is_ok();
        // If this is not permitted, the worker keeps the default time slice.
        let _ = schedule::set_slice(if is_preferred { LONG_SLICE } else { SLICE });

        let polled = Arc::clone(self.pipeline.gateway.descriptor());
        let start = self
            .engine
            .start()
            .and_then(|()| self.engine.start_reading(Source::Polled(Polled::Gateway), &polled));

        let has_started = start.is_ok();
        // If nobody is waiting for the result, the command channel is closed too, and the worker will exit.
        let _ = started.try_send(start);
        if has_started {
            self.serve_on();
        }
    }

    /// Runs the main loop, and falls back to epoll if io_uring fails. The fallback loses the frames in the ring but keeps all
    /// ports. If no engine works, the worker reports the failure and exits. Its ports are then unserved, so the daemon must exit
    /// too.
    fn serve_on(&mut self) {
        while let Err(e) = self.serve() {
            match self.engine.epoll_replacement(self.burst_frames, Arc::clone(&self.wake)) {
                Some(Ok(engine)) => {
                    tracing::warn!("io_uring failed, falling back to epoll: {e}");
                    self.engine = engine;
                    self.has_failed.store(true, Ordering::Relaxed);
                }
                Some(Err(why)) => return self.report(&format!("{e}; cannot fall back to epoll: {why}")),
                None => return self.report(&format!("cannot wait for frames: {e}")),
            }
        }
    }

    fn report(&self, why: &str) {
        self.vitals.report(format!("data plane worker {} has failed: {why}", self.index));
    }

    fn serve(&mut self) -> io::Result<()> {
        if self.follow_commands()?.is_break() {
            return Ok(());
        }

        let mut sleeps_after = None;
        loop {
            let polls = sleeps_after.is_some_and(|then| Instant::now() < then);
            let Pipeline { gateway, vms, pacing, impairments, .. } = &self.pipeline;
            let is_idle = vms.are_idle() && pacing.is_idle() && impairments.are_idle();
            let may_sleep = !polls && !gateway.has_delayed_acks() && is_idle;

            let round = self.engine.run_round(&mut self.pipeline, may_sleep)?;
            self.pipeline.vms.has_other_input = round.has_moved;
            if round.is_woken && self.follow_commands()?.is_break() {
                return Ok(());
            }

            let Pipeline { vms, pacing, .. } = &self.pipeline;
            let was_empty_poll = if vms.are_idle() { polls } else { !vms.had_frames };
            if was_empty_poll && !round.has_moved && pacing.is_idle() {
                // Yield, because the thread that sends the next frame may be waiting for this CPU.
                thread::yield_now();
            }

            if !self.poll.is_zero() && (round.has_moved || !polls) {
                sleeps_after = Some(Instant::now() + self.poll);
            }
        }
    }

    fn follow_commands(&mut self) -> io::Result<ControlFlow<()>> {
        // A command may detach a device, so complete all pending writes first.
        self.engine.settle(&mut self.pipeline)?;
        let round = self.pipeline.round();
        let (gateway, cx) = self.pipeline.gateway(Instant::now());
        gateway.serve_queued(&cx, round);

        loop {
            self.pipeline.output.send_queued();
            self.pipeline.output.flush(Device::flush);
            let next = if self.is_stopped {
                self.inbox.recv().map_err(TryRecvError::from)
            } else {
                self.inbox.try_recv()
            };
            match next {
                Ok(command) => command(self),
                Err(TryRecvError::Empty) => return Ok(ControlFlow::Continue(())),
                Err(TryRecvError::Disconnected) => return Ok(ControlFlow::Break(())),
            }
        }
    }

    /// Ends the worker's rounds, and cancels its reads, with which io_uring would take more frames from the TAPs.
    pub(super) fn stop(&mut self) {
        self.is_stopped = true;
        let ports: Vec<PortId> = self.pipeline.output.links().map(|(port, _)| port).collect();
        for port in ports {
            if let Err(error) = self.engine.stop_reading(Source::Port(port), &mut self.pipeline) {
                tracing::debug!(?port, %error, "cannot stop reading from a device");
            }
        }
    }

    /// Becomes the owner of a port that is already attached to this worker's output.
    pub(super) fn own(
        &mut self,
        port: PortId,
        impairments: PortImpairments,
        targets: TargetPorts,
    ) -> io::Result<()> {
        self.impair(port, impairments);
        let (gateway, cx) = self.pipeline.gateway(Instant::now());
        gateway.take_over(&cx, port, targets);
        self.start_reading(port)
    }

    /// Starts reading this worker's queue of a port.
    pub(super) fn start_reading(&mut self, port: PortId) -> io::Result<()> {
        let Some(link) = self.pipeline.output.get(port) else { return Ok(()) };
        let Some(queue) = link.queue_of(self.index) else { return Ok(()) };
        let (source, fd) = link.device.source(port, queue);
        self.engine.start_reading(source, fd)
    }

    /// Replaces the impairments of a port that this worker owns.
    pub(super) fn impair(&mut self, port: PortId, impairments: PortImpairments) {
        if let Some(link) = self.pipeline.output.get(port) {
            self.pipeline.impairments.set(port, link, impairments);
        }
    }

    pub(super) fn publish(&mut self, port: PortId, publications: Vec<Publication>) -> io::Result<()> {
        // A container on another host has no device to detach, so its flows end with its last published port.
        if self.pipeline.output.get(port).is_none() && publications.is_empty() {
            self.pipeline.gateway.remove_port(port);
        }
        self.pipeline.gateway.publish(port, publications)
    }

    pub(super) fn detach(&mut self, port: PortId) -> io::Result<()> {
        let source = self.pipeline.output.get(port).map(|link| link.device.source(port, 0).0);
        let stopped = match source {
            Some(source) => self.engine.stop_reading(source, &mut self.pipeline),
            None => Ok(()),
        };
        let settled = self.engine.settle(&mut self.pipeline);

        let released = stopped.and(settled);
        if let Err(e) = &released {
            // The kernel or the io_uring instance still holds the descriptor.
            tracing::warn!(?port, "cannot release the device; it stays open until vswitchd exits: {e}");
        }

        self.pipeline.gateway.remove_port(port);
        self.pipeline.impairments.remove_port(port);
        self.pipeline.output.detach(port);
        released
    }

    /// Replaces an underlay. Worker `i` of `n` reads the receiving sockets `i`, `i + n`, and so on. Packets still queued in the old
    /// sockets are lost.
    pub(super) fn set_underlay(
        &mut self,
        encapsulation: Encapsulation,
        underlay: Option<Arc<Underlay>>,
    ) -> io::Result<()> {
        let source = |index| Source::Polled(Polled::Receiver(encapsulation, index));
        let before =
            self.pipeline.output.underlay(encapsulation).map_or(0, |before| before.receivers().len());
        for index in (0..before).skip(self.index).step_by(self.workers) {
            self.engine.stop_reading(source(index), &mut self.pipeline)?;
        }

        self.pipeline.output.set_underlay(encapsulation, underlay.clone());
        let receivers = underlay.iter().flat_map(|underlay| underlay.receivers().iter().enumerate());
        for (index, receiver) in receivers.skip(self.index).step_by(self.workers) {
            self.engine.start_reading(source(index), receiver.descriptor())?;
        }
        Ok(())
    }
}
