//! The I/O engine based on io_uring(7). The kernel reads ahead from all TAPs into the buffers of one ring, and writes frames in
//! batches.
//!
//! # Theory of operation
//! Each TAP has a multishot read. Each round enters the kernel once. That call writes the previous round's frames in order, reads
//! new frames, and waits if there are none. The worker then forwards the new frames in groups, and prefetches the table entries
//! for each group. A frame that is forwarded unchanged is not written immediately. Instead, a write is queued from the buffer
//! that the frame was read into. If a round has only one such frame, it is written with write(2), which is cheaper than a ring
//! request.
//!
//! The underlay's receiving sockets are polled through the ring, but read with ordinary system calls, as in the epoll engine.
//! Gateway replies and frames from tunnels are not in ring buffers, so they are written immediately. They belong to different
//! flows than the queued frames, so no flow is reordered.
//!
//! A wire must keep all frames in order, so no immediate write may overtake a queued one. Before the worker completes or splits a
//! frame from a ring buffer, or passes it to an inbound impairment, it submits the queued writes. An outbound impairment takes all
//! of a port's frames, and is set only by a command, before which all writes are completed.
//!
//! # Limits
//! All TAPs of a worker share [`BUFFERS`] buffers, each large enough for the longest frame. The kernel is given only as many
//! buffers as it needs, so that a stream of large frames stays in the CPU cache (see [`vswitch_sys::ring`]). A read that finds no
//! buffer ends with ENOBUFS and is restarted when buffers are free. This is counted as a shortage only if all buffers were in
//! use. In the meantime, frames wait in the TAP queues, so a shortage costs an extra request but loses no frames.
//!
//! # Fairness
//! The kernel reads one frame for each newly started read. It then keeps reading from the first TAP until that TAP is empty or
//! the buffers run out. To keep this fair, reads that have ended are restarted in order of how many frames they delivered, fewest
//! first, and only after the previous round's buffers are free. Ports that send continuously therefore take turns. Each port gets
//! at least one frame per round, as long as there are more buffers than ports.
//!
//! If a port exceeds its budget ([`Account`]), its read is canceled until the budget has recovered. Frames that the kernel has
//! already read are still forwarded. To limit their number, expensive frames are treated as large frames when the engine chooses
//! how many buffers to provide.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Instant;

use vswitch_datapath::budget::{Account, Readiness};
use vswitch_datapath::frame;
use vswitch_datapath::tables::Map;
use vswitch_proto::api::TrafficCounter;
use vswitch_proto::id::PortId;
use vswitch_sys::ring::{Completion, Filled, Ring, SharedFd};

use super::super::pipeline::Pipeline;
use super::super::raw_frame::RawFrame;
use super::super::source::{Polled, Source};
use super::{EngineError, RoundResult, Wake};

/// Number of buffers, enough for a batch of small frames. They occupy 8 MiB of address space, but only the pages that frames have
/// touched use memory. With small frames, that is 4 KiB per buffer.
pub(super) const BUFFERS: u16 = 128;

/// Size of a buffer: one frame, plus one extra byte to detect oversized frames.
const BUFFER_BYTES: u32 = frame::BUFFER_BYTES as u32 + 1;

/// Number of completions handled as a group, so that the table entries for their frames can be prefetched together.
const PREFETCHED: usize = 16;

/// Key that identifies the io_uring poll request for the [`Wake`] eventfd. Polled inputs use lower keys.
const WAKE: u32 = u32::MAX;

/// Maximum number of attempts to cancel a request. The first attempt succeeds unless the request is executing at that moment.
const CANCELLATIONS_MAX: usize = 1000;

/// Maximum number of attempts to complete all pending writes. Writes complete on submission unless the kernel is low on memory.
const SETTLEMENTS_MAX: usize = 1000;

/// An I/O engine based on io_uring.
pub(in crate::worker) struct UringEngine {
    ring: Ring,
    wake: Wake,
    /// A duplicate of `wake`'s descriptor, for the ring.
    wake_fd: SharedFd,
    sources: Sources,
}

#[derive(Default)]
struct Sources {
    /// The inputs that this worker reads , with their descriptors.
    own: HashMap<Source, SharedFd>,
    ports: Map<PortId, PortState>,
    /// Ports that exceeded their budget in this round and whose reads must be canceled.
    indebted: Vec<PortId>,
    /// Inputs whose multishot read or poll request has terminated and must be resubmitted.
    idle: Vec<EndedRequest>,
    /// Total number of multishot requests that have terminated.
    ended: u64,
    /// Number of reads that found no buffer in this round.
    shortages: u32,
    /// Queue of the polled inputs  that may have data to read. Each appears at most once.
    ready: VecDeque<Polled>,
}

