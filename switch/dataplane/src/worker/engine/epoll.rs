//! The I/O engine that works on every kernel. It uses edge-triggered epoll(7) and one system call per frame read or written.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use nix::errno::Errno;
use vswitch_datapath::budget::{Account, Readiness};
use vswitch_datapath::frame;
use vswitch_proto::id::PortId;
use vswitch_sys::ring::SharedFd;

use super::super::pipeline::Pipeline;
use super::super::raw_frame::RawFrame;
use super::super::source::{Polled, Source};
use super::{RoundResult, Wake};

/// Epoll token of the [`Wake`] eventfd. It is higher than all other tokens.
const WAKE: Token = Token(usize::MAX);

/// Offset of the epoll tokens of polled inputs. Ports use their numbers as tokens, which are all lower.
const POLLED: usize = 1 << 32;

/// Maximum number of events per `epoll_wait`.
const EVENTS_MAX: usize = 256;

impl Source {
    fn token(self) -> Token {
        match self {
            Source::Port(port) => Token(port.0 as usize),
            Source::Polled(input) => Token(POLLED + input.key() as usize),
        }
    }

    fn of(token: Token) -> Source {
        match token.0.checked_sub(POLLED) {
            Some(key) => Source::Polled(Polled::from_key(key as u32)),
            None => Source::Port(PortId(token.0 as u32)),
        }
    }
}

/// An I/O engine based on epoll.
pub(in crate::worker) struct EpollEngine {
    poll: Poll,
    events: Events,
    wake: Wake,
    sources: HashMap<Source, SourceState>,
    /// Queue of the inputs that may have data to read. Each input appears at most once.
    ready: VecDeque<Source>,
    burst_frames: usize,
    /// Buffer for one frame, plus one extra byte to detect oversized frames.
    buffer: Box<[u8]>,
}

/// The engine's state for one input.
struct SourceState {
    fd: SharedFd,
    /// The input's share of the worker's time. Polled inputs keep their own accounts.
    account: Account,
    /// Whether the input is in the `ready` queue.
    is_ready: bool,
}

impl EpollEngine {
    pub(super) fn new(burst_frames: usize, wake: Wake) -> io::Result<EpollEngine> {
        let poll = Poll::new()?;
        poll.registry().register(&mut SourceFd(&wake.as_raw_fd()), WAKE, Interest::READABLE)?;
        Ok(EpollEngine {
            poll,
            events: Events::with_capacity(EVENTS_MAX),
            wake,
            sources: HashMap::new(),
            ready: VecDeque::new(),
            burst_frames,
            buffer: vec![0; frame::BUFFER_BYTES + 1].into(),
        })
    }

    /// See [`Engine::run_round`](super::Engine::run_round).
    pub(super) fn run_round(&mut self, pipeline: &mut Pipeline, may_sleep: bool) -> io::Result<RoundResult> {
        let timeout = if may_sleep && self.ready.is_empty() { None } else { Some(Duration::ZERO) };
        let is_woken = match self.poll.poll(&mut self.events, timeout) {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => false,
            Err(e) => return Err(e),
            Ok(()) => self.queue_events(pipeline),
        };

        let has_moved = !self.ready.is_empty();
        pipeline.begin_round();
        self.serve_ready(pipeline);
        if let Some(input) = pipeline.end_round() {
            self.make_ready(Source::Polled(input));
        }

        Ok(RoundResult { is_woken, has_moved })
    }

    /// Adds each input that has an epoll event to the ready queue. Returns whether the worker's eventfd was signaled.
    fn queue_events(&mut self, pipeline: &Pipeline) -> bool {
        let mut is_woken = false;
        let events = std::mem::replace(&mut self.events, Events::with_capacity(0));
        for event in &events {
            if event.token() == WAKE {
                is_woken = true;
                // Every write to the eventfd triggers an event, so its value does not matter.
                let _ = self.wake.read();
                continue;
            }

            match Source::of(event.token()) {
                Source::Port(port) if event.is_error() => self.report_dead(port, pipeline),
                // If a socket has an error, the next receive call returns it.
                source => self.make_ready(source),
            }
        }

        self.events = events;
        is_woken
    }

    /// See [`Engine::start_reading`](super::Engine::start_reading).
    pub(super) fn start_reading(&mut self, source: Source, fd: &SharedFd) -> io::Result<()> {
        self.poll.registry().register(&mut SourceFd(&fd.as_raw_fd()), source.token(), Interest::READABLE)?;
        let reading = SourceState { fd: Arc::clone(fd), account: Account::new(0), is_ready: false };
        self.sources.insert(source, reading);
        Ok(())
    }

    /// Reports once that a port's device was removed, and stops polling it. Otherwise EPOLLERR would repeat forever.
    fn report_dead(&mut self, port: PortId, pipeline: &Pipeline) {
        if self.stop_reading(Source::Port(port)) {
            pipeline.report_dead(port);
        }
    }

    /// Removes an input from the epoll set. Returns false if this worker was not reading it.
    pub(super) fn stop_reading(&mut self, source: Source) -> bool {
        let Some(reading) = self.sources.remove(&source) else { return false };
        if reading.is_ready {
            self.ready.retain(|&other| other != source);
        }
        if let Err(e) = self.poll.registry().deregister(&mut SourceFd(&reading.fd.as_raw_fd())) {
            tracing::warn!(?source, "cannot remove a descriptor from the epoll set: {e}");
        }
        true
    }

    fn make_ready(&mut self, source: Source) {
        let Some(reading) = self.sources.get_mut(&source) else { return };
        if !reading.is_ready {
            reading.is_ready = true;
            self.ready.push_back(source);
        }
    }

    /// Reads one burst from each input that is currently in the ready queue.
    fn serve_ready(&mut self, pipeline: &mut Pipeline) {
        for _ in 0..self.ready.len() {
            let Some(source) = self.ready.pop_front() else { return };
            let readiness = match source {
                Source::Port(port) => self.burst(port, pipeline).unwrap_or_else(|| {
                    self.report_dead(port, pipeline);
                    Readiness::Drained
                }),
                Source::Polled(input) => pipeline.serve(input),
            };

            if readiness == Readiness::Ready {
                self.ready.push_back(source);
            } else if let Some(reading) = self.sources.get_mut(&source) {
                reading.is_ready = false;
            }
        }
    }

    /// Reads frames from a port until its budget for this round is used up. A port that is still over budget from earlier rounds
    /// is skipped. Returns `None` if the port's device was removed.
    fn burst(&mut self, port: PortId, pipeline: &mut Pipeline) -> Option<Readiness> {
        let round = pipeline.round();
        let Some(SourceState { account, fd, .. }) = self.sources.get_mut(&Source::Port(port)) else {
            return Some(Readiness::Drained);
        };
        if account.is_in_debt(round) {
            return Some(Readiness::Ready);
        }

        let now = Instant::now();
        let mut input = pipeline.input(port, now)?;

        let mut burst = Some(Readiness::Ready);
        for _ in 0..self.burst_frames {
            match nix::unistd::read(&**fd, &mut self.buffer) {
                Ok(length) => {
                    let cost = input.forward_from_tap(RawFrame::Scratch(&self.buffer[..length]));
                    if account.charge(cost, round) {
                        input.defer();
                        break;
                    }
                }
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => {
                    burst = Some(Readiness::Drained);
                    break;
                }
                Err(_) => {
                    burst = None;
                    break;
                }
            }
        }

        pipeline.end_burst(now);
        burst
    }
}
