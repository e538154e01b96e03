//! The I/O engines with which a worker reads and writes frames. Both engines feed the same [`Pipeline`].
//!
//! [`EpollEngine`] waits for readiness with epoll, and reads or writes one frame per system call. [`UringEngine`] uses io_uring,
//! so the kernel reads ahead and writes in batches.

use std::io;

use vswitch_sys::ring::{SharedFd, Unavailable};

use super::pipeline::Pipeline;
use super::source::Source;
use super::wake::Wake;
use epoll::EpollEngine;
use uring::UringEngine;

mod epoll;
mod uring;

/// The kind of I/O engine that workers use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineKind {
    Epoll,
    Uring,
}

impl std::fmt::Display for EngineKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            EngineKind::Epoll => "epoll",
            EngineKind::Uring => "uring",
        })
    }
}

/// The result of one round of an I/O engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RoundResult {
    /// Whether a [`Wake`] interrupted the wait.
    pub(super) is_woken: bool,
    /// Whether any input had data to read.
    pub(super) has_moved: bool,
}

impl RoundResult {
    /// Merges in the result of a later part of the same round.
    fn add(&mut self, later: RoundResult) {
        self.is_woken |= later.is_woken;
        self.has_moved |= later.has_moved;
    }
}

/// The reason why an I/O engine cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    #[error(
        "before Linux 6.15, idle io_uring workers are counted as iowait; pass --engine uring to use io_uring anyway"
    )]
    CountsAsIowait,
}

/// One worker's engine.
#[expect(clippy::large_enum_variant, reason = "there is one for each worker")]
pub(super) enum Engine {
    Epoll(EpollEngine),
    Uring(UringEngine),
}

impl Engine {
    /// Creates an engine that `wake` can interrupt. It reads nothing until [`Engine::start`] is called.
    pub(super) fn new(kind: EngineKind, burst_frames: usize, wake: Wake) -> Result<Engine, EngineError> {
        Ok(match kind {
            EngineKind::Epoll => Engine::Epoll(EpollEngine::new(burst_frames, wake)?),
            EngineKind::Uring => Engine::Uring(UringEngine::new(wake)?),
        })
    }

    /// Creates an epoll engine that reads the same descriptors as this io_uring engine, for use as a fallback. Returns `None` if
    /// this is already an epoll engine.
    pub(super) fn epoll_replacement(&self, burst_frames: usize, wake: Wake) -> Option<io::Result<Engine>> {
        let Engine::Uring(uring) = self else { return None };
        let read_all = || {
            let mut epoll = EpollEngine::new(burst_frames, wake)?;
            uring.sources().try_for_each(|(source, fd)| epoll.start_reading(source, fd))?;
            Ok(Engine::Epoll(epoll))
        };
        Some(read_all())
    }

    /// Whether the kernel reports the engine's idle time as iowait, which makes the host look busy.
    pub(super) fn waits_as_iowait(&self) -> bool {
        matches!(self, Engine::Uring(uring) if !uring.waits_as_idle())
    }

    /// Prepares the engine for use by the calling thread. All rounds must run on that thread.
    pub(super) fn start(&mut self) -> io::Result<()> {
        match self {
            Engine::Epoll(_) => Ok(()),
            Engine::Uring(uring) => uring.start(),
        }
    }

    /// Runs one round, which does a limited amount of the pending work. If `may_sleep` is true and there is no work, it waits for
    /// some.
    pub(super) fn run_round(&mut self, pipeline: &mut Pipeline, may_sleep: bool) -> io::Result<RoundResult> {
        match self {
            Engine::Epoll(epoll) => epoll.run_round(pipeline, may_sleep),
            Engine::Uring(uring) => uring.run_round(pipeline, may_sleep),
        }
    }

    /// Starts reading an input through the descriptor `fd`.
    pub(super) fn start_reading(&mut self, source: Source, fd: &SharedFd) -> io::Result<()> {
        match self {
            Engine::Epoll(epoll) => epoll.start_reading(source, fd),
            Engine::Uring(uring) => uring.start_reading(source, fd),
        }
    }

    /// Stops reading an input and releases the engine's reference to its descriptor. Does nothing if the input is not registered.
    pub(super) fn stop_reading(&mut self, source: Source, pipeline: &mut Pipeline) -> io::Result<()> {
        match self {
            Engine::Epoll(epoll) => {
                epoll.stop_reading(source);
                Ok(())
            }
            Engine::Uring(uring) => uring.stop_reading(source, pipeline),
        }
    }

    /// Completes all pending writes and releases the engine's references to the descriptors that were written to.
    pub(super) fn settle(&mut self, pipeline: &mut Pipeline) -> io::Result<()> {
        match self {
            Engine::Epoll(_) => Ok(()),
            Engine::Uring(uring) => uring.settle(pipeline),
        }
    }
}