/// The engine's state for reading one port's TAP device.
struct PortState {
    /// Number of frames that the port's current read request has delivered.
    frames: u32,
    account: Account,
}

/// A multishot io_uring request that has terminated and must be resubmitted. Requests that delivered the fewest frames sort first
/// and are resubmitted first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EndedRequest {
    frames: u32,
    /// Position in the order in which the requests terminated.
    order: u64,
    source: Source,
}

impl UringEngine {
    pub(super) fn new(wake: Wake) -> Result<UringEngine, EngineError> {
        let wake_fd = Arc::new(wake.as_fd().try_clone_to_owned()?);
        Ok(UringEngine {
            ring: Ring::new(BUFFERS, BUFFER_BYTES)?,
            wake,
            wake_fd,
            sources: Sources::default(),
        })
    }

    /// See [`Engine::start`](super::Engine::start).
    pub(super) fn start(&mut self) -> io::Result<()> {
        self.ring.enable()?;
        self.ring.poll(&self.wake_fd, WAKE)?;
        // Enter the ring once to check that the kernel accepts requests.
        self.ring.enter(false)
    }

    /// See [`Engine::run_round`](super::Engine::run_round).
    pub(super) fn run_round(&mut self, pipeline: &mut Pipeline, may_sleep: bool) -> io::Result<RoundResult> {
        self.write_single(pipeline);
        pipeline.begin_round();
        self.defer_indebted();

        let mut round = RoundResult::default();
        if !self.sources.idle.is_empty() && self.ring.has_unfinished_writes() {
            // Complete the writes first to free their buffers. Otherwise the restarted reads would find no buffer.
            self.ring.enter(false)?;
            round.add(self.complete(pipeline)?);
        }

        self.renew(pipeline.round())?;
        let is_idle = self.sources.ready.is_empty() && self.sources.idle.is_empty();
        self.ring.enter(may_sleep && is_idle && !round.has_moved)?;
        round.add(self.complete(pipeline)?);

        round.has_moved |= !self.sources.ready.is_empty();
        self.serve_ready(pipeline);
        if let Some(input) = pipeline.end_round() {
            self.sources.make_ready(input);
        }

        Ok(round)
    }

    /// If exactly one frame is queued for writing, writes it with write(2), which is cheaper than an io_uring request.
    fn write_single(&self, pipeline: &Pipeline) {
        if let Some((key, result)) = self.ring.write_single() {
            pipeline.output.written(PortId(key), result);
        }
    }

    /// Cancels the reads of ports that exceeded their budget.
    fn defer_indebted(&mut self) {
        for port in self.sources.indebted.drain(..) {
            // If the submission queue is full, the read continues. The port then goes further over budget and waits longer.
            let _ = self.ring.cancel_read(port.0);
        }
    }

    /// Resubmits the multishot requests that have terminated. A read is postponed if no buffer is available or its port is over
    /// budget.
    fn renew(&mut self, round: u64) -> io::Result<()> {
        self.ring.provide_at_least(self.sources.idle.len());
        let mut left = self.ring.provided_buffers();

        let Sources { idle, own, ports, .. } = &mut self.sources;
        idle.sort_unstable();

        let mut result = Ok(());
        idle.retain_mut(|ended| {
            if let Source::Port(port) = ended.source
                && ports.get_mut(&port).is_some_and(|reading| reading.account.is_in_debt(round))
            {
                return true;
            }
            if left == 0 {
                // Give the skipped port priority next time.
                ended.frames = 0;
                return true;
            }

            match own.get(&ended.source).map(|fd| request(&self.ring, ended.source, fd)) {
                None | Some(Ok(())) => {
                    left -= 1;
                    false
                }
                Some(Err(e)) => {
                    left = 0;
                    if e.kind() != io::ErrorKind::WouldBlock {
                        result = Err(e);
                    }
                    true
                }
            }
        });
        result
    }

