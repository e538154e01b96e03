//! Tracks the backoff between automatic container restarts.
//!
//! The delay follows Docker. It starts at 100 ms and doubles with each restart, up to one minute. It is reset when the container
//! has run for ten seconds or is started manually. The restart itself is scheduled as a [pending action](super::waits).
#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use vswitch_proto::id::ContainerId;

use super::waits::Pauses;
use vswitch_sys::lock;

const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Minimum run time after which the restart delay is reset.
const LONG_RUN: Duration = Duration::from_secs(10);

/// The current restart delay of each container. It is kept only in memory.
#[derive(Debug, Default)]
pub struct Restarts(Mutex<HashMap<ContainerId, Entry>>);

#[derive(Debug, Default)]
struct Entry {
    pause: Duration,
    /// Number of manual restarts that are currently stopping the container. While it is nonzero, `--rm` does not remove the
    /// container.
    kept: u32,
}

impl Restarts {
    pub fn pauses(&self, id: &ContainerId, lived: Duration) -> Pauses {
        let mut entries = lock(&self.0);
        let entry = entries.entry(*id).or_default();
        entry.pause = next_pause(entry.pause, lived);
        Pauses { first: entry.pause, longest: PAUSE_MAX }
    }

    /// Resets a container's restart delay after a manual start.
    pub fn reset(&self, id: &ContainerId) {
        if let Some(entry) = lock(&self.0).get_mut(id) {
            entry.pause = Duration::ZERO;
        }
    }

    pub fn forget(&self, id: &ContainerId) {
        lock(&self.0).remove(id);
    }

    /// Returns whether a manual restart in progress prevents the container from being removed when it exits.
    pub fn is_kept(&self, id: &ContainerId) -> bool {
        lock(&self.0).get(id).is_some_and(|entry| entry.kept > 0)
    }
}

fn next_pause(last: Duration, lived: Duration) -> Duration {
    if last.is_zero() || lived >= LONG_RUN { PAUSE_MIN } else { (last * 2).min(PAUSE_MAX) }
}

/// Guard that prevents `--rm` from removing a container when it exits.
pub struct Kept<'a> {
    restarts: &'a Restarts,
    id: ContainerId,
}

impl<'a> Kept<'a> {
    pub fn new(restarts: &'a Restarts, id: ContainerId) -> Kept<'a> {
        lock(&restarts.0).entry(id).or_default().kept += 1;
        Kept { restarts, id }
    }
}

impl Drop for Kept<'_> {
    fn drop(&mut self) {
        if let Some(entry) = lock(&self.restarts.0).get_mut(&self.id) {
            entry.kept = entry.kept.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_a_minute() {
        let mut pause = Duration::ZERO;
        let mut pauses = Vec::new();
        for _ in 0..12 {
            pause = next_pause(pause, Duration::from_secs(1));
            pauses.push(pause.as_millis());
        }
        assert_eq!(pauses, [100, 200, 400, 800, 1600, 3200, 6400, 12800, 25600, 51200, 60000, 60000]);
        assert_eq!(next_pause(pause, LONG_RUN), PAUSE_MIN);
    }

    #[test]
    fn a_start_by_hand_resets_the_pause() {
        let (restarts, id) = (Restarts::default(), ContainerId([1; 32]));
        let first = |lived| restarts.pauses(&id, lived).first;
        assert_eq!((first(Duration::ZERO), first(Duration::ZERO)), (PAUSE_MIN, 2 * PAUSE_MIN));
        restarts.reset(&id);
        assert_eq!(first(Duration::ZERO), PAUSE_MIN);
        let kept = Kept::new(&restarts, id);
        assert!(restarts.is_kept(&id));
        drop(kept);
        assert!(!restarts.is_kept(&id));
    }
}
