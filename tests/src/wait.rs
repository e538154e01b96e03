//! Polling for a condition.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use anyhow::ensure;

/// Timeout after which an operation counts as hung, not slow.
pub const DEADLINE: Duration = Duration::from_secs(120);

/// Shortest and longest pause between two attempts. The pause grows over time, because many attempts start a program.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Calls `probe` until it returns `Ok`, and returns its value.
///
/// # Panics
/// After [`DEADLINE`], with the last error.
pub fn eventually<T>(what: &str, probe: impl FnMut() -> anyhow::Result<T>) -> T {
    eventually_within(DEADLINE, PAUSE_MAX, what, probe)
}

/// Calls `probe` as [`eventually`] does, but with its own deadline and longest pause.
pub(crate) fn eventually_within<T>(
    deadline: Duration,
    pause_max: Duration,
    what: &str,
    mut probe: impl FnMut() -> anyhow::Result<T>,
) -> T {
    let start = Instant::now();
    loop {
        match probe() {
            Ok(found) => return found,
            Err(error) if start.elapsed() > deadline => panic!("{what}: still not so: {error:#}"),
            Err(_) => std::thread::sleep((start.elapsed() / 4).clamp(PAUSE_MIN, pause_max)),
        }
    }
}

/// Calls `look` until `is_met` accepts its result, and returns that result.
///
/// # Panics
/// After [`DEADLINE`], with the last result.
pub fn wait_until<T: Debug>(what: &str, mut look: impl FnMut() -> T, is_met: impl Fn(&T) -> bool) -> T {
    eventually(what, || {
        let seen = look();
        ensure!(is_met(&seen), "{seen:?}");
        Ok(seen)
    })
}