    /// Processes all entries in the io_uring completion queue.
    fn complete(&mut self, pipeline: &mut Pipeline) -> io::Result<RoundResult> {
        let UringEngine { ring, wake, wake_fd, sources } = self;
        let now = Instant::now();
        let mut round = RoundResult::default();
        let mut rearmed = Ok(());

        let mut handle = |pipeline: &mut Pipeline, completion| match completion {
            Completion::Read { key, result, more } => {
                round.has_moved = true;
                sources.take(ring, PortId(key), result, more, pipeline, now);
            }
            Completion::Written { key, result } => pipeline.output.written(PortId(key), result),
            Completion::Polled { key: WAKE, more } => {
                round.is_woken = true;
                // Every write to the eventfd triggers an event, so its value does not matter.
                let _ = wake.read();
                if !more {
                    rearmed = ring.poll(wake_fd, WAKE);
                }
            }
            Completion::Polled { key, more } => sources.handle_poll(Polled::from_key(key), more),
            Completion::Cancelled => {}
        };

        // Most rounds of request traffic have only one completion, which needs no group.
        if let Some(completion) = ring.next() {
            handle(pipeline, completion);
        }
        while let Some(first) = ring.next() {
            let mut completions = std::iter::once(first).chain(std::iter::from_fn(|| ring.next())).fuse();
            let group: [_; PREFETCHED] = std::array::from_fn(|_| completions.next());
            pipeline.prefetch(group.iter().flatten().filter_map(frame_of));
            for completion in group.into_iter().flatten() {
                handle(pipeline, completion);
            }
        }

        pipeline.end_burst(now);
        let shortages = std::mem::take(&mut sources.shortages);
        if shortages > 0 && !ring.raise_target() {
            pipeline.output.cells().traffic.add(TrafficCounter::BufferShortages, shortages.into());
        }

        rearmed?;
        Ok(round)
    }

    /// Gives each polled input that is ready its turn.
    fn serve_ready(&mut self, pipeline: &mut Pipeline) {
        for _ in 0..self.sources.ready.len() {
            let Some(input) = self.sources.ready.pop_front() else { return };
            if pipeline.serve(input) == Readiness::Ready {
                self.sources.ready.push_back(input);
            }
        }
    }

    /// See [`Engine::start_reading`](super::Engine::start_reading).
    pub(super) fn start_reading(&mut self, source: Source, fd: &SharedFd) -> io::Result<()> {
        request(&self.ring, source, fd)?;
        self.sources.own.insert(source, Arc::clone(fd));
        if let Source::Port(port) = source {
            self.sources.ports.insert(port, PortState { frames: 0, account: Account::new(0) });
        }
        Ok(())
    }

    /// See [`Engine::stop_reading`](super::Engine::stop_reading).
    pub(super) fn stop_reading(&mut self, source: Source, pipeline: &mut Pipeline) -> io::Result<()> {
        // If the io_uring request cannot be canceled, unregister the input anyway and ignore its later completions.
        self.cancel(source, pipeline).inspect_err(|_| self.sources.forget(source))?;
        self.settle(pipeline)
    }

    fn cancel(&mut self, source: Source, pipeline: &mut Pipeline) -> io::Result<()> {
        for _ in 0..CANCELLATIONS_MAX {
            if self.sources.forget_ended(source) {
                return Ok(());
            }

            match source {
                Source::Port(port) => self.ring.cancel_read(port.0)?,
                Source::Polled(input) => self.ring.cancel_poll(input.key())?,
            }
            // This wait cannot hang, because at least the cancel request completes.
            self.ring.enter(true)?;
            self.complete(pipeline)?;
        }
        Err(io::Error::other(format!("cannot cancel the io_uring request for {source:?}")))
    }

    /// See [`Engine::settle`](super::Engine::settle).
    pub(super) fn settle(&mut self, pipeline: &mut Pipeline) -> io::Result<()> {
        for _ in 0..SETTLEMENTS_MAX {
            if self.ring.has_unfinished_writes() {
                self.ring.submit()?;
                self.complete(pipeline)?;
                continue;
            }

            match self.ring.release_descriptors() {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                done => return done,
            }
        }
        Err(io::Error::other("writes to TAP devices did not complete"))
    }

    /// Iterates over all inputs that the engine reads, with their descriptors.
    pub(super) fn sources(&self) -> impl Iterator<Item = (Source, &SharedFd)> {
        self.sources.own.iter().map(|(source, fd)| (*source, fd))
    }

    /// Whether the kernel accounts a waiting worker as idle rather than as iowait. See [`Ring::waits_as_idle`].
    pub(super) fn waits_as_idle(&self) -> bool {
        self.ring.waits_as_idle()
    }

