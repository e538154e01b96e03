//! Handles Ctrl-C and SIGTERM. The benchmark notices the signal at its next wait and returns an error, so that everything is torn
//! down.
//!
//! The signals are blocked in every thread and received by a dedicated thread. Child processes inherit the signal mask, so they
//! are started through `vswitch-perf inside`, which restores it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};

static REQUESTED: AtomicBool = AtomicBool::new(false);

/// Longest delay until a waiting thread notices a signal.
const TICK: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stopped;

impl std::fmt::Display for Stopped {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("stopped by a signal")
    }
}

impl std::error::Error for Stopped {}

fn signals() -> SigSet {
    [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP].into_iter().collect()
}

/// Starts handling signals. Call this before starting any other thread.
///
/// A second signal makes the process exit immediately, and the kernel then kills its children (see [`crate::lab`]).
pub fn watch() -> anyhow::Result<()> {
    signals().thread_block()?;
    thread::Builder::new().name("signals".into()).spawn(|| {
        while signals().wait().is_ok() {
            if REQUESTED.swap(true, Ordering::Relaxed) {
                std::process::exit(130);
            }
        }
    })?;
    Ok(())
}

/// Unblocks the signals, for a process that is about to execute another program.
pub fn unblock() -> nix::Result<()> {
    signals().thread_unblock()
}

pub fn check() -> Result<(), Stopped> {
    if REQUESTED.load(Ordering::Relaxed) { Err(Stopped) } else { Ok(()) }
}

pub fn sleep(duration: Duration) -> Result<(), Stopped> {
    let end = Instant::now() + duration;
    loop {
        check()?;
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(());
        }
        thread::sleep(left.min(TICK));
    }
}