    /// See [`Ring::breaker`].
    #[cfg(test)]
    pub(in crate::worker) fn breaker(&self) -> impl FnOnce() + use<> {
        self.ring.breaker()
    }
}

/// Queues the io_uring request for an input, which is either a read or a poll.
fn request(ring: &Ring, source: Source, fd: &SharedFd) -> io::Result<()> {
    match source {
        Source::Port(port) => ring.read(fd, port.0),
        Source::Polled(input) => ring.poll(fd, input.key()),
    }
}

/// Returns the port and frame of a successful read completion.
fn frame_of<'a>(completion: &'a Completion<'_>) -> Option<(PortId, &'a [u8])> {
    match completion {
        Completion::Read { key, result: Ok(filled), .. } => Some((PortId(*key), filled.bytes())),
        _ => None,
    }
}

impl Sources {
    /// Handles a read completion for a port, which is either a frame or an error.
    fn take(
        &mut self,
        ring: &Ring,
        port: PortId,
        result: io::Result<Filled<'_>>,
        more: bool,
        pipeline: &mut Pipeline,
        now: Instant,
    ) {
        let error = match result {
            Ok(filled) => {
                self.pass(ring, port, &filled, pipeline, now);
                None
            }
            Err(error) => Some(error),
        };
        if !more {
            self.end_read(port, error, pipeline);
        }
    }

    /// Handles the end of a port's multishot read. Any error that is not transient means that the device was removed.
    fn end_read(&mut self, port: PortId, error: Option<io::Error>, pipeline: &Pipeline) {
        let source = Source::Port(port);
        if !self.own.contains_key(&source) {
            return;
        }

        match error.as_ref().map(io::Error::raw_os_error) {
            Some(Some(libc::ENOBUFS)) => self.shortages += 1,
            None | Some(Some(libc::ECANCELED | libc::EAGAIN | libc::EINTR | libc::ENOMEM)) => {}
            Some(_) => {
                self.forget(source);
                return pipeline.report_dead(port);
            }
        }
        self.queue_restart(source);
    }

    /// Handles the completion of an io_uring poll request by marking the polled input as readable. `more` is false if the request
    /// has terminated and must be resubmitted.
    fn handle_poll(&mut self, input: Polled, more: bool) {
        let source = Source::Polled(input);
        if !self.own.contains_key(&source) {
            return;
        }

        self.make_ready(input);
        if !more {
            self.queue_restart(source);
        }
    }

    fn make_ready(&mut self, input: Polled) {
        if !self.ready.contains(&input) {
            self.ready.push_back(input);
        }
    }

    /// Forwards a frame and charges its cost to the port.
    fn pass(
        &mut self,
        ring: &Ring,
        port: PortId,
        filled: &Filled<'_>,
        pipeline: &mut Pipeline,
        now: Instant,
    ) {
        let round = pipeline.round();
        let Some(mut input) = pipeline.input(port, now) else { return };
        let cost = input.forward_from_tap(RawFrame::RingBuffer(filled));
        ring.add_read_cost(cost.beyond_plain().saturating_sub(filled.bytes().len()));

        if let Some(reading) = self.ports.get_mut(&port) {
            reading.frames = reading.frames.saturating_add(1);
            if reading.account.charge(cost, round) {
                input.defer();
                self.indebted.push(port);
            }
        }
    }

    /// Records that an input's io_uring request has terminated, so that it is resubmitted.
    fn queue_restart(&mut self, source: Source) {
        let frames = match source {
            Source::Port(port) => {
                self.ports.get_mut(&port).map_or(0, |reading| std::mem::take(&mut reading.frames))
            }
            Source::Polled(_) => 0,
        };
        self.idle.push(EndedRequest { frames, order: self.ended, source });
        self.ended += 1;
    }

    /// Removes all of the engine's state for an input.
    fn forget(&mut self, source: Source) {
        self.own.remove(&source);
        if let Source::Port(port) = source {
            self.ports.remove(&port);
        }
    }

    /// Unregisters an input if it has no active io_uring request. Returns false if a request is still active.
    fn forget_ended(&mut self, source: Source) -> bool {
        let was_idle = self.idle.len();
        self.idle.retain(|ended| ended.source != source);
        let has_ended = self.idle.len() < was_idle || !self.own.contains_key(&source);
        if has_ended {
            self.forget(source);
            self.ready.retain(|&input| Source::Polled(input) != source);
        }
        has_ended
    }
}
